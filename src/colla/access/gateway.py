"""The gateway, an HTTP reverse proxy that routes each request to a running replica of a service.

The module owns the listeners and the client connections. The private listener (`SERVICE.localhost:PORT`)
serves the node's member. A contributed listener serves only public services, and `lan` adds access tokens to
it. The code follows the path of a request: routing by Host, error pages, the request to the replica, and the
response.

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
- The gateway's own pages escape all external input, run no scripts and load no resources.
"""

from __future__ import annotations

import asyncio
import difflib
import functools
import json
import logging
import re
import resource
import socket
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from html import escape
from random import Random
from typing import Any, assert_never, cast

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from colla.access.courier import (
    ANYBODY,
    ONLY_READING,
    Attempt,
    Courier,
    HealthMemory,
    Parcel,
    Patience,
    Phase,
    Undelivered,
    Upload,
    UploadFailed,
    Visitor,
    mark_of,
)
from colla.access.doorkeeper import PASS_COOKIE, SESSION_COOKIE, Doorkeeper
from colla.access.http1 import HOP_BY_HOP, Headers, listed
from colla.access.interface import (
    GATEWAY_PORT,
    ITS_MEMBER,
    LOOPBACK,
    NOBODY,
    Asks,
    ByteStream,
    ListedService,
    Located,
    Resolver,
    Tunnels,
    is_loopback,
    listen,
    listen_as_localhost,
)
from colla.access.translation import Translation, links_to
from colla.model.errors import CollaError
from colla.model.ids import digest, short

LOCAL_SUFFIXES = ("localhost",)
HOST_CHARACTERS_MAX = 253

_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?", re.ASCII)
_HOST = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^:\[\]]+)(?::(\d{1,5}))?", re.ASCII)
_LOOPBACK = frozenset(("localhost", "127.0.0.1", "[::1]"))


class FrontPage(msgspec.Struct, frozen=True):
    """A Host header that names this machine itself, not a service."""


class ByName(msgspec.Struct, frozen=True):
    """A Host header that names a service, in the form that `Resolver.locate` accepts."""

    host_name: str


class ByDomain(msgspec.Struct, frozen=True):
    """A Host header that names a custom domain, which a public service may have claimed."""

    domain: str


class Foreign(msgspec.Struct, frozen=True):
    """A Host header that names a host that this gateway does not serve."""

    host: str


class Malformed(msgspec.Struct, frozen=True):
    """A Host header that is missing, repeated or invalid."""


Meaning = FrontPage | ByName | ByDomain | Foreign | Malformed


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


def meaning(
    hosts: list[str], *, public_only: bool = False, suffixes: tuple[str, ...] = LOCAL_SUFFIXES
) -> Meaning:
    """Return how to route a request, given the values of its Host headers.

    Args:
        public_only: False for the private listener, which accepts only loopback names and names under
            `suffixes`. True for a contributed listener, which also accepts bare names (`http://blog/` on a
            LAN) and custom domains.
    """
    split = split_host(hosts[0]) if len(hosts) == 1 else None
    if split is None:
        return Malformed()
    name = split[0]
    if name in _LOOPBACK or name in suffixes:
        return FrontPage()
    for suffix in suffixes:
        if name.endswith("." + suffix):
            return ByName(name[: -len(suffix) - 1])
    if not public_only:
        return Foreign(name)
    if name.startswith("[") or name.replace(".", "").isdigit():
        return FrontPage()
    return ByDomain(name) if "." in name else ByName(name)


# -- the gateway's own pages

PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

_STYLE = """
:root{color-scheme:light dark;--ink:#1d2430;--soft:#677084;--line:#dfe3ea;--page:#f6f7f9}
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ef;--soft:#98a2b5;--line:#2b3240;--page:#12151b}}
*{box-sizing:border-box}body{margin:0;background:var(--page);color:var(--ink);
font:16px/1.55 system-ui,-apple-system,"Segoe UI",Roboto,sans-serif}
main{max-width:44rem;margin:0 auto;padding:3.5rem 1.25rem}h1{font-size:1.6rem;line-height:1.25;margin:0 0 .4rem}
p{margin:.4rem 0;color:var(--soft)}
details{margin-top:1.6rem;color:var(--soft)}code{font-size:.92em}footer{margin-top:2.4rem;font-size:.85rem;
color:var(--soft)}
"""


class Notice(msgspec.Struct, frozen=True):
    """An error that the gateway returns in place of a service's response. `code` is a stable identifier."""

    status: int
    code: str
    title: str
    text: str
    hint: str = ""
    details: tuple[str, ...] = ()
    retry_after_s: int | None = None


def public_front_page() -> str:
    """Return the HTML front page of a contributed listener, which reveals nothing about the group."""
    return framed(
        "Gateway",
        "<h1>colla gateway</h1><p>This node serves a group's public services. Open a service by its host name.</p>",
    )


def notice_page(notice: Notice, reload: bool = False) -> str:
    """Render an error as HTML. With `reload`, the page refreshes itself after the error's `retry_after_s`."""
    body = f"<h1>{escape(notice.title)}</h1><p>{escape(notice.text)}</p>"
    if notice.hint:
        body += f"<p>{escape(notice.hint)}</p>"
    if notice.details:
        lines = "".join(f"<p><code>{escape(_visible(line))}</code></p>" for line in notice.details)
        body += f"<details><summary>Failed attempts</summary>{lines}</details>"
    return framed(notice.title, body, notice.retry_after_s if reload else None)


def notice_text(notice: Notice) -> str:
    """Render an error as plain text, for clients that do not accept HTML."""
    parts = [notice.title, notice.text, notice.hint, *("- " + _visible(line) for line in notice.details)]
    return "\n".join(part for part in parts if part) + "\n"


def notice_json(notice: Notice) -> str:
    """Render an error as JSON with `code`, `message` and `hint`, like the errors of the local API."""
    return json.dumps({"code": notice.code, "message": f"{notice.title}: {notice.text}", "hint": notice.hint})


def _visible(text: str) -> str:
    """Replace control and bidirectional characters, which could disguise the displayed text."""
    return "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text
    )


def framed(title: str, body: str, reload_s: int | None = None) -> str:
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

HOST_MALFORMED = Notice(
    400,
    "host_malformed",
    "Invalid Host header",
    "The Host header is missing, repeated or malformed, so the request cannot be routed to a service.",
    "Send exactly one Host header, such as SERVICE.localhost.",
)
NOT_LET_IN = Notice(
    403,
    "login_required",
    "Login required",
    "This address is private to the user who runs this node, and this browser or program is not logged in.",
    "If you are that user, run `colla dashboard --login` and open the link that it prints.",
)
MADE_ELSEWHERE = Notice(
    403,
    "cross_site_request",
    "Cross-site request blocked",
    "A page from another site sent this request. Other sites cannot access the group's private services.",
    "Open the service at its own address. To allow that site, the owner can add it to `allowed_origins` in colla.toml.",
)
UPLOAD_FAILED = Notice(
    408, "upload_failed", "Upload incomplete", "The request body did not arrive completely.", "Send the request again."
)


def foreign(host: str) -> Notice:
    """Return the 421 error for a Host that this gateway does not serve."""
    return Notice(
        421,
        "host_foreign",
        "Unknown host",
        f"This gateway does not serve the host {host}.",
        "Open http://SERVICE.localhost at the gateway's port, or see its front page at http://localhost.",
    )


def unknown(means: Meaning, services: Sequence[ListedService]) -> Notice:
    """Return the 404 error for an unknown service, with suggestions of similar names from `services`."""
    name = means.host_name if isinstance(means, ByName) else ""
    similar = difflib.get_close_matches(name, [service.host_name for service in services], n=3)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else "Check the spelling of the name."
    text = f"There is no service called {name} here." if name else "There is no such service here."
    return Notice(404, "service_unknown", "No such service", text, hint)


def inactive(located: Located, tell: bool) -> Notice:
    """Return the 503 error for a deactivated service. `show_details` adds the command that activates it."""
    hint = f"Its owner can start it with: colla activate {located.name}" if tell else ""
    return Notice(503, "service_inactive", f"{located.name} is not active", "The service is deactivated, so no replica is running.", hint)


def undelivered(failure: Undelivered, tell: bool) -> Notice:
    """Return the error for a request that no replica responded to.

    `show_details` adds each attempt's failure.
    """
    name = failure.located.name
    details = tuple(failure.reasons) if tell else ()
    why = f"For details, run: colla why {name}" if tell else ""
    match failure.kind:
        case "no_replica":
            text = "No replica is running yet. One will start as soon as a node accepts the service."
            if tell and failure.located.notice:
                text = failure.located.notice
            title = f"{name} is temporarily unavailable" if failure.located.keeps else f"{name} is starting"
            return Notice(503, failure.kind, title, text, why, (), RETRY_AFTER_S)
        case "all_failed":
            text = "The service's replicas could not be reached. The group is looking for a replacement."
            return Notice(502, failure.kind, f"{name} is not responding", text, why, details, RETRY_AFTER_S)
        case "timed_out":
            text = "The service's replicas took too long to respond."
            return Notice(504, failure.kind, f"{name} is not responding", text, why, details, RETRY_AFTER_S)
        case "interrupted":
            text = "The connection to the replica was lost. The request may or may not have taken effect, so it was not retried."
            if failure.located.keeps:
                text = "The write was not confirmed. It may or may not have been stored, so it was not retried."
            return Notice(
                502, failure.kind, f"The request to {name} was interrupted", text, "Check whether the request took effect before you send it again.", details
            )
        case _:
            assert_never(failure.kind)


def response(request: web.BaseRequest, notice: Notice) -> web.Response:
    """Return the error as HTML, JSON or plain text, depending on the request's Accept header."""
    accept = request.headers.get("Accept", "")
    if "text/html" in accept:
        # Refresh only GET requests, because a refresh would submit a form again.
        reloading = notice.retry_after_s is not None and request.method == "GET"
        answer = html(notice_page(notice, reload=reloading), notice.status)
    elif "application/json" in accept:
        answer = web.Response(
            text=notice_json(notice),
            content_type="application/json",
            status=notice.status,
            headers=PAGE_HEADERS,
        )
    else:
        answer = web.Response(text=notice_text(notice), status=notice.status, headers=PAGE_HEADERS)
    answer.headers["X-Colla-Error"] = notice.code
    answer.headers["Server"] = "colla"
    if notice.retry_after_s is not None:
        answer.headers["Retry-After"] = str(notice.retry_after_s)
    return answer


def html(page: str, status: int = 200) -> web.Response:
    """Return an HTML response with the security headers of the gateway's own pages."""
    return web.Response(text=page, content_type="text/html", status=status, headers=PAGE_HEADERS)


# -- the request to the replica

BODY_KEPT_BYTES_MAX = 256 * 1024
"""Request bodies up to this size are buffered, so that they can be retried. Larger ones are streamed."""
CLIENT_SILENCE_S = 60.0
"""How long a client may pause while it sends a request body."""

IDEMPOTENT = ONLY_READING | {"PUT", "DELETE"}
CONDITIONS = ("If-Match", "If-None-Match", "If-Unmodified-Since")
"""A write with one of these headers is never replayed, because the replay would get a 412 although the write
succeeded.
"""
STAY_COOKIE = "colla-copy-"
"""The name prefix of the sticky session cookie, which pins a client to a replica. Replicas never see it."""
REFUSED_METHODS = frozenset(("CONNECT", "TRACE"))

_NEVER_PASSED_ON = HOP_BY_HOP | frozenset(("host", "expect", "content-length", "forwarded", "x-real-ip"))
_TARGET = re.compile(r"(?:/|\*$)[^\x00-\x20\x7f]*")
_ABSOLUTE_TARGET = re.compile(r"https?://([^/?#\s]+)(.*)", re.IGNORECASE)


class Refused(Exception):
    """The gateway rejects a request and responds with `error_page` instead of proxying it."""

    def __init__(self, notice: Notice) -> None:
        super().__init__(notice.code)
        self.notice = notice


def target_and_hosts(request: web.BaseRequest) -> tuple[str, list[str]]:
    """Return the request's target in origin form (path and query), and all hosts that the request names.

    Raises:
        GatewayRejectionError: The method is not allowed, or the target is malformed.
    """
    if request.method in REFUSED_METHODS:
        raise Refused(
            Notice(405, "method_refused", "Method not allowed", f"This gateway does not accept {request.method} requests.")
        )
    target, hosts = request.raw_path, request.headers.getall("Host", [])
    if absolute := _ABSOLUTE_TARGET.fullmatch(target):
        rest = absolute[2]
        target, hosts = (rest if rest.startswith("/") else "/" + rest), [absolute[1]]
    if not _TARGET.fullmatch(target):
        raise Refused(Notice(400, "target_malformed", "Bad request", "The request's target is malformed."))
    return target, hosts


async def parcel_of(
    request: web.BaseRequest,
    target: str,
    host: str,
    name: str,
    *,
    asks: Asks,
    proxied: bool,
    authorization: bool = True,
    home: str | None = None,
) -> Parcel:
    """Convert a client's request into the request for replicas. A small body is read into memory.

    Args:
        name: The name used to look up the service's replicas again.
        proxied: Whether the sender is a trusted proxy, whose forwarding headers are accepted.
        authorization: Whether to forward the Authorization header. Pass False if it was meant for the
            gateway.
        base_url: The URL at which the program believes it is served, if URLs must be rewritten.
    Raises:
        GatewayRejectionError: The request has an unsupported Expect header.
        UploadFailedError: The client stopped sending the body.
    """
    upgrade = wants_websocket(request)
    headers = _passed_on(request, host)
    if not authorization:
        headers = [one for one in headers if one[0].lower() != "authorization"]
    headers += _forwarding(request, host, proxied)
    if upgrade:
        headers += [("Connection", "Upgrade"), ("Upgrade", "websocket")]
    body, upload = b"", None
    if request.body_exists:
        body, upload, framing = await body_of(request)
        headers.append(framing)
    elif "Content-Length" in request.headers:
        headers.append(("Content-Length", "0"))
    return Parcel(
        request.method,
        target,
        headers,
        name=name,
        body=body,
        upload=upload,
        replayable=upload is None and _is_repeatable(request),
        upgrade=upgrade,
        asks=asks,
        translation=_translation(request, host, home) if home else None,
    )


def _translation(request: web.BaseRequest, host: str, home: str) -> Translation | None:
    if home.endswith(f"://{host}"):
        return Translation(home, home) if home.startswith("https:") else None
    # Any client may claim a scheme, because that affects only its own response.
    scheme = "https" if request.headers.get("X-Forwarded-Proto") == "https" else "http"
    return Translation(home, f"{scheme}://{host.strip()}")


def _is_repeatable(request: web.BaseRequest) -> bool:
    """Return whether a second replica would respond the same way even if the first has executed the
    request.
    """
    writes = request.method in ("PUT", "DELETE")
    conditional = writes and any(name in request.headers for name in CONDITIONS)
    return request.method in IDEMPOTENT and not conditional


def wants_websocket(request: web.BaseRequest) -> bool:
    """Return whether the request is a WebSocket upgrade, the only protocol upgrade that the gateway
    proxies.
    """
    headers = request.headers
    return (
        "Upgrade" in headers
        and headers["Upgrade"].strip().lower() == "websocket"
        and "upgrade" in listed(headers.get("Connection", ""))
        and request.method == "GET"
    )


def made_by_another_site(
    method: str, headers: Mapping[str, str], host: str, origins: Sequence[str] = ()
) -> bool:
    """Return whether a browser sent the request for a page of another site (CSRF protection).

    Without this check, any web page could act as the member. Following a link does not count as cross-site.
    The page of another service counts as another site, unless its origin is in `origins`.
    """
    origin = headers.get("Origin")
    if origin is not None:
        own = split_host(host)
        # Each member chooses their gateway's port, so `http://NAME.localhost` means that service on this
        # listener's port.
        port = f":{own[1]}" if own is not None and own[1] else ""
        if any(origin == (one + port if one.endswith(".localhost") else one) for one in origins):
            return False
        if split_host(origin.partition("://")[2]) != own:
            return True
    site = headers.get("Sec-Fetch-Site")
    if site is None or site in ("same-origin", "none"):
        return False
    follows_link = headers.get("Sec-Fetch-Mode") == "navigate" and headers.get("Sec-Fetch-Dest") == "document"
    return not (follows_link and method in ("GET", "HEAD"))


def without_session(cookies: str) -> str:
    """Return a Cookie header's value without the gateway's login, access token and sticky session cookies."""
    each = (one.strip() for one in cookies.split(";"))
    return "; ".join(
        one for one in each if not one.startswith((SESSION_COOKIE + "=", PASS_COOKIE, STAY_COOKIE))
    )


def _passed_on(request: web.BaseRequest, host: str) -> Headers:
    headers: Headers = [("Host", host)]
    named: list[str] = []
    if "Connection" in request.headers:
        named = listed(",".join(request.headers.getall("Connection")))
    for name, value in request.headers.items():
        lowered = name.lower()
        # CGI and WSGI programs treat an underscore like a hyphen, so header names with an underscore are
        # dropped.
        if lowered in _NEVER_PASSED_ON or "_" in lowered or lowered in named:
            continue
        if lowered.startswith(("x-colla-", "x-forwarded-")):
            continue
        if lowered == "cookie" and (SESSION_COOKIE in value or PASS_COOKIE in value or STAY_COOKIE in value):
            value = without_session(value)
            if not value:
                continue
        headers.append((name, value))
    return headers


def _forwarding(request: web.BaseRequest, host: str, proxied: bool) -> Headers:
    client, protocol = request.remote or "unknown", "http"
    if proxied:
        before = request.headers.getall("X-Forwarded-For", [])
        client = ", ".join([*(_printable(value) for value in before), client])
        if request.headers.get("X-Forwarded-Proto", "").strip().lower() == "https":
            protocol = "https"
    return [("X-Forwarded-For", client), ("X-Forwarded-Proto", protocol), ("X-Forwarded-Host", host)]


def _printable(value: str) -> str:
    """Remove unprintable characters, so that the value cannot inject a header or end the head."""
    return "".join(character for character in value if character.isprintable())


async def body_of(request: web.BaseRequest) -> tuple[bytes, Upload | None, tuple[str, str]]:
    """Buffer a small request body, or prepare to stream a large one.

    Returns:
        The buffered body (empty if streamed), the uploader (None if buffered), and the framing header.
    """
    await _continue(request)
    declared = request.headers.get("Content-Length")
    length = int(declared) if declared is not None else None
    if length is not None and length > BODY_KEPT_BYTES_MAX:
        return b"", _streaming(request, [], length), ("Content-Length", str(length))
    pieces: list[bytes] = []
    size = 0
    while piece := await _next_piece(request):
        pieces.append(piece)
        size += len(piece)
        if size > BODY_KEPT_BYTES_MAX:
            return b"", _streaming(request, pieces, None), ("Transfer-Encoding", "chunked")
    return b"".join(pieces), None, ("Content-Length", str(size))


async def _continue(request: web.BaseRequest) -> None:
    """Respond to `Expect: 100-continue`, which a client waits for before it sends its body."""
    expect = request.headers.get("Expect")
    if expect is None:
        return
    if expect.strip().lower() != "100-continue":
        raise Refused(
            Notice(417, "expectation_unknown", "Expectation failed", "The gateway supports only `Expect: 100-continue`.")
        )
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    # aiohttp considers the response started once any byte is written, but an interim response must not count.
    request.writer.output_size = 0


async def _next_piece(request: web.BaseRequest) -> bytes:
    """Return the next chunk of the request body, or `b""` at its end. Raises `UploadFailedError`."""
    try:
        async with asyncio.timeout(CLIENT_SILENCE_S):
            return await request.content.readany()
    except TimeoutError:
        raise UploadFailed("the client stopped sending") from None
    except (ConnectionError, web.RequestPayloadError, HttpProcessingError) as error:
        raise UploadFailed(f"the client's connection failed: {error}") from error


def _streaming(request: web.BaseRequest, begun: list[bytes], length: int | None) -> Upload:
    """Return an uploader that sends `buffered` and then the rest of the body, chunked if `length` is None."""

    async def upload(write: Callable[[bytes], Awaitable[None]]) -> None:
        pieces, sent = begun, 0
        while pieces or (piece := await _next_piece(request)):
            data = pieces.pop(0) if pieces else piece
            sent += len(data)
            await write(data if length is not None else b"%x\r\n%b\r\n" % (len(data), data))
        if length is None:
            await write(b"0\r\n\r\n")
        elif sent != length:
            raise UploadFailed("the body does not match its Content-Length")

    return upload


# -- the response to the client

CLIENT_STALL_S = 120.0
"""How long a client may stop reading a streamed response before it is disconnected."""
TUNNELLED_BYTES_MAX = 256 * 1024
"""The most data from a WebSocket client that is buffered while the replica is not reading."""
PIECE_BYTES = 64 * 1024


async def give(
    request: web.BaseRequest, attempt: Attempt, extra: Headers, translation: Translation | None = None
) -> web.StreamResponse:
    """Send the replica's response to the client, with the `extra` headers added.

    If the response is cut short, the client's connection is closed. If the replica caused that,
    `attempt.failure` holds the error.
    """
    head = attempt.head
    assert head is not None
    headers = (translation.answer(head) if translation else head.headers) + extra
    page = translation.page if translation and translation.changes_body(head) else None
    if not any(name.lower() == "server" for name, _ in headers):
        headers.append(("Server", "colla"))
    if attempt.phase is Phase.WHOLE:
        # Release the replica first, so that a slow client cannot occupy it.
        attempt.end()
        body = page(attempt.kept, last=True) if page else attempt.kept
        return web.Response(status=head.status, reason=head.reason, headers=headers, body=body)
    if head.status == 101:
        return await _switch(request, attempt, headers)
    response = web.StreamResponse(status=head.status, reason=head.reason, headers=headers)
    await response.prepare(request)
    if not request.content.at_eof():
        # The response arrived before the request was fully read, so this connection cannot be reused.
        response.force_close()
    try:
        async for piece in attempt.pieces_from_now_on():
            await _write(response, page(piece, last=False) if page else piece)
        await response.write_eof(page(b"", last=True) if page else b"")
    except ConnectionError:
        _cut_off(request, response)
    return response


def _cut_off(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Close the client's connection abruptly, so that it cannot mistake the response for a complete one."""
    response.force_close()
    if request.transport is not None:
        request.transport.close()


async def _write(response: web.StreamResponse, piece: bytes) -> None:
    try:
        async with asyncio.timeout(CLIENT_STALL_S):
            await response.write(piece)
    except TimeoutError:
        raise ConnectionResetError("the client stopped reading") from None


class _Switched(web.StreamResponse):
    """A 101 response. Raw bytes follow it, so aiohttp must not add framing."""

    _length_check = False


class _FromClient:
    """Buffers the client's bytes after a protocol upgrade. aiohttp feeds it in place of a WebSocket
    parser.
    """

    def __init__(self, request: web.BaseRequest) -> None:
        self._protocol = request.protocol
        self._pieces: deque[bytes] = deque()
        self._size = 0
        self._paused = False
        self._ended = False
        self._arrived = asyncio.Event()

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        self._pieces.append(bytes(data))
        self._size += len(data)
        self._arrived.set()
        if self._size > TUNNELLED_BYTES_MAX and not self._paused:
            self._paused = True
            self._protocol.pause_reading()
        return False, b""

    def feed_eof(self) -> None:
        self._ended = True
        self._arrived.set()

    async def read(self) -> bytes:
        """Return the next chunk, or `b""` at the end of the stream."""
        while not self._pieces:
            if self._ended:
                return b""
            self._arrived.clear()
            await self._arrived.wait()
        piece = self._pieces.popleft()
        self._size -= len(piece)
        if self._paused and self._size <= TUNNELLED_BYTES_MAX // 2:
            self._paused = False
            self._protocol.resume_reading()
        return piece


async def _switch(request: web.BaseRequest, attempt: Attempt, headers: Headers) -> web.StreamResponse:
    head = attempt.head
    assert head is not None
    stream, begun = attempt.take_stream()
    sending: asyncio.Task[None] | None = None
    response = _Switched(status=101, reason=head.reason, headers=headers)
    try:
        await response.prepare(request)
        from_client = _FromClient(request)
        request.protocol.set_parser(cast(Any, from_client))
        sending = asyncio.create_task(_send(from_client, stream))
        while begun or (begun := await stream.read(PIECE_BYTES)):
            await _write(response, begun)
            begun = b""
    except ConnectionError:
        _cut_off(request, response)
    finally:
        if sending is not None:
            sending.cancel()
        await stream.abort()
    response.force_close()
    return response


async def _send(source: _FromClient, stream: ByteStream) -> None:
    try:
        while piece := await source.read():
            await stream.write(piece)
        await stream.finish()
    except ConnectionError:
        # Aborting also wakes the reading side, which ends the whole exchange.
        await stream.abort()


# -- the gateway

CONNECTIONS_MAX = 2048
"""The most concurrent clients per listener, if the limit of open files allows that many."""
FILES_PER_CONNECTION = 8
"""The file descriptors budgeted per connection: two listeners, two files each, and as many for the rest of
the node.
"""
CONNECTIONS_SHARE = 4
"""One IP address may use a quarter of a contributed listener's connections, unless it is a trusted proxy."""
FIRST_HEAD_S = 10.0
"""The time within which a new client must send the head of its first request."""
IDLE_CLIENT_S = 75.0
"""How long a client may keep a connection open without completing a request head."""
LINGER_S = 1.0
"""How long the rest of a request is read and discarded after an early response."""
SHUTDOWN_S = 2.0
UNKNOWN_MAX = 1024
UNKNOWN_S = 2.0
"""How long a name that the group does not know is cached as unknown."""
LOG_EVERY_S = 10.0
"""A repeated failure is logged once per this interval, with the number of suppressed repeats."""
QUESTIONS_MAX = 16
"""The most concurrent name lookups in the group.

While at the limit, other uncached names count as unknown.
"""
LOOK_S = 5.0
REDIRECTS_MAX = 4
"""The most redirects that are followed to fetch a service's front page and inspect its links."""

ENTER_PATH = "/.colla/enter"
"""The path at which a browser exchanges a login code for a session. It is never forwarded to a service."""

_log = logging.getLogger(__name__)


Page = Callable[[web.BaseRequest, str], Awaitable[web.StreamResponse]]
"""Handles the member's requests for `localhost` itself on the private listener.

The string is the request target.
"""


class Door(msgspec.Struct, frozen=True):
    """The address of one gateway listener, and which requests it accepts."""

    address: str = LOOPBACK
    port: int = GATEWAY_PORT
    public_only: bool = False
    """Whether this is a contributed listener, which serves only public services and lists none."""
    suffixes: tuple[str, ...] = LOCAL_SUFFIXES
    """The domains under which service names are resolved: `localhost` and any domains of the node's owner."""
    proxies: tuple[str, ...] = ()
    """The addresses of trusted proxies, whose `X-Forwarded-*` headers are accepted."""


class Counts(msgspec.Struct):
    """The request counters of a gateway since it started."""

    requests: int = 0
    delivered: int = 0
    broken_off: int = 0
    """The number of streamed responses that the replica ended early."""
    undelivered: int = 0


class Gateway:
    """An HTTP reverse proxy to the replicas of the group's services.

    Create one per node, then call `listen`.
    """

    def __init__(
        self,
        resolver: Resolver,
        tunnels: Tunnels,
        rng: Random,
        patience: Patience | None = None,
        page: Page | None = None,
    ) -> None:
        self.counts = Counts()
        self.keeper = Doorkeeper()
        self._page = page
        self._resolver = resolver
        self._courier = Courier(resolver, tunnels, HealthMemory(rng), patience)
        self._listeners: list[asyncio.Server] = []
        self._clients: dict[Door, _Clients] = {}
        self._unknown: OrderedDict[str, float] = OrderedDict()
        self._questions = 0
        self._logged: dict[str, tuple[float, int]] = {}

    async def listen(self, door: Door) -> int:
        """Open a listener and return its port.

        Raises:
            CollaError: `port_in_use`, `listener_not_loopback`, or another error that prevents listening.
        """
        if not door.public_only and not is_loopback(door.address):
            raise CollaError(
                "listener_not_loopback",
                f"The private gateway cannot listen on {door.address}, because other machines could then reach private services.",
                "Listen on 127.0.0.1, or contribute a gateway, which serves only public services.",
            )
        option = "--gateway" if door.public_only else "--gateway-port (`gateway_port` in settings.toml)"
        where = (door.address, door.port, "the gateway", option)
        listeners = [listen(*where)] if door.public_only else listen_as_localhost(*where)
        for listener in listeners:
            await self._open(door, listener)
        return int(listeners[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening, give active requests `SHUTDOWN_S` to finish, and close all connections."""
        doors, self._clients = self._clients.values(), {}
        for listening in list(self._listeners):
            self._shut(listening)
        for clients in doors:
            clients.pre_shutdown()
        await asyncio.gather(*(clients.shutdown(SHUTDOWN_S) for clients in doors))
        await self._courier.close()

    async def _open(self, door: Door, listener: socket.socket) -> asyncio.Server:
        """Start serving on a socket. All sockets with the same `config` share one connection limit."""
        clients = self._clients[door] = self._clients.get(door) or _Clients(
            door,
            functools.partial(self._handle, door),
            handler_cancellation=True,
            access_log=None,
            auto_decompress=False,
            keepalive_timeout=IDLE_CLIENT_S,
            lingering_time=LINGER_S,
            max_field_size=16 * 1024,
        )

        listening = await asyncio.get_running_loop().create_server(clients.next, sock=listener)
        self._listeners.append(listening)
        return listening

    def _shut(self, listening: asyncio.Server) -> None:
        self._listeners.remove(listening)
        listening.close()

    def _log_undelivered(self, what: str) -> None:
        """Log a failed request, rate-limited per message, because a service that is down fails many per
        second.
        """
        now = asyncio.get_running_loop().time()
        quiet_since, count = self._logged.get(what, (float("-inf"), 0))
        if now - quiet_since < LOG_EVERY_S:
            self._logged[what] = (quiet_since, count + 1)
            return
        if len(self._logged) >= UNKNOWN_MAX:
            self._logged.clear()
        self._logged[what] = (now, 0)
        more = f" ({count} similar messages suppressed)" if count else ""
        _log.info("request to a service failed: %s%s", what.removesuffix(": "), more)

    async def links_home(self, host_name: str) -> bool:
        """Return whether the service's front page, fetched as the member, contains its absolute base URL."""
        located = self._resolver.locate(host_name)
        if located is None or not located.home or not located.locations:
            return False
        try:
            async with asyncio.timeout(LOOK_S):
                return links_to(located.home, await self._front_page_of(located, located.home))
        except (Undelivered, OSError) as error:
            _log.debug("could not fetch the front page of %s: %r", host_name, error)
            return False

    async def _front_page_of(self, located: Located, home: str) -> bytes:
        """Return the start of the service's front page. Raises `UpstreamError` or `ConnectionError`."""
        scheme, _, host = home.partition("://")
        target, headers = "/", [("Host", host), ("X-Forwarded-Proto", scheme), ("Accept", "text/html")]
        for _step in range(REDIRECTS_MAX):
            parcel = Parcel("GET", target, headers, name=located.name, asks=ITS_MEMBER)
            attempt = await self._courier.carry(parcel, located)
            try:
                assert attempt.head is not None
                onward = [value for name, value in attempt.head.headers if name.lower() == "location"]
                if not onward:
                    return attempt.kept or await anext(attempt.pieces_from_now_on(), b"")
            finally:
                attempt.end()
            target = onward[0].removeprefix(home)
            if not _TARGET.fullmatch(target):
                break
        return b""

    # -- one request

    async def _handle(self, door: Door, request: web.BaseRequest) -> web.StreamResponse:
        self.counts.requests += 1
        member = False
        try:
            target, hosts = target_and_hosts(request)
            means = _meaning(door, tuple(hosts))
            if isinstance(means, Malformed | Foreign):
                raise Refused(foreign(means.host) if isinstance(means, Foreign) else HOST_MALFORMED)
            if (otherwise := await self._answer_otherwise(request, target, hosts[0])) is not None:
                return otherwise
            stranger = None if door.public_only else self._stranger(door, request, hosts[0])
            if not door.public_only and target.startswith(ENTER_PATH):
                return self._enter(request, hosts[0], stranger)
            if isinstance(means, FrontPage):
                if stranger is not None:
                    raise Refused(stranger)
                if door.public_only or self._page is None:
                    return html(public_front_page())
                return await self._page(request, target)
            if stranger is MADE_ELSEWHERE and isinstance(means, ByName):
                known = self._resolver.locate(means.host_name)
                stranger = self._stranger(door, request, hosts[0], known.origins if known else ())
            member = not door.public_only and stranger is None
            located, name = await self._find(door, means, stranger)
            asks, proxied = ITS_MEMBER if member else NOBODY, (request.remote or "") in door.proxies
            parcel = await parcel_of(
                request, target, hosts[0], name, asks=asks, proxied=proxied, home=located.home
            )
            return await self._carry(request, parcel, located, [])
        except Refused as refused:
            if refused.notice is NOT_LET_IN and (entrance := self._entrance(request, means)):
                return entrance
            return response(request, refused.notice)
        except Undelivered as failure:
            self.counts.undelivered += 1
            self._log_undelivered(str(failure))
            return response(request, undelivered(failure, tell=member))
        except UploadFailed as failed:
            _log.debug("upload failed: %s", failed)
            answer = response(request, UPLOAD_FAILED)
            answer.force_close()
            return answer

    async def _answer_otherwise(
        self, request: web.BaseRequest, target: str, host: str
    ) -> web.StreamResponse | None:
        """Let a subclass handle a request by other criteria than its Host. Return None to route by Host."""
        return None

    async def _carry(
        self, request: web.BaseRequest, parcel: Parcel, located: Located, extra: Headers
    ) -> web.StreamResponse:
        visitor, cookie = ANYBODY, ""
        if located.remembers and located.wanted > 1:
            cookie = stay_cookie(located.service)
            address = "" if parcel.asks == ITS_MEMBER else request.remote
            visitor = Visitor(address, request.cookies.get(cookie, ""))
        attempt = await self._courier.carry(parcel, located, visitor)
        try:
            if cookie and (mark := mark_of(attempt.location.replica)) != visitor.mark:
                extra = [*extra, ("Set-Cookie", f"{cookie}={mark}; Path=/; HttpOnly; SameSite=Lax")]
            if parcel.asks == ITS_MEMBER:
                extra = [*extra, ("X-Colla-Replica", short(attempt.location.replica))]
            answer = await give(request, attempt, extra, parcel.translation)
            if attempt.failure is None:
                self.counts.delivered += 1
            else:
                self.counts.broken_off += 1
            return answer
        finally:
            attempt.end()

    # -- authentication on the private listener

    def _stranger(
        self, door: Door, request: web.BaseRequest, host: str, origins: Sequence[str] = ()
    ) -> Notice | None:
        """Return None if the request is the member's own, and otherwise the error that explains why not."""
        if made_by_another_site(request.method, request.headers, host, origins):
            return MADE_ELSEWHERE
        # All clients of a proxy appear as the proxy's process, which may run as the member.
        proxied = (request.remote or "") in door.proxies
        return None if not proxied and self.keeper.is_member(request, _host_name(host)) else NOT_LET_IN

    def _enter(self, request: web.BaseRequest, host: str, stranger: Notice | None) -> web.Response:
        """Create a session for a browser that has a login code or a session, and redirect it to the service
        `to`.
        """
        if stranger is MADE_ELSEWHERE:
            raise Refused(stranger)
        query = request.rel_url.query
        if not self.keeper.redeem(query.get("code", "")) and stranger is not None:
            return response(request, NOT_LET_IN)
        name = query.get("to", "")
        there = "/"
        if name and all(_LABEL.fullmatch(label) for label in name.split(".")):
            # The service's scripts can read this URL, so include a login code only if one is needed.
            way = "/" if self.keeper.runs_as_member(request) else f"{ENTER_PATH}?code={self.keeper.code()}"
            there = self._address(request, name + ".localhost") + way
        answer = web.Response(status=303, headers={**PAGE_HEADERS, "Location": there})
        self.keeper.let_in(request, _host_name(host), answer)
        return answer

    def _entrance(self, request: web.BaseRequest, means: Meaning) -> web.Response | None:
        """Redirect a browser to `localhost`, where an existing session can get it a session for the
        service.
        """
        looks = request.method == "GET" and "text/html" in request.headers.get("Accept", "")
        if not looks or not isinstance(means, ByName):
            return None
        there = f"{self._address(request, 'localhost')}{ENTER_PATH}?to={means.host_name}"
        return web.Response(status=303, headers={**PAGE_HEADERS, "Location": there})

    @staticmethod
    def _address(request: web.BaseRequest, host: str) -> str:
        """Return the URL of `host` on the port at which the request arrived."""
        assert request.transport is not None
        return f"http://{host}:{request.transport.get_extra_info('sockname')[1]}"

    # -- service lookup

    async def _find(
        self, door: Door, means: ByName | ByDomain, stranger: Notice | None
    ) -> tuple[Located, str]:
        """Return the requested service, and the name used to look it up again.

        If `denial` is set, a private service looks the same as one that does not exist.

        Raises:
            GatewayRejectionError: The service is unknown, inactive or not accessible.
        """
        match means:
            case ByName(host_name):
                located, name = self._resolver.locate(host_name), host_name
                if located is None and stranger is None:
                    located = await self._ask_group(host_name)
            case ByDomain(domain):
                located = self._resolver.locate_domain(domain)
                name = f"{located.name}.{located.group}" if located is not None else ""
            case _:
                assert_never(means)
        if stranger is not None and (located is None or not located.public):
            raise Refused(stranger)
        if located is None or (door.public_only and not located.public):
            raise Refused(unknown(means, [] if door.public_only else self._resolver.services()))
        if not located.active:
            raise Refused(inactive(located, tell=not door.public_only and stranger is None))
        return located, name

    async def _ask_group(self, host_name: str) -> Located | None:
        """Look up an uncached name in the group. Unknown names are cached for `NEGATIVE_CACHE_S`."""
        now = asyncio.get_running_loop().time()
        if self._unknown.get(host_name, 0.0) > now or self._questions >= QUESTIONS_MAX:
            return None
        self._questions += 1
        try:
            located = await self._resolver.locate_fresh(host_name, self._courier.patience.total_s)
        finally:
            self._questions -= 1
        if located is None:
            self._unknown[host_name] = now + UNKNOWN_S
            self._unknown.move_to_end(host_name)
            if len(self._unknown) > UNKNOWN_MAX:
                self._unknown.popitem(last=False)
        return located


def _host_name(host: str) -> str:
    """Return the name in a Host header that has already been validated."""
    split = split_host(host)
    return split[0] if split is not None else ""


@functools.lru_cache(maxsize=1024)
def _meaning(door: Door, hosts: tuple[str, ...]) -> Meaning:
    return meaning(list(hosts), public_only=door.public_only, suffixes=door.suffixes)


class _Clients(web.Server):
    """The HTTP server for one listener, with connection limits.

    A client must send its first request within `FIRST_REQUEST_TIMEOUT_S`. Until then, it is evicted if the
    listener is full.
    """

    def __init__(
        self, door: Door, handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], **options: Any
    ) -> None:
        async def heard(request: web.BaseRequest) -> web.StreamResponse:
            self._hear(request.protocol)
            return await handle(request)

        super().__init__(heard, **options)
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        unlimited = files == resource.RLIM_INFINITY
        self._at_once_max = (
            CONNECTIONS_MAX if unlimited else min(CONNECTIONS_MAX, files // FILES_PER_CONNECTION)
        )
        self._door = door
        self._silent: dict[web.RequestHandler, asyncio.TimerHandle] = {}
        self._of_address: dict[str, int] = {}
        self._addresses: dict[web.RequestHandler, str] = {}

    def next(self) -> asyncio.Protocol:
        """Return the protocol for a new connection.

        At the limit, evict a silent client or reject the new one.
        """
        if len(self._addresses) >= self._at_once_max:
            if not self._silent:
                return _Full()
            self._cut_off(next(iter(self._silent)))
        return self()

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Count the connection against its address's limit, and start the timer for its first request."""
        super().connection_made(handler, transport)
        address = str((transport.get_extra_info("peername") or ("",))[0])
        self._addresses[handler] = address
        self._of_address[address] = self._of_address.get(address, 0) + 1
        loop = asyncio.get_running_loop()
        self._silent[handler] = loop.call_later(FIRST_HEAD_S, self._cut_off, handler)
        bounded = self._door.public_only and address not in self._door.proxies
        if bounded and self._of_address[address] > max(1, self._at_once_max // CONNECTIONS_SHARE):
            self._cut_off(handler)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        """Cancel the connection's timer and stop counting it."""
        super().connection_lost(handler, exc)
        self._hear(handler)
        address = self._addresses.pop(handler, None)
        if address is not None:
            self._of_address[address] -= 1
            if not self._of_address[address]:
                del self._of_address[address]

    def _hear(self, handler: web.RequestHandler) -> None:
        timer = self._silent.pop(handler, None)
        if timer is not None:
            timer.cancel()

    def _cut_off(self, handler: web.RequestHandler) -> None:
        self._hear(handler)
        if handler.transport is not None:
            handler.transport.abort()


class _Full(asyncio.Protocol):
    """Closes a connection that exceeds the listener's limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def stay_cookie(service: bytes) -> str:
    """Return the name of a service's sticky session cookie.

    Each service needs its own name, because browsers share cookies among all ports of a host.
    """
    return STAY_COOKIE + digest(service)[:4].hex()
