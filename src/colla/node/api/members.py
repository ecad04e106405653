"""API routes for membership: members, nodes, invites and the ownership of services.

Paths identify members and nodes by name or id.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec

from colla.client import types
from colla.core.contract.events import Request
from colla.core.contract.roles import Role
from colla.core.contract.views import NodeInfo, PresencePhase
from colla.core.members.facts import Ticket
from colla.core.members.requests import (
    GiveRole,
    GroupChanged,
    InvitePerson,
    RemoveMember,
    RenameComputer,
    RenameMember,
    RetireComputer,
    RevokeTicket,
    TicketIssued,
)
from colla.core.members.resolution import TicketStanding
from colla.core.members.tickets import fate, read_ticket
from colla.core.services.requests import AdoptService, ModifyService, NameDelegates, Written
from colla.model import legacy_names
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId
from colla.node.api.audit import renewals
from colla.node.api.computer import node_report
from colla.node.api.meeting import before_inviting, outlook, with_ways
from colla.node.api.routes import WRITE_ERRORS, Call, NodeParts, Routes
from colla.node.api.services import service_reports
from colla.node.findings import findings
from colla.node.runner import now, wall_s

TICKET_ID_HEX = 16
TICKET_ID_HEX_MIN = 4
REMOVAL_ROUNDS_MAX = 8
"""How often a removal checks again for members who were invited while it was in progress."""

routes = Routes()
_CHANGING = ("not_found", "not_allowed", *WRITE_ERRORS)
_ENDING = (*_CHANGING, "last_administrator")
_NAMING = (*_CHANGING, "bad_name", "name_taken", "no_change")


@routes.get("status")
async def _status(call: Call[None]) -> types.StatusReport:
    """Get an overview of the group: this node, all nodes, services and warnings."""
    services = await service_reports(call)
    node, core = call.node, call.core
    warnings = []
    if node.joining.problem and not core.joined:
        again = " It keeps retrying." if node.joining.again else ""
        warnings.append(f"This node could not join the group: {node.joining.problem}{again}")
    elif out := core.admission.why_out():
        warnings.append(
            f"This node no longer belongs to the group. {out} Run `colla group leave` to archive its directory. With a new invite, it can join again as a new node."
        )
    elif not core.joined and not node.settings.now.ticket:
        warnings.append(
            "The group does not know this node: its key has changed or its files are missing. Restore its directory from a backup, or join again with an invite (run `colla invite --my-node` on another node of yours)."
        )
    warnings += node.notices.alarms()
    warnings += [f"{line.text} {line.hint}" for line in findings(core)]
    if node.runner.trouble is not None and not core.own.disk_full:
        warnings.append(str(node.runner.trouble))
    for existing in core.catalogue.services():
        former = core.membership.former_member(existing.owner)
        if former is not None:
            name = core.shown_name(existing)
            warnings.append(
                f"{name} has stopped: {former.text} Run `colla service transfer {name}` to keep it running."
            )
        elif existing.owner == core.membership.owner_of(core.identity.node):
            # Only the node that runs a replica can detect writes outside its volume.
            told = core.happenings.unkept().get(existing.id, {})
            warnings += [told[at.node] for at in core.user.locations(existing.id) if at.node in told][:1]
    warnings += renewals(core)
    alone = len(core.membership.nodes()) == 1
    for service in services:
        running = len(service.locations)
        if service.active and service.secrets_missing:
            missing = " ".join(service.secrets_missing)
            warnings.append(
                f"{service.name} is waiting for secrets. Run `colla secret set {service.name} {missing}`."
            )
        elif service.active and running < (1 if alone else service.replicas_wanted):
            copies = "replica is ready" if service.replicas_wanted == 1 else "replicas are ready"
            warnings.append(
                f"{service.name}: {running} of {service.replicas_wanted} {copies} (run `colla why {service.name}` for details)."
            )
        if service.conflicts:
            kinds = ", ".join(service.conflicts)
            warnings.append(f"{service.name}: concurrent changes to {kinds}; the later change won.")
    return types.StatusReport(
        await node_report(call), await computer_reports(call), services, tuple(warnings)
    )


@routes.get("members")
async def _members(call: Call[None]) -> tuple[types.MemberReport, ...]:
    """List all members."""
    core = call.core
    reports = []
    for member in core.membership.members():
        nodes = [info for info in core.membership.nodes() if info.member == member.id]
        present = any(core.presence.is_present(info.id) for info in nodes)
        names = tuple(sorted(info.name for info in nodes))
        me = any(info.id == core.identity.node for info in nodes)
        reports.append(types.MemberReport(member.id.hex(), member.name, member.role, names, present, me))
    return tuple(sorted(reports, key=lambda report: report.name))


@routes.get("nodes")
async def computer_reports(call: Call[None]) -> tuple[types.ComputerReport, ...]:
    """List all nodes of the group."""
    reports = [_computer(call.node, info) for info in call.core.membership.nodes()]
    return tuple(sorted(reports, key=lambda report: report.name))


def _computer(node: NodeParts, info: NodeInfo) -> types.ComputerReport:
    core = node.core
    entry = core.presence.entry(info.id)
    owner = core.membership.member(info.member)
    contribution = entry.announcement.contribution if entry is not None else Contribution(agents=())
    path = node.links.path(info.id)
    me = info.id == core.identity.node
    phase = entry.phase if entry is not None else PresencePhase.ABSENT
    since_s = wall_s(entry.since_s) if entry is not None else 0.0
    return types.ComputerReport(
        node=info.id.hex(),
        name=info.name,
        member=owner.name if owner is not None else "",
        phase=legacy_names.NODE_STATUSES[(PresencePhase.PRESENT if me else phase).value],
        me=me,
        since_s=since_s,
        agents=tuple(agent.value for agent in contribution.agents),
        environments=entry.announcement.environments if entry is not None else (),
        draining=contribution.draining,
        paused=contribution.paused,
        cpus=contribution.cpus,
        memory_bytes=contribution.memory_bytes,
        disk_bytes=contribution.disk_bytes,
        labels=dict(contribution.labels),
        path="" if path is None else ("direct" if path.direct else "relayed"),
        rtt_ms=float(path.rtt_ms) if path is not None else 0.0,
        version=entry.announcement.version if entry is not None else "",
    )


@routes.post(
    "invites",
    "not_allowed",
    "not_found",
    "bad_role",
    "bad_uses",
    "bad_expiry",
    "no_address",
    "bad_external_relay",
    *WRITE_ERRORS,
)
async def _invite(call: Call[types.InviteRequest]) -> types.InviteAnswer:
    """Create an invite for new members, or for additional nodes of an existing member."""
    body = call.body
    member = call.member(body.member) if body.member else MemberId(b"")
    await before_inviting(call.node, body.introducer)
    issued: TicketIssued = await call.ask(
        InvitePerson(body.my_computer, body.expiry_s, body.role, body.uses, member)
    )
    issued = msgspec.structs.replace(issued, text=with_ways(call.node, issued.text))
    ticket = read_ticket(issued.text)
    install = await call.node.bundle_door.offer(issued.text)
    return types.InviteAnswer(
        issued.text,
        ticket.group_name,
        ticket.expires_s,
        issued.copies,
        install=install,
        outlook=outlook(call.node),
    )


async def _change(call: Call[Any], request: Request) -> types.ChangedAnswer:
    changed: GroupChanged = await call.ask(request)
    ended = isinstance(request, RemoveMember | RetireComputer)
    return types.ChangedAnswer(changed.copies, renewals(call.core) if ended else ())


def _role(text: str) -> Role:
    try:
        return Role(text)
    except ValueError:
        roles = ", ".join(role.value for role in Role)
        raise CollaError("bad_role", f"{text!r} is not a valid role.", f"Valid roles: {roles}.") from None


@routes.post("members/{name}/role", *_ENDING, "bad_role", "no_change")
async def _give_role(call: Call[types.RoleRequest]) -> types.ChangedAnswer:
    """Set a member's role to administrator, member or guest."""
    return await _change(call, GiveRole(call.member(call.path["name"]), _role(call.body.role)))


@routes.post("members/{name}/name", *_NAMING)
async def _rename_member(call: Call[types.NameRequest]) -> types.ChangedAnswer:
    """Rename a member."""
    return await _change(call, RenameMember(call.member(call.path["name"]), call.body.name))


@routes.delete("members/{name}", *_ENDING, "too_long")
async def _remove_member(call: Call[types.RemovalRequest]) -> types.ChangedAnswer:
    """Remove a member and all of the member's nodes permanently."""
    member, me = call.member(call.path["name"]), call.core.setting.member()

    async def remove_invited() -> bool:
        invited = call.core.membership.invited_by(member, me) if call.body.with_invited else []
        for one in invited:
            if call.core.membership.member(one) is not None:
                await call.ask(RemoveMember(one, call.body.reason))
        return bool(invited)

    # Check first that the member can be removed. Remove it last, so that an interrupted request can be
    # repeated with the same name.
    call.core.administering.remove(member, call.body.reason, now())
    await remove_invited()
    answer = await _change(call, RemoveMember(member, call.body.reason))
    for _ in range(REMOVAL_ROUNDS_MAX):
        if not await remove_invited():
            return answer
    hint = "Run `colla member ls` to see who remains, and remove them too."
    raise CollaError("busy", "The member was removed, but the members it invited keep inviting others.", hint)


@routes.get("members/{name}/invited", "not_found")
async def _invited(call: Call[None]) -> tuple[types.MemberReport, ...]:
    """List the members whom a member invited, directly or indirectly.

    The caller and those who joined through the caller are excluded.
    """
    invited = call.core.membership.invited_by(call.member(call.path["name"]), call.core.setting.member())
    return tuple(one for one in await _members(call) if bytes.fromhex(one.id) in invited)


@routes.get("members/former")
async def _former(call: Call[None]) -> tuple[types.FormerMemberReport, ...]:
    """List the members who left or were removed."""
    return tuple(
        types.FormerMemberReport(member.hex(), former.name, former.code, former.text, former.at_s)
        for member, former in call.core.membership.former_members()
    )


@routes.post("nodes/{name}/name", *_NAMING)
async def _rename_computer(call: Call[types.NameRequest]) -> types.ChangedAnswer:
    """Rename a node."""
    return await _change(call, RenameComputer(call.computer(call.path["name"]), call.body.name))


@routes.delete("nodes/{name}", *_ENDING, "too_long")
async def _retire_computer(call: Call[types.ReasonRequest]) -> types.ChangedAnswer:
    """Remove a node permanently. Its owner remains a member."""
    return await _change(call, RetireComputer(call.computer(call.path["name"]), call.body.reason))


@routes.get("invites")
async def _tickets(call: Call[None]) -> tuple[types.TicketReport, ...]:
    """List all invites."""
    found = [_report(call, *entry) for entry in call.core.membership.tickets()]
    return tuple(sorted(found, key=lambda report: (report.expires_s, report.id)))


def _report(call: Call[Any], author: NodeId, ticket: bytes, standing: TicketStanding) -> types.TicketReport:
    core = call.core
    (offer, *_) = [fact.body for fact in standing.offers if isinstance(fact.body, Ticket)]
    inviter = core.membership.member(offer.inviter)
    whose = core.membership.member(offer.member or offer.inviter) if offer.own_computer else None
    made_on = core.membership.node(author)
    names = [core.node_name(node) for node in standing.admitted]
    return types.TicketReport(
        id=ticket.hex()[:TICKET_ID_HEX],
        inviter=inviter.name if inviter is not None else "",
        computer=made_on.name if made_on is not None else "",
        role="" if offer.own_computer else offer.role.value,
        member=whose.name if whose is not None else "",
        uses=standing.uses,
        used_by=tuple(names),
        expires_s=offer.expires_s,
        fate=fate(core.membership, author, standing, time.time()),
        mine=core.membership.owner_of(core.identity.node) == offer.inviter,
    )


@routes.delete("invites/{id}", *_CHANGING, "no_change")
async def _revoke(call: Call[None]) -> types.ChangedAnswer:
    """Revoke the invite whose id starts with the given prefix."""
    start = call.path["id"].lower()
    found = [
        (author, ticket)
        for author, ticket, _ in call.core.membership.tickets()
        if ticket.hex().startswith(start)
    ]
    if len(start) < TICKET_ID_HEX_MIN or len(found) != 1:
        text = "No invite has" if not found else "Several invites have"
        raise CollaError(
            "not_found", f"{text} an id that starts with {start!r}.", "Run `colla invite ls` to list them."
        )
    return await _change(call, RevokeTicket(*found[0]))


@routes.post(
    "services/{name}/name",
    "not_found",
    "not_owner",
    "guest",
    "bad_name",
    "name_taken",
    "no_change",
    *WRITE_ERRORS,
)
async def _rename_service(call: Call[types.NameRequest]) -> types.ChangedAnswer:
    """Rename a service. Its id stays the same."""
    service, name = call.service(), call.body.name
    if service.name == name:
        raise CollaError("no_change", f"The service is already named {name}.")
    specification = msgspec.structs.replace(service.specification, name=name)
    written: Written = await call.ask(ModifyService(service.id, specification))
    return types.ChangedAnswer(written.copies)


@routes.post("services/{name}/owner", "not_found", "not_owner", "guest", *WRITE_ERRORS)
async def _adopt(call: Call[types.OwnerRequest]) -> types.ChangedAnswer:
    """Transfer the ownership of a service to the caller or to another member."""
    name = call.body.member
    mine = call.core.membership.owner_of(call.core.identity.node) or MemberId(b"")
    owner = call.member(name) if name else mine
    return await _change(call, AdoptService(call.service().id, owner))


@routes.post(
    "services/{name}/delegates", "not_found", "not_owner", "guest", "too_many_delegates", *WRITE_ERRORS
)
async def _delegate(call: Call[types.DelegatesRequest]) -> types.ChangedAnswer:
    """Set the members who may modify a service in addition to its owner."""
    members = tuple(call.member(name) for name in call.body.members)
    return await _change(call, NameDelegates(call.service().id, members))
