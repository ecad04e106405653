"""The LAN gateway, which lets devices without a node use services with an access token (decision 0043).

A phone cannot resolve colla's host names, and programs expect to be served at the root path. Each service
therefore gets its own port, and a front page accepts the token and lists the services. Requests for a domain
are left to `sign_in`.

Invariants:
- A service's port is open only on LAN addresses and on the VPN addresses that the owner has named, and only
  while some token grants access to the service.
- A port never passes to another service, because browsers cannot be told to clear a plain HTTP origin.
- Without a valid token, no response names the group or a service. Wrong, expired and revoked tokens get the
  same response.
- A token is accepted only from the LAN, at such a VPN address, or through a proxy that reports HTTPS.
  Replicas never see its password, and a browser's cookie holds a session instead of it (`token_sessions`).
- Cross-origin requests are rejected. Over plain HTTP, browsers send only `Origin`, so a request with a cookie
  but without `Origin` may only read.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import islice
from random import Random

from aiohttp import web

from colla.gateway.browser_state import OriginHistory
from colla.gateway.interface import (
    PORT_TRIES_MAX,
    SERVICE_PORTS,
    Resolver,
    TunnelOpener,
    listen,
    preferred_port,
)
from colla.gateway.local_auth import TOKEN_COOKIE_PREFIX
from colla.gateway.server import (
    FrontPageHost,
    GatewayErrorPage,
    GatewayRejectionError,
    ListenerConfig,
    classify_host,
    make_error_response,
    split_host,
)
from colla.gateway.sign_in import (
    ISOLATION_HEADERS,
    TOKEN_REQUIRED,
    AccessTokenLookup,
    SignInGateway,
    TokenCredential,
    TokenHolder,
    check_token_request,
    read_form,
)
from colla.gateway.sign_in_pages import (
    LAN_PAGE_HEADERS,
    TOKEN_INVALID,
    TOKEN_PATH,
    make_confirmation,
    make_page,
    make_token_form,
    render_service_list,
)
from colla.gateway.token_sessions import create_session, read_session
from colla.gateway.visitors import UNKNOWN_ADDRESS, Visitor, find_visitor
from colla.model.contribution import LAN_ADDRESS
from colla.model.errors import CollaError
from colla.model.ids import ServiceId

LOCAL_NAME = "colla.local"
SERVICE_PORTS_MAX = 128

OUTSIDE_LAN = GatewayErrorPage(
    403,
    "outside_lan",
    "Not available outside the LAN",
    "Over plain HTTP on the Internet, anyone could read the access token.",
    "Connect to the gateway's LAN, or use an https address. For a VPN, the gateway's owner must name "
    "its address with --vpn-address.",
)

_FORWARDED = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-Ip")


class LanGateway(SignInGateway):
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
    ) -> None:
        super().__init__(resolver, tunnels, rng, tokens, origins)
        self.config = config
        self.ips: tuple[str, ...] = ()
        """The addresses at which devices can reach the gateway: those on the LAN, then `vpn_ips`."""
        self.vpn_ips: tuple[str, ...] = ()
        # Cookies are shared among ports, and this machine may run gateways for other groups.
        self._cookie = f"{TOKEN_COOKIE_PREFIX}{config.port}"
        self._names: dict[ServiceId, str] = {}
        self._listening: dict[tuple[str, ServiceId | None], asyncio.Server] = {}
        self._service_by_address: dict[tuple[str, int], ServiceId] = {}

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
        self.ips = (*lan_ips, *vpn_ips)
        self.vpn_ips = tuple(vpn_ips)
        self._names = (
            dict(list(self._tokens.list_accessible_services().items())[:SERVICE_PORTS_MAX])
            if self.ips
            else {}
        )
        fronts = [(ip, None) for ip in self.ips if not self._has_front_listener(ip)]
        wanted = dict.fromkeys([*fronts, *((ip, service) for ip in self.ips for service in self._names)])
        for gone in self._listening.keys() - wanted:
            self._close_listener(self._listening.pop(gone))
        self._service_by_address = {
            at: service for at, service in self._service_by_address.items() if (at[0], service) in wanted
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
            self._service_by_address[listener.getsockname()[:2]] = service
        port = listener.getsockname()[1]
        self._listening[ip, service] = await self._open(self.config, listener)
        if service is not None:
            await self._browsers.history.bind(f"lan {port}", service)

    def _listen_for_service(self, ip: str, service: ServiceId) -> socket.socket:
        """Listen on the first free port, from the service's preferred one, that no other service has had."""
        start = SERVICE_PORTS.index(preferred_port(service))
        ports = (*SERVICE_PORTS[start:], *SERVICE_PORTS[:start])
        unused = (port for port in ports if self._browsers.history.is_available(f"lan {port}", service))
        *first, last = islice(unused, PORT_TRIES_MAX)
        for port in first:
            try:
                return listen(ip, port, "the gateway")
            except CollaError as error:
                if error.code != "port_in_use":
                    raise
        return listen(ip, last, "the gateway")

    def list_service_urls(self, holder: TokenHolder, ip: str) -> dict[str, str]:
        """Return the URL of each service, by name, that the holder of an access token may use from the LAN.

        Only services with an open port on `ip`, one of this machine's LAN addresses, are included.
        """
        here = [
            (service, port)
            for (at, port), service in self._service_by_address.items()
            if at == ip and holder.may_use(service)
        ]
        return dict(sorted((self._names[service], format_origin(ip, port) + "/") for service, port in here))

    async def _route_before_host(
        self, request: web.BaseRequest, target: str, host: str, visitor: Visitor
    ) -> web.StreamResponse | None:
        ip, port = request.get_extra_info("sockname", ("", 0))[:2]
        ip = ip.removeprefix("::ffff:")
        front = port == self.config.port
        by_local_name = (split_host(host) or ("",))[0] == LOCAL_NAME
        if front and not (
            ip in self.ips
            and (by_local_name or isinstance(classify_host([host], public_only=True), FrontPageHost))
        ):
            return await super()._route_before_host(request, target, host, visitor)
        if not visitor.is_proxied and _is_local_https_proxy(request):
            visitor = find_visitor(request, (visitor.address,))
        if not _is_safe_transport(request, visitor, via_vpn=ip in self.vpn_ips):
            if front and target != TOKEN_PATH:
                return None
            raise GatewayRejectionError(OUTSIDE_LAN)
        if by_local_name:
            # Any device can claim this mDNS name, so redirect to the IP address before setting a cookie.
            return web.Response(
                status=307, headers=LAN_PAGE_HEADERS | {"Location": format_origin(ip, port) + "/"}
            )
        if target == TOKEN_PATH:
            return await self._handle_token_login(request, visitor)
        cookie = request.cookies.get(self._cookie, "")
        cookie = read_session(self._tokens.session_key, cookie).decode()
        passwords = self._list_passwords(request)
        passwords.append((cookie, "cookie"))
        for password, source in passwords:
            if (holder := self._authenticate(password)) is None:
                continue
            if front:
                listed = render_service_list(
                    holder.name, holder.expires_s, self.list_service_urls(holder, ip)
                )
                return make_page(200, holder.group, listed, LAN_PAGE_HEADERS)
            service = self._service_by_address.get((ip, port))
            if service is not None and holder.may_use(service):
                credential = self._make_credential(password, source, service)
                return await self._serve(request, target, host, service, credential, visitor)
        return self._require_token(request)

    async def _serve(
        self,
        request: web.BaseRequest,
        target: str,
        host: str,
        service: ServiceId,
        credential: TokenCredential,
        visitor: Visitor,
    ) -> web.StreamResponse:
        """Proxy an authenticated request to `service`, after checking that it is not cross-site."""
        located = self._resolver.locate(self._names[service])
        if located is None or located.service != service:
            return self._require_token(request)
        check_token_request(request, host, located, credential, visitor)
        return await self._serve_token(request, target, host, located, credential, visitor, ISOLATION_HEADERS)

    async def _handle_token_login(self, request: web.BaseRequest, visitor: Visitor) -> web.Response:
        if request.method != "POST":
            # Over plain HTTP, a browser does not say whether a page opened the link (login CSRF).
            session = read_session(self._tokens.session_key, request.cookies.get(self._cookie, ""))
            is_signed_in = self._authenticate(session.decode()) is not None
            return make_token_form(200, "", LAN_PAGE_HEADERS, trusts_link=not is_signed_in)
        fields = await read_form(request)
        password = fields.get("password", "").replace(" ", "")
        holder = self._authenticate(password)
        if holder is None:
            return make_token_form(403, TOKEN_INVALID, LAN_PAGE_HEADERS, trusts_link=False)
        if fields.get("confirmed") == "no":
            return make_confirmation(holder.name, holder.member, password, "")
        reply = web.Response(status=303, headers=LAN_PAGE_HEADERS | {"Location": "/"})
        reply.headers.add(*self._build_session_header(visitor, password, holder))
        return reply

    def _build_session_header(self, visitor: Visitor, password: str, holder: TokenHolder) -> tuple[str, str]:
        """Return the Set-Cookie header of a new session, which lasts as long as the token."""
        session = create_session(self._tokens.session_key, password.encode())
        attributes = f"Max-Age={int(holder.expires_s - time.time())}; Path=/; HttpOnly; SameSite=Lax"
        secure = "; Secure" if visitor.scheme == "https" else ""
        return "Set-Cookie", f"{self._cookie}={session}; {attributes}{secure}"

    def _require_token(self, request: web.BaseRequest) -> web.Response:
        had_cookie = self._cookie in request.cookies
        if request.method in ("GET", "POST") and "text/html" in request.headers.get("Accept", ""):
            why = "Your access token is no longer valid, or does not include this service."
            return make_token_form(403, why if had_cookie else "", LAN_PAGE_HEADERS)
        reply = make_error_response(request, TOKEN_REQUIRED)
        if not had_cookie:
            reply.headers["WWW-Authenticate"] = 'Basic realm="colla"'
        return reply


def format_origin(ip: str, port: int) -> str:
    """Return the URL of a port on an IPv4 or IPv6 address, without a path."""
    return f"http://[{ip}]:{port}" if ":" in ip else f"http://{ip}:{port}"


def _is_local_https_proxy(request: web.BaseRequest) -> bool:
    """Return whether the request comes from a proxy on this machine that reports HTTPS."""
    here = request.remote == request.get_extra_info("sockname", ("",))[0]
    return bool(here) and request.headers.get("X-Forwarded-Proto", "").lower() == "https"


def _is_safe_transport(request: web.BaseRequest, visitor: Visitor, *, via_vpn: bool) -> bool:
    """Return whether a token in the request has not crossed the Internet unencrypted."""
    if visitor.is_proxied or any(name in request.headers for name in _FORWARDED):
        return visitor.scheme == "https"
    if visitor.address == UNKNOWN_ADDRESS:
        return False
    # Only the address at which the request arrived tells a VPN from carrier-grade NAT, which uses the same
    # range as Tailscale. A public source address has been forwarded into the VPN from the Internet.
    address = ip_address(visitor.address)
    return address.is_private or (via_vpn and not address.is_global)
