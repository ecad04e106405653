"""Requests between nodes, outside the core. Each uses its own stream, with one JSON value in each direction.

A module registers a handler for its request type with `PeerRpc.register`. The handler checks what the
calling node may do.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgspec

from colla.core.node import Core
from colla.fair_pool import FairPool
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.ids import NodeId
from colla.node.links import LinkError, Links, LinkStream

MESSAGE_BYTES_MAX = 256 * 1024
CONCURRENT_REQUESTS_MAX = 64
"""Members share this limit fairly."""
TRANSFER_TIMEOUT_S = 10.0

Q = TypeVar("Q", bound=msgspec.Struct)
R = TypeVar("R")


class PeerRpcFrame(msgspec.Struct, frozen=True):
    """A request, whose `kind` names its type, or a response, whose `kind` is `ok` or an error code."""

    kind: str
    body: msgspec.Raw


class PeerRpc:
    """The client and the server for the requests on one kind of `stream`, whose name is on the wire."""

    def __init__(
        self,
        core: Callable[[], Core],
        links: Links,
        stream: str,
        message_bytes_max: int = MESSAGE_BYTES_MAX,
    ) -> None:
        self._stream, self._message_bytes_max = stream, message_bytes_max
        self._core = core
        self._links = links
        self._handlers: dict[str, tuple[type[Any], Callable[[NodeId, Any], Awaitable[object]]]] = {}
        self._pool = FairPool(CONCURRENT_REQUESTS_MAX, idle_s=math.inf)

    def register(self, kind: type[Q], handle: Callable[[NodeId, Q], Awaitable[object]]) -> None:
        """Have `handle(caller, request)` answer requests of a type, whose name is part of the wire format."""
        self._handlers[kind.__name__] = (kind, handle)

    async def call(self, node: NodeId, request: msgspec.Struct, response: type[R], timeout_s: float) -> R:
        """Send a request to a node, which may be this one, and return its response.

        Raises:
            CollaError: `unreachable`, or the error of the node's handler.
        """
        frame = _make_frame(type(request).__name__, request)
        try:
            async with asyncio.timeout(timeout_s):
                is_local = node == self._core().identity.node
                answer = await (self._dispatch(node, frame) if is_local else self._exchange(node, frame))
            if answer.kind != "ok":
                raise CollaError(answer.kind, msgspec.json.decode(answer.body, type=str))
            return msgspec.json.decode(answer.body, type=response)
        except (LinkError, TimeoutError, ValueError, *DECODE_ERRORS):
            message = f"{self._core().node_name(node)} does not respond."
            hint = "Check with `colla node ls` that it is online and runs a current version."
            raise CollaError("unreachable", message, hint) from None

    async def _exchange(self, node: NodeId, frame: PeerRpcFrame) -> PeerRpcFrame:
        stream = await self._links.open_stream(node, self._stream)
        try:
            await stream.write(msgspec.json.encode(frame) + b"\n")
            return await _read_frame(stream, self._message_bytes_max)
        finally:
            await stream.abort()

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Answer one request of another node. A malformed request gets no response."""
        task = asyncio.current_task()
        assert task is not None
        slot = self._pool.acquire((self._core().membership.owner_of(peer),), task.cancel)
        try:
            if slot is not None:
                answer = await self._dispatch(
                    peer,
                    await asyncio.wait_for(_read_frame(stream, self._message_bytes_max), TRANSFER_TIMEOUT_S),
                )
                async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                    await stream.write(msgspec.json.encode(answer) + b"\n")
                    await stream.finish()
        except (LinkError, TimeoutError, ValueError, *DECODE_ERRORS):
            return  # The caller has gone or is faulty, and sees the aborted stream.
        finally:
            if slot is not None:
                slot.release()
            await stream.abort()

    async def _dispatch(self, caller: NodeId, frame: PeerRpcFrame) -> PeerRpcFrame:
        if frame.kind not in self._handlers:
            return _make_frame("not_supported", "The node does not know this kind of request.")
        kind, handle = self._handlers[frame.kind]
        try:
            return _make_frame("ok", await handle(caller, msgspec.json.decode(frame.body, type=kind)))
        except CollaError as error:
            return _make_frame(error.code, str(error))


def _make_frame(kind: str, body: object) -> PeerRpcFrame:
    return PeerRpcFrame(kind, msgspec.Raw(msgspec.json.encode(body)))


async def _read_frame(stream: LinkStream, bytes_max: int) -> PeerRpcFrame:
    data = bytearray()
    while not data.endswith(b"\n"):
        piece = await stream.read(64 * 1024)
        data += piece
        if not piece or len(data) > bytes_max:
            raise ValueError("the message is incomplete or too long")
    return msgspec.json.decode(bytes(data), type=PeerRpcFrame)
