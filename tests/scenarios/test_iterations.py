"""Regression tests from validating the paper, whose mechanisms run once per iteration without heartbeats."""

from __future__ import annotations

from collections import Counter

import pytest
from together import Ears

from colla.core.contract.time import Instant
from colla.core.contract.views import Election, PresencePhase
from colla.core.services.messages import Bequest, Claim, InventoryQuery, MasterDelta, MasterQuery
from colla.model.ids import NodeId
from colla.sim.computer import Computer
from colla.sim.consistency import failing
from colla.sim.group import SimGroup, gather
from colla.sim.network import DROP, PASS, Parcel, Rule, Verdict
from lab.paper import Profile, configuration

pytestmark = pytest.mark.extended

ITERATION_S = 20.0
NOW = Instant(100.0, 1_000_000.0)
BOTH = pytest.mark.parametrize("election", list(Election))


class FirstHandLost(Rule):
    """Drops the claims and announcements that masters send about themselves to one node."""

    def __init__(self, name: str) -> None:
        self._name = name

    def judge(self, parcel: Parcel) -> Verdict:
        message = parcel.message
        first_hand = isinstance(message, Claim) or (isinstance(message, MasterDelta) and message.mine)
        return DROP if first_hand and parcel.target == self._name else PASS


class QuestionsLost(Rule):
    """Drops handoff hints and inventory queries, so that a master cannot learn what its rival started."""

    def judge(self, parcel: Parcel) -> Verdict:
        return DROP if isinstance(parcel.message, Bequest | InventoryQuery) else PASS


def begin(count: int, election: Election = Election.HASHING, seed: int = 3) -> SimGroup:
    """Return a group at the start of an iteration, in which all nodes know each other."""
    group = SimGroup(seed, election, configuration(Profile.PAPER, ITERATION_S))
    gather(group, count)
    for computer in group.computers:
        computer.start()
    next_iteration(group, 2)
    return group


def next_iteration(group: SimGroup, count: int = 1) -> None:
    """Advance time until `count` iterations have ended."""
    for _ in range(count):
        group.run(ITERATION_S - group.world.now_s % ITERATION_S)


def test_a_question_without_answer_is_judged_in_its_round() -> None:
    """Regression: the timeout was not set when the probe was sent, so a crash was detected an
    iteration late.
    """
    group = begin(8)
    group.run(ITERATION_S - 1.0)
    group.crash(group[5])
    group.run(1.0)
    next_iteration(group)
    for one in group.up():
        entry = one.core.presence.entry(group[5].node)
        assert entry is not None
        assert entry.phase is PresencePhase.ABSENT, one.name


def test_the_living_are_not_suspected() -> None:
    group = begin(8)
    next_iteration(group, 10)
    assert not [n for one in group.computers for _, n in one.notices if n.kind == "node_suspected"]


@BOTH
def test_a_master_of_whom_nothing_is_new_is_not_silent(election: Election) -> None:
    """Regression: only heartbeats proved a master's liveness, so secondaries kept querying for the master."""
    group = begin(14, election)
    for number in range(3):
        group.deploy(f"s{number}", replicas=1)
    next_iteration(group, 2)
    ears = Ears(group)
    next_iteration(group, 6)
    assert not ears.sent(MasterQuery)


@BOTH
def test_who_hears_late_of_an_active_service_does_not_claim_it(election: Election) -> None:
    """Regression: a returning node took old records for new activations, and claimed services with
    masters.
    """
    group = begin(5, election)
    late = group[4]
    group.crash(late)
    next_iteration(group, 2)
    services = [group.deploy(f"s{number}", replicas=1) for number in range(8)]
    next_iteration(group)
    masters = {service: group.master_of(service) for service in services}
    ears = Ears(group)
    group.restart(late)
    next_iteration(group)
    assert all(late.core.catalogue.service(service) is not None for service in services)
    assert late.name not in [name for name, *_ in ears.sent(Claim)]
    assert {service: group.master_of(service) for service in services} == masters


@BOTH
def test_what_the_loser_started_the_winner_adopts(election: Election) -> None:
    """Regression: the losing master's replicas were only found after a long time without supervision."""
    group = begin(8, election)
    services = [group.deploy(f"s{number}", replicas=3) for number in range(8)]
    next_iteration(group)
    loser = group.master_of(services[0])
    group.partition([loser], [one for one in group.computers if one is not loser])
    next_iteration(group, 4)
    assert len(group.masters(services[0])) == 2
    group.heal()
    next_iteration(group, 2)
    kinds, texts = failing(group, group.up())
    assert not kinds, texts


@BOTH
def test_a_replica_that_no_master_named_in_an_iteration_is_told_in_it(election: Election) -> None:
    """Regression: executors checked before masters had sent supervision, and so reported an iteration
    late.
    """
    group = begin(8, election)
    services = [group.deploy(f"s{number}", replicas=3) for number in range(8)]
    next_iteration(group)
    loser = group.master_of(services[0])
    group.partition([loser], [one for one in group.computers if one is not loser])
    next_iteration(group, 4)
    group.heal()
    group.network.add(QuestionsLost())
    next_iteration(group, 2)
    kinds, texts = failing(group, group.up())
    assert not kinds, texts


def test_what_one_of_a_side_learns_its_side_learns() -> None:
    """Regression: with one session per iteration and no forwarding, two sides converged too slowly."""
    group = begin(24)
    sides = [group.computers[number::8] for number in range(8)]
    group.partition(*sides)
    next_iteration(group, 3)
    for number, side in enumerate(sides):
        group.deploy(f"s{number}", replicas=1, at=side[0])
    next_iteration(group)
    group.heal()
    next_iteration(group, 2)
    assert len(group.catalogues()) == 1
    assert len(group[0].core.catalogue.services()) == 8


def test_of_several_that_come_back_at_once_each_is_met() -> None:
    """Regression: all nodes chose the first returning node, so the others waited an extra iteration."""
    group = begin(12)
    meetings = group[0].core.meetings
    came = [group[number].node for number in (3, 6, 9)]
    met: Counter[NodeId] = Counter()
    for _ in range(60):
        for node in came:
            meetings.peer_accepted(node, 1, NOW)
        met.update(meetings.partners())
    assert sorted(met) == sorted(came)
    assert min(met.values()) >= 10


@BOTH
def test_a_master_known_by_hearsay_is_asked_before_it_is_doubted(election: Election) -> None:
    """Regression: a master known only through other nodes was forgotten until a survey completed."""
    group = begin(16, election)
    deaf = group[5]
    group.network.add(FirstHandLost(deaf.name))
    services = [group.deploy(f"s{number}", replicas=1, at=group[0]) for number in range(6)]
    services = [service for service in services if group.master_of(service) is not deaf]

    def known() -> dict[bytes, Computer]:
        now = deaf.clock.now()
        found = {service: deaf.core.dispatcher.master_of(service, now) for service in services}
        return {service: group.of(node) for service, node in found.items() if node}

    group.until(lambda: len(known()) == len(services), 3 * ITERATION_S)
    for _ in range(2 * int(ITERATION_S)):
        group.run(1.0)
        assert known() == {service: group.master_of(service) for service in services}


@BOTH
def test_a_service_activated_again_is_not_mastered_by_a_ghost(election: Election) -> None:
    """Regression: executors kept the higher ballots of an earlier activation, so the new master
    stepped down.
    """
    group = begin(8, election, seed=5)
    services = [group.deploy(f"s{number}", replicas=2) for number in range(6)]
    for _ in range(2):
        for service in services:
            group.crash(group.master_of(service))
            next_iteration(group)
            group.restart(*[one for one in group.computers if not one.runs])
        next_iteration(group)
        for service in services:
            group.set_active(service, False)
        next_iteration(group)
        for service in services:
            group.set_active(service, True)
        next_iteration(group, 2)
        kinds, texts = failing(group, group.up())
        assert not kinds, texts
