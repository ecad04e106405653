"""Access tokens, with which a phone or a visitor without a node uses services on a member's behalf.

A token is a key pair derived from a password. A record publishes its public key, its scope and its expiry;
the password is stored nowhere. See decision 0043.

Invariants:
- A token is valid while the issuing node belongs to the group, until it expires by the verifier's clock or
  its issuer or an administrator revokes it.
- Only someone who knows the password can write the record that issues a token. A token that two nodes issue
  is invalid.
- The proof that a gateway sends to a serving node is valid only for that gateway and service, and reveals
  nothing about the password.
"""

from __future__ import annotations

from base64 import b32encode
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import QuotaConfig
from colla.core.contract.events import Change
from colla.core.contract.hearing import hears
from colla.core.contract.roles import Right
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.members.membership import Membership
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.core.records.topic import Quota
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY_BYTES, GroupId, MemberId, NodeId, ServiceId, digest
from colla.model.keys import SecretKey, verify
from colla.model.record import TOPIC_PASSES, Key, Record, encode_body

KIND_GIVEN, KIND_REVOKED = "given", "revoked"
NAME_CHARS_MAX = 64
SERVICES_MAX = 32
BODY_BYTES_MAX = 2048
LASTS_S_MAX = 366 * 24 * 3600
EXPIRES_S_MAX = 10**11
"""An upper limit for Unix time that every date library can represent."""
PASSWORD_LETTERS = 20
"""Base32 characters, which make 100 bits. Every member can test guesses offline."""
PROOFS_KEPT = 256

Fate = Literal["valid", "expired", "revoked", "void"]


class Given(msgspec.Struct, frozen=True):
    """The body of the record that issues an access token. The record's subject is the token's public key.

    Empty `services` means all services. `proof` is the token's signature over `issuer_statement`.
    """

    name: Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
    services: Annotated[tuple[ServiceId, ...], Meta(max_length=SERVICES_MAX)]
    expires_s: Annotated[int, Meta(ge=0, le=EXPIRES_S_MAX)]
    proof: bytes


class Pass(msgspec.Struct, frozen=True):
    """An access token and its state at one point in time."""

    id: bytes
    given: Given
    member: MemberId
    fate: Fate
    record: Record
    revocation: Record | None

    def opens(self, service: ServiceId) -> bool:
        """Return whether the token is valid and grants access to `service`."""
        return self.fate == "valid" and (not self.given.services or service in self.given.services)


class GivePass(Change, frozen=True):
    """Request to issue an access token for `key`.

    The response is the number of nodes that store the record.
    """

    writes: ClassVar[str] = TOPIC_PASSES
    key: SecretKey
    name: str
    services: tuple[ServiceId, ...]
    lasts_s: float


class RevokePass(Change, frozen=True):
    """Request to revoke an access token. The response is the number of nodes that store the revocation."""

    writes: ClassVar[str] = TOPIC_PASSES
    id: bytes


def password_of(randomness: bytes) -> str:
    """Return a password that is easy to type on a phone, made from at least 13 random bytes."""
    letters = b32encode(randomness).decode().lower()
    return "-".join(letters[at : at + 4] for at in range(0, PASSWORD_LETTERS, 4))


def key_of(group: GroupId, password: str) -> SecretKey:
    """Derive an access token's key from its password.

    Case, hyphens and spaces are ignored. The digits 0 and 1 are read as "o" and "l".
    """
    letters = password.lower().translate(str.maketrans("01", "ol", "- "))
    return SecretKey(digest(b"colla pass 1" + group + letters.encode(errors="replace")))


def consent(giver: NodeId) -> bytes:
    """Return the bytes that an access token's key signs to bind the token to the issuing node."""
    return b"colla pass given 1" + giver


def showing(key: SecretKey, gateway: NodeId, service: ServiceId) -> bytes:
    """Return a proof for the serving node that a client presented the token to `gateway` for `service`."""
    return key.public + key.sign(_shown(gateway, service))


def _shown(gateway: NodeId, service: ServiceId) -> bytes:
    return b"colla pass shown 1" + gateway + service


_decode = msgspec.msgpack.Decoder(Given).decode
_verify_once = lru_cache(PROOFS_KEPT)(verify)


def register_passes(book: RecordBook, quotas: QuotaConfig) -> None:
    """Register the topic of access tokens, with its validator and quota, in the record set."""
    quota = Quota(
        subjects_max=quotas.passes, subject_records_max=quotas.subject_records, body_bytes_max=BODY_BYTES_MAX
    )
    book.register(TOPIC_PASSES, _check, quota=quota)


def _check(record: Record) -> None:
    if record.key.kind != KIND_GIVEN:
        return
    try:
        given = _decode(record.body)
    except UNDECODABLE as error:
        raise ValueError(f"malformed pass: {error}") from None
    if not given.name.isprintable() or not verify(record.key.subject, consent(record.log.node), given.proof):
        raise ValueError("the pass has an unreadable name, or is not its author's")


class Passes:
    """Issues, revokes, lists and verifies the group's access tokens."""

    def __init__(self, setting: Setting, membership: Membership, writes: Writes) -> None:
        self._setting = setting
        self._records = setting.records
        self._membership = membership
        self._writes = writes

    def every(self, now: Instant) -> list[Pass]:
        """Return all access tokens, including expired and revoked ones, oldest first."""
        keys = self._records.keys(TOPIC_PASSES, KIND_GIVEN)
        found = [one for key in keys for one in self._with_id(key.subject, now)]
        return sorted(found, key=lambda one: one.record.stamp)

    def valid(self, pass_id: bytes, now: Instant) -> Pass | None:
        """Return the access token whose public key is `token_id`, or None if there is no valid one."""
        return next((one for one in self._with_id(pass_id, now) if one.fate == "valid"), None)

    def shown(self, shown: bytes, gateway: NodeId, service: ServiceId, now: Instant) -> Pass | None:
        """Verify a proof from `make_gateway_proof`, and return its token if that grants access to
        `service`.
        """
        found = self.valid(shown[:KEY_BYTES], now)
        if found is None or not found.opens(service):
            return None
        return found if _verify_once(found.id, _shown(gateway, service), shown[KEY_BYTES:]) else None

    def _with_id(self, pass_id: bytes, now: Instant) -> list[Pass]:
        """Return one token for each node that claims to have issued this key."""
        records = {
            one.log.node: one for one in self._records.versions(TOPIC_PASSES, Key(KIND_GIVEN, pass_id))
        }
        revocations = self._records.versions(TOPIC_PASSES, Key(KIND_REVOKED, pass_id))
        found = []
        for node, record in records.items():
            writer = self._membership.writer(record)
            if writer is None:
                continue
            given = _decode(record.body)
            revocation = next((one for one in revocations if self._revokes(one, writer.member)), None)
            fate: Fate = "valid" if now.wall_s < given.expires_s else "expired"
            if revocation is not None:
                fate = "revoked"
            elif len(records) > 1 or self._membership.owner_of(node) != writer.member:
                fate = "void"
            found.append(Pass(pass_id, given, writer.member, fate, record, revocation))
        return found

    def _revokes(self, record: Record, giver: MemberId) -> bool:
        # Any current or former node of the issuer counts, so that removing that node cannot revive the token.
        writer = self._membership.writer(record)
        administers = writer is not None and writer.role.may(Right.ADMINISTER)
        return administers or record.log.node in self._membership.nodes_of(giver)

    @hears(GivePass)
    def give(self, request_id: int, request: GivePass, now: Instant) -> None:
        """Write the record that issues an access token.

        Raises:
            CollaError: `bad_pass` for an invalid name, lifetime or service list, or `not_a_member`.
        """
        self._setting.member()
        name = request.name.strip()
        if not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable():
            hint = f"Say whom it is for in 1 to {NAME_CHARS_MAX} characters."
            raise CollaError("bad_token", "That is no name for a pass.", hint)
        if not 1 <= request.lasts_s <= LASTS_S_MAX:
            raise CollaError(
                "bad_token", "A pass lasts from a second to a year.", "Choose a time within that."
            )
        if len(request.services) > SERVICES_MAX:
            raise CollaError(
                "bad_token", f"A pass names {SERVICES_MAX} services at most.", "Give one for all."
            )
        proof = request.key.sign(consent(self._setting.me))
        body = encode_body(Given(name, request.services, int(now.wall_s + request.lasts_s), proof))
        self._writes.answer(request_id, TOPIC_PASSES, [(Key(KIND_GIVEN, request.key.public), body)], int, now)

    @hears(RevokePass)
    def revoke(self, request_id: int, request: RevokePass, now: Instant) -> None:
        """Write the record that revokes an access token.

        Raises:
            CollaError: `not_allowed` unless the member is the issuer or an administrator, or `not_a_member`.
        """
        member, role = self._setting.member(), self._membership.role_of(self._setting.me)
        administers = role is not None and role.may(Right.ADMINISTER)
        if not any(administers or one.member == member for one in self._with_id(request.id, now)):
            raise CollaError(
                "not_allowed", "That is no pass of yours.", "Ask who gave it, or an administrator."
            )
        self._writes.answer(request_id, TOPIC_PASSES, [(Key(KIND_REVOKED, request.id), b"")], int, now)
