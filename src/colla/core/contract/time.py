"""Time in the core: the clock readings passed to every step, and the schedule of periodic mechanisms.

Timers use `boot_s`. Timestamps and expiry dates use `wall_s`.
"""

from __future__ import annotations

from math import inf
from random import Random

import msgspec

from colla.core.contract.config import IterationConfig

NEVER = -inf
"""A time before all others, on either clock."""
TIMER_SLACK_S = 1e-3
"""A timer that fires up to this many seconds early is treated as on time."""


class Instant(msgspec.Struct, frozen=True, array_like=True):
    """A point in time, read from two clocks.

    `boot_s` is in seconds of a monotonic clock that keeps running during suspend. `wall_s` is Unix time in
    seconds.
    """

    boot_s: float
    wall_s: float

    @property
    def wall_ms(self) -> int:
        """Unix time in whole milliseconds."""
        return int(self.wall_s * 1000)

    def later(self, seconds: float) -> Instant:
        """Return the instant `seconds` after this one."""
        return Instant(self.boot_s + seconds, self.wall_s + seconds)


class IterationSchedule:
    """Schedules one periodic mechanism of one node to run once per iteration, if iterations are enabled.

    Production has no iterations: each mechanism uses its own interval, and events drive most of the work.
    With aligned iterations, an iteration begins whenever the wall clock is a multiple of its length, and each
    mechanism has a fixed offset, so that it can use the results of the mechanism before it. Without
    alignment, each mechanism on each node has a random offset.

    Correctness does not depend on the wall clock: a wrong clock only shifts when a node's mechanisms run.
    """

    def __init__(self, config: IterationConfig, offset_s: float, rng: Random) -> None:
        """Create a schedule. `offset_s` is the mechanism's offset, in seconds, within an aligned
        iteration.
        """
        self._config = config
        self._offset_s = offset_s
        if config.is_enabled and not config.aligned:
            self._offset_s = rng.random() * config.length_s

    @property
    def is_enabled(self) -> bool:
        """Whether iterations are enabled. If not, the mechanism uses its own interval."""
        return self._config.is_enabled

    def wait_s(self, now: Instant) -> float:
        """Return the seconds until the next run, which is never 0. Call it only if `is_enabled` is true."""
        length_s = self._config.length_s
        clock_s = now.wall_s if self._config.aligned else now.boot_s
        wait_s = (self._offset_s - clock_s) % length_s
        return wait_s if wait_s > TIMER_SLACK_S else wait_s + length_s
