"""Writes an initial import straight into the primary's store, while no program runs.

The steps and verdicts are those of `colla.capture.file_import`, but each target becomes an exact copy of its
source. Every call is committed, so the volume itself records the progress.

The marker is part of the data, so no failover can start a program on half of an import.

Invariants: a target is written only if it is empty or has the marker of an unfinished import, so a program's
data is never replaced. Every state that has a part of a target also has that marker.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
from collections.abc import Sequence
from functools import partial
from typing import Final

from colla.capture.attribute_files import MTIME_NS_MIN, PREFIX
from colla.capture.file_import import ADDED, COMPARE, DIFFERENT, EXCLUDED, REPLACED, SAME, WRITE
from colla.capture.file_tree import VolumeScope, parent_path, strip_sqlite_suffix
from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    IMPORT_MARKER_PREFIX,
    METADATA_DIR,
    PAGE_BYTES,
    CaptureFrameDecoder,
    FileChange,
    FileEntry,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    to_volume_path,
)
from colla.core.contract.events import WriteAcknowledged
from colla.model.service import VolumeSpec
from colla.model.volume import VolumePosition
from colla.node.volumes.ingest.change_ingest import wait_at_gate
from colla.node.volumes.ingest.import_channel import import_error
from colla.node.volumes.manager import run_fenceable
from colla.node.volumes.replica.volume_replica import StorageRole, VolumeReplica
from colla.node.volumes.warm_cache import revoke_stat_cache

UNCONFIRMED_MAX: Final = 32
"""How many commits may be ahead of the quorum, so that the progress shown is that of the replication."""


def _is_within(path: bytes, targets: Sequence[bytes]) -> bool:
    """Return whether `path` is a target, lies in one, or is an auxiliary file of a SQLite database."""
    return any(
        path.startswith(target + b"/") or target in (path, strip_sqlite_suffix(path)) for target in targets
    )


def _make_marker(target: bytes) -> bytes:
    return IMPORT_MARKER_PREFIX + hashlib.sha256(target).hexdigest()[:16].encode()


class StoreImporter:
    """One attempt to import the volume paths `targets`. All methods raise `CollaError`."""

    def __init__(self, volume_replica: VolumeReplica, volume: VolumeSpec, targets: Sequence[str]) -> None:
        self._volume_replica = volume_replica
        self._position = volume_replica.head.position
        self._scope = VolumeScope([to_volume_path(path) for path in volume.paths], volume.exclude)
        self._targets = [os.fsencode(to_volume_path(target)) for target in targets]
        self._kept: list[bytes] = []
        """The targets in which the volume has data of its own."""
        self._entries: dict[bytes, FileEntry] = {}
        self._obsolete: dict[bytes, None] = {}
        """The paths of earlier attempts that the source has not listed."""
        self._has_other_data = False
        """Whether the attribute files describe a program's files, and must therefore stay as they are."""
        self._unfinished: FileEntry | None = None

    async def begin(self) -> None:
        """List the volume, and mark the targets as unfinished."""
        volume_replica = self._volume_replica
        with volume_replica.pinned(volume_replica.head) as head:
            self._position = head.position
            entries = (await volume_replica.build_inventory(head, invalidate_corrupt=False)).entries
        content = [path for path, entry in entries.items() if entry.kind != DIRECTORY]
        self._kept = [
            target
            for target in self._targets
            if _make_marker(target) not in entries and any(_is_within(path, [target]) for path in content)
        ]
        self._entries = entries
        self._targets = [target for target in self._targets if target not in self._kept]
        self._has_other_data = any(
            parent_path(path) != METADATA_DIR and not _is_within(path, self._targets) for path in content
        )
        self._obsolete = dict.fromkeys(filter(self._is_writable, entries))
        markers = [FileEntry(_make_marker(target), FILE) for target in self._targets]
        volume_replica.generation += 1
        await volume_replica.run(partial(revoke_stat_cache, volume_replica.directory))
        await self._commit([FileEntry(METADATA_DIR, DIRECTORY, 0o700), *markers])

    async def perform(self, step: int, frames: bytes) -> bytes:
        """Perform a step and return its verdicts. Raises `MalformedMessageError` for invalid frames."""
        changes = CaptureFrameDecoder().feed(frames)
        if step == COMPARE:
            return bytes(self._compare(change) for change in changes if isinstance(change, FileEntry))
        if step == WRITE:
            return await self._write(changes)
        if self._unfinished:
            raise MalformedMessageError("a file is incomplete")
        removed = (*self._obsolete, *map(_make_marker, self._targets))
        await self._commit([PathDeletion(path) for path in removed], unconfirmed_max=0)
        # This keeps a state without the data from winning after a partition in `available` mode.
        self._volume_replica.context.post(WriteAcknowledged(self._volume_replica.service))
        return b""

    def _is_writable(self, path: bytes) -> bool:
        return not self._has_other_data if path.startswith(PREFIX) else _is_within(path, self._targets)

    def _compare(self, entry: FileEntry) -> int:
        path = entry.path
        known = self._entries.get(entry.path)
        if not self._scope.includes(path):
            return EXCLUDED
        if not self._is_writable(path):
            if known == entry:  # An attempt may have ended after its last commit, but before its record.
                return SAME
            if entry.kind != DIRECTORY or _is_within(path, self._kept):
                return DIFFERENT
            return SAME if known or path == METADATA_DIR else ADDED  # It is a parent of a target.
        self._obsolete.pop(path, None)
        if known is None:
            return ADDED
        # An attribute file has no modification time that would show a change.
        return SAME if known == entry and not path.startswith(PREFIX) else REPLACED

    async def _write(self, changes: Sequence[object]) -> bytes:
        written: list[FileChange] = []
        complete = 0
        for change in changes:
            if isinstance(change, FileEntry) and not self._unfinished:
                if self._compare(change) not in (ADDED, REPLACED):
                    raise MalformedMessageError("an entry is not part of the import")
                entry = change
                end = 0
                # A file gets its time after its last page, so that the next attempt recognizes a partial one.
                if entry.size:
                    written.append(dataclasses.replace(entry, mtime_ns=MTIME_NS_MIN))
            elif isinstance(change, PageWrite) and self._unfinished and self._unfinished.path == change.path:
                entry = self._unfinished
                end = change.first_page * PAGE_BYTES + len(change.data)
                written.append(change)
            else:
                raise MalformedMessageError("a file's content is out of order")
            self._unfinished = entry if end < entry.size else None
            if not self._unfinished:
                written.append(entry)
                complete += 1
        await self._commit(written)
        return bytes([ADDED]) * complete

    async def _commit(self, changes: list[FileChange], unconfirmed_max: int = UNCONFIRMED_MAX) -> None:
        volume_replica = self._volume_replica
        store = self._volume_replica.store

        async def commit() -> None:
            await volume_replica.run(store.discard)
            await volume_replica.refresh_and_sync()
            # After an election or a restore, the verdicts so far may be wrong.
            if (
                volume_replica.role is not StorageRole.PRIMARY
                or volume_replica.head.position != self._position
            ):
                raise import_error("the volume's primary or its contents have changed")
            await volume_replica.write(partial(store.write, changes))
            self._position = VolumePosition(volume_replica.ballot, self._position.number + 1)
            volume_replica.advance(await volume_replica.run(partial(store.commit, self._position)))

        await run_fenceable(volume_replica, commit())
        wanted = self._position.number - unconfirmed_max
        await wait_at_gate(
            volume_replica, volume_replica.generation, lambda: volume_replica.gate.confirmed >= wanted
        )
