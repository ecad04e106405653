"""Manages all volume replicas on this node.

The manager performs the core's `VolumeEffect`s, serves the replication streams that the core has authorized,
and is the interface for the rest of the node. Each service has a directory with its store file. If the
service has run here, that directory also holds the live directories, which only the capture sidecar inspects.

Invariant: the effects for one volume replica are performed in order, but a fence takes effect as soon as it
is requested.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, TypeVar, assert_never

from colla.core.contract.effects import (
    DropSeat,
    FeedSeats,
    FenceSeat,
    FetchState,
    FollowPen,
    HoldPen,
    Notice,
    PutAside,
    SeatEffect,
    SetDoor,
)
from colla.core.contract.events import Request, SeatFailed, SeatStood, WriteAnswered
from colla.core.services.keeping.requests import HoldProgram
from colla.environments.bridge import changes
from colla.environments.bridge.changes import Change, Condition, Malformed
from colla.environments.runtime import remove_tree
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId, short
from colla.model.keeping import NOWHERE, Door, Position
from colla.node.chores import Chores
from colla.node.data import copying, wire
from colla.node.data.following import Following, at_the_door
from colla.node.data.seat import BROKEN_OFF, RUINED, Seat, Surroundings
from colla.node.data.standby import LIVE, Standby
from colla.node.data.versions import Store, Version, compared
from colla.node.durable_files import sync_folder
from colla.node.links import LinkStream

log = logging.getLogger(__name__)

SPARE = "spare-"
"""The name prefix of directories that are being staged or deleted. They are removed at startup."""
SPARED = "damaged"
"""Where the live directories are preserved after a corrupt volume replica has been reset to empty."""
ENDED_MAX = 1024
"""How many ended replicas are remembered, because their responses may still be in flight."""
OPENING_S = 10.0
STREAMS_MAX = 8
"""How many streams one volume replica serves concurrently."""
SNAPSHOT_WAIT_S = 3.0
HOLD_S = 600.0

T = TypeVar("T")
Asked = FenceSeat | FetchState | FollowPen | HoldPen | PutAside | DropSeat


class Snapshot:
    """A read-only view of a volume at one point in time. Later writes do not affect it."""

    def __init__(self, seat: Seat, version: Version) -> None:
        self._seat, self._store, self._version = seat, seat.store, version
        self.position = version.position
        self.size_bytes = version.tally.size_bytes

    async def changes(self) -> AsyncIterator[Change]:
        """Yield the volume's full contents in path order: each entry, followed by its non-zero pages.

        Raises:
            CollaError: The stored data is corrupt or cannot be read.
        """
        # Listing verifies the rows against the digest.
        await self._seat.inventory(self._version, own=False, store=self._store)
        async for portion in self._seat.read(
            self._version, self._store.plan(0, self._version.number), self._store
        ):
            for change in portion:
                yield change


class Data:
    """Owns this node's volume replicas, performs the core's volume effects and serves replication."""

    def __init__(self, folder: Path, around: Surroundings, ask: Callable[[Request], Awaitable[Any]]) -> None:
        self._folder, self._around, self._ask = folder, around, ask
        self._seats: dict[ServiceId, Seat] = {}
        self._turns: defaultdict[ServiceId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._fences: Counter[ServiceId] = Counter()
        self._to_feed: dict[ServiceId, FeedSeats] = {}
        self._feeds: defaultdict[ServiceId, dict[NodeId, asyncio.Task[None]]] = defaultdict(dict)
        self._streams: Counter[ServiceId] = Counter()
        self._followings: dict[ReplicaId, Following] = {}
        self._newest: dict[ServiceId, Following] = {}
        self._chores = Chores()
        self._standbys: dict[ServiceId, Standby] = {}
        self._loop = asyncio.get_running_loop()
        for left in (*folder.glob(f"{SPARE}*"), *folder.glob(f"[0-9a-f]*/{SPARE}*")):
            self._chores.spawn(_delete(left))

    async def close(self) -> None:
        """Fence all volume replicas, stop their background tasks and close their files."""
        self.fence_all()
        await self._chores.end()
        for seat in list(self._seats.values()):
            await seat.duties.end()
            await seat.close()

    def seat(self, service: ServiceId) -> Seat:
        """Return the service's volume replica on this node, creating an in-memory one without data if
        needed.
        """
        if service not in self._seats:
            self._seats[service] = Seat(service, self._folder / service.hex(), self._around, self.disk_bytes)
        return self._seats[service]

    def services(self) -> tuple[ServiceId, ...]:
        """Return the services whose volume is stored and open on this node."""
        return tuple(service for service, seat in self._seats.items() if seat.exists)

    def disk_bytes(self) -> int:
        """Return the disk space that all volume replicas on this node use, in bytes."""
        return sum(seat.disk_bytes for seat in self._seats.values())

    # -- the core's effects ---------------------------------------------------------------------------------

    def perform(self, effect: SeatEffect) -> None:
        """Start performing `effect` and return immediately. Any outcome is posted to the core as an event."""
        seat = self.seat(effect.service)
        if isinstance(effect, SetDoor):
            seat.door = effect.door
            if effect.door.confirmed >= 0:
                seat.confirm(Position(effect.door.ballot, effect.door.confirmed))
            seat.stir()
        elif isinstance(effect, FeedSeats):
            self._to_feed[seat.service] = effect
            self._feed(seat)
        elif isinstance(effect, Asked):
            if isinstance(effect, FenceSeat):
                self._fences[seat.service] += 1
                seat.fence()
            self._chores.spawn(self._conclude(seat, effect, self._fences[seat.service]))
        else:
            raise TypeError(f"unsupported volume effect: {effect!r}")

    def fence_all(self) -> None:
        """Fence every volume replica and close its output gate, because the core has stopped."""
        for seat in self._seats.values():
            self._fences[seat.service] += 1
            seat.door = Door()
            seat.fence()

    async def _conclude(self, seat: Seat, effect: Asked, fences: int) -> None:
        async with self._turns[seat.service]:
            try:
                if not isinstance(effect, PutAside):
                    seat.fence()
                    await seat.duties.end()
                await seat.open(make=isinstance(effect, FetchState | FollowPen | HoldPen))
                await seat.settle()
                self._stand_by(seat)
                await self._carry_out(seat, effect, lambda: fences != self._fences[seat.service])
            except Exception as error:
                if not isinstance(error, BROKEN_OFF):
                    log.exception("internal error while performing %s", type(effect).__name__)
                seat.fence()
                seat.failed(error)
                self._around.post(SeatFailed(effect.id, str(error) or "the other node stopped responding"))
            else:
                self._around.post(SeatStood(effect.id, seat.contents))

    async def _carry_out(self, seat: Seat, effect: Asked, overtaken: Callable[[], bool]) -> None:
        match effect:
            case FenceSeat(reader=reader):
                seat.partners = (reader,) if reader and not overtaken() else ()
            case FetchState(source=source, position=position):
                if overtaken():
                    raise _fenced()
                seat.partners = (source,)
                await _as_duty(seat, copying.fetch(seat, source, position))
                await seat.sync()
            case FollowPen(ballot=ballot):
                if not overtaken():
                    seat.role, seat.ballot, seat.partners = "follows", ballot, (ballot.node,)
            case HoldPen(ballot=ballot, ancestors=ancestors):
                if ancestors and ancestors[-1] != seat.head.position:
                    # The store was found corrupt and reset after the election. Under the new ballot, its
                    # empty state would override every other volume replica.
                    raise CollaError(
                        "volume_corrupt",
                        "The volume replica on this node changed unexpectedly during the election and may be corrupt.",
                        "Check this node's disk.",
                    )
                _spare_live(seat)
                await seat.run(seat.store.discard)
                await seat.run(partial(seat.store.seal, Position(ballot, seat.head.position.number)))
                await seat.settle()
                if not overtaken():
                    seat.role, seat.ballot = "writes", ballot
                    self._feed(seat)
                    if following := self._newest.get(seat.service):
                        following.resume()
            case PutAside():
                if seat.exists:
                    await seat.put_aside(effect.why, effect.answers, effect.until_ms)
            case DropSeat():
                await self._drop(seat, wholly=effect.branches or not seat.branches)
            case _:
                assert_never(effect)
        seat.stir()

    def _stand_by(self, seat: Seat) -> None:
        def free_bytes() -> int:
            taken = self.disk_bytes() + sum(one.size_bytes for one in self._standbys.values())
            return self._around.given_bytes() - taken

        def idle() -> bool:
            return seat.service not in self._newest or self._newest[seat.service].over

        if seat.exists and seat.service not in self._standbys:
            self._standbys[seat.service] = Standby(seat, free_bytes, idle, self._throw_away)
            self._chores.spawn(self._standbys[seat.service].run())

    def _feed(self, seat: Seat) -> None:
        wanted, feeds = self._to_feed.get(seat.service), self._feeds[seat.service]
        if wanted is None or seat.role != "writes" or seat.ballot != wanted.ballot:
            return
        seat.partners = wanted.seats
        for node in [node for node, feed in feeds.items() if node not in wanted.seats or feed.done()]:
            feeds.pop(node).cancel()
        for node in wanted.seats:
            if node not in feeds:
                feeds[node] = seat.duties.spawn(copying.Feed(seat, node).run())

    async def _drop(self, seat: Seat, *, wholly: bool) -> None:
        seat.upheavals += 1
        if wholly:
            await seat.close()
        else:
            seat.advance(await seat.run(seat.store.clear))
            seat.confirm(NOWHERE)
            await seat.sync()
        await seat.run(partial(self._throw_away, seat.folder if wholly else seat.folder / LIVE))
        if self._folder.exists():
            await seat.run(partial(sync_folder, self._folder))

    def _throw_away(self, folder: Path) -> None:
        """Rename the directory away immediately and delete it in the background.

        Thread-safe; raises `OSError`.
        """
        if folder.exists():
            # Rename it within its parent. Moving it elsewhere requires write permission on the directory
            # itself, which directories owned by containers do not grant.
            away = folder.rename(folder.with_name(_spare_name()))
            self._loop.call_soon_threadsafe(lambda: self._chores.spawn(_delete(away)))

    # -- replication streams --------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Serve a replication stream that `peer` opened.

        The stream is closed without reading or changing any data unless the core has authorized that peer.
        """
        seat = None
        async with contextlib.aclosing(wire.Line(stream, self._around.upload)) as line:
            try:
                opening = await line.hear(wire.Word, OPENING_S, wire.OPENING_BYTES_MAX)
                if not isinstance(opening, wire.Feeding | wire.Fetching | wire.PageWanted):
                    raise Malformed("the stream does not start with a request")
                seat = self._seats.get(opening.service)
                if seat is not None and peer in seat.partners and self._streams[seat.service] < STREAMS_MAX:
                    self._streams[seat.service] += 1
                    try:
                        await _serve(seat, opening, line)
                    finally:
                        self._streams[seat.service] -= 1
            except BROKEN_OFF as error:
                level = logging.WARNING if isinstance(error, Malformed) else logging.DEBUG
                log.log(level, "volume stream with %s failed: %r", short(peer), error)
                if seat is not None:
                    seat.failed(error)

    # -- running replicas -----------------------------------------------------------------------------------

    async def live_folder(self, service: ServiceId) -> Path:
        """Return the directory that will hold the volume's files for a replica that is about to start.

        If the service has a warm cache, the cache is moved there first.
        """
        seat, standby = self.seat(service), self._standbys.get(service)
        seat.ready = await standby.hand_over() if standby else None
        return seat.folder / LIVE

    def attach(self, service: ServiceId, replica: ReplicaId, where: Callable[[], Awaitable[str]]) -> None:
        """Start capturing the writes of a stateful replica that was just started or recovered.

        Args:
            get_socket_path: Returns the path of the Unix socket of the replica's capture sidecar.
        """
        if replica not in self._followings:
            for old in [one for one, following in self._followings.items() if following.over][:-ENDED_MAX]:
                del self._followings[old]
            following = self._followings[replica] = self._newest[service] = Following(
                self.seat(service), where
            )
            following.resume()

    def ready(self, replica: ReplicaId) -> None:
        """Record that the replica has finished starting and now serves requests."""
        if following := self._followings.get(replica):
            following.ready()

    async def ended(self, replica: ReplicaId) -> None:
        """Record that the replica has exited, and wait until its last writes are synced and reported to the
        core.
        """
        if following := self._followings.get(replica):
            await following.end()

    def keeps(self, service: ServiceId) -> bool:
        """Return whether a stateful replica of the service has run on this node since the node started."""
        return service in self._newest

    def closed(self, service: ServiceId, replica: ReplicaId) -> str:
        """Return why requests must not reach the replica, or "" if they may or if it has no volume."""
        following = self._followings.get(replica)
        return following.closed() if following and following.seat.service == service else ""

    async def confirmed(self, service: ServiceId, replica: ReplicaId) -> None:
        """Wait until everything the replica has written so far is committed and the output gate is open.

        Returns at once for a replica without a volume. Slow replication has no timeout.

        Raises:
            CollaError: `volume_unavailable` if this node stops being primary, capture fails, or the gate
                stays closed for 15 s. The message is a sentence fragment. The caller must then discard the
                pending response.

        Source: output commit (Remus, NSDI 2008).
        """
        following = self._followings.get(replica)
        if following and following.seat.service == service:
            await following.confirmed()

    def condition(self, service: ServiceId) -> Condition | None:
        """Return the capture sidecar's latest status report, or None if the service is not running here."""
        following = self._newest.get(service)
        return following.condition if following and not following.over else None

    # -- user operations ------------------------------------------------------------------------------------

    async def _opened(self, service: ServiceId) -> Seat:
        seat = self.seat(service)
        if not seat.exists:
            async with self._turns[service]:
                await seat.open(make=False)
        return seat

    async def drop_branch(self, service: ServiceId, name: str) -> None:
        """Delete a branch of the service's volume.

        Raises `CollaError` (`no_such_branch`) if it is not here.
        """
        seat = await self._opened(service)
        _branch(seat, name)
        await seat.drop_branches(lambda branch: branch.name == name)

    @contextlib.asynccontextmanager
    async def snapshot(self, service: ServiceId, branch: str = "") -> AsyncIterator[Snapshot]:
        """Pin and yield a view of the named branch or, by default, of the volume's committed state.

        If this node does not know the commit position, the view shows the newest local state, which includes
        every committed write.

        Raises:
            CollaError: `no_data` or `no_such_branch`.
        """
        seat = await self._opened(service)
        with seat.pinned(_branch(seat, branch) if branch else seat.head) as version:
            confirmed = branch or await seat.until(
                lambda: seat.role == "fenced" or seat.warm.number >= version.number, SNAPSHOT_WAIT_S
            )
            knows = seat.role == "writes" and seat.warm.position == Position(seat.ballot, seat.door.confirmed)
            with seat.pinned(seat.warm if knows and not confirmed else version) as chosen:
                yield Snapshot(seat, chosen)

    async def replace(self, service: ServiceId, whole: AsyncIterable[Change], why: str) -> str:
        """Replace the volume's contents with `full_tree` and wait for the commit. Call this on the primary.

        The service is suspended only after the new contents have been read and validated.

        Args:
            full_tree: The complete new contents. Any exception that it raises is propagated.
            reason: The description of the branch that preserves the previous contents.

        Returns:
            The name of that branch, or "" if the volume had never been written.

        Raises:
            CollaError: The data is invalid or too large, the disk fails, or this node is no longer primary.
        """
        seat, folder = await self._opened(service), self._folder / _spare_name()
        staged = await seat.run(partial(Store, folder / "staged.db"))
        try:
            version = await _stage(seat, staged, whole)
            try:
                await self._ask(HoldProgram(service, HOLD_S))
                return await _as_duty(seat, _replace(seat, staged, version, why))
            finally:
                # If the request is refused, there is no suspension to lift.
                with contextlib.suppress(CollaError):
                    await self._ask(HoldProgram(service, 0))
        finally:
            await seat.run(staged.close)
            await _delete(folder)


def _spare_live(seat: Seat) -> None:
    """Preserve the live directories of a corrupt volume replica. Raises `OSError`.

    They may hold the last intact copy of the data, and the next materialization would empty them.
    """
    live, spared = seat.folder / LIVE, seat.folder / SPARED
    if (
        seat.head.position == NOWHERE
        and (seat.folder / RUINED).exists()
        and live.exists()
        and not spared.exists()
    ):
        live.rename(spared)
        text = (
            f"The volume replica on this node was corrupt. The service's last files are in {spared}. To recover them, pack the directories there with tar and run `colla volume restore --from`."
        )
        seat.around.tell(Notice("volume_corrupt", text, seat.service))


async def _serve(
    seat: Seat, opening: wire.Feeding | wire.Fetching | wire.PageWanted, line: wire.Line
) -> None:
    match opening:
        case wire.Feeding(ballot=ballot):
            if seat.role == "follows" and seat.ballot == ballot:
                seat.duties.cancel()  # The previous stream may not have noticed yet that it is dead.
                await _as_duty(seat, copying.follow(seat, line))
        case wire.Fetching(position=position):
            if seat.role == "fenced" and seat.head.position == position:
                await _as_duty(seat, copying.hand_out(seat, line))
        case wire.PageWanted(page=page):
            await line.say(wire.Page(await seat.run(partial(seat.store.page, page))))
            await line.until_closed()
        case _:
            assert_never(opening)


async def _as_duty(seat: Seat, work: Coroutine[Any, Any, T]) -> T:
    """Run `work` as a task that fencing cancels. Raises `CollaError` (`no_primary`) if that happens."""
    outcome: list[T | Exception] = []

    async def duty() -> None:
        try:
            async with seat.changing:
                outcome.append(await work)
        except Exception as error:
            outcome.append(error)

    running = seat.duties.spawn(duty())
    running.add_done_callback(lambda _: work.close())
    try:
        await asyncio.wait([running])
    finally:
        running.cancel()
    result = outcome[0] if outcome else _fenced()
    if isinstance(result, Exception):
        raise result
    return result


async def _stage(seat: Seat, staged: Store, whole: AsyncIterable[Change]) -> Version:
    portion: list[Change] = []
    bytes_max, portion_bytes = seat.around.bytes_max(seat.service), 0

    async def written() -> None:
        await seat.run(partial(staged.write, portion, seat.room_bytes))
        if 0 < bytes_max < staged.open_version.tally.size_bytes:
            hint = "Raise `size` in [volume] and deploy again."
            raise CollaError("too_large", "The data exceeds the size limit of the service's volume.", hint)

    try:
        async for change in whole:
            frame = changes.encode(change)
            changes.decode(frame[changes.LENGTH.size :])
            portion.append(change)
            if (portion_bytes := portion_bytes + len(frame)) >= wire.PIECE_BYTES:
                await written()
                portion, portion_bytes = [], 0
        await written()
    except Malformed as error:
        raise CollaError(
            "bad_volume_data", f"The data cannot be stored in the volume: {error}.", "Nothing was changed."
        ) from error
    return await seat.run(partial(staged.seal, NOWHERE))


async def _replace(seat: Seat, staged: Store, version: Version, why: str) -> str:
    if seat.role != "writes":
        raise _fenced()
    seat.upheavals += 1
    await seat.run(seat.store.discard)
    await seat.settle()
    had, wanted = (
        await seat.inventory(seat.head, own=True),
        await seat.inventory(version, own=False, store=staged),
    )
    async for portion in seat.read(version, compared(had, wanted), staged):
        await seat.write(partial(seat.store.write, portion))
    name = await seat.put_aside(why) if seat.head.position.number else ""
    position = Position(seat.ballot, seat.head.position.number + 1)
    seat.advance(await seat.run(partial(seat.store.seal, position)))
    await at_the_door(seat, seat.upheavals, lambda: seat.door.confirmed >= position.number)
    seat.around.post(WriteAnswered(seat.service))
    return name


def _branch(seat: Seat, name: str) -> Version:
    for branch, version in seat.branches:
        if branch.name == name:
            return version
    raise CollaError(
        "no_such_branch", f"This node has no branch named {name!r}.", "`colla volume inspect` lists them."
    )


def _spare_name() -> str:
    return SPARE + secrets.token_hex(8)


def _fenced() -> CollaError:
    return CollaError(
        "no_primary",
        "The volume's primary changed during the operation.",
        "Check the volume with `colla volume inspect`, then try again.",
    )


async def _delete(folder: Path) -> None:
    try:
        await asyncio.to_thread(remove_tree, folder)
    except (OSError, RecursionError) as error:
        log.warning("cannot delete the unused directory %s: %s", folder, error)
