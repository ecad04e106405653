"""Master election: which dispatcher tries to master a service that has no master, and how it claims it.

A candidate first queries witnesses (`MasterSurvey`) to check that the old master is really gone, similar to
Raft's pre-vote. In a contention election, the candidates then negotiate. The winner persists a ballot above
all known ballots and becomes master. The state transitions are listed in `mastership`.

A group uses one of two election rules, chosen when it is created. The rules only decide who tries and when.
Safety comes from ballots, witnesses and executors, so two simultaneous candidates only cost extra messages.

Invariants: a ballot is claimed only when it is durable and higher than every ballot known here. A persisted
floor prevents its reuse. A service that was just activated is claimed without witnesses, because it cannot
have had a master.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Protocol, assert_never

from colla.core.contract.bounds import ElectionConfig
from colla.core.contract.events import Outcome
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import Election, PresenceEntry, PresencePhase
from colla.core.services.ballots import BallotFloors
from colla.core.services.catalogue import KIND_WANTED
from colla.core.services.mastery import (
    NOBODY,
    Contending,
    Masteries,
    Mastery,
    Phase,
    Survey,
    Vacancy,
    VacancyKind,
)
from colla.core.services.messages import (
    Contention,
    InventoryAnswer,
    InventoryQuery,
    MasterAnswer,
    MasterDelta,
    MasterQuery,
    MasteryEntry,
)
from colla.model.ids import NodeId, ServiceId
from colla.model.location import Ballot
from colla.model.record import TOPIC_CATALOGUE, Key
from colla.model.rendezvous import nearest, proximity

CLAIMED_PREFIX = "claimed-ballot/"
MARGIN_S = 0.02
"""A safety margin, in seconds, added before a witness is queried again."""


# The two election rules.


class ElectionRule(Protocol):
    """A policy that decides which dispatcher tries to become master, and when."""

    def claim_at_s(self, service: ServiceId, vacancy: Vacancy, now_s: float) -> float:
        """Return the boot clock time, in seconds, at which this dispatcher should try to become master."""

    def wait_s(self) -> float | None:
        """Return a random contention delay in seconds, or None if this rule has no contention phase."""

    def secondaries(self, service: ServiceId, kept: tuple[NodeId, ...], now_s: float) -> tuple[NodeId, ...]:
        """Return the secondaries that this node should choose as master, given the `current` ones."""

    def heir(self, service: ServiceId, now_s: float) -> NodeId | None:
        """Return the dispatcher to which this master should hand the service over, or None to keep it."""


def founded_rule(setting: Setting) -> Callable[[], ElectionRule]:
    """Return a function that returns the group's election rule.

    The rule is looked up on each call, because a node that has not joined yet does not know it.
    """
    rules: dict[Election, ElectionRule] = {
        Election.HASHING: Hashing(setting),
        Election.CONTENTION: ContentionElection(setting),
    }
    return lambda: rules[setting.membership.election]


def is_settled(entry: PresenceEntry | None, config: ElectionConfig, now_s: float) -> bool:
    """Return whether the node has been online long enough to be preferred as master.

    The required time is `settled_s`, doubled for each recent outage, so that a flapping laptop is not
    preferred.
    """
    if entry is None or entry.phase is not PresencePhase.PRESENT:
        return False
    recent = sum(1 for at_s in entry.absences if now_s - at_s < config.absences_within_s)
    needed_s = config.settled_s
    for _ in range(recent):
        needed_s = min(2 * needed_s, config.settled_max_s)
    return now_s - entry.since_s >= needed_s


class Hashing:
    """Elects the dispatcher nearest to the service id by rendezvous hashing. The next ones are secondaries.

    A candidate's rank r is its position among the online dispatchers, excluding the lost master, with settled
    nodes first. With w = `rank_wait_s`, it tries after a delay that depends on the kind of vacancy:

    - Activated: rank 0 tries at once, and rank r after (r + 1) * w.
    - Unknown, gone or released: after r * w.
    - Silent: when the master has been silent for max(`master_timeout_s` + r * w, (r + 1) * w).

    A hung dispatcher blocks nobody, because the next rank tries one wait later. A nearer dispatcher never
    challenges a live master. Instead, the master hands the service over once that dispatcher is settled, so a
    flapping laptop cannot cause endless handovers.

    Source: the paper's pseudo-DHT.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.election

    def ranked(self, service: ServiceId, now_s: float, *, without: NodeId = NOBODY) -> list[NodeId]:
        """Return the allowed online dispatchers: settled, then unsettled, then suspected, each
        nearest first.
        """
        presence = self._setting.presence
        classes: tuple[list[NodeId], list[NodeId], list[NodeId]] = ([], [], [])
        for node in nearest(service, self._setting.dispatchers_for(service)):
            if node == without:
                continue
            entry = presence.entry(node)
            if entry is not None and entry.phase is PresencePhase.SUSPECTED:
                classes[2].append(node)
            else:
                classes[0 if is_settled(entry, self._config, now_s) else 1].append(node)
        return classes[0] + classes[1] + classes[2]

    def claim_at_s(self, service: ServiceId, vacancy: Vacancy, now_s: float) -> float:
        me = self._setting.me
        lost = vacancy.master if vacancy.master != me else NOBODY
        ranked = self.ranked(service, now_s, without=lost)
        rank = ranked.index(me) if me in ranked else len(ranked)
        wait_s = self._config.rank_wait_s
        kind = vacancy.kind
        match kind:
            case VacancyKind.ACTIVATED:
                return vacancy.since_s + ((rank + 1) * wait_s if rank else 0.0)
            case VacancyKind.SILENT:
                patience_s = max(self._config.heard_master_s + rank * wait_s, (rank + 1) * wait_s)
                return vacancy.since_s + patience_s
            case VacancyKind.UNKNOWN | VacancyKind.GONE | VacancyKind.RELEASED:
                return vacancy.since_s + rank * wait_s
            case _:
                assert_never(kind)

    def wait_s(self) -> float | None:
        return None

    def secondaries(self, service: ServiceId, kept: tuple[NodeId, ...], now_s: float) -> tuple[NodeId, ...]:
        ranked = self.ranked(service, now_s, without=self._setting.me)
        return tuple(ranked[: self._config.secondaries])

    def heir(self, service: ServiceId, now_s: float) -> NodeId | None:
        me = self._setting.me
        first = nearest(service, self._setting.dispatchers_for(service))
        for node in first:
            if node == me:
                return None
            if is_settled(self._setting.presence.entry(node), self._config, now_s):
                return node
        return None


class ContentionElection:
    """Elects a random dispatcher at activation, and later the candidate that draws the shortest delay.

    When a dispatcher tries depends on the kind of vacancy:

    - Activated: the randomly chosen dispatcher tries at once, and the others after
      `contention_orphan_wait_s`.
    - Unknown: after `contention_orphan_wait_s`.
    - Silent (only secondaries detect this): when the master has been silent for `master_timeout_s`.
    - Gone or released: secondaries try at once, and the others after `contention_orphan_wait_s`.

    The random choice at activation is derived from the activation record, which all nodes have. They
    therefore agree without a message that could be lost, even if the activating node runs no dispatcher.

    Source: the paper's pseudo-CSMA/CD.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.election

    def drawn(self, service: ServiceId) -> NodeId:
        """Return the online dispatcher that the hash of the service's activation record selects."""
        record = self._setting.records.winner(TOPIC_CATALOGUE, Key(KIND_WANTED, service))
        draw = service + (record.digest if record is not None else b"")
        dispatchers = self._setting.dispatchers_for(service)
        return nearest(draw, dispatchers)[0] if dispatchers else self._setting.me

    def claim_at_s(self, service: ServiceId, vacancy: Vacancy, now_s: float) -> float:
        orphan_s = vacancy.since_s + self._config.contention_orphan_wait_s
        kind = vacancy.kind
        match kind:
            case VacancyKind.ACTIVATED:
                return vacancy.since_s if self.drawn(service) == self._setting.me else orphan_s
            case VacancyKind.UNKNOWN:
                return orphan_s
            case VacancyKind.SILENT:
                return vacancy.since_s + self._config.heard_master_s
            case VacancyKind.GONE | VacancyKind.RELEASED:
                return vacancy.since_s if vacancy.secondary else orphan_s
            case _:
                assert_never(kind)

    def wait_s(self) -> float | None:
        return self._setting.rng.uniform(0.0, self._config.contention_wait_max_s)

    def secondaries(self, service: ServiceId, kept: tuple[NodeId, ...], now_s: float) -> tuple[NodeId, ...]:
        present = [node for node in self._setting.dispatchers_for(service) if node != self._setting.me]
        chosen = [node for node in kept if node in present][: self._config.secondaries]
        others = [node for node in present if node not in chosen]
        missing = min(self._config.secondaries - len(chosen), len(others))
        return tuple(chosen + self._setting.rng.sample(others, missing))

    def heir(self, service: ServiceId, now_s: float) -> NodeId | None:
        return None


# From a vacancy to a claim.


class Candidacies:
    """Runs this dispatcher's attempts to become master, at most one per service."""

    def __init__(
        self,
        setting: Setting,
        rule: Callable[[], ElectionRule],
        masteries: Masteries,
        claimed: Callable[[Mastery, Instant], None],
    ) -> None:
        """Load the ballot floors.

        `on_claimed` is called when a new ballot of this node has become durable.
        """
        self._setting = setting
        self._config = setting.config.election
        self._rule = rule
        self._masteries = masteries
        self._floors = BallotFloors(CLAIMED_PREFIX, setting.durable)
        self._claimed = claimed
        self.listen_until_s = 0.0
        """The boot clock time before which this node claims nothing, because it has just started or
        woken up.
        """

    def review(self, mastery: Mastery, now: Instant) -> float:
        """Advance the election for a service that this node does not master.

        Returns:
            The boot clock time, in seconds, of the next review, or infinity if none is needed.
        """
        if mastery.phase is Phase.CLAIMING:
            return inf
        doubtful = self._masteries.to_confirm(mastery, now)
        if doubtful:
            self._ask_master(mastery, doubtful, now)
        vacancy = self._masteries.vacancy(mastery, now)
        if vacancy is None:
            mastery.follow()
            mastery.hold_until_s = -inf
            return self._masteries.next_look_s(mastery, now)
        if mastery.phase is Phase.FOLLOWING:
            due_s = self._rule().claim_at_s(mastery.service, vacancy, now.boot_s)
            due_s = max(due_s, mastery.hold_until_s, self.listen_until_s)
            if now.boot_s < due_s:
                return due_s
            at_once = vacancy.kind is VacancyKind.ACTIVATED and now.boot_s - vacancy.since_s < MARGIN_S
            self._ask(mastery, vacancy, () if at_once else self._witnesses(mastery), now)
            if at_once:
                self._claim(mastery)
                return inf
        return self._progress(mastery, now)

    def _progress(self, mastery: Mastery, now: Instant) -> float:
        survey = mastery.survey
        if survey is None:
            return inf
        heard = self._heard_by_witness(survey, now)
        news = self._masteries.hearsay(mastery.service, survey.ballot(), now)
        if heard:
            hold_s = self._config.heard_master_s - min(age_s for age_s, _ in heard)
            self._tell_outranked(mastery, max(ballot for _, ballot in heard))
            mastery.follow()
            if mastery.known is not None and mastery.known.claimed_s == -inf:
                # Extend the trust in a master that is known only from other nodes' reports.
                mastery.known.learned_s, mastery.known.asked = now.boot_s, False
            mastery.hold_until_s = now.boot_s + hold_s + MARGIN_S
            return mastery.hold_until_s
        if news and self._masteries.vacancy(mastery, now) is None:
            mastery.follow()
            return self._masteries.next_look_s(mastery, now)
        if mastery.phase is Phase.ASKING:
            ask_until_s = survey.began_s + self._config.witness_s
            if survey.unanswered() and now.boot_s < ask_until_s:
                return ask_until_s
            # Without the old master's state, only the executors know what runs, so wait even for slow ones.
            survey.give_up_silent(executors=mastery.knowledge is not None)
            self._contend(mastery, survey.vacancy, now)
        if mastery.contending is not None and now.boot_s < mastery.contending.until_s:
            return mastery.contending.until_s
        self._claim(mastery)
        return inf

    def take_over(self, mastery: Mastery, now: Instant) -> None:
        """Claim a service that its live master is handing over, without querying witnesses."""
        if mastery.phase is Phase.FOLLOWING:
            self._ask(mastery, Vacancy(VacancyKind.RELEASED, now.boot_s, NOBODY, False), (), now)
            self._claim(mastery)

    def _claim(self, mastery: Mastery) -> None:
        named = mastery.survey.ballot() if mastery.survey is not None else mastery.ballot
        mastery.phase, mastery.contending = Phase.CLAIMING, None
        if not self.claim_above(mastery, max(mastery.ballot, named)):
            mastery.follow()

    def claim_above(self, mastery: Mastery, above: Ballot) -> bool:
        """Persist a ballot higher than `above` and all earlier ones, to claim the service once it is durable.

        Returns:
            False only if a Byzantine node has exhausted the terms. The service then has no master until it is
            reactivated.
        """
        service, me = mastery.service, self._setting.me
        self._floors.void_from(service, mastery.beyond)
        highest = max(self._floors.pledged(service), mastery.ballot, above)
        if highest.excessive:
            return False
        ballot = highest.next(proximity(service, me), me)
        write = self._floors.raise_to(service, ballot)
        if write is not None:
            self._setting.outbox.persist(write, then=partial(self._persisted, mastery, ballot))
        return write is not None

    def _persisted(self, mastery: Mastery, ballot: Ballot, outcome: Outcome, now: Instant) -> None:
        if self._masteries.of(mastery.service) is not mastery:
            return
        if ballot > mastery.ballot:
            mastery.ballot = ballot
            self._claimed(mastery, now)
        elif mastery.phase is Phase.CLAIMING:
            # Another dispatcher claimed a higher ballot first.
            mastery.follow()

    def forget(self, service: ServiceId) -> None:
        """Delete the ballot floor of a removed service, whose id is never reused."""
        forgotten = self._floors.forget(service)
        if forgotten is not None:
            self._setting.outbox.persist(forgotten)

    # Witnesses.

    def inventory_answered(self, peer: NodeId, answer: InventoryAnswer) -> list[Mastery]:
        """Record an executor's inventory, and return the masterships whose survey advanced."""
        touched = []
        for entry in answer.entries:
            mastery = self._masteries.of(entry.service)
            survey = mastery.survey if mastery is not None else None
            if mastery is not None and survey is not None and answer.ready and peer in survey.executors:
                survey.entries[peer] = entry
                touched.append(mastery)
        return touched

    def witness_answered(self, peer: NodeId, answer: MasterAnswer) -> bool:
        """Record a dispatcher's response about the master, and return whether a survey advanced."""
        mastery = self._masteries.of(answer.service)
        survey = mastery.survey if mastery is not None else None
        if survey is None or peer not in survey.dispatchers:
            return False
        survey.witnesses[peer] = answer
        return True

    def gone(self, nodes: Sequence[NodeId]) -> None:
        """Stop waiting for survey responses from nodes that went offline."""
        for mastery in self._masteries.all() if nodes else ():
            if mastery.survey is not None:
                mastery.survey.given_up.update(dict.fromkeys(nodes))

    def _ask(self, mastery: Mastery, vacancy: Vacancy, witnesses: tuple[NodeId, ...], now: Instant) -> None:
        """Start a survey by querying all allowed online executors and the given dispatchers."""
        mastery.phase = Phase.ASKING
        executors = self._setting.executors_for(mastery.service)
        mastery.survey = Survey(vacancy, mastery.ballot.epoch, now.boot_s, executors, witnesses)
        for node in mastery.survey.executors:
            query = InventoryQuery((mastery.service,))
            self._setting.outbox.send(node, query)
        for node in witnesses:
            self._ask_master(mastery, node, now)

    def _ask_master(self, mastery: Mastery, node: NodeId, now: Instant) -> None:
        """Ask a dispatcher when it last had contact with the master, or whether it is the master itself."""
        self._setting.outbox.send(node, MasterQuery(mastery.service))

    def _witnesses(self, mastery: Mastery) -> tuple[NodeId, ...]:
        """Return the dispatchers to query: the known master, and its secondaries or else the nearest
        dispatchers.
        """
        present = self._setting.dispatchers_for(mastery.service)
        named = [mastery.known.ballot.node] if mastery.known is not None else []
        if mastery.knowledge is not None:
            named.extend(mastery.knowledge.secondaries)
        else:
            named.extend(nearest(mastery.service, present)[: self._config.witnesses_max])
        chosen = [node for node in dict.fromkeys(named) if node in present and node != self._setting.me]
        return tuple(chosen[: self._config.witnesses_max])

    def _heard_by_witness(self, survey: Survey, now: Instant) -> list[tuple[float, Ballot]]:
        """Return (age in seconds, ballot) for each master that a witness saw recently.

        Any entry blocks a claim.
        """
        heard, vacancy = [], survey.vacancy
        for heard_age_s, ballot in survey.heard():
            asked = ballot.node in survey.unanswered() and ballot.node in survey.dispatchers
            if asked and now.boot_s < survey.began_s + self._config.witness_s:
                # That node's own response, which is still expected, takes precedence.
                continue
            asked_about_me = ballot.node == self._setting.me
            known_lost = vacancy.kind is VacancyKind.RELEASED and ballot.node == vacancy.master
            if heard_age_s <= self._config.heard_master_s and not asked_about_me and not known_lost:
                heard.append((heard_age_s, ballot))
        return heard

    def _tell_outranked(self, mastery: Mastery, heard: Ballot) -> None:
        """Tell a live master that this node knows a higher ballot, so that the master claims above it.

        The node that claimed the higher ballot may have failed before it reached any other node. This node
        could then neither follow nor replace the master, and would keep querying witnesses until gossip
        happened to pair the two.
        """
        outranked = heard < mastery.ballot and heard.node != mastery.ballot.node
        if outranked and heard.node in self._setting.dispatchers_for(mastery.service):
            known = MasteryEntry(mastery.service, mastery.ballot)
            self._setting.outbox.send(heard.node, MasterDelta((known,), False, False))

    # Contention. A candidate yields only to a smaller (delay, node id). In a model in which it yielded to any
    # message, most rounds elected nobody.

    def _contend(self, mastery: Mastery, vacancy: Vacancy, now: Instant) -> None:
        """If the election rule has a contention phase, draw a delay and send it to the other candidates."""
        wait_s = self._rule().wait_s()
        if wait_s is None:
            return
        mastery.phase, mastery.contending = Phase.CONTENDING, Contending(wait_s, now.boot_s + wait_s)
        present, knowledge = self._setting.dispatchers_for(mastery.service), mastery.knowledge
        among = knowledge.secondaries if vacancy.secondary and knowledge is not None else present
        for node in among:
            if node in present and node not in (self._setting.me, vacancy.master):
                self._tell_wait(mastery.service, wait_s, node, now)

    def contention(self, peer: NodeId, message: Contention, now: Instant) -> None:
        """Handle another candidate's contention delay, and withdraw if that candidate has priority."""
        mastery = self._masteries.of(message.service)
        if mastery is not None and not mastery.is_mine and self._is_silenced(peer, message, mastery, now):
            wait_s = min(message.wait_s, self._config.contention_wait_max_s)
            mastery.hold_until_s = now.boot_s + wait_s + self._config.contention_hold_s
            mastery.follow()

    def _is_silenced(self, peer: NodeId, message: Contention, mastery: Mastery, now: Instant) -> bool:
        """Return whether the other candidate has priority. If not, send it this node's delay."""
        counts, mine = self._setting.hears_me(peer, now), mastery.contending
        if mine is None:
            return counts and mastery.phase is not Phase.CLAIMING
        if counts and (message.wait_s, peer) < (mine.wait_s, self._setting.me):
            return True
        # Messages sent before the liveness proof are ignored, so send the delay again once the proof exists.
        if mine.answered.get(peer) is not counts:
            mine.answered[peer] = counts
            self._tell_wait(message.service, mine.wait_s, peer, now)
        return False

    def _tell_wait(self, service: ServiceId, wait_s: float, peer: NodeId, now: Instant) -> None:
        contention = Contention(service, wait_s)
        self._setting.outbox.send(peer, contention)
