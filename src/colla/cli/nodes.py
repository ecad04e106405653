"""Commands on all nodes of the group: `colla node ls`, `inspect`, `rename` and `rm`, and `colla status`."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import msgspec
import typer

from colla.api.types import GroupStatusResponse, NodeSummary, ServiceInfo
from colla.cli.command import Here, NewNameArgument, ReasonOption, YesOption, report_group_change
from colla.cli.completion import complete_nodes
from colla.cli.output import count_text, duration_text, list_text, size_text
from colla.client.client import Client
from colla.model.contribution import ALL_AGENTS
from colla.model.errors import CollaError

ASKED_MAX, ASKING_S, LATELY_S = 32, 1.0, 3600.0
"""`status` asks after so many programs, waits so long for that, and tells of failures of this age."""

NodeArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="The name of the node.", autocompletion=complete_nodes)
]
NODE_COLUMNS = (
    "NODE",
    "MEMBER",
    "STATUS",
    "SINCE",
    "AGENTS",
    "ENVIRONMENTS",
    "CPUS",
    "MEMORY",
    "DISK",
    "PATH",
)


async def list_nodes(here: Here) -> None:
    """List the nodes of the group, their status, and what they contribute.

    Examples:
        colla node ls
        colla node ls --json | jq '.[].name'
    """
    async with here.client() as client:
        found = await client.list_nodes()
    here.out.rows(found, NODE_COLUMNS, _node_row)


async def inspect_node(
    here: Here,
    name: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="The node. Default: this node.", autocompletion=complete_nodes),
    ] = None,
) -> None:
    """Show the status, the contribution and the labels of one node.

    Examples:
        colla node inspect
        colla node inspect attic
    """
    async with here.client() as client:
        found = [one for one in await client.list_nodes() if (one.me if name is None else one.name == name)]
    if not found:
        text = f"The group has no node named {name}." if name else "This node has not joined the group yet."
        raise CollaError("not_found", text, "Run `colla node ls` to list the nodes.")
    node = found[0]
    if here.out.json:
        here.out.answer(node)
        return
    labels = list_text([f"{key}={value}" for key, value in node.labels.items()])
    columns = zip(map(str.lower, NODE_COLUMNS), _node_row(node), strict=True)
    here.out.pairs([*columns, ("labels", labels), ("id", node.node)])


def _node_row(node: NodeSummary) -> tuple[str, ...]:
    name = f"{node.name} (this node)" if node.me else node.name
    agents = "all" if len(node.agents) == len(ALL_AGENTS) else list_text(node.agents)
    way = node.path
    if node.rtt_ms:
        way = f"{way} {node.rtt_ms:.0f} ms".strip()
    return (
        name,
        node.member,
        presence_text(node),
        duration_text(max(0.0, time.time() - node.since_s)) if node.since_s else "–",
        agents,
        list_text(node.environments),
        f"{node.cpus:g}",
        size_text(node.memory_bytes),
        size_text(node.disk_bytes),
        way or "–",
    )


def presence_text(node: NodeSummary) -> str:
    """Return a node's status: online, paused, draining, suspected, offline or left."""
    if node.status != "online":
        return node.status
    return "paused" if node.paused else "draining" if node.draining else "online"


async def rename_node(here: Here, name: NodeArgument, new: NewNameArgument) -> None:
    """Rename a node. You can rename your own nodes, and administrators can rename any node.

    Examples:
        colla node rename laptop attic
    """
    async with here.client() as client:
        answer = await client.rename_node(name, new)
    report_group_change(here, answer, f"Renamed {name} to {new}.")


async def remove_node(
    here: Here, name: NodeArgument, reason: ReasonOption = "", yes: YesOption = False
) -> None:
    """Remove a lost or sold node from the group permanently.

    You can remove your own nodes, and administrators can remove any node. The node is disconnected and its
    keys are revoked. Its owner stays a member and can add a new node with `colla invite --my-node`. If they
    have no node left, an administrator runs `colla invite --member MEMBER`.

    Examples:
        colla node rm laptop --reason 'lost on the train'
    """
    here.confirm(f"Remove the node {name} from the group permanently?", yes)
    async with here.client() as client:
        answer = await client.remove_node(name, reason)
    report_group_change(here, answer, f"Removed the node {name} from the group.")


async def status(here: Here) -> None:
    """Show the state of all nodes and services. The exit code is 1 if an active service is down.

    Examples:
        colla status
        colla status --json
    """
    async with here.client() as client:
        report = await client.get_status()
        report = msgspec.structs.replace(
            report, warnings=(*report.warnings, *await _failed_lately(client, report))
        )
    down = [each.name for each in report.services if each.active and not each.locations]
    if here.out.json:
        here.out.answer(report)
    else:
        _show_status(here, report)
    if not report.node.joined:
        raise CollaError(
            "not_joined", report.node.join_error or "This node has not been admitted to the group yet."
        )
    if down:
        hint = f"Run `colla why {down[0]}` for details."
        raise CollaError("service_down", f"No replica of {list_text(down)} is ready.", hint)


async def _failed_lately(client: Client, report: GroupStatusResponse) -> list[str]:
    """A program that is started again after each crash looks well: its owner is told, if the group answers at
    once.
    """

    async def ask(service: ServiceInfo) -> str:
        try:
            why = await asyncio.wait_for(client.explain_placement(service.name), ASKING_S)
        except (TimeoutError, CollaError):
            return ""  # The glance is most needed while computers do not answer, and it shows those.
        for one in reversed(why.failures):
            if one.version == service.version and one.age_s < LATELY_S and not one.node_specific:
                failure = f"failed on {one.node} {duration_text(one.age_s)} ago"
                return f"{service.name} is running, but {failure}. {one.cause} {one.hint}"
        return ""

    own = [
        each
        for each in report.services
        if each.owner == report.node.member_name
        and each.locations
        and each.specification.environment != "static"
    ]
    return list(filter(None, await asyncio.gather(*map(ask, own[:ASKED_MAX]))))


def _show_status(here: Here, report: GroupStatusResponse) -> None:
    node = report.node
    present = sum(each.status == "online" for each in report.nodes)
    nodes = count_text(sum(each.status != "left" for each in report.nodes), "node")
    here.out.say(
        f"{node.group_name}: {present} of {nodes} online. This node is {node.name} (owner: "
        f"{node.member_name})."
    )
    here.out.table(
        ("NODE", "MEMBER", "STATUS"),
        [(each.name, each.member, presence_text(each)) for each in report.nodes],
    )
    if report.services:
        if here.out.terminal:
            here.out.say("")
        here.out.table(
            ("SERVICE", "STATUS", "REPLICAS", "URL"),
            [
                (
                    each.name,
                    "active" if each.active else "inactive",
                    f"{len(each.locations)}/{each.desired_replicas}" if each.active else "–",
                    each.url,
                )
                for each in report.services
            ],
        )
    for text in report.warnings:
        here.out.warn(text)
