"""The executor agent, which runs replicas in execution environments within the limits of the node's owner.

It owns the local replicas (`replicas`), follows the orders of the master with the highest ballot, and
requests the keys of secrets from that master. At start it lists what is running, adopts the replicas that it
knows and stops the rest; until then it accepts no offers.

Without any order, it stops replicas that its catalog shows as inactive or removed, or that the owner no
longer allows. It keeps everything else running even when it is partitioned, because availability comes first.
Only programs with a volume also depend on the primary lease (`colla.core.volumes`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import assert_never

import msgspec

from colla.core.contract.codec import Timer
from colla.core.contract.events import (
    CatalogueChanged,
    ContributionChanged,
    Outcome,
    PresenceChanged,
    ReplicaExited,
    ReplicaReady,
    ReplicaUnhealthy,
    ReplicaWroteUnkept,
    Resumed,
)
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant, Rhythm
from colla.core.contract.views import PresenceChange
from colla.core.services.ballots import BallotFloors, is_void, tell_excessive
from colla.core.services.messages import (
    NO_REPLICA,
    Capacity,
    InventoryAnswer,
    InventoryEntry,
    InventoryQuery,
    KeysAnswer,
    KeysQuery,
    Offer,
    OfferAnswer,
    Preseed,
    ReplicaReport,
    ReportEntry,
    StopAnswer,
    StopOrder,
    StrandedAnswer,
    StrandedQuery,
    Supervision,
    SupervisionEntry,
    digest_of,
    digest_of_reports,
)
from colla.core.services.replicas import (
    SOON_S,
    Changes,
    DrainDue,
    ObjectsHere,
    Owner,
    OwnReplica,
    PensHere,
    ProgramPhase,
    Running,
    Stage,
    StartSlotDue,
    StopRetryDue,
    SurveyDue,
    Unwilling,
)
from colla.core.services.secrets import SecretsHere
from colla.model.contribution import GIVES_NOTHING
from colla.model.ids import MemberId, NodeId, ReplicaId, ServiceId
from colla.model.location import NO_BALLOT, Ballot, Replica, first_ballot
from colla.model.service import SealedSecret, Service, SignedSpecification, lacking_text

OBEYED_PREFIX = "obeyed-ballot/"
WAITING_MAX = 256
"""The most orders that may wait for their ballot to become durable.

Further orders are dropped, and their master repeats them.
"""
EARLY = "early"
"""The refusal code for an order whose ballot belongs to an activation that this node does not know yet."""
Order = StopOrder | Supervision


class HeldOfferDue(Timer, frozen=True):
    """A timer that fires when an offer has waited too long for the local catalog to learn its version."""

    service: ServiceId
    offer: int


class OrphansDue(Timer, frozen=True):
    """A timer for finding local replicas that no master supervises.

    It is stale unless `epoch` is the latest.
    """

    epoch: int


class KeysDue(Timer, frozen=True):
    """A timer to repeat or give up a replica's key request.

    It is stale unless `attempt` is the current one.
    """

    replica: ReplicaId
    attempt: int


class Supervised(msgspec.Struct):
    """The latest list of supervised services received from one master, with its digest."""

    digest: bytes
    entries: tuple[SupervisionEntry, ...]


class Claimed(msgspec.Struct, frozen=True):
    """The ballot and boot clock time of a master's last valid order, and its node's start number then."""

    ballot: Ballot
    at_s: float
    start: int


class Obeying:
    """The executor's side of the protocol with masters: it validates orders, responds, and reports replicas.

    Transitions of one order (an offer, a stop order, a supervision) for one service:

        arrived  the sender has no liveness proof     -> refused  `echo`; the response lets it get one
        arrived  the ballot is not the sender's       -> refused  `not_its_ballot`
        arrived  the activation is unknown here       -> refused  `early`; an offer first waits briefly
        arrived  the ballot is below the floor        -> refused  `lower_ballot`
        arrived  the ballot is above the durable one  -> waiting  the ballot is being persisted
        arrived  the ballot is the durable one        -> obeyed   the order is executed
        waiting  Persisted                            -> arrived  the order is validated again

    Invariants: no order is executed after an order with a higher ballot, and a ballot is on disk before it is
    followed (`BallotFloors`). An offer names only a version; the executor starts what its own verified
    catalog contains.
    """

    def __init__(self, setting: Setting, running: Running) -> None:
        self._setting = setting
        self._config = setting.config
        self._running = running
        self.floors = BallotFloors(OBEYED_PREFIX, setting.durable)
        self._supervised: dict[NodeId, Supervised] = {}
        self._claimed: dict[ServiceId, Claimed] = {}
        self._held: dict[ServiceId, tuple[NodeId, Offer]] = {}
        self._waiting = 0

    # Queries.

    def inventory(self, peer: NodeId, query: InventoryQuery, now: Instant) -> None:
        """Send a dispatcher the local replicas and ballots of the services that it asked about."""
        self._send_inventory(peer, query.services, now)

    def tell_orphans(self, now: Instant) -> None:
        """Report to all dispatchers the local replicas that no master has claimed for `orphan_after_s`.

        The current or next master might otherwise never learn of them, for example if the offering master
        lost an election or this node restarted.
        """
        stale_s = self._config.supervision.orphan_after_s
        orphans = tuple(
            own.service
            for own in self._running.table.all()
            if not own.going and now.boot_s - self._claimed_at_s(own.service) > stale_s
        )
        for node in self._setting.dispatchers() if orphans else ():
            self._send_inventory(node, orphans, now)

    def judge_floors(self) -> None:
        """Report each excessive ballot floor, which no master can outbid, or discard it if it is void."""
        for service in self.floors.services():
            ballot = self.floors.pledged(service)
            tell_excessive(self._setting, service, ballot)
            if is_void(self._setting, service, ballot):
                self.floors.void_from(service, ballot)

    def master_silence_s(self, service: ServiceId, asker: NodeId, now: Instant) -> float:
        """Return the seconds since the last contact with the service's master.

        The result is negative if there was no contact, the master is `asker` itself, or the master has
        restarted since.
        """
        claimed = self._claimed.get(service)
        if claimed is None or claimed.ballot.node == asker:
            return -1.0
        master, age_s = claimed.ballot.node, now.boot_s - claimed.at_s
        if self._setting.start_of(master) > claimed.start:
            return -1.0
        heard_age_s = self._setting.presence.heard_age_s(master, now.boot_s)
        stale = age_s > self._config.election.claim_stale_s
        silence_s = age_s if heard_age_s is None or stale else min(age_s, heard_age_s)
        echo_age_s = self._setting.presence.echo_age_s(master, now.boot_s)
        if echo_age_s > self._config.election.echo_silence_s:
            return -1.0 if echo_age_s == inf else max(silence_s, echo_age_s)
        return silence_s

    # Orders.

    def offer(self, peer: NodeId, offer: Offer, now: Instant) -> None:
        """Handle a master's offer: reserve a replica and accept, or refuse with a reason."""
        code = self._refused_order(peer, offer.service, offer.ballot, now)
        if code == EARLY:
            self._hold(peer, offer, now)
            return
        if code:
            self._refuse(peer, offer, Unwilling(code, "its ballot does not count here", SOON_S), now)
            return
        service = self._setting.catalogue.service(offer.service)
        if service is None or service.specification.version < offer.version:
            self._hold(peer, offer, now)
            return
        unwilling = self._unwilling(service, offer, now)
        own = self._running.table.of(offer.service)
        if unwilling is not None:
            self._refuse(peer, offer, unwilling, now)
        elif own is not None:
            self._accept_again(peer, offer, now)
        else:
            raised = self.floors.raise_to(offer.service, offer.ballot)
            writes = (raised,) if raised is not None else ()
            self._running.reserve(
                offer.service,
                service.specification,
                offer.living,
                offer.holders,
                writes,
                partial(self._reserved, peer, offer),
            )

    def _reserved(self, peer: NodeId, offer: Offer, own: OwnReplica | None, now: Instant) -> None:
        """Respond to the offer, now that the replica's id and the offer's ballot are durable."""
        self.floors.persisted(offer.service, offer.ballot)
        if own is None:
            gone = Unwilling("stopped", "the owner or the catalogue decided otherwise meanwhile", SOON_S)
            self._refuse(peer, offer, gone, now)
        else:
            self._note_claim(offer.service, offer.ballot, now)
            self._answer_offer(peer, offer, own.id, Unwilling("", ""), now)

    def order(self, peer: NodeId, order: Order, now: Instant) -> None:
        """Handle a stop order or a supervision message, once its ballots are durable."""
        match order:
            case StopOrder():
                self._stop_order(peer, order, now)
            case Supervision():
                self._supervision(peer, order, now)
            case _:
                assert_never(order)

    def held_offer_due(self, timer: HeldOfferDue, now: Instant) -> None:
        """Refuse a held offer, because the local catalog did not learn its version in time."""
        if timer.service in self._held and self._held[timer.service][1].offer == timer.offer:
            peer, offer = self._held.pop(timer.service)
            text = "this computer has not heard of that version of the service yet"
            self._refuse(peer, offer, Unwilling("unknown_service", text, SOON_S), now)

    def catalogue_changed(self, services: list[ServiceId], now: Instant) -> None:
        """Retry the held offers for these services, and drop the state of those that were removed."""
        for service in services:
            if service in self._held:
                self.offer(*self._held.pop(service), now)
            if self._setting.catalogue.eliminated(service):
                self._claimed.pop(service, None)
                self._running.backoff.forget(service)
                forgotten = self.floors.forget(service)
                if forgotten is not None:
                    self._setting.outbox.persist(forgotten)

    # Reports.

    def report(self, changes: Changes, now: Instant) -> None:
        """Send each affected online master a report of its changed and failed replicas."""
        failed: dict[NodeId, list[ReportEntry]] = {}
        for replica in changes.failed:
            ballot = self.floors.obeyed(replica.service)
            failed.setdefault(ballot.node, []).append(ReportEntry(replica, ballot))
        masters = {self.floors.obeyed(service).node: None for service in changes.services}
        for master in [*masters, *(node for node in failed if node not in masters)]:
            if master != NO_BALLOT.node and self._setting.presence.is_present(master):
                entries = tuple(self._entries(master) + failed.get(master, []))
                self._send_report(master, entries, (), now, unchanged=False, unknown=False)

    def partners(self) -> list[NodeId]:
        """Return the other nodes that master the local replicas."""
        masters = [self.floors.obeyed(own.service).node for own in self._running.table.all()]
        return [node for node in dict.fromkeys(masters) if node not in (NO_BALLOT.node, self._setting.me)]

    def forget_node(self, node: NodeId) -> None:
        """Drop the supervision list of a node that went offline."""
        self._supervised.pop(node, None)

    def clear(self) -> None:
        """Drop the soft state received from masters, as after a sleep. The durable ballots remain."""
        self._supervised.clear()
        self._claimed.clear()
        self._held.clear()

    # Helpers.

    def _claimed_at_s(self, service: ServiceId) -> float:
        claimed = self._claimed.get(service)
        return claimed.at_s if claimed is not None else -inf

    def _send_inventory(self, peer: NodeId, services: tuple[ServiceId, ...], now: Instant) -> None:
        entries = []
        for service in services[: self._config.supervision.services_per_inventory_max]:
            if not self._setting.may_master(service, peer):
                continue
            existing = self._setting.catalogue.service(service)
            own = self._running.table.of(service)
            entries.append(
                InventoryEntry(
                    service=service,
                    ballot=self.floors.pledged(service),
                    heard_age_s=self.master_silence_s(service, peer, now),
                    holds=existing is not None and self._running.holds(existing.specification.object),
                    replica=self._running.shown(own) if own is not None else None,
                )
            )
        ready, capacity = self._running.surveyed, self._running.capacity()
        self._setting.outbox.send(peer, InventoryAnswer(tuple(entries), capacity, ready))

    def _refused_order(self, peer: NodeId, service: ServiceId, ballot: Ballot, now: Instant) -> str:
        if not self._setting.hears_me(peer, now):
            return "echo"
        if ballot.node != peer:
            return "not_its_ballot"
        if self._setting.catalogue.eliminated(service):
            # The floor of a removed service has been deleted, and no order may recreate it.
            return "unknown_service"
        if self._is_early(service, ballot):
            return EARLY
        if not self._setting.may_master(service, peer):
            return "not_entitled"
        return "lower_ballot" if ballot < self.floors.pledged(service) else ""

    def _is_early(self, service: ServiceId, ballot: Ballot) -> bool:
        """Return whether the ballot belongs to an activation that the local catalog does not know yet."""
        existing = self._setting.catalogue.service(service)
        if existing is None:
            return True
        beyond = first_ballot(existing.epoch + 1)
        self.floors.void_from(service, beyond)
        return ballot >= beyond

    def _unwilling(self, service: Service, offer: Offer, now: Instant) -> Unwilling | None:
        specification = service.specification
        if not service.active:
            return Unwilling("inactive", "this computer's catalogue shows the service inactive", SOON_S)
        if specification.version > offer.version:
            return Unwilling("old_version", f"version {specification.version} is known here", SOON_S)
        if service.lacking:
            return Unwilling("secret_missing", lacking_text(service), SOON_S)
        own = self._running.table.of(service.id)
        if own is None:
            return self._running.refuses(service.id, specification, now)
        if own.going or own.version != offer.version:
            return Unwilling("already_here", "an older replica has not stopped yet", SOON_S)
        return None

    def _accept_again(self, peer: NodeId, offer: Offer, now: Instant) -> None:
        """Accept an offer for an existing replica, whose acceptance was lost or which another master
        started.
        """
        own = self._running.table.of(offer.service)
        if own is None or own.stage is Stage.RESERVING:
            return
        if offer.ballot > self.floors.pledged(offer.service):
            self._raise([(offer.service, offer.ballot)], None)
        # Messages wait for earlier writes, so the response is sent only when the ballot is durable.
        self._answer_offer(peer, offer, own.id, Unwilling("", ""), now)

    def _hold(self, peer: NodeId, offer: Offer, now: Instant) -> None:
        """Hold the offer briefly, because the catalog update may arrive just after it."""
        config = self._config.supervision
        if self._setting.catalogue.eliminated(offer.service) or len(self._held) >= config.held_offers_max:
            self._refuse(peer, offer, Unwilling("unknown_service", "the service does not exist", SOON_S), now)
            return
        self._held[offer.service] = (peer, offer)
        due = HeldOfferDue(offer.service, offer.offer)
        self._setting.outbox.wake_in(config.held_offer_s, due, now)

    def _stop_order(self, peer: NodeId, order: StopOrder, now: Instant) -> None:
        code = self._refused_order(peer, order.service, order.ballot, now)
        own = self._running.table.of(order.service)
        if not code and (own is None or own.id != order.replica):
            code = "unknown_replica"
        if not code and self._must_wait(peer, order, [(order.service, order.ballot)]):
            return
        if not code and own is not None:
            self._note_claim(order.service, order.ballot, now)
            self._running.stop(own, order.drain_s, order.why, now)
        ballot = self.floors.pledged(order.service)
        self._setting.outbox.send(peer, StopAnswer(order.service, order.replica, ballot, code))

    def _supervision(self, peer: NodeId, message: Supervision, now: Instant) -> None:
        before = self._supervised.get(peer)
        entries = message.entries
        unknown = not self._setting.hears_me(peer, now)
        if not entries and before is not None and before.digest == message.digest:
            entries = before.entries
        unknown = unknown or message.digest != digest_of(entries)
        if unknown:
            self._send_report(peer, (), (), now, unchanged=True, unknown=True)
            return
        over = self._setting.catalogue.eliminated
        mine = [entry for entry in entries if entry.ballot.node == peer and not over(entry.service)]
        counting = [
            entry
            for entry in mine
            if not self._is_early(entry.service, entry.ballot)
            and self._setting.may_master(entry.service, peer)
            and entry.ballot >= self.floors.pledged(entry.service)
        ]
        if self._must_wait(peer, message, [(entry.service, entry.ballot) for entry in counting]):
            return
        self._supervised[peer] = Supervised(message.digest, entries)
        for entry in counting:
            self._note_claim(entry.service, entry.ballot, now)
        refused = tuple(
            SupervisionEntry(entry.service, self.floors.pledged(entry.service))
            for entry in mine
            if entry not in counting
        )
        own = self._entries(peer)
        unchanged = digest_of_reports(own) == message.reports
        shown = () if unchanged else tuple(own)
        self._send_report(peer, shown, refused, now, unchanged=unchanged, unknown=False)

    def _must_wait(self, peer: NodeId, order: Order, ballots: list[tuple[ServiceId, Ballot]]) -> bool:
        """Return whether the order must wait for its ballots to be persisted. It is then handled again."""
        pending = [(service, ballot) for service, ballot in ballots if ballot > self.floors.obeyed(service)]
        if not pending:
            return False
        if self._waiting < WAITING_MAX:
            self._waiting += 1
            self._raise(pending, (peer, order))
        return True

    def _raise(self, ballots: list[tuple[ServiceId, Ballot]], waiting: tuple[NodeId, Order] | None) -> None:
        """Persist the ballots as new floors, and handle the `waiting` order again when they are durable."""
        writes = [self.floors.raise_to(service, ballot) for service, ballot in ballots]

        def durable(outcome: Outcome, now: Instant) -> None:
            for service, ballot in ballots:
                self.floors.persisted(service, ballot)
            if waiting is not None:
                self._waiting -= 1
                self.order(*waiting, now)

        then = self._running.after(durable)
        self._setting.outbox.persist(*(write for write in writes if write is not None), then=then)

    def _entries(self, master: NodeId) -> list[ReportEntry]:
        """Return report entries for the replicas that the master listed, or whose ballot belongs to it."""
        supervised = self._supervised.get(master)
        named = {entry.service for entry in supervised.entries} if supervised is not None else set()
        entries = []
        for own in self._running.table.all():
            ballot = self.floors.obeyed(own.service)
            # Include replicas whose ballot is still being persisted. The master knows of them, and would
            # treat unlisted ones as lost.
            if own.service in named or master in (ballot.node, self.floors.pledged(own.service).node):
                entries.append(ReportEntry(self._running.shown(own), ballot))
        return entries

    def _note_claim(self, service: ServiceId, ballot: Ballot, now: Instant) -> None:
        self._claimed[service] = Claimed(ballot, now.boot_s, self._setting.start_of(ballot.node))

    def _refuse(self, peer: NodeId, offer: Offer, why: Unwilling, now: Instant) -> None:
        if why.retry_s > SOON_S and why.code != "backing_off":
            service = self._setting.catalogue.service(offer.service)
            name = service.name if service is not None else offer.service.hex()[:10]
            self._setting.outbox.notify(
                "refused", f"{name}: {why.reason}", service=offer.service, node=self._setting.me
            )
        self._answer_offer(peer, offer, NO_REPLICA, why, now)

    def _answer_offer(
        self, peer: NodeId, offer: Offer, replica: ReplicaId, why: Unwilling, now: Instant
    ) -> None:
        answer = OfferAnswer(
            offer.service,
            offer.offer,
            replica,
            self.floors.pledged(offer.service),
            why.code,
            why.reason,
            why.retry_s,
            self._running.capacity(),
        )
        self._setting.outbox.send(peer, answer)

    def _send_report(
        self,
        peer: NodeId,
        entries: tuple[ReportEntry, ...],
        refused: tuple[SupervisionEntry, ...],
        now: Instant,
        *,
        unchanged: bool,
        unknown: bool,
    ) -> None:
        supervised = self._supervised.get(peer)
        report = ReplicaReport(
            entries,
            unchanged,
            refused,
            unknown,
            supervised.digest if supervised is not None else b"",
            self._running.capacity(),
        )
        self._setting.outbox.send(peer, report)


ATTEMPTS_LEAST = 2
RARELY_S = 30.0
"""The interval, in seconds, at which a running replica repeats an unanswered key request."""


class Entrusting:
    """Requests the keys of the secrets that local replicas need from the master, until they arrive.

    Transitions of one replica's question:

        -      a local replica lacks keys               -> asked  `KeysQuery` goes to the master
        asked  `KeysDue`, and keys are still missing    -> asked  repeated until `wait_s` is over
        asked  `wait_s` is over, and it is not started  -> -      the replica fails and is retried later
        asked  the master knows no online key holder    -> -      as if `wait_s` were over
        asked  `wait_s` is over, and it is running      -> asked  repeated slowly, for its successor
        asked  all keys arrived, or the replica ended   -> -      a waiting replica may start

    A running replica also requests keys when a secret changes. The new key is then available before the
    replica is replaced, by which time the node that set the secret may be offline.

    `durable_ballot` returns the ballot that the executor follows for a service.
    """

    def __init__(
        self, setting: Setting, running: Running, secrets: SecretsHere, obeyed: Callable[[ServiceId], Ballot]
    ) -> None:
        self._setting = setting
        self._config = setting.config.secrets
        self._running = running
        self._secrets = secrets
        self._obeyed = obeyed

    def look(self, now: Instant) -> None:
        """Request keys for the local replicas that lack them, and let those that have all keys proceed."""
        for own in self._running.table.all():
            if own.going or own.stage is Stage.RESERVING:
                continue
            lacking = self._secrets.lacking(own.service)
            if not lacking:
                own.asked_s = None
                self._running.entrusted(own, now)
            elif own.asked_s is None:
                own.asked_s, own.asked = now.boot_s, 0
                self._ask(own, lacking, now)

    def answered(self, peer: NodeId, answer: KeysAnswer, now: Instant) -> None:
        """Store the keys that a holder sent, or give up if the master reports that no holder is online."""
        if answer.sealed:
            self._secrets.take(answer.service, answer.sealed)
            return
        own = self._running.table.of(answer.service)
        asked = own is not None and own.asked_s is not None and peer == self._obeyed(own.service).node
        # A new master may not know yet which nodes run the service.
        if own is not None and asked and own.asked >= ATTEMPTS_LEAST:
            self._give_up(own, now)

    def readers_came(self, nodes: Sequence[NodeId]) -> None:
        """Clear the backoff of services whose secrets these nodes can read, so that they can be retried at
        once.
        """
        for service in self._setting.catalogue.services():
            if any(key.node in nodes for secret in service.secrets for key in secret.keys):
                self._running.backoff.forget(service.id)

    def due(self, timer: KeysDue, now: Instant) -> None:
        """Repeat a replica's key request, or fail the replica if it has waited too long."""
        own = self._running.table.by_id(timer.replica)
        if own is None or own.going or own.asked_s is None or own.asked != timer.attempt:
            return
        lacking = self._secrets.lacking(own.service)
        if own.stage is Stage.ENTRUSTING and now.boot_s - own.asked_s >= self._config.wait_s:
            self._give_up(own, now)
        elif lacking:
            self._ask(own, lacking, now)

    def _give_up(self, own: OwnReplica, now: Instant) -> None:
        lacking = self._secrets.lacking(own.service)
        if own.stage is Stage.ENTRUSTING and lacking:
            self._running.not_entrusted(own, self._why(lacking), now)

    def _ask(self, own: OwnReplica, lacking: tuple[SealedSecret, ...], now: Instant) -> None:
        own.asked += 1
        master = self._obeyed(own.service).node
        if master != NO_BALLOT.node:
            wanted = tuple(secret.id for secret in lacking)
            self._setting.outbox.send(master, KeysQuery(own.service, wanted, own.asked))
        waited_s = now.boot_s - (own.asked_s or now.boot_s)
        pause_s = self._config.ask_again_s if waited_s < self._config.wait_s else RARELY_S
        self._setting.outbox.wake_in(pause_s, KeysDue(own.id, own.asked), now)
        if own.stage is Stage.ENTRUSTING and not own.detail:
            own.detail = "waits for the keys of its secrets"

    def _why(self, lacking: tuple[SealedSecret, ...]) -> str:
        """Return a message that names the missing secrets and the nodes that could provide their keys."""
        named = ", ".join(secret.name for secret in lacking)
        holders = list(dict.fromkeys(key.node for secret in lacking for key in secret.keys))
        here = [node for node in holders if self._setting.presence.is_present(node)]
        if here:
            return f"its secrets {named} did not come from {self._names(here)}"
        return (
            f"nobody who is here can read its secrets {named}: one of {self._names(holders)} must come,"
            " or they are set anew"
        )

    def _names(self, nodes: list[NodeId]) -> str:
        names = [self._setting.name(node) for node in nodes[:3]]
        return ", ".join(names) + (", …" if len(nodes) > len(names) else "")


PARTNERS_PURPOSE = "running"


class Executor:
    """The executor agent, which runs replicas on this node as masters order and as the node's owner allows.

    `secrets` gives access to the service secrets that this node can decrypt.
    """

    def __init__(
        self, setting: Setting, holdings: ObjectsHere, secrets: SecretsHere, pens: Callable[[], PensHere]
    ) -> None:
        self._pens = pens
        self._secrets = secrets
        self._setting = setting
        self._running = Running(setting, holdings, self._owner, secrets, self._flush, pens)
        self._obeying = Obeying(setting, self._running)
        obeyed = self._obeying.floors.obeyed
        self._entrusting = Entrusting(setting, self._running, secrets, obeyed)
        self._partners: list[NodeId] = []
        self._epoch = 0
        iterations = setting.config.iterations
        self._rhythm = Rhythm(iterations, iterations.orphans_at_s, setting.rng)

    # Queries for the API and the core.

    def replicas(self) -> tuple[Replica, ...]:
        """Return the current state of this node's replicas, oldest first."""
        return tuple(self._running.shown(own) for own in self._running.table.all())

    def cpus_for(self, member: MemberId) -> float:
        """Return the most CPU cores that a replica of this member's service may use on this node."""
        gives = self._owner().contribution
        return (gives.share if gives.share and self._setting.sharer(member) is not None else gives).cpus

    def expected(self, now: Instant) -> list[SignedSpecification]:
        """Return the active single-replica services that could fail over to this node without a download."""
        running = self._running
        return [
            one.specification
            for one in self._setting.catalogue.services()
            if one.active
            and one.replicas == 1
            and running.table.of(one.id) is None
            and running.holds(one.specification.object)
            and running.refuses(one.id, one.specification, now) is None
        ]

    def room_for(self, service: ServiceId) -> Capacity:
        """Return the capacity available to a new version of the service, ignoring its own and stopping
        replicas.
        """
        return self._running.capacity(lambda own: not own.going and own.service != service)

    def master_of(self, service: ServiceId, now: Instant) -> NodeId:
        """Return the master that the service's local replica follows, or b"" if there is no local replica."""
        own = self._running.table.of(service)
        return self._obeying.floors.obeyed(service).node if own is not None else NO_BALLOT.node

    # The interface for volumes (`colla.core.volumes.controller.LocalPrograms`).

    def program(self, service: ServiceId) -> ProgramPhase:
        """Return the phase of the local replica of a service with a volume."""
        return self._running.program(service)

    def lacks_keys(self, service: ServiceId) -> bool:
        """Return whether this node lacks the key of any of the service's secrets."""
        return bool(self._secrets.lacking(service))

    def prepare(self, service: Service, holder: NodeId, now: Instant) -> None:
        """Fetch the service's files from the primary in advance, because a standby may have to run it at any
        time.
        """
        self._running.preseed(Preseed(service.id, service.specification.version, (holder,)), now)

    def end_program(self, service: ServiceId, why: str, now: Instant) -> None:
        """Stop the service's local replica without draining, if the service has a volume."""
        own = self._running.table.of(service)
        if own is not None and own.specification.keeps is not None and not own.going:
            self._running.stop(own, 0.0, why, now)
            self._flush(now)

    def await_pen(self, service: ServiceId, why: str, now: Instant) -> None:
        """Set the reason why the local replica still waits for the primary lease, or launch it if `why` is
        empty.
        """
        own = self._running.table.of(service)
        if own is not None and own.stage is Stage.AWAITING and (not why or why != own.detail):
            if not why:
                # The lease may arrive in the same step in which the owner withdraws permission, before the
                # executor has seen that.
                self._running.enforce(now)
            if own.stage is Stage.AWAITING and self._running.table.of(service) is own:
                self._running.await_pen(own, why)
            self._flush(now)

    # Event handlers.

    def start(self, now: Instant) -> None:
        """List the replicas that survived the last run, and start the periodic check for orphans."""
        self._running.survey()
        self._look_for_orphans_in(self._setting.config.supervision.orphans_interval_s, now)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        """Drop stale master state after a sleep, and check which replicas still run."""
        self._obeying.clear()
        self._running.survey()
        self._flush(now)

    @hears(InventoryQuery, Offer, StopOrder, Supervision)
    def from_dispatcher(
        self, peer: NodeId, message: InventoryQuery | Offer | StopOrder | Supervision, now: Instant
    ) -> None:
        """Handle a master's order or a dispatcher's query. A node with a full disk ignores both."""
        if self._setting.own.disk_full:
            return
        match message:
            case InventoryQuery():
                self._obeying.inventory(peer, message, now)
            case Offer():
                self._obeying.offer(peer, message, now)
            case StopOrder() | Supervision():
                self._obeying.order(peer, message, now)
            case _:
                assert_never(message)
        self._flush(now)

    @hears(StrandedQuery)
    def stranded(self, peer: NodeId, query: StrandedQuery, now: Instant) -> None:
        """Tell a user agent whether a ready replica still runs here without a master."""
        own = self._running.table.of(query.service)
        replica = own.id if own is not None and own.stage is Stage.READY else None
        self._setting.outbox.send(peer, StrandedAnswer(query.service, replica), unbarriered=True)

    @hears(Preseed)
    def preseed(self, peer: NodeId, message: Preseed, now: Instant) -> None:
        """Fetch the files of a service that its master may soon place on this node."""
        if self._setting.may_master(message.service, peer):
            self._running.preseed(message, now)
        self._flush(now)

    @hears(KeysAnswer)
    def keys_answered(self, peer: NodeId, message: KeysAnswer, now: Instant) -> None:
        """Handle keys from a key holder, or the master's report that no holder is online."""
        self._entrusting.answered(peer, message, now)
        self._flush(now)

    @hears(HeldOfferDue, DrainDue, StopRetryDue, StartSlotDue, SurveyDue, OrphansDue, KeysDue)
    def timer(self, timer: Timer, late_s: float, now: Instant) -> None:
        """Pass an executor timer to the component that set it."""
        match timer:
            case HeldOfferDue():
                self._obeying.held_offer_due(timer, now)
            case DrainDue():
                self._running.drain_due(timer)
            case StopRetryDue():
                self._running.stop_retry_due(timer)
            case StartSlotDue():
                self._running.slot_due(now)
            case SurveyDue():
                self._running.survey_due(timer)
            case KeysDue():
                self._entrusting.due(timer, now)
            case OrphansDue():
                if timer.epoch == self._epoch:
                    self._obeying.judge_floors()
                    self._obeying.tell_orphans(now)
                    self._look_for_orphans_in(self._setting.config.supervision.orphans_interval_s, now)
            case _:
                raise TypeError(f"not for an executor: {timer!r}")
        self._flush(now)

    @hears(ReplicaReady)
    def replica_ready(self, replica: ReplicaId, now: Instant) -> None:
        """Mark the replica as ready, and report that to its master."""
        self._running.ready(replica, now)
        self._flush(now)

    @hears(ReplicaUnhealthy)
    def replica_unhealthy(self, replica: ReplicaId, why: str, now: Instant) -> None:
        """Mark the replica as unhealthy, and report that to its master."""
        self._running.unhealthy(replica, why, now)
        self._flush(now)

    @hears(ReplicaWroteUnkept)
    def replica_wrote_unkept(self, replica: ReplicaId, folder: str, now: Instant) -> None:
        """Warn the service's owner that the replica writes data to a directory that is not in a volume."""
        if (own := self._running.table.by_id(replica)) is not None:
            first, kept = ("", folder) if folder.startswith("~") else ("write to $COLLA_DATA and ", "/data")
            text = (
                f"what it writes to {folder} is lost at each deploy or move. "
                f'To keep it, {first}add data = "{kept}" below [keeps] in colla.toml.'
            )
            self._setting.outbox.notify("unkept", text, service=own.service)

    @hears(ReplicaExited)
    def replica_exited(self, replica: ReplicaId, why: str, now: Instant) -> None:
        """Record that the replica exited on its own, and report that to its master."""
        self._running.exited(replica, why, now)
        self._flush(now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        for change in changes:
            if not self._setting.presence.is_present(change.node):
                self._obeying.forget_node(change.node)
        self._entrusting.readers_came([change.node for change in changes if change.appeared])

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        self._running.enforce(now)
        self._obeying.catalogue_changed(list(services), now)
        self._flush(now)

    @hears(ContributionChanged)
    def contribution_changed(self, now: Instant) -> None:
        self._running.enforce(now)
        self._running.mark_all_changed()
        # Newly attached environments may already run replicas.
        self._running.survey()
        self._flush(now)

    # Helpers.

    def _look_for_orphans_in(self, seconds: float, now: Instant) -> None:
        self._epoch += 1
        if self._rhythm.given:
            seconds = self._rhythm.wait_s(now)
        self._setting.outbox.wake_in(seconds, OrphansDue(self._epoch), now)

    def _owner(self) -> Owner:
        member = self._setting.membership.owner_of(self._setting.identity.node)
        # A node that was removed from the group runs nothing for it.
        given = self._setting.own.contribution if member is not None else GIVES_NOTHING
        own = self._setting.own
        return Owner(given, own.environments, member, own.isolation, own.unbounded)

    def _flush(self, now: Instant) -> None:
        self._entrusting.look(now)
        self._running.renew(now)
        changes = self._running.take_changes()
        self._obeying.report(changes, now)
        for service in changes.services:
            self._pens().program_changed(service, now)
        partners = self._obeying.partners()
        if partners != self._partners:
            self._partners = partners
            self._setting.partners.set_partners(PARTNERS_PURPOSE, partners, now)
