"""The two Unix sockets through which workloads reach the group. Sandboxes mount their directory.

`group.sock` serves the workload API: identity, key-value storage, events and service lookup. `ways.sock`
forwards connections to the services listed in `uses` and to the Internet.

A token that lives as long as its replica authenticates each caller. A service sees only its own keys, which
are stored under `.services/ID/` in the group's object namespace. Concurrent requests, connections, reports
per minute and body sizes are all bounded.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from aiohttp import web

from colla.access.interface import Asks, ByteStream, ForService, Resolver, TunnelError
from colla.access.outgoing import HEAD_BYTES_MAX, serve_outgoing
from colla.access.tunnels import BUFFER_BYTES, Connections, SocketStream, pump
from colla.client.types import NoticeReport
from colla.core.node import Core
from colla.core.objects.names import HISTORY_FOLDER, NOTHING, SERVICES_FOLDER
from colla.core.talk.happenings import EventPublished, PublishEvent
from colla.environments import group_protocol as protocol
from colla.environments.protocol import (
    BODY_BYTES_MAX,
    GroupAccess,
    Nothing,
    Problem,
    Wire,
)
from colla.environments.runtime import folder_for_sockets, listen_on, private_folder
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY_BYTES, ObjectId, ReplicaId, ServiceId, parse_hex
from colla.model.service import OUTGOING_USE
from colla.model.text import clean
from colla.node.data import Data
from colla.node.files import Files, PutOrder
from colla.node.logs import Notices
from colla.node.replicas import Replicas
from colla.node.runner import Asking
from colla.node.service_access import held

log = logging.getLogger(__name__)

FOLDER: Final = "group"
GROUP_SOCKET: Final = "group.sock"
WAYS_SOCKET: Final = "ways.sock"
REQUESTS_MAX: Final = 32
"""Limit on concurrent requests from all replicas of this node."""
REPORTS_PER_MINUTE_MAX: Final = 30
"""Limit on node events and log lines per replica."""
NAMES_MAX: Final = 1000
"""Limit on the keys in one list response."""
LOCATE_S: Final = 5.0
CONNECTIONS_MAX: Final = 512
"""Limit on concurrent egress connections from all replicas of this node."""
LINE_S_MAX: Final = 5.0
"""How long an egress connection may take to send its token and destination."""
STATUS_OF_CODE: Final = {
    "not_found": 404,
    "not_allowed": 403,
    "not_recipient": 403,
    "changed_meanwhile": 412,
    "busy": 429,
    "too_long": 413,
    "not_ready": 503,
    "volume_unavailable": 503,
    "quota_reached": 507,
    "no_capacity": 507,
}

B = TypeVar("B", bound=Wire)
Answer = Callable[[web.Request, ReplicaId, ServiceId], Awaitable[web.StreamResponse]]


def group_access(run_folder: Path, token: str = "") -> GroupAccess:
    """Return the socket paths and the token that a replica needs to reach the group.

    Args:
        run_directory: The node's runtime directory for environments and replicas.
    """
    folder = folder_for_sockets(run_folder / FOLDER, len(GROUP_SOCKET))
    return GroupAccess(socket=str(folder / GROUP_SOCKET), token=token, ways=str(folder / WAYS_SOCKET))


class GroupDoor:
    """Serves the workload API on `group.sock`."""

    def __init__(
        self,
        core: Callable[[], Core],
        replicas: Replicas,
        asking: Asking,
        notices: Notices,
        files: Files,
        resolver: Resolver,
        data: Data,
    ) -> None:
        self._core = core
        self._replicas = replicas
        self._ask = asking.ask
        self._notices = notices
        self._files = files
        self._resolver = resolver
        self._data = data
        self._serving: web.AppRunner | None = None
        self._asking = 0
        self._reports: dict[ReplicaId, deque[float]] = {}

    async def open(self) -> None:
        """Start listening on the socket."""
        application = web.Application(client_max_size=protocol.CONTENT_BYTES_MAX, middlewares=[self._guard])
        for call in protocol.GROUP_CALLS.values():
            path = call.path.replace("{key}", "{key:.+}")
            application.router.add_route(call.method, path, self._handler(getattr(self, f"_{call.name}")))
        self._serving = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)
        await self._serving.setup()
        socket = Path(group_access(self._replicas.folder).socket)
        private_folder(socket.parent)
        await web.SockSite(self._serving, listen_on(socket)).start()

    async def close(self) -> None:
        """Stop listening on the socket."""
        serving, self._serving = self._serving, None
        if serving is not None:
            await serving.cleanup()

    # -- authentication and errors --------------------------------------------------------------------------

    def _handler(self, answer: Answer) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        async def handle(request: web.Request) -> web.StreamResponse:
            found = self._replicas.of_token(request.headers.get(protocol.TOKEN_HEADER, ""))
            if found is None:
                raise CollaError("not_allowed", "The token is missing or does not belong to a replica running on this node.")
            if self._asking >= REQUESTS_MAX:
                raise CollaError("busy", "Too many concurrent requests.", "Try again soon.")
            self._asking += 1
            try:
                if request.method != "GET" and self._data.keeps(found[1]):
                    # Output gate: a key or event could reveal volume writes that are not replicated yet.
                    await request.read()
                    await self._data.confirmed(found[1], found[0])
                return await answer(request, *found)
            finally:
                self._asking -= 1

        return handle

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        try:
            answer: web.StreamResponse = await handler(request)
            return answer
        except CollaError as error:
            problem = Problem(code=error.code, message=error.message, hint=error.hint)
            return _json(problem, STATUS_OF_CODE.get(error.code, 400))
        except UNDECODABLE as error:
            return _json(Problem(code="bad_request", message=f"Invalid request: {error}."), 400)
        except web.HTTPRequestEntityTooLarge:
            return _json(Problem(code="too_long", message="The request body is too large."), 413)
        except web.HTTPException as error:
            return _json(Problem(code="call_unknown", message=error.reason), error.status)

    # -- handlers, which `open` finds by name ---------------------------------------------------------------

    async def _group_self(self, request: web.Request, replica: ReplicaId, service: ServiceId) -> web.Response:
        core = self._core()
        known = core.catalogue.service(service)
        return _json(
            protocol.GroupSelf(
                service=core.shown_name(known) if known is not None else "",
                replica=replica.hex(),
                node=core.node_name(core.identity.node),
                group=core.membership.group_name,
            )
        )

    async def _group_report(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        text = await self._reported(request, replica)
        notice = NoticeReport(
            time.time(), "replica_reported", f"{self._name(service)}: {text}", service.hex()
        )
        self._notices.add(notice)
        return _json(Nothing())

    async def _group_log(self, request: web.Request, replica: ReplicaId, service: ServiceId) -> web.Response:
        log.info("%s logged: %s", self._name(service), await self._reported(request, replica))
        return _json(Nothing())

    async def _group_locate(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        name = request.match_info["name"]
        located = await self._resolver.locate_fresh(name, LOCATE_S)
        if located is None:
            raise CollaError("not_found", f"There is no service named {name!r}.")
        replicas = tuple(
            protocol.ServiceReplica(replica=one.replica.hex(), node=one.node_name)
            for one in located.locations
        )
        return _json(protocol.ServiceLocation(service=located.name, active=located.active, replicas=replicas))

    async def _group_names(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        prefix = _own(service, "")
        after = request.query.get("start_after", "")
        found: list[protocol.OwnName] = []
        for entry in self._core().names.entries(prefix + request.query.get("prefix", "")):
            name, named = entry.path.removeprefix(prefix), entry.current.named
            if named is None or name <= after or name.startswith(HISTORY_FOLDER):
                continue
            if len(found) == NAMES_MAX:
                return _json(protocol.OwnNames(names=tuple(found), more=True))
            found.append(
                protocol.OwnName(
                    name=name,
                    object=named.object.hex(),
                    size_bytes=named.size_bytes,
                    written_at=entry.current.written_s,
                )
            )
        return _json(protocol.OwnNames(names=tuple(found)))

    async def _group_read(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.StreamResponse:
        name = _own(service, request.match_info["key"])
        version = self._files.version(name)
        tag = {"ETag": f'"{version.object.hex()}"', "Content-Type": "application/octet-stream"}
        if request.headers.get("If-None-Match") == tag["ETag"]:
            return web.Response(status=304, headers=tag)
        pieces = self._files.read(name, version.object)
        # Read the first chunk before sending headers, so that unavailable data yields an error instead of a
        # truncated body.
        first = await anext(pieces, b"")
        response = web.StreamResponse(headers=tag)
        await response.prepare(request)
        await response.write(first)
        async for piece in pieces:
            await response.write(piece)
        await response.write_eof()
        return response

    async def _group_write(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        name = _own(service, request.match_info["key"])
        expected = _expected(request)
        content = await request.read()
        with tempfile.TemporaryDirectory(prefix="name-", dir=self._replicas.folder) as folder:
            path = Path(folder) / "content"
            await asyncio.to_thread(path.write_bytes, content)
            order = PutOrder(path, name=name, replace=True, expected=expected)
            done = await self._files.put(order)
        short = request.match_info["key"]
        return _json(protocol.Kept(name=short, object=done.stored.object.hex(), records=done.records))

    async def _group_remove(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        name = request.match_info["key"]
        done = await self._files.remove(_own(service, name), replace=True, expected=_expected(request))
        return _json(protocol.Kept(name=name, object="", records=done.copies))

    async def _group_publish(
        self, request: web.Request, replica: ReplicaId, service: ServiceId
    ) -> web.Response:
        body = await _body(request, protocol.Publication)
        data = msgspec.json.encode(body.data)
        published: EventPublished = await self._ask(PublishEvent(body.topic, data, service))
        return _json(protocol.Published(event=published.event.hex(), copies=published.copies))

    # -- helpers --------------------------------------------------------------------------------------------

    def _name(self, service: ServiceId) -> str:
        core = self._core()
        known = core.catalogue.service(service)
        return core.shown_name(known) if known is not None else service.hex()[:8]

    async def _reported(self, request: web.Request, replica: ReplicaId) -> str:
        """Return the sanitized text of a report. Raises `busy` if the replica exceeds its rate limit."""
        body = await _body(request, protocol.Report)
        now = time.monotonic()
        for old in [one for one, told in self._reports.items() if now - told[-1] > 60.0]:
            del self._reports[old]
        told = self._reports.setdefault(replica, deque(maxlen=REPORTS_PER_MINUTE_MAX))
        if len(told) == REPORTS_PER_MINUTE_MAX and now - told[0] < 60.0:
            raise CollaError("busy", f"The limit of {REPORTS_PER_MINUTE_MAX} reports per minute is exceeded.", "Send reports less often.")
        told.append(now)
        return clean(body.text[: protocol.TEXT_CHARS_MAX].replace("\n", " "))


def _own(service: ServiceId, name: str) -> str:
    """Return the object path of a service's key.

    The snapshot prefix is rejected, so that a compromised workload cannot touch its snapshots.
    """
    if name.startswith(HISTORY_FOLDER):
        raise CollaError("bad_name", f"Keys that start with {HISTORY_FOLDER} are reserved for colla.", "Choose another key.")
    return f"{SERVICES_FOLDER}{service.hex()}/{name}"


def _expected(request: web.Request) -> ObjectId | None:
    """Return the object that the key must refer to: `NOTHING` if it must be absent, None for any."""
    if request.headers.get("If-None-Match") == "*":
        return NOTHING
    tag = request.headers.get("If-Match")
    if tag is None:
        return None
    with contextlib.suppress(ValueError):
        return ObjectId(parse_hex(tag.strip('"'), KEY_BYTES, "object id"))
    raise CollaError("bad_request", "If-Match must be the key's current object id in double quotes.")


async def _body(request: web.Request, kind: type[B]) -> B:
    raw = await request.read()
    if len(raw) > BODY_BYTES_MAX:
        raise CollaError("too_long", "The request body is too large.")
    return msgspec.json.decode(raw or b"{}", type=kind)


def _json(value: Wire, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


class WaysDoor:
    """Forwards outbound connections of workloads, which arrive on `ways.sock`.

    The workload or its shim sends one line with its token and the destination, followed by raw bytes. The
    server closes the connection if the specification or the node's owner does not allow that destination.
    """

    def __init__(
        self,
        core: Callable[[], Core],
        replicas: Replicas,
        reach: Callable[[str, Asks], Awaitable[ByteStream]],
        home: Callable[[], Sequence[str]],
        data: Data,
    ) -> None:
        """Create the server.

        Args:
            connect: Opens a stream to a replica of the named service, or raises `TunnelError`.
            own_hosts: Returns the addresses and host names of this node.
        """
        self._core = core
        self._replicas = replicas
        self._reach = reach
        self._home = home
        self._data = data
        self._connections = Connections(self._lead, CONNECTIONS_MAX, "an egress connection")
        self._serving: asyncio.Server | None = None

    async def open(self) -> None:
        """Start listening on the socket."""
        socket = Path(group_access(self._replicas.folder).ways)
        private_folder(socket.parent)
        limit = max(HEAD_BYTES_MAX, BUFFER_BYTES // 2)
        self._serving = await asyncio.start_unix_server(
            self._connections.accept, sock=listen_on(socket), limit=limit
        )

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._serving is not None:
            self._serving.close()
        await self._connections.close()

    async def _lead(self, program: SocketStream) -> None:
        try:
            async with asyncio.timeout(LINE_S_MAX):
                line = await program.reader.readline()
        except (TimeoutError, ValueError):
            raise TunnelError("malformed", "the client sent no destination") from None
        token, _, where = line.decode("utf-8", "replace").strip().partition(" ")
        found = self._replicas.of_token(token)
        if found is None or (service := self._core().catalogue.service(found[1])) is None:
            return
        specification = service.specification
        if where == OUTGOING_USE:
            if specification.outgoing and self._core().contribution.lets_out:
                await serve_outgoing(program.reader, program.writer, self._home())
        elif where in specification.services_used:
            await pump(
                held(self._data, service.id, found[0], program),
                await self._reach(where, ForService(service.id)),
            )
