"""Follows a SQLite database in WAL mode from outside its program, without SQLite. Standard library only.

Source: sqlite.org/walformat.html and fileformat2.html. A database is its file with the committed frames of its WAL laid over it; the
index (`-shm`) says where these end. Frames are lost only when the WAL starts anew, and one shared lock in the index, as readers take
them, keeps that from happening unseen:

| we hold | the program cannot | and we check that |
| --- | --- | --- |
| a *slot* of readers, without a mark | start the WAL anew; it checkpoints freely | the WAL's salt is the same |
| the *gate* (slot 0), once all is sent and checkpointed | checkpoint; it may start the WAL anew | the database's file is untouched |
| nothing, for a moment, if it never pauses | | the WAL began anew once, and the end of the old one is still there |

The locks make a loss rare, the checks find it: then `Lost` is raised, and the file is compared by hash. Nothing is written, the
write lock is never taken and neither is any on the database itself: its program may close, replace or delete it, or change its
journal, just as if it were alone.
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
"""SQLite checkpoints after each commit from 1,000 frames on, until the WAL has started anew."""
UNLOCKED_S_MAX, SLOT_WAIT_S_MAX, POLL_S = 0.03, 0.1, 0.0005


class Lost(Exception):
    """It cannot be followed, or no longer."""


class Head(NamedTuple):
    """What the index says."""

    salt: bytes
    end: int
    """The last committed frame."""
    pages: int
    checkpointed: int
    marks: tuple[int, ...]


def page_bytes(header: bytes) -> int:
    """Of the database with this header."""
    size = int.from_bytes(header[16:18])
    return 1 << 16 if size == 1 else size


class Database:
    """One that is followed. Whoever has its file as it is at any time from now on, even torn, gets all the rest by `committed`."""

    def __init__(self, tree: Tree, path: bytes) -> None:
        """Raises `Lost`, as everything here does, and `OSError`."""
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
        """How far its program has committed."""
        head = self._head()
        for name, inode in self._inodes.items():
            if (found := self._tree.stat(name)) is None or found.st_ino != inode:
                raise Lost
        asked = LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, IN_USE_LOCK_AT, 1, 0)
        if LOCK.unpack(fcntl.fcntl(self._index, fcntl.F_OFD_GETLK, asked))[0] != fcntl.F_RDLCK:
            raise Lost  # Nobody uses this index.
        if self._held == GATE:
            if stamp_of(os.fstat(self.file)) != self._stamp:
                raise Lost
            if head.salt != self._salt:
                self._salt, self.done = head.salt, 0
        if head.salt != self._salt or head.end < self.done:
            raise Lost
        return head

    def committed(self, head: Head) -> Iterator[tuple[int, bytes]]:
        """Offset and content of each page that has changed up to there. What came before a `Lost` may be wrong."""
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
        """The same of pages that `make_way` names, as far as they lie within `size`."""
        for page in sorted(pages):
            if 0 < page * self.page_bytes <= size:
                yield (page - 1) * self.page_bytes, self._page(self.file, (page - 1) * self.page_bytes)

    def make_way(self) -> set[int]:
        """Change locks so that the program can do what it wants next. Returns pages whose frames were missed by that."""
        head = self.look()
        checkpoints, self._checkpointed = head.checkpointed > self._checkpointed, head.checkpointed
        if head.checkpointed == head.end == self.done:
            if self._held != GATE and self._lock(GATE, fcntl.F_RDLCK):
                self._stamp = stamp_of(os.fstat(self.file))
                self._change_to(GATE)
        elif self._held != GATE and checkpoints and self.done >= LONG_FRAMES:
            return self._let_start_anew()
        elif not self._held or head.marks[self._held] != NO_MARK:
            # A mark that a reader has left would hold checkpoints back; they wipe it once nobody has that slot.
            for slot in sorted(SLOTS, key=lambda slot: -head.marks[slot]):
                if slot != self._held and self._lock(slot, fcntl.F_RDLCK):
                    self._change_to(slot)
                    break
        return set()

    def _change_to(self, slot: int) -> None:
        """Both locks are ours now, so that what the old one promised can be checked a last time."""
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
        # The new frames overwrite the old ones from the beginning: as long as our last one is there, so are those behind it.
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
        """A lock of the open file, not of the process: that would end when any descriptor of the file is closed."""
        try:
            fcntl.fcntl(
                self._index, fcntl.F_OFD_SETLK, LOCK.pack(kind, os.SEEK_SET, READ_LOCKS_AT + slot, 1, 0)
            )
        except BlockingIOError:
            return False
        return True

    def _head(self) -> Head:
        """It is there twice, each with its sum, since it may be read while it is written."""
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
        """Its page and salt; none beyond the end of the file."""
        header = os.pread(self._wal, FRAME_HEADER_BYTES, self._offset(frame))
        return int.from_bytes(header[:4]), header[8:16] if len(header) == FRAME_HEADER_BYTES else b""

    def _page(self, file: int, offset: int) -> bytes:
        if len(page := os.pread(file, self.page_bytes, offset)) < self.page_bytes:
            raise Lost
        return page
