"""Restore points: the states of a volume that a node retains by its own decision (decision 0156).

| file | owns |
| --- | --- |
| `policy.py` | when a restore point is due, when it expires, and which one gives way |
| `local.py` | the restore points in one volume replica: taking, aging and deleting them |
| `service.py` | what they need from the rest of the node, and the calls by which an owner reads them |
"""
