"""Reads a committed state of a volume as the difference from files that the reader already has.

The state contains every write that was acknowledged before the read began. It comes from this node's volume
replica if that has caught up, and otherwise from the primary. The caller then streams its inventory, and the
primary responds with the changes. Both are chunks of encoded messages of the capture protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final

from colla.capture import protocol
from colla.capture.fallback.inventory import VolumeInventory, diff_inventories
from colla.capture.protocol import FileChange, MalformedMessageError
from colla.core.node import Core
from colla.core.volumes.requests import DescribeVolume
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.service import Service
from colla.model.volume import NO_POSITION, VolumePosition, VolumeStatus
from colla.node.links.peer_rpc import PeerRpc, RpcMethod
from colla.node.runner import CoreClient
from colla.node.volumes import VolumeManager
from colla.node.volumes.replica.volume_replica import StorageRole
from colla.node.volumes.snapshots.rpc import (
    CHUNK_BYTES_MAX,
    IDLE_TIMEOUT_S,
    RPCS_MAX,
    VOLUME_HINT,
    VolumeRequest,
    authorize_request,
)
from colla.node.volumes.transfer.tree_stream import BATCH_BYTES

PRIMARY_WAIT_S = 60.0
PRIMARY_POLL_S = 0.2
CATCH_UP_S: Final = 30.0
"""How long a volume replica may take to learn that the wanted writes are committed."""
READ_CHANGES: Final = RpcMethod(
    "read-volume-changes",
    VolumeRequest,
    bytes,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    inputs=bytes,
    input_bytes_max=CHUNK_BYTES_MAX,
    response_bytes_max=CHUNK_BYTES_MAX,
    idle_timeout_s=IDLE_TIMEOUT_S,
    hint=VOLUME_HINT,
)


class CommittedStateReader:
    """Reads committed states of volumes for backups, and serves them. Methods raise `CollaError`."""

    def __init__(
        self,
        core: Callable[[], Core],
        volumes: VolumeManager,
        rpc: PeerRpc,
        requests: CoreClient,
    ) -> None:
        self._core = core
        self._volumes = volumes
        self._rpc = rpc
        self._submit = requests.submit
        rpc.register(READ_CHANGES, self._send_changes, authorize=self._authorize)

    async def wait_for_primary(self, service: Service) -> VolumeStatus:
        """Return the volume's status once a primary has a quorum. Raises `no_primary` after a minute."""
        for _ in range(round(PRIMARY_WAIT_S / PRIMARY_POLL_S)):
            status: VolumeStatus = await self._submit(DescribeVolume(service.id))
            if status.primary and status.confirmed != NO_POSITION:
                return status
            await asyncio.sleep(PRIMARY_POLL_S)
        text = f"The volume of {service.name} has no primary, so its committed state is unknown."
        raise CollaError("no_primary", text, f"Run `colla volume inspect {service.name}` for details.")

    async def read_changes(
        self, status: VolumeStatus, existing: VolumeInventory
    ) -> AsyncIterator[list[FileChange]]:
        """Yield batches of the changes from `existing` to a committed state, at `status` or later."""
        me = self._core().identity.node
        changes: AsyncIterator[list[FileChange]]
        if await self._wait_until_committed(status.service, status.confirmed) or status.primary == me:
            changes = self._read_local(status.service, status.confirmed, existing)
        else:
            changes = self._read_remote(status, existing)
        async for batch in changes:
            yield batch

    async def _wait_until_committed(self, service: ServiceId, position: VolumePosition) -> bool:
        if service not in self._volumes.services():
            return False
        local = self._volumes.get_volume_replica(service)
        if local.role is StorageRole.PRIMARY:
            # A write that no response followed, as by `colla exec`, is not acknowledged but expected too.
            await self._volumes.capture_pending_writes(service)
            position = max(position, local.head.position)
        return local.role is not StorageRole.FENCED and await local.wait_until(
            lambda: local.committed.position >= position, CATCH_UP_S
        )

    async def _read_local(
        self, service: ServiceId, position: VolumePosition, existing: VolumeInventory
    ) -> AsyncGenerator[list[FileChange], None]:
        local = self._volumes.get_volume_replica(service)
        if not local.exists or local.committed.position < position:
            text = "The volume's primary changed during the backup."
            raise CollaError("no_primary", text, "Try again.")
        store = local.store
        with local.pinned(local.committed) as version:
            wanted = await local.build_inventory(version, invalidate_corrupt=False, store=store)
            async for batch in local.read(version, diff_inventories(existing, wanted), store):
                yield batch

    async def _read_remote(
        self, status: VolumeStatus, existing: VolumeInventory
    ) -> AsyncIterator[list[FileChange]]:
        async def encode_inventory() -> AsyncIterator[bytes]:
            frames = bytearray()
            for message in existing.to_messages():
                frames += protocol.encode(message)
                if len(frames) >= BATCH_BYTES or isinstance(message, protocol.InventoryEnd):
                    yield bytes(frames)
                    frames.clear()

        request = VolumeRequest(status.service)
        decoder = protocol.CaptureFrameDecoder()
        chunks = self._rpc.stream(status.primary, READ_CHANGES, request, IDLE_TIMEOUT_S, encode_inventory())
        try:
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    messages = decoder.feed(chunk)
                    changes = [message for message in messages if isinstance(message, FileChange)]
                    if len(changes) != len(messages):
                        raise MalformedMessageError("it sent a message that is not a change")
                    yield changes
        except MalformedMessageError as error:
            raise self._rpc.unreachable_error(status.primary, READ_CHANGES, str(error)) from None

    def _require_service(self, request: VolumeRequest) -> Service:
        service = self._core().catalog.service(request.service)
        if service is None or service.id not in self._volumes.services():
            raise CollaError("busy", "The primary cannot send the volume now.", "Try again in a moment.")
        return service

    async def _authorize(self, caller: NodeId, request: VolumeRequest) -> None:
        authorize_request(self._core(), self._require_service(request), caller)

    async def _send_changes(
        self, caller: NodeId, request: VolumeRequest, chunks: AsyncIterator[bytes]
    ) -> AsyncGenerator[bytes, None]:
        existing = await _receive_inventory(chunks)
        position = (await self.wait_for_primary(self._require_service(request))).confirmed
        await self._wait_until_committed(request.service, position)
        async with contextlib.aclosing(self._read_local(request.service, position, existing)) as batches:
            async for batch in batches:
                frames = b"".join(map(protocol.encode, batch))
                for at in range(0, len(frames), BATCH_BYTES):
                    yield frames[at : at + BATCH_BYTES]


async def _receive_inventory(chunks: AsyncIterator[bytes]) -> VolumeInventory:
    inventory = VolumeInventory()
    decoder = protocol.CaptureFrameDecoder()
    try:
        async for chunk in chunks:
            if any(map(inventory.receive, decoder.feed(chunk))):
                return inventory
        raise MalformedMessageError("the inventory is incomplete")
    except MalformedMessageError as error:
        raise CollaError("bad_request", f"Invalid request: {error}.") from None
