"""Writes a volume's state into the workload's directories before it starts, then adds the deployed files.

Nothing else runs at the same time, and nothing is synced: whatever a crash leaves behind is compared by hash
at the next start. This module uses only the standard library.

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
import json
import os
import stat
import time
from typing import Final

from .changes import (
    APP,
    BLOCK_BYTES,
    FILE,
    FOLDER,
    LINK,
    OWN,
    PAGE_BYTES,
    READY,
    Change,
    Entry,
    Gone,
    Hashes,
    Inventory,
    Malformed,
    Pages,
    is_path,
    ready_name,
)
from .tree import (
    YOUNG_NS,
    Known,
    Ledger,
    Scope,
    Tree,
    database_of,
    is_young,
    parent_of,
    stamp_of,
    unless_missing,
)
from .wal import ROLLBACK, VERSIONS, WAL, page_bytes

DEPLOYED: Final = OWN + b"/deployed"
JOURNALLED: Final = OWN + b"/journalled-"
"""The prefix of empty marker files, one for each database that the program wrote through SQLite."""
DEPLOYED_VERSION: Final = 1
DEPLOYED_BYTES_MAX: Final = 64 << 20
AGED_BYTES_MIN: Final = 64 << 20
IN_APP: Final = APP.encode() + b"/"


class Laying:
    """One attempt to bring the directories on disk to the volume's state. All methods raise `OSError`."""

    def __init__(self, tree: Tree, scope: Scope) -> None:
        self._tree, self._scope = tree, scope
        self.ledger = Ledger()
        self._unsettled: dict[bytes, Entry] = {}
        """Entries whose mode, owner and time are set at the end.

        Until then they stay writable by their owner.
        """
        self._strays: list[bytes] = []
        """Paths that exist on disk but are not part of the volume."""
        self._copied: list[Entry] = []
        """Entries that were just copied from the deployment or from a seed directory."""
        self._changed = False

    # --- the volume's state ---

    def survey(self) -> Inventory:
        """Return an inventory of the volume's files on disk, and delete entries that cannot be captured."""
        inventory = Inventory()
        for path, found in self._tree.walk(enter=self._scope.keeps):
            entry = self._tree.entry(path, found)
            # A write would change all hard links at once, so remove them. The node resends each as its own
            # file.
            if entry is None or not is_path(path) or (entry.kind == FILE and found.st_nlink > 1):
                self._remove(path)
            elif not self._scope.keeps(path):
                self._strays.append(path)
            else:
                self._unlock(entry, 0o700 if entry.kind == FOLDER else 0o400)
                hashes = self._tree.hashes(path) if entry.kind == FILE else bytearray()
                self.ledger.put(Known(entry, hashes, stamp_of(found), is_young(found)))
                inventory.entries[path], inventory.hashes[path] = entry, bytes(hashes)
        return inventory

    def apply(self, change: Change | Hashes) -> None:
        """Apply one change from the node to the disk. Raises `MalformedMessageError` if it does not fit."""
        path = change.path
        if not self._scope.covers(path):
            return
        if isinstance(change, Gone):
            self._changed |= path == database_of(path)
            self.ledger.drop(path)
            self._remove(path)
        elif isinstance(change, Hashes):
            self._take_ready(change)
        elif isinstance(change, Pages):
            if self.ledger.kind_of(path) != FILE:
                raise Malformed("received pages for a path that is not a file")
            self._changed = True
            self.ledger.known[path].hashes.clear()
            with self._tree.open(path, os.O_WRONLY) as file:
                _write(file, change.data, change.first * PAGE_BYTES)
        else:
            if self.ledger.kind_of(path) != change.kind:
                self.ledger.drop(path)
            if path in self._scope.fixed and change.kind != FOLDER:
                raise OSError(f"/{os.fsdecode(path)} is not a directory in the volume; persist its parent directory instead")
            self._make(change)
            self.ledger.put(Known(change))

    def _take_ready(self, told: Hashes) -> None:
        if self.ledger.kind_of(told.path) != FILE:
            raise Malformed("received hashes for a path that is not a file")
        known, self._changed = self.ledger.known[told.path], True
        if not known.hashes:
            ready = READY + b"/" + ready_name(told.path).encode()
            with self._tree.at(ready) as (source, old), self._tree.at(told.path) as (folder, name):
                os.rename(old, name, src_dir_fd=source, dst_dir_fd=folder)
        known.hashes += told.data

    def begin_afresh(self) -> None:
        """Delete all of the volume's files on disk, because the node has no state for it yet."""
        for path in list(self.ledger.below.get(b"", ())):
            self.apply(Gone(path))

    def finish(self, seeds: dict[str, str], artifact: str | None) -> list[bytes]:
        """Add seed and deployed files and set all metadata, after the node's last change was applied.

        Args:
            seeds: Maps a persistent directory to the host directory that initializes it if it is new.
            artifact: The deployed directory to merge into the volume, if any.
        Returns:
            The deployed paths that were not installed because the program has changed them.
        """
        for path, known in self.ledger.known.items():
            if known.stamp is None and known.entry.kind == FILE and not known.hashes:
                known.hashes = self._tree.hashes(path)
        laid = dict(self._unsettled)
        for path in self._strays:
            # Excluded files (an index, a cache) may describe another state. Deployed files are handled below.
            stays = not self._changed if self._scope.covers(path) else artifact and path.startswith(IN_APP)
            if not stays:
                self._remove(path)
        for path in sorted(self._scope.fixed - self.ledger.known.keys()):
            self._make(Entry(path, FOLDER, 0o755 if self._tree.owners else 0o700))
            if (seed := seeds.get(os.fsdecode(path))) is not None:
                self._seed(seed, path)
        left = []
        if artifact is not None:
            with contextlib.closing(Tree(artifact)) as deployed:
                left = self._bring(deployed)
        for path, entry in sorted(self._unsettled.items(), reverse=True):
            found = self._settle(entry)
            if laid.get(path) is entry and path in self.ledger.known and found is not None:
                self.ledger.put(
                    Known(entry, self.ledger.known[path].hashes, stamp_of(found), is_young(found))
                )
        self._let_age()
        # Any other database may be a user's upload, which must not be modified.
        for entry in [*self._journalled(), *self._copied]:
            self._switch_to_wal(entry)
        return left

    def _journalled(self) -> list[Entry]:
        """Return the databases that have a journal marker, and delete the markers of missing databases."""
        notes, found = {path for path in self.ledger.below.get(OWN, ()) if path.startswith(JOURNALLED)}, []
        for path, known in self.ledger.known.items():
            if notes and (note := _note_of(path)) in notes:
                notes.remove(note)
                found.append(known.entry)
        for note in notes:
            self._remove(note)
        return found

    def _let_age(self) -> None:
        """Wait until fresh timestamps are reliable, if that is faster than rereading those files later."""
        young = [known for known in self.ledger.known.values() if known.young]
        if sum(known.entry.size + BLOCK_BYTES for known in young) > AGED_BYTES_MIN:
            time.sleep(YOUNG_NS / 1e9)
            for known in young:
                known.young = False

    def _switch_to_wal(self, entry: Entry) -> None:
        """Switch a database to WAL mode by setting the two header bytes that `PRAGMA journal_mode` sets.

        Source: sqlite.org/fileformat2.html.
        """
        if (
            not entry.size
            or entry.size % PAGE_BYTES
            or not entry.mode & stat.S_IWUSR
            or not self._scope.keeps(entry.path)
        ):
            return
        # A database that the program made inaccessible is captured as an ordinary file.
        with contextlib.suppress(PermissionError):
            header = self._tree.sqlite_header(entry.path)
            if header[VERSIONS] != ROLLBACK or page_bytes(header) < PAGE_BYTES:
                return
            if not any(self._tree.stat(entry.path + end) for end in (b"-journal", b"-wal")):
                with self._tree.open(entry.path, os.O_WRONLY) as file:
                    _write(file, WAL, VERSIONS.start)

    # --- deployed files ---

    def _seed(self, seed: str, folder: bytes) -> None:
        with unless_missing(), contextlib.closing(Tree(seed, self._tree.owners)) as source:
            if self._tree.owners:
                self._copy(source, b"", folder)
            for path, _ in source.walk():
                self._copy(source, path, folder + b"/" + path)

    def _bring(self, deployed: Tree) -> list[bytes]:
        noted = self._read_deployed()
        brought, left, copied = dict(noted or {}), [], set()
        wanted = {IN_APP + path: _fingerprint(deployed, path) for path, _ in deployed.walk()}
        self._take_away(wanted, brought)
        for path, new in wanted.items():
            kept, was = self._scope.keeps(path), brought.get(path)
            if (
                path in self._scope.fixed
                or (kept and new == was)
                or _fingerprint(self._tree, parent_of(path)) != "/"
            ):
                continue
            here, database = _fingerprint(self._tree, path), database_of(path)
            if here == new:
                if kept and noted is None:  # The state was imported and has no deploy manifest.
                    brought[path] = new
            elif kept and database not in copied and self._tree.sqlite_header(database):
                left += [path] if path == database else []
            elif kept and (here != (was or "") or here == "/"):
                left.append(path)
            else:
                self._copy(deployed, path.removeprefix(IN_APP), path)
                copied.add(path)
                brought |= {path: new} if kept else {}
        if brought != noted:
            fingerprints = {os.fsdecode(path): brought[path] for path in sorted(brought)}
            text = json.dumps({"format_version": DEPLOYED_VERSION, **fingerprints}, indent=0).encode()
            self._make(Entry(OWN, FOLDER, 0o700))
            self._make(Entry(DEPLOYED, FILE, mtime_ns=time.time_ns(), size=len(text)))
            with self._tree.open(DEPLOYED, os.O_WRONLY) as file:
                _write(file, text, 0)
        return left

    def _take_away(self, wanted: dict[bytes, str], brought: dict[bytes, str]) -> None:
        """Remove files that are no longer deployed, and files that the program left outside the volume."""
        for stray in self._strays:
            for path, found in () if self._scope.covers(stray) else self._tree.walk(stray):
                if path not in wanted or ~found.st_mode & (0o700 if stat.S_ISDIR(found.st_mode) else 0o600):
                    self._remove(path)
        if APP.encode() not in self._scope.folders:
            return
        for path in sorted(brought.keys() - wanted.keys(), reverse=True):
            here = _fingerprint(self._tree, path)
            in_use = self._tree.below(path) if here == "/" else self._tree.sqlite_header(database_of(path))
            if here == brought[path] and not in_use:
                self._remove(path)
                del brought[path]

    def _read_deployed(self) -> dict[bytes, str] | None:
        """Return the deploy manifest, or None if it is missing or invalid. The program can overwrite it."""
        with (
            unless_missing(),
            contextlib.suppress(ValueError, AttributeError),
            self._tree.open(DEPLOYED) as file,
        ):
            noted = json.loads(os.read(file, min(os.fstat(file).st_size, DEPLOYED_BYTES_MAX)))
            version = noted.get("format_version", 1)
            # This package runs without the rest of colla, so it cannot call `check_format_version`.
            if isinstance(version, int) and version > DEPLOYED_VERSION:
                raise OSError(
                    f"{DEPLOYED.decode()} was written by a newer colla (format version {version}). "
                    "Upgrade colla on this node"
                )
            found = {os.fsencode(path): str(fingerprint) for path, fingerprint in noted.items()}
            return {path: found[path] for path in found if is_path(path) and path.startswith(IN_APP)}
        return None

    def _copy(self, source: Tree, there: bytes, path: bytes) -> None:
        if (entry := source.entry(there, source.stat(there))) is None:
            return
        if not source.owners:  # Deployed files are read-only and have no meaningful modification time.
            entry = dataclasses.replace(entry, mode=entry.mode | stat.S_IWUSR, mtime_ns=time.time_ns())
        self._copied.append(entry := dataclasses.replace(entry, path=path))
        self._make(entry)
        if entry.kind == FILE:
            with source.open(there) as read, self._tree.open(path, os.O_WRONLY) as file:
                for offset in range(0, entry.size, BLOCK_BYTES):
                    _write(file, os.pread(read, BLOCK_BYTES, offset), offset)

    # --- files -------------------------------------------------------------------------------------------

    def _make(self, entry: Entry) -> None:
        here = self._tree.entry(entry.path, self._tree.stat(entry.path))
        if here is not None and here.kind == entry.kind != LINK:
            self._unlock(here, 0o700 if here.kind == FOLDER else 0o600)
        else:
            self._remove(entry.path)
            with self._tree.at(entry.path) as (folder, name):
                if entry.kind == FOLDER:
                    os.mkdir(name, 0o700, dir_fd=folder)
                elif entry.kind == LINK:
                    os.symlink(entry.target, name, dir_fd=folder)
        if entry.kind == FILE:
            with self._tree.open(entry.path, os.O_WRONLY | os.O_CREAT) as file:
                os.ftruncate(file, entry.size)
        self._unsettled[entry.path] = entry

    def _unlock(self, entry: Entry, rights: int) -> None:
        if entry.kind == LINK or entry.mode & rights == rights:
            return
        self._unsettled.setdefault(entry.path, entry)
        try:  # Under Landlock, modes can be changed only through file descriptors.
            with self._tree.open(entry.path, os.O_DIRECTORY if entry.kind == FOLDER else os.O_RDONLY) as file:
                os.fchmod(file, entry.mode | rights)
        except PermissionError:
            with self._tree.at(entry.path) as (folder, name):
                os.chmod(name, entry.mode | rights, dir_fd=folder)

    def _settle(self, entry: Entry) -> os.stat_result | None:
        if self._tree.owners:
            with self._tree.at(entry.path) as (folder, name):
                os.chown(name, entry.uid, entry.gid, dir_fd=folder, follow_symlinks=False)
        if entry.kind == LINK:
            return None
        with self._tree.open(entry.path, os.O_DIRECTORY if entry.kind == FOLDER else os.O_RDONLY) as file:
            if entry.kind == FILE:
                os.utime(file, ns=(entry.mtime_ns, entry.mtime_ns))
            # Clear setuid and setgid, so that an untrusted file never runs with the rights of the node's
            # owner.
            os.fchmod(file, entry.mode & (0o1777 if entry.kind == FILE else 0o7777))
            return os.fstat(file)

    def _remove(self, top: bytes) -> None:
        """Remove a path recursively. The volume's top-level directories are only emptied."""
        doomed = []
        for path, found in self._tree.walk(top, enter=bool):
            if is_folder := stat.S_ISDIR(found.st_mode):
                self._unlock(Entry(path, FOLDER, stat.S_IMODE(found.st_mode)), 0o700)
            doomed.append((path, is_folder))
        for path, is_folder in reversed(doomed):
            self._unsettled.pop(path, None)
            if not (is_folder and path in self._scope.fixed):
                with self._tree.at(path) as (folder, name):
                    (os.rmdir if is_folder else os.unlink)(name, dir_fd=folder)


def note_journal(tree: Tree, database: bytes) -> None:
    """Mark a SQLite database so that it is switched to WAL mode at the workload's next start.

    This does nothing if the program has damaged the metadata directory.
    """
    with unless_missing(), contextlib.suppress(FileExistsError, PermissionError):
        if tree.stat(OWN) is None:
            with tree.at(OWN) as (root, name):
                os.mkdir(name, 0o700, dir_fd=root)
        with tree.open(_note_of(database), os.O_WRONLY | os.O_CREAT | os.O_EXCL):
            pass


def _note_of(database: bytes) -> bytes:
    return JOURNALLED + ready_name(database).encode()


def _write(file: int, data: bytes, offset: int) -> None:
    while data:
        count = os.pwrite(file, data, offset)
        data, offset = data[count:], offset + count


def _fingerprint(tree: Tree, path: bytes) -> str:
    """Return a string that identifies the content at `path`: `/` for a directory, "" if it is missing."""
    entry = tree.entry(path, tree.stat(path))
    if entry is None or entry.kind == FOLDER:
        return "/" if entry else ""
    if entry.kind == LINK:
        return ">" + os.fsdecode(entry.target)
    with tree.open(path) as file, os.fdopen(file, "rb", closefd=False) as content:
        return hashlib.file_digest(content, "sha256").hexdigest()[:32] + (
            "x" if entry.mode & stat.S_IXUSR else ""
        )
