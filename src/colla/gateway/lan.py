"""The LAN gateway, which lets devices without a node use services with an access token.

A phone cannot resolve colla's host names, and programs expect to be served at the root path. Each service
therefore gets its own port, and a front page accepts the token and lists the services. This module opens and
closes the ports, and `lan_sign_in` authorizes their requests.

Invariants:
- A service's port is open only on LAN addresses and on the VPN addresses that the owner has named, and only
  while some token grants access to the service.
- A port never passes to another service, because browsers cannot be told to clear a plain HTTP origin.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from itertools import islice
from random import Random

from colla.gateway.browser_state import OriginHistory
from colla.gateway.interface import (
    PORT_TRIES_MAX,
    SERVICE_PORTS,
    Resolver,
    TunnelOpener,
    listen,
    preferred_port,
)
from colla.gateway.lan_sign_in import LanPortTable, LanSignIn
from colla.gateway.listener import ListenerConfig
from colla.gateway.request_counts import RequestCounter
from colla.gateway.server import Gateway
from colla.gateway.sign_in import HttpsSignIn, RemoteDashboardHandler
from colla.gateway.stages.authorize import DashboardHandler
from colla.gateway.token_auth import AccessTokenLookup
from colla.model.contribution import LAN_ADDRESS
from colla.model.errors import CollaError
from colla.model.ids import ServiceId

SERVICE_PORTS_MAX = 128


class LanGateway(Gateway):
    """A gateway that lets devices on the LAN, such as phones, use services with an access token.

    Call `open` once, and then `reconcile` every few seconds, never concurrently.
    """

    def __init__(
        self,
        resolver: Resolver,
        tunnels: TunnelOpener,
        rng: Random,
        config: ListenerConfig,
        tokens: AccessTokenLookup,
        origins: OriginHistory | None = None,
        *,
        requests: RequestCounter | None = None,
        dashboard: RemoteDashboardHandler | None = None,
        deploy_handler: DashboardHandler | None = None,
    ) -> None:
        self.config = config
        self.ports = LanPortTable(config.port)
        sign_in = LanSignIn(resolver, tokens, self.ports, HttpsSignIn(resolver, tokens, dashboard))
        super().__init__(
            resolver,
            tunnels,
            rng,
            origins=origins,
            requests=requests,
            token_authorizer=sign_in,
            deploy_handler=deploy_handler,
        )
        self._tokens = tokens
        self._listening: dict[tuple[str, ServiceId | None], asyncio.Server] = {}

    async def open(self, lan_ips: Sequence[str], vpn_ips: Sequence[str] = ()) -> None:
        """Start listening: on the configured port for the login page, and on one port per accessible service.

        A service is accessible if some valid access token may use it. At most `SERVICE_PORTS_MAX` get a port.

        Args:
            lan_ips: The current IP addresses of this machine on the LAN.
            vpn_ips: Those of the VPN addresses named by the owner that this machine has now.

        Raises:
            CollaError: A port could not be opened.
        """
        if self.config.address != LAN_ADDRESS:
            await self.listen(self.config)
        await self.reconcile(lan_ips, vpn_ips)

    async def reconcile(self, lan_ips: Sequence[str], vpn_ips: Sequence[str] = ()) -> None:
        """Open and close ports, so that each service that a valid access token may use has one on the LAN.

        Call this every few seconds. The arguments are those of `open`.

        Raises:
            CollaError: A port could not be opened. All other changes have been applied.
        """
        listened = (LAN_ADDRESS, "0.0.0.0", "::")
        lan_ips = [ip for ip in lan_ips if self.config.address in (*listened, ip) and ip not in vpn_ips]
        self.ports.ips = (*lan_ips, *vpn_ips)
        self.ports.vpn_ips = tuple(vpn_ips)
        self.ports.names = (
            dict(list(self._tokens.list_accessible_services().items())[:SERVICE_PORTS_MAX])
            if self.ports.ips
            else {}
        )
        fronts = [(ip, None) for ip in self.ports.ips if not self._has_front_listener(ip)]
        wanted = dict.fromkeys(
            [*fronts, *((ip, service) for ip in self.ports.ips for service in self.ports.names)]
        )
        for gone in self._listening.keys() - wanted:
            self._close_listener(self._listening.pop(gone))
        self.ports.service_by_address = {
            at: service for at, service in self.ports.service_by_address.items() if (at[0], service) in wanted
        }
        failures = []
        for ip, service in wanted:
            try:
                if (ip, service) not in self._listening:
                    await self._open_port(ip, service)
            except CollaError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    def _has_front_listener(self, ip: str) -> bool:
        """Return whether the listener on the configured address also accepts connections to `ip`."""
        return self.config.address in (ip, "::") or (self.config.address == "0.0.0.0" and ":" not in ip)

    async def _open_port(self, ip: str, service: ServiceId | None) -> None:
        if service is None:
            listener = listen(ip, self.config.port, "the gateway", "--gateway")
        else:
            listener = self._listen_for_service(ip, service)
            self.ports.service_by_address[listener.getsockname()[:2]] = service
        port = listener.getsockname()[1]
        self._listening[ip, service] = await self._open(self.config, listener)
        if service is not None:
            await self._origins.bind(f"lan {port}", service)

    def _listen_for_service(self, ip: str, service: ServiceId) -> socket.socket:
        """Listen on the first free port, from the service's preferred one, that no other service has had."""
        start = SERVICE_PORTS.index(preferred_port(service))
        ports = (*SERVICE_PORTS[start:], *SERVICE_PORTS[:start])
        unused = (port for port in ports if self._origins.is_available(f"lan {port}", service))
        *first, last = islice(unused, PORT_TRIES_MAX)
        for port in first:
            try:
                return listen(ip, port, "the gateway")
            except CollaError as error:
                if error.code != "port_in_use":
                    raise
        return listen(ip, last, "the gateway")
