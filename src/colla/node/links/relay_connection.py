"""One connection from this node to a relay server, which is reopened whenever it fails.

It speaks the client's side of the protocol in `relays.py`. colla does not use iroh's own client for this,
because there one relay that is down blocks the packets for all others, and a relay is never left for good.

Invariants:
- `send` never waits. A relay that is slow or down loses only its own packets.
- Packets do not wait long for a slow relay, because `RelayWindow` drops those that would.
- The URL is checked with `resolve_public_relay` before each attempt, and no redirect is followed.

Source: `iroh-relay/src/client.rs` and `iroh-relay/src/protos/handshake.rs`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import random
from collections.abc import Callable
from math import inf

import aiohttp
from blake3 import blake3

from colla.http.trusted_roots import load_trusted_roots
from colla.model.ids import KEY_BYTES, NodeId
from colla.model.keys import SIGNATURE_BYTES, SecretKey
from colla.node.links import LinkError
from colla.node.links.addresses import resolve_public_relay
from colla.node.links.packet_streams import ForwardedPacket, PacketKind
from colla.node.links.relay_window import RelayWindow
from colla.node.links.relays import (
    CHALLENGE_BYTES,
    CHALLENGE_CONTEXT,
    CLIENT_AUTH,
    CLIENT_BATCH,
    CLIENT_DATAGRAM,
    CONFIRMED,
    MESSAGE_BYTES_MAX,
    PING,
    PING_BYTES,
    PONG,
    PROTOCOLS,
    RELAYED_BATCH,
    RELAYED_DATAGRAM,
    SERVER_CHALLENGE,
    MessageQueue,
)
from colla.tasks import TaskScope

logger = logging.getLogger("colla.relay")

LOOKUP_TIMEOUT_S = 15.0
"""A resolver waits 5 s for each name server that is down, and without its relays a node may be cut off."""
CONNECT_TIMEOUT_S = 15.0
"""This includes a second lookup of the relay's name."""
RETRY_FIRST_S = 0.25
RETRY_S_MAX = 15.0
LOG_INTERVAL_S = 3600.0
"""How often the log repeats why a relay cannot be used."""
STABLE_S = 10.0
"""A connection that has lasted this long restarts the backoff. A relay that hangs up at once does not."""
QUIET_S = 20.0
"""The relay is pinged after this long without a message. iroh's relays ping after 16 to 20 s of silence."""
PONG_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 0.1
QUEUE_BYTES_MAX = 256 * 1024

PacketHandler = Callable[[NodeId, bytes, bool], None]
"""Receives the other node, the payload, and whether that is a batch of packets."""


_load_tls_context = functools.cache(load_trusted_roots)


class RelayConnection:
    """Keeps this node registered at one relay while `run` is running.

    Attributes:
        is_connected: Whether the relay has admitted this node and still answers.
    """

    def __init__(
        self,
        url: str,
        secret: SecretKey,
        on_packet: PacketHandler,
        on_changed: Callable[[], None],
    ) -> None:
        """Create the connection without opening it.

        Args:
            url: The relay's normalized URL.
            on_changed: Called when `is_connected` changes.
        """
        self.url = url
        self.is_connected = False
        self._secret = secret
        self._on_packet = on_packet
        self._on_changed = on_changed
        self._clock = asyncio.get_running_loop().time
        self._queue = MessageQueue(QUEUE_BYTES_MAX)
        self._window = RelayWindow()
        self._heard_s = 0.0
        self._is_pinged = False
        self._deadline: asyncio.Timeout | None = None

    def send(self, peer: NodeId, payload: bytes, is_batch: bool) -> bool:
        """Queue packets for `peer`. Return False if any of them were dropped instead."""
        if not self.is_connected:
            return False
        if not self._window.has_room(peer, len(payload)):
            if not is_batch:
                return False
            # QUIC puts heartbeats and other urgent data into the first packets of a batch.
            packets = ForwardedPacket(PacketKind.BATCH, peer, payload).split()
            return all(self.send(peer, packet.payload, is_batch=False) for packet in packets)
        kind = CLIENT_BATCH if is_batch else CLIENT_DATAGRAM
        if not self._queue.put(bytes((kind,)) + peer + payload):
            return False
        if (ping := self._window.on_written(peer, len(payload), self._clock())) is not None:
            self._queue.put(bytes((PING,)) + ping)
        return True

    def ping_if_quiet(self, quiet_s: float = QUIET_S) -> None:
        """Ping the relay if it has been quiet for so long, and reconnect unless it answers soon.

        Call this every few seconds. A connection dies silently when this node gets a new address.
        """
        if self._deadline is not None and not self._is_pinged and self._clock() - self._heard_s >= quiet_s:
            self._is_pinged = True
            self._queue.put(bytes((PING,)) + os.urandom(PING_BYTES))
            self._deadline.reschedule(self._clock() + PONG_TIMEOUT_S)

    async def run(self) -> None:
        """Connect, and reconnect with exponential backoff, until canceled."""
        pause_s = RETRY_FIRST_S
        logged_s = -inf
        while True:
            started_s = self._clock()
            try:
                await self._connect_and_read()
            except (aiohttp.ClientError, OSError) as error:
                if self.is_connected or self._clock() - logged_s >= LOG_INTERVAL_S:
                    logged_s = -inf if self.is_connected else self._clock()
                    logger.info("cannot use the relay %s: %s", self.url, _describe_failure(error))
            finally:
                was_stable = self.is_connected and self._clock() - started_s >= STABLE_S
                self._deadline = None
                self._set_connected(False)
            pause_s = RETRY_FIRST_S if was_stable else min(2 * pause_s, RETRY_S_MAX)
            await asyncio.sleep(random.uniform(0.5, 1.0) * pause_s)

    async def _connect_and_read(self) -> None:
        url = await resolve_public_relay(self.url, LOOKUP_TIMEOUT_S)
        if url is None:
            raise LinkError("its name cannot be resolved, or it is not on the public Internet")
        async with contextlib.AsyncExitStack() as stack:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                tls = await asyncio.to_thread(_load_tls_context) if url.startswith("https:") else True
                session = aiohttp.ClientSession(middlewares=(_refuse_redirect,))
                await stack.enter_async_context(session)
                websocket = await session.ws_connect(
                    url + "relay", protocols=PROTOCOLS, ssl=tls, max_msg_size=MESSAGE_BYTES_MAX
                )
                stack.push_async_callback(_close, websocket)
                await self._authenticate(websocket)
            self._window = RelayWindow()
            self._queue = MessageQueue(QUEUE_BYTES_MAX)
            scope = await stack.enter_async_context(TaskScope())
            scope.spawn_linked(self._queue.send_loop(websocket.send_bytes))
            self._deadline = await stack.enter_async_context(asyncio.timeout(None))
            self._heard_s = self._clock()
            self._is_pinged = False
            self._set_connected(True)
            logger.info("the relay %s is in use", self.url)
            while True:
                self._handle_message(await _receive(websocket))

    async def _authenticate(self, websocket: aiohttp.ClientWebSocketResponse) -> None:
        challenge = await _receive(websocket)
        if challenge[0] != SERVER_CHALLENGE or len(challenge) != 1 + CHALLENGE_BYTES:
            raise LinkError("it does not speak iroh's relay protocol")
        # The derived key keeps a relay from obtaining a signature that means anything elsewhere.
        signature = self._secret.sign(blake3(challenge[1:], derive_key_context=CHALLENGE_CONTEXT).digest())
        proof = self._secret.public + bytes((SIGNATURE_BYTES,)) + signature
        await websocket.send_bytes(bytes((CLIENT_AUTH,)) + proof)
        if (await _receive(websocket))[0] != CONFIRMED:
            raise LinkError("it has refused this node")

    def _handle_message(self, message: bytes) -> None:
        self._heard_s = self._clock()
        if self._is_pinged and self._deadline is not None and not self._deadline.expired():
            self._is_pinged = False
            self._deadline.reschedule(None)
        kind = message[0]
        if kind in (RELAYED_DATAGRAM, RELAYED_BATCH) and len(message) > 2 + KEY_BYTES:
            source = NodeId(message[1 : 1 + KEY_BYTES])
            self._on_packet(source, message[1 + KEY_BYTES :], kind == RELAYED_BATCH)
        elif kind == PONG and len(message) == 1 + PING_BYTES:
            self._window.on_pong(message[1:], self._heard_s)
        elif kind == PING and len(message) == 1 + PING_BYTES:
            self._queue.put(bytes((PONG,)) + message[1:])

    def _set_connected(self, is_connected: bool) -> None:
        if is_connected != self.is_connected:
            self.is_connected = is_connected
            self._on_changed()


def _describe_failure(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"its certificate is not valid, or this computer's clock is wrong ({error.certificate_error})"
    return str(error) or "it timed out"


async def _close(websocket: aiohttp.ClientWebSocketResponse) -> None:
    """Close the connection, and wait only briefly for a relay that may be gone."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await websocket.close()


async def _refuse_redirect(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Keep a relay from sending this node to an address that has not been checked."""
    response = await handler(request)
    if 300 <= response.status < 400:
        response.close()
        raise LinkError("it has answered with a redirect")
    return response


async def _receive(websocket: aiohttp.ClientWebSocketResponse) -> bytes:
    """Return the next message, which is not empty. Raises `LinkError` if the connection has ended."""
    message = await websocket.receive()
    if message.type is not aiohttp.WSMsgType.BINARY or not message.data:
        raise LinkError("it has closed the connection")
    data: bytes = message.data
    return data
