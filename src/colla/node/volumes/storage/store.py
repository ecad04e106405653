"""The on-disk store of one volume replica: a multi-version (MVCC) file tree in a SQLite database.

Nothing is overwritten. Each entry and each page is a row with the version that created it (`born`) and
possibly the version that replaced it (`died`), so versions share unchanged pages and a state is identified by
a number. The replication log is the newest versions, and a snapshot is a retained one. Changes of any size
accumulate in the *open* version, which stays invisible until one small write commits it. Rows that no
retained version can see are garbage collected. File names, links, modes and owners are only database values
here.

The `owner` of an entry's row is its path, and that of a page's row is the `number` of its file. The entry
holds the sum of the hashes of those rows, and the digest is the sum of the hashes of the entries. A rename
therefore rewrites only entries, and the digest does not depend on the numbers, which are local.

A 64 KiB block that is written whole is one row that names a shared chunk (see `chunks.py`). When part of it
changes later, it is split into one row per page, so a database keeps its small deltas. The form is each
node's own choice, because the digest depends only on the pages.

All methods block and must be called from one thread, except `sync`.

Invariants:
- Every committed version is a valid tree: parents are directories, and pages lie within their files.
- No metadata are stored that could not be decoded again, because that would lose all versions.
- In any version, no two entries have the same number.
- All-zero pages have no row of their own.
- In any version, a block has either one chunk row, under the number of its first page, or page rows.
- Every read verifies a page against its hash, and every full listing verifies the rows against the
  version's digest.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import shutil
import sqlite3
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, pairwise
from pathlib import Path
from types import NoneType
from typing import Any, TypeGuard, TypeVar

import msgspec
from msgspec.structs import replace

from colla.capture.protocol import (
    BLOCK_BYTES,
    DENSE_BYTES,
    DIRECTORY,
    ENTRIES_MAX,
    FILE,
    HASH_BYTES,
    INVENTORY_BYTES_MAX,
    PAGE_BYTES,
    PATH_BYTES_MAX,
    CapturedChange,
    FileChange,
    FileCopy,
    FileEntry,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    PathRename,
    VolumeInventory,
    combine_page_hashes,
    count_blocks,
    find_differing_blocks,
    hash_page,
    hash_zeros,
    locate_hash,
    measure_listed_bytes,
)
from colla.model.errors import DECODE_ERRORS, CollaError, disk_full_error
from colla.model.formats import check_format_version
from colla.model.volume import NO_POSITION, VolumePosition
from colla.node.storage.durable_files import translate_disk_errors
from colla.node.volumes.storage import chunks
from colla.node.volumes.storage.chunks import CHUNK_ROW_BYTES, ChunkTable, VolumeChunk
from colla.node.volumes.storage.tree_diff import EntryRow, EntryUpdate, diff_trees
from colla.platforms.files import open_descriptor, sync_directory, sync_file

STORE_VERSION = 5
"""The format version of `store.db`, stored as SQLite's `user_version`. SQLite reports 0 if it is unset."""
BATCH_ROWS = 2048
"""Long operations work in batches of this many rows, so that writes can run in between."""
SORTED_MAX = 16384
"""If more pages than this have changed, their files are scanned instead of sorting them in memory."""
CORRUPT_PAGES_MAX = 4096
RESERVE_BYTES = 32 << 20
"""Disk space that is left free so that the node can still persist its promises."""
SLACK_PAGES = 1024
"""How many free pages the file retains for future writes."""
BLOCK_PAGES = BLOCK_BYTES // PAGE_BYTES
DIGEST_BYTES = 16
ENTRY_PAGE = -1
"""The page number of the row that holds a file's metadata. The value of a real page's row is its hash."""
ZERO_PAGE_HASH = hash_page(b"")
STAGED_S = 86400
"""How long a staged chunk is kept if no version comes to need it."""
COPY_CHECK_ROWS = 64
"""After how many rows of one copied file the free space is checked."""
RENAMED_ENTRIES_MAX = 2 * ENTRIES_MAX
"""How many entries one call of `write` may move. A short message can rename a large directory."""
NO_FILE = 0
"""A number that no entry has."""

_HEAD_RECORD, _HISTORY_RECORD, _CLOCK_RECORD = range(3)
"""The rows of the table `metadata`. They are separate, so that a commit rewrites no snapshot list."""
_PRAGMAS = """
PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF;
PRAGMA cell_size_check = ON; PRAGMA journal_size_limit = 8388608; PRAGMA temp_store = MEMORY;
PRAGMA fullfsync = ON;
"""
# `owner` also holds paths. With another type than `number`, SQLite would scan the table to join the two.
_SCHEMA = f"""
PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; BEGIN;
CREATE TABLE items (owner INT, page INT, born INT, died INT, value BLOB, content INT, number INT, PRIMARY KEY (owner, page, born)) WITHOUT ROWID;
CREATE INDEX numbers ON items (number) WHERE number IS NOT NULL;
CREATE INDEX births ON items (born);
CREATE INDEX deaths ON items (died) WHERE died IS NOT NULL;
CREATE INDEX beginnings ON items (value) WHERE NOT page;  -- With `page = 0` each query for a page is planned anew.
CREATE TABLE contents (id INTEGER PRIMARY KEY, data BLOB);
CREATE TRIGGER freeing AFTER DELETE ON items BEGIN DELETE FROM contents WHERE id = old.content; END;
CREATE TABLE metadata (id INTEGER PRIMARY KEY, value BLOB, hash BLOB);
{chunks.SCHEMA}
PRAGMA user_version = {STORE_VERSION};
COMMIT;
"""  # noqa: E501 (SQLite stores this text)
_VISIBLE = "born <= ?1 AND (died IS NULL OR died > ?1)"
# The rows that only the newer version ?1 has, and those that only the older version ?2 has.
_ADDED = "items INDEXED BY births WHERE born > ?2 AND born <= ?1 AND (died IS NULL OR died > ?1)"
_REMOVED = "items INDEXED BY deaths WHERE died > ?2 AND died <= ?1 AND +born <= ?2"
_OF_PATH = "owner IN (SELECT number FROM items WHERE owner = ?)"
"""Matches the pages of the files that have a path in any version."""
_IN_RANGE = "owner >= ?2 AND owner < ?3"
_FIRST_PATH = b""
"""SQLite sorts this after all numbers and before all paths."""
_ROW_BYTES = "40 + 3 * length(owner) + length(value)"
_CONTENT_BYTES = "(SELECT length(data) + min(length(data) / 8, 512) FROM contents WHERE id = content)"
"""The sizes of a row with its indexes, and of a page or chunk, with about what SQLite adds to them."""
_OLD = "items INDEXED BY deaths WHERE died <= ?"
_OLD_ROWS_QUERY = (
    f"SELECT born, died, total({_ROW_BYTES}) + total({_CONTENT_BYTES}) FROM {_OLD} GROUP BY 2, 1"
)
_OLD_CHUNKS_QUERY = f"""
SELECT lifetimes, total(length(page_hashes) + {_CONTENT_BYTES})
FROM (
    SELECT substr(value, 1, {HASH_BYTES}) AS name, count(*) AS uses,
        group_concat(DISTINCT born || ' ' || died) AS lifetimes
    FROM {_OLD} AND page >= 0 AND length(value) = {CHUNK_ROW_BYTES} GROUP BY name
) CROSS JOIN chunks ON hash = name AND refs = uses GROUP BY lifetimes
"""

OldContent = Mapping[frozenset[int], int]
"""Maps sets of version numbers to the bytes that exactly those versions have, and the head does not."""


class VolumeTotals(msgspec.Struct, frozen=True, array_like=True):
    """The size, entry count and digest of one version of a volume.

    Attributes:
        digest: An order-independent hash of the contents, so equal contents have equal digests regardless of
            their history.
        size_bytes: The length of all files. Beyond a file's `DENSE_BYTES`, all-zero pages do not count.
        entries: The number of files, directories and links.
        listed_bytes: The size of a listing of all paths and block hashes, which is limited.
    """

    digest: bytes = bytes(DIGEST_BYTES)
    size_bytes: int = 0
    entries: int = 0
    listed_bytes: int = 0


class VolumeVersion(msgspec.Struct, frozen=True, array_like=True):
    """One state of a volume's files in this node's store, which keeps several states at once.

    Attributes:
        number: A counter that is local to this store. Version 0 is the empty tree.
        position: The identity of the state on all nodes: the term of the primary that wrote it, and the
            sequence number of its last batch of writes.
        totals: Its size, entry count and content hash.
        written_ms: When it was stored here (Unix time in milliseconds).
    """

    number: int = 0
    position: VolumePosition = NO_POSITION
    totals: VolumeTotals = VolumeTotals()
    written_ms: int = 0


EMPTY_VERSION = VolumeVersion()


class StoreMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The root record of a volume's multi-version store.

    Attributes:
        head: The newest version.
        uncommitted: The totals of `head` plus the pending changes, or None if there are no such changes.
    """

    head: VolumeVersion = EMPTY_VERSION
    uncommitted: VolumeTotals | None = None


RecordT = TypeVar("RecordT", bound=msgspec.Struct | float)


class PageSpan(msgspec.Struct, frozen=True, array_like=True):
    """A range of a file's 4 KiB pages that is to be transferred, without the data itself.

    Attributes:
        path: The file's path in the volume.
        first: The number of the first page.
        size_bytes: The length of the range.
        delta_base: The path of a file in the receiver's copy that probably has similar data at the same
            offset, for delta compression. Empty if there is none.
        lead_pages: How many pages of `delta_base` before that offset are also used for the compression.
    """

    path: bytes
    first: int
    size_bytes: int
    delta_base: bytes = b""
    lead_pages: int = 0


class ChunkWrite(msgspec.Struct, frozen=True, array_like=True):
    """A change that sets one whole 64 KiB block of a file to the content of a chunk, without the data itself.

    Attributes:
        path: The file's path in the volume.
        first: The number of the block's first 4 KiB page.
        chunk: The chunk's hash.
    """

    path: bytes
    first: int
    chunk: bytes


PlannedChange = FileEntry | PathDeletion | PageSpan
RenameT = TypeVar("RenameT", bound=PathRename)
"""Lets a function's result have renames only if its argument can have them."""
PageKey = tuple[bytes, int, bytes]
"""A page's file path, page number and hash."""


class CorruptPageError(CollaError):
    """A stored page of a volume does not match its hash."""

    def __init__(self, page: PageKey) -> None:
        super().__init__(
            "volume_corrupt",
            f"A page of {page[0].decode(errors='replace')[-200:]!r} is corrupt on this disk, and no online "
            "volume replica has an intact copy.",
            "Start the other nodes that store the volume, or restore a snapshot with `colla "
            "restore SERVICE@WHEN`.",
        )
        self.page = page


class CorruptStoreError(CollaError):
    """The structure of a volume's store file is corrupt, so its versions can no longer be read."""

    def __init__(self, reason: object) -> None:
        super().__init__(
            "volume_corrupt",
            f"The volume replica on this node is corrupt ({reason}).",
            "Check this node's disk.",
        )


class NoRoomError(CollaError):
    """This node has refused a write that needs at least `needed_bytes` on disk. Nothing has failed."""

    def __init__(self, needed_bytes: int = 0, *, is_disk_short: bool = False) -> None:
        if is_disk_short:
            super().__init__("disk_full", disk_full_error().message, disk_full_error().hint)
        else:
            hint = "The node's owner can raise the limit with `colla node contribute --disk +SIZE`."
            super().__init__("disk_full", "The disk space that this node contributes is used up.", hint)
        self.needed_bytes = needed_bytes
        self.is_disk_short = is_disk_short


class VolumeStore:
    """The SQLite file that holds this node's copy of a volume, as several numbered versions of its file tree.

    Writes accumulate in an uncommitted version until `commit` is called. Methods block and raise raw SQLite
    and OS errors, so call them inside `translate_store_errors`.

    Attributes:
        clock_s: The volume's clock when its history was last stored.
        renamed_entries: How many entries the last call of `write` has moved.
        used_bytes: The disk space of the content.
        overhead_bytes: The further space that `shrink` can free.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file at `path` and sync its contents to disk."""
        self.path = path
        self.corrupt_pages: dict[PageKey, None] = {}
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:
            self._db = stack.enter_context(contextlib.closing(sqlite3.connect(path, isolation_level=None)))
            self._db.executescript(_PRAGMAS)
            if not self._query_value("SELECT count(*) FROM sqlite_master"):
                self._db.executescript(_SCHEMA)
            check_format_version(path, self._query_value("PRAGMA user_version"), STORE_VERSION)
            self.chunks = ChunkTable(self._db)
            self._load_metadata()
            self.clock_s = self._load_record(_CLOCK_RECORD, 0.0)
            self._wal_fd = open_descriptor(f"{path}-wal", os.O_RDWR)
            stack.callback(os.close, self._wal_fd)
            self.sync()
            for directory in path.parents[:3]:
                sync_directory(directory)
            self._measure_files()
            self._closing = stack.pop_all()

    def _load_metadata(self) -> None:
        self.metadata = self._load_record(_HEAD_RECORD, StoreMetadata())
        self._collected: dict[int, int] = {}
        """Maps each retained version to the version up to which the garbage after it has been collected."""
        self._sum = self._size = self._entries = self._listed = 0
        self._changed = False
        self._page_sum = 0
        """The sum of the hashes of the pages of the file that is being written."""
        self.renamed_entries = 0
        self._staged_since_count = 0

    def _load_record(self, record: int, default: RecordT) -> RecordT:
        query = "SELECT CAST(value AS BLOB), hash FROM metadata WHERE id = ?"
        if (row := self._db.execute(query, (record,)).fetchone()) is None:
            return default
        if hashlib.sha256(row[0] or b"").digest() != row[1]:
            raise CorruptStoreError("its metadata does not match its checksum")
        return msgspec.msgpack.decode(row[0], type=type(default))

    def _save_record(self, record: int, content: RecordT) -> None:
        value = msgspec.msgpack.encode(content)
        # Peers supply some of the values, and msgspec checks their limits only when it decodes them.
        try:
            msgspec.msgpack.decode(value, type=type(content))
        except msgspec.ValidationError as error:
            text = f"The volume replica refused a value with which it could not be opened again ({error})."
            hint = "Run `colla snapshot ls` to find a state to restore."
            raise CollaError("bad_volume_data", text, hint) from error
        self._db.execute(
            "REPLACE INTO metadata VALUES (?, ?, ?)", (record, value, hashlib.sha256(value).digest())
        )

    def close(self) -> None:
        """Close the database file."""
        self._closing.close()

    def sync(self) -> None:
        """Flush the database's write-ahead log to disk, which makes all completed transactions durable.

        Unlike the other methods, this may be called from any thread, so that writes can continue meanwhile.
        """
        sync_file(self._wal_fd, data_only=True)

    @property
    def open_version(self) -> VolumeVersion:
        """The version being written: the newest committed version plus the uncommitted changes."""
        return VolumeVersion(
            self.metadata.head.number + 1, NO_POSITION, self.metadata.uncommitted or self.metadata.head.totals
        )

    def _query_value(self, query: str, *values: object) -> Any:
        row = self._db.execute(query, values).fetchone()
        return row[0] if row else None

    def _used_bytes(self) -> int:
        return (
            int(self._query_value("PRAGMA page_count") - self._query_value("PRAGMA freelist_count"))
            * PAGE_BYTES
        )

    def _measure_files(self) -> None:
        free_pages = int(self._query_value("PRAGMA freelist_count"))
        self.used_bytes = (int(self._query_value("PRAGMA page_count")) - free_pages) * PAGE_BYTES
        self.overhead_bytes = free_pages * PAGE_BYTES + os.fstat(self._wal_fd).st_size

    # -- writing --------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Make all writes inside the context atomic. A nested call joins the outer transaction."""
        if self._db.in_transaction:
            yield
            return
        before = self.metadata
        self._db.execute("BEGIN")
        try:
            yield
            if self.metadata != before:
                self._save_record(_HEAD_RECORD, self.metadata)
            self._db.execute("COMMIT")
        except BaseException:
            self.metadata = before
            self._db.rollback()
            raise
        self._measure_files()

    def write(
        self,
        changes: Iterable[CapturedChange | ChunkWrite],
        capacity_bytes: int,
        supplied: Sequence[VolumeChunk] = (),
    ) -> None:
        """Apply file changes to the volume's uncommitted version. They become current with `commit`.

        Either all of `changes` are applied or none.

        Args:
            supplied: The chunks that `changes` name and that are not stored yet.

        Raises:
            MalformedMessageError: A change does not fit the tree, for example because its parent directory is
                missing, or the volume has too many files.
            NoRoomError: The database would outgrow `capacity_bytes`, or the disk is nearly full.
        """
        totals = self.open_version.totals
        self._changed = False
        self._sum = int.from_bytes(totals.digest)
        self._size = totals.size_bytes
        self._entries = totals.entries
        self._listed = totals.listed_bytes
        self.renamed_entries = 0
        adds = False
        with self.transaction():
            for chunk in supplied:
                self._put_chunk(chunk)
            for change in changes:
                if isinstance(change, PathDeletion):
                    self._remove(change.path)
                    continue
                adds = True
                if isinstance(change, FileEntry):
                    self._write_entry(change)
                elif isinstance(change, PathRename):
                    self._rename(change)
                else:
                    self._write_content(change, capacity_bytes)
            self._check_listing()
            if adds and self._used_bytes() > self.used_bytes:
                self._check_capacity(capacity_bytes)
            if self._changed:
                uncommitted = VolumeTotals(_digest(self._sum), self._size, self._entries, self._listed)
                self.metadata = replace(self.metadata, uncommitted=uncommitted)

    def stage(self, staged: Sequence[VolumeChunk], capacity_bytes: int, staged_bytes_max: int) -> None:
        """Store chunks that no version needs yet, for a day. This changes no version.

        Args:
            staged_bytes_max: The limit on all chunks without a reference. The oldest ones make room.

        Raises:
            NoRoomError: The database would outgrow `capacity_bytes`, or the disk is nearly full.
        """
        with self.transaction():
            for chunk in staged:
                self._put_chunk(chunk, int(time.time()) + STAGED_S)
            # Counting takes time in proportion to the staged chunks, so it is done once per step of growth.
            self._staged_since_count += len(staged) * BLOCK_BYTES
            if self._staged_since_count > staged_bytes_max // 64:
                self._staged_since_count = 0
                excess = (self.chunks.measure_unreferenced_bytes() - staged_bytes_max) // BLOCK_BYTES
                self.chunks.delete_unreferenced(math.inf, max(0, excess))
            self._check_capacity(capacity_bytes)

    def _check_listing(self) -> None:
        if self._entries > ENTRIES_MAX or self._listed > INVENTORY_BYTES_MAX:
            raise MalformedMessageError("the volume has too many files")

    def _check_capacity(self, capacity_bytes: int) -> None:
        used_bytes = self._used_bytes()
        if used_bytes > capacity_bytes:
            raise NoRoomError(used_bytes - self.used_bytes)
        if shutil.disk_usage(self.path).free < RESERVE_BYTES:
            raise NoRoomError(used_bytes - self.used_bytes, is_disk_short=True)

    def commit(self, position: VolumePosition) -> VolumeVersion:
        """Turn the changes made by `write` into the volume's newest version, and return that version.

        `position` labels it with the primary's term and a sequence number. If there are no changes, the
        current version only gets this label. The commit is local, and is durable only after `sync`.
        """
        head = replace(self.metadata.head, position=position)
        if self.metadata.uncommitted is not None:
            head = VolumeVersion(
                head.number + 1, position, self.metadata.uncommitted, int(time.time() * 1000)
            )
        with self.transaction():
            self.metadata = replace(self.metadata, head=head, uncommitted=None)
        return head

    def discard(self) -> None:
        """Discard all uncommitted changes."""
        if self.metadata.uncommitted is not None:
            with self.transaction():
                self._db.execute("DELETE FROM items WHERE born = ?", (self.open_version.number,))
                self._db.execute("UPDATE items SET died = NULL WHERE died = ?", (self.open_version.number,))
                self.chunks.delete_unreferenced(0)
                self.metadata = replace(self.metadata, uncommitted=None)

    def clear(self) -> VolumeVersion:
        """Discard uncommitted changes, make an empty file tree the volume's newest version, and return it.

        Older versions stay readable.
        """
        with self.transaction():
            self.discard()
            self._db.execute("UPDATE items SET died = ? WHERE died IS NULL", (self.open_version.number,))
            self.metadata = replace(self.metadata, head=VolumeVersion(self.open_version.number))
        return self.metadata.head

    def load_history(self, default: RecordT) -> RecordT:
        """Return what `set_history` has stored, with the type of `default`, or else `default` itself."""
        return self._load_record(_HISTORY_RECORD, default)

    def set_history(self, record: msgspec.Struct | None, clock_s: float) -> None:
        """Store the volume's clock, and its list of snapshots unless `record` is None."""
        with self.transaction():
            if record is not None:
                self._save_record(_HISTORY_RECORD, record)
            self._save_record(_CLOCK_RECORD, clock_s)
        self.clock_s = clock_s

    def measure_old_content(self, numbers: Collection[int]) -> OldContent:
        """Estimate the disk space of what the head lacks, by the versions among `numbers` that have it.

        This takes time in proportion to the rows that the head lacks.
        """
        ordered = sorted(numbers)
        sizes: Counter[frozenset[int]] = Counter()

        def list_holders(born: int, died: int) -> list[int]:
            return ordered[bisect_left(ordered, born) : bisect_left(ordered, died)]

        head = (self.metadata.head.number,)
        for born, died, size_bytes in self._db.execute(_OLD_ROWS_QUERY, head):
            sizes[frozenset(list_holders(born, died))] += int(size_bytes)
        for lifetimes, size_bytes in self._db.execute(_OLD_CHUNKS_QUERY, head):
            holders = (list_holders(*map(int, lifetime.split())) for lifetime in lifetimes.split(","))
            sizes[frozenset(chain.from_iterable(holders))] += int(size_bytes)
        return sizes

    def _write_entry(self, entry: FileEntry) -> None:
        path = entry.path
        row = self._get_entry_row(self.metadata.head.number + 1, path)
        fields = (entry.kind, entry.mode, entry.uid, entry.gid, entry.mtime_ns, entry.size, entry.target)
        if row is not None and (old := _decode_entry(path, row.value)).kind == entry.kind:
            number = row.number
            self._page_sum = _get_page_sum(row.value)
            if entry.size != old.size:
                self._resize(number, old, entry.size)
        else:
            if row is None:
                self._check_parent(path)
            else:
                self._remove(path)
            highest = self._query_value("SELECT max(number) FROM items WHERE number IS NOT NULL")
            number = (highest or NO_FILE) + 1
            self._page_sum = 0
        self._put(path, ENTRY_PAGE, _digest(self._page_sum) + msgspec.msgpack.encode(fields), number=number)

    def _check_parent(self, path: bytes) -> None:
        if above := path.rpartition(b"/")[0]:
            parent = self.get_entry(self.metadata.head.number + 1, above)
            if parent is None or parent.kind != DIRECTORY:
                raise MalformedMessageError("an entry has no parent directory")

    def _resize(self, number: int, old: FileEntry, size: int) -> None:
        # A chunk covers its whole block, so the block whose length changes cannot remain one.
        block, within = divmod(min(size, old.size), BLOCK_BYTES)
        if within:
            self._split_chunk(number, block * BLOCK_PAGES)
        if size < old.size:
            last, rest = divmod(size, PAGE_BYTES)
            left = self.read(self.metadata.head.number + 1, old.path, last, rest)
            self._end_rows("owner = ?2 AND page >= ?3", number, last)
            self._write_page(number, last, left, hash_page(left))

    def _rename(self, rename: PathRename) -> None:
        """Give an entry and all below it new rows. Their pages are not touched."""
        version = self.metadata.head.number + 1
        if not self._get_entry_row(version, rename.source) or self._get_entry_row(version, rename.path):
            raise MalformedMessageError("the source of a rename is missing, or its target exists")
        if rename.path.startswith(rename.source + b"/"):
            raise MalformedMessageError("a directory cannot move into itself")
        self._check_parent(rename.path)
        self._changed = True
        rows = f"FROM items WHERE {_IN_RANGE} AND died IS NULL"
        for bounds in _list_subtree_ranges(rename.source):
            for old, value in self._db.execute(f"SELECT owner, value {rows}", (version, *bounds)):
                new = rename.path + old[len(rename.source) :]
                self.renamed_entries += 1
                if len(new) > PATH_BYTES_MAX or self.renamed_entries > RENAMED_ENTRIES_MAX:
                    raise MalformedMessageError("a rename makes a path too long, or moves too many entries")
                self._sum += _hash_entry_row(new, value) - _hash_entry_row(old, value)
                self._listed += len(new) - len(old)
            self._check_listing()
            self._db.execute(
                "INSERT INTO items SELECT CAST(?4 || substr(owner, ?5) AS BLOB), page, ?1, died, value, "
                f"NULL, number {rows}",
                (version, *bounds, rename.path, len(rename.source) + 1),
            )
            self._hide_rows(_IN_RANGE, *bounds)

    def _write_content(self, change: PageWrite | ChunkWrite | FileCopy, capacity_bytes: int) -> None:
        """Change the pages of a file, and then their sum in its entry."""
        row = self._get_entry_row(self.metadata.head.number + 1, change.path)
        if row is None or (entry := _decode_entry(change.path, row.value)).kind != FILE:
            raise MalformedMessageError("the content does not belong to a file")
        self._page_sum = _get_page_sum(row.value)
        if isinstance(change, ChunkWrite):
            self._write_named_chunk(row.number, entry, change)
        elif isinstance(change, FileCopy):
            self._copy_file(row.number, entry, change, capacity_bytes)
        else:
            self._write_pages(row.number, entry, change)
        self._put(
            change.path, ENTRY_PAGE, _digest(self._page_sum) + row.value[DIGEST_BYTES:], number=row.number
        )

    def _write_pages(self, number: int, entry: FileEntry, pages: PageWrite) -> None:
        end = pages.first_page * PAGE_BYTES + len(pages.data)
        if end > entry.size or (end % PAGE_BYTES and end != entry.size):
            raise MalformedMessageError("the pages do not lie within a file")
        first = pages.first_page
        at = 0
        while at < len(pages.data):
            size_bytes = (BLOCK_PAGES - first % BLOCK_PAGES) * PAGE_BYTES
            chunk = VolumeChunk.from_data(pages.data[at : at + size_bytes])
            self._write_within_block(number, entry, first, chunk)
            first = first + size_bytes // PAGE_BYTES
            at = at + size_bytes

    def _write_within_block(self, number: int, entry: FileEntry, first: int, new: VolumeChunk) -> None:
        """Write pages of one block: as a chunk if they replace all of it, and otherwise as page rows."""
        path = entry.path
        start = first - first % BLOCK_PAGES
        pages = list(enumerate(new.page_hashes, first))
        for page, value in pages if self.corrupt_pages else ():
            if (path, page, value) in self.corrupt_pages:
                self.repair_page((path, page, value), new.get_page(page - first))
        if 1 < len(pages) == _count_block_pages(entry, start):
            old = self._get_page_hashes(number, start)
            written = {page: value for page, value in pages if value != ZERO_PAGE_HASH}
            if written == old:
                return
            if written and (not written.items() & old.items() or new.hash in self.chunks):
                self._put_chunk(new)
                self._put_chunk_row(number, start, new.page_hashes)
                return
        self._split_chunk(number, start)
        for page, value in pages:
            self._write_page(number, page, new.get_page(page - first), value)

    def _write_page(self, number: int, page: int, data: bytes, value: bytes) -> None:
        self._put(number, page, None if value == ZERO_PAGE_HASH else value, data)

    def _write_named_chunk(self, number: int, entry: FileEntry, change: ChunkWrite) -> None:
        if (page_hashes := self.chunks.get_page_hashes(change.chunk)) is None:
            raise MalformedMessageError("a chunk is neither stored nor supplied")
        if change.first < 0 or change.first % BLOCK_PAGES:
            raise MalformedMessageError("a chunk does not start at a block of a file")
        if len(page_hashes) != _count_block_pages(entry, change.first):
            raise MalformedMessageError("a chunk does not fit its block")
        self._put_chunk_row(number, change.first, page_hashes)

    def _copy_file(self, number: int, entry: FileEntry, copy: FileCopy, capacity_bytes: int) -> None:
        """Give a file the rows that another one has in the newest committed version. Chunks are not read."""
        head = self.metadata.head.number
        source = self.get_entry(head, copy.source)
        if not (source and source.kind == FILE and source.size == entry.size):
            raise MalformedMessageError("a copy does not match its source")
        self._end_rows("owner = ?2 AND page >= 0", number)
        query = f"SELECT page, value, content FROM items WHERE owner = ?2 AND page >= 0 AND {_VISIBLE}"
        rows = self._db.execute(query, (head, self._get_number(head, copy.source))).fetchall()
        for count, (page, value, content) in enumerate(rows, 1):
            if not _is_chunk_row(value, page):
                data = self._query_value("SELECT CAST(data AS BLOB) FROM contents WHERE id = ?", content)
                self._put(number, page, value, data or b"")
            elif self.chunks.get_page_hashes(value[:HASH_BYTES]) is None:
                raise CorruptStoreError("a chunk is missing")
            else:
                self.chunks.add_reference(value[:HASH_BYTES])
                self._insert_chunk_row(number, page, value)
            # A short message can ask for many rows, so the check at the end of the batch would be too late.
            if count % COPY_CHECK_ROWS == 0:
                self._check_capacity(capacity_bytes)

    def _put_chunk(self, chunk: VolumeChunk, expires_s: int = 0) -> None:
        self.chunks.put(chunk, expires_s)
        for name in [name for name in self.corrupt_pages if name[2] in chunk.page_hashes]:
            self.repair_page(name, chunk.get_page(chunk.page_hashes.index(name[2])))

    def _put_chunk_row(self, number: int, start: int, page_hashes: list[bytes]) -> None:
        version = self.metadata.head.number + 1
        value = _encode_chunk_row(start, page_hashes)
        if self._row(version, number, start)[1] == value:
            return
        # The reference comes first, so that the count does not pass through zero if the old row has one too.
        self.chunks.add_reference(value[:HASH_BYTES])
        self._end_rows("owner = ?2 AND page >= ?3 AND page < ?4", number, start, start + BLOCK_PAGES)
        self._insert_chunk_row(number, start, value)

    def _insert_chunk_row(self, number: int, start: int, value: bytes) -> None:
        version = self.metadata.head.number + 1
        self._update_totals(number, start, value, 1)
        self._db.execute(
            "INSERT INTO items VALUES (?, ?, ?, NULL, ?, NULL, NULL)",
            (number, start, version, value),
        )

    def _split_chunk(self, number: int, start: int) -> None:
        """If a block is a chunk, store it as page rows. A corrupt page keeps its hash and stays evident."""
        if name := self._get_chunk_name(self.metadata.head.number + 1, number, start):
            chunk = self._get_chunk(name)
            self._put(number, start, None)
            for index, value in enumerate(chunk.page_hashes):
                self._write_page(number, start + index, chunk.get_page(index), value)

    def _get_page_hashes(self, number: int, start: int) -> dict[int, bytes]:
        """Return the hashes of a block's pages in the open version, by page number, without zero pages."""
        query = "SELECT page, value FROM items WHERE owner = ? AND page >= ? AND page < ? AND died IS NULL"
        rows = dict(self._db.execute(query, (number, start, start + BLOCK_PAGES)))
        if not _is_chunk_row(value := rows.get(start), start):
            return rows
        pages = enumerate(self.chunks.get_page_hashes(value[:HASH_BYTES]) or (), start)
        return {page: value for page, value in pages if value != ZERO_PAGE_HASH}

    def _put(
        self, owner: bytes | int, page: int, value: bytes | None, data: bytes = b"", number: int | None = None
    ) -> None:
        version = self.metadata.head.number + 1
        execute = self._db.execute
        born, old = self._row(version, owner, page)
        if old == value:
            return
        if old is not None:
            self._update_totals(owner, page, old, -1)
            ending = "DELETE FROM items" if born == version else "UPDATE items SET died = ?1"
            execute(f"{ending} WHERE owner = ?2 AND page = ?3 AND born = ?4", (version, owner, page, born))
        if value is not None:
            self._update_totals(owner, page, value, 1)
            content = execute("INSERT INTO contents VALUES (NULL, ?)", (data,)).lastrowid if data else None
            execute(
                "INSERT INTO items VALUES (?, ?, ?, NULL, ?, ?, ?)",
                (owner, page, version, value, content, number),
            )

    def _remove(self, path: bytes) -> None:
        pages = f"owner IN (SELECT number FROM items WHERE {_IN_RANGE} AND died IS NULL)"
        for bounds in _list_subtree_ranges(path):
            self._end_rows(pages, *bounds)
            self._end_rows(_IN_RANGE, *bounds)

    def _end_rows(self, where: str, *values: object) -> None:
        """Remove the matching rows from the open version and its totals. `values` begin at `?2`."""
        query = f"SELECT owner, page, value FROM items WHERE {where} AND died IS NULL"
        found = False
        for owner, page, value in self._db.execute(query, (None, *values)):
            found = True
            self._update_totals(owner, page, value, -1)
        if found:
            self._hide_rows(where, *values)

    def _hide_rows(self, where: str, *values: object) -> None:
        values = (self.metadata.head.number + 1, *values)
        # The unary plus stops SQLite from scanning all rows of the open version through an index.
        self._db.execute(f"DELETE FROM items WHERE {where} AND +born = ?1", values)
        self._db.execute(f"UPDATE items SET died = ?1 WHERE {where} AND died IS NULL", values)

    def _update_totals(self, owner: bytes | int, page: int, value: bytes, sign: int) -> None:
        self._changed = True
        if isinstance(owner, bytes):
            entry = _decode_entry(owner, value)
            self._sum += sign * _hash_entry_row(owner, value)
            # Later pages count in full, so the unused end of the last one is subtracted here.
            dense_bytes = DENSE_BYTES - -entry.size % PAGE_BYTES if entry.size > DENSE_BYTES else entry.size
            self._size += sign * dense_bytes
            self._entries += sign
            self._listed += sign * measure_listed_bytes(entry)
            return
        self._page_sum += sign * _hash_page_row(page, value)
        if page * PAGE_BYTES >= DENSE_BYTES:
            hashes = (
                self.chunks.get_page_hashes(value[:HASH_BYTES]) if _is_chunk_row(value, page) else [value]
            )
            self._size += sign * PAGE_BYTES * sum(page_hash != ZERO_PAGE_HASH for page_hash in hashes or ())

    def collect_garbage(self, wanted: Collection[int], *, including_staged: bool = False) -> bool:
        """Do one step of freeing the disk space of old versions, and return whether to call this again.

        A step deletes data that only unneeded versions contain, or shrinks the file. These versions are kept:
        those whose numbers are in `wanted`, and all that are newer than the newest of them. Staged chunks are
        kept until they expire, unless `including_staged` is set.
        """
        retained = sorted({0, *wanted})
        self._collected = {low: self._collected.get(low, low + 1) for low in retained}
        for low, high in pairwise(retained):
            if self._collected[low] < high:
                rows = self._db.execute(
                    "SELECT owner, page, born FROM items INDEXED BY deaths WHERE died > ? AND died <= ? AND "
                    "born > ? LIMIT ?",
                    (self._collected[low], high, low, BATCH_ROWS),
                ).fetchall()
                with self.transaction():
                    self._db.executemany("DELETE FROM items WHERE owner = ? AND page = ? AND born = ?", rows)
                if len(rows) == BATCH_ROWS:
                    return True
                self._collected[low] = high
        with self.transaction():
            if self.chunks.delete_unreferenced(math.inf if including_staged else time.time()):
                return True
        if self._query_value("PRAGMA freelist_count") < 2 * SLACK_PAGES:
            return False
        self._db.executescript(f"PRAGMA incremental_vacuum({SLACK_PAGES}); PRAGMA wal_checkpoint")
        self._measure_files()
        return True

    def shrink(self) -> None:
        """Return the free pages and the write-ahead log to the file system."""
        # Pages move through the log, so small steps need little space themselves.
        for _ in range(0, self._query_value("PRAGMA freelist_count"), SLACK_PAGES):
            self._db.executescript(f"PRAGMA wal_checkpoint; PRAGMA incremental_vacuum({SLACK_PAGES})")
        self._db.executescript("PRAGMA wal_checkpoint(TRUNCATE)")
        self._measure_files()

    # -- reading --------------------------------------------------------------------------------------------

    def _row(self, version: int, owner: bytes | int, page: int) -> tuple[int, bytes | None]:
        row = self._db.execute(
            "SELECT born, died, value FROM items WHERE owner = ? AND page = ? AND born <= ? ORDER BY born "
            "DESC LIMIT 1",
            (owner, page, version),
        ).fetchone()
        return (row[0], row[2]) if row and (row[1] is None or row[1] > version) else (0, None)

    def _get_entry_row(self, version: int, path: bytes) -> EntryRow | None:
        row = self._db.execute(
            "SELECT died, number, value FROM items WHERE owner = ? AND page = ? AND born <= ? ORDER BY born "
            "DESC LIMIT 1",
            (path, ENTRY_PAGE, version),
        ).fetchone()
        return EntryRow(row[1], row[2]) if row and (row[0] is None or row[0] > version) else None

    def _get_number(self, version: int, path: bytes) -> int:
        row = self._get_entry_row(version, path)
        return row.number if row else NO_FILE

    def get_entry(self, version: int, path: bytes) -> FileEntry | None:
        """Return the metadata of the file, directory or link at `path` in `version`, or None if absent."""
        value = self._row(version, path, ENTRY_PAGE)[1]
        return None if value is None else _decode_entry(path, value)

    def list_entries(self, version: int, after: bytes) -> list[FileEntry]:
        """Return up to `BATCH_ROWS` entries of `version` whose paths follow `after`, sorted by path."""
        where = f"owner > ?2 AND page = ?3 AND +{_VISIBLE}"
        query = f"SELECT owner, value FROM items WHERE {where} ORDER BY owner LIMIT ?4"
        rows = self._db.execute(query, (version, after, ENTRY_PAGE, BATCH_ROWS))
        return [_decode_entry(path, value) for path, value in rows]

    def list_directory(self, version: int, path: bytes, after: bytes, count_max: int) -> list[FileEntry]:
        """Return the first entries directly in `path` whose names sort after `after`, by a skip scan."""
        prefix = path + b"/" if path else b""
        start = prefix + after + b"\0"
        query = "SELECT owner FROM items WHERE owner >= ? ORDER BY owner LIMIT 1"
        entries: list[FileEntry] = []
        while len(entries) < count_max:
            found = self._query_value(query, start)
            if found is None or not found.startswith(prefix):
                break
            if found < start:
                raise CorruptStoreError("its rows are out of order")
            name, slash, _ = found.removeprefix(prefix).partition(b"/")
            start = prefix + name + (b"0" if slash else b"\0")  # "0" comes after "/".
            if not slash and (entry := self.get_entry(version, found)):
                entries.append(entry)
        return entries

    def get_chunk_name(self, version: int, path: bytes, first: int) -> bytes:
        """Return the hash of the chunk that starts at page `first` of a file, or `b""` if there is none."""
        return self._get_chunk_name(version, self._get_number(version, path), first)

    def _get_chunk_name(self, version: int, number: int, first: int) -> bytes:
        value = self._row(version, number, first)[1]
        return value[:HASH_BYTES] if _is_chunk_row(value, first) else b""

    def has_data_at(self, version: int, path: bytes, first: int) -> bool:
        """Return whether a file has a chunk or a page with data that starts at page `first`."""
        return self._row(version, self._get_number(version, path), first)[1] is not None

    def _get_chunk(self, name: bytes) -> VolumeChunk:
        if (chunk := self.chunks.get(name)) is None:
            raise CorruptStoreError("a chunk is missing")
        return chunk

    def find_missing_chunks(self, changes: Iterable[object]) -> list[bytes]:
        """Return the hashes of the chunks that must be supplied with `changes`: missing or corrupt ones."""
        named = [change for change in changes if isinstance(change, ChunkWrite)]
        corrupt = self._list_corrupt_blocks()
        return list(
            {
                write.chunk: None
                for write in named
                if (write.path, write.first // BLOCK_PAGES) in corrupt
                or self.chunks.get_page_hashes(write.chunk) is None
            }
        )

    def _list_corrupt_blocks(self) -> set[tuple[bytes, int]]:
        return {(path, page // BLOCK_PAGES) for path, page, _ in self.corrupt_pages}

    def _read_pages(
        self, version: int, path: bytes, first: int, end: int
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield the number, hash and unverified data of the stored pages from `first` to before `end`."""
        for start, value, data in self._db.execute(
            "SELECT page, value, CAST(data AS BLOB) FROM items LEFT JOIN contents ON id = content "
            f"WHERE owner = ?2 AND page >= ?3 AND page < ?4 AND {_VISIBLE}",
            (version, self._get_number(version, path), first - first % BLOCK_PAGES, end),
        ).fetchall():
            if _is_chunk_row(value, start):
                chunk = self._get_chunk(value[:HASH_BYTES])
                for page, page_hash in enumerate(chunk.page_hashes, start):
                    if first <= page < end:
                        yield page, page_hash, chunk.get_page(page - start)
            elif start >= first:
                yield start, value, data or b""

    def read(self, version: int, path: bytes, first: int, size_bytes: int) -> bytes:
        """Read `size_bytes` of the file `path` in version number `version`, from the 4 KiB page `first`.

        Holes, and anything beyond the file's end, read as zeros.

        Raises:
            CorruptPageError: A page does not match its hash. It is also added to `corrupt_pages`.
        """
        pages = [b""] * -(-size_bytes // PAGE_BYTES)
        for page, value, data in self._read_pages(version, path, first, first + len(pages)) if pages else ():
            if hash_page(data) != value:
                if len(self.corrupt_pages) < CORRUPT_PAGES_MAX:
                    self.corrupt_pages[path, page, value] = None
                raise CorruptPageError((path, page, value))
            pages[page - first] = data
        return b"".join([data.ljust(PAGE_BYTES, b"\0") for data in pages])[:size_bytes]

    def load_changes(
        self, version: int, plan: Iterable[PlannedChange | RenameT]
    ) -> list[FileChange | RenameT]:
        """Fill in the file data for a list of changes, reading it from the version with the number `version`.

        Each `PageSpan` in `plan`, which only names a range of a file, becomes a `PageWrite` with that range's
        data. The other changes are returned as they are.

        Raises:
            CorruptPageError: A page does not match its hash.
        """
        return [
            PageWrite(
                change.path, change.first, self.read(version, change.path, change.first, change.size_bytes)
            )
            if isinstance(change, PageSpan)
            else change
            for change in plan
        ]

    def find_page(self, name: PageKey) -> bytes:
        """Return one 4 KiB page from any stored version, for a peer that must repair its own copy.

        `name` is the file's path, the page number and the page's hash. The data is not verified here. The
        result is `b""` if no version has that page.
        """
        query = (
            f"SELECT CAST(data AS BLOB) FROM items JOIN contents ON id = content WHERE {_OF_PATH} "
            "AND page = ? AND value = ?"
        )
        found = (chunk.get_page(name[1] % BLOCK_PAGES) for chunk in self._find_chunks_with(name))
        return self._query_value(query, *name) or next(found, b"")

    def _find_chunks_with(self, name: PageKey) -> Iterator[VolumeChunk]:
        """Yield the chunks of all stored versions that have the page with this path, number and hash."""
        path, page, value = name
        index = page % BLOCK_PAGES
        query = f"SELECT DISTINCT value FROM items WHERE {_OF_PATH} AND page = ?"
        for (row,) in self._db.execute(query, (path, page - index)).fetchall():
            chunk = self.chunks.get(row[:HASH_BYTES]) if _is_chunk_row(row, page) else None
            if chunk is not None and chunk.page_hashes[index : index + 1] == [value]:
                yield chunk

    def repair_page(self, name: PageKey, data: bytes) -> bool:
        """Overwrite a corrupt page with `data` if that matches the page's hash, and return whether it did."""
        if hash_page(data) != name[2]:
            return False
        where = f"{_OF_PATH} AND page = ? AND value = ?"
        self._db.execute(f"REPLACE INTO contents SELECT content, ? FROM items WHERE {where}", (data, *name))
        at = name[1] % BLOCK_PAGES * PAGE_BYTES
        for chunk in self._find_chunks_with(name):
            before = chunk.data[:at].ljust(at, b"\0")
            after = chunk.data[at + PAGE_BYTES :]
            self.chunks.put(chunk._replace(data=before + data.ljust(PAGE_BYTES, b"\0") + after))
        self.corrupt_pages.pop(name, None)
        return True

    def _scan(self, first: bytes | int, where: str, *values: object) -> Iterator[tuple[Any, ...]]:
        """Yield the owner, page, value and number of the matching rows in key order, from the owner `first`.

        No query stays open between batches. `where` must use all of `values`, and must not use an index.
        """
        after = (first, ENTRY_PAGE, 0)
        types = (
            (bytes, int, int, bytes, int) if isinstance(first, bytes) else (int, int, int, bytes, NoneType)
        )
        query = (
            f"SELECT owner, page, born, value, number FROM items WHERE {where} "
            "AND (owner, page, born) > (?, ?, ?) ORDER BY owner, page, born LIMIT ?"
        )
        while True:
            rows = self._db.execute(query, (*values, *after, BATCH_ROWS)).fetchall()
            for row in rows:
                if tuple(map(type, row)) != types or row[:3] <= after:
                    raise CorruptStoreError("its rows are out of order or have invalid types")
                after = row[:3]
                yield row[0], row[1], row[3], row[4]
            if len(rows) < BATCH_ROWS:
                return

    def _scan_entries(self, version: int) -> Iterator[tuple[Any, ...]]:
        return self._scan(_FIRST_PATH, f"+page = {ENTRY_PAGE} AND +{_VISIBLE}", version)

    def fill_inventory(
        self, version: VolumeVersion, into: VolumeInventory, *, invalidate_corrupt: bool
    ) -> Iterator[bool]:
        """List the files of `version` and the hashes of their 64 KiB blocks in `into`, to compare copies.

        This is a generator that yields True after each batch of work, so that other operations can run in
        between. The list is complete only when the generator is exhausted.

        Args:
            invalidate_corrupt: Give blocks with known corrupt pages a hash that matches nothing, so that a
                comparison transfers them again.

        Raises:
            CorruptStoreError: The stored rows do not match the version's content hash.
        """
        total = 0
        entries: dict[int, FileEntry] = {}
        page_sums: dict[int, int] = {}
        for path, _, value, number in self._scan_entries(version.number):
            total += _hash_entry_row(path, value)
            entry = entries[number] = into.entries[path] = _decode_entry(path, value)
            if entry.size < 0 or measure_listed_bytes(entry) > version.totals.listed_bytes:
                raise CorruptStoreError("a file is larger than the whole volume")
            if page_sum := _get_page_sum(value):
                page_sums[number] = page_sum
            elif entry.size:
                into.hashes[path] = bytes(hash_zeros(entry.size))
            if len(entries) % BATCH_ROWS == 0:
                yield True
        if _digest(total) != version.totals.digest or len(entries) != version.totals.entries:
            raise CorruptStoreError("its rows do not match their digest")
        count = 0
        corrupt_blocks = self._list_corrupt_blocks() if invalidate_corrupt else set()
        pages = self._scan(NO_FILE, f"+{_VISIBLE} AND owner < ?2", version.number, _FIRST_PATH)
        for number, rows in groupby(pages, lambda row: row[0]):
            if number not in entries:
                raise CorruptStoreError("a page belongs to no file")
            entry = entries[number]
            hashes = hash_zeros(entry.size)
            page_sum = 0
            for block, group in groupby(rows, lambda row: row[1] // BLOCK_PAGES):
                values = {page: value for _, page, value, _ in group}
                page_sum += sum(_hash_page_row(page, value) for page, value in values.items())
                is_suspect = (entry.path, block) in corrupt_blocks
                hashes[locate_hash(block)] = self._hash_block(entry, block, values, is_suspect=is_suspect)
                if (count := count + len(values)) >= BATCH_ROWS:
                    count = 0
                    yield True
            if _digest(page_sum) != _digest(page_sums.pop(number, 0)):
                raise CorruptStoreError("the pages of a file do not match their digest")
            into.hashes[entry.path] = bytes(hashes)
        if page_sums:
            raise CorruptStoreError("the pages of a file are missing")

    def _hash_block(
        self, entry: FileEntry, block: int, values: dict[int, bytes], *, is_suspect: bool
    ) -> bytes:
        """Return the hash of a block from its rows. If it `is_suspect`, its corrupt pages match nothing."""
        start = block * BLOCK_PAGES
        if _is_chunk_row(value := values.get(start), start):
            return bytes(HASH_BYTES) if is_suspect else value[:HASH_BYTES]
        if is_suspect:
            values = {
                page: b"" if (entry.path, page, value) in self.corrupt_pages else value
                for page, value in values.items()
            }
        pages = range(start, start + _count_block_pages(entry, start))
        return combine_page_hashes([values.get(page, ZERO_PAGE_HASH) for page in pages])

    def plan_contents(self, version: int) -> Iterator[PlannedChange]:
        """Yield all entries of the version number `version` in path order, each with its ranges of pages."""
        for path, _, value, number in self._scan_entries(version):
            yield (entry := _decode_entry(path, value))
            if entry.size:
                rows = self._scan_changed_pages(0, version, number)
                yield from _list_spans(entry, self._list_changed_pages(0, number, rows), b"")

    def plan_subtree(self, version: int, top: bytes) -> Iterator[PlannedChange]:
        """Yield the part of `plan_contents` that is `top` or below it. Raises `CorruptStoreError`."""
        where = f"+page = {ENTRY_PAGE} AND +{_VISIBLE} AND owner < ?2"
        for first, end in _list_subtree_ranges(top):
            for path, _, value, number in self._scan(first, where, version, end):
                yield (entry := _decode_entry(path, value))
                rows = _verify_page_sum(self._scan_changed_pages(0, version, number), _get_page_sum(value))
                yield from _list_spans(entry, self._list_changed_pages(0, number, rows), b"")

    def plan_changes(
        self, base: int, version: int, on_patch: Callable[[bytes, int], None] = lambda path, size: None
    ) -> Iterator[PlannedChange | PathRename]:
        """Yield the differences that turn the version number `base` into `version`, to be applied in order.

        They are deletions, renames, file metadata, and the ranges of 4 KiB pages that changed, without their
        data. A `base` of 0 yields the whole volume.

        Args:
            on_patch: Is called before the entry of a file that keeps content from `base`, with its path in
                `version` and its size in `base`.
        """
        if not base:
            yield from self.plan_contents(version)
            return
        old = self._load_own_entries(base, version)
        new = self._load_own_entries(version, base)
        changed = self._load_changed_pages(base, version)

        def is_taken(path: bytes) -> bool:
            return path in new or self.get_entry(base, path) is not None

        for step in diff_trees(old, new, is_taken):
            if not isinstance(step, EntryUpdate):
                yield step
                continue
            number, value = new[step.path]
            entry = _decode_entry(step.path, value)
            origin = step.origin or step.path
            old_size = _decode_entry(origin, old[origin].value).size if origin in old else 0
            if step.origin and entry.kind == FILE:
                on_patch(step.path, old_size)
            yield entry
            if entry.size:
                delta_base = origin if old_size else self._find_delta_base(base, version, number)
                rows = self._scan_changed_pages(base, version, number) if changed is None else changed[number]
                yield from _list_spans(entry, self._list_changed_pages(base, number, rows), delta_base)

    def _load_own_entries(self, version: int, other: int) -> dict[bytes, EntryRow]:
        """Return the rows of the entries of `version` that it does not share with `other`, by path."""
        query = f"SELECT owner, number, value FROM {_ADDED if version > other else _REMOVED} AND page < 0"
        rows = self._db.execute(query, sorted((version, other), reverse=True))
        return {path: EntryRow(number, value) for path, number, value in rows}

    def _load_changed_pages(
        self, base: int, version: int
    ) -> defaultdict[int, list[tuple[int, bytes]]] | None:
        """Return the result of `_scan_changed_pages` for each file's number, or None if that is too much."""
        rows = self._db.execute(
            f"SELECT owner, page, value FROM {_ADDED} AND page >= 0 UNION ALL "
            f"SELECT owner, page, value FROM {_REMOVED} AND page >= 0 LIMIT ?3",
            (max(base, version), min(base, version), SORTED_MAX),
        ).fetchall()
        if len(rows) == SORTED_MAX:
            return None
        changed = defaultdict(list)
        for number, page, value in sorted(rows):
            changed[number].append((page, value))
        return changed

    def _scan_changed_pages(self, base: int, version: int, number: int) -> Iterator[tuple[int, bytes]]:
        """Yield the page and value of the rows of a file that only one of two versions has, in order."""
        where = f"({_VISIBLE}) != (born <= ?2 AND (died IS NULL OR died > ?2)) AND owner <= ?3"
        return ((page, value) for _, page, value, _ in self._scan(number, where, version, base, number))

    def _list_changed_pages(
        self, base: int, number: int, changed: Iterable[tuple[int, bytes]]
    ) -> Iterator[int]:
        """Yield the pages that a file's changed rows cover, in ascending order and once each.

        The pages that only got rows of their own, because their chunk in `base` was split, are left out.
        """
        for block, group in groupby(changed, lambda row: row[0] // BLOCK_PAGES):
            rows = list(group)
            start = block * BLOCK_PAGES
            if any(_is_chunk_row(value, page) for page, value in rows):
                old = self.chunks.get_page_hashes(self._get_chunk_name(base, number, start)) or ()
                unchanged = {page for page, _ in set(rows).intersection(enumerate(old, start))}
                yield from (page for page in range(start, start + BLOCK_PAGES) if page not in unchanged)
            else:
                yield from dict.fromkeys(page for page, _ in rows)

    def _find_delta_base(self, base: int, version: int, number: int) -> bytes:
        """Return a file in `base` with the first page of the file `number`, which is likely a copy of it."""
        similar = (
            f"SELECT owner FROM items INDEXED BY beginnings WHERE NOT page AND value = ?2 AND {_VISIBLE}"
        )
        query = f"SELECT owner FROM items INDEXED BY numbers WHERE number = ({similar}) AND {_VISIBLE}"
        return self._query_value(query, base, self._row(version, number, 0)[1]) or b""


def diff_inventories(existing: VolumeInventory, wanted: VolumeInventory) -> Iterator[PlannedChange]:
    """Compare two listings of files and hashes, and yield the changes that turn `existing` into `wanted`.

    Deletions come first. Then comes the metadata of each new or changed entry, with the ranges of its 64 KiB
    blocks that differ, without their data. New blocks that hold only zeros are skipped, so sparse files stay
    sparse.
    """
    for path in sorted(existing.entries.keys() - wanted.entries.keys(), reverse=True):
        yield PathDeletion(path)
    for path, entry in wanted.entries.items():
        before = existing.entries.get(path)
        old = existing.hashes.get(path, b"")
        new = wanted.hashes.get(path, b"")
        if (before, old) == (entry, new):
            continue
        yield entry
        blocks = range(count_blocks(entry.size))
        kept = count_blocks(before.size) if before else 0
        for stored, part in (old, blocks[:kept]), (hash_zeros(entry.size), blocks[kept:]):
            for block in find_differing_blocks(stored, new, part):
                yield PageSpan(path, block * BLOCK_PAGES, min(BLOCK_BYTES, entry.size - block * BLOCK_BYTES))


@contextlib.contextmanager
def translate_store_errors(path: Path) -> Iterator[None]:
    """Convert SQLite and OS errors inside the context into `CollaError`.

    The result is a `CorruptStoreError` or has the code `disk_full`, `unreadable` or `disk_failed`.
    """
    try:
        with translate_disk_errors(path):
            yield
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise CorruptStoreError(error) from error
        if code == sqlite3.SQLITE_FULL:
            raise disk_full_error() from error
        raise CollaError(
            "disk_failed",
            f"A disk operation failed on this node ({error}).",
            "Check the disk's health and free space.",
        ) from error


_FIELDS = msgspec.msgpack.Decoder(tuple[int, int, int, int, int, int, bytes])


def _decode_entry(path: bytes, value: bytes) -> FileEntry:
    try:
        return FileEntry(path, *_FIELDS.decode(value[DIGEST_BYTES:]))
    except DECODE_ERRORS as error:
        raise CorruptStoreError("an entry cannot be decoded") from error


def _get_page_sum(value: bytes) -> int:
    """Return the sum of the hashes of a file's pages, given the value of its entry's row."""
    return int.from_bytes(value[:DIGEST_BYTES])


def _verify_page_sum(rows: Iterable[tuple[int, bytes]], expected: int) -> Iterator[tuple[int, bytes]]:
    """Yield all rows of a file, and then check their sum, because a lost row would read as zeros."""
    page_sum = 0
    for page, value in rows:
        page_sum += _hash_page_row(page, value)
        yield page, value
    if _digest(page_sum) != _digest(expected):
        raise CorruptStoreError("the pages of a file do not match their digest")


def _hash_entry_row(path: bytes, value: bytes) -> int:
    """Return what an entry adds to the digest."""
    return int.from_bytes(hashlib.blake2b(b"%b\0%b" % (path, value), digest_size=DIGEST_BYTES).digest())


def _hash_page_row(page: int, value: bytes) -> int:
    """Return what a row adds to the sum in its file's entry. For a chunk row, that is what its pages add."""
    hashed = hashlib.blake2b(b"%d\0%b" % (page, value[:HASH_BYTES]), digest_size=DIGEST_BYTES).digest()
    return int.from_bytes(hashed) + int.from_bytes(value[HASH_BYTES:])


def _list_subtree_ranges(path: bytes) -> list[tuple[bytes, bytes]]:
    """Return the bounds for `_IN_RANGE` that match `path`, and those that match everything below it."""
    return [(path, path + b"\0"), (path + b"/", path + b"0")]  # "0" comes after "/".


def _list_spans(entry: FileEntry, pages: Iterable[int], delta_base: bytes) -> Iterator[PageSpan]:
    """Yield the runs of ascending `pages` that lie within the file. None crosses the end of a block."""
    within = (page for page in pages if page * PAGE_BYTES < entry.size)
    for _, run in groupby(enumerate(within), lambda pair: (pair[1] - pair[0], pair[1] // BLOCK_PAGES)):
        first, *more = (page for _, page in run)
        size_bytes = min((1 + len(more)) * PAGE_BYTES, entry.size - first * PAGE_BYTES)
        yield PageSpan(entry.path, first, size_bytes, delta_base)


def _is_chunk_row(value: bytes | None, page: int) -> TypeGuard[bytes]:
    return page != ENTRY_PAGE and isinstance(value, bytes) and len(value) == CHUNK_ROW_BYTES


def _encode_chunk_row(start: int, page_hashes: list[bytes]) -> bytes:
    """Return the value of a chunk row: the chunk's hash, and a correction for the digest.

    With the correction, the row adds to the digest exactly what rows for its pages would add. A listing thus
    needs one hash per block, and a corrupt page number or chunk hash still changes the result.
    """
    name = combine_page_hashes(page_hashes)
    pages = enumerate(page_hashes, start)
    total = sum(_hash_page_row(page, value) for page, value in pages if value != ZERO_PAGE_HASH)
    return name + _digest(total - _hash_page_row(start, name))


def _count_block_pages(entry: FileEntry, start: int) -> int:
    """Return how many pages the block that starts at page `start` has within the file."""
    return min(BLOCK_PAGES, -(-entry.size // PAGE_BYTES) - start)


def _digest(total: int) -> bytes:
    return (total % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES)
