"""The only writer of a store: stores epochs in the open version, commits it, and collects garbage.

Invariants:
- An epoch is one transaction, so a reader sees all of it or nothing.
- The open version is discarded when the store is opened, because it may lack pages of mappings.
- Fewer than `OVERLAID_PAGES_MAX` pages lie over an intact chunk, which bounds the space that hidden pages
  take and the number of places from which a block is read.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from .reader import BlockHashes, StoreReader
from .rows import (
    BLOCK_PAGES,
    END_BLOCK,
    HASH_BYTES,
    PAGE_BYTES,
    SCHEMA,
    SLOTS,
    STORE_VERSION,
    SUM_MODULUS,
    TABLE_KEYS,
    ZERO_HASH,
    ZERO_PAGE,
    Buffer,
    CorruptRowError,
    DirectoryEntry,
    InodeRecord,
    StoreHead,
    compute_checksum,
    connect,
    encode_checked,
    hash_bytes,
    weigh_inode,
    weigh_name,
    weigh_page,
)

OVERLAID_PAGES_MAX: Final = 8
COLLECT_ROWS: Final = 256
VACUUM_PAGES: Final = 256
"""These two bound one step of garbage collection, which an epoch may have to wait for."""
SLACK_PAGES: Final = 1024
"""How many free pages the file retains for future writes."""
LOG_BYTES_MAX: Final = 32 << 20
"""Readers can keep SQLite's own checkpoints from rewinding its log. Above this, the writer waits for them."""


class FileChanges:
    """How one file's content changes in an epoch: blocks become holes, and then pages are written.

    Attributes:
        cut_block: This block and all after it become holes.
        cleared: Further blocks that become holes.
        blocks: The written pages of each block, by their index in it. Each has 4 KiB.
        page_count: The number of written pages.
    """

    __slots__ = ("blocks", "cleared", "cut_block", "page_count")

    def __init__(self) -> None:
        self.cut_block = END_BLOCK
        self.cleared: set[int] = set()
        self.blocks: dict[int, dict[int, bytes]] = {}
        self.page_count = 0

    def hides(self, block: int) -> bool:
        """Return whether the earlier content of a block is gone."""
        return block >= self.cut_block or block in self.cleared


class Epoch:
    """The changes between two instants. Nothing modifies it once the writer has it.

    Attributes:
        inodes: The changed inodes, with None for those that are gone. It has every inode in `files`.
        names: The changed names of each directory, with None for those that are gone.
        weight_bytes: About how much memory it takes.
        head: The version that this epoch completes, without its digest, or None if it only frees memory.
    """

    def __init__(self) -> None:
        self.inodes: dict[int, InodeRecord | None] = {}
        self.names: dict[int, dict[bytes, DirectoryEntry | None]] = {}
        self.files: dict[int, FileChanges] = {}
        self.weight_bytes = 0
        self.head: StoreHead | None = None


class StoreWriter:
    """Methods block, and raise `sqlite3.Error` and `OSError`, after which the writer must not be used."""

    def __init__(self, path: str) -> None:
        """Open or create the store at `path`, and return it to its newest committed version."""
        self._path = path
        self._connection = connect(path)
        self._execute = self._connection.execute
        if not self._execute("SELECT count(*) FROM sqlite_master").fetchall()[0][0]:
            self._connection.executescript(SCHEMA)
        if (found := self._execute("PRAGMA user_version").fetchall()[0][0]) != STORE_VERSION:
            raise OSError(f"the store has the format {found}, and this version reads only {STORE_VERSION}")
        self._reader = StoreReader(self._connection)
        self.head = self._reader.read_head()
        self._open = self.head.version + 1
        self._digest = self.head.digest
        self._collected: dict[int, int] = {}
        """Maps each retained version to the version up to which the garbage after it has been collected."""
        self._execute("BEGIN IMMEDIATE")
        for table in TABLE_KEYS:
            self._execute(f"DELETE FROM {table} WHERE born = ?", (self._open,))
            self._execute(f"UPDATE {table} SET died = NULL WHERE died = ?", (self._open,))
        self._execute("COMMIT")

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def list_deleted_inodes(self) -> list[int]:
        """Return the inodes without a name, which were still in use at the newest version."""
        query = "SELECT inode FROM inodes INDEXED BY deleted_inodes WHERE is_deleted AND died IS NULL"
        return [number for (number,) in self._execute(query)]

    def store(self, epoch: Epoch) -> None:
        """Add an epoch to the open version, and commit that if the epoch has a head."""
        self._execute("BEGIN IMMEDIATE")
        for number, record in epoch.inodes.items():
            self._put_inode(number, record, epoch.files.get(number))
        for parent, names in epoch.names.items():
            for name, entry in names.items():
                self._put_name(parent, name, entry)
        if epoch.head is not None:
            assert epoch.head.version == self._open
            self.head = epoch.head._replace(digest=self._digest % SUM_MODULUS)
            self._execute("REPLACE INTO head (rowid, value) VALUES (1, ?)", (encode_checked((*self.head,)),))
            self._open += 1
        self._commit()

    def _commit(self) -> None:
        self._execute("COMMIT")
        if os.stat(f"{self._path}-wal").st_size > LOG_BYTES_MAX:  # noqa: PTH116
            self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def _end_rows(self, table: str, condition: str, *values: object) -> None:
        self._execute(f"DELETE FROM {table} WHERE {condition} AND +born = ?1", (self._open, *values))
        self._execute(
            f"UPDATE {table} SET died = ?1 WHERE {condition} AND +died IS NULL", (self._open, *values)
        )

    def _end_slots(self, number: int, first: int, end: int) -> None:
        self._end_rows("pages", "inode = ?2 AND slot >= ?3 AND slot < ?4", number, first, end)

    def _put_name(self, parent: int, name: bytes, entry: DirectoryEntry | None) -> None:
        if (old := self._reader.find_name(parent, name)) == entry:
            return
        self._digest += weigh_name(parent, name, entry) - weigh_name(parent, name, old)
        if old:
            self._end_rows("names", "parent = ?2 AND name = ?3", parent, name)
        if entry:
            self._execute(
                "INSERT INTO names VALUES (?, ?, ?, NULL, ?, ?, ?)", (parent, name, self._open, *entry)
            )

    def _put_inode(self, number: int, record: InodeRecord | None, changes: FileChanges | None) -> None:
        page_sum = 0
        if old := self._reader.find_inode(number):
            page_sum = int.from_bytes(old.page_sum)
            self._digest -= weigh_inode(number, old.shared)
            self._end_rows("inodes", "inode = ?2", number)
            if record is None or (changes and not changes.cut_block):
                page_sum = 0
                self._end_slots(number, 0, END_BLOCK * SLOTS)
            elif changes:
                page_sum -= self._make_holes(number, changes)
        if record is None:
            return
        for block, pages in sorted(changes.blocks.items()) if changes else ():
            before = self._reader.read_hashes(number, block) if old else BlockHashes({}, set())
            page_sum += self._put_pages(number, block, pages, before)
        encoded_sum = (page_sum % SUM_MODULUS).to_bytes(HASH_BYTES)
        shared = record.shared
        if shared is not None and record.held is not None:
            held = self._reader.find_inode(number, self.head.version)
            assert held is not None
            assert held.shared is not None
            shared += held.shared[-HASH_BYTES:]
        elif shared is not None:
            shared += encoded_sum
        self._digest += weigh_inode(number, shared)
        values = (number, self._open, record.value, shared, record.held, record.is_deleted, encoded_sum)
        self._execute("INSERT INTO inodes VALUES (?, ?, NULL, ?, ?, ?, ?, ?)", values)

    def _make_holes(self, number: int, changes: FileChanges) -> int:
        """Remove the blocks that become holes, and return the sum over their pages."""
        removed = 0
        cut = self._reader.iterate_blocks(number, changes.cut_block) if changes.cut_block < END_BLOCK else ()
        for blocks in changes.cleared, cut:
            for block in blocks:
                hashes = self._reader.read_hashes(number, block).hashes
                removed += sum(weigh_page(block * BLOCK_PAGES + at, value) for at, value in hashes.items())
                self._end_slots(number, block * SLOTS, (block + 1) * SLOTS)
        return removed

    def _put_pages(self, number: int, block: int, pages: dict[int, bytes], before: BlockHashes) -> int:
        """Write pages of one block, and return by how much the file's sum changes."""
        first = block * BLOCK_PAGES
        hashes = {index: hash_bytes(page) for index, page in pages.items()}
        changed = [index for index, value in hashes.items() if value != before.hashes.get(index)]
        difference = sum(weigh_page(first + index, hashes[index]) for index in changed)
        difference -= sum(weigh_page(first + at, before.hashes[at]) for at in changed if at in before.hashes)
        if not changed:
            return 0
        whole: Sequence[Buffer] = ()
        count = max(*hashes, *before.hashes, 0) + 1
        if len(pages) == count and len(changed) > count // 2 > 0:
            whole = [pages[index] for index in range(count)]
        elif len(before.overlaid.union(changed)) >= OVERLAID_PAGES_MAX:
            with contextlib.suppress(CorruptRowError):  # The corrupt page stays until it is repaired.
                stored = self._reader.read_pages(number, first, first + count)
                whole = [pages.get(index, page) for index, page in enumerate(stored)]
        insert = "INSERT INTO pages VALUES (?, ?, ?, NULL, ?, ?)"
        if whole:
            merged = before.hashes | hashes
            chunk = self._put_chunk(whole, b"".join(merged.get(index, ZERO_HASH) for index in range(count)))
            if before.hashes:
                self._end_slots(number, block * SLOTS, (block + 1) * SLOTS)
            self._execute(insert, (number, block * SLOTS, self._open, *chunk))
            return difference
        for index in changed:
            slot = block * SLOTS + 1 + index
            if index in before.overlaid:
                self._end_slots(number, slot, slot + 1)
            content = None if pages[index] == ZERO_PAGE else self._put_content(pages[index])
            self._execute(insert, (number, slot, self._open, hashes[index], content))
        return difference

    def _put_content(self, data: bytes) -> int | None:
        return self._execute("INSERT INTO contents VALUES (NULL, ?)", (data.rstrip(b"\0"),)).lastrowid

    def _put_chunk(self, pages: Sequence[Buffer], hashes: bytes) -> tuple[bytes, int | None]:
        """Add a reference to the chunk with these pages, and return its hash and its content's ID."""
        name = hash_bytes(hashes)
        data = b"".join(pages).rstrip(b"\0")
        checksum = compute_checksum(name, data)
        if rows := self._execute("SELECT content FROM chunks WHERE hash = ?", (name,)).fetchall():
            content = rows[0][0]
            # The stored copy may have become corrupt, and a new file must not inherit that.
            update = "UPDATE chunks SET refs = refs + 1, hashes = ?, checksum = ? WHERE content = ?"
            self._execute(update, (hashes, checksum, content))
            repair = "UPDATE contents SET data = ?1 WHERE id = ?2 AND data IS NOT ?1"
            self._execute(repair, (data, content))
        else:
            content = self._put_content(data)
            self._execute("INSERT INTO chunks VALUES (?, ?, ?, ?, 1)", (content, name, hashes, checksum))
        return name, content

    # --- garbage ---

    def collect_garbage(self, snapshots: Sequence[int], oldest: int) -> bool:
        """Do one short step of freeing rows and disk space, and return whether more is left.

        Args:
            snapshots: Versions to retain.
            oldest: This version and all later ones are retained too.
        """
        oldest = min(oldest, self.head.version)
        held = self._execute("SELECT DISTINCT held FROM inodes INDEXED BY held_inodes WHERE held IS NOT NULL")
        wanted = {0, oldest, *snapshots, *(version for (version,) in held)}
        retained = sorted(version for version in wanted if version <= oldest)
        self._collected = {version: self._collected.get(version, version) for version in retained}
        self._execute("BEGIN IMMEDIATE")
        has_more = any(self._collect_between(low, high) for low, high in pairwise(retained))
        if not has_more:
            excess = self._execute("PRAGMA freelist_count").fetchall()[0][0] - SLACK_PAGES
            has_more = excess > 0
            for _ in range(min(excess, VACUUM_PAGES)):
                self._execute("PRAGMA incremental_vacuum(1)")  # Python runs only one step of this statement.
        self._commit()
        if not has_more:
            needed_pages = self._execute("PRAGMA page_count").fetchall()[0][0] + SLACK_PAGES
            if os.stat(self._path).st_size > needed_pages * PAGE_BYTES:  # noqa: PTH116
                self.trim_files()
        return has_more

    def _collect_between(self, low: int, high: int) -> bool:
        """Delete some rows that only versions between two retained ones see. Return whether it found any."""
        if self._collected[low] >= high:
            return False
        deleted = 0
        for table, key in TABLE_KEYS.items():
            garbage = (
                f"SELECT {key} FROM {table} INDEXED BY {table}_died "
                f"WHERE died > ? AND died <= ? AND born > ? LIMIT {COLLECT_ROWS}"
            )
            rows = self._execute(garbage, (self._collected[low], high, low)).fetchall()
            self._connection.executemany(
                f"DELETE FROM {table} WHERE ({key}) = (?{', ?' * key.count(',')})", rows
            )
            deleted += len(rows)
        if not deleted:
            self._collected[low] = high
        return bool(deleted)

    def release_memory(self) -> None:
        """Empty SQLite's cache."""
        self._execute("PRAGMA shrink_memory")

    def trim_files(self) -> None:
        """Copy SQLite's log into the store and empty it. Only that makes the store's file shorter."""
        self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
