"""Counts what a volume holds, so that the tracking file system can refuse a system call that exceeds a limit.

The server adds the effect of each request. It knows neither what the volume held at the start nor colla's own
files, so the sidecar corrects the replicated amounts from time to time. The limits are a little below those
at which the sidecar stops acknowledging writes and the environment kills the program. Those checks remain,
because a write to a mapping cannot fail. This module uses only the standard library.

Source: decision 0114.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from .attribute_files import FILES_MAX
from .file_tree import FileTree, VolumeScope
from .protocol import (
    BLOCK_BYTES,
    DENSE_BYTES,
    ENTRIES_MAX,
    LISTED_BYTES_MAX,
    WriteAllowance,
    count_blocks,
    measure_listed_bytes,
)

PROGRAM_ENTRIES_MAX: Final = ENTRIES_MAX - 2 * FILES_MAX
PROGRAM_LISTED_BYTES_MAX: Final = LISTED_BYTES_MAX - (1 << 20)
MARGIN_DIVISOR: Final = 64
"""This part of the size limit is left for colla's own files, like the margins of the two limits above."""
DISK_ENTRIES_MAX: Final = 900_000
UNMEASURED_BYTES_MAX = 64 << 20
"""The disk use at the start is measured only after this much growth, so that it delays no failover."""
UNMEASURED_ENTRIES_MAX = 50_000
"""Like `UNMEASURED_BYTES_MAX`, for growth in the number of entries."""
RESERVE_BYTES: Final = 256 << 20
"""Equal to `VOLUME_RESERVE_BYTES` in `colla.model.volume`, which this process cannot import."""
SECTOR_BYTES: Final = 512
NO_LIMIT: Final = 1 << 62


class VolumeUsage(NamedTuple):
    """Amounts that are limited, or changes to them. The name of a field is also the name of its limit.

    Attributes:
        size_bytes: The size of the replicated files. This and the next two count each hard link.
        listed_bytes: The size of their paths, link targets and block hashes.
        entries: The number of replicated files, directories and links.
        disk_bytes: The allocated space of all files, including excluded ones and deleted ones that are open.
        disk_entries: The number of all names.
    """

    size_bytes: int = 0
    listed_bytes: int = 0
    entries: int = 0
    disk_bytes: int = 0
    disk_entries: int = 0

    def plus(self, other: Sequence[int], factor: int = 1) -> VolumeUsage:
        """Return these amounts plus `factor` times the `other` ones."""
        return VolumeUsage(*[amount + factor * more for amount, more in zip(self, other, strict=True)])


NOTHING: Final = VolumeUsage()


class FileSystemSpace(NamedTuple):
    """What statfs(2) reports.

    Attributes:
        size_bytes: The size that the volume's owner has set. It does not include the reserve.
        free_bytes: What the replicated files leave of that size.
        available_bytes: The part of the free space that the nodes, the disk and its limit have room for.
        entries: The limit on the number of replicated entries.
        free_entries: How many more entries can be created.
    """

    size_bytes: int
    free_bytes: int
    available_bytes: int
    entries: int
    free_entries: int


class VolumeQuotaError(OSError):
    """A request would exceed `limit`, which is the name of a field of `VolumeUsage`, or `NODE_FULL`."""

    def __init__(self, limit: str) -> None:
        super().__init__(errno.ENOSPC, "the volume is full")
        self.limit = limit


class VolumeQuota:
    """The usage and limits of one mounted volume. Methods that measure raise `OSError`."""

    def __init__(self, tree: FileTree, scope: VolumeScope, spare_bytes: int) -> None:
        """`spare_bytes` is how far the disk use may exceed the size limit before the program is killed."""
        self._tree = tree
        self.scope = scope
        self._spare_bytes = spare_bytes
        self._used = self._used_at_epoch = NOTHING
        self._limits = VolumeUsage(*[NO_LIMIT] * len(NOTHING))
        self.bytes_max = 0
        self._is_corrected = self._is_disk_measured = False
        self.written_bytes = 0
        """The new content since the mount. An overwritten page needs room in a store too."""
        self.allowance = WriteAllowance(NO_LIMIT, NO_LIMIT)

    @property
    def allowed_bytes(self) -> int:
        """How much more the volume's nodes have room for. It is negative once their reserve is in use."""
        return self.allowance.written_bytes_max - self.written_bytes

    def set_size_limit(self, bytes_max: int) -> None:
        """Apply the sidecar's limit on the size of the replicated files."""
        self.bytes_max = bytes_max
        self._limits = VolumeUsage(
            bytes_max - bytes_max // MARGIN_DIVISOR,
            PROGRAM_LISTED_BYTES_MAX,
            PROGRAM_ENTRIES_MAX,
            bytes_max + self._spare_bytes * 3 // 4,
            DISK_ENTRIES_MAX,
        )

    def begin_epoch(self) -> None:
        """Note that the sidecar has taken all changes so far."""
        self._used_at_epoch = self._used

    def correct(self, replicated: Sequence[int], *, is_estimate: bool) -> None:
        """Adopt the sidecar's first three amounts, as of the epoch's start.

        An estimate is ignored unless it is the first report, because the server's count is better.
        """
        if not (is_estimate and self._is_corrected):
            reported = VolumeUsage(*replicated, *self._used_at_epoch[len(replicated) :])
            self._used = self._used.plus(reported).plus(self._used_at_epoch, -1)
            self._used_at_epoch = reported
            self._is_corrected = True

    def check(self, more: VolumeUsage) -> None:
        """Raise `VolumeQuotaError` if an amount that grows would exceed its limit."""
        for name, used, added, limit in zip(more._fields, self._used, more, self._limits, strict=True):
            if added > 0 and used + added > limit:
                raise VolumeQuotaError(name)

    def add(self, more: VolumeUsage, factor: int = 1) -> None:
        """Count a change that has been made."""
        self._used = self._used.plus(more, factor)

    def measure_space(self) -> FileSystemSpace:
        """Return the volume's size and free space. Without a limit, the size is that of the disk."""
        disk = os.statvfs(self._tree.fileno())
        size_bytes = remove_reserve(self.bytes_max) or disk.f_blocks * disk.f_frsize
        room = self._limits.plus(self._used, -1)
        free_bytes = max(0, size_bytes - max(0, self._used.size_bytes))
        available_bytes = max(
            0, min(free_bytes, room.disk_bytes, self.allowed_bytes, disk.f_bavail * disk.f_frsize)
        )
        free_entries = max(0, min(PROGRAM_ENTRIES_MAX, room.entries, room.disk_entries))
        return FileSystemSpace(size_bytes, free_bytes, available_bytes, PROGRAM_ENTRIES_MAX, free_entries)

    @property
    def should_measure_disk(self) -> bool:
        """Whether the disk use has grown so much that `measure_disk` is due."""
        return not self._is_disk_measured and (
            self._used.disk_bytes > UNMEASURED_BYTES_MAX or self._used.disk_entries > UNMEASURED_ENTRIES_MAX
        )

    def measure_disk(self, deleted_files: Iterable[int]) -> None:
        """Count the disk use of all files. `deleted_files` has the descriptors of those without a name."""
        self._is_disk_measured = True
        entries = 0
        sectors = sum(os.fstat(file).st_blocks for file in deleted_files)
        for _, found in self._tree.walk():
            entries += 1
            sectors += found.st_blocks // (1 if stat.S_ISDIR(found.st_mode) else found.st_nlink)
        self._used = self._used._replace(disk_bytes=sectors * SECTOR_BYTES, disk_entries=entries)

    def measure_name(self, path: bytes, found: os.stat_result, name: bytes) -> VolumeUsage:
        """Return what the entry at `path`, whose status is `found`, adds by having the path `name`."""
        if not self.scope.includes(name):
            return VolumeUsage(disk_entries=1)
        if (entry := self._tree.make_entry(path, found)) is None:
            return VolumeUsage(0, len(name), 1, 0, 1)
        listed_bytes = measure_listed_bytes(entry) + len(name) - len(path)
        return VolumeUsage(entry.size - self._tree.measure_holes(entry), listed_bytes, 1, 0, 1)


def remove_reserve(bytes_max: int) -> int:
    """Return the size of a volume whose limit is `bytes_max`. This is the inverse of `add_reserve`."""
    return bytes_max - max(bytes_max // 21, min(bytes_max // 2, RESERVE_BYTES))


def measure_filled_holes(file: int, size: int, start: int, end: int) -> int:
    """Return how much a write from `start` to `end` adds to a volume's size beyond the file's `DENSE_BYTES`.

    `size` is the file's length before the write. The search for the end of a run of data could take long, so
    each block is tested on its own.
    """
    holes = 0
    for block in range(max(start, DENSE_BYTES) // BLOCK_BYTES, count_blocks(end)):
        offset = block * BLOCK_BYTES
        try:
            holes += offset >= size or os.lseek(file, offset, os.SEEK_DATA) >= offset + BLOCK_BYTES
        except OSError as error:
            if error.errno not in (errno.ENXIO, errno.EINVAL):
                raise
            holes += error.errno == errno.ENXIO  # With EINVAL, the file system reports no holes.
    return holes * BLOCK_BYTES
