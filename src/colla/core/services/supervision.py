"""The master's control loop: it takes inventory, maintains the number of replicas, and instructs executors.

On every change, `placement.plan_replicas` decides what to do for a service, and this module executes the
plan. The state is kept in `mastership`.

Transitions of one offer:

    -        the offer is sent             -> pending
    pending  refused with `echo`           -> pending  repeated with a proof, up to `REPEATS_MAX` times
    pending  accepted, or reported         -> -        the replica is supervised
    pending  refused with `lower_ballot`   -> -        the executor follows a higher ballot
    pending  other refusal, or timeout     -> -        the node gets no offer until its retry time
    pending  node or mastership is lost    -> -

Invariants: nothing is launched before the inventory is done. Each node has at most one replica or offer per
service. Replicas on offline nodes are forgotten at once, and replicas on suspect nodes never count as
healthy. Every order carries the master's ballot. A replica report is accepted only from the node that runs
the replica, and an unlisted replica counts as gone only if the report covers its service.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Protocol

import msgspec

from colla.core.contract.codec import Message, Timer
from colla.core.contract.outbox import Alarm
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import PresencePhase
from colla.core.services.decision import (
    Candidate,
    Decision,
    Judged,
    Situation,
    Verdict,
    choose,
    decide,
    judge,
    share_taken,
    spreading_best,
)
from colla.core.services.mastery import (
    SERVING,
    Masteries,
    Mastery,
    PendingOffer,
    Phase,
    Refused,
    Reported,
    VacancyKind,
)
from colla.core.services.messages import (
    FAILURES_MAX,
    NOT_ENTRUSTED,
    Capacity,
    Forecast,
    InventoryAnswer,
    InventoryEntry,
    InventoryQuery,
    KeysAnswer,
    KeysErrand,
    KeysQuery,
    Offer,
    OfferAnswer,
    Preseed,
    ReplicaReport,
    ReportEntry,
    StopAnswer,
    StopOrder,
    Supervision,
    SupervisionEntry,
    digest_of,
    digest_of_reports,
)
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ServiceId
from colla.model.location import Ballot, Location, Replica, ReplicaPhase
from colla.model.service import Service, lacking_text

UNREADY = (ReplicaPhase.PREPARING, ReplicaPhase.STARTING)
REPEATS_MAX = 3
FAILED_RETRY_S = 1.0
"""The seconds after which a node whose replica failed gets another offer.

Its executor then reports any remaining backoff.
"""
PASSING = (
    "failed",
    "backing_off",
    "no_answer",
    "not_ready",
    "unknown_service",
    "old_version",
    "already_here",
)
"""The refusal codes of temporary conditions, as opposed to limits set by the node's owner."""


class CheckDue(Timer, frozen=True):
    """A timer for reconciling the services that this node masters.

    It is stale unless `epoch` is the latest.
    """

    epoch: int


class Hearing:
    """Tracks the master's last contact with each executor, from heartbeats if possible and otherwise from
    messages.

    A node is suspect, meaning neither healthy nor offline, after `spare_after_s` of silence. Without
    heartbeats, it must have missed two supervision intervals; if it has never responded to this master, the
    time counts from the first unanswered query.
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._heard_s: dict[NodeId, float] = {}
        self._asked_s: dict[NodeId, float] = {}

    def heard(self, node: NodeId, now: Instant) -> None:
        """Record that a message arrived from the node's executor."""
        self._heard_s[node] = now.boot_s
        self._asked_s.pop(node, None)

    def asked(self, node: NodeId, at_s: float) -> None:
        """Record that the node's executor was queried at `at_s` (boot clock), if it has never responded."""
        if node not in self._heard_s:
            self._asked_s.setdefault(node, at_s)

    def forget(self, node: NodeId) -> None:
        """Drop the contact times of a node that went offline."""
        self._heard_s.pop(node, None)
        self._asked_s.pop(node, None)

    def clear(self) -> None:
        self._heard_s.clear()
        self._asked_s.clear()

    def doubtful_at_s(self, node: NodeId, now: Instant) -> float:
        """Return the boot clock time at which the node becomes, or became, suspect if no message arrives."""
        if node == self._setting.me:
            return inf
        config = self._setting.config
        beat_s = self._setting.presence.heard_age_s(node, now.boot_s)
        last_s = self._heard_s.get(node, -inf)
        if beat_s is not None:
            return max(last_s, now.boot_s - beat_s) + config.supervision.spare_after_s
        entry = self._setting.presence.entry(node)
        if entry is not None and entry.phase is PresencePhase.SUSPECTED:
            return now.boot_s
        if last_s > -inf:
            return last_s + 2 * config.election.mastership_interval_s + config.supervision.offer_timeout_s
        return self._asked_s.get(node, now.boot_s) + config.supervision.spare_after_s

    def is_doubtful(self, node: NodeId, now: Instant) -> bool:
        """Return whether the node has been silent for too long to count as healthy."""
        return self.doubtful_at_s(node, now) <= now.boot_s


class Learned(msgspec.Struct, frozen=True):
    """The result of handling an executor's message.

    `touched` is true if replicas must be reconciled. `ballots` holds the (service, ballot) pairs that the
    executor follows, which may outrank this node's ballots.
    """

    touched: bool = False
    obeyed: tuple[tuple[ServiceId, Ballot], ...] = ()


class SeatsView(Protocol):
    """What a master needs to know to place a service with a volume (see `core/volumes/status.py`).

    `rank_nodes` returns None while the volume replicas are being queried.
    """

    def warmest(self, service: Service, now: Instant) -> list[NodeId] | None: ...


class Supervisor:
    """Maintains the desired number of replicas for all services that this node masters."""

    def __init__(self, setting: Setting, masteries: Masteries, seats: SeatsView) -> None:
        self._seats = seats
        self._setting = setting
        self._config = setting.config.supervision
        self._mine = masteries.mine
        self.hearing = Hearing(setting)
        self._capacities: dict[NodeId, Capacity] = {}
        self._told: dict[NodeId, bytes] = {}
        self._asked_s: dict[NodeId, float] = {}
        self._alarm = Alarm(setting.outbox, CheckDue)

    def took_over(self, mastery: Mastery, now: Instant) -> None:
        """Seed a new master's inventory from the previous master's state and the election's survey."""
        began_s = mastery.survey.began_s if mastery.survey is not None else now.boot_s
        mastery.short_since_s = began_s
        for replica in mastery.knowledge.replicas if mastery.knowledge is not None else ():
            if self._setting.may_run(replica.node, mastery.service) and mastery.known is not None:
                self.hearing.asked(replica.node, began_s)
                self._put(mastery, replica, mastery.known.ballot, now)
        for node, entry in mastery.survey.entries.items() if mastery.survey is not None else ():
            self._adopt(mastery, node, entry, now)

    def presence_changed(self, appeared: Sequence[NodeId], gone: Sequence[NodeId], now: Instant) -> None:
        """Query the executors that came online, and drop the cached state of nodes that went offline."""
        for node in gone:
            self.hearing.forget(node)
            self._capacities.pop(node, None)
            self._told.pop(node, None)
        for mastery in self._mine.values():
            mastery.preseed_s = now.boot_s
            service = self._setting.catalogue.service(mastery.service)
            secrets = service.secrets if service is not None else ()
            if any(key.node in appeared for secret in secrets for key in secret.keys):
                # A key holder has come online, so executors that refused for lack of keys can be retried at
                # once.
                mastery.refusals.clear()
        for node in appeared:
            entry = self._setting.presence.entry(node)
            if entry is not None and entry.announcement.contribution.carries(AgentKind.EXECUTOR):
                self._ask(node, list(self._mine), now)

    def clear(self) -> None:
        """Drop all soft state about executors, as after a sleep."""
        self.hearing.clear()
        self._capacities.clear()
        self._told.clear()
        self._asked_s.clear()
        self._alarm.clear()

    # Evaluation.

    def due(self, timer: CheckDue, now: Instant) -> None:
        """Reconcile all mastered services, unless the timer is stale."""
        if self._alarm.rang(timer.epoch):
            self.evaluate_all(now)

    def evaluate_all(self, now: Instant, *, looks: bool = False) -> None:
        """Reconcile every mastered service, starting with those that have the fewest ready replicas.

        Args:
            check_presence: Drop the replicas on offline nodes even if `ElectionConfig.on_events` is false.
        """
        mine = self._mine
        if looks or self._setting.config.election.on_events:
            for mastery in mine.values():
                self._forget_gone(mastery)
        for service in sorted(mine, key=lambda service: (mine[service].running(), service)):
            self._evaluate(mine[service], now)
        if mine:
            self._alarm.set(self._next_check_s(now), now)

    def _evaluate(self, mastery: Mastery, now: Instant) -> None:
        service = self._setting.catalogue.service(mastery.service)
        if service is None or not service.active:
            return
        if service.replicas < mastery.wanted:
            mastery.trim_now = True
        mastery.wanted = service.replicas
        if mastery.phase is Phase.INVENTORY and not self._inventory_done(mastery, now):
            return
        self._expire(mastery, now)
        if service.lacking:
            # Start nothing, but keep existing replicas running. Notify users once.
            text = lacking_text(service)
            if text not in mastery.history:
                self._note(mastery, text)
                self._setting.outbox.notify("missing_secrets", text, service=mastery.service)
            return
        decision = self._decide(mastery, service, now)
        # Querying the volume replicas also makes two primaries discover each other.
        in_question = service.specification.keeps and (decision.starts or len(mastery.replicas) > 1)
        if in_question and self._seats.warmest(service, now) is None:
            return
        self._stop_some(mastery, decision, now)
        spares = decision.spares if decision.spares and self._spares_left(now) > 0 else 0
        started = 0
        for number in range(decision.starts + spares):
            if not self._start(mastery, service, number >= decision.starts, now):
                break
            started += 1
        self._follow_number(mastery, decision, started, now)
        self._preseed(mastery, service, decision, now)

    def _decide(self, mastery: Mastery, service: Service, now: Instant) -> Decision:
        replicas = tuple(self._judged(mastery, node, service, now) for node in mastery.replicas)
        free = hopeful = True
        if mastery.trim_now or any(item.outgoing for item in replicas):
            # Placement ranks and free executors matter only when replicas may be stopped.
            verdicts = self._verdicts(mastery, service, now)
            ranks = {verdict.node: place for place, verdict in enumerate(verdicts)}
            replicas = tuple(msgspec.structs.replace(item, rank=ranks.get(item.node, 0)) for item in replicas)
            free = any(v.fit and not self._blocked(mastery, v.node, now) for v in verdicts)
            hopeful = any(v.fit and self._is_hopeful(mastery, v.node, now) for v in verdicts)
        situation = Situation(
            wanted=mastery.wanted,
            replicas=replicas,
            offers=len(mastery.offers),
            free=free,
            hopeful=hopeful,
            may_spare=any(item.doubtful for item in replicas) and self._may_spare(now),
            trim_now=mastery.trim_now,
            short_for_long=now.boot_s - (mastery.short_since_s or now.boot_s) >= self._config.trim_after_s,
            keeps=service.specification.keeps is not None,
        )
        decision = decide(situation)
        if not decision.surplus:
            mastery.surplus_since_s = None
            staying = sum(1 for one in mastery.replicas.values() if one.ordered_s is None)
            mastery.trim_now = mastery.trim_now and staying + len(mastery.offers) > mastery.wanted
            return decision
        if mastery.surplus_since_s is None:
            mastery.surplus_since_s = now.boot_s
        stable_s = now.boot_s - mastery.surplus_since_s
        if stable_s >= self._config.trim_after_s and not situation.trim_now:
            mastery.trim_now = True
            return self._decide(mastery, service, now)
        return decision

    def _judged(self, mastery: Mastery, node: NodeId, service: Service, now: Instant) -> Judged:
        """Return the replica on `node` in the form that `plan_replicas` takes."""
        reported, entry = mastery.replicas[node], self._setting.presence.entry(node)
        phase = reported.replica.phase
        leaving = entry is not None and entry.announcement.contribution.draining
        return Judged(
            node=node,
            ready=phase in SERVING,
            serving=phase in SERVING,
            acknowledged=reported.ballot == mastery.ballot,
            doubtful=self.hearing.is_doubtful(node, now),
            ordered=reported.ordered_s is not None or phase is ReplicaPhase.STOPPING,
            old=reported.replica.version != service.specification.version,
            leaving=leaving or phase is ReplicaPhase.DRAINING,
            ill=now.boot_s - reported.phase_since_s >= self._patience_s(reported.replica),
            launched=phase is not ReplicaPhase.PREPARING,
        )

    def _patience_s(self, replica: Replica) -> float:
        """Return how many seconds the replica may stay in its current phase before it is replaced."""
        phase = replica.phase
        if phase is ReplicaPhase.STARTING and (service := self._setting.catalogue.service(replica.service)):
            needed_s = service.specification.start_s(service.specification.object_bytes)
            return max(self._config.launch_timeout_s, min(needed_s, self._config.preparing_timeout_s))
        patience_s = {
            ReplicaPhase.UNHEALTHY: self._config.unhealthy_patience_s,
            ReplicaPhase.STARTING: self._config.launch_timeout_s,
            ReplicaPhase.PREPARING: self._config.preparing_timeout_s,
        }
        return patience_s.get(phase, inf)

    def _blocked(self, mastery: Mastery, node: NodeId, now: Instant) -> str:
        """Return why a fit node gets no offer now, or "" if it may get one."""
        refused = mastery.refusals.get(node)
        if node in mastery.replicas:
            return "runs"
        if node in mastery.offers:
            return "offered"
        if refused is not None and now.boot_s < refused.retry_s:
            return "refused"
        if node not in self._capacities:
            self._ask(node, [mastery.service], now)
            return "unheard"
        if self._starting_at(node) >= self._config.starts_at_once:
            return "busy"
        heard_age_s = self._setting.presence.heard_age_s(node, now.boot_s)
        return "doubtful" if heard_age_s is not None and self.hearing.is_doubtful(node, now) else ""

    def _is_hopeful(self, mastery: Mastery, node: NodeId, now: Instant) -> bool:
        """Return whether a blocked node may accept an offer soon, so that no replica has to stop to make
        room.
        """
        blocked = self._blocked(mastery, node, now)
        if blocked != "refused":
            return blocked in ("unheard", "busy")
        return mastery.refusals[node].code in PASSING

    def _starting_at(self, node: NodeId) -> int:
        count = 0
        for mastery in self._mine.values():
            reported = mastery.replicas.get(node)
            starting = reported is not None and reported.replica.phase in UNREADY
            count += starting or node in mastery.offers
        return count

    def _may_spare(self, now: Instant) -> bool:
        presence = self._setting.presence
        many_late = presence.suspects_share(now.boot_s) > self._config.suspects_share_max
        return not many_late and not presence.loop_was_late(now.boot_s)

    def _spares_left(self, now: Instant) -> int:
        """Return how many more spare replicas this master may start.

        The limit is a fraction of all replicas that it masters, but at least the number on any one suspect
        node.
        """
        wanted = spares = 0
        doubtful: dict[NodeId, int] = {}
        for mastery in self._mine.values():
            wanted += mastery.wanted
            spares += sum(1 for offer in mastery.offers.values() if offer.spare)
            for node, reported in mastery.replicas.items():
                spares += reported.spare
                if self.hearing.is_doubtful(node, now):
                    doubtful[node] = doubtful.get(node, 0) + 1
        return max(int(wanted * self._config.spares_share), *doubtful.values(), 1) - spares

    def _next_check_s(self, now: Instant) -> float:
        """Return the boot clock time of the next timeout or periodic check."""
        moments: list[float] = []
        for mastery in self._mine.values():
            if mastery.phase is Phase.INVENTORY:
                moments.append(self._inventory_until_s(mastery))
            if mastery.surplus_since_s is not None:
                moments.append(mastery.surplus_since_s + self._config.trim_after_s)
            moments.extend(offer.due_s for offer in mastery.offers.values())
            moments.extend(refused.retry_s for refused in mastery.refusals.values())
            for node, reported in mastery.replicas.items():
                moments.append(reported.phase_since_s + self._patience_s(reported.replica))
                moments.append(self.hearing.doubtful_at_s(node, now))
                moments.append(reported.resend_s)
        ahead = [at_s for at_s in moments if at_s > now.boot_s]
        at_s = min([now.boot_s + self._config.check_interval_s, *ahead])
        return max(at_s, now.boot_s + self._config.check_soonest_s)

    # Inventory.

    def _inventory_until_s(self, mastery: Mastery) -> float:
        survey = mastery.survey
        if survey is None:
            return -inf
        just_activated = survey.vacancy.kind is VacancyKind.ACTIVATED
        return survey.began_s + (
            self._setting.config.election.witness_s if just_activated else self._config.inventory_s
        )

    def _inventory_done(self, mastery: Mastery, now: Instant) -> bool:
        survey = mastery.survey
        if not (survey is None or survey.is_complete() or now.boot_s >= self._inventory_until_s(mastery)):
            return False
        mastery.phase, mastery.survey = Phase.ACTING, None
        running = mastery.running()
        self._note(mastery, f"took over with {running} running")
        text = f"masters the service by term {mastery.ballot.term}, {running} replicas run"
        self._setting.outbox.notify("took_over", text, service=mastery.service, node=self._setting.me)
        return True

    def _adopt(self, mastery: Mastery, node: NodeId, entry: InventoryEntry, now: Instant) -> None:
        mastery.holders[node] = entry.holds
        self.hearing.heard(node, now)
        if entry.replica is None:
            reported = mastery.replicas.get(node)
            # The response may predate an offer, so trust a replica that was reported under the current
            # ballot.
            if reported is not None and reported.ballot != mastery.ballot:
                del mastery.replicas[node]
        elif (entry.replica.service, entry.replica.node) == (entry.service, node):
            self._put(mastery, entry.replica, min(entry.ballot, mastery.ballot), now)
            mastery.offers.pop(node, None)

    def _put(self, mastery: Mastery, replica: Replica, ballot: Ballot, now: Instant) -> None:
        """Add or update a reported replica."""
        reported = mastery.replicas.get(replica.node)
        if reported is None or reported.replica.id != replica.id:
            mastery.replicas[replica.node] = Reported(replica, ballot, now.boot_s)
            return
        if reported.replica.phase is not replica.phase:
            reported.phase_since_s = now.boot_s
        reported.replica, reported.ballot = replica, ballot

    def _forget_gone(self, mastery: Mastery) -> None:
        def present(node: NodeId) -> bool:
            return self._setting.may_run(node, mastery.service)

        for node in [node for node in mastery.replicas if not present(node)]:
            del mastery.replicas[node]
            here = self._setting.presence.is_present(node)
            self._note(
                mastery, f"{self._setting.name(node)} {'may not run it any more' if here else 'is absent'}"
            )
        for pending in (mastery.offers, mastery.refusals, mastery.holders, mastery.preseeded):
            for node in [node for node in pending if not present(node)]:
                del pending[node]

    def _ask(self, node: NodeId, services: Sequence[ServiceId], now: Instant) -> None:
        """Query an executor's inventory, at most once per `offer_timeout_s`."""
        if now.boot_s - self._asked_s.get(node, -inf) < self._config.offer_timeout_s or not services:
            return
        self._asked_s[node] = now.boot_s
        self.hearing.asked(node, now.boot_s)
        step = self._config.services_per_inventory_max
        for first in range(0, len(services), step):
            chosen = tuple(services[first : first + step])
            self._send(node, InventoryQuery(chosen))

    def inquire(self, service: ServiceId, nodes: Sequence[NodeId], now: Instant) -> None:
        """Query the executors that a former master named, unless their replicas are already known."""
        mastery = self._mine.get(service)
        executors = self._setting.executors_for(service)
        if mastery is None:
            return
        for node in dict.fromkeys(nodes[: len(executors)]):
            if node in executors and node not in mastery.replicas:
                self._send(node, InventoryQuery((service,)))

    # Orders.

    def _start(self, mastery: Mastery, service: Service, spare: bool, now: Instant) -> bool:
        """Offer a replica to one of the best executors, and return False if none is available."""
        verdicts = self._verdicts(mastery, service, now)
        available = [v for v in verdicts if v.fit and not self._blocked(mastery, v.node, now)]
        if service.specification.keeps is not None:
            available = self._warm_first(mastery, service, verdicts, available, now)
        chosen = choose(available, self._setting.rng, self._config.best_choices)
        if chosen is None:
            return False
        node, due_s = chosen.node, now.boot_s + self._config.offer_timeout_s
        holders = [one for one in mastery.replicas if one != node]
        holders += [one for one, holds in mastery.holders.items() if holds and one not in holders]
        given = tuple(holders[: self._config.holders_max])
        offer, version = self._setting.outbox.new_id(), service.specification.version
        mastery.offers[node] = PendingOffer(offer, version, due_s, given, spare=spare)
        self.hearing.asked(node, now.boot_s)
        self._send_offer(mastery, node, now)
        if spare:
            text = (
                f"a replica was not heard for {self._config.spare_after_s:.0f} s: "
                f"one more is offered to {self._setting.name(node)}"
            )
            self._setting.outbox.notify("spare_started", text, service=mastery.service, node=node)
        return True

    def _warm_first(
        self,
        mastery: Mastery,
        service: Service,
        verdicts: list[Verdict],
        available: list[Verdict],
        now: Instant,
    ) -> list[Verdict]:
        """Return the available node with the most recent volume replica.

        Nodes that would have to copy the volume are returned only if no node with a volume replica may become
        free.
        """
        fit = {verdict.node: verdict for verdict in verdicts if verdict.fit}
        seats = [fit[node] for node in self._seats.warmest(service, now) or () if node in fit]
        free = [verdict for verdict in seats if verdict in available]
        if free or any(self._is_hopeful(mastery, verdict.node, now) for verdict in seats):
            return free[:1]
        return available

    def _stop_some(self, mastery: Mastery, decision: Decision, now: Instant) -> None:
        for node in decision.stops:
            self._stop(mastery, node, "replaced", now)
        for node in decision.trims:
            self._stop(mastery, node, "one more than wanted", now)
            text = f"a replica more than the {mastery.wanted} wanted stops on {self._setting.name(node)}"
            self._setting.outbox.notify("trimmed", text, service=mastery.service, node=node)

    def _stop(self, mastery: Mastery, node: NodeId, why: str, now: Instant) -> None:
        """Order the replica on `node` to drain and stop."""
        reported = mastery.replicas[node]
        reported.ordered_s, reported.why = now.boot_s, why
        self._note(mastery, f"stops on {self._setting.name(node)}: {why}")
        self._send_stop(mastery, node, now)

    def _expire(self, mastery: Mastery, now: Instant) -> None:
        """Time out unanswered offers, and repeat stop orders that had no effect."""
        for node, pending in list(mastery.offers.items()):
            if now.boot_s >= pending.due_s:
                del mastery.offers[node]
                retry_s = now.boot_s + self._config.no_answer_retry_s
                mastery.refusals[node] = Refused("no_answer", "did not answer", retry_s)
        for node, reported in mastery.replicas.items():
            if reported.ordered_s is not None and now.boot_s >= reported.resend_s:
                self._send_stop(mastery, node, now)

    def _follow_number(self, mastery: Mastery, decision: Decision, started: int, now: Instant) -> None:
        """Publish an event when replicas are missing, and when the desired number is restored."""
        outbox, short_s = self._setting.outbox, mastery.short_since_s
        if not decision.missing:
            mastery.told_missing = 0
            if short_s is not None:
                mastery.short_since_s = None
                wanted = mastery.wanted
                text = f"{wanted} of {wanted} replicas run, after {now.boot_s - short_s:.1f} s"
                self._note(mastery, text)
                outbox.notify("repaired", text, service=mastery.service)
            for reported in mastery.replicas.values():
                reported.spare = reported.spare and decision.surplus > 0
            return
        if short_s is None:
            mastery.short_since_s = now.boot_s
        lacking = decision.starts - started
        if lacking > 0:
            self._refresh_capacities(mastery, now)
        if lacking > 0 and not mastery.offers and mastery.told_missing != lacking:
            mastery.told_missing = lacking
            text = f"{lacking} of {mastery.wanted} replicas are missing: no willing executor is free"
            self._note(mastery, text)
            outbox.notify("missing_replicas", text, service=mastery.service)

    def _refresh_capacities(self, mastery: Mastery, now: Instant) -> None:
        """Query executors for their capacity again, because none could take a replica by the cached
        values.
        """
        for node in self._setting.executors_for(mastery.service):
            if node in mastery.replicas or node in mastery.offers:
                continue
            if now.boot_s - self._asked_s.get(node, -inf) >= self._config.capacity_refresh_s:
                self._ask(node, [mastery.service], now)

    def _preseed(self, mastery: Mastery, service: Service, decision: Decision, now: Instant) -> None:
        """While the service is healthy, tell the most likely next executor to fetch its object in advance."""
        if decision.missing or decision.starts or mastery.offers:
            mastery.preseed_s = now.boot_s
            return
        if now.boot_s < mastery.preseed_s:
            return
        mastery.preseed_s = now.boot_s + self._config.preseed_interval_s
        for verdict in self._verdicts(mastery, service, now):
            node = verdict.node
            if not verdict.fit or self._blocked(mastery, node, now):
                continue
            version = service.specification.version
            if not mastery.holders.get(node) and mastery.preseeded.get(node) != version:
                mastery.preseeded[node] = version
                holders = tuple(list(mastery.replicas)[: self._config.holders_max])
                self._send(node, Preseed(mastery.service, version, holders))
            return

    # Responses from executors.

    def inventory_answered(self, peer: NodeId, answer: InventoryAnswer, now: Instant) -> Learned:
        """Record an executor's capacity and its replicas of the services that this node masters."""
        self._heard(peer, answer.capacity, now)
        obeyed = []
        for entry in answer.entries if answer.ready else ():
            mastery = self._mine.get(entry.service)
            if mastery is not None and self._setting.entrusted(entry.service, peer):
                self._adopt(mastery, peer, entry, now)
                obeyed.append((entry.service, entry.ballot))
        return Learned(bool(obeyed), tuple(obeyed))

    def offer_answered(self, peer: NodeId, answer: OfferAnswer, now: Instant) -> Learned:
        """Record that an executor accepted or refused an offer."""
        self._heard(peer, answer.capacity, now)
        mastery = self._mine.get(answer.service)
        pending = mastery.offers.get(peer) if mastery is not None else None
        if mastery is None or pending is None or pending.offer != answer.offer:
            return Learned()
        if answer.code == "echo" and pending.repeats < REPEATS_MAX:
            pending.repeats += 1
            self._send_offer(mastery, peer, now)
            return Learned()
        del mastery.offers[peer]
        if answer.accepted:
            self._note(mastery, f"{self._setting.name(peer)} accepted a {'spare ' * pending.spare}replica")
            mastery.refusals.pop(peer, None)
            if peer not in mastery.replicas:
                phase = ReplicaPhase.PREPARING
                replica = Replica(answer.replica, answer.service, peer, pending.version, phase)
                mastery.replicas[peer] = Reported(replica, answer.ballot, now.boot_s, spare=pending.spare)
            return Learned(True)
        mastery.refusals[peer] = Refused(answer.code, answer.reason, now.boot_s + answer.retry_s)
        return self._refused(answer, mastery)

    def stop_answered(self, peer: NodeId, answer: StopAnswer, now: Instant) -> Learned:
        """Record that an executor accepted or refused a stop order."""
        self.hearing.heard(peer, now)
        mastery = self._mine.get(answer.service)
        reported = mastery.replicas.get(peer) if mastery is not None else None
        if mastery is None or reported is None or reported.replica.id != answer.replica:
            return Learned()
        if answer.code == "echo" and reported.ordered_s is not None:
            self._send_stop(mastery, peer, now)
        elif answer.code == "unknown_replica":
            del mastery.replicas[peer]
        return self._refused(answer, mastery)

    def _refused(self, answer: OfferAnswer | StopAnswer, mastery: Mastery) -> Learned:
        if answer.code == "lower_ballot" and answer.ballot > mastery.ballot:
            return Learned(False, ((answer.service, answer.ballot),))
        return Learned(True)

    def reported(self, peer: NodeId, report: ReplicaReport, now: Instant) -> Learned:
        """Update the known replicas and capacity of an executor from its report."""
        self._heard(peer, report.capacity, now)
        obeyed = [(entry.service, entry.ballot) for entry in report.refused]
        obeyed += [(entry.replica.service, entry.ballot) for entry in report.entries]
        shared = self._shared().get(peer, [])
        if report.unknown:
            self._told.pop(peer, None)
            if shared:
                self._send_supervision(peer, shared, now)
        touched = not report.unchanged and self._reconcile(peer, report, shared, now)
        return Learned(touched, tuple(one for one in obeyed if self._setting.entrusted(one[0], peer)))

    def _reconcile(
        self, peer: NodeId, report: ReplicaReport, shared: list[SupervisionEntry], now: Instant
    ) -> bool:
        """Make the known replicas on the executor match its report, and return whether any service was
        affected.
        """
        listed: dict[ServiceId, None] = {}
        touched = False
        for entry in report.entries:
            mastery = self._mine.get(entry.replica.service)
            if mastery is None or entry.replica.node != peer:
                continue
            if not self._setting.entrusted(mastery.service, peer):
                continue
            touched = True
            if entry.replica.phase is ReplicaPhase.FAILED:
                self._failed(mastery, peer, entry.replica, now)
                continue
            listed[mastery.service] = None
            mastery.offers.pop(peer, None)
            self._put(mastery, entry.replica, entry.ballot, now)
        covers = report.covers == digest_of(shared)
        for mastery in self._mine.values():
            reported = mastery.replicas.get(peer)
            if reported is None or mastery.service in listed:
                continue
            if covers or reported.ballot.node == self._setting.me:
                del mastery.replicas[peer]
                touched = True
                if reported.ordered_s is None:
                    self._note(mastery, f"gone from {self._setting.name(peer)}")
        return touched

    def _failed(self, mastery: Mastery, peer: NodeId, replica: Replica, now: Instant) -> None:
        reported = mastery.replicas.get(peer)
        if reported is not None and reported.replica.id == replica.id:
            del mastery.replicas[peer]
        mastery.failed.pop(peer, None)
        mastery.failed = dict([*mastery.failed.items(), (peer, (replica, now.boot_s))][-FAILURES_MAX:])
        detail = replica.detail or "failed"
        self._note(mastery, f"failed on {self._setting.name(peer)}: {detail}")
        mastery.refusals[peer] = Refused("failed", detail, now.boot_s + FAILED_RETRY_S)

    def _heard(self, peer: NodeId, capacity: Capacity, now: Instant) -> None:
        self.hearing.heard(peer, now)
        self._capacities[peer] = capacity

    # Messages to executors.

    def flush(self, now: Instant) -> None:
        """Send a supervision request to each executor whose list of supervised services has changed."""
        for node, entries in self._shared().items():
            if self._told.get(node) != digest_of(entries):
                self._send_supervision(node, entries, now)

    def interval(self, now: Instant) -> None:
        """Send the periodic supervision request to each executor with a replica of a mastered service."""
        shared = self._shared()
        for node in [node for node in self._told if node not in shared]:
            del self._told[node]
        for node, entries in shared.items():
            self._send_supervision(node, entries, now)

    def probe(self, node: NodeId, now: Instant) -> None:
        """Request a report from one executor now, because a user agent could not reach a replica there."""
        entries = self._shared().get(node)
        if entries is not None:
            self._send_supervision(node, entries, now)

    def _shared(self) -> dict[NodeId, list[SupervisionEntry]]:
        """Return, for each executor, the mastered services that have a replica on it, sorted."""
        shared: dict[NodeId, list[SupervisionEntry]] = {}
        for service, mastery in sorted(self._mine.items()):
            for node in mastery.replicas:
                shared.setdefault(node, []).append(SupervisionEntry(service, mastery.ballot))
        return shared

    def _send_supervision(self, node: NodeId, entries: list[SupervisionEntry], now: Instant) -> None:
        told = digest_of(entries)
        carried = () if self._told.get(node) == told else tuple(entries)
        self._told[node] = told
        there = [self._mine[entry.service].replicas[node] for entry in entries]
        known = digest_of_reports([ReportEntry(one.replica, one.ballot) for one in there])
        self.hearing.asked(node, now.boot_s)
        self._send(node, Supervision(told, carried, known))

    def _send_offer(self, mastery: Mastery, node: NodeId, now: Instant) -> None:
        pending = mastery.offers[node]
        offer = Offer(
            mastery.service,
            mastery.ballot,
            pending.version,
            pending.offer,
            mastery.running(),
            pending.holders,
        )
        self._send(node, offer)

    def _send_stop(self, mastery: Mastery, node: NodeId, now: Instant) -> None:
        reported, drain_s = mastery.replicas[node], self._config.drain_s
        reported.resend_s = now.boot_s + self._config.order_retry_s + drain_s
        replica, why = reported.replica.id, reported.why
        self._send(node, StopOrder(mastery.service, replica, mastery.ballot, drain_s, why))

    def _send(self, node: NodeId, message: Message) -> None:
        self._setting.outbox.send(node, message)

    def _note(self, mastery: Mastery, text: str) -> None:
        mastery.history = [*mastery.history, text][-self._config.history_max :]

    def keys_asked(self, peer: NodeId, query: KeysQuery) -> None:
        """Order key holders to send keys to an executor that this master chose.

        Each attempt uses other holders.
        """
        mastery = self._mine.get(query.service)
        service = self._setting.catalogue.service(query.service)
        if mastery is None or service is None or peer not in mastery.placed():
            return
        could = [key.node for secret in service.secrets for key in secret.keys]
        could += [node for node, one in mastery.replicas.items() if one.replica.phase not in UNREADY]
        present = self._setting.presence.is_present
        holders = [node for node in dict.fromkeys(could) if node != peer and present(node)]
        if not holders:
            self._send(peer, KeysAnswer(query.service, b""))
        count = min(self._setting.config.secrets.holders_asked_max, len(holders))
        first = (query.attempt - 1) * count
        errand = KeysErrand(query.service, query.secrets, peer)
        for place in range(first, first + count):
            self._send(holders[place % len(holders)], errand)

    # Queries for user agents.

    def locations(self, mastery: Mastery, now: Instant) -> tuple[Location, ...]:
        """Return the replicas to which requests should be routed.

        These are the serving replicas on nodes that are not suspect. If there are none, any serving replicas
        are returned, and failing that, the unhealthy ones.
        """
        nodes = sorted(mastery.replicas)
        phases = {node: mastery.replicas[node].replica.phase for node in nodes}
        serving = [n for n in nodes if phases[n] in SERVING and mastery.replicas[n].ordered_s is None]
        sound = [node for node in serving if not self.hearing.is_doubtful(node, now)]
        unhealthy = [node for node in nodes if phases[node] is ReplicaPhase.UNHEALTHY]
        return tuple(mastery.location(node) for node in sound or serving or unhealthy)

    def verdicts(self, mastery: Mastery, now: Instant) -> list[Verdict]:
        """Return the current placement verdict for every executor, best first."""
        service = self._setting.catalogue.service(mastery.service)
        return self._verdicts(mastery, service, now) if service is not None else []

    def forecast(self, mastery: Mastery, dead: NodeId, now: Instant) -> Forecast | None:
        """Predict what would happen to the service if the node `dead` failed now, without side effects.

        Returns None until the inventory is done.
        """
        setting, service = self._setting, self._setting.catalogue.service(mastery.service)
        if service is None or mastery.phase is not Phase.ACTING:
            return None
        after = msgspec.structs.replace(
            mastery,
            replicas={node: one for node, one in mastery.replicas.items() if node != dead},
            offers={node: one for node, one in mastery.offers.items() if node != dead},
        )
        staying = tuple(one.node for one in self.locations(after, now))
        refusing = [node for node, one in mastery.refusals.items() if now.boot_s < one.retry_s]
        taken = dict.fromkeys((dead, *after.replicas, *after.offers, *refusing))
        # A spare is placed while the silent node still counts, and a replacement after it is gone. Either may
        # come first.
        takers = {
            verdict.node: share_taken(self._capacities.get(verdict.node), service.specification)
            for known in (mastery, after)
            for verdict in spreading_best(
                [v for v in self._verdicts(known, service, now) if v.node not in taken]
            )
        }
        if service.seats:
            # The replica goes to a node with a volume replica regardless of spread, and those nodes get the
            # keys of secrets in advance.
            fit = [v.node for v in self._verdicts(after, service, now) if v.fit and v.node not in taken]
            takers = {node: share_taken(self._capacities.get(node), service.specification) for node in fit}
        replicas = tuple(self._judged(after, node, service, now) for node in after.replicas)
        situation = Situation(
            after.wanted, replicas, len(after.offers), bool(takers), may_spare=False, trim_now=False
        )
        if not decide(situation).starts:
            return Forecast(staying)

        def remains(*nodes: NodeId) -> bool:
            return any(node != dead and setting.presence.is_present(node) for node in nodes)

        keepers = setting.repositories_for(service.specification.object)[: setting.config.copies.copies]
        holders = [node for node, holds in mastery.holders.items() if holds]
        if not remains(*staying, *keepers, *holders, *mastery.preseeded):
            return Forecast(staying, lacks="files")
        if not remains(*setting.dispatchers_for(service.id)):
            return Forecast(staying, lacks="master")
        if service.lacking or not all(
            service.seats or remains(*staying, *(key.node for key in one.keys)) for one in service.secrets
        ):
            return Forecast(staying, lacks="secrets")
        return Forecast(
            staying, tuple(takers.items())[: self._config.why_lines_max], "" if takers else "room"
        )

    def _verdicts(self, mastery: Mastery, service: Service, now: Instant) -> list[Verdict]:
        """Rank all executors for the service.

        This visits every online node, so a healthy service rarely calls it.
        """
        executors = self._setting.executors()
        if service.lacking:
            return [Verdict(node, False, 0.0, lacking_text(service)) for node in executors]
        repositories = self._setting.repositories_for(service.specification.object)
        keepers = dict.fromkeys(repositories[: self._setting.config.copies.copies])
        keeping = [node for node, reported in mastery.replicas.items() if reported.ordered_s is None]
        placed = [self._candidate(mastery, n, service, keepers, now) for n in [*keeping, *mastery.offers]]
        entrusted = self._setting.executors_for(service.id)
        candidates = [self._candidate(mastery, node, service, keepers, now) for node in entrusted]
        owner = self._setting.membership.member(service.owner)
        judged = judge(candidates, service.specification, owner.name if owner is not None else "", placed)
        return judged + [
            Verdict(node, False, 0.0, NOT_ENTRUSTED) for node in executors if node not in entrusted
        ]

    def _candidate(
        self, mastery: Mastery, node: NodeId, service: Service, keepers: Mapping[NodeId, None], now: Instant
    ) -> Candidate:
        entry = self._setting.presence.entry(node)
        if entry is None:
            raise AssertionError(
                "presence lists only nodes with an entry, and replicas of absent nodes are forgotten"
            )
        owner = self._setting.membership.owner_of(node)
        return Candidate(
            node=node,
            member=owner if owner is not None else service.owner,
            contribution=entry.announcement.contribution,
            environments=entry.announcement.environments,
            capacity=self._capacities.get(node),
            holds=mastery.holders.get(node, False) or node in keepers,
            present_s=now.boot_s - entry.since_s,
        )
