"""Exports a volume as a plain tar archive, and imports any tar archive of the volume's directories.

Invariants: an export is created atomically, never replaces a file, and is readable only by its owner. An
import never extracts anything to the host's file system.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import lzma
import os
import tarfile
import tempfile
import time
import zlib
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from struct import error as OutOfRange
from typing import IO, Final

import msgspec

from colla.environments.bridge import changes
from colla.environments.bridge.changes import FILE, FOLDER, LINK, OWN, PAGE_BYTES, Change, Entry, Pages
from colla.model.errors import CollaError
from colla.model.formats import check_format_version
from colla.node.durable_files import disk_errors, sync_folder
from colla.node.history.trees import PORTION_BYTES, Portion, Tree, portions

EXPORT_VERSION: Final = 1
VERSION_COMMENT: Final = "colla export format "
"""The first member has this pax `comment`, followed by the version. Other tar programs ignore comments."""
SECRETS: Final = b"colla-secrets.json"
"""A top-level archive member that maps the names of the service's secrets to their plaintext values."""
SECRETS_BYTES_MAX: Final = 1 << 20
HEAD_BYTES_MAX, HEADS_BYTES_MAX = 256 << 10, 256 << 20
"""Limits on the extended headers of one member and of all members, because tarfile keeps them in memory."""
MTIME_S_MAX: Final = 2**34
TYPES: Final = {FILE: tarfile.REGTYPE, FOLDER: tarfile.DIRTYPE, LINK: tarfile.SYMTYPE}
TEXT: Final = ("utf-8", "surrogateescape")
BROKEN: Final = (
    tarfile.TarError,
    OSError,
    EOFError,
    zlib.error,
    lzma.LZMAError,
    ValueError,
    KeyError,
    RecursionError,
    ArithmeticError,
    OutOfRange,
    msgspec.DecodeError,
)


class _Writing:
    def __init__(self, file: IO[bytes], places: Sequence[bytes]) -> None:
        self.files = 0
        self._places = places
        self._elsewhere = OWN + b"/elsewhere-%b/" % os.urandom(8).hex().encode()
        self._file = file
        self._start = self._end = 0

    def take(self, portion: Portion) -> None:
        for change in portion:
            if isinstance(change, Pages):
                self._file.seek(self._start + change.first * PAGE_BYTES)
                self._file.write(change.data)
                continue
            self._file.seek(self._end)
            self._start = self._end + self._file.write(_head(self._harmless(change), is_first=not self._end))
            self._end = self._start + change.size + -change.size % tarfile.BLOCKSIZE
            self.files += change.kind == FILE and change.path.partition(b"/")[0] not in (OWN, SECRETS)

    def _harmless(self, entry: Entry) -> Entry:
        """Move stray paths aside and clear setuid and setgid bits on files.

        The node that ran the service chose the names and modes, and the owner may extract them at home or as
        root.
        """
        path = entry.path
        if path != SECRETS and not _belongs(path, entry.kind == FOLDER, self._places):
            path = self._elsewhere + path
        return dataclasses.replace(
            entry, path=path, mode=entry.mode & (0o1777 if entry.kind == FILE else 0o7777)
        )

    def finish(self) -> int:
        self._file.seek(self._end)
        self._file.write(bytes(2 * tarfile.BLOCKSIZE))
        self._file.flush()
        os.fsync(self._file.fileno())
        return self._file.tell()


def _places_of(folders: Sequence[str]) -> list[bytes]:
    return [changes.place_of(folder).encode() for folder in folders]


def _belongs(path: bytes, is_folder: bool, places: Sequence[bytes]) -> bool:
    """Return whether `path` is a volume directory, lies inside one, or is a parent directory of one."""
    return any(
        path.startswith(place + b"/") or (is_folder and (place + b"/").startswith(path + b"/"))
        for place in (OWN, *places)
    )


def _head(entry: Entry, *, is_first: bool) -> bytes:
    info = tarfile.TarInfo(entry.path.decode(*TEXT))
    info.type, info.mode, info.uid, info.gid = TYPES[entry.kind], entry.mode, entry.uid, entry.gid
    info.size, info.linkname = entry.size, entry.target.decode(*TEXT)
    info.mtime = entry.mtime_ns // 10**9 if entry.kind == FILE else int(time.time())
    if entry.mtime_ns % 10**9:
        info.pax_headers = {"mtime": f"{Decimal(entry.mtime_ns).scaleb(-9):f}"}
    if is_first:
        info.pax_headers = {**info.pax_headers, "comment": f"{VERSION_COMMENT}{EXPORT_VERSION}"}
    return info.tobuf(tarfile.PAX_FORMAT, *TEXT)


async def write_archive(
    target: Path, tree: Tree, secrets: Mapping[str, str], folders: Sequence[str]
) -> tuple[int, int]:
    """Write a volume's contents and the service's secrets to the new tar archive `target`.

    Returns:
        The number of files, and the size of the archive in bytes.

    Raises:
        CollaError: `target_exists`, `bad_data`, or a disk error.
    """
    _check_free(target)
    with disk_errors(target), tempfile.TemporaryDirectory(prefix=".colla-", dir=target.parent) as folder:
        unfinished = Path(folder) / "archive"
        with os.fdopen(os.open(unfinished, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            writing = _Writing(file, _places_of(folders))
            if secrets:
                text = msgspec.json.format(msgspec.json.encode(secrets)) + b"\n"
                writing.take(
                    [Entry(SECRETS, FILE, 0o600, 0, 0, time.time_ns(), len(text)), Pages(SECRETS, 0, text)]
                )
            async for portion in portions(tree):
                # A workload must not be able to choose the secrets that it is restored with.
                await asyncio.to_thread(
                    writing.take, [one for one in portion if one.path.partition(b"/")[0] != SECRETS]
                )
            size_bytes = await asyncio.to_thread(writing.finish)
        _check_free(target)
        await asyncio.to_thread(unfinished.rename, target)
        await asyncio.to_thread(sync_folder, target.parent)
    return writing.files, size_bytes


def _check_free(target: Path) -> None:
    if os.path.lexists(target):
        raise CollaError(
            "target_exists", f"{target} already exists.", "Choose another file name, or move the existing file."
        )
    if not target.parent.is_dir():
        raise CollaError("directory_missing", f"The directory {target.parent} does not exist.", "Check the path.")


class _Member(tarfile.TarInfo):
    __slots__ = ()

    def _proc_member(self, tar: tarfile.TarFile) -> object:
        """Reject oversized headers. tarfile calls this subclass hook before it reads a header's payload."""
        extends = self.type in (b"x", b"X", b"g", tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK)
        if self.size < 0 or (extends and self.size > HEAD_BYTES_MAX):
            raise ValueError("a file header has an invalid size")
        return super()._proc_member(tar)  # type: ignore[misc]


class Archive:
    """A validated tar archive, optionally compressed, from which a volume can be restored.

    The constructor blocks while it lists the archive. Call `close` when done. Invalid archives raise
    `CollaError` (`bad_archive`).
    """

    def __init__(self, path: Path, folders: Sequence[str], *, owners: bool) -> None:
        """Open and validate the archive at `path`.

        Args:
            directories: The paths of the service's volume.
            keep_owners: Whether to preserve user and group IDs. Pass False if the workload has only one user.
        """
        self.secrets: dict[str, str] = {}
        self._path, self._owners = path, owners
        self._places = _places_of(folders)
        self._members: dict[bytes, tuple[Entry, tarfile.TarInfo | None]] = {}
        with self._understood(), contextlib.ExitStack() as stack:
            if not path.is_file():
                raise ValueError("the file does not exist")
            try:
                self._tar = stack.enter_context(tarfile.open(path, encoding=TEXT[0], tarinfo=_Member))
            except tarfile.ReadError:
                raise ValueError("it is not a tar archive") from None
            self._list()
            self.close = stack.pop_all().close
        self.size_bytes = sum(entry.size for entry, _ in self._members.values())

    async def tree(self) -> AsyncIterator[Change]:
        """Yield the archive's contents as a stream of entries and pages."""
        with self._understood():
            for entry, member in self._members.values():
                yield entry
                if member is not None and entry.size and (content := self._tar.extractfile(member)):
                    for offset in range(0, entry.size, PORTION_BYTES):
                        yield Pages(
                            entry.path,
                            offset // PAGE_BYTES,
                            await asyncio.to_thread(content.read, PORTION_BYTES),
                        )

    @contextlib.contextmanager
    def _understood(self) -> Iterator[None]:
        try:
            yield
        except BROKEN as error:
            places = " ".join(place.decode() for place in self._places)
            hint = f"Use a file written by `colla volume export`, or pack the volume's directories: tar cf FILE {places}"
            raise CollaError("bad_archive", f"{self._path} cannot be restored: {error}.", hint) from None

    def _list(self) -> None:
        heads_bytes = 0
        for count, member in enumerate(self._tar):
            if (comment := member.pax_headers.get("comment", "")).startswith(VERSION_COMMENT):
                check_format_version(self._path, int(comment.removeprefix(VERSION_COMMENT)), EXPORT_VERSION)
            said = (member.name, member.linkname, *member.pax_headers, *member.pax_headers.values())
            heads_bytes += sum(len(text) + 16 for text in said)
            path = _path_of(member.name)
            if max(count, len(self._members)) > changes.ENTRIES_MAX or heads_bytes > HEADS_BYTES_MAX:
                raise ValueError("it has too many files")
            if path == SECRETS and (content := self._tar.extractfile(member)):
                self.secrets = msgspec.json.decode(content.read(SECRETS_BYTES_MAX), type=dict[str, str])
            elif path and not member.isdev():
                self._add(path, member)
        # tarfile does not notice an archive that is truncated between two members.
        assert self._tar.fileobj is not None
        self._tar.fileobj.seek(self._tar.offset)
        if self._tar.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise ValueError("it is truncated")
        if not any(place in self._members for place in self._places):
            raise ValueError("it contains none of the volume's directories")

    def _add(self, path: bytes, member: tarfile.TarInfo) -> None:
        if not changes.is_path(path) or not _belongs(path, member.isdir(), self._places):
            raise ValueError(f"{member.name!r} is outside the volume's directories")
        if member.islnk():
            member = self._members[_path_of(member.linkname)][1] or member
        names = path.split(b"/")
        for parent in (b"/".join(names[:depth]) for depth in range(1, len(names))):
            self._members.setdefault(parent, (Entry(parent, FOLDER, 0o755), None))
        uid, gid = (member.uid, member.gid) if self._owners else (0, 0)
        mode = member.mode & 0o7777
        if member.isdir():
            entry = Entry(path, FOLDER, mode, uid, gid)
        elif member.issym():
            entry = Entry(path, LINK, mode, uid, gid, target=member.linkname.encode(*TEXT))
        else:
            if abs(mtime_s := Decimal(member.pax_headers.get("mtime", member.mtime))) > MTIME_S_MAX:
                raise ValueError(f"the modification time of {member.name!r} is out of range")
            mtime_ns = int(mtime_s.scaleb(9))
            entry = Entry(path, FILE, mode, uid, gid, mtime_ns, member.size)
        changes.decode(changes.encode(entry)[changes.LENGTH.size :])  # Raises if the entry is invalid.
        self._members[path] = (entry, member)


def _path_of(name: str) -> bytes:
    return b"/".join(part for part in name.encode(*TEXT).split(b"/") if part not in (b"", b"."))
