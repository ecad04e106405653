"""How an active service without a master gets one: who should try, and how a dispatcher comes to claim it.

A vacancy makes a candidacy: the witnesses are asked (`Survey`), the contention election lets those who try negotiate, a ballot above
all known ones is persisted, and by it this node masters the service. The transitions stand in `mastery`.

A group is founded with one of two elections. They only decide *who should try, and when*: that a claim is safe is the business of
ballots, witnesses and executors, and two dispatchers that both try do no harm but cost messages.

Invariants: a ballot is claimed only when durable and higher than every ballot known here; it is never reused (a persisted floor); a
just activated service is claimed without witnesses, since nobody could have mastered it.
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
"""How much later than strictly needed a witness is asked again."""


# The two elections.


class ElectionRule(Protocol):
    """One of the two elections."""

    def claim_at_s(self, service: ServiceId, vacancy: Vacancy, now_s: float) -> float:
        """From when on (boot clock) this dispatcher should try to become master."""

    def wait_s(self) -> float | None:
        """How long to contend before claiming; None: this election does not contend."""

    def secondaries(self, service: ServiceId, kept: tuple[NodeId, ...], now_s: float) -> tuple[NodeId, ...]:
        """Whom this node, as the service's master, makes secondaries; `kept` are those it has."""

    def heir(self, service: ServiceId, now_s: float) -> NodeId | None:
        """The settled dispatcher that this node, as a settled group's master, should hand the service over to."""


def founded_rule(setting: Setting) -> Callable[[], ElectionRule]:
    """The election that the group was founded with. A node that is about to join does not know it yet: so it is asked each time."""
    rules: dict[Election, ElectionRule] = {
        Election.HASHING: Hashing(setting),
        Election.CONTENTION: ContentionElection(setting),
    }
    return lambda: rules[setting.membership.election]


def is_settled(entry: PresenceEntry | None, config: ElectionConfig, now_s: float) -> bool:
    """Present for `settled_s`, doubled per absence within the last hour: a flapping laptop does not rule."""
    if entry is None or entry.phase is not PresencePhase.PRESENT:
        return False
    recent = sum(1 for at_s in entry.absences if now_s - at_s < config.absences_within_s)
    needed_s = config.settled_s
    for _ in range(recent):
        needed_s = min(2 * needed_s, config.settled_max_s)
    return now_s - entry.since_s >= needed_s


class Hashing:
    """The dispatcher nearest to the service's id masters it, the next ones are secondaries.

    Who tries, by vacancy (rank r among the present dispatchers without the lost master, settled ones first):

        activated  -> rank 0 at once, rank r after (r + 1) rank waits
        unknown    -> rank r after r rank waits
        silent     -> rank r once the master was not heard for max(heard_master_s + r rank waits, (r + 1) rank waits)
        gone       -> rank r after r rank waits
        released   -> rank r after r rank waits
        (mastered) -> a nearer dispatcher gets the service handed over by its master, once it is settled

    Source: the paper's pseudo-DHT. A hanging nearest one blocks nobody, because the next rank tries a rank wait later;
    nearness alone never fights a living master, so that a flapping laptop causes no endless handovers.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.election

    def ranked(self, service: ServiceId, now_s: float, *, without: NodeId = NOBODY) -> list[NodeId]:
        """The present dispatchers: settled before unsettled before suspected ones, the nearest first in each."""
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
    """Chosen at random at activation; afterwards whoever draws the shortest wait (`Candidacies` negotiate).

    Who tries, by vacancy:

        activated  -> the drawn dispatcher at once; the others after the orphan wait
        unknown    -> after the orphan wait
        silent     -> (secondaries only see this) once the master was not heard for heard_master_s
        gone       -> secondaries at once, others after the orphan wait
        released   -> secondaries at once, others after the orphan wait

    The random choice at activation is drawn from the activation's record, which is random and known to all: they agree on it without a
    message that could be lost, and also when the activating node carries no dispatcher. Source: the paper's pseudo-CSMA/CD.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.election

    def drawn(self, service: ServiceId) -> NodeId:
        """The dispatcher that this activation's record chooses among the present ones."""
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
    """This dispatcher's attempts to become master, one per service at most."""

    def __init__(
        self,
        setting: Setting,
        rule: Callable[[], ElectionRule],
        masteries: Masteries,
        claimed: Callable[[Mastery, Instant], None],
    ) -> None:
        """`claimed` is told when a mastery has a new, durable ballot of this node."""
        self._setting = setting
        self._config = setting.config.election
        self._rule = rule
        self._masteries = masteries
        self._floors = BallotFloors(CLAIMED_PREFIX, setting.durable)
        self._claimed = claimed
        self.listen_until_s = 0.0
        """A node that just started, or slept, claims nothing before (boot clock)."""

    def review(self, mastery: Mastery, now: Instant) -> float:
        """Look at a service that this node does not master. Returns when to look again (boot clock)."""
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
                # Believe for a while longer in whom only others speak of.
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
            # Who does not know from the master what runs has to hear it from the executors, however far they are.
            survey.give_up_silent(executors=mastery.knowledge is not None)
            self._contend(mastery, survey.vacancy, now)
        if mastery.contending is not None and now.boot_s < mastery.contending.until_s:
            return mastery.contending.until_s
        self._claim(mastery)
        return inf

    def take_over(self, mastery: Mastery, now: Instant) -> None:
        """The living master hands the service over: claim it, no witness needed."""
        if mastery.phase is Phase.FOLLOWING:
            self._ask(mastery, Vacancy(VacancyKind.RELEASED, now.boot_s, NOBODY, False), (), now)
            self._claim(mastery)

    def _claim(self, mastery: Mastery) -> None:
        named = mastery.survey.ballot() if mastery.survey is not None else mastery.ballot
        mastery.phase, mastery.contending = Phase.CLAIMING, None
        if not self.claim_above(mastery, max(mastery.ballot, named)):
            mastery.follow()

    def claim_above(self, mastery: Mastery, above: Ballot) -> bool:
        """Become master, or go on as that, by a ballot above this one and all earlier ones, once it is durable.

        False only where a lying member used up all terms: then nobody masters the service until it is activated anew.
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
            # Somebody was faster.
            mastery.follow()

    def forget(self, service: ServiceId) -> None:
        """The service is eliminated: its id is never used again."""
        forgotten = self._floors.forget(service)
        if forgotten is not None:
            self._setting.outbox.persist(forgotten)

    # Witnesses.

    def inventory_answered(self, peer: NodeId, answer: InventoryAnswer) -> list[Mastery]:
        """An executor answered. Returns the masteries whose survey got further."""
        touched = []
        for entry in answer.entries:
            mastery = self._masteries.of(entry.service)
            survey = mastery.survey if mastery is not None else None
            if mastery is not None and survey is not None and answer.ready and peer in survey.executors:
                survey.entries[peer] = entry
                touched.append(mastery)
        return touched

    def witness_answered(self, peer: NodeId, answer: MasterAnswer) -> bool:
        """A dispatcher answered. Returns whether a survey got further."""
        mastery = self._masteries.of(answer.service)
        survey = mastery.survey if mastery is not None else None
        if survey is None or peer not in survey.dispatchers:
            return False
        survey.witnesses[peer] = answer
        return True

    def gone(self, nodes: Sequence[NodeId]) -> None:
        """They are absent: no answer will come."""
        for mastery in self._masteries.all() if nodes else ():
            if mastery.survey is not None:
                mastery.survey.given_up.update(dict.fromkeys(nodes))

    def _ask(self, mastery: Mastery, vacancy: Vacancy, witnesses: tuple[NodeId, ...], now: Instant) -> None:
        """Ask all present executors, and these dispatchers."""
        mastery.phase = Phase.ASKING
        executors = self._setting.executors_for(mastery.service)
        mastery.survey = Survey(vacancy, mastery.ballot.epoch, now.boot_s, executors, witnesses)
        for node in mastery.survey.executors:
            query = InventoryQuery((mastery.service,))
            self._setting.outbox.send(node, query)
        for node in witnesses:
            self._ask_master(mastery, node, now)

    def _ask_master(self, mastery: Mastery, node: NodeId, now: Instant) -> None:
        """Ask one dispatcher whether it heard the master; if it is that itself, it says so."""
        self._setting.outbox.send(node, MasterQuery(mastery.service))

    def _witnesses(self, mastery: Mastery) -> tuple[NodeId, ...]:
        """Whom to ask besides the executors: the known master and secondaries, else the nearest dispatchers."""
        present = self._setting.dispatchers_for(mastery.service)
        named = [mastery.known.ballot.node] if mastery.known is not None else []
        if mastery.knowledge is not None:
            named.extend(mastery.knowledge.secondaries)
        else:
            named.extend(nearest(mastery.service, present)[: self._config.witnesses_max])
        chosen = [node for node in dict.fromkeys(named) if node in present and node != self._setting.me]
        return tuple(chosen[: self._config.witnesses_max])

    def _heard_by_witness(self, survey: Survey, now: Instant) -> list[tuple[float, Ballot]]:
        """The masters that witnesses heard lately, and how long ago: while there is one, this node does not claim."""
        heard, vacancy = [], survey.vacancy
        for heard_age_s, ballot in survey.heard():
            asked = ballot.node in survey.unanswered() and ballot.node in survey.dispatchers
            if asked and now.boot_s < survey.began_s + self._config.witness_s:
                # What it says of itself will count more.
                continue
            asked_about_me = ballot.node == self._setting.me
            known_lost = vacancy.kind is VacancyKind.RELEASED and ballot.node == vacancy.master
            if heard_age_s <= self._config.heard_master_s and not asked_about_me and not known_lost:
                heard.append((heard_age_s, ballot))
        return heard

    def _tell_outranked(self, mastery: Mastery, heard: Ballot) -> None:
        """Tell a living master that a higher ballot is known here, so that it goes above it.

        Who claimed that one may have reached nobody else before it was gone. Then this node could neither follow the
        master nor succeed it, and would ask the witnesses again and again until gossip brought just these two together.
        """
        outranked = heard < mastery.ballot and heard.node != mastery.ballot.node
        if outranked and heard.node in self._setting.dispatchers_for(mastery.service):
            known = MasteryEntry(mastery.service, mastery.ballot)
            self._setting.outbox.send(heard.node, MasterDelta((known,), False, False))

    # Negotiation: only a smaller (wait, id) silences. When any message did, most modelled rounds elected nobody.

    def _contend(self, mastery: Mastery, vacancy: Vacancy, now: Instant) -> None:
        """Where the election contends: tell the others how long this node waits."""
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
        """Another dispatcher contends for the service."""
        mastery = self._masteries.of(message.service)
        if mastery is not None and not mastery.is_mine and self._is_silenced(peer, message, mastery, now):
            wait_s = min(message.wait_s, self._config.contention_wait_max_s)
            mastery.hold_until_s = now.boot_s + wait_s + self._config.contention_hold_s
            mastery.follow()

    def _is_silenced(self, peer: NodeId, message: Contention, mastery: Mastery, now: Instant) -> bool:
        """Whether the other goes first. If it does not it is told this node's wait, which counts there now."""
        counts, mine = self._setting.hears_me(peer, now), mastery.contending
        if mine is None:
            return counts and mastery.phase is not Phase.CLAIMING
        if counts and (message.wait_s, peer) < (mine.wait_s, self._setting.me):
            return True
        # What is said before both know that they hear each other does not count: it is told once more then.
        if mine.answered.get(peer) is not counts:
            mine.answered[peer] = counts
            self._tell_wait(message.service, mine.wait_s, peer, now)
        return False

    def _tell_wait(self, service: ServiceId, wait_s: float, peer: NodeId, now: Instant) -> None:
        contention = Contention(service, wait_s)
        self._setting.outbox.send(peer, contention)
