"""Tunnels: how a stream between two nodes becomes a connection to one replica; byte streams over sockets, and the pump that joins two.

The opening side sends a header, `length (2 bytes, big-endian) · TunnelHeader in msgpack`; the serving side answers one byte, 0 for
connected or a code; from then on the stream carries requests to the replica's reception, or any bytes to a raw one.
Works over any `ByteStream`: a stream of an
encrypted link, or a pair in memory. Invariants:

- Lengths are checked before memory is taken. Nothing is buffered beyond `BUFFER_BYTES` per direction, because each piece is written
  before the next one is read.
- The opening side sends nothing else before the answer, so an unopened tunnel has had no effect.
- The end of one direction is passed on without ending the other; a broken side breaks the other, and a tunnel that ends leaves
  neither side open.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import assert_never

import msgspec

from colla.access.interface import NOBODY, Asks, ByteStream, TunnelError, TunnelErrorCode
from colla.model.errors import UNDECODABLE
from colla.model.ids import ReplicaId, ServiceId

log = logging.getLogger(__name__)

BUFFER_BYTES = 256 * 1024
"""How much one socket may read ahead of its reader."""
PIECE_BYTES = 128 * 1024
"""How much the pump carries at a time."""


class UnixEndpoint(msgspec.Struct, frozen=True, tag="unix"):
    """A replica that listens on a Unix socket."""

    path: str


class TcpEndpoint(msgspec.Struct, frozen=True, tag="tcp"):
    """A replica that listens on a TCP port of its computer."""

    address: str
    port: int


Endpoint = UnixEndpoint | TcpEndpoint


class SocketStream:
    """A `ByteStream` over one connected socket (TCP or Unix)."""

    __slots__ = ("_finished", "reader", "writer")

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._finished = False

    async def read(self, at_most: int) -> bytes:
        data = await self.reader.read(at_most)
        if not data and self._finished:
            self.writer.close()
        return data

    async def write(self, data: bytes) -> None:
        if self.writer.transport.is_closing():
            raise ConnectionResetError("the connection is closed")
        self.writer.write(data)
        await self.writer.drain()

    async def finish(self) -> None:
        if self._finished:
            return
        self._finished = True
        if self.reader.at_eof():
            self.writer.close()
        elif not self.writer.transport.is_closing():
            try:
                self.writer.write_eof()
            except OSError as error:
                raise ConnectionResetError("the connection is closed") from error

    async def abort(self) -> None:
        # After both directions have ended, what is still in the buffer must reach the other side.
        if self._finished and self.reader.at_eof():
            self.writer.close()
        else:
            self.writer.transport.abort()


async def connect(endpoint: Endpoint, timeout_s: float) -> SocketStream:
    """Connect to a replica's endpoint on this computer. Raises `ConnectionError` or `TimeoutError`."""
    try:
        async with asyncio.timeout(timeout_s):
            match endpoint:
                case UnixEndpoint(path):
                    pair = await asyncio.open_unix_connection(path, limit=BUFFER_BYTES // 2)
                case TcpEndpoint(address, port):
                    pair = await asyncio.open_connection(address, port, limit=BUFFER_BYTES // 2)
                case _:
                    assert_never(endpoint)
    except TimeoutError:
        raise
    except OSError as error:
        # A missing socket file, for instance, is a FileNotFoundError, which says the same to our callers.
        raise ConnectionRefusedError(f"nothing listens at the replica's endpoint: {error}") from error
    return SocketStream(*pair)


class Connections:
    """The connections that `asyncio.start_server` accepts: at most so many at the same time, and ended together."""

    def __init__(self, serve: Callable[[SocketStream], Awaitable[None]], at_once_max: int, what: str) -> None:
        """`serve` carries one, until it raises `ConnectionError` or returns; `what` names them in the log."""
        self._serve = serve
        self._at_once_max = at_once_max
        self._what = what
        self._running: dict[asyncio.Task[None], None] = {}

    def __len__(self) -> int:
        return len(self._running)

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one, or close it at once when there are too many."""
        # asyncio runs each connection in a task that it does not keep; we do, to end it when we close.
        running = asyncio.current_task()
        assert running is not None
        self._running[running] = None
        client = SocketStream(reader, writer)
        try:
            if len(self._running) <= self._at_once_max:
                await self._serve(client)
        except TunnelError as error:
            log.info("%s leads nowhere: %s", self._what, error)
        except ConnectionError as error:
            log.debug("%s broke: %s", self._what, error)
        except asyncio.CancelledError:
            # Whoever closes ends the connections; nobody waits for this task's result.
            pass
        finally:
            await client.abort()
            del self._running[running]

    async def close(self) -> None:
        """End all of them."""
        running = list(self._running)
        for connection in running:
            connection.cancel()
        await asyncio.gather(*running, return_exceptions=True)


async def pump(one: ByteStream, other: ByteStream, on_bytes: Callable[[int], None] | None = None) -> None:
    """Carry bytes both ways until both directions have ended.

    `on_bytes(count)` is called for each piece carried. When either side breaks, both are aborted and the
    `ConnectionError` is raised; the same when cancelled.
    """

    async def carry(source: ByteStream, sink: ByteStream) -> None:
        while data := await source.read(PIECE_BYTES):
            await sink.write(data)
            if on_bytes is not None:
                on_bytes(len(data))
        await sink.finish()

    both = [asyncio.create_task(carry(one, other)), asyncio.create_task(carry(other, one))]
    try:
        await asyncio.gather(*both)
    finally:
        for direction in both:
            direction.cancel()
        await asyncio.gather(one.abort(), other.abort(), return_exceptions=True)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*both, return_exceptions=True)


HEADER_BYTES_MAX = 1024
OPEN_TIMEOUT_S = 5.0
"""How long the opening side waits for the answer, whatever its caller would wait."""
HEADER_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 2.0
"""How long the serving side tries to reach the replica's endpoint."""

CONNECTED = b"\x00"
_CODE_OF_BYTE: dict[bytes, TunnelErrorCode] = {
    b"\x01": "no_such_replica",
    b"\x02": "endpoint_refused",
    b"\x03": "refused",
    b"\x04": "malformed",
    b"\x05": "timed_out",
}
_BYTE_OF_CODE = {code: byte for byte, code in _CODE_OF_BYTE.items()}

EndpointOf = Callable[[ServiceId, ReplicaId], Endpoint]
"""Gives the endpoint of a replica that runs here. Raises `TunnelError` (`no_such_replica`, `refused`)."""


class TunnelHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first thing on a tunnel: to which replica it shall lead, and for whom the opening node says that it asks.

    That is a claim: what the link proves is only which node opened the tunnel.
    """

    service: ServiceId
    replica: ReplicaId
    asks: Asks = NOBODY
    port: int | None = None
    """A place among the `ports` of its specification; None leads to its endpoint."""


_decode = msgspec.msgpack.Decoder(TunnelHeader).decode


def encode_header(header: TunnelHeader) -> bytes:
    """The header's bytes on the wire, its length first."""
    body = msgspec.msgpack.encode(header)
    return len(body).to_bytes(2, "big") + body


async def open_tunnel(stream: ByteStream, header: TunnelHeader, timeout_s: float = OPEN_TIMEOUT_S) -> None:
    """Turn a fresh stream into a connection to a replica. On any failure the stream is aborted.

    Raises `TunnelError`: the serving side's code, `timed_out`, or `unreachable` when the stream broke.
    """
    try:
        async with asyncio.timeout(timeout_s):
            await stream.write(encode_header(header))
            answer = await stream.read(1)
    except TimeoutError:
        await stream.abort()
        raise TunnelError("timed_out", "the node of the replica did not answer") from None
    except ConnectionError as error:
        await stream.abort()
        raise TunnelError("unreachable", str(error)) from error
    except asyncio.CancelledError:
        await stream.abort()
        raise
    if answer == CONNECTED:
        return
    await stream.abort()
    if not answer:
        raise TunnelError("unreachable", "the node of the replica closed the tunnel")
    raise TunnelError(_CODE_OF_BYTE.get(answer, "malformed"))


async def read_header(stream: ByteStream) -> TunnelHeader:
    """The header from a fresh stream. Raises `TunnelError("malformed")`, also when the stream ends early."""
    length = int.from_bytes(await _exactly(stream, 2), "big")
    if not 0 < length <= HEADER_BYTES_MAX:
        raise TunnelError("malformed", f"a tunnel header of {length} bytes")
    try:
        return _decode(await _exactly(stream, length))
    except UNDECODABLE as error:
        raise TunnelError("malformed", str(error)) from error


async def connect_replica(endpoint_of: EndpointOf, header: TunnelHeader) -> SocketStream:
    """Connect to a replica that runs here. Raises `TunnelError`."""
    try:
        return await connect(endpoint_of(header.service, header.replica), CONNECT_TIMEOUT_S)
    except TunnelError:
        raise
    except TimeoutError:
        raise TunnelError("timed_out") from None
    except ConnectionError as error:
        raise TunnelError("endpoint_refused", str(error)) from error


async def serve_tunnel(
    stream: ByteStream,
    receive: Callable[[TunnelHeader], Awaitable[ByteStream]],
    on_bytes: Callable[[int], None] | None = None,
) -> None:
    """The executor's side: read the header, connect to the replica, answer, and carry bytes until both ends are done.

    `receive` gives the stream to the replica as this peer may have it, or raises `TunnelError`.
    Returns when the tunnel has ended, however it ended; what went wrong is told to the peer, not raised.
    `on_bytes(count)` reports what was carried, in both directions together.
    """
    try:
        async with asyncio.timeout(HEADER_TIMEOUT_S):
            header = await read_header(stream)
        replica = await receive(header)
    except TunnelError as error:
        await _refuse(stream, error.code)
    except (TimeoutError, ConnectionError, asyncio.CancelledError) as error:
        await stream.abort()
        if isinstance(error, asyncio.CancelledError):
            raise
    else:
        await _carry(stream, replica, on_bytes)


async def _carry(stream: ByteStream, replica: ByteStream, on_bytes: Callable[[int], None] | None) -> None:
    try:
        await stream.write(CONNECTED)
        await pump(stream, replica, on_bytes)
    except ConnectionError:
        # The pump has aborted both; the side that still lives learns it from that.
        await asyncio.gather(stream.abort(), replica.abort())
    except asyncio.CancelledError:
        await asyncio.gather(stream.abort(), replica.abort())
        raise


async def _refuse(stream: ByteStream, code: TunnelErrorCode) -> None:
    try:
        await stream.write(_BYTE_OF_CODE.get(code, _BYTE_OF_CODE["malformed"]))
        await stream.finish()
        # The opener aborts when it has read the answer; aborting here first could overtake that answer.
        async with asyncio.timeout(HEADER_TIMEOUT_S):
            while await stream.read(HEADER_BYTES_MAX):
                pass
    except (ConnectionError, TimeoutError):
        pass
    finally:
        await stream.abort()


async def _exactly(stream: ByteStream, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = await stream.read(count - len(data))
        if not piece:
            raise TunnelError("malformed", "the tunnel ended within its header")
        data += piece
    return data
