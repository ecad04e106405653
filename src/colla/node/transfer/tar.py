"""Exports a volume as a plain tar archive, and imports any tar archive of the volume's directories.

Invariants: an export is created atomically, never replaces a file, and is readable only by its owner. An
import never extracts anything to the host's file system.
"""

import asyncio
import contextlib
import dataclasses
import os
import tarfile
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from struct import error as OutOfRange
from typing import IO, Final

import msgspec

from colla.capture.protocol import (
    DIRECTORY,
    FILE,
    METADATA_DIR,
    SYMLINK,
    FileChange,
    FileEntry,
    PageWrite,
    PathDeletion,
)
from colla.files.bounded_tar import TAR_ERRORS, open_tar
from colla.files.durable_files import translate_disk_errors
from colla.model.errors import CollaError
from colla.model.formats import check_format_version
from colla.model.home_directory import omit_added_home
from colla.model.service import HOME_CACHES, HOME_DIRECTORY
from colla.model.volume_layout import VolumeLayout
from colla.node.objects.key_values import KeyValueSummary, check_key_values
from colla.node.transfer.tar_listing import (
    PATH_ENCODING,
    TarListing,
    encode_xattr,
    is_in_volume,
    list_volume_roots,
    normalize_path,
    read_members,
)
from colla.node.transfer.tree_stream import (
    BATCH_BYTES,
    TreeBatch,
    TreeStream,
    fill_holes,
    read_in_thread,
    tolerate_omissions,
    validated_batches,
    validated_partial_batches,
)
from colla.platforms.files import create_private_file, sync_directory, sync_file
from colla.volume_format.pages import PAGE_BYTES

EXPORT_VERSION: Final = 3
PLAIN_EXPORT_VERSION: Final = 2
"""The version of an export without a key-value store, which colla 0.2 can restore too."""
VERSION_COMMENT: Final = "colla export format "
"""The first member has this pax `comment`, followed by the version. Other tar programs ignore comments."""
OLD_EXPORT_HINT: Final = "Unpack it with tar, and copy its files in with `colla volume import`."
EMPTY_HOME: Final = list_volume_roots([HOME_DIRECTORY, *(f"~/{name}" for name in HOME_CACHES)])
"""The directories that every export of a program has. A volume without a home directory does without them."""
SECRETS_FILE: Final = b"colla-secrets.json"
"""A top-level archive member that maps the names of the service's secrets to their plaintext values."""
SECRETS_BYTES_MAX: Final = 1 << 20
KEY_VALUES_FILE: Final = b"colla-key-values.jsonl"
"""The first member, if the service has a key-value store. See `objects/key_values.py`."""
OWN_FILES: Final = (SECRETS_FILE, KEY_VALUES_FILE)
TAR_TYPES: Final = {FILE: tarfile.REGTYPE, DIRECTORY: tarfile.DIRTYPE, SYMLINK: tarfile.SYMTYPE}
ARCHIVE_ERRORS: Final = (
    *TAR_ERRORS,
    OSError,
    KeyError,
    ArithmeticError,
    OutOfRange,
    msgspec.DecodeError,
)


class _TarHeaders:
    def __init__(self, roots: Sequence[bytes]) -> None:
        self._roots = roots
        self._stray_prefix = METADATA_DIR + b"/elsewhere-%b/" % os.urandom(8).hex().encode()
        self._is_first = True

    def encode(self, entry: FileEntry) -> bytes:
        header = _tar_header(self._sanitize(entry), is_first=self._is_first)
        self._is_first = False
        return header

    def _sanitize(self, entry: FileEntry) -> FileEntry:
        """Move stray paths aside and clear setuid and setgid bits on files.

        The node that ran the service chose the names and modes, and the owner may extract them at home or as
        root.
        """
        return dataclasses.replace(
            entry,
            path=self._confine(entry.path, is_directory=entry.kind == DIRECTORY),
            mode=entry.mode & (0o1777 if entry.kind == FILE else 0o7777),
            # Some systems follow a symlink when they make a hard link to it.
            link=self._confine(entry.link, is_directory=False) if entry.link and entry.kind == FILE else b"",
        )

    def _confine(self, path: bytes, *, is_directory: bool) -> bytes:
        if path in OWN_FILES or is_in_volume(path, is_directory, self._roots):
            return path
        return self._stray_prefix + path


class _TarWriter:
    def __init__(self, file: IO[bytes], roots: Sequence[bytes]) -> None:
        self.files = 0
        self._headers = _TarHeaders(roots)
        self._file = file
        self._start = self._end = self._position = 0
        self._before_entry = (0, 0)
        """The values of `_end` and `files` before the latest entry."""

    def write(self, batch: Sequence[FileChange]) -> None:
        for change in batch:
            if isinstance(change, PageWrite):
                self._write_at(self._start + change.first_page * PAGE_BYTES, change.data)
                continue
            if isinstance(change, PathDeletion):
                self._end, self.files = self._before_entry
                self._file.truncate(self._end)
                continue
            self._before_entry = (self._end, self.files)
            self._start = self._write_at(self._end, self._headers.encode(change))
            self._end = self._start + change.content_bytes + -change.content_bytes % tarfile.BLOCKSIZE
            self.files += change.kind == FILE and change.path.partition(b"/")[0] not in (
                METADATA_DIR,
                *OWN_FILES,
            )

    def _write_at(self, offset: int, data: bytes) -> int:
        """Write `data`, and return where it ends. Padding is written out, because a seek costs two calls."""
        if 0 <= offset - self._position < tarfile.BLOCKSIZE:
            self._file.write(bytes(offset - self._position))
        else:
            self._file.seek(offset)
        self._position = offset + self._file.write(data)
        return self._position

    def finish(self) -> int:
        return self._write_at(self._end, bytes(2 * tarfile.BLOCKSIZE))


def _tar_header(entry: FileEntry, *, is_first: bool) -> bytes:
    info = tarfile.TarInfo(entry.path.decode(*PATH_ENCODING))
    info.type = tarfile.LNKTYPE if entry.link else TAR_TYPES[entry.kind]
    info.mode = entry.mode
    info.uid = entry.uid
    info.gid = entry.gid
    info.size = entry.content_bytes
    info.linkname = (entry.link or entry.target).decode(*PATH_ENCODING)
    info.mtime = entry.mtime_ns // 10**9
    headers = dict(encode_xattr(name, value) for name, value in entry.xattrs)
    if entry.mtime_ns % 10**9:
        headers["mtime"] = f"{Decimal(entry.mtime_ns).scaleb(-9):f}"
    if is_first:
        version = EXPORT_VERSION if entry.path == KEY_VALUES_FILE else PLAIN_EXPORT_VERSION
        headers["comment"] = f"{VERSION_COMMENT}{version}"
    info.pax_headers = headers
    return info.tobuf(tarfile.PAX_FORMAT, *PATH_ENCODING)


async def write_archive(
    target: Path,
    tree: TreeStream,
    secrets: Mapping[str, str],
    directories: Sequence[str],
    key_file: IO[bytes] | None = None,
) -> tuple[int, int]:
    """Export a volume's contents (`tree`) and its service's secrets, unencrypted, to the new tar `target`.

    The file appears atomically, and only its owner can read it.

    Args:
        directories: The volume's directories as the service sees them. An entry outside them is put under
            colla's metadata directory in the archive, so that extracting it cannot overwrite other files.
        key_file: The service's key-value store. An empty file is left out.

    Returns:
        The number of files, and the size of the archive in bytes.

    Raises:
        CollaError: `target_exists`, `directory_missing`, `bad_volume_data`, or a disk error. After
            `path_too_long` or `files_lost`, the archive exists and has all other paths.
    """
    return await _write_tar(target, _add_own_files(tree, secrets, key_file), list_volume_roots(directories))


async def stream_archive(
    tree: TreeStream,
    secrets: Mapping[str, str],
    directories: Sequence[str],
    key_file: IO[bytes] | None = None,
) -> AsyncGenerator[bytes]:
    """Yield the archive that `write_archive` would write, in pieces. Raises `bad_volume_data`."""
    headers = _TarHeaders(list_volume_roots(directories))
    padding = b""

    def encode(item: FileEntry | bytes) -> bytes:
        nonlocal padding
        if isinstance(item, bytes):
            return item
        piece = padding + headers.encode(item)
        padding = bytes(-item.content_bytes % tarfile.BLOCKSIZE)
        return piece

    async for batch in fill_holes(_add_own_files(tree, secrets, key_file)):
        yield await asyncio.to_thread(b"".join, map(encode, batch))
    yield padding + bytes(2 * tarfile.BLOCKSIZE)


async def write_subtree(target: Path, top: FileEntry, tree: TreeStream) -> tuple[int, int]:
    """Export the tree that starts with `top`: a file as it is, or a directory as a tar archive.

    It returns and raises like `write_archive`.
    """
    if top.kind == DIRECTORY:
        return await _write_tar(target, tree, [top.path])

    def write_pages(batch: TreeBatch) -> None:
        for change in batch:
            if isinstance(change, PageWrite):
                file.seek(change.first_page * PAGE_BYTES)
                file.write(change.data)

    async with _create_atomically(target) as file:
        async for batch in validated_batches(tree):
            await asyncio.to_thread(write_pages, batch)
        await asyncio.to_thread(file.truncate, top.size)
    with translate_disk_errors(target):
        await asyncio.to_thread(os.utime, target, ns=(time.time_ns(), max(top.mtime_ns, 0)))
    return 1, top.size


async def _add_own_files(
    tree: TreeStream, secrets: Mapping[str, str], key_file: IO[bytes] | None
) -> AsyncIterator[FileChange]:
    if key_file is not None and (size_bytes := key_file.seek(0, os.SEEK_END)):
        yield FileEntry(KEY_VALUES_FILE, FILE, 0o600, 0, 0, time.time_ns(), size_bytes)
        key_file.seek(0)
        for offset in range(0, size_bytes, BATCH_BYTES):
            data = await asyncio.to_thread(key_file.read, BATCH_BYTES)
            yield PageWrite(KEY_VALUES_FILE, offset // PAGE_BYTES, data)
    if secrets:
        text = msgspec.json.format(msgspec.json.encode(secrets)) + b"\n"
        yield FileEntry(SECRETS_FILE, FILE, 0o600, 0, 0, time.time_ns(), len(text))
        yield PageWrite(SECRETS_FILE, 0, text)
    async for change in tree:
        # A workload must not be able to choose the secrets and keys that it is restored with.
        link = change.link if isinstance(change, FileEntry) else b""
        if change.path.partition(b"/")[0] not in OWN_FILES and link.partition(b"/")[0] not in OWN_FILES:
            yield change


async def _write_tar(target: Path, tree: TreeStream, roots: Sequence[bytes]) -> tuple[int, int]:
    errors: list[CollaError] = []
    async with _create_atomically(target) as file:
        writer = _TarWriter(file, roots)
        async for batch in tolerate_omissions(validated_partial_batches(tree), errors):
            await asyncio.to_thread(writer.write, batch)
        size_bytes = await asyncio.to_thread(writer.finish)
    if errors:
        text = f"The export is incomplete. {errors[0].message} {target} has everything else."
        raise CollaError(errors[0].code, text, errors[0].hint, errors[0].details)
    return writer.files, size_bytes


@contextlib.asynccontextmanager
async def _create_atomically(target: Path) -> AsyncIterator[IO[bytes]]:
    _check_target(target)
    with (
        translate_disk_errors(target),
        tempfile.TemporaryDirectory(prefix=".colla-", dir=target.parent) as directory,
    ):
        unfinished = Path(directory) / "archive"
        with os.fdopen(create_private_file(unfinished), "wb", BATCH_BYTES) as file:
            yield file
            await asyncio.to_thread(file.flush)
            await asyncio.to_thread(sync_file, file.fileno())
        _check_target(target)
        await asyncio.to_thread(unfinished.rename, target)
        await asyncio.to_thread(sync_directory, target.parent)


def _check_target(target: Path) -> None:
    if os.path.lexists(target):
        raise CollaError(
            "target_exists",
            f"{target} already exists.",
            "Choose another file name, or move the existing file.",
        )
    if not target.parent.is_dir():
        raise CollaError(
            "directory_missing", f"The directory {target.parent} does not exist.", "Check the path."
        )


class VolumeArchive:
    """A validated tar archive, optionally compressed, from which a volume can be restored.

    The constructor blocks while it lists the archive. Call `close` when done. Invalid archives raise
    `CollaError` (`bad_archive`).

    Attributes:
        loss_count: How many members are pipes or devices, or have attributes that a volume does not store.
        first_loss: The path of one of them.
        key_file: Its key-value store, which `keys` describes, or None if it has none.
    """

    def __init__(
        self, path: Path, directories: Sequence[str], *, keep_owners: bool, layout: VolumeLayout | None = None
    ) -> None:
        """Open and validate the archive at `path`.

        Args:
            directories: The paths of the service's volume.
            keep_owners: Whether to preserve user and group IDs. Pass False if the workload has only one user.
            layout: For a pod, what its containers mount. Members may then have program paths too.
        """
        self._layout = layout
        mounted = layout.directories if layout else {}
        named = omit_added_home(directories)  # A tar of somebody's /home must not pass for the volume.
        self._program_roots = [normalize_path(path) for path in mounted or named]
        self._stored_roots = list_volume_roots(list(mounted.values()) or named)
        self._listing = TarListing(directories, keep_owners=keep_owners)
        self.secrets: dict[str, str] = {}
        self.key_file: IO[bytes] | None = None
        self.keys = KeyValueSummary()
        self.loss_count = 0
        self.first_loss = b""
        self._path = path
        with self._translate_errors(), contextlib.ExitStack() as stack:
            if not path.is_file():
                raise ValueError("the file does not exist")
            try:
                self._tar = stack.enter_context(open_tar(path))
            except tarfile.ReadError:
                raise ValueError("it is not a tar archive") from None
            self._list()
            self.size_bytes = 0
            self.written_at_s = 0.0
            for member in self._listing.list_members():
                if member.loses_attributes:
                    self._note_loss(member.entry.path)
                if member.entry.kind == FILE:
                    self.size_bytes += member.entry.content_bytes
                    self.written_at_s = max(self.written_at_s, member.entry.mtime_ns / 1e9)
            self.close = stack.pop_all().close

    async def read_tree(self) -> AsyncIterator[FileChange]:
        """Yield the archive's contents for restoring a volume: each entry's metadata, then any data.

        The files with the service's secrets and keys are left out.

        Raises:
            CollaError: `bad_archive` if the archive cannot be read or is invalid.
        """
        with self._translate_errors():
            async for change in read_in_thread(self._read_changes()):
                yield change

    def _read_changes(self) -> Iterator[FileEntry | PageWrite]:
        for member in self._listing.list_members():
            yield member.entry
            with member.open_in(self._tar) as content:
                for offset in range(0, member.entry.content_bytes, BATCH_BYTES):
                    yield PageWrite(member.entry.path, offset // PAGE_BYTES, content.read(BATCH_BYTES))

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except ARCHIVE_ERRORS as error:
            roots = " ".join(root.decode() for root in self._program_roots)
            hint = (
                "Use a file written by `colla volume export`, or pack the volume's directories: tar cf "
                f"FILE {roots}"
            )
            raise CollaError("bad_archive", f"{self._path} cannot be restored: {error}.", hint) from None

    def _note_loss(self, path: bytes) -> None:
        self.loss_count += 1
        self.first_loss = self.first_loss or path

    def _add(self, member: tarfile.TarInfo) -> None:
        path = normalize_path(member.name)
        is_outside = not is_in_volume(path, member.isdir(), self._listing.roots)
        if is_outside and member.isdir() and path in EMPTY_HOME and path not in self._program_roots:
            return
        if self._layout and is_outside:
            stored = self._layout.to_stored_path(path.decode(*PATH_ENCODING))
            if stored is None and member.isdir() and is_in_volume(path, True, self._program_roots):
                return  # It only leads to a mount.
            member.name = stored or member.name
            if member.islnk():
                first = normalize_path(member.linkname).decode(*PATH_ENCODING)
                member.linkname = self._layout.to_stored_path(first) or first
        self._listing.add(member)

    def _list(self) -> None:
        for member in read_members(self._tar):
            if (comment := member.pax_headers.get("comment", "")).startswith(VERSION_COMMENT):
                found = int(comment.removeprefix(VERSION_COMMENT))
                if found != PLAIN_EXPORT_VERSION:
                    check_format_version(self._path, found, EXPORT_VERSION, OLD_EXPORT_HINT)
            file_path = normalize_path(member.name) if member.isreg() else b""
            if file_path == KEY_VALUES_FILE and (content := self._tar.extractfile(member)):
                self.key_file = content
                self.keys = check_key_values(content)
            elif file_path == SECRETS_FILE and (content := self._tar.extractfile(member)):
                self.secrets = msgspec.json.decode(content.read(SECRETS_BYTES_MAX), type=dict[str, str])
            elif member.isdev():
                self._note_loss(normalize_path(member.name))
            else:
                self._add(member)
        # tarfile does not notice an archive that is truncated between two members.
        assert self._tar.fileobj is not None
        self._tar.fileobj.seek(self._tar.offset)
        if self._tar.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise ValueError("it is truncated")
        if not any(root in self._listing.members for root in self._stored_roots):
            raise ValueError("it contains none of the volume's directories")
