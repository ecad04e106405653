"""The sending side of an initial import: it lists local data with its metadata, and sends what is missing.

Invariants: the sources are only read. An import is complete only if a second listing, made after the last
file was sent, equals the first.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import tarfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import IO, Final
from urllib.parse import quote

from colla.api.volumes import DirectoryImportProgress, InitialImportSource
from colla.capture.attribute_files import PREFIX
from colla.capture.file_import import SETTLE
from colla.capture.protocol import FILE, PAGE_BYTES, FileChange, FileEntry, PageWrite
from colla.files.bounded_tar import open_tar
from colla.files.source_files import walk
from colla.model.errors import CollaError
from colla.model.service import CONTAINER_ID_MAX, VolumeSpec
from colla.node.volumes.transfer.directory_import import PIECE_BYTES, ImportSender
from colla.node.volumes.transfer.import_service import ImportCall, ImportCaller
from colla.node.volumes.transfer.tar import ARCHIVE_ERRORS, PATH_ENCODING, XATTR_HEADER, TarListing
from colla.platforms.files import NO_FOLLOW, open_descriptor, read_xattrs

SQLITE_SUFFIXES: Final = ("-wal", "-journal")
"""The files that hold committed or undone transactions of a database. SQLite rebuilds its `-shm` file."""
MEMBER_TYPES: Final = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
}


class SourceListing(TarListing):
    """The entries of all sources of an import. Its methods block and raise `ARCHIVE_ERRORS`."""

    def __init__(
        self, sources: Sequence[InitialImportSource], volume: VolumeSpec, *, keep_owners: bool
    ) -> None:
        super().__init__(volume.paths, keep_owners=keep_owners)
        self._openers: dict[tarfile.TarInfo, Callable[[], IO[bytes] | None]] = {}
        with contextlib.ExitStack() as stack:
            for source in sources:
                if source.is_archive:
                    members = self._list_archive(stack.enter_context(open_tar(Path(source.path))), source)
                else:
                    members = self._list_files(source)
                for member in members:
                    member.uid, member.gid = source.owner or (member.uid, member.gid)
                    if keep_owners and max(member.uid, member.gid) > CONTAINER_ID_MAX:
                        raise ValueError(f"the owner or group of {member.name} is above {CONTAINER_ID_MAX}")
                    self._add_member(member)
            self._make_attribute_files()
            self.close = stack.pop_all().close
        self.entries = [entry for entry, _ in self._members.values()]
        self.entries += [change for change in self._attribute_changes if isinstance(change, FileEntry)]

    def _list_archive(self, tar: tarfile.TarFile, source: InitialImportSource) -> Iterator[tarfile.TarInfo]:
        for member in tar:
            member.name = f"{source.target}/{member.name}"
            member.linkname = f"{source.target}/{member.linkname}" if member.islnk() else member.linkname
            self._openers[member] = partial(tar.extractfile, member)
            yield member

    def _list_files(self, source: InitialImportSource) -> Iterator[tarfile.TarInfo]:
        if not source.path:
            return
        root = Path(source.path)
        first_names = dict[tuple[int, int], str]()
        others = (
            ((f"/{entry.path}", entry.location) for entry in walk(root, None))
            if root.is_dir()
            else (
                (suffix, Path(f"{root}{suffix}"))
                for suffix in SQLITE_SUFFIXES
                if os.path.lexists(f"{root}{suffix}")
            )
        )
        for suffix, path in (("", root), *others):
            member, found = _describe_file(source.target + suffix, path)
            if member.isreg() and found.st_nlink > 1:
                member.linkname = first_names.setdefault((found.st_dev, found.st_ino), member.name)
                member.type = tarfile.REGTYPE if member.linkname == member.name else tarfile.LNKTYPE
            self._openers[member] = partial(_open_file, path)
            yield member

    def list_losses(self, *, with_attribute_files: bool) -> Iterator[tuple[str, bytes]]:
        """Yield each path that the volume does not get entirely, after the reason (see `OmittedFiles`)."""
        for path, record in self._attributes.items():
            entry = self._members[path][0] if path in self._members else None
            if entry is None:
                yield "special", path
            elif (
                record.notes
                or (entry.kind == FILE and entry.mode & 0o6000)
                or (not with_attribute_files and (record.xattrs or record.link))
            ):
                yield "attributes", path

    def read(self, entry: FileEntry) -> Iterator[FileChange]:
        """Yield one of `entries` with its content."""
        if entry.path not in self._members:
            yield from (change for change in self._attribute_changes if change.path == entry.path)
            return
        yield entry
        member = self._members[entry.path][1]
        if member and entry.size and (file := self._openers[member]()):
            with file:
                for at in range(0, entry.size, PIECE_BYTES):
                    if len(data := file.read(count := min(PIECE_BYTES, entry.size - at))) < count:
                        raise _changed_error(entry.path)
                    yield PageWrite(entry.path, at // PAGE_BYTES, data)


def _open_file(path: Path) -> IO[bytes]:
    return os.fdopen(open_descriptor(path, os.O_RDONLY | NO_FOLLOW), "rb")


def _describe_file(name: str, path: Path) -> tuple[tarfile.TarInfo, os.stat_result]:
    """Return the member that `tar --xattrs` would make of a file, and the file's status."""
    member = tarfile.TarInfo(name)
    found = path.lstat()
    member.type = MEMBER_TYPES.get(stat.S_IFMT(found.st_mode), tarfile.FIFOTYPE)
    member.mode = found.st_mode
    member.uid = found.st_uid
    member.gid = found.st_gid
    member.size = found.st_size
    member.linkname = os.readlink(path) if member.issym() else ""  # noqa: PTH115 - pathlib would normalize it
    member.pax_headers = headers = {"mtime": str(Decimal(found.st_mtime_ns).scaleb(-9))}
    for key, value in read_xattrs(path).items():
        headers[XATTR_HEADER + quote(os.fsencode(key))] = value.decode(*PATH_ENCODING)
    return member, found


def _changed_error(path: bytes) -> CollaError:
    text = f"The source of /{path.decode(errors='replace')} changed while it was copied."
    return CollaError("import_failed", text, "Stop the program that writes it, and deploy again.")


class InitialImport(ImportSender):
    """One run of the import of `sources` into a volume that waits for them."""

    def __init__(
        self, sources: Sequence[InitialImportSource], volume: VolumeSpec, *, keep_owners: bool
    ) -> None:
        super().__init__(b"", overwrite=True)
        self._list = partial(SourceListing, sources, volume, keep_owners=keep_owners)
        self._sends_attribute_files = True

    async def run(self, perform: ImportCaller) -> AsyncIterator[DirectoryImportProgress]:
        """Yield the progress, and raise, like `DirectoryImport.run`."""
        try:
            with contextlib.closing(await asyncio.to_thread(self._list)) as listing:
                async for progress in self._transfer(
                    perform, iter(listing.entries), partial(self._read, listing)
                ):
                    yield progress
            yield self._report("replicating")
            with contextlib.closing(await asyncio.to_thread(self._list)) as again:
                if changed := {*listing.entries} ^ {*again.entries}:
                    raise _changed_error(max(entry.path for entry in changed))
        except ARCHIVE_ERRORS as error:
            text = f"The existing data cannot be copied: {error}."
            raise CollaError("import_failed", text, "Correct that, and deploy again.") from error
        for reason, path in listing.list_losses(with_attribute_files=self._sends_attribute_files):
            self._omit(reason, path)
        await perform(ImportCall(SETTLE))
        yield self._report("done")

    def _read(self, listing: SourceListing, entry: FileEntry) -> Iterator[FileChange]:
        for change in listing.read(entry):
            if isinstance(change, PageWrite) and not entry.path.startswith(PREFIX):
                self._sent_bytes += len(change.data)
            yield change

    def _record_skipped(self, entry: FileEntry, verdict: int) -> None:
        if entry.path.startswith(PREFIX):
            self._sends_attribute_files = False
        else:
            super()._record_skipped(entry, verdict)
