"""The job runner against a ledger in memory, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from virtual_time import VirtualTimeLoop, now_s

from colla.core.contract.time import Instant
from colla.core.services.discovery import LocateService
from colla.core.services.job_consensus import FetchJobLedger, RecordJobRun
from colla.environments.protocol import ReplicaExecOutput, ReplicaExecRequest
from colla.model.errors import CollaError
from colla.model.ids import NodeId
from colla.model.job_ledger import RUN_LEASE_S, RUN_RENEW_S, JobLedger, JobRun, record_run
from colla.model.location import ReplicaPhase
from colla.model.service import JobSpec
from colla.node.replicas.jobs import job_runner
from colla.node.replicas.jobs.report import list_job_problems

ME = NodeId(bytes(32))
SERVICE = b"service"
MIDNIGHT_S = 20_000 * 86400
OTHER = NodeId(b"o" * 32)


class FakeJobHost:
    """A node with one replica, whose command takes `duration_s`. `events` holds (what, when)."""

    def __init__(self) -> None:
        self.ledger = JobLedger(1, 0, (ME,))
        self.is_first_voter = True
        self.has_quorum = True
        self.loses_responses = False
        self.may_vote = True
        self.missing_voters = [OTHER]
        self.slept_s = 0.0
        self.changed_s = MIDNIGHT_S - 1.0
        self.local_replicas = [(b"r", self)]
        self.locations = list[object]()
        self.duration_s = 1.0
        self.phase = ReplicaPhase.READY
        self.replicates = True
        self.events: list[tuple[str, int]] = []
        self.failures: list[str] = []
        specification = SimpleNamespace(jobs={"tick": JobSpec("* * * * *", ("x",))})
        service = SimpleNamespace(id=SERVICE, name="it", active=True, replicas=1, specification=specification)
        service.is_held_back = False
        self.service = service
        self.core = SimpleNamespace(
            identity=SimpleNamespace(node=ME),
            catalog=SimpleNamespace(services=lambda: [service], service=lambda _: service),
            jobs=SimpleNamespace(replicas={SERVICE: self}),
            executor=SimpleNamespace(replicas=lambda: [SimpleNamespace(id=b"r", phase=self.phase)]),
            user=SimpleNamespace(locations=lambda _: self.locations),
            context=SimpleNamespace(
                records=SimpleNamespace(
                    versions=lambda *_: [
                        SimpleNamespace(stamp=SimpleNamespace(wall_ms=self.changed_s * 1000))
                    ]
                ),
                executors_for=lambda _: (ME, OTHER),
            ),
            node_name={ME: "attic", OTHER: "shed"}.get,
            display_name=lambda service: service.name,
        )
        self.core_client = self.volumes = self
        self.replicas = SimpleNamespace(list_for_service=lambda _: self.local_replicas)
        self.runner = SimpleNamespace(post=lambda event: self.failures.append(event.failure))
        self.node_events = SimpleNamespace(publish=lambda event: None)
        host: Any = self
        self.jobs = job_runner.JobRunner(host)

    async def submit(self, request: RecordJobRun, timeout_s: float = 0.0) -> JobLedger:
        if isinstance(request, FetchJobLedger | LocateService):
            return self.ledger
        if self.has_quorum:
            self.ledger = record_run(self.ledger, request.job, request.run)
        if self.loses_responses or not self.has_quorum:
            await asyncio.sleep(min(timeout_s, 8.0))
            raise CollaError("no_quorum", "No quorum.")
        return self.ledger

    def gate_closed_reason(self, *_: object) -> str:
        return ""

    async def wait_replicated(self, *_: object) -> None:
        if not self.replicates:
            raise CollaError("volume_unavailable", "no lease")

    async def exec(self, _: object, request: ReplicaExecRequest) -> AsyncIterator[ReplicaExecOutput]:
        self.events.append(("start", round(now_s())))
        try:
            await asyncio.sleep(self.duration_s)
            yield ReplicaExecOutput(exit_code=0)
        finally:
            self.events.append(("end", round(now_s())))

    async def tick(self, then_s: float) -> None:
        self.jobs.start_due_jobs(0.0, MIDNIGHT_S + now_s())
        await asyncio.sleep(then_s)

    @property
    def states(self) -> list[str]:
        return [run.state for run in self.ledger.get_history("tick").runs]


async def a_time_runs_once_even_if_the_node_looks_again(host: FakeJobHost) -> None:
    for _ in range(3):
        await host.tick(5)
    assert host.events == [("start", 0), ("end", 1)] and (host.states, host.failures) == (["succeeded"], [""])


async def a_run_starts_late_after_a_failover_and_is_skipped_at_the_next_time(host: FakeJobHost) -> None:
    host.phase = ReplicaPhase.STARTING
    await host.tick(60)
    await host.tick(19.5)
    host.phase = ReplicaPhase.READY
    await asyncio.sleep(5)
    assert host.events == [("start", 80), ("end", 81)] and host.states == ["skipped", "succeeded"]
    assert host.failures == ["skipped: no replica was ready", ""]


async def a_schedule_that_cannot_be_read_is_reported(host: FakeJobHost) -> None:
    host.service.specification.jobs = {"tick": JobSpec("at noon", ("x",))}
    await host.tick(5)
    assert not host.events and host.failures == [f"skipped: {job_runner.UNREADABLE_DETAIL}"]


async def runs_do_not_overlap(host: FakeJobHost) -> None:
    host.duration_s = 130.2
    for _ in range(3):
        await host.tick(60)
    assert host.events == [("start", 0), ("end", 130), ("start", 131)]
    assert (host.states, host.failures) == (["succeeded", "skipped", "running"], [""])


async def a_run_is_killed_when_its_lease_ends(host: FakeJobHost) -> None:
    host.duration_s = 1000
    await host.tick(RUN_RENEW_S + 5)
    host.has_quorum = False
    await asyncio.sleep(60)
    assert host.events == [("start", 0), ("end", RUN_RENEW_S + RUN_LEASE_S)]
    host.has_quorum = True
    await asyncio.sleep(10)
    assert host.states == ["failed"] and "it was stopped" in host.failures[0]


async def a_claim_whose_response_was_lost_runs_once(host: FakeJobHost) -> None:
    host.loses_responses = True
    await host.tick(32)
    host.loses_responses = False
    await asyncio.sleep(20)
    assert host.events == [("start", 36), ("end", 37)] and host.states == ["succeeded"]


async def nothing_runs_without_a_quorum(host: FakeJobHost) -> None:
    host.has_quorum = False
    await host.tick(80)
    assert not host.events and host.failures == [f"skipped: {job_runner.NO_QUORUM_DETAIL} (missing: shed)"]


async def a_skip_is_taken_back_if_the_other_side_of_a_partition_ran_the_job(host: FakeJobHost) -> None:
    host.service.specification.jobs["tick"] = JobSpec("@daily", ("x",))
    host.has_quorum = False
    await host.tick(400)
    for state in ("running", "succeeded"):
        host.ledger = record_run(host.ledger, "tick", JobRun(1, MIDNIGHT_S, OTHER, 0, state))
    host.has_quorum = True
    await host.tick(60)
    await host.tick(60)
    assert [failure[:7] for failure in host.failures] == ["skipped", ""]


async def a_time_that_passed_while_the_node_was_off_is_reported(host: FakeJobHost) -> None:
    host.service.specification.jobs["tick"] = JobSpec("@daily", ("x",))
    await asyncio.sleep(2 * 86400 + 3600)
    await host.tick(60)
    await host.tick(60)
    assert [run.scheduled_s for run in host.ledger.get_history("tick").runs] == [MIDNIGHT_S + 2 * 86400]
    assert not host.events and host.failures == [f"skipped: {job_runner.MISSED_DETAIL}"]


async def a_time_before_the_service_was_started_is_not_reported(host: FakeJobHost) -> None:
    host.service.specification.jobs["tick"] = JobSpec("@daily", ("x",))
    host.changed_s = MIDNIGHT_S + 1800
    await asyncio.sleep(3600)
    await host.tick(60)
    assert not host.states and not host.failures


async def a_voter_whose_clock_is_ahead_reports_no_skip_while_a_replica_runs(host: FakeJobHost) -> None:
    host.local_replicas = []
    host.locations = [SimpleNamespace(node=OTHER)]
    await host.tick(120)
    assert not host.states and not host.failures
    host.locations = []
    await host.tick(70)
    assert host.failures == ["skipped: no replica was ready"]


async def a_suspend_is_not_blamed_on_the_voters(host: FakeJobHost) -> None:
    host.duration_s = 1000
    await host.tick(5.5)
    host.slept_s = 3600.0
    await asyncio.sleep(5)
    assert host.events == [("start", 0), ("end", 6)] and "suspended" in host.failures[0]


async def users_are_told_why_jobs_are_or_would_be_skipped(host: FakeJobHost) -> None:
    def describe() -> str:
        return " ".join(list_job_problems(host.core, host.service, MIDNIGHT_S))

    host.ledger = replace(host.ledger, voters=(ME, OTHER))
    host.missing_voters = []
    assert "would be skipped while attic is offline" in describe()
    host.ledger = replace(host.ledger, voters=(ME, OTHER, NodeId(b"3" * 32)))
    assert not describe()
    for at_s in (MIDNIGHT_S + 60, MIDNIGHT_S + 7200):
        for state in ("running", "succeeded"):
            host.ledger = record_run(host.ledger, "tick", JobRun(at_s, at_s, OTHER, 0, state))
    assert "clock" in describe()
    host.has_quorum = False
    host.missing_voters = [OTHER]
    assert "(missing: shed)" in describe() and "`colla failover it --force`" in describe()


async def unreplicated_writes_are_a_failure(host: FakeJobHost) -> None:
    host.replicates = False
    await host.tick(5)
    assert host.states == ["failed"] and "may not have been replicated" in host.failures[0]


async def a_job_of_an_unreleased_version_waits(host: FakeJobHost) -> None:
    host.core.catalog.previous_specification = lambda _: SimpleNamespace(jobs={})
    host.core.catalog.service(SERVICE).is_held_back = True
    await host.tick(5)
    assert not host.events and not host.failures


@pytest.mark.parametrize(
    "case",
    [
        a_time_runs_once_even_if_the_node_looks_again,
        a_run_starts_late_after_a_failover_and_is_skipped_at_the_next_time,
        runs_do_not_overlap,
        a_schedule_that_cannot_be_read_is_reported,
        a_run_is_killed_when_its_lease_ends,
        a_claim_whose_response_was_lost_runs_once,
        nothing_runs_without_a_quorum,
        a_skip_is_taken_back_if_the_other_side_of_a_partition_ran_the_job,
        a_time_that_passed_while_the_node_was_off_is_reported,
        a_time_before_the_service_was_started_is_not_reported,
        a_voter_whose_clock_is_ahead_reports_no_skip_while_a_replica_runs,
        a_suspend_is_not_blamed_on_the_voters,
        users_are_told_why_jobs_are_or_would_be_skipped,
        unreplicated_writes_are_a_failure,
        a_job_of_an_unreleased_version_waits,
    ],
)
def test_job_runner(case: Callable[[FakeJobHost], Awaitable[None]], monkeypatch: pytest.MonkeyPatch) -> None:
    host = FakeJobHost()
    monkeypatch.setattr(job_runner, "now", lambda: Instant(now_s(), MIDNIGHT_S + now_s()).later(host.slept_s))
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as loop:
        loop.run(case(host))
