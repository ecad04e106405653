"""Fetches the services' fault tolerance for `colla deploy`, and words it for `status` and `why`."""

from __future__ import annotations

from collections.abc import Iterable

from colla.api.health import UNSPECIFIC_CODES, NodeDependency
from colla.api.services import FaultToleranceInfo
from colla.cli.context import CommandContext, poll_until
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.model.findings import Finding

SETTLE_S, SETTLE_POLL_S = 5.0, 0.25
"""How long a deploy waits for other nodes to get what they need to take over, and how often it asks."""
TRANSIENT_BLOCKERS = ("unverified", "unprepared", "data", "quorum", "disks", "files", "secrets")


async def note_fault_tolerance(context: CommandContext, client: Client, service: str, *, wait: bool) -> None:
    """Print whether a service that was just deployed would survive the failure of a node, if it is running.

    Args:
        wait: Give the other nodes up to `SETTLE_S` seconds to get its files, keys and volume.
    """

    async def assess() -> tuple[FaultToleranceInfo | None, bool]:
        report = next((one for one in await client.get_fault_tolerance() if one.service == service), None)
        return report, report is not None and await _may_improve(client, report)

    if context.out.json:
        return
    report, may_improve = await poll_until(assess, lambda found: not found[1], SETTLE_S * wait, SETTLE_POLL_S)
    if report is None:
        return
    if report.cause is not None and report.cause.code == "single_node":
        context.out.note(f"{service} has no spare until you add a node with `colla invite`.")
        return
    later = f"Other nodes may still be preparing. Check again with `colla why {service}`." * may_improve
    cause = None if may_improve else report.cause
    # A service that would stop is not expected to have the guarantee. `colla why` still mentions it.
    findings = [
        one for one in report.findings if report.outcome != "stops" or one.code != "guarantee_pending"
    ]
    context.out.note(f"{describe_tolerance(report.summary, cause, findings)} {later}".strip())


def describe_tolerance(summary: str, cause: Finding | None, findings: Iterable[Finding]) -> str:
    """Return a service's fault tolerance as a paragraph that gives each piece of advice once."""
    shown = [cause] if cause and cause.code not in UNSPECIFIC_CODES else []
    shown += [one for one in findings if cause is None or one.code != cause.code]
    if cause and cause.code in ("nodes_offline", "addresses_invalid"):
        # That finding counts only online nodes, and its advice to add a node would compete with the cause's.
        shown = [one for one in shown if one.code != "nodes_often_offline"]
    sentences = (
        text
        for one in shown
        for text in (one.text, one.hint, *(str(fix) for fix in one.fixes if fix.action != "explain_service"))
    )
    return " ".join(filter(None, dict.fromkeys((summary, *sentences))))


def describe_dependencies(dependencies: Iterable[NodeDependency]) -> list[str]:
    """Return for each node what its failure would stop apart from services, with the first fix."""
    by_node: dict[str, list[NodeDependency]] = {}
    for one in (one for one in dependencies if len(one.nodes) == 1):
        by_node.setdefault(one.nodes[0], []).append(one)
    return [
        f"If {node} failed, {', and '.join(one.effect for one in found)}. "
        f"{next((fix for one in found for fix in one.fixes), '')}".strip()
        for node, found in by_node.items()
    ]


def note_site_forecasts(context: CommandContext, report: FaultToleranceInfo) -> None:
    """Print what the loss of each site would do to a service, if the group has several."""
    for site, one in report.site_forecasts.items() if len(report.site_forecasts) > 1 else ():
        if one.outcome != "survives":
            effect = f"{'stops' if one.outcome == 'stops' else 'may stop'}: {one.reason}"
        elif one.remaining_nodes:
            effect = f"keeps running on {', '.join(one.remaining_nodes)}"
        else:
            effect = f"moves to {' or '.join(one.candidate_nodes)}"
        context.out.note(f"If the site {site} fails, {report.service} {effect}.")


async def _may_improve(client: Client, report: FaultToleranceInfo) -> bool:
    """Return whether all that is missing takes only time, and another node could run the service."""
    blockers = [one.blocked_by for one in report.forecasts.values() if one.outcome != "survives"]
    if not blockers or not all(one in TRANSIENT_BLOCKERS for one in blockers):
        return False
    try:
        why = await client.explain_placement(report.service)
    except CollaError as error:
        if error.code not in ("no_master", "timeout", "not_found"):
            raise
        return False
    return sum(line.status not in ("ineligible", "refused") for line in why.nodes) > 1
