"""The dashboard on the local gateway listener: what it serves, and to whom."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from patience import eventually

from colla.access.interface import Located
from colla.client import types
from colla.node.api import ROUTES
from colla.node.api.routes import Call, Route, Routes
from colla.node.page import ASKED, FILES, Page
from colla.node.service_access import GatewayDoors

ASKING = {"X-Colla-Dashboard": "1"}


class Nothing:
    """A resolver that knows no services."""

    def locate(self, host_name: str) -> Located | None:
        return None

    async def locate_fresh(self, host_name: str, timeout_s: float) -> Located | None:
        return None

    def services(self) -> list[Any]:
        return []


Ask = Callable[..., Awaitable[tuple[int, str]]]
done: list[str] = []
routes = Routes()


@routes.delete("invites/{id}")
async def revoke(call: Call[None]) -> types.Done:
    """Block until the test lets the request finish."""
    done.append("begun")
    await eventually(lambda: "go on" in done)
    done.append(call.path["id"])
    return types.Done()


@pytest.fixture
async def ask(tmp_path: Path) -> AsyncIterator[Ask]:
    """Yield a function that sends requests to the local listener of a node without a group."""
    nothing: Any = Nothing()
    node: Any = SimpleNamespace(folder=tmp_path)
    mine: list[Route[Any, Any]] = [*routes, *ROUTES]
    doors = GatewayDoors(nothing, nothing, print, Page(mine, node).answer)
    await doors.open_own(0, fixed=True)
    async with aiohttp.ClientSession() as session:

        async def ask(path: str, method: str = "GET", **options: Any) -> tuple[int, str]:
            from yarl import URL

            headers = {"Host": "localhost"} | options.pop("headers", {})
            url = URL(f"http://{doors.address}{path}", encoded=True)
            async with session.request(method, url, headers=headers, **options) as answer:
                if not path.startswith("/api"):
                    assert (
                        "script-src 'self'" in answer.headers.get("Content-Security-Policy", "")
                        or answer.status > 200
                    )
                return answer.status, await answer.text()

        yield ask
    await doors.close()


async def test_the_page_is_its_files_and_no_others(ask: Ask) -> None:
    status, page = await ask("/")
    assert status == 200 and "app.js" in page
    for path in FILES.glob("*.js"):
        assert await ask(f"/{path.name}") == (200, path.read_text("utf-8"))
    for path in (
        "/../page.py",
        "/%2e%2e/node/page.py",
        "/..%2fnode%2fpage.py",
        "/vendor/%2e%2e/%2e%2e/__init__.py",
        "//etc/passwd",
        "/vendor",
    ):
        assert (await ask(path))[0] == 404, path
    assert (await ask("/", "POST"))[0] == 405


async def test_only_the_page_itself_may_ask_and_only_what_it_needs(ask: Ask) -> None:
    code = {"text": "colla"}
    assert (await ask("/api/qr", "POST", json=code, headers=ASKING))[0] == 200
    # Another site cannot send the header without a CORS preflight, and a link sends no such header.
    assert (await ask("/api/qr", "POST", json=code))[0] == 403
    for site in ("cross-site", "same-site", "none"):
        assert (await ask("/api/environments", headers=ASKING | {"Sec-Fetch-Site": site}))[0] == 403
    assert (await ask("/api/qr", "OPTIONS", headers={"Origin": "http://evil.example"}))[0] == 403
    for method, path in (
        ("GET", "doctor"),
        ("POST", "environments"),
        ("POST", "objects"),
        ("POST", "services/blog/exec"),
    ):
        assert (await ask(f"/api/{path}", method, headers=ASKING))[0] == 404, path


def test_the_page_asks_for_what_exists_and_nothing_that_runs_commands_or_names_paths() -> None:
    there = {f"{route.method} {route.path}": route for route in ROUTES}
    assert set(there) >= ASKED
    for name in ASKED:
        fields = getattr(there[name].request, "__struct_fields__", ())
        assert not {"command", "path", "target"}.intersection(fields), name


async def test_what_was_asked_is_done_though_the_browser_is_closed(ask: Ask) -> None:
    done.clear()
    asking = asyncio.ensure_future(ask("/api/invites/a%20b", "DELETE", headers=ASKING))
    await eventually(lambda: "begun" in done)
    asking.cancel()
    await asyncio.wait([asking])
    done.append("go on")
    await eventually(lambda: "a b" in done, "the ticket is revoked")
