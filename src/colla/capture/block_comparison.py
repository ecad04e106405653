"""Finds the blocks of a changed file that differ from the node's copy.

Invariant: every block that is not within a hole is read. No part of a changed file is assumed to be
unchanged, because Linux does not report where a file was written. A file that is read repeatedly also gets
one hash per MiB, which halves the cost of its unchanged parts. This module uses only the standard library.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from typing import Final

from .file_tree import UNKNOWN_HASH, LedgerEntry
from .protocol import BLOCK_BYTES, HASH_BYTES, count_blocks, hash_block, hash_zeros, locate_hash

EXTENT_BLOCKS: Final = 16
EXTENT_BYTES: Final = EXTENT_BLOCKS * BLOCK_BYTES
HOLE_STEP_BLOCKS: Final = 1024
"""The hashes of a hole are compared in steps of this many blocks."""

DataRange = tuple[range, int | None]
"""Blocks that are not holes, and the offset of their data in a file. None means one unchanged whole MiB."""


def split_into_extents(blocks: range) -> Iterator[range]:
    """Yield the parts of `blocks` that lie within each MiB of their file."""
    for first in (
        range(blocks.start - blocks.start % EXTENT_BLOCKS, blocks.stop, EXTENT_BLOCKS) if blocks else ()
    ):
        yield range(max(blocks.start, first), min(blocks.stop, first + EXTENT_BLOCKS))


def is_extent_unchanged(old: LedgerEntry, file: int, blocks: range) -> bool:
    """Read `blocks` of `file`, and return whether they are a whole MiB that has the same hash in `old`."""
    known = old.extent_hashes[locate_hash(blocks.start // EXTENT_BLOCKS)]
    if len(blocks) < EXTENT_BLOCKS or not known:
        return False
    return _hash_extent(os.pread(file, EXTENT_BYTES, blocks.start * BLOCK_BYTES)) == known


def _hash_extent(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:HASH_BYTES]


def compare_blocks(
    old: LedgerEntry | None, new: LedgerEntry, file: int, extents: list[DataRange]
) -> Iterator[tuple[int, bytes]]:
    """Fill in the hashes of `new`, and yield the number and data of each block that differs from `old`.

    Empty data is yielded after reading unchanged blocks, so that the caller can do other work in between.

    Args:
        extents: The ascending ranges of blocks that are not holes, and where their data is in `file`.
    """
    size, done = new.entry.size, 0
    extent_hashes = bytearray(size // EXTENT_BYTES * HASH_BYTES if old else 0)
    new.hashes = bytearray(hash_zeros(size))
    # The node extends a file with zeros.
    old_end = count_blocks(min(size, old.entry.size)) * HASH_BYTES if old else 0
    stored = (old.hashes[:old_end] if old else b"").ljust(old_end, b"\0") + new.hashes[old_end:]
    for blocks, start in [*extents, (range(count_blocks(size), count_blocks(size)), 0)]:
        for block in _find_differences(stored, new.hashes, range(done, blocks.start)):
            yield block, bytes(min(BLOCK_BYTES, size - block * BLOCK_BYTES))
        for part in split_into_extents(blocks):
            first, end, extent = part.start, part.stop, locate_hash(part.start // EXTENT_BLOCKS)
            known = old.extent_hashes[extent] if old else b""
            count, found = min(size, end * BLOCK_BYTES) - first * BLOCK_BYTES, b""
            if start is not None:
                data = os.pread(file, count, start + (first - blocks.start) * BLOCK_BYTES).ljust(count, b"\0")
                if old is not None and count == EXTENT_BYTES:
                    extent_hashes[extent] = found = _hash_extent(data)
            if start is None or (known and found == known):
                place = slice(first * HASH_BYTES, end * HASH_BYTES)
                new.hashes[place], extent_hashes[extent] = stored[place], known or UNKNOWN_HASH
                yield first, b""
                continue
            for block in range(first, end):
                content = data[(block - first) * BLOCK_BYTES : (block - first + 1) * BLOCK_BYTES]
                new.hashes[locate_hash(block)] = found = hash_block(content)
                yield block, content if found != stored[locate_hash(block)] else b""
        done = blocks.stop
    new.extent_hashes = bytes(extent_hashes)


def _find_differences(stored: bytes | bytearray, hashes: bytearray, blocks: range) -> Iterator[int]:
    for first in blocks[::HOLE_STEP_BLOCKS]:
        end = min(blocks.stop, first + HOLE_STEP_BLOCKS)
        if stored[first * HASH_BYTES : end * HASH_BYTES] != hashes[first * HASH_BYTES : end * HASH_BYTES]:
            yield from (at for at in range(first, end) if stored[locate_hash(at)] != hashes[locate_hash(at)])
