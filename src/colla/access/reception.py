"""The identity proxy in front of a replica, which writes the caller's identity into each request head.

The sender may be a malicious node, and the replica may parse HTTP carelessly, so the proxy also prevents
request smuggling.

Invariants:
- No incoming `X-Colla-*` header reaches the replica, in any spelling. Anything that is not an unambiguous
  HTTP/1 request is rejected. Chunked bodies are re-encoded, and trailers are dropped.
- A request with a body is the last one on its connection to the replica, which could otherwise mistake an
  unread body for the next request. The client's stream continues on a new connection.
- Bytes pass uninspected only after the first response on a connection has upgraded it to WebSocket.
- There is no pipelining: a request waits until the previous response has ended.

Source: RFC 9112, section 11.2.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from http import HTTPStatus

from colla.access.http1 import HEAD_BYTES_MAX, ChunkedBody
from colla.access.interface import ByteStream
from colla.http_head import (
    HEAD_END,
    HeaderList,
    MalformedHeadError,
    encode_head,
    encode_text_response,
    parse_request_head,
    parse_status,
    split_head,
)

UNCONNECTED_S = 5.0
"""How long a stream may idle without a connection to the replica, whose exit it would not notice.

It exceeds `upstream.IDLE_S`.
"""

_BEGINNING = re.compile(rb"[A-Z][A-Z_-]{0,31}(?:\Z| [^\r\n]*\r?\Z| [^ ]+ HTTP/1\.[01]\r\n)")
_METHOD = re.compile(r"[A-Z][A-Z_-]{0,31}")
# CGI, WSGI and PHP treat an underscore or a dot in a header name like a hyphen, so only letters, digits and
# hyphens are allowed.
_FORWARDED_NAME = re.compile(
    r"(?!x-colla-|(?:content-length|transfer-encoding|connection|upgrade)\Z)[a-z0-9-]+"
)
_LENGTH = re.compile(r"[0-9]{1,18}")
_CLOSE = re.compile(rb"\r\nconnection:[ \t]*close[ \t]*(?=\r\n)", re.IGNORECASE)


class TurnedAway(Exception):
    """A request must not reach the replica. `response` is the encoded HTTP error to send to the client."""

    def __init__(self, status: int, code: str, text: str) -> None:
        super().__init__(text)
        status_text = f"{status} {HTTPStatus(status).phrase}"
        self.answer = encode_text_response(status_text, text, ("X-Colla-Error", code))


def _not_http() -> TurnedAway:
    text = 'The request is not valid HTTP/1.1. If the service uses another protocol, set `protocol = "tcp"` in its colla.toml.'
    return TurnedAway(400, "not_http", text)


Judge = Callable[[bytes], bytes]
"""Takes a request head without its final line break and returns the head to forward.

Raises `RequestRejectedError`.
"""


class _Request:
    """A parsed request whose `head` has no identity or connection headers. Raises `RequestRejectedError`."""

    __slots__ = ("chunks", "has_body", "head", "last", "left_bytes", "method", "upgrade")

    def __init__(self, raw: bytes) -> None:
        try:
            method, target, version, headers = parse_request_head(raw)
        except MalformedHeadError:
            raise _not_http() from None
        if method == "CONNECT" or not _METHOD.fullmatch(method):
            raise _not_http()
        forwarded: HeaderList = []
        removed: dict[str, list[str]] = {}
        for name, value in headers:
            if _FORWARDED_NAME.fullmatch(lowered := name.lower()):
                forwarded.append((name, value))
            else:
                removed.setdefault(lowered, []).append(value.lower())
        self.method, self.last = method, version == "HTTP/1.0"
        self.left_bytes = 0
        self.chunks: ChunkedBody | None = None
        forwarded += self._frame(removed.get("content-length", []), removed.get("transfer-encoding", []))
        self.head = encode_head(f"{method} {target} {version}", forwarded).removesuffix(HEAD_END)
        self.has_body = not self.whole
        self.last |= any("close" in value for value in removed.get("connection", ()))
        self.upgrade = removed.get("upgrade") == ["websocket"] and not (self.has_body or self.last)

    def _frame(self, lengths: list[str], encodings: list[str]) -> HeaderList:
        """Determine how the body is delimited, and return the header that tells the program."""
        if encodings:
            if lengths or encodings != ["chunked"] or self.last:
                raise _not_http()
            self.chunks = ChunkedBody()
            return [("Transfer-Encoding", "chunked")]
        if lengths:
            if len(lengths) > 1 or not _LENGTH.fullmatch(lengths[0]):
                raise _not_http()
            self.left_bytes = int(lengths[0])
            return [("Content-Length", str(self.left_bytes))]
        return []

    @property
    def whole(self) -> bool:
        """Whether the whole body has been received."""
        return self.chunks.done if self.chunks is not None else not self.left_bytes

    def body_in(self, data: bytes) -> tuple[bytes, bytes]:
        """Split `data` into this request's framed body bytes and the rest.

        Raises `ConnectionError` on bad chunks.
        """
        if self.chunks is None:
            piece = data[: self.left_bytes]
            self.left_bytes -= len(piece)
            return piece, data[len(piece) :]
        piece = self.chunks.feed(data)
        framed = b"%x\r\n%b\r\n" % (len(piece), piece) if piece else b""
        return (framed + b"0\r\n\r\n", self.chunks.rest()) if self.chunks.done else (framed, b"")


class _Awaited(Enum):
    """What the proxy expects next from the replica."""

    NOTHING = auto()
    HEAD = auto()
    BODY = auto()
    END = auto()
    """The stream's last response, which lasts until the connection closes."""
    ANYTHING = auto()
    """Arbitrary bytes, after an upgrade to WebSocket."""


class Reception:
    """A `ByteStream` to a replica that forwards only valid HTTP requests approved by `request_filter`.

    Args:
        upstream: The stream to the replica.
        connect: Opens a new connection to the replica. It is None if `upstream` leads to another identity
            proxy, which reconnects by itself.
    """

    def __init__(
        self, behind: ByteStream, judge: Judge, connect: Callable[[], Awaitable[ByteStream]] | None = None
    ) -> None:
        self._behind, self._judge, self._connect = behind, judge, connect
        self._request: _Request | None = None
        self._awaited = _Awaited.NOTHING
        self._request_begun = self._answer_begun = self._ready = b""
        self._left_bytes = 0
        self._chunks: ChunkedBody | None = None
        self._spent = False
        """Whether the upstream connection must not be used for another request."""
        self._finished = self._over = False
        self._changed = asyncio.Event()

    # -- requests

    async def write(self, data: bytes) -> None:
        while data and not self._over:
            if self._request is not None and not self._request.whole:
                piece, data = self._request.body_in(data)
                await self._behind.write(piece)
            elif self._awaited is _Awaited.NOTHING:
                try:
                    data = await self._begin(self._request_begun + data)
                except TurnedAway as refusal:
                    self._ready += refusal.answer
                    await self.abort()
            elif self._awaited is _Awaited.ANYTHING:
                await self._behind.write(data)
                return
            else:
                await self._change()

    async def _begin(self, data: bytes) -> bytes:
        """Forward the request at the start of `data` once its head is complete, and return the remaining
        bytes.
        """
        raw, whole, rest = data.lstrip(b"\r\n").partition(HEAD_END)
        if len(raw) > HEAD_BYTES_MAX:
            raise TurnedAway(431, "head_too_long", f"Send at most {HEAD_BYTES_MAX} bytes of headers.")
        if not whole:
            if raw and not _BEGINNING.match(raw):
                raise _not_http()
            self._request_begun = raw
            return b""
        request = _Request(raw)
        head = self._judge(request.head)
        if self._connect is not None:
            if self._spent or (request.upgrade and self._request is not None):
                old, self._behind = self._behind, await self._connect()
                await old.abort()
                if self._over:
                    await self._behind.abort()
            self._spent = request.has_body or request.upgrade
        if request.upgrade:
            head += b"\r\nConnection: Upgrade\r\nUpgrade: websocket"
        elif request.last or self._spent:
            head += b"\r\nConnection: close"
        self._request, self._request_begun = request, b""
        self._await(_Awaited.END if request.last else _Awaited.HEAD)
        piece, rest = request.body_in(rest)
        await self._behind.write(head + HEAD_END + piece)
        return rest

    async def finish(self) -> None:
        self._finished = True
        self._changed.set()
        if not self._over:
            await self._behind.finish()

    async def abort(self) -> None:
        self._end()
        await self._behind.abort()

    # -- responses

    async def read(self, at_most: int) -> bytes:
        while not self._ready and not self._over:
            if self._spent and self._awaited is _Awaited.NOTHING:
                await self._idle()
                continue
            behind = self._behind
            try:
                data = await behind.read(at_most)
            except ConnectionError:
                # A connection that we aborted, to reject a request or to replace it, is expected to fail.
                if behind is self._behind and not self._ready:
                    raise
                continue
            if behind is self._behind and not self._over:
                self._follow(data)
                if self._spent and self._awaited is _Awaited.NOTHING:
                    # Some programs serve nobody else until we close. Others have already closed their side.
                    with contextlib.suppress(ConnectionError):
                        await behind.finish()
        data, self._ready = self._ready[:at_most], self._ready[at_most:]
        return data

    async def _idle(self) -> None:
        if self._finished:
            self._end()
            return
        try:
            async with asyncio.timeout(UNCONNECTED_S):
                await self._change()
        except TimeoutError:
            if self._awaited is _Awaited.NOTHING:
                self._end()

    def _follow(self, data: bytes) -> None:
        """Queue the replica's bytes for the client and track where the response ends.

        The client validates it.
        """
        if not data:
            self._ready = self._answer_begun
            self._end()
        while data and self._awaited is _Awaited.HEAD:
            data = self._follow_head(self._answer_begun + data)
        if data and self._awaited is _Awaited.BODY:
            data = self._follow_body(data)
        self._ready += data
        if data and self._awaited is _Awaited.NOTHING:
            self._end()

    def _follow_head(self, data: bytes) -> bytes:
        request = self._request
        assert request is not None
        end = data.find(HEAD_END)
        if end < 0 and len(data) <= HEAD_BYTES_MAX and b"\n\n" not in data:
            self._answer_begun = data
            return b""
        self._answer_begun = b""
        status = parse_status(data)
        if end < 0 or status is None:
            self._await(_Awaited.END)
            return data
        head = data[: end + 4]
        if status == 101:
            self._await(_Awaited.ANYTHING if request.upgrade else _Awaited.END)
        elif status >= 200:
            self._await(self._after(request, status, head))
            if self._spent:
                closing = b"Connection: close\r\n" if self._awaited is _Awaited.END else b""
                head = _CLOSE.sub(b"", head)[:-2] + closing + b"\r\n"
        self._ready += head
        return data[end + 4 :]

    def _after(self, request: _Request, status: int, head: bytes) -> _Awaited:
        """Return the phase that follows this response head."""
        if not request.whole:
            return _Awaited.END
        if request.method == "HEAD" or status in (204, 304):
            return _Awaited.NOTHING
        for name, value in split_head(head.removesuffix(HEAD_END).lower().decode("latin-1"))[1]:
            if name == "transfer-encoding":
                self._chunks = ChunkedBody()
                return _Awaited.BODY
            if name == "content-length" and (length := _LENGTH.match(value)):
                self._left_bytes, self._chunks = int(length[0]), None
                return _Awaited.BODY if self._left_bytes else _Awaited.NOTHING
        return _Awaited.END

    def _follow_body(self, data: bytes) -> bytes:
        if self._chunks is not None:
            self._chunks.feed(data)
            done = self._chunks.done
            length = len(data) - (len(self._chunks.rest()) if done else 0)
        else:
            length = min(len(data), self._left_bytes)
            self._left_bytes -= length
            done = not self._left_bytes
        self._ready += data[:length]
        if done:
            self._await(_Awaited.NOTHING)
        return data[length:]

    # -- state shared by both directions

    def _await(self, awaited: _Awaited) -> None:
        self._awaited = awaited
        self._changed.set()

    def _end(self) -> None:
        self._over = True
        self._changed.set()

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
