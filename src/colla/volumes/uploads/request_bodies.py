"""Passes large request bodies to a stateful program so that their replication delays nobody else.

The node that runs the primary finds the files in a body and pre-copies their blocks to the standbys
(`chunk_transfer.py`), at the pace of the uplink. When the program writes those files, the log only names
chunks that the standbys already have. It makes no difference how the program buffers, copies or renames them.

A body of known length is first spooled to disk, as nginx does, and the program gets it only when the pre-copy
is done. Until then the volume does not change, so other requests do not wait for the upload (decision 0049).
A chunked body may be an endless stream, so it is passed on as it arrives. So is a resumable upload, because
its client continues from what the program has received.

Invariants:
- The program receives exactly the client's body. A wrong guess about the files only wastes bandwidth.
- If this node cannot deliver the rest of a body, it aborts the connection, so that no response leaves.
- A body is refused for lack of space only if it does not fit beside the volume's data, less a file that the
  request names and may therefore replace. If the program keeps both, the reserve bounds the volume.
- The spooled bodies that the program is working on fit into its volume together.
- The other spools hold at most twice the volume's free size, beyond which some are evicted (`spools.py`).
- A body reaches the program only if this node and a quorum have space for it (`space_limiter.py`).
- Nothing gives way to the body of an *anonymous* caller, whom colla has not identified, until it is written.
"""

import asyncio
import codecs
import contextlib
import logging
import math
import re
import tempfile
import urllib.parse
from collections.abc import Awaitable, Callable, Hashable
from functools import partial

from colla.fair_pool import widen_address
from colla.gateway.http1 import RESUMABLE_UPLOAD_HEADER, SAFE_METHODS, ChunkedDecoder
from colla.gateway.identity_proxy import RequestRejectedError, RequestSummary
from colla.gateway.interface import ByteStream
from colla.gateway.output_gate import ReplicationWaiter
from colla.gateway.visitors import ADDRESS_CHARACTERS_MAX
from colla.http.head import HEAD_END
from colla.model.errors import CollaError
from colla.model.ids import short_id
from colla.model.service import VolumeReads
from colla.tasks import spawn
from colla.volume_format.pages import BLOCK_BYTES, PAGE_BYTES
from colla.volume_format.reader import BATCH_ROWS
from colla.volume_format.rows import measure_inode
from colla.volumes import system
from colla.volumes.ingest.change_ingest import (
    GATE_POLL_S,
    NODES_FULL_TEXT,
    ChangeIngest,
    VolumeOverLimitError,
)
from colla.volumes.ingest.lag import BULK_BYTES
from colla.volumes.replica.space_limiter import count_available_bytes
from colla.volumes.replica.spools import Spool, choose_spool_to_evict
from colla.volumes.replication.chunk_transfer import ANONYMOUS_BYTES_MAX, ChunkTransfer
from colla.volumes.uploads.relaxed_reads import RelaxedRead

log = logging.getLogger(__name__)

SMALL_BODY_BYTES = 64 << 10
"""A body up to this size is accepted even if the volume is full, so that logins and deletions work."""
UPLOAD_BYTES_MIN = 256 << 10
"""A smaller body goes straight to the program, and what it writes travels with the log."""
STEP_BYTES = 4 * BLOCK_BYTES
FAST_STEP_BYTES_MAX = 64 * BLOCK_BYTES
FAST_STEP_S = 0.2
"""The steps of an identified caller's spooled body grow while they take less time than this.

Each step costs all nodes the same round trips and hand-overs between threads, whatever its size.
"""
SPOOLED_BACKLOG_S = 1.0
"""How much transfer time may be queued for the fastest standbys before a spooled body has to wait."""
STREAMED_BACKLOG_S = 0.4
"""The same limit for a streamed body."""
PART_HEAD_BYTES_MAX = 16 << 10
LARGE_BODY_BYTES = 16 << 20
"""From this size on, reading a file again for each consistency point takes noticeable time."""
SPOOLED_PAUSE_AFTER_S = 10.0
"""How long a flush barrier waits for the rest of a spooled body before the body waits for the barrier."""
STREAM_BARRIER_INTERVAL_S = 30.0
"""How often a large body pauses for a consistency point that nobody else has asked for."""
CONTINUE_RESPONSE = b"HTTP/1.1 100 Continue\r\n\r\n"

# The parser in `email.message` takes quadratic time on some parameters, and raises exceptions on others.
_BOUNDARY = re.compile(r'multipart/.*?;[ \t]*boundary=(?:"([^"]{1,70})"|([^";\s]{1,70}))', re.IGNORECASE)
_FILE_NAME = re.compile(rb'filename="([^"\r\n]{1,255})"', re.IGNORECASE)
_EXPECT_CONTINUE = re.compile(rb"\r\nexpect:[ \t]*100-continue[ \t]*(?=\r\n)", re.IGNORECASE)

Connector = Callable[[], Awaitable[ByteStream]]


class BlockExtractor:
    """Finds the files in a request body, and cuts them at the 64 KiB boundaries that they will have on disk.

    The files are the parts with a file name in a `multipart/form-data` body (RFC 7578), and otherwise the
    body itself, unless it is evidently a message that the program will parse.
    """

    def __init__(self, request: RequestSummary) -> None:
        headers = {name.lower(): value for name, value in request.headers}
        content_type = headers.get("content-type", "")
        boundary = found[1] or found[2] if (found := _BOUNDARY.match(content_type)) else ""
        self._delimiter = b"\r\n--" + boundary.encode("latin-1", "replace") if boundary else b""
        self._buffer = bytearray(b"\r\n" if boundary else b"")
        self._in_part_head = False
        self._is_file: bool | None = None
        """Whether the buffer starts within a file, or None if its first bytes will tell."""
        if boundary or "content-encoding" in headers or content_type.startswith("application/x-git-"):
            self._is_file = False
        elif request.method == "PUT":
            self._is_file = True
        # A resumed upload (tus, or a range) may start in the middle of a block.
        offset = re.search(
            r"\d{1,18}", headers.get(RESUMABLE_UPLOAD_HEADER) or headers.get("content-range", "")
        )
        self._skip_bytes = -int(offset[0]) % BLOCK_BYTES if offset and not boundary else 0

    def feed(self, data: bytes, *, is_last: bool) -> list[bytes]:
        """Take the next bytes of the body, and return runs of blocks, whole except at a file's end."""
        skipped = min(self._skip_bytes, len(data))
        self._skip_bytes -= skipped
        buffer = self._buffer
        runs = list[bytes]()
        buffer += data[skipped:]
        if len(buffer) < BLOCK_BYTES + len(self._delimiter) and not is_last:
            return []
        if self._is_file is None:
            self._is_file = not _is_text(bytes(buffer[:PAGE_BYTES]))
        while self._delimiter:
            if self._in_part_head:
                if (end := buffer.find(HEAD_END, 0, PART_HEAD_BYTES_MAX)) >= 0:
                    self._is_file = b"filename" in buffer[:end].lower()
                    del buffer[: end + len(HEAD_END)]
                elif len(buffer) < PART_HEAD_BYTES_MAX:
                    return runs
                else:
                    # The body is malformed, and each further delimiter could cost another such search.
                    self._delimiter = b""
                    break
                self._in_part_head = False
            if (end := buffer.find(self._delimiter)) < 0:
                break
            if self._is_file and end > PAGE_BYTES:
                runs.append(bytes(buffer[:end]))
            del buffer[: end + len(self._delimiter)]
            self._in_part_head = True
            self._is_file = False
        end = (
            len(buffer)
            if is_last
            else max(0, len(buffer) - len(self._delimiter)) // BLOCK_BYTES * BLOCK_BYTES
        )
        if self._is_file and end:
            runs.append(bytes(memoryview(buffer)[:end]))
        del buffer[:end]
        return runs


def _is_text(start: bytes) -> bool:
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return False
    return b"\0" not in start


class VolumeRequestPolicy:
    """Decides how the requests on one stream to a stateful replica interact with its volume.

    Args:
        connect: Opens a connection to the replica. It takes the function with which the connection's output
            gate waits for replication.
        get_reads: Returns the service's setting `reads`.
        gateway: The id of the node that forwards the requests.
    """

    def __init__(
        self,
        ingest: ChangeIngest,
        transfer: ChunkTransfer,
        connect: Callable[[ReplicationWaiter], Awaitable[ByteStream]],
        get_reads: Callable[[], VolumeReads],
        gateway: bytes = b"",
    ) -> None:
        self._ingest = ingest
        self._transfer = transfer
        self._connect = connect
        self._get_reads = get_reads
        self._gateway = gateway
        self._relaxed_read: RelaxedRead | None = None
        self._is_small_write = False
        """Whether the current request may write and is not an upload, which counts only at its end."""
        self._unprepared: RequestSummary | None = None
        """The current request, if it may write and has not begun to reach the program."""
        self._stream: UnsavedWriteStream | None = None

    async def connect(self) -> ByteStream:
        """Open a connection to the replica, whose output gate follows the current request."""
        self._stream = UnsavedWriteStream(
            await self._connect(self._wait_replicated), self._on_input, self._over_limit_error
        )
        return self._stream

    async def _wait_replicated(self, chunk: bytes, silent_s: float) -> None:
        read = self._relaxed_read
        ingest = self._ingest
        ingest.write_limit.close_reserve(self)
        await ingest.wait_for_release(
            exempt_before_s=read.classify_chunk(chunk, silent_s, ingest.write_request_s)
            if read
            else -math.inf
        )

    def _over_limit_error(self, outcome: str) -> RequestRejectedError:
        if not self._ingest.lacks_space:
            return _over_limit_error(outcome)
        return RequestRejectedError(
            507,
            "disk_full",
            f"{outcome} because {NODES_FULL_TEXT}. Until they fit, the service accepts no changes except "
            "DELETE requests. Ask its owner to run `colla status`.",
        )

    async def _on_input(self) -> None:
        if (request := self._unprepared) is not None:
            self._unprepared = None
            await self._ingest.prepare_write(
                request.length or 0, self if request.method == "DELETE" else None
            )
        if self._is_small_write:
            self._ingest.write_request_s = system.monotonic()

    def prepare(self, request: RequestSummary, *, is_anonymous: bool = False) -> ByteStream | None:
        """Return the stream that must carry this request, or None if an ordinary connection will do.

        The identity proxy calls this only after the previous response has left the output gate.

        Raises:
            RequestRejectedError: 507 if the body does not fit into the volume, or if the volume is over its
                limit and the request is neither a DELETE nor a read that the setting `reads` exempts.
        """
        is_read = request.method in ("GET", "HEAD") and request.length == 0 and not request.upgrade
        reads = self._get_reads() if is_read else "strict"
        self._relaxed_read = (
            None
            if reads == "strict"
            else RelaxedRead(request, reads, is_over_limit=self._ingest.is_over_limit)
        )
        self._is_small_write = False
        self._unprepared = None if request.method in SAFE_METHODS else request
        if self._stream is not None:
            self._stream.has_response = False
        if self._ingest.is_over_limit and not self._relaxed_read and request.method != "DELETE":
            raise self._over_limit_error("The request was refused")
        if request.length is None:
            return StreamedUpload(request, self._ingest, self._transfer, self.connect, is_anonymous)
        if not _fits_size_limit(self._ingest, request.length, self._ingest.volume_replica.latest.size_bytes):
            raise _volume_full_error()
        is_small = request.length < UPLOAD_BYTES_MIN and _fits_size_limit(self._ingest, request.length)
        if is_small and _is_space_ready(self._ingest, request.length):
            self._is_small_write = request.method not in SAFE_METHODS
            return None
        if any(name.lower() == RESUMABLE_UPLOAD_HEADER for name, _ in request.headers):
            return ResumableUpload(request, self._ingest, self._transfer, self.connect, is_anonymous)
        client = (self._gateway, _find_visitor_network(request))
        return SpooledUpload(request, self._ingest, self._transfer, self.connect, is_anonymous, client)


def _find_visitor_network(request: RequestSummary) -> str:
    """Return the IPv4 address or IPv6 network from which the gateway says that it got a request, or ""."""
    address = next((value for name, value in request.headers if name.lower() == "x-forwarded-for"), "")
    try:
        return widen_address(address[:ADDRESS_CHARACTERS_MAX])
    except ValueError:
        return ""


class UnsavedWriteStream:
    """A `ByteStream` that gives a 507 in place of a response that is discarded for lack of space.

    It awaits `on_input` before each write. `explain` makes the 507 from the start of a sentence.
    """

    def __init__(
        self,
        gated: ByteStream,
        on_input: Callable[[], Awaitable[None]],
        explain: Callable[[str], RequestRejectedError],
    ) -> None:
        self._explain = explain
        self._gated = gated
        self._on_input = on_input
        self.has_response = False
        """Whether part of the current request's response has left, so that it cannot be replaced."""
        self._substitute: bytes | None = None

    async def read(self, max_bytes: int) -> bytes:
        if self._substitute is None:
            try:
                data = await self._gated.read(max_bytes)
                self.has_response = True
                return data
            except ConnectionResetError as error:
                if self.has_response or not isinstance(error.__cause__, VolumeOverLimitError):
                    raise
                self._substitute = self._explain(
                    "The service handled the request, but its changes are not saved yet and may be lost,"
                ).response
        data = self._substitute[:max_bytes]
        self._substitute = self._substitute[max_bytes:]
        return data

    async def write(self, data: bytes) -> None:
        await self._on_input()
        await self._gated.write(data)

    async def finish(self) -> None:
        await self._gated.finish()

    async def abort(self) -> None:
        await self._gated.abort()


def _over_limit_error(outcome: str) -> RequestRejectedError:
    return RequestRejectedError(
        507,
        "volume_full",
        f"{outcome} because the service's volume is over its size limit. Until it fits again, the service "
        "accepts no changes except DELETE requests. Ask its owner to run "
        "`colla volume set SERVICE --size SIZE`.",
    )


def _is_space_ready(ingest: ChangeIngest, body_bytes: int) -> bool:
    """Return whether a body is small, or the nodes can store it before anything has given way here."""
    if body_bytes <= SMALL_BODY_BYTES:
        return True
    volume_replica = ingest.volume_replica
    available = volume_replica.space_limiter.get_available_space(volume_replica.service)
    return body_bytes <= min(available.ready_bytes, volume_replica.space.get_quorum_available_bytes())


async def _free_node_space(ingest: ChangeIngest, body_bytes: int, is_anonymous: bool) -> bool:
    """Free this node's space for the content of a body, or return False if it or a quorum has no space.

    The program may refuse an anonymous body, so the space for that is freed only as the program writes.
    Anybody can claim a length, so its refusal causes no advice either.
    """
    volume_replica = ingest.volume_replica
    if body_bytes <= SMALL_BODY_BYTES:
        return True
    space_limiter = volume_replica.space_limiter
    service = volume_replica.service
    has_space = await volume_replica.space.has_space(body_bytes)
    if is_anonymous:
        return has_space
    if has_space:
        has_space = await space_limiter.free_space_for_content(service, body_bytes)
    space_limiter.note_upload(service, body_bytes, has_space=has_space)
    return has_space


def _count_free_bytes(ingest: ChangeIngest) -> float:
    """Return how much the volume may still grow, which is infinite if it has no limit."""
    volume_replica = ingest.volume_replica
    bytes_max = volume_replica.context.bytes_max(volume_replica.service) or math.inf
    return bytes_max - volume_replica.latest.size_bytes - volume_replica.excluded_bytes


def _fits_size_limit(ingest: ChangeIngest, body_bytes: int, replaced_bytes: int = 0) -> bool:
    """Return whether a body is small, or fits beside the volume's data without `replaced_bytes` of it."""
    return body_bytes <= max(SMALL_BODY_BYTES, _count_free_bytes(ingest) + replaced_bytes)


def _list_file_names(head: bytes, body_start: bytes) -> set[bytes]:
    """Return the file names in a request: the ends of its path and query values, and those of a form."""
    target = head.partition(b" ")[2].partition(b" ")[0]
    path, _, query = target.partition(b"?")
    values = [field.partition(b"=")[2].replace(b"+", b" ") for field in query.split(b"&")]
    paths = [*map(urllib.parse.unquote_to_bytes, (path, *values)), *_FILE_NAME.findall(body_start)]
    return {named.rpartition(b"/")[2] for named in paths} - {b""}


async def _measure_largest_file(ingest: ChangeIngest, names: set[bytes]) -> int:
    """Return the size of the volume's largest file with one of these names, or 0. Raises `CollaError`."""
    volume_replica = ingest.volume_replica

    def search_batch(after: tuple[int, bytes]) -> tuple[list[int], tuple[int, bytes] | None]:
        reader = volume_replica.store.reader
        rows = reader.list_all_names(after, BATCH_ROWS)
        inodes = [reader.find_inode(row.inode) for row in rows if row.name in names and not row.state]
        sizes = [measure_inode(inode.record) for inode in inodes if inode]
        return sizes, (rows[-1].parent, rows[-1].name) if rows else None

    largest_bytes = 0
    last_name: tuple[int, bytes] | None = (0, b"")
    async with ingest.replacement_search:
        while names and last_name:
            sizes, last_name = await volume_replica.run(partial(search_batch, last_name))
            largest_bytes = max([largest_bytes, *sizes])
    return largest_bytes


def _volume_full_error() -> RequestRejectedError:
    return RequestRejectedError(
        507,
        "volume_full",
        "The upload was refused because it does not fit into the service's volume. Delete something, or "
        "ask the service's owner to run `colla volume set SERVICE --size SIZE`.",
    )


def _disk_full_error(is_anonymous: bool) -> RequestRejectedError:
    remedy = "for more disk space on them" if is_anonymous else "to run `colla status`, which says what helps"
    return RequestRejectedError(
        507,
        "disk_full",
        "The upload was refused because the nodes that store the service's data have no space. Ask its "
        f"owner {remedy}.",
    )


def _evicted_error() -> RequestRejectedError:
    return RequestRejectedError(
        503,
        "upload_evicted",
        "The upload was dropped because other uploads or writes needed its space before it was finished. "
        "Send it again, and fewer uploads at a time.",
    )


class StreamedUpload:
    """A `ByteStream` that pre-copies the files in one request's chunked body while it passes the body on.

    The first `write` must start with the request's whole head. `write` may raise `RequestRejectedError`.
    """

    def __init__(
        self,
        request: RequestSummary,
        ingest: ChangeIngest,
        transfer: ChunkTransfer,
        connect: Connector,
        is_anonymous: bool,
    ) -> None:
        self._is_anonymous = is_anonymous
        self._ingest = ingest
        self._transfer = transfer
        self._connect = connect
        self._extractor: BlockExtractor | None = BlockExtractor(request)
        self._chunks = ChunkedDecoder()
        self._length = request.length or 0
        self._program: ByteStream | None = None
        self._is_connected = asyncio.Event()
        """Set when `_program` is set, or when the stream has ended without a connection."""
        self._aborted = False
        self._delivered_bytes = 0
        self._next_pause_bytes = LARGE_BODY_BYTES
        self._barrier_s = system.monotonic()
        self._received_bytes = 0
        self._head = b""
        self._is_form = any(
            name.lower() == "content-type" and _BOUNDARY.match(value) for name, value in request.headers
        )
        self._form_start = b""
        """The first bytes of a form, which name its file."""
        self._replaced_bytes: int | None = None
        """The size of the file that the request may replace, or None while the body fits without that."""

    async def write(self, data: bytes) -> None:
        if self._program is None:
            head, _, data = data.partition(HEAD_END)
            self._head = head + HEAD_END
            await self._open(self._head)
        content = self._chunks.feed(data)
        self._received_bytes += len(content)
        # The length is unknown, and the program may not keep a stream, so only a full volume refuses it.
        await self._require_space(min(self._received_bytes, STEP_BYTES), content)
        await self._stream(data, content, is_last=self._chunks.done)

    async def _require_space(self, size_bytes: int, content: bytes) -> None:
        """Raise a 507 unless the volume and its nodes can take `size_bytes` more. `content` comes next."""
        await self._check_space(size_bytes, content)
        if not await _free_node_space(self._ingest, size_bytes, self._is_anonymous):
            raise _disk_full_error(self._is_anonymous)

    async def _stream(self, data: bytes, content: bytes, *, is_last: bool) -> None:
        """Pre-copy `content`, and give the program `data`, which is that content with its framing."""
        if self._received_bytes >= BULK_BYTES:
            self._ingest.on_large_body()
        if self._received_bytes >= UPLOAD_BYTES_MIN or not is_last:
            # Other writes wait for this backlog, because the program gets the content at once.
            await self._precopy(content, STREAMED_BACKLOG_S, is_last=is_last)
        await self._deliver(data, pause_after_s=0.0, is_last=is_last)

    async def _check_space(self, body_bytes: int, content: bytes = b"") -> None:
        """Raise a 507 unless the body fits into the volume. `content` is the next part of the body."""
        if self._is_form:
            self._form_start += content[: SMALL_BODY_BYTES - len(self._form_start)]
        if self._replaced_bytes is None and not _fits_size_limit(self._ingest, body_bytes):
            names = _list_file_names(self._head, self._form_start)
            try:
                self._replaced_bytes = await _measure_largest_file(self._ingest, names)
            except CollaError as error:
                await self.abort()
                raise ConnectionResetError(error.message) from error
        if not _fits_size_limit(self._ingest, body_bytes, self._replaced_bytes or 0):
            raise _volume_full_error()

    async def _open(self, head: bytes) -> None:
        try:
            self._program = await self._connect()
        finally:
            self._is_connected.set()
        if self._aborted:
            await self._program.abort()
        await self._program.write(head)

    async def _precopy(self, content: bytes, backlog_s: float, *, is_last: bool) -> None:
        try:
            for run in self._extractor.feed(content, is_last=is_last) if self._extractor else ():
                if not self._is_anonymous:
                    await self._transfer.precopy(run, backlog_s)
                elif not await self._transfer.precopy_anonymous(run, backlog_s):
                    self._extractor = None
                    return
        except CollaError as error:
            # The content then travels with the delta, whose failure is reported if it does not fit either.
            service = short_id(self._ingest.volume_replica.service)
            log.info("volume of %s: cannot pre-copy an upload: %s", service, error.message)
            self._extractor = None

    async def _deliver(self, data: bytes, pause_after_s: float, *, is_last: bool) -> None:
        """Pass body bytes to the program. A large body pauses so that a consistency point finds it at rest.

        Args:
            pause_after_s: How long a flush barrier must have waited before the body pauses for it.
        """
        assert self._program is not None
        self._delivered_bytes += len(data)
        if self._delivered_bytes >= LARGE_BODY_BYTES:
            self._ingest.on_large_body()
        if self._delivered_bytes >= self._next_pause_bytes:
            is_overdue = system.monotonic() - self._barrier_s > STREAM_BARRIER_INTERVAL_S
            if is_overdue or self._ingest.barrier_age_s > pause_after_s:
                try:
                    await self._ingest.wait_captured()
                except CollaError as error:
                    await self._disconnect()
                    raise ConnectionResetError(error.message) from error
                # The body advances even if one barrier follows another.
                self._next_pause_bytes = self._delivered_bytes + 4 * STEP_BYTES
                self._barrier_s = system.monotonic()
        if blocker := self._ingest.find_gate_blocker():
            await self._disconnect()
            raise ConnectionResetError(blocker.describe())
        if is_last:
            self._ingest.write_request_s = system.monotonic()
        await self._program.write(data)

    async def read(self, max_bytes: int) -> bytes:
        await self._is_connected.wait()
        if self._program is None:
            raise ConnectionResetError("the upload did not reach the service")
        return await self._program.read(max_bytes)

    async def finish(self) -> None:
        await (self._program.finish() if self._program else self.abort())

    async def abort(self) -> None:
        await self._disconnect()

    async def _disconnect(self) -> None:
        """Make `read` fail too, because a gateway waits for the response even after a failed `write`."""
        self._aborted = True
        self._is_connected.set()
        if self._program is not None:
            await self._program.abort()


class ResumableUpload(StreamedUpload):
    """A `StreamedUpload` of a body of known length, which is refused at its head unless all of it fits."""

    async def write(self, data: bytes) -> None:
        if self._program is None:
            head, _, data = data.partition(HEAD_END)
            self._head = head + HEAD_END
            await self._check_length()
            await self._open(self._head)
        # The client may never send the rest, so space is freed for only one step at a time.
        await self._require_space(min(self._length - self._received_bytes, STEP_BYTES), data)
        self._received_bytes += len(data)
        await self._stream(data, data, is_last=self._received_bytes >= self._length)

    async def _check_length(self) -> None:
        """Raise a 507 unless the whole body fits into the volume and on its nodes. Nothing gives way yet."""
        await self._check_space(self._length)
        volume_replica = self._ingest.volume_replica
        if not await volume_replica.space.has_space(self._length):
            if not self._is_anonymous:
                volume_replica.space_limiter.note_upload(
                    volume_replica.service, self._length, has_space=False
                )
            raise _disk_full_error(self._is_anonymous)


class SpooledUpload(StreamedUpload):
    """A `ByteStream` that spools and pre-copies a request's body of known length before it passes it on.

    The replica is not connected until then, so a slow client occupies none of its workers. An anonymous body
    is spooled only while there is spare space for it. Otherwise it goes straight to the program.

    Args:
        client: Any value that identifies the sender.
    """

    def __init__(
        self,
        request: RequestSummary,
        ingest: ChangeIngest,
        transfer: ChunkTransfer,
        connect: Connector,
        is_anonymous: bool,
        client: Hashable,
    ) -> None:
        super().__init__(request, ingest, transfer, connect, is_anonymous)
        self._unwritten = bytearray()
        self._step_bytes = STEP_BYTES
        self._step_s = system.monotonic()
        self._delivery: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._spool = Spool(client, self._evict, is_anonymous=is_anonymous)
        self._is_evicted = False
        self._has_head = asyncio.Event()
        self._own_response = b""
        """What the node sends in place of the program: 100 Continue, or the refusal after an eviction."""
        try:
            self._file = tempfile.TemporaryFile(dir=ingest.volume_replica.directory)  # noqa: SIM115
        except OSError as error:
            raise _disk_full_error(self._is_anonymous) from error
        ingest.volume_replica.spools.append(self._spool)

    async def write(self, data: bytes) -> None:
        try:
            await self._receive(data)
        except ConnectionResetError, BrokenPipeError:
            if not self._is_evicted:  # Otherwise the client must still be able to read the refusal.
                raise

    async def _receive(self, data: bytes) -> None:
        if not self._head:
            head, _, data = data.partition(HEAD_END)
            # The program cannot ask for the body, because it sees the request only afterward.
            self._head, expects_continue = _EXPECT_CONTINUE.subn(b"", head + HEAD_END)
            if not self._is_form:
                await self._check_space(self._length)
            await self._check_node_space()
            # Only the start of a form shows whether it fits by replacing a file.
            if (
                _fits_size_limit(self._ingest, self._length, self._replaced_bytes or 0)
                and not await self._may_spool()
            ):
                await self._stop_spooling(head + HEAD_END)
            elif expects_continue and head.partition(b"\r\n")[0].endswith(b"HTTP/1.1"):
                self._own_response = CONTINUE_RESPONSE
            self._has_head.set()
        if self._program is not None:
            await self._pass_on(data)
            return
        self._unwritten += data
        is_last = self._spool.size_bytes + len(self._unwritten) >= self._length
        if len(self._unwritten) < self._step_bytes and not is_last:
            return
        content = bytes(self._unwritten)
        self._unwritten = bytearray()
        await self._check_open()
        await self._check_space(self._length, content)
        if not await self._may_spool():
            await self._stop_spooling(self._head)
            await self._pass_on(content)
            return
        await self._grow_spool(len(content))
        await asyncio.to_thread(self._append, content)
        await self._precopy(content, SPOOLED_BACKLOG_S, is_last=is_last)
        self._resize_step()
        if is_last:
            await self._transfer.wait_precopied()
            await self._claim_space()
            await self._open(self._head)
            # A program may respond without reading the body, so the caller must not wait for the delivery.
            self._delivery = spawn(self._deliver_spool(), lambda _: spawn(self.abort()))

    def _resize_step(self) -> None:
        began_s = self._step_s
        self._step_s = system.monotonic()
        fitting_bytes = int(self._step_bytes * FAST_STEP_S / max(self._step_s - began_s, 1e-3))
        if not self._is_anonymous:  # Anybody could otherwise fill the memory with unfinished steps.
            self._step_bytes = max(STEP_BYTES, min(fitting_bytes, 2 * self._step_bytes, FAST_STEP_BYTES_MAX))

    async def _may_spool(self) -> bool:
        """Return whether the rest of the body may be spooled and pre-copied."""
        if not self._is_anonymous:
            return True
        volume_replica = self._ingest.volume_replica
        left_bytes = self._length - self._spool.size_bytes
        total_bytes = left_bytes + sum(
            spool.size_bytes for spool in volume_replica.spools if spool.is_anonymous
        )
        free_bytes = _count_free_bytes(self._ingest) + (self._replaced_bytes or 0)
        if total_bytes > min(ANONYMOUS_BYTES_MAX, 2 * free_bytes):
            return False
        # The content must fit as well, or writing it would evict the spools from which it comes.
        content_cost = volume_replica.space_limiter.get_space(volume_replica.service).write_cost * total_bytes
        if left_bytes + content_cost > volume_replica.space_limiter.count_spare_bytes(volume_replica.service):
            return False
        try:
            return await self._transfer.fits_anonymous_limit(left_bytes)
        except CollaError as error:
            await self.abort()
            raise ConnectionResetError(error.message) from error

    async def _stop_spooling(self, head: bytes) -> None:
        """Give the program the head and what is spooled so far."""
        await self._check_open()
        await self._open(head)
        self._delivery = spawn(self._deliver_spool(), lambda _: spawn(self.abort()))
        await asyncio.wait([self._delivery])

    async def _pass_on(self, data: bytes) -> None:
        """Give the program the next bytes of a body that is no longer spooled."""
        received_bytes = self._delivered_bytes + len(data)
        if received_bytes >= BULK_BYTES:
            self._ingest.on_large_body()
        # A program that has refused the request may have closed already, and `read` has its response.
        with contextlib.suppress(BrokenPipeError):
            await self._deliver(data, pause_after_s=0.0, is_last=received_bytes >= self._length)

    def _count_spool_space_bytes(self) -> int:
        """Return what the volume's spools may take, so that the node can still store this body's content."""
        volume_replica = self._ingest.volume_replica
        space = volume_replica.space_limiter.usage
        spooled_bytes = sum(spool.size_bytes for spool in volume_replica.spools if not spool.is_anonymous)
        available_bytes = count_available_bytes(space, volume_replica.service) + spooled_bytes
        content_cost = (
            volume_replica.space_limiter.get_space(volume_replica.service).write_cost * self._length
        )
        # Bodies that never end must leave space for the program's other writes.
        return min(available_bytes - math.ceil(content_cost), available_bytes // 2)

    async def _check_node_space(self) -> None:
        """Raise a 507 unless the nodes would have space for the body if it were the only one."""
        if self._is_anonymous:  # It can do without a spool.
            if not await _free_node_space(self._ingest, self._length, is_anonymous=True):
                raise _disk_full_error(self._is_anonymous)
            return
        volume_replica = self._ingest.volume_replica
        if (
            min(self._count_spool_space_bytes(), volume_replica.space.get_quorum_available_bytes())
            < self._length
        ):
            await volume_replica.space.measure_space()
        if (
            min(self._count_spool_space_bytes(), volume_replica.space.get_quorum_available_bytes())
            < self._length
        ):
            volume_replica.space_limiter.note_upload(volume_replica.service, self._length, has_space=False)
            raise _disk_full_error(self._is_anonymous)

    async def _grow_spool(self, added_bytes: int) -> None:
        """Count more bytes as spooled, and evict other spools until all fit. May raise a 507."""
        volume_replica = self._ingest.volume_replica
        spool = self._spool
        await self._check_node_space()
        await self._check_open()
        free_bytes = _count_free_bytes(self._ingest) + (self._replaced_bytes or 0)
        total_bytes_max = min(2 * free_bytes, self._count_spool_space_bytes())
        spool.size_bytes = spool.size_bytes + added_bytes
        spool.advanced_s = system.monotonic()
        if self._is_anonymous:
            return  # `_may_spool` has found spare space.
        await self._evict_others(total_bytes_max)
        # The added bytes are charged already.
        if not await volume_replica.space_limiter.free_space(volume_replica.service, 0):
            raise _disk_full_error(self._is_anonymous)

    async def _evict_others(self, total_bytes_max: float) -> None:
        spools = self._ingest.volume_replica.spools
        while not self._aborted and (other := choose_spool_to_evict(spools, self._spool, total_bytes_max)):
            await other.evict()

    async def _evict(self) -> None:
        if not self._is_connected.is_set():  # Otherwise the program's own response may have begun.
            self._is_evicted = True
            self._own_response += _evicted_error().response
        await self.abort()
        assert self._closing is not None
        await asyncio.wait([self._closing])  # The caller needs the disk space at once.

    async def _claim_space(self) -> None:
        """Claim space for the complete body until the program responds, or raise a 507.

        How much the program keeps of the bodies before this one is known only when it has answered them, so
        this waits for those answers before it refuses a body because of them.
        """
        ingest = self._ingest
        while True:
            await self._check_node_space()
            await self._check_space(self._length)
            await self._check_open()
            earlier_bytes = self._count_reserved_bytes()
            if not earlier_bytes and not self._is_anonymous:
                await self._evict_others(self._count_spool_space_bytes())
            total_bytes = earlier_bytes + self._length
            fits = self._fits_beside_unanswered()
            if fits and await _free_node_space(ingest, total_bytes, self._is_anonymous):
                await self._check_open()
                if self._count_reserved_bytes() <= earlier_bytes and self._fits_beside_unanswered():
                    break  # No other body has taken the space meanwhile.
            elif fits and not earlier_bytes:
                raise _disk_full_error(self._is_anonymous)
            await asyncio.sleep(GATE_POLL_S)
        self._spool.unanswered_bytes = self._length
        self._spool.advanced_s = system.monotonic()

    async def read(self, max_bytes: int) -> bytes:
        await self._has_head.wait()
        if not self._own_response:
            await self._is_connected.wait()
        if self._own_response or self._is_evicted:
            data = self._own_response[:max_bytes]
            self._own_response = self._own_response[max_bytes:]
            return data
        try:
            return await super().read(max_bytes)
        finally:
            # The response has passed the output gate, so the volume's size includes what the program kept.
            self._release_space()

    def _fits_beside_unanswered(self) -> bool:
        """Return whether the volume can take this body as well as those that its program is working on."""
        own_bytes = sum(spool.reserved_bytes for spool in self._ingest.volume_replica.spools)
        return not own_bytes or own_bytes + self._length <= _count_free_bytes(self._ingest)

    def _count_reserved_bytes(self) -> int:
        """Return the length of the identified callers' bodies that this node's programs are working on."""
        volumes = self._ingest.volume_replica.space_limiter.usage.volumes
        return sum(volume.admitted_bytes for volume in volumes.values())

    def _release_space(self) -> None:
        self._spool.unanswered_bytes = 0
        self._forget_unused_spool()

    def _forget_unused_spool(self) -> None:
        spool = self._spool
        if (
            not spool.size_bytes
            and not spool.unanswered_bytes
            and spool in self._ingest.volume_replica.spools
        ):
            self._ingest.volume_replica.spools.remove(spool)

    async def _check_open(self) -> None:
        # A gate that is only closed may open again, but a node that is no longer primary can deliver nothing.
        if self._aborted or self._ingest.volume_replica.gate.lost or self._ingest.finished:
            await self.abort()
            raise ConnectionResetError("the service stopped on this node during the upload")

    def _append(self, content: bytes) -> None:
        try:
            self._file.write(content)
        except OSError as error:
            raise _disk_full_error(self._is_anonymous) from error
        except ValueError:
            raise ConnectionResetError("the connection is closed") from None

    async def _deliver_spool(self) -> None:
        self._barrier_s = system.monotonic()
        try:
            self._file.seek(0)
            while data := await asyncio.to_thread(self._file.read, self._step_bytes):
                is_last = self._delivered_bytes + len(data) >= self._length
                await self._deliver(data, SPOOLED_PAUSE_AFTER_S, is_last=is_last)
                self._spool.advanced_s = system.monotonic()
        except ConnectionError as error:
            # If the program has responded and closed the connection, the client still gets that response.
            log.debug("an upload was not delivered completely: %r", error)
        except OSError as error:
            log.warning("cannot read a spooled upload: %s", error)
            await self._disconnect()
        finally:
            self._close_spool()

    def _close_spool(self) -> None:
        self._spool.size_bytes = 0
        self._forget_unused_spool()
        # Freeing a file of several gigabytes can take seconds. Only one thread may do it, because a second
        # `close` at the same time may raise an error, or return before the space is free.
        if self._closing is None:
            self._closing = spawn(asyncio.to_thread(self._close_file))

    def _close_file(self) -> None:
        with contextlib.suppress(OSError):  # Only unwanted buffered bytes can fail to be written.
            self._file.close()

    async def finish(self) -> None:
        # After a complete body, the identity proxy calls this only once the response has ended.
        if self._delivery is not None:
            self._delivery.cancel()
            await asyncio.wait([self._delivery])
        self._close_spool()
        self._release_space()
        await super().finish()

    async def abort(self) -> None:
        if self._delivery is not None:
            self._delivery.cancel()
        self._has_head.set()
        self._close_spool()
        self._release_space()
        await super().abort()
