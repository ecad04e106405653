"""Change capture: turns a running workload's file writes into batches of changes.

Invariant: at each `ConsistencyPoint`, the node holds the state that `kill -9` of the whole workload would
have left at a single instant, except that the WAL of each tailed SQLite database is already applied. Between
consistency points the engine may send torn data. The ledger records what the node has, and a file that is
modified after it was read is read again.

Commits of tailed databases need no freeze. Other files are handled like pre-copy live migration: send changes
while the workload runs, freeze it, stage the few files that changed since and note each database's WAL
position, thaw it, and send the staged data. Nothing is sent during a freeze. Only a very large file is hashed
during one, so that just its changed parts are staged. This module uses only the standard library.
"""

from __future__ import annotations

import contextlib
import dataclasses
import heapq
import json
import math
import os
import stat
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from functools import cached_property, partial
from typing import Final

from .attribute_files import is_attribute_file
from .attribute_tracker import AttributeTracker
from .background_files import BackgroundFiles
from .block_comparison import DataRange, compare_blocks, is_extent_unchanged, split_into_extents
from .file_tree import (
    KINDS,
    MISSING_ERRNOS,
    SQLITE_MAGIC,
    CaptureLedger,
    FileStamp,
    FileTree,
    LedgerEntry,
    VolumeScope,
    find_data_blocks,
    format_path,
    ignore_missing,
    is_racy,
    make_stamp,
    parent_path,
    strip_sqlite_suffix,
)
from .growing_files import GrowthMonitor
from .inotify import MAPPED, METADATA, OPEN, SUSPECT, WRITTEN, InotifyWatcher, probe_mmap_updates_ctime
from .materialize import APP_PREFIX, mark_for_wal_switch
from .protocol import (
    BLOCK_BYTES,
    DIRECTORY,
    ENTRIES_MAX,
    FILE,
    HASH_BYTES,
    PAGE_BYTES,
    CapturedChange,
    CaptureMessage,
    CaptureStatus,
    ConsistencyPoint,
    FileCopy,
    FileEntry,
    PageWrite,
    PathDeletion,
    is_valid_path,
)
from .sqlite_wal import (
    JOURNAL_MODE_BYTES,
    LONG_WAL_FRAMES,
    WAL,
    WalIndexHeader,
    WalPositionLostError,
    WalTailer,
    page_bytes,
)
from .stat_cache import StampVerifier
from .supervisor import FREEZE_S_MAX

DATABASE_POLL_S, LONG_WAL_POLL_S = 0.05, 0.01
"""The interval between polls of databases that are being written, and when a WAL is about to restart."""
PASSES_MAX: Final = 4
SHORT_PASS_S: Final = 0.1
"""A pre-copy pass is repeated only if it took longer than this, since much may have changed meanwhile."""
DIRTY_PATHS_MAX: Final = 100_000
DATABASES_MAX: Final = 128
"""The most databases to tail. Further databases are captured like ordinary files."""
RECENT_OPEN_S: Final = 2.0
"""The engine reads /proc until it finds no writable open file this long after the last open event."""
LARGE_BYTES: Final = 4 << 20
"""A memory-mapped file of at least this size is synced if that avoids rereading it while it is idle."""
STAGING_STEP_BYTES, STAGING_RETAINED_BYTES = 8 << 20, 64 << 20
COMPARED_BYTES_MIN: Final = 64 << 20
"""A file of this size is compared with the node's copy during a freeze, instead of being staged whole."""
BUSY_WINDOW_NS: Final = 2_000_000_000
"""Such a file is not pre-copied if it has changed this recently, and the last freeze had to read it too."""
EXTEND_INTERVAL_S: Final = 0.1
FREEZE_TIMEOUTS_MAX, FAILED_FREEZES_MAX = 5, 100
"""How many consecutive freezes may time out, and may fail for any reason, before barriers fail."""


@dataclasses.dataclass
class FreezeWindow:
    """The state of one freeze: a short suspension of the workload while its changed files are read.

    Attributes:
        deadline_s: When the workload must be resumed, in seconds of `time.monotonic()`.
        deferred: Work that is postponed until the workload runs again.
        staged_bytes: How much file content was set aside in the staging file during this freeze.
        compared: The very large files that were compared with the node's copy.
        compared_s: How long that took. The deadline has moved by this time.
        extended_s: When the supervisor was last asked to extend the freeze.
    """

    deadline_s: float
    compared: set[bytes] = dataclasses.field(default_factory=set)
    compared_s: float = 0.0
    extended_s: float = 0.0
    deferred: list[Callable[[], None]] = dataclasses.field(default_factory=list)
    staged_bytes: int = 0


class CaptureEngine:
    """Detects a running service's changes to its volume's files, and sends them to the node for replication.

    It reads SQLite commits from the write-ahead log, and compares other files by block hashes, suspending the
    service briefly to get a consistent state. One instance serves one connection to the node. Methods raise
    `OSError` on disk errors, and pass on errors from sending.
    """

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
        self._tree, self._scope, self._ledger, self.bytes_max = tree, scope, ledger, bytes_max
        self._send, self._call_supervisor = send, call_supervisor
        self._attributes = AttributeTracker(tree, scope, ledger)
        self._touched_databases: set[bytes] = set()
        """The tailed databases whose mode or attributes may have changed, which no commit shows."""
        self.watcher = InotifyWatcher()
        self.dirty = {b"": SUSPECT}
        self.background = BackgroundFiles(tree, scope, ledger, send, self)
        self._verifier = StampVerifier(tree, ledger, self.list_open_inodes, lambda: self._mmap_updates_ctime)
        self._growth = GrowthMonitor(tree, ledger)
        self._copied: list[LedgerEntry] = []
        """The files of the open batch that the node was told to copy from their earlier paths."""
        ledger.replaced.clear()  # These entries describe the disk before the volume was materialized.
        self._open_inodes: dict[int, int] = {}
        self._open_inodes_read_s = 0.0
        self._journaled: set[bytes] = set()
        self.databases: dict[bytes, WalTailer] = {}
        self._staging = tempfile.TemporaryFile(dir=tree.root)  # noqa: SIM115
        self._pause: FreezeWindow | None = None
        self._batch_open = True
        """Whether a batch has started and still needs its consistency point."""
        self._needs_freeze = False
        self._polled_at = self.last_write_at = time.monotonic()
        self.pause_s = self.paused_at = 0.0
        """The duration and the monotonic end time of the last freeze, in seconds."""
        self.compared_s = 0.0
        """How much of that freeze was spent on comparing the files in `_compared`."""
        self._compared: set[bytes] = set()
        self._freeze_timeouts = self._failed_freezes = 0
        self._largest_staged = FileEntry(b"", FILE)
        """The largest file that was staged during the last freeze."""
        self._over_quota: set[bytes] = set()
        self._unreadable: set[bytes] = set()
        self._written_outside = b""
        """A file that the workload wrote in its application directory but outside the volume."""
        self._untailed_reasons: dict[bytes, str] = {}

    def close(self) -> None:
        """Release the open SQLite databases and their locks, the inotify watches and the temporary file."""
        for database in self.databases.values():
            database.close()
        self.watcher.close()
        self._staging.close()

    # --- status reporting ---

    @property
    def error(self) -> str:
        """A message for users that says why the service's new writes cannot be saved, or "" if they can.

        The cause is either that the volume exceeds its size limit, or that repeated attempts to copy its
        changing files during a brief suspension of the service have failed.
        """
        if self._over_quota:
            return (
                f"The volume exceeds its limit ({self.bytes_max:,} bytes with its reserve, or "
                f"{ENTRIES_MAX:,} files), so new writes are not saved, and only GET, HEAD and DELETE "
                "requests reach the service."
            )
        if self._freeze_timeouts >= FREEZE_TIMEOUTS_MAX or self._failed_freezes >= FAILED_FREEZES_MAX:
            most = (
                f" (the largest is {format_path(self._largest_staged.path)})"
                if self._largest_staged.size
                else ""
            )
            return (
                f"The files that the service writes continuously cannot be copied within a "
                f"freeze{most}, so new writes are not saved. List them in `exclude` in [volume] if they "
                "are not needed, or run the service on a faster node."
            )
        return ""

    @property
    def status(self) -> CaptureStatus:
        """A summary for users of how the volume's changes are being captured, why, and what is wrong, if
        anything.

        The mode is `sqlite` if commits are being read from at least one SQLite write-ahead log, and otherwise
        `freeze`, in which the service is suspended briefly to read its files.
        """
        others = [
            f"{format_path(path)} {why}"
            for path, why in self._untailed_reasons.items()
            if path in self._ledger.entries and path not in self.databases
        ]
        reasons = [f"{format_path(path)} is captured commit by commit" for path in self.databases][
            :3
        ] + others[:3]
        if self.watcher.incomplete:
            reasons.append("every batch scans all files because this node's fs.inotify limits are too low")
        trouble, code = self.error, ""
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
        return CaptureStatus(
            "sqlite" if self.databases else "freeze",
            "; ".join(reasons) or "the service has not written to a SQLite database",
            f"{trouble} {self._attributes.report}".strip(),
            code,
        )

    def _record_untailed_reason(self, path: bytes, header: bytes) -> None:
        """Record why a SQLite database that changed is not being tailed."""
        why = "is not held open by the program, or is locked exclusively"
        if page_bytes(header) < PAGE_BYTES:
            why = "has a page size below 4 KiB"
        elif header[JOURNAL_MODE_BYTES] != WAL:
            why = (
                "uses a rollback journal: the program requests one, or has not restarted since "
                "its first write"
            )
            if path in self._journaled:
                self._journaled.remove(path)
                mark_for_wal_switch(self._tree, path)
        if len(self._untailed_reasons) < DATABASES_MAX:
            self._untailed_reasons[path] = why

    # --- consistency points ---

    def capture_batch(self, pause_from: float = 0.0, *, workload_exited: bool = False) -> bool:
        """Send the node everything that the service has written so far, and try to end with a consistency
        point.

        A consistency point tells the node that the changes sent so far form a crash-consistent file tree.
        Reaching one may require suspending the service's processes briefly.

        Args:
            pause_from: The earliest `time.monotonic()` at which they may be suspended.
            workload_exited: Whether they have all exited, so that the files can no longer change.

        Returns:
            True if a consistency point was reached or nothing had changed. False if the caller must try
            again, because a suspension was not allowed yet or failed, or the volume is over its size limit.
        """
        self._verifier.begin(is_last=workload_exited)
        self._detect_all_writes()
        for number in range(PASSES_MAX):
            began, touched = time.monotonic(), set(self.dirty)
            self._scan_dirty(skipped=() if workload_exited else self._list_busy_files())
            self._compare_touched_databases()
            at_one_moment = not self.poll_databases() or len(self.databases) <= 1 or not self.poll_databases()
            if at_one_moment and not self.dirty and not self._over_quota:
                unseen = self.watcher.incomplete or MAPPED in self._open_inodes.values()
                if workload_exited or not self._batch_open or not (self._needs_freeze or unseen):
                    return self._end_batch(0.0, is_last=workload_exited)
                break
            # Files that were modified again during this pass would also be modified during another one.
            worth_it = time.monotonic() - began > SHORT_PASS_S and not self.dirty.keys() <= touched
            if not (workload_exited or worth_it or (self._over_quota and not number)):
                break
        return not self._over_quota and time.monotonic() >= pause_from and self._capture_while_frozen()

    def _list_busy_files(self) -> list[bytes]:
        """Return the very large files that would change again while a pre-copy reads them."""
        busy = []
        for path in self._compared:
            with contextlib.suppress(PermissionError):  # `_compare` meets the same error and reports it.
                found, known = self._tree.stat(path), self._ledger.entries.get(path)
                # A freeze could not stage much new content in time.
                if found and known and found.st_size - known.entry.size < LARGE_BYTES:
                    busy += [path] if abs(time.time_ns() - found.st_ctime_ns) < BUSY_WINDOW_NS else []
        return busy

    @property
    def should_verify_stamps(self) -> bool:
        """Whether a batch would verify further stamps now, and cost next to nothing."""
        has_work = self.dirty or self._batch_open or self._over_quota or self.watcher.incomplete
        return self._verifier.is_due and not has_work and MAPPED not in self._open_inodes.values()

    def should_wait_for_growth(self, *, for_barrier: bool) -> bool:
        """Return whether the next batch should be postponed because a large file is still growing."""
        self._drain_inotify()
        return self._growth.should_wait(self.dirty, for_barrier=for_barrier)

    def _is_captured(self, known: LedgerEntry) -> bool:
        """Return whether a consistency point proves that the entry's hashes belong to its stamp."""
        path = known.entry.path
        if path in self.databases or (self._unreadable and known.racy):
            return False
        return self.background.is_idle or not (known.racy and self._scope.is_background(path))

    def _capture_while_frozen(self) -> bool:
        began = time.monotonic()
        pause = self._pause = FreezeWindow(began + FREEZE_S_MAX)
        self._largest_staged = FileEntry(b"", FILE)
        heads = {}
        try:
            if self._call_supervisor("freeze"):
                for database in list(self.databases.values()):
                    with self._untail_on_error(database):
                        heads[database] = database.poll()
                self._detect_all_writes()
                self._scan_dirty()
                self._drain_inotify()
                complete = not self.dirty
            else:
                complete = False
        finally:
            self._pause = None
            stayed_frozen = self._call_supervisor("thaw")
            self.paused_at = time.monotonic()
            self.pause_s = self.paused_at - began
        for database in [each for each in self.databases.values() if each in heads]:
            with self._untail_on_error(database):
                self._send_commits(database, heads[database])
        for step in pause.deferred:
            step()
        if os.fstat(self._staging.fileno()).st_size > max(STAGING_RETAINED_BYTES, 4 * pause.staged_bytes):
            self._staging.truncate(STAGING_RETAINED_BYTES)
        timed_out = self.paused_at >= pause.deadline_s or not stayed_frozen
        # After a timeout, the next pre-copy must send what this freeze could not.
        self._compared, self.compared_s = set() if timed_out else pause.compared, pause.compared_s
        self._growth.on_freeze(self._largest_staged.path, pause.staged_bytes, timed_out=timed_out)
        if complete and stayed_frozen and len(heads) == len(self.databases) and not self._over_quota:
            return self._end_batch(self.pause_s)
        self._failed_freezes += 1
        self._freeze_timeouts += timed_out
        return False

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
        self._batch_open = self._needs_freeze = False
        self._freeze_timeouts = self._failed_freezes = 0
        self._growth.on_consistency_point()
        self._ledger.replaced.clear()
        while self._copied:
            if self._ledger.unverified.get((copied := self._copied.pop()).entry.path) is copied:
                self._ledger.mark_verified(copied)
        self._verifier.finish(self._is_captured)
        return True

    def _emit_change(self, change: CapturedChange) -> None:
        self._batch_open = self._needs_freeze = True
        if self._pause is None:
            self._send(change)
        else:
            self._pause.deferred.append(partial(self._send, change))

    # --- background paths (see `BackgroundHost`) ---

    def list_open_inodes(self) -> Collection[int]:
        """Return the files that are open for writing, and then process all pending inotify events."""
        inodes = {inode for inode, _ in json.loads(self._call_supervisor("open"))}
        self._drain_inotify()
        return inodes

    def capture_background_path(self, path: bytes, suspicion: int) -> bool:
        """Send the changes of one background path. Return False if it does not fit into the volume."""
        over_quota, self._over_quota = self._over_quota, set()
        for other, more in self._sync_path(path, suspicion):
            if not self.background.defer(other, more, is_event=False):
                self._mark_dirty(other, more)
        fits, self._over_quota = path not in self._over_quota, over_quota | (self._over_quota - {path})
        return fits

    def drop_background_file(self, path: bytes) -> None:
        """Remove a background file from the node's copy of the volume."""
        self._drop(path)

    # --- dirty paths ---

    def _mark_dirty(self, path: bytes, suspicion: int) -> None:
        if self.background.defer(path, suspicion, is_event=True):
            return
        if len(self.dirty) >= DIRTY_PATHS_MAX:
            path, suspicion = b"", SUSPECT
        self.dirty[path] = max(suspicion, self.dirty.get(path, 0))

    def _drain_inotify(self) -> None:
        for path, suspicion in self.watcher.read_changes():
            is_included = self._scope.includes(path)
            is_due = is_included and path == strip_sqlite_suffix(path) and not self._scope.is_background(path)
            if suspicion == WRITTEN:
                self._attributes.touch_directory(parent_path(path), is_due=is_due)
            elif path in self.databases:
                self._touched_databases.add(path)
            if not path or is_included:
                self.last_write_at = time.monotonic()
                if path.endswith(b"-journal") and len(self._journaled) < DATABASES_MAX:
                    self._journaled.add(strip_sqlite_suffix(path))
                if strip_sqlite_suffix(path) not in self.databases:
                    self._mark_dirty(path, suspicion)
            elif path.startswith(APP_PREFIX) and not self._written_outside and not self._scope.covers(path):
                found = self._tree.stat(path)
                self._written_outside = (
                    strip_sqlite_suffix(path)
                    if found and found.st_size and stat.S_ISREG(found.st_mode) and suspicion == WRITTEN
                    else b""
                )

    def _detect_all_writes(self) -> None:
        """Drain inotify, and also mark files that may have changed without an event (mmap, direct I/O)."""
        self._drain_inotify()
        if self.watcher.incomplete:
            self._mark_dirty(b"", SUSPECT)
        elif (
            not (self._open_inodes or self._pause)
            and self._open_inodes_read_s - self.watcher.opened_at > RECENT_OPEN_S
        ):
            return
        before, self._open_inodes_read_s = self._open_inodes, time.monotonic()
        self._open_inodes = {
            inode: suspicion
            for inode, suspicion in json.loads(self._call_supervisor("open"))
            if inode in self._ledger.paths_by_inode
        }
        for inode, suspicion in (*before.items(), *self._open_inodes.items()):
            for path in self._ledger.paths_by_inode.get(inode, ()):
                self._mark_dirty(
                    path, SUSPECT if suspicion == MAPPED and self._ledger.entries[path].synced else suspicion
                )
        self._drain_inotify()  # Catch files that were closed in the meantime.

    def _scan_dirty(self, skipped: Collection[bytes] = ()) -> None:
        """Process all dirty paths, directories before their contents. Those in `skipped` stay dirty."""
        due, self.dirty = dict.fromkeys(self._over_quota, WRITTEN) | self.dirty, {}
        self._over_quota = set()
        order, seen = sorted(due), set()
        while order:
            seen.add(path := heapq.heappop(order))
            new_suspicion = self.dirty.pop(path, 0)
            suspicion = due[path] = max(due[path], new_suspicion)
            if path in skipped or (self._pause is not None and time.monotonic() > self._pause.deadline_s):
                self._mark_dirty(path, suspicion)
                continue
            for other, more in self._sync_path(path, suspicion):
                if self.background.defer(other, more, is_event=False):
                    continue
                # A hard link to the same file may have been checked before this write, or less thoroughly.
                if other in seen and new_suspicion:
                    self._mark_dirty(other, more)
                elif other not in due or (other in seen and more > due[other]):
                    seen.discard(other)
                    heapq.heappush(order, other)
                due[other] = max(more, due.get(other, 0))
            self._poll_databases_if_due()

    def _sync_path(self, path: bytes, suspicion: int) -> list[tuple[bytes, int]]:
        """Send the changes that bring `path` up to date on the node, and return further paths to check."""
        if path in self._unreadable:
            self._unreadable.remove(path)
            suspicion = WRITTEN
        if not path:
            return self._scan_directory(path)
        # If the node does not have the parent directory yet, this path is handled when the parent is.
        if (
            self._ledger.get_kind(parent_path(path)) != DIRECTORY
            or strip_sqlite_suffix(path) in self.databases
            or is_attribute_file(path)
        ):
            return []
        try:
            return self._compare(path, suspicion)
        except PermissionError:
            if len(self._unreadable) < DIRTY_PATHS_MAX:
                self._unreadable.add(path)
                self._attributes.note_unreadable(path)
        except OSError as error:
            if error.errno not in MISSING_ERRNOS:
                raise
            self._mark_dirty(path, WRITTEN)
        return []

    def _scan_directory(self, path: bytes) -> list[tuple[bytes, int]]:
        with self._tree.open(path, os.O_DIRECTORY) as directory:
            self.watcher.add(path, directory)
            children = {*self._tree.list_directory(path), *self._ledger.children.get(path, ())}
            return [(each, SUSPECT) for each in children if not self._is_unchanged_file(each, directory)]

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
        entry, known = self._tree.make_entry(path, found), self._ledger.entries.get(path)
        if entry is not None and not is_valid_path(path):
            raise PermissionError
        if entry is not None and entry.kind == FILE and self._can_skip_sqlite_file(entry):
            entry = None
        # The file may have been written through this path and have other hard links.
        inodes = {known.stamp[0] if known and known.stamp else 0, found.st_ino if found else 0}
        others = [
            (name, suspicion)
            for inode in inodes
            for name in self._ledger.paths_by_inode.get(inode, ())
            if name != path
        ]
        if known is not None and (entry is None or entry.kind != known.entry.kind):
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
            if suspicion == METADATA and known and known.stamp and known.stamp[:3] == make_stamp(found)[:3]:
                # Reading the file would replicate whatever the disk has corrupted in it.
                racy = known.racy or is_racy(found)
                self._ledger.put(LedgerEntry(entry, bytearray(known.hashes), make_stamp(found), racy))
                if entry != known.entry:
                    self._emit_change(entry)
            elif known is None or known.stamp != make_stamp(found):
                if suspicion > SUSPECT or not self._copy_renamed(entry, make_stamp(found)):
                    self._read(path)
            elif suspicion > (OPEN if known.racy else SUSPECT):
                self._read(path)
            return others
        if known is None or known.entry != entry:
            self._ledger.put(LedgerEntry(entry))
            self._emit_change(entry)
            suspicion = WRITTEN
        return others + (self._scan_directory(path) if entry.kind == DIRECTORY and suspicion > OPEN else [])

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

    def _observe(self, path: bytes, found: os.stat_result) -> None:
        if self._attributes.observe(path, found):
            self._batch_open = self._needs_freeze = True

    def _drop(self, path: bytes) -> None:
        for database in [each for name, each in self.databases.items() if name.startswith(path + b"/")]:
            self._stop_tailing(database)
        self._unreadable -= {name for name in self._unreadable if name.startswith(path + b"/")}
        self._attributes.forget(path)
        self._ledger.drop(path)
        self._emit_change(PathDeletion(path))

    def _check_quota(self, entry: FileEntry) -> bool:
        known = self._ledger.entries.get(entry.path)
        more_bytes = entry.size - (known.entry.size if known else 0)
        full = known is None and len(self._ledger.entries) >= ENTRIES_MAX
        if full or (more_bytes > 0 and self._ledger.size_bytes + more_bytes > self.bytes_max):
            self._over_quota.add(entry.path if len(self._over_quota) < DIRTY_PATHS_MAX else b"")
            return False
        return True

    # --- files -------------------------------------------------------------------------------------------

    @cached_property
    def _mmap_updates_ctime(self) -> bool:
        with tempfile.TemporaryFile(dir=self._tree.root) as file:
            return probe_mmap_updates_ctime(file.fileno())

    def _read(self, path: bytes) -> None:
        with self._tree.open(path) as file:
            found = os.fstat(file)
            entry = self._tree.make_entry(path, found)
            assert entry is not None
            new = LedgerEntry(entry, stamp=make_stamp(found), racy=is_racy(found))
            if self._pause is not None:
                self._stage_file(new, file, self._pause)
                return
            if (
                self._open_inodes.get(found.st_ino) == MAPPED
                and entry.size >= LARGE_BYTES
                and self._mmap_updates_ctime
            ):
                os.fdatasync(file)
                new.synced = True
            blocks = find_data_blocks(file, entry.size)
            self._send_file(
                new, file, [(one, one.start * BLOCK_BYTES) for one in blocks], self._poll_databases_if_due
            )

    def _stage_file(self, new: LedgerEntry, file: int, pause: FreezeWindow) -> None:
        """Copy a file into the staging file, which is reused because overwriting beats allocating pages."""
        staging, extents = self._staging.fileno(), list[DataRange]()
        self._largest_staged = max(self._largest_staged, new.entry, key=lambda entry: entry.size)
        for blocks, is_changed in self._find_changed_blocks(new, file, pause):
            if not is_changed:
                extents.append((blocks, None))
                continue
            start, end = blocks.start * BLOCK_BYTES, min(new.entry.size, blocks.stop * BLOCK_BYTES)
            extents.append((blocks, os.lseek(staging, pause.staged_bytes, os.SEEK_SET)))
            while start < end:
                count = os.sendfile(staging, file, start, min(STAGING_STEP_BYTES, end - start))
                if not count or time.monotonic() > pause.deadline_s:
                    self._mark_dirty(new.entry.path, WRITTEN)
                    return
                start, pause.staged_bytes = start + count, pause.staged_bytes + count
            pause.staged_bytes += -pause.staged_bytes % PAGE_BYTES
        pause.deferred.append(partial(self._send_file, new, staging, extents, lambda: None))

    def _find_changed_blocks(
        self, new: LedgerEntry, file: int, pause: FreezeWindow
    ) -> Iterator[tuple[range, bool]]:
        """Yield a frozen file's data blocks, and whether they may differ from the node's copy.

        The freeze is extended while a very large file is being compared. With a fixed limit, a database that
        never rests could never be captured.
        """
        old, ranges = self._ledger.entries.get(new.entry.path), find_data_blocks(file, new.entry.size)
        if old is None or not old.extent_hashes or new.entry.size < COMPARED_BYTES_MIN:
            yield from ((blocks, True) for blocks in ranges)
            return
        pause.compared.add(new.entry.path)
        for blocks in (part for each in ranges for part in split_into_extents(each)):
            if (began_s := time.monotonic()) - pause.extended_s > EXTEND_INTERVAL_S:
                pause.extended_s = began_s
                if not self._call_supervisor("extend"):
                    pause.deadline_s = -math.inf
            is_due = began_s < pause.deadline_s and blocks.stop * BLOCK_BYTES <= new.entry.size
            is_unchanged = is_due and is_extent_unchanged(old, file, blocks)
            took_s = time.monotonic() - began_s
            pause.compared_s, pause.deadline_s = pause.compared_s + took_s, pause.deadline_s + took_s
            yield blocks, not is_unchanged

    def _send_file(
        self, new: LedgerEntry, file: int, extents: list[DataRange], after_block: Callable[[], None]
    ) -> None:
        """Send the blocks of a file whose hashes differ from those that the node has.

        Args:
            extents: The ranges of blocks that are not holes, and where their data is in `file`.
        """
        entry, old = new.entry, self._ledger.entries.get(new.entry.path)
        if not self._check_quota(entry):
            return
        self._ledger.put(new)
        if entry_sent := old is None or old.entry != entry:
            self._emit_change(entry)
        for block, data in compare_blocks(old, new, file, extents):
            if data:
                if not entry_sent:
                    entry_sent = True
                    self._emit_change(entry)
                self._emit_change(PageWrite(entry.path, block * BLOCK_BYTES // PAGE_BYTES, data))
            after_block()
        if entry_sent and extents and 0 in extents[0][0] and extents[0][1] is not None:
            header = os.pread(file, min(entry.size, PAGE_BYTES), extents[0][1])
            if header.startswith(SQLITE_MAGIC):
                self._record_untailed_reason(entry.path, header)

    # --- databases ---------------------------------------------------------------------------------------

    def _can_skip_sqlite_file(self, entry: FileEntry) -> bool:
        """Return whether `entry` is a SQLite `-shm` file, an empty WAL, or a WAL that is now being tailed."""
        path = strip_sqlite_suffix(entry.path)
        if (
            not entry.path.endswith((b"-wal", b"-shm"))
            or path == entry.path
            or not self._tree.read_sqlite_header(path)
        ):
            return False
        return entry.path.endswith(b"-shm") or not entry.size or self._start_tailing(path)

    def _start_tailing(self, path: bytes) -> bool:
        if self._pause is not None or len(self.databases) >= DATABASES_MAX or self._over_quota:
            return False
        with contextlib.suppress(WalPositionLostError), ignore_missing(), contextlib.ExitStack() as cleanup:
            database = WalTailer(self._tree, path)
            cleanup.callback(database.close)
            self._drain_inotify()
            self._sync_path(path, self.dirty.pop(path, SUSPECT))
            known, found = self._ledger.entries.get(path), os.fstat(database.file)
            if known and known.stamp and known.stamp[0] == found.st_ino and not self._over_quota:
                for stale in self._ledger.entries.keys() & {path + b"-journal", path + b"-shm"}:
                    self._drop(stale)
                self.databases[path] = database
                cleanup.pop_all()
        return path in self.databases

    @property
    def poll_interval_s(self) -> float:
        """The seconds until `poll_databases` should be called again while the workload is writing."""
        return (
            LONG_WAL_POLL_S
            if any(each.sent_frames >= LONG_WAL_FRAMES for each in self.databases.values())
            else DATABASE_POLL_S
        )

    def _poll_databases_if_due(self) -> None:
        if self._pause is None and time.monotonic() - self._polled_at > DATABASE_POLL_S:
            self.poll_databases()

    def poll_databases(self) -> bool:
        """Send the node the new commits in the SQLite write-ahead logs that are being followed.

        This also lets SQLite checkpoint those logs, and notes which other files inotify reports as changed. A
        database whose log can no longer be followed is treated as an ordinary file for the time being.

        Returns:
            Whether anything was sent.
        """
        sent = False
        for database in list(self.databases.values()):
            with self._untail_on_error(database):
                sent |= self._send_commits(database, database.poll())
                if missed := database.yield_to_checkpoint():
                    sent, size = True, os.fstat(database.file).st_size
                    self._send_pages(database, size, database.read_database_pages(missed, size))
                    self._send_commits(database, database.poll())
        self._drain_inotify()
        self._polled_at = time.monotonic()
        return sent

    def _compare_touched_databases(self) -> None:
        touched, self._touched_databases = self._touched_databases, set()
        for path in touched & self.databases.keys():
            database, known = self.databases[path], self._ledger.entries[path].entry
            with ignore_missing(), self._untail_on_error(database):
                self._observe(path, found := os.fstat(database.file))
                new = self._tree.make_entry(path, found) or known
                if (new.mode, new.uid, new.gid) != (known.mode, known.uid, known.gid):
                    self._send_pages(database, known.size, iter(()))

    def _send_commits(self, database: WalTailer, head: WalIndexHeader) -> bool:
        if head.last_frame == database.sent_frames:
            return False
        self._send_pages(database, head.page_count * database.page_bytes, database.read_committed_pages(head))
        return True

    def _send_pages(self, database: WalTailer, size: int, pages: Iterator[tuple[int, bytes]]) -> None:
        entry = self._tree.make_entry(database.path, os.fstat(database.file))
        assert entry is not None
        entry = dataclasses.replace(entry, size=size)
        if not self._check_quota(entry):
            raise WalPositionLostError
        known = self._ledger.entries[database.path]
        hashes = bytearray(known.hashes) if known.verified else known.hashes  # Verified hashes never change.
        del hashes[min(size, known.entry.size) // BLOCK_BYTES * HASH_BYTES :]
        self._ledger.put(LedgerEntry(entry, hashes))
        self._batch_open = True
        self._send(entry)
        for offset, page in pages:
            if (at := offset // BLOCK_BYTES * HASH_BYTES) < len(hashes):
                hashes[at : at + HASH_BYTES] = bytes(HASH_BYTES)
            self._send(PageWrite(entry.path, offset // PAGE_BYTES, page))

    @contextlib.contextmanager
    def _untail_on_error(self, database: WalTailer) -> Iterator[None]:
        try:
            yield
        except (WalPositionLostError, PermissionError):
            self._stop_tailing(database)

    def _stop_tailing(self, database: WalTailer) -> None:
        """Stop tailing a database and treat its files as ordinary files until tailing can resume."""
        del self.databases[database.path]
        database.close()
        for end in (b"", b"-wal", b"-journal"):
            self._mark_dirty(database.path + end, WRITTEN)
