"""Lists a stored version for the fallback's sidecar, and reads the blocks that the sidecar lacks."""

import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from colla.capture.fallback.inventory import (
    UNKNOWN_HASH,
    VolumeInventory,
    diff_inventories,
    locate_hash,
    resize_hashes,
)
from colla.capture.protocol import DIRECTORY, FileChange, PageWrite, PathDeletion, encode
from colla.volume_format.pages import BLOCK_BYTES, PAGE_BYTES
from colla.volumes.replica.volume_replica import VolumeReplica
from colla.volumes.storage.lost_files import LostFiles
from colla.volumes.storage.path_reader import LongPaths, PathReader
from colla.volumes.storage.store import VolumeVersion

LISTED_PER_STEP: Final = 1024
"""How many entries and hashes are listed in one visit to the store's thread."""
MESSAGES_PER_STEP: Final = 32


async def take_in_steps[T](
    volume_replica: VolumeReplica, items: Iterator[T], count: int
) -> AsyncIterator[list[T]]:
    """Advance `items`, which must read no content, on the store's thread. Yield up to `count` at a time.

    Raises:
        CollaError: As `VolumeReplica.run`.
    """
    reader = volume_replica.store.reader

    def take() -> list[T]:
        with reader.transaction():  # Otherwise each query takes the locks, which costs as much again.
            return list(itertools.islice(items, count))

    while step := await volume_replica.run(take):
        yield step


class VolumeListing:
    """The inventory of a version, which must stay readable. Methods raise `CollaError`."""

    def __init__(
        self,
        volume_replica: VolumeReplica,
        version: VolumeVersion,
        omitted: LongPaths | None = None,
    ) -> None:
        self._volume_replica = volume_replica
        self._reader = PathReader(volume_replica.store, version, omitted)
        self.inventory = VolumeInventory()
        self.lost = LostFiles()

    async def fill(
        self, covers: Callable[[bytes], bool], on_progress: Callable[[], None], *, hides_corrupt: bool
    ) -> None:
        """List the paths that the service `covers`. The others stay untouched in the store.

        Args:
            hides_corrupt: Give corrupt blocks a hash that matches nothing, so that the sidecar sends them.

        Raises:
            InventoryTooLargeError, PathTooLongError: Only a mount can serve this version.
        """
        async for _ in take_in_steps(
            self._volume_replica, self._list(covers, hides_corrupt), LISTED_PER_STEP
        ):
            on_progress()

    def _list(self, covers: Callable[[bytes], bool], hides_corrupt: bool) -> Iterator[None]:
        first_names: dict[int, bytes] = {}
        corrupt_blocks: dict[int, list[int]] = {}
        for inode, page, _ in self._volume_replica.store.corrupt_pages if hides_corrupt else ():
            corrupt_blocks.setdefault(inode, []).append(page * PAGE_BYTES // BLOCK_BYTES)
        for stored in self._reader.walk():
            yield None
            entry = stored.entry
            if not covers(entry.path):
                continue
            if entry.kind != DIRECTORY and stored.record.links > 1:  # Its first name may have been left out.
                entry = replace(entry, link=first_names.get(stored.inode, b""))
                first_names.setdefault(stored.inode, entry.path)
            self.inventory.add(entry)
            if not entry.content_bytes:
                continue
            hashes = self.inventory.hashes[entry.path] = resize_hashes(b"", entry.size)
            for block, block_hash in self._reader.list_block_hashes(stored):
                hashes[locate_hash(block)] = (
                    UNKNOWN_HASH if block in corrupt_blocks.get(stored.inode, ()) else block_hash
                )
                yield None

    async def encode_inventory(self) -> AsyncIterator[bytes]:
        """Yield the frames of the inventory."""
        frames = map(encode, self.inventory.to_messages())
        async for step in take_in_steps(self._volume_replica, frames, MESSAGES_PER_STEP):
            yield b"".join(step)

    async def encode_changes(self, existing: VolumeInventory) -> AsyncIterator[bytes]:
        """Yield the frames of the changes that turn the sidecar's files into this version.

        Afterward, `lost` has the files that could not be read. They are half written, and unusable.
        """
        plan = diff_inventories(existing, self.inventory, _BlockSpan)
        async for step in take_in_steps(self._volume_replica, plan, MESSAGES_PER_STEP):
            changes = await self.lost.load(
                step, lambda part: self._volume_replica.run(partial(self._load, part))
            )
            yield b"".join(encode(change) for change in changes if not self._is_withdrawal(change))
        if lost := self.lost.paths:
            # The plan has no step for a hard link that exists already.
            lost.update([path for path, entry in self.inventory.entries.items() if entry.link in lost])

    def _is_withdrawal(self, change: FileChange) -> bool:
        """Return whether a change deletes a plain file that may have the last copy of another lost page."""
        return isinstance(change, PathDeletion) and change.path in self.lost.paths

    def _load(self, step: Sequence[FileChange | _BlockSpan]) -> list[FileChange]:
        return [self._load_span(change) if isinstance(change, _BlockSpan) else change for change in step]

    def _load_span(self, span: _BlockSpan) -> PageWrite:
        return PageWrite(span.path, span.first_page, self._reader.read(*span))


class _BlockSpan(NamedTuple):
    path: bytes
    first_page: int
    size_bytes: int
