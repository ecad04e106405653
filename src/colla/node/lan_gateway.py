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

from blake3 import blake3
from zeroconf import Error as ZeroconfError
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from colla.core.contract.effects import LocalEvent
from colla.core.members.access_tokens import PROOF_CACHE_SIZE, derive_token_key, make_gateway_proof
from colla.core.node import Core
from colla.gateway.interface import TokenCaller
from colla.gateway.lan import LOCAL_NAME, TOKEN_PATH, LanGateway, TokenHolder
from colla.model.errors import CollaError
from colla.model.ids import ServiceId
from colla.node.background import BackgroundTasks
from colla.node.links.addresses import local_ips
from colla.node.runner import now

log = logging.getLogger(__name__)

REFRESH_S = 2.0
PRIVATE_NETWORKS = tuple(map(ip_network, ("192.168.0.0/16", "10.0.0.0/8", "172.16.0.0/12")))
"""The RFC 1918 ranges, with the most common one for home networks first."""
SESSION_CONTEXT = "colla access token sessions 1"
MDNS_SERVICE_TYPE = "_http._tcp.local."


def list_lan_ips() -> list[str]:
    """Return this node's private IPv4 addresses, the most likely home network first."""
    ips = local_ips()[0]
    return [ip for network in PRIVATE_NETWORKS for ip in ips if ip_address(ip) in network]


class NodeAccessTokens:
    """Looks up access tokens (passwords for devices without a node) for the gateway that serves the LAN.

    `multicast` is whether the owner allows this node to announce itself in the LAN.
    """

    def __init__(self, core: Callable[[], Core], *, multicast: bool) -> None:
        self.multicast = multicast
        self.session_key = blake3(core().identity.secret.seed, derive_key_context=SESSION_CONTEXT).digest()
        self._core = core
        self._key = lru_cache(PROOF_CACHE_SIZE)(partial(derive_token_key, core().identity.group))
        self._showing = lru_cache(PROOF_CACHE_SIZE)(make_gateway_proof)

    def find_holder(self, password: str) -> TokenHolder | None:
        """Check a password that a device in the LAN presented, and return what its access token allows.

        The result has the token's name, the group's name, the permitted services and the expiry time. It is
        None if no token has this password, or if the token has expired or was revoked.
        """
        core = self._core()
        found = core.access_tokens.find_valid(self._key(password).public, now())
        if found is None:
            return None
        return TokenHolder(
            found.grant.name, core.membership.group_name, found.grant.services, found.grant.expires_s
        )

    def make_caller(self, password: str, service: ServiceId) -> TokenCaller:
        """Return a signed proof that the holder of the token `password` requests `service` via this node.

        The node that runs the service verifies the proof without learning the password.
        """
        return TokenCaller(self._showing(self._key(password), self._core().identity.node, service))

    def list_accessible_services(self) -> dict[ServiceId, str]:
        """Return the services that a device in the LAN could open with any currently valid access token.

        The result maps service IDs to names. A token that lists no services grants access to all of them.
        """
        core = self._core()
        scopes = [one.grant.services for one in core.access_tokens.list_all(now()) if one.state == "valid"]
        named, grants_all = {service for one in scopes for service in one}, () in scopes
        return {
            one.id: core.display_name(one) for one in core.catalog.services() if grants_all or one.id in named
        }


class LanGatewayManager:
    """Runs the HTTP reverse proxy through which devices in the LAN that do not run colla open services.

    It moves the listeners when this node's addresses change, and announces the name `colla.local` by
    multicast DNS while an access token is valid for some service.
    """

    def __init__(
        self, gateway: LanGateway, access_tokens: NodeAccessTokens, notify: Callable[[LocalEvent], None]
    ) -> None:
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
            await self._gateway.open(list_lan_ips())
        except CollaError:
            await self._gateway.close()
            raise
        self._tasks.spawn_restarting(self._refresh_periodically)

    async def close(self) -> None:
        """Close all listeners and withdraw the mDNS announcement."""
        await self._tasks.cancel_and_wait()
        async with self._refresh_lock:
            await asyncio.gather(self._gateway.close(), self._announce_mdns(()))

    async def build_access_links(self, password: str) -> tuple[str, dict[str, str]]:
        """Return the URLs to show to someone who is given an access token for a device in the LAN.

        Args:
            password: The access token's secret.

        Returns:
            The URL that logs a browser in with the token, and the URL of each service that the token may
            open, by service name. Both are empty if the token is invalid or this node has no LAN address.
        """
        await self._refresh()
        gateway, holder = self._gateway, self._access_tokens.find_holder(password)
        if holder is None or not gateway.ips:
            return "", {}
        ip = gateway.ips[0]
        return f"http://{ip}:{gateway.config.port}{TOKEN_PATH}#{password}", gateway.list_service_urls(
            holder, ip
        )

    async def _refresh_periodically(self) -> None:
        while True:
            wanted = (
                self._access_tokens.multicast
                and self._gateway.ips
                and self._access_tokens.list_accessible_services()
            )
            await self._announce_mdns(self._gateway.ips if wanted else ())
            await asyncio.sleep(REFRESH_S)
            await self._refresh()

    async def _refresh(self) -> None:
        async with self._refresh_lock:
            try:
                await self._gateway.reconcile(list_lan_ips())
            except CollaError as error:
                if str(error) != self._last_error:
                    self._notify(
                        LocalEvent("listener_failed", f"The LAN gateway cannot accept connections. {error}")
                    )
                self._last_error = str(error)

    async def _announce_mdns(self, ips: tuple[str, ...]) -> None:
        if ips == self._announced_ips:
            return
        self._announced_ips, before, self._zeroconf = ips, self._zeroconf, None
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
