"""Alerts: which problems exist, and which node tells which subscriber about them.

The most important alert is about the node that would have sent it, often when no quorum is left. There is
therefore no leader. As in Prometheus Alertmanager, several senders wait for different times and share a log
of what was sent. They compare states instead of forwarding events, because an event dies with its node.

- `subscriptions`: the encrypted URLs, and the nodes that may use them.
- `problems`: the problems that only one node can see, such as a failed job, as records.
- `dismissals`: the findings that members have dismissed, which cause neither a warning nor an alert.
- `set_aside`: the writes that a failover has set aside, as records, and the warnings about them.
- `backups`: whether a service's backups are overdue, whoever makes them.
- `conditions`: the findings that can become alerts, as one node sees them now.
- `notification_log`: what a subscriber has been told, and the wording of messages.
- `notifier`: decides when this node sends a message.
"""
