"""Reads the records of deploy keys and of their deployments, for the service catalog.

- `deploy_key`: the owner registers a key. Its subject is the service's id followed by the public key.
- `deploy_key_revoked`: the owner or an administrator revokes it for good. It has the same subject and no
  body.
- `deployment`: a signed deployment. It does not matter which node wrote it.
- `deployment_passed`: the same, once it has passed its release phase. A later deployment whose release fails
  falls back to it. Only the word of a node that may report on releases counts.
- `deployment_highest`: the same, for an overtaken deployment that has the highest version.
- `release_kept`: a copy of the `release` record about the stored specification, which the reports about a
  deployment would overwrite.

Nodes store these records unchecked, so a malformed one is ignored here.

Invariants:
- The result is a pure function of the records and the membership.
- Whether a deployment counts depends on the key's state now, and never on a time that its sender chose. A key
  counts while it is not revoked, while the node that registered it is in the group or retired, and while that
  node's member has owned the service without a break and may still deploy.
- Of the valid deployments, the one that was signed last wins, so an earlier one can never be restored.
- The signer learns the version from a gateway, so it is only a lower bound. The version in effect exceeds the
  stored one and those that earlier deployments state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from colla.core.contract.roles import Permission
from colla.core.contract.views import MembershipView, RecordsView
from colla.core.services.release_records import decode_release_report
from colla.model.deploy_keys import (
    DEPLOYMENT_BYTES_MAX,
    OBJECT_BYTES_MAX,
    Deployment,
    DeploymentMark,
    is_signed_by,
    list_fixed_differences,
    parse_deployment,
    with_program_of,
)
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.ids import MemberId, NodeId, ServiceId, digest
from colla.model.record import TOPIC_CATALOG, Record, RecordKey, Stamp, encode_body
from colla.model.release_phase import RELEASE_ID_MAX
from colla.model.service import SettingOrigins, SignedSpecification
from colla.model.service_settings import format_setting

KIND_DEPLOY_KEY: Final = "deploy_key"
KIND_REVOKED_KEY: Final = "deploy_key_revoked"
KIND_DEPLOYMENT: Final = "deployment"
KIND_PASSED_DEPLOYMENT: Final = "deployment_passed"
KIND_HIGHEST_DEPLOYMENT: Final = "deployment_highest"
KIND_KEPT_REPORT: Final = "release_kept"
_SIGNED_KINDS: Final = (KIND_DEPLOYMENT, KIND_PASSED_DEPLOYMENT, KIND_HIGHEST_DEPLOYMENT)
DEPLOYMENT_KINDS: Final = (*_SIGNED_KINDS, KIND_KEPT_REPORT)
VERSION_STEP_MAX: Final = 10_000
"""How far deployments may raise the version beyond the stored one, so that a key cannot exhaust the range."""


class DeployKeyBody(msgspec.Struct, frozen=True, array_like=True):
    """The body of a `deploy_key` record. `owned_since` is as in `DeployTarget`."""

    name: Annotated[str, Meta(pattern=r"^[a-z0-9-]{1,63}$(?!\n)")]
    owned_since: Stamp | None


class DeployKeyState(msgspec.Struct, frozen=True):
    """A key that the current owner of a service registered at `created_ms` (Unix time in milliseconds).

    A key also counts as revoked once `node`, which registered it, has left the group without being retired.
    """

    key: bytes
    name: str
    created_ms: int
    is_revoked: bool
    node: NodeId


class DeployTarget(msgspec.Struct, frozen=True):
    """A service as its members' records describe it, against which a deployment is checked.

    Attributes:
        owned_since: The timestamp of the transfer to `owner`, or None if the creator has always owned it.
        specification: The stored specification, or its fallback if its release has failed, with the stored
            version in either case. It lacks the allowed nodes and the revisions of secrets.
        mark: Where that specification came from.
    """

    service: ServiceId
    owner: MemberId
    owned_since: Stamp | None
    specification: SignedSpecification
    origins: SettingOrigins
    mark: DeploymentMark


class VerifiedDeployment(msgspec.Struct, frozen=True):
    """A deployment that has passed all checks, and the signed bytes from which it was decoded."""

    data: bytes
    content: Deployment

    @property
    def mark(self) -> DeploymentMark:
        """The mark of a specification that comes from this deployment."""
        return DeploymentMark(self.content.base, self.content.signed_ms, self.content.key)

    @property
    def release_id(self) -> int:
        """The ID of the release phase that this deployment must pass."""
        return 1 + int.from_bytes(digest(self.data)[:8]) % RELEASE_ID_MAX


class PendingDeployments(msgspec.Struct, frozen=True):
    """The valid deployments that no member's node has confirmed.

    Attributes:
        latest: The one that replaces the stored specification, with the version that is in effect.
        passed: Likewise, the last one before it that has passed its release phase.
        highest: The one before it that states the highest version, if that has raised the latest one's.
    """

    latest: VerifiedDeployment | None = None
    passed: VerifiedDeployment | None = None
    highest: VerifiedDeployment | None = None


_decode_key = msgspec.msgpack.Decoder(DeployKeyBody).decode


def deployment_key(kind: str, service: ServiceId) -> RecordKey:
    """Return the key of one of a service's `DEPLOYMENT_KINDS`.

    The subject is not the bare id, so that these records cannot displace others under the limit per subject.
    """
    return RecordKey(kind, service + b"/")


def invalid_key_error() -> CollaError:
    """Return the `bad_deploy_key` error, which does not reveal whether the service or the key exists."""
    return CollaError(
        "bad_deploy_key",
        "The deploy key is not valid here: it was revoked, the node that created it has left the group, its "
        "service was removed or has another owner, or the gateway belongs to another group.",
        "Ask the service's owner for a new key.",
    )


def outdated_deployment_error() -> CollaError:
    """Return the `deployment_outdated` error, for a deployment that a later change has overtaken."""
    return CollaError(
        "deployment_outdated",
        "The service has changed since this deployment was signed, or it has one that was signed later.",
        "Deploy again. If this repeats, check the clock of the computer that deploys.",
    )


class DeployKeyReader:
    """Decides which deploy keys and deployments of a service count."""

    def __init__(
        self, records: RecordsView, membership: MembershipView, check: Callable[[SignedSpecification], None]
    ) -> None:
        """`check` raises `CollaError` for a specification that no member could deploy either."""
        self._records = records
        self._membership = membership
        self._check = check

    def list_keys(self, target: DeployTarget) -> list[DeployKeyState]:
        """Return the keys that the service's owner has registered, including revoked ones, oldest first."""
        subjects = (key.subject for key in self._records.keys(TOPIC_CATALOG, KIND_DEPLOY_KEY))
        found = (
            self._read_key(target, subject.removeprefix(target.service))
            for subject in subjects
            if subject.startswith(target.service)
        )
        return sorted(filter(None, found), key=lambda key: (key.created_ms, key.key))

    def require_key(self, target: DeployTarget, key: bytes) -> DeployKeyState:
        """Return the key if it may deploy the service now. Raises `CollaError` (`bad_deploy_key`)."""
        state = self._read_key(target, key)
        owner = self._membership.member(target.owner)
        if state is None or state.is_revoked or owner is None or not owner.has_permission(Permission.OFFER):
            raise invalid_key_error()
        return state

    def _read_key(self, target: DeployTarget, key: bytes) -> DeployKeyState | None:
        subject = target.service + key
        writers = map(
            self._membership.author_of,
            self._records.versions(TOPIC_CATALOG, RecordKey(KIND_REVOKED_KEY, subject)),
        )
        is_revoked = any(
            writer and (writer.member == target.owner or writer.role.has_permission(Permission.ADMINISTER))
            for writer in writers
        )
        for record in self._records.versions(TOPIC_CATALOG, RecordKey(KIND_DEPLOY_KEY, subject)):
            writer = self._membership.author_of(record)
            if (
                not writer
                or writer.member != target.owner
                or not writer.role.has_permission(Permission.OFFER)
            ):
                continue
            try:
                body = _decode_key(record.body)
            except DECODE_ERRORS:
                continue
            if body.owned_since == target.owned_since:
                # The thief of a node could otherwise create a key that outlasts the node's removal.
                is_revoked |= self._membership.sponsor_of(record.log.node) != writer.member
                return DeployKeyState(key, body.name, record.stamp.wall_ms, is_revoked, record.log.node)
        return None

    def find_deployments(
        self, target: DeployTarget, may_report: Callable[[Record], bool]
    ) -> PendingDeployments:
        """Return the deployments that were signed after the stored specification.

        Args:
            may_report: Returns whether a record's author may report the outcome of the service's releases.
        """
        records = [
            record
            for kind in _SIGNED_KINDS
            for record in self._records.versions(TOPIC_CATALOG, deployment_key(kind, target.service))
        ]
        found = []
        for data in dict.fromkeys(record.body for record in records):
            try:
                found.append(self.verify(target, data))
            except CollaError:
                continue  # Most of these were valid once, and have been confirmed or replaced since.
        if not found:
            return PendingDeployments()
        found.sort(key=lambda deployment: (deployment.content.signed_ms, deployment.data))
        copies = [record for record in records if record.key.kind == KIND_PASSED_DEPLOYMENT]
        passed = [
            _with_version_above(target, found[:at], earlier)
            for at, earlier in enumerate(found[:-1])
            if any(record.body == earlier.data and may_report(record) for record in copies)
        ]
        latest = _with_version_above(target, found[:-1], found[-1])
        highest = max(
            found[:-1], key=lambda deployment: deployment.content.specification.version, default=None
        )
        return PendingDeployments(
            latest, passed[-1] if passed else None, highest if latest != found[-1] else None
        )

    def list_kept_reports(self, service: ServiceId) -> list[Record]:
        """Return the well-formed `release_kept` records of a service. The caller checks their authors."""
        found = []
        for record in self._records.versions(TOPIC_CATALOG, deployment_key(KIND_KEPT_REPORT, service)):
            try:
                decode_release_report(record.body)
            except DECODE_ERRORS:
                continue
            found.append(record)
        return found

    def verify(self, target: DeployTarget, data: bytes) -> VerifiedDeployment:
        """Check a signed deployment against the stored specification of a service.

        Raises:
            CollaError: `bad_deployment`, `bad_deploy_key`, `deployment_outdated`, `not_allowed` if it changes
                a fixed setting, `too_large`, or an error for an invalid specification.
        """
        content = parse_deployment(data)
        stored = target.specification
        if content is None or content.service != target.service:
            raise _bad_deployment_error("it is malformed, too large, or meant for another service")
        wanted = content.specification
        flags = target.origins.flags
        if (
            content.base != target.mark.base
            or content.signed_ms <= target.mark.signed_ms
            or wanted.version - stored.version > VERSION_STEP_MAX
            or content.flags != flags
        ):
            raise outdated_deployment_error()
        self.require_key(target, content.key)
        if not is_signed_by(data, content.key):
            raise _bad_deployment_error("its signature is wrong")
        changed = list_fixed_differences(stored, wanted, flags)
        if wanted.owner != stored.owner:
            changed.append("owner")
        if not changed and wanted.labels != with_program_of(stored, flags, wanted).labels:
            changed = ["labels"]
        if changed:
            text = f"A deploy key cannot change {', '.join(map(format_setting, changed))}."
            raise CollaError("not_allowed", text, "Ask the service's owner to deploy this change.")
        # Revoking the key copies the specification into a record, so no key may make that too large.
        size_bytes = len(encode_body(wanted)) + len(encode_body(target.origins))
        if wanted.object_bytes > OBJECT_BYTES_MAX or size_bytes > DEPLOYMENT_BYTES_MAX:
            text = f"A deploy key can deploy {OBJECT_BYTES_MAX >> 30} GiB of files and 46 KiB of settings."
            raise CollaError("too_large", text, "Make the deployment smaller.")
        if wanted.release_command and (wanted.containers or wanted.environment == "static"):
            raise _bad_deployment_error("only a program or a single image can have a release command")
        self._check(wanted)
        return VerifiedDeployment(data, content)


def _with_version_above(
    target: DeployTarget, earlier: list[VerifiedDeployment], deployment: VerifiedDeployment
) -> VerifiedDeployment:
    """Return `deployment` with a version above the stored one and those of the `earlier` deployments.

    A replica is replaced only if the version changes, and a volume refuses a version below that of its data.
    """
    before = [target.specification, *(deployment.content.specification for deployment in earlier)]
    wanted = deployment.content.specification
    wanted = replace(
        wanted, version=max(wanted.version, *(specification.version + 1 for specification in before))
    )
    return replace(deployment, content=replace(deployment.content, specification=wanted))


def _bad_deployment_error(why: str) -> CollaError:
    hint = "Deploy again with the same version of colla as the group's nodes."
    return CollaError("bad_deployment", f"The deployment was rejected, because {why}.", hint)
