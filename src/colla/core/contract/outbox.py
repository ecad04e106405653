"""Effects on their way out: where rooms put them, what holds them back, and how a wake-up is moved.

Invariant: effects leave in the order in which they were put; behind a `Persist` everything waits until it is durable, but
for sends and answers marked `unbarriered`, doors, and timers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf

from colla.core.contract.codec import Message, Timer
from colla.core.contract.effects import Answer, Effect, Notice, Notify, Persist, Send, SetDoor, WakeAt, Write
from colla.core.contract.events import FetchProgressed, Outcome, Persisted, PersistFailed
from colla.core.contract.time import Instant
from colla.model.ids import NodeId, ServiceId

START_SHIFT = 40
"""Ids of request effects carry the node's start number above so many bits: no outcome of an earlier start is taken for one
of this start."""

Then = Callable[[Outcome, Instant], None]
"""What to do with the outcome of an effect."""


class Outbox:
    """Collects the effects of one step. One per node, which `step` drains."""

    def __init__(self, start_number: int, *, disk_full: bool = False) -> None:
        self.start_number = start_number
        self.disk_full = disk_full
        """Nothing is written in this start: what the node learns stays in memory, and it must promise nothing."""
        self.persists_asked = 0
        self.persists_done = 0
        """They end in the order in which they were asked for."""
        self._counter = 0
        self._effects: list[Effect] = []
        self._askers: dict[int, Then] = {}

    def new_id(self, then: Then | None = None) -> int:
        """A fresh id for a request effect. Its outcome is told to `then`, and to nobody else."""
        self._counter += 1
        request = (self.start_number << START_SHIFT) | self._counter
        if then is not None:
            self._askers[request] = then
        return request

    def asker(self, outcome: Outcome) -> Then | None:
        """Whom to tell how it ended; None for nobody. Every effect ends once, and is forgotten then."""
        if isinstance(outcome, FetchProgressed):
            return self._askers.get(outcome.id)
        self.persists_done += isinstance(outcome, Persisted)
        return self._askers.pop(outcome.id, None)

    def put(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send(
        self, to: NodeId, message: Message, *, unbarriered: bool = False, datagram: bool = False
    ) -> None:
        self._effects.append(Send(to, message, datagram=datagram, unbarriered=unbarriered))

    def wake_in(self, seconds: float, timer: Timer, now: Instant) -> None:
        self._effects.append(WakeAt(now.boot_s + seconds, timer))

    def persist(self, *writes: Write, then: Then | None = None) -> int:
        """Ask for the writes to be made durable; `then` is told when they are (never, with `disk_full`). Returns the id."""
        if self.disk_full:
            return self.new_id()
        self.persists_asked += 1
        request = self.new_id(then)
        self._effects.append(Persist(request, writes))
        return request

    def notify(self, kind: str, text: str, *, service: bytes = b"", node: bytes = b"") -> None:
        self._effects.append(Notify(Notice(kind, text, ServiceId(service), NodeId(node))))

    def drain(self) -> list[Effect]:
        """All effects put since the last drain, in order."""
        effects, self._effects = self._effects, []
        return effects


WriteOutcome = Persisted | PersistFailed


class Barrier:
    """What waits for an earlier write to be durable. Timers never come here.

    Every shell that drives a node, real or simulated, keeps one. It performs what `holds` denies, and what `released`
    gives, at once.
    """

    def __init__(self) -> None:
        self._waiting: deque[Effect] = deque()
        self._outcomes: dict[int, WriteOutcome | None] = {}

    @property
    def persisting(self) -> bool:
        """Whether the outcome of a write is still to be told."""
        return bool(self._outcomes)

    def holds(self, effect: Effect) -> bool:
        """Whether the effect has to wait. A `Persist` always does: for its own outcome."""
        if isinstance(effect, Persist):
            self._outcomes[effect.id] = None
        elif (
            not self._waiting
            or isinstance(effect, SetDoor)
            or (isinstance(effect, (Send, Answer)) and effect.unbarriered)
        ):
            return False
        self._waiting.append(effect)
        return True

    def concluded(self, outcome: WriteOutcome) -> None:
        """The disk has carried out a `Persist`, or could not."""
        if outcome.id in self._outcomes:
            self._outcomes[outcome.id] = outcome

    def released(self) -> Iterator[Effect | WriteOutcome]:
        """What waits no more, in order: effects to perform, and outcomes to tell. After a failure, `clear`."""
        while self._waiting:
            effect = self._waiting[0]
            if isinstance(effect, Persist):
                outcome = self._outcomes[effect.id]
                if outcome is None:
                    return
                del self._outcomes[effect.id]
                self._waiting.popleft()
                yield outcome
            else:
                yield self._waiting.popleft()

    def clear(self) -> None:
        """What waited rests on what is not on the disk: it never leaves."""
        self._waiting.clear()
        self._outcomes.clear()


class Alarm:
    """One wake-up that moves: wakes its owner at the earliest moment asked for since the last ring.

    Timers are never cancelled. At most one of them counts at a time; the epoch proves all others stale.
    """

    def __init__(self, outbox: Outbox, make: Callable[[int], Timer]) -> None:
        self._outbox = outbox
        self._make = make
        self._epoch = 0
        self._at_s = inf

    def set(self, at_s: float, now: Instant) -> None:
        """Ring at `at_s` (boot clock) or earlier."""
        if at_s >= self._at_s:
            return
        self._at_s = at_s
        self._epoch += 1
        self._outbox.wake_in(max(0.0, at_s - now.boot_s), self._make(self._epoch), now)

    def clear(self) -> None:
        """There is nothing to look at any more: what was set is stale."""
        self._at_s = inf

    def rang(self, epoch: int) -> bool:
        """Whether the timer with this epoch is the one that counts; it is used up then."""
        if epoch != self._epoch or self._at_s == inf:
            return False
        self._at_s = inf
        return True
