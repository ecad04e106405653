"""The messages between a volume's primary and its voters, and the values that they carry.

These types are part of the wire and storage format.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.codec import PeerMessage
from colla.model.ids import KEY, NodeId, ServiceId
from colla.model.service import VOLUME_REPLICAS_MAX
from colla.model.volume import (
    COUNT_MAX,
    NO_POSITION,
    NO_VOLUME_BALLOT,
    Consistency,
    Count,
    ReasonText,
    VolumeBallot,
    VolumeContents,
    VolumePosition,
)

NON_VOTERS_MAX = 16
"""The most non-voters in a configuration. Most are offline, and those that left first are dropped first."""
BALLOT_RANGES_MAX = 64
"""The most ballot ranges in a lineage."""
LISTED_MAX = 2 * (VOLUME_REPLICAS_MAX + 1) + NON_VOTERS_MAX

_Node = Annotated[NodeId, KEY]
_CountOrNone = Annotated[int, Meta(ge=-1, le=COUNT_MAX)]


class VoterSet(msgspec.Struct, frozen=True, array_like=True):
    """The nodes that vote on a volume, and the consistency mode that they use.

    The first of `voters` is the tie-breaker. The `witness` votes but stores no data.
    """

    voters: Annotated[tuple[_Node, ...], Meta(min_length=1, max_length=VOLUME_REPLICAS_MAX)]
    consistency: Consistency
    witness: _Node | None = None

    @property
    def voting(self) -> tuple[NodeId, ...]:
        """All nodes with a vote: the voters, and the witness if there is one."""
        return self.voters if self.witness is None else (*self.voters, self.witness)


class VolumeConfiguration(msgspec.Struct, frozen=True, array_like=True):
    """The versioned list of a volume's voters and non-voters, as issued by the primary of `ballot`.

    During a reconfiguration, `previous` is set, and a quorum of both voter sets is required (Raft's joint
    consensus).
    """

    ballot: VolumeBallot
    revision: Count
    voter_set: VoterSet
    previous: VoterSet | None = None
    non_voters: Annotated[tuple[_Node, ...], Meta(max_length=NON_VOTERS_MAX)] = ()

    @property
    def version(self) -> VolumePosition:
        """The (ballot, revision) pair that orders configurations. The higher one is newer."""
        return VolumePosition(self.ballot, self.revision)

    @property
    def voter_sets(self) -> tuple[VoterSet, ...]:
        """The current voter set, followed by the previous one during a reconfiguration."""
        return (self.voter_set,) if self.previous is None else (self.voter_set, self.previous)

    @property
    def consistent(self) -> bool:
        """Whether any of the voter sets uses `consistent` mode."""
        return any(one.consistency == "consistent" for one in self.voter_sets)

    @property
    def voting(self) -> tuple[NodeId, ...]:
        """The voters and witnesses of all voter sets."""
        return tuple(dict.fromkeys(node for one in self.voter_sets for node in one.voting))

    @property
    def data_nodes(self) -> tuple[NodeId, ...]:
        """All nodes that should store the data: voters and non-voters, but not the witness."""
        return tuple(
            dict.fromkeys((*(node for one in self.voter_sets for node in one.voters), *self.non_voters))
        )

    @property
    def all_nodes(self) -> tuple[NodeId, ...]:
        """All nodes in the configuration: voters, non-voters and witnesses."""
        return tuple(dict.fromkeys((*self.data_nodes, *self.voting)))


class BallotRange(msgspec.Struct, frozen=True, array_like=True):
    """The part of a volume's history that was written under one ballot: all segments up to `number`.

    `answers` counts the responses that acknowledged writes to clients, and `answered` is the segment that the
    last one acknowledged. `with_tie_breaker` is true if the tie-breaker node voted for this ballot.
    """

    ballot: VolumeBallot
    number: Count
    answers: Count = 0
    answered: Count = 0
    consistent: bool = False
    with_tie_breaker: bool = False


Lineage = Annotated[tuple[BallotRange, ...], Meta(max_length=BALLOT_RANGES_MAX)]
"""The history of a volume state: the ballot ranges of its ancestors, oldest first, and then its own."""


class VoterWatermark(msgspec.Struct, frozen=True, array_like=True):
    """The highest configuration version (`accepted`) and position (`stored`) that a voter was known to have.

    A voter that later reports less has been restored from an old disk.
    """

    node: _Node
    accepted: VolumePosition = NO_POSITION
    stored: VolumePosition = NO_POSITION


class VoterStatus(msgspec.Struct, frozen=True, array_like=True):
    """The state that a node reports about its volume replica during elections and status queries.

    `bound_to` is the only node to which it would promise now, if it is bound. `is_current` is true if it has
    had contact with a primary since it started or woke, or has waited long enough for one.

    `promised` is its highest promised ballot, `lineage` the history of its data, and `watermarks` the
    progress that it knows each voter to have reached.
    """

    promised: VolumeBallot = NO_VOLUME_BALLOT
    configuration: VolumeConfiguration | None = None
    contents: VolumeContents = VolumeContents()
    lineage: Lineage = ()
    watermarks: Annotated[tuple[VoterWatermark, ...], Meta(max_length=LISTED_MAX)] = ()
    bound_to: _Node | None = None
    is_current: bool = False


class Prepare(PeerMessage, frozen=True, tag="pen?"):
    """A candidate's request for a promise to `ballot` (Paxos phase 1), or a pre-vote if `ballot` is None.

    `urgent` means that a program is waiting, so a primary without a program should hand over.

    `attempt` matches responses to this request.
    """

    service: ServiceId
    attempt: Count
    ballot: VolumeBallot | None
    urgent: bool


class Promise(PeerMessage, frozen=True, tag="pen!"):
    """The response to `Prepare`.

    If `granted` is true, the promise is durable and the volume replica is fenced at the position in `status`.
    """

    service: ServiceId
    attempt: Count
    granted: bool
    status: VoterStatus


class LeaseRenew(PeerMessage, frozen=True, tag="pen*"):
    """The primary's periodic heartbeat, which renews its lease when a quorum acknowledges it.

    `voter_progress` holds a (configuration revision, segment number) pair for each voting node, in the order
    of the configuration with that `revision`; -1 means none. The configuration and `ancestors` are included
    until the receiver has acknowledged that revision.

    `ballot_range` holds the primary's ballot and last log segment, `sent_ms` counts from when it became
    primary, and `size_bytes` is the size of the volume.
    """

    service: ServiceId
    ballot_range: BallotRange
    sent_ms: Count
    revision: Count
    size_bytes: Count
    voter_progress: Annotated[tuple[tuple[_CountOrNone, _CountOrNone], ...], Meta(max_length=LISTED_MAX)]
    configuration: VolumeConfiguration | None = None
    ancestors: Lineage = ()
    leased: bool = False
    """Whether the primary had a valid lease when it sent this message.

    Set only together with a configuration.
    """


class LeaseAck(PeerMessage, frozen=True, tag="pen="):
    """The acknowledgment of the `LeaseRenew` sent at `sent_ms` under the ballot with this `nonce`.

    `revision` is the configuration revision on the sender's disk, or -1 for none. A nonempty `trouble` asks
    the primary to replace the sender. If it is `leaving`, it does not want to remain even as a witness.
    """

    service: ServiceId
    nonce: Count
    sent_ms: Count
    revision: _CountOrNone
    replicating: bool
    trouble: ReasonText = ""
    leaving: bool = False
    lacks_keys: bool = False
    """Whether the sender lacks keys of the service's secrets, which it would need to succeed the primary."""


class Nack(PeerMessage, frozen=True, tag="pen-"):
    """The rejection of a lease renewal for `ballot`, because the sender has promised a higher ballot.

    `superseded` is true if there is also a state that takes precedence over the primary's state.
    """

    service: ServiceId
    ballot: VolumeBallot
    superseded: bool


class StepDown(PeerMessage, frozen=True, tag="pen."):
    """The primary's notice that it has stopped serving under `ballot`, so nobody must wait for its lease."""

    service: ServiceId
    ballot: VolumeBallot


class VolumeStatusQuery(PeerMessage, frozen=True, tag="dat?"):
    """A request for a node's status of a volume.

    `primaries` is set if several nodes claimed to be primary, so that they contact each other.
    """

    service: ServiceId
    nonce: Count
    primaries: Annotated[tuple[_Node, ...], Meta(max_length=VOLUME_REPLICAS_MAX)] = ()


class ReplicationLag(msgspec.Struct, frozen=True, array_like=True):
    """How far a volume replica is behind the primary, in segments and in milliseconds."""

    node: _Node
    segments: Count
    ms: Count


class VolumeStatusReply(PeerMessage, frozen=True, tag="dat!"):
    """A node's status of a volume, in response to the `VolumeStatusQuery` with the same `nonce`. `trouble`
    describes a storage problem, or is "".

    Only the primary sets `confirmed` (the last safely replicated write), `closed` (why responses are held
    back, or "") and `lags` (of the standbys). `deleted_ms` is when the sender's volume replica
    will be deleted (Unix time in milliseconds), or 0.
    """

    service: ServiceId
    nonce: Count
    status: VoterStatus = VoterStatus()
    trouble: ReasonText = ""
    deleted_ms: Count = 0
    confirmed: VolumePosition | None = None
    closed: ReasonText = ""
    lags: Annotated[tuple[ReplicationLag, ...], Meta(max_length=LISTED_MAX)] = ()
