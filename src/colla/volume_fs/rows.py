"""The format of a store: multi-version (MVCC) rows for inodes, names and pages, in one SQLite file.

Each row has the version that created it (`born`) and possibly the one that replaced it (`died`). A block of
64 KiB has `SLOTS` keys. The first holds a chunk, which files share, and the others hold single pages that lie
over the chunk.

An inode is *shared* with other nodes if one of its names is. All other inodes are *local*: excluded files,
background files that are not published yet, and deleted files that are still in use. The digest is a sum over
the shared inodes and names. An inode's row has the sum over its pages, so that sharing or withdrawing a file
changes no row of its content.
"""

from __future__ import annotations

import enum
import errno
import marshal
import sqlite3
import stat
import struct
import zlib
from typing import Any, Final, NamedTuple

from blake3 import blake3

STORE_VERSION: Final = 4
STORE_FILE: Final = "store.db"
ROOT: Final = 1
PAGE_BYTES: Final = 4096
BLOCK_PAGES: Final = 16
BLOCK_BYTES: Final = BLOCK_PAGES * PAGE_BYTES
SLOTS: Final = BLOCK_PAGES + 1
HASH_BYTES: Final = 16
SUM_MODULUS: Final = 1 << 8 * HASH_BYTES
END_BLOCK: Final = 1 << 40
"""No file has this many blocks."""
NEWEST: Final = 1 << 62
"""A version that sees every row that has not been replaced, including those of the open version."""
DENSE_BYTES: Final = 64 << 20
"""This much of a file counts by its length, because a write to a mapped hole cannot fail."""
ZERO_PAGE: Final = bytes(PAGE_BYTES)
TABLE_KEYS: Final = {"inodes": "inode, born", "names": "parent, name, born", "pages": "inode, slot, born"}

Buffer = bytes | memoryview


class NameState(enum.IntEnum):
    """Whether a name is replicated.

    `PENDING` and `PUBLISHED` are names in a background directory, before and after their file's pre-copy.
    """

    REPLICATED = 0
    PUBLISHED = 1
    PENDING = 2
    EXCLUDED = 3


SCHEMA: Final = f"""
PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; BEGIN;
CREATE TABLE inodes (inode INT, born INT, died INT, value BLOB, shared BLOB, held INT, is_deleted INT,
    page_sum BLOB, PRIMARY KEY (inode, born)) WITHOUT ROWID;
CREATE TABLE names (parent INT, name BLOB, born INT, died INT, inode INT, kind INT, state INT,
    PRIMARY KEY (parent, name, born)) WITHOUT ROWID;
CREATE TABLE pages (inode INT, slot INT, born INT, died INT, hash BLOB, content INT,
    PRIMARY KEY (inode, slot, born)) WITHOUT ROWID;
CREATE TABLE chunks (content INTEGER PRIMARY KEY, hash BLOB UNIQUE, hashes BLOB, checksum BLOB, refs INT);
CREATE TABLE contents (id INTEGER PRIMARY KEY, data BLOB);
CREATE TABLE head (value BLOB);
CREATE INDEX deleted_inodes ON inodes (inode) WHERE is_deleted;
CREATE INDEX held_inodes ON inodes (held) WHERE held IS NOT NULL;
CREATE INDEX pending_names ON names (inode) WHERE state = {NameState.PENDING:d};
{"".join(f"CREATE INDEX {table}_born ON {table} (born);" for table in TABLE_KEYS)}
{"".join(f"CREATE INDEX {table}_died ON {table} (died) WHERE died IS NOT NULL;" for table in TABLE_KEYS)}
CREATE TRIGGER free_page AFTER DELETE ON pages WHEN old.slot % {SLOTS} BEGIN
    DELETE FROM contents WHERE id = old.content; END;
CREATE TRIGGER release_chunk AFTER DELETE ON pages WHEN NOT old.slot % {SLOTS} BEGIN
    UPDATE chunks SET refs = refs - 1 WHERE content = old.content;
    DELETE FROM chunks WHERE content = old.content AND NOT refs; END;
CREATE TRIGGER free_chunk AFTER DELETE ON chunks BEGIN DELETE FROM contents WHERE id = old.content; END;
PRAGMA user_version = {STORE_VERSION}; COMMIT;
"""
_PRAGMAS: Final = """
PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF; PRAGMA cell_size_check = ON;
PRAGMA journal_size_limit = 8388608; PRAGMA temp_store = MEMORY;
"""
_SHARED: Final = struct.Struct("<4IQqI")
_PAGE_NUMBER: Final = struct.Struct("<Q")


class CorruptRowError(OSError):
    """A row of the store does not match its hash. The program's system call fails with EIO."""

    def __init__(self, what: str) -> None:
        super().__init__(errno.EIO, f"{what} is corrupt on this disk")


def connect(path: str) -> sqlite3.Connection:
    """Open a connection that one thread at a time may use, and that begins no transaction by itself."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    connection.executescript(_PRAGMAS)
    return connection


def hash_bytes(data: Buffer) -> bytes:
    """Return the first 16 bytes of the BLAKE3 hash."""
    return blake3(data).digest(HASH_BYTES)


def compute_checksum(chunk_hash: bytes, data: bytes) -> bytes:
    """Return a hash of a chunk's stored data. It verifies all pages three times as fast as their hashes."""
    return blake3(data, key=2 * chunk_hash).digest(HASH_BYTES)


ZERO_HASH: Final = hash_bytes(ZERO_PAGE)


def weigh_page(page: int, page_hash: bytes) -> int:
    """Return what a page adds to its file's sum. Zeros add nothing, like a hole."""
    if page_hash == ZERO_HASH:
        return 0
    return int.from_bytes(hash_bytes(_PAGE_NUMBER.pack(page) + page_hash))


def weigh_inode(number: int, shared: bytes | None) -> int:
    """Return what an inode adds to the digest, given the column `shared`."""
    return int.from_bytes(hash_bytes(b"inode %d %b" % (number, shared))) if shared else 0


def weigh_name(parent: int, name: bytes, entry: DirectoryEntry | None) -> int:
    """Return what a name adds to the digest."""
    if entry is None or not entry.is_shared:
        return 0
    return int.from_bytes(hash_bytes(b"name %d %d %b" % (parent, entry.inode, name)))


def encode_checked(fields: tuple[Any, ...]) -> bytes:
    """Encode values that never leave this node, with a checksum."""
    body = marshal.dumps(fields, 2)
    return zlib.crc32(body).to_bytes(4) + body


def decode_checked(value: bytes) -> tuple[Any, ...]:
    """Reverse `encode_checked`, or raise `CorruptRowError`."""
    if zlib.crc32(body := value[4:]).to_bytes(4) != value[:4]:
        raise CorruptRowError("a record")
    return tuple(marshal.loads(body))


class DirectoryEntry(NamedTuple):
    """What a name refers to. `kind` is the file type as in `d_type`, and `state` is a `NameState`."""

    inode: int
    kind: int
    state: int

    @property
    def is_shared(self) -> bool:
        """Whether other nodes have this name."""
        return self.state <= NameState.PUBLISHED


class StoreHead(NamedTuple):
    """The newest committed version.

    Attributes:
        version: A counter that is local to this store.
        digest: The sum over the shared rows. A version that changes only local rows keeps it.
        last_inode: The highest inode number so far. No number is used twice.
        size_bytes: The size of the files that are not excluded or deleted.
        disk_bytes: The size of all files.
        entries: The number of names.
        rules: The excluded and background directories according to which the names have their states.
    """

    version: int = 0
    digest: int = 0
    last_inode: int = 0
    size_bytes: int = 0
    disk_bytes: int = 0
    entries: int = 0
    rules: tuple[tuple[bytes, int], ...] = ()


class InodeRecord(NamedTuple):
    """The columns of an inode's row, except that `shared` still lacks the sum over the pages."""

    value: bytes
    shared: bytes | None
    held: int | None
    is_deleted: bool


class Inode:
    """A file, directory or other entry.

    Attributes:
        links: The number of its names in each `NameState`.
        blocks: How many of its blocks are not holes.
        target: The target of a symbolic link.
        held: For a published background file that is being changed, the version, size and mtime that other
            nodes keep until it is published again. Otherwise None.
        shared_in: The last version in which other nodes received a change of its content.
        parent: The directory above a directory.
        zone: The `NameState` of new names in a directory, with `PUBLISHED` for a background directory.
        anchor: The path of a directory below which an excluded or background one may lie, and otherwise b"".
        charged: What the volume's `size_bytes` and `disk_bytes` include for it. This is not stored.
    """

    __slots__ = (
        "anchor", "atime_ns", "blocks", "charged", "ctime_ns", "gid", "held", "links", "mode", "mtime_ns",
        "number", "parent", "shared_in", "size", "target", "uid", "xattrs", "zone",
    )  # fmt: skip

    def __init__(
        self,
        number: int,
        mode: int,
        uid: int,
        gid: int,
        atime_ns: int,
        mtime_ns: int,
        ctime_ns: int,
        size: int = 0,
        blocks: int = 0,
        links: list[int] | None = None,
        target: bytes = b"",
        xattrs: dict[bytes, bytes] | None = None,
        held: tuple[int, int, int] | None = None,
        shared_in: int = 0,
        parent: int = ROOT,
        zone: int = 0,
        anchor: bytes = b"",
    ) -> None:
        self.number = number
        self.mode = mode
        self.uid = uid
        self.gid = gid
        self.atime_ns = atime_ns
        self.mtime_ns = mtime_ns
        self.ctime_ns = ctime_ns
        self.size = size
        self.blocks = blocks
        self.links = links or [0, 0, 0, 0]
        self.target = target
        self.xattrs = xattrs or {}
        self.held = held
        self.shared_in = shared_in
        self.parent = parent
        self.zone = zone
        self.anchor = anchor
        self.charged = self.measure(size, blocks)

    @property
    def shared_links(self) -> int:
        """The number of names that other nodes have."""
        return self.links[0] + self.links[1]

    @property
    def is_directory(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_dense(self) -> bool:
        """Whether no block is a hole."""
        return self.blocks * BLOCK_BYTES >= self.size

    def measure(self, size: int, blocks: int) -> tuple[int, int]:
        """Return what it would add to `size_bytes` and `disk_bytes` with this length and these blocks."""
        used = min(size, max(DENSE_BYTES, blocks * BLOCK_BYTES))
        if self.xattrs:
            used += sum(len(name) + len(value) for name, value in self.xattrs.items())
        is_counted = self.links[0] or self.links[1] or self.links[2]
        return used if is_counted else 0, used

    def encode(self) -> InodeRecord:
        """Return its row."""
        fields = (
            self.mode, self.uid, self.gid, self.atime_ns, self.mtime_ns, self.ctime_ns, self.size,
            self.blocks, self.links, self.target, self.xattrs, self.held, self.shared_in, self.parent,
            self.zone, self.anchor,
        )  # fmt: skip
        version, size, mtime_ns = self.held or (None, self.size, self.mtime_ns)
        shared = None
        if links := self.shared_links:
            shared = _SHARED.pack(self.mode, self.uid, self.gid, links, size, *divmod(mtime_ns, 10**9))
            shared += self.target + b"\0"
            for name, value in sorted(self.xattrs.items()):
                shared += b"%b\0%d\0%b" % (name, len(value), value)
        return InodeRecord(encode_checked(fields), shared, version, not any(self.links))


def read_shared_status(shared: bytes) -> tuple[int, int, int]:
    """Return the mode, the number of links and the size in an inode's column `shared`."""
    mode, _, _, links, size, _, _ = _SHARED.unpack_from(shared)
    return mode, links, size
