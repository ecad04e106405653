"""Safe access to a volume's files for the capture sidecar, and a ledger of what the node has of them.

Invariant: no symbolic link is ever followed, wherever it is in a path and whenever it was created. Each path
is resolved from the root's descriptor one component at a time, and only regular files are read. This module
uses only the standard library.
"""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import os
import re
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from .changes import BLOCK_BYTES, FILE, FOLDER, LINK, OWN, Entry, hash_of, is_path

MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO)
"""The errors that mean that a path was removed or replaced since it was last seen."""
KINDS: Final = {stat.S_IFREG: FILE, stat.S_IFDIR: FOLDER, stat.S_IFLNK: LINK}
SIDECAR: Final = re.compile(rb"(?<=[^/])-(wal|shm|journal)\Z")
SQLITE: Final = b"SQLite format 3\0"
YOUNG_NS: Final = 100_000_000
"""File timestamps are coarse, so a file modified this recently may change again without a new timestamp."""

Stamp = tuple[int, int, int, int]


def stamp_of(found: os.stat_result) -> Stamp:
    """Return the inode, size, mtime and ctime, which stay the same as long as a file is not modified."""
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def is_young(found: os.stat_result) -> bool:
    """Return whether the file changed too recently for its timestamps to be trusted (as in "racy Git")."""
    return abs(time.time_ns() - found.st_ctime_ns) < YOUNG_NS


def parent_of(path: bytes) -> bytes:
    """Return the parent directory of `path`. The root is the empty path."""
    return path.rpartition(b"/")[0]


def database_of(path: bytes) -> bytes:
    """Return the database's path for a `-wal`, `-shm` or `-journal` file, and any other path unchanged."""
    return SIDECAR.sub(b"", path)


def shown(path: bytes) -> str:
    """Format a volume path for a user-facing message, truncated to 200 bytes."""
    return "/" + path[:200].decode(errors="replace")


@contextlib.contextmanager
def unless_missing() -> Iterator[None]:
    """Suppress the `OSError` that is raised when a path is missing or has changed its type."""
    try:
        yield
    except OSError as error:
        if error.errno not in MISSING:
            raise


class Tree:
    """A local directory tree that is accessed without following symlinks. All methods raise `OSError`."""

    def __init__(self, root: str, owners: bool = False) -> None:
        self.root, self.owners = root, owners
        self._root = os.open(root, os.O_PATH | os.O_DIRECTORY)

    def close(self) -> None:
        os.close(self._root)

    def is_deleted(self) -> bool:
        """Return whether the root directory was deleted, which only the node's owner can do."""
        return not os.fstat(self._root).st_nlink

    @contextlib.contextmanager
    def at(self, path: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield a descriptor of the parent directory of `path`, and the last component of `path`."""
        *above, name = path.split(b"/")
        folder = os.dup(self._root)
        try:
            for step in above:
                outer, folder = (
                    folder,
                    os.open(step, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=folder),
                )
                os.close(outer)
            yield folder, name or b"."
        finally:
            os.close(folder)

    @contextlib.contextmanager
    def open(self, path: bytes, flags: int = os.O_RDONLY) -> Iterator[int]:
        """Yield a descriptor of the regular file at `path`, or of the directory if `O_DIRECTORY` is set."""
        with self.at(path) as (folder, name):
            file = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, 0o600, dir_fd=folder)
        try:
            if not flags & os.O_DIRECTORY and not stat.S_ISREG(os.fstat(file).st_mode):
                raise OSError(errno.ENXIO, f"{shown(path)} is not a regular file")
            yield file
        finally:
            os.close(file)

    def stat(self, path: bytes) -> os.stat_result | None:
        """Return the status of `path` without following symlinks, or None if it does not exist."""
        with unless_missing(), self.at(path) as (folder, name):
            return os.stat(name, dir_fd=folder, follow_symlinks=False)
        return None

    def entry(self, path: bytes, found: os.stat_result | None) -> Entry | None:
        """Convert a stat result to a `FileEntry`. Return None for a missing path, socket, pipe or device."""
        if found is None or (kind := KINDS.get(stat.S_IFMT(found.st_mode))) is None:
            return None
        uid, gid = (found.st_uid, found.st_gid) if self.owners else (0, 0)
        mode = stat.S_IMODE(found.st_mode)
        if kind == FILE:
            return Entry(path, FILE, mode, uid, gid, max(0, min(found.st_mtime_ns, 2**63 - 1)), found.st_size)
        if kind == FOLDER:
            return Entry(path, FOLDER, mode, uid, gid)
        with self.at(path) as (folder, name):
            try:
                return Entry(path, LINK, mode, uid, gid, target=os.readlink(name, dir_fd=folder))
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                return None  # The symlink was replaced meanwhile.

    def below(self, path: bytes) -> list[bytes]:
        """Return the paths of a directory's direct children, relative to the root."""
        with self.open(path, os.O_DIRECTORY) as folder:
            names = map(os.fsencode, os.listdir(folder))  # noqa: PTH208 - a descriptor
        return [path + b"/" + name if path else name for name in names]

    def walk(
        self, path: bytes = b"", enter: Callable[[bytes], bool] = is_path
    ) -> Iterator[tuple[bytes, os.stat_result]]:
        """Yield `path` and everything below it with its status, depth first and sorted by name.

        A directory is listed only after it was yielded, and only if it still exists and `enter` accepts it.
        """
        pending = [path]
        while pending:
            if (found := self.stat(path := pending.pop())) is None:
                continue
            if path:
                yield path, found
            if stat.S_ISDIR(found.st_mode) and (not path or enter(path)):
                with unless_missing():
                    pending += sorted(self.below(path), reverse=True)

    def hashes(self, path: bytes) -> bytearray:
        """Return the concatenated hashes of a file's blocks."""
        with self.open(path) as file:
            return bytearray().join(map(hash_of, iter(lambda: os.read(file, BLOCK_BYTES), b"")))

    def sqlite_header(self, path: bytes) -> bytes:
        """Return the 100-byte header of a SQLite database, or empty bytes if `path` is not one."""
        with unless_missing(), self.open(path) as file:
            header = os.read(file, 100)
            return header if len(header) == 100 and header.startswith(SQLITE) else b""
        return b""


class Scope:
    """Decides which paths of a file tree belong to the volume."""

    def __init__(self, folders: Sequence[str], ignore: Sequence[str]) -> None:
        """Create the scope from the persistent directories and the exclude patterns.

        `ignore` holds shell patterns in which `*` also matches `/`. A pattern is relative to each persistent
        directory, or to the root if it starts with `/`.
        """
        self.folders = [os.fsencode(folder) for folder in folders]
        self._beginnings = tuple(folder + b"/" for folder in (*self.folders, OWN))
        names = [folder.split(b"/") for folder in self.folders]
        self.fixed = {b"/".join(each[:count]) for each in names for count in range(1, len(each) + 1)}
        """The persistent directories and their ancestors.

        They may be mount points, so they are never replaced.
        """
        whole = {
            pattern.strip("/") if pattern.startswith("/") else f"{folder}/{pattern.rstrip('/')}"
            for pattern in ignore
            for folder in folders
        }
        patterns = [fnmatch.translate(pattern + below) for pattern in whole for below in ("", "/*")]
        self._ignored = re.compile(os.fsencode("|".join(patterns) or "(?!)"))

    def covers(self, path: bytes) -> bool:
        """Return whether `path` is in a persistent directory, regardless of exclude patterns.

        Other paths stay unchanged in the node's state, because another version of the service may persist
        them.
        """
        return path in self.fixed or (path + b"/").startswith(self._beginnings)

    def keeps(self, path: bytes) -> bool:
        """Return whether `path` is covered and not excluded.

        A SQLite journal is treated like its database.
        """
        return path in self.fixed or (self.covers(path) and not self._ignored.match(database_of(path)))


@dataclass(slots=True)
class Known:
    """The metadata and block hashes that the node has for one path."""

    entry: Entry
    hashes: bytearray = field(default_factory=bytearray)
    stamp: Stamp | None = None
    """The stamp of the local file when it matched this entry."""
    young: bool = False
    """Whether the file had changed too recently at that time for the stamp to be trusted."""
    synced: bool = False
    """Whether the file was synced to disk at that time, so that a later mmap write changes the stamp."""


class Ledger:
    """The sidecar's record of the files that the node has, against which changes are computed."""

    def __init__(self) -> None:
        self.known: dict[bytes, Known] = {}
        self.below: dict[bytes, set[bytes]] = {}
        self.names: dict[int, list[bytes]] = {}
        """The paths (hard links) of each inode."""
        self.size_bytes = 0

    def put(self, known: Known) -> None:
        """Add or replace the entry for a path."""
        path = known.entry.path
        self._forget(path)
        self.known[path] = known
        self.below.setdefault(parent_of(path), set()).add(path)
        self.size_bytes += known.entry.size
        if known.stamp is not None:
            self.names.setdefault(known.stamp[0], []).append(path)

    def drop(self, path: bytes) -> None:
        """Remove a path and everything below it from the ledger."""
        self.below.get(parent_of(path), set()).discard(path)
        pending = [path]
        while pending:
            self._forget(path := pending.pop())
            pending += self.below.pop(path, ())

    def kind_of(self, path: bytes) -> int | None:
        """Return the kind of the entry at `path`, or None if there is none. The root is a directory."""
        known = self.known.get(path)
        return known.entry.kind if known else None if path else FOLDER

    def _forget(self, path: bytes) -> None:
        if (old := self.known.pop(path, None)) is None:
            return
        self.size_bytes -= old.entry.size
        if old.stamp is not None:
            self.names[old.stamp[0]].remove(path)
            if not self.names[old.stamp[0]]:
                del self.names[old.stamp[0]]
