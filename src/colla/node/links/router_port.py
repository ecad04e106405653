"""Keeps one port of this computer open at the home's router: by PCP (RFC 6887), NAT-PMP (RFC 6886) or UPnP-IGD.

The same number outside as inside if the router agrees, so that tickets stay good across restarts. It is asked for again every
two minutes, since routers restart and get other addresses, and taken back at the end. Invariants: only the router of the default
route is asked, where the system tells it (Linux; elsewhere whoever answers UPnP's search, and only at its own address); a port
counts as open only at a public address; with `COLLA_PORT_MAPPING=off` in the environment no packet is sent.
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
"""So long a port stays open after a power failure."""
RENEW_S = 120.0
AGAIN_S = (5.0, 15.0, 60.0, 300.0)
"""Pauses after rounds that opened nothing: a computer often wakes before its router."""
LOOK_S = 5.0
"""How soon another network is noticed; no router makes this computer ask more often."""
TRIES_S = (0.25, 0.5, 1.0)
HTTP_S = 5.0
FIRST_ROUND_S = 4.0
CLOSE_S = 0.5
PAGE_BYTES_MAX = 128 * 1024
OTHER_PORTS_MAX = 3
"""Further numbers that are tried by UPnP when a housemate has ours."""
PMP_PORT = 5351
SEARCH_AT = ("239.255.255.250", 1900)
ROUTES, ROUTES6 = Path("/proc/net/route"), Path("/proc/net/ipv6_route")
PORT_TAKEN, ONLY_FOR_GOOD = "718", "725"
"""Refusals of UPnP."""
_SERVICE = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:\d")

_Way = Callable[[int], Awaitable[tuple[str, int, int]]]
"""Asks for the port for so many seconds (0: no longer); returns the address outside, the port there and the seconds granted."""


class Opening(msgspec.Struct, frozen=True):
    """What came of asking the router; each is empty where it does not hold."""

    address: str = ""
    """The public `ip:port` that leads to this computer."""
    way: str = ""
    """By which protocol: `PCP`, `NAT-PMP` or `UPnP`."""
    guess: str = ""
    """The router opens nothing, but tells its public address: that with our port, which most routers keep."""
    shared: str = ""
    """The router's outside IP address where that is not public: a second router stands before it, often the provider's."""
    address6: str = ""
    """The `[ipv6]:port` that its firewall lets through (UDP only)."""


class Route(msgspec.Struct, frozen=True):
    """This computer's address on the way to the Internet, and its router's."""

    own: str = ""
    router: str = ""


class RouterPort:
    """One port, from `start` to `close`. `opening` is how it stands; `changed` is called with each new one."""

    def __init__(
        self,
        port: int,
        protocol: Literal["UDP", "TCP"],
        secret: bytes,
        changed: Callable[[Opening], None] = lambda _: None,
    ) -> None:
        """`secret` is the same at each start, and not sent: by PCP, a port is given again only to who asked before."""
        self.port = self._outside_port = port
        self.opening = Opening()
        self.asks = False
        """Whether the router is asked at all."""
        self._protocol = protocol
        self._nonce = digest(f"colla router {protocol} {port}".encode() + secret)[:12]
        self._changed = changed
        self._granted: dict[int, _Way] = {}
        """By which way the port was opened last, for IP version 4 and 6."""
        self._pause_s = 0.0
        self._asked = asyncio.Event()
        self._chores = Chores()

    def start(self) -> None:
        """Begin to ask. The caller heeds the owner's setting `router`."""
        if os.environ.get(SWITCH) != "off":
            self.asks = True
            self._chores.spawn(self._keep())

    @property
    def settled(self) -> bool:
        """Whether `opening` tells what the router does, and not just that it has not answered yet."""
        return not self.asks or self._asked.is_set()

    async def asked(self) -> Opening:
        """`opening`, once it is `settled` or `FIRST_ROUND_S` have passed."""
        if not self.settled:
            await _tried(asyncio.wait_for, self._asked.wait(), FIRST_ROUND_S)
        return self.opening

    async def close(self) -> None:
        """Take the port back. A router that does not answer is not waited for."""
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
                logger.info("for %s port %d the router opened %s", self._protocol, self.port, opened)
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
        # What changes nothing is asked at once, so that a silent router is waited for only once.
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
            raise ValueError(f"PCP is refused with {result}")
        outside = IPv6Address(packed)
        return str(outside.ipv4_mapped or outside), port, granted_s

    async def _pmp(self, route: Route, outside: str, lifetime_s: int) -> tuple[str, int, int]:
        kind = 1 if self._protocol == "UDP" else 2
        request = struct.pack("!xB2xHHI", kind, self.port, lifetime_s and self._outside_port, lifetime_s)
        code, result, inner, port, granted_s = struct.unpack_from("!HH4xHHI", await _ask(route, request))
        if code != 128 + kind or result or inner != self.port:
            raise ValueError(f"NAT-PMP is refused with {result}")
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
        raise ValueError(f"UPnP is refused with {refusal!r}")


async def _tried(ask: Callable[..., Awaitable[T]], *about: object) -> T | None:
    """None where the router is silent, refuses or talks nonsense: most speak one of the protocols at best."""
    try:
        return await ask(*about)
    except (OSError, ValueError, struct.error, aiohttp.ClientError) as error:
        logger.debug("asking the router: %r", error)
        return None


# -- PCP and NAT-PMP: one packet each way ---------------------------------------------------------------------


async def _pmp_outside(route: Route) -> str:
    code, result, packed = struct.unpack_from("!HH4x4s", await _ask(route, bytes(2)))
    if code != 128 or result:
        raise ValueError(f"NAT-PMP tells no address: {result}")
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
    raise TimeoutError("no answer")


# -- UPnP ---------------------------------------------------------------------------------------------------


class _Control(msgspec.Struct, frozen=True):
    """Where a router takes orders for one of its connections, and its address on that."""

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
    # Routers for DSL describe two connections, of which one is up.
    for control in controls[:2]:
        if _is_at(control.url, urlsplit(url).hostname or ""):
            outside = _element((await control.call("GetExternalIPAddress", {}))[1], "NewExternalIPAddress")
            if outside not in ("", "0.0.0.0"):
                return _Control(control.url, control.service, str(IPv4Address(outside)))
    raise ValueError("UPnP tells no address")


async def _search(route: Route) -> str:
    """The URL at which the router describes itself."""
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
            await asyncio.sleep(0)  # Receiving does not pause while packets wait.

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


# -- where the router is ----------------------------------------------------------------------------------------


def default_routes() -> tuple[Route, Route]:
    """For IPv4 and IPv6; empty where no router leads to the Internet."""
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
    """This computer's address on the way there, empty if there is no way; nothing is sent."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in towards else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((towards, PMP_PORT))
            return str(probe.getsockname()[0])
    except OSError:
        return ""
