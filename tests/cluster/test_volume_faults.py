"""Every failure mode of a stateful service, on real nodes. See docs/explanation/failure-modes.md."""

import asyncio
import inspect
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import psutil
import pytest
from msgspec.structs import replace
from support.cluster.hardware_faults import record_low_uptime
from support.cluster.real_nodes import RealNode, get_replica_locations
from support.cluster.wiki_cluster import (
    DEFAULT_CONTRIBUTION,
    WikiCluster,
    destroy_primary,
    fail_power,
    signal_all,
    wiki_cluster,
)
from support.finding_texts import list_codes
from support.volumes.stored_files import damage_all_content
from support.waiting import eventually

from colla.model.service import VolumeSpec
from colla.model.volume import Consistency
from colla.node.daemon import VOLUMES_DIRECTORY
from colla.volumes.replica.volume_replica import STORE_FILE
from demo import wiki as demo_wiki

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(300)]
both_modes = pytest.mark.parametrize("consistency", ["consistent", "available"])


@asynccontextmanager
async def wiki(
    base: Path, consistency: Consistency, count: int = 3, min_replicas: Literal[1] | None = None, **more: Any
) -> AsyncIterator[tuple[WikiCluster, RealNode]]:
    """Yield a cluster whose wiki has one note, and its primary.

    On exit, assert that every running node can write and that no confirmed note is missing.
    """
    async with wiki_cluster(base, count) as cluster:
        await cluster.deploy_wiki(VolumeSpec(consistency=consistency, min_replicas=min_replicas), **more)
        await cluster.write_until_confirmed(cluster.running_nodes[-1])
        yield cluster, await cluster.wait_for_primary(min(count, 3))
        for node in cluster.running_nodes:
            await cluster.write_until_confirmed(node)
            assert not await cluster.find_lost_notes(node)
        assert not [node.name for node in cluster.nodes if "Traceback" in node.log_tail(10_000)]


@asynccontextmanager
async def writes_during(cluster: WikiCluster, at: RealNode, what: str) -> AsyncIterator[None]:
    """Write through `at` before, during and after the block, and print the longest wait (see it with
    `-s`).
    """
    before = len(cluster.confirmed)
    async with cluster.background_writes([at], 0.1):
        await cluster.wait_for_more_notes(2)
        yield
        await cluster.wait_for_more_notes(3)
    times = list(cluster.confirmed.values())[before:]
    longest_gap_s = max(later - earlier for earlier, later in pairwise(times))
    print(f"{what}: {longest_gap_s:.1f} s between two confirmations at most")


async def wait_for_503(cluster: WikiCluster, at: RealNode, words: str) -> None:
    """Wait until the gateway responds 503 with this text, asserting that it confirms no write until then."""

    async def is_rejected() -> bool:
        answer = await cluster.ask(at, "POST", "/", data=f"never confirmed {time.monotonic()}")
        assert answer.status != 200
        return answer.status == 503 and words in answer.text

    await eventually(is_rejected, f"{at.name} answers 503: {words}")


async def wait_for_new_replica(at: RealNode, before: dict[str, str]) -> None:
    async def other() -> bool:
        return await get_replica_locations(at, "wiki") not in ({}, before)

    await eventually(other, "another replica runs")


async def deploy_update(cluster: WikiCluster, consistency: Consistency) -> None:
    before = await get_replica_locations(cluster.running_nodes[0], "wiki")
    await cluster.deploy_wiki(VolumeSpec(consistency=consistency), env={"VERSION": "2"})
    await wait_for_new_replica(cluster.running_nodes[0], before)


def program_of(node: RealNode) -> psutil.Process:
    return next(process for process in node.find_processes() if process.cmdline()[1:] == ["wiki.py"])


def sidecar_of(node: RealNode) -> psutil.Process:
    program = program_of(node)
    return next(child for child in program.parent().children() if child != program)


@both_modes
@pytest.mark.parametrize("journal", ["WAL", "DELETE"])
@pytest.mark.guarantee("Acknowledged writes survive the loss of any one node")
async def test_primary_crash_loses_no_writes(tmp_path: Path, consistency: Consistency, journal: str) -> None:
    async with wiki(tmp_path, consistency, env={"JOURNAL": journal}) as (cluster, _):
        death = await destroy_primary(cluster, 20, with_standbys=False)
        print(death)
        assert not death.lost_s
        if consistency == "consistent":
            assert not (await destroy_primary(cluster, 20, with_standbys=True)).lost_s


@pytest.mark.parametrize("consistency", [pytest.param("consistent", marks=pytest.mark.extended), "available"])
async def test_writes_continue_through_update_drain_and_shutdowns(
    tmp_path: Path, consistency: Consistency
) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        async with writes_during(cluster, primary, "update"):
            await deploy_update(cluster, consistency)
        drained = await cluster.wait_for_primary(3)
        before = await get_replica_locations(primary, "wiki")
        async with writes_during(cluster, drained, "drain"):
            await drained.ask(lambda client: client.contribute(replace(DEFAULT_CONTRIBUTION, draining=True)))
            await wait_for_new_replica(drained, before)
        await drained.ask(lambda client: client.contribute(DEFAULT_CONTRIBUTION))
        if consistency == "available":  # Only this mode continues on one node by default.
            await drained.stop()
        primary = await cluster.wait_for_primary(len(cluster.running_nodes))
        async with writes_during(cluster, cluster.running_except(primary)[0], "down"):
            await primary.stop()


@both_modes
async def test_writes_continue_when_both_non_voters_vanish(tmp_path: Path, consistency: Consistency) -> None:
    async with wiki(tmp_path, consistency, 1, min_replicas=1) as (cluster, primary):
        laptops = [await record_low_uptime(await cluster.add()) for _ in range(2)]
        await asyncio.gather(*(laptop.up() for laptop in laptops))
        await cluster.wait_for_volume(
            primary,
            lambda data: (
                [replica.role for replica in data.replicas if replica.has_data]
                == ["voter", "non_voter", "non_voter"]
            ),
        )
        program = program_of(primary)
        async with writes_during(cluster, primary, "the laptops vanish"):
            await fail_power(*laptops)
            await cluster.wait_until_connected()
        assert program.is_running()


@both_modes
async def test_dead_standby_is_replaced(tmp_path: Path, consistency: Consistency) -> None:
    async with (
        wiki(tmp_path, consistency, 4) as (cluster, primary),
        writes_during(cluster, primary, "a standby dies"),
    ):
        volume_replicas = (await cluster.wait_for_volume(primary, bool)).replicas
        await fail_power(
            next(
                cluster.named(replica.node)
                for replica in volume_replicas
                if replica.role == "voter" and replica.node != primary.name
            )
        )
        assert await cluster.wait_for_primary(3) is primary


@pytest.mark.extended
async def test_partitioned_primary_rejects_requests(tmp_path: Path) -> None:
    async with wiki(tmp_path, "consistent") as (cluster, primary):
        cluster.network.partition([primary.name])
        await asyncio.gather(
            wait_for_503(cluster, primary, "may still be running the service"),
            cluster.write_until_confirmed(cluster.running_except(primary)[0]),
        )
        assert (await cluster.ask(primary, "GET", "/")).status == 503
        cluster.network.heal()
        assert "never confirmed" not in (await cluster.get_until_ok(primary, "/")).text


@pytest.mark.guarantee("You can undo a restore")
async def test_writes_on_both_sides_of_partition_create_a_branch(tmp_path: Path) -> None:
    async with wiki(tmp_path, "available") as (cluster, primary):
        other = cluster.running_except(primary)[0]
        cluster.network.partition([primary.name])
        lonely = await cluster.write_until_confirmed(primary)
        for _ in range(5):
            await cluster.write_until_confirmed(other)
        cluster.network.heal()
        branch = (await cluster.wait_for_snapshots(other, reason="diverged"))[0]
        await cluster.wait_for_primary(3)
        assert await cluster.find_lost_notes(primary) == [lonely]
        await other.ask(lambda client: client.restore_snapshot(branch, clone=True, name="aside"))
        assert lonely in (await cluster.get_until_ok(other, "/", "aside")).text
        del cluster.confirmed[lonely]


@both_modes
@pytest.mark.guarantee("With fewer than three computers that stay on")
async def test_two_nodes_lose_standby_then_primary(tmp_path: Path, consistency: Consistency) -> None:
    async with wiki(tmp_path, consistency, 2) as (cluster, first):
        (other,) = cluster.running_except(first)
        assert (await cluster.wait_for_volume(first, bool)).replicas[0].node == first.name
        async with writes_during(cluster, first, "the other one dies"):
            await fail_power(other)
            await cluster.wait_until_connected()
        await other.up()
        await cluster.wait_for_primary(2)
        await cluster.wait_for_volume(
            first, lambda data: all(replica.online and not replica.lag_writes for replica in data.replicas)
        )
        await fail_power(first, destroyed=first)
        if consistency == "consistent":
            await wait_for_503(cluster, other, "colla failover wiki")
            await other.ask(lambda client: client.force_failover("wiki", other.name))


async def test_witness_enables_automatic_failover_with_two_copies(tmp_path: Path) -> None:
    async with wiki(tmp_path, "consistent", 2) as (cluster, first):
        witness = await cluster.add(replace(DEFAULT_CONTRIBUTION, disk_bytes=0, environments=()))
        await witness.up()
        await cluster.wait_for_volume(
            first, lambda data: any(replica.role == "witness" for replica in data.replicas)
        )
        async with writes_during(cluster, witness, "the first one dies"):
            await fail_power(first, destroyed=first)
        await cluster.wait_for_volume(witness, lambda data: "single_disk" in list_codes(data.findings))


@both_modes
async def test_stale_node_returning_first_waits_for_newer_data(
    tmp_path: Path, consistency: Consistency
) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        behind, other = cluster.running_except(primary)
        await fail_power(behind)
        await cluster.write_until_confirmed(primary)
        await fail_power(primary, other)
        await behind.up()
        await wait_for_503(
            cluster, behind, "no quorum" if consistency == "consistent" else "off or out of reach"
        )
        await other.up()
        if consistency == "available":  # The primary may have acknowledged writes that neither has.
            await wait_for_503(cluster, behind, f"off or out of reach ({primary.name})")
            await primary.up()
        began_s = time.monotonic()
        assert not await cluster.find_lost_notes(behind)
        print(f"it answers {time.monotonic() - began_s:.1f} s after enough nodes are back")
        if consistency == "consistent":
            await primary.up()


@both_modes
async def test_resumed_primary_serves_no_stale_data(tmp_path: Path, consistency: Consistency) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        await cluster.get_until_ok(primary, "/")
        program = program_of(primary)
        processes = primary.find_processes()
        signal_all(processes, signal.SIGSTOP)
        waiting = asyncio.create_task(cluster.ask(primary, "GET", "/"))
        newer = await cluster.write_until_confirmed(cluster.running_except(primary)[0])
        signal_all(processes, signal.SIGCONT)
        answer = await waiting
        assert answer.status != 200 or newer in answer.text
        await eventually(lambda: not program.is_running(), "its program is stopped")


@both_modes
@pytest.mark.guarantee("colla reports reduced redundancy")
async def test_slow_replication_delays_only_consistent_writes(
    tmp_path: Path, consistency: Consistency
) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        await primary.ask(
            lambda client: client.contribute(replace(DEFAULT_CONTRIBUTION, upload_bytes_per_s=20_000))
        )
        photo = os.urandom(500_000).hex()
        posting = asyncio.create_task(cluster.ask(primary, "POST", "/", data=photo))
        if consistency == "available":
            await posting
        await cluster.wait_for_volume(
            primary, lambda data: sum(replica.lag_s > 3 for replica in data.replicas) == 2
        )
        assert posting.done() == (consistency == "available")
        await primary.ask(lambda client: client.contribute(DEFAULT_CONTRIBUTION))
        assert (await posting).status == 200
        cluster.confirmed[photo] = time.monotonic()
        await cluster.wait_for_volume(
            primary, lambda data: all(replica.online and not replica.lag_writes for replica in data.replicas)
        )
        await fail_power(primary, destroyed=primary)


@both_modes
async def test_program_and_sidecar_survive_agent_crash(tmp_path: Path, consistency: Consistency) -> None:
    """There is only one node, because a slow restart would otherwise trigger a failover."""
    async with wiki(tmp_path, consistency, 1) as (cluster, primary):
        before = program_of(primary), sidecar_of(primary)
        async with writes_during(cluster, primary, "the agent crashes"):
            assert primary.process is not None
            primary.process.kill()
            primary.process.wait()
            await primary.up()
        assert (program_of(primary), sidecar_of(primary)) == before


@both_modes
async def test_corrupt_page_is_fetched_from_another_node(tmp_path: Path, consistency: Consistency) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        corrupt, other = cluster.running_except(primary)
        await other.ask(lambda client: client.contribute(replace(DEFAULT_CONTRIBUTION, environments=())))
        await cluster.wait_for_volume(
            primary, lambda data: all(replica.online and not replica.lag_writes for replica in data.replicas)
        )
        await fail_power(corrupt)
        damage_all_content(next(corrupt.directory.glob(f"{VOLUMES_DIRECTORY}/*/{STORE_FILE}")))
        await corrupt.up()
        await cluster.wait_for_primary(3)
        await fail_power(primary, destroyed=primary)
        assert not await cluster.find_lost_notes(other)
        assert program_of(corrupt)


@both_modes
@pytest.mark.guarantee("You can undo a restore")
async def test_rollback_with_volume_can_be_undone(tmp_path: Path, consistency: Consistency) -> None:
    async with wiki(tmp_path, consistency) as (cluster, primary):
        await deploy_update(cluster, consistency)
        other = cluster.running_except(primary)[0]
        later = await cluster.write_until_confirmed(other)
        back = await other.ask(lambda client: client.rollback("wiki", restore_volume=True))
        assert await cluster.find_lost_notes(other) == [later]
        (undo,) = await cluster.wait_for_snapshots(other, id=back.undo_snapshot)
        await other.ask(lambda client: client.restore_snapshot(undo))


MAPPING_WRITER = """
import mmap, threading, time
mapped = open(os.environ["COLLA_DATA"] + "/mapped", "w+b")
mapped.truncate(1)
def write_for_ever(memory):
    while not time.sleep(0.01):
        memory[0] ^= 1
threading.Thread(target=write_for_ever, args=(mmap.mmap(mapped.fileno(), 0),), daemon=True).start()
if __name__ =="""
"""With tracking, only a program that writes to a mapping is ever frozen."""


@both_modes
async def test_watchdog_thaws_a_hung_freeze(tmp_path: Path, consistency: Consistency) -> None:
    source = tmp_path / "mapping_wiki.py"
    source.write_text(inspect.getsource(demo_wiki).replace("if __name__ ==", MAPPING_WRITER))
    async with (
        wiki(tmp_path, consistency, program=str(source)) as (cluster, primary),
        cluster.background_writes([primary]),
    ):
        program = program_of(primary)
        sidecar = sidecar_of(primary)

        def frozen() -> bool:
            waits_in = Path(f"/proc/{program.pid}/wchan").read_text()
            return any(word in waits_in for word in ("refrigerator", "freezer", "signal"))

        def caught() -> bool:
            if any(frozen() for _ in range(5000)):
                sidecar.suspend()
                time.sleep(0.2)  # Longer than a normal freeze, but shorter than the watchdog's timeout.
                if frozen():
                    return True
                sidecar.resume()
            return False

        await eventually(lambda: asyncio.to_thread(caught), "the sidecar hangs during a freeze")
        began_s = time.monotonic()
        await eventually(lambda: not frozen(), "the program goes on")
        print(f"thawed after {time.monotonic() - began_s + 0.2:.1f} s")
        signal_all([sidecar], signal.SIGCONT)
        await cluster.wait_for_more_notes(3)
        await fail_power(primary, destroyed=primary)
