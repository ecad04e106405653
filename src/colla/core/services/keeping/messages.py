"""The messages between a volume's primary and its voters, and the values that they carry.

These types are part of the wire and storage format.
"""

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
"""The most non-voters in a configuration. Most are offline, and those that left first are dropped first."""
REIGNS_MAX = 64
"""The most ballot ranges in a lineage."""
LISTED_MAX = 2 * (SEATS_MAX + 1) + COPIES_MAX

_Node = Annotated[NodeId, KEY]
_CountOrNone = Annotated[int, Meta(ge=-1, le=COUNT_MAX)]


class Seating(msgspec.Struct, frozen=True, array_like=True):
    """The nodes that vote on a volume, and the consistency mode that they use.

    The first of `voters` is the tie-breaker. The `witness` votes but stores no data.
    """

    voters: Annotated[tuple[_Node, ...], Meta(min_length=1, max_length=SEATS_MAX)]
    writes: Writes
    witness: _Node | None = None

    @property
    def voting(self) -> tuple[NodeId, ...]:
        """All nodes with a vote: the voters, and the witness if there is one."""
        return self.voters if self.witness is None else (*self.voters, self.witness)


class Charter(msgspec.Struct, frozen=True, array_like=True):
    """The versioned list of a volume's voters and non-voters, as issued by the primary of `ballot`.

    During a reconfiguration, `previous` is set, and a quorum of both voter sets is required (Raft's joint
    consensus).
    """

    ballot: PenBallot
    revision: Count
    seating: Seating
    before: Seating | None = None
    copies: Annotated[tuple[_Node, ...], Meta(max_length=COPIES_MAX)] = ()

    @property
    def place(self) -> Position:
        """The (ballot, revision) pair that orders configurations. The higher one is newer."""
        return Position(self.ballot, self.revision)

    @property
    def seatings(self) -> tuple[Seating, ...]:
        """The current voter set, followed by the previous one during a reconfiguration."""
        return (self.seating,) if self.before is None else (self.seating, self.before)

    @property
    def consistent(self) -> bool:
        """Whether any of the voter sets uses `consistent` mode."""
        return any(one.writes == "consistent" for one in self.seatings)

    @property
    def voting(self) -> tuple[NodeId, ...]:
        """The voters and witnesses of all voter sets."""
        return tuple(dict.fromkeys(node for one in self.seatings for node in one.voting))

    @property
    def keeping(self) -> tuple[NodeId, ...]:
        """All nodes that should store the data: voters and non-voters, but not the witness."""
        return tuple(dict.fromkeys((*(node for one in self.seatings for node in one.voters), *self.copies)))

    @property
    def listed(self) -> tuple[NodeId, ...]:
        """All nodes in the configuration: voters, non-voters and witnesses."""
        return tuple(dict.fromkeys((*self.keeping, *self.voting)))


class Reign(msgspec.Struct, frozen=True, array_like=True):
    """The part of a volume's history that was written under one ballot: all segments up to `number`.

    `answers` counts the responses that acknowledged writes to clients, and `answered` is the segment that the
    last one acknowledged. `with_tie_breaker` is true if the tie-breaker node voted for this ballot.
    """

    ballot: PenBallot
    number: Count
    answers: Count = 0
    answered: Count = 0
    consistent: bool = False
    with_first: bool = False


Line = Annotated[tuple[Reign, ...], Meta(max_length=REIGNS_MAX)]
"""The history of a volume state: the ballot ranges of its ancestors, oldest first, and then its own."""


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """The highest configuration version (`accepted`) and position (`stored`) that a voter was known to have.

    A voter that later reports less has been restored from an old disk.
    """

    node: _Node
    accepted: Position = NOWHERE
    kept: Position = NOWHERE


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """The state that a node reports about its volume replica during elections and status queries.

    `bound_to` is the only node to which it would promise now, if it is bound. `is_current` is true if it has
    had contact with a primary since it started or woke, or has waited long enough for one.
    """

    promised: PenBallot = NO_PEN
    charter: Charter | None = None
    contents: SeatContents = SeatContents()
    line: Line = ()
    marks: Annotated[tuple[Mark, ...], Meta(max_length=LISTED_MAX)] = ()
    bound_to: _Node | None = None
    current: bool = False


class PenAsk(Message, frozen=True, tag="pen?"):
    """A candidate's request for a promise to `ballot` (Paxos phase 1), or a pre-vote if `ballot` is None.

    `urgent` means that a program is waiting, so a primary without a program should hand over.
    """

    service: ServiceId
    attempt: Count
    ballot: PenBallot | None
    urgent: bool


class PenPromise(Message, frozen=True, tag="pen!"):
    """The response to `Prepare`.

    If `granted` is true, the promise is durable and the volume replica is fenced at the position in `status`.
    """

    service: ServiceId
    attempt: Count
    given: bool
    standing: Standing


class PenBeat(Message, frozen=True, tag="pen*"):
    """The primary's periodic heartbeat, which renews its lease when a quorum acknowledges it.

    `voter_progress` holds a (configuration revision, segment number) pair for each voting node, in the order
    of the configuration with that `revision`; -1 means none. The configuration and `ancestors` are included
    until the receiver has acknowledged that revision.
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
    """Whether the primary had a valid lease when it sent this message.

    Set only together with a configuration.
    """


class PenEcho(Message, frozen=True, tag="pen="):
    """The acknowledgment of the `LeaseRenew` sent at `sent_ms` under the ballot with this `nonce`.

    `revision` is the configuration revision on the sender's disk, or -1 for none. A nonempty `trouble` asks
    the primary to replace the sender. If it is `leaving`, it does not want to remain even as a witness.
    """

    service: ServiceId
    lot: Count
    sent_ms: Count
    revision: _CountOrNone
    follows: bool
    trouble: Sentence = ""
    leaving: bool = False
    lacks_keys: bool = False
    """Whether the sender lacks keys of the service's secrets, which it would need to succeed the primary."""


class PenRefusal(Message, frozen=True, tag="pen-"):
    """The rejection of a lease renewal for `ballot`, because the sender has promised a higher ballot.

    `superseded` is true if there is also a state that takes precedence over the primary's state.
    """

    service: ServiceId
    ballot: PenBallot
    outdone: bool


class PenLaid(Message, frozen=True, tag="pen."):
    """The primary's notice that it has stopped serving under `ballot`, so nobody must wait for its lease."""

    service: ServiceId
    ballot: PenBallot


class DataQuery(Message, frozen=True, tag="dat?"):
    """A request for a node's status of a volume.

    `primaries` is set if several nodes claimed to be primary, so that they contact each other.
    """

    service: ServiceId
    nonce: Count
    holders: Annotated[tuple[_Node, ...], Meta(max_length=SEATS_MAX)] = ()


class Lag(msgspec.Struct, frozen=True, array_like=True):
    """How far a volume replica is behind the primary, in segments and in milliseconds."""

    node: _Node
    segments: Count
    ms: Count


class DataAnswer(Message, frozen=True, tag="dat!"):
    """The response to `VolumeStatusQuery`.

    Only the primary sets `confirmed`, `closed` and `lags`. `deleted_ms` is when the sender's volume replica
    will be deleted (Unix time in milliseconds), or 0.
    """

    service: ServiceId
    nonce: Count
    standing: Standing = Standing()
    trouble: Sentence = ""
    deleted_ms: Count = 0
    confirmed: Position | None = None
    closed: Sentence = ""
    lags: Annotated[tuple[Lag, ...], Meta(max_length=LISTED_MAX)] = ()
