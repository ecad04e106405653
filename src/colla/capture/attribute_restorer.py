"""Applies a volume's attribute files (see `attribute_files`) to its directories before the workload starts.

Invariants: only files with equal content and metadata are linked, so a wrong record cannot lose data. What
this node cannot apply becomes a note in the attribute files on disk, and does not prevent the start. Methods
raise `OSError`. This module uses only the standard library.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

from .attribute_files import (
    CURRENT_MARKER,
    NO_ATTRIBUTES,
    USER_PREFIX,
    encode_records,
    group_records,
    is_metadata,
    locate_record,
    read_records,
)
from .file_tree import CaptureLedger, FileTree, find_data_blocks, ignore_missing, parent_path
from .protocol import BLOCK_BYTES, DIRECTORY, FILE, LOCAL_PREFIX, SYMLINK, FileEntry

REFUSALS: Final = (
    errno.ENOTSUP,
    errno.EPERM,
    errno.ENOSPC,
    errno.E2BIG,
    errno.ERANGE,
    errno.EMLINK,
    errno.EXDEV,
)
"""The errors with which a file system or a sandbox refuses an attribute or a link."""
TEMPORARY_LINK: Final = LOCAL_PREFIX + b"link"


def separate_hard_link(tree: FileTree, path: bytes) -> None:
    """If `path` is one of several names of a file, replace it with a copy, whose metadata is not set."""
    if (found := tree.stat(path)) is None or not stat.S_ISREG(found.st_mode) or found.st_nlink == 1:
        return
    with tree.open(path) as source:
        with tree.open_parent(path) as (directory, name):
            os.unlink(name, dir_fd=directory)
        with tree.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as copy:
            os.ftruncate(copy, found.st_size)
            for blocks in find_data_blocks(source, found.st_size):
                at = os.lseek(copy, blocks.start * BLOCK_BYTES, os.SEEK_SET)
                end = blocks.stop * BLOCK_BYTES
                while at < end and (count := os.sendfile(copy, source, at, end - at)):
                    at += count


class AttributeRestorer:
    """One application of the attribute files on disk to the entries in `ledger`."""

    def __init__(self, tree: FileTree, ledger: CaptureLedger, prepare: Callable[[FileEntry], None]) -> None:
        """`prepare` is called before an entry's ctime changes, and must make it writable for its owner."""
        self._tree = tree
        self._ledger = ledger
        self._prepare = prepare
        self._records = {path: record for path, record in read_records(tree).items() if not is_metadata(path)}
        self._is_current = CURRENT_MARKER in ledger.entries
        """If not, the volume is new or its program has deleted the marker, and the disk may be newer."""
        self._changed_files: set[bytes] = set()

    def restore_files(self, groups: Iterable[Sequence[bytes]]) -> None:
        """Restore hard links and extended attributes. The files must have the ledger's contents.

        Args:
            groups: The paths of each file that had several hard links on disk.
        """
        for group in groups:
            paths = [path for path in group if self._ledger.get_kind(path) == FILE]
            firsts = [self._records.get(path, NO_ATTRIBUTES).link or path for path in paths]
            for path, first in zip(paths, firsts, strict=True):
                if first != firsts[0]:
                    self._prepare(self._ledger.entries[path].entry)
                    separate_hard_link(self._tree, path)
        for path, record in list(self._records.items()):
            if record.link not in (b"", path) and self._ledger.get_kind(path) == FILE:
                self._link(record.link, path)
        for directory, children in self._ledger.children.items():
            if self._ledger.get_kind(directory) == DIRECTORY:
                self._restore_xattrs_in(directory, children)
        self._ledger.has_restored_attributes = self._is_current

    def _link(self, first: bytes, path: bytes) -> None:
        source = self._ledger.entries.get(first)
        known = self._ledger.entries[path]
        if source is None or (dataclasses.replace(source.entry, path=path), source.hashes) != (
            known.entry,
            known.hashes,
        ):
            self._set_note(path, "link")
            return
        if len({found and found.st_ino for found in map(self._tree.stat, (first, path))}) == 1:
            return
        self._prepare(source.entry)
        self._prepare(known.entry)
        with (
            self._note_refusal(path, "link"),
            self._tree.open_parent(first) as (source_directory, source_name),
            self._tree.open_parent(path) as (directory, name),
            self._tree.open_parent(TEMPORARY_LINK) as (root, temporary),
        ):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary, dir_fd=root)
            os.link(
                source_name, temporary, src_dir_fd=source_directory, dst_dir_fd=root, follow_symlinks=False
            )
            os.rename(temporary, name, src_dir_fd=root, dst_dir_fd=directory)

    def _restore_xattrs_in(self, directory: bytes, children: Collection[bytes]) -> None:
        with ignore_missing(), self._tree.open(directory, os.O_DIRECTORY) as opened:
            for path in children:
                entry = self._ledger.entries[path].entry
                if entry.kind != SYMLINK and not is_metadata(path):
                    with ignore_missing():
                        self._restore_xattrs(entry, self._tree.read_xattrs(path, opened))

    def _restore_xattrs(self, entry: FileEntry, found: dict[bytes, bytes]) -> None:
        record = self._records.get(entry.path, NO_ATTRIBUTES)
        if not found and not record.xattrs:
            return
        existing = {name: value for name, value in found.items() if name.startswith(USER_PREFIX)}
        wanted = dict(record.xattrs) if self._is_current else dict(record.xattrs) | existing
        self._set_note(entry.path, "unrestored", applies=False)
        if wanted == existing:
            return
        self._prepare(entry)
        with (
            self._note_refusal(entry.path, "unrestored"),
            self._tree.open(entry.path, os.O_DIRECTORY if entry.kind == DIRECTORY else os.O_RDONLY) as file,
        ):
            for name in existing.keys() - wanted.keys():
                os.removexattr(file, name)
            for name, value in wanted.items() - existing.items():
                os.setxattr(file, name, value)

    def restore_times(self, deployed: Collection[bytes]) -> None:
        """Restore the mtimes of directories and symlinks, after the last change to any directory.

        Args:
            deployed: The paths that a deployment has just replaced. They and their parents keep their times.
        """
        skipped = {*deployed, *map(parent_path, deployed)}
        for path, record in list(self._records.items()) if self._is_current else ():
            kind = self._ledger.get_kind(path)
            if record.mtime_ns is not None and kind in (DIRECTORY, SYMLINK) and path not in skipped:
                with ignore_missing(), self._note_refusal(path, "time"):
                    self._set_time(path, kind == DIRECTORY, record.mtime_ns)

    def save_notes(self) -> None:
        """Write the new notes to the attribute files on disk, where the engine finds them."""
        files = group_records(self._records) if self._changed_files else {}
        for name in self._changed_files:
            self._tree.make_metadata_directory()
            with (
                self._tree.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as file,
                os.fdopen(file, "wb", closefd=False) as content,
            ):
                content.write(encode_records(files.get(name, {})))

    def _set_time(self, path: bytes, is_directory: bool, mtime_ns: int) -> None:
        if (found := self._tree.stat(path)) is None or found.st_mtime_ns == mtime_ns:
            return
        if is_directory:  # Under Landlock, times can be changed only through file descriptors.
            with self._tree.open(path, os.O_DIRECTORY) as directory:
                os.utime(directory, ns=(mtime_ns, mtime_ns))
        else:
            with self._tree.open_parent(path) as (directory, name):
                os.utime(name, ns=(mtime_ns, mtime_ns), dir_fd=directory, follow_symlinks=False)
        self.check_time(path, self._tree.stat(path), mtime_ns)

    def check_time(self, path: bytes, found: os.stat_result | None, mtime_ns: int) -> None:
        """Add a note if the file system could not store the time `mtime_ns` exactly."""
        if found is not None and found.st_mtime_ns != mtime_ns and not is_metadata(path):
            self._set_note(path, "time")

    @contextlib.contextmanager
    def _note_refusal(self, path: bytes, note: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in REFUSALS:
                raise
            self._set_note(path, note)

    def _set_note(self, path: bytes, note: str, *, applies: bool = True) -> None:
        record = self._records.get(path, NO_ATTRIBUTES)
        if (note in record.notes) != applies:
            self._records[path] = dataclasses.replace(record, notes=tuple(sorted({*record.notes} ^ {note})))
            self._changed_files.add(locate_record(path))
