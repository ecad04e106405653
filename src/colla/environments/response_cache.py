"""Repeats a static site's recent small responses without aiohttp, which costs several times as much.

Invariants:
- A response is repeated only for the same method, path and values of the headers that the site reads, and for
  at most `LIFETIME_S`, which keeps its Date current.
- The cache responds only while aiohttp has finished every request of the connection. After any input other
  than one whole request without a body, aiohttp gets the rest of the connection.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Hashable
from typing import Final

from aiohttp import web

from colla.http_head import HEAD_END, MalformedHeadError, encode_head, validate_request_head

LIFETIME_S: Final = 1.0
CACHE_BYTES_MAX: Final = 2 << 20
BODY_BYTES_MAX: Final = 64 << 10
REQUEST_BYTES_MAX: Final = 8000

_REQUEST_LINE = re.compile(rb"((?:GET|HEAD) /[^ ?]*+)[^ ]*+ HTTP/1\.1\r\n")
_CONNECTION_LINE = re.compile(
    rb"\r\n(?:content-length|transfer-encoding|connection|upgrade|expect):", re.IGNORECASE
)
_RELEVANT_LINE = re.compile(rb"\r\n(?:accept-encoding:|range:|if-)[^\r]*+", re.IGNORECASE)


def _make_key(data: bytes) -> Hashable:
    """Return what decides the response to `data`, or None unless it is one whole request without a body."""
    line = _REQUEST_LINE.match(data) if len(data) <= REQUEST_BYTES_MAX and data.endswith(HEAD_END) else None
    if line is None or _CONNECTION_LINE.search(data):
        return None
    try:
        return (line[1], *_RELEVANT_LINE.findall(validate_request_head(data)))
    except MalformedHeadError:
        return None


class ResponseCache:
    """The encoded responses of one site, by request."""

    def __init__(self) -> None:
        self.responses: dict[Hashable, bytes] = {}
        self._size_bytes = 0

    def add(self, key: Hashable, method: str, response: web.StreamResponse) -> None:
        """Cache a response that has been sent, if it is small, successful and independent of the query."""
        if not isinstance(response, web.Response) or response.status not in (200, 304):
            return
        body = response.body if isinstance(response.body, bytes) and method == "GET" else b""
        if len(body) > BODY_BYTES_MAX or self._size_bytes >= CACHE_BYTES_MAX:
            return
        if not self.responses:
            asyncio.get_running_loop().call_later(LIFETIME_S, self._clear)
        head = encode_head(f"HTTP/1.1 {response.status} {response.reason}", response.headers.items(), "utf-8")
        self.responses[key] = head + body
        self._size_bytes += REQUEST_BYTES_MAX + len(body)

    def _clear(self) -> None:
        self.responses.clear()
        self._size_bytes = 0


class CachingConnection(asyncio.Protocol):
    """A connection to a static site, which passes to aiohttp's `handler` whatever is not in `cache`."""

    def __init__(self, handler: web.RequestHandler, cache: ResponseCache) -> None:
        self._handler, self._cache = handler, cache
        self._transport: asyncio.Transport
        self._key: Hashable = None
        self._is_idle, self._is_writing_paused = True, False

    @staticmethod
    def observe(request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Cache `response` once it is sent. The request's handler calls this before it returns."""
        connection = request.transport.get_protocol() if request.transport is not None else None
        if isinstance(connection, CachingConnection) and (task := asyncio.current_task()):
            task.add_done_callback(lambda _: connection._on_response_sent(request.method, response))

    def _on_response_sent(self, method: str, response: web.StreamResponse) -> None:
        if self._key is not None and response.keep_alive and not self._transport.is_closing():
            self._is_idle = True
            self._cache.add(self._key, method, response)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._handler.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._handler.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._key = _make_key(data) if self._is_idle else None
        if not self._is_writing_paused and (response := self._cache.responses.get(self._key)):
            self._transport.write(response)
        else:
            self._is_idle = False
            self._handler.data_received(data)

    def pause_writing(self) -> None:
        self._is_writing_paused = True
        self._handler.pause_writing()

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._handler.resume_writing()
