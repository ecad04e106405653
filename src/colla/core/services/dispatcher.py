"""The task dispatcher, which tracks active services and acts as the master for some of them.

It owns one `Mastership` per active service and composes the parts that act on them: `election` (electing a
master), `master_protocol` (agreement between dispatchers), `supervision` (the master's work) and `discovery`
(responses to user agents).

Invariants: a service is mastered only with a durable ballot. After a start, a sleep, or an event loop stall
longer than other nodes would wait, this node masters nothing, and it listens before it claims anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import assert_never, get_args

from colla.core.contract.codec import Timer
from colla.core.contract.events import (
    CatalogueChanged,
    ContributionChanged,
    MembershipChanged,
    PresenceChanged,
    RecordsMerged,
    Resumed,
    SeatsTold,
    StopRequested,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Alarm
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant, Rhythm
from colla.core.contract.views import PresenceChange, RecordChange
from colla.core.services.agreement import Agreement
from colla.core.services.ballots import is_void, tell_excessive
from colla.core.services.election import Candidacies, founded_rule
from colla.core.services.locating import Answering
from colla.core.services.mastery import Masteries, Mastery, Phase
from colla.core.services.messages import (
    AskWhy,
    Bequest,
    Claim,
    ClaimAnswer,
    Contention,
    HandOver,
    InventoryAnswer,
    KeysQuery,
    Locate,
    LocationFailed,
    MasterAnswer,
    MasterDelta,
    MasterKnowledge,
    MasterQuery,
    Mastership,
    MastershipAnswer,
    MasterSummary,
    OfferAnswer,
    ReplicaReport,
    StopAnswer,
)
from colla.core.services.supervision import CheckDue, Learned, SeatsView, Supervisor
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ServiceId
from colla.model.location import Ballot, Location
from colla.model.record import TOPIC_CATALOGUE

MASTERING = "mastering"
SECONDARY = "secondary"
GOSSIP_AFTER_S = 4.0
"""With iterations enabled, gossip runs this many seconds after supervision, when elections are over."""
REVIEW_SOONEST_S = 0.01
"""The minimum delay, in seconds, before the next review."""


class ReviewDue(Timer, frozen=True):
    """A timer for checking whether any service lacks a master. It is stale unless `epoch` is the latest."""

    epoch: int


class MastershipDue(Timer, frozen=True):
    """A timer for the master's periodic messages to its partners.

    It is stale unless `epoch` is the latest.
    """

    epoch: int


class GossipDue(Timer, frozen=True):
    """A timer for comparing known masters with a random dispatcher.

    It is stale unless `epoch` is the latest.
    """

    epoch: int


FromDispatcher = (
    Claim
    | ClaimAnswer
    | MasterQuery
    | MasterAnswer
    | Mastership
    | MastershipAnswer
    | MasterKnowledge
    | Bequest
    | HandOver
    | Contention
    | MasterSummary
    | MasterDelta
)
FromExecutor = InventoryAnswer | OfferAnswer | StopAnswer | ReplicaReport
Question = Locate | LocationFailed | AskWhy | KeysQuery


class Dispatcher:
    """The task dispatcher agent, which takes part in elections and supervises the services that it masters.

    It stays idle on a node that does not contribute a dispatcher.
    """

    def __init__(self, setting: Setting, seats: SeatsView) -> None:
        self._setting = setting
        self._config = setting.config.election
        rule = founded_rule(setting)
        self._masteries = Masteries(setting)
        self._candidacies = Candidacies(setting, rule, self._masteries, self._claimed)
        self._agreement = Agreement(setting, rule, self._masteries, self._candidacies)
        self._supervisor = Supervisor(setting, self._masteries, seats)
        self._answering = Answering(setting, self._masteries, self._supervisor)
        self._review_alarm = Alarm(setting.outbox, ReviewDue)
        self._epoch = 0
        self._carried = False
        self._partners: dict[str, dict[NodeId, None]] = {}
        self._unseen: tuple[dict[NodeId, None], dict[NodeId, None]] = ({}, {})
        """The nodes that came online and went offline since the last interval, if `ElectionConfig.on_events`
        is false.
        """
        self._old_news: dict[ServiceId, None] = {}
        iterations = setting.config.iterations
        self._rhythm = Rhythm(iterations, iterations.supervision_at_s, setting.rng)

    # Queries for the API and the simulator.

    def masters(self) -> tuple[ServiceId, ...]:
        """Return the services that this node masters, sorted."""
        return tuple(sorted(self._masteries.mine))

    def ballot_of(self, service: ServiceId) -> Ballot | None:
        """Return the ballot with which this node masters the service, or None if it is not the master."""
        mastery = self._masteries.mine.get(service)
        return mastery.ballot if mastery is not None else None

    def master_of(self, service: ServiceId, now: Instant) -> NodeId:
        """Return the node that this dispatcher believes to be the service's master, or b"" if it
        knows none.
        """
        return self._masteries.master(service, now)

    def locations(self, service: ServiceId, now: Instant) -> tuple[Location, ...] | None:
        """Return the locations of the service's replicas, or None if this node is not its master."""
        mastery = self._masteries.mine.get(service)
        return None if mastery is None else self._supervisor.locations(mastery, now)

    # Changes in the node's state.

    def start(self, now: Instant) -> None:
        """Start the dispatcher if this node contributes one."""
        self._carried = self._setting.own.announced.carries(AgentKind.DISPATCHER)
        if self._carried:
            self._begin(now)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        """Give up all masterships, because other nodes may have taken over while this node slept."""
        if self._carried:
            self._forget_all("this computer slept", now)

    @hears(ContributionChanged)
    def contribution_changed(self, now: Instant) -> None:
        """Start or stop the dispatcher when it is added to or removed from the node's contribution."""
        carries = self._setting.own.announced.carries(AgentKind.DISPATCHER)
        if carries == self._carried:
            return
        self._carried = carries
        if carries:
            self._begin(now)
            return
        self._agreement.resign(now)
        self._forget_all("the owner gives no dispatcher any more", now)
        for mastery in self._masteries.all():
            self._masteries.end(mastery.service)
        # A disabled dispatcher ignores timers, so an uncleared deadline could never be set again.
        self._review_alarm.clear()

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        """React to nodes that came online, went offline or changed their announcements."""
        if not self._carried:
            return
        counts = self._setting.may_run
        appeared = [change.node for change in changes if change.appeared and counts(change.node)]
        gone = [change.node for change in changes if not counts(change.node)]
        if self._config.on_events:
            self._look_around(appeared, gone, now)
            self._finish(now)
        else:
            self._unseen[0].update(dict.fromkeys(appeared))
            self._unseen[1].update(dict.fromkeys(gone))

    def _look_around(self, appeared: Sequence[NodeId], gone: Sequence[NodeId], now: Instant) -> None:
        """Update elections, secondaries and replicas for the nodes that came online or went offline."""
        self._candidacies.gone(gone)
        self._supervisor.presence_changed(appeared, gone, now)
        self._agreement.presence_changed(appeared, now)
        self._supervisor.evaluate_all(now, looks=True)
        self._review_all(now)

    @hears(RecordsMerged)
    def catching_up(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Remember the services that anti-entropy delivered. They may be old and already have masters."""
        for change in changes if self._carried else ():
            if change.topic == TOPIC_CATALOGUE:
                self._old_news[ServiceId(change.key.subject)] = None

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        """Start or stop tracking the changed services, then reconcile replicas and review elections."""
        if not self._carried:
            return
        for service in services:
            self._follow(service, now)
            if self._setting.catalogue.eliminated(service):
                self._candidacies.forget(service)
        self._old_news.clear()
        self._supervisor.evaluate_all(now)
        self._review_all(now)
        self._finish(now)

    def _follow(self, service: ServiceId, now: Instant) -> None:
        """Track the service's master if the service is active and this node is allowed to master it."""
        existing, me = self._setting.catalogue.service(service), self._setting.me
        if existing is not None and existing.active and self._setting.entrusted(service, me):
            listen_s = max(0.0, self._candidacies.listen_until_s - now.boot_s)
            activated = service not in self._old_news
            self._masteries.begin(service, existing.epoch, now, activated=activated, listen_s=listen_s)
        else:
            self._masteries.end(service)

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> None:
        """Check again which restricted services this node may master, because its owner may have changed."""
        for service in self._setting.catalogue.services() if self._carried else ():
            if not service.specification.runs_on.anybody:
                self._follow(service.id, now)

    @hears(SeatsTold)
    def seats_told(self, now: Instant) -> None:
        """Reconcile replicas, now that the best node for a service with a volume is known."""
        if self._carried:
            self._supervisor.evaluate_all(now)
            self._finish(now)

    @hears(StopRequested)
    def stopping(self, now: Instant) -> None:
        """Hand over all mastered services before the node stops."""
        self._agreement.resign(now)

    # Messages.

    @hears(*get_args(Question))
    def asked(self, peer: NodeId, message: Question, now: Instant) -> None:
        """Handle a location or explanation query from a user agent, or a key request from an executor."""
        if not self._carried:
            return
        match message:
            case Locate():
                self._answering.locate(peer, message, now)
            case LocationFailed():
                self._answering.location_failed(message, now)
            case AskWhy():
                self._answering.explain(peer, message, now)
            case KeysQuery():
                self._supervisor.keys_asked(peer, message)
            case _:
                assert_never(message)
        self._finish(now)

    @hears(*get_args(FromExecutor))
    def from_executor(self, peer: NodeId, message: FromExecutor, now: Instant) -> None:
        """Handle an executor's response or replica report."""
        if not self._carried:
            return
        match message:
            case InventoryAnswer():
                surveyed = self._candidacies.inventory_answered(peer, message)
                heard = self._supervisor.inventory_answered(peer, message, now)
                self._agreement.known_higher(heard.obeyed, now)
                for mastery in surveyed:
                    self._review(mastery.service, now)
            case OfferAnswer():
                heard = self._supervisor.offer_answered(peer, message, now)
                self._obeyed(heard, now)
            case StopAnswer():
                heard = self._supervisor.stop_answered(peer, message, now)
                self._obeyed(heard, now)
            case ReplicaReport():
                heard = self._supervisor.reported(peer, message, now)
                self._strays(message, now)
                self._obeyed(heard, now)
            case _:
                assert_never(message)
        if heard.touched:
            self._supervisor.evaluate_all(now)
        self._finish(now)

    def _obeyed(self, heard: Learned, now: Instant) -> None:
        for service, ballot in heard.obeyed:
            if self._agreement.obeyed(service, ballot, now):
                self._review(service, now)

    def _strays(self, report: ReplicaReport, now: Instant) -> None:
        """Tell the current master about replicas that still follow a ballot that this node has given up."""
        for entry in report.entries:
            service, me = entry.replica.service, self._setting.me
            if entry.ballot.node == me and service not in self._masteries.mine:
                master = self._masteries.master(service, now)
                self._agreement.bequeath(service, master, (entry.replica.node,), now)

    @hears(*get_args(FromDispatcher))
    def from_dispatcher(self, peer: NodeId, message: FromDispatcher, now: Instant) -> None:
        """Handle a mastership message or query from another dispatcher."""
        if not self._carried or not self._counts(peer, message):
            return
        for service in self._agreed(peer, message, now):
            self._review(service, now)
        self._finish(now)

    def _counts(self, peer: NodeId, message: FromDispatcher) -> bool:
        """Return whether the sender may master the service in the message.

        Claims can arrive before the catalog records, so they are checked later.
        """
        match message:
            case ClaimAnswer() | MasterQuery() | MasterAnswer() | Bequest() | HandOver() | Contention():
                return self._setting.may_master(message.service, peer)
            case _:
                return True

    def _agreed(self, peer: NodeId, message: FromDispatcher, now: Instant) -> Sequence[ServiceId]:
        """Pass the message to its handler, and return the services whose master may have changed."""
        match message:
            case Claim():
                self._agreement.claim(peer, message, now)
                return [message.service]
            case ClaimAnswer():
                self._agreement.claim_answered(peer, message, now)
            case MasterQuery():
                self._agreement.query(peer, message, now)
            case MasterAnswer():
                return [message.service] if self._candidacies.witness_answered(peer, message) else []
            case Mastership():
                return self._agreement.mastership(peer, message, now)
            case MastershipAnswer():
                self._agreement.mastership_answered(peer, message, now)
            case MasterKnowledge():
                self._agreement.knowledge(peer, message, now)
                return [message.service]
            case Bequest():
                nodes = self._agreement.bequest(peer, message, now)
                self._supervisor.inquire(message.service, nodes, now)
            case HandOver():
                mastery = self._agreement.handed_over(peer, message, now)
                if mastery is not None:
                    self._candidacies.take_over(mastery, now)
            case Contention():
                self._candidacies.contention(peer, message, now)
                return [message.service]
            case MasterSummary():
                self._agreement.summary(peer, message, now)
            case MasterDelta():
                return self._agreement.delta(peer, message, now)
            case _:
                assert_never(message)
        return []

    # This node's ballots.

    def _claimed(self, mastery: Mastery, now: Instant) -> None:
        """Become master, or continue as master, now that this node's new ballot is durable."""
        if mastery.phase is Phase.CLAIMING:
            self._won(mastery, now)
        else:
            mastery.revision += 1
            self._agreement.tell_all(mastery, now)
        self._finish(now)

    def _won(self, mastery: Mastery, now: Instant) -> None:
        self._masteries.take(mastery)
        self._supervisor.took_over(mastery, now)
        self._agreement.tell_all(mastery, now)
        self._supervisor.evaluate_all(now)

    # Starting and restarting.

    def _begin(self, now: Instant) -> None:
        """Start tracking all active services, and listen for `start_wait_s` before claiming any."""
        self._candidacies.listen_until_s = now.boot_s + self._config.start_wait_s
        for service in self._setting.catalogue.services():
            if service.active and self._setting.entrusted(service.id, self._setting.me):
                self._masteries.begin(
                    service.id,
                    service.epoch,
                    now,
                    activated=False,
                    listen_s=self._config.start_wait_s,
                )
        self._begin_intervals(now)
        self._review_all(now)

    def _forget_all(self, why: str, now: Instant) -> None:
        self._masteries.forget_masters(why, now, self._config.start_wait_s)
        self._agreement.clear()
        self._supervisor.clear()
        self._candidacies.listen_until_s = now.boot_s + self._config.start_wait_s
        self._begin_intervals(now)
        self._review_all(now)
        self._finish(now)

    # Timers and reviews.

    @hears(ReviewDue, MastershipDue, GossipDue, CheckDue)
    def due(
        self, timer: ReviewDue | MastershipDue | GossipDue | CheckDue, late_s: float, now: Instant
    ) -> None:
        """Handle a dispatcher timer that fired `late_s` seconds late. A long stall ends all masterships."""
        if not self._carried:
            return
        if late_s >= self._config.heard_master_s:
            # Other nodes have timed out on this node and may have elected new masters.
            self._forget_all("this node stalled", now)
        match timer:
            case ReviewDue():
                if self._review_alarm.rang(timer.epoch):
                    self._review_all(now)
            case CheckDue():
                self._supervisor.due(timer, now)
            case MastershipDue():
                if timer.epoch == self._epoch:
                    self._interval(now)
            case GossipDue():
                if timer.epoch == self._epoch:
                    self._agreement.gossip(now)
                    self._gossip_in(now)
            case _:
                assert_never(timer)
        self._finish(now)

    def _review_all(self, now: Instant) -> None:
        for mastery in self._masteries.all():
            self._review(mastery.service, now)

    def _review(self, service: ServiceId, now: Instant) -> None:
        """Check whether the service lacks a master, and whether this node should try to become it."""
        mastery = self._masteries.of(service)
        if mastery is not None and not mastery.is_mine:
            at_s = self._candidacies.review(mastery, now)
            if at_s < inf:
                self._review_alarm.set(max(at_s, now.boot_s + REVIEW_SOONEST_S), now)

    def _begin_intervals(self, now: Instant) -> None:
        self._epoch += 1
        jitter = self._setting.rng.random()
        self._interval_in(jitter * self._config.mastership_interval_s, now)
        self._gossip_in(now)

    def _interval_in(self, pause_s: float, now: Instant) -> None:
        wait_s = self._rhythm.wait_s(now) if self._rhythm.given else pause_s
        self._setting.outbox.wake_in(wait_s, MastershipDue(self._epoch), now)

    def _gossip_in(self, now: Instant) -> None:
        pause_s = self._config.gossip_interval_s * (0.5 + self._setting.rng.random())
        wait_s = self._rhythm.wait_s(now) + GOSSIP_AFTER_S if self._rhythm.given else pause_s
        self._setting.outbox.wake_in(wait_s, GossipDue(self._epoch), now)

    def _interval(self, now: Instant) -> None:
        self._interval_in(self._config.mastership_interval_s, now)
        if not self._config.on_events:
            appeared, gone = self._unseen
            self._unseen = ({}, {})
            present = self._setting.presence.is_present
            self._look_around([node for node in appeared if present(node)], list(gone), now)
        self._agreement.interval(now)
        self._supervisor.interval(now)
        self._answering.expire(now)
        for mastery in self._masteries.all():
            service, ballot = mastery.service, mastery.ballot
            tell_excessive(self._setting, service, ballot)
            if is_void(self._setting, service, ballot):
                self._masteries.end(service)
                self._masteries.begin(service, ballot.epoch, now, activated=False)
                self._review(service, now)

    def _finish(self, now: Instant) -> None:
        """Send this step's changes to executors, secondaries and subscribers, and update heartbeat
        partners.
        """
        mine = self._masteries.mine.values()
        if mine or self._partners.get(MASTERING):
            self._supervisor.flush(now)
            self._agreement.flush(now)
            self._answering.flush(now)
            partners = {node: None for one in mine for node in (*one.replicas, *one.secondaries)}
            partners.pop(self._setting.me, None)
            self._set_partners(MASTERING, partners, now)
        self._set_partners(SECONDARY, self._masteries.partners(), now)

    def _set_partners(self, purpose: str, nodes: dict[NodeId, None], now: Instant) -> None:
        if self._partners.get(purpose, {}) != nodes:
            self._partners[purpose] = nodes
            self._setting.partners.set_partners(purpose, sorted(nodes), now)
