"""A scheduled time is claimed at most once, whatever happens, and jobs continue while a quorum is left."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import count

import pytest
from msgspec.structs import replace
from sim_groups import inject_message, start_sim_group

from colla.core.contract.effects import Effect, RequestRefusal, Respond, SendToPeer
from colla.core.services.job_consensus import (
    FetchJobLedger,
    HandOverJobVotes,
    JobLedgerAccept,
    JobLedgerUpdate,
    RecordJobRun,
)
from colla.core.services.requests import (
    CreateService,
    ForceJobFailover,
    SetActive,
    SetAllowedNodes,
    SetDelegates,
    SetJob,
)
from colla.model.ids import ServiceId
from colla.model.job_ledger import RUN_LEASE_S, RUN_RENEW_S, RUN_TAKEOVER_S, JobLedger, JobRun
from colla.model.service import AllowedNodes, JobSpec
from colla.model.volume import VolumeBallot
from sim.group import DEFAULT_CONTRIBUTION, SimGroup
from sim.host import HostObserver, SimHost, SimRequest
from sim.network import BROADBAND

CAPABLE = replace(DEFAULT_CONTRIBUTION, environments=("process",))
JOB = "tick"
PERIOD_S = 5
STEP_S = 0.25
TOKENS = count(1)


def start_group(size: int, seed: int = 1, loss: float = 0.0) -> tuple[SimGroup, ServiceId]:
    group = start_sim_group(size, seed, line=BROADBAND.with_loss(loss), contribution=CAPABLE, settle_s=3.0)
    specification = replace(group.make_specification("shop", group[0]), environment="process")
    service = group.call(group[0], CreateService(specification, 1, False)).service
    assert not group[0].core.jobs.replicas
    group.call(group[0], SetJob(service, JOB, JobSpec("* * * * *", ("true",))))
    group.run(2.0)
    return group, service


def claim(group: SimGroup, service: ServiceId, host: SimHost, at_s: int, *, finish: bool = True) -> bool:
    run = JobRun(next(TOKENS), at_s, host.node, 0)
    result = group.call(host, RecordJobRun(service, JOB, run))
    if not isinstance(result, JobLedger) or result.get_history(JOB).find(run.token) is None:
        return False
    if finish:
        group.call(host, RecordJobRun(service, JOB, replace(run, state="succeeded")))
    return True


def list_voters(group: SimGroup, service: ServiceId, host: SimHost) -> list[SimHost]:
    return list(map(group.get_host, host.core.jobs.replicas[service].ledger.voters))


@pytest.mark.standard
def test_jobs_continue_after_their_node_dies_and_nothing_runs_again() -> None:
    group, service = start_group(4)
    assert claim(group, service, group[0], 60)
    outsider = next(host for host in group.hosts if host not in list_voters(group, service, group[0]))
    group.crash(group[0])
    assert not claim(group, service, outsider, 60)
    assert claim(group, service, outsider, 120)
    group.restart(group[0])
    group.run(3.0)
    history = group.call(group[0], FetchJobLedger(service)).get_history(JOB)
    assert [(run.scheduled_s, run.state) for run in history.runs] == [(60, "succeeded"), (120, "succeeded")]


def test_a_server_keeps_running_jobs_while_the_other_nodes_go_offline_in_turn() -> None:
    group, service = start_group(4)
    assert claim(group, service, group[3], 60)
    for host in group.hosts[:3]:
        group.crash(host)
        group.run(16.0)
    assert claim(group, service, group[3], 120)


def test_a_run_on_a_lost_node_blocks_the_job_until_its_lease_has_ended() -> None:
    group, service = start_group(3)
    assert claim(group, service, group[0], 60, finish=False)
    group.partition([group[0]], group.hosts[1:])
    group.run(RUN_LEASE_S)
    assert not claim(group, service, group[1], 120)
    group.run(RUN_TAKEOVER_S - RUN_LEASE_S + 1)
    assert claim(group, service, group[1], 120)
    assert group[1].core.jobs.replicas[service].ledger.get_history(JOB).runs[0].state == "lost"
    assert not claim(group, service, group[0], 180)


@pytest.mark.parametrize("is_clean", [True, False])
def test_the_second_of_two_nodes_needs_a_handover_or_force(is_clean: bool) -> None:
    group, service = start_group(2)
    group.call(group[0], SetDelegates(service, (group.get_owner(group[1]).id,)))
    assert claim(group, service, group[0], 60)
    if is_clean:
        group.call(group[0], HandOverJobVotes())
        group.run(0.5)
    group.crash(group[0])
    group.run(5.0)
    assert claim(group, service, group[1], 120) == is_clean
    if not is_clean:
        group.call(group[1], ForceJobFailover(service))
        assert claim(group, service, group[1], 120)
    assert not claim(group, service, group[1], 60)


def test_the_node_with_the_replica_breaks_the_tie_before_any_job_has_run() -> None:
    group, service = start_group(2)
    laptop, server = group.hosts
    program = laptop.core.catalog.service(service).specification
    server.put_object(program.object, program.object_bytes)
    laptop.contribute(replace(CAPABLE, environments=()))
    group.run(1.0)
    group.call(laptop, SetActive(service, True))
    group.run(4.0)
    assert server.core.executor.replicas()
    group.crash(laptop)
    group.run(5.0)
    assert claim(group, service, server, 60)


def test_a_forced_failover_keeps_the_spent_times_even_if_another_node_proposes_first() -> None:
    group, service = start_group(4)
    voters = list_voters(group, service, group[0])
    outsider = next(host for host in group.hosts if host not in voters)
    group.crash(outsider)
    assert claim(group, service, group[0], 60)
    for host in voters[1:]:
        group.crash(host)
    group.run(5.0)
    group.call(group[0], ForceJobFailover(service))
    group.restart(outsider)
    forced = group[0].core.jobs.replicas[service].ledger
    group.run_until(lambda: outsider.core.jobs.replicas[service].ledger.epoch == forced.epoch, 30.0)
    assert outsider.core.jobs.replicas[service].ledger.number == 0
    assert not claim(group, service, outsider, 60)
    assert claim(group, service, outsider, 120)


def test_a_voter_with_a_full_disk_does_not_count_toward_the_quorum() -> None:
    group, service = start_group(2)
    assert claim(group, service, group[0], 60)
    group[0].disk.fill()
    assert not claim(group, service, group[0], 120)
    assert not claim(group, service, group[1], 120)
    assert not group[1].core.jobs.replicas[service].has_quorum


def test_a_node_votes_again_after_it_has_slept() -> None:
    group, service = start_group(2)
    group.call(group[0], HandOverJobVotes())
    assert list_voters(group, service, group[0]) == [group[1]]
    group.call(group[0], HandOverJobVotes(leaving=False))
    group.run(11.0)
    assert claim(group, service, group[0], 60)
    assert list_voters(group, service, group[0]) == group.hosts


def test_a_node_that_may_not_run_the_service_cannot_write_its_ledger() -> None:
    group, service = start_group(3)
    group.call(
        group[0], SetAllowedNodes(service, AllowedNodes(members=(group.get_owner(group[0]).id.hex(),)))
    )
    group.run(15.0)
    ledger = group[0].core.jobs.replicas[service].ledger
    hostile = group[2].node
    assert ledger.voters == (group[0].node,)
    forged = replace(ledger, number=ledger.number + 1, voters=(hostile,))
    version = (ledger.epoch, ledger.number)
    inject_message(group[0], hostile, JobLedgerAccept(service, *version, VolumeBallot(0, 9, hostile), forged))
    inject_message(group[0], hostile, JobLedgerUpdate(service, ledger.epoch, forged.number, forged))
    assert claim(group, service, group[0], 60)
    assert list_voters(group, service, group[0]) == [group[0]]


def test_removing_the_service_removes_its_ledger() -> None:
    group, service = start_group(2)
    group.remove_service(service)
    group.run(2.0)
    assert [host.disk.read_entry(f"jobs/{service.hex()}") for host in group.hosts] == [None, None]
    assert isinstance(group.call(group[0], FetchJobLedger(service)), RequestRefusal)


# Random faults.


class AgreementChecker(HostObserver):
    """Fails if two nodes ever reveal different ledgers for one version."""

    def __init__(self) -> None:
        self.decided: dict[int, JobLedger] = {}

    def on_effect(self, host: SimHost, effect: Effect) -> None:
        found = effect.result if isinstance(effect, Respond) else None
        if isinstance(effect, SendToPeer) and isinstance(effect.message, JobLedgerUpdate):
            found = effect.message.ledger
        if isinstance(found, JobLedger):
            assert self.decided.setdefault(found.number, found) == found


@dataclass
class ModelRunner:
    """Follows the rules of `job_runner.py` on one node, as if every node always had a replica."""

    host: SimHost
    process: object
    run: JobRun | None = None
    request: SimRequest | None = None
    asked_s: float = 0.0
    leased_s: float = 0.0
    ends_s: float | None = None
    """When the command ends, on the boot clock, or None if none is running."""

    def step(self, service: ServiceId, starts: Counter[int], duration_s: float) -> None:
        now = self.host.clock.now()
        answer = self.request.result if self.request else None
        if (
            self.run
            and isinstance(answer, JobLedger)
            and answer.get_history(JOB).find(self.run.token) == self.run
        ):
            if self.run.renewals:
                self.leased_s = self.asked_s
            elif self.run.state == "running" and now.boot_s < self.leased_s + RUN_LEASE_S:
                starts[self.run.scheduled_s] += 1
                self.ends_s = now.boot_s + duration_s
        if self.request and self.request.answered:
            self.request = None
        if self.run and self.ends_s and now.boot_s >= min(self.ends_s, self.leased_s + RUN_LEASE_S):
            self.ends_s = None
            self.submit(service, replace(self.run, state="succeeded"))
        elif self.run and self.ends_s:
            if self.request is None and now.boot_s >= self.leased_s + RUN_RENEW_S:
                self.submit(service, replace(self.run, renewals=self.run.renewals + 1))
        elif self.request is None:
            self.leased_s = now.boot_s
            self.submit(service, JobRun(next(TOKENS), int(now.wall_s // PERIOD_S), self.host.node, 0))

    def submit(self, service: ServiceId, run: JobRun) -> None:
        self.run = run
        self.asked_s = self.host.clock.boot_s()
        self.request = self.host.submit(RecordJobRun(service, JOB, run))


def inject_fault(group: SimGroup) -> None:
    rng = group.world.random(f"fault at {group.world.now_s}")
    host = rng.choice(group.hosts)
    hosts = rng.sample(group.hosts, len(group.hosts))
    cut = rng.randrange(1, len(hosts))
    match rng.randrange(9):
        case 0:
            group.crash(host)
        case 1:
            group.crash_at_effect(
                rng.randrange(4),
                power=True,
                effect=lambda effect: "JobLedgerAccept" in type(getattr(effect, "message", 0)).__name__,
            )
        case 2 | 3:
            group.heal()
            group.partition(hosts[:cut], hosts[cut:])
        case 4:
            group.block_one_way(hosts[:cut], hosts[cut:])
        case 5:
            host.clock.jump(rng.choice([-40.0, -7.0, 7.0, 40.0]))
        case _:
            group.heal()
            group.restart(*(host for host in group.hosts if not host.is_running))


def run_with_faults(seed: int, seconds: int) -> None:
    group, service = start_group(2 + seed % 4, seed, loss=0.02 * (seed % 3))
    group.observers.append(AgreementChecker())
    rng = group.world.random("jobs")
    runners = dict[str, ModelRunner]()
    starts = Counter[int]()

    def run(duration_s: float, durations_s: list[float]) -> None:
        for _ in range(int(duration_s / STEP_S)):
            for host in group.hosts:
                if not host.is_up:
                    runners.pop(host.name, None)
                    continue
                if host.name not in runners or runners[host.name].process is not host.process:
                    runners[host.name] = ModelRunner(host, host.process)
                runners[host.name].step(service, starts, rng.choice(durations_s))
            assert sum(run.ends_s is not None for run in runners.values()) <= 1, f"overlap, seed {seed}"
            assert max(starts.values(), default=0) <= 1, f"a time ran twice, seed {seed}"
            group.run(STEP_S)

    while group.world.now_s < seconds:
        inject_fault(group)
        run(rng.choice([1.0, 4.0, 12.0, 12.0, 50.0]), [0.1] * 12 + [15.0, 70.0])
    group.observers[:] = [observer for observer in group.observers if isinstance(observer, AgreementChecker)]
    group.heal()
    group.restart(*(host for host in group.hosts if not host.is_running))
    before = len(starts)
    while len(starts) < before + 3:
        assert group.world.now_s < seconds + 500, f"the job did not resume, seed {seed}"
        run(5.0, [0.1])


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 6))]
)
def test_no_time_runs_twice_and_no_runs_overlap_under_random_faults(seed: int) -> None:
    run_with_faults(seed, 60 if seed == 1 else 240)


@pytest.mark.nightly
def test_many_seeds_of_random_faults() -> None:
    for seed in range(100, 140):
        run_with_faults(seed, 300)
