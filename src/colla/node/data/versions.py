"""The on-disk store of one volume replica: a multi-version (MVCC) file tree in a SQLite database.

Nothing is overwritten. Each entry and each page is a row with the version that created it (`born`) and
possibly the version that replaced it (`died`), so versions share unchanged pages and a state is identified by
a number. The replication log is the newest versions, and a branch is a named version. Changes of any size
accumulate in the *open* version, which stays invisible until one small write commits it. Rows that no
retained version can see are garbage collected. File names, links, modes and owners are only database values
and never reach the host's file system.

All methods block and must be called from one thread, except `sync`.

Invariants:
- Every committed version is a valid tree: parents are directories, and pages lie within their files.
- All-zero pages have no row.
- Every read verifies a page against its hash, and every listing verifies the rows against the version's
  digest.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sqlite3
import time
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from colla.environments.bridge.changes import (
    BLOCK_BYTES,
    ENTRIES_MAX,
    FILE,
    FOLDER,
    HASH_BYTES,
    LISTED_BYTES_MAX,
    PAGE_BYTES,
    Change,
    Entry,
    Gone,
    Inventory,
    Malformed,
    Pages,
    blocks_in,
    joined_hash,
    page_hash,
)
from colla.model.errors import UNDECODABLE, CollaError, full_disk
from colla.model.formats import check_format_version
from colla.model.keeping import NOWHERE, Branch, Position
from colla.node.durable_files import disk_errors, sync_folder

STORE_VERSION = 1
"""The format version of `seat.db`, stored as SQLite's `user_version`. SQLite reports 0 if it is unset."""
ROWS_AT_ONCE = 2048
"""Long operations work in batches of this many rows, so that writes can run in between."""
SORTED_MAX = 16384
"""If more rows than this have changed, they are found by a full scan instead of being sorted in memory."""
DAMAGED_MAX = 4096
RESERVE_BYTES = 32 << 20
"""Disk space that is left free so that the node can still persist its promises."""
SLACK_PAGES = 1024
"""How many free pages the file retains for future writes."""
BLOCK_PAGES = BLOCK_BYTES // PAGE_BYTES
DIGEST_BYTES = 16
ENTRY = -1
"""The page number of the row that holds a file's metadata. The value of a real page's row is its hash."""
ZEROS = page_hash(b"")

_OPENING = """
PRAGMA locking_mode = EXCLUSIVE; PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF; PRAGMA cell_size_check = ON;
PRAGMA journal_size_limit = 8388608; PRAGMA temp_store = MEMORY;
"""
_SCHEMA = f"""
PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; BEGIN;
CREATE TABLE items (path BLOB, page INT, born INT, died INT, value BLOB, content INT, PRIMARY KEY (path, page, born)) WITHOUT ROWID;
CREATE INDEX births ON items (born);
CREATE INDEX deaths ON items (died) WHERE died IS NOT NULL;
CREATE INDEX beginnings ON items (value) WHERE NOT page;  -- With `page = 0` each query for a page is planned anew.
CREATE TABLE contents (id INTEGER PRIMARY KEY, data BLOB);
CREATE TRIGGER freeing AFTER DELETE ON items BEGIN DELETE FROM contents WHERE id = old.content; END;
CREATE TABLE cover (id INTEGER PRIMARY KEY, value BLOB, hash BLOB);
PRAGMA user_version = {STORE_VERSION};
COMMIT;
"""
_SEEN = "born <= ?1 AND (died IS NULL OR died > ?1)"


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The size, entry count and digest of one version of a volume.

    `digest` is the sum of the row hashes, so equal contents have equal digests regardless of their history.
    """

    digest: bytes = bytes(DIGEST_BYTES)
    size_bytes: int = 0
    entries: int = 0
    listed_bytes: int = 0


class Version(msgspec.Struct, frozen=True, array_like=True):
    """One state of a volume in the local store. `number` is local to this store, and 0 is the empty tree."""

    number: int = 0
    position: Position = NOWHERE
    tally: Tally = Tally()
    written_ms: int = 0


EMPTY = Version()


class Cover(msgspec.Struct, frozen=True, array_like=True):
    """The store's root record: the newest version, the totals of uncommitted changes if any, and the
    branches.
    """

    head: Version = EMPTY
    begun: Tally | None = None
    branches: tuple[tuple[Branch, Version], ...] = ()


class Span(msgspec.Struct, frozen=True, array_like=True):
    """A range of a file's pages whose data has not been read yet.

    `delta_base` names a file in the base version that probably has similar data at the same offset.
    """

    path: bytes
    first: int
    size_bytes: int
    like: bytes = b""


Planned = Entry | Gone | Span
PageName = tuple[bytes, int, bytes]
"""A page's file path, page number and hash."""


class PageDamaged(CollaError):
    """A stored page of a volume does not match its hash."""

    def __init__(self, page: PageName) -> None:
        super().__init__(
            "volume_corrupt",
            f"A page of {page[0].decode(errors='replace')[-200:]!r} is corrupt on this disk, and no online volume replica has an intact copy.",
            "Start the other nodes that store the volume, or restore a snapshot with `colla snapshot restore`.",
        )
        self.page = page


class Ruined(CollaError):
    """The structure of a volume's store file is corrupt, so its versions can no longer be read."""

    def __init__(self, why: object) -> None:
        super().__init__(
            "volume_corrupt", f"The volume replica on this node is corrupt ({why}).", "Check this node's disk."
        )


class Store:
    """The SQLite file that holds all versions of one volume replica.

    Methods raise raw SQLite and OS errors, so call them inside `translate_store_errors`.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file at `path` and sync its contents to disk."""
        self.path = path
        self.damaged: dict[PageName, None] = {}
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:
            self._db = stack.enter_context(contextlib.closing(sqlite3.connect(path, isolation_level=None)))
            self._db.executescript(_OPENING)
            check_format_version(path, self._one("PRAGMA user_version"), STORE_VERSION)
            if not self._one("SELECT count(*) FROM sqlite_master"):
                self._db.executescript(_SCHEMA)
            row = self._db.execute("SELECT CAST(value AS BLOB), hash FROM cover").fetchone()
            if row and hashlib.sha256(row[0] or b"").digest() != row[1]:
                raise Ruined("its metadata does not match its checksum")
            self.cover = msgspec.msgpack.decode(row[0], type=Cover) if row else Cover()
            self._log = os.open(f"{path}-wal", os.O_RDWR | os.O_CLOEXEC)
            stack.callback(os.close, self._log)
            self.sync()
            for folder in path.parents[:3]:
                sync_folder(folder)
            self.used_bytes = self._used_bytes()
            self._closing = stack.pop_all()
        self._collected: dict[int, int] = {}
        """Maps each retained version to the version up to which the garbage after it has been collected."""
        self._sum = self._size = self._entries = self._listed = 0

    def close(self) -> None:
        """Close the database file."""
        self._closing.close()

    def sync(self) -> None:
        """Flush all writes to disk, like `synchronous = FULL`, but from any thread and without blocking
        writers.
        """
        getattr(os, "fdatasync", os.fsync)(self._log)

    @property
    def open_version(self) -> Version:
        """The newest version plus the uncommitted changes."""
        return Version(self.cover.head.number + 1, NOWHERE, self.cover.begun or self.cover.head.tally)

    def _one(self, query: str, *values: object) -> Any:
        row = self._db.execute(query, values).fetchone()
        return row[0] if row else None

    def _used_bytes(self) -> int:
        return int(self._one("PRAGMA page_count") - self._one("PRAGMA freelist_count")) * PAGE_BYTES

    # -- writing --------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Make all writes inside the context atomic. A nested call joins the outer transaction."""
        if self._db.in_transaction:
            yield
            return
        before = self.cover
        self._db.execute("BEGIN")
        try:
            yield
            if self.cover != before:
                value = msgspec.msgpack.encode(self.cover)
                self._db.execute(
                    "REPLACE INTO cover VALUES (0, ?, ?)", (value, hashlib.sha256(value).digest())
                )
            self._db.execute("COMMIT")
        except BaseException:
            self.cover = before
            self._db.rollback()
            raise
        self.used_bytes = self._used_bytes()

    def write(self, changes: Iterable[Change], room_bytes: int) -> None:
        """Apply `changes` to the open, uncommitted version.

        Raises:
            MalformedMessageError: A change does not fit the tree, for example because its parent directory is
                missing.
            CollaError: `disk_full` if the file would outgrow `capacity_bytes` or the disk is nearly full.
        """
        tally, rows = self.open_version.tally, self._db.total_changes
        self._sum = int.from_bytes(tally.digest)
        self._size, self._entries, self._listed = tally.size_bytes, tally.entries, tally.listed_bytes
        adds = False
        with self.together():
            for change in changes:
                if isinstance(change, Gone):
                    self._remove(change.path)
                    continue
                adds = True
                if isinstance(change, Entry):
                    self._write_entry(change)
                else:
                    self._write_pages(change)
            if self._entries > ENTRIES_MAX or self._listed > LISTED_BYTES_MAX:
                raise Malformed("the volume has too many files")
            if adds and self._used_bytes() > self.used_bytes:
                self._check_room(room_bytes)
            if self._db.total_changes != rows:
                begun = Tally(_digest(self._sum), self._size, self._entries, self._listed)
                self.cover = replace(self.cover, begun=begun)

    def _check_room(self, room_bytes: int) -> None:
        if self._used_bytes() > room_bytes:
            hint = "The node's owner can raise the limit with `colla node contribute --disk`."
            raise CollaError("disk_full", "The disk space that this node contributes is used up.", hint)
        if shutil.disk_usage(self.path).free < RESERVE_BYTES:
            raise full_disk()

    def seal(self, position: Position) -> Version:
        """Make the open version the newest version, label it with `position` and return it."""
        head = replace(self.cover.head, position=position)
        if self.cover.begun is not None:
            head = Version(head.number + 1, position, self.cover.begun, int(time.time() * 1000))
        with self.together():
            self.cover = replace(self.cover, head=head, begun=None)
        return head

    def discard(self) -> None:
        """Discard all uncommitted changes."""
        if self.cover.begun is not None:
            with self.together():
                self._db.execute("DELETE FROM items WHERE born = ?", (self.open_version.number,))
                self._db.execute("UPDATE items SET died = NULL WHERE died = ?", (self.open_version.number,))
                self.cover = replace(self.cover, begun=None)

    def clear(self) -> Version:
        """Make an empty tree the newest version and return it. Branches are preserved."""
        with self.together():
            self.discard()
            self._db.execute("UPDATE items SET died = ? WHERE died IS NULL", (self.open_version.number,))
            self.cover = replace(self.cover, head=Version(self.open_version.number))
        return self.cover.head

    def name_branches(self, branches: Iterable[tuple[Branch, Version]]) -> None:
        """Replace the stored list of branches."""
        with self.together():
            self.cover = replace(self.cover, branches=tuple(branches))

    def _write_entry(self, entry: Entry) -> None:
        path, version = entry.path, self.cover.head.number + 1
        old = self.entry(version, path)
        if old == entry:
            return
        if old is None:
            above = path.rpartition(b"/")[0]
            if above and ((parent := self.entry(version, above)) is None or parent.kind != FOLDER):
                raise Malformed("an entry has no parent directory")
        elif old.kind != entry.kind:
            self._remove(path)
        elif entry.size < old.size:
            last, rest = divmod(entry.size, PAGE_BYTES)
            left = self.read(version, path, last, rest)
            self._end_rows("path = ?2 AND page >= ?3", path, last)
            self._write_page(path, last, left)
        fields = (entry.kind, entry.mode, entry.uid, entry.gid, entry.mtime_ns, entry.size, entry.target)
        self._put(path, ENTRY, msgspec.msgpack.encode(fields))

    def _write_pages(self, pages: Pages) -> None:
        entry = self.entry(self.cover.head.number + 1, pages.path)
        end = pages.first * PAGE_BYTES + len(pages.data)
        if (
            entry is None
            or entry.kind != FILE
            or end > entry.size
            or (end % PAGE_BYTES and end != entry.size)
        ):
            raise Malformed("the pages do not lie within a file")
        for page, at in enumerate(range(0, len(pages.data), PAGE_BYTES), pages.first):
            self._write_page(pages.path, page, pages.data[at : at + PAGE_BYTES])

    def _write_page(self, path: bytes, page: int, data: bytes) -> None:
        value = page_hash(data)
        if (path, page, value) in self.damaged:
            self.mend((path, page, value), data)
        self._put(path, page, None if value == ZEROS else value, data)

    def _put(self, path: bytes, page: int, value: bytes | None, data: bytes = b"") -> None:
        version, execute = self.cover.head.number + 1, self._db.execute
        born, old = self._row(version, path, page)
        if old == value:
            return
        if old is not None:
            self._count(path, page, old, -1)
            ending = "DELETE FROM items" if born == version else "UPDATE items SET died = ?1"
            execute(f"{ending} WHERE path = ?2 AND page = ?3 AND born = ?4", (version, path, page, born))
        if value is not None:
            self._count(path, page, value, 1)
            content = execute("INSERT INTO contents VALUES (NULL, ?)", (data,)).lastrowid if data else None
            execute("INSERT INTO items VALUES (?, ?, ?, NULL, ?, ?)", (path, page, version, value, content))

    def _remove(self, path: bytes) -> None:
        self._end_rows("path = ?2", path)
        self._end_rows("path > ?2 AND path < ?3", path + b"/", path + b"0")  # "0" comes after "/".

    def _end_rows(self, which: str, *values: object) -> None:
        values, execute = (self.cover.head.number + 1, *values), self._db.execute
        for path, page, value in execute(
            f"SELECT path, page, value FROM items WHERE {which} AND died IS NULL", values
        ):
            self._count(path, page, value, -1)
        execute(f"DELETE FROM items WHERE {which} AND born = ?1", values)
        execute(f"UPDATE items SET died = ?1 WHERE {which} AND died IS NULL", values)

    def _count(self, path: bytes, page: int, value: bytes, sign: int) -> None:
        self._sum += sign * _term(path, page, value)
        if page == ENTRY:
            entry = _entry(path, value)
            self._size += sign * entry.size
            self._entries += sign
            self._listed += sign * (len(path) + len(entry.target) + blocks_in(entry.size) * HASH_BYTES)

    def collect(self, wanted: Collection[int]) -> bool:
        """Delete one batch of rows that only unused versions can see, and return whether more work remains.

        Versions in `wanted`, branches, and versions newer than all of `wanted` are preserved.
        """
        kept = sorted({0, *wanted, *(version.number for _, version in self.cover.branches)})
        self._collected = {low: self._collected.get(low, low + 1) for low in kept}
        for low, high in pairwise(kept):
            if self._collected[low] < high <= max(wanted):
                rows = self._db.execute(
                    "SELECT path, page, born FROM items INDEXED BY deaths WHERE died > ? AND died <= ? AND born > ? LIMIT ?",
                    (self._collected[low], high, low, ROWS_AT_ONCE),
                ).fetchall()
                with self.together():
                    self._db.executemany("DELETE FROM items WHERE path = ? AND page = ? AND born = ?", rows)
                if len(rows) == ROWS_AT_ONCE:
                    return True
                self._collected[low] = high
        if self._one("PRAGMA freelist_count") < 2 * SLACK_PAGES:
            return False
        self._db.executescript(f"PRAGMA incremental_vacuum({SLACK_PAGES}); PRAGMA wal_checkpoint")
        return True

    # -- reading --------------------------------------------------------------------------------------------

    def _row(self, version: int, path: bytes, page: int) -> tuple[int, bytes | None]:
        row = self._db.execute(
            "SELECT born, died, value FROM items WHERE path = ? AND page = ? AND born <= ? ORDER BY born DESC LIMIT 1",
            (path, page, version),
        ).fetchone()
        return (row[0], row[2]) if row and (row[1] is None or row[1] > version) else (0, None)

    def entry(self, version: int, path: bytes) -> Entry | None:
        """Return the metadata of the file, directory or link at `path` in `version`, or None if there is
        none.
        """
        value = self._row(version, path, ENTRY)[1]
        return None if value is None else _entry(path, value)

    def read(self, version: int, path: bytes, first: int, size_bytes: int) -> bytes:
        """Read `size_bytes` of a file, starting at page number `first`. Holes read as zeros.

        Raises:
            CorruptPageError: A page does not match its hash.
        """
        pages = [b""] * -(-size_bytes // PAGE_BYTES)
        for page, value, data in self._db.execute(
            "SELECT page, value, CAST(data AS BLOB) FROM items LEFT JOIN contents ON id = content "
            f"WHERE path = ?2 AND page >= ?3 AND page < ?4 AND {_SEEN}",
            (version, path, first, first + len(pages)),
        ).fetchall():
            if data is None or page_hash(data) != value:
                if len(self.damaged) < DAMAGED_MAX:
                    self.damaged[path, page, value] = None
                raise PageDamaged((path, page, value))
            pages[page - first] = data
        return b"".join([data.ljust(PAGE_BYTES, b"\0") for data in pages])[:size_bytes]

    def filled(self, version: int, plan: Iterable[Planned]) -> list[Change]:
        """Return the changes in `plan`, replacing each `PageSpan` with its data.

        Raises `CorruptPageError`.
        """
        return [
            Pages(one.path, one.first, self.read(version, one.path, one.first, one.size_bytes))
            if isinstance(one, Span)
            else one
            for one in plan
        ]

    def page(self, name: PageName) -> bytes:
        """Return the page's unverified data from any version that has it, or empty bytes if none does."""
        query = "SELECT CAST(data AS BLOB) FROM items JOIN contents ON id = content WHERE path = ? AND page = ? AND value = ?"
        return self._one(query, *name) or b""

    def mend(self, name: PageName, data: bytes) -> bool:
        """Overwrite a corrupt page with `data` if that matches the page's hash, and return whether it did."""
        if page_hash(data) != name[2]:
            return False
        query = "REPLACE INTO contents SELECT content, ? FROM items WHERE path = ? AND page = ? AND value = ?"
        self._db.execute(query, (data, *name))
        self.damaged.pop(name, None)
        return True

    def _rows(self, which: str, one: int, other: int = 0) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield the matching rows in key order, without keeping a query open between batches."""
        after = (b"", ENTRY)
        query = f"SELECT path, page, value FROM items WHERE (path, page) > (?3, ?4) AND ({which}) ORDER BY path, page LIMIT ?5"
        while rows := self._db.execute(query, (one, other, *after, ROWS_AT_ONCE)).fetchall():
            for path, page, value in rows:
                if (type(path), type(page), type(value)) != (bytes, int, bytes) or (path, page) < after:
                    raise Ruined("its rows are out of order or have invalid types")
                after = (path, page)
                yield path, page, value

    def listing(self, version: Version, into: Inventory, *, own: bool) -> Iterator[bool]:
        """Add the entries and block hashes of `version` to `into`, yielding after each batch of rows.

        Args:
            invalidate_corrupt: Give blocks with known corrupt pages a hash that matches nothing, so that a
                comparison transfers them again.

        Raises:
            CorruptStoreError: The rows do not match the version's digest.
        """
        total = count = 0
        for path, rows in groupby(self._rows(f"+{_SEEN}", version.number), lambda row: row[0]):
            pages, hashes = 0, bytearray()
            for block, group in groupby(rows, lambda row: row[1] // BLOCK_PAGES):
                values = {page: value for _, page, value in group}
                total += sum(_term(path, page, value) for page, value in values.items())
                if block == ENTRY:
                    entry = into.entries[path] = _entry(path, values.get(ENTRY, b""))
                    if not 0 <= entry.size <= version.tally.size_bytes:
                        raise Ruined("a file is larger than the whole volume")
                    pages, hashes = -(-entry.size // PAGE_BYTES), bytearray(_hashes_of_zeros(entry.size))
                else:
                    if own and self.damaged:
                        values = {
                            at: b"" if (path, at, one) in self.damaged else one for at, one in values.items()
                        }
                    within = range(block * BLOCK_PAGES, min(pages, (block + 1) * BLOCK_PAGES))
                    hashes[_hash_at(block)] = joined_hash([values.get(page, ZEROS) for page in within])
                if (count := count + len(values)) >= ROWS_AT_ONCE:
                    count = 0
                    yield True
            if hashes:
                into.hashes[path] = bytes(hashes)
        if _digest(total) != version.tally.digest:
            raise Ruined("its rows do not match their digest")

    def plan(self, base: int, version: int) -> Iterator[Planned]:
        """Yield the changes that turn the older version `base` into `version`.

        Each page appears at most once.
        """
        for path, keys in groupby(self._touched(base, version), lambda key: key[0]):
            old, entry = self.entry(base, path), self.entry(version, path)
            if entry is None:
                if old is not None:
                    yield Gone(path)
                continue
            yield entry
            like = path if old and old.size else self._alike(base, version, entry)
            pages = (
                page for page, _ in groupby(key[1] for key in keys) if 0 <= page * PAGE_BYTES < entry.size
            )
            for _, run in groupby(enumerate(pages), lambda one: (one[1] - one[0], one[1] // BLOCK_PAGES)):
                first, *more = (page for _, page in run)
                yield Span(
                    path, first, min((1 + len(more)) * PAGE_BYTES, entry.size - first * PAGE_BYTES), like
                )

    def _touched(self, base: int, version: int) -> Iterable[tuple[Any, ...]]:
        came = "{0}born > ?2 AND {0}born <= ?1 AND (died IS NULL OR died > ?1)"
        went = "{0}died > ?2 AND {0}died <= ?1 AND +born <= ?2"
        keys = self._db.execute(
            f"SELECT path, page FROM items INDEXED BY births WHERE {came} UNION ALL "
            f"SELECT path, page FROM items INDEXED BY deaths WHERE {went} LIMIT ?3".format(""),
            (version, base, SORTED_MAX),
        ).fetchall()
        # The unary plus stops SQLite from using an index that would require sorting afterward.
        return (
            sorted(keys)
            if len(keys) < SORTED_MAX
            else self._rows(f"{came} OR {went}".format("+"), version, base)
        )

    def _alike(self, base: int, version: int, entry: Entry) -> bytes:
        """Return a file in `base` with the same first page as `entry`, which is likely its source in a rename
        or copy.
        """
        if not base or not entry.size:
            return b""
        query = (
            f"SELECT path FROM items INDEXED BY beginnings WHERE NOT page AND value = ?2 AND {_SEEN} LIMIT 1"
        )
        return self._one(query, base, self._row(version, entry.path, 0)[1]) or b""


def compared(had: Inventory, wanted: Inventory) -> Iterator[Planned]:
    """Yield the changes that turn the tree `existing` into the tree `wanted`.

    Holes in files are preserved.
    """
    for path in sorted(had.entries.keys() - wanted.entries.keys(), reverse=True):
        yield Gone(path)
    for path, entry in wanted.entries.items():
        before, old, new = had.entries.get(path), had.hashes.get(path, b""), wanted.hashes.get(path, b"")
        if (before, old) == (entry, new):
            continue
        yield entry
        zeros, blocks_had = _hashes_of_zeros(entry.size), blocks_in(before.size) if before else 0
        for block in range(blocks_in(entry.size)):
            if new[_hash_at(block)] != (old if block < blocks_had else zeros)[_hash_at(block)]:
                yield Span(path, block * BLOCK_PAGES, min(BLOCK_BYTES, entry.size - block * BLOCK_BYTES))


@contextlib.contextmanager
def failures(path: Path) -> Iterator[None]:
    """Convert SQLite and OS errors inside the context into `CollaError`.

    The result is a `CorruptStoreError` or has the code `disk_full`, `unreadable` or `disk_failed`.
    """
    try:
        with disk_errors(path):
            yield
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise Ruined(error) from error
        if code == sqlite3.SQLITE_FULL:
            raise full_disk() from error
        raise CollaError(
            "disk_failed", f"A disk operation failed on this node ({error}).", "Check the disk's health and free space."
        ) from error


_FIELDS = msgspec.msgpack.Decoder(tuple[int, int, int, int, int, int, bytes])


def _entry(path: bytes, value: bytes) -> Entry:
    try:
        return Entry(path, *_FIELDS.decode(value))
    except UNDECODABLE as error:
        raise Ruined("an entry cannot be decoded") from error


def _term(path: bytes, page: int, value: bytes) -> int:
    return int.from_bytes(
        hashlib.blake2b(b"%b\0%d\0%b" % (path, page, value), digest_size=DIGEST_BYTES).digest()
    )


def _digest(total: int) -> bytes:
    return (total % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES)


def _hash_at(block: int) -> slice:
    return slice(block * HASH_BYTES, (block + 1) * HASH_BYTES)


_ZERO_BLOCKS = [b"", *(joined_hash([ZEROS] * (pages + 1)) for pages in range(BLOCK_PAGES))]


def _hashes_of_zeros(size_bytes: int) -> bytes:
    blocks, pages = divmod(-(-size_bytes // PAGE_BYTES), BLOCK_PAGES)
    return _ZERO_BLOCKS[BLOCK_PAGES] * blocks + _ZERO_BLOCKS[pages]
