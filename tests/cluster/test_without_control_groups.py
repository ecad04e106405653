"""Without cgroups, a node contains fork bombs and memory hogs by other means, or refuses to run them."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from computers import Computer, deploy, everything, located, page
from ordinary_user import AS_NOBODY, NOBODY, ordinary_user
from patience import eventually

from colla.client import types
from colla.model.contribution import GIVES_NOTHING
from colla.model.service import Limits

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("bwrap"), reason="bubblewrap is not installed"),
    pytest.mark.skipif(os.getuid() != 0, reason="only root can take control groups away from a node"),
]

FORKS = """
import http.server, os
for forks in range(60):
    try:
        os.fork() or os._exit(0)
    except OSError:
        break
os.chdir("/tmp")
with open("index.html", "w") as file:
    file.write(str(forks))
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), http.server.SimpleHTTPRequestHandler).serve_forever()
"""
EATS = """
import os, signal
piece = b"x" * (1 << 20)
heap, shared, nameless = piece * 40, os.open("/dev/shm/x", os.O_CREAT | os.O_WRONLY), os.memfd_create("x")
for file in (shared, nameless) * 40:
    os.write(file, piece)
signal.pause()
"""
"""This program exceeds its limit only if heap, /dev/shm and memfd memory are all counted."""
ASKS = """
import sys, urllib.request as web
print(web.urlopen(web.Request(f"http://{sys.argv[1]}/", headers={"Host": "forks.localhost"})).read().decode())
"""
LIMITS = Limits(memory_bytes=118 << 20, processes=20)
HIDDEN = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o ro none /sys/fs/cgroup && exec "$@"', "sh")


async def run(computer: Computer, name: str, program: str) -> None:
    (folder := computer.home / name).mkdir()
    (folder / "app.py").write_text(program)
    await deploy(
        computer, folder, name, 1, environment="process", command=("python3", "app.py"), limits=LIMITS
    )


async def test_an_ordinary_user_s_node_holds_forks_and_memory() -> None:
    with ordinary_user() as nobody:
        computer = Computer(nobody.folder, "attic", AS_NOBODY[: AS_NOBODY.index("env")])
        computer.python = nobody.program()[0]
        computer.found("choir", "hashing", everything(("process",)))
        await asyncio.to_thread(
            subprocess.run, ["chown", "-R", f"{NOBODY}:{NOBODY}", computer.home], check=True
        )
        try:
            await computer.up()
            await run(computer, "forks", FORKS)
            await eventually(lambda: located(computer, "forks"))
            # The gateway admits no other user, not even root.
            gateway = (await computer.ask(lambda client: client.node())).gateway
            assert 10 < int(await eventually(lambda: nobody.python("-c", ASKS, gateway).stdout)) < 20
            await run(computer, "eats", EATS)
            await eventually(lambda: "more memory than it may have" in computer.log_tail())
            (report,) = await computer.ask(lambda client: client.environments())
            assert report.limits_enforced == ("memory_bytes", "processes") and not report.not_contained
        finally:
            computer.unplug()


async def test_where_nothing_counts_processes_no_stranger_s_program_runs(tmp_path: Path) -> None:
    """The kernel does not enforce the process limit for root."""
    attic, other = Computer(tmp_path, "attic", HIDDEN), Computer(tmp_path, "other")
    attic.found("choir", "hashing", everything(()))

    async def refused() -> bool:
        assert not (await attic.ask(lambda client: client.node())).replicas
        return "nothing there bounds" in str(await other.ask(lambda client: client.why("forks")))

    try:
        await attic.up()
        command = [
            sys.executable,
            "-m",
            "colla",
            "node",
            "contribute",
            "--contribute",
            "all",
            "--home",
            str(attic.home),
        ]
        given = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        other.prepare(
            (await attic.ask(lambda client: client.invite(types.InviteRequest()))).ticket, GIVES_NOTHING
        )
        await other.up()
        await run(other, "forks", FORKS)
        await eventually(refused)
        assert "only static and wasm" in given.stderr
        await run(attic, "own", FORKS)
        await eventually(lambda: page(attic, "own"))
    finally:
        attic.unplug()
        other.unplug()
