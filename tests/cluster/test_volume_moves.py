"""A wiki keeps its notes through an agent crash and a drain."""

import os
from pathlib import Path

import msgspec
import pytest
from support.cluster.real_nodes import RealNode, get_replica_locations
from support.cluster.wiki_cluster import DEFAULT_CONTRIBUTION, WikiCluster, wiki_cluster
from support.waiting import eventually

from colla.model.service import VolumeSpec

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly]


async def wait_until_serving(cluster: WikiCluster, but: str = "") -> tuple[RealNode, str]:
    """Wait for a replica other than `but`, check that it accepts notes and lost none, and return
    (node, id).
    """

    async def found() -> tuple[RealNode, str] | None:
        places = await get_replica_locations(cluster.running_nodes[-1], "wiki")
        return next(
            (
                (node, places[node.name])
                for node in cluster.running_nodes
                if places.get(node.name, but) != but
            ),
            None,
        )

    node, replica = await eventually(found, "the wiki runs")
    await cluster.write_until_confirmed(node)
    await cluster.wait_for_more_notes(10)
    assert not await cluster.find_lost_notes(node)
    return node, replica


async def test_capture_resumes_after_crash_and_a_drain_moves_the_service(
    tmp_path: Path,
) -> None:
    (tmp_path / "wiki" / "data").mkdir(parents=True)
    (tmp_path / "wiki" / "data" / "film").write_bytes(film := os.urandom(4096) * 9000)
    async with wiki_cluster(tmp_path, 1) as cluster, cluster.background_writes(cluster.nodes, 0.2):
        await cluster.deploy_wiki(VolumeSpec(consistency="consistent"))
        first, replica = await wait_until_serving(cluster)
        assert first.process is not None
        first.process.kill()
        first.process.wait()
        await first.up()
        assert await wait_until_serving(cluster) == (first, replica)

        second = await cluster.add()
        await second.up()
        await first.ask(
            lambda client: client.contribute(msgspec.structs.replace(DEFAULT_CONTRIBUTION, draining=True))
        )
        assert (await wait_until_serving(cluster, but=replica))[0] is second
        assert (await cluster.wait_for_volume(second, lambda status: status.primary)).size_bytes >= len(film)
