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
service. Replicas on offline or unreachable nodes are forgotten at once, and replicas on suspect nodes never
count as healthy. Every order carries the master's ballot. A replica report is accepted only from the node
that runs the replica, and an unlisted replica counts as gone only if the report covers its service.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Protocol

import msgspec

from colla.core.contract.codec import PeerMessage, Timer
from colla.core.contract.context import Context
from colla.core.contract.outbox import DeadlineTimer
from colla.core.contract.time import Instant
from colla.core.contract.views import PresencePhase
from colla.core.services.connectivity import count_missing_links
from colla.core.services.deadlines import start_deadline_s, stop_deadline_s
from colla.core.services.mastership import (
    SERVING,
    Mastership,
    MastershipPhase,
    MastershipTable,
    OfferRefusal,
    PendingOffer,
    ReportedReplica,
    VacancyKind,
)
from colla.core.services.messages import (
    FAILURES_MAX,
    NODE_NOT_ALLOWED,
    ExecutorCapacity,
    InventoryEntry,
    InventoryQuery,
    KeyDeliveryOrder,
    KeysQuery,
    KeysResponse,
    Offer,
    OfferResponse,
    PrefetchHint,
    ReplicaInventory,
    ReplicaReport,
    ReportEntry,
    StopOrder,
    StopResponse,
    SupervisionEntry,
    SupervisionRequest,
    digest_of,
    digest_of_reports,
)
from colla.core.services.outages import OutageObserver, describe_shortage, find_blocking_failure
from colla.core.services.placement import (
    ObservedReplica,
    PlacementCandidate,
    PlacementVerdict,
    ReconcileInput,
    ReconcilePlan,
    choose_executor,
    plan_replicas,
    rank_candidates,
    unfit_reason,
)
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ServiceId
from colla.model.location import Ballot, Replica, ReplicaLocation, ReplicaPhase
from colla.model.service import Service, held_back_message, unset_secrets_message

UNREADY = (ReplicaPhase.PREPARING, ReplicaPhase.STARTING)
REPEATS_MAX = 3
ROUTINE_WAIT_S = 15.0
"""The seconds for which the ordinary steps of a deploy do not count as missing replicas."""
FAILED_RETRY_S = 1.0
"""The seconds after which a node whose replica failed gets another offer.

Its executor then reports any remaining backoff.
"""
TRANSIENT_REFUSALS = (
    "failed",
    "backing_off",
    "no_answer",
    "not_ready",
    "unknown_service",
    "old_version",
    "already_here",
)
"""The refusal codes of temporary conditions, as opposed to limits set by the node's owner."""


class ReconcileDue(Timer, frozen=True):
    """A timer for checking whether replicas of the services that this node schedules must start or stop.

    `epoch` numbers the settings of this timer, and all but the latest are ignored.
    """

    epoch: int


class LastContact:
    """Tracks when this scheduler last heard from each node that runs replicas, to notice silent nodes early.

    A node is suspect, meaning neither healthy nor offline, after `spare_after_s` of silence. If it sends no
    heartbeats, it must have missed two periodic status requests; if it has never responded, the time counts
    from the first unanswered query.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._contact_s: dict[NodeId, float] = {}
        self._queried_s: dict[NodeId, float] = {}

    def record_contact(self, node: NodeId, now: Instant) -> None:
        """Record that the node has just sent a message about its replicas, so that it does not count as
        silent.
        """
        self._contact_s[node] = now.boot_s
        self._queried_s.pop(node, None)

    def record_query(self, node: NodeId, at_s: float) -> None:
        """Start counting a node's silence from `at_s` (boot clock), when this scheduler first queried it.

        This does nothing if the node has responded or been queried before.
        """
        if node not in self._contact_s:
            self._queried_s.setdefault(node, at_s)

    def forget(self, node: NodeId) -> None:
        """Drop the contact times of a node that went offline."""
        self._contact_s.pop(node, None)
        self._queried_s.pop(node, None)

    def clear(self) -> None:
        self._contact_s.clear()
        self._queried_s.clear()

    def suspect_at_s(self, node: NodeId, now: Instant) -> float:
        """Return the boot clock time from which the node has been silent for too long to count as healthy.

        This assumes that no further message arrives. The time may be in the past, and is infinity for this
        node itself.
        """
        if node == self._context.me:
            return inf
        config = self._context.config
        heartbeat_age_s = self._context.presence.last_contact_age_s(node, now.boot_s)
        last_s = self._contact_s.get(node, -inf)
        if heartbeat_age_s is not None:
            return max(last_s, now.boot_s - heartbeat_age_s) + config.supervision.spare_after_s
        entry = self._context.presence.entry(node)
        if entry is not None and entry.phase is PresencePhase.SUSPECTED:
            return now.boot_s
        if last_s > -inf:
            return last_s + 2 * config.election.mastership_interval_s + config.supervision.offer_timeout_s
        return self._queried_s.get(node, now.boot_s) + config.supervision.spare_after_s

    def is_suspect(self, node: NodeId, now: Instant) -> bool:
        """Return whether the node has been silent for too long to count as healthy."""
        return self.suspect_at_s(node, now) <= now.boot_s


class ExecutorUpdate(msgspec.Struct, frozen=True):
    """What the scheduler must still do after it has handled a message from a node that runs replicas.

    `touched` is true if it must check again which replicas to start or stop. `ballots` holds the (service,
    fencing token) pairs that the node obeys; a token higher than the scheduler's own reveals a rival.
    """

    touched: bool = False
    ballots: tuple[tuple[ServiceId, Ballot], ...] = ()


class VolumeView(Protocol):
    """The interface through which a scheduler finds the best nodes for a service with a volume.

    `rank_nodes` returns the nodes that store the volume, best first, or None while they are still being
    queried. `resumable_nodes` returns the draining nodes that would restart the program. See
    `core/volumes/status.py`.
    """

    def rank_nodes(self, service: Service, now: Instant) -> list[NodeId] | None: ...
    def resumable_nodes(self, service: Service, now: Instant) -> list[NodeId]: ...


class ReplicaSupervisor:
    """The control loop that keeps the desired number of replicas of each service that this node schedules.

    It chooses nodes, asks them to start or stop replicas, and tracks their reports.
    """

    def __init__(self, context: Context, masterships: MastershipTable, volumes: VolumeView) -> None:
        self._volumes = volumes
        self._context = context
        self._config = context.config.supervision
        self._mine = masterships.mine
        self.last_contact = LastContact(context)
        self._outages = OutageObserver(context, self.last_contact.suspect_at_s, self._explain_shortage)
        self._capacities: dict[NodeId, ExecutorCapacity] = {}
        self._sent_digests: dict[NodeId, bytes] = {}
        self._queried_s: dict[NodeId, float] = {}
        self._timer = DeadlineTimer(context.outbox, ReconcileDue)

    def on_became_master(self, mastership: Mastership, now: Instant) -> None:
        """Fill in the known replicas of a service after this node has been elected as its scheduler.

        The sources are the state that the previous scheduler copied to this node, if any, and the answers
        that nodes gave during the election.
        """
        began_s = mastership.survey.began_s if mastership.survey is not None else now.boot_s
        mastership.short_since_s = began_s
        service = self._context.catalog.service(mastership.service)
        is_new = mastership.survey is not None and mastership.survey.vacancy.kind is VacancyKind.ACTIVATED
        mastership.reached, mastership.needs_repair = 0 if is_new or not service else service.replicas, False
        self._outages.begin(mastership, now)
        for replica in mastership.master_state.replicas if mastership.master_state is not None else ():
            if (
                self._context.may_run(replica.node, mastership.service)
                and mastership.known_master is not None
            ):
                self.last_contact.record_query(replica.node, began_s)
                self._record_replica(mastership, replica, mastership.known_master.ballot, now)
        for node, entry in mastership.survey.entries.items() if mastership.survey is not None else ():
            self._adopt(mastership, node, entry, now)

    def on_presence_changed(self, appeared: Sequence[NodeId], gone: Sequence[NodeId], now: Instant) -> None:
        """Ask the nodes in `appeared` which replicas they run, and drop cached data about the nodes in
        `gone`.

        If a node that can decrypt a service's secrets has appeared, the nodes that refused that service may
        be asked again at once.
        """
        for node in gone:
            self.last_contact.forget(node)
            self._capacities.pop(node, None)
            self._sent_digests.pop(node, None)
        for mastership in self._mine.values():
            mastership.next_prefetch_s = now.boot_s
            service = self._context.catalog.service(mastership.service)
            secrets = service.secrets if service is not None else ()
            if any(key.node in appeared for secret in secrets for key in secret.keys):
                # A key holder has come online, so executors that refused for lack of keys can be retried at
                # once.
                mastership.refusals.clear()
        for node in appeared:
            entry = self._context.presence.entry(node)
            if entry is not None and entry.announcement.contribution.has_agent(AgentKind.EXECUTOR):
                self._query_inventory(node, list(self._mine), now)

    def clear(self) -> None:
        """Forget the capacities, contact times and sent messages of all nodes, and cancel the next check.

        This is done when this node stops scheduling, as after a sleep.
        """
        self.last_contact.clear()
        self._capacities.clear()
        self._sent_digests.clear()
        self._queried_s.clear()
        self._timer.clear()

    # Evaluation.

    def on_timer(self, timer: ReconcileDue, now: Instant) -> None:
        """Start or stop replicas as needed for all services that this node schedules.

        The timer is ignored if it has been set again since.
        """
        if self._timer.consume(timer.epoch):
            self.evaluate_all(now)

    def evaluate_all(self, now: Instant, *, check_presence: bool = False) -> None:
        """Start or stop replicas so that each service that this node schedules reaches its desired state.

        The services with the fewest ready replicas go first. This also sets the timer for the next check.

        Args:
            check_presence: Forget the replicas on offline nodes even if `ElectionConfig.on_events` is false.
        """
        mine = self._mine
        if check_presence or self._context.config.election.on_events:
            for mastership in mine.values():
                self._forget_gone(mastership)
        for service in sorted(mine, key=lambda service: (mine[service].ready_count(), service)):
            self._evaluate(mine[service], now)
        if mine:
            self._timer.set(self._next_check_s(now), now)

    def _evaluate(self, mastership: Mastership, now: Instant) -> None:
        service = self._context.catalog.service(mastership.service)
        if service is None or not service.active:
            return
        if service.replicas < mastership.wanted:
            mastership.trim_now = True
        mastership.wanted = service.replicas
        if mastership.phase is MastershipPhase.INVENTORY and not self._inventory_done(mastership, now):
            return
        self._outages.observe(mastership, now)
        self._expire(mastership, now)
        if service.unset_secrets:
            # Start nothing, but keep existing replicas running. Notify users once.
            text = unset_secrets_message(service)
            if text not in mastership.history:
                self._add_history(mastership, text)
                self._context.outbox.notify("missing_secrets", text, service=mastership.service)
            return
        if service.is_held_back:
            # The earlier version keeps running until the new one has passed its release phase.
            if (text := held_back_message(service)) not in mastership.history[-1:]:
                self._add_history(mastership, text)
            return
        mastership.vacated_node = self._choose_vacated_node(mastership, service, now)
        decision = self._decide(mastership, service, now)
        short_s = now.boot_s - (mastership.short_since_s or now.boot_s)
        mastership.is_stuck = not mastership.ready_count() and (
            mastership.is_stuck or (decision.starts > 0 and short_s >= self._config.missing_link_wait_s)
        )
        # Querying the volume replicas also makes two primaries discover each other.
        needs_volume_status = service.specification.volume and (
            decision.starts or len(mastership.replicas) > 1
        )
        if needs_volume_status and self._volumes.rank_nodes(service, now) is None:
            return
        self._apply_stops(mastership, decision, now)
        spares = decision.spares if decision.spares and self._spares_left(now) > 0 else 0
        started = 0
        for number in range(decision.starts + spares):
            if not self._start(mastership, service, number >= decision.starts, now):
                break
            started += 1
        self._report_replica_count(mastership, service, decision, started, now)
        self._prefetch(mastership, service, decision, now)

    def _choose_vacated_node(self, mastership: Mastership, service: Service, now: Instant) -> NodeId | None:
        """Return the node whose replica should move to a hub, so that every gateway reaches a replica."""
        context, replicas = self._context, mastership.replicas
        serving = [node for node, one in replicas.items() if one.replica.phase in SERVING]
        if not serving or not all(count_missing_links(context, service.id, node) for node in serving):
            mastership.off_hub_since_s = inf
            return None
        mastership.off_hub_since_s = min(mastership.off_hub_since_s, now.boot_s)
        if now.boot_s - mastership.off_hub_since_s < self._config.missing_link_wait_s:
            return None
        begun = any(not count_missing_links(context, service.id, one) for one in mastership.occupied_nodes())
        possible = any(
            one.fit
            and not one.missing_links
            and not self._offer_blocker(mastership, one.node, now)
            and not mastership.failed_starts.is_paused(one.node, now.boot_s)
            for one in self._verdicts(mastership, service, now)
        )
        return serving[0] if begun or possible else None

    def _decide(self, mastership: Mastership, service: Service, now: Instant) -> ReconcilePlan:
        replicas = tuple(
            self._observe_replica(mastership, node, service, now) for node in mastership.replicas
        )
        free = hopeful = True
        if mastership.trim_now or any(item.outgoing for item in replicas):
            # Placement ranks and free executors matter only when replicas may be stopped.
            verdicts = self._verdicts(mastership, service, now)
            # A node that its own replica fills is unfit and ranks last, but it may be the only hub.
            by_links = sorted(verdicts, key=lambda v: count_missing_links(self._context, service.id, v.node))
            ranks = {verdict.node: place for place, verdict in enumerate(by_links)}
            replicas = tuple(msgspec.structs.replace(item, rank=ranks.get(item.node, 0)) for item in replicas)
            free = any(v.fit and not self._offer_blocker(mastership, v.node, now) for v in verdicts)
            hopeful = any(v.fit and self._may_become_free(mastership, v.node, now) for v in verdicts)
        situation = ReconcileInput(
            wanted=mastership.wanted,
            replicas=replicas,
            offers=len(mastership.offers),
            has_free_executor=free,
            expects_free_executor=hopeful,
            may_spare=any(item.suspect for item in replicas) and self._may_spare(now),
            trim_now=mastership.trim_now,
            short_for_long=now.boot_s - (mastership.short_since_s or now.boot_s) >= self._config.trim_after_s,
            has_volume=service.specification.volume is not None,
        )
        decision = plan_replicas(situation)
        if not decision.surplus:
            mastership.surplus_since_s = None
            staying = sum(1 for one in mastership.replicas.values() if one.stop_ordered_s is None)
            mastership.trim_now = mastership.trim_now and staying + len(mastership.offers) > mastership.wanted
            return decision
        if mastership.surplus_since_s is None:
            mastership.surplus_since_s = now.boot_s
        stable_s = now.boot_s - mastership.surplus_since_s
        if stable_s >= self._config.trim_after_s and not situation.trim_now:
            mastership.trim_now = True
            return self._decide(mastership, service, now)
        return decision

    def _observe_replica(
        self, mastership: Mastership, node: NodeId, service: Service, now: Instant
    ) -> ObservedReplica:
        """Return the replica on `node` in the form that `plan_replicas` takes."""
        reported, entry = mastership.replicas[node], self._context.presence.entry(node)
        phase = reported.replica.phase
        leaving = entry is not None and entry.announcement.contribution.draining
        return ObservedReplica(
            node=node,
            ready=phase in SERVING,
            serving=phase in SERVING,
            acknowledged=reported.ballot == mastership.ballot,
            suspect=self.last_contact.is_suspect(node, now),
            stop_ordered=reported.stop_ordered_s is not None or phase is ReplicaPhase.STOPPING,
            outdated=reported.replica.version != service.specification.version,
            draining=leaving or phase is ReplicaPhase.DRAINING or node == mastership.vacated_node,
            unhealthy=now.boot_s - reported.phase_since_s >= self._phase_timeout_s(reported.replica),
            launched=phase is not ReplicaPhase.PREPARING,
        )

    def _phase_timeout_s(self, replica: Replica) -> float:
        """Return how many seconds the replica may stay in its phase without progress."""
        phase, service = replica.phase, self._context.catalog.service(replica.service)
        if phase is ReplicaPhase.STARTING and service is not None:
            return start_deadline_s(self._config, service.specification) + self._config.deadline_margin_s
        if phase is ReplicaPhase.STOPPING and service is not None and service.specification.volume:
            return stop_deadline_s(self._config, service.specification)
        timeouts_s = {
            ReplicaPhase.UNHEALTHY: self._config.unhealthy_timeout_s,
            ReplicaPhase.STARTING: self._config.launch_timeout_s,
            ReplicaPhase.PREPARING: self._config.preparing_timeout_s,
        }
        return timeouts_s.get(phase, inf)

    def _offer_blocker(self, mastership: Mastership, node: NodeId, now: Instant) -> str:
        """Return why a fit node gets no offer now, or "" if it may get one."""
        refused = mastership.refusals.get(node)
        if node in mastership.replicas:
            return "runs"
        if node in mastership.offers:
            return "offered"
        if refused is not None and now.boot_s < refused.retry_s:
            # A restart backoff belongs to one version, so an update or a rollback need not wait for it.
            service = self._context.catalog.service(mastership.service)
            is_outdated = service is not None and service.specification.version != refused.version
            if not (is_outdated and refused.code == "backing_off"):
                return "refused"
        if mastership.failed_starts.is_paused(node, now.boot_s) and self._is_move(mastership):
            return "failed"
        if node not in self._capacities:
            self._query_inventory(node, [mastership.service], now)
            return "unheard"
        if self._count_starting(node) >= self._config.starts_at_once:
            return "busy"
        contact_age_s = self._context.presence.last_contact_age_s(node, now.boot_s)
        return "doubtful" if contact_age_s is not None and self.last_contact.is_suspect(node, now) else ""

    def _is_move(self, mastership: Mastership) -> bool:
        """Return whether a new replica would only replace one that serves on a draining or vacated node."""
        draining = any(one.replica.phase is ReplicaPhase.DRAINING for one in mastership.replicas.values())
        moving = draining or mastership.vacated_node is not None
        return moving and mastership.ready_count() >= mastership.wanted

    def _may_become_free(self, mastership: Mastership, node: NodeId, now: Instant) -> bool:
        """Return whether a blocked node may accept an offer soon, so that no replica has to stop to make
        room.
        """
        blocked = self._offer_blocker(mastership, node, now)
        if blocked != "refused":
            return blocked in ("unheard", "busy")
        return mastership.refusals[node].code in TRANSIENT_REFUSALS

    def _count_starting(self, node: NodeId) -> int:
        count = 0
        for mastership in self._mine.values():
            reported = mastership.replicas.get(node)
            starting = reported is not None and reported.replica.phase in UNREADY
            if starting and (service := self._context.catalog.service(mastership.service)):
                # With a volume, the start includes the release command, which can take an hour.
                starting = not (service.specification.volume and service.release.state == "pending")
            count += starting or node in mastership.offers
        return count

    def _may_spare(self, now: Instant) -> bool:
        presence = self._context.presence
        many_late = presence.suspects_share(now.boot_s) > self._config.suspects_share_max
        return not many_late and not presence.loop_was_late(now.boot_s)

    def _spares_left(self, now: Instant) -> int:
        """Return how many more spare replicas this master may start.

        The limit is a fraction of all replicas that it masters, but at least the number on any one suspect
        node.
        """
        wanted = spares = 0
        suspect: dict[NodeId, int] = {}
        for mastership in self._mine.values():
            wanted += mastership.wanted
            spares += sum(1 for offer in mastership.offers.values() if offer.spare)
            for node, reported in mastership.replicas.items():
                spares += reported.spare
                if self.last_contact.is_suspect(node, now):
                    suspect[node] = suspect.get(node, 0) + 1
        return max(int(wanted * self._config.spares_share), *suspect.values(), 1) - spares

    def _next_check_s(self, now: Instant) -> float:
        """Return the boot clock time of the next timeout or periodic check."""
        moments: list[float] = []
        for mastership in self._mine.values():
            if mastership.phase is MastershipPhase.INVENTORY:
                moments.append(self._inventory_until_s(mastership))
            if mastership.surplus_since_s is not None:
                moments.append(mastership.surplus_since_s + self._config.trim_after_s)
            moments.extend(offer.due_s for offer in mastership.offers.values())
            moments.extend(refused.retry_s for refused in mastership.refusals.values())
            for node, reported in mastership.replicas.items():
                moments.append(reported.phase_since_s + self._phase_timeout_s(reported.replica))
                moments.append(self.last_contact.suspect_at_s(node, now))
                moments.append(reported.resend_s)
        ahead = [at_s for at_s in moments if at_s > now.boot_s]
        at_s = min([now.boot_s + self._config.check_interval_s, *ahead])
        return max(at_s, now.boot_s + self._config.check_soonest_s)

    # Inventory.

    def _inventory_until_s(self, mastership: Mastership) -> float:
        survey = mastership.survey
        if survey is None:
            return -inf
        just_activated = survey.vacancy.kind is VacancyKind.ACTIVATED
        return survey.began_s + (
            self._context.config.election.witness_s if just_activated else self._config.inventory_s
        )

    def _inventory_done(self, mastership: Mastership, now: Instant) -> bool:
        survey = mastership.survey
        if not (survey is None or survey.is_complete() or now.boot_s >= self._inventory_until_s(mastership)):
            return False
        mastership.phase, mastership.survey = MastershipPhase.ACTING, None
        running = mastership.ready_count()
        self._add_history(mastership, f"became master with {running} running")
        text = f"elected master in term {mastership.ballot.term}, with {running} replicas running"
        self._context.outbox.notify("master_elected", text, service=mastership.service, node=self._context.me)
        return True

    def _adopt(self, mastership: Mastership, node: NodeId, entry: InventoryEntry, now: Instant) -> None:
        mastership.holders[node] = entry.has_object
        self.last_contact.record_contact(node, now)
        if entry.replica is None:
            reported = mastership.replicas.get(node)
            # The response may predate an offer, so trust a replica that was reported under the current
            # ballot.
            if reported is not None and reported.ballot != mastership.ballot:
                del mastership.replicas[node]
        elif (entry.replica.service, entry.replica.node) == (entry.service, node):
            self._record_replica(mastership, entry.replica, min(entry.ballot, mastership.ballot), now)
            mastership.offers.pop(node, None)

    def _record_replica(self, mastership: Mastership, replica: Replica, ballot: Ballot, now: Instant) -> None:
        """Add or update a reported replica."""
        reported = mastership.replicas.get(replica.node)
        if replica.phase in SERVING:
            mastership.failed_starts.by_node.pop(replica.node, None)
        if reported is None or reported.replica.id != replica.id:
            mastership.replicas[replica.node] = ReportedReplica(replica, ballot, now.boot_s)
            return
        if replica.phase is ReplicaPhase.STOPPING:
            self._record_failed_start(mastership, reported, now)
        if reported.replica.phase is not replica.phase or replica.progress > reported.replica.progress:
            reported.phase_since_s = now.boot_s
        reported.replica, reported.ballot = replica, ballot

    def _record_failed_start(self, mastership: Mastership, reported: ReportedReplica, now: Instant) -> None:
        """Remember the node of a replica that is ending, if the replica has never become ready."""
        if reported.replica.phase in UNREADY:
            idle_s = now.boot_s - reported.phase_since_s
            mastership.failed_starts.record(self._config, reported.replica.node, idle_s, now.boot_s)

    def _forget_gone(self, mastership: Mastership) -> None:
        def present(node: NodeId) -> bool:
            return self._context.may_run(node, mastership.service) and self._context.can_reach(node)

        for node in [node for node in mastership.replicas if not present(node)]:
            del mastership.replicas[node]
            why = "is unreachable" if self._context.presence.is_present(node) else "is absent"
            why = "may not run it any more" if self._context.can_reach(node) else why
            self._add_history(mastership, f"{self._context.node_name(node)} {why}")
        failed_starts = mastership.failed_starts.by_node
        for pending in (
            mastership.offers,
            mastership.refusals,
            mastership.holders,
            mastership.prefetched,
            failed_starts,
        ):
            for node in [node for node in pending if not present(node)]:
                del pending[node]

    def _query_inventory(self, node: NodeId, services: Sequence[ServiceId], now: Instant) -> None:
        """Query an executor's inventory, at most once per `offer_timeout_s`."""
        if now.boot_s - self._queried_s.get(node, -inf) < self._config.offer_timeout_s or not services:
            return
        self._queried_s[node] = now.boot_s
        self.last_contact.record_query(node, now.boot_s)
        step = self._config.services_per_inventory_max
        for first in range(0, len(services), step):
            chosen = tuple(services[first : first + step])
            self._send(node, InventoryQuery(chosen))

    def query_hinted_nodes(self, service: ServiceId, nodes: Sequence[NodeId], now: Instant) -> None:
        """Ask `nodes` whether they run the service, because its former scheduler said that it started
        replicas there.

        Nodes whose replica is already known, or that are offline or not allowed, are skipped. Nothing happens
        unless this node schedules the service.
        """
        mastership = self._mine.get(service)
        executors = self._context.executors_for(service)
        if mastership is None:
            return
        for node in dict.fromkeys(nodes[: len(executors)]):
            if node in executors and node not in mastership.replicas:
                self._send(node, InventoryQuery((service,)))

    # Orders.

    def _start(self, mastership: Mastership, service: Service, spare: bool, now: Instant) -> bool:
        """Offer a replica to one of the best executors, and return False if none is available."""
        verdicts = self._verdicts(mastership, service, now)
        if mastership.vacated_node is not None and len(mastership.occupied_nodes()) == mastership.wanted:
            verdicts = [verdict for verdict in verdicts if not verdict.missing_links]
        available = [v for v in verdicts if v.fit and not self._offer_blocker(mastership, v.node, now)]
        if service.specification.volume is not None:
            available = self._prefer_data_nodes(mastership, service, verdicts, available, now)
        else:
            available = self._without_failed(mastership, available, stalled_only=True) or available
        chosen = choose_executor(available, self._context.rng, self._config.best_choices)
        if chosen is None:
            return False
        node, due_s = chosen.node, now.boot_s + self._config.offer_timeout_s
        holders = [one for one in mastership.replicas if one != node]
        holders += [one for one, holds in mastership.holders.items() if holds and one not in holders]
        sources = tuple(holders[: self._config.holders_max])
        offer, version = self._context.outbox.new_id(), service.specification.version
        mastership.offers[node] = PendingOffer(offer, version, due_s, sources, spare=spare)
        self.last_contact.record_query(node, now.boot_s)
        self._send_offer(mastership, node, now)
        if spare:
            text = (
                f"a replica has not responded for {self._config.spare_after_s:.0f} s: offering a spare "
                f"replica to {self._context.node_name(node)}"
            )
            self._context.outbox.notify("spare_started", text, service=mastership.service, node=node)
        return True

    def _prefer_data_nodes(
        self,
        mastership: Mastership,
        service: Service,
        verdicts: list[PlacementVerdict],
        available: list[PlacementVerdict],
        now: Instant,
    ) -> list[PlacementVerdict]:
        """Return the best available node with a volume replica. Nodes that have failed to start it come last.

        Nodes that would have to copy the volume are returned only if no node with a volume replica may become
        free, or if all those have stalled. A draining node that ran the program is preferred only to nodes
        that have failed.
        """
        since_s = mastership.short_since_s or now.boot_s
        fit = {verdict.node: verdict for verdict in verdicts if verdict.fit}
        data_nodes = [fit[node] for node in self._volumes.rank_nodes(service, now) or () if node in fit]
        data_nodes.sort(
            key=lambda one: (mastership.failed_starts.failed_s(one.node, since_s), one.missing_links)
        )
        free = [verdict for verdict in data_nodes if verdict in available]
        hopeful = [
            one for one in data_nodes if one in free or self._may_become_free(mastership, one.node, now)
        ]
        untried = self._without_failed(mastership, available)
        if not untried and not mastership.replicas:
            for node in self._volumes.resumable_nodes(service, now):
                resumed = [
                    PlacementVerdict(node, True, 0.0, "it is draining, but no other node can take over")
                ]
                if self._without_failed(mastership, resumed) and not self._offer_blocker(
                    mastership, node, now
                ):
                    return resumed
        if self._without_failed(mastership, hopeful, stalled_only=True) or (hopeful and not untried):
            return free[:1]
        return untried or available

    def _without_failed(
        self, mastership: Mastership, verdicts: list[PlacementVerdict], *, stalled_only: bool = False
    ) -> list[PlacementVerdict]:
        """Return the `verdicts` of the nodes on which no start has failed since replicas went missing."""
        since_s, failed_s = mastership.short_since_s or inf, mastership.failed_starts.failed_s
        return [one for one in verdicts if failed_s(one.node, since_s, stalled_only=stalled_only) == -inf]

    def _apply_stops(self, mastership: Mastership, decision: ReconcilePlan, now: Instant) -> None:
        for node in decision.stops:
            self._stop(mastership, node, "replaced", now)
        for node in decision.trims:
            self._stop(mastership, node, "more replicas are running than desired", now)
            text = (
                f"stopping a surplus replica on {self._context.node_name(node)} ({mastership.wanted} desired)"
            )
            self._context.outbox.notify(
                "surplus_replica_stopped", text, service=mastership.service, node=node
            )

    def _stop(self, mastership: Mastership, node: NodeId, why: str, now: Instant) -> None:
        """Order the replica on `node` to drain and stop."""
        reported = mastership.replicas[node]
        reported.stop_ordered_s, reported.why = now.boot_s, why
        self._add_history(mastership, f"stopping on {self._context.node_name(node)}: {why}")
        self._send_stop(mastership, node, now)

    def _expire(self, mastership: Mastership, now: Instant) -> None:
        """Time out unanswered offers, and repeat stop orders that had no effect."""
        for node, pending in list(mastership.offers.items()):
            if now.boot_s >= pending.due_s:
                del mastership.offers[node]
                retry_s = now.boot_s + self._config.no_answer_retry_s
                mastership.refusals[node] = OfferRefusal("no_answer", "did not respond", retry_s)
        for node, reported in mastership.replicas.items():
            if reported.stop_ordered_s is not None and now.boot_s >= reported.resend_s:
                self._send_stop(mastership, node, now)

    def _report_replica_count(
        self, mastership: Mastership, service: Service, decision: ReconcilePlan, started: int, now: Instant
    ) -> None:
        """Publish an event when replicas are missing, and when the desired number is restored."""
        outbox, short_s = self._context.outbox, mastership.short_since_s
        if not decision.missing:
            is_repaired = mastership.needs_repair or mastership.reported_missing[0] > 0
            mastership.reported_missing, mastership.needs_repair = (0, False), False
            mastership.reached = mastership.wanted
            if short_s is not None:
                mastership.short_since_s = None
                wanted = mastership.wanted
                text = f"{wanted} of {wanted} replicas are running after {now.boot_s - short_s:.1f} s"
                self._add_history(mastership, text)
                if is_repaired:
                    outbox.notify("repaired", text, service=mastership.service)
            for reported in mastership.replicas.values():
                reported.spare = reported.spare and decision.surplus > 0
            return
        if short_s is None:
            mastership.short_since_s = now.boot_s
        is_lost = mastership.ready_count() < min(mastership.reached, mastership.wanted)
        mastership.needs_repair |= is_lost or decision.spares > 0
        missing = decision.starts - started
        if missing <= 0:
            return
        self._refresh_capacities(mastership, now)
        has_failed = bool(find_blocking_failure(self._context, mastership, service.specification.version))
        if not has_failed and self._is_routine_wait(mastership, service, now):
            return
        if not mastership.offers and mastership.reported_missing != (missing, has_failed):
            mastership.reported_missing = (missing, has_failed)
            why = self._explain_shortage(mastership, now)
            text = f"{missing} of {mastership.wanted} replicas are missing: {why}"
            self._add_history(mastership, text)
            outbox.notify("missing_replicas", text, service=mastership.service)

    def _is_routine_wait(self, mastership: Mastership, service: Service, now: Instant) -> bool:
        """Return whether a missing replica only waits for a node to respond or to stop its predecessor."""
        if now.boot_s - (mastership.short_since_s or now.boot_s) >= ROUTINE_WAIT_S:
            return False
        fit = [one.node for one in self._verdicts(mastership, service, now) if one.fit]
        is_stopping = any(one.stop_ordered_s is not None for one in mastership.replicas.values())
        return is_stopping or any(self._may_become_free(mastership, node, now) for node in fit)

    def _explain_shortage(self, mastership: Mastership, now: Instant) -> str:
        """Return why no node takes a missing replica, as a clause for users."""
        service = self._context.catalog.service(mastership.service)
        assert service is not None
        if service.unset_secrets:
            return f"these secrets are not set: {', '.join(service.unset_secrets)}"
        if service.is_held_back:
            return held_back_message(service)
        failure = find_blocking_failure(self._context, mastership, service.specification.version)
        return failure or describe_shortage(
            self._context, mastership, self._verdicts(mastership, service, now)
        )

    def _refresh_capacities(self, mastership: Mastership, now: Instant) -> None:
        """Query executors for their capacity again, because none could take a replica by the cached
        values.
        """
        for node in self._context.executors_for(mastership.service):
            if node in mastership.replicas or node in mastership.offers:
                continue
            if now.boot_s - self._queried_s.get(node, -inf) >= self._config.capacity_refresh_s:
                self._query_inventory(node, [mastership.service], now)

    def _prefetch(
        self, mastership: Mastership, service: Service, decision: ReconcilePlan, now: Instant
    ) -> None:
        """While the service is healthy, tell the most likely next executor to fetch its object in advance."""
        if decision.missing or decision.starts or mastership.offers:
            mastership.next_prefetch_s = now.boot_s
            return
        if now.boot_s < mastership.next_prefetch_s:
            return
        mastership.next_prefetch_s = now.boot_s + self._config.preseed_interval_s
        for verdict in self._verdicts(mastership, service, now):
            node = verdict.node
            if not verdict.fit or self._offer_blocker(mastership, node, now):
                continue
            version = service.specification.version
            if not mastership.holders.get(node) and mastership.prefetched.get(node) != version:
                mastership.prefetched[node] = version
                holders = tuple(list(mastership.replicas)[: self._config.holders_max])
                self._send(node, PrefetchHint(mastership.service, version, holders))
            return

    # Responses from executors.

    def on_inventory_response(self, peer: NodeId, answer: ReplicaInventory, now: Instant) -> ExecutorUpdate:
        """Record a node's capacity and the replicas that it reports of the services that this node schedules.

        The replicas are ignored if the node is still starting up or may not run the service. The result says
        whether to reconcile, and which schedulers' fencing tokens the node obeys.
        """
        self._record_capacity(peer, answer.capacity, now)
        ballots = []
        for entry in answer.entries if answer.ready else ():
            mastership = self._mine.get(entry.service)
            if mastership is not None and self._context.is_allowed_node(entry.service, peer):
                self._adopt(mastership, peer, entry, now)
                ballots.append((entry.service, entry.ballot))
        return ExecutorUpdate(bool(ballots), tuple(ballots))

    def on_offer_response(self, peer: NodeId, answer: OfferResponse, now: Instant) -> ExecutorUpdate:
        """Handle a node's answer to this scheduler's request to run a replica.

        An acceptance adds the replica. After a refusal, the node is not asked again until its retry time,
        except that the request is resent at once if the node only needed proof that it is fresh. An answer to
        an outdated request only updates the node's capacity. The result says whether to reconcile, or names a
        rival's higher fencing token.
        """
        self._record_capacity(peer, answer.capacity, now)
        mastership = self._mine.get(answer.service)
        pending = mastership.offers.get(peer) if mastership is not None else None
        if mastership is None or pending is None or pending.offer != answer.offer:
            return ExecutorUpdate()
        if answer.code == "echo" and pending.repeats < REPEATS_MAX:
            pending.repeats += 1
            self._send_offer(mastership, peer, now)
            return ExecutorUpdate()
        del mastership.offers[peer]
        if answer.accepted:
            self._add_history(
                mastership, f"{self._context.node_name(peer)} accepted a {'spare ' * pending.spare}replica"
            )
            mastership.refusals.pop(peer, None)
            if peer not in mastership.replicas:
                phase = ReplicaPhase.PREPARING
                replica = Replica(answer.replica, answer.service, peer, pending.version, phase)
                mastership.replicas[peer] = ReportedReplica(
                    replica, answer.ballot, now.boot_s, spare=pending.spare
                )
            return ExecutorUpdate(True)
        retry_s = now.boot_s + answer.retry_s
        mastership.refusals[peer] = OfferRefusal(answer.code, answer.reason, retry_s, pending.version)
        return self._check_refusal(answer, mastership)

    def on_stop_response(self, peer: NodeId, answer: StopResponse, now: Instant) -> ExecutorUpdate:
        """Handle a node's answer to this scheduler's instruction to stop a replica.

        The replica is forgotten if the node does not know it, and the instruction is resent if the node
        needed proof that it is fresh. The result says whether to reconcile, or names a rival's higher fencing
        token.
        """
        self.last_contact.record_contact(peer, now)
        mastership = self._mine.get(answer.service)
        reported = mastership.replicas.get(peer) if mastership is not None else None
        if mastership is None or reported is None or reported.replica.id != answer.replica:
            return ExecutorUpdate()
        if answer.code == "echo" and reported.stop_ordered_s is not None:
            self._send_stop(mastership, peer, now)
        elif answer.code == "unknown_replica":
            del mastership.replicas[peer]
        return self._check_refusal(answer, mastership)

    def _check_refusal(self, answer: OfferResponse | StopResponse, mastership: Mastership) -> ExecutorUpdate:
        if answer.code == "lower_ballot" and answer.ballot > mastership.ballot:
            return ExecutorUpdate(False, ((answer.service, answer.ballot),))
        return ExecutorUpdate(True)

    def on_replica_report(self, peer: NodeId, report: ReplicaReport, now: Instant) -> ExecutorUpdate:
        """Update this scheduler's view of a node's replicas and capacity from the node's status report.

        Replicas that failed or have disappeared are dropped. If the node asks for it, the list of its
        scheduled services is resent. The result says whether to reconcile, and which schedulers' fencing
        tokens the node obeys.
        """
        self._record_capacity(peer, report.capacity, now)
        ballots = [(entry.service, entry.ballot) for entry in report.refused]
        ballots += [(entry.replica.service, entry.ballot) for entry in report.entries]
        shared = self._entries_by_executor().get(peer, [])
        if report.unknown:
            self._sent_digests.pop(peer, None)
            if shared:
                self._send_supervision(peer, shared, now)
        touched = not report.unchanged and self._reconcile(peer, report, shared, now)
        return ExecutorUpdate(
            touched, tuple(one for one in ballots if self._context.is_allowed_node(one[0], peer))
        )

    def _reconcile(
        self, peer: NodeId, report: ReplicaReport, shared: list[SupervisionEntry], now: Instant
    ) -> bool:
        """Make the known replicas on the executor match its report, and return whether any service was
        affected.
        """
        listed: dict[ServiceId, None] = {}
        touched = False
        for entry in report.entries:
            mastership = self._mine.get(entry.replica.service)
            if mastership is None or entry.replica.node != peer:
                continue
            if not self._context.is_allowed_node(mastership.service, peer):
                continue
            touched = True
            if entry.replica.phase is ReplicaPhase.FAILED:
                self._record_failure(mastership, peer, entry.replica, now)
                continue
            listed[mastership.service] = None
            mastership.offers.pop(peer, None)
            self._record_replica(mastership, entry.replica, entry.ballot, now)
        covers = report.covers == digest_of(shared)
        for mastership in self._mine.values():
            reported = mastership.replicas.get(peer)
            if reported is None or mastership.service in listed:
                continue
            if covers or reported.ballot.node == self._context.me:
                self._record_failed_start(mastership, mastership.replicas.pop(peer), now)
                touched = True
                if reported.stop_ordered_s is None:
                    self._add_history(mastership, f"replica lost on {self._context.node_name(peer)}")
        return touched

    def _record_failure(self, mastership: Mastership, peer: NodeId, replica: Replica, now: Instant) -> None:
        reported = mastership.replicas.get(peer)
        if reported is not None and reported.replica.id == replica.id:
            self._record_failed_start(mastership, mastership.replicas.pop(peer), now)
        mastership.failed.pop(peer, None)
        mastership.failed = dict([*mastership.failed.items(), (peer, (replica, now.boot_s))][-FAILURES_MAX:])
        self._outages.on_failure(mastership, replica)
        detail = replica.detail or "failed"
        self._add_history(mastership, f"failed on {self._context.node_name(peer)}: {detail}")
        mastership.refusals[peer] = OfferRefusal("failed", detail, now.boot_s + FAILED_RETRY_S)

    def _record_capacity(self, peer: NodeId, capacity: ExecutorCapacity, now: Instant) -> None:
        self.last_contact.record_contact(peer, now)
        self._capacities[peer] = capacity

    # Messages to executors.

    def flush(self, now: Instant) -> None:
        """Send each node the list of this scheduler's services that have a replica there, if the list has
        changed.

        The node responds with the status of those replicas.
        """
        for node, entries in self._entries_by_executor().items():
            if self._sent_digests.get(node) != digest_of(entries):
                self._send_supervision(node, entries, now)

    def on_interval(self, now: Instant) -> None:
        """Send the periodic request for a status report to each node that runs a replica for this scheduler.

        The request also shows the node that this scheduler is still in charge.
        """
        shared = self._entries_by_executor()
        for node in [node for node in self._sent_digests if node not in shared]:
            del self._sent_digests[node]
        for node, entries in shared.items():
            self._send_supervision(node, entries, now)

    def probe(self, node: NodeId, now: Instant) -> None:
        """Ask a node for the status of its replicas now, because a client could not reach one of them.

        Nothing is sent if the node runs no replica for this scheduler.
        """
        entries = self._entries_by_executor().get(node)
        if entries is not None:
            self._send_supervision(node, entries, now)

    def _entries_by_executor(self) -> dict[NodeId, list[SupervisionEntry]]:
        """Return, for each executor, the mastered services that have a replica on it, sorted."""
        shared: dict[NodeId, list[SupervisionEntry]] = {}
        for service, mastership in sorted(self._mine.items()):
            for node in mastership.replicas:
                shared.setdefault(node, []).append(SupervisionEntry(service, mastership.ballot))
        return shared

    def _send_supervision(self, node: NodeId, entries: list[SupervisionEntry], now: Instant) -> None:
        sent_digest = digest_of(entries)
        carried = () if self._sent_digests.get(node) == sent_digest else tuple(entries)
        self._sent_digests[node] = sent_digest
        there = [self._mine[entry.service].replicas[node] for entry in entries]
        known = digest_of_reports([ReportEntry(one.replica, one.ballot) for one in there])
        self.last_contact.record_query(node, now.boot_s)
        self._send(node, SupervisionRequest(sent_digest, carried, known))

    def _send_offer(self, mastership: Mastership, node: NodeId, now: Instant) -> None:
        pending = mastership.offers[node]
        offer = Offer(
            mastership.service,
            mastership.ballot,
            pending.version,
            pending.offer,
            mastership.ready_count(),
            pending.holders,
        )
        self._send(node, offer)

    def _send_stop(self, mastership: Mastership, node: NodeId, now: Instant) -> None:
        reported, drain_s = mastership.replicas[node], self._config.drain_s
        reported.resend_s = now.boot_s + self._config.order_retry_s + drain_s
        replica, why = reported.replica.id, reported.why
        self._send(node, StopOrder(mastership.service, replica, mastership.ballot, drain_s, why))

    def _send(self, node: NodeId, message: PeerMessage) -> None:
        self._context.outbox.send(node, message)

    def _add_history(self, mastership: Mastership, text: str) -> None:
        mastership.history = [*mastership.history, text][-self._config.history_max :]

    def on_keys_query(self, peer: NodeId, query: KeysQuery) -> None:
        """Arrange for `peer` to get the keys of a service's secrets, by telling nodes that hold them to send
        them.

        Each attempt of the peer uses the next few holders. If none is online, the peer gets an empty
        response. The query is ignored unless this node schedules the service and has placed a replica on the
        peer.
        """
        mastership = self._mine.get(query.service)
        service = self._context.catalog.service(query.service)
        if mastership is None or service is None:
            return
        runs_release = service.is_held_back and service.release.state == "pending"
        if peer not in (*mastership.occupied_nodes(), *[service.release.node] * runs_release):
            return
        possible_holders = [key.node for secret in service.secrets for key in secret.keys]
        possible_holders += [
            node for node, one in mastership.replicas.items() if one.replica.phase not in UNREADY
        ]
        present = self._context.presence.is_present
        holders = [node for node in dict.fromkeys(possible_holders) if node != peer and present(node)]
        if not holders:
            self._send(peer, KeysResponse(query.service, b""))
        count = min(self._context.config.secrets.holders_asked_max, len(holders))
        first = (query.attempt - 1) * count
        order = KeyDeliveryOrder(query.service, query.secrets, peer)
        for place in range(first, first + count):
            self._send(holders[place % len(holders)], order)

    def rank_release_nodes(self, service: Service, now: Instant) -> list[NodeId]:
        """Return the nodes that could run a stateless service's release command, best first.

        Nodes with free capacity come first, and then those that would have it without their replica of the
        service. The list is empty unless this node is the service's master and has taken inventory.
        """
        mastership = self._mine.get(service.id)
        if mastership is None or mastership.phase is MastershipPhase.INVENTORY:
            return []
        owner, verdicts = (
            self._context.membership.member(service.owner),
            self._verdicts(mastership, service, now),
        )
        ranked = [one.node for one in verdicts if one.fit]
        for node in (*mastership.replicas, service.release.node):
            if node not in ranked and node in self._context.executors_for(service.id):
                candidate = self._candidate(mastership, node, service, {}, now)
                candidate = msgspec.structs.replace(candidate, capacity=None)
                if not unfit_reason(candidate, service.specification, owner.name if owner else ""):
                    ranked.append(node)
        return ranked

    # Queries for user agents.

    def locations(self, mastership: Mastership, now: Instant) -> tuple[ReplicaLocation, ...]:
        """Return the replicas of a service to which requests should be routed.

        These are the serving replicas on nodes that have responded recently. If there are none, serving
        replicas on silent nodes are returned, and failing that, the unhealthy ones.
        """
        nodes = sorted(mastership.replicas)
        phases = {node: mastership.replicas[node].replica.phase for node in nodes}
        serving = [n for n in nodes if phases[n] in SERVING and mastership.replicas[n].stop_ordered_s is None]
        reachable = [node for node in serving if not self.last_contact.is_suspect(node, now)]
        unhealthy = [node for node in nodes if phases[node] is ReplicaPhase.UNHEALTHY]
        return tuple(mastership.location(node) for node in reachable or serving or unhealthy)

    def verdicts(self, mastership: Mastership, now: Instant) -> list[PlacementVerdict]:
        """Return an assessment of each online node as a host for a replica of the service, best first.

        Each says whether the node is eligible, with a score and a reason for users. The list is empty if the
        service no longer exists.
        """
        service = self._context.catalog.service(mastership.service)
        return self._verdicts(mastership, service, now) if service is not None else []

    def _verdicts(self, mastership: Mastership, service: Service, now: Instant) -> list[PlacementVerdict]:
        """Rank all executors for the service.

        This visits every online node, so a healthy service rarely calls it.
        """
        executors = self._context.executors()
        if service.unset_secrets:
            return [PlacementVerdict(node, False, 0.0, unset_secrets_message(service)) for node in executors]
        repositories = self._context.repositories_for(service.specification.object)
        repositories_with_copy = dict.fromkeys(repositories[: self._context.config.copies.copies])
        staying_nodes = [
            node for node, reported in mastership.replicas.items() if reported.stop_ordered_s is None
        ]
        placed = [
            self._candidate(mastership, n, service, repositories_with_copy, now)
            for n in [*staying_nodes, *mastership.offers]
        ]
        allowed = self._context.executors_for(service.id)
        candidates = [
            self._candidate(mastership, node, service, repositories_with_copy, now)
            for node in filter(self._context.can_reach, allowed)
        ]
        owner = self._context.membership.member(service.owner)
        ranked = rank_candidates(
            candidates, service.specification, owner.name if owner is not None else "", placed
        )
        no_link = f"it has no link to the master, {self._context.node_name(self._context.me)}"
        ranked += [
            PlacementVerdict(n, False, 0.0, no_link) for n in allowed if not self._context.can_reach(n)
        ]
        return ranked + [
            PlacementVerdict(node, False, 0.0, NODE_NOT_ALLOWED) for node in executors if node not in allowed
        ]

    def _candidate(
        self,
        mastership: Mastership,
        node: NodeId,
        service: Service,
        repositories_with_copy: Mapping[NodeId, None],
        now: Instant,
    ) -> PlacementCandidate:
        entry = self._context.presence.entry(node)
        if entry is None:
            raise AssertionError(
                "presence lists only nodes with an entry, and replicas of offline nodes are dropped"
            )
        owner = self._context.membership.owner_of(node)
        return PlacementCandidate(
            node=node,
            member=owner if owner is not None else service.owner,
            contribution=entry.announcement.contribution,
            environments=entry.announcement.environments,
            capacity=self._capacities.get(node),
            has_object=mastership.holders.get(node, False) or node in repositories_with_copy,
            present_s=now.boot_s - entry.since_s,
            missing_links=count_missing_links(self._context, service.id, node),
            platform=entry.announcement.platform,
        )
