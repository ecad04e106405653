"""The node's side of the talk with one replica's follower (`environments/bridge/changes.py`): laying, logging batches, marks.

Invariants: a program is followed only while the seat writes, and never again once the state has become one that it did not write;
a batch gets the next number when it is whole, and none if it changed nothing; all that the follower says is hostile input.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import chain

from colla.core.contract.effects import Notice
from colla.core.contract.events import WriteAnswered
from colla.environments.bridge import changes
from colla.environments.bridge.changes import Change, Condition, Inventory, Malformed, encode
from colla.model.errors import CollaError
from colla.model.ids import short
from colla.model.keeping import PenBallot, Position
from colla.node.data import wire
from colla.node.data.seat import BROKEN_OFF, Seat, until_one_ends
from colla.node.data.versions import PageDamaged, Version, compared

log = logging.getLogger(__name__)

AGAIN_FIRST_S, AGAIN_MAX_S = 0.02, 1.0
CLOSED_S_MAX = 15
"""How long an answer waits at a closed door: longer than it takes to vote a dead seat out."""
LAST_BATCH_S = 10.0
"""For what is still in the socket when the replica has ended."""
NOTICE_EVERY_S = 60.0
SUPERSEDED = "another computer has written since"


class Connection:
    """Messages on a follower's socket. Raises `OSError`, `Malformed`.

    No stream of asyncio's: when a mark meets a follower that has just ended, those throw away its last batch.
    """

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        self.heard: deque[changes.Message] = deque()
        self._frames = changes.Frames()
        self._loop = asyncio.get_running_loop()

    async def hear(self) -> changes.Message:
        while not self.heard:
            await asyncio.sleep(0)  # Else one that never pauses would have the loop to itself.
            if not (data := await self._loop.sock_recv(self.socket, wire.PIECE_BYTES)):
                raise ConnectionResetError("the follower has hung up")
            self.heard.extend(self._frames.feed(data))
        return self.heard.popleft()

    async def say(self, frames: bytes) -> None:
        await self._loop.sock_sendall(self.socket, frames)


class Following:
    """Of one replica, from its launch until a while after its end."""

    def __init__(self, seat: Seat, where: Callable[[], Awaitable[str]]) -> None:
        """`where` tells where its follower listens, or raises `CollaError`."""
        self.seat = seat
        self.condition: Condition | None = None
        self.over = False
        """The replica has ended, and nothing more will come of it."""
        self._where, self._path = where, ""
        self._upheavals = seat.upheavals
        self._talk: asyncio.Task[None] | None = None
        self._connected = self._ending = self._ended = False
        self._wanted = self._asked = self._marked = self._refused = self._ready_mark = 0
        """Numbers of marks."""
        self._problem = ""
        self._rests_on = 0
        """The segment with which the last mark was answered."""
        self._answered = seat.head.position.number
        self._noticed_s = float("-inf")
        self._broken_s: float | None = None
        """Since when talks break off without having answered a mark that waits."""

    @property
    def superseded(self) -> bool:
        return self._upheavals != self.seat.upheavals

    def resume(self) -> None:
        """Follow, if the seat writes."""
        if self.seat.role == "writes" and (self._talk is None or self._talk.done()):
            self._answered = self._answered or self.seat.head.position.number
            self._talk = self.seat.duties.spawn(self._keep_talking(self.seat.ballot))

    def ready(self) -> None:
        """What the program has written until now, it wrote for nobody."""
        if not self._wanted:
            self._ready_mark = self._mark()

    async def end(self) -> None:
        """The replica has ended. Returns when its last batch is synced, if there is one to be had."""
        seat, self._ending = self.seat, True
        await seat.until(lambda: not self._connected, LAST_BATCH_S)
        if self._talk is not None and self._talk.cancel():
            await asyncio.wait([self._talk])
        try:
            if seat.role == "writes" and not self.over:
                await seat.settle()
        except CollaError as error:
            seat.failed(error)
        self.over = True
        seat.stir()

    # -- held bytes -----------------------------------------------------------------------------------------

    def closed(self) -> str:
        """Why nothing may reach or leave the program; empty if it may."""
        return self.seat.door.why_closed(self.seat.around.boot_s()) or (SUPERSEDED if self.superseded else "")

    async def confirmed(self) -> None:
        """See `Data.confirmed`."""
        seat, mark = self.seat, self._mark()
        await at_the_door(
            seat,
            self._upheavals,
            lambda: self._marked >= mark or self._ended or self._refused >= mark or self.over,
        )
        if self._marked < mark and not self._ended:
            why = "its program ended before what it wrote was kept"
            raise CollaError("volume_unavailable", self._problem if self._refused >= mark else why)
        number = self._rests_on
        await at_the_door(seat, self._upheavals, lambda: seat.door.confirmed >= number and not self.closed())
        if number > self._answered:
            self._answered = number
            seat.around.post(WriteAnswered(seat.service))

    def _mark(self) -> int:
        """A mark that is yet to be sent: all who ask until then share it."""
        if self._wanted <= max(self._asked, self._refused):
            self._wanted += 1
            self.seat.stir()
        return self._wanted

    async def _send_marks(self, connection: Connection) -> None:
        try:
            while True:
                self._asked = self._wanted
                if self._asked > self._marked:
                    await connection.say(encode(changes.Mark(self._asked)))
                await self.seat.until(lambda: self._wanted > self._asked)
        except ConnectionError:
            await asyncio.Future()  # What it said before it hung up is still to be read.

    # -- the talk -------------------------------------------------------------------------------------------

    async def _keep_talking(self, ballot: PenBallot) -> None:
        seat, pause_s = self.seat, AGAIN_FIRST_S
        while seat.ballot == ballot and not (self._ending or self._ended or self.superseded):
            try:
                async with seat.changing:
                    await self._connect(ballot)
            except (Malformed, PageDamaged) as error:
                self._refused, self._problem = self._wanted, f"what it writes cannot be kept: {error}"
                self._notice(f"What it writes cannot be kept: {error}")
                seat.stir()
            except BROKEN_OFF as error:
                log.debug("data of %s: the follower: %r", short(seat.service), error)
                seat.failed(error)
                self._broke_off()
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, AGAIN_MAX_S)

    def _broke_off(self) -> None:
        """The door is open meanwhile, so nothing else would end the waiting for a follower that fails each time."""
        if self._wanted <= self._marked:
            return
        now_s, trouble = self.seat.around.boot_s(), self.condition.trouble if self.condition else ""
        self._broken_s = self._broken_s or now_s
        if now_s - self._broken_s >= CLOSED_S_MAX:
            self._refused, self._problem = self._wanted, trouble or "what it writes cannot be followed"
            self.seat.stir()

    async def _connect(self, ballot: PenBallot) -> None:
        seat = self.seat
        self._path = self._path or await self._where()
        connection = Connection()
        self._connected = True
        try:
            await asyncio.get_running_loop().sock_connect(connection.socket, self._path)
            hello = await connection.hear()
            if not isinstance(hello, changes.Hello):
                raise Malformed("no greeting")
            await seat.run(seat.store.discard)
            await seat.settle()
            unmended, listed = seat.unmended, set(damaged := seat.store.damaged)
            ready, seat.ready = seat.ready, None
            if hello.laid:
                await self._say(connection, (await seat.inventory(seat.head, own=True)).messages())
            else:
                await self._lay(connection, seat.head, ready=ready == seat.head)
            # A page that no other seat has is still in the program's folders: the next comparison brings it.
            damage = seat.until(lambda: seat.unmended != unmended and set(damaged) - listed)
            await until_one_ends(self._listen(connection, ballot), self._send_marks(connection), damage)
        finally:
            connection.socket.close()
            self._connected = False
            seat.stir()

    async def _say(self, connection: Connection, messages: Iterator[changes.Message]) -> None:
        while frames := await self.seat.run(lambda: wire.joined(messages)):
            await connection.say(frames)

    async def _lay(self, connection: Connection, head: Version, *, ready: bool) -> None:
        wanted, had = await self.seat.inventory(head, own=False), Inventory()
        while not had.take(await connection.hear()):
            pass
        if ready:
            gone = map(changes.Gone, sorted(had.entries.keys() - wanted.entries.keys(), reverse=True))
            await self._say(
                connection, chain(gone, (one for one in wanted.messages() if one != changes.Listed()))
            )
        elif head.position.number:
            async for portion in self.seat.read(head, compared(had, wanted)):
                await connection.say(b"".join(map(encode, portion)))
        await connection.say(encode(changes.Go(fresh=not head.position.number)))

    async def _listen(self, connection: Connection, ballot: PenBallot) -> None:
        seat = self.seat
        while not self._ended:
            message = await connection.hear()
            if isinstance(message, Change | changes.Cut):
                batch = [message]
                while (
                    connection.heard
                    and isinstance(batch[-1], Change)
                    and isinstance(connection.heard[0], Change | changes.Cut)
                ):
                    batch.append(connection.heard[0])
                    connection.heard.popleft()
                bytes_max = seat.around.bytes_max(seat.service)
                seat.advance(await seat.write(partial(self._log, batch, ballot, bytes_max)))
            else:
                self._heard(message)

    def _log(
        self, batch: list[Change | changes.Cut], ballot: PenBallot, bytes_max: int, room_bytes: int
    ) -> Version:
        """In the store's thread."""
        store = self.seat.store
        head = store.cover.head
        if self.seat.ballot != ballot:
            return head  # Fenced: the beginning of this batch may have been given back.
        with store.together():
            store.write([one for one in batch if isinstance(one, Change)], room_bytes)
            tally = store.open_version.tally
            # An honest follower stops at the limit; but within a batch a file may come before the one goes that it replaces.
            allowed = max(bytes_max, head.tally.size_bytes) * (2 if isinstance(batch[-1], Change) else 1)
            if bytes_max and tally.size_bytes > allowed:
                raise Malformed("it is more than `size` in [volume] allows")
            if isinstance(batch[-1], Change):
                return head
            if tally == head.tally:
                store.discard()
                return head
            return store.seal(Position(ballot, head.position.number + 1))

    def _heard(self, message: changes.Message) -> None:
        match message:
            case changes.Marked(number, problem) if number <= self._asked:
                self._broken_s = None
                if problem:
                    self._refused, self._problem = number, problem
                else:
                    self._marked, self._rests_on = number, self.seat.head.position.number
                    if number == self._ready_mark:
                        self._answered = self._rests_on
            case changes.Ended():
                self._ended, self._rests_on = True, self.seat.head.position.number
            case Condition(trouble=trouble):
                if trouble and (self.condition is None or trouble != self.condition.trouble):
                    self._notice(trouble)
                self.condition = message
            case _:
                raise Malformed(f"{type(message).__name__} out of turn")
        self.seat.stir()

    def _notice(self, text: str) -> None:
        around = self.seat.around
        if around.boot_s() - self._noticed_s >= NOTICE_EVERY_S:
            self._noticed_s = around.boot_s()
            around.tell(Notice("volume_capture_failed", text, self.seat.service))


async def at_the_door(seat: Seat, upheavals: int, true: Callable[[], bool]) -> None:
    """Wait until that holds. Raises `CollaError("volume_unavailable")` if the pen is lost first, or the door stays closed."""
    why, closed_s = "", 0

    def decided() -> bool:
        nonlocal why
        if seat.upheavals != upheavals or seat.door.lost:
            why = seat.door.closed or SUPERSEDED
        return bool(why) or true()

    while not why and not await seat.until(decided, 1.0):
        closed = seat.door.why_closed(seat.around.boot_s())
        closed_s = closed_s + 1 if closed else 0
        if closed_s >= CLOSED_S_MAX:
            why = closed
    if why:
        raise CollaError("volume_unavailable", why)
