"""Finds out why a service is down or has no spare, and words each cause once for all services that share it.

`status`, `why`, the dashboard and alerts take their sentences from here, so that they cannot disagree.

Invariant: whether a service is at risk comes only from `forecast_failure`. This module chooses the obstacle
that a person should remove first. Another one may appear after that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal, get_args

import msgspec
from msgspec.structs import replace

from colla.api.services import FailureForecastInfo, FaultToleranceInfo
from colla.core.contract.context import Context
from colla.core.node import Core
from colla.core.services.fault_tolerance import (
    NODE_BLOCKERS,
    GroupObservation,
    find_refusal,
    is_spare_asleep,
    list_missed_nodes,
)
from colla.core.volumes.placement import CONSISTENT_VOTERS_MIN, describe_candidate
from colla.model.contribution import PolicyRefusal
from colla.model.findings import Finding, FindingStatus, Fix
from colla.model.ids import NodeId, ServiceId
from colla.model.runtimes import explain_runtime_search, find_missing_runtimes, format_missing_runtimes
from colla.model.service import Service
from colla.node.monitoring.connectivity import NAMED_MAX, choose_cause, describe_silence, format_names

RiskCode = Literal[
    "computer_offline",
    "no_relay",
    "udp_blocked",
    "addresses_invalid",
    "nodes_offline",
    "site_offline",
    "spare_asleep",
    "copy_outdated",
    "single_node",
    "few_nodes",
    "few_volume_replicas",
    "single_gateway",
    "node_setting",
    "runtime_missing",
    "node_unfit",
    "spare_unconfirmed",
    "no_spare",
    "service_down",
]
RISK_CODES: Final = get_args(RiskCode)
RiskEffect = Literal["down", "stops", "unknown"]
EFFECTS: Final[dict[RiskEffect, tuple[FindingStatus, str, str]]] = {
    "down": ("problem", "is down", "are down"),
    "stops": ("warning", "has no spare", "have no spare"),
    "unknown": ("warning", "may have no spare", "may have no spare"),
}
"""The status of each effect and its wording for one and for several services, most urgent first."""
CALM_STATUSES: Final[dict[RiskCode, FindingStatus]] = {"spare_unconfirmed": "waiting", "spare_asleep": "ok"}
"""The causes that end by themselves."""
REFUSAL_FIXES: Final[dict[str, tuple[str, Fix]]] = {
    "paused": ("is paused", Fix("resume_node")),
    "no_egress": ("does not allow Internet access", Fix("allow_egress")),
    "port_25": ("does not allow port 25", Fix("allow_port_25")),
    "environment_not_given": ("does not offer the environment {environment}", Fix("allow_environment")),
}
"""The codes of `PolicyRefusal` that one setting of the node removes, each with what to say about the node."""


class RiskCause(msgspec.Struct, frozen=True):
    """Why a service is down or has no spare. Services with equal causes share one finding.

    Attributes:
        clause: The cause as the start of a sentence, or "" if only `reason` is known.
        reason: A clause about one service that can follow `because`.
        offline: The offline nodes that the service misses, if they are the cause.
    """

    code: RiskCode
    clause: str = ""
    hint: str = ""
    fixes: tuple[Fix, ...] = ()
    node: str = ""
    reason: str = ""
    offline: tuple[NodeId, ...] = ()


class ServiceAtRisk(msgspec.Struct, frozen=True):
    """A service that is down or would not certainly survive a failure, by its display name.

    `dependency` is the service that it uses, if the cause lies there. `remedy` would let it do without the
    offline nodes.
    """

    name: str
    effect: RiskEffect
    cause: RiskCause
    dependency: str = ""
    remedy: Fix | None = None


def list_risks(
    core: Core, observed: GroupObservation, reports: Iterable[FaultToleranceInfo]
) -> dict[ServiceId, ServiceAtRisk]:
    """Return the active services that are down or, according to `reports`, may have no spare."""
    forecasts = {report.service: tuple(report.forecasts.values()) for report in reports}
    risks = {}
    for service in (listed for listed in core.catalog.services() if listed.active):
        name = core.display_name(service)
        if risk := find_risk(core.context, observed, service, name, forecasts.get(name, ())):
            risks[service.id] = risk
    return risks


def find_risk(
    context: Context,
    observed: GroupObservation,
    service: Service,
    name: str,
    forecasts: Iterable[FailureForecastInfo],
) -> ServiceAtRisk | None:
    """Return why the active service `name` is down or has no spare, or None if it survives `forecasts`."""
    explain = (Fix("explain_service"),)
    state = observed.states.get(service.id)
    volume = observed.volumes.get(service.id)
    if state is not None and state.phase == "down":
        remedy = volume.remedy if volume else None
        # While the group is getting the service back by itself, nobody needs to look after the offline nodes.
        # The message about a damaged volume names them itself, after the disk.
        is_damaged = bool(volume and volume.blocker and volume.blocker.code == "volume_damaged")
        is_explained = state.is_progressing or is_damaged
        if not is_explained and (offline := list_missed_nodes(context, observed, service, "")):
            return ServiceAtRisk(name, "down", RiskCause("nodes_offline", offline=offline), remedy=remedy)
        hint = "" if state.advice == str(remedy) else state.advice
        cause = RiskCause("service_down", hint=hint, fixes=explain, reason=state.message)
        return ServiceAtRisk(name, "down", cause, remedy=remedy)
    if state is None or not state.is_serving:
        return None
    failing = [forecast for forecast in forecasts if forecast.outcome != "survives"]
    if (worst := min(failing, key=lambda forecast: forecast.outcome != "stops", default=None)) is None:
        return None
    used = context.catalog.by_name(worst.dependency) if worst.dependency else None
    found = _find_obstacle(context, observed, used or service, worst)
    cause = found or RiskCause("no_spare", fixes=explain, reason=worst.reason)
    risk = ServiceAtRisk(name, "stops" if worst.outcome == "stops" else "unknown", cause, worst.dependency)
    if worst.blocked_by in ("quorum", "disks") and any(map(context.is_often_off, cause.offline)):
        return replace(risk, remedy=Fix("make_available", worst.dependency or name))
    return risk


def _find_obstacle(
    context: Context, observed: GroupObservation, service: Service, forecast: FailureForecastInfo
) -> RiskCause | None:
    blocker = forecast.blocked_by
    nodes = context.membership.nodes()
    if len(nodes) == 1:
        return RiskCause("single_node", "This group has only one node", fixes=(Fix("invite"),))
    if is_spare_asleep(context, observed, service, blocker):
        return RiskCause("spare_asleep", "Laptops are off or asleep")
    if blocker and (offline := list_missed_nodes(context, observed, service, blocker)):
        volume = observed.volumes.get(service.id)
        if (
            blocker == "data"
            and volume
            and not volume.laptop_copies
            and all(map(context.is_often_off, offline))
        ):
            return RiskCause("copy_outdated", offline=offline)
        return RiskCause("nodes_offline", offline=offline)
    if blocker in ("unverified", "unprepared"):
        clause = "No other node has confirmed yet that it could take over"
        return RiskCause("spare_unconfirmed", clause, fixes=(Fix("explain_service"),))
    if blocker == "gateway" and service.id in observed.domains:
        clause = "A domain has only one working gateway"
        return RiskCause("single_gateway", clause, fixes=(Fix("explain_service"), Fix("show_domains")))
    if blocker not in NODE_BLOCKERS or forecast.outcome != "stops":
        return None
    needed = CONSISTENT_VOTERS_MIN if blocker in ("quorum", "disks") else 2
    is_about_volume = blocker in ("data", "quorum", "disks")
    if is_about_volume and service.volume_replicas < (needed if blocker == "disks" else 2):
        fix = Fix("scale_volume", value=str(CONSISTENT_VOTERS_MIN))
        count = "one node is" if service.volume_replicas == 1 else "two nodes are"
        return RiskCause("few_volume_replicas", f"Only {count} meant to store the data", fixes=(fix,))
    if is_about_volume:
        candidates = (describe_candidate(context, service, node) for node in context.presence.present())
        if (
            sum(bool(candidate and candidate.stable and candidate.willing) for candidate in candidates)
            >= needed
        ):
            return None  # The copies are still being made, or the volume's own findings say what is wrong.
    if refusal := _find_refusing_node(context, service):
        return refusal
    if not is_about_volume and len(context.executors_for(service.id)) >= needed:
        return None
    too_few = f"Fewer than {'three' if needed > 2 else 'two'}"
    if not service.specification.runs_on.allows_any:
        clause = f"{too_few} of the allowed nodes are available and usually on"
        hint = "`colla service runs-on SERVICE --add MEMBER` allows more."
        return RiskCause("few_nodes", clause, hint, fixes=(Fix("invite_own_node"),))
    return RiskCause("few_nodes", f"{too_few} nodes are available and usually on", fixes=(Fix("invite"),))


def _find_refusing_node(context: Context, service: Service) -> RiskCause | None:
    """Return the online node that is easiest to make fit for the service, if any is unfit."""
    causes = [
        _describe_refusal(context, service, node, refusal)
        for node in sorted(context.executors_for(service.id), key=context.node_name)
        if (refusal := find_refusal(context, service, node))
    ]
    return min(causes, key=lambda cause: cause.code == "node_unfit", default=None)


def _describe_refusal(context: Context, service: Service, node: NodeId, refusal: PolicyRefusal) -> RiskCause:
    name = context.node_name(node)
    specification = service.specification
    entry = context.presence.entry(node)
    lacks_processes = refusal.code == "environment_not_given" and specification.environment == "process"
    if lacks_processes and entry and entry.announcement.contribution.awaits_sandbox:
        clause = f"{name} lacks the sandbox bubblewrap"
        return RiskCause("runtime_missing", clause, fixes=(Fix("run_doctor", node=name),), node=name)
    if refusal.code in REFUSAL_FIXES:
        predicate, fix = REFUSAL_FIXES[refusal.code]
        value = specification.environment if fix.action == "allow_environment" else ""
        clause = f"{name} {predicate.format(environment=value)}"
        return RiskCause("node_setting", clause, fixes=(replace(fix, node=name, value=value),), node=name)
    if refusal.code == "runtime" and entry:
        required = specification.runtimes or {}
        missing = format_missing_runtimes(
            find_missing_runtimes(entry.announcement.contribution.runtimes, required)
        )
        hint = f"Install it there. {explain_runtime_search(required)}".strip()
        return RiskCause("runtime_missing", f"{name} lacks {missing}", hint, node=name)
    clause = f"{name} cannot take over ({refusal.reason})"
    return RiskCause("node_unfit", clause, fixes=(Fix("explain_service"),), node=name)


def group_by_cause(
    context: Context, observed: GroupObservation, risks: Iterable[ServiceAtRisk]
) -> list[Finding]:
    """Return one finding for each cause of `risks`, most urgent first. All offline nodes are one cause."""
    groups: dict[RiskCause, list[ServiceAtRisk]] = {}
    for risk in sorted(risks, key=lambda risk: (list(EFFECTS).index(risk.effect), risk.name)):
        groups.setdefault(replace(risk.cause, offline=()), []).append(risk)
    findings = []
    for cause, affected in groups.items():
        offline = dict.fromkeys(node for risk in affected for node in risk.cause.offline)
        is_down = affected[0].effect == "down"
        worded = cause
        if cause.code == "copy_outdated":
            names = " or ".join(sorted(map(context.node_name, offline))[:NAMED_MAX])
            clause = "No second computer has a copy from the last seven days"
            worded = replace(cause, clause=clause, hint=f"Switch on {names} until it has caught up.")
        elif offline:
            worded = _describe_offline(context, observed, offline, is_down)
        findings.append(_describe(worded, affected))
    return findings


def _describe_offline(
    context: Context, observed: GroupObservation, offline: Mapping[NodeId, None], is_down: bool
) -> RiskCause:
    names = sorted(map(context.node_name, offline))
    sites = list(dict.fromkeys(map(context.site_of, offline)))
    fixes = (Fix("explain_service"),) if is_down else ()
    code = choose_cause(observed.offline_causes.get(node, "nodes_offline") for node in offline)
    online_sites = map(context.site_of, context.presence.present())
    if code == "nodes_offline" and len(names) > 1 and len(sites) == 1 and sites[0] not in ("", *online_sites):
        clause = f"The site {sites[0]} ({format_names(names, 'nodes')}) is offline"
        return RiskCause("site_offline", clause, "Check its power and its network.", fixes)
    clause, hint = describe_silence(code, names, observed.relay_failures)
    return RiskCause(code, clause, hint, fixes, names[0] if len(names) == 1 else "")


def _describe(cause: RiskCause, affected: Sequence[ServiceAtRisk]) -> Finding:
    """Return the finding for the services `affected`, which are sorted by urgency."""
    effects = " and ".join(
        f"{format_names(names, 'apps')} {plural if len(names) > 1 else singular}"
        for effect, (_, singular, plural) in EFFECTS.items()
        if (names := [risk.name for risk in affected if risk.effect == effect])
    )
    conjunction = "each because" if len(affected) > 1 else "because"
    because = f", {conjunction} {cause.reason}" if cause.reason else ""
    text = f"{cause.clause}, so {effects}." if cause.clause else f"{effects}{because}."
    status = CALM_STATUSES.get(cause.code, EFFECTS[affected[0].effect][0])
    names = [risk.name for risk in affected]
    subject = (cause.clause and affected[0].dependency) or names[0]
    fixes = tuple(fix if fix.node else replace(fix, service=subject) for fix in cause.fixes)
    remedies = list(dict.fromkeys(risk.remedy for risk in affected if risk.remedy))
    fixes = (*remedies[:NAMED_MAX], *fixes)
    only = names[0] if len(names) == 1 else ""
    return Finding(status, cause.code, text, cause.hint, fixes, only, cause.node, tuple(names))
