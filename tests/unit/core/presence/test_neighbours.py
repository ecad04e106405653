"""The monitoring rings of the failure detector, and introductions between nodes that cannot connect."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

import pytest

from colla.core.contract.bounds import PresenceConfig
from colla.core.contract.effects import Dial, Send
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.presence.neighbours import HOPS, Introductions, Knock, Places, Rings
from colla.model.ids import NodeId


def nodes(count: int) -> list[NodeId]:
    rng = Random(count)
    return sorted(NodeId(rng.randbytes(32)) for _ in range(count))


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 6, 30, 200])
def test_everybody_has_as_many_different_watchers_as_there_can_be(count: int) -> None:
    present = nodes(count)
    rings = Rings(present, present, 4, Places(4))
    for node in present:
        watchers = rings.watchers_of(node)
        assert len(watchers) == len(set(watchers)) == min(4, count - 1)
        assert node not in watchers
        for watcher in watchers:
            assert node in rings.watched_by(watcher)


def test_the_load_is_even() -> None:
    present = nodes(100)
    rings = Rings(present, present, 4, Places(4))
    assert max(len(rings.watched_by(node)) for node in present) <= 8


def test_one_that_comes_or_goes_changes_few_pairs() -> None:
    present = nodes(60)
    before = Rings(present, present, 4, Places(4))
    after = Rings(present[1:], present[1:], 4, Places(4))
    changed = [node for node in present[1:] if before.watchers_of(node) != after.watchers_of(node)]
    assert len(changed) <= 12


def test_who_carries_no_group_agent_does_not_watch_unless_nobody_does() -> None:
    present = nodes(20)
    few = present[:3]
    rings = Rings(present, few, 4, Places(4))
    for node in present:
        assert set(rings.watchers_of(node)) == set(few) - {node}
    nobody = Rings(present, [], 4, Places(4))
    assert all(len(nobody.watchers_of(node)) == 4 for node in present)
    single = Rings(present, few[:1], 4, Places(4))
    assert len(single.watchers_of(few[0])) == 4
    assert single.watchers_of(present[5]) == (few[0],)


@pytest.mark.parametrize("share", [1.0, 0.5, 0.05, 0.0])
def test_rings_made_of_those_before_are_the_rings_made_anew(share: float) -> None:
    rng, places, everybody = Random(7), Places(4), nodes(90)
    rings = None
    for _ in range(40):
        present = sorted(rng.sample(everybody, rng.randint(80, 90)))
        watching = [node for node in present if rng.random() < share or share == 1.0]
        rings = Rings(present, watching, 4, places, rings)
        anew = Rings(present, watching, 4, places)
        for node in everybody:
            assert rings.watchers_of(node) == anew.watchers_of(node)
            assert rings.watched_by(node) == anew.watched_by(node)


@pytest.mark.parametrize("watching_count", [0, 1, 2, 5, 6, 7, 30])
def test_whoever_is_watched_by_a_node_has_it_among_its_watchers(watching_count: int) -> None:
    present = nodes(30)
    watching = sorted(Random(3).sample(present, watching_count))
    rings = Rings(present, watching, 4, Places(4))
    for watcher in present:
        subjects = tuple(node for node in present if watcher in rings.watchers_of(node))
        assert rings.watched_by(watcher) == subjects


CONFIG = PresenceConfig()
GUEST, FRIEND, OTHER, WATCHER, HIDDEN = (NodeId(bytes([number]) * 32) for number in range(1, 6))
MEMBERS = (GUEST, FRIEND, OTHER, WATCHER, HIDDEN)
STRANGER = NodeId(bytes([9]) * 32)


class Around:
    """Fake membership, presence and admission views, in which `WATCHER` monitors `HIDDEN`."""

    def __init__(self, own: NodeId, linked: tuple[NodeId, ...]) -> None:
        self.own = own
        self.linked = linked

    def node(self, node: NodeId) -> object:
        return SimpleNamespace() if node in MEMBERS else None

    def addresses(self, node: NodeId) -> tuple[str, ...]:
        return (f"10.0.0.{node[0]}:7000",)

    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]:
        return (WATCHER,) if node == HIDDEN else ()

    def accepted(self, peer: NodeId) -> bool:
        return peer == self.own or peer in self.linked

    def peers(self) -> tuple[NodeId, ...]:
        return tuple(sorted(self.linked))


class Side:
    """The introduction logic of one node, with helpers that read its effects."""

    def __init__(self, own: NodeId, *linked: NodeId) -> None:
        around = Around(own, linked)
        self.outbox = Outbox(1)
        self.introductions = Introductions(own, CONFIG, self.outbox, around, around, around)

    def slow(self, node: NodeId, at_s: float = 0.0) -> list[NodeId]:
        self.introductions.dial_slow(node, Instant(at_s, at_s))
        return self.asked()

    def hear(self, peer: NodeId, knock: Knock, at_s: float = 0.0) -> list[object]:
        self.introductions.knocked(peer, knock, Instant(at_s, at_s))
        return list(self.outbox.drain())

    def asked(self) -> list[NodeId]:
        return [effect.to for effect in self.outbox.drain() if isinstance(effect, Send)]


def test_whoever_watches_the_other_is_asked_first_and_few_are_asked() -> None:
    assert Side(GUEST, FRIEND, OTHER, WATCHER).slow(HIDDEN) == [WATCHER, FRIEND]


def test_the_same_is_asked_again_only_after_a_while() -> None:
    guest = Side(GUEST, FRIEND)
    assert guest.slow(HIDDEN) == [FRIEND]
    assert guest.slow(HIDDEN, 1.0) == []
    assert guest.slow(OTHER, 1.0) == [FRIEND]
    assert guest.slow(HIDDEN, CONFIG.introduction_interval_s + 0.1) == [FRIEND]


def test_a_stranger_is_not_introduced() -> None:
    assert Side(GUEST, FRIEND).slow(STRANGER) == []
    assert Side(FRIEND, STRANGER, HIDDEN).hear(STRANGER, Knock(HIDDEN, STRANGER, HOPS)) == []


def test_who_is_linked_with_the_other_passes_it_on() -> None:
    (send,) = Side(FRIEND, GUEST, HIDDEN).hear(GUEST, Knock(HIDDEN, GUEST, HOPS))
    assert isinstance(send, Send)
    assert (send.to, send.message) == (HIDDEN, Knock(HIDDEN, GUEST, 0))


def test_who_is_not_linked_asks_its_watchers_once_more_and_no_further() -> None:
    (send,) = Side(FRIEND, GUEST, WATCHER, OTHER).hear(GUEST, Knock(HIDDEN, GUEST, HOPS))
    assert isinstance(send, Send)
    assert (send.to, send.message) == (WATCHER, Knock(HIDDEN, GUEST, 0))
    assert Side(WATCHER, FRIEND).hear(FRIEND, Knock(HIDDEN, GUEST, 0)) == []


def test_the_other_dials_back_where_the_guest_may_be_found() -> None:
    hidden = Side(HIDDEN, FRIEND)
    (dial,) = hidden.hear(FRIEND, Knock(HIDDEN, GUEST, 0))
    assert isinstance(dial, Dial)
    assert (dial.node, dial.addresses) == (GUEST, (f"10.0.0.{GUEST[0]}:7000",))
    assert hidden.hear(FRIEND, Knock(HIDDEN, GUEST, 0), 1.0) == []
    assert Side(HIDDEN, FRIEND, GUEST).hear(FRIEND, Knock(HIDDEN, GUEST, 0)) == []


def test_nobody_knocks_in_anothers_name() -> None:
    assert Side(HIDDEN, FRIEND).hear(FRIEND, Knock(HIDDEN, GUEST, HOPS)) == []
    assert Side(FRIEND, GUEST, HIDDEN).hear(OTHER, Knock(HIDDEN, GUEST, HOPS)) == []


def test_what_is_remembered_is_bounded() -> None:
    friend = Side(FRIEND, HIDDEN)
    friend.introductions._lately = {
        (NodeId(bytes([number % 256, number // 256]) * 16), GUEST): 0.0
        for number in range(CONFIG.introductions_remembered_max)
    }
    assert friend.hear(GUEST, Knock(HIDDEN, GUEST, HOPS)) == []
    assert friend.hear(GUEST, Knock(HIDDEN, GUEST, HOPS), CONFIG.introduction_interval_s + 0.1) != []
