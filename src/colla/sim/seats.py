"""Simulated volume replicas, and a program that appends numbered notes to its volume.

This is the virtual-time counterpart of `node/volumes` and the capture sidecar. A volume's state is the tuple
of its notes. A volume replica does exactly what the core's effects ask. It performs no check that the
contract leaves to the core, so that the core's bugs become visible.

Invariants:
- Writes reach the disk one at a time, and the one in flight at a crash is applied completely or not at all.
- A position is never reported before it is synced.
- Volume replicas do nothing while the node process is paused, and are fenced after it dies.
- Programs and their live directories survive the node process, but not a power loss.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from colla.core.contract.codec import Message
from colla.core.contract.effects import (
    DropSeat,
    FeedSeats,
    FenceSeat,
    FetchState,
    FollowPen,
    HoldPen,
    LaunchReplica,
    PutAside,
    SeatEffect,
    SetDoor,
)
from colla.core.contract.events import (
    Event,
    ReplicaExited,
    ReplicaStopped,
    SeatBroke,
    SeatChanged,
    SeatFailed,
    SeatStood,
    SegmentKept,
    WriteAnswered,
)
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.keeping import BRANCHES_TOLD_MAX, NOWHERE, Branch, Door, PenBallot, Position, SeatContents
from colla.sim.disk import Disk
from colla.sim.environment import Environment
from colla.sim.network import Network, Parcel, SimLinks, Station
from colla.sim.node_process import Process
from colla.sim.world import Clock, World

NOTE_BYTES = 600
"""The size of one note on the network."""
FOLLOW_S = 0.002
"""The seconds that the capture sidecar takes to read a commit."""
PAUSES_BETWEEN_CUTS = 9
THAW_S = 1.0
"""The seconds after which the watchdog thaws a frozen program and the capture is abandoned."""
AGAIN_S = 0.5
"""An unanswered message is sent again this many seconds after it should have arrived."""
FETCH_TRIES = 10
CHANGES_EVERY_S = 1.0
HELD_MAX = 256
"""The most responses that wait at one output gate. The oldest is dropped first."""
FULL = "the disk is full"

Notes = tuple[int, ...]


class Habit(msgspec.Struct, frozen=True):
    """The behavior of a simulated stateful program.

    `size_bytes` is the size of its data apart from the notes, which an initial copy must transfer. `pause_s`
    is how long each capture freezes the program; 0 means that changes are captured without freezing.
    """

    size_bytes: int = 20_000
    pause_s: float = 0.0
    writes_at_start: bool = False


class Kept(msgspec.Struct, frozen=True):
    """The contents of a simulated volume replica on disk."""

    position: Position = NOWHERE
    notes: Notes = ()
    written_ms: int = 0
    branches: tuple[tuple[Branch, Notes], ...] = ()

    def has(self, note: int) -> bool:
        """Return whether the note is in the current state or in any branch."""
        return note in self.notes or any(note in notes for _, notes in self.branches)


NOTHING = Kept()


class Segment(Message, frozen=True):
    """A placeholder message that stands for all replication traffic, so that network rules can match it."""


@dataclass(slots=True, eq=False)
class Program:
    """The live data of a running stateful program.

    `answered` counts the notes that a response has already covered, or that need none.
    """

    replica: ReplicaId
    notes: Notes
    answered: int
    frozen_s: float | None = None
    """The virtual time at which the program was frozen, or None while it runs."""


@dataclass(slots=True, eq=False)
class Held:
    """A response that contains `notes` and waits at the output gate.

    `number` is the segment that must be confirmed before the response leaves, or None until that is logged.
    """

    program: Program
    notes: Notes
    leave: Callable[[Notes], None]
    number: int | None = None


@dataclass(slots=True, eq=False)
class Feed:
    """The primary's replication stream to one standby.

    `role` is the standby's role object at the time it acknowledged `acknowledged`. The acknowledgment is void
    once that role is replaced.
    """

    node: NodeId
    kept: Position = NOWHERE
    stance: Stance | None = None
    again_s: float = 0.0


@dataclass(slots=True, eq=False)
class Stance:
    """The role of a volume replica between two effects. With neither ballot set, the replica is fenced.

    Work that was started under an earlier role object is discarded.
    """

    follows: PenBallot | None = None
    writes: PenBallot | None = None
    fetch: FetchState | None = None
    feeds: dict[NodeId, Feed] = field(default_factory=dict)
    cutting: bool = False
    next_cut_s: float = 0.0


class SeatedComputer(Station, Protocol):
    """The part of a simulated host that its volume replicas use."""

    name: str
    node: NodeId
    world: World
    clock: Clock
    network: Network
    links: SimLinks | None
    disk: Disk
    environment: Environment
    process: Process | None
    seats: Seats

    @property
    def runs(self) -> bool: ...
    @property
    def up(self) -> bool: ...
    def serves(self, service: ServiceId) -> bool: ...
    def post(self, event: Event) -> None: ...
    def seat_changed(self, service: ServiceId, before: Kept, *, by_fault: bool) -> None: ...


class Seats:
    """All simulated volume replicas and stateful programs of one host."""

    def __init__(self, computer: SeatedComputer, find: Callable[[NodeId], SeatedComputer | None]) -> None:
        self.computer = computer
        self.find = find
        self.rng = computer.world.random(f"seats/{computer.name}")
        self.disk: dict[ServiceId, Kept] = {}
        self.programs: dict[ServiceId, Program] = {}
        self.habit = Habit()
        self.freezes_hang = False
        self._seats: dict[ServiceId, Seat] = {}

    def of(self, service: ServiceId) -> Seat:
        """Return the service's volume replica in the current node process, creating it on first use."""
        seat = self._seats.get(service)
        if seat is None:
            seat = self._seats[service] = Seat(self, service)
        return seat

    def kept(self, service: ServiceId) -> Kept:
        """Return the synced state of the service's volume replica, which is empty if there is none."""
        return self.disk.get(service, NOTHING)

    def keep(self, service: ServiceId, kept: Kept, *, by_fault: bool = False) -> None:
        """Replace the synced state of the service's volume replica, and notify the observers.

        `by_fault` marks a change that an injected fault caused, for which data loss is excused.
        """
        before, self.disk[service] = self.kept(service), kept
        self.computer.seat_changed(service, before, by_fault=by_fault)

    def lay(self, effect: LaunchReplica) -> bool:
        """Give a program that is about to start its live data, and return False if this host is not the
        primary.
        """
        seat, program = self.of(effect.service), self.programs.get(effect.service)
        if program is not None and program.replica == effect.replica and seat.runs(program):
            return True
        if seat.stance.writes is None:
            return False
        notes = seat.kept.notes + ((-1 - self.rng.getrandbits(40),) if self.habit.writes_at_start else ())
        self.programs[effect.service] = Program(effect.replica, notes, len(notes))
        return True

    def after_last_cut(self, tell: Callable[[Event], None], event: Event) -> None:
        """Forward an environment's event to `post_event`, delaying a program's exit until its writes are
        logged.
        """
        if isinstance(event, ReplicaExited | ReplicaStopped):
            for service, program in self.programs.items():
                if program.replica == event.replica:
                    del self.programs[service]
                    if self.computer.runs:
                        self.of(service).log(program, program.notes, partial(tell, event))
                    return
        tell(event)

    # -- faults ---------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Fence and discard all in-memory volume replicas, because the node process died."""
        seats, self._seats = self._seats, {}
        for seat in seats.values():
            seat.die()

    def restore(self, disk: dict[ServiceId, Kept]) -> None:
        """Replace all synced states with those of an older or empty disk. No node process may be running."""
        for service in self.disk | disk:
            self.keep(service, disk.get(service, NOTHING), by_fault=True)


class Seat:
    """One service's simulated volume replica, for the lifetime of one node process."""

    def __init__(self, seats: Seats, service: ServiceId) -> None:
        self.stance = Stance()
        self.door = Door()
        self._seats = seats
        self._service = service
        self._computer = seats.computer
        self._world = seats.computer.world
        self._reader = NodeId(b"")
        self._held: deque[Held] = deque(maxlen=HELD_MAX)
        self._writes: deque[tuple[Callable[[Kept], Kept], Callable[[bool], None]]] = deque()
        self._syncing: Kept | None = None
        self._change_told_s = float("-inf")

    @property
    def kept(self) -> Kept:
        return self._seats.kept(self._service)

    @property
    def open(self) -> bool:
        """Whether the output gate admits requests and releases responses now."""
        return not self.door.why_closed(self._computer.clock.boot_s())

    def runs(self, program: Program) -> bool:
        return program.replica in self._computer.environment.replicas

    def die(self) -> None:
        """Fence the replica after a process crash.

        A write that was being synced survives with probability 0.5.
        """
        self.stance = Stance()
        if self._syncing is not None and self._seats.rng.random() < 0.5:
            self._seats.keep(self._service, self._syncing)

    def damage(self) -> None:
        """Simulate the detection of corruption: drop the state, keep the branches, and tell the core."""

        def found(_: bool) -> None:
            self._seats.keep(self._service, Kept(branches=self.kept.branches), by_fault=True)
            self._break("a page is damaged", damaged=True)

        self._write(lambda kept: kept, found)

    def _later(self, seconds: float, call: Callable[..., None], *arguments: Any) -> None:
        if self._computer.process is not None:
            self._world.after(seconds, self._computer.process.when_going, partial(call, *arguments))

    def _tell(self, event: Event) -> None:
        """Post an event from a later callback, because the core may react by crashing or by calling
        back in.
        """
        self._later(0.0, self._computer.post, event)

    # -- effects --------------------------------------------------------------------------------------------

    def perform(self, effect: SeatEffect) -> None:
        match effect:
            case SetDoor(door=door):
                self.door = door
                if door.lost:
                    self._held.clear()
                self._release()
            case FeedSeats(ballot=ballot, seats=nodes):
                stance = self.stance
                if stance.writes == ballot:
                    stance.feeds = {node: stance.feeds.get(node) or Feed(node) for node in nodes}
                    self._feed()
            case FenceSeat(id=request, reader=reader):
                self._stand(Stance())
                self._reader = reader
                self._write(lambda kept: kept, partial(self._ended, request))
            case FollowPen(id=request, ballot=ballot):
                self._stand(Stance(follows=ballot))
                self._write(lambda kept: kept, partial(self._ended, request))
            case HoldPen():
                self._hold(effect)
            case FetchState():
                self._fetch(self._stand(Stance(fetch=effect)), FETCH_TRIES)
            case PutAside():
                self._write(partial(self._with_branch, effect), partial(self._ended, effect.id))
            case DropSeat(id=request, branches=too):
                self._write(
                    lambda kept: Kept(branches=() if too else kept.branches), partial(self._ended, request)
                )
            case _:
                raise TypeError(f"no performer for {effect!r}")

    def _stand(self, stance: Stance) -> Stance:
        if self.stance.fetch is not None:
            self._tell(SeatFailed(self.stance.fetch.id, "the state did not come"))
        self.stance = stance
        return stance

    def _ended(self, request: int, written: bool) -> None:
        self._tell(SeatStood(request, self._contents()) if written else SeatFailed(request, FULL))

    def _break(self, why: str, *, damaged: bool = False) -> None:
        self._stand(Stance())
        self._tell(SeatBroke(self._service, why, damaged))

    def _with_branch(self, effect: PutAside, kept: Kept) -> Kept:
        if any(branch.position == kept.position for branch, _ in kept.branches):
            return kept
        name, size_bytes = f"branch{len(kept.branches) + 1}", self._bytes_between((), kept.notes)
        branch = Branch(
            name, kept.position, self._now_ms(), effect.why, effect.answers, size_bytes, effect.until_ms
        )
        return replace(kept, branches=(*kept.branches, (branch, kept.notes)))

    def _hold(self, effect: HoldPen) -> None:
        stance = self._stand(Stance())

        def renamed(written: bool) -> None:
            self._ended(effect.id, written)
            if written and self.stance is stance:
                stance.writes = effect.ballot
                self._keep_feeding(stance)

        self._write(
            lambda kept: replace(kept, position=Position(effect.ballot, kept.position.number)), renamed
        )

    # -- the disk -------------------------------------------------------------------------------------------

    def _write(self, change: Callable[[Kept], Kept], then: Callable[[bool], None]) -> None:
        """Queue a write of `change(state)`, and call `then` with True once it is synced, or False if the disk
        is full.
        """
        self._writes.append((change, then))
        if len(self._writes) == 1:
            self._sync()

    def _sync(self) -> None:
        kept, disk = self._writes[0][0](self.kept), self._computer.disk
        if kept is self.kept:
            self._later(0.0, self._synced, True)
        elif disk.room_bytes is not None and kept.position != NOWHERE:
            self._later(disk.flush_s(), self._synced, False)
        else:
            self._syncing = kept
            self._later(disk.flush_s(), self._synced, True)

    def _synced(self, written: bool) -> None:
        kept, self._syncing = self._syncing, None
        if kept is not None:
            self._seats.keep(self._service, kept)
        self._writes[0][1](written)
        self._writes.popleft()
        if self._writes:
            self._sync()

    def _changed(self) -> None:
        now_s = self._world.now_s
        if self._change_told_s < now_s:
            self._change_told_s = max(now_s, self._change_told_s + CHANGES_EVERY_S)
            self._later(
                self._change_told_s - now_s, lambda: self._tell(SeatChanged(self._service, self._contents()))
            )

    def _contents(self) -> SeatContents:
        kept = self.kept
        size_bytes = self._bytes_between((), kept.notes)
        branches = tuple(branch for branch, _ in kept.branches)
        disk_bytes = size_bytes + sum(branch.size_bytes for branch in branches)
        return SeatContents(
            kept.position, size_bytes, disk_bytes, kept.written_ms, branches[-BRANCHES_TOLD_MAX:]
        )

    def _bytes_between(self, old: Notes, new: Notes) -> int:
        return NOTE_BYTES * abs(len(new) - len(old)) + (
            self._seats.habit.size_bytes if new and not old else 0
        )

    def _now_ms(self) -> int:
        return int(self._computer.clock.now().wall_s * 1000)

    def _at(self, position: Position, notes: Notes, kept: Kept) -> Kept:
        return Kept(position, notes, self._now_ms(), kept.branches)

    # -- the program ----------------------------------------------------------------------------------------

    def ask(self, note: int | None, leave: Callable[[Notes], None]) -> bool:
        """Append `note` to the program's data, or only read if it is None, and return whether a program
        received it.

        `respond` is called with all notes if and when the output gate releases the response.
        """
        computer, program = self._computer, self._seats.programs.get(self._service)
        if program is None or program.frozen_s is not None:
            return False
        if not (computer.up and computer.serves(self._service) and self.open):
            return False
        if note is not None:
            program.notes += (note,)
        self._held.append(Held(program, program.notes, leave))
        self.capture()
        return True

    def capture(self) -> None:
        """Start logging the program's latest writes, if this host is the primary and no capture is in
        progress.
        """
        stance, program = self.stance, self._seats.programs.get(self._service)
        if stance.writes is None or stance.cutting or program is None or not self.runs(program):
            return
        if program.notes == self.kept.notes:
            self._mark(program)
        else:
            stance.cutting = True
            self._later(max(FOLLOW_S, stance.next_cut_s - self._world.now_s), self._cut, stance, program)

    def _cut(self, stance: Stance, program: Program) -> None:
        pause_s, notes = self._seats.habit.pause_s, program.notes
        hangs = pause_s > 0 and self._seats.freezes_hang

        def over() -> None:
            stance.cutting = False
            self.capture()

        def copied() -> None:
            if hangs or self.stance is not stance or self._seats.programs.get(self._service) is not program:
                over()
            else:
                self.log(program, notes, over)

        if pause_s and program.frozen_s is None:
            program.frozen_s = self._world.now_s
            self._world.after(THAW_S if hangs else pause_s, setattr, program, "frozen_s", None)
        took_s = THAW_S if hangs else pause_s
        stance.next_cut_s = self._world.now_s + took_s + PAUSES_BETWEEN_CUTS * pause_s
        self._later(took_s, copied)

    def log(self, program: Program, notes: Notes, then: Callable[[], None]) -> None:
        """Log `notes` as the next segment if this host is the primary, and call `then` in any case."""
        stance = self.stance

        def change(kept: Kept) -> Kept:
            if self.stance is not stance or stance.writes is None or notes == kept.notes:
                return kept
            return self._at(Position(stance.writes, kept.position.number + 1), notes, kept)

        def logged(written: bool) -> None:
            if self.stance is stance and not written:
                self._break(FULL)
            elif self.stance is stance and stance.writes is not None:
                self._tell(SegmentKept(self._service, self._computer.node, self.kept.position))
                self._changed()
                self._mark(program)
                self._feed()
            self._later(0.0, then)

        self._write(change, logged)

    def _mark(self, program: Program) -> None:
        kept = self.kept
        for held in self._held:
            if held.number is None and held.program is program and len(held.notes) <= len(kept.notes):
                held.number = kept.position.number
        self._release()

    def _release(self) -> None:
        if not self._held or not self.open:
            return
        for held in [one for one in self._held if one.number is not None and self._may_leave(one.number)]:
            self._held.remove(held)
            if len(held.notes) > held.program.answered:
                held.program.answered = len(held.notes)
                self._tell(WriteAnswered(self._service))
            held.leave(held.notes)

    def _may_leave(self, number: int) -> bool:
        return number <= self.door.confirmed

    # -- replication ----------------------------------------------------------------------------------------

    def _send(self, node: NodeId, size_bytes: int, arrive: Callable[[Seat], None]) -> float:
        """Send data over the link to `node`, and return the seconds until it arrives unless a rule drops it.

        Without a working link this sends nothing and returns 0, and dials if there is no link at all.
        """
        here, there, network = self._computer, self._seats.find(node), self._computer.network
        if here.links is None or there is None:
            return 0.0
        link = here.links.link_to(node)
        if link is None:
            here.links.dial(node, (), lambda up: None)
            return 0.0
        end = link.other(link.end_of(here.links))
        if not (end.up and end.links.alive and link.hears(end)):
            return 0.0
        network.count(size_bytes, datagram=False)
        verdict = network.judge(Parcel(here.name, there.name, Segment(), size_bytes, False))
        seconds, seat = network.frame_s(here, there, size_bytes, link.via), there.seats.of(self._service)
        for _ in range(verdict.copies):
            seat._later(seconds + verdict.delay_s, arrive, seat)
        return seconds

    def _keep_feeding(self, stance: Stance) -> None:
        if self.stance is stance:
            self._feed()
            self.capture()
            self._later(AGAIN_S, self._keep_feeding, stance)

    def _feed(self) -> None:
        kept, now_s = self.kept, self._world.now_s
        for feed in self.stance.feeds.values():
            there = self._seats.find(feed.node)
            if there is None or now_s < feed.again_s:
                continue
            seat = there.seats.of(self._service)
            if feed.kept != kept.position or feed.stance is not seat.stance:
                size_bytes = self._bytes_between(seat.kept.notes, kept.notes)
                take = partial(Seat._take, sent=kept, feed=feed)
                feed.again_s = now_s + self._send(feed.node, size_bytes, take) + AGAIN_S / 2

    def _follows(self, stance: Stance, ballot: PenBallot) -> bool:
        return self.stance is stance and stance.follows == ballot

    def _take(self, sent: Kept, feed: Feed) -> None:
        stance, ballot = self.stance, sent.position.ballot

        def change(kept: Kept) -> Kept:
            late = kept.position.ballot == ballot and kept.position.number >= sent.position.number
            if late or not self._follows(stance, ballot):
                return kept
            return self._at(sent.position, sent.notes, kept)

        def logged(written: bool) -> None:
            if not self._follows(stance, ballot):
                return
            if not written:
                self._break(FULL)
                return
            self._changed()
            position = self.kept.position
            self._send(ballot.node, 0, lambda writer: writer._acknowledged(feed, position, stance))

        if self._follows(stance, ballot):
            self._write(change, logged)

    def _acknowledged(self, feed: Feed, position: Position, stance: Stance) -> None:
        late = feed.stance is stance and position <= feed.kept
        if self.stance.feeds.get(feed.node) is feed and not late:
            feed.kept, feed.stance, feed.again_s = position, stance, 0.0
            self._tell(SegmentKept(self._service, feed.node, position))
            self._feed()

    def _fetch(self, stance: Stance, tries: int) -> None:
        effect, me = stance.fetch, self._computer.node
        if self.stance is not stance or effect is None:
            return
        if not tries:
            self._stand(Stance())
            return
        coming_s = 0.0

        def asked(source: Seat) -> None:
            nonlocal coming_s
            sent = source.kept if source._reader == me and source.kept.position == effect.position else None
            size_bytes = 0 if sent is None else self._bytes_between(self.kept.notes, sent.notes)
            coming_s = source._send(me, size_bytes, lambda seat: seat._fetched(stance, sent))

        self._send(effect.source, 0, asked)
        self._later(AGAIN_S, lambda: self._later(coming_s, self._fetch, stance, tries - 1))

    def _fetched(self, stance: Stance, sent: Kept | None) -> None:
        effect = stance.fetch
        if self.stance is not stance or effect is None:
            return
        if sent is None:
            self._stand(Stance())
        else:
            stance.fetch = None
            self._write(partial(self._at, sent.position, sent.notes), partial(self._ended, effect.id))
