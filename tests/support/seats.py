"""Real volume replicas on real files, with in-memory streams, a scripted sidecar and a minimal fake core."""

from __future__ import annotations

import asyncio
import itertools
import math
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from link_streams import MemoryStream, stream_pair
from patience import eventually

from colla.core.contract.effects import FeedSeats, FollowPen, HoldPen, SetDoor
from colla.core.contract.events import Event, SeatFailed, SeatStood, SegmentKept
from colla.environments.bridge import changes
from colla.environments.bridge.changes import FILE, PAGE_BYTES, Change, Entry, Gone, Pages
from colla.environments.bridge.escort import Escort, Kept
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.keeping import Door, PenBallot, Position
from colla.node.chores import Chores
from colla.node.data import Data, Surroundings, Upload
from colla.node.data.following import Connection

SERVICE = ServiceId(b"s" * 16)
Tree = dict[bytes, tuple[Entry, bytes]]
_numbers = itertools.count(1)


def applied(tree: Tree, batch: Iterable[Change]) -> Tree:
    """Return the tree that results from applying `batch`: a naive reference model."""
    tree = dict(tree)
    for change in batch:
        entry, data = tree.get(change.path, (None, b""))
        if isinstance(change, Pages):
            at = change.first * PAGE_BYTES
            tree[change.path] = (entry, data[:at] + change.data + data[at + len(change.data) :])
            continue
        if isinstance(change, Gone) or (entry and entry.kind != change.kind):
            tree = {
                path: one for path, one in tree.items() if not (path + b"/").startswith(change.path + b"/")
            }
        if isinstance(change, Entry):
            tree[change.path] = (change, data[: change.size].ljust(change.size, b"\0"))
    return tree


def file(path: bytes, data: bytes) -> list[Change]:
    step = changes.BLOCK_BYTES
    pages = [Pages(path, at // PAGE_BYTES, data[at : at + step]) for at in range(0, len(data), step)]
    return [Entry(path, FILE, size=len(data)), *pages]


class Home:
    """The volume storage of one node.

    `on_write` observes the target and the data of each write on outgoing streams. A write is committed once
    `quorum_size` volume replicas have it.
    """

    def __init__(self, folder: Path, homes: dict[NodeId, Home]) -> None:
        self.folder, self.homes = folder, homes
        self.node = NodeId(folder.name.encode().ljust(32))
        homes[self.node] = self
        self.events: list[Event] = []
        self.notices: list[str] = []
        self.requests: list[object] = []
        self.kept: dict[NodeId, Position] = {}
        self.enough, self.sent_bytes, self.bytes_max, self.given_bytes = 2, 0, 1 << 34, 1 << 34
        self.on_write: Callable[[Home, bytes], Awaitable[object]] | None = None
        self.chores = Chores()
        self.start()

    def start(self) -> None:
        async def ask(request: object) -> None:
            self.requests.append(request)

        around = Surroundings(
            self.node, self._post, self._open, lambda notice: self.notices.append(notice.kind), time.monotonic,
            lambda _: self.bytes_max, lambda: self.given_bytes, Upload(lambda: 0),
        )  # fmt: skip
        self.data = Data(self.folder, around, ask)
        self.seat = self.data.seat(SERVICE)

    def _post(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, SegmentKept):
            self.kept[event.seat] = event.position
            self._confirm()

    def _confirm(self) -> None:
        if len(self.kept) >= self.enough:
            at = sorted(self.kept.values())[-self.enough]
            self.data.perform(SetDoor(SERVICE, Door(at.ballot, at.number, math.inf, "")))

    async def _open(self, node: NodeId) -> MemoryStream:
        async def written(data: bytes) -> bytes:
            if self.on_write:
                await self.on_write(self.homes[node], data)
            self.sent_bytes += len(data)
            return data

        ours, theirs = stream_pair()
        ours.on_write = written
        self.chores.spawn(self.homes[node].data.serve(self.node, theirs))
        return ours

    def told(self, kind: Any) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]

    async def do(self, effect: Any, *more: object) -> Any:
        """Perform an effect and return the event that reports its outcome."""
        self.data.perform(effect(SERVICE, number := next(_numbers), *more))
        return (
            await eventually(lambda: [one for one in self.told(SeatStood | SeatFailed) if one.id == number])
        )[0]

    async def hold(self, *fed: Home) -> None:
        """Become primary with a new ballot, and replicate to `standbys`."""
        stood = await self.do(HoldPen, PenBallot(0, next(_numbers), self.node), ())
        self.kept = {self.node: stood.contents.position}
        self._confirm()
        await self.feed(*fed)

    async def feed(self, *fed: Home) -> None:
        for home in fed:
            if home.seat.ballot != self.seat.ballot:
                await home.do(FollowPen, self.seat.ballot)
        self.data.perform(FeedSeats(SERVICE, self.seat.ballot, tuple(home.node for home in fed)))

    async def reached(self, *homes: Home) -> None:
        await eventually(lambda: all(self.kept.get(home.node) == self.seat.head.position for home in homes))

    async def tree(self, branch: str = "") -> Tree:
        async with self.data.snapshot(SERVICE, branch) as snapshot:
            return applied({}, [change async for change in snapshot.changes()])

    async def launch(self) -> Follower:
        """Start a fake sidecar with empty directories, and materialize the volume into it."""
        follower = Follower(self)
        await follower.accept(changes.Hello(laid=False), changes.Listed())
        while not isinstance(message := await follower.line.hear(), changes.Go):
            follower.tree = applied(follower.tree, [message])
        follower.fresh = message.fresh
        return follower


class Follower:
    """A capture sidecar that the test controls."""

    def __init__(self, home: Home) -> None:
        self.home, self.replica, self.fresh = home, ReplicaId(next(_numbers).to_bytes(16)), False
        self.tree: Tree = {}
        self.line, self._listener = Connection(), socket.socket(socket.AF_UNIX)
        self._listener.bind("")
        self._listener.listen()
        self._listener.setblocking(False)
        home.chores.spawn(asyncio.sleep(math.inf)).add_done_callback(lambda _: self.die())
        self.attach()

    def attach(self) -> None:
        self.home.data.attach(SERVICE, self.replica, lambda: asyncio.sleep(0, self._listener.getsockname()))

    def die(self) -> None:
        self._listener.close()
        self.line.socket.close()

    async def accept(self, *greeting: changes.Message) -> None:
        self.line.socket.close()
        self.line.socket, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        await self.say(*greeting)

    async def again(self) -> changes.Inventory:
        """Accept the next connection, and return the inventory that the node sends."""
        await self.accept(changes.Hello(laid=True))
        inventory = changes.Inventory()
        while not inventory.take(await self.line.hear()):
            pass
        return inventory

    async def say(self, *messages: changes.Message) -> None:
        for message in messages:
            await self.line.say(changes.encode(message))

    async def answer(self, *batch: Change) -> asyncio.Future[None]:
        """Send a batch of changes, and return a future that completes when a response may be released."""
        held = asyncio.ensure_future(self.home.data.confirmed(SERVICE, self.replica))
        mark = await self.line.hear()
        self.tree = applied(self.tree, batch)
        await self.say(*batch, changes.Cut(), changes.Marked(mark.number))
        return held

    async def commit(self, *batch: Change) -> None:
        await (await self.answer(*batch))


class Nobody:
    """A freezer that does nothing, for tests that write the files themselves and never during a flush."""

    def pids(self) -> list[int]:
        return []

    def freeze(self, until: float) -> bool:
        return True

    def thaw(self) -> None:
        pass

    def abandon(self, why: str) -> None:
        raise AssertionError(why)


@asynccontextmanager
async def really_followed(home: Home) -> AsyncIterator[tuple[Path, Callable[[], Awaitable[None]]]]:
    """Yield a directory that the real sidecar captures, and a function that waits until it is replicated."""
    root, replica = await home.data.live_folder(SERVICE), ReplicaId(next(_numbers).to_bytes(16))
    root.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")
        listener.listen()
        kept = Kept(root=str(root), folders=["data"], ignore=[], bytes_max=home.bytes_max)
        escort = Escort(kept, listener.fileno(), Nobody())
        home.data.attach(SERVICE, replica, lambda: asyncio.sleep(0, listener.getsockname()))
        try:
            assert await asyncio.to_thread(escort.until_laid), escort.problem
            yield root / "data", lambda: home.data.confirmed(SERVICE, replica)
        finally:
            await asyncio.to_thread(escort.end)
            await home.data.ended(replica)


@asynccontextmanager
async def three_homes(base: Path) -> AsyncIterator[list[Home]]:
    known: dict[NodeId, Home] = {}
    homes = [Home(base / "seats" / name, known) for name in "abc"]
    try:
        yield homes
    finally:
        for home in homes:
            await home.data.close()
        for home in homes:
            await home.chores.end()
