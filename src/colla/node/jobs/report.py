"""Describes a service's jobs and their runs for the local API."""

from __future__ import annotations

import time

from colla.api.jobs import JobInfo, JobListResponse, JobRunInfo
from colla.core.node import Core
from colla.cron import iterate_times
from colla.model.errors import CollaError
from colla.model.job_ledger import JobRun
from colla.model.service import Service
from colla.model.service_settings import JOB_PREFIX


def describe_jobs(core: Core, service: Service) -> JobListResponse:
    """Describe the service's jobs from this node's copy of their ledger."""
    replica, name = core.jobs.replicas.get(service.id), core.display_name(service)
    jobs, problems = [], []
    for job_name, job in sorted(service.specification.jobs.items()):
        next_s = 0
        try:
            next_s = next(iterate_times(job, time.time()), 0)
        except CollaError as error:
            problems.append(f"The job {job_name} never runs: {error.message}")
        runs = replica.ledger.get_history(job_name).runs if replica else ()
        is_by_command = JOB_PREFIX + job_name in service.origins.flags
        described = tuple(_describe_run(core, one) for one in reversed(runs))
        next_s = next_s if service.active else 0
        jobs.append(JobInfo(job_name, job, "command" if is_by_command else "files", next_s, described))
    voters = replica.ledger.voters if replica else ()
    lacks_quorum = bool(jobs) and not (replica and replica.has_quorum and replica.may_vote)
    if lacks_quorum:
        missing = ", ".join(core.node_name(one) for one in voters if not core.context.can_reach(one))
        problems.append(
            f"The jobs are skipped here, because too few of the nodes that vote on their runs are reachable "
            f"(missing: {missing or 'all'}). Those nodes may be running the jobs. If they are permanently "
            f"lost, run `colla job failover {name} --force`."
        )
    return JobListResponse(
        name, tuple(jobs), tuple(map(core.node_name, voters)), lacks_quorum, tuple(problems)
    )


def _describe_run(core: Core, run: JobRun) -> JobRunInfo:
    return JobRunInfo(
        id=f"{run.token:013x}",
        state=run.state,
        scheduled_s=run.scheduled_s,
        node="" if run.state == "skipped" else core.node_name(run.node),
        started_s=0.0 if run.state == "skipped" else run.started_ms / 1000,
        finished_s=run.finished_ms / 1000,
        exit_code=run.exit_code,
        detail=run.detail,
    )
