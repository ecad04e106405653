"""The input and output of alerts. `core/alerts` makes all decisions.

- `service`: performs the core's effects, and inspects this node for problems.
- `subscriptions`: describes the local member's subscriptions and their senders.
- `delivery`: runs one delivery in a child process.
- `worker`: that process, which loads Apprise and confines it.
"""
