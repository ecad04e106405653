"""Transfers objects between nodes: serves chunks to peers, and fetches an object from its holders.

The client opens a stream and sends any number of `ChunkRequest`s as length-prefixed MessagePack frames. The
server answers each chunk in order, either with `ChunkFound` followed by the raw bytes or with
`ChunkNotFound`. A manifest is requested like any other chunk, because the object's ID is its hash. The client
ends the stream first. The link layer handles authorization: only members' nodes can open streams.

A fetch proceeds in stages: the manifest, the manifests of any parts, then the data chunks. As in BitTorrent,
several holders are used at once, each with pipelined requests. A holder that fails, stalls or sends wrong
data is dropped, and its chunks are requested from the others. An idle holder is asked for chunks that another
has been slow to deliver (request hedging).

Invariants:
- Every length is checked before memory is allocated, and every chunk is verified.
- Memory is bounded by one chunk per stream plus `WRITES_WAITING_MAX` chunks waiting for the disk.
- Received chunks survive a failed fetch or a restart, and the next fetch requests only the rest.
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
"""The maximum number of chunks in one request."""
REQUEST_BYTES_MAX = 4096
"""Enough for a request of `CHUNKS_PER_REQUEST_MAX` chunks."""
READ_BYTES = 256 * 1024
WRITE_BYTES = 256 * 1024
"""The size of each write, which the link copies and encrypts in one step."""
IDLE_TIMEOUT_S = 60.0
"""The server closes a stream that is idle for this long. The peer can open a new one."""
WRITE_TIMEOUT_S = 30.0
"""A peer that accepts no data for this long is considered dead."""
HOLDERS_AT_ONCE = 4
"""How many holders are used at once. More would only share the same download bandwidth."""
CHUNKS_IN_FLIGHT = 32
"""How many chunk requests are pipelined per holder, so that it never waits for the next request."""
BYTES_IN_FLIGHT_MAX = 8 * 1024 * 1024
"""The same limit in bytes. A larger window would spread the work unevenly among the holders."""
WRITES_WAITING_MAX = 8
"""How many received chunks may wait in memory for the disk before the streams pause."""
OPEN_TIMEOUT_S = 10.0
STALL_TIMEOUT_S = 15.0
"""A holder that sends nothing for this long is dropped."""
HEDGE_AFTER_S = 0.3
"""After this delay, an outstanding chunk is also requested from one idle holder.

The delay is short because repair waits for it, and a holder that has just died looks like a slow one.
"""
CLOSE_TIMEOUT_S = 2.0

_Id = Annotated[ChunkId, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class Want(msgspec.Struct, frozen=True, array_like=True, tag="want"):
    """Asks a peer to send these chunks, in this order."""

    chunks: Annotated[tuple[_Id, ...], Meta(min_length=1, max_length=WANTED_MAX)]


class Found(msgspec.Struct, frozen=True, array_like=True, tag="found"):
    """Announces that the requested chunk follows on the stream as `size` raw bytes."""

    chunk: _Id
    size: Annotated[int, Meta(ge=1, le=CHUNK_BYTES_MAX)]


class NotHeld(msgspec.Struct, frozen=True, array_like=True, tag="not_held"):
    """Tells the requester that this node does not have the chunk."""

    chunk: _Id


_want_decoder = msgspec.msgpack.Decoder(Want)
_answer_decoder: msgspec.msgpack.Decoder[Found | NotHeld] = msgspec.msgpack.Decoder(Found | NotHeld)

OpenStream = Callable[[NodeId], Awaitable[LinkStream]]
"""Opens a stream that the given node handles with `serve_objects`. Raises `LinkError`."""


# -- serving -------------------------------------------------------------------------------------------------------


class ChunkSource(Protocol):
    """The part of `ObjectStore` that is needed to serve chunks to peers."""

    async def read_chunk(self, chunk: ChunkId) -> bytes:
        """Return a chunk's verified data. Raises `ChunkMissingError` or `CorruptChunkError`."""


@dataclass(slots=True)
class Served:
    """The outcome of serving one object stream: the chunks and bytes sent, and how the stream ended.

    Attributes:
        violation: How the peer broke the protocol or stalled, or "" if it did not.
        disconnect_reason: Why the stream ended early. This is normal if the peer got the rest elsewhere.
    """

    chunks: int = 0
    size: int = 0
    not_held: int = 0
    violation: str = ""
    lost: str = ""


async def serve_objects(stream: LinkStream, source: ChunkSource) -> Served:
    """Serve a peer's chunk requests until it ends the stream, violates the protocol or disconnects."""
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
        served.violation = "the peer stalled"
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
        # The store has already reported any corruption. To the peer, the chunk is simply missing.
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
    """The result of a successful fetch: the durably stored object, and what each holder contributed."""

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
    """Download an object into `store` from `holders`, trying them in order, `CONCURRENT_HOLDERS` at a time.

    Returns at once if the object is already stored.

    Raises:
        FetchFailedError: No holder can supply a missing chunk.
        BadManifestError: The object itself is invalid.
        CollaError: The store fails, for example with `quota_exceeded` or `disk_full`.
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
            # Nothing was received, so there is nothing to resume.
            await store.delete(object_id)
        raise


@dataclass(slots=True, eq=False)
class _Wanted:
    """A chunk to fetch: when it was requested from each holder (event loop time), and which holders
    lack it.
    """

    chunk: Chunk
    asked_at_s: dict[NodeId, float] = field(default_factory=dict)
    not_held_by: dict[NodeId, None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Holder:
    """The state of one holder during a fetch."""

    node: NodeId
    live: bool = True
    owing: bool = False
    """Whether a request to this holder is still unanswered."""
    chunks: int = 0
    size: int = 0
    failure: str = ""
    lied: bool = False

    def outcome(self) -> HolderOutcome:
        return HolderOutcome(self.node, self.chunks, self.size, self.failure, self.lied)


class _Dropped(Exception):
    """The holder can no longer be used for this fetch. The message gives the reason."""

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
        """Fetch the object stage by stage. See `fetch_object`."""
        try:
            while missing := await self._store.missing_chunks(self._object):
                await self._stage(missing)
            stored = await self._store.finish_fetch(self._object)
            await self._end()
        finally:
            for task in self._tasks:
                task.cancel()
            # Let received chunks reach the disk even after a failure, so that the next fetch can skip them.
            await asyncio.gather(*self._tasks, *self._keeping, return_exceptions=True)
        outcomes = tuple(holder.outcome() for holder in self._holders)
        return Fetched(self._object, stored.size, stored.files, self._received_bytes, outcomes)

    async def _stage(self, missing: list[Chunk]) -> None:
        """Fetch and store these chunks. Raises `FetchFailedError` or an error of the store."""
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
        """Close the streams cleanly, but cancel holders with unanswered requests, because they may be
        dead.
        """
        async with self._changed:
            self._over = True
            self._changed.notify_all()
        for holder, task in zip(self._holders, self._tasks, strict=True):
            if holder.owing:
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_TIMEOUT_S)

    def _call_holders(self) -> None:
        """Start using more holders as needed. Raises `FetchFailedError` if none is left for some chunk."""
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
            return "no node is known to have a copy"
        reasons = dict.fromkeys(holder.failure or "a node does not have all of its chunks" for holder in self._holders)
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
            holder.failure = "a node stopped sending data"
        except Exception as error:  # An internal or store error ends the whole fetch.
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
                raise FrameError("a node sent more data than was requested")
        except BaseException:
            await stream.abort()
            raise

    async def _pick(self, holder: _Holder, owed: deque[Chunk]) -> list[Chunk]:
        """Return the next chunks to request.

        If none are outstanding, wait for some; empty then means finished.
        """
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
            raise FrameError("a node ended the stream without responding")
        answer = await reader.read_frame(_answer_decoder, REQUEST_BYTES_MAX)
        if answer.chunk != chunk.id:
            raise FrameError("a node responded with a chunk that was not requested")
        wanted = self._wanted.get(chunk.id)
        if isinstance(answer, NotHeld):
            if wanted is not None:
                wanted.not_held_by[holder.node] = None
                wanted.asked_at_s.pop(holder.node, None)
            await self._notify()
            return
        data = await reader.read_exactly(answer.size)
        if digest(data) != chunk.id:
            raise _Dropped("a node sent data that does not match its hash", lied=True)
        holder.chunks += 1
        holder.size += len(data)
        self._received_bytes += len(data)
        if self._wanted.pop(chunk.id, None) is None:
            return  # Another holder was faster.
        if chunk.size and len(data) != chunk.size:
            raise BadManifest("A chunk's size does not match the manifest.")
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
        except Exception as error:  # `_fetch_stage` raises it and ends the whole fetch.
            self._broken = error
        finally:
            self._store_room.release()
            self._storing -= 1
        await self._notify()

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()


class _Running:
    """One running fetch and the callers that wait for it."""

    def __init__(self) -> None:
        self.waiting = 0
        self.listeners: list[OnProgress] = []
        self.task: asyncio.Task[Fetched] | None = None

    def progressed(self, progress: Progress) -> None:
        for listener in self.listeners:
            listener(progress)


class Fetches:
    """Runs a node's object fetches. Concurrent callers share one fetch, which stops when none is waiting."""

    def __init__(self, me: NodeId, store: ObjectStore, open_stream: OpenStream) -> None:
        self._me = me
        self._store = store
        self._open_stream = open_stream
        self._running: dict[ObjectId, _Running] = {}

    async def fetch(
        self, object_id: ObjectId, holders: Iterable[NodeId], on_progress: OnProgress | None = None
    ) -> Fetched:
        """Download an object like `fetch_object`.

        If it is already being fetched, join that and ignore `holders`.
        """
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
        """Cancel a fetch that has no waiters left. The chunks received so far are retained."""
        if not task.done():
            task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # Any waiter has already received the exception.
