"""Tells a member which services are offered to them, and what accepting each would permit."""

from __future__ import annotations

from msgspec.structs import replace

from colla.core.node import Core
from colla.model import finding_kinds as kinds
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.service import Service
from colla.model.text import format_size


def list_transfer_offers(core: Core) -> list[Finding]:
    """Return a finding for each offer to this node's member. Its fix accepts the described version."""
    me = core.membership.owner_of(core.identity.node)
    if me is None:
        return []
    findings = []
    for service in core.catalog.services():
        if code := core.catalog.entry(service.id).find_acceptance_code(me):
            name = core.display_name(service)
            access = _describe_access(core, replace(service, adopted_by=me))
            text = (
                f"You are offered version {service.specification.version} of {name}, which belongs to "
                f"{core.member_name(service.owner)}. {access}"
            )
            fix = Fix("accept_transfer", value=code)
            findings.append(warn_about_service(name, kinds.TRANSFER_OFFERED, text, fix))
    return findings


def _describe_access(core: Core, accepted: Service) -> str:
    """Return sentences about what the service may use under its new owner, and who else may run it."""
    specification = accepted.specification
    uses = ["the Internet"] if specification.needs_egress else []
    for name in specification.services_used:
        target = core.catalog.by_name(name)
        whose = "your" if target and target.owner == accepted.owner else "the"
        condition = "" if target and target.allows_caller(accepted) else " (once that permits it)"
        uses.append(f"{whose} app {name}{condition}")
    sentences = [f"If you accept, its program may use {', '.join(uses) or 'no other app and no Internet'}."]
    if specification.volume is not None:
        size = format_size(specification.volume.max_size_bytes)
        sentences.append(f"If you back up all your apps, that includes its volume of up to {size}.")
    others = (node for node in core.membership.nodes() if node.member != accepted.owner)
    if any(accepted.allows_node(node.id, node.member) for node in others):
        sentences.append("Other members' computers may still run and read it.")
    return " ".join(sentences)
