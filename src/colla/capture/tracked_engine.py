"""Change capture for a volume that is mounted through the tracking file system (see `tracking_fs`).

A consistency point takes the changed paths and pages from the server, which serves no request until those
pages have been read. The program is frozen only while it writes to a replicated file through a shared
mapping.

Invariant: a ledger entry with a `delta` is *followed*. Its inode has the content that the node has at its
path, changed by that delta and by what the server has not yet reported. Any other file is judged by its
stamp, or read in full. This module uses only the standard library.

The program's renames are repeated in the ledger and on the node, and both paths are compared afterward. A
rename that is left out or repeated too late therefore only costs time.

Source: decisions 0114 and 0049.
"""

from __future__ import annotations

import dataclasses
import os
import stat
import time
from collections.abc import Callable, Collection
from typing import Final

from .attribute_files import is_metadata
from .engine import CaptureEngine, FreezeWindow
from .file_tree import (
    METADATA,
    SUSPECT,
    WRITTEN,
    CaptureLedger,
    FileTree,
    LedgerEntry,
    VolumeScope,
    is_racy,
    list_ancestors,
    make_stamp,
)
from .materialize import update_hashes
from .protocol import (
    BLOCK_BYTES,
    DIRECTORY,
    ENTRIES_MAX,
    HASH_BYTES,
    LISTED_BYTES_MAX,
    PAGE_BYTES,
    PATH_BYTES_MAX,
    CaptureMessage,
    CaptureStatus,
    FileCopy,
    FileEntry,
    PageWrite,
    PathRename,
    WriteAllowance,
    WriteCount,
    count_blocks,
    hash_zeros,
)
from .tracker import (
    CORRECT,
    DEPTH_MAX,
    ESTIMATE,
    FILE_TOO_LARGE,
    FULL,
    HOLD_S,
    LENGTH_BYTES_MAX,
    NODE_FULL,
    PATH_TOO_LONG,
    TAKE,
    TAKE_AND_HOLD,
    TAKE_AND_STALL,
    TAKE_AND_THROTTLE,
    UNCHANGED,
    FileDelta,
    Tracker,
)
from .tracking_quota import DISK_ENTRIES_MAX, PROGRAM_ENTRIES_MAX, PROGRAM_LISTED_BYTES_MAX

PASSES_MAX: Final = 4
HELD_BYTES_MAX: Final = 32 << 20
"""How much is read while the server waits. The rest is sent while the program runs, before another try."""
BLOCK_PAGES: Final = BLOCK_BYTES // PAGE_BYTES
CORRECTION_INTERVAL_S: Final = 60.0
"""How often the server's count of the volume's size is corrected. That opens every long file."""
REFUSALS: Final = {
    "size_bytes": (
        "The service could not write, because its volume is full: the limit with its reserve is "
        "{bytes_max:,} bytes."
    ),
    "listed_bytes": (
        "The service could not write, because the paths and block hashes of a volume take at most "
        f"{PROGRAM_LISTED_BYTES_MAX >> 20} MiB."
    ),
    "entries": (
        f"The service could not create a file, because a volume holds at most {PROGRAM_ENTRIES_MAX:,}."
    ),
    "disk_bytes": (
        "The service could not write, because its volume, with its excluded files and the deleted ones that "
        "are still open, takes far more disk space than its limit of {bytes_max:,} bytes."
    ),
    "disk_entries": (
        f"The service could not create a file, because a volume holds at most {DISK_ENTRIES_MAX:,}, "
        "including excluded ones."
    ),
    PATH_TOO_LONG: (
        f"The service could not create a file, because a path in a volume has at most {PATH_BYTES_MAX:,} "
        f"bytes and {DEPTH_MAX} levels."
    ),
    FILE_TOO_LARGE: (
        f"The service could not extend a file, because a file in a volume has at most "
        f"{LENGTH_BYTES_MAX >> 30} GiB, including its holes."
    ),
}
RESIZABLE_LIMITS: Final = ("size_bytes", "disk_bytes")
REFUSAL_SHOWN_S: Final = 3600.0


class TrackedEngine(CaptureEngine):
    """Sends the pages and names that the tracking file system reports."""

    mode = "tracking"
    reason = "the volume's file system records the changed pages"
    rest_s = 0.1

    def __init__(
        self,
        tree: FileTree,
        scope: VolumeScope,
        ledger: CaptureLedger,
        bytes_max: int,
        send: Callable[[CaptureMessage], None],
        call_supervisor: Callable[[str], str],
        tracker: Tracker,
    ) -> None:
        """Create an engine that owns `tracker`, which must have been connected just now."""
        # A restarted sidecar has the limit from before a resize, with which the program's writes would fail.
        super().__init__(tree, scope, ledger, tracker.bytes_max or bytes_max, send, call_supervisor)
        self._tracker = tracker
        self._mmap_updates_ctime = True  # The server writes every page with pwrite.
        self._mapped: set[int] = set()
        """The inodes that the server has reported as mapped since the last consistency point."""
        self._still_mapped: set[int] = set()
        self._wal_indexes: set[int] = set()
        self._renames: list[tuple[bytes, bytes]] = []
        """The old and new paths of the renames that the next scan repeats."""
        self._renamed_entries = 0
        """How many entries the renames of this batch have covered."""
        self._has_observed_unheld = True
        """Whether this batch has read attributes outside a hold. The first one has loaded them that way."""
        self._unobserved: set[bytes] = set()
        """The paths to which this batch has moved attributes that may be wrong, whatever the stamps say."""
        self._refusal = ""
        """The last limit that made a system call fail."""
        self._refused_s = 0.0
        """When that system call failed."""
        self._refused_bytes_max = 0
        """The size limit at that time."""
        self._correction_due_s = 0.0
        self._write_count = WriteCount(0)
        self._sent_write_count: WriteCount | None = None
        self.pause_s = 0.0
        """How long the last freeze took."""
        ledger.begin_batch()
        self._report_usage(ESTIMATE)
        # A database changes its files right after its start, and they would then be read in full.
        for path in [path for path, known in ledger.entries.items() if known.entry.size > BLOCK_BYTES]:
            if found := tree.stat(path):
                self._follow_if_unchanged(ledger.entries[path], found)

    def close(self) -> None:
        """Disconnect from the server."""
        self._tracker.close()

    @property
    def status(self) -> CaptureStatus:
        """A summary for users, which also names a limit that has recently made a system call fail."""
        status = super().status
        is_recent = self._refusal and time.monotonic() - self._refused_s < REFUSAL_SHOWN_S
        is_resizable = self._refusal in RESIZABLE_LIMITS
        if self.error or not is_recent or (is_resizable and self.bytes_max > self._refused_bytes_max):
            return status
        error = f"{REFUSALS[self._refusal].format(bytes_max=self._refused_bytes_max)} {status.error}".strip()
        return dataclasses.replace(status, error=error, code="no_room" if is_resizable else status.code)

    @property
    def change_descriptor(self) -> int:
        """A descriptor that becomes readable when the program writes again after a rest."""
        return self._tracker.fileno()

    @property
    def is_urgent(self) -> bool:
        """Whether the program's writes are waiting for the next batch."""
        return FULL in self._tracker.read_notices()

    def poll(self) -> None:
        """Note whether the program is writing."""
        if self._tracker.read_notices():
            self.last_write_at = time.monotonic()

    def allow_writes(self) -> None:
        """End the back-pressure until the next batch, because this process is about to write itself."""
        self._tracker.list_open_inodes()

    def set_allowance(self, allowance: WriteAllowance) -> None:
        """Make the program's writes beyond `allowance` fail with ENOSPC."""
        self._tracker.set_allowance(allowance)

    def list_open_inodes(self) -> Collection[int]:
        """Return the files that are open for writing, and then process all changes so far."""
        inodes = self._tracker.list_open_inodes()
        self._take(TAKE_AND_THROTTLE)
        return inodes

    # --- consistency points ---

    def capture_batch(self, *, workload_exited: bool = False) -> bool:
        """Send everything that the program has written so far, like `CaptureEngine.capture_batch`."""
        self._verifier.begin(is_last=workload_exited)
        for number in range(PASSES_MAX):
            if b"" in self.dirty:  # The program must not be slowed down while all files are compared.
                self._take(TAKE)
                self._scan_dirty()
            self._tracker.flush_mappings()
            must_freeze = self._has_mapped_file and not workload_exited
            if must_freeze or number or workload_exited:
                # On a slow node, a program can fill an epoch faster than a hold can read it.
                self._take(TAKE_AND_STALL if number > 1 else TAKE_AND_THROTTLE)
                if not (self.dirty or self._batch_open or self._over_quota or number > 1):
                    return self._end_batch(0.0, is_last=workload_exited)
                if number or workload_exited:
                    self._scan_dirty()
            is_complete = self._capture_while_held(must_freeze=must_freeze)
            is_one_instant = must_freeze or workload_exited or not self._has_mapped_file
            if is_complete and is_one_instant and not self._over_quota:
                return self._end_batch(self.pause_s if must_freeze else 0.0, is_last=workload_exited)
            if self._over_quota and number:  # A second pass can use the room that deletions have made.
                return False
        self._failed_batches += 1
        return False

    @property
    def _has_mapped_file(self) -> bool:
        return any(inode in self._ledger.paths_by_inode for inode in self._mapped)

    def _capture_while_held(self, *, must_freeze: bool) -> bool:
        """Send the changes up to one instant, and return whether that was all of them."""
        began_s = time.monotonic()
        is_frozen = True
        try:
            if must_freeze:
                self.allow_writes()
                is_frozen = bool(self._call_supervisor("freeze"))
                self._tracker.flush_mappings()
            held_s = time.monotonic()
            self._take(TAKE_AND_HOLD)
        finally:
            if must_freeze:
                is_frozen = bool(self._call_supervisor("thaw")) and is_frozen
                self.pause_s = time.monotonic() - began_s
        pause = self._pause = FreezeWindow(held_s + HOLD_S / 2)
        self._scan_dirty()
        self._pause = None
        was_held = time.monotonic() < held_s + HOLD_S
        self._tracker.release()
        for step in pause.deferred:
            step()
        return is_frozen and was_held and not self.dirty

    def _end_batch(self, pause_s: float, *, is_last: bool = False) -> bool:
        if not super()._end_batch(pause_s, is_last=is_last):
            return False
        self._ledger.begin_batch()
        self._renames.clear()
        self._renamed_entries = 0
        self._has_observed_unheld = False
        self._unobserved.clear()
        self._mapped = set(self._still_mapped)
        if self._write_count != self._sent_write_count:
            self._sent_write_count = self._write_count
            self._send(self._write_count)
        # Only now does the ledger have every change that the server has reported.
        if time.monotonic() >= self._correction_due_s and self.background.is_idle and not self.dirty:
            self._correction_due_s = time.monotonic() + CORRECTION_INTERVAL_S
            self._report_usage(CORRECT)
        return True

    def _report_usage(self, command: int) -> None:
        ledger = self._ledger
        hole_bytes = sum(self._tree.measure_holes(ledger.entries[path].entry) for path in ledger.long_files)
        replicated = ledger.size_bytes - hole_bytes, ledger.listed_bytes, len(ledger.entries)
        self._tracker.report_usage(command, self.bytes_max, replicated)

    def _take(self, command: int) -> None:
        ledger = self._ledger
        changes = self._tracker.take(command, self.bytes_max)
        self._still_mapped = changes.mapped
        self._mapped |= changes.mapped
        self._wal_indexes = changes.wal_indexes
        self._renames += changes.renames
        self._write_count = WriteCount(changes.written_bytes)
        for refusal in changes.refusals - {NODE_FULL}:  # The nodes report their space themselves.
            self._refusal = refusal
            self._refused_s = time.monotonic()
            self._refused_bytes_max = self.bytes_max
        for inode, fields in changes.deltas.items():
            paths = ledger.paths_by_inode.get(inode, ())
            delta = FileDelta(*fields)
            for known in (*(ledger.entries[path] for path in paths), ledger.earlier.get(inode)):
                if known is not None and known.delta is not None:
                    known.delta = known.delta.merge(delta)
            for path in paths:  # This finds a file that was written through an excluded hard link.
                self._mark_dirty(path, SUSPECT if delta == UNCHANGED else WRITTEN)
        for path, suspicion in changes.paths.items():
            self._note_change(path, suspicion)

    # --- renames ---

    def _scan_dirty(self) -> None:
        renames = self._renames
        self._renames = []
        for source, target in renames:
            self._report_progress()
            if self._can_rename(source, target):
                self._rename(source, target)
        super()._scan_dirty()

    def _can_rename(self, source: bytes, target: bytes) -> bool:
        scope = self._scope
        kind = self._ledger.get_kind(source)
        if kind is None or source == target or self._renamed_entries >= ENTRIES_MAX:
            return False
        # The node may have entries below these paths that the ledger lacks.
        if any(is_metadata(path) or path in scope.mount_paths for path in (source, target)):
            return False
        return scope.includes(target) and (kind == DIRECTORY or not scope.is_background(target))

    def _rename(self, source: bytes, target: bytes) -> None:
        """Move an entry in the ledger and on the node, unless that would exceed a limit."""
        ledger = self._ledger
        paths = ledger.list_subtree(source)
        parents = [path for path in list_ancestors(target) if ledger.get_kind(path) != DIRECTORY]
        more_listed_bytes = len(paths) * max(0, len(target) - len(source)) + sum(map(len, parents))
        self._renamed_entries += len(paths)
        if (
            max(self._renamed_entries, len(ledger.entries) + len(parents)) > ENTRIES_MAX
            or ledger.listed_bytes + more_listed_bytes > LISTED_BYTES_MAX
        ):
            return
        for path in paths[1:]:
            if path in ledger.entries and not self._can_keep(path, target + path[len(source) :]):
                self._vacate(path)
        for path in parents:
            self._vacate(path)
            ledger.put(LedgerEntry(directory := FileEntry(path, DIRECTORY, 0o700)))
            self._emit_change(directory)
        self._vacate(target)
        self._attributes.rename(source, target)
        ledger.rename(source, target)
        if self._has_observed_unheld:  # The old paths may have led to other files by then, or to none.
            self._unobserved.update(ledger.list_subtree(target))
        self._emit_change(PathRename(target, source))
        self._hole_bytes.clear()
        for path in (source, *parents, target):
            self._mark_dirty(path, WRITTEN)

    def _can_keep(self, path: bytes, new_path: bytes) -> bool:
        """Return whether the node's copy of an entry may follow its directory to `new_path`."""
        if len(new_path) > PATH_BYTES_MAX or not self._scope.includes(new_path):
            return False
        if not self._scope.is_background(new_path):
            return True
        # This batch does not compare a background path, and may hold a file there only as it was closed.
        known = self._ledger.entries[path]
        found = self._tree.stat(new_path)
        if found is None:
            return False
        if known.entry.kind == DIRECTORY:
            return stat.S_ISDIR(found.st_mode)
        return self._scope.is_background(path) and (known.stamp, known.delta) == (
            make_stamp(found),
            UNCHANGED,
        )

    def _vacate(self, path: bytes) -> None:
        if (known := self._ledger.entries.get(path)) is None:
            return
        if known.stamp is not None:
            for link in self._list_affected_links(known.stamp[0], path, SUSPECT, is_unlinked=True):
                self._mark_dirty(link, SUSPECT)
        self._drop(path)

    # --- files ---

    def _on_unreadable(self, path: bytes) -> None:
        raise OSError(f"{os.fsdecode(path[:200])!r} is unreadable or its path is too long")

    def _observe(self, path: bytes, found: os.stat_result) -> None:
        if self._pause is None:
            self._has_observed_unheld = True
        super()._observe(path, found)

    def _is_unchanged_file(self, path: bytes, directory: int) -> bool:
        if path in self._unobserved or not super()._is_unchanged_file(path, directory):
            return False
        known = self._ledger.entries[path]
        known.delta = known.delta or UNCHANGED
        return known.delta == UNCHANGED

    def _is_wal_index(self, path: bytes, found: os.stat_result) -> bool:
        return found.st_ino in self._wal_indexes

    def _list_affected_links(
        self, inode: int, path: bytes, suspicion: int, *, is_unlinked: bool
    ) -> list[bytes]:
        # `_take` has marked all names of a file that has changed. Here the attributes only need the new link
        # count, which any name provides, and the first name of a file that has got its second.
        others = [name for name in self._ledger.paths_by_inode.get(inode, ())[:3] if name != path]
        return others[:1] if is_unlinked or len(others) == 1 else []

    def _follow_if_unchanged(self, known: LedgerEntry, found: os.stat_result) -> None:
        if known.delta is None and not known.racy and known.stamp == make_stamp(found):
            known.delta = UNCHANGED

    def _sync_file(
        self, entry: FileEntry, found: os.stat_result, known: LedgerEntry | None, suspicion: int
    ) -> None:
        if known is not None:
            self._follow_if_unchanged(known, found)
        is_followed = known and known.delta and known.stamp and known.stamp[0] == found.st_ino
        base = known if is_followed else self._ledger.find_followed(found.st_ino)
        if base is None or base.delta is None or (base is not known and base.delta.low_size == 0):
            if self._fits_into_hold(entry.path, min(entry.size, found.st_blocks * 512 + PAGE_BYTES)):
                self._read(entry.path)
        elif base is known and (base.entry, base.delta, base.stamp) == (entry, UNCHANGED, make_stamp(found)):
            return
        elif self._fits_into_hold(
            entry.path, PAGE_BYTES * sum(map(int.bit_count, base.delta.pages.values()))
        ):
            self._send_delta(entry, found, base, base.delta)

    def _fits_into_hold(self, path: bytes, size_bytes: int) -> bool:
        if self._pause is None:
            return True
        if self._pause.held_bytes + size_bytes > HELD_BYTES_MAX:
            self._mark_dirty(path, METADATA)
            return False
        self._pause.held_bytes += size_bytes
        return True

    def _send_delta(
        self, entry: FileEntry, found: os.stat_result, base: LedgerEntry, delta: FileDelta
    ) -> None:
        """Send how a file differs from `base`, which the node copies first if it has another path."""
        low_size = min(base.entry.size, entry.size, entry.size if delta.low_size is None else delta.low_size)
        is_copy = base is not self._ledger.entries.get(entry.path)
        if low_size == base.entry.size == entry.size:
            # A commit must not cost the length of its file. `base` may share the hashes, because whoever
            # uses it again also sends its delta again.
            hashes = base.hashes[:] if is_copy or base.verified else base.hashes
        else:
            hashes = hash_zeros(entry.size)
            end = count_blocks(low_size) * HASH_BYTES
            hashes[:end] = base.hashes[: low_size // BLOCK_BYTES * HASH_BYTES].ljust(end, b"\0")
        new = LedgerEntry(entry, hashes, make_stamp(found), is_racy(found), delta=UNCHANGED)
        with self._tree.open(entry.path) as file:
            if os.fstat(file).st_ino != found.st_ino:  # The program has replaced it during a pre-copy.
                self._mark_dirty(entry.path, WRITTEN)
                return
            if is_copy:
                self._emit_change(dataclasses.replace(entry, size=base.entry.size))
                self._emit_change(FileCopy(entry.path, base.entry.path))
            self._ledger.put(new)
            if low_size < min(base.entry.size, entry.size):
                self._emit_change(dataclasses.replace(entry, size=low_size))
            if (entry, delta) != (base.entry, UNCHANGED):
                self._emit_change(entry)
            for run in delta.list_runs():
                for block in range(run.start // BLOCK_PAGES, -(-run.stop // BLOCK_PAGES)):
                    first = max(run.start, block * BLOCK_PAGES)
                    end = min(run.stop, (block + 1) * BLOCK_PAGES)
                    if (count := min(entry.size, end * PAGE_BYTES) - first * PAGE_BYTES) > 0:
                        data = os.pread(file, count, first * PAGE_BYTES).ljust(count, b"\0")
                        update_hashes(new, pages := PageWrite(entry.path, first, data))
                        self._emit_change(pages)

    def _begin_read(self, entry: FileEntry, found: os.stat_result, file: int) -> LedgerEntry:
        return LedgerEntry(entry, stamp=make_stamp(found), racy=is_racy(found), delta=UNCHANGED)
