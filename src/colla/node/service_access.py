"""The adapter between the gateway and the node: service lookup, tunnels and gateway listeners.

The member's own gateway listens on loopback. A contributed gateway listens on `ADDRESS:PORT`, such as
`0.0.0.0:80`. It serves public services to everyone, and other services to LAN clients that have an access
token.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import pwd
from collections.abc import Callable, Sequence
from random import SystemRandom
from typing import assert_never
from urllib.parse import quote

import msgspec

from colla.access.doorkeeper import listener_of
from colla.access.gateway import ENTER_PATH, Door, Gateway, Page
from colla.access.held_bytes import Held
from colla.access.house import HouseGateway
from colla.access.interface import (
    LOOPBACK,
    Asks,
    ByteStream,
    ForItsMember,
    ForNobody,
    ForPass,
    ForService,
    ListedService,
    Located,
    ReplicaLocation,
    Resolver,
    TunnelError,
    Tunnels,
)
from colla.access.reception import Reception, TurnedAway
from colla.access.tunnels import (
    EndpointOf,
    SocketStream,
    TunnelHeader,
    UnixEndpoint,
    connect_replica,
    open_tunnel,
    serve_tunnel,
)
from colla.core.contract.effects import Notice
from colla.core.node import Core
from colla.core.services.locating import LocateService
from colla.environments.protocol import PORTS_SUFFIX
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.service import Port, Service, is_disputed
from colla.node.data import Data
from colla.node.house_door import HouseDoor, NodePasses
from colla.node.links import LinkError, Links
from colla.node.runner import Asking, now

TUNNEL_STREAM = "tunnel"
UNKNOWN_RTT_S = 0.05
"""The round-trip time assumed for a node without a measurement when the nearest replica is chosen."""
NEARNESS_KEPT_S = 1.0
"""How long a round-trip time is cached. Querying the link for each replica on each request is too slow."""


class NodeResolver:
    """The gateway's `Resolver`, which locates services through the user agent's cache."""

    def __init__(self, core: Callable[[], Core], links: Links, asking: Asking) -> None:
        self._core = core
        self._links = links
        self._asking = asking
        self._questions: dict[ServiceId, asyncio.Future[object]] = {}
        self._nearness: dict[NodeId, float] = {}

    def locate(self, host_name: str) -> Located | None:
        service = self._find(host_name)
        return self._located(service) if service is not None else self._at_port(host_name)

    def _at_port(self, host_name: str) -> Located | None:
        """Locate `PORT.SERVICE`.

        Extra ports are never public, because they often serve unauthenticated tools.
        """
        number, _, name = host_name.partition(".")
        if not number.isdigit() or (service := self._find(name)) is None:
            return None
        for at, port in enumerate(service.specification.ports):
            if port.protocol != "udp" and str(port.published or port.number) == number:
                return msgspec.structs.replace(self._located(service), port=at, public=False, home=None)
        return None

    def locate_domain(self, domain: str) -> Located | None:
        services = self._core().catalogue.services()
        rivals = [one for one in services if one.specification.public and domain in one.specification.domains]
        return self._located(rivals[0]) if rivals and not is_disputed(rivals) else None

    async def locate_fresh(self, host_name: str, timeout_s: float) -> Located | None:
        service = self._find(host_name)
        if service is None:
            return None
        if service.active:
            with contextlib.suppress(CollaError, TimeoutError):
                await asyncio.wait_for(asyncio.shield(self._locating(service.id, timeout_s)), timeout_s)
        return self._located(service)

    def _locating(self, service: ServiceId, timeout_s: float) -> asyncio.Future[object]:
        """Return the running lookup for a service, or start one. Concurrent requests share it."""
        running = self._questions.get(service)
        if running is None:
            running = asyncio.ensure_future(self._asking.ask(LocateService(service), timeout_s))
            self._questions[service] = running
            running.add_done_callback(lambda done: self._located_now(service, done))
        return running

    def _located_now(self, service: ServiceId, done: asyncio.Future[object]) -> None:
        self._questions.pop(service, None)
        if not done.cancelled():
            done.exception()  # Mark the exception as retrieved, in case no waiter is left.

    def report_failed(self, service: ServiceId, replica: ReplicaId) -> None:
        self._core().user.location_failed(service, replica, now())
        if (known := self._core().catalogue.service(service)) is not None:
            self._data_trouble(known, ask=True)

    def _data_trouble(self, service: Service, *, ask: bool) -> str:
        """Return why a service's volume is unavailable, or "". `refresh` queries the volume replicas."""
        if service.specification.keeps is None or not service.active:
            return ""
        trouble = self._core().inquiry.trouble(service, now(), ask=ask)
        return f"{trouble[0].upper()}{trouble[1:]}." if trouble else ""

    def services(self) -> Sequence[ListedService]:
        core = self._core()
        listed = []
        for service in core.catalogue.services():
            name = core.shown_name(service)
            owner = core.membership.member(service.owner)
            listed.append(
                ListedService(
                    name=name,
                    host_name=name,
                    running=len(core.user.locations(service.id)),
                    wanted=service.replicas,
                    active=service.active,
                    public=service.specification.public,
                    owner=owner.name if owner else "",
                )
            )
        return listed

    def _find(self, host_name: str) -> Service | None:
        core = self._core()
        name, _, group = host_name.partition(".")
        if group and group != core.membership.group_name:
            return None
        return core.catalogue.by_name(name)

    def _located(self, service: Service) -> Located:
        core = self._core()
        if service.active:
            core.user.watch(service.id, now())
        locations = tuple(
            ReplicaLocation(item.replica, item.node, core.node_name(item.node), self._near(item.node))
            for item in core.user.locations(service.id)
        )
        return Located(
            service=service.id,
            name=core.shown_name(service),
            group=core.membership.group_name,
            locations=locations,
            active=service.active,
            wanted=service.replicas,
            public=service.specification.public,
            ports=service.specification.ports,
            raw=service.specification.raw,
            remembers=service.specification.environment != "static",
            origins=service.specification.origins,
            home=service.specification.home,
            keeps=service.specification.keeps is not None,
            notice=self._data_trouble(service, ask=not locations),
        )

    def _near(self, node: NodeId) -> float:
        if node == self._core().identity.node:
            return 0.0
        if node not in self._nearness:
            path = self._links.path(node)
            self._nearness[node] = path.rtt_ms / 1000 if path is not None else UNKNOWN_RTT_S
            asyncio.get_running_loop().call_later(NEARNESS_KEPT_S, self._nearness.pop, node)
        return self._nearness[node]


class NodeTunnels:
    """Opens and serves tunnels to replicas: directly on this node, or over the encrypted link."""

    def __init__(self, core: Callable[[], Core], links: Links, endpoint_of: EndpointOf, data: Data) -> None:
        self._core = core
        self._links = links
        self._endpoint_of = endpoint_of
        self._data = data

    async def open(
        self, node: NodeId, service: ServiceId, replica: ReplicaId, asks: Asks, port: int | None = None
    ) -> ByteStream:
        header = TunnelHeader(service, replica, asks, port)
        if node == self._core().identity.node:
            return await self._receive(node, header)
        try:
            stream = await self._links.open_stream(node, TUNNEL_STREAM)
        except LinkError as error:
            raise TunnelError("unreachable", str(error)) from error
        await open_tunnel(stream, header)
        return stream

    async def serve(self, peer: NodeId, stream: ByteStream) -> None:
        """Serve a tunnel that `peer` opened, until it closes."""
        await serve_tunnel(stream, functools.partial(self._receive, peer))

    async def _receive(self, peer: NodeId, header: TunnelHeader) -> ByteStream:
        service = self._core().catalogue.service(header.service)
        if service is None:
            raise TunnelError("no_such_replica")
        port = _port_for(service, header)
        raw = service.specification.raw if port is None else port.protocol != "http"
        # Reject a gateway now, so that it tries another replica. A service that speaks HTTP instead gets the
        # reason in the response to its first request.
        if raw or not isinstance(header.asks, ForService):
            try:
                who_asks(self._core(), peer, header)
            except TurnedAway as refusal:
                raise TunnelError("refused", str(refusal)) from None
        connect = functools.partial(self._connect, header, port)
        if raw:
            return await connect()
        return Reception(
            await connect(), lambda head: head + who_asks(self._core(), peer, header).encode(), connect
        )

    async def _connect(self, header: TunnelHeader, port: Port | None) -> ByteStream:
        """Connect to a local replica. Every local and remote connection to a workload passes through here."""
        if why := self._data.closed(header.service, header.replica):
            raise TunnelError("endpoint_refused", why)
        return held(
            self._data, header.service, header.replica, await _connect_port(self._endpoint_of, header, port)
        )


def held(data: Data, service: ServiceId, replica: ReplicaId, program: ByteStream) -> ByteStream:
    """Wrap a replica's stream so that its output waits until its volume writes are replicated.

    Returns the stream unchanged if the service has no volume.
    """
    if not data.keeps(service):
        return program
    return Held(program, lambda: data.confirmed(service, replica), lambda: data.closed(service, replica))


def _port_for(service: Service, header: TunnelHeader) -> Port | None:
    """Return the requested extra port, or None for the main port.

    Raises `TunnelError` if there is no such port or access is denied. Non-HTTP ports, such as a database's,
    are for members only, even if the service is public.
    """
    ports = service.specification.ports
    if header.port is None:
        return None
    if not 0 <= header.port < len(ports):
        raise TunnelError("endpoint_refused", "the service has no such port")
    if ports[header.port].protocol != "http" and not isinstance(header.asks, ForItsMember):
        raise TunnelError("refused", "only members may use that port")
    return ports[header.port]


async def _connect_port(endpoint_of: EndpointOf, header: TunnelHeader, port: Port | None) -> SocketStream:
    if port is None:
        return await connect_replica(endpoint_of, header)
    endpoint = endpoint_of(header.service, header.replica)
    if not isinstance(endpoint, UnixEndpoint):
        raise TunnelError("endpoint_refused", "the service's environment does not support extra ports")
    stream = await connect_replica(lambda *_: UnixEndpoint(endpoint.path + PORTS_SUFFIX), header)
    stream.writer.write(msgspec.json.encode(port) + b"\n")
    return stream


def who_asks(core: Core, peer: NodeId, header: TunnelHeader) -> str:
    """Return the `X-Colla-*` HTTP header lines that identify the caller of a tunnel to the service.

    The identity claimed in `header` is verified against the group's signed records. A caller who fails
    verification or may not use the service is treated as anonymous.

    Raises:
        TurnedAway: If the peer or service is unknown, or the caller is anonymous and the service is not
            public.
    """
    used, member = core.catalogue.service(header.service), core.membership.owner_of(peer)
    why = "This service is only for members of its group. Access it through a member's local gateway."
    if used is None or member is None:
        raise TurnedAway(403, "not_allowed", why)
    group = _line("Group", core.membership.group_name)
    match header.asks:
        case ForItsMember():
            return group + _line("Member", core.member_name(member)) + _line("Member-Id", member.hex())
        case ForService(service):
            user = core.catalogue.service(service)
            if user is None or not _speaks_for(core, peer, user, used):
                why = f"No service that this node may run lists {used.name} in `uses`. If it was just deployed, try again."
            elif used.lets_use(user):
                return group + _line("Service", core.shown_name(user)) + _line("Service-Id", user.id.hex())
            else:
                name = f"{user.name}--{core.member_name(user.owner)}"
                why = f'{used.name} does not allow access from {user.name}. Its owner can allow it in colla.toml: used_by = ["{name}"]'
        case ForPass(shown):
            if (held := core.passes.shown(shown, peer, used.id, now())) is not None:
                giver = _line("Member", core.member_name(held.member)) + _line("Member-Id", held.member.hex())
                return group + giver + _line("Pass", quote(held.given.name)) + _line("Pass-Id", held.id.hex())
            why = "This access token is not valid for this service. Ask a member for a new one."
        case ForNobody():
            pass
        case _:
            assert_never(header.asks)
    if not used.specification.public:
        raise TurnedAway(403, "not_allowed", why)
    return group


def _speaks_for(core: Core, peer: NodeId, user: Service, used: Service) -> bool:
    """Return whether `peer` may run the service `caller`, and `caller` lists `target` in `uses`."""
    role = core.membership.role_of(peer)
    named = (core.catalogue.by_name(name) for name in user.specification.services_used)
    return (
        role is not None
        and role.lets_carry(AgentKind.EXECUTOR)
        and user.entrusted_to(peer, core.membership.owner_of(peer))
        and any(one is not None and one.id == used.id for one in named)
    )


def _line(name: str, value: str) -> str:
    return f"\r\nX-Colla-{name}: {value if value.isprintable() else ascii(value)}"


class GatewayDoors:
    """Manages the node's gateways: the member's loopback gateway and the contributed one.

    `notify` receives node events for the owner, `dashboard` serves the dashboard on the loopback gateway, and
    `access_tokens` authenticates clients of the contributed gateway.
    """

    def __init__(
        self,
        resolver: Resolver,
        tunnels: Tunnels,
        tell: Callable[[Notice], None],
        page: Page | None = None,
        passes: NodePasses | None = None,
    ) -> None:
        self._tell = tell
        self._resolver = resolver
        self._tunnels = tunnels
        self._own = Gateway(resolver, tunnels, SystemRandom(), page=page)
        self._passes = passes
        self._contributed: Gateway | HouseDoor | None = None
        self._contribution = ""
        self.address = ""
        """The `HOST:PORT` of the loopback gateway, or "" until it is open."""

    async def open_own(self, port: int, *, fixed: bool) -> None:
        """Open the loopback gateway on `port`.

        If the port is taken, a free port is used and a node event is raised. If `fixed` is set, `CollaError`
        is raised instead.
        """
        wanted = port
        try:
            port = await self._own.listen(Door(port=wanted))
        except CollaError as error:
            if fixed:
                raise
            port = await self._own.listen(Door(port=0))
            self._tell(
                Notice("gateway_moved", f"{_who_listens(wanted, error)} Services are now available on port {port}.")
            )
        self.address = f"{LOOPBACK}:{port}"

    @property
    def house(self) -> HouseDoor | None:
        """The contributed gateway if it accepts access tokens, otherwise None."""
        return self._contributed if isinstance(self._contributed, HouseDoor) else None

    async def links_home(self, host_name: str) -> bool:
        """Return whether the service's front page contains absolute links to its base URL."""
        return await self._own.links_home(host_name)

    def entrance(self, host_name: str = "") -> str:
        """Return a short-lived, one-time login URL for a service, or for the dashboard by default."""
        port = self.address.rpartition(":")[2]
        return f"http://localhost:{port}{ENTER_PATH}?code={self._own.keeper.code()}&to={host_name}"

    async def contribute(self, gateway: str) -> None:
        """Open or move the contributed gateway to `ADDRESS:PORT`, or close it if `gateway` is empty.

        Raises:
            CollaError: `bad_gateway` or `port_in_use`.
        """
        if gateway == self._contribution:
            return
        door = parse_gateway(gateway) if gateway else None
        await self._close_contributed()
        if door is not None and self._passes is not None:
            serving = HouseGateway(self._resolver, self._tunnels, SystemRandom(), door, self._passes)
            house = HouseDoor(serving, self._passes, self._tell)
            await house.open()
            self._contributed = house
        elif door is not None:
            self._contributed = Gateway(self._resolver, self._tunnels, SystemRandom())
            await self._contributed.listen(door)
        self._contribution = gateway

    async def close(self) -> None:
        """Close both gateways."""
        await self._close_contributed()
        await self._own.close()

    async def _close_contributed(self) -> None:
        contributed, self._contributed = self._contributed, None
        self._contribution = ""
        if contributed is not None:
            await contributed.close()


def _who_listens(port: int, error: CollaError) -> str:
    """Describe a port conflict. Warn if another OS user listens there and could intercept requests."""
    user = listener_of(port)
    if user is None or user == os.geteuid():
        return error.message
    try:
        name = pwd.getpwuid(user).pw_name
    except KeyError:
        name = str(user)
    return (
        f"A program of another OS user, {name}, is listening on port {port}, which your services used before. Do not use the old URLs, because they no longer lead to your group."
    )


def parse_gateway(text: str) -> Door:
    """Parse `ADDRESS:PORT` into the listener configuration of a contributed gateway.

    Raises:
        CollaError: `bad_gateway` if the text is malformed.
    """
    address, colon, port = text.rpartition(":")
    if not colon or not address or not port.isdigit() or not 0 < int(port) < 65536:
        raise CollaError(
            "bad_gateway",
            f"{text!r} is not a valid gateway address.",
            "Use the form ADDRESS:PORT, for example 0.0.0.0:80.",
        )
    return Door(address=address.removeprefix("[").removesuffix("]"), port=int(port), public_only=True)
