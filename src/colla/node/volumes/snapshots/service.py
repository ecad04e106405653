"""Takes, prunes and restores volume snapshots, serves snapshot RPCs, and purges the trash.

Invariants:
- A snapshot gets its name only after a volume replica has synced it, and a repository stores its index.
- A service's snapshots are stored one at a time, and each captures the state at the time of its request.
- A node whose clock disagrees with the others neither prunes nor purges.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from pathlib import Path
from typing import Final

import msgspec

from colla.api.volumes import TRASH_RETENTION_DAYS
from colla.capture.protocol import FileChange
from colla.core.contract.effects import LocalEvent
from colla.core.contract.events import CoreEvent, ObjectStored
from colla.core.node import Core
from colla.core.objects.names import ObjectNameBody
from colla.core.objects.requests import NameObject, ObjectPlaced, PlaceObject
from colla.core.services.catalog import may_change
from colla.core.services.requests import RemoveService
from colla.core.volumes.requests import DescribeVolume
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.service import SecretText, Service
from colla.model.volume import VolumeStatus
from colla.node.links.peer_rpc import PeerRpc
from colla.node.objects import ObjectStore
from colla.node.objects.service import PLACE_TIMEOUT_S, ObjectService, no_capacity_error
from colla.node.runner import CoreClient, now
from colla.node.storage.durable_files import remove_tree, translate_disk_errors
from colla.node.volumes import ReadView, VolumeManager
from colla.node.volumes.retention import DAY_S, HOUR_S
from colla.node.volumes.snapshots import placement
from colla.node.volumes.snapshots.index import INDEX_BYTES_MAX, SnapshotIndex, decode_index
from colla.node.volumes.snapshots.names import (
    SnapshotMetadata,
    SnapshotTrigger,
    VolumeSnapshot,
    list_snapshots,
    next_sequence,
    next_snapshot_path,
    select_expired,
)
from colla.node.volumes.snapshots.rpc import (
    IDLE_TIMEOUT_S,
    MANAGE_VOLUME,
    READ_VOLUME,
    RESPONSE_TIMEOUT_S,
    SnapshotRequest,
    SnapshotResponse,
    VolumeReadRequest,
    authorize_request,
    decode_tree,
    encode_tree,
)
from colla.node.volumes.snapshots.tree_stream import TreeStream, validated_changes
from colla.node.volumes.volume_replica import StorageRole
from colla.tasks import BackgroundTasks

log = logging.getLogger(__name__)

MAINTENANCE_INTERVAL_S: Final = 60.0
SNAPSHOT_WAIT_S: Final = 15.0
"""How long a request waits for its snapshot. A larger snapshot continues to be stored in the background."""
PENDING_SNAPSHOTS_MAX: Final = 4
"""The limit per service."""
VERSION_POLL_S: Final = 0.05
PURGE_GRACE_S: Final = HOUR_S
"""How long a node must be in contact with the others before it purges a service, since it may have missed a
restore from the trash.
"""


def purge_at_s(service: Service) -> float:
    """Return the Unix time from which a removed service and its data may be deleted permanently.

    A removed service stays restorable (in the trash) for 30 days. The result is 0 if the service is not in
    the trash.
    """
    return service.trashed_ms / 1000 + TRASH_RETENTION_DAYS * DAY_S if service.trashed_ms else 0.0


class SnapshotService:
    """Takes, deletes, reads and restores snapshots of service volumes, on this node or by RPC on another.

    It also permanently deletes removed services once they can no longer be restored. Methods raise
    `CollaError`.
    """

    def __init__(
        self,
        directory: Path,
        core: Callable[[], Core],
        volumes: VolumeManager,
        objects: ObjectStore,
        object_service: ObjectService,
        rpc: PeerRpc,
        requests: CoreClient,
        post: Callable[[CoreEvent], None],
        notify: Callable[[LocalEvent], None],
    ) -> None:
        """`directory` holds temporary files while a snapshot is being stored."""
        self._directory = directory
        self._core = core
        self._volumes = volumes
        self._objects = objects
        self._object_service = object_service
        self._rpc = rpc
        self._submit = requests.submit
        self._post = post
        self._notify = notify
        self._background = BackgroundTasks()
        self._locks: dict[ServiceId, asyncio.Lock] = {}
        self._pending: Counter[ServiceId] = Counter()
        self._failed: dict[ServiceId, tuple[float, str]] = {}
        self._overdue_s: dict[ServiceId, float] = {}
        self._reconciling: dict[ServiceId, asyncio.Task[None]] = {}
        rpc.register(READ_VOLUME, self._send_tree, authorize=self._authorize_reading)
        rpc.register(MANAGE_VOLUME, self._execute, authorize=self._authorize_operation)

    async def close(self) -> None:
        """Cancel the snapshots that are still being stored."""
        await self._background.cancel_and_wait()

    # -- periodic maintenance -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Once a minute, take hourly snapshots that are due, and delete expired snapshots and services.

        It first deletes the temporary files of interrupted snapshots. Runs until canceled.
        """
        await asyncio.to_thread(remove_tree, self._directory)
        while True:
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)
            await self.run_maintenance(time.time(), time.monotonic())

    async def run_maintenance(self, wall_s: float, awake_s: float) -> None:
        """Do one round of snapshot upkeep for all services. Failures are logged, and the next round retries.

        For each volume of which this node is primary, it deletes the snapshots that the retention policy no
        longer keeps, and takes a snapshot if the volume has changed and none was attempted in this clock
        hour.

        Each volume replica on this node deletes the snapshots that have lost their names, and sends the
        others to the volume replicas that lack them. That continues in the background.

        It also permanently deletes a service that was removed over 30 days ago, if the local member may do so
        and the volume's nodes have been online for an hour. Nothing is deleted while this node's clock
        appears to be wrong.

        Args:
            wall_s: The current Unix time.
            awake_s: A monotonic time that does not advance while the computer is suspended.
        """
        overdue_s = self._overdue_s
        self._overdue_s = {}
        for service in self._core().catalog.services():
            self.start_reconciling(service, awake_s)
            try:
                is_primary = (
                    service.id in self._volumes.services()
                    and self._volumes.get_volume_replica(service.id).role is StorageRole.PRIMARY
                )
                if is_primary and not self._pending[service.id]:
                    try:
                        await self._prune(service)
                    except CollaError as error:
                        log.warning(
                            "pruning the snapshots of %s failed; retrying in a minute: %s",
                            service.name,
                            error,
                        )
                    await self._snapshot_if_due(service, wall_s)
                if 0 < purge_at_s(service) <= wall_s and await self._may_purge(service):
                    self._overdue_s[service.id] = since_s = overdue_s.get(service.id, awake_s)
                    if awake_s - since_s >= PURGE_GRACE_S:
                        await self._submit(RemoveService(service.id))
            except CollaError as error:
                log.warning("volume maintenance for %s failed; retrying in a minute: %s", service.name, error)

    def start_reconciling(self, service: Service, awake_s: float) -> None:
        """Start sending a local volume's snapshots to the nodes that lack them, unless that is under way."""
        if service.id in self._volumes.services() and service.id not in self._reconciling:
            self._reconciling[service.id] = self._background.spawn(self._reconcile(service, awake_s))

    async def _reconcile(self, service: Service, awake_s: float) -> None:
        try:
            core = self._core()
            retained = self._volumes.get_snapshots(service.id)
            named = {snapshot.metadata.digest for snapshot in self.list_snapshots(service.id)}
            status: VolumeStatus = await self._submit(DescribeVolume(service.id))
            allowed = [
                node.id
                for node in core.membership.nodes()
                if service.allows_node(node.id, core.membership.owner_of(node.id))
            ]
            await placement.reconcile(retained, named, status, allowed, awake_s)
        except CollaError as error:
            log.warning("copying the snapshots of %s failed; retrying in a minute: %s", service.name, error)
        finally:
            del self._reconciling[service.id]

    async def _snapshot_if_due(self, service: Service, wall_s: float) -> None:
        last = next((snapshot.metadata for snapshot in self.list_snapshots(service.id)), None)
        tried_s = (last.at_s if last else 0.0, self._failed.get(service.id, (0.0, ""))[0])
        if any(at_s // HOUR_S == wall_s // HOUR_S for at_s in tried_s):
            return
        status: VolumeStatus = await self._submit(DescribeVolume(service.id))
        if status.confirmed.number and (last is None or last.position != status.confirmed):
            await self._take_snapshot(service, "hourly")

    async def _prune(self, service: Service) -> None:
        if not self._is_clock_suspect():
            for snapshot in select_expired(self.list_snapshots(service.id)):
                await self._object_service.remove(snapshot.binding.path, replace=True)

    def _is_clock_suspect(self) -> bool:
        core = self._core()
        skewed = core.clocks.find_skewed(now())
        return core.identity.node in skewed or 2 * len(skewed) > len(core.context.online_peers())

    async def _may_purge(self, service: Service) -> bool:
        """Return whether purging is allowed, and every node that could know of a restore is online."""
        core = self._core()
        if (
            not may_change(core.membership, core.context.require_member(), service.owner)
            or self._is_clock_suspect()
        ):
            return False
        status: VolumeStatus = await self._submit(DescribeVolume(service.id))
        volume_replicas = [
            volume_replica.node
            for volume_replica in status.replicas
            if volume_replica.role != "former" and core.membership.node(volume_replica.node)
        ]
        required_nodes = volume_replicas or [node.id for node in core.membership.nodes()]
        return (
            all(map(core.presence.is_present, required_nodes)) and core.catalog.service(service.id) == service
        )

    # -- taking snapshots -----------------------------------------------------------------------------------

    async def take_before_release(self, service: Service) -> str:
        """As the primary, take the snapshot for `colla rollback --with-volume` while no program is running.

        Returns:
            "", or a warning if that failed. The release continues, because its failure needs no snapshot.
        """
        head = self._volumes.get_volume_replica(service.id).head.position
        before = self._core().catalog.previous_specification(service.id)
        if before is None or service.release.state != "pending" or not head.number:
            return ""
        taken = (
            snapshot.metadata
            for snapshot in self.list_snapshots(service.id)
            if snapshot.metadata.trigger == "update"
        )
        if any(
            (metadata.version, metadata.position.number) == (before.version, head.number)
            for metadata in taken
        ):
            return ""
        try:
            await self._take_snapshot(msgspec.structs.replace(service, specification=before), "update")
        except CollaError as error:
            log.warning("no snapshot of %s was taken before its release: %s", service.name, error)
            return f"No snapshot was kept, so a rollback cannot restore the data from before. {error}"
        return ""

    async def _take_snapshot(self, service: Service, trigger: SnapshotTrigger) -> str:
        """Take a snapshot and return its name, or "" if it is still being stored."""
        if self._pending[service.id] >= PENDING_SNAPSHOTS_MAX:
            raise CollaError(
                "busy", f"Earlier snapshots of {service.name} are still being stored.", "Try again later."
            )
        await self._volumes.capture_pending_writes(service.id)
        view_scope = contextlib.AsyncExitStack()
        view = await view_scope.enter_async_context(self._volumes.read_view(service.id))
        version = service.specification.version
        digest = view.version.totals.digest
        metadata = SnapshotMetadata(time.time(), trigger, version, view.position, digest)
        self._pending[service.id] += 1

        async def store() -> VolumeSnapshot | CollaError:
            try:
                async with view_scope, self._locks.setdefault(service.id, asyncio.Lock()):
                    snapshot = await self._store(service, metadata, view)
            except CollaError as error:
                text = f"The latest snapshot of {service.name} could not be stored. {error}"
                self._failed[service.id] = (metadata.at_s, text)
                self._notify(LocalEvent("snapshot_failed", text, service.id))
                return error
            finally:
                self._pending[service.id] -= 1
            self._failed.pop(service.id, None)
            return snapshot

        storing = self._background.spawn(store())
        # An import waits without a timeout, because only this snapshot has the secrets that it replaces.
        await asyncio.wait([storing], timeout=None if trigger == "import" else SNAPSHOT_WAIT_S)
        result = storing.result() if storing.done() else None
        if isinstance(result, CollaError):
            raise result
        return result.name if result else ""

    async def _store(self, service: Service, metadata: SnapshotMetadata, view: ReadView) -> VolumeSnapshot:
        status: VolumeStatus = await self._submit(DescribeVolume(service.id))
        await placement.retain_on_replicas(self._volumes.get_snapshots(service.id), view.version, status)
        scratch = self._directory / service.id.hex()
        with translate_disk_errors(scratch), contextlib.ExitStack() as stack:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            stack.callback(scratch.unlink, missing_ok=True)
            await asyncio.to_thread(
                scratch.write_bytes, msgspec.msgpack.encode(SnapshotIndex(service.secrets))
            )
            stored = await self._objects.put(scratch, encrypted=True)
            stack.enter_context(self._objects.pinned(stored.object))
            self._post(ObjectStored(stored.object, stored.size))
            copies: ObjectPlaced = await self._submit(
                PlaceObject(stored.object, stored.size, service.id), PLACE_TIMEOUT_S
            )
            if not copies.copies:
                raise no_capacity_error(copies)
            me = self._core().identity.node
            sequence = next_sequence(self.list_snapshots(service.id), view.position)
            metadata = msgspec.structs.replace(metadata, sequence=sequence)
            binding = ObjectNameBody(
                next_snapshot_path(self._core().names, service.id, me),
                stored.object,
                stored.size,
                view.size_bytes,
                view.version.totals.entries,
                directory=False,
                note=msgspec.msgpack.encode(metadata),
            )
            await self._submit(NameObject(binding, replace=True, content_key=SecretText(stored.key.hex())))
        return VolumeSnapshot(binding, me, metadata)

    # -- reading snapshots ----------------------------------------------------------------------------------

    def list_snapshots(self, service: ServiceId) -> list[VolumeSnapshot]:
        """Return the service's snapshots, newest first."""
        return list_snapshots(self._core().names, service)

    async def find_holders(self, status: VolumeStatus) -> placement.SnapshotHolders:
        """Ask the volume replicas in `status` which snapshots they retain, unless there are none."""
        if not self.list_snapshots(status.service):
            return placement.SnapshotHolders()
        return await placement.find_holders(self._volumes.get_snapshots(status.service), status)

    async def load_index(self, snapshot: VolumeSnapshot) -> SnapshotIndex:
        """Fetch, decrypt and decode the snapshot's index, which holds its secrets."""
        encoded = b""
        async for piece in self._object_service.read(snapshot.binding.path, snapshot.binding.object):
            if len(encoded := encoded + piece) > INDEX_BYTES_MAX:
                break
        return decode_index(encoded)

    async def _read_tree(self, service: ServiceId, snapshot_name: str) -> AsyncIterator[FileChange]:
        snapshot = next(
            (listed for listed in self.list_snapshots(service) if listed.name == snapshot_name), None
        )
        if snapshot is None:
            await self._volumes.capture_pending_writes(service)
        async with (
            self._volumes.read_snapshot(service, snapshot.metadata.digest)
            if snapshot
            else self._volumes.read_view(service, snapshot_name)
        ) as view:
            async for change in view.changes():
                yield change

    # -- RPCs -----------------------------------------------------------------------------------------------

    async def read(self, node: NodeId, service: ServiceId, snapshot_name: str) -> AsyncIterator[FileChange]:
        """Yield the full contents of a service's volume as file metadata and data, read through `node`.

        Args:
            node: The node that does the reading. It may be this node. For a snapshot, it must be one that
                retains it.
            snapshot_name: The name of a snapshot, or of a diverged state (a branch) that `node` has saved. If
                it is empty, the volume's current contents are read.
        """
        chunks = self._rpc.stream(
            node, READ_VOLUME, VolumeReadRequest(service, snapshot_name), IDLE_TIMEOUT_S
        )
        async with contextlib.aclosing(chunks):
            async for change in decode_tree(chunks):
                yield change

    async def call(
        self, node: NodeId, request: SnapshotRequest, tree: TreeStream | None = None
    ) -> SnapshotResponse:
        """Have `node` perform an operation on a service's volume, such as taking or restoring a snapshot.

        `node` may be this node. Use `read` instead to get a volume's contents.

        Args:
            tree: The new volume contents, for a `replace` request that names no snapshot.

        Raises:
            CollaError: The node is unreachable, refuses the request, or fails to perform it.
        """
        is_slow = request.operation == "replace" or request.trigger == "import"
        timeout_s = DAY_S if is_slow else SNAPSHOT_WAIT_S + RESPONSE_TIMEOUT_S
        return await self._rpc.call(
            node, MANAGE_VOLUME, request, timeout_s, encode_tree(tree) if tree else None
        )

    async def _authorize_reading(self, caller: NodeId, request: VolumeReadRequest) -> None:
        authorize_request(self._core(), await self._wait_for_service(request.service), caller)

    async def _authorize_operation(self, caller: NodeId, request: SnapshotRequest) -> None:
        service = await self._wait_for_service(request.service, request.version)
        accesses_data = request.operation not in ("capture", "snapshot")
        authorize_request(self._core(), service, caller, accesses_data=accesses_data)

    async def _wait_for_service(self, service_id: ServiceId, version: int = 0) -> Service:
        for _ in range(round(RESPONSE_TIMEOUT_S / 2 / VERSION_POLL_S)):
            service = self._core().catalog.service(service_id)
            if service is not None and service.specification.version >= version:
                return service
            await asyncio.sleep(VERSION_POLL_S)
        raise CollaError(
            "not_ready",
            "The node that has the volume has not received this version of the service yet.",
            "Try again.",
        )

    def _send_tree(self, caller: NodeId, request: VolumeReadRequest) -> AsyncGenerator[bytes, None]:
        return encode_tree(self._read_tree(request.service, request.snapshot))

    async def _execute(
        self, caller: NodeId, request: SnapshotRequest, chunks: AsyncIterator[bytes]
    ) -> SnapshotResponse:
        service = await self._wait_for_service(request.service)
        if request.operation == "snapshot":
            return SnapshotResponse(await self._take_snapshot(service, request.trigger))
        if request.operation == "replace":
            tree = self._read_tree(service.id, request.snapshot) if request.snapshot else decode_tree(chunks)
            return SnapshotResponse(
                await self._volumes.replace(service.id, validated_changes(tree), "before a restore")
            )
        if request.operation == "drop":
            await self._volumes.drop_branch(service.id, request.snapshot)
            return SnapshotResponse()
        report = self._volumes.capture_status(service.id)
        problem = self._failed.get(service.id, (0.0, ""))[1]
        ingest = self._volumes.get_running_ingest(service.id)
        code = "snapshot_failed" if problem else ""
        if not (report and ingest):
            return SnapshotResponse(problem=problem, problem_code=code)
        if report.error:
            problem = report.error
            code = report.code
        return SnapshotResponse(report.mode, report.reason, problem, ingest.sidecar_bytes_max, code)
