"""What is said of the data that a service keeps: ballots of the pen, positions, branches. Never the data themselves."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from colla.model.ids import NodeId, ServiceId

COUNT_MAX = 2**62
SENTENCE_CHARS_MAX = 600
BRANCHES_TOLD_MAX = 32
"""Branches of one seat that others are told of: the newest."""
NEARLY_FULL = 0.8
"""From this share of what a service may keep on, people are told."""

Count = Annotated[int, Meta(ge=0, le=COUNT_MAX)]
Sentence = Annotated[str, Meta(max_length=SENTENCE_CHARS_MAX)]
Writes = Literal["consistent", "available"]


def nearly_full(share: float) -> str:
    """What they are told."""
    return f"it keeps {share * 100:.0f} % of what it may: delete something, or raise `bytes_max` in [keeps] and deploy again"


class PenBallot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The right of `node` to write: of two, the higher counts. `epoch` grows when a person takes over, `term` with every
    attempt. `lot` is drawn, so that not even a computer with an old disk uses a ballot twice.
    """

    epoch: Count = 0
    term: Count = 0
    node: Annotated[NodeId, Meta(max_length=32)] = NodeId(b"")
    lot: Count = 0


NO_PEN = PenBallot()


class Position(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Names one state of the data: equal positions, equal contents. The writer numbers its segments, each of which ends at a
    cut, going on from the number that it took over. Number 0, under any ballot: nothing was ever written, the folders begin
    as the service's files have them.
    """

    ballot: PenBallot = NO_PEN
    number: Count = 0


NOWHERE = Position()


class Branch(msgspec.Struct, frozen=True):
    """A state that lost against another one, on one seat's disk. That seat chooses `name`. `answers` followed writes that
    the truth lacks. Times are Unix time; `until_ms` 0: it stays until a person drops it.
    """

    name: Annotated[str, Meta(max_length=64)]
    position: Position
    made_ms: Count
    why: Sentence
    answers: Count = 0
    size_bytes: Count = 0
    until_ms: Count = 0


class SeatContents(msgspec.Struct, frozen=True):
    """What one computer's disk has of a service. `position`: logged and synced, confirmed or not; `written_ms`: when that came
    (Unix time). `size_bytes` are those of that state, `disk_bytes` all that the seat takes, with log and branches.
    """

    position: Position = NOWHERE
    size_bytes: Count = 0
    disk_bytes: Count = 0
    written_ms: Count = 0
    branches: Annotated[tuple[Branch, ...], Meta(max_length=BRANCHES_TOLD_MAX)] = ()


class Door(msgspec.Struct, frozen=True):
    """Whether requests may reach the program on this computer, and what may leave it.

    Bytes that rest on segment `n` of `ballot` may leave when `why_closed` is empty and `n <= confirmed`. What waits while the
    door is closed may go on waiting, also for a later ballot, unless `lost`: then it must never leave. `alone`: writes are
    `available` and no other copy is here, so this computer's own log confirms.
    """

    ballot: PenBallot = NO_PEN
    confirmed: int = -1
    until_s: float = 0.0
    """The end of the lease, by the boot clock."""
    closed: str = "this computer does not hold the pen"
    lost: bool = False
    alone: bool = False

    def why_closed(self, boot_s: float) -> str:
        """For people; empty while it is open."""
        if not self.closed and boot_s >= self.until_s:
            return "the other computers that keep its data do not answer"
        return self.closed


class SeatStatus(msgspec.Struct, frozen=True):
    """One computer that has to do with the data. A `copy` has no vote, a `witness` no data; a `former` seat is fed no more.
    `contents` is None if it did not answer. `behind_s`: for how long it has lacked something that the writer has.
    """

    node: NodeId
    role: Literal["voter", "copy", "witness", "former"]
    contents: SeatContents | None
    behind_segments: int = 0
    behind_s: float = 0.0
    trouble: str = ""


class DataStatus(msgspec.Struct, frozen=True):
    """How a service's data stand, as far as those tell who are here. The first of `seats` is the first seat.

    `holder` is empty while nobody here holds the pen. `trouble` says why nobody can write now; `advice` what else a person
    should know ("on one disk only", the other kind of `writes`). `deleted_ms`: when the data of an eliminated service go.
    """

    service: ServiceId
    writes: Writes
    holder: NodeId
    confirmed: Position
    seats: tuple[SeatStatus, ...]
    trouble: str = ""
    advice: tuple[str, ...] = ()
    deleted_ms: int = 0
