"""Forwards: a local TCP port that leads to a live replica of one service: for HTTP, or for any protocol where the service is raw.
Or to one of the further ports of its containers, by UDP too: each sender's datagrams travel in a tunnel of their own.

Owns the listening ports and the connections through them. Invariants: each new
connection goes to the nearest live replica (of a program: to the one of its asker's last connection), or the next one when that cannot be reached; once bytes flow, a
connection stays with its replica and ends with it; at most `CONNECTIONS_MAX` per forward. On loopback, programs of other users of
this computer are refused. As at the member's own door, so is what pages of other sites make a browser send.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
from collections.abc import Callable
from contextlib import suppress
from random import Random
from socket import socket

from colla.access.courier import HealthMemory
from colla.access.doorkeeper import senders_from, system_tells, user_at
from colla.access.gateway import (
    MADE_ELSEWHERE,
    ByName,
    FrontPage,
    made_by_another_site,
    meaning,
    notice_text,
    without_session,
)
from colla.access.http1 import HEAD_BYTES_MAX
from colla.access.interface import (
    ITS_MEMBER,
    LOOPBACK,
    Asks,
    ByteStream,
    Located,
    ReplicaLocation,
    Resolver,
    TunnelError,
    Tunnels,
    bind_datagrams,
    is_loopback,
    listen_as_localhost,
    listen_preferring,
    preferred_port,
)
from colla.access.reception import Reception, TurnedAway
from colla.access.tunnels import BUFFER_BYTES, Connections, SocketStream, pump
from colla.http_head import HEAD_END, split_head
from colla.model.errors import CollaError
from colla.model.service import Port

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 256
"""Open connections per forward; further ones are closed at once."""
FORWARDS_MAX = 256
OPEN_S = 10.0
"""How long a new connection tries to reach any replica."""
NEXT_AFTER_S = 1.0
"""How long one replica may take before another one is tried beside it."""
LEAVE_AFTER_S = 2.0
"""The same for a program, whose other replicas do not know the asker."""
AGAIN_AFTER_S = 0.25
DATAGRAMS_MAX = 64
"""That wait for one sender's tunnel; further ones are lost."""
SILENT_S = 120.0
"""Then a sender of datagrams is forgotten, as by a router (RFC 4787)."""

# A page chooses its method, and might choose one so long that the first piece shows nothing else.
_MAY_BE_HTTP = re.compile(rb"[\w!#-'*+.^`|~-]{1024,} ?\Z|[!-~]+ /[^\r\n]*(?:\r?\Z| HTTP/1\.1\r\n)")
_COOKIES = re.compile(r"(?<=\r\ncookie: )[^\r]*", re.IGNORECASE)


class Forward:
    """One open forward. `port` is where it listens."""

    def __init__(self, forwards: Forwards, host_name: str, address: str, port: int, to: Port | None) -> None:
        self.to, self.udp = to, to is not None and to.protocol == "udp"
        self.host_name, self.address, self.port = host_name, address, port
        self._forwards = forwards
        self._connections = Connections(self._serve, CONNECTIONS_MAX, f"a connection to {host_name}")
        self._listening: list[asyncio.Server] = []

    @property
    def connections(self) -> int:
        """How many are open now."""
        return len(self._connections)

    async def listen(self, listener: socket) -> None:
        """Begin to accept connections."""
        self._listening.append(
            await asyncio.start_server(self._connections.accept, sock=listener, limit=BUFFER_BYTES // 2)
        )

    async def close(self) -> None:
        """Stop listening and end all connections."""
        for listening in self._listening:
            listening.close()
        self._forwards.forget(self)
        await self._connections.close()

    async def _serve(self, client: SocketStream) -> None:
        if is_loopback(self.address) and system_tells():
            user = user_at(client.writer.get_extra_info("socket"))
            if user != os.geteuid():
                raise TunnelError("refused", f"user {user} of this computer is not its member")
        stream = await self._forwards.reach(self.host_name, ITS_MEMBER, self.to)
        located = self._forwards.resolver.locate(self.host_name)
        if self.to.protocol == "tcp" if self.to else located is not None and located.raw:
            await pump(_NoBrowser(client.reader, client.writer), stream)
        else:
            await pump(client, Reception(stream, self._judge))

    def _judge(self, head: bytes) -> bytes:
        text = head.decode("latin-1")
        headers = _headers_for_here(text)
        located = self._forwards.resolver.locate(self.host_name)
        origins = located.origins if located is not None else ()
        if made_by_another_site(text.partition(" ")[0], headers, headers["Host"], origins):
            raise TurnedAway(MADE_ELSEWHERE.status, MADE_ELSEWHERE.code, notice_text(MADE_ELSEWHERE).strip())
        # Browsers send the session of the member's door to every port of its name.
        return _COOKIES.sub(lambda cookies: without_session(cookies[0]), text).encode("latin-1")


class _Sender:
    """The datagrams of one sender as a `ByteStream`, each behind two bytes of length."""

    def __init__(self, answer: Callable[[bytes], object]) -> None:
        self.waiting: asyncio.Queue[bytes] = asyncio.Queue(DATAGRAMS_MAX)
        self._answer = answer
        self._sent = self._came = b""

    async def read(self, at_most: int) -> bytes:
        if not self._sent:
            async with asyncio.timeout(SILENT_S):
                data = await self.waiting.get()
            self._sent = len(data).to_bytes(2) + data
        piece, self._sent = self._sent[:at_most], self._sent[at_most:]
        return piece

    async def write(self, data: bytes) -> None:
        self._came += data
        while len(self._came) >= (end := 2 + int.from_bytes(self._came[:2])):
            with suppress(BlockingIOError):  # Lost, as datagrams may be.
                self._answer(self._came[2:end])
            self._came = self._came[end:]

    async def finish(self) -> None:
        raise ConnectionResetError("the replica has ended")

    async def abort(self) -> None:
        """A sender is told nothing: its next datagram finds a replica anew."""


class DatagramForward(Forward):
    """One for UDP."""

    async def listen(self, listener: socket) -> None:
        self._socket = listener
        self._senders: dict[tuple[str, int], tuple[_Sender, asyncio.Task[None]]] = {}
        listener.setblocking(False)
        asyncio.get_running_loop().add_reader(listener, self._receive)

    def _receive(self) -> None:
        with suppress(BlockingIOError, asyncio.QueueFull):
            data, source = self._socket.recvfrom(0xFFFF)
            if source not in self._senders:
                judged = is_loopback(self.address) and system_tells()
                if len(self._senders) >= CONNECTIONS_MAX or (
                    judged and senders_from(source[1]) != {os.geteuid()}
                ):
                    return
                sender = _Sender(lambda answer: self._socket.sendto(answer, source))
                self._senders[source] = sender, asyncio.create_task(self._carry(source, sender))
            self._senders[source][0].waiting.put_nowait(data)

    async def _carry(self, source: tuple[str, int], sender: _Sender) -> None:
        try:
            await pump(sender, await self._forwards.reach(self.host_name, ITS_MEMBER, self.to))
        except OSError as error:
            log.debug("datagrams to %s have ended: %r", self.host_name, error)
        finally:
            del self._senders[source]

    async def close(self) -> None:
        await super().close()
        asyncio.get_running_loop().remove_reader(self._socket)
        carrying = [carried for _, carried in self._senders.values()]
        for carried in carrying:
            carried.cancel()
        await asyncio.gather(*carrying, return_exceptions=True)
        self._socket.close()


def port_called(located: Located, words: str) -> Port:
    """The way in that `[CONTAINER:]PORT[/udp]`, or a container's name alone, means. Raises `CollaError("port_unknown")`."""

    def names(port: Port) -> list[str]:
        ends = ("/udp", "") if port.protocol == "udp" else ("", "/tcp")
        numbers = [f"{number}{end}" for number in (port.published, port.number) if number for end in ends]
        return [*(f"{port.program}:{number}" for number in numbers), *numbers, port.program]

    found = [port for port in located.ports if words in names(port)]
    found = [port for port in found if port.protocol != "udp"] or found
    if len({(port.program, port.number) for port in found}) == 1:
        return found[0]
    there = ", ".join(names(port)[0] for port in found or located.ports)
    hint = (
        f"Say one of these: {there}."
        if there
        else "Name it under `ports` in its Compose file, and deploy again."
    )
    raise CollaError(
        "port_unknown", f"{located.name} has {'more than one' if found else 'no'} port {words}.", hint
    )


def _headers_for_here(head: str) -> dict[str, str]:
    """The headers of a request. Raises `TurnedAway` unless it names this computer: a page's own name may lead here (DNS rebinding)."""
    headers = {"Host": "localhost"} | {name.title(): value for name, value in split_head(head)[1]}
    if not isinstance(meaning([headers["Host"]]), FrontPage | ByName):
        raise TurnedAway(
            421, "host_foreign", "This port is asked for as 127.0.0.1 or localhost, by no other name."
        )
    return headers


class _NoBrowser(SocketStream):
    """A client of a raw service. Only its first words are looked at, so no browser passes: any page may use its connection later."""

    _passed = False

    async def read(self, at_most: int) -> bytes:
        data = await super().read(at_most)
        if self._passed:
            return data
        self._passed = True
        while _MAY_BE_HTTP.match(data) and HEAD_END not in data:
            if len(data) >= min(at_most, HEAD_BYTES_MAX):
                raise TunnelError("malformed", "it begins like a request whose head is too long")
            if not (more := await super().read(at_most - len(data))):
                break
            data += more
        if _MAY_BE_HTTP.match(data):
            try:
                headers = _headers_for_here(data.partition(HEAD_END)[0].decode("latin-1"))
                if "Origin" in headers or "Sec-Fetch-Site" in headers:
                    raise TurnedAway(403, "not_for_browsers", "Browsers reach this service by `colla open`.")
            except TurnedAway as refusal:
                await self.write(refusal.answer)
                raise TunnelError("refused", str(refusal)) from None
        return data


class Forwards:
    """Opens forwards and finds replicas for their connections."""

    def __init__(self, resolver: Resolver, tunnels: Tunnels, rng: Random) -> None:
        self.resolver = resolver
        self._tunnels = tunnels
        self._health = HealthMemory(rng)
        self._open: list[Forward] = []

    @property
    def all(self) -> tuple[Forward, ...]:
        """The forwards that are open, oldest first."""
        return tuple(self._open)

    async def open(
        self, host_name: str, port: int | None = None, address: str = LOOPBACK, to: str = ""
    ) -> Forward:
        """Listen for connections to a service.

        `port` None takes the service's usual port, or another when that is taken; 0 takes any. `to`: see `port_called`.
        Raises `CollaError` (`service_unknown`, `port_unknown`, `port_in_use`, `too_many_forwards`).
        """
        if len(self._open) >= FORWARDS_MAX:
            raise CollaError(
                "too_many_forwards", f"{FORWARDS_MAX} forwards are open.", "Close one of them first."
            )
        located = self.resolver.locate(host_name) or await self.resolver.locate_fresh(host_name, OPEN_S)
        if located is None:
            raise CollaError(
                "service_unknown",
                f"There is no service called {host_name}.",
                "See which there are: colla ls",
            )
        what = f"the forward to {host_name}"
        way, kind = port_called(located, to) if to else None, Forward
        if way is not None and way.protocol == "udp":
            listeners, kind = [bind_datagrams(address, port or 0, what)], DatagramForward
        elif port is None:
            listeners = listen_preferring(address, preferred_port(located.service), what)
        else:
            listeners = listen_as_localhost(address, port, what)
        forward = kind(self, host_name, address, listeners[0].getsockname()[1], way)
        for listener in listeners:
            await forward.listen(listener)
        self._open.append(forward)
        return forward

    def forget(self, forward: Forward) -> None:
        """Called by a forward that closes."""
        if forward in self._open:
            self._open.remove(forward)

    async def close(self) -> None:
        """Close all forwards."""
        await asyncio.gather(*(forward.close() for forward in list(self._open)))

    async def reach(self, host_name: str, asks: Asks, to: Port | None = None) -> ByteStream:
        """A stream to a live replica, the nearest first, within `OPEN_S`. Raises `TunnelError`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + OPEN_S
        located = self.resolver.locate(host_name)
        last = TunnelError("unreachable", "no replica is running")
        while loop.time() < deadline:
            if located is not None and located.locations:
                try:
                    return await self._reach_any(located, asks, deadline, to)
                except TunnelError as error:
                    if error.code == "refused":
                        raise TunnelError(
                            "refused", f"{host_name} does not let this asker in: see its `used_by`"
                        ) from None
                    last = error
            before = loop.time()
            located = await self.resolver.locate_fresh(host_name, deadline - before)
            await asyncio.sleep(max(0.0, min(before + AGAIN_AFTER_S, deadline) - loop.time()))
        raise last

    async def _reach_any(self, located: Located, asks: Asks, deadline: float, to: Port | None) -> ByteStream:
        """Try the replicas in order, the next one as soon as one fails or takes long; the first stream wins."""
        loop = asyncio.get_running_loop()
        if to is not None and to not in located.ports:
            raise TunnelError("endpoint_refused", "its new version lacks that port")
        port = None if to is None else located.ports.index(to)
        waiting = self._health.ordered_for(located, asks, loop.time())
        next_after_s = LEAVE_AFTER_S if located.remembers else NEXT_AFTER_S
        trying: dict[asyncio.Task[ByteStream], ReplicaLocation] = {}
        last = TunnelError("timed_out")
        try:
            while waiting or trying:
                if waiting:
                    location = waiting.pop(0)
                    if located.remembers:
                        self._health.stays(located.service, asks, location.replica)
                    opening = self._tunnels.open(location.node, located.service, location.replica, asks, port)
                    trying[asyncio.ensure_future(opening)] = location
                left_s = deadline - loop.time()
                timeout_s = min(next_after_s, left_s) if waiting else left_s
                done, _ = await asyncio.wait(trying, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                for finished in [one for one in list(trying) if one in done]:
                    location = trying.pop(finished)
                    try:
                        return finished.result()
                    except TunnelError as error:
                        last = error
                        if error.code != "refused":
                            self._health.failed(location.replica, loop.time())
                            self.resolver.report_failed(located.service, location.replica)
                if not done and loop.time() >= deadline:
                    break
            raise last
        finally:
            await _give_up(list(trying))


async def _give_up(openings: list[asyncio.Task[ByteStream]]) -> None:
    """End attempts that lost; a stream that one of them had opened already is aborted."""
    for opening in openings:
        opening.cancel()
    if openings:
        await asyncio.wait(openings)
    for opening in openings:
        if not opening.cancelled() and opening.exception() is None:
            await opening.result().abort()
