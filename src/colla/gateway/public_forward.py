"""Forwards a TCP or UDP port that is open to the Internet to a service's port, as an anonymous caller.

The program authenticates its clients itself, and does not learn their addresses.

Invariants:
- One client, which is an IPv4 address or an IPv6 /64, has at most `CLIENT_CONNECTIONS_MAX` connections or
  UDP sessions on a port, and opens them at a bounded rate.
- A UDP source may be forged, and nothing that it sends proves otherwise. It therefore never gets more than
  `AMPLIFICATION_MAX` times what it has sent, apart from one packet in a client's first session.
- A full table of UDP sessions makes room at the expense of a source that has sent nothing since the first
  reply, or else of the client with the most sessions.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import time
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from socket import socket
from typing import Any, Final

from colla.fair_pool import PUBLIC, PoolSlot, identify_client
from colla.gateway.interface import ANONYMOUS_CALLER, TunnelError
from colla.gateway.port_forward import PortForward, PortForwardManager, UdpSession
from colla.gateway.tunnels import SocketStream, pump
from colla.model.service import ContainerPort
from colla.tasks import spawn

log = logging.getLogger(__name__)

CLIENT_CONNECTIONS_MAX: Final = 64
UDP_SESSIONS_MAX: Final = 512
OPENS_PER_S: Final = 200
"""How many connections or sessions a port opens per second. Each costs the node a tunnel."""
CLIENT_OPENS_PER_S: Final = 32
AMPLIFICATION_MAX: Final = 10
"""QUIC allows 3, but only until its handshake ends. This limit lasts, and games send more than they get."""
FIRST_REPLY_BYTES_MAX: Final = 1500
"""One packet lets a game server answer a short query."""
CREDIT_BYTES_MAX: Final = 1 << 20
"""A forger cannot save up more than this for a burst."""
PACKET_HEADER_BYTES: Final = 28
"""The IPv4 and UDP headers count against a reply, so that empty replies are not free."""


class PublicTcpForward(PortForward):
    """A public TCP port. `host_name` and `to` may be changed while it is open, for later connections."""

    def __init__(
        self, forwards: PortForwardManager, host_name: str, port: int, to: ContainerPort | None
    ) -> None:
        super().__init__(forwards, host_name, "", port, to)
        self._open_by_client: Counter[str] = Counter()
        self._opened: Counter[str] = Counter()
        """How many connections each client has opened since `_second_s`."""
        self._second_s = 0.0

    def _admit(self, client: str) -> bool:
        if (now_s := time.monotonic()) - self._second_s >= 1:
            self._second_s = now_s
            self._opened = Counter()
        if (
            self._open_by_client[client] >= CLIENT_CONNECTIONS_MAX
            or self._opened[client] >= CLIENT_OPENS_PER_S
            or self._opened.total() >= OPENS_PER_S
        ):
            return False
        self._opened[client] += 1
        self._open_by_client[client] += 1
        return True

    def _release(self, client: str) -> None:
        self._open_by_client[client] -= 1
        if not self._open_by_client[client]:
            del self._open_by_client[client]

    async def _serve(self, client: SocketStream, slot: PoolSlot) -> None:
        if not self._admit(name := identify_client(client.writer.transport)):
            return
        try:
            slot.move((PUBLIC, name))
            stream = await self._forwards.connect(self.host_name, ANONYMOUS_CALLER, self.to, client)
            await pump(client, stream, slot.record_progress)
        except TunnelError as error:  # Anyone can cause this, so it must not fill the log.
            log.debug("a connection to the public port %d failed: %s", self.port, error)
        finally:
            self._release(name)


class PublicUdpSession(UdpSession):
    """The datagrams of one source on the Internet. Replies for which it has no credit are dropped.

    Attributes:
        has_continued: Whether the source has sent a datagram after a reply. A forger can do that too.
    """

    def __init__(self, listener: socket, source: Any, credit_bytes: int) -> None:
        super().__init__(self._send_reply)
        self._listener = listener
        self._source = source
        self._credit_bytes = credit_bytes
        self._has_replied = self.has_continued = False

    def receive(self, data: bytes) -> None:
        """Queue a datagram for the service, or drop it if the queue is full."""
        self._credit_bytes = min(CREDIT_BYTES_MAX, self._credit_bytes + AMPLIFICATION_MAX * len(data))
        self.has_continued = self._has_replied
        with suppress(asyncio.QueueFull):
            self.waiting.put_nowait(data)

    def _send_reply(self, data: bytes) -> None:
        if (size_bytes := PACKET_HEADER_BYTES + len(data)) <= self._credit_bytes:
            self._credit_bytes -= size_bytes
            self._has_replied = True
            self._listener.sendto(data, self._source)


class PublicUdpForward(PublicTcpForward):
    """A public UDP port. Each source address and port gets its own tunnel."""

    async def listen(self, listener: socket) -> None:
        """Start receiving datagrams on `listener`."""
        self._socket = listener
        self._sessions: dict[Any, tuple[PublicUdpSession, asyncio.Task[None]]] = {}
        listener.setblocking(False)
        # The loop calls this once per iteration, so a flood cannot starve other work.
        asyncio.get_running_loop().add_reader(listener, self._receive)

    def _receive(self) -> None:
        try:
            data, source = self._socket.recvfrom(0xFFFF)
        except OSError:
            return  # The kernel has dropped the datagram, or reports that an earlier reply was lost.
        if source in self._sessions or self._open_session(source):
            self._sessions[source][0].receive(data)

    def _open_session(self, source: Any) -> bool:
        if not self._admit(client := _widen_source(source[0])):
            return False
        if is_full := len(self._sessions) >= UDP_SESSIONS_MAX:
            if (victim := self._choose_victim(client)) is None:
                self._release(client)
                return False
            self._sessions.pop(victim)[1].cancel()
        # Otherwise a forger would get a free packet for each new source port, and for each eviction.
        is_first = self._open_by_client[client] == 1 and not is_full
        session = PublicUdpSession(self._socket, source, FIRST_REPLY_BYTES_MAX if is_first else 0)

        def on_done(_: object) -> None:
            self._release(client)
            if source in self._sessions and self._sessions[source][0] is session:
                del self._sessions[source]

        self._sessions[source] = session, spawn(self._relay(session))
        self._sessions[source][1].add_done_callback(on_done)
        return True

    def _choose_victim(self, newcomer: str) -> Any:
        """Return the source whose session makes room for one of the client `newcomer`, or None."""
        for source, (session, _) in self._sessions.items():
            if not session.has_continued:
                return source
        ((largest, count),) = self._open_by_client.most_common(1)
        if count <= self._open_by_client[newcomer]:
            return None
        return next((source for source in self._sessions if _widen_source(source[0]) == largest), None)

    async def _relay(self, session: PublicUdpSession) -> None:
        try:
            await pump(session, await self._forwards.connect(self.host_name, ANONYMOUS_CALLER, self.to))
        except OSError as error:
            log.debug("a session on the public UDP port %d ended: %r", self.port, error)

    async def close(self) -> None:
        """Close the socket and the tunnels of all sources."""
        asyncio.get_running_loop().remove_reader(self._socket)
        tasks = [task for _, task in self._sessions.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._socket.close()


@lru_cache(2 * UDP_SESSIONS_MAX)
def _widen_source(host: str) -> str:
    if ":" not in host:
        return host
    address = ipaddress.IPv6Address(host.partition("%")[0])
    return str(address.ipv4_mapped or ipaddress.IPv6Network((address, 64), strict=False))
