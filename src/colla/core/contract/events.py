"""The events that drive the core, and the internal events that its subsystems pass to each other.

All events are immutable values, named in the past tense, so that traces can print them.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from colla.core.contract.codec import NO_PROOF, LivenessProof, PeerMessage, Timer
from colla.core.contract.views import PresenceChange, RecordChange
from colla.model.ids import NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.record import TOPIC_CATALOG
from colla.model.volume import VolumeContents, VolumePosition


class CoreEvent(msgspec.Struct, frozen=True, tag=True):
    """The base class of all events that the runtime delivers. Events are the core's only input."""


class CoreRequest(msgspec.Struct, frozen=True, tag=True):
    """The base class of requests from a member or a program to this node.

    Each request gets exactly one response: the type named in its docstring, or an `effects.RequestRefusal`.
    """

    def needs_disk(self) -> bool:
        """Return whether the request has to write to disk, so that it must be refused when the disk
        is full.
        """
        return False


class WriteRequest(CoreRequest, frozen=True):
    """The base class of requests that change the group's replicated metadata in the topic `record_topic`.

    After a start, such a request waits until this node has synced with a peer or has found none.
    """

    record_topic: ClassVar[str] = TOPIC_CATALOG

    def needs_disk(self) -> bool:
        return True


class MessageReceived(CoreEvent, frozen=True):
    """A message arrived over the authenticated link to `peer`."""

    peer: NodeId
    message: PeerMessage
    proof: LivenessProof = NO_PROOF


class TimerDue(CoreEvent, frozen=True):
    """A timer set with `WakeAt` has fired. `late_s` is the event loop's delay, in seconds."""

    timer: Timer
    late_s: float = 0.0


class NodeResumed(CoreEvent, frozen=True):
    """The computer slept, or the process was suspended, for `gap_s` seconds, so all soft state is stale."""

    gap_s: float


class LinkOpened(CoreEvent, frozen=True):
    """A link to `peer` is open at `addresses`. The peer's key is verified, but its membership is not yet."""

    peer: NodeId
    addresses: tuple[str, ...]


class LinkClosed(CoreEvent, frozen=True):
    """The link to `peer` was closed."""

    peer: NodeId
    reason: str


class PeerFound(CoreEvent, frozen=True):
    """A peer's addresses were learned from LAN discovery, a join token or `colla node connect`.

    `node` is empty if the peer's id is unknown.
    """

    node: NodeId
    addresses: tuple[str, ...]


class AddressesChanged(CoreEvent, frozen=True):
    """This node's addresses changed. `reachable` is true if peers can connect without NAT traversal."""

    addresses: tuple[str, ...]
    reachable: bool = False


class DialSlow(CoreEvent, frozen=True):
    """A dial did not connect at once. The peer may be behind NAT, so it should dial this node too."""

    node: NodeId


class EffectOutcome(CoreEvent, frozen=True):
    """The base class of events that report how the effect `id` ended (or progressed: `FetchProgressed`).

    An outcome is delivered to the callback that was registered with the effect's id.
    """

    id: int


class Persisted(EffectOutcome, frozen=True):
    """The writes of the `Persist` effect are durable."""


class PersistFailed(EffectOutcome, frozen=True):
    """The writes failed, and all effects behind them were dropped.

    The runtime restarts the core from disk.
    """

    why: str


class ReplicaLaunched(EffectOutcome, frozen=True):
    """The environment started the replica. The replica may not be ready yet."""

    replica: ReplicaId


class LaunchFailed(EffectOutcome, frozen=True):
    """The environment could not start the replica, or the replica exited before it was ready."""

    replica: ReplicaId
    why: str


class ReplicaReady(CoreEvent, frozen=True):
    """The replica is ready to serve requests."""

    replica: ReplicaId


class ReplicaUnhealthy(CoreEvent, frozen=True):
    """The replica is running, but its health check fails."""

    replica: ReplicaId
    why: str


class ReplicaWroteOutsideVolume(CoreEvent, frozen=True):
    """The replica's program appears to store data in a directory that is lost when the replica ends."""

    replica: ReplicaId
    directory: str


class ReplicaExited(CoreEvent, frozen=True):
    """The replica exited without being asked to stop."""

    replica: ReplicaId
    why: str


class ReplicaStopped(EffectOutcome, frozen=True):
    """The replica has stopped, and its scratch directory is deleted."""

    replica: ReplicaId


class StopFailed(EffectOutcome, frozen=True):
    """The replica could not be stopped."""

    replica: ReplicaId
    why: str


class SurveyedReplica(msgspec.Struct, frozen=True):
    """A replica that an execution environment reported as running."""

    replica: ReplicaId
    service: ServiceId
    version: int
    ready: bool


class ReplicasSurveyed(EffectOutcome, frozen=True):
    """The execution environments listed all replicas that they run."""

    replicas: tuple[SurveyedReplica, ...]


class SurveyFailed(EffectOutcome, frozen=True):
    """The execution environments could not be queried."""

    why: str


class EnvironmentsChanged(CoreEvent, frozen=True):
    """The set of attached, healthy execution environments changed.

    `isolation` holds (kind, isolation level) pairs for the environments that report a level.
    """

    kinds: tuple[str, ...]
    isolation: tuple[tuple[str, str], ...] = ()
    unbounded: tuple[str, ...] = ()
    """The kinds of environment that cannot limit a program's memory or number of processes."""


class ObjectFetched(EffectOutcome, frozen=True):
    """The object is on this node's disk, verified and durable."""

    object: ObjectId
    size_bytes: int = 0


class FetchProgressed(EffectOutcome, frozen=True):
    """A download is still in progress, and `done_bytes` bytes of the object are on this node's disk."""

    object: ObjectId
    done_bytes: int


class FetchFailed(EffectOutcome, frozen=True):
    """The object could not be fetched from any of the holders."""

    object: ObjectId
    why: str


class ObjectForgotten(EffectOutcome, frozen=True):
    """The object was deleted from this node's disk."""

    object: ObjectId


class ObjectKept(EffectOutcome, frozen=True):
    """The object was not deleted, because it is being read or fetched on this node."""

    object: ObjectId


class PartialObjectLeft(CoreEvent, frozen=True):
    """A local download was interrupted and left part of the object on this node's disk."""

    object: ObjectId


class ObjectStored(CoreEvent, frozen=True):
    """A local user stored an object, which is now durable on this node's disk."""

    object: ObjectId
    size_bytes: int


class ObjectCorrupted(CoreEvent, frozen=True):
    """A read found the object's data corrupt. The corrupt data were quarantined."""

    object: ObjectId
    why: str


class VolumeOperationSucceeded(EffectOutcome, frozen=True):
    """An operation on the local volume replica is done and durable. `contents` is the resulting state."""

    contents: VolumeContents


class VolumeOperationFailed(EffectOutcome, frozen=True):
    """An operation on the local volume replica failed. The volume replica is fenced and unchanged."""

    why: str


class SegmentStored(CoreEvent, frozen=True):
    """The volume replica on `node` has logged and synced all segments up to `position`.

    Only the primary receives this event. `node` may be the primary itself.
    """

    service: ServiceId
    node: NodeId
    position: VolumePosition


class VolumeContentsChanged(CoreEvent, frozen=True):
    """The contents of the local volume replica changed, as primary or as standby.

    The event serves status output and disk accounting only, and confirms no write. One event per second is
    enough, provided that the last change is reported.
    """

    service: ServiceId
    contents: VolumeContents


class VolumeReplicaFailed(CoreEvent, frozen=True):
    """The local volume replica fenced itself because its disk is full or failing.

    If its data are `corrupted`, its position is now `NO_POSITION`, and it does not vote until it has caught
    up.
    """

    service: ServiceId
    why: str
    corrupted: bool = False


class WriteAcknowledged(CoreEvent, frozen=True):
    """The primary of a service's volume sent responses to clients that acknowledged new writes. `answers` is
    their number.

    A response counts if it is the first after a write made since the program became ready. When two histories
    diverge, the one with more such responses wins.
    """

    service: ServiceId
    answers: int = 1


class Dialed(EffectOutcome, frozen=True):
    """The link to the dialed node is open."""

    node: NodeId


class DialFailed(EffectOutcome, frozen=True):
    """The node did not respond in time at any of the dialed addresses."""

    node: NodeId
    why: str


class RequestReceived(CoreEvent, frozen=True):
    """The API received a request. The core must emit exactly one `Respond` effect with the same `id`."""

    id: int
    request: CoreRequest


class StopRequested(CoreEvent, frozen=True):
    """The node is about to stop and should notify its peers."""


class InternalEvent(msgspec.Struct, frozen=True):
    """The base class of events that one subsystem emits for other subsystems. They never leave the node."""


class PeerAccepted(InternalEvent, frozen=True):
    """The peer was verified as a member's node, so its messages are accepted.

    The event repeats if the peer restarts on the same link. `start` is the peer's start number.

    A start number counts a node's starts, so a new value reveals a restart.
    """

    peer: NodeId
    start: int


class JoinSucceeded(InternalEvent, frozen=True):
    """This node has joined the group. `peer` admitted it."""

    peer: NodeId


class JoinRefused(InternalEvent, frozen=True):
    """The attempt to join failed. `code` is a stable error code, and `text` tells the user what to do."""

    code: str
    text: str


class MulticastReceived(InternalEvent, frozen=True):
    """A message arrived by multicast. `origin` is only claimed by the forwarding node, not verified."""

    origin: NodeId
    message: PeerMessage


class MembershipChanged(InternalEvent, frozen=True):
    """The group's members, nodes or roles changed."""


class PresenceChanged(InternalEvent, frozen=True):
    """Nodes came online, went offline or changed their announcements."""

    changes: tuple[PresenceChange, ...]


class RecordsMerged(InternalEvent, frozen=True):
    """An anti-entropy session delivered new live records for these keys. The records may be old."""

    changes: tuple[RecordChange, ...]


class SessionEnded(InternalEvent, frozen=True):
    """The anti-entropy session with `peer` ended.

    `complete` is true if each side received everything that the other had advertised. `equal` is true if the
    fingerprints of `topics` matched at the end.
    """

    peer: NodeId
    topics: tuple[str, ...]
    equal: bool
    complete: bool


class RecordSetWritable(InternalEvent, frozen=True):
    """This node may now be allowed to write records, because it synced with a peer or gave up waiting for
    one.
    """


class RoundBegan(InternalEvent, frozen=True):
    """A periodic maintenance round began. One begins with each periodic sync of records between nodes."""


class RecordsChanged(InternalEvent, frozen=True):
    """The records of these keys changed, through a local write or from another node."""

    changes: tuple[RecordChange, ...]


class CatalogChanged(InternalEvent, frozen=True):
    """These services were created, changed or removed."""

    services: tuple[ServiceId, ...]


class VolumeStatusReceived(InternalEvent, frozen=True):
    """A round of status queries to a service's volume replicas has finished."""


class NamesChanged(InternalEvent, frozen=True):
    """Object names now resolve to different objects."""


class ContributionChanged(InternalEvent, frozen=True):
    """The node's owner changed its contribution, or execution environments were attached or detached."""
