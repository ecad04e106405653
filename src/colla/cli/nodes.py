"""Commands on all nodes of the group: `colla node ls`, `inspect`, `rename` and `rm`, and `colla status`."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import msgspec
import typer

from colla.api.types import GroupStatusResponse, NodeSummary, ServiceInfo
from colla.cli.command import CommandContext, NewNameArgument, ReasonOption, YesOption, report_group_change
from colla.cli.completion import complete_nodes
from colla.cli.fault_tolerance import fetch_fault_tolerance
from colla.cli.output import format_count, format_duration, format_list, format_size
from colla.client.client import Client
from colla.model.contribution import ALL_AGENTS, AgentKind
from colla.model.errors import CollaError

FAILURE_QUERIES_MAX, FAILURE_QUERY_TIMEOUT_S, RECENT_FAILURE_S = 32, 1.0, 3600.0
"""`status` queries at most this many services, with this timeout, for failures up to this age."""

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
    "VERSION",
)


async def list_nodes(context: CommandContext) -> None:
    """List the nodes of the group, their status, what they contribute, and their versions.

    Examples:
        colla node ls
        colla node ls --json | jq '.[].name'
    """
    async with context.open_client() as client:
        found = await client.list_nodes()
    context.out.print_rows(found, NODE_COLUMNS, _format_node_row)
    for text in () if context.out.json else filter(None, (node.incompatibility for node in found)):
        context.out.warn(text)


async def inspect_node(
    context: CommandContext,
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
    async with context.open_client() as client:
        found = [
            item for item in await client.list_nodes() if (item.me if name is None else item.name == name)
        ]
    if not found:
        text = f"The group has no node named {name}." if name else "This node has not joined the group yet."
        raise CollaError("not_found", text, "Run `colla node ls` to list the nodes.")
    node = found[0]
    if context.out.json:
        context.out.print_json(node)
        return
    labels = format_list([f"{key}={value}" for key, value in node.labels.items()])
    platform = f"{node.platform}, Python {node.python}" if node.platform else "–"
    columns = zip(map(str.lower, NODE_COLUMNS), _format_node_row(node), strict=True)
    context.out.print_pairs([*columns, ("platform", platform), ("labels", labels), ("id", node.node)])


def _format_node_row(node: NodeSummary) -> tuple[str, ...]:
    name = f"{node.name} (this node)" if node.me else node.name
    agents = "all" if len(node.agents) == len(ALL_AGENTS) else format_list(node.agents)
    connection = f"{node.path} by {node.forwarder}" if node.forwarder else node.path
    if node.rtt_ms:
        connection = f"{connection} {node.rtt_ms:.0f} ms".strip()
    return (
        name,
        node.member,
        format_node_status(node),
        format_duration(max(0.0, time.time() - node.since_s)) if node.since_s else "–",
        agents,
        format_list(node.environments),
        f"{node.cpus:g}",
        format_size(node.memory_bytes),
        format_size(node.disk_bytes),
        connection or "–",
        node.version or "–",
    )


def format_node_status(node: NodeSummary) -> str:
    """Return one word for a node's state: `online`, `suspected` (not responding), `offline` or `left`.

    An online node is shown as `paused` if it runs no replicas for now, or `draining` if it is moving them
    away. A node that this one cannot see because of its version is `incompatible`.
    """
    if node.status != "online":
        return "incompatible" if node.incompatibility else node.status
    return "paused" if node.paused else "draining" if node.draining else "online"


async def rename_node(context: CommandContext, name: NodeArgument, new: NewNameArgument) -> None:
    """Rename a node. You can rename your own nodes, and administrators can rename any node.

    Examples:
        colla node rename laptop attic
    """
    async with context.open_client() as client:
        response = await client.rename_node(name, new)
    report_group_change(context, response, f"Renamed {name} to {new}.")


async def remove_node(
    context: CommandContext, name: NodeArgument, reason: ReasonOption = "", yes: YesOption = False
) -> None:
    """Remove a lost or sold node from the group permanently.

    You can remove your own nodes, and administrators can remove any node. The node is disconnected and its
    keys are revoked. Its owner stays a member and can add a new node with `colla invite --my-node`. If they
    have no node left, an administrator runs `colla invite --member MEMBER`.

    Examples:
        colla node rm laptop --reason 'lost on the train'
    """
    context.confirm(f"Remove the node {name} from the group permanently?", yes)
    async with context.open_client() as client:
        response = await client.remove_node(name, reason)
    report_group_change(context, response, f"Removed the node {name} from the group.")


async def status(context: CommandContext) -> None:
    """Show the state of all nodes and services. The exit code is 1 if an active service is down.

    Examples:
        colla status
        colla status --json
    """
    async with context.open_client() as client:
        report = await client.get_status()
        failures, tolerance = await asyncio.gather(
            _find_recent_failures(client, report), fetch_fault_tolerance(client)
        )
    pending = filter(
        None, (text for one in tolerance for text in (one.volume_warning, one.guarantee_warning))
    )
    warnings = (*report.warnings, *failures, *pending)
    report = msgspec.structs.replace(report, warnings=warnings, fault_tolerance=tolerance)
    down = [item.name for item in report.services if item.active and not item.locations]
    if context.out.json:
        context.out.print_json(report)
    else:
        _show_status(context, report)
    if not report.node.joined:
        raise CollaError(
            "not_joined",
            report.node.join_error or "This node has not been admitted to the group yet.",
            "Run `colla node logs` for details.",
        )
    if down:
        hint = f"Run `colla why {down[0]}` for details."
        raise CollaError("service_down", f"No replica of {format_list(down)} is ready.", hint)


async def _find_recent_failures(client: Client, report: GroupStatusResponse) -> list[str]:
    """Return a warning for each of this member's running services that has crashed recently.

    Such a service looks healthy, because it is restarted after each crash. Slow queries are skipped.
    """

    async def describe_failure(service: ServiceInfo) -> str:
        try:
            why = await asyncio.wait_for(client.explain_placement(service.name), FAILURE_QUERY_TIMEOUT_S)
        except (TimeoutError, CollaError):
            return ""  # `status` must stay fast when nodes are unreachable, and it already shows those nodes.
        for item in reversed(why.failures):
            if item.version == service.version and item.age_s < RECENT_FAILURE_S and not item.node_specific:
                failure = f"failed on {item.node} {format_duration(item.age_s)} ago"
                return f"{service.name} is running, but {failure}. {item.cause} {item.hint}"
        return ""

    own = [
        item
        for item in report.services
        if item.owner == report.node.member_name
        and item.locations
        and item.specification.environment != "static"
    ]
    return list(filter(None, await asyncio.gather(*map(describe_failure, own[:FAILURE_QUERIES_MAX]))))


def _show_status(context: CommandContext, report: GroupStatusResponse) -> None:
    node = report.node
    online = sum(item.status == "online" for item in report.nodes)
    nodes = format_count(sum(item.status != "left" for item in report.nodes), "node")
    context.out.print_text(
        f"{node.group_name}: {online} of {nodes} online. This node is {node.name} (owner: "
        f"{node.member_name})."
    )
    context.out.print_table(
        ("NODE", "MEMBER", "STATUS"),
        [(item.name, item.member, format_node_status(item)) for item in report.nodes],
    )
    if report.services:
        if context.out.is_terminal:
            context.out.print_text("")
        context.out.print_table(
            ("SERVICE", "STATUS", "REPLICAS", "URL"),
            [
                (
                    item.name,
                    "active" if item.active else "inactive",
                    f"{len(item.locations)}/{item.desired_replicas}" if item.active else "–",
                    item.url,
                )
                for item in report.services
            ],
        )
        for tolerance in report.fault_tolerance:
            context.out.note(tolerance.summary)
    for text in _describe_forwarding(report):
        context.out.note(text)
    for text in report.warnings:
        context.out.warn(text)


def _describe_forwarding(report: GroupStatusResponse) -> list[str]:
    """Return sentences about the forwarders that this node depends on, and what it forwards itself."""
    lines = [
        f"This node reaches {item.name} through {item.forwarder}." for item in report.nodes if item.forwarder
    ]
    node = report.node
    if node.forwarded_bytes:
        size = format_size(node.forwarded_bytes)
        lines.append(f"This node has forwarded {size} between other nodes since it started.")
    # A contribution from before forwarding existed is unset, and its owner has never been asked.
    if node.contribution.forwarding is msgspec.UNSET and node.contribution.has_agent(AgentKind.GROUP):
        lines.append(
            "This node does not forward traffic between nodes that cannot reach each other. Decide with "
            "`colla node contribute --forwarding` or `--no-forwarding`."
        )
    return lines
