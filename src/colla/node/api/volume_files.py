"""The API route that adds a local directory to the volume of a running service (decision 0076)."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

from colla.api.protocol import ApiError
from colla.api.volumes import DirectoryImportProgress, DirectoryImportRequest
from colla.capture.protocol import is_valid_path, to_volume_path
from colla.core.volumes.requests import DescribeVolume
from colla.model.errors import CollaError
from colla.model.service import VOLUMES, Service
from colla.model.volume import VolumeStatus
from colla.node.api.objects import parse_absolute_path
from colla.node.api.routes import ApiCall, RouteTable
from colla.node.volumes.directory_import import DirectoryImport
from colla.node.volumes.snapshots.rpc import authorize_request
from colla.platforms import require_linux

routes = RouteTable()


@routes.post(
    "services/{name}/volume/files",
    *("not_found", "no_volume", "bad_path", "not_running", "busy", "too_large", "disk_full", "import_failed"),
    "not_supported",
)
async def _import_directory(
    call: ApiCall[DirectoryImportRequest],
) -> AsyncIterator[DirectoryImportProgress]:
    """Add the files of a local directory to a running service's volume, and stream the progress.

    Disconnecting stops the import, and repeating the request resumes it.
    """
    require_linux("Importing a directory works")
    core, service, body = call.core, call.resolve_service(), call.body
    name, target = core.display_name(service), _resolve_target(service, body.target)
    authorize_request(core, service, core.identity.node)
    if not service.active:
        text = f"{name} is stopped, and files can only be imported while it runs."
        raise CollaError("not_running", text, f"Run `colla start {name}` first.")
    run = DirectoryImport(parse_absolute_path(body.path), target, overwrite=body.overwrite)
    try:
        status: VolumeStatus = await call.submit(DescribeVolume(service.id))
        if not status.primary or status.trouble:
            text = f"The volume of {name} is not writable: {status.trouble or 'it has no primary'}."
            raise CollaError("not_running", text, f"Run `colla why {name}` for details.")
        async with call.node.import_service.open(status.primary, service.id) as perform:
            async for progress in run.run(perform):
                yield progress
    except CollaError as error:
        # The response may have started, so the error has to be one of its lines.
        yield DirectoryImportProgress("failed", error=ApiError(error.code, error.message, error.hint))


def _resolve_target(service: Service, directory: str) -> bytes:
    if (volume := service.specification.volume) is None:
        hint = "Deploy it with `--volume DIRECTORY` to add one."
        raise CollaError("no_volume", f"{service.name} has no volume.", hint)
    paths = dict.fromkeys(
        (*volume.paths, *([VOLUMES] if service.specification.environment == "container" else []))
    )
    target = to_volume_path(directory)
    is_inside = any(f"{target}/".startswith(f"{to_volume_path(one)}/") for one in paths)
    if not is_inside or not is_valid_path(os.fsencode(target)):
        hint = f"Choose a directory in {' or '.join(paths)}."
        raise CollaError("bad_path", f"{directory} is not in the volume of {service.name}.", hint)
    return os.fsencode(target)
