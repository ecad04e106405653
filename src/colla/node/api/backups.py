"""API routes for backups: schedules, runs, restore, and those of other members (decision 0073)."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any, NoReturn, get_args

from msgspec.structs import replace

from colla.api.backups import (
    BackupEnableRequest,
    BackupEnableResponse,
    BackupHistory,
    BackupHistoryState,
    BackupInfo,
    BackupListRequest,
    BackupRepository,
    BackupRestoreRequest,
    BackupRestoreResponse,
    BackupRunResponse,
    BackupScheduleInfo,
    BackupScheduleQuery,
    BackupSearchRequest,
    BackupSearchResponse,
    HostedRepositoryChange,
    HostedRepositoryInfo,
)
from colla.api.protocol import EmptyResponse
from colla.core.contract.roles import Permission
from colla.core.services.requests import (
    CreateService,
    ModifyService,
    RemoveService,
    ServiceWritten,
    SetActive,
    SetSecrets,
)
from colla.core.volumes.requests import DescribeVolume
from colla.model import finding_kinds as kinds
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.finding_kinds import FindingCode
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import MemberId, NodeId, ServiceId, check_name
from colla.model.own_login import find_own_login_obstacle, warn_about_setup
from colla.model.service import (
    ALL_MEMBERS,
    MINE,
    UNKNOWN_MEMBER,
    AllowedNodes,
    Author,
    SecretText,
    Service,
    SignedSpecification,
)
from colla.model.service_ports import make_ports_private
from colla.model.service_settings import FILES, has_chosen_nodes, intersect_callers
from colla.model.volume import VolumeStatus
from colla.node.api.audience import MEMBER_PREFIX, NODE_PREFIX, list_audience_nodes
from colla.node.api.deployed_files import create_with_files
from colla.node.api.key_values import write_key_values
from colla.node.api.other_backups import list_other_schedules
from colla.node.api.routes import WRITE_ERRORS, ApiCall, ApiContext, RouteTable
from colla.node.api.unfinished_restores import discard_unfinished, find_unfinished
from colla.node.api.unrunnable import describe_unrunnable, is_unrunnable, warn_about_unrunnable
from colla.node.backups.backup_tree import (
    MANIFEST,
    BackupManifest,
    check_restored_key_values,
    decode_manifest,
    find_restored_program,
    measure_restored_volume,
    open_restored_key_values,
    read_restored_volume,
)
from colla.node.backups.host_client import HOSTED_ADDRESS, make_hosted_address
from colla.node.backups.restic import ResticRepository
from colla.node.backups.schedule import BackupTarget
from colla.node.objects.service import PutOptions
from colla.node.runner import now
from colla.node.snapshots.rpc import SnapshotRequest
from colla.node.transfer.tree_stream import TreeStream
from colla.tasks import run_all
from colla.volumes.storage.lost_files import quote_names

ID_CHARS_MIN = 8
DEFAULT_INTERVAL_S = 86400.0

routes = RouteTable()
_RESTIC_ERRORS = (
    "restic_missing",
    "no_repository",
    "repository_lost",
    "repository_locked",
    "wrong_key",
    "no_capacity",
    "backup_failed",
    "bad_option",
    "not_found",
)


async def _make_target(
    call: ApiContext, repository: BackupRepository, *, create: bool = False
) -> BackupTarget:
    """Resolve the address of a member or a node. With `create`, it need not have a repository yet."""
    address = repository.address
    core = call.core
    if address.startswith((MEMBER_PREFIX, NODE_PREFIX)):
        name = address.partition(":")[2]
        node = call.resolve_node(name) if address.startswith(NODE_PREFIX) else None
        member = (node and core.membership.owner_of(node)) or call.resolve_member(name)
        if create and member == core.context.require_member():
            text = "Your own nodes have the backup key, so they cannot protect the backups from each other."
            raise CollaError("bad_option", text, "Choose another member, a directory, SFTP or S3.")
        address = make_hosted_address(node or await call.node.backups.find_host(member, create=create))
    return BackupTarget(address, repository.backup_key, repository.credentials)


async def list_missing_backup_warnings(call: ApiContext) -> list[Finding]:
    """Return a warning for each of the member's volumes that is at one site and has no backup at another."""
    own = call.node.backups.list_own_services()
    services = [service for service in own if service.specification.volume and not service.trashed_ms]
    checked = await run_all(*(_check_backup_site(call, service) for service in services))
    return [warning for warnings in checked for warning in warnings]


def list_possible_hosts(call: ApiContext) -> list[str]:
    """Return the names of the other members who have an online node that contributes storage, most first."""
    core = call.core
    offered_bytes: Counter[MemberId | None] = Counter()
    for entry in filter(None, map(core.presence.entry, core.context.online_peers())):
        if (offer := entry.announcement.contribution).has_agent(AgentKind.REPOSITORY):
            offered_bytes[core.membership.owner_of(entry.node)] += offer.disk_bytes
    me = core.context.require_member()
    return [
        member.name
        for member in sorted(core.membership.members(), key=lambda member: -offered_bytes[member.id])
        if member.id != me and offered_bytes[member.id] and member.has_permission(Permission.OFFER)
    ]


async def _check_backup_site(call: ApiContext, service: Service) -> list[Finding]:
    """Return a warning if one site holds all copies of the volume and any backups, unless they are disabled.

    A node whose site this node has never learned does not count as another site. The volume of a former
    member gets a warning wherever its copies are, because that member's backups did not pass on.
    """
    core = call.core
    backup_node = call.node.backups.find_nearest_node(service.id)
    has_plan = call.node.backups.has_plan(service.id) or core.findings.problems.find_backup_deadline(
        service, now()
    )
    if backup_node is None and (has_plan or core.findings.problems.find_stopped_backups(service, now())):
        return []
    if call.node.backups.awaits_default(service):
        return []
    if backup_node is None and service.former_owner and core.membership.former_member(service.former_owner):
        name = core.display_name(service)
        text = (
            f"You have taken {name} over from {core.member_name(service.former_owner)}, and it has no backup."
        )
        return [warn_about_service(name, kinds.BACKUP_NEEDED, text, Fix("back_up_all", value="REPOSITORY"))]
    status: VolumeStatus = await call.submit(DescribeVolume(service.id))
    holders = [replica.node for replica in status.replicas if replica.role in ("voter", "non_voter")]
    site_of = core.context.last_known_site_of
    sites = set(map(site_of, [*holders, backup_node] if backup_node else holders)) - {""}
    if not holders or len(sites) > 1:
        return []
    name = core.display_name(service)
    if backup_node is None:
        friends = list_possible_hosts(call)
        friend = friends[0] if len(friends) == 1 else "NAME"
        text = f"All copies of the volume of {name} are at one site, and it has no backup."
        fix = Fix("back_up_all", value=f"member:{friend}" if friends else "DIRECTORY")
        return [warn_about_service(name, kinds.NO_BACKUP, text, fix)]
    where = "go to that site too" if site_of(backup_node) else "may go to that site too"
    text = f"All copies of the volume of {name} are at one site, and its backups {where}."
    if len(core.membership.members()) > 1:
        advice = "Choose a member at another site, or a server on the Internet."
        place = "member:NAME"
    else:
        advice = "Choose a server on the Internet, or invite a friend who lives elsewhere."
        place = "sftp:USER@HOST:/PATH"
    hint = f"A fire or a theft could take both. {advice}"
    fix = Fix("back_up_all" if call.node.backups.follows_default(service) else "start_backups", value=place)
    warning = warn_about_service(name, kinds.BACKUP_AT_SAME_SITE, text, fix, hint=hint)
    if core.membership.owner_of(backup_node) == service.owner:
        return [warning]  # The owner's nodes take turns to write to a disk, so none is the destination.
    return [replace(warning, node=core.node_name(backup_node))]


@routes.get("backup-schedules", dashboard="write")
async def _list_schedules(call: ApiCall[BackupScheduleQuery]) -> tuple[BackupScheduleInfo, ...]:
    """List the caller's backup schedules, and on request those of other members."""
    others = list_other_schedules(call.core) if call.body.others else []
    return (*call.node.backups.list_schedules(), *others)


@routes.post(
    "services/{name}/backup-schedule",
    "not_owner",
    "not_allowed",
    "no_volume",
    "recovery_file_untrusted",
    *_RESTIC_ERRORS,
    *WRITE_ERRORS,
    dashboard="write",
)
async def _enable_backups(call: ApiCall[BackupEnableRequest]) -> BackupEnableResponse:
    """Schedule backups of a service to a restic repository, which is created if it does not exist."""
    service = call.resolve_service()
    backups = call.node.backups
    backups.require_permission(service)
    target = await _make_target(call, call.body.repository, create=True)
    body = call.body
    plan = await backups.enable(
        service, target, body.interval_s, body.restored_from, trusts_file=body.trusts_recovery_file
    )
    has_file = await open_to_recovery_files(call, target.repository)
    info = backups.describe_schedule(service)
    if service.owner != call.core.context.require_member():
        return BackupEnableResponse(info, plan.target.backup_key, has_file)  # The advice is for the owner.
    info = replace(info, findings=(*info.findings, *await _check_backup_site(call, service)))
    if found := HOSTED_ADDRESS.fullmatch(target.repository):
        host = NodeId(bytes.fromhex(found[1]))
        if service.allows_node(host, call.core.membership.owner_of(host)):
            text = (
                f"{call.core.node_name(host)} cannot read the backups, but it is allowed to run "
                f"{info.service}, so it may have the volume and the secrets unencrypted."
            )
            hint = f"To keep them on your own nodes, run `colla service runs-on {info.service} mine`."
            warning = warn_about_service(info.service, kinds.BACKUP_HOST_ALLOWED, text, hint=hint)
            info = replace(info, findings=(*info.findings, warning))
    return BackupEnableResponse(info, plan.target.backup_key, has_file)


@routes.get("default-backup-schedule", dashboard="write")
async def _get_default_schedule(call: ApiCall[None]) -> BackupScheduleInfo:
    """Get the schedule that the caller's new services get. Its interval is 0 if they get none."""
    backups = call.node.backups
    if (plan := backups.get_default_plan()) is None:
        return BackupScheduleInfo("", "")
    address = backups.format_address(plan.target.repository)
    return BackupScheduleInfo("", address, plan.interval_s, is_lost=bool(backups.find_former_host(plan)))


@routes.post(
    "default-backup-schedule", "recovery_file_untrusted", *_RESTIC_ERRORS, *WRITE_ERRORS, dashboard="write"
)
async def _enable_all_backups(call: ApiCall[BackupEnableRequest]) -> BackupEnableResponse:
    """Schedule backups of all the caller's services that have a volume or keys, including later ones."""
    backups = call.node.backups
    target = await _make_target(call, call.body.repository, create=True)
    plan = await backups.enable_all(target, call.body.interval_s, trusts_file=call.body.trusts_recovery_file)
    has_file = await open_to_recovery_files(call, target.repository)
    left_out = sorted(
        call.core.display_name(service)
        for service in backups.list_own_services()
        if not (service.trashed_ms or backups.follows_default(service))
    )
    info = BackupScheduleInfo("", backups.format_address(target.repository), plan.interval_s)
    return BackupEnableResponse(info, plan.target.backup_key, has_file, tuple(left_out))


@routes.delete("default-backup-schedule", "no_backup", *WRITE_ERRORS, dashboard="write")
async def _disable_all_backups(call: ApiCall[None]) -> tuple[BackupScheduleInfo, ...]:
    """Stop the backups of later services and of those that use the same repository, and list the latter."""
    return tuple(map(call.node.backups.describe_schedule, await call.node.backups.disable_all()))


async def open_to_recovery_files(call: ApiContext, repository: str) -> bool:
    """Give the member's recovery files a new plan. Return whether one of them now opens `repository`."""
    recovery = call.node.recovery
    if not recovery.list_valid_files():
        return False
    await recovery.exchange_escrows()
    await recovery.update_repository(repository)
    return repository not in recovery.repository_errors


@routes.delete("services/{name}/backup-schedule", "not_found", "no_backup", *WRITE_ERRORS, dashboard="write")
async def _disable_backups(call: ApiCall[None]) -> BackupScheduleInfo:
    """Stop the backups of a service. The repository is not changed."""
    await call.node.backups.disable(service := call.resolve_service())
    return call.node.backups.describe_schedule(service)


@routes.post(
    "services/{name}/backups",
    "not_owner",
    "not_allowed",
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
    call: ApiCall[Any], query: BackupListRequest, findings: list[Finding] | None = None
) -> tuple[ResticRepository, dict[BackupInfo, str]]:
    """Return the repository and the selected backups, newest first, each with the ID of its snapshot."""
    backups = call.node.backups
    if query.repository is not None:
        repository = await backups.unlock_repository(await _make_target(call, query.repository))
        found = await repository.list_snapshots(findings)
        return repository, {
            snapshot.backup: snapshot.id
            for snapshot in found
            if query.service in ("", snapshot.backup.service)
        }
    current = call.core.catalog.by_name(query.service)
    purged = backups.find_purged_plan(query.service)
    # Whoever has purged a service can create another with its name, which must not hide the backups.
    if purged is not None and not (current and backups.has_plan(current.id)):
        service_id, plan = purged
        name = query.service
    else:
        service = call.require_service(query.service)
        service_id = service.id
        plan = await backups.load_plan(service)
        name = service.name
    repository = await backups.unlock_repository(plan.target)
    lineage = backups.list_lineage(service_id.hex())
    selected = {}
    for snapshot in await repository.list_snapshots(findings):
        backup = snapshot.backup
        if backup.service_id in lineage:
            selected[backups.add_verification(service_id, backup)] = snapshot.id
        elif backup.service == name:
            selected[replace(backup, is_of_other_service=True)] = snapshot.id
    return repository, selected


@routes.post("backups/list", "no_backup", *_RESTIC_ERRORS, dashboard="write")
async def _list_backups(call: ApiCall[BackupListRequest]) -> tuple[BackupInfo, ...]:
    """List the backups in a repository, newest first by sequence number."""
    return tuple((await _find_backups(call, call.body))[1])


@routes.post("backups/search", *_RESTIC_ERRORS, dashboard="write")
async def _search_backups(call: ApiCall[BackupSearchRequest]) -> BackupSearchResponse:
    """List the backups of each service, including the services that no longer exist."""
    backups = call.node.backups
    findings: list[Finding] = []
    if (chosen := call.body.repository) is not None:
        histories = await _list_histories(call, await _make_target(call, chosen), findings)
        return BackupSearchResponse(_sort_histories(call, histories), tuple(findings))
    histories = []
    for address in backups.store.list_repositories():
        try:
            histories += await _list_histories(call, BackupTarget(address, ""), findings)
        except CollaError as error:
            text = f"The backups in {backups.format_address(address)} cannot be listed. {error.message}"
            findings.append(Finding("warning", FindingCode(error.code), text, error.hint))
    return BackupSearchResponse(_sort_histories(call, histories), tuple(findings))


def _sort_histories(call: ApiContext, histories: list[BackupHistory]) -> tuple[BackupHistory, ...]:
    """Put those first that are most likely needed. One that began during a recovery is not what was lost."""
    recovery_s = call.node.recovery.started_s

    def order(history: BackupHistory) -> tuple[int, str, bool, float]:
        rank = get_args(BackupHistoryState).index(history.state)
        is_after_loss = 0 < recovery_s < history.backups[-1].at_s
        return rank, history.service, is_after_loss, -history.backups[0].at_s

    return tuple(sorted(histories, key=order))


async def _list_histories(
    call: ApiContext, target: BackupTarget, findings: list[Finding]
) -> list[BackupHistory]:
    backups = call.node.backups
    grouped: dict[tuple[str, int], list[BackupInfo]] = {}
    for snapshot in await (await backups.unlock_repository(target)).list_snapshots(findings):
        grouped.setdefault((snapshot.backup.service_id, snapshot.backup.epoch), []).append(snapshot.backup)
    address = backups.format_address(target.repository)
    return [
        BackupHistory(
            found[0].service,
            address,
            _find_state(call, found[0]),
            tuple(found),
            _choose(_list_complete(found) or found).id,
        )
        for found in grouped.values()
    ]


def _find_state(call: ApiContext, backup: BackupInfo) -> BackupHistoryState:
    services = {service.id.hex(): service for service in call.core.catalog.services()}
    service = services.get(backup.service_id)
    if service and not service.trashed_ms:
        return "failed_over" if backup.epoch < service.origin.epoch else "exists"
    if any(plan.restored_from == backup.service_id for plan in call.node.backups.store.plans.values()):
        return "restored"
    return "trashed" if service else "lost"


def _choose(backups: list[BackupInfo], recovery_s: float = 0.0) -> BackupInfo:
    """Return the newest intact one of `backups`, which are sorted newest first.

    Args:
        recovery_s: When the current recovery began, or 0. A history that began later may be that of an empty
            app, and is passed over.
    """
    # A damaged backup is tried if there is no other, because its data may be back. restic fails otherwise.
    intact = [backup for backup in backups if not backup.is_damaged] or backups
    earlier = {(backup.service_id, backup.epoch) for backup in intact if backup.at_s < recovery_s}
    return next((backup for backup in intact if (backup.service_id, backup.epoch) in earlier), intact[0])


def _list_complete(backups: list[BackupInfo]) -> list[BackupInfo]:
    return [backup for backup in backups if not (backup.lost_files or backup.is_damaged)]


def _describe_lost_files(backup: BackupInfo) -> str:
    names = quote_names(backup.lost_files)
    return f"Backup {backup.id[:8]} lacks the files that a disk had damaged, including {names}."


def _refuse_incomplete(backup: BackupInfo, complete: list[BackupInfo]) -> NoReturn:
    """Leave the choice between gaps and age to the owner. A database begins anew if a file is missing."""
    hint = f"To start the app without them, add `--id {backup.id[:8]}`."
    if complete:
        hint += f" For the newest complete backup, add `--id {complete[0].id[:8]}`."
    raise CollaError("bad_backup", _describe_lost_files(backup), hint)


def _require_one_service(call: ApiContext, query: BackupListRequest, found: list[BackupInfo]) -> None:
    """Raise `bad_option` if `query` could mean several services. `found` has its backups, newest first.

    Any service can have had a name, and its program would run as the caller's own.
    """
    if not found:
        return
    backups = call.node.backups
    lineage = backups.list_lineage(found[0].service_id)
    if any(backup.is_of_other_service or backup.service_id not in lineage for backup in found):
        grouped: dict[str, list[BackupInfo]] = {}
        for backup in found:
            grouped.setdefault(backup.service_id, []).append(backup)
        choices = "; ".join(_describe_choice(call, own) for own in grouped.values())
        text = f"This could mean one of several services. The repository has: {choices}."
        hint = (
            "Select a backup with `--id`."
            if query.service
            else "Name the service, or select a backup with `--id`."
        )
        raise CollaError("bad_option", text, hint)
    if query.repository is None:
        plans = backups.store.plans
        own_places = {plan.target.repository for service, plan in plans.items() if service.hex() in lineage}
        places = {plan.target.repository for plan in plans.values() if plan.service_name == query.service}
        if own_places and not places <= own_places:
            addresses = ", ".join(sorted(map(backups.format_address, places | own_places)))
            text = f"You have backed up several services named {query.service}, to {addresses}."
            raise CollaError(
                "bad_option", text, "Select a repository with `--from`, or a backup with `--id`."
            )


def _describe_choice(call: ApiContext, backups: list[BackupInfo]) -> str:
    """Tell the service of these backups, which are sorted newest first, from others of its name."""
    offered = _choose(_list_complete(backups) or backups)
    services = call.core.catalog.services()
    service = next((known for known in services if known.id.hex() == offered.service_id), None)
    origin = "no longer exists"
    if service is not None:
        origin = f"created by {call.core.member_name(service.specification.owner)}"
    since = time.strftime("%Y-%m-%d %H:%M", time.localtime(backups[-1].at_s))
    return f"backup {offered.id[:8]} of {offered.service} ({origin}, with backups since {since})"


def _select_backup(
    backups: list[BackupInfo], prefix: str, recovery_s: float = 0.0
) -> tuple[BackupInfo, list[Finding]]:
    """Return the backup to restore, and a warning for each other backup that may have been expected."""
    found = [candidate for candidate in backups if candidate.id.startswith(prefix)]
    hint = "Run `colla backup ls` to list the backups."
    if not found:
        raise CollaError("not_found", "The repository has no such backup.", hint)
    if prefix and len(found) > 1:
        raise CollaError("bad_option", f"The IDs of several backups start with {prefix}.", hint)
    backup = _choose(found, recovery_s)
    warnings = []
    if backup.lost_files:
        if not prefix:
            _refuse_incomplete(backup, _list_complete(found))
        warnings.append(Finding("warning", kinds.BACKUP_INCOMPLETE.code, _describe_lost_files(backup)))
    if backup != found[0] and not found[0].is_damaged:
        text = f"The newest backup, {found[0].id[:8]}, is from after the loss, so an older one was restored."
        warnings.append(Finding("warning", kinds.BACKUP_AFTER_LOSS.code, text))
    elif backup != found[0]:
        text = f"The newest backup, {found[0].id[:8]}, is damaged, so an older one was restored."
        warnings.append(Finding("warning", kinds.BACKUP_DAMAGED.code, text))
    if later := [
        candidate
        for candidate in found
        if candidate.sequence < backup.sequence and candidate.at_s > backup.at_s
    ]:
        text = f"Backup {later[0].id[:8]} has a later date but is older, so a clock was wrong."
        warnings.append(Finding("warning", kinds.BACKUP_MISDATED.code, text))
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
            error.code, f"Backup {backup.id[:8]} was not restored. {error.message}", f"{error.hint} {hint}"
        ) from error


def _apply_later_restrictions(
    saved: SignedSpecification, original: Service
) -> tuple[SignedSpecification, list[Finding]]:
    """Return `saved` without the nodes and callers that `original` excludes, because it has the same data."""
    current = original.specification
    saved = replace(saved, used_by=intersect_callers(saved.used_by, current.used_by))
    if saved.runs_on.is_within(current.runs_on, original.owner):
        return saved, []
    runs_on = current.runs_on
    if not runs_on.is_within(saved.runs_on, original.owner):
        runs_on = AllowedNodes((original.owner.hex(),))
    text = "The nodes that may no longer run the original may not run this copy either."
    hint = f"Allow others with `colla service runs-on {saved.name} MEMBER`."
    warning = warn_about_service(saved.name, kinds.ALLOWED_NODES_CHANGED, text, hint=hint)
    return replace(saved, runs_on=runs_on), [warning]


def _drop_unknown_nodes(
    call: ApiContext, specification: SignedSpecification
) -> tuple[SignedSpecification, list[Finding]]:
    """Return `specification` with this member and only this group's nodes among its allowed ones."""
    core = call.core
    name = specification.name
    warnings = []
    if not (before := specification.runs_on).allows_any:
        members = {member.id.hex() for member in core.membership.members()} & set(before.members)
        nodes = {node.id.hex() for node in core.membership.nodes()} & set(before.nodes)
        # An empty list would allow every node.
        runs_on = AllowedNodes(
            tuple(sorted({*members, core.context.require_member().hex()})), tuple(sorted(nodes))
        )
        specification = replace(specification, runs_on=runs_on)
        if (len(members), len(nodes)) != (len(before.members), len(before.nodes)):
            text = "The members and nodes that were allowed to run it are not all in this group."
            hint = f"Your own nodes may run it. Allow others with `colla service runs-on {name} MEMBER`."
            warnings.append(warn_about_service(name, kinds.ALLOWED_NODES_CHANGED, text, hint=hint))
    return specification, warnings


def adapt_specification(
    call: ApiCall[Any], manifest: BackupManifest, name: str, size_bytes: int, *, succeeds: bool = False
) -> tuple[SignedSpecification, list[Finding]]:
    """Return the restored service's specification, and a warning for each setting that had to change.

    With `succeeds`, the service takes the place of the original, and is no copy beside it.
    """
    core = call.core
    specification = replace(manifest.specification, name=name)
    warnings: list[Finding] = []
    services = {service.id.hex() for service in core.catalog.services()}
    original = next((found for found in core.catalog.services() if found.id.hex() == manifest.service), None)
    plan = call.node.backups.store.plans.get(original.id) if original else None
    # An original that somebody has taken from the caller must not decide who gets the copy.
    is_trusted = original is not None and (
        original.owner == core.context.require_member() or (plan is not None and plan.is_for_others)
    )
    if original and is_trusted:
        specification, warnings = _apply_later_restrictions(specification, original)
    specification, unknown_nodes = _drop_unknown_nodes(call, specification)
    warnings += unknown_nodes
    known = {ALL_MEMBERS, MINE, *(member.id.hex() for member in core.membership.members())}
    if original and is_trusted and original.specification.audience != manifest.specification.audience:
        # The earlier audience may include someone whom the owner has excluded, and the current one a thief.
        specification = replace(specification, audience=(MINE,))
        text = "The audience of the original has changed since then, so only you may use this copy."
        hint = f"Let others in with `colla service set {name} --audience MEMBER`."
        warnings.append(warn_about_service(name, kinds.AUDIENCE_CHANGED, text, hint=hint))
    elif not known.issuperset(specification.audience):
        # An empty audience would admit all members.
        audience = tuple(entry for entry in specification.audience if entry in known) or (MINE,)
        specification = replace(specification, audience=audience)
        text = "Not all members of its audience are in this group."
        hint = f"Name them again with `colla service set {name} --audience MEMBER`."
        warnings.append(warn_about_service(name, kinds.AUDIENCE_CHANGED, text, hint=hint))
    if specification.runs_on.allows_any and not has_chosen_nodes(specification.runs_on, manifest.origins):
        followed = list_audience_nodes(core, specification.audience, core.context.require_member())
        specification = replace(specification, runs_on=followed)
    if not services.issuperset(specification.used_by or ()):
        specification = replace(
            specification, used_by=tuple(sorted(services & set(specification.used_by or ())))
        )
        text = "Not all services in its `used_by` are in this group. Deploy it again to name them."
        warnings.append(warn_about_service(name, kinds.USED_BY_CHANGED, text))
    is_public = specification.public or specification.public_ports or specification.domains
    if original and not succeeds and (is_public or specification.uses):
        # As with a clone, a copy must not resend old mail or take the original's domain.
        specification = replace(make_ports_private(specification), public=False, domains=(), uses=())
        text = "The original still exists, so this copy is private and has no outbound access."
        warnings.append(warn_about_service(name, kinds.COPY_IS_PRIVATE, text))
    if (volume := specification.volume) and volume.consistency_source == "default":
        specification = replace(specification, volume=replace(volume, consistency=None))
    if (volume := specification.volume) and 0 < volume.max_size_bytes < size_bytes:
        specification = replace(specification, volume=replace(volume, max_size_bytes=size_bytes))
        text = "The volume was over its size limit, so the limit is now the size of its data."
        warnings.append(warn_about_service(name, kinds.SIZE_LIMIT_RAISED, text))
    has_login = specification.own_login != "no" or (original and original.specification.own_login != "no")
    if has_login and not find_own_login_obstacle(specification):
        specification = replace(specification, own_login="setup")
        warnings.append(warn_about_setup(name))
        text = f"{name} has a new address in the home network, which you must enter in its clients."
        hint = f"Run `colla inspect {name}` to see it."
        warnings.append(warn_about_service(name, kinds.LAN_URL_CHANGED, text, hint=hint))
    if manifest.secrets_missing:
        fix = Fix("set_secrets", value=" ".join(manifest.secrets_missing))
        warnings.append(
            warn_about_service(name, kinds.SECRETS_MISSING, "The backup lacks some secrets.", fix)
        )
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
    """Create and start a service from a backup, with its program, settings, secrets, volume and keys."""
    unreadable: list[Finding] = []
    repository, backups = await _find_backups(call, call.body.source, unreadable)
    if not call.body.id:
        _require_one_service(call, call.body.source, list(backups))
    backup, notes = _select_backup(list(backups), call.body.id, call.node.recovery.started_s)
    with _explain_unreadable(backup):
        manifest = decode_manifest(await repository.read_file(backups[backup], MANIFEST))
    name = check_name("service", call.body.name or manifest.specification.name)
    taken = None if find_unfinished(call.core, name) else call.core.catalog.by_name(name)
    if taken and not (call.body.replace and taken.owner == call.core.context.require_member()):
        text = f"The group already has a service named {name}, possibly a removed one."
        hint = (
            "Choose another name for the restored service with `--name`. If that service has lost all its "
            f"data, remove it first with `colla rm {name} --purge`."
        )
        raise CollaError("name_taken", text, hint)
    original = next(
        (known for known in call.core.catalog.services() if known.id.hex() == manifest.service), None
    )
    succeeds = original is None or (call.body.replace and (original == taken or original.trashed_ms > 0))
    async with call.node.backups.make_restore_directory() as files:
        with _explain_unreadable(backup):
            await call.operation.wait_unless_canceled(repository.restore(backups[backup], files))
        entries, size_bytes = await asyncio.to_thread(measure_restored_volume, files)
        keys = await asyncio.to_thread(check_restored_key_values, files, manifest)
        specification, warnings = adapt_specification(call, manifest, name, size_bytes, succeeds=succeeds)
        program = (
            await call.node.files.put(PutOptions(find_restored_program(files), stays_local=True))
        ).stored
        specification = replace(specification, object=program.object)
        # A volume that was never written must stay so, because it then starts with the program's own files.
        tree = read_restored_volume(files, may_lack_files=bool(backup.lost_files)) if entries else None
        # Whatever exceeded the volume's limit must be holes in sparse files, which take no space.
        volume = manifest.specification.volume
        stored_bytes = min(size_bytes, volume.max_size_bytes) if volume else 0
        specification = replace(specification, authors=_list_restored_authors(call, specification))
        await discard_unfinished(call, name)
        async with _setting_aside(call, taken) as moved:
            service = await create_restored_service(
                call, specification, backup.id, manifest, tree, stored_bytes
            )
        if not keys.is_empty:
            with open_restored_key_values(files) as key_file:
                warnings += await write_key_values(call, service, name, key_file, keys)
    can_start = not is_unrunnable(call.core, specification)
    written: ServiceWritten = await call.submit(SetActive(service, can_start, ends_restore=True))
    if not can_start:
        cause = describe_unrunnable(f"backup {backup.id[:8]}", specification)
        warnings.append(warn_about_unrunnable(name, cause, manifest.origins))
    if specification.volume and not size_bytes:
        warnings.append(_warn_about_empty_backup(backup, list(backups)))
    response = BackupRestoreResponse(
        name,
        backup,
        written.copies,
        (*unreadable, *notes, *moved, *warnings),
        size_bytes=size_bytes,
        secrets=tuple(sorted(manifest.secrets)),
        key_count=keys.count,
    )
    # Whoever types a key may only be trying out a repository that is in use elsewhere.
    is_key_given = call.body.source.repository is not None and call.body.source.repository.backup_key
    if succeeds and not is_key_given and (specification.volume or keys.count):
        return await _continue_backups(call, service, repository.target, response)
    return response


def _warn_about_empty_backup(backup: BackupInfo, backups: list[BackupInfo]) -> Finding:
    """Return a warning that names the predecessor of `backup` among `backups`, which are newest first."""
    older = backups[backups.index(backup) + 1 :]
    earlier = next(
        (
            candidate
            for candidate in older
            if candidate.service_id == backup.service_id and not candidate.is_damaged
        ),
        None,
    )
    hint = f"The backup before it is {earlier.id[:8]}. Restore that under another name." if earlier else ""
    return Finding("warning", kinds.BACKUP_EMPTY.code, "The volume in this backup has no data.", hint)


@contextlib.asynccontextmanager
async def _setting_aside(call: ApiContext, service: Service | None) -> AsyncIterator[list[Finding]]:
    """Free the name and the domains of a service by removing it. A failure brings it back."""
    if service is None:
        yield []
        return
    service = call.core.catalog.service(service.id) or service  # It may have been restricted meanwhile.
    name = f"{service.name[:40].rstrip('-')}-replaced-{service.id.hex()[:4]}"
    await call.submit(ModifyService(service.id, replace(service.specification, name=name, domains=())))
    try:
        await call.submit(SetActive(service.id, False, now().wall_ms))
        text = f"The service that had this name was renamed to {name} and removed."
        yield [Finding("ok", kinds.SERVICE_REPLACED.code, text)]
    except CollaError:
        await call.submit(ModifyService(service.id, service.specification))
        await call.submit(SetActive(service.id, service.active, service.trashed_ms))
        raise


async def _continue_backups(
    call: ApiContext, service: ServiceId, target: BackupTarget, restored: BackupRestoreResponse
) -> BackupRestoreResponse:
    """Back up a restored service as its lost original was. Return `restored` with the outcome."""
    backups = call.node.backups
    origin = restored.backup.service_id
    before = next((plan for known, plan in backups.store.plans.items() if known.hex() == origin), None)
    interval_s = before.interval_s if before else DEFAULT_INTERVAL_S
    if not interval_s or (current := call.core.catalog.service(service)) is None:
        return restored
    if before and before.target.repository != target.repository:
        target = before.target  # The backup came from a copy of the repository, or from an earlier one.
    try:
        await backups.enable(current, replace(target, backup_key=""), interval_s, origin)
    except CollaError as error:
        if error.code == "recovery_file_untrusted":
            text = f"Its backups do not go on without your consent. {error}"
            warning = warn_about_service(restored.service, kinds.BACKUPS_STOPPED, text)
            address = backups.format_address(target.repository)
            return replace(restored, findings=(*restored.findings, warning), untrusted_repository=address)
        text = f"Its backups could not be continued. {error}"
        warning = warn_about_service(restored.service, kinds.BACKUPS_STOPPED, text, Fix("enable_backups"))
        return replace(restored, findings=(*restored.findings, warning))
    await open_to_recovery_files(call, target.repository)
    return replace(restored, repository=backups.format_address(target.repository))


def _list_restored_authors(call: ApiContext, specification: SignedSpecification) -> tuple[Author, ...]:
    """Return the authors of a backup's version, with this member in the place of an owner who is no member.

    Whoever has the backups of such an owner is that person, in a new group or after joining again. That
    is not so for snapshots, which other members' nodes keep.
    """
    core = call.core
    owner = specification.present_owner
    if owner == UNKNOWN_MEMBER or core.membership.member(owner) is not None:
        return specification.authors
    me = core.context.require_member()
    return tuple(
        replace(author, member=me) if author.member == owner else author for author in specification.authors
    )


async def create_restored_service(
    call: ApiCall[Any],
    specification: SignedSpecification,
    source: str,
    manifest: BackupManifest,
    tree: TreeStream | None,
    size_bytes: int,
    replicas: int = 1,
) -> ServiceId:
    """Create the service with its secrets and its volume. After a failure, remove it again.

    It cannot start until the caller ends its restore from `source` (see `Service.restore_source`).
    """
    origins = manifest.origins
    if origins.runs_on == FILES and manifest.specification.runs_on != specification.runs_on:
        origins = replace(origins, runs_on="")  # No file has chosen these, so the audience may narrow them.
    written, _ = await create_with_files(
        call, CreateService(specification, replicas, False, origins, restore_source=source)
    )
    service = Service(written.service, specification, False, 1)
    try:
        if values := tuple((name, SecretText(text)) for name, text in sorted(manifest.secrets.items())):
            await call.submit(SetSecrets(service.id, values, restored=specification.authors))
        if specification.volume is None:
            return service.id
        primary = (await call.node.backups.reader.wait_for_primary(service)).primary
        version = (call.core.catalog.service(service.id) or service).specification.version
        request = SnapshotRequest(service.id, "replace", version=version, size_bytes=size_bytes)
        if tree is not None:
            await call.node.snapshot_service.call(primary, request, tree)
    except CollaError:
        await call.submit(RemoveService(service.id))
        raise
    return service.id


@routes.get("hosted-repositories")
async def _list_hosted_repositories(call: ApiCall[None]) -> tuple[HostedRepositoryInfo, ...]:
    """List the backup repositories that this node stores for other members."""
    return tuple(await call.node.backup_host.list_repositories())


@routes.post("hosted-repositories/{name}", "not_found", "bad_option", "name_taken")
async def _change_hosted_repository(call: ApiCall[HostedRepositoryChange]) -> EmptyResponse:
    """Roll back, transfer or remove the repository of the member with this name or start of an ID."""
    host = call.node.backup_host
    name = call.path["name"]
    change = call.body
    owners = [
        member
        for member in host.store.used_bytes.copy()
        if name == call.core.member_name(member)
        or (len(name) >= ID_CHARS_MIN and member.hex().startswith(name))
    ]
    if change.transfer_to and not owners:
        # A former member's name gets a suffix once a present member takes it.
        requested_name = call.core.membership.requested_name
        former = filter(call.core.membership.former_member, host.store.used_bytes.copy())
        owners = [member for member in former if requested_name(member) == name]
    if len(owners) != 1:
        text = f"This node stores {len(owners) or 'no'} repositories of a member {name!r}."
        raise CollaError("not_found", text, "Choose an ID from `colla backup hosted`.")
    owner = owners[0]
    receiver = call.resolve_member(change.transfer_to) if change.transfer_to else None
    if change.rollback_s is not None:
        await host.call_store(host.store.roll_back, owner, int(change.rollback_s * 1e9), time.time_ns())
    if receiver:
        await host.call_store(host.store.transfer, owner, receiver)
    if change.remove:
        await host.call_store(host.store.remove, receiver or owner)
    return EmptyResponse()
