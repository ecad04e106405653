"""API routes for restore points: finding, restoring, exporting and deleting them (decision 0156).

Invariant: the route that deletes a restore point acts only on this node, and no remote browser can call it.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from pathlib import PurePosixPath
from typing import Final

from msgspec.structs import replace

from colla.api.protocol import EmptyResponse
from colla.api.volumes import (
    RestorePointExportRequest,
    RestorePointInfo,
    RestorePointRestoreRequest,
    RestorePointsQuery,
    RestorePointsResponse,
    RestorePointUsageInfo,
    VolumeExportResponse,
    VolumeRestoreResponse,
)
from colla.capture.protocol import DIRECTORY, FILE, PAGE_BYTES, FileChange, FileEntry, PageWrite
from colla.core.contract.time import Instant
from colla.core.node import Core
from colla.core.objects.names import SERVICES_DIRECTORY, ObjectNameBody, is_snapshot_path, normalize_path
from colla.core.objects.requests import NameObject, PlaceObject
from colla.core.objects.service_objects import open_content_key
from colla.core.services.catalog import with_program
from colla.core.services.requests import SetActive, UpdateService
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import MemberId, NodeId, ObjectId, ServiceId, check_name
from colla.model.service import SecretText, Service, SignedSpecification
from colla.model.service_ports import keep_opened_ports
from colla.model.service_settings import ACCESS_SETTINGS, AUDIENCE, ServiceSettings
from colla.node.api.audience import warn_about_site_files
from colla.node.api.backups import adapt_specification, create_restored_service
from colla.node.api.objects import parse_absolute_path
from colla.node.api.routes import ApiCall, ApiContext, NodeComponents, RouteTable
from colla.node.api.volumes import (
    READ_ERRORS,
    RESTORE_ERRORS,
    choose_clone_name,
    commit_at_end,
    restore_from,
    wait_for_primary,
)
from colla.node.backups.backup_tree import BackupManifest
from colla.node.objects import ObjectStore
from colla.node.objects.service import PLACE_TIMEOUT_S, no_capacity_error
from colla.node.volumes.retained_snapshots import PRUNE_BYTES_MIN
from colla.node.volumes.snapshots import retention
from colla.node.volumes.snapshots.holders import (
    RestorePointQuery,
    RestorePointRequest,
    RestorePointSummary,
    may_keep,
    measure_usage,
)
from colla.node.volumes.store import ServiceDefinition
from colla.platforms.clock import boot_s
from colla.tasks import run_all

WARNING_S: Final = 3600.0
"""How long the status reports that a write has failed because of protected restore points."""
PROGRAM_DIRECTORY: Final = "program"
"""Where the export of a service without a volume has its files."""
KEY_WRITERS: Final = 8
"""How many keys of a key-value store are restored at a time."""
LISTED_KEYS_MAX: Final = 10

routes = RouteTable()


def _find_own_service(call: ApiContext, service_id: ServiceId, has_volume: bool) -> Service | None:
    """Return the service if it is still of this kind, is not in the trash, and belongs to this member."""
    service = call.core.catalog.service(service_id)
    if service is None or (service.specification.volume is not None) != has_volume or service.trashed_ms:
        return None
    return service if service.owner == call.core.membership.owner_of(call.core.identity.node) else None


@routes.get("restore-points", dashboard="write")
async def _list_restore_points(call: ApiCall[RestorePointsQuery]) -> RestorePointsResponse:
    """List the caller's restore points on all online nodes, and all restore points on this node."""
    core = call.core
    existing = core.catalog.by_name(call.body.service)
    query = RestorePointQuery(call.body.service, existing.id if existing else ServiceId(b""))
    found = await call.node.restore_points.search(query)
    holders: dict[tuple[ServiceId, bytes], set[MemberId | None]] = {}
    for node, summaries in found.items():
        for summary in summaries:
            holders.setdefault((summary.service, summary.digest), set()).add(core.membership.owner_of(node))
    points = [
        _describe_point(call, node, summary, len(holders[summary.service, summary.digest]))
        for node, summaries in found.items()
        for summary in summaries
    ]
    points.sort(key=lambda point: point.at_s, reverse=True)
    silent_nodes = tuple(
        node.name for node in core.membership.nodes() if node.id not in found and may_keep(core, node.id)
    )
    return RestorePointsResponse(tuple(points), silent_nodes)


def _describe_point(
    call: ApiContext, node: NodeId, summary: RestorePointSummary, holder_count: int
) -> RestorePointInfo:
    core = call.core
    me = core.identity.node
    is_own = core.membership.owner_of(node) == core.membership.owner_of(me)
    return RestorePointInfo(
        id=summary.id,
        service=summary.name,
        service_id=summary.service.hex(),
        owner=core.member_name(summary.owner),
        node=core.node_name(node),
        reason=summary.reason,
        at_s=summary.at_s,
        written_at_s=summary.written_at_s,
        protected_until_s=time.time() + summary.protected_for_s if summary.protected_for_s else 0.0,
        version=summary.version,
        size_bytes=summary.size_bytes,
        digest=summary.digest.hex(),
        is_confirmed=is_own or holder_count > 1,
        is_own=is_own,
        is_local=node == me,
        can_restore=call.node.restore_points.is_owner(me, summary.service, summary.owner),
        restores_in_place=_find_own_service(call, summary.service, summary.has_volume) is not None,
        has_volume=summary.has_volume,
        key_count=summary.key_count,
    )


def _resolve_point(
    call: ApiCall[RestorePointRestoreRequest] | ApiCall[RestorePointExportRequest],
) -> tuple[NodeId, RestorePointRequest]:
    me = call.core.identity.node
    # A node that was removed from the group is no longer among its nodes.
    node = me if call.body.node == call.core.node_name(me) else call.resolve_node(call.body.node)
    return node, RestorePointRequest(parse_service_id(call.body.service_id), call.path["id"])


def parse_service_id(text: str) -> ServiceId:
    """Return the ID that `text` gives in hexadecimal, or raise `bad_request`."""
    try:
        return ServiceId(bytes.fromhex(text))
    except ValueError:
        hint = "Run `colla snapshot ls --json` to see the IDs."
        raise CollaError("bad_request", "The ID of the service is not hexadecimal.", hint) from None


@routes.post(
    "restore-points/{id}/restore",
    *("not_owner", "name_taken", "bad_name", "too_large", "fetch_failed", "object_lost"),
    *RESTORE_ERRORS,
    dashboard="write",
)
async def _restore(call: ApiCall[RestorePointRestoreRequest]) -> VolumeRestoreResponse:
    """Bring back a service's data, program and secrets, in place or as a new service."""
    node, request = _resolve_point(call)
    restore_points = call.node.restore_points
    definition, secrets = await restore_points.load_definition(node, request)
    specification = definition.specification
    if not restore_points.may_restore(call.core.identity.node, request.service, definition.owner):
        owner = call.core.member_name(definition.owner)
        hint = f"To save its data, run `colla volume export {specification.name}@{request.id}`."
        raise CollaError("not_owner", f"Only {owner} can restore this restore point.", hint)
    with call.node.objects.pinned(specification.object):
        try:
            await call.node.files.ensure_local(specification.object, node)
        except CollaError as error:
            if error.code != "object_lost":
                raise
            hint = (
                "Choose a protected restore point. To add the data of this one, save them with "
                f"`colla volume export {specification.name}@{request.id}`, and restore that archive."
            )
            raise CollaError(error.code, f"No online node has the program of {request.id}.", hint) from None
        await call.node.core_client.submit(
            PlaceObject(specification.object, specification.object_bytes), PLACE_TIMEOUT_S
        )
        service = _find_own_service(call, request.service, specification.volume is not None)
        if service is None or call.body.as_copy or call.body.name:
            return await _restore_as_new_service(call, node, request, definition, secrets)
        return await _restore_in_place(call, service, node, request, definition, secrets)


def _with_replicated_paths(
    specification: SignedSpecification, definition: ServiceDefinition
) -> SignedSpecification:
    """Return `specification` with a volume that replicates and holds all that it did in `definition`."""
    volume = specification.volume
    earlier = definition.specification.volume
    if volume is None or earlier is None:
        return specification
    volume = replace(
        volume,
        paths=earlier.paths,
        exclude=earlier.exclude,
        background=earlier.background,
        imports=earlier.imports,
        max_size_bytes=max(volume.max_size_bytes, earlier.max_size_bytes),
    )
    return replace(specification, volume=volume)


async def _restore_in_place(
    call: ApiCall[RestorePointRestoreRequest],
    service: Service,
    node: NodeId,
    request: RestorePointRequest,
    definition: ServiceDefinition,
    secrets: dict[str, str],
) -> VolumeRestoreResponse:
    """Restore the program, secrets and data. Who may run and reach the service stays as it is now."""
    name = call.core.display_name(service)
    try:
        if service.specification.volume is not None:
            await wait_for_primary(call, service)
    except CollaError as error:
        hint = f"To run that state as a second service, run `colla restore {name}@{request.id} --clone`."
        raise CollaError(error.code, error.message, hint) from None
    service = call.core.catalog.service(service.id) or service  # It may have been restricted meanwhile.
    changed = [secret.name for secret in definition.secrets if secret not in service.secrets]
    current = call.core.keyring.reveal_variables(service.id, service.specification)
    specification = keep_opened_ports(with_program(current, definition.specification), current)
    specification = _with_replicated_paths(specification, definition)
    settings = replace(ServiceSettings.from_service(service), specification=specification)
    values = {secret: secrets[secret] for secret in changed if secret in secrets}
    if specification.volume is None:
        texts = tuple((secret, SecretText(value)) for secret, value in values.items())
        settings = replace(settings, replicas=definition.replicas)
        await call.submit(UpdateService(service.id, settings, secrets=texts, release="skip"))
        outcome = VolumeRestoreResponse(name, "", tuple(values), ())
    else:
        if specification != current:
            # The program goes first, because the current one may be what has destroyed the data.
            await call.submit(UpdateService(service.id, settings, release="skip"))
            service = call.core.catalog.service(service.id) or service
        outcome = await restore_from(call, service, call.node.restore_points.read(node, request), values)
    findings = [*outcome.findings, *_warn_about_kept_settings(name, service, definition)]
    key_count, key_findings = await _restore_key_values(call, service.id, name, node, request, definition)
    findings += key_findings
    if missing := [secret for secret in changed if secret not in secrets]:
        text = f"These secrets could not be decrypted, so they were not restored: {', '.join(missing)}."
        hint = "Try the restore point of another node."
        findings.append(warn_about_service(name, "secrets_missing", text, hint=hint))
    findings += warn_about_site_files(name, specification)
    earlier = [secret.name for secret in definition.secrets]
    if added := [secret.name for secret in service.secrets if secret.name not in earlier]:
        text = f"These secrets were added after the restore point, and are still set: {', '.join(added)}."
        hint = f"Remove one that you do not know with `colla secret rm {name} NAME`."
        findings.append(warn_about_service(name, "secrets_added", text, hint=hint))
    return replace(outcome, findings=tuple(findings), key_count=key_count)


async def _restore_key_values(
    call: ApiCall[RestorePointRestoreRequest],
    service: ServiceId,
    name: str,
    node: NodeId,
    request: RestorePointRequest,
    definition: ServiceDefinition,
) -> tuple[int, list[Finding]]:
    """Write a restore point's keys to `service`. Return how many it got, and what still differs."""
    state = definition.key_values
    directory = f"{SERVICES_DIRECTORY}{service.hex()}/"
    keys = await call.node.restore_points.collect_keys(node, request, definition) if state.entries else {}
    remaining = iter(state.entries)
    errors: dict[str, CollaError] = {}

    async def write_remaining() -> None:
        for entry in remaining:
            try:
                binding = replace(entry, path=normalize_path(directory + entry.path))
                await _restore_value(call, service, node, binding, keys)
            except CollaError as error:
                errors[entry.path] = error

    await run_all(*(write_remaining() for _ in range(KEY_WRITERS)))
    findings = []
    if failed := sorted(errors):
        text = f"These keys were not restored: {_format_keys(failed)}. {errors[failed[0]].message}"
        hint = "Try again, or try a protected restore point or that of another node."
        findings.append(warn_about_service(name, "keys_missing", text, hint=hint))
    if state.omitted_count:
        text = (
            f"The restore point had no room for {state.omitted_count} of the keys, which were not restored."
        )
        findings.append(warn_about_service(name, "keys_omitted", text))
    current = {binding.path.removeprefix(directory) for binding in call.core.names.list_key_values(service)}
    if added := sorted(current - {entry.path for entry in state.entries}):
        text = f"These keys are not in the restore point, and are still set: {_format_keys(added)}."
        findings.append(warn_about_service(name, "keys_added", text))
    return len(state.entries) - len(errors), findings


async def _restore_value(
    call: ApiCall[RestorePointRestoreRequest],
    service: ServiceId,
    node: NodeId,
    binding: ObjectNameBody,
    service_keys: dict[bytes, bytes],
) -> None:
    if is_snapshot_path(binding.path):
        raise CollaError("bad_name", "The key is reserved for snapshots.", "Choose another restore point.")
    content_key = open_content_key(binding, service_keys)
    if content_key is None:
        raise CollaError(
            "not_recipient", "The value could not be decrypted.", "Choose another restore point."
        )
    with call.node.objects.pinned(binding.object):
        await call.node.files.ensure_local(binding.object, node)
        placed = await call.node.core_client.submit(
            PlaceObject(binding.object, binding.stored_bytes, service), PLACE_TIMEOUT_S
        )
        if not placed.copies:
            raise no_capacity_error(placed)
        await call.submit(NameObject(binding, replace=True, content_key=SecretText(content_key.hex())))


def _format_keys(keys: list[str]) -> str:
    listed = ", ".join(map(repr, keys[:LISTED_KEYS_MAX]))
    return listed if len(keys) <= LISTED_KEYS_MAX else f"{listed} and {len(keys) - LISTED_KEYS_MAX} more"


def _warn_about_kept_settings(name: str, service: Service, definition: ServiceDefinition) -> list[Finding]:
    """Return warnings about what an attacker may have changed, and a restore in place leaves as it is."""
    current = service.specification
    earlier = definition.specification
    settings = (AUDIENCE, *ACCESS_SETTINGS, "runs_on", "domains")
    changed = [setting for setting in settings if getattr(current, setting) != getattr(earlier, setting)]
    if service.delegates != definition.delegates:
        changed.append("delegates")
    if earlier.volume and earlier.volume.replicas != service.volume_replicas:
        changed.append("volume.replicas")
    findings = []
    if changed:
        text = f"These settings were changed after the restore point, and stay so: {', '.join(changed)}."
        hint = f"Check them with `colla inspect {name}`."
        findings.append(warn_about_service(name, "settings_kept", text, hint=hint))
    if not service.active:
        hint = f"Run `colla start {name}`."
        findings.append(warn_about_service(name, "still_stopped", f"{name} is still stopped.", hint=hint))
    return findings


async def _restore_as_new_service(
    call: ApiCall[RestorePointRestoreRequest],
    node: NodeId,
    request: RestorePointRequest,
    definition: ServiceDefinition,
    secrets: dict[str, str],
) -> VolumeRestoreResponse:
    catalog = call.core.catalog
    original = definition.specification
    if original.encrypted_variables:
        text = f"This node cannot decrypt the variables in {request.id}."
        raise CollaError("not_allowed", text, "Choose the restore point of another node.")
    name = call.body.name or original.name
    if not call.body.name and catalog.by_name(name) is not None:
        name = choose_clone_name(call.core, name)
    check_name("service", name)
    missing = tuple(secret.name for secret in definition.secrets if secret.name not in secrets)
    manifest = BackupManifest(request.service.hex(), original, definition.origins, secrets, missing)
    listing = await call.node.restore_points.search(RestorePointQuery(name, request.service))
    size_bytes = next((point.size_bytes for point in listing.get(node, ()) if point.id == request.id), 0)
    specification, findings = adapt_specification(call, manifest, name, size_bytes)
    if _find_own_service(call, request.service, original.volume is not None) is not None:
        # As in a clone, a job that deletes expired data would remove what the user is looking for.
        specification = replace(specification, jobs={})
    if taken := [domain for domain in specification.domains if catalog.by_domain(domain)]:
        domains = tuple(domain for domain in specification.domains if domain not in taken)
        specification = replace(specification, domains=domains)
        text = f"Other services now hold these domains, so it is restored without them: {', '.join(taken)}."
        findings.append(warn_about_service(name, "domain_taken", text))
    tree = call.node.restore_points.read(node, request)
    service = await create_restored_service(call, specification, manifest, tree, definition.replicas)
    key_count, key_findings = await _restore_key_values(call, service, name, node, request, definition)
    await call.submit(SetActive(service, True))
    return VolumeRestoreResponse(name, "", tuple(sorted(secrets)), (*findings, *key_findings), key_count)


@routes.post(
    "restore-points/{id}/export", "target_exists", "directory_missing", "disk_full", "canceled", *READ_ERRORS
)
async def _export(call: ApiCall[RestorePointExportRequest]) -> VolumeExportResponse:
    """Export a restore point to an unencrypted tar archive on this node. Only an owner gets the secrets."""
    from colla.node.volumes.snapshots.tar import write_archive

    target = parse_absolute_path(call.body.path)
    node, request = _resolve_point(call)
    definition, secrets = await call.node.restore_points.load_definition(node, request)
    tree, paths = await open_export(call.node, node, request, definition)
    files, size_bytes = await write_archive(target, commit_at_end(call, tree), secrets, paths)
    missing = tuple(secret.name for secret in definition.secrets if secret.name not in secrets)
    return VolumeExportResponse(str(target), files, size_bytes, tuple(secrets), missing)


async def open_export(
    node: NodeComponents, holder: NodeId, request: RestorePointRequest, definition: ServiceDefinition
) -> tuple[AsyncIterator[FileChange], tuple[str, ...]]:
    """Return the contents and the directories of an export: the volume, or without one the program."""
    specification = definition.specification
    if specification.volume is not None:
        return node.restore_points.read(holder, request), specification.volume.paths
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


async def _measure_usage(call: ApiContext) -> list[RestorePointUsageInfo]:
    found = []
    for local in await call.node.restore_points.list_local():
        volume_replica = local.volume_replica
        if points := local.points:
            found.append(
                RestorePointUsageInfo(
                    points[-1].definition.specification.name,
                    volume_replica.service.hex(),
                    await volume_replica.run(volume_replica.store.measure_old_bytes),
                    retention.is_removed(points),
                )
            )
    stored = call.core.holdings.contributed_objects()
    for history in call.node.restore_points.stateless.list_histories():
        name = history.points[-1].definition.specification.name
        size_bytes = measure_usage(call.core, history, stored).program_bytes
        is_removed = retention.is_removed(history.points)
        found.append(RestorePointUsageInfo(name, history.service.hex(), size_bytes, is_removed, False))
    return found


@routes.get("local-restore-points", dashboard="write")
async def _list_usage(call: ApiCall[None]) -> tuple[RestorePointUsageInfo, ...]:
    """List the space that the restore points of each service take on this node."""
    return tuple(await _measure_usage(call))


@routes.delete("local-restore-points/{id}", "not_found", dashboard="local")
async def _delete(call: ApiCall[None]) -> EmptyResponse:
    """Delete one of this node's restore points, even a protected one."""
    await call.node.restore_points.delete(call.path["id"])
    return EmptyResponse()


def list_purge_warnings(core: Core, now: Instant) -> list[Finding]:
    """Return a warning for each service of this node's member that someone else has recently purged."""
    member = core.membership.owner_of(core.identity.node)
    # A restored service has a new ID, and its owner is its creator.
    recreated = [service.name for service in core.catalog.services() if service.specification.owner == member]
    return [
        warn_about_service(
            loss.name,
            "service_purged",
            f"{loss.purged_by} purged your service {loss.name}.",
            Fix("show_restore_points"),
            hint="The nodes that stored it keep its restore points for seven days.",
        )
        for _, loss in core.ownership.list_purges(now)
        if member in loss.owners and loss.name not in recreated
    ]


def list_takeover_warnings(core: Core, now: Instant) -> list[Finding]:
    """Return a warning for each service that someone else has recently taken from this node's member."""
    member = core.membership.owner_of(core.identity.node)
    if member is None:
        return []
    return [
        warn_about_service(
            service.name,
            "service_taken",
            f"Someone else transferred your service {service.name}, which now belongs to "
            f"{core.member_name(service.owner)}.",
            Fix("show_restore_points"),
            hint="`colla events` shows who. Your restore points stay for seven days.",
        )
        for service in core.ownership.list_takeovers(member, now)
    ]


async def list_restore_point_warnings(call: ApiContext) -> list[Finding]:
    """Return a warning if a write on this node has recently failed because of protected restore points."""
    refused_s = call.node.volumes.refused_for_protection_s
    if refused_s is None or boot_s() - refused_s > WARNING_S:
        return []
    largest = max(await _measure_usage(call), key=lambda usage: usage.size_bytes, default=None)
    if largest is None or largest.size_bytes < PRUNE_BYTES_MIN:
        return []
    text = (
        "A write to a volume has failed on this node, because its space is used up and protected restore "
        f"points do not give way. Those of {largest.service} take the most."
    )
    hint = (
        "Run `colla node contribute --disk +SIZE`. If the owner confirms that nothing needs to be undone, "
        f"you can instead run `colla snapshot rm {largest.service} --restore-points`."
    )
    return [
        Finding("warning", "restore_points_full", text, hint, (Fix("show_restore_points", largest.service),))
    ]
