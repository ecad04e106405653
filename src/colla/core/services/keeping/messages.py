"""What seats and the pen's holder say to each other, and the values in it. Part of the wire and storage format."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.codec import Message
from colla.model.ids import KEY, NodeId, ServiceId
from colla.model.keeping import (
    COUNT_MAX,
    NO_PEN,
    NOWHERE,
    Count,
    PenBallot,
    Position,
    SeatContents,
    Sentence,
    Writes,
)
from colla.model.service import SEATS_MAX

COPIES_MAX = 16
"""Seats without a vote, most of them absent: those that went first are forgotten first."""
REIGNS_MAX = 64
"""Ancestors that a state names."""
LISTED_MAX = 2 * (SEATS_MAX + 1) + COPIES_MAX

_Node = Annotated[NodeId, KEY]
_CountOrNone = Annotated[int, Meta(ge=-1, le=COUNT_MAX)]


class Seating(msgspec.Struct, frozen=True, array_like=True):
    """Who votes, the first seat first, and by which rule. A witness has no data."""

    voters: Annotated[tuple[_Node, ...], Meta(min_length=1, max_length=SEATS_MAX)]
    writes: Writes
    witness: _Node | None = None

    @property
    def voting(self) -> tuple[NodeId, ...]:
        return self.voters if self.witness is None else (*self.voters, self.witness)


class Charter(msgspec.Struct, frozen=True, array_like=True):
    """The list of seats, as the holder of `ballot` gave it out. While the seats change, `before` counts too."""

    ballot: PenBallot
    revision: Count
    seating: Seating
    before: Seating | None = None
    copies: Annotated[tuple[_Node, ...], Meta(max_length=COPIES_MAX)] = ()

    @property
    def place(self) -> Position:
        """Of two charters, that with the higher one is the newer."""
        return Position(self.ballot, self.revision)

    @property
    def seatings(self) -> tuple[Seating, ...]:
        return (self.seating,) if self.before is None else (self.seating, self.before)

    @property
    def consistent(self) -> bool:
        return any(one.writes == "consistent" for one in self.seatings)

    @property
    def voting(self) -> tuple[NodeId, ...]:
        return tuple(dict.fromkeys(node for one in self.seatings for node in one.voting))

    @property
    def keeping(self) -> tuple[NodeId, ...]:
        """All who are to have the data."""
        return tuple(dict.fromkeys((*(node for one in self.seatings for node in one.voters), *self.copies)))

    @property
    def listed(self) -> tuple[NodeId, ...]:
        return tuple(dict.fromkeys((*self.keeping, *self.voting)))


class Reign(msgspec.Struct, frozen=True, array_like=True):
    """What a state has of one ballot: all up to `number`. So many `answers` followed writes, the last one that of `answered`.
    `with_first`: the first seat was among those who granted it.
    """

    ballot: PenBallot
    number: Count
    answers: Count = 0
    answered: Count = 0
    consistent: bool = False
    with_first: bool = False


Line = Annotated[tuple[Reign, ...], Meta(max_length=REIGNS_MAX)]
"""A state's ancestors, the oldest first, and itself."""


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """The most that was heard of a seat: the place of the charter that it accepted, and the position that it kept."""

    node: _Node
    accepted: Position = NOWHERE
    kept: Position = NOWHERE


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """How one computer's seat stands. `bound_to`: it promises nobody else now. `current`: it has heard a holder since it
    started or slept, or waited long enough for one.
    """

    promised: PenBallot = NO_PEN
    charter: Charter | None = None
    contents: SeatContents = SeatContents()
    line: Line = ()
    marks: Annotated[tuple[Mark, ...], Meta(max_length=LISTED_MAX)] = ()
    bound_to: _Node | None = None
    current: bool = False


class PenAsk(Message, frozen=True, tag="pen?"):
    """Promise me this ballot; without one: would you? `urgent`: a program waits, so a holder without one should give way."""

    service: ServiceId
    attempt: Count
    ballot: PenBallot | None
    urgent: bool


class PenPromise(Message, frozen=True, tag="pen!"):
    """The answer. `given`: the promise is on the disk, and the seat is fenced at what `standing` says."""

    service: ServiceId
    attempt: Count
    given: bool
    standing: Standing


class PenBeat(Message, frozen=True, tag="pen*"):
    """I hold the pen. `heard`: revision and number (-1: none) of each who votes in the charter of that `revision`, in its order.
    `charter` and `ancestors` come along until the seat has echoed that revision.
    """

    service: ServiceId
    reign: Reign
    sent_ms: Count
    revision: Count
    size_bytes: Count
    heard: Annotated[tuple[tuple[_CountOrNone, _CountOrNone], ...], Meta(max_length=LISTED_MAX)]
    charter: Charter | None = None
    ancestors: Line = ()
    leased: bool = False
    """Beside a charter: whether the holder had a lease when it sent this."""


class PenEcho(Message, frozen=True, tag="pen="):
    """I heard that beat of the ballot with this `lot`, and have that `revision` on my disk (-1: none). With `trouble` the seat
    asks to be replaced; if it is `leaving`, not even as a witness does it want to stay.
    """

    service: ServiceId
    lot: Count
    sent_ms: Count
    revision: _CountOrNone
    follows: bool
    trouble: Sentence = ""
    leaving: bool = False
    lacks_keys: bool = False
    """Of the service's secrets, without which it could not succeed the holder."""


class PenRefusal(Message, frozen=True, tag="pen-"):
    """I have promised more than your ballot. `outdone`: and not only promised; there is a state that counts more than yours."""

    service: ServiceId
    ballot: PenBallot
    outdone: bool


class PenLaid(Message, frozen=True, tag="pen."):
    """I answer nobody under this ballot any more: its lease need not be waited for."""

    service: ServiceId
    ballot: PenBallot


class DataQuery(Message, frozen=True, tag="dat?"):
    """What do you know of these data? `holders`: several said that they hold the pen, and should meet."""

    service: ServiceId
    nonce: Count
    holders: Annotated[tuple[_Node, ...], Meta(max_length=SEATS_MAX)] = ()


class Lag(msgspec.Struct, frozen=True, array_like=True):
    """By how much a seat is behind the holder."""

    node: _Node
    segments: Count
    ms: Count


class DataAnswer(Message, frozen=True, tag="dat!"):
    """`confirmed`, `closed` and `lags` come from the pen's holder only. `deleted_ms`: when this seat goes (Unix time)."""

    service: ServiceId
    nonce: Count
    standing: Standing = Standing()
    trouble: Sentence = ""
    deleted_ms: Count = 0
    confirmed: Position | None = None
    closed: Sentence = ""
    lags: Annotated[tuple[Lag, ...], Meta(max_length=LISTED_MAX)] = ()
