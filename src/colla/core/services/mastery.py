"""Who masters what: one `Mastery` for each active service, as one dispatcher knows it, whoever its master is.

Transitions of one mastery:

    -                              the service is active                                 -> following
    following                      it lacks a master, and it is this node's turn to try  -> asking      the witnesses, and what runs
    following                      just activated, and this node's turn at once          -> claiming    no witness is needed
    following                      its master hands it over to this node                 -> claiming
    asking                         a witness heard the master lately                     -> following   held back until that would not count
    asking                         all answered, or time over; the election contends     -> contending
    asking                         all answered, or time over; it does not contend       -> claiming    its ballot is being persisted
    contending                     the drawn wait is over                                -> claiming    its ballot is being persisted
    asking, contending             there is a master after all, or another goes first    -> following
    claiming                       Persisted                                             -> inventory   all dispatchers are told
    claiming                       Persisted, but a higher ballot is known by now        -> following
    inventory                      all executors answered, or `inventory_s` over         -> acting      only now anything is started
    inventory, acting              another masters it by a higher ballot                 -> following   what runs goes on
    claiming, inventory, acting    this node slept, or stalled                           -> following   what runs goes on
    asking, contending             the service is activated anew                         -> following   whoever mastered it does no more
    claiming, inventory, acting    the service is activated anew                         -> following   what runs goes on
    following, asking, contending  the service is inactive                               -> -
    claiming, inventory, acting    the service is inactive                               -> -           its executors see so themselves

The dispatcher owns the masteries; `election` moves them until they are this node's, `agreement` tells other dispatchers of them,
`supervision` keeps the replicas of those that are this node's. All of it is soft: a restarted master masters nothing.

Invariants: the known ballot of a service never decreases while it is active, and is of its newest activation; a claim refreshes only if its master hears this node
(`Setting.hears_me`), hearsay neither raises nor refreshes it. A node that is heard by heartbeats but restarted, carries no dispatcher any more or has not
claimed for `claim_stale_s` is no master.
"""

from __future__ import annotations

import enum
from math import inf

import msgspec

from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import PresencePhase
from colla.core.services.ballots import tell_excessive
from colla.core.services.messages import InventoryEntry, MasterAnswer, MasterKnowledge
from colla.model.ids import NodeId, ServiceId
from colla.model.location import NO_BALLOT, Ballot, Location, Replica, ReplicaPhase, first_ballot

NOBODY = NodeId(b"")
DOUBTED_AFTER = 1.5
"""Times `hearsay_s`, after which the master is asked to confirm: the answer comes well before that."""
EARLY_MAX = 512
"""Claims of services that this node's catalogue does not show active yet, at most so many."""
SERVING = (ReplicaPhase.READY, ReplicaPhase.DRAINING)


# What is known of one service.


class Phase(enum.StrEnum):
    """Where a mastery stands; see the transitions above."""

    FOLLOWING = "following"
    ASKING = "asking"
    CONTENDING = "contending"
    CLAIMING = "claiming"
    INVENTORY = "inventory"
    ACTING = "acting"


class Mastery(msgspec.Struct):
    """One active service. When this node has to begin anew with it, there is another struct: so what waited for a disk finds out."""

    service: ServiceId
    since_s: float
    """When (boot clock) it was activated, or since when its master is unknown."""
    activated: bool = False
    """Whether it was seen to become active: then nobody can have mastered it before."""
    phase: Phase = Phase.FOLLOWING
    ballot: Ballot = NO_BALLOT
    """The highest one of this activation that its own node claimed here: this node's own while it masters the service."""
    known: Known | None = None
    """Who else masters it, or did before this node."""

    # While this node tries to become master.
    hold_until_s: float = -inf
    survey: Survey | None = None
    """Until the inventory is done."""
    contending: Contending | None = None

    # While this node is master: what runs.
    replicas: dict[NodeId, Reported] = {}
    offers: dict[NodeId, PendingOffer] = {}
    refusals: dict[NodeId, Refused] = {}
    holders: dict[NodeId, bool] = {}
    """Whether an executor has the service's object."""
    preseeded: dict[NodeId, int] = {}
    preseed_s: float = -inf
    """When (boot clock) to look again who should get the object ahead."""
    wanted: int = 0
    """How many replicas the owner asked for when this was looked at last."""
    surplus_since_s: float | None = None
    short_since_s: float | None = None
    told_missing: int = 0
    trim_now: bool = False
    failed: dict[NodeId, tuple[Replica, float]] = {}
    """The replica that failed last on each of a few nodes, and when (boot clock)."""
    history: list[str] = []
    """What happened lately, for `colla why`."""

    # While this node is master: what others are told.
    located: tuple[Location, ...] | None = None
    """Where user agents were told last that replicas are."""
    secondaries: tuple[NodeId, ...] = ()
    shown: tuple[Replica, ...] = ()
    """What secondaries are to know of the replicas, in this `revision`."""
    revision: int = 0
    told_revision: int = -1
    handed_to: NodeId = NOBODY
    handed_s: float = -inf
    reclaimed_s: float = -inf
    met_s: float = -inf
    denied: dict[NodeId, None] = {}
    """Dispatchers that answered a claim of this mastery, and do not master the service themselves."""

    @property
    def beyond(self) -> Ballot:
        """Ballots from here on are of activations that this node has not heard of from their owner: they do not count yet."""
        return first_ballot(self.ballot.epoch + 1)

    @property
    def is_mine(self) -> bool:
        """Whether this node masters the service."""
        return self.phase in (Phase.INVENTORY, Phase.ACTING)

    @property
    def knowledge(self) -> MasterKnowledge | None:
        """What another master told of the service last."""
        return self.known.knowledge if self.known is not None else None

    def follow(self) -> None:
        """This node does not try to become master (any more)."""
        self.phase, self.survey, self.contending = Phase.FOLLOWING, None, None

    def running(self) -> int:
        """How many replicas are ready."""
        return sum(1 for one in self.replicas.values() if one.replica.phase in SERVING)

    def placed(self) -> tuple[NodeId, ...]:
        """Where replicas are, or are offered, sorted."""
        return tuple(sorted({**self.replicas, **self.offers}))

    def location(self, node: NodeId) -> Location:
        """Where the replica at `node` can be reached."""
        return Location(self.service, self.replicas[node].replica.id, node)


class VacancyKind(enum.StrEnum):
    """Why a dispatcher holds that an active service has no master."""

    ACTIVATED = "activated"
    """It was activated just now; nobody ever mastered this activation."""
    UNKNOWN = "unknown"
    """This dispatcher has heard of none (it just started, or lost track)."""
    SILENT = "silent"
    """Its master has not been heard, or has not claimed it, for a while."""
    GONE = "gone"
    """Its master is absent, or carries no dispatcher any more."""
    RELEASED = "released"
    """Its master left, restarted, or said that it masters the service no more."""


class Vacancy(msgspec.Struct, frozen=True):
    """An active service without a master. `since_s` (boot clock): when it was last heard, or the lack was seen.

    `master` is who had it (b"" for nobody), `secondary` whether this node is among the master's secondaries.
    """

    kind: VacancyKind
    since_s: float
    master: NodeId
    secondary: bool


class Known(msgspec.Struct):
    """Another dispatcher as master. `claimed_s`: when a claim of it last counted; `start`: its node's start number then."""

    ballot: Ballot
    claimed_s: float = -inf
    start: int = 0
    knowledge: MasterKnowledge | None = None
    """What it told this node, as its secondary."""
    released_s: float | None = None
    gone_s: float | None = None
    learned_s: float = inf
    """When a third party said so; what its own node never confirms does not count for long."""
    asked: bool = False
    """Whether its node was asked to confirm that."""


class Survey(msgspec.Struct):
    """What all present executors and some dispatchers (the witnesses) are asked about a service without a master.

    One question serves two purposes: who heard its master, and what runs; so a successor has its inventory by the time it has its
    ballot. An answer counts once per node and only from a node that was asked; who was heard in another `epoch` says nothing of this one.
    """

    vacancy: Vacancy
    epoch: int
    began_s: float
    executors: tuple[NodeId, ...]
    dispatchers: tuple[NodeId, ...]
    entries: dict[NodeId, InventoryEntry] = {}
    witnesses: dict[NodeId, MasterAnswer] = {}
    given_up: dict[NodeId, None] = {}

    def unanswered(self) -> list[NodeId]:
        """Executors and dispatchers from which an answer is still expected; the lost master's node is not one."""
        waiting = [node for node in self.executors if node not in self.entries]
        waiting += [node for node in self.dispatchers if node not in self.witnesses]
        return [node for node in dict.fromkeys(waiting) if not self._is_over(node)]

    def is_complete(self) -> bool:
        """Whether all executors that are still expected to answer have done so."""
        return all(node in self.entries or self._is_over(node) for node in self.executors)

    def give_up_silent(self, *, executors: bool) -> None:
        """Who did not answer until now is not waited for (an answer still counts when it comes).

        Without `executors` those are waited for: only they can tell what runs there.
        """
        for node in self.unanswered():
            if executors or node not in self.executors:
                self.given_up[node] = None

    def _answers(self) -> list[tuple[float, Ballot]]:
        answers = [(entry.heard_age_s, entry.ballot) for entry in self.entries.values()]
        answers += [(answer.heard_age_s, answer.ballot) for answer in self.witnesses.values()]
        return [answer for answer in answers if answer[1].epoch == self.epoch and not answer[1].excessive]

    def ballot(self) -> Ballot:
        """The highest ballot that anybody named."""
        return max((ballot for _, ballot in self._answers()), default=NO_BALLOT)

    def heard(self) -> list[tuple[float, Ballot]]:
        """How long ago whom the witnesses heard, for each that heard a master at all.

        Who obeyed a master hears its node also after it stepped down: what that says of itself counts more.
        """
        return [item for item in self._answers() if item[0] >= 0 and not self._is_denied(item[1].node)]

    def _is_over(self, node: NodeId) -> bool:
        return node == self.vacancy.master or node in self.given_up

    def _is_denied(self, node: NodeId) -> bool:
        """Whether that node itself answered that it does not master the service."""
        answer = self.witnesses.get(node)
        return answer is not None and (answer.ballot.node != node or answer.heard_age_s < 0)


class Contending(msgspec.Struct):
    """This dispatcher's part in a negotiation: the wait that it drew, and whom it told since when: whose word counted by then?"""

    wait_s: float
    until_s: float
    answered: dict[NodeId, bool] = {}


class Reported(msgspec.Struct):
    """One replica as last reported. `ballot` is what its executor obeyed then; `phase_since_s` on the boot clock.

    `ordered_s`: when it was last told to stop; `resend_s`: when to tell it again; `spare`: started for a doubtful one.
    """

    replica: Replica
    ballot: Ballot
    phase_since_s: float
    ordered_s: float | None = None
    resend_s: float = inf
    why: str = ""
    spare: bool = False


class PendingOffer(msgspec.Struct):
    """An offer that is not answered yet."""

    offer: int
    version: int
    due_s: float
    holders: tuple[NodeId, ...]
    repeats: int = 0
    spare: bool = False


class Refused(msgspec.Struct, frozen=True):
    """Why a node did not take a replica, and from when on to ask it again (boot clock)."""

    code: str
    reason: str
    retry_s: float


# What is known of all services.


class Masteries:
    """All masteries, and what follows from what was heard of their masters.

    `mine` are those of which this node is master, in the order in which it became that.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.election
        self._all: dict[ServiceId, Mastery] = {}
        self.mine: dict[ServiceId, Mastery] = {}
        self._early: dict[ServiceId, tuple[Ballot, float]] = {}
        self._partners: dict[NodeId, None] | None = None
        """What `partners` answers, until something changes: it is asked after every step."""

    def of(self, service: ServiceId) -> Mastery | None:
        """None when the service is not active."""
        return self._all.get(service)

    def all(self) -> list[Mastery]:
        """Sorted by service."""
        return [self._all[service] for service in sorted(self._all)]

    def begin(
        self, service: ServiceId, epoch: int, now: Instant, *, activated: bool, listen_s: float = 0.0
    ) -> None:
        """The service is active, by the activation `epoch`. `listen_s`: how long not to count the lack of a master yet."""
        before = self._all.get(service)
        if before is not None and before.ballot.epoch != epoch:
            self.end(service)
        if service in self._all or len(self._all) >= self._setting.config.supervision.services_max:
            return
        self._all[service] = Mastery(service, now.boot_s + listen_s, activated, ballot=first_ballot(epoch))
        ballot, at_s = self._early.pop(service, (NO_BALLOT, -inf))
        if now.boot_s - at_s <= self._config.claim_stale_s:
            self.claimed(service, ballot, now)

    def end(self, service: ServiceId) -> None:
        """The service is inactive or eliminated."""
        self._all.pop(service, None)
        self.mine.pop(service, None)
        self._partners = None

    def take(self, mastery: Mastery) -> None:
        """This node masters the service from now on."""
        mastery.phase, mastery.contending = Phase.INVENTORY, None
        self.mine[mastery.service] = mastery

    def step_down(self, mastery: Mastery, why: str, now: Instant) -> None:
        """This node masters the service no more, and knows of no other master yet; what runs goes on."""
        service, known = mastery.service, mastery.known
        if known is not None and known.ballot.node == self._setting.me:
            known, self._partners = None, None
        del self.mine[service]
        self._all[service] = Mastery(service, now.boot_s, ballot=mastery.ballot, known=known)
        text = f"masters the service no more: {why}"
        self._setting.outbox.notify("stepped_down", text, service=service, node=self._setting.me)

    def forget_masters(self, why: str, now: Instant, listen_s: float) -> None:
        """This node slept, or stalled: it masters nothing, and knows no masters; the ballots count on."""
        for service in sorted(self.mine):
            self.step_down(self.mine[service], why, now)
        self._partners = None
        for service, mastery in self._all.items():
            self._all[service] = Mastery(service, now.boot_s + listen_s, ballot=mastery.ballot)

    # What is heard.

    def hearsay(self, service: ServiceId, ballot: Ballot, now: Instant) -> bool:
        """A third party says so: that node is waited for a while, and any claim counts more. Returns whether it was news."""
        mastery = self._all.get(service)
        if mastery is None or not ballot.node or not mastery.ballot <= ballot < mastery.beyond:
            return False
        if ballot.excessive or not self._setting.may_master(service, ballot.node):
            return False
        if mastery.known is not None and ballot <= mastery.known.ballot:
            return False
        mastery.known = Known(ballot, learned_s=now.boot_s)
        self._partners = None
        return True

    def claimed(self, service: ServiceId, ballot: Ballot, now: Instant) -> bool:
        """The ballot's own node, which hears this one, claims it. Returns whether nothing higher is known."""
        mastery = self._all.get(service)
        if mastery is None or ballot >= mastery.beyond:
            self._claimed_early(service, ballot, now)
            return mastery is None
        if ballot < mastery.ballot or not self._setting.may_master(service, ballot.node):
            return False
        known = mastery.known
        if known is None or known.ballot != ballot:
            known = mastery.known = Known(ballot)
            self._partners = None
            tell_excessive(self._setting, service, ballot)
        mastery.ballot = ballot
        known.claimed_s = now.boot_s
        known.start = self._setting.start_of(ballot.node)
        known.released_s = known.gone_s = None
        return True

    def learn(self, message: MasterKnowledge, now: Instant) -> None:
        """The master tells what it knows."""
        known_before = self.claimed(message.service, message.ballot, now)
        mastery = self._all.get(message.service)
        if known_before and mastery is not None and mastery.known is not None:
            mastery.known.knowledge = message
            self._partners = None

    def released(self, service: ServiceId, ballot: Ballot, now: Instant) -> bool:
        """The master that had made this node its secondary claims the service no more. Returns whether that was news."""
        mastery = self._all.get(service)
        known = mastery.known if mastery is not None else None
        if mastery is None or known is None or known.ballot != ballot or not self.is_secondary(mastery):
            return False
        if known.released_s is None:
            known.released_s = now.boot_s
        return True

    def _claimed_early(self, service: ServiceId, ballot: Ballot, now: Instant) -> None:
        """Mastership travels faster than the catalogue sometimes: whoever learns of the service late must not claim."""
        if ballot < self._early.get(service, (NO_BALLOT, 0.0))[0]:
            return
        self._early.pop(service, None)
        self._early[service] = (ballot, now.boot_s)
        if len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    # What follows.

    def master(self, service: ServiceId, now: Instant) -> NodeId:
        """The node believed to master the service, perhaps this one, or b""."""
        mastery = self._all.get(service)
        if mastery is None:
            return NOBODY
        if mastery.is_mine:
            return self._setting.me
        known = mastery.known
        return known.ballot.node if known is not None and self.vacancy(mastery, now) is None else NOBODY

    def is_secondary(self, mastery: Mastery) -> bool:
        """Whether the service's master has made this node its secondary."""
        knowledge = mastery.knowledge
        return knowledge is not None and self._setting.me in knowledge.secondaries

    def vacancy(self, mastery: Mastery, now: Instant) -> Vacancy | None:
        """Whether the service lacks a master as far as this node (which does not master it) can tell."""
        known = mastery.known
        if known is None or known.ballot.node == self._setting.me:
            fresh = mastery.activated and known is None
            kind = VacancyKind.ACTIVATED if fresh else VacancyKind.UNKNOWN
            return Vacancy(kind, mastery.since_s, NOBODY, False)
        master, secondary = known.ballot.node, self.is_secondary(mastery)
        lost = self._lost(known, now)
        if lost is not None:
            if known.gone_s is None:
                known.gone_s = now.boot_s
            return Vacancy(lost, known.gone_s, master, secondary)
        known.gone_s = None
        if now.boot_s >= self._doubted_at_s(known):
            return Vacancy(VacancyKind.UNKNOWN, self._doubted_at_s(known), master, secondary)
        if secondary:
            silence_s = self._silence_s(known, now)
            if silence_s >= self._config.heard_master_s:
                return Vacancy(VacancyKind.SILENT, now.boot_s - silence_s, master, True)
        return None

    def next_look_s(self, mastery: Mastery, now: Instant) -> float:
        """When (boot clock) the service's master could first be found silent, if nothing is heard until then."""
        known = mastery.known
        if known is None:
            return inf
        if known.ballot.node not in self._setting.dispatchers_for(mastery.service):
            return max(now.boot_s, known.claimed_s + self._config.heard_master_s)
        if known.claimed_s == -inf:
            asks_s = known.learned_s + self._config.hearsay_s
            return max(now.boot_s, self._doubted_at_s(known) if known.asked else asks_s)
        if not self.is_secondary(mastery):
            return inf
        return now.boot_s + max(0.0, self._config.heard_master_s - self._silence_s(known, now))

    def to_confirm(self, mastery: Mastery, now: Instant) -> NodeId:
        """The node of whom only others have said for a while that it masters the service; asked for once, else b""."""
        known = mastery.known
        if known is None or known.asked or now.boot_s < known.learned_s + self._config.hearsay_s:
            return NOBODY
        known.asked = True
        return known.ballot.node if known.claimed_s == -inf else NOBODY

    def master_silence_s(self, mastery: Mastery, asker: NodeId, now: Instant) -> float:
        """How long ago this node heard the service's master (negative: never). The asker itself does not count."""
        known = mastery.known
        if known is None or known.ballot.node == asker or self._lost(known, now) is not None:
            return -1.0
        silence_s = self._silence_s(known, now)
        return -1.0 if silence_s == inf else silence_s

    def partners(self) -> dict[NodeId, None]:
        """The masters and fellow secondaries of all services of which this node is a secondary."""
        if self._partners is None:
            self._partners = {}
            for known in (one.knowledge for one in self._all.values() if self.is_secondary(one)):
                if known is not None:
                    self._partners |= dict.fromkeys((known.ballot.node, *known.secondaries))
            self._partners.pop(self._setting.me, None)
        return self._partners

    def _silence_s(self, known: Known, now: Instant) -> float:
        """For how long nothing that counts was heard of that master (infinite: it is none any more)."""
        if known.released_s is not None or self._restarted(known):
            return inf
        master = known.ballot.node
        claim_age_s = now.boot_s - known.claimed_s
        if claim_age_s > self._config.claim_stale_s:
            return claim_age_s
        heard_age_s = self._setting.presence.heard_age_s(master, now.boot_s)
        silence_s = claim_age_s if heard_age_s is None else min(claim_age_s, heard_age_s)
        echo_age_s = self._setting.presence.echo_age_s(master, now.boot_s)
        return max(silence_s, echo_age_s) if echo_age_s > self._config.echo_silence_s else silence_s

    def _doubted_at_s(self, known: Known) -> float:
        """From when on (boot clock) not to believe that somebody masters a service who never said so here."""
        return known.learned_s + DOUBTED_AFTER * self._config.hearsay_s if known.claimed_s == -inf else inf

    def _lost(self, known: Known, now: Instant) -> VacancyKind | None:
        """What can be told without listening: the master's node is gone, restarted, or released the service."""
        entry = self._setting.presence.entry(known.ballot.node)
        if entry is not None and entry.phase is PresencePhase.LEFT:
            return VacancyKind.RELEASED
        if known.ballot.node not in self._setting.dispatchers():
            # Its claim may be faster than the news that its node is here.
            fresh = now.boot_s - known.claimed_s < self._config.heard_master_s
            return None if fresh else VacancyKind.GONE
        if known.released_s is not None or self._restarted(known):
            return VacancyKind.RELEASED
        return None

    def _restarted(self, known: Known) -> bool:
        return known.start != 0 and self._setting.start_of(known.ballot.node) > known.start
