"""Recognizes SQLite's WAL index, the `-shm` file, which stays on its node.

Even a reader writes to that file, and SQLite rebuilds it from the WAL. Its name proves nothing, because a
user may store any file under it. The tracking file system therefore follows how a file is written, and the
fallback looks at its content and its lock. This module uses only the standard library.

Source: sqlite.org/walformat.html; `unixOpenSharedMemory` and `unixShmMap` in SQLite's os_unix.c.
"""

from __future__ import annotations

import os
import struct
import sys
from typing import Final

from .protocol import PAGE_BYTES

if sys.platform != "win32":
    import fcntl

MAGIC: Final = struct.pack("=I", 3007000)
REGION_BYTES: Final = 32 << 10
RESET_BYTES: Final = 3
"""The length to which the first connection truncates the file."""
CONNECTION_LOCK_OFFSET: Final = 128
"""The byte on which every connection holds a lock."""
FILE_LOCK: Final = struct.Struct("hhqqi4x")
"""The type, origin, offset, length and owner in a `struct flock`."""


class WalIndexTracker:
    """Knows which inodes have been written only as SQLite writes a WAL index.

    SQLite creates or truncates the file, extends it by writing a zero to the end of each page, and then
    writes only through a shared mapping, beginning with `MAGIC`. Any other write makes it an ordinary file.
    """

    def __init__(self) -> None:
        self._blank: set[int] = set()
        """The files that are open for reading and writing, and have no content yet."""
        self._initialized: set[int] = set()

    def list_inodes(self) -> set[int]:
        """Return the files that are a WAL index, or that may be about to become one."""
        return self._blank | self._initialized

    def forget(self, inode: int) -> None:
        """Note that a file is not a WAL index, or is gone."""
        self._blank.discard(inode)
        self._initialized.discard(inode)

    def on_create(self, inode: int, name: bytes) -> None:
        """Note a new file that is open for reading and writing."""
        if name.endswith(b"-shm"):
            self._blank.add(inode)

    def on_close(self, inode: int) -> None:
        """Note that a file is no longer open for reading and writing."""
        self._blank.discard(inode)

    def on_truncate(self, inode: int, size: int, *, is_mappable: bool) -> None:
        """Note that a file has got the length `size`. It `is_mappable` if it is open with `O_RDWR`."""
        was_index = inode in self._blank or inode in self._initialized
        self.forget(inode)
        if was_index and is_mappable and size in (0, RESET_BYTES):
            self._blank.add(inode)

    def on_write(self, inode: int, offset: int, data: memoryview) -> None:
        """Note a write by a system call."""
        if (offset + 1) % PAGE_BYTES or len(data) != 1 or data[0]:
            self.forget(inode)

    def on_mapped_write(self, inode: int, offset: int, data: memoryview) -> None:
        """Note pages that were written through a shared mapping."""
        if not offset and data[: len(MAGIC)] == MAGIC:
            self._blank.discard(inode)
            self._initialized.add(inode)
        elif inode in self._blank:
            if bytes(data).strip(b"\0"):
                self.forget(inode)
        elif not offset:
            self.forget(inode)


def resembles_wal_index(file: int) -> bool:
    """Return whether an open file is empty, has the form of a WAL index, or is locked like one.

    A byte-for-byte copy of a WAL index passes too. Raises `OSError`.
    """
    wanted = FILE_LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, CONNECTION_LOCK_OFFSET, 1, 0)
    kind, _, offset, length, _ = FILE_LOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, wanted))
    if kind != fcntl.F_UNLCK and (offset, length) == (CONNECTION_LOCK_OFFSET, 1):
        return True
    size = os.fstat(file).st_size
    return not size or (not size % REGION_BYTES and os.pread(file, len(MAGIC), 0) == MAGIC)
