"""`colla member`: commands that list members and their presence, and change roles, names and membership."""

from __future__ import annotations

import time
from typing import Annotated, Any

import msgspec
import typer

from colla.api.members import MemberSummary
from colla.api.messaging import MemberPresenceInfo
from colla.cli.command import (
    NewNameArgument,
    ReasonOption,
    YesOption,
    node_stopped_error,
    report_group_change,
)
from colla.cli.completion import complete_members
from colla.cli.context import CommandContext
from colla.cli.output import format_cores, format_duration, format_list, format_size, format_time

MemberArgument = Annotated[
    str, typer.Argument(metavar="MEMBER", help="The name of the member.", autocompletion=complete_members)
]


async def list_members(
    context: CommandContext,
    former: Annotated[
        bool, typer.Option("--former", help="List the members who left or were removed instead.")
    ] = False,
    presence: Annotated[
        bool, typer.Option("--presence", help="Show when members were last online, and what they contribute.")
    ] = False,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Like --presence, and keep printing changes until Ctrl-C.")
    ] = False,
) -> None:
    """List the members of the group with their roles and nodes.

    Examples:
        colla member ls
        colla member ls --watch
        colla member ls --former
    """
    if former and (presence or watch):
        raise typer.BadParameter("it cannot be combined with --presence or --watch", param_hint="--former")
    if presence or watch:
        await _show_presence(context, watch=watch)
        return
    async with context.open_client() as client:
        found = await client.list_members()
        former_members = await client.list_former_members() if former else ()
    if context.out.json:
        context.out.print_json(former_members if former else found)
    elif former:
        rows = [(item.name, item.status, format_time(item.at_s), item.text) for item in former_members]
        context.out.print_table(("MEMBER", "EVENT", "TIME", "REASON"), rows)
    else:
        context.out.print_table(
            ("MEMBER", "ROLE", "STATUS", "NODES"), [_format_member_row(member) for member in found]
        )


def _format_member_row(member: MemberSummary) -> tuple[str, ...]:
    name = f"{member.name} (you)" if member.me else member.name
    return name, member.role, "online" if member.online else "offline", format_list(member.nodes)


async def _show_presence(context: CommandContext, *, watch: bool) -> None:
    async with context.open_client() as client:
        reports = await client.list_presence()
        if context.out.json and not watch:
            context.out.print_json(reports)
            return
        if not context.out.json:
            columns = ("MEMBER", "STATUS", "SINCE", "ONLINE NODES", "OFFLINE NODES", "CONTRIBUTES")
            context.out.print_table(columns, [_format_presence_row(report) for report in reports])
        if not watch:
            return
        last_reports = {report.member: report for report in reports}
        async for report in client.follow_presence():
            if context.out.json:
                context.out.print_json(report)
            elif _strip_timestamps(last_reports.get(report.member)) != _strip_timestamps(report):
                context.out.print_row((time.strftime("%H:%M:%S"), *_format_presence_row(report)))
            last_reports[report.member] = report
    raise node_stopped_error()


def _strip_timestamps(report: MemberPresenceInfo | None) -> Any:
    return report and msgspec.structs.replace(report, since_s=0.0, last_seen_s=0.0)


def _format_presence_row(report: MemberPresenceInfo) -> tuple[str, ...]:
    name = f"{report.member} (you)" if report.me else report.member
    at_s = report.since_s if report.online else report.last_seen_s
    since = format_duration(max(0.0, time.time() - at_s)) if at_s else "–"
    contribution = (
        f"{format_cores(report.cpus)}, {format_size(report.memory_bytes)}, "
        f"{format_size(report.disk_bytes)} disk"
    )
    return (
        name,
        "online" if report.online else "offline",
        since if report.online or not at_s else f"seen {since} ago",
        format_list(report.online_nodes),
        format_list(report.offline_nodes),
        contribution if report.cpus or report.memory_bytes or report.disk_bytes else "–",
    )


async def set_role(
    context: CommandContext,
    name: MemberArgument,
    role: Annotated[str, typer.Argument(help="administrator, member or guest.")],
) -> None:
    """Change the role of a member.

    Administrators can change any role, and everyone can lower their own. An administrator manages the group
    and all of its services. A member can deploy services and invite people. A guest can only use services. A
    group always has at least one administrator.

    Examples:
        colla member role ben administrator
    """
    async with context.open_client() as client:
        response = await client.set_role(name, role)
    report_group_change(context, response, f"{name} now has the role {role}.")


async def rename_member(context: CommandContext, name: MemberArgument, new: NewNameArgument) -> None:
    """Rename a member. You can rename yourself, and administrators can rename anyone.

    Examples:
        colla member rename ben benjamin
    """
    async with context.open_client() as client:
        response = await client.rename_member(name, new)
    report_group_change(context, response, f"Renamed {name} to {new}.")


async def remove_member(
    context: CommandContext,
    name: MemberArgument,
    reason: ReasonOption = "",
    with_invited: Annotated[
        bool,
        typer.Option("--with-invited", help="Also remove everyone they invited, directly or indirectly."),
    ] = False,
    yes: YesOption = False,
) -> None:
    """Remove a member and all of their nodes permanently. Only administrators can do this.

    Each node disconnects from the member's nodes as soon as it learns of the removal. The member's earlier
    changes remain valid, and later ones are ignored. Their services stop until someone runs `colla service
    transfer`. A person who was removed by mistake can be invited again as a new member.

    Examples:
        colla member rm ben --reason 'moved away'
        colla member rm otto --with-invited
    """
    invited = ""
    if with_invited:
        async with context.open_client() as client:
            invited = ", ".join(item.name for item in await client.list_invited_by(name))
    names = f"{name} and {invited}" if invited else name
    context.confirm(f"Remove {names} from the group permanently?", yes)
    async with context.open_client() as client:
        response = await client.remove_member(name, reason, with_invited=with_invited)
    report_group_change(context, response, f"Removed {names} from the group.")
