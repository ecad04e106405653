"""Claims the scheduled times of jobs in the job ledger, and runs their commands in this node's replicas.

Every node follows every schedule, so that the node to which a service fails over can still start a run that
has just become due.

Invariants:
- A command starts only after the ledger shows a run with a token that this task has drawn, and only once per
  token. Tokens are never stored, so a restart cannot repeat a run.
- A command is killed when its lease ends, before another node may declare it lost and start the next run.
- A run has succeeded only when what it wrote to the volume is replicated.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import secrets
import time
from datetime import UTC, datetime
from itertools import islice, takewhile
from typing import Final, Protocol

from msgspec.structs import replace

from colla.core.contract.effects import LocalEvent
from colla.core.contract.events import JobOutcomeReported
from colla.core.node import Core
from colla.core.services.catalog_records import KIND_SPEC, KIND_WANTED
from colla.core.services.deploy_keys import KIND_DEPLOYMENT, deployment_key
from colla.core.services.discovery import LocateService
from colla.core.services.job_consensus import FetchJobLedger, RecordJobRun
from colla.cron import iterate_times
from colla.environments.client import EnvironmentClient
from colla.environments.protocol import ReplicaExecRequest
from colla.model.errors import CollaError
from colla.model.ids import ReplicaId, ServiceId
from colla.model.job_ledger import RUN_LEASE_S, RUN_RENEW_S, JobHistory, JobLedger, JobRun, to_detail
from colla.model.location import ReplicaPhase
from colla.model.processes import JOB_LOG_PREFIX
from colla.model.record import TOPIC_CATALOG, RecordKey
from colla.model.service import JobSpec, Service
from colla.node.logs import NodeEventLog
from colla.node.replicas.manager import ReplicaManager
from colla.node.runner import CoreClient, CoreRunner, now
from colla.node.volumes import VolumeManager
from colla.tasks import BackgroundTasks, spawn_awaited

log = logging.getLogger(__name__)

START_DEADLINE_S: Final = 300.0
"""How late a run may start, like `startingDeadlineSeconds` in Kubernetes. The next time also ends it."""
FIRST_RUN_LATE_S: Final = 30.0
"""A job that has never run is not made up for, because its time may have passed before it was defined."""
POLL_S: Final = 1.0
STAGGER_S: Final = 3.0
"""With several replicas, the nodes that did not run a job last wait up to this long, to avoid contention."""
REPLICATION_WAIT_S: Final = 600.0
"""How long the writes of a finished command may take to be replicated."""
RESULT_ATTEMPTS_MAX: Final = 30
OVERLAP_DETAIL: Final = "the previous run was still in progress"
NO_QUORUM_DETAIL: Final = "too few of the nodes that vote on its runs were available"
SUSPENDED_DETAIL: Final = "its node was suspended or stalled"
MISSED_DETAIL: Final = "no node was able to start it at that time"
UNREADABLE_DETAIL: Final = "its node cannot read its schedule or does not know its time zone"
MISSED_AFTER_S: Final = START_DEADLINE_S + 60.0
"""By then, the nodes that were online have reported why they skipped a time."""
MISSED_TIMES_MAX: Final = 1000
"""How many missed times of a job are examined per minute."""


class JobRunnerHost(Protocol):
    """The components of a node that jobs need."""

    core: Core
    core_client: CoreClient
    runner: CoreRunner
    replicas: ReplicaManager
    volumes: VolumeManager
    node_events: NodeEventLog


class JobRunner:
    """Runs this node's share of the group's scheduled jobs."""

    def __init__(self, node: JobRunnerHost) -> None:
        self._node = node
        self.tasks = BackgroundTasks()
        self._reported_lost: dict[tuple[ServiceId, str], int] = {}
        self._unconfirmed_skips: dict[tuple[ServiceId, str], int] = {}
        """The time of each job that this node has reported as skipped without hearing from a quorum."""

    def start_due_jobs(self, after_s: float, now_s: float) -> None:
        """Begin to compete for each job's latest time in `(after_s, now_s]`, in Unix seconds."""
        reported = self._reported_lost
        self._reported_lost = {}
        self._unconfirmed_skips = {
            key: at_s for key, at_s in self._unconfirmed_skips.items() if self._get_job(*key)
        }
        for service in self._node.core.catalog.services():
            for name, job in self._list_jobs(service).items():
                history = self._get_history(service.id, name)
                self._report_lost_run(service.id, history, reported)
                since_s = max(after_s, now_s - (START_DEADLINE_S if history.runs else FIRST_RUN_LATE_S))
                due_s = 0
                deadline_s = 0.0
                try:
                    for at_s in iterate_times(job, since_s):
                        if at_s > now_s:
                            deadline_s = min(deadline_s, at_s)
                            break
                        due_s = at_s
                        deadline_s = at_s + START_DEADLINE_S
                except CollaError as error:  # A modified or newer node has written the schedule.
                    log.debug("the job %s of %s cannot be scheduled: %s", name, service.name, error)
                    if self._find_replica(service.id) is not None:
                        failure = f"skipped: {UNREADABLE_DETAIL}"
                        self._node.runner.post(JobOutcomeReported(service.id, name, failure, is_missed=True))
                    continue
                if due_s:
                    self.tasks.spawn(self._run_scheduled(service.id, name, due_s, deadline_s - now_s))
                elif missed_s := self._find_missed_time(service.id, job, history, now_s):
                    self.tasks.spawn(self._record_missed_time(service.id, name, missed_s))
                if (service.id, name) in self._unconfirmed_skips and self._has_quorum(service.id):
                    self.tasks.spawn(self._review_skip(service.id, name))

    async def start_now(self, service: ServiceId, name: str) -> int:
        """Start a job in a local replica without waiting for its end, and return the token of the run.

        Raises:
            CollaError: `not_found`, `not_running`, `job_running` or `no_quorum`.
        """
        if (job := self._get_job(service, name)) is None:
            hint = "Run `colla job ls SERVICE` to list its jobs."
            raise CollaError("not_found", f"The service has no job {name}, or is not active.", hint)
        if self._find_replica(service) is None:
            hint = "Run `colla status` to see where its replicas run."
            raise CollaError("not_running", "The service has no ready replica on this node.", hint)
        run = self._make_run(0)
        asked_s = now().boot_s
        if not await self._record(service, name, run):
            hint = "Wait until it has ended. `colla job ls SERVICE --history` shows its state."
            raise CollaError("job_running", f"The job {name} is already running.", hint)
        self.tasks.spawn(self._run_claimed(service, name, job, run, asked_s))
        return run.token

    # Claiming.

    async def _run_scheduled(self, service: ServiceId, name: str, due_s: int, within_s: float) -> None:
        """Try for `within_s` seconds to claim and run one scheduled time, and report if nobody did."""
        run = self._make_run(due_s)
        began_s = now().boot_s
        asked_s = None
        detail = "no replica was ready"
        is_overlap = False
        known = self._node.core.catalog.service(service)
        runs = self._get_history(service, name).runs
        if known and known.replicas > 1 and not (runs and runs[-1].node == run.node):
            await asyncio.sleep(random.uniform(STAGGER_S / 3, STAGGER_S))
        while now().boot_s < began_s + within_s:
            job = self._get_job(service, name)
            history = self._get_history(service, name)
            if job is None or (history.is_spent(due_s) and not history.find(run.token)):
                return
            if self._find_replica(service) is not None:
                if history.find(run.token) is None:
                    run = replace(run, started_ms=now().wall_ms)
                # An attempt that timed out may be decided later, so the lease counts from the first one.
                asked_s = now().boot_s if asked_s is None else asked_s
                try:
                    if await self._record(service, name, run):
                        await self._run_claimed(service, name, job, run, asked_s)
                        return
                    is_overlap = True
                except CollaError as error:
                    is_overlap = False
                    is_quorum = error.code == "no_quorum"
                    detail = self._explain_no_quorum(service) if is_quorum else error.message.rstrip(".")
            await asyncio.sleep(POLL_S)
        await self._skip(service, name, due_s, detail, has_tried=asked_s is not None, is_overlap=is_overlap)

    async def _skip(
        self,
        service: ServiceId,
        name: str,
        due_s: int,
        detail: str,
        *,
        has_tried: bool,
        is_overlap: bool = False,
    ) -> None:
        history = self._get_history(service, name)
        if history.is_spent(due_s) or not (has_tried or await self._should_report_skip(service)):
            return
        is_overlap = is_overlap or bool(history.running and not has_tried)
        detail = OVERLAP_DETAIL if is_overlap else to_detail(detail)
        run = replace(self._make_run(due_s), state="skipped", detail=detail, is_overlap=is_overlap)
        is_confirmed = False
        with contextlib.suppress(CollaError):  # Without a quorum, only this node's report remains.
            await self._record(service, name, run)
            is_confirmed = True
        if not self._get_history(service, name).is_spent(due_s):
            self._report(service, name, run)
            if not is_confirmed:
                self._unconfirmed_skips[service, name] = due_s

    async def _should_report_skip(self, service: ServiceId) -> bool:
        """Return whether this node should report a skipped time that it has not tried to claim."""
        node = self._node
        if not self._has_quorum(service):  # It cannot know what the others did.
            return False
        if node.replicas.list_for_service(service):
            return True
        if not node.core.jobs.replicas[service].is_first_voter:
            return False
        # A node with a replica reports for itself, and by its clock the time may not have come yet.
        with contextlib.suppress(CollaError):  # The cached locations remain.
            await node.core_client.submit(LocateService(service))
        return not node.core.user.locations(service)

    async def _review_skip(self, service: ServiceId, name: str) -> None:
        """Take back the report of a skip if the other side of a partition has run the job."""
        with contextlib.suppress(CollaError):  # This is repeated every minute.
            await self._node.core_client.submit(FetchJobLedger(service))
        due_s = self._unconfirmed_skips.get((service, name))
        runs = self._get_history(service, name).runs
        if due_s and any(run.scheduled_s >= due_s for run in runs) and runs[-1].state != "running":
            del self._unconfirmed_skips[service, name]
            if runs[-1].state == "succeeded":
                self._report(service, name, runs[-1])

    def _find_missed_time(self, service: ServiceId, job: JobSpec, history: JobHistory, now_s: float) -> int:
        """Return the latest time that passed unnoticed, as when all nodes were off or asleep, or else 0.

        Only a node with a replica looks, because its clock is the one that starts the runs.
        """
        if not self._has_quorum(service) or self._find_replica(service) is None:
            return 0
        # Before the service was last changed or started, the job may not have been due.
        keys = [RecordKey(kind, service) for kind in (KIND_SPEC, KIND_WANTED)]
        known_s = [
            record.stamp.wall_ms / 1000
            for key in (*keys, deployment_key(KIND_DEPLOYMENT, service))
            for record in self._node.core.context.records.versions(TOPIC_CATALOG, key)
        ]
        known_s += [run.scheduled_s for run in history.runs if run.scheduled_s <= now_s]
        times = iterate_times(job, min(max(known_s, default=now_s), now_s))
        missed = takewhile(lambda at_s: at_s < now_s - MISSED_AFTER_S, islice(times, MISSED_TIMES_MAX))
        return max((at_s for at_s in missed if not history.is_spent(at_s)), default=0)

    async def _record_missed_time(self, service: ServiceId, name: str, missed_s: int) -> None:
        run = replace(self._make_run(missed_s), state="skipped", detail=MISSED_DETAIL)
        with contextlib.suppress(CollaError):  # This is repeated every minute.
            if await self._record(service, name, run):
                self._report(service, name, run)

    async def _record(self, service: ServiceId, name: str, run: JobRun, timeout_s: float = 15.0) -> bool:
        """Report a run to the ledger, and return whether it now has that state. Raises `CollaError`."""
        ledger: JobLedger = await self._node.core_client.submit(RecordJobRun(service, name, run), timeout_s)
        found = ledger.get_history(name).find(run.token)
        return found is not None and (found.state, found.renewals) == (run.state, run.renewals)

    # Running.

    async def _run_claimed(
        self, service: ServiceId, name: str, job: JobSpec, run: JobRun, leased_s: float
    ) -> None:
        """Run the command while renewing the lease, which began at `leased_s`, and record the result."""
        command: asyncio.Task[tuple[int | None, str]] | None = None
        cause = SUSPENDED_DETAIL
        try:
            while not (command and command.done()):
                if (asked_s := now().boot_s) >= leased_s + RUN_RENEW_S:
                    run = replace(run, renewals=run.renewals + 1)
                    left_s = leased_s + RUN_LEASE_S - asked_s if command else RUN_RENEW_S
                    try:
                        if left_s > 0 and await self._record(service, name, run, left_s):
                            leased_s = asked_s
                            cause = SUSPENDED_DETAIL
                    except CollaError:  # The lease runs out unless a later attempt succeeds.
                        cause = NO_QUORUM_DETAIL
                if now().boot_s >= leased_s + RUN_LEASE_S:
                    break
                command = command or spawn_awaited(self._execute(service, name, job, run))
                await asyncio.wait([command], timeout=POLL_S)
        finally:
            if command is not None:
                command.cancel()
                await asyncio.wait([command])
        if command is None or command.cancelled():
            code = None
            detail = f"it was stopped, because {cause}"
        else:
            code, detail = command.result()
        run = replace(run, finished_ms=now().wall_ms, exit_code=code, detail=to_detail(detail))
        run = replace(run, state="failed" if detail else "succeeded")
        self._report(service, name, run)
        for _ in range(RESULT_ATTEMPTS_MAX):
            with contextlib.suppress(CollaError):  # After the last attempt, the history shows it as lost.
                await self._record(service, name, run)
                return
            await asyncio.sleep(POLL_S)

    async def _execute(
        self, service: ServiceId, name: str, job: JobSpec, run: JobRun
    ) -> tuple[int | None, str]:
        """Run the command, and return its exit code and why it failed, or "" if it succeeded."""
        if (found := self._find_replica(service)) is None:
            return None, "the replica stopped before the command could start"
        replica, client = found
        scheduled = datetime.fromtimestamp(run.scheduled_s, UTC).isoformat() if run.scheduled_s else ""
        request = ReplicaExecRequest(
            command=job.command,
            timeout_s=job.timeout_s,
            container=job.container,
            env={"COLLA_JOB": name, "COLLA_SCHEDULED_AT": scheduled},
            log_label=JOB_LOG_PREFIX + name,
        )
        code = None
        started_s = time.monotonic()
        try:
            async with asyncio.timeout(job.timeout_s + RUN_LEASE_S):  # The environment enforces the limit.
                async for output in client.exec(replica, request):
                    code = output.exit_code
        except (CollaError, TimeoutError) as error:
            log.warning("the job %s was interrupted: %r", name, error)
        if code != 0 and time.monotonic() - started_s >= job.timeout_s:
            return code, f"it reached its time limit of {job.timeout_s:g} s"
        if code is None:
            return None, "it was interrupted, because its replica stopped or did not accept the command"
        if code:
            return max(-255, min(code, 255)), f"exit code {code}" if code > 0 else f"killed by signal {-code}"
        try:
            async with asyncio.timeout(REPLICATION_WAIT_S):
                await self._node.volumes.wait_replicated(service, replica)
        except (CollaError, TimeoutError):
            return 0, "it exited with code 0, but its writes to the volume may not have been replicated"
        return 0, ""

    # Reporting.

    def _explain_no_quorum(self, service: ServiceId) -> str:
        core = self._node.core
        ledger = core.jobs.replicas.get(service)
        missing = ", ".join(map(core.node_name, ledger.missing_voters if ledger else ()))
        return f"{NO_QUORUM_DETAIL} (missing: {missing})" if missing else NO_QUORUM_DETAIL

    def _report(self, service: ServiceId, name: str, run: JobRun) -> None:
        self._unconfirmed_skips.pop((service, name), None)
        known = self._node.core.catalog.service(service)
        text = f"The job {name} of {known.name if known else 'a removed service'}"
        failure = run.detail if run.state == "failed" else f"{run.state}: {run.detail}"
        if run.state == "succeeded":
            log.info("%s succeeded.", text)
            failure = ""
        elif run.state == "skipped":
            self._node.node_events.publish(LocalEvent("job_skipped", f"{text} was {failure}.", service))
        else:
            self._node.node_events.publish(LocalEvent("job_failed", f"{text} failed: {run.detail}.", service))
        if not run.is_overlap:  # The outcome of the run in progress follows.
            is_missed = run.state in ("skipped", "lost")
            self._node.runner.post(JobOutcomeReported(service, name, failure, is_missed))

    def _report_lost_run(
        self, service: ServiceId, history: JobHistory, reported: dict[tuple[ServiceId, str], int]
    ) -> None:
        """Report the latest run if it was lost, because its own node cannot."""
        ledger = self._node.core.jobs.replicas.get(service)
        key = (service, history.name)
        last = next((run for run in reversed(history.runs) if run.state != "skipped"), None)
        if ledger and ledger.is_first_voter and last and last.state == "lost":
            self._reported_lost[key] = last.token
            if reported.get(key) != last.token:
                self._report(service, history.name, last)

    # Lookups. A restart replaces the core, so nothing of it is kept.

    def _make_run(self, scheduled_s: int) -> JobRun:
        return JobRun(secrets.randbits(52), scheduled_s, self._node.core.identity.node, now().wall_ms)

    def _get_job(self, service: ServiceId, name: str) -> JobSpec | None:
        known = self._node.core.catalog.service(service)
        return self._list_jobs(known).get(name) if known else None

    def _list_jobs(self, service: Service) -> dict[str, JobSpec]:
        """Return the jobs to run, which are those of the old replicas until a release has passed."""
        specification = service.specification
        if service.is_held_back:
            specification = self._node.core.catalog.previous_specification(service.id) or specification
        return specification.jobs if service.active else {}

    def _has_quorum(self, service: ServiceId) -> bool:
        ledger = self._node.core.jobs.replicas.get(service)
        return ledger is not None and ledger.has_quorum

    def _get_history(self, service: ServiceId, name: str) -> JobHistory:
        found = self._node.core.jobs.replicas.get(service)
        return found.ledger.get_history(name) if found else JobHistory(name)

    def _find_replica(self, service: ServiceId) -> tuple[ReplicaId, EnvironmentClient] | None:
        """Return a local replica that may receive requests, and the client of its environment."""
        node = self._node
        ready = [
            replica.id for replica in node.core.executor.replicas() if replica.phase == ReplicaPhase.READY
        ]
        for replica, client in node.replicas.list_for_service(service):
            if replica in ready and not node.volumes.gate_closed_reason(service, replica):
                return replica, client
        return None
