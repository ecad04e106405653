"""Reads a store over a connection of its own, while another thread or process writes it.

Every page that is returned has been verified against its hash. No transaction outlasts a call, so a slow
reader never delays a checkpoint. The caller must therefore have the versions that it reads retained.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from .rows import (
    BLOCK_PAGES,
    END_BLOCK,
    HASH_BYTES,
    NEWEST,
    PAGE_BYTES,
    SLOTS,
    ZERO_HASH,
    Buffer,
    CorruptRowError,
    DirectoryEntry,
    NameState,
    StoreHead,
    compute_checksum,
    decode_checked,
    hash_bytes,
)

BATCH_ROWS: Final = 512
_VISIBLE: Final = "+born <= ?1 AND (died IS NULL OR +died > ?1)"
"""The signs keep SQLite from using the indexes of `born` and `died`."""
_PAGE_ROWS: Final = f"FROM pages LEFT JOIN chunks ON NOT slot % {SLOTS} AND chunks.content = pages.content"
_PAGE_RANGE: Final = f"WHERE inode = ?2 AND slot >= ?3 AND slot < ?4 AND {_VISIBLE} ORDER BY slot"
_SELECT_HASHES: Final = f"SELECT slot, pages.hash, hashes {_PAGE_ROWS} {_PAGE_RANGE}"
_SELECT_DATA: Final = (
    f"SELECT slot, pages.hash, hashes, checksum, data {_PAGE_ROWS} LEFT JOIN contents ON id = pages.content "
    + _PAGE_RANGE
)
_SELECT_INODE: Final = (
    f"SELECT value, shared, held, page_sum FROM inodes WHERE inode = ?2 AND {_VISIBLE} "
    "ORDER BY born DESC LIMIT 1"
)
_SELECT_NAME: Final = f"SELECT inode, kind, state FROM names WHERE parent = ?2 AND name = ?3 AND {_VISIBLE}"
_SELECT_NAMED_INODE: Final = (
    "SELECT inode, (SELECT value FROM inodes WHERE inode = names.inode ORDER BY born DESC LIMIT 1) "
    "FROM names WHERE parent = ? AND name = ? AND died IS NULL"
)


class InodeRow(NamedTuple):
    """The columns of a stored inode."""

    value: bytes
    shared: bytes | None
    held: int | None
    page_sum: bytes


class InodeChange(NamedTuple):
    """An inode's new column `shared`, or None if other nodes must delete it with its content."""

    inode: int
    shared: bytes | None


class NameChange(NamedTuple):
    """A name's new inode, or 0 if other nodes must delete it."""

    parent: int
    name: bytes
    inode: int


class PageChange(NamedTuple):
    """The changed pages of one block by their numbers in the file. Pages that were cut off are zeros."""

    inode: int
    pages: dict[int, Buffer]


class BlockHashes(NamedTuple):
    """The hashes of a block's pages by their index in it, and the indexes that have rows of their own."""

    hashes: dict[int, bytes]
    overlaid: set[int]


class _ChunkRow(NamedTuple):
    first: int
    hash: bytes
    hashes: bytes
    checksum: bytes
    data: bytes | None


class PendingFile(NamedTuple):
    """A background file that awaits publication. `name` is empty if only its content does."""

    inode: int
    parent: int
    name: bytes


class StoreReader:
    """Queries of one connection. Methods raise `CorruptRowError` and `sqlite3.Error`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute

    def read_head(self) -> StoreHead:
        """Return the newest committed version."""
        rows = self._execute("SELECT value FROM head").fetchall()
        return StoreHead(*decode_checked(rows[0][0])) if rows else StoreHead()

    def find_inode(self, number: int, version: int = NEWEST) -> InodeRow | None:
        """Return an inode's row, if it exists."""
        rows = self._execute(_SELECT_INODE, (version, number)).fetchall()
        return InodeRow(*rows[0]) if rows else None

    def find_name(self, parent: int, name: bytes, version: int = NEWEST) -> DirectoryEntry | None:
        """Return what a name refers to, if it exists."""
        rows = self._execute(_SELECT_NAME, (version, parent, name)).fetchall()
        return DirectoryEntry(*rows[0]) if rows else None

    def find_named_inode(self, parent: int, name: bytes) -> tuple[int, bytes | None] | None:
        """Return the number and the column `value` of the inode that has this name now, in one query."""
        rows = self._execute(_SELECT_NAMED_INODE, (parent, name)).fetchall()
        return rows[0] if rows else None

    def list_names(self, parent: int, after: bytes, count: int) -> list[tuple[bytes, DirectoryEntry]]:
        """Return a directory's next `count` names in ascending order."""
        query = (
            "SELECT name, inode, kind, state FROM names WHERE parent = ? AND name > ? AND died IS NULL "
            "ORDER BY name LIMIT ?"
        )
        return [(name, DirectoryEntry(*rest)) for name, *rest in self._execute(query, (parent, after, count))]

    def list_blocks(self, number: int, first: int, end: int, count: int, version: int = NEWEST) -> list[int]:
        """Return up to `count` of a file's blocks in a range that are not holes, in ascending order."""
        query = f"SELECT DISTINCT slot / {SLOTS} FROM pages {_PAGE_RANGE} LIMIT ?5"
        values = (version, number, first * SLOTS, end * SLOTS, count)
        return [block for (block,) in self._execute(query, values)]

    def iterate_blocks(self, number: int, first: int = 0, version: int = NEWEST) -> Iterator[int]:
        """Yield all blocks of a file from `first` on that are not holes."""
        while blocks := self.list_blocks(number, first, END_BLOCK, BATCH_ROWS, version):
            yield from blocks
            first = blocks[-1] + 1

    def read_hashes(self, number: int, block: int, version: int = NEWEST) -> BlockHashes:
        """Return the hashes of one block. Both parts are empty for a hole."""
        found = BlockHashes({}, set())
        values = (version, number, block * SLOTS, (block + 1) * SLOTS)
        for slot, row_hash, hashes in self._execute(_SELECT_HASHES, values).fetchall():
            if index := slot % SLOTS:
                found.hashes[index - 1] = row_hash
                found.overlaid.add(index - 1)
                continue
            _verify_chunk(number, row_hash, hashes)
            for at in range(0, len(hashes), HASH_BYTES):
                found.hashes[at // HASH_BYTES] = hashes[at : at + HASH_BYTES]
        return found

    def read_runs(self, number: int, first: int, end: int, version: int = NEWEST) -> list[Buffer]:
        """Return the pages from `first` to before `end` in runs of whole pages. Holes are zeros."""
        values = (version, number, first // BLOCK_PAGES * SLOTS, -(-end // BLOCK_PAGES) * SLOTS)
        runs: list[Buffer] = []
        chunk = None
        for slot, *columns in self._execute(_SELECT_DATA, values).fetchall():
            block, index = divmod(slot, SLOTS)
            page = block * BLOCK_PAGES + max(0, index - 1)
            if page >= end:
                break
            if page > first:
                runs += _read_beneath(number, chunk, first, page)
                first = page
            if not index:
                chunk = _ChunkRow(page, *columns)
            elif page == first:
                runs.append(_verify_page(number, (columns[-1] or b"").ljust(PAGE_BYTES, b"\0"), columns[0]))
                first += 1
        return runs + _read_beneath(number, chunk, first, end)

    def read_pages(self, number: int, first: int, end: int, version: int = NEWEST) -> list[Buffer]:
        """Return what `read_runs` returns, as single pages."""
        runs = [memoryview(run) for run in self.read_runs(number, first, end, version)]
        return [run[at : at + PAGE_BYTES] for run in runs for at in range(0, len(run), PAGE_BYTES)]

    def list_pending(self, version: int, count: int) -> list[PendingFile]:
        """Return up to `count` new background files, and as many changed ones."""
        names = (
            "SELECT inode, parent, name FROM names INDEXED BY pending_names "
            f"WHERE state = {NameState.PENDING:d}"
        )
        held = "SELECT inode, 0, x'' FROM inodes INDEXED BY held_inodes WHERE held IS NOT NULL"
        return [
            PendingFile(*row)
            for query in (names, held)
            for row in self._execute(f"{query} AND {_VISIBLE} LIMIT ?2", (version, count))
        ]

    # --- changes ---

    def read_changes(self, old: int, new: int) -> Iterator[InodeChange | NameChange | PageChange]:
        """Yield what turns the shared rows of version `old` into those of the later version `new`.

        Local rows are left out, and an inode that has become shared comes with all of its pages. A change may
        be yielded more than once.
        """
        for (number,) in self._iterate_changed("inodes", "inode", old, new):
            before = self.find_inode(number, old)
            after = self.find_inode(number, new)
            shared = after.shared if after else None
            if shared != (before.shared if before else None):
                yield InodeChange(number, shared)
            if after and shared and not _is_followed(before, after):
                yield from self._compare_file(number, before, old, after.held or new)
        followed = (0, False)
        previous = None
        for number, slot in self._iterate_changed("pages", "inode, slot", old, new):
            if followed[0] != number:
                followed = (number, _is_followed(self.find_inode(number, old), self.find_inode(number, new)))
            if followed[1] and previous != (number, slot // SLOTS):
                previous = (number, slot // SLOTS)
                yield from self._compare_block(number, slot // SLOTS, old, new)
        for parent, name in self._iterate_changed("names", "parent, name", old, new):
            inode = _get_shared_inode(self.find_name(parent, name, new))
            if inode != _get_shared_inode(self.find_name(parent, name, old)):
                yield NameChange(parent, name, inode)

    def _iterate_changed(self, table: str, key: str, old: int, new: int) -> Iterator[tuple[Any, ...]]:
        """Yield the keys of the rows that only one of the two versions has, in batches along the indexes."""
        same_key = " AND ".join(f"other.{column} = {table}.{column}" for column in key.split(", "))
        is_replaced = (
            f"EXISTS (SELECT 1 FROM {table} other WHERE {same_key} AND other.born > ?2 AND other.born <= ?1 "
            "AND (other.died IS NULL OR other.died > ?1))"
        )
        for column, condition in ("born", _VISIBLE), ("died", f"+born <= ?2 AND NOT {is_replaced}"):
            cursor: tuple[Any, ...] = (old, NEWEST, *[0] * key.count(","))
            query = (
                f"SELECT {column}, {key} FROM {table} INDEXED BY {table}_{column} WHERE {column} <= ?1 "
                f"AND ({column}, {key}) > ({', '.join(f'?{3 + at}' for at in range(len(cursor)))}) "
                f"AND {condition} ORDER BY {column}, {key} LIMIT {BATCH_ROWS}"
            )
            while True:
                rows = self._execute(query, (new, old, *cursor)).fetchall()
                yield from (row[1:] for row in rows)
                if len(rows) < BATCH_ROWS:
                    break
                cursor = rows[-1]

    def _compare_file(self, number: int, before: InodeRow | None, old: int, new: int) -> Iterator[PageChange]:
        old = (before.held or old) if before and before.shared else 0
        if old == new:
            return
        for block in self.iterate_blocks(number, 0, new):
            yield from self._compare_block(number, block, old, new)
        for block in self.iterate_blocks(number, 0, old) if old else ():
            if not self.list_blocks(number, block, block + 1, 1, new):
                yield from self._compare_block(number, block, old, new)

    def _compare_block(self, number: int, block: int, old: int, new: int) -> Iterator[PageChange]:
        before = self.read_hashes(number, block, old).hashes if old else {}
        after = self.read_hashes(number, block, new).hashes
        changed = [
            block * BLOCK_PAGES + index
            for index in range(BLOCK_PAGES)
            if before.get(index, ZERO_HASH) != after.get(index, ZERO_HASH)
        ]
        if changed:
            pages = self.read_pages(number, changed[0], changed[-1] + 1, new)
            yield PageChange(number, {page: pages[page - changed[0]] for page in changed})


def _read_beneath(number: int, chunk: _ChunkRow | None, first: int, end: int) -> list[Buffer]:
    """Return a range of pages without rows of their own: what lies in `chunk`, and zeros after it."""
    runs: list[Buffer] = []
    if chunk is not None and first < min(end, chunk.first + BLOCK_PAGES):
        _verify_chunk(number, chunk.hash, chunk.hashes)
        count = len(chunk.hashes) // HASH_BYTES
        wanted = range(first - chunk.first, min(end - chunk.first, count))
        data = memoryview((chunk.data or b"").ljust(count * PAGE_BYTES, b"\0"))
        if len(wanted) * 2 <= count or compute_checksum(chunk.hash, chunk.data or b"") != chunk.checksum:
            for index in wanted:
                page_hash = chunk.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]
                _verify_page(number, data[index * PAGE_BYTES : (index + 1) * PAGE_BYTES], page_hash)
        runs.append(data[wanted.start * PAGE_BYTES : wanted.stop * PAGE_BYTES])
        first += len(wanted)
    if first < end:
        runs.append(bytes((end - first) * PAGE_BYTES))
    return runs


def _verify_page(number: int, page: Buffer, page_hash: bytes) -> Buffer:
    if hash_bytes(page) != page_hash:
        raise CorruptRowError(f"a page of inode {number}")
    return page


def _verify_chunk(number: int, chunk_hash: bytes, hashes: bytes | None) -> None:
    if hash_bytes(hashes or b"") != chunk_hash:
        raise CorruptRowError(f"a chunk of inode {number}")


def _is_followed(before: InodeRow | None, after: InodeRow | None) -> bool:
    """Return whether the changed rows of a file's pages are exactly what other nodes lack."""
    return all(row is not None and row.shared is not None and row.held is None for row in (before, after))


def _get_shared_inode(entry: DirectoryEntry | None) -> int:
    return entry.inode if entry and entry.is_shared else 0
