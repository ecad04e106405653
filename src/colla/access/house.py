"""The LAN gateway, which lets devices without a node use services with an access token (decision 0043).

A phone cannot resolve colla's host names, and programs expect to be served at the root path. Each service
therefore gets its own port, and a front page accepts the token and lists the services.

Invariants:
- A service's port is open only on LAN addresses, and only while some token grants access to the service.
- Without a valid token, no response names the group or a service. Wrong, expired and revoked tokens get the
  same response.
- A token is accepted only from the LAN, or through a proxy on this machine that reports HTTPS. Replicas never
  see its password.
- Cross-origin requests are rejected. Over plain HTTP, browsers send only `Origin`, so a request with a cookie
  but without `Origin` may only read.
- When a token expires or is revoked, its active requests are aborted by the next `reconcile`.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import time
from base64 import b64decode, b64encode
from collections.abc import Sequence
from html import escape
from ipaddress import ip_address
from random import Random
from typing import Protocol
from urllib.parse import parse_qs

import msgspec
from aiohttp import web

from colla.access.doorkeeper import PASS_COOKIE
from colla.access.gateway import (
    MADE_ELSEWHERE,
    PAGE_HEADERS,
    Door,
    FrontPage,
    Gateway,
    Notice,
    Refused,
    body_of,
    framed,
    inactive,
    made_by_another_site,
    meaning,
    parcel_of,
    response,
    split_host,
    wants_websocket,
)
from colla.access.interface import ForPass, Resolver, Tunnels, listen, listen_preferring, preferred_port
from colla.model.errors import CollaError
from colla.model.ids import ServiceId

HOME = "home"
"""The listener address that stands for all current LAN addresses of this machine."""
LOCAL_NAME = "colla.local"
PASS_PATH = "/.colla/pass"
"""The path at which a browser submits a token.

Links carry the password after `#`, which browsers do not send.
"""
SERVICE_PORTS_MAX = 128

PASS_NEEDED = Notice(
    401,
    "token_required",
    "Access token required",
    "The request has no valid access token. The token may have expired or been revoked.",
    "A member can create one with `colla token create`. Use its password with any user name.",
)
NOT_AT_HOME = Notice(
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
li a,input,button{display:block;width:100%;margin:.6rem 0;padding:.9rem 1.1rem;font:inherit;color:inherit;background:none;
border:1px solid var(--soft);border-radius:.8rem;text-decoration:none;overflow-wrap:anywhere}li a,button{font-weight:600}
button{background:var(--ink);color:var(--page)}</style>"""
_FORM = f"""<form method="post" action="{PASS_PATH}"><label>Access token password\n<input name="password" required autocomplete="off" autocapitalize="none" spellcheck="false"></label>\n<button>Log in</button></form><script>{_SCRIPT}</script>"""
_HEADERS = PAGE_HEADERS | {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'self'; "
    f"script-src 'sha256-{b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()}'",
    # With `no-referrer`, a form's `Origin` header would be "null".
    "Referrer-Policy": "same-origin",
    "Server": "colla",
}
_FORWARDED = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-Ip")


class Holder(msgspec.Struct, frozen=True):
    """The holder of a valid access token. If `services` is empty, the token grants access to all services."""

    name: str
    group: str
    services: tuple[ServiceId, ...]
    expires_s: float

    def may_use(self, service: ServiceId) -> bool:
        """Return whether the token grants access to `service`."""
        return not self.services or service in self.services


class KnownPasses(Protocol):
    """Read access to the node's local records of access tokens. No method uses the network."""

    def holder(self, password: str) -> Holder | None:
        """Return the holder of the token with this password, or None if the token is not valid."""
        ...

    def showing(self, password: str, service: ServiceId) -> ForPass:
        """Return the credential that is sent to the replica's node in place of the password."""
        ...

    def opened(self) -> dict[ServiceId, str]:
        """Return the services that any valid token may access, as service ID -> host name."""
        ...


class HouseGateway(Gateway):
    """A gateway with one contributed listener that accepts access tokens from devices on the LAN.

    Call `open` once, and then `reconcile` every few seconds, never concurrently.
    """

    def __init__(
        self, resolver: Resolver, tunnels: Tunnels, rng: Random, door: Door, passes: KnownPasses
    ) -> None:
        super().__init__(resolver, tunnels, rng)
        self.door = door
        self.ips: tuple[str, ...] = ()
        """The LAN addresses at which devices can reach the gateway."""
        self._passes = passes
        # Cookies are shared among ports, and this machine may run gateways for other groups.
        self._cookie = f"{PASS_COOKIE}{door.port}"
        self._names: dict[ServiceId, str] = {}
        self._listening: dict[tuple[str, ServiceId | None], asyncio.Server] = {}
        self._served_at: dict[tuple[str, int], ServiceId] = {}
        self._under_way: dict[asyncio.Transport, str] = {}

    async def open(self, home_ips: Sequence[str]) -> None:
        """Open the front page and the service ports on this machine's LAN addresses.

        Raises:
            CollaError: A port could not be opened.
        """
        if self.door.address != HOME:
            await self.listen(self.door)
        await self.tend(home_ips)

    async def tend(self, home_ips: Sequence[str]) -> None:
        """Open and close ports to match the current tokens and `lan_ips`, and abort requests with invalid
        tokens.

        Raises:
            CollaError: A port could not be opened. All other changes have been applied.
        """
        ended = {one for one in set(self._under_way.values()) if self._passes.holder(one) is None}
        for transport, password in self._under_way.items():
            if password in ended:
                transport.abort()
        self.ips = tuple(ip for ip in home_ips if self.door.address in (HOME, "0.0.0.0", "::", ip))
        self._names = dict(list(self._passes.opened().items())[:SERVICE_PORTS_MAX]) if self.ips else {}
        front = [None] if self.door.address == HOME else []
        wanted = dict.fromkeys((ip, service) for ip in self.ips for service in (*front, *self._names))
        for gone in self._listening.keys() - wanted:
            self._shut(self._listening.pop(gone))
        self._served_at = {at: one for at, one in self._served_at.items() if (at[0], one) in wanted}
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
            listener = listen(ip, self.door.port, "the gateway", "--gateway")
        else:
            (listener,) = listen_preferring(ip, preferred_port(service), "the gateway")
            self._served_at[listener.getsockname()] = service
        self._listening[ip, service] = await self._open(self.door, listener)

    def addresses(self, holder: Holder, ip: str) -> dict[str, str]:
        """Return the URLs at `ip` of the services that `holder` may use, by service name."""
        here = [
            (one, port) for (at, port), one in self._served_at.items() if at == ip and holder.may_use(one)
        ]
        return dict(sorted((self._names[one], f"http://{ip}:{port}/") for one, port in here))

    async def _answer_otherwise(
        self, request: web.BaseRequest, target: str, host: str
    ) -> web.StreamResponse | None:
        ip, port = request.get_extra_info("sockname", ("", 0))[:2]
        ip = ip.removeprefix("::ffff:")
        front = port == self.door.port
        by_local_name = (split_host(host) or ("",))[0] == LOCAL_NAME
        if front:
            no_service = by_local_name or isinstance(meaning([host], public_only=True), FrontPage)
            if ip not in self.ips or not no_service or (target != PASS_PATH and not _came_safely(request)):
                return None
        if not _came_safely(request):
            raise Refused(NOT_AT_HOME)
        if by_local_name:
            # Any device can claim this mDNS name, so redirect to the IP address before setting a cookie.
            return web.Response(status=307, headers=_HEADERS | {"Location": f"http://{ip}:{port}/"})
        if target == PASS_PATH:
            return await self._take_pass(request, host)
        for password, typed in (
            (_basic_password(request), True),
            (request.cookies.get(self._cookie, ""), False),
        ):
            if (holder := self._holder(password)) is None:
                continue
            if front:
                return self._front_page(holder, ip)
            service = self._served_at.get((ip, port))
            if service is not None and holder.may_use(service):
                return await self._serve(request, target, host, service, password, typed)
        return self._pass_needed(request)

    def _holder(self, password: str) -> Holder | None:
        return self._passes.holder(password) if _PASSWORD.fullmatch(password) else None

    async def _serve(
        self, request: web.BaseRequest, target: str, host: str, service: ServiceId, password: str, typed: bool
    ) -> web.StreamResponse:
        """Proxy an authenticated request to `service`, after checking that it is not cross-site."""
        name, transport = self._names[service], request.transport
        located = self._resolver.locate(name)
        if located is None or located.service != service or transport is None:
            return self._pass_needed(request)
        reads = request.method in ("GET", "HEAD") and not wants_websocket(request)
        vouched = reads or typed or "Origin" in request.headers
        if not vouched or made_by_another_site(request.method, request.headers, host, located.origins):
            raise Refused(MADE_ELSEWHERE)
        if not located.active:
            raise Refused(inactive(located, tell=False))
        # Browsers treat all ports of an address as one site, so another service's page could embed this one
        # with its cookie.
        apart = [
            ("Cross-Origin-Resource-Policy", "same-origin"),
            ("Content-Security-Policy", "frame-ancestors 'self'"),
        ]
        asks = self._passes.showing(password, service)
        self._under_way[transport] = password
        try:
            parcel = await parcel_of(
                request,
                target,
                host,
                name,
                asks=asks,
                proxied=_by_https(request),
                authorization=not typed,
                home=located.home,
            )
            return await self._carry(request, parcel, located, apart)
        finally:
            del self._under_way[transport]

    async def _take_pass(self, request: web.BaseRequest, host: str) -> web.Response:
        if request.method != "POST":
            return _form(200)
        if "Origin" not in request.headers or made_by_another_site("POST", request.headers, host):
            raise Refused(MADE_ELSEWHERE)
        body, _, _ = await body_of(request)
        password = parse_qs(body[:256].decode("latin-1")).get("password", [""])[0].replace(" ", "")
        holder = self._holder(password)
        if holder is None:
            return _form(403, "That access token is not valid. It may be mistyped, expired or revoked.")
        answer = web.Response(status=303, headers=_HEADERS | {"Location": "/"})
        left_s = int(holder.expires_s - time.time())
        answer.set_cookie(
            self._cookie, password, max_age=left_s, httponly=True, samesite="Lax", secure=_by_https(request)
        )
        return answer

    def _front_page(self, holder: Holder, ip: str) -> web.Response:
        found = self.addresses(holder, ip)
        links = "".join(f'<li><a href="{url}">{escape(name)}</a></li>' for name, url in found.items())
        until = time.strftime("%d %B %Y", time.localtime(holder.expires_s))
        body = f"<p>For {escape(holder.name)}, until {until}.</p>"
        return _page(
            200, holder.group, body + (f"<ul>{links}</ul>" if links else "<p>No services are available yet.</p>")
        )

    def _pass_needed(self, request: web.BaseRequest) -> web.Response:
        had_one = self._cookie in request.cookies
        if request.method in ("GET", "POST") and "text/html" in request.headers.get("Accept", ""):
            return _form(403, "Your access token is no longer valid, or does not include this service." if had_one else "")
        answer = response(request, PASS_NEEDED)
        if not had_one:
            answer.headers["WWW-Authenticate"] = 'Basic realm="colla"'
        return answer


def _form(status: int, why: str = "") -> web.Response:
    how = "Scan the QR code that a member of the group shows you, or enter the token's password."
    return _page(status, PASS_NEEDED.title, f"<p>{why} {how}</p>{_FORM}")


def _page(status: int, title: str, body: str) -> web.Response:
    text = framed(title, f"{_STYLE}<h1>{escape(title)}</h1>{body}")
    return web.Response(status=status, text=text, content_type="text/html", headers=_HEADERS)


def _basic_password(request: web.BaseRequest) -> str:
    """Return the password from HTTP Basic authentication (RFC 7617), or "" if there is none."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    try:
        return b64decode(encoded).decode("latin-1").partition(":")[2] if scheme.lower() == "basic" else ""
    except ValueError:
        return ""


def _by_https(request: web.BaseRequest) -> bool:
    """Return whether the request comes from a proxy on this machine that reports HTTPS."""
    here = request.remote == request.get_extra_info("sockname", ("",))[0]
    return bool(here) and request.headers.get("X-Forwarded-Proto", "").lower() == "https"


def _came_safely(request: web.BaseRequest) -> bool:
    if any(name in request.headers for name in _FORWARDED):
        return _by_https(request)
    return request.remote is not None and ip_address(request.remote.removeprefix("::ffff:")).is_private
