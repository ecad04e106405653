"""Connects restore points to the rest of the node, and lets their owners list and read them on other nodes.

Invariants:
- No call from another node changes or deletes a restore point.
- Another node gets a restore point only if its member owned the service at that time, or owns it now.
- The files of a protected restore point's program stay on this node for as long as the restore point does.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from pathlib import Path
from random import SystemRandom
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from colla.api.paths import RESTORE_POINTS_NAME
from colla.api.volumes import RESTORE_POINT_PREFIX, RestorePointReason
from colla.capture.protocol import FileChange
from colla.core.contract.events import CoreEvent, ObjectStored, RestorePointsMeasured, RestorePointUsage
from colla.core.contract.roles import Permission
from colla.core.contract.views import NodeIdentity
from colla.core.node import Core
from colla.core.objects.service_objects import is_service_key
from colla.core.services.secrets import list_needed_secrets, open_keys, seal_keys
from colla.model import encrypted_variables
from colla.model.encryption import DecryptionKey
from colla.model.errors import CollaError
from colla.model.ids import KEY, NAME_PATTERN, MemberId, NodeId, ObjectId, ServiceId, short_id
from colla.model.secret_encryption import decrypt_value, unwrap_content_key
from colla.model.service import Service
from colla.model.volume import Count
from colla.node.links.peer_rpc import PeerRpc, RpcMethod
from colla.node.objects import ObjectStore
from colla.node.objects.service import ObjectService
from colla.node.volumes import VolumeManager
from colla.node.volumes.snapshots import retention
from colla.node.volumes.snapshots.archived import ArchivedHistory, load_archived
from colla.node.volumes.snapshots.history import SnapshotHistory, VolumeHistory
from colla.node.volumes.snapshots.index import INDEX_BYTES_MAX
from colla.node.volumes.snapshots.key_values import KeyValueRecorder
from colla.node.volumes.snapshots.rpc import (
    CHUNK_BYTES_MAX,
    IDLE_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
    RPCS_MAX,
    decode_tree,
    encode_tree,
)
from colla.node.volumes.snapshots.stateless import StatelessHistorySet
from colla.node.volumes.store import DIGEST_BYTES, ServiceDefinition, SnapshotEntry

log = logging.getLogger(__name__)

MEASURE_INTERVAL_S: Final = 1.0
OPEN_RETRY_S: Final = 30.0
FETCH_INTERVAL_S: Final = 5.0
FETCH_RETRY_S: Final = 300.0
"""How long to wait after the files of a program could not be fetched."""
LIST_TIMEOUT_S: Final = 5.0
LISTED_MAX: Final = 2048
"""How many restore points one node lists in one response."""

HeldRestorePoints: TypeAlias = SnapshotHistory | ArchivedHistory
_PointId = Annotated[str, Meta(pattern=rf"\A{RESTORE_POINT_PREFIX}[0-9a-f]{{8}}\Z")]
_ServiceId = Annotated[ServiceId, Meta(max_length=32)]
_UnixTime = Annotated[float, Meta(ge=0, le=2**36)]


class RestorePointQuery(msgspec.Struct, frozen=True):
    """Asks for the restore points of the services that have had a name or have an ID, or with neither all."""

    name: Annotated[str, Meta(max_length=255)] = ""
    service: _ServiceId = ServiceId(b"")


class RestorePointSummary(msgspec.Struct, frozen=True):
    """What a node reports about one of its restore points. The fields are those of `RestorePointInfo`."""

    id: _PointId
    service: _ServiceId
    name: Annotated[str, Meta(max_length=63, pattern=rf"\A{NAME_PATTERN.pattern}\Z")]
    owner: Annotated[MemberId, KEY]
    reason: RestorePointReason
    at_s: _UnixTime
    written_at_s: _UnixTime
    protected_for_s: _UnixTime
    version: Count
    size_bytes: Count
    digest: Annotated[bytes, Meta(max_length=DIGEST_BYTES)]
    has_volume: bool = True
    key_count: Count = 0


class RestorePointListing(msgspec.Struct, frozen=True):
    """The restore points on one node that the caller may read."""

    points: Annotated[tuple[RestorePointSummary, ...], Meta(max_length=LISTED_MAX)]


class RestorePointRequest(msgspec.Struct, frozen=True):
    """Asks for the definition or the contents of one restore point."""

    service: _ServiceId
    id: _PointId


LIST_RESTORE_POINTS: Final = RpcMethod(
    "list-restore-points",
    RestorePointQuery,
    RestorePointListing,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    response_bytes_max=LISTED_MAX * 512,
)
DESCRIBE_RESTORE_POINT: Final = RpcMethod(
    "describe-restore-point",
    RestorePointRequest,
    ServiceDefinition,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    response_bytes_max=2 * INDEX_BYTES_MAX,
)
READ_RESTORE_POINT: Final = RpcMethod(
    "read-restore-point",
    RestorePointRequest,
    bytes,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    response_bytes_max=CHUNK_BYTES_MAX,
    idle_timeout_s=IDLE_TIMEOUT_S,
)


class ServiceDefinitions:
    """Builds the current definitions of the services with, or of those without, a volume."""

    def __init__(self, core: Callable[[], Core], *, with_volume: bool = True) -> None:
        self._core = core
        self._with_volume = with_volume
        self._cached: dict[ServiceId, tuple[Service, int, KeyValueRecorder]] = {}

    def describe(self, service_id: ServiceId) -> ServiceDefinition | None:
        """Return a service's definition, as the same object until it changes, or None if there is none."""
        core = self._core()
        service = core.catalog.service(service_id)
        if service is None or (service.specification.volume is not None) != self._with_volume:
            self._cached.pop(service_id, None)
            return None
        missing_count = len(core.keyring.missing_secrets(service_id))
        cached = self._cached.get(service_id)
        if cached is not None and cached[0] is service and cached[1] == missing_count:
            return cached[2].describe(core)
        keys = {
            secret.id: sealed
            for secret in list_needed_secrets(service)
            if (sealed := core.keyring.export_keys(service, [secret.id], core.identity.node))
        }
        definition = ServiceDefinition(
            service.specification,
            service.owner,
            service.origins,
            service.secrets,
            keys,
            service.replicas,
            service.delegates,
        )
        recorder = KeyValueRecorder(service_id, definition)
        self._cached[service_id] = (service, missing_count, recorder)
        return recorder.describe(core)


class RestorePointService:
    """Serves this node's restore points, and reads those of other nodes. Methods raise `CollaError`."""

    def __init__(
        self,
        directory: Path,
        core: Callable[[], Core],
        volumes: VolumeManager,
        objects: ObjectStore,
        object_service: ObjectService,
        rpc: PeerRpc,
        post: Callable[[CoreEvent], None],
    ) -> None:
        self._core = core
        self._directory = directory
        self._volumes = volumes
        self._objects = objects
        describe = ServiceDefinitions(core, with_volume=False).describe
        self.stateless = StatelessHistorySet(
            directory / RESTORE_POINTS_NAME, core, describe, volumes.context.boot_s
        )
        self._archived: list[ArchivedHistory] | None = None
        self._archive_lock = asyncio.Lock()
        self._object_service = object_service
        self._rpc = rpc
        self._post = post
        self._opened = asyncio.Event()
        """Is set after the first attempt to open each store."""
        self._are_all_open = False
        rpc.register(LIST_RESTORE_POINTS, self._list, authorize=rpc.require_member)
        rpc.register(DESCRIBE_RESTORE_POINT, self._describe, authorize=self._find)
        rpc.register(READ_RESTORE_POINT, self._send_tree, authorize=self._find)

    async def list_local(self) -> list[VolumeHistory]:
        """Return the volume replicas on this node that have restore points, once all have been opened."""
        await self._opened.wait()
        return self._volumes.list_histories()

    async def _list_held(self) -> list[HeldRestorePoints]:
        volumes = await self.list_local()
        async with self._archive_lock:
            if self._archived is None:
                group = self._core().identity.group
                self._archived = await load_archived(self._directory.parent, group, self._volumes.context)
        # The computer's owner may have deleted an archive.
        archived = [held for held in self._archived if held.path.exists()]
        return [*volumes, *self.stateless.list_histories(), *archived]

    async def delete(self, point_id: str) -> None:
        """Delete one of this node's restore points for this computer's owner, or raise `not_found`."""
        for held in await self._list_held():
            if any(point.id == point_id for point in held.points):
                if isinstance(held, VolumeHistory):
                    await self._volumes.delete_restore_points(held.service, [point_id])
                else:
                    await held.delete([point_id])
                return
        hint = "Only the owner of the node that has a restore point can delete it, at that computer."
        raise CollaError("not_found", f"This node has no restore point {point_id}.", hint)

    async def follow_stateless_services(self) -> None:
        """Take and expire the restore points of the services without a volume. Never returns."""
        await self._opened.wait()
        await self.stateless.run()

    # -- disk space and programs ----------------------------------------------------------------------------

    async def open_stores(self) -> None:
        """Open all stored volumes, and retry those that fail, for example because the disk is full."""
        while not self._are_all_open:
            self._are_all_open = all([await self._volumes.open_all(), await self.stateless.open_all()])
            self._opened.set()
            if not self._are_all_open:
                await asyncio.sleep(OPEN_RETRY_S)

    async def report_usage(self) -> None:
        """Keep the core informed of the space that it does not measure itself. Never returns."""
        while True:
            found = [*await self.list_local(), *self.stateless.list_histories()]
            core = self._core()
            stored = core.holdings.contributed_objects() if found else {}
            measured = (measure_usage(core, history, stored) for history in found)
            usages = tuple(usage for usage in measured if usage.disk_bytes or usage.program_bytes)
            if usages != core.volumes.restore_point_usages:
                self._post(RestorePointsMeasured(usages))
            await asyncio.sleep(MEASURE_INTERVAL_S)

    def needs_object(self, object_id: ObjectId) -> bool:
        """Return whether a restore point has this program or value. It may until all stores are open."""
        if not self._are_all_open or object_id in self.stateless.programs:
            return True
        volumes = self._volumes.list_histories()
        for history in (*volumes, *self.stateless.list_histories()):
            declared_bytes = history.values.get(object_id)
            if declared_bytes and 0 < self._core().holdings.get_size_bytes(object_id) <= declared_bytes:
                return True
        return any(object_id in _list_programs(local) for local in volumes)

    async def fetch_values(self) -> None:
        """Fetch the values of the key-value stores in restore points, as space allows. Never returns."""
        retry_at_s: dict[ObjectId, float] = {}
        while True:
            wanted = {
                value: (size_bytes, history.points[-1].definition.specification.owner)
                for history in (*await self.list_local(), *self.stateless.list_histories())
                for value, size_bytes in history.values.items()
            }
            retry_at_s = {value: at_s for value, at_s in retry_at_s.items() if value in wanted}
            core = self._core()
            refused: set[MemberId] = set()
            for value, (size_bytes, creator) in wanted.items():
                if core.holdings.get_size_bytes(value) > size_bytes:
                    retry_at_s[value] = math.inf
                is_due = retry_at_s.get(value, 0.0) <= time.monotonic()
                if not is_due or creator in refused or core.holdings.holds(value):
                    continue
                retry_at_s[value] = time.monotonic() + FETCH_RETRY_S
                free_bytes = core.contribution.disk_bytes - core.holdings.bytes_given()
                if size_bytes > free_bytes or not core.shares.fits(value, size_bytes, creator):
                    refused.add(creator)
                    continue
                try:
                    await self._object_service.ensure_local(value, core.identity.node, is_own=False)
                    # This request follows the core's accounting of the value, which the next check needs.
                    await self._object_service.find_holders([value])
                except CollaError as error:
                    log.info("a restore point lacks the value %s: %s", short_id(value), error)
            await asyncio.sleep(FETCH_INTERVAL_S)

    async def fetch_programs(self) -> None:
        """Fetch the programs of the restore points that this node lacks, as space allows. Never returns."""
        retry_at_s: dict[ObjectId, float] = {}
        while True:
            retry_at_s = {program: at_s for program, at_s in retry_at_s.items() if at_s > time.monotonic()}
            for local in await self.list_local():
                for program, size_bytes in _list_programs(local).items():
                    free_bytes = local.volume_replica.capacity_bytes - local.volume_replica.disk_bytes
                    if program in retry_at_s or size_bytes > free_bytes:
                        continue
                    try:
                        await self._object_service.ensure_local(
                            program, self._core().identity.node, is_own=False
                        )
                    except CollaError as error:
                        retry_at_s[program] = time.monotonic() + FETCH_RETRY_S
                        log.warning("a restore point lacks the program %s: %s", short_id(program), error)
            await asyncio.sleep(FETCH_INTERVAL_S)

    # -- server ---------------------------------------------------------------------------------------------

    def is_owner(self, node: NodeId, service_id: ServiceId, owner_at_the_time: MemberId) -> bool:
        """Return whether `node` belongs to a member who owned the service at that time, or owns it now."""
        core = self._core()
        member = core.membership.owner_of(node)
        service = core.catalog.service(service_id)
        return member == owner_at_the_time or (service is not None and member == service.owner)

    def may_restore(self, node: NodeId, service_id: ServiceId, owner_at_the_time: MemberId) -> bool:
        """Like `is_owner`, but also true for this node if a removal from the group leaves nobody else.

        That is so if it was the owner's node, or if both the owner and the service are gone. A removed member
        returns under a new ID, so an administrator could otherwise make a purge final.
        """
        core = self._core()
        if self.is_owner(node, service_id, owner_at_the_time):
            return True
        if node != core.identity.node:
            return False
        is_owner_gone = core.membership.member(owner_at_the_time) is None
        is_orphaned = is_owner_gone and core.catalog.service(service_id) is None
        return is_orphaned or node in core.membership.nodes_of(owner_at_the_time)

    def _may_read(self, caller: NodeId, service: ServiceId, point: SnapshotEntry) -> bool:
        return caller == self._core().identity.node or self.is_owner(caller, service, point.definition.owner)

    async def _list(self, caller: NodeId, query: RestorePointQuery) -> RestorePointListing:
        found = []
        # Anyone can transfer new services to the caller, which must not displace older ones.
        for local in sorted(await self._list_held(), key=lambda local: local.clock_s, reverse=True):
            service = local.service
            names = ["", *(point.definition.specification.name for point in local.points)]
            if service == query.service or query.name in names:
                found += [
                    _summarize(local, index)
                    for index, point in enumerate(local.points)
                    if self._may_read(caller, service, point)
                ]
        found.sort(key=lambda summary: summary.service != query.service)
        return RestorePointListing(tuple(found[:LISTED_MAX]))

    async def _find(
        self, caller: NodeId, request: RestorePointRequest
    ) -> tuple[HeldRestorePoints, SnapshotEntry]:
        for held in await self._list_held():
            if held.service == request.service:
                for point in held.points:
                    if point.id == request.id and self._may_read(caller, request.service, point):
                        return held, point
        hint = "Run `colla snapshot ls` to list your restore points."
        raise CollaError("not_found", f"The node has no restore point {request.id} of yours.", hint)

    async def _describe(self, caller: NodeId, request: RestorePointRequest) -> ServiceDefinition:
        """Return the definition, with the keys of its secrets sealed for the caller if it may restore."""
        identity = self._core().identity
        held, point = await self._find(caller, request)
        definition = point.definition
        sealed_for = identity
        if isinstance(held, ArchivedHistory):
            sealed_for = held.identity
            await self._offer_archived_program(held, definition.specification.object)
        if not self.may_restore(caller, request.service, definition.owner):
            return replace(definition, keys={})
        values = {entry.object for entry in definition.key_values.entries}
        if isinstance(held, ArchivedHistory) and values:
            lacking = [value for value in values if not self._objects.has(value)]
            await held.copy_values(lacking, self._objects, self._post)
        keys = {
            secret_id: seal_keys(identity.group, request.service, {secret_id: key}, caller, SystemRandom())
            for secret_id, key in _open_keys(sealed_for, request.service, definition).items()
        }
        return replace(definition, keys=keys)

    async def _offer_archived_program(self, held: ArchivedHistory, program: ObjectId) -> None:
        """Copy a program to this node's objects, from which the caller fetches it next."""
        if not self._objects.has(program):
            with self._objects.pinned(program):
                if (stored := await held.copy_program(program, self._objects)) is not None:
                    self._post(ObjectStored(program, stored.size))

    def _send_tree(self, caller: NodeId, request: RestorePointRequest) -> AsyncGenerator[bytes, None]:
        async def read_tree() -> AsyncIterator[FileChange]:
            held, point = await self._find(caller, request)
            if point.definition.specification.volume is None:
                return
            if isinstance(held, ArchivedHistory):
                async for change in held.read_tree(point):
                    yield change
                return
            with self._volumes.read_version(request.service, point.version) as view:
                async for change in view.changes():
                    yield change

        return encode_tree(read_tree())

    # -- client ---------------------------------------------------------------------------------------------

    async def search(self, query: RestorePointQuery) -> dict[NodeId, tuple[RestorePointSummary, ...]]:
        """Ask this node and all online nodes for restore points. A node that does not answer is left out.

        The volume's configuration is not consulted, because an attacker may have written it. Guests are
        not asked, because their nodes store nothing for others and could only invent restore points.
        """
        core = self._core()
        nodes = [core.identity.node, *(peer for peer in core.context.online_peers() if may_keep(core, peer))]
        found: dict[NodeId, tuple[RestorePointSummary, ...]] = {}

        async def ask(node: NodeId) -> None:
            try:
                found[node] = (await self._rpc.call(node, LIST_RESTORE_POINTS, query, LIST_TIMEOUT_S)).points
            except CollaError as error:
                log.info("cannot list the restore points on %s: %s", short_id(node), error)

        await asyncio.gather(*map(ask, nodes))
        return {node: found[node] for node in nodes if node in found}

    async def load_definition(
        self, node: NodeId, request: RestorePointRequest
    ) -> tuple[ServiceDefinition, dict[str, str]]:
        """Return a restore point's definition, and the values of those secrets that this node may read.

        The variables in its specification are in plaintext, if this node can decrypt all of them.
        """
        identity = self._core().identity
        definition = await self._rpc.call(node, DESCRIBE_RESTORE_POINT, request, RESPONSE_TIMEOUT_S)
        if not self.may_restore(identity.node, request.service, definition.owner):
            return definition, {}
        keys = await self.collect_keys(node, request, definition)
        values = {}
        variables: dict[str, encrypted_variables.SaltedValue] = {}
        for secret in definition.encrypted_values:
            value = decrypt_value(secret, keys.get(secret.id))
            if value is not None and secret in definition.secrets:
                values[secret.name] = value.text
            elif value is not None:
                variables |= encrypted_variables.parse_values(value)
        revealed = encrypted_variables.reveal_variables(definition.specification, variables)
        if not encrypted_variables.list_tags(revealed):
            definition = replace(definition, specification=revealed)
        return definition, values

    async def collect_keys(
        self, node: NodeId, request: RestorePointRequest, definition: ServiceDefinition
    ) -> dict[bytes, bytes]:
        """Return the keys for a restore point. If `node` lacks some, ask the others that have its version."""
        identity = self._core().identity
        keys = _open_keys(identity, request.service, definition)
        if len(keys) == len(definition.key_ids):
            return keys
        specification = definition.specification
        wanted = (request.service, specification.version)
        found = await self.search(RestorePointQuery(specification.name, request.service))
        for other, summaries in found.items():
            ids = [summary.id for summary in summaries if (summary.service, summary.version) == wanted]
            if other == node or not ids:
                continue
            similar = RestorePointRequest(request.service, ids[-1])
            try:
                supplied = await self._rpc.call(other, DESCRIBE_RESTORE_POINT, similar, LIST_TIMEOUT_S)
            except CollaError as error:
                log.info("cannot get the keys of a restore point from %s: %s", short_id(other), error)
            else:
                keys |= _open_keys(identity, request.service, replace(definition, keys=supplied.keys))
        return keys

    async def read(self, node: NodeId, request: RestorePointRequest) -> AsyncIterator[FileChange]:
        """Yield the full contents of a restore point on `node`, which may be this node."""
        chunks = self._rpc.stream(node, READ_RESTORE_POINT, request, IDLE_TIMEOUT_S)
        async with contextlib.aclosing(chunks):
            async for change in decode_tree(chunks):
                yield change


def may_keep(core: Core, node: NodeId) -> bool:
    """Return whether a node may store anything for others, which that of a guest may not."""
    role = core.membership.role_of(node)
    return role is not None and role.has_permission(Permission.OFFER)


def _open_keys(
    identity: NodeIdentity, service: ServiceId, definition: ServiceDefinition
) -> dict[bytes, bytes]:
    """Return the valid content keys in a definition that are wrapped or sealed for `identity`, by ID."""
    own_key = DecryptionKey(identity.secret.seed)
    keys = {}
    for secret in definition.encrypted_values:
        key = unwrap_content_key(identity.group, service, secret, identity.node, own_key)
        if key is None and (sealed := definition.keys.get(secret.id)):
            key = open_keys(identity.group, service, sealed, identity.node, own_key).get(secret.id)
        if key is not None and decrypt_value(secret, key) is not None:
            keys[secret.id] = key
    for key_id in definition.keys.keys() & set(definition.key_values.service_key_ids):
        key = open_keys(identity.group, service, definition.keys[key_id], identity.node, own_key).get(key_id)
        if key is not None and is_service_key(key, key_id):
            keys[key_id] = key
    return keys


def _list_programs(history: SnapshotHistory) -> dict[ObjectId, int]:
    return retention.choose_programs(history.points, history.definition)


def measure_usage(core: Core, history: SnapshotHistory, stored: dict[ObjectId, int]) -> RestorePointUsage:
    """Return what a service's restore points take. If the core manages it, that is only its old programs.

    The values of its key-value store count like programs.

    Args:
        stored: The real sizes of this node's objects in bytes. A specification can claim any size.
    """
    programs = _list_programs(history)
    if isinstance(history, VolumeHistory):
        is_managed = history.service in core.volumes.controllers
        disk_bytes = 0 if is_managed else history.volume_replica.disk_bytes
    else:
        is_managed = not retention.is_removed(history.points)
        disk_bytes = 0
    if is_managed and history.definition:
        del programs[history.definition.specification.object]
    programs |= history.values
    return RestorePointUsage(
        history.service,
        history.points[-1].definition.specification.owner,
        disk_bytes,
        sum(stored.get(program, 0) for program in programs),
        tuple(programs),
    )


def _summarize(local: HeldRestorePoints, index: int) -> RestorePointSummary:
    point = local.points[index]
    clock_s = local.clock_s
    remaining_s = max(1.0, retention.compute_expiry_s(local.points, index, clock_s) - clock_s)
    specification = point.definition.specification
    return RestorePointSummary(
        id=point.id,
        service=local.service,
        name=specification.name,
        owner=point.definition.owner,
        reason=point.reason,
        at_s=point.at_s,
        written_at_s=point.version.written_ms / 1000,
        protected_for_s=remaining_s if point.is_protected else 0.0,
        version=specification.version,
        size_bytes=point.version.totals.size_bytes,
        digest=point.version.totals.digest,
        has_volume=specification.volume is not None,
        key_count=len(point.definition.key_values.entries),
    )
