"""`colla status`, which shows the state of all nodes and services."""

from __future__ import annotations

import asyncio

import msgspec

from colla.api.members import GroupStatusResponse, NodeSummary
from colla.api.services import ServiceInfo
from colla.cli.context import CommandContext
from colla.cli.output import format_count, format_duration, format_list, format_size
from colla.client.client import Client
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.findings import Finding, warn_about_service

FAILURE_QUERIES_MAX, FAILURE_QUERY_TIMEOUT_S, RECENT_FAILURE_S = 32, 1.0, 3600.0
"""`status` queries at most this many services, with this timeout, for failures up to this age."""


async def status(context: CommandContext) -> None:
    """Show the state of all nodes and services. The exit code is 1 if an active service is down.

    Examples:
        colla status
        colla status --json
    """
    async with context.open_client() as client:
        report = await client.get_status()
        failures, tolerance = await asyncio.gather(
            _find_recent_failures(client, report), client.get_fault_tolerance()
        )
    findings = (*report.findings, *failures, *(finding for one in tolerance for finding in one.findings))
    report = msgspec.structs.replace(report, findings=findings, fault_tolerance=tolerance)
    down = [item.name for item in report.services if item.active and not _count_ready(report, item)]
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


def _count_ready(report: GroupStatusResponse, service: ServiceInfo) -> int:
    """Return how many replicas can respond. One whose volume is not writable runs, but cannot."""
    is_blocked = any(
        one.code == "volume_unavailable" and one.service == service.name for one in report.findings
    )
    return 0 if is_blocked else len(service.locations)


async def _find_recent_failures(client: Client, report: GroupStatusResponse) -> list[Finding]:
    """Return a warning for each of this member's running services that has crashed recently.

    Such a service looks healthy, because it is restarted after each crash. Slow queries are skipped.
    """

    async def describe_failure(service: ServiceInfo) -> Finding | None:
        try:
            why = await asyncio.wait_for(client.explain_placement(service.name), FAILURE_QUERY_TIMEOUT_S)
        except (TimeoutError, CollaError):
            return None  # `status` must stay fast when nodes are unreachable, and already shows those nodes.
        for item in reversed(why.failures):
            if item.version == service.version and item.age_s < RECENT_FAILURE_S and not item.node_specific:
                failure = f"failed on {item.node} {format_duration(item.age_s)} ago"
                text = f"{service.name} is running, but {failure}. {item.cause}"
                return warn_about_service(service.name, "recent_crash", text, hint=item.hint)
        return None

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
                    f"{_count_ready(report, item)}/{item.desired_replicas}" if item.active else "–",
                    item.url,
                )
                for item in report.services
            ],
        )
        for tolerance in report.fault_tolerance:
            context.out.note(tolerance.summary)
    for text in _describe_forwarding(report):
        context.out.note(text)
    context.out.warn(*report.findings)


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


def format_node_status(node: NodeSummary) -> str:
    """Return one word for a node's state: `online`, `suspected` (not responding), `offline` or `left`.

    An online node is shown as `paused` if it runs no replicas for now, or `draining` if it is moving them
    away. A node that this one cannot see because of its version is `incompatible`.
    """
    if node.status != "online":
        return "incompatible" if node.incompatibility else node.status
    return "paused" if node.paused else "draining" if node.draining else "online"
