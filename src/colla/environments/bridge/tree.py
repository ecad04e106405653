"""The files that a program keeps, as its follower reaches them, and what the node is known to have of them. Standard library only.

Invariant: no symbolic link is ever followed, wherever in a path it stands and whenever it was put there. Each path is walked from the
root's descriptor name by name, and only regular files are read.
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
"""What the kernel says when something else is at a path than a moment ago."""
KINDS: Final = {stat.S_IFREG: FILE, stat.S_IFDIR: FOLDER, stat.S_IFLNK: LINK}
SIDECAR: Final = re.compile(rb"(?<=[^/])-(wal|shm|journal)\Z")
SQLITE: Final = b"SQLite format 3\0"
YOUNG_NS: Final = 100_000_000
"""A file that changed so lately may change again without its times showing it: the clock of files ticks slowly."""

Stamp = tuple[int, int, int, int]


def stamp_of(found: os.stat_result) -> Stamp:
    """What is the same as long as nobody touches a file; its inode first."""
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def is_young(found: os.stat_result) -> bool:
    return abs(time.time_ns() - found.st_ctime_ns) < YOUNG_NS


def parent_of(path: bytes) -> bytes:
    """The root is the empty path."""
    return path.rpartition(b"/")[0]


def database_of(path: bytes) -> bytes:
    """The database whose journal or index this is by its name; else the path itself."""
    return SIDECAR.sub(b"", path)


def shown(path: bytes) -> str:
    """For people."""
    return "/" + path[:200].decode(errors="replace")


@contextlib.contextmanager
def unless_missing() -> Iterator[None]:
    """Leave the block when what it wants is not there."""
    try:
        yield
    except OSError as error:
        if error.errno not in MISSING:
            raise


class Tree:
    """A folder of this computer. Everything raises `OSError`."""

    def __init__(self, root: str, owners: bool = False) -> None:
        self.root, self.owners = root, owners
        self._root = os.open(root, os.O_PATH | os.O_DIRECTORY)

    def close(self) -> None:
        os.close(self._root)

    def is_deleted(self) -> bool:
        """The root itself, which no program can reach: it was this computer's owner."""
        return not os.fstat(self._root).st_nlink

    @contextlib.contextmanager
    def at(self, path: bytes) -> Iterator[tuple[int, bytes]]:
        """The folder in which it lies, and its name there."""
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
        """A regular file; with `O_DIRECTORY` a folder."""
        with self.at(path) as (folder, name):
            file = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, 0o600, dir_fd=folder)
        try:
            if not flags & os.O_DIRECTORY and not stat.S_ISREG(os.fstat(file).st_mode):
                raise OSError(errno.ENXIO, f"{shown(path)} is no file")
            yield file
        finally:
            os.close(file)

    def stat(self, path: bytes) -> os.stat_result | None:
        """None where nothing is."""
        with unless_missing(), self.at(path) as (folder, name):
            return os.stat(name, dir_fd=folder, follow_symlinks=False)
        return None

    def entry(self, path: bytes, found: os.stat_result | None) -> Entry | None:
        """What was found there; None for nothing, and for sockets, pipes and devices."""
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
                return None  # It is no link any more.

    def below(self, path: bytes) -> list[bytes]:
        """The paths of what a folder holds."""
        with self.open(path, os.O_DIRECTORY) as folder:
            names = map(os.fsencode, os.listdir(folder))  # noqa: PTH208 - a descriptor
        return [path + b"/" + name if path else name for name in names]

    def walk(
        self, path: bytes = b"", enter: Callable[[bytes], bool] = is_path
    ) -> Iterator[tuple[bytes, os.stat_result]]:
        """It and all below it, in the order of names; a folder is listed after the caller has seen it, if it is still there."""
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
        """Of a file's blocks."""
        with self.open(path) as file:
            return bytearray().join(map(hash_of, iter(lambda: os.read(file, BLOCK_BYTES), b"")))

    def sqlite_header(self, path: bytes) -> bytes:
        """Empty unless it is a database."""
        with unless_missing(), self.open(path) as file:
            header = os.read(file, 100)
            return header if len(header) == 100 and header.startswith(SQLITE) else b""
        return b""


class Scope:
    """Which paths of a tree are kept."""

    def __init__(self, folders: Sequence[str], ignore: Sequence[str]) -> None:
        """`ignore` are patterns of the shell, in which `*` also stands for `/`: from each kept folder, or with `/` first from the root."""
        self.folders = [os.fsencode(folder) for folder in folders]
        self._beginnings = tuple(folder + b"/" for folder in (*self.folders, OWN))
        names = [folder.split(b"/") for folder in self.folders]
        self.fixed = {b"/".join(each[:count]) for each in names for count in range(1, len(each) + 1)}
        """The kept folders and those above them: they may be mounted somewhere, and so are never replaced."""
        whole = {
            pattern.strip("/") if pattern.startswith("/") else f"{folder}/{pattern.rstrip('/')}"
            for pattern in ignore
            for folder in folders
        }
        patterns = [fnmatch.translate(pattern + below) for pattern in whole for below in ("", "/*")]
        self._ignored = re.compile(os.fsencode("|".join(patterns) or "(?!)"))

    def covers(self, path: bytes) -> bool:
        """What it does not cover stays in the node's state as it is: an earlier version kept it, and a later one may."""
        return path in self.fixed or (path + b"/").startswith(self._beginnings)

    def keeps(self, path: bytes) -> bool:
        """A database's journal goes with the database."""
        return path in self.fixed or (self.covers(path) and not self._ignored.match(database_of(path)))


@dataclass(slots=True)
class Known:
    """One entry as the node has it."""

    entry: Entry
    hashes: bytearray = field(default_factory=bytearray)
    stamp: Stamp | None = None
    """Of the file here when it was just so."""
    young: bool = False
    """Whether the stamp was too young then to prove anything."""
    synced: bool = False
    """Whether all of it was on the disk then, so that a write through a mapping changes the stamp."""


class Ledger:
    """All that the node has."""

    def __init__(self) -> None:
        self.known: dict[bytes, Known] = {}
        self.below: dict[bytes, set[bytes]] = {}
        self.names: dict[int, list[bytes]] = {}
        """By inode."""
        self.size_bytes = 0

    def put(self, known: Known) -> None:
        path = known.entry.path
        self._forget(path)
        self.known[path] = known
        self.below.setdefault(parent_of(path), set()).add(path)
        self.size_bytes += known.entry.size
        if known.stamp is not None:
            self.names.setdefault(known.stamp[0], []).append(path)

    def drop(self, path: bytes) -> None:
        """With all below it."""
        self.below.get(parent_of(path), set()).discard(path)
        pending = [path]
        while pending:
            self._forget(path := pending.pop())
            pending += self.below.pop(path, ())

    def kind_of(self, path: bytes) -> int | None:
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
