"""Who belongs: a pure function of the set of membership records, whatever their order of arrival.

- The founder's node is valid, for the founder, who is administrator.
- A ticket is valid when the node that wrote it belongs to the member that it names as inviter, who had the role that it
  takes: guests invite their own further computers only, and nobody gives a role above the own.
- An admission is valid when its signatures hold, its ticket is valid, it was admitted before the ticket expired by a valid
  node of at least a member, and the ticket's author named no other holders. The author names them by `settled` records or by
  admitting somebody itself, whichever comes first in its log, as many as the ticket has uses. While it named fewer, every
  admission is valid provisionally; afterwards the others, and all that they wrote, are void. Only the author's own log
  settles a ticket: it is one sequence, written by one node, so two sides of a partition cannot both settle.

A fact *stands on* others: on what makes its author a member and on the acts in its causal past that give the role it needs.
An act may *strike* facts: a removal strikes what the removed member's authority carries and its author had not seen, a
retirement likewise for one computer, an appointment to a lesser role what needs the greater one, a revocation the uses of a
ticket. So removal beats what is concurrent to it. A fact is valid when all that it stands on is valid and all that strikes it
is void; void when something valid strikes it or nothing valid carries it. What these two rules decide does not depend on the
order in which they are applied (it is the grounded extension of an argumentation framework: Dung, 1995).

They leave open only knots, such as two administrators who remove each other. A knot that waits for no other is cut by
seniority: of its facts that would be valid if what they wait for did not exist, the most senior author's is valid, and what
strikes it is void. An admission waits until it is known whom else its ticket's author named. Knots of mere liars, whose
records carry only each other, are void.

Whoever is administrator is told by the acts in the fact's own past; if these leave none, the most senior member is. No stamp
and no hash decides who belongs.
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
"""The author of the ticket and the ticket's public key."""
Seniority: TypeAlias = tuple[int, Stamp, bytes]
"""Smaller is elder: depth in the chain of trust, which nobody can forge to be smaller, then stamp."""
Subject = TypeVar("Subject", bound=bytes)


def resolve(facts: Iterable[Fact]) -> Roster:
    """Who belongs, by these facts; order and repetition do not matter."""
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
    """The resolved membership. Everything is empty when there is no valid founding record."""

    founding: Founding | None = None
    members: dict[MemberId, MemberInfo] = field(default_factory=dict)
    nodes: dict[NodeId, NodeInfo] = field(default_factory=dict)
    former_members: dict[MemberId, Former] = field(default_factory=dict)
    former_nodes: dict[NodeId, Former] = field(default_factory=dict)
    tickets: dict[TicketId, TicketStanding] = field(default_factory=dict)
    facts: tuple[Fact, ...] = ()
    """All that was judged, in its total order."""
    roles: Roles = field(default_factory=lambda: Roles((), Lineage(())))
    heads: tuple[bytes, ...] = ()
    heir: MemberId | None = None
    """Who is administrator only because nobody is appointed."""
    acts: tuple[Fact, ...] = ()
    """All acts held, valid or not."""
    valid_acts: tuple[bytes, ...] = ()
    member_ends: dict[MemberId, list[dict[bytes, int]]] = field(default_factory=dict)
    node_ends: dict[NodeId, list[dict[bytes, int]]] = field(default_factory=dict)
    """Up to where the records of a member or a node count: for each act that ended it what its author had seen."""
    appointments: dict[int, dict[bytes, int]] = field(default_factory=dict)
    """Of each valid appointment, up to where its author had seen the member's logs."""
    renamings: dict[bytes, int] = field(default_factory=dict)
    """The greatest revision of a name, by its subject."""
    claimed: dict[bytes, str] = field(default_factory=dict)
    """What everybody who belongs or did wants to be called."""
    called: dict[bytes, str] = field(default_factory=dict)
    """What everybody who belongs or did is called: no two members alike, no two nodes."""

    def namesakes(self, claim: JoinClaim) -> tuple[bool, bool]:
        """Whether somebody who belongs bears or claims the joiner's name, and that of its node."""
        return (
            any(claim.member_name in (self.claimed[one], self.called[one]) for one in self.members),
            any(claim.node_name in (self.claimed[one], self.called[one]) for one in self.nodes),
        )

    @property
    def election(self) -> Election:
        return self.founding.election if self.founding else Election.HASHING

    def through(self, log: Log) -> int | None:
        """Up to which number the records of this log count: None for all, 0 for none."""
        belonging = self.roles.first_belonging(log.node)
        if belonging is None:
            return 0
        name = log_name(log)
        ends = (*self.node_ends.get(log.node, ()), *self.member_ends.get(belonging[1], ()))
        return min((seen.get(name, 0) for seen in ends), default=None)

    def writer(self, record: Record) -> Writer | None:
        """See `views.MembershipView.writer`."""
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
    """Why a node or a member that was admitted does not belong: `code` is stable, `text` for people."""

    code: str
    name: str
    text: str
    at_s: float = 0.0


@dataclass(slots=True)
class TicketStanding:
    """What became of one ticket: its valid records, the valid admissions with it, and whom its author named."""

    offers: list[Fact] = field(default_factory=list)
    admissions: list[Fact] = field(default_factory=list)
    holders: tuple[NodeId, ...] = ()
    revoked: bool = False

    @property
    def uses(self) -> int:
        """How many nodes the ticket admits."""
        return max((fact.body.uses for fact in self.offers if isinstance(fact.body, Ticket)), default=1)

    @property
    def admitted(self) -> tuple[NodeId, ...]:
        """The nodes that came with it, in the order of their admissions' stamps."""
        ordered = sorted(self.admissions, key=lambda fact: fact.order)
        return tuple(dict.fromkeys(_claimed(fact) for fact in ordered))


def _claimed(fact: Fact) -> NodeId:
    assert isinstance(fact.body, Admitted)
    return fact.body.claim.node


def _note_ends(roster: Roster, judging: Judging) -> None:
    """Up to where the logs of former members and nodes count, and from where appointments do."""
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
    """Fill in members and nodes, eldest first."""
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
    """A name that somebody wants. Its stamp is its author's word: `doubted` unless that is an administrator."""

    doubted: bool
    suffixed: bool
    stamp: Stamp
    name: str


def _name_claims(
    roster: Roster, judging: Judging
) -> tuple[dict[MemberId, _NameClaim], dict[NodeId, _NameClaim]]:
    """Of all members and nodes that ever belonged: by the last renaming, else as they came."""
    roles, renamed = judging.roles, _renamed(roster, judging)
    here = [one for one in roles.members() if not roles.removals(one, roles.valid)]
    trusted = {one for one in here if roles.of(one, roles.valid) is Role.ADMINISTRATOR}
    # Any member can write an admission once more, in other words.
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
    """The last renaming of each."""
    best: dict[bytes, tuple[int, Fact]] = {}
    for place, fact in enumerate(judging.facts):
        if isinstance(fact.body, Renamed):
            subject, revision = fact.body.subject, fact.body.revision
            roster.renamings[subject] = max(revision, roster.renamings.get(subject, 0))
            if judging.verdicts[place] and (subject not in best or revision >= best[subject][0]):
                # The facts are in their total order: of equal revisions the last one stays.
                best[subject] = (revision, fact)
    return {subject: fact for subject, (_, fact) in best.items()}


def _owner(roles: Roles, node: NodeId) -> MemberId | None:
    belonging = roles.first_belonging(node)
    return belonging[1] if belonging is not None else None


def _hand_out(claims: Mapping[Subject, _NameClaim], gone: Collection[Subject]) -> dict[bytes, str]:
    """What each is called. Nobody claims a name that is known to be taken, so that rivals did it at once, or one of them lies.

    Then it stays with the first for whom an administrator wrote it, or with nobody. Who belongs no more is no rival.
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
    """`name`, or with a suffix from the owner's id when it is taken. Ids differ, so this ends."""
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
    """Find who was admitted and does not belong, to be able to say why."""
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
    """Why an admission is void, if its ticket was not."""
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
    """Judges all facts at once. `verdicts` has one for each when `judge_all` is done."""

    def __init__(self, facts: Sequence[Fact]) -> None:
        self.facts = facts
        self.lineage = Lineage(facts)
        self.verdicts: list[bool | None] = [None] * len(facts)
        self.roles = Roles(facts, self.lineage)
        self.tickets: dict[TicketId, TicketFacts] = {}
        self._admissions: dict[NodeId, list[int]] = {}
        self._persons: dict[MemberId, list[int]] = {}
        """What makes nodes and persons belong: admissions, and the founding. Facts of theirs wait for it."""
        self._removed: dict[MemberId, list[int]] = {}
        self._appointed: dict[MemberId, list[int]] = {}
        self._retired: dict[NodeId, list[int]] = {}
        self._revoked: dict[TicketId, list[int]] = {}
        self.through: dict[int, dict[bytes, int]] = {}
        """Of each act that ends or changes what logs count: up to where its author had seen them, by their names."""
        self._kept: dict[int, frozenset[bytes]] = {}
        self._ignored: dict[int, None] | None = None
        """While a fact is judged on supposition: what is taken as if it were not there."""
        for place, fact in enumerate(facts):
            self._index(place, fact)
        for ticket in self.tickets.values():
            self._order_settlements(ticket)

    def judge_all(self) -> None:
        """Reach a verdict on every fact."""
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
                # It waited for nothing but the question whether there is an administrator in its past.
                self._decide(place, if_free[place])
            if not alone:
                self._cut(_knot(waits), if_free)

    def strikers(self, place: int, needs: Sequence[Need]) -> Iterator[int]:
        """The acts that strike this fact, valid or not."""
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
        """The nodes that the ticket's author named, up to `uses`; `before`: only by what counts before that fact.

        Raises `_Open` while one of the facts that name them is not judged.
        """
        counting = ticket.settlements
        if before in counting:
            counting = counting[: counting.index(before)]
        self._wait(place for place in counting if self.verdicts[place] is None)
        named = [_named(self.facts[place]) for place in counting if self.verdicts[place]]
        return list(dict.fromkeys(named))[:uses]

    def is_revoked(self, ticket: TicketId) -> bool:
        """Whether a valid act revoked the ticket."""
        return any(self.verdicts[act] for act in self._revoked.get(ticket, ()))

    # Preparing.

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
            # Whoever knew a record had seen its log up to it, whatever else it says.
            fact = self.facts[known]
            seen[fact.log] = max(fact.number, seen.get(fact.log, 0))
        self.through[place] = seen
        self._kept[place] = frozenset(act.kept)

    def _order_settlements(self, ticket: TicketFacts) -> None:
        # The log with the ticket itself comes first; further logs of the author exist only after an accident to its disk.
        ticket.offers.sort(key=lambda place: self._log_order(place))
        home = self.facts[ticket.offers[0]].record.log if ticket.offers else None

        def rank(place: int) -> object:
            return (self.facts[place].record.log != home, *self._log_order(place))

        ticket.settlements.sort(key=rank)  # type: ignore[arg-type]

    def _log_order(self, place: int) -> tuple[object, ...]:
        record = self.facts[place].record
        return (record.log, record.number, record.digest)

    # Judging one fact.

    def _judge(self, place: int) -> tuple[bool | None, list[int]]:
        """The verdict, or None and some of what it waits for."""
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
        """The verdict if all that the fact waits for did not exist, and all that it waits for."""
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
        """Raise `_Open` if one of these facts, which are not judged yet, is not to be ignored."""
        waits = [place for place in places if self._ignored is None or place not in self._ignored]
        if waits:
            raise _Open(waits)

    def _needs(self, place: int) -> list[Need]:
        """Whose authority the fact stands on. Raises `_Open`, `_Void`."""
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
        """The belonging that counts of the node, should several members claim it.

        Who the node consented to need not wait for what others claim: nobody can hold a member up by claiming its computer.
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
        """Raise `_Open` or `_Void` unless the need is met."""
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
        """The valid ticket that this admission uses."""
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
        """Raise `_Void` when the ticket's author gave all its uses to others."""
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
        """Whether the author of the act had seen the fact."""
        fact = self.facts[place]
        seen = self.through.get(act, {}).get(fact.log, 0) >= fact.number
        return seen or fact.record.digest in self._kept[act]

    # Deciding.

    def _apply_rules(self) -> None:
        """Decide all that is clear."""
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
        """Decide at least one fact of a knot."""
        would_be_valid = [place for place in knot if if_free[place]]
        if not would_be_valid:
            for place in knot:
                self._decide(place, False)
            return
        # Who holds a ticket is for its author's log to say: what it says comes before the admissions that wait for it.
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
        """What would give a use of the ticket of this admission to another node first, and is not judged yet."""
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
    """A node whose member must have at least that role, as far as the acts in `past` tell."""

    node: NodeId
    member: MemberId
    role: Role
    past: ActSet


class _Open(Exception):
    """The fact cannot be judged before `waits` are."""

    def __init__(self, waits: Sequence[int] = ()) -> None:
        self.waits = list(waits)


class _Void(Exception):
    """Nothing valid carries the fact."""


@dataclass(slots=True)
class TicketFacts:
    """All that was said of one ticket by whom it may be said, as places among the facts."""

    offers: list[int] = field(default_factory=list)
    admissions: list[int] = field(default_factory=list)
    settlements: list[int] = field(default_factory=list)
    """What may name a holder, in the order in which it counts: all in the log of the ticket's author."""


def _consents(fact: Fact) -> bool:
    """Whether the node of this admission, or founding, says itself whose it is."""
    return not isinstance(fact.body, Admitted) or bool(fact.body.claim.consent)


def _named(fact: Fact) -> NodeId:
    """The node that a settlement names."""
    match fact.body:
        case Settled(node=node):
            return node
        case Admitted(claim=claim):
            return claim.node
        case _:
            raise AssertionError(f"{fact.body!r} settles no ticket")


def _knot(waits: Mapping[int, Iterable[int]]) -> list[int]:
    """Facts that wait for each other, directly or not, and for nothing else."""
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
    """Why a node belongs to a member: the facts that say so and whose authority they stand on."""

    depth: int
    facts: tuple[Fact, ...]
    """The last one is the founding or the admission."""
    parents: tuple[Belonging, ...]
    role: Role | None
    """What the member is by it; None for a further computer of somebody who is a member."""
    claim: JoinClaim | None = None
    """What the node said of itself; None for the founder's."""

    @property
    def is_chosen(self) -> bool:
        """Whether the node itself says that it belongs there."""
        return self.claim is None or bool(self.claim.consent)

    @property
    def preference(self) -> tuple[bool, Seniority]:
        """Of several who claim a node the least counts: whom the node itself chose, then the eldest."""
        return (not self.is_chosen, self.seniority)

    @property
    def seniority(self) -> Seniority:
        record = self.facts[-1].record
        return (self.depth, record.stamp, record.digest)


class Roles:
    """Who has which role, as seen from a set of acts: from the past of one fact, or from all that is valid.

    Grows as facts are judged: belongings are added, acts become valid or void.
    """

    def __init__(self, facts: Sequence[Fact], lineage: Lineage) -> None:
        self._facts = facts
        self.lineage = lineage
        self._open: ActSet = sum(1 << place for place, fact in enumerate(facts) if fact.is_act)
        self.valid: ActSet = 0
        """The acts found valid so far."""
        self.grounds: dict[Belonging, Ground] = {}
        """For each belonging the most senior ground."""
        self._nodes: dict[NodeId, list[Belonging]] = {}
        self._members: dict[MemberId, list[Belonging]] = {}
        self._appointed: dict[MemberId, list[int]] = {}
        self._removed: dict[MemberId, ActSet] = {}
        self._retired: dict[NodeId, ActSet] = {}

    # Growing.

    def judged(self, place: int, valid: bool) -> None:
        """That act was judged."""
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
        """That admission (or the founding) is valid."""
        known = self.grounds.get(belonging)
        if known is None:
            self._nodes.setdefault(belonging[0], []).append(belonging)
            self._members.setdefault(belonging[1], []).append(belonging)
        if known is None or ground.preference < known.preference:
            self.grounds[belonging] = ground

    # Reading.

    def undecided(self, acts: ActSet) -> list[int]:
        """Those of the acts that are not judged yet."""
        return list(members_of(acts & self._open))

    def first_belonging(self, node: NodeId) -> Belonging | None:
        """The belonging that the node consented to, or else the eldest, should several members claim it."""
        claims = self._nodes.get(node, ())
        if len(claims) == 1:
            return claims[0]
        return min(claims, key=lambda one: (self.grounds[one].preference, one), default=None)

    def knows(self, member: MemberId) -> bool:
        """Whether the member belongs or belonged."""
        return member in self._members

    def members(self) -> list[MemberId]:
        """All that ever belonged, eldest first."""
        return sorted(self._members, key=lambda member: (self.seniority(member), member))

    def seniority(self, member: MemberId) -> Seniority:
        """The age of a member that belongs or belonged."""
        claims = self._members[member]
        return min([self.grounds[one].seniority for one in claims])

    def nodes_of(self, member: MemberId) -> list[NodeId]:
        """All nodes that ever were the member's, eldest first."""
        own = sorted(self._members[member], key=self._age)
        return [one[0] for one in own if self.first_belonging(one[0]) == one]

    def is_among_eldest(self, belonging: Belonging, computers_max: int) -> bool:
        """Whether the node is one of the first so many of its member."""
        node, member = belonging
        if len(self._members[member]) <= computers_max:
            return True
        return node in self.nodes_of(member)[:computers_max]

    def removals(self, member: MemberId, past: ActSet) -> ActSet:
        """The valid acts in `past` that removed the member."""
        return self._removed.get(member, 0) & past

    def retirements(self, node: NodeId, past: ActSet) -> ActSet:
        """The valid acts in `past` that retired the node."""
        return self._retired.get(node, 0) & past

    def of(self, member: MemberId, past: ActSet) -> Role:
        """The member's role by these acts: by those that no other of them knew, the least of concurrent ones."""
        return self.by(member, [place for place in self._appointed.get(member, ()) if past >> place & 1])

    def appointments(self, member: MemberId) -> Sequence[int]:
        """The valid appointments of the member."""
        return self._appointed.get(member, ())

    def by(self, member: MemberId, appointments: Sequence[int]) -> Role:
        """The role that these appointments give the member; without any, the one that it came with."""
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
        """The eldest belonging by which the member itself came, not a further computer; at most one."""
        own = [one for one in self._members[member] if self.grounds[one].role]
        return own if len(own) < 2 else sorted(own, key=self._age)[:1]

    def heir(self, past: ActSet) -> MemberId | None:
        """Who is administrator since these acts leave none: the most senior, guests last. None when there is one."""
        here = self._here(past)
        if any(self.of(one, past) is Role.ADMINISTRATOR for one in here):
            return None
        return min(here, key=lambda one: self.of(one, past) is Role.GUEST, default=None)

    def surely_governed(self, past: ActSet) -> bool:
        """Whether the founder is administrator by these acts: then nobody inherits, whoever else may come."""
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


# Chains of records that prove who belongs. They travel between nodes that do not trust each other yet.


def proof(roster: Roster, nodes: Sequence[NodeId], ends: Sequence[int] = ()) -> tuple[Record, ...]:
    """The records by which these nodes belong, or belonged, each after those it stands on, founding record first.

    `ends` are the places of further acts to prove. The acts in the past of what proves something are part of it, with the
    chains of their authors. The chain of trust has no cycles, since every depth stands on smaller ones.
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
            # A further computer: what its member is stands elsewhere.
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
    """The records in pages, each with whether it is the last; there is always a last one."""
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
    """Takes the pages of one chain; refuses what is too long before it verifies anything."""

    def __init__(self, group: GroupId, config: MembershipConfig) -> None:
        self._group = group
        self._config = config
        self._bytes = 0
        self.records: list[Record] = []

    def add(self, page: Sequence[SignedRecord]) -> str:
        """Verify a page and keep it. Returns "", or the code of what is wrong with it."""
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
