"""A contributed gateway as the phones in its house see it: a front page that takes a pass, and a port for each service (decision 0043).

A phone knows no name of ours, and programs want the root of an address for themselves: so the port says which service is meant. Invariants:

- Ports of services are open on addresses of a home network only, and only while a pass opens their service.
- Without a pass that counts, nothing names the group or a service; wrong, expired and revoked ones are answered alike.
- A pass counts from a home network, or through a proxy on this computer that says it spoke HTTPS. No program sees its password.
- What a page of another origin sends is refused. Over plain HTTP browsers say `Origin` and nothing else: a cookie without it only reads.
- What is under way when a pass ends is cut off at the next `tend`.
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
"""As the address of a door: those that this computer has in home networks, whichever they are at the time."""
LOCAL_NAME = "colla.local"
PASS_PATH = "/.colla/pass"
"""Where a browser shows a pass; a link has the password behind `#`, which browsers do not send."""
SERVICE_PORTS_MAX = 128

PASS_NEEDED = Notice(
    401,
    "token_required",
    "This needs a pass",
    "None was shown that counts here. It may have expired, or was taken back.",
    "A member gives one with `colla token create`. Its password goes with any user name.",
)
NOT_AT_HOME = Notice(
    403,
    "outside_lan",
    "Not from outside",
    "On its way through the Internet anybody could read a pass.",
    "Use the network of the house, or an address with https.",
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
_FORM = f"""<form method="post" action="{PASS_PATH}"><label>Password of the pass
<input name="password" required autocomplete="off" autocapitalize="none" spellcheck="false"></label>
<button>Come in</button></form><script>{_SCRIPT}</script>"""
_HEADERS = PAGE_HEADERS | {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'self'; "
    f"script-src 'sha256-{b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()}'",
    # Without any referrer a form's `Origin` is "null".
    "Referrer-Policy": "same-origin",
    "Server": "colla",
}
_FORWARDED = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-Ip")


class Holder(msgspec.Struct, frozen=True):
    """Who showed a pass that counts. No `services`: all."""

    name: str
    group: str
    services: tuple[ServiceId, ...]
    expires_s: float

    def may_use(self, service: ServiceId) -> bool:
        return not self.services or service in self.services


class KnownPasses(Protocol):
    """What the node knows of passes now, without asking anybody."""

    def holder(self, password: str) -> Holder | None:
        """None unless the pass counts."""
        ...

    def showing(self, password: str, service: ServiceId) -> ForPass:
        """What the serving node is shown instead of the password."""
        ...

    def opened(self) -> dict[ServiceId, str]:
        """The services that some pass opens, with the names that locate them."""
        ...


class HouseGateway(Gateway):
    """A gateway with one contributed door, which `open` opens; whoever made it calls `tend` every few seconds, never twice at once."""

    def __init__(
        self, resolver: Resolver, tunnels: Tunnels, rng: Random, door: Door, passes: KnownPasses
    ) -> None:
        super().__init__(resolver, tunnels, rng)
        self.door = door
        self.ips: tuple[str, ...] = ()
        """Where phones reach the door."""
        self._passes = passes
        # Cookies know no ports, and the computer may have doors of other groups.
        self._cookie = f"{PASS_COOKIE}{door.port}"
        self._names: dict[ServiceId, str] = {}
        self._listening: dict[tuple[str, ServiceId | None], asyncio.Server] = {}
        self._served_at: dict[tuple[str, int], ServiceId] = {}
        self._under_way: dict[asyncio.Transport, str] = {}

    async def open(self, home_ips: Sequence[str]) -> None:
        """Raises `CollaError` as `listen`."""
        if self.door.address != HOME:
            await self.listen(self.door)
        await self.tend(home_ips)

    async def tend(self, home_ips: Sequence[str]) -> None:
        """Follow the passes and this computer's addresses. Raises `CollaError` for a port that stays shut, when the rest is done."""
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
        """Where the holder finds each service, by its name."""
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
            # Any device may answer to that name: it gets no cookie.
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
        """`typed`: the password came by Basic authentication, not as a cookie."""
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
        # To a browser all ports of an address are one site: the page of another service could embed this, cookie and all.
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
            return _form(403, "That pass does not count: it is mistyped, has expired, or was taken back.")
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
            200, holder.group, body + (f"<ul>{links}</ul>" if links else "<p>There is nothing here yet.</p>")
        )

    def _pass_needed(self, request: web.BaseRequest) -> web.Response:
        had_one = self._cookie in request.cookies
        if request.method in ("GET", "POST") and "text/html" in request.headers.get("Accept", ""):
            return _form(403, "Your pass has ended, or is not for this." if had_one else "")
        answer = response(request, PASS_NEEDED)
        if not had_one:
            answer.headers["WWW-Authenticate"] = 'Basic realm="colla"'
        return answer


def _form(status: int, why: str = "") -> web.Response:
    how = "Scan the code that a member of the group shows you, or type its password."
    return _page(status, PASS_NEEDED.title, f"<p>{why} {how}</p>{_FORM}")


def _page(status: int, title: str, body: str) -> web.Response:
    text = framed(title, f"{_STYLE}<h1>{escape(title)}</h1>{body}")
    return web.Response(status=status, text=text, content_type="text/html", headers=_HEADERS)


def _basic_password(request: web.BaseRequest) -> str:
    """Of RFC 7617; "" where there is none."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    try:
        return b64decode(encoded).decode("latin-1").partition(":")[2] if scheme.lower() == "basic" else ""
    except ValueError:
        return ""


def _by_https(request: web.BaseRequest) -> bool:
    """Whether a proxy on this very computer says so."""
    here = request.remote == request.get_extra_info("sockname", ("",))[0]
    return bool(here) and request.headers.get("X-Forwarded-Proto", "").lower() == "https"


def _came_safely(request: web.BaseRequest) -> bool:
    if any(name in request.headers for name in _FORWARDED):
        return _by_https(request)
    return request.remote is not None and ip_address(request.remote.removeprefix("::ffff:")).is_private
