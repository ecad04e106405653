"""All seats of this computer: performs the core's `SeatEffect`s, lets in the streams that it allows, and answers the rest of the node.

Each service has a folder with the seat's file and, where its program has run, the live folders, into which only the follower looks.
Invariant: a seat's effects are performed one after the other, but a fence stands from the moment in which it is asked for.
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
"""So begins the name of what is on its way in or out, and goes at the next start."""
SPARED = "damaged"
"""The live folders of a seat that was ruined, and goes on from nothing."""
ENDED_MAX = 1024
"""Replicas that are remembered after their end, for their answers that are still on the way."""
OPENING_S = 10.0
STREAMS_MAX = 8
"""That one seat serves at a time."""
SNAPSHOT_WAIT_S = 3.0
HOLD_S = 600.0

T = TypeVar("T")
Asked = FenceSeat | FetchState | FollowPen | HoldPen | PutAside | DropSeat


class Snapshot:
    """One state, which stays as it is."""

    def __init__(self, seat: Seat, version: Version) -> None:
        self._seat, self._store, self._version = seat, seat.store, version
        self.position = version.position
        self.size_bytes = version.tally.size_bytes

    async def changes(self) -> AsyncIterator[Change]:
        """What makes it from nothing: by their paths, each file followed by its pages but those of zeros. Raises `CollaError`."""
        await self._seat.inventory(self._version, own=False, store=self._store)  # That checks the rows.
        async for portion in self._seat.read(
            self._version, self._store.plan(0, self._version.number), self._store
        ):
            for change in portion:
                yield change


class Data:
    """See the module's docstring."""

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
        self.fence_all()
        await self._chores.end()
        for seat in list(self._seats.values()):
            await seat.duties.end()
            await seat.close()

    def seat(self, service: ServiceId) -> Seat:
        """Perhaps one that has nothing on the disk."""
        if service not in self._seats:
            self._seats[service] = Seat(service, self._folder / service.hex(), self._around, self.disk_bytes)
        return self._seats[service]

    def services(self) -> tuple[ServiceId, ...]:
        """Those of which this computer has data."""
        return tuple(service for service, seat in self._seats.items() if seat.exists)

    def disk_bytes(self) -> int:
        """What all seats take."""
        return sum(seat.disk_bytes for seat in self._seats.values())

    # -- the core's effects ---------------------------------------------------------------------------------

    def perform(self, effect: SeatEffect) -> None:
        """Returns at once; outcomes are posted."""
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
            raise TypeError(f"no performer for {effect!r}")

    def fence_all(self) -> None:
        """The agents have ended: nothing that they allowed holds."""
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
                    log.exception("a fault of colla while performing %s", type(effect).__name__)
                seat.fence()
                seat.failed(error)
                self._around.post(SeatFailed(effect.id, str(error) or "the other computer fell silent"))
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
                    # It was ruined since the core looked: under the new ballot, nothing would outweigh all.
                    raise CollaError(
                        "volume_corrupt",
                        "This computer's copy of the data is not what it was.",
                        "Check its disk.",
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
        """It is gone at once, and deleted in the background. From any thread; raises `OSError`."""
        if folder.exists():
            # Within its own folder: moving it to another takes a right to write to it, which those of containers do not give.
            away = folder.rename(folder.with_name(_spare_name()))
            self._loop.call_soon_threadsafe(lambda: self._chores.spawn(_delete(away)))

    # -- other seats ----------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """A stream that another computer has opened. Unless the core has named that one, it learns and changes nothing."""
        seat = None
        async with contextlib.aclosing(wire.Line(stream, self._around.upload)) as line:
            try:
                opening = await line.hear(wire.Word, OPENING_S, wire.OPENING_BYTES_MAX)
                if not isinstance(opening, wire.Feeding | wire.Fetching | wire.PageWanted):
                    raise Malformed("no opening")
                seat = self._seats.get(opening.service)
                if seat is not None and peer in seat.partners and self._streams[seat.service] < STREAMS_MAX:
                    self._streams[seat.service] += 1
                    try:
                        await _serve(seat, opening, line)
                    finally:
                        self._streams[seat.service] -= 1
            except BROKEN_OFF as error:
                level = logging.WARNING if isinstance(error, Malformed) else logging.DEBUG
                log.log(level, "data from or for %s: %r", short(peer), error)
                if seat is not None:
                    seat.failed(error)

    # -- programs -------------------------------------------------------------------------------------------

    async def live_folder(self, service: ServiceId) -> Path:
        """Where an environment has what the program keeps that is about to be started."""
        seat, standby = self.seat(service), self._standbys.get(service)
        seat.ready = await standby.hand_over() if standby else None
        return seat.folder / LIVE

    def attach(self, service: ServiceId, replica: ReplicaId, where: Callable[[], Awaitable[str]]) -> None:
        """A replica that keeps data was started, or found running. `where` tells its follower's socket."""
        if replica not in self._followings:
            for old in [one for one, following in self._followings.items() if following.over][:-ENDED_MAX]:
                del self._followings[old]
            following = self._followings[replica] = self._newest[service] = Following(
                self.seat(service), where
            )
            following.resume()

    def ready(self, replica: ReplicaId) -> None:
        """Its program has begun to serve."""
        if following := self._followings.get(replica):
            following.ready()

    async def ended(self, replica: ReplicaId) -> None:
        """It has ended. Returns when the core has been told of its last batch."""
        if following := self._followings.get(replica):
            await following.end()

    def keeps(self, service: ServiceId) -> bool:
        """Whether a program of it that keeps data has run here."""
        return service in self._newest

    def closed(self, service: ServiceId, replica: ReplicaId) -> str:
        """Why requests must not reach the program; empty if they may, or it keeps nothing."""
        following = self._followings.get(replica)
        return following.closed() if following and following.seat.service == service else ""

    async def confirmed(self, service: ServiceId, replica: ReplicaId) -> None:
        """Wait until all that the program has committed by now is confirmed, and the door is open; for as long as the upload takes.

        Raises `CollaError("volume_unavailable")` with the reason, as the end of a sentence: what was read from the program must not leave then.
        """
        following = self._followings.get(replica)
        if following and following.seat.service == service:
            await following.confirmed()

    def condition(self, service: ServiceId) -> Condition | None:
        """How the data are captured; None unless the program runs here."""
        following = self._newest.get(service)
        return following.condition if following and not following.over else None

    # -- people ---------------------------------------------------------------------------------------------

    async def _opened(self, service: ServiceId) -> Seat:
        seat = self.seat(service)
        if not seat.exists:
            async with self._turns[service]:
                await seat.open(make=False)
        return seat

    async def drop_branch(self, service: ServiceId, name: str) -> None:
        """Raises `CollaError("no_such_branch")`."""
        seat = await self._opened(service)
        _branch(seat, name)
        await seat.drop_branches(lambda branch: branch.name == name)

    @contextlib.asynccontextmanager
    async def snapshot(self, service: ServiceId, branch: str = "") -> AsyncIterator[Snapshot]:
        """That branch, or the confirmed state; where nobody says what is confirmed, the newest, which lacks nothing that was.

        Raises `CollaError`: `no_data`, `no_such_branch`.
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
        """On the pen's holder: the state becomes the one that `whole` makes from nothing. Returns, when that is confirmed, the name of
        the branch with the former one (empty if there was none).

        The program is stopped only when all is read and sound. Raises `CollaError`; also whatever `whole` raises.
        """
        seat, folder = await self._opened(service), self._folder / _spare_name()
        staged = await seat.run(partial(Store, folder / "staged.db"))
        try:
            version = await _stage(seat, staged, whole)
            try:
                await self._ask(HoldProgram(service, HOLD_S))
                return await _as_duty(seat, _replace(seat, staged, version, why))
            finally:
                # Whoever is refused holds nothing.
                with contextlib.suppress(CollaError):
                    await self._ask(HoldProgram(service, 0))
        finally:
            await seat.run(staged.close)
            await _delete(folder)


def _spare_live(seat: Seat) -> None:
    """They may be the last sound copy, and the next laying would empty them. Raises `OSError`."""
    live, spared = seat.folder / LIVE, seat.folder / SPARED
    if (
        seat.head.position == NOWHERE
        and (seat.folder / RUINED).exists()
        and live.exists()
        and not spared.exists()
    ):
        live.rename(spared)
        text = (
            f"The copy of its data on this computer was damaged. What its program had last is in {spared}: "
            "pack the folders in there with tar, for `colla volume restore --from`."
        )
        seat.around.tell(Notice("volume_corrupt", text, seat.service))


async def _serve(
    seat: Seat, opening: wire.Feeding | wire.Fetching | wire.PageWanted, line: wire.Line
) -> None:
    match opening:
        case wire.Feeding(ballot=ballot):
            if seat.role == "follows" and seat.ballot == ballot:
                seat.duties.cancel()  # The stream before it may not know that it is dead.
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
    """Do that, unless the seat is fenced meanwhile."""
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
            raise CollaError("too_large", "These data are more than the service may keep.", hint)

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
            "bad_volume_data", f"These data cannot be kept: {error}.", "Nothing was changed."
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
        "no_such_branch", f"This computer has no branch {name!r}.", "`colla volume inspect` lists them."
    )


def _spare_name() -> str:
    return SPARE + secrets.token_hex(8)


def _fenced() -> CollaError:
    return CollaError(
        "no_primary",
        "The right to write these data has changed hands meanwhile.",
        "Look at `colla volume inspect`, then repeat.",
    )


async def _delete(folder: Path) -> None:
    try:
        await asyncio.to_thread(remove_tree, folder)
    except (OSError, RecursionError) as error:
        log.warning("%s is needed no more, and cannot be deleted: %s", folder, error)
