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
from ipaddress import ip_address, ip_network

from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from colla.api.tokens import AccessLink
from colla.core.contract.effects import LocalEvent
from colla.gateway.lan import LanGateway
from colla.gateway.lan_sign_in import LOCAL_NAME, format_origin
from colla.gateway.sign_in_pages import TOKEN_PATH
from colla.model.errors import CollaError
from colla.node.ingress.token_lookup import NodeAccessTokens
from colla.node.links.addresses import local_ips
from colla.tasks import BackgroundTasks

log = logging.getLogger(__name__)

REFRESH_S = 2.0
PRIVATE_NETWORKS = tuple(map(ip_network, ("192.168.0.0/16", "10.0.0.0/8", "172.16.0.0/12")))
"""The RFC 1918 ranges, with the most common one for home networks first."""
MDNS_SERVICE_TYPE = "_http._tcp.local."


def list_lan_ips() -> list[str]:
    """Return this node's private IPv4 addresses, the most likely home network first."""
    ips = local_ips()[0]
    return [ip for network in PRIVATE_NETWORKS for ip in ips if ip_address(ip) in network]


class LanGatewayManager:
    """Runs the HTTP reverse proxy through which devices in the LAN that do not run colla open services.

    It moves the listeners when this node's addresses change, and announces the name `colla.local` by
    multicast DNS while an access token is valid for some service.
    """

    def __init__(
        self,
        gateway: LanGateway,
        access_tokens: NodeAccessTokens,
        notify: Callable[[LocalEvent], None],
        vpn_addresses: tuple[str, ...] = (),
    ) -> None:
        self._vpn_addresses = vpn_addresses
        self._gateway = gateway
        self._access_tokens = access_tokens
        self._notify = notify
        self._tasks = BackgroundTasks()
        self._refresh_lock = asyncio.Lock()
        self._last_error = ""
        self._announced_ips: tuple[str, ...] = ()
        self._zeroconf: AsyncZeroconf | None = None

    async def open(self) -> None:
        """Listen on this node's LAN addresses, and follow changes to them in the background.

        Raises:
            CollaError: For example `port_in_use`. No listener stays open in that case.
        """
        try:
            await self._gateway.open(*self._list_ips())
        except CollaError:
            await self._gateway.close()
            raise
        self._tasks.spawn_restarting(self._refresh_periodically)

    async def close(self) -> None:
        """Close all listeners and withdraw the mDNS announcement."""
        await self._tasks.cancel_and_wait()
        async with self._refresh_lock:
            await asyncio.gather(self._gateway.close(), self._announce_mdns(()))

    async def build_access_links(self, password: str) -> list[AccessLink]:
        """Return how a device reaches this gateway with a token: in the LAN, and at each VPN address.

        The result is empty if the token is invalid or this node has none of those addresses.
        """
        await self._refresh()
        gateway = self._gateway
        holder = self._access_tokens.find_holder(password)
        if holder is None:
            return []
        return [
            AccessLink(
                "vpn" if ip in gateway.ports.vpn_ips else "lan",
                f"{format_origin(ip, gateway.config.port)}{TOKEN_PATH}#{password}",
                gateway.ports.list_service_urls(holder, ip),
            )
            for ip in dict.fromkeys((*gateway.ports.ips[:1], *gateway.ports.vpn_ips))
        ]

    def _list_ips(self) -> tuple[list[str], list[str]]:
        """Return this node's LAN addresses, and those of the named VPN addresses that it has now."""
        if not self._vpn_addresses:
            return list_lan_ips(), []
        own = [ip for kind in local_ips() for ip in kind]
        return list_lan_ips(), [ip for ip in self._vpn_addresses if ip in own]

    async def _refresh_periodically(self) -> None:
        while True:
            ips = tuple(ip for ip in self._gateway.ports.ips if ip not in self._gateway.ports.vpn_ips)
            wanted = self._access_tokens.multicast and ips and self._access_tokens.list_accessible_services()
            await self._announce_mdns(ips if wanted else ())
            await asyncio.sleep(REFRESH_S)
            await self._refresh()

    async def _refresh(self) -> None:
        async with self._refresh_lock:
            try:
                await self._gateway.reconcile(*self._list_ips())
            except CollaError as error:
                if str(error) != self._last_error:
                    self._notify(
                        LocalEvent(
                            "lan_gateway_failed", f"The LAN gateway cannot accept connections. {error}"
                        )
                    )
                self._last_error = str(error)

    async def _announce_mdns(self, ips: tuple[str, ...]) -> None:
        if ips == self._announced_ips:
            return
        self._announced_ips = ips
        before = self._zeroconf
        self._zeroconf = None
        try:
            if before is not None:
                await before.async_close()
            if ips:
                self._zeroconf = AsyncZeroconf(interfaces=list(ips))
                service_info = AsyncServiceInfo(
                    MDNS_SERVICE_TYPE,
                    f"colla-{secrets.token_hex(4)}.{MDNS_SERVICE_TYPE}",
                    port=self._gateway.config.port,
                    parsed_addresses=list(ips),
                    server=f"{LOCAL_NAME}.",
                )
                await (await self._zeroconf.async_register_service(service_info, cooperating_responders=True))
        except (OSError, ZeroconfError) as error:
            log.info("cannot announce %s on this network: %s", LOCAL_NAME, error)
