"""A real node handles unknown settings keys and file descriptor exhaustion."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path

import aiohttp
import pytest
from computers import Computer, everything

pytestmark = [pytest.mark.cluster]


async def test_a_misspelt_key_keeps_a_node_from_giving_what_its_owner_refused(tmp_path: Path) -> None:
    computer = Computer(tmp_path, "attic")
    computer.found("choir", "hashing", everything(()))
    settings = computer.folder / "settings.toml"
    settings.write_text(settings.read_text().replace("own_only = false", "own_olny = true"))
    computer.start()
    assert computer.process is not None
    try:
        assert await asyncio.to_thread(computer.process.wait, 60) != 0
        assert "own_olny" in computer.log_tail() and "own_only" in computer.log_tail()
    finally:
        computer.unplug()


async def test_silent_connections_keep_nobody_from_the_gateway(tmp_path: Path) -> None:
    computer = Computer(tmp_path, "attic", ["prlimit", "--nofile=1024:1024"])
    computer.found("choir", "hashing", everything(()))
    await computer.up()
    try:
        gateway = (await computer.ask(lambda client: client.node())).gateway
        host, _, port = gateway.rpartition(":")
        with contextlib.ExitStack() as silent:
            for _ in range(1200):
                silent.enter_context(socket.create_connection((host, int(port)), timeout=10))
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5)) as session:
                for _ in range(10):
                    async with session.get(f"http://{gateway}/", headers={"Connection": "close"}) as response:
                        assert response.status == 200
        assert (computer.home / "test.log").stat().st_size < 100_000
    finally:
        computer.unplug()
