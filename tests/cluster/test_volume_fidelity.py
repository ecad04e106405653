"""Extended attributes survive a failover, a flipped bit does not, and the commands report what is lost."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from contextlib import aclosing
from functools import partial
from pathlib import Path

import pytest
from finding_texts import join_findings
from hardware_faults import flip_bit_silently
from real_nodes import RealNode, everything
from waiting import eventually
from wiki_cluster import wiki_cluster

from colla import Client
from colla.model.service import VolumeSpec
from colla.node.daemon import VOLUMES_DIRECTORY
from colla.node.volumes.warm_cache import CACHE_DIRECTORY, LIVE_DIRECTORY

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(600)]

PROGRAM = """
import os
from http.server import BaseHTTPRequestHandler, HTTPServer
photo = os.environ["COLLA_DATA"] + "/photo"
class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        with open(photo, "w") as file:
            os.setxattr(file.fileno(), "user.id", b"42")
        if not os.path.exists(photo + ".pipe"):
            os.mkfifo(photo + ".pipe")
        self.do_GET()
    def do_GET(self):
        has_id = os.path.exists(photo) and "user.id" in os.listxattr(photo)
        self.send_response(200); self.end_headers()
        self.wfile.write(os.getxattr(photo, "user.id") if has_id else b"none")
HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


async def wait_for_warning(node: RealNode, text: str) -> None:
    async def is_reported() -> bool:
        return text in join_findings((await node.ask(lambda client: client.get_volume("wiki"))).findings)

    await eventually(is_reported, text)
    for arguments in (["status"], ["volume", "inspect", "wiki"]):
        assert text in (await node.run_colla(*arguments, code=None)).text


async def test_attributes_outlast_a_failover(tmp_path: Path) -> None:
    (program := tmp_path / "program.py").write_text(PROGRAM)
    async with wiki_cluster(tmp_path, 0, track_unsynced=False) as cluster:
        await (first := await cluster.add(everything(("process",)))).up()
        await cluster.deploy_wiki(VolumeSpec(), program=str(program))
        for _ in range(2):
            await (await cluster.add(everything(("process",)))).up()
        await cluster.wait_until_connected()
        assert await cluster.wait_for_primary(3) is first
        await cluster.write_until_confirmed(first)
        await wait_for_warning(first, "/data/photo.pipe is a socket, pipe or device")

        async def wait_for_id(at: RealNode, text: str) -> None:
            async def has_id() -> bool:
                return (await cluster.ask(at, "GET", "/")).text == text

            await eventually(has_id, f"the attribute is {text}")

        await asyncio.to_thread(first.cut_power)
        await wait_for_id(cluster.running_nodes[0], "42")


PHOTO_PROGRAM = """
import hashlib, os
from http.server import BaseHTTPRequestHandler, HTTPServer
photo = os.environ["COLLA_DATA"] + "/photo"
class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        os.chmod(photo, 0o640)
        self.do_GET()
    def do_GET(self):
        self.send_response(200); self.end_headers()
        self.wfile.write(hashlib.sha256(open(photo, "rb").read()).hexdigest().encode())
HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


async def wait_for_corruption_event(client: Client) -> str:
    async with aclosing(client.follow_node_events()) as events:
        return await anext(event.text async for event in events if event.kind == "volume_file_corrupt")


async def test_bit_that_flips_in_a_warm_cache_is_repaired_and_never_replicated(tmp_path: Path) -> None:
    (program := tmp_path / "program.py").write_text(PHOTO_PROGRAM)
    (tmp_path / "wiki" / "data").mkdir(parents=True)
    (tmp_path / "wiki" / "data" / "photo").write_bytes(photo := os.urandom(4096) * 9000)
    async with wiki_cluster(tmp_path, 3, track_unsynced=False) as cluster:
        await cluster.deploy_wiki(VolumeSpec(), program=str(program))
        first = await cluster.wait_for_primary(3)

        def find_cached(node: RealNode) -> Path | None:
            found = node.directory.glob(f"{VOLUMES_DIRECTORY}/*/{CACHE_DIRECTORY}/data/photo")
            return next((path for path in found if path.read_bytes() == photo), None)

        for standby in cluster.running_except(first):
            flip_bit_silently(await eventually(partial(find_cached, standby)), 5_000_000)
        await asyncio.to_thread(first.cut_power)
        at = cluster.running_nodes[0]
        intact = hashlib.sha256(photo).hexdigest()

        async def ask(method: str) -> str:
            answer = await cluster.ask(at, method, "/")
            return answer.text if answer.status == 200 else ""

        # Reads are not verified, so the program sees the flipped bit until the scrub has found it.
        assert await eventually(partial(ask, "POST"), "the photo's mode is changed") != intact
        primary = cluster.named((await cluster.wait_for_volume(at, lambda status: status.primary)).primary)

        async def is_intact() -> bool:
            return await ask("GET") == intact

        # Only the store can supply the right bytes, so this also shows that the wrong ones never entered it.
        await eventually(is_intact, "the photo is repaired")
        (repaired,) = primary.directory.glob(f"{VOLUMES_DIRECTORY}/*/{LIVE_DIRECTORY}/data/photo")
        assert stat.S_IMODE(repaired.stat().st_mode) == 0o640
        assert "/data/photo" in await primary.ask(wait_for_corruption_event)
