"""The identity proxy in front of a replica, which writes the caller's identity into each request head.

The sender may be a malicious node, and the replica may parse HTTP carelessly, so the proxy also prevents
request smuggling.

Invariants:
- No incoming `X-Colla-*` header reaches the replica, in any spelling. Anything that is not an unambiguous
  HTTP/1 request is rejected. Chunked bodies are re-encoded, and trailers are dropped.
- A request with a body is the last one on its connection to the replica, which could otherwise mistake an
  unread body for the next request. The client's stream continues on a new connection.
- Bytes pass unparsed only after the first response on a connection has upgraded it to WebSocket.
- No line that a client sends reaches the replica if it looks like an identity header, even in a body or after
  an upgrade, because a replica may ignore `Connection: close` and read on (decision 0029).
- A caller who may only read gets no request past `read_only.only_reads`, and none hidden in a body.
- There is no pipelining: a request waits until the previous response has ended.
- With delivery reports, a request with an unsafe method never uses a connection that has idled, which the
  replica might be closing. `NOT_DELIVERED` is sent only if no byte of a new request has reached the replica.

Source: RFC 9112, section 11.2.
"""

import asyncio
import contextlib
import functools
import hmac
import re
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from http import HTTPStatus
from typing import NamedTuple

from colla.gateway.http1 import HEAD_BYTES_MAX, NOT_DELIVERED, SAFE_METHODS, ChunkedDecoder
from colla.gateway.interface import ByteStream, TunnelError
from colla.gateway.read_only import READ_ONLY, only_reads
from colla.http.head import (
    HEAD_END,
    HeaderList,
    MalformedHeadError,
    encode_head,
    encode_text_response,
    parse_status,
    split_head,
    validate_request_head,
)

DISCONNECTED_IDLE_S = 5.0
"""How long a stream may idle without a connection to the replica, whose exit it would not notice.

It exceeds `upstream_pool.IDLE_S`.
"""

SIGNATURES_MAX = 256
"""How many signed sets of identity headers are cached."""
CACHED_REQUESTS_MAX = 256
"""How many sanitized request heads are cached."""
CACHED_REQUEST_BYTES_MAX = 2048
"""The size up to which a request head is cached."""

_REQUEST_PREFIX = re.compile(rb"[A-Z][A-Z_-]{0,31}(?:\Z| [^\r\n]*\r?\Z| [^ ]+ HTTP/1\.[01]\r\n)")
_METHOD = re.compile(rb"(?!CONNECT )([A-Z][A-Z_-]{0,31}) ")
# This matches the header lines that are not forwarded. CGI, WSGI and PHP treat an underscore or a dot in a
# header name like a hyphen, so only letters, digits and hyphens are allowed.
_REMOVED_LINE = re.compile(
    rb"\r\n(?!(?!x-colla-|(?:content-length|transfer-encoding|connection|upgrade):)[a-z0-9-]++:)"
    rb"([^:\r]++):([^\r]*+)",
    re.IGNORECASE,
)
_IRREGULAR_SPACING = re.compile(rb"\r\n[^:\r]++:(?! [^ ])")
_HEADER_LINE = re.compile(r"\r\n([^:\r]++): ([^\r]*+)")
_LENGTH = re.compile(rb"[0-9]{1,18}")
_FRAMING_LINE = re.compile(rb"\r\n(?:transfer-encoding:|content-length:[ \t]*+([0-9]{1,18}))", re.IGNORECASE)
_EVENT_STREAM = re.compile(rb"\r\ncontent-type:[ \t]*+text/event-stream", re.IGNORECASE)
_CLOSE = re.compile(rb"\r\nconnection:[ \t]*close[ \t]*(?=\r\n)", re.IGNORECASE)

SIGNED_HEADERS = ("Group", "Member", "Member-Id", "Service", "Service-Id", "Token-Name", "Token-Id")
"""The identity headers without their `X-Colla-` prefix, in the order in which they are signed."""

# Besides CR and LF, `str.splitlines` ends a line at these bytes. The last two end U+2028 and U+2029.
_LINE_ENDS = b"\r\x0b\x0c\x1c\x1d\x1e\x85\xa8\xa9"
_FOLDED = bytes.maketrans(_LINE_ENDS + b"_.", b"\n" * len(_LINE_ENDS) + b"--").lower()
_BLANKS = b" \t\0\x1f\xa0\xc2"
_IDENTITY_LINE = re.compile(rb"\nx-colla-(?:%b)[:\n]" % "|".join(SIGNED_HEADERS).lower().encode())
_IDENTITY_LINE_BYTES_MAX = 32
_PREFILTERED_BYTES_MIN = 4096
_REQUEST_LINE_END = re.compile(rb"http/[0-9]-[0-9]\n")


class RequestRejectedError(Exception):
    """A request must not reach the replica. `response` is the encoded HTTP error to send to the client."""

    def __init__(self, status: int, code: str, text: str) -> None:
        super().__init__(text)
        status_text = f"{status} {HTTPStatus(status).phrase}"
        self.response = encode_text_response(status_text, text, ("X-Colla-Error", code))


def _not_http_error() -> RequestRejectedError:
    text = (
        'The request is not valid HTTP/1.1. If the service uses another protocol, set `protocol = "tcp"` in '
        "its colla.toml."
    )
    return RequestRejectedError(400, "not_http", text)


def _read_only_error() -> RequestRejectedError:
    return RequestRejectedError(READ_ONLY.status, READ_ONLY.code, f"{READ_ONLY.text} {READ_ONLY.hint}")


@functools.lru_cache(SIGNATURES_MAX)
def sign_identity_headers(lines: str, key: str) -> str:
    """Append `X-Colla-Signature` to identity header lines, each of which starts with CRLF.

    The signature is the hexadecimal HMAC-SHA256 of the values of `SIGNED_HEADERS`, joined by line feeds, with
    "" for an absent header. A caller who learns a signature can therefore prove only their own identity.

    Args:
        key: The replica's workload API token, which only the replica and its node know.
    """
    values = dict(split_head(lines)[1])
    message = "\n".join(values.get(f"X-Colla-{name}", "") for name in SIGNED_HEADERS)
    return f"{lines}\r\nX-Colla-Signature: {hmac.digest(key.encode(), message.encode(), 'sha256').hex()}"


@functools.lru_cache(SIGNATURES_MAX)
def _build_prefilter(trusted_header: bytes) -> tuple[bytes, bytes]:
    """Return a table that marks the bytes of a part that every forbidden line has, and its shortest run.

    Compressed data hardly ever has such a run, and marking costs a quarter of the exact search.
    """
    parts = [b"\nx-colla-", b"http/0-0\n", *([b"\n%b:" % trusted_header] if trusted_header else [])]
    letters = b"".join(parts) + b"123456789"
    table = bytes(byte in _BLANKS or _FOLDED[byte] in letters for byte in range(256))
    return table, b"\1" * min(map(len, parts))


class _IdentityLineScanner:
    """Searches a client's bytes for a line that a lenient parser would read as an identity header."""

    __slots__ = ("_tail", "forbids_requests", "trusted_header")

    def __init__(self, trusted_header: bytes = b"") -> None:
        self._tail = b"\n"
        self.trusted_header = trusted_header
        """The lowercase name of a further header that the replica believes, or `b""`."""
        self.forbids_requests = False
        """Whether a line that ends like the first one of a request is refused too."""

    def check(self, data: bytes) -> bytes:
        """Return the next bytes unchanged, or raise `RequestRejectedError` if they complete such a name."""
        name = self.trusted_header
        if len(data) > _PREFILTERED_BYTES_MIN:
            table, run = _build_prefilter(name)
            if run not in (self._tail + data).translate(table):
                # One of these last bytes is unmarked, so no forbidden line can begin before them.
                self._tail = data[-len(run) :].translate(_FOLDED, _BLANKS)
                return data
        text = self._tail + data.translate(_FOLDED, _BLANKS)
        if _IDENTITY_LINE.search(text) or (name and (b"\n%b:" % name in text or b"\n%b\n" % name in text)):
            raise RequestRejectedError(
                400,
                "forged_identity",
                "The request was refused because it contains a line that looks like one of colla's identity "
                "headers. To upload such a text, compress or encode it.",
            )
        if self.forbids_requests and _REQUEST_LINE_END.search(text):
            raise _read_only_error()
        self._tail = text[-_IDENTITY_LINE_BYTES_MAX:]
        return data


def check_for_header_line(head: bytes, name: str) -> None:
    """Raise `RequestRejectedError` if a lenient parser could find the header `name` in a request head."""
    _IdentityLineScanner(name.lower().encode()).check(head + HEAD_END)


RequestFilter = Callable[[bytes], bytes]
"""Takes a request head without its final line break and returns the head to forward.

Raises `RequestRejectedError`.
"""


class RequestSummary(NamedTuple):
    """What the proxy knows about a request before it forwards any of it.

    Attributes:
        length: The length of the body in bytes, or None if it is chunked.
        upgrade: Whether the request asks for a WebSocket.
    """

    method: str
    headers: HeaderList
    length: int | None
    upgrade: bool


class _SanitizedHead(NamedTuple):
    """A request head without identity or connection headers, and without its final line break.

    Attributes:
        last: Whether the client allows no further request on its stream.
    """

    head: bytes
    summary: RequestSummary
    last: bool


def _sanitize_head(raw: bytes) -> _SanitizedHead:
    """Validate a request head and rewrite it for the replica. Raises `RequestRejectedError`."""
    try:
        head = validate_request_head(raw)
    except MalformedHeadError:
        raise _not_http_error() from None
    if (method := _METHOD.match(head)) is None:
        raise _not_http_error()
    removed: dict[bytes, list[bytes]] = {}
    for name, value in _REMOVED_LINE.findall(head):
        removed.setdefault(name.lower(), []).append(value.strip(b" \t").lower())
    if removed:
        head = _REMOVED_LINE.sub(b"", head)
    if b"\t" in head or b" \r" in head or head.endswith(b" ") or _IRREGULAR_SPACING.search(head):
        head = encode_head(*split_head(head.decode("latin-1"))).removesuffix(HEAD_END)
    last = head.partition(b"\r\n")[0].endswith(b"HTTP/1.0")
    lengths = removed.get(b"content-length")
    encodings = removed.get(b"transfer-encoding")
    length: int | None = 0
    if encodings:
        if lengths or encodings != [b"chunked"] or last:
            raise _not_http_error()
        length = None
        head = head + b"\r\nTransfer-Encoding: chunked"
    elif lengths:
        if len(lengths) > 1 or not _LENGTH.fullmatch(lengths[0]):
            raise _not_http_error()
        length = int(lengths[0])
        head += b"\r\nContent-Length: %d" % length
    _IdentityLineScanner().check(head + HEAD_END)
    last = last or b"close" in b",".join(removed.get(b"connection", ()))
    upgrade = removed.get(b"upgrade") == [b"websocket"] and length == 0 and not last
    headers = _HEADER_LINE.findall(head.decode("latin-1"))
    return _SanitizedHead(head, RequestSummary(method[1].decode(), headers, length, upgrade), last)


_sanitize_head_cached = functools.lru_cache(CACHED_REQUESTS_MAX)(_sanitize_head)


class _SanitizedRequest:
    """A request with a `_SanitizedHead`, and the progress of its body. Raises `RequestRejectedError`."""

    __slots__ = (
        "_content",
        "chunks",
        "has_body",
        "head",
        "last",
        "left_bytes",
        "method",
        "sent",
        "summary",
        "upgrade",
    )

    def __init__(self, raw: bytes) -> None:
        sanitize = _sanitize_head_cached if len(raw) <= CACHED_REQUEST_BYTES_MAX else _sanitize_head
        self.head, self.summary, self.last = sanitize(raw)
        self.method, _, length, self.upgrade = self.summary
        self.left_bytes = length or 0
        self.has_body = length != 0
        if self.has_body or self.upgrade:
            self.sent = _IdentityLineScanner()
        self.chunks: ChunkedDecoder | None = None
        if length is None:
            # A proxy inside the replica may remove the chunk framing, so the content is searched separately.
            self.chunks = ChunkedDecoder()
            self._content = _IdentityLineScanner()

    @property
    def is_complete(self) -> bool:
        """Whether the whole body has been received."""
        return self.chunks.done if self.chunks is not None else not self.left_bytes

    def forbid_header(self, name: str) -> None:
        """Treat the header `name` like an identity header in everything that follows the head."""
        self.sent.trusted_header = name.lower().encode()
        if self.chunks is not None:
            self._content.trusted_header = self.sent.trusted_header

    def require_reading(self) -> None:
        """Raise `RequestRejectedError` unless the request only reads, now or while its body arrives."""
        target = self.head.split(b" ", 2)[1].decode("latin-1")
        names = (name for name, _ in self.summary.headers)
        if not only_reads(self.method, target, names, has_body=self.has_body, is_upgrade=self.upgrade):
            raise _read_only_error()
        if self.has_body:
            self.sent.forbids_requests = True
        if self.chunks is not None:
            self._content.forbids_requests = True

    def split_body(self, data: bytes) -> tuple[bytes, bytes]:
        """Split `data` into this request's framed body bytes and the rest.

        Raises `ConnectionError` on bad chunks, and `RequestRejectedError` on a forged identity.
        """
        if self.chunks is None:
            piece = data[: self.left_bytes]
            self.left_bytes -= len(piece)
            return self.sent.check(piece), data[len(piece) :]
        piece = self._content.check(self.chunks.feed(data))
        encoded = self.sent.check(b"%x\r\n%b\r\n" % (len(piece), piece)) if piece else b""
        return (encoded + b"0\r\n\r\n", self.chunks.get_remainder()) if self.chunks.done else (encoded, b"")


class _ResponsePhase(Enum):
    """What the proxy expects next from the replica."""

    IDLE = auto()
    HEAD = auto()
    BODY = auto()
    UNTIL_CLOSE = auto()
    """The stream's last response, which lasts until the connection closes."""
    EARLY = auto()
    """Like `UNTIL_CLOSE`, for a response with a length or chunks that began before its request had ended."""
    UPGRADED = auto()
    """Arbitrary bytes, after an upgrade to WebSocket."""


class IdentityProxyStream:
    """A `ByteStream` to a replica that validates each HTTP request and removes forged identity headers.

    Replicas learn who the caller is from `X-Colla-*` request headers, so any that the client sent are
    removed. A malformed or rejected request is not forwarded: the client reads an HTTP error, and the stream
    closes.

    Args:
        upstream: The stream to the replica.
        request_filter: Takes each request's start line and headers and returns those to forward, for example
            with the verified identity added. It may raise `RequestRejectedError`.
        connect: Opens a new connection to the replica, because one that carried a request body is not reused.
            It is None if `upstream` leads to another such proxy, which reconnects by itself.
        prepare: Sees each request first. It may raise `RequestRejectedError`, or return a stream that is to
            carry a request with a body instead of a connection from `connect`.
        delivery_reports: Whether the client may reuse the stream for requests that it must not repeat. A
            stream that ends between requests then ends with `NOT_DELIVERED`.
    """

    trusted_header = ""
    """A further header that the replica believes. No body or WebSocket message may have a line like it."""
    is_read_only = False
    """Whether the caller may only read. `request_filter` may set it for the request that it is given."""
    is_draining = False
    """Whether the stream ends instead of being reused, because the replica is about to stop."""

    def __init__(
        self,
        upstream: ByteStream,
        request_filter: RequestFilter,
        connect: Callable[[], Awaitable[ByteStream]] | None = None,
        prepare: Callable[[RequestSummary], ByteStream | None] | None = None,
        *,
        delivery_reports: bool = False,
    ) -> None:
        self.delivery_reports = delivery_reports
        self._upstream = upstream
        self._request_filter = request_filter
        self._connect = connect
        self._prepare = prepare
        self._request: _SanitizedRequest | None = None
        self._phase = _ResponsePhase.IDLE
        self._partial_request = self._partial_response = self._ready = b""
        self._left_bytes = 0
        self._chunks: ChunkedDecoder | None = None
        self._upstream_exhausted = False
        """Whether the upstream connection must not be used for another request."""
        self._has_carrier = False
        """Whether the upstream came from `prepare`, and so may still be delivering a complete body."""
        self._finished = self._closed = self._is_event_stream = False
        self._changed = asyncio.Event()
        self._idle_deadline_s = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None

    # -- requests

    def has_request_in_progress(self, *, writes_only: bool) -> bool:
        """Return whether a response is outstanding. WebSockets and event streams do not count."""
        if self._closed or self._request is None or (writes_only and self._request.method in SAFE_METHODS):
            return False
        return not (self._is_event_stream or self._phase in (_ResponsePhase.IDLE, _ResponsePhase.UPGRADED))

    async def write(self, data: bytes) -> None:
        try:
            await self._forward(data)
        except RequestRejectedError as refusal:
            if self._phase not in (_ResponsePhase.IDLE, _ResponsePhase.HEAD):
                await self.abort()
                raise ConnectionResetError(str(refusal)) from None
            self._ready += refusal.response
            await self.abort()

    async def _forward(self, data: bytes) -> None:
        while data and not self._closed:
            if self._request is not None and not self._request.is_complete:
                piece, data = self._request.split_body(data)
                await self._send_body(piece)
            elif self._phase is _ResponsePhase.IDLE:
                data = await self._start_request(self._partial_request + data)
            elif self._phase is _ResponsePhase.UPGRADED:
                assert self._request is not None
                await self._upstream.write(self._request.sent.check(data))
                return
            else:
                await self._wait_for_change()

    async def _start_request(self, data: bytes) -> bytes:
        """Forward the request at the start of `data` once its head is complete, and return the rest."""
        if self.is_draining and self._request is not None:
            self._end_between_requests()
            await self._upstream.abort()
            return b""
        raw, is_complete, rest = data.lstrip(b"\r\n").partition(HEAD_END)
        if len(raw) > HEAD_BYTES_MAX:
            raise RequestRejectedError(
                431, "head_too_long", f"Send at most {HEAD_BYTES_MAX} bytes of headers."
            )
        if not is_complete:
            if raw and not _REQUEST_PREFIX.match(raw):
                raise _not_http_error()
            self._partial_request = raw
            return b""
        request = _SanitizedRequest(raw)
        if self.trusted_header and (request.has_body or request.upgrade):
            request.forbid_header(self.trusted_header)
        head = self._request_filter(request.head)
        if self.is_read_only:
            request.require_reading()
        piece = b""
        if request.has_body:
            piece, rest = request.split_body(rest)
        if self._connect is not None:
            carrier = self._prepare(request.summary) if self._prepare else None
            needs_unused = request.upgrade or (self.delivery_reports and request.method not in SAFE_METHODS)
            if carrier or self._upstream_exhausted or (needs_unused and self._request is not None):
                await self._replace_upstream(carrier)
                if self._closed:
                    return b""
            self._has_carrier = carrier is not None
            self._upstream_exhausted = request.has_body or request.upgrade or self._has_carrier
        if request.upgrade:
            head += b"\r\nConnection: Upgrade\r\nUpgrade: websocket"
        elif request.last or self._upstream_exhausted:
            head += b"\r\nConnection: close"
        self._request = request
        self._partial_request = b""
        self._is_event_stream = False
        self._set_phase(_ResponsePhase.UNTIL_CLOSE if request.last else _ResponsePhase.HEAD)
        await self._upstream.write(head + HEAD_END + piece)
        return rest

    async def _send_body(self, piece: bytes) -> None:
        # The replica may have refused the request and closed. An error here would abort the tunnel before
        # that response has left. If there is no response, `read` reports it.
        with contextlib.suppress(BrokenPipeError):
            await self._upstream.write(piece)

    async def _replace_upstream(self, carrier: ByteStream | None) -> None:
        assert self._connect is not None
        old = self._upstream
        try:
            self._upstream = carrier or await self._connect()
        except TunnelError:
            if not self.delivery_reports:
                raise
            self._end_between_requests()
        await old.abort()
        if self._closed:
            await self._upstream.abort()

    async def finish(self) -> None:
        self._finished = True
        self._changed.set()
        is_delivering = self._has_carrier and self._request is not None and self._request.is_complete
        if not (self._closed or is_delivering):
            await self._upstream.finish()

    async def abort(self) -> None:
        self._end()
        await self._upstream.abort()

    # -- responses

    async def read(self, max_bytes: int) -> bytes:
        while not self._ready and not self._closed:
            if self._upstream_exhausted and self._phase is _ResponsePhase.IDLE:
                await self._wait_while_idle()
                continue
            upstream = self._upstream
            try:
                data = await upstream.read(max_bytes)
            except ConnectionError:
                if self._phase is _ResponsePhase.EARLY and not self._closed:
                    # The unread body causes a reset, which would discard the response in a tunnel. The
                    # response's framing still tells the client whether it is complete.
                    self._end()
                # A connection that we aborted, to reject a request or to replace it, is expected to fail.
                elif upstream is self._upstream and not self._ready:
                    if not self.delivery_reports or self._phase is not _ResponsePhase.IDLE or self._closed:
                        raise
                    self._end_between_requests()
                continue
            if upstream is self._upstream and not self._closed:
                self._track_response(data)
                if self._upstream_exhausted and self._phase is _ResponsePhase.IDLE:
                    # Some programs serve nobody else until we close. Others have already closed their side.
                    with contextlib.suppress(ConnectionError):
                        await upstream.finish()
        data = self._ready[:max_bytes]
        self._ready = self._ready[max_bytes:]
        return data

    async def _wait_while_idle(self) -> None:
        if self._finished:
            self._end()
            return
        loop = asyncio.get_running_loop()
        self._idle_deadline_s = loop.time() + DISCONNECTED_IDLE_S
        if self._idle_timer is None:  # One timer serves many requests, which only move the deadline.
            self._idle_timer = loop.call_at(self._idle_deadline_s, self._check_idle, loop)
        try:
            await self._wait_for_change()
        finally:
            self._idle_deadline_s = 0.0

    def _check_idle(self, loop: asyncio.AbstractEventLoop) -> None:
        self._idle_timer = None
        if self._idle_deadline_s > loop.time():
            self._idle_timer = loop.call_at(self._idle_deadline_s, self._check_idle, loop)
        elif self._idle_deadline_s and self._phase is _ResponsePhase.IDLE:
            self._end_between_requests()

    def _track_response(self, data: bytes) -> None:
        """Queue the replica's bytes for the client and track where the response ends.

        The client validates it.
        """
        if self._phase is _ResponsePhase.HEAD and self._is_usual_response(data):
            self._ready += data
            self._set_phase(_ResponsePhase.IDLE)
            return
        if not data and self._phase is _ResponsePhase.IDLE:
            self._end_between_requests()
        elif not data:
            self._ready = self._partial_response
            self._end()
        while data and self._phase is _ResponsePhase.HEAD:
            data = self._track_head(self._partial_response + data)
        if data and self._phase is _ResponsePhase.BODY:
            data = self._track_body(data)
        if data and self._phase is _ResponsePhase.IDLE:
            self._end_between_requests(data)
        else:
            self._ready += data

    def _is_usual_response(self, data: bytes) -> bool:
        """Return whether `data` is exactly one response with a body and a length, which needs no change."""
        if self._partial_response or self._upstream_exhausted or not data.startswith(b"HTTP/1.1 200"):
            return False
        assert self._request is not None
        end = data.find(HEAD_END)
        framing = _FRAMING_LINE.search(data, 0, max(end, 0))
        if framing is None or framing[1] is None or self._request.has_body or self._request.method == "HEAD":
            return False
        return int(framing[1]) == len(data) - end - len(HEAD_END)

    def _track_head(self, data: bytes) -> bytes:
        request = self._request
        assert request is not None
        end = data.find(HEAD_END)
        if end < 0 and len(data) <= HEAD_BYTES_MAX and b"\n\n" not in data:
            self._partial_response = data
            return b""
        self._partial_response = b""
        status = parse_status(data)
        if end < 0 or status is None:
            self._set_phase(_ResponsePhase.UNTIL_CLOSE)
            return data
        head = data[: end + 4]
        if status == 101:
            self._set_phase(_ResponsePhase.UPGRADED if request.upgrade else _ResponsePhase.UNTIL_CLOSE)
        elif status >= 200:
            self._is_event_stream = _EVENT_STREAM.search(head) is not None
            self._set_phase(self._get_next_phase(request, status, head))
            if self._upstream_exhausted:
                is_last = self._phase in (_ResponsePhase.UNTIL_CLOSE, _ResponsePhase.EARLY)
                closing = b"Connection: close\r\n" if is_last else b""
                head = _CLOSE.sub(b"", head)[:-2] + closing + b"\r\n"
        self._ready += head
        return data[end + 4 :]

    def _get_next_phase(self, request: _SanitizedRequest, status: int, head: bytes) -> _ResponsePhase:
        """Return the phase that follows this response head."""
        if not request.is_complete:
            return _ResponsePhase.EARLY if _FRAMING_LINE.search(head) else _ResponsePhase.UNTIL_CLOSE
        if request.method == "HEAD" or status in (204, 304):
            return _ResponsePhase.IDLE
        if (framing := _FRAMING_LINE.search(head)) is None:
            return _ResponsePhase.UNTIL_CLOSE
        if framing[1] is None:
            self._chunks = ChunkedDecoder()
            return _ResponsePhase.BODY
        self._left_bytes = int(framing[1])
        self._chunks = None
        return _ResponsePhase.BODY if self._left_bytes else _ResponsePhase.IDLE

    def _track_body(self, data: bytes) -> bytes:
        if self._chunks is not None:
            self._chunks.feed(data)
            done = self._chunks.done
            length = len(data) - (len(self._chunks.get_remainder()) if done else 0)
        else:
            length = min(len(data), self._left_bytes)
            self._left_bytes -= length
            done = not self._left_bytes
        self._ready += data[:length]
        if done:
            self._set_phase(_ResponsePhase.IDLE)
        return data[length:]

    # -- state shared by both directions

    def _set_phase(self, phase: _ResponsePhase) -> None:
        self._phase = phase
        self._changed.set()

    def _end(self) -> None:
        self._closed = True
        self._changed.set()
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _end_between_requests(self, unsolicited: bytes = b"") -> None:
        """End a stream on which every request that reached the replica has its whole response."""
        if not self._closed:
            self._ready += NOT_DELIVERED if self.delivery_reports else unsolicited
        self._end()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
