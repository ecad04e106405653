"""Access tokens on the LAN: authorizes the requests to the ports that `lan` has opened.

The front port accepts a token and lists its services. Each other port leads to one service, whatever the Host
header says. Requests for a domain are left to `sign_in`.

Invariants:
- Without a valid token, no response names the group or a service. Wrong, expired and revoked tokens get the
  same response.
- A token is accepted only from the LAN, at such a VPN address, or through a proxy that reports HTTPS.
  Replicas never see its password, and a browser's cookie holds a session instead of it (`token_sessions`).
- Cross-origin requests are rejected. Over plain HTTP, browsers send only `Origin`, so a request with a cookie
  but without `Origin` may only read.
"""

from __future__ import annotations

import time
from ipaddress import ip_address

from aiohttp import web

from colla.gateway.error_pages import (
    CROSS_SITE_REQUEST,
    GatewayErrorPage,
    GatewayRejectionError,
    make_error_response,
)
from colla.gateway.hosts import FrontPageHost, classify_host
from colla.gateway.interface import Resolver
from colla.gateway.local_auth import TOKEN_COOKIE_PREFIX
from colla.gateway.sign_in import HttpsSignIn, read_form
from colla.gateway.sign_in_pages import (
    LAN_PAGE_HEADERS,
    TOKEN_INVALID,
    TOKEN_PATH,
    make_confirmation,
    make_page,
    make_token_form,
    render_service_list,
)
from colla.gateway.stages.authorize import TokenGrant
from colla.gateway.stages.identify import IncomingRequest
from colla.gateway.token_auth import (
    TOKEN_REQUIRED,
    AccessTokenLookup,
    TokenAuthenticator,
    TokenCredential,
    TokenHolder,
    is_forged,
    list_passwords,
)
from colla.gateway.token_sessions import create_session, read_session
from colla.gateway.visitors import UNKNOWN_ADDRESS, Visitor, find_visitor
from colla.model.ids import ServiceId

LOCAL_NAME = "colla.local"

OUTSIDE_LAN = GatewayErrorPage(
    403,
    "outside_lan",
    "Not available outside the LAN",
    "Over plain HTTP on the Internet, anyone could read the access token.",
    "Connect to the gateway's LAN, or use an https address. For a VPN, the gateway's owner must name "
    "its address with --vpn-address.",
)

_FORWARDED = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-Ip")


class LanPortTable:
    """The open ports of a LAN gateway. `LanGateway` writes the table, and `LanSignIn` reads it.

    Attributes:
        front_port: The port of the page that accepts a token and lists its services.
        ips: The addresses at which devices can reach the gateway: those on the LAN, then `vpn_ips`.
        names: The host name of each service that has a port.
        service_by_address: The service at each IP address and port.
    """

    def __init__(self, front_port: int) -> None:
        self.front_port = front_port
        self.ips: tuple[str, ...] = ()
        self.vpn_ips: tuple[str, ...] = ()
        self.names: dict[ServiceId, str] = {}
        self.service_by_address: dict[tuple[str, int], ServiceId] = {}

    def list_service_urls(self, holder: TokenHolder, ip: str) -> dict[str, str]:
        """Return the URL of each service, by name, that the holder of an access token may use from the LAN.

        Only services with an open port on `ip`, one of this machine's LAN addresses, are included.
        """
        here = [
            (service, port)
            for (at, port), service in self.service_by_address.items()
            if at == ip and holder.may_use(service)
        ]
        return dict(sorted((self.names[service], format_origin(ip, port) + "/") for service, port in here))


class LanSignIn:
    """The `TokenAuthorizer` of a LAN gateway. It passes requests for other names than its own to `https`."""

    def __init__(
        self, resolver: Resolver, tokens: AccessTokenLookup, ports: LanPortTable, https: HttpsSignIn
    ) -> None:
        self._resolver = resolver
        self._tokens = tokens
        self._ports = ports
        self._https = https
        self._authenticator = TokenAuthenticator(tokens)
        # Cookies are shared among ports, and this machine may run gateways for other groups.
        self._cookie = f"{TOKEN_COOKIE_PREFIX}{ports.front_port}"

    async def authorize(self, incoming: IncomingRequest) -> TokenGrant | web.StreamResponse | None:
        """Return a grant, a page of the sign-in, or None if the request continues without a token."""
        request = incoming.request
        ip, port = request.get_extra_info("sockname", ("", 0))[:2]
        ip = ip.removeprefix("::ffff:")
        is_front = port == self._ports.front_port
        if is_front and not (ip in self._ports.ips and _names_this_machine(incoming)):
            return await self._https.authorize(incoming)
        visitor = incoming.visitor
        if not visitor.is_proxied and _is_local_https_proxy(request):
            visitor = find_visitor(request, (visitor.address,))
        if not _is_safe_transport(request, visitor, via_vpn=ip in self._ports.vpn_ips):
            if is_front and incoming.target != TOKEN_PATH:
                return None
            raise GatewayRejectionError(OUTSIDE_LAN)
        if incoming.host_name == LOCAL_NAME:
            # Any device can claim this mDNS name, so redirect to the IP address before setting a cookie.
            return web.Response(
                status=307, headers=LAN_PAGE_HEADERS | {"Location": format_origin(ip, port) + "/"}
            )
        if incoming.target == TOKEN_PATH:
            return await self._handle_token_login(request, visitor)
        cookie = read_session(self._tokens.session_key, request.cookies.get(self._cookie, "")).decode()
        passwords = list_passwords(request)
        passwords.append((cookie, "cookie"))
        for password, source in passwords:
            if (holder := self._authenticator.authenticate(password)) is None:
                continue
            if is_front:
                urls = self._ports.list_service_urls(holder, ip)
                listed = render_service_list(holder.name, holder.expires_s, urls)
                return make_page(200, holder.group, listed, LAN_PAGE_HEADERS)
            service = self._ports.service_by_address.get((ip, port))
            if service is not None and holder.may_use(service):
                credential = self._authenticator.make_credential(password, source, service)
                return self._authorize_service(incoming, service, credential, visitor)
        return self._require_token(request)

    def _authorize_service(
        self, incoming: IncomingRequest, service: ServiceId, credential: TokenCredential, visitor: Visitor
    ) -> TokenGrant | web.Response:
        """Grant an authenticated request access to `service`, after checking that it is not cross-site."""
        located = self._resolver.locate(self._ports.names[service])
        if located is None or located.service != service:
            return self._require_token(incoming.request)
        if is_forged(incoming, located, credential, visitor):
            raise GatewayRejectionError(CROSS_SITE_REQUEST)
        return self._authenticator.make_grant(
            incoming.request, located, credential, visitor, is_isolated=True, has_reusable_origin=False
        )

    async def _handle_token_login(self, request: web.BaseRequest, visitor: Visitor) -> web.Response:
        if request.method != "POST":
            # Over plain HTTP, a browser does not say whether a page opened the link (login CSRF).
            session = read_session(self._tokens.session_key, request.cookies.get(self._cookie, ""))
            is_signed_in = self._authenticator.authenticate(session.decode()) is not None
            return make_token_form(200, "", LAN_PAGE_HEADERS, trusts_link=not is_signed_in)
        fields = await read_form(request)
        password = fields.get("password", "").replace(" ", "")
        holder = self._authenticator.authenticate(password)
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


def _names_this_machine(incoming: IncomingRequest) -> bool:
    """Return whether the request's host is `LOCAL_NAME`, an IP address or `localhost`."""
    return incoming.host_name == LOCAL_NAME or isinstance(
        classify_host([incoming.host], public_only=True), FrontPageHost
    )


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
