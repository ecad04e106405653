"""The stat cache: a file that maps the stamps of a tree's files to their block hashes, as Git's index does.

A start then reads only the files whose stamps are not in the cache. A record names no path and no version of
the volume, so an outdated cache only costs reads. A missing, damaged or foreign cache counts as empty.

Invariants:
- Only *verified* stamps are stored. At some instant, the stamp's ctime was already in the past by the file
  system's own clock, and no process had the file open or mapped for writing. Any later write therefore
  changes the stamp, and the hashes were confirmed after that instant.
- The file system is synced before the cache is written, because a time can reach the disk before its data.
- Data can also reach the disk before its time (`fdatasync`). A cache is therefore valid only during the boot
  that it names, unless it is marked `ANY_BOOT`. That mark is durably removed before a program may write.

A program can write the cache, which misleads only its own sidecar. The node deletes the cache before it
materializes a state that came from elsewhere. This module uses only the standard library.

Source: git-scm.com/docs/racy-git.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

from .file_tree import RACY_WINDOW_NS, CaptureLedger, FileStamp, FileTree, LedgerEntry
from .protocol import ENTRIES_MAX, HASH_BYTES, INVENTORY_BYTES_MAX, PAGE_BYTES, STAT_CACHE, count_blocks

MAGIC: Final = b"colla stat cache 1\n"
BOOT_BYTES: Final = 36
ANY_BOOT: Final = "any"
RECORD: Final = struct.Struct("<QQqq")
"""A file's stamp. Its hashes follow. The records lie between the boot's ID and their own SHA-256."""
CACHE_BYTES_MAX: Final = INVENTORY_BYTES_MAX + (ENTRIES_MAX + 4) * RECORD.size
COARSE_WINDOW_NS = 2_000_000_000
"""The time between two ticks of a file system with a coarse clock."""
COARSE_STEP_NS = 10_000_000
"""A ctime that is a multiple of this may come from a file system with a coarse clock."""
VOLUME_BYTES_MIN: Final = 32 << 20
"""The stamps of a smaller volume are neither verified nor stored, because it is quickly read."""
UNSAVED_BYTES_MAX: Final = 8 << 20
VERIFY_INTERVAL_S = 1.0
SAVE_INTERVAL_S = 10.0
SAVE_SPACING: Final = 20
"""The time between two saves, as a multiple of the duration of the last one."""

_libc = ctypes.CDLL(None if os.name == "posix" else "msvcrt", use_errno=True)  # Windows only imports this.


def measure_read_cost(size_bytes: int, entries: int) -> int:
    """Return the cost of reading files, in bytes. Opening a file counts as one more page."""
    return size_bytes + entries * PAGE_BYTES


def read_file_system_clock(tree: FileTree) -> int:
    """Return the ctime, in nanoseconds, that a file in `tree` would get if it changed now."""
    with tempfile.TemporaryFile(dir=tree.root) as file:
        return os.fstat(file.fileno()).st_ctime_ns


def is_past(stamp: FileStamp, clock_ns: int) -> bool:
    """Return whether a write at or after the file system's time `clock_ns` must change the stamp's ctime."""
    return stamp[3] < clock_ns - (RACY_WINDOW_NS if stamp[3] % COARSE_STEP_NS else COARSE_WINDOW_NS)


def sync_file_system(tree: FileTree) -> None:
    """Write all changes in the file system of `tree` to disk. Raises `OSError`."""
    with tree.open(b"", os.O_DIRECTORY) as root:
        if not hasattr(_libc, "syncfs"):
            os.sync()
        elif _libc.syncfs(root):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class StatCache:
    """The contents of a tree's stat cache. A new instance is empty."""

    def __init__(self) -> None:
        self._hashes: dict[bytes, bytes] = {}
        self.is_loaded = False

    @classmethod
    def load(cls, tree: FileTree, boot: str) -> StatCache:
        """Read the cache of `tree`, and durably restrict it to `boot`. An unusable one is returned empty.

        Args:
            boot: The ID of the current boot, "" if that is unknown, or `ANY_BOOT` for a caller that syncs a
                file's new stamp before it writes to the file.
        """
        cache = cls()
        start = len(MAGIC) + BOOT_BYTES
        with contextlib.suppress(OSError, struct.error), tree.open(STAT_CACHE, os.O_RDWR) as file:
            data = memoryview(os.read(file, min(os.fstat(file).st_size, CACHE_BYTES_MAX)))
            records = data[start:-32]
            checksum = data[-32:]
            is_current = data[:start] in (_make_header(ANY_BOOT), _make_header(boot or ANY_BOOT))
            if not is_current or hashlib.sha256(records).digest() != checksum:
                return cls()
            if data[:start] != _make_header(boot):
                os.pwrite(file, _make_header(boot), 0)
                os.fsync(file)
            at = 0
            clock_ns = read_file_system_clock(tree)
            while at < len(records):
                stamp = RECORD.unpack_from(records, at)
                middle = at + RECORD.size
                end = middle + count_blocks(stamp[1]) * HASH_BYTES
                # If the clock was set back, a later write could get the same ctime again.
                if is_past(stamp, clock_ns) and end <= len(records):
                    cache._hashes[bytes(records[at:middle])] = bytes(records[middle:end])
                at = end
            cache.is_loaded = True
            return cache
        return cls()

    def get_hashes(self, stamp: FileStamp) -> bytes | None:
        """Return the block hashes of the file that has this stamp, or None if they are unknown."""
        return self._hashes.get(_pack_stamp(stamp))


def write_stat_cache(
    tree: FileTree, boot: str, records: Iterable[tuple[FileStamp, bytes | bytearray]]
) -> None:
    """Replace the cache of `tree` by verified stamps and their hashes. Raises `OSError`.

    Call `sync_file_system` first. The file itself is not synced, because its checksum reveals a torn write.
    """
    checksum = hashlib.sha256()
    temporary = STAT_CACHE + b".new"
    with tree.open_parent(temporary) as (root, _):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary, dir_fd=root)
        with (
            tree.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor,
            os.fdopen(descriptor, "wb", closefd=False) as file,
        ):
            file.write(_make_header(boot))
            for stamp, hashes in records:
                key = _pack_stamp(stamp)
                if key and len(record := key + hashes) == RECORD.size + count_blocks(stamp[1]) * HASH_BYTES:
                    checksum.update(record)
                    file.write(record)
            file.write(checksum.digest())
        os.rename(temporary, STAT_CACHE, src_dir_fd=root, dst_dir_fd=root)


def _make_header(boot: str) -> bytes:
    return MAGIC + boot.encode().ljust(BOOT_BYTES)[:BOOT_BYTES]


def _pack_stamp(stamp: FileStamp) -> bytes:
    try:
        return RECORD.pack(*stamp)
    except struct.error:
        return b""  # A program can set an mtime that does not fit. Such a file is always read.


class StampVerifier:
    """Marks the entries of a running workload's ledger as verified, without reading their files again.

    Most files are read right after a write, when their stamps are still racy. `begin` notes the time and the
    open files, and the next consistency point proves that the ledger was right after that instant.
    """

    def __init__(
        self,
        tree: FileTree,
        ledger: CaptureLedger,
        list_open_inodes: Callable[[], Collection[int]],
        mmap_updates_ctime: Callable[[], bool],
    ) -> None:
        self._tree = tree
        self._ledger = ledger
        self._list_open_inodes = list_open_inodes
        self._mmap_updates_ctime = mmap_updates_ctime
        self._instant: tuple[int, Collection[int]] | None = None
        self._began_s = float("-inf")

    @property
    def is_due(self) -> bool:
        """Whether a batch would verify further stamps, even if nothing has changed."""
        return (
            self._ledger.has_recent_stamps
            and _is_large(self._ledger)
            and time.monotonic() - self._began_s >= VERIFY_INTERVAL_S
        )

    def begin(self, *, is_last: bool) -> None:
        """Call this before a batch looks for changes. Except for the last one, it acts once a second."""
        is_due = is_last or time.monotonic() - self._began_s >= VERIFY_INTERVAL_S
        if not (is_due and self._ledger.unverified and _is_large(self._ledger)):
            return
        self._began_s = time.monotonic()
        self._ledger.has_recent_stamps = False
        try:
            if not self._mmap_updates_ctime():
                return
            clock_ns = read_file_system_clock(self._tree)
        except OSError:
            return  # A full disk must not stop the capture of deletions. The next batch tries again.
        self._instant = clock_ns, self._list_open_inodes()

    def finish(self, is_captured: Callable[[LedgerEntry], bool]) -> None:
        """Call this at a consistency point. `is_captured` tells whether that point covers an entry."""
        if self._instant is None:
            return
        (clock_ns, open_inodes) = self._instant
        self._instant = None
        for known in list(self._ledger.unverified.values()):
            assert known.stamp is not None
            if known.stamp[0] in open_inodes or not is_captured(known):
                continue
            if is_past(known.stamp, clock_ns):
                self._ledger.mark_verified(known)
            elif known.stamp[3] < time.time_ns() + COARSE_WINDOW_NS:
                self._ledger.has_recent_stamps = True


def _is_large(ledger: CaptureLedger) -> bool:
    return measure_read_cost(ledger.size_bytes, len(ledger.entries)) >= VOLUME_BYTES_MIN


class StatCacheWriter:
    """Saves a ledger's verified stamps in a thread, so that no flush barrier waits for the sync."""

    def __init__(self, tree: FileTree, boot: str) -> None:
        self._tree = tree
        self._boot = boot
        self._thread: threading.Thread | None = None
        self._due_s = 0.0
        self.error = ""
        """Why the last save failed, or "" if it did not."""

    def save_if_due(self, ledger: CaptureLedger) -> None:
        """Start a save for this boot, if it would spare the next start much reading."""
        is_busy = self._thread is not None and self._thread.is_alive()
        if ledger.unsaved_bytes < UNSAVED_BYTES_MAX or is_busy or time.monotonic() < self._due_s:
            return
        ledger.unsaved_bytes = 0
        thread = threading.Thread(target=self._save, args=(self._boot, _list_verified(ledger)), daemon=True)
        try:
            thread.start()
            self._thread = thread
        except RuntimeError as error:  # The workload has used up the limit on processes that both share.
            self.error = str(error)

    def save_last(self, ledger: CaptureLedger) -> None:
        """Save the cache so that it outlasts a reboot. Call this only after the workload has exited."""
        if self._thread is not None:
            self._thread.join()
        if _is_large(ledger):
            self._save(ANY_BOOT, _list_verified(ledger))

    def _save(self, boot: str, verified: list[LedgerEntry]) -> None:
        began_s = time.monotonic()
        try:
            sync_file_system(self._tree)
            write_stat_cache(
                self._tree, boot, ((entry.stamp, entry.hashes) for entry in verified if entry.stamp)
            )
            self.error = ""
        except Exception as error:  # This may run in a thread. The volume's status shows `error`.
            self.error = str(error) or type(error).__name__
        self._due_s = time.monotonic() + max(SAVE_INTERVAL_S, SAVE_SPACING * (time.monotonic() - began_s))


def _list_verified(ledger: CaptureLedger) -> list[LedgerEntry]:
    return [known for known in ledger.entries.values() if known.verified]
