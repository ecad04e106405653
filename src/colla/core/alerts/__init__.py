"""Alerts: which problems exist, and which node tells which subscriber about them. See decision 0093.

- `subscriptions`: the encrypted URLs, and the nodes that may use them.
- `problems`: the problems that only one node can see, such as a failed job, as records.
- `conditions`: what is wrong now, as one node sees it.
- `notification_log`: what a subscriber has been told, and the wording of messages.
- `notifier`: decides when this node sends a message.
"""
