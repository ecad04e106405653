"""Finds the blocks of a file that differ from the node's copy, by reading all that are not within a hole.

This module uses only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from .file_tree import LedgerEntry, find_data_blocks
from .protocol import BLOCK_BYTES, HASH_BYTES, count_blocks, hash_block, hash_zeros, locate_hash

HOLE_STEP_BLOCKS: Final = 1024
"""The hashes of a hole are compared in steps of this many blocks."""
ZERO_BLOCK: Final = bytes(BLOCK_BYTES)
"""All new holes share this object, so that the caller can keep many of them in memory."""


def compare_blocks(old: LedgerEntry | None, new: LedgerEntry, file: int) -> Iterator[tuple[int, bytes]]:
    """Fill in the hashes of `new` from `file`, and yield the number and data of each block unlike `old`."""
    size, done = new.entry.size, 0
    new.hashes = bytearray(hash_zeros(size))
    # The node extends a file with zeros.
    old_end = count_blocks(min(size, old.entry.size)) * HASH_BYTES if old else 0
    stored = (old.hashes[:old_end] if old else b"").ljust(old_end, b"\0") + new.hashes[old_end:]
    for blocks in [*find_data_blocks(file, size), range(count_blocks(size), count_blocks(size))]:
        for block in _find_differences(stored, new.hashes, range(done, blocks.start)):
            yield block, ZERO_BLOCK[: size - block * BLOCK_BYTES]
        for block in blocks:
            count = min(BLOCK_BYTES, size - block * BLOCK_BYTES)
            data = os.pread(file, count, block * BLOCK_BYTES).ljust(count, b"\0")
            new.hashes[locate_hash(block)] = found = hash_block(data)
            if found != stored[locate_hash(block)]:
                yield block, data
        done = blocks.stop


def _find_differences(stored: bytes | bytearray, hashes: bytearray, blocks: range) -> Iterator[int]:
    for first in blocks[::HOLE_STEP_BLOCKS]:
        end = min(blocks.stop, first + HOLE_STEP_BLOCKS)
        if stored[first * HASH_BYTES : end * HASH_BYTES] != hashes[first * HASH_BYTES : end * HASH_BYTES]:
            yield from (at for at in range(first, end) if stored[locate_hash(at)] != hashes[locate_hash(at)])
