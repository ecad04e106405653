"""The life cycle of this node's replicas, and admission control by the node owner's limits.

Transitions of one replica:

    -                            an offer is accepted          -> reserving        its id is persisted
    -                            found running, and stored     -> starting, ready  it is adopted
    reserving                    Persisted                     -> queued           few start at a time
    reserving                    Persisted, keys are missing   -> entrusting       the keys are requested
    entrusting                   all keys arrived              -> queued
    entrusting                   the keys timed out            -> -                fails with backoff
    queued                       a slot is free, no object     -> fetching
    queued                       a slot is free, has object    -> launching
    queued                       no node has the object        -> -                fails with backoff
    fetching                     ObjectFetched                 -> launching
    queued, fetching             a secret just changed         -> entrusting
    queued, fetching             has object, and a volume      -> awaiting         an election starts
    awaiting                     this node is primary          -> launching
    awaiting                     a secret just changed         -> entrusting
    awaiting                     told to stop                  -> -                nothing was launched
    fetching                     FetchFailed                   -> -                fails with backoff
    launching                    ReplicaLaunched               -> starting
    launching                    LaunchFailed                  -> -                fails with backoff
    launching, starting          ReplicaReady                  -> ready
    unhealthy                    ReplicaReady                  -> ready
    launching, starting, ready   ReplicaUnhealthy              -> unhealthy
    starting, ready, unhealthy   ReplicaExited, or not found   -> -                fails with backoff
    launching                    ReplicaExited                 -> -                fails with backoff
    reserving, queued, fetching  told to stop                  -> -                nothing was launched
    entrusting                   told to stop                  -> -                nothing was launched
    launching, starting          told to stop                  -> leaving          drains for `drain_s`
    ready, unhealthy             told to stop                  -> leaving          drains for `drain_s`
    leaving                      DrainDue, or no drain time    -> stopping         after a pending launch
    leaving                      ReplicaExited                 -> -
    stopping                     ReplicaStopped, or not found  -> -                its entry is deleted

Invariants: a node has at most one replica per service. A replica's id is on disk before `LaunchReplica`, and
its stored entry is deleted only after the replica is known not to run. A crash between any two effects
therefore leaves either an entry without a running replica, which is deleted, or a replica with its entry,
which is adopted. A running replica without an entry is stopped.

A replica stops at once, without an order, if the local catalog shows its service as inactive, removed or not
allowed here, or if the owner no longer contributes what it needs. All other replicas keep running, even in a
partition. However, a program with a volume runs only on the primary (`colla.core.volumes`), and it stops on
its own as soon as its next version could start here.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import msgspec

from colla.core.contract.bounds import SupervisionConfig
from colla.core.contract.codec import Timer
from colla.core.contract.effects import (
    DropCell,
    Durable,
    FetchObject,
    LaunchReplica,
    StopReplica,
    StoreCell,
    SurveyReplicas,
    Write,
)
from colla.core.contract.events import (
    FetchFailed,
    FetchProgressed,
    LaunchFailed,
    Outcome,
    ReplicasSurveyed,
    StopFailed,
    SurveyedReplica,
)
from colla.core.contract.outbox import Alarm, Then
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.services.messages import NOT_ENTRUSTED, Capacity, Preseed
from colla.core.services.secrets import SecretsHere
from colla.model.contribution import AgentKind, Contribution, refuses, refuses_unbounded
from colla.model.ids import MemberId, NodeId, ObjectId, ReplicaId, ServiceId, random_id
from colla.model.location import Replica, ReplicaPhase
from colla.model.rendezvous import nearest
from colla.model.service import SignedSpecification

CELL_PREFIX = "replica/"
PRESEEDS_MAX = 2
"""The most objects that are prefetched at the same time."""
SOON_S = 1.0
LATER_S = 10.0
MIB = 2**20


class DrainDue(Timer, frozen=True):
    """A timer that stops a replica at the end of its drain period."""

    replica: ReplicaId


class StopRetryDue(Timer, frozen=True):
    """A timer for retrying to stop a replica. It is stale unless `attempt` is the current one."""

    replica: ReplicaId
    attempt: int


class StartSlotDue(Timer, frozen=True):
    """A timer that frees the start slot of a replica that is slow to become ready."""

    replica: ReplicaId


class SurveyDue(Timer, frozen=True):
    """A timer for asking the environments what they run. It is stale unless `epoch` is the latest."""

    epoch: int


class ReplicaCell(msgspec.Struct, frozen=True, array_like=True):
    """The data that are stored on disk for each local replica, so that it can be adopted after a restart."""

    service: ServiceId
    specification: SignedSpecification


class Stage(enum.StrEnum):
    """The life cycle stage of a local replica. The module docstring lists the transitions."""

    RESERVING = "reserving"
    ENTRUSTING = "entrusting"
    QUEUED = "queued"
    FETCHING = "fetching"
    AWAITING = "awaiting"
    LAUNCHING = "launching"
    STARTING = "starting"
    READY = "ready"
    UNHEALTHY = "unhealthy"
    LEAVING = "leaving"
    STOPPING = "stopping"


PHASES = {
    Stage.RESERVING: ReplicaPhase.PREPARING,
    Stage.ENTRUSTING: ReplicaPhase.PREPARING,
    Stage.QUEUED: ReplicaPhase.PREPARING,
    Stage.FETCHING: ReplicaPhase.PREPARING,
    Stage.AWAITING: ReplicaPhase.PREPARING,
    Stage.LAUNCHING: ReplicaPhase.STARTING,
    Stage.STARTING: ReplicaPhase.STARTING,
    Stage.READY: ReplicaPhase.READY,
    Stage.UNHEALTHY: ReplicaPhase.UNHEALTHY,
    Stage.LEAVING: ReplicaPhase.STOPPING,
    Stage.STOPPING: ReplicaPhase.STOPPING,
}
UNLAUNCHED = (Stage.RESERVING, Stage.ENTRUSTING, Stage.QUEUED, Stage.FETCHING, Stage.AWAITING)
IN_SLOT = (Stage.FETCHING, Stage.LAUNCHING, Stage.STARTING)
RUNS = (Stage.STARTING, Stage.READY, Stage.UNHEALTHY)


class ProgramPhase(enum.Enum):
    """The phase of a local replica with a volume, as far as primary election is concerned."""

    NONE = "there is none"
    UNKNOWN = "one of an earlier start may run"
    COMES = "its files or secrets are not here yet"
    WAITS = "it lacks only the pen"
    RUNS = "it was launched"
    ENDS = "it was told to stop"


class PensHere(Protocol):
    """The queries and notifications that the executor needs from the volume subsystem."""

    def refuses(self, service: ServiceId, now: Instant) -> str: ...
    def seated(self) -> list[ServiceId]: ...
    def program_changed(self, service: ServiceId, now: Instant) -> None: ...


class OwnReplica(msgspec.Struct):
    """The executor's state for one replica on this node. Times are in seconds of the boot clock.

    `order` is its creation sequence number. `pending` is true while an effect for it is in flight. It
    occupies a start slot until `slot_until_s`. `stop_due` is true once it has drained. It has lacked keys of
    secrets since `keys_requested_s`, and has requested them `key_requests` times.
    """

    id: ReplicaId
    service: ServiceId
    specification: SignedSpecification
    stage: Stage
    order: int
    living: int = 0
    holders: tuple[NodeId, ...] = ()
    pending: bool = False
    ready_since_s: float | None = None
    slot_until_s: float = 0.0
    detail: str = ""
    why: str = ""
    stop_attempts: int = 0
    stop_due: bool = False
    asked_s: float | None = None
    asked: int = 0
    renew_s: float = 0.0
    """The boot clock time before which the files of its next version are not requested again."""

    @property
    def version(self) -> int:
        return self.specification.version

    @property
    def going(self) -> bool:
        """Whether the replica has been told to stop."""
        return self.stage in (Stage.LEAVING, Stage.STOPPING)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(ReplicaCell)


class ReplicaTable:
    """All replicas on this node, and the stored entries from an earlier start that are not reconciled yet."""

    def __init__(self, durable: Durable, detail_chars_max: int) -> None:
        """Load the stored replica entries. Raises `ValueError` if one is corrupt."""
        self._detail_chars_max = detail_chars_max
        self._by_service: dict[ServiceId, OwnReplica] = {}
        self._order = 0
        self.remembered: dict[ReplicaId, ReplicaCell] = {}
        for name in sorted(durable.cells):
            if name.startswith(CELL_PREFIX):
                replica = ReplicaId(bytes.fromhex(name.removeprefix(CELL_PREFIX)))
                try:
                    self.remembered[replica] = _decoder.decode(durable.cells[name])
                except msgspec.DecodeError as error:
                    raise ValueError(f"the cell {name} is corrupt: {error}") from None

    def add(
        self, replica: ReplicaId, service: ServiceId, specification: SignedSpecification, stage: Stage
    ) -> OwnReplica:
        """Add a replica and return it. Raises `AssertionError` if the service already has a local replica."""
        if service in self._by_service:
            raise AssertionError("at most one replica per service on a node")
        self._order += 1
        own = OwnReplica(replica, service, specification, stage, self._order)
        self._by_service[service] = own
        return own

    def remove(self, own: OwnReplica) -> None:
        """Remove the replica from the table, unless it has already been replaced."""
        if self._by_service.get(own.service) is own:
            del self._by_service[own.service]

    def of(self, service: ServiceId) -> OwnReplica | None:
        """Return the service's local replica, or None if there is none."""
        return self._by_service.get(service)

    def may_run_in(self, service: ServiceId) -> str:
        """Return the kind of environment that may still run the service's replica from an earlier start, or
        "".
        """
        cells = self.remembered.values()
        return next((cell.specification.environment for cell in cells if cell.service == service), "")

    def by_id(self, replica: ReplicaId) -> OwnReplica | None:
        for own in self._by_service.values():
            if own.id == replica:
                return own
        return None

    def all(self) -> list[OwnReplica]:
        """Return all local replicas, oldest first."""
        return sorted(self._by_service.values(), key=lambda own: own.order)

    def in_slots(self, now_s: float) -> int:
        """Return how many replicas currently occupy a start slot."""
        return sum(
            1
            for own in self._by_service.values()
            if own.stage in IN_SLOT and (own.stage is not Stage.STARTING or now_s < own.slot_until_s)
        )

    def next_queued(self) -> OwnReplica | None:
        """Return the queued replica to start next: the one with the fewest live replicas elsewhere, then the
        oldest.
        """
        queued = [own for own in self._by_service.values() if own.stage is Stage.QUEUED]
        return min(queued, key=lambda own: (own.living, own.order), default=None)

    def shown(self, own: OwnReplica, node: NodeId, *, draining: bool) -> Replica:
        """Return the replica's state in the form that is reported to masters."""
        phase = PHASES[own.stage]
        if draining and phase is ReplicaPhase.READY:
            phase = ReplicaPhase.DRAINING
        detail = (own.why if own.going else own.detail)[: self._detail_chars_max]
        return Replica(own.id, own.service, node, own.version, phase, detail)


def store_cell(replica: ReplicaId, service: ServiceId, specification: SignedSpecification) -> Write:
    """Return the disk write that stores a replica's id, service and specification."""
    cell = ReplicaCell(service, specification)
    return StoreCell(CELL_PREFIX + replica.hex(), _encoder.encode(cell))


def drop_cell(replica: ReplicaId) -> Write:
    """Return the disk write that deletes a replica's stored entry."""
    return DropCell(CELL_PREFIX + replica.hex())


class Changes(msgspec.Struct):
    """The services whose local replica changed, and the replicas that failed, since the last
    `take_changes`.
    """

    services: dict[ServiceId, None] = {}
    failed: list[Replica] = []


class ObjectsHere(Protocol):
    """The queries that the executor needs about the objects on this node's disk."""

    def holds(self, wanted: ObjectId) -> bool: ...
    def bytes_given(self) -> int: ...
    def fits(self, wanted: ObjectId, size_bytes: int, member: MemberId) -> bool: ...


class Running:
    """Fetches, launches, stops and reconciles this node's replicas, and enforces the owner's limits.

    `holdings` describes the objects on disk, `owner` returns the owner's current policy, and `secrets` gives
    access to decrypted secrets. `finished` is called after the outcome of each effect, so that the executor
    can report `take_changes` to the masters.
    """

    def __init__(
        self,
        setting: Setting,
        holdings: ObjectsHere,
        owner: Callable[[], Owner],
        secrets: SecretsHere,
        finished: Callable[[Instant], None],
        pens: Callable[[], PensHere],
    ) -> None:
        self._pens = pens
        self._setting = setting
        self._config = setting.config.supervision
        self._holdings = holdings
        self._owner = owner
        self._secrets = secrets
        self._finished = finished
        self.table = ReplicaTable(setting.durable, self._config.detail_chars_max)
        self.backoff = Backoff(self._config)
        self.surveyed = False
        self._surveying = False
        self._enforcing = False
        """Whether `enforce` is running.

        No replica starts meanwhile, because the next one in the queue may be about to be stopped.
        """
        self._survey_alarm = Alarm(setting.outbox, SurveyDue)
        self._strays: dict[ReplicaId, None] = {}
        self._preseeds: dict[ObjectId, None] = {}
        self._changes = Changes()

    # Offers and orders.

    def capacity(self, counts: Callable[[OwnReplica], bool] | None = None) -> Capacity:
        """Return the contributed resources and how much of them the local replicas have reserved.

        If `counts` is given, only the replicas for which it returns True are included.
        """
        gives = self._owner().contribution
        replicas = list(filter(counts, self.table.all()))
        return Capacity(
            cpus=gives.cpus,
            cpus_reserved=round(sum(own.specification.limits.cpus for own in replicas), 6),
            memory_bytes=gives.memory_bytes,
            memory_reserved_bytes=sum(own.specification.limits.memory_bytes for own in replicas),
            disk_free_bytes=gives.disk_bytes - self._holdings.bytes_given(),
            replicas=len(replicas),
            replicas_max=gives.replicas_max,
        )

    def refuses(
        self, service: ServiceId, specification: SignedSpecification, now: Instant
    ) -> Unwilling | None:
        """Return why this node cannot start a replica of the service now, or None if it can."""
        if not self._setting.entrusted(service, self._setting.me):
            return Unwilling("not_entrusted", NOT_ENTRUSTED)
        if not self.surveyed:
            return Unwilling("not_ready", "this computer still looks what runs on it", SOON_S)
        missing = self.table.may_run_in(service)
        if missing in self._owner().contribution.environments:
            text = f"one may run here already: the environment {missing} has not told yet"
            return Unwilling("not_ready", text, SOON_S)
        pause_s = self.backoff.left_s(service, specification.version, now)
        if pause_s > 0:
            return Unwilling("backing_off", f"it failed here lately; next try in {pause_s:.0f} s", pause_s)
        if specification.keeps is not None and (why := self._pens().refuses(service, now)):
            return Unwilling("no_seat", why, SOON_S)
        name, holds = self._member_name(specification), self.holds(specification.object)
        unwilling = refuses_one_more(self._owner(), specification, name, self.capacity(), holds)
        return unwilling or self._refuses_share(specification)

    def _refuses_share(self, wanted: SignedSpecification) -> Unwilling | None:
        running = [own.specification for own in self.table.all()]
        if len(running) in self._over_share([*running, wanted]):
            what = (
                "memory or replicas" if wanted.limits.memory_bytes else "memory, for which it names no limit"
            )
        elif not (
            self.holds(wanted.object) or self._holdings.fits(wanted.object, wanted.object_bytes, wanted.owner)
        ):
            what = "disk"
        else:
            return None
        percent = self._owner().contribution.share_percent
        return Unwilling(
            "share_taken", f"it is beyond one member's share ({percent} %) of this computer's {what}"
        )

    def _over_share(self, running: Sequence[SignedSpecification]) -> list[int]:
        """Return the indexes in `running` of the replicas that exceed their member's share of this node.

        A service is charged to its creator, because a transfer does not need the recipient's consent.
        """
        share = self._owner().contribution.share
        if share is None:
            return []
        places: dict[MemberId, list[int]] = {}
        for place, specification in enumerate(running):
            if (sharer := self._setting.sharer(specification.owner)) is not None:
                places.setdefault(sharer, []).append(place)
        less = msgspec.structs.replace(self._owner(), contribution=share)
        over = []
        for taken in places.values():
            over += [taken[nth] for nth in over_limit(less, [running[place] for place in taken])]
            over += [place for place in taken if not running[place].limits.memory_bytes]
        return over

    def reserve(
        self,
        service: ServiceId,
        specification: SignedSpecification,
        living: int,
        holders: tuple[NodeId, ...],
        also: Sequence[Write],
        reserved: Callable[[OwnReplica | None, Instant], None],
    ) -> None:
        """Create a replica with a new id, persist it together with the writes in `also`, and queue it to
        start.

        `reserved` is called when the writes are durable, with the replica, or with None if it was stopped in
        the meantime.
        """
        replica = ReplicaId(random_id(self._setting.rng))
        own = self.table.add(replica, service, specification, Stage.RESERVING)
        own.living, own.holders, own.pending = living, holders, True

        def durable(outcome: Outcome, now: Instant) -> None:
            here = self.table.of(service) is own
            if here:
                own.pending = False
                own.stage = Stage.ENTRUSTING if self._secrets.lacking(service) else Stage.QUEUED
                self._changed(service)
                self._fill_slots(now)
            reserved(own if here else None, now)

        cell = store_cell(replica, service, specification)
        self._setting.outbox.persist(*also, cell, then=self.after(durable))

    def stop(self, own: OwnReplica, drain_s: float, why: str, now: Instant) -> None:
        """Stop a replica after `drain_s` seconds, during which it should get no new requests."""
        if own.going:
            return
        own.why = why
        if own.stage in UNLAUNCHED:
            self._gone(own, now)
            return
        own.stage = Stage.LEAVING
        self._changed(own.service)
        # A service with a volume has no other replica to take its requests, so draining is pointless.
        if drain_s > 0 and own.specification.keeps is None:
            self._setting.outbox.wake_in(drain_s, DrainDue(own.id), now)
        else:
            self._stop_now(own)

    def preseed(self, message: Preseed, now: Instant) -> None:
        """Fetch the object of a service that may soon be placed here, if this node would accept its
        replica.
        """
        service = self._setting.catalogue.service(message.service)
        if service is None or not service.active or len(self._preseeds) >= PRESEEDS_MAX:
            return
        specification = service.specification
        if self.holds(specification.object) or specification.object in self._preseeds:
            return
        if self.refuses(message.service, specification, now) is None:
            self._fetch_ahead(specification.object, message.holders)

    def _fetch_ahead(self, wanted: ObjectId, hints: tuple[NodeId, ...]) -> None:
        holders = self._holders(wanted, hints)
        if holders:
            self._preseeds[wanted] = None
            request = self._setting.outbox.new_id(self.after(lambda outcome, now: self._preseeds.pop(wanted)))
            self._setting.outbox.put(FetchObject(request, wanted, holders))

    def holds(self, wanted: ObjectId) -> bool:
        """Return whether the object is on this node's disk."""
        return self._holdings.holds(wanted)

    def shown(self, own: OwnReplica) -> Replica:
        """Return the replica's current state in the form that is reported to masters."""
        draining = self._owner().contribution.draining
        return self.table.shown(own, self._setting.me, draining=draining)

    # Programs with a volume.

    def program(self, service: ServiceId) -> ProgramPhase:
        """Return the phase of the service's local replica, or `NONE` if it has no volume."""
        own = self.table.of(service)
        if own is None:
            cells = self.table.remembered.values()
            kinds = [
                one.specification.environment
                for one in cells
                if one.service == service and one.specification.keeps
            ]
            unknown = any(kind in self._owner().contribution.environments for kind in kinds)
            return ProgramPhase.UNKNOWN if unknown else ProgramPhase.NONE
        if own.specification.keeps is None:
            return ProgramPhase.NONE
        if own.stage in UNLAUNCHED:
            return ProgramPhase.WAITS if own.stage is Stage.AWAITING else ProgramPhase.COMES
        return ProgramPhase.ENDS if own.going else ProgramPhase.RUNS

    def await_pen(self, own: OwnReplica, why: str) -> None:
        """Set the reason why the replica still waits for the primary lease, or launch it if `why` is
        empty.
        """
        own.detail = why
        self._changed(own.service)
        if not why:
            self._launch(own)

    def renew(self, now: Instant) -> None:
        """Stop each outdated replica with a volume as soon as its new version's files and secrets are
        available.

        Two versions cannot share a volume, so the old version serves until then, and no longer.
        """
        for own in self.table.all():
            service = self._setting.catalogue.service(own.service)
            if service is None or service.specification.keeps is None or own.going:
                continue
            wanted = service.specification
            if own.version == wanted.version or service.lacking or self._secrets.lacking(own.service):
                continue
            if self.holds(wanted.object) or own.stage in UNLAUNCHED or own.specification.keeps is None:
                self.stop(own, 0.0, "replaced", now)
            elif wanted.object_bytes > self.capacity().disk_free_bytes:
                self.stop(own, 0.0, "its new version has no room here", now)
            elif now.boot_s >= own.renew_s and wanted.object not in self._preseeds:
                own.renew_s = now.boot_s + SOON_S
                self._fetch_ahead(wanted.object, ())

    # Enforcing.

    def enforce(self, now: Instant) -> None:
        """Stop the replicas whose service is inactive, removed or not allowed here, or that exceed the
        owner's limits.
        """
        if not self.surveyed:
            return
        owner, self._enforcing = self._owner(), True
        for own in self.table.all():
            if own.going:
                continue
            service = self._setting.catalogue.service(own.service)
            unwilling = refuses_service(owner, own.specification, self._member_name(own.specification))
            if service is None:
                self.stop(own, 0.0, "the service was eliminated", now)
            elif not service.active:
                self.stop(own, 0.0, "the service is not active", now)
            elif not self._setting.entrusted(own.service, self._setting.me):
                self.stop(own, 0.0, NOT_ENTRUSTED, now)
            elif unwilling is not None:
                self.stop(own, 0.0, unwilling.reason, now)
        kept = [own for own in self.table.all() if not own.going]
        for place in self._over_share([own.specification for own in kept]):
            self.stop(kept[place], 0.0, "the owner gives each member a smaller share now", now)
        kept = [own for own in self.table.all() if not own.going]
        for place in over_limit(owner, [own.specification for own in kept]):
            self.stop(kept[place], 0.0, "the owner gives less now", now)
        self._enforcing = False
        self._fill_slots(now)

    def mark_all_changed(self) -> None:
        """Mark all replicas for reporting, as when this node starts or stops draining."""
        for own in self.table.all():
            self._changed(own.service)

    def take_changes(self) -> Changes:
        """Return and reset the changes that were collected since the last call."""
        changes, self._changes = self._changes, Changes()
        return changes

    # Effect outcomes and replica events.

    def after(self, told: Callable[[Outcome, Instant], object]) -> Then:
        """Return an outcome callback that ignores progress events, calls `callback`, and then reports
        changes.
        """

        def ended(outcome: Outcome, now: Instant) -> None:
            if not isinstance(outcome, FetchProgressed):
                told(outcome, now)
                self._finished(now)

        return ended

    def _ask(self, own: OwnReplica, told: Callable[[OwnReplica, Outcome, Instant], None]) -> int:
        """Return an id for an effect on the replica.

        `callback` gets the outcome if the replica still exists.
        """
        own.pending = True

        def ended(outcome: Outcome, now: Instant) -> None:
            if self.table.of(own.service) is own:
                own.pending = False
                told(own, outcome, now)

        return self._setting.outbox.new_id(self.after(ended))

    def entrusted(self, own: OwnReplica, now: Instant) -> None:
        """Queue a waiting replica to start, now that all keys of its secrets are available."""
        if own.stage is Stage.ENTRUSTING:
            own.stage, own.detail = Stage.QUEUED, ""
            self._fill_slots(now)

    def not_entrusted(self, own: OwnReplica, why: str, now: Instant) -> None:
        """Fail a waiting replica, because the keys of its secrets did not arrive in time."""
        if own.stage is Stage.ENTRUSTING:
            self._failed(own, why, now)

    def _fetched(self, own: OwnReplica, outcome: Outcome, now: Instant) -> None:
        if isinstance(outcome, FetchFailed):
            self._failed(own, f"its object could not be fetched: {outcome.why}", now)
        else:
            self._launch(own)
            if own.stage is Stage.AWAITING:
                self._fill_slots(now)

    def _launched(self, own: OwnReplica, outcome: Outcome, now: Instant) -> None:
        failed = isinstance(outcome, LaunchFailed)
        if own.going:
            if failed or own.stop_due:
                self._stop_now(own)
        elif isinstance(outcome, LaunchFailed):
            self._failed(own, f"it could not be started: {outcome.why}", now)
        elif own.stage is Stage.LAUNCHING:
            own.stage, own.slot_until_s = Stage.STARTING, now.boot_s + self._config.start_slot_s
            self._setting.outbox.wake_in(self._config.start_slot_s, StartSlotDue(own.id), now)

    def ready(self, replica: ReplicaId, now: Instant) -> None:
        own = self.table.by_id(replica)
        if own is None or own.going or own.stage is Stage.READY:
            return
        own.stage, own.detail = Stage.READY, ""
        if own.ready_since_s is None:
            own.ready_since_s = now.boot_s
            self._notify("replica_ready", "a replica is ready", own)
        self._changed(own.service)
        self._fill_slots(now)

    def unhealthy(self, replica: ReplicaId, why: str, now: Instant) -> None:
        own = self.table.by_id(replica)
        if own is not None and not own.going:
            own.stage, own.detail = Stage.UNHEALTHY, why
            self._changed(own.service)
            self._fill_slots(now)

    def exited(self, replica: ReplicaId, why: str, now: Instant) -> None:
        own = self.table.by_id(replica)
        if own is None or own.stage is Stage.STOPPING:
            return
        if own.stage is Stage.LEAVING:
            self._gone(own, now)
            return
        self._notify("replica_exited", f"a replica ended: {why}", own)
        self._failed(own, why, now)

    def _stopped(self, own: OwnReplica, outcome: Outcome, now: Instant) -> None:
        if not isinstance(outcome, StopFailed):
            self._notify("replica_stopped", f"a replica stopped: {own.why}", own)
            self._gone(own, now)
            return
        own.detail = outcome.why
        own.stop_attempts += 1
        # After the last retry, the next survey tries again or finds that the replica is gone.
        if own.stop_attempts <= self._config.stop_retries_max:
            retry = StopRetryDue(own.id, own.stop_attempts)
            self._setting.outbox.wake_in(self._config.stop_retry_s, retry, now)
        else:
            self._notify("stop_failed", f"a replica cannot be stopped: {outcome.why}", own)

    # Timers.

    def drain_due(self, timer: DrainDue) -> None:
        own = self.table.by_id(timer.replica)
        if own is not None and own.stage is Stage.LEAVING:
            own.stop_due = True
            self._stop_now(own)

    def stop_retry_due(self, timer: StopRetryDue) -> None:
        own = self.table.by_id(timer.replica)
        if own is not None and own.stage is Stage.STOPPING and own.stop_attempts == timer.attempt:
            self._stop_now(own)

    def slot_due(self, now: Instant) -> None:
        self._fill_slots(now)

    # Survey.

    def survey(self) -> None:
        """Ask the execution environments which replicas they run, unless a query is already in progress."""
        if not self._surveying:
            self._surveying = True
            expected = [own.id for own in self.table.all() if own.stage in RUNS and not own.pending]
            then = self.after(partial(self._survey_ended, self._owner().environments, expected))
            self._setting.outbox.put(SurveyReplicas(self._setting.outbox.new_id(then)))

    def survey_due(self, timer: SurveyDue) -> None:
        if self._survey_alarm.rang(timer.epoch):
            self.survey()

    def _survey_ended(
        self, asked: tuple[str, ...], expected: Sequence[ReplicaId], outcome: Outcome, now: Instant
    ) -> None:
        self._surveying = False
        if isinstance(outcome, ReplicasSurveyed):
            self._survey_alarm.set(now.boot_s + self._config.survey_interval_s, now)
            self._take_stock(asked, expected, outcome.replicas, now)
        else:
            self._survey_alarm.set(now.boot_s + self._config.survey_retry_s, now)

    def _take_stock(
        self,
        asked: tuple[str, ...],
        expected: Sequence[ReplicaId],
        found: Sequence[SurveyedReplica],
        now: Instant,
    ) -> None:
        """Adopt the running replicas that this node started, stop unknown ones, and drop those that have
        vanished.
        """
        self.surveyed = True
        listed: dict[ReplicaId, None] = {}
        for item in sorted(found, key=lambda item: item.replica):
            listed[item.replica] = None
            self._judge(item, now)
        if self._owner().environments != asked:
            # An environment was attached or detached in the meantime, so the list may be incomplete.
            self.survey()
        else:
            self._drop_vanished(expected, listed, now)
        self._secrets.tidy([own.service for own in self.table.all()] + self._pens().seated(), now)
        self.enforce(now)
        self._fill_slots(now)

    def _judge(self, item: SurveyedReplica, now: Instant) -> None:
        """Reconcile one running replica: keep it if it is known, adopt it if it is stored, and otherwise stop
        it.
        """
        own = self.table.by_id(item.replica)
        if own is not None:
            if own.stage is Stage.STOPPING and not own.pending:
                self._stop_now(own)
            return
        cell = self.table.remembered.pop(item.replica, None)
        matches = (
            cell is not None and cell.service == item.service and cell.specification.version == item.version
        )
        if cell is None or not matches or self.table.of(item.service) is not None:
            if item.replica not in self._strays:
                self._strays[item.replica] = None
                request = self._setting.outbox.new_id(self.after(partial(self._stray_ended, item.replica)))
                self._setting.outbox.put(StopReplica(request, item.replica, 0.0))
            return
        stage = Stage.READY if item.ready else Stage.STARTING
        adopted = self.table.add(item.replica, item.service, cell.specification, stage)
        adopted.ready_since_s = now.boot_s if item.ready else None
        self._changed(item.service)

    def _stray_ended(self, replica: ReplicaId, outcome: Outcome, now: Instant) -> None:
        del self._strays[replica]
        if not isinstance(outcome, StopFailed):
            self._setting.outbox.persist(drop_cell(replica))

    def _drop_vanished(
        self, expected: Sequence[ReplicaId], listed: dict[ReplicaId, None], now: Instant
    ) -> None:
        owner = self._owner()
        attached = owner.environments
        for replica, cell in list(self.table.remembered.items()):
            # An environment that is not attached yet could not list its replicas, so keep their entries.
            if replica not in listed and cell.specification.environment in attached:
                del self.table.remembered[replica]
                self._setting.outbox.persist(drop_cell(replica))
        for replica in expected:
            own = self.table.by_id(replica)
            if own is None or replica in listed or own.stage not in RUNS:
                continue
            if own.specification.environment in attached:
                self.exited(replica, "its environment does not run it any more", now)
        for own in self.table.all():
            environment = own.specification.environment
            silent = environment not in attached and environment in owner.contribution.environments
            if own.stage is Stage.STOPPING and not own.pending and own.id not in listed and not silent:
                self._gone(own, now)

    # Helpers.

    def _fill_slots(self, now: Instant) -> None:
        if self._enforcing:
            return
        while self.surveyed and self.table.in_slots(now.boot_s) < self._config.starts_at_once:
            own = self.table.next_queued()
            if own is None:
                return
            if self.holds(own.specification.object):
                self._launch(own)
                continue
            holders = self._holders(own.specification.object, own.holders)
            if not holders:
                self._failed(own, "nobody who is here holds its object", now)
                continue
            own.stage = Stage.FETCHING
            request = self._ask(own, self._fetched)
            self._setting.outbox.put(FetchObject(request, own.specification.object, holders))

    def _holders(self, wanted: ObjectId, hints: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
        presence = self._setting.presence
        repositories = nearest(wanted, presence.carrying(AgentKind.REPOSITORY))
        named = [node for node in hints if presence.is_present(node)]
        chosen = [node for node in dict.fromkeys(named + repositories) if node != self._setting.me]
        return tuple(chosen[: self._config.holders_max])

    def _launch(self, own: OwnReplica) -> None:
        self._changed(own.service)
        if self._secrets.lacking(own.service):
            # A secret changed while the replica waited, and it must not start with incomplete secrets.
            own.stage = Stage.ENTRUSTING
            return
        if own.specification.keeps is not None and own.stage is not Stage.AWAITING:
            own.stage = Stage.AWAITING
            return
        own.stage = Stage.LAUNCHING
        request, secrets = self._ask(own, self._launched), self._secrets.reveal(own.service)
        launch = LaunchReplica(request, own.id, own.service, own.specification, secrets)
        self._setting.outbox.put(launch)

    def _stop_now(self, own: OwnReplica) -> None:
        if own.pending and own.stage is Stage.LEAVING:
            # Wait for the pending launch, so that the stop cannot overtake it.
            own.stop_due = True
            return
        own.stage = Stage.STOPPING
        request = self._ask(own, self._stopped)
        grace_s = min(own.specification.stop_grace_s, self._config.stop_grace_max_s)
        if self._setting.own.leaving:
            grace_s = min(grace_s, self._setting.config.keeping.hand_over_s / 2)
        self._changed(own.service)
        self._setting.outbox.put(StopReplica(request, own.id, grace_s))

    def _failed(self, own: OwnReplica, why: str, now: Instant) -> None:
        ran_s = now.boot_s - own.ready_since_s if own.ready_since_s is not None else 0.0
        pause_s = self.backoff.failed(own.service, own.version, ran_s, now)
        own.detail = f"{why} (next try here in {pause_s:.0f} s)"
        shown = self.table.shown(own, self._setting.me, draining=False)
        self._changes.failed.append(msgspec.structs.replace(shown, phase=ReplicaPhase.FAILED))
        self._gone(own, now)

    def _gone(self, own: OwnReplica, now: Instant) -> None:
        self.table.remove(own)
        self._setting.outbox.persist(drop_cell(own.id))
        self._changed(own.service)
        self._fill_slots(now)

    def _changed(self, service: ServiceId) -> None:
        self._changes.services[service] = None

    def _member_name(self, specification: SignedSpecification) -> str:
        member = self._setting.membership.member(specification.owner)
        return member.name if member is not None else ""

    def _notify(self, kind: str, text: str, own: OwnReplica) -> None:
        text = f"{own.specification.name}: {text}"
        self._setting.outbox.notify(kind, text, service=own.service, node=self._setting.me)


class Pause(msgspec.Struct):
    """The current backoff duration in seconds, and the boot clock time at which it ends."""

    pause_s: float
    until_s: float


class Backoff:
    """Exponential backoff for restarting a failed (service, version) on this node, from 1 s up to 60 s.

    Each failure doubles the delay, unless the replica had been ready for at least `backoff_reset_s`. At most
    `backoffs_max` entries are kept, and the oldest is evicted first.
    """

    def __init__(self, config: SupervisionConfig) -> None:
        self._config = config
        self._pauses: dict[tuple[ServiceId, int], Pause] = {}

    def failed(self, service: ServiceId, version: int, ran_s: float, now: Instant) -> float:
        """Record that a replica failed after being ready for `ran_s` seconds, and return the delay in
        seconds.
        """
        before = self._pauses.pop((service, version), None)
        pause_s = self._config.backoff_first_s
        if before is not None and ran_s < self._config.backoff_reset_s:
            pause_s = min(2 * before.pause_s, self._config.backoff_max_s)
        self._pauses[service, version] = Pause(pause_s, now.boot_s + pause_s)
        if len(self._pauses) > self._config.backoffs_max:
            del self._pauses[next(iter(self._pauses))]
        return pause_s

    def left_s(self, service: ServiceId, version: int, now: Instant) -> float:
        """Return the seconds until this version of the service may be tried again, or 0 if it may be tried
        now.
        """
        pause = self._pauses.get((service, version))
        return max(0.0, pause.until_s - now.boot_s) if pause is not None else 0.0

    def forget(self, service: ServiceId) -> None:
        """Clear the backoff of all versions of the service."""
        for key in [key for key in self._pauses if key[0] == service]:
            del self._pauses[key]


# Admission control. The owner's policy overrides every offer, and also applies to running replicas.


class Unwilling(msgspec.Struct, frozen=True):
    """Why an executor refuses a replica: a stable code, a reason for users, and the seconds until a retry."""

    code: str
    reason: str
    retry_s: float = LATER_S


class Owner(msgspec.Struct, frozen=True):
    """The inputs of admission control: the node's owner, their contribution, and the attached
    environments.
    """

    contribution: Contribution
    environments: tuple[str, ...]
    member: MemberId | None
    isolation: tuple[tuple[str, str], ...] = ()
    unbounded: tuple[str, ...] = ()
    """The kinds of environment that cannot limit a program's memory or number of processes."""


def refuses_service(owner: Owner, specification: SignedSpecification, owner_name: str) -> Unwilling | None:
    """Return why the node's owner does not allow this service to run here, or None if it is allowed.

    A refusal also applies to running replicas, which stop at once. `owner_name` is the name of the service's
    owner.
    """
    gives = owner.contribution
    if gives.paused:
        return Unwilling("paused", "the owner paused this computer")
    if not gives.carries(AgentKind.EXECUTOR):
        return Unwilling("no_executor", "the owner runs no replicas on this computer")
    if specification.environment not in gives.environments:
        return Unwilling(
            "environment_not_given", f"the owner does not give the environment {specification.environment}"
        )
    # An attached environment that reports no isolation level counts as the weakest. A detached one is not
    # checked here.
    attached = specification.environment in owner.environments
    isolation = dict(owner.isolation).get(specification.environment, "" if attached else None)
    refused = refuses(gives, owner.member, specification, owner_name, isolation)
    if refused is None and specification.environment in owner.unbounded:
        refused = refuses_unbounded(gives, owner.member, specification.owner)
    return Unwilling(refused.code, refused.reason) if refused is not None else None


def refuses_one_more(
    owner: Owner, specification: SignedSpecification, owner_name: str, capacity: Capacity, holds: bool
) -> Unwilling | None:
    """Return why this node cannot accept one more replica of the service, or None if it can.

    In addition to `check_owner_policy`, this checks draining, attached environments and free capacity.
    `holds` is true if the service's object is already on disk.
    """
    never = refuses_service(owner, specification, owner_name)
    if never is not None:
        return never
    limits = specification.limits
    if owner.contribution.draining:
        return Unwilling("draining", "this computer is draining")
    if specification.environment not in owner.environments:
        return Unwilling(
            "environment_missing", f"the environment {specification.environment} is not attached"
        )
    if capacity.replicas >= capacity.replicas_max:
        return Unwilling("replicas_max", f"the owner allows {capacity.replicas_max} replicas, all are taken")
    if capacity.cpus <= 0:
        return Unwilling("no_cpu", "the owner gives no CPU")
    if capacity.memory_reserved_bytes + limits.memory_bytes > capacity.memory_bytes:
        free_mib = max(0, capacity.memory_bytes - capacity.memory_reserved_bytes) // MIB
        wanted_mib = limits.memory_bytes // MIB
        return Unwilling("no_memory", f"{wanted_mib} MiB of memory are wanted, {free_mib} MiB are free")
    if not holds and specification.object_bytes > capacity.disk_free_bytes:
        return Unwilling("no_disk", "too little of the disk that the owner gives is free for the object")
    return None


def over_limit(owner: Owner, running: Sequence[SignedSpecification]) -> list[int]:
    """Return the indexes of the replicas that exceed the owner's current contribution.

    `running` must be sorted oldest first, because older replicas have priority.
    """
    gives = owner.contribution
    memory_bytes, kept = 0, 0
    excess = []
    for place, specification in enumerate(running):
        limits = specification.limits
        fits = (
            kept < gives.replicas_max
            and gives.cpus > 0
            and memory_bytes + limits.memory_bytes <= gives.memory_bytes
        )
        if fits:
            kept += 1
            memory_bytes += limits.memory_bytes
        else:
            excess.append(place)
    return excess
