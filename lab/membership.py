"""Randomized simulation of membership: many concurrent membership changes under network partitions.

Each node runs the real records, anti-entropy, membership and admission code, and messages pass through the
real codec. Links have no latency: an anti-entropy session runs to completion, gossip reaches a random subset
of nodes, and nothing crosses a partition. Most operations are honest. Byzantine ones write records without
permission, forge their causal past, or continue after a removal.

At the end all nodes synchronize, and these invariants are checked:
- All nodes agree on the membership and on the writer of every record, and so does a newcomer that receives
  the records in any order.
- The reference implementation (`lab/membership_reference.py`) gives the same verdicts.
- The group has an administrator.
- No record of a removed member or node counts beyond what all its removers had seen.
- No settled join token has more holders than uses.
- An honestly written record was immediately valid on the node that wrote it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Annotated

import msgspec
import typer

from colla.cli.command import Here
from colla.core.contract.bounds import Config, MembershipConfig
from colla.core.contract.codec import Message
from colla.core.contract.effects import Durable, Persist, Send
from colla.core.contract.events import Persisted
from colla.core.contract.roles import Role
from colla.core.contract.time import Instant
from colla.core.contract.views import Election, Identity
from colla.core.members.admission import judge_join
from colla.core.members.facts import (
    Admitted,
    Appointed,
    Body,
    Fact,
    Founding,
    Removed,
    Retired,
    Through,
    Ticket,
    consent,
    in_order,
    key_of,
    members_of,
    read_fact,
    sign_claim,
)
from colla.core.members.founding import found
from colla.core.members.membership import Membership
from colla.core.members.resolution import Judging, Roster
from colla.core.members.tickets import Contact, TicketText, make_invitation, read_ticket
from colla.core.node import Core
from colla.core.records.spreading import RecordsNews
from colla.core.records.topic import log_name
from colla.model.contribution import GIVES_NOTHING
from colla.model.errors import CollaError
from colla.model.ids import GroupId, MemberId, NodeId
from colla.model.keys import SecretKey
from colla.model.record import TOPIC_CATALOGUE, TOPIC_MEMBERSHIP, Key, Record, encode_body
from colla.model.sharing import begin_sharing
from lab.experiment import Options, carry_out, declare, heading, show
from lab.membership_twin import verdicts
from lab.results import Table

TOPICS = (TOPIC_MEMBERSHIP, TOPIC_CATALOGUE)
NODES_MAX = 9
ROUNDS_MAX = 30
"""The most synchronization rounds.

Each round can cause new records, which settle a join token or appoint an administrator.
"""
WALL_S = 1_800_000_000.0
NO_MEMBER = MemberId(b"")
FACTS_FOR_TWIN_MAX = 60
"""The most facts that the reference implementation checks, because its cost is cubic in their number."""
TWIN_EVERY = 4
"""Only one seed in this many uses the reference implementation, which takes as long as everything else."""
ORDERS = 3
"""The number of random orders in which a newcomer receives the records."""


class Case(msgspec.Struct, frozen=True):
    """An experiment case: one random membership simulation of `steps` operations."""

    seed: int
    steps: int = 60
    lawless: float = 0.2
    """The probability that an operation ignores the rules that an honest node enforces."""
    twin: bool = True

    @property
    def key(self) -> str:
        return str(self.seed)


class Person:
    """One node of a membership simulation, with its member's key and its side of the partition."""

    def __init__(self, world: MembershipWorld, name: str, secret: SecretKey, member: SecretKey) -> None:
        self.world = world
        self.name = name
        self.member = member
        self.id = NodeId(secret.public)
        self.side = 0
        identity = Identity(world.group, secret)
        rng = Random(f"{world.case.seed}/{name}")
        self.core = Core(identity, Config(), rng, Durable({}, {}), (), GIVES_NOTHING)
        self.core.sessions.topics = TOPICS
        self.core.book.opened()
        self.core.membership.rosters = world.rosters

    @property
    def membership(self) -> Membership:
        return self.core.membership

    @property
    def belongs(self) -> bool:
        return self.membership.node(self.id) is not None

    def look(self) -> None:
        """Recompute the membership after records changed, as the core's event router does."""
        for _ in range(ROUNDS_MAX):
            if not self.membership.refresh():
                break
            self.core.admission.membership_changed(self.world.now)
        self.drain()

    def write(self, body: Body) -> Record:
        """Write a membership record without checking that this node is allowed to."""
        return self.keep(TOPIC_MEMBERSHIP, key_of(body), encode_body(body))

    def keep(self, topic: str, key: Key, body: bytes) -> Record:
        records, _ = self.core.book.write(topic, [(key, body)], self.world.now)
        self.look()
        self.world.written.append((self, records[0]))
        return records[0]

    def drain(self) -> list[tuple[NodeId, Message]]:
        """Return the node's outgoing (recipient, message) pairs, and complete its disk writes immediately."""
        said = []
        for effect in self.core.outbox.drain():
            match effect:
                case Send(to=to, message=message):
                    said.append((to, message))
                case Persist(id=persist_id):
                    stored = Persisted(persist_id)
                    asker = self.core.outbox.asker(stored)
                    if asker is not None:
                        asker(stored, self.world.now)
                case _:
                    pass
        return said


class MembershipWorld:
    """One membership simulation: its nodes, the current partition, and the random operations."""

    def __init__(self, case: Case) -> None:
        begin_sharing()
        self.case = case
        self.rng = Random(f"membership/{case.seed}")
        self.now = Instant(0.0, WALL_S)
        self.people: list[Person] = []
        self.rosters: dict[bytes, Roster] = {}
        self.tickets: list[TicketText] = []
        self.written: list[tuple[Person, Record]] = []
        self.partitions = 0
        self.problems: list[str] = []
        self.ended: list[tuple[bytes, dict[bytes, int]]] = []
        """For each honest removal, its record's digest and the highest number that the remover held of each
        affected log.
        """
        member, node = self.key(), self.key()
        founded = found("club", Election.HASHING, member, node, "m0", "n0", self.rng, self.now)
        self.group: GroupId = founded.group
        founder = Person(self, "n0", node, member)
        founder.core.book.receive([record.signed for record in founded.records])
        founder.look()
        self.people.append(founder)

    def key(self) -> SecretKey:
        return SecretKey(self.rng.randbytes(32))

    # -- operations -----------------------------------------------------------------------------------------

    def play(self) -> None:
        """Admit a few initial members, and then perform the case's random operations."""
        for _ in range(self.rng.randint(3, 5)):
            self.invite(self.people[0], self.rng.choice((Role.MEMBER, Role.ADMINISTRATOR)))
            self.meet_all()
            self.join(self.tickets[-1])
        self.meet_all()
        for _ in range(self.case.steps):
            # Wall clocks differ by more than the duration of the whole run.
            self.now = Instant(self.now.boot_s + 1.0, WALL_S + self.rng.uniform(0.0, 100.0))
            self.step()

    def step(self) -> None:
        person = self.rng.choice(self.people)
        lawless = self.rng.random() < self.case.lawless
        choice = self.rng.choices(
            ("part", "heal", "meet", "news", "invite", "join", "act", "note", "rename", "steal"),
            (3, 2, 14, 8, 5, 9, 13, 6, 2, 2),
        )[0]
        match choice:
            case "part":
                self.partitions += 1
                for one in self.people:
                    one.side = self.rng.randint(0, 1)
            case "heal":
                for one in self.people:
                    one.side = 0
            case "meet":
                self.meet(person, self.rng.choice(self.people))
            case "news":
                self.tell_news()
            case "invite":
                self.invite(person, self.rng.choice(list(Role)))
            case "join" if self.tickets and len(self.people) < NODES_MAX:
                self.join(self.rng.choice(self.tickets[-4:]), lawless)
            case "act":
                self.act(person, lawless)
            case "note":
                person.keep(TOPIC_CATALOGUE, Key("note", self.rng.randbytes(16)), b"")
            case "rename":
                self.rename(person)
            case "steal" if lawless:
                self.steal(person, self.rng.choice(self.people))
            case _:
                pass

    def meet(self, one: Person, other: Person, anyhow: bool = False) -> None:
        """Run an anti-entropy session between two nodes if they are connected and accept each other, or if
        `force` is set.
        """
        welcome = (
            one.membership.node(other.id) is not None and other.membership.node(one.id) is not None
        ) or self.rng.random() < self.case.lawless / 2
        if one is other or (not anyhow and (one.side != other.side or not welcome)):
            return
        by_id = {one.id: one, other.id: other}
        one.core.sessions.open(other.id, TOPICS, self.now)
        under_way = [(one, said) for said in one.drain()]
        while under_way:
            sender, (to, message) = under_way.pop(0)
            receiver = by_id.get(to)
            if receiver is not None:
                receiver.core.sessions.message(sender.id, self.through_codec(message), self.now)
                under_way += [(receiver, said) for said in receiver.drain()]
        one.look()
        other.look()

    def tell_news(self) -> None:
        """Deliver a recent record to some nodes on its author's side, possibly ahead of its predecessors."""
        if not self.written:
            return
        author, record = self.rng.choice(self.written[-6:])
        news = self.through_codec(RecordsNews((record.signed,), False))
        assert isinstance(news, RecordsNews)
        for one in self.people:
            known = one.membership.node(author.id) is not None
            if one is not author and one.side == author.side and known and self.rng.random() < 0.6:
                one.core.writes.news(author.id, news, self.now)
                one.look()

    def through_codec(self, message: Message) -> Message:
        codec = self.people[0].core.codec
        return codec.decode(codec.encode(message))

    def invite(self, person: Person, role: Role) -> None:
        own_computer, member = self.rng.random() < 0.2, NO_MEMBER
        if self.rng.random() < 0.1 and person.membership.members():
            own_computer, member = True, self.rng.choice(person.membership.members()).id
        try:
            if self.rng.random() >= self.case.lawless / 2:
                person.core.administering.may_invite(role, own_computer, member)
            contacts = [Contact(person.id, ("192.0.2.1:7000",))]
            invitation = make_invitation(
                person.core.identity,
                person.membership,
                contacts,
                own_computer,
                1000.0,
                self.rng,
                self.now,
                role,
                self.rng.choice((1, 1, 1, 2, 3)),
                member,
            )
        except CollaError:
            return
        person.write(invitation.body)
        self.tickets.append(read_ticket(invitation.text))

    def join(self, ticket: TicketText, lawless: bool = False) -> None:
        """Let a new node redeem the join token at a random node, which checks it unless `byzantine`
        is set.
        """
        by = self.rng.choice(self.people)
        joiner = Person(self, f"n{len(self.people)}", self.key(), self.key())
        joiner.side = by.side
        claim = ticket.claim(joiner.id, joiner.name, joiner.member, f"m{len(self.people)}")
        if self.rng.random() < 0.9:  # Earlier versions do not sign the claim.
            claim = consent(self.group, claim, joiner.core.identity.secret)
        verdict = judge_join(by.membership, claim, joiner.id, MembershipConfig(), self.now)
        guest = by.membership.role(by.membership.owner_of(by.id) or NO_MEMBER) in (None, Role.GUEST)
        if (verdict.code or guest) and not lawless:
            return
        admitted = Admitted(claim, self.now.wall_s, by.membership.heads())
        by.write(admitted)
        proofs = by.membership.proof_of(by.id, joiner.id)
        joiner.core.book.receive([record.signed for record in proofs])
        joiner.look()
        if not lawless and not joiner.belongs:
            self.problems.append(f"{joiner.name} was let in and cannot prove it")
        self.people.append(joiner)

    def act(self, person: Person, lawless: bool) -> None:
        """Perform a random administrative operation: change a role, remove a member or node, revoke a token,
        or leave.
        """
        members = person.membership.members()
        nodes = person.membership.nodes()
        if not members or not nodes:
            return
        administering = person.core.administering
        member, node = self.rng.choice(members).id, self.rng.choice(nodes).id
        kind = self.rng.choices(("role", "remove", "retire", "revoke", "leave"), (9, 5, 3, 2, 1))[0]
        tickets = person.membership.tickets()
        try:
            body: Body
            match kind:
                case "role":
                    body = administering.appoint(member, self.rng.choice(list(Role)))
                case "remove":
                    body = administering.remove(member, "", self.now)
                case "retire":
                    body = administering.retire(node, "", self.now)
                case "revoke" if tickets:
                    author, ticket, _ = self.rng.choice(tickets)
                    body = administering.revoke(author, ticket)
                case "leave":
                    body = administering.leave(self.now)
                case _:
                    return
        except CollaError:
            if not lawless:
                return
            body = self.lawless_body(person, member, node)
        else:
            lawless = False
        record = person.write(body)
        if not lawless and isinstance(body, Removed | Retired):
            self.note_end(person, record, body)
        if not lawless and record.digest not in person.membership.valid_acts():
            self.problems.append(f"{person.name} was allowed to write {kind} and holds it for void itself")

    def note_end(self, person: Person, record: Record, body: Removed | Retired) -> None:
        """Record how far the remover had seen the logs of the nodes that it removed."""
        ended = person.membership.nodes_of(body.member) if isinstance(body, Removed) else (body.node,)
        held = dict(person.core.book.highest_of(ended))
        if person.id in ended:
            held[log_name(record.log)] = record.number - 1  # Exclude the departure record itself.
        self.ended.append((record.digest, held))

    def lawless_body(self, person: Person, member: MemberId, node: NodeId) -> Body:
        """Return an unauthorized role change or removal, with a freely chosen causal past and log cutoffs."""
        heads = person.membership.heads()
        everything = sorted(fact.record.digest for fact in person.membership.acts())
        past = self.rng.choice((heads, (), tuple(self.rng.sample(everything, len(everything) // 2))))
        nodes = person.membership.nodes_of(member)
        seen = [Through(log, number) for log, number in person.core.book.highest_of(nodes) if number]
        places = tuple(sorted(self.rng.choice((seen, [], seen[:1]))))
        match self.rng.randint(0, 2):
            case 0:
                return Appointed(member, self.rng.choice(list(Role)), places, (), past)
            case 1:
                return Removed(member, "", self.now.wall_s, places, (), past)
            case _:
                return Retired(node, "", self.now.wall_s, places, (), past)

    def rename(self, person: Person) -> None:
        nodes = person.membership.nodes()
        if nodes:
            try:
                name = f"x{self.rng.randint(0, 3)}"
                person.write(person.core.administering.rename_computer(self.rng.choice(nodes).id, name))
            except CollaError:
                return

    def steal(self, thief: Person, victim: Person) -> None:
        """Let `thief` claim the victim's node for its own member, using a forged join token and a backdated
        timestamp.
        """
        owner = thief.membership.owner_of(thief.id)
        if owner is None or thief is victim:
            return
        secret = self.key()
        thief.write(Ticket(secret.public, owner, WALL_S * 2, True, past=thief.membership.heads()))
        claim = sign_claim(self.group, secret, thief.id, victim.id, "mine", None, "")
        now, self.now = self.now, Instant(self.now.boot_s, WALL_S - 1e6)
        thief.write(Admitted(claim, self.now.wall_s, thief.membership.heads()))
        self.now = now

    # -- final synchronization ------------------------------------------------------------------------------

    def meet_all(self) -> None:
        """Synchronize all nodes in a ring until they hold the same records, and record a problem if they
        never do.
        """
        for _ in range(ROUNDS_MAX):
            for one, other in zip(self.people, [*self.people[1:], self.people[0]], strict=True):
                self.meet(one, other, anyhow=True)
            if len({one.core.book.fingerprint(TOPICS) for one in self.people}) == 1:
                return
        self.problems.append("the nodes do not come to hold the same records")


# -- invariants
# -----------------------------------------------------------------------------------------------


class Findings(msgspec.Struct, frozen=True):
    """The statistics of one membership simulation. `problems` is empty if all invariants held."""

    seed: int
    nodes: int
    records: int
    acts: int
    void: int
    """The number of membership records that are invalid at the end."""
    ended: int
    """The number of removed nodes, whose records count only up to a cutoff."""
    partitions: int
    twin: bool
    problems: tuple[str, ...]


def run(case: Case) -> Findings:
    """Run one membership simulation, synchronize all nodes, and check the invariants."""
    world = MembershipWorld(case)
    world.play()
    world.meet_all()
    return check(world)


def check(world: MembershipWorld) -> Findings:
    """Check every membership invariant on a fully synchronized simulation, and return the result."""
    book, membership = world.people[0].core.book, world.people[0].membership
    records = book.all_records(TOPIC_MEMBERSHIP)
    everything = (*records, *book.all_records(TOPIC_CATALOGUE))
    facts = in_order(fact for one in records if (fact := read_fact(world.group, one)) is not None)
    judging = Judging(facts)
    judging.judge_all()
    twin = world.case.twin and len(facts) <= FACTS_FOR_TWIN_MAX
    problems = [
        *world.problems,
        *_all_see_the_same(world, records, everything),
        *_order_does_not_matter(world, judging),
        *(_twin_agrees(judging) if twin else ()),
        *_administrator_is_there(membership),
        *_nothing_counts_beyond(judging, membership, everything),
        *_removers_say_what_they_saw(world, judging),
        *_tickets_are_held_once(membership),
    ]
    ends = _ends(judging, membership)
    return Findings(
        world.case.seed,
        len(world.people),
        len(everything),
        sum(fact.is_act for fact in facts),
        sum(not one for one in judging.verdicts),
        len(ends),
        world.partitions,
        twin,
        tuple(problems),
    )


def what_one_sees(membership: Membership, records: Sequence[Record]) -> object:
    """Return a comparable summary of a membership: members, nodes, join tokens and the writer of each
    record.
    """
    tickets = [
        (author, ticket, standing.admitted, standing.holders)
        for author, ticket, standing in membership.tickets()
    ]
    return (
        membership.members(),
        membership.nodes(),
        membership.former_members(),
        membership.void_authors(),
        membership.valid_acts(),
        membership.heir,
        [membership.writer(record) for record in records],
        tickets,
    )


class _Held:
    """A minimal record store that returns records in arrival order."""

    def __init__(self) -> None:
        self.records: list[Record] = []

    def all_records(self, topic: str) -> tuple[Record, ...]:
        return tuple(self.records)


def _all_see_the_same(
    world: MembershipWorld, records: Sequence[Record], everything: Sequence[Record]
) -> list[str]:
    """Check that all nodes agree, including newcomers that receive the records in random orders."""
    views = {person.name: what_one_sees(person.membership, everything) for person in world.people}
    for number in range(ORDERS):
        order = list(records)
        Random(f"{world.case.seed}/{number}").shuffle(order)
        held = _Held()
        newcomer = Membership(world.group, held)
        for count, record in enumerate(order):
            held.records.append(record)
            if count % 7 == number:
                newcomer.refresh()
        newcomer.refresh()
        views[f"order {number}"] = what_one_sees(newcomer, everything)
    odd = [name for name, view in views.items() if view != views["n0"]]
    return [f"who belongs differs at {', '.join(odd)}"] if odd else []


def _by_digest(judging: Judging) -> dict[bytes, bool | None]:
    return dict(zip((fact.record.digest for fact in judging.facts), judging.verdicts, strict=True))


def _order_does_not_matter(world: MembershipWorld, judging: Judging) -> list[str]:
    mixed = list(judging.facts)
    Random(world.case.seed).shuffle(mixed)
    again = Judging(mixed)
    again.judge_all()
    same = _by_digest(again) == _by_digest(judging)
    return [] if same else ["the verdicts depend on the order of the work"]


def _twin_agrees(judging: Judging) -> list[str]:
    other = verdicts(judging.facts)
    return [
        f"the twin judges {one.hex()[:8]} to be {other[one]}"
        for one, verdict in _by_digest(judging).items()
        if verdict != other[one]
    ]


def _administrator_is_there(membership: Membership) -> list[str]:
    here = {info.member for info in membership.nodes()}
    ruling = any(one.role == Role.ADMINISTRATOR and one.id in here for one in membership.members())
    return ["there is no administrator"] if here and not ruling else []


def _ends(judging: Judging, membership: Membership) -> dict[NodeId, list[dict[bytes, int]]]:
    """Return, for each removed node, how far each of its removers had seen its logs."""
    ends: dict[NodeId, list[dict[bytes, int]]] = {}
    for place, fact in enumerate(judging.facts):
        if judging.verdicts[place] and isinstance(fact.body, Removed | Retired):
            of_member = isinstance(fact.body, Removed)
            gone = membership.nodes_of(fact.body.member) if isinstance(fact.body, Removed) else ()
            for node in gone if of_member else (fact.body.node,):  # type: ignore[union-attr]
                ends.setdefault(node, []).append(judging.through[place])
    return ends


def _removers_say_what_they_saw(world: MembershipWorld, judging: Judging) -> list[str]:
    """Check that an honest removal cuts each log where the remover's copy ended, or at a later record in its
    causal past.
    """
    problems = []
    places = {fact.record.digest: place for place, fact in enumerate(judging.facts)}
    for act, held in world.ended:
        place = places[act]
        told: dict[bytes, int] = {}
        for known in members_of(judging.lineage.known_to(place)):
            fact = judging.facts[known]
            told[fact.log] = max(fact.number, told.get(fact.log, 0))
        for log, number in held.items():
            if judging.through[place].get(log, 0) != max(number, told.get(log, 0)):
                problems.append(f"an act ends a log at {judging.through[place].get(log, 0)}, not at {number}")
    return problems


def _nothing_counts_beyond(
    judging: Judging, membership: Membership, everything: Sequence[Record]
) -> list[str]:
    """Check that a removed node's records count exactly up to the point that all its removers had seen."""
    problems = []
    ends = _ends(judging, membership)
    facts = {fact.record.digest: fact for fact in judging.facts}
    by_digest = _by_digest(judging)
    for record in everything:
        limits = ends.get(record.log.node)
        if limits is None:
            continue
        name = log_name(record.log)
        allowed = min(limit.get(name, 0) for limit in limits)
        counts = membership.writer(record) is not None
        if counts != (record.number <= allowed):
            problems.append(f"number {record.number} of a log that ended at {allowed}: counts is {counts}")
        fact = facts.get(record.digest)
        beyond = bool(by_digest.get(record.digest)) and record.number > allowed
        if fact is not None and beyond and not _is_last_word(fact, membership):
            problems.append(f"number {record.number} of a log that ended at {allowed} is valid")
    problems += ["a removed computer belongs" for node in ends if membership.node(node) is not None]
    return problems


def _is_last_word(fact: Fact, membership: Membership) -> bool:
    """Return whether the fact is valid beyond a cutoff: its author's own departure, or the group's
    founding.
    """
    match fact.body:
        case Removed(member=member):
            return fact.author in membership.nodes_of(member)
        case Retired(node=node):
            return fact.author == node
        case body:
            return isinstance(body, Founding)


def _tickets_are_held_once(membership: Membership) -> list[str]:
    """Check that no join token has more current holders than uses, if its author is still there to
    settle it.
    """
    problems = []
    for author, _, standing in membership.tickets():
        here = [node for node in standing.admitted if membership.node(node) is not None]
        if membership.node(author) is not None and len(here) > standing.uses:
            problems.append(f"a ticket for {standing.uses} has {len(here)} holders")
    return problems


async def membership(
    here: Here,
    options: Options,
    count: Annotated[int, typer.Option("--count", min=1, help="How many worlds.")] = 1000,
    out: Annotated[Path, typer.Option("--out", file_okay=False, help="The folder for results.")] = Path(
        "colla-membership"
    ),
) -> None:
    """Simulate concurrent membership changes under partitions, including Byzantine ones.

    At the end all nodes must agree on the membership, and a slow reference implementation of the rules must
    agree with them. Exits with an error if any invariant is violated.
    """
    cases = [Case(seed, twin=seed % TWIN_EVERY == 0) for seed in range(options.seed, options.seed + count)]
    kept = out / "membership.jsonl"
    outcome = await carry_out(here, options, "worlds", cases, run, Findings, heading("membership", {}), kept)
    found = [findings for _, findings in outcome.results]
    columns = ("nodes", "records", "acts", "void", "ended", "partitions", "twin")
    sums = (sum(getattr(findings, name) for findings in found) for name in columns)
    problems = [(findings.seed, problem) for findings in found for problem in findings.problems]
    tables = {
        "worlds": Table("Worlds", ("worlds", *columns), ((len(found), *sums),)),
        "problems": Table("Broken promises", ("seed", "what"), tuple(problems)),
    }
    show(here, tables)
    if problems:
        raise CollaError("violated", f"{len(dict(problems))} of {len(found)} worlds have a broken promise.")


def add(app: typer.Typer) -> None:
    """Register the `membership` command."""
    declare(app, "membership", "membership --count 10000 --budget 1h")(membership)
