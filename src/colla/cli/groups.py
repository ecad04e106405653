"""`colla group ls`, `inspect`, `audit` and `leave`. `create` and `join` start a node and are in `cli.up`."""

from __future__ import annotations

from typing import Annotated

import typer

from colla.api.paths import ARCHIVE_DIRECTORY, archive_group_directory, list_group_directories
from colla.cli.command import Here, YesOption
from colla.cli.local_node import STOP_TIMEOUT_S, relay_shutdown_progress, wait_or_kill
from colla.cli.output import moment_text, short_id
from colla.cli.up import look


async def list_groups(here: Here) -> None:
    """List the groups that this computer is in.

    Each group has its own node, port and gateway. If there are several, select one with `--group NAME`.

    Examples:
        colla group ls
    """
    found = [await look(directory) for directory in list_group_directories(here.home)]
    if here.out.json:
        here.out.answer(found)
        return
    rows = [
        (
            each.name,
            "running" if each.running else "stopped",
            each.node or "–",
            each.member or "–",
            f"http://NAME.localhost:{each.gateway.rpartition(':')[2]}/" if each.gateway else "–",
            str(each.port) if each.port else "–",
        )
        for each in found
    ]
    here.out.table(("GROUP", "STATUS", "NODE", "MEMBER", "SERVICE URL", "PORT"), rows)


async def inspect_group(here: Here) -> None:
    """Show details of the group and of this node's membership.

    Examples:
        colla group inspect
    """
    async with here.client() as client:
        node = await client.get_node()
        members = await client.list_members()
    if here.out.json:
        here.out.answer(node)
        return
    here.out.pairs(
        (
            ("group", node.group_name),
            ("id", node.group),
            ("election", node.election),
            ("members", str(len(members))),
            ("you", node.member_name),
            ("this node", f"{node.name} ({short_id(node.node)})"),
            ("directory", str(here.directory())),
        )
    )


async def audit(here: Here) -> None:
    """Show the audit log: joins, role changes, removals, access tokens, `exec` calls and key distribution.

    Membership changes are kept permanently. Each node keeps its own last 1,000 `exec` calls (with their
    arguments) and secret key transfers. Those of other nodes appear for as long as the group keeps their
    events.

    Examples:
        colla group audit
        colla group audit | grep exec
    """
    async with here.client() as client:
        found = await client.get_audit_log()
    columns = ("TIME", "KIND", "REPORTED BY", "EVENT")
    here.out.rows(found, columns, lambda line: (moment_text(line.at_s), line.kind, line.node, line.text))


async def leave(
    here: Here,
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
    other
    nodes stay in the group. If this is your last node, your membership ends, and your services stop until
    someone runs `colla service transfer`.

    Examples:
        colla group leave
        colla group leave --now --yes
    """
    directory = here.directory()
    async with here.client() as client:
        node = await client.get_node()
        fate = "deleted" if delete else f"moved to {here.home / ARCHIVE_DIRECTORY}"
        here.out.note(
            f"{node.name} will leave {node.group_name} and stop. Its keys and files will be {fate}."
        )
        here.confirm("Leave the group?", yes)
        with relay_shutdown_progress(here), here.out.progress("moving replicas and leaving the group"):
            await client.leave(skip_drain=now, force=force)
            await wait_or_kill(here, node.pid, STOP_TIMEOUT_S)
    kept = None
    if delete:
        from colla.client.engine import remove_with_volumes

        remove_with_volumes(directory)
    else:
        kept = archive_group_directory(directory)
    here.out.result(
        {"left": node.group_name, "archive": str(kept) if kept else ""},
        f"{node.name} has left {node.group_name}." + (f" Its files are in {kept}." if kept else ""),
    )
