"""Resolves the membership as a pure function of the set of membership records, in any order of arrival.

The base rules:
- The founder's node is valid, and the founder is an administrator.
- A join token is valid if the node that wrote it belongs to the named inviter, and the inviter had the
  required role. Guests may only add nodes of their own, and no member may grant a role above its own.
- An admission is valid if its signatures and its join token are valid, a valid node of a non-guest member
  wrote it before the token expired, and the token's author did not confirm other holders for all uses.

A token's author confirms a holder with a `TokenHolderBody` or by admitting the node itself, in the order of
its log. While uses remain, every admission is provisionally valid. After that, the other admissions and
everything that those nodes wrote are invalid. One node writes that log, so two sides of a partition cannot
both confirm.

A fact *depends on* the facts that make its author a member, and on the administrative actions in its causal
past that grant the required role. An action may *invalidate* facts that its author had not seen: a removal
invalidates those that rely on the removed member or node, a demotion those that need the higher role, and a
revocation the uses of the token. A removal therefore wins over concurrent changes. A fact is valid if all of
its dependencies are valid and all of its invalidators are invalid. It is invalid if a valid action
invalidates it or nothing valid supports it. The result does not depend on the order in which these two rules
are applied.

The rules leave only cycles undecided, such as two administrators who remove each other. A cycle that depends
on no other cycle is broken by seniority. Among its facts that would be valid without the undecided ones, that
of the most senior author becomes valid, and its invalidators become invalid. An admission waits until its
token's other holders are known. Forged records that support only each other are invalid.

The actions in a fact's own past determine who was an administrator. If they leave none, the most senior
member acts as one. No timestamp or hash decides who belongs.

Source: the grounded extension of an argumentation framework (Dung, 1995).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias, TypeVar, assert_never

import msgspec

from colla.core.contract.bounds import MembershipConfig
from colla.core.contract.roles import Role
from colla.core.contract.views import Election, MemberInfo, NodeInfo, Writer
from colla.core.members.facts import (
    NAME_CHARS_MAX,
    ActSet,
    Admitted,
    Appointed,
    Fact,
    Founding,
    JoinClaim,
    Lineage,
    Removed,
    Renamed,
    Retired,
    Revoked,
    Settled,
    Ticket,
    check_record,
    covers,
    in_order,
    members_of,
    role_to_invite,
)
from colla.core.records.topic import log_name
from colla.model.ids import GroupId, MemberId, NodeId, short
from colla.model.record import Log, Record, SignedRecord, Stamp, open_record

SUFFIX_HEX = 4
VOID_TICKET_TEXT = "Whoever invited or admitted it had no right to it (any more). Ask for a new ticket."

Belonging: TypeAlias = tuple[NodeId, MemberId]
TicketId: TypeAlias = tuple[NodeId, bytes]
"""A join token's author and public key."""
Seniority: TypeAlias = tuple[int, Stamp, bytes]
"""Smaller is more senior: first the depth in the chain of trust, which cannot be forged lower, then the
timestamp.
"""
Subject = TypeVar("Subject", bound=bytes)


def resolve(facts: Iterable[Fact]) -> Roster:
    """Compute the group's members, nodes and roles from `facts`. Order and duplicates do not matter."""
    ordered = in_order(facts)
    judging = Judging(ordered)
    judging.judge_all()
    founding = next((fact.body for fact in ordered if isinstance(fact.body, Founding)), None)
    if founding is None:
        return Roster()
    roster = Roster(founding, facts=ordered, roles=judging.roles, heads=judging.lineage.heads())
    roster.acts = tuple(fact for fact in ordered if fact.is_act)
    roster.valid_acts = tuple(ordered[place].record.digest for place in members_of(judging.roles.valid))
    _note_ends(roster, judging)
    _name_all(roster, judging)
    _sum_up_tickets(roster, judging)
    _note_former(roster, judging)
    return roster


@dataclass(slots=True)
class Roster:
    """The resolved membership of the group. It is empty if there is no valid bootstrap record."""

    founding: Founding | None = None
    members: dict[MemberId, MemberInfo] = field(default_factory=dict)
    nodes: dict[NodeId, NodeInfo] = field(default_factory=dict)
    former_members: dict[MemberId, Former] = field(default_factory=dict)
    former_nodes: dict[NodeId, Former] = field(default_factory=dict)
    tickets: dict[TicketId, TicketStanding] = field(default_factory=dict)
    facts: tuple[Fact, ...] = ()
    """All evaluated facts, in their total order."""
    roles: Roles = field(default_factory=lambda: Roles((), Lineage(())))
    heads: tuple[bytes, ...] = ()
    heir: MemberId | None = None
    """The member who acts as administrator because the group has no appointed one."""
    acts: tuple[Fact, ...] = ()
    """All stored administrative actions, valid or not."""
    valid_acts: tuple[bytes, ...] = ()
    member_ends: dict[MemberId, list[dict[bytes, int]]] = field(default_factory=dict)
    node_ends: dict[NodeId, list[dict[bytes, int]]] = field(default_factory=dict)
    """For each removal of a member or node: log name -> the last record number that stays valid."""
    appointments: dict[int, dict[bytes, int]] = field(default_factory=dict)
    """For each valid role change, by fact index: log name -> the last record number under the old role."""
    renamings: dict[bytes, int] = field(default_factory=dict)
    """The highest rename revision of each member or node id."""
    claimed: dict[bytes, str] = field(default_factory=dict)
    """The name that each current or former member and node asked for."""
    called: dict[bytes, str] = field(default_factory=dict)
    """The assigned name of each current or former member and node.

    It is unique among members, or among nodes.
    """

    def namesakes(self, claim: JoinClaim) -> tuple[bool, bool]:
        """Return whether the member name and the node name in `claim` are already used or requested."""
        return (
            any(claim.member_name in (self.claimed[one], self.called[one]) for one in self.members),
            any(claim.node_name in (self.claimed[one], self.called[one]) for one in self.nodes),
        )

    @property
    def election(self) -> Election:
        """The group's method of electing masters."""
        return self.founding.election if self.founding else Election.HASHING

    def through(self, log: Log) -> int | None:
        """Return the highest valid record number of `log`: None if all records are valid, 0 if none is."""
        belonging = self.roles.first_belonging(log.node)
        if belonging is None:
            return 0
        name = log_name(log)
        ends = (*self.node_ends.get(log.node, ()), *self.member_ends.get(belonging[1], ()))
        return min((seen.get(name, 0) for seen in ends), default=None)

    def writer(self, record: Record) -> Writer | None:
        """Return the member who wrote `record` and its role at that time, or None if the record is
        invalid.
        """
        through = self.through(record.log)
        if through is not None and record.number > through:
            return None
        belonging = self.roles.first_belonging(record.log.node)
        assert belonging is not None
        appointments = self.roles.appointments(belonging[1])
        if appointments:
            name = log_name(record.log)
            appointments = [
                act for act in appointments if record.number > self.appointments[act].get(name, 0)
            ]
        return Writer(belonging[1], self.roles.by(belonging[1], appointments))


class Former(msgspec.Struct, frozen=True):
    """The reason why an admitted node or member no longer belongs.

    `code` is stable and `text` is for users.
    """

    code: str
    name: str
    text: str
    at_s: float = 0.0


@dataclass(slots=True)
class TicketStanding:
    """The state of one join token: its valid records, its valid admissions, and its confirmed holders."""

    offers: list[Fact] = field(default_factory=list)
    admissions: list[Fact] = field(default_factory=list)
    holders: tuple[NodeId, ...] = ()
    revoked: bool = False

    @property
    def uses(self) -> int:
        """The number of nodes that the token may admit."""
        return max((fact.body.uses for fact in self.offers if isinstance(fact.body, Ticket)), default=1)

    @property
    def admitted(self) -> tuple[NodeId, ...]:
        """The nodes that joined with the token, ordered by the timestamps of their admissions."""
        ordered = sorted(self.admissions, key=lambda fact: fact.order)
        return tuple(dict.fromkeys(_claimed(fact) for fact in ordered))


def _claimed(fact: Fact) -> NodeId:
    assert isinstance(fact.body, Admitted)
    return fact.body.claim.node


def _note_ends(roster: Roster, judging: Judging) -> None:
    """Record the log positions at which removals and role changes take effect."""
    for place in members_of(judging.roles.valid):
        match judging.facts[place].body:
            case Removed(member=member):
                roster.member_ends.setdefault(member, []).append(judging.through[place])
            case Retired(node=node):
                roster.node_ends.setdefault(node, []).append(judging.through[place])
            case Appointed():
                roster.appointments[place] = judging.through[place]
            case _:
                pass


def _name_all(roster: Roster, judging: Judging) -> None:
    """Fill in the roster's members and nodes with their names, most senior first."""
    roles, valid = judging.roles, judging.roles.valid
    roster.heir = roles.heir(valid)
    members, nodes = _name_claims(roster, judging)
    roster.claimed = {subject: claim.name for subject, claim in (*members.items(), *nodes.items())}
    gone = {member for member in members if roles.removals(member, valid)}
    gone_nodes = {node for node in nodes if roles.retirements(node, valid) or _owner(roles, node) in gone}
    roster.called = _hand_out(members, gone) | _hand_out(nodes, gone_nodes)
    for member in roles.members():
        if roles.removals(member, valid):
            continue
        role = Role.ADMINISTRATOR if member == roster.heir else roles.of(member, valid)
        name = roster.called[member]
        roster.members[member] = MemberInfo(member, name, role, seniority=len(roster.members))
    for belonging in sorted(roles.grounds, key=lambda one: (roles.grounds[one].seniority, one)):
        node, member = belonging
        if roles.first_belonging(node) != belonging or member not in roster.members:
            continue
        if roles.retirements(node, valid):
            continue
        roster.nodes[node] = NodeInfo(node, member, roster.called[node])


class _NameClaim(NamedTuple):
    """A requested name. Its author chooses the timestamp, so it is `untrusted` unless that is an
    administrator.
    """

    doubted: bool
    suffixed: bool
    stamp: Stamp
    name: str


def _name_claims(
    roster: Roster, judging: Judging
) -> tuple[dict[MemberId, _NameClaim], dict[NodeId, _NameClaim]]:
    """Return the name that each current or former member and node requests, by its last rename or its
    admission.
    """
    roles, renamed = judging.roles, _renamed(roster, judging)
    here = [one for one in roles.members() if not roles.removals(one, roles.valid)]
    trusted = {one for one in here if roles.of(one, roles.valid) is Role.ADMINISTRATOR}
    # Any member can write another admission record for the same claim, with different details.
    admissions: dict[JoinClaim | None, list[Fact]] = {}
    for place, fact in enumerate(judging.facts):
        if isinstance(fact.body, Admitted) and judging.verdicts[place]:
            admissions.setdefault(fact.body.claim, []).append(fact)

    def said(fact: Fact, subject: bytes, of_node: bool) -> _NameClaim:
        body, suffixed = fact.body, False
        if isinstance(body, Admitted):
            name, suffixed = (body.claim.member_name, body.claim.node_name)[of_node], body.namesakes[of_node]
        else:
            assert isinstance(body, Founding | Renamed)
            name = body.name if isinstance(body, Renamed) else (body.member_name, body.node_name)[of_node]
        name = _unique(name, subject, [name] if suffixed else [])
        return _NameClaim(_owner(roles, fact.author) not in trusted, suffixed, fact.record.stamp, name)

    def claim(subject: bytes, came: Sequence[Belonging], of_node: bool) -> _NameClaim:
        grounds = [roles.grounds[one] for one in came]
        facts = [fact for one in grounds for fact in admissions.get(one.claim, one.facts[-1:])]
        found = [
            said(fact, subject, of_node) for fact in ([renamed[subject]] if subject in renamed else facts)
        ]
        return min(found, default=_NameClaim(True, False, Stamp(0, 0), Role.MEMBER.value))

    return (
        {one: claim(one, roles.came_with(one), False) for one in roles.members()},
        {one[0]: claim(one[0], [one], True) for one in roles.grounds if roles.first_belonging(one[0]) == one},
    )


def _renamed(roster: Roster, judging: Judging) -> dict[bytes, Fact]:
    """Return the latest valid rename of each member or node, and record the highest revisions in `roster`."""
    best: dict[bytes, tuple[int, Fact]] = {}
    for place, fact in enumerate(judging.facts):
        if isinstance(fact.body, Renamed):
            subject, revision = fact.body.subject, fact.body.revision
            roster.renamings[subject] = max(revision, roster.renamings.get(subject, 0))
            if judging.verdicts[place] and (subject not in best or revision >= best[subject][0]):
                # The facts are sorted, so the last of several equal revisions wins.
                best[subject] = (revision, fact)
    return {subject: fact for subject, (_, fact) in best.items()}


def _owner(roles: Roles, node: NodeId) -> MemberId | None:
    belonging = roles.first_belonging(node)
    return belonging[1] if belonging is not None else None


def _hand_out(claims: Mapping[Subject, _NameClaim], gone: Collection[Subject]) -> dict[bytes, str]:
    """Assign each subject a unique name.

    Honest nodes never request a name that they know is taken, so a conflict is concurrent or malicious. The
    name then goes to the earliest request that an administrator wrote; without one, every competitor gets a
    suffix. Subjects in `gone` do not compete.
    """
    rivals = Counter(claim.name for subject, claim in claims.items() if subject not in gone)
    taken: dict[str, None] = {}
    called: dict[bytes, str] = {}
    for subject in sorted(claims, key=lambda one: (one in gone, claims[one], one)):
        claim = claims[subject]
        if claim.doubted and rivals[claim.name] > 1:
            taken[claim.name] = None
        called[subject] = _unique(claim.name, subject, taken)
        taken[called[subject]] = None
    return called


def _unique(name: str, owner: bytes, taken: Collection[str]) -> str:
    """Return `name`, with a suffix from the owner's id if it is taken. Ids are distinct, so the loop ends."""
    digits = SUFFIX_HEX
    shown = name
    while shown in taken:
        suffix = owner.hex()[:digits]
        shown = f"{name[: NAME_CHARS_MAX - len(suffix) - 1].rstrip('-')}-{suffix}"
        digits += SUFFIX_HEX
    return shown


def _sum_up_tickets(roster: Roster, judging: Judging) -> None:
    for ticket_id, ticket in judging.tickets.items():
        offers = [judging.facts[place] for place in ticket.offers if judging.verdicts[place]]
        if not offers:
            continue
        standing = TicketStanding(offers, revoked=judging.is_revoked(ticket_id))
        standing.admissions = [judging.facts[place] for place in ticket.admissions if judging.verdicts[place]]
        standing.holders = tuple(judging.holders(ticket, standing.uses))
        roster.tickets[ticket_id] = standing


def _note_former(roster: Roster, judging: Judging) -> None:
    """Record why each admitted member or node that no longer belongs is excluded."""
    for place in members_of(judging.roles.valid):
        fact = judging.facts[place]
        match fact.body:
            case Removed(member=member, reason=reason, removed_s=at_s) if judging.roles.knows(member):
                name = roster.called[member]
                left = _author_member(roster, fact) == member
                said = (
                    f"{name} left the group" if left else f"{_by(roster, fact)} removed {name} from the group"
                )
                former = Former("left" if left else "removed", name, _with(said, reason), at_s)
                roster.former_members.setdefault(member, former)
                for node in judging.roles.nodes_of(member):
                    computer = msgspec.structs.replace(former, name=roster.called[node])
                    roster.former_nodes.setdefault(node, computer)
            case Retired(node=node, reason=reason, retired_s=at_s):
                belonging = judging.roles.first_belonging(node)
                if belonging is None:
                    continue
                name = roster.called[node]
                left = fact.author == node
                said = f"{name} left the group" if left else f"{_by(roster, fact)} retired {name}"
                former = Former("left" if left else "retired", name, _with(said, reason), at_s)
                roster.former_nodes.setdefault(node, former)
            case _:
                pass
    for place, fact in enumerate(judging.facts):
        if isinstance(fact.body, Admitted) and not judging.verdicts[place]:
            node = fact.body.claim.node
            if node not in roster.nodes:
                refused = _refused(roster, fact.body, judging)
                if refused is not None:
                    roster.former_nodes.setdefault(node, refused)


def _refused(roster: Roster, admitted: Admitted, judging: Judging) -> Former | None:
    """Return why an admission is invalid, or None if its token's author never belonged to the group."""
    claim = admitted.claim
    standing = roster.tickets.get((claim.author, claim.ticket))
    if standing is None:
        known = judging.roles.first_belonging(claim.author) is not None
        return Former("ticket_void", claim.node_name, VOID_TICKET_TEXT) if known else None
    if standing.holders and claim.node not in standing.holders and len(standing.holders) >= standing.uses:
        others = ", ".join(short(holder) for holder in standing.holders)
        text = f"Its ticket was used too often, and the member who invited gave it to node {others}."
        return Former("ticket_raced", claim.node_name, f"{text} Ask for a new ticket.")
    if standing.revoked:
        return Former("ticket_revoked", claim.node_name, "Its ticket was revoked. Ask for a new ticket.")
    return Former("ticket_void", claim.node_name, VOID_TICKET_TEXT)


def _author_member(roster: Roster, fact: Fact) -> MemberId | None:
    belonging = roster.roles.first_belonging(fact.author)
    return belonging[1] if belonging else None


def _by(roster: Roster, fact: Fact) -> str:
    member = _author_member(roster, fact)
    assert member is not None
    return roster.called[member]


def _with(text: str, reason: str) -> str:
    return f"{text}: {reason.rstrip('.')}." if reason else f"{text}."


class Judging:
    """Decides the validity of all membership facts.

    After `decide_all`, `verdicts` has one result per fact.
    """

    def __init__(self, facts: Sequence[Fact]) -> None:
        self.facts = facts
        self.lineage = Lineage(facts)
        self.verdicts: list[bool | None] = [None] * len(facts)
        self.roles = Roles(facts, self.lineage)
        self.tickets: dict[TicketId, TicketFacts] = {}
        self._admissions: dict[NodeId, list[int]] = {}
        self._persons: dict[MemberId, list[int]] = {}
        """Indexes of the admissions and the bootstrap fact, by node and by member.

        Their other facts depend on these.
        """
        self._removed: dict[MemberId, list[int]] = {}
        self._appointed: dict[MemberId, list[int]] = {}
        self._retired: dict[NodeId, list[int]] = {}
        self._revoked: dict[TicketId, list[int]] = {}
        self.through: dict[int, dict[bytes, int]] = {}
        """For each removal or role change: log name -> the highest record number that its author had seen."""
        self._kept: dict[int, frozenset[bytes]] = {}
        self._ignored: dict[int, None] | None = None
        """During a tentative evaluation, the indexes of the facts that are treated as nonexistent."""
        for place, fact in enumerate(facts):
            self._index(place, fact)
        for ticket in self.tickets.values():
            self._order_settlements(ticket)

    def judge_all(self) -> None:
        """Decide for every fact whether it is valid, breaking dependency cycles by seniority."""
        while True:
            self._apply_rules()
            open_ones = [place for place, one in enumerate(self.verdicts) if one is None]
            if not open_ones:
                return
            waits: dict[int, dict[int, None]] = {}
            if_free: dict[int, bool] = {}
            for place in open_ones:
                if_free[place], waits[place] = self._suppose(place)
            alone = [place for place in open_ones if not waits[place]]
            for place in alone:
                # The fact depended only on whether its past has an administrator.
                self._decide(place, if_free[place])
            if not alone:
                self._cut(_knot(waits), if_free)

    def strikers(self, place: int, needs: Sequence[Need]) -> Iterator[int]:
        """Yield the indexes of the actions that would invalidate the fact at `index`, whether or not they are
        valid.
        """
        fact, known = self.facts[place], self.lineage.known_to(place)
        for need in needs:
            acts = [*self._removed.get(need.member, ()), *self._retired.get(need.node, ())]
            for act in self._appointed.get(need.member, ()):
                body = self.facts[act].body
                assert isinstance(body, Appointed)
                if body.role.rank < need.role.rank and not known >> act & 1:
                    acts.append(act)
            yield from (act for act in acts if act != place and not self._had_seen(act, place))
        if isinstance(fact.body, Admitted):
            claim = fact.body.claim
            acts = self._revoked.get((claim.author, claim.ticket), [])
            yield from (act for act in acts if not self._had_seen(act, place))

    def holders(self, ticket: TicketFacts, uses: int, before: int | None = None) -> list[NodeId]:
        """Return the nodes that the token's author confirmed, at most `uses` of them.

        Args:
            before: If this fact index is itself a confirmation, only earlier confirmations count.
        Raises:
            _UndecidedError: If a relevant confirmation has no verdict yet.
        """
        counting = ticket.settlements
        if before in counting:
            counting = counting[: counting.index(before)]
        self._wait(place for place in counting if self.verdicts[place] is None)
        named = [_named(self.facts[place]) for place in counting if self.verdicts[place]]
        return list(dict.fromkeys(named))[:uses]

    def is_revoked(self, ticket: TicketId) -> bool:
        """Return whether a valid action revoked the join token."""
        return any(self.verdicts[act] for act in self._revoked.get(ticket, ()))

    # Indexing.

    def _index(self, place: int, fact: Fact) -> None:
        match fact.body:
            case Founding(node=node, member=member):
                self._admissions.setdefault(node, []).append(place)
                self._persons.setdefault(member, []).append(place)
            case Ticket(ticket=ticket):
                self.tickets.setdefault((fact.author, ticket), TicketFacts()).offers.append(place)
            case Admitted(claim=claim):
                self._admissions.setdefault(claim.node, []).append(place)
                self._persons.setdefault(claim.member, []).append(place)
                standing = self.tickets.setdefault((claim.author, claim.ticket), TicketFacts())
                standing.admissions.append(place)
                if fact.author == claim.author:
                    standing.settlements.append(place)
            case Settled(ticket=ticket):
                standing = self.tickets.setdefault((fact.author, ticket), TicketFacts())
                standing.settlements.append(place)
            case Appointed(member=member):
                self._appointed.setdefault(member, []).append(place)
                self._note_seen(place, fact.body)
            case Removed(member=member):
                self._removed.setdefault(member, []).append(place)
                self._note_seen(place, fact.body)
            case Retired(node=node):
                self._retired.setdefault(node, []).append(place)
                self._note_seen(place, fact.body)
            case Revoked(author=author, ticket=ticket, kept=kept):
                self._revoked.setdefault((author, ticket), []).append(place)
                self._kept[place] = frozenset(kept)
            case Renamed():
                pass
            case _:
                assert_never(fact.body)

    def _note_seen(self, place: int, act: Appointed | Removed | Retired) -> None:
        seen = {entry.log: entry.number for entry in act.through}
        for known in members_of(self.lineage.known_to(place)):
            # An author who knew a record had seen its log up to that record, whatever the body claims.
            fact = self.facts[known]
            seen[fact.log] = max(fact.number, seen.get(fact.log, 0))
        self.through[place] = seen
        self._kept[place] = frozenset(act.kept)

    def _order_settlements(self, ticket: TicketFacts) -> None:
        # The log that contains the token comes first. The author has other logs only after a disk fault.
        ticket.offers.sort(key=lambda place: self._log_order(place))
        home = self.facts[ticket.offers[0]].record.log if ticket.offers else None

        def rank(place: int) -> object:
            return (self.facts[place].record.log != home, *self._log_order(place))

        ticket.settlements.sort(key=rank)  # type: ignore[arg-type]

    def _log_order(self, place: int) -> tuple[object, ...]:
        record = self.facts[place].record
        return (record.log, record.number, record.digest)

    # Evaluating one fact.

    def _judge(self, place: int) -> tuple[bool | None, list[int]]:
        """Return the fact's verdict, or None and some of the undecided facts that it depends on."""
        try:
            self._wait(self.roles.undecided(self.lineage.known_to(place)))
            needs = self._needs(place)
            for need in needs:
                self._check(need)
            strikers = list(self.strikers(place, needs))
            if any(self.verdicts[act] for act in strikers):
                return False, []
            self._wait(act for act in strikers if self.verdicts[act] is None)
            self._check_use(place)
        except _Open as error:
            return None, error.waits
        except _Void:
            return False, []
        return True, []

    def _suppose(self, place: int) -> tuple[bool, dict[int, None]]:
        """Return the verdict that results from ignoring all undecided dependencies, and those
        dependencies.
        """
        waits: dict[int, None] = {}
        self._ignored = waits
        try:
            while True:
                verdict, more = self._judge(place)
                if verdict is not None:
                    return verdict, waits
                waits.update(dict.fromkeys(more))
        finally:
            self._ignored = None

    def _wait(self, places: Iterable[int]) -> None:
        """Raise `_UndecidedError` unless all of these undecided facts are being ignored."""
        waits = [place for place in places if self._ignored is None or place not in self._ignored]
        if waits:
            raise _Open(waits)

    def _needs(self, place: int) -> list[Need]:
        """Return the roles that the fact requires. Raises `_UndecidedError` or `_InvalidFactError`."""
        fact, past = self.facts[place], self.lineage.known_to(place)
        body = fact.body
        if isinstance(body, Founding):
            return []
        node, mine = self._belonging(fact.author)
        match body:
            case Ticket(inviter=inviter, own_computer=own_computer, member=member):
                if inviter != mine or (member and not own_computer):
                    raise _Void
                return [Need(node, mine, role_to_invite(body), past)]
            case Admitted():
                offer = self._offer(body)
                ticket = self.facts[offer].body
                assert isinstance(ticket, Ticket)
                both = past | self.lineage.known_to(offer)
                inviting = Need(body.claim.author, ticket.inviter, role_to_invite(ticket), both)
                return [Need(node, mine, Role.MEMBER, past), inviting]
            case Settled():
                return [Need(node, mine, Role.GUEST, past)]
            case Appointed(member=member, role=role):
                needed = role if member == mine else Role.ADMINISTRATOR
            case Removed(member=member):
                needed = Role.GUEST if member == mine else Role.ADMINISTRATOR
            case Retired(node=retired):
                needed = self._own_or_administrator(mine, retired)
            case Revoked(author=author):
                needed = self._own_or_administrator(mine, author)
            case Renamed(subject=subject, is_member=True):
                needed = Role.GUEST if subject == mine else Role.ADMINISTRATOR
            case Renamed(subject=subject):
                needed = self._own_or_administrator(mine, NodeId(subject))
            case _:
                assert_never(body)
        return [Need(node, mine, needed, past)]

    def _own_or_administrator(self, mine: MemberId, node: NodeId) -> Role:
        return Role.GUEST if self._belonging(node)[1] == mine else Role.ADMINISTRATOR

    def _belonging(self, node: NodeId) -> Belonging:
        """Return the node's effective ownership, even if several members claim the node.

        An ownership that the node signed does not wait for unsigned claims, so an attacker cannot stall a
        member by claiming its node.
        """
        found = self.roles.first_belonging(node)
        chosen = found is not None and self.roles.grounds[found].is_chosen
        self._wait(
            place
            for place in self._admissions.get(node, ())
            if self.verdicts[place] is None and (not chosen or _consents(self.facts[place]))
        )
        if found is None:
            raise _Void
        return found

    def _check(self, need: Need) -> None:
        """Raise `_UndecidedError` or `_InvalidFactError` unless the requirement is met."""
        if self._belonging(need.node)[1] != need.member:
            raise _Void
        self._wait(place for place in self._persons.get(need.member, ()) if self.verdicts[place] is None)
        if self.roles.of(need.member, need.past).rank >= need.role.rank:
            return
        if need.role is not Role.ADMINISTRATOR or self.roles.surely_governed(need.past):
            raise _Void
        if self._ignored is None:
            raise _Open
        if self.roles.heir(need.past) != need.member:
            raise _Void

    def _offer(self, admitted: Admitted, *, wait: bool = True) -> int:
        """Return the index of the valid join token fact that this admission uses."""
        claim = admitted.claim
        offers = self.tickets[claim.author, claim.ticket].offers
        if wait:
            self._wait(place for place in offers if self.verdicts[place] is None)
        for place in offers:
            ticket = self.facts[place].body
            if self.verdicts[place] and isinstance(ticket, Ticket) and covers(ticket, admitted):
                return place
        raise _Void

    def _check_use(self, place: int) -> None:
        """Raise `_InvalidFactError` if the token's author confirmed other nodes for all of its uses."""
        body = self.facts[place].body
        if not isinstance(body, Admitted):
            return
        standing = self.tickets[body.claim.author, body.claim.ticket]
        ticket = self.facts[self._offer(body)].body
        assert isinstance(ticket, Ticket)
        holders = self.holders(standing, ticket.uses, before=place)
        if body.claim.node not in holders and len(holders) >= ticket.uses:
            raise _Void

    def _had_seen(self, act: int, place: int) -> bool:
        """Return whether the author of the action had seen the fact."""
        fact = self.facts[place]
        seen = self.through.get(act, {}).get(fact.log, 0) >= fact.number
        return seen or fact.record.digest in self._kept[act]

    # Deciding.

    def _apply_rules(self) -> None:
        """Apply the validity rules until they decide nothing more."""
        left = [place for place, verdict in enumerate(self.verdicts) if verdict is None]
        before = len(left) + 1
        while left and len(left) < before:
            before = len(left)
            remaining = []
            for place in left:
                verdict, _ = self._judge(place)
                if verdict is None:
                    remaining.append(place)
                else:
                    self._decide(place, verdict)
            left = remaining

    def _decide(self, place: int, verdict: bool) -> None:
        self.verdicts[place] = verdict
        fact = self.facts[place]
        if fact.is_act:
            self.roles.judged(place, verdict)
        elif verdict and isinstance(fact.body, Founding):
            self.roles.add((fact.body.node, fact.body.member), Ground(0, (fact,), (), Role.ADMINISTRATOR))
        elif verdict and isinstance(fact.body, Admitted):
            self._admit(fact, fact.body)

    def _admit(self, fact: Fact, admitted: Admitted) -> None:
        claim = admitted.claim
        offer = self.facts[self._offer(admitted, wait=False)]
        ticket = offer.body
        assert isinstance(ticket, Ticket)
        member = (ticket.member or ticket.inviter) if claim.own_computer else claim.member
        role = None if claim.own_computer else ticket.role
        grounds = (self.roles.first_belonging(claim.author), self.roles.first_belonging(fact.author))
        parents = tuple(dict.fromkeys(one for one in grounds if one is not None))
        depth = 1 + max(self.roles.grounds[parent].depth for parent in parents)
        settled = [
            self.facts[place]
            for place in self.tickets[claim.author, claim.ticket].settlements
            if self.verdicts[place] and isinstance(self.facts[place].body, Settled)
        ]
        self.roles.add((claim.node, member), Ground(depth, (offer, *settled, fact), parents, role, claim))

    def _cut(self, knot: Sequence[int], if_free: dict[int, bool]) -> None:
        """Decide at least one fact of a dependency cycle."""
        would_be_valid = [place for place in knot if if_free[place]]
        if not would_be_valid:
            for place in knot:
                self._decide(place, False)
            return
        # The author's log decides who holds a token, so its confirmations precede the admissions that depend
        # on them.
        settled = [place for place in would_be_valid if not self._rivals(place)]
        chosen = min(settled or would_be_valid, key=self._precedence)
        self._ignored = dict.fromkeys(knot)
        struck = [*self.strikers(chosen, self._needs(chosen)), *self._rivals(chosen)]
        self._ignored = None
        self._decide(chosen, True)
        for place in struck:
            if self.verdicts[place] is None:
                self._decide(place, False)

    def _rivals(self, place: int) -> list[int]:
        """Return the undecided, earlier confirmations that would give this admission's token to
        another node.
        """
        body = self.facts[place].body
        if not isinstance(body, Admitted):
            return []
        claim = body.claim
        counting = self.tickets[claim.author, claim.ticket].settlements
        if place in counting:
            counting = counting[: counting.index(place)]
        undecided = [one for one in counting if self.verdicts[one] is None]
        return [one for one in undecided if _named(self.facts[one]) != claim.node]

    def _precedence(self, place: int) -> tuple[Seniority, Seniority, object]:
        belonging = self.roles.first_belonging(self.facts[place].author)
        assert belonging is not None
        of_member = self.roles.seniority(belonging[1])
        return (of_member, self.roles.grounds[belonging].seniority, self._log_order(place))


class Need(NamedTuple):
    """A requirement that the member who owns `node` has at least `role`, given the actions in `past`."""

    node: NodeId
    member: MemberId
    role: Role
    past: ActSet


class _Open(Exception):
    """The fact cannot be decided before the facts in `waits` are."""

    def __init__(self, waits: Sequence[int] = ()) -> None:
        self.waits = list(waits)


class _Void(Exception):
    """No valid fact supports the fact that is being evaluated."""


@dataclass(slots=True)
class TicketFacts:
    """The indexes of all facts about one join token."""

    offers: list[int] = field(default_factory=list)
    admissions: list[int] = field(default_factory=list)
    settlements: list[int] = field(default_factory=list)
    """The facts that may confirm a holder, in order of precedence. The token's author wrote all of them."""


def _consents(fact: Fact) -> bool:
    """Return whether the node itself signed this admission or bootstrap fact."""
    return not isinstance(fact.body, Admitted) or bool(fact.body.claim.consent)


def _named(fact: Fact) -> NodeId:
    """Return the node that a confirmation names."""
    match fact.body:
        case Settled(node=node):
            return node
        case Admitted(claim=claim):
            return claim.node
        case _:
            raise AssertionError(f"{fact.body!r} settles no ticket")


def _knot(waits: Mapping[int, Iterable[int]]) -> list[int]:
    """Return a strongly connected set of facts that depend on no fact outside the set."""
    place = min(waits)
    while True:
        knot = _reach(waits, place)
        lower = next((one for one in knot if place not in _reach(waits, one)), None)
        if lower is None:
            return sorted(knot)
        place = lower


def _reach(waits: Mapping[int, Iterable[int]], start: int) -> dict[int, None]:
    found = {start: None}
    stack = [start]
    while stack:
        for one in waits[stack.pop()]:
            if one not in found:
                found[one] = None
                stack.append(one)
    return found


@dataclass(frozen=True, slots=True)
class Ground:
    """The evidence that a node belongs to a member: the facts that state it, and the nodes that authorized
    them.
    """

    depth: int
    facts: tuple[Fact, ...]
    """The last fact is the bootstrap fact or the admission."""
    parents: tuple[Belonging, ...]
    role: Role | None
    """The role that the member joined with, or None for an additional node of an existing member."""
    claim: JoinClaim | None = None
    """The node's join claim, or None for the founder's node."""

    @property
    def is_chosen(self) -> bool:
        """Whether the node itself signed that it belongs to this member."""
        return self.claim is None or bool(self.claim.consent)

    @property
    def preference(self) -> tuple[bool, Seniority]:
        """The sort key among competing claims to a node.

        Claims that the node signed come first, then senior ones.
        """
        return (not self.is_chosen, self.seniority)

    @property
    def seniority(self) -> Seniority:
        """The sort key for seniority. Smaller is more senior."""
        record = self.facts[-1].record
        return (self.depth, record.stamp, record.digest)


class Roles:
    """Answers who owns which node and who has which role, given a set of administrative actions.

    The set is the causal past of one fact, or all valid actions. The table grows as the resolver decides
    facts.
    """

    def __init__(self, facts: Sequence[Fact], lineage: Lineage) -> None:
        self._facts = facts
        self.lineage = lineage
        self._open: ActSet = sum(1 << place for place, fact in enumerate(facts) if fact.is_act)
        self.valid: ActSet = 0
        """The actions that were found valid so far."""
        self.grounds: dict[Belonging, Ground] = {}
        """The preferred evidence for each (node, member) pair."""
        self._nodes: dict[NodeId, list[Belonging]] = {}
        self._members: dict[MemberId, list[Belonging]] = {}
        self._appointed: dict[MemberId, list[int]] = {}
        self._removed: dict[MemberId, ActSet] = {}
        self._retired: dict[NodeId, ActSet] = {}

    # Updates.

    def judged(self, place: int, valid: bool) -> None:
        """Record whether the administrative action at `index` is valid."""
        self._open &= ~(1 << place)
        if not valid:
            return
        self.valid |= 1 << place
        match self._facts[place].body:
            case Appointed(member=member):
                self._appointed.setdefault(member, []).append(place)
            case Removed(member=member):
                self._removed[member] = self._removed.get(member, 0) | 1 << place
            case Retired(node=node):
                self._retired[node] = self._retired.get(node, 0) | 1 << place
            case _:
                pass

    def add(self, belonging: Belonging, ground: Ground) -> None:
        """Record a valid admission or bootstrap fact, keeping the preferred evidence."""
        known = self.grounds.get(belonging)
        if known is None:
            self._nodes.setdefault(belonging[0], []).append(belonging)
            self._members.setdefault(belonging[1], []).append(belonging)
        if known is None or ground.preference < known.preference:
            self.grounds[belonging] = ground

    # Reading.

    def undecided(self, acts: ActSet) -> list[int]:
        """Return the indexes of the given actions that have no verdict yet."""
        return list(members_of(acts & self._open))

    def first_belonging(self, node: NodeId) -> Belonging | None:
        """Return the effective (node, member) pair of `node`, or None if it was never validly admitted.

        If several members claim the node, the claim that the node signed wins, and then the most senior one.
        """
        claims = self._nodes.get(node, ())
        if len(claims) == 1:
            return claims[0]
        return min(claims, key=lambda one: (self.grounds[one].preference, one), default=None)

    def knows(self, member: MemberId) -> bool:
        """Return whether `member` is a current or former member."""
        return member in self._members

    def members(self) -> list[MemberId]:
        """Return all current and former members, most senior first."""
        return sorted(self._members, key=lambda member: (self.seniority(member), member))

    def seniority(self, member: MemberId) -> Seniority:
        """Return the seniority of a current or former member. Smaller is more senior."""
        claims = self._members[member]
        return min([self.grounds[one].seniority for one in claims])

    def nodes_of(self, member: MemberId) -> list[NodeId]:
        """Return the member's current and former nodes, most senior first."""
        own = sorted(self._members[member], key=self._age)
        return [one[0] for one in own if self.first_belonging(one[0]) == one]

    def is_among_eldest(self, belonging: Belonging, computers_max: int) -> bool:
        """Return whether the node is one of its member's `nodes_max` most senior nodes."""
        node, member = belonging
        if len(self._members[member]) <= computers_max:
            return True
        return node in self.nodes_of(member)[:computers_max]

    def removals(self, member: MemberId, past: ActSet) -> ActSet:
        """Return the valid actions in `past` that removed the member."""
        return self._removed.get(member, 0) & past

    def retirements(self, node: NodeId, past: ActSet) -> ActSet:
        """Return the valid actions in `past` that removed the node."""
        return self._retired.get(node, 0) & past

    def of(self, member: MemberId, past: ActSet) -> Role:
        """Return the member's role after the actions in `past`.

        Among concurrent role changes, the lowest role wins.
        """
        return self.by(member, [place for place in self._appointed.get(member, ()) if past >> place & 1])

    def appointments(self, member: MemberId) -> Sequence[int]:
        """Return the fact indexes of the member's valid role changes."""
        return self._appointed.get(member, ())

    def by(self, member: MemberId, appointments: Sequence[int]) -> Role:
        """Return the member's role after the given role changes, or its initial role if there are none."""
        last: list[Role] = []
        for place in appointments:
            body = self._facts[place].body
            assert isinstance(body, Appointed)
            if not any(self.lineage.known_to(other) >> place & 1 for other in appointments):
                last.append(body.role)
        if last:
            return min(last, key=lambda role: role.rank)
        eldest = [self.grounds[one].role for one in self.came_with(member)]
        return next((role for role in eldest if role), Role.GUEST)

    def came_with(self, member: MemberId) -> list[Belonging]:
        """Return the (node, member) pair with which the member first joined, as a list of at most one
        item.
        """
        own = [one for one in self._members[member] if self.grounds[one].role]
        return own if len(own) < 2 else sorted(own, key=self._age)[:1]

    def heir(self, past: ActSet) -> MemberId | None:
        """Return the member who acts as administrator if the actions in `past` leave none, or else None.

        That is the most senior member. Guests are considered last.
        """
        here = self._here(past)
        if any(self.of(one, past) is Role.ADMINISTRATOR for one in here):
            return None
        return min(here, key=lambda one: self.of(one, past) is Role.GUEST, default=None)

    def surely_governed(self, past: ActSet) -> bool:
        """Return whether the founder is still an administrator after `past`, which rules out an
        acting one.
        """
        founders = [one for one, ground in self.grounds.items() if ground.claim is None]
        return any(
            not self.removals(member, past)
            and not self.retirements(node, past)
            and self.of(member, past) is Role.ADMINISTRATOR
            for node, member in founders
        )

    def _here(self, past: ActSet) -> list[MemberId]:
        return [
            member
            for member in self.members()
            if not self.removals(member, past)
            and any(not self.retirements(node, past) for node in self.nodes_of(member))
        ]

    def _age(self, belonging: Belonging) -> tuple[Seniority, Belonging]:
        return (self.grounds[belonging].seniority, belonging)


# Record chains that prove membership. Nodes exchange them before they trust each other.


def proof(roster: Roster, nodes: Sequence[NodeId], ends: Sequence[int] = ()) -> tuple[Record, ...]:
    """Return the records that prove the admission of `nodes`, in dependency order from the bootstrap record.

    The proof includes the actions in the causal past of those records, with the chains of their authors. The
    chain of trust is acyclic, because each admission depends only on smaller depths.

    Args:
        extra_actions: The fact indexes of further actions to prove, such as removals.
    """
    roles, facts = roster.roles, roster.facts
    places = {fact.record.digest: place for place, fact in enumerate(facts)}
    reached: dict[Belonging, None] = {}
    acts: ActSet = 0
    open_ends = [roles.first_belonging(node) for node in nodes]

    def with_past(place: int) -> ActSet:
        past = roles.lineage.known_to(place)
        return past | 1 << place if facts[place].is_act else past

    waiting: ActSet = 0
    for place in ends:
        waiting |= with_past(place)
    while open_ends or waiting:
        for place in members_of(waiting):
            open_ends.append(roles.first_belonging(facts[place].author))
        acts |= waiting
        waiting = 0
        belonging = open_ends.pop()
        if belonging is None or belonging in reached:
            continue
        ground = roles.grounds[belonging]
        reached[belonging] = None
        open_ends += ground.parents
        if ground.role is None:
            # This is an additional node, so another admission states its member's role.
            open_ends += roles.came_with(belonging[1])
        for fact in ground.facts:
            waiting |= with_past(places[fact.record.digest]) & ~acts
    found: dict[bytes, Record] = {}
    for belonging in sorted(reached, key=lambda one: (roles.grounds[one].depth, one)):
        for fact in roles.grounds[belonging].facts:
            found.setdefault(fact.record.digest, fact.record)
    for place in members_of(acts):
        found.setdefault(facts[place].record.digest, facts[place].record)
    return tuple(found.values())


def pages(
    records: Sequence[Record], config: MembershipConfig
) -> Iterator[tuple[tuple[SignedRecord, ...], bool]]:
    """Split `records` into size-limited pages, and yield (page, is last). At least one page is yielded."""
    page: list[SignedRecord] = []
    size = 0
    for record in records:
        full = len(page) >= config.proof_page_records_max
        if page and (full or size + record.size > config.proof_page_bytes_max):
            yield tuple(page), False
            page, size = [], 0
        page.append(record.signed)
        size += record.size
    yield tuple(page), True


class Collector:
    """Collects the pages of one membership proof.

    It rejects an oversized proof before verifying signatures.
    """

    def __init__(self, group: GroupId, config: MembershipConfig) -> None:
        self._group = group
        self._config = config
        self._bytes = 0
        self.records: list[Record] = []

    def add(self, page: Sequence[SignedRecord]) -> str:
        """Verify a page and append it to `records`.

        Return "" on success, or `proof_too_long` or `bad_proof`.
        """
        self._bytes += sum(len(signed.payload) + len(signed.signature) for signed in page)
        too_many = len(page) > self._config.proof_page_records_max
        if too_many or self._bytes > self._config.proof_bytes_max:
            return "proof_too_long"
        for signed in page:
            try:
                record = open_record(self._group, signed)
                check_record(record)
            except ValueError:
                return "bad_proof"
            self.records.append(record)
        return ""
