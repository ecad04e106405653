"""Reads the program's files for the node's scrub of the live directories. The node judges the results.

The sidecar does this because the node may not be allowed to read a pod's files. This module uses only the
standard library.
"""

from __future__ import annotations

import contextlib
import errno
import os

from .file_tree import UNKNOWN_HASH, FileTree, find_data_blocks, ignore_missing
from .protocol import (
    BLOCK_BYTES,
    SCRUB_BLOCKS,
    ScrubRequest,
    ScrubResponse,
    hash_block,
    hash_zeros,
    locate_hash,
)


def read_for_scrub(tree: FileTree, request: ScrubRequest) -> ScrubResponse:
    """Hash the requested blocks as the program would read them now.

    The result is empty if the file is gone or closed to the sidecar. Other errors raise `OSError`.
    """
    with ignore_missing(), contextlib.suppress(PermissionError), tree.open(request.path) as file:
        start = request.first_block * BLOCK_BYTES
        end = min(os.fstat(file).st_size, start + SCRUB_BLOCKS * BLOCK_BYTES)
        if start < end:
            hashes = hash_zeros(end - start)
            for blocks in find_data_blocks(file, end, start):
                for block in blocks:
                    hashes[locate_hash(block - request.first_block)] = _read_hash(file, block)
            # The time is taken last, so that it covers every write that the hashes show.
            entry = tree.make_entry(request.path, os.fstat(file))
            assert entry is not None
            return ScrubResponse(entry.mtime_ns, bytes(hashes))
    return ScrubResponse()


def _read_hash(file: int, block: int) -> bytes:
    try:
        return hash_block(os.pread(file, BLOCK_BYTES, block * BLOCK_BYTES))
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return UNKNOWN_HASH  # The disk or the file system has noticed the corruption itself.
