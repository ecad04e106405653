"""The content-addressed chunks in a volume replica's store.

A chunk is one 64 KiB block of a file, or the file's shorter last block, named by the block's hash. Files,
versions and snapshots that contain the same block share one chunk. A chunk can also be *staged*: stored ahead
of the version that will need it. Chunks live in the store's SQLite file, so a synced version implies that its
chunks are synced too (decision 0049).

Invariants:
- `refs` is the number of rows in `items` that name the chunk, and both change in the same transaction.
- Only a chunk without references is ever deleted.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import NamedTuple

from colla.capture.protocol import BLOCK_BYTES, HASH_BYTES, PAGE_BYTES, combine_page_hashes, hash_page

CHUNK_ROW_BYTES = 2 * HASH_BYTES
"""The length of the value of a row in `items` that names a chunk. The value begins with the chunk's hash."""
DELETE_BATCH = 256
"""How many chunks one step of garbage collection deletes, so that writes can run in between."""

SCHEMA = f"""
CREATE TABLE chunks (hash BLOB UNIQUE, page_hashes BLOB, content INT, refs INT, expires_s INT);
CREATE INDEX unreferenced ON chunks (expires_s) WHERE refs = 0;
CREATE TRIGGER free_chunk AFTER DELETE ON chunks BEGIN DELETE FROM contents WHERE id = old.content; END;
CREATE TRIGGER release_chunk AFTER DELETE ON items
WHEN old.page >= 0 AND length(old.value) = {CHUNK_ROW_BYTES} BEGIN
    UPDATE chunks SET refs = refs - 1, expires_s = expires_s * (refs > 1)
    WHERE hash = substr(old.value, 1, {HASH_BYTES});
END;
"""


class VolumeChunk(NamedTuple):
    """Up to 64 KiB of a file, with the hashes of its 4 KiB pages."""

    data: bytes
    page_hashes: list[bytes]

    @classmethod
    def from_data(cls, data: bytes) -> VolumeChunk:
        """Hash the pages of `data`."""
        return cls(data, [hash_page(data[at : at + PAGE_BYTES]) for at in range(0, len(data), PAGE_BYTES)])

    @property
    def hash(self) -> bytes:
        """The 16-byte name of the chunk, which equals `protocol.hash_block(data)`."""
        return combine_page_hashes(self.page_hashes)

    def get_page(self, index: int) -> bytes:
        """Return the data of the page with this index within the chunk, without verifying it."""
        return self.data[index * PAGE_BYTES : (index + 1) * PAGE_BYTES]


class ChunkTable:
    """The `chunks` table of one store. Methods block, and those that write need an open transaction."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._db = database
        self.unreferenced_bytes = 0
        """The last result of `measure_unreferenced_bytes`, with an estimate of the changes since."""

    def __contains__(self, name: bytes) -> bool:
        return bool(self._db.execute("SELECT 1 FROM chunks WHERE hash = ?", (name,)).fetchone())

    def get_page_hashes(self, name: bytes) -> list[bytes] | None:
        """Return the hashes of a chunk's pages, or None if the chunk is missing or its row is corrupt."""
        query = "SELECT CAST(page_hashes AS BLOB) FROM chunks WHERE hash = ?"
        row = self._db.execute(query, (name,)).fetchone()
        return _split_hashes(name, row[0]) if row else None

    def get(self, name: bytes) -> VolumeChunk | None:
        """Return a chunk, or None if it is missing or its row is corrupt. The caller verifies the data."""
        row = self._db.execute(
            "SELECT CAST(page_hashes AS BLOB), CAST(data AS BLOB) FROM chunks "
            "LEFT JOIN contents ON id = content WHERE hash = ?",
            (name,),
        ).fetchone()
        page_hashes = _split_hashes(name, row[0]) if row else None
        return VolumeChunk(row[1] or b"", page_hashes) if page_hashes else None

    def put(self, chunk: VolumeChunk, expires_s: int = 0) -> None:
        """Store a chunk. A stored copy that differs from it, because it is corrupt, is overwritten.

        Args:
            expires_s: The Unix time until which the chunk is kept without a reference.
        """
        name = chunk.hash
        page_hashes = b"".join(chunk.page_hashes)
        execute = self._db.execute
        row = execute("SELECT content FROM chunks WHERE hash = ?", (name,)).fetchone()
        if row is None:
            content = execute("INSERT INTO contents VALUES (NULL, ?)", (chunk.data,)).lastrowid
            execute("INSERT INTO chunks VALUES (?, ?, ?, 0, ?)", (name, page_hashes, content, expires_s))
            if expires_s:
                self.unreferenced_bytes += len(chunk.data)
            return
        if self.get(name) != chunk:
            execute("REPLACE INTO contents VALUES (?, ?)", (row[0], chunk.data))
            execute("UPDATE chunks SET page_hashes = ? WHERE hash = ?", (page_hashes, name))
        if expires_s:
            execute("UPDATE chunks SET expires_s = ? WHERE hash = ?", (expires_s, name))

    def add_reference(self, name: bytes) -> None:
        """Count a new row in `items` that names this chunk. A trigger counts the row's deletion."""
        self._db.execute("UPDATE chunks SET refs = refs + 1 WHERE hash = ?", (name,))
        self.unreferenced_bytes = max(0, self.unreferenced_bytes - BLOCK_BYTES)

    def is_shared(self, name: bytes) -> bool:
        """Return whether other nodes probably have the chunk: it was staged, or several rows name it."""
        query = "SELECT 1 FROM chunks WHERE hash = ? AND (refs > 1 OR expires_s)"
        return bool(self._db.execute(query, (name,)).fetchone())

    def find_missing(self, names: Sequence[bytes]) -> list[bytes]:
        """Return those of `names` that are not stored, without duplicates."""
        return [name for name in dict.fromkeys(names) if name not in self]

    def measure_unreferenced_bytes(self) -> int:
        """Return the size of the chunks that no version needs, in whole pages."""
        query = "SELECT total(length(page_hashes)) FROM chunks WHERE refs = 0"
        self.unreferenced_bytes = int(self._db.execute(query).fetchone()[0]) // HASH_BYTES * PAGE_BYTES
        return self.unreferenced_bytes

    def delete_unreferenced(self, until_s: float, count: int = DELETE_BATCH) -> bool:
        """Delete up to `count` unreferenced chunks that expire by Unix time `until_s`, oldest first.

        Returns:
            Whether more may be left.
        """
        deleted = self._db.execute(
            "DELETE FROM chunks WHERE rowid IN "
            "(SELECT rowid FROM chunks WHERE refs = 0 AND expires_s <= ? ORDER BY expires_s LIMIT ?)",
            (until_s, count),
        )
        self.unreferenced_bytes = max(0, self.unreferenced_bytes - deleted.rowcount * BLOCK_BYTES)
        return deleted.rowcount == count


def _split_hashes(name: bytes, joined: bytes | None) -> list[bytes] | None:
    if not joined or combine_page_hashes([joined]) != name:
        return None
    return [joined[at : at + HASH_BYTES] for at in range(0, len(joined), HASH_BYTES)]
