"""Tells a member which services are offered to them, and what accepting each would permit."""

from __future__ import annotations

from msgspec.structs import replace

from colla.core.node import Core
from colla.core.services.admission_forecast import forecast_admission
from colla.model import finding_kinds as kinds
from colla.model.authorship import with_owner
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import MemberId, NodeId
from colla.model.service import Author, Service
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
            for warning in warn_about_lost_nodes(core, service, me, adopts=True):
                text += f" {warning.text}"
            text += _describe_trust(core, service, me, code)
            fix = Fix("accept_transfer", value=code)
            findings.append(warn_about_service(name, kinds.TRANSFER_OFFERED, text, fix))
    return findings


def warn_about_lost_nodes(
    core: Core, service: Service, owner: MemberId, *, adopts: bool, trusts: bool = False
) -> tuple[Finding, ...]:
    """Return a warning if a transfer to `owner` would leave a service without a spare, or without any node.

    Args:
        adopts: Whether `owner` accepts an offer, and does not take the service over.
        trusts: Whether they accept it with `--trust`.
    """
    before = _list_admitting(core, service)
    after = _list_admitting(core, _predict_transfer(core, service, owner, adopts=adopts, trusts=trusts))
    lost = [core.node_name(node) for node in before if node not in after]
    if not lost or len(after) > 1 or len(after) >= len(before):
        return ()
    name = core.display_name(service)
    outcome = f"only {core.node_name(after[0])} can run it, so it has no spare" if after else "it stops"
    text = (
        f"Once {name} belongs to {core.member_name(owner)}, it may no longer run on {', '.join(lost)}. "
        f"Unless another computer comes online, {outcome}."
    )
    return (warn_about_service(name, kinds.TRANSFER_LOSES_NODES, text),)


def _predict_transfer(
    core: Core, service: Service, owner: MemberId, *, adopts: bool, trusts: bool = False
) -> Service:
    author = Author(owner, "owner", name=core.member_name(owner))
    specification = with_owner(service.specification, author, adopts=adopts)
    if trusts:
        specification = replace(specification, authors=(author,))
    return replace(service, adopted_by=owner, specification=specification)


def _list_admitting(core: Core, service: Service) -> list[NodeId]:
    """Return the online nodes that would run a service. This node knows its own rules exactly."""
    admitting = [node for node, refusal in forecast_admission(core.context, service).items() if not refusal]
    is_refused_here = core.executor.check_rules(service.specification) is not None
    return [node for node in admitting if node != core.identity.node or not is_refused_here]


def _describe_trust(core: Core, service: Service, me: MemberId, code: str) -> str:
    """Return a sentence that offers `--trust`, or "" if no node would need it."""
    plain = _list_admitting(core, _predict_transfer(core, service, me, adopts=True))
    trusted = _list_admitting(core, _predict_transfer(core, service, me, adopts=True, trusts=True))
    if not (gained := [core.node_name(node) for node in trusted if node not in plain]):
        return ""
    return (
        f" On {', '.join(gained)}, it would need the host's root or weaker isolation than other members' "
        f"programs get. To agree to that, run `colla service set {core.display_name(service)} --accept "
        f"{code} --trust`."
    )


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
