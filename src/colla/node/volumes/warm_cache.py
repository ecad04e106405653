"""A plain-file copy of a large volume on a standby, so that after a failover the sidecar only renames files.

The files are stored flat in one directory, named by the hashes of their paths. Only the node's owner can read
them, and no workload has ever had access to them.

They are only a cache: they are created when there is spare disk space, deleted when that space is needed, and
never synced. What they contain is tracked only in memory, so they are verified by hash after every node
restart, and once a week.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from colla.capture.protocol import (
    BLOCK_BYTES,
    FILE,
    PAGE_BYTES,
    READY_DIR,
    FileChange,
    FileEntry,
    PageWrite,
    VolumeInventory,
    hash_block,
    ready_file_name,
)
from colla.model.errors import CollaError
from colla.model.ids import short_id
from colla.node.durable_files import write_all
from colla.node.volumes.progress_meter import ProgressMeter
from colla.node.volumes.store import VolumeStore, VolumeVersion, diff_inventories
from colla.node.volumes.volume_replica import VERIFY_INTERVAL_S, VolumeReplica

log = logging.getLogger(__name__)

LIVE_DIRECTORY, CACHE_DIRECTORY = "live", "standby"
BYTES_MIN = 32 << 20
"""Smaller volumes are not cached, because they materialize quickly anyway."""
HEADROOM_BYTES = 256 << 20
"""The space that must stay free, both on the disk and in the node's contribution.

Creating a cache requires twice as much.
"""
REFRESH_INTERVAL_S, AFTER_FAILURE_S = 5.0, 600.0


class WarmCache:
    """Keeps a standby's volume unpacked as plain files, so the service starts quickly after a failover.

    The volume itself is stored in a database. The files are only a cache, for volumes of at least 32 MiB.
    """

    def __init__(
        self,
        volume_replica: VolumeReplica,
        free_bytes: Callable[[], int],
        is_idle: Callable[[], bool],
        delete_in_background: Callable[[Path], None],
    ) -> None:
        """Create the cache. Nothing is written until `run` is called.

        Args:
            free_bytes: Returns the contributed disk space that no volume replica or warm cache uses.
            is_idle: Returns whether no replica of the service is running on this node.
        """
        self._volume_replica, self._free_bytes, self._is_idle, self._delete_in_background = (
            volume_replica,
            free_bytes,
            is_idle,
            delete_in_background,
        )
        self._root = volume_replica.directory / CACHE_DIRECTORY
        self._directory = self._root / READY_DIR.decode()
        self._cached: tuple[VolumeStore, VolumeVersion] | None = None
        """The store and version that the files match. The version is pinned."""
        self._compared_s = 0.0
        self._directory_mtime_ns = 0
        """The directory's mtime after the last update.

        It reveals whether someone has deleted files to free space.
        """
        self._lock = asyncio.Lock()
        self._meter = ProgressMeter(lambda: None)
        self.size_bytes = 0

    async def run(self) -> None:
        """Every five seconds, bring the plain-file copy of the volume up to date if this node is a standby.

        The copy is deleted instead if the service runs on this node, the volume is smaller than 32 MiB, or
        disk space is short. After an error, this pauses for ten minutes. Runs until canceled.
        """
        while True:
            await asyncio.sleep(REFRESH_INTERVAL_S)
            try:
                async with self._lock:
                    await self._refresh()
            except (OSError, CollaError) as error:
                log.warning(
                    "volume of %s: cannot update the warm cache: %s",
                    short_id(self._volume_replica.service),
                    error,
                )
                await asyncio.sleep(AFTER_FAILURE_S)

    async def _refresh(self) -> None:
        volume_replica, tally = self._volume_replica, self._volume_replica.head.totals
        size_bytes = tally.size_bytes + tally.entries * PAGE_BYTES
        needed = size_bytes - self.size_bytes + HEADROOM_BYTES * (1 if self._cached else 2)
        if (
            not self._is_idle()
            or size_bytes < BYTES_MIN
            or min(self._free_bytes(), shutil.disk_usage(volume_replica.directory).free) < needed
        ):
            self._discard()
        elif volume_replica.role == "follows":
            self.size_bytes = size_bytes
            if time.monotonic() - self._compared_s > VERIFY_INTERVAL_S:
                self._set_cached(None)
            await self._catch_up()
            if self._is_idle():
                self._delete_in_background(volume_replica.directory / LIVE_DIRECTORY)

    def _discard(self) -> None:
        self._set_cached(None)
        self.size_bytes = 0
        self._delete_in_background(self._root)

    async def promote(self, on_progress: Callable[[], None] = lambda: None) -> VolumeVersion | None:
        """Update the plain-file copy of the volume and move it to where the service is about to run.

        That directory's old contents are deleted, and the cache is empty afterward. `on_progress` is called
        while the copy is updated, which includes an update that is already under way.

        Returns:
            The volume version that the files match. None if there is no copy, the service is already running
            here, or an error occurred. The volume must then be unpacked in full.
        """
        self._meter = ProgressMeter(on_progress)
        try:
            return await self._promote()
        finally:
            self._meter = ProgressMeter(lambda: None)

    async def _promote(self) -> VolumeVersion | None:
        async with self._lock:
            if self._cached is None or not self._is_idle():
                return None
            try:
                version = await self._catch_up()
                self._delete_in_background(self._volume_replica.directory / LIVE_DIRECTORY)
                self._root.rename(self._volume_replica.directory / LIVE_DIRECTORY)
            except (OSError, CollaError) as error:
                log.warning(
                    "volume of %s: the warm cache is unusable, so the volume is materialized in full: %s",
                    short_id(self._volume_replica.service),
                    error,
                )
                return None
            self._discard()
            return version

    def _set_cached(self, cached: tuple[VolumeStore, VolumeVersion] | None) -> None:
        for one, step in ((cached, 1), (self._cached, -1)):
            if one is not None:
                self._volume_replica.pins[one[1].number] += step
        self._cached = cached

    async def _catch_up(self) -> VolumeVersion:
        volume_replica, store = self._volume_replica, self._volume_replica.store
        with volume_replica.pinned(volume_replica.head) as head:
            try:
                if (
                    self._cached is not None
                    and self._cached[0] is store
                    and self._directory.stat().st_mtime_ns == self._directory_mtime_ns
                ):
                    plan = store.plan_changes(self._cached[1].number, head.number)
                else:
                    wanted = await volume_replica.build_inventory(head, invalidate_corrupt=False)
                    plan = diff_inventories(await asyncio.to_thread(self._scan, wanted), wanted)
                    self._compared_s = time.monotonic()
                async for batch in volume_replica.read(head, plan, store):
                    await asyncio.to_thread(self._write, batch)
                    self._meter.advance()
                self._directory_mtime_ns = self._directory.stat().st_mtime_ns
            except (OSError, CollaError):
                self._discard()
                raise
            self._set_cached((store, head))
            return head

    def _scan(self, wanted: VolumeInventory) -> VolumeInventory:
        for directory in (self._root, self._directory):
            directory.mkdir(mode=0o700, exist_ok=True)
        existing, paths = (
            VolumeInventory(),
            {ready_file_name(path): path for path, entry in wanted.entries.items() if entry.size},
        )
        for found in self._directory.iterdir():
            if (path := paths.get(found.name)) is None:
                found.unlink()
                continue
            hashes = bytearray()
            with found.open("rb") as file:
                while (block := file.read(BLOCK_BYTES)) and self._volume_replica.exists:
                    hashes += hash_block(block)
            existing.entries[path], existing.hashes[path] = (
                FileEntry(path, FILE, size=found.stat().st_size),
                bytes(hashes),
            )
        return existing

    def _write(self, batch: list[FileChange]) -> None:
        for change in batch:
            path = self._directory / ready_file_name(change.path)
            if not isinstance(change, PageWrite) and not (isinstance(change, FileEntry) and change.size):
                path.unlink(missing_ok=True)
                continue
            file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                if isinstance(change, PageWrite):
                    os.lseek(file, change.first_page * PAGE_BYTES, os.SEEK_SET)
                    write_all(file, change.data)
                else:
                    os.ftruncate(file, change.size)
            finally:
                os.close(file)
