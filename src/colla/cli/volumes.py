"""`colla volume`: commands that inspect, scale, export, restore and fail over replicated volumes."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated

import typer

from colla.cli.command import WAIT_S, Here, ServiceArgument, YesOption, until
from colla.cli.completion import complete_nodes
from colla.cli.output import count_text, duration_text, list_text, moment_text, size_text
from colla.cli.snapshots import (
    AtOption,
    chosen,
    confirm_and_restore,
    print_branches,
    split_state,
    wait_until_serving,
)
from colla.client.types import DataReport, SeatReport
from colla.model.errors import CollaError
from colla.model.service import SEATS_MAX

CONSISTENCY_MODES = {
    "consistent": "consistent (responses wait until a quorum has stored the writes)",
    "available": "available (runs without a quorum; a crash can lose the latest writes)",
}
CAPTURE_METHODS = {"sqlite": "each SQLite commit", "freeze": "by briefly freezing the program"}
VOTING_ROLES = {"voter": "voter", "non_voter": "non-voter", "witness": "witness", "former": "former"}


async def list_volumes(here: Here) -> None:
    """List the volumes of all stateful services.

    REPLICAS shows how many of the nodes that store the volume are online.

    Examples:
        colla volume ls
    """
    async with here.client() as client:
        stateful = [service for service in await client.services() if service.specification.keeps]
        reports = await asyncio.gather(*(client.data(service.name) for service in stateful))
    columns = ("SERVICE", "PRIMARY", "REPLICAS", "CONSISTENCY", "SIZE", "SNAPSHOTS", "PATHS")
    here.out.rows(reports, columns, _volume_row)


def _volume_row(report: DataReport) -> tuple[str, ...]:
    replicas = [one for one in report.seats if one.role not in ("witness", "former")]
    return (
        report.service,
        report.holder or "–",
        f"{sum(one.here for one in replicas)}/{len(replicas)}",
        report.writes,
        size_text(report.size_bytes),
        str(len(report.history)),
        list_text(report.folders),
    )


async def inspect_volume(here: Here, name: ServiceArgument) -> None:
    """Show a volume's primary, its volume replicas and their replication lag, and its branches.

    Examples:
        colla volume inspect wiki
    """
    async with here.client() as client:
        report = await client.data(name)
    out = here.out
    if out.json:
        out.answer(report)
        return
    method = CAPTURE_METHODS.get(report.capture, report.capture)
    pairs = {
        "paths": list_text(report.folders),
        "size": f"{size_text(report.size_bytes)} (limit: {size_text(report.bytes_max)})",
        "primary": report.holder or "none",
        "consistency": CONSISTENCY_MODES[report.writes],
        "change capture": ": ".join(filter(None, (method, report.capture_why))),
        "snapshots": f"{len(report.history)} ({size_text(report.history_bytes)})",
        "in the trash": f"until {moment_text(report.erased_at_s)}" if report.erased_at_s else "",
    }
    out.pairs((key, value) for key, value in pairs.items() if value)
    if report.seats:
        out.say("")
        out.rows(
            report.seats,
            ("NODE", "ROLE", "STATUS", "DISK"),
            lambda one: (
                one.computer,
                VOTING_ROLES[one.role],
                _standing(report, one),
                size_text(one.disk_bytes) if one.here else "–",
            ),
        )
    print_branches(here, report)
    for text in filter(None, (report.trouble, *report.advice)):
        out.warn(text)


def _standing(report: DataReport, seat: SeatReport) -> str:
    if not seat.here or seat.trouble:
        return seat.trouble or "offline"
    if seat.computer == report.holder:
        return "primary"
    if seat.role == "witness" or not seat.has_data:
        return "online" if seat.role == "witness" else "no data yet"
    if seat.role == "former" or not report.holder:
        return f"as of {moment_text(seat.written_at_s)}"
    behind = f"standby, {count_text(seat.behind_writes, 'write')} behind for {duration_text(seat.behind_s)}"
    return behind if seat.behind_writes else "standby, in sync"


async def scale_volume(
    here: Here,
    name: ServiceArgument,
    replicas: Annotated[int, typer.Argument(min=1, max=SEATS_MAX, help="The number of volume replicas.")],
) -> None:
    """Set the number of nodes that store a service's volume.

    Examples:
        colla volume scale wiki 2
    """
    async with here.client() as client:
        if not (await client.service(name)).specification.keeps:
            hint = f"To change the number of replicas, run `colla scale {name} {replicas}`."
            raise CollaError("no_volume", f"{name} has no volume.", hint)
        written = await client.scale(name, replicas)
    here.out.result(
        written,
        f"Scaled {name} to {count_text(replicas, 'volume replica')}. "
        f"Run `colla volume inspect {name}` to see the progress.",
    )


async def restore_volume(
    here: Here,
    name: ServiceArgument,
    archive: Annotated[
        Path,
        typer.Option("--from", metavar="FILE", help="A tar archive from `colla volume export`. Required."),
    ],
    yes: YesOption = False,
) -> None:
    """Restore a service's volume and secrets from a tar archive.

    The current contents are saved first, so you can undo the restore. To restore a snapshot instead, use
    `colla snapshot restore`.

    Examples:
        colla volume restore wiki --from wiki.tar
    """
    await confirm_and_restore(here, name, archive, yes=yes)


async def export_volume(
    here: Here,
    name: ServiceArgument,
    target: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="The archive to write. Default: ./SERVICE-DATE.tar.")
    ] = None,
    at: AtOption = "",
) -> None:
    """Export a service's volume to a tar archive while the service keeps running.

    The archive contains the service's secrets unencrypted.

    Examples:
        colla volume export wiki
        colla volume export wiki monday.tar --at 2027-02-01
    """
    name, at = split_state(name, at)
    target = target or Path()
    if target.is_dir():
        target /= f"{name}-{time.strftime('%Y-%m-%d-%H%M%S')}.tar"
    async with here.client() as client:
        report = await client.data(name)
        with here.out.progress(f"{name}: writing {target}"):
            done = await client.export_data(name, target, chosen(report, at)[0] if at else "")
    if not at and not report.holder and (away := [one.computer for one in report.seats if not one.here]):
        here.out.warn(
            f"This is the newest state among the online nodes. {list_text(away)} may have a newer one."
        )
    if done.secrets_missing:
        here.out.warn(
            f"The archive lacks the secrets {list_text(done.secrets_missing)}. "
            "To include them, export on the owner's node where they were set."
        )
    secrets = f", and {count_text(len(done.secrets), 'unencrypted secret')}" if done.secrets else ""
    here.out.result(
        done, f"{target}: {count_text(done.files, 'file')}, {size_text(done.size_bytes)}{secrets}."
    )


async def force_failover(
    here: Here,
    name: ServiceArgument,
    on: Annotated[
        str,
        typer.Option(
            "--node",
            help="The new primary. Default: the online node with the newest data.",
            autocompletion=complete_nodes,
        ),
    ] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Accept that acknowledged writes may be lost. Required.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Force a failover when a volume has lost its quorum.

    Use this only if the missing nodes are really down. If they are merely unreachable, they may still be
    running the service. Writes that only they have are missing afterwards. Without --force, the command only
    shows what is at risk.

    Examples:
        colla volume failover wiki --force
    """
    async with here.client() as client:
        report = await client.data(name)
        on = on or next((one.computer for one in report.seats if one.newest), "")
        if not on:
            hint = (
                "Start a node that has it. Or pass --node NODE to start with an empty volume, and then run "
                f"`colla snapshot restore {name}@WHEN`."
            )
            raise CollaError("not_found", f"No online node has the volume of {name}.", hint)
        if report.trouble or not report.holder:
            here.out.note(_risk_text(report, on))
            if not force:
                text = "Nothing was changed, because a forced failover can lose acknowledged writes."
                raise CollaError("bad_usage", text, "Pass --force to accept this risk.")
            here.confirm(f"Make {on} the primary?", yes)
        elif not force:
            text = f"{name} needs no failover: {report.holder} is its primary."
            raise CollaError("bad_usage", text, f"To move it, run `colla node drain` on {report.holder}.")
        written = await client.take_over(name, on)
        with here.out.progress(f"{name}: starting on {on}"):
            await until(
                lambda: client.data(name), lambda now: bool(now.holder) or not now.trouble, WAIT_S, 0.2
            )
            await wait_until_serving(here, client, await client.service(name), anew=False)
    here.out.result(written, f"{name} now continues from the data on {on}.")


def _risk_text(report: DataReport, on: str) -> str:
    at_s = next((one.written_at_s for one in report.seats if one.computer == on and one.has_data), None)
    has = "no data, so the service would start with an empty volume"
    if at_s is not None:
        has = f"the writes up to {moment_text(at_s)} ({duration_text(max(0.0, time.time() - at_s))} ago)"
    others = list_text(
        [one.computer for one in report.seats if not one.here and one.role != "witness"], "other nodes"
    )
    later = [cut for cut in report.history if cut.writes_since == 0 and cut.at_s > (at_s or 0.0)]
    return (
        f"{on} has {has}. Later writes that {others} acknowledged will be missing. "
        "If those nodes return, their data is saved as a branch and is not merged."
        + (f" A newer snapshot from {moment_text(later[0].at_s)} exists." if later else "")
    )
