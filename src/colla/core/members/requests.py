"""Handlers for API requests about membership: joining, invites, roles, removals and renames.

Each change becomes one record, whose body `membership.MembershipAdmin` builds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from colla.core.contract.effects import Answer, Refusal
from colla.core.contract.events import (
    Change,
    Conclusion,
    ContributionChanged,
    Joined,
    JoinRefused,
    MembershipChanged,
    Request,
)
from colla.core.contract.hearing import hears
from colla.core.contract.roles import Role
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.members.admission import Admission
from colla.core.members.facts import Body, consent, key_of
from colla.core.members.membership import Administering, Membership
from colla.core.members.tickets import Contact, contacts, make_invitation, read_ticket
from colla.core.presence.presence import Presence
from colla.core.records.book import RecordBook
from colla.core.records.spreading import Writes
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId
from colla.model.keys import SecretKey
from colla.model.record import TOPIC_MEMBERSHIP, encode_body


class InvitePerson(Change, frozen=True):
    """Request to create a join token for `uses` new members with `role`. The response is `JoinTokenIssued`.

    With `own_node`, the token instead adds nodes for the inviter, or for `member` if that is set.
    """

    own_computer: bool = False
    expiry_s: float = 7 * 24 * 3600.0
    role: str = "member"
    uses: int = 1
    member: MemberId = MemberId(b"")


class TicketIssued(msgspec.Struct, frozen=True):
    """A new join token as text, and the number of nodes that durably store its record."""

    text: str
    copies: int


class JoinGroup(Request, frozen=True):
    """Request to join a group with a join token, on a node that is not admitted yet.

    The response is `GroupJoined`.
    """

    ticket: str
    member_seed: bytes
    member_name: str
    node_name: str

    def needs_disk(self) -> bool:
        return True


class GroupJoined(msgspec.Struct, frozen=True):
    """The response when this node has been admitted to the group."""

    member: MemberId
    group_name: str


class GiveRole(Change, frozen=True):
    """Request to make a member an administrator, a regular member or a guest.

    The response is `GroupChanged`.
    """

    member: MemberId
    role: Role


class RemoveMember(Change, frozen=True):
    """Request to permanently remove a member and all of its nodes. The response is `GroupChanged`."""

    member: MemberId
    reason: str = ""


class RetireComputer(Change, frozen=True):
    """Request to permanently remove a node, whose owner stays a member. The response is `GroupChanged`."""

    node: NodeId
    reason: str = ""


class RenameMember(Change, frozen=True):
    """Request to rename a member. The response is `GroupChanged`."""

    member: MemberId
    name: str


class RenameComputer(Change, frozen=True):
    """Request to rename a node. The response is `GroupChanged`."""

    node: NodeId
    name: str


class RevokeTicket(Change, frozen=True):
    """Request to revoke a join token, so that it admits no more nodes. The response is `GroupChanged`."""

    author: NodeId
    ticket: bytes


class Depart(Change, frozen=True):
    """Request that this node permanently leave the group. The response is `GroupChanged`.

    A member leaves with its last node. The only administrator can leave only with `force`.
    """

    anyway: bool = False


class GroupChanged(msgspec.Struct, frozen=True):
    """The response to a membership change that is durable on `copies` nodes, including this one."""

    copies: int


ON_MEMBERSHIP = (
    GiveRole,
    RemoveMember,
    RetireComputer,
    RenameMember,
    RenameComputer,
    RevokeTicket,
    Depart,
)


class MemberRequests:
    """Handles API requests to join the group and to change its membership."""

    def __init__(
        self,
        setting: Setting,
        membership: Membership,
        admission: Admission,
        administering: Administering,
        book: RecordBook,
        writes: Writes,
        presence: Presence,
    ) -> None:
        self._setting = setting
        self._membership = membership
        self._admission = admission
        self._administering = administering
        self._book = book
        self._writes = writes
        self._presence = presence
        self._joining: int | None = None
        self._belongs = membership.node(setting.me) is not None

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> list[Conclusion]:
        """Emit `ContributionChanged` if this node has just joined or stopped belonging to the group."""
        before = self._belongs
        self._belongs = self._membership.node(self._setting.me) is not None
        return [ContributionChanged()] if before != self._belongs else []

    # Joining.

    @hears(JoinGroup)
    def join(self, request_id: int, request: JoinGroup, now: Instant) -> list[Conclusion]:
        """Start joining through the contacts in the join token. The response follows when the attempt ends.

        Raises:
            CollaError: `other_group`, or an error of `decode_join_token`.
        """
        identity = self._setting.identity
        ticket = read_ticket(request.ticket)
        if ticket.group != identity.group:
            raise CollaError("other_group", "The ticket is for another group.", "Ask for a new one.")
        member = SecretKey(request.member_seed)
        claim = ticket.claim(identity.node, request.node_name, member, request.member_name)
        self._joining = request_id
        return self._admission.join(consent(identity.group, claim, identity.secret), ticket.contacts, now)

    @hears(Joined)
    def joined(self, peer: NodeId, now: Instant) -> None:
        """Allow writes and respond to the join request, now that the group has admitted this node."""
        self._book.opened()
        owner = self._membership.owner_of(self._setting.me) or MemberId(b"")
        self._end_join(GroupJoined(owner, self._membership.group_name))

    @hears(JoinRefused)
    def join_refused(self, code: str, text: str, now: Instant) -> None:
        """Respond to the join request with the reason for the rejection."""
        self._end_join(Refusal(code, text))

    def _end_join(self, result: GroupJoined | Refusal) -> None:
        if self._joining is not None:
            self._setting.outbox.put(Answer(self._joining, result))
            self._joining = None

    # Membership changes. These raise the errors of `MembershipAdmin`.

    @hears(InvitePerson)
    def invite(self, request_id: int, request: InvitePerson, now: Instant) -> None:
        """Create a join token, write its record, and respond with its text.

        Raises:
            CollaError: `bad_role`, or an error of `MembershipAdmin.check_may_invite` or `make_invitation`.
        """
        me, presence = self._setting.me, self._presence
        role = _role(request.role)
        own_computer = request.own_computer or bool(request.member)
        self._administering.may_invite(role, own_computer, request.member)
        invitation = make_invitation(
            self._setting.identity,
            self._membership,
            [Contact(me, presence.addresses(me)), *contacts(me, self._membership, presence)],
            own_computer,
            request.expiry_s,
            self._setting.rng,
            now,
            role,
            request.uses,
            request.member,
        )
        self._write(request_id, invitation.body, lambda copies: TicketIssued(invitation.text, copies), now)

    @hears(*ON_MEMBERSHIP)
    def change(self, request_id: int, request: Request, now: Instant) -> None:
        """Write the record for a requested membership change, and respond when it is durable."""
        self._write(request_id, self._body(request, now), GroupChanged, now)

    def _body(self, request: Request, now: Instant) -> Body:
        match request:
            case GiveRole(member=member, role=role):
                return self._administering.appoint(member, role)
            case RemoveMember(member=member, reason=reason):
                return self._administering.remove(member, reason, now)
            case RetireComputer(node=node, reason=reason):
                return self._administering.retire(node, reason, now)
            case RenameMember(member=member, name=name):
                return self._administering.rename_member(member, name)
            case RenameComputer(node=node, name=name):
                return self._administering.rename_computer(node, name)
            case RevokeTicket(author=author, ticket=ticket):
                return self._administering.revoke(author, ticket)
            case Depart(anyway=anyway):
                return self._administering.leave(now, anyway=anyway)
            case _:
                raise TypeError(f"not about who belongs: {request!r}")

    def _write(self, request_id: int, body: Body, result: Callable[[int], Any], now: Instant) -> None:
        items = [(key_of(body), encode_body(body))]
        self._writes.answer(request_id, TOPIC_MEMBERSHIP, items, result, now)


def _role(text: str) -> Role:
    """Parse a role name, or raise `CollaError("bad_role")`."""
    try:
        return Role(text)
    except ValueError:
        roles = ", ".join(role.value for role in Role)
        raise CollaError("bad_role", f"{text!r} is no role.", f"Roles are: {roles}.") from None
