"""Replicates a volume between nodes: the primary streams to standbys, and a candidate fetches a state.

This resembles log shipping, but a segment is the difference between any two states. `wire.py` defines the
messages.

Every session starts from what the receiver actually has, identified by its digest or compared block by block,
and never from a remembered position. Each standby is served from disk at its own pace, so a slow standby gets
fewer, larger segments and does not delay the others. A segment is accepted only if it produces the sender's
digest. The received part of an interrupted segment is not sent again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterator
from functools import partial

from colla.core.contract.events import SegmentKept
from colla.environments.bridge.changes import Frames, Inventory, Malformed
from colla.model.ids import NodeId, short
from colla.model.keeping import PenBallot, Position
from colla.node.data import wire
from colla.node.data.seat import BROKEN_OFF, Seat, until_one_ends
from colla.node.data.versions import Planned, Version, compared
from colla.node.data.wire import Line

log = logging.getLogger(__name__)

UNDER_WAY_MAX = 16
"""The limit on unacknowledged segments per standby. Later writes are merged into one segment."""
AGAIN_FIRST_S, AGAIN_MAX_S = 0.05, 2.0
CONFIRM_AFTER_S = 0.2
"""The commit position is sent with the next segment, or on its own after this delay."""


# -- sending
# --------------------------------------------------------------------------------------------------


class Feed:
    """Streams the primary's writes to one standby and reports its acknowledgments to the core."""

    def __init__(self, seat: Seat, node: NodeId) -> None:
        self._seat, self._node, self._ballot = seat, node, seat.ballot
        self._sent: deque[Version] = deque()
        """The last acknowledged version and all versions sent since. They are pinned."""
        self._pause_s = AGAIN_FIRST_S

    async def run(self) -> None:
        """Replicate, reconnecting after failures, until canceled, the ballot changes or the local
        disk fails.
        """
        seat = self._seat
        try:
            while seat.ballot == self._ballot:
                try:
                    async with seat.calling(self._node, wire.Feeding(seat.service, self._ballot)) as line:
                        await self._feed(line)
                except BROKEN_OFF as error:
                    if self._pause_s == AGAIN_FIRST_S:
                        log.info("volume of %s: replication to %s failed: %r", short(seat.service), short(self._node), error)
                    seat.failed(error)
                await asyncio.sleep(self._pause_s)
                self._pause_s = min(2 * self._pause_s, AGAIN_MAX_S)
        finally:
            self._let_go(len(self._sent))

    def _hold(self, version: Version) -> Version:
        self._seat.pins[version.number] += 1
        self._sent.append(version)
        return version

    def _let_go(self, count: int) -> None:
        for _ in range(count):
            self._seat.pins[self._sent.popleft().number] -= 1

    async def _feed(self, line: Line) -> None:
        base = self._seat.having((await line.hear(wire.Having)).digest, *self._sent)
        self._let_go(len(self._sent))
        await _give_first(self._seat, line, base and self._hold(base), self._hold(self._seat.head))
        await until_one_ends(self._hear(line), self._send(line))

    async def _send(self, line: Line) -> None:
        seat, sent, told = self._seat, self._sent, -1

        def due() -> bool:
            return seat.head != sent[-1] and len(sent) <= UNDER_WAY_MAX

        while True:
            if await seat.until(due, CONFIRM_AFTER_S):
                told = _confirmed(seat)
                with seat.pinned(sent[-1]) as base:
                    head = self._hold(seat.head)
                    await _give(seat, line, base.number, head, seat.store.plan(base.number, head.number))
            elif told != _confirmed(seat):
                await line.say(wire.Confirmed(told := _confirmed(seat)))
            else:
                await seat.until(partial(lambda known: due() or known != _confirmed(seat), told))

    async def _hear(self, line: Line) -> None:
        seat = self._seat
        while True:
            position = Position(self._ballot, (await line.hear(wire.Kept, None)).number)
            places = [place for place, one in enumerate(self._sent) if one.position == position]
            if not places:
                raise Malformed("the standby acknowledged a segment that was not sent")
            self._let_go(places[-1])
            self._pause_s = AGAIN_FIRST_S
            seat.around.post(SegmentKept(seat.service, self._node, position))
            seat.stir()


def _confirmed(seat: Seat) -> int:
    return seat.door.confirmed if seat.door.ballot == seat.ballot else -1


async def hand_out(seat: Seat, line: Line) -> None:
    """Send the newest local state of the volume to a node that is fetching it."""
    base = seat.having((await line.hear(wire.Having)).digest)
    with seat.pinned(seat.head) as head, seat.pinned(base or head):
        await _give_first(seat, line, base, head)
    await line.until_closed()


async def _give_first(seat: Seat, line: Line, base: Version | None, head: Version) -> None:
    await line.say(wire.Beginning(compare=base is None))
    if base is not None:
        await _give(seat, line, base.number, head, seat.store.plan(base.number, head.number))
        return
    wanted, had, frames = await seat.inventory(head, own=False), Inventory(), Frames()

    def ends(listing: wire.Listing) -> bool:
        return any(map(had.take, frames.feed(wire.widened(listing.frames))))

    while not await seat.run(partial(ends, await line.hear(wire.Listing))):
        pass
    await _give(seat, line, 0, head, compared(had, wanted))


async def _give(seat: Seat, line: Line, base: int, head: Version, plan: Iterator[Planned]) -> None:
    portions = wire.Portions(plan)
    while not portions.over:
        packed = await seat.run(lambda: wire.packed(seat.store, base, head.number, portions.due()))
        portions.done()
        end = wire.End(head.position.number, head.tally.digest) if portions.over else None
        await line.say(wire.Piece(*packed, end, _confirmed(seat)))


# -- receiving
# ------------------------------------------------------------------------------------------------


async def follow(seat: Seat, line: Line) -> None:
    """Apply the primary's segments and acknowledge them once synced, until the channel closes."""
    ballot, whole = seat.ballot, asyncio.Event()

    async def take() -> None:
        while True:
            word = await line.hear(wire.Word, None)
            if isinstance(word, wire.Confirmed):
                seat.confirm(Position(ballot, word.number))
            elif not isinstance(word, wire.Piece):
                raise Malformed(f"unexpected {type(word).__name__} message between segments")
            elif await _take(seat, word, ballot):
                seat.confirm(Position(ballot, word.confirmed))
                whole.set()

    async def acknowledge() -> None:
        await whole.wait()
        due = seat.head.position

        def kept() -> bool:
            return seat.synced.position.ballot == ballot and seat.synced.position >= due

        while await seat.until(kept):
            due = Position(ballot, seat.synced.position.number + 1)
            await line.say(wire.Kept(due.number - 1))

    await _tell_what_is_here(seat, line)
    await until_one_ends(take(), acknowledge())


async def fetch(seat: Seat, source: NodeId, position: Position) -> None:
    """Make the local volume replica identical to the one on `source`, which must be at `position`."""
    async with seat.calling(source, wire.Fetching(seat.service, position)) as line:
        await _tell_what_is_here(seat, line)
        while True:
            piece = await line.hear(wire.Piece)
            if piece.end is not None and piece.end.number != position.number:
                raise Malformed("the peer sent a different state than the requested one")
            if await _take(seat, piece, position.ballot):
                return


async def _tell_what_is_here(seat: Seat, line: Line) -> None:
    await seat.settle()
    store = seat.store
    doubtful = store.cover.begun is not None or store.damaged or seat.doubted
    await line.say(wire.Having(b"" if doubtful else seat.head.tally.digest))
    if (await line.hear(wire.Beginning)).compare:
        messages = (await seat.inventory(store.open_version, own=True)).messages()
        while frames := await seat.run(lambda: wire.joined(messages)):
            await line.say(wire.Listing(await seat.run(partial(wire.squeezed, frames))))
        seat.doubted = False


async def _take(seat: Seat, piece: wire.Piece, ballot: PenBallot) -> bool:
    """Apply one chunk of a segment, and return whether it completed the segment."""
    store, end = seat.store, piece.end

    def taken(room_bytes: int) -> Version:
        head = store.cover.head
        with store.together():
            store.write(wire.unpacked(store, piece), room_bytes)
            if end is None:
                return head
            if end.digest != store.open_version.tally.digest:
                raise Malformed("the segment does not produce the digest that it announces")
            if (
                head.position.ballot == ballot
                and end.number < head.position.number
                and seat.role == "follows"
            ):
                raise Malformed("the segment is older than the current state")
            return store.seal(Position(ballot, end.number))

    try:
        seat.advance(await seat.write(taken))
    except Malformed:
        seat.doubted = True
        raise
    return end is not None
