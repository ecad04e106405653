"""Downloads of the group's files through the dashboard. A directory is sent as a tar archive.

Invariants: a download is never shown as a page of the dashboard's origin. A symbolic link in a directory is
archived as a link, and is never followed.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tarfile
import tempfile
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

from aiohttp import web

from colla.core.objects.names import NO_OBJECT
from colla.model.errors import CollaError
from colla.node.api.routes import NodeComponents
from colla.node.dashboard.uploads import UPLOADS_DIRECTORY
from colla.node.objects.service import GetOptions
from colla.node.storage.durable_files import translate_disk_errors

PIECE_BYTES: Final = 1 << 20
DOWNLOAD_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Disposition": "attachment",
    "Content-Type": "application/octet-stream",
    "X-Content-Type-Options": "nosniff",
}


async def send_file(node: NodeComponents, request: web.BaseRequest) -> web.StreamResponse:
    """Send the file or directory that the query parameter `name` names.

    Raises:
        CollaError: The errors of `ObjectService.get`, if they occur before the first byte. A later one closes
            the connection, so that the browser does not save a truncated file.
    """
    name = request.query.get("name", "")
    binding = node.files.get_version(name, NO_OBJECT).binding
    response = web.StreamResponse(headers=DOWNLOAD_HEADERS)
    pieces = _read_archive(node, name) if binding and binding.directory else _read_file(node, name)
    async with contextlib.aclosing(pieces):
        first = await anext(pieces, b"")
        await response.prepare(request)
        try:
            await response.write(first)
            async for piece in pieces:
                await response.write(piece)
        except (CollaError, ConnectionError):
            response.force_close()
            if request.transport is not None:
                request.transport.abort()
    return response


async def _read_file(node: NodeComponents, name: str) -> AsyncGenerator[bytes, None]:
    async for piece in node.files.read(name, NO_OBJECT):
        yield piece


async def _read_archive(node: NodeComponents, name: str) -> AsyncGenerator[bytes, None]:
    # The first upload after a start deletes what a crash has left in this directory.
    parent = node.directory / UPLOADS_DIRECTORY
    with translate_disk_errors(parent):
        await asyncio.to_thread(parent.mkdir, exist_ok=True)
        directory = Path(await asyncio.to_thread(tempfile.mkdtemp, dir=parent))
    try:
        await node.files.get(GetOptions(name, directory / "files"))
        with translate_disk_errors(directory):
            archive = await asyncio.to_thread(_write_archive, directory, name.rpartition("/")[2])
        with archive.open("rb") as file:
            while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                yield piece
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


def _write_archive(directory: Path, root_name: str) -> Path:
    with tarfile.open(directory / "files.tar", "w") as archive:
        archive.add(directory / "files", root_name)
    return directory / "files.tar"
