"""The gateway: HTTP at one address, carried to whichever replica of a service is alive.

Owns its listeners and the connections of clients. A gateway has doors: a member's own (`SERVICE.localhost:PORT`), and contributed
ones, which serve public services only (`house` adds passes). In the order of a request: what its Host means, what the gateway says by itself, the way to
the replica, and the way back. Invariants:

- What a request means is decided by its Host alone. What is not clearly a name of ours is refused, so that a foreign web page whose
  name points at this computer (DNS rebinding) never reaches a service.
- A contributed door tells nothing about the inside of the group, nor whether a private service exists.
- Every request ends in an answer, at the latest when its patience is over.
- At the member's own door, too, everybody but the member reaches public services only, as nobody: other users of this computer, and
  what pages of other sites make the member's browser send, unless the service lists their origin.
- No `X-Colla-*` or `X-Forwarded-*` of a client reaches a replica, in any spelling that a program might take for it.
- An answer that ends early is never ended cleanly towards the client, so that nobody takes it for whole. A slow client slows the
  replica down instead of filling memory.
- On notices of our own everything from outside is escaped; they run no script and load nothing.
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
    """The request names this computer, no service."""


class ByName(msgspec.Struct, frozen=True):
    """The request names a service as `Resolver.locate` understands it."""

    host_name: str


class ByDomain(msgspec.Struct, frozen=True):
    """The request names a domain that a public service may claim."""

    domain: str


class Foreign(msgspec.Struct, frozen=True):
    """The request names something that is not ours."""

    host: str


class Malformed(msgspec.Struct, frozen=True):
    """No, several, or mangled names."""


Meaning = FrontPage | ByName | ByDomain | Foreign | Malformed


def split_host(value: str) -> tuple[str, str] | None:
    """The name (lower case, without a final dot) and the port ("" if none) of a Host header; None if mangled."""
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
    """What the Host headers of one request mean.

    A member's own gateway (`public_only` false) knows names below `suffixes` and its own loopback names. A
    contributed one also takes bare names (`http://blog/` on a LAN) and anything that may be a domain.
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


# -- what the gateway says by itself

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
    """What the gateway says instead of a service. `code` is for programs, the rest for people."""

    status: int
    code: str
    title: str
    text: str
    hint: str = ""
    details: tuple[str, ...] = ()
    retry_after_s: int | None = None


def public_front_page() -> str:
    """What a contributed gateway shows to strangers: nothing about the group."""
    return framed(
        "Gateway",
        "<h1>A gateway of a group</h1><p>This computer passes on public services. Ask for one by its name.</p>",
    )


def notice_page(notice: Notice, reload: bool = False) -> str:
    """A notice as HTML; `reload` makes the page load itself again after the notice's `retry_after_s`."""
    body = f"<h1>{escape(notice.title)}</h1><p>{escape(notice.text)}</p>"
    if notice.hint:
        body += f"<p>{escape(notice.hint)}</p>"
    if notice.details:
        lines = "".join(f"<p><code>{escape(_visible(line))}</code></p>" for line in notice.details)
        body += f"<details><summary>What was tried</summary>{lines}</details>"
    return framed(notice.title, body, notice.retry_after_s if reload else None)


def notice_text(notice: Notice) -> str:
    """A notice for terminals and programs that want no HTML."""
    parts = [notice.title, notice.text, notice.hint, *("- " + _visible(line) for line in notice.details)]
    return "\n".join(part for part in parts if part) + "\n"


def notice_json(notice: Notice) -> str:
    """A notice as the project's JSON errors look."""
    return json.dumps({"code": notice.code, "message": f"{notice.title}: {notice.text}", "hint": notice.hint})


def _visible(text: str) -> str:
    """Without control and direction characters, which could disguise what is shown."""
    return "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text
    )


def framed(title: str, body: str, reload_s: int | None = None) -> str:
    """A whole page of ours around `body`, which is HTML."""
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
    "Not understood",
    "The request does not say clearly which service it is for.",
    "Send exactly one Host header, such as SERVICE.localhost.",
)
NOT_LET_IN = Notice(
    403,
    "login_required",
    "This door is somebody's own",
    "Only programs of the member who runs this computer's node, and browsers that the member let in, pass here.",
    "If that is you: `colla dashboard --login` prints an address that lets this browser in.",
)
MADE_ELSEWHERE = Notice(
    403,
    "cross_site_request",
    "Another site asked for this",
    "A page of another site made this browser ask. It gets nothing of what is the group's own.",
    "Open the service by its own address. Its owner can let pages of that site in: `allowed_origins` in colla.toml.",
)
UPLOAD_FAILED = Notice(
    408, "upload_failed", "Nothing was sent", "The rest of the request did not arrive.", "Send it again."
)


def foreign(host: str) -> Notice:
    """For a Host that is not ours."""
    return Notice(
        421,
        "host_foreign",
        "Not the address of a service",
        f"This is a gateway, and {host} is not one of its names.",
        "Open http://SERVICE.localhost at the gateway's port, or see its front page at http://localhost.",
    )


def unknown(means: Meaning, services: Sequence[ListedService]) -> Notice:
    """For a name that no service has; `services` may offer similar names."""
    name = means.host_name if isinstance(means, ByName) else ""
    similar = difflib.get_close_matches(name, [service.host_name for service in services], n=3)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else "Look at its spelling."
    text = f"There is no service called {name} here." if name else "There is no such service here."
    return Notice(404, "service_unknown", "No such service", text, hint)


def inactive(located: Located, tell: bool) -> Notice:
    """For a service that its owner has not activated."""
    hint = f"Its owner can start it: colla activate {located.name}" if tell else ""
    return Notice(503, "service_inactive", f"{located.name} is not active", "It is not running now.", hint)


def undelivered(failure: Undelivered, tell: bool) -> Notice:
    """For a request that no replica answered. `tell`: the reader may know what was tried."""
    name = failure.located.name
    details = tuple(failure.reasons) if tell else ()
    why = f"See what the group is doing about it: colla why {name}" if tell else ""
    match failure.kind:
        case "no_replica":
            text = "No replica of it is running yet. It is being started as soon as a computer takes it."
            if tell and failure.located.notice:
                text = failure.located.notice
            title = f"{name} does not answer now" if failure.located.keeps else f"{name} is starting"
            return Notice(503, failure.kind, title, text, why, (), RETRY_AFTER_S)
        case "all_failed":
            text = "Its replicas could not be reached. The group is looking for a replacement."
            return Notice(502, failure.kind, f"{name} does not answer", text, why, details, RETRY_AFTER_S)
        case "timed_out":
            text = "Its replicas took too long to answer."
            return Notice(504, failure.kind, f"{name} does not answer", text, why, details, RETRY_AFTER_S)
        case "interrupted":
            text = "The replica broke off. What you sent may or may not have taken effect, so it was not repeated."
            if failure.located.keeps:
                text = "What you sent is perhaps stored: no confirmation came, and it was not sent again."
            return Notice(
                502, failure.kind, f"{name} broke off", text, "Look before you send it again.", details
            )
        case _:
            assert_never(failure.kind)


def response(request: web.BaseRequest, notice: Notice) -> web.Response:
    """The notice in the form that the client asked for: a page, JSON, or plain text."""
    accept = request.headers.get("Accept", "")
    if "text/html" in accept:
        # Reloading by itself would send a form again; only what was merely looked at is looked at again.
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
    """A page of our own."""
    return web.Response(text=page, content_type="text/html", status=status, headers=PAGE_HEADERS)


# -- to the replica

BODY_KEPT_BYTES_MAX = 256 * 1024
"""Bodies up to this size are held, so that the request can be given to another replica; larger ones are streamed."""
CLIENT_SILENCE_S = 60.0
"""How long a client may pause within its request's body."""

IDEMPOTENT = ONLY_READING | {"PUT", "DELETE"}
CONDITIONS = ("If-Match", "If-None-Match", "If-Unmodified-Since")
"""With one of these a write that is repeated is answered by 412 although it was done: it is given to one replica only."""
STAY_COOKIE = "colla-copy-"
"""With a mark of the service: by it a visitor stays with one of several replicas of a program. No program sees it."""
REFUSED_METHODS = frozenset(("CONNECT", "TRACE"))

_NEVER_PASSED_ON = HOP_BY_HOP | frozenset(("host", "expect", "content-length", "forwarded", "x-real-ip"))
_TARGET = re.compile(r"(?:/|\*$)[^\x00-\x20\x7f]*")
_ABSOLUTE_TARGET = re.compile(r"https?://([^/?#\s]+)(.*)", re.IGNORECASE)


class Refused(Exception):
    """The gateway answers by itself, with this notice."""

    def __init__(self, notice: Notice) -> None:
        super().__init__(notice.code)
        self.notice = notice


def target_and_hosts(request: web.BaseRequest) -> tuple[str, list[str]]:
    """What is asked for, and of whom: the origin-form target and every Host that the request names.

    Raises `Refused` on a method or a target that makes no sense here.
    """
    if request.method in REFUSED_METHODS:
        raise Refused(
            Notice(405, "method_refused", "Not here", f"This gateway does not take {request.method}.")
        )
    target, hosts = request.raw_path, request.headers.getall("Host", [])
    if absolute := _ABSOLUTE_TARGET.fullmatch(target):
        rest = absolute[2]
        target, hosts = (rest if rest.startswith("/") else "/" + rest), [absolute[1]]
    if not _TARGET.fullmatch(target):
        raise Refused(Notice(400, "target_malformed", "Not understood", "The request's target is malformed."))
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
    """The request as replicas shall get it; reads its body when that is small.

    `name` locates the service again, `proxied` says that the sender is a proxy whose forwarding headers count.
    Without `authorization` that header was for the gateway, and stays here. `home` is where the program believes itself.
    Raises `Refused`, or `UploadFailed` when the client breaks off.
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
    # Anybody may claim the scheme: it shapes only the answer that they get themselves.
    scheme = "https" if request.headers.get("X-Forwarded-Proto") == "https" else "http"
    return Translation(home, f"{scheme}://{host.strip()}")


def _is_repeatable(request: web.BaseRequest) -> bool:
    """Whether a second replica answers as the first one would, even if that one has done already what is asked."""
    writes = request.method in ("PUT", "DELETE")
    conditional = writes and any(name in request.headers for name in CONDITIONS)
    return request.method in IDEMPOTENT and not conditional


def wants_websocket(request: web.BaseRequest) -> bool:
    """Whether the client asks to switch to WebSocket, the one other protocol that is passed through."""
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
    """Whether a browser sent this on behalf of a page of another site, other than by the person following a link.

    Any page in the web could otherwise act as the member. The page of another service is another site, too; those of `origins` are not.
    """
    origin = headers.get("Origin")
    if origin is not None:
        own = split_host(host)
        # Each member's door has a port of its own choice: `http://NAME.localhost` is that service at this very door.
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
    """The value of a Cookie header as a program may see it."""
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
        # An underscore is no hyphen here, but it is for CGI and WSGI programs; so names with one are dropped.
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
    """A header value that can end neither the header nor the head."""
    return "".join(character for character in value if character.isprintable())


async def body_of(request: web.BaseRequest) -> tuple[bytes, Upload | None, tuple[str, str]]:
    """The body if it is small, else what streams it, and the header that frames it."""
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
    """Answer `Expect: 100-continue`, for which clients hold their body back."""
    expect = request.headers.get("Expect")
    if expect is None:
        return
    if expect.strip().lower() != "100-continue":
        raise Refused(
            Notice(417, "expectation_unknown", "Not understood", "The request expects something unknown.")
        )
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    # aiohttp takes a response for begun once anything was sent; an interim answer is none.
    request.writer.output_size = 0


async def _next_piece(request: web.BaseRequest) -> bytes:
    """The next piece of the body, `b""` at its end. Raises `UploadFailed`."""
    try:
        async with asyncio.timeout(CLIENT_SILENCE_S):
            return await request.content.readany()
    except TimeoutError:
        raise UploadFailed("the client stopped sending") from None
    except (ConnectionError, web.RequestPayloadError, HttpProcessingError) as error:
        raise UploadFailed(f"the client broke off: {error}") from error


def _streaming(request: web.BaseRequest, begun: list[bytes], length: int | None) -> Upload:
    """An upload that sends what was read, then the rest as it comes: chunked, unless its length is known."""

    async def upload(write: Callable[[bytes], Awaitable[None]]) -> None:
        pieces, sent = begun, 0
        while pieces or (piece := await _next_piece(request)):
            data = pieces.pop(0) if pieces else piece
            sent += len(data)
            await write(data if length is not None else b"%x\r\n%b\r\n" % (len(data), data))
        if length is None:
            await write(b"0\r\n\r\n")
        elif sent != length:
            raise UploadFailed("the client sent less than it announced")

    return upload


# -- and back

CLIENT_STALL_S = 120.0
"""How long a client may take no more of a streamed answer before it is cut off."""
TUNNELLED_BYTES_MAX = 256 * 1024
"""How much of what a WebSocket client sends is read ahead of the replica."""
PIECE_BYTES = 64 * 1024


async def give(
    request: web.BaseRequest, attempt: Attempt, extra: Headers, translation: Translation | None = None
) -> web.StreamResponse:
    """Pass the answer on, with `extra` headers.

    When it breaks off midway the client's connection is closed, and `attempt.failure` says why if the replica did it.
    """
    head = attempt.head
    assert head is not None
    headers = (translation.answer(head) if translation else head.headers) + extra
    page = translation.page if translation and translation.changes_body(head) else None
    if not any(name.lower() == "server" for name, _ in headers):
        headers.append(("Server", "colla"))
    if attempt.phase is Phase.WHOLE:
        # The replica is free again before the client, however slow, has read a byte.
        attempt.end()
        body = page(attempt.kept, last=True) if page else attempt.kept
        return web.Response(status=head.status, reason=head.reason, headers=headers, body=body)
    if head.status == 101:
        return await _switch(request, attempt, headers)
    response = web.StreamResponse(status=head.status, reason=head.reason, headers=headers)
    await response.prepare(request)
    if not request.content.at_eof():
        # The answer came before the request was read to its end: this connection cannot carry another one.
        response.force_close()
    try:
        async for piece in attempt.pieces_from_now_on():
            await _write(response, page(piece, last=False) if page else piece)
        await response.write_eof(page(b"", last=True) if page else b"")
    except ConnectionError:
        _cut_off(request, response)
    return response


def _cut_off(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Close the client's connection short of the answer's end, so that it cannot be taken for whole."""
    response.force_close()
    if request.transport is not None:
        request.transport.close()


async def _write(response: web.StreamResponse, piece: bytes) -> None:
    try:
        async with asyncio.timeout(CLIENT_STALL_S):
            await response.write(piece)
    except TimeoutError:
        raise ConnectionResetError("the client takes no more") from None


class _Switched(web.StreamResponse):
    """A 101 after which raw bytes follow: no framing may be added to them."""

    _length_check = False


class _FromClient:
    """What the client sends after the switch, fed by aiohttp as if this were its WebSocket parser."""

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
        """The next piece, `b""` at the end."""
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
        # Aborting makes the reading side, which answers for the whole, see it too.
        await stream.abort()


# -- the gateway

CONNECTIONS_MAX = 2048
"""Clients connected to one door at once, where the limit of open files allows as many."""
FILES_PER_CONNECTION = 8
"""Two doors, two files for each connection, and as many again are left to the rest of the node."""
CONNECTIONS_SHARE = 4
"""One address may hold a quarter of a contributed door's connections, unless it is that of a proxy."""
FIRST_HEAD_S = 10.0
"""How long a new client may take until the head of its first request is whole."""
IDLE_CLIENT_S = 75.0
"""How long a client may keep a connection open without completing the head of a request."""
LINGER_S = 1.0
"""How long the rest of a request is still read and dropped when its answer came early."""
SHUTDOWN_S = 2.0
UNKNOWN_MAX = 1024
UNKNOWN_S = 2.0
"""How long a name that nobody knew is not asked for again."""
LOG_EVERY_S = 10.0
"""The same failure is logged once in so many seconds, with the number of those in between."""
QUESTIONS_MAX = 16
"""How many names are asked of the group at once; others count as unknown until one is answered."""
LOOK_S = 5.0
REDIRECTS_MAX = 4
"""How long a front page is waited for to see its links, and how far it is followed."""

ENTER_PATH = "/.colla/enter"
"""Where a browser shows the code for which it gets a session. No program ever sees it."""

_log = logging.getLogger(__name__)


Page = Callable[[web.BaseRequest, str], Awaitable[web.StreamResponse]]
"""What a member who asks for this computer itself is answered, at the own door; the text is what is asked for."""


class Door(msgspec.Struct, frozen=True):
    """One address at which a gateway listens, and what it lets in."""

    address: str = LOOPBACK
    port: int = GATEWAY_PORT
    public_only: bool = False
    """A contributed door: serves public services by name or domain, lists nothing."""
    suffixes: tuple[str, ...] = LOCAL_SUFFIXES
    """What follows the name of a service in a Host: `localhost`, and any domain of the owner."""
    proxies: tuple[str, ...] = ()
    """Addresses of the owner's proxies, whose `X-Forwarded-*` headers are believed."""


class Counts(msgspec.Struct):
    """What went through a gateway since it started."""

    requests: int = 0
    delivered: int = 0
    broken_off: int = 0
    """Streamed answers that ended early because the replica did."""
    undelivered: int = 0


class Gateway:
    """See the module. Make one per node, then open doors with `listen`."""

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
        """Open a door; returns its port. Raises `CollaError` (`port_in_use`, `listener_not_loopback`, …) with what to do."""
        if not door.public_only and not is_loopback(door.address):
            raise CollaError(
                "listener_not_loopback",
                f"At {door.address} others could reach services that are not public.",
                "Contribute a gateway instead, which serves public services only, or listen on 127.0.0.1.",
            )
        option = "--gateway" if door.public_only else "--gateway-port (`gateway_port` in settings.toml)"
        where = (door.address, door.port, "the gateway", option)
        listeners = [listen(*where)] if door.public_only else listen_as_localhost(*where)
        for listener in listeners:
            await self._open(door, listener)
        return int(listeners[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening, give what is under way a moment, close everything."""
        doors, self._clients = self._clients.values(), {}
        for listening in list(self._listeners):
            self._shut(listening)
        for clients in doors:
            clients.pre_shutdown()
        await asyncio.gather(*(clients.shutdown(SHUTDOWN_S) for clients in doors))
        await self._courier.close()

    async def _open(self, door: Door, listener: socket.socket) -> asyncio.Server:
        """All listeners of one door share its bound on connections."""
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
        """Once in a while per kind: a service that is down is asked for many times a second."""
        now = asyncio.get_running_loop().time()
        quiet_since, count = self._logged.get(what, (float("-inf"), 0))
        if now - quiet_since < LOG_EVERY_S:
            self._logged[what] = (quiet_since, count + 1)
            return
        if len(self._logged) >= UNKNOWN_MAX:
            self._logged.clear()
        self._logged[what] = (now, 0)
        more = f" ({count} more since the last such line)" if count else ""
        _log.info("undelivered: %s%s", what.removesuffix(": "), more)

    async def links_home(self, host_name: str) -> bool:
        """Whether the service's front page, asked for as the member, is seen to name its home address in full."""
        located = self._resolver.locate(host_name)
        if located is None or not located.home or not located.locations:
            return False
        try:
            async with asyncio.timeout(LOOK_S):
                return links_to(located.home, await self._front_page_of(located, located.home))
        except (Undelivered, OSError) as error:
            _log.debug("the front page of %s was not seen: %r", host_name, error)
            return False

    async def _front_page_of(self, located: Located, home: str) -> bytes:
        """Its beginning. Raises `Undelivered`, `ConnectionError`."""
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
        """For gateways at which not only the Host says what is meant; None where it does."""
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

    # -- who asks at the member's own door

    def _stranger(
        self, door: Door, request: web.BaseRequest, host: str, origins: Sequence[str] = ()
    ) -> Notice | None:
        """Why this is not the member's own request; None when it is."""
        if made_by_another_site(request.method, request.headers, host, origins):
            return MADE_ELSEWHERE
        # A proxy's visitors all come from the proxy's process, whoever runs that.
        proxied = (request.remote or "") in door.proxies
        return None if not proxied and self.keeper.is_member(request, _host_name(host)) else NOT_LET_IN

    def _enter(self, request: web.BaseRequest, host: str, stranger: Notice | None) -> web.Response:
        """Give a browser that shows a code, or has a session here, one for this host; then lead it to the service `to`."""
        if stranger is MADE_ELSEWHERE:
            raise Refused(stranger)
        query = request.rel_url.query
        if not self.keeper.redeem(query.get("code", "")) and stranger is not None:
            return response(request, NOT_LET_IN)
        name = query.get("to", "")
        there = "/"
        if name and all(_LABEL.fullmatch(label) for label in name.split(".")):
            # The service's scripts can see that address: no code where none is needed.
            way = "/" if self.keeper.runs_as_member(request) else f"{ENTER_PATH}?code={self.keeper.code()}"
            there = self._address(request, name + ".localhost") + way
        answer = web.Response(status=303, headers={**PAGE_HEADERS, "Location": there})
        self.keeper.let_in(request, _host_name(host), answer)
        return answer

    def _entrance(self, request: web.BaseRequest, means: Meaning) -> web.Response | None:
        """A browser without a session for a service may have one for `localhost`, which gets it one for the service."""
        looks = request.method == "GET" and "text/html" in request.headers.get("Accept", "")
        if not looks or not isinstance(means, ByName):
            return None
        there = f"{self._address(request, 'localhost')}{ENTER_PATH}?to={means.host_name}"
        return web.Response(status=303, headers={**PAGE_HEADERS, "Location": there})

    @staticmethod
    def _address(request: web.BaseRequest, host: str) -> str:
        """The address of a name of ours at the door through which this request came."""
        assert request.transport is not None
        return f"http://{host}:{request.transport.get_extra_info('sockname')[1]}"

    # -- which service

    async def _find(
        self, door: Door, means: ByName | ByDomain, stranger: Notice | None
    ) -> tuple[Located, str]:
        """The service that is meant, and the name by which it can be located again. Raises `Refused`.

        To a `stranger` at the member's own door what is private looks like what is not there.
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
        """Ask for a name that is not cached; a name that was unknown a moment ago is not asked for again."""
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
    """The name in a Host header that has been understood."""
    split = split_host(host)
    return split[0] if split is not None else ""


@functools.lru_cache(maxsize=1024)
def _meaning(door: Door, hosts: tuple[str, ...]) -> Meaning:
    return meaning(list(hosts), public_only=door.public_only, suffixes=door.suffixes)


class _Clients(web.Server):
    """The connections of one door. Whoever has not asked anything yet makes room for others, and has `FIRST_HEAD_S`."""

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
        """Who takes the next connection."""
        if len(self._addresses) >= self._at_once_max:
            if not self._silent:
                return _Full()
            self._cut_off(next(iter(self._silent)))
        return self()

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Count it, and give it its time."""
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
        """Forget it."""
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
    """Closes a connection that is one too many."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


def stay_cookie(service: bytes) -> str:
    """Its name for one service: to a browser the ports of an address share their cookies, and each is another service."""
    return STAY_COOKIE + digest(service)[:4].hex()
