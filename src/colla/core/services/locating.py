"""Where the replicas of a service are, and why: what a user agent asks, and what a dispatcher answers.

The master answers with authority and tells its subscribers every change; a secondary gives what its master told it, any other
dispatcher names the master that it knows. Nothing of this waits for a disk.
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
    """What a dispatcher answers to user agents. Subscriptions expire after `location_ttl_s`; asking again renews them.

    Invariant: at most `subscribers_max` subscriptions are kept over all services, those that expire first go first.
    """

    def __init__(self, setting: Setting, masteries: Masteries, supervisor: Supervisor) -> None:
        self._setting = setting
        self._config = setting.config
        self._masteries = masteries
        self._supervisor = supervisor
        self._subscribers: dict[tuple[ServiceId, NodeId], float] = {}

    def locate(self, peer: NodeId, message: Locate, now: Instant) -> None:
        """A user agent asks where a service is."""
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
        """A user agent could not reach a replica: have its executor report."""
        mastery = self._masteries.mine.get(message.service)
        for node, reported in mastery.replicas.items() if mastery is not None else ():
            if reported.replica.id == message.replica:
                self._supervisor.probe(node, now)

    def flush(self, now: Instant) -> None:
        """Tell subscribers of the services whose locations changed."""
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
        """Forget subscriptions that were not renewed, or are for services that are not mastered any more."""
        for key, until_s in list(self._subscribers.items()):
            if until_s < now.boot_s or key[0] not in self._masteries.mine:
                del self._subscribers[key]

    def explain(self, peer: NodeId, message: AskWhy, now: Instant) -> None:
        """A user agent asks why replicas run where they run."""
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
        """One line per node: those that run a replica, those asked, then the others by placement's judgement."""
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
    """Ask the group where a service is. Answer: `ServiceLocated`, with what is known when the time is over."""

    service: ServiceId


class ServiceLocated(msgspec.Struct, frozen=True):
    """The locations themselves are read by `UserAgent.locations`; `fresh`: the master answered in time."""

    service: ServiceId
    fresh: bool


class ExplainService(Request, frozen=True):
    """Why do replicas run where they run, and what if the node `without` died now? Answer: `Explanation`."""

    service: ServiceId
    without: NodeId | None = None


class RefreshDue(Timer, frozen=True):
    """Ask again where a service is; stale when `epoch` is not the newest."""

    service: ServiceId
    epoch: int


class RequestDue(Timer, frozen=True):
    """A request to a dispatcher has waited long enough."""

    request: int
    attempt: int


class KnownLocations(msgspec.Struct):
    """What this user agent knows of one service's locations."""

    interest_until_s: float
    epoch: int = 0
    asked: dict[NodeId, float] = {}
    """Which dispatchers were asked, and when (boot clock): nobody else is believed."""
    master: NodeId = NOBODY
    locations: tuple[Location, ...] = ()
    answered_s: float = -inf
    doubted_s: float = -inf
    stranded: dict[NodeId, ReplicaId | None] = {}
    """The computers with full disks that were asked, and the replica that each says it runs on."""


class Asking(msgspec.Struct):
    """A request of the API that waits for dispatchers."""

    service: ServiceId
    explain: bool
    until_s: float
    attempt: int = 0
    without: NodeId | None = None


class UserAgent:
    """A member's door to the group: it resolves locations, and asks why things are as they are.

    Locations are soft: those of a service in which somebody here is interested are asked from its master, who tells changes;
    asking is repeated every `refresh_interval_s`, also from one other dispatcher, so that a new master is found when the old one
    died. Locations on absent nodes are dropped at once. Between a master's death and its successor's first word the last known
    locations stand: availability first.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.access
        self._known: dict[ServiceId, KnownLocations] = {}
        iterations = setting.config.iterations
        self._rhythm = Rhythm(iterations, iterations.access_at_s, setting.rng)
        self._asking: dict[int, Asking] = {}

    # What the API and the gateway read.

    def locations(self, service: ServiceId) -> tuple[Location, ...]:
        """The live locations known now (perhaps none); present nodes only."""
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
        """The master known now, or b""."""
        known = self._known.get(service)
        return known.master if known is not None else NOBODY

    def look_for_master(self, service: ServiceId, now: Instant) -> NodeId:
        """The same; locations of the service are kept fresh from now on, so that it is known soon."""
        self.watch(service, now)
        return self.master_of(service)

    def is_watching(self, service: ServiceId) -> bool:
        """Whether this user agent keeps the locations of the service fresh already."""
        return service in self._known

    def watch(self, service: ServiceId, now: Instant) -> None:
        """Somebody is interested: keep the locations of this service fresh for a while."""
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
        """A location did not answer: hint at it to the master, and ask anew."""
        known = self._known.get(service)
        if known is None:
            return
        if known.master:
            self._setting.outbox.send(known.master, LocationFailed(service, replica))
        pause_s = self._config.failed_refresh_s
        if now.boot_s - known.answered_s > pause_s and now.boot_s - known.doubted_s > pause_s:
            # The master may have died together with the replica: others know its successor by now.
            known.doubted_s = now.boot_s
            self._refresh(service, now, doubted=True)

    # What changes around it.

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        for service, known in self._known.items():
            known.answered_s = -inf
            self._refresh(service, now)

    @hears(RefreshDue)
    def refresh_due(self, timer: RefreshDue, late_s: float, now: Instant) -> None:
        """Ask anew while somebody is interested."""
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
        """Raises `CollaError`: `not_a_member`, `not_found`."""
        self._check(request.service)
        self.watch(request.service, now)
        self._ask(request_id, Asking(request.service, False, now.boot_s + self._config.locate_timeout_s), now)

    @hears(ExplainService)
    def explain(self, request_id: int, request: ExplainService, now: Instant) -> None:
        """Raises as `locate`."""
        self._check(request.service)
        until_s = now.boot_s + self._config.locate_timeout_s
        self._ask(request_id, Asking(request.service, True, until_s, without=request.without), now)

    def _check(self, service: ServiceId) -> None:
        self._setting.member()
        if self._setting.catalogue.service(service) is None:
            raise CollaError("not_found", "There is no such service.", "`colla services` lists them.")

    # Locations.

    def _dispatchers(self, service: ServiceId, known: NodeId) -> list[NodeId]:
        """Whom to ask: the known master, the nearest dispatcher, one at random; distinct."""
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
        """Ask the node where the service is: its answers count for as long as it tells changes."""
        known = self._known.get(service)
        if known is not None:
            since_s = now.boot_s - self._config.location_ttl_s
            known.asked = {one: at_s for one, at_s in known.asked.items() if at_s >= since_s}
            known.asked[node] = now.boot_s
        self._setting.outbox.send(node, Locate(service, True), unbarriered=True)

    def _ask_stranded(self, service: ServiceId) -> None:
        """No master counts on a computer whose disk is full. What runs on there is better than nothing."""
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
            # The known one may have died a moment ago. What the other says of itself decides.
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
            # Perhaps nobody mastered the service yet, or a message was lost.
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
