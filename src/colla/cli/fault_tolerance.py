"""Fetches the services' fault tolerance for `colla deploy`, and words it for `status` and `why`."""

from collections.abc import Iterable

from colla.api.health import NodeDependency
from colla.api.services import FaultToleranceInfo
from colla.cli.context import CommandContext, poll_until
from colla.client.client import Client
from colla.model import finding_kinds as kinds
from colla.model.errors import CollaError
from colla.model.findings import Finding

SETTLE_S = 5.0
"""How long a deploy waits for other nodes to get what they need to take over."""
SETTLE_POLL_S = 0.25
"""How often it asks during that time."""
TRANSIENT_BLOCKERS = ("unverified", "unprepared", "data", "quorum", "disks", "files", "secrets")


async def note_fault_tolerance(context: CommandContext, client: Client, service: str, *, wait: bool) -> None:
    """Print whether a service that was just deployed would survive the failure of a node, if it is running.

    Args:
        wait: Give the other nodes up to `SETTLE_S` seconds to get its files, keys and volume.
    """

    async def assess() -> tuple[FaultToleranceInfo | None, bool]:
        report = next(
            (candidate for candidate in await client.get_fault_tolerance() if candidate.service == service),
            None,
        )
        return report, report is not None and await _may_improve(client, report)

    if context.out.json:
        return
    report, may_improve = await poll_until(assess, lambda found: not found[1], SETTLE_S * wait, SETTLE_POLL_S)
    if report is None:
        return
    if report.cause is not None and report.cause.kind is kinds.SINGLE_NODE:
        if (await client.get_service(service)).specification.runs_on.allows_any:
            context.out.note(f"{service} has no spare until you add a node with `colla invite`.")
        else:
            context.out.note(
                f"{service} has no spare, and a new member's node will not run or store it. "
                "Add a node of your own with `colla invite --my-node`."
            )
        return
    later = ""
    if may_improve:
        later = f"Other nodes may still be preparing. Check again with `colla why {service}`."
    cause = None if may_improve else report.cause
    # A service that would stop is not expected to have the guarantee. `colla why` still mentions it.
    findings = [
        finding
        for finding in report.findings
        if report.outcome != "stops" or finding.kind is not kinds.GUARANTEE_PENDING
    ]
    if report.guarantee is not None and report.outcome == "survives":
        findings.append(report.guarantee)
    context.out.note(f"{describe_tolerance(report.summary, cause, findings)} {later}".strip())


def describe_tolerance(summary: str, cause: Finding | None, findings: Iterable[Finding]) -> str:
    """Return a service's fault tolerance as a paragraph that gives each piece of advice once."""
    shown = [cause] if cause and not (cause.kind.cause and cause.kind.cause.is_vague) else []
    shown += [finding for finding in findings if cause is None or finding.code != cause.code]
    if cause and cause.kind in (kinds.NODES_OFFLINE, kinds.ADDRESSES_INVALID):
        # That finding counts only online nodes, and its advice to add a node would compete with the cause's.
        shown = [finding for finding in shown if finding.kind is not kinds.NODES_OFTEN_OFFLINE]
    sentences = (
        text
        for finding in shown
        for text in (
            finding.text,
            finding.hint,
            *(str(fix) for fix in finding.fixes if fix.action != "explain_service"),
        )
    )
    return " ".join(filter(None, dict.fromkeys((summary, *sentences))))


def describe_dependencies(dependencies: Iterable[NodeDependency]) -> list[str]:
    """Return for each node what its failure would stop apart from services, with the first fix."""
    by_node: dict[str, list[NodeDependency]] = {}
    for dependency in dependencies:
        if len(dependency.nodes) == 1:
            by_node.setdefault(dependency.nodes[0], []).append(dependency)
    return [
        f"If {node} failed, {', and '.join(dependency.effect for dependency in found)}. "
        f"{next((fix for dependency in found for fix in dependency.fixes), '')}".strip()
        for node, found in by_node.items()
    ]


def note_site_forecasts(context: CommandContext, report: FaultToleranceInfo) -> None:
    """Print what the loss of each site would do to a service, if the group has several."""
    for site, forecast in report.site_forecasts.items() if len(report.site_forecasts) > 1 else ():
        if forecast.outcome != "survives":
            effect = f"{'stops' if forecast.outcome == 'stops' else 'may stop'}: {forecast.reason}"
        elif forecast.remaining_nodes:
            effect = f"keeps running on {', '.join(forecast.remaining_nodes)}"
        else:
            effect = f"moves to {' or '.join(forecast.candidate_nodes)}"
        context.out.note(f"If the site {site} fails, {report.service} {effect}.")


async def _may_improve(client: Client, report: FaultToleranceInfo) -> bool:
    """Return whether all that is missing takes only time, and another node could run the service."""
    blockers = [
        forecast.blocked_by for forecast in report.forecasts.values() if forecast.outcome != "survives"
    ]
    if not blockers or not all(blocker in TRANSIENT_BLOCKERS for blocker in blockers):
        return False
    try:
        why = await client.explain_placement(report.service)
    except CollaError as error:
        if error.code not in ("no_master", "timeout", "not_found"):
            raise
        return False
    return sum(line.status not in ("ineligible", "refused") for line in why.nodes) > 1
