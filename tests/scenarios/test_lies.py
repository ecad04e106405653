"""Malformed and forged messages raise no exception in a node, and the group recovers when they stop.

The first tests mutate real messages (extreme numbers, other lengths, emptied, repeated or reordered lists)
and fabricate messages of every type. Each passes through the codec and is delivered as if a member or a
non-member had sent it.

The remaining tests send well-formed, targeted forgeries about ballots, presence and placement restrictions.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec
import pytest
from changed_node import Greedy

from colla.core.contract.codec import Codec
from colla.core.contract.effects import Effect, Send
from colla.core.contract.events import Event, MessageReceived
from colla.core.contract.roles import Role
from colla.core.contract.setting import Own
from colla.core.contract.views import Election, PresencePhase
from colla.core.members.requests import GiveRole, GroupChanged, RemoveMember
from colla.core.objects.requests import PlaceObject
from colla.core.presence.messages import RANKED, Heartbeat, News, PresenceClaim
from colla.core.records.spreading import Carried
from colla.core.services.catalogue import KIND_SPEC, Catalogue, Specified, new_service_id
from colla.core.services.messages import (
    NO_REPLICA,
    Capacity,
    Claim,
    ClaimAnswer,
    HandOver,
    InventoryAnswer,
    InventoryEntry,
    KeysErrand,
    KeysQuery,
    Located,
    MasterDelta,
    Mastership,
    MasteryEntry,
    Offer,
    ReplicaReport,
    ReportEntry,
    StopOrder,
    Supervision,
    SupervisionEntry,
    digest_of,
)
from colla.core.services.requests import EntrustService, SetReplicas, SetSecrets, Written
from colla.core.talk.happenings import FindEvents
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.location import TERM_MAX, Ballot, Location, Replica, ReplicaPhase
from colla.model.record import TOPIC_CATALOGUE, Key, Stamp, encode_body
from colla.model.service import EPOCH_MAX, Hidden, RunsOn
from colla.sim.computer import Computer, Observer
from colla.sim.group import OBJECT_BYTES, SimGroup

FRAMES = 4000
FRAMES_PER_TURN = 20
TURN_S = 0.25
RECOVERED_S = 90.0
CAPACITY = Capacity(4.0, 0.0, 8 << 30, 0, 10 << 30, 1, 64)
# A member may claim any term up to TERM_MAX, which has its own test. Larger terms do not decode.
EXTREMES: tuple[Any, ...] = (
    0, 1, -1, 2**31, TERM_MAX + 1, 2**63 - 1, -(2**63), 2**64 - 1, 0.0, -1.0, 1e308, -1e308, float("inf"), float("-inf"),
    float("nan"), "", "x", "\x00\x1b[31m\u202e", "é" * 300, b"", b"\x00", b"\xff" * 16, b"\x80" * 32, b"z" * 33,
    b"q" * 5000, None, True, False, [], [[]], {}, {"": 0},
)  # fmt: skip


class Overheard(Observer):
    """Keeps a random sample of the messages that nodes send, by type."""

    KEPT = 40

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.by_kind: dict[str, list[Any]] = {}

    def stepped(self, computer: Computer, event: Event, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                plain = msgspec.msgpack.decode(computer.core.codec.encode(effect.message))
                kept = self.by_kind.setdefault(plain[0], [])
                if len(kept) < self.KEPT:
                    kept.append(plain)
                else:
                    kept[self._rng.randrange(self.KEPT)] = plain


class Liar:
    """Generates frames with mutated or fabricated content."""

    def __init__(self, rng: Random, overheard: Overheard, codec: Codec) -> None:
        self._rng = rng
        self._overheard = overheard
        self._codec = codec
        self._made_up = [self._sample(kind) for kind in codec.types]

    def frames(self, count: int) -> Iterator[bytes]:
        for _ in range(count):
            kinds = sorted(self._overheard.by_kind)
            samples = self._overheard.by_kind[self._rng.choice(kinds)]
            plain = self._rng.choice(samples) if self._rng.random() < 0.7 else self._rng.choice(self._made_up)
            plain = self._copy(plain)
            for _ in range(self._rng.choice((1, 1, 1, 2, 4))):
                self._bend(plain)
            try:
                frame = msgspec.msgpack.encode(plain)
            except OverflowError:
                continue
            if self._rng.random() < 0.05 and frame:
                broken = bytearray(frame)
                broken[self._rng.randrange(len(broken))] = self._rng.randrange(256)
                frame = bytes(
                    broken[: self._rng.randrange(len(broken) + 1)] if self._rng.random() < 0.3 else broken
                )
            yield frame

    def _copy(self, value: Any) -> Any:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(value))

    def _bend(self, plain: Any) -> None:
        """Replace one value at any depth, usually with a value of the same type."""
        places: list[tuple[Any, Any]] = []
        self._walk(plain, places)
        places = places[1:]
        if not places:
            return
        holder, key = self._rng.choice(places)
        old = holder[key]
        same = [value for value in EXTREMES if type(value) is type(old)] or list(EXTREMES)
        choice = self._rng.random()
        if isinstance(old, list) and old and choice < 0.5:
            holder[key] = self._rng.choice(([], old * 2, old * 200, list(reversed(old)), old[:1]))
        elif choice < 0.75:
            holder[key] = self._copy(self._rng.choice(same))
        elif choice < 0.85:
            holder[key] = self._copy(self._rng.choice(EXTREMES))
        else:
            other_holder, other_key = self._rng.choice(places)
            holder[key] = self._copy(other_holder[other_key])

    def _walk(self, value: Any, places: list[tuple[Any, Any]]) -> None:
        pairs = (
            enumerate(value) if isinstance(value, list) else value.items() if isinstance(value, dict) else ()
        )
        for key, inner in list(pairs):
            places.append((value, key))
            self._walk(inner, places)

    def _sample(self, kind: type) -> list[Any]:
        """Return a message of this type with a value of the right type in each field."""
        info = msgspec.inspect.type_info(kind)
        return [kind.__struct_config__.tag, *(self._value(field.type) for field in info.fields)]

    def _value(self, kind: Any) -> Any:
        inspect = msgspec.inspect
        match kind:
            case inspect.IntType():
                return self._rng.randrange(3)
            case inspect.FloatType():
                return self._rng.random()
            case inspect.BoolType():
                return self._rng.random() < 0.5
            case inspect.StrType():
                return "text"
            case inspect.BytesType():
                length = kind.min_length or self._rng.choice((0, 16, 32))
                return self._rng.randbytes(length)
            case inspect.EnumType():
                return self._rng.choice([member.value for member in kind.cls])
            case inspect.UnionType():
                return self._value(self._rng.choice(kind.types))
            case inspect.NoneType():
                return None
            case inspect.VarTupleType() | inspect.ListType():
                return [self._value(kind.item_type) for _ in range(self._rng.randrange(3))]
            case inspect.TupleType():
                return [self._value(item) for item in kind.item_types]
            case inspect.DictType():
                return {}
            case inspect.StructType():
                fields = {field.encode_name: self._value(field.type) for field in kind.fields}
                if kind.array_like:
                    return [*([kind.tag] if kind.tag is not None else []), *fields.values()]
                return fields
            case _:
                return None


def tell_lies(
    group: SimGroup, rng: Random, victims: list[Computer], senders: list[NodeId], frames: int
) -> int:
    """Send `frames` fuzzed frames to the victims, and return how many of them decoded."""
    overheard = Overheard(rng)
    group.observers.append(overheard)
    group.run(8.0)
    liar = Liar(rng, overheard, victims[0].core.codec)
    told = 0
    for number, frame in enumerate(liar.frames(frames)):
        if number % FRAMES_PER_TURN == 0:
            group.run(TURN_S)
        victim = rng.choice(victims)
        try:
            message = victim.core.codec.decode(frame)
        except ValueError:
            continue
        told += 1
        sender = rng.choice(senders)
        if sender != victim.node:
            victim.post(MessageReceived(sender, message))
    group.observers.remove(overheard)
    return told


@pytest.mark.parametrize("election", list(Election))
def test_nonsense_from_everywhere_breaks_no_node(election: Election) -> None:
    group = SimGroup(1, election)
    group.grow(4)
    group.deploy("web", replicas=2)
    rng = Random(f"lies/{election}")
    senders = [*(computer.node for computer in group.computers), NodeId(rng.randbytes(32))]
    told = tell_lies(group, rng, group.computers, senders, FRAMES)
    assert told > FRAMES // 10
    group.run(30.0)


@pytest.mark.parametrize("election", list(Election))
def test_one_lying_member_harms_the_others_for_a_while_at_most(election: Election) -> None:
    group = SimGroup(2, election)
    group.grow(4)
    *honest, liar = group.computers
    web = group.deploy("web", replicas=2)
    rng = Random(f"liar/{election}")
    tell_lies(group, rng, honest, [liar.node, liar.node, liar.node, NodeId(rng.randbytes(32))], FRAMES)
    liar.power_off()
    group.until(lambda: len(group.masters(web)) == 1, RECOVERED_S, "one master")
    group.until(lambda: sum(one.serves(web) for one in honest) == 2, RECOVERED_S, "the full number")
    written = group.answer(honest[0], group.creation("other", honest[0]))
    assert isinstance(written, Written), written


def anybodys_web(election: Election) -> tuple[SimGroup, ServiceId, list[Computer], Computer]:
    """Return the group, a service of the first member, the honest nodes, and an attacker with no role
    in it.
    """
    group = SimGroup(3, election)
    group.grow(3)
    web = group.deploy("web", replicas=2)
    group.until(lambda: group.running(web) == 2, 30.0, "it runs")
    liar = group.join()
    group.run(3.0)
    return group, web, group.computers[:-1], liar


def tell_all(liar: Computer, victims: list[Computer], *lies: Any) -> None:
    for victim in victims:
        for lie in lies:
            victim.post(MessageReceived(liar.node, lie))


def supervising(service: ServiceId, ballot: Ballot) -> Supervision:
    entries = (SupervisionEntry(service, ballot),)
    return Supervision(digest_of(entries), entries, b"")


def is_looked_after(group: SimGroup, web: ServiceId, honest: list[Computer]) -> None:
    """Scale the service up, which only succeeds if executors accept its master's orders."""
    group.answer(honest[0], SetReplicas(web, 3))
    group.until(lambda: group.running_on(web) == honest, RECOVERED_S, "one replica more")


def reactivations(group: SimGroup) -> list[str]:
    return [one.text for one in group.answer(group[1], FindEvents()).events if one.kind == "reactivated"]


@pytest.mark.parametrize("told", ["dispatchers", "executors", "all, while the owner is away"])
def test_the_highest_term_is_outranked_by_whoever_may_activate(election: Election, told: str) -> None:
    group, web, honest, liar = anybodys_web(election)
    ballot = Ballot(1, TERM_MAX, 2**64 - 1, liar.node)
    claim, order = Claim(web, ballot, 0), supervising(web, ballot)
    if "away" in told:
        group.crash(honest[0])
    tell_all(liar, honest, *{"dispatchers": [claim], "executors": [order]}.get(told, [claim, order]))
    group.crash(liar)
    group.run(10.0)
    group.restart(honest[0])
    is_looked_after(group, web, honest)
    (text,) = reactivations(group)
    assert f"n3 of m3 claimed term {TERM_MAX}" in text


def test_a_ballot_of_an_activation_that_nobody_signed_is_nothing(election: Election) -> None:
    group, web, honest, liar = anybodys_web(election)
    ballot = Ballot(EPOCH_MAX, TERM_MAX, 2**64 - 1, liar.node)
    tell_all(liar, honest, Claim(web, ballot, 64), Offer(web, ballot, 1, 1, 0, ()), supervising(web, ballot))
    group.crash(liar)
    is_looked_after(group, web, honest)
    assert reactivations(group) == []


def test_ballots_of_who_was_removed_are_void(election: Election, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Catalogue, "activate", lambda *arguments: [])
    group, web, honest, liar = anybodys_web(election)
    ballot = Ballot(1, TERM_MAX, 2**64 - 1, liar.node)
    tell_all(liar, honest, Claim(web, ballot, 64), supervising(web, ballot))
    group.crash(liar)
    group.run(10.0)
    group.answer(honest[0], RemoveMember(group.owner(liar).id))
    is_looked_after(group, web, honest)
    assert group.master_of(web).core.dispatcher.ballot_of(web).epoch == 1


@pytest.mark.parametrize("term", [1000, TERM_MAX])
def test_what_is_said_of_anothers_ballot_moves_nobody(election: Election, term: int) -> None:
    group, web, honest, liar = anybodys_web(election)
    master = group.master_of(web)
    before = master.core.dispatcher.ballot_of(web)
    for node in (*(one.node for one in honest), NodeId(b"x" * 32)):
        ballot = Ballot(1, term, 2**64 - 1, node)
        entries = (MasteryEntry(web, ballot),)
        tell_all(liar, honest, MasterDelta(entries, False, False), MasterDelta(entries, True, False))
        tell_all(liar, honest, Mastership(digest_of(entries), entries))
        if term == TERM_MAX:
            report = ReplicaReport((), True, (SupervisionEntry(web, ballot),), False, b"", CAPACITY)
            tell_all(liar, honest, ClaimAnswer(web, ballot, False, True), report)
        group.run(1.0)
        assert {one.core.dispatcher.master_of(web, one.clock.now()) for one in honest} == {master.node}
        assert master.core.dispatcher.ballot_of(web) == before
    group.crash(master)
    group.until(lambda: len(group.masters(web)) == 1, 30.0, "a successor")
    assert group.master_of(web).core.dispatcher.ballot_of(web).term == before.term + 1


def test_nobody_says_goodbye_for_another_or_beats_for_the_dead() -> None:
    group, _, (first, second, dead), liar = anybodys_web(Election.HASHING)
    group.crash(dead)
    beat, news = (Carried(dead.node, liar.core.codec.encode(lie)) for lie in (Heartbeat(), News((), ())))
    for _ in range(20):
        said = first.core.presence.entry(second.node).announcement
        left = PresenceClaim(second.node, said.start, said.revision, RANKED.index(PresencePhase.LEFT))
        tell_all(liar, [first, second], News((left,), ()), beat, news)
        group.run(0.5)
    assert first.core.presence.entry(second.node).absences == ()
    assert not first.core.presence.is_present(dead.node)


class Brazen(Own):
    """A node state that ignores the member's role, and so announces its full contribution."""

    role = property(lambda own: None, lambda own, role: None)  # type: ignore[assignment]


@pytest.mark.parametrize("election", list(Election))
def test_a_guests_computer_carries_nothing_whatever_it_announces(election: Election) -> None:
    group = SimGroup(4, election)
    group.grow(4)
    *honest, guest = group.computers
    guest.core.own.__class__ = Brazen
    member = group.owner(guest).id
    assert isinstance(group.answer(honest[0], GiveRole(member, Role.GUEST)), GroupChanged)
    services = [group.deploy(f"web{number}", replicas=4) for number in range(6)]
    for computer in honest:
        for service in services:
            # The guest claims mastership of the service and advertises a replica of it.
            ballot = Ballot(1, 9, 2**64 - 1, guest.node)
            computer.core.user.watch(service, computer.clock.now())
            for lie in (
                Claim(service, ballot, 64),
                Located(service, guest.node, (Location(service, NO_REPLICA, guest.node),), True),
            ):
                computer.post(MessageReceived(guest.node, lie))
    group.run(30.0)
    for computer in honest:
        presence = computer.core.presence
        assert [agent for agent in AgentKind if guest.node in presence.carrying(agent)] == [AgentKind.USER]
        for service in services:
            assert guest.node not in [item.node for item in computer.core.user.locations(service)]
    for service in services:
        assert group.running_on(service) == honest
        assert len([one for one in honest if service in one.core.dispatcher.masters()]) == 1
    # Its announcements count again as soon as its role allows it.
    assert isinstance(group.answer(honest[0], GiveRole(member, Role.MEMBER)), GroupChanged)
    group.until(lambda: group.running(services[0]) == 4, RECOVERED_S, "it may carry replicas again")


def entrusted_shop(group: SimGroup, *named: Computer) -> ServiceId:
    """Deploy a service with a secret that only the first member's nodes and those of `named` may run."""
    owner = group[0]
    creation = group.creation("shop", owner, replicas=2)
    runs_on = RunsOn(members=tuple(group.owner(one).id.hex() for one in named))
    specification = msgspec.structs.replace(creation.specification, secrets=("PASSWORD",), runs_on=runs_on)
    owner.put_object(specification.object, OBJECT_BYTES)
    group.answer(owner, PlaceObject(specification.object, OBJECT_BYTES))
    written = group.answer(owner, msgspec.structs.replace(creation, specification=specification))
    assert isinstance(written, Written), written
    group.services[written.service] = "shop"
    secret = SetSecrets(written.service, (("PASSWORD", Hidden("one")),))
    assert isinstance(group.answer(owner, secret), Written)
    return written.service


def grabs(computer: Computer, service: ServiceId, term: int) -> list[Any]:
    """Return every message with which a node could try to get a service's mastership, replicas or keys."""
    me = computer.node
    known = computer.core.catalogue.service(service)
    assert known is not None
    ballot = Ballot(known.epoch, term, 2**64 - 1, me)
    replica = Replica(ReplicaId(b"r" * 16), service, me, known.specification.version, ReplicaPhase.READY)
    secrets = tuple(secret.id for secret in known.secrets)
    return [
        Claim(service, ballot, 64),
        MasterDelta((MasteryEntry(service, ballot),), True, True),
        HandOver(service, ballot, b""),
        Offer(service, ballot, known.specification.version, 1, 0, ()),
        StopOrder(service, NO_REPLICA, ballot, 0.0, "mine"),
        Located(service, me, (Location(service, replica.id, me),), True),
        InventoryAnswer((InventoryEntry(service, ballot, 0.0, True, replica),), CAPACITY, True),
        ReplicaReport((ReportEntry(replica, ballot),), False, (), False, b"", CAPACITY),
        KeysQuery(service, secrets, 1),
        KeysErrand(service, secrets, me),
    ]


@pytest.mark.parametrize("election", list(Election))
def test_a_members_changed_node_gets_nothing_of_a_service_that_is_entrusted_to_others(
    election: Election,
) -> None:
    group = SimGroup(5, election)
    group.grow(5)
    owner, friend, *others, liar = group.computers
    shop = entrusted_shop(group, friend)
    group.until(lambda: group.running(shop) == 2, 30.0, "it runs where it may")
    replicas = {one.core.executor.replicas()[0].id for one in (owner, friend)}
    object.__setattr__(liar.core.setting, "__class__", Greedy)
    for computer in group.computers:
        computer.core.user.watch(shop, computer.clock.now())
    for turn in range(20):
        for victim in group.computers[:-1]:
            for lie in grabs(liar, shop, 100 + turn):
                victim.post(MessageReceived(liar.node, lie))
        group.run(1.0)
        assert liar.core.keyring.reveal(shop) == ()
        for computer in (owner, friend, *others):
            found = {item.node for item in computer.core.user.locations(shop)}
            assert found == {owner.node, friend.node}, (turn, computer.name)
            assert computer.core.user.master_of(shop) in (owner.node, friend.node)
        assert len([one for one in (owner, friend) if shop in one.core.dispatcher.masters()]) == 1
    # No replica was stopped or replaced.
    assert {one.core.executor.replicas()[0].id for one in (owner, friend)} == replicas


@pytest.mark.parametrize("election", list(Election))
def test_who_may_run_a_service_is_changed_by_its_owner_and_holds_at_once(election: Election) -> None:
    group = SimGroup(6, election)
    group.grow(4)
    owner, friend, *others = group.computers
    shop = entrusted_shop(group, friend)
    group.until(lambda: group.running_on(shop) == [owner, friend], 30.0, "it runs where it may")
    only = RunsOn(nodes=(others[0].node.hex(),))
    assert isinstance(group.answer(owner, EntrustService(shop, only)), Written)
    group.until(lambda: group.running_on(shop) == [owner, others[0]], 30.0, "it moved")
    assert len([one for one in (owner, others[0]) if shop in one.core.dispatcher.masters()]) == 1
    # While the owner's nodes are offline, another allowed node becomes master.
    group.crash(owner)
    group.until(lambda: group.masters(shop) == [others[0]], 30.0, "who may masters it")
    group.run(10.0)
    assert group.running_on(shop) == [others[0]]


def test_a_name_that_was_claimed_with_a_false_date_leads_nowhere() -> None:
    group = SimGroup(7)
    group.grow(2)
    owner, liar = group.computers
    shop = entrusted_shop(group, owner)
    rival, nonce = new_service_id(Random(1), group.owner(liar).id)
    body = encode_body(Specified(nonce, Stamp(1, 0), group.specification("shop", liar)))
    liar.core.writes.submit(TOPIC_CATALOGUE, [(Key(KIND_SPEC, rival), body)], liar.clock.now())
    by_name = owner.core.catalogue.by_name
    group.until(lambda: by_name("shop--m1") is not None, 10.0, "the rival is known")
    assert by_name("shop") is None and by_name("shop--m0").id == shop
    assert group.answer(owner, group.creation("shop", owner)).code == "name_taken"
    group.eliminate(rival)
    group.until(lambda: by_name("shop") == by_name("shop--m0"), 10.0, "it has its name again")
