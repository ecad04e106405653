"""Writes the records of deploy keys, and keeps a deployment alive until a member's node has confirmed it.

`deploy_keys` describes how the records are read. A gateway's record alone would not be enough, for two
reasons:

- Its author can overwrite it, and so bring back an earlier version. Every node that sees a deployment
  therefore stores a copy in its own log.
- It counts only while its key does. A node of the owner or of an administrator therefore *confirms* it: it
  writes the same specification as an ordinary record.

Invariant: a confirmation has the timestamp of the specification that it replaces, so it loses against every
change that a member made concurrently. Revoking a key is such a change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import RequestRefusal
from colla.core.contract.events import (
    MembershipChanged,
    RecordsChanged,
    RecordSetWritable,
    RoundBegan,
    WriteRequest,
)
from colla.core.contract.time import Instant
from colla.core.contract.views import RecordChange
from colla.core.records.gossip import RecordWriter
from colla.core.services.catalog import may_change
from colla.core.services.catalog_editor import CatalogEditor
from colla.core.services.catalog_merge import KeyedSpecification
from colla.core.services.catalog_records import RecordItems
from colla.core.services.deploy_keys import (
    KIND_DEPLOY_KEY,
    KIND_DEPLOYMENT,
    KIND_HIGHEST_DEPLOYMENT,
    KIND_KEPT_REPORT,
    KIND_PASSED_DEPLOYMENT,
    KIND_REVOKED_KEY,
    DeployKeyBody,
    VerifiedDeployment,
    deployment_key,
    invalid_key_error,
    outdated_deployment_error,
)
from colla.core.services.release_records import ReleaseReportBody
from colla.core.services.requests import ServiceWritten
from colla.model.deploy_keys import DeploymentMark
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId, check_name
from colla.model.record import TOPIC_CATALOG, RecordKey, Stamp, encode_body
from colla.model.service import Service

KEYS_PER_SERVICE_MAX: Final = 16
CLOCK_SKEW_MAX_MS: Final = 10 * 60 * 1000
"""How far the clock of a key's holder may differ from a gateway's."""


class CreateDeployKey(WriteRequest, frozen=True):
    """A request to register the public key `key` as a deploy key of a service. Response: `ServiceWritten`."""

    service: ServiceId
    key: bytes
    name: str


class RevokeDeployKey(WriteRequest, frozen=True):
    """A request to revoke a deploy key. What it has deployed stays. Response: `ServiceWritten`."""

    service: ServiceId
    key: bytes


class SubmitDeployment(WriteRequest, frozen=True):
    """A request to publish a signed deployment, whose files the group stores. Response: `ServiceWritten`."""

    service: ServiceId
    data: bytes


class KeyDeployments:
    """Handles the requests about deploy keys, and writes this node's copies and confirmations."""

    def __init__(self, context: Context, editor: CatalogEditor, writes: RecordWriter) -> None:
        self._context = context
        self._catalog = editor.catalog
        self._editor = editor
        self._writes = writes
        self._attempts: dict[ServiceId, tuple[DeploymentMark, RecordItems]] = {}
        """What this node last wrote, and over which stored state, so that it never repeats a futile write."""
        self._is_review_due = True

    @handles(CreateDeployKey)
    def on_create(self, request_id: int, request: CreateDeployKey, now: Instant) -> None:
        """Register a key.

        Raises:
            CollaError: `not_owner`, `not_allowed`, `bad_name`, `name_taken` or `too_many_keys`.
        """
        me = self._context.require_member()
        name = self._catalog.require_changeable(request.service, me).name
        target = self._require_keyed(request.service).target
        if me != target.owner:
            text = f"Only the owner of {name} can create its deploy keys."
            raise CollaError("not_owner", text, f"Run `colla inspect {name}` to see whom to ask.")
        if not target.origins.source:
            text = (
                f"It is not recorded which settings of {name} are options, so a deploy key would drop them."
            )
            raise CollaError("not_allowed", text, "Deploy it once yourself, and then create the key.")
        names = [key.name for key in self._catalog.deploy_keys.list_keys(target) if not key.is_revoked]
        if check_name("deploy key", request.name) in names:
            text = f"{name} already has a deploy key named {request.name!r}."
            raise CollaError("name_taken", text, "Choose another name, or revoke that key first.")
        if len(names) >= KEYS_PER_SERVICE_MAX:
            text = f"A service can have at most {KEYS_PER_SERVICE_MAX} deploy keys."
            raise CollaError("too_many_keys", text, "Revoke one that is no longer used.")
        body = encode_body(DeployKeyBody(request.name, target.owned_since))
        items = [(RecordKey(KIND_DEPLOY_KEY, request.service + request.key), body)]
        self._submit(request_id, request.service, items, now)

    @handles(RevokeDeployKey)
    def on_revoke(self, request_id: int, request: RevokeDeployKey, now: Instant) -> None:
        """Revoke a key, and void every deployment that this node has not seen. Raises `not_owner`."""
        me = self._context.require_member()
        service = self._catalog.require_changeable(request.service, me)
        if not may_change(self._context.membership, me, service.owner):
            text = f"Only the owner of {service.name} or an administrator can revoke its deploy keys."
            raise CollaError("not_owner", text, f"Run `colla inspect {service.name}` to see whom to ask.")
        items = [(RecordKey(KIND_REVOKED_KEY, service.id + request.key), b"")]
        items += self._editor.restate_specification(service.id, as_confirmation=False)
        self._submit(request_id, service.id, items, now)

    @handles(SubmitDeployment)
    def on_submit(self, request_id: int, request: SubmitDeployment, now: Instant) -> None:
        """Publish a deployment. Raises `CollaError` like `check`."""
        mark = self.check(request.service, request.data, now).mark

        def respond(copies: int) -> ServiceWritten | RequestRefusal:
            if (keyed := self._catalog.keyed_specification(request.service)) and keyed.mark == mark:
                return ServiceWritten(request.service, copies)
            error = outdated_deployment_error()
            return RequestRefusal(error.code, error.message, error.hint)

        items = [(deployment_key(KIND_DEPLOYMENT, request.service), request.data)]
        self._writes.submit_for_request(request_id, TOPIC_CATALOG, items, respond, now)

    def check(self, service: ServiceId, data: bytes, now: Instant) -> VerifiedDeployment:
        """Return a signed deployment after checking that it would become the service's next version now.

        Raises:
            CollaError: An error of `DeployKeyReader.verify`, `bad_clock`, `in_trash` or `release_running`.
        """
        keyed = self._require_keyed(service)
        known = self._context.catalog.service(service)
        deployment = self._catalog.deploy_keys.verify(keyed.target, data)
        new = deployment.content
        if (
            known is None
            or new.signed_ms <= keyed.mark.signed_ms
            or new.specification.version <= keyed.version
        ):
            raise outdated_deployment_error()
        if new.signed_ms > now.wall_ms + CLOCK_SKEW_MAX_MS:
            text = "The deployment was signed in the future, so it would block the next ones."
            raise CollaError("bad_clock", text, "Correct the clock of the computer that deploys.")
        if known.trashed_ms:
            raise CollaError("in_trash", f"{known.name} is in the trash.", "Ask its owner to restore it.")
        phase = known.release
        if phase.state == "pending" and known.active and self._context.presence.is_present(phase.node):
            text = f"The release of the previous version of {known.name} is still running."
            raise CollaError("release_running", text, "Deploy again when it has ended.")
        return deployment

    def _require_keyed(self, service: ServiceId) -> KeyedSpecification:
        if (keyed := self._catalog.keyed_specification(service)) is None:
            raise invalid_key_error()
        return keyed

    def _submit(self, request_id: int, service: ServiceId, items: RecordItems, now: Instant) -> None:
        self._writes.submit_for_request(
            request_id, TOPIC_CATALOG, items, lambda copies: ServiceWritten(service, copies), now
        )

    @handles(RecordsChanged)
    def on_records_changed(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Review the catalog if any of its records has changed."""
        if any(change.topic == TOPIC_CATALOG for change in changes):
            self.review(now)

    @handles(RecordSetWritable, RoundBegan)
    def retry(self, now: Instant) -> None:
        """Review the catalog after a start, and again if this node could not write the last time."""
        if self._is_review_due:
            self.review(now)

    @handles(MembershipChanged)
    def review(self, now: Instant) -> None:
        """Copy each unconfirmed deployment, and confirm it if this node's member may."""
        context = self._context
        self._is_review_due = False
        me = context.membership.owner_of(context.me)
        if me is None or not context.records.keys(TOPIC_CATALOG, KIND_DEPLOY_KEY):
            return
        attempts = self._attempts
        self._attempts = {}
        for service in self._catalog.services():
            keyed = self._require_keyed(service.id)
            if keyed.pending is None:
                continue
            items = self._list_copies(service, keyed.pending, keyed)
            if may_change(context.membership, me, service.owner):
                items += self._editor.restate_specification(service.id, as_confirmation=True)
            attempt = (keyed.target.mark, items)
            if attempts.get(service.id) == attempt or self._write(items, keyed.stamp, now):
                self._attempts[service.id] = attempt

    def _list_copies(
        self, service: Service, pending: VerifiedDeployment, keyed: KeyedSpecification
    ) -> RecordItems:
        """Return the records about a pending deployment that this node's log still lacks."""
        kind = KIND_PASSED_DEPLOYMENT if service.release.state == "passed" else KIND_DEPLOYMENT
        wanted = [(deployment_key(kind, service.id), pending.data)]
        if keyed.highest is not None:
            wanted.append((deployment_key(KIND_HIGHEST_DEPLOYMENT, service.id), keyed.highest.data))
        if (stored_phase := keyed.stored_phase).id and stored_phase.state != "pending":
            report = ReleaseReportBody(stored_phase.id, stored_phase.state, 0, NodeId(b""))
            wanted.append((deployment_key(KIND_KEPT_REPORT, service.id), encode_body(report)))
        records = self._context.records
        me = self._context.me
        return [
            (key, body)
            for key, body in wanted
            if not any(
                record.log.node == me and record.body == body
                for record in records.versions(TOPIC_CATALOG, key)
            )
        ]

    def _write(self, items: RecordItems, stamp: Stamp | None, now: Instant) -> bool:
        try:
            self._writes.submit(TOPIC_CATALOG, items, now, stamp=stamp)
        except CollaError:
            # This node has not synchronized yet, is busy or has no space. Each is reported elsewhere.
            self._is_review_due = True
            return False
        return True
