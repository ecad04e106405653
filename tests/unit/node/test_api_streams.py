"""A streaming API route releases what it holds as soon as its client has gone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

from aiohttp.http import StreamWriter
from aiohttp.test_utils import make_mocked_request

from colla.node.api.routes import _stream_response


async def test_a_failed_write_closes_the_handler_without_the_garbage_collector() -> None:
    lock = asyncio.Lock()
    writer = AsyncMock(StreamWriter)
    writer.write.side_effect = ConnectionResetError

    async def report_progress() -> AsyncIterator[int]:
        async with lock:
            yield 1

    progress = report_progress()  # In a node, the error's traceback holds this reference.
    await _stream_response(make_mocked_request("POST", "/", writer=writer), progress)
    assert writer.write.await_count == 1 and not lock.locked()
