"""`colla volume`: commands that inspect, scale, export, restore and fail over replicated volumes."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated

import typer

from colla.api.types import VolumeReplicaInfo, VolumeStatusResponse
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
from colla.model.errors import CollaError
from colla.model.service import VOLUME_REPLICAS_MAX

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
        stateful = [service for service in await client.list_services() if service.specification.volume]
        reports = await asyncio.gather(*(client.get_volume(service.name) for service in stateful))
    columns = ("SERVICE", "PRIMARY", "REPLICAS", "CONSISTENCY", "SIZE", "SNAPSHOTS", "PATHS")
    here.out.rows(reports, columns, _volume_row)


def _volume_row(report: VolumeStatusResponse) -> tuple[str, ...]:
    replicas = [one for one in report.replicas if one.role not in ("witness", "former")]
    return (
        report.service,
        report.primary or "–",
        f"{sum(one.online for one in replicas)}/{len(replicas)}",
        report.consistency,
        size_text(report.size_bytes),
        str(len(report.snapshots)),
        list_text(report.paths),
    )


async def inspect_volume(here: Here, name: ServiceArgument) -> None:
    """Show a volume's primary, its volume replicas and their replication lag, and its branches.

    Examples:
        colla volume inspect wiki
    """
    async with here.client() as client:
        report = await client.get_volume(name)
    out = here.out
    if out.json:
        out.answer(report)
        return
    method = CAPTURE_METHODS.get(report.capture_mode, report.capture_mode)
    pairs = {
        "paths": list_text(report.paths),
        "size": f"{size_text(report.size_bytes)} (limit: {size_text(report.max_size_bytes)})",
        "primary": report.primary or "none",
        "consistency": CONSISTENCY_MODES[report.consistency],
        "change capture": ": ".join(filter(None, (method, report.capture_reason))),
        "snapshots": f"{len(report.snapshots)} ({size_text(report.snapshots_bytes)})",
        "in the trash": f"until {moment_text(report.purge_at_s)}" if report.purge_at_s else "",
    }
    out.pairs((key, value) for key, value in pairs.items() if value)
    if report.replicas:
        out.say("")
        out.rows(
            report.replicas,
            ("NODE", "ROLE", "STATUS", "DISK"),
            lambda one: (
                one.node,
                VOTING_ROLES[one.role],
                _standing(report, one),
                size_text(one.disk_bytes) if one.online else "–",
            ),
        )
    print_branches(here, report)
    for text in filter(None, (report.error, *report.advice)):
        out.warn(text)


def _standing(report: VolumeStatusResponse, volume_replica: VolumeReplicaInfo) -> str:
    if not volume_replica.online or volume_replica.error:
        return volume_replica.error or "offline"
    if volume_replica.node == report.primary:
        return "primary"
    if volume_replica.role == "witness" or not volume_replica.has_data:
        return "online" if volume_replica.role == "witness" else "no data yet"
    if volume_replica.role == "former" or not report.primary:
        return f"as of {moment_text(volume_replica.written_at_s)}"
    behind = (
        f"standby, {count_text(volume_replica.lag_writes, 'write')} behind for "
        f"{duration_text(volume_replica.lag_s)}"
    )
    return behind if volume_replica.lag_writes else "standby, in sync"


async def scale_volume(
    here: Here,
    name: ServiceArgument,
    replicas: Annotated[
        int, typer.Argument(min=1, max=VOLUME_REPLICAS_MAX, help="The number of volume replicas.")
    ],
) -> None:
    """Set the number of nodes that store a service's volume.

    Examples:
        colla volume scale wiki 2
    """
    async with here.client() as client:
        if not (await client.get_service(name)).specification.volume:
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
        report = await client.get_volume(name)
        with here.out.progress(f"{name}: writing {target}"):
            done = await client.export_volume(name, target, chosen(report, at)[0] if at else "")
    if not at and not report.primary and (away := [one.node for one in report.replicas if not one.online]):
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
        report = await client.get_volume(name)
        on = on or next((one.node for one in report.replicas if one.newest), "")
        if not on:
            hint = (
                "Start a node that has it. Or pass --node NODE to start with an empty volume, and then run "
                f"`colla snapshot restore {name}@WHEN`."
            )
            raise CollaError("not_found", f"No online node has the volume of {name}.", hint)
        if report.error or not report.primary:
            here.out.note(_risk_text(report, on))
            if not force:
                text = "Nothing was changed, because a forced failover can lose acknowledged writes."
                raise CollaError("bad_usage", text, "Pass --force to accept this risk.")
            here.confirm(f"Make {on} the primary?", yes)
        elif not force:
            text = f"{name} needs no failover: {report.primary} is its primary."
            raise CollaError("bad_usage", text, f"To move it, run `colla node drain` on {report.primary}.")
        written = await client.force_failover(name, on)
        with here.out.progress(f"{name}: starting on {on}"):
            await until(
                lambda: client.get_volume(name), lambda now: bool(now.primary) or not now.error, WAIT_S, 0.2
            )
            await wait_until_serving(here, client, await client.get_service(name), anew=False)
    here.out.result(written, f"{name} now continues from the data on {on}.")


def _risk_text(report: VolumeStatusResponse, on: str) -> str:
    at_s = next((one.written_at_s for one in report.replicas if one.node == on and one.has_data), None)
    has = "no data, so the service would start with an empty volume"
    if at_s is not None:
        has = f"the writes up to {moment_text(at_s)} ({duration_text(max(0.0, time.time() - at_s))} ago)"
    others = list_text(
        [one.node for one in report.replicas if not one.online and one.role != "witness"], "other nodes"
    )
    later = [cut for cut in report.snapshots if cut.writes_since == 0 and cut.at_s > (at_s or 0.0)]
    return (
        f"{on} has {has}. Later writes that {others} acknowledged will be missing. "
        "If those nodes return, their data is saved as a branch and is not merged."
        + (f" A newer snapshot from {moment_text(later[0].at_s)} exists." if later else "")
    )
