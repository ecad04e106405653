"""When a dispatcher claims mastership, given the reports of executors, witnesses and the master."""

from __future__ import annotations

from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Durable, Persist, Send
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.services.agreement import Agreement
from colla.core.services.election import Candidacies
from colla.core.services.mastery import NOBODY, Masteries, Mastery, Survey, Vacancy, VacancyKind
from colla.core.services.messages import (
    Capacity,
    InventoryAnswer,
    InventoryEntry,
    MasterAnswer,
    MasterDelta,
    MasterKnowledge,
    MastershipAnswer,
    MasteryEntry,
)
from colla.model.ids import NodeId, ServiceId
from colla.model.location import NO_BALLOT, Ballot, first_ballot

SERVICE = ServiceId(b"s" * 16)
ME, MASTER, WITNESS, EXECUTOR, OTHER = (NodeId(letter * 32) for letter in (b"a", b"m", b"w", b"e", b"o"))
OLD = first_ballot(1).next(0, MASTER)
NEWER = OLD.next(0, WITNESS)
LACK = Vacancy(VacancyKind.UNKNOWN, 0.0, NOBODY, False)


def survey() -> Survey:
    """Return a survey in which an executor has just received a message from the old master's node."""
    entries = {EXECUTOR: InventoryEntry(SERVICE, OLD, 0.0, True)}
    return Survey(LACK, 1, 0.0, (EXECUTOR,), (MASTER, WITNESS), entries)


def answer(ballot: Ballot, heard_age_s: float) -> MasterAnswer:
    return MasterAnswer(SERVICE, ballot, heard_age_s)


def test_an_executor_vouches_for_a_master_that_was_not_asked() -> None:
    assert survey().heard() == [(0.0, OLD)]


def test_what_a_master_says_of_itself_confirms_the_executors() -> None:
    found = survey()
    found.witnesses[MASTER] = answer(OLD, 0.0)
    assert found.heard() == [(0.0, OLD), (0.0, OLD)]


def test_who_stepped_down_is_not_vouched_for_by_those_that_obeyed_it() -> None:
    for denial in (answer(OLD, -1.0), answer(NO_BALLOT, -1.0)):
        found = survey()
        found.witnesses[MASTER] = denial
        assert found.heard() == []
        assert found.ballot() == OLD, "the next ballot is higher all the same"


def test_who_stepped_down_still_bears_witness_for_another() -> None:
    found = survey()
    found.witnesses[MASTER] = answer(NEWER, 0.5)
    assert found.heard() == [(0.5, NEWER)]


def test_another_witness_denies_nobody() -> None:
    found = survey()
    found.witnesses[WITNESS] = answer(NO_BALLOT, -1.0)
    assert found.heard() == [(0.0, OLD)]


CAPACITY = Capacity(1.0, 0.0, 1, 0, 1, 0, 1)


class Rule:
    """An election rule under which this node claims immediately, without contention."""

    def claim_at_s(self, service: ServiceId, vacancy: Vacancy, now_s: float) -> float:
        return now_s

    def wait_s(self) -> float | None:
        return None

    def claimed(self, mastery: Mastery, now: Instant) -> None:
        """Do nothing, because these tests persist no claims."""


class Without(Masteries):
    """The view of a newly started node that knows no master and ignores indirect reports of one."""

    def vacancy(self, mastery: Mastery, now: Instant) -> Vacancy:
        return LACK

    def hearsay(self, service: ServiceId, ballot: Ballot, now: Instant) -> bool:
        return False


class Candidate:
    """A dispatcher that considers the service masterless, while an executor vouches for the old master."""

    def __init__(self, *, dispatchers: tuple[NodeId, ...]) -> None:
        config, presence = Config(), SimpleNamespace(echo_age_s=lambda node, now_s: inf)
        setting: Any = SimpleNamespace(
            me=ME,
            config=config,
            rng=Random(1),
            outbox=Outbox(1),
            durable=Durable(),
            presence=presence,
            dispatchers=lambda: (ME, *dispatchers),
            dispatchers_for=lambda service: (ME, *dispatchers),
            executors_for=lambda service: (EXECUTOR,),
        )
        self.outbox: Outbox = setting.outbox
        self.masteries = Without(setting)
        self.masteries.begin(SERVICE, 1, Instant(0.0, 0.0), activated=False)
        rule: Any = Rule()
        self.candidacies = Candidacies(setting, lambda: rule, self.masteries, rule.claimed)
        self.witness_s = config.election.witness_s
        self.at(0.0)
        entry = InventoryEntry(SERVICE, OLD, 0.0, True)
        self.candidacies.inventory_answered(EXECUTOR, InventoryAnswer((entry,), CAPACITY, True))

    @property
    def mastery(self) -> Mastery:
        mastery = self.masteries.of(SERVICE)
        assert mastery is not None
        return mastery

    def at(self, seconds: float) -> bool:
        """Review the service at the given time, and return whether the dispatcher claims it."""
        self.candidacies.review(self.mastery, Instant(seconds, seconds))
        return any(isinstance(effect, Persist) for effect in self.outbox.drain())


def test_the_master_is_waited_for_when_only_executors_vouch_for_it_and_its_denial_counts() -> None:
    candidate = Candidate(dispatchers=(MASTER,))
    assert not candidate.at(0.01)
    candidate.candidacies.witness_answered(MASTER, MasterAnswer(SERVICE, OLD, -1.0))
    assert candidate.at(0.02), "it stepped down: the executors heard its node, not a master"


def test_a_master_that_confirms_itself_is_not_deposed() -> None:
    candidate = Candidate(dispatchers=(MASTER,))
    candidate.candidacies.witness_answered(MASTER, MasterAnswer(SERVICE, OLD, 0.0))
    assert not candidate.at(0.02)
    assert not candidate.at(candidate.witness_s + 0.1)


def test_a_master_that_does_not_answer_is_vouched_for_once_the_time_for_answers_is_over() -> None:
    candidate = Candidate(dispatchers=(MASTER,))
    assert not candidate.at(candidate.witness_s + 0.01)
    candidate.candidacies.witness_answered(MASTER, MasterAnswer(SERVICE, OLD, -1.0))
    assert not candidate.at(candidate.witness_s + 0.02), "it holds back for a while then"


def test_the_word_of_executors_counts_at_once_where_the_master_cannot_be_asked() -> None:
    candidate = Candidate(dispatchers=())
    assert not candidate.at(0.01)
    assert candidate.mastery.survey is None, "it holds back"


BALLOT = Ballot(1, 1, 7, MASTER)
NOW = Instant(100.0, 100.0)


class Follower:
    """A dispatcher that the master appointed as a secondary in revision 1."""

    def __init__(self) -> None:
        presence = SimpleNamespace(entry=lambda node: None)
        self.outbox = Outbox(1)
        setting: Any = SimpleNamespace(
            me=ME,
            config=Config(),
            rng=Random(1),
            outbox=self.outbox,
            presence=presence,
            start_of=lambda node: 1,
            hears_me=lambda node, now: True,
            may_master=lambda service, node: True,
        )
        nothing = cast(Any, None)
        self.masteries = Masteries(setting)
        self.masteries.begin(SERVICE, 1, NOW, activated=False)
        self.agreement = Agreement(setting, nothing, self.masteries, nothing)
        self.tell(MasterKnowledge(SERVICE, BALLOT, 1, (ME, OTHER), ()))

    def tell(self, message: MasterKnowledge | MasterDelta) -> list[object]:
        """Deliver a message from the master and return the responses."""
        if isinstance(message, MasterKnowledge):
            self.agreement.knowledge(MASTER, message, NOW)
        else:
            self.agreement.delta(MASTER, message, NOW)
        return [effect.message for effect in self.outbox.drain() if isinstance(effect, Send)]


def announced(revision: int) -> MasterDelta:
    """Return the announcement that a master sends to a returning node."""
    return MasterDelta((MasteryEntry(SERVICE, BALLOT, revision),), True, False)


def test_who_missed_that_it_is_no_secondary_any_more_asks() -> None:
    """Regression: the node stayed a secondary forever, and briefly took itself for the master's successor."""
    follower = Follower()
    (asked,) = follower.tell(announced(2))
    assert isinstance(asked, MastershipAnswer) and asked.wants == (SERVICE,)
    follower.tell(MasterKnowledge(SERVICE, BALLOT, 2, (OTHER,), ()))
    mastery = follower.masteries.of(SERVICE)
    assert mastery is not None and not follower.masteries.is_secondary(mastery)
    assert follower.tell(announced(3)) == []


def test_who_missed_nothing_asks_nothing() -> None:
    assert Follower().tell(announced(1)) == []
