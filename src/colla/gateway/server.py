"""The gateway, an HTTP reverse proxy that routes each request to a running replica of a service.

The module owns the listeners and the general path of a request; `listener` adds limits and a fast path. The
private listener (`SERVICE.localhost:PORT`) serves the node's member. A contributed listener serves only
public services, and `lan` adds access tokens to it. The code follows the path of a request: routing by Host,
error pages, the request to the replica, and the response.

Invariants:
- Routing depends only on the Host header. Unknown hosts are rejected, so a foreign web page whose name
  resolves to this machine (DNS rebinding) never reaches a service.
- A contributed listener reveals nothing about the group, not even whether a private service exists.
- Every request gets a response, at the latest when its timeout expires.
- On the private listener, everyone except the member is anonymous and reaches only public services. That
  includes other local users, and cross-site requests from the member's browser unless the service allows
  their origin.
- No `X-Colla-*` or `X-Forwarded-*` header from a client reaches a replica, in any spelling that a program
  might accept.
- A truncated response is never ended cleanly, so the client cannot mistake it for a complete one. A slow
  client causes backpressure on the replica instead of filling memory.
- The gateway's error pages never quote the request, escape all external input, run no scripts and load no
  resources.
"""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import re
import socket
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from html import escape
from random import Random
from typing import Any, assert_never, cast

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from colla.fair_pool import MEMBERS, PUBLIC
from colla.gateway.balancer import ReplicaBalancer
from colla.gateway.browser_state import (
    MARKER_COOKIE_PREFIX,
    BrowserStateCleaner,
    OriginHistory,
    classify_browser_request,
)
from colla.gateway.http1 import HOP_BY_HOP, SAFE_METHODS, Headers, split_header_list
from colla.gateway.interface import (
    ANONYMOUS_CALLER,
    BACKLOG,
    GATEWAY_PORT,
    LOOPBACK,
    MEMBER_CALLER,
    ByteStream,
    CallerClaim,
    ListedService,
    ResolvedService,
    Resolver,
    TunnelOpener,
    is_loopback,
    listen,
    listen_as_localhost,
)
from colla.gateway.listener import GatewayConnection, GatewayHandlers, ListenerServer, PublicTraffic
from colla.gateway.load_control import LoadController, PublicGatewaySettings, RefusalReason
from colla.gateway.local_auth import SESSION_COOKIE, TOKEN_COOKIE_PREFIX, LocalAuthenticator
from colla.gateway.progress import progress_timeout
from colla.gateway.request_counts import RequestCounter
from colla.gateway.route_cache import ProxyRoute, RequestSupervisor, ServiceLookup
from colla.gateway.upstream import (
    SHARED_SESSION,
    StickySession,
    UpstreamClient,
    UpstreamError,
    UpstreamTimeouts,
)
from colla.gateway.upstream_attempt import (
    AttemptPhase,
    BodyUploader,
    UploadFailedError,
    UpstreamAttempt,
    UpstreamRequest,
)
from colla.gateway.url_rewrite import UrlRewriter, mentions_base_url
from colla.gateway.visitors import UNIX_PEER, Visitor, find_visitor, is_trusted_proxy
from colla.gateway.waiting import WaitingClient
from colla.model.errors import CollaError
from colla.model.ids import ServiceId, digest
from colla.platforms.local_sockets import has_peer_closed
from colla.tasks import spawn_linked

LOCAL_SUFFIXES = ("localhost",)
HOST_CHARACTERS_MAX = 253

_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?", re.ASCII)
_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^:\[\]]+)(?::(\d{1,5}))?", re.ASCII)
_LOOPBACK = frozenset(("localhost", "127.0.0.1", "[::1]"))


class FrontPageHost(msgspec.Struct, frozen=True):
    """The result of `classify_host` for a Host header that names this machine instead of a service.

    Examples are `localhost` and `127.0.0.1`. The gateway responds with the dashboard or its own front page.
    """


class ServiceHost(msgspec.Struct, frozen=True):
    """The result of `classify_host` for a Host header that names a service, such as `blog.localhost`.

    Attributes:
        host_name: The name to look up, without the suffix and port, such as `blog`. The service may not
            exist.
    """

    host_name: str


class DomainHost(msgspec.Struct, frozen=True):
    """The result of `classify_host` for a Host header with a custom domain, such as `blog.example.org`.

    The gateway routes the request to the public service that is configured for this domain, if there is one.
    """

    domain: str


class ForeignHost(msgspec.Struct, frozen=True):
    """A Host header that names a host that this gateway does not serve."""

    host: str


class MalformedHost(msgspec.Struct, frozen=True):
    """A Host header that is missing, repeated or invalid."""


HostRoute = FrontPageHost | ServiceHost | DomainHost | ForeignHost | MalformedHost


def split_host(value: str) -> tuple[str, str] | None:
    """Split a Host header into its name and port, or return None if it is malformed.

    The name is in lowercase and has no trailing dot. The port is "" if the header has none.
    """
    match = _HOST.fullmatch(value.strip())
    if match is None or len(match[1]) > HOST_CHARACTERS_MAX + 1:
        return None
    name = match[1].lower().removesuffix(".")
    if not name.startswith("[") and not all(_LABEL.fullmatch(label) for label in name.split(".")):
        return None
    return name, match[2] or ""


def classify_host(
    hosts: list[str], *, public_only: bool = False, suffixes: tuple[str, ...] = LOCAL_SUFFIXES
) -> HostRoute:
    """Decide from a request's Host headers whether it is for a service, a custom domain or the front page.

    This checks only the form of the name, not whether such a service exists. The result is `MalformedHost`
    unless there is exactly one valid header, and `ForeignHost` for a name that must be rejected.

    Args:
        hosts: The values of all Host headers.
        public_only: False for the gateway's loopback port, which accepts only loopback names and names under
            `suffixes`. True for a port that is open to other machines, which also accepts IP addresses, bare
            names (`http://blog/` on a LAN) and custom domains.
        suffixes: The domains under which services are named, such as `localhost` in `blog.localhost`.
    """
    split = split_host(hosts[0]) if len(hosts) == 1 else None
    if split is None:
        return MalformedHost()
    name = split[0]
    if name in _LOOPBACK or name in suffixes:
        return FrontPageHost()
    for suffix in suffixes:
        if name.endswith("." + suffix):
            return ServiceHost(name[: -len(suffix) - 1])
    if not public_only:
        return ForeignHost(name)
    if name.startswith("[") or name.replace(".", "").isdigit():
        return FrontPageHost()
    return DomainHost(name) if "." in name else ServiceHost(name)


# -- the gateway's own pages

PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

_STYLE = """
:root{color-scheme:light dark;--ink:#1d2430;--soft:#677084;--line:#dfe3ea;--page:#f6f7f9}
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ef;--soft:#98a2b5;--line:#2b3240;--page:#12151b}}
*{box-sizing:border-box}body{margin:0;background:var(--page);color:var(--ink);
font:16px/1.55 system-ui,-apple-system,"Segoe UI",Roboto,sans-serif}
main{max-width:44rem;margin:0 auto;padding:3.5rem 1.25rem}
h1{font-size:1.6rem;line-height:1.25;margin:0 0 .4rem}
p{margin:.4rem 0;color:var(--soft)}
details{margin-top:1.6rem;color:var(--soft)}code{font-size:.92em}footer{margin-top:2.4rem;font-size:.85rem;
color:var(--soft)}
"""


class GatewayErrorPage(msgspec.Struct, frozen=True):
    """An error that the gateway returns in place of a service's response. `code` is a stable identifier.

    Attributes:
        status: The HTTP status code.
        hint: What the user can do, or "".
        details: Why each attempt to reach a replica failed.
        retry_after_s: The seconds after which the client should try again, or None.
        is_undelivered: Whether the request certainly has not reached the service.
    """

    status: int
    code: str
    title: str
    text: str
    hint: str = ""
    details: tuple[str, ...] = ()
    retry_after_s: int | None = None
    is_undelivered: bool = False


def render_public_front_page() -> str:
    """Return the HTML front page that other machines see, which reveals nothing about the group."""
    return render_page(
        "Gateway",
        "<h1>colla gateway</h1><p>This node serves a group's public services. Open a service by its "
        "host name.</p>",
    )


def render_error_html(error_page: GatewayErrorPage, method: str) -> str:
    """Render an error as HTML, for a request with this HTTP method."""
    # Refresh only GET requests, because a refresh would submit a form again.
    reload = error_page.retry_after_s is not None and method == "GET"
    body = f"<h1>{escape(error_page.title)}</h1><p>{escape(error_page.text)}</p>"
    if reload:
        body += "<p>This page tries again by itself.</p>"
    elif error_page.is_undelivered and method not in SAFE_METHODS:
        body += "<p>What you sent has not been saved. To send it again, reload this page in a moment.</p>"
    if error_page.hint:
        body += f"<p>{escape(error_page.hint)}</p>"
    if error_page.details:
        lines = "".join(
            f"<p><code>{escape(_replace_unprintable(line))}</code></p>" for line in error_page.details
        )
        body += f"<details><summary>Failed attempts</summary>{lines}</details>"
    return render_page(error_page.title, body, error_page.retry_after_s if reload else None)


def render_error_text(error_page: GatewayErrorPage) -> str:
    """Render an error as plain text, for clients that do not accept HTML."""
    parts = [
        error_page.title,
        error_page.text,
        error_page.hint,
        *("- " + _replace_unprintable(line) for line in error_page.details),
    ]
    return "\n".join(part for part in parts if part) + "\n"


def render_error_json(error_page: GatewayErrorPage) -> str:
    """Render an error as JSON with `code`, `message` and `hint`, like the errors of the local API."""
    return json.dumps(
        {
            "code": error_page.code,
            "message": f"{error_page.title}: {error_page.text}",
            "hint": error_page.hint,
        }
    )


def _replace_unprintable(text: str) -> str:
    """Replace control and bidirectional characters, which could disguise the displayed text."""
    return "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text
    )


def render_page(title: str, body: str, reload_s: int | None = None) -> str:
    """Return a complete HTML page around the HTML fragment `body`.

    It refreshes after `reload_s`, if given.
    """
    reload = f'<meta http-equiv="refresh" content="{reload_s}">' if reload_s else ""
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f"{reload}<title>{escape(title)} · colla</title><style>{_STYLE}</style></head>"
        f"<body><main>{body}<footer>colla gateway</footer></main></body></html>"
    )


RETRY_AFTER_S = 2

HOST_MALFORMED = GatewayErrorPage(
    400,
    "host_malformed",
    "Invalid Host header",
    "The Host header is missing, repeated or malformed, so the request cannot be routed to a service.",
    "Send exactly one Host header, such as SERVICE.localhost.",
)
LOGIN_REQUIRED = GatewayErrorPage(
    403,
    "login_required",
    "Login required",
    "This address is private to the user who runs this node, and this browser or program is not logged in.",
    "If you are that user, run `colla dashboard --login` and open the link that it prints.",
)
CROSS_SITE_REQUEST = GatewayErrorPage(
    403,
    "cross_site_request",
    "Cross-site request blocked",
    "A page from another site sent this request. Other sites cannot access the group's private services.",
    "Open the service at its own address. To allow that site, the owner can add it to `allowed_origins` "
    "in colla.toml.",
)
UPLOAD_FAILED = GatewayErrorPage(
    408,
    "upload_failed",
    "Upload incomplete",
    "The request body did not arrive completely.",
    "Send the request again.",
)
HOST_FOREIGN = GatewayErrorPage(
    421,
    "host_foreign",
    "Unknown host",
    "This gateway does not serve the requested host.",
    "Open http://SERVICE.localhost at the gateway's port, or see its front page at http://localhost.",
)

BUSY_RETRY_AFTER_S = 5
_REFUSALS: dict[RefusalReason, tuple[int, str, str]] = {
    "rate_limited": (429, "Too many requests", "Your address has sent too many requests in a short time."),
    "too_many_requests": (429, "Too many requests", "Your address has too many requests in progress."),
    "overloaded": (503, "The gateway is overloaded", "It receives more requests than it can serve."),
}
# Status 429 would tell the client that the request has had no effect.
TOO_MANY_DOWNLOADS = GatewayErrorPage(
    502,
    "too_many_downloads",
    "Too many downloads",
    "The service has handled the request, but your address has too many downloads to receive the response.",
    "Wait until other downloads have ended. Check the request's effect before you repeat it.",
)


def _make_refusal(request: web.BaseRequest, reason: RefusalReason) -> web.Response:
    status, title, text = _REFUSALS[reason]
    page = GatewayErrorPage(status, reason, title, text, "Try again in a moment.", (), BUSY_RETRY_AFTER_S)
    return make_error_response(request, page)


def unknown_service_page(route: HostRoute, services: Sequence[ListedService]) -> GatewayErrorPage:
    """Return the 404 error for a request whose Host header (parsed as `route`) names no known service.

    The hint suggests up to three similar names from `services`.
    """
    import difflib

    name = route.host_name if isinstance(route, ServiceHost) else ""
    similar = difflib.get_close_matches(name, [service.host_name for service in services], n=3)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else "Check the spelling of the name."
    text = "There is no service with that name here."
    return GatewayErrorPage(404, "service_unknown", "No such service", text, hint)


def inactive_service_page(located: ResolvedService, show_details: bool) -> GatewayErrorPage:
    """Return the 503 error for a request to the service `located`, which its owner has deactivated (stopped).

    With `show_details`, which is for group members only, the error names the command that starts the service.
    """
    hint = f"Its owner can start it with: colla start {located.name}" if show_details else ""
    return GatewayErrorPage(
        503,
        "service_inactive",
        f"{located.name} is not active",
        "The service is deactivated, so no replica is running.",
        hint,
    )


def upstream_error_page(failure: UpstreamError, show_details: bool) -> GatewayErrorPage:
    """Return the 502, 503 or 504 error to show when no replica of a service responded to a request.

    With `show_details`, which is for group members only, it also says why no replica runs or why each attempt
    failed.
    """
    page = _describe_upstream_error(failure, show_details)
    if not failure.located.active and not failure.may_have_arrived:
        page = inactive_service_page(failure.located, show_details)
    return msgspec.structs.replace(page, is_undelivered=not failure.may_have_arrived)


def _describe_upstream_error(failure: UpstreamError, show_details: bool) -> GatewayErrorPage:
    name = failure.located.name
    details = tuple(failure.reasons) if show_details else ()
    why = f"For details, run: colla why {name}" if show_details else ""
    match failure.kind:
        case "no_replica":
            text = "No replica is running yet. One will start as soon as a node accepts the service."
            if failure.located.notice:
                text = failure.located.notice if show_details else "No replica is running at the moment."
            is_starting = not (failure.located.stateful or failure.located.notice)
            title = f"{name} is starting" if is_starting else f"{name} is temporarily unavailable"
            return GatewayErrorPage(503, failure.kind, title, text, why, (), RETRY_AFTER_S)
        case "replacement_late":
            text = "Your request has waited for a minute, but the service is not ready yet."
            return GatewayErrorPage(503, failure.kind, f"{name} is starting", text, why, (), RETRY_AFTER_S)
        case "too_many_waiting":
            text = "The service is not ready yet, and too many requests are already waiting for it."
            title = f"{name} is starting"
            return GatewayErrorPage(503, failure.kind, title, text, why, (), BUSY_RETRY_AFTER_S)
        case "all_failed":
            text = "The service's replicas could not be reached. The group is looking for a replacement."
            return GatewayErrorPage(
                502, failure.kind, f"{name} is not responding", text, why, details, RETRY_AFTER_S
            )
        case "timed_out":
            text = "The service's replicas took too long to respond."
            if show_details:
                text += " If the program needs more time, deploy it with a larger --request-timeout."
            return GatewayErrorPage(
                504, failure.kind, f"{name} is not responding", text, why, details, RETRY_AFTER_S
            )
        case "interrupted":
            text = (
                "The connection to the replica was lost. The request may or may not have taken effect, so "
                "it was not retried."
            )
            if failure.located.stateful:
                text = (
                    "The write was not confirmed. It may or may not have been stored, so it was not retried."
                )
            return GatewayErrorPage(
                502,
                failure.kind,
                f"The request to {name} was interrupted",
                text,
                "Check whether the request took effect before you send it again.",
                details,
            )
        case _:
            assert_never(failure.kind)


def make_error_response(request: web.BaseRequest, error_page: GatewayErrorPage) -> web.Response:
    """Return the error as HTML, JSON or plain text, depending on the request's Accept header."""
    accept = request.headers.get("Accept", "")
    if "text/html" in accept:
        reply = make_html_response(render_error_html(error_page, request.method), error_page.status)
    elif "application/json" in accept:
        reply = web.Response(
            text=render_error_json(error_page),
            content_type="application/json",
            status=error_page.status,
            headers=PAGE_HEADERS,
        )
    else:
        reply = web.Response(
            text=render_error_text(error_page), status=error_page.status, headers=PAGE_HEADERS
        )
    reply.headers["X-Colla-Error"] = error_page.code
    reply.headers["Server"] = "colla"
    if error_page.retry_after_s is not None:
        reply.headers["Retry-After"] = str(error_page.retry_after_s)
    return reply


def make_html_response(page: str, status: int = 200) -> web.Response:
    """Return an HTML response with the security headers of the gateway's own pages."""
    return web.Response(text=page, content_type="text/html", status=status, headers=PAGE_HEADERS)


# -- the request to the replica

REQUEST_BUFFER_BYTES_MAX = 256 * 1024
"""Request bodies up to this size are buffered, so that they can be retried. Larger ones are streamed."""
CLIENT_READ_TIMEOUT_S = 60.0
"""How long a client may pause while it sends a request body."""

IDEMPOTENT = SAFE_METHODS | {"PUT", "DELETE"}
CONDITIONAL_HEADERS = ("If-Match", "If-None-Match", "If-Unmodified-Since")
"""A write with one of these headers is never replayed, because a replay gets 412 after a successful write."""
STICKY_COOKIE_PREFIX = "colla-replica-"
"""The name prefix of the sticky session cookie, which pins a client to a replica. Replicas never see it."""
_GATEWAY_COOKIES = (
    SESSION_COOKIE + "=",
    TOKEN_COOKIE_PREFIX,
    STICKY_COOKIE_PREFIX,
    MARKER_COOKIE_PREFIX,
    "__Host-colla-",
    "__Secure-colla-",
)
REFUSED_METHODS = frozenset(("CONNECT", "TRACE"))

_DROPPED_HEADERS = HOP_BY_HOP | frozenset(("host", "expect", "content-length", "forwarded", "x-real-ip"))
_TARGET = re.compile(r"(?:/|\*$)[^\x00-\x20\x7f]*")
_ABSOLUTE_TARGET = re.compile(r"https?://([^/?#\s]++)(.*)", re.IGNORECASE)


class GatewayRejectionError(Exception):
    """The gateway rejects a request and responds with `error_page` instead of proxying it."""

    def __init__(self, error_page: GatewayErrorPage) -> None:
        super().__init__(error_page.code)
        self.error_page = error_page


def parse_target_and_hosts(request: web.BaseRequest) -> tuple[str, list[str]]:
    """Return the request's target in origin form (path and query), and all hosts that the request names.

    Raises:
        GatewayRejectionError: The method is not allowed, or the target is malformed.
    """
    if request.method in REFUSED_METHODS:
        raise GatewayRejectionError(
            GatewayErrorPage(
                405,
                "method_refused",
                "Method not allowed",
                "This gateway does not accept CONNECT or TRACE requests.",
            )
        )
    target = request.raw_path
    hosts = request.headers.getall("Host", [])
    if absolute := _ABSOLUTE_TARGET.fullmatch(target):
        rest = absolute[2]
        target = rest if rest.startswith("/") else "/" + rest
        hosts = [absolute[1]]
    if not _TARGET.fullmatch(target):
        raise GatewayRejectionError(
            GatewayErrorPage(400, "target_malformed", "Bad request", "The request's target is malformed.")
        )
    return target, hosts


async def build_upstream_request(
    request: web.BaseRequest,
    target: str,
    host: str,
    name: str,
    *,
    caller: CallerClaim,
    visitor: Visitor,
    authorization: bool = True,
    base_url: str | None = None,
) -> UpstreamRequest:
    """Convert a client's HTTP request into the request that the gateway sends to a service's replica.

    Hop-by-hop headers, identity headers and the gateway's cookies are removed, and `X-Forwarded-*` headers
    are set. A small body is read into memory so that it can be sent again, and a large one is streamed later.

    Args:
        target: The URL path with its query string.
        host: The client's Host header.
        name: The name used to look up the service's replicas again.
        caller: The identity on whose behalf the request is sent.
        visitor: The client's address and scheme, which the replica is told.
        authorization: Whether to forward the Authorization header. Pass False if it was meant for the
            gateway.
        base_url: The URL at which the program believes it is served, if URLs must be rewritten.

    Raises:
        GatewayRejectionError: The request has an unsupported Expect header.
        UploadFailedError: The client stopped sending the body.
    """
    upgrade = wants_websocket(request)
    headers = _filter_headers(request, host)
    if not authorization:
        headers = [header for header in headers if header[0].lower() != "authorization"]
    headers += [
        ("X-Forwarded-For", visitor.address),
        ("X-Forwarded-Proto", visitor.scheme),
        ("X-Forwarded-Host", host),
    ]
    if upgrade:
        headers += [("Connection", "Upgrade"), ("Upgrade", "websocket")]
    body = b""
    upload = None
    if request.body_exists:
        body, upload, framing = await read_request_body(request)
        headers.append(framing)
    elif "Content-Length" in request.headers:
        headers.append(("Content-Length", "0"))
    return UpstreamRequest(
        request.method,
        target,
        headers,
        name=name,
        body=body,
        upload=upload,
        replayable=upload is None and _is_replayable(request),
        upgrade=upgrade,
        caller=caller,
        rewriter=_make_rewriter(request, host, base_url) if base_url else None,
    )


def _make_rewriter(request: web.BaseRequest, host: str, base_url: str) -> UrlRewriter | None:
    if base_url.endswith(f"://{host}"):
        return UrlRewriter(base_url, base_url) if base_url.startswith("https:") else None
    # Any client may claim a scheme, because that affects only its own response.
    scheme = "https" if request.headers.get("X-Forwarded-Proto") == "https" else "http"
    return UrlRewriter(base_url, f"{scheme}://{host.strip()}")


def _is_replayable(request: web.BaseRequest) -> bool:
    """Return whether a second replica would respond alike even if the first has executed the request."""
    writes = request.method in ("PUT", "DELETE")
    conditional = writes and any(name in request.headers for name in CONDITIONAL_HEADERS)
    return request.method in IDEMPOTENT and not conditional


def wants_websocket(request: web.BaseRequest) -> bool:
    """Return whether the request is a WebSocket upgrade, the only upgrade that the gateway proxies."""
    headers = request.headers
    return (
        "Upgrade" in headers
        and headers["Upgrade"].strip().lower() == "websocket"
        and "upgrade" in split_header_list(headers.get("Connection", ""))
        and request.method == "GET"
    )


def is_cross_site_request(
    method: str, headers: Mapping[str, str], host: str, origins: Sequence[str] = ()
) -> bool:
    """Return whether a browser sent the request on behalf of a page of another site (CSRF protection).

    Without this check, any web page could use private services as the logged-in user. Following a link does
    not count as cross-site, and neither does a request without `Origin` and `Sec-Fetch-Site` headers.

    Args:
        host: The request's Host header.
        origins: The other origins that the service allows. The page of another service counts as another site
            unless it is listed here.
    """
    origin = headers.get("Origin")
    if origin is not None:
        own = split_host(host)
        # Each member chooses their gateway's port, so `http://NAME.localhost` means that service on this
        # listener's port.
        port = f":{own[1]}" if own is not None and own[1] else ""
        if any(
            origin == (allowed + port if allowed.endswith(".localhost") else allowed) for allowed in origins
        ):
            return False
        if split_host(origin.partition("://")[2]) != own:
            return True
    site = headers.get("Sec-Fetch-Site")
    if site is None or site in ("same-origin", "none"):
        return False
    follows_link = headers.get("Sec-Fetch-Mode") == "navigate" and headers.get("Sec-Fetch-Dest") == "document"
    return not (follows_link and method in ("GET", "HEAD"))


def strip_gateway_cookies(cookies: str) -> str:
    """Return a Cookie header's value without the cookies that the gateway sets for itself."""
    stripped = (cookie.strip() for cookie in cookies.split(";"))
    return "; ".join(cookie for cookie in stripped if not cookie.startswith(_GATEWAY_COOKIES))


def _filter_headers(request: web.BaseRequest, host: str) -> Headers:
    headers: Headers = [("Host", host)]
    named: list[str] = []
    if "Connection" in request.headers:
        named = split_header_list(",".join(request.headers.getall("Connection")))
    for name, value in request.headers.items():
        lowered = name.lower()
        # CGI and WSGI programs treat an underscore like a hyphen, so header names with an underscore are
        # dropped.
        if lowered in _DROPPED_HEADERS or "_" in lowered or lowered in named:
            continue
        if lowered.startswith(("x-colla-", "x-forwarded-")):
            continue
        if lowered == "cookie" and any(prefix in value for prefix in _GATEWAY_COOKIES):
            value = strip_gateway_cookies(value)
            if not value:
                continue
        headers.append((name, value))
    return headers


async def read_request_body(request: web.BaseRequest) -> tuple[bytes, BodyUploader | None, tuple[str, str]]:
    """Read a client's request body into memory if it is small, or prepare to stream it if it is large.

    The limit is `REQUEST_BUFFER_BYTES_MAX`. This first replies to `Expect: 100-continue`, if the client sent
    it.

    Returns:
        The body (empty if streamed), a function that streams it (None if it is in memory), and the
        Content-Length or Transfer-Encoding header to send with it.

    Raises:
        GatewayRejectionError: The request has an unsupported Expect header.
        UploadFailedError: The client stopped sending the body.
    """
    await _handle_expect(request)
    declared = request.headers.get("Content-Length")
    length = int(declared) if declared is not None else None
    if length is not None and length > REQUEST_BUFFER_BYTES_MAX:
        return b"", _make_uploader(request, [], length), ("Content-Length", str(length))
    chunks: list[bytes] = []
    size = 0
    while chunk := await _read_chunk(request):
        chunks.append(chunk)
        size += len(chunk)
        if size > REQUEST_BUFFER_BYTES_MAX:
            return b"", _make_uploader(request, chunks, None), ("Transfer-Encoding", "chunked")
    return b"".join(chunks), None, ("Content-Length", str(size))


async def _handle_expect(request: web.BaseRequest) -> None:
    """Respond to `Expect: 100-continue`, which a client waits for before it sends its body."""
    expect = request.headers.get("Expect")
    if expect is None:
        return
    if expect.strip().lower() != "100-continue":
        raise GatewayRejectionError(
            GatewayErrorPage(
                417,
                "expectation_unknown",
                "Expectation failed",
                "The gateway supports only `Expect: 100-continue`.",
            )
        )
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    # aiohttp considers the response started once any byte is written, but an interim response must not count.
    request.writer.output_size = 0


async def _read_chunk(request: web.BaseRequest) -> bytes:
    """Return the next chunk of the request body, or `b""` at its end. Raises `UploadFailedError`."""
    try:
        async with asyncio.timeout(CLIENT_READ_TIMEOUT_S):
            return await request.content.readany()
    except TimeoutError:
        raise UploadFailedError("the client stopped sending") from None
    except (ConnectionError, web.RequestPayloadError, HttpProcessingError) as error:
        raise UploadFailedError(f"the client's connection failed ({type(error).__name__})") from None


def _require_client(request: web.BaseRequest) -> None:
    """Keep back the end of a body whose client has left. Its departure may have been queued behind it."""
    if has_peer_closed(request.transport):
        raise UploadFailedError("the client has left")


def _make_uploader(request: web.BaseRequest, buffered: list[bytes], length: int | None) -> BodyUploader:
    """Return an uploader that sends `buffered` and then the rest of the body, chunked if `length` is None."""

    async def upload(write: Callable[[bytes], Awaitable[None]]) -> None:
        chunks = buffered
        sent = 0
        while chunks or (chunk := await _read_chunk(request)):
            data = chunks.pop(0) if chunks else chunk
            sent += len(data)
            if sent == length:
                _require_client(request)
            await write(data if length is not None else b"%x\r\n%b\r\n" % (len(data), data))
        if length is None:
            _require_client(request)
            await write(b"0\r\n\r\n")
        elif sent != length:
            raise UploadFailedError("the body does not match its Content-Length")

    return upload


# -- the response to the client

CLIENT_WRITE_TIMEOUT_S = 120.0
"""How long a client may stop reading a streamed response before it is disconnected."""
WEBSOCKET_BUFFER_BYTES_MAX = 256 * 1024
"""The most data from a WebSocket client that is buffered while the replica is not reading."""
CHUNK_BYTES = 64 * 1024


async def relay_response(
    request: web.BaseRequest, attempt: UpstreamAttempt, headers: Headers, rewriter: UrlRewriter | None = None
) -> web.StreamResponse:
    """Forward a replica's response to the client, whether it is buffered, streamed or a WebSocket.

    If the response ends early, the client's connection is closed. If the replica caused that,
    `attempt.failure` holds the error.

    Args:
        attempt: The exchange with the replica, whose response headers have already arrived.
        headers: The response's headers for the client.
        rewriter: Translates the program's own URLs in HTML into those that the client uses.
    """
    head = attempt.head
    assert head is not None
    page = rewriter.rewrite_body if rewriter and rewriter.rewrites_body(head) else None
    if attempt.phase is AttemptPhase.COMPLETE:
        body = page(attempt.body, last=True) if page else attempt.body
        # Release the replica first, so that a slow client cannot occupy it.
        attempt.close()
        return web.Response(status=head.status, reason=head.reason, headers=headers, body=body)
    if head.status == 101:
        return await _relay_websocket(request, attempt, headers)
    response = web.StreamResponse(status=head.status, reason=head.reason, headers=headers)
    try:
        await response.prepare(request)
        if not request.content.at_eof():
            # The response arrived before the request was fully read, so this connection cannot be reused.
            response.force_close()
        async for chunk in attempt.stream_body():
            await _write(request, response, page(chunk, last=False) if page else chunk)
        await response.write_eof(page(b"", last=True) if page else b"")
    except ConnectionError:
        _abort_client(request, response)
    return response


def _abort_client(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Close the client's connection abruptly, so that it cannot mistake the response for a complete one."""
    response.force_close()
    if request.transport is not None:
        request.transport.close()


async def _write(request: web.BaseRequest, response: web.StreamResponse, chunk: bytes) -> None:
    if connection := GatewayConnection.find(request):
        connection.record_output(len(chunk))
    try:
        async with progress_timeout(request.transport, CLIENT_WRITE_TIMEOUT_S):
            await response.write(chunk)
    except TimeoutError:
        raise ConnectionResetError("the client stopped reading") from None


class _UpgradeResponse(web.StreamResponse):
    """A 101 response. Raw bytes follow it, so aiohttp must not add framing."""

    _length_check = False


class _UpgradedClientReader:
    """Buffers client bytes after a protocol upgrade. aiohttp feeds it instead of a WebSocket parser."""

    def __init__(self, request: web.BaseRequest) -> None:
        self._protocol = request.protocol
        self._chunks: deque[bytes] = deque()
        self._size = 0
        self._paused = False
        self._ended = False
        self._arrived = asyncio.Event()

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        self._chunks.append(bytes(data))
        self._size += len(data)
        self._arrived.set()
        if self._size > WEBSOCKET_BUFFER_BYTES_MAX and not self._paused:
            self._paused = True
            self._protocol.pause_reading()
        return False, b""

    def feed_eof(self) -> None:
        self._ended = True
        self._arrived.set()

    async def read(self) -> bytes:
        """Return the next chunk, or `b""` at the end of the stream."""
        while not self._chunks:
            if self._ended:
                return b""
            self._arrived.clear()
            await self._arrived.wait()
        chunk = self._chunks.popleft()
        self._size -= len(chunk)
        if self._paused and self._size <= WEBSOCKET_BUFFER_BYTES_MAX // 2:
            self._paused = False
            self._protocol.resume_reading()
        return chunk


async def _relay_websocket(
    request: web.BaseRequest, attempt: UpstreamAttempt, headers: Headers
) -> web.StreamResponse:
    head = attempt.head
    assert head is not None
    stream, buffered = attempt.take_stream()
    sending: asyncio.Task[None] | None = None
    response = _UpgradeResponse(status=101, reason=head.reason, headers=headers)
    try:
        await response.prepare(request)
        from_client = _UpgradedClientReader(request)
        request.protocol.set_parser(cast(Any, from_client))
        sending = spawn_linked(_relay_to_replica(from_client, stream))
        while buffered or (buffered := await stream.read(CHUNK_BYTES)):
            await _write(request, response, buffered)
            buffered = b""
    except ConnectionError:
        _abort_client(request, response)
    finally:
        if sending is not None:
            sending.cancel()
        await stream.abort()
    response.force_close()
    return response


async def _relay_to_replica(source: _UpgradedClientReader, stream: ByteStream) -> None:
    try:
        while chunk := await source.read():
            await stream.write(chunk)
        await stream.finish()
    except ConnectionError:
        # Aborting also wakes the reading side, which ends the whole exchange.
        await stream.abort()


# -- the gateway

PUBLIC_ACCEPTS_MAX = 8
"""The most connections that a contributed listener accepts in one iteration of the event loop."""
SHUTDOWN_S = 2.0
UNKNOWN_NAMES_MAX = 1024
NEGATIVE_CACHE_S = 2.0
"""How long a name that the group does not know is cached as unknown."""
LOG_EVERY_S = 10.0
"""A repeated failure is logged once per this interval, with the number of suppressed repeats."""
LOOKUPS_MAX = 16
"""The most concurrent name lookups in the group.

While at the limit, other uncached names count as unknown.
"""
FRONT_PAGE_TIMEOUT_S = 5.0
REDIRECTS_MAX = 4
"""The most redirects that are followed to fetch a service's front page and inspect its links."""

LOGIN_PATH = "/.colla/enter"
"""The path at which a browser exchanges a login code for a session. It is never forwarded to a service."""
DEPLOY_PATH_PREFIX = "/.colla/deploy/"
"""The paths at which a contributed listener serves the holders of deploy keys, on every host name."""

_log = logging.getLogger(__name__)


DashboardHandler = Callable[[web.BaseRequest, str], Awaitable[web.StreamResponse]]
"""Handles the member's requests for `localhost` itself on the private listener.

The string is the request target.
"""


class ListenerConfig(msgspec.Struct, frozen=True):
    """The address of one gateway listener, and which requests it accepts.

    Attributes:
        public_only: True for a contributed listener, which is open to other machines, serves only public
            services and lists none. False for the loopback listener of the node's owner.
        suffixes: The domains under which service names are resolved: `localhost` and any domains of the
            node's owner.
        proxies: The trusted proxies, whose `X-Forwarded-*` headers are accepted (`visitors`): IP addresses,
            networks in CIDR notation, or `UNIX_PEER`.
    """

    address: str = LOOPBACK
    port: int = GATEWAY_PORT
    public_only: bool = False
    suffixes: tuple[str, ...] = LOCAL_SUFFIXES
    proxies: tuple[str, ...] = ()


class GatewayStats(msgspec.Struct):
    """The request counters of a gateway since it started.

    Attributes:
        delivered: The requests that a replica responded to.
        interrupted: The number of streamed responses that the replica ended early.
        undelivered: The requests that no replica responded to.
    """

    requests: int = 0
    delivered: int = 0
    interrupted: int = 0
    undelivered: int = 0


class Gateway:
    """An HTTP reverse proxy to the replicas of the group's services.

    Create one per node, then call `listen`.
    """

    def __init__(
        self,
        resolver: Resolver,
        tunnels: TunnelOpener,
        rng: Random,
        timeouts: UpstreamTimeouts | None = None,
        page: DashboardHandler | None = None,
        origins: OriginHistory | None = None,
    ) -> None:
        self.counts = GatewayStats()
        self.requests = RequestCounter()
        """The requests by service. A node replaces it with one that all its gateways share."""
        self.authenticator = LocalAuthenticator()
        self.public = PublicTraffic(LoadController(PublicGatewaySettings()))
        """The limits and the log of contributed listeners. A node replaces it before it opens any."""
        self.deploy_handler: DashboardHandler | None = None
        """Handles the requests below `DEPLOY_PATH_PREFIX`, and authenticates them itself."""
        self._page = page
        self._browsers = BrowserStateCleaner(origins or OriginHistory())
        self._resolver = resolver
        self._upstream = UpstreamClient(resolver, tunnels, ReplicaBalancer(rng), timeouts)
        self._listeners: list[asyncio.Server] = []
        self._clients: dict[ListenerConfig, ListenerServer] = {}
        self._unknown_names: OrderedDict[str, float] = OrderedDict()
        self._active_lookups = 0
        self._logged: dict[str, tuple[float, int]] = {}

    async def listen(self, config: ListenerConfig) -> int:
        """Open a listener and return its port.

        Raises:
            CollaError: `port_in_use`, `listener_not_loopback`, or another error that prevents listening.
        """
        if not config.public_only and not is_loopback(config.address):
            raise CollaError(
                "listener_not_loopback",
                f"The private gateway cannot listen on {config.address}, because other machines could then "
                "reach private services.",
                "Listen on 127.0.0.1, or contribute a gateway, which serves only public services.",
            )
        option = "--gateway" if config.public_only else "--gateway-port (`gateway_port` in settings.toml)"
        where = (config.address, config.port, "the gateway", option)
        listeners = [listen(*where)] if config.public_only else listen_as_localhost(*where)
        for listener in listeners:
            await self._open(config, listener)
        return int(listeners[0].getsockname()[1])

    async def serve_proxy(self, listener: socket.socket) -> None:
        """Serve other machines through a listening Unix socket, whose clients are all trusted proxies."""
        await self._open(ListenerConfig(UNIX_PEER, 0, public_only=True, proxies=(UNIX_PEER,)), listener)

    async def close(self) -> None:
        """Stop listening, give active requests `SHUTDOWN_S` to finish, and close all connections."""
        servers = self._clients.values()
        self._clients = {}
        for listening in list(self._listeners):
            self._close_listener(listening)
        for clients in servers:
            clients.pre_shutdown()
        self._upstream.queue.close()
        await asyncio.gather(*(clients.shutdown(SHUTDOWN_S) for clients in servers))
        await self._upstream.close()

    async def _open(self, config: ListenerConfig, listener: socket.socket) -> asyncio.Server:
        """Start serving on a socket. All sockets with the same `config` share one connection limit."""
        if (clients := self._clients.get(config)) is None:
            handlers = GatewayHandlers(
                functools.partial(self._handle, config),
                _make_refusal,
                self._count_fast_request,
                self._upstream,
            )
            public = self.public if config.public_only else None
            clients = self._clients[config] = ListenerServer(handlers, config.proxies, public)
        listening = await asyncio.get_running_loop().create_server(
            clients.create_protocol, sock=listener, backlog=PUBLIC_ACCEPTS_MAX if config.public_only else 100
        )
        listener.listen(BACKLOG)  # asyncio has set it to the number of connections that it accepts at a time.
        self._listeners.append(listening)
        return listening

    def _count_fast_request(self, service: ServiceId, status: int, duration_s: float) -> None:
        self.requests.count(service, status, duration_s)
        self.counts.requests += 1
        self.counts.delivered += 1

    def _close_listener(self, listening: asyncio.Server) -> None:
        self._listeners.remove(listening)
        listening.close()

    def _log_undelivered(self, what: str) -> None:
        """Log a failed request, rate-limited per message, since a service that is down fails very many."""
        now = asyncio.get_running_loop().time()
        quiet_since, count = self._logged.get(what, (float("-inf"), 0))
        if now - quiet_since < LOG_EVERY_S:
            self._logged[what] = (quiet_since, count + 1)
            return
        if len(self._logged) >= UNKNOWN_NAMES_MAX:
            self._logged.clear()
        self._logged[what] = (now, 0)
        more = f" ({count} similar messages suppressed)" if count else ""
        _log.info("request to a service failed: %s%s", what.removesuffix(": "), more)

    async def links_to_base_url(self, host_name: str) -> bool:
        """Fetch the service's `/` page as the node's owner, and return whether it contains the base URL.

        The base URL is the absolute URL at which the service's program believes it is served. The result
        is also False if the service has no base URL or the page cannot be fetched.
        """
        located = self._resolver.locate(host_name)
        if located is None or not located.base_url or not located.locations:
            return False
        try:
            async with asyncio.timeout(FRONT_PAGE_TIMEOUT_S):
                return mentions_base_url(
                    located.base_url, await self._fetch_front_page(located, located.base_url)
                )
        except (UpstreamError, OSError) as error:
            _log.debug("could not fetch the front page of %s: %r", host_name, error)
            return False

    async def _fetch_front_page(self, located: ResolvedService, base_url: str) -> bytes:
        """Return the start of the service's front page. Raises `UpstreamError` or `ConnectionError`."""
        scheme, _, host = base_url.partition("://")
        target = "/"
        headers = [("Host", host), ("X-Forwarded-Proto", scheme), ("Accept", "text/html")]
        for _step in range(REDIRECTS_MAX):
            upstream_request = UpstreamRequest(
                "GET", target, headers, name=located.name, caller=MEMBER_CALLER
            )
            attempt = await self._upstream.send(upstream_request, located)
            try:
                assert attempt.head is not None
                redirects = [value for name, value in attempt.head.headers if name.lower() == "location"]
                if not redirects:
                    return attempt.body or await anext(attempt.stream_body(), b"")
            finally:
                attempt.close()
            target = redirects[0].removeprefix(base_url)
            if not _TARGET.fullmatch(target):
                break
        return b""

    # -- one request

    async def _handle(self, config: ListenerConfig, request: web.BaseRequest) -> web.StreamResponse:
        self.counts.requests += 1
        member = False
        connection = GatewayConnection.find(request)
        try:
            if connection is not None and (fast := connection.handed_off) is not None:
                member = fast.route.request.caller == MEMBER_CALLER
                connection.pooled.assign(fast.route.share)
                with fast.route.supervise(request):
                    return await self._relay(request, fast.upstream_request, fast.route, fast.attempt)
            target, hosts = parse_target_and_hosts(request)
            route = _classify_host_cached(config, tuple(hosts))
            if isinstance(route, MalformedHost | ForeignHost):
                raise GatewayRejectionError(
                    HOST_FOREIGN if isinstance(route, ForeignHost) else HOST_MALFORMED
                )
            if self.deploy_handler is not None and target.startswith(DEPLOY_PATH_PREFIX):
                return await self.deploy_handler(request, target)
            visitor = find_visitor(request, config.proxies)
            if (routed := await self._route_before_host(request, target, hosts[0], visitor)) is not None:
                return routed
            denial = None if config.public_only else self._check_member(config, request, hosts[0])
            if not config.public_only and target.startswith(LOGIN_PATH):
                return self._handle_login(request, hosts[0], denial)
            if isinstance(route, FrontPageHost):
                if denial is not None:
                    raise GatewayRejectionError(denial)
                if config.public_only or self._page is None:
                    return make_html_response(render_public_front_page())
                if connection is not None:
                    connection.assign_share(request, MEMBERS)
                return await self._page(request, target)
            if denial is CROSS_SITE_REQUEST and isinstance(route, ServiceHost):
                known = self._resolver.locate(route.host_name)
                denial = self._check_member(config, request, hosts[0], known.allowed_origins if known else ())
            member = not config.public_only and denial is None
            located, name = await self._resolve_service(config, route, denial)
            host = split_host(hosts[0]) or ("", "")
            extra = await self._browsers.check(
                request, host, located.service, visitor.address, public=config.public_only
            )
            if isinstance(extra, web.Response):
                return extra
            caller = MEMBER_CALLER if member else ANONYMOUS_CALLER
            upstream_request = await build_upstream_request(
                request, target, hosts[0], name, caller=caller, visitor=visitor, base_url=located.base_url
            )
            look_up = functools.partial(self._locate, route)
            return await self._proxy(request, upstream_request, located, extra, visitor, look_up)
        except GatewayRejectionError as refused:
            if refused.error_page is LOGIN_REQUIRED and (redirect := self._redirect_to_login(request, route)):
                return redirect
            return make_error_response(request, refused.error_page)
        except UpstreamError as failure:
            self.counts.undelivered += 1
            self._log_undelivered(str(failure))
            return make_error_response(request, upstream_error_page(failure, show_details=member))
        except UploadFailedError as failed:
            _log.debug("upload failed: %s", failed)
            reply = make_error_response(request, UPLOAD_FAILED)
            reply.force_close()
            return reply

    async def _route_before_host(
        self, request: web.BaseRequest, target: str, host: str, visitor: Visitor
    ) -> web.StreamResponse | None:
        """Let a subclass handle a request by other criteria than its Host. Return None to route by Host.

        The fast path repeats that choice for equivalent requests, as `route_cache` describes.
        """
        return None

    async def _proxy(
        self,
        request: web.BaseRequest,
        upstream_request: UpstreamRequest,
        located: ResolvedService,
        extra: Headers,
        visitor: Visitor,
        look_up: ServiceLookup,
        supervise: RequestSupervisor = nullcontext,
    ) -> web.StreamResponse:
        """Proxy a request that has been routed. The last two arguments let the fast path repeat the route."""
        session = SHARED_SESSION
        cookie = ""
        if located.sticky and located.desired_replicas > 1:
            cookie = sticky_cookie_name(located.service)
            address = "" if upstream_request.caller == MEMBER_CALLER else visitor.address
            session = StickySession(address, request.cookies.get(cookie, ""))
        browser = classify_browser_request(request)
        route = ProxyRoute(upstream_request, located, visitor, extra, browser, session, cookie)
        if connection := GatewayConnection.find(request):
            is_anonymous = upstream_request.caller == ANONYMOUS_CALLER
            route.share = connection.assign_share(
                request, PUBLIC if is_anonymous else MEMBERS, located.service
            )
            route.host = request.headers.get("Host", "")
            route.user_agent = request.headers.get("User-Agent", "")
            if not is_anonymous:
                connection.record_authenticated()
            # Clearing a browser takes several steps, so its requests must not get the same response.
            if all(name != "Clear-Site-Data" for name, _ in extra):
                route.supervise = supervise
                connection.cache_route(route, look_up)
        return await self._relay(request, upstream_request, route)

    async def _relay(
        self,
        request: web.BaseRequest,
        upstream_request: UpstreamRequest,
        route: ProxyRoute,
        first: UpstreamAttempt | None = None,
    ) -> web.StreamResponse:
        """Send a request along its route and relay the response. `first` is the fast path's attempt."""
        clock = asyncio.get_running_loop().time
        service = route.located.service
        began_s = first.started_at if first is not None else clock()
        try:
            attempt = await self._send(request, upstream_request, route, first)
        except UpstreamError as failure:
            self.requests.count(service, upstream_error_page(failure, False).status, clock() - began_s)
            raise
        try:
            assert attempt.head is not None
            self.requests.count(service, attempt.head.status, clock() - began_s)
            if connection := GatewayConnection.find(request):
                connection.status = attempt.head.status
                connection.record_output(0)
            headers = route.build_response_headers(attempt)
            reply = await relay_response(request, attempt, headers, upstream_request.rewriter)
            if attempt.failure is None:
                self.counts.delivered += 1
            else:
                self.counts.interrupted += 1
            return reply
        finally:
            attempt.close()

    async def _send(
        self,
        request: web.BaseRequest,
        upstream_request: UpstreamRequest,
        route: ProxyRoute,
        first: UpstreamAttempt | None,
    ) -> UpstreamAttempt:
        """Return the attempt that has a response. A large one waits until its client may receive it."""
        if (connection := GatewayConnection.find(request)) is not None and connection.client is not None:
            upstream_request.client_turns = connection.client.turns
        client = WaitingClient(route.share, lambda: has_peer_closed(request.transport))
        attempt = await self._upstream.send(upstream_request, route.located, route.session, first, client)
        if not attempt.is_large or connection is None:
            return attempt
        if not connection.must_wait_for_download:
            await connection.begin_download()
            return attempt
        # The replica would fill the tunnel's buffers during the wait, so the request is sent again after it.
        attempt.close()
        if not upstream_request.replayable:
            raise GatewayRejectionError(TOO_MANY_DOWNLOADS)
        await connection.begin_download()
        return await self._upstream.send(upstream_request, route.located, route.session, client=client)

    # -- authentication on the private listener

    def _check_member(
        self, config: ListenerConfig, request: web.BaseRequest, host: str, origins: Sequence[str] = ()
    ) -> GatewayErrorPage | None:
        """Return None if the request is the member's own, and otherwise the error that explains why not."""
        if is_cross_site_request(request.method, request.headers, host, origins):
            return CROSS_SITE_REQUEST
        # All clients of a proxy appear as the proxy's process, which may run as the member.
        proxied = is_trusted_proxy(request.remote or "", config.proxies)
        return (
            None
            if not proxied and self.authenticator.is_member(request, _host_name(host))
            else LOGIN_REQUIRED
        )

    def _handle_login(
        self, request: web.BaseRequest, host: str, denial: GatewayErrorPage | None
    ) -> web.Response:
        """Create a session for a browser with a login code or a session, and redirect it to service `to`."""
        if denial is CROSS_SITE_REQUEST:
            raise GatewayRejectionError(denial)
        query = request.rel_url.query
        if not self.authenticator.redeem_login_code(query.get("code", "")) and denial is not None:
            return make_error_response(request, LOGIN_REQUIRED)
        name = query.get("to", "")
        location = "/"
        if name and all(_LABEL.fullmatch(label) for label in name.split(".")):
            # The service's scripts can read this URL, so include a login code only if one is needed.
            path = (
                "/"
                if self.authenticator.runs_as_member(request)
                else f"{LOGIN_PATH}?code={self.authenticator.create_login_code()}"
            )
            location = self._build_origin(request, name + ".localhost") + path
        reply = web.Response(status=303, headers={**PAGE_HEADERS, "Location": location})
        self.authenticator.set_session_cookie(request, _host_name(host), reply)
        return reply

    def _redirect_to_login(self, request: web.BaseRequest, route: HostRoute) -> web.Response | None:
        """Redirect a browser to `localhost`, where an existing session can get it one for the service."""
        is_navigation = request.method == "GET" and "text/html" in request.headers.get("Accept", "")
        if not is_navigation or not isinstance(route, ServiceHost):
            return None
        location = f"{self._build_origin(request, 'localhost')}{LOGIN_PATH}?to={route.host_name}"
        return web.Response(status=303, headers={**PAGE_HEADERS, "Location": location})

    @staticmethod
    def _build_origin(request: web.BaseRequest, host: str) -> str:
        """Return the URL of `host` on the port at which the request arrived."""
        assert request.transport is not None
        return f"http://{host}:{request.transport.get_extra_info('sockname')[1]}"

    # -- service lookup

    async def _resolve_service(
        self, config: ListenerConfig, route: ServiceHost | DomainHost, denial: GatewayErrorPage | None
    ) -> tuple[ResolvedService, str]:
        """Return the requested service, and the name used to look it up again.

        If `denial` is set, a private service looks the same as one that does not exist.

        Raises:
            GatewayRejectionError: The service is unknown, inactive or not accessible.
        """
        located = self._locate(route)
        match route:
            case ServiceHost(host_name):
                name = host_name
                if located is None and denial is None:
                    located = await self._query_group(host_name)
            case DomainHost():
                name = f"{located.name}.{located.group}" if located is not None else ""
            case _:
                assert_never(route)
        if denial is not None and (located is None or not located.public):
            raise GatewayRejectionError(denial)
        if located is None or (config.public_only and not located.public):
            raise GatewayRejectionError(
                unknown_service_page(route, [] if config.public_only else self._resolver.list_services())
            )
        if not located.active:
            raise GatewayRejectionError(
                inactive_service_page(located, show_details=not config.public_only and denial is None)
            )
        return located, name

    def _locate(self, route: ServiceHost | DomainHost) -> ResolvedService | None:
        if isinstance(route, ServiceHost):
            return self._resolver.locate(route.host_name)
        return self._resolver.locate_domain(route.domain)

    async def _query_group(self, host_name: str) -> ResolvedService | None:
        """Look up an uncached name in the group. Unknown names are cached for `NEGATIVE_CACHE_S`."""
        now = asyncio.get_running_loop().time()
        if self._unknown_names.get(host_name, 0.0) > now or self._active_lookups >= LOOKUPS_MAX:
            return None
        self._active_lookups += 1
        try:
            located = await self._resolver.locate_fresh(host_name, self._upstream.timeouts.total_s)
        finally:
            self._active_lookups -= 1
        if located is None:
            self._unknown_names[host_name] = now + NEGATIVE_CACHE_S
            self._unknown_names.move_to_end(host_name)
            if len(self._unknown_names) > UNKNOWN_NAMES_MAX:
                self._unknown_names.popitem(last=False)
        return located


def _host_name(host: str) -> str:
    """Return the name in a Host header that has already been validated."""
    split = split_host(host)
    return split[0] if split is not None else ""


@functools.lru_cache(maxsize=1024)
def _classify_host_cached(config: ListenerConfig, hosts: tuple[str, ...]) -> HostRoute:
    return classify_host(list(hosts), public_only=config.public_only, suffixes=config.suffixes)


def sticky_cookie_name(service: bytes) -> str:
    """Return the name of a service's sticky session cookie.

    Each service needs its own name, because browsers share cookies among all ports of a host.
    """
    return STICKY_COOKIE_PREFIX + digest(service)[:4].hex()
