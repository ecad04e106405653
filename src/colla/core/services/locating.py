"""Service discovery: how user agents learn where replicas run and why, and how dispatchers respond.

The master responds authoritatively and pushes every change to its subscribers. A secondary responds with the
state that it received from the master, and any other dispatcher names the master that it knows. These queries
and responses never wait for a disk write.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any

import msgspec

from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer, Refusal
from colla.core.contract.events import CatalogueChanged, PresenceChanged, Request, Resumed
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant, Rhythm
from colla.core.contract.views import PresenceChange
from colla.core.services.decision import Verdict
from colla.core.services.mastery import NOBODY, SERVING, Masteries, Mastery, Phase
from colla.core.services.messages import (
    AskWhy,
    Explanation,
    Locate,
    Located,
    LocationFailed,
    StrandedAnswer,
    StrandedQuery,
    WhyLine,
)
from colla.core.services.supervision import Supervisor
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.location import Location
from colla.model.rendezvous import nearest

NO_LINES: tuple[WhyLine, ...] = ()


class Answering:
    """The dispatcher's side of service discovery, which responds to the queries of user agents.

    A subscription expires after `location_ttl_s` unless another query renews it. At most `subscribers_max`
    subscriptions are kept across all services, and those that expire first are evicted first.
    """

    def __init__(self, setting: Setting, masteries: Masteries, supervisor: Supervisor) -> None:
        self._setting = setting
        self._config = setting.config
        self._masteries = masteries
        self._supervisor = supervisor
        self._subscribers: dict[tuple[ServiceId, NodeId], float] = {}

    def locate(self, peer: NodeId, message: Locate, now: Instant) -> None:
        """Send a user agent the service's locations, and subscribe it to changes if this node is the
        master.
        """
        mastery = self._masteries.of(message.service)
        if mastery is None or mastery.phase is not Phase.ACTING:
            self._setting.outbox.send(peer, self._second_hand(message.service, now), unbarriered=True)
            return
        if message.subscribe:
            self._subscribe(message.service, peer, now)
        locations = self._supervisor.locations(mastery, now)
        located = Located(message.service, self._setting.me, locations, True)
        self._setting.outbox.send(peer, located, unbarriered=True)

    def location_failed(self, message: LocationFailed, now: Instant) -> None:
        """Request a fresh report from the executor of a replica that a user agent could not reach."""
        mastery = self._masteries.mine.get(message.service)
        for node, reported in mastery.replicas.items() if mastery is not None else ():
            if reported.replica.id == message.replica:
                self._supervisor.probe(node, now)

    def flush(self, now: Instant) -> None:
        """Push the new locations to the subscribers of each service whose locations changed."""
        if not self._config.access.tell_changes:
            return
        for service, mastery in self._masteries.mine.items():
            locations = self._supervisor.locations(mastery, now)
            if mastery.phase is not Phase.ACTING or mastery.located == locations:
                continue
            mastery.located = locations
            located = Located(service, self._setting.me, locations, True)
            for (wanted, node), until_s in list(self._subscribers.items()):
                if wanted == service and until_s >= now.boot_s:
                    self._setting.outbox.send(node, located, unbarriered=True)

    def expire(self, now: Instant) -> None:
        """Drop subscriptions that have expired or whose service this node no longer masters."""
        for key, until_s in list(self._subscribers.items()):
            if until_s < now.boot_s or key[0] not in self._masteries.mine:
                del self._subscribers[key]

    def explain(self, peer: NodeId, message: AskWhy, now: Instant) -> None:
        """Send a user agent the reasons for the service's placement, or name the master if it is another
        node.
        """
        mastery = self._masteries.mine.get(message.service)
        if mastery is None:
            master = self._masteries.master(message.service, now)
            answer = Explanation(message.service, message.nonce, master, 0, 0, 0, NO_LINES)
        else:
            answer = Explanation(
                message.service,
                message.nonce,
                self._setting.me,
                mastery.ballot.term,
                mastery.wanted,
                len(self._supervisor.locations(mastery, now)),
                tuple(self._lines(mastery, now)[: self._config.supervision.why_lines_max]),
                tuple(mastery.history),
                self._supervisor.forecast(mastery, message.without, now) if message.without else None,
                tuple(one.replica for one in mastery.replicas.values() if one.ordered_s is None),
                tuple((replica, now.boot_s - at_s) for replica, at_s in mastery.failed.values()),
            )
        self._setting.outbox.send(peer, answer, unbarriered=True)

    def _second_hand(self, service: ServiceId, now: Instant) -> Located:
        mastery = self._masteries.of(service)
        knowledge = mastery.knowledge if mastery is not None else None
        replicas = knowledge.replicas if knowledge is not None else ()
        locations = tuple(
            Location(service, replica.id, replica.node) for replica in replicas if replica.phase in SERVING
        )
        return Located(service, self._masteries.master(service, now), locations, False)

    def _subscribe(self, service: ServiceId, peer: NodeId, now: Instant) -> None:
        self._subscribers.pop((service, peer), None)
        self._subscribers[service, peer] = now.boot_s + self._config.access.location_ttl_s
        if len(self._subscribers) > self._config.access.subscribers_max:
            del self._subscribers[next(iter(self._subscribers))]

    def _lines(self, mastery: Mastery, now: Instant) -> list[WhyLine]:
        """Return one line per node: those with a replica, those with an offer, then the rest in placement
        order.
        """
        lines: list[WhyLine] = []
        verdicts = self._supervisor.verdicts(mastery, now)
        by_node = {verdict.node: verdict for verdict in verdicts}
        for node in sorted(mastery.replicas):
            lines.append(self._running_line(mastery, node, by_node.get(node), now))
        for node in mastery.offers:
            lines.append(WhyLine(node, "chosen", "a replica is offered, its answer is awaited"))
        for verdict in verdicts:
            if verdict.node in mastery.replicas or verdict.node in mastery.offers:
                continue
            refused = mastery.refusals.get(verdict.node)
            if refused is not None:
                lines.append(WhyLine(verdict.node, "refused", f"{refused.code}: {refused.reason}"))
            elif verdict.fit:
                lines.append(WhyLine(verdict.node, "candidate", verdict.reason, verdict.score))
            else:
                lines.append(WhyLine(verdict.node, "unfit", verdict.reason))
        return lines

    def _running_line(self, mastery: Mastery, node: NodeId, verdict: Verdict | None, now: Instant) -> WhyLine:
        reported = mastery.replicas[node]
        score = verdict.score if verdict is not None else 0.0
        if self._supervisor.hearing.is_doubtful(node, now):
            return WhyLine(node, "late", "runs, but its node has not been heard lately", score)
        parts = [reported.replica.phase.value, f"version {reported.replica.version}", reported.replica.detail]
        if reported.ordered_s is not None:
            parts.append(f"told to stop: {reported.why}")
        verb = "spare" if reported.spare else "runs"
        return WhyLine(node, verb, ", ".join(part for part in parts if part), score)


class LocateService(Request, frozen=True):
    """A request to look up a service's replicas. Response: `ServiceLocated`, at the latest on timeout."""

    service: ServiceId


class ServiceLocated(msgspec.Struct, frozen=True):
    """The response to `LocateService`. Read the locations with `UserAgent.locations`.

    `fresh` is true if the master responded in time.
    """

    service: ServiceId
    fresh: bool


class ExplainService(Request, frozen=True):
    """A request for the reasons behind a service's placement. Response: `PlacementExplanation`.

    If `without` is set, the response also predicts what would happen if that node failed now.
    """

    service: ServiceId
    without: NodeId | None = None


class RefreshDue(Timer, frozen=True):
    """A timer for refreshing a service's locations. It is stale unless `epoch` is the latest."""

    service: ServiceId
    epoch: int


class RequestDue(Timer, frozen=True):
    """A timer for retrying or ending a lookup that dispatchers have not responded to."""

    request: int
    attempt: int


class KnownLocations(msgspec.Struct):
    """The user agent's cache entry for one service's locations."""

    interest_until_s: float
    epoch: int = 0
    asked: dict[NodeId, float] = {}
    """The dispatchers that were queried, and when (boot clock). Responses from other nodes are ignored."""
    master: NodeId = NOBODY
    locations: tuple[Location, ...] = ()
    answered_s: float = -inf
    doubted_s: float = -inf
    stranded: dict[NodeId, ReplicaId | None] = {}
    """The queried nodes with full disks, and the replica that each still runs, if any."""


class Asking(msgspec.Struct):
    """An API request that is waiting for responses from dispatchers."""

    service: ServiceId
    explain: bool
    until_s: float
    attempt: int = 0
    without: NodeId | None = None


class UserAgent:
    """The user agent, which resolves services to replica locations and requests placement explanations.

    Locations are soft state. For each service in use on this node, the user agent subscribes to the master's
    updates. It repeats the query every `refresh_interval_s`, and also asks other dispatchers when the master
    stops responding, so that it finds a new master. Locations on offline nodes are dropped at once. Between a
    master's failure and its successor's first response, the last known locations stay in use, because
    availability comes first.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.access
        self._known: dict[ServiceId, KnownLocations] = {}
        iterations = setting.config.iterations
        self._rhythm = Rhythm(iterations, iterations.access_at_s, setting.rng)
        self._asking: dict[int, Asking] = {}

    # Queries for the API and the gateway.

    def locations(self, service: ServiceId) -> tuple[Location, ...]:
        """Return the cached locations of the service's replicas on online nodes, which may be none."""
        known = self._known.get(service)
        if known is None:
            return ()
        return self._mastered(service, known) or tuple(
            Location(service, replica, node)
            for node, replica in known.stranded.items()
            if replica is not None and self._setting.may_run(node, service, stranded=True)
        )

    def _mastered(self, service: ServiceId, known: KnownLocations) -> tuple[Location, ...]:
        its = (item for item in known.locations if item.service == service)
        return tuple(item for item in its if self._setting.may_run(item.node, service))

    def master_of(self, service: ServiceId) -> NodeId:
        """Return the service's cached master, or b"" if none is known."""
        known = self._known.get(service)
        return known.master if known is not None else NOBODY

    def look_for_master(self, service: ServiceId, now: Instant) -> NodeId:
        """Return the service's cached master or b"", and start watching the service so that it is
        known soon.
        """
        self.watch(service, now)
        return self.master_of(service)

    def is_watching(self, service: ServiceId) -> bool:
        """Return whether this user agent is already keeping the service's locations fresh."""
        return service in self._known

    def watch(self, service: ServiceId, now: Instant) -> None:
        """Keep the service's locations fresh for the next `interest_s` seconds."""
        known = self._known.get(service)
        until = now.boot_s + self._config.interest_s
        if known is not None:
            known.interest_until_s = until
            return
        if len(self._known) >= self._config.services_watched_max:
            oldest = min(self._known, key=lambda item: self._known[item].interest_until_s)
            del self._known[oldest]
        self._known[service] = KnownLocations(until)
        self._refresh(service, now)

    def location_failed(self, service: ServiceId, replica: ReplicaId, now: Instant) -> None:
        """Report an unreachable replica to the master, and refresh the service's locations."""
        known = self._known.get(service)
        if known is None:
            return
        if known.master:
            self._setting.outbox.send(known.master, LocationFailed(service, replica))
        pause_s = self._config.failed_refresh_s
        if now.boot_s - known.answered_s > pause_s and now.boot_s - known.doubted_s > pause_s:
            # The master may have failed together with the replica, and other dispatchers may know its
            # successor.
            known.doubted_s = now.boot_s
            self._refresh(service, now, doubted=True)

    # Changes in the node's state.

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        for service, known in self._known.items():
            known.answered_s = -inf
            self._refresh(service, now)

    @hears(RefreshDue)
    def refresh_due(self, timer: RefreshDue, late_s: float, now: Instant) -> None:
        """Refresh the service's locations, or drop them if nobody has used them recently."""
        known = self._known.get(timer.service)
        if known is not None and known.epoch == timer.epoch:
            if known.interest_until_s < now.boot_s:
                del self._known[timer.service]
            else:
                self._refresh(timer.service, now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        for change in changes:
            if self._setting.presence.is_present(change.node):
                continue
            for service, known in self._known.items():
                if known.master == change.node:
                    known.master = NOBODY
                    if not self._rhythm.given:
                        self._refresh(service, now)

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        for service in services:
            existing = self._setting.catalogue.service(service)
            if service in self._known and (existing is None or not existing.active):
                self._known[service].locations = ()
                self._known[service].stranded = {}

    # Requests.

    @hears(LocateService)
    def locate(self, request_id: int, request: LocateService, now: Instant) -> None:
        """Start looking up the service's locations for an API request.

        Raises:
            CollaError: `not_a_member` or `not_found`.
        """
        self._check(request.service)
        self.watch(request.service, now)
        self._ask(request_id, Asking(request.service, False, now.boot_s + self._config.locate_timeout_s), now)

    @hears(ExplainService)
    def explain(self, request_id: int, request: ExplainService, now: Instant) -> None:
        """Start asking the service's master for a placement explanation for an API request.

        Raises:
            CollaError: `not_a_member` or `not_found`.
        """
        self._check(request.service)
        until_s = now.boot_s + self._config.locate_timeout_s
        self._ask(request_id, Asking(request.service, True, until_s, without=request.without), now)

    def _check(self, service: ServiceId) -> None:
        self._setting.member()
        if self._setting.catalogue.service(service) is None:
            raise CollaError("not_found", "There is no such service.", "`colla services` lists them.")

    # Locations.

    def _dispatchers(self, service: ServiceId, known: NodeId) -> list[NodeId]:
        """Return the distinct dispatchers to query: the known master, the nearest one, and a random one."""
        present = self._setting.dispatchers_for(service)
        if not present:
            return []
        chosen = [known] if known in present else []
        chosen.append(nearest(service, present)[0])
        others = [node for node in present if node not in chosen]
        if others:
            chosen.append(self._setting.rng.choice(others))
        return list(dict.fromkeys(chosen))

    def _refresh(self, service: ServiceId, now: Instant, *, doubted: bool = False) -> None:
        known = self._known[service]
        known.epoch += 1
        self._ask_stranded(service)
        fresh = now.boot_s - known.answered_s < 2 * self._config.refresh_interval_s
        asked = self._dispatchers(service, known.master)
        for node in asked[: 1 if fresh and known.master and not doubted else 3]:
            self._locate(service, node, now)
        pause = self._config.refresh_interval_s if fresh else self._config.locate_timeout_s
        if self._rhythm.given:
            pause = self._rhythm.wait_s(now)
        self._setting.outbox.wake_in(pause, RefreshDue(service, known.epoch), now)

    def _locate(self, service: ServiceId, node: NodeId, now: Instant) -> None:
        """Query the node for the service's locations, and accept its responses until the subscription
        expires.
        """
        known = self._known.get(service)
        if known is not None:
            since_s = now.boot_s - self._config.location_ttl_s
            known.asked = {one: at_s for one, at_s in known.asked.items() if at_s >= since_s}
            known.asked[node] = now.boot_s
        self._setting.outbox.send(node, Locate(service, True), unbarriered=True)

    def _ask_stranded(self, service: ServiceId) -> None:
        """If no replica is known, query the nodes with full disks, whose replicas masters ignore but may
        still serve.
        """
        known, setting = self._known.get(service), self._setting
        if known is None or self._mastered(service, known):
            return
        full = [node for node in setting.presence.present() if setting.may_run(node, service, stranded=True)]
        known.stranded = {
            node: known.stranded.get(node) for node in full[: self._config.full_disks_asked_max]
        }
        for node in known.stranded:
            setting.outbox.send(node, StrandedQuery(service), unbarriered=True)

    @hears(StrandedAnswer)
    def stranded(self, peer: NodeId, answer: StrandedAnswer, now: Instant) -> None:
        known = self._known.get(answer.service)
        if known is not None and peer in known.stranded:
            known.stranded[peer] = answer.replica

    @hears(Located)
    def located(self, peer: NodeId, answer: Located, now: Instant) -> None:
        known = self._known.get(answer.service)
        if known is None or not self._setting.may_master(answer.service, peer):
            return
        if known.asked.get(peer, -inf) < now.boot_s - self._config.location_ttl_s:
            return
        stale = now.boot_s - known.answered_s > 2 * self._config.refresh_interval_s
        if answer.authoritative:
            known.master = peer
            known.locations = answer.locations
            known.answered_s = now.boot_s
            self._locating_done(answer.service, fresh=True)
            return
        if stale and answer.locations and not self.locations(answer.service):
            known.locations = answer.locations
        if answer.master and answer.master != peer and answer.master != known.master:
            if answer.master not in self._setting.dispatchers_for(answer.service):
                return
            # The known master may have just failed, so let the other node's own response decide.
            if not known.master or stale:
                known.master = answer.master
            self._locate(answer.service, answer.master, now)

    def _locating_done(self, service: ServiceId, *, fresh: bool) -> None:
        for request_id, asking in list(self._asking.items()):
            if asking.service == service and not asking.explain:
                del self._asking[request_id]
                self._answer(request_id, ServiceLocated(service, fresh))

    def _ask(self, request_id: int, asking: Asking, now: Instant) -> None:
        self._asking[request_id] = asking
        self._ask_stranded(asking.service)
        known = self._known.get(asking.service)
        master = known.master if known is not None else NOBODY
        for node in self._dispatchers(asking.service, master):
            self._ask_node(request_id, asking, node, now)
        self._setting.outbox.wake_in(self._config.ask_again_s, RequestDue(request_id, asking.attempt), now)

    def _ask_node(self, request_id: int, asking: Asking, node: NodeId, now: Instant) -> None:
        if asking.explain:
            self._setting.outbox.send(
                node, AskWhy(asking.service, request_id, asking.without), unbarriered=True
            )
        else:
            self._locate(asking.service, node, now)

    @hears(Explanation)
    def explained(self, peer: NodeId, answer: Explanation, now: Instant) -> None:
        asking = self._asking.get(answer.nonce)
        if asking is None or not asking.explain or asking.service != answer.service:
            return
        if answer.master == peer and self._setting.may_master(answer.service, peer):
            del self._asking[answer.nonce]
            self._answer(answer.nonce, answer)
        elif answer.master in self._setting.dispatchers_for(answer.service) and now.boot_s < asking.until_s:
            asking.attempt += 1
            self._ask_node(answer.nonce, asking, answer.master, now)
            self._setting.outbox.wake_in(
                self._config.ask_again_s, RequestDue(answer.nonce, asking.attempt), now
            )

    @hears(RequestDue)
    def request_due(self, timer: RequestDue, late_s: float, now: Instant) -> None:
        asking = self._asking.get(timer.request)
        if asking is None or asking.attempt != timer.attempt:
            return
        if now.boot_s < asking.until_s:
            # The service may not have had a master yet, or a message was lost.
            asking.attempt += 1
            self._ask(timer.request, asking, now)
            return
        del self._asking[timer.request]
        if asking.explain:
            hint = "An inactive service has no master; otherwise try again in a few seconds."
            refusal = Refusal("no_master", "No dispatcher masters this service right now.", hint)
            self._answer(timer.request, refusal)
        else:
            self._answer(timer.request, ServiceLocated(asking.service, fresh=False))

    def _answer(self, request_id: int, result: Any) -> None:
        self._setting.outbox.put(Answer(request_id, result, unbarriered=True))
