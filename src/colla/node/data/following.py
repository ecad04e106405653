"""The node's side of the session with a replica's capture sidecar (see `colla.capture.protocol`).

The node materializes the volume into the live directories, stores the change batches that the sidecar sends,
and issues flush barriers for the output gate.

Invariants:
- Changes are accepted only while this node is primary, and never again once the volume has reached a state
  that this replica did not write.
- A batch gets the next segment number when it is complete. A batch that changes nothing gets none.
- Everything that the sidecar sends is untrusted input.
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
"""How long a response waits at a closed output gate. This is longer than removing a dead voter takes."""
LAST_BATCH_S = 10.0
"""How long to wait for data that is still in the socket after the replica has exited."""
NOTICE_EVERY_S = 60.0
SUPERSEDED = "another node has written to the volume in the meantime"


class Connection:
    """Sends and receives messages on a capture sidecar's Unix socket.

    Methods raise `OSError` or `MalformedMessageError`. This class avoids asyncio streams, which would discard
    the sidecar's last batch if a barrier is sent just after the sidecar exits.
    """

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        self.heard: deque[changes.Message] = deque()
        self._frames = changes.Frames()
        self._loop = asyncio.get_running_loop()

    async def hear(self) -> changes.Message:
        """Return the sidecar's next message. Raises `ConnectionResetError` if it has closed the socket."""
        while not self.heard:
            await asyncio.sleep(0)  # Yield, so that a busy sidecar cannot starve the event loop.
            if not (data := await self._loop.sock_recv(self.socket, wire.PIECE_BYTES)):
                raise ConnectionResetError("the capture sidecar closed the connection")
            self.heard.extend(self._frames.feed(data))
        return self.heard.popleft()

    async def say(self, frames: bytes) -> None:
        """Send already encoded messages to the sidecar."""
        await self._loop.sock_sendall(self.socket, frames)


class Following:
    """Stores the file changes that one replica's capture sidecar reports, and gates the replica's responses.

    It exists from the replica's launch until some time after its exit.
    """

    def __init__(self, seat: Seat, where: Callable[[], Awaitable[str]]) -> None:
        """`get_socket_path` returns the path of the sidecar's socket or raises `CollaError`."""
        self.seat = seat
        self.condition: Condition | None = None
        self.over = False
        """Whether the replica has exited and no more changes will arrive."""
        self._where, self._path = where, ""
        self._upheavals = seat.upheavals
        self._talk: asyncio.Task[None] | None = None
        self._connected = self._ending = self._ended = False
        self._wanted = self._asked = self._marked = self._refused = self._ready_mark = 0
        """Sequence numbers of flush barriers."""
        self._problem = ""
        self._rests_on = 0
        """The newest segment at the time when the last barrier completed."""
        self._answered = seat.head.position.number
        self._noticed_s = float("-inf")
        self._broken_s: float | None = None
        """Since when sessions have been failing while a barrier is pending, in seconds since boot."""

    @property
    def superseded(self) -> bool:
        """Whether the volume has since changed to a state that this replica did not write."""
        return self._upheavals != self.seat.upheavals

    def resume(self) -> None:
        """Connect to the sidecar, if this node is primary and no session is running."""
        if self.seat.role == "writes" and (self._talk is None or self._talk.done()):
            self._answered = self._answered or self.seat.head.position.number
            self._talk = self.seat.duties.spawn(self._keep_talking(self.seat.ballot))

    def ready(self) -> None:
        """Mark the writes made so far as startup writes, which do not count as acknowledged to a client."""
        if not self._wanted:
            self._ready_mark = self._mark()

    async def end(self) -> None:
        """Finish after the replica has exited: wait until its last batch, if one arrives, is synced."""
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

    # -- output gate ----------------------------------------------------------------------------------------

    def closed(self) -> str:
        """Return why no traffic may reach or leave the replica, or "" if the output gate is open."""
        return self.seat.door.why_closed(self.seat.around.boot_s()) or (SUPERSEDED if self.superseded else "")

    async def confirmed(self) -> None:
        """Wait until the replica's writes so far are committed. See `VolumeManager.wait_replicated`."""
        seat, mark = self.seat, self._mark()
        await at_the_door(
            seat,
            self._upheavals,
            lambda: self._marked >= mark or self._ended or self._refused >= mark or self.over,
        )
        if self._marked < mark and not self._ended:
            why = "the service exited before its writes were stored"
            raise CollaError("volume_unavailable", self._problem if self._refused >= mark else why)
        number = self._rests_on
        await at_the_door(seat, self._upheavals, lambda: seat.door.confirmed >= number and not self.closed())
        if number > self._answered:
            self._answered = number
            seat.around.post(WriteAnswered(seat.service))

    def _mark(self) -> int:
        """Return the number of the next flush barrier. All callers share it until it is sent."""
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
            await asyncio.Future()  # Messages that the sidecar sent before closing must still be read.

    # -- the session ----------------------------------------------------------------------------------------

    async def _keep_talking(self, ballot: PenBallot) -> None:
        seat, pause_s = self.seat, AGAIN_FIRST_S
        while seat.ballot == ballot and not (self._ending or self._ended or self.superseded):
            try:
                async with seat.changing:
                    await self._connect(ballot)
            except (Malformed, PageDamaged) as error:
                self._refused, self._problem = self._wanted, f"the service's writes cannot be stored: {error}"
                self._notice(f"The service's writes cannot be stored: {error}")
                seat.stir()
            except BROKEN_OFF as error:
                log.debug("volume of %s: capture session failed: %r", short(seat.service), error)
                seat.failed(error)
                self._broke_off()
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, AGAIN_MAX_S)

    def _broke_off(self) -> None:
        """Fail pending barriers if sessions keep failing.

        The gate stays open, so no other timeout applies.
        """
        if self._wanted <= self._marked:
            return
        now_s, trouble = self.seat.around.boot_s(), self.condition.trouble if self.condition else ""
        self._broken_s = self._broken_s or now_s
        if now_s - self._broken_s >= CLOSED_S_MAX:
            self._refused, self._problem = self._wanted, trouble or "the service's writes cannot be captured"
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
                raise Malformed("the sidecar did not start with a hello message")
            await seat.run(seat.store.discard)
            await seat.settle()
            unmended, listed = seat.unmended, set(damaged := seat.store.damaged)
            ready, seat.ready = seat.ready, None
            if hello.laid:
                await self._say(connection, (await seat.inventory(seat.head, own=True)).messages())
            else:
                await self._lay(connection, seat.head, ready=ready == seat.head)
            # If no other node has a corrupt page, the live directories still do. Reconnecting compares them
            # with the store and restores it.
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
        """Write changes to the store and commit them at a consistency point. Runs on the store's thread."""
        store = self.seat.store
        head = store.cover.head
        if self.seat.ballot != ballot:
            return head  # Fenced: the start of this batch may have been discarded.
        with store.together():
            store.write([one for one in batch if isinstance(one, Change)], room_bytes)
            tally = store.open_version.tally
            # A correct sidecar stops at the limit, but within a batch a new file may arrive before the file
            # that it replaces is deleted.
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
                raise Malformed(f"unexpected {type(message).__name__} message")
        self.seat.stir()

    def _notice(self, text: str) -> None:
        around = self.seat.around
        if around.boot_s() - self._noticed_s >= NOTICE_EVERY_S:
            self._noticed_s = around.boot_s()
            around.tell(Notice("volume_capture_failed", text, self.seat.service))


async def at_the_door(seat: Seat, upheavals: int, true: Callable[[], bool]) -> None:
    """Wait until `predicate` is true, provided that this node remains the volume's primary.

    Raises:
        CollaError: `volume_unavailable` if the primary lease is lost, the volume is no longer at
            `generation`, or the output gate stays closed for `GATE_CLOSED_S_MAX` seconds.
    """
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
