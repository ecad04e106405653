"""A volume's full contents as a stream of changes.

Parents come first, and each file is followed by its pages in order. All-zero pages may be omitted. Any node
that may run the service can have produced a stream, so nothing is written from one until `validated_batches`
has checked it.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Iterator
from typing import Final, TypeAlias

from colla.capture.protocol import (
    DIRECTORY,
    ENTRIES_MAX,
    FILE,
    PAGE_BYTES,
    FileChange,
    FileEntry,
    PageWrite,
    is_valid_path,
)
from colla.model.errors import CollaError

BATCH_BYTES: Final = 1 << 20
"""The approximate size of a batch that is passed to a thread or sent to a peer."""
CHANGE_OVERHEAD_BYTES: Final = 256
"""The size that each change counts for in addition to its path and content."""
TREE_ENTRIES_MAX: Final = ENTRIES_MAX + 1
"""An export adds the file with the secrets to a volume's entries."""

TreeStream: TypeAlias = AsyncIterable[FileChange]
TreeBatch: TypeAlias = list[FileEntry | PageWrite]


def bad_data_error(reason: str) -> CollaError:
    """Build the `bad_volume_data` error for volume contents that are invalid."""
    return CollaError(
        "bad_volume_data",
        f"The volume data cannot be used: {reason}.",
        "Choose another snapshot. Run `colla snapshot ls` to list them.",
    )


async def validated_batches(tree: TreeStream) -> AsyncIterator[TreeBatch]:
    """Check an untrusted stream of a volume's full contents, and yield its items in lists of about 1 MiB.

    In a valid stream, each path is safe, occurs once and follows its parent directory. A file's data directly
    follows its metadata, in order and within its size.

    Raises:
        CollaError: `bad_volume_data` at the first item that breaks these rules.
    """
    kinds = {b"": DIRECTORY}
    last = FileEntry(b"", DIRECTORY)
    offset = 0
    batch: TreeBatch = []
    size = 0
    async for change in tree:
        if isinstance(change, FileEntry):
            has_parent = (
                is_valid_path(change.path) and kinds.get(change.path.rpartition(b"/")[0]) == DIRECTORY
            )
            if not has_parent or change.path in kinds or len(kinds) > TREE_ENTRIES_MAX:
                raise bad_data_error(
                    f"{change.path.decode(errors='replace')!r} is an invalid, duplicate or misplaced entry"
                )
            kinds[change.path] = change.kind
            last = change
            offset = 0
            size += len(change.target)
        elif isinstance(change, PageWrite) and (change.path, FILE) == (last.path, last.kind):
            start = change.first_page * PAGE_BYTES
            end = start + len(change.data)
            if not offset <= start < end <= last.size or (end % PAGE_BYTES and end != last.size):
                raise bad_data_error("file data is out of order or exceeds the file's size")
            offset = end
            size += len(change.data)
        else:
            raise bad_data_error("file data does not follow its file entry")
        batch.append(change)
        size += CHANGE_OVERHEAD_BYTES + len(change.path)
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


async def validated_changes(tree: TreeStream) -> AsyncIterator[FileChange]:
    """Yield the items of an untrusted stream of a volume's full contents unchanged, after checking them.

    Raises:
        CollaError: `bad_volume_data` if a path is unsafe, repeated or lacks its parent directory, or if file
            data is out of order or exceeds the file's size.
    """
    async for batch in validated_batches(tree):
        for change in batch:
            yield change


async def fill_holes(tree: TreeStream) -> AsyncIterator[list[FileEntry | bytes]]:
    """Check a stream as `validated_batches` does, and yield each entry followed by all of its bytes.

    The items come in lists of about 1 MiB, however large a hole is.
    """
    batch: list[FileEntry | bytes] = []
    size = 0
    async for item in _read_contiguously(tree):
        batch.append(item)
        size += len(item) if isinstance(item, bytes) else CHANGE_OVERHEAD_BYTES + len(item.path)
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


async def _read_contiguously(tree: TreeStream) -> AsyncIterator[FileEntry | bytes]:
    offset = 0
    size = 0
    async for batch in validated_batches(tree):
        for change in batch:
            end = size if isinstance(change, FileEntry) else change.first_page * PAGE_BYTES
            for zeros in _make_zeros(end - offset):
                yield zeros
            if isinstance(change, FileEntry):
                offset = 0
                size = change.size
                yield change
            else:
                offset = end + len(change.data)
                yield change.data
    for zeros in _make_zeros(size - offset):
        yield zeros


def _make_zeros(size_bytes: int) -> Iterator[bytes]:
    return (bytes(min(BATCH_BYTES, size_bytes - at)) for at in range(0, size_bytes, BATCH_BYTES))
