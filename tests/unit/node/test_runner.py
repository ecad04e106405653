"""The runner: persist barriers, effect order, and recovery from disk failures, core crashes and sleep."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from patience import eventually

from colla.core.contract.codec import Message, Timer
from colla.core.contract.effects import Effect, Persist, Send, StoreCell, WakeAt
from colla.core.contract.events import Event, Persisted, PersistFailed, Resumed, StopRequested, TimerDue
from colla.core.contract.time import Instant
from colla.model.errors import CollaError, InvariantViolation
from colla.model.ids import NodeId
from colla.node import runner
from colla.node import runner as runner_module
from colla.node.runner import Runner

PEER = NodeId(b"peer")


class Word(Message, frozen=True):
    text: str


class Rings(Timer, frozen=True):
    name: str


def say(text: str, *, unbarriered: bool = False) -> Send:
    return Send(PEER, Word(text), unbarriered=unbarriered)


def store(number: int) -> Persist:
    return Persist(number, (StoreCell(f"cell {number}", b""),))


class Agents:
    """A core that responds to each event with the result of `effects`."""

    def __init__(self, effects: Callable[[Event], list[Effect]], first: list[Effect] | None = None) -> None:
        self.effects = effects
        self.first = first or []
        self.events: list[Event] = []

    def start(self, now: Instant) -> list[Effect]:
        return self.first

    def step(self, event: Event, now: Instant) -> list[Effect]:
        self.events.append(event)
        return self.effects(event)


class World:
    """Records performed effects, and lets the test decide when each persist completes."""

    def __init__(self) -> None:
        self.said: list[str] = []
        self.whys: list[CollaError] = []
        self.asked: dict[int, asyncio.Future[Persisted | PersistFailed]] = {}
        self.runner: Runner
        self._changed = asyncio.Event()

    def perform(self, effect: Effect) -> None:
        self._changed.set()
        assert isinstance(effect, Send) and isinstance(effect.message, Word)
        if effect.message.text == "unspeakable":
            raise ValueError("longer than a frame may be")
        self.said.append(effect.message.text)

    async def persist(self, effect: Persist) -> Persisted | PersistFailed:
        self.asked[effect.id] = asyncio.get_running_loop().create_future()
        self._changed.set()
        return await self.asked[effect.id]

    def ends(self, number: int) -> None:
        self.asked[number].set_result(Persisted(number))

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def settled(self) -> None:
        """Yield to the event loop until all runnable tasks have run."""
        for _ in range(20):
            await asyncio.sleep(0)


async def run(
    world: World, agents: Agents, restart: Callable[[], Agents] | None = None
) -> asyncio.Task[None]:
    def no_restart() -> Agents:
        raise AssertionError("nothing failed")

    world.runner = Runner()
    running = asyncio.create_task(world.runner.run(agents, world, restart or no_restart, world.whys.append))
    await world.settled()
    return running


async def end(world: World, running: asyncio.Task[None]) -> None:
    world.runner.stop()
    await running


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "RESTART_PAUSE_FIRST_S", 0.01)


async def test_what_stands_behind_a_persist_waits_for_the_disk_but_heartbeats_do_not() -> None:
    world = World()
    effects = [say("before"), store(1), say("after"), say("heartbeat", unbarriered=True)]
    running = await run(world, Agents(lambda event: [], effects))
    assert world.said == ["before", "heartbeat"]
    world.ends(1)
    await world.until(lambda: len(world.said) == 3)
    assert world.said == ["before", "heartbeat", "after"]
    await end(world, running)


async def test_effects_keep_their_order_though_the_disk_does_not() -> None:
    world = World()
    effects = [store(1), say("one"), store(2), say("two"), store(3), say("three")]
    running = await run(world, Agents(lambda event: [], effects))
    world.ends(3)
    world.ends(2)
    await world.settled()
    assert world.said == []
    world.ends(1)
    await world.until(lambda: len(world.said) == 3)
    assert world.said == ["one", "two", "three"]
    await end(world, running)


async def test_effects_of_later_steps_wait_as_well_and_the_agents_hear_of_each_persist_once() -> None:
    world = World()
    agents = Agents(
        lambda event: [say("later")] if isinstance(event, StopRequested) else [], [store(1), say("first")]
    )
    running = await run(world, agents)
    world.runner.post(StopRequested())
    await world.settled()
    assert world.said == []
    world.ends(1)
    await world.until(lambda: len(world.said) == 2)
    assert world.said == ["first", "later"]
    await end(world, running)
    assert agents.events == [StopRequested(), Persisted(1)]


async def test_timers_ring_in_order_while_the_disk_is_slow() -> None:
    world = World()
    now_s = runner.boot_s()
    first = [store(1), WakeAt(now_s + 0.02, Rings("second")), WakeAt(now_s + 0.01, Rings("first"))]
    rang = asyncio.Event()

    def effects(event: Event) -> list[Effect]:
        if isinstance(event, TimerDue) and event.timer == Rings("second"):
            rang.set()
        return []

    agents = Agents(effects, [*first])
    running = await run(world, agents)
    await rang.wait()
    assert [event.timer for event in agents.events if isinstance(event, TimerDue)] == [
        Rings("first"),
        Rings("second"),
    ]
    world.ends(1)
    await end(world, running)


async def test_stopping_takes_what_is_queued_and_flushing_lets_the_rest_leave() -> None:
    world = World()
    agents = Agents(lambda event: [store(1), say("goodbye")] if isinstance(event, StopRequested) else [])
    running = await run(world, agents)
    world.runner.post(StopRequested())
    await end(world, running)
    assert agents.events == [StopRequested()] and world.said == []
    flushing = asyncio.create_task(world.runner.flush())
    await world.until(lambda: 1 in world.asked)
    world.ends(1)
    await flushing
    assert world.said == ["goodbye"]


async def test_a_long_sleep_is_told_and_a_short_stall_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    world, slept_s = World(), 0.0
    real = runner.boot_s
    monkeypatch.setattr(runner, "boot_s", lambda: real() + slept_s)
    agents = Agents(lambda event: [])
    running = await run(world, agents)
    slept_s = 3.0
    world.runner.post(StopRequested())
    await world.settled()
    assert agents.events == [StopRequested()]
    slept_s += 60.0
    world.runner.post(StopRequested())
    await world.settled()
    resumed = agents.events[1]
    assert isinstance(resumed, Resumed) and 59.0 < resumed.gap_s < 62.0, (
        "told before what came after the sleep"
    )
    assert agents.events[2] == StopRequested()
    await end(world, running)


async def test_a_fault_of_the_agents_is_logged_and_they_begin_again_from_the_disk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()

    def breaks(event: Event) -> list[Effect]:
        raise InvariantViolation("two masters on one node", "the story of how it came about")

    sound = Agents(lambda event: [say("here again")])
    running = await run(world, Agents(breaks, [store(1), say("rests on what is lost")]), lambda: sound)
    world.runner.post(StopRequested())
    world.runner.post(StopRequested())
    await world.settled()
    assert world.runner.resting
    assert "two masters on one node" in caplog.text and "the story of how it came about" in caplog.text
    assert [why.code for why in world.whys] == ["internal"] and world.runner.trouble is world.whys[0]
    world.ends(1)
    await until_started(world)
    world.runner.post(StopRequested())
    await world.until(lambda: world.said == ["here again"])
    assert sound.events == [StopRequested()]
    assert world.runner.restarts == 1
    await end(world, running)


async def until_told(world: World, code: str) -> None:
    await eventually(lambda: world.runner.trouble is not None and world.runner.trouble.code == code)


async def until_started(world: World) -> None:
    await eventually(lambda: not world.runner.resting)


async def test_agents_that_cannot_be_made_again_yet_are_made_later() -> None:
    world = World()

    def breaks(event: Event) -> list[Effect]:
        raise ZeroDivisionError

    attempts = 0

    def restart() -> Agents:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            raise CollaError("disk_full", "The disk is full.", "Free some space.")
        if attempts == 2:
            raise RuntimeError("whatever else")
        return Agents(lambda event: [say("at last")])

    running = await run(world, Agents(breaks), restart)
    world.runner.post(StopRequested())
    await world.settled()
    assert world.runner.trouble is not None and world.runner.trouble.code == "internal"
    await until_told(world, "disk_full")
    await until_started(world)
    world.runner.post(StopRequested())
    await world.until(lambda: world.said == ["at last"])
    assert attempts == 3
    await end(world, running)


async def test_agents_that_fault_when_they_begin_again_are_tried_once_more() -> None:
    world = World()

    class FaultsAtStart(Agents):
        def start(self, now: Instant) -> list[Effect]:
            raise KeyError("start")

    def breaks(event: Event) -> list[Effect]:
        raise ZeroDivisionError

    made = iter([FaultsAtStart(lambda event: []), Agents(lambda event: [], [say("begun")])])
    running = await run(world, Agents(breaks), lambda: next(made))
    world.runner.post(StopRequested())
    await world.until(lambda: world.said == ["begun"])
    assert world.runner.restarts == 2
    await end(world, running)


async def test_agents_that_cannot_even_begin_end_the_node() -> None:
    world = World()

    class FaultsAtStart(Agents):
        def start(self, now: Instant) -> list[Effect]:
            raise KeyError("start")

    running = await run(world, FaultsAtStart(lambda event: []))
    with pytest.raises(KeyError):
        await running


async def test_an_effect_that_cannot_be_carried_out_holds_up_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    effects = [say("unspeakable"), say("one"), store(1), say("unspeakable"), say("two")]
    running = await run(world, Agents(lambda event: [], effects))
    world.ends(1)
    await world.until(lambda: world.said == ["one", "two"])
    assert caplog.text.count("was not carried out") == 2
    await end(world, running)


async def test_a_store_that_raises_counts_as_a_disk_that_failed() -> None:
    world = World()
    agents = Agents(lambda event: [], [store(1), say("never")])
    running = await run(world, agents, lambda: Agents(lambda event: []))
    world.asked[1].set_exception(RuntimeError("no thread can be started"))
    await world.settled()
    assert [why.code for why in world.whys] == ["disk_failed"] and "no thread" in world.whys[0].message
    await until_started(world)
    assert world.said == []
    await end(world, running)


class Restarted:
    """A core that persists `first` at startup, then sends and persists on each `StopRequested`."""

    def __init__(self, first: int) -> None:
        self.first = first
        self.events: list[Event] = []

    def start(self, now: Instant) -> list[Effect]:
        return [Persist(self.first, (StoreCell("started", b""),))]

    def step(self, event: Event, now: Instant) -> list[Effect]:
        self.events.append(event)
        if not isinstance(event, StopRequested):
            return []
        return [
            Send(NodeId(b"other"), Word(f"from {self.first}")),
            Persist(2, (StoreCell("stale", b""),)),
        ]


class Disk:
    """Fails the persists that `refuses` selects, and posts an event before the core learns of the failure."""

    def __init__(self, refuses: Callable[[int], bool]) -> None:
        self.refuses = refuses
        self.asked: list[int] = []
        self.sent: list[str] = []
        self.runner = Runner()
        self.again = asyncio.Event()

    def perform(self, effect: Effect) -> None:
        assert isinstance(effect, Send) and isinstance(effect.message, Word)
        self.sent.append(effect.message.text)

    async def persist(self, effect: Persist) -> Persisted | PersistFailed:
        self.asked.append(effect.id)
        if self.refuses(effect.id):
            self.runner.post(StopRequested())
            return PersistFailed(effect.id, "the disk is full")
        self.again.set()
        return Persisted(effect.id)


async def test_what_was_asked_before_the_restart_never_reaches_the_disk() -> None:
    disk = Disk(lambda number: number == 1)
    running = asyncio.create_task(disk.runner.run(Restarted(1), disk, lambda: Restarted(3)))
    await disk.again.wait()
    disk.runner.stop()
    await running
    await disk.runner.flush()
    assert disk.asked == [1, 3]


async def test_nothing_leaves_that_rests_on_what_is_not_on_the_disk() -> None:
    """The event arrived before the failure was reported, and the old core must not respond to it."""
    disk = Disk(lambda number: number == 1)
    running = asyncio.create_task(disk.runner.run(Restarted(1), disk, lambda: Restarted(3)))
    await disk.again.wait()
    disk.runner.stop()
    await running
    assert "from 1" not in disk.sent


async def test_a_disk_that_stays_full_is_asked_ever_more_seldom() -> None:
    disk = Disk(lambda number: number < 6)
    numbers = iter(range(2, 7))
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    running = asyncio.create_task(disk.runner.run(Restarted(1), disk, lambda: Restarted(next(numbers))))
    await disk.again.wait()
    assert loop.time() - began_s >= 0.01 + 0.02 + 0.04 + 0.08 + 0.16
    disk.runner.stop()
    await running
    assert disk.asked == [1, 2, 3, 4, 5, 6]


async def test_what_happens_in_the_pause_waits_for_the_new_agents() -> None:
    disk = Disk(lambda number: number == 1)
    made: list[Restarted] = []

    def restart() -> Restarted:
        made.append(Restarted(3))
        return made[-1]

    def failed(why: CollaError) -> None:
        assert not made, "the old agents' views stand until the pause is over"
        disk.runner.post(StopRequested())

    running = asyncio.create_task(disk.runner.run(Restarted(1), disk, restart, failed))
    await disk.again.wait()
    disk.runner.stop()
    await running
    await disk.runner.flush()
    assert made[0].events[0] == StopRequested()
    assert disk.sent == ["from 3"]


async def test_stopping_in_the_pause_ends_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "RESTART_PAUSE_FIRST_S", 3600.0)
    disk = Disk(lambda number: number == 1)
    failed = asyncio.Event()
    running = asyncio.create_task(
        disk.runner.run(Restarted(1), disk, lambda: Restarted(3), lambda why: failed.set())
    )
    await failed.wait()
    disk.runner.post(StopRequested())
    disk.runner.stop()
    await running
    await disk.runner.flush()
    assert disk.asked == [1]
