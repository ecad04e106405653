"""The messages that nodes exchange about services.

Mastership claims and orders count only if their sender has a liveness proof (`Context.has_liveness_proof`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.codec import PeerMessage
from colla.model.contribution import AgentKind
from colla.model.ids import RANDOM_ID_BYTES, NodeId, ReplicaId, ServiceId, digest
from colla.model.location import Ballot, Replica, ReplicaLocation
from colla.model.service import SECRETS_MAX

NO_REPLICA = ReplicaId(b"")
DIGEST_BYTES = 8
FAILURES_MAX = 8
NODE_NOT_ALLOWED = "the service's owner does not allow this node to run it"
SecretIds = Annotated[tuple[bytes, ...], Meta(max_length=SECRETS_MAX)]


# Messages between dispatchers about mastership.


class MasterClaim(PeerMessage, frozen=True, tag="claim"):
    """A dispatcher's claim that it masters the service with `ballot` and has `running` ready replicas.

    It is sent to all online dispatchers after an election, and to a competing master. Response:
    `ClaimResponse`.
    """

    service: ServiceId
    ballot: Ballot
    running: int


class ClaimResponse(PeerMessage, frozen=True, tag="claim!"):
    """The response to `MasterClaim`.

    `ballot` is the highest ballot that the sender knows, and `mastering` is true if the sender masters the
    service itself. `counted` is false if the claim lacked a fresh liveness proof, in which case the master
    repeats it.
    """

    service: ServiceId
    ballot: Ballot
    mastering: bool
    counted: bool


class MasterQuery(PeerMessage, frozen=True, tag="mas?"):
    """A candidate's query to a witness: when did it last have contact with the service's master?"""

    service: ServiceId


class MasterResponse(PeerMessage, frozen=True, tag="mas!"):
    """The response to `MasterQuery`: the sender last had contact with `ballot`'s master `contact_age_s` ago.

    A negative age means that there was no contact, or that the master does not receive the sender's messages.
    """

    service: ServiceId
    ballot: Ballot
    contact_age_s: float


class MastershipEntry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A service and its master's ballot.

    `revision` is the `MasterState` revision that secondaries should have.
    """

    service: ServiceId
    ballot: Ballot
    revision: int = 0


class MastershipList(PeerMessage, frozen=True, tag="rule"):
    """A master's periodic list of all services for which the receiver is its secondary.

    `entries` is empty if it is unchanged since the last message with the same `digest`.
    """

    digest: bytes
    entries: tuple[MastershipEntry, ...]


class MastershipResponse(PeerMessage, frozen=True, tag="rule!"):
    """A secondary's response to `MastershipList`, normally sent only if something is wrong.

    `unknown` means that it does not know the digest. `wants` lists the services whose state it needs, and
    `refused` the higher ballots that it knows.
    """

    unknown: bool
    wants: tuple[ServiceId, ...]
    refused: tuple[MastershipEntry, ...]


class MasterState(PeerMessage, frozen=True, tag="know"):
    """The state that a master sends to its secondaries on every change: the secondaries and the replicas.

    Secondaries are the dispatchers that are first in line to succeed the master. `revision` grows with
    each change.
    """

    service: ServiceId
    ballot: Ballot
    revision: int
    secondaries: tuple[NodeId, ...]
    replicas: tuple[Replica, ...]


class HandoverRequest(PeerMessage, frozen=True, tag="hand"):
    """A master's request that the receiver take over the service.

    If `fingerprint` is not empty, the receiver accepts only if its catalog has the same fingerprint.
    """

    service: ServiceId
    ballot: Ballot
    fingerprint: bytes


class HandoffHint(PeerMessage, frozen=True, tag="left"):
    """A former master's list of the nodes on which it started replicas, for the new master to query.

    A receiver that is not the master forwards the hint once, to the master that it knows.
    """

    service: ServiceId
    nodes: tuple[NodeId, ...]
    forwarded: bool = False


class ContentionBid(PeerMessage, frozen=True, tag="cont"):
    """A candidate's announcement that it will claim the service after `wait_s` seconds.

    The candidate with the smallest (`wait_s`, node id) wins.
    """

    service: ServiceId
    wait_s: float


class MasterSummary(PeerMessage, frozen=True, tag="who?"):
    """A gossip digest of all masters that the sender knows.

    A receiver that differs responds with `MasterDelta`.
    """

    digest: bytes


class MasterDelta(PeerMessage, frozen=True, tag="who!"):
    """The ballots that the sender knows or, if `mine` is true, those with which it masters services itself.

    `reply` asks the receiver to respond with the ballots that the sender lacks.
    """

    entries: tuple[MastershipEntry, ...]
    mine: bool
    reply: bool


class ExcessiveBallot(PeerMessage, frozen=True, tag="term"):
    """A report that the ballot's node claimed a term that no node can outbid.

    It is sent to nodes that may reactivate the service.
    """

    service: ServiceId
    ballot: Ballot


# Messages between masters and executors.


class ExecutorCapacity(msgspec.Struct, frozen=True, array_like=True):
    """The resources that an executor contributes, and how much of them its replicas have reserved.

    `disk_free_bytes` is the space left for objects. `cpus_reserved` is the replicas' expected use; it affects
    placement scores but never excludes a replica.
    """

    cpus: float
    cpus_reserved: float
    memory_bytes: int
    memory_reserved_bytes: int
    disk_free_bytes: int
    replicas: int
    replicas_max: int


class InventoryQuery(PeerMessage, frozen=True, tag="inv?"):
    """A dispatcher's query for an executor's replicas of these services.

    It commits neither side to anything.
    """

    services: tuple[ServiceId, ...]


class InventoryEntry(msgspec.Struct, frozen=True, array_like=True):
    """An executor's state for one service: its replica, the ballot that it follows, and whether it has the
    files.

    `contact_age_s` is the time since the last contact with that ballot's master. It is negative if there was
    no contact, or if the master does not receive the executor's messages.
    """

    service: ServiceId
    ballot: Ballot
    contact_age_s: float
    has_object: bool
    replica: Replica | None = None


class ReplicaInventory(PeerMessage, frozen=True, tag="inv!"):
    """The response to `InventoryQuery`, which an executor sends even if it runs nothing.

    `ready` is false until the executor has listed its replicas after a start. Executors also send this
    message unprompted to all dispatchers for replicas that no master supervises.
    """

    entries: tuple[InventoryEntry, ...]
    capacity: ExecutorCapacity
    ready: bool


class Offer(PeerMessage, frozen=True, tag="offer"):
    """A master's request that an executor run a replica of this version of the service.

    `live_replicas` counts the replicas that run elsewhere; the executor starts the services with the fewest
    first. `holders` are nodes that have the service's object. The offer carries no specification, because the
    executor reads it from its own catalog.

    `ballot` is the master's fencing token, and `offer` is an id that the response repeats.
    """

    service: ServiceId
    ballot: Ballot
    version: int
    offer: int
    live_replicas: int
    holders: tuple[NodeId, ...]


class OfferResponse(PeerMessage, frozen=True, tag="offer!"):
    """The response to `Offer`: either the reserved `replica`, or a refusal.

    A refusal has a stable `code`, a `reason` for users, and `retry_s`, the seconds to wait before the next
    offer. With the code `lower_ballot`, `ballot` is the ballot that the executor follows.
    """

    service: ServiceId
    offer: int
    replica: ReplicaId
    ballot: Ballot
    code: str
    reason: str
    retry_s: float
    capacity: ExecutorCapacity

    @property
    def accepted(self) -> bool:
        return not self.code


class StopOrder(PeerMessage, frozen=True, tag="stop"):
    """A master's order to stop a replica after `drain_s` seconds, during which it gets no new requests."""

    service: ServiceId
    replica: ReplicaId
    ballot: Ballot
    drain_s: float
    why: str


class StopResponse(PeerMessage, frozen=True, tag="stop!"):
    """The response to `StopOrder`.

    `code` is empty on success, and `ballot` is the one that the executor follows.
    """

    service: ServiceId
    replica: ReplicaId
    ballot: Ballot
    code: str


class SupervisionEntry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A service that the sender masters and that, as far as it knows, has a replica on the receiver."""

    service: ServiceId
    ballot: Ballot


class SupervisionRequest(PeerMessage, frozen=True, tag="sup"):
    """A master's list of the services that it supervises on an executor. Response: `ReplicaReport`.

    It is sent periodically and on changes. `entries` is empty if it is unchanged since the last message with
    the same `digest`. `reports` is the digest of the replicas as the master knows them; if it matches, the
    response needs no entries.
    """

    digest: bytes
    entries: tuple[SupervisionEntry, ...]
    reports: bytes


class ReportEntry(msgspec.Struct, frozen=True, array_like=True):
    """The current state of a replica, and the ballot that its executor follows for the service."""

    replica: Replica
    ballot: Ballot


class ReplicaReport(PeerMessage, frozen=True, tag="rep"):
    """An executor's report to a master, sent on every change and in response to `SupervisionRequest`.

    Unless `unchanged` is true, `entries` holds all local replicas of the master's services. `refused` lists
    the services for which the executor follows a higher ballot. `unknown` asks the master to resend its full
    list. `covers` is the digest of the list that the executor had; a service in that list but not in
    `entries` has no replica there.
    """

    entries: tuple[ReportEntry, ...]
    unchanged: bool
    refused: tuple[SupervisionEntry, ...]
    unknown: bool
    covers: bytes
    capacity: ExecutorCapacity


class PrefetchHint(PeerMessage, frozen=True, tag="seed"):
    """A master's hint that the service may be placed on the receiver next, which should fetch its object now.

    The receiver does so only if its owner's contribution allows it.
    """

    service: ServiceId
    version: int
    holders: tuple[NodeId, ...]


def digest_of(entries: Iterable[MastershipEntry] | Iterable[SupervisionEntry]) -> bytes:
    """Return a short digest of the entries that does not depend on their order."""
    return digest(msgspec.msgpack.encode(sorted(entries)))[:DIGEST_BYTES]


def digest_of_reports(entries: Iterable[ReportEntry]) -> bytes:
    """Return a short digest of the replicas, their phases and their ballots that does not depend on their
    order.
    """
    ordered = sorted(entries, key=lambda entry: (entry.replica.service, entry.replica.id))
    return digest(msgspec.msgpack.encode(ordered))[:DIGEST_BYTES]


# Queries from user agents about where replicas run, and why.


class StrandedQuery(PeerMessage, frozen=True, tag="stranded?"):
    """A query to a node with a full disk, which follows no master: does it still run a replica of the
    service?
    """

    service: ServiceId


class StrandedResponse(PeerMessage, frozen=True, tag="stranded!"):
    """The response to `StrandedQuery`: the ready replica on the sender, or None."""

    service: ServiceId
    replica: Annotated[ReplicaId, Meta(max_length=RANDOM_ID_BYTES)] | None


class LocateQuery(PeerMessage, frozen=True, tag="loc?"):
    """A user agent's query for the locations of a service's replicas.

    With `subscribe`, the master also pushes changes for `AccessConfig.location_ttl_s`. Another query renews
    the subscription.
    """

    service: ServiceId
    subscribe: bool = True


class LocateResponse(PeerMessage, frozen=True, tag="loc!"):
    """A dispatcher's response to `LocateQuery`, or a master's pushed update.

    `master` is b"" if the sender knows none. Only the master and its secondaries know `locations`.
    `authoritative` is true only from the acting master; otherwise the user agent queries `master` next.
    """

    service: ServiceId
    master: NodeId
    locations: tuple[ReplicaLocation, ...]
    authoritative: bool


class LocationFailed(PeerMessage, frozen=True, tag="loc-"):
    """A user agent's hint that a replica was unreachable. The master verifies it before acting."""

    service: ServiceId
    replica: ReplicaId


class ExplainQuery(PeerMessage, frozen=True, tag="why?"):
    """A user agent's query for the reasons behind a service's placement and for any missing replicas.

    If `without` is set, the master also predicts what would happen if that node failed now.
    """

    service: ServiceId
    nonce: int
    without: NodeId | None = None


class FailureForecast(msgspec.Struct, frozen=True):
    """A prediction of what would happen to a service if one node failed now.

    `staying` lists the nodes that would keep serving. `takers` lists the candidates for a new replica, best
    first, each with the fraction of its free capacity that the replica would use. `lacks` names what is
    missing if a needed replica could not be placed.
    """

    staying: tuple[NodeId, ...]
    takers: tuple[tuple[NodeId, float], ...] = ()
    lacks: Literal["", "master", "files", "secrets", "room"] = ""


class PlacementReason(msgspec.Struct, frozen=True, array_like=True):
    """The master's explanation of why one node does or does not run a replica.

    `verdict` is one of the words in docs/reference/status-values.md, such as `chosen` or `refused`. A higher
    `score` means a better candidate.
    """

    node: NodeId
    verdict: str
    reason: str
    score: float = 0.0


class PlacementExplanation(PeerMessage, frozen=True, tag="why!"):
    """The master's explanation of where a service's replicas run and why, for `colla why`. If the sender is
    not the master, only `master` is filled in.

    `term` is the master's election term, and `wanted` and `running` count replicas. `lines` has one
    verdict per node, `history` the recent events as text, and `forecast` the predicted effect of a node
    failure if the query asked for it.
    """

    service: ServiceId
    nonce: int
    master: NodeId
    term: int
    wanted: int
    running: int
    lines: tuple[PlacementReason, ...]
    history: tuple[str, ...] = ()
    forecast: FailureForecast | None = None
    replicas: tuple[Replica, ...] = ()
    failed: Annotated[tuple[tuple[Replica, float], ...], Meta(max_length=FAILURES_MAX)] = ()
    """Replicas that failed recently, each with the seconds since its failure."""


# Key distribution: an executor asks the master, the master instructs a key holder, and the holder sends the
# keys to the executor. The master never sees a key, because the keys are encrypted for the executor. A holder
# takes instructions only from the master, so an executor that was not chosen gets no keys.


class KeysQuery(PeerMessage, frozen=True, tag="key?"):
    """An executor's request to its master for the keys of these secrets. `attempt` counts from 1."""

    service: ServiceId
    secrets: SecretIds
    attempt: int


class KeyDeliveryOrder(PeerMessage, frozen=True, tag="key>"):
    """A master's order to a possible key holder to send the keys of these secrets to the executor on
    `node`.
    """

    service: ServiceId
    secrets: SecretIds
    node: NodeId


class KeysResponse(PeerMessage, frozen=True, tag="key!"):
    """The keys that a holder sends to an executor, encrypted for it with `secrets.seal_keys`.

    An empty response from the master means that no key holder is online.
    """

    service: ServiceId
    sealed: Annotated[bytes, Meta(max_length=8192)]


# Most of these messages come from one kind of agent, and are ignored if the sender's role may not run that
# agent.

_FROM_DISPATCHERS: tuple[type[PeerMessage], ...] = (
    *(
        MasterClaim,
        ClaimResponse,
        MasterQuery,
        MasterResponse,
        MastershipList,
        MastershipResponse,
        MasterState,
        HandoverRequest,
    ),
    *(
        HandoffHint,
        ContentionBid,
        MasterSummary,
        MasterDelta,
        InventoryQuery,
        Offer,
        StopOrder,
        SupervisionRequest,
        PrefetchHint,
    ),
    *(LocateResponse, PlacementExplanation, KeyDeliveryOrder),
)
_FROM_EXECUTORS: tuple[type[PeerMessage], ...] = (
    *(ReplicaInventory, OfferResponse, StopResponse, ReplicaReport, KeysQuery),
)
REQUIRED_SENDER_AGENT: dict[type[PeerMessage], AgentKind] = {
    **dict.fromkeys(_FROM_DISPATCHERS, AgentKind.DISPATCHER),
    **dict.fromkeys(_FROM_EXECUTORS, AgentKind.EXECUTOR),
}
