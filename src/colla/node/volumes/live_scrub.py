"""The scrub of a primary's live directories: compares them with the store while the program writes to them.

A block that differs from the store is usually a write that has not been captured yet. It counts as corrupt
only if it keeps the same content across several flush barriers, and none of them changes the store's block.

Invariant: the scrub never writes to the live directories or to the store. It repairs by a planned restart,
which captures the program's last writes, and the next start writes the blocks again from the store as it is
then. A wrong verdict therefore costs a restart, and never a captured write.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from colla.capture.file_tree import UNKNOWN_HASH, format_path
from colla.capture.protocol import (
    BLOCK_BYTES,
    DENSE_BYTES,
    HASH_BYTES,
    SCRUB_BLOCKS,
    ScrubRequest,
    ScrubResponse,
    VolumeInventory,
    count_blocks,
    encode,
    hash_block,
    hash_zeros,
    locate_hash,
)
from colla.core.contract.effects import LocalEvent
from colla.model.errors import CollaError
from colla.model.ids import short_id
from colla.node.volumes.replica.volume_replica import VERIFY_AFTER_S, VolumeReplica, pace_scrub
from colla.node.volumes.storage.scrub_schedule import (
    LIVE_SCRUB_MARKER,
    SCRUB_INTERVAL_S,
    compute_scrub_delay_s,
)
from colla.node.volumes.storage.store import BLOCK_PAGES

log = logging.getLogger(__name__)

HOLE_HASHES = hash_zeros(SCRUB_BLOCKS * BLOCK_BYTES)
CONFIRMATIONS = 8
"""How many flush barriers a difference must outlast. After one, the program may just have undone a write."""
REPAIR_DELAY_S = 60.0
"""How long a scrub continues after its first finding, so that one restart repairs the nearby damage too."""
CORRUPT_BLOCKS_MAX = 16384


class ScrubSession(NamedTuple):
    """What a scrub needs from the node's connection to a capture sidecar.

    Attributes:
        is_storing: Returns whether the captured changes are stored, which they are not during a trial.
        wait_captured: Waits until the store has all writes so far, or raises `CollaError`.
    """

    send: Callable[[bytes], Awaitable[None]]
    is_storing: Callable[[], bool]
    wait_captured: Callable[[], Awaitable[object]]


class LiveScrub:
    """Finds the corrupt blocks in one volume's live directories, and remembers them until the next start."""

    def __init__(self, volume_replica: VolumeReplica, restart_program: Callable[[], object]) -> None:
        self._volume_replica = volume_replica
        self._restart_program = restart_program
        self.corrupt_blocks: set[tuple[int, bytes]] = set()
        """Each block's number and its hash in the store. A path would miss renames and other hard links."""
        self._result: ScrubResponse | None = None
        self._failures = 0
        """How many scrubs in a row have failed or found corruption."""

    async def run(self, session: ScrubSession) -> None:
        """Scrub whenever that is due, until the connection ends and this is canceled."""
        volume_replica = self._volume_replica
        marker = volume_replica.directory / LIVE_SCRUB_MARKER
        await volume_replica.wait_until(session.is_storing)
        while True:
            # The backoff keeps a failing disk from restarting the service every minute.
            backoff_s = min(VERIFY_AFTER_S * 2**self._failures, SCRUB_INTERVAL_S)
            await asyncio.sleep(max(backoff_s, compute_scrub_delay_s(marker)))
            try:
                if await self._scrub(session):
                    await volume_replica.run(marker.touch)
                    self._failures = 0
                    continue
                await session.wait_captured()  # A restart would discard writes that cannot be stored.
                self._restart_program()
            except CollaError as error:
                log.warning(
                    "volume of %s: cannot scrub its files: %s", short_id(volume_replica.service), error
                )
            self._failures += 1

    def on_result(self, result: ScrubResponse) -> None:
        """Take a reply of the sidecar. The caller wakes the volume replica's waiters."""
        self._result = result

    def invalidate_corrupt(self, existing: VolumeInventory) -> None:
        """Make the corrupt blocks match nothing in a starting sidecar's listing, so that they are written.

        The listing would otherwise hide them, because it takes the hashes of unchanged files from a cache.
        """
        corrupt = self.corrupt_blocks
        self.corrupt_blocks = set()
        for path, hashes in existing.hashes.items() if corrupt else ():
            blocks = enumerate(_split_hashes(hashes))
            existing.hashes[path] = b"".join(
                UNKNOWN_HASH if block in corrupt else block[1] for block in blocks
            )

    async def _scrub(self, session: ScrubSession) -> bool:
        """Compare the files with the store at a low rate, and return whether they are intact."""
        volume_replica = self._volume_replica
        repair_due_s = math.inf
        with volume_replica.pinned(volume_replica.head) as head:
            listed = (await volume_replica.build_inventory(head, invalidate_corrupt=False)).hashes
        for path, hashes in listed.items():
            for first in range(0, len(hashes) // HASH_BYTES, SCRUB_BLOCKS):
                if first * BLOCK_BYTES >= DENSE_BYTES and hashes.startswith(HOLE_HASHES, first * HASH_BYTES):
                    continue  # A sparse file would take hours.
                began_s = time.monotonic()
                request = ScrubRequest(path, first)
                if corrupt := await self._find_corrupt_blocks(session, request, hashes):
                    self._report(request, is_first=repair_due_s == math.inf)
                    self.corrupt_blocks |= corrupt
                    repair_due_s = min(repair_due_s, began_s + REPAIR_DELAY_S)
                if began_s > repair_due_s or (corrupt and len(self.corrupt_blocks) >= CORRUPT_BLOCKS_MAX):
                    return False
                await pace_scrub(began_s)
        return repair_due_s == math.inf

    async def _find_corrupt_blocks(
        self, session: ScrubSession, request: ScrubRequest, listed: bytes
    ) -> set[tuple[int, bytes]]:
        """Return the corrupt blocks of a request. `listed` holds the file's hashes when the scrub began."""
        read = await self._read_live(session, request)
        suspects = {
            block: block_hash
            for block, block_hash in _number(request, read)
            if block_hash != listed[locate_hash(block)]
        }
        if not suspects:
            return set()
        find_differences = partial(self._find_differences, request.path, suspects)
        corrupt = await self._volume_replica.run(partial(find_differences, -math.inf))
        for _ in range(CONFIRMATIONS):
            if not corrupt:
                break
            await session.wait_captured()
            corrupt &= await self._volume_replica.run(partial(find_differences, read.mtime_ns))
            read = await self._read_live(session, request)
            unchanged = {block for block, _ in suspects.items() & _number(request, read)}
            corrupt = {suspect for suspect in corrupt if suspect[0] in unchanged}
        return corrupt

    async def _read_live(self, session: ScrubSession, request: ScrubRequest) -> ScrubResponse:
        self._result = None
        await session.send(encode(request))
        await self._volume_replica.wait_until(lambda: self._result)
        assert self._result is not None
        return self._result

    def _find_differences(
        self, path: bytes, live: dict[int, bytes], mtime_ns: float
    ) -> set[tuple[int, bytes]]:
        """Return the numbers and stored hashes of the blocks that differ. Runs on the store's thread.

        The stored data is read, so that nothing is reported unless the store can repair it.

        Args:
            mtime_ns: The time of the live file. If the stored one is older, the store lacks a real write.
        """
        store = self._volume_replica.store
        version = store.metadata.head.number
        if (entry := store.get_entry(version, path)) is None or entry.mtime_ns < mtime_ns:
            return set()
        differences = set()
        for block in (live_block for live_block in live if live_block < count_blocks(entry.size)):
            size_bytes = min(BLOCK_BYTES, entry.size - block * BLOCK_BYTES)
            if (stored := hash_block(store.read(version, path, block * BLOCK_PAGES, size_bytes))) != live[
                block
            ]:
                differences.add((block, stored))
        return differences

    def _report(self, request: ScrubRequest, *, is_first: bool) -> None:
        service = self._volume_replica.service
        name = format_path(request.path)
        log.warning("volume of %s: %r is corrupt near block %d", short_id(service), name, request.first_block)
        if is_first:
            text = (
                f"{name} is corrupt on this disk, and the service may have read wrong data. The stored copy "
                "is intact, so the service will be restarted to write the file again. Check this node's disk."
            )
            self._volume_replica.context.notify(LocalEvent("volume_file_corrupt", text, service))


def _split_hashes(hashes: bytes) -> list[bytes]:
    return [hashes[at : at + HASH_BYTES] for at in range(0, len(hashes), HASH_BYTES)]


def _number(request: ScrubRequest, result: ScrubResponse) -> list[tuple[int, bytes]]:
    """Return each hash of a result with the number of its block."""
    return list(enumerate(_split_hashes(result.hashes), request.first_block))
