"""Detects corruption in a SQLite write-ahead log (WAL) and salvages rows from a corrupt database.

SQLite trusts its WAL up to the first frame with a bad checksum, because a crash can leave such a frame after
the last acknowledged write. But if another transaction follows the bad frame, that frame had already been
synced. The disk has then lost data, and SQLite would silently ignore all later writes.

All functions block, and none modifies the original database.

Source: https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import contextlib
import sqlite3
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from colla.files.bad_sectors import read_sectors
from colla.node.storage.durable_files import path_exists

WAL_SUFFIX = "-wal"
_WAL_HEADER = struct.Struct(">8I")
"""Magic number, format version, page size, checkpoint number, two salts and two checksums."""
_FRAME_HEADER = struct.Struct(">6I")
"""Page number, database size in pages for a commit frame (otherwise 0), two salts and two checksums."""
_CHECKSUMMED_HEADER_BYTES = 8
"""How many bytes of a frame header the checksum covers. It also covers the whole page."""
_BIG_ENDIAN = 1
"""The bit of the magic number that selects the byte order of the checksums."""
_ROW_STEPS_MAX = 62
_DATABASE_MAGIC = b"SQLite format 3\0"
_PAGE_COUNT = slice(28, 32)
"""The place of the database's size in its header. If that is 0, SQLite takes the size of the file."""


class WalFrame(NamedTuple):
    """One frame of a SQLite write-ahead log, which holds one database page.

    Attributes:
        page: The page number, or 0 if it is unknown.
        offset: The byte offset of the page's content in the log.
        commit_size_pages: The database size if this frame commits a transaction, otherwise 0.
        valid: Whether the checksums match.
    """

    page: int
    offset: int
    commit_size_pages: int
    valid: bool


class WriteAheadLog:
    """The parsed write-ahead log file of a SQLite database. It is empty if the file does not exist."""

    def __init__(self, database: Path) -> None:
        """Read the log that belongs to `database`. Raises `OSError` if it cannot be read."""
        path = database.with_name(database.name + WAL_SUFFIX)
        self.data, self._has_bad_sectors = read_sectors(path) if path_exists(path) else (b"", False)
        self.page_bytes = 0
        self.frames: list[WalFrame] = []
        if len(self.data) >= _WAL_HEADER.size + _FRAME_HEADER.size:
            self._read(database)

    def has_lost_writes(self) -> bool:
        """Return whether the write-ahead log is so corrupt that SQLite would drop committed writes.

        That is the case if a valid frame follows a transaction that contains an invalid one. Damage in only
        the last transaction is normal after a crash, and does not count unless it cannot be read at all.
        """
        if self._has_bad_sectors:
            return True
        first_invalid = next((index for index, frame in enumerate(self.frames) if not frame.valid), None)
        if first_invalid is None:
            return False
        ends = next(
            (
                index
                for index in range(first_invalid, len(self.frames))
                if self.frames[index].commit_size_pages
            ),
            None,
        )
        return ends is not None and any(frame.valid for frame in self.frames[ends + 1 :])

    def apply(self, database: Path) -> None:
        """Write the log's pages, even corrupt ones, into the file `database`, up to the last valid commit."""
        ends = [index for index, frame in enumerate(self.frames) if frame.valid and frame.commit_size_pages]
        if not ends:
            return
        pages = self.frames[ends[-1]].commit_size_pages
        with database.open("r+b") as file:
            for frame in self.frames[: ends[-1] + 1]:
                if 0 < frame.page <= pages:
                    file.seek((frame.page - 1) * self.page_bytes)
                    file.write(self.data[frame.offset : frame.offset + self.page_bytes])
            file.truncate(pages * self.page_bytes)

    def _read(self, database: Path) -> None:
        data = self.data
        magic, _, page_bytes, _, *salts, first, second = _WAL_HEADER.unpack_from(data)
        order = ">" if magic & _BIG_ENDIAN else "<"
        sums = (first, second)
        if _checksum(order, (0, 0), data[: _WAL_HEADER.size - _CHECKSUMMED_HEADER_BYTES]) != sums:
            # With a corrupt header, SQLite would ignore the whole log. The header's values can be found
            # elsewhere.
            self.frames.append(WalFrame(0, 0, 0, valid=False))
            order = ">" if sys.byteorder == "big" else "<"
            page_bytes = _page_bytes(database)
            salts = _find_salts(data, salts, page_bytes)
        self.page_bytes = page_bytes
        step = _FRAME_HEADER.size + page_bytes
        last = 0
        for offset in range(_WAL_HEADER.size, len(data) - step + 1, step):
            page, pages, *frame_salts, first, second = _FRAME_HEADER.unpack_from(data, offset)
            content = offset + _FRAME_HEADER.size
            current = frame_salts == salts
            checksummed = (
                data[offset : offset + _CHECKSUMMED_HEADER_BYTES] + data[content : content + page_bytes]
            )
            valid = current and _checksum(order, sums, checksummed) == (first, second)
            self.frames.append(WalFrame(page if current else 0, content, pages if current else 0, valid))
            last = len(self.frames) if current else last
            sums = (first, second)
        # The remaining frames are left over from an earlier log that was already checkpointed.
        del self.frames[last:]


def _find_salts(log: bytes, damaged: list[int], page_bytes: int) -> list[int]:
    """Return the salts of a log in whose corrupt header they read as `damaged`."""
    first = list(_FRAME_HEADER.unpack_from(log, _WAL_HEADER.size)[2:4])
    second_at = _WAL_HEADER.size + _FRAME_HEADER.size + page_bytes
    # A bad sector also destroys the header of the first frame.
    if any(salt and salt in damaged for salt in first) or len(log) < second_at + _FRAME_HEADER.size:
        return first
    return list(_FRAME_HEADER.unpack_from(log, second_at)[2:4])


def copy_for_salvage(database: Path, log: WriteAheadLog, copy: Path, empty: Path) -> None:
    """Copy what can be read of `database` to `copy`, and apply its log there, including corrupt frames.

    Args:
        empty: A new database with the same tables. Its first page, which lists them, replaces a lost one.
    Raises:
        OSError: A file cannot be read or written.
    """
    copy.write_bytes(read_sectors(database)[0])
    log.apply(copy)
    with copy.open("r+b") as file:
        if file.read(len(_DATABASE_MAGIC)) != _DATABASE_MAGIC:
            page = bytearray(empty.read_bytes()[: _page_bytes(empty)])
            page[_PAGE_COUNT] = bytes(4)
            file.seek(0)
            file.write(page)


def readable_rows(database: Path, table: str, fields: str) -> Iterator[tuple[object, ...]]:
    """Yield every row of `table` that SQLite can still read, in insertion order.

    Unreadable rows are skipped. The returned rows may still be corrupt, so the caller must verify them.

    Args:
        fields: Comma-separated column names. Text values are returned as bytes.
    """
    connection = sqlite3.connect(f"{database.absolute().as_uri()}?mode=ro&immutable=1", uri=True)
    connection.text_factory = bytes
    with contextlib.closing(connection):
        after: int | None = 0
        while after is not None:
            try:
                for rowid, *row in _rows(connection, table, fields, after):
                    after = max(after, rowid)
                    yield tuple(row)
                return
            except sqlite3.DatabaseError:
                after = _next_readable(connection, table, fields, after)


def _rows(
    connection: sqlite3.Connection, table: str, fields: str, after: int, limit: int = -1
) -> sqlite3.Cursor:
    query = f"SELECT rowid, {fields} FROM {table} WHERE rowid > ? ORDER BY rowid LIMIT ?"
    return connection.execute(query, (after, limit))


def _next_readable(connection: sqlite3.Connection, table: str, fields: str, after: int) -> int | None:
    """Return the next rowid above `after` beyond which rows are readable again, or None if there is none."""

    def is_readable(rowid: int) -> bool:
        try:
            _rows(connection, table, fields, rowid, 1).fetchall()
        except sqlite3.DatabaseError:
            return False
        return True

    for power in range(_ROW_STEPS_MAX):
        if is_readable(after + (1 << power)):
            break
    else:
        return None
    bad = after + (1 << power) // 2
    good = after + (1 << power)
    while good - bad > 1:
        middle = (bad + good) // 2
        bad, good = (bad, middle) if is_readable(middle) else (middle, good)
    return good


def _page_bytes(database: Path) -> int:
    with database.open("rb") as file:
        size = int.from_bytes(file.read(18)[16:], "big")
    return 65536 if size == 1 else max(size, 512)


def _checksum(order: str, before: tuple[int, int], data: bytes) -> tuple[int, int]:
    first, second = before
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    for index in range(0, len(words), 2):
        first = (first + words[index] + second) & 0xFFFFFFFF
        second = (second + words[index + 1] + first) & 0xFFFFFFFF
    return first, second
