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
from colla.core.contract.views import ElectionKind
from colla.core.records.topic import NUMBER_MAX, log_name
from colla.model.errors import DECODE_ERRORS
from colla.model.ids import KEY, RANDOM_ID, GroupId, MemberId, NodeId, digest, is_valid_name
from colla.model.keys import SIGNATURE_BYTES, SecretKey, verify
from colla.model.memoize import memoized
from colla.model.record import TOPIC_MEMBERSHIP, Record, RecordKey, Stamp, encode_body

SUBJECT_BYTES = 16
DIGEST_BYTES = 16
NAME_CHARS_MAX = 63
REASON_CHARS_MAX = 200
HEADS_MAX = 256
"""The most causal heads that one body lists. There is normally one, and more only after a partition."""
LOGS_NAMED_MAX = 1024
PRESERVED_ADMISSIONS_MAX = 1024
"""The most preserved admissions that one body lists. At 16 bytes each, they fit in a record."""
USES_MAX = 1000

_SIGNATURE = Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)
_Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
_Digest = Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
JoinTokenKey: TypeAlias = Annotated[bytes, KEY]
"""The 32-byte public key derived from a join token's seed. It identifies the token in records."""
CausalHeads: TypeAlias = Annotated[tuple[_Digest, ...], Meta(max_length=HEADS_MAX)]
"""The record digests of the latest administrative actions that the author knew.

They define its causal past.
"""


class BootstrapBody(msgspec.Struct, frozen=True, array_like=True, tag="founding"):
    """The body of a group's first record. The group id is the digest of this body.

    `certificate` is the founder's signature over the other fields, which certifies the founder's node.

    `election` is the algorithm that elects each service's master, and `random` makes the group id unique.
    """

    group_name: _Name
    election: ElectionKind
    member: Annotated[MemberId, KEY]
    member_name: _Name
    node: Annotated[NodeId, KEY]
    node_name: _Name
    random: Annotated[bytes, RANDOM_ID]
    certificate: Annotated[bytes, _SIGNATURE]


class JoinTokenBody(msgspec.Struct, frozen=True, array_like=True, tag="ticket"):
    """The body of a record that registers a join token.

    Attributes:
        expires_s: The expiry as Unix time. Only the admitting node checks it against a clock.
        own_node: Whether the token adds a node for an existing member instead of inviting new members.
        role: The role that new members receive.
        uses: How many nodes the token admits.
        member: With `own_node`, the member who will own the node, such as one who lost all nodes. Empty means
            the inviter.
    """

    join_token: JoinTokenKey
    inviter: Annotated[MemberId, KEY]
    expires_s: float
    own_node: bool
    role: Role = Role.MEMBER
    uses: Annotated[int, Meta(ge=1, le=USES_MAX)] = 1
    member: Annotated[MemberId, Meta(max_length=32)] = MemberId(b"")
    past: CausalHeads = ()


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

    join_token: JoinTokenKey
    author: Annotated[NodeId, KEY]
    node: Annotated[NodeId, KEY]
    member: Annotated[MemberId, Meta(max_length=32)]
    member_name: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    node_name: _Name
    signature: Annotated[bytes, _SIGNATURE]
    certificate: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)]
    node_signature: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)] = b""

    @property
    def own_node(self) -> bool:
        """Whether the claim adds a node for an existing member instead of a new member."""
        return not self.member


class AdmissionBody(msgspec.Struct, frozen=True, array_like=True, tag="admitted"):
    """The body of a record that admits a node. `admitted_s` is Unix time on the admitting node's clock.

    `claim` is the node's signed join request, and `past` identifies the administrative actions that the
    admitting node knew.
    """

    claim: JoinClaim
    admitted_s: float
    past: CausalHeads = ()
    name_conflicts: tuple[bool, bool] = (False, False)
    """Whether the member name and the node name were already in use. A name in use gets a suffix."""


class TokenHolderBody(msgspec.Struct, frozen=True, array_like=True, tag="settled"):
    """The body of a record in which a join token's author confirms a node as a holder of the token.

    It resolves the race in which several nodes admit different joiners with the same token.
    """

    join_token: JoinTokenKey
    node: Annotated[NodeId, KEY]


class LogPosition(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The highest record number that the author had seen in one log. `log` is the result of `log_name`."""

    log: _Digest
    number: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]


LogPositions: TypeAlias = Annotated[tuple[LogPosition, ...], Meta(max_length=LOGS_NAMED_MAX)]
PreservedAdmissions: TypeAlias = Annotated[tuple[_Digest, ...], Meta(max_length=PRESERVED_ADMISSIONS_MAX)]
"""Record digests of the admissions that stay valid although the action invalidates their join tokens."""


class RoleChangeBody(msgspec.Struct, frozen=True, array_like=True, tag="appointed"):
    """The body of a record that changes a member's role, for all of its records after `log_positions`.

    `log_positions` says how far the author had seen the member's logs. `preserved_admissions` are the
    joins through that member that stay valid, and `past` identifies the administrative actions that the
    author knew.
    """

    member: Annotated[MemberId, KEY]
    role: Role
    log_positions: LogPositions
    preserved_admissions: PreservedAdmissions
    past: CausalHeads


class MemberRemovalBody(msgspec.Struct, frozen=True, array_like=True, tag="removed"):
    """The body of a record that permanently removes a member.

    Records that the member's nodes wrote up to `log_positions` stay valid, and later ones are invalid.

    `preserved_admissions` are the joins through that member that stay valid, and `past` identifies the
    administrative actions that the author knew. `removed_s` is Unix time.
    """

    member: Annotated[MemberId, KEY]
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]
    removed_s: float
    log_positions: LogPositions
    preserved_admissions: PreservedAdmissions
    past: CausalHeads


class NodeRemovalBody(msgspec.Struct, frozen=True, array_like=True, tag="retired"):
    """The body of a record that permanently removes one node, at the Unix time `removed_s`.

    The node's records after `log_positions`, the last that the author had seen, are invalid.
    `preserved_admissions` are the joins through that node that stay valid, and `past` identifies the
    administrative actions that the author knew.
    """

    node: Annotated[NodeId, KEY]
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX)]
    removed_s: float
    log_positions: LogPositions
    preserved_admissions: PreservedAdmissions
    past: CausalHeads


class TokenRevocationBody(msgspec.Struct, frozen=True, array_like=True, tag="revoked"):
    """The body of a record that revokes a join token of `author`. Only the listed admissions stay valid."""

    author: Annotated[NodeId, KEY]
    join_token: JoinTokenKey
    preserved_admissions: PreservedAdmissions
    past: CausalHeads


class RenameBody(msgspec.Struct, frozen=True, array_like=True, tag="renamed"):
    """The body of a record that renames a member or a node. The highest `revision` wins.

    `subject` is the id of the member (if `is_member`) or node, and `past` identifies the administrative
    actions that the author knew.
    """

    subject: Annotated[bytes, KEY]
    is_member: bool
    name: _Name
    revision: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
    past: CausalHeads


AdminAction: TypeAlias = RoleChangeBody | MemberRemovalBody | NodeRemovalBody | TokenRevocationBody
"""A change of authority.

Actions list the digests of earlier actions, so their order does not depend on clocks.
"""
MembershipBody: TypeAlias = (
    BootstrapBody | JoinTokenBody | AdmissionBody | TokenHolderBody | AdminAction | RenameBody
)
KINDS: tuple[str, ...] = (
    "founding",
    "ticket",  # pinned
    "admitted",
    "settled",
    "appointed",
    "removed",
    "retired",
    "revoked",
    "renamed",
)

_decoder: msgspec.msgpack.Decoder[MembershipBody] = msgspec.msgpack.Decoder(MembershipBody)


@memoized
def decode_body(kind: str, data: bytes) -> MembershipBody | None:
    """Decode a membership record's body. Return None if it is malformed or its kind is unknown."""
    if kind not in KINDS:
        return None
    try:
        body = _decoder.decode(data)
    except DECODE_ERRORS:
        return None
    return body if kind_of(body) == kind else None


def kind_of(body: MembershipBody) -> str:
    """Return the kind that the key of a record with this body contains."""
    return str(body.__struct_config__.tag)


def membership_key(body: MembershipBody) -> RecordKey:
    """Return the content-addressed record key for `body`."""
    return RecordKey(kind_of(body), digest(encode_body(body))[:SUBJECT_BYTES])


def validate_membership_record(record: Record) -> None:
    """Check that a record is in the membership topic and that its key contains the digest of its body.

    Raises:
        ValueError: If not. Such a record could replace a different one.
    """
    if record.log.topic != TOPIC_MEMBERSHIP:
        raise ValueError("not a membership record")
    if record.key.subject != digest(record.body)[:SUBJECT_BYTES]:
        raise ValueError("the key of a membership record must contain the digest of its body")


def group_id_of(bootstrap: bytes) -> GroupId:
    """Return the group id, which is the digest of the encoded bootstrap body."""
    return GroupId(digest(bootstrap))


# The statements that members, nodes and join tokens sign.


def sign_bootstrap(bootstrap: BootstrapBody, member: SecretKey) -> BootstrapBody:
    """Return a copy of `bootstrap` that is signed with the founding member's key."""
    return msgspec.structs.replace(bootstrap, certificate=member.sign(_bootstrap_statement(bootstrap)))


def verify_bootstrap(bootstrap: BootstrapBody) -> bool:
    """Return whether the founder's signature and the group, member and node names are valid."""
    names = (bootstrap.group_name, bootstrap.member_name, bootstrap.node_name)
    signed = verify(bootstrap.member, _bootstrap_statement(bootstrap), bootstrap.certificate)
    return signed and all(is_valid_name(name) for name in names)


def certify_node(group: GroupId, member: SecretKey, node: NodeId) -> bytes:
    """Return the signature with which `member` certifies that it owns `node` in `group`."""
    return member.sign(_certificate_statement(group, node))


def verify_certificate(group: GroupId, member: MemberId, node: NodeId, certificate: bytes) -> bool:
    """Return whether `certificate` is the signature of `member` that it owns `node` in `group`."""
    return verify(member, _certificate_statement(group, node), certificate)


def sign_claim(
    group: GroupId,
    join_token: SecretKey,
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
        join_token=join_token.public,
        author=author,
        node=node,
        member=member_id,
        member_name=member_name if member else "",
        node_name=node_name,
        signature=bytes(SIGNATURE_BYTES),
        certificate=certify_node(group, member, node) if member else b"",
    )
    return msgspec.structs.replace(claim, signature=join_token.sign(_claim_statement(group, claim)))


def add_node_signature(group: GroupId, claim: JoinClaim, node: SecretKey) -> JoinClaim:
    """Return a copy of `claim` that is also signed with the joining node's own key."""
    return msgspec.structs.replace(claim, node_signature=node.sign(_consent_statement(group, claim)))


def verify_claim(group: GroupId, claim: JoinClaim) -> bool:
    """Return whether all signatures and names in a join claim are valid."""
    names_valid = is_valid_name(claim.node_name) and (claim.own_node or is_valid_name(claim.member_name))
    if not names_valid or not verify(claim.join_token, _claim_statement(group, claim), claim.signature):
        return False
    if claim.node_signature and not verify(
        claim.node, _consent_statement(group, claim), claim.node_signature
    ):
        return False
    if claim.own_node:
        return not claim.certificate and not claim.member_name
    return verify_certificate(group, claim.member, claim.node, claim.certificate)


def _bootstrap_statement(bootstrap: BootstrapBody) -> bytes:
    unsigned = msgspec.structs.replace(bootstrap, certificate=bytes(SIGNATURE_BYTES))
    return b"colla founding 1" + encode_body(unsigned)


def _certificate_statement(group: GroupId, node: NodeId) -> bytes:
    return b"colla certificate 1" + group + node


def _consent_statement(group: GroupId, claim: JoinClaim) -> bytes:
    return b"colla consent 1" + group + claim.join_token + claim.signature


def _claim_statement(group: GroupId, claim: JoinClaim) -> bytes:
    fields = (claim.author, claim.node, claim.member, claim.member_name, claim.node_name, claim.certificate)
    return b"colla join 1" + group + msgspec.msgpack.encode(fields)


@dataclass(frozen=True, slots=True)
class MembershipFact:
    """A membership record with its decoded body, whose inner signatures are verified.

    `log` is its log's name.
    """

    record: Record
    body: MembershipBody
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
    def past(self) -> CausalHeads:
        """The digests of the latest administrative actions that the author knew."""
        return () if isinstance(self.body, BootstrapBody | TokenHolderBody) else self.body.past

    @property
    def is_admin_action(self) -> bool:
        """Whether the fact is a role change, a removal or a token revocation."""
        return isinstance(
            self.body, RoleChangeBody | MemberRemovalBody | NodeRemovalBody | TokenRevocationBody
        )

    @property
    def sort_key(self) -> tuple[Stamp, bytes, int, bytes]:
        """A total order in which most facts follow their dependencies. It does not decide validity."""
        return (self.record.stamp, self.log, self.number, self.record.digest)


def parse_fact(group: GroupId, record: Record) -> MembershipFact | None:
    """Decode a membership record and verify the signatures in its body.

    Return None if it is invalid or unknown.
    """
    body = decode_body(record.key.kind, record.body)
    match body:
        case None:
            return None
        case BootstrapBody() if digest(record.body) != group or record.log.node != body.node:
            return None
        case BootstrapBody() if not verify_bootstrap(body):
            return None
        case AdmissionBody(claim=claim) if not verify_claim(group, claim):
            return None
        case RenameBody(name=name) if not is_valid_name(name):
            return None
        case _:
            return MembershipFact(record, body, log_name(record.log))


def sort_facts(facts: Iterable[MembershipFact]) -> tuple[MembershipFact, ...]:
    """Return the facts without duplicates, ordered by `sort_key`."""
    return tuple(
        sorted({fact.record.digest: fact for fact in facts}.values(), key=lambda fact: fact.sort_key)
    )


def token_covers_admission(join_token: JoinTokenBody, admitted: AdmissionBody) -> bool:
    """Return whether the token is of the type that the admission claims and had not expired at that time."""
    same_sort = join_token.own_node == admitted.claim.own_node
    return same_sort and admitted.admitted_s <= join_token.expires_s


def required_inviter_role(join_token: JoinTokenBody) -> Role:
    """Return the lowest role that a member needs to create this join token."""
    if join_token.own_node:
        own = join_token.member in (b"", join_token.inviter)
        return Role.GUEST if own else Role.ADMINISTRATOR
    return max(Role.MEMBER, join_token.role, key=lambda role: role.rank)


ActionSet: TypeAlias = int
"""A bit set of administrative actions. Bit i stands for the fact at index i of the sorted facts."""


class CausalGraph:
    """The hash DAG of administrative actions, which gives the causal past of each fact.

    Each fact lists the digests of the latest actions that its author knew. Digests cannot form cycles, so the
    graph is acyclic even with malicious authors. A listed action that has not arrived yet is skipped.
    """

    def __init__(self, facts: Sequence[MembershipFact]) -> None:
        self._indexes = {
            fact.record.digest: index for index, fact in enumerate(facts) if fact.is_admin_action
        }
        self._facts = facts
        self._known: list[ActionSet | None] = [None] * len(facts)
        for index in range(len(facts)):
            self._compute_past(index)

    def past_of(self, index: int) -> ActionSet:
        """Return the administrative actions that the author of record `index` knew, as a bit set
        of indexes.
        """
        known = self._known[index]
        assert known is not None
        return known

    def closure(self, heads: Sequence[bytes]) -> ActionSet:
        """Return the actions with the digests `heads` and all actions before them, as a bit set
        of indexes.
        """
        known: ActionSet = 0
        for index in [self._indexes[one] for one in heads if one in self._indexes]:
            known |= self.past_of(index) | 1 << index
        return known

    def heads(self) -> tuple[bytes, ...]:
        """Return the sorted digests of the actions that are in no other action's past."""
        covered: ActionSet = 0
        for index in self._indexes.values():
            covered |= self.past_of(index)
        return tuple(sorted(one for one, index in self._indexes.items() if not covered >> index & 1))

    def _compute_past(self, start: int) -> None:
        # The depth-first search is iterative because a chain of actions may exceed Python's recursion limit.
        stack = [start]
        while stack:
            index = stack[-1]
            if self._known[index] is not None:
                stack.pop()
                continue
            parents = [self._indexes[one] for one in self._facts[index].past if one in self._indexes]
            unresolved = [one for one in parents if self._known[one] is None]
            if unresolved:
                stack += unresolved
                continue
            known: ActionSet = 0
            for one in parents:
                known |= self.past_of(one) | 1 << one
            self._known[index] = known
            stack.pop()


def iter_indexes(actions: ActionSet) -> Iterator[int]:
    """Yield the indexes of the set bits of `actions` in ascending order."""
    while actions:
        lowest = actions & -actions
        yield lowest.bit_length() - 1
        actions ^= lowest
