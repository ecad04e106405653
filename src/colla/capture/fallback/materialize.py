"""Writes a volume's state into the workload's directories before it starts, then adds the deployed files.

Nothing else runs at the same time, and nothing is synced: whatever a crash leaves behind is compared by hash
at the next start, which takes the hashes of unchanged files from the `stat_cache`. This module uses only the
standard library.

If a program persists data inside its own directory, code and data are mixed. `DEPLOY_MANIFEST`, which is part
of the volume, records the files that deployments installed. Each file is then merged the way dpkg treats
configuration files:

| in the volume | in the deployment | result |
| --- | --- | --- |
| absent, or as deployed | new or changed | installed |
| as deployed | removed | deleted if the whole directory is persistent, else kept |
| created, changed or removed by the program; any SQLite database | anything | left as it is |
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import itertools
import json
import os
import stat
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from ..attribute_files import is_attribute_file
from ..attribute_restorer import AttributeRestorer, separate_hard_link
from ..file_tree import (
    RACY_WINDOW_NS,
    UNKNOWN_HASH,
    CaptureLedger,
    FileTree,
    LedgerEntry,
    VolumeScope,
    ignore_missing,
    is_racy,
    keep_readable,
    make_stamp,
    parent_path,
    strip_sqlite_suffix,
)
from ..protocol import (
    APP,
    BLOCK_BYTES,
    DATA_BYTES_MAX,
    DIRECTORY,
    FILE,
    HASH_BYTES,
    IMPORT_MARKER_PREFIX,
    METADATA_DIR,
    OVERFULL_MARKER,
    PAGE_BYTES,
    STAT_CACHE,
    SYMLINK,
    WARM_MARKER,
    BlockHashes,
    CaptureMessage,
    FileChange,
    FileEntry,
    InventoryEnd,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    count_blocks,
    hash_block,
    is_valid_path,
)
from ..stat_cache import StatCache

DEPLOY_MANIFEST: Final = METADATA_DIR + b"/deployed"
DEPLOY_MANIFEST_VERSION: Final = 2
DEPLOY_MANIFEST_BYTES_MAX: Final = 64 << 20
RACY_WAIT_BYTES_MIN: Final = 64 << 20
APP_PREFIX: Final = APP.encode() + b"/"
SCAN_PROGRESS_BLOCKS: Final = 256
"""A scan reports progress after this many files or blocks, which is at most 16 MiB."""


class VolumeMaterializer:
    """One attempt to make the directories on disk match the node's stored copy of a volume.

    This happens before the workload starts. All methods raise `OSError` on disk errors.
    """

    def __init__(
        self, tree: FileTree, scope: VolumeScope, boot: str = "", *, is_tracked: bool = False
    ) -> None:
        """`boot` is the ID of the current boot. `is_tracked` says that `tracking_fs` serves the files."""
        self._keeps_readable = is_tracked and not tree.preserve_owners
        self._tree = tree
        self._scope = scope
        self._boot = boot
        self._is_warm = False
        """Whether the files come from the warm cache, so that the node knows their hashes."""
        self._has_unread_files = False
        self.ledger = CaptureLedger()
        self._pending_metadata: dict[bytes, FileEntry] = {}
        """Entries whose mode, owner and time are set at the end.

        Until then they stay writable by their owner.
        """
        self._untracked: list[bytes] = []
        """Paths that exist on disk but are not part of the volume."""
        self._link_groups: list[list[bytes]] = []
        """The paths of each file that the scan found with several hard links."""
        self._copied: list[FileEntry] = []
        """Entries that were just copied from the deployment or from a seed directory."""
        self._changed = False

    # --- the volume's state ---

    def scan(self, on_progress: Callable[[FileEntry], None] = lambda entry: None) -> Iterator[CaptureMessage]:
        """Return the messages that list the files on disk, with block hashes, so that the node sends only
        changes.

        This is the first step before the service starts. It also deletes what cannot be replicated: sockets,
        pipes, devices and invalid paths. A file with a hard link outside the volume is replaced with a
        copy. `on_progress` gets the current file after every `SCAN_PROGRESS_BLOCKS` files or blocks.
        """
        cache = StatCache.load(self._tree, self._boot)
        blocks = itertools.count(1)
        self._is_warm = self._changed = self._tree.stat(WARM_MARKER) is not None
        self._changed |= self._tree.stat(OVERFULL_MARKER) is not None
        self._has_unread_files = self._is_warm or cache.is_loaded
        self._remove(WARM_MARKER)
        if not cache.is_loaded:
            self._remove(STAT_CACHE)

        def on_block(entry: FileEntry) -> None:
            if next(blocks) % SCAN_PROGRESS_BLOCKS == 0:
                on_progress(entry)

        def add(entry: FileEntry, found: os.stat_result) -> None:
            self._grant_owner_access(entry, 0o700 if entry.kind == DIRECTORY else 0o400)
            known = LedgerEntry(entry, stamp=make_stamp(found), racy=is_racy(found))
            if entry.kind == FILE and not self._is_warm:
                if (cached := cache.get_hashes(make_stamp(found))) is None:
                    known.hashes = self._tree.hash_blocks(entry.path, partial(on_block, entry))
                elif UNKNOWN_HASH in cached:  # Tracked writes leave the hashes of partly written blocks open.
                    known.hashes = self._tree.hash_blocks(entry.path, partial(on_block, entry), cached)
                else:
                    known.hashes = bytearray(cached)
                    known.verified = True
            self.ledger.put(known)
            on_block(entry)

        linked: dict[int, list[tuple[FileEntry, os.stat_result]]] = {}
        for path, found in self._tree.walk(enter=self._scope.includes):
            if path == STAT_CACHE:
                continue
            entry = self._tree.make_entry(path, found)
            if entry is None or not is_valid_path(path):
                self._remove(path)
            elif not self._scope.includes(path):
                self._untracked.append(path)
            elif entry.kind == FILE and found.st_nlink > 1:
                linked.setdefault(found.st_ino, []).append((entry, found))
            else:
                add(entry, found)
        for group in linked.values():
            for entry, found in group:
                add(entry, found if found.st_nlink == len(group) else self._separate(entry))
            self._link_groups.append([entry.path for entry, _ in group])
        return self._list_inventory()

    def _separate(self, entry: FileEntry) -> os.stat_result:
        """Replace a linked file with a copy. The node could not resend what a release command has written."""
        self._grant_owner_access(entry, 0o400)
        separate_hard_link(self._tree, entry.path)
        self._pending_metadata[entry.path] = entry
        with self._tree.open(entry.path) as file:
            return os.fstat(file)

    def _list_inventory(self) -> Iterator[CaptureMessage]:
        for path, known in self.ledger.entries.items():
            yield known.entry
            for at in range(0, len(known.hashes), DATA_BYTES_MAX):
                yield BlockHashes(path, bytes(known.hashes[at : at + DATA_BYTES_MAX]))
        yield InventoryEnd()

    def apply(self, change: FileChange | BlockHashes) -> None:
        """Apply one of the node's changes to the volume's files on disk, before the service starts.

        A change creates, writes or deletes a path. `BlockHashes` gives the hashes of a file from the warm
        cache. Changes outside the service's persistent directories are ignored. Modes, owners
        and times are set later, by `finish`.

        Raises:
            MalformedMessageError: Content arrived for a path that is not a file.
        """
        path = change.path
        if not self._scope.covers(path):
            return
        if isinstance(change, PathDeletion):
            self._changed |= path == strip_sqlite_suffix(path) and not is_attribute_file(path)
            self.ledger.drop(path)
            self._remove(path)
        elif isinstance(change, BlockHashes):
            self._adopt_hashes(change)
        elif isinstance(change, PageWrite):
            if self.ledger.get_kind(path) != FILE:
                raise MalformedMessageError("received pages for a path that is not a file")
            self._changed |= not is_attribute_file(path)
            update_hashes(self.ledger.entries[path], change)
            with self._tree.open(path, os.O_WRONLY) as file:
                _write(file, change.data, change.first_page * PAGE_BYTES)
        else:
            if self.ledger.get_kind(path) != change.kind:
                self.ledger.drop(path)
            if path in self._scope.mount_paths and change.kind != DIRECTORY:
                raise OSError(
                    f"/{os.fsdecode(path)} is not a directory in the volume; persist its parent "
                    "directory instead"
                )
            self._create_entry(change)
            # The hashes stay valid if only the metadata changes, except from the block whose length changes.
            old = self.ledger.entries.get(path) or LedgerEntry(change)
            if old.entry.size != change.size:
                del old.hashes[min(old.entry.size, change.size) // BLOCK_BYTES * HASH_BYTES :]
            self.ledger.put(LedgerEntry(change, old.hashes))

    def _adopt_hashes(self, hashes: BlockHashes) -> None:
        known = self.ledger.entries.get(hashes.path)
        if not self._is_warm or known is None or known.entry.kind != FILE or known.stamp is None:
            raise MalformedMessageError("received hashes for a path that is not a file of the warm cache")
        known.hashes += hashes.data

    def clear(self) -> None:
        """Delete all of the volume's files on disk, because the node has no state for it yet."""
        for path in list(self.ledger.children.get(b"", ())):
            self.apply(PathDeletion(path))

    def finish(self, seeds: dict[str, str], artifact: str | None) -> list[bytes]:
        """Make the volume's directories ready for the service to start, after the node's last change.

        This removes stale files that are not replicated, creates missing persistent directories, merges in
        the deployed files, and sets modes, owners and times.

        Args:
            seeds: Maps a persistent directory to the host directory that initializes it if it is new.
            artifact: The directory with the deployed files to merge into the volume, if any.

        Returns:
            The deployed paths that were not installed because the program has changed them.
        """
        # A failover in `available` mode or a restore can bring back a state from the middle of the import.
        if any(name.startswith(IMPORT_MARKER_PREFIX) for name in self.ledger.children.get(METADATA_DIR, ())):
            raise OSError("it has only a part of the data that was moved in; restore a later snapshot")
        for path, known in self.ledger.entries.items():
            if (
                len(known.hashes) != count_blocks(known.entry.size) * HASH_BYTES
                or UNKNOWN_HASH in known.hashes
            ):
                known.hashes = self._tree.hash_blocks(path, known=known.hashes)
        restorer = AttributeRestorer(self._tree, self.ledger, self._prepare_change)
        restorer.restore_files(self._link_groups)
        materialized = dict(self._pending_metadata)
        for path in self._untracked:
            # Excluded files (an index, a cache) may describe another state. Deployed files are handled below.
            stays = (
                not self._changed if self._scope.covers(path) else artifact and path.startswith(APP_PREFIX)
            )
            if not stays:
                self._remove(path)
        for path in sorted(self._scope.mount_paths - self.ledger.entries.keys()):
            self._create_entry(FileEntry(path, DIRECTORY, 0o755 if self._tree.preserve_owners else 0o700))
            if (seed := seeds.get(os.fsdecode(path))) is not None:
                self._seed(seed, path)
        conflicts = []
        if artifact is not None:
            with contextlib.closing(FileTree(artifact)) as deployed:
                conflicts = self._merge_deployed(deployed)
        restorer.restore_times([entry.path for entry in self._copied if self._scope.includes(entry.path)])
        linked = []
        for path, entry in sorted(self._pending_metadata.items(), reverse=True):
            found = self._apply_metadata(entry)
            restorer.check_time(path, found if entry.kind == FILE else None, entry.mtime_ns)
            if materialized.get(path) is entry and path in self.ledger.entries and found is not None:
                self._record_stamp(entry, found)
                linked += [entry] if entry.kind == FILE and found.st_nlink > 1 else []
        # Each name of a file has changed the ctime of the others, and capture would read those again.
        for entry in linked:
            # If the program has closed a directory above it, capture reports that.
            with contextlib.suppress(PermissionError):
                if found := self._tree.stat(entry.path):
                    self._record_stamp(entry, found)
        restorer.save_notes()
        self._wait_out_racy_stamps()
        return conflicts

    def _record_stamp(self, entry: FileEntry, found: os.stat_result) -> None:
        hashes = self.ledger.entries[entry.path].hashes
        self.ledger.put(LedgerEntry(entry, hashes, make_stamp(found), is_racy(found)))

    def _prepare_change(self, entry: FileEntry) -> None:
        """Make an entry writable, and have its mode and stamp renewed at the end."""
        self._grant_owner_access(entry, 0o700 if entry.kind == DIRECTORY else 0o600)
        self._pending_metadata.setdefault(entry.path, entry)

    def _wait_out_racy_stamps(self) -> None:
        """Wait until fresh timestamps are reliable, if that is faster than rereading those files later.

        It is also safer if the files were not all read here. Capture would replicate a corrupt block in them.
        """
        racy = [known for known in self.ledger.entries.values() if known.racy]
        cost = sum(known.entry.size + BLOCK_BYTES for known in racy)
        if cost > RACY_WAIT_BYTES_MIN or (racy and self._has_unread_files):
            time.sleep(RACY_WINDOW_NS / 1e9)
            for known in racy:
                known.racy = False

    # --- deployed files ---

    def _seed(self, seed: str, directory: bytes) -> None:
        with ignore_missing(), contextlib.closing(FileTree(seed, self._tree.preserve_owners)) as source:
            if self._tree.preserve_owners:
                self._copy(source, b"", directory)
            for path, _ in source.walk():
                self._copy(source, path, directory + b"/" + path)

    def _merge_deployed(self, deployed: FileTree) -> list[bytes]:
        manifest = self._read_deploy_manifest()
        installed = dict(manifest or {})
        conflicts = []
        copied = set()
        wanted = {APP_PREFIX + path: _fingerprint(deployed, path) for path, _ in deployed.walk()}
        self._remove_obsolete(wanted, installed)
        for path, new in wanted.items():
            included = self._scope.includes(path)
            previous = installed.get(path)
            if (
                path in self._scope.mount_paths
                or (included and new == previous)
                or _fingerprint(self._tree, parent_path(path)) != "/"
            ):
                continue
            existing = _fingerprint(self._tree, path)
            database = strip_sqlite_suffix(path)
            if existing == new:
                if included and manifest is None:  # The state was imported and has no deploy manifest.
                    installed[path] = new
            elif included and database not in copied and self._tree.read_sqlite_header(database):
                conflicts += [path] if path == database else []
            elif included and (existing != (previous or "") or existing == "/"):
                conflicts.append(path)
            else:
                self._copy(deployed, path.removeprefix(APP_PREFIX), path)
                copied.add(path)
                installed |= {path: new} if included else {}
        if installed != manifest:
            fingerprints = {os.fsdecode(path): installed[path] for path in sorted(installed)}
            text = json.dumps({"format_version": DEPLOY_MANIFEST_VERSION, **fingerprints}, indent=0).encode()
            self._create_entry(FileEntry(METADATA_DIR, DIRECTORY, 0o700))
            self._create_entry(FileEntry(DEPLOY_MANIFEST, FILE, mtime_ns=time.time_ns(), size=len(text)))
            with self._tree.open(DEPLOY_MANIFEST, os.O_WRONLY) as file:
                _write(file, text, 0)
        return conflicts

    def _remove_obsolete(self, wanted: dict[bytes, str], installed: dict[bytes, str]) -> None:
        """Remove files that are no longer deployed, and files that the program left outside the volume."""
        for stray in self._untracked:
            for path, found in () if self._scope.covers(stray) else self._tree.walk(stray):
                if path not in wanted or ~found.st_mode & (0o700 if stat.S_ISDIR(found.st_mode) else 0o600):
                    self._remove(path)
        if APP.encode() not in self._scope.directories:
            return
        for path in sorted(installed.keys() - wanted.keys(), reverse=True):
            existing = _fingerprint(self._tree, path)
            in_use = (
                self._tree.list_directory(path)
                if existing == "/"
                else self._tree.read_sqlite_header(strip_sqlite_suffix(path))
            )
            if existing == installed[path] and not in_use:
                self._remove(path)
                del installed[path]

    def _read_deploy_manifest(self) -> dict[bytes, str] | None:
        """Return the deploy manifest, or None if it is missing or invalid. The program can overwrite it."""
        with (
            ignore_missing(),
            contextlib.suppress(ValueError, AttributeError),
            self._tree.open(DEPLOY_MANIFEST) as file,
        ):
            manifest = json.loads(os.read(file, min(os.fstat(file).st_size, DEPLOY_MANIFEST_BYTES_MAX)))
            version = manifest.get("format_version", 1)
            # This package runs without the rest of colla, so it cannot call `check_format_version`.
            if isinstance(version, int) and version != DEPLOY_MANIFEST_VERSION:
                raise OSError(
                    f"{DEPLOY_MANIFEST.decode()} was written by another version of colla (format version "
                    f"{version}). Run the same version on all nodes"
                )
            found = {os.fsencode(path): str(fingerprint) for path, fingerprint in manifest.items()}
            return {
                path: found[path] for path in found if is_valid_path(path) and path.startswith(APP_PREFIX)
            }
        return None

    def _copy(self, source: FileTree, source_path: bytes, path: bytes) -> None:
        if (entry := source.make_entry(source_path, source.stat(source_path))) is None:
            return
        if (
            not source.preserve_owners
        ):  # Deployed files are read-only and have no meaningful modification time.
            entry = dataclasses.replace(entry, mode=entry.mode | stat.S_IWUSR, mtime_ns=time.time_ns())
        self._copied.append(entry := dataclasses.replace(entry, path=path))
        self._create_entry(entry)
        if entry.kind == FILE:
            with source.open(source_path) as read, self._tree.open(path, os.O_WRONLY) as file:
                for offset in range(0, entry.size, BLOCK_BYTES):
                    _write(file, os.pread(read, BLOCK_BYTES, offset), offset)

    # --- files -------------------------------------------------------------------------------------------

    def _create_entry(self, entry: FileEntry) -> None:
        existing = self._tree.make_entry(entry.path, found := self._tree.stat(entry.path))
        if found is not None and found.st_nlink > 1 and existing and existing.kind == entry.kind == FILE:
            separate_hard_link(self._tree, entry.path)  # The other names must keep their content.
        elif existing is not None and existing.kind == entry.kind != SYMLINK:
            self._grant_owner_access(existing, 0o700 if existing.kind == DIRECTORY else 0o600)
        else:
            self._remove(entry.path)
            with self._tree.open_parent(entry.path) as (directory, name):
                if entry.kind == DIRECTORY:
                    os.mkdir(name, 0o700, dir_fd=directory)
                elif entry.kind == SYMLINK:
                    os.symlink(entry.target, name, dir_fd=directory)
        if entry.kind == FILE:
            with self._tree.open(entry.path, os.O_WRONLY | os.O_CREAT) as file:
                os.ftruncate(file, entry.size)
        self._pending_metadata[entry.path] = entry

    def _grant_owner_access(self, entry: FileEntry, rights: int) -> None:
        if entry.kind == SYMLINK or entry.mode & rights == rights:
            return
        self._pending_metadata.setdefault(entry.path, entry)
        try:  # Under Landlock, modes can be changed only through file descriptors.
            with self._tree.open(
                entry.path, os.O_DIRECTORY if entry.kind == DIRECTORY else os.O_RDONLY
            ) as file:
                os.fchmod(file, entry.mode | rights)
        except PermissionError:
            with self._tree.open_parent(entry.path) as (directory, name):
                os.chmod(name, entry.mode | rights, dir_fd=directory)

    def _apply_metadata(self, entry: FileEntry) -> os.stat_result | None:
        if self._tree.preserve_owners:
            with self._tree.open_parent(entry.path) as (directory, name):
                os.chown(name, entry.uid, entry.gid, dir_fd=directory, follow_symlinks=False)
        if entry.kind == SYMLINK:
            return None
        with self._tree.open(entry.path, os.O_DIRECTORY if entry.kind == DIRECTORY else os.O_RDONLY) as file:
            if entry.kind == FILE:
                os.utime(file, ns=(entry.mtime_ns, entry.mtime_ns))
            # Clear setuid and setgid, so that an untrusted file never runs with the rights of the node's
            # owner.
            mode = keep_readable(entry.mode, entry.kind == DIRECTORY) if self._keeps_readable else entry.mode
            os.fchmod(file, mode & (0o1777 if entry.kind == FILE else 0o7777))
            return os.fstat(file)

    def _remove(self, top: bytes) -> None:
        """Remove a path recursively. The volume's top-level directories are only emptied."""
        doomed = []
        for path, found in self._tree.walk(top, enter=bool):
            if is_directory := stat.S_ISDIR(found.st_mode):
                self._grant_owner_access(FileEntry(path, DIRECTORY, stat.S_IMODE(found.st_mode)), 0o700)
            doomed.append((path, is_directory))
        for path, is_directory in reversed(doomed):
            self._pending_metadata.pop(path, None)
            if not (is_directory and path in self._scope.mount_paths):
                with self._tree.open_parent(path) as (directory, name):
                    (os.rmdir if is_directory else os.unlink)(name, dir_fd=directory)


def update_hashes(known: LedgerEntry, pages: PageWrite) -> None:
    """Replace the hashes of the blocks that `pages` changes. A partly written block is read at the end."""
    start = pages.first_page * PAGE_BYTES
    first = start // BLOCK_BYTES
    end = count_blocks(start + len(pages.data))
    is_block = not start % BLOCK_BYTES and len(pages.data) == min(BLOCK_BYTES, known.entry.size - start)
    known.hashes += bytes(max(0, end * HASH_BYTES - len(known.hashes)))
    known.hashes[first * HASH_BYTES : end * HASH_BYTES] = (
        hash_block(pages.data) if is_block else UNKNOWN_HASH * (end - first)
    )


def _write(file: int, data: bytes, offset: int) -> None:
    while data:
        count = os.pwrite(file, data, offset)
        data = data[count:]
        offset = offset + count


def _fingerprint(tree: FileTree, path: bytes) -> str:
    """Return a string that identifies the content at `path`: `/` for a directory, "" if it is missing."""
    entry = tree.make_entry(path, tree.stat(path))
    if entry is None or entry.kind == DIRECTORY:
        return "/" if entry else ""
    if entry.kind == SYMLINK:
        return ">" + os.fsdecode(entry.target)
    with tree.open(path) as file, os.fdopen(file, "rb", closefd=False) as content:
        return hashlib.file_digest(content, "sha256").hexdigest()[:32] + (
            "x" if entry.mode & stat.S_IXUSR else ""
        )
