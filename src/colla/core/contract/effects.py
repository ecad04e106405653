"""The effects that a step of the core asks the runtime to perform, and the state that survives a restart.

Effects are plain values. Every effect that has an `id` ends in exactly one event with the same id.
`SendToPeer`, `WakeAt`, `Respond`, `Notify`, `AcceptPeer` and `CloseLink` have no outcome event.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, assert_never

import msgspec

from colla.core.contract.codec import NO_PROOF, LivenessProof, PeerMessage, Timer
from colla.model.ids import NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.record import SignedRecord
from colla.model.service import SecretText, SignedSpecification
from colla.model.volume import GateState, VolumeBallot, VolumePosition


class Effect(msgspec.Struct, frozen=True, tag=True):
    """The base class of all actions that the core asks the runtime to perform."""


class SendToPeer(Effect, frozen=True):
    """Send a message to a node. Delivery is not guaranteed.

    A message to this node itself is handled within the same step. The message is sent only after all earlier
    `Persist` effects are durable, unless it is `unbarriered`, which is for messages that depend on no write
    (presence, lookups). A `datagram` may be reordered. The core fills in `proof` as the last step.

    `proof` is the pair of nonces by which the two nodes verify two-way connectivity.
    """

    to: NodeId
    message: PeerMessage
    datagram: bool = False
    unbarriered: bool = False
    proof: LivenessProof = NO_PROOF


class WakeAt(Effect, frozen=True):
    """Deliver `timer` in a `TimerDue` event when the boot clock reaches `at_s`. Timers cannot be canceled."""

    at_s: float
    timer: Timer


class StoreRecord(msgspec.Struct, frozen=True, tag=True):
    """A disk write that stores a signed record of the group's metadata, replacing any record in the same
    slot.

    `topic` is the category of metadata, such as membership, and `slot` is the record's storage key in it.
    """

    topic: str
    slot: bytes
    record: SignedRecord


class DropRecord(msgspec.Struct, frozen=True, tag=True):
    """A disk write that deletes the record with the storage key `slot` from the metadata category `topic`."""

    topic: str
    slot: bytes


class StoreLocalEntry(msgspec.Struct, frozen=True, tag=True):
    """A disk write that sets `name` to `value` in the node's own key-value store, which is never
    replicated.
    """

    name: str
    value: bytes


class DropLocalEntry(msgspec.Struct, frozen=True, tag=True):
    """A disk write that deletes a named, node-local value."""

    name: str


DiskWrite = StoreRecord | DropRecord | StoreLocalEntry | DropLocalEntry


class Persist(Effect, frozen=True):
    """Make the writes durable, atomically and in effect order. Ends in `Persisted` or `PersistFailed`."""

    id: int
    writes: tuple[DiskWrite, ...]


class LaunchReplica(Effect, frozen=True):
    """Prepare and start a replica. Idempotent per replica id. Ends in `ReplicaLaunched` or `LaunchFailed`.

    The service's files are already on this node's disk. Readiness, failed health checks and exit are reported
    later, as events without an id. `secrets` are passed in the program's environment and never written to
    disk. A service with a volume is launched only after `BecomePrimary`, and its directories are first
    materialized from the local volume replica.
    """

    id: int
    replica: ReplicaId
    service: ServiceId
    specification: SignedSpecification
    secrets: tuple[tuple[str, SecretText], ...] = ()


class StopReplica(Effect, frozen=True):
    """Stop a replica and delete its scratch files. Ends in `ReplicaStopped` or `StopFailed`.

    An unknown replica counts as stopped. While this node is primary, the program's last writes reach the
    local volume replica (`SegmentStored`) before the outcome or `ReplicaExited` is reported.

    `grace_s` is how many seconds the program gets to exit before it is killed.
    """

    id: int
    replica: ReplicaId
    grace_s: float


class SurveyReplicas(Effect, frozen=True):
    """List the replicas that the execution environments run. Ends in `ReplicasSurveyed` or `SurveyFailed`."""

    id: int


class FetchObject(Effect, frozen=True):
    """Download an object to this node's disk from any of `holders`.

    Ends in `ObjectFetched` or `FetchFailed`.
    """

    id: int
    object: ObjectId
    holders: tuple[NodeId, ...]


class ForgetObject(Effect, frozen=True):
    """Delete an object from this node's disk. Ends in `ObjectForgotten`, or `ObjectKept` if it is in use."""

    id: int
    object: ObjectId


class VolumeEffect(Effect, frozen=True):
    """The base class of effects on this node's volume replica of a service: its log, warm cache and branches.

    Only ballots and positions pass through the core, never the data. A volume replica is fenced (the state
    after a node start), replicating, or primary. Its own storage holds only its state, position and branches;
    the core stores its promises.

    Effects with an id end in `VolumeOperationSucceeded` or `VolumeOperationFailed`. The core has at most one
    of them in flight per service, except that `FenceVolume` may come at any time (after the core restarts, or
    when a fetch is no longer needed).

    State and position change atomically, even if the power fails while catching up. A position is reported
    only after it is synced to disk.
    """

    service: ServiceId


class FenceVolume(VolumeEffect, frozen=True):
    """Stop all replication, writing and fetching for the local volume replica, then report its contents.

    A fetch in progress fails. No segment beyond the reported position was or will be acknowledged. From now
    on the node `reader`, unless it is empty, may fetch the state. If there is no volume replica, none is
    created and the reported contents are empty.
    """

    id: int
    reader: NodeId


class FetchVolumeState(VolumeEffect, frozen=True):
    """Copy the state and position of the node `source` into the fenced local volume replica.

    Fails if `source` is not at `position` or stops responding.
    """

    id: int
    source: NodeId
    position: VolumePosition


class ReplicateFromPrimary(VolumeEffect, frozen=True):
    """Accept segments of exactly this ballot from its primary, and from no other node.

    The effect ends at once, and creates the volume replica if there is none. The first transfer moves the
    volume replica atomically from its current state to a position of this ballot. Any newer or diverging data
    are discarded; the core has already saved them as a branch if they are worth keeping.
    """

    id: int
    ballot: VolumeBallot


class BecomePrimary(VolumeEffect, frozen=True):
    """Make the local volume replica the primary for `ballot`, creating it if there is none.

    The state at position (any ballot, n) is durably relabeled (`ballot`, n), and then the effect ends. From
    then on, the program's commits are logged as segments n + 1, n + 2, and so on, each reported by
    `SegmentStored`. If the program is already running because the core restarted, change capture resumes with
    a full comparison; the core has stopped the program first if another node wrote in the meantime.

    `ancestors` only avoids comparisons: a volume replica at (b, m) has the state that this log had at m if an
    ancestor is (b, m or higher).
    """

    id: int
    ballot: VolumeBallot
    ancestors: tuple[VolumePosition, ...]


class ReplicateToStandbys(VolumeEffect, frozen=True):
    """Replace the set of standbys to which the primary of `ballot` replicates.

    The runtime brings each standby up to date and keeps it so, retrying for as long as it is listed, even if
    it refuses. It reports `SegmentStored` for every acknowledgment, and also after each (re)connection with
    nothing to send. The effect has no outcome, and is ignored unless the local volume replica is primary for
    this ballot.
    """

    ballot: VolumeBallot
    standbys: tuple[NodeId, ...]


class SetOutputGate(VolumeEffect, frozen=True):
    """Set the state of the program's output gate. The initial state is `GateState()`.

    Segments that the gate marks as confirmed may be applied to the warm cache, both here and on the standbys,
    which receive the confirmed number with the segments. The effect has no outcome and never waits for a
    `Persist`.
    """

    gate: GateState


class SaveBranch(VolumeEffect, frozen=True):
    """Save the state of the fenced volume replica, including its whole log, as a branch.

    Nothing happens if a branch at that position exists. The volume replica itself does not change. The
    runtime deletes the branch on its own at `until_ms` (Unix time in milliseconds; 0 means never).

    `why` is the reason for users, and `answers` counts the responses to clients that acknowledged writes
    which only this state has.
    """

    id: int
    why: str
    answers: int
    until_ms: int


class DropVolumeReplica(VolumeEffect, frozen=True):
    """Delete the log and warm cache of the fenced volume replica, and its branches if `branches` is true."""

    id: int
    branches: bool


class DialPeer(Effect, frozen=True):
    """Open a link to a node at any of the addresses.

    Ends in `Dialed` or `DialFailed`, besides `LinkOpened`.
    """

    id: int
    node: NodeId
    addresses: tuple[str, ...]


class AcceptPeer(Effect, frozen=True):
    """Trust the peer as a member's node: let it open streams, and lift the limits on untrusted peers."""

    peer: NodeId


class CloseLink(Effect, frozen=True):
    """Close the link to the peer, and send it the reason."""

    peer: NodeId
    reason: str


class SetPeerAddresses(Effect, frozen=True):
    """Set the addresses to dial when `SendToPeer` has to open a link to the node."""

    node: NodeId
    addresses: tuple[str, ...]


class KeepLinks(Effect, frozen=True):
    """Keep the links to these nodes open. Other links may be closed when idle."""

    nodes: tuple[NodeId, ...]


class Respond(Effect, frozen=True):
    """Respond to the API request `id` with a result or a `RequestRefusal`.

    `unbarriered` has the same meaning as in `SendToPeer`.
    """

    id: int
    result: Any
    unbarriered: bool = False


class RequestRefusal(msgspec.Struct, frozen=True, tag=True):
    """The reason why an API request was refused. The API raises it as a `CollaError`."""

    code: str
    message: str
    hint: str = ""


class LocalEvent(msgspec.Struct, frozen=True):
    """A node event for users and logs.

    `kind` is a stable identifier such as `replica_ready` or `took_over`.

    `text` is the description for users. `service` and `node` say what it concerns, and may be empty.
    """

    kind: str
    text: str
    service: ServiceId = ServiceId(b"")
    node: NodeId = NodeId(b"")


class Notify(Effect, frozen=True):
    """Publish a node event to the local subscribers: the log, the API's event stream and the demo."""

    notice: LocalEvent


class DurableState(msgspec.Struct):
    """The state that a node loads from disk at start, which is all that survives a crash.

    It holds records by (topic, slot) and local entries by name. `apply` is the reference model for every
    store implementation.
    """

    records: dict[tuple[str, bytes], SignedRecord] = {}
    local_entries: dict[str, bytes] = {}

    def apply(self, writes: Iterable[DiskWrite]) -> None:
        """Apply the writes in order."""
        for write in writes:
            match write:
                case StoreRecord(topic=topic, slot=slot, record=record):
                    self.records[topic, slot] = record
                case DropRecord(topic=topic, slot=slot):
                    self.records.pop((topic, slot), None)
                case StoreLocalEntry(name=name, value=value):
                    self.local_entries[name] = value
                case DropLocalEntry(name=name):
                    self.local_entries.pop(name, None)
                case _:
                    assert_never(write)
