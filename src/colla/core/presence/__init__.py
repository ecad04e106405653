"""Presence: which nodes of the group are online.

presence          coordinates the others, and decides whether a node is suspected, absent or back
failure_detector  monitoring rings, heartbeats, and links to neighbors
table             the presence table, with its gossip and anti-entropy
liveness_proof    proof that a peer receives this node's messages
unreachable_peers which online nodes this node has no link to
absence           which nodes and members have been gone for a week
last_seen         when each node was last online, and this node's uptime
anomalies         warnings about wrong clocks and duplicated node keys
messages          the messages and timers of the presence protocol
"""
