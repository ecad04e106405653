"""What seats say to each other on a stream: frames of a length and msgpack. Whoever is at the other end may lie.

    who opens: Feeding (and gives) | Fetching (and takes)        or PageWanted, answered by one Page
    taker: Having       giver: Beginning       taker, if they have to compare: its inventory, as Listings
    giver: Pieces, of which the last of a segment has an End; Confirmed        taker: Kept, when that is synced

A segment leads from the state that the taker has to any later one. The pages of a piece are compressed with those that they replace
as zstd's dictionary, so what stayed or only moved costs next to nothing.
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
"""A piece is full with so much; whatever is in it counts as a page at least."""
PIECE_BYTES_MAX = 2 * PIECE_BYTES
FRAME_BYTES_MAX = 2 << 20
OPENING_BYTES_MAX = 4096
READ_AHEAD_BYTES = 16384
SILENCE_S = 60.0
"""Whoever neither gives nor takes a byte for so long, where one is due, is gone."""
SLICE_BYTES = 4096
"""Under a limit streams take turns by so much, so that a commit does not wait behind a first copy."""
BURST_S = 0.1


class Word(msgspec.Struct, frozen=True, array_like=True):
    """One frame."""


class Feeding(Word, frozen=True, tag=0):
    service: ServiceId
    ballot: PenBallot


class Fetching(Word, frozen=True, tag=1):
    service: ServiceId
    position: Position


class PageWanted(Word, frozen=True, tag=2):
    service: ServiceId
    page: tuple[bytes, Count, bytes]


class Page(Word, frozen=True, tag=3):
    data: Annotated[bytes, Meta(max_length=changes.PAGE_BYTES)]


class Having(Word, frozen=True, tag=4):
    """The digest of the taker's state; empty if it wants to compare."""

    digest: bytes


class Beginning(Word, frozen=True, tag=5):
    compare: bool


class Listing(Word, frozen=True, tag=6):
    frames: bytes


class End(msgspec.Struct, frozen=True, array_like=True):
    number: Count
    digest: bytes


class Piece(Word, frozen=True, tag=7):
    plan: bytes
    pages: bytes
    end: End | None = None
    confirmed: int = -1


class Confirmed(Word, frozen=True, tag=8):
    number: int


class Kept(Word, frozen=True, tag=9):
    number: Count


_WORDS: msgspec.msgpack.Decoder[Word] = msgspec.msgpack.Decoder(
    Feeding | Fetching | PageWanted | Page | Having | Beginning | Listing | Piece | Confirmed | Kept
)
_PLAN = msgspec.msgpack.Decoder(
    Annotated[list[bytes | Span], Meta(max_length=PIECE_BYTES_MAX // changes.PAGE_BYTES)]
)
W = TypeVar("W", bound=Word)


class Upload:
    """The limit that all seats of a computer share. `bytes_per_s` says 0 for none."""

    def __init__(self, bytes_per_s: Callable[[], int]) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = float("-inf")

    async def send(self, stream: LinkStream, data: bytes) -> None:
        """Raises `LinkError`, `TimeoutError`."""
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
    """Words on one stream. Raises `LinkError`, `TimeoutError`, `Malformed`."""

    def __init__(self, stream: LinkStream, upload: Upload) -> None:
        self._stream, self._upload = stream, upload
        self._reader = FrameReader(stream, SILENCE_S, READ_AHEAD_BYTES)

    async def aclose(self) -> None:
        await self._stream.abort()

    async def say(self, word: Word) -> None:
        await self._upload.send(self._stream, encode_frame(word))

    async def hear(
        self, kind: type[W], patience_s: float | None = SILENCE_S, bytes_max: int = FRAME_BYTES_MAX
    ) -> W:
        """The next word, which has to be of this kind."""
        if not await self._reader.has_more(patience_s):
            raise LinkError("the stream has ended")
        try:
            word = await self._reader.read_frame(_WORDS, bytes_max)
        except TruncatedStreamError as error:
            raise LinkError(str(error)) from None
        except FrameError as error:
            raise Malformed(str(error)) from error
        if not isinstance(word, kind):
            raise Malformed(f"{type(word).__name__} instead of {kind.__name__}")
        return word

    async def until_closed(self) -> None:
        """Wait until the other side hangs up: who does so first loses what it has under way."""
        with contextlib.suppress(LinkError):
            await self._reader.has_more(SILENCE_S)


class Portions:
    """A plan, piece by piece. A portion stays `due` until it is `done`, since reading it may have to be tried again. Blocking."""

    def __init__(self, plan: Iterator[Planned]) -> None:
        self._plan = plan
        self._due: list[Planned] = []
        self._size_bytes = 0
        self.over = False

    def due(self) -> list[Planned]:
        while self._size_bytes < PIECE_BYTES and not self.over:
            if (one := next(self._plan, None)) is None:
                self.over = True
            else:
                self._due.append(one)
                self._size_bytes += max(changes.PAGE_BYTES, one.size_bytes if isinstance(one, Span) else 0)
        return self._due

    def done(self) -> None:
        self._due, self._size_bytes = [], 0


def packed(store: Store, base: int, version: int, plan: list[Planned]) -> tuple[bytes, bytes]:
    """Plan and pages of a piece. Blocking; raises `PageDamaged`."""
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
    """The changes in a piece that was made against the store's newest state. Blocking; raises `Malformed`, `PageDamaged`."""
    try:
        plan: list[bytes | Span] = _PLAN.decode(widened(piece.plan))
    except UNDECODABLE as error:
        raise Malformed("a plan that cannot be read") from error
    spans = [one for one in plan if isinstance(one, Span)]
    size_bytes = sum(span.size_bytes for span in spans)
    if size_bytes > PIECE_BYTES_MAX or not all(
        span.size_bytes > 0 and 0 <= span.first < changes.FILE_BYTES_MAX for span in spans
    ):
        raise Malformed("pages beyond all bounds")
    base = store.cover.head.number
    old = [store.read(base, span.like, span.first, span.size_bytes) for span in spans if span.like]
    data, at = widened(piece.pages, b"".join(old)), 0
    if len(data) != size_bytes:
        raise Malformed("other pages than were planned")
    found: list[Change] = []
    for one in plan:
        if isinstance(one, Span):
            found.append(Pages(one.path, one.first, data[at : at + one.size_bytes]))
            at += one.size_bytes
        elif isinstance(change := changes.decode(one), Entry | Gone):
            found.append(change)
        else:
            raise Malformed(f"{type(change).__name__} in a plan")
    return found


def squeezed(data: bytes, like: bytes = b"") -> bytes:
    """Compressed, for somebody who has `like`."""
    return zstandard.ZstdCompressor(dict_data=_dictionary(like)).compress(data)


def widened(data: bytes, like: bytes = b"") -> bytes:
    """What was `squeezed`. Raises `Malformed`."""
    try:
        if not 0 <= zstandard.frame_content_size(data) <= FRAME_BYTES_MAX:
            raise Malformed("a piece that is too large")
        return zstandard.ZstdDecompressor(dict_data=_dictionary(like)).decompress(data)
    except zstandard.ZstdError as error:
        raise Malformed("a piece that cannot be read") from error


def _dictionary(like: bytes) -> zstandard.ZstdCompressionDict | None:
    return zstandard.ZstdCompressionDict(like, dict_type=zstandard.DICT_TYPE_RAWCONTENT) if like else None


def joined(messages: Iterator[changes.Message]) -> bytes:
    """The next of them as frames, about a piece; empty at their end."""
    frames = bytearray()
    while len(frames) < PIECE_BYTES and (message := next(messages, None)) is not None:
        frames += changes.encode(message)
    return bytes(frames)
