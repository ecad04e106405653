"""The network of a household: an address for each container, their names, and the ways in and out.

The runner has a network namespace of its own, with a bridge for each network and no address. Each container is plugged into
its bridges before its program starts (rtnetlink(7), veth(4)). Invariant: no wire leads to the computer, so that no firewall has to be
right; all that passes is copied by the runner, between a Unix socket and one that it has made in a container's namespace.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from colla.environments.household.jail import NAMESPACES, system_call
from colla.model.service import Program

PREFIX: Final = "172.29"
"""Among Docker's own addresses, which the settings of many images trust."""
RESOLVER: Final = "127.0.0.11"
"""Docker's, which configurations of nginx name."""
BLOCK_BYTES: Final = 64 << 10
CONNECTIONS_MAX: Final = 512
"""In each direction."""
NEW_LINK, DELETE_LINK, NEW_ADDRESS = 16, 17, 20
REQUEST_WITH_ANSWER, CREATE = 0x5, 0x600
HARDWARE_ADDRESS, NAME, MASTER, LINK_INFO, NAMESPACE = 1, 3, 10, 18, 28

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def names_of(program: Program) -> list[str]:
    """By which the others find it."""
    return list(dict.fromkeys([program.hostname or program.name, program.name, *program.aliases]))


class Addresses:
    """Who has which, the same on every computer. `programs` stand behind those whose network they share."""

    def __init__(self, programs: Sequence[Program]) -> None:
        self._programs = programs
        self.networks = sorted({name for program in programs for name in program.networks})
        self.of: dict[str, dict[int, str]] = {}
        """By program and number of the network."""
        for number, program in enumerate(programs, 2):
            own = {at: f"{PREFIX}.{at}.{number}" for at in map(self.networks.index, program.networks)}
            self.of[program.name] = self.of[program.network_of] if program.network_of else own

    def known_to(self, program: Program) -> dict[str, str]:
        """The names that it can look up."""
        own = self.of[program.name]
        known = dict.fromkeys(names_of(program), next(iter(own.values()), "127.0.0.1"))
        for other in self._programs:
            for address in (address for at, address in self.of[other.name].items() if at in own):
                for name in names_of(other):
                    known.setdefault(name, address)
        return known | program.extra_hosts

    def files(self, program: Program) -> dict[str, str]:
        """Those of /etc that say so."""
        lines = "".join(f"{address}\t{name}\n" for name, address in self.known_to(program).items())
        return {
            "hosts": f"127.0.0.1\tlocalhost\n::1\tip6-localhost ip6-loopback\n{lines}",
            "resolv.conf": f"nameserver {RESOLVER}\noptions ndots:0\n",
        }


def answer_name(query: bytes, known: dict[str, str]) -> bytes:
    """The answer to a question of the DNS (RFC 1035), for programs that do not read /etc/hosts; empty if it is none."""
    labels, at = [], 12
    while at < len(query) and 0 < query[at] < 64:
        labels.append(query[at + 1 : at + 1 + query[at]])
        at += 1 + query[at]
    if at + 5 > len(query) or query[at] or query[2] & 0x80:
        return b""
    wanted = b".".join(labels).decode("latin-1").lower()
    address = next((address for name, address in known.items() if name.lower() == wanted), "")
    record = b""
    if address and ":" not in address and query[at + 1 : at + 3] == b"\0\1":
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 600, 4) + socket.inet_aton(address)
    head = struct.pack("!HHHHH", 0x8580 if address else 0x8583, 1, bool(record), 0, 0)
    return query[:2] + head + query[12 : at + 5] + record


# -- wires ----------------------------------------------------------------------------------------------------


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _link(name: str, up: bool = True) -> bytes:
    return struct.pack("BxHiII", 0, 0, 0, up, up) + _attribute(NAME, name.encode() + b"\0")


def _ask_kernel(kind: int, flags: int, body: bytes) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(struct.pack("IHHII", 16 + len(body), kind, REQUEST_WITH_ANSWER | flags, 1, 0) + body)
        (error,) = struct.unpack_from("i", kernel.recv(BLOCK_BYTES), 16)
    if error:
        raise OSError(-error, f"the kernel makes no network of `bridge` and `veth`: {os.strerror(-error)}")


def make_switch(networks: int) -> None:
    """Leave the computer's network for one with so many bridges. Raises `OSError`."""
    system_call("unshare", NAMESPACES["net"])
    for at in range(networks):
        _ask_kernel(NEW_LINK, CREATE, _link(f"net{at}") + _attribute(LINK_INFO, _attribute(1, b"bridge")))


class Inside:
    """The network of one container, until it is closed. Everything raises `OSError`."""

    def __init__(self, pid: int, addresses: dict[int, str]) -> None:
        self._pid = pid
        self._namespace = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
        self._addresses = addresses
        self._wires: list[str] = []
        self._servers: list[asyncio.Server] = []
        self._resolver: socket.socket | None = None
        self._own_ports: set[int] = set()

    @contextmanager
    def _entered(self) -> Iterator[None]:
        with Path("/proc/thread-self/ns/net").open("rb") as home:
            system_call("setns", self._namespace, NAMESPACES["net"])
            try:
                yield
            finally:
                system_call("setns", home.fileno(), NAMESPACES["net"])

    def plug_in(self) -> None:
        """Its hardware address follows from its address, so that neighbours reach it at once after a restart."""
        for number, (at, address) in enumerate(self._addresses.items()):
            name, packed = f"eth{number}", socket.inet_aton(address)
            peer = _link(name, up=False) + _attribute(HARDWARE_ADDRESS, b"\x02\x42" + packed)
            peer += _attribute(NAMESPACE, struct.pack("I", self._namespace))
            pair = _attribute(LINK_INFO, _attribute(1, b"veth") + _attribute(2, _attribute(1, peer)))
            bridge = _attribute(MASTER, struct.pack("I", socket.if_nametoindex(f"net{at}")))
            _ask_kernel(NEW_LINK, CREATE, _link(f"to{packed.hex()}") + bridge + pair)
            self._wires.append(f"to{packed.hex()}")
            with self._entered():
                head = struct.pack("BBBBI", socket.AF_INET, 24, 0, 0, socket.if_nametoindex(name))
                _ask_kernel(NEW_ADDRESS, CREATE, head + _attribute(1, packed) + _attribute(2, packed))
                _ask_kernel(NEW_LINK, 0, _link(name))

    def serve_names(self, known: dict[str, str]) -> None:
        """Answer at `RESOLVER`."""
        with self._entered():
            self._resolver = resolver = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        resolver.bind((RESOLVER, 53))

        def asked() -> None:
            with suppress(OSError):  # A datagram may be lost.
                query, asker = resolver.recvfrom(512)
                if answer := answer_name(query, known):
                    resolver.sendto(answer, asker)

        asyncio.get_running_loop().add_reader(resolver, asked)

    async def serve(self, port: int, accepted: Callable[..., Awaitable[None]]) -> None:
        """Listen on its loopback."""
        with self._entered():
            listener = socket.create_server(("127.0.0.1", port))
        self._own_ports.add(port)
        self._servers.append(await asyncio.start_server(accepted, sock=listener, limit=BLOCK_BYTES))

    @property
    def address(self) -> str:
        """Where its neighbours reach it."""
        return next(iter(self._addresses.values()), "127.0.0.1")

    def listening(self, loopback: bool) -> dict[int, str]:
        """Its TCP ports, each with an address that leads there; with those that only it could reach, if `loopback`.

        Its own address is preferred: databases ask for no password from who comes by the loopback.
        """
        found: dict[int, str] = {}
        for table in ("tcp6", "tcp"):
            with (
                suppress(OSError),
                Path(f"/proc/{self._pid}/net/{table}").open() as lines,
            ):  # It has ended, or lacks IPv6.
                next(lines)
                for _, local, _, state, *_ in map(str.split, lines):
                    if state != "0A":  # Listeners stand first.
                        break
                    digits, _, port = local.partition(":")
                    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
                    address = ipaddress.ip_address(struct.pack(f"{len(words)}I", *words))
                    address = getattr(address, "ipv4_mapped", None) or address
                    if not address.is_loopback:
                        found[int(port, 16)] = self.address if address.is_unspecified else str(address)
                    elif loopback:
                        found.setdefault(int(port, 16), str(address))
        return {port: address for port, address in found.items() if port not in self._own_ports}

    async def connect(self, address: str, port: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
        """A socket that is connected there."""
        protocol = (
            socket.IPPROTO_TCP if kind == socket.SOCK_STREAM else 0
        )  # By which asyncio knows to send without delay.
        with self._entered():
            made = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind, protocol)
        try:
            made.setblocking(False)
            await asyncio.get_running_loop().sock_connect(made, (address, port))
        except BaseException:
            made.close()
            raise
        return made

    def close(self) -> None:
        """Pull its wires."""
        for server in self._servers:
            server.close()
        if self._resolver is not None:
            asyncio.get_running_loop().remove_reader(self._resolver)
            self._resolver.close()
        for wire in self._wires:
            _ask_kernel(DELETE_LINK, 0, _link(wire))
        os.close(self._namespace)


# -- what passes ----------------------------------------------------------------------------------------------


Passing = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Passage:
    """The connections of one direction."""

    def __init__(self) -> None:
        self.open = 0

    def bounded(self, serve: Passing) -> Passing:
        """`serve` for a server: counted, and closed however it ends."""

        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.open += 1
            try:
                if self.open <= CONNECTIONS_MAX:
                    await serve(reader, writer)
            except (OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                # Refused, broken off by one side, or the runner ends: the other learns it by the end of its connection.
                writer.transport.abort()
            finally:
                self.open -= 1
                writer.close()

        return accepted

    def to(self, door: str, first: str = "") -> Passing:
        """Leads to that socket of the agent."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            far = await asyncio.open_unix_connection(door, limit=BLOCK_BYTES)
            far[1].write(first.encode())
            await join((reader, writer), far)

        return self.bounded(serve)


async def join(near: Streams, far: Streams) -> None:
    """Copy both ways until both have ended."""
    with closing(far[1]):
        await asyncio.gather(_pump(near[0], far[1]), _pump(far[0], near[1]))


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(BLOCK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def join_datagrams(near: Streams, far: socket.socket) -> None:
    """In the stream each stands behind two bytes of length. What finds no room or no listener is lost, as datagrams are."""
    reader, writer = near

    def answered() -> None:
        with suppress(OSError):
            data = far.recv(0xFFFF)
            if writer.transport.get_write_buffer_size() < 4 * BLOCK_BYTES:
                writer.write(len(data).to_bytes(2) + data)

    loop = asyncio.get_running_loop()
    loop.add_reader(far, answered)
    try:
        while True:
            data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            with suppress(OSError):
                far.send(data)
    finally:
        loop.remove_reader(far)
        far.close()
