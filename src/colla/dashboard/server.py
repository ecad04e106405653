"""The HTTP server of the web dashboard (`colla dashboard`), which runs behind the local gateway.

It serves static files and, below `/api/`, the local API routes that the dashboard needs. The gateway has
already verified that the request comes from the member and not from another service's page.

Invariants:

- `ALLOWED_ROUTES`, `UPLOADS_PATH` and `APP_CATALOG_PATH` are the only API routes. None accepts a local path
  or a command, or changes the upgrade policy.
- An API request needs a custom header, which another origin cannot send without a CORS preflight, and
  preflights fail. It is also rejected if `Sec-Fetch-Site` shows that another site was involved, even by a
  link.
- Files are looked up in a table built at startup. No file path is built from a request.
- A request that changes something completes even if the browser disconnects.
- The Content Security Policy allows only the dashboard's own scripts and resources.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import msgspec
from aiohttp import web

from colla.api import types
from colla.dashboard.routes import ALLOWED_ROUTES
from colla.model.errors import CollaError
from colla.model.public_json import encode_public
from colla.node.api.routes import ApiRoute, NodeComponents, respond_or_report_error, serve_route
from colla.tasks import spawn_awaited

if TYPE_CHECKING:
    from colla.dashboard.uploads import UploadManager

STATIC_DIRECTORY: Final = Path(__file__).parent / "static"
API_PREFIX: Final = "/api/"
UPLOADS_PATH: Final = "uploads"
"""`PUT /api/uploads/ID/PATH` uploads one file, and `POST /api/uploads/ID` deploys the upload."""
APP_CATALOG_PATH: Final = "app-catalog"
"""The path prefix for listing and installing catalog apps (see `app_installer.py`)."""
CSRF_HEADER: Final = "X-Colla-Dashboard"
CONTENT_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
SECURITY_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Server": "colla",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


def _json_response(value: object) -> web.Response:
    return web.Response(body=encode_public(value), content_type="application/json")


class DashboardServer:
    """Serves the web dashboard of one node: its static files, and the part of the node's API that it needs.

    It has no socket of its own. The node's gateway (its reverse proxy) authenticates the user and then calls
    `handle_request`.
    """

    def __init__(self, routes: Sequence[ApiRoute[Any, Any]], node: NodeComponents) -> None:
        self._node = node
        self._routes = [
            (route, route.path.split("/"))
            for route in routes
            if f"{route.method} {route.path}" in ALLOWED_ROUTES
        ]
        self._files = {
            f"/{path.relative_to(STATIC_DIRECTORY).as_posix()}": path
            for path in sorted(STATIC_DIRECTORY.rglob("*"))
            if path.suffix in CONTENT_TYPES
        }
        self._files["/"] = self._files["/index.html"]
        self._uploads: UploadManager | None = None
        self._in_flight: dict[asyncio.Task[web.StreamResponse], None] = {}

    async def handle_request(self, request: web.BaseRequest, target: str) -> web.StreamResponse:
        """Serve a static file or, below `/api/`, an API call, for a request that is already authenticated.

        API calls must carry the dashboard's CSRF header. Failures are returned as HTTP error responses.

        Args:
            target: The request's URL path with its query string.
        """
        path = target.partition("?")[0]
        if path.startswith(API_PREFIX):
            return await respond_or_report_error(
                request, self._serve_api(request, path.removeprefix(API_PREFIX))
            )
        return await respond_or_report_error(request, self._serve_file(request, path))

    async def _serve_file(self, request: web.BaseRequest, path: str) -> web.StreamResponse:
        found = self._files.get(path)
        if found is None:
            raise web.HTTPNotFound
        if request.method not in ("GET", "HEAD"):
            raise web.HTTPMethodNotAllowed(request.method, ("GET", "HEAD"))
        content = await asyncio.to_thread(found.read_bytes)
        return web.Response(
            body=content, content_type=CONTENT_TYPES[found.suffix], charset="utf-8", headers=SECURITY_HEADERS
        )

    async def _serve_api(self, request: web.BaseRequest, path: str) -> web.StreamResponse:
        fetch_site = request.headers.get("Sec-Fetch-Site", "same-origin")
        if CSRF_HEADER not in request.headers or fetch_site != "same-origin":
            raise CollaError(
                "not_allowed",
                "Only the dashboard itself may call this API.",
                "Open it with `colla dashboard`. Other programs can use the local API.",
            )
        parts = [unquote(part) for part in path.split("/")]
        if parts[0] == UPLOADS_PATH and len(parts) > 2 and request.method == "PUT":
            return _json_response(
                await self._get_upload_manager().receive_file(parts[1], parts[2:], request.content.iter_any())
            )
        if parts[0] == UPLOADS_PATH and len(parts) == 2 and request.method == "POST":
            return await self._run_shielded(self._deploy_upload(request, parts[1]))
        if parts[0] == APP_CATALOG_PATH:
            return await self._run_shielded(self._serve_app_catalog(request, parts[1:]))
        route, variables = self._match_route(request.method, parts)
        work = serve_route(self._node, route, request, variables)
        return await (work if request.method == "GET" else self._run_shielded(work))

    def _get_upload_manager(self) -> UploadManager:
        if self._uploads is None:
            # Imported lazily because deployment needs libraries that most nodes never use.
            from colla.dashboard.uploads import UploadManager

            self._uploads = UploadManager(self._node)
        return self._uploads

    async def _deploy_upload(self, request: web.BaseRequest, upload_id: str) -> web.StreamResponse:
        body = msgspec.json.decode(await request.read(), type=types.DashboardDeployRequest)
        return _json_response(await self._get_upload_manager().deploy(upload_id, body))

    async def _serve_app_catalog(self, request: web.BaseRequest, parts: list[str]) -> web.StreamResponse:
        return _json_response(
            await self._get_upload_manager().app_installer.handle_request(
                request.method, parts, await request.read()
            )
        )

    def _match_route(self, method: str, parts: list[str]) -> tuple[ApiRoute[Any, Any], dict[str, str]]:
        for route, names in self._routes:
            if route.method != method or len(names) != len(parts):
                continue
            pairs = list(zip(names, parts, strict=True))
            if all(name == part or (name.startswith("{") and part) for name, part in pairs):
                return route, {name.strip("{}"): part for name, part in pairs if name.startswith("{")}
        raise CollaError(
            "not_found",
            "The dashboard API has no such route.",
            "Reload the page, in case colla was upgraded.",
        )

    async def _run_shielded(self, work: Coroutine[Any, Any, web.StreamResponse]) -> web.StreamResponse:
        """Keep `work` running if the browser disconnects, so that only its commit point can cancel it."""
        task = spawn_awaited(work)
        self._in_flight[task] = None
        task.add_done_callback(partial(self._in_flight.pop))
        return await asyncio.shield(task)
