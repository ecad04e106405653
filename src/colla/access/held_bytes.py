"""Held bytes: what a program that keeps data says leaves only when all that it had committed by then is on enough seats.

Nothing here knows a protocol, so it holds for HTTP, WebSocket and raw TCP alike, and for what a program says to other services.
Source: Remus (NSDI 2008), output commit. Invariants:

- Confirmation of a piece is asked for after it was read, and pieces leave in order. The end of a stream is held too: it may say "done".
- Once a confirmation has failed, nothing more leaves.
- Up to `AHEAD_MAX` pieces wait at once, so that a download beside other people's writes does not take a round trip for each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from colla.access.interface import ByteStream
from colla.access.tunnels import PIECE_BYTES
from colla.model.errors import CollaError

AHEAD_MAX = 16


class Held:
    """A `ByteStream` to a program.

    `confirmed` returns when what it has committed is safe, or raises `CollaError`; `closed` says why nothing may reach it, or "".
    """

    def __init__(
        self, program: ByteStream, confirmed: Callable[[], Awaitable[None]], closed: Callable[[], str]
    ) -> None:
        self._program, self._confirmed, self._closed = program, confirmed, closed
        self._room = asyncio.Semaphore(AHEAD_MAX)
        self._waiting: asyncio.Queue[asyncio.Task[bytes] | None] = asyncio.Queue()
        """Pieces in order, each given when it may leave; None is the end."""
        self._reading: asyncio.Task[None] | None = None
        self._next: asyncio.Task[bytes] | None = None
        self._free = b""
        self._ended = self._aborted = False

    async def read(self, at_most: int) -> bytes:
        if not self._free and not self._ended:
            try:
                self._free = await self._take()
            except ConnectionError:
                await self.abort()
                raise
            self._ended = not self._free
        data, self._free = self._free[:at_most], self._free[at_most:]
        return data

    async def _take(self) -> bytes:
        self._demand_open()
        self._reading = self._reading or asyncio.create_task(self._read_ahead())
        piece = await self._waiting.get()
        self._demand_open()
        # Most ends are never read, and each question may cost the program a cut.
        self._next = piece or asyncio.create_task(self._release(b""))
        await asyncio.wait([self._next])
        self._demand_open()
        self._room.release()
        return self._next.result()

    def _demand_open(self) -> None:
        if self._aborted:
            raise ConnectionResetError("the connection is closed")

    async def _read_ahead(self) -> None:
        try:
            while await self._room.acquire() and (piece := await self._program.read(PIECE_BYTES)):
                self._waiting.put_nowait(asyncio.create_task(self._release(piece)))
        except OSError as error:
            self._waiting.put_nowait(asyncio.create_task(_broke(error)))
        self._waiting.put_nowait(None)

    async def _release(self, piece: bytes) -> bytes:
        try:
            await self._confirmed()
        except CollaError as error:
            raise ConnectionResetError(error.message) from error
        return piece

    async def write(self, data: bytes) -> None:
        if why := self._closed():
            raise ConnectionResetError(why)
        await self._program.write(data)

    async def finish(self) -> None:
        await self._program.finish()

    async def abort(self) -> None:
        self._aborted = True
        left = [self._waiting.get_nowait() for _ in range(self._waiting.qsize())]
        for task in filter(None, (self._reading, self._next, *left)):
            if not task.cancel() and not task.cancelled():
                task.exception()  # Nobody is left to be told.
        self._waiting.put_nowait(None)
        await self._program.abort()


async def _broke(error: OSError) -> bytes:
    raise ConnectionResetError(str(error)) from error
