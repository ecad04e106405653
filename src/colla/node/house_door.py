"""The door that this computer contributes, kept in step with the group's passes and the computer's addresses; and its name, `colla.local`.

The name is answered by multicast DNS (RFC 6762) while a pass opens something here. Several gateways of a house all answer: any will do.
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
"""Of RFC 1918, the likeliest for a home's first."""
WEB_TYPE = "_http._tcp.local."


def home_ips() -> list[str]:
    """This computer's addresses in home networks."""
    ips = own_ips()[0]
    return [ip for network in HOME_NETWORKS for ip in ips if ip_address(ip) in network]


class NodePasses:
    """Implements `access.house.KnownPasses`. `multicast`: the owner lets this node announce itself in its network."""

    def __init__(self, core: Callable[[], Core], *, multicast: bool) -> None:
        self.multicast = multicast
        self._core = core
        self._key = lru_cache(PROOFS_KEPT)(partial(key_of, core().identity.group))
        self._showing = lru_cache(PROOFS_KEPT)(showing)

    def holder(self, password: str) -> Holder | None:
        core = self._core()
        found = core.passes.valid(self._key(password).public, now())
        if found is None:
            return None
        return Holder(
            found.given.name, core.membership.group_name, found.given.services, found.given.expires_s
        )

    def showing(self, password: str, service: ServiceId) -> ForPass:
        return ForPass(self._showing(self._key(password), self._core().identity.node, service))

    def opened(self) -> dict[ServiceId, str]:
        core = self._core()
        lists = [one.given.services for one in core.passes.every(now()) if one.fate == "valid"]
        named, all_of_them = {service for one in lists for service in one}, () in lists
        return {
            one.id: core.shown_name(one)
            for one in core.catalogue.services()
            if all_of_them or one.id in named
        }


class HouseDoor:
    """Tends one gateway from `open` to `close`."""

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
        """Raises `CollaError` (`port_in_use`, …), and then nothing is open."""
        try:
            await self._gateway.open(home_ips())
        except CollaError:
            await self._gateway.close()
            raise
        self._chores.spawn(self._keep_tending())

    async def close(self) -> None:
        await self._chores.end()
        async with self._tending:
            await asyncio.gather(self._gateway.close(), self._answer_to_name(()))

    async def ways_in(self, password: str) -> tuple[str, dict[str, str]]:
        """The link that lets a browser in with this pass, and the addresses of its services; none where no phone gets here."""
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
                    self._tell(Notice("listener_failed", f"Phones cannot get in here. {error}"))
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
            log.info("%s is not answered on this network: %s", LOCAL_NAME, error)
