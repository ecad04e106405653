"""The size limit of a volume in the API: its default and the resize route."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from colla.api.volumes import VolumeResizeRequest, VolumeResizeResponse
from colla.core.services.requests import ResizeVolume
from colla.core.volumes.requests import DescribeVolume
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.findings import Finding, warn_about_service
from colla.model.ids import ServiceId
from colla.model.service import BYTES_MAX, Service, SignedSpecification
from colla.model.volume import VolumeStatus, add_reserve
from colla.node.api.routes import WRITE_ERRORS, ApiCall, ApiContext, RouteTable
from colla.node.volumes.capture_report import fetch_capture_report

CONFIRM_WAIT_S: Final = 10.0
CONFIRM_POLL_S: Final = 0.2

routes = RouteTable()


def list_contributed_disks(call: ApiContext, specification: SignedSpecification) -> list[int]:
    """Return the contributed disk bytes of each online node that may store the volume of a new service."""
    core = call.core
    found = []
    service = Service(ServiceId(b""), specification, False, 1)
    for node in core.presence.present():
        role = core.membership.role_of(node)
        entry = core.context.presence.entry(node)
        may_store = role is not None and role.allows_agent(AgentKind.REPOSITORY)
        if entry and may_store and service.allows_node(node, core.membership.owner_of(node)):
            found.append(entry.announcement.contribution.disk_bytes)
    return found


@routes.post(
    "services/{name}/volume/resize",
    *("not_found", "not_owner", "no_volume", "bad_volume", "unreachable", *WRITE_ERRORS),
    dashboard="write",
)
async def _resize_volume(call: ApiCall[VolumeResizeRequest]) -> VolumeResizeResponse:
    """Set the size limit of a volume without restarting the service. Later deploys keep it."""
    core = call.core
    service = call.resolve_service()
    size_bytes = call.body.size_bytes
    volume = service.specification.volume
    name = core.display_name(service)
    if volume is None:
        raise CollaError(
            "no_volume", f"{name} has no volume.", "Deploy it with `--volume DIRECTORY` to add one."
        )
    core.catalog.require_changeable(service.id, core.context.require_member())
    if not 0 < size_bytes <= BYTES_MAX:
        raise CollaError("bad_volume", f"{size_bytes} bytes is not a valid size.", "Use a size such as 200G.")
    status: VolumeStatus = await call.submit(DescribeVolume(service.id))
    if size_bytes < volume.max_size_bytes:
        await _check_shrink(call, service, status)
    await call.submit(ResizeVolume(service.id, size_bytes))
    findings = []
    for volume_replica in status.replicas:
        entry = (
            core.context.presence.entry(volume_replica.node)
            if volume_replica.role not in ("witness", "former")
            else None
        )
        if entry and entry.announcement.contribution.disk_bytes < size_bytes:
            node = core.node_name(volume_replica.node)
            text = f"{node} contributes less disk space than that, so it will be full before the volume is."
            hint = "Run `colla node contribute --disk SIZE` there."
            findings.append(Finding("warning", "disk_too_small", text, hint, service=name, node=node))
    if service.active and status.primary and not await _wait_until_enforced(call, service, status):
        text = f"The replica on {core.node_name(status.primary)} has not confirmed the new size."
        hint = f"If that persists, run `colla restart {name}`."
        findings.append(warn_about_service(name, "size_unconfirmed", text, hint=hint))
    return VolumeResizeResponse(name, size_bytes, tuple(findings))


async def _check_shrink(call: ApiCall[VolumeResizeRequest], service: Service, status: VolumeStatus) -> None:
    if not status.primary and not all(volume_replica.contents for volume_replica in status.replicas):
        text = f"The volume of {service.name} cannot shrink, because some of its nodes are offline."
        raise CollaError("unreachable", text, f"`colla volume inspect {service.name}` shows which.")
    report = await fetch_capture_report(call.node.snapshot_service, service.id, status.primary)
    if call.body.size_bytes < status.size_bytes or report.problem_code == "over_limit":
        text = f"The volume of {service.name} holds more than {call.body.size_bytes:,} bytes."
        hint = f"Delete some data first. `colla volume inspect {service.name}` shows its size."
        raise CollaError("bad_volume", text, hint)


async def _wait_until_enforced(
    call: ApiCall[VolumeResizeRequest], service: Service, status: VolumeStatus
) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CONFIRM_WAIT_S):
            while True:
                report = await fetch_capture_report(call.node.snapshot_service, service.id, status.primary)
                if report.bytes_max == add_reserve(call.body.size_bytes):
                    return True
                await asyncio.sleep(CONFIRM_POLL_S)
    return False
