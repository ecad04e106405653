"""The messages and timers of the presence protocol.

Tags are short: a heartbeat is 4 bytes plus its envelope.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.codec import PeerMessage, Timer
from colla.core.contract.events import CoreRequest
from colla.core.contract.views import NodeAnnouncement, NodeIdentity, PresencePhase
from colla.model.errors import DECODE_ERRORS
from colla.model.ids import KEY, KEY_BYTES, GroupId, NodeId
from colla.model.keys import SIGNATURE_BYTES, verify
from colla.model.memoize import memoized

NUMBER_MAX = 2**62
ANNOUNCEMENT_BYTES_MAX = 4096
ITEMS_MAX = 128
"""Verifying this many signatures takes about 15 ms."""
INDEX_MAX = 1024
ADDRESS_CHARS_MAX = 255
ENVIRONMENTS_MAX = 64

_ANNOUNCEMENT_DOMAIN = b"colla announcement 1"
"""Domain separation: a signature of an announcement must never be valid for a record."""
_GOODBYE_DOMAIN = b"colla goodbye 1"

NodeIdField = Annotated[NodeId, KEY]
CounterField = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]

PHASES_BY_RANK: tuple[PresencePhase, ...] = (
    PresencePhase.PRESENT,
    PresencePhase.SUSPECTED,
    PresencePhase.ABSENT,
    PresencePhase.LEFT,
)
"""A phase's index is its rank. Among claims about the same version of a node, the higher rank wins."""


class SignedAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """An encoded `NodeAnnouncement`, with its author's signature over the domain prefix, the group id and the
    payload.
    """

    payload: Annotated[bytes, Meta(max_length=ANNOUNCEMENT_BYTES_MAX)]
    signature: Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class PresenceClaim(msgspec.Struct, frozen=True, array_like=True):
    """A statement of a node's presence phase at version (start, revision) of its announcement.

    An announcement with a higher version refutes all claims about lower ones, like SWIM's incarnation
    numbers. Claims are unsigned, so those about a version that the node never announced are ignored. A claim
    that the node left takes effect at once, and so needs the node's own signature in `goodbye`.

    `rank` encodes the phase: 0 is present, 1 suspected, 2 absent and 3 left.
    """

    node: NodeIdField
    start: CounterField
    revision: CounterField
    rank: Annotated[int, Meta(ge=0, lt=len(PHASES_BY_RANK))]
    goodbye: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)] = b""

    @property
    def phase(self) -> PresencePhase:
        return PHASES_BY_RANK[self.rank]

    @property
    def version(self) -> tuple[int, int]:
        return (self.start, self.revision)


class Heartbeat(PeerMessage, frozen=True, tag="h"):
    """Signals that the sender is alive, and optionally requests heartbeats in return."""

    wants_heartbeats: bool = False


class Probe(PeerMessage, frozen=True, tag="hp"):
    """Asks a peer whose heartbeats are late to send one at once, and to keep sending them for a while."""


class SilenceReport(PeerMessage, frozen=True, tag="hs"):
    """Tells the other watchers of `subject` that the sender receives nothing from it.

    `start` is its start number.
    """

    subject: NodeIdField
    start: CounterField


class ContactReport(PeerMessage, frozen=True, tag="hh"):
    """The response to a `SilenceReport`: the sender received a message from `subject` `ago_ms` milliseconds
    ago.
    """

    subject: NodeIdField
    ago_ms: CounterField


class PresenceUpdate(PeerMessage, frozen=True, tag="pn"):
    """A gossip message with presence claims and announcements. The receiver forwards what is new to it."""

    claims: Annotated[tuple[PresenceClaim, ...], Meta(max_length=ITEMS_MAX)]
    announcements: Annotated[tuple[SignedAnnouncement, ...], Meta(max_length=ITEMS_MAX)]


class TableDigest(PeerMessage, frozen=True, tag="pd"):
    """A hash of the sender's presence table. The receiver responds only if its own table differs."""

    digest: Annotated[bytes, Meta(max_length=KEY_BYTES)]


class TableIndex(PeerMessage, frozen=True, tag="pi"):
    """One page of the sender's presence table without announcements, for node ids in (`after`, `through`]."""

    after: Annotated[bytes, Meta(max_length=KEY_BYTES)]
    through: Annotated[bytes, Meta(max_length=KEY_BYTES)]
    claims: Annotated[tuple[PresenceClaim, ...], Meta(max_length=INDEX_MAX)]


class TableRow(msgspec.Struct, frozen=True, array_like=True):
    """One node's presence claim, with its latest known announcement."""

    claim: PresenceClaim
    announcement: SignedAnnouncement


class TableRows(PeerMessage, frozen=True, tag="pr"):
    """The presence rows that are newer at the sender, and the nodes whose rows it requests in return."""

    rows: Annotated[tuple[TableRow, ...], Meta(max_length=ITEMS_MAX)]
    wanted: Annotated[tuple[NodeIdField, ...], Meta(max_length=INDEX_MAX)]


class PresenceTick(Timer, frozen=True):
    """Timer for heartbeats, probes and failure detection. It is stale unless `serial` is the latest."""

    serial: int


class PresenceGossipDue(Timer, frozen=True):
    """Timer to send batched presence updates. It is stale unless `serial` is the latest."""

    serial: int


class SuspicionDue(Timer, frozen=True):
    """Timer that ends a node's time to refute a suspicion.

    It is stale if the node's version or phase has changed.

    (`start`, `revision`) is that version. `stage` 0 can declare it offline, and 1 drops the suspicion.
    """

    node: NodeId
    start: int
    revision: int
    stage: int


PRESENCE_MESSAGES: tuple[type[PeerMessage], ...] = (
    Heartbeat,
    Probe,
    SilenceReport,
    ContactReport,
    PresenceUpdate,
    TableDigest,
    TableIndex,
    TableRows,
)
PRESENCE_TIMERS: tuple[type[Timer], ...] = (PresenceTick, PresenceGossipDue, SuspicionDue)


# Signed announcements.


class _AnnouncementLimits(msgspec.Struct, array_like=True):
    """The size limits that a received announcement must meet. The field order is that of
    `NodeAnnouncement`.
    """

    node: Annotated[bytes, KEY]
    start: Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
    revision: Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
    contribution: msgspec.Raw
    environments: Annotated[tuple[str, ...], Meta(max_length=ENVIRONMENTS_MAX)]
    addresses: tuple[Annotated[str, Meta(max_length=ADDRESS_CHARS_MAX)], ...]


_decoder = msgspec.msgpack.Decoder(NodeAnnouncement)
_limits_decoder = msgspec.msgpack.Decoder(_AnnouncementLimits)


def sign_announcement(identity: NodeIdentity, announcement: NodeAnnouncement) -> SignedAnnouncement:
    """Encode this node's announcement and sign it with the node's key."""
    payload = msgspec.msgpack.encode(announcement)
    return SignedAnnouncement(payload, identity.secret.sign(_ANNOUNCEMENT_DOMAIN + identity.group + payload))


def decode_announcement(signed: SignedAnnouncement, addresses_max: int) -> NodeAnnouncement:
    """Decode an announcement without verifying its signature.

    Raises:
        ValueError: If it is malformed or exceeds a size limit.
    """
    return _decode_cached(signed.payload, addresses_max)


@memoized
def _decode_cached(payload: bytes, addresses_max: int) -> NodeAnnouncement:
    try:
        limits = _limits_decoder.decode(payload)
        announcement = _decoder.decode(payload)
    except DECODE_ERRORS as error:
        raise ValueError(f"malformed announcement: {error}") from None
    if len(limits.addresses) > addresses_max:
        raise ValueError("the announcement has too many addresses")
    return announcement


def verify_announcement(group: GroupId, announcement: NodeAnnouncement, signed: SignedAnnouncement) -> bool:
    """Return whether `signed` has a valid signature of the node that it announces."""
    return verify(announcement.node, _ANNOUNCEMENT_DOMAIN + group + signed.payload, signed.signature)


def sign_goodbye(identity: NodeIdentity, last: SignedAnnouncement) -> bytes:
    """Return this node's signature that it is shutting down and that `last` is its final announcement."""
    return identity.secret.sign(_GOODBYE_DOMAIN + identity.group + last.payload)


def verify_goodbye(group: GroupId, claim: PresenceClaim, last: SignedAnnouncement) -> bool:
    """Return whether the claim that a node left carries that node's valid signature over `last`."""
    well_formed = len(claim.goodbye) == SIGNATURE_BYTES
    return well_formed and verify(claim.node, _GOODBYE_DOMAIN + group + last.payload, claim.goodbye)


class Reconnect(CoreRequest, frozen=True):
    """Request to dial `node`, or all offline nodes, at `address`. The response is `Reconnected`."""

    address: str
    node: NodeId = NodeId(b"")


class Reconnected(msgspec.Struct, frozen=True):
    """The response to `Reconnect`. It only confirms that dialing has started."""

    address: str
