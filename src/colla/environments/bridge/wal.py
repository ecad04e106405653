"""Tails the write-ahead log of a SQLite database from outside its program, without using SQLite.

A database's content is its file plus the committed frames of its WAL, and the WAL index (`-shm`) says where
those end. Frames are lost only when the WAL restarts. Holding one shared lock in the index, as a reader does,
prevents an unnoticed restart:

| lock held | the program cannot | the tailer checks that |
| --- | --- | --- |
| a reader slot without a read mark | restart the WAL (it can checkpoint) | the WAL's salt is unchanged |
| slot 0, once all is sent and checkpointed | checkpoint (it can restart) | the database file is unchanged |
| none, briefly, if writes never pause | | the WAL restarted once and its old tail is intact |

The locks make a loss rare, and the checks detect it: `WalPositionLostError` is raised, and the file is then
compared by hash. The tailer never writes, never takes the write lock, and never locks the database file. The
program can close, replace or delete the database, or change its journal mode, as if it were alone. This
module uses only the standard library.

Source: sqlite.org/walformat.html and sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from .changes import PAGE_BYTES
from .tree import Tree, stamp_of

VERSIONS: Final = slice(18, 20)
ROLLBACK, WAL = b"\1\1", b"\2\2"
INDEX_VERSION: Final = 3007000
INDEX_BYTES, COPY_BYTES, BACKFILL_AT = 120, 48, 96
WAL_HEADER_BYTES, FRAME_HEADER_BYTES = 32, 24
READ_LOCKS_AT, IN_USE_LOCK_AT = 123, 128
GATE, SLOTS = 0, (4, 3, 2)
NO_MARK: Final = 0xFFFFFFFF
LOCK: Final = struct.Struct("hhqqi4x")
LONG_FRAMES: Final = 800
"""From 1,000 frames on, SQLite checkpoints after every commit until the WAL restarts."""
UNLOCKED_S_MAX, SLOT_WAIT_S_MAX, POLL_S = 0.03, 0.1, 0.0005


class Lost(Exception):
    """The database's WAL cannot be tailed, or frames may have been missed."""


class Head(NamedTuple):
    """The fields of a SQLite WAL index (`-shm` file) that the tailer needs."""

    salt: bytes
    end: int
    """The number of the last committed frame."""
    pages: int
    checkpointed: int
    marks: tuple[int, ...]


def page_bytes(header: bytes) -> int:
    """Return the page size in bytes from a SQLite database header."""
    size = int.from_bytes(header[16:18])
    return 1 << 16 if size == 1 else size


class Database:
    """Tails the WAL of one SQLite database.

    Any copy of the database file that is read after construction, even a torn one, becomes consistent by
    applying the pages from `read_committed_pages`.
    """

    def __init__(self, tree: Tree, path: bytes) -> None:
        """Open the database and lock a reader slot.

        All methods raise `WalPositionLostError` and `OSError`.
        """
        header = tree.sqlite_header(path)
        self.page_bytes = page_bytes(header)
        if header[VERSIONS] != WAL or not self.page_bytes or self.page_bytes % PAGE_BYTES:
            raise Lost
        self._tree, self.path = tree, path
        self._held: int | None = None
        self.done = self._checkpointed = 0
        with contextlib.ExitStack() as opened:
            files = {
                path + end: opened.enter_context(tree.open(path + end)) for end in (b"", b"-wal", b"-shm")
            }
            self.file, self._wal, self._index = files.values()
            self._inodes = {name: os.fstat(file).st_ino for name, file in files.items()}
            self._stamp = stamp_of(os.fstat(self.file))
            self._wait_for_slot()
            self._salt = self._head().salt
            self.look()
            self.close = opened.pop_all().close

    def look(self) -> Head:
        """Return the current WAL index header, after verifying that no frames were missed."""
        head = self._head()
        for name, inode in self._inodes.items():
            if (found := self._tree.stat(name)) is None or found.st_ino != inode:
                raise Lost
        asked = LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, IN_USE_LOCK_AT, 1, 0)
        if LOCK.unpack(fcntl.fcntl(self._index, fcntl.F_OFD_GETLK, asked))[0] != fcntl.F_RDLCK:
            raise Lost  # No process has the database open.
        if self._held == GATE:
            if stamp_of(os.fstat(self.file)) != self._stamp:
                raise Lost
            if head.salt != self._salt:
                self._salt, self.done = head.salt, 0
        if head.salt != self._salt or head.end < self.done:
            raise Lost
        return head

    def committed(self, head: Head) -> Iterator[tuple[int, bytes]]:
        """Yield the file offset and content of each page committed since the last call, up to `head`.

        If `WalPositionLostError` is raised, the pages yielded before it may be wrong.
        """
        newest = {}
        for frame in range(self.done, head.end):
            page, salt = self._frame(frame)
            if salt != head.salt:
                raise Lost
            if 0 < page <= head.pages:
                newest[page] = frame
        for page, frame in sorted(newest.items()):
            yield (
                (page - 1) * self.page_bytes,
                self._page(self._wal, self._offset(frame) + FRAME_HEADER_BYTES),
            )
        if os.pread(self._wal, 8, 16) != head.salt:
            raise Lost
        self.done = head.end

    def from_file(self, pages: Iterable[int], size: int) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and content of the given pages from the database file, up to `size` bytes.

        This recovers the pages that `yield_to_checkpoint` reports as missed.
        """
        for page in sorted(pages):
            if 0 < page * self.page_bytes <= size:
                yield (page - 1) * self.page_bytes, self._page(self.file, (page - 1) * self.page_bytes)

    def make_way(self) -> set[int]:
        """Switch locks so that the program can checkpoint or restart its WAL.

        Returns:
            The numbers of the pages whose frames were missed meanwhile.
        """
        head = self.look()
        checkpoints, self._checkpointed = head.checkpointed > self._checkpointed, head.checkpointed
        if head.checkpointed == head.end == self.done:
            if self._held != GATE and self._lock(GATE, fcntl.F_RDLCK):
                self._stamp = stamp_of(os.fstat(self.file))
                self._change_to(GATE)
        elif self._held != GATE and checkpoints and self.done >= LONG_FRAMES:
            return self._let_start_anew()
        elif not self._held or head.marks[self._held] != NO_MARK:
            # A stale read mark would block checkpoints. SQLite clears it once nobody holds that slot.
            for slot in sorted(SLOTS, key=lambda slot: -head.marks[slot]):
                if slot != self._held and self._lock(slot, fcntl.F_RDLCK):
                    self._change_to(slot)
                    break
        return set()

    def _change_to(self, slot: int) -> None:
        """Release one of the two held locks, after checking the old lock's guarantee a last time."""
        assert self._held is not None
        if self.look().end == self.done or slot != GATE:
            slot, self._held = self._held, slot
        self._lock(slot, fcntl.F_UNLCK)

    def _let_start_anew(self) -> set[int]:
        assert self._held is not None
        self._lock(self._held, fcntl.F_UNLCK)
        until = time.monotonic() + UNLOCKED_S_MAX
        while self._head().salt == self._salt and time.monotonic() < until:
            time.sleep(POLL_S)
        self._wait_for_slot()
        if (salt := self._head().salt) == self._salt:
            return set()
        missed, frame = set(), self.done
        while (found := self._frame(frame))[1] == self._salt:
            missed.add(found[0])
            frame += 1
        once = int.from_bytes(salt[:4]) == (int.from_bytes(self._salt[:4]) + 1) & 0xFFFFFFFF
        cut_off = not found[1] and os.fstat(self._wal).st_size != self._offset(frame)
        # New frames overwrite old ones from the start. If the last sent frame is intact, so are later ones.
        if not once or cut_off or self._frame(self.done - 1)[1] != self._salt:
            raise Lost
        self._salt, self.done, self._checkpointed = salt, 0, 0
        return missed

    def _wait_for_slot(self) -> None:
        until = time.monotonic() + SLOT_WAIT_S_MAX
        while not self._lock(SLOTS[0], fcntl.F_RDLCK):
            if time.monotonic() > until:
                raise Lost
            time.sleep(POLL_S)
        self._held = SLOTS[0]

    def _lock(self, slot: int, kind: int) -> bool:
        """Try to set an OFD lock on a slot.

        A POSIX lock would be lost when any descriptor of the file closes.
        """
        try:
            fcntl.fcntl(
                self._index, fcntl.F_OFD_SETLK, LOCK.pack(kind, os.SEEK_SET, READ_LOCKS_AT + slot, 1, 0)
            )
        except BlockingIOError:
            return False
        return True

    def _head(self) -> Head:
        """Read the index header. It is stored twice with checksums, since it can be read during a write."""
        index = os.pread(self._index, INDEX_BYTES, 0).ljust(INDEX_BYTES, b"\0")
        for at in (0, COPY_BYTES):
            words = struct.unpack_from("=12I", index, at)
            first = second = 0
            for one, other in zip(words[0:10:2], words[1:10:2], strict=True):
                first = (first + one + second) & 0xFFFFFFFF
                second = (second + other + first) & 0xFFFFFFFF
            if words[0] == INDEX_VERSION and (first, second) == words[10:]:
                checkpointed, *marks = struct.unpack_from("=6I", index, BACKFILL_AT)
                return Head(index[at + 32 : at + 40], words[4], words[5], checkpointed, tuple(marks))
        raise Lost

    def _offset(self, frame: int) -> int:
        return WAL_HEADER_BYTES + frame * (FRAME_HEADER_BYTES + self.page_bytes)

    def _frame(self, frame: int) -> tuple[int, bytes]:
        """Return a frame's page number and salt. The salt is empty beyond the end of the file."""
        header = os.pread(self._wal, FRAME_HEADER_BYTES, self._offset(frame))
        return int.from_bytes(header[:4]), header[8:16] if len(header) == FRAME_HEADER_BYTES else b""

    def _page(self, file: int, offset: int) -> bytes:
        if len(page := os.pread(file, self.page_bytes, offset)) < self.page_bytes:
            raise Lost
        return page
