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
from colla.node.links.addresses import is_public, join, own_ips, relay_url, sort_targets, with_port
from colla.node.links.router_port import Opening

RELAY_ONLINE_TIMEOUT_S = 5.0
RELAYS_MAX = 8
TOLD_MAX = 16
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
        self, endpoint: iroh.Endpoint, bind_host: str, port: int, changed: Callable[[], None]
    ) -> None:
        """`on_changed` is called when `addresses` or `is_reachable` changes, except for local interface
        changes.
        """
        self._changed = changed
        self._told = ""
        self._opening = Opening()
        self._proven_for: tuple[str, ...] = ()
        """The local IP addresses when an unsolicited connection arrived.

        The evidence holds only for that network.
        """
        self._endpoint: iroh.Endpoint | None = endpoint
        self._bind_host = bind_host
        self._port = port
        self._external: dict[str, None] = {}
        self._relays: dict[str, None] = {}
        self._coming_online: asyncio.Task[None] | None = None
        self._online = False
        """Whether a relay has admitted this node. iroh reports a home relay before that happens."""

    def release(self) -> None:
        """Drop the reference to the endpoint, so that its port can be freed."""
        self._endpoint = None
        if self._coming_online is not None:
            self._coming_online.cancel()

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses at which others may reach this node, most promising first.

        Empty after `release`.
        """
        if self._endpoint is None:
            return ()
        here = self._endpoint.addr()
        if self._bind_host == "0.0.0.0":
            reachable, inner = own_ips()
            not_told = {join(ip, self._port) for ip in inner}
            seen = (address for address in here.direct_addresses() if address not in not_told)
            own = tuple(dict.fromkeys((*seen, *(join(ip, self._port) for ip in reachable))))
        else:
            own = (join(self._bind_host, self._port),)
        home = here.relay_url()
        relayed = (RELAY_PREFIX + home,) if home is not None and self._online and home in self._relays else ()
        opening = self._opening
        best = (self._told, opening.address, opening.address6, *self._external, opening.guess)
        direct = tuple(dict.fromkeys((*filter(None, best), *own)))[: TOLD_MAX - len(relayed)]
        found = (*direct, *relayed)
        # Without a network, other nodes on the same host can still connect.
        return found or (join("127.0.0.1", self._port),)

    def reachable(self) -> bool:
        """Return whether this node is known to accept unsolicited connections from the Internet."""
        if self._told or self._opening.address:
            return True
        own, _ = own_ips()
        return any(is_public(ip) and ":" not in ip for ip in own) or (bool(own) and own == self._proven_for)

    def got_through(self, ip: str) -> None:
        """Record a connection from `ip`, which this node had not contacted.

        A public `ip` proves reachability.
        """
        if is_public(ip.strip("[]")) and not self.reachable():
            self._proven_for = own_ips()[0]
            self._changed()

    def tell_address(self, address: str) -> None:
        """Set the owner-configured address of this node, as `name` or `name:port`.

        An empty string clears it.
        """
        told = with_port(address, self._port) if address else ""
        if told != self._told:
            self._told = told
            self._changed()

    def tell_opening(self, opening: Opening) -> None:
        """Update the advertised addresses with the router's current port mapping for this node."""
        self._opening = opening
        self._changed()

    def relays(self) -> tuple[str, ...]:
        """Return the URLs of the relays in use."""
        return tuple(self._relays)

    async def use_relay(self, url: str) -> bool:
        """Add a relay and return whether a relay is connected within 5 s.

        Attempts continue until `drop_relay`.
        """
        wanted = relay_url(url)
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
        if self._coming_online is None:
            self._coming_online = asyncio.create_task(self._come_online(endpoint))
        await asyncio.wait((self._coming_online,), timeout=RELAY_ONLINE_TIMEOUT_S)
        return self._online

    async def _come_online(self, endpoint: iroh.Endpoint) -> None:
        try:
            await endpoint.online()
            self._online = True
            self._changed()
        finally:
            self._coming_online = None

    async def drop_relay(self, url: str) -> None:
        """Stop using the relay at `url`."""
        wanted = relay_url(url)
        if wanted is not None and self._endpoint is not None and wanted in self._relays:
            del self._relays[wanted]
            if not self._relays:
                self._online = False
                if self._coming_online is not None:
                    self._coming_online.cancel()
            await self._endpoint.remove_relay(wanted)
            self._changed()

    def is_news(self, address: str) -> bool:
        """Return whether `address`, at which a peer observed this node, is neither local nor already
        known.
        """
        host = address.rpartition(":")[0].strip("[]")
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return False
        reachable, inner = own_ips()
        own = ip.is_loopback or str(ip) in reachable or str(ip) in inner or str(ip) == self._bind_host
        return not own and address not in self._external

    async def add_external_address(self, address: str) -> None:
        """Advertise an `ip:port` at which a peer has observed this node, so that others can dial it
        directly.
        """
        for numeric in sort_targets((address,)).numeric:
            if self._endpoint is None or numeric in self._external:
                continue
            if len(self._external) >= EXTERNAL_MAX:
                oldest = next(iter(self._external))
                del self._external[oldest]
                await self._endpoint.remove_external_addr(oldest)
            self._external[numeric] = None
            await self._endpoint.add_external_addr(numeric)
            self._changed()
