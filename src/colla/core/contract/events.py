"""What can happen to a node, and what its rooms conclude from it. Past tense; values that transcripts print."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from colla.core.contract.codec import NO_PROOF, Message, Proof, Timer
from colla.core.contract.views import PresenceChange, RecordChange
from colla.model.ids import NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.keeping import Position, SeatContents
from colla.model.record import TOPIC_CATALOGUE


class Event(msgspec.Struct, frozen=True, tag=True):
    """Anything that happens to a node: its only input."""


class Request(msgspec.Struct, frozen=True, tag=True):
    """Anything that a member or a program asks of this node. Answered exactly once: with the answer named in its docstring,
    or with an `effects.Refusal`.
    """

    def needs_disk(self) -> bool:
        """Whether its answer says that something was written down."""
        return False


class Change(Request, frozen=True):
    """A request that writes records, of the topic `writes`: it waits until this node may."""

    writes: ClassVar[str] = TOPIC_CATALOGUE

    def needs_disk(self) -> bool:
        return True


class MessageReceived(Event, frozen=True):
    """A message arrived over the authenticated link of `peer`."""

    peer: NodeId
    message: Message
    proof: Proof = NO_PROOF


class TimerDue(Event, frozen=True):
    """A timer asked for by `WakeAt` is due; `late_s` tells by how much the loop was late."""

    timer: Timer
    late_s: float = 0.0


class Resumed(Event, frozen=True):
    """The computer slept, or the process was stopped, for `gap_s`: all soft knowledge is stale."""

    gap_s: float


class LinkOpened(Event, frozen=True):
    """A link to `peer` is up; its key is proven, its membership is not. `addresses`: where it is seen."""

    peer: NodeId
    addresses: tuple[str, ...]


class LinkClosed(Event, frozen=True):
    """The link to `peer` is gone."""

    peer: NodeId
    reason: str


class PeerFound(Event, frozen=True):
    """LAN discovery, a ticket or the owner (`colla connect`) names a node (or b"" for unknown) at addresses."""

    node: NodeId
    addresses: tuple[str, ...]


class AddressesChanged(Event, frozen=True):
    """Where this node can be reached now; `reachable` when anybody gets through there unasked."""

    addresses: tuple[str, ...]
    reachable: bool = False


class DialSlow(Event, frozen=True):
    """A dial has not got through at once: perhaps a router stands before the node, and it should dial too."""

    node: NodeId


class Outcome(Event, frozen=True):
    """How the effect with that id ended (or goes on: `FetchProgressed`). Only who asked for it is told."""

    id: int


class Persisted(Outcome, frozen=True):
    """The writes of that `Persist` are durable."""


class PersistFailed(Outcome, frozen=True):
    """The writes are not on disk; nothing that waited for them left. The shell starts the node anew from disk."""

    why: str


class ReplicaLaunched(Outcome, frozen=True):
    """The environment started the replica; it is not necessarily ready."""

    replica: ReplicaId


class LaunchFailed(Outcome, frozen=True):
    """The environment could not start the replica, or it ended before it was ready."""

    replica: ReplicaId
    why: str


class ReplicaReady(Event, frozen=True):
    """The replica's endpoint serves."""

    replica: ReplicaId


class ReplicaUnhealthy(Event, frozen=True):
    """The replica runs but its health check fails."""

    replica: ReplicaId
    why: str


class ReplicaWroteUnkept(Event, frozen=True):
    """Its program seems to keep something in this folder, which ends with the replica."""

    replica: ReplicaId
    folder: str


class ReplicaExited(Event, frozen=True):
    """The replica ended without being asked."""

    replica: ReplicaId
    why: str


class ReplicaStopped(Outcome, frozen=True):
    """The replica is stopped and its scratch folder is gone."""

    replica: ReplicaId


class StopFailed(Outcome, frozen=True):
    """The replica could not be stopped."""

    replica: ReplicaId
    why: str


class SurveyedReplica(msgspec.Struct, frozen=True):
    """One replica that an environment runs."""

    replica: ReplicaId
    service: ServiceId
    version: int
    ready: bool


class ReplicasSurveyed(Outcome, frozen=True):
    """All that the environments run."""

    replicas: tuple[SurveyedReplica, ...]


class SurveyFailed(Outcome, frozen=True):
    """The environments could not be asked."""

    why: str


class EnvironmentsChanged(Event, frozen=True):
    """Which kinds of environment are attached and healthy now, and how those that say so isolate what they run."""

    kinds: tuple[str, ...]
    isolation: tuple[tuple[str, str], ...] = ()
    unbounded: tuple[str, ...] = ()
    """The kinds in which nothing bounds the memory or the processes of a program."""


class ObjectFetched(Outcome, frozen=True):
    """The object is on this node's disk, verified and durable."""

    object: ObjectId
    size_bytes: int = 0


class FetchProgressed(Outcome, frozen=True):
    """A fetch goes on: so many bytes of the object are on this node's disk."""

    object: ObjectId
    done_bytes: int


class FetchFailed(Outcome, frozen=True):
    """The object could not be fetched from any of the holders."""

    object: ObjectId
    why: str


class ObjectForgotten(Outcome, frozen=True):
    """The object is gone from this node's disk."""

    object: ObjectId


class ObjectKept(Outcome, frozen=True):
    """The object stays on this node's disk for now: something here reads or fetches it."""

    object: ObjectId


class RemnantLeft(Event, frozen=True):
    """A part of the object is on this node's disk: bringing the whole, for somebody here, broke off."""

    object: ObjectId


class ObjectStored(Event, frozen=True):
    """A member of this node put an object: it is on this node's disk, durable."""

    object: ObjectId
    size_bytes: int


class ObjectDamaged(Event, frozen=True):
    """A read found the object's bytes corrupt; the bad bytes are put aside."""

    object: ObjectId
    why: str


class SeatStood(Outcome, frozen=True):
    """What was asked of the seat is done and durable; this is what it has now."""

    contents: SeatContents


class SeatFailed(Outcome, frozen=True):
    """What was asked of the seat could not be done. It is fenced, and has what it had."""

    why: str


class SegmentKept(Event, frozen=True):
    """On the pen's holder: `seat`, which may be this computer's own, has logged and synced everything up to `position`."""

    service: ServiceId
    seat: NodeId
    position: Position


class SeatChanged(Event, frozen=True):
    """This computer's seat has other contents, whether it writes or follows. For people and for reckoning room: nothing is
    confirmed by it, and once a second is often enough, if the last change is told.
    """

    service: ServiceId
    contents: SeatContents


class SeatBroke(Event, frozen=True):
    """This computer's seat cannot go on following or writing (its disk is full, or fails), and has fenced itself. If what it had
    is `damaged`, it stands at `NOWHERE` from now on, and does not vote until it has caught up.
    """

    service: ServiceId
    why: str
    damaged: bool = False


class WriteAnswered(Event, frozen=True):
    """On the pen's holder: so many answers left that followed a write, made since the program was ready, which no answer had
    followed yet. Of two states that have parted, the one with more of these stays.
    """

    service: ServiceId
    answers: int = 1


class Dialled(Outcome, frozen=True):
    """The link is up."""

    node: NodeId


class DialFailed(Outcome, frozen=True):
    """Nobody answered at these addresses in time."""

    node: NodeId
    why: str


class Requested(Event, frozen=True):
    """The API asks for something; the answer is `Answer(id, …)`, exactly once."""

    id: int
    request: Request


class StopRequested(Event, frozen=True):
    """The node is about to stop: say goodbye."""


class Conclusion(msgspec.Struct, frozen=True):
    """What one room of a node found out, and others have to know. Nothing of it leaves the node."""


class PeerAccepted(Conclusion, frozen=True):
    """The peer is a member's node and may speak. Comes again when the peer has started anew on the same link."""

    peer: NodeId
    start: int


class Joined(Conclusion, frozen=True):
    """This node belongs to the group now; `peer` let it in."""

    peer: NodeId


class JoinRefused(Conclusion, frozen=True):
    """The attempt to join is over: `code` is stable, `text` tells a person what to do."""

    code: str
    text: str


class CarriedHere(Conclusion, frozen=True):
    """A message of `origin`, so its carrier says, came by multicast."""

    origin: NodeId
    message: Message


class MembershipChanged(Conclusion, frozen=True):
    """Who belongs changed, or what members may do."""


class PresenceChanged(Conclusion, frozen=True):
    """Who is here changed, or what nodes say of themselves."""

    changes: tuple[PresenceChange, ...]


class RecordsMerged(Conclusion, frozen=True):
    """A session brought news, perhaps old ones: these keys have new live records."""

    changes: tuple[RecordChange, ...]


class SessionEnded(Conclusion, frozen=True):
    """The session with `peer` is over. `complete`: both sides got all that the other had when it told.
    `equal`: the fingerprints over `topics` were equal at the end.
    """

    peer: NodeId
    topics: tuple[str, ...]
    equal: bool
    complete: bool


class BookOpened(Conclusion, frozen=True):
    """This node may perhaps write now, because it met somebody, or nobody in time."""


class RoundBegan(Conclusion, frozen=True):
    """It is time for what every node does now and then."""


class RecordsChanged(Conclusion, frozen=True):
    """These keys have other records than before, whoever wrote them."""

    changes: tuple[RecordChange, ...]


class CatalogueChanged(Conclusion, frozen=True):
    """These services were created, changed or eliminated."""

    services: tuple[ServiceId, ...]


class SeatsTold(Conclusion, frozen=True):
    """The seats of a service have said how they stand."""


class NamesChanged(Conclusion, frozen=True):
    """Paths lead to other objects than before."""


class ContributionChanged(Conclusion, frozen=True):
    """The owner of this node decided anew what it gives, or environments came or went."""
