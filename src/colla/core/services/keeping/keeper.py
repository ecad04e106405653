"""Ties the primary lease to the running program, and deletes volume data that are no longer needed.

A node runs for primary when a master has placed the program on it. It also runs without a program if it must
bootstrap a new volume or has seen no primary for a long time, so that the volumes of stopped services are
repaired too. A primary without a program hands over to a node that has one. A primary that is leaving also
hands over: it stops its program, waits until the last segment is confirmed, and steps down.

Invariants: a program is launched only while this node is primary and its output gate is open. The gate is
closed before the local voter promises to another node. No program is running when this node becomes primary
on a state that another node wrote.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Protocol, assert_never

import msgspec
from msgspec.structs import replace

from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer, DropCell, DropSeat, Refusal, SetDoor
from colla.core.contract.events import (
    CatalogueChanged,
    Conclusion,
    ContributionChanged,
    MembershipChanged,
    PresenceChanged,
    Resumed,
    SeatBroke,
    SeatChanged,
    SegmentKept,
    WriteAnswered,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Alarm
from colla.core.contract.setting import Setting
from colla.core.contract.time import GRAIN_S, NEVER, Instant
from colla.core.contract.views import PresenceChange
from colla.core.services.keeping import rules, seating
from colla.core.services.keeping.messages import (
    Charter,
    DataAnswer,
    DataQuery,
    Mark,
    PenAsk,
    PenBeat,
    PenEcho,
    PenLaid,
    PenPromise,
    PenRefusal,
    Standing,
)
from colla.core.services.keeping.pen_claim import ASKS, Asking
from colla.core.services.keeping.pen_holder import Writing
from colla.core.services.keeping.requests import HandOverData, HoldProgram
from colla.core.services.keeping.seat import CELL_PREFIX, PenCell, Seat
from colla.core.services.replicas import ProgramPhase
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import NOWHERE, Door, Position, SeatContents
from colla.model.service import Service

LEAVES = "this computer is about to stop"
OUTDONE = "another computer has taken the pen"
NO_PEN_HERE = Refusal(
    "no_primary", "This computer does not hold the pen of that service.", "Try again in a few seconds."
)
FETCHES_MAX = 3
"""After this many failed state transfers, a candidate lets another node try."""
LAUNCHED = (ProgramPhase.RUNS, ProgramPhase.ENDS)
PenMessage = PenAsk | PenPromise | PenBeat | PenEcho | PenRefusal | PenLaid


class PenDue(Timer, frozen=True):
    """A timer for reconciling one volume. It is stale unless `epoch` is the latest."""

    service: ServiceId
    epoch: int


class ProgramsHere(Protocol):
    """The operations on local programs that volume controllers need from the executor."""

    def program(self, service: ServiceId) -> ProgramPhase: ...
    def end_program(self, service: ServiceId, why: str, now: Instant) -> None: ...
    def lacks_keys(self, service: ServiceId) -> bool: ...
    def prepare(self, service: Service, holder: NodeId, now: Instant) -> None: ...
    def await_pen(self, service: ServiceId, why: str, now: Instant) -> None: ...


class Keeper:
    """Manages this node's role for one service's volume: voter, candidate or primary.

    Event handlers only record changes, and `advance` then performs whatever is due.
    """

    def __init__(
        self, room: Keeping, setting: Setting, service: ServiceId, cell: PenCell, now: Instant
    ) -> None:
        self._room = room
        self._setting = setting
        self._config = setting.config.keeping
        self._programs = room.programs
        self.service = service
        self.seat = Seat(setting, service, cell, self.advance, now)
        self.asking: Asking | None = None
        self.writing: Writing | None = None
        self.door = Door()
        self.alarm = Alarm(setting.outbox, partial(PenDue, service))
        self._quiet_s = self._prepare_s = now.boot_s
        self._ending_s = NEVER
        """The boot clock time until which a program that lost the primary lease may log its last writes for a
        branch.
        """
        self._owed: tuple[NodeId, PenAsk] | None = None
        self._heir_s = NEVER
        self._successor: NodeId | None = None
        """The node that was waiting to take over when this node last stepped down."""
        self._idle_s = self._tidy_s = inf
        """During a handover, the boot clock times since when the primary has had no program, and nothing left
        to replicate.
        """
        self.rests = ("", NEVER)
        """Why this node should not host the program, and the boot clock time until which other nodes should
        try instead.
        """
        self.held_until_s = NEVER
        self.holds: list[int] = []
        """The ids of the `SuspendProgram` requests that wait for the program to exit."""

    def wanted(self) -> Service | None:
        """Return the service if it has a volume that this node may store or vote on, and otherwise None."""
        return self._room.wanted(self.service)

    def standing(self, now: Instant) -> Standing:
        """Return the local voter's status, marked as bound to this node while this node is writing."""
        standing = self.seat.standing(self._room.awake_s, now)
        return replace(standing, bound_to=self._setting.me) if self._writes(now) else standing

    def _writes(self, now: Instant) -> bool:
        return self.writing is not None or now.boot_s < self._ending_s

    # Messages from other nodes.

    def hear(self, peer: NodeId, message: PenMessage, now: Instant) -> None:
        """Handle an election or lease message from a peer, then advance."""
        match message:
            case PenAsk():
                self._asked(peer, message, now)
            case PenPromise():
                if self.asking is not None:
                    self.asking.answered(peer, message, now)
            case PenBeat():
                self._beaten(message, now)
            case PenEcho():
                if self.writing is not None:
                    self.writing.echoed(peer, message, now)
                    if message.lacks_keys and peer in self.writing.charter.keeping:
                        self._room.give_keys(self.service, peer)
            case PenRefusal():
                if self.writing is not None and self.writing.ballot == message.ballot:
                    self._refused(message, now)
            case PenLaid():
                self.seat.laid(message.ballot)
                if self.asking is not None:
                    self.asking.hurry(now)
            case _:
                assert_never(message)
        self.advance(now)

    def _asked(self, peer: NodeId, ask: PenAsk, now: Instant) -> None:
        if self.writing is not None:
            self.writing.meet(peer, now)
            if ask.urgent and self.writing.heir in (None, peer) and self._would_give_way(now):
                self.writing.stirred |= self.writing.heir is None
                self.writing.heir, self._heir_s = peer, now.boot_s
        elif ask.ballot is not None and not self._writes(now):
            self.seat.ask(ask.ballot, now)
        if not self.seat.surveyed or (ask.ballot == self.seat.cell.promised and self.seat.busy):
            self._owed = (peer, ask)
        else:
            self._promise(peer, ask, now)

    def _promise(self, peer: NodeId, ask: PenAsk, now: Instant) -> None:
        given = ask.ballot == self.seat.cell.promised and self.seat.fenced
        self._setting.outbox.send(peer, PenPromise(self.service, ask.attempt, given, self.standing(now)))

    def _beaten(self, beat: PenBeat, now: Instant) -> None:
        if self.seat.refuses(beat.reign.ballot):
            if self.writing is not None:
                self.writing.meet(beat.reign.ballot.node, now)
            return
        if self.writing is not None or self._programs.program(self.service) is ProgramPhase.RUNS:
            self.lose(OUTDONE, now)
        if not self._writes(now):
            self.seat.hear(beat, now)

    def _refused(self, refusal: PenRefusal, now: Instant) -> None:
        if refusal.outdone:
            self.lose(OUTDONE, now)
        else:
            # The higher ballot never won. The program waits behind its closed gate while this node runs for a
            # still higher one.
            self._lay(ASKS, now, lost=False)

    # Stepping down.

    def lose(self, why: str, now: Instant) -> None:
        """Step down, discard the responses that wait at the output gate, and stop the program."""
        launched = self._programs.program(self.service) in LAUNCHED
        if launched and self.writing is not None and not self.writing.charter.consistent:
            self._ending_s = now.boot_s + self._config.give_up_s
        if launched or self.writing is not None:
            self._lay(why, now, lost=True)
        if launched:
            self._programs.end_program(self.service, why, now)

    def _lay(self, why: str, now: Instant, *, lost: bool) -> None:
        self._set_door(replace(self.door, closed=why, lost=lost))
        if self.writing is not None:
            self.writing.lay(now)
            self._successor = self.writing.heir
            self.writing, self.held_until_s = None, NEVER
            self._idle_s = self._tidy_s = inf
            if not self._writes(now):
                self.seat.fence()

    def _set_door(self, door: Door) -> None:
        if door != self.door:
            self.door = door
            self._setting.outbox.put(SetDoor(self.service, door))

    def _would_give_way(self, now: Instant) -> bool:
        if now.boot_s < self.held_until_s:
            return False
        idle = self._programs.program(self.service) in (ProgramPhase.NONE, ProgramPhase.ENDS)
        return idle or self._setting.own.contribution.draining

    def _give_way(self, writing: Writing, now: Instant) -> None:
        """Advance a planned handover: stop the program, replicate the last writes, reconfigure, then step
        down.
        """
        config, program = self._config, self._programs.program(self.service)
        if now.boot_s - self._heir_s > config.lease_s or not self._would_give_way(now):
            writing.heir = None
        if program is not ProgramPhase.NONE or not (writing.heir or self._setting.own.leaving):
            self._idle_s = self._tidy_s = inf
            if writing.heir is not None and writing.is_warm(writing.heir, now) and writing.is_accepted:
                self._programs.end_program(
                    self.service, f"it moves to {self._setting.name(writing.heir)}", now
                )
            return
        self._idle_s = min(self._idle_s, now.boot_s)
        handed = writing.settled or (writing.is_agreed and not self._setting.own.leaving)
        # Nobody can be elected under a configuration that no quorum accepts, and only this primary can
        # roll it back. So it does not step down on a timeout then, unless the node is shutting down anyway.
        overdue = now.boot_s - self._idle_s >= config.lease_s and (
            writing.is_accepted or self._setting.own.leaving
        )
        if (handed and writing.confirmed == writing.number) or overdue:
            self._tidy_s = min(self._tidy_s, now.boot_s)
        if now.boot_s + GRAIN_S >= self._tidy_s + config.linger_s:
            self._lay("it has moved to another computer", now, lost=True)
        else:
            self.alarm.set(self._tidy_s + config.linger_s, now)

    @property
    def is_needed(self) -> bool:
        """Whether this node is still the volume's primary, or a voter that the primary could replace."""
        charter, me = self.seat.cell.charter, self._setting.me
        if self.writing is not None:
            return True
        if charter is None or me not in charter.voting or self.wanted() is None:
            return False
        if charter.ballot.node == me:
            # This node has stepped down as a voter, so its successor may need its vote to be elected.
            return self._successor is not None and self._setting.presence.is_present(self._successor)
        return not self.seat.is_laid and self._setting.presence.is_present(charter.ballot.node)

    # Reconciliation.

    def advance(self, now: Instant) -> None:
        """Perform whatever is due for this volume, and schedule the next check."""
        if self._room.keepers.get(self.service) is not self:
            return
        seat, service = self.seat, self.wanted()
        if self._programs.program(self.service) not in LAUNCHED:
            self._ending_s = NEVER
        if service is None:
            self._unwanted(now)
        else:
            self._keep(service, now)
        if not (seat.fenced or seat.follows or seat.busy or self._writes(now) or seat.trouble(now)):
            seat.fence()
        if self._owed is not None and seat.surveyed and not seat.busy:
            self._promise(*self._owed, now)
            self._owed = None
        if self.holds and self._programs.program(self.service) not in LAUNCHED:
            for request in self.holds:
                self._setting.outbox.put(Answer(request, None if self.writing else NO_PEN_HERE))
            self.holds = []
        self._tidy(now)
        self.alarm.set(now.boot_s + (self._config.look_s if service else self._config.gather_s), now)
        self._room.advanced()

    def _keep(self, service: Service, now: Instant) -> None:
        seat, me = self.seat, self._setting.me
        if seat.cell.binned_ms:
            seat.store(replace(seat.cell, binned_ms=0), now)
        if self.writing is not None and self.writing.ballot.epoch != service.origin.epoch:
            if service.origin.first == me:
                self._lay(ASKS, now, lost=False)
            else:
                self.lose(f"a person let {self._setting.name(service.origin.first)} take over", now)
        if self._setting.own.leaving or seat.trouble(now):
            self._programs.end_program(self.service, seat.trouble(now) or LEAVES, now)
        if self.writing is not None:
            self._write(service, self.writing, now)
        if self._writes(now):
            return
        promised = seat.cell.promised
        if promised.epoch == service.origin.epoch and rules.counts(
            self._setting, self.service, promised.node
        ):
            lacks_keys = seat.follows and self._programs.lacks_keys(self.service)
            seat.follow(partial(self._room.unwilling, service), self._setting.own.leaving, lacks_keys, now)
            if seat.follows and now.boot_s >= self._prepare_s:
                self._prepare_s = now.boot_s + self._config.look_s
                self._programs.prepare(service, promised.node, now)
        elif seat.follows:
            seat.fence()
        self._ask(service, now)

    def _wants_pen(self, service: Service, program: ProgramPhase, now: Instant) -> bool:
        seat, me = self.seat, self._setting.me
        if self._setting.own.leaving or seat.trouble(now) or program is ProgramPhase.UNKNOWN:
            return False
        if program in (ProgramPhase.WAITS, ProgramPhase.RUNS) or (self.asking and self.asking.grant):
            return True
        charter = seat.cell.charter
        if rules.may_found(service.origin, me) and (
            charter is None or charter.ballot.epoch < service.origin.epoch
        ):
            return True
        if charter is None or me not in charter.keeping:
            return False
        quiet_s = now.boot_s - max(seat.heard_s, self._quiet_s, self._room.awake_s)
        return quiet_s >= self._config.vote_s + self._config.look_s * charter.keeping.index(me)

    def _ask(self, service: Service, now: Instant) -> None:
        program, config = self._programs.program(self.service), self._config
        if not self._wants_pen(service, program, now):
            self.asking = None
            return
        asking = self.asking = self.asking or Asking(self._setting, self.seat, self._room.awake_s, now)
        runs = program is ProgramPhase.RUNS
        asking.advance(service, now, urgent=runs or program is ProgramPhase.WAITS, runs=runs)
        if asking.grant is not None and asking.held:
            self.asking, self.writing = None, Writing(self._setting, self.seat, asking.grant.charter, now)
            self._write(service, self.writing, now)
            return
        self.alarm.set(asking.next_s, now)
        grant = asking.grant
        if (
            grant
            and not self.seat.busy
            and self._makes_room(service, grant.charter, grant.standing.contents.size_bytes, now)
        ):
            self.asking, self._quiet_s = None, now.boot_s
            return
        if asking.grant is not None and (
            program not in LAUNCHED or (runs and asking.continues(asking.grant))
        ):
            if not asking.continues(asking.grant):
                # Responses of an exited program may still be waiting for segment numbers that will now mean
                # other writes.
                self._set_door(replace(self.door, lost=True))
            asking.take(asking.grant, now)
        elif asking.grant is not None:
            self.lose(OUTDONE, now)
        elif asking.failures >= FETCHES_MAX or now.boot_s - asking.excused_s > config.give_up_s:
            why = (
                asking.why if asking.failures else "the computers that keep its data did not grant it the pen"
            )
            self.lose(why, now)
            self._programs.end_program(self.service, why, now)
            self.asking, self._quiet_s = None, now.boot_s
            self.rests = (why, now.boot_s + config.lease_s)
        elif runs and now.boot_s - asking.began_s > 2 * config.give_up_s:
            self.lose(asking.why, now)
        elif runs:
            self._set_door(replace(self.door, closed=asking.why))
        self._programs.await_pen(self.service, asking.why, now)

    def _makes_room(self, service: Service, charter: Charter, size_bytes: int, now: Instant) -> bool:
        """Stop the program and return True if its volume exceeds what the owner contributes.

        The program is not stopped while this node is still a voter because no other node can replace it.
        """
        gives = self._setting.own.contribution
        if (
            self._setting.me in charter.seating.voters
            or gives.draining
            or gives.paused
            or self._setting.own.leaving
        ):
            return False
        if why := self._room.unwilling(service, size_bytes):
            self.rests = (why, now.boot_s + self._config.trouble_s)
            self._programs.end_program(self.service, why, now)
        return bool(why)

    def _write(self, service: Service, writing: Writing, now: Instant) -> None:
        config, program = self._config, self._programs.program(self.service)
        unwilling = partial(self._room.unwilling, service, self.seat.contents.size_bytes)
        beat_s = writing.advance(
            service, unwilling, self._setting.own.leaving, program is not ProgramPhase.NONE, now
        )
        self.alarm.set(beat_s, now)
        self._set_door(writing.door(service, now))
        closed = self.door.why_closed(now.boot_s)
        if now.boot_s - writing.leased_s > config.give_up_s:
            self.lose(closed, now)
            return
        if (
            writing.has_become_consistent
            and now.boot_s >= self.held_until_s
            and program is not ProgramPhase.ENDS
        ):
            self._lay(ASKS, now, lost=False)
            return
        if program is not ProgramPhase.NONE:
            self._makes_room(service, writing.charter, self.seat.contents.size_bytes, now)
        if program is ProgramPhase.WAITS:
            if now.boot_s < self.held_until_s:
                closed = "its data are being replaced"
            elif not writing.number and not writing.settled and now.boot_s - writing.began_s < config.lease_s:
                closed = "its seats are being chosen"
            self._programs.await_pen(self.service, closed, now)
        self._give_way(writing, now)

    def _unwanted(self, now: Instant) -> None:
        """Stop serving the volume, and start its retention period unless the cause is a full disk.

        This applies if the service was removed, has no volume anymore, or may not be stored on this node.
        """
        setting, seat = self._setting, self.seat
        why = (
            "this computer's disk is full" if setting.own.disk_full else "its data are not kept here any more"
        )
        self.asking = None
        self.lose(why, now)
        self._programs.end_program(self.service, why, now)
        if seat.follows:
            seat.fence()
        known = (
            setting.catalogue.eliminated(self.service) or setting.catalogue.service(self.service) is not None
        )
        if known and not setting.own.disk_full and not seat.cell.binned_ms:
            seat.store(replace(seat.cell, binned_ms=now.wall_ms), now)

    @property
    def deleted_ms(self) -> int:
        """When the local volume replica will be deleted (Unix time in milliseconds), or 0 while it is
        needed.
        """
        cell, config = self.seat.cell, self._config
        if self._setting.catalogue.eliminated(self.service):
            return cell.binned_ms  # A removed service has already spent its time in the trash.
        if cell.binned_ms:
            return cell.binned_ms + int(1000 * config.bin_s)
        return cell.dismissed_ms + int(1000 * config.dismissed_s) if cell.dismissed_ms else 0

    def _tidy(self, now: Instant) -> None:
        seat = self.seat
        if (
            not 0 < self.deleted_ms <= now.wall_ms
            or not seat.fenced
            or seat.busy
            or self.asking
            or seat.trouble(now)
        ):
            return
        binned = bool(seat.cell.binned_ms)
        listed = seat.cell.charter is not None and self._setting.me in seat.cell.charter.keeping
        if listed and not binned and now.boot_s - seat.heard_s > self._config.lease_s:
            return  # No replacement is known, so this may be the last copy.

        def dropped(why: str, now: Instant) -> None:
            seat.failed(why, now)
            if not why and binned and self.wanted() is None:
                self._room.forget(self.service)
            elif not why:
                # Keep the promise and the configuration, so that nodes with an older configuration learn that
                # it is stale.
                seat.store(replace(seat.cell, dismissed_ms=0), now)

        seat.do(partial(DropSeat, branches=binned), dropped)


class Keeping:
    """Owns a `VolumeController` for each volume that involves this node. Implements `replicas.LocalVolumes`.

    `objects_bytes` returns how much of the contributed disk space objects use. `send_keys` sends the keys of
    a service's secrets to a standby.
    """

    def __init__(
        self,
        setting: Setting,
        programs: ProgramsHere,
        objects_bytes: Callable[[], int],
        give_keys: Callable[[ServiceId, NodeId], None],
    ) -> None:
        self.give_keys = give_keys
        self._setting = setting
        self._objects_bytes = objects_bytes
        self.programs = programs
        self.keepers: dict[ServiceId, Keeper] = {}
        self.awake_s = NEVER
        self._farewells: list[int] = []

    def start(self, now: Instant) -> None:
        """Restore the controllers from disk.

        A voter whose stored state is unreadable counts as having lost its disk.
        """
        self.awake_s = now.boot_s
        for name in sorted(name for name in self._setting.durable.cells if name.startswith(CELL_PREFIX)):
            try:
                cell = msgspec.msgpack.decode(self._setting.durable.cells[name], type=PenCell)
            except UNDECODABLE:
                cell = PenCell()
            service = ServiceId(bytes.fromhex(name.removeprefix(CELL_PREFIX)))
            self.keepers[service] = Keeper(self, self._setting, service, cell, now)
            self._setting.outbox.put(SetDoor(service, Door()))
        self.catalogue_changed([service.id for service in self._setting.catalogue.services()], now)

    def _keeper(self, service: ServiceId, now: Instant) -> Keeper:
        if service not in self.keepers:
            self.keepers[service] = Keeper(self, self._setting, service, PenCell(), now)
        return self.keepers[service]

    # Queries for the controllers, the executor and the core.

    def wanted(self, service: ServiceId) -> Service | None:
        """Return the service if it has a volume that this node may store or vote on, and otherwise None."""
        setting, known = self._setting, self._setting.catalogue.service(service)
        if known is None or known.specification.keeps is None or setting.own.disk_full:
            return None
        return known if rules.counts(setting, service, setting.me) else None

    def seated(self) -> list[ServiceId]:
        """Return the services whose volumes this node stores, and which it may therefore have to run at any
        time.
        """
        charters = {
            service: keeper.seat.cell.charter for service, keeper in self.keepers.items() if keeper.wanted()
        }
        return [
            service
            for service, charter in charters.items()
            if charter and self._setting.me in charter.keeping
        ]

    def disk_bytes(self) -> int:
        """Return the disk space, in bytes, that all local volume replicas use."""
        return sum(keeper.seat.contents.disk_bytes for keeper in self.keepers.values())

    def unwilling(self, service: Service, size_bytes: int) -> str:
        """Return why this node does not want to store `size_bytes` for the service's volume, or "" if it
        does.
        """
        setting, gives = self._setting, self._setting.own.contribution
        if self._setting.own.leaving:
            return LEAVES
        me = seating.prospect(setting, service, setting.me)
        if me is None or not me.willing:
            return "its owner gives no room for this service now"
        taken = {one: keeper.seat.contents.disk_bytes for one, keeper in self.keepers.items()}
        taken[service.id] = max(taken.get(service.id, 0), size_bytes)
        if self._objects_bytes() + sum(taken.values()) > gives.disk_bytes:
            return "too little of the disk that its owner gives is free"
        share, sharer = gives.share, setting.sharer(service.specification.owner)
        if share is not None and sharer is not None:
            known = filter(None, map(setting.catalogue.service, taken))
            if (
                sum(taken[one.id] for one in known if setting.sharer(one.specification.owner) == sharer)
                > share.disk_bytes
            ):
                return f"it is beyond one member's share ({gives.share_percent} %) of this computer's disk"
        return ""

    def refuses(self, service: ServiceId, now: Instant) -> str:
        """Return why the service's program should not be placed on this node now, or "" if it may be."""
        keeper = self.keepers.get(service)
        if self._setting.own.leaving or keeper is None:
            return LEAVES if self._setting.own.leaving else ""
        why, until_s = keeper.rests
        return keeper.seat.trouble(now) or (why if now.boot_s < until_s else "")

    def program_changed(self, service: ServiceId, now: Instant) -> None:
        """Schedule the volume's reconciliation for a separate step, because the executor is still in this
        one.
        """
        if service in self.keepers or self.programs.program(service) is not ProgramPhase.NONE:
            self._keeper(service, now).alarm.set(now.boot_s, now)

    def advanced(self) -> None:
        """Respond to the waiting handover requests once no volume needs this node anymore."""
        if self._farewells and not (
            self._setting.own.leaving and any(keeper.is_needed for keeper in self.keepers.values())
        ):
            for request in self._farewells:
                self._setting.outbox.put(Answer(request, None))
            self._farewells = []

    def forget(self, service: ServiceId) -> None:
        """Drop the volume's controller and its stored voter state."""
        del self.keepers[service]
        self._setting.outbox.persist(DropCell(CELL_PREFIX + service.hex()))

    # Messages.

    @hears(PenAsk, PenPromise, PenBeat, PenEcho, PenRefusal, PenLaid)
    def from_seat(self, peer: NodeId, message: PenMessage, now: Instant) -> None:
        """Validate an election or lease message, and pass it to the volume's controller."""
        service = self.wanted(message.service)
        if (
            service is None
            or not rules.counts(self._setting, service.id, peer)
            or not _is_sound(peer, message, service)
        ):
            return
        binds = isinstance(message, PenBeat) or (isinstance(message, PenAsk) and message.ballot is not None)
        if binds or service.id in self.keepers:
            self._keeper(service.id, now).hear(peer, message, now)
        elif isinstance(message, PenAsk):
            self._setting.outbox.send(peer, PenPromise(service.id, message.attempt, False, Standing()))

    @hears(DataQuery)
    def queried(self, peer: NodeId, query: DataQuery, now: Instant) -> None:
        """Respond with the local voter's status and, on the primary, the confirmed position and replication
        lag.
        """
        keeper, answer = self.keepers.get(query.service), DataAnswer(query.service, query.nonce)
        if keeper is not None:
            standing = replace(keeper.standing(now), line=())
            trouble = keeper.seat.trouble(now) or keeper.seat.complaint
            answer = replace(answer, standing=standing, trouble=trouble, deleted_ms=keeper.deleted_ms)
        if keeper is not None and (writing := keeper.writing) is not None:
            confirmed, closed = (
                Position(writing.ballot, max(0, writing.confirmed)),
                keeper.door.why_closed(now.boot_s),
            )
            answer = replace(answer, confirmed=confirmed, closed=closed, lags=writing.lags(now))
            for rival in query.holders if rules.counts(self._setting, query.service, peer) else ():
                writing.meet(rival, now)
        self._setting.outbox.send(peer, answer, unbarriered=True)

    # Events from storage and the output gate.

    @hears(SegmentKept)
    def segment_kept(self, service: ServiceId, seat: NodeId, position: Position, now: Instant) -> None:
        keeper = self.keepers.get(service)
        if keeper is not None and keeper.writing is not None and keeper.writing.ballot == position.ballot:
            keeper.writing.kept(seat, position.number, now)
            keeper.advance(now)

    @hears(SeatChanged)
    def seat_changed(self, service: ServiceId, contents: SeatContents, now: Instant) -> None:
        if (keeper := self.keepers.get(service)) is not None:
            seat = keeper.seat
            seat.contents = replace(contents, position=seat.contents.position) if seat.fenced else contents

    @hears(SeatBroke)
    def seat_broke(self, service: ServiceId, why: str, damaged: bool, now: Instant) -> None:
        """Fence the failed local volume replica and step down.

        If it is corrupted, record what it had lost.
        """
        keeper = self.keepers.get(service)
        if keeper is None:
            return
        seat, keeper.asking = keeper.seat, None
        if damaged:
            seat.mark([Mark(self._setting.me, NOWHERE, seat.contents.position)])
            seat.store(seat.cell, now)
        else:
            seat.failed(why, now)
        keeper.lose(why, now)
        seat.fence()
        keeper.advance(now)

    @hears(WriteAnswered)
    def write_answered(self, service: ServiceId, answers: int, now: Instant) -> None:
        keeper = self.keepers.get(service)
        if keeper is not None and keeper.writing is not None and keeper.writing.answered(answers, now):
            keeper.advance(now)

    @hears(PenDue)
    def due(self, timer: PenDue, late_s: float, now: Instant) -> None:
        keeper = self.keepers.get(timer.service)
        if keeper is not None and keeper.alarm.rang(timer.epoch):
            keeper.advance(now)

    # Requests.

    @hears(HoldProgram)
    def hold_program(self, request_id: int, request: HoldProgram, now: Instant) -> None:
        """Stop the program for the requested time while this node stays primary.

        Raises:
            CollaError: `no_primary` if this node is not the primary.
        """
        keeper = self.keepers.get(request.service)
        if keeper is None or keeper.writing is None:
            raise CollaError(NO_PEN_HERE.code, NO_PEN_HERE.message, NO_PEN_HERE.hint)
        keeper.held_until_s = now.boot_s + request.seconds
        if request.seconds > 0 and self.programs.program(request.service) in LAUNCHED:
            keeper.holds.append(request_id)
            self.programs.end_program(request.service, "its data are being replaced", now)
        else:
            self._setting.outbox.put(Answer(request_id, None))
        keeper.advance(now)

    @hears(HandOverData)
    def hand_over(self, request_id: int, request: HandOverData, now: Instant) -> list[Conclusion]:
        """Mark this node as leaving, or cancel that, and respond when its volumes have been handed over."""
        self._setting.own.leaving = request.leaving
        self._farewells.append(request_id)
        self.advanced()
        return [ContributionChanged()]

    # Changes in the node's state.

    @hears(CatalogueChanged)
    def catalogue_changed(self, services: Sequence[ServiceId], now: Instant) -> None:
        for service in filter(None, map(self.wanted, services)):
            if rules.may_found(service.origin, self._setting.me):
                self._keeper(service.id, now)
        self.look(now)

    @hears(ContributionChanged, MembershipChanged)
    def look(self, now: Instant) -> None:
        """Advance all volume controllers, and make each primary review its placement."""
        for keeper in list(self.keepers.values()):
            if keeper.writing is not None:
                keeper.writing.stirred = True
            keeper.advance(now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        for keeper in self.keepers.values():
            busy = keeper.writing or keeper.asking
            if busy is not None and any(change.appeared for change in changes):
                busy.hurry(now)
        self.look(now)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> list[Conclusion]:
        own, self.awake_s = self._setting.own, now.boot_s
        left, own.leaving = own.leaving, False
        for keeper in self.keepers.values():
            keeper.asking = None
        self.look(now)
        return [ContributionChanged()] if left else []


def _is_sound(peer: NodeId, message: PenMessage, service: Service) -> bool:
    """Return whether the message's ballot belongs to its sender and to the volume's current epoch."""
    if isinstance(message, PenBeat):
        ballot = message.reign.ballot
        if message.charter is not None and message.charter.ballot != ballot:
            return False
    elif isinstance(message, PenAsk | PenLaid) and message.ballot is not None:
        ballot = message.ballot
    else:
        return True
    return ballot.node == peer and ballot.epoch == service.origin.epoch
