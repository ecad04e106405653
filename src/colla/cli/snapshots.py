"""`colla snapshot` and `colla rollback`: commands that return a service to an earlier state."""

from __future__ import annotations

import re
import time
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Annotated

import typer

from colla.api.types import ServiceInfo, SnapshotInfo, VolumeStatusResponse
from colla.cli.command import WAIT_S, Here, ServiceArgument, YesOption, until
from colla.cli.completion import complete_services
from colla.cli.output import count_text, list_text, moment_text, parse_duration, size_text
from colla.client.client import Client
from colla.model.errors import CollaError

SNAPSHOT_REASONS = {
    "manual": "manual",
    "hourly": "hourly",
    "update": "before an update",
    "restore": "before a restore",
    "import": "before a restore, with secrets",
}
MOMENT = re.compile(r"(?:(\d{4}-\d\d-\d\d|yesterday)[ T]?)?(?:(\d\d?):(\d\d)(?::(\d\d))?)?")
AT_HELP = "A snapshot ID, a branch name, or a time such as 14:05, yesterday, '2027-01-31 18:00' or 3h."
AtOption = Annotated[str, typer.Option("--at", metavar="WHEN", help=AT_HELP)]
StateArgument = Annotated[
    str,
    typer.Argument(
        metavar="SERVICE@WHEN",
        help=f"The service, and the state to use. {AT_HELP}",
        autocompletion=complete_services,
    ),
]


def parse_moment(text: str, now_s: float) -> float:
    """The end of the day, minute or second that is named in local time, or so long ago; as Unix time. Raises
    `ValueError`.
    """
    found = MOMENT.fullmatch(text)
    if found is None:
        if text.isdigit():
            raise ValueError("a number without a unit is not a time")
        return now_s - parse_duration(text.removesuffix(" ago"))
    day, hour, minute, second = found.groups()
    now = datetime.fromtimestamp(now_s)
    on = date.fromisoformat(day) if day and day != "yesterday" else now.date() - timedelta(days=bool(day))
    moment = datetime(
        on.year, on.month, on.day, int(hour or 23), int(minute or 59), int(second or 59), 999_999
    )
    to_come = not day and moment.replace(second=0, microsecond=0) > now
    return (moment - timedelta(days=to_come)).timestamp()


def chosen(report: VolumeStatusResponse, at: str) -> tuple[str, str]:
    """The name of the state that `at` means, and words for it. Raises `CollaError("not_found")`."""
    for branch in report.branches:
        if branch.name == at:
            return at, f"branch {at} ({moment_text(branch.at_s)})"
    listed = _list_hint(report.service)
    cuts = [cut for cut in report.snapshots if cut.name == at]
    if not cuts:
        try:
            moment_s = parse_moment(at, time.time())
        except ValueError:
            text = f"{at!r} is neither a snapshot or branch of {report.service} nor a time such as 14:05."
            raise CollaError("not_found", text, listed) from None
        cuts = [cut for cut in report.snapshots if cut.at_s <= moment_s]
    if not cuts:
        text = f"{report.service} has no snapshots yet."
        if report.snapshots:
            text = (
                f"The oldest snapshot of {report.service} is from {moment_text(report.snapshots[-1].at_s)}."
            )
        raise CollaError("not_found", text, listed)
    return cuts[0].name, f"snapshot {cuts[0].name} ({moment_text(cuts[0].at_s)})"


def _list_hint(service: str) -> str:
    return f"Run `colla snapshot ls {service}` to list its snapshots and branches."


def split_state(named: str, at: str = "", *, required: bool = False) -> tuple[str, str]:
    """Split `SERVICE@WHEN` into its two parts. `at` is the value of --at, the other way to specify WHEN.

    Raises:
        CollaError: `bad_usage` if WHEN is given twice, or is `required` and missing.
    """
    name, _, state = named.partition("@")
    if state and at:
        raise CollaError(
            "bad_usage", "The state is specified twice.", "Use either SERVICE@WHEN or --at WHEN."
        )
    if required and not (state or at):
        raise CollaError("bad_usage", f"Specify a snapshot or branch, as in {name}@WHEN.", _list_hint(name))
    return name, state or at


def _aside_text(cut: SnapshotInfo | None) -> str:
    if cut is None or not cut.writes_since:
        return "The current contents of the volume are saved as a branch."
    return f"The later changes (about {count_text(cut.writes_since, 'write')}) are saved as a branch."


def _cut(report: VolumeStatusResponse, name: str) -> SnapshotInfo | None:
    return next((cut for cut in report.snapshots if cut.name == name), None)


async def wait_until_serving(here: Here, client: Client, before: ServiceInfo, *, anew: bool = True) -> None:
    """Wait for a ready replica, and warn on timeout. With `anew`, the replicas in `before` do not count."""
    old = {each.replica for each in before.locations} if anew else set()

    def answers(now: ServiceInfo) -> bool:
        replicas = {each.replica for each in now.locations}
        return not now.active or bool(replicas and not replicas & old)

    # Failures on the way are no news: they may be what the restore has just mended.
    if not answers(await until(lambda: client.get_service(before.name), answers, WAIT_S, 0.2)):
        here.out.warn(
            f"{before.name} is not ready yet. Run `colla why {before.name}` or `colla logs {before.name}` "
            "for details."
        )


async def list_snapshots(here: Here, name: ServiceArgument) -> None:
    """List the snapshots and branches of a service's volume, newest first.

    Snapshots are created every hour if the volume has changed, and before each update or restore. A branch
    holds the writes that a restore or a failover set aside.

    Examples:
        colla snapshot ls wiki
    """
    async with here.client() as client:
        report = await client.get_volume(name)
    if here.out.json:
        here.out.answer({"snapshots": report.snapshots, "branches": report.branches})
        return
    if not report.snapshots:
        here.out.note(f"{name} has no snapshots yet. Create one with `colla snapshot create {name}`.")
    else:
        here.out.rows(
            report.snapshots,
            ("SNAPSHOT", "CREATED", "REASON", "VERSION", "SIZE"),
            lambda one: (
                one.name,
                moment_text(one.at_s),
                SNAPSHOT_REASONS[one.trigger],
                str(one.version),
                size_text(one.size_bytes),
            ),
        )
    print_branches(here, report)


def print_branches(here: Here, report: VolumeStatusResponse) -> None:
    """Print a table of the volume's branches, if it has any."""
    if report.branches:
        here.out.say("")
        here.out.rows(
            report.branches,
            ("BRANCH", "CREATED", "REASON", "NODES", "SIZE", "EXPIRES"),
            lambda one: (
                one.name,
                moment_text(one.at_s),
                one.reason,
                list_text(one.nodes),
                size_text(one.size_bytes),
                moment_text(one.expires_at_s) if one.expires_at_s else "never",
            ),
        )


async def create_snapshot(here: Here, name: ServiceArgument) -> None:
    """Create a snapshot of a service's volume while the service keeps running.

    The five newest manual snapshots are kept for up to four weeks, as far as the size limit for snapshots
    allows. Use `colla volume export` for a permanent backup.

    Examples:
        colla snapshot create wiki
    """
    async with here.client() as client:
        with here.out.progress(f"{name}: creating a snapshot"):
            created = await client.create_snapshot(name)
    pending = f"The snapshot of {name} is still being stored. It will appear in `colla snapshot ls {name}`."
    here.out.result(
        created, f"Created snapshot {created.snapshot} of {name}." if created.snapshot else pending
    )


async def restore_snapshot(
    here: Here, named: StateArgument, at: AtOption = "", yes: YesOption = False
) -> None:
    """Restore a service's volume from a snapshot or a branch.

    The current contents are saved first, so you can undo the restore.

    Examples:
        colla snapshot restore wiki@14:05
        colla snapshot restore wiki --at branch-2-40-9f3c
    """
    name, at = split_state(named, at, required=True)
    await confirm_and_restore(here, name, at, yes=yes)


async def confirm_and_restore(here: Here, name: str, source: str | Path, *, yes: bool) -> None:
    """Restore a volume after confirmation. `source` is a WHEN value or the path of a tar archive."""
    async with here.client() as client:
        report = await client.get_volume(name)
        state, words = ("", str(source)) if isinstance(source, Path) else chosen(report, source)
        here.out.note(f"{name} will be restored from {words}. {_aside_text(_cut(report, state))}")
        here.confirm("Restore it?", yes)
        before = await client.get_service(name)
        with here.out.progress(f"{name}: restoring"):
            if isinstance(source, Path):
                done = await client.import_volume(name, source)
            else:
                done = await client.restore_volume(name, state)
            await wait_until_serving(here, client, before)
    if done.warning:
        here.out.warn(done.warning)
    secrets = f", including the secrets {list_text(done.secrets)}" if done.secrets else ""
    undo = (
        f"\nTo undo this, run `colla snapshot restore {name}@{done.undo_snapshot}`."
        if done.undo_snapshot
        else ""
    )
    here.out.result(done, f"Restored {name} from {words}{secrets}.{undo}")


async def clone_snapshot(
    here: Here,
    named: StateArgument,
    at: AtOption = "",
    called: Annotated[str, typer.Option("--name", help="The name of the clone. Default: SERVICE-old.")] = "",
) -> None:
    """Run a snapshot or a branch as a separate service, to look at it or copy data from it.

    Only members can open the clone, and it cannot reach other services or the Internet. Without WHEN, the
    current contents of the volume are cloned.

    Examples:
        colla snapshot clone wiki@yesterday
        colla snapshot clone wiki@branch-2-40-9f3c
    """
    name, at = split_state(named, at)
    async with here.client() as client:
        state, words = chosen(await client.get_volume(name), at) if at else ("", "the current volume")
        with here.out.progress(f"{name}: cloning {words}"):
            beside = await client.get_service((await client.clone_volume(name, state, called)).name)
            await wait_until_serving(here, client, beside, anew=False)
    here.out.note(f"Cloned {name} as {beside.name}. Remove the clone with `colla rm {beside.name} --purge`.")
    here.out.result(beside, beside.url)


async def remove_snapshot(here: Here, named: StateArgument, yes: YesOption = False) -> None:
    """Delete a snapshot or a branch permanently.

    Examples:
        colla snapshot rm wiki@branch-2-40-9f3c
    """
    name, at = split_state(named, required=True)
    async with here.client() as client:
        state, words = chosen(await client.get_volume(name), at)
        here.confirm(f"Delete {words} permanently?", yes)
        await client.remove_snapshot(name, state)
    here.out.result({"removed": state}, f"Deleted {state} of {name}.")


async def rollback(
    here: Here,
    name: ServiceArgument,
    data: Annotated[
        bool, typer.Option("--with-volume", help="Also restore the volume to its state before the update.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Return a service to the version before its last update.

    The volume is unchanged unless you pass --with-volume. A second rollback undoes the first.

    Examples:
        colla rollback wiki
        colla rollback wiki --with-volume
    """
    async with here.client() as client:
        report = await client.get_volume(name) if data else None
        if report and (cut := _cut(report, report.rollback_snapshot)):
            here.out.note(
                f"{name} will return to version {cut.version}, with its volume as of "
                f"{moment_text(cut.at_s)}. "
                f"{_aside_text(cut)}"
            )
            here.confirm("Roll back both?", yes)
        before = await client.get_service(name)
        with here.out.progress(f"{name}: rolling back"):
            done = await client.rollback(name, restore_volume=data)
            await wait_until_serving(here, client, before)
    if done.warning:
        here.out.warn(done.warning)
    volume = " Its volume is unchanged." if before.specification.volume else ""
    if data:
        volume = (
            " Its volume is restored too.\nTo see the later writes, run `colla snapshot clone "
            f"{name}@{done.branch}`."
        )
    here.out.result(done, f"Rolled back {name} to version {done.version}.{volume}")
