"""API routes for fault tolerance. `node/monitoring/fault_tolerance.py` makes the reports."""

from __future__ import annotations

from collections.abc import Iterator

from colla.api.health import NodeDependency
from colla.api.local_node import AbsenceQuery
from colla.api.services import FailureForecastInfo, FaultToleranceInfo
from colla.core.node import Core
from colla.core.services.fault_tolerance import forecast_ignoring_uses
from colla.model import finding_kinds as kinds
from colla.model.contribution import LAN_ADDRESS
from colla.model.findings import Finding, Fix, warn_about_service
from colla.node.api.alerts import describe_subscription
from colla.node.api.routes import ApiCall, NodeComponents, RouteTable
from colla.node.monitoring.connectivity import format_names
from colla.node.monitoring.fault_tolerance import assess_fault_tolerance, describe_absence, observe_group
from colla.node.runner import now

routes = RouteTable()


@routes.get("fault-tolerance", dashboard="read")
async def _get_fault_tolerance(call: ApiCall[None]) -> tuple[FaultToleranceInfo, ...]:
    """Report for each running service whether it would survive the failure of any one node."""
    return await assess_fault_tolerance(call.node)


@routes.get("nodes/{name}/what-if", "not_found")
async def _forecast_node_failure(call: ApiCall[None]) -> tuple[FailureForecastInfo, ...]:
    """Predict what would happen to the services that depend on a node if that node failed now."""
    name = call.core.node_name(call.resolve_node(call.path["name"]))
    reports = await assess_fault_tolerance(call.node)
    return tuple(report.forecasts[name] for report in reports if name in report.forecasts)


@routes.get("node/absence")
async def _describe_absence(call: ApiCall[AbsenceQuery]) -> tuple[Finding, ...]:
    """Say what stopping or pausing this node would do to the running services, one finding for each."""
    core = call.core
    observed = await observe_group(call.node)
    findings = []
    for forecast in forecast_ignoring_uses(core.context, observed, core.identity.node):
        effect = describe_absence(
            core, forecast, observed.volumes.get(forecast.service), call.body.stays_online
        )
        if effect and (service := core.catalog.service(forecast.service)):
            name = core.display_name(service)
            findings.append(
                warn_about_service(name, kinds.NODE_NEEDED, f"Without this node, {name} {effect}.")
            )
    return tuple(findings)


def list_dependencies(node: NodeComponents) -> tuple[NodeDependency, ...]:
    """Return the nodes on which the local member's alerts and backups depend, and the phones on a LAN."""
    core = node.core
    found = [*_find_alert_dependency(core), *_list_backup_dependencies(node)]
    if any(token.state == "valid" for token in core.members.access_tokens.list_all(now())):
        sites: dict[str, list[str]] = {}
        for entry in filter(None, map(core.presence.entry, core.presence.present())):
            contribution = entry.announcement.contribution
            if contribution.gateway.startswith(f"{LAN_ADDRESS}:"):
                name = core.node_name(entry.node)
                sites.setdefault(contribution.site or name, []).append(name)
        effect = "phones in that home would lose access"
        found += (NodeDependency("phones", tuple(names), effect) for names in sites.values())
    return tuple(found)


def _find_alert_dependency(core: Core) -> Iterator[NodeDependency]:
    subscriptions = [
        describe_subscription(core, subscription) for subscription in core.alerts.subscriptions.list_own()
    ]
    alerting = [subscription for subscription in subscriptions if not subscription.heartbeat]
    if ready := sorted(
        {at.node for subscription in alerting for at in subscription.senders if at.state == "ready"}
    ):
        fixes = [
            fix for subscription in alerting for finding in subscription.findings for fix in finding.fixes
        ]
        yield NodeDependency("alerts", tuple(ready), "no alert would be sent", tuple(fixes[:1]))


def _list_backup_dependencies(node: NodeComponents) -> Iterator[NodeDependency]:
    """Yield the member's online nodes, of which any can make backups, and each node that stores some."""
    core = node.core
    me = node.core.membership.owner_of(node.core.identity.node)
    schedules = [found for found in node.backups.list_schedules() if found.interval_s and not found.is_lost]
    if not schedules:
        return
    online = {
        core.node_name(node_id): core.membership.owner_of(node_id) for node_id in core.presence.present()
    }
    own = tuple(sorted(name for name, owner in online.items() if owner == me))
    fixes = (Fix("invite_own_node"),) if len(own) == 1 else ()
    yield NodeDependency("backups", own, "backups would stop", fixes)
    for name in sorted(online):
        stored = [schedule.service for schedule in schedules if schedule.repository == f"node:{name}"]
        if stored and (name,) != own:
            yield NodeDependency(
                "backups", (name,), f"the backups of {format_names(stored, 'apps')} would stop"
            )
