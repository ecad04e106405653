"""API routes that read the files of a snapshot."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Mapping
from typing import Final, Literal

from colla.api.snapshots import (
    SnapshotExportRequest,
    SnapshotFileInfo,
    SnapshotFilesQuery,
    SnapshotFilesResponse,
)
from colla.api.volumes import VolumeExportResponse
from colla.capture.protocol import DIRECTORY, FILE, SYMLINK, FileChange, FileEntry
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ObjectId
from colla.model.volume_layout import VolumeLayout
from colla.node.api.objects import parse_absolute_path
from colla.node.api.routes import ApiCall, NodeComponents, RouteTable
from colla.node.api.snapshots import locate_snapshot
from colla.node.api.volumes import READ_ERRORS, commit_at_end
from colla.node.objects import ObjectStore
from colla.node.volumes.replica.snapshot_entries import ServiceDefinition
from colla.node.volumes.snapshots.files import (
    PROGRAM_DIRECTORY,
    ProgramFiles,
    format_path,
    get_name,
    parse_path,
)
from colla.node.volumes.snapshots.rpc import SnapshotRef

KIND_NAMES: Final[Mapping[int, Literal["file", "directory", "symlink"]]] = {
    FILE: "file",
    DIRECTORY: "directory",
    SYMLINK: "symlink",
}

routes = RouteTable()


@routes.get("snapshots/{id}/files", "choose_node", *READ_ERRORS, dashboard="local")
async def _list_files(call: ApiCall[SnapshotFilesQuery]) -> SnapshotFilesResponse:
    """List one page of a directory in a snapshot, or one file."""
    path = parse_path(call.body.path)
    node, ref = await locate_snapshot(call, call.body.service_id, call.path["id"], call.body.node)
    view = await call.node.snapshots.open_view(node, ref)
    listed, next_after = await view.list_path(path, parse_path(call.body.after))
    entries = tuple(
        SnapshotFileInfo(
            format_path(get_name(entry.path)),
            format_path(entry.path),
            KIND_NAMES[entry.kind],
            entry.size_bytes,
            max(entry.mtime_ns, 0) / 1e9,
        )
        for entry in listed
    )
    return SnapshotFilesResponse(format_path(path), entries, format_path(next_after))


@routes.post(
    "snapshots/{id}/export",
    "choose_node",
    "not_a_file",
    "target_exists",
    "directory_missing",
    "disk_full",
    "canceled",
    *READ_ERRORS,
)
async def _export(call: ApiCall[SnapshotExportRequest]) -> VolumeExportResponse:
    """Export a snapshot, or one file or directory of it, to an unencrypted file on this node."""
    from colla.node.volumes.transfer.tar import write_archive, write_subtree

    target = parse_absolute_path(call.body.target)
    node, request = await locate_snapshot(call, call.body.service_id, call.path["id"], call.body.node)
    if path := parse_path(call.body.path):
        async with open_path(call.node, node, request, path) as (top, subtree):
            files, size_bytes = await write_subtree(target, top, commit_at_end(call, subtree))
        return VolumeExportResponse(str(target), files, size_bytes)
    definition, secrets = await call.node.snapshots.load_definition(node, request)
    tree, paths = await open_export(call.node, node, request, definition)
    note = VolumeLayout(definition.specification).describe_archive()
    if call.body.path:
        # The root directory has no secrets, like any other.
        files, size_bytes = await write_archive(target, commit_at_end(call, tree), {}, paths)
        return VolumeExportResponse(str(target), files, size_bytes, note=note)
    files, size_bytes = await write_archive(target, commit_at_end(call, tree), secrets, paths)
    missing = tuple(secret.name for secret in definition.secrets if secret.name not in secrets)
    return VolumeExportResponse(str(target), files, size_bytes, tuple(secrets), missing, note)


@contextlib.asynccontextmanager
async def open_path(
    node: NodeComponents, holder: NodeId, ref: SnapshotRef, path: bytes
) -> AsyncIterator[tuple[FileEntry, AsyncIterator[FileChange]]]:
    """Provide the entry of a file or a directory in a snapshot, and the tree that starts with that entry.

    Raises:
        CollaError: `not_a_file` for a symbolic link, or one of `READ_ERRORS`.
    """
    view = await node.snapshots.open_view(holder, ref)
    rest = view.read_path(path)

    async def read_tree() -> AsyncIterator[FileChange]:
        yield top
        async for change in rest:
            yield change

    async with contextlib.aclosing(rest):
        top = await anext(rest)
        assert isinstance(top, FileEntry)
        if top.kind == SYMLINK:
            text = f"/{format_path(path)} is a symbolic link to {format_path(top.target)}."
            raise CollaError("not_a_file", text, "Choose its target, or the directory that contains it.")
        yield top, read_tree()


async def open_export(
    node: NodeComponents, holder: NodeId, request: SnapshotRef, definition: ServiceDefinition
) -> tuple[AsyncIterator[FileChange], tuple[str, ...]]:
    """Return the contents and the directories of an export: the volume, or without one the program."""
    specification = definition.specification
    if specification.volume is not None:
        return node.snapshots.read(holder, request), specification.volume.stored_paths
    await node.files.ensure_local(specification.object, holder)
    return _read_program(node.objects, specification.object), (f"/{PROGRAM_DIRECTORY.decode()}",)


async def _read_program(objects: ObjectStore, program: ObjectId) -> AsyncIterator[FileChange]:
    with objects.pinned(program):
        files = ProgramFiles(objects, await objects.list_files(program), time.time())
        async for change in files.read_path(PROGRAM_DIRECTORY):
            yield change
