"""A plain-file copy of a large volume on a standby, so that a failover only renames one directory.

The files (see `warm_tree.py`) are only a cache: they are created when there is spare disk space, and deleted
when that space is needed. After a node restart, their stat cache tells which of them must be read. All of
them are verified by hash once a week. Neither that nor saving the stat cache holds up a promotion for long.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from colla.capture import stat_cache
from colla.capture.file_tree import format_path
from colla.capture.protocol import STAT_CACHE, WARM_MARKER, PathRename, VolumeInventory
from colla.core.contract.effects import LocalEvent
from colla.model.errors import CollaError
from colla.model.ids import short_id
from colla.node.volumes.replica.progress_meter import ProgressMeter
from colla.node.volumes.replica.volume_replica import StorageRole, VolumeReplica
from colla.node.volumes.storage.scrub_schedule import LIVE_SCRUB_MARKER, compute_scrub_delay_s
from colla.node.volumes.storage.store import PlannedChange, VolumeStore, VolumeVersion, diff_inventories
from colla.node.volumes.warm_tree import WarmTree
from colla.platforms import get_user_id

log = logging.getLogger(__name__)

LIVE_DIRECTORY = "live"
CACHE_DIRECTORY = "standby"
SCRUB_MARKER = "standby-scrubbed"
REVOKED_MARKER = "stat-cache-revoked"
"""This file means that the volume has changed to a state that the live directories' program did not write."""
BYTES_MIN = 32 << 20
"""Smaller volumes are not cached, because they materialize quickly anyway."""
REFRESH_INTERVAL_S = 5.0
SAVE_INTERVAL_S = 30.0
AFTER_FAILURE_S = 600.0


class WarmCache:
    """Keeps a standby's volume unpacked as plain files, so the service starts quickly after a failover.

    The volume itself is stored in a database. The files are only a cache, for volumes of at least 32 MiB.
    """

    def __init__(
        self,
        volume_replica: VolumeReplica,
        is_idle: Callable[[], bool],
        delete_in_background: Callable[[Path], None],
    ) -> None:
        """Create the cache. Nothing is written until `run` is called.

        Args:
            is_idle: Returns whether no replica of the service is running on this node.
        """
        self._volume_replica = volume_replica
        self._is_idle = is_idle
        self._delete_in_background = delete_in_background
        self._root = volume_replica.directory / CACHE_DIRECTORY
        self._tree = WarmTree(self._root)
        self._cached: tuple[VolumeStore, VolumeVersion] | None = None
        """The store and version that the files match. The version is pinned."""
        self._save_due_s = 0.0
        self._lock = asyncio.Lock()
        self._meter = ProgressMeter(lambda: None)
        self._is_giving_way = False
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
                await self._maintain()
            except InterruptedError as error:
                log.debug("an update of a warm cache has stopped: %s", error)
            except (OSError, CollaError) as error:
                log.warning(
                    "volume of %s: cannot update the warm cache: %s",
                    short_id(self._volume_replica.service),
                    error,
                )
                await asyncio.sleep(AFTER_FAILURE_S)

    async def _refresh(self) -> None:
        volume_replica = self._volume_replica
        tally = self._volume_replica.head.totals
        size_bytes = stat_cache.measure_read_cost(tally.size_bytes, tally.entries)
        if not self.size_bytes and self._tree.has_stat_cache:
            self.size_bytes = (
                size_bytes  # The files have survived a restart, and already take up their space.
            )
        space = volume_replica.budget.usage
        # A new cache needs more space to spare, so that it is not created and deleted in turn.
        needed_bytes = size_bytes - self.size_bytes + (0 if self.size_bytes else 4 * space.headroom_bytes)
        if not self._is_idle() or size_bytes < BYTES_MIN or space.free_bytes < needed_bytes:
            self._discard()
        elif volume_replica.role is StorageRole.STANDBY:
            self.size_bytes = size_bytes
            await self._catch_up()
            if self._is_idle() and volume_replica.role is StorageRole.STANDBY:
                self._delete_in_background(volume_replica.directory / LIVE_DIRECTORY)

    async def give_way(self, delete: Callable[[Path], Awaitable[None]]) -> None:
        """Interrupt an update, and free the cache's space with `delete`. Raises `OSError`."""
        self._is_giving_way = True
        try:
            async with self._lock:
                self._set_cached(None)
                try:
                    await delete(self._root)
                finally:
                    self._discard()
        finally:
            self._is_giving_way = False

    def _discard(self) -> None:
        self._set_cached(None)
        self.size_bytes = 0
        self._tree = WarmTree(self._root)
        self._delete_in_background(self._root)

    async def promote(self, on_progress: Callable[[], None] = lambda: None) -> VolumeVersion | None:
        """Update the plain-file copy of the volume and move it to where the service is about to run.

        That directory's old contents are deleted, and the cache is empty afterward. `on_progress` is called
        while the copy is updated, which includes an update that is already under way.

        Returns:
            The volume version that the files match. None if there is no copy, the service is already running
            here, or an error occurred. The volume must then be unpacked in full.
        """
        is_complete = self._cached is not None or self._tree.has_stat_cache
        if not is_complete and (self._volume_replica.directory / LIVE_DIRECTORY).exists():
            return None  # Comparing the live directories is faster than waiting for a new cache.
        self._meter = ProgressMeter(on_progress)
        try:
            return await self._promote()
        finally:
            self._meter = ProgressMeter(lambda: None)

    async def _promote(self) -> VolumeVersion | None:
        async with self._lock:
            if (self._cached is None and not self._tree.has_stat_cache) or not self._is_idle():
                return None
            try:
                version = await self._catch_up()
                (self._root / WARM_MARKER.decode()).touch()
                self._delete_in_background(self._volume_replica.directory / LIVE_DIRECTORY)
                (self._volume_replica.directory / REVOKED_MARKER).unlink(missing_ok=True)
                (self._volume_replica.directory / LIVE_SCRUB_MARKER).unlink(missing_ok=True)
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
        for pinned, step in ((cached, 1), (self._cached, -1)):
            if pinned is not None:
                self._volume_replica.pins[pinned[1].number] += step
        self._cached = cached

    async def _catch_up(self) -> VolumeVersion:
        volume_replica = self._volume_replica
        store = self._volume_replica.store
        with volume_replica.pinned(volume_replica.head) as head, self._discard_on_error():
            if self._cached is not None and self._cached[0] is store:
                plan = store.plan_changes(self._cached[1].number, head.number, self._tree.expect_file)
            else:
                if not self._root.exists():
                    self._root.mkdir(mode=0o700)
                    (volume_replica.directory / SCRUB_MARKER).touch()
                wanted = await volume_replica.build_inventory(
                    head, invalidate_corrupt=False, on_progress=self._advance
                )
                on_block = self._make_scan_callback(self._cached)
                plan = diff_inventories(
                    await asyncio.to_thread(self._tree.scan, wanted, on_block, scrub=False), wanted
                )
            await self._write(store, head, plan)
            self._set_cached((store, head))
            return head

    @contextlib.contextmanager
    def _discard_on_error(self) -> Iterator[None]:
        try:
            yield
        except (OSError, CollaError):
            self._discard()
            raise
        except asyncio.CancelledError:
            self._set_cached(None)  # The files are between two versions, and must be compared again.
            raise

    def _advance(self) -> None:
        self._meter.advance()

    def _make_scan_callback(self, cached: tuple[VolumeStore, VolumeVersion] | None) -> Callable[[], None]:
        """Return a function for a scan's thread that reports progress, and ends a scan that is obsolete."""
        loop = asyncio.get_running_loop()

        def on_block() -> None:
            if self._cached is not cached or not self._volume_replica.exists or self._is_giving_way:
                raise InterruptedError("the volume replica was promoted or closed, or the space is needed")
            loop.call_soon_threadsafe(self._advance)

        return on_block

    async def _write(
        self, store: VolumeStore, version: VolumeVersion, plan: Iterator[PlannedChange | PathRename]
    ) -> None:
        async for batch in self._volume_replica.read(version, plan, store):
            if not self._is_idle() or self._is_giving_way:
                raise InterruptedError("the service has started on this node, or the space is needed")
            await asyncio.to_thread(self._tree.write, batch)
            self._advance()

    async def _maintain(self) -> None:
        """Scrub the files and save their stat cache, if that is due. The slow parts run without the lock."""
        volume_replica = self._volume_replica
        cached = self._cached
        tree = self._tree
        scrub = not compute_scrub_delay_s(marker := volume_replica.directory / SCRUB_MARKER)
        has_unsaved = tree.unsaved_bytes >= stat_cache.UNSAVED_BYTES_MAX
        is_due = not tree.has_stat_cache or (has_unsaved and time.monotonic() >= self._save_due_s)
        if cached is None or not (scrub or is_due):
            return
        (store, version) = cached
        began_s = time.monotonic()
        on_block = self._make_scan_callback(cached)
        try:
            with volume_replica.pinned(version):
                wanted = await volume_replica.build_inventory(version, invalidate_corrupt=False, store=store)
            existing = await asyncio.to_thread(tree.scan, wanted, on_block, scrub=True) if scrub else wanted
            clock_ns = await asyncio.to_thread(tree.sync)
        except OSError:
            if self._cached is not cached:
                return  # A promotion has moved the files away.
            raise
        async with self._lock:
            if self._cached is not cached:
                return
            with self._discard_on_error():
                if scrub:
                    await self._write(store, version, diff_inventories(existing, wanted))
                    self._report_repairs(existing, wanted)
                    marker.touch()
                await asyncio.to_thread(tree.save_stat_cache, wanted, clock_ns)
        if not scrub:
            pause_s = max(SAVE_INTERVAL_S, stat_cache.SAVE_SPACING * (time.monotonic() - began_s))
            self._save_due_s = time.monotonic() + pause_s

    def _report_repairs(self, scrubbed: VolumeInventory, wanted: VolumeInventory) -> None:
        if corrupt := [
            path for path, hashes in scrubbed.hashes.items() if hashes != wanted.hashes.get(path, b"")
        ]:
            more = f" and {len(corrupt) - 1} more" if len(corrupt) > 1 else ""
            text = (
                f"The warm cache had a corrupt copy of {format_path(corrupt[0])}{more}, which was written "
                "again from the stored copy. Check this node's disk."
            )
            self._volume_replica.context.notify(
                LocalEvent("volume_file_corrupt", text, self._volume_replica.service)
            )


def revoke_stat_cache(volume_directory: Path) -> None:
    """Make the next start read all files in the live directories, and then scrub them. Raises `OSError`.

    A program can forge its stat cache. Without this, it could keep a file through the restore of a snapshot.
    """
    (volume_directory / REVOKED_MARKER).touch()
    (volume_directory / LIVE_SCRUB_MARKER).unlink(missing_ok=True)


def remove_untrusted_caches(volume_directory: Path, delete_in_background: Callable[[Path], None]) -> None:
    """Delete a revoked stat cache and a stale `WARM_MARKER` from live directories that no program uses."""
    live = volume_directory / LIVE_DIRECTORY
    marker = volume_directory / REVOKED_MARKER
    # A root that belongs to a pod's user is closed to this process, and no container can reach it either.
    if live.exists() and live.stat().st_uid == get_user_id():
        try:
            for name in (WARM_MARKER, STAT_CACHE) if marker.exists() else (WARM_MARKER,):
                (live / name.decode()).unlink(missing_ok=True)
        except OSError:
            delete_in_background(live)
    marker.unlink(missing_ok=True)
