"""Scheduled backups of stateful services to restic repositories (decision 0073).

| file | owns |
| --- | --- |
| `schedule.py` | the backup plan, the status of runs, which node runs when, the warnings and retention |
| `plan_store.py` | sharing plans and statuses among the owner's nodes, encrypted |
| `coordination.py` | locks among the owner's nodes, and the first key of a new repository |
| `committed_state.py` | reading a committed state of a volume as a difference, here or from the primary |
| `backup_tree.py` | the plain files that restic reads and restores |
| `restic.py` | running restic |
| `verification.py` | checking and repairing a repository, and finding the damaged backups |
| `service.py` | `BackupService`: enabling, scheduling and running backups |
| `recovery.py` | `RecoveryService`: the keys that a recovery file opens, and the use of such a file |
| `hosted_store.py` | the repositories that this node stores for other members, with their deleted files |
| `host.py` | `BackupHost`: serving those repositories by RPC, within this node's contribution |
| `host_client.py` | finding the member's repository on another node, and restic's way to it |
"""
