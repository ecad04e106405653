"""API routes for volumes: status, snapshots, restore, export and forced failover (decision 0077).

Every route works on any authorized node. An operation that needs a volume replica or the primary is sent to
that node as an RPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from colla.api.protocol import EmptyResponse
from colla.api.services import RollbackRequest, RollbackResponse, ServiceChangeResponse
from colla.api.volumes import (
    BranchInfo,
    SnapshotCreatedResponse,
    SnapshotInfo,
    TrashEntryInfo,
    VolumeCloneRequest,
    VolumeExportRequest,
    VolumeExportResponse,
    VolumeFailoverRequest,
    VolumeImportRequest,
    VolumeReplicaInfo,
    VolumeRestoreRequest,
    VolumeRestoreResponse,
    VolumeStatusResponse,
)
from colla.capture.protocol import FileChange
from colla.core.contract.effects import LocalEvent
from colla.core.node import Core
from colla.core.services.catalog import with_program
from colla.core.services.requests import (
    CreateService,
    RemoveService,
    ServiceWritten,
    SetActive,
    SetSecrets,
    UpdateService,
)
from colla.core.volumes.requests import DescribeVolume, ForceFailover
from colla.model.encryption import DecryptionKey
from colla.model.errors import CollaError
from colla.model.findings import Finding, warn_about_service
from colla.model.ids import NodeId
from colla.model.secret_encryption import decrypt_value, unwrap_content_key
from colla.model.service import SecretText, Service, SignedSpecification, Specification, VolumeSpec
from colla.model.service_ports import keep_opened_ports, make_ports_private
from colla.model.service_settings import ACCESS_SETTINGS, ServiceSettings, format_setting
from colla.model.text import ELSEWHERE
from colla.model.volume import (
    VolumeBranch,
    VolumeContents,
    VolumeReplicaStatus,
    VolumeStatus,
    add_reserve,
    unsent_writes_warning,
)
from colla.node.api.audience import warn_about_site_files
from colla.node.api.deploy_settings import describe_changes, is_update_unstarted
from colla.node.api.exclusion import warn_about_allowed_nodes
from colla.node.api.objects import parse_absolute_path
from colla.node.api.routes import WRITE_ERRORS, ApiCall, ApiContext, RouteTable
from colla.node.volumes.capture_report import check_capture, fetch_capture_report
from colla.node.volumes.snapshots.names import SnapshotTrigger, VolumeSnapshot
from colla.node.volumes.snapshots.placement import SnapshotHolders
from colla.node.volumes.snapshots.rpc import SnapshotRequest, authorize_request
from colla.node.volumes.snapshots.service import purge_at_s
from colla.node.volumes.snapshots.tree_stream import TreeStream
from colla.tasks import run_all

PRIMARY_WAIT_S: Final = 60.0
PRIMARY_POLL_S: Final = 0.2
NAME_STEM_MAX: Final = 55
"""Leaves space in a clone's name for the suffix `-old` and a number."""

routes = RouteTable()
READ_ERRORS = ("not_found", "no_volume", "not_allowed", "unreachable", "bad_volume_data", "object_lost")
RESTORE_ERRORS = (*READ_ERRORS, "no_primary", "restore_unconfirmed", "canceled", *WRITE_ERRORS)
_UNCONFIRMED_ERRORS = ("no_primary", "volume_unavailable", "unreachable")
"""After these, the primary may have stored the restored contents, and may still replicate them."""


class VolumeSource(NamedTuple):
    """A state of a volume to read from.

    Attributes:
        node: The node through which it is read.
        name: The name of a snapshot or branch (a saved, diverged state), or empty for the current contents.
        snapshot: The snapshot's details, or None if `name` is not a snapshot.
    """

    node: NodeId
    name: str
    snapshot: VolumeSnapshot | None = None


def _require_volume(service: Service) -> VolumeSpec:
    """Return the service's volume settings. Raises `CollaError` (`no_volume`) if it has none."""
    if service.specification.volume is None:
        raise CollaError(
            "no_volume", f"{service.name} has no volume.", "Deploy it with `--volume DIRECTORY` to add one."
        )
    return service.specification.volume


def _resolve_owned_service(call: ApiCall[Any]) -> Service:
    service = call.resolve_service()
    _require_volume(service)
    authorize_request(call.core, service, call.core.identity.node)
    return service


async def _fetch_volume_status(
    call: ApiContext, service: Service, *, all_branches: bool = False
) -> VolumeStatus:
    status: VolumeStatus = await call.submit(DescribeVolume(service.id, asks_excluded=all_branches))
    return status


def _replicas_with_data(status: VolumeStatus) -> dict[NodeId, VolumeContents]:
    """Return the online volume replicas that hold data: the primary first, then the most recent."""
    found = [
        (volume_replica.node, volume_replica.contents)
        for volume_replica in status.replicas
        if volume_replica.contents and volume_replica.contents.position.number
    ]
    return dict(sorted(found, key=lambda pair: (pair[0] == status.primary, pair[1].position), reverse=True))


def _find_most_recent_node(service: Service, status: VolumeStatus) -> NodeId:
    for node in (status.primary, *_replicas_with_data(status)):
        if node:
            return node
    hint = f"`colla volume inspect {service.name}` shows which nodes have it."
    raise CollaError("unreachable", f"No online node has the volume of {service.name}.", hint)


def _collect_branches(status: VolumeStatus) -> dict[str, tuple[list[NodeId], VolumeBranch]]:
    """Map each branch name to the nodes that hold the branch and its details, newest first.

    Allowed nodes come first, so that a branch is read from an excluded node only if no other has it.
    """
    reported = [
        (volume_replica.node, branch)
        for volume_replica in status.replicas
        if volume_replica.contents
        for branch in volume_replica.contents.branches
    ]
    found: dict[str, tuple[list[NodeId], VolumeBranch]] = {}
    for node, branch in (*reported, *status.excluded_branches):
        found.setdefault(branch.name, ([], branch))[0].append(node)
    return dict(sorted(found.items(), key=lambda item: -item[1][1].made_ms))


async def _locate_snapshot(call: ApiCall[Any], service: Service, snapshot: VolumeSnapshot) -> VolumeSource:
    status = await _fetch_volume_status(call, service)
    nodes = (await call.node.snapshot_service.find_holders(status)).get_nodes(snapshot.metadata.digest)
    if not nodes:
        text = f"No online node stores snapshot {snapshot.name} of {service.name}."
        hint = (
            f"Start the nodes that `colla volume inspect {service.name}` lists, or choose another snapshot."
        )
        raise CollaError("unreachable", text, hint)
    return VolumeSource(status.primary if status.primary in nodes else nodes[0], snapshot.name, snapshot)


async def _find_source(call: ApiCall[Any], service: Service, state: str) -> VolumeSource:
    for snapshot in call.node.snapshot_service.list_snapshots(service.id):
        if snapshot.name == state:
            return await _locate_snapshot(call, service, snapshot)
    status = await _fetch_volume_status(call, service, all_branches=bool(state))
    if not state:
        return VolumeSource(_find_most_recent_node(service, status), "")
    if branch := _collect_branches(status).get(state):
        return VolumeSource(branch[0][0], state)
    hint = (
        f"Run `colla snapshot ls {service.name}` to list them. A branch is listed only while its "
        "node is online."
    )
    raise CollaError("not_found", f"{service.name} has no snapshot or branch named {state!r}.", hint)


async def _read_secrets(
    call: ApiCall[Any], service: Service, snapshot: VolumeSnapshot | None
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Read the secrets stored with `snapshot`, or the current secrets if it is None.

    Returns:
        The values that the owner can decrypt on this node, and the names of the other secrets.
    """
    core = call.core
    identity = call.core.identity
    encrypted = (
        (await call.node.snapshot_service.load_index(snapshot)).secrets if snapshot else service.secrets
    )
    current = dict(core.keyring.decrypt_all(service.id))
    key = DecryptionKey(identity.secret.seed)
    values = {}
    for secret in encrypted if core.context.require_member() == service.owner else ():
        old = decrypt_value(
            secret, unwrap_content_key(identity.group, service.id, secret, identity.node, key)
        )
        if value := current.get(secret.name) if secret in service.secrets else old:
            values[secret.name] = value.text
    return values, tuple(secret.name for secret in encrypted if secret.name not in values)


async def _set_secrets(call: ApiCall[Any], service: Service, values: Mapping[str, str]) -> None:
    if values:
        await call.submit(
            SetSecrets(service.id, tuple((name, SecretText(values[name])) for name in sorted(values)))
        )


# -- status --------------------------------------------------------------------------------------------------


async def list_capture_warnings(call: ApiCall[Any]) -> list[Finding]:
    """Return a warning for each running service of this node's owner whose files are not all replicated."""
    core = call.core
    owner = call.core.membership.owner_of(call.core.identity.node)
    running = [
        (service, at.node)
        for service in core.catalog.services()
        if service.owner == owner and service.specification.volume is not None
        for at in core.user.locations(service.id)[:1]
    ]
    reports = await run_all(
        *(fetch_capture_report(call.node.snapshot_service, service.id, node) for service, node in running)
    )
    return [
        finding
        for (service, _), report in zip(running, reports, strict=True)
        for finding in check_capture(core.display_name(service), report)
        if finding.code != "over_limit"  # The assessment of fault tolerance reports that.
    ]


def list_unsent_write_warnings(core: Core) -> list[Finding]:
    """Return a warning for each node that has reported unsent writes of a service, even if it is offline."""
    names = {service.id.hex(): core.display_name(service) for service in core.catalog.services()}
    return [
        unsent_writes_warning(names[problem.name], core.node_name(NodeId(problem.subject)))
        for problem in core.problems.list_open()
        if problem.cause == "unsent" and problem.name in names
    ]


@routes.get("services/{name}/volume", "not_found", "no_volume", dashboard="read")
async def _get_volume(call: ApiCall[None]) -> VolumeStatusResponse:
    """Get the status of a volume: its replicas, replication lag, snapshots and branches."""
    core = call.core
    service = call.resolve_service()
    volume = _require_volume(service)
    volume_status = await _fetch_volume_status(call, service, all_branches=True)
    newest = next(iter(_replicas_with_data(volume_status).values()), VolumeContents())
    number = max(newest.position.number, volume_status.confirmed.number)
    # The names are read first, because a snapshot is stored before it gets its name.
    snapshots = call.node.snapshot_service.list_snapshots(service.id)
    holders = await call.node.snapshot_service.find_holders(volume_status)
    snapshots = [snapshot for snapshot in snapshots if not holders.is_lost(snapshot.metadata.digest)]
    capture = await fetch_capture_report(call.node.snapshot_service, service.id, volume_status.primary)
    before = core.catalog.previous_specification(service.id, with_volume=True)
    rollback_snapshot = _find_rollback_snapshot(call, service)
    return VolumeStatusResponse(
        service=core.display_name(service),
        consistency=volume_status.consistency,
        paths=volume.paths,
        primary=core.node_name(volume_status.primary) if volume_status.primary else "",
        size_bytes=newest.size_bytes,
        max_size_bytes=volume.max_size_bytes,
        replicas=tuple(
            _describe_volume_replica(call, volume_status, volume_replica)
            for volume_replica in volume_status.replicas
        ),
        snapshots=tuple(_describe_snapshot(call, snapshot, number, holders) for snapshot in snapshots),
        snapshots_bytes=max(0, newest.disk_bytes - newest.size_bytes) if snapshots else 0,
        branches=tuple(
            BranchInfo(
                name,
                tuple(map(core.node_name, nodes)),
                branch.made_ms / 1000,
                branch.why,
                branch.answers,
                branch.size_bytes,
                branch.until_ms / 1000,
            )
            for name, (nodes, branch) in _collect_branches(volume_status).items()
        ),
        capture_mode=capture.name,
        capture_reason=capture.text,
        error=volume_status.trouble,
        findings=(*volume_status.findings, *check_capture(core.display_name(service), capture)),
        rollback_version=before.version if before else 0,
        rollback_snapshot=rollback_snapshot.name
        if rollback_snapshot and rollback_snapshot in snapshots
        else "",
        purge_at_s=purge_at_s(service),
        min_replicas=volume_status.min_replicas,
        key_count=len(core.names.list_key_values(service.id)),
    )


def _describe_volume_replica(
    call: ApiCall[Any], status: VolumeStatus, volume_replica: VolumeReplicaStatus
) -> VolumeReplicaInfo:
    contents = volume_replica.contents or VolumeContents()
    return VolumeReplicaInfo(
        node=call.core.node_name(volume_replica.node),
        role=volume_replica.role,
        online=volume_replica.contents is not None,
        has_data=contents.position.number > 0,
        newest=volume_replica.node == next(iter(_replicas_with_data(status)), None),
        lag_writes=volume_replica.behind_segments,
        lag_s=volume_replica.behind_s,
        written_at_s=contents.written_ms / 1000,
        disk_bytes=contents.disk_bytes,
        error=volume_replica.trouble,
    )


def _describe_snapshot(
    call: ApiCall[Any], snapshot: VolumeSnapshot, number: int, holders: SnapshotHolders
) -> SnapshotInfo:
    note = snapshot.metadata
    since = max(0, number - note.position.number)
    nodes = tuple(map(call.core.node_name, holders.get_nodes(note.digest)))
    return SnapshotInfo(
        snapshot.name, note.at_s, note.trigger, note.version, snapshot.binding.size_bytes, since, nodes
    )


@routes.get("trash", dashboard="read")
async def _list_trash(call: ApiCall[None]) -> tuple[TrashEntryInfo, ...]:
    """List the removed services whose volumes are still in the trash. Activating one restores it."""
    core = call.core
    trashed = sorted(
        (service for service in core.catalog.services() if service.trashed_ms), key=core.display_name
    )
    return tuple(
        TrashEntryInfo(core.display_name(service), core.member_name(service.owner), purge_at_s(service))
        for service in trashed
    )


# -- restore and rollback ------------------------------------------------------------------------------------


async def snapshot_before_change(
    call: ApiContext, service: Service, trigger: SnapshotTrigger
) -> tuple[str, tuple[Finding, ...]]:
    """Try to take a snapshot of the service's volume, so that an update, restore or import can be undone.

    `trigger` names that operation and is stored with the snapshot. A failure yields a warning instead of an
    error, so that a broken service can still be repaired.

    Returns:
        The name of the snapshot, and a warning if it failed. The name is also empty if the volume is empty or
        the snapshot is still being stored.
    """
    try:
        status = await _fetch_volume_status(call, service)
        if all(volume_replica.contents for volume_replica in status.replicas) and not (
            _replicas_with_data(status) or status.confirmed.number
        ):
            return "", ()
        rpc = SnapshotRequest(service.id, "snapshot", trigger=trigger, version=service.specification.version)
        return (await call.node.snapshot_service.call(_find_most_recent_node(service, status), rpc)).name, ()
    except CollaError as error:
        text = f"Could not take a snapshot of the volume before the change. {error}"
        return "", (warn_about_service(call.core.display_name(service), "no_undo_snapshot", text),)


@routes.post("services/{name}/snapshots", "busy", *READ_ERRORS, *WRITE_ERRORS, dashboard="write")
async def _create_snapshot(call: ApiCall[None]) -> SnapshotCreatedResponse:
    """Create a snapshot of the volume of a service."""
    service = _resolve_owned_service(call)
    node = _find_most_recent_node(service, await _fetch_volume_status(call, service))
    request = SnapshotRequest(service.id, "snapshot", trigger="manual", version=service.specification.version)
    response = await call.node.snapshot_service.call(node, request)
    return SnapshotCreatedResponse(call.core.display_name(service), response.name)


async def wait_for_primary(call: ApiContext, service: Service) -> NodeId:
    """Return the primary once the volume is writable. Raises `CollaError` (`no_primary`) after a minute."""
    deadline_s = time.monotonic() + PRIMARY_WAIT_S
    while not (status := await _fetch_volume_status(call, service)).primary or status.blocker:
        call.operation.check()
        if time.monotonic() > deadline_s:
            text = (
                f"The volume of {service.name} is not writable: "
                f"{status.trouble or 'no primary has been elected'}."
            )
            raise CollaError(
                "no_primary",
                text,
                f"Run `colla volume inspect {service.name}` or `colla why {service.name}` for details.",
            )
        await asyncio.sleep(PRIMARY_POLL_S)
    return status.primary


async def _replace_contents(call: ApiCall[Any], service: Service, source: VolumeSource | TreeStream) -> str:
    """Replace the volume's contents and return the name of the branch that preserves the old ones.

    The service then restarts with the specification version that this node knows.
    """
    snapshot_service = call.node.snapshot_service
    primary = await wait_for_primary(call, service)
    version = (call.core.catalog.service(service.id) or service).specification.version
    rpc = SnapshotRequest(service.id, "replace", version=version)
    if not isinstance(source, VolumeSource):
        reply = await snapshot_service.call(primary, rpc, source)
    elif source.name and source.node == primary:
        reply = await snapshot_service.call(primary, replace(rpc, snapshot=source.name))
    else:
        reply = await snapshot_service.call(
            primary, rpc, snapshot_service.read(source.node, service.id, source.name)
        )
    return reply.name


@routes.post("services/{name}/volume/restore", *RESTORE_ERRORS, dashboard="write")
async def _restore_snapshot(call: ApiCall[VolumeRestoreRequest]) -> VolumeRestoreResponse:
    """Restore a volume from a snapshot or branch. The current contents are preserved."""
    service = _resolve_owned_service(call)
    found = await _find_source(call, service, call.body.snapshot)
    secrets: dict[str, str] = {}
    if found.snapshot and found.snapshot.metadata.trigger == "import":
        secrets, missing = await _read_secrets(call, service, found.snapshot)
        _check_readable(missing)
    return await restore_from(call, service, found, secrets)


@routes.post("services/{name}/volume/import", "bad_archive", "too_large", *RESTORE_ERRORS)
async def _import_archive(call: ApiCall[VolumeImportRequest]) -> VolumeRestoreResponse:
    """Restore a volume and its secrets from a local tar archive. The current contents are preserved."""
    from colla.node.volumes.snapshots.tar import VolumeArchive

    service = _resolve_owned_service(call)
    volume = _require_volume(service)
    owners = service.specification.environment != "process"
    archive = await asyncio.to_thread(
        VolumeArchive, parse_absolute_path(call.body.path), volume.paths, keep_owners=owners
    )
    with contextlib.closing(archive):
        if archive.size_bytes > add_reserve(volume.max_size_bytes):
            text = (
                f"The archive holds {archive.size_bytes} bytes, but the volume of {service.name} is limited "
                f"to {volume.max_size_bytes} bytes."
            )
            raise CollaError("too_large", text, f"Run `colla volume set {service.name} --size SIZE` first.")
        outcome = await restore_from(call, service, archive.read_tree(), archive.secrets)
    return replace(outcome, archive_bytes=archive.size_bytes, archive_written_at_s=archive.written_at_s)


def _check_readable(missing: tuple[str, ...]) -> None:
    if missing:
        text = f"This node cannot decrypt these secrets, which belong with the data: {', '.join(missing)}."
        raise CollaError(
            "not_allowed", text, "Run the command on the owner's node where the secrets were set."
        )


async def commit_at_end(
    call: ApiCall[Any], tree: TreeStream, then: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[FileChange]:
    """Yield `tree`, commit the request, and await `then`. A receiver discards a tree that does not end."""
    async for change in tree:
        call.operation.check()
        yield change
    call.operation.commit()
    if then is not None:
        await then()


def _make_unconfirmed_error(name: str, cause: CollaError) -> CollaError:
    return CollaError(
        "restore_unconfirmed",
        f"The restore of {name} was interrupted before enough nodes had stored it, so it may or may not take "
        f"effect: {cause.message.removesuffix('.')}.",
        f"Run the command again when `colla volume inspect {name}` shows no problem. To go back instead, "
        f"choose the state from before the restore in `colla snapshot ls {name}`.",
    )


async def restore_from(
    call: ApiCall[Any], service: Service, source: VolumeSource | TreeStream, new_secrets: Mapping[str, str]
) -> VolumeRestoreResponse:
    await wait_for_primary(call, service)
    current, missing = await _read_secrets(call, service, None)
    changed = {name: value for name, value in new_secrets.items() if current.get(name) != value}
    _check_readable(tuple(name for name in missing if name in changed))
    snapshot, findings = await snapshot_before_change(call, service, "import" if changed else "restore")
    if changed and findings:
        raise CollaError(
            "not_ready",
            f"Nothing was changed, because the restore could not have been undone. {findings[0]}",
            "Try again when a snapshot can be taken.",
        )
    try:
        if isinstance(source, VolumeSource):
            call.operation.commit()
            await _set_secrets(call, service, changed)
        else:
            source = commit_at_end(call, source, lambda: _set_secrets(call, service, changed))
        undo_branch = await _replace_contents(call, service, source)
    except CollaError as error:
        if call.operation.committed and error.code in _UNCONFIRMED_ERRORS:
            raise _make_unconfirmed_error(call.core.display_name(service), error) from error
        if call.operation.committed:
            await _set_secrets(call, service, {name: current[name] for name in changed if name in current})
        raise
    name = call.core.display_name(service)
    undo = snapshot if changed else undo_branch
    if undo and not call.operation.is_connected():
        text = (
            f"{name} was restored, because the request was interrupted too late to cancel it. "
            f"To undo this, run `colla restore {name}@{undo}`."
        )
        call.node.node_events.publish(LocalEvent("restore_continued", text, service.id))
    return VolumeRestoreResponse(name, undo, tuple(sorted(changed)), findings)


def _find_rollback_snapshot(call: ApiCall[Any], service: Service) -> VolumeSnapshot | None:
    if service.release.is_guarded and service.release.state != "passed":
        return None  # The release has not changed the volume, so a restore would only remove later writes.
    before = call.core.catalog.previous_specification(service.id, with_volume=True)
    updates = (
        snapshot
        for snapshot in call.node.snapshot_service.list_snapshots(service.id)
        if snapshot.metadata.trigger == "update"
    )
    return next(
        (snapshot for snapshot in updates if before and snapshot.metadata.version == before.version), None
    )


def _refuse_futile_rollback(
    call: ApiCall[RollbackRequest], service: Service, before: SignedSpecification
) -> None:
    """Raise `CollaError` (`no_version`) if a failed update has already been undone as far as requested."""
    name = call.core.display_name(service)
    version = before.version
    with_volume = call.body.restore_volume
    is_empty = call.core.catalog.rollback_settings(service.id) == ServiceSettings.from_service(service)
    hint = "No older version is kept. Deploy the version that you want."
    if service.release.reverted and service.release.is_guarded and (with_volume or is_empty):
        text = f"The last release of {name} failed, so the version before is already in effect with its data."
        older = (
            f"To go back to version {version}, roll back without `--with-volume`, then choose a snapshot "
            f"from `colla snapshot ls {name}`."
        )
        raise CollaError("no_version", text, hint if is_empty else older)
    if is_empty and not with_volume and not service.release.is_unresolved:
        text = f"The files and settings of version {version} of {name} are already in effect."
        if kept := _warn_about_restrictions(name, before, service.specification):
            text = f"The files of version {version} of {name} are already in effect. {kept[0].text}"
        raise CollaError("no_version", text, hint)


def _warn_about_restrictions(
    name: str, before: Specification, restored: Specification
) -> tuple[Finding, ...]:
    """Return a warning if a rollback to `before` leaves the service less open than that version was."""
    kept = [
        path for path in (*ACCESS_SETTINGS, "runs_on") if getattr(before, path) != getattr(restored, path)
    ]
    if not kept:
        return ()
    names = ", ".join(map(format_setting, kept))
    text = f"A rollback admits nobody, so these settings are not restored: {names}."
    return (warn_about_service(name, "restrictions_kept", text, hint="To change them, deploy again."),)


@routes.post(
    "services/{name}/rollback",
    "no_version",
    "no_snapshot",
    "domain_taken",
    "not_owner",
    *RESTORE_ERRORS,
    dashboard="write",
)
async def _rollback(call: ApiCall[RollbackRequest]) -> RollbackResponse:
    """Roll a service back to the version before its last update, optionally with its volume."""
    core = call.core
    with_volume = call.body.restore_volume
    has_not_started = await is_update_unstarted(call, call.resolve_service())
    service = _resolve_owned_service(call) if with_volume else call.resolve_service()
    core.catalog.require_changeable(service.id, core.context.require_member())
    name = core.display_name(service)
    before = core.catalog.previous_specification(service.id, with_volume=with_volume)
    if before is None:
        raise CollaError(
            "no_version",
            f"{name} has no previous version to roll back to.",
            "Deploy the version that you want.",
        )
    _refuse_futile_rollback(call, service, before)
    if removed := sorted(set(before.secrets) - {secret.name for secret in service.secrets}):
        text = f"Version {before.version} of {name} needs secrets that are not set: {', '.join(removed)}."
        hint = (
            f"A rollback does not restore secrets. Run `colla secret set {name} {' '.join(removed)}` first."
        )
        raise CollaError("no_version", text, hint)
    snapshot = _find_rollback_snapshot(call, service) if with_volume else None
    if with_volume:
        if snapshot is None:
            hint = (
                f"Roll back without `--with-volume`, then choose a snapshot from `colla snapshot ls {name}`."
            )
            raise CollaError("no_snapshot", f"{name} has no snapshot from just before its last update.", hint)
        await wait_for_primary(call, service)
        await _locate_snapshot(call, service, snapshot)
    _, findings = (
        await snapshot_before_change(call, service, "update") if service.specification.volume else ("", ())
    )
    # Roll back the program first. The newer version must never see the older data, which it would migrate
    # again.
    if settings := core.catalog.rollback_settings(call.resolve_service().id, with_volume=with_volume):
        findings += await warn_about_allowed_nodes(call, service, settings.specification.runs_on)
        await call.submit(UpdateService(service.id, settings, has_not_started, release="skip"))
        findings += _warn_about_restrictions(name, before, settings.specification)
        findings += warn_about_site_files(name, settings.specification)
    changes = tuple(describe_changes(call, service))
    if snapshot is None:
        return RollbackResponse(name, before.version, findings=findings, changes=changes)
    try:
        undo_branch = await _replace_contents(call, service, await _locate_snapshot(call, service, snapshot))
    except CollaError as error:
        hint = f"To retry, run `colla restore {name}@{snapshot.name}`."
        raise CollaError(
            error.code, f"The version was rolled back, but the restore did not complete. {error}", hint
        ) from None
    return RollbackResponse(name, before.version, undo_branch, findings, changes)


# -- export, clone, removal and failover ---------------------------------------------------------------------


@routes.post(
    "services/{name}/volume/export",
    "target_exists",
    "directory_missing",
    "disk_full",
    "canceled",
    *READ_ERRORS,
)
async def _export_volume(call: ApiCall[VolumeExportRequest]) -> VolumeExportResponse:
    """Export a volume and the service's secrets to an unencrypted tar archive on this node."""
    from colla.node.volumes.snapshots.tar import write_archive

    service = _resolve_owned_service(call)
    target = parse_absolute_path(call.body.path)
    found = await _find_source(call, service, call.body.snapshot)
    secrets, missing = await _read_secrets(call, service, found.snapshot)
    files, size_bytes = await write_archive(
        target,
        commit_at_end(call, call.node.snapshot_service.read(found.node, service.id, found.name)),
        secrets,
        _require_volume(service).paths,
    )
    return VolumeExportResponse(str(target), files, size_bytes, tuple(secrets), missing)


def choose_clone_name(core: Core, original: str) -> str:
    """Return the first free name among `ORIGINAL-old`, `ORIGINAL-old2` and so on."""
    stem = f"{original[:NAME_STEM_MAX].rstrip('-')}-old"
    names = (f"{stem}{number if number > 1 else ''}" for number in itertools.count(1))
    return next(name for name in names if core.catalog.by_name(name) is None)


@routes.post("services/{name}/volume/clone", "name_taken", "bad_name", *RESTORE_ERRORS, dashboard="write")
async def _clone_volume(call: ApiCall[VolumeCloneRequest]) -> ServiceChangeResponse:
    """Run a snapshot or branch as a separate, private service without outbound access."""
    core = call.core
    snapshot_service = call.node.snapshot_service
    service = _resolve_owned_service(call)
    found = await _find_source(call, service, call.body.snapshot)
    secrets, missing = await _read_secrets(call, service, found.snapshot)
    _check_readable(missing)
    name = call.body.name or choose_clone_name(core, service.name)
    specification = service.specification
    before = core.catalog.previous_specification(service.id)
    volume = _require_volume(service)
    if found.snapshot and before and found.snapshot.metadata.version <= before.version:
        specification = keep_opened_ports(with_program(specification, before), specification)
    specification = make_ports_private(core.keyring.require_variables(service.id, specification))
    clone_volume = VolumeSpec(volume.paths, "available", 1, volume.exclude, volume.max_size_bytes, "owner")
    # Isolate the clone. Otherwise it could resend old mail or write to the services that the original uses.
    specification = replace(
        specification, name=name, volume=clone_volume, public=False, domains=(), uses=(), used_by=()
    )
    # A job that deletes expired data would remove what the user is looking for.
    specification = replace(specification, jobs={})
    written: ServiceWritten = await call.submit(CreateService(specification, 1, False))
    clone = Service(written.service, specification, False, 1)
    try:
        await _set_secrets(call, clone, (await _read_secrets(call, service, None))[0] | secrets)
        await _replace_contents(call, clone, snapshot_service.read(found.node, service.id, found.name))
        await call.submit(SetActive(clone.id, True))
    except CollaError:
        await call.submit(RemoveService(clone.id))
        raise
    return ServiceChangeResponse(clone.id.hex(), name, written.copies, created=True)


@routes.delete("services/{name}/snapshots/{id}", *READ_ERRORS, *WRITE_ERRORS, dashboard="write")
async def _remove_snapshot(call: ApiCall[None]) -> EmptyResponse:
    """Delete a snapshot or branch permanently."""
    service = _resolve_owned_service(call)
    for snapshot in call.node.snapshot_service.list_snapshots(service.id):
        if snapshot.name == call.path["id"]:
            await call.node.files.remove(snapshot.binding.path, replace=True)
            return EmptyResponse()
    found = await _find_source(call, service, call.path["id"])
    status = await _fetch_volume_status(call, service, all_branches=True)
    if branch := _collect_branches(status).get(found.name):
        for node in branch[0]:
            await call.node.snapshot_service.call(node, SnapshotRequest(service.id, "drop", found.name))
    return EmptyResponse()


@routes.post(
    "services/{name}/volume/failover",
    "not_found",
    "no_volume",
    "not_owner",
    "failover_not_needed",
    "canceled",
    *WRITE_ERRORS,
    dashboard="write",
)
async def _force_failover(call: ApiCall[VolumeFailoverRequest]) -> ServiceChangeResponse:
    """Force a failover to the given node, without waiting for the offline volume replicas."""
    core = call.core
    service = call.resolve_service()
    node = call.resolve_node(call.body.node)
    _require_volume(service)
    core.catalog.require_changeable(service.id, core.context.require_member())
    status = await _fetch_volume_status(call, service)
    name = core.display_name(service)
    if status.primary and not status.blocker:
        text = f"{name} needs no failover: its primary on {core.node_name(status.primary)} is healthy."
        raise CollaError(
            "failover_not_needed",
            text,
            f"To move the service, run `colla node drain`{ELSEWHERE}on that node.",
        )
    if node not in core.context.executors_for(service.id):
        text = f"{core.node_name(node)} is offline or is not allowed to run {name}."
        raise CollaError(
            "not_found", text, f"Run `colla volume inspect {name}` to see which nodes have its volume."
        )
    written: ServiceWritten = await call.submit(ForceFailover(service.id, node))
    return ServiceChangeResponse(service.id.hex(), name, written.copies)
