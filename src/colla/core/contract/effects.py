"""What a step asks the world to do, and what a node finds on its disk of what it asked for. Values; the shell performs them.

Every request effect (one with an `id`) ends in exactly one event that carries the same id. `Send`, `WakeAt`,
`Answer`, `Notify`, `AcceptPeer` and `CloseLink` have no outcome.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, assert_never

import msgspec

from colla.core.contract.codec import NO_PROOF, Message, Proof, Timer
from colla.model.ids import NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.keeping import Door, PenBallot, Position
from colla.model.record import SignedRecord
from colla.model.service import Hidden, SignedSpecification


class Effect(msgspec.Struct, frozen=True, tag=True):
    """Anything that a step asks for."""


class Send(Effect, frozen=True):
    """Send a message to a node, perhaps this one, which hears it within the same step. It may be lost.

    It leaves only after earlier `Persist` effects are durable, unless `unbarriered` (what rests on no write: presence, look-ups).
    A `datagram` may overtake and be overtaken. The node itself puts the `proof` on it, last.
    """

    to: NodeId
    message: Message
    datagram: bool = False
    unbarriered: bool = False
    proof: Proof = NO_PROOF


class WakeAt(Effect, frozen=True):
    """Give the timer back as `TimerDue` once the boot clock reads `at_s`. Timers are never cancelled."""

    at_s: float
    timer: Timer


class StoreRecord(msgspec.Struct, frozen=True, tag=True):
    """Write: hold this record. `slot` names its place (one per log and key): it replaces what stood there."""

    topic: str
    slot: bytes
    record: SignedRecord


class DropRecord(msgspec.Struct, frozen=True, tag=True):
    """Write: the record in this slot is no longer live."""

    topic: str
    slot: bytes


class StoreCell(msgspec.Struct, frozen=True, tag=True):
    """Write: a small named value that must be found again (a frontier, a ballot floor, a chosen replica id)."""

    name: str
    value: bytes


class DropCell(msgspec.Struct, frozen=True, tag=True):
    """Write: forget a named value."""

    name: str


Write = StoreRecord | DropRecord | StoreCell | DropCell


class Persist(Effect, frozen=True):
    """Make the writes durable, all or none, in the order of the effects. Ends in Persisted or PersistFailed."""

    id: int
    writes: tuple[Write, ...]


class LaunchReplica(Effect, frozen=True):
    """Prepare and start a replica; idempotent by its id. Ends in ReplicaLaunched or LaunchFailed.

    The object's files are on this node's disk already. Readiness, ill health and exit come later, as events
    without an id. `secrets` go to the program's environment and to no disk. A service that keeps data is launched only after
    `HoldPen`: its folders are first made equal to this computer's seat.
    """

    id: int
    replica: ReplicaId
    service: ServiceId
    specification: SignedSpecification
    secrets: tuple[tuple[str, Hidden], ...] = ()


class StopReplica(Effect, frozen=True):
    """Stop a replica and delete what it left. Ends in ReplicaStopped or StopFailed; unknown ids are stopped.

    While the pen is held here, the program's last cut is in this computer's seat (`SegmentKept`) before that, or `ReplicaExited`, is told.
    """

    id: int
    replica: ReplicaId
    grace_s: float


class SurveyReplicas(Effect, frozen=True):
    """List what the execution environments run. Ends in ReplicasSurveyed or SurveyFailed."""

    id: int


class FetchObject(Effect, frozen=True):
    """Bring an object onto this node's disk from any of the holders. Ends in ObjectFetched or FetchFailed."""

    id: int
    object: ObjectId
    holders: tuple[NodeId, ...]


class ForgetObject(Effect, frozen=True):
    """Remove an object from this node's disk. Ends in ObjectForgotten, or in ObjectKept while it is in use."""

    id: int
    object: ObjectId


class SeatEffect(Effect, frozen=True):
    """About this computer's seat of a service: its log, warm copy and branches. Only ballots and positions pass the core.

    A seat is *fenced* (as it is when the node starts), *follows* or *writes*. Only its state, position and branches are on its
    disk; promises are the core's. Those effects that have an id end in SeatStood or SeatFailed, and the core has only one of
    them under way per service; but a `FenceSeat` may come at any time (the agents have started again, a fetch is of no more use).

    State and position change together or not at all, also when the power fails in the middle of catching up. A position is
    told to anybody only when it is synced.
    """

    service: ServiceId


class FenceSeat(SeatEffect, frozen=True):
    """Stop following, writing, feeding and fetching (that fetch fails), then tell what the seat has: no segment beyond that
    position was or will be acknowledged. `reader`, unless empty, may fetch the state from now on. Where there is no seat, none
    is made, and the contents are empty.
    """

    id: int
    reader: NodeId


class FetchState(SeatEffect, frozen=True):
    """Make the fenced seat equal to that of `source`, position and all. Fails if that is not at `position`, or falls silent."""

    id: int
    source: NodeId
    position: Position


class FollowPen(SeatEffect, frozen=True):
    """Take segments of exactly this ballot from its node, and of no other. Ends at once; makes the seat if there is none.

    The first thing taken brings the seat, from whatever it has, to a position of this ballot in one step: what it had beyond or
    beside that is gone (the core has put it aside before, if it is worth it).
    """

    id: int
    ballot: PenBallot


class HoldPen(SeatEffect, frozen=True):
    """Write under this ballot: the seat's state, at (any ballot, n), is durably called (`ballot`, n); then it ends. Makes the
    seat if there is none. From now on what the program commits is logged as n + 1, n + 2, …, each told by `SegmentKept`.

    A program that runs already (the agents were restarted) is followed from now on, beginning with a comparison; the core has
    stopped it before if anybody else wrote meanwhile. `ancestors` only save comparing: a seat at (b, m) has what this log had
    at m if one of them is (b, m or more).
    """

    id: int
    ballot: PenBallot
    ancestors: tuple[Position, ...]


class FeedSeats(SeatEffect, frozen=True):
    """The other seats that follow `ballot` now, instead of those named before. Bring each up to date and keep it so, trying again
    for as long as it is named, also when it refuses. Tell `SegmentKept` whenever one acknowledges, also after each (re)connection
    with nothing to send. No outcome; void unless the seat writes under this ballot.
    """

    ballot: PenBallot
    seats: tuple[NodeId, ...]


class SetDoor(SeatEffect, frozen=True):
    """The door of the program is this from now on (before the first: `Door()`). What it calls confirmed may be applied to the
    warm copy, here and, told along with the segments, by those who are fed. No outcome; never waits for a `Persist`.
    """

    door: Door


class PutAside(SeatEffect, frozen=True):
    """Keep the fenced seat's state, with all that it logged, as a branch, unless one of that position is there. The seat stays
    as it is. The branch is deleted at `until_ms` (Unix time; 0: never) without another word of the core.
    """

    id: int
    why: str
    answers: int
    until_ms: int


class DropSeat(SeatEffect, frozen=True):
    """Delete the fenced seat's log and warm copy, and with `branches` those too."""

    id: int
    branches: bool


class Dial(Effect, frozen=True):
    """Try to open a link at any of the addresses. Ends in Dialled or DialFailed; LinkOpened comes besides."""

    id: int
    node: NodeId
    addresses: tuple[str, ...]


class AcceptPeer(Effect, frozen=True):
    """The peer is a member's node: let it open streams, lift the limits of strangers."""

    peer: NodeId


class CloseLink(Effect, frozen=True):
    """Close the link; the reason is shown to the peer."""

    peer: NodeId
    reason: str


class NoteAddresses(Effect, frozen=True):
    """Where a node may be reached, for links that `Send` opens by itself."""

    node: NodeId
    addresses: tuple[str, ...]


class KeepLinks(Effect, frozen=True):
    """The nodes whose links must stay open; others may be closed when idle."""

    nodes: tuple[NodeId, ...]


class Answer(Effect, frozen=True):
    """The outcome of a request from the API: a result, or a `Refusal`. `unbarriered` as in `Send`."""

    id: int
    result: Any
    unbarriered: bool = False


class Refusal(msgspec.Struct, frozen=True, tag=True):
    """Why a request was not carried out; becomes a `CollaError` at the API."""

    code: str
    message: str
    hint: str = ""


class Notice(msgspec.Struct, frozen=True):
    """Something that a person or a log wants to know: `kind` is stable (`replica_ready`, `took_over`, …)."""

    kind: str
    text: str
    service: ServiceId = ServiceId(b"")
    node: NodeId = NodeId(b"")


class Notify(Effect, frozen=True):
    """Tell whoever listens on this node: log, event stream of the API, demo."""

    notice: Notice


class Durable(msgspec.Struct):
    """What a node finds on its disk when it starts, the only thing that survives a crash: records by (topic, slot), and
    cells by name. The naive twin of every store: `apply` is their contract.
    """

    records: dict[tuple[str, bytes], SignedRecord] = {}
    cells: dict[str, bytes] = {}

    def apply(self, writes: Iterable[Write]) -> None:
        """Carry out the writes in order."""
        for write in writes:
            match write:
                case StoreRecord(topic=topic, slot=slot, record=record):
                    self.records[topic, slot] = record
                case DropRecord(topic=topic, slot=slot):
                    self.records.pop((topic, slot), None)
                case StoreCell(name=name, value=value):
                    self.cells[name] = value
                case DropCell(name=name):
                    self.cells.pop(name, None)
                case _:
                    assert_never(write)
