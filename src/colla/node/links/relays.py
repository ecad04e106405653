"""Runs this node's relay server, and selects the relays that the node uses.

A relay forwards encrypted packets between nodes that cannot connect directly, like TURN or Tailscale's DERP.
`contribution.relay` is the URL at which others reach this node's relay, such as `http://203.0.113.7:3340`.
The relay listens on that port on all interfaces and serves only members. A node uses the relays that online
members offer, except those inside its own networks, unless its own member offers them. It also uses the
public relays that `relay_policy` allows. A member cannot offer one of those as their own.

The server speaks versions 1 and 2 of iroh's relay protocol over a WebSocket. A client signs a challenge with
its node key, a callback admits it by that key, and its datagrams are then forwarded to the client that they
name. Packets are end-to-end encrypted, so the relay sees only who communicates and how much. A slow client
loses packets, as on any network path.

Source: frame types from `iroh-relay/src/protos/common.rs`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol
from urllib.parse import urlsplit

import msgspec
from aiohttp import WSMessage, WSMsgType, web
from blake3 import blake3

from colla.core.node import Core
from colla.fair_pool import MEMBERS, UNIDENTIFIED, FairPool, PooledConnection
from colla.http.server import RedactingAppRunner
from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, NodeId, short_id
from colla.model.keys import SIGNATURE_BYTES, verify
from colla.node.links.addresses import get_relay_host, normalize_relay_url, resolve_public_relay
from colla.node.links.port_mapping import PortMapper
from colla.node.links.relay_policy import find_public_relays, list_known_public_relays
from colla.node.storage.settings import SettingsStore
from colla.tasks import BackgroundTasks, spawn_linked

logger = logging.getLogger("colla.relay")

RECONCILE_INTERVAL_S = 2.0
RELAYS_MAX = 4
"""How many relays of members are used at once."""
LEAVE_PUBLIC_RELAY_S = 5.0
"""How long a relay is still used after it has left the group's list, so that the change can pass through."""
OFFERS_MAX = 16
"""How many offered relays are checked per `CHECK_CACHE_S`, no matter how often the offers change."""
CHECK_CACHE_S = 60.0
CLIENTS_MAX = 256
HANDSHAKES_MAX = 64
"""The connections allowed beyond `CLIENTS_MAX`. Strangers cannot hold them against another address."""
HANDSHAKE_TIMEOUT_S = 10.0
MESSAGE_BYTES_MAX = 128 * 1024
"""One message carries at most 64 KiB of packets plus 36 bytes of framing."""
PACKETS_MAX = 512
BACKLOG_BYTES_MAX = 4 * 1024 * 1024
"""The limit on queued packets per client. Further packets are dropped."""
CORRESPONDENTS_MAX = 1024
"""How many recipients are tracked per client, so that they can be notified when it disconnects."""
PING_INTERVAL_S = 15.0
"""Half of QUIC's idle timeout, as in iroh's own relay.

A client that is silent for twice as long is disconnected.
"""
CLOSE_TIMEOUT_S = 1.0
PROTOCOLS = ("iroh-relay-v2", "iroh-relay-v1")
CHALLENGE_BYTES = 16
CHALLENGE_CONTEXT = "iroh-relay handshake v1 challenge signature"

SERVER_CHALLENGE = 0
CLIENT_AUTH = 1
CONFIRMED = 2
DENIED = 3
CLIENT_DATAGRAM = 4
CLIENT_BATCH = 5
RELAYED_DATAGRAM = 6
RELAYED_BATCH = 7
ENDPOINT_GONE = 8
PING = 9
PONG = 10
HEALTH = 11
RESTARTING = 12
STATUS = 13
PING_BYTES = 8
SAME_ENDPOINT_CONNECTED = 1


class RelayCounters(msgspec.Struct):
    """Traffic counters of a relay server since it started.

    Attributes:
        clients: The number of nodes that are connected now.
        dropped: Packets discarded because the recipient was absent or its queue was full.
        refused: Connections rejected by a limit or by authentication.
        malformed: Clients disconnected for an invalid message.
    """

    clients: int = 0
    packets: int = 0
    bytes: int = 0
    dropped: int = 0
    refused: int = 0
    malformed: int = 0


class MessageQueue:
    """The messages that wait for one WebSocket, bounded in count and bytes."""

    def __init__(self, bytes_max: int = BACKLOG_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._waiting: asyncio.Queue[bytes] = asyncio.Queue(PACKETS_MAX)
        self._bytes = 0

    def put(self, message: bytes) -> bool:
        """Queue `message`, or return False if the queue is full."""
        if self._waiting.full() or self._bytes + len(message) > self._bytes_max:
            return False
        self._waiting.put_nowait(message)
        self._bytes += len(message)
        return True

    async def send_loop(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass the queued messages to `send` for as long as the socket is open."""
        with contextlib.suppress(ConnectionError):  # The task that reads the socket notices that too.
            while True:
                message = await self._waiting.get()
                self._bytes -= len(message)
                await send(message)


class _RelaySession(MessageQueue):
    """A connected node and its queue of outgoing packets."""

    def __init__(self, node_id: NodeId, socket: web.WebSocketResponse, is_v2: bool) -> None:
        super().__init__()
        self.node_id = node_id
        self.socket = socket
        self.is_v2 = is_v2
        self.correspondents: dict[NodeId, None] = {}


class RelayServer:
    """An iroh-compatible relay server that forwards encrypted packets between nodes, on one TCP port.

    `is_allowed` authorizes each client when it connects, and again in `disconnect_disallowed`. If there is an
    `on_remote_packet`, it gets the destination, the payload and whether that is a batch, for each message to
    a node that is not a client. `has_client` is set while a client is connected.
    """

    def __init__(
        self,
        is_allowed: Callable[[NodeId], bool],
        on_remote_packet: Callable[[NodeId, bytes, bool], None] | None = None,
    ) -> None:
        self._is_allowed = is_allowed
        self._on_remote_packet = on_remote_packet
        self.has_client = asyncio.Event()
        self._clients: dict[NodeId, _RelaySession] = {}
        self._pool = FairPool(CLIENTS_MAX + HANDSHAKES_MAX)
        self._listener: asyncio.Server | None = None
        self._counters = RelayCounters()
        self._runner: web.AppRunner | None = None
        self.port = 0

    async def start(self, host: str, port: int) -> None:
        """Listen on TCP `host`:`port`, where port 0 picks a free one. Raises `CollaError` (`port_in_use`)."""
        app = web.Application()
        app.router.add_get("/relay", self._serve)
        app.router.add_get("/ping", _handle_ping)
        app.router.add_get("/generate_204", _handle_connectivity_check)
        runner = RedactingAppRunner(app, access_log=None, shutdown_timeout=CLOSE_TIMEOUT_S)
        await runner.setup()
        server = runner.server
        assert server is not None
        try:
            self._listener = await asyncio.get_running_loop().create_server(
                lambda: PooledConnection(server(), self._pool), host, port
            )
        except OSError as error:
            await runner.cleanup()
            raise CollaError(
                "port_in_use",
                f"The relay cannot listen on TCP {host}:{port}: {error.strerror or error}.",
                "Stop the program that uses the port, or choose another port for the relay.",
            ) from error
        self._runner = runner
        self.port = int(self._listener.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Disconnect every client and stop listening."""
        runner = self._runner
        self._runner = None
        if self._listener is not None:
            self._listener.close()
        await asyncio.gather(*(client.socket.close() for client in self._clients.values()))
        if runner is not None:
            await runner.cleanup()

    def counters(self) -> RelayCounters:
        """Return a copy of the traffic counters, with the current number of clients."""
        return msgspec.structs.replace(self._counters, clients=len(self._clients))

    def deliver(self, to: NodeId, source: NodeId, packets: bytes, *, is_batch: bool) -> bool:
        """Queue packets from `source` for the client `to`. Return False if they were dropped instead."""
        receiver = self._clients.get(to)
        kind = RELAYED_BATCH if is_batch else RELAYED_DATAGRAM
        if receiver is None or not receiver.put(bytes((kind,)) + source + packets):
            self._counters.dropped += 1
            return False
        return True

    async def disconnect_disallowed(self) -> None:
        """Disconnect the clients that are no longer allowed, as after their removal from the group."""
        removed = [client for client in self._clients.values() if not self._is_allowed(client.node_id)]
        await asyncio.gather(*(client.socket.close() for client in removed))

    # -- one client -------------------------------------------------------------------------------------

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if len(self._clients) >= CLIENTS_MAX:
            self._counters.refused += 1
            return web.Response(status=503)
        socket = web.WebSocketResponse(
            protocols=PROTOCOLS, compress=False, max_msg_size=MESSAGE_BYTES_MAX, timeout=CLOSE_TIMEOUT_S
        )
        await socket.prepare(request)
        if connection := PooledConnection.find(request.transport):
            connection.assign((UNIDENTIFIED, *connection.client_share))
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                node_id = await self._authenticate(socket)
        except TimeoutError:
            node_id = None
        if node_id is None:
            self._counters.refused += 1
            await socket.close()
            return socket
        if connection:
            connection.assign((MEMBERS, node_id))
            connection.record_output(0)
        await self._serve_client(_RelaySession(node_id, socket, socket.ws_protocol == PROTOCOLS[0]))
        return socket

    async def _authenticate(self, socket: web.WebSocketResponse) -> NodeId | None:
        """Run the challenge-response handshake.

        Return the client's ID, or None if it fails or is not allowed.
        """
        challenge = os.urandom(CHALLENGE_BYTES)
        await socket.send_bytes(bytes((SERVER_CHALLENGE,)) + challenge)
        response = await socket.receive()
        data = response.data if response.type is WSMsgType.BINARY else b""
        # The message holds the key, followed by the length-prefixed signature.
        if len(data) != 2 + KEY_BYTES + SIGNATURE_BYTES or data[0] != CLIENT_AUTH:
            return None
        key = data[1 : 1 + KEY_BYTES]
        length = data[1 + KEY_BYTES]
        signature = data[2 + KEY_BYTES :]
        signed = blake3(challenge, derive_key_context=CHALLENGE_CONTEXT).digest()
        if length != SIGNATURE_BYTES or not verify(key, signed, signature):
            await _deny(socket, "the signature is invalid")
            return None
        if not self._is_allowed(NodeId(key)):
            await _deny(socket, "this relay serves members only")
            return None
        await socket.send_bytes(bytes((CONFIRMED,)))
        return NodeId(key)

    async def _serve_client(self, client: _RelaySession) -> None:
        older = self._clients.get(client.node_id)
        self._clients[client.node_id] = client
        self.has_client.set()
        if older is not None:
            if older.is_v2:
                older.put(bytes((STATUS, SAME_ENDPOINT_CONNECTED)))
            else:
                older.put(bytes((HEALTH,)) + b"another endpoint connected with the same id")
        sender = spawn_linked(client.send_loop(client.socket.send_bytes))
        pinger = spawn_linked(self._ping(client))
        logger.debug("%s is connected", short_id(client.node_id))
        try:
            await self._read(client)
        finally:
            for task in (sender, pinger):
                task.cancel()
            await asyncio.wait((sender, pinger))
            for task in (sender, pinger):
                # A send fails if the client has disconnected, which also ended the read loop.
                if not task.cancelled() and isinstance(task.exception(), ConnectionError):
                    logger.debug("%s disconnected: %s", short_id(client.node_id), task.exception())
            self._on_disconnected(client)

    async def _read(self, client: _RelaySession) -> None:
        while True:
            try:
                message = await client.socket.receive(timeout=2 * PING_INTERVAL_S)
            except TimeoutError:
                await client.socket.close()
                return
            if message.type is not WSMsgType.BINARY:
                return
            if not self._handle_message(client, message):
                self._counters.malformed += 1
                await client.socket.close()
                return

    def _handle_message(self, client: _RelaySession, message: WSMessage) -> bool:
        """Handle one message from a client. Return False if it is malformed."""
        data: bytes = message.data
        kind = data[0] if data else -1
        if kind in (CLIENT_DATAGRAM, CLIENT_BATCH):
            if len(data) <= 1 + KEY_BYTES:
                return False
            self._forward(client, kind, NodeId(data[1 : 1 + KEY_BYTES]), data[1 + KEY_BYTES :])
            return True
        if kind == PING and len(data) == 1 + PING_BYTES:
            if not client.put(bytes((PONG,)) + data[1:]):
                self._counters.dropped += 1
            return True
        return kind == PONG and len(data) == 1 + PING_BYTES

    def _forward(self, client: _RelaySession, kind: int, to: NodeId, packets: bytes) -> None:
        if self._on_remote_packet is not None and to not in self._clients:
            self._on_remote_packet(to, packets, kind == CLIENT_BATCH)
            return
        if not self.deliver(to, client.node_id, packets, is_batch=kind == CLIENT_BATCH):
            return
        if len(client.correspondents) < CORRESPONDENTS_MAX:
            client.correspondents[to] = None
        self._counters.packets += 1
        self._counters.bytes += len(packets)

    async def _ping(self, client: _RelaySession) -> None:
        while True:
            await asyncio.sleep(PING_INTERVAL_S)
            if not client.put(bytes((PING,)) + os.urandom(PING_BYTES)):
                self._counters.dropped += 1

    def _on_disconnected(self, client: _RelaySession) -> None:
        if self._clients.get(client.node_id) is not client:
            return
        del self._clients[client.node_id]
        if not self._clients:
            self.has_client.clear()
        logger.debug("%s disconnected", short_id(client.node_id))
        for other in self._clients.values():
            corresponded = other.node_id in client.correspondents or client.node_id in other.correspondents
            if corresponded and not other.put(bytes((ENDPOINT_GONE,)) + client.node_id):
                self._counters.dropped += 1


async def _deny(socket: web.WebSocketResponse, reason: str) -> None:
    encoded = reason.encode()
    with contextlib.suppress(ConnectionError):
        await socket.send_bytes(bytes((DENIED, len(encoded))) + encoded)


async def _handle_ping(_: web.Request) -> web.Response:
    return web.Response(headers={"Access-Control-Allow-Origin": "*"})


async def _handle_connectivity_check(_: web.Request) -> web.Response:
    return web.Response(status=204)


# -- using relays --------------------------------------------------------------------------------------------


class RelayUser(Protocol):
    """The network layer's methods to start and stop using a relay server, which forwards packets."""

    async def use_relay(self, url: str) -> bool: ...
    async def drop_relay(self, url: str) -> None: ...
    def set_public_relays(self, urls: Sequence[str], known: Iterable[str]) -> None: ...


class RelayManager:
    """Runs this node's relay server, if any, and connects the node to the members' and the public relays.

    A relay forwards encrypted packets between nodes that cannot connect directly, like TURN.
    """

    def __init__(self, core: Callable[[], Core], links: RelayUser, settings: SettingsStore) -> None:
        self._settings = settings
        self._port_mapper: PortMapper | None = None
        self._core = core
        self._links = links
        self._relay: RelayServer | None = None
        self._url = ""
        self._used: dict[str, None] = {}
        self._tasks = BackgroundTasks()
        self._public_wanted_s: dict[str, float] = {}
        """When each public relay in use was last allowed."""
        self._checked_urls: dict[str, str | None] = {}
        """Maps each offered relay to the URL at which it is contacted, or to None if it is not public."""
        self._checked_s = time.monotonic()
        self.rejected_urls: list[str] = []
        """The offered relays that are not used because they are not on the public Internet."""
        self.problem = ""
        """Why this node's contributed relay is not running, or "" if there is no problem."""

    async def start(self, url: str) -> None:
        """Start the background tasks that connect this node to its relays.

        If `url` is not empty, this node also runs a relay server, on that URL's port. If the server cannot
        start, for example because the port is taken, no error is raised. It is retried periodically, and
        `problem` gives the reason.
        """
        self._url = url
        await self._ensure_server()
        self._tasks.spawn_restarting(self._follow_public_relays)
        self._tasks.spawn_restarting(self._reconcile_loop)

    async def set_relay_url(self, url: str) -> None:
        """Change the URL of this node's relay, starting or restarting it as needed. An empty URL stops it.

        Raises:
            CollaError: `bad_relay` or `port_in_use`. Nothing is changed in that case.
        """
        if url == self._url and not self.problem:
            return
        port = relay_port(url) if url else 0
        old = None
        if self._relay is None or self._relay.port != port:
            new = await self._start_server(port) if url else None
            old = self._relay
            self._relay = new
        # Set this before closing the old relay, which can be slow. Otherwise `_reconcile_loop` would restart
        # it.
        self._url = url
        self.problem = ""
        if old is not None:
            await old.close()

    async def close(self) -> None:
        """Stop looking for relays, remove the router's port mapping, and stop this node's relay."""
        await self._tasks.cancel_and_wait()
        await self._map_port(0)
        if self._relay is not None:
            await self._relay.close()

    async def _map_port(self, port: int) -> None:
        """Map this TCP port on the router and remove any other mapping of the relay. Port 0 maps nothing."""
        if self._port_mapper is not None and self._port_mapper.port != port:
            await self._port_mapper.close()
            self._port_mapper = None
        if self._port_mapper is None and port and self._settings.current.port_mapping:
            self._port_mapper = PortMapper(port, "TCP", self._core().identity.secret.seed)
            self._port_mapper.start()

    async def _start_server(self, port: int) -> RelayServer:
        relay = RelayServer(self._is_allowed)
        await relay.start("0.0.0.0", port)
        return relay

    async def _ensure_server(self) -> None:
        """Start the contributed relay if it is not running."""
        if not self._url or self._relay is not None:
            return
        try:
            self._relay = await self._start_server(relay_port(self._url))
        except CollaError as error:
            if str(error) != self.problem:
                logger.error("cannot start the relay: %s", error)
            self.problem = str(error)
        else:
            self.problem = ""

    def _is_allowed(self, node: NodeId) -> bool:
        return self._core().membership.node(node) is not None

    async def _reconcile_loop(self) -> None:
        while True:
            await self._ensure_server()
            await self._map_port(self._relay.port if self._relay is not None else 0)
            wanted = await self._select_relays()
            for url in [url for url in self._used if url not in wanted]:
                del self._used[url]
                await self._links.drop_relay(url)
            for url in [url for url in wanted if url not in self._used]:
                # A relay that does not respond yet is recorded too. The links retry it until it is dropped.
                self._used[url] = None
                if not await self._links.use_relay(url):
                    logger.info("the relay %s is not responding yet", url)
            if self._relay is not None:
                await self._relay.disconnect_disallowed()
            await asyncio.sleep(RECONCILE_INTERVAL_S)

    async def _follow_public_relays(self) -> None:
        while True:
            core = self._core()
            settings = self._settings.current
            allowed = find_public_relays(core, settings)
            now_s = time.monotonic()
            grace_s = 0.0 if allowed.state == "refused" else LEAVE_PUBLIC_RELAY_S
            leaving = {url: at_s for url, at_s in self._public_wanted_s.items() if now_s - at_s < grace_s}
            self._public_wanted_s = leaving | dict.fromkeys(allowed.urls, now_s)
            self._links.set_public_relays(
                list(self._public_wanted_s), list_known_public_relays(core, settings)
            )
            await asyncio.sleep(RECONCILE_INTERVAL_S)

    async def _select_relays(self) -> Sequence[str]:
        offered = self._offered_relays()
        before = self._checked_urls
        if time.monotonic() - self._checked_s > CHECK_CACHE_S:
            self._checked_urls = {}
            self._checked_s = time.monotonic()
        for url in offered:
            if url not in self._checked_urls and len(self._checked_urls) < OFFERS_MAX:
                # A single DNS failure must not remove a relay.
                self._checked_urls[url] = await resolve_public_relay(url) or before.get(url)
        resolved = {
            url: self._checked_urls.get(url) or (url if own else None) for url, own in offered.items()
        }
        self.rejected_urls = [url for url in resolved if resolved[url] is None and url in self._checked_urls]
        return list(dict.fromkeys(filter(None, resolved.values())))[:RELAYS_MAX]

    def _offered_relays(self) -> dict[str, bool]:
        """Map online nodes' sorted relays to whether this member offers each."""
        core = self._core()
        me = core.identity.node
        owner_of = core.membership.owner_of
        public_hosts = list(map(get_relay_host, list_known_public_relays(core, self._settings.current)))
        urls: dict[str, bool] = {}
        for node in core.presence.present():
            entry = core.presence.entry(node)
            url = entry.announcement.contribution.relay if entry is not None else ""
            if url and get_relay_host(normalize_relay_url(url) or "") in public_hosts:
                continue
            # If this node's relay is not running, another program may be listening on its port.
            if url and not (node == me and self.problem):
                urls[url] = urls.get(url, False) or owner_of(node) == owner_of(me)
        return dict(sorted(urls.items()))


def relay_port(url: str) -> int:
    """Return the TCP port of a relay URL. Raises `CollaError` (`bad_relay`) if it is not an HTTP(S) URL."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise CollaError(
            "bad_relay", f"{url!r} is not a valid relay URL.", "Use a URL such as http://203.0.113.7:3340."
        )
    return parts.port or (443 if parts.scheme == "https" else 80)
