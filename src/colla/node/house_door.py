"""Management of the contributed LAN gateway and of its name, `colla.local`.

The gateway follows changes to the group's access tokens and to this node's addresses. The name is announced
by multicast DNS (RFC 6762) while an access token grants access to some service. If a LAN has several
gateways, all of them respond, and any one works.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable
from functools import lru_cache, partial
from ipaddress import ip_address, ip_network

from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from colla.access.house import LOCAL_NAME, PASS_PATH, Holder, HouseGateway
from colla.access.interface import ForPass
from colla.core.contract.effects import Notice
from colla.core.members.passes import PROOFS_KEPT, key_of, showing
from colla.core.node import Core
from colla.model.errors import CollaError
from colla.model.ids import ServiceId
from colla.node.chores import Chores
from colla.node.links.addresses import own_ips
from colla.node.runner import now

log = logging.getLogger(__name__)

TEND_S = 2.0
HOME_NETWORKS = tuple(map(ip_network, ("192.168.0.0/16", "10.0.0.0/8", "172.16.0.0/12")))
"""The RFC 1918 ranges, with the most common one for home networks first."""
WEB_TYPE = "_http._tcp.local."


def home_ips() -> list[str]:
    """Return this node's private IPv4 addresses, the most likely home network first."""
    ips = own_ips()[0]
    return [ip for network in HOME_NETWORKS for ip in ips if ip_address(ip) in network]


class NodePasses:
    """Looks up access tokens in the core on behalf of the LAN gateway.

    `multicast` is whether the owner allows this node to announce itself in the LAN.
    """

    def __init__(self, core: Callable[[], Core], *, multicast: bool) -> None:
        self.multicast = multicast
        self._core = core
        self._key = lru_cache(PROOFS_KEPT)(partial(key_of, core().identity.group))
        self._showing = lru_cache(PROOFS_KEPT)(showing)

    def holder(self, password: str) -> Holder | None:
        """Return the details of the valid access token with this password, or None."""
        core = self._core()
        found = core.passes.valid(self._key(password).public, now())
        if found is None:
            return None
        return Holder(
            found.given.name, core.membership.group_name, found.given.services, found.given.expires_s
        )

    def showing(self, password: str, service: ServiceId) -> ForPass:
        """Return the proof that the token's holder requests `service` through this node."""
        return ForPass(self._showing(self._key(password), self._core().identity.node, service))

    def opened(self) -> dict[ServiceId, str]:
        """Return the names, by id, of all services to which some valid token grants access."""
        core = self._core()
        lists = [one.given.services for one in core.passes.every(now()) if one.fate == "valid"]
        named, all_of_them = {service for one in lists for service in one}, () in lists
        return {
            one.id: core.shown_name(one)
            for one in core.catalogue.services()
            if all_of_them or one.id in named
        }


class HouseDoor:
    """Runs one LAN gateway and keeps its listeners and mDNS announcement up to date."""

    def __init__(self, gateway: HouseGateway, passes: NodePasses, tell: Callable[[Notice], None]) -> None:
        self._gateway = gateway
        self._passes = passes
        self._tell = tell
        self._chores = Chores()
        self._tending = asyncio.Lock()
        self._complaint = ""
        self._named: tuple[str, ...] = ()
        self._zeroconf: AsyncZeroconf | None = None

    async def open(self) -> None:
        """Start listening and refreshing.

        Raises:
            CollaError: For example `port_in_use`. No listener stays open in that case.
        """
        try:
            await self._gateway.open(home_ips())
        except CollaError:
            await self._gateway.close()
            raise
        self._chores.spawn(self._keep_tending())

    async def close(self) -> None:
        """Close all listeners and withdraw the mDNS announcement."""
        await self._chores.end()
        async with self._tending:
            await asyncio.gather(self._gateway.close(), self._answer_to_name(()))

    async def ways_in(self, password: str) -> tuple[str, dict[str, str]]:
        """Return the login link for an access token, and the LAN addresses of its services.

        Both are empty if the token is invalid or this node has no LAN address.
        """
        await self._tend()
        gateway, holder = self._gateway, self._passes.holder(password)
        if holder is None or not gateway.ips:
            return "", {}
        ip = gateway.ips[0]
        return f"http://{ip}:{gateway.door.port}{PASS_PATH}#{password}", gateway.addresses(holder, ip)

    async def _keep_tending(self) -> None:
        while True:
            wanted = self._passes.multicast and self._gateway.ips and self._passes.opened()
            await self._answer_to_name(self._gateway.ips if wanted else ())
            await asyncio.sleep(TEND_S)
            await self._tend()

    async def _tend(self) -> None:
        async with self._tending:
            try:
                await self._gateway.tend(home_ips())
            except CollaError as error:
                if str(error) != self._complaint:
                    self._tell(Notice("listener_failed", f"The LAN gateway cannot accept connections. {error}"))
                self._complaint = str(error)

    async def _answer_to_name(self, ips: tuple[str, ...]) -> None:
        if ips == self._named:
            return
        self._named, before, self._zeroconf = ips, self._zeroconf, None
        try:
            if before is not None:
                await before.async_close()
            if ips:
                self._zeroconf = AsyncZeroconf(interfaces=list(ips))
                about = AsyncServiceInfo(
                    WEB_TYPE,
                    f"colla-{secrets.token_hex(4)}.{WEB_TYPE}",
                    port=self._gateway.door.port,
                    parsed_addresses=list(ips),
                    server=f"{LOCAL_NAME}.",
                )
                await (await self._zeroconf.async_register_service(about, cooperating_responders=True))
        except (OSError, ZeroconfError) as error:
            log.info("cannot announce %s on this network: %s", LOCAL_NAME, error)
