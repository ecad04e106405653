"""A real node shuts down gracefully, and also when parts of it hang."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from computers import Computer, deploy, everything, make_group, page
from msgspec.structs import replace
from patience import eventually

from colla.cli.command import is_running
from colla.client import types

pytestmark = [pytest.mark.cluster]


async def follow(computer: Computer, first: asyncio.Event) -> list[types.NoticeReport]:
    """Collect node events until the node ends the stream. Raise if the connection breaks instead."""
    found = []
    async with computer.client() as client:
        async for notice in client.notices():
            found.append(notice)
            first.set()
    return found


async def test_who_follows_the_notices_holds_up_no_goodbye(tmp_path: Path) -> None:
    left, right = computers = await make_group(tmp_path, "hashing", 2)
    try:
        first, gone = asyncio.Event(), asyncio.Event()
        following = asyncio.create_task(follow(right, first))
        await first.wait()

        async def wait_for_goodbye() -> None:
            async with left.client() as client:
                async for notice in client.notices():
                    if notice.kind == "node_left":
                        gone.set()

        listening = asyncio.create_task(wait_for_goodbye())
        assert await right.stop() == 0
        # The node ended the stream cleanly, instead of dropping it after a timeout.
        assert any(notice.kind == "node_online" for notice in await following)
        await gone.wait()
        listening.cancel()
    finally:
        for computer in computers:
            computer.unplug()


DEAF = """
import http.server, os, signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
http.server.test(http.server.SimpleHTTPRequestHandler, port=int(os.environ["PORT"]), bind="127.0.0.1")
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("hung", "said"),
    [("colla.environments", "waiting for what runs here"), ("colla.node", "waiting for the node to respond")],
)
async def test_down_ends_whatever_hangs_and_says_what_it_waits_for(
    tmp_path: Path, hung: str, said: str
) -> None:
    computer = Computer(tmp_path, "attic")
    computer.found("choir", "hashing", replace(everything(("process",)), unsandboxed=True))
    (app := tmp_path / "app").mkdir()
    (app / "app.py").write_text(DEAF)
    try:
        await computer.up()
        await deploy(computer, app, "deaf", 1, environment="process", command=("python3", "app.py"))
        await eventually(lambda: page(computer, "deaf"))
        processes = computer.marked()
        next(one for one in processes if hung in one.cmdline()).suspend()
        command = [sys.executable, "-m", "colla", "down", "--home", str(computer.home)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert done.returncode == 0 and said in done.stderr, done.stderr
        await eventually(lambda: not any(is_running(one.pid) for one in processes), "nothing is left")
        await computer.up()
        await eventually(lambda: page(computer, "deaf"))
    finally:
        computer.unplug()


def test_a_thread_that_never_returns_keeps_no_process(tmp_path: Path) -> None:
    """The thread stands in for one that is blocked on a disk."""
    program = f"""
import pathlib, threading
from colla.node import last_seconds
last_seconds.FILES_BY_S, last_seconds.PROCESS_BY_S = 0.0, 2.0
threading.Thread(target=threading.Event().wait).start()
last_seconds.end_process_soon(pathlib.Path({str(tmp_path)!r}))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0 and "something hangs" in done.stderr
