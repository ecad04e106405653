"""Maintains a port mapping on the local router through PCP (RFC 6887), NAT-PMP (RFC 6886) or UPnP-IGD.

The external port equals the internal one if the router allows it, so that invites stay valid across restarts.
The mapping is renewed every two minutes, because routers restart and change addresses, and it is removed on
shutdown.

Invariants:
- On Linux, only the default route's router is contacted. Elsewhere, the device that answers the UPnP search
  is contacted, and only at its own address.
- A port counts as open only if its external address is public.
- With `COLLA_ROUTER=off` in the environment, no packet is sent.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import urljoin, urlsplit

import aiohttp
import msgspec

from colla.model.ids import digest
from colla.node.chores import Chores
from colla.node.links.addresses import is_public, join

logger = logging.getLogger("colla.router")
T = TypeVar("T")

SWITCH = "COLLA_PORT_MAPPING"
LIFETIME_S = 3600
"""The lease of a mapping, which is how long the port stays open after a power failure."""
RENEW_S = 120.0
AGAIN_S = (5.0, 15.0, 60.0, 300.0)
"""The delays after consecutive failed rounds. A computer often starts before its router."""
LOOK_S = 5.0
"""How often the default route is checked for changes. This is also the minimum interval between rounds."""
TRIES_S = (0.25, 0.5, 1.0)
HTTP_S = 5.0
FIRST_ROUND_S = 4.0
CLOSE_S = 0.5
PAGE_BYTES_MAX = 128 * 1024
OTHER_PORTS_MAX = 3
"""How many other ports are tried through UPnP if another device on the LAN has mapped this one."""
PMP_PORT = 5351
SEARCH_AT = ("239.255.255.250", 1900)
ROUTES, ROUTES6 = Path("/proc/net/route"), Path("/proc/net/ipv6_route")
PORT_TAKEN, ONLY_FOR_GOOD = "718", "725"
"""UPnP error codes."""
_SERVICE = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:\d")

_Way = Callable[[int], Awaitable[tuple[str, int, int]]]
"""Requests a mapping for the given seconds, where 0 deletes it.

Returns (external IP, external port, granted seconds).
"""


class Opening(msgspec.Struct, frozen=True):
    """The result of asking the router to forward a port. Fields that do not apply are empty."""

    address: str = ""
    """The public `ip:port` that is forwarded to this node."""
    way: str = ""
    """The protocol that created the mapping: `PCP`, `NAT-PMP` or `UPnP`."""
    guess: str = ""
    """If the router maps nothing but reports its public IP: that IP with the local port, which most NATs
    preserve.
    """
    shared: str = ""
    """The router's external IP address if it is not public, which indicates double NAT or
    carrier-grade NAT.
    """
    address6: str = ""
    """The `[ipv6]:port` that the router's firewall admits, for UDP only."""


class Route(msgspec.Struct, frozen=True):
    """This node's IP address on its default route, and the address of that route's router."""

    own: str = ""
    router: str = ""


class RouterPort:
    """Keeps one port forwarded on the local router from `start` until `close`.

    `mapping` holds the current result, and `on_changed` is called whenever it changes.
    """

    def __init__(
        self,
        port: int,
        protocol: Literal["UDP", "TCP"],
        secret: bytes,
        changed: Callable[[Opening], None] = lambda _: None,
    ) -> None:
        """`secret` must be stable across restarts, because PCP renews a mapping only for the same nonce.

        It is not sent.
        """
        self.port = self._outside_port = port
        self.opening = Opening()
        self.asks = False
        """Whether the router is being contacted at all."""
        self._protocol = protocol
        self._nonce = digest(f"colla router {protocol} {port}".encode() + secret)[:12]
        self._changed = changed
        self._granted: dict[int, _Way] = {}
        """Maps the IP version, 4 or 6, to the request that last succeeded."""
        self._pause_s = 0.0
        self._asked = asyncio.Event()
        self._chores = Chores()

    def start(self) -> None:
        """Start requesting the mapping in the background.

        The caller must check the `port_mapping` setting.
        """
        if os.environ.get(SWITCH) != "off":
            self.asks = True
            self._chores.spawn(self._keep())

    @property
    def settled(self) -> bool:
        """Whether `mapping` is meaningful, because the first round has finished or port mapping is
        disabled.
        """
        return not self.asks or self._asked.is_set()

    async def asked(self) -> Opening:
        """Wait at most `FIRST_ROUND_S` seconds for the first round of requests, then return the current
        mapping.
        """
        if not self.settled:
            await _tried(asyncio.wait_for, self._asked.wait(), FIRST_ROUND_S)
        return self.opening

    async def close(self) -> None:
        """Stop renewing and delete the mapping, waiting only briefly for the router."""
        await self._chores.end()
        granted, self._granted, self.opening = self._granted, {}, Opening()
        await asyncio.gather(*(_tried(asyncio.wait_for, way(0), CLOSE_S) for way in granted.values()))

    async def _keep(self) -> None:
        failures = 0
        while True:
            routes = default_routes()
            self._pause_s = AGAIN_S[-1]
            opening, address6 = await asyncio.gather(self._open(routes[0]), self._open6(routes[1]))
            opening = msgspec.structs.replace(opening, address6=address6)
            if opening != self.opening:
                self.opening = opening
                opened = opening.address or address6 or "nothing"
                logger.info("router mapping for %s port %d: %s", self._protocol, self.port, opened)
                self._changed(opening)
            self._asked.set()
            failures = 0 if opening.address else min(failures + 1, len(AGAIN_S))
            pause_s = min(self._pause_s, AGAIN_S[failures - 1]) if failures else self._pause_s
            for _ in range(max(1, int(pause_s / LOOK_S))):
                await asyncio.sleep(LOOK_S)
                if default_routes() != routes:
                    failures = 0
                    break

    async def _open(self, route: Route) -> Opening:
        if not route.own or is_public(route.own):
            return Opening()
        # Run the read-only queries concurrently, so that a silent router causes only one timeout.
        telling = self._chores.spawn(_tried(_pmp_outside, route))
        searching = self._chores.spawn(_tried(_find_upnp, route))
        try:
            way, found, told = "PCP", await self._take(4, partial(self._pcp, route)), None
            if not found and (told := await telling):
                way, found = "NAT-PMP", await self._take(4, partial(self._pmp, route, told))
            if not found and (control := await searching):
                told = control.outside
                way, found = "UPnP", await self._take(4, partial(self._upnp, route, control))
        finally:
            telling.cancel()
            searching.cancel()
        ip, self._outside_port = found or (told or "", self._outside_port)
        if not is_public(ip):
            return Opening(shared="" if ip == "0.0.0.0" else ip)
        return Opening(join(*found), way) if found else Opening(guess=join(ip, self.port))

    async def _open6(self, route: Route) -> str:
        if self._protocol != "UDP" or not is_public(route.own):
            return ""
        found = await self._take(6, partial(self._pcp, route))
        return join(*found) if found and is_public(found[0]) else ""

    async def _take(self, version: int, way: _Way) -> tuple[str, int] | None:
        ip, port, granted_s = await _tried(way, LIFETIME_S) or ("", 0, 0)
        if not port or not granted_s:
            return None
        self._granted[version] = way
        self._pause_s = min(self._pause_s, RENEW_S, granted_s / 2)
        return ip, port

    async def _pcp(self, route: Route, lifetime_s: int) -> tuple[str, int, int]:
        six = ":" in route.own
        own = IPv6Address(route.own if six else f"::ffff:{route.own}")
        wanted = (self.port, own) if six else (self._outside_port, IPv6Address("::ffff:0.0.0.0"))
        protocol = socket.IPPROTO_UDP if self._protocol == "UDP" else socket.IPPROTO_TCP
        request = struct.pack("!BB2xI16s", 2, 1, lifetime_s, own.packed)
        request += struct.pack("!12sB3xHH16s", self._nonce, protocol, self.port, wanted[0], wanted[1].packed)
        answer = await _ask(route, request)
        head, result, granted_s, nonce, port, packed = struct.unpack_from("!2sxBI16x12s6xH16s", answer)
        if head != b"\x02\x81" or result or nonce != self._nonce:
            raise ValueError(f"the PCP request failed with result code {result}")
        outside = IPv6Address(packed)
        return str(outside.ipv4_mapped or outside), port, granted_s

    async def _pmp(self, route: Route, outside: str, lifetime_s: int) -> tuple[str, int, int]:
        kind = 1 if self._protocol == "UDP" else 2
        request = struct.pack("!xB2xHHI", kind, self.port, lifetime_s and self._outside_port, lifetime_s)
        code, result, inner, port, granted_s = struct.unpack_from("!HH4xHHI", await _ask(route, request))
        if code != 128 + kind or result or inner != self.port:
            raise ValueError(f"the NAT-PMP request failed with result code {result}")
        return outside, port, granted_s

    async def _upnp(self, route: Route, control: _Control, lifetime_s: int) -> tuple[str, int, int]:
        port, lease_s = self._outside_port, lifetime_s
        for _ in range(2 + OTHER_PORTS_MAX):
            which = {"RemoteHost": "", "ExternalPort": port, "Protocol": self._protocol}
            if not lifetime_s:
                await control.call("DeletePortMapping", which)
                return control.outside, port, 0
            to = {"InternalPort": self.port, "InternalClient": route.own, "Enabled": 1}
            how = {"PortMappingDescription": "colla", "LeaseDuration": lease_s}
            status, page = await control.call("AddPortMapping", which | to | how)
            if status == 200:
                return control.outside, port, lifetime_s
            refusal = _element(page, "errorCode")
            if refusal == ONLY_FOR_GOOD:
                lease_s = 0
            elif refusal == PORT_TAKEN:
                port = port + 1 if port < 65535 else 1024
            else:
                break
        raise ValueError(f"the UPnP request failed with error code {refusal!r}")


async def _tried(ask: Callable[..., Awaitable[T]], *about: object) -> T | None:
    """Run a request, or return None on a timeout, refusal or invalid response.

    Most routers support one protocol at best.
    """
    try:
        return await ask(*about)
    except (OSError, ValueError, struct.error, aiohttp.ClientError) as error:
        logger.debug("router request failed: %r", error)
        return None


# -- PCP and NAT-PMP: one packet each way ---------------------------------------------------------------------


async def _pmp_outside(route: Route) -> str:
    code, result, packed = struct.unpack_from("!HH4x4s", await _ask(route, bytes(2)))
    if code != 128 or result:
        raise ValueError(f"the NAT-PMP address query failed with result code {result}")
    return str(IPv4Address(packed))


async def _ask(route: Route, request: bytes) -> bytes:
    if not route.router:
        raise OSError("the router's address is not known")
    family, *_, router = socket.getaddrinfo(route.router, PMP_PORT, flags=socket.AI_NUMERICHOST)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as asking:
        asking.setblocking(False)
        asking.bind((route.own, 0))
        asking.connect(router)
        return await _repeat(
            lambda: asking.send(request), lambda: asyncio.get_running_loop().sock_recv(asking, 1100)
        )


async def _repeat(send: Callable[[], object], receive: Callable[[], Awaitable[T]]) -> T:
    for patience_s in TRIES_S:
        send()
        try:
            async with asyncio.timeout(patience_s):
                return await receive()
        except TimeoutError:
            continue
    raise TimeoutError("no response")


# -- UPnP ---------------------------------------------------------------------------------------------------


class _Control(msgspec.Struct, frozen=True):
    """The UPnP control endpoint of one WAN connection of a router, and that connection's external IP."""

    url: str
    service: str
    outside: str = ""

    async def call(self, action: str, values: dict[str, object]) -> tuple[int, str]:
        inner = "".join(f"<New{name}>{value}</New{name}>" for name, value in values.items())
        body = (
            '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
            's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
            f'<u:{action} xmlns:u="{self.service}">{inner}</u:{action}></s:Body></s:Envelope>'
        )
        headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{self.service}#{action}"'}
        return await _fetch("POST", self.url, body, headers)


async def _find_upnp(route: Route) -> _Control:
    url = await _search(route)
    _, page = await _fetch("GET", url)
    described = [
        (_element(one, "serviceType"), _element(one, "controlURL")) for one in page.split("<service>")
    ]
    controls = [_Control(urljoin(url, path), kind) for kind, path in described if _SERVICE.fullmatch(kind)]
    # DSL routers describe two connections, of which only one is up.
    for control in controls[:2]:
        if _is_at(control.url, urlsplit(url).hostname or ""):
            outside = _element((await control.call("GetExternalIPAddress", {}))[1], "NewExternalIPAddress")
            if outside not in ("", "0.0.0.0"):
                return _Control(control.url, control.service, str(IPv4Address(outside)))
    raise ValueError("the router reports no external address through UPnP")


async def _search(route: Route) -> str:
    """Find the router with an SSDP search and return the URL of its device description."""
    question = (
        f'M-SEARCH * HTTP/1.1\r\nHOST: {join(*SEARCH_AT)}\r\nMAN: "ssdp:discover"\r\nMX: 1\r\n'
        "ST: urn:schemas-upnp-org:device:InternetGatewayDevice:1\r\n\r\n"
    )

    async def receive() -> str:
        while True:
            answer, (sender, _) = await asyncio.get_running_loop().sock_recvfrom(searching, 4096)
            found = re.search(r"(?im)^location: *(\S+)", answer.decode(errors="replace"))
            if found and route.router in ("", sender) and _is_at(found[1], sender):
                return found[1]
            await asyncio.sleep(0)  # Yield, because receiving does not suspend while packets are queued.

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as searching:
        searching.setblocking(False)
        searching.bind((route.own, 0))
        return await _repeat(lambda: searching.sendto(question.encode(), SEARCH_AT), receive)


def _is_at(url: str, ip: str) -> bool:
    return re.match(rf"http://{re.escape(ip)}(:\d+)?/", url) is not None


def _element(page: str, name: str) -> str:
    found = re.search(rf"<{name}(?: [^<>]*)?>([^<]{{0,500}})<", page)
    return found[1].strip() if found else ""


async def _fetch(
    method: str, url: str, body: str | None = None, headers: dict[str, str] | None = None
) -> tuple[int, str]:
    page = bytearray()
    async with (
        asyncio.timeout(HTTP_S),
        aiohttp.ClientSession(auto_decompress=False, skip_auto_headers=("Accept-Encoding",)) as session,
        session.request(method, url, data=body, headers=headers, allow_redirects=False) as response,
    ):
        while piece := await response.content.read(PAGE_BYTES_MAX - len(page)):
            page += piece
    return response.status, page.decode(errors="replace")


# -- default routes
# ---------------------------------------------------------------------------------------------


def default_routes() -> tuple[Route, Route]:
    """Return the IPv4 and IPv6 default routes.

    The fields of a route are empty if it is missing or unknown.
    """
    if not ROUTES.exists():
        return Route(_own_ip("192.0.2.1")), Route()
    rows = [line.split() for line in ROUTES.read_text().splitlines()[1:]]
    four = [(int(row[6]), int(row[2], 16)) for row in rows if not int(row[7], 16) and int(row[2], 16)]
    rows = [line.split() for line in ROUTES6.read_text().splitlines()] if ROUTES6.exists() else []
    six = [
        (row[5], IPv6Address(int(row[4], 16)), row[9]) for row in rows if row[1] == "00" and int(row[4], 16)
    ]
    route = route6 = Route()
    if four:
        router = socket.inet_ntoa(struct.pack("=I", min(four)[1]))
        route = Route(_own_ip(router), router)
    if six:
        _, ip, interface = min(six)
        route6 = Route(_own_ip("2001:db8::1"), f"{ip}%{interface}" if ip.is_link_local else str(ip))
    return route, route6


def _own_ip(towards: str) -> str:
    """Return the local IP address used to reach `destination`, or "" if there is no route.

    Nothing is sent.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in towards else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((towards, PMP_PORT))
            return str(probe.getsockname()[0])
    except OSError:
        return ""
