"""One run of a simulated node process: its core, event queue, timers and persistence barrier.

This is the virtual-time counterpart of `node/runner.py` and keeps the same invariants:
- Effects are performed in the order they were emitted. Those after a `Persist` wait until it is durable,
  except timers and effects marked to bypass the barrier.
- A `PersistFailed` drops all effects that wait behind it. The core then restarts from the disk, with a
  backoff that grows while writes keep failing.
- Timers use the boot clock. A process that was paused for longer than `RESUMED_AFTER_S` first receives
  `Resumed`.

Like a real process, it can be paused (a busy loop, SIGSTOP, suspend) and can crash between any two effects:
`crash_hook` is called before each one. A dead process does nothing more.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Protocol

from colla.core.contract.codec import Timer
from colla.core.contract.effects import Effect, Persist, WakeAt
from colla.core.contract.events import Event, Persisted, PersistFailed, Resumed, TimerDue
from colla.core.contract.outbox import Barrier, WriteOutcome
from colla.core.node import Core
from colla.sim.world import Clock, World

RESUMED_AFTER_S = 6.0
"""The real runner's threshold for detecting a pause, plus one iteration of its loop, in seconds."""
RESTART_PAUSE_FIRST_S = 1.0
RESTART_PAUSE_MAX_S = 30.0
RESTART_CALM_S = 60.0
"""The restart backoff doubles after each disk failure, and is reset after this many seconds without one, as
in the real runner.
"""
TURN_S = 0.002
"""Timers fire up to this many seconds late, as in a busy event loop."""


class Surroundings(Protocol):
    """The interface through which a simulated node process uses its host."""

    def make_core(self) -> Core:
        """Build a new core from the disk's contents."""
        ...

    def perform(self, effect: Effect) -> None:
        """Perform any effect other than a timer or a `Persist`.

        Results come back through `SimProcess.post`.
        """
        ...

    def persist(self, effect: Persist, done: Callable[[WriteOutcome], None]) -> None:
        """Write the effect to disk and call `done` with the outcome. Outcomes arrive in call order."""
        ...

    def will_step(self, event: Event) -> None:
        """Observe an event just before the core handles it."""
        ...

    def stepped(self, event: Event, effects: list[Effect]) -> None:
        """Observe the effects that the core emitted for an event, before they are performed."""
        ...

    def restarted(self, why: str) -> None:
        """Handle the replacement of the core after a disk failure or recovery. The new core starts later."""
        ...


class Process:
    """A simulated node process, which feeds events and timers to a core and performs its effects."""

    def __init__(self, world: World, clock: Clock, rng: Random, surroundings: Surroundings) -> None:
        self.alive = True
        self.steps = 0
        self.performed = 0
        self.trap: Callable[[Effect], bool] | None = None
        """Called before each effect except timers.

        To crash the process there, the hook kills it and returns True.
        """
        self._world = world
        self._clock = clock
        self._rng = rng
        self._surroundings = surroundings
        self.core = surroundings.make_core()
        self._inbox: deque[Event] = deque()
        self._overdue: list[tuple[float, int, Timer]] = []
        self._barrier = Barrier()
        self._generation = 0
        self._turning = False
        self._resting = False
        self._pause_s = 0.0
        self._failed_s = float("-inf")
        self._still_since_s: float | None = None
        self._still = 0
        self._put_off: deque[Callable[[], None]] = deque()

    def start(self) -> None:
        """Start the core and perform its initial effects."""
        self._begin(self._generation)

    def _begin(self, generation: int) -> None:
        """Start the core of this generation, for the first time or after a restart."""
        if not self.alive or generation != self._generation:
            return
        if self._still:
            self._world.after(RESTART_PAUSE_FIRST_S, self._begin, generation)
            return
        self._resting = False
        self._turning = True
        self._take(self.core.start(self._clock.now()))
        self._turning = False
        self._turn()

    def post(self, event: Event) -> None:
        """Queue an event for the core, and handle it at once unless the process is busy, paused or dead."""
        if self.alive:
            self._inbox.append(event)
            self._turn()

    def die(self) -> None:
        """End the process at once, as SIGKILL or a power loss would."""
        self.alive = False

    # -- pausing --------------------------------------------------------------------------------------------

    @property
    def still(self) -> bool:
        """Whether the process is paused."""
        return self._still > 0

    def stand_still(self) -> None:
        """Pause the process until `resume` is called. Events and timers queue up meanwhile. Calls nest."""
        self._still += 1
        if self._still == 1:
            self._still_since_s = self._clock.boot_s()

    def go_on(self) -> None:
        """Undo one `pause`. After the last, deliver `Resumed` if due, then overdue timers, then queued
        events.
        """
        self._still -= 1
        assert self._still >= 0, "it did not stand still"
        if self._still or not self.alive or self._still_since_s is None:
            return
        gap_s = self._clock.boot_s() - self._still_since_s
        if gap_s > RESUMED_AFTER_S and not self._resting:
            self._step(Resumed(gap_s))
        overdue, self._overdue = sorted(self._overdue, key=lambda item: item[:2]), []
        for at_s, generation, timer in overdue:
            if generation == self._generation:
                self._step(TimerDue(timer, self._clock.boot_s() - at_s))
        self._release()
        while self._put_off and self.alive and not self._still:
            self._put_off.popleft()()

    def when_going(self, call: Callable[[], None]) -> None:
        """Run `call` now, or when the process resumes if it is paused, or never if it is dead."""
        if self.alive and self._still:
            self._put_off.append(call)
        elif self.alive:
            call()

    # -- events ---------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        """Handle the queued events, unless a caller higher up the stack is already doing so."""
        if self._turning:
            return
        self._turning = True
        while self._inbox and self.alive and not self._still and not self._resting:
            self._step_now(self._inbox.popleft())
        self._turning = False

    def _step(self, event: Event) -> None:
        self._turning = True
        self._step_now(event)
        self._turning = False

    def _step_now(self, event: Event) -> None:
        if not self.alive:
            return
        self.steps += 1
        self._surroundings.will_step(event)
        effects = self.core.step(event, self._clock.now())
        self._surroundings.stepped(event, effects)
        self._take(effects)

    def _timer_due(self, at_s: float, generation: int, timer: Timer) -> None:
        if not self.alive or generation != self._generation:
            return
        if self._still:
            self._overdue.append((at_s, generation, timer))
            return
        late_s = self._clock.boot_s() - at_s
        if late_s < 0.0:
            # The clock's drift changed after the timer was set, so the timer is not due yet.
            self._set_timer(at_s, timer)
            return
        self._step(TimerDue(timer, late_s))
        self._turn()

    def _set_timer(self, at_s: float, timer: Timer) -> None:
        true_s = self._clock.true_at(at_s) + self._rng.random() * TURN_S + 1e-6
        self._world.at(true_s, self._timer_due, at_s, self._generation, timer)

    # -- effects --------------------------------------------------------------------------------------------

    def _take(self, effects: list[Effect]) -> None:
        perform = self._surroundings.perform
        for effect in effects:
            if not self.alive:
                return
            if isinstance(effect, WakeAt):
                self._set_timer(effect.at_s, effect.timer)
            elif isinstance(effect, Persist):
                if self._may_perform(effect):
                    self._barrier.holds(effect)
                    self._surroundings.persist(effect, partial(self._durable, self._generation))
            elif self._barrier.holds(effect):
                continue
            elif self.trap is None:
                self.performed += 1
                perform(effect)
            else:
                self._perform(effect)

    def _may_perform(self, effect: Effect) -> bool:
        if self.trap is not None and self.trap(effect):
            return False
        self.performed += 1
        return self.alive

    def _perform(self, effect: Effect) -> None:
        if self._may_perform(effect):
            self._surroundings.perform(effect)

    def _durable(self, generation: int, outcome: WriteOutcome) -> None:
        """Handle the disk's report that a `Persist` succeeded or failed."""
        if self.alive and generation == self._generation:
            self._barrier.concluded(outcome)
            if not self._still:
                self._release()

    def _release(self) -> None:
        """Perform the effects that no longer wait for an earlier `Persist`."""
        self._turning, before = True, self._turning
        for leaving in self._barrier.released():
            if isinstance(leaving, PersistFailed):
                self.restart(leaving.why)
                break
            if isinstance(leaving, Persisted):
                self._inbox.append(leaving)
            else:
                self._perform(leaving)
            if not self.alive:
                break
        self._turning = before
        self._turn()

    def restart(self, why: str, *, pause: bool = True) -> None:
        """Drop all pending events and effects, and restart the core from the disk's contents.

        This happens after a write fails, and when a full disk has space again. With `backoff`, the new core
        starts after a delay that doubles on repeated failures.
        """
        self._generation += 1
        self._barrier.clear()
        self._inbox.clear()
        self._overdue.clear()
        now_s = self._clock.boot_s()
        calm = now_s - self._failed_s > RESTART_CALM_S
        if pause:
            self._pause_s = RESTART_PAUSE_FIRST_S if calm else min(2 * self._pause_s, RESTART_PAUSE_MAX_S)
            self._failed_s = now_s
        self._resting = True
        self.core = self._surroundings.make_core()
        self._surroundings.restarted(why)
        self._world.after(self._pause_s if pause else 0.0, self._begin, self._generation)
