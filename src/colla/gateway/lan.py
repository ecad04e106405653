"""The LAN gateway, which lets devices without a node use services with an access token (decision 0043).

A phone cannot resolve colla's host names, and programs expect to be served at the root path. Each service
therefore gets its own port, and a front page accepts the token and lists the services.

Invariants:
- A service's port is open only on LAN addresses, and only while some token grants access to the service.
- A port never passes to another service, because browsers cannot be told to clear a plain HTTP origin.
- Without a valid token, no response names the group or a service. Wrong, expired and revoked tokens get the
  same response.
- A token is accepted only from the LAN, or through a proxy on this machine that reports HTTPS. Replicas never
  see its password, and a browser's cookie holds a session instead of it (`token_sessions`).
- Cross-origin requests are rejected. Over plain HTTP, browsers send only `Origin`, so a request with a cookie
  but without `Origin` may only read.
- When a token expires or is revoked, its active requests are aborted by the next `reconcile`.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import socket
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from html import escape
from ipaddress import ip_address
from itertools import islice
from random import Random
from typing import Protocol
from urllib.parse import parse_qs

import msgspec
from aiohttp import web

from colla.gateway.browser_state import OriginHistory
from colla.gateway.http1 import Headers
from colla.gateway.interface import (
    PORT_TRIES_MAX,
    SERVICE_PORTS,
    Resolver,
    TokenCaller,
    TunnelOpener,
    listen,
    preferred_port,
)
from colla.gateway.local_auth import TOKEN_COOKIE_PREFIX
from colla.gateway.server import (
    CROSS_SITE_REQUEST,
    PAGE_HEADERS,
    FrontPageHost,
    Gateway,
    GatewayErrorPage,
    GatewayRejectionError,
    ListenerConfig,
    build_upstream_request,
    classify_host,
    inactive_service_page,
    is_cross_site_request,
    make_error_response,
    read_request_body,
    render_page,
    split_host,
    wants_websocket,
)
from colla.gateway.token_sessions import SESSION_PREFIX, create_session, read_session
from colla.gateway.visitors import Visitor, find_visitor
from colla.model.errors import CollaError
from colla.model.ids import ServiceId

LAN_ADDRESS = "home"
"""The listener address that stands for all current LAN addresses of this machine."""
LOCAL_NAME = "colla.local"
TOKEN_PATH = "/.colla/token"
"""The path at which a browser submits a token.

Links carry the password after `#`, which browsers do not send.
"""
SERVICE_PORTS_MAX = 128

TOKEN_REQUIRED = GatewayErrorPage(
    401,
    "token_required",
    "Access token required",
    "The request has no valid access token. The token may have expired or been revoked.",
    "A member can create one with `colla token create NAME`. Use its password with any user name.",
)
OUTSIDE_LAN = GatewayErrorPage(
    403,
    "outside_lan",
    "Not available outside the LAN",
    "Over plain HTTP on the Internet, anyone could read the access token.",
    "Connect to the gateway's LAN, or use an https address.",
)

_PASSWORD = re.compile(r"[A-Za-z0-9 -]{1,64}")
_SCRIPT = """(onhashchange = () => {
  const form = document.forms[0], password = location.hash.slice(1)
  if (!password || location.pathname !== form.getAttribute('action')) return
  history.replaceState(null, '', location.pathname)
  form.password.value = password
  form.submit()
})()"""
_STYLE = """<style>ul{list-style:none;padding:0}label{display:block;margin-top:1.4rem}
li a,input,button{display:block;width:100%;margin:.6rem 0;padding:.9rem 1.1rem;
font:inherit;color:inherit;background:none;
border:1px solid var(--soft);border-radius:.8rem;
text-decoration:none;overflow-wrap:anywhere}li a,button{font-weight:600}
button{background:var(--ink);color:var(--page)}</style>"""
_FORM = f"""<form method="post" action="{TOKEN_PATH}"><label>Access token password
<input name="password" required autocomplete="off" autocapitalize="none" spellcheck="false"></label>
<button>Log in</button></form><script>{_SCRIPT}</script>"""
_HEADERS = PAGE_HEADERS | {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; "
    "base-uri 'none'; form-action 'self'; "
    f"script-src 'sha256-{b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()}'",
    # With `no-referrer`, a form's `Origin` header would be "null".
    "Referrer-Policy": "same-origin",
    "Server": "colla",
}
_FORWARDED = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-Ip")


class TokenHolder(msgspec.Struct, frozen=True):
    """The holder of a valid access token. If `services` is empty, the token grants access to all services.

    Attributes:
        name: The token's name.
        group: The name of the group that issued the token.
        expires_s: When the token expires, in seconds since the Unix epoch.
    """

    name: str
    group: str
    services: tuple[ServiceId, ...]
    expires_s: float

    def may_use(self, service: ServiceId) -> bool:
        """Return whether the token grants access to `service`."""
        return not self.services or service in self.services


class AccessTokenLookup(Protocol):
    """Looks up access tokens, the passwords with which devices without colla use specific services.

    All methods read this node's copy of the group's state and never use the network.
    """

    session_key: bytes
    """32 secret bytes that encrypt this node's session cookies. They stay the same when the node restarts."""

    def find_holder(self, password: str) -> TokenHolder | None:
        """Return the name, permitted services and expiry time of the access token that has this password.

        The result is None if the password is wrong, or if the token has expired or been revoked.
        """
        ...

    def make_caller(self, password: str, service: ServiceId) -> TokenCaller:
        """Return proof that the sender of a request to `service` knows an access token's password.

        The gateway sends this proof to the node that runs the replica, so that the password itself stays
        here.
        """
        ...

    def list_accessible_services(self) -> dict[ServiceId, str]:
        """Return the host name of each service, by ID, that at least one valid access token may use.

        The gateway opens a port on the LAN for each of them.
        """
        ...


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
    ) -> None:
        super().__init__(resolver, tunnels, rng, origins=origins)
        self.config = config
        self.ips: tuple[str, ...] = ()
        """The LAN addresses at which devices can reach the gateway."""
        self._tokens = tokens
        # Cookies are shared among ports, and this machine may run gateways for other groups.
        self._cookie = f"{TOKEN_COOKIE_PREFIX}{config.port}"
        self._names: dict[ServiceId, str] = {}
        self._listening: dict[tuple[str, ServiceId | None], asyncio.Server] = {}
        self._service_by_address: dict[tuple[str, int], ServiceId] = {}
        self._active_requests: dict[asyncio.Transport, str] = {}

    async def open(self, lan_ips: Sequence[str]) -> None:
        """Start listening: on the configured port for the login page, and on one port per accessible service.

        A service is accessible if some valid access token may use it. At most `SERVICE_PORTS_MAX` get a port.

        Args:
            lan_ips: The current IP addresses of this machine on the LAN.

        Raises:
            CollaError: A port could not be opened.
        """
        if self.config.address != LAN_ADDRESS:
            await self.listen(self.config)
        await self.reconcile(lan_ips)

    async def reconcile(self, lan_ips: Sequence[str]) -> None:
        """Open and close ports, so that each service that a valid access token may use has one on the LAN.

        Call this every few seconds. It also aborts requests in progress whose token has expired or been
        revoked.

        Args:
            lan_ips: The current IP addresses of this machine on the LAN.

        Raises:
            CollaError: A port could not be opened. All other changes have been applied.
        """
        ended = {one for one in set(self._active_requests.values()) if self._tokens.find_holder(one) is None}
        for transport, password in self._active_requests.items():
            if password in ended:
                transport.abort()
        self.ips = tuple(ip for ip in lan_ips if self.config.address in (LAN_ADDRESS, "0.0.0.0", "::", ip))
        self._names = (
            dict(list(self._tokens.list_accessible_services().items())[:SERVICE_PORTS_MAX])
            if self.ips
            else {}
        )
        front = [None] if self.config.address == LAN_ADDRESS else []
        wanted = dict.fromkeys((ip, service) for ip in self.ips for service in (*front, *self._names))
        for gone in self._listening.keys() - wanted:
            self._close_listener(self._listening.pop(gone))
        self._service_by_address = {
            at: one for at, one in self._service_by_address.items() if (at[0], one) in wanted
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

    async def _open_port(self, ip: str, service: ServiceId | None) -> None:
        if service is None:
            listener = listen(ip, self.config.port, "the gateway", "--gateway")
        else:
            listener = self._listen_for_service(ip, service)
            self._service_by_address[listener.getsockname()] = service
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
            (one, port)
            for (at, port), one in self._service_by_address.items()
            if at == ip and holder.may_use(one)
        ]
        return dict(sorted((self._names[one], f"http://{ip}:{port}/") for one, port in here))

    async def _route_before_host(
        self, request: web.BaseRequest, target: str, host: str, visitor: Visitor
    ) -> web.StreamResponse | None:
        ip, port = request.get_extra_info("sockname", ("", 0))[:2]
        ip = ip.removeprefix("::ffff:")
        front = port == self.config.port
        by_local_name = (split_host(host) or ("",))[0] == LOCAL_NAME
        if front:
            no_service = by_local_name or isinstance(classify_host([host], public_only=True), FrontPageHost)
            if (
                ip not in self.ips
                or not no_service
                or (target != TOKEN_PATH and not _is_safe_transport(request))
            ):
                return None
        if not _is_safe_transport(request):
            raise GatewayRejectionError(OUTSIDE_LAN)
        if by_local_name:
            # Any device can claim this mDNS name, so redirect to the IP address before setting a cookie.
            return web.Response(status=307, headers=_HEADERS | {"Location": f"http://{ip}:{port}/"})
        if target == TOKEN_PATH:
            return await self._handle_token_login(request, host)
        cookie = request.cookies.get(self._cookie, "")
        extra: Headers = []
        if cookie.startswith(SESSION_PREFIX):
            cookie = read_session(self._tokens.session_key, cookie)
        elif (holder := self._authenticate(cookie)) is not None:
            # Earlier versions stored the password itself in the cookie.
            extra.append(self._build_session_header(request, cookie, holder))
        for password, via_basic_auth in ((_parse_basic_password(request), True), (cookie, False)):
            if (holder := self._authenticate(password)) is None:
                continue
            if front:
                page = self._render_front_page(holder, ip)
                page.headers.extend(extra)
                return page
            service = self._service_by_address.get((ip, port))
            if service is not None and holder.may_use(service):
                return await self._serve(request, target, host, service, password, via_basic_auth, extra)
        return self._require_token(request)

    def _authenticate(self, password: str) -> TokenHolder | None:
        return self._tokens.find_holder(password) if _PASSWORD.fullmatch(password) else None

    async def _serve(
        self,
        request: web.BaseRequest,
        target: str,
        host: str,
        service: ServiceId,
        password: str,
        via_basic_auth: bool,
        extra: Headers,
    ) -> web.StreamResponse:
        """Proxy an authenticated request to `service`, after checking that it is not cross-site."""
        name, transport = self._names[service], request.transport
        located = self._resolver.locate(name)
        if located is None or located.service != service or transport is None:
            return self._require_token(request)
        reads = request.method in ("GET", "HEAD") and not wants_websocket(request)
        is_csrf_safe = reads or via_basic_auth or "Origin" in request.headers
        if not is_csrf_safe or is_cross_site_request(
            request.method, request.headers, host, located.allowed_origins
        ):
            raise GatewayRejectionError(CROSS_SITE_REQUEST)
        if not located.active:
            raise GatewayRejectionError(inactive_service_page(located, show_details=False))
        # Browsers treat all ports of an address as one site, so another service's page could embed this one
        # with its cookie.
        isolation_headers = [
            ("Cross-Origin-Resource-Policy", "same-origin"),
            ("Content-Security-Policy", "frame-ancestors 'self'"),
        ]
        caller = self._tokens.make_caller(password, service)
        visitor = find_visitor(request, (request.remote or "",) if _is_local_https_proxy(request) else ())
        self._active_requests[transport] = password
        try:
            upstream_request = await build_upstream_request(
                request,
                target,
                host,
                name,
                caller=caller,
                visitor=visitor,
                authorization=not via_basic_auth,
                base_url=located.base_url,
            )
            return await self._proxy(request, upstream_request, located, isolation_headers + extra, visitor)
        finally:
            del self._active_requests[transport]

    async def _handle_token_login(self, request: web.BaseRequest, host: str) -> web.Response:
        if request.method != "POST":
            return _render_form(200)
        if "Origin" not in request.headers or is_cross_site_request("POST", request.headers, host):
            raise GatewayRejectionError(CROSS_SITE_REQUEST)
        body, _, _ = await read_request_body(request)
        password = parse_qs(body[:256].decode("latin-1")).get("password", [""])[0].replace(" ", "")
        holder = self._authenticate(password)
        if holder is None:
            return _render_form(
                403, "That access token is not valid. It may be mistyped, expired or revoked."
            )
        reply = web.Response(status=303, headers=_HEADERS | {"Location": "/"})
        reply.headers.add(*self._build_session_header(request, password, holder))
        return reply

    def _build_session_header(
        self, request: web.BaseRequest, password: str, holder: TokenHolder
    ) -> tuple[str, str]:
        """Return the Set-Cookie header of a new session, which lasts as long as the token."""
        session = create_session(self._tokens.session_key, password)
        attributes = f"Max-Age={int(holder.expires_s - time.time())}; Path=/; HttpOnly; SameSite=Lax"
        secure = "; Secure" if _is_local_https_proxy(request) else ""
        return "Set-Cookie", f"{self._cookie}={session}; {attributes}{secure}"

    def _render_front_page(self, holder: TokenHolder, ip: str) -> web.Response:
        found = self.list_service_urls(holder, ip)
        links = "".join(f'<li><a href="{url}">{escape(name)}</a></li>' for name, url in found.items())
        until = time.strftime("%d %B %Y", time.localtime(holder.expires_s))
        body = f"<p>For {escape(holder.name)}, until {until}.</p>"
        return _render_response(
            200,
            holder.group,
            body + (f"<ul>{links}</ul>" if links else "<p>No services are available yet.</p>"),
        )

    def _require_token(self, request: web.BaseRequest) -> web.Response:
        had_cookie = self._cookie in request.cookies
        if request.method in ("GET", "POST") and "text/html" in request.headers.get("Accept", ""):
            return _render_form(
                403,
                "Your access token is no longer valid, or does not include this service."
                if had_cookie
                else "",
            )
        reply = make_error_response(request, TOKEN_REQUIRED)
        if not had_cookie:
            reply.headers["WWW-Authenticate"] = 'Basic realm="colla"'
        return reply


def _render_form(status: int, why: str = "") -> web.Response:
    how = "Scan the QR code that a member of the group shows you, or enter the token's password."
    return _render_response(status, TOKEN_REQUIRED.title, f"<p>{why} {how}</p>{_FORM}")


def _render_response(status: int, title: str, body: str) -> web.Response:
    text = render_page(title, f"{_STYLE}<h1>{escape(title)}</h1>{body}")
    return web.Response(status=status, text=text, content_type="text/html", headers=_HEADERS)


def _parse_basic_password(request: web.BaseRequest) -> str:
    """Return the password from HTTP Basic authentication (RFC 7617), or "" if there is none."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    try:
        return b64decode(encoded).decode("latin-1").partition(":")[2] if scheme.lower() == "basic" else ""
    except ValueError:
        return ""


def _is_local_https_proxy(request: web.BaseRequest) -> bool:
    """Return whether the request comes from a proxy on this machine that reports HTTPS."""
    here = request.remote == request.get_extra_info("sockname", ("",))[0]
    return bool(here) and request.headers.get("X-Forwarded-Proto", "").lower() == "https"


def _is_safe_transport(request: web.BaseRequest) -> bool:
    if any(name in request.headers for name in _FORWARDED):
        return _is_local_https_proxy(request)
    return request.remote is not None and ip_address(request.remote.removeprefix("::ffff:")).is_private
