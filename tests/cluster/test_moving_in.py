"""A program's existing data moves into its volume before the first start, also if the command is killed."""

import asyncio
import contextlib
import hashlib
from pathlib import Path
from random import randbytes

import pytest
from support.cluster.real_nodes import (
    RealNode,
    everything,
    fetch_front_page,
    get_replica_locations,
    sees_nodes,
)
from support.waiting import eventually

from colla.api.invites import InviteRequest

pytestmark = pytest.mark.cluster

# The program reports what it found when it started.
APP = """
import hashlib, http.server, os, pathlib
files = sorted(one for one in pathlib.Path("instance").rglob("*") if one.is_file())
digest = hashlib.sha256(b"".join(one.read_bytes() for one in files)).hexdigest()
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers(); self.wfile.write(digest.encode())
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Page).serve_forever()
"""
PRIVATE_BYTES = randbytes(32)


async def start_cli(node: RealNode, *words: str | Path) -> asyncio.subprocess.Process:
    command = node.build_command(*words)
    return await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )


def write_project(project: Path) -> str:
    """Write the program and its data, and return the digest of the data."""
    (project / "instance/.git").mkdir(parents=True)
    (project / "app.py").write_text(APP)
    names = sorted([".git/HEAD", "server.key", *(f"photo-{number:02}" for number in range(20))])
    contents = [PRIVATE_BYTES + randbytes(1 << 20) for _ in names]
    for name, content in zip(names, contents, strict=True):
        (project / "instance" / name).write_bytes(content)
    return hashlib.sha256(b"".join(contents)).hexdigest()


def has_bytes(node: RealNode, content: bytes) -> bool:
    return any(content in path.read_bytes() for path in node.home.rglob("*") if path.is_file())


@pytest.mark.nightly
async def test_data_moves_in_although_the_command_is_killed(tmp_path: Path) -> None:
    digest = write_project(project := tmp_path / "diary")
    deploy = ("deploy", project, "--command", "python3 app.py", "--volume", "instance", "--runs-on", "mine")
    with contextlib.ExitStack() as stack:
        attic, cellar, friend = nodes = [RealNode(tmp_path, name) for name in ("attic", "cellar", "friend")]
        attic.create_group("circle", "hashing", everything(("process",)))
        for node in nodes:
            stack.callback(node.cut_power)
            if node is not attic:
                request = InviteRequest(own_node=node is cellar)
                invite = await attic.ask(lambda client, request=request: client.create_invite(request))
                node.prepare_to_join(
                    invite.join_token, everything(("process",)), "anna" if node is cellar else "ben"
                )
            await node.up()
        await eventually(lambda: sees_nodes(attic, 3))

        async def measure_volume() -> int:
            return (await attic.ask(lambda client: client.get_volume("diary"))).size_bytes

        async def has_begun() -> bool:
            return await measure_volume() > 3 << 20

        # The command cannot end before the standby has the data, which now takes several minutes.
        await attic.run_colla("node", "contribute", "--upload", "100kB")
        first = await start_cli(attic, *deploy, "--no-wait")
        await eventually(has_begun, "the copy begins")
        first.kill()
        await first.wait()
        await attic.run_colla("node", "contribute", "--upload", "none")

        async def is_held_back() -> bool:
            return "not copied completely" in str(
                await attic.ask(lambda client: client.explain_placement("diary"))
            )

        await eventually(is_held_back, "the master waits for the data")
        assert not await get_replica_locations(attic, "diary")
        (project / "instance").rename(tmp_path / "elsewhere")
        assert "waits for the data of ./instance" in (await attic.run_colla(*deploy, code=1)).output
        (tmp_path / "elsewhere").rename(project / "instance")
        assert "An earlier attempt had copied" in (await attic.run_colla(*deploy)).output
        assert await fetch_front_page(attic, "diary") == digest

        (project / "instance/server.key").write_bytes(PRIVATE_BYTES + b"stale")
        # The release command fails unless the added directory has its data by then.
        (project / "albums").mkdir()
        (project / "albums/a").write_bytes(PRIVATE_BYTES)
        (project / "colla.toml").write_text('volume.paths = ["albums"]\nrelease = "test -s albums/a"')
        assert "instance/server.key is not applied" in (await attic.run_colla("deploy", project)).output
        assert await fetch_front_page(attic, "diary") == digest
        for content in (PRIVATE_BYTES, APP.encode()):
            assert has_bytes(cellar, content) and not has_bytes(friend, content)
