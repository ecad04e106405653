"""Scheduled jobs on a node.

- `service`: wakes once a minute, and loads the rest only if some service has a job.
- `job_runner`: starts the times that are due, runs the commands in local replicas, and reports skips.
- `report`: describes jobs and their runs for the API.
"""
