"""A volume's full contents as a stream of changes.

Parents come first, and each file is followed by its pages in order. All-zero pages may be omitted. Any node
that may run the service can have produced a stream, so nothing is written from one until `validated_batches`
has checked it.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator
from typing import Final, TypeAlias

from colla.environments.bridge.changes import (
    ENTRIES_MAX,
    FILE,
    FOLDER,
    PAGE_BYTES,
    Change,
    Entry,
    Pages,
    is_path,
)
from colla.model.errors import CollaError

PORTION_BYTES: Final = 1 << 20
"""The approximate size of a batch that is passed to a thread or sent to a peer."""
CHANGE_BYTES: Final = 256
"""The size that each change counts for in addition to its path and content."""

Tree: TypeAlias = AsyncIterable[Change]
Portion: TypeAlias = list[Entry | Pages]


def unsound(what: str) -> CollaError:
    """Build the `bad_data` error for volume contents that are invalid."""
    return CollaError(
        "bad_volume_data",
        f"The volume data cannot be used: {what}.",
        "Choose another snapshot. Run `colla snapshot ls` to list them.",
    )


async def portions(tree: Tree) -> AsyncIterator[Portion]:
    """Validate a stream of volume contents and yield it in batches of about `BATCH_BYTES`.

    Raises:
        CollaError: `bad_data` at the first change that is out of order or whose parent is not a directory.
    """
    kinds = {b"": FOLDER}
    last, reached = Entry(b"", FOLDER), 0
    portion: Portion = []
    size = 0
    async for change in tree:
        if isinstance(change, Entry):
            placed = is_path(change.path) and kinds.get(change.path.rpartition(b"/")[0]) == FOLDER
            if not placed or change.path in kinds or len(kinds) > ENTRIES_MAX:
                raise unsound(f"{change.path.decode(errors='replace')!r} is an invalid, duplicate or misplaced entry")
            kinds[change.path], last, reached = change.kind, change, 0
            size += len(change.target)
        elif isinstance(change, Pages) and (change.path, FILE) == (last.path, last.kind):
            start = change.first * PAGE_BYTES
            end = start + len(change.data)
            if not reached <= start < end <= last.size or (end % PAGE_BYTES and end != last.size):
                raise unsound("file data is out of order or exceeds the file's size")
            reached = end
            size += len(change.data)
        else:
            raise unsound("file data does not follow its file entry")
        portion.append(change)
        size += CHANGE_BYTES + len(change.path)
        if size >= PORTION_BYTES:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion


async def checked(tree: Tree) -> AsyncIterator[Change]:
    """Validate a stream of volume contents like `validated_batches`, but yield the changes one by one."""
    async for portion in portions(tree):
        for change in portion:
            yield change
