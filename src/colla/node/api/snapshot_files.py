"""API routes that read the files of a snapshot."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from pathlib import PurePosixPath
from typing import Final

from colla.api.snapshots import SnapshotExportRequest
from colla.api.volumes import VolumeExportResponse
from colla.capture.protocol import DIRECTORY, FILE, PAGE_BYTES, FileChange, FileEntry, PageWrite
from colla.model.ids import NodeId, ObjectId
from colla.node.api.objects import parse_absolute_path
from colla.node.api.routes import ApiCall, NodeComponents, RouteTable
from colla.node.api.snapshots import locate_snapshot
from colla.node.api.volumes import READ_ERRORS, commit_at_end
from colla.node.objects import ObjectStore
from colla.node.volumes.snapshots.entries import ServiceDefinition
from colla.node.volumes.snapshots.rpc import SnapshotRef

PROGRAM_DIRECTORY: Final = "program"
"""Where the export of a service without a volume has its files."""

routes = RouteTable()


@routes.post(
    "snapshots/{id}/export",
    "choose_node",
    "target_exists",
    "directory_missing",
    "disk_full",
    "canceled",
    *READ_ERRORS,
)
async def _export(call: ApiCall[SnapshotExportRequest]) -> VolumeExportResponse:
    """Export a snapshot to an unencrypted tar archive on this node. Only an owner gets the secrets."""
    from colla.node.volumes.snapshots.tar import write_archive

    target = parse_absolute_path(call.body.target)
    node, request = await locate_snapshot(call, call.body.service_id, call.path["id"], call.body.node)
    definition, secrets = await call.node.snapshots.load_definition(node, request)
    tree, paths = await open_export(call.node, node, request, definition)
    files, size_bytes = await write_archive(target, commit_at_end(call, tree), secrets, paths)
    missing = tuple(secret.name for secret in definition.secrets if secret.name not in secrets)
    return VolumeExportResponse(str(target), files, size_bytes, tuple(secrets), missing)


async def open_export(
    node: NodeComponents, holder: NodeId, request: SnapshotRef, definition: ServiceDefinition
) -> tuple[AsyncIterator[FileChange], tuple[str, ...]]:
    """Return the contents and the directories of an export: the volume, or without one the program."""
    specification = definition.specification
    if specification.volume is not None:
        return node.snapshots.read(holder, request), specification.volume.paths
    await node.files.ensure_local(specification.object, holder)
    return _read_program(node.objects, specification.object), (f"/{PROGRAM_DIRECTORY}",)


async def _read_program(objects: ObjectStore, program: ObjectId) -> AsyncIterator[FileChange]:
    directories = {PurePosixPath()}
    with objects.pinned(program):
        for entry, slices in await objects.list_files(program):
            path = PurePosixPath(PROGRAM_DIRECTORY, entry.path)
            for directory in sorted(set(path.parents) - directories):
                directories.add(directory)
                yield FileEntry(bytes(directory), DIRECTORY, 0o755)
            mode = 0o755 if entry.executable else 0o644
            yield FileEntry(bytes(path), FILE, mode, mtime_ns=time.time_ns(), size=entry.size)
            page = 0
            pending = b""
            for piece in slices:
                pending += (await objects.read_chunk(piece.chunk.id))[piece.start : piece.end]
                if count := len(pending) // PAGE_BYTES:
                    yield PageWrite(bytes(path), page, pending[: count * PAGE_BYTES])
                    pending = pending[count * PAGE_BYTES :]
                    page += count
            if pending:
                yield PageWrite(bytes(path), page, pending)
