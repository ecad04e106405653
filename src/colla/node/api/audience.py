"""Translates a service's audience between names and IDs, and warns of what an audience does not restrict."""

from __future__ import annotations

from colla.core.contract.roles import Permission
from colla.core.node import Core
from colla.core.services.audience import is_in_audience, list_callers
from colla.model import finding_kinds as kinds
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.service import ALL_MEMBERS, MINE, NAMED_MAX, Service
from colla.node.api.routes import ApiContext

MEMBER_PREFIX = "member:"
"""Precedes the name of a member in an audience or a `runs_on` list, where it could be taken for a keyword."""


def parse_audience(call: ApiContext, entries: tuple[str, ...], existing: Service | None) -> tuple[str, ...]:
    """Replace the names in an audience by IDs, because a name can pass to someone else.

    Raises:
        CollaError: `not_found` for an unknown member, or `bad_option` for too many entries.
    """
    if len(entries) > NAMED_MAX:
        hint = f"Use `{ALL_MEMBERS}` for all members who are not guests."
        raise CollaError("bad_option", f"An audience can have at most {NAMED_MAX} entries.", hint)
    # A deploy repeats the stored entries, which may name members who have left.
    literal = (ALL_MEMBERS, MINE, *(existing.specification.audience if existing else ()))
    resolved = {
        entry if entry in literal else call.resolve_member(entry.removeprefix(MEMBER_PREFIX)).hex()
        for entry in entries
    }
    return tuple(sorted(resolved - {MINE} or resolved))


def format_audience(core: Core, service: Service) -> tuple[str, ...]:
    """Return a service's audience by name, without those who have left the group."""
    names = {ALL_MEMBERS: ALL_MEMBERS}
    for member in core.membership.members():
        is_keyword = member.name in (ALL_MEMBERS, MINE)
        names[member.id.hex()] = MEMBER_PREFIX + member.name if is_keyword else member.name
    audience = service.specification.audience or (ALL_MEMBERS,)
    return tuple(sorted(names[entry] for entry in audience if entry in names)) or (MINE,)


def warn_about_audience(core: Core, service: Service) -> tuple[Finding, ...]:
    """Return a warning for each way in which members outside the service's audience still reach it."""
    specification = service.specification
    name = core.display_name(service)
    if not specification.audience or ALL_MEMBERS in specification.audience:
        return ()
    findings = []
    if specification.public or specification.public_ports:
        what = name if specification.public else f"Port {specification.public_ports[0]} of {name}"
        text = f"{what} is public, so anyone can use it as an anonymous visitor, whatever its audience."
        findings.append(warn_about_service(name, kinds.AUDIENCE_OF_PUBLIC_SERVICE, text))
    if _may_run_outside(core, service, service):
        text = (
            f"Members outside the audience may still run or store {name}, and can then read its data, "
            "variables and secrets."
        )
        findings.append(
            warn_about_service(name, kinds.RUNS_OUTSIDE_AUDIENCE, text, _restrict(core, service, service))
        )
    for caller in list_callers(core.membership, core.catalog, service):
        if _may_run_outside(core, caller, service):
            caller_name = core.display_name(caller)
            text = f"{caller_name} uses {name}, which refuses calls from nodes outside its audience."
            fix = _restrict(core, caller, service)
            findings.append(warn_about_service(caller_name, kinds.CALLER_OUTSIDE_AUDIENCE, text, fix))
    return tuple(findings)


def _may_run_outside(core: Core, service: Service, target: Service) -> bool:
    """Return whether a member outside the audience of `target`, now or in future, may run `service`."""
    return service.specification.runs_on.allows_any or any(
        core.context.may_master(service.id, node.id)
        and not is_in_audience(core.membership, target, node.member)
        for node in core.membership.nodes()
    )


def _restrict(core: Core, service: Service, target: Service) -> Fix:
    """Return the fix that keeps `service` off the nodes of those outside the audience of `target`."""
    runs_on = service.specification.runs_on
    names = [
        MEMBER_PREFIX + member.name
        for member in core.membership.members()
        if member.id != service.owner
        and member.has_permission(Permission.OFFER)
        and (runs_on.allows_any or member.id.hex() in runs_on.members)
        and is_in_audience(core.membership, target, member.id)
    ]
    return Fix("restrict_nodes", value=" ".join(names) or MINE)
