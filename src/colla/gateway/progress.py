"""A timeout for writing to a client, which expires only if the client stops reading.

A write to a slow client can block for minutes while the client keeps reading, because the kernel accepts more
data only after a large part of its send buffer has drained. The size of that buffer shows the progress.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from colla.platforms.local_sockets import count_queued_bytes

CHECKS_PER_TIMEOUT = 4


def count_unsent_bytes(transport: asyncio.Transport | None) -> int:
    """Return how many of the bytes written to a connection its peer has not received yet.

    Outside Linux, the bytes in the kernel's send buffer are not counted.
    """
    if transport is None or transport.is_closing():
        return 0
    return transport.get_write_buffer_size() + count_queued_bytes(transport.get_extra_info("socket"))


@contextlib.asynccontextmanager
async def progress_timeout(transport: asyncio.Transport | None, timeout_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but start again whenever the peer of `transport` has received more data."""
    loop = asyncio.get_running_loop()
    interval_s = timeout_s / CHECKS_PER_TIMEOUT
    timer: asyncio.TimerHandle

    def check(before: int | None) -> None:
        nonlocal timer
        unsent = count_unsent_bytes(transport)
        if before is not None and unsent < before and not timeout.expired():
            timeout.reschedule(loop.time() + timeout_s)
        timer = loop.call_later(interval_s, check, unsent)

    async with asyncio.timeout(timeout_s) as timeout:
        timer = loop.call_later(interval_s, check, None)
        try:
            yield
        finally:
            timer.cancel()
