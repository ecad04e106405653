"""API routes for backups outside the group: schedules, runs, listing and restore (decision 0073)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from colla.api.backups import (
    BackupEnableRequest,
    BackupEnableResponse,
    BackupInfo,
    BackupListRequest,
    BackupRepository,
    BackupRestoreRequest,
    BackupRestoreResponse,
    BackupRunResponse,
    BackupScheduleInfo,
)
from colla.capture.protocol import FileEntry
from colla.core.services.requests import CreateService, RemoveService, ServiceWritten, SetActive, SetSecrets
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import ServiceId, check_name
from colla.model.service import AllowedNodes, SecretText, Service, SignedSpecification
from colla.node.api.routes import WRITE_ERRORS, ApiCall, RouteTable
from colla.node.backups.backup_tree import (
    MANIFEST,
    BackupManifest,
    decode_manifest,
    find_restored_program,
    read_restored_entries,
    read_restored_volume,
)
from colla.node.backups.restic import ResticRepository
from colla.node.backups.schedule import BackupTarget
from colla.node.objects.service import PutOptions
from colla.node.volumes.snapshots.rpc import SnapshotRequest

routes = RouteTable()
_RESTIC_ERRORS = ("restic_missing", "no_repository", "wrong_key", "backup_failed", "bad_option", "not_found")


def _make_target(repository: BackupRepository) -> BackupTarget:
    return BackupTarget(repository.address, repository.recovery_key, repository.credentials)


@routes.get("backup-schedules", dashboard="write")
async def _list_schedules(call: ApiCall[None]) -> tuple[BackupScheduleInfo, ...]:
    """List the backup schedules of the caller's services."""
    return tuple(call.node.backups.list_schedules())


@routes.post(
    "services/{name}/backup-schedule",
    "not_owner",
    "no_volume",
    *_RESTIC_ERRORS,
    *WRITE_ERRORS,
    dashboard="write",
)
async def _enable_backups(call: ApiCall[BackupEnableRequest]) -> BackupEnableResponse:
    """Schedule backups of a service to a restic repository, which is created if it does not exist."""
    service, backups = call.resolve_service(), call.node.backups
    plan = await backups.enable(service, _make_target(call.body.repository), call.body.interval_s)
    return BackupEnableResponse(backups.describe_schedule(service), plan.target.recovery_key)


@routes.delete("services/{name}/backup-schedule", "not_found", "no_backup", *WRITE_ERRORS, dashboard="write")
async def _disable_backups(call: ApiCall[None]) -> BackupScheduleInfo:
    """Stop the backups of a service. The repository is not changed."""
    await call.node.backups.disable(service := call.resolve_service())
    return call.node.backups.describe_schedule(service)


@routes.post(
    "services/{name}/backups",
    "not_owner",
    "no_backup",
    "no_primary",
    *_RESTIC_ERRORS,
    *WRITE_ERRORS,
    dashboard="write",
)
async def _run_backup(call: ApiCall[None]) -> BackupRunResponse:
    """Back up a service now, on this node."""
    return await call.node.backups.back_up_now(call.resolve_service())


async def _find_backups(
    call: ApiCall[Any], query: BackupListRequest
) -> tuple[ResticRepository, dict[BackupInfo, str]]:
    """Return the repository and the selected backups, newest first, each with the ID of its snapshot."""
    backups = call.node.backups
    if query.repository is not None:
        await (repository := backups.open_repository(_make_target(query.repository))).open()
        found = await repository.list_snapshots()
        return repository, {one.backup: one.id for one in found if query.service in ("", one.backup.service)}
    service = call.require_service(query.service)
    await (repository := backups.open_repository((await backups.load_plan(service)).target)).open()
    return repository, {
        backups.add_verification(service.id, one.backup): one.id
        for one in await repository.list_snapshots()
        if one.backup.service_id == service.id.hex() or one.backup.service == service.name
    }


@routes.post("backups/list", "no_backup", *_RESTIC_ERRORS, dashboard="write")
async def _list_backups(call: ApiCall[BackupListRequest]) -> tuple[BackupInfo, ...]:
    """List the backups in a repository, newest first by sequence number."""
    return tuple((await _find_backups(call, call.body))[1])


def _select_backup(backups: list[BackupInfo], prefix: str) -> tuple[BackupInfo, list[Finding]]:
    """Return the backup to restore, and a warning for each other backup that may have been expected."""
    found = [one for one in backups if one.id.startswith(prefix)]
    hint = "Run `colla backup ls` to list the backups."
    if not found:
        raise CollaError("not_found", "The repository has no such backup.", hint)
    if prefix and len(found) > 1:
        raise CollaError("bad_option", f"The IDs of several backups start with {prefix}.", hint)
    if len(names := sorted({one.service for one in found})) > 1:
        text = f"The repository has backups of several services: {', '.join(names)}."
        raise CollaError("bad_option", text, "Name the service, or select a backup with `--id`.")
    # A damaged backup is tried if there is no other, because its data may be back. restic fails otherwise.
    backup, warnings = next((one for one in found if not one.is_damaged), found[0]), []
    if backup != found[0]:
        text = f"The newest backup, {found[0].id[:8]}, is damaged, so an older one was restored."
        warnings.append(Finding("warning", "backup_damaged", text))
    if later := [one for one in found if one.sequence < backup.sequence and one.at_s > backup.at_s]:
        text = f"Backup {later[0].id[:8]} has a later date but is older, so a clock was wrong."
        warnings.append(Finding("warning", "backup_misdated", text))
    return backup, warnings


@contextlib.contextmanager
def _explain_unreadable(backup: BackupInfo) -> Iterator[None]:
    try:
        yield
    except CollaError as error:
        if error.code != "backup_failed":
            raise
        hint = (
            "If it is damaged, choose another one from `colla backup ls` with `--id`. `restic check` "
            "examines the repository, and `restic restore --include` gets intact files."
        )
        raise CollaError(
            error.code, f"Backup {backup.id[:8]} was not restored. {error.message}", hint
        ) from error


def _adapt_specification(
    call: ApiCall[Any], manifest: BackupManifest, name: str, size_bytes: int
) -> tuple[SignedSpecification, list[Finding]]:
    """Return the restored service's specification, and a warning for each setting that had to change."""
    core, specification, warnings = call.core, replace(manifest.specification, name=name), []
    services = {one.id.hex() for one in core.catalog.services()}
    if not (before := specification.runs_on).allows_any:
        members = {one.id.hex() for one in core.membership.members()} & set(before.members)
        nodes = {one.id.hex() for one in core.membership.nodes()} & set(before.nodes)
        # An empty list would allow every node.
        runs_on = AllowedNodes(
            tuple(sorted({*members, core.context.require_member().hex()})), tuple(sorted(nodes))
        )
        specification = replace(specification, runs_on=runs_on)
        if (len(members), len(nodes)) != (len(before.members), len(before.nodes)):
            text = "The members and nodes that were allowed to run it are not all in this group."
            hint = f"Your own nodes may run it. Allow others with `colla service allow {name} MEMBER`."
            warnings.append(warn_about_service(name, "allowed_nodes_changed", text, hint=hint))
    if not services.issuperset(specification.used_by or ()):
        specification = replace(
            specification, used_by=tuple(sorted(services & set(specification.used_by or ())))
        )
        text = "Not all services in its `used_by` are in this group. Deploy it again to name them."
        warnings.append(warn_about_service(name, "used_by_changed", text))
    if manifest.service in services and (specification.public or specification.domains or specification.uses):
        # As with a clone, a copy must not resend old mail or take the original's domain.
        specification = replace(specification, public=False, domains=(), uses=())
        text = "The original still exists, so this copy is private and has no outbound access."
        warnings.append(warn_about_service(name, "copy_is_private", text))
    if (volume := specification.volume) and volume.consistency_source == "default":
        specification = replace(specification, volume=replace(volume, consistency=None))
    if (volume := specification.volume) and 0 < volume.max_size_bytes < size_bytes:
        specification = replace(specification, volume=replace(volume, max_size_bytes=size_bytes))
        text = "The volume was over its size limit, so the limit is now the size of its data."
        warnings.append(warn_about_service(name, "size_limit_raised", text))
    if manifest.secrets_missing:
        fix = Fix("set_secrets", value=" ".join(manifest.secrets_missing))
        warnings.append(warn_about_service(name, "secrets_missing", "The backup lacks some secrets.", fix))
    return specification, warnings


@routes.post(
    "backups/restore",
    *("no_backup", "bad_backup", "bad_name", "name_taken", "no_primary", "canceled"),
    *("format_too_new", "format_too_old"),
    *_RESTIC_ERRORS,
    *WRITE_ERRORS,
    dashboard="write",
)
async def _restore_backup(call: ApiCall[BackupRestoreRequest]) -> BackupRestoreResponse:
    """Create and start a service from a backup, with its program, settings, secrets and volume."""
    repository, backups = await _find_backups(call, call.body.source)
    backup, notes = _select_backup(list(backups), call.body.id)
    with _explain_unreadable(backup):
        manifest = decode_manifest(await repository.read_file(backups[backup], MANIFEST))
    name = check_name("service", call.body.name or manifest.specification.name)
    if call.core.catalog.by_name(name) is not None:
        text = f"The group already has a service named {name}, possibly in the trash."
        raise CollaError("name_taken", text, "Choose another name for the restored service with `--name`.")
    async with call.node.backups.make_restore_directory() as files:
        with _explain_unreadable(backup):
            await call.operation.wait_unless_canceled(repository.restore(backups[backup], files))
        entries = await read_restored_entries(files)
        specification, warnings = _adapt_specification(call, manifest, name, sum(one.size for one in entries))
        service = await _create_service(call, specification, manifest, files, entries)
    written: ServiceWritten = await call.submit(SetActive(service, True))
    return BackupRestoreResponse(name, backup, written.copies, (*notes, *warnings))


async def _create_service(
    call: ApiCall[Any],
    specification: SignedSpecification,
    manifest: BackupManifest,
    files: Path,
    entries: list[FileEntry],
) -> ServiceId:
    """Create the inactive service with its secrets and its volume. After a failure, remove it again."""
    program = (await call.node.files.put(PutOptions(find_restored_program(files)))).stored
    specification = replace(specification, object=program.object)
    written: ServiceWritten = await call.submit(CreateService(specification, 1, False, manifest.origins))
    service = Service(written.service, specification, False, 1)
    try:
        if values := tuple((name, SecretText(text)) for name, text in sorted(manifest.secrets.items())):
            await call.submit(SetSecrets(service.id, values))
        primary = (await call.node.backups.reader.wait_for_primary(service)).primary
        version = (call.core.catalog.service(service.id) or service).specification.version
        request = SnapshotRequest(service.id, "replace", version=version)
        # A volume that was never written must stay so, because it then starts with the program's own files.
        if entries:
            await call.node.snapshot_service.call(primary, request, read_restored_volume(files, entries))
    except CollaError:
        await call.submit(RemoveService(service.id))
        raise
    return service.id
