"""A pinboard as an ASGI application. Notes are the service's named objects, so all replicas share them."""

from __future__ import annotations

import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import quote

import httpx
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

NOTE_CHARS_MAX = 2000


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[dict[str, Any]]:
    """Keep a client for the workload API open while the replica runs."""
    client = httpx.AsyncClient(
        transport=httpx.AsyncHTTPTransport(uds=os.environ["COLLA_GROUP_SOCKET"]),
        base_url="http://group/v1/group/",
        headers={"X-Colla-Token": os.environ["COLLA_GROUP_TOKEN"]},
        timeout=30,
    )
    async with client:
        yield {"client": client}


async def call_workload_api(request: Request, method: str, path: str, **options: Any) -> httpx.Response:
    """Call the workload API, and turn its errors into HTTP errors of this application."""
    response: httpx.Response = await request.state.client.request(method, path, **options)
    if response.status_code == 404:
        raise HTTPException(404, "There is no such note.")
    if response.is_error:
        raise HTTPException(503, f"The workload API failed: {response.text}")
    return response


async def list_notes(request: Request) -> Response:
    """Return the paths of all notes."""
    names: list[str] = []
    more = True
    while more:
        params = {"prefix": "notes/", "start_after": names[-1] if names else ""}
        page = (await call_workload_api(request, "GET", "keys", params=params)).json()
        names += [entry["key"] for entry in page["keys"]]
        more = page.get("more", False)
    return JSONResponse({"notes": [f"/{name}" for name in names]})


async def create_note(request: Request) -> Response:
    """Create a note from the request body. Its author is the member who sent the request."""
    text = (await request.body()).decode(errors="replace")
    if not 1 <= len(text) <= NOTE_CHARS_MAX:
        raise HTTPException(400, f"A note must have 1 to {NOTE_CHARS_MAX} characters.")
    note = {"text": text, "by": request.headers.get("X-Colla-Member", "somebody")}
    name = f"notes/{secrets.token_hex(8)}"
    await call_workload_api(
        request, "PUT", f"keys/{name}", content=JSONResponse(note).body, headers={"If-None-Match": "*"}
    )
    return JSONResponse(note, 201, {"Location": f"/{name}"})


async def get_note(request: Request) -> Response:
    """Return one note."""
    response = await call_workload_api(request, "GET", f"keys/notes/{quote(request.path_params['note'])}")
    return Response(
        response.content, media_type="application/json", headers={"ETag": response.headers["ETag"]}
    )


async def delete_note(request: Request) -> Response:
    """Delete a note. This is idempotent, because a gateway may retry a slow request on another replica."""
    try:
        await call_workload_api(request, "DELETE", f"keys/notes/{quote(request.path_params['note'])}")
    except HTTPException as error:
        if error.status_code != 404:
            raise
    return Response(status_code=204)


async def handle_error(request: Request, error: Exception) -> Response:
    """Return an HTTP error as JSON."""
    assert isinstance(error, HTTPException)
    return JSONResponse({"error": error.detail}, error.status_code)


app = Starlette(
    lifespan=lifespan,
    exception_handlers={HTTPException: handle_error},
    routes=[
        Route("/", list_notes),
        Route("/notes", create_note, methods=["POST"]),
        Route("/notes/{note}", get_note),
        Route("/notes/{note}", delete_note, methods=["DELETE"]),
    ],
)
