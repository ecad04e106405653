"""Runs the contributed LAN gateway, and builds the links with which phones reach a LAN's gateways.

The gateway follows changes to the group's access tokens and to this node's addresses. All gateways of a LAN
answer for the names of the group and its tokens (`lan_name`), and any one works.

Invariants:
- A gateway that lacks one of the group's ports answers for those names only while no other one does.
- It answers for the name of an app with its own login only while it serves that app.
- It answers for a name for HTTPS only while it has a certificate.
"""

import asyncio
import random
from collections.abc import Callable

from msgspec.structs import replace

from colla.api.tokens import AccessLink
from colla.core.contract.effects import LocalEvent
from colla.core.node import Core
from colla.gateway.lan import LanGateway
from colla.gateway.lan_sign_in import format_origin, list_service_urls
from colla.gateway.sign_in_pages import TOKEN_PATH
from colla.gateway.token_auth import TokenHolder
from colla.model import finding_kinds as kinds
from colla.model.contribution import LAN_ADDRESS
from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix
from colla.model.ids import GroupId, NodeId, ServiceId
from colla.model.lan import derive_app_lan_name, derive_lan_name
from colla.model.text import ELSEWHERE
from colla.node.ingress.lan_name import LanNameResponder, look_up_lan_name
from colla.node.ingress.lan_root import GatewayCertificate, list_certified_gateways
from colla.node.ingress.token_lookup import NodeAccessTokens
from colla.node.links.addresses import host_names, list_lan_ips, local_ips
from colla.tasks import BackgroundTasks

REFRESH_S = 2.0
NO_NAME_WARNING = Finding(
    "warning",
    kinds.NO_LAN_NAME.code,
    "No node answers for the group's name on this LAN, because multicast DNS is off or blocked. The link "
    "therefore works only while this node is on and keeps its address.",
)

NO_HTTPS_WARNING = Finding(
    "warning",
    kinds.NO_LAN_NAME.code,
    "No gateway answers for the group's https name on this LAN, so the link does not work here yet.",
    "It needs a member's LAN gateway with colla 0.3 or later and multicast DNS, which --no-lan switches off. "
    "Where there is none, create the token with --unencrypted.",
)


class LanGatewayManager:
    """Runs the HTTP reverse proxy through which devices in the LAN that do not run colla open services.

    It moves the listeners when this node's addresses change, and answers for the group's name.
    """

    def __init__(
        self,
        gateway: LanGateway,
        access_tokens: NodeAccessTokens,
        certificate: GatewayCertificate,
        notify: Callable[[LocalEvent], None],
        vpn_addresses: tuple[str, ...] = (),
    ) -> None:
        self.gateway = gateway
        self._vpn_addresses = vpn_addresses
        self._access_tokens = access_tokens
        self._certificate = certificate
        self._notify = notify
        self._tasks = BackgroundTasks()
        self._refresh_lock = asyncio.Lock()
        self._last_error = ""
        self._responder = LanNameResponder(access_tokens.lan_name, access_tokens.home_port)
        # It answers for apps while the group's name is left to others. zeroconf needs some listed name.
        unused_name = derive_lan_name(GroupId(random.randbytes(16)))
        self._app_responder = LanNameResponder(unused_name, access_tokens.home_port)
        self.offered_apps: list[ServiceId] = []
        """The apps with their own login whose ports are open here, and for whose names this node answers."""

    @property
    def lan_ip(self) -> str:
        """The address at which phones on the LAN reach this gateway, or "" if it has none."""
        ports = self.gateway.ports
        return next((ip for ip in ports.ips if ip not in ports.vpn_ips), "")

    @property
    def answers_name(self) -> bool:
        """Whether this gateway answers for the group's name now."""
        return bool(self._responder.ip)

    def list_findings(self) -> list[Finding]:
        """Return a warning for each of the group's ports that this gateway lacks now."""
        hint = "Meanwhile, this node serves phones only if no other one on its LAN does."
        findings = [
            Finding("warning", kinds.LAN_PORT_TAKEN.code, problem, hint) for problem in self.gateway.problems
        ]
        if self._last_error:
            fixes = (Fix("change_gateway_port"),)
            findings.append(Finding("warning", kinds.LAN_GATEWAY_FAILED.code, self._last_error, fixes=fixes))
        if self._certificate.error:
            hint = "It tries again every few seconds."
            findings.append(Finding("warning", kinds.LAN_GATEWAY_FAILED.code, self._certificate.error, hint))
        return findings

    async def open(self, *, may_open_later: bool = False) -> None:
        """Listen on this node's LAN addresses, and follow changes to them in the background.

        Args:
            may_open_later: For the address `lan`, whether to warn about a taken port and keep trying it.
                Another port would not do, because phones have saved this one.
        Raises:
            CollaError: For example `port_in_use`. No listener stays open in that case.
        """
        try:
            await self.gateway.open(*self._list_ips())
        except CollaError as error:
            if not may_open_later or error.code != "port_in_use":
                await self.gateway.close()
                raise
        self._tasks.spawn_restarting(self._refresh_periodically)

    async def close(self) -> None:
        """Close all listeners and withdraw the mDNS announcement."""
        await self._tasks.cancel_and_wait()
        async with self._refresh_lock:
            await asyncio.gather(
                self.gateway.close(), self._responder.answer_with(""), self._app_responder.answer_with("")
            )

    async def refresh(self) -> None:
        """Bring the ports, the certificate and the answers for the names up to date."""
        async with self._refresh_lock:
            try:
                await self.gateway.reconcile(*self._list_ips())
            except CollaError as error:
                text = f"The LAN gateway cannot accept connections. {error}"
                if text != self._last_error:
                    self._notify(LocalEvent("lan_gateway_failed", text))
                self._last_error = text
            else:
                self._last_error = ""
            self.gateway.tls = await self._certificate.refresh()
            await self._update_answers()

    async def _update_answers(self) -> None:
        tokens = self._access_tokens
        await self._responder.answer_with(await self._choose_answer())
        opened = self.gateway.ports.list_open(self.lan_ip) if tokens.multicast else {}
        apps = [service for service in tokens.list_own_login_apps() if service in opened]
        addresses = tokens.list_app_addresses()
        app_names = [derive_app_lan_name(app) for app in apps if not addresses[app].is_https_only]
        # An ended token's name leads to a page that says what to do.
        names = tokens.list_lan_names(only_valid=False)
        if self.gateway.tls is not None:
            app_names += [addresses[app].name for app in apps if addresses[app].name]
            names += [tokens.https_name, tokens.pairing_name]
        self._responder.set_unlisted_names([*names, *app_names])
        await self._app_responder.answer_with(self.lan_ip if apps and not self.answers_name else "")
        self._app_responder.set_unlisted_names(app_names)
        self.offered_apps = apps if self.answers_name or self._app_responder.ip else []

    async def _choose_answer(self) -> str:
        ip = self.lan_ip if self._access_tokens.multicast else ""
        if ip and self.gateway.problems:
            # A gateway without a certificate cannot stand in for this one.
            name = self._access_tokens.https_name if self.gateway.tls else self._access_tokens.lan_name
            responders = await look_up_lan_name(name, ip)
            if any(other != ip for other in responders):
                return ""
        return ip

    def _list_ips(self) -> tuple[list[str], list[str]]:
        """Return this node's LAN addresses, and those of the named VPN addresses that it has now."""
        if not self._vpn_addresses:
            return list_lan_ips(), []
        own = [ip for kind in local_ips() for ip in kind]
        return list_lan_ips(), [ip for ip in self._vpn_addresses if ip in own]

    async def _refresh_periodically(self) -> None:
        while True:
            await self.refresh()
            # Without jitter, two gateways that lack a port could keep yielding to each other.
            await asyncio.sleep(REFRESH_S * random.uniform(0.5, 1.5))


async def build_https_link(
    core: Core, tokens: NodeAccessTokens, manager: LanGatewayManager | None, password: str
) -> AccessLink | None:
    """Return how a device with the group's root uses a token's HTTPS password on a LAN, or None if invalid.

    The link is the same in every home. Its findings are about this one, which takes about a second to ask.
    """
    if manager is not None:
        await manager.refresh()
    own_ip = manager.lan_ip if manager else ""
    others = await _find_other_gateways(core, tokens, own_ip)
    if (holder := tokens.find_holder(password)) is None:
        return None
    # Another gateway may need a few more seconds to answer for the name of a new root.
    answering = [node for node in list_certified_gateways(core) if node in others.values()]
    is_able = manager is not None and manager.gateway.tls is not None and bool(own_ip and tokens.multicast)
    findings = manager.list_findings() if manager else []
    # A gateway that lacks a port is silent while another answers, but would still take over.
    if is_able and manager is not None and (manager.answers_name or answering):
        answering.append(core.identity.node)
    if not answering:
        findings.append(NO_HTTPS_WARNING)
    elif len(answering) == 1:
        findings.append(_warn_about_single_gateway(core.node_name(answering[0])))
    link = f"{format_origin(tokens.https_name, tokens.home_port, 'https')}{TOKEN_PATH}#{password}"
    urls = list_service_urls(tokens.list_accessible_services(), holder, tokens.https_name, "https")
    return AccessLink("lan", link, urls, tuple(findings), password, needs_root=True)


def build_vpn_links(
    tokens: NodeAccessTokens, manager: LanGatewayManager | None, password: str
) -> list[AccessLink]:
    """Return how a device uses a token's LAN password in each VPN of this node's gateway, if it has one."""
    if manager is None or (holder := tokens.find_holder(password)) is None:
        return []
    port = manager.gateway.config.port
    return [_build_link(tokens, holder, "vpn", ip, port, password) for ip in manager.gateway.ports.vpn_ips]


def _build_link(
    tokens: NodeAccessTokens, holder: TokenHolder, network: str, host: str, port: int, password: str
) -> AccessLink:
    link = f"{format_origin(host, port)}{TOKEN_PATH}#{password}"
    urls = list_service_urls(tokens.list_accessible_services(), holder, host)
    return AccessLink(network, link, urls, password=password)


async def build_unencrypted_links(
    core: Core, tokens: NodeAccessTokens, manager: LanGatewayManager | None, password: str
) -> list[AccessLink]:
    """Return how a device uses a token's LAN password over plain HTTP: by its name, and by an address.

    This asks the LAN which gateways answer, so it takes about a second. The result is empty if the token is
    invalid, or if neither this node nor another one on its LAN is a gateway.

    Args:
        manager: This node's gateway, or None if it has none.
    """
    if manager is not None:
        await manager.refresh()
    own_ip = manager.lan_ip if manager else ""
    others = await _find_other_gateways(core, tokens, own_ip)
    holder = tokens.find_holder(password)
    if holder is None:
        return []

    def build(network: str, host: str, port: int, *findings: Finding) -> AccessLink:
        return replace(_build_link(tokens, holder, network, host, port, password), findings=findings)

    problems = manager.list_findings() if manager else []
    findings = list(problems)
    own_port = manager.gateway.config.port if manager else 0
    answering = list(map(core.node_name, others.values()))
    if manager is not None and manager.answers_name:
        answering.append(core.node_name(core.identity.node))
    links = []
    if answering:
        # A gateway that lacks a port is silent while another answers, but would still take over.
        if len(others) + bool(own_ip) == 1:
            findings.append(_warn_about_single_gateway(answering[0]))
        links.append(build("lan", holder.lan_name, tokens.home_port, *findings))
        if others and (problems or not own_ip):
            links.append(build("lan_address", next(iter(others)), tokens.home_port))
        else:
            links.append(build("lan_address", own_ip, own_port))
    elif own_ip:
        links.append(build("lan", own_ip, own_port, *findings, NO_NAME_WARNING))
    return links


async def _find_other_gateways(core: Core, tokens: NodeAccessTokens, own_ip: str) -> dict[str, NodeId]:
    """Return each other online node that answers for the group's name here, by its address."""
    ips = [own_ip] if own_ip else list_lan_ips()
    if not (ips and tokens.multicast and core.context.online_peers()):
        return {}
    responders = await look_up_lan_name(tokens.lan_name, ips[0])
    # Any device can answer, so only the announced addresses of the group's gateways count.
    return {
        ip: node
        for node in core.context.online_peers()
        if (entry := core.presence.entry(node)) and entry.announcement.contribution.gateway
        for ip in host_names(entry.announcement.addresses)
        if ip in responders and ip not in ips
    }


def _warn_about_single_gateway(node_name: str) -> Finding:
    return Finding(
        "warning",
        kinds.SINGLE_LAN_GATEWAY.code,
        f"Only {node_name} answers phones on this LAN, so they lose access here while it is off.",
        f"For failover, run `colla node contribute --gateway {LAN_ADDRESS}:8642`{ELSEWHERE}on a second node "
        "in this home. The link stays the same.",
    )
