"""The blocking, thread-safe core of the object store: content-addressed chunks on one disk.

The store's directory contains `chunks/ab/abcd…` (one file per chunk, named by its BLAKE3 hash), `temporary/`,
`quarantine/`, `held/` and `partial/`. The last two hold an empty marker file per object, named by its ID, so
that one atomic rename marks an object complete.

Invariants:
- A file in `chunks/` is complete, because it was written elsewhere, synced and renamed.
- A marker in `held/` becomes durable only after all chunks of its object.
- Every read is verified, and a referenced chunk is never removed.

After a crash, `open` scans the directory and `sweep` removes the chunks that no object or unfinished put
references. Chunks of objects in `partial/` are retained so that their fetch can resume.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, NodeId, ObjectId, digest, short
from colla.model.manifest import (
    BadManifest,
    Built,
    Chunk,
    ChunkId,
    FolderManifest,
    Manifest,
    PartsManifest,
    content_size,
    decode_manifest,
    decode_part,
    direct_chunks,
    file_count,
    join_parts,
)
from colla.node.durable_files import disk_errors, read_whole, remove_tree, sync_folder, write_durably

QUARANTINED_MAX = 64
"""How many corrupt chunks are retained for inspection. The oldest are deleted first."""
DISK_LEFT_BYTES = 512 * 1024 * 1024
"""A put is refused if it would leave less free disk space than this for the rest of the system."""


class ChunkNotHeld(CollaError):
    """The local store does not have the requested chunk (error code `not_held`)."""

    def __init__(self, chunk: ChunkId) -> None:
        super().__init__("not_held", f"The chunk {short(chunk)} is not stored on this node.")
        self.chunk = chunk


class CorruptChunk(CollaError):
    """A stored chunk does not match its hash and has been quarantined (error code `corrupt_chunk`)."""

    def __init__(self, chunk: ChunkId) -> None:
        hint = "It will be fetched again from another node that has a copy."
        super().__init__("corrupt_chunk", f"The chunk {short(chunk)} is corrupt on this node's disk.", hint)
        self.chunk = chunk


class ObjectIncomplete(CollaError):
    """Some chunks of the object are not stored on this node (error code `object_incomplete`)."""

    def __init__(self, object_id: ObjectId) -> None:
        hint = "Fetch it first."
        super().__init__("object_incomplete", f"The object {short(object_id)} is not completely stored on this node.", hint)
        self.object = object_id


class QuotaExceeded(CollaError):
    """The object does not fit into the disk space that this node contributes (error code
    `quota_exceeded`).
    """

    def __init__(self, wanted_bytes: int, quota_bytes: int) -> None:
        message = (
            f"Storing {wanted_bytes:,} bytes would exceed this node's object quota of {quota_bytes:,} bytes."
        )
        super().__init__("quota_exceeded", message, "Raise the quota with `colla node contribute --disk`, or remove objects.")
        self.quota_bytes = quota_bytes


def disk_too_full(wanted_bytes: int, free_bytes: int) -> CollaError:
    """Build the `disk_full` error for a put that does not fit on this node's disk."""
    message = f"This node's disk is too full to store {wanted_bytes:,} more bytes: only {free_bytes:,} are free."
    return CollaError("disk_full", message, "Free some disk space, or run the command on another node.")


class HolderOutcome(msgspec.Struct, frozen=True):
    """How many chunks and bytes one node supplied during a fetch.

    `failure` says why it was dropped, if it was.
    """

    node: NodeId
    chunks: int
    size: int
    failure: str = ""
    lied: bool = False


class FetchFailed(CollaError):
    """No node could supply the missing chunks (error code `fetch_failed`).

    Received chunks are kept for a retry.
    """

    def __init__(self, reason: str, holders: tuple[HolderOutcome, ...]) -> None:
        super().__init__("fetch_failed", f"The object could not be fetched: {reason}.", "Try again later.")
        self.reason = reason
        self.holders = holders


@dataclass(frozen=True, slots=True)
class Damage:
    """A report that a chunk is corrupt or missing, with the objects that are now incomplete."""

    chunk: ChunkId
    why: str
    objects: tuple[ObjectId, ...]


@dataclass(slots=True)
class Holding:
    """The local state of one object. It is not `complete` while it is being fetched or has a corrupt chunk.

    `chunks` maps its known chunks, including manifests, to their sizes. `chunks_known` says whether that list
    is complete.
    """

    object: ObjectId
    complete: bool
    size: int = 0
    files: int = 0
    learned: bool = False
    chunks: dict[ChunkId, int] = field(default_factory=dict)


class Holdings:
    """The in-memory index of a chunk store: chunk sizes, objects and reference counts. It performs no I/O.

    `ChunkStore` uses it under its lock and rebuilds it at startup.

    Invariant: `reference_counts[chunk]` is the number of objects and unfinished puts that use the chunk. The
    chunk may be removed only when that number is 0.
    """

    def __init__(self) -> None:
        self.present: dict[ChunkId, int] = {}
        self.present_bytes = 0
        self.objects: dict[ObjectId, Holding] = {}
        self.needed: dict[ChunkId, int] = {}

    def add_present(self, chunk: ChunkId, size: int) -> None:
        """Record that the chunk's file exists and has `size` bytes. Idempotent."""
        self.present_bytes += size - self.present.get(chunk, 0)
        self.present[chunk] = size

    def remove_present(self, chunk: ChunkId) -> None:
        """Record that the chunk's file no longer exists."""
        self.present_bytes -= self.present.pop(chunk, 0)

    def need(self, chunk: ChunkId) -> None:
        """Increment the chunk's reference count."""
        self.needed[chunk] = self.needed.get(chunk, 0) + 1

    def release(self, chunk: ChunkId) -> bool:
        """Decrement the chunk's reference count, and return whether it has reached zero."""
        left = self.needed[chunk] - 1
        if left:
            self.needed[chunk] = left
        else:
            del self.needed[chunk]
        return not left

    def extend(self, holding: Holding, chunks: Iterable[Chunk]) -> None:
        """Add `chunks` to the object's chunk list and reference them. A size of 0 means not yet known.

        Raises:
            BadManifestError: A chunk is listed with two different sizes.
        """
        for chunk in chunks:
            known = holding.chunks.get(chunk.id)
            if known and chunk.size and known != chunk.size:
                raise BadManifest("The manifest lists the same chunk with two different sizes.")
            if known is None:
                self.need(chunk.id)
            holding.chunks[chunk.id] = chunk.size or known or 0

    def missing(self, holding: Holding) -> list[Chunk]:
        """Return the object's known chunks that are not on disk."""
        return [Chunk(chunk, size) for chunk, size in holding.chunks.items() if chunk not in self.present]

    def naming(self, chunk: ChunkId) -> list[Holding]:
        """Return the objects that contain the chunk."""
        return [holding for holding in self.objects.values() if chunk in holding.chunks]


class ChunkStore:
    """Stores content-addressed chunks and objects in a directory. Blocking and thread-safe.

    Every method may raise `CollaError`: `disk_full`, `unreadable` or `disk_failed`.
    """

    def __init__(self, folder: Path, quota_bytes: int, on_damage: Callable[[Damage], None]) -> None:
        """`on_corruption` is called without any lock held, on the thread that found the corruption."""
        self.folder = folder
        self.quota_bytes = quota_bytes
        self._on_damage = on_damage
        self._lock = threading.RLock()
        self._sync_lock = threading.Lock()
        self._holdings = Holdings()
        self._reserved_bytes = 0
        self._folders: dict[Path, None] = {}
        self._unsynced: dict[Path, None] = {}
        self._temporary_names = itertools.count()

    # -- opening ----------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Create or scan the store's directory and report missing chunks.

        Call this once, first, and then `sweep`.
        """
        with disk_errors(self.folder):
            self._make_folders()
            for left in (self.folder / "temporary").iterdir():
                remove_tree(left)
            self._find_chunks()
            damaged = self._find_objects()
        for damage in damaged:
            self._on_damage(damage)

    def _make_folders(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        for name in ("chunks", "held", "partial", "temporary", "quarantine"):
            (self.folder / name).mkdir(exist_ok=True)
        sync_folder(self.folder)

    def _find_chunks(self) -> None:
        for folder in sorted((self.folder / "chunks").iterdir()):
            # A killed process may have left directory entries that are not durable yet.
            self._folders[folder] = self._unsynced[folder] = None
            with os.scandir(folder) as entries:
                for entry in entries:
                    chunk = _parse_name(entry.name)
                    if chunk is not None:
                        self._holdings.add_present(ChunkId(chunk), entry.stat(follow_symlinks=False).st_size)

    def _find_objects(self) -> list[Damage]:
        damaged: list[Damage] = []
        for name in ("partial", "held"):
            for marker in sorted((self.folder / name).iterdir()):
                found = _parse_name(marker.name)
                if found is None:
                    continue
                holding = Holding(ObjectId(found), name == "held")
                damaged += self._find_object(holding)
        return damaged

    def _find_object(self, holding: Holding) -> list[Damage]:
        with self._lock:
            self._holdings.objects[holding.object] = holding
            self._holdings.extend(holding, [Chunk(ChunkId(holding.object), 0)])
        with contextlib.suppress(CorruptChunk, ChunkNotHeld, BadManifest):
            # An unreadable manifest counts as missing below. The read has already quarantined and reported
            # it.
            self._learn(holding)
        wrong = [
            chunk
            for chunk, size in holding.chunks.items()
            if size and self._holdings.present.get(chunk, size) != size
        ]
        for chunk in wrong:
            self._put_aside(chunk)
        missing = self._holdings.missing(holding)
        if not missing or not holding.complete:
            return []
        self._move_marker(holding, complete=False)
        return [Damage(chunk.id, "its file is missing or truncated", (holding.object,)) for chunk in missing]

    def sweep(self) -> int:
        """Remove unreferenced chunks, such as those left by a crash, and return how many there were."""
        with self._lock, disk_errors(self.folder):
            if not all(holding.learned for holding in self._holdings.objects.values()):
                # An object whose manifest is missing may need any of these chunks, and the manifest can be
                # fetched again.
                return 0
            orphans = [chunk for chunk in self._holdings.present if chunk not in self._holdings.needed]
            for chunk in orphans:
                self._remove_chunk(chunk)
        return len(orphans)

    # -- chunks -----------------------------------------------------------------------------------------------

    def add(self, chunk: ChunkId, data: bytes) -> bool:
        """Durably store `data`, whose hash must be `chunk`. An existing corrupt copy is repaired.

        Returns:
            False if nothing references the chunk anymore. It is not stored in that case.

        Raises:
            QuotaExceededError: The chunk does not fit into the quota.
        """
        with self._lock:
            present = chunk in self._holdings.present
            reserved = 0 if present else len(data)
            if not present:
                self._check_room(reserved)
                self._reserved_bytes += reserved
        try:
            with disk_errors(self.folder):
                if present and self._same_on_disk(chunk, data):
                    return True
                temporary = self.folder / "temporary" / str(next(self._temporary_names))
                write_durably(temporary, data)
                return self._place(chunk, temporary, len(data))
        finally:
            with self._lock:
                self._reserved_bytes -= reserved

    def read(self, chunk: ChunkId, *, from_disk: bool = False) -> bytes:
        """Return a chunk's data after verifying its hash. `from_disk` bypasses the OS page cache.

        Raises:
            ChunkMissingError: The chunk is not stored here.
            CorruptChunkError: The chunk is unreadable or does not match its hash.
        """
        path = self._path(chunk)
        why = "its data does not match its hash"
        try:
            data = read_whole(path, from_disk=from_disk)
        except FileNotFoundError:
            self._noticed_missing(chunk)
            raise ChunkNotHeld(chunk) from None
        except OSError as error:
            data, why = b"", f"it cannot be read: {error.strerror}"
        if digest(data) == chunk:
            return data
        self._damaged(chunk, why)
        raise CorruptChunk(chunk)

    def need(self, chunk: ChunkId) -> None:
        """Add a reference that protects the chunk from removal until `release`.

        The chunk need not exist yet.
        """
        with self._lock:
            self._holdings.need(chunk)

    def release(self, chunk: ChunkId) -> None:
        """Drop a reference added by `retain`, and remove the chunk if that was the last one."""
        with self._lock, disk_errors(self.folder):
            if self._holdings.release(chunk):
                self._remove_chunk(chunk)

    def has_chunk(self, chunk: ChunkId) -> bool:
        """Return whether the chunk is stored here, without verifying it."""
        return chunk in self._holdings.present

    def chunks(self) -> list[ChunkId]:
        """Return the sorted IDs of all stored chunks."""
        with self._lock:
            return sorted(self._holdings.present)

    # -- objects ----------------------------------------------------------------------------------------------

    def check_put(self, total_bytes: int) -> None:
        """Check in advance that a put of `total_bytes` can fit.

        Raises:
            CollaError: `quota_exceeded` or `disk_full` if it cannot.
        """
        if total_bytes > max(self.quota_bytes, self._holdings.present_bytes):
            raise QuotaExceeded(total_bytes, self.quota_bytes)
        free_bytes = shutil.disk_usage(self.folder).free
        # Chunks that are already stored, as in a resumed or repeated put, need no additional space.
        if total_bytes > self._holdings.present_bytes + free_bytes - DISK_LEFT_BYTES:
            raise disk_too_full(total_bytes, free_bytes)

    def begin(self, object_id: ObjectId) -> bool:
        """Durably register an object for fetching, so that its chunks are retained.

        Return True if it is new.
        """
        with self._lock, disk_errors(self.folder):
            if object_id in self._holdings.objects:
                return False
            marker = self._marker(object_id, complete=False)
            marker.touch(mode=0o600)
            sync_folder(marker.parent)
            self._enter(object_id)
            return True

    def missing(self, object_id: ObjectId) -> list[Chunk]:
        """Return the chunks to fetch next, or an empty list if the object is complete.

        The manifest comes first (with size 0, meaning unknown), then the manifests of any parts, then the
        data chunks.

        Raises:
            BadManifestError: The object's manifest is invalid.
            ObjectIncompleteError: `begin` was not called for the object.
            QuotaExceededError: The missing chunks do not fit into the quota.
        """
        with self._lock:
            holding = self._holding(object_id)
        with contextlib.suppress(ChunkNotHeld, CorruptChunk):
            self._learn(holding)
        with self._lock:
            missing = self._holdings.missing(holding)
            self._check_room(sum(chunk.size for chunk in missing))
        return missing

    def finish(self, object_id: ObjectId) -> Holding:
        """Durably mark the object as complete and return its local state.

        Raises:
            ObjectIncompleteError: Chunks are missing.
            BadManifestError: The manifest is invalid or does not match the chunks.
        """
        with self._lock:
            holding = self._holding(object_id)
        if self.missing(object_id):
            raise ObjectIncomplete(object_id)
        for chunk, size in holding.chunks.items():
            if size != self._holdings.present.get(chunk):
                raise BadManifest("A chunk's size does not match the manifest.")
        if isinstance(self.manifest(object_id), PartsManifest):
            join_parts(list(self.folders(object_id)))
        self._sync()
        with self._lock, disk_errors(self.folder):
            if self._holdings.missing(holding) or object_id not in self._holdings.objects:
                raise ObjectIncomplete(object_id)
            if not holding.complete:
                self._move_marker(holding, complete=True)
        return holding

    def hold(self, built: Built) -> None:
        """Register the result of a put as a complete object. Raises like `finish`.

        The caller must have added all of its chunks and must still hold references to them.
        """
        with self._lock:
            entered = built.object not in self._holdings.objects
            if entered:
                self._enter(built.object)
        try:
            self.finish(built.object)
        except BaseException:
            if entered:
                self.delete(built.object)
            raise

    def delete(self, object_id: ObjectId) -> bool:
        """Delete the object and the chunks that nothing else references.

        Return False if it was not stored here.
        """
        with self._lock, disk_errors(self.folder):
            holding = self._holdings.objects.pop(object_id, None)
            if holding is None:
                return False
            # Remove the marker first. A crash then only leaves chunks, which the next start removes.
            marker = self._marker(object_id, holding.complete)
            marker.unlink(missing_ok=True)
            sync_folder(marker.parent)
        for chunk in holding.chunks:
            self.release(chunk)
        return True

    def objects(self) -> list[Holding]:
        """Return all complete and partial objects, sorted by ID."""
        with self._lock:
            return sorted(self._holdings.objects.values(), key=lambda holding: holding.object)

    def is_complete(self, object_id: ObjectId) -> bool:
        """Return whether all chunks of the object are stored here."""
        holding = self._holdings.objects.get(object_id)
        return holding is not None and holding.complete

    def present_bytes(self) -> int:
        """Return the total size of all stored chunks, in bytes."""
        return self._holdings.present_bytes

    def manifest(self, object_id: ObjectId) -> Manifest:
        """Read, verify and decode the object's manifest. Raises like `read`, or `BadManifestError`."""
        return decode_manifest(self.read(ChunkId(object_id)))

    def folders(self, object_id: ObjectId) -> Iterator[FolderManifest]:
        """Yield the manifests that make up a directory object, in path order.

        Raises:
            CollaError: The object is a single file, or a manifest is missing or invalid.
        """
        manifest = self.manifest(object_id)
        if isinstance(manifest, FolderManifest):
            yield manifest
        elif isinstance(manifest, PartsManifest):
            for part in manifest.parts:
                yield decode_part(self.read(part.manifest.id), part)
        else:
            raise CollaError("not_a_directory", "The object is a single file, not a directory.")

    # -- helpers
    # ----------------------------------------------------------------------------------------------

    def _enter(self, object_id: ObjectId) -> None:
        holding = Holding(object_id, False)
        self._holdings.objects[object_id] = holding
        self._holdings.extend(holding, [Chunk(ChunkId(object_id), 0)])

    def _learn(self, holding: Holding) -> None:
        """Fill in the object's chunk list from those of its manifests that are stored here."""
        if holding.learned:
            return
        manifest = self.manifest(holding.object)
        chunks = [Chunk(ChunkId(holding.object), self._holdings.present.get(ChunkId(holding.object), 0))]
        chunks += direct_chunks(manifest)
        learned = True
        if isinstance(manifest, PartsManifest):
            for part in manifest.parts:
                if self.has_chunk(part.manifest.id):
                    chunks += decode_part(self.read(part.manifest.id), part).chunks
                else:
                    learned = False
        with self._lock:
            if self._holdings.objects.get(holding.object) is holding:
                holding.size, holding.files = content_size(manifest), file_count(manifest)
                self._holdings.extend(holding, chunks)
                holding.learned = learned

    def _holding(self, object_id: ObjectId) -> Holding:
        holding = self._holdings.objects.get(object_id)
        if holding is None:
            raise ObjectIncomplete(object_id)
        return holding

    def _check_room(self, more_bytes: int) -> None:
        # A quota that was lowered below the current usage only forbids growth.
        if more_bytes and self._holdings.present_bytes + self._reserved_bytes + more_bytes > self.quota_bytes:
            raise QuotaExceeded(more_bytes, self.quota_bytes)

    def _same_on_disk(self, chunk: ChunkId, data: bytes) -> bool:
        try:
            return self._path(chunk).read_bytes() == data
        except OSError:
            return False

    def _place(self, chunk: ChunkId, temporary: Path, size: int) -> bool:
        with self._lock:
            if chunk not in self._holdings.needed:
                temporary.unlink()
                return False
            path = self._path(chunk)
            try:
                if path.parent not in self._folders:
                    path.parent.mkdir(exist_ok=True)
                    self._folders[path.parent] = self._unsynced[path.parent.parent] = None
                temporary.replace(path)
            except BaseException:
                temporary.unlink()
                raise
            self._holdings.add_present(chunk, size)
            self._unsynced[path.parent] = None
            return True

    def _sync(self) -> None:
        """Make the directory entries of all chunks durable, including those that other threads added."""
        with self._sync_lock, disk_errors(self.folder):
            for folder in list(self._unsynced):
                with self._lock:
                    # Remove it before syncing, so that a chunk added meanwhile marks the directory again.
                    del self._unsynced[folder]
                try:
                    sync_folder(folder)
                except BaseException:
                    with self._lock:
                        self._unsynced[folder] = None
                    raise

    def _noticed_missing(self, chunk: ChunkId) -> None:
        with self._lock:
            vanished = chunk in self._holdings.present and not self._path(chunk).exists()
        if vanished:
            self._damaged(chunk, "its file is missing")

    def _damaged(self, chunk: ChunkId, why: str) -> None:
        with self._lock, disk_errors(self.folder):
            self._put_aside(chunk)
            affected = self._holdings.naming(chunk)
            for holding in affected:
                if holding.complete:
                    self._move_marker(holding, complete=False)
        self._on_damage(Damage(chunk, why, tuple(holding.object for holding in affected)))

    def _put_aside(self, chunk: ChunkId) -> None:
        quarantine = self.folder / "quarantine"
        with contextlib.suppress(FileNotFoundError):
            self._path(chunk).replace(quarantine / chunk.hex())
        self._holdings.remove_present(chunk)
        kept = sorted(quarantine.iterdir(), key=lambda path: path.stat().st_mtime)
        for path in kept[:-QUARANTINED_MAX]:
            path.unlink(missing_ok=True)

    def _remove_chunk(self, chunk: ChunkId) -> None:
        self._path(chunk).unlink(missing_ok=True)
        self._holdings.remove_present(chunk)

    def _move_marker(self, holding: Holding, *, complete: bool) -> None:
        source = self._marker(holding.object, not complete)
        target = self._marker(holding.object, complete)
        if source.exists():
            source.replace(target)
        else:
            target.touch(mode=0o600)
        sync_folder(target.parent)
        sync_folder(source.parent)
        holding.complete = complete

    def _marker(self, object_id: ObjectId, complete: bool) -> Path:
        return self.folder / ("held" if complete else "partial") / object_id.hex()

    def _path(self, chunk: ChunkId) -> Path:
        name = chunk.hex()
        return self.folder / "chunks" / name[:2] / name


def _parse_name(name: str) -> bytes | None:
    if len(name) != 2 * KEY_BYTES:
        return None
    try:
        return bytes.fromhex(name)
    except ValueError:
        return None
