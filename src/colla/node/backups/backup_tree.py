"""The plain files of one backup: what restic reads on a node, and what it restores.

| member | content |
| --- | --- |
| `volume/` | the volume's files, always accessible to their owner and without setuid bits |
| `entries.msgpack` | the exact metadata of those files, which an unprivileged node cannot give them |
| `program/` | the service's files or images |
| `service.json` | the specification and the secrets |

Invariants:
- The volume's content is untrusted. No link in it is followed, and nothing is written outside `volume/`.
- A restored backup is untrusted as a whole. No member of it is reached through a link.
- An update touches only files that changed, so that restic reads only those. Each of them gets a new ctime.
- The stat cache is deleted before an update and written after a sync. Without it, all files are hashed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from colla.capture.fallback.inventory import ENTRIES_MAX, VolumeInventory
from colla.capture.file_tree import FileStamp, FileTree, format_path, make_stamp, parent_path
from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    PAGE_BYTES,
    SYMLINK,
    FileChange,
    FileEntry,
    PageWrite,
    PathDeletion,
    is_valid_path,
)
from colla.model.errors import DECODE_ERRORS, CollaError, disk_full_error
from colla.model.formats import FormatHeader, check_format_version
from colla.model.service import SettingOrigins, SignedSpecification
from colla.node.storage.durable_files import replace_file, translate_disk_errors, write_all
from colla.node.volumes.transfer.tree_stream import BATCH_BYTES
from colla.platforms import require_linux
from colla.platforms.files import lock_exclusively, sync_directory
from colla.tasks import spawn_awaited

BACKUP_VERSION: Final = 2
VOLUME = "volume"
ENTRIES = "entries.msgpack"
PROGRAM = "program"
MANIFEST = "service.json"
MEMBERS = (VOLUME, ENTRIES, PROGRAM, MANIFEST)
HEADROOM_BYTES: Final = 256 << 20
"""The disk space that the files leave free for the node."""
SYNCED_FILES_MAX: Final = 256
"""If more files than this have changed, one `sync` is faster than an `fsync` for each."""

T = TypeVar("T")
_StatCache = list[tuple[FileEntry, FileStamp, bytes]]


class BackupManifest(msgspec.Struct, frozen=True):
    """The content of `service.json`. Its `repr` shows no secret.

    Attributes:
        service: The service's id in hexadecimal.
        secrets: The values of its secrets, by name.
        secrets_missing: The names of the secrets that the node could not decrypt.
    """

    service: str
    specification: SignedSpecification
    origins: SettingOrigins
    secrets: dict[str, str]
    secrets_missing: tuple[str, ...] = ()
    format_version: int = BACKUP_VERSION

    def __repr__(self) -> str:
        return f"BackupManifest({self.specification.name})"


def decode_manifest(text: bytes) -> BackupManifest:
    """Decode `service.json`. Raises `CollaError`: `bad_backup`, `format_too_new` or `format_too_old`."""
    try:
        found = msgspec.json.decode(text, type=FormatHeader).format_version
        hint = "Get its files with `restic restore`, and deploy the service again."
        check_format_version("The backup", found, BACKUP_VERSION, hint)
        return msgspec.json.decode(text, type=BackupManifest)
    except DECODE_ERRORS:
        raise _bad_backup_error(f"its {MANIFEST} is invalid") from None


def _bad_backup_error(reason: str) -> CollaError:
    hint = "Choose another one from `colla backup ls` with `--id`."
    return CollaError("bad_backup", f"The backup cannot be restored: {reason}.", hint)


def _bad_change_error(reason: str) -> CollaError:
    hint = "Run `colla volume inspect SERVICE` to see which node sent it."
    return CollaError("bad_volume_data", f"The volume cannot be backed up: {reason}.", hint)


def _remove_below(tree: FileTree, path: bytes) -> list[bytes]:
    """Remove `path` and all below it, at any depth, and return the removed paths."""
    found = [
        (entry_path, stat.S_ISDIR(status.st_mode)) for entry_path, status in tree.walk(path, lambda _: True)
    ]
    for entry_path, is_directory in reversed(found):
        with tree.open_parent(entry_path) as (directory, name):
            (os.rmdir if is_directory else os.unlink)(name, dir_fd=directory)
    return [entry_path for entry_path, _ in found]


def remove_directory(directory: Path) -> None:
    """Remove a directory of backup files, if it exists. This blocks. Raises `CollaError` for disk errors."""
    with translate_disk_errors(directory):
        if directory.exists():
            with contextlib.closing(FileTree(str(directory.parent))) as tree:
                _remove_below(tree, os.fsencode(directory.name))


class BackupTree:
    """The directory from which restic backs up one service. Methods raise `CollaError`."""

    def __init__(self, directory: Path) -> None:
        """`directory` holds the files in `files/`, and beside them the stat cache and the lock."""
        self.files = directory / "files"
        self._cache_path = directory / "stat-cache.msgpack"
        self._lock_path = directory / "lock"
        self._inventory = VolumeInventory()
        self._stamps: dict[bytes, FileStamp] = {}
        self._changed: dict[bytes, None] = {}
        self._size_bytes = 0
        self._canceled = threading.Event()

    @contextlib.contextmanager
    def locked(self) -> Iterator[int]:
        """Lock the files, and yield the lock's descriptor.

        restic inherits it, so that the files cannot change under a restic that has outlived its node.
        """
        require_linux("Backups work")
        with translate_disk_errors(self._lock_path):
            self._lock_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = self._lock_path.open("ab")
        with lock:
            try:
                lock_exclusively(lock.fileno())
            except BlockingIOError:
                text = "A restic from before this node's restart is still backing up the service."
                raise CollaError("busy", text, "Try again when it has finished.") from None
            yield lock.fileno()

    async def _run(self, work: Callable[[], T]) -> T:
        """Run `work` in a thread. After a cancellation, wait for the thread, which still needs the lock."""
        running = spawn_awaited(asyncio.to_thread(work))
        try:
            with translate_disk_errors(self.files):
                return await asyncio.shield(running)
        except asyncio.CancelledError:
            self._canceled.set()
            await asyncio.gather(running, return_exceptions=True)
            raise

    def _check_canceled(self) -> None:
        if self._canceled.is_set():
            raise InterruptedError

    async def drop_stat_cache(self) -> None:
        """Make the next update hash all files, which replaces content that the disk has corrupted."""
        await self._run(lambda: self._cache_path.unlink(missing_ok=True))

    async def update_volume(
        self,
        read_changes: Callable[[VolumeInventory], AsyncIterable[Sequence[FileChange]]],
        expected_bytes: int,
        size_bytes_max: int,
    ) -> None:
        """Make `volume/` and `entries.msgpack` equal to one state of the volume.

        Args:
            read_changes: Yields, in batches, the changes from the listed files to that state.
            expected_bytes: The disk space that the state needs at least.
            size_bytes_max: The limit on the total size of its files.
        """
        with translate_disk_errors(self.files):
            (self.files / VOLUME).mkdir(mode=0o700, parents=True, exist_ok=True)
            tree = FileTree(str(self.files / VOLUME))
        with contextlib.closing(tree):
            await self._run(lambda: self._scan(tree))
            self._check_space(expected_bytes - self._size_bytes)
            existing = VolumeInventory()
            existing.entries = dict(self._inventory.entries)
            existing.hashes = dict(self._inventory.hashes)
            size_bytes_max += self._size_bytes  # A file may grow before another one shrinks.
            async for batch in read_changes(existing):
                await self._run(partial(self._apply, tree, batch, size_bytes_max))
            await self._run(lambda: self._finish(tree))

    def _check_space(self, needed_bytes: int) -> None:
        if shutil.disk_usage(self.files).free < HEADROOM_BYTES + needed_bytes:
            hint = "A backup needs space for one more copy of the volume. Free some, or use another node."
            raise CollaError("disk_full", disk_full_error(self.files).message, hint)

    def _scan(self, tree: FileTree) -> None:
        """List the files that are on disk, and hash those that the stat cache does not vouch for."""
        try:
            rows = msgspec.msgpack.decode(self._cache_path.read_bytes(), type=_StatCache)
        except (FileNotFoundError, *DECODE_ERRORS):
            rows = []
        cached = {row[0].path: row for row in rows}
        self._inventory = VolumeInventory()
        self._stamps = {}
        self._changed = {}
        for path, status in tree.walk():
            self._check_canceled()
            if path in cached and cached[path][1] == make_stamp(status):
                entry, self._stamps[path], hashes = cached[path]
            elif is_valid_path(path) and (found := tree.make_entry(path, status)):
                entry = found
                self._changed[path] = None
                hashes = bytes(tree.hash_blocks(path, self._check_canceled)) if found.kind == FILE else b""
            else:
                _remove_below(tree, path)
                continue
            self._inventory.entries[path] = entry
            if hashes:
                self._inventory.hashes[path] = hashes
        self._size_bytes = sum(entry.size for entry in self._inventory.entries.values())

    def _apply(self, tree: FileTree, batch: Sequence[FileChange], size_bytes_max: int) -> None:
        if batch and self._cache_path.exists():
            self._cache_path.unlink()
            sync_directory(self._cache_path.parent)
        entries = self._inventory.entries
        for change in batch:
            if not is_valid_path(change.path):
                raise _bad_change_error("a path is invalid")
            if isinstance(change, PathDeletion):
                self._remove(tree, change.path)
            elif isinstance(change, FileEntry):
                self._write_entry(tree, change, size_bytes_max)
            else:
                entry = entries.get(change.path)
                start = change.first_page * PAGE_BYTES
                if entry is None or entry.kind != FILE or start + len(change.data) > entry.size:
                    raise _bad_change_error(f"data lies outside the file {format_path(change.path)!r}")
                self._check_space(0)
                self._mark_rewritten(change.path)
                with tree.open(change.path, os.O_WRONLY) as file:
                    os.lseek(file, start, os.SEEK_SET)
                    write_all(file, change.data)

    def _mark_rewritten(self, path: bytes) -> None:
        self._changed[path] = None
        self._inventory.hashes.pop(path, None)

    def _remove(self, tree: FileTree, path: bytes) -> None:
        for removed in _remove_below(tree, path):
            if entry := self._inventory.entries.pop(removed, None):
                self._size_bytes -= entry.size
            self._inventory.hashes.pop(removed, None)
            self._changed.pop(removed, None)

    def _write_entry(self, tree: FileTree, entry: FileEntry, size_bytes_max: int) -> None:
        entries = self._inventory.entries
        path = entry.path
        if (above := parent_path(path)) and (above not in entries or entries[above].kind != DIRECTORY):
            raise _bad_change_error(f"{format_path(path)!r} is not in a directory")
        if (old := entries.get(path)) and (old.kind, old.target) != (entry.kind, entry.target):
            self._remove(tree, path)
            old = None
        self._size_bytes += entry.size - (old.size if old else 0)
        if self._size_bytes > size_bytes_max or len(entries) > 2 * ENTRIES_MAX:
            raise _bad_change_error("it is larger than its limit allows")
        entries[path] = entry
        self._changed[path] = None
        if entry.kind == FILE and (old is None or old.size != entry.size):
            self._mark_rewritten(path)
            with tree.open(path, os.O_WRONLY | (0 if old else os.O_CREAT | os.O_EXCL)) as file:
                os.ftruncate(file, entry.size)
        elif old is None:
            with tree.open_parent(path) as (directory, name):
                if entry.kind == SYMLINK:
                    os.symlink(entry.target, name, dir_fd=directory)
                else:
                    os.mkdir(name, 0o700, dir_fd=directory)

    def _finish(self, tree: FileTree) -> None:
        entries = self._inventory.entries
        hashes = self._inventory.hashes
        for path in self._changed:
            self._check_canceled()
            if entries[path].kind != SYMLINK:
                _set_metadata(tree, entries[path], sync=len(self._changed) <= SYNCED_FILES_MAX)
            if entries[path].size and path not in hashes:
                hashes[path] = bytes(tree.hash_blocks(path, self._check_canceled))
            if status := tree.stat(path):
                self._stamps[path] = make_stamp(status)
        if len(self._changed) > SYNCED_FILES_MAX:
            os.sync()
        listed = [entries[path] for path in sorted(entries)]
        _write_if_changed(self.files / ENTRIES, msgspec.msgpack.encode(listed))
        rows = [(entry, self._stamps[entry.path], hashes.get(entry.path, b"")) for entry in listed]
        replace_file(self._cache_path, msgspec.msgpack.encode(rows))

    async def update_manifest(self, manifest: BackupManifest) -> None:
        """Write `service.json`. If it names another program than before, `program/` is removed first."""

        def update() -> None:
            try:
                before = decode_manifest((self.files / MANIFEST).read_bytes()).specification.object
            except (FileNotFoundError, CollaError):
                before = None
            if before != manifest.specification.object:
                remove_directory(self.files / PROGRAM)
            _write_if_changed(self.files / MANIFEST, msgspec.json.format(msgspec.json.encode(manifest)))

        await self._run(update)

    async def remove_files(self) -> None:
        """Free the disk space of the files."""
        await self._run(lambda: remove_directory(self.files))
        await self.drop_stat_cache()


def _set_metadata(tree: FileTree, entry: FileEntry, *, sync: bool) -> None:
    """Set what differs of a file's mode and mtime. A needless change would make restic read the file."""
    is_file = entry.kind == FILE
    with tree.open(entry.path, os.O_RDONLY if is_file else os.O_DIRECTORY) as file:
        status = os.fstat(file)
        mode = entry.mode & 0o777 | (0o600 if is_file else 0o700)
        if stat.S_IMODE(status.st_mode) != mode:
            os.fchmod(file, mode)
        if is_file and status.st_mtime_ns != entry.mtime_ns:
            os.utime(file, ns=(entry.mtime_ns, entry.mtime_ns))
        if sync and is_file:
            os.fsync(file)


def _write_if_changed(path: Path, data: bytes) -> None:
    if not path.exists() or path.read_bytes() != data:
        replace_file(path, data)


async def read_restored_entries(files: Path) -> list[FileEntry]:
    """Return the metadata of the volume's files in a restored backup. Raises `CollaError` (`bad_backup`)."""

    def read() -> bytes:
        with contextlib.closing(FileTree(str(files))) as tree, tree.open(ENTRIES.encode()) as file:
            return os.fdopen(file, "rb", closefd=False).read()

    try:
        return msgspec.msgpack.decode(await asyncio.to_thread(read), type=list[FileEntry])
    except (OSError, *DECODE_ERRORS):
        raise _bad_backup_error(f"its {ENTRIES} is missing or invalid") from None


def find_restored_program(files: Path) -> Path:
    """Return the directory of the program in a restored backup. Raises `CollaError` (`bad_backup`).

    Storing it refuses links that lead out of it, as for a deploy, but trusts the path of the directory.
    """
    try:
        with contextlib.closing(FileTree(str(files))) as tree, tree.open(PROGRAM.encode(), os.O_DIRECTORY):
            return files / PROGRAM
    except OSError:
        raise _bad_backup_error(f"its {PROGRAM} is missing or is not a directory") from None


async def read_restored_volume(files: Path, entries: Sequence[FileEntry]) -> AsyncIterator[FileChange]:
    """Yield the full contents of the volume in a restored backup, with their exact metadata.

    Raises:
        CollaError: `bad_backup` if a listed file is missing or has another size.
    """

    def read(path: bytes, offset: int, entry_size: int) -> bytes:
        with tree.open(VOLUME.encode() + b"/" + path) as file:
            if os.fstat(file).st_size != entry_size:
                raise _bad_backup_error(f"{format_path(path)!r} has the wrong size")
            return os.pread(file, BATCH_BYTES, offset)

    try:
        with contextlib.closing(FileTree(str(files))) as tree:
            for entry in entries:
                if not is_valid_path(entry.path):
                    raise _bad_backup_error("a path is invalid")
                yield entry
                for offset in range(0, entry.size, BATCH_BYTES):
                    data = await asyncio.to_thread(read, entry.path, offset, entry.size)
                    yield PageWrite(entry.path, offset // PAGE_BYTES, data)
    except OSError as error:
        raise _bad_backup_error(f"its files are incomplete ({error})") from None
