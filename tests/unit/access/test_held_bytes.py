"""Held bytes: nothing of a program leaves before it is confirmed."""

from __future__ import annotations

import asyncio

import pytest
from patience import eventually

from colla.access.held_bytes import AHEAD_MAX, Held
from colla.model.errors import CollaError


class Program:
    """A program that has said these pieces, and seats that confirm when the test does."""

    def __init__(self, *pieces: bytes | OSError) -> None:
        self.pieces, self.closed = list(pieces), ""
        self.asked: list[asyncio.Future[None]] = []
        self.held = Held(self, self.confirmed, lambda: self.closed)

    def confirmed(self) -> asyncio.Future[None]:
        self.asked.append(asyncio.Future())
        return self.asked[-1]

    async def read(self, at_most: int) -> bytes:
        piece = self.pieces.pop(0) if self.pieces else b""
        if isinstance(piece, OSError):
            raise piece
        return piece

    async def abort(self) -> None:
        self.pieces.clear()

    async def waiting(self, questions: int) -> asyncio.Task[bytes]:
        reading = asyncio.create_task(self.held.read(100))
        await eventually(lambda: len(self.asked) == questions)
        assert not reading.done()
        return reading


async def test_pieces_and_the_end_leave_in_order_when_they_are_confirmed():
    program = Program(b"one", b"two")
    reading = await program.waiting(2)
    for asked in reversed(program.asked):
        asked.set_result(None)
    assert [await reading, await program.held.read(2), await program.held.read(2)] == [b"one", b"tw", b"o"]
    reading = await program.waiting(3)
    program.asked[2].set_result(None)
    assert await reading == await program.held.read(1) == b""


async def test_nothing_leaves_after_what_was_not_confirmed():
    program = Program(b"one", b"two")
    reading = await program.waiting(2)
    program.asked[1].set_result(None)
    program.asked[0].set_exception(CollaError("volume_unavailable", "cut off"))
    with pytest.raises(ConnectionError, match="cut off"):
        await reading
    with pytest.raises(ConnectionError):
        await program.held.read(100)


async def test_what_was_said_before_the_connection_broke_still_arrives():
    program = Program(b"413", ConnectionResetError("gone"))
    reading = await program.waiting(1)
    program.asked[0].set_result(None)
    assert await reading == b"413"
    with pytest.raises(ConnectionError, match="gone"):
        await program.held.read(100)


async def test_little_is_read_ahead_and_an_abort_ends_all_waiting():
    program = Program(*[b"x"] * 100)
    reading = await program.waiting(AHEAD_MAX)
    await program.held.abort()
    with pytest.raises(ConnectionError):
        await reading
    assert [asked.cancelled() for asked in program.asked] == [True] * AHEAD_MAX


async def test_nothing_reaches_a_program_behind_a_closed_door():
    program = Program()
    program.closed = "no pen"
    with pytest.raises(ConnectionError, match="no pen"):
        await program.held.write(b"POST")
