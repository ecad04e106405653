"""Verifies what nobody reads, in short steps with bounded memory, between which the store may change."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from colla.node.volumes.storage.errors import CorruptPageError, CorruptStoreError
from colla.node.volumes.storage.store import VolumeStore
from colla.node.volumes.storage.versions import VolumeVersion
from colla.volume_fs.reader import BATCH_ROWS, BLOCK_COLUMNS
from colla.volume_fs.rows import BLOCK_PAGES, BlockRow, encode_sum, weigh_inode, weigh_name

STEP_BLOCKS: Final = 32


class ScrubCursor(NamedTuple):
    """The key of the last block that a scrub has read. It stays valid across restarts."""

    inode: int = 0
    block: int = 0
    born: int = 0


def scrub_content(store: VolumeStore, cursor: tuple[int, int, int] | None = None) -> ScrubCursor | None:
    """Read the next `STEP_BLOCKS` blocks of all versions, and add the bad pages to `store.corrupt_pages`.

    Returns:
        The cursor for the next step, or None at the end.

    Raises:
        CorruptStoreError: A row is damaged.
    """
    after = ScrubCursor(*cursor) if cursor else ScrubCursor()
    query = (
        f"SELECT inode, {BLOCK_COLUMNS} FROM blocks WHERE (inode, block, born) > (?, ?, ?) "
        "ORDER BY inode, block, born LIMIT ?"
    )
    with store.reader.transaction():
        rows = store.reader.query(query, *after, STEP_BLOCKS)
        for inode, *columns in rows:
            row = store.reader.verify_block(inode, columns)
            if (inode, row.block, row.born) <= after:
                raise CorruptStoreError("its rows are out of order")
            after = ScrubCursor(inode, row.block, row.born)
            _scrub_block(store, inode, row)
    return after if len(rows) == STEP_BLOCKS else None


def _scrub_block(store: VolumeStore, inode: int, row: BlockRow) -> None:
    first = 0
    while first < BLOCK_PAGES:
        try:
            store.reader.read_block(inode, row, first)
        except CorruptPageError as error:
            first = error.page[1] % BLOCK_PAGES + 1  # The store has noted it.
        else:
            return


def verify_version(store: VolumeStore, version: VolumeVersion) -> Iterator[bool]:
    """Check the shared rows of a retained version against its digest, and yield True after each step.

    Raises:
        CorruptStoreError: A row is damaged or lost.
    """
    total = 0
    for count, weight in enumerate(_weigh_rows(store, version.number), 1):
        total += weight
        if count % BATCH_ROWS == 0:
            yield True
    if encode_sum(total) != version.totals.digest:
        raise CorruptStoreError("its rows do not match their digest")


def _weigh_rows(store: VolumeStore, version: int) -> Iterator[int]:
    """Yield what each row adds to the digest. A block adds nothing itself, but must match its inode."""
    inode = 0
    while inodes := store.reader.list_inodes(inode, BATCH_ROWS, version):
        for inode, row in inodes:
            yield weigh_inode(inode, row)
            if row.record.links and row.record.size:
                yield from (0 for _ in store.reader.iterate_content(inode, row, version))
    after = (0, b"")
    while names := store.reader.list_all_names(after, BATCH_ROWS, version):
        yield from map(weigh_name, names)
        after = names[-1][:2]
