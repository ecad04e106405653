"""Leaving the group, and what goes with a node that leaves or is lost.

- `procedure`: the steps of a departure.
- `losses`: what would be lost, and what would stop.
- `successors`: passes on what a member owns when the member's last node leaves.
- `dependencies`: the nodes on which alerts, backups and phones depend.
- `interface`: the components of the running node that these modules use.
"""
