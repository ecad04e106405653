"""Admission control for bursts of requests, such as thousands of event streams that reconnect at once.

If all of them connected together, one iteration of the event loop would take seconds. Heartbeats would be
late, the link would be closed, and no request would finish. Instead, they wait before their timeouts start.

Invariant: a turn ends once its request is sent, and after `TURN_S` at the latest, so neither a slow program
nor a slow client holds up the queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Final
from weakref import WeakValueDictionary

CONNECTING_MAX: Final = 64
"""The most requests of one queue that connect to a replica at the same time."""
TURN_S: Final = 2.0


class RequestPacer:
    """One queue per key, such as a service and a class of callers. The listeners bound their lengths."""

    def __init__(self) -> None:
        self._queues: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()

    async def wait_for_turn(self, key: Hashable) -> Callable[[], None]:
        """Wait until a request may connect. Return the function that ends its turn, which is idempotent."""
        queue = self._queues.setdefault(key, asyncio.Semaphore(CONNECTING_MAX))
        await queue.acquire()
        ended = False

        def end_turn() -> None:
            nonlocal ended
            if not ended:
                ended = True
                timer.cancel()
                queue.release()

        timer = asyncio.get_running_loop().call_later(TURN_S, end_turn)
        return end_turn
