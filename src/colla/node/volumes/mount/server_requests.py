"""What a volume's server needs of other nodes. It runs beside the epochs, which never wait for it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice

from colla.capture.protocol import PrecopyDone
from colla.node.volumes.ingest.change_ingest import ChangeIngest
from colla.node.volumes.ingest.session import BACKGROUND_BACKLOG_S
from colla.node.volumes.mount.server_socket import ServerSocket
from colla.node.volumes.storage.store import CorruptPageError, NoRoomError
from colla.volume_format.limits import MalformedMessageError
from colla.volume_format.reader import StoreReader
from colla.volume_fs.protocol import PrecopyRequest, RepairRequest, RepairResult

REPAIRS_MAX = 1024
"""How many repairs may be queued. Further ones fail at once."""
PRECOPY_BLOCKS = 16


class ServerRequests:
    """Pre-copies background files and repairs corrupt pages, during one session."""

    def __init__(self, ingest: ChangeIngest, server: ServerSocket) -> None:
        self._transfer = ingest.transfer
        self._volume_replica = ingest.volume_replica
        self._server = server
        self._precopies: asyncio.Queue[PrecopyRequest] = asyncio.Queue(1)
        self._repairs: asyncio.Queue[RepairRequest] = asyncio.Queue(REPAIRS_MAX)

    def submit(self, request: PrecopyRequest | RepairRequest) -> None:
        """Queue a request. Raises `MalformedMessageError` if pre-copies pile up."""
        if isinstance(request, PrecopyRequest):
            if self._precopies.full():
                raise MalformedMessageError("more than one pre-copy was requested")
            self._precopies.put_nowait(request)
        elif not request.page_hash:  # A row is damaged, and the server may exit right now.
            self._volume_replica.scrubber.suspect_damage()
        elif self._repairs.full():
            self._server.send(RepairResult(request.inode, request.page, is_repaired=False))
        else:
            self._repairs.put_nowait(request)

    async def run_precopies(self) -> None:
        """Send the chunks of background files ahead, so that publishing them is quick. Never returns."""
        while True:
            request = await self._precopies.get()
            # The content then travels with its segment, which reports the same problem if it lasts.
            with contextlib.suppress(NoRoomError, CorruptPageError):
                await self._precopy(request.inodes)
            await self._transfer.wait_precopied()
            self._server.send(PrecopyDone())

    async def _precopy(self, inodes: Sequence[int]) -> None:
        blocks = _read_blocks(self._volume_replica.store.reader, inodes)
        while batch := await self._volume_replica.run(lambda: list(islice(blocks, PRECOPY_BLOCKS))):
            await self._transfer.precopy(batch, BACKGROUND_BACKLOG_S)

    async def run_repairs(self) -> None:
        """Read each reported page here, which repairs it if it really is corrupt. Never returns."""
        volume_replica = self._volume_replica
        while True:
            request = await self._repairs.get()
            await volume_replica.run(volume_replica.store.drop_cache)
            read_pages = volume_replica.store.reader.read_pages
            is_repaired = True
            try:
                await volume_replica.run(partial(read_pages, request.inode, request.page, request.page + 1))
            except CorruptPageError:
                is_repaired = False
            self._server.send(RepairResult(request.inode, request.page, is_repaired))


def _read_blocks(reader: StoreReader, inodes: Sequence[int]) -> Iterator[bytes]:
    """Yield the blocks of files, which may change between two of them."""
    for inode in inodes:
        for listed in reader.iterate_blocks(inode):
            if row := reader.find_block(inode, listed.block):
                yield b"".join(reader.read_block(inode, row)).rstrip(b"\0")
