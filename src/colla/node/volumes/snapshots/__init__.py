"""Snapshots, export and restore of volumes (decision 0077).

| file | owns |
| --- | --- |
| `tree_stream.py` | a volume's full contents as a validated stream of changes |
| `retention.py` | listing snapshots, and the retention policy |
| `index.py` | the small object that holds a snapshot's secrets |
| `placement.py` | which volume replicas retain a snapshot, and reconciling them with the list of names |
| `tar.py` | export to and import from plain tar archives |
| `rpc.py` | requests to the node that has a volume |
| `service.py` | hourly and on-demand snapshots, reading and restoring, purging the trash |
"""
