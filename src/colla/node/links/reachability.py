"""Tracks this node's addresses: configured, local, observed by peers, mapped by the router, and relayed.

A node cannot see directly whether it accepts inbound connections: a public address may be firewalled, and a
private one may have a forwarded port. It counts as *reachable* if its owner configured an address, it has a
public IPv4 address, its router mapped a port on a public address, or it received an unsolicited connection
from the Internet.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable

import iroh

from colla.node.links import RELAY_PREFIX
from colla.node.links.addresses import (
    classify_addresses,
    format_address,
    is_public_ip,
    local_ips,
    normalize_relay_url,
    resolve,
    with_default_port,
)
from colla.node.links.port_mapping import PortMapping
from colla.tasks import spawn

RELAY_ONLINE_TIMEOUT_S = 5.0
RELAYS_MAX = 8
ADVERTISED_MAX = 16
"""The limit on advertised addresses.

A slot is reserved for the relay, so that many interfaces cannot displace it.
"""
EXTERNAL_MAX = 4
"""How many observed addresses are remembered.

The oldest is evicted, because some NATs pick a new port each time.
"""


class Reachability:
    """Tracks this node's own addresses and relays, and whether it is reachable from the Internet.

    It shares the iroh endpoint until `release` is called.
    """

    def __init__(
        self, endpoint: iroh.Endpoint, bind_host: str, port: int, on_changed: Callable[[], None]
    ) -> None:
        """`on_changed` is called when `addresses` or `is_reachable` changes, except by a local interface."""
        self._on_changed = on_changed
        self._configured_address = ""
        self._mapping = PortMapping()
        self._reachable_ips: tuple[str, ...] = ()
        """The local IP addresses when an unsolicited connection arrived.

        The evidence holds only for that network.
        """
        self._endpoint: iroh.Endpoint | None = endpoint
        self._bind_host = bind_host
        self._port = port
        self._external: dict[str, None] = {}
        self._candidates: tuple[str, ...] = ()
        """The configured and mapped addresses that iroh was last told to use for hole punching."""
        self._relays: dict[str, None] = {}
        self._online_task: asyncio.Task[None] | None = None
        self._online = False
        """Whether a relay has admitted this node. iroh reports a home relay before that happens."""

    def release(self) -> None:
        """Drop the reference to the endpoint, so that its port can be freed."""
        self._endpoint = None
        if self._online_task is not None:
            self._online_task.cancel()

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses at which other nodes may reach this node, most promising first.

        The order is: configured by the owner, forwarded by the router, observed by peers, local, and through
        a relay. The result is empty after `release` has been called at shutdown.
        """
        if self._endpoint is None:
            return ()
        endpoint_address = self._endpoint.addr()
        if self._bind_host == "0.0.0.0":
            advertised, virtual = local_ips()
            hidden = {format_address(ip, self._port) for ip in virtual}
            seen = (address for address in endpoint_address.direct_addresses() if address not in hidden)
            own = tuple(dict.fromkeys((*seen, *(format_address(ip, self._port) for ip in advertised))))
        else:
            own = (format_address(self._bind_host, self._port),)
        home_relay = endpoint_address.relay_url()
        relayed = (
            (RELAY_PREFIX + home_relay,)
            if home_relay is not None and self._online and home_relay in self._relays
            else ()
        )
        mapping = self._mapping
        best = (
            self._configured_address,
            mapping.address,
            mapping.address6,
            *self._external,
            mapping.guessed_address,
        )
        direct = tuple(dict.fromkeys((*filter(None, best), *own)))[: ADVERTISED_MAX - len(relayed)]
        found = (*direct, *relayed)
        # Without a network, other nodes on the same host can still connect.
        return found or (format_address("127.0.0.1", self._port),)

    def is_reachable(self) -> bool:
        """Return whether this node is known to accept unsolicited connections from the Internet."""
        if self._configured_address or self._mapping.address:
            return True
        own, _ = local_ips()
        return any(is_public_ip(ip) and ":" not in ip for ip in own) or (
            bool(own) and own == self._reachable_ips
        )

    def on_unsolicited_connection(self, ip: str) -> None:
        """Note an incoming connection from `ip`, to which this node had not recently sent anything.

        If `ip` is public, this proves that no NAT or firewall blocks this node, and `is_reachable` is true
        for as long as the node's local addresses stay the same. Other addresses are ignored.
        """
        if is_public_ip(ip.strip("[]")) and not self.is_reachable():
            self._reachable_ips = local_ips()[0]
            self._on_changed()

    def set_public_address(self, address: str) -> None:
        """Set the owner-configured address of this node, as `name` or `name:port`.

        An empty string clears it.
        """
        configured = with_default_port(address, self._port) if address else ""
        if configured != self._configured_address:
            self._configured_address = configured
            self._on_changed()

    def set_port_mapping(self, mapping: PortMapping) -> None:
        """Update the advertised addresses with the router's current port mapping for this node."""
        self._mapping = mapping
        self._on_changed()

    def relays(self) -> tuple[str, ...]:
        """Return the URLs of the relays in use."""
        return tuple(self._relays)

    async def use_relay(self, url: str) -> bool:
        """Register with the relay server at `url`, through which nodes can reach this one indirectly.

        Returns whether any relay, not necessarily this one, is connected within five seconds. Attempts
        continue until `drop_relay` is called. If the URL is invalid or eight relays are in use, nothing is
        added and the result is False.
        """
        wanted = normalize_relay_url(url)
        endpoint = self._endpoint
        if (
            wanted is None
            or endpoint is None
            or (wanted not in self._relays and len(self._relays) >= RELAYS_MAX)
        ):
            return False
        self._relays[wanted] = None
        # Without `quic_port`, iroh does not wait for address discovery, which members' relays do not offer.
        await endpoint.insert_relay(iroh.RelayConfig(url=wanted))
        if self._online_task is None:
            self._online_task = spawn(self._wait_online(endpoint))
        await asyncio.wait((self._online_task,), timeout=RELAY_ONLINE_TIMEOUT_S)
        return self._online

    async def _wait_online(self, endpoint: iroh.Endpoint) -> None:
        try:
            await endpoint.online()
            self._online = True
            self._on_changed()
        finally:
            self._online_task = None

    async def drop_relay(self, url: str) -> None:
        """Stop using the relay at `url`."""
        wanted = normalize_relay_url(url)
        if wanted is not None and self._endpoint is not None and wanted in self._relays:
            del self._relays[wanted]
            if not self._relays:
                self._online = False
                if self._online_task is not None:
                    self._online_task.cancel()
            await self._endpoint.remove_relay(wanted)
            self._on_changed()

    async def update_candidates(self) -> None:
        """Tell iroh the configured and mapped addresses, so that a forwarded link can move to them."""
        mapping = self._mapping
        targets = classify_addresses((self._configured_address, mapping.address, mapping.address6))
        resolved = [address for name in targets.names for address in await resolve(*name)]
        before, self._candidates = self._candidates, (*targets.numeric, *resolved)[:EXTERNAL_MAX]
        for address in dict.fromkeys((*before, *self._candidates)):
            if self._endpoint is None:
                return
            if address in self._candidates:
                await self._endpoint.add_external_addr(address)
            elif address not in self._external:
                await self._endpoint.remove_external_addr(address)

    def is_new_external_address(self, address: str) -> bool:
        """Return whether `address`, the `ip:port` at which a peer sees this node, is worth advertising.

        It is not if it is malformed, belongs to one of this computer's own interfaces, or is already
        advertised.
        """
        host = address.rpartition(":")[0].strip("[]")
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return False
        advertised, virtual = local_ips()
        own = ip.is_loopback or str(ip) in advertised or str(ip) in virtual or str(ip) == self._bind_host
        return not own and address not in self._external

    async def add_external_address(self, address: str) -> None:
        """Advertise an `ip:port` at which a peer has observed this node, so that others can dial it."""
        for numeric in classify_addresses((address,)).numeric:
            if self._endpoint is None or numeric in self._external:
                continue
            if len(self._external) >= EXTERNAL_MAX:
                oldest = next(iter(self._external))
                del self._external[oldest]
                await self._endpoint.remove_external_addr(oldest)
            self._external[numeric] = None
            await self._endpoint.add_external_addr(numeric)
            self._on_changed()
