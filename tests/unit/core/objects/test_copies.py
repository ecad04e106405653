"""Object copies: placement, storage on request, repair and garbage collection."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from colla.core.contract.bounds import CopiesConfig
from colla.core.contract.effects import FetchObject, ForgetObject, Send
from colla.core.contract.events import FetchFailed, ObjectFetched, Outcome
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.objects.copies import (
    CopiesPlaced,
    CopyAnswer,
    CopyKeeping,
    CopyPlacing,
    CopyProgress,
    CopyRepair,
    Counted,
    Holdings,
    KeepCopy,
    PlacingDue,
    Upkeep,
)
from colla.model.ids import NodeId, ObjectId, short

OBJECT = ObjectId(b"o" * 32)
NOW = Instant(100.0, 1_000_000.0)
CONFIG = CopiesConfig()
LATE = NOW.later(CONFIG.put_timeout_s)


def node(number: int) -> NodeId:
    return NodeId(bytes([number]) * 32)


def asked(outbox: Outbox) -> list[NodeId]:
    """Drain the outbox and return the nodes that were asked to store a copy."""
    return [
        effect.to
        for effect in outbox.drain()
        if isinstance(effect, Send) and isinstance(effect.message, KeepCopy)
    ]


def fetches(outbox: Outbox) -> list[FetchObject]:
    """Drain the outbox and return its fetch effects."""
    return [effect for effect in outbox.drain() if isinstance(effect, FetchObject)]


def end(outbox: Outbox, outcome: Outcome) -> None:
    """Pass `outcome` to the callback that is waiting for it."""
    asker = outbox.asker(outcome)
    assert asker is not None
    asker(outcome, NOW)


class Placing:
    """One placement in progress, with its offline nodes and its results."""

    def __init__(
        self, outbox: Outbox, candidates: list[NodeId], wanted: int = 3, kept: tuple[NodeId, ...] = (node(0),)
    ) -> None:
        self.gone: list[NodeId] = []
        self.placed: list[CopiesPlaced] = []
        self.all = CopyPlacing(CONFIG, outbox, lambda other: other not in self.gone)
        self.all.begin(OBJECT, 10, wanted, candidates, list(kept), (node(0),), self.placed.append, NOW)
        # IDs are sequential, and the placement took the first one.
        self.nonce = Outbox(1).new_id()

    def answer(self, other: NodeId, kept: bool, reason: str = "", of: ObjectId = OBJECT) -> None:
        self.all.answered(other, CopyAnswer(of, self.nonce, kept, reason), NOW)

    def lose(self, other: NodeId) -> None:
        self.gone.append(other)
        self.all.presence_changed((), NOW)

    def due(self, number: int, now: Instant) -> None:
        self.all.due(PlacingDue(self.nonce, number), 0.0, now)


def test_a_placing_asks_as_many_as_are_missing_and_concludes_when_they_kept() -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1), node(2), node(3)])
    assert asked(outbox) == [node(1), node(2)]
    placing.answer(node(1), True)
    assert placing.placed == []
    placing.answer(node(2), True)
    assert placing.placed == [CopiesPlaced(OBJECT, (node(0), node(1), node(2)), 3, ())]


def test_who_refuses_or_is_silent_or_gone_is_replaced_by_the_next() -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1), node(2), node(3), node(4), node(5)])
    asked(outbox)
    placing.answer(node(1), False, "full")
    assert asked(outbox) == [node(3)]
    placing.lose(node(2))
    assert asked(outbox) == [node(4)]
    placing.due(3, LATE)
    assert asked(outbox) == [node(5)]
    assert placing.placed == []
    placing.answer(node(5), True)
    (placed,) = placing.placed
    assert placed.holders == (node(0), node(5))
    silent = "no answer in time"
    assert placed.reasons == tuple(
        f"{short(node(number))}: {why}" for number, why in ((1, "full"), (3, silent), (4, silent))
    ), "nobody can speak in another's name"


def test_who_is_silent_is_asked_again_before_it_is_given_up() -> None:
    """The candidate may have restarted and forgotten the request."""
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1), node(2), node(3)])
    assert asked(outbox) == [node(1), node(2)]
    soon = NOW.later(CONFIG.ask_again_s)
    placing.all.progressed(node(1), CopyProgress(OBJECT, placing.nonce, 5), soon)
    placing.due(1, soon)
    assert asked(outbox) == [node(2)], "who is about it need not be asked"
    placing.due(2, soon.later(CONFIG.ask_again_s))
    assert asked(outbox) == [node(1), node(2)]
    placing.due(3, LATE)
    assert asked(outbox) == [node(1), node(3)], "the silent one is given up"


def test_who_was_gone_and_is_back_is_asked_when_nobody_else_is_left() -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1), node(2)])
    asked(outbox)
    placing.lose(node(1))
    assert asked(outbox) == [] and placing.placed == []
    placing.gone.clear()
    placing.all.presence_changed((), NOW)
    assert asked(outbox) == [node(1)]


def test_a_timer_of_an_earlier_round_is_stale() -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1), node(2), node(3)])
    placing.answer(node(1), False, "full")
    asked(outbox)
    placing.due(1, NOW)
    assert asked(outbox) == []


def test_answers_of_others_count_for_nothing() -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(1)], wanted=2)
    placing.answer(node(9), True)
    placing.answer(node(1), True, of=ObjectId(b"x" * 32))
    assert placing.placed == []
    placing.answer(node(1), True)
    placing.answer(node(1), True)
    assert len(placing.placed) == 1


@given(st.lists(st.sampled_from(["kept", "refused", "silent"]), min_size=6, max_size=6), st.integers(1, 5))
def test_a_placing_concludes_once_with_as_many_copies_as_there_can_be(fates: list[str], wanted: int) -> None:
    outbox = Outbox(1)
    placing = Placing(outbox, [node(number) for number in range(1, 7)], wanted, kept=())
    rounds = 0
    waiting = asked(outbox)
    while waiting or not placing.placed:
        rounds += 1
        for peer in waiting:
            fate = fates[peer[0] - 1]
            if fate != "silent":
                placing.answer(peer, fate == "kept", fate)
        waiting = asked(outbox)
        for number in range(1, 20):
            if waiting or placing.placed:
                break
            placing.due(number, NOW.later(rounds * CONFIG.put_timeout_s))
            waiting = asked(outbox)
        assert rounds < 50
    (placed,) = placing.placed
    assert len(placed.holders) == min(wanted, fates.count("kept"))


def test_a_copy_is_fetched_once_for_all_who_asked_and_all_are_answered() -> None:
    outbox, holdings = Outbox(1), Holdings([])
    keeping = CopyKeeping(CONFIG, outbox, holdings, lambda: 1000)
    keeping.asked(node(1), KeepCopy(OBJECT, 10, (node(1),), 7), NOW)
    keeping.asked(node(2), KeepCopy(OBJECT, 10, (node(1),), 8), NOW)
    (fetch,) = fetches(outbox)
    end(outbox, ObjectFetched(fetch.id, OBJECT, 10))
    answers = [(effect.to, effect.message) for effect in outbox.drain() if isinstance(effect, Send)]
    assert answers == [(node(1), CopyAnswer(OBJECT, 7, True)), (node(2), CopyAnswer(OBJECT, 8, True))]


def test_a_failed_fetch_refuses_and_may_be_asked_again() -> None:
    outbox = Outbox(1)
    keeping = CopyKeeping(CONFIG, outbox, Holdings([]), lambda: 1000)
    keeping.asked(node(1), KeepCopy(OBJECT, 10, (node(1),), 7), NOW)
    (fetch,) = fetches(outbox)
    end(outbox, FetchFailed(fetch.id, OBJECT, "nobody has it"))
    (answer,) = outbox.drain()
    assert isinstance(answer, Send)
    assert answer.message == CopyAnswer(OBJECT, 7, False, "nobody has it")
    keeping.asked(node(1), KeepCopy(OBJECT, 10, (node(1),), 9), NOW)
    assert len(fetches(outbox)) == 1


def test_what_is_promised_counts_against_the_owners_disk() -> None:
    outbox = Outbox(1)
    keeping = CopyKeeping(CONFIG, outbox, Holdings([]), lambda: 25)
    for number in range(3):
        keeping.asked(node(1), KeepCopy(ObjectId(bytes([number]) * 32), 10, (node(1),), number), NOW)
    refused = [
        effect.message
        for effect in outbox.drain()
        if isinstance(effect, Send) and isinstance(effect.message, CopyAnswer) and not effect.message.kept
    ]
    assert [answer.nonce for answer in refused] == [2]


def test_own_objects_take_nothing_of_what_the_owner_gives_until_the_group_counts_on_them() -> None:
    outbox, holdings = Outbox(1), Holdings([])
    keeping = CopyKeeping(CONFIG, outbox, holdings, lambda: 25)
    holdings.add(OBJECT, 20, own=True)
    large = ObjectId(b"l" * 32)
    holdings.add(large, 30, own=True)
    assert holdings.bytes_given() == 0
    keeping.asked(node(1), KeepCopy(OBJECT, 20, (node(1),), 1), NOW)
    keeping.asked(node(1), KeepCopy(large, 30, (node(1),), 2), NOW)
    keeping.asked(node(1), KeepCopy(ObjectId(b"s" * 32), 10, (node(1),), 3), NOW)
    answers = [e.message for e in outbox.drain() if isinstance(e, Send) and isinstance(e.message, CopyAnswer)]
    assert [(answer.nonce, answer.kept) for answer in answers] == [(1, True), (2, False), (3, False)]
    assert holdings.bytes_given() == 20
    holdings.add(large, 30)
    assert holdings.bytes_given() == 50
    holdings.remove(OBJECT)
    holdings.remove(large)
    assert holdings.bytes_given() == 0


def test_what_is_unreferenced_is_forgotten_only_after_an_unbroken_while() -> None:
    outbox, holdings = Outbox(1), Holdings([(OBJECT, 10)])
    upkeep = Upkeep(CONFIG, outbox, holdings)
    upkeep.look([], NOW)
    upkeep.look([OBJECT], NOW.later(CONFIG.unreferenced_kept_s - 1))
    upkeep.look([], NOW.later(CONFIG.unreferenced_kept_s))
    upkeep.look([], NOW.later(2 * CONFIG.unreferenced_kept_s - 1))
    assert outbox.drain() == []
    upkeep.look([], NOW.later(2 * CONFIG.unreferenced_kept_s))
    (forget,) = outbox.drain()
    assert isinstance(forget, ForgetObject)
    assert forget.object == OBJECT


REPAIR = CopiesConfig(remake_bytes_s=10.0, remake_burst_bytes=100.0, objects_counted_max=2)
START = Instant(10_000.0, 1_000_000.0)
LATER = START.later(REPAIR.remake_after_s)
SIZE = 60


A, B, C, D, E = (node(number) for number in range(1, 6))
ALL = (A, B, C, D, E)


class World:
    """The copy repair of one node, with helpers that read its effects."""

    def __init__(self, me: NodeId = A, holds: bool = True) -> None:
        self.outbox = Outbox(1)
        self.gone: tuple[NodeId, ...] = ()
        self.placing = CopyPlacing(REPAIR, self.outbox, lambda other: other not in self.gone)
        self.holdings = Holdings([(OBJECT, SIZE)] if holds else [], () if holds else (OBJECT,))
        self.excess_bytes = 0
        self.repair = CopyRepair(
            me, REPAIR, self.outbox, self.holdings, self.placing, lambda: self.excess_bytes
        )

    def judge(self, holders: tuple[NodeId, ...], now: Instant = START, **more: object) -> list[ObjectId]:
        ranked = more.pop("ranked", ALL)
        wanted = more.pop("object", OBJECT)
        return self.repair.judge([Counted(wanted, SIZE, ranked, holders, bool(more.get("in_use")))], now)  # type: ignore[arg-type]

    def asked(self) -> list[NodeId]:
        effects = self.outbox.drain()
        return [e.to for e in effects if isinstance(e, Send) and isinstance(e.message, KeepCopy)]

    def forgotten(self) -> list[ObjectId]:
        return [e.object for e in self.outbox.drain() if isinstance(e, ForgetObject)]


def test_below_two_copies_they_are_remade_at_once() -> None:
    world = World()
    world.judge((A,))
    assert world.asked() == [B, C]


def test_one_missing_of_three_waits_for_an_hour_without_a_break() -> None:
    world = World()
    world.judge((A, B))
    world.judge((A, B, C), LATER.later(-10))
    world.judge((A, B), LATER)
    assert world.asked() == []
    world.judge((A, B), LATER.later(REPAIR.remake_after_s))
    assert world.asked() == [C]


def test_only_the_first_holder_remakes() -> None:
    world = World(me=B)
    world.judge((A,))
    world.judge((A, B))
    assert world.asked() == []
    world.judge((B,))
    assert world.asked() == [A, C]


def test_a_remake_under_way_is_not_begun_again_until_it_is_over() -> None:
    world = World()
    world.judge((A,))
    assert world.asked() == [B, C]
    world.judge((A,))
    assert world.asked() == []
    world.gone = (B, C)
    world.placing.presence_changed((), START)
    assert world.asked() == [D, E], "the next ones are asked"
    world.judge((A,))
    assert world.asked() == []
    world.gone = (B, C, D, E)
    world.placing.presence_changed((), START)
    world.judge((A,))
    assert world.asked() == [B, C]


def test_what_is_not_urgent_is_bound_by_a_rate_and_what_is_urgent_is_not() -> None:
    world = World()
    objects = [ObjectId(bytes([number]) * 32) for number in range(4)]
    for one in objects:
        world.holdings.add(one, SIZE)
        world.judge((A, B), object=one)
    asked = []
    for one in objects:
        world.judge((A, B), LATER, object=one)
        asked.append(world.asked())
    assert asked == [[C], [C], [], []], "a burst, and a debt"
    world.judge((A,), LATER, object=objects[2])
    assert world.asked() == [B, C]
    world.judge((A, B), LATER.later(1), object=objects[3])
    assert world.asked() == []
    world.judge((A, B), LATER.later(10), object=objects[3])
    assert world.asked() == [C]


def test_a_copy_that_no_repository_holds_is_offered_by_whoever_has_it() -> None:
    world = World(me=node(9))
    world.judge(())
    assert world.asked() == [A, B, C]


def test_a_copy_too_many_goes_after_an_hour_in_which_the_others_held_it() -> None:
    world = World(me=D)
    world.judge((A, B, C, D))
    world.judge((A, C, D), START.later(10))
    world.judge((A, B, C, D), START.later(20))
    world.judge((A, B, C, D), START.later(REPAIR.surplus_kept_s + 10))
    assert world.forgotten() == []
    world.judge((A, B, C, D), START.later(REPAIR.surplus_kept_s + 20))
    assert world.forgotten() == [OBJECT]


def test_what_a_service_runs_from_and_what_should_be_here_stays() -> None:
    for me, in_use in ((D, True), (C, False)):
        world = World(me=me)
        world.judge((A, B, C, D), in_use=in_use)
        world.judge((A, B, C, D), START.later(2 * REPAIR.surplus_kept_s), in_use=in_use)
        assert world.forgotten() == []


def test_in_a_small_group_no_copy_is_too_many() -> None:
    world = World(me=node(9))
    world.judge((A, B), ranked=(A, B))
    world.judge((A, B), START.later(2 * REPAIR.surplus_kept_s), ranked=(A, B))
    assert world.forgotten() == []


def test_when_the_owner_gives_less_copies_go_as_soon_as_others_have_them() -> None:
    for me, goes in ((C, True), (B, False), (A, False)):
        world = World(me=me)
        world.excess_bytes = 1
        world.judge((A, B, C))
        assert world.forgotten() == ([OBJECT] if goes else []), "two who are ranked before are enough"
    world = World(me=A)
    world.excess_bytes = 1
    world.judge((A, B, C))
    assert world.asked() == [D], "else one more is made first"
    world.judge((A, B, C, D))
    assert world.forgotten() == [OBJECT]


def test_only_as_much_goes_as_is_too_much_and_nothing_that_runs() -> None:
    world = World(me=D)
    other = ObjectId(b"p" * 32)
    world.holdings.add(other, SIZE)
    world.excess_bytes = SIZE
    both = [Counted(one, SIZE, ALL, (A, B, C, D), False) for one in (OBJECT, other)]
    world.repair.judge(both, START)
    assert world.forgotten() == [OBJECT]
    world.judge((A, B, C, D), in_use=True)
    assert world.forgotten() == []


def test_all_owners_who_give_less_at_once_lose_nothing() -> None:
    gone = []
    for me in (A, B, C):
        world = World(me=me)
        world.excess_bytes = 1
        world.judge((A, B, C), ranked=(A, B, C))
        gone += [me] if world.forgotten() else []
    assert gone == [C]


def test_a_part_is_healed_where_a_copy_should_be() -> None:
    assert World(holds=False).judge((B,)) == [OBJECT]
    assert World(me=node(9), holds=False).judge((B,)) == []
    assert World(me=E, holds=False).judge((B, C)) == [OBJECT]
    assert World(me=E, holds=False).judge((B, C, D)) == []
    assert World(me=E, holds=False).judge((B, C, D), in_use=True) == [OBJECT]


def test_all_objects_are_counted_in_their_turn() -> None:
    world = World()
    objects = [ObjectId(bytes([number]) * 32) for number in range(5)]
    for one in objects:
        world.holdings.add(one, 1)
    seen: dict[ObjectId, None] = {}
    for _ in range(3):
        window = world.repair.window(objects)
        assert len(window) == REPAIR.objects_counted_max
        seen.update(dict.fromkeys(window))
    assert sorted(seen) == objects


# Placement


def test_who_says_that_it_is_about_it_gets_more_time() -> None:
    world = World()
    placed: list[CopiesPlaced] = []
    world.placing.begin(OBJECT, SIZE, 2, [B, C, D], [], (A,), placed.append, START)
    nonce = Outbox(1).new_id()
    almost, over = START.later(REPAIR.put_timeout_s - 1), START.later(REPAIR.put_timeout_s)
    world.placing.progressed(B, CopyProgress(OBJECT, nonce, 40), almost)
    world.asked()
    world.placing.due(PlacingDue(nonce, 1), 0.0, over)
    assert world.asked() == [D], "C was silent and is replaced, B is not"
    progress = world.placing.progress(OBJECT)
    assert progress is not None and not placed
    assert (progress.kept, progress.wanted, progress.done_bytes) == (0, 2, (40, 0))


def test_a_copy_on_a_node_that_died_before_the_end_does_not_count() -> None:
    world = World()
    placed: list[CopiesPlaced] = []
    world.placing.begin(OBJECT, SIZE, 3, [B, C, D, E], [A], (A,), placed.append, START)
    nonce = Outbox(1).new_id()
    world.placing.answered(B, CopyAnswer(OBJECT, nonce, True), START)
    world.asked()
    world.gone = (B, C)
    world.placing.presence_changed((), START)
    assert world.asked() == [D, E]
    world.placing.answered(D, CopyAnswer(OBJECT, nonce, True), START)
    assert placed == []
    world.placing.answered(E, CopyAnswer(OBJECT, nonce, True), START)
    assert [one.holders for one in placed] == [(A, D, E)]
