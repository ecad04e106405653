"""Snapshots, the earlier states of services that each node retains by its own decision (decision 0156).

| file | owns |
| --- | --- |
| `entries.py`, `key_values.py` | what a snapshot consists of, and its ID |
| `retention.py` | the one function that decides what is due, what expires and what gives way |
| `history.py` | one service's snapshots on this node |
| `stateless.py`, `archived.py` | the same without a volume, and from an earlier membership |
| `held.py` | all of those together, and who may read and delete them |
| `rpc.py`, `client.py` | the calls between nodes |
| `timeline.py` | merging the nodes' answers, and whom to believe |
| `service.py` | taking a snapshot of a volume's current state, reading it and replacing it |
| `maintenance.py` | deleted and lost manual snapshots, and the purge of removed services |
| `tree_stream.py`, `tar.py` | a volume's contents as a validated stream, and as a tar archive |
"""
