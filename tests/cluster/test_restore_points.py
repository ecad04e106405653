"""Whatever one member does to Anna's wiki, she gets it back from the restore points of honest nodes.

Ida is the administrator, and her `laptop` contributes nothing. Anna's `attic` and Ben's `shed` store volumes.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import aiohttp
import pytest
import usurping_node
from msgspec.structs import replace
from real_nodes import RealNode, everything, sees_nodes
from typer.testing import CliRunner
from waiting import eventually

from colla.api.invites import InviteRequest
from colla.api.paths import VOLUMES_NAME
from colla.cli.app import build_cli
from colla.model.contribution import NO_CONTRIBUTION, Contribution
from colla.model.errors import CollaError

pytestmark = pytest.mark.cluster

STORING = everything(("process",))
PROGRAM = """
import http.server, os, pathlib
assert os.environ["MODE"] == "EDITION"
notes = pathlib.Path("/data/notes")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        text = notes.read_bytes()[:100] if notes.exists() else b""
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"EDITION %b %b" % (os.environ.get("KEY", "-").encode(), text))
    def do_POST(self):
        notes.write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
ORIGINAL = "first sesame precious"


class Club:
    def __init__(self, base: Path) -> None:
        self.base = base
        self.nodes: dict[str, RealNode] = {}

    async def join(
        self, name: str, member: str, contribution: Contribution = STORING, inviter: str = "laptop"
    ) -> RealNode:
        request = InviteRequest(own_node=inviter != "laptop")
        invited = await self.nodes[inviter].ask(lambda client: client.create_invite(request))
        node = self.nodes[name] = RealNode(self.base, name)
        node.prepare_to_join(invited.join_token, contribution, member)
        if member == "eve":
            script = usurping_node.__file__
            node.prefix = ["sh", "-c", 'exec "$0" "$1" "$2"', sys.executable, script, str(node.directory)]
        await node.up()
        return node

    async def wait_until_connected(self) -> None:
        for node in self.nodes.values():
            await eventually(lambda node=node: sees_nodes(node, len(self.nodes)), f"{node.name} sees all")

    async def colla(self, at: str, line: str, code: int = 0, typed: str = "") -> str:
        words = [*line.split(), "--home", str(self.nodes[at].home)]
        result = await asyncio.to_thread(CliRunner().invoke, build_cli(words[0]), words, typed)
        print(f"{at}$ colla {line}\n{result.output}")
        assert result.exit_code == code, result.output
        return result.output

    async def deploy(self, at: str, edition: str) -> None:
        directory = self.base / "wiki"
        directory.mkdir(exist_ok=True)
        (directory / "app.py").write_text(PROGRAM.replace("EDITION", edition))
        (directory / "colla.toml").write_text('command = "python3 app.py"\n')
        await self.colla(at, f"deploy {directory} --volume /data --env MODE={edition}")

    async def request(self, at: str, name: str = "wiki", data: bytes | None = None) -> str:
        """Read the page or replace the notes. Raises `CollaError` unless the status is 200."""
        gateway = (await self.nodes[at].ask(lambda client: client.get_node())).gateway
        method = "GET" if data is None else "POST"
        headers = {"Host": f"{name}.localhost"}
        async with aiohttp.request(method, f"http://{gateway}/", headers=headers, data=data) as response:
            if response.status != 200:
                raise CollaError("not_yet", await response.text())
            return await response.text() or "stored"

    async def wait_for_page(self, at: str, expected: str, name: str = "wiki") -> None:
        async def has_page() -> bool:
            if (page := await self.request(at, name)) != expected:
                raise CollaError("not_yet", page)
            return True

        await eventually(has_page, f"{name} shows {expected}")

    async def create_wiki(self, copies: int = 2) -> None:
        """Deploy Anna's wiki, and wait until it shows `ORIGINAL` and all volume replicas have its data."""
        await self.wait_until_connected()
        await self.deploy("attic", "first")
        await self.colla("attic", "secret set wiki KEY", typed="sesame")
        await self.wait_for_page("attic", "first sesame ")
        await eventually(lambda: self.request("attic", data=b"precious"))

        async def is_replicated() -> bool:
            report = await self.nodes["attic"].ask(lambda client: client.get_volume("wiki"))
            voters = [replica for replica in report.replicas if replica.role == "voter"]
            return sum(voter.has_data and not voter.lag_writes for voter in voters) == copies

        await eventually(is_replicated, "all volume replicas have the notes")

    async def list_points(self, at: str, **wanted: object) -> list[dict]:
        points = json.loads(await self.colla(at, "snapshot ls wiki --json"))["restore_points"]
        return [point for point in points if wanted.items() <= point.items()]

    async def wait_for_point(self, at: str, **wanted: object) -> str:
        async def find() -> str | None:
            listing = await self.nodes[at].ask(lambda client: client.list_restore_points("wiki"))
            for point in reversed(listing.points):
                if all(getattr(point, field) == value for field, value in wanted.items()):
                    return point.id
            return None

        return await eventually(find, f"there is a restore point with {wanted}")

    async def wait_until_purged(self) -> None:
        for node in self.nodes.values():
            pattern = f"{VOLUMES_NAME}/*/live"
            await eventually(lambda node=node, pattern=pattern: not any(node.directory.glob(pattern)))

            async def knows(node: RealNode = node) -> bool:
                return not await node.ask(lambda client: client.list_services())

            await eventually(knows, f"{node.name} knows of the purge")


@pytest.fixture
async def club(tmp_path: Path) -> AsyncIterator[Club]:
    made = Club(tmp_path)
    try:
        laptop = made.nodes["laptop"] = RealNode(tmp_path, "laptop")
        laptop.create_group("club", "hashing", replace(STORING, disk_bytes=0, environments=()), "ida")
        await laptop.up()
        await made.join("attic", "anna")
        yield made
    finally:
        for node in made.nodes.values():
            node.cut_power()
            print(node.log_tail(20))


def read_archive(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as archive:
        return {entry.name: archive.extractfile(entry).read() for entry in archive if entry.isfile()}


async def test_the_owner_undoes_a_purge_by_an_administrator(club: Club, tmp_path: Path) -> None:
    shed = await club.join("shed", "ben")
    await club.create_wiki()
    purged = await club.colla("laptop", "rm wiki --purge --yes")
    await club.wait_until_purged()
    await club.colla("attic", "restore wiki --yes")
    await club.wait_for_page("attic", ORIGINAL)
    assert "at least 7 more days" in purged

    # Anna loses her only node too. Ben's node has the data, the program and the keys for her next one.
    point = await club.wait_for_point("attic", node="shed", reason="removal")
    await club.join("desk", "anna", inviter="attic")
    club.nodes.pop("attic").cut_power()
    shed.cut_power()
    await shed.up()
    await club.wait_until_connected()
    await club.colla("laptop", "rm wiki --purge --yes")
    await club.wait_until_purged()
    shutil.rmtree(tmp_path / "wiki")
    await club.colla("desk", f"restore wiki@{point} --yes")
    await club.wait_for_page("desk", ORIGINAL)

    assert await club.list_points("laptop") == []
    assert "Only anna" in await club.colla("shed", f"restore wiki@{point} --yes", code=1)
    assert "at that computer" in await club.colla("desk", f"snapshot rm wiki@{point} --yes", code=4)


@pytest.mark.nightly
async def test_a_former_owner_gets_her_own_time_and_a_removed_node_frees_its_space(
    club: Club, tmp_path: Path
) -> None:
    shed = await club.join("shed", "ben")
    await club.create_wiki()

    # An administrator replaces the program, the secret and the data. Anna restores all three in place.
    await club.colla("laptop", "service set wiki --owner ida")
    point = await club.wait_for_point("attic", node="shed", reason="transfer")
    await club.deploy("laptop", "evil")
    await club.colla("laptop", "secret set wiki KEY", typed="stolen")
    await club.wait_for_page("laptop", "evil stolen precious")
    await eventually(lambda: club.request("laptop", data=b"vandalized"))
    await club.colla("laptop", "service set wiki --owner anna")
    await club.wait_for_point("attic", node="attic", reason="transfer", owner="ida", restores_in_place=True)
    await club.colla("attic", f"restore wiki@{point} --yes")
    await club.wait_for_page("attic", ORIGINAL)

    await club.colla("laptop", "service set wiki --owner ida")
    for node in ("attic", "shed"):

        async def knows_of_transfer(node: str = node) -> bool:
            return (await club.nodes[node].ask(lambda client: client.get_service("wiki"))).owner == "ida"

        await eventually(knows_of_transfer, f"{node} knows of the transfer")
    await eventually(lambda: club.request("laptop", data=b"the diary of Ida"))
    await club.colla("laptop", "service runs-on wiki mine")
    await club.colla("laptop", "rm wiki --purge --yes")
    await club.wait_until_purged()
    later = await club.wait_for_point("laptop", node="shed", reason="removal")
    assert {found["owner"] for found in await club.list_points("attic", node="shed")} == {"anna"}
    await club.colla("attic", f"restore wiki@{later} --yes", code=4)
    await club.colla("attic", "restore wiki --yes")
    await club.wait_for_page("attic", ORIGINAL)

    await club.colla("laptop", "member rm ben --yes")
    shed.cut_power()
    shed.start()
    await club.wait_for_point("shed", id=point)
    await club.colla("shed", f"volume export wiki@{point} {tmp_path / 'wiki.tar'}")
    archive = read_archive(tmp_path / "wiki.tar")
    assert archive["data/notes"] == b"precious" and "colla-secrets.json" not in archive
    rows = json.loads(await club.colla("shed", "df --json"))
    removed = max((row for row in rows if row["kind"] == "restore points"), key=lambda row: row["size_bytes"])
    assert removed["name"] == "wiki"
    await club.colla("shed", "snapshot rm wiki --restore-points --yes")
    await eventually(lambda: not Path(removed["location"]).exists(), "the store is deleted")


async def test_status_says_that_restore_points_make_writes_fail(club: Club) -> None:
    await club.wait_until_connected()
    await club.deploy("attic", "first")
    await eventually(lambda: club.request("attic", data=Random(1).randbytes(900_000)))
    await club.colla("attic", "rm wiki --purge --yes")
    await club.wait_for_point("attic", reason="removal")
    await club.deploy("attic", "second")
    attic = club.nodes["attic"]
    await attic.ask(lambda client: client.contribute(replace(STORING, disk_bytes=1_700_000)))
    with pytest.raises(CollaError):
        await club.request("attic", data=Random(2).randbytes(900_000))

    async def get_status() -> bool:
        return "protected restore points" in " ".join((await club.colla("attic", "status")).split())

    await eventually(get_status, "the status names the cause", limit_s=20)
    await club.colla("attic", "snapshot rm wiki --restore-points --yes")
    await eventually(lambda: club.request("attic", data=Random(2).randbytes(900_000)), "the write fits")


@pytest.mark.nightly
async def test_the_owner_undoes_the_work_of_a_modified_node(club: Club) -> None:
    await club.join("shed", "ben")
    await club.join("barn", "cleo")
    den = await club.join("den", "eve", NO_CONTRIBUTION)
    await club.create_wiki(copies=3)
    await club.colla("attic", "snapshot create wiki")

    async def has_snapshot_on(at: RealNode, nodes: set[str]) -> bool:
        snapshots = (await at.ask(lambda client: client.get_volume("wiki"))).snapshots
        return {node for snapshot in snapshots for node in snapshot.nodes} == nodes

    await eventually(lambda: has_snapshot_on(den, {"attic", "shed", "barn"}), "Eve sees the snapshot")
    (den.directory / usurping_node.TARGET_FILE_NAME).write_text("wiki")
    await eventually((den.directory / usurping_node.EMPTIED_FILE_NAME).exists, "all three copies are empty")
    attic = club.nodes["attic"]
    await eventually(lambda: has_snapshot_on(attic, {"den"}), "no honest node has the snapshot", limit_s=150)

    await club.colla("laptop", "member rm eve --yes")
    club.nodes.pop("den").cut_power()
    points = await club.list_points("attic", reason="primary")
    assert {point["node"] for point in points} == {"attic", "shed", "barn"}
    point = await club.wait_for_point("attic", node="barn", reason="primary", version=2)
    await club.colla("attic", f"restore wiki@{point} --clone")
    await club.wait_for_page("attic", ORIGINAL, "wiki-old")
