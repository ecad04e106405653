"""Join tokens: the record that the group stores for an invite, and the text that the invited person receives.

The text is designed to survive chat programs. It is `colla1` followed by base32 in the bech32 alphabet (BIP
173), which has no look-alike characters:

    colla1 | base32( length (2) | check of the length (1) | payload | checksum (5) )

The length distinguishes a truncated text from a corrupted one. Whitespace and case are ignored. The payload
contains everything needed to join: the group id, the token's seed, and contact nodes with their addresses. It
is a bearer credential: anyone who has the text can use it until its uses run out.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from random import Random
from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import MembershipConfig
from colla.core.contract.roles import Role
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity
from colla.core.members.facts import HEADS_MAX, USES_MAX, JoinClaim, Ticket, role_to_invite, sign_claim
from colla.core.members.membership import Membership
from colla.core.members.resolution import TicketStanding
from colla.core.presence.presence import Presence
from colla.model.contribution import AgentKind
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY, GroupId, MemberId, NodeId, check_name, digest
from colla.model.keys import SecretKey

PREFIX = "colla"
VERSION = "1"
TEXT_CHARS_MAX = 8192
PAYLOAD_BYTES_MAX = 4096
CONTACTS_MAX = 4
ADDRESSES_PER_CONTACT_MAX = 6
ADDRESS_CHARS_MAX = 255
CHECKSUM_BYTES = 5
HEAD_BYTES = 3
RELAY_PREFIX = "relay:"
NOBODY = MemberId(b"")

_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_RFC4648 = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"
_TO_TEXT = str.maketrans(_RFC4648, _ALPHABET)
_FROM_TEXT = str.maketrans(_ALPHABET, _RFC4648)

_Address = Annotated[str, Meta(min_length=1, max_length=ADDRESS_CHARS_MAX)]


class Contact(msgspec.Struct, frozen=True, array_like=True):
    """A node that may admit a joining node, with its addresses at the time when the token was created."""

    node: Annotated[NodeId, KEY]
    addresses: Annotated[tuple[_Address, ...], Meta(max_length=ADDRESSES_PER_CONTACT_MAX)]


class TicketText(msgspec.Struct, frozen=True, array_like=True):
    """The decoded content of a join token's text. `author` is the node that wrote the token's record."""

    group: Annotated[GroupId, KEY]
    group_name: Annotated[str, Meta(min_length=1, max_length=63)]
    seed: Annotated[bytes, KEY]
    author: Annotated[NodeId, KEY]
    own_computer: bool
    expires_s: float
    contacts: Annotated[tuple[Contact, ...], Meta(min_length=1, max_length=CONTACTS_MAX)]
    reachable: bool = False
    """Whether a contact was known to accept inbound connections when the token was created."""
    introducer: Annotated[str, Meta(max_length=ADDRESS_CHARS_MAX)] = ""
    """The URL of an external relay at which the author listens.

    It is used only if the joining user agrees.
    """

    def claim(self, node: NodeId, node_name: str, member: SecretKey, member_name: str) -> JoinClaim:
        """Build the signed claim with which `node` asks to join.

        `member` and `member_name` are ignored if the token adds a node for an existing member.

        Raises:
            CollaError: `bad_name` if a name is not a valid DNS label.
        """
        check_name("computer", node_name)
        if not self.own_computer:
            check_name("member", member_name)
        secret = SecretKey(self.seed)
        who = None if self.own_computer else member
        return sign_claim(self.group, secret, self.author, node, node_name, who, member_name)


class Invitation(msgspec.Struct, frozen=True):
    """A new join token: the record `body` that this node must write, and the `text` for the invited
    person.
    """

    body: Ticket
    text: str


def make_invitation(
    identity: Identity,
    membership: Membership,
    contacts: Sequence[Contact],
    own_computer: bool,
    valid_s: float,
    rng: Random,
    now: Instant,
    role: Role = Role.MEMBER,
    uses: int = 1,
    member: MemberId = NOBODY,
) -> Invitation:
    """Create a join token. The caller checks permissions with `MembershipAdmin.check_may_invite`.

    Args:
        contacts: This node first, then other nodes, the most reachable ones first.
        own_node: Add a node for this node's member, or for `member`, instead of inviting new members.
        valid_s: The token's lifetime in seconds.
    Raises:
        CollaError: `not_a_member`, `bad_expiry`, `bad_uses`, `no_address` or `ticket_too_long`.
    """
    inviter = membership.owner_of(identity.node)
    if inviter is None:
        raise CollaError("not_a_member", "This computer is not in the group.", "Join the group first.")
    if not 0 < valid_s <= MembershipConfig().ticket_expiry_max_s:
        raise CollaError("bad_expiry", "A ticket is valid for up to a year.", "Choose a shorter time.")
    if not 1 <= uses <= USES_MAX:
        raise CollaError("bad_uses", f"A ticket is for 1 to {USES_MAX} uses.", "Choose such a number.")
    chosen = choose_contacts([contact for contact in contacts if contact.addresses])
    if not chosen:
        raise CollaError(
            "no_address",
            "No computer of the group has an address that a joiner could use.",
            "Connect this computer to a network first; `colla doctor` says more.",
        )
    secret = SecretKey(rng.randbytes(32))
    expires_s = now.wall_s + valid_s
    past = membership.heads()[:HEADS_MAX]
    body = Ticket(secret.public, inviter, expires_s, own_computer, role, uses, member, past)
    text = TicketText(
        identity.group,
        membership.group_name,
        secret.seed,
        identity.node,
        own_computer,
        expires_s,
        chosen,
    )
    return Invitation(body, write_ticket(text))


def fate(membership: Membership, author: NodeId, standing: TicketStanding, wall_s: float) -> str:
    """Return a join token's state at Unix time `wall_s`: `revoked`, `used`, `void`, `expired` or `open`.

    `void` means that the author has left or the inviter has lost the required role.
    """
    (offer, *_) = [fact.body for fact in standing.offers if isinstance(fact.body, Ticket)]
    role = membership.role(offer.inviter)
    if standing.revoked:
        return "revoked"
    if len(standing.admitted) >= standing.uses:
        return "used"
    if membership.node(author) is None or role is None or role.rank < role_to_invite(offer).rank:
        return "void"
    return "expired" if offer.expires_s < wall_s else "open"


def contacts(me: NodeId, membership: Membership, presence: Presence) -> list[Contact]:
    """Return the group's other nodes with their addresses, as candidate contacts for a join token.

    Nodes that accept inbound connections come first, even if they are offline now. A remote node can reach no
    others, and a token has space for only a few contacts.
    """

    def is_hidden(node: NodeId) -> bool:
        entry = presence.entry(node)
        return entry is None or not entry.announcement.reachable

    present = [node for node in presence.carrying(AgentKind.GROUP) if node != me]
    others = [info.id for info in membership.nodes() if info.id != me and info.id not in present]
    return [Contact(node, presence.addresses(node)) for node in sorted([*present, *others], key=is_hidden)]


def choose_contacts(candidates: Sequence[Contact]) -> tuple[Contact, ...]:
    """Return the first contacts and addresses, as many as fit in a join token.

    Relay addresses are omitted, because relays serve only members.
    """
    chosen: list[Contact] = []
    for contact in candidates:
        fitting = tuple(address for address in contact.addresses if _serves_joiners(address))
        if fitting:
            chosen.append(Contact(contact.node, fitting[:ADDRESSES_PER_CONTACT_MAX]))
    return tuple(chosen[:CONTACTS_MAX])


def _serves_joiners(address: str) -> bool:
    return 0 < len(address) <= ADDRESS_CHARS_MAX and not address.startswith(RELAY_PREFIX)


def write_ticket(ticket: TicketText) -> str:
    """Encode a join token as the text to send to the invited person.

    Raises:
        CollaError: `ticket_too_long` if the payload exceeds `PAYLOAD_BYTES_MAX`.
    """
    payload = msgspec.msgpack.encode(ticket)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise CollaError(
            "invite_too_long",
            "The addresses of this computer are too long for a ticket.",
            "Configure fewer or shorter addresses.",
        )
    length = len(payload).to_bytes(2)
    data = length + digest(length)[:1] + payload + digest(payload)[:CHECKSUM_BYTES]
    return PREFIX + VERSION + base64.b32encode(data).decode().rstrip("=").translate(_TO_TEXT)


def read_ticket(text: str) -> TicketText:
    """Parse a join token that a user pasted, ignoring whitespace and case.

    Raises:
        CollaError: `ticket_mangled`, `ticket_truncated` or `ticket_version`.
    """
    if len(text) > TEXT_CHARS_MAX:
        raise _mangled()
    compact = "".join(text.split()).lower()
    _check_prefix(compact)
    characters = compact[len(PREFIX) + len(VERSION) :]
    data = _decode_characters(characters)
    if len(data) < HEAD_BYTES:
        raise _truncated()
    length = int.from_bytes(data[:2])
    if digest(data[:2])[:1] != data[2:HEAD_BYTES] or length > PAYLOAD_BYTES_MAX:
        raise _mangled()
    whole = HEAD_BYTES + length + CHECKSUM_BYTES
    if len(data) < whole:
        raise _truncated()
    payload, checksum = data[HEAD_BYTES : HEAD_BYTES + length], data[HEAD_BYTES + length :]
    # Encoding again detects what the decoder tolerates: extra bits or characters at the end.
    canonical = base64.b32encode(data).decode().rstrip("=").translate(_TO_TEXT) == characters
    if len(data) > whole or digest(payload)[:CHECKSUM_BYTES] != checksum or not canonical:
        raise _mangled()
    try:
        return msgspec.msgpack.decode(payload, type=TicketText)
    except UNDECODABLE:
        raise _version() from None


def _check_prefix(compact: str) -> None:
    whole = PREFIX + VERSION
    if compact.startswith(whole):
        return
    if whole.startswith(compact) and compact:
        raise _truncated()
    rest = compact[len(PREFIX) :]
    if compact.startswith(PREFIX) and rest[0].isdigit():
        raise _version()
    raise _mangled()


def _decode_characters(characters: str) -> bytes:
    if any(character not in _ALPHABET for character in characters):
        raise _mangled()
    if len(characters) % 8 in (1, 3, 6):
        # No byte string encodes to this length. Decode the rest, since only the length field shows what is
        # missing.
        characters = characters[:-1]
        return base64.b32decode(_padded(characters)) if characters else b""
    return base64.b32decode(_padded(characters))


def _padded(characters: str) -> str:
    return characters.translate(_FROM_TEXT) + "=" * (-len(characters) % 8)


def _mangled() -> CollaError:
    return CollaError(
        "invite_malformed",
        "This is not a ticket as it was sent: some of its characters are wrong.",
        "Copy it again from the message, all of it, or ask for a new one with `colla invite`.",
    )


def _truncated() -> CollaError:
    return CollaError(
        "invite_truncated",
        "The end of the ticket is missing.",
        "Copy the whole ticket from the message; it begins with 'colla1' and may be several lines long.",
    )


def _version() -> CollaError:
    return CollaError(
        "invite_version",
        "This ticket was made by another version of colla, which this one does not understand.",
        "Update colla on this computer, or ask the inviter to update and to send a new ticket.",
    )
