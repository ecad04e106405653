"""The local HTTP API: what a route is, what its handler may use, and how routes are served and described.

JSON over HTTP/1.1 on a Unix socket in the group's folder, for the command line and programs. Every request needs the
token that lies beside the socket (readable by the owner only), a Host that names this API and no foreign Origin, so
that a web page in the owner's browser cannot use it. Errors are `ApiError` with a stable code, whatever goes wrong.

A route is a handler with a path: `@routes.get("nodes", *errors)`. What its annotations name are structs of
`colla.client.types`: the request is read from the JSON body, or from the query of a GET or DELETE, and is checked
before the handler is called; what the handler returns is the answer. A handler that is an asynchronous generator
answers with a stream: one value of the answer's type per line (NDJSON).
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import inspect
import logging
import os
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Generic, Protocol, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from aiohttp import web

import colla
from colla.access.forwards import Forwards
from colla.client import types
from colla.core.contract.events import Request
from colla.core.node import Contributed, Core
from colla.model.contribution import Contribution
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY_BYTES, MemberId, NodeId, ObjectId, parse_hex
from colla.model.public_json import decode_public, encode_public, public_schemas
from colla.model.service import Service
from colla.node.attached_programs import AttachedPrograms
from colla.node.bundle_door import BundleDoor
from colla.node.durable_files import replace_file
from colla.node.files import Files
from colla.node.findings import Damages
from colla.node.group_folder import Joining
from colla.node.history.historian import Historian
from colla.node.links import Links
from colla.node.links.relays import Relaying
from colla.node.links.router_port import RouterPort
from colla.node.logs import Notices
from colla.node.object_store import ObjectStore
from colla.node.replica_questions import ReplicaQuestions
from colla.node.replicas import Replicas
from colla.node.runner import Asking, Runner
from colla.node.service_access import GatewayDoors
from colla.node.settings import KeptSettings

log = logging.getLogger(__name__)

B = TypeVar("B")
A = TypeVar("A")
H = TypeVar("H", bound=Callable[..., Any])
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

STATUS_OF_CODE: Final[Mapping[str, int]] = {
    "not_found": 404,
    "not_allowed": 403,
    "not_owner": 403,
    "name_taken": 409,
    "busy": 503,
    "not_ready": 503,
    "timeout": 504,
    "disk_full": 507,
    "quota_reached": 507,
}
"""The HTTP status of an error's code; every other code is a 400."""
ALWAYS: Final = ("bad_request", "not_allowed", "internal")
"""Errors that every route can answer with: a request that is none, a wrong token, a fault of colla's."""
WRITE_ERRORS: Final = ("quota_reached", "not_ready", "busy", "timeout", "disk_full")
"""Errors of every route that writes a record: what the group remembers has a bound per computer, and waits for its first meeting."""
QUERY_METHODS: Final = ("GET", "DELETE")
DESCRIPTION_PATH: Final = "openapi.json"
PATH_SCHEMAS: Final[dict[str, dict[str, Any]]] = {
    "port": {"type": "integer", "minimum": 1, "maximum": 65535},
}
"""The variable parts of paths that are not just any text."""
BODY_BYTES_MAX: Final = 1024 * 1024
LISTENER_CHECK_S: Final = 2.0
"""So long a stream goes on for somebody who is gone, while it has nothing to tell."""
ERROR_AT_ONCE_S: Final = 0.05
"""A stream begins after this, unless it has failed by then."""
HOSTS: Final = ("colla", "localhost", "127.0.0.1")


class NodeParts(Protocol):
    """What handlers may use of the node that they speak for."""

    folder: Path
    """The group's on this computer."""
    started_s: float
    """When, as Unix time."""
    core: Core
    """Its agents: their views are there to be read. What shall change goes through `Call.ask`."""
    asking: Asking
    runner: Runner
    settings: KeptSettings
    notices: Notices
    objects: ObjectStore
    damages: Damages
    files: Files
    historian: Historian
    forwards: Forwards
    gateway: GatewayDoors
    relaying: Relaying
    bundle_door: BundleDoor
    router: RouterPort
    replicas: Replicas
    questions: ReplicaQuestions
    programs: AttachedPrograms
    joining: Joining
    stop_wanted: asyncio.Event
    """Set by whoever wants the node to end; streams end with it."""
    keep_replicas: bool
    """Whether replicas run on when it does."""
    put_aside: bool
    """Whether its folder goes out of the groups of this computer when it has."""

    @property
    def links(self) -> Links: ...
    async def contribute(self, contribution: Contribution) -> Contributed: ...
    async def leave(self, *, at_once: bool, anyway: bool) -> None: ...


@dataclass(frozen=True)
class Call(Generic[B]):
    """One request: the node that it asks, its body (or query) and the variable parts of its path."""

    node: NodeParts
    body: B
    path: Mapping[str, str]

    @property
    def core(self) -> Core:
        """The agents of the node."""
        return self.node.core

    async def ask(self, request: Request) -> Any:
        """Ask the agents. Raises `CollaError` when they refuse, `busy`, or `timeout`."""
        return await self.node.asking.ask(request)

    def service(self) -> Service:
        """The service that `{name}` in the path names. Raises `CollaError("not_found")`."""
        name = self.path["name"]
        service = self.core.catalogue.by_name(name)
        if service is None:
            raise CollaError("not_found", f"There is no service called {name!r}.", "`colla ls` lists them.")
        return service

    def member(self, name: str) -> MemberId:
        """The member of that name or id. Raises `CollaError("not_found")`."""
        for info in self.core.membership.members():
            if name in (info.name, info.id.hex()):
                return info.id
        raise CollaError("not_found", f"There is no member called {name!r}.", "`colla member ls` lists them.")

    def computer(self, name: str) -> NodeId:
        """The computer of that name or id. Raises `CollaError("not_found")`."""
        for info in self.core.membership.nodes():
            if name in (info.name, info.id.hex()):
                return info.id
        raise CollaError("not_found", f"There is no computer called {name!r}.", "`colla node ls` lists them.")


def object_id(text: str) -> ObjectId:
    """The object that a request names. Raises `CollaError("bad_request")`."""
    try:
        return ObjectId(parse_hex(text, KEY_BYTES, "object id"))
    except ValueError as error:
        raise CollaError("bad_request", f"The request is not right: {error}.") from None


@dataclass(frozen=True)
class Route(Generic[B, A]):
    """One thing that the API does. `path` is below the version; `errors` are the codes that callers should know."""

    method: str
    path: str
    summary: str
    handler: Callable[[Call[B]], Awaitable[A] | AsyncIterator[A]]
    answer: type[A]
    request: type[B] | None = None
    errors: tuple[str, ...] = ()

    @property
    def streams(self) -> bool:
        """Whether it answers line by line."""
        return inspect.isasyncgenfunction(self.handler)

    @property
    def in_query(self) -> bool:
        """Whether the request is read from the query, not from the body."""
        return self.method in QUERY_METHODS


class Routes(list[Route[Any, Any]]):
    """The routes of one area. `@routes.get(path, *errors)` and the like add the handler below.

    The rest is read from the handler: the summary is the first line of its docstring, request and answer are in its
    annotations.
    """

    def get(self, path: str, *errors: str) -> Callable[[H], H]:
        """What is asked changes nothing."""
        return self._adds("GET", path, errors)

    def post(self, path: str, *errors: str) -> Callable[[H], H]:
        """Do something."""
        return self._adds("POST", path, errors)

    def delete(self, path: str, *errors: str) -> Callable[[H], H]:
        """Take something away."""
        return self._adds("DELETE", path, errors)

    def _adds(self, method: str, path: str, errors: tuple[str, ...]) -> Callable[[H], H]:
        def add(handler: H) -> H:
            hints = get_type_hints(handler)
            (request,), answer = get_args(hints["call"]), hints["return"]
            if get_origin(answer) is AsyncIterator:
                (answer,) = get_args(answer)
            summary = (handler.__doc__ or "").partition("\n")[0]
            kind = None if request is type(None) else request
            self.append(Route(method, path, summary, handler, answer, kind, errors))
            return handler

        return add


class Api:
    """Serves one node's API in its group's folder."""

    def __init__(self, folder: Path, routes: Sequence[Route[Any, Any]], node: NodeParts) -> None:
        self._folder = folder
        self._routes = routes
        self._node = node
        self._token = secrets.token_urlsafe(24)
        self._serving: web.AppRunner | None = None

    async def start(self) -> None:
        """Listen on the socket; a socket left by a crash is replaced (the database's lock says that we are alone)."""
        application = web.Application(middlewares=[self._guard], client_max_size=BODY_BYTES_MAX)
        base = f"/{types.API_VERSION}"
        for route in self._routes:
            application.router.add_route(route.method, f"{base}/{route.path}", self._handler(route))
        application.router.add_get(f"{base}/{DESCRIPTION_PATH}", self._describe)
        self._serving = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)
        await self._serving.setup()
        token = self._folder / types.TOKEN_NAME
        try:
            replace_file(token, self._token.encode())
        except CollaError as error:
            # On a full disk that of the last start has to do.
            kept = token.read_text() if error.code == "disk_full" and token.exists() else ""
            if len(kept) != len(self._token):
                raise
            self._token = kept
        path = self._folder / types.SOCKET_NAME
        path.unlink(missing_ok=True)
        with _short_path(path) as short_path:
            await web.UnixSite(self._serving, short_path).start()
        path.chmod(0o600)

    async def close(self) -> None:
        """Stop listening."""
        serving, self._serving = self._serving, None
        if serving is not None:
            await serving.cleanup()
            (self._folder / types.SOCKET_NAME).unlink(missing_ok=True)

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        async def admitted() -> web.StreamResponse:
            self._admit(request)
            return await handler(request)

        return await answered(request, admitted())

    def _admit(self, request: web.Request) -> None:
        told = request.headers.get(types.TOKEN_HEADER, "").encode("utf-8", "surrogateescape")
        if not hmac.compare_digest(told, self._token.encode()):
            raise CollaError("not_allowed", "The token of the API is missing or wrong.")
        if request.host.partition(":")[0] not in HOSTS or "Origin" in request.headers:
            raise CollaError("not_allowed", "The API answers local programs only, not web pages.")

    def _handler(self, route: Route[Any, Any]) -> Handler:
        async def handle(request: web.Request) -> web.StreamResponse:
            return await serve(self._node, route, request, request.match_info)

        return handle

    async def _describe(self, request: web.Request) -> web.StreamResponse:
        return _json(document(self._routes))


async def serve(
    node: NodeParts, route: Route[Any, Any], request: web.BaseRequest, path: Mapping[str, str]
) -> web.StreamResponse:
    """What the route answers to this request; `path` has the variable parts of its path. Raises as its handler does."""
    result = route.handler(Call(node, await _asked(route, request), path))
    if isinstance(result, AsyncIterator):
        return await _stream(request, result)
    return _json(await result)


async def answered(request: web.BaseRequest, work: Awaitable[web.StreamResponse]) -> web.StreamResponse:
    """The answer, or an `ApiError` that says why there is none."""
    try:
        return await work
    except CollaError as error:
        status = STATUS_OF_CODE.get(error.code, 400)
        return _json(types.ApiError(error.code, error.message, error.hint), status)
    except UNDECODABLE as error:
        return _json(types.ApiError("bad_request", f"The request is not right: {error}."), 400)
    except web.HTTPException as error:
        return _json(types.ApiError("bad_request", error.reason), error.status, error.headers)
    except Exception as error:
        log.exception("%s %s failed", request.method, request.path)
        return _json(types.ApiError("internal", f"This is a fault of colla: {error!r}."), 500)


async def _asked(route: Route[Any, Any], request: web.BaseRequest) -> Any:
    if route.request is None:
        return None
    if route.in_query:
        known = route.request.__struct_encode_fields__
        for name in request.query:
            # Nobody sees what a misspelt name of a query leaves out.
            if name not in known:
                hint = f"It has these: {', '.join(known)}."
                raise CollaError("bad_request", f"The query has no {name!r}.", hint)
        return msgspec.convert(dict(request.query), route.request, strict=False)
    return decode_public(await request.read() or b"{}", route.request)


async def _stream(request: web.BaseRequest, values: AsyncIterator[Any]) -> web.StreamResponse:
    """Line by line, until there are no more or nobody listens. An error that comes at once is an answer as any other."""
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
    begun = asyncio.Event()
    telling = asyncio.ensure_future(_tell(response, values, begun))
    try:
        await asyncio.wait({telling}, timeout=ERROR_AT_ONCE_S)
        if telling.done():
            # Either it failed, or all of it is known: what fails from here on ends the stream.
            telling.result()
        await response.prepare(request)
        begun.set()
        while not telling.done():
            await asyncio.wait({telling}, timeout=LISTENER_CHECK_S)
            if request.transport is None or request.transport.is_closing():
                return response
        with contextlib.suppress(CollaError, ConnectionError):
            telling.result()
        return response
    finally:
        telling.cancel()


async def _tell(response: web.StreamResponse, values: AsyncIterator[Any], begun: asyncio.Event) -> None:
    async for value in values:
        await begun.wait()
        await response.write(encode_public(value) + b"\n")


def _json(value: Any, status: int = 200, headers: Any = None) -> web.Response:
    allow = {"Allow": headers["Allow"]} if headers and "Allow" in headers else None
    body = encode_public(value)
    return web.Response(body=body, status=status, content_type="application/json", headers=allow)


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """A socket's path may have 107 bytes: longer ones are bound through a link to the folder."""
    if len(os.fsencode(path)) < 100:
        yield str(path)
        return
    with tempfile.TemporaryDirectory(prefix="colla-") as short:
        link = Path(short) / "f"
        link.symlink_to(path.parent, target_is_directory=True)
        yield str(link / path.name)


def document(routes: Sequence[Route[Any, Any]]) -> dict[str, Any]:
    """The OpenAPI 3.1 description of these routes, as plain values."""
    kinds: list[Any] = [types.ApiError]
    for route in routes:
        kinds += [route.answer] if route.request is None else [route.answer, route.request]
    schemas, components = public_schemas(kinds, "#/components/schemas/{name}")
    schema_of = {str(kind): schema for kind, schema in zip(kinds, schemas, strict=True)}
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        path = f"/{types.API_VERSION}/{route.path}"
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, schema_of, components)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "colla local API",
            "version": colla.__version__,
            "description": "HTTP/1.1 on the Unix socket `api.sock` in the group's folder; the token is in `api.token`"
            " beside it. Streams are NDJSON: one value per line.",
        },
        "servers": [{"url": "http://colla"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(components.items())),
            "securitySchemes": {"token": {"type": "apiKey", "in": "header", "name": types.TOKEN_HEADER}},
        },
    }


def _operation(
    route: Route[Any, Any], schema_of: dict[str, Any], components: dict[str, Any]
) -> dict[str, Any]:
    media = "application/x-ndjson" if route.streams else "application/json"
    operation: dict[str, Any] = {
        "operationId": re.sub(r"\W+", "_", f"{route.method.lower()}_{route.path}").strip("_"),
        "summary": route.summary,
        "responses": {
            "200": {"description": "Done", "content": {media: {"schema": schema_of[str(route.answer)]}}},
            **_errors(route, schema_of[str(types.ApiError)]),
        },
    }
    parameters: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": PATH_SCHEMAS.get(name, {"type": "string"})}
        for name in re.findall(r"{(\w+)}", route.path)
    ]
    if route.request is not None and route.in_query:
        parameters += _query(components[route.request.__name__])
    elif route.request is not None:
        needed = any(field.required for field in msgspec.structs.fields(route.request))
        content = {"application/json": {"schema": schema_of[str(route.request)]}}
        operation["requestBody"] = {"required": needed, "content": content}
    if parameters:
        operation["parameters"] = parameters
    return operation


def _errors(route: Route[Any, Any], schema: dict[str, Any]) -> dict[str, Any]:
    """The codes of each status: those that every route has, and its own."""
    codes: dict[str, list[str]] = {}
    for code in (*ALWAYS, *route.errors):
        status = "500" if code == "internal" else str(STATUS_OF_CODE.get(code, 400))
        if code not in codes.setdefault(status, []):
            codes[status].append(code)
    content = {"application/json": {"schema": schema}}
    named = {
        status: {"description": ", ".join(each), "content": content} for status, each in sorted(codes.items())
    }
    return {**named, "default": {"description": "Any other error", "content": content}}


def _query(schema: dict[str, Any]) -> list[dict[str, Any]]:
    required = schema.get("required", ())
    return [
        {"name": name, "in": "query", "required": name in required, "schema": each}
        for name, each in schema["properties"].items()
    ]
