"""Serves the holders of deploy keys on the gateways that other computers can reach.

`api/deploy_keys.py` describes the requests. This module is loaded when the first one arrives. Its checks
protect this node's disk and give the sender a clear error. The group does not rely on them, because every
node verifies a deployment itself.

Invariants:
- No request body is read before a valid key has authenticated the request. Every other request gets the same
  error, whether or not the service exists.
- A chunk is stored only if a verified deployment lists its hash and size, directly or through its manifests.
- A service has at most one unfinished upload here. A newer deployment deletes it, and so does the garbage
  collector after an hour.
- Uploads count against the disk space that this node contributes, because any member can create a key.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from colla.api.deploy_keys import (
    DEPLOY_PATH,
    DeploymentProgress,
    DeployRequestProof,
    DeployState,
    verify_authorization,
)
from colla.core.contract.events import ObjectStored, PartialObjectLeft
from colla.core.objects.requests import ObjectPlaced, PlaceObject
from colla.core.services.deploy_keys import VerifiedDeployment, invalid_key_error
from colla.core.services.discovery import ExplainService
from colla.core.services.key_deployments import CLOCK_SKEW_MAX_MS, SubmitDeployment
from colla.core.services.mastership import SERVING
from colla.core.services.messages import PlacementExplanation
from colla.core.services.requests import ServiceWritten
from colla.gateway.listener import GatewayConnection
from colla.model.deploy_keys import DEPLOYMENT_BYTES_MAX
from colla.model.encrypted_variables import READERS_MAX
from colla.model.errors import CollaError
from colla.model.findings import warn_about_service
from colla.model.ids import MemberId, ObjectId, ServiceId, digest
from colla.model.location import ReplicaPhase
from colla.model.manifest import CHUNK_BYTES_MAX, ChunkData, ChunkId, FileManifest, content_size
from colla.model.record import encode_body
from colla.model.service import AllowedNodes, Service, SignedSpecification, unset_secrets_message
from colla.node.api.members import list_nodes
from colla.node.api.routes import ApiContext, NodeComponents, respond_or_report_error
from colla.node.api.volumes import snapshot_before_change
from colla.node.objects.service import PLACE_TIMEOUT_S
from colla.node.runner import now
from colla.project.service_platforms import list_group_platforms

REQUESTS_PER_SERVICE_MAX: Final = 4
REQUESTS_MAX: Final = 16
"""The most requests in progress, each of which may hold one chunk in memory."""
UPLOADS_MAX: Final = 8
"""The most unfinished uploads. A further one replaces the one that has been idle longest."""
BODY_TIMEOUT_S: Final = 120.0

log = logging.getLogger(__name__)


class _DeploymentUpload(NamedTuple):
    """The files that a deployment still lacks. A size in `missing` is 0 for the top-level manifest."""

    object: ObjectId
    missing: dict[bytes, int]


class DeployEndpoint:
    """Receives deployments and their files from CI jobs, and reports how their rollout is going."""

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._uploads: dict[ServiceId, _DeploymentUpload] = {}
        self._received: dict[ObjectId, int] = {}
        """The objects that are on this node only because they were uploaded, with their sizes in bytes."""
        self._requests: Counter[ServiceId] = Counter()
        self._submitting: set[ServiceId] = set()

    async def handle_request(self, request: web.BaseRequest, target: str) -> web.StreamResponse:
        """Serve one request whose `target` (path and query) starts with `/.colla/deploy/`."""
        return await respond_or_report_error(request, self._serve(request, target))

    async def _serve(self, request: web.BaseRequest, target: str) -> web.StreamResponse:
        service = self._authenticate(verify_authorization(request.headers.get("Authorization", "")))
        if (connection := GatewayConnection.find(request)) is not None:
            connection.record_authenticated()
        result: msgspec.Struct
        with self._admit(service.id):
            match request.method, target.removeprefix(DEPLOY_PATH):
                case "GET", "state":
                    result = await self._describe(service)
                case "GET", "state?rollout":
                    result = await self._add_rollout(service, await self._describe(service))
                case "POST", "deployment":
                    result = await self._submit(service, await _read_body(request, DEPLOYMENT_BYTES_MAX))
                case "PUT", "chunk":
                    await self._store_chunk(service.id, request)
                    return web.Response(status=204)
                case _:
                    hint = "Deploy with the same version of colla as the group's nodes."
                    raise CollaError("not_found", "The gateway does not know this request.", hint)
        headers = {"Cache-Control": "no-store"}
        return web.Response(body=encode_body(result), content_type="application/msgpack", headers=headers)

    def _authenticate(self, proof: DeployRequestProof | None) -> Service:
        catalog = self._node.core.catalog
        keyed = catalog.keyed_specification(proof.service) if proof else None
        if proof is None or keyed is None or (service := catalog.service(proof.service)) is None:
            raise invalid_key_error()
        catalog.deploy_keys.require_key(keyed.target, proof.key)
        if abs(proof.signed_ms - now().wall_ms) > CLOCK_SKEW_MAX_MS:
            minutes = CLOCK_SKEW_MAX_MS // 60_000
            text = f"The clocks of this computer and of the gateway differ by more than {minutes} minutes."
            raise CollaError("bad_clock", text, "Correct the one that is wrong.")
        return service

    @contextlib.contextmanager
    def _admit(self, service: ServiceId) -> Iterator[None]:
        if self._requests[service] >= REQUESTS_PER_SERVICE_MAX or self._requests.total() >= REQUESTS_MAX:
            raise _busy_error()
        self._requests[service] += 1
        try:
            yield
        finally:
            self._requests -= Counter([service])

    async def _describe(self, service: Service) -> DeployState:
        catalog = self._node.core.catalog
        nodes = list_nodes(self._node)
        keyed = catalog.keyed_specification(service.id)
        phase = service.release
        assert keyed is not None, "nothing has run since the request was authenticated"
        blocker = "" if service.active else "it is not active"
        return DeployState(
            msgspec.structs.replace(service.specification, version=keyed.version, runs_on=AllowedNodes()),
            keyed.target.origins.flags,
            keyed.mark.base,
            list_group_platforms(nodes, service.specification.environment),
            blocker or (unset_secrets_message(service) if service.unset_secrets else ""),
            (phase.reason or "It failed.") if phase.state == "failed" else "",
            group=self._node.core.identity.group,
            readers=tuple(self._node.core.keyring.list_variable_readers(service)[:READERS_MAX]),
            access=self._node.core.catalog.count_access_revisions(service.id),
        )

    async def _add_rollout(self, service: Service, state: DeployState) -> DeployState:
        if state.blocker:
            return state
        try:
            found: PlacementExplanation = await self._node.core_client.submit(ExplainService(service.id))
        except CollaError as error:
            if error.code not in ("no_master", "timeout"):
                raise
            return state  # A master is being elected, so nothing is known to be ready.
        version = service.specification.version
        phase = service.release
        serving = [
            phase.is_proven and replica.version == version
            for replica in found.replicas
            if replica.phase in SERVING
        ]
        failed = phase.version if phase.reverted else version
        # While the group may still restore the earlier version, a crash is not the outcome yet.
        failures = [
            replica.detail or "it ended"
            for replica, _ in found.failed
            if replica.version == failed and not phase.has_fallback
        ]
        starting = sum(
            replica.phase is ReplicaPhase.STARTING and replica.version == version
            for replica in found.replicas
        )
        return msgspec.structs.replace(
            state,
            ready=sum(serving),
            outdated=serving.count(False),
            failure="".join(failures[-1:]),
            starting=starting,
        )

    async def _submit(self, service: Service, data: bytes) -> DeploymentProgress:
        """Return the chunks that a deployment still needs, or publish it if there are none."""
        core = self._node.core
        if service.id in self._submitting:
            raise _busy_error()
        deployment = core.key_deployments.check(service.id, data, now())
        wanted = deployment.content.specification
        self._submitting.add(service.id)
        try:
            with self._node.objects.pinned(wanted.object):
                missing = await self._list_missing(service, wanted)
                return (
                    DeploymentProgress(tuple(missing))
                    if missing
                    else await self._publish(service, deployment)
                )
        finally:
            self._submitting.remove(service.id)

    async def _list_missing(self, service: Service, wanted: SignedSpecification) -> dict[bytes, int]:
        objects = self._node.objects
        earlier = self._uploads.pop(service.id, None)
        if earlier is None and len(self._uploads) >= UPLOADS_MAX:
            earlier = self._uploads.pop(next(iter(self._uploads)))
        if (
            earlier is not None
            and earlier.object != wanted.object
            and earlier.object in self._received
            and not objects.has(earlier.object)
        ):
            await objects.delete_unless_pinned(earlier.object)
        if not objects.has(wanted.object):
            await objects.check_space(wanted.object_bytes)
            self._check_contribution(service.owner, wanted.object, wanted.object_bytes)
        upload = self._uploads[service.id] = _DeploymentUpload(wanted.object, {})
        if await objects.begin_fetch(wanted.object):
            self._received[wanted.object] = wanted.object_bytes
            self._node.runner.post(PartialObjectLeft(wanted.object))
        missing = await objects.missing_chunks(wanted.object)
        if wanted.object in self._received and missing:
            # The manifests of a directory with many files can be larger than the files.
            size_bytes = max(self._received[wanted.object], sum(chunk.size for chunk in missing))
            self._check_contribution(service.owner, wanted.object, size_bytes)
            self._received[wanted.object] = size_bytes
        if objects.has_chunk(ChunkId(wanted.object)):
            manifest = await objects.manifest(wanted.object)
            if isinstance(manifest, FileManifest) or content_size(manifest) != wanted.object_bytes:
                text = "The deployment's files are not a directory of the size that it states."
                raise CollaError("bad_deployment", text, "Deploy again.")
        upload.missing.update((chunk.id, chunk.size) for chunk in missing)
        return upload.missing

    def _check_contribution(self, owner: MemberId, wanted: ObjectId, size_bytes: int) -> None:
        """Raise `CollaError` (`no_capacity`) unless an upload fits in the contributed disk space."""
        core = self._node.core
        stored = {local_object.object for local_object in self._node.objects.list_objects()}
        counted = core.holdings.contributed_objects()
        contribution = core.context.own.contribution
        self._received = {
            object_id: size for object_id, size in self._received.items() if object_id in stored
        }
        limit_bytes = contribution.disk_bytes - core.holdings.bytes_given()
        if contribution.share is not None and owner != core.membership.owner_of(core.identity.node):
            limit_bytes = min(limit_bytes, contribution.share.disk_bytes)
        others = (
            size
            for object_id, size in self._received.items()
            if object_id != wanted and object_id not in counted
        )
        if size_bytes > (free_bytes := limit_bytes - sum(others)):
            raise CollaError(
                "no_capacity",
                f"The files have {size_bytes:,} bytes, but only {max(free_bytes, 0):,} are free of the disk "
                "space that the gateway's node contributes.",
                "Ask its owner to contribute more, or use another gateway. Unused files go after an hour.",
            )

    async def _store_chunk(self, service: ServiceId, request: web.BaseRequest) -> None:
        upload = self._uploads.get(service)
        data = await _read_body(request, CHUNK_BYTES_MAX) if upload else b""
        chunk = ChunkId(digest(data))
        if upload is None or upload.missing.get(chunk) not in (0, len(data)):
            text = "The gateway does not expect this part of the files."
            raise CollaError("unexpected_chunk", text, "Deploy again, and not twice at the same time.")
        await self._node.objects.add_chunk(ChunkData(chunk, data))

    async def _publish(self, service: Service, deployment: VerifiedDeployment) -> DeploymentProgress:
        node = self._node
        wanted = deployment.content.specification
        await node.objects.finish_fetch(wanted.object)
        self._uploads.pop(service.id, None)
        node.runner.post(ObjectStored(wanted.object, wanted.object_bytes))
        placed: ObjectPlaced = await node.core_client.submit(
            PlaceObject(wanted.object, wanted.object_bytes, service.id), PLACE_TIMEOUT_S
        )
        warnings = []
        if placed.copies < placed.wanted:
            text = f"Only {placed.copies} of {placed.wanted} copies of the files are stored."
            warnings.append(warn_about_service(service.name, "copies_missing", text))
        if wanted.volume and not wanted.release_command:  # A guarded release takes its own snapshot.
            _, failure = await snapshot_before_change(ApiContext(node), service, "update")
            if failure:
                text = (
                    "The gateway could not take a snapshot of the volume before the update. Only the nodes "
                    "of the service's owner, its delegates and administrators may do that."
                )
                warnings.append(warn_about_service(service.name, "no_undo_snapshot", text))
        written: ServiceWritten = await node.core_client.submit(SubmitDeployment(service.id, deployment.data))
        log.info("published version %d of %s for a deploy key", wanted.version, service.name)
        return DeploymentProgress((), written.copies, tuple(warnings))


def _busy_error() -> CollaError:
    return CollaError("busy", "The gateway is busy with other deployments.", "Try again in a moment.")


async def _read_body(request: web.BaseRequest, bytes_max: int) -> bytes:
    """Return a request's body. Raises `CollaError` (`too_large` or `timeout`)."""
    length = request.content_length
    if length is None or length > bytes_max or "Content-Encoding" in request.headers:
        text = f"The request must state its length, be uncompressed, and have at most {bytes_max} bytes."
        raise CollaError("too_large", text, "Deploy with `colla deploy PATH`.")
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            return await request.content.readexactly(length)
    except (OSError, EOFError, web.RequestPayloadError):
        raise CollaError("timeout", "The request's body did not arrive.", "Deploy again.") from None
