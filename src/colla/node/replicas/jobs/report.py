"""Describes a service's jobs and their runs for the local API."""

from __future__ import annotations

import time
from typing import Final

from colla.api.jobs import JobInfo, JobListResponse, JobRunInfo
from colla.core.node import Core
from colla.cron import iterate_times
from colla.model.errors import CollaError
from colla.model.job_ledger import JobRun
from colla.model.service import Service
from colla.model.service_settings import JOB_PREFIX

CLOCK_SKEW_S_MAX: Final = 300.0
"""A run whose time is further in the future than this is reported."""
TIME_SHOWN_S_MAX: Final = 2**34
"""Times come from other nodes, and `time.gmtime` fails on large ones."""


def describe_jobs(core: Core, service: Service) -> JobListResponse:
    """Describe the service's jobs from this node's copy of their ledger."""
    replica = core.jobs.replicas.get(service.id)
    name = core.display_name(service)
    jobs = []
    problems = []
    for job_name, job in sorted(service.specification.jobs.items()):
        next_s = 0
        try:
            next_s = next(iterate_times(job, time.time()), 0)
        except CollaError as error:
            problems.append(f"The job {job_name} never runs: {error.message}")
        runs = replica.ledger.get_history(job_name).runs if replica else ()
        is_by_command = JOB_PREFIX + job_name in service.origins.flags
        described = tuple(_describe_run(core, run) for run in reversed(runs))
        next_s = next_s if service.active else 0
        jobs.append(JobInfo(job_name, job, "command" if is_by_command else "files", next_s, described))
    voters = replica.ledger.voters if replica else ()
    problems += list_job_problems(core, service, time.time())
    names = tuple(map(core.node_name, voters))
    return JobListResponse(name, tuple(jobs), names, lacks_job_quorum(core, service), tuple(problems))


def lacks_job_quorum(core: Core, service: Service) -> bool:
    """Return whether the service has jobs, and this node could not have a run of them decided."""
    replica = core.jobs.replicas.get(service.id)
    return bool(service.specification.jobs) and not (replica and replica.has_quorum and replica.may_vote)


def list_job_problems(core: Core, service: Service, now_s: float) -> list[str]:
    """Return sentences that say why the service's jobs are skipped, or which node's failure would cause that.

    `now_s` is Unix time in seconds.
    """
    replica = core.jobs.replicas.get(service.id)
    name = core.display_name(service)
    if lacks_job_quorum(core, service):
        missing = ", ".join(map(core.node_name, replica.missing_voters if replica else ()))
        return [
            f"The jobs of {name} are being skipped, because too few of the nodes that vote on their runs are "
            f"available (missing: {missing or 'all'}). If those nodes are only unreachable, they may be "
            f"running the jobs. If they are permanently lost, run `colla failover {name} --force`."
        ]
    if replica is None or not service.specification.jobs:
        return []
    problems = []
    for job in service.specification.jobs:
        ahead = [
            time_range
            for time_range in replica.ledger.get_history(job).spent
            if time_range[1] > now_s + CLOCK_SKEW_S_MAX
        ]
        if ahead:
            first, last = (
                time.strftime("%Y-%m-%d %H:%M", time.gmtime(min(max(at_s, now_s), TIME_SHOWN_S_MAX)))
                for at_s in (ahead[0][0], ahead[-1][1])
            )
            problems.append(
                f"The job {job} of {name} has run on a node whose clock was ahead of this node's, so its "
                f"times from {first} to {last} UTC may not run again. Correct the clocks. To run those times "
                "anyway, give the job another name."
            )
    voters = [node for node in replica.ledger.voters if node not in replica.missing_voters]
    needed = [
        node for node in voters if not replica.ledger.has_quorum([voter for voter in voters if voter != node])
    ]
    # With a single node that can run the service, users already know that everything depends on it.
    if needed and any(node != needed[0] for node in core.context.executors_for(service.id)):
        problems.append(
            f"The jobs of {name} would be skipped while {' or '.join(map(core.node_name, needed))} is "
            "offline after a crash, because no other node could rule out that it still runs them. With three "
            "nodes that stay online and may run the service, any one of them can fail."
        )
    return problems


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
