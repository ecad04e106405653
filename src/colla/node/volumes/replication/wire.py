"""The wire protocol for volume replication: length-prefixed MessagePack frames from an untrusted peer.

1. The initiator sends `StartReplication` (it will send) or `FetchStateRequest` (it will receive).
   Alternatively it sends `PageRequest`, which is answered by one `PageResponse`, or it opens one of the
   streams that `chunk_transfer.py` describes.
2. The receiver sends `ReceiverDigest`, and the sender answers with `TransferStart`. If a comparison is
   needed, the receiver then sends its inventory as `InventoryPart`s.
3. The sender streams `SegmentPart`s and `CommitNotice`s. The last part of a segment has a `SegmentEnd`.
4. The receiver sends `SegmentAck` once a segment is synced, and answers each `RoomQuery`. If it has no room
   for a segment, it closes the stream and says so in its next `ReceiverDigest`.

A segment leads from the receiver's state to any later state. A part's pages are compressed with the pages
that they replace as the zstd dictionary, so unchanged or shifted data costs almost nothing. If that helps
little, a small part also uses the pages before them, because a log repeats its recent records. Bulk content
is only named, by `ChunkWrite`s, if the receiver has said that it can fetch chunks.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Generic, TypeVar

import msgspec
from msgspec import Meta

from colla.capture import protocol
from colla.capture.protocol import (
    FileChange,
    FileEntry,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    PathRename,
)
from colla.model.errors import DECODE_ERRORS
from colla.model.ids import NodeId, ServiceId
from colla.model.volume import Count, VolumeBallot, VolumePosition
from colla.node.links import LinkError, LinkStream
from colla.node.links.framing import FrameError, FrameReader, TruncatedStreamError, encode_frame
from colla.node.volumes.replica.upload_limiter import IDLE_TIMEOUT_S, UploadLimiter
from colla.node.volumes.replica.volume_replica import VolumeContext
from colla.node.volumes.storage.store import (
    ChunkWrite,
    CorruptPageError,
    PageSpan,
    PlannedChange,
    VolumeStore,
)

if TYPE_CHECKING:
    from zstandard import ZstdCompressionDict

VOLUME_STREAM = "data"
PART_BYTES = 256 * 1024
"""The target size of a segment part. Every change counts as at least one page."""
PART_BYTES_MAX = 2 * PART_BYTES
LEAD_PAGES_MAX = 16
"""How many preceding pages the dictionary of one part may hold in all. A larger part uses none."""
SMALL_PART_BYTES = 1024
"""Pages that compress to this size are not worth reading a larger dictionary."""
FRAME_BYTES_MAX = 2 << 20
REQUEST_BYTES_MAX = 4096
READ_AHEAD_BYTES = 16384
INLINE_BYTES_MAX = 256 * 1024
"""How much new content a segment carries itself, which saves a small write the round trip of a fetch."""
CHUNK_WRITE_KIND = b"\xff"
"""The first byte of a `ChunkWrite` in a plan. The other encoded changes start with their capture kind."""
CHUNKS_PER_MESSAGE_MAX = PART_BYTES_MAX // protocol.PAGE_BYTES

ChunkNames = Annotated[
    tuple[Annotated[bytes, Meta(max_length=protocol.HASH_BYTES)], ...],
    Meta(max_length=CHUNKS_PER_MESSAGE_MAX),
]


class ReplicationMessage(msgspec.Struct, frozen=True, array_like=True):
    """The base class of all messages on a volume replication stream."""


class StartReplication(ReplicationMessage, frozen=True, tag=0):
    """The first message of a stream on which a volume's primary sends its writes to a standby.

    `ballot` identifies the election that the primary won, like a Raft term. The standby closes the stream
    unless it is following the primary of that ballot.
    """

    service: ServiceId
    ballot: VolumeBallot


class FetchStateRequest(ReplicationMessage, frozen=True, tag=1):
    """The first message of a stream on which a node downloads a peer's copy of a volume to catch up.

    `position` identifies the wanted state by the primary's term and the sequence number of its last batch of
    writes. The peer closes the stream unless it is at exactly that state and has stopped accepting writes.
    """

    service: ServiceId
    position: VolumePosition


class PageRequest(ReplicationMessage, frozen=True, tag=2):
    """Requests one page, identified by path, page number and hash, to repair a corrupt copy."""

    service: ServiceId
    page: tuple[bytes, Count, bytes]


class PageResponse(ReplicationMessage, frozen=True, tag=3):
    """The data of the requested page, or empty bytes if the peer does not have it."""

    data: Annotated[bytes, Meta(max_length=protocol.PAGE_BYTES)]


class ReceiverDigest(ReplicationMessage, frozen=True, tag=4):
    """A message in which the receiver of volume data reports the content hash of its existing copy.

    If the sender has a version with that hash, it sends only the later changes. An empty `digest` asks for a
    block-by-block comparison instead.

    Attributes:
        inline_first: Whether the first segment must carry all of its content, because a fetch has failed.
        is_full: Whether the last segment did not fit, and the receiver has gained no room since.
    """

    digest: bytes
    inline_first: bool = False
    is_full: bool = False


class TransferStart(ReplicationMessage, frozen=True, tag=5):
    """The sender's response after a receiver has reported the digest of its copy of a volume.

    If `compare` is set, the sender does not know that state, and the receiver must send its list of files and
    block hashes.
    """

    compare: bool


class InventoryPart(ReplicationMessage, frozen=True, tag=6):
    """A message with part of the list of files and block hashes in the receiver's copy of a volume.

    The sender of the volume uses the list to find out which blocks to send. `frames` holds the encoded,
    compressed list items.
    """

    frames: bytes


class SegmentEnd(msgspec.Struct, frozen=True, array_like=True):
    """Marks the end of a segment, which is a batch of volume writes that a receiver applies atomically.

    Attributes:
        number: The segment's sequence number.
        digest: The content hash that the whole volume must have afterward. The receiver rejects the segment
            otherwise.
    """

    number: Count
    digest: bytes


class SegmentPart(ReplicationMessage, frozen=True, tag=7):
    """One part of a segment, which is an atomic batch of volume writes sent to another node.

    Attributes:
        plan: The compressed list of changed entries and page ranges.
        pages: The compressed data of those ranges.
        end: The segment's number and resulting digest on its last part, otherwise None.
        committed: The newest committed segment number, or -1 if it is unknown.
    """

    plan: bytes
    pages: bytes
    end: SegmentEnd | None = None
    committed: int = -1


class CommitNotice(ReplicationMessage, frozen=True, tag=8):
    """Tells a standby that a quorum stores the primary's batches of writes up to sequence number `number`.

    It is sent only if no new batch is there to carry this information. The number is -1 if it is not known
    yet.
    """

    number: int


class SegmentAck(ReplicationMessage, frozen=True, tag=9):
    """Tells the primary that the standby has synced the batches of writes up to `number` to disk."""

    number: Count


class VolumeChunkRequest(ReplicationMessage, frozen=True, tag=10):
    """The first message of a stream on which a node fetches chunks of a volume by their hashes."""

    service: ServiceId
    chunks: ChunkNames


class ChunkResponse(ReplicationMessage, frozen=True, tag=11):
    """The next requested chunks, in order. Without any, it says that the sender still expects them.

    Attributes:
        sizes: The length of each chunk in bytes, or 0 for one that the sender does not have.
        data: The compressed concatenation of the chunks.
    """

    sizes: Annotated[
        tuple[Annotated[int, Meta(ge=0, le=protocol.BLOCK_BYTES)], ...],
        Meta(max_length=CHUNKS_PER_MESSAGE_MAX),
    ]
    data: bytes


class StartPrecopy(ReplicationMessage, frozen=True, tag=12):
    """The first message of a stream on which the primary of `ballot` announces chunks ahead of the log."""

    service: ServiceId
    ballot: VolumeBallot


class PrecopyNotice(ReplicationMessage, frozen=True, tag=13):
    """Asks a standby to fetch and stage chunks that a later segment will probably name."""

    chunks: ChunkNames


class PrecopyAck(ReplicationMessage, frozen=True, tag=14):
    """Tells the primary that the standby has finished with `count` more announced chunks.

    It only paces the transfer and promises nothing.
    """

    count: Count


class CascadeNotice(ReplicationMessage, frozen=True, tag=15):
    """Tells a standby which standby to fetch chunks from, and which nodes may fetch chunks from it.

    Attributes:
        upstream: The standby that fetches from the primary, or empty bytes if every standby does.
    """

    upstream: Annotated[NodeId, Meta(max_length=32)]
    standbys: Annotated[tuple[Annotated[NodeId, Meta(max_length=32)], ...], Meta(max_length=64)]


class RoomQuery(ReplicationMessage, frozen=True, tag=16):
    """Asks a standby, between two segments, for its room. `must_measure` rules out a cached figure."""

    must_measure: bool


class RoomReply(ReplicationMessage, frozen=True, tag=17):
    """How much more content a standby has room for, and how much beyond that for the sake of deletions."""

    write_bytes: Count
    reserve_bytes: Count


StreamRequest = StartReplication | FetchStateRequest | PageRequest | VolumeChunkRequest | StartPrecopy
"""The messages that may start a stream."""

_MESSAGE_DECODER: msgspec.msgpack.Decoder[ReplicationMessage] = msgspec.msgpack.Decoder(
    StartReplication
    | FetchStateRequest
    | PageRequest
    | PageResponse
    | ReceiverDigest
    | TransferStart
    | InventoryPart
    | SegmentPart
    | CommitNotice
    | SegmentAck
    | VolumeChunkRequest
    | ChunkResponse
    | StartPrecopy
    | PrecopyNotice
    | PrecopyAck
    | CascadeNotice
    | RoomQuery
    | RoomReply
)
_PLAN_DECODER = msgspec.msgpack.Decoder(
    Annotated[list[bytes | PageSpan], Meta(max_length=PART_BYTES_MAX // protocol.PAGE_BYTES)]
)
SegmentChange = PlannedChange | PathRename | ChunkWrite
C = TypeVar("C")
W = TypeVar("W", bound=ReplicationMessage)


class ReplicationChannel:
    """Sends and receives volume replication messages on one stream.

    Methods raise `LinkError`, `TimeoutError` or `MalformedMessageError`.
    """

    def __init__(self, stream: LinkStream, upload: UploadLimiter) -> None:
        self._stream = stream
        self._upload = upload
        self._reader = FrameReader(stream, IDLE_TIMEOUT_S, READ_AHEAD_BYTES)
        self.accept_timeout_s: float | None = IDLE_TIMEOUT_S
        """How long the peer may take to accept what is sent to it, or None for as long as the link lives."""
        self.wait_for_turn: Callable[[], Awaitable[None]] | None = None
        """What `send` awaits before each message."""

    async def aclose(self) -> None:
        """Abort the stream."""
        await self._stream.abort()

    async def send(self, message: ReplicationMessage) -> None:
        """Send one message, within the node's upload rate limit."""
        if self.wait_for_turn is not None:
            await self.wait_for_turn()
        await self._upload.send(self._stream, encode_frame(message), self.accept_timeout_s)

    async def receive(
        self, kind: type[W], timeout_s: float | None = IDLE_TIMEOUT_S, bytes_max: int = FRAME_BYTES_MAX
    ) -> W:
        """Return the next message, which must be of type `kind` and at most `bytes_max` bytes long."""
        if not await self._reader.has_more(timeout_s):
            raise LinkError("the stream has ended")
        try:
            message = await self._reader.read_frame(_MESSAGE_DECODER, bytes_max)
        except TruncatedStreamError as error:
            raise LinkError(str(error)) from None
        except FrameError as error:
            raise MalformedMessageError(str(error)) from error
        if not isinstance(message, kind):
            raise MalformedMessageError(
                f"expected a {kind.__name__} message but received {type(message).__name__}"
            )
        return message

    async def wait_closed(self) -> None:
        """Wait for the peer to close the stream, because closing it first would lose data in flight."""
        with contextlib.suppress(LinkError):
            await self._reader.has_more(self.accept_timeout_s)


@contextlib.asynccontextmanager
async def connect(
    context: VolumeContext, node: NodeId, request: ReplicationMessage
) -> AsyncIterator[ReplicationChannel]:
    """Open a replication channel to `node`, send `request` and yield the channel."""
    stream = await context.open_stream(node)
    async with contextlib.aclosing(ReplicationChannel(stream, context.upload)) as channel:
        await channel.send(request)
        yield channel


class PlanBatches(Generic[C]):
    """Splits a sequence of volume changes into batches that cover about 256 KiB of data. Blocking.

    A batch stays `current` until `advance` is called, because reading its pages may have to be retried.
    """

    def __init__(self, plan: Iterator[C]) -> None:
        self._plan = plan
        self._batch: list[C] = []
        self._size_bytes = 0
        self.exhausted = False

    def current(self) -> list[C]:
        """Return the current batch of about 256 KiB of volume changes, filling it first if needed.

        Repeated calls return the same batch until `advance` is called. `exhausted` is set once the iterator
        has ended, so the last batch may be empty.
        """
        while self._size_bytes < PART_BYTES and not self.exhausted:
            if (change := next(self._plan, None)) is None:
                self.exhausted = True
            else:
                self._batch.append(change)
                self._size_bytes += max(
                    protocol.PAGE_BYTES, change.size_bytes if isinstance(change, PageSpan) else 0
                )
        return self._batch

    def advance(self) -> None:
        """Discard the current batch of volume changes, so that `current` returns the next batch to send."""
        self._batch = []
        self._size_bytes = 0


def name_chunks(
    store: VolumeStore, base: int, version: int, plan: Iterator[SegmentChange]
) -> Iterator[SegmentChange]:
    """Yield `plan` with the blocks that the receiver should find or fetch itself as `ChunkWrite`s. Blocking.

    These are the chunks that it probably has, and new content beyond `INLINE_BYTES_MAX`. A block that
    replaces other data stays in the segment, where it is compressed against that data.
    """
    new_bytes = 0
    for change in plan:
        if not (
            isinstance(change, PageSpan)
            and (name := store.get_chunk_name(version, change.path, change.first))
        ):
            yield change
        elif store.chunks.is_shared(name):
            yield ChunkWrite(change.path, change.first, name)
        elif store.has_data_at(base, change.delta_base, change.first):
            yield change
        else:
            new_bytes += change.size_bytes
            yield change if new_bytes <= INLINE_BYTES_MAX else ChunkWrite(change.path, change.first, name)


@functools.lru_cache(maxsize=4)
def encode_part(
    store: VolumeStore, base: int, version: int, plan: tuple[SegmentChange, ...]
) -> tuple[bytes, bytes]:
    """Read and compress one batch of volume changes for sending to another node. Blocking.

    The latest results are cached, because all standbys usually get the same batch, and versions never change.

    Args:
        base: The number of a version that the receiver already has. Its data serves as the compression
            dictionary, so that similar data costs few bytes.
        version: The number of the version from which the new data is read.
        plan: The changes, in which file data is only named by page ranges.

    Returns:
        The compressed list of changes, and the compressed file data.

    Raises:
        CorruptPageError: A page of `version` is corrupt.
    """
    spans = [change for change in plan if isinstance(change, PageSpan)]
    new = b"".join([store.read(version, span.path, span.first, span.size_bytes) for span in spans])
    encoded_plan, pages = _compress_part(store, base, plan, new, 0)
    if len(pages) > SMALL_PART_BYTES and len(new) <= LEAD_PAGES_MAX * protocol.PAGE_BYTES:
        return _compress_part(store, base, plan, new, LEAD_PAGES_MAX // len(spans))
    return encoded_plan, pages


def _compress_part(
    store: VolumeStore, base: int, plan: Iterable[SegmentChange], new: bytes, lead_pages: int
) -> tuple[bytes, bytes]:
    encoded_plan: list[bytes | PageSpan] = []
    old = []
    for change in plan:
        if isinstance(change, ChunkWrite):
            encoded_plan.append(CHUNK_WRITE_KIND + msgspec.msgpack.encode(change))
        elif not isinstance(change, PageSpan):
            encoded_plan.append(protocol.encode(change)[protocol.LENGTH.size :])
        else:
            span = msgspec.structs.replace(change, lead_pages=min(lead_pages, change.first))
            try:
                old.append(_read_reference(store, base, span))
                encoded_plan.append(span)
            except CorruptPageError:
                encoded_plan.append(PageSpan(change.path, change.first, change.size_bytes))
    return compress(msgspec.msgpack.encode(encoded_plan)), compress(new, b"".join(old))


def _read_reference(store: VolumeStore, base: int, span: PageSpan) -> bytes:
    size_bytes = span.lead_pages * protocol.PAGE_BYTES + span.size_bytes
    return (
        store.read(base, span.delta_base, span.first - span.lead_pages, size_bytes)
        if span.delta_base
        else b""
    )


def decode_part(store: VolumeStore, part: SegmentPart) -> list[FileChange | PathRename | ChunkWrite]:
    """Decompress a batch of volume changes from another node, and return them unapplied. Blocking.

    The sender used data that this node already has as the compression dictionary. That data is read from the
    newest version in `store`.

    Raises:
        MalformedMessageError: The batch is invalid.
        CorruptPageError: A local page that is needed for decompression is corrupt.
    """
    try:
        plan: list[bytes | PageSpan] = _PLAN_DECODER.decode(decompress(part.plan))
    except DECODE_ERRORS as error:
        raise MalformedMessageError("the part's plan cannot be decoded") from error
    spans = [change for change in plan if isinstance(change, PageSpan)]
    size_bytes = sum(span.size_bytes for span in spans)
    if (
        size_bytes > PART_BYTES_MAX
        or sum(span.lead_pages for span in spans) > LEAD_PAGES_MAX
        or not all(
            span.size_bytes > 0 and 0 <= span.lead_pages <= span.first < protocol.FILE_BYTES_MAX
            for span in spans
        )
    ):
        raise MalformedMessageError("the part's page ranges exceed the limits")
    old = [_read_reference(store, store.metadata.head.number, span) for span in spans]
    data = decompress(part.pages, b"".join(old))
    at = 0
    if len(data) != size_bytes:
        raise MalformedMessageError("the part's page data does not match its plan")
    decoded: list[FileChange | PathRename | ChunkWrite] = []
    for planned in plan:
        if isinstance(planned, PageSpan):
            decoded.append(PageWrite(planned.path, planned.first, data[at : at + planned.size_bytes]))
            at += planned.size_bytes
        elif planned.startswith(CHUNK_WRITE_KIND):
            decoded.append(_decode_chunk_write(planned))
        elif isinstance(change := protocol.decode(planned), FileEntry | PathDeletion | PathRename):
            decoded.append(change)
        else:
            raise MalformedMessageError(f"unexpected {type(change).__name__} in the part's plan")
    return decoded


def _decode_chunk_write(encoded: bytes) -> ChunkWrite:
    try:
        change = msgspec.msgpack.decode(encoded[len(CHUNK_WRITE_KIND) :], type=ChunkWrite)
    except DECODE_ERRORS as error:
        raise MalformedMessageError("a chunk reference cannot be decoded") from error
    if len(change.chunk) != protocol.HASH_BYTES or not 0 <= change.first < protocol.FILE_BYTES_MAX:
        raise MalformedMessageError("a chunk reference exceeds the limits")
    return change


def compress(data: bytes, reference: bytes = b"") -> bytes:
    """Compress `data` with zstd, using `reference`, which the receiver must also have, as the dictionary."""
    import zstandard

    return zstandard.ZstdCompressor(dict_data=_dictionary(reference)).compress(data)


def decompress(data: bytes, reference: bytes = b"") -> bytes:
    """Decompress zstd `data` from a peer, given the `reference` bytes that it used as the dictionary.

    Raises:
        MalformedMessageError: The data is invalid or would expand to more than 2 MiB.
    """
    import zstandard

    try:
        if not 0 <= zstandard.frame_content_size(data) <= FRAME_BYTES_MAX:
            raise MalformedMessageError("the part is too large")
        return zstandard.ZstdDecompressor(dict_data=_dictionary(reference)).decompress(data)
    except zstandard.ZstdError as error:
        raise MalformedMessageError("the part cannot be decompressed") from error


def _dictionary(reference: bytes) -> ZstdCompressionDict | None:
    import zstandard

    return (
        zstandard.ZstdCompressionDict(reference, dict_type=zstandard.DICT_TYPE_RAWCONTENT)
        if reference
        else None
    )


def encode_batch(messages: Iterator[protocol.CaptureMessage]) -> bytes:
    """Consume and encode about 256 KiB of `messages`. Return empty bytes when none are left."""
    frames = bytearray()
    while len(frames) < PART_BYTES and (message := next(messages, None)) is not None:
        frames += protocol.encode(message)
    return bytes(frames)
