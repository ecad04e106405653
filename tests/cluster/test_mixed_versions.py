"""Nodes of an earlier commit work in one group with current nodes, and their files open after an upgrade."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from earlier_version import install_earlier_version
from real_nodes import RealNode, everything
from release_bundles import write_failing_bundle
from waiting import eventually
from wiki_cluster import WikiCluster, wiki_cluster

from demo import wiki

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(900)]
WIKI_PROJECT = 'name = "wiki"\ncommand = "python3 wiki.py"\n[volume]\npaths = ["/data"]\n'


async def run_cli(node: RealNode, *arguments: str | Path) -> str:
    """Run a command of the node's own version of colla, and return its output."""
    command = [*node.prefix, node.python, "-m", "colla", *map(str, arguments), "--home", str(node.home)]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, stdin=subprocess.DEVNULL
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def wait_for_page(cluster: WikiCluster, at: RealNode, text: str) -> None:
    async def shows_text() -> bool:
        return (await cluster.ask(at, "GET", "/", "site")).text == text

    await eventually(shows_text, f"{at.name} serves {text!r}")


async def test_mixed_group_serves_fails_over_and_upgrades(tmp_path: Path) -> None:
    earlier = install_earlier_version(tmp_path / "earlier")
    site, program = tmp_path / "site", tmp_path / "program"
    (site / "empty").mkdir(parents=True)
    program.mkdir()
    shutil.copy(wiki.__file__, program)
    (program / "colla.toml").write_text(WIKI_PROJECT)

    async with wiki_cluster(tmp_path, 0, track_unsynced=False) as cluster:
        # Each version admits a node of the other one.
        for python in (earlier, "", earlier):
            await (await cluster.add(everything(("static", "process")), python=python)).up()
        await cluster.wait_until_connected()
        old, new, _ = cluster.nodes
        assert await run_cli(old, "version") != await run_cli(new, "version")

        # Each version runs and updates a service that the other one deployed.
        for number, node in enumerate((new, old, new)):
            (site / "index.html").write_text(f"page {number}")
            await run_cli(node, "deploy", site, "--name", "site", "--replicas", "3")
            for at in cluster.nodes:
                await wait_for_page(cluster, at, f"page {number}")
        await run_cli(old, "deploy", program)
        await run_cli(new, "deploy", program, "--env", "DEPLOYED_BY=new", "--grant", "replace:wiki")
        for node in cluster.nodes:
            await cluster.write_until_confirmed(node)
            for command in (("status",), ("why", "wiki"), ("volume", "inspect", "wiki")):
                await run_cli(node, *command)

        # The third node keeps its volume replica but has no room for the program, so each version has to take
        # over from the other one.
        await run_cli(cluster.nodes[2], "node", "contribute", "--memory", "64MiB")
        await cluster.wait_for_volume(new, lambda volume: volume.primary in (old.name, new.name))
        primaries = set()
        for _ in range(2):
            node = await cluster.wait_for_primary(3)
            async with cluster.background_writes(cluster.running_except(node)):
                await cluster.wait_for_more_notes(10)
                await asyncio.to_thread(node.cut_power)
                await cluster.write_until_confirmed(cluster.running_nodes[0])
                await node.up()
                await cluster.wait_until_connected()
                primaries.add((await cluster.wait_for_primary(3)).python)
            assert not await cluster.find_lost_notes(node)
        assert primaries == {earlier, sys.executable}

        for node in (old, cluster.nodes[2]):
            async with cluster.background_writes([new]):
                await node.stop()
                node.python = sys.executable
                await node.up()
                await cluster.wait_until_connected()
                await cluster.wait_for_more_notes(10)
            await wait_for_page(cluster, node, "page 2")
            assert not await cluster.find_lost_notes(node)


async def test_an_earlier_group_is_upgraded_by_hand_under_writes(tmp_path: Path) -> None:
    earlier = install_earlier_version(tmp_path / "earlier")
    (program := tmp_path / "program").mkdir()
    shutil.copy(wiki.__file__, program)
    (program / "colla.toml").write_text(WIKI_PROJECT)
    release = write_failing_bundle(tmp_path / "release.sh", "9.1", "other-platform")

    async with wiki_cluster(tmp_path, 0, track_unsynced=False) as cluster:
        for _ in range(3):
            await (await cluster.add(python=earlier)).up()
        await cluster.wait_until_connected()
        await run_cli(cluster.nodes[0], "deploy", program)
        # The primary goes second, so that it hands over within the mixed group.
        primary = await cluster.wait_for_primary(3)
        first, last = cluster.running_except(primary)
        async with cluster.background_writes(cluster.nodes, 0.1):
            for node in (first, primary, last):
                await cluster.wait_for_more_notes(20)
                await node.stop()
                node.python = sys.executable
                await node.up()
                await cluster.wait_until_connected()
                await cluster.wait_for_primary(3)
                await cluster.write_until_confirmed(node)
                assert not await cluster.find_lost_notes(node)
                if node is first:
                    # Earlier nodes ignore the release, and receive it once they are upgraded.
                    await run_cli(first, "upgrade", release)
                    assert (await run_cli(first, "node", "ls")).count("\t0.1.0\n") == 2
            await cluster.wait_for_more_notes(20)
        await eventually(lambda: last.ask(lambda client: client.list_releases()), "the release has spread")

        # The converted standbys have every write too.
        await asyncio.to_thread((await cluster.wait_for_primary(3)).cut_power)
        assert not await cluster.find_lost_notes(cluster.running_nodes[0])
