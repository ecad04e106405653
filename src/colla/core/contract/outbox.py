"""The outbox that collects effects, the barrier that holds them behind disk writes, and a movable timer.

Invariant: effects are performed in the order in which they were emitted. Everything after a `Persist` waits
until that write is durable, except `unbarriered` messages and responses, output gate changes, and timers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf

from colla.core.contract.codec import PeerMessage, Timer
from colla.core.contract.effects import (
    DiskWrite,
    Effect,
    LocalEvent,
    Notify,
    Persist,
    Respond,
    SendToPeer,
    SetOutputGate,
    WakeAt,
)
from colla.core.contract.events import EffectOutcome, FetchProgressed, Persisted, PersistFailed
from colla.core.contract.time import Instant
from colla.model.ids import NodeId, ServiceId

START_SHIFT = 40
"""Effect ids carry the node's start number above this many bits, so that an outcome from an earlier start
cannot match an effect of this start.
"""

OutcomeCallback = Callable[[EffectOutcome, Instant], None]
"""A callback that receives the outcome of an effect and the current time."""


class Outbox:
    """Collects the effects (messages, disk writes, timers) that the core asks the runtime to perform.

    Each node has one outbox, which is drained after every event. `start_number` counts the node's starts,
    and keeps effect ids unique across restarts.
    """

    def __init__(self, start_number: int, *, disk_full: bool = False) -> None:
        self.start_number = start_number
        self.disk_full = disk_full
        """Whether the node runs read-only until its next start.

        It then keeps new state in memory and must make no promises.
        """
        self.persists_requested = 0
        self.persists_done = 0
        """How many `Persist` effects have completed.

        They complete in the order in which they were requested.
        """
        self._counter = 0
        self._effects: list[Effect] = []
        self._callbacks: dict[int, OutcomeCallback] = {}

    def new_id(self, then: OutcomeCallback | None = None) -> int:
        """Return a new effect id, and register `then` as the only callback for that effect's outcome."""
        self._counter += 1
        request = (self.start_number << START_SHIFT) | self._counter
        if then is not None:
            self._callbacks[request] = then
        return request

    def take_callback(self, outcome: EffectOutcome) -> OutcomeCallback | None:
        """Return the callback registered for the outcome's effect, or None if there is none.

        The callback is unregistered unless the outcome only reports progress.
        """
        if isinstance(outcome, FetchProgressed):
            return self._callbacks.get(outcome.id)
        self.persists_done += isinstance(outcome, Persisted)
        return self._callbacks.pop(outcome.id, None)

    def put(self, effect: Effect) -> None:
        """Append an effect to the outbox."""
        self._effects.append(effect)

    def send(
        self, to: NodeId, message: PeerMessage, *, unbarriered: bool = False, datagram: bool = False
    ) -> None:
        """Queue a message to the node `to`. Delivery is not guaranteed.

        The message leaves only after all earlier disk writes are durable, unless it is `unbarriered`. A
        `datagram` may be reordered.
        """
        self._effects.append(SendToPeer(to, message, datagram=datagram, unbarriered=unbarriered))

    def wake_in(self, seconds: float, timer: Timer, now: Instant) -> None:
        """Schedule `timer` to fire `seconds` after `now`."""
        self._effects.append(WakeAt(now.boot_s + seconds, timer))

    def persist(self, *writes: DiskWrite, then: OutcomeCallback | None = None) -> int:
        """Emit a `Persist` effect for the writes, and return its id.

        `then` is called with the outcome. If the disk is full, nothing is written and `then` is never called.
        """
        if self.disk_full:
            return self.new_id()
        self.persists_requested += 1
        request = self.new_id(then)
        self._effects.append(Persist(request, writes))
        return request

    def notify(self, kind: str, text: str, *, service: bytes = b"", node: bytes = b"") -> None:
        """Publish an event to this node's log and event stream, optionally about a service or a node.

        `kind` is a stable identifier such as `replica_ready`, and `text` is the description for users.
        """
        self._effects.append(Notify(LocalEvent(kind, text, ServiceId(service), NodeId(node))))

    def drain(self) -> list[Effect]:
        """Remove and return all effects emitted since the last call, in order."""
        effects, self._effects = self._effects, []
        return effects


WriteOutcome = Persisted | PersistFailed


class PersistBarrier:
    """Holds effects back until the disk writes before them are durable. Timers bypass it.

    Every runtime that drives a core, real or simulated, has one barrier. The runtime immediately performs
    each effect that `hold_if_needed` does not hold, and each effect that `release_ready` yields.
    """

    def __init__(self) -> None:
        self._waiting: deque[Effect] = deque()
        self._outcomes: dict[int, WriteOutcome | None] = {}

    @property
    def is_persisting(self) -> bool:
        """Whether the outcome of any disk write has not been released yet."""
        return bool(self._outcomes)

    def hold_if_needed(self, effect: Effect) -> bool:
        """Queue the effect and return True if it must wait. A `Persist` always waits for its own outcome."""
        if isinstance(effect, Persist):
            self._outcomes[effect.id] = None
        elif (
            not self._waiting
            or isinstance(effect, SetOutputGate)
            or (isinstance(effect, (SendToPeer, Respond)) and effect.unbarriered)
        ):
            return False
        self._waiting.append(effect)
        return True

    def record_outcome(self, outcome: WriteOutcome) -> None:
        """Record that a `Persist` has succeeded or failed."""
        if outcome.id in self._outcomes:
            self._outcomes[outcome.id] = outcome

    def release_ready(self) -> Iterator[Effect | WriteOutcome]:
        """Yield, in order, the effects and write outcomes that no longer have to wait.

        After a `PersistFailed`, the caller must call `clear`.
        """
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
        """Drop all waiting effects, because they depend on a write that did not reach the disk."""
        self._waiting.clear()
        self._outcomes.clear()


class DeadlineTimer:
    """A timer that fires once, at the earliest deadline that was set since it last fired.

    Core timers cannot be canceled, so each carries an epoch, and only the latest epoch is valid.
    """

    def __init__(self, outbox: Outbox, make_timer: Callable[[int], Timer]) -> None:
        self._outbox = outbox
        self._make_timer = make_timer
        self._epoch = 0
        self._at_s = inf

    def set(self, at_s: float, now: Instant) -> None:
        """Make the timer fire no later than `at_s`, in seconds of the boot clock."""
        if at_s >= self._at_s:
            return
        self._at_s = at_s
        self._epoch += 1
        self._outbox.wake_in(max(0.0, at_s - now.boot_s), self._make_timer(self._epoch), now)

    def clear(self) -> None:
        """Cancel the deadline, so that the pending timer is ignored when it fires."""
        self._at_s = inf

    def consume(self, epoch: int) -> bool:
        """Return whether a timer that just fired is still the current one, and if so, clear the deadline.

        `epoch` is the serial number that the fired timer carries. Each new deadline makes earlier ones
        stale.
        """
        if epoch != self._epoch or self._at_s == inf:
            return False
        self._at_s = inf
        return True
