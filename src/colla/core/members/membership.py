"""The membership as this node knows it: the view that all rooms read, the proof of who belongs, and who may change it.

The one writer of `MembershipView`. Decoding and judging a record's signatures is done once per record; resolving
is repeated whenever the set of records changed (`refresh`), and is a pure function of that set.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, TypeAlias

from colla.core.contract.effects import StoreCell
from colla.core.contract.events import Conclusion, MembershipChanged, RecordsChanged, RoundBegan
from colla.core.contract.hearing import hears
from colla.core.contract.roles import Right, Role
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import Election, MemberInfo, NodeInfo, RecordChange, Writer
from colla.core.members.facts import (
    HEADS_MAX,
    KEPT_MAX,
    LOGS_NAMED_MAX,
    REASON_CHARS_MAX,
    Admitted,
    Appointed,
    Fact,
    Heads,
    Kept,
    Places,
    Removed,
    Renamed,
    Retired,
    Revoked,
    Through,
    TicketKey,
    read_fact,
)
from colla.core.members.resolution import Former, Roster, TicketStanding, proof, resolve
from colla.core.records.book import NO_QUARANTINE, Quarantine, RecordBook
from colla.model.errors import CollaError
from colla.model.ids import GroupId, MemberId, NodeId, check_name, digest
from colla.model.record import TOPIC_MEMBERSHIP, Log, Record

FINGERPRINT_BYTES = 8
HEARD_CELL_PREFIX = "first-heard/"
ROSTERS_MAX = 64
"""Of those that simulated nodes share; then all are forgotten at once."""


class HeldRecords(Protocol):
    """What membership reads of the record book."""

    def all_records(self, topic: str) -> tuple[Record, ...]: ...


class Membership:
    """Implements `views.MembershipView`. Call `refresh` after records of the membership topic changed."""

    def __init__(self, group: GroupId, records: HeldRecords, quarantine: Quarantine = NO_QUARANTINE) -> None:
        self.group = group
        self._quarantine = quarantine
        self._records = records
        self._facts: dict[bytes, Fact | None] = {}
        self._held: tuple[bytes, ...] = ()
        self._fingerprint = b""
        self._roster = Roster()
        self.rosters: dict[bytes, Roster] | None = None
        """Where simulations keep what other nodes of the process have resolved, by what they held."""
        self._nodes: tuple[NodeInfo, ...] = ()
        self._members: tuple[MemberInfo, ...] = ()
        self._unsettled: dict[NodeId, tuple[tuple[TicketKey, NodeId], ...]] = {}
        self.newcomers: dict[MemberId, MemberId] = {}
        """Who invited each of those that are new. Written by `Newcomers`."""
        self.refresh()

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> list[Conclusion]:
        """Records changed, perhaps ones about who belongs."""
        concerned = any(change.topic == TOPIC_MEMBERSHIP for change in changes)
        return [MembershipChanged()] if concerned and self.refresh() else []

    def refresh(self) -> bool:
        """Resolve anew if the records changed; True when who belongs, or how they are called, changed."""
        records = self._records.all_records(TOPIC_MEMBERSHIP)
        held = tuple(record.digest for record in records)
        if held == self._held and self._fingerprint:
            return False
        self._held = held
        self._fingerprint = digest(b"".join(sorted(held)))[:FINGERPRINT_BYTES]
        facts = {record.digest: self._fact(record) for record in records}
        self._facts = facts
        # Should judging fail, who belonged before belongs on.
        roster = self._quarantine.read(
            "the membership", self.group, lambda: self._resolve(facts), self._roster
        )
        changed = _essence(roster) != _essence(self._roster)
        self._roster = roster
        self._unsettled = {}
        self._nodes = tuple(sorted(roster.nodes.values(), key=lambda node: node.id))
        self._members = tuple(sorted(roster.members.values(), key=lambda member: member.id))
        return changed

    # The view.

    @property
    def group_name(self) -> str:
        """Empty while the founding record is not here (a node that is joining)."""
        return self._roster.founding.group_name if self._roster.founding else ""

    @property
    def election(self) -> Election:
        return self._roster.election

    def members(self) -> tuple[MemberInfo, ...]:
        return self._members

    def nodes(self) -> tuple[NodeInfo, ...]:
        return self._nodes

    def member(self, member: MemberId) -> MemberInfo | None:
        return self._roster.members.get(member)

    def node(self, node: NodeId) -> NodeInfo | None:
        return self._roster.nodes.get(node)

    def owner_of(self, node: NodeId) -> MemberId | None:
        info = self._roster.nodes.get(node)
        return info.member if info else None

    def role_of(self, node: NodeId) -> Role | None:
        owner = self.owner_of(node)
        return self.role(owner) if owner is not None else None

    @property
    def roster(self) -> Roster:
        """All that was resolved, to be read only."""
        return self._roster

    # What counts.

    def through(self, log: Log) -> int | None:
        """Up to which number the records of this log count: None for all, 0 for none.

        None of them counts when the author is no member's node (yet), or lost a raced ticket; of a node or a member
        that is out only what whoever removed it had seen.
        """
        return self._roster.through(log)

    def writer(self, record: Record) -> Writer | None:
        """Whose word a record is, with the role that the member had there; None when it does not count."""
        return self._roster.writer(record)

    def has_room(self, node: NodeId, computers_max: int) -> bool:
        """Whether records of the node are kept as a member's: it belongs, or belonged once, to one who has not too many."""
        belonging = self._roster.roles.first_belonging(node)
        return belonging is not None and self._roster.roles.is_among_eldest(belonging, computers_max)

    def void_authors(self) -> tuple[NodeId, ...]:
        """Nodes that were admitted and do not belong (any more). Sorted."""
        return tuple(sorted(self._roster.former_nodes))

    def former(self, node: NodeId) -> Former | None:
        """Why this node does not belong although it was admitted; None when it was not, or belongs."""
        return self._roster.former_nodes.get(node)

    def former_member(self, member: MemberId) -> Former | None:
        """Why this member does not belong any more; None when it never did, or does."""
        return self._roster.former_members.get(member)

    def former_members(self) -> tuple[tuple[MemberId, Former], ...]:
        """Who was removed or left, sorted by id."""
        return tuple(sorted(self._roster.former_members.items()))

    def nodes_of(self, member: MemberId) -> tuple[NodeId, ...]:
        """All nodes that are or ever were the member's, eldest first."""
        roles = self._roster.roles
        return tuple(roles.nodes_of(member)) if roles.knows(member) else ()

    def nodes_beside(self, node: NodeId) -> tuple[NodeId, ...]:
        """All nodes whose records fill the same allowance as this one's, itself included: all that ever were its member's.

        The newcomers who count to one member have one allowance together, beside that member's own: so they cannot silence
        their inviter. Administrators, and whom those invited, have their own; who is removed makes room for the others.
        """
        belonging = self._roster.roles.first_belonging(node)
        if belonging is None:
            return (node,)
        member = belonging[1]
        trusted = [one.id for one in self._members if one.may(Right.ADMINISTER)]
        inviter = self.counts_to(member, *trusted)
        if member in (inviter, *trusted):
            return self.nodes_of(member)
        removed = {one for one, former in self._roster.former_members.items() if former.code == "removed"}
        beside = [one for one in self.newcomers if one != inviter and (one == member or one not in removed)]
        return tuple(
            each for one in beside if self.counts_to(one, *trusted) == inviter for each in self.nodes_of(one)
        )

    # Who invited whom.

    def arrivals(self) -> dict[MemberId, tuple[MemberId, float]]:
        """Of all who ever were invited: by whom, and when they are said to have come (Unix time)."""
        roles = self._roster.roles
        return {
            member: (roles.grounds[belonging].parents[0][1], self.admitted_s(belonging[0]))
            for member in (*self._roster.members, *self._roster.former_members)
            for belonging in roles.came_with(member)
            if roles.grounds[belonging].parents
        }

    def admitted_s(self, node: NodeId) -> float:
        """When the node is said to have come (Unix time); infinite for one that never did."""
        belonging = self._roster.roles.first_belonging(node)
        if belonging is None:
            return math.inf
        fact = self._roster.roles.grounds[belonging].facts[-1]
        return fact.body.admitted_s if isinstance(fact.body, Admitted) else fact.record.stamp.wall_ms / 1000

    def counts_to(self, member: MemberId, *trusted: MemberId | None) -> MemberId:
        passed = {member, *trusted}
        while (inviter := self.newcomers.get(member, member)) not in passed:
            member = inviter
            passed.add(member)
        return member

    def invited_by(self, member: MemberId, but: MemberId) -> list[MemberId]:
        """The members whom it invited, whom those did, and so on, also through former ones; not `but`, nor through it."""
        invited: dict[MemberId, list[MemberId]] = {}
        for one, (inviter, _) in self.arrivals().items():
            if one not in (member, but):
                invited.setdefault(inviter, []).append(one)
        found = invited.pop(member, [])
        for one in found:
            found += invited.pop(one, [])
        return [one for one in found if one in self._roster.members]

    # For who writes membership records.

    @property
    def heir(self) -> MemberId | None:
        """Who is administrator only because nobody is appointed."""
        return self._roster.heir

    def heads(self) -> tuple[bytes, ...]:
        """The newest acts known here: the causal past of what this node writes next."""
        return self._roster.heads

    def acts(self) -> tuple[Fact, ...]:
        """All acts held, valid or not."""
        return self._roster.acts

    def valid_acts(self) -> tuple[bytes, ...]:
        """The digests of the records of the acts that count, in a fixed order."""
        return self._roster.valid_acts

    def revision(self, subject: bytes) -> int:
        """The greatest revision of a name of the member or node."""
        return self._roster.renamings.get(subject, 0)

    def role(self, member: MemberId) -> Role | None:
        """The member's role now; None for who is none."""
        info = self._roster.members.get(member)
        return Role(info.role) if info is not None else None

    # Tickets and proofs, for `Admission`.

    def fingerprint(self) -> bytes:
        """Eight bytes that are equal on nodes which hold the same membership records."""
        return self._fingerprint

    def ticket(self, author: NodeId, ticket: TicketKey) -> TicketStanding | None:
        """The ticket, when it was its author's to make."""
        return self._roster.tickets.get((author, ticket))

    def tickets(self) -> tuple[tuple[NodeId, TicketKey, TicketStanding], ...]:
        """All tickets, sorted by author and key."""
        return tuple((*ticket, standing) for ticket, standing in sorted(self._roster.tickets.items()))

    def unsettled(self, author: NodeId) -> tuple[tuple[TicketKey, NodeId], ...]:
        """Tickets of `author` that others admitted somebody with, and who came next as far as is known."""
        known = self._unsettled.get(author)
        if known is None:
            # Asked after every session; it follows from the roster alone.
            known = self._unsettled[author] = self._look_for_unsettled(author)
        return known

    def _look_for_unsettled(self, author: NodeId) -> tuple[tuple[TicketKey, NodeId], ...]:
        waiting: list[tuple[TicketKey, NodeId]] = []
        for (writer, ticket), standing in self._roster.tickets.items():
            if writer != author or author not in self._roster.nodes:
                continue
            free = standing.uses - len(standing.holders)
            unnamed = [
                node
                for node in standing.admitted
                if node in self._roster.nodes and node not in standing.holders
            ]
            waiting += [(ticket, node) for node in unnamed[: max(free, 0)]]
        return tuple(sorted(waiting))

    def proof_of(self, *nodes: NodeId) -> tuple[Record, ...]:
        """The records by which these nodes belong, each after those it stands on: founding record first."""
        return self._enough(proof(self._roster, nodes), nodes, belong=True)

    def proof_against(self, node: NodeId) -> tuple[Record, ...]:
        """The records by which this node does not belong any more, with those that they stand on; none if it does."""
        belonging = self._roster.roles.first_belonging(node)
        if belonging is None or node in self._roster.nodes:
            return ()
        member = belonging[1]
        ends = [
            place
            for place, fact in enumerate(self._roster.facts)
            if (isinstance(fact.body, Removed) and fact.body.member == member)
            or (isinstance(fact.body, Retired) and fact.body.node == node)
        ]
        return self._enough(proof(self._roster, (node,), ends), (node,), belong=False) if ends else ()

    def suppose(self, more: Iterable[Record]) -> Roster:
        """Who would belong if these records were held as well. Changes nothing."""
        facts = dict(self._facts)
        for record in more:
            if record.digest not in facts:
                facts[record.digest] = self._fact(record)
        return resolve(fact for fact in facts.values() if fact is not None)

    def _resolve(self, facts: dict[bytes, Fact | None]) -> Roster:
        key = digest(b"".join(sorted(facts))) if self.rosters is not None else b""
        if self.rosters is None or key not in self.rosters:
            roster = resolve(fact for fact in facts.values() if fact is not None)
            if self.rosters is None:
                return roster
            if len(self.rosters) >= ROSTERS_MAX:
                self.rosters.clear()
            self.rosters[key] = roster
        return self.rosters[key]

    def _enough(
        self, records: tuple[Record, ...], nodes: Sequence[NodeId], *, belong: bool
    ) -> tuple[Record, ...]:
        """These records, or everything when they would be judged otherwise by somebody who has nothing else.

        What made an act void may be no part of a chain; so where acts contradict each other a chain may prove too little.
        """
        if not self._roster.acts:
            return records
        alone = resolve(fact for record in records if (fact := self._fact(record)) is not None)
        if all((node in alone.nodes) == belong for node in nodes):
            return records
        return tuple(fact.record for fact in self._roster.facts)

    def _fact(self, record: Record) -> Fact | None:
        if record.digest in self._facts:
            return self._facts[record.digest]
        return self._quarantine.read(
            "the membership fact", record.digest, lambda: read_fact(self.group, record), None
        )


def _essence(roster: Roster) -> tuple[object, ...]:
    """What others look at: when it changes they have to look again."""
    return (roster.nodes, roster.members, roster.former_nodes, roster.former_members, roster.valid_acts)


class Newcomers:
    """Knows who is new, and so counts to who invited it: else anybody could invite himself for share after share.

    When somebody came is the word of the computer that let them in, which may lie. So a computer that has belonged for a while, and
    first hears of a member long after that time, notes on its disk when it did, and counts from there.
    """

    def __init__(self, setting: Setting, membership: Membership, book: RecordBook) -> None:
        self._setting = setting
        self._config = setting.config.quotas
        self._membership = membership
        self._book = book
        self._since_s = {member: at_s for member, (_, at_s) in membership.arrivals().items()}
        for member in self._since_s:
            if heard := setting.durable.cells.get(HEARD_CELL_PREFIX + member.hex()):
                self._since_s[member] = int.from_bytes(heard)
        self._next_s = 0.0

    @hears(RoundBegan)
    def round_began(self, now: Instant) -> None:
        """Somebody may be new no more."""
        if now.wall_s >= self._next_s:
            self.look(now)

    @hears(MembershipChanged)
    def look(self, now: Instant) -> None:
        """Find out who is new."""
        long_ago_s = now.wall_s - self._config.arrival_doubt_s
        settled = self._membership.admitted_s(self._setting.me) < long_ago_s
        self._membership.newcomers, self._next_s = {}, math.inf
        for member, (inviter, at_s) in self._membership.arrivals().items():
            if member not in self._since_s and settled and at_s < long_ago_s:
                heard_s = self._since_s[member] = max(0, int(now.wall_s))
                self._setting.outbox.persist(StoreCell(HEARD_CELL_PREFIX + member.hex(), heard_s.to_bytes(8)))
            until_s = self._since_s.setdefault(member, at_s) + self._config.newcomer_s
            # `not >=` holds also for what is no number.
            if not now.wall_s >= until_s:
                self._membership.newcomers[member] = inviter
                self._next_s = min(self._next_s, until_s)
        self._book.weigh_anew()


Seen: TypeAlias = Callable[[Sequence[NodeId]], Sequence[tuple[bytes, int]]]
"""The logs of these nodes, by name, and the highest number of each that is held here."""


class Administering:
    """What this node's member may do about members, computers and tickets: makes the bodies to write, or says why not.

    Every body names what this node knows at that moment: the newest acts, up to where it had seen the logs of whom the act is
    about, and the joiners that may stay. Each call raises `CollaError` when its member may not do it. These refusals are for
    honest people: what another program writes in spite of them is void by `resolution`.
    """

    def __init__(self, node: NodeId, membership: Membership, seen: Seen) -> None:
        self._node = node
        self._membership = membership
        self._seen = seen

    def appoint(self, member: MemberId, role: Role) -> Appointed:
        """Give the member another role. Raises `not_allowed`, `not_found`, `last_administrator`, `no_change`."""
        info = self._member(member)
        if self._me().id != member or role.rank > Role(info.role).rank:
            self._must_administer("give roles")
        if info.role == role and member != self._membership.heir:
            raise CollaError("no_change", f"{info.name} is {role.value} already.")
        if role is not Role.ADMINISTRATOR:
            self._keep_an_administrator(member, "Give the role to somebody else first")
        return self.appointed(member, role)

    def appointed(self, member: MemberId, role: Role) -> Appointed:
        """The same without asking whether it is allowed."""
        nodes = self._membership.nodes_of(member)
        return Appointed(member, role, self._places(nodes), self._kept(nodes), self._past())

    def remove(self, member: MemberId, reason: str, now: Instant) -> Removed:
        """Remove the member for good. Raises `not_allowed`, `not_found`, `last_administrator`, `too_long`."""
        self._member(member)
        if self._me().id != member:
            self._must_administer("remove members")
        self._keep_an_administrator(member, "Name another one first")
        _check_reason(reason)
        nodes = self._membership.nodes_of(member)
        return Removed(member, reason, now.wall_s, self._places(nodes), self._kept(nodes), self._past())

    def retire(self, node: NodeId, reason: str, now: Instant) -> Retired:
        """Take a computer out for good. Raises `not_allowed`, `not_found`, `last_administrator`, `too_long`."""
        info = self._computer(node)
        if self._me().id != info.member:
            self._must_administer("retire computers of others")
        if not self._others_of(info):
            self._keep_an_administrator(info.member, "Name another one first")
        _check_reason(reason)
        return Retired(node, reason, now.wall_s, self._places([node]), self._kept([node]), self._past())

    def leave(self, now: Instant, *, anyway: bool = False) -> Removed | Retired:
        """Leave with this computer; with the last one of its member the member leaves too.

        Raises `last_administrator` unless it shall be `anyway`: then the most senior member follows.
        """
        info = self._computer(self._node)
        nodes = self._membership.nodes_of(info.member)
        if self._others_of(info):
            nodes = (self._node,)
            return Retired(self._node, "", now.wall_s, self._places(nodes), self._kept(nodes), self._past())
        if not anyway:
            self._keep_an_administrator(info.member, "Name another one first")
        return Removed(info.member, "", now.wall_s, self._places(nodes), self._kept(nodes), self._past())

    def revoke(self, author: NodeId, ticket: TicketKey) -> Revoked:
        """Let a ticket admit nobody any more. Raises `not_allowed`, `not_found`, `no_change`."""
        standing = self._membership.ticket(author, ticket)
        if standing is None:
            raise CollaError("not_found", "There is no such ticket.", "`colla tickets` lists them.")
        if standing.revoked:
            raise CollaError("no_change", "The ticket is revoked already.")
        if self._membership.owner_of(author) != self._me().id:
            self._must_administer("revoke tickets of others")
        return Revoked(author, ticket, _digests(standing)[:KEPT_MAX], self._past())

    def rename_member(self, member: MemberId, name: str) -> Renamed:
        """Call the member otherwise. Raises `not_allowed`, `not_found`, `bad_name`, `name_taken`, `no_change`."""
        info = self._member(member)
        if self._me().id != member:
            self._must_administer("rename others")
        others = [one.name for one in self._membership.members()]
        return self._renamed(member, True, info.name, check_name("member", name), others)

    def rename_computer(self, node: NodeId, name: str) -> Renamed:
        """Call the computer otherwise. Raises `not_allowed`, `not_found`, `bad_name`, `name_taken`, `no_change`."""
        info = self._computer(node)
        if self._me().id != info.member:
            self._must_administer("rename computers of others")
        others = [one.name for one in self._membership.nodes()]
        return self._renamed(node, False, info.name, check_name("computer", name), others)

    def inherit(self) -> Appointed | None:
        """If nobody is administrator and this node's member is the one to follow: its appointment."""
        me = self._membership.owner_of(self._node)
        if me is None or me != self._membership.heir:
            return None
        return self.appointed(me, Role.ADMINISTRATOR)

    def may_invite(self, role: Role, own_computer: bool, member: MemberId) -> None:
        """Raise `not_allowed` unless this node's member may make such a ticket, `not_found` for an unknown member."""
        me = self._me()
        if member and member != me.id:
            self._member(member)
            self._must_administer("give a member another computer")
        elif not own_computer and role is Role.ADMINISTRATOR:
            self._must_administer("invite administrators")
        elif not own_computer and not me.may(Right.LET_IN):
            raise CollaError(
                "not_allowed",
                "Guests cannot invite others.",
                "Ask a member to do it, or an administrator for another role.",
            )

    # Inside.

    def _me(self) -> MemberInfo:
        owner = self._membership.owner_of(self._node)
        info = self._membership.member(owner) if owner is not None else None
        if info is None:
            raise CollaError("not_a_member", "This computer does not belong to the group.", "Join it first.")
        return info

    def _member(self, member: MemberId) -> MemberInfo:
        info = self._membership.member(member)
        if info is None:
            raise CollaError("not_found", "There is no such member.", "`colla members` lists them.")
        return info

    def _computer(self, node: NodeId) -> NodeInfo:
        info = self._membership.node(node)
        if info is None:
            raise CollaError("not_found", "There is no such computer.", "`colla nodes` lists them.")
        return info

    def _must_administer(self, what: str) -> None:
        if self._me().may(Right.ADMINISTER):
            return
        names = [info.name for info in self._administrators()]
        hint = f"Ask one of them: {', '.join(names)}." if names else "`colla members` shows the roles."
        raise CollaError("not_allowed", f"Only administrators can {what}.", hint)

    def _administrators(self) -> list[MemberInfo]:
        """Those who have a computer left."""
        with_computer = {info.member: None for info in self._membership.nodes()}
        return [
            info
            for info in self._membership.members()
            if info.role == Role.ADMINISTRATOR and info.id in with_computer
        ]

    def _keep_an_administrator(self, losing: MemberId, hint: str) -> None:
        """Raise `last_administrator` if others stay behind without one."""
        staying = [info for info in self._membership.members() if info.id != losing]
        if staying and [info.id for info in self._administrators()] == [losing]:
            name = self._member(losing).name
            raise CollaError(
                "last_administrator",
                f"{name} is the only administrator of the group.",
                f"{hint}: `colla member role NAME administrator`.",
            )

    def _others_of(self, info: NodeInfo) -> list[NodeInfo]:
        return [
            other for other in self._membership.nodes() if other.member == info.member and other.id != info.id
        ]

    def _renamed(self, subject: bytes, is_member: bool, now: str, name: str, taken: list[str]) -> Renamed:
        if name == now:
            raise CollaError("no_change", f"It is called {name!r} already.")
        if name in taken:
            raise CollaError("name_taken", f"Somebody else is called {name!r} here.", "Choose another name.")
        return Renamed(subject, is_member, name, self._membership.revision(subject) + 1, self._past())

    def _past(self) -> Heads:
        return self._membership.heads()[:HEADS_MAX]

    def _places(self, nodes: Sequence[NodeId]) -> Places:
        seen = [Through(log, number) for log, number in self._seen(nodes) if number > 0]
        return tuple(sorted(seen))[:LOGS_NAMED_MAX]

    def _kept(self, nodes: Sequence[NodeId]) -> Kept:
        """The joiners with tickets of these nodes, of whom this one knows."""
        kept: list[bytes] = []
        for author, _, standing in self._membership.tickets():
            if author in nodes:
                kept += _digests(standing)
        return tuple(kept[:KEPT_MAX])


def _digests(standing: TicketStanding) -> tuple[bytes, ...]:
    return tuple(sorted(fact.record.digest for fact in standing.admissions))


def _check_reason(reason: str) -> None:
    if len(reason) > REASON_CHARS_MAX:
        raise CollaError("too_long", f"A reason has {REASON_CHARS_MAX} characters at most.", "Shorten it.")
