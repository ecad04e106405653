"""A failover with data on three real nodes. It uses loopback, so `make test` runs it on any computer."""

from __future__ import annotations

import shutil
from pathlib import Path

import aiohttp
import pytest
from real_nodes import RealNode, deploy, make_group
from waiting import eventually

from colla.model.service import VolumeSpec
from demo import wiki

pytestmark = pytest.mark.cluster


async def request_wiki(node: RealNode, method: str, sentence: str | None = None) -> str | None:
    """Send one request through the node's gateway. Return the response's body if its status is 200."""
    gateway = (await node.ask(lambda client: client.get_node())).gateway
    url = f"http://{gateway}/sentences"
    async with aiohttp.request(method, url, headers={"Host": "wiki.localhost"}, data=sentence) as response:
        return await response.text() if response.status == 200 else None


async def find_primary_with_two_standbys(node: RealNode) -> str | None:
    volume = await node.ask(lambda client: client.get_volume("wiki"))
    voters = [replica for replica in volume.replicas if replica.role == "voter" and replica.has_data]
    return volume.primary if len(voters) == 3 else None


@pytest.mark.standard
async def test_acknowledged_writes_survive_the_loss_of_the_primary(tmp_path: Path) -> None:
    program = tmp_path / "wiki"
    program.mkdir()
    shutil.copy(wiki.__file__, program / "wiki.py")
    nodes = await make_group(tmp_path, "hashing", 3, ("process",))
    try:
        volume = VolumeSpec(consistency="consistent")
        command = ("python3", "wiki.py")
        await deploy(nodes[0], program, "wiki", 1, environment="process", command=command, volume=volume)
        primary_name = await eventually(lambda: find_primary_with_two_standbys(nodes[0]))
        (primary,) = (node for node in nodes if node.name == primary_name)
        standby = next(node for node in nodes if node is not primary)
        sentences = [f"Sentence {number}." for number in range(10)]
        for sentence in sentences:
            await eventually(lambda sentence=sentence: request_wiki(standby, "POST", sentence))

        primary.cut_power()

        await eventually(lambda: request_wiki(standby, "POST", "Written after the failover."))
        page = await eventually(lambda: request_wiki(standby, "GET"))
        assert set(page.splitlines()) == {*sentences, "Written after the failover."}
    finally:
        for node in nodes:
            node.cut_power()
