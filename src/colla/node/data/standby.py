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

from colla.environments.bridge.changes import (
    BLOCK_BYTES,
    FILE,
    PAGE_BYTES,
    READY,
    Change,
    Entry,
    Inventory,
    Pages,
    hash_of,
    ready_name,
)
from colla.model.errors import CollaError
from colla.model.ids import short
from colla.node.data.seat import VERIFY_EVERY_S, Seat
from colla.node.data.versions import Store, Version, compared
from colla.node.durable_files import write_all

log = logging.getLogger(__name__)

LIVE, STANDBY = "live", "standby"
BYTES_MIN = 32 << 20
"""Smaller volumes are not cached, because they materialize quickly anyway."""
SPARE_BYTES = 256 << 20
"""The space that must stay free, both on the disk and in the node's contribution.

Creating a cache requires twice as much.
"""
EVERY_S, AFTER_FAILURE_S = 5.0, 600.0


class Standby:
    """Keeps a plain-file copy of one standby's volume up to date, to speed up failover."""

    def __init__(
        self,
        seat: Seat,
        free_bytes: Callable[[], int],
        idle: Callable[[], bool],
        throw_away: Callable[[Path], None],
    ) -> None:
        """Create the cache. Nothing is written until `run` is called.

        Args:
            free_bytes: Returns the contributed disk space that no volume replica or warm cache uses.
            is_idle: Returns whether no replica of the service is running on this node.
        """
        self._seat, self._free_bytes, self._idle, self._throw_away = seat, free_bytes, idle, throw_away
        self._root = seat.folder / STANDBY
        self._folder = self._root / READY.decode()
        self._has: tuple[Store, Version] | None = None
        """The store and version that the files match. The version is pinned."""
        self._compared_s = 0.0
        self._touched_ns = 0
        """The directory's mtime after our last change.

        It reveals whether someone has deleted files to free space.
        """
        self._turn = asyncio.Lock()
        self.size_bytes = 0

    async def run(self) -> None:
        """Create, update or discard the cache every few seconds, until canceled."""
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                async with self._turn:
                    await self._tend()
            except (OSError, CollaError) as error:
                log.warning(
                    "volume of %s: cannot update the warm cache: %s", short(self._seat.service), error
                )
                await asyncio.sleep(AFTER_FAILURE_S)

    async def _tend(self) -> None:
        seat, tally = self._seat, self._seat.head.tally
        size_bytes = tally.size_bytes + tally.entries * PAGE_BYTES
        needed = size_bytes - self.size_bytes + SPARE_BYTES * (1 if self._has else 2)
        if (
            not self._idle()
            or size_bytes < BYTES_MIN
            or min(self._free_bytes(), shutil.disk_usage(seat.folder).free) < needed
        ):
            self._give_up()
        elif seat.role == "follows":
            self.size_bytes = size_bytes
            if time.monotonic() - self._compared_s > VERIFY_EVERY_S:
                self._believe(None)
            await self._catch_up()
            if self._idle():
                self._throw_away(seat.folder / LIVE)

    def _give_up(self) -> None:
        self._believe(None)
        self.size_bytes = 0
        self._throw_away(self._root)

    async def hand_over(self) -> Version | None:
        """Update the cache and rename it to the live directory.

        Return its version, or None if it is unusable.
        """
        async with self._turn:
            if self._has is None or not self._idle():
                return None
            try:
                version = await self._catch_up()
                self._throw_away(self._seat.folder / LIVE)
                self._root.rename(self._seat.folder / LIVE)
            except (OSError, CollaError) as error:
                log.warning("volume of %s: the warm cache is unusable, so the volume is materialized in full: %s", short(self._seat.service), error)
                return None
            self._give_up()
            return version

    def _believe(self, has: tuple[Store, Version] | None) -> None:
        for one, step in ((has, 1), (self._has, -1)):
            if one is not None:
                self._seat.pins[one[1].number] += step
        self._has = has

    async def _catch_up(self) -> Version:
        seat, store = self._seat, self._seat.store
        with seat.pinned(seat.head) as head:
            try:
                if (
                    self._has is not None
                    and self._has[0] is store
                    and self._folder.stat().st_mtime_ns == self._touched_ns
                ):
                    plan = store.plan(self._has[1].number, head.number)
                else:
                    wanted = await seat.inventory(head, own=False)
                    plan = compared(await asyncio.to_thread(self._survey, wanted), wanted)
                    self._compared_s = time.monotonic()
                async for portion in seat.read(head, plan, store):
                    await asyncio.to_thread(self._write, portion)
                self._touched_ns = self._folder.stat().st_mtime_ns
            except (OSError, CollaError):
                self._give_up()
                raise
            self._believe((store, head))
            return head

    def _survey(self, wanted: Inventory) -> Inventory:
        for folder in (self._root, self._folder):
            folder.mkdir(mode=0o700, exist_ok=True)
        had, paths = (
            Inventory(),
            {ready_name(path): path for path, entry in wanted.entries.items() if entry.size},
        )
        for found in self._folder.iterdir():
            if (path := paths.get(found.name)) is None:
                found.unlink()
                continue
            hashes = bytearray()
            with found.open("rb") as file:
                while (block := file.read(BLOCK_BYTES)) and self._seat.exists:
                    hashes += hash_of(block)
            had.entries[path], had.hashes[path] = Entry(path, FILE, size=found.stat().st_size), bytes(hashes)
        return had

    def _write(self, portion: list[Change]) -> None:
        for change in portion:
            path = self._folder / ready_name(change.path)
            if not isinstance(change, Pages) and not (isinstance(change, Entry) and change.size):
                path.unlink(missing_ok=True)
                continue
            file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                if isinstance(change, Pages):
                    os.lseek(file, change.first * PAGE_BYTES, os.SEEK_SET)
                    write_all(file, change.data)
                else:
                    os.ftruncate(file, change.size)
            finally:
                os.close(file)
