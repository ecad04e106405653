"""Change capture: turns a running workload's file writes into batches of changes.

Invariant: at each `ConsistencyPoint`, the node holds the state that `kill -9` of the whole workload would
have left at a single instant. Between consistency points the engine may send torn data. The ledger records
what the node has, and a file that is modified after it was read is read again.

This module compares changed paths with the ledger. How they are found, and how one instant is reached, is up
to `tracked_engine` and its fallback, `freezing_engine`. It uses only the standard library.
"""

from __future__ import annotations

import abc
import dataclasses
import heapq
import os
import stat
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from ..attribute_files import is_attribute_file
from ..attribute_tracker import AttributeTracker
from .background_files import BackgroundFiles
from .block_comparison import compare_blocks
from ..file_tree import (
    KINDS,
    MISSING_ERRNOS,
    SUSPECT,
    WRITTEN,
    CaptureLedger,
    FileTree,
    LedgerEntry,
    VolumeScope,
    format_path,
    make_stamp,
    parent_path,
    strip_sqlite_suffix,
)
from .materialize import APP_PREFIX
from ..protocol import (
    BLOCK_BYTES,
    DIRECTORY,
    ENTRIES_MAX,
    FILE,
    LISTED_BYTES_MAX,
    PAGE_BYTES,
    CapturedChange,
    CaptureMessage,
    CaptureStatus,
    ConsistencyPoint,
    FileEntry,
    PageWrite,
    PathDeletion,
    WriteAllowance,
    is_valid_path,
    measure_listed_bytes,
)
from ..stat_cache import StampVerifier

DIRTY_PATHS_MAX: Final = 100_000
SQLITE_MODE_OFFSET: Final = 19
SQLITE_WAL_MODE: Final = b"\2"
"""The byte at that offset in the header of a database that has a WAL."""
FAILED_BATCHES_MAX: Final = 5
"""How many consecutive batches may end without a consistency point before barriers fail."""


@dataclasses.dataclass
class FreezeWindow:
    """The state of a short time in which the program cannot write, and nothing is sent to the node.

    Attributes:
        deadline_s: When the workload must be resumed, in seconds of `time.monotonic()`.
        deferred: Work that is postponed until the workload runs again.
        held_bytes: How much was read while the tracking file system waited.
    """

    deadline_s: float
    deferred: list[Callable[[], None]] = dataclasses.field(default_factory=list)
    held_bytes: int = 0


class CaptureEngine(abc.ABC):
    """Sends a running service's changes to its volume's files to the node for replication.

    One instance serves one connection to the node. Methods raise `OSError` on disk errors, and pass on errors
    from sending.
    """

    mode: str
    reason: str
    """The fields of `CaptureStatus` that describe the method."""
    rest_s: float
    """The shortest time between batches that no barrier waits for."""
    _mmap_updates_ctime: bool

    def __init__(
        self,
        tree: FileTree,
        scope: VolumeScope,
        ledger: CaptureLedger,
        bytes_max: int,
        send: Callable[[CaptureMessage], None],
        call_supervisor: Callable[[str], str],
    ) -> None:
        """Create an engine. `call_supervisor` sends a command to the capture supervisor and returns its
        reply.
        """
        self._tree = tree
        self._scope = scope
        self._ledger = ledger
        self.bytes_max = bytes_max
        self._send = send
        self._call_supervisor = call_supervisor
        self.on_progress: Callable[[], None] = lambda: None
        """Is called throughout comparisons, which can take hours without finding a change."""
        self._attributes = AttributeTracker(tree, scope, ledger)
        self.dirty = {b"": SUSPECT}
        self.background = BackgroundFiles(tree, scope, ledger, send, self)
        self._verifier = StampVerifier(tree, ledger, self.list_open_inodes, lambda: self._mmap_updates_ctime)
        ledger.replaced.clear()  # These entries describe the disk before the volume was materialized.
        self._pause: FreezeWindow | None = None
        self._batch_open = True
        """Whether a batch has started and still needs its consistency point."""
        self.last_write_at = time.monotonic()
        self._failed_batches = 0
        self._over_quota: set[bytes] = set()
        self._hole_bytes: dict[bytes, int] = {}
        """The results of `FileTree.measure_holes` in this batch."""
        self._unreadable: set[bytes] = set()
        self._written_outside = b""
        """A file that the workload wrote in its application directory but outside the volume."""

    @abc.abstractmethod
    def close(self) -> None:
        """Stop watching for changes."""

    @abc.abstractmethod
    def poll(self) -> None:
        """Update `last_write_at`, without sending anything."""

    @property
    @abc.abstractmethod
    def change_descriptor(self) -> int:
        """A descriptor that becomes readable when the program writes, or -1."""

    @property
    def is_urgent(self) -> bool:
        """Whether the program's writes are waiting for the next batch."""
        return False

    def allow_writes(self) -> None:  # noqa: B027 - only back-pressure needs it
        """Prepare for this process's own writes to the volume."""

    def set_allowance(self, allowance: WriteAllowance) -> None:  # noqa: B027 - only a mount can refuse writes
        """Limit the program's further writes to what the volume's nodes have room for."""

    # --- status reporting ---

    @property
    def error(self) -> str:
        """A message for users that says why the service's new writes cannot be saved, or "" if they can.

        The cause is either that the volume exceeds its size limit, or that repeated attempts to copy its
        changing files during a brief suspension of the service have failed.
        """
        if self._over_quota:
            return (
                f"The volume exceeds its limit ({self.bytes_max:,} bytes with its reserve, "
                f"{ENTRIES_MAX:,} files, or {LISTED_BYTES_MAX >> 20} MiB of paths and block hashes), so new "
                "writes are not saved, and only GET, HEAD and DELETE requests reach the service."
            )
        if self._failed_batches >= FAILED_BATCHES_MAX:
            return (
                "The files that the service writes continuously cannot be copied while it is paused, so "
                "new writes are not saved. List them in `exclude` in [volume] if they are not needed, or run "
                "the service on a faster node."
            )
        return ""

    @property
    def status(self) -> CaptureStatus:
        """A summary for users of how the volume's changes are captured, and what is wrong, if anything."""
        trouble = self.error
        code = ""
        if trouble:
            code = "over_limit" if self._over_quota else "freeze_failed"
        elif self.background.without_room:
            code = "no_room"
            trouble = f"{format_path(self.background.without_room)} is not saved because the volume is full."
        elif self._written_outside:
            code = "outside_volume"
            trouble = (
                f"The service writes {format_path(self._written_outside)}, which is outside its volume. To "
                "persist it, deploy with `--volume .`"
            )
        return CaptureStatus(self.mode, self.reason, f"{trouble} {self._attributes.report}".strip(), code)

    # --- consistency points ---

    @abc.abstractmethod
    def capture_batch(self, *, workload_exited: bool = False) -> bool:
        """Send the node everything that the service has written so far, and try to end with a consistency
        point.

        A consistency point tells the node that the changes sent so far form a crash-consistent file tree.
        Reaching one may require suspending the service's processes briefly.

        Args:
            workload_exited: Whether they have all exited, so that the files can no longer change.

        Returns:
            True if a consistency point was reached or nothing had changed. False if the caller must try
            again, because a suspension failed, or the volume is over its size limit.
        """

    @property
    def should_verify_stamps(self) -> bool:
        """Whether a batch would verify further stamps now, and cost next to nothing."""
        return self._verifier.is_due and not (self.dirty or self._batch_open or self._over_quota)

    def _is_captured(self, known: LedgerEntry) -> bool:
        """Return whether a consistency point proves that the entry's hashes belong to its stamp."""
        path = known.entry.path
        if self._unreadable and known.racy:
            return False
        return self.background.is_idle or not (known.racy and self._scope.is_background(path))

    def _end_batch(self, pause_s: float, *, is_last: bool = False) -> bool:
        if self._tree.is_deleted():
            raise FileNotFoundError("the volume directory was deleted")
        for change in self._attributes.list_changes(self._check_quota, has_batch=self._batch_open or is_last):
            self._batch_open = True
            self._send(change)
        if self._over_quota:
            return False
        if self._batch_open:
            self._send(ConsistencyPoint(round(pause_s * 1e6)))
        self._batch_open = False
        self._failed_batches = 0
        self._ledger.replaced.clear()
        self._hole_bytes.clear()
        self._verifier.finish(self._is_captured)
        return True

    def _emit_change(self, change: CapturedChange) -> None:
        self._batch_open = True
        if self._pause is None:
            self._send(change)
        else:
            self._pause.deferred.append(partial(self._send, change))

    def _report_progress(self) -> None:
        if self._pause is None:
            self.on_progress()

    # --- background paths (see `BackgroundHost`) ---

    @abc.abstractmethod
    def list_open_inodes(self) -> Collection[int]:
        """Return the files that are open for writing, and then process all changes so far."""

    def capture_background_path(self, path: bytes, suspicion: int) -> bool:
        """Send the changes of one background path. Return False if it does not fit into the volume."""
        over_quota = self._over_quota
        self._over_quota = set()
        for other, more in self._sync_path(path, suspicion):
            if not self.background.defer(other, more, is_event=False):
                self._mark_dirty(other, more)
        fits = path not in self._over_quota
        self._over_quota = over_quota | (self._over_quota - {path})
        return fits

    def drop_background_file(self, path: bytes) -> None:
        """Remove a background file from the node's copy of the volume."""
        self._drop(path)

    # --- dirty paths ---

    def _mark_dirty(self, path: bytes, suspicion: int) -> None:
        if self.background.defer(path, suspicion, is_event=True):
            return
        if len(self.dirty) >= DIRTY_PATHS_MAX:
            path = b""
            suspicion = SUSPECT
        self.dirty[path] = max(suspicion, self.dirty.get(path, 0))

    def _note_change(self, path: bytes, suspicion: int) -> None:
        is_included = self._scope.includes(path)
        is_due = is_included and path == strip_sqlite_suffix(path) and not self._scope.is_background(path)
        if suspicion == WRITTEN:
            self._attributes.touch_directory(parent_path(path), is_due=is_due)
        if not path or is_included:
            self.last_write_at = time.monotonic()
            self._mark_dirty(path, suspicion)
        elif path.startswith(APP_PREFIX) and not self._written_outside and not self._scope.covers(path):
            found = self._tree.stat(path)
            self._written_outside = (
                strip_sqlite_suffix(path)
                if found and found.st_size and stat.S_ISREG(found.st_mode) and suspicion == WRITTEN
                else b""
            )

    def _scan_dirty(self) -> None:
        """Process all dirty paths, directories before their contents."""
        due = dict.fromkeys(self._over_quota, WRITTEN) | self.dirty
        self.dirty = {}
        self._over_quota = set()
        order = sorted(due)
        seen = set()
        while order:
            self._report_progress()
            seen.add(path := heapq.heappop(order))
            suspicion = due[path] = max(due[path], self.dirty.pop(path, 0))
            if self._pause is not None and time.monotonic() > self._pause.deadline_s:
                self._mark_dirty(path, suspicion)
                continue
            for other, more in self._sync_path(path, suspicion):
                if self.background.defer(other, more, is_event=False):
                    continue
                # A hard link to the same file may have been checked less thoroughly.
                if other not in due or (other in seen and more > due[other]):
                    seen.discard(other)
                    heapq.heappush(order, other)
                due[other] = max(more, due.get(other, 0))

    def _sync_path(self, path: bytes, suspicion: int) -> list[tuple[bytes, int]]:
        """Send the changes that bring `path` up to date on the node, and return further paths to check."""
        if path in self._unreadable:
            self._unreadable.remove(path)
            suspicion = WRITTEN
        if not path:
            return self._scan_directory(path)
        # If the node does not have the parent directory yet, this path is handled when the parent is.
        if self._ledger.get_kind(parent_path(path)) != DIRECTORY or is_attribute_file(path):
            return []
        try:
            return self._compare(path, suspicion)
        except PermissionError:
            self._on_unreadable(path)
        except OSError as error:
            if error.errno not in MISSING_ERRNOS:
                raise
            self._mark_dirty(path, WRITTEN)
        return []

    def _on_unreadable(self, path: bytes) -> None:
        if len(self._unreadable) < DIRTY_PATHS_MAX:
            self._unreadable.add(path)
            self._attributes.note_unreadable(path)

    def _scan_directory(self, path: bytes) -> list[tuple[bytes, int]]:
        with self._tree.open(path, os.O_DIRECTORY) as directory:
            children = {*self._tree.list_directory(path), *self._ledger.children.get(path, ())}
            return [(child, SUSPECT) for child in children if not self._is_unchanged_file(child, directory)]

    def _is_unchanged_file(self, path: bytes, directory: int) -> bool:
        """Return whether a scan can skip a child of the open `directory`. This is its fast path."""
        known = self._ledger.entries.get(path)
        if known is None or known.racy or known.entry.kind != FILE:
            return False
        if path.endswith((b"-wal", b"-shm")) or path in self._unreadable:
            return False
        try:
            found = os.stat(path.rpartition(b"/")[2], dir_fd=directory, follow_symlinks=False)
        except OSError:
            return False  # `_compare` meets the same error and handles it.
        return known.stamp == make_stamp(found)

    def _compare(self, path: bytes, suspicion: int) -> list[tuple[bytes, int]]:
        found = self._tree.stat(path) if self._scope.includes(path) else None
        entry = self._tree.make_entry(path, found)
        known = self._ledger.entries.get(path)
        if entry is not None and not is_valid_path(path):
            raise PermissionError
        if found and entry and entry.kind == FILE and self._can_skip_sqlite_file(path, found):
            entry = None
        inode = found.st_ino if found else 0
        links = self._list_affected_links(inode, path, suspicion, is_unlinked=False)
        if known and known.stamp and known.stamp[0] != inode:
            links += self._list_affected_links(known.stamp[0], path, suspicion, is_unlinked=True)
        others = [(link, suspicion) for link in links]
        if known is not None and (entry is None or entry.kind != known.entry.kind):
            others += [(link, SUSPECT) for link in self._list_links_into(path)]
            self._drop(path)
            known = None
        if found is None:
            self._attributes.forget(path)
        elif stat.S_IFMT(found.st_mode) not in KINDS:
            self._observe(path, found)
        if entry is None or found is None or not self._check_quota(entry):
            return others
        self._observe(path, found)
        if entry.kind == FILE:
            self._sync_file(entry, found, known, suspicion)
            return others
        if known is None or known.entry != entry:
            self._ledger.put(LedgerEntry(entry))
            self._emit_change(entry)
            suspicion = WRITTEN
        return others + (
            self._scan_directory(path) if entry.kind == DIRECTORY and suspicion >= SUSPECT else []
        )

    def _list_links_into(self, directory: bytes) -> list[bytes]:
        """Return the affected other names of the files below a directory that is about to be dropped."""
        links = []
        for path in self._ledger.list_subtree(directory)[1:]:
            if stamp := self._ledger.entries[path].stamp:
                links += self._list_affected_links(stamp[0], path, SUSPECT, is_unlinked=True)
        return links

    @abc.abstractmethod
    def _list_affected_links(
        self, inode: int, path: bytes, suspicion: int, *, is_unlinked: bool
    ) -> list[bytes]:
        """Return the other names of a file that must be compared because of a change at `path`.

        The results of one scan must grow only in proportion to the number of names.

        Args:
            is_unlinked: Whether `path` is no longer a name of `inode`.
        """

    @abc.abstractmethod
    def _sync_file(
        self, entry: FileEntry, found: os.stat_result, known: LedgerEntry | None, suspicion: int
    ) -> None:
        """Send what the node lacks of a regular file. `known` is its entry in the ledger."""

    def _observe(self, path: bytes, found: os.stat_result) -> None:
        if self._attributes.observe(path, found):
            self._batch_open = True

    def _drop(self, path: bytes) -> None:
        self._unreadable -= {name for name in self._unreadable if name.startswith(path + b"/")}
        self._attributes.forget(path)
        self._ledger.drop(path)
        self._emit_change(PathDeletion(path))

    def _check_quota(self, entry: FileEntry) -> bool:
        ledger = self._ledger
        known = self._ledger.entries.get(entry.path)
        more_listed_bytes = measure_listed_bytes(entry) - (measure_listed_bytes(known.entry) if known else 0)
        if (
            (known is None and len(ledger.entries) >= ENTRIES_MAX)
            or (more_listed_bytes > 0 and ledger.listed_bytes + more_listed_bytes > LISTED_BYTES_MAX)
            or self._exceeds_size(entry, entry.size - (known.entry.size if known else 0))
        ):
            self._over_quota.add(entry.path if len(self._over_quota) < DIRTY_PATHS_MAX else b"")
            return False
        return True

    def _exceeds_size(self, entry: FileEntry, more_bytes: int) -> bool:
        """Return whether `entry`, which is `more_bytes` longer than before, grows the volume too much."""
        if (excess_bytes := self._ledger.size_bytes + more_bytes - self.bytes_max) <= 0:
            return False
        holes = self._hole_bytes
        paths = self._ledger.long_files | {entry.path}
        holes[entry.path] = self._tree.measure_holes(entry)
        if more_bytes <= 0 and not holes[entry.path]:  # A sparse file can grow without getting longer.
            return False
        for path in paths - holes.keys():
            holes[path] = self._tree.measure_holes(self._ledger.entries[path].entry)
        return excess_bytes > sum(holes[path] for path in paths)

    # --- files -------------------------------------------------------------------------------------------

    def _read(self, path: bytes) -> None:
        """Read a file in full, and send the blocks whose hashes differ from those that the node has."""
        with self._tree.open(path) as file:
            found = os.fstat(file)
            entry = self._tree.make_entry(path, found)
            old = self._ledger.entries.get(path)
            assert entry is not None
            if not self._check_quota(entry):
                return
            self._ledger.put(new := self._begin_read(entry, found, file))
            if entry_sent := old is None or old.entry != entry:
                self._emit_change(entry)
            for block, data in compare_blocks(old, new, file, self._report_progress):
                if not entry_sent:
                    entry_sent = True
                    self._emit_change(entry)
                self._emit_change(PageWrite(path, block * BLOCK_BYTES // PAGE_BYTES, data))

    @abc.abstractmethod
    def _begin_read(self, entry: FileEntry, found: os.stat_result, file: int) -> LedgerEntry:
        """Return the ledger's entry, without hashes, for an open file that is about to be read in full."""

    def _can_skip_sqlite_file(self, path: bytes, found: os.stat_result) -> bool:
        """Return whether a file is a database's WAL index or empty WAL, which even a reader creates."""
        if found.st_nlink > 1:  # Only the ledger leads from a write to all names of the file.
            return False
        if path.endswith(b"-shm"):
            is_transient = self._is_wal_index(path, found)
        else:
            is_transient = path.endswith(b"-wal") and not found.st_size
        database = strip_sqlite_suffix(path)
        if not is_transient or database == path:
            return False
        return self._tree.read_sqlite_header(database).startswith(SQLITE_WAL_MODE, SQLITE_MODE_OFFSET)

    @abc.abstractmethod
    def _is_wal_index(self, path: bytes, found: os.stat_result) -> bool:
        """Return whether a regular file that is named like one is SQLite's WAL index (see `wal_index`)."""
