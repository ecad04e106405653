"""Warnings for the changes that exclude a node which may still be acknowledging writes to a volume.

A node that is cut off cannot learn that it was disallowed, and a switch to `consistent` mode no
longer waits for it. The change is not refused, because a stolen computer must be excluded at once. Call each
function before its change is submitted, because afterward the volume's other nodes forget the excluded one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from colla.core.contract.roles import Role
from colla.core.volumes import quorum
from colla.core.volumes.requests import DescribeVolume
from colla.core.volumes.status import find_possible_writers
from colla.model import finding_kinds as kinds
from colla.model.contribution import AgentKind
from colla.model.findings import Finding
from colla.model.ids import MemberId, NodeId
from colla.model.service import AllowedNodes, Service
from colla.model.volume import VolumeStatus
from colla.node.api.routes import ApiContext
from colla.tasks import run_all

IF_DISALLOWED = (
    "When the node is back, it keeps such writes as a snapshot, and `colla status` reports them. They are "
    "lost if you remove the node first."
)


async def warn_about_role(call: ApiContext, member: MemberId, role: Role) -> tuple[Finding, ...]:
    """Return the warnings for giving `member` a role, whose nodes may not be allowed to store volumes."""
    if role.allows_agent(AgentKind.REPOSITORY):
        return ()
    nodes = call.core.membership.nodes_of(member)
    return await _warn_about_writers(call, call.core.catalog.services(), nodes)


async def warn_about_allowed_nodes(
    call: ApiContext, service: Service, runs_on: AllowedNodes
) -> tuple[Finding, ...]:
    """Return the warnings for changing the nodes that may run `service` to `runs_on`."""
    specification = replace(service.specification, runs_on=runs_on)
    return await _warn_about_change(call, service, replace(service, specification=specification))


async def warn_about_transfer(call: ApiContext, service: Service, owner: MemberId) -> tuple[Finding, ...]:
    """Return the warnings for giving `service` to `owner`, which may disallow the former owner's nodes."""
    return await _warn_about_change(call, service, replace(service, adopted_by=owner))


async def _warn_about_change(call: ApiContext, before: Service, after: Service) -> tuple[Finding, ...]:
    nodes = [node.id for node in call.core.membership.nodes() if not after.allows_node(node.id, node.member)]
    return await _warn_about_writers(call, [before], nodes)


async def _warn_about_writers(
    call: ApiContext, services: Iterable[Service], excluded: Collection[NodeId]
) -> tuple[Finding, ...]:
    core = call.core
    affected = [
        service
        for service in services
        if service.specification.volume is not None
        and any(quorum.is_eligible_voter(core.context, service.id, node) for node in excluded)
    ]
    statuses: tuple[VolumeStatus, ...] = await run_all(
        *(call.submit(DescribeVolume(service.id)) for service in affected)
    )
    findings = []
    for service, status in zip(affected, statuses, strict=True):
        name = core.display_name(service)
        for node in map(core.node_name, find_possible_writers(core.context, status, excluded)):
            text = (
                f"{node} is not responding. If it is only cut off, it may go on acknowledging writes to "
                f"{name} until it learns of this change, even while the volume is reported as consistent. "
                f"{IF_DISALLOWED}"
            )
            findings.append(Finding("warning", kinds.EXCLUDED_WRITER.code, text, service=name, node=node))
    return tuple(findings)
