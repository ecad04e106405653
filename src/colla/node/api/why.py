"""The API route behind `colla why`, which explains where a service runs and what keeps it from running."""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec

from colla.api.services import NodePlacementInfo, ReplicaFailureInfo, WhyQuery, WhyResponse
from colla.core.node import Core
from colla.core.services.discovery import ExplainService
from colla.core.services.mastership import SERVING
from colla.core.services.messages import PlacementExplanation
from colla.core.volumes.requests import DescribeVolume
from colla.model import finding_kinds as kinds
from colla.model.base_url import choose_base_url
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import NodeId
from colla.model.service import Service, check_complete
from colla.model.volume import VolumeStatus
from colla.node.api.container_output import explain_containers
from colla.node.api.routes import ApiCall, RouteTable
from colla.node.api.services import refresh_locations
from colla.node.api.succession import warn_about_owner
from colla.node.api.volumes import list_undismissed_losses
from colla.node.domains.proposals import propose_base_url
from colla.node.monitoring.capture_report import check_capture, check_waits, fetch_capture_report
from colla.node.monitoring.connectivity import check_network, explain_isolation
from colla.node.monitoring.fault_tolerance import assess_fault_tolerance
from colla.node.runner import now
from colla.project.diagnosis import NO_OUTPUT, diagnose_failure
from colla.tasks import run_all

routes = RouteTable()


def _require_active(core: Core, service: Service) -> None:
    if service.active:
        return
    if ownerless := warn_about_owner(core, service):
        raise CollaError("inactive", ownerless.text, ownerless.advice)
    if service.restore_source:
        check_complete(service)
    hint = f"Run `colla start {core.display_name(service)}` to start it."
    raise CollaError("inactive", "The service is not active, so it has no replicas.", hint)


@routes.get("services/{name}/why", "not_found", "inactive", "not_ready", "timeout", dashboard="read")
async def _explain_placement(call: ApiCall[WhyQuery]) -> WhyResponse:
    """Explain the placement of a service's replicas, including recent failures."""
    service = call.resolve_service()
    core = call.core
    _require_active(core, service)
    if not core.services.user.is_watching(service.id):
        await refresh_locations(call, service)
    status: VolumeStatus | None = (
        await call.submit(DescribeVolume(service.id)) if service.volume_replicas else None
    )
    try:
        found: PlacementExplanation = await call.submit(ExplainService(service.id))
    except CollaError as error:
        if error.code != "no_master":
            raise
        full = await _list_full_nodes(call, service) if call.body.advice else []
        raise _make_no_master_error(call, service, status, full) from error
    lines = tuple(
        NodePlacementInfo(
            core.node_name(NodeId(line.node)),
            line.verdict,
            line.reason,
            line.score,
            line.code,
            line.needed,
        )
        for line in found.lines
    )
    state = core.services.user.get_state(service, now(), status)
    if state.phase == "down" and status is not None:
        lines = tuple(map(_mark_blocked, lines))
    tolerance = None
    advice: tuple[Finding, ...] = ()
    if call.body.advice:
        assessed, full = await run_all(assess_fault_tolerance(call.node), _list_full_nodes(call, service))
        tolerance = next(
            (report for report in assessed if report.service == core.display_name(service)), None
        )
        stated = tolerance.cause.code if tolerance and tolerance.cause else ""
        network = [finding for finding in check_network(core, call.node.links) if finding.code != stated]
        advice = (*full, *network, *await _address_advice(call, service), *_list_task_failures(call))
        hosts = [replica.node for replica in found.replicas] or core.context.executors_for(service.id)
        storing = [replica.node for replica in status.replicas] if status else []
        advice += _warn_about_slow_disks(call, [found.master, *hosts, *storing])
        if ownerless := warn_about_owner(core, service):
            advice += (ownerless,)
    volume_findings = await _check_volume(call, service, status) if status else ()
    return WhyResponse(
        service=core.display_name(service),
        master=core.node_name(found.master),
        term=found.term,
        desired_replicas=found.wanted,
        running_replicas=found.running,
        nodes=lines,
        history=found.history,
        findings=(*await explain_containers(call, service, state, found.replicas), *volume_findings),
        failures=await _collect_failures(call, service, found),
        serving_versions=tuple(replica.version for replica in found.replicas if replica.phase in SERVING),
        advice=advice,
        missing_links=tuple(
            (core.node_name(node), core.node_name(other)) for node, other in core.presence.missing_links()
        ),
        fault_tolerance=tolerance,
        state=state,
    )


async def _list_full_nodes(call: ApiCall[Any], service: Service) -> list[Finding]:
    """Return the advice for the nodes that lack the space to take a service's writes or to start it."""
    context = call.core.context
    present = context.presence.present()
    stranded = [
        context.node_name(node) for node in present if context.may_run(node, service.id, stranded=True)
    ]
    name = call.core.display_name(service)
    return [
        shortage
        for shortage in await call.node.space.list_warnings()
        if shortage.node in stranded or (shortage.kind is kinds.NODE_FULL and name in shortage.services)
    ]


def _make_no_master_error(
    call: ApiCall[Any], service: Service, status: VolumeStatus | None, full: Sequence[Finding]
) -> CollaError:
    core = call.core
    state = core.services.user.get_state(service, now(), status)
    if full and not core.context.dispatchers_for(service.id):
        text = " ".join([*(shortage.text for shortage in full), state.describe(core.display_name(service))])
        return CollaError("no_master", text, " ".join(shortage.advice for shortage in full))
    text = "The service has no master at the moment."
    if unlinked := core.presence.unlinked_from(core.identity.node):
        names = ", ".join(sorted(map(core.node_name, unlinked)))
        text = f"This node reaches no master of the service, and it has no link to {names}."
    if state.message:
        text += f" {state.describe(core.display_name(service))}"
    for finding in _warn_about_slow_disks(call, core.context.dispatchers_for(service.id)):
        text += f" {finding.text}"
    isolation = explain_isolation(core, call.node.links)
    hint = str(isolation or "Try again in a few seconds. `colla status` shows which nodes are online.")
    return CollaError("no_master", text, hint)


def _mark_blocked(line: NodePlacementInfo) -> NodePlacementInfo:
    """Return the line for a service whose volume is unavailable, so that no replica appears to serve."""
    if line.status != "running":
        return line
    return msgspec.structs.replace(line, status="blocked", reason="its volume is unavailable")


async def _check_volume(call: ApiCall[Any], service: Service, status: VolumeStatus) -> tuple[Finding, ...]:
    name = call.core.display_name(service)
    capture = await fetch_capture_report(call.node.snapshot_service, service.id, status.primary)
    losses = [loss for loss in list_undismissed_losses(call.core) if loss.subject.service == service.id]
    waits = check_waits(name, service, call.core.node_name(status.primary), capture)
    return (*losses, *check_capture(name, service.specification, capture), *waits, *status.findings)


def _warn_about_slow_disks(call: ApiCall[Any], nodes: Sequence[NodeId]) -> tuple[Finding, ...]:
    findings = []
    for node in dict.fromkeys(nodes):
        if flush_s := call.core.context.slow_flush_s(node):
            name = call.core.node_name(node)
            text = (
                f"The disk of {name} is slow: a write recently took at least {flush_s:.1f} s, which delays "
                "responses and failovers."
            )
            hint = "Check whether that disk is failing, or whether another program keeps it busy."
            findings.append(Finding("warning", kinds.SLOW_DISK.code, text, hint, node=name))
    return tuple(findings)


def _list_task_failures(call: ApiCall[Any]) -> list[Finding]:
    recent = [failure for failure in call.node.task_failures.list_failures() if failure.is_recent]
    return [
        Finding("problem", kinds.TASK.code, failure.describe(), fixes=(Fix("run_doctor"),))
        for failure in recent
    ]


async def _address_advice(call: ApiCall[Any], service: Service) -> tuple[Finding, ...]:
    spec = service.specification
    if proposals := propose_base_url(call.core, service):
        return tuple(proposals)
    url = choose_base_url(service)
    has_name = spec.domains or url != (spec.base_url or spec.default_url)
    if has_name or not await call.node.gateway.links_home(call.core.display_name(service)):
        return ()
    text = (
        f"Its pages contain absolute links to {url}. Gateways rewrite these links for phones, but "
        "not in emails or scripts."
    )
    hint = f"To give everyone the same address, deploy it with `--public --domain {spec.name}.example.org`."
    name = call.core.display_name(service)
    return (warn_about_service(name, kinds.ABSOLUTE_LINKS, text, Fix("redeploy"), hint=hint),)


async def _collect_failures(
    call: ApiCall[Any], service: Service, found: PlacementExplanation
) -> tuple[ReplicaFailureInfo, ...]:
    """Ask the nodes on which the master saw replicas fail for the details of those failures."""
    nodes = [
        replica.node for replica, _ in found.failed if call.core.context.may_run(replica.node, service.id)
    ]
    exits = await call.node.replica_rpc.fetch_failures(service.id, nodes) if nodes else {}
    specification = call.core.services.keyring.reveal_variables(service.id, service.specification)
    reports = []
    for replica, age_s in found.failed:
        known = exits.get(replica.node, [])
        known = known if any(failure.replica == replica.id for failure in known) else []
        failures = [
            (age_s + known[-1].at_s - failure.at_s, failure.text, failure.lines, failure.code)
            for failure in known
        ]
        name = call.core.node_name(replica.node)
        for ago_s, text, lines, code in failures or [
            (age_s, replica.detail, (), replica.failure or "failed")
        ]:
            cause = await asyncio.to_thread(diagnose_failure, lines, specification, code)
            if cause is NO_OUTPUT and not known:  # The replica's node has refused, or has not responded.
                hint = f"Its owner and administrators can run `colla logs {specification.name}`."
                cause = cause._replace(text="Its output is not available on this node.", hint=hint)
            reports.append(ReplicaFailureInfo(name, replica.version, ago_s, text, *cause, code))
    return tuple(sorted(reports, key=lambda report: -report.age_s))
