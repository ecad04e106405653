"""Reads the files of a retained version from the event loop, with the repair of corrupt pages."""

from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from typing import Final

from colla.capture.protocol import FileChange, FileEntry
from colla.volume_format.pages import PAGE_BYTES
from colla.volumes.replica.volume_replica import VolumeReplica
from colla.volumes.storage.lost_files import LostFiles
from colla.volumes.storage.path_reader import LongPaths, PathReader, PathSpan, PathTooLongError
from colla.volumes.storage.scrub import verify_version
from colla.volumes.storage.store import VolumeVersion

READ_BYTES: Final = 1 << 20
"""About how much one visit to the store's thread reads. An entry counts as a page."""


class ReadView:
    """A read-only view of a pinned version. Methods raise `CollaError` if the data cannot be read."""

    def __init__(self, volume_replica: VolumeReplica, version: VolumeVersion) -> None:
        self.volume_replica = volume_replica
        self._store = volume_replica.store
        self._reader = PathReader(self._store, version)
        self.position = version.position
        self.size_bytes = version.totals.content_bytes
        self.version = version

    def changes(self, *, withdraws_lost: bool = False) -> AsyncIterator[FileChange]:
        """Yield the volume's full contents as the changes that would recreate it in an empty directory.

        The entries come depth first. A file's data follows its entry, without the blocks that are all zeros.
        Only the regular end of the stream shows that nothing is missing. `PathTooLongError` is raised only
        after everything else.

        Args:
            withdraws_lost: Whether to withdraw a file with a lost page (see `tree_stream`), and to raise
                `files_lost` after everything else. Otherwise such a page raises `CorruptPageError`.
        """
        return self._read(b"", with_links=True, withdraws_lost=withdraws_lost)

    async def get_entry(self, path: bytes) -> FileEntry | None:
        """Return the metadata of `path`, or None if it does not exist."""
        return await self.volume_replica.run(partial(self._reader.get_entry, path))

    async def list_directory(self, path: bytes, after: bytes, count_max: int) -> list[FileEntry]:
        """Return the first entries directly in `path` whose names sort after `after`."""
        return await self.volume_replica.run(partial(self._reader.list_directory, path, after, count_max))

    def read_path(self, path: bytes) -> AsyncIterator[FileChange]:
        """Yield `path` and all below it like `changes`, with lost files withdrawn and no hard links."""
        return self._read(path, with_links=False, withdraws_lost=True)

    async def _read(self, top: bytes, *, with_links: bool, withdraws_lost: bool) -> AsyncIterator[FileChange]:
        omitted = LongPaths()
        lost = LostFiles()
        plan = PathReader(self._store, self.version, omitted).plan(top, with_links=with_links)
        while batch := await self.volume_replica.run(partial(self._take_batch, plan)):
            for change in await (lost.load(batch, self._load) if withdraws_lost else self._load(batch)):
                yield change
        await self.check_omitted(omitted, lost)

    def _take_batch(self, plan: Iterator[FileEntry | PathSpan]) -> list[FileEntry | PathSpan]:
        batch = []
        size_bytes = 0
        with self._store.reader.transaction():
            while size_bytes < READ_BYTES and (step := next(plan, None)):
                batch.append(step)
                size_bytes += step.size_bytes if isinstance(step, PathSpan) else PAGE_BYTES
        return batch

    async def _load(self, batch: Sequence[FileEntry | PathSpan]) -> Sequence[FileChange]:
        return await self.volume_replica.run(partial(self._reader.load, batch))

    async def check_omitted(self, omitted: LongPaths, lost: LostFiles) -> None:
        """If a walk has left out paths, verify that it lacks nothing else, and raise an error that says so.

        Raises:
            CollaError: `files_lost` if any file is `lost`, and otherwise `path_too_long`.
        """
        if omitted.count:
            steps = verify_version(self._store, self.version)
            while await self.volume_replica.run(partial(next, steps, False)):
                pass
            error = PathTooLongError(omitted.first, omitted.count)
            raise lost.build_error(error.message) if lost.paths else error
        if lost.paths:
            raise lost.build_error()
