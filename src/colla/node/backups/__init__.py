"""Scheduled backups of stateful services to restic repositories (decision 0073).

| file | owns |
| --- | --- |
| `schedule.py` | the backup plan, the status of runs, which node runs when, the warnings and retention |
| `plan_store.py` | sharing plans and statuses among the owner's nodes, encrypted |
| `coordination.py` | locks among the owner's nodes, and the first key of a new repository |
| `committed_state.py` | pinning a committed state of a volume, or reading it as a difference |
| `backup_tree.py` | the files that restic reads and restores |
| `version_mount.py` | the read-only mount from which restic reads a volume |
| `plain_copy.py` | its replacement on a node that does not store the volume or cannot mount |
| `sources.py` | the choice between these two, their lock, and counting the copy in the node's limit |
| `length_limit.py` | the refusal of files that are far longer than their volume's size |
| `restic.py` | running restic |
| `verification.py` | checking and repairing a repository, and finding the damaged backups |
| `service.py` | `BackupService`: enabling, scheduling and running backups |
| `recovery.py` | `RecoveryService`: the keys that a recovery file opens, and the use of such a file |
| `hosted_store.py` | the repositories that this node stores for other members, with their deleted files |
| `host.py` | `BackupHost`: serving those repositories by RPC, within this node's contribution |
| `host_client.py` | finding the member's repository on another node, and restic's way to it |
"""
