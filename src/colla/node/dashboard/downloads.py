"""Downloads of the group's files and of snapshots through the dashboard. A directory is a tar archive.

Invariants: a download is never shown as a page of the dashboard's origin. A symbolic link in a directory is
archived as a link, and is never followed.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tarfile
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from aiohttp import web

from colla.core.objects.names import NO_OBJECT
from colla.model.errors import CollaError
from colla.node.api.routes import ApiContext, NodeComponents
from colla.node.api.snapshot_files import open_export
from colla.node.api.snapshots import locate_snapshot
from colla.node.dashboard.uploads import UPLOADS_DIRECTORY
from colla.node.objects.service import GetOptions
from colla.node.storage.durable_files import translate_disk_errors
from colla.node.volumes.snapshots.rpc import SnapshotRef
from colla.node.volumes.snapshots.tar import write_archive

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
    if binding and binding.directory:
        return await _send_pieces(request, _read_archive(node, partial(_archive_directory, node, name)))
    return await _send_pieces(request, _read_file(node, name))


async def send_snapshot(node: NodeComponents, request: web.BaseRequest) -> web.StreamResponse:
    """Send the snapshot `id` of the service `service_id` on this node, as `colla volume export` would.

    Raises:
        CollaError: `bad_request`, `not_found` or `disk_full`.
    """
    me = node.core.node_name(node.core.identity.node)
    _, ref = await locate_snapshot(
        ApiContext(node), request.query.get("service_id", ""), request.query.get("id", ""), me
    )
    return await _send_pieces(request, _read_archive(node, partial(_archive_snapshot, node, ref)))


async def _send_pieces(request: web.BaseRequest, pieces: AsyncGenerator[bytes, None]) -> web.StreamResponse:
    response = web.StreamResponse(headers=DOWNLOAD_HEADERS)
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


async def _read_archive(
    node: NodeComponents, write: Callable[[Path], Awaitable[Path]]
) -> AsyncGenerator[bytes, None]:
    """Yield the archive that `write` creates in the temporary directory that it is given."""
    # The first upload after a start deletes what a crash has left in this directory.
    parent = node.directory / UPLOADS_DIRECTORY
    with translate_disk_errors(parent):
        await asyncio.to_thread(parent.mkdir, exist_ok=True)
        directory = Path(await asyncio.to_thread(tempfile.mkdtemp, dir=parent))
    try:
        archive = await write(directory)
        with archive.open("rb") as file:
            while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                yield piece
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


async def _archive_snapshot(node: NodeComponents, ref: SnapshotRef, directory: Path) -> Path:
    me = node.core.identity.node
    definition, secrets = await node.snapshots.load_definition(me, ref)
    tree, paths = await open_export(node, me, ref, definition)
    archive = directory / "volume.tar"
    await write_archive(archive, tree, secrets, paths)
    return archive


async def _archive_directory(node: NodeComponents, name: str, directory: Path) -> Path:
    await node.files.get(GetOptions(name, directory / "files"))
    with translate_disk_errors(directory):
        return await asyncio.to_thread(_write_tar, directory, name.rpartition("/")[2])


def _write_tar(directory: Path, root_name: str) -> Path:
    with tarfile.open(directory / "files.tar", "w") as archive:
        archive.add(directory / "files", root_name)
    return directory / "files.tar"
