"""A whole state as a stream: parents first, each file followed by its pages in order, pages of zeros perhaps left out.

Whoever may run a service can have made one, so nothing is written from a stream that `portions` has not checked.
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
"""About so much is handed to a thread, or sent, at a time."""
CHANGE_BYTES: Final = 256
"""What a change counts beside its name and content."""

Tree: TypeAlias = AsyncIterable[Change]
Portion: TypeAlias = list[Entry | Pages]


def unsound(what: str) -> CollaError:
    """A state that is none (`bad_volume_data`)."""
    return CollaError(
        "bad_volume_data",
        f"These data cannot be used: {what}.",
        "Choose another state: `colla snapshot ls` lists them.",
    )


async def portions(tree: Tree) -> AsyncIterator[Portion]:
    """The same changes. Raises `CollaError("bad_volume_data")` at the first that breaks the order, or lies below a link."""
    kinds = {b"": FOLDER}
    last, reached = Entry(b"", FOLDER), 0
    portion: Portion = []
    size = 0
    async for change in tree:
        if isinstance(change, Entry):
            placed = is_path(change.path) and kinds.get(change.path.rpartition(b"/")[0]) == FOLDER
            if not placed or change.path in kinds or len(kinds) > ENTRIES_MAX:
                raise unsound(f"{change.path.decode(errors='replace')!r} is out of place")
            kinds[change.path], last, reached = change.kind, change, 0
            size += len(change.target)
        elif isinstance(change, Pages) and (change.path, FILE) == (last.path, last.kind):
            start = change.first * PAGE_BYTES
            end = start + len(change.data)
            if not reached <= start < end <= last.size or (end % PAGE_BYTES and end != last.size):
                raise unsound("content does not fit its file")
            reached = end
            size += len(change.data)
        else:
            raise unsound("content belongs to no file")
        portion.append(change)
        size += CHANGE_BYTES + len(change.path)
        if size >= PORTION_BYTES:
            yield portion
            portion, size = [], 0
    if portion:
        yield portion


async def checked(tree: Tree) -> AsyncIterator[Change]:
    """As `portions`, one by one."""
    async for portion in portions(tree):
        for change in portion:
            yield change
