"""What access needs from the node, the values that both exchange, and the local ports that it listens on.

Only Protocols (`Resolver`, `Tunnels`, `ByteStream`) and frozen structs. Access never asks who may see a service or where it runs by any
other way. Invariant: everything here is answered from soft information. A location is a hope, never a promise: whoever uses one must be
ready for it to fail, and says so through `Resolver.report_failed`.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Annotated, Literal, Protocol

import msgspec
from msgspec import Meta

from colla.model.errors import CollaError
from colla.model.ids import RANDOM_ID_BYTES, NodeId, ReplicaId, ServiceId, digest
from colla.model.service import Port

TunnelErrorCode = Literal[
    "no_such_replica",  # the node answered: it runs no such replica (any more)
    "endpoint_refused",  # the node answered: the replica's program does not accept connections
    "refused",  # the node answered: it does not serve this caller
    "malformed",  # one side did not understand the other
    "unreachable",  # there is no link to that node now
    "timed_out",  # nothing came back in time
]


class TunnelError(ConnectionError):
    """A tunnel could not be opened: not one byte of the caller's data has reached the replica."""

    def __init__(self, code: TunnelErrorCode, message: str = "") -> None:
        super().__init__(message or code.replace("_", " "))
        self.code: TunnelErrorCode = code


class ByteStream(Protocol):
    """A reliable two-way stream of bytes whose two directions end independently.

    One reader and one writer at a time. Every operation may raise `ConnectionError` once the stream is broken.
    A cancelled `read` may lose bytes, so a stream is of no use after cancelling one.
    """

    async def read(self, at_most: int) -> bytes:
        """The next 1 to `at_most` bytes; `b""` once the other side has finished, and ever after."""
        ...

    async def write(self, data: bytes) -> None:
        """Send all of `data`; returns when it is sent or buffered within the stream's bound."""
        ...

    async def finish(self) -> None:
        """End our direction, after everything written; the other direction goes on."""
        ...

    async def abort(self) -> None:
        """Give up both directions at once. Never raises, and may be repeated.

        Harmless after both have ended: what was written before `finish` still arrives.
        """
        ...


PASS_BYTES_MAX = 768


class ForNobody(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The opening node does not know who asks: that is good for public services only."""


class ForItsMember(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The member asks whose node opens the tunnel."""


class ForPass(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Somebody without a node asks, and showed this pass."""

    shown: Annotated[bytes, Meta(min_length=1, max_length=PASS_BYTES_MAX)]


class ForService(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The program of a service asks, which the opening node runs."""

    service: Annotated[ServiceId, Meta(min_length=RANDOM_ID_BYTES, max_length=RANDOM_ID_BYTES)]


Asks = ForNobody | ForItsMember | ForPass | ForService
"""For whom a node says that it asks. The serving node holds that against what the link proves."""
NOBODY = ForNobody()
ITS_MEMBER = ForItsMember()


class ReplicaLocation(msgspec.Struct, frozen=True):
    """Where one replica could be reached when this was made."""

    replica: ReplicaId
    node: NodeId
    node_name: str
    near: float
    """How far away: estimated seconds for a round trip; 0 on this node. Lower is nearer."""


class Located(msgspec.Struct, frozen=True):
    """A service as a user agent knows it, with its live replicas, in any order."""

    service: ServiceId
    name: str
    """For people: the short name, or `name--member` where the short one is held by another service."""
    group: str
    """The group's name."""
    locations: tuple[ReplicaLocation, ...]
    active: bool = True
    wanted: int = 1
    """How many replicas its owner asked for."""
    public: bool = False
    notice: str = ""
    """One sentence on what is missing, where the node knows it: shown on the page of a service without replicas."""
    raw: bool = False
    origins: tuple[str, ...] = ()
    """Both as its specification says."""
    remembers: bool = False
    """Whether its replicas are programs, each with a memory of its own: then a visitor stays with one."""
    keeps: bool = False
    """Whether it keeps data: then nothing that writes is ever repeated."""
    home: str | None = None
    """The address at which its program believes itself."""
    ports: tuple[Port, ...] = ()
    """The ways into its containers."""
    port: int | None = None
    """The place among them of the one that was asked for, as `PORT.SERVICE`; None for its endpoint."""


class ListedService(msgspec.Struct, frozen=True):
    """One line of the gateway's front page."""

    name: str
    host_name: str
    """What `Resolver.locate` understands: the part of the address before `.localhost`."""
    running: int
    wanted: int
    active: bool
    public: bool
    owner: str = ""
    description: str = ""


class Resolver(Protocol):
    """The user agent's knowledge of services and locations."""

    def locate(self, host_name: str) -> Located | None:
        """The service called `SERVICE`, `SERVICE.GROUP` or `name--member`, from what is cached; None if unknown."""
        ...

    def locate_domain(self, domain: str) -> Located | None:
        """The public service that serves this domain name (lower case, no port), from what is cached."""
        ...

    async def locate_fresh(self, host_name: str, timeout_s: float) -> Located | None:
        """Ask the group, because nothing is cached or everything cached failed. Returns within `timeout_s`."""
        ...

    def report_failed(self, service: ServiceId, replica: ReplicaId) -> None:
        """A hint: this location did not answer. May be called often; must return at once."""
        ...

    def services(self) -> Sequence[ListedService]:
        """All existing services, for the front page of a member's own gateway."""
        ...


class Tunnels(Protocol):
    """Opens streams to replicas, through the encrypted link or, on this very node, directly."""

    async def open(
        self, node: NodeId, service: ServiceId, replica: ReplicaId, asks: Asks, port: int | None = None
    ) -> ByteStream:
        """A stream to the replica's endpoint, or to the one of `Located.ports` at the place `port`, connected. Raises `TunnelError`.

        May be cancelled at any time, and then leaves nothing open.
        """
        ...


GATEWAY_PORT = 8642
"""The gateway's port when nothing else was set."""
LOOPBACK = "127.0.0.1"
SERVICE_PORTS = range(20_000, 30_000)
"""Below the ephemeral ports of all usual systems, so that outgoing connections do not take ours."""
BACKLOG = 512
PORT_TRIES_MAX = 8


def preferred_port(service: ServiceId) -> int:
    """The loopback port that a service gets when it is free: always the same, so that bookmarks go on working."""
    return SERVICE_PORTS[int.from_bytes(digest(service)[:8], "big") % len(SERVICE_PORTS)]


def is_loopback(address: str) -> bool:
    """Whether only programs of this computer can connect to this address."""
    if address == "localhost":
        return True
    try:
        return ip_address(address).is_loopback
    except ValueError:
        return False


def listen(address: str, port: int, what: str, option: str = "--port") -> socket.socket:
    """A listening TCP socket; `port` 0 takes any free one.

    Raises `CollaError` (`port_in_use`, `port_not_allowed`, `address_unknown`, `port_invalid`), which names `what`
    wanted to listen and the `option` that chooses another port.
    """
    if not 0 <= port < 65536:
        raise CollaError("port_invalid", f"{port} is no TCP port.", "Choose one between 1 and 65535.")
    try:
        family, kind, protocol, _, target = socket.getaddrinfo(
            address, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        listener = socket.socket(family, kind, protocol)
    except (OSError, UnicodeError) as error:
        raise _explained(error, address, port, what, option) from error
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(target)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        raise _explained(error, address, port, what, option) from error
    return listener


def listen_as_localhost(address: str, port: int, what: str, option: str = "--port") -> list[socket.socket]:
    """As `listen`; beside `LOOPBACK` also on ::1, where there is IPv6.

    Browsers try that first for `localhost`: another user who listened there would get the requests, and have scripts run as our pages.
    """
    tries_left = 1 if port else PORT_TRIES_MAX
    while True:
        first = listen(address, port, what, option)
        if address != LOOPBACK:
            return [first]
        try:
            return [first, listen("::1", first.getsockname()[1], what, option)]
        except CollaError as error:
            if error.code == "address_unknown":
                return [first]
            first.close()
            tries_left -= 1
            if not tries_left:
                raise


def bind_datagrams(address: str, port: int, what: str) -> socket.socket:
    """A socket for UDP there. Raises `CollaError` as `listen` does."""
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        made.bind((address, port))
    except OSError as error:
        made.close()
        raise _explained(error, address, port, what, "the last argument") from None
    return made


def listen_preferring(address: str, port: int, what: str) -> list[socket.socket]:
    """As `listen_as_localhost` at `port`, or at any free port when that one is taken."""
    try:
        return listen_as_localhost(address, port, what)
    except CollaError as error:
        if error.code != "port_in_use":
            raise
    return listen_as_localhost(address, 0, what)


def _explained(error: Exception, address: str, port: int, what: str, option: str) -> CollaError:
    number = error.errno if isinstance(error, OSError) else None
    if number == errno.EADDRINUSE:
        return CollaError(
            "port_in_use",
            f"Another program already listens on port {port} of {address}, which {what} wanted.",
            f"Stop that program, or choose another port with {option} (0 takes any free one).",
        )
    if number in (errno.EACCES, errno.EPERM):
        return CollaError(
            "port_not_allowed",
            f"This user may not listen on port {port} of {address}, which {what} wanted.",
            f"Choose a port above 1023 with {option}.",
        )
    return CollaError(
        "address_unknown",
        f"{what} cannot listen on {address}: {error}.",
        "Choose an address of this computer, such as 127.0.0.1 or 0.0.0.0.",
    )
