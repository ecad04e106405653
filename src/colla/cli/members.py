"""`colla member`: commands that list members and their presence, and change roles, names and membership."""

from __future__ import annotations

import time
from typing import Annotated, Any

import msgspec
import typer

from colla.api.types import MemberPresenceInfo, MemberSummary
from colla.cli.command import (
    Here,
    NewNameArgument,
    ReasonOption,
    YesOption,
    node_stopped,
    report_group_change,
)
from colla.cli.completion import complete_members
from colla.cli.output import duration_text, list_text, moment_text, size_text

MemberArgument = Annotated[
    str, typer.Argument(metavar="MEMBER", help="The name of the member.", autocompletion=complete_members)
]


async def list_members(
    here: Here,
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
        await _show_presence(here, watch=watch)
        return
    async with here.client() as client:
        found = await client.list_members()
        gone = await client.list_former_members() if former else ()
    if here.out.json:
        here.out.answer(gone if former else found)
    elif former:
        rows = [(each.name, each.status, moment_text(each.at_s), each.text) for each in gone]
        here.out.table(("MEMBER", "EVENT", "TIME", "REASON"), rows)
    else:
        here.out.table(("MEMBER", "ROLE", "STATUS", "NODES"), [_member_row(member) for member in found])


def _member_row(member: MemberSummary) -> tuple[str, ...]:
    name = f"{member.name} (you)" if member.me else member.name
    return name, member.role, "online" if member.online else "offline", list_text(member.nodes)


async def _show_presence(here: Here, *, watch: bool) -> None:
    async with here.client() as client:
        reports = await client.list_presence()
        if here.out.json and not watch:
            here.out.answer(reports)
            return
        if not here.out.json:
            columns = ("MEMBER", "STATUS", "SINCE", "ONLINE NODES", "OFFLINE NODES", "CONTRIBUTES")
            here.out.table(columns, [_presence_row(report) for report in reports])
        if not watch:
            return
        known = {report.member: report for report in reports}
        async for report in client.follow_presence():
            if here.out.json:
                here.out.answer(report)
            elif _shown(known.get(report.member)) != _shown(report):
                here.out.row((time.strftime("%H:%M:%S"), *_presence_row(report)))
            known[report.member] = report
    raise node_stopped()


def _shown(report: MemberPresenceInfo | None) -> Any:
    return report and msgspec.structs.replace(report, since_s=0.0, last_seen_s=0.0)


def _presence_row(report: MemberPresenceInfo) -> tuple[str, ...]:
    name = f"{report.member} (you)" if report.me else report.member
    at_s = report.since_s if report.online else report.last_seen_s
    since = duration_text(max(0.0, time.time() - at_s)) if at_s else "–"
    gives = f"{report.cpus:g} CPUs, {size_text(report.memory_bytes)}, {size_text(report.disk_bytes)} disk"
    return (
        name,
        "online" if report.online else "offline",
        since if report.online or not at_s else f"seen {since} ago",
        list_text(report.online_nodes),
        list_text(report.offline_nodes),
        gives if report.cpus or report.memory_bytes or report.disk_bytes else "–",
    )


async def set_role(
    here: Here,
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
    async with here.client() as client:
        answer = await client.set_role(name, role)
    report_group_change(here, answer, f"{name} now has the role {role}.")


async def rename_member(here: Here, name: MemberArgument, new: NewNameArgument) -> None:
    """Rename a member. You can rename yourself, and administrators can rename anyone.

    Examples:
        colla member rename ben benjamin
    """
    async with here.client() as client:
        answer = await client.rename_member(name, new)
    report_group_change(here, answer, f"Renamed {name} to {new}.")


async def remove_member(
    here: Here,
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
    changes remain valid, and later ones are ignored. Their services stop until someone runs
    `colla service transfer`. A person who was removed by mistake can be invited again as a new member.

    Examples:
        colla member rm ben --reason 'moved away'
        colla member rm otto --with-invited
    """
    along = ""
    if with_invited:
        async with here.client() as client:
            along = ", ".join(one.name for one in await client.list_invited_by(name))
    names = f"{name} and {along}" if along else name
    here.confirm(f"Remove {names} from the group permanently?", yes)
    async with here.client() as client:
        answer = await client.remove_member(name, reason, with_invited=with_invited)
    report_group_change(here, answer, f"Removed {names} from the group.")
