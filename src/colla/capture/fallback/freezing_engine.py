"""The fallback of change capture, for a node that cannot mount the tracking file system.

It works like pre-copy live migration. It sends the changed files while the program runs, then freezes the
program and sends those that have changed again. A changed file is always read in full.

Invariant: a write through a mapping, for which inotify has no event, changes the stamp of every file whose
ledger entry is not `racy`. Linux renews the stamp at the first write to a clean page, so a file that may be
mapped is synced before its stamp is trusted. This module uses only the standard library.

Source: decision 0114.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable, Collection
from functools import cached_property
from typing import Final

from .engine import CaptureEngine
from ..file_tree import (
    METADATA,
    OPEN,
    RACY_WINDOW_NS,
    SUSPECT,
    WRITTEN,
    CaptureLedger,
    FileStamp,
    FileTree,
    LedgerEntry,
    VolumeScope,
    is_racy,
    make_stamp,
)
from .inotify import ANY_INODE, MAPPED, InotifyWatcher, probe_mmap_updates_ctime
from ..protocol import CaptureMessage, FileCopy, FileEntry
from ..wal_index import resembles_wal_index

PRECOPY_GROWTH_BYTES_MIN: Final = 4 << 20
"""A file that is still being written is read only during the freeze, unless it has grown by this much."""


class FreezingEngine(CaptureEngine):
    """Finds changed files with inotify and /proc, and compares them with the node's copy by block hashes."""

    mode = "freeze"
    reason = "its node cannot mount the tracking file system"
    rest_s = 1.0

    def __init__(
        self,
        tree: FileTree,
        scope: VolumeScope,
        ledger: CaptureLedger,
        bytes_max: int,
        send: Callable[[CaptureMessage], None],
        call_supervisor: Callable[[str], str],
    ) -> None:
        """Create an engine, like `CaptureEngine`."""
        super().__init__(tree, scope, ledger, bytes_max, send, call_supervisor)
        self._watcher = InotifyWatcher()
        self._open_inodes: dict[int, int] = {}
        self._listed_ns = 0
        """When `_open_inodes` was read, in nanoseconds of `time.time_ns()`."""
        self._is_precopying = False
        self._linked: dict[int, int] = {}
        """The suspicion level with which the current scan has queued all hard links of an inode."""
        self._copied: list[LedgerEntry] = []
        """The files of the open batch that the node was told to copy from their earlier paths."""

    def close(self) -> None:
        """Release the inotify watches."""
        self._watcher.close()

    @property
    def change_descriptor(self) -> int:
        """A descriptor that becomes readable when the program writes, or -1."""
        return self._watcher.fd

    def poll(self) -> None:
        """Process the pending inotify events."""
        for path, suspicion in self._watcher.read_changes():
            self._note_change(path, suspicion)

    def list_open_inodes(self) -> Collection[int]:
        """Return the files that are open for writing, and then process all pending inotify events."""
        inodes = {inode for inode, _ in json.loads(self._call_supervisor("open"))}
        self.poll()
        return inodes

    # --- consistency points ---

    def capture_batch(self, *, workload_exited: bool = False) -> bool:
        """Send everything that the program has written so far, like `CaptureEngine.capture_batch`."""
        self._verifier.begin(is_last=workload_exited)
        self._send_changes(is_precopy=not workload_exited)
        if not (self.dirty or self._batch_open or self._over_quota or self._watcher.incomplete):
            return self._end_batch(0.0, is_last=workload_exited)
        if self._over_quota:  # A second pass can use the room that deletions have made.
            self._send_changes(is_precopy=False)
            if self._over_quota:
                return False
        began_s = time.monotonic()
        try:
            if is_frozen := workload_exited or bool(self._call_supervisor("freeze")):
                self._send_changes(is_precopy=False)
        finally:
            stayed_frozen = workload_exited or self._call_supervisor("thaw")
        if is_frozen and stayed_frozen and not self.dirty:
            return self._end_batch(time.monotonic() - began_s, is_last=workload_exited)
        self._failed_batches += 1
        return False

    def _send_changes(self, *, is_precopy: bool) -> None:
        """Compare each path that has an event, or that may have changed without one (mmap, direct I/O)."""
        self._is_precopying = is_precopy
        self._listed_ns = time.time_ns()
        before = self._open_inodes
        self._open_inodes = dict(json.loads(self._call_supervisor("open")))
        for inode, suspicion in (*before.items(), *self._open_inodes.items()):
            for path in (b"",) if inode == ANY_INODE else self._ledger.paths_by_inode.get(inode, ()):
                is_stamped = suspicion != MAPPED or self._mmap_updates_ctime
                self._mark_dirty(path, min(suspicion, SUSPECT) if is_stamped else WRITTEN)
        if self._watcher.incomplete:
            self._mark_dirty(b"", SUSPECT)
        self.poll()
        self._scan_dirty()
        self._is_precopying = False
        self.poll()

    def _end_batch(self, pause_s: float, *, is_last: bool = False) -> bool:
        if not super()._end_batch(pause_s, is_last=is_last):
            return False
        while self._copied:
            if self._ledger.unverified.get((copied := self._copied.pop()).entry.path) is copied:
                self._ledger.mark_verified(copied)
        return True

    # --- files ---

    def _scan_directory(self, path: bytes) -> list[tuple[bytes, int]]:
        with self._tree.open(path, os.O_DIRECTORY) as directory:
            self._watcher.add(path, directory)
        return super()._scan_directory(path)

    def _scan_dirty(self) -> None:
        self._linked.clear()
        super()._scan_dirty()

    def capture_background_path(self, path: bytes, suspicion: int) -> bool:
        """Send the changes of one background path, like `CaptureEngine.capture_background_path`."""
        self._linked.clear()
        return super().capture_background_path(path, suspicion)

    def _is_wal_index(self, path: bytes, found: os.stat_result) -> bool:
        with self._tree.open(path) as file:
            return resembles_wal_index(file)

    def _list_affected_links(
        self, inode: int, path: bytes, suspicion: int, *, is_unlinked: bool
    ) -> list[bytes]:
        # inotify reports only the name through which a file was written.
        if self._linked.get(inode, 0) >= suspicion:
            return []
        if others := [name for name in self._ledger.paths_by_inode.get(inode, ()) if name != path]:
            self._linked[inode] = suspicion
        return others

    def _sync_file(
        self, entry: FileEntry, found: os.stat_result, known: LedgerEntry | None, suspicion: int
    ) -> None:
        path = entry.path
        if suspicion == METADATA and known and known.stamp and known.stamp[:3] == make_stamp(found)[:3]:
            # Reading the file would replicate whatever the disk has corrupted in it.
            racy = known.racy or is_racy(found)
            self._ledger.put(LedgerEntry(entry, bytearray(known.hashes), make_stamp(found), racy))
            if entry != known.entry:
                self._emit_change(entry)
        elif known and known.stamp == make_stamp(found) and suspicion <= (OPEN if known.racy else SUSPECT):
            return
        elif known and self._is_precopying and _is_busy(known, found):
            self._mark_dirty(path, suspicion)
        elif suspicion > SUSPECT or not self._copy_renamed(entry, make_stamp(found)):
            self._read(path)

    def _copy_renamed(self, entry: FileEntry, stamp: FileStamp) -> bool:
        """If the node has this file under another path, tell it to copy that, and return True.

        Renaming a directory leaves the stamps of its files unchanged. Renaming a file changes its ctime,
        which could hide a write, so such a file is read.
        """
        if (source := self._ledger.find_verified(stamp)) is None:
            return False
        self._copied.append(LedgerEntry(entry, bytearray(source.hashes), stamp))
        self._ledger.put(self._copied[-1])
        self._emit_change(entry)
        self._emit_change(FileCopy(entry.path, source.entry.path))
        return True

    @cached_property
    def _mmap_updates_ctime(self) -> bool:  # type: ignore[override]
        with tempfile.TemporaryFile(dir=self._tree.root) as file:
            return probe_mmap_updates_ctime(file.fileno())

    def _begin_read(self, entry: FileEntry, found: os.stat_result, file: int) -> LedgerEntry:
        # A file that has changed since the mappings were listed may have been mapped since then.
        racy = self._listed_ns - RACY_WINDOW_NS < found.st_ctime_ns < time.time_ns() + RACY_WINDOW_NS
        if not racy and MAPPED in (self._open_inodes.get(found.st_ino), self._open_inodes.get(ANY_INODE)):
            os.fdatasync(file)
            racy = not self._mmap_updates_ctime
        return LedgerEntry(entry, stamp=make_stamp(found), racy=racy)


def _is_busy(known: LedgerEntry, found: os.stat_result) -> bool:
    """Return whether a pre-copy of a file would be wasted, because the freeze must read it anyway."""
    return is_racy(found) and found.st_size - known.entry.size < PRECOPY_GROWTH_BYTES_MIN
