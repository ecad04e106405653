"""Membership records ("facts"): their bodies, their inner signatures, and their causal order.

Facts are immutable and content-addressed. A record's key contains the digest of its body, so no author can
replace a record that others depend on. The record set enforces this with `validate_membership_record` before
it merges. Kinds that this version does not know follow the same rule, and are stored, forwarded and ignored.
`resolution` decides which facts are valid.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from colla.core.contract.roles import Role
from colla.core.contract.views import Election
from colla.core.records.topic import NUMBER_MAX, log_name
from colla.model.errors import UNDECODABLE
from colla.model.ids import KEY, RANDOM_ID, GroupId, MemberId, NodeId, digest, is_name
from colla.model.keys import SIGNATURE_BYTES, SecretKey, verify
from colla.model.record import TOPIC_MEMBERSHIP, Key, Record, Stamp, encode_body
from colla.model.sharing import shared

SUBJECT_BYTES = 16
DIGEST_BYTES = 16
NAME_CHARS_MAX = 63
REASON_CHARS_MAX = 200
HEADS_MAX = 256
"""The most causal heads that one body lists. There is normally one, and more only after a partition."""
LOGS_NAMED_MAX = 1024
KEPT_MAX = 1024
"""The most preserved admissions that one body lists. At 16 bytes each, they fit in a record."""
USES_MAX = 1000

_SIGNATURE = Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)
_Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
_Digest = Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
TicketKey: TypeAlias = Annotated[bytes, KEY]
"""The 32-byte public key derived from a join token's seed. It identifies the token in records."""
Heads: TypeAlias = Annotated[tuple[_Digest, ...], Meta(max_length=HEADS_MAX)]
"""The record digests of the latest administrative actions that the author knew.

They define its causal past.
"""


class Founding(msgspec.Struct, frozen=True, array_like=True, tag="founding"):
    """The body of a group's first record. The group id is the digest of this body.

    `certificate` is the founder's signature over the other fields, which certifies the founder's node.
    """

    group_name: _Name
    election: Election
    member: Annotated[MemberId, KEY]
    member_name: _Name
    node: Annotated[NodeId, KEY]
    node_name: _Name
    random: Annotated[bytes, RANDOM_ID]
    certificate: Annotated[bytes, _SIGNATURE]


class Ticket(msgspec.Struct, frozen=True, array_like=True, tag="ticket"):
    """The body of a record that registers a join token.

    Attributes:
        expires_s: The expiry as Unix time. Only the admitting node checks it against a clock.
        own_node: Whether the token adds a node for an existing member instead of inviting new members.
        role: The role that new members receive.
        uses: How many nodes the token admits.
        member: With `own_node`, the member who will own the node, such as one who lost all nodes. Empty means
            the inviter.
    """

    ticket: TicketKey
    inviter: Annotated[MemberId, KEY]
    expires_s: float
    own_computer: bool
    role: Role = Role.MEMBER
    uses: Annotated[int, Meta(ge=1, le=USES_MAX)] = 1
    member: Annotated[MemberId, Meta(max_length=32)] = MemberId(b"")
    past: Heads = ()


class JoinClaim(msgspec.Struct, frozen=True, array_like=True):
    """The signed statement with which a node asks to join. Its admission record contains it verbatim.

    If the token adds a node for an existing member, `member`, `member_name` and `certificate` are empty.

    Attributes:
        author: The node that created the join token.
        signature: The join token's signature over the claim.
        certificate: The member's signature over the group id and the node id.
        node_signature: The joining node's signature, which stops a member from claiming another member's
            node. Claims from earlier versions lack it.
    """

    ticket: TicketKey
    author: Annotated[NodeId, KEY]
    node: Annotated[NodeId, KEY]
    member: Annotated[MemberId, Meta(max_length=32)]
    member_name: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    node_name: _Name
    signature: Annotated[bytes, _SIGNATURE]
    certificate: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)]
    consent: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)] = b""

    @property
    def own_computer(self) -> bool:
        """Whether the claim adds a node for an existing member instead of a new member."""
        return not self.member


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag="admitted"):
    """The body of a record that admits a node. `admitted_s` is Unix time on the admitting node's clock."""

    claim: JoinClaim
    admitted_s: float
    past: Heads = ()
    namesakes: tuple[bool, bool] = (False, False)
    """Whether the member name and the node name were already in use. A name in use gets a suffix."""


class Settled(msgspec.Struct, frozen=True, array_like=True, tag="settled"):
    """The body of a record in which a join token's author confirms a node as a holder of the token.

    It resolves the race in which several nodes admit different joiners with the same token.
    """

    ticket: TicketKey
    node: Annotated[NodeId, KEY]


class Through(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The highest record number that the author had seen in one log. `log` is the result of `log_name`."""

    log: _Digest
    number: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]


Places: TypeAlias = Annotated[tuple[Through, ...], Meta(max_length=LOGS_NAMED_MAX)]
Kept: TypeAlias = Annotated[tuple[_Digest, ...], Meta(max_length=KEPT_MAX)]
"""Record digests of the admissions that stay valid although the action invalidates their join tokens."""


class Appointed(msgspec.Struct, frozen=True, array_like=True, tag="appointed"):
    """The body of a record that changes a member's role, for all of its records after `log_positions`."""

    member: Annotated[MemberId, KEY]
    role: Role
    through: Places
    kept: Kept
    past: Heads


class Removed(msgspec.Struct, frozen=True, array_like=True, tag="removed"):
    """The body of a record that permanently removes a member.

    Records that the member's nodes wrote up to `log_positions` stay valid, and later ones are invalid.
    """

    member: Annotated[MemberId, KEY]
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]
    removed_s: float
    through: Places
    kept: Kept
    past: Heads


class Retired(msgspec.Struct, frozen=True, array_like=True, tag="retired"):
    """The body of a record that permanently removes one node.

    Its records after `log_positions` are invalid.
    """

    node: Annotated[NodeId, KEY]
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]
    retired_s: float
    through: Places
    kept: Kept
    past: Heads


class Revoked(msgspec.Struct, frozen=True, array_like=True, tag="revoked"):
    """The body of a record that revokes a join token of `author`. Only the listed admissions stay valid."""

    author: Annotated[NodeId, KEY]
    ticket: TicketKey
    kept: Kept
    past: Heads


class Renamed(msgspec.Struct, frozen=True, array_like=True, tag="renamed"):
    """The body of a record that renames a member or a node. The highest `revision` wins."""

    subject: Annotated[bytes, KEY]
    is_member: bool
    name: _Name
    revision: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
    past: Heads


Act: TypeAlias = Appointed | Removed | Retired | Revoked
"""A change of authority.

Actions list the digests of earlier actions, so their order does not depend on clocks.
"""
Body: TypeAlias = Founding | Ticket | Admitted | Settled | Act | Renamed
KINDS: tuple[str, ...] = (
    "founding",
    "ticket",
    "admitted",
    "settled",
    "appointed",
    "removed",
    "retired",
    "revoked",
    "renamed",
)

_decoder: msgspec.msgpack.Decoder[Body] = msgspec.msgpack.Decoder(Body)


@shared
def decode_body(kind: str, data: bytes) -> Body | None:
    """Decode a membership record's body. Return None if it is malformed or its kind is unknown."""
    if kind not in KINDS:
        return None
    try:
        body = _decoder.decode(data)
    except UNDECODABLE:
        return None
    return body if kind_of(body) == kind else None


def kind_of(body: Body) -> str:
    """Return the kind that the key of a record with this body contains."""
    return str(body.__struct_config__.tag)


def key_of(body: Body) -> Key:
    """Return the content-addressed record key for `body`."""
    return Key(kind_of(body), digest(encode_body(body))[:SUBJECT_BYTES])


def check_record(record: Record) -> None:
    """Check that a record is in the membership topic and that its key contains the digest of its body.

    Raises:
        ValueError: If not. Such a record could replace a different one.
    """
    if record.log.topic != TOPIC_MEMBERSHIP:
        raise ValueError("not a membership record")
    if record.key.subject != digest(record.body)[:SUBJECT_BYTES]:
        raise ValueError("the key of a membership record must name the digest of its body")


def group_id_of(founding: bytes) -> GroupId:
    """Return the group id, which is the digest of the encoded bootstrap body."""
    return GroupId(digest(founding))


# The statements that members, nodes and join tokens sign.


def sign_founding(founding: Founding, member: SecretKey) -> Founding:
    """Return a copy of `bootstrap` that is signed with the founding member's key."""
    return msgspec.structs.replace(founding, certificate=member.sign(_founding_statement(founding)))


def founding_holds(founding: Founding) -> bool:
    """Return whether the founder's signature and the group, member and node names are valid."""
    names = (founding.group_name, founding.member_name, founding.node_name)
    signed = verify(founding.member, _founding_statement(founding), founding.certificate)
    return signed and all(is_name(name) for name in names)


def certify(group: GroupId, member: SecretKey, node: NodeId) -> bytes:
    """Return the signature with which `member` certifies that it owns `node` in `group`."""
    return member.sign(_certificate_statement(group, node))


def certificate_holds(group: GroupId, member: MemberId, node: NodeId, certificate: bytes) -> bool:
    """Return whether `certificate` is the signature of `member` that it owns `node` in `group`."""
    return verify(member, _certificate_statement(group, node), certificate)


def sign_claim(
    group: GroupId,
    ticket: SecretKey,
    author: NodeId,
    node: NodeId,
    node_name: str,
    member: SecretKey | None,
    member_name: str,
) -> JoinClaim:
    """Build a joining node's claim and sign it with the join token's key.

    Args:
        author: The node that created the join token.
        member: The new member's key, or None if the token adds a node for an existing member.
    """
    member_id = MemberId(member.public) if member else MemberId(b"")
    claim = JoinClaim(
        ticket=ticket.public,
        author=author,
        node=node,
        member=member_id,
        member_name=member_name if member else "",
        node_name=node_name,
        signature=bytes(SIGNATURE_BYTES),
        certificate=certify(group, member, node) if member else b"",
    )
    return msgspec.structs.replace(claim, signature=ticket.sign(_claim_statement(group, claim)))


def consent(group: GroupId, claim: JoinClaim, node: SecretKey) -> JoinClaim:
    """Return a copy of `claim` that is also signed with the joining node's own key."""
    return msgspec.structs.replace(claim, consent=node.sign(_consent_statement(group, claim)))


def claim_holds(group: GroupId, claim: JoinClaim) -> bool:
    """Return whether all signatures and names in a join claim are valid."""
    names_hold = is_name(claim.node_name) and (claim.own_computer or is_name(claim.member_name))
    if not names_hold or not verify(claim.ticket, _claim_statement(group, claim), claim.signature):
        return False
    if claim.consent and not verify(claim.node, _consent_statement(group, claim), claim.consent):
        return False
    if claim.own_computer:
        return not claim.certificate and not claim.member_name
    return certificate_holds(group, claim.member, claim.node, claim.certificate)


def _founding_statement(founding: Founding) -> bytes:
    unsigned = msgspec.structs.replace(founding, certificate=bytes(SIGNATURE_BYTES))
    return b"colla founding 1" + encode_body(unsigned)


def _certificate_statement(group: GroupId, node: NodeId) -> bytes:
    return b"colla certificate 1" + group + node


def _consent_statement(group: GroupId, claim: JoinClaim) -> bytes:
    return b"colla consent 1" + group + claim.ticket + claim.signature


def _claim_statement(group: GroupId, claim: JoinClaim) -> bytes:
    fields = (claim.author, claim.node, claim.member, claim.member_name, claim.node_name, claim.certificate)
    return b"colla join 1" + group + msgspec.msgpack.encode(fields)


@dataclass(frozen=True, slots=True)
class Fact:
    """A membership record with its decoded body, whose inner signatures are verified.

    `log` is its log's name.
    """

    record: Record
    body: Body
    log: bytes

    @property
    def author(self) -> NodeId:
        """The node that wrote the record."""
        return self.record.log.node

    @property
    def number(self) -> int:
        """The record's sequence number in its log."""
        return self.record.number

    @property
    def past(self) -> Heads:
        """The digests of the latest administrative actions that the author knew."""
        return () if isinstance(self.body, Founding | Settled) else self.body.past

    @property
    def is_act(self) -> bool:
        """Whether the fact is a role change, a removal or a token revocation."""
        return isinstance(self.body, Appointed | Removed | Retired | Revoked)

    @property
    def order(self) -> tuple[Stamp, bytes, int, bytes]:
        """A total order in which most facts follow their dependencies. It does not decide validity."""
        return (self.record.stamp, self.log, self.number, self.record.digest)


def read_fact(group: GroupId, record: Record) -> Fact | None:
    """Decode a membership record and verify the signatures in its body.

    Return None if it is invalid or unknown.
    """
    body = decode_body(record.key.kind, record.body)
    match body:
        case None:
            return None
        case Founding() if digest(record.body) != group or record.log.node != body.node:
            return None
        case Founding() if not founding_holds(body):
            return None
        case Admitted(claim=claim) if not claim_holds(group, claim):
            return None
        case Renamed(name=name) if not is_name(name):
            return None
        case _:
            return Fact(record, body, log_name(record.log))


def in_order(facts: Iterable[Fact]) -> tuple[Fact, ...]:
    """Return the facts without duplicates, ordered by `sort_key`."""
    return tuple(sorted({fact.record.digest: fact for fact in facts}.values(), key=lambda fact: fact.order))


def covers(ticket: Ticket, admitted: Admitted) -> bool:
    """Return whether the token is of the type that the admission claims and had not expired at that time."""
    same_sort = ticket.own_computer == admitted.claim.own_computer
    return same_sort and admitted.admitted_s <= ticket.expires_s


def role_to_invite(ticket: Ticket) -> Role:
    """Return the lowest role that a member needs to create this join token."""
    if ticket.own_computer:
        own = ticket.member in (b"", ticket.inviter)
        return Role.GUEST if own else Role.ADMINISTRATOR
    return max(Role.MEMBER, ticket.role, key=lambda role: role.rank)


ActSet: TypeAlias = int
"""A bit set of administrative actions. Bit i stands for the fact at index i of the sorted facts."""


class Lineage:
    """The hash DAG of administrative actions, which gives the causal past of each fact.

    Each fact lists the digests of the latest actions that its author knew. Digests cannot form cycles, so the
    graph is acyclic even with malicious authors. A listed action that has not arrived yet is skipped.
    """

    def __init__(self, facts: Sequence[Fact]) -> None:
        self._places = {fact.record.digest: place for place, fact in enumerate(facts) if fact.is_act}
        self._facts = facts
        self._known: list[ActSet | None] = [None] * len(facts)
        for place in range(len(facts)):
            self._trace(place)

    def known_to(self, place: int) -> ActSet:
        """Return the administrative actions in the causal past of the fact at `index`."""
        known = self._known[place]
        assert known is not None
        return known

    def up_to(self, heads: Sequence[bytes]) -> ActSet:
        """Return the actions with the record digests `heads`, together with their causal past."""
        known: ActSet = 0
        for place in [self._places[one] for one in heads if one in self._places]:
            known |= self.known_to(place) | 1 << place
        return known

    def heads(self) -> tuple[bytes, ...]:
        """Return the sorted digests of the actions that are in no other action's past."""
        covered: ActSet = 0
        for place in self._places.values():
            covered |= self.known_to(place)
        return tuple(sorted(one for one, place in self._places.items() if not covered >> place & 1))

    def _trace(self, start: int) -> None:
        # The depth-first search is iterative because a chain of actions may exceed Python's recursion limit.
        stack = [start]
        while stack:
            place = stack[-1]
            if self._known[place] is not None:
                stack.pop()
                continue
            named = [self._places[one] for one in self._facts[place].past if one in self._places]
            open_ones = [one for one in named if self._known[one] is None]
            if open_ones:
                stack += open_ones
                continue
            known: ActSet = 0
            for one in named:
                known |= self.known_to(one) | 1 << one
            self._known[place] = known
            stack.pop()


def members_of(acts: ActSet) -> Iterator[int]:
    """Yield the indexes of the set bits of `actions` in ascending order."""
    while acts:
        lowest = acts & -acts
        yield lowest.bit_length() - 1
        acts ^= lowest
