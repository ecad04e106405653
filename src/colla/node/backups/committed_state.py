"""Reads a committed state of a volume as the difference from files that the reader already has.

The state contains every write that was acknowledged before the read began. It comes from this node's volume
replica if that has caught up, and otherwise from the primary, over a stream with the messages of the snapshot
RPC:

1. The client sends a `SnapshotRequest`, and the server accepts it with an empty `SnapshotResponse`.
2. The client sends its inventory as `TreeChunk`s.
3. The server sends the changes as `TreeChunk`s, ended by an empty one, or an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final

from colla.api.protocol import ApiError
from colla.capture import protocol
from colla.capture.protocol import FileChange, MalformedMessageError, VolumeInventory
from colla.core.node import Core
from colla.core.volumes.requests import DescribeVolume
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.service import Service
from colla.model.volume import NO_POSITION, VolumePosition, VolumeStatus
from colla.node.links import LinkError, Links, LinkStream
from colla.node.runner import CoreClient
from colla.node.volumes import VolumeManager
from colla.node.volumes.snapshots.rpc import (
    IDLE_TIMEOUT_S,
    SnapshotChannel,
    SnapshotRequest,
    SnapshotResponse,
    TreeChunk,
    authorize_request,
    unreachable_error,
)
from colla.node.volumes.snapshots.service import RPCS_MAX
from colla.node.volumes.snapshots.tree_stream import BATCH_BYTES
from colla.node.volumes.store import diff_inventories

log = logging.getLogger(__name__)

BACKUP_STREAM: Final = "backup"
PRIMARY_WAIT_S, PRIMARY_POLL_S = 60.0, 0.2
CATCH_UP_S: Final = 30.0
"""How long a volume replica may take to learn that the wanted writes are committed."""


class CommittedStateReader:
    """Reads committed states of volumes for backups, and serves them. Methods raise `CollaError`."""

    def __init__(
        self,
        core: Callable[[], Core],
        volumes: VolumeManager,
        links: Links,
        requests: CoreClient,
    ) -> None:
        self._core, self._volumes, self._links = core, volumes, links
        self._submit = requests.submit
        self._serving: Counter[NodeId] = Counter()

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
        if local.role == "writes":
            # A write that no response followed, as by `colla exec`, is not acknowledged but expected too.
            await self._volumes.capture_pending_writes(service)
            position = max(position, local.head.position)
        return local.role != "fenced" and await local.wait_until(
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
        name = self._core().node_name(status.primary)
        try:
            stream = await self._links.open_stream(status.primary, BACKUP_STREAM)
        except LinkError as error:
            raise unreachable_error(name, str(error)) from None
        try:
            channel = SnapshotChannel(stream, name)
            await channel.send(SnapshotRequest(status.service, "read"))
            await channel.receive(SnapshotResponse)
            frames = bytearray()
            for message in existing.to_messages():
                frames += protocol.encode(message)
                if len(frames) >= BATCH_BYTES or isinstance(message, protocol.InventoryEnd):
                    await channel.send(TreeChunk(bytes(frames)))
                    frames.clear()
            decoder = protocol.CaptureFrameDecoder()
            while (part := await channel.receive(TreeChunk, IDLE_TIMEOUT_S)).frames:
                messages = decoder.feed(part.frames)
                changes = [one for one in messages if isinstance(one, FileChange)]
                if len(changes) != len(messages):
                    raise MalformedMessageError("it sent a message that is not a change")
                yield changes
        except MalformedMessageError as error:
            raise unreachable_error(name, str(error)) from None
        finally:
            await stream.abort()

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Send a committed state to `peer` if it may export the volume, and close the stream."""
        channel = SnapshotChannel(stream, self._core().node_name(peer))
        self._serving[peer] += 1
        try:
            try:
                await self._send_changes(peer, channel)
                response = SnapshotResponse()
            except MalformedMessageError as error:
                response = SnapshotResponse(error=ApiError("bad_request", f"Invalid request: {error}."))
            except CollaError as error:
                response = SnapshotResponse(error=ApiError(error.code, error.message, error.hint))
            await channel.finish(response)
        except CollaError as error:
            log.info("sending a volume for a backup failed: %s", error.message)
        finally:
            self._serving[peer] -= 1
            await stream.abort()

    async def _send_changes(self, peer: NodeId, channel: SnapshotChannel) -> None:
        service = self._core().catalog.service((await channel.receive(SnapshotRequest)).service)
        if service is None or service.id not in self._volumes.services() or self._serving[peer] > RPCS_MAX:
            raise CollaError("busy", "The primary cannot send the volume now.", "Try again in a moment.")
        authorize_request(self._core(), service, peer)
        await channel.send(SnapshotResponse())
        existing, decoder, is_complete = VolumeInventory(), protocol.CaptureFrameDecoder(), False
        while not is_complete:
            for message in decoder.feed((await channel.receive(TreeChunk, IDLE_TIMEOUT_S)).frames):
                is_complete = existing.receive(message)
        position = (await self.wait_for_primary(service)).confirmed
        await self._wait_until_committed(service.id, position)
        async with contextlib.aclosing(self._read_local(service.id, position, existing)) as batches:
            async for batch in batches:
                frames = b"".join(map(protocol.encode, batch))
                for at in range(0, len(frames), BATCH_BYTES):
                    await channel.send(TreeChunk(frames[at : at + BATCH_BYTES]))
        await channel.send(TreeChunk())
