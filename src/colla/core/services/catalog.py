"""The service catalog, derived from the catalog records and the membership.

A service's desired state is split over several record keys that share its id as subject, so that concurrent
changes to different aspects do not conflict:

- `spec`: the specification.
- `before`: the specification before the last update, for rollback, and the one before that in case it fails.
- `fallback`: the specification that is in effect if the latest release phase has failed.
- `release`: the reports on that phase (see `release_records`).
- `wanted`: whether the service is active, inactive or in the trash.
- `replicas`: the desired number of replicas.
- `adopted`: the current owner, after a transfer.
- `delegates`: the other members who may change the service.
- `runs_on`: the nodes that may run it.
- `origin`: the node on which its volume is bootstrapped.
- `job_origin`: the node on which the ledger of its scheduled jobs is bootstrapped.
- `gone`: the tombstone, which has no body.
- `secret`: one key per secret, with the secret's name appended to the id.

`name_claims` describes two further kinds, which decide who holds a contested name or domain.
`deploy_keys` describes the kinds by which a CI job replaces a service's program.

The record bodies are part of the storage and wire format. Records of unknown kinds are stored and forwarded
unchecked.

A service id is a hash of the creator's key and 16 random bytes that every specification carries, so nobody
can take a service over by writing a specification for its id. Authorization is checked when the catalog is
read, never when records are merged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.config import RecordConfig
from colla.core.contract.dispatch import handles
from colla.core.contract.events import CatalogChanged, InternalEvent, MembershipChanged, RecordsChanged
from colla.core.contract.roles import Permission
from colla.core.contract.time import Instant
from colla.core.contract.views import MembershipView, RecordChange, RecordsView
from colla.core.records.record_set import NO_QUARANTINE, RecordQuarantine, RecordSet
from colla.core.records.topic import (
    DIGEST_BYTES,
    NAME_BYTES,
    NO_QUOTA,
    NUMBER_MAX,
    RecordQuota,
    dominates,
    undominated,
)
from colla.core.services.deploy_keys import (
    DEPLOYMENT_KINDS,
    KIND_DEPLOY_KEY,
    KIND_REVOKED_KEY,
    DeployKeyReader,
    DeployTarget,
    VerifiedDeployment,
)
from colla.core.services.name_claims import (
    KIND_CONFIRMED,
    KIND_WITNESSED,
    NameEvidence,
    ServiceClaim,
    is_domain,
)
from colla.core.services.release_records import (
    KIND_FALLBACK,
    KIND_RELEASE,
    ReleaseId,
    decode_release_report,
    merge_release_reports,
)
from colla.model.deploy_keys import DeploymentMark, list_fixed_differences
from colla.model.domains import list_valid_domains
from colla.model.encryption import TAG_BYTES
from colla.model.errors import CollaError
from colla.model.ids import KEY, KEY_BYTES, RANDOM_ID_BYTES, MemberId, ServiceId, check_name, digest
from colla.model.processes import check_processes
from colla.model.record import TOPIC_CATALOG, Record, RecordKey, Stamp, encode_body
from colla.model.release_phase import RELEASE_ID_MAX, ReleasePhase
from colla.model.service import (
    EPOCH_MAX,
    REPLICAS_MAX,
    SECRETS_MAX,
    AllowedNodes,
    EncryptedSecret,
    JobSpec,
    Service,
    SettingOrigins,
    SignedSpecification,
    VolumeOrigin,
    WrappedKey,
    check_secret_name,
    is_secret_name,
)
from colla.model.service_ports import check_ports
from colla.model.service_settings import (
    FLAG,
    JOB_PREFIX,
    VOLUME_SIZE,
    ServiceSettings,
    UpdateOutcome,
    revert_update,
    with_setting,
)
from colla.model.single_sign_on import find_single_sign_on_fault

KIND_SPEC = "spec"
KIND_BEFORE = "before"
KIND_WANTED = "wanted"
KIND_REPLICAS = "replicas"
KIND_TOMBSTONE = "gone"
KIND_ADOPTED = "adopted"
KIND_DELEGATES = "delegates"
KIND_RUNS_ON = "runs_on"
KIND_ORIGIN = "origin"
KIND_JOB_ORIGIN = "job_origin"
KIND_SECRET = "secret"
KINDS: tuple[str, ...] = (
    *(KIND_SPEC, KIND_BEFORE, KIND_WANTED, KIND_REPLICAS),
    *(KIND_ADOPTED, KIND_DELEGATES, KIND_RUNS_ON, KIND_ORIGIN, KIND_TOMBSTONE),
    *(KIND_FALLBACK, KIND_RELEASE, KIND_JOB_ORIGIN),
)
SUFFIXED_KINDS = (KIND_SECRET, KIND_DEPLOY_KEY, KIND_REVOKED_KEY, *DEPLOYMENT_KINDS)
"""The kinds whose subject has a suffix, such as a secret's name, after the service id."""
DELEGATES_MAX = 64
ACCEPTED_MAX = 512
"""The most records that a transfer keeps valid."""
COPIED_KINDS = (
    *(KIND_SPEC, KIND_BEFORE, KIND_WANTED, KIND_REPLICAS, KIND_DELEGATES, KIND_ORIGIN),
    *(KIND_FALLBACK, KIND_RELEASE, KIND_JOB_ORIGIN),
)
"""The records that the confirmation of a transfer copies. A secret's id is its record's hash, so it stays."""
FRONTIERS_MAX = 1024
REVISION_MAX = 2**31
MEMBERSHIP_HEADS_MAX = 64
KEYS_MAX = 64
"""The most nodes for which one secret's content key is wrapped."""
VERSION_MAX = 2**53
TRASHED_MS_MAX = 2**47
UNKNOWN_ORIGINS = SettingOrigins()


class SpecificationBody(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a service's current or previous specification (a `spec` or `before` record).

    Attributes:
        nonce: Random bytes that, with the creator's key, hash to the service id. This proves who created the
            service.
        claimed: When the service first took its name, or None if it did so with this record. If two services
            have the same name, the earlier one gets it.
        specification: The specification, without its allowed nodes, which have their own record.
        origins: Where its settings came from.
        replicas: In a `before` record, the number of replicas before the update.
        outcome: In a `before` record, the result of the update, or None if only its program can be restored.
        release_id: The ID of the release phase that this version must pass, or 0 if it has none. In a
            `before` record, it is that of the update, if that was guarded.
        is_released: Whether that phase had passed when the record was written.
        deployment: In the confirmation of a deployment that a deploy key signed, that deployment's mark.
        earlier: In a `before` record, the encoded body that it replaced, or nothing. That body is the target
            of a rollback if the update fails and `specification` is in effect again.
        is_guarded: See `ReleasePhase.is_guarded`.
    """

    nonce: bytes
    claimed: Stamp | None
    specification: SignedSpecification
    origins: SettingOrigins = SettingOrigins()
    replicas: Annotated[int, Meta(ge=1, le=REPLICAS_MAX)] = 1
    outcome: UpdateOutcome | None = None
    release_id: ReleaseId = 0
    is_released: bool = False
    deployment: DeploymentMark | None = None
    earlier: bytes = b""
    is_guarded: bool = True


class FallbackBody(msgspec.Struct, frozen=True, array_like=True):
    """The body of a `fallback` record: the version that is in effect if the phase `release_id` fails."""

    release_id: ReleaseId
    previous: SpecificationBody


class ActivationBody(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of whether a service should run (the body of a `wanted` record).

    Each activation sets `epoch` one higher than any earlier record. `trashed_ms` is when the service was
    moved to the trash (Unix time in milliseconds), or 0.
    """

    active: bool
    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]
    trashed_ms: Annotated[int, Meta(ge=0, le=TRASHED_MS_MAX)] = 0


class ReplicaCountBody(msgspec.Struct, frozen=True, array_like=True):
    """The body of a `replicas` record: the desired number of replicas, and its `SettingOrigins` entry."""

    count: int
    origin: str = ""


_Member = Annotated[MemberId, KEY]
Frontiers = tuple[
    tuple[
        Annotated[bytes, Meta(min_length=NAME_BYTES, max_length=NAME_BYTES)],
        Annotated[int, Meta(ge=1, le=NUMBER_MAX)],
    ],
    ...,
]


class AllowedNodesBody(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of which nodes may run a service (the body of a `runs_on` record).

    Only the service's owner may write it. `frontiers` holds, for each node's sequence of records, how far its
    entries about the service's stored objects were valid at the time. This keeps those entries valid if the
    node is no longer allowed.
    """

    runs_on: AllowedNodes
    frontiers: Annotated[Frontiers, Meta(max_length=FRONTIERS_MAX)] = ()
    """How far the service's object names were valid in each log when this record was written.

    See `Service.frontiers`.
    """
    origin: str = ""
    """See `SettingOrigins.runs_on`."""


class TransferBody(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a service's transfer to another member (the body of an `adopted` record).

    `owner` is the new owner. `allowed_nodes` says which nodes may run the service until that owner changes
    it.

    Attributes:
        accepted: The digests of the service's records that were valid at the time, and therefore stay valid.
        confirms: In an administrator's confirmation of a transfer, the digests of the `adopted` records
            that it replaces. Otherwise None.
    """

    owner: _Member
    allowed_nodes: AllowedNodesBody
    accepted: tuple[bytes, ...] = ()
    confirms: tuple[bytes, ...] | None = None


class DelegatesBody(msgspec.Struct, frozen=True, array_like=True):
    """The body of a `delegates` record: the members who may change the service like its owner."""

    members: Annotated[tuple[_Member, ...], Meta(max_length=DELEGATES_MAX)]


class SecretBody(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of one encrypted secret of a service (the body of a `secret` record).

    Attributes:
        revision: A number that grows with each change of the secret, which also raises the service's version.
        keys: The key that decrypts the value, encrypted separately for each node that may read it.
        ciphertext: The encrypted value, or nothing if the secret was removed.
        membership_heads: The ids of the latest changes to the group's membership that the author knew.
        by_command: Whether a user set the secret directly, and not as part of a deploy.
    """

    revision: Annotated[int, Meta(ge=1, le=REVISION_MAX)]
    keys: Annotated[tuple[WrappedKey, ...], Meta(max_length=KEYS_MAX)] = ()
    ciphertext: bytes = b""
    membership_heads: Annotated[tuple[bytes, ...], Meta(max_length=MEMBERSHIP_HEADS_MAX)] = ()
    by_command: bool = False


_decode_specification = msgspec.msgpack.Decoder(SignedSpecification).decode
decode_spec = msgspec.msgpack.Decoder(SpecificationBody).decode
"""Like the other decoders below, this raises `ValueError` for a malformed body."""
decode_fallback = msgspec.msgpack.Decoder(FallbackBody).decode
decode_activation = msgspec.msgpack.Decoder(ActivationBody).decode
decode_replicas = msgspec.msgpack.Decoder(ReplicaCountBody).decode
decode_transfer = msgspec.msgpack.Decoder(TransferBody).decode
decode_delegates = msgspec.msgpack.Decoder(DelegatesBody).decode
decode_allowed_nodes = msgspec.msgpack.Decoder(AllowedNodesBody).decode
decode_origin = msgspec.msgpack.Decoder(VolumeOrigin).decode
decode_secret = msgspec.msgpack.Decoder(SecretBody).decode


def new_service_id(rng: Random, owner: MemberId) -> tuple[ServiceId, bytes]:
    """Return a new service id for `owner`, and the random nonce from which it is derived."""
    nonce = rng.randbytes(RANDOM_ID_BYTES)
    return service_id(owner, nonce), nonce


def service_id(owner: MemberId, nonce: bytes) -> ServiceId:
    """Return the service id derived from the owner's key and the nonce."""
    return ServiceId(digest(owner + nonce)[:RANDOM_ID_BYTES])


def secret_key(service: ServiceId, name: str) -> RecordKey:
    """Return the key under which a service's secret is stored in the catalog.

    It is not a cryptographic key.
    """
    return RecordKey(KIND_SECRET, service + name.encode())


def parse_secret_key(key: RecordKey) -> tuple[ServiceId, str]:
    """Return the service id and secret name in a record key. Raises `ValueError` if the key is malformed."""
    service, name = key.subject[:RANDOM_ID_BYTES], key.subject[RANDOM_ID_BYTES:].decode()
    try:
        return ServiceId(service), check_secret_name(name)
    except CollaError as error:
        raise ValueError(str(error)) from None


def check_record(record: Record) -> None:
    """Validate a catalog record. Raises `ValueError` if it has a known kind and an invalid body."""
    kind, subject, body = record.key.kind, record.key.subject, record.body
    if kind == KIND_SECRET:
        check_secret(record)
    if kind not in KINDS:
        return
    if len(subject) != RANDOM_ID_BYTES:
        raise ValueError("the subject is not a valid service ID")
    if kind in (KIND_SPEC, KIND_BEFORE):
        _check_spec(stored := decode_spec(body), ServiceId(subject))
        if stored.earlier:
            _check_spec(decode_spec(stored.earlier), ServiceId(subject))
    elif kind == KIND_FALLBACK:
        _check_spec(decode_fallback(body).previous, ServiceId(subject))
    elif kind == KIND_RELEASE:
        decode_release_report(body)
    elif kind == KIND_WANTED:
        decode_activation(body)
    elif kind == KIND_REPLICAS:
        if not 1 <= decode_replicas(body).count <= REPLICAS_MAX:
            raise ValueError("the number of replicas is out of range")
    elif kind == KIND_ADOPTED:
        decode_transfer(body)
    elif kind == KIND_DELEGATES:
        decode_delegates(body)
    elif kind == KIND_RUNS_ON:
        decode_allowed_nodes(body)
    elif kind == KIND_JOB_ORIGIN:
        if len(decode_origin(body).bootstrap_node) != KEY_BYTES:
            raise ValueError("the first voter is not a node")
    elif kind == KIND_ORIGIN:
        decode_origin(body)
    elif body:
        raise ValueError("a tombstone must not have a body")


def check_specification(specification: SignedSpecification) -> None:
    """Validate a service specification.

    Raises:
        CollaError: `bad_name` or `bad_specification`.
    """
    check_name("service", specification.name)
    faults = {
        "its owner is not a member key": len(specification.owner) != KEY_BYTES,
        "its object ID is malformed": len(specification.object) != KEY_BYTES,
        "it specifies no environment": not specification.environment,
        "its version is out of range": not 1 <= specification.version <= VERSION_MAX,
        "its health check has no interval": specification.healthcheck.interval_s == 0,
        "its secrets are malformed": not all(map(is_secret_name, specification.secrets)),
    }
    for fault, applies in faults.items():
        if applies:
            raise _bad_specification(fault)
    try:
        # msgspec checks field constraints only when decoding, so round-trip a locally built specification.
        _decode_specification(encode_body(specification))
    except (msgspec.MsgspecError, OverflowError) as error:
        raise _bad_specification(str(error)) from None


def _check_deployable(specification: SignedSpecification) -> None:
    """Make the checks of a new specification that do not depend on other services. Raises `CollaError`."""
    check_processes(specification)
    check_specification(specification)
    check_ports(specification)
    if (fault := find_single_sign_on_fault(specification)) is not None:
        raise fault


def _bad_specification(fault: str) -> CollaError:
    return CollaError(
        "bad_specification", f"The specification is invalid: {fault}.", "Correct it and deploy again."
    )


def _check_spec(body: SpecificationBody, service: ServiceId) -> None:
    if len(body.nonce) != RANDOM_ID_BYTES or service_id(body.specification.owner, body.nonce) != service:
        raise ValueError("the service ID does not match its owner")
    try:
        check_specification(body.specification)
    except CollaError as error:
        raise ValueError(str(error)) from None


def check_secret(record: Record) -> None:
    """Validate a `secret` record. Raises `ValueError` if its key or body is malformed."""
    parse_secret_key(record.key)
    body = decode_secret(record.body)
    if not body.ciphertext and body.keys:
        raise ValueError("the secret has keys but no ciphertext")
    if 0 < len(body.ciphertext) < TAG_BYTES:
        raise ValueError("the ciphertext is too short")


# Authorization.


def may_change(membership: MembershipView, member: MemberId, *owners: MemberId) -> bool:
    """Return whether `member` may change a service that is controlled by `owners` (its owner and delegates).

    Administrators always may. Guests and unknown members never may, even if they are among `owners`.
    """
    info = membership.member(member)
    if info is None or not info.has_permission(Permission.OFFER):
        return False
    return member in owners or info.has_permission(Permission.ADMINISTER)


def authorized_records(
    membership: MembershipView, records: Sequence[Record], *owners: MemberId
) -> list[Record]:
    """Return those records of one service that one of `owners` or an administrator wrote.

    The author's role at the time of writing applies. Records from guests and from unknown authors are
    excluded.
    """
    found = []
    for record in records:
        writer = membership.author_of(record)
        if writer is None or not writer.role.has_permission(Permission.OFFER):
            continue
        if writer.member in owners or writer.role.has_permission(Permission.ADMINISTER):
            found.append(record)
    return found


# The view.


RecordItems = list[tuple[RecordKey, bytes]]


def register_catalog(record_set: RecordSet, quota: RecordQuota = NO_QUOTA) -> None:
    """Make the replicated record store accept the records that describe services.

    The store then validates each such record, and applies `quota` to limit how much authors may write.
    """
    record_set.register(TOPIC_CATALOG, check_record, tombstone=KIND_TOMBSTONE, quota=quota)


class _Authority(msgspec.Struct, frozen=True):
    """Whose records about a service count, besides those of administrators.

    Attributes:
        transfer: The `adopted` record that names the current owner, or None if the creator owns it.
        editors: The owner, the delegates, and the former owners until a confirmation of the transfer.
        accepted: The digests of further valid records, which former owners and their delegates wrote.
        spent: The digests of the transfers that led to the current owner.
    """

    transfer: Record | None
    owner: MemberId
    delegates: tuple[MemberId, ...]
    editors: tuple[MemberId, ...]
    accepted: frozenset[bytes]
    spent: frozenset[bytes]


class KeyedSpecification(msgspec.Struct, frozen=True):
    """What the deploy keys of a service have done to its stored specification.

    Attributes:
        stamp: The timestamp of the `spec` record.
        pending: The deployment that replaces that record until a member's node confirms it, if there is one.
        previous: With `pending`, the last version before it that has passed its release phase, if any.
        stored_phase: With `pending`, the release phase of the `spec` record.
        highest: See `PendingDeployments`.
    """

    target: DeployTarget
    stamp: Stamp
    pending: VerifiedDeployment | None = None
    previous: SpecificationBody | None = None
    stored_phase: ReleasePhase = ReleasePhase()
    highest: VerifiedDeployment | None = None

    @property
    def mark(self) -> DeploymentMark:
        """Where the latest specification came from."""
        return (self.pending or self.target).mark

    @property
    def version(self) -> int:
        """The version of the latest specification, even if its release has failed."""
        return (self.pending.content if self.pending else self.target).specification.version


class _Entry(msgspec.Struct, frozen=True):
    """A merged service and the data needed to change it. `version` excludes the revisions of secrets.

    `record` holds its specification, and `names` are its short name and its canonical domains.
    """

    service: Service
    claimed: Stamp
    nonce: bytes
    version: int
    allowed_nodes: AllowedNodesBody
    authority: _Authority
    record: Record
    names: tuple[str, ...]
    keyed: KeyedSpecification

    def make_body(self, specification: SignedSpecification, origins: SettingOrigins) -> SpecificationBody:
        """Return the body of a new `spec` record that keeps the release phase.

        A change to a version that is still starting ends the phase instead, because a fallback would undo it.
        """
        current, phase = self.service.specification, self.service.release
        claimed = self.claimed if specification.name == current.name else None
        body = SpecificationBody(self.nonce, claimed, specification, origins)
        replace = msgspec.structs.replace
        if phase.state != "starting":
            is_released = phase.applied_id > 0 and phase.is_proven
            return replace(body, release_id=phase.applied_id, is_released=is_released)
        if (
            phase.has_fallback
            and replace(specification, version=current.version, runs_on=current.runs_on) != current
        ):
            return body
        return replace(body, release_id=phase.id, is_guarded=phase.is_guarded)


class ServiceCatalog:
    """The catalog of the group's services, merged from signed records. It also builds the records that change
    it.

    Invariants:

    - The catalog is a pure function of the stored records and the membership.
    - Only records from authors who may change the service count, and a tombstone overrides all other records
      of its id.
    - A short name or a domain has at most one holder, which `name_claims` chooses.
    - After an administrator's node has confirmed a transfer, a former owner's new records do not count.
    - Only the owner decides which nodes may run a service; delegates and administrators cannot. Until that
      record is known, only the owner's nodes may run it.
    - A service's version is the specification's version plus the revisions of all its secrets, so it grows
      whenever either changes. Only a failed release phase takes it back, to the version before.
    """

    def __init__(
        self,
        records: RecordsView,
        membership: MembershipView,
        quarantine: RecordQuarantine = NO_QUARANTINE,
        frontiers_of: Callable[[ServiceId], Frontiers] = lambda service: (),
    ) -> None:
        """Build the catalog. `frontiers_of` returns how far a service's object names extend in each log."""
        self._frontiers_of = frontiers_of
        self._records = records
        self._quarantine = quarantine
        self._membership = membership
        self._entries: dict[ServiceId, _Entry] = {}
        self._by_name: dict[str, list[ServiceId]] = {}
        self._holders: dict[str, ServiceId | None] = {}
        self.name_evidence = NameEvidence(records, membership)
        self.deploy_keys = DeployKeyReader(records, membership, _check_deployable)
        self._gone: dict[ServiceId, None] = {}
        self._sorted: tuple[Service, ...] | None = None
        self._refresh(self._all())

    # Queries (views.CatalogView).

    def services(self) -> tuple[Service, ...]:
        """Return all existing services, sorted by id."""
        if self._sorted is None:
            self._sorted = tuple(self._entries[service].service for service in sorted(self._entries))
        return self._sorted

    def service(self, service: ServiceId) -> Service | None:
        entry = self._entries.get(service)
        return None if entry is None else entry.service

    def by_name(self, name: str) -> Service | None:
        plain, separator, member = name.partition("--")
        rivals = [self._entries[service].service for service in self._by_name.get(plain, ())]
        if not separator:
            return next((one for one in rivals if one.has_short_name and one.name == name), None)
        # Anyone can transfer a service to a member, so prefer a service that the member created.
        for found in sorted(rivals, key=lambda one: one.owner != one.specification.owner):
            owner = self._membership.member(found.owner)
            if owner is not None and owner.name == member and found.name == plain:
                return found
        return None

    def by_domain(self, domain: str) -> Service | None:
        """Return the service that holds a canonical domain, whether or not it is public and active."""
        holder = self._holders.get(domain) if is_domain(domain) else None
        return None if holder is None else self.service(holder)

    def list_claims(self) -> dict[str, list[ServiceClaim]]:
        """Return the services that claim each short name and each domain."""
        return {name: [self._describe_claim(one) for one in found] for name, found in self._by_name.items()}

    def is_removed(self, service: ServiceId) -> bool:
        return service in self._gone

    def previous_specification(
        self, service: ServiceId, *, with_volume: bool = False
    ) -> SignedSpecification | None:
        """Return the specification that the service had before its last update, for a rollback.

        An update that failed and was undone does not count. For a rollback `with_volume` it does, unless it
        had a release phase, because it may have damaged the volume. The result is None if none was saved.
        Raises `KeyError` if the service does not exist.
        """
        body = self._find_previous(service, with_volume)
        return body.specification if body else None

    def list_rollback_targets(self, service: ServiceId) -> list[SignedSpecification]:
        """Return the specifications that a rollback needs, whether or not a pending release passes."""
        entry, bodies = self._entries[service], [self._find_previous(service)]
        if (phase := entry.service.release).state in ("pending", "starting"):
            if bodies[0] and bodies[0].earlier:
                bodies.append(decode_spec(bodies[0].earlier))
            bodies.append(entry.keyed.previous or self._find_fallback(service, phase.id, entry.authority))
        return [one.specification for one in bodies if one]

    def rollback_settings(self, service: ServiceId, *, with_volume: bool = False) -> ServiceSettings | None:
        """Return the settings that restore `previous_specification`, or None if no update was saved."""
        body = self._find_previous(service, with_volume)
        if body is None:
            return None
        current = ServiceSettings.from_service(self._entries[service].service)
        if body.outcome is None:
            # The access settings may have changed since this record was written.
            restored = with_program(current.specification, body.specification)
            return msgspec.structs.replace(current, specification=restored)
        before = ServiceSettings(body.specification, body.replicas, body.origins)
        return revert_update(current, before, body.outcome)

    def _find_previous(self, service: ServiceId, with_volume: bool = False) -> SpecificationBody | None:
        entry = self._entries[service]
        records = self._valid(KIND_BEFORE, service, entry.authority)
        body = decode_spec(records[0].body) if records else None
        if body is None or not body.earlier or (with_volume and not body.release_id):
            return body
        is_undone = _has_same_program(body.specification, entry.service.specification)
        return decode_spec(body.earlier) if is_undone else body

    def _save_previous(
        self, service: ServiceId, saved: SpecificationBody, after: SignedSpecification, release_id: int
    ) -> tuple[RecordKey, bytes]:
        """Return the `before` record of an update to `after`, with the present target of a rollback in it."""
        key, replace = RecordKey(KIND_BEFORE, service), msgspec.structs.replace
        saved, earlier = replace(saved, release_id=release_id), self._find_previous(service)
        if earlier and not _has_same_program(saved.specification, after):
            body = encode_body(replace(saved, earlier=encode_body(replace(earlier, earlier=b""))))
            if len(body) <= RecordConfig().body_bytes_max:
                return key, body
        return key, encode_body(saved)

    def keyed_specification(self, service: ServiceId) -> KeyedSpecification | None:
        """Return the state against which deploy keys act, or None if there is no such service."""
        return self._entries[service].keyed if service in self._entries else None

    def fingerprint(self) -> bytes:
        return self._records.content_hash(TOPIC_CATALOG)

    # Keeping up to date.

    @handles(RecordsChanged)
    def on_records_changed(self, changes: Sequence[RecordChange], now: Instant) -> list[InternalEvent]:
        """Rebuild the services whose replicated records have changed.

        Returns a `CatalogChanged` event if any service was added, changed, renamed or removed, and otherwise
        an empty list.
        """
        touched = {
            ServiceId(
                one.key.subject[:RANDOM_ID_BYTES] if one.key.kind in SUFFIXED_KINDS else one.key.subject
            ): None
            for one in changes
            if one.topic == TOPIC_CATALOG
        }
        if any(one.key.kind in (KIND_CONFIRMED, KIND_WITNESSED) for one in changes):
            touched.update((found[0], None) for found in self._by_name.values() if len(found) > 1)
        return self._changed(list(touched))

    @handles(MembershipChanged)
    def on_membership_changed(self, now: Instant) -> list[InternalEvent]:
        """Rebuild all services, because a change of members or roles affects whose records count.

        Returns a `CatalogChanged` event if any service changed, and otherwise an empty list.
        """
        return self._changed(self._all())

    def _changed(self, subjects: Sequence[ServiceId]) -> list[InternalEvent]:
        changed = self._refresh(subjects) if subjects else ()
        return [CatalogChanged(tuple(changed))] if changed else []

    def _all(self) -> list[ServiceId]:
        """Return the ids of all services that have an entry, a specification or a tombstone."""
        subjects = dict.fromkeys(self._entries)
        for kind in (KIND_SPEC, KIND_TOMBSTONE):
            subjects.update((ServiceId(key.subject), None) for key in self._records.keys(TOPIC_CATALOG, kind))
        return list(subjects)

    # Operations. Each returns the (key, body) pairs to write, or raises `CollaError`.

    def create(
        self,
        rng: Random,
        specification: SignedSpecification,
        active: bool,
        replicas: int,
        author: MemberId,
        origins: SettingOrigins = UNKNOWN_ORIGINS,
        release_id: int = 0,
        *,
        is_guarded: bool = True,
    ) -> tuple[ServiceId, RecordItems]:
        """Return the id of a new service owned by `author`, and the records that create it.

        Raises:
            CollaError: `bad_name`, `bad_specification`, `name_taken`, `domain_taken`, `not_owner`, `guest`,
                `bad_replicas` or `too_many_replicas`.
        """
        specification = msgspec.structs.replace(specification, version=1)
        self._check_change(specification, author, None)
        _check_replicas(replicas)
        service, nonce = new_service_id(rng, specification.owner)
        allowed_nodes = AllowedNodesBody(specification.runs_on, (), origins.runs_on)
        specification = msgspec.structs.replace(specification, runs_on=AllowedNodes())
        body = SpecificationBody(
            nonce, None, specification, origins, release_id=release_id, is_guarded=is_guarded
        )
        return service, [
            (RecordKey(KIND_RUNS_ON, service), encode_body(allowed_nodes)),
            (RecordKey(KIND_SPEC, service), encode_body(body)),
            (RecordKey(KIND_WANTED, service), encode_body(ActivationBody(active, int(active)))),
            (RecordKey(KIND_REPLICAS, service), encode_body(ReplicaCountBody(replicas, origins.replicas))),
        ]

    def modify(
        self,
        service: ServiceId,
        specification: SignedSpecification,
        author: MemberId,
        *,
        remember: bool = True,
        origins: SettingOrigins | None = None,
        release_id: int | None = None,
        is_guarded: bool = True,
    ) -> RecordItems:
        """Return the records that replace the service's specification, keeping its owner and raising its
        version.

        A specification without allowed nodes leaves them unchanged; only `set_allowed_nodes` can open a
        service to all nodes. If `remember` is true, the current specification is saved for rollback.
        `origins` replaces the origins of its settings. `release_id` begins a release phase, or with 0 makes
        the version need none. Without it, the current phase continues. `is_guarded` describes a new phase.

        Raises:
            CollaError: `not_found`, `not_owner`, `guest`, `bad_name`, `bad_specification`, `name_taken` or
                `domain_taken`.
        """
        entry = self._require_changeable_entry(service, author)
        before = entry.service.specification
        named = not specification.runs_on.allows_any and specification.runs_on != before.runs_on
        allowed_items = self.set_allowed_nodes(service, specification.runs_on, author) if named else []
        version = max(entry.keyed.version, self._highest_version(service)) + 1
        specification = msgspec.structs.replace(
            specification, owner=before.owner, version=version, runs_on=AllowedNodes()
        )
        self._check_change(specification, author, service)
        phase = entry.service.release
        if release_id is None and phase.is_unresolved and phase.state == "failed":
            # No version could run otherwise, so a restart or a new variable tries the release again.
            release_id = phase.id % RELEASE_ID_MAX + 1
        body = entry.make_body(specification, origins or entry.service.origins)
        if release_id is not None:
            body = msgspec.structs.replace(
                body, release_id=release_id, is_released=False, is_guarded=is_guarded
            )
        former = (RecordKey(KIND_BEFORE, service), encode_body(SpecificationBody(entry.nonce, None, before)))
        remember = remember and phase.allows_rollback
        remembered = [former] if remember and is_update(before, specification) else []
        fallback = self._list_fallback_items(entry, release_id) if release_id else []
        return [*allowed_items, *remembered, *fallback, (RecordKey(KIND_SPEC, service), encode_body(body))]

    def _list_fallback_items(self, entry: _Entry, release_id: int) -> RecordItems:
        """Return the record that names the last version that has passed, if there is one."""
        service = entry.service
        if not service.release.is_proven:
            previous = entry.keyed.previous or self._find_fallback(
                service.id, service.release.id, entry.authority
            )
        else:
            same = msgspec.structs.replace(
                service.specification, version=entry.version, runs_on=AllowedNodes()
            )
            previous = entry.make_body(same, service.origins)
        key = RecordKey(KIND_FALLBACK, service.id)
        return [(key, encode_body(FallbackBody(release_id, previous)))] if previous else []

    def update(
        self,
        service: ServiceId,
        wanted: ServiceSettings,
        author: MemberId,
        *,
        remember: bool = True,
        release_id: int | None = None,
        is_guarded: bool = True,
    ) -> RecordItems:
        """Return the records that give the service the settings `wanted`, for a deploy or a rollback.

        The version grows, which replaces the replicas, only if the specification changes. If `remember` is
        true and any value changes, the current settings are saved for rollback, unless they never passed
        their release phase. `release_id` and `is_guarded` are as for `modify`.

        Raises:
            CollaError: Any error of `modify`, `set_allowed_nodes` or `scale`.
        """
        entry, replace = self._require_changeable_entry(service, author), msgspec.structs.replace
        existing, before = entry.service, entry.service.specification
        after, origins = replace(wanted.specification, version=before.version), wanted.origins
        items: RecordItems = []
        if after.runs_on != before.runs_on:
            items += self.set_allowed_nodes(service, after.runs_on, author, origins.runs_on)
        elif origins.runs_on != existing.origins.runs_on and author == existing.owner:
            allowed = AllowedNodesBody(after.runs_on, self._frontiers_of(service), origins.runs_on)
            items.append((RecordKey(KIND_RUNS_ON, service), encode_body(allowed)))
        if (wanted.replicas, origins.replicas) != (existing.replicas, existing.origins.replicas):
            items += self.scale(service, wanted.replicas, author, origins.replicas)
        remember = remember and existing.release.allows_rollback
        if remember and (after, wanted.replicas) != (before, existing.replicas):
            outcome = UpdateOutcome(wanted.replicas, after.runs_on, after.volume)
            saved = SpecificationBody(entry.nonce, None, before, existing.origins, existing.replicas, outcome)
            items.append(self._save_previous(service, saved, after, (release_id or 0) * is_guarded))
        after = replace(after, runs_on=before.runs_on)
        if after != before or release_id:
            return items + self.modify(
                service,
                after,
                author,
                remember=False,
                origins=origins,
                release_id=release_id,
                is_guarded=is_guarded,
            )
        stored = existing.origins
        if (origins.source, origins.flags, origins.defaults, origins.app) != (
            stored.source,
            stored.flags,
            stored.defaults,
            stored.app,
        ):
            same = replace(before, version=entry.version, runs_on=AllowedNodes())
            body = entry.make_body(same, origins)
            items.append((RecordKey(KIND_SPEC, service), encode_body(body)))
        return items

    def restate_specification(self, service: ServiceId, *, as_confirmation: bool) -> RecordItems:
        """Return the records that store an existing service's current specification again, with its version.

        The specification that a pending deployment replaced is saved for rollback.

        Args:
            as_confirmation: Keep the deployment's mark, so that later deployments on the same base stay
                valid. Otherwise the record is a member's own change, which voids them.
        """
        entry, replace, items = (
            self._entries[service],
            msgspec.structs.replace,
            list[tuple[RecordKey, bytes]](),
        )
        existing, keyed, body = entry.service, entry.keyed, decode_spec(entry.record.body)
        if (pending := keyed.pending) is not None:
            body = _apply_deployment(
                SpecificationBody(entry.nonce, None, body.specification, keyed.target.origins), pending
            )
        if pending is not None and (previous := keyed.previous) is not None:
            runs_on, revisions = (
                existing.specification.runs_on,
                existing.specification.version - entry.version,
            )
            before = replace(
                previous.specification, runs_on=runs_on, version=previous.specification.version + revisions
            )
            outcome = UpdateOutcome(existing.replicas, runs_on, body.specification.volume)
            saved = SpecificationBody(entry.nonce, None, before, existing.origins, existing.replicas, outcome)
            items.append(
                self._save_previous(service, saved, body.specification, body.release_id * body.is_guarded)
            )
            fallback = FallbackBody(body.release_id, previous)
            items.append((RecordKey(KIND_FALLBACK, service), encode_body(fallback)))
        body = replace(body, claimed=entry.claimed, deployment=keyed.mark if as_confirmation else None)
        return [*items, (RecordKey(KIND_SPEC, service), encode_body(body))]

    def resize_volume(self, service: ServiceId, size_bytes: int, author: MemberId) -> RecordItems:
        """Return the records that set the size limit of the service's volume, as a flag that deploys keep.

        The version stays the same, so the replica is not replaced.

        Raises:
            CollaError: Any error of `modify`.
        """
        entry, replace = self._require_changeable_entry(service, author), msgspec.structs.replace
        resized = with_setting(entry.service.specification, VOLUME_SIZE, size_bytes)
        resized = replace(resized, version=entry.version, runs_on=AllowedNodes())
        self._check_change(resized, author, service)
        origins = entry.service.origins
        origins = replace(origins, flags=tuple(sorted({*origins.flags, VOLUME_SIZE})))
        body = entry.make_body(resized, origins)
        return [(RecordKey(KIND_SPEC, service), encode_body(body))]

    def set_job(self, service: ServiceId, name: str, job: JobSpec | None, author: MemberId) -> RecordItems:
        """Return the records that set a job as a flag that deploys keep, or remove it if `job` is None.

        The version stays the same, so the replicas are not replaced.

        Raises:
            CollaError: `bad_job`, or any error of `modify`.
        """
        entry, replace = self._require_changeable_entry(service, author), msgspec.structs.replace
        before, origins = entry.service.specification, entry.service.origins
        jobs = {key: one for key, one in (before.jobs | {name: job}).items() if one is not None}
        after = replace(before, jobs=jobs, runs_on=AllowedNodes())
        flags = [one for one in origins.flags if one != JOB_PREFIX + name] + [JOB_PREFIX + name] * bool(job)
        origins = replace(origins, flags=tuple(sorted(flags)))
        self._check_change(after, author, service)
        body = entry.make_body(replace(after, version=entry.version), origins)
        return [(RecordKey(KIND_SPEC, service), encode_body(body))]

    def set_allowed_nodes(
        self, service: ServiceId, runs_on: AllowedNodes, author: MemberId, origin: str = FLAG
    ) -> RecordItems:
        """Return the records that set which nodes may run the service. Only its owner may do this.

        An active service is also activated again, which forces a new election of its scheduler, because the
        current one may no longer be allowed.

        Raises:
            CollaError: `not_found`, `guest` or `not_owner`.
        """
        entry = self._require_changeable_entry(service, author)
        if author != entry.service.owner:
            message = f"Only the owner of {entry.service.name} can choose which nodes may run it."
            raise CollaError(
                "not_owner", message, f"Run `colla inspect {entry.service.name}` to see whom to ask."
            )
        items = [
            (
                RecordKey(KIND_RUNS_ON, service),
                encode_body(AllowedNodesBody(runs_on, self._frontiers_of(service), origin)),
            )
        ]
        return items + (self.activate(service, author) if entry.service.active else [])

    def activate(self, service: ServiceId, author: MemberId) -> RecordItems:
        """Return the records that the caller must write to start the service in the whole group.

        They also take it out of the trash and raise its epoch, which invalidates all earlier fencing tokens.
        Activating a running service therefore forces a new election of its scheduler.

        Raises:
            CollaError: `not_found`, `guest`, `not_owner`, or `not_allowed` if its owner has left.
        """
        existing = self._require_changeable_entry(service, author).service
        if self._membership.member(existing.owner) is None:
            message = f"{existing.name} cannot start, because its owner is no longer a member."
            raise CollaError("not_allowed", message, f"Run `colla service transfer {existing.name}` first.")
        epoch = min(existing.epoch + 1, EPOCH_MAX)
        return [(RecordKey(KIND_WANTED, service), encode_body(ActivationBody(True, epoch)))]

    def deactivate(self, service: ServiceId, author: MemberId, trashed_ms: int = 0) -> RecordItems:
        """Return the records that stop the service's replicas without removing the service.

        A nonzero `trashed_ms` (Unix time in milliseconds) also moves the service to the trash.

        Raises:
            CollaError: `not_found` or `not_owner`.
        """
        existing = self._require_changeable_entry(service, author).service
        wanted = ActivationBody(False, existing.epoch, existing.trashed_ms or trashed_ms)
        return [(RecordKey(KIND_WANTED, service), encode_body(wanted))]

    def scale(self, service: ServiceId, replicas: int, author: MemberId, origin: str = FLAG) -> RecordItems:
        """Return the records that set the service's desired number of replicas.

        Raises:
            CollaError: `not_found`, `not_owner`, `bad_replicas` or `too_many_replicas`.
        """
        self._require_changeable_entry(service, author)
        _check_replicas(replicas)
        return [(RecordKey(KIND_REPLICAS, service), encode_body(ReplicaCountBody(replicas, origin)))]

    def transfer(self, service: ServiceId, owner: MemberId, author: MemberId) -> RecordItems:
        """Return the records that transfer the service to the member `owner`, and remove its delegates.

        Raises:
            CollaError: `not_found`, `not_owner` or `guest`.
        """
        entry = self._entries.get(service)
        info = self._membership.member(owner)
        if entry is None or info is None:
            what = "service" if entry is None else "member"
            raise CollaError("not_found", f"There is no such {what}.", f"Run `colla {what} ls` to list them.")
        if not may_change(self._membership, author, entry.service.owner):
            message = "Only the service's owner or an administrator can transfer it."
            raise CollaError("not_owner", message, "Run `colla member ls` to see the administrators.")
        if not info.has_permission(Permission.OFFER):
            raise CollaError(
                "guest",
                f"{info.name} is a guest, and guests cannot own services.",
                f"Ask an administrator to run `colla member role {info.name} member`.",
            )
        allowed_nodes = AllowedNodesBody(entry.allowed_nodes.runs_on, self._frontiers_of(service))
        body = TransferBody(owner, allowed_nodes, self._list_accepted(service, entry.authority))
        items = self.delegate(service, (), author) if entry.service.delegates else []
        return [*items, (RecordKey(KIND_ADOPTED, service), encode_body(body))]

    def list_unconfirmed_transfers(self) -> list[ServiceId]:
        """Return the services whose latest transfer no administrator's node has confirmed."""
        return [
            service
            for service, entry in self._entries.items()
            if (record := entry.authority.transfer) is not None
            and not (self._is_by_administrator(record) and decode_transfer(record.body).confirms is not None)
        ]

    def confirm_transfer(self, service: ServiceId) -> tuple[RecordItems, list[Record]]:
        """Return the records by which an administrator makes the service's latest transfer final.

        They repeat the transfer and the former owners' current records, which their authors could otherwise
        delete.

        Returns:
            The records to write, and the originals that they reissue, in the same order.
        """
        authority = self._entries[service].authority
        assert authority.transfer is not None
        originals = [
            record
            for kind in COPIED_KINDS
            for record in self._valid(kind, service, authority)[:1]
            if not self._is_by_administrator(record) and not self._written_by(authority.owner, [record])
        ]
        transfers = self._versions(KIND_ADOPTED, service)
        replaced = [
            one for one in transfers if one.digest in authority.spent or self._is_by_administrator(one)
        ]
        body = msgspec.structs.replace(
            decode_transfer(authority.transfer.body),
            accepted=self._list_accepted(service, authority),
            confirms=tuple(one.digest for one in replaced),
        )
        items = [(one.key, one.body) for one in originals]
        return [*items, (authority.transfer.key, encode_body(body))], [*originals, authority.transfer]

    def _list_accepted(self, service: ServiceId, authority: _Authority) -> tuple[bytes, ...]:
        """Return the digests of the service's valid records, and of those that the last transfer accepted."""
        keys = [RecordKey(kind, service) for kind in COPIED_KINDS]
        keys += [
            key for key in self._records.keys(TOPIC_CATALOG, KIND_SECRET) if key.subject.startswith(service)
        ]
        valid = [self._authorized(self._versions_of(key), authority) for key in keys]
        current = [one.digest for records in valid for one in undominated(records)]
        older = [one.digest for records in valid for one in records]
        expected = sorted(one for one in authority.accepted if len(one) == DIGEST_BYTES)
        return tuple(dict.fromkeys([*current, *older, *expected]))[:ACCEPTED_MAX]

    def delegate(self, service: ServiceId, delegates: Sequence[MemberId], author: MemberId) -> RecordItems:
        """Return the records that set which other members may change the service.

        Raises:
            CollaError: `not_found`, `not_owner`, `guest` or `too_many_delegates`.
        """
        existing = self._require_changeable_entry(service, author).service
        if not may_change(self._membership, author, existing.owner):
            message = f"Only the owner of {existing.name} or an administrator can choose its delegates."
            raise CollaError("not_owner", message, f"Run `colla inspect {existing.name}` to see whom to ask.")
        if len(delegates) > DELEGATES_MAX:
            raise CollaError(
                "too_many_delegates",
                f"A service can have at most {DELEGATES_MAX} delegates.",
                f"List fewer than the current {len(delegates)} members.",
            )
        if any(self._membership.member(one) is None for one in delegates):
            raise CollaError(
                "not_found", "There is no such member.", "Run `colla member ls` to list the members."
            )
        for member in delegates:
            _refuse_guests(self._membership, member)
        body = DelegatesBody(tuple(sorted(set(delegates))))
        return [(RecordKey(KIND_DELEGATES, service), encode_body(body))]

    def remove(self, service: ServiceId, author: MemberId) -> RecordItems:
        """Return the records that permanently remove the service and its secrets.

        Raises:
            CollaError: `not_found` or `not_owner`.
        """
        secrets = self._require_changeable_entry(service, author).service.secrets
        tombstone: RecordItems = [(RecordKey(KIND_TOMBSTONE, service), b"")]
        return tombstone + [
            (secret_key(service, one.name), self._secret_tombstone(service, one.name)) for one in secrets
        ]

    def _secret_tombstone(self, service: ServiceId, name: str) -> bytes:
        return encode_body(SecretBody(self.next_secret_revision(service, name)))

    def require_changeable(self, service: ServiceId, author: MemberId) -> Service:
        """Return the service after checking that `author` may change it.

        Raises:
            CollaError: `not_found`, `guest` or `not_owner`.
        """
        return self._require_changeable_entry(service, author).service

    def has_effect(self, service: ServiceId, items: Sequence[tuple[RecordKey, bytes]]) -> bool:
        """Return whether the records that this node has just stored for `service` are the ones that count.

        An authorized record can still lose to one that a modified node wrote with an extreme timestamp.
        """
        specs = self._versions(KIND_SPEC, service)
        if any(key.kind == KIND_TOMBSTONE for key, _ in items) or not specs:
            return self._read(service, ()) is None
        authority = self._find_authority(service, decode_spec(specs[0].body).specification.owner)
        for key, body in items:
            records = self._authorized(self._versions_of(key), authority)
            if key.kind == KIND_ADOPTED:
                records = [authority.transfer] if authority.transfer else []
            elif key.kind == KIND_RUNS_ON:
                records = self._written_by(authority.owner, records)
            elif key.kind in (KIND_ORIGIN, KIND_JOB_ORIGIN):
                records = sorted(records, key=lambda one: decode_origin(one.body))[-1:]
            if [one.body for one in undominated(records)[:1]] != [body]:
                return False
        return True

    def next_secret_revision(self, service: ServiceId, name: str) -> int:
        """Return the revision number for the next change of the secret, counting only authorized records."""
        records = self._authorized(
            self._versions_of(secret_key(service, name)), self._entries[service].authority
        )
        highest = max((decode_secret(record.body).revision for record in records), default=0)
        return min(highest + 1, REVISION_MAX)

    # Merging.

    def _refresh(self, subjects: Sequence[ServiceId]) -> list[ServiceId]:
        before: dict[ServiceId, Service | None] = {}
        names: dict[str, None] = {}
        secrets: dict[ServiceId, list[RecordKey]] = {}
        for key in self._records.keys(TOPIC_CATALOG, KIND_SECRET):
            secrets.setdefault(parse_secret_key(key)[0], []).append(key)
        for service in subjects:
            old = self._entries.pop(service, None)
            before[service] = None if old is None else old.service
            new = self._read(service, secrets.get(service, ()))
            if new is not None:
                self._entries[service] = new
            for entry in (old, new):
                if entry is not None:
                    names.update(dict.fromkeys(entry.names))
        self._resolve_names(names, before)
        self._sorted = None
        return sorted(service for service, old_one in before.items() if self.service(service) != old_one)

    def _read(self, service: ServiceId, secret_keys: Sequence[RecordKey]) -> _Entry | None:
        return self._quarantine.try_read(
            "the service", service, lambda: self._merge(service, secret_keys), None
        )

    def _merge(self, service: ServiceId, secret_keys: Sequence[RecordKey] = ()) -> _Entry | None:
        """Merge the service's records into an entry, or return None if the service does not exist."""
        specs = self._versions(KIND_SPEC, service)
        tombstones = self._versions(KIND_TOMBSTONE, service)
        self._gone.pop(service, None)
        if not specs:
            # A tombstone replaces the specification in its own log, so it may be the only record left.
            if tombstones:
                self._gone[service] = None
            return None
        # All specifications of one id name the same creator, because the id is a hash of the creator's key.
        creator = decode_spec(specs[0].body).specification.owner
        authority = self._find_authority(service, creator)
        adopted = decode_transfer(authority.transfer.body) if authority.transfer else None
        owner = authority.owner
        if authorized_records(self._membership, tombstones, *authority.editors):
            self._gone[service] = None
            return None
        valid = self._valid(KIND_SPEC, service, authority)
        if not valid:
            return None
        revisions, secrets, by_command = self._merge_secrets(secret_keys, authority)
        activations = self._authorized(self._versions(KIND_WANTED, service), authority)
        wanted = undominated(activations)
        replicas = self._valid(KIND_REPLICAS, service, authority)
        owner_records = undominated(self._written_by(owner, self._versions(KIND_RUNS_ON, service)))
        allowed_nodes = _allowed_nodes(owner_records, adopted, owner)
        body, release, keyed = self._merge_specification(service, valid[0], allowed_nodes, authority)
        version = body.specification.version
        kinds = (
            (KIND_SPEC, valid),
            (KIND_WANTED, wanted),
            (KIND_REPLICAS, replicas),
            (KIND_RUNS_ON, owner_records),
        )
        merged = Service(
            id=service,
            specification=msgspec.structs.replace(
                body.specification, version=version + revisions, runs_on=allowed_nodes.runs_on
            ),
            # A service whose owner left or was removed stays stopped until it is transferred.
            active=bool(wanted)
            and decode_activation(wanted[0].body).active
            and self._membership.member(owner) is not None,
            replicas=decode_replicas(replicas[0].body).count
            if replicas and not body.specification.volume
            else 1,
            # Include activations that lost to a concurrent change, because a master may have used their
            # epoch.
            epoch=max((decode_activation(record.body).epoch for record in activations), default=0),
            conflicts=tuple(kind for kind, records in kinds if _in_conflict(records)),
            adopted_by=adopted.owner if adopted is not None else MemberId(b""),
            delegates=authority.delegates,
            secrets=secrets,
            trashed_ms=decode_activation(wanted[0].body).trashed_ms if wanted else 0,
            frontiers=allowed_nodes.frontiers
            + (adopted.allowed_nodes.frontiers if adopted and owner_records else ()),
            origin=self._merge_origin(KIND_ORIGIN, service, authority),
            job_origin=self._merge_origin(KIND_JOB_ORIGIN, service, authority),
            origins=msgspec.structs.replace(
                body.origins,
                replicas=decode_replicas(replicas[0].body).origin if replicas else "",
                runs_on=allowed_nodes.origin,
                secrets=by_command,
            ),
            release=msgspec.structs.replace(release, version=release.version + revisions * bool(release.id)),
        )
        names = (merged.name, *list_valid_domains(body.specification.domains))
        claimed = body.claimed or valid[0].stamp
        return _Entry(merged, claimed, body.nonce, version, allowed_nodes, authority, valid[0], names, keyed)

    def _merge_specification(
        self, service: ServiceId, record: Record, allowed: AllowedNodesBody, authority: _Authority
    ) -> tuple[SpecificationBody, ReleasePhase, KeyedSpecification]:
        """Return the specification in effect and its release phase, given the `spec` record that counts."""
        replace, stored = msgspec.structs.replace, decode_spec(record.body)
        body, phase = self._merge_release(service, stored, allowed, authority)
        target = DeployTarget(
            service,
            authority.owner,
            authority.transfer.stamp if authority.transfer else None,
            replace(body.specification, version=stored.specification.version),
            body.origins,
            # Unlike the record's digest, this hash stays the same when a transfer's confirmation copies it.
            stored.deployment or DeploymentMark(digest(encode_body(record.stamp) + record.body)),
        )
        found = self.deploy_keys.find_deployments(
            target,
            lambda one: (
                self._is_by_allowed_node(one, service, body, allowed, authority)
                or bool(self._authorized([one], authority))
            ),
        )
        pending, passed = found.latest, found.passed
        if pending is None:
            return body, phase, KeyedSpecification(target, record.stamp)
        if passed is not None or phase.is_proven:
            last = _apply_deployment(body, passed) if passed else body
            previous: SpecificationBody | None = replace(
                last, is_released=last.release_id > 0, deployment=None
            )
        else:
            previous = self._find_fallback(service, phase.id, authority)
            # A key's holder could otherwise fail a release to regain the access that a member has withdrawn.
            if previous and list_fixed_differences(
                previous.specification, body.specification, body.origins.flags
            ):
                previous = None
        keyed = KeyedSpecification(target, record.stamp, pending, previous, phase, found.highest)
        return *self._merge_release(
            service, _apply_deployment(body, pending), allowed, authority, previous
        ), keyed

    def _merge_release(
        self,
        service: ServiceId,
        body: SpecificationBody,
        allowed: AllowedNodesBody,
        authority: _Authority,
        fallback: SpecificationBody | None = None,
    ) -> tuple[SpecificationBody, ReleasePhase]:
        """Return the specification in effect, which is the fallback after a failure, and the phase."""
        replace, latest = msgspec.structs.replace, body.specification
        if not body.release_id:
            return body, ReleasePhase()
        records = (*self._versions(KIND_RELEASE, service), *self.deploy_keys.list_kept_reports(service))
        by_nodes = [
            decode_release_report(one.body)
            for one in records
            if self._is_by_allowed_node(one, service, body, allowed, authority)
        ]
        by_editors = [decode_release_report(one.body) for one in self._authorized(records, authority)]
        phase = merge_release_reports(
            body.release_id,
            latest.version,
            by_editors,
            by_nodes,
            has_volume=latest.volume is not None,
            is_guarded=body.is_guarded,
        )
        if body.is_released:
            return body, replace(phase, state="passed", reason="", settled=True)
        if phase.state in ("pending", "passed"):
            return body, phase
        previous = fallback or self._find_fallback(service, phase.id, authority)
        # Without a guard or a fallback, a failure would only keep the one version there is from starting.
        if phase.state == "starting" or (previous is None and not body.is_guarded):
            return body, replace(phase, state="starting", has_fallback=previous is not None)
        if previous is None:
            return body, phase
        # As in a rollback, a volume and its directories are never taken away.
        earlier = previous.specification.volume
        volume = replace(earlier, paths=latest.volume.paths) if earlier and latest.volume else latest.volume
        restored = replace(previous.specification, name=latest.name, volume=volume)
        phase = replace(phase, reverted=True, applied_id=previous.release_id * previous.is_guarded)
        return replace(previous, claimed=body.claimed, specification=restored), phase

    def _is_by_allowed_node(
        self,
        record: Record,
        service: ServiceId,
        body: SpecificationBody,
        allowed: AllowedNodesBody,
        authority: _Authority,
    ) -> bool:
        specification = msgspec.structs.replace(body.specification, runs_on=allowed.runs_on)
        known = Service(service, specification, True, 1, adopted_by=authority.owner)
        return (
            (writer := self._membership.author_of(record)) is not None
            and writer.role.has_permission(Permission.OFFER)
            and known.allows_node(record.log.node, writer.member)
        )

    def _find_fallback(
        self, service: ServiceId, release_id: int, authority: _Authority
    ) -> SpecificationBody | None:
        records = self._authorized(self._versions(KIND_FALLBACK, service), authority)
        bodies = (decode_fallback(one.body) for one in records)
        return next((one.previous for one in bodies if one.release_id == release_id), None)

    def _merge_origin(self, kind: str, service: ServiceId, authority: _Authority) -> VolumeOrigin:
        records = self._authorized(self._versions(kind, service), authority)
        return max((decode_origin(record.body) for record in records), default=VolumeOrigin())

    def _merge_secrets(
        self, keys: Sequence[RecordKey], authority: _Authority
    ) -> tuple[int, tuple[EncryptedSecret, ...], tuple[str, ...]]:
        """Return the sum of the secrets' highest revisions, the secrets that are set, sorted by name, and the
        names of those that a command set.
        """
        revisions = 0
        by_command: list[str] = []
        found: list[EncryptedSecret] = []
        for key in keys:
            records = self._authorized(self._versions_of(key), authority)
            if not records:
                continue
            revisions += max(decode_secret(record.body).revision for record in records)
            winner = undominated(records)[0]
            body = decode_secret(winner.body)
            if body.ciphertext and len(found) < SECRETS_MAX:
                name, set_ms = parse_secret_key(key)[1], winner.stamp.wall_ms
                by_command += [name] if body.by_command else []
                found.append(
                    EncryptedSecret(
                        name,
                        winner.digest,
                        body.keys,
                        body.ciphertext,
                        set_ms,
                        winner.log.node,
                        body.membership_heads,
                    )
                )
        return revisions, tuple(found), tuple(by_command)

    def _resolve_names(self, names: dict[str, None], before: dict[ServiceId, Service | None]) -> None:
        """Decide who holds each name, and add the old value of each affected service to `before`."""
        claims: dict[str, list[tuple[Stamp, ServiceId]]] = {name: [] for name in names}
        for service, entry in self._entries.items():
            for name in entry.names:
                if name in claims:
                    claims[name].append((entry.claimed, service))
        for name, found in claims.items():
            if found:
                rivals = self._by_name[name] = [service for _, service in sorted(found)]
                described = [self._describe_claim(one) for one in rivals]
                self._holders[name] = self.name_evidence.choose_holder(name, described)
            elif self._by_name.pop(name, None):
                del self._holders[name]
        for service in dict.fromkeys(service for found in claims.values() for _, service in found):
            entry = self._entries[service]
            short = self._holders[entry.names[0]] == service
            lost = tuple(name for name in entry.names[1:] if self._holders[name] != service)
            if (entry.service.has_short_name, entry.service.lost_domains) != (short, lost):
                before.setdefault(service, entry.service)
                renamed = msgspec.structs.replace(entry.service, has_short_name=short, lost_domains=lost)
                self._entries[service] = msgspec.structs.replace(entry, service=renamed)

    def _describe_claim(self, service: ServiceId) -> ServiceClaim:
        entry = self._entries[service]
        writer, creator = self._membership.author_of(entry.record), entry.service.specification.owner
        is_trusted = (
            writer is not None
            and writer.role.has_permission(Permission.ADMINISTER)
            and entry.authority.editors == (writer.member,) == (creator,)
        )
        author = writer.member if writer else MemberId(b"")
        return ServiceClaim(entry.service, entry.claimed, author, entry.record.stamp.wall_ms, is_trusted)

    def _versions(self, kind: str, service: ServiceId) -> tuple[Record, ...]:
        return self._versions_of(RecordKey(kind, service))

    def _versions_of(self, key: RecordKey) -> tuple[Record, ...]:
        return self._records.versions(TOPIC_CATALOG, key)

    def _authorized(self, records: Sequence[Record], authority: _Authority) -> list[Record]:
        found = authorized_records(self._membership, records, *authority.editors)
        return found + [one for one in records if one.digest in authority.accepted and one not in found]

    def _valid(self, kind: str, service: ServiceId, authority: _Authority) -> list[Record]:
        """Return the authorized records that no other authorized record supersedes, with the winner first."""
        return undominated(self._authorized(self._versions(kind, service), authority))

    def _is_by_administrator(self, record: Record) -> bool:
        return bool(authorized_records(self._membership, [record]))

    def _written_by(self, member: MemberId, records: Sequence[Record]) -> list[Record]:
        """Return the records that this member wrote personally, excluding those of administrators."""
        return [
            record
            for record in authorized_records(self._membership, records, member)
            if (writer := self._membership.author_of(record)) is not None and writer.member == member
        ]

    def _find_authority(self, service: ServiceId, creator: MemberId) -> _Authority:
        """Follow the service's transfers, from an administrator's latest one or else from its creator."""
        records = self._versions(KIND_ADOPTED, service)
        official = list(filter(self._is_by_administrator, records))
        replaced = {old for one in official for old in decode_transfer(one.body).confirms or ()}
        chain = undominated([one for one in official if one.digest not in replaced])[:1]
        owners = [decode_transfer(chain[0].body).owner if chain else creator]
        while onward := [
            one
            for one in self._written_by(owners[-1], records)
            if one not in (*chain, *official)
            and one.digest not in replaced
            and not (chain and dominates(chain[-1], one))
        ]:
            chain.append(undominated(onward)[0])
            owners.append(decode_transfer(chain[-1].body).owner)
        bodies = [decode_transfer(one.body) for one in chain]
        editors = tuple(owners)
        accepted = frozenset(found for one in bodies for found in one.accepted)
        spent = frozenset(one.digest for one in chain) | replaced
        authority = _Authority(chain[-1] if chain else None, owners[-1], (), editors, accepted, spent)
        delegations = self._valid(KIND_DELEGATES, service, authority)
        delegates = decode_delegates(delegations[0].body).members if delegations else ()
        return msgspec.structs.replace(authority, delegates=delegates, editors=(*editors, *delegates))

    # Helpers for the operations.

    def _require_changeable_entry(self, service: ServiceId, author: MemberId) -> _Entry:
        entry = self._entries.get(service)
        if entry is None:
            raise CollaError("not_found", "There is no such service.", "Run `colla ls` to list the services.")
        _refuse_guests(self._membership, author)
        owner = entry.service.owner
        if not may_change(self._membership, author, owner, *entry.service.delegates):
            message = f"The service {entry.service.name!r} belongs to another member."
            raise CollaError("not_owner", message, "Ask its owner or an administrator.")
        return entry

    def _highest_version(self, service: ServiceId) -> int:
        specs = self._authorized(self._versions(KIND_SPEC, service), self._entries[service].authority)
        return max((decode_spec(record.body).specification.version for record in specs), default=0)

    def _check_change(
        self, specification: SignedSpecification, author: MemberId, service: ServiceId | None
    ) -> None:
        _refuse_guests(self._membership, author)
        if service is None and not may_change(self._membership, author, specification.owner):
            raise CollaError(
                "not_owner",
                "You cannot create a service for another member.",
                "Deploy it yourself, then run `colla service transfer SERVICE --to MEMBER`.",
            )
        _check_deployable(specification)
        claimed = self._entries[service].names if service is not None else ()
        if specification.name in self._by_name and specification.name not in claimed:
            message = f"The name {specification.name!r} is taken by another service."
            raise CollaError("name_taken", message, "Choose another name.")
        for domain in list_valid_domains(specification.domains):
            if domain in self._by_name and domain not in claimed:
                holder = self._entries[self._holders[domain] or self._by_name[domain][0]].service
                owner = self._membership.member(holder.owner)
                raise CollaError(
                    "domain_taken",
                    f"The domain {domain} belongs to the service {holder.name}"
                    + (f" of {owner.name}." if owner else "."),
                    "Choose another domain, or ask its owner or an administrator to run "
                    f"`colla service release {holder.name} {domain}`.",
                )


def _apply_deployment(stored: SpecificationBody, deployment: VerifiedDeployment) -> SpecificationBody:
    specification = deployment.content.specification
    return SpecificationBody(
        stored.nonce,
        stored.claimed,
        specification,
        stored.origins,
        release_id=deployment.release_id,
        is_guarded=bool(specification.release_command),
    )


def with_program(specification: SignedSpecification, other: SignedSpecification) -> SignedSpecification:
    """Return `specification` with the files and runtime settings of `other`.

    The name, owner, version, volume, allowed nodes and access settings stay those of `specification`.
    """
    staying = (
        "name",
        "owner",
        "version",
        "volume",
        "runs_on",
        "public",
        "domains",
        "used_by",
        "allowed_origins",
    )
    return msgspec.structs.replace(other, **{name: getattr(specification, name) for name in staying})


def is_update(before: SignedSpecification, after: SignedSpecification) -> bool:
    """Return whether two specifications differ in their files or runtime settings."""
    return with_program(before, after) != before


def _has_same_program(one: SignedSpecification, other: SignedSpecification) -> bool:
    # `colla job` changes jobs without an update.
    return not is_update(one, msgspec.structs.replace(other, jobs=one.jobs))


def _allowed_nodes(
    owner_records: Sequence[Record], adopted: TransferBody | None, owner: MemberId
) -> AllowedNodesBody:
    """Return the allowed nodes from the owner's latest record, else from the transfer, else the owner's
    nodes.
    """
    if owner_records:
        return decode_allowed_nodes(owner_records[0].body)
    return (
        adopted.allowed_nodes
        if adopted is not None
        else AllowedNodesBody(AllowedNodes(members=(owner.hex(),)))
    )


def _refuse_guests(membership: MembershipView, author: MemberId) -> None:
    info = membership.member(author)
    if info is not None and not info.has_permission(Permission.OFFER):
        raise CollaError(
            "guest",
            "Guests can use services but cannot deploy or change them.",
            "Ask an administrator for another role: `colla member role NAME member`.",
        )


def _check_replicas(replicas: int) -> None:
    if replicas < 1:
        raise CollaError(
            "bad_replicas",
            "A service needs at least one replica.",
            "To stop the service, run `colla deactivate SERVICE`.",
        )
    if replicas > REPLICAS_MAX:
        message = f"{replicas} replicas exceed the limit."
        raise CollaError("too_many_replicas", message, f"Request at most {REPLICAS_MAX}.")


def _in_conflict(records: Sequence[Record]) -> bool:
    """Return whether a concurrent record that lost has a different body than the winner."""
    return any(record.body != records[0].body for record in records[1:])
