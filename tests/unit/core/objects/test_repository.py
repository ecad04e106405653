"""API requests that place, name and count objects. Each request gets exactly one response."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, cast

import pytest

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Answer, Effect, Send, WakeAt
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity
from colla.core.objects.copies import (
    CopiesHeld,
    CopyAnswer,
    CopyCounting,
    CopyPlacing,
    CopyQuery,
    Holdings,
    KeepCopy,
)
from colla.core.objects.names import Named, Names
from colla.core.objects.repository import DiskShares
from colla.core.objects.requests import (
    CopiesFound,
    CountCopies,
    NameObject,
    ObjectNamed,
    ObjectPlaced,
    ObjectRequests,
    PlaceObject,
)
from colla.core.records.spreading import Writes
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, short
from colla.model.keys import SecretKey

ME = SecretKey(b"m" * 32)
OBJECT = ObjectId(b"o" * 32)
NOW = Instant(100.0, 1_000_000.0)


def node(number: int) -> NodeId:
    return NodeId(bytes([number]) * 32)


class World:
    """The request handler under test, together with fakes of the views that it reads."""

    def __init__(self, others: Sequence[NodeId]) -> None:
        self.here = dict.fromkeys(others)
        self.outbox = Outbox(1)
        self.written: list[Any] = []
        self.refuse = False
        self.contribution = Contribution()
        self.holdings = Holdings([])
        self.holdings.add(OBJECT, 10, own=True)
        config = Config()
        self.placing = CopyPlacing(config.copies, self.outbox, lambda one: one in self.here)
        self.counting = CopyCounting(
            NodeId(ME.public), config.copies, self.outbox, Holdings([]), lambda one: list(self.here)
        )
        setting = Setting(
            identity=Identity(cast(Any, b"g" * 32), ME),
            config=config,
            rng=Random(1),
            outbox=self.outbox,
            durable=cast(Any, None),
            membership=cast(Any, self),
            presence=cast(Any, self),
            records=cast(Any, None),
            catalogue=cast(Any, None),
            own=cast(Any, self),
            partners=cast(Any, None),
        )
        self.agent = ObjectRequests(
            setting,
            self.holdings,
            cast(Names, self),
            self.placing,
            self.counting,
            cast(Writes, self),
            DiskShares(setting, cast(Any, None), self.holdings),
            cast(Any, None),
        )

    def answer(
        self, request_id: int, topic: str, items: Sequence[Any], result: Callable[[int], Any], now: Instant
    ) -> None:
        """Stand in for the method that writes records and responds once they are durable."""
        self.written.append(items)
        self.durable = lambda copies: self.outbox.put(Answer(request_id, result(copies)))

    def carrying(self, agent: AgentKind) -> tuple[NodeId, ...]:
        return tuple(self.here)

    def present(self) -> tuple[NodeId, ...]:
        return (NodeId(ME.public), *self.here)

    def nodes(self) -> tuple[NodeId, ...]:
        return (NodeId(ME.public), node(1), node(2))

    def owner_of(self, one: NodeId) -> MemberId:
        return MemberId(one)

    def name(self, named: Named, author: MemberId, expected: ObjectId | None, *, replace: bool) -> list[Any]:
        if self.refuse:
            raise CollaError("name_taken", "It is another's.")
        return [named]

    def effects(self) -> list[Effect]:
        return self.outbox.drain()


def answers(effects: Sequence[Effect]) -> list[Any]:
    return [effect.result for effect in effects if isinstance(effect, Answer)]


def test_copies_of_an_object_go_to_others_when_this_node_keeps_none() -> None:
    world = World([node(1), node(2)])
    world.agent.place(9, PlaceObject(OBJECT, 10), NOW)
    asks = [e for e in world.effects() if isinstance(e, Send) and isinstance(e.message, KeepCopy)]
    assert sorted(ask.to for ask in asks) == [node(1), node(2)]
    for ask in asks:
        world.placing.answered(ask.to, CopyAnswer(OBJECT, cast(KeepCopy, ask.message).nonce, True), NOW)
    assert answers(world.effects()) == [ObjectPlaced(2, 2, (), (asks[0].to, asks[1].to))]


def test_the_own_copy_counts_as_far_as_the_owner_gives_room_for_it() -> None:
    for disk_bytes, kept in ((10, True), (9, False)):
        world = World([NodeId(ME.public), node(1)])
        world.contribution = Contribution(agents=(AgentKind.REPOSITORY,), disk_bytes=disk_bytes)
        world.agent.place(9, PlaceObject(OBJECT, 10), NOW)
        (ask,) = [e for e in world.effects() if isinstance(e, Send)]
        refusal = CopyAnswer(OBJECT, cast(KeepCopy, ask.message).nonce, False, "full")
        world.placing.answered(node(1), refusal, NOW)
        (answer,) = answers(world.effects())
        assert (answer.copies, answer.wanted, answer.reasons) == (
            1 if kept else 0,
            2,
            (f"{short(node(1))}: full",),
        )


def test_an_object_waits_a_moment_for_somebody_to_be_here() -> None:
    world = World([])
    world.agent.place(9, PlaceObject(OBJECT, 10), NOW)
    effects = world.effects()
    assert not [e for e in effects if isinstance(e, Send)]
    (wake,) = [e for e in effects if isinstance(e, WakeAt)]
    world.here[node(1)] = None
    world.agent.presence_changed([], NOW)
    asks = [e for e in world.effects() if isinstance(e, Send) and isinstance(e.message, KeepCopy)]
    assert [ask.to for ask in asks] == [node(1)]
    world.agent.place_due(cast(Any, wake.timer), 0.0, NOW)
    assert not [e for e in world.effects() if isinstance(e, Send)], "it is placed once"


def test_an_object_that_nobody_can_keep_is_told_so_in_the_end() -> None:
    world = World([])
    world.agent.place(9, PlaceObject(OBJECT, 10), NOW)
    (wake,) = [e for e in world.effects() if isinstance(e, WakeAt)]
    world.agent.place_due(cast(Any, wake.timer), 0.0, NOW)
    assert answers(world.effects()) == [ObjectPlaced(0, 0, ())]


def test_a_name_is_answered_when_its_record_is_durable() -> None:
    world = World([])
    named = Named("notes.txt", OBJECT, 5, 5, 1, False)
    world.agent.name(9, NameObject(named), NOW)
    assert answers(world.effects()) == []
    assert world.written == [[named]]
    world.durable(2)
    assert answers(world.effects()) == [ObjectNamed("notes.txt", 2)]


def test_a_name_that_cannot_be_is_refused_at_once() -> None:
    world = World([])
    world.refuse = True
    with pytest.raises(CollaError, match="another's"):
        world.agent.name(9, NameObject(Named("notes.txt", OBJECT, 5, 5, 1, False)), NOW)
    assert world.written == []


def test_copies_are_counted_among_those_who_should_hold_them() -> None:
    world = World([node(1), node(2)])
    world.agent.count(9, CountCopies((OBJECT,)), NOW)
    effects = world.effects()
    queries = [e for e in effects if isinstance(e, Send) and isinstance(e.message, CopyQuery)]
    assert [query.to for query in queries] == [node(1), node(2)]
    nonce = cast(CopyQuery, queries[0].message).nonce
    world.counting.answered(node(3), CopiesHeld((OBJECT,), nonce), NOW)
    world.counting.answered(node(1), CopiesHeld((OBJECT,), nonce), NOW)
    assert answers(world.effects()) == []
    world.counting.answered(node(2), CopiesHeld((), nonce), NOW)
    assert answers(world.effects()) == [CopiesFound({OBJECT: (node(1),)})]


def test_who_does_not_answer_does_not_hold_up_a_count() -> None:
    world = World([node(1)])
    world.agent.count(9, CountCopies((OBJECT,)), NOW)
    (wake,) = [e for e in world.effects() if isinstance(e, WakeAt)]
    for _ in range(2):
        world.counting.due(cast(Any, wake.timer), 0.0, NOW)
    assert answers(world.effects()) == [CopiesFound({OBJECT: ()})]
