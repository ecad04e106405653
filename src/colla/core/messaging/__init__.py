"""Messaging between the group's members and applications.

mailbox       end-to-end encrypted messages between members
group_events  events that applications publish, and events of the group itself
sealed_events the encryption of a private service's events
journal       the local order of messages and events, which gives readers a cursor
"""
