"""The executor: runs replicas through execution environments, on the terms of this computer's owner.

It has the replicas (`replicas`), obeys masters by their ballots, and asks them for the keys of secrets. At the start it surveys what
runs, adopts what it knows and stops the rest; until then it accepts nothing. It stops, without any order, what its own catalogue shows
inactive or eliminated and what its owner does not give any more; all else it keeps running, also when it hears from nobody:
availability first. Only programs that keep data start and stop by the pen (`keeping`).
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
"""Orders that wait for their ballot to be durable; more are refused by silence and repeated by their master."""
EARLY = "early"
"""An order's code: its ballot is of an activation that this node has yet to hear of."""
Order = StopOrder | Supervision


class HeldOfferDue(Timer, frozen=True):
    """An offer waited long enough for the executor's own catalogue to know its version."""

    service: ServiceId
    offer: int


class OrphansDue(Timer, frozen=True):
    """Look whether a replica here is supervised by nobody; stale when `epoch` is not the newest."""

    epoch: int


class KeysDue(Timer, frozen=True):
    """An executor has waited for keys: ask again, or give up. Stale unless it stands at this attempt."""

    replica: ReplicaId
    attempt: int


class Supervised(msgspec.Struct):
    """What one master's node said last: its digest and entries."""

    digest: bytes
    entries: tuple[SupervisionEntry, ...]


class Claimed(msgspec.Struct, frozen=True):
    """When a master last gave an order for a service that counted, and its node's start number then."""

    ballot: Ballot
    at_s: float
    start: int


class Obeying:
    """An executor towards masters: whose orders count, what it answers, and what it reports.

    Transitions of one order (an offer, a stop order, a supervision) for one service:

        arrived  its sender does not hear this node  -> refused  `echo`: the answer shows it that it is heard
        arrived  its ballot is not its sender's      -> refused  `not_its_ballot`
        arrived  its activation is not known here    -> refused  `early`; an offer waits a moment for the catalogue
        arrived  its ballot is below the pledge      -> refused  `lower_ballot`
        arrived  its ballot is above what is obeyed  -> waiting  the ballot is being persisted
        arrived  its ballot is obeyed                -> obeyed   carried out
        waiting  Persisted                           -> arrived  judged once more

    Invariants: no order of a lower ballot is carried out after one of a higher; a ballot is on disk before it is obeyed
    (`BallotFloors`). An offer names a version only; what is started is what this node's own, verified catalogue holds.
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

    # Questions.

    def inventory(self, peer: NodeId, query: InventoryQuery, now: Instant) -> None:
        """A dispatcher asks what runs here."""
        self._send_inventory(peer, query.services, now)

    def tell_orphans(self, now: Instant) -> None:
        """Tell all dispatchers of the replicas here that no master has claimed for a while: one of them masters them,
        or will, and would otherwise not know (the offer's master lost an election meanwhile; this node restarted).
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
        """No master gets above an excessive ballot: have it outranked, or forget it when it is void."""
        for service in self.floors.services():
            ballot = self.floors.pledged(service)
            tell_excessive(self._setting, service, ballot)
            if is_void(self._setting, service, ballot):
                self.floors.void_from(service, ballot)

    def master_silence_s(self, service: ServiceId, asker: NodeId, now: Instant) -> float:
        """How long ago the obeyed master was heard (negative: never, the asker itself, or it restarted since)."""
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
        """A master offers a replica: accept and reserve, or refuse with a reason."""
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
        """The replica's id and the offer's ballot are durable."""
        self.floors.persisted(offer.service, offer.ballot)
        if own is None:
            gone = Unwilling("stopped", "the owner or the catalogue decided otherwise meanwhile", SOON_S)
            self._refuse(peer, offer, gone, now)
        else:
            self._note_claim(offer.service, offer.ballot, now)
            self._answer_offer(peer, offer, own.id, Unwilling("", ""), now)

    def order(self, peer: NodeId, order: Order, now: Instant) -> None:
        """A stop order or a supervision; carried out once its ballots are durable."""
        match order:
            case StopOrder():
                self._stop_order(peer, order, now)
            case Supervision():
                self._supervision(peer, order, now)
            case _:
                assert_never(order)

    def held_offer_due(self, timer: HeldOfferDue, now: Instant) -> None:
        """The catalogue did not catch up with an offer in time."""
        if timer.service in self._held and self._held[timer.service][1].offer == timer.offer:
            peer, offer = self._held.pop(timer.service)
            text = "this computer has not heard of that version of the service yet"
            self._refuse(peer, offer, Unwilling("unknown_service", text, SOON_S), now)

    def catalogue_changed(self, services: list[ServiceId], now: Instant) -> None:
        """Held offers may be judged now; eliminated services need no floor."""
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
        """Tell masters what changed."""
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
        """The nodes that master the replicas here."""
        masters = [self.floors.obeyed(own.service).node for own in self._running.table.all()]
        return [node for node in dict.fromkeys(masters) if node not in (NO_BALLOT.node, self._setting.me)]

    def forget_node(self, node: NodeId) -> None:
        """The node is absent."""
        self._supervised.pop(node, None)

    def clear(self) -> None:
        """This node slept: what masters said is stale; what is obeyed stays."""
        self._supervised.clear()
        self._claimed.clear()
        self._held.clear()

    # Steps.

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
            # Its floor is forgotten: nothing may bring it back.
            return "unknown_service"
        if self._is_early(service, ballot):
            return EARLY
        if not self._setting.may_master(service, peer):
            return "not_entitled"
        return "lower_ballot" if ballot < self.floors.pledged(service) else ""

    def _is_early(self, service: ServiceId, ballot: Ballot) -> bool:
        """Whether it is of an activation that this node has not heard of from the service's owner."""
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
        """The replica is here already: the acceptance was lost, or another master had it started."""
        own = self._running.table.of(offer.service)
        if own is None or own.stage is Stage.RESERVING:
            return
        if offer.ballot > self.floors.pledged(offer.service):
            self._raise([(offer.service, offer.ballot)], None)
        # Sends wait for earlier persists, so that the answer leaves only when the ballot is durable.
        self._answer_offer(peer, offer, own.id, Unwilling("", ""), now)

    def _hold(self, peer: NodeId, offer: Offer, now: Instant) -> None:
        """The multicast of the catalogue may be just behind the offer."""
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
        """Persist the ballots that are not obeyed yet; the order comes again when they are durable."""
        pending = [(service, ballot) for service, ballot in ballots if ballot > self.floors.obeyed(service)]
        if not pending:
            return False
        if self._waiting < WAITING_MAX:
            self._waiting += 1
            self._raise(pending, (peer, order))
        return True

    def _raise(self, ballots: list[tuple[ServiceId, Ballot]], waiting: tuple[NodeId, Order] | None) -> None:
        """Persist what is not on its way to the disk yet; the ballots are obeyed, and the order is judged again, when it is."""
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
        """What this master is told of: its services by its word, or by the ballot that is obeyed or pledged."""
        supervised = self._supervised.get(master)
        named = {entry.service for entry in supervised.entries} if supervised is not None else set()
        entries = []
        for own in self._running.table.all():
            ballot = self.floors.obeyed(own.service)
            # Also what is about to obey it: it was told so already, and would take what is not listed for gone.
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
"""A replica that runs, and lacks keys that nobody gave, asks this often."""


class Entrusting:
    """An executor and the keys of the secrets that its replicas need: asking the master for them until they are here.

    Transitions of one replica's question:

        -       the replica is here and lacks keys       -> asked   `KeysQuery` to the master whose ballot is obeyed
        asked   `KeysDue`, keys still lack               -> asked   once more, at most until `wait_s`
        asked   `wait_s` over, the replica has not begun -> -       it fails with the reason, and is tried again later
        asked   the master knows no holder who is here   -> -       as if that time were over
        asked   `wait_s` over, the replica runs          -> asked   its successor will need them: asked ever more rarely
        asked   all keys are here, or the replica left   -> -       one that waits for a start slot may start

    A replica that runs asks as well when a secret is changed: so the new key is here before the replica is replaced, when
    whoever set it may be gone already.

    `obeyed` gives the ballot that is obeyed for a service.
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
        """Replicas or secrets may have changed: ask for what lacks, let go on what has all."""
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
        """A holder sent keys, or the master says that there is none."""
        if answer.sealed:
            self._secrets.take(answer.service, answer.sealed)
            return
        own = self._running.table.of(answer.service)
        asked = own is not None and own.asked_s is not None and peer == self._obeyed(own.service).node
        # A master that has just begun may not know yet who runs the service.
        if own is not None and asked and own.asked >= ATTEMPTS_LEAST:
            self._give_up(own, now)

    def readers_came(self, nodes: Sequence[NodeId]) -> None:
        """Computers that can read secrets are here again: what failed for want of them may be tried at once."""
        for service in self._setting.catalogue.services():
            if any(key.node in nodes for secret in service.secrets for key in secret.keys):
                self._running.backoff.forget(service.id)

    def due(self, timer: KeysDue, now: Instant) -> None:
        """Ask again, or give up."""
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
        """Which secrets did not come, and whose computers could give them."""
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
    """See the module's docstring. `secrets` are those of services that this node can read."""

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

    # What the API and the node read.

    def replicas(self) -> tuple[Replica, ...]:
        """The replicas of this node as they are now, the oldest first."""
        return tuple(self._running.shown(own) for own in self._running.table.all())

    def cpus_for(self, member: MemberId) -> float:
        """The cores that a replica of this member may use here at most."""
        gives = self._owner().contribution
        return (gives.share if gives.share and self._setting.sharer(member) is not None else gives).cpus

    def expected(self, now: Instant) -> list[SignedSpecification]:
        """The services that run only once, elsewhere, whose object is here, and which this node would take."""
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
        """What a new version of the service would find here: what stops, and its own replica, make room."""
        return self._running.capacity(lambda own: not own.going and own.service != service)

    def master_of(self, service: ServiceId, now: Instant) -> NodeId:
        """The master that this node's replica of the service obeys, or b""."""
        own = self._running.table.of(service)
        return self._obeying.floors.obeyed(service).node if own is not None else NO_BALLOT.node

    # What the pen asks for: `keeping.keeper.ProgramsHere`.

    def program(self, service: ServiceId) -> ProgramPhase:
        return self._running.program(service)

    def lacks_keys(self, service: ServiceId) -> bool:
        return bool(self._secrets.lacking(service))

    def prepare(self, service: Service, holder: NodeId, now: Instant) -> None:
        """A seat may have to run the program at any moment: it fetches the files ahead."""
        self._running.preseed(Preseed(service.id, service.specification.version, (holder,)), now)

    def end_program(self, service: ServiceId, why: str, now: Instant) -> None:
        """Stop the service's replica here, if it keeps data."""
        own = self._running.table.of(service)
        if own is not None and own.specification.keeps is not None and not own.going:
            self._running.stop(own, 0.0, why, now)
            self._flush(now)

    def await_pen(self, service: ServiceId, why: str, now: Instant) -> None:
        """Why a replica that waits for the pen has to wait on; empty: it is launched."""
        own = self._running.table.of(service)
        if own is not None and own.stage is Stage.AWAITING and (not why or why != own.detail):
            if not why:
                # The pen may come in the very step in which the owner says no, and before this has heard of that.
                self._running.enforce(now)
            if own.stage is Stage.AWAITING and self._running.table.of(service) is own:
                self._running.await_pen(own, why)
            self._flush(now)

    # What it hears.

    def start(self, now: Instant) -> None:
        """The node starts."""
        self._running.survey()
        self._look_for_orphans_in(self._setting.config.supervision.orphans_interval_s, now)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        """The computer slept."""
        self._obeying.clear()
        self._running.survey()
        self._flush(now)

    @hears(InventoryQuery, Offer, StopOrder, Supervision)
    def from_dispatcher(
        self, peer: NodeId, message: InventoryQuery | Offer | StopOrder | Supervision, now: Instant
    ) -> None:
        """A master orders something, or a dispatcher asks. Who cannot write down a ballot obeys none."""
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
        """A user agent looks for what runs on without a master."""
        own = self._running.table.of(query.service)
        replica = own.id if own is not None and own.stage is Stage.READY else None
        self._setting.outbox.send(peer, StrandedAnswer(query.service, replica), unbarriered=True)

    @hears(Preseed)
    def preseed(self, peer: NodeId, message: Preseed, now: Instant) -> None:
        """A service may come here soon."""
        if self._setting.may_master(message.service, peer):
            self._running.preseed(message, now)
        self._flush(now)

    @hears(KeysAnswer)
    def keys_answered(self, peer: NodeId, message: KeysAnswer, now: Instant) -> None:
        """Somebody gives keys, or the master knows nobody who could."""
        self._entrusting.answered(peer, message, now)
        self._flush(now)

    @hears(HeldOfferDue, DrainDue, StopRetryDue, StartSlotDue, SurveyDue, OrphansDue, KeysDue)
    def timer(self, timer: Timer, late_s: float, now: Instant) -> None:
        """A timer is due."""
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
        """A replica serves."""
        self._running.ready(replica, now)
        self._flush(now)

    @hears(ReplicaUnhealthy)
    def replica_unhealthy(self, replica: ReplicaId, why: str, now: Instant) -> None:
        """A replica fails its health check."""
        self._running.unhealthy(replica, why, now)
        self._flush(now)

    @hears(ReplicaWroteUnkept)
    def replica_wrote_unkept(self, replica: ReplicaId, folder: str, now: Instant) -> None:
        """The service's owner is to know."""
        if (own := self._running.table.by_id(replica)) is not None:
            first, kept = ("", folder) if folder.startswith("~") else ("write to $COLLA_DATA and ", "/data")
            text = (
                f"what it writes to {folder} is lost at each deploy or move. "
                f'To keep it, {first}add data = "{kept}" below [keeps] in colla.toml.'
            )
            self._setting.outbox.notify("unkept", text, service=own.service)

    @hears(ReplicaExited)
    def replica_exited(self, replica: ReplicaId, why: str, now: Instant) -> None:
        """A replica ended by itself."""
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
        # Environments may have come: they know what they run.
        self._running.survey()
        self._flush(now)

    # Steps.

    def _look_for_orphans_in(self, seconds: float, now: Instant) -> None:
        self._epoch += 1
        if self._rhythm.given:
            seconds = self._rhythm.wait_s(now)
        self._setting.outbox.wake_in(seconds, OrphansDue(self._epoch), now)

    def _owner(self) -> Owner:
        member = self._setting.membership.owner_of(self._setting.identity.node)
        # Who was taken out of the group runs nothing for it any more.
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
