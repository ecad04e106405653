"""The self-contained examples are deployed to two nodes, and keep working when one of them dies."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from example_apps import EXAMPLES_DIRECTORY
from real_nodes import RealNode, deploy, get_replica_locations, make_group
from waiting import eventually

pytest.importorskip("wasmtime", reason="wasmtime is not installed")

pytestmark = pytest.mark.cluster
SERVICES = ("docs", "mandelbrot", "words")


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[list[RealNode]]:
    nodes = await make_group(tmp_path, "hashing", 2, ("static", "wasm"))
    yield nodes
    for node in nodes:
        node.cut_power()


async def http_request(
    node: RealNode, service: str, path: str, method: str = "GET", **more: Any
) -> bytes | None:
    """Return the response body from the node's gateway, or None unless the status is 200."""
    gateway = (await node.ask(lambda client: client.get_node())).gateway
    headers = {"Host": f"{service}.localhost"}
    async with (
        aiohttp.ClientSession() as session,
        session.request(method, f"http://{gateway}{path}", headers=headers, **more) as response,
    ):
        return await response.read() if response.status == 200 else None


async def all_answer(node: RealNode) -> bool:
    """Return whether all three examples respond, and assert that their responses are correct."""
    page = await http_request(node, "docs", "/docs/how-to/deploy-a-program.html")
    picture = await http_request(node, "mandelbrot", "/?x=-0.7436&y=0.1318&zoom=300")
    counts = await http_request(node, "words", "/", "POST", data="Grüß dich,\nÖ".encode())
    if page is None or picture is None or counts is None:
        return False
    assert b"<h1" in page and b"Deploy a web site" in page
    assert picture[:2] == b"BM" and len(picture) == 54 + 480 * 320 * 3
    assert len(set(picture[54:])) > 20  # The picture is not a single color.
    assert json.loads(counts) == {"words": 3, "lines": 2, "characters": 12}
    return True


async def test_examples_survive_the_loss_of_a_node(group: list[RealNode], tmp_path: Path) -> None:
    site = tmp_path / "docs"
    command = [sys.executable, str(EXAMPLES_DIRECTORY / "website" / "build.py"), str(site)]
    await asyncio.to_thread(subprocess.run, command, check=True)
    await deploy(group[0], site, "docs", 2)
    for name in ("mandelbrot", "words"):
        directory = tmp_path / name
        directory.mkdir()
        module = (EXAMPLES_DIRECTORY / "wasm" / f"{name}.wasm").read_bytes()
        (directory / f"{name}.wasm").write_bytes(module)
        await deploy(group[0], directory, name, 2, environment="wasm", command=(f"{name}.wasm",))

    async def two_of_each() -> bool:
        return all([len(await get_replica_locations(group[0], name)) == 2 for name in SERVICES])

    await eventually(two_of_each, "two replicas of each run")
    await eventually(lambda: all_answer(group[1]), "all answer")
    group[0].cut_power()
    await eventually(lambda: all_answer(group[1]), "all answer on the one that is left")
