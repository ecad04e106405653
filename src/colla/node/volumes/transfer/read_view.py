"""Reads one version of a volume by path."""

from __future__ import annotations

from collections.abc import AsyncIterator

from colla.capture.protocol import FileChange, FileEntry
from colla.node.volumes.ingest.trial import MARKER_PATH
from colla.node.volumes.replica.volume_replica import (
    VolumeReplica,
)
from colla.node.volumes.storage.store import VolumeVersion


class ReadView:
    """A read-only view of a volume at one point in time. Later writes do not affect it."""

    def __init__(self, volume_replica: VolumeReplica, version: VolumeVersion) -> None:
        self._volume_replica = volume_replica
        self._store = volume_replica.store
        self._version = version
        self.position = version.position
        self.size_bytes = version.totals.size_bytes
        self.version = version

    async def changes(self) -> AsyncIterator[FileChange]:
        """Yield the volume's full contents as the changes that would recreate it in an empty directory.

        The metadata of each file, directory or link comes in path order. A file's metadata is followed by its
        data, without the 4 KiB pages that hold only zeros.

        Raises:
            CollaError: The stored data is corrupt or cannot be read.
        """
        # Listing verifies the rows against the digest.
        await self._volume_replica.build_inventory(self._version, invalidate_corrupt=False, store=self._store)
        async for batch in self._volume_replica.read(
            self._version, self._store.plan_contents(self._version.number), self._store
        ):
            for change in batch:
                if change.path != MARKER_PATH:
                    yield change

    async def get_entry(self, path: bytes) -> FileEntry | None:
        """Return the metadata of `path`, or None if it does not exist."""
        return await self._volume_replica.run(lambda: self._store.get_entry(self._version.number, path))

    async def list_directory(self, path: bytes, after: bytes, count_max: int) -> list[FileEntry]:
        """Return the first entries directly in `path` whose names sort after `after`."""
        return await self._volume_replica.run(
            lambda: self._store.list_directory(self._version.number, path, after, count_max)
        )

    async def read_path(self, path: bytes) -> AsyncIterator[FileChange]:
        """Yield `path` and everything below it as `changes` would, without reading anything else."""
        plan = self._store.plan_subtree(self._version.number, path)
        async for batch in self._volume_replica.read(self._version, plan, self._store):
            for change in batch:
                yield change
