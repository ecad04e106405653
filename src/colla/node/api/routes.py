"""The framework of the local HTTP API: route definitions, request handling and OpenAPI output.

The API is JSON over HTTP/1.1 on a Unix socket in the group directory. Every request needs the token stored
next to the socket (readable only by its owner), an allowed Host header and no Origin header, so that web
pages cannot use the API. Every failure is returned as an `ApiError` with a stable code.

A route is a handler decorated with `@routes.get("nodes", *errors)`. Its annotations name the request and
response structs. The request is decoded from the JSON body, or from the query string for GET and DELETE, and
is validated before the handler runs. A handler that is an async generator streams one value per line
(NDJSON).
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
"""The HTTP status for each error code. All other codes map to 400."""
ALWAYS: Final = ("bad_request", "not_allowed", "internal")
"""Errors that any route can return: a malformed request, a wrong token, an internal error."""
WRITE_ERRORS: Final = ("quota_reached", "not_ready", "busy", "timeout", "disk_full")
"""Errors of routes that write a record. Records have a quota per node, and writes wait for the first sync."""
QUERY_METHODS: Final = ("GET", "DELETE")
DESCRIPTION_PATH: Final = "openapi.json"
PATH_SCHEMAS: Final[dict[str, dict[str, Any]]] = {
    "port": {"type": "integer", "minimum": 1, "maximum": 65535},
}
"""JSON schemas of the path parameters that are not plain strings."""
BODY_BYTES_MAX: Final = 1024 * 1024
LISTENER_CHECK_S: Final = 2.0
"""How often an idle stream checks whether its client has disconnected."""
ERROR_AT_ONCE_S: Final = 0.05
"""How long a stream delays its headers, so that an immediate failure becomes a normal error response."""
HOSTS: Final = ("colla", "localhost", "127.0.0.1")


class NodeParts(Protocol):
    """The components of the running node that API handlers may use."""

    folder: Path
    """The group directory on this node."""
    started_s: float
    """When the node started, in Unix seconds."""
    core: Core
    """The node's core. Handlers read its views directly and make changes through `ApiCall.submit`."""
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
    """Set to stop the node. Open streams end when it is set."""
    keep_replicas: bool
    """Whether replicas keep running after the node stops."""
    put_aside: bool
    """Whether the group directory is archived after the node stops, because it has left the group."""

    @property
    def links(self) -> Links: ...
    async def contribute(self, contribution: Contribution) -> Contributed: ...
    async def leave(self, *, at_once: bool, anyway: bool) -> None: ...


@dataclass(frozen=True)
class Call(Generic[B]):
    """One API request: the node that serves it, the decoded body or query, and the path parameters."""

    node: NodeParts
    body: B
    path: Mapping[str, str]

    @property
    def core(self) -> Core:
        """The node's current core."""
        return self.node.core

    async def ask(self, request: Request) -> Any:
        """Submit a request to the core and return its result.

        Raises:
            CollaError: The core's error code if it rejects the request, `busy`, or `timeout`.
        """
        return await self.node.asking.ask(request)

    def service(self) -> Service:
        """Return the service named by the path parameter `{name}`.

        Raises:
            CollaError: `not_found` if there is no such service.
        """
        name = self.path["name"]
        service = self.core.catalogue.by_name(name)
        if service is None:
            raise CollaError("not_found", f"There is no service named {name!r}.", "Run `colla ls` to list the services.")
        return service

    def member(self, name: str) -> MemberId:
        """Return the id of the member with this name or hex id.

        Raises:
            CollaError: `not_found` if there is no such member.
        """
        for info in self.core.membership.members():
            if name in (info.name, info.id.hex()):
                return info.id
        raise CollaError("not_found", f"There is no member named {name!r}.", "Run `colla member ls` to list the members.")

    def computer(self, name: str) -> NodeId:
        """Return the id of the node with this name or hex id.

        Raises:
            CollaError: `not_found` if there is no such node.
        """
        for info in self.core.membership.nodes():
            if name in (info.name, info.id.hex()):
                return info.id
        raise CollaError("not_found", f"There is no node named {name!r}.", "Run `colla node ls` to list the nodes.")


def object_id(text: str) -> ObjectId:
    """Parse a hex object id from a request.

    Raises:
        CollaError: `bad_request` if the id is malformed.
    """
    try:
        return ObjectId(parse_hex(text, KEY_BYTES, "object id"))
    except ValueError as error:
        raise CollaError("bad_request", f"Invalid request: {error}.") from None


@dataclass(frozen=True)
class Route(Generic[B, A]):
    """One API endpoint.

    `path` is relative to the version prefix. `errors` lists the error codes documented for this route.
    """

    method: str
    path: str
    summary: str
    handler: Callable[[Call[B]], Awaitable[A] | AsyncIterator[A]]
    answer: type[A]
    request: type[B] | None = None
    errors: tuple[str, ...] = ()

    @property
    def streams(self) -> bool:
        """Whether the response is an NDJSON stream."""
        return inspect.isasyncgenfunction(self.handler)

    @property
    def in_query(self) -> bool:
        """Whether the request is decoded from the query string instead of the body."""
        return self.method in QUERY_METHODS


class Routes(list[Route[Any, Any]]):
    """The routes of one API area, registered with decorators such as `@routes.get(path, *errors)`.

    The first line of a handler's docstring becomes the route's summary, and its annotations give the request
    and response types.
    """

    def get(self, path: str, *errors: str) -> Callable[[H], H]:
        """Return a decorator that registers a GET handler, which may fail with the codes `errors`."""
        return self._adds("GET", path, errors)

    def post(self, path: str, *errors: str) -> Callable[[H], H]:
        """Return a decorator that registers a POST handler, which may fail with the codes `errors`."""
        return self._adds("POST", path, errors)

    def delete(self, path: str, *errors: str) -> Callable[[H], H]:
        """Return a decorator that registers a DELETE handler, which may fail with the codes `errors`."""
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
    """The HTTP server for the local API, on a Unix socket in the group directory."""

    def __init__(self, folder: Path, routes: Sequence[Route[Any, Any]], node: NodeParts) -> None:
        self._folder = folder
        self._routes = routes
        self._node = node
        self._token = secrets.token_urlsafe(24)
        self._serving: web.AppRunner | None = None

    async def start(self) -> None:
        """Write the API token and listen on the socket.

        A stale socket is replaced. That is safe because the database lock excludes a second node process.
        """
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
            # If the disk is full, reuse the token from the previous start.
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
        """Stop listening and remove the socket."""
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
            raise CollaError("not_allowed", "The API token is missing or wrong.")
        if request.host.partition(":")[0] not in HOSTS or "Origin" in request.headers:
            raise CollaError("not_allowed", "The API accepts requests only from local programs, not from web pages.")

    def _handler(self, route: Route[Any, Any]) -> Handler:
        async def handle(request: web.Request) -> web.StreamResponse:
            return await serve(self._node, route, request, request.match_info)

        return handle

    async def _describe(self, request: web.Request) -> web.StreamResponse:
        return _json(document(self._routes))


async def serve(
    node: NodeParts, route: Route[Any, Any], request: web.BaseRequest, path: Mapping[str, str]
) -> web.StreamResponse:
    """Decode the request, run the route's handler and encode its result.

    Args:
        path: The values of the path parameters, by name.
    Raises:
        CollaError: Whatever the handler raises.
    """
    result = route.handler(Call(node, await _asked(route, request), path))
    if isinstance(result, AsyncIterator):
        return await _stream(request, result)
    return _json(await result)


async def answered(request: web.BaseRequest, work: Awaitable[web.StreamResponse]) -> web.StreamResponse:
    """Await `work` and return its response, or convert its exception into an `ApiError` response."""
    try:
        return await work
    except CollaError as error:
        status = STATUS_OF_CODE.get(error.code, 400)
        return _json(types.ApiError(error.code, error.message, error.hint), status)
    except UNDECODABLE as error:
        return _json(types.ApiError("bad_request", f"Invalid request: {error}."), 400)
    except web.HTTPException as error:
        return _json(types.ApiError("bad_request", error.reason), error.status, error.headers)
    except Exception as error:
        log.exception("%s %s failed", request.method, request.path)
        return _json(types.ApiError("internal", f"Internal error in colla: {error!r}."), 500)


async def _asked(route: Route[Any, Any], request: web.BaseRequest) -> Any:
    if route.request is None:
        return None
    if route.in_query:
        known = route.request.__struct_encode_fields__
        for name in request.query:
            # Reject unknown parameters, because a misspelled one would otherwise be ignored silently.
            if name not in known:
                hint = f"Valid parameters: {', '.join(known)}."
                raise CollaError("bad_request", f"Unknown query parameter {name!r}.", hint)
        return msgspec.convert(dict(request.query), route.request, strict=False)
    return decode_public(await request.read() or b"{}", route.request)


async def _stream(request: web.BaseRequest, values: AsyncIterator[Any]) -> web.StreamResponse:
    """Send `values` as NDJSON until they end or the client disconnects.

    An error within `EARLY_ERROR_WAIT_S` is raised, so that it becomes a normal error response.
    """
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
    begun = asyncio.Event()
    telling = asyncio.ensure_future(_tell(response, values, begun))
    try:
        await asyncio.wait({telling}, timeout=ERROR_AT_ONCE_S)
        if telling.done():
            # Raise an early failure now. After the headers are sent, a failure only ends the stream.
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
    """Yield a bindable path for the socket, using a symlink if `path` nears the limit of 107 bytes."""
    if len(os.fsencode(path)) < 100:
        yield str(path)
        return
    with tempfile.TemporaryDirectory(prefix="colla-") as short:
        link = Path(short) / "f"
        link.symlink_to(path.parent, target_is_directory=True)
        yield str(link / path.name)


def document(routes: Sequence[Route[Any, Any]]) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for `routes` as a JSON-compatible dict."""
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
            "description": "HTTP/1.1 on the Unix socket `api.sock` in the group directory. The token is in the file `api.token` next to it. Streams are NDJSON: one value per line.",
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
    """Return the route's OpenAPI error responses, with the error codes grouped by HTTP status."""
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
