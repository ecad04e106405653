"""What nodes tell each other about who is here. Tags and fields are short: a heartbeat costs 4 bytes and its wrapping."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.codec import Message, Timer
from colla.core.contract.events import Request
from colla.core.contract.views import Announcement, Identity, PresencePhase
from colla.model.errors import UNDECODABLE
from colla.model.ids import KEY, KEY_BYTES, GroupId, NodeId
from colla.model.keys import SIGNATURE_BYTES, verify
from colla.model.sharing import shared

NUMBER_MAX = 2**62
ANNOUNCEMENT_BYTES_MAX = 4096
ITEMS_MAX = 128
"""Verifying so many signatures takes about 15 ms."""
INDEX_MAX = 1024
ADDRESS_CHARS_MAX = 255
ENVIRONMENTS_MAX = 64

_CONTEXT = b"colla announcement 1"
"""Keeps a signature over an announcement from ever being one over a record, which is over group and payload."""
_GOODBYE = b"colla goodbye 1"

Node = Annotated[NodeId, KEY]
Number = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]

RANKED: tuple[PresencePhase, ...] = (
    PresencePhase.PRESENT,
    PresencePhase.SUSPECTED,
    PresencePhase.ABSENT,
    PresencePhase.LEFT,
)
"""A phase's place here is its rank: among claims about one version of a node the higher rank holds."""


class SignedAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """An `Announcement` in its author's exact bytes, and the signature over context, group and these."""

    payload: Annotated[bytes, Meta(max_length=ANNOUNCEMENT_BYTES_MAX)]
    signature: Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class PresenceClaim(msgspec.Struct, frozen=True, array_like=True):
    """Somebody says how a node stands, as of version (start, revision) of its announcement.

    Whoever announces a higher version refutes all claims about lower ones. Claims are not signed, so none is believed
    about a version that its node did not announce. That it left is believed at once, and so only with its own signature: `goodbye`.
    """

    node: Node
    start: Number
    revision: Number
    rank: Annotated[int, Meta(ge=0, lt=len(RANKED))]
    goodbye: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)] = b""

    @property
    def phase(self) -> PresencePhase:
        return RANKED[self.rank]

    @property
    def version(self) -> tuple[int, int]:
        return (self.start, self.revision)


class Heartbeat(Message, frozen=True, tag="h"):
    """I am here. `ask` wants heartbeats in return."""

    ask: bool = False


class Probe(Message, frozen=True, tag="hp"):
    """You are late. Are you here? Answered at once by a heartbeat, and by further ones for a while."""


class Silence(Message, frozen=True, tag="hs"):
    """To the other watchers: I do not hear `subject`, which started as number `start`. Do you?"""

    subject: Node
    start: Number


class Heard(Message, frozen=True, tag="hh"):
    """I did hear it, so long ago."""

    subject: Node
    ago_ms: Number


class News(Message, frozen=True, tag="pn"):
    """What is new about somebody; who did not know it passes it on."""

    claims: Annotated[tuple[PresenceClaim, ...], Meta(max_length=ITEMS_MAX)]
    announcements: Annotated[tuple[SignedAnnouncement, ...], Meta(max_length=ITEMS_MAX)]


class TableDigest(Message, frozen=True, tag="pd"):
    """A hash over all that I know of who is here. Is yours the same? No answer means yes."""

    digest: Annotated[bytes, Meta(max_length=KEY_BYTES)]


class TableIndex(Message, frozen=True, tag="pi"):
    """All that I know of nodes with ids above `after` and up to `through`, without the announcements."""

    after: Annotated[bytes, Meta(max_length=KEY_BYTES)]
    through: Annotated[bytes, Meta(max_length=KEY_BYTES)]
    claims: Annotated[tuple[PresenceClaim, ...], Meta(max_length=INDEX_MAX)]


class TableRow(msgspec.Struct, frozen=True, array_like=True):
    """How one node stands, with the newest announcement known."""

    claim: PresenceClaim
    announcement: SignedAnnouncement


class TableRows(Message, frozen=True, tag="pr"):
    """What is newer here, and the nodes of which the receiver knows more."""

    rows: Annotated[tuple[TableRow, ...], Meta(max_length=ITEMS_MAX)]
    wanted: Annotated[tuple[Node, ...], Meta(max_length=INDEX_MAX)]


class PresenceTick(Timer, frozen=True):
    """Heartbeats, probes and decisions are due: stale unless `serial` is the newest."""

    serial: int


class NewsDue(Timer, frozen=True):
    """Collected news is due: stale unless `serial` is the newest."""

    serial: int


class SuspicionDue(Timer, frozen=True):
    """The time to refute is over: stale when the node stands at another version or is not suspected."""

    node: NodeId
    start: int
    revision: int
    stage: int


PRESENCE_MESSAGES: tuple[type[Message], ...] = (
    Heartbeat,
    Probe,
    Silence,
    Heard,
    News,
    TableDigest,
    TableIndex,
    TableRows,
)
PRESENCE_TIMERS: tuple[type[Timer], ...] = (PresenceTick, NewsDue, SuspicionDue)


# What a node says of itself, signed.


class _Bounds(msgspec.Struct, array_like=True):
    """The lengths that are checked before anything is believed; the order of the fields is `Announcement`'s."""

    node: Annotated[bytes, KEY]
    start: Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
    revision: Annotated[int, Meta(ge=0, lt=NUMBER_MAX)]
    contribution: msgspec.Raw
    environments: Annotated[tuple[str, ...], Meta(max_length=ENVIRONMENTS_MAX)]
    addresses: tuple[Annotated[str, Meta(max_length=ADDRESS_CHARS_MAX)], ...]


_decoder = msgspec.msgpack.Decoder(Announcement)
_bounds = msgspec.msgpack.Decoder(_Bounds)


def sign_announcement(identity: Identity, announcement: Announcement) -> SignedAnnouncement:
    """Sign what this node says of itself."""
    payload = msgspec.msgpack.encode(announcement)
    return SignedAnnouncement(payload, identity.secret.sign(_CONTEXT + identity.group + payload))


def read_announcement(signed: SignedAnnouncement, addresses_max: int) -> Announcement:
    """Decode without judging the signature. Raises `ValueError` when it is malformed or beyond a bound."""
    return _read(signed.payload, addresses_max)


@shared
def _read(payload: bytes, addresses_max: int) -> Announcement:
    try:
        bounds = _bounds.decode(payload)
        announcement = _decoder.decode(payload)
    except UNDECODABLE as error:
        raise ValueError(f"malformed announcement: {error}") from None
    if len(bounds.addresses) > addresses_max:
        raise ValueError("an announcement with too many addresses")
    return announcement


def signature_holds(group: GroupId, announcement: Announcement, signed: SignedAnnouncement) -> bool:
    """Whether the announced node signed these bytes."""
    return verify(announcement.node, _CONTEXT + group + signed.payload, signed.signature)


def sign_goodbye(identity: Identity, last: SignedAnnouncement) -> bytes:
    """Sign that this announcement is the last one before the node stops."""
    return identity.secret.sign(_GOODBYE + identity.group + last.payload)


def goodbye_holds(group: GroupId, claim: PresenceClaim, last: SignedAnnouncement) -> bool:
    """Whether the node itself said that it leaves."""
    whole = len(claim.goodbye) == SIGNATURE_BYTES
    return whole and verify(claim.node, _GOODBYE + group + last.payload, claim.goodbye)


class Reconnect(Request, frozen=True):
    """Dial an address (`colla connect`). Answer: `Reconnected`."""

    address: str
    node: NodeId = NodeId(b"")


class Reconnected(msgspec.Struct, frozen=True):
    """A link at that address was tried; links and presence follow by themselves."""

    address: str
