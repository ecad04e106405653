"""Access tokens, with which a phone or a visitor without a node uses services on a member's behalf.

A token has two passwords, and a key pair is derived from each. The *HTTPS password* works at the group's
domains. The *LAN password* is a hash of it, and works only at LAN gateways, where anyone may overhear it. Its
key identifies the token. A record publishes both public keys, the scope and the expiry. The passwords are
stored nowhere. See decision 0167.

Without a chosen lifetime, a token has a sliding expiration: each gateway records when it last saw the token,
so the issuer's nodes need not be online. A renewal restarts the lifetime and keeps the passwords.

Invariants:
- A token is valid until it expires by the verifier's clock, or its issuer or an administrator revokes it.
- Removing the node that issued or last renewed it, without retiring that, suspends it until a later renewal.
- The issuer is warned before a token expires, and while it is suspended.
- A gateway stores one record of use per token, and replaces it at most once in `USE_INTERVAL_S`.
- Only someone who knows a password can write the record that issues a token. A token that two nodes issue is
  invalid.
- The LAN password reveals nothing about the HTTPS password or its key.
- The proof that a gateway sends to a serving node is valid only for that gateway and service, and reveals
  nothing about the password.
"""

from __future__ import annotations

from base64 import b32encode
from collections import Counter
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

import msgspec
from msgspec import Meta

from colla.core.contract.config import QuotaConfig
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.events import CoreEvent, WriteRequest
from colla.core.contract.roles import Permission
from colla.core.contract.time import Instant
from colla.core.members.membership import Membership
from colla.core.records.gossip import RecordWriter
from colla.core.records.record_set import RecordSet
from colla.core.records.topic import RecordQuota, undominated
from colla.core.services.state_causes import format_period
from colla.model import finding_kinds as kinds
from colla.model.compatibility import too_new_error
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.findings import AlertFinding, Fix, Subject
from colla.model.ids import KEY_BYTES, GroupId, MemberId, NodeId, ServiceId, digest
from colla.model.keys import SecretKey, verify
from colla.model.record import TOPIC_ACCESS_TOKENS, Record, RecordKey, encode_body
from colla.model.service import ALL_MEMBERS, Service

KIND_ISSUED = "issued"
KIND_REVOKED = "revoked"
KIND_RENEWED = "renewed"
KIND_USED = "used"
NAME_CHARS_MAX = 64
SERVICES_MAX = 32
BODY_BYTES_MAX = 2048
LIFETIME_S_MAX = 366 * 24 * 3600
IDLE_LIFETIME_S = 90 * 24 * 3600
"""How long after its last use a token without a chosen lifetime expires."""
USE_INTERVAL_S = 3600
NOTICE_S_MAX = 14 * 24 * 3600
NOTICE_SHARE = 0.25
"""The issuer is warned during this last share of a token's lifetime, but for at most `NOTICE_S_MAX`."""
WARNINGS_PER_MEMBER_MAX = 16
EXPIRES_S_MAX = 10**11
"""An upper limit for Unix time that every date library can represent."""
PASSWORD_CHARS = 20
"""Base32 characters, which make 100 bits. Every member can test guesses offline."""
PROOF_CACHE_SIZE = 256

AccessTokenState = Literal["valid", "expired", "revoked", "suspended", "void", "too_new"]
UnixSeconds = Annotated[int, Meta(ge=0, le=EXPIRES_S_MAX)]


class AccessTokenBody(msgspec.Struct, frozen=True):
    """The body of the record that issues an access token, a password for a device without colla.

    Attributes:
        name: Who or what the token is for.
        services: The services that it grants access to. Empty means all, but see `AccessToken.leaves_out`.
        expires_s: The expiry as Unix time, unless a renewal or a use puts it off.
        proof: A signature over the issuing node's id with the key derived from the password. It shows that
            the issuer knew the password.
        personal: Whether it is for the issuer's own device, so that single sign-on presents it as the issuer.
        operator_domain: The domain at which it may make changes in the dashboard as the issuer, or "".
        dashboard: Whether it opens the read-only dashboard. An `operator_domain` implies that.
        https_key: The public key derived from the HTTPS password. If empty, the token works only on a LAN.
        sliding: Whether it stays valid for `IDLE_LIFETIME_S` after each use.
        https_only: Whether its LAN password is refused outside a VPN. It is False if the issuer has asked for
            an unencrypted token, and None if colla 0.2 issued it. An older node may ignore this, because the
            holder got that password only for a VPN, and no gateway accepts the other one over HTTP.
    """

    name: Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
    services: Annotated[tuple[ServiceId, ...], Meta(max_length=SERVICES_MAX)]
    expires_s: UnixSeconds
    proof: bytes
    personal: bool = False
    operator_domain: str = ""
    dashboard: bool = False
    https_key: bytes = b""
    sliding: bool = False
    https_only: bool | None = None


class TokenRenewalBody(msgspec.Struct, frozen=True):
    """The body of a `renewed` record.

    Attributes:
        issued: The digest of the record that issued the token, so that a stolen node cannot widen its scope.
        after_removal: Whether the issuer knew that the node that issued the token had been removed.
    """

    issued: bytes
    expires_s: UnixSeconds
    after_removal: bool = False


def _list_vouching_nodes(issued: Record, renewal: Record | None) -> tuple[NodeId, ...]:
    if renewal is None:
        return (issued.log.node,)
    if _decode_renewal(renewal.body).after_removal:
        return (renewal.log.node,)
    return (issued.log.node, renewal.log.node)


class TokenUseBody(msgspec.Struct, frozen=True):
    """The body of a `used` record: when its author's gateway last accepted the token."""

    used_s: UnixSeconds


class AccessToken(msgspec.Struct, frozen=True):
    """An access token (a password with which a device without colla uses services) and its current state.

    Attributes:
        id: The public key derived from the LAN password.
        grant: The token's name, its services and its expiry.
        member: The member who issued it.
        state: A token is `suspended` if one of its `nodes` has left the group without being retired. It is
            `void` if its member has left, or if two nodes issued it. It is `too_new` if only a newer colla
            can verify it.
        record: The record that issued it.
        revocation: The record that revoked it, or None.
        renewal: The record that last renewed it, or None.
        expires_s: When it expires unless it is renewed or used again, as Unix time.
        used_s: When a gateway last recorded its use, as Unix time, or 0.
    """

    id: bytes
    grant: AccessTokenBody
    member: MemberId
    state: AccessTokenState
    record: Record
    revocation: Record | None
    renewal: Record | None
    expires_s: int
    used_s: int

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The nodes whose removal suspends it."""
        return _list_vouching_nodes(self.record, self.renewal)

    @property
    def lifetime_s(self) -> int:
        """The lifetime with which it was issued."""
        return min(max(self.grant.expires_s - self.record.stamp.wall_ms // 1000, 1), LIFETIME_S_MAX)

    @property
    def opens_dashboard(self) -> bool:
        """Whether its issuer let it open the dashboard, which shows all services."""
        grant = self.grant
        return grant.personal and not grant.services and (grant.dashboard or bool(grant.operator_domain))

    def allows(self, service: ServiceId) -> bool:
        """Return whether the token is valid, and lists `service` or no service at all."""
        return self.state == "valid" and (not self.grant.services or service in self.grant.services)

    def leaves_out(self, service: Service) -> bool:
        """Return whether `service` has a restricted audience now, and the issuer has not included it.

        The issuer includes it by listing it, or by letting the token open the dashboard.
        """
        is_restricted = ALL_MEMBERS not in (service.specification.audience or (ALL_MEMBERS,))
        return is_restricted and service.id not in self.grant.services and not self.opens_dashboard


class CreateAccessToken(WriteRequest, frozen=True):
    """Request to issue an access token, a password with which a device without colla uses services.

    The response is the number of nodes that store the token's record.

    Attributes:
        key: The private key derived from the LAN password. Only its public half is stored.
        name: Who or what the token is for.
        services: The services that it grants access to. Empty means all, but see `AccessToken.leaves_out`.
        lifetime_s: For how many seconds from now it is valid, or None for as long as it is used.
        personal: Whether it is for the member's own device.
        operator_domain: The domain at which it may make changes in the dashboard, or "".
        dashboard: Whether it opens the read-only dashboard.
        https_key: The public key derived from the HTTPS password.
        https_only: Whether its LAN password is refused outside a VPN.
    """

    record_topic: ClassVar[str] = TOPIC_ACCESS_TOKENS
    key: SecretKey
    name: str
    services: tuple[ServiceId, ...]
    lifetime_s: float | None
    personal: bool = False
    operator_domain: str = ""
    dashboard: bool = False
    https_key: bytes = b""
    https_only: bool | None = None


class RevokeAccessToken(WriteRequest, frozen=True):
    """Request to revoke the access token whose public key is `id`, so that its password stops working.

    The response is the number of nodes that store the revocation.
    """

    record_topic: ClassVar[str] = TOPIC_ACCESS_TOKENS
    id: bytes


class RenewAccessToken(WriteRequest, frozen=True):
    """Request to restart the lifetime of the member's token `id`, even if it is expired or suspended.

    The response is the number of nodes that store the renewal.
    """

    record_topic: ClassVar[str] = TOPIC_ACCESS_TOKENS
    id: bytes


class AccessTokenUsed(CoreEvent, frozen=True):
    """A gateway of this node has accepted an access token."""

    token_id: bytes


def make_password(randomness: bytes) -> str:
    """Return a new access token's password: five groups of four letters and digits, easy to type.

    It encodes the first 100 bits of `randomness`, which must have at least 13 random bytes.
    """
    characters = b32encode(randomness).decode().lower()
    return "-".join(characters[at : at + 4] for at in range(0, PASSWORD_CHARS, 4))


def derive_token_key(group: GroupId, password: str) -> SecretKey:
    """Derive an access token's key from its password.

    Case, hyphens and spaces are ignored. The digits 0 and 1 are read as "o" and "l".
    """
    characters = password.lower().translate(str.maketrans("01", "ol", "- "))
    return SecretKey(digest(b"colla access token 1" + group + characters.encode(errors="replace")))


def derive_lan_password(https_key: SecretKey) -> str:
    """Return the LAN password of the token whose HTTPS password has this key. This cannot be reversed."""
    return make_password(digest(b"colla lan password 1" + https_key.seed))


def issuer_statement(issuer: NodeId) -> bytes:
    """Return the bytes that an access token's key signs to bind the token to the issuing node."""
    return b"colla access token issued 1" + issuer


def make_gateway_proof(key: SecretKey, gateway: NodeId, service: ServiceId) -> bytes:
    """Return proof that a client presented an access token's password to the reverse proxy on `gateway`.

    That node sends it, instead of the password, to the node that runs `service`. It consists of the public
    half of `key`, which is derived from the password, and a signature that is valid only for this gateway and
    service.
    """
    return key.public + key.sign(_gateway_statement(gateway, service))


def _gateway_statement(gateway: NodeId, service: ServiceId) -> bytes:
    return b"colla access token presented 1" + gateway + service


def make_use_key(token_id: bytes) -> RecordKey:
    """Return the key of a token's uses. Its subject is its own, so that uses never displace a revocation."""
    return RecordKey(KIND_USED, b"use" + token_id)


_decode = msgspec.msgpack.Decoder(AccessTokenBody).decode
_decode_renewal = msgspec.msgpack.Decoder(TokenRenewalBody).decode
_decode_use = msgspec.msgpack.Decoder(TokenUseBody).decode
_verify_cached = lru_cache(PROOF_CACHE_SIZE)(verify)


def register_access_tokens(record_set: RecordSet, quotas: QuotaConfig) -> None:
    """Make this node store and replicate the records that issue and revoke access tokens.

    Call it once at startup. It loads those records from disk, and sets how they are validated and how many
    each node may write.
    """
    quota = RecordQuota(
        subjects_max=quotas.access_tokens,
        subject_records_max=quotas.subject_records,
        body_bytes_max=BODY_BYTES_MAX,
    )
    body_types = {KIND_ISSUED: AccessTokenBody, KIND_RENEWED: TokenRenewalBody, KIND_USED: TokenUseBody}
    record_set.register(TOPIC_ACCESS_TOKENS, _validate_record, quota=quota, body_types=body_types)


def _validate_record(record: Record) -> None:
    try:
        if record.key.kind == KIND_RENEWED:
            _decode_renewal(record.body)
        if record.key.kind == KIND_USED:
            _decode_use(record.body)
        if record.key.kind != KIND_ISSUED:
            return
        grant = _decode(record.body)
    except DECODE_ERRORS as error:
        raise ValueError(f"malformed access token: {error}") from None
    if not grant.name.isprintable() or not verify(
        record.key.subject, issuer_statement(record.log.node), grant.proof
    ):
        raise ValueError("the access token has an invalid name or does not belong to its author")


class AccessTokens:
    """Issues, renews, revokes, lists and verifies access tokens: passwords for devices without colla."""

    def __init__(self, context: Context, membership: Membership, writes: RecordWriter) -> None:
        self._context = context
        self._records = context.records
        self._membership = membership
        self._writes = writes

    def list_all(self, now: Instant) -> list[AccessToken]:
        """Return all access tokens, including expired and revoked ones, oldest first."""
        keys = self._records.keys(TOPIC_ACCESS_TOKENS, KIND_ISSUED)
        found = [token for key in keys for token in self._find_by_id(key.subject, now)]
        return sorted(found, key=lambda token: token.record.stamp)

    def find_valid(self, token_id: bytes, now: Instant) -> AccessToken | None:
        """Return the access token whose public key is `token_id`, or None if there is no valid one."""
        return next((token for token in self._find_by_id(token_id, now) if token.state == "valid"), None)

    def list_warnings(self, now: Instant) -> list[tuple[AccessToken, AlertFinding]]:
        """Return the tokens that expire soon or are suspended, each with the warning for its issuer."""
        found = []
        counts = Counter[MemberId]()
        for token in self.list_all(now):
            if counts[token.member] < WARNINGS_PER_MEMBER_MAX and (warning := self._warn_about(token, now)):
                counts[token.member] += 1
                found.append((token, warning))
        return found

    def _warn_about(self, token: AccessToken, now: Instant) -> AlertFinding | None:
        name = token.grant.name
        # Another member could create a token that shares a shorter prefix.
        prefix = token.id.hex()[:16]
        fixes = (Fix("renew_token", value=prefix), Fix("revoke_token", value=prefix))
        subject = Subject(token.id, name, (token.member,))
        if token.state == "suspended":
            node = self._membership.name_of(self._list_removed(token.nodes, token.member)[0])
            text = (
                f"The device {name} is signed out, because its access token is from the removed node {node}."
            )
            hint = (
                f"If {node} may have been stolen, a thief may have this token: revoke it and make a new one."
            )
            return AlertFinding("warning", kinds.TOKEN_SUSPENDED.code, text, hint, fixes, subject=subject)
        left_s = token.expires_s - now.wall_s
        if token.state != "valid" or left_s > min(token.lifetime_s * NOTICE_SHARE, NOTICE_S_MAX):
            return None
        condition = " unless it is used" if token.grant.sliding else ""
        text = f"The access token for {name} expires in {format_period(left_s)}{condition}."
        warning = AlertFinding("warning", kinds.TOKEN_EXPIRING.code, text, fixes=fixes, subject=subject)
        # Its issuer may let it end as planned. The end of a later lifetime is a new risk.
        dismissal = kinds.TOKEN_EXPIRY_DISMISSAL.name
        return msgspec.structs.replace(warning, dismissal=dismissal, level=token.expires_s)

    def verify_gateway_proof(
        self, proof: bytes, gateway: NodeId, service: ServiceId, now: Instant, *, by_https_key: bool = False
    ) -> AccessToken | None:
        """Return the access token that a client presented to the reverse proxy on `gateway`, or None.

        The node that runs `service` calls this with the `proof` that the gateway made with
        `make_gateway_proof`. The result is None if the token is unknown, no longer valid or not for this
        service, or if the signature is wrong. With `by_https_key`, the signature after the token's id must be
        that of the HTTPS password's key.
        """
        found = self.find_valid(proof[:KEY_BYTES], now)
        if found is None or not found.allows(service):
            return None
        signer = found.grant.https_key if by_https_key else found.id
        is_signed = _verify_cached(signer, _gateway_statement(gateway, service), proof[KEY_BYTES:])
        return found if is_signed else None

    def _find_by_id(self, token_id: bytes, now: Instant) -> list[AccessToken]:
        """Return one token for each node that claims to have issued this key."""
        issued = self._records.versions(TOPIC_ACCESS_TOKENS, RecordKey(KIND_ISSUED, token_id))
        records = {record.log.node: record for record in sorted(issued, key=lambda record: record.is_too_new)}
        revocations = self._records.versions(TOPIC_ACCESS_TOKENS, RecordKey(KIND_REVOKED, token_id))
        found = []
        for record in records.values():
            writer = self._membership.author_of(record)
            if writer is None:
                continue
            grant = _decode(record.body)
            revocation = next(
                (
                    revocation
                    for revocation in revocations
                    if self._is_valid_revocation(revocation, writer.member)
                ),
                None,
            )
            renewal = self._find_renewal(record, writer.member)
            expires_s = _decode_renewal(renewal.body).expires_s if renewal else grant.expires_s
            used_s = self._find_last_use_s(token_id, now)
            if grant.sliding and used_s:
                expires_s = max(expires_s, used_s + IDLE_LIFETIME_S)
            state: AccessTokenState = "valid"
            if revocation is not None:
                state = "revoked"
            elif len(records) > 1 or self._membership.member(writer.member) is None:
                state = "void"
            elif record.is_too_new or (renewal is not None and renewal.is_too_new):
                state = "too_new"
            elif now.wall_s >= expires_s:
                state = "expired"
            elif self._list_removed(_list_vouching_nodes(record, renewal), writer.member):
                state = "suspended"
            found.append(
                AccessToken(
                    token_id, grant, writer.member, state, record, revocation, renewal, expires_s, used_s
                )
            )
        return found

    def _list_removed(self, nodes: tuple[NodeId, ...], issuer: MemberId) -> list[NodeId]:
        return [node for node in nodes if self._membership.sponsor_of(node) != issuer]

    def _find_renewal(self, issued: Record, issuer: MemberId) -> Record | None:
        renewals = [
            record
            for record in self._records.versions(
                TOPIC_ACCESS_TOKENS, RecordKey(KIND_RENEWED, issued.key.subject)
            )
            if (writer := self._membership.author_of(record))
            and writer.member == issuer
            and _decode_renewal(record.body).issued == issued.digest
        ]
        return undominated(renewals)[0] if renewals else None

    def _find_last_use_s(self, token_id: bytes, now: Instant) -> int:
        times_s = [
            _decode_use(record.body).used_s
            for record in self._records.versions(TOPIC_ACCESS_TOKENS, make_use_key(token_id))
            if self._membership.author_of(record) and not record.is_too_new
        ]
        # A gateway whose clock is further ahead would have refused the token, so such a time is forged.
        return max((used_s for used_s in times_s if used_s <= now.wall_s + IDLE_LIFETIME_S), default=0)

    def _is_valid_revocation(self, record: Record, issuer: MemberId) -> bool:
        # Any current or former node of the issuer counts, so that removing that node cannot revive the token.
        writer = self._membership.author_of(record)
        is_admin = writer is not None and writer.role.has_permission(Permission.ADMINISTER)
        return is_admin or record.log.node in self._membership.nodes_of(issuer)

    @handles(CreateAccessToken)
    def create(self, request_id: int, request: CreateAccessToken, now: Instant) -> None:
        """Handle an API request to issue an access token, and record its public key, scope and expiry.

        The response follows when the write completes, and is the number of nodes that store the record.

        Raises:
            CollaError: `bad_token` for an invalid name, lifetime or service list, or `not_a_member`.
        """
        self._context.require_member()
        name = request.name.strip()
        if not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable():
            hint = f"Use 1 to {NAME_CHARS_MAX} characters that describe who it is for."
            raise CollaError("bad_token", "The name of the access token is invalid.", hint)
        lifetime_s = IDLE_LIFETIME_S if request.lifetime_s is None else request.lifetime_s
        if not 1 <= lifetime_s <= LIFETIME_S_MAX:
            raise CollaError(
                "bad_token",
                "An access token must be valid for between one second and one year.",
                "Choose a lifetime in that range.",
            )
        if len(request.services) > SERVICES_MAX:
            raise CollaError(
                "bad_token",
                f"An access token can list at most {SERVICES_MAX} services.",
                "Create a token for all services instead.",
            )
        proof = request.key.sign(issuer_statement(self._context.me))
        body = encode_body(
            AccessTokenBody(
                name,
                request.services,
                int(now.wall_s + lifetime_s),
                proof,
                request.personal,
                request.operator_domain,
                request.dashboard,
                request.https_key,
                sliding=request.lifetime_s is None,
                https_only=request.https_only,
            )
        )
        self._writes.submit_for_request(
            request_id, TOPIC_ACCESS_TOKENS, [(RecordKey(KIND_ISSUED, request.key.public), body)], int, now
        )

    @handles(RevokeAccessToken)
    def revoke(self, request_id: int, request: RevokeAccessToken, now: Instant) -> None:
        """Write the record that revokes an access token.

        Raises:
            CollaError: `not_allowed` unless the member is the issuer or an administrator, or `not_a_member`.
        """
        member = self._context.require_member()
        role = self._membership.role_of(self._context.me)
        is_admin = role is not None and role.has_permission(Permission.ADMINISTER)
        if not any(is_admin or token.member == member for token in self._find_by_id(request.id, now)):
            raise CollaError(
                "not_allowed",
                "You have no such access token.",
                "Ask the member who created it, or an administrator.",
            )
        self._writes.submit_for_request(
            request_id, TOPIC_ACCESS_TOKENS, [(RecordKey(KIND_REVOKED, request.id), b"")], int, now
        )

    @handles(RenewAccessToken)
    def renew(self, request_id: int, request: RenewAccessToken, now: Instant) -> None:
        """Write the record that restarts a token's lifetime, and makes the token depend on this node.

        Raises:
            CollaError: `not_allowed` unless the member is the issuer, `bad_token` if the token is revoked or
                void, `format_too_new`, or `not_a_member`.
        """
        member = self._context.require_member()
        token = next((token for token in self._find_by_id(request.id, now) if token.member == member), None)
        if token is None:
            raise CollaError(
                "not_allowed", "You have no such access token.", "Ask the member who created it."
            )
        if token.state in ("revoked", "void"):
            text = f"The access token cannot be renewed, because it is {token.state}."
            raise CollaError("bad_token", text, "Create a new one with `colla token create NAME`.")
        if token.state == "too_new":
            raise too_new_error("The access token")
        after_removal = bool(self._list_removed((token.record.log.node,), member))
        expires_s = int(now.wall_s) + token.lifetime_s
        body = encode_body(TokenRenewalBody(token.record.digest, expires_s, after_removal))
        self._writes.submit_for_request(
            request_id, TOPIC_ACCESS_TOKENS, [(RecordKey(KIND_RENEWED, request.id), body)], int, now
        )

    @handles(AccessTokenUsed)
    def on_token_used(self, token_id: bytes, now: Instant) -> None:
        """Record a token's use, unless this node has recorded a recent one or, by its clock, a later one."""
        key = make_use_key(token_id)
        own = self._list_own_records(key)
        if any(now.wall_s < _decode_use(record.body).used_s + USE_INTERVAL_S for record in own):
            return
        if self.find_valid(token_id, now) is None or not (own or self._has_quota_for_use()):
            return
        try:
            self._writes.submit(TOPIC_ACCESS_TOKENS, [(key, encode_body(TokenUseBody(int(now.wall_s))))], now)
        except CollaError:
            # The node has just started, is busy or has a full disk. The next use repeats the write, and if
            # none succeeds, the issuer is warned before the token expires.
            return

    def _list_own_records(self, key: RecordKey) -> list[Record]:
        records = self._records.versions(TOPIC_ACCESS_TOKENS, key)
        return [record for record in records if record.log.node == self._context.me]

    def _has_quota_for_use(self) -> bool:
        """Return whether uses take under half of the quota. Others' tokens must leave room to revoke them."""
        keys = self._records.keys(TOPIC_ACCESS_TOKENS, KIND_USED)
        recorded = [key for key in keys if self._list_own_records(key)]
        return len(recorded) < self._context.config.quotas.access_tokens // 2
