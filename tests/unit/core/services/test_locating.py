"""Service discovery in the user agent: whom it queries, which responses it trusts, and its API results."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from colla.core.contract.bounds import Config
from colla.core.contract.effects import Answer, Effect, Refusal, Send, WakeAt
from colla.core.contract.hearing import table
from colla.core.contract.outbox import Outbox
from colla.core.contract.roles import Role
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity, PresenceChange, PresencePhase
from colla.core.services.locating import ExplainService, LocateService, ServiceLocated, UserAgent
from colla.core.services.messages import AskWhy, Explanation, Locate, Located, LocationFailed, StrandedAnswer
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.keys import SecretKey
from colla.model.location import Location
from colla.model.service import RunsOn, Service, SignedSpecification

ME = SecretKey(b"m" * 32)
SERVICE = ServiceId(b"s" * 16)
OBJECT = ObjectId(b"o" * 32)
OWNER = MemberId(b"w" * 32)
NOW = Instant(100.0, 1_000_000.0)


def node(number: int) -> NodeId:
    return NodeId(bytes([number]) * 32)


class World:
    """The user agent under test, together with fakes of the views that it reads."""

    def __init__(self, others: Sequence[NodeId]) -> None:
        self.here = dict.fromkeys(others)
        self.full: list[NodeId] = []
        self.outbox = Outbox(1)
        specification = SignedSpecification(
            name="web", owner=OWNER, version=1, object=OBJECT, object_bytes=10, environment="static"
        )
        self.existing: Service | None = Service(SERVICE, specification, True, 2)
        setting = Setting(
            identity=Identity(cast(Any, b"g" * 32), ME),
            config=Config(),
            rng=Random(1),
            outbox=self.outbox,
            durable=cast(Any, None),
            membership=cast(Any, self),
            presence=cast(Any, self),
            records=cast(Any, None),
            catalogue=cast(Any, self),
            own=cast(Any, None),
            partners=cast(Any, None),
        )
        self.agent = UserAgent(setting)
        self.hear = table([self.agent])

    def tell(self, *about: Any) -> None:
        """Dispatch a peer message, a timer or a request to the agent."""
        (hear,) = next(self.hear[type(one)] for one in about if type(one) in self.hear)
        hear(*about)

    def carrying(self, agent: AgentKind) -> tuple[NodeId, ...]:
        return tuple(self.here)

    def present(self) -> tuple[NodeId, ...]:
        return (ME, *self.here)

    def nodes(self) -> tuple[NodeId, ...]:
        return (ME, node(1), node(2))

    def is_present(self, one: NodeId) -> bool:
        return one in self.here

    def entry(self, one: NodeId) -> Any:
        return SimpleNamespace(announcement=SimpleNamespace(disk_full=one in self.full))

    def owner_of(self, one: NodeId) -> MemberId:
        return MemberId(one)

    def role_of(self, one: NodeId) -> Role:
        return Role.MEMBER

    def service(self, service: ServiceId) -> Service | None:
        return self.existing

    def effects(self) -> list[Effect]:
        return self.outbox.drain()

    def asked(self) -> list[NodeId]:
        """Drain the outbox and return the nodes that were sent a location query."""
        return [e.to for e in self.effects() if isinstance(e, Send) and isinstance(e.message, Locate)]

    def fire(self, effects: Sequence[Effect], late_s: float = 0.0) -> Instant:
        """Fire the last timer among `effects` and return the time at which it fired."""
        wake = [effect for effect in effects if isinstance(effect, WakeAt)][-1]
        now = NOW.later(wake.at_s - NOW.boot_s + late_s)
        self.tell(wake.timer, late_s, now)
        return now


NOBODY = NodeId(b"")


def located(*numbers: int, authoritative: bool = True, master: NodeId = NOBODY) -> Located:
    places = tuple(Location(SERVICE, ReplicaId(bytes([n]) * 16), node(n)) for n in numbers)
    return Located(SERVICE, master, places, authoritative)


def answers(effects: Sequence[Effect]) -> list[Any]:
    return [effect.result for effect in effects if isinstance(effect, Answer)]


def test_what_the_master_says_is_believed_and_those_gone_are_not_shown() -> None:
    world = World([node(1), node(2), node(3)])
    world.agent.watch(SERVICE, NOW)
    assert world.asked()
    world.tell(node(1), located(2, 3), NOW)
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2), node(3)]
    assert world.agent.master_of(SERVICE) == node(1)
    del world.here[node(2)]
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(3)]


def test_who_is_not_master_leads_to_it_and_is_believed_only_where_nothing_is_known() -> None:
    world = World([node(1), node(2), node(3)])
    world.agent.watch(SERVICE, NOW)
    first, second = world.asked()
    (master,) = (one for one in world.here if one not in (first, second))
    # Unsolicited responses are ignored.
    for unasked in (located(1), located(1, authoritative=False, master=first)):
        world.tell(master, unasked, NOW)
        assert world.agent.locations(SERVICE) == () and world.effects() == []
    world.tell(first, located(3, authoritative=False, master=master), NOW)
    assert world.asked() == [master]
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(3)]
    world.tell(master, located(2), NOW)
    world.tell(second, located(3, authoritative=False, master=second), NOW)
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2)]


def test_nobody_is_believed_whom_the_services_owner_does_not_let_run_it() -> None:
    world = World([node(1), node(2), node(3)])
    assert world.existing is not None
    runs_on = RunsOn(nodes=(node(2).hex(),))
    specification = msgspec.structs.replace(world.existing.specification, runs_on=runs_on)
    world.existing = msgspec.structs.replace(world.existing, specification=specification)
    world.agent.watch(SERVICE, NOW)
    assert world.asked() == [node(2)]
    world.tell(node(2), located(1, authoritative=False, master=node(3)), NOW)
    assert world.asked() == [] and world.agent.locations(SERVICE) == ()
    world.tell(node(2), located(1, 2, 3), NOW)
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2)]


def test_when_the_master_goes_the_last_locations_stand_and_others_are_asked() -> None:
    world = World([node(1), node(2), node(3)])
    world.agent.watch(SERVICE, NOW)
    world.tell(node(1), located(1, 2), NOW)
    world.effects()
    del world.here[node(1)]
    world.agent.presence_changed([PresenceChange(node(1), PresencePhase.ABSENT)], NOW)
    assert set(world.asked()) <= {node(2), node(3)}
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2)]


def test_a_master_that_died_with_its_replica_is_left_before_its_absence_is_known() -> None:
    world = World([node(number) for number in range(1, 6)])
    world.agent.watch(SERVICE, NOW)
    master = world.asked()[0]
    world.tell(master, located(1), NOW)
    world.agent.location_failed(SERVICE, ReplicaId(b"\x01" * 16), NOW.later(2.0))
    asked = world.asked()
    assert len(asked) > 1 and asked[0] == master
    successor = next(one for one in world.here if one not in asked)
    # Many requests fail at the same time, but the group is queried only once.
    world.agent.location_failed(SERVICE, ReplicaId(b"\x01" * 16), NOW.later(2.1))
    assert world.asked() == []
    world.tell(asked[1], located(1, authoritative=False, master=master), NOW.later(2.2))
    assert world.asked() == []
    world.tell(asked[1], located(1, authoritative=False, master=successor), NOW.later(2.2))
    assert world.asked() == [successor] and world.agent.master_of(SERVICE) == master
    world.tell(successor, located(4), NOW.later(2.3))
    assert world.agent.master_of(SERVICE) == successor
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(4)]


def test_interest_ends_by_itself() -> None:
    world = World([node(1)])
    world.agent.watch(SERVICE, NOW)
    effects = world.effects()
    world.fire(effects, late_s=Config().access.interest_s + 1)
    assert world.asked() == []
    assert not world.agent.is_watching(SERVICE)


def test_a_request_is_asked_again_until_a_master_answers() -> None:
    world = World([node(1)])
    world.tell(7, LocateService(SERVICE), NOW)
    effects = world.effects()
    world.tell(node(1), located(authoritative=False), NOW)
    world.fire(effects)
    again = world.effects()
    assert any(isinstance(e, Send) and isinstance(e.message, Locate) for e in again)
    assert answers(again) == []
    world.tell(node(1), located(1), NOW)
    assert answers(world.effects()) == [ServiceLocated(SERVICE, True)]


def test_without_a_master_a_request_ends_with_what_is_known() -> None:
    world = World([node(1)])
    world.tell(7, LocateService(SERVICE), NOW)
    world.tell(8, ExplainService(SERVICE), NOW)
    found: list[Any] = []
    effects = world.effects()
    for _ in range(40):
        for wake in [e for e in effects if isinstance(e, WakeAt)]:
            world.tell(wake.timer, 0.0, NOW.later(wake.at_s - NOW.boot_s))
        effects = world.effects()
        found += answers(effects)
    assert ServiceLocated(SERVICE, False) in found
    assert [answer.code for answer in found if isinstance(answer, Refusal)] == ["no_master"]
    assert len(found) == 2


def test_an_explanation_is_followed_to_the_master() -> None:
    world = World([node(1), node(2)])
    world.tell(8, ExplainService(SERVICE), NOW)
    world.effects()
    world.tell(node(2), Explanation(SERVICE, 8, node(1), 0, 0, 0, ()), NOW)
    asked = [e.to for e in world.effects() if isinstance(e, Send) and isinstance(e.message, AskWhy)]
    assert asked == [node(1)]
    explanation = Explanation(SERVICE, 8, node(1), 3, 2, 2, ())
    world.tell(node(1), explanation, NOW)
    assert answers(world.effects()) == [explanation]


def test_a_failed_location_is_hinted_to_the_master_and_asked_anew() -> None:
    world = World([node(1), node(2)])
    world.agent.watch(SERVICE, NOW)
    world.tell(node(1), located(2), NOW)
    world.effects()
    world.agent.location_failed(SERVICE, ReplicaId(b"\x02" * 16), NOW.later(1.0))
    messages = [e.message for e in world.effects() if isinstance(e, Send)]
    assert LocationFailed(SERVICE, ReplicaId(b"\x02" * 16)) in messages
    assert any(isinstance(message, Locate) for message in messages)


def test_an_unknown_service_is_told() -> None:
    world = World([node(1)])
    world.existing = None
    with pytest.raises(CollaError) as refused:
        world.tell(7, LocateService(SERVICE), NOW)
    assert refused.value.code == "not_found"


def test_a_full_disk_is_believed_only_when_asked_entrusted_and_still_full() -> None:
    world = World([node(1), node(2), node(3)])
    assert world.existing is not None
    runs_on = RunsOn(nodes=(node(1).hex(), node(2).hex()))
    specification = msgspec.structs.replace(world.existing.specification, runs_on=runs_on)
    world.existing = msgspec.structs.replace(world.existing, specification=specification)
    world.full = [node(2), node(3)]
    world.agent.watch(SERVICE, NOW)
    for number in (1, 2, 3):
        world.tell(node(number), StrandedAnswer(SERVICE, ReplicaId(b"r" * 16)), NOW)
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2)]
    world.full.append(node(1))
    assert [place.node for place in world.agent.locations(SERVICE)] == [node(2)]
    world.full.remove(node(2))
    assert not world.agent.locations(SERVICE)
