"""The wire protocol for volume replication: length-prefixed MessagePack frames from an untrusted peer.

1. The initiator sends `StartReplication` (it will send) or `FetchStateRequest` (it will receive).
   Alternatively it sends `PageRequest`, which is answered by one `PageResponse`.
2. The receiver sends `ReceiverDigest`, and the sender answers with `TransferStart`. If a comparison is
   needed, the receiver then sends its inventory as `InventoryChunk`s.
3. The sender streams `SegmentChunk`s and `CommitNotice`s. The last chunk of a segment has a `SegmentEnd`.
4. The receiver sends `SegmentAck` once a segment is synced.

A segment leads from the receiver's state to any later state. A chunk's pages are compressed with the pages
that they replace as the zstd dictionary, so unchanged or shifted data costs almost nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Annotated, TypeVar

import msgspec
import zstandard
from msgspec import Meta

from colla.environments.bridge import changes
from colla.environments.bridge.changes import Change, Entry, Gone, Malformed, Pages
from colla.model.errors import UNDECODABLE
from colla.model.ids import ServiceId
from colla.model.keeping import Count, PenBallot, Position
from colla.node.data.versions import PageDamaged, Planned, Span, Store
from colla.node.links import LinkError, LinkStream
from colla.node.links.framing import FrameError, FrameReader, TruncatedStreamError, encode_frame

DATA_STREAM = "data"
PIECE_BYTES = 256 * 1024
"""The target size of a segment chunk. Every change counts as at least one page."""
PIECE_BYTES_MAX = 2 * PIECE_BYTES
FRAME_BYTES_MAX = 2 << 20
OPENING_BYTES_MAX = 4096
READ_AHEAD_BYTES = 16384
SILENCE_S = 60.0
"""A peer that neither sends nor accepts an expected byte for this long is considered dead."""
SLICE_BYTES = 4096
"""Under a rate limit, streams take turns in slices of this size, so that a commit does not wait behind an
initial copy.
"""
BURST_S = 0.1


class Word(msgspec.Struct, frozen=True, array_like=True):
    """The base class of all messages on a volume replication stream."""


class Feeding(Word, frozen=True, tag=0):
    """Opens a stream on which the primary, elected with `ballot`, sends segments to a standby."""
    service: ServiceId
    ballot: PenBallot


class Fetching(Word, frozen=True, tag=1):
    """Opens a stream to fetch a peer's volume state, which must be at `position`."""
    service: ServiceId
    position: Position


class PageWanted(Word, frozen=True, tag=2):
    """Requests one page, identified by path, page number and hash, to repair a corrupt copy."""
    service: ServiceId
    page: tuple[bytes, Count, bytes]


class Page(Word, frozen=True, tag=3):
    """The data of the requested page, or empty bytes if the peer does not have it."""
    data: Annotated[bytes, Meta(max_length=changes.PAGE_BYTES)]


class Having(Word, frozen=True, tag=4):
    """The digest of the receiver's current state, or empty bytes to request a block-by-block comparison."""

    digest: bytes


class Beginning(Word, frozen=True, tag=5):
    """The sender's response to `ReceiverDigest`.

    If `compare` is set, the receiver must send its inventory.
    """
    compare: bool


class Listing(Word, frozen=True, tag=6):
    """A compressed part of the receiver's list of files and block hashes."""
    frames: bytes


class End(msgspec.Struct, frozen=True, array_like=True):
    """Ends a segment: its number, and the digest that the volume must have after applying it."""
    number: Count
    digest: bytes


class Piece(Word, frozen=True, tag=7):
    """One part of a segment: a compressed list of changes and their compressed page data.

    `end` is set on the segment's last chunk. `committed` is the newest committed segment number, or -1 if it
    is unknown.
    """
    plan: bytes
    pages: bytes
    end: End | None = None
    confirmed: int = -1


class Confirmed(Word, frozen=True, tag=8):
    """Tells a standby that the segments up to `number` are committed."""
    number: int


class Kept(Word, frozen=True, tag=9):
    """Tells the primary that the standby has synced the segments up to `number` to disk."""
    number: Count


_WORDS: msgspec.msgpack.Decoder[Word] = msgspec.msgpack.Decoder(
    Feeding | Fetching | PageWanted | Page | Having | Beginning | Listing | Piece | Confirmed | Kept
)
_PLAN = msgspec.msgpack.Decoder(
    Annotated[list[bytes | Span], Meta(max_length=PIECE_BYTES_MAX // changes.PAGE_BYTES)]
)
W = TypeVar("W", bound=Word)


class Upload:
    """The upload rate limit that all volume replicas on a node share. A rate of 0 means unlimited."""

    def __init__(self, bytes_per_s: Callable[[], int]) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = float("-inf")

    async def send(self, stream: LinkStream, data: bytes) -> None:
        """Write `data` to `stream` within the rate limit. Raises `LinkError` or `TimeoutError`."""
        step = SLICE_BYTES if self._bytes_per_s() else PIECE_BYTES
        for at in range(0, len(data), step):
            part = data[at : at + step]
            if rate := self._bytes_per_s():
                now_s = asyncio.get_running_loop().time()
                self._free_s = max(self._free_s, now_s - BURST_S) + len(part) / rate
                await asyncio.sleep(self._free_s - now_s)
            async with asyncio.timeout(SILENCE_S):
                await stream.write(part)


class Line:
    """Sends and receives volume replication messages on one stream.

    Methods raise `LinkError`, `TimeoutError` or `MalformedMessageError`.
    """

    def __init__(self, stream: LinkStream, upload: Upload) -> None:
        self._stream, self._upload = stream, upload
        self._reader = FrameReader(stream, SILENCE_S, READ_AHEAD_BYTES)

    async def aclose(self) -> None:
        """Abort the stream."""
        await self._stream.abort()

    async def say(self, word: Word) -> None:
        """Send one message, within the node's upload rate limit."""
        await self._upload.send(self._stream, encode_frame(word))

    async def hear(
        self, kind: type[W], patience_s: float | None = SILENCE_S, bytes_max: int = FRAME_BYTES_MAX
    ) -> W:
        """Return the next message, which must be of type `kind` and at most `bytes_max` bytes long."""
        if not await self._reader.has_more(patience_s):
            raise LinkError("the stream has ended")
        try:
            word = await self._reader.read_frame(_WORDS, bytes_max)
        except TruncatedStreamError as error:
            raise LinkError(str(error)) from None
        except FrameError as error:
            raise Malformed(str(error)) from error
        if not isinstance(word, kind):
            raise Malformed(f"expected a {kind.__name__} message but received {type(word).__name__}")
        return word

    async def until_closed(self) -> None:
        """Wait for the peer to close the stream, because closing it first would lose data that is in
        flight.
        """
        with contextlib.suppress(LinkError):
            await self._reader.has_more(SILENCE_S)


class Portions:
    """Splits a plan of changes into batches of about `CHUNK_BYTES`. Blocking.

    A batch stays `current` until `advance` is called, because reading its pages may have to be retried.
    """

    def __init__(self, plan: Iterator[Planned]) -> None:
        self._plan = plan
        self._due: list[Planned] = []
        self._size_bytes = 0
        self.over = False

    def due(self) -> list[Planned]:
        """Return the current batch, filling it from the plan if needed."""
        while self._size_bytes < PIECE_BYTES and not self.over:
            if (one := next(self._plan, None)) is None:
                self.over = True
            else:
                self._due.append(one)
                self._size_bytes += max(changes.PAGE_BYTES, one.size_bytes if isinstance(one, Span) else 0)
        return self._due

    def done(self) -> None:
        """Discard the current batch, so that `current` returns the next one."""
        self._due, self._size_bytes = [], 0


def packed(store: Store, base: int, version: int, plan: list[Planned]) -> tuple[bytes, bytes]:
    """Return the compressed plan and page data of a segment chunk, delta-encoded against version `base`.

    Blocking. Raises `CorruptPageError` if a page of `version` is corrupt.
    """
    told: list[bytes | Span] = []
    old, new = [], []
    for one in plan:
        if not isinstance(one, Span):
            told.append(changes.encode(one)[changes.LENGTH.size :])
            continue
        new.append(store.read(version, one.path, one.first, one.size_bytes))
        try:
            old.append(store.read(base, one.like, one.first, one.size_bytes) if one.like else b"")
            told.append(one)
        except PageDamaged:
            told.append(Span(one.path, one.first, one.size_bytes))
    return squeezed(msgspec.msgpack.encode(told)), squeezed(b"".join(new), b"".join(old))


def unpacked(store: Store, piece: Piece) -> list[Change]:
    """Return the changes in a chunk that was delta-encoded against the store's newest version. Blocking.

    Raises:
        MalformedMessageError: The chunk is invalid.
        CorruptPageError: A local page that the chunk is based on is corrupt.
    """
    try:
        plan: list[bytes | Span] = _PLAN.decode(widened(piece.plan))
    except UNDECODABLE as error:
        raise Malformed("the chunk's plan cannot be decoded") from error
    spans = [one for one in plan if isinstance(one, Span)]
    size_bytes = sum(span.size_bytes for span in spans)
    if size_bytes > PIECE_BYTES_MAX or not all(
        span.size_bytes > 0 and 0 <= span.first < changes.FILE_BYTES_MAX for span in spans
    ):
        raise Malformed("the chunk's page ranges exceed the limits")
    base = store.cover.head.number
    old = [store.read(base, span.like, span.first, span.size_bytes) for span in spans if span.like]
    data, at = widened(piece.pages, b"".join(old)), 0
    if len(data) != size_bytes:
        raise Malformed("the chunk's page data does not match its plan")
    found: list[Change] = []
    for one in plan:
        if isinstance(one, Span):
            found.append(Pages(one.path, one.first, data[at : at + one.size_bytes]))
            at += one.size_bytes
        elif isinstance(change := changes.decode(one), Entry | Gone):
            found.append(change)
        else:
            raise Malformed(f"unexpected {type(change).__name__} in the chunk's plan")
    return found


def squeezed(data: bytes, like: bytes = b"") -> bytes:
    """Compress `data` with zstd, using `reference`, which the receiver must also have, as the dictionary."""
    return zstandard.ZstdCompressor(dict_data=_dictionary(like)).compress(data)


def widened(data: bytes, like: bytes = b"") -> bytes:
    """Reverse `compress`, given the same `reference`.

    Raises `MalformedMessageError` for invalid or oversized input.
    """
    try:
        if not 0 <= zstandard.frame_content_size(data) <= FRAME_BYTES_MAX:
            raise Malformed("the chunk is too large")
        return zstandard.ZstdDecompressor(dict_data=_dictionary(like)).decompress(data)
    except zstandard.ZstdError as error:
        raise Malformed("the chunk cannot be decompressed") from error


def _dictionary(like: bytes) -> zstandard.ZstdCompressionDict | None:
    return zstandard.ZstdCompressionDict(like, dict_type=zstandard.DICT_TYPE_RAWCONTENT) if like else None


def joined(messages: Iterator[changes.Message]) -> bytes:
    """Consume and encode about `CHUNK_BYTES` of messages. Return empty bytes when none are left."""
    frames = bytearray()
    while len(frames) < PIECE_BYTES and (message := next(messages, None)) is not None:
        frames += changes.encode(message)
    return bytes(frames)
