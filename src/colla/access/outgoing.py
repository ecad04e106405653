"""The way to the Internet for a service's program: an HTTP proxy that leads to other people's computers and nowhere else.

One connection, one request: CONNECT (for everything that is encrypted), or a plain request by its whole address (RFC 9110
and 9112). Invariant: what is connected to is an address of the Internet that was checked itself, not a name: neither this computer
nor its networks, nor the address by which its home is known outside (many routers lead it back in), nor loopback, link-local
(metadata of clouds), private or multicast addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import urlsplit

import msgspec
import psutil

from colla.access.tunnels import BUFFER_BYTES, SocketStream, pump
from colla.http_head import HEAD_END, encode_head, encode_text_response, parse_request_head

HEAD_BYTES_MAX: Final = 16 << 10
HEAD_S_MAX: Final = 10.0
CONNECT_S_MAX: Final = 10.0
ADDRESSES_MAX: Final = 4
"""So many addresses of one name are tried, in turn."""
PORTS_REFUSED: Final = frozenset({25})
"""Mail from a member's home would bring its address onto lists of spam."""
INWARD: Final = tuple(map(ipaddress.ip_network, ("::/96", "64:ff9b::/96", "64:ff9b:1::/48", "fec0::/10")))
"""Addresses that carry an IPv4 address to a translator, which may stand at home, and those of a site: `is_global` holds for some."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class Refused(Exception):
    """The request cannot be carried out: an HTTP status and why."""

    def __init__(self, status: str, why: str) -> None:
        super().__init__(why)
        self.status, self.why = status, why


class Wanted(msgspec.Struct, frozen=True):
    """Where the connection shall lead, and what is sent there first (nothing for CONNECT)."""

    host_name: str
    port: int
    first: bytes


async def serve_outgoing(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, home: Sequence[str] = ()
) -> None:
    """Serve one connection of a program until it ends. Raises `ConnectionError` when a side breaks off.

    `home` are the addresses, or names, under which others reach this computer.
    """
    client = SocketStream(reader, writer)
    try:
        wanted = read_head(await _head(reader))
        far = await _connect(wanted, home)
    except Refused as refused:
        await client.write(encode_text_response(refused.status, refused.why))
        await client.finish()
        return
    try:
        await (far.write(wanted.first) if wanted.first else client.write(b"HTTP/1.1 200 Connected\r\n\r\n"))
        await pump(client, far)
    finally:
        await far.abort()


async def _head(reader: asyncio.StreamReader) -> bytes:
    try:
        async with asyncio.timeout(HEAD_S_MAX):
            return await reader.readuntil(HEAD_END)
    except (TimeoutError, asyncio.LimitOverrunError, asyncio.IncompleteReadError):
        raise Refused("400 Bad Request", "The request did not come, or is too long.") from None


def read_head(head: bytes) -> Wanted:
    """Where a request leads. Raises `Refused`."""
    try:
        method, target, version, headers = parse_request_head(head)
        connecting = method == "CONNECT"
        parts = urlsplit(f"//{target}" if connecting else target)
        port = parts.port or (None if connecting else 80)
    except ValueError:
        raise Refused("400 Bad Request", "The request is not right.") from None
    if not parts.hostname or port is None:
        raise Refused("400 Bad Request", "The request names no address.")
    if connecting:
        return Wanted(parts.hostname, port, b"")
    if parts.scheme != "http":
        raise Refused("400 Bad Request", "Plain requests are for http:// only.")
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    dropped = ("proxy-", "connection:", "keep-alive:", "host:")
    kept = [(name, value) for name, value in headers if not f"{name.lower()}:".startswith(dropped)]
    own = [("Host", parts.netloc.rpartition("@")[2]), ("Connection", "close")]
    return Wanted(parts.hostname, port, encode_head(f"{method} {path} {version}", own + kept))


async def _connect(wanted: Wanted, home: Sequence[str]) -> SocketStream:
    if wanted.port in PORTS_REFUSED:
        raise Refused("403 Forbidden", f"Port {wanted.port} is not reached from here.")
    own = await asyncio.to_thread(own_networks)
    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            return await _reach(wanted, own + await home_networks(home))
    except TimeoutError:
        raise Refused("504 Gateway Timeout", f"{wanted.host_name} does not answer.") from None
    except OSError as error:
        why = f"{wanted.host_name} cannot be reached: {error.strerror or error}."
        raise Refused("502 Bad Gateway", why) from None


async def _reach(wanted: Wanted, own: list[Network]) -> SocketStream:
    """Raises `OSError`, and `Refused`."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(wanted.host_name, wanted.port, type=socket.SOCK_STREAM)
    addresses = dict.fromkeys(str(sockaddr[0]) for _, _, _, _, sockaddr in found)
    allowed = [address for address in addresses if is_outside(address, own)]
    if not allowed:
        raise Refused("403 Forbidden", f"{wanted.host_name} is no place of the Internet.")
    problem = OSError("it has no address")
    for address in allowed[:ADDRESSES_MAX]:
        try:
            pair = await asyncio.open_connection(address, wanted.port, limit=BUFFER_BYTES // 2)
        except OSError as error:
            problem = error
        else:
            return SocketStream(*pair)
    raise problem


def is_outside(text: str, own: Iterable[Network] = ()) -> bool:
    """Whether that is an address of the Internet, and of none of our `own` networks."""
    try:
        address: Address = ipaddress.ip_address(text)
    except ValueError:
        return False
    if isinstance(address, ipaddress.IPv6Address):
        # What carries an IPv4 address inside leads to that one.
        if any(address in network for network in INWARD):
            return False
        teredo = address.teredo[1] if address.teredo is not None else None
        inner = address.ipv4_mapped or address.sixtofour or teredo
        if inner is not None:
            return is_outside(str(inner), own)
    known = any(address in network for network in own if network.version == address.version)
    return address.is_global and not address.is_multicast and not known


async def home_networks(home: Iterable[str]) -> list[Network]:
    """Each of the addresses as a network of its own; of a name, all that it has now."""
    loop = asyncio.get_running_loop()
    found: dict[str, None] = {}
    for name in home:
        # What has no address (any more) leads nowhere.
        with contextlib.suppress(OSError, UnicodeError):
            for *_, sockaddr in await loop.getaddrinfo(name, None, type=socket.SOCK_STREAM):
                found[str(sockaddr[0]).partition("%")[0]] = None
    return [ipaddress.ip_network(address) for address in found]


def own_networks() -> list[Network]:
    """The networks that this computer is a part of; everything in them is its owner's."""
    found: list[Network] = []
    for addresses in psutil.net_if_addrs().values():
        for one in addresses:
            if one.family in (socket.AF_INET, socket.AF_INET6):
                found.append(_network(one.address.partition("%")[0], one.netmask))
    return found


def _network(address: str, netmask: str | None) -> Network:
    """The network of an interface; the address alone where its mask says nothing."""
    plain = ipaddress.ip_address(address)
    mask = int(ipaddress.ip_address(netmask)) if netmask else 0
    bits = mask.bit_count() if mask else plain.max_prefixlen
    return ipaddress.ip_network(f"{address}/{bits}", strict=False)
