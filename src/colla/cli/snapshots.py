"""`colla snapshot`, `colla restore` and `colla rollback`: the ways back to a service's earlier state."""

from __future__ import annotations

import re
import time
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Annotated

import typer

from colla.api.services import ServiceInfo
from colla.api.volumes import TRASH_RETENTION_DAYS, RestorePointInfo, SnapshotInfo, VolumeStatusResponse
from colla.cli.command import WAIT_S, ServiceArgument, YesOption
from colla.cli.completion import complete_restorable_services
from colla.cli.context import CommandContext, poll_until
from colla.cli.output import format_count, format_list, format_size, format_time, parse_duration
from colla.cli.restore_points import (
    check_volume_state,
    choose_point,
    delete_local_points,
    describe_outcome,
    describe_point,
    find_point,
    is_point_id,
    measure_point,
    measure_points,
    print_restore_points,
    suggest_fuller_state,
)
from colla.cli.services import report_change
from colla.client.client import Client
from colla.model.errors import CollaError

SNAPSHOT_REASONS = {
    "manual": "manual",
    "hourly": "hourly",
    "update": "before an update",
    "restore": "before a restore",
    "import": "before a restore, with secrets",
}
TIME_PATTERN = re.compile(r"(?:(\d{4}-\d\d-\d\d|yesterday)[ T]?)?(?:(\d\d?):(\d\d)(?::(\d\d))?)?")
LATEST_TIME_S = 2.0**36
"""A Unix time after every restore point."""
StateArgument = Annotated[
    str,
    typer.Argument(
        metavar="SERVICE@WHEN",
        help="The service, and the state to use: a snapshot, a branch, a restore point, or a time such as "
        "14:05, yesterday, '2027-01-31 18:00' or 3h.",
        autocompletion=complete_restorable_services,
    ),
]


def parse_time(text: str, now_s: float) -> float:
    """Parse a local time (`14:05`, `yesterday`, `2027-01-31 18:00`) or an age (`3h`) into Unix time.

    A local time gives the end of the named day, minute or second, and a time of day means its most recent
    occurrence. An age is subtracted from `now_s`, the current Unix time.

    Raises:
        ValueError: If `text` is neither a time nor an age.
    """
    found = TIME_PATTERN.fullmatch(text)
    if found is None:
        if text.isdigit():
            raise ValueError("a number without a unit is not a time")
        return now_s - parse_duration(text.removesuffix(" ago"))
    day, hour, minute, second = found.groups()
    now = datetime.fromtimestamp(now_s)
    calendar_date = (
        date.fromisoformat(day) if day and day != "yesterday" else now.date() - timedelta(days=bool(day))
    )
    moment = datetime(
        calendar_date.year,
        calendar_date.month,
        calendar_date.day,
        int(hour or 23),
        int(minute or 59),
        int(second or 59),
        999_999,
    )
    is_in_future = not day and moment.replace(second=0, microsecond=0) > now
    return (moment - timedelta(days=is_in_future)).timestamp()


def resolve_state(report: VolumeStatusResponse, at: str) -> tuple[str, str]:
    """Find the saved state of a volume that the user means by `at`, and return its name and a description.

    A saved state is a snapshot or a branch (contents that a restore or a failover set aside).

    Args:
        report: The volume's status, which lists both.
        at: The name of a snapshot or branch, or a time, which selects the last snapshot up to that time.

    Raises:
        CollaError: `not_found` if nothing matches.
    """
    for branch in report.branches:
        if branch.name == at:
            return at, f"branch {at} ({format_time(branch.at_s)})"
    hint = _format_list_hint(report.service)
    snapshots = [snapshot for snapshot in report.snapshots if snapshot.name == at]
    if not snapshots:
        try:
            moment_s = parse_time(at, time.time())
        except ValueError:
            text = f"{at!r} is neither a snapshot or branch of {report.service} nor a time such as 14:05."
            raise CollaError("not_found", text, hint) from None
        snapshots = sorted(
            (snapshot for snapshot in report.snapshots if snapshot.at_s <= moment_s),
            key=lambda snapshot: -snapshot.at_s,
        )
    if not snapshots:
        text = f"{report.service} has no snapshots yet."
        if report.snapshots:
            text = (
                f"There is no snapshot at or before that time. The oldest snapshot of {report.service} is "
                f"from {format_time(min(snapshot.at_s for snapshot in report.snapshots))}."
            )
        raise CollaError("not_found", text, hint)
    return snapshots[0].name, f"snapshot {snapshots[0].name} ({format_time(snapshots[0].at_s)})"


async def _find_volume(client: Client, name: str) -> VolumeStatusResponse | None:
    """Return the status of a service's volume, or None if the service or its volume is gone."""
    try:
        return await client.get_volume(name)
    except CollaError as error:
        if error.code not in ("not_found", "no_volume"):
            raise
        return None


async def find_restore_point(
    context: CommandContext, client: Client, name: str, at: str
) -> RestorePointInfo | None:
    """Return the restore point that `name@at` means, or None if a snapshot or the volume is meant.

    Apart from its ID, a restore point is meant if the service is gone or the user can no longer change it.

    Raises:
        CollaError: `not_found` if a restore point is meant, but none matches.
    """
    is_current_meant = False
    if not is_point_id(at):
        try:
            service = await client.get_service(name)
            if service.specification.volume and service.can_modify:
                return None
            is_current_meant = service.can_modify and not at
        except CollaError as error:
            if error.code != "not_found":
                raise
    listing = await client.list_restore_points(name)
    if is_point_id(at):
        point = find_point(listing.points, at)
    elif not any(point.has_volume or not is_current_meant for point in listing.points):
        return None
    else:
        try:
            moment_s = parse_time(at, time.time()) if at else LATEST_TIME_S
        except ValueError:
            return None
        point = choose_point(listing.points, moment_s)
        if point and any(point.written_at_s + 1 < other.written_at_s <= moment_s for other in listing.points):
            context.out.warn(f"`colla snapshot ls {name}` lists later data, which no second node confirms.")
    if point is None:
        text = f"No online node has a restore point of {name} that matches {at}."
        raise CollaError("not_found", text, _format_list_hint(name))
    return point


def _format_list_hint(service: str) -> str:
    return f"Run `colla snapshot ls {service}` to list its snapshots and branches."


def _missing_state_error(name: str) -> CollaError:
    text = f"Specify a snapshot, a branch or a time, as in {name}@yesterday."
    return CollaError("bad_usage", text, _format_list_hint(name))


def _format_branch_notice(snapshot: SnapshotInfo | None) -> str:
    if snapshot is None or not snapshot.writes_since:
        return "The current contents of the volume are saved as a branch."
    return f"The later changes (about {format_count(snapshot.writes_since, 'write')}) are saved as a branch."


def _find_snapshot(report: VolumeStatusResponse, name: str) -> SnapshotInfo | None:
    return next((snapshot for snapshot in report.snapshots if snapshot.name == name), None)


def _measure_state(report: VolumeStatusResponse, name: str) -> tuple[float, int]:
    """Return the Unix time and the size in bytes of a snapshot or branch, or else of the current volume."""
    branch = next((branch for branch in report.branches if branch.name == name), None)
    state = branch or _find_snapshot(report, name)
    return (state.at_s, state.size_bytes) if state else (time.time(), report.size_bytes)


async def wait_until_serving(
    context: CommandContext, client: Client, before: ServiceInfo, *, require_new: bool = True
) -> None:
    """Wait until a service has a ready replica after an operation such as a restore or a rollback.

    This returns at once if the service is deactivated. After `WAIT_S` seconds, it prints a warning and
    returns.

    Args:
        before: The service's status from before the operation.
        require_new: Also wait until all replicas listed in `before` are gone.
    """
    old = {item.replica for item in before.locations} if require_new else set()

    def is_serving(service: ServiceInfo) -> bool:
        replicas = {item.replica for item in service.locations}
        return not service.active or bool(replicas and not replicas & old)

    # Replica failures are ignored here, because they may be what the restore has just repaired.
    if not is_serving(await poll_until(lambda: client.get_service(before.name), is_serving, WAIT_S, 0.2)):
        context.out.warn(
            f"{before.name} is not ready yet. Run `colla why {before.name}` or `colla logs {before.name}` "
            "for details."
        )


async def list_snapshots(
    context: CommandContext,
    name: Annotated[
        str,
        typer.Argument(
            metavar="SERVICE",
            help="The service, which may have been purged. Default: list all restore points.",
            autocompletion=complete_restorable_services,
        ),
    ] = "",
) -> None:
    """List the snapshots, branches and restore points of a service's volume, newest first.

    Snapshots are created every hour if the volume has changed, and before each update or restore. A branch
    holds the writes that a restore or a failover set aside. Each node also takes restore points, which nobody
    else can delete, and which outlast a purge by seven days.

    Examples:
        colla snapshot ls wiki
        colla snapshot ls
    """
    async with context.open_client() as client:
        listing = await client.list_restore_points(name)
        report = None
        if name:
            report = await (_find_volume(client, name) if listing.points else client.get_volume(name))
    if context.out.json:
        context.out.print_json(
            {
                "snapshots": report.snapshots if report else (),
                "branches": report.branches if report else (),
                "restore_points": listing.points,
            }
        )
        return
    if report is not None:
        _print_snapshots(context, name, report)
    if listing.points:
        if report is not None:
            context.out.print_text("")
        print_restore_points(context, listing)
    elif report is None:
        context.out.note("No online node has a restore point of yours.")


def _print_snapshots(context: CommandContext, name: str, report: VolumeStatusResponse) -> None:
    if not report.snapshots:
        context.out.note(f"{name} has no snapshots yet. Create one with `colla snapshot create {name}`.")
    else:
        context.out.print_rows(
            report.snapshots,
            ("SNAPSHOT", "CREATED", "REASON", "VERSION", "SIZE", "STORED ON"),
            lambda item: (
                item.name,
                format_time(item.at_s),
                SNAPSHOT_REASONS[item.trigger],
                str(item.version),
                format_size(item.size_bytes),
                format_list(item.nodes, "no online node"),
            ),
        )
    print_branches(context, report)


def print_branches(context: CommandContext, report: VolumeStatusResponse) -> None:
    """Print a table of a volume's branches, which are contents that a restore or a failover set aside.

    Nothing is printed if there are none.
    """
    if report.branches:
        context.out.print_text("")
        context.out.print_rows(
            report.branches,
            ("BRANCH", "CREATED", "REASON", "NODES", "SIZE", "EXPIRES"),
            lambda item: (
                item.name,
                format_time(item.at_s),
                item.reason,
                format_list(item.nodes),
                format_size(item.size_bytes),
                format_time(item.expires_at_s) if item.expires_at_s else "never",
            ),
        )


async def create_snapshot(context: CommandContext, name: ServiceArgument) -> None:
    """Create a snapshot of a service's volume while the service keeps running.

    The five newest manual snapshots are kept for up to four weeks, as far as the size limit for snapshots
    allows. Use `colla backup enable` for copies that outlive the volume.

    Examples:
        colla snapshot create wiki
    """
    async with context.open_client() as client:
        with context.out.show_progress(f"{name}: creating a snapshot"):
            created = await client.create_snapshot(name)
    pending = f"The snapshot of {name} is still being stored. It will appear in `colla snapshot ls {name}`."
    context.out.print_result(
        created, f"Created snapshot {created.snapshot} of {name}." if created.snapshot else pending
    )


async def restore(
    context: CommandContext,
    reference: StateArgument,
    archive: Annotated[
        Path | None,
        typer.Option("--from", metavar="FILE", help="Use this archive from `colla volume export` instead."),
    ] = None,
    clone: Annotated[
        bool, typer.Option("--clone", help="Leave the service alone, and run that state as a second service.")
    ] = False,
    clone_name: Annotated[
        str, typer.Option("--name", help="The name of the clone. Default: SERVICE-old.")
    ] = "",
    yes: YesOption = False,
) -> None:
    """Return a service's data to an earlier state, or bring a removed service back from the trash.

    The current data is saved first, so you can undo the restore. An archive also restores the secrets. If the
    group has lost the service, use `colla backup restore`.

    A restore point also restores the program and the secrets. For seven days, it brings back a service that
    was purged or taken over, as a new service. `colla snapshot ls` lists the restore points.

    Only members can open a clone, and it cannot reach other services or the Internet. Without WHEN, the
    current data is cloned.

    Examples:
        colla restore wiki@yesterday
        colla restore wiki@14:05 --clone
        colla restore wiki --from wiki.tar
        colla restore removed-wiki
        colla restore purged-wiki@point-5f3a9c01
    """
    name, _, at = reference.partition("@")
    if archive and (at or clone):
        raise typer.BadParameter("it cannot be combined with @WHEN or --clone", param_hint="--from")
    if clone_name and not clone:
        raise typer.BadParameter("it needs --clone", param_hint="--name")
    if archive is None:
        async with context.open_client() as client:
            if point := await find_restore_point(context, client, name, at):
                await _restore_point(context, client, point, clone, clone_name, yes=yes)
                return
    if clone:
        await _clone_state(context, name, at, clone_name)
    elif source := archive or at:
        await _confirm_and_restore(context, name, source, yes=yes)
    else:
        await _restore_from_trash(context, name)


async def _restore_from_trash(context: CommandContext, name: str) -> None:
    async with context.open_client() as client:
        service = await client.get_service(name)
        if not service.purge_at_s:
            raise _missing_state_error(name)
        change = await client.activate(name)
        removed_s = service.purge_at_s - timedelta(days=TRASH_RETENTION_DAYS).total_seconds()
        text = f"Restored {change.name} as it was at its removal ({format_time(removed_s)})"
        await report_change(context, client, change, text, WAIT_S)
        if report := await _find_volume(client, name):
            context.out.note(f"This brought back {format_size(report.size_bytes)} of data.")
            context.out.warn(
                *await check_volume_state(client, service.id, report, *_measure_state(report, ""))
            )


async def _restore_point(
    context: CommandContext,
    client: Client,
    point: RestorePointInfo,
    clone: bool,
    clone_name: str,
    *,
    yes: bool,
) -> None:
    description = describe_point(point)
    before = None
    if point.restores_in_place and not clone:
        before = next(service for service in await client.list_services() if service.id == point.service_id)
        text = f"program and secrets of {before.name} will be restored from {description}."
        if point.has_volume:
            text = f"data, {text} {_format_branch_notice(None)}"
        context.out.note(f"The {text} If it uses the key-value store, its keys are restored too.")
    else:
        context.out.note(f"{point.service} will be restored from {description}, as a new service.")
    if not point.is_own:
        context.out.note(f"{point.node} supplies the program, so choose a node that you trust.")
    states = await measure_points(client, point.service, point.service_id)
    context.out.warn(*suggest_fuller_state(measure_point(point), states))
    context.confirm("Restore it?", yes or clone)
    with context.out.show_progress(f"{point.service}: restoring"):
        outcome = await client.restore_from_point(point, as_copy=clone, name=clone_name)
        after = await client.get_service(outcome.service)
        is_replaced = before is not None and (point.has_volume or after.version != before.version)
        await wait_until_serving(context, client, before or after, require_new=is_replaced)
    context.out.warn(*outcome.findings)
    text = f"Restored {outcome.service} from {description}.\n{describe_outcome(point, outcome)}"
    if outcome.undo_snapshot:
        text += (
            f"\nTo get the later data back, run `colla restore {outcome.service}@{outcome.undo_snapshot}`."
        )
    context.out.print_result(outcome, text)


async def _confirm_and_restore(context: CommandContext, name: str, source: str | Path, *, yes: bool) -> None:
    """Ask the user for confirmation, then replace the contents of the volume of the service `name`.

    This then waits for the service to restart, and prints how to undo the restore.

    Args:
        source: The path of a tar archive, or a string that selects a saved state of the volume by name or
            time.
        yes: Skip the question.
    """
    async with context.open_client() as client:
        report = await client.get_volume(name)
        state, description = ("", str(source)) if isinstance(source, Path) else resolve_state(report, source)
        context.out.note(
            f"{name} will be restored from {description}. "
            f"{_format_branch_notice(_find_snapshot(report, state))}"
        )
        service_id = (await client.get_service(name)).id
        at_s, size_bytes = _measure_state(report, state)
        if state:
            context.out.warn(*await check_volume_state(client, service_id, report, at_s, size_bytes))
        context.confirm("Restore it?", yes)
        before = await client.get_service(name)
        with context.out.show_progress(f"{name}: restoring"):
            if isinstance(source, Path):
                outcome = await client.import_volume(name, source)
            else:
                outcome = await client.restore_volume(name, state)
            await wait_until_serving(context, client, before)
        if isinstance(source, Path):
            size_bytes = outcome.archive_bytes
            context.out.warn(*await check_volume_state(client, service_id, report, at_s, size_bytes))
    context.out.warn(*outcome.findings)
    if outcome.archive_written_at_s > 0:
        description += f" (last changed on {format_time(outcome.archive_written_at_s)})"
    secrets = f" and the secrets {format_list(outcome.secrets)}" if outcome.secrets else ""
    undo = (
        f"\nTo undo this, run `colla restore {name}@{outcome.undo_snapshot}`."
        if outcome.undo_snapshot
        else ""
    )
    contents = f"This brought back {format_size(size_bytes)} of data{secrets}."
    context.out.print_result(outcome, f"Restored {name} from {description}.\n{contents}{undo}")


async def _clone_state(context: CommandContext, name: str, at: str, clone_name: str) -> None:
    async with context.open_client() as client:
        report = await client.get_volume(name)
        state, description = resolve_state(report, at) if at else ("", "the current volume")
        at_s, size_bytes = _measure_state(report, state)
        service_id = (await client.get_service(name)).id
        context.out.warn(*await check_volume_state(client, service_id, report, at_s, size_bytes))
        with context.out.show_progress(f"{name}: cloning {description}"):
            clone = await client.get_service((await client.clone_volume(name, state, clone_name)).name)
            await wait_until_serving(context, client, clone, require_new=False)
    context.out.note(
        f"Cloned {name} as {clone.name}, with {format_size(size_bytes)} of data from {description}. "
        f"Remove the clone with `colla rm {clone.name} --purge`."
    )
    context.out.print_result(clone, clone.url or clone.name)


async def remove_snapshot(
    context: CommandContext,
    reference: StateArgument,
    restore_points: Annotated[
        bool,
        typer.Option("--restore-points", help="Delete all of this node's restore points of the service."),
    ] = False,
    yes: YesOption = False,
) -> None:
    """Delete a snapshot or a branch permanently, or restore points on this node.

    Restore points can be deleted only at the computer that stores them, whoever owns the service.

    Examples:
        colla snapshot rm wiki@branch-2-40-9f3c
        colla snapshot rm purged-wiki --restore-points
    """
    name, _, at = reference.partition("@")
    if restore_points and at:
        raise typer.BadParameter("it cannot be combined with @WHEN", param_hint="--restore-points")
    if name and (restore_points or is_point_id(at)):
        async with context.open_client() as client:
            await delete_local_points(context, client, name, at, yes=yes)
        return
    if not at:
        raise _missing_state_error(name)
    async with context.open_client() as client:
        state, description = resolve_state(await client.get_volume(name), at)
        context.confirm(f"Delete {description} permanently?", yes)
        await client.remove_snapshot(name, state)
    context.out.print_result({"removed": state}, f"Deleted {state} of {name}.")


async def rollback(
    context: CommandContext,
    name: ServiceArgument,
    with_volume: Annotated[
        bool, typer.Option("--with-volume", help="Also restore the volume to its state before the update.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Return a service to the version before its last update.

    Its files and settings are restored. Its secrets are not, and its volume only with --with-volume. A second
    rollback undoes the first.

    Examples:
        colla rollback wiki
        colla rollback wiki --with-volume
    """
    async with context.open_client() as client:
        report = await client.get_volume(name) if with_volume else None
        if report and (snapshot := _find_snapshot(report, report.rollback_snapshot)):
            context.out.note(
                f"{name} will return to version {snapshot.version}, with its volume as of "
                f"{format_time(snapshot.at_s)} ({format_size(snapshot.size_bytes)}). "
                f"{_format_branch_notice(snapshot)}"
            )
            context.confirm("Roll back both?", yes)
        before = await client.get_service(name)
        with context.out.show_progress(f"{name}: rolling back"):
            outcome = await client.rollback(name, restore_volume=with_volume)
            await wait_until_serving(context, client, before)
    for change in outcome.changes:
        context.out.note_verbatim(f"  {change.setting}: {change.values or change.action}")
    context.out.warn(*outcome.findings)
    volume = " Its volume is unchanged." if before.specification.volume else ""
    if with_volume:
        volume = (
            " Its volume is restored too.\nTo see the later writes, run `colla restore "
            f"{name}@{outcome.branch} --clone`."
        )
    context.out.print_result(outcome, f"Rolled back {name} to version {outcome.version}.{volume}")
