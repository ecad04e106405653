"""Scheduled jobs on a node.

- `service`: wakes once a minute, and loads the rest only if some service has a job.
- `job_runner`: claims the scheduled times in the job ledger, and runs the commands in local replicas.
- `report`: describes jobs and their runs for the API.
"""
