"""`colla group ls`, `inspect`, `audit` and `leave`. `create` and `join` start a node and are in `cli.up`."""

from __future__ import annotations

from typing import Annotated

import typer

from colla.api.paths import ARCHIVE_DIRECTORY, archive_group_directory, list_group_directories
from colla.cli.command import CommandContext, YesOption, identify_node
from colla.cli.local_node import STOP_TIMEOUT_S, relay_shutdown_progress, wait_or_kill
from colla.cli.output import format_time, shorten_id
from colla.cli.up import read_group_status


async def list_groups(context: CommandContext) -> None:
    """List the groups that this computer is in.

    Each group has its own node, port and gateway. If there are several, select one with `--group NAME`.

    Examples:
        colla group ls
    """
    found = [await read_group_status(directory) for directory in list_group_directories(context.home)]
    if context.out.json:
        context.out.print_json(found)
        return
    rows = [
        (
            item.name,
            "running" if item.running else "stopped",
            item.node or "–",
            item.member or "–",
            f"http://NAME.localhost:{item.gateway.rpartition(':')[2]}/" if item.gateway else "–",
            str(item.port) if item.port else "–",
        )
        for item in found
    ]
    context.out.print_table(("GROUP", "STATUS", "NODE", "MEMBER", "SERVICE URL", "PORT"), rows)


async def inspect_group(context: CommandContext) -> None:
    """Show details of the group and of this node's membership.

    Examples:
        colla group inspect
    """
    async with context.open_client() as client:
        node = await client.get_node()
        members = await client.list_members()
    if context.out.json:
        context.out.print_json(node)
        return
    context.out.print_pairs(
        (
            ("group", node.group_name),
            ("id", node.group),
            ("election", node.election),
            ("members", str(len(members))),
            ("you", node.member_name),
            ("this node", f"{node.name} ({shorten_id(node.node)})"),
            ("directory", str(context.find_group_directory())),
        )
    )


async def show_audit_log(context: CommandContext) -> None:
    """Show the audit log: joins, role changes, removals, access tokens, `exec` calls and key distribution.

    Membership changes are kept permanently. Each node keeps its own last 1,000 `exec` calls (with their
    arguments) and secret key transfers. Those of other nodes appear for as long as the group keeps their
    events.

    Examples:
        colla group audit
        colla group audit | grep exec
    """
    async with context.open_client() as client:
        found = await client.get_audit_log()
    columns = ("TIME", "KIND", "REPORTED BY", "EVENT")
    context.out.print_rows(
        found, columns, lambda line: (format_time(line.at_s), line.kind, line.node, line.text)
    )


async def leave(
    context: CommandContext,
    now: Annotated[
        bool, typer.Option("--now", help="Do not wait for replicas to move to other nodes.")
    ] = False,
    delete: Annotated[
        bool, typer.Option("--delete", help="Delete the node's keys and files instead of archiving them.")
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Leave even as the only administrator. The longest-standing member takes over."
        ),
    ] = False,
    yes: YesOption = False,
) -> None:
    """Remove this node from the group permanently. This needs no other node and no approval.

    The node's replicas first move to other nodes. Then the node stops and its directory is archived. Your
    other nodes stay in the group. If this is your last node, your membership ends, and your services stop
    until someone runs `colla service transfer`.

    Examples:
        colla group leave
        colla group leave --now --yes
    """
    directory = context.find_group_directory()
    async with context.open_client() as client:
        node = await client.get_node()
        process = identify_node(directory, node.pid)
        outcome = "deleted" if delete else f"moved to {context.home / ARCHIVE_DIRECTORY}"
        context.out.note(
            f"{node.name} will leave {node.group_name} and stop. Its keys and files will be {outcome}."
        )
        context.confirm("Leave the group?", yes)
        with (
            relay_shutdown_progress(context),
            context.out.show_progress("moving replicas and leaving the group"),
        ):
            await client.leave(skip_drain=now, force=force)
            await wait_or_kill(context, process, STOP_TIMEOUT_S)
    archive = None
    if delete:
        from colla.client.engine import remove_with_volumes

        remove_with_volumes(directory)
    else:
        archive = archive_group_directory(directory)
    context.out.print_result(
        {"left": node.group_name, "archive": str(archive) if archive else ""},
        f"{node.name} has left {node.group_name}." + (f" Its files are in {archive}." if archive else ""),
    )
