"""The primary's side of `colla volume import`, and the RPC by which another node reaches it.

The primary sends an empty response when the import can begin. The caller then streams `ImportCall`s, and each
gets its verdicts as a response. The primary pre-copies the content and passes the call on to the capture
sidecar (`colla.capture.file_import`).

Invariant: a `SETTLE` call succeeds only when a quorum has everything that the import has placed or skipped.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Annotated, Final

import msgspec

from colla.capture import protocol
from colla.capture.file_import import COMPARE, SETTLE, WRITE
from colla.core.node import Core
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.volume import Count
from colla.node.links.peer_rpc import PeerRpc, RpcMethod
from colla.node.volumes.import_channel import import_error
from colla.node.volumes.ingest import ChangeIngest
from colla.node.volumes.manager import VolumeManager
from colla.node.volumes.request_bodies import has_node_room
from colla.node.volumes.snapshots.rpc import IDLE_TIMEOUT_S, RPCS_MAX, VolumeRequest, authorize_request
from colla.node.volumes.store import RESERVE_BYTES

FRAME_BYTES_MAX: Final = protocol.DATA_BYTES_MAX + 1024
BACKLOG_S: Final = 0.5
"""How much transfer time may be queued. Other writes wait for it, and uploads may queue more."""
READY_WAIT_S: Final = 10.0
"""How long an import waits for the sidecar to connect, and for an interrupted import to end."""
SETTLE_POLL_S: Final = 0.2


class ImportCall(msgspec.Struct, frozen=True):
    """One step of an import (see `protocol.ImportRequest`).

    The primary first checks that `added_bytes` and `added_entries` would fit.
    """

    step: Annotated[int, msgspec.Meta(ge=COMPARE, le=SETTLE)] = COMPARE
    overwrite: bool = False
    frames: Annotated[bytes, msgspec.Meta(max_length=protocol.DATA_BYTES_MAX)] = b""
    added_bytes: Count = 0
    added_entries: Count = 0


IMPORT_FILES: Final = RpcMethod(
    "import-files",
    VolumeRequest,
    bytes,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    inputs=ImportCall,
    request_bytes_max=1024,
    input_bytes_max=FRAME_BYTES_MAX,
    response_bytes_max=FRAME_BYTES_MAX,
    idle_timeout_s=IDLE_TIMEOUT_S,
)
ImportCaller = Callable[[ImportCall], Awaitable[bytes]]
"""Performs a call on the primary and returns its verdicts, or raises `CollaError`."""


@contextlib.asynccontextmanager
async def open_local_import(volumes: VolumeManager, service: ServiceId) -> AsyncIterator[ImportCaller]:
    """Start an import into a service that runs on this node.

    Raises:
        CollaError: `not_running`, or `busy` if another import into the volume is under way.
    """
    ingest = volumes.get_running_ingest(service)
    if ingest is None or not await ingest.volume_replica.wait_until(
        lambda: ingest.sidecar_bytes_max, READY_WAIT_S
    ):
        text = "The service is not running on its primary."
        raise CollaError("not_running", text, "Check it with `colla why`.")
    channel, transfer = ingest.imports, volumes.get_chunk_transfer(service)

    async def perform(call: ImportCall) -> bytes:
        if call.step == SETTLE:
            while await channel.exchange(SETTLE):  # noqa: ASYNC110 - the sidecar only answers requests
                await asyncio.sleep(SETTLE_POLL_S)
            try:
                await ingest.wait_replicated()
            except CollaError as error:
                raise import_error(error.message) from error
            return b""
        try:
            changes = protocol.CaptureFrameDecoder().feed(call.frames)
        except protocol.MalformedMessageError as error:
            raise import_error(str(error)) from error
        if call.step == WRITE or call.added_bytes or call.added_entries:
            await _check_import_fits(ingest, call)
        if runs := [one.data for one in changes if isinstance(one, protocol.PageWrite)]:
            await transfer.precopy(runs, BACKLOG_S)
        return await channel.exchange(call.step, call.overwrite, call.frames)

    try:
        await asyncio.wait_for(channel.lock.acquire(), READY_WAIT_S)
    except TimeoutError:
        raise CollaError(
            "busy", "Another import into this volume is running.", "Wait until it ends."
        ) from None
    try:
        # An interrupted import may have left an incomplete file, whose verdict is not for this one.
        await channel.exchange(WRITE, frames=protocol.encode(protocol.PathDeletion(b"unfinished")))
        yield perform
    finally:
        channel.post(SETTLE)  # This deletes an incomplete file.
        channel.lock.release()


async def _check_import_fits(ingest: ChangeIngest, call: ImportCall) -> None:
    volume_replica = ingest.volume_replica
    totals, bytes_max = volume_replica.head.totals, volume_replica.context.bytes_max(volume_replica.service)
    if ingest.is_over_limit or totals.size_bytes + call.added_bytes > bytes_max:
        text = (
            f"The files do not fit into the volume: it would hold {totals.size_bytes + call.added_bytes:,} "
            f"bytes or more, and its limit is {bytes_max:,} bytes."
        )
        raise CollaError("too_large", text, "Raise the limit with `colla volume resize`, and try again.")
    if totals.entries + call.added_entries > protocol.ENTRIES_MAX:
        text = f"The volume would have more than {protocol.ENTRIES_MAX:,} files and directories."
        raise CollaError("too_large", text, "Import fewer files.")
    new_bytes = call.added_bytes + len(call.frames)
    try:
        # The content is stored twice: in the store, and as plain files.
        has_disk = shutil.disk_usage(volume_replica.directory).free >= 2 * (new_bytes + RESERVE_BYTES)
    except OSError as error:
        raise import_error(f"the primary's disk failed: {error.strerror}") from error
    if not has_disk or not await has_node_room(ingest, new_bytes):
        hint = "Free disk space on that node, or run `colla node contribute --disk SIZE` there."
        raise CollaError("disk_full", "The node that runs the service has no room for the files.", hint)


class ImportService:
    """Connects imports to the node that runs their service."""

    def __init__(self, core: Callable[[], Core], volumes: VolumeManager, rpc: PeerRpc) -> None:
        self._core, self._volumes, self._rpc = core, volumes, rpc
        rpc.register(IMPORT_FILES, self._perform_calls, authorize=self._authorize)

    @contextlib.asynccontextmanager
    async def open(self, primary: NodeId, service: ServiceId) -> AsyncIterator[ImportCaller]:
        """Start an import on `primary`, which may be this node. Raises `CollaError`."""
        calls: asyncio.Queue[ImportCall] = asyncio.Queue()

        async def read_calls() -> AsyncIterator[ImportCall]:
            while True:
                yield await calls.get()

        async def receive() -> bytes:
            try:
                return await anext(replies)
            except StopAsyncIteration:
                raise import_error("the primary has ended it") from None
            except CollaError as error:
                if error.code == "unreachable":
                    raise import_error(error.message) from None
                raise

        async def perform(call: ImportCall) -> bytes:
            calls.put_nowait(call)
            return await receive()

        replies = self._rpc.stream(primary, IMPORT_FILES, VolumeRequest(service), None, read_calls())
        async with contextlib.aclosing(replies):
            await receive()
            yield perform

    async def _perform_calls(
        self, caller: NodeId, request: VolumeRequest, calls: AsyncIterator[ImportCall]
    ) -> AsyncGenerator[bytes, None]:
        async with open_local_import(self._volumes, request.service) as perform:
            yield b""
            async for call in calls:
                await self._authorize(caller, request)  # An import can outlast the caller's permission.
                yield await perform(call)

    async def _authorize(self, caller: NodeId, request: VolumeRequest) -> None:
        if (known := self._core().catalog.service(request.service)) is None:
            raise import_error("the primary does not know the service")
        authorize_request(self._core(), known, caller)
