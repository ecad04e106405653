"""Streams a directory of a snapshot as a ZIP archive, which phones and desktops open without another program.

Invariants: no name leaves the directory into which the archive is unpacked, on any system. There are no
links: as with Git's `core.symlinks=false`, a link becomes a small file that holds its target. The central
directory, without which an archive does not open, is sent only after the complete tree.
"""

from __future__ import annotations

import asyncio
import io
import re
import stat
import threading
import time
import zipfile
from collections.abc import AsyncGenerator, Sequence
from typing import IO, Any, Final

from colla.capture.protocol import DIRECTORY, FileEntry
from colla.node.volumes.transfer.tree_stream import TreeStream, fill_holes

_UNSAFE_PATTERN: Final = re.compile(
    r'[\x00-\x1f\x7f\\:*?"<>|\u202a-\u202e\u2066-\u2069\udc80-\udcff]|[. ](?=/|\Z)|%(?=[0-9A-F]{2})'
)
"""What Windows refuses or interprets, what disguises a name or is not UTF-8, and what resembles an escape."""
_EARLIEST_DATE: Final = (1980, 1, 1, 0, 0, 0)
_MTIME_S_MAX: Final = 2**32


class _OutputBuffer(io.RawIOBase):
    """An unseekable file, for which `zipfile` writes each size and checksum after the data."""

    def __init__(self) -> None:
        self._data = bytearray()

    def write(self, data: Any) -> int:
        self._data += data
        return len(data)

    def take(self) -> bytes:
        data = bytes(self._data)
        self._data.clear()
        return data


class _ZipWriter:
    def __init__(self) -> None:
        self._output = _OutputBuffer()
        self._archive = zipfile.ZipFile(self._output, "w")
        self._member: IO[bytes] = io.BytesIO()
        self._lock = threading.Lock()
        """A canceled download finishes the archive while a thread may still write to it."""

    def write(self, batch: Sequence[FileEntry | bytes]) -> bytes:
        with self._lock:
            for item in batch:
                if isinstance(item, bytes):
                    self._member.write(item)
                else:
                    self._member.close()
                    self._member = self._archive.open(_describe_member(item), "w")
                    self._member.write(item.target)
            return self._output.take()

    def finish(self) -> bytes:
        with self._lock:
            self._member.close()
            self._archive.close()
            return self._output.take()


def _escape(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode(errors="surrogateescape"))


def _describe_member(entry: FileEntry) -> zipfile.ZipInfo:
    name = _UNSAFE_PATTERN.sub(_escape, entry.path.decode(errors="surrogateescape"))
    mtime_s = min(max(entry.mtime_ns // 10**9, 0), _MTIME_S_MAX) or time.time()
    is_directory = entry.kind == DIRECTORY
    info = zipfile.ZipInfo(
        f"{name}/" if is_directory else name, max(time.localtime(mtime_s)[:6], _EARLIEST_DATE)
    )
    info.external_attr = (stat.S_IFDIR | 0o755 if is_directory else stat.S_IFREG | 0o644) << 16
    info.file_size = entry.size  # It decides whether the member needs ZIP64.
    # Java's ZipInputStream refuses a stored member whose size follows its data.
    info.compress_type = zipfile.ZIP_DEFLATED
    return info


async def stream_zip(tree: TreeStream) -> AsyncGenerator[bytes, None]:
    """Yield an untrusted tree as the pieces of a ZIP archive. Raises `bad_volume_data` if it is invalid."""
    writer = _ZipWriter()
    try:
        async for batch in fill_holes(tree):
            yield await asyncio.to_thread(writer.write, batch)
    finally:
        central_directory = await asyncio.to_thread(writer.finish)
    yield central_directory
