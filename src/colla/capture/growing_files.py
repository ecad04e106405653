"""Decides when a consistency point should wait because a large file is still growing.

Every consistency point reads a changed file in full, so taking many of them during one long upload or
recording costs quadratic time. Waiting never releases a response, so it cannot lose an acknowledged write.
This module uses only the standard library.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection
from typing import Final

from .file_tree import CaptureLedger, FileTree

LARGE_FILE_BYTES: Final = 16 << 20
BARRIER_REST_S, BACKGROUND_REST_S = 0.25, 2.0
"""How long a file's size must stay the same for it to be at rest: with a pending barrier, and without one."""
WAIT_S_MAX: Final = 60.0
CANDIDATES_MAX: Final = 256
"""If more paths than this have changed, looking for a growing file would cost more than it saves."""


class GrowthMonitor:
    """Watches the size of one large changed file at a time."""

    def __init__(self, tree: FileTree, ledger: CaptureLedger) -> None:
        self._tree, self._ledger = tree, ledger
        self._path, self._size, self._grew_s = b"", 0, -math.inf
        self._waiting_since_s = math.inf
        self._uncopyable = b""
        """The large file that the last freeze could not copy in time, if any."""

    def should_wait(self, dirty: Collection[bytes], *, for_barrier: bool) -> bool:
        """Return whether to postpone a batch. After `WAIT_S_MAX` without a consistency point, it never is.

        A flush barrier waits only for a file that a freeze has failed to copy. A log that grows all the time
        but can be copied therefore does not hold up responses.
        """
        now_s = time.monotonic()
        if now_s - self._waiting_since_s >= WAIT_S_MAX:
            return False
        if for_barrier:
            paths = [self._uncopyable] if self._uncopyable and self._uncopyable in dirty else []
        else:
            paths = [self._path, *dirty] if len(dirty) <= CANDIDATES_MAX else [self._path]
        rest_s = BARRIER_REST_S if for_barrier else BACKGROUND_REST_S
        if not any(path in dirty and now_s - self._find_last_growth_s(path) < rest_s for path in paths):
            return False
        self._waiting_since_s = min(self._waiting_since_s, now_s)
        return True

    def _find_last_growth_s(self, path: bytes) -> float:
        found, known = None, self._ledger.entries.get(path)
        with contextlib.suppress(PermissionError):
            found = self._tree.stat(path)
        if found is None or min(found.st_size, found.st_blocks * 512) < LARGE_FILE_BYTES:
            return -math.inf
        if found.st_size <= (known.entry.size if known else 0):
            return -math.inf
        if (path, found.st_size) != (self._path, self._size):
            age_s = abs(time.time_ns() - found.st_ctime_ns) / 1e9
            self._path, self._size, self._grew_s = path, found.st_size, time.monotonic() - age_s
        return self._grew_s

    def on_freeze(self, largest_path: bytes, staged_bytes: int, *, timed_out: bool) -> None:
        """Note the outcome of a freeze, given the largest file that it had to copy."""
        if timed_out and staged_bytes >= LARGE_FILE_BYTES:
            self._uncopyable = largest_path
        elif not timed_out and largest_path == self._uncopyable:
            self._uncopyable = b""

    def on_consistency_point(self) -> None:
        """Allow the next batch to wait again."""
        self._waiting_since_s = math.inf
