"""This node's view of the membership, membership proofs, and permission checks for changes.

`Membership` is the only writer of `MembershipView`. It decodes each record and verifies its signatures once.
It resolves the membership again whenever the records change; the result is a pure function of the set of
records.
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
"""The size of the roster cache that simulated nodes share. A full cache is cleared."""


class HeldRecords(Protocol):
    """The part of the record set's interface that `Membership` reads."""

    def all_records(self, topic: str) -> tuple[Record, ...]: ...


class Membership:
    """The group's members and nodes, resolved from the local records. Implements `views.MembershipView`.

    Call `refresh` after the records of the membership topic have changed.
    """

    def __init__(self, group: GroupId, records: HeldRecords, quarantine: Quarantine = NO_QUARANTINE) -> None:
        self.group = group
        self._quarantine = quarantine
        self._records = records
        self._facts: dict[bytes, Fact | None] = {}
        self._held: tuple[bytes, ...] = ()
        self._fingerprint = b""
        self._roster = Roster()
        self.rosters: dict[bytes, Roster] | None = None
        """A cache of resolved rosters that simulated nodes share, keyed by a hash of the records."""
        self._nodes: tuple[NodeInfo, ...] = ()
        self._members: tuple[MemberInfo, ...] = ()
        self._unsettled: dict[NodeId, tuple[tuple[TicketKey, NodeId], ...]] = {}
        self.newcomers: dict[MemberId, MemberId] = {}
        """Maps each recently joined member to its inviter. `NewMemberTracker` writes it."""
        self.refresh()

    @hears(RecordsChanged)
    def records_changed(self, changes: Sequence[RecordChange], now: Instant) -> list[Conclusion]:
        """Resolve the membership again if membership records changed, and report a different result."""
        concerned = any(change.topic == TOPIC_MEMBERSHIP for change in changes)
        return [MembershipChanged()] if concerned and self.refresh() else []

    def refresh(self) -> bool:
        """Resolve the membership again if its records changed.

        Return whether members, nodes, roles or names changed.
        """
        records = self._records.all_records(TOPIC_MEMBERSHIP)
        held = tuple(record.digest for record in records)
        if held == self._held and self._fingerprint:
            return False
        self._held = held
        self._fingerprint = digest(b"".join(sorted(held)))[:FINGERPRINT_BYTES]
        facts = {record.digest: self._fact(record) for record in records}
        self._facts = facts
        # If resolution raises, the previous roster stays in effect.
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
        """The group's name, or "" while a joining node lacks the bootstrap record."""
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
        """The complete resolved membership. Callers must not modify it."""
        return self._roster

    # Validity of records.

    def through(self, log: Log) -> int | None:
        """Return the highest valid record number of `log`: None if all records are valid, 0 if none is.

        No record is valid if the author is not a member's node yet, or lost the race for a join token. For a
        removed node or member, only the records that the remover had seen are valid.
        """
        return self._roster.through(log)

    def writer(self, record: Record) -> Writer | None:
        """Return the member who wrote `record` and its role at that time, or None if the record is
        invalid.
        """
        return self._roster.writer(record)

    def has_room(self, node: NodeId, computers_max: int) -> bool:
        """Return whether `node` is among the first `nodes_max` nodes, current or former, of its member.

        Only the records of such nodes count against the member's quota instead of the one for unknown
        authors.
        """
        belonging = self._roster.roles.first_belonging(node)
        return belonging is not None and self._roster.roles.is_among_eldest(belonging, computers_max)

    def void_authors(self) -> tuple[NodeId, ...]:
        """Return the nodes that were admitted once but do not belong now, sorted."""
        return tuple(sorted(self._roster.former_nodes))

    def former(self, node: NodeId) -> Former | None:
        """Return why an admitted node no longer belongs, or None if it belongs or was never admitted."""
        return self._roster.former_nodes.get(node)

    def former_member(self, member: MemberId) -> Former | None:
        """Return why a member no longer belongs, or None if it belongs or never did."""
        return self._roster.former_members.get(member)

    def former_members(self) -> tuple[tuple[MemberId, Former], ...]:
        """Return the members who were removed or left, with the reasons, sorted by id."""
        return tuple(sorted(self._roster.former_members.items()))

    def nodes_of(self, member: MemberId) -> tuple[NodeId, ...]:
        """Return the member's current and former nodes, most senior first."""
        roles = self._roster.roles
        return tuple(roles.nodes_of(member)) if roles.knows(member) else ()

    def nodes_beside(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return all nodes whose records share a storage quota with those of `node`, including `node`.

        Normally these are the current and former nodes of its member. New members who are accounted to the
        same inviter share one quota. It is separate from the inviter's, so they cannot stop the inviter from
        writing. Administrators and the members whom they invited each have their own quota. A removed member
        no longer counts against the others.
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

    # Invitations.

    def arrivals(self) -> dict[MemberId, tuple[MemberId, float]]:
        """Map each invited member, current or former, to its inviter and its reported admission time (Unix
        time).
        """
        roles = self._roster.roles
        return {
            member: (roles.grounds[belonging].parents[0][1], self.admitted_s(belonging[0]))
            for member in (*self._roster.members, *self._roster.former_members)
            for belonging in roles.came_with(member)
            if roles.grounds[belonging].parents
        }

    def admitted_s(self, node: NodeId) -> float:
        """Return the node's reported admission time as Unix time, or infinity if it was never admitted."""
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
        """Return the current members whom `member` invited, directly or through current or former members.

        The search skips `excluded` and everyone who was invited through it.
        """
        invited: dict[MemberId, list[MemberId]] = {}
        for one, (inviter, _) in self.arrivals().items():
            if one not in (member, but):
                invited.setdefault(inviter, []).append(one)
        found = invited.pop(member, [])
        for one in found:
            found += invited.pop(one, [])
        return [one for one in found if one in self._roster.members]

    # For writers of membership records.

    @property
    def heir(self) -> MemberId | None:
        """The member who acts as administrator because the group has no appointed one, or None."""
        return self._roster.heir

    def heads(self) -> tuple[bytes, ...]:
        """Return the digests of the latest known administrative actions, the causal past of the next
        record.
        """
        return self._roster.heads

    def acts(self) -> tuple[Fact, ...]:
        """Return all stored administrative actions, valid or not."""
        return self._roster.acts

    def valid_acts(self) -> tuple[bytes, ...]:
        """Return the record digests of the valid administrative actions, in a deterministic order."""
        return self._roster.valid_acts

    def revision(self, subject: bytes) -> int:
        """Return the highest rename revision of the member or node with id `subject`, or 0 if there
        is none.
        """
        return self._roster.renamings.get(subject, 0)

    def role(self, member: MemberId) -> Role | None:
        """Return the member's current role, or None if it is not a member."""
        info = self._roster.members.get(member)
        return Role(info.role) if info is not None else None

    # Join tokens and proofs, for `AdmissionController`.

    def fingerprint(self) -> bytes:
        """Return an 8-byte hash that is equal on nodes that store the same membership records."""
        return self._fingerprint

    def ticket(self, author: NodeId, ticket: TicketKey) -> TicketStanding | None:
        """Return the status of a join token, or None if it is unknown or `author` was not allowed to create
        it.
        """
        return self._roster.tickets.get((author, ticket))

    def tickets(self) -> tuple[tuple[NodeId, TicketKey, TicketStanding], ...]:
        """Return (author, token key, status) for every join token, sorted by author and key."""
        return tuple((*ticket, standing) for ticket, standing in sorted(self._roster.tickets.items()))

    def unsettled(self, author: NodeId) -> tuple[tuple[TicketKey, NodeId], ...]:
        """Return the (token key, node) pairs of admissions that `author` still has to confirm for its join
        tokens.

        The earliest admissions are chosen, up to each token's remaining uses.
        """
        known = self._unsettled.get(author)
        if known is None:
            # This is called after every session and depends only on the roster, so it is cached.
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
        """Return the chain of records that proves that `nodes` belong, in dependency order from the bootstrap
        record.
        """
        return self._enough(proof(self._roster, nodes), nodes, belong=True)

    def proof_against(self, node: NodeId) -> tuple[Record, ...]:
        """Return the records that prove the removal of `node`, with their dependencies.

        Empty if it was not removed.
        """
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
        """Return the roster that would result if the records `more` were stored too, without storing them."""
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
        """Return `records` if they suffice as a proof on their own, and otherwise all membership records.

        When actions conflict, a chain may omit the record that invalidated one of them.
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
    """Return the parts of the roster whose change other subsystems must be notified of."""
    return (roster.nodes, roster.members, roster.former_nodes, roster.former_members, roster.valid_acts)


class Newcomers:
    """Tracks which members joined recently, so that their resource use is accounted to their inviter.

    This prevents a Sybil attack in which a member invites itself repeatedly to gain more shares. The
    admitting node reports the admission time and may lie. An established node that first learns of a member
    long after that time therefore stores when it did, and counts from then.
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
        """Refresh the set of new members if one of them has stopped being new."""
        if now.wall_s >= self._next_s:
            self.look(now)

    @hears(MembershipChanged)
    def look(self, now: Instant) -> None:
        """Recompute which members count as new."""
        long_ago_s = now.wall_s - self._config.arrival_doubt_s
        settled = self._membership.admitted_s(self._setting.me) < long_ago_s
        self._membership.newcomers, self._next_s = {}, math.inf
        for member, (inviter, at_s) in self._membership.arrivals().items():
            if member not in self._since_s and settled and at_s < long_ago_s:
                heard_s = self._since_s[member] = max(0, int(now.wall_s))
                self._setting.outbox.persist(StoreCell(HEARD_CELL_PREFIX + member.hex(), heard_s.to_bytes(8)))
            until_s = self._since_s.setdefault(member, at_s) + self._config.newcomer_s
            # Unlike `<`, `not >=` is also true for NaN.
            if not now.wall_s >= until_s:
                self._membership.newcomers[member] = inviter
                self._next_s = min(self._next_s, until_s)
        self._book.weigh_anew()


Seen: TypeAlias = Callable[[Sequence[NodeId]], Sequence[tuple[bytes, int]]]
"""Returns (log name, highest locally stored record number) for each log of the given nodes."""


class Administering:
    """Checks this member's permissions and builds the record bodies for membership changes.

    Each body captures what this node knows: the latest administrative actions, its positions in the affected
    logs, and the admissions that stay valid. Methods raise `CollaError` if the change is not allowed. These
    checks only give users clear errors; `resolution` invalidates records that bypass them.
    """

    def __init__(self, node: NodeId, membership: Membership, seen: Seen) -> None:
        self._node = node
        self._membership = membership
        self._seen = seen

    def appoint(self, member: MemberId, role: Role) -> Appointed:
        """Return the record body that gives `member` a new role.

        Raises:
            CollaError: `not_allowed`, `not_found`, `last_administrator` or `no_change`.
        """
        info = self._member(member)
        if self._me().id != member or role.rank > Role(info.role).rank:
            self._must_administer("give roles")
        if info.role == role and member != self._membership.heir:
            raise CollaError("no_change", f"{info.name} is {role.value} already.")
        if role is not Role.ADMINISTRATOR:
            self._keep_an_administrator(member, "Give the role to somebody else first")
        return self.appointed(member, role)

    def appointed(self, member: MemberId, role: Role) -> Appointed:
        """Return the record body that gives `member` a new role, without checking permissions."""
        nodes = self._membership.nodes_of(member)
        return Appointed(member, role, self._places(nodes), self._kept(nodes), self._past())

    def remove(self, member: MemberId, reason: str, now: Instant) -> Removed:
        """Return the record body that permanently removes `member` and all of its nodes.

        Raises:
            CollaError: `not_allowed`, `not_found`, `last_administrator`, or `too_long` for the reason.
        """
        self._member(member)
        if self._me().id != member:
            self._must_administer("remove members")
        self._keep_an_administrator(member, "Name another one first")
        _check_reason(reason)
        nodes = self._membership.nodes_of(member)
        return Removed(member, reason, now.wall_s, self._places(nodes), self._kept(nodes), self._past())

    def retire(self, node: NodeId, reason: str, now: Instant) -> Retired:
        """Return the record body that permanently removes `node` from the group.

        Raises:
            CollaError: `not_allowed`, `not_found`, `last_administrator`, or `too_long` for the reason.
        """
        info = self._computer(node)
        if self._me().id != info.member:
            self._must_administer("retire computers of others")
        if not self._others_of(info):
            self._keep_an_administrator(info.member, "Name another one first")
        _check_reason(reason)
        return Retired(node, reason, now.wall_s, self._places([node]), self._kept([node]), self._past())

    def leave(self, now: Instant, *, anyway: bool = False) -> Removed | Retired:
        """Return the record body with which this node leaves the group. A member leaves with its last node.

        Raises:
            CollaError: `last_administrator`, unless `force` is set. The most senior member then becomes
                administrator.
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
        """Return the record body that revokes a join token. Nodes that already joined with it stay.

        Raises:
            CollaError: `not_allowed`, `not_found` or `no_change`.
        """
        standing = self._membership.ticket(author, ticket)
        if standing is None:
            raise CollaError("not_found", "There is no such ticket.", "`colla tickets` lists them.")
        if standing.revoked:
            raise CollaError("no_change", "The ticket is revoked already.")
        if self._membership.owner_of(author) != self._me().id:
            self._must_administer("revoke tickets of others")
        return Revoked(author, ticket, _digests(standing)[:KEPT_MAX], self._past())

    def rename_member(self, member: MemberId, name: str) -> Renamed:
        """Return the record body that renames a member.

        Raises:
            CollaError: `not_allowed`, `not_found`, `bad_name`, `name_taken` or `no_change`.
        """
        info = self._member(member)
        if self._me().id != member:
            self._must_administer("rename others")
        others = [one.name for one in self._membership.members()]
        return self._renamed(member, True, info.name, check_name("member", name), others)

    def rename_computer(self, node: NodeId, name: str) -> Renamed:
        """Return the record body that renames a node.

        Raises:
            CollaError: `not_allowed`, `not_found`, `bad_name`, `name_taken` or `no_change`.
        """
        info = self._computer(node)
        if self._me().id != info.member:
            self._must_administer("rename computers of others")
        others = [one.name for one in self._membership.nodes()]
        return self._renamed(node, False, info.name, check_name("computer", name), others)

    def inherit(self) -> Appointed | None:
        """Return the body that appoints this node's member administrator if it is the acting one, or else
        None.
        """
        me = self._membership.owner_of(self._node)
        if me is None or me != self._membership.heir:
            return None
        return self.appointed(me, Role.ADMINISTRATOR)

    def may_invite(self, role: Role, own_computer: bool, member: MemberId) -> None:
        """Check that this node's member may create a join token with these properties.

        Raises:
            CollaError: `not_allowed`, or `not_found` if `member` is unknown.
        """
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

    # Helpers.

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
        """Return the administrators who still have a node."""
        with_computer = {info.member: None for info in self._membership.nodes()}
        return [
            info
            for info in self._membership.members()
            if info.role == Role.ADMINISTRATOR and info.id in with_computer
        ]

    def _keep_an_administrator(self, losing: MemberId, hint: str) -> None:
        """Raise `last_administrator` if the remaining members would have no administrator without
        `losing`.
        """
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
        """Return the digests of the known admissions that used join tokens created by `nodes`."""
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
