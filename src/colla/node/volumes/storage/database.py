"""The SQLite file of a store: its only writing connection, its write-ahead log and its disk space.

A mount's server reads the file from another process, and may be stopped or hostile. So no wait for one of its
locks is long, and a log that it keeps from being rewound counts as used space.

After a failed sync, the kernel treats the lost pages as written, and later syncs succeed (Rebello et al.,
"Can Applications Recover from fsync Failures?", 2020). So such a failure ends all syncs and checkpoints, and
opening the file verifies the log, writes it again and starts its checkpoint over.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import sqlite3
import sys
import threading
from pathlib import Path
from typing import Final

from colla.model.formats import check_format_version
from colla.node.volumes.storage.errors import NoRoomError
from colla.platforms.files import open_descriptor, rewrite_file, sync_directory, sync_file
from colla.volume_format.pages import PAGE_BYTES, hash_bytes
from colla.volume_format.reader import connect_read_only
from colla.volume_format.rows import SCHEMA, STORE_VERSION

RESERVE_BYTES = 32 << 20
"""Disk space that is left free so that the node can still persist its promises."""
DELETION_GRACE_BYTES: Final = 1 << 20
"""How far a full store grows in all for deletions that cannot be stored without an earlier, refused write."""
SLACK_PAGES: Final = 1024
"""How many free pages the file retains for future writes."""
CHECKPOINT_BYTES: Final = 4 << 20
"""A longer log is moved into the file. SQLite's automatic checkpoints would hide a failed sync."""
INDEX_HEADER_BYTES: Final = 48
FREE_PAGES_MAX = 16384
"""SQLite searches the list of free pages for each one that it returns, so that list must stay short."""
LOG_BYTES_MAX = 16 << 20
"""Readers can keep SQLite from rewinding its log. After each such growth, the node waits for them."""
CHECKPOINT_WAIT_MS: Final = 100
LOCK_WAIT_MS = 2000
"""An honest reader holds a lock that a write needs only for an instant."""

_PRAGMAS: Final = f"""
PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF; PRAGMA cell_size_check = ON;
PRAGMA journal_size_limit = {CHECKPOINT_BYTES}; PRAGMA wal_autocheckpoint = 0;
PRAGMA temp_store = MEMORY; PRAGMA fullfsync = ON;
"""


class StoreDatabase:
    """An open store file.

    Attributes:
        used_bytes: The disk space of the content after the last transaction.
        overhead_bytes: The further space of free pages and of the log.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file at `path` and sync its contents to disk."""
        self._path = path
        self._sync_lock = threading.Lock()
        self._sync_error: OSError | None = None
        self._pinned_log_bytes = 0
        self._grace_end_bytes = sys.maxsize
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _distrust_log(path)
        with contextlib.ExitStack() as stack:
            closed_last = stack.enter_context(contextlib.ExitStack())
            self.connection = sqlite3.connect(path, isolation_level=None, timeout=LOCK_WAIT_MS / 1000)
            stack.callback(self.connection.close)
            self.connection.executescript(_PRAGMAS)
            if not self._query_number("SELECT count(*) FROM sqlite_master"):
                self.connection.executescript(SCHEMA)
            check_format_version(path, self._query_number("PRAGMA user_version"), STORE_VERSION)
            # The last connection deletes the -wal and -shm files unless it is read-only. They must stay,
            # because a confined reader cannot create them. Python lacks SQLITE_FCNTL_PERSIST_WAL.
            closed_last.callback(connect_read_only(path).close)
            self._wal_fd = open_descriptor(f"{path}-wal", os.O_RDWR)
            stack.callback(os.close, self._wal_fd)
            self.sync()
            for directory in path.parents[:3]:
                sync_directory(directory)
            self._measure_files()
            self._closing = stack.pop_all()

    def close(self) -> None:
        """Move the log into the file if that is possible, and close both."""
        # As in SQLite's own close, a failed checkpoint loses nothing, because the log stays.
        with self._closing, contextlib.suppress(sqlite3.Error):
            self._truncate_log()

    def sync(self) -> None:
        """Make all completed transactions durable. Any thread may call this. A failure is permanent."""
        # The kernel reports a lost write only once, so a later or concurrent sync would prove nothing.
        with self._sync_lock:
            if self._sync_error is not None:
                raise self._sync_error
            try:
                sync_file(self._wal_fd, data_only=True)
            except OSError as error:
                self._sync_error = error
                raise

    def save_record(self, record: int, value: bytes) -> None:
        """Write a row of the table `metadata`."""
        self.connection.execute("REPLACE INTO metadata VALUES (?, ?, ?)", (record, value, hash_bytes(value)))

    def begin(self) -> None:
        """Start a transaction, after rewinding a log that has grown long."""
        if self._log_bytes > self._pinned_log_bytes + LOG_BYTES_MAX:
            self._truncate_log()
        elif self._pinned_log_bytes:
            self._truncate_log(wait_ms=0)
        self.connection.execute("BEGIN IMMEDIATE")

    def commit(self) -> None:
        """End the transaction."""
        sizes = self._measure_pages()
        self.connection.execute("COMMIT")
        self._set_sizes(*sizes)
        if self._log_bytes > CHECKPOINT_BYTES:
            with contextlib.suppress(sqlite3.Error):  # The transaction stands, and stays in the log.
                self._checkpoint("PASSIVE")

    def check_capacity(self, capacity_bytes: int, deleted_bytes: int = 0) -> None:
        """Raise `NoRoomError` if the transaction grows beyond `capacity_bytes` or the disk's reserve.

        Args:
            deleted_bytes: How much smaller it makes the files. Their space is free only after the commit.
        """
        used_bytes = self._measure_pages()[0]
        if self._pinned_log_bytes:
            used_bytes += self._log_bytes
        if used_bytes <= self.used_bytes:
            return
        if used_bytes <= capacity_bytes and shutil.disk_usage(self._path).free >= RESERVE_BYTES:
            self._grace_end_bytes = sys.maxsize
            return
        self._grace_end_bytes = min(self._grace_end_bytes, self.used_bytes + DELETION_GRACE_BYTES)
        if used_bytes > min(self._grace_end_bytes, self.used_bytes + deleted_bytes):
            raise NoRoomError(used_bytes - self.used_bytes, is_disk_short=used_bytes <= capacity_bytes)

    @property
    def is_log_pinned(self) -> bool:
        """Whether a reader keeps a long log from being rewound, so that every write takes more space."""
        return bool(self._pinned_log_bytes)

    def vacuum_step(self, free_pages_min: int = 2 * SLACK_PAGES) -> bool:
        """Return some free pages to the file system if there are enough, and return whether it did."""
        if self._query_number("PRAGMA freelist_count") < free_pages_min:
            return False
        # Pages move through the log, so small steps need little space themselves if it can be rewound.
        if self._log_bytes > LOG_BYTES_MAX:
            self._truncate_log()
        if self.is_log_pinned:
            return False
        self.connection.executescript(f"PRAGMA incremental_vacuum({SLACK_PAGES})")
        self._checkpoint("PASSIVE")
        self._measure_files()
        return True

    def limit_free_pages(self) -> bool:
        """Do a `vacuum_step` if that must precede further deletions, and return whether it did."""
        return self.vacuum_step(FREE_PAGES_MAX)

    def shrink(self) -> None:
        """Return the free pages and the log to the file system."""
        self._truncate_log()
        for _ in range(0, self._query_number("PRAGMA freelist_count"), SLACK_PAGES):
            if not self.vacuum_step(1):
                break
        self._truncate_log()

    def _checkpoint(self, mode: str) -> None:
        if self._sync_error is not None:
            return
        try:
            self._query_number(f"PRAGMA wal_checkpoint({mode})")
        except sqlite3.OperationalError as error:
            # SQLite's next attempt would skip the pages that it has copied while a reader held it up.
            if error.sqlite_errorcode == sqlite3.SQLITE_IOERR_FSYNC:
                self._sync_error = OSError(errno.EIO, os.strerror(errno.EIO))
            raise

    def _truncate_log(self, wait_ms: int = CHECKPOINT_WAIT_MS) -> None:
        self._query_number(f"PRAGMA busy_timeout = {wait_ms}")
        try:
            self._checkpoint("TRUNCATE")
        finally:
            self._query_number(f"PRAGMA busy_timeout = {LOCK_WAIT_MS}")
        self._measure_files()
        if self._log_bytes <= LOG_BYTES_MAX:
            self._pinned_log_bytes = 0
        elif wait_ms:
            self._pinned_log_bytes = self._log_bytes

    def _query_number(self, query: str) -> int:
        return int(self.connection.execute(query).fetchall()[0][0])

    def _measure_pages(self) -> tuple[int, int]:
        """Return the bytes of the file's used pages and of its free ones."""
        free_bytes = self._query_number("PRAGMA freelist_count") * PAGE_BYTES
        return self._query_number("PRAGMA page_count") * PAGE_BYTES - free_bytes, free_bytes

    def _measure_files(self) -> None:
        self._set_sizes(*self._measure_pages())

    def _set_sizes(self, used_bytes: int, free_bytes: int) -> None:
        self._log_bytes: int = os.fstat(self._wal_fd).st_size
        self.used_bytes: int = used_bytes
        self.overhead_bytes = free_bytes + self._log_bytes


def _distrust_log(path: Path) -> None:
    """Make the next sync store all of a closed store's log, and make SQLite verify it as after a crash."""
    with contextlib.suppress(FileNotFoundError):
        if rewrite_file(Path(f"{path}-wal")):
            # SQLite rebuilds an index that a server keeps open only if its header is invalid.
            with Path(f"{path}-shm").open("r+b") as index:
                index.write(bytes(INDEX_HEADER_BYTES))
