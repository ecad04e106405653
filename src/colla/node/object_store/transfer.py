"""Objects on their way between nodes: giving chunks to others, and fetching an object from whoever holds it.

The one who wants opens a two-way stream and sends any number of `Want`s, each a frame of a 4-byte big-endian length
and msgpack. The other answers every chunk in the order asked: a frame `Found`, followed by that many bytes, or a
frame `NotHeld`. A manifest is asked for like any chunk, since the object's id is its hash. Whoever wants ends the
stream; the other then ends it too. The right to ask at all is the link's business: only nodes of members open
streams.

An object is fetched in stages, since only its manifest says what it consists of: the manifest, the manifests of its
parts if it has any, the chunks. Several holders are asked at once, each on a stream with several chunks asked for
ahead. A holder that fails, stalls or gives wrong bytes is dropped, and what it was asked for goes to the others. A
holder with nothing left to do asks for what another has kept waiting, so that one slow holder does not hold up the
end.

Invariants: every length is checked before memory is taken, and every chunk is verified; memory is bounded by a chunk
per stream and `WRITES_WAITING_MAX` on their way to the disk. Whatever arrived is kept when a fetch fails or the
process ends, and the next fetch asks only for the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Protocol

import msgspec
from msgspec import Meta

from colla.model.ids import KEY_BYTES, NodeId, ObjectId, digest
from colla.model.manifest import CHUNK_BYTES_MAX, BadManifest, Chunk, ChunkId, Piece
from colla.node.links import LinkError, LinkStream
from colla.node.links.framing import FrameError, FrameReader, encode_frame
from colla.node.object_store.chunk_store import (
    ChunkNotHeld,
    CorruptChunk,
    FetchFailed,
    HolderOutcome,
    ObjectIncomplete,
)
from colla.node.object_store.store import ObjectStore, OnProgress, Progress

OBJECT_STREAM = "object"
WANTED_MAX = 64
"""Chunks in one request."""
REQUEST_BYTES_MAX = 4096
"""Enough for a request of `WANTED_MAX` chunks."""
READ_BYTES = 256 * 1024
WRITE_BYTES = 256 * 1024
"""Bytes per write: a link copies and encrypts these in one go."""
IDLE_TIMEOUT_S = 60.0
"""A peer that asks for nothing for so long can open a new stream when it wants something."""
WRITE_TIMEOUT_S = 30.0
"""A peer that takes nothing for so long is gone."""
HOLDERS_AT_ONCE = 4
"""More holders only share the same download line."""
CHUNKS_IN_FLIGHT = 32
"""Chunks asked for ahead of each holder, so that it never waits for the next request."""
BYTES_IN_FLIGHT_MAX = 8 * 1024 * 1024
"""The same in bytes: they wait in the holder, not here; more would make holders share unevenly."""
WRITES_WAITING_MAX = 8
"""Chunks in memory that wait for the disk; beyond, the streams wait."""
OPEN_TIMEOUT_S = 10.0
STALL_TIMEOUT_S = 15.0
"""A holder that sends no byte for so long is dropped."""
HEDGE_AFTER_S = 0.3
"""An idle holder asks for a chunk that another owes for so long. A chunk is asked of two holders at most.

Short, because repair waits for it: a holder that has just died looks like one that is slow.
"""
CLOSE_TIMEOUT_S = 2.0

_Id = Annotated[ChunkId, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class Want(msgspec.Struct, frozen=True, array_like=True, tag="want"):
    """Send me these chunks."""

    chunks: Annotated[tuple[_Id, ...], Meta(min_length=1, max_length=WANTED_MAX)]


class Found(msgspec.Struct, frozen=True, array_like=True, tag="found"):
    """The chunk follows, so many bytes."""

    chunk: _Id
    size: Annotated[int, Meta(ge=1, le=CHUNK_BYTES_MAX)]


class NotHeld(msgspec.Struct, frozen=True, array_like=True, tag="not_held"):
    """I do not have the chunk, or no longer."""

    chunk: _Id


_want_decoder = msgspec.msgpack.Decoder(Want)
_answer_decoder: msgspec.msgpack.Decoder[Found | NotHeld] = msgspec.msgpack.Decoder(Found | NotHeld)

OpenStream = Callable[[NodeId], Awaitable[LinkStream]]
"""Opens a stream to a holder that ends in its `serve_objects`. Raises `LinkError`."""


# -- serving -------------------------------------------------------------------------------------------------------


class ChunkSource(Protocol):
    """The part of `ObjectStore` that serving needs."""

    async def read_chunk(self, chunk: ChunkId) -> bytes:
        """The verified bytes, or `ChunkNotHeld` or `CorruptChunk`."""


@dataclass(slots=True)
class Served:
    """What one stream came to. `violation`: how the peer broke the protocol or stalled, or empty.

    `lost` says why the stream ended before the peer said so, which is its right: it got the rest elsewhere.
    """

    chunks: int = 0
    size: int = 0
    not_held: int = 0
    violation: str = ""
    lost: str = ""


async def serve_objects(stream: LinkStream, source: ChunkSource) -> Served:
    """Answer what the peer wants, one chunk at a time, until it ends the stream, or breaks the protocol, or is gone."""
    served = Served()
    try:
        reader = FrameReader(stream, IDLE_TIMEOUT_S, READ_BYTES)
        while await reader.has_more(IDLE_TIMEOUT_S):
            want = await reader.read_frame(_want_decoder, REQUEST_BYTES_MAX)
            for chunk in want.chunks:
                await _answer(stream, source, chunk, served)
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            await stream.finish()
    except FrameError as error:
        served.violation = str(error)
    except TimeoutError:
        served.violation = "it stalled"
    except LinkError as error:
        served.lost = str(error) or "the link was lost"
    except BaseException:
        await stream.abort()
        raise
    if served.violation or served.lost:
        await stream.abort()
    return served


async def _answer(stream: LinkStream, source: ChunkSource, chunk: ChunkId, served: Served) -> None:
    async def write(data: bytes) -> None:
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            await stream.write(data)

    try:
        data = await source.read_chunk(chunk)
    except (ChunkNotHeld, CorruptChunk):
        # The store has told its owner of damage by itself; to the peer it is the same.
        served.not_held += 1
        await write(encode_frame(NotHeld(chunk)))
        return
    await write(encode_frame(Found(chunk, len(data))))
    view = memoryview(data)
    for start in range(0, len(data), WRITE_BYTES):
        await write(bytes(view[start : start + WRITE_BYTES]))
    served.chunks += 1
    served.size += len(data)


# -- fetching ------------------------------------------------------------------------------------------------------


class Fetched(msgspec.Struct, frozen=True):
    """The outcome of a fetch: the object, whole and durable; what was received for it and from whom."""

    object: ObjectId
    size: int
    files: int
    received_bytes: int
    holders: tuple[HolderOutcome, ...]


async def fetch_object(
    object_id: ObjectId,
    holders: Sequence[NodeId],
    open_stream: OpenStream,
    store: ObjectStore,
    on_progress: OnProgress | None = None,
    chunks_in_flight: int = CHUNKS_IN_FLIGHT,
) -> Fetched:
    """Bring the object into `store`, asking `holders` in that order, `HOLDERS_AT_ONCE` at a time.

    Returns at once if it is here. Raises `FetchFailed` when no holder can give what is missing, `BadManifest`
    when the object itself breaks the rules, `QuotaExceeded` and `CollaError` (`disk_full`, …) from the store.
    """
    is_new = await store.begin_fetch(object_id)
    fetch = _Fetch(object_id, holders, open_stream, store, on_progress, min(chunks_in_flight, WANTED_MAX))
    try:
        return await fetch.run()
    except BadManifest:
        await store.delete(object_id)
        raise
    except BaseException:
        if is_new and not store.has_chunk(ChunkId(object_id)):
            # Nothing came, so there is nothing to go on with.
            await store.delete(object_id)
        raise


@dataclass(slots=True, eq=False)
class _Wanted:
    """A chunk that is not here: whom it was asked of, at which time of the loop, and who does not have it."""

    chunk: Chunk
    asked_at_s: dict[NodeId, float] = field(default_factory=dict)
    not_held_by: dict[NodeId, None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Holder:
    """One holder while it is asked."""

    node: NodeId
    live: bool = True
    owing: bool = False
    """It was asked for something that has not come yet."""
    chunks: int = 0
    size: int = 0
    failure: str = ""
    lied: bool = False

    def outcome(self) -> HolderOutcome:
        return HolderOutcome(self.node, self.chunks, self.size, self.failure, self.lied)


class _Dropped(Exception):
    """The holder is of no more use; says why."""

    def __init__(self, why: str, lied: bool = False) -> None:
        super().__init__(why)
        self.lied = lied


class _Fetch:
    def __init__(
        self,
        object_id: ObjectId,
        holders: Sequence[NodeId],
        open_stream: OpenStream,
        store: ObjectStore,
        on_progress: OnProgress | None,
        chunks_in_flight: int,
    ) -> None:
        self._object = object_id
        self._untried = deque(dict.fromkeys(holders))
        self._open_stream = open_stream
        self._store = store
        self._on_progress = on_progress
        self._chunks_in_flight = max(1, chunks_in_flight)
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Condition()
        self._wanted: dict[ChunkId, _Wanted] = {}
        self._storing = 0
        self._store_room = asyncio.Semaphore(WRITES_WAITING_MAX)
        self._holders: list[_Holder] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._keeping: dict[asyncio.Task[None], None] = {}
        self._broken: BaseException | None = None
        self._over = False
        self._received_bytes = 0
        self._total_bytes = 0
        self._done_bytes = 0

    async def run(self) -> Fetched:
        """See `fetch_object`."""
        try:
            while missing := await self._store.missing_chunks(self._object):
                await self._stage(missing)
            stored = await self._store.finish_fetch(self._object)
            await self._end()
        finally:
            for task in self._tasks:
                task.cancel()
            # What arrived reaches the disk even so: the next fetch need not ask for it again.
            await asyncio.gather(*self._tasks, *self._keeping, return_exceptions=True)
        outcomes = tuple(holder.outcome() for holder in self._holders)
        return Fetched(self._object, stored.size, stored.files, self._received_bytes, outcomes)

    async def _stage(self, missing: list[Chunk]) -> None:
        """Get these chunks onto the disk. Raises `FetchFailed` and what the store raises."""
        self._total_bytes += sum(chunk.size for chunk in missing)
        async with self._changed:
            self._wanted = {chunk.id: _Wanted(chunk) for chunk in missing}
            self._changed.notify_all()
            while self._wanted or self._storing:
                if self._broken is not None:
                    raise self._broken
                self._call_holders()
                await self._changed.wait()
        if self._broken is not None:
            raise self._broken

    async def _end(self) -> None:
        """Let the streams end in order, but wait for nobody who owes what others gave: perhaps it is dead."""
        async with self._changed:
            self._over = True
            self._changed.notify_all()
        for holder, task in zip(self._holders, self._tasks, strict=True):
            if holder.owing:
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_TIMEOUT_S)

    def _call_holders(self) -> None:
        """Ask further holders while there is need. Raises `FetchFailed` if nobody is left for some chunk."""
        while True:
            live = [holder.node for holder in self._holders if holder.live]
            stuck = any(all(node in wanted.not_held_by for node in live) for wanted in self._wanted.values())
            if stuck and not self._untried:
                raise FetchFailed(self._why(), tuple(holder.outcome() for holder in self._holders))
            if not self._untried or (len(live) >= HOLDERS_AT_ONCE and not stuck):
                return
            holder = _Holder(self._untried.popleft())
            self._holders.append(holder)
            self._tasks.append(asyncio.create_task(self._ask(holder)))

    def _why(self) -> str:
        if not self._holders:
            return "no computer is known to hold it"
        reasons = dict.fromkeys(holder.failure or "it does not have all of it" for holder in self._holders)
        return "; ".join(reasons)

    # -- one holder -------------------------------------------------------------------------------------------

    async def _ask(self, holder: _Holder) -> None:
        try:
            await self._converse(holder)
        except _Dropped as dropped:
            holder.failure, holder.lied = str(dropped), dropped.lied
        except (LinkError, FrameError) as error:
            holder.failure = str(error) or type(error).__name__
        except TimeoutError:
            holder.failure = "it stalled"
        except Exception as error:  # A broken promise of ours or the store's: the fetch ends with it.
            self._broken = error
        finally:
            holder.live = False
            for wanted in self._wanted.values():
                wanted.asked_at_s.pop(holder.node, None)
        await self._notify()

    async def _converse(self, holder: _Holder) -> None:
        holder.owing = True
        async with asyncio.timeout(OPEN_TIMEOUT_S):
            stream = await self._open_stream(holder.node)
        holder.owing = False
        try:
            reader = FrameReader(stream, STALL_TIMEOUT_S, READ_BYTES)
            owed: deque[Chunk] = deque()
            while True:
                picked = await self._pick(holder, owed)
                if picked:
                    owed.extend(picked)
                    async with asyncio.timeout(STALL_TIMEOUT_S):
                        await stream.write(encode_frame(Want(tuple(chunk.id for chunk in picked))))
                elif not owed:
                    break
                holder.owing = True
                await self._take_answer(holder, reader, owed.popleft())
                holder.owing = bool(owed)
            await stream.finish()
            while await stream.read(1):
                raise FrameError("more bytes than were asked for")
        except BaseException:
            await stream.abort()
            raise

    async def _pick(self, holder: _Holder, owed: deque[Chunk]) -> list[Chunk]:
        """What to ask `holder` next. With nothing owed, waits until there is something; empty at the end."""
        if len(owed) > self._chunks_in_flight // 2:
            return []
        async with self._changed:
            while True:
                picked = self._choose(holder, owed)
                if picked or owed or self._over:
                    return picked
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(HEDGE_AFTER_S if self._wanted else None):
                        await self._changed.wait()

    def _choose(self, holder: _Holder, owed: deque[Chunk]) -> list[Chunk]:
        now_s = self._loop.time()
        room_bytes = BYTES_IN_FLIGHT_MAX - sum(chunk.size for chunk in owed)
        room = self._chunks_in_flight - len(owed)
        picked: list[Chunk] = []
        for wanted in self._wanted.values():
            if room_bytes <= 0 or len(picked) >= room:
                break
            asked = wanted.asked_at_s
            if holder.node in asked or holder.node in wanted.not_held_by:
                continue
            is_late = len(asked) == 1 and now_s - min(asked.values()) >= HEDGE_AFTER_S
            if not asked or (is_late and not owed):
                asked[holder.node] = now_s
                room_bytes -= wanted.chunk.size
                picked.append(wanted.chunk)
        return picked

    async def _take_answer(self, holder: _Holder, reader: FrameReader, chunk: Chunk) -> None:
        if not await reader.has_more(STALL_TIMEOUT_S):
            raise FrameError("an answer is missing")
        answer = await reader.read_frame(_answer_decoder, REQUEST_BYTES_MAX)
        if answer.chunk != chunk.id:
            raise FrameError("an answer to something else")
        wanted = self._wanted.get(chunk.id)
        if isinstance(answer, NotHeld):
            if wanted is not None:
                wanted.not_held_by[holder.node] = None
                wanted.asked_at_s.pop(holder.node, None)
            await self._notify()
            return
        data = await reader.read_exactly(answer.size)
        if digest(data) != chunk.id:
            raise _Dropped("it sent wrong bytes", lied=True)
        holder.chunks += 1
        holder.size += len(data)
        self._received_bytes += len(data)
        if self._wanted.pop(chunk.id, None) is None:
            return  # Another holder was faster.
        if chunk.size and len(data) != chunk.size:
            raise BadManifest("A chunk is not as long as the manifest says.")
        self._storing += 1
        await self._store_room.acquire()
        keeping = asyncio.create_task(self._keep(Piece(chunk.id, data)))
        self._keeping[keeping] = None
        keeping.add_done_callback(self._keeping.pop)

    async def _keep(self, piece: Piece) -> None:
        try:
            if not await self._store.add_chunk(piece):
                raise ObjectIncomplete(self._object)
            self._done_bytes += len(piece.data)
            if self._on_progress is not None and self._total_bytes:
                self._on_progress(Progress(min(self._done_bytes, self._total_bytes), self._total_bytes))
        except Exception as error:  # The fetch as a whole ends with it, in `_stage`.
            self._broken = error
        finally:
            self._store_room.release()
            self._storing -= 1
        await self._notify()

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()


class _Running:
    """One fetch, and how many wait for it."""

    def __init__(self) -> None:
        self.waiting = 0
        self.listeners: list[OnProgress] = []
        self.task: asyncio.Task[Fetched] | None = None

    def progressed(self, progress: Progress) -> None:
        for listener in self.listeners:
            listener(progress)


class Fetches:
    """All fetches of a node: whoever wants the same object at the same time waits for the same one, while anybody waits."""

    def __init__(self, me: NodeId, store: ObjectStore, open_stream: OpenStream) -> None:
        self._me = me
        self._store = store
        self._open_stream = open_stream
        self._running: dict[ObjectId, _Running] = {}

    async def fetch(
        self, object_id: ObjectId, holders: Iterable[NodeId], on_progress: OnProgress | None = None
    ) -> Fetched:
        """As `transfer.fetch_object`, with which this shares its errors; `holders` count for the first caller only."""
        running = self._running.get(object_id)
        if running is None:
            running = self._running[object_id] = _Running()
            others = [node for node in holders if node != self._me]
            running.task = asyncio.create_task(self._fetch(object_id, others, running.progressed))
        assert running.task is not None
        running.waiting += 1
        if on_progress is not None:
            running.listeners.append(on_progress)
        try:
            return await asyncio.shield(running.task)
        finally:
            running.waiting -= 1
            if on_progress is not None:
                running.listeners.remove(on_progress)
            if not running.waiting:
                await self._end(running.task)

    async def _fetch(self, object_id: ObjectId, holders: list[NodeId], on_progress: OnProgress) -> Fetched:
        try:
            with self._store.pinned(object_id):
                return await fetch_object(object_id, holders, self._open_stream, self._store, on_progress)
        finally:
            del self._running[object_id]

    async def _end(self, task: asyncio.Task[Fetched]) -> None:
        """Nobody waits any more: a fetch that is under way stops; what came of it stays."""
        if not task.done():
            task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # Whoever still waited has it.
