"""Reads one version of a store by path, for exports, imports and the fallback.

Invariants: local rows are skipped, no symlink is followed, and memory does not grow with the number of files.
Generators read no file data, so the repair of a corrupt page never has to resume one.
"""

import dataclasses
import itertools
import stat
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from colla.capture.protocol import DIRECTORY, FILE, PATH_BYTES_MAX, SYMLINK, USER_PREFIX, FileEntry, PageWrite
from colla.model.errors import CollaError
from colla.volume_format.pages import BLOCK_BYTES, ZERO_BLOCK_HASH
from colla.volume_format.reader import StoreReader
from colla.volume_format.rows import (
    BLOCK_PAGES,
    PROPERTY_INODES,
    ROOT,
    InodeRecord,
    InodeRow,
    NameRow,
    encode_sum,
    weigh_inode,
    weigh_name,
)
from colla.volumes.storage.scratch import ScratchTable
from colla.volumes.storage.store import CorruptStoreError, VolumeStore, VolumeVersion

LISTED_NAMES: Final = 128
"""How many names of each directory on its way a walk holds in memory."""
ENTRY_KINDS: Final = {stat.S_IFREG: FILE, stat.S_IFDIR: DIRECTORY, stat.S_IFLNK: SYMLINK}


class PathTooLongError(CollaError):
    """Renames have given a file a longer path than an entry can have."""

    def __init__(self, path: bytes, count: int = 1) -> None:
        start = path[:200].decode(errors="replace")
        more = f" It has {count - 1:,} more of them." if count > 1 else ""
        super().__init__(
            "path_too_long",
            f"The volume has a path of over {PATH_BYTES_MAX:,} bytes, which begins with {start!r}.{more}",
            "Have the program shorten or delete that path.",
        )


@dataclasses.dataclass
class LongPaths:
    """The paths that a walk has left out with everything below them, because they are too long."""

    first: bytes = b""
    count: int = 0


class StoredPath(NamedTuple):
    """An entry with its inode's number and row."""

    entry: FileEntry
    inode: int
    row: InodeRow

    @property
    def record(self) -> InodeRecord:
        """The replicated attributes of the inode."""
        return self.row.record

    @property
    def has_other_names(self) -> bool:
        """Whether another path is a hard link to the same file."""
        return self.record.links > 1


class PathSpan(NamedTuple):
    """A range of a file's pages that is to be read."""

    path: bytes
    inode: int
    first_page: int
    size_bytes: int


def make_entry(path: bytes, record: InodeRecord) -> FileEntry:
    """Describe a shared inode under one of its paths. Raises `PathTooLongError`."""
    if len(path) > PATH_BYTES_MAX:
        raise PathTooLongError(path)
    xattrs = tuple(pair for pair in record.xattrs if pair[0].startswith(USER_PREFIX))
    kind = ENTRY_KINDS[stat.S_IFMT(record.mode)]
    mode = stat.S_IMODE(record.mode)
    return FileEntry(
        path, kind, mode, record.uid, record.gid, record.mtime_ns, record.size, record.target, xattrs
    )


def join_path(directory: bytes, name: bytes) -> bytes:
    """Return the path of a name in a directory. The root's path is empty."""
    return directory + b"/" + name if directory else name


def iterate_shared_names(
    reader: StoreReader, parent: int, version: int, after: bytes = b""
) -> Iterator[NameRow]:
    """Yield the shared names of a directory that sort after `after`, in order."""
    while True:
        rows = reader.list_names(parent, after, LISTED_NAMES, version)
        yield from (row for row in rows if not row.state)
        if len(rows) < LISTED_NAMES:
            return
        after = rows[-1].name


class PathReader:
    """The files of a version that stays retained and unchanged meanwhile.

    Methods block, and raise the store's errors and `PathTooLongError`. If `omitted` is given, a walk counts
    such a path there instead, and then cannot verify the digest.
    """

    def __init__(self, store: VolumeStore, version: VolumeVersion, omitted: LongPaths | None = None) -> None:
        self._omitted = omitted
        self._reader = store.reader
        self._version = version
        self._number = version.number
        self._last_directory = (b"", ROOT)

    def _resolve(self, path: bytes) -> int:
        """Return the inode at a path, or 0."""
        if not path:
            return ROOT
        directory, _, name = path.rpartition(b"/")
        if directory != self._last_directory[0]:
            inode = ROOT
            for part in directory.split(b"/") if directory else ():
                inode = self._look_up(inode, part)
            self._last_directory = (directory, inode)
        return self._look_up(self._last_directory[1], name)

    def _look_up(self, parent: int, name: bytes) -> int:
        row = self._reader.find_name(parent, name, self._number) if parent else None
        return row.inode if row and not row.state else 0

    def _describe(self, path: bytes, inode: int) -> StoredPath:
        row = self._reader.read_inode(inode, self._number)
        return StoredPath(make_entry(path, row.record), inode, row)

    def find(self, path: bytes) -> StoredPath | None:
        """Return what is at `path`, if anything. Its entry never has a `link`."""
        inode = self._resolve(path)
        return self._describe(path, inode) if inode else None

    def get_entry(self, path: bytes) -> FileEntry | None:
        """Return the metadata of `path`, or None if it does not exist."""
        stored = self.find(path)
        return stored.entry if stored else None

    def list_directory(self, path: bytes, after: bytes, count_max: int) -> list[FileEntry]:
        """Return the first entries directly in `path` whose names sort after `after`."""
        names = iterate_shared_names(self._reader, self._resolve(path), self._number, after)
        return [
            self._describe(join_path(path, row.name), row.inode).entry
            for row in itertools.islice(names, count_max)
        ]

    def walk(self, top: bytes = b"", *, with_links: bool = True) -> Iterator[StoredPath]:
        """Yield `top` and all below it, depth first and by name. The root itself is not yielded.

        A walk from the root finally verifies the rows against the version's digest.

        Args:
            with_links: Whether the later paths of a file name the first one in `link`.
        """
        if (start := self.find(top)) is None:
            return
        if top:
            yield start
        total = sum(
            weigh_inode(inode, self._reader.find_inode(inode, self._number))
            for inode in (ROOT, *PROPERTY_INODES)
        )
        is_whole = not top
        first_paths = ScratchTable(bytes)
        pending = [(top, iterate_shared_names(self._reader, start.inode, self._number))]
        while pending:
            directory, names = pending[-1]
            if (name := next(names, None)) is None:
                pending.pop()
                continue
            path = join_path(directory, name.name)
            if len(path) > PATH_BYTES_MAX and self._omitted is not None:
                self._omitted.first = self._omitted.first or path
                self._omitted.count += 1
                is_whole = False
                continue
            stored = self._describe(path, name.inode)
            first = first_paths.setdefault(name.inode, path) if stored.has_other_names else path
            total += weigh_name(name)
            if first == path:
                total += weigh_inode(name.inode, stored.row)
            elif with_links:
                stored = stored._replace(entry=dataclasses.replace(stored.entry, link=first))
            yield stored
            if stored.entry.kind == DIRECTORY:
                pending.append((path, iterate_shared_names(self._reader, name.inode, self._number)))
        if is_whole and encode_sum(total) != self._version.totals.digest:
            raise CorruptStoreError("its rows do not match their digest")

    def list_block_hashes(self, stored: StoredPath) -> Iterator[tuple[int, bytes]]:
        """Yield the number and hash of each block of a file that is not a hole, and then verify the list."""
        for row in self._reader.iterate_content(stored.inode, stored.row, self._number):
            yield row.block, row.hash

    def read(self, path: bytes, first_page: int, size_bytes: int) -> bytes:
        """Return verified data of a file. What the file does not have reads as zeros."""
        return self._reader.read(self._resolve(path), first_page, size_bytes, self._number)

    def plan(self, top: bytes = b"", *, with_links: bool = True) -> Iterator[FileEntry | PathSpan]:
        """Yield the entries of `walk`, each followed by its blocks that are not all zeros."""
        for stored in self.walk(top, with_links=with_links):
            yield (entry := stored.entry)
            for block, block_hash in self.list_block_hashes(stored) if entry.content_bytes else ():
                if block_hash != ZERO_BLOCK_HASH:
                    size_bytes = min(BLOCK_BYTES, entry.size - block * BLOCK_BYTES)
                    yield PathSpan(entry.path, stored.inode, block * BLOCK_PAGES, size_bytes)

    def load(self, planned: Iterable[FileEntry | PathSpan]) -> list[FileEntry | PageWrite]:
        """Return a part of a plan with verified data in place of its spans."""
        with self._reader.transaction():
            return [self._load_span(step) if isinstance(step, PathSpan) else step for step in planned]

    def _load_span(self, span: PathSpan) -> PageWrite:
        data = self._reader.read(span.inode, span.first_page, span.size_bytes, self._number)
        return PageWrite(span.path, span.first_page, data)
