"""The audit log of the membership: who joined, who invited them, who left, and which secrets they may know.

Only valid facts are reported. Timestamps come from the authors' clocks and decide nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from colla.core.contract.roles import Role
from colla.core.members.facts import (
    Admitted,
    Appointed,
    Fact,
    Founding,
    Removed,
    Retired,
    Revoked,
    members_of,
)
from colla.core.members.resolution import Roster
from colla.model.ids import MemberId, NodeId, short
from colla.model.service import SealedSecret, Service


def history(roster: Roster) -> Iterator[tuple[Fact, str, str]]:
    """Yield (fact, stable event kind, description) for the group's creation, each admission and each
    administrative action.
    """

    def called(subject: bytes) -> str:
        return roster.called.get(subject) or short(subject)

    def owner(node: NodeId) -> str:
        belonging = roster.roles.first_belonging(node)
        return called(belonging[1] if belonging is not None else node)

    for (node, member), ground in roster.roles.grounds.items():
        fact = ground.facts[-1]
        if isinstance(fact.body, Founding):
            yield fact, "founded", f"{called(member)} founded the group with {called(node)}"
        elif isinstance(fact.body, Admitted):
            claim = fact.body.claim
            how = f"as {ground.role.value} with" if ground.role else "with the further computer"
            invited = f"invited by {owner(claim.author)} (ticket {short(claim.ticket)})"
            yield (
                fact,
                "joined",
                f"{owner(fact.author)} let {called(member)} in {how} {called(node)}, {invited}",
            )
    for place in members_of(roster.roles.valid):
        fact = roster.facts[place]
        who, body = owner(fact.author), fact.body
        why = f": {body.reason}" if isinstance(body, Removed | Retired) and body.reason else ""
        if isinstance(body, Appointed):
            yield fact, "role_changed", f"{who} made {called(body.member)} {body.role.value}"
        elif isinstance(body, Removed) and called(body.member) == who:
            yield fact, "left", f"{who} left{why}"
        elif isinstance(body, Removed):
            yield fact, "removed", f"{who} removed {called(body.member)}{why}"
        elif isinstance(body, Retired):
            yield fact, "retired", f"{who} retired {called(body.node)}{why}"
        elif isinstance(body, Revoked):
            yield fact, "revoked", f"{who} revoked the ticket {short(body.ticket)}"


def gone_with(
    roster: Roster, service: Service, secret: SealedSecret, given: Collection[NodeId]
) -> list[NodeId]:
    """Return the nodes that were removed after `secret` was set and may know its value.

    Args:
        key_recipients: Nodes that are known to have received keys of the service.
    """
    roles = roster.roles
    known = roles.lineage.up_to(secret.past)
    readers = [*given, *(key.node for key in secret.keys)]
    found = []
    for node in sorted(roster.former_nodes):
        belonging = roles.first_belonging(node)
        if belonging is None:
            continue
        member = belonging[1]
        went_before = roles.removals(member, known) or roles.retirements(node, known)
        might_run = service.entrusted_to(node, member) and not _always_guest(roster, member)
        if not went_before and (node in readers or might_run):
            found.append(node)
    return found


def _always_guest(roster: Roster, member: MemberId) -> bool:
    return not roster.roles.appointments(member) and roster.roles.by(member, ()) is Role.GUEST
