"""Finds the blocks of a file that differ from the node's copy, by reading all that are not within a hole.

This module uses only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Final

from ..file_tree import LedgerEntry, find_data_blocks
from ..protocol import BLOCK_BYTES, count_blocks, find_differing_blocks, hash_block, hash_zeros, locate_hash

ZERO_BLOCK: Final = bytes(BLOCK_BYTES)
"""All new holes share this object, so that the caller can keep many of them in memory."""


def compare_blocks(
    old: LedgerEntry | None, new: LedgerEntry, file: int, on_progress: Callable[[], None]
) -> Iterator[tuple[int, bytes]]:
    """Fill in the hashes of `new` from `file`, and yield the number and data of each block unlike `old`.

    `on_progress` is called for each block that is read.
    """
    size = new.entry.size
    done = 0
    new.hashes = hash_zeros(size)
    old_blocks = count_blocks(min(size, old.entry.size)) if old else 0
    stored = old.hashes if old else b""
    for blocks in [*find_data_blocks(file, size), range(count_blocks(size), count_blocks(size))]:
        for block in find_differing_blocks(stored, new.hashes, range(done, min(blocks.start, old_blocks))):
            yield block, ZERO_BLOCK[: size - block * BLOCK_BYTES]
        for block in blocks:
            on_progress()
            count = min(BLOCK_BYTES, size - block * BLOCK_BYTES)
            data = os.pread(file, count, block * BLOCK_BYTES).ljust(count, b"\0")
            # The node extends a file with zeros.
            before = (stored if block < old_blocks else new.hashes)[locate_hash(block)]
            new.hashes[locate_hash(block)] = found = hash_block(data)
            if found != before:
                yield block, data
        done = blocks.stop
