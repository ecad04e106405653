"""What nodes say to each other about services.

Whose word about mastership counts, and whom an executor obeys, is judged by who hears whom (`Setting.hears_me`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.codec import Message
from colla.model.contribution import AgentKind
from colla.model.ids import RANDOM_ID_BYTES, NodeId, ReplicaId, ServiceId, digest
from colla.model.location import Ballot, Location, Replica
from colla.model.service import SECRETS_MAX

NO_REPLICA = ReplicaId(b"")
DIGEST_BYTES = 8
FAILURES_MAX = 8
NOT_ENTRUSTED = "the service's owner lets other computers run it"
SecretIds = Annotated[tuple[bytes, ...], Meta(max_length=SECRETS_MAX)]


# Dispatchers among themselves: who masters which service.


class Claim(Message, frozen=True, tag="claim"):
    """I master the service by this ballot; `running` replicas are ready under me. Told to all present dispatchers
    at a take-over and to another master when two meet. Answered by `ClaimAnswer`.
    """

    service: ServiceId
    ballot: Ballot
    running: int


class ClaimAnswer(Message, frozen=True, tag="claim!"):
    """`ballot` is the highest that the answering dispatcher knows of, `mastering` whether it is its own and acting;
    `counted` is false when the claim lacked a fresh echo: then it is repeated with one.
    """

    service: ServiceId
    ballot: Ballot
    mastering: bool
    counted: bool


class MasterQuery(Message, frozen=True, tag="mas?"):
    """Did you hear the service's master lately? A question to witnesses before claiming."""

    service: ServiceId


class MasterAnswer(Message, frozen=True, tag="mas!"):
    """`heard_age_s` ago this node heard the master with this ballot (negative: never, or it does not hear me)."""

    service: ServiceId
    ballot: Ballot
    heard_age_s: float


class MasteryEntry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One mastered service. `revision` is that of the knowledge which its secondaries should have."""

    service: ServiceId
    ballot: Ballot
    revision: int = 0


class Mastership(Message, frozen=True, tag="rule"):
    """From a master's node to a secondary's, once per interval, for all services that the two share.

    `entries` is empty when they are those of the last message with the same `digest`.
    """

    digest: bytes
    entries: tuple[MasteryEntry, ...]


class MastershipAnswer(Message, frozen=True, tag="rule!"):
    """Sent when something is amiss: the digest is `unknown` here, the secondary `wants` the knowledge of some
    services, or knows higher ballots (`refused`).
    """

    unknown: bool
    wants: tuple[ServiceId, ...]
    refused: tuple[MasteryEntry, ...]


class MasterKnowledge(Message, frozen=True, tag="know"):
    """What a master tells its secondaries, on every change: who they are and what runs where."""

    service: ServiceId
    ballot: Ballot
    revision: int
    secondaries: tuple[NodeId, ...]
    replicas: tuple[Replica, ...]


class HandOver(Message, frozen=True, tag="hand"):
    """Take this service over from me. With a `fingerprint`, only if your catalogue has the same."""

    service: ServiceId
    ballot: Ballot
    fingerprint: bytes


class Bequest(Message, frozen=True, tag="left"):
    """I master this service no more, and had replicas started on these nodes: whoever masters it should ask them.

    Who does not master it either passes it on, once, to the master that it knows.
    """

    service: ServiceId
    nodes: tuple[NodeId, ...]
    passed_on: bool = False


class Contention(Message, frozen=True, tag="cont"):
    """I contend for a service without a master and wait `wait_s`; only a smaller (wait, node id) silences."""

    service: ServiceId
    wait_s: float


class MasterSummary(Message, frozen=True, tag="who?"):
    """A digest over all that this dispatcher knows of who masters what. Unequal: answered by `MasterDelta`."""

    digest: bytes


class MasterDelta(Message, frozen=True, tag="who!"):
    """The ballots known, or, when `mine`, those that the sender masters by now. `reply` asks for the others'."""

    entries: tuple[MasteryEntry, ...]
    mine: bool
    reply: bool


class ExcessiveBallot(Message, frozen=True, tag="term"):
    """To who may activate the service: the node of this ballot claimed it here, and nobody can claim above it."""

    service: ServiceId
    ballot: Ballot


# Masters and executors.


class Capacity(msgspec.Struct, frozen=True, array_like=True):
    """What an executor's owner gives and what replicas have reserved of it. `disk_free_bytes` for objects.

    `cpus_reserved` is what they expect to use: it spreads them, and keeps nobody out.
    """

    cpus: float
    cpus_reserved: float
    memory_bytes: int
    memory_reserved_bytes: int
    disk_free_bytes: int
    replicas: int
    replicas_max: int


class InventoryQuery(Message, frozen=True, tag="inv?"):
    """What runs there of these services? Binds to nothing; asked before claiming, and again before launching."""

    services: tuple[ServiceId, ...]


class InventoryEntry(msgspec.Struct, frozen=True, array_like=True):
    """One service on one executor: its replica there, the ballot obeyed, how long ago that master was heard
    (negative: never, or it does not hear the executor), and whether the service's object is on disk.
    """

    service: ServiceId
    ballot: Ballot
    heard_age_s: float
    holds: bool
    replica: Replica | None = None


class InventoryAnswer(Message, frozen=True, tag="inv!"):
    """Every executor answers, also one that runs nothing. `ready` is false until it has surveyed its replicas.

    Also sent unasked, to all dispatchers, for replicas that no master supervises: so their master learns of them.
    """

    entries: tuple[InventoryEntry, ...]
    capacity: Capacity
    ready: bool


class Offer(Message, frozen=True, tag="offer"):
    """Run a replica of this version. `living` replicas run elsewhere (the executor starts those with fewest first);
    `holders` have the object. It carries nothing of the specification: the executor reads its own catalogue.
    """

    service: ServiceId
    ballot: Ballot
    version: int
    offer: int
    living: int
    holders: tuple[NodeId, ...]


class OfferAnswer(Message, frozen=True, tag="offer!"):
    """Accepted and reserved as `replica`, or refused with a stable `code`, a reason for people, and when to ask again.

    With the code `lower_ballot`, `ballot` is the one that the executor obeys.
    """

    service: ServiceId
    offer: int
    replica: ReplicaId
    ballot: Ballot
    code: str
    reason: str
    retry_s: float
    capacity: Capacity

    @property
    def accepted(self) -> bool:
        return not self.code


class StopOrder(Message, frozen=True, tag="stop"):
    """Stop this replica after `drain_s`, in which no new requests are sent to it."""

    service: ServiceId
    replica: ReplicaId
    ballot: Ballot
    drain_s: float
    why: str


class StopAnswer(Message, frozen=True, tag="stop!"):
    """The order is carried out (empty `code`), or refused; `ballot` is the one that the executor obeys."""

    service: ServiceId
    replica: ReplicaId
    ballot: Ballot
    code: str


class SupervisionEntry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A service that the sender masters and of which it knows a replica at the receiver."""

    service: ServiceId
    ballot: Ballot


class Supervision(Message, frozen=True, tag="sup"):
    """From a master's node to an executor's, once per interval and on changes. Answered by `ReplicaReport`.

    `entries` is empty when they are those of the last message with the same `digest`; `reports` is the digest of the
    replicas as the master knows them: when it is the executor's own, the answer needs no entries.
    """

    digest: bytes
    entries: tuple[SupervisionEntry, ...]
    reports: bytes


class ReportEntry(msgspec.Struct, frozen=True, array_like=True):
    """A replica as it is now, and the ballot that the executor obeys for its service."""

    replica: Replica
    ballot: Ballot


class ReplicaReport(Message, frozen=True, tag="rep"):
    """From an executor to a master: on every change, and as the answer to `Supervision`.

    `entries` are all replicas of the services that the master masters there, unless `unchanged`. `refused` lists
    services whose executor obeys a higher ballot. `unknown`: send the entries of your `Supervision`. `covers` is the
    digest of the `Supervision` entries that the executor had: what they name and `entries` lack does not run there.
    """

    entries: tuple[ReportEntry, ...]
    unchanged: bool
    refused: tuple[SupervisionEntry, ...]
    unknown: bool
    covers: bytes
    capacity: Capacity


class Preseed(Message, frozen=True, tag="seed"):
    """This node is a likely next place of the service: fetch its object ahead, if the owner's contribution allows."""

    service: ServiceId
    version: int
    holders: tuple[NodeId, ...]


def digest_of(entries: Iterable[MasteryEntry] | Iterable[SupervisionEntry]) -> bytes:
    """The same on all nodes for the same services and ballots."""
    return digest(msgspec.msgpack.encode(sorted(entries)))[:DIGEST_BYTES]


def digest_of_reports(entries: Iterable[ReportEntry]) -> bytes:
    """The same on both sides for the same replicas, phases and ballots."""
    ordered = sorted(entries, key=lambda entry: (entry.replica.service, entry.replica.id))
    return digest(msgspec.msgpack.encode(ordered))[:DIGEST_BYTES]


# User agents ask dispatchers where the replicas of a service are, and why things are as they are.


class StrandedQuery(Message, frozen=True, tag="stranded?"):
    """Your disk is full, so that you obey no master: does a replica of this service serve on there?"""

    service: ServiceId


class StrandedAnswer(Message, frozen=True, tag="stranded!"):
    """This one does, or none."""

    service: ServiceId
    replica: Annotated[ReplicaId, Meta(max_length=RANDOM_ID_BYTES)] | None


class Locate(Message, frozen=True, tag="loc?"):
    """Where is the service? A `subscribe` asks the master to tell changes too, until the subscription expires
    (`AccessConfig.location_ttl_s`); asking again renews it.
    """

    service: ServiceId
    subscribe: bool = True


class Located(Message, frozen=True, tag="loc!"):
    """What a dispatcher knows: the master (b"" when it knows none) and, from the master or a secondary, the
    live locations. `authoritative` is true from the acting master only; others are asked again there.
    """

    service: ServiceId
    master: NodeId
    locations: tuple[Location, ...]
    authoritative: bool


class LocationFailed(Message, frozen=True, tag="loc-"):
    """A user agent's hint to the master: this location did not answer. The master checks; it does not obey."""

    service: ServiceId
    replica: ReplicaId


class AskWhy(Message, frozen=True, tag="why?"):
    """Why do the replicas of this service run where they run, and what is missing? And what if the node `without` died now?"""

    service: ServiceId
    nonce: int
    without: NodeId | None = None


class Forecast(msgspec.Struct, frozen=True):
    """What would become of a service if one node died now.

    `staying`: who would go on serving. `takers`: among whom a new replica would be placed, the best first, each with the share of its
    free room that this takes. `lacks`: why none would be although one is wanted.
    """

    staying: tuple[NodeId, ...]
    takers: tuple[tuple[NodeId, float], ...] = ()
    lacks: Literal["", "master", "files", "secrets", "room"] = ""


class WhyLine(msgspec.Struct, frozen=True, array_like=True):
    """One node's part in it: `verdict` is a word of docs/reference/verdicts.md (`runs`, `chosen`, `unfit`…)."""

    node: NodeId
    verdict: str
    reason: str
    score: float = 0.0


class Explanation(Message, frozen=True, tag="why!"):
    """The master's answer. `master` names who to ask when this node is not it (then the rest is empty)."""

    service: ServiceId
    nonce: int
    master: NodeId
    term: int
    wanted: int
    running: int
    lines: tuple[WhyLine, ...]
    history: tuple[str, ...] = ()
    forecast: Forecast | None = None
    replicas: tuple[Replica, ...] = ()
    failed: Annotated[tuple[tuple[Replica, float], ...], Meta(max_length=FAILURES_MAX)] = ()
    """Replicas that failed, each so many seconds ago."""


# How the key of a secret comes to an executor: it asks the master, the master sends a holder, the holder answers it.
#
# The master never sees a key: what the holder sends is sealed for the executor. And a holder hears of executors from the
# master only, so that whoever was not chosen asks in vain.


class KeysQuery(Message, frozen=True, tag="key?"):
    """From an executor with a replica to its master: I lack the keys of these secrets. `attempt` counts from 1."""

    service: ServiceId
    secrets: SecretIds
    attempt: int


class KeysErrand(Message, frozen=True, tag="key>"):
    """From the master to somebody who may hold the keys: I chose this node's executor, give it what it lacks."""

    service: ServiceId
    secrets: SecretIds
    node: NodeId


class KeysAnswer(Message, frozen=True, tag="key!"):
    """From a holder to the executor: the keys, sealed for it (`sealing.seal_keys`). Empty, and from the master: nobody who
    is here holds any.
    """

    service: ServiceId
    sealed: Annotated[bytes, Meta(max_length=8192)]


# Only some agents have a reason to say most of this: from a computer that may not carry them it does not count.

_FROM_DISPATCHERS: tuple[type[Message], ...] = (
    *(Claim, ClaimAnswer, MasterQuery, MasterAnswer, Mastership, MastershipAnswer, MasterKnowledge, HandOver),
    *(
        Bequest,
        Contention,
        MasterSummary,
        MasterDelta,
        InventoryQuery,
        Offer,
        StopOrder,
        Supervision,
        Preseed,
    ),
    *(Located, Explanation, KeysErrand),
)
_FROM_EXECUTORS: tuple[type[Message], ...] = (
    *(InventoryAnswer, OfferAnswer, StopAnswer, ReplicaReport, KeysQuery),
)
SAID_BY: dict[type[Message], AgentKind] = {
    **dict.fromkeys(_FROM_DISPATCHERS, AgentKind.DISPATCHER),
    **dict.fromkeys(_FROM_EXECUTORS, AgentKind.EXECUTOR),
}
