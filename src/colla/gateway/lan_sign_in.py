"""Access tokens on the LAN: authorizes the requests to the ports that `lan` has opened (decision 0167).

The group's home port and the configured port accept a token and list its services. Each other port leads to
one service. The configured port leaves other host names to `sign_in`, and all other ports refuse them.

An app with its own login needs no token at its own name and port, directly from the LAN. It authenticates
those requests and checks their origin itself. The invariants apply to all other requests.

Invariants:
- Without a valid token, no response names the group or a service. Wrong, expired and revoked tokens get the
  same response.
- Only a token's LAN password is accepted, and only directly from the LAN or at a named VPN address, never
  through a proxy. Replicas never see it, and a browser's cookie holds a session instead (`token_sessions`).
- A token works only at its own name and at IP addresses, and no response reveals that name. What a stranger
  has left in a browser for one token's name therefore cannot reach another token.
- A session works at every LAN gateway of the group.
- Cross-origin requests are rejected. Over plain HTTP, browsers send only `Origin`, so a request with a cookie
  but without `Origin` may only read.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address

from aiohttp import web
from msgspec.structs import replace

from colla.gateway.error_pages import (
    CROSS_SITE_REQUEST,
    HOST_FOREIGN,
    GatewayErrorPage,
    GatewayRejectionError,
    make_error_response,
)
from colla.gateway.hosts import FrontPageHost, classify_host
from colla.gateway.interface import OWN_LOGIN_CALLER, Resolver
from colla.gateway.local_auth import TOKEN_COOKIE_PREFIX
from colla.gateway.sign_in import HttpsSignIn, read_form
from colla.gateway.sign_in_pages import (
    ICON_PATH,
    LAN_PAGE_HEADERS,
    MANIFEST_PATH,
    SERVICE_ICON_PATH,
    TOKEN_INVALID,
    TOKEN_PATH,
    make_confirmation,
    make_home_page,
    make_icon,
    make_manifest,
    make_page,
    make_service_icon,
    make_token_form,
)
from colla.gateway.stages.authorize import TokenGrant
from colla.gateway.stages.identify import IncomingRequest, wants_websocket
from colla.gateway.token_auth import (
    COOKIE_LIFETIME_S,
    TOKEN_REQUIRED,
    AccessTokenLookup,
    TokenAuthenticator,
    TokenCredential,
    TokenHolder,
    is_forged,
    list_passwords,
    wants_page,
)
from colla.gateway.token_sessions import create_session, read_session
from colla.gateway.visitors import UNKNOWN_ADDRESS, Visitor, has_proxy_headers
from colla.model.ids import ServiceId
from colla.model.lan import derive_app_lan_name, is_lan_name, preferred_port

OUTSIDE_LAN = GatewayErrorPage(
    403,
    "outside_lan",
    "Not available outside the LAN",
    "This address serves only devices that connect directly from the gateway's own network.",
    "Connect to that network, or use the group's https address. For a VPN, the gateway's owner must name "
    "its address with --vpn-address.",
)
APP_NAME_CLOSED = GatewayErrorPage(
    403,
    "not_allowed",
    "This address is closed",
    "This gateway does not serve the app to clients without an access token.",
    "The app's owner can run `colla inspect SERVICE` to see why.",
)
LAN_HOST_FOREIGN = replace(HOST_FOREIGN, hint="Use the address that came with your access token.")
NAME_WITHOUT_TOKEN = """<p>This address does not work. Its access token may have expired or been revoked.</p>
<p>Ask a member of the group to renew it, or for a new QR code. A new code leads to a new address, so then
close this page, and remove it from your home screen.</p>"""


class LanPortTable:
    """The open ports of a LAN gateway. `LanGateway` writes the table, and `LanSignIn` reads it.

    Attributes:
        front_port: The port that the owner has configured.
        ips: The addresses at which devices can reach the gateway: those on the LAN, then `vpn_ips`.
        names: The host name of each service that should have a port.
        service_by_address: The service at each IP address and port.
    """

    def __init__(self, front_port: int) -> None:
        self.front_port = front_port
        self.ips: tuple[str, ...] = ()
        self.vpn_ips: tuple[str, ...] = ()
        self.names: dict[ServiceId, str] = {}
        self.service_by_address: dict[tuple[str, int], ServiceId] = {}

    def list_open(self, ip: str) -> dict[ServiceId, str]:
        """Return the host name of each service whose port is open on `ip`."""
        here = (service for (at, _), service in self.service_by_address.items() if at == ip)
        return {service: self.names[service] for service in here if service in self.names}


class LanSignIn:
    """The `TokenAuthorizer` of a LAN gateway. It passes requests for other names than its own to `https`."""

    def __init__(
        self, resolver: Resolver, tokens: AccessTokenLookup, ports: LanPortTable, https: HttpsSignIn
    ) -> None:
        self._resolver = resolver
        self._tokens = tokens
        self._ports = ports
        self._https = https
        self._authenticator = TokenAuthenticator(tokens, on_lan=True)
        # Cookies are shared among the ports of an IP address, which may also serve other groups.
        self._cookie = TOKEN_COOKIE_PREFIX + tokens.lan_name.removesuffix(".local")

    async def authorize(self, incoming: IncomingRequest) -> TokenGrant | web.StreamResponse | None:
        """Return a grant, a page of the sign-in, or None if the request continues without a token.

        Raises:
            GatewayRejectionError: The request comes from outside the LAN or from another site, or names a
                host that is foreign or closed to it.
        """
        request = incoming.request
        ip, port = request.get_extra_info("sockname", ("", 0))[:2]
        ip = ip.removeprefix("::ffff:")
        is_front = port == self._ports.front_port
        if is_front and not (ip in self._ports.ips and _names_this_machine(incoming)):
            return await self._https.authorize(incoming)
        if not _is_from_lan(request, incoming.visitor, via_vpn=ip in self._ports.vpn_ips):
            if is_front and incoming.target != TOKEN_PATH:
                return None
            raise GatewayRejectionError(OUTSIDE_LAN)
        if not _names_this_machine(incoming):
            # The owner of any other name can point it here while their page is open (DNS rebinding).
            raise GatewayRejectionError(LAN_HOST_FOREIGN)
        outcome = await self._authorize_on_lan(incoming, ip, port)
        if isinstance(outcome, web.Response) and self._must_close(incoming):
            outcome.force_close()
        return outcome

    def _authenticate(self, incoming: IncomingRequest, password: str) -> TokenHolder | None:
        """Return the holder of the token with this LAN password, if it works at the request's host."""
        holder = self._authenticator.authenticate(password)
        if holder is not None and is_lan_name(incoming.host_name) and incoming.host_name != holder.lan_name:
            return None
        return holder

    def _ask_for_password(
        self, incoming: IncomingRequest, status: int, why: str, *, trusts_link: bool = True
    ) -> web.Response:
        """Return the form for a password, or a page without one if no token works at the request's host."""
        name = incoming.host_name
        if is_lan_name(name) and name not in self._tokens.list_lan_names(only_valid=True):
            # A stranger's script at this name could read the next token's password as it is typed.
            return make_page(403, "Scan a new code", NAME_WITHOUT_TOKEN, LAN_PAGE_HEADERS)
        return make_token_form(status, why, LAN_PAGE_HEADERS, trusts_link=trusts_link)

    def _must_close(self, incoming: IncomingRequest) -> bool:
        """Return whether the client must not keep its connection for later requests.

        A computer that loses power closes no connection. A phone that reused one would wait for minutes, and
        not look up the name again.
        """
        return is_lan_name(incoming.host_name) and not wants_websocket(incoming.request)

    async def _authorize_on_lan(
        self, incoming: IncomingRequest, ip: str, port: int
    ) -> TokenGrant | web.Response:
        request = incoming.request
        is_home = port in (self._ports.front_port, self._tokens.home_port)
        service = self._ports.service_by_address.get((ip, port))
        if service is not None and incoming.host_name == derive_app_lan_name(service):
            return self._authorize_own_client(incoming, service, ip)
        if incoming.target == TOKEN_PATH:
            return await self._handle_token_login(incoming)
        if is_home and incoming.target == ICON_PATH:
            return make_icon()
        cookie = read_session(self._tokens.session_key, request.cookies.get(self._cookie, "")).decode()
        passwords = list_passwords(request)
        passwords.append((cookie, "cookie"))
        for password, source in passwords:
            if (holder := self._authenticate(incoming, password)) is None:
                continue
            renewed = self._format_cookie(password) if source == "cookie" and wants_page(request) else ""
            if is_home:
                reply = await self._serve_home(incoming, holder, ip)
                if renewed:
                    reply.headers.add("Set-Cookie", renewed)
                return reply
            if service is not None and holder.may_use(service):
                credential = self._authenticator.make_credential(password, source, service)
                return self._authorize_service(incoming, service, credential._replace(cookie=renewed))
        return self._require_token(incoming)

    def _authorize_own_client(self, incoming: IncomingRequest, service: ServiceId, ip: str) -> TokenGrant:
        """Grant anonymous access to an app with its own login. Raises `GatewayRejectionError`."""
        name = self._tokens.list_own_login_apps().get(service)
        located = self._resolver.locate(name) if name else None
        if located is None or located.service != service or ip in self._ports.vpn_ips:
            raise GatewayRejectionError(APP_NAME_CLOSED)
        return self._authenticator.make_grant(
            incoming.request,
            located,
            TokenCredential(OWN_LOGIN_CALLER, "none", lambda: service in self._tokens.list_own_login_apps()),
            incoming.visitor,
            is_isolated=False,
            has_reusable_origin=False,
            closes_connection=self._must_close(incoming),
        )

    async def _serve_home(self, incoming: IncomingRequest, holder: TokenHolder, ip: str) -> web.Response:
        host = incoming.host_name if is_lan_name(incoming.host_name) else ip
        urls = list_service_urls(self._ports.list_open(ip), holder, host)
        if incoming.target == MANIFEST_PATH:
            return make_manifest(holder.group)
        if incoming.target.startswith(SERVICE_ICON_PATH):
            return await make_service_icon(self._tokens, incoming.target, urls)
        return make_home_page(holder, urls, over_https=False)

    def _authorize_service(
        self, incoming: IncomingRequest, service: ServiceId, credential: TokenCredential
    ) -> TokenGrant | web.Response:
        """Grant an authenticated request access to `service`, after checking that it is not cross-site."""
        visitor = incoming.visitor
        located = self._resolver.locate(self._ports.names.get(service, ""))
        if located is None or located.service != service:
            return self._require_token(incoming)
        if is_forged(incoming, located, credential, visitor):
            raise GatewayRejectionError(CROSS_SITE_REQUEST)
        return self._authenticator.make_grant(
            incoming.request,
            located,
            credential,
            visitor,
            is_isolated=True,
            has_reusable_origin=False,
            closes_connection=self._must_close(incoming),
        )

    async def _handle_token_login(self, incoming: IncomingRequest) -> web.Response:
        request = incoming.request
        if request.method != "POST":
            # Over plain HTTP, a browser does not say whether a page opened the link (login CSRF).
            session = read_session(self._tokens.session_key, request.cookies.get(self._cookie, ""))
            is_signed_in = self._authenticate(incoming, session.decode()) is not None
            return self._ask_for_password(incoming, 200, "", trusts_link=not is_signed_in)
        fields = await read_form(request)
        password = fields.get("password", "").replace(" ", "")
        holder = self._authenticate(incoming, password)
        if holder is None:
            why = f"{TOKEN_INVALID} A password works only at the address that came with it."
            return self._ask_for_password(incoming, 403, why, trusts_link=False)
        if fields.get("confirmed") == "no":
            return make_confirmation(holder.name, holder.member, password, "")
        reply = web.Response(status=303, headers=LAN_PAGE_HEADERS | {"Location": "/"})
        reply.headers.add("Set-Cookie", self._format_cookie(password))
        return reply

    def _format_cookie(self, password: str) -> str:
        """Return the Set-Cookie value of a new session. Each page sets one, so that it lasts while used."""
        session = create_session(self._tokens.session_key, password.encode())
        return f"{self._cookie}={session}; Max-Age={COOKIE_LIFETIME_S}; Path=/; HttpOnly; SameSite=Lax"

    def _require_token(self, incoming: IncomingRequest) -> web.Response:
        request = incoming.request
        had_cookie = self._cookie in request.cookies
        if request.method in ("GET", "POST") and "text/html" in request.headers.get("Accept", ""):
            why = "Your access token is no longer valid, or does not include this app."
            return self._ask_for_password(incoming, 403, why if had_cookie else "")
        reply = make_error_response(request, TOKEN_REQUIRED)
        if not had_cookie:
            reply.headers["WWW-Authenticate"] = 'Basic realm="colla"'
        return reply


def format_origin(host: str, port: int) -> str:
    """Return the URL of a port on a name, an IPv4 address or an IPv6 address, without a path."""
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def list_service_urls(names: Mapping[ServiceId, str], holder: TokenHolder, host: str) -> dict[str, str]:
    """Return the URL at `host` of each service in `names` that the holder may use, sorted by name."""
    urls = {
        name: format_origin(host, preferred_port(service)) + "/"
        for service, name in names.items()
        if holder.may_use(service)
    }
    return dict(sorted(urls.items()))


def _names_this_machine(incoming: IncomingRequest) -> bool:
    """Return whether the request's host is one of colla's LAN names, an IP address or `localhost`."""
    return is_lan_name(incoming.host_name) or isinstance(
        classify_host([incoming.host], public_only=True), FrontPageHost
    )


def _is_from_lan(request: web.BaseRequest, visitor: Visitor, *, via_vpn: bool) -> bool:
    """Return whether the request has come directly from a private network."""
    # A proxy or tunnel has a private address, whoever its visitor is. That holds also if it is not trusted.
    if visitor.is_proxied or has_proxy_headers(request):
        return False
    if visitor.address == UNKNOWN_ADDRESS:
        return False
    # Only the address at which the request arrived tells a VPN from carrier-grade NAT, which uses the same
    # range as Tailscale. A public source address has been forwarded into the VPN from the Internet.
    address = ip_address(visitor.address)
    return address.is_private or (via_vpn and not address.is_global)
