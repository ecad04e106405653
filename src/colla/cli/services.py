"""`colla service` and `colla trash`: commands that inspect, change and remove deployed services."""

from __future__ import annotations

import re
import time
from typing import Annotated

import msgspec
import typer

from colla.api.types import (
    TRASH_RETENTION_DAYS,
    NodePlacementInfo,
    NodeSummary,
    ServiceChangeResponse,
    ServiceInfo,
    WhyResponse,
)
from colla.cli.command import (
    WAIT_S,
    Here,
    NewNameArgument,
    ServiceArgument,
    TimeoutOption,
    VerboseOption,
    WaitOption,
    YesOption,
    report_group_change,
)
from colla.cli.completion import complete_members, complete_services, complete_trashed_services
from colla.cli.deploy import (
    ALLOW_HELP,
    node_names_text,
    wait_until_ready,
    warn_of_lost_files,
    warn_of_no_dispatcher,
)
from colla.cli.output import (
    count_text,
    duration_text,
    list_text,
    moment_text,
    replicas_text,
    short_id,
    size_text,
    stored_on_text,
)
from colla.cli.use import check_active
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.model.service import REPLICAS_MAX


class Located(msgspec.Struct, frozen=True):
    """What `locate --json` answers."""

    """The JSON output of `colla ps` for one service."""

    service: str
    url: str
    replicas: tuple[LocatedReplica, ...]


class LocatedReplica(msgspec.Struct, frozen=True):
    """One live replica, the computer that runs it, and how that is reached from here."""

    replica: str
    node: str
    node_name: str
    path: str
    rtt_ms: float


async def list_services(here: Here) -> None:
    """List the services of the group.

    Examples:
        colla ls
        colla ls --json | jq '.[].url'
    """
    async with here.client() as client:
        found = await client.list_services()
    here.out.rows(
        found,
        ("SERVICE", "OWNER", "STATUS", "REPLICAS", "ENVIRONMENT", "VERSION", "SIZE", "URL"),
        lambda each: (
            each.name,
            each.owner,
            "active" if each.active else "inactive",
            _replicas_text(each),
            each.specification.environment,
            str(each.version),
            size_text(each.object_bytes),
            each.url,
        ),
    )


def _replicas_text(report: ServiceInfo) -> str:
    return f"{len(report.locations)}/{report.desired_replicas}" if report.active else "–"


async def list_replicas(
    here: Here,
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="SERVICE", help="The service. Default: all services.", autocompletion=complete_services
        ),
    ] = None,
) -> None:
    """List running replicas, their nodes, and how this node reaches them.

    Examples:
        colla ps
        colla ps blog
    """
    async with here.client() as client:
        reports = await client.list_services() if name is None else (await client.get_service(name),)
        nodes = {each.node: each for each in await client.list_nodes()}
    services = [_located(report, nodes) for report in reports]
    if here.out.json:
        here.out.answer(services if name is None else services[0])
        return
    if name is not None:
        check_active(reports[0])
        if not services[0].replicas:
            raise CollaError(
                "service_down", f"No replica of {name} is ready.", f"Run `colla why {name}` for details."
            )
    here.out.table(
        ("NODE", "SERVICE", "REPLICA", "CONNECTION"),
        [
            (each.node_name, service.service, short_id(each.replica), _way(each))
            for service in services
            for each in service.replicas
        ],
    )


def _located(report: ServiceInfo, nodes: dict[str, NodeSummary]) -> Located:
    replicas = []
    for each in report.locations:
        node = nodes.get(each.node)
        me = node is not None and node.me
        path = "local" if me else node.path if node is not None else ""
        rtt_ms = node.rtt_ms if node is not None else 0.0
        replicas.append(LocatedReplica(each.replica, each.node, each.node_name, path, rtt_ms))
    return Located(report.name, report.url, tuple(replicas))


def _way(replica: LocatedReplica) -> str:
    return (
        f"{replica.path or 'not connected'} {replica.rtt_ms:.0f} ms"
        if replica.rtt_ms
        else replica.path or "–"
    )


async def inspect_service(here: Here, name: ServiceArgument, verbose: VerboseOption = False) -> None:
    """Show the configuration and the replicas of a service.

    Examples:
        colla inspect blog
    """
    async with here.client() as client:
        report = await client.get_service(name)
    if here.out.json:
        here.out.answer(report)
        return
    plain, size = here.out.plain(verbose), size_text(report.object_bytes)
    here.out.pairs(
        (
            ("service", report.name),
            *(() if plain else (("id", report.id),)),
            ("owner", report.owner),
            ("status", "active" if report.active else "in the trash" if report.purge_at_s else "inactive"),
            ("environment", report.specification.environment),
            ("version", str(report.version)),
            ("size", size) if plain else ("object", f"{short_id(report.object)} ({size})"),
            ("public", "yes" if report.specification.public else "no"),
            ("domains", list_text(report.specification.domains)),
            *((("missing secrets", list_text(report.secrets_missing)),) if report.secrets_missing else ()),
            ("allowed", _runs_on_text(report)),
            *(() if plain else (("master", report.master or "–"),)),
            ("replicas", _replicas_text(report)),
            *(
                (f"on {each.node_name}", "ready" if plain else short_id(each.replica))
                for each in report.locations
            ),
            ("url", report.url),
        )
    )
    for kind in report.conflicts:
        here.out.warn(f"Two concurrent changes to the service's {kind} conflicted. The later change applies.")


def _runs_on_text(report: ServiceInfo) -> str:
    return "any member" if report.runs_on == ("any",) else list_text(report.runs_on)


async def activate(
    here: Here, name: ServiceArgument, wait: WaitOption = True, timeout: TimeoutOption = WAIT_S
) -> None:
    """Activate a service, so that the group keeps its replicas running.

    Examples:
        colla activate blog
        colla start blog
    """
    async with here.client() as client:
        written = await client.activate(name)
        await _report_change(here, client, written, f"Activated {written.name}", timeout if wait else None)


async def deactivate(here: Here, name: ServiceArgument) -> None:
    """Deactivate a service and stop its replicas. You can activate it again later.

    Examples:
        colla deactivate blog
        colla stop blog
    """
    async with here.client() as client:
        written = await client.deactivate(name)
    here.out.result(written, f"Deactivated {written.name}. Its replicas are stopping.")


async def restart(
    here: Here, name: ServiceArgument, wait: WaitOption = True, timeout: TimeoutOption = WAIT_S
) -> None:
    """Replace the replicas of a service one by one, with the same files and configuration.

    The version number increases, but `colla rollback` still returns to the version before the last update.

    Examples:
        colla restart blog
    """
    async with here.client() as client:
        before = await client.get_service(name)
        check_active(before)
        await client.restart(name)
        report = await client.get_service(name)
        if wait:
            old = {each.replica for each in before.locations}
            with here.out.progress(f"{name}: restarting") as progress:
                report = await wait_until_ready(here, client, report, progress, timeout, old)
    done = f"Restarted {name}. It runs on {node_names_text(report)}."
    here.out.result(report, done if wait else f"{name} is restarting.")


async def scale(
    here: Here,
    name: ServiceArgument,
    replicas: Annotated[int, typer.Argument(min=1, max=REPLICAS_MAX, help="The number of replicas.")],
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Set the number of replicas of a stateless service.

    A stateful service always runs one replica. Use `colla volume scale` to change how many nodes store its
    volume.

    Examples:
        colla scale blog 5
    """
    async with here.client() as client:
        if (await client.get_service(name)).specification.volume:
            raise CollaError(
                "bad_replicas",
                f"{name} has a volume, so it always runs one replica.",
                f"To change the number of volume replicas, run `colla volume scale {name} {replicas}`.",
            )
        written = await client.scale(name, replicas)
        text = f"Scaled {written.name} to {replicas_text(replicas)}"
        await _report_change(here, client, written, text, timeout if wait else None)


async def allow(
    here: Here, name: ServiceArgument, who: Annotated[list[str], typer.Argument(help=ALLOW_HELP)]
) -> None:
    """Choose which members and nodes may run a service.

    A node that runs a service can read its secrets and its requests. The owner's nodes are always allowed.
    The new list replaces the previous one.

    Examples:
        colla service allow shop ben node:attic
        colla service allow shop mine
        colla service allow blog any
    """
    async with here.client() as client:
        report = await client.get_service((await client.set_allowed_nodes(name, who)).name)
    here.out.result(report, f"Allowed to run {report.name} and read its secrets: {_runs_on_text(report)}.")
    warn_of_no_dispatcher(here, report)


async def _report_change(
    here: Here, client: Client, written: ServiceChangeResponse, text: str, wait_s: float | None
) -> None:
    report = await client.get_service(written.name)
    if wait_s is not None and report.active:
        with here.out.progress(f"{text}; waiting for its replicas") as progress:
            report = await wait_until_ready(here, client, report, progress, wait_s, set())
        text = f"{text}. It runs on {node_names_text(report)}"
    here.out.result(report, f"{text}.")


async def remove_service(
    here: Here,
    name: ServiceArgument,
    purge: Annotated[
        bool, typer.Option("--purge", help="Delete the volume and its snapshots now, bypassing the trash.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Remove a service.

    A service with a volume stays in the trash for 30 days, and `colla trash restore` brings it back. Any
    other
    service is removed permanently.

    Examples:
        colla rm blog
        colla rm wiki --purge --yes
    """
    async with here.client() as client:
        report = await client.get_service(name)
        keeps = report.specification.volume is not None
        how = f"? It stays in the trash for {TRASH_RETENTION_DAYS} days." if keeps else " permanently?"
        if keeps and purge:
            how = " permanently, with its volume and all snapshots?"
        here.confirm(
            f"Remove {report.name} (owner: {report.owner}){how}", yes, f"{report.name} was not removed."
        )
        written = await client.remove_service(name, purge=purge)
        if keeps and not purge:
            here.out.note(
                f"{name} stays in the trash until "
                f"{moment_text((await client.get_service(name)).purge_at_s)}. "
                f"Restore it with `colla trash restore {name}`, or delete it now with `colla rm "
                f"{name} --purge`."
            )
    here.out.result(written, f"Removed {written.name}. {stored_on_text(written.durable_nodes)}")


async def list_trash(here: Here) -> None:
    """List the removed services whose volumes are still stored.

    Examples:
        colla trash ls
    """
    async with here.client() as client:
        found = await client.list_trash()
    here.out.rows(
        found,
        ("SERVICE", "OWNER", "KEPT UNTIL"),
        lambda one: (one.name, one.owner, moment_text(one.purge_at_s)),
    )
    hint = "Restore a service with `colla trash restore NAME`, or delete it now with `colla rm NAME --purge`."
    here.out.note(hint if found else "The trash is empty.")


async def restore_from_trash(
    here: Here,
    name: Annotated[
        str,
        typer.Argument(
            metavar="SERVICE",
            help="The name of the removed service.",
            autocompletion=complete_trashed_services,
        ),
    ],
    wait: WaitOption = True,
    timeout: TimeoutOption = WAIT_S,
) -> None:
    """Restore a removed service with its volume, and activate it.

    Examples:
        colla trash restore wiki
    """
    async with here.client() as client:
        if not (await client.get_service(name)).purge_at_s:
            raise CollaError("not_found", f"{name} is not in the trash.", "Run `colla trash ls` to list it.")
        written = await client.activate(name)
        await _report_change(here, client, written, f"Restored {written.name}", timeout if wait else None)


async def rename_service(here: Here, service: ServiceArgument, new: NewNameArgument) -> None:
    """Rename a service. Its URL changes too.

    The replicas restart one by one, because programs receive the service name at start-up. Use the new name
    in
    later deploys: `colla deploy PATH --name NEW_NAME`.

    Examples:
        colla service rename blog journal
    """
    async with here.client() as client:
        answer = await client.rename_service(service, new)
    report_group_change(here, answer, f"Renamed {service} to {new}.")


async def transfer_service(
    here: Here,
    service: ServiceArgument,
    member: Annotated[
        str,
        typer.Option(
            "--to", metavar="MEMBER", help="The new owner. Default: you.", autocompletion=complete_members
        ),
    ] = "",
) -> None:
    """Transfer a service to a new owner. Only its owner or an administrator can do this.

    When a member leaves or is removed, their services stop until they are transferred.

    Examples:
        colla service transfer calendar
        colla service transfer calendar --to ben
    """
    async with here.client() as client:
        answer = await client.transfer_service(service, member)
    report_group_change(here, answer, f"{service} now belongs to {member or 'you'}.")


async def delegate(
    here: Here,
    service: ServiceArgument,
    members: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="MEMBER", help="The delegates. Name none to remove all.", autocompletion=complete_members
        ),
    ] = None,
) -> None:
    """Let other members change a service as its owner can. The new list replaces the previous one.

    Examples:
        colla service delegate calendar ben cleo
    """
    async with here.client() as client:
        answer = await client.set_delegates(service, members or [])
    text = (
        f"{list_text(members)} may now change {service}." if members else f"{service} has no delegates now."
    )
    report_group_change(here, answer, text)


async def logs(
    here: Here,
    name: ServiceArgument,
    lines: Annotated[
        int,
        typer.Option("--tail", "-n", metavar="COUNT", min=0, max=1000, help="How many recent lines to show."),
    ] = 200,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")] = False,
    container: Annotated[
        str, typer.Option("--container", "-c", help="Of these lines, show only those from this container.")
    ] = "",
) -> None:
    """Show the output of all replicas of a service in time order.

    The owner and administrators see all replicas. Other members see only the replica on their own node.

    Examples:
        colla logs shop --tail 20
        colla logs shop --follow
    """
    seen = False
    async with here.client() as client:
        async for line in client.stream_logs(name, lines, follow=follow):
            if container and line.stream != "note" and not line.text.startswith(f"{container} | "):
                continue
            if here.out.json:
                here.out.answer(line)
            elif line.stream == "note":
                here.out.note(f"{line.node}: {line.text}")
                continue
            else:
                clock = time.strftime("%H:%M:%S", time.localtime(line.at_s))
                here.out.row((clock, line.node, line.text))
            seen = True
        report = await client.get_service(name) if not seen else None
    if report is not None and not here.out.json:
        runs = (
            f"The service runs on {node_names_text(report)}."
            if report.locations
            else "No replica is running."
        )
        here.out.note(f"There are no logs. {runs}")


async def stats(here: Here, name: ServiceArgument) -> None:
    """Show the CPU time, memory and process count of each replica of a service.

    Examples:
        colla stats shop
    """
    async with here.client() as client:
        reports = await client.get_stats(name)
    here.out.rows(
        reports,
        ("NODE", "REPLICA", "CPU", "MEMORY", "PROCESSES"),
        lambda report: (
            report.node,
            short_id(report.replica),
            "–" if report.cpu_s is None else f"{report.cpu_s:.1f} s",
            "–" if report.memory_bytes is None else size_text(report.memory_bytes),
            "–" if report.processes is None else str(report.processes),
        ),
    )


async def why(here: Here, name: ServiceArgument, verbose: VerboseOption = False) -> None:
    """Explain where the replicas of a service run and why any are missing.

    With --verbose, the output includes the master, placement scores and recent decisions.

    Examples:
        colla why blog
        colla why blog --verbose
    """
    async with here.client() as client:
        report = await client.explain_placement(name, advice=True)
        if report.serving_versions:
            await warn_of_lost_files(here, client, await client.get_service(name))
    if here.out.json:
        here.out.answer(report)
    elif here.out.plain(verbose):
        _show_why_plainly(here, report)
    else:
        _show_why(here, report)
    for line in () if here.out.json else report.volume_warnings:
        here.out.say(f"{line[0].upper()}{line[1:]}.")
    if not here.out.json:
        _show_failures(here, report)
    for text in report.advice:
        here.out.note(text)


def _show_failures(here: Here, report: WhyResponse) -> None:
    """The first of each cause."""
    first = {(one.version, one.cause): one for one in reversed(report.failures)}
    for one in reversed(first.values()):
        here.out.note(
            f"Version {one.version} failed on {one.node} {duration_text(one.age_s)} ago. {one.exit_summary}"
        )
        for line in one.log_lines:
            here.out.verbatim_note(f"  | {line}")
        here.out.note(f"{one.cause} {one.hint}")


def _show_why_plainly(here: Here, report: WhyResponse) -> None:
    here.out.say(_running_text(report, replicas_text(report.desired_replicas)))
    here.out.table(
        ("NODE", "RESULT", "REASON"),
        [(line.node, line.status, _plain_reason(line)) for line in report.nodes],
    )
    if report.history:
        here.out.say(f"Run `colla why {report.service} --verbose` to see recent decisions.", "dim")


def _plain_reason(line: NodePlacementInfo) -> str:
    """Return the reason without the error code that precedes the text of a refusal."""
    return re.sub(r"^[a-z_]+: ", "", line.reason) if line.status == "refused" else line.reason


def _running_text(report: WhyResponse, wanted: str) -> str:
    missing = (
        ""
        if report.running_replicas >= report.desired_replicas
        else f"; {report.desired_replicas - report.running_replicas} missing"
    )
    return f"{report.service}: {report.running_replicas} of {wanted} running{missing}."


def _show_why(here: Here, report: WhyResponse) -> None:
    out = here.out
    if out.terminal:
        running = _running_text(report, count_text(report.desired_replicas, "replica"))
        out.say(f"{running} Master: {report.master or 'unknown'} (term {report.term}).")
    out.table(
        ("NODE", "RESULT", "REASON", "SCORE"),
        [(line.node, line.status, line.reason, f"{line.score:.2f}") for line in report.nodes],
    )
    if out.terminal and report.history:
        out.say("")
        for text in report.history:
            out.say(f"  {text}", "dim")
