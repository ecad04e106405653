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

from .file_tree import FileTree, make_stamp
from .protocol import PAGE_BYTES

JOURNAL_MODE_BYTES: Final = slice(18, 20)
ROLLBACK, WAL = b"\1\1", b"\2\2"
INDEX_VERSION: Final = 3007000
INDEX_BYTES, COPY_BYTES, BACKFILL_AT = 120, 48, 96
WAL_HEADER_BYTES, FRAME_HEADER_BYTES = 32, 24
READ_LOCKS_AT, IN_USE_LOCK_AT = 123, 128
CHECKPOINT_GUARD, READER_SLOTS = 0, (4, 3, 2)
NO_MARK: Final = 0xFFFFFFFF
LOCK: Final = struct.Struct("hhqqi4x")
LONG_WAL_FRAMES: Final = 800
"""From 1,000 frames on, SQLite checkpoints after every commit until the WAL restarts."""
UNLOCKED_S_MAX, SLOT_WAIT_S_MAX, POLL_S = 0.03, 0.1, 0.0005


class WalPositionLostError(Exception):
    """A SQLite write-ahead log (WAL) cannot be followed any further, or commits in it may have been missed.

    The caller falls back to comparing the database's files by hash, so no data is lost.
    """


class WalIndexHeader(NamedTuple):
    """The fields of a SQLite WAL index (`-shm` file) that the tailer needs.

    Attributes:
        salt: Identifies the current WAL. It changes whenever SQLite restarts the WAL.
        last_frame: The number of the last committed frame.
        page_count: The size of the database in pages.
        checkpointed: The number of frames that have been copied into the database file.
        read_marks: For each reader slot, the last frame that its readers may use.
    """

    salt: bytes
    last_frame: int
    """The number of the last committed frame."""
    page_count: int
    checkpointed: int
    read_marks: tuple[int, ...]


def page_bytes(header: bytes) -> int:
    """Return the page size in bytes from a SQLite database header."""
    size = int.from_bytes(header[16:18])
    return 1 << 16 if size == 1 else size


class WalTailer:
    """Reads new commits from the write-ahead log (WAL) of a SQLite database that another program is using.

    This lets colla replicate the database without suspending the program. Any copy of the database file that
    is read after construction, even during a write, becomes consistent by applying the pages from
    `read_committed_pages`.
    """

    def __init__(self, tree: FileTree, path: bytes) -> None:
        """Open the database and lock a reader slot.

        All methods raise `WalPositionLostError` and `OSError`.
        """
        header = tree.read_sqlite_header(path)
        self.page_bytes = page_bytes(header)
        if header[JOURNAL_MODE_BYTES] != WAL or not self.page_bytes or self.page_bytes % PAGE_BYTES:
            raise WalPositionLostError
        self._tree, self.path = tree, path
        self._held_slot: int | None = None
        self.sent_frames = self._checkpointed = 0
        with contextlib.ExitStack() as opened:
            files = {
                path + end: opened.enter_context(tree.open(path + end)) for end in (b"", b"-wal", b"-shm")
            }
            self.file, self._wal, self._index = files.values()
            self._inodes = {name: os.fstat(file).st_ino for name, file in files.items()}
            self._stamp = make_stamp(os.fstat(self.file))
            self._wait_for_slot()
            self._salt = self._read_index_header().salt
            self.poll()
            self.close = opened.pop_all().close

    def poll(self) -> WalIndexHeader:
        """Return the current header of SQLite's WAL index, which says how far the log has been committed.

        If SQLite has safely restarted the log, the read position is reset to its start.

        Raises:
            WalPositionLostError: Commits may have been missed, one of the database's files was replaced, or
                no process has the database open.
        """
        head = self._read_index_header()
        for name, inode in self._inodes.items():
            if (found := self._tree.stat(name)) is None or found.st_ino != inode:
                raise WalPositionLostError
        lock_query = LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, IN_USE_LOCK_AT, 1, 0)
        if LOCK.unpack(fcntl.fcntl(self._index, fcntl.F_OFD_GETLK, lock_query))[0] != fcntl.F_RDLCK:
            raise WalPositionLostError  # No process has the database open.
        if self._held_slot == CHECKPOINT_GUARD:
            if make_stamp(os.fstat(self.file)) != self._stamp:
                raise WalPositionLostError
            if head.salt != self._salt:
                self._salt, self.sent_frames = head.salt, 0
        if head.salt != self._salt or head.last_frame < self.sent_frames:
            raise WalPositionLostError
        return head

    def read_committed_pages(self, head: WalIndexHeader) -> Iterator[tuple[int, bytes]]:
        """Yield the newest content of each database page that was committed to the log since the last call.

        Each item is the page's byte offset in the database file, and its content. `head`, from `poll`, says
        where to stop. The read position advances once the iterator is exhausted. If `WalPositionLostError` is
        raised, the pages yielded before it may be wrong.
        """
        newest = {}
        for frame in range(self.sent_frames, head.last_frame):
            page, salt = self._read_frame_header(frame)
            if salt != head.salt:
                raise WalPositionLostError
            if 0 < page <= head.page_count:
                newest[page] = frame
        for page, frame in sorted(newest.items()):
            yield (
                (page - 1) * self.page_bytes,
                self._read_page(self._wal, self._frame_offset(frame) + FRAME_HEADER_BYTES),
            )
        if os.pread(self._wal, 8, 16) != head.salt:
            raise WalPositionLostError
        self.sent_frames = head.last_frame

    def read_database_pages(self, pages: Iterable[int], size: int) -> Iterator[tuple[int, bytes]]:
        """Yield the byte offset and content of the numbered `pages` (from 1), read from the main database
        file.

        Pages beyond `size` bytes are skipped. This recovers pages that SQLite moved from its log into the
        file before they were read, as reported by `yield_to_checkpoint`.
        """
        for page in sorted(pages):
            if 0 < page * self.page_bytes <= size:
                yield (page - 1) * self.page_bytes, self._read_page(self.file, (page - 1) * self.page_bytes)

    def yield_to_checkpoint(self) -> set[int]:
        """Move this reader's lock, if needed, so that SQLite can checkpoint and restart its write-ahead log.

        The lock keeps unread commits from being overwritten, but would make the log grow forever, so call
        this after each read. If the log is long and writes never pause, the lock is dropped for up to 30 ms.

        Returns:
            The numbers of the pages that were committed during such a gap and are no longer in the log,
            usually none. Read them with `read_database_pages`.
        """
        head = self.poll()
        checkpoints, self._checkpointed = head.checkpointed > self._checkpointed, head.checkpointed
        if head.checkpointed == head.last_frame == self.sent_frames:
            if self._held_slot != CHECKPOINT_GUARD and self._lock(CHECKPOINT_GUARD, fcntl.F_RDLCK):
                self._stamp = make_stamp(os.fstat(self.file))
                self._switch_slot(CHECKPOINT_GUARD)
        elif self._held_slot != CHECKPOINT_GUARD and checkpoints and self.sent_frames >= LONG_WAL_FRAMES:
            return self._allow_wal_restart()
        elif not self._held_slot or head.read_marks[self._held_slot] != NO_MARK:
            # A stale read mark would block checkpoints. SQLite clears it once nobody holds that slot.
            for slot in sorted(READER_SLOTS, key=lambda slot: -head.read_marks[slot]):
                if slot != self._held_slot and self._lock(slot, fcntl.F_RDLCK):
                    self._switch_slot(slot)
                    break
        return set()

    def _switch_slot(self, slot: int) -> None:
        """Release one of the two held locks, after checking the old lock's guarantee a last time."""
        assert self._held_slot is not None
        if self.poll().last_frame == self.sent_frames or slot != CHECKPOINT_GUARD:
            slot, self._held_slot = self._held_slot, slot
        self._lock(slot, fcntl.F_UNLCK)

    def _allow_wal_restart(self) -> set[int]:
        assert self._held_slot is not None
        self._lock(self._held_slot, fcntl.F_UNLCK)
        until = time.monotonic() + UNLOCKED_S_MAX
        while self._read_index_header().salt == self._salt and time.monotonic() < until:
            time.sleep(POLL_S)
        self._wait_for_slot()
        if (salt := self._read_index_header().salt) == self._salt:
            return set()
        missed, frame = set(), self.sent_frames
        while (found := self._read_frame_header(frame))[1] == self._salt:
            missed.add(found[0])
            frame += 1
        restarted_once = int.from_bytes(salt[:4]) == (int.from_bytes(self._salt[:4]) + 1) & 0xFFFFFFFF
        truncated = not found[1] and os.fstat(self._wal).st_size != self._frame_offset(frame)
        # New frames overwrite old ones from the start. If the last sent frame is intact, so are later ones.
        if not restarted_once or truncated or self._read_frame_header(self.sent_frames - 1)[1] != self._salt:
            raise WalPositionLostError
        self._salt, self.sent_frames, self._checkpointed = salt, 0, 0
        return missed

    def _wait_for_slot(self) -> None:
        until = time.monotonic() + SLOT_WAIT_S_MAX
        while not self._lock(READER_SLOTS[0], fcntl.F_RDLCK):
            if time.monotonic() > until:
                raise WalPositionLostError
            time.sleep(POLL_S)
        self._held_slot = READER_SLOTS[0]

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

    def _read_index_header(self) -> WalIndexHeader:
        """Read the index header. It is stored twice with checksums, since it can be read during a write."""
        index = os.pread(self._index, INDEX_BYTES, 0).ljust(INDEX_BYTES, b"\0")
        for at in (0, COPY_BYTES):
            words = struct.unpack_from("=12I", index, at)
            first = second = 0
            for one, other in zip(words[0:10:2], words[1:10:2], strict=True):
                first = (first + one + second) & 0xFFFFFFFF
                second = (second + other + first) & 0xFFFFFFFF
            if words[0] == INDEX_VERSION and (first, second) == words[10:]:
                checkpointed, *read_marks = struct.unpack_from("=6I", index, BACKFILL_AT)
                return WalIndexHeader(
                    index[at + 32 : at + 40], words[4], words[5], checkpointed, tuple(read_marks)
                )
        raise WalPositionLostError

    def _frame_offset(self, frame: int) -> int:
        return WAL_HEADER_BYTES + frame * (FRAME_HEADER_BYTES + self.page_bytes)

    def _read_frame_header(self, frame: int) -> tuple[int, bytes]:
        """Return a frame's page number and salt. The salt is empty beyond the end of the file."""
        header = os.pread(self._wal, FRAME_HEADER_BYTES, self._frame_offset(frame))
        return int.from_bytes(header[:4]), header[8:16] if len(header) == FRAME_HEADER_BYTES else b""

    def _read_page(self, file: int, offset: int) -> bytes:
        if len(page := os.pread(file, self.page_bytes, offset)) < self.page_bytes:
            raise WalPositionLostError
        return page
