"""What the API asks about who belongs: joining, invitations, roles, removals, computers, names and tickets.

A change becomes one record, made by `membership.Administering`.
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
    """Issue a ticket for `uses` persons, who come with `role`. Answer: `TicketIssued`.

    `own_computer` admits further computers of the inviter instead, or of `member`.
    """

    own_computer: bool = False
    expiry_s: float = 7 * 24 * 3600.0
    role: str = "member"
    uses: int = 1
    member: MemberId = MemberId(b"")


class TicketIssued(msgspec.Struct, frozen=True):
    """The text that lets a person join, and on how many nodes its record is durable."""

    text: str
    copies: int


class JoinGroup(Request, frozen=True):
    """Join with a ticket. Answer: `GroupJoined`. Only on a node whose group has not admitted it yet."""

    ticket: str
    member_seed: bytes
    member_name: str
    node_name: str

    def needs_disk(self) -> bool:
        return True


class GroupJoined(msgspec.Struct, frozen=True):
    """This node belongs to the group now."""

    member: MemberId
    group_name: str


class GiveRole(Change, frozen=True):
    """Let the member be administrator, member or guest from now on. Answer: `GroupChanged`."""

    member: MemberId
    role: Role


class RemoveMember(Change, frozen=True):
    """Remove the member with all its computers, for good. Answer: `GroupChanged`."""

    member: MemberId
    reason: str = ""


class RetireComputer(Change, frozen=True):
    """Take a computer out for good; its owner stays a member. Answer: `GroupChanged`."""

    node: NodeId
    reason: str = ""


class RenameMember(Change, frozen=True):
    """Call a member otherwise. Answer: `GroupChanged`."""

    member: MemberId
    name: str


class RenameComputer(Change, frozen=True):
    """Call a computer otherwise. Answer: `GroupChanged`."""

    node: NodeId
    name: str


class RevokeTicket(Change, frozen=True):
    """Let the ticket admit nobody any more. Answer: `GroupChanged`."""

    author: NodeId
    ticket: bytes


class Depart(Change, frozen=True):
    """This computer leaves for good, and with a member's last one the member. Answer: `GroupChanged`.

    The only administrator leaves `anyway` or not at all.
    """

    anyway: bool = False


class GroupChanged(msgspec.Struct, frozen=True):
    """The change is durable on `copies` nodes, this one included."""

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
    """See the module."""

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
        """Does this node belong now and did not before, or the other way round? Then it gives something else."""
        before = self._belongs
        self._belongs = self._membership.node(self._setting.me) is not None
        return [ContributionChanged()] if before != self._belongs else []

    # Joining.

    @hears(JoinGroup)
    def join(self, request_id: int, request: JoinGroup, now: Instant) -> list[Conclusion]:
        """Ask the nodes named in the ticket. Raises `CollaError`: `other_group`, and as `read_ticket`."""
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
        """The group admitted this node."""
        self._book.opened()
        owner = self._membership.owner_of(self._setting.me) or MemberId(b"")
        self._end_join(GroupJoined(owner, self._membership.group_name))

    @hears(JoinRefused)
    def join_refused(self, code: str, text: str, now: Instant) -> None:
        """The group did not admit this node."""
        self._end_join(Refusal(code, text))

    def _end_join(self, result: GroupJoined | Refusal) -> None:
        if self._joining is not None:
            self._setting.outbox.put(Answer(self._joining, result))
            self._joining = None

    # Changing who belongs. Raises `CollaError` as `Administering`.

    @hears(InvitePerson)
    def invite(self, request_id: int, request: InvitePerson, now: Instant) -> None:
        """Raises also as `make_invitation`."""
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
        """One record says it."""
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
    """Raises `CollaError("bad_role")`."""
    try:
        return Role(text)
    except ValueError:
        roles = ", ".join(role.value for role in Role)
        raise CollaError("bad_role", f"{text!r} is no role.", f"Roles are: {roles}.") from None
