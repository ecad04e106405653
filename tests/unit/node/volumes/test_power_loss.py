"""Repeated power loss during writes leaves each volume replica with a complete, acknowledged state."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from pathlib import Path
from random import Random

import power
import pytest
from volume_replicas import apply_changes, file, three_hosts

from colla.capture.protocol import FileChange, PathDeletion
from colla.core.contract.effects import FenceVolume
from colla.node.volumes.replica import volume_replica
from colla.node.volumes.storage import store

pytestmark = pytest.mark.skipif(bool(power.UNAVAILABLE_REASON), reason=power.UNAVAILABLE_REASON)


def state(number: int) -> list[FileChange]:
    rng = Random(number)
    return [
        PathDeletion(b"%d" % (number - 1)),
        *file(b"%d" % number, b"x"),
        *file(b"f", rng.randbytes(rng.choice([9, 9000, 400_000]))),
    ]


FIRST_BULK_WRITE = next(number for number in itertools.count(1) if len(state(number)) > 6)


async def write_forever(base: Path) -> None:
    volume_replica.MAINTENANCE_INTERVAL_S = volume_replica.RECENT_S = 0.02
    async with three_hosts(base) as hosts:
        await hosts[0].become_primary(*hosts[1:])
        program = await hosts[0].launch()
        await hosts[0].wait_replicated_to(*hosts)
        for number in itertools.count(hosts[0].volume_replica.head.position.number + 1):
            await program.commit(*state(number))
            print(*(hosts[0].acked[host.node].number for host in hosts), flush=True)
            if number == FIRST_BULK_WRITE and "bulk" in sys.argv:
                await asyncio.Event().wait()


async def survives_power_loss(base: Path, seed: int, commits: int, *more: str) -> bool:
    """Cut the power during writes, and return whether every node kept what it had acknowledged."""
    rng = Random(seed)
    paths = f"PYTHONPATH={os.pathsep.join(sys.path)}"
    command = [*power.track_writes_prefix(base), paths, sys.executable, __file__, str(base), *more]
    child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        lines = [await child.stdout.readline() for _ in range(commits)]
        await asyncio.sleep(rng.random() / 50)  # The power may fail at any moment.
    finally:
        child.kill()
    told = (lines[-1] + (await child.communicate())[0]).split(b"\n")[-2].split()
    power.lose_unsynced(base, rng if seed % 2 else None)
    async with three_hosts(base) as hosts:
        has = [(await host.do(FenceVolume, b"")).contents.position.number for host in hosts]
        for host, number in zip(hosts, has, strict=True):
            assert await host.tree() == apply_changes({}, state(number) if number else [])
    return all(number >= int(said) for number, said in zip(has, told, strict=True))


@pytest.mark.extended
@pytest.mark.parametrize("failures", [2, pytest.param(30, marks=pytest.mark.nightly)])
async def test_acknowledged_writes_survive_power_loss(tmp_path: Path, failures: int) -> None:
    for seed in range(failures):
        assert await survives_power_loss(tmp_path, seed, 5 + seed)


async def test_acknowledged_writes_are_lost_without_sync(tmp_path: Path) -> None:
    assert not await survives_power_loss(tmp_path, 0, 2, "careless")


@pytest.mark.extended
@pytest.mark.parametrize("mutation", ["", "unsynced-chunks"])
async def test_chunks_must_be_synced_before_the_acknowledgment(tmp_path: Path, mutation: str) -> None:
    assert await survives_power_loss(tmp_path, 0, FIRST_BULK_WRITE, "bulk", mutation) == (not mutation)


def skip_syncing_chunks_on_standbys() -> None:
    put_chunk = store.VolumeStore._put_chunk
    sync = store.VolumeStore.sync
    unsynced = set()

    def put_and_remember(self, *arguments) -> None:
        if self.path.parents[1].name != "a":
            unsynced.add(self)
        put_chunk(self, *arguments)

    store.VolumeStore._put_chunk = put_and_remember
    store.VolumeStore.sync = lambda self: None if self in unsynced else sync(self)


if __name__ == "__main__":
    if "unsynced-chunks" in sys.argv:
        skip_syncing_chunks_on_standbys()
    if "careless" in sys.argv:
        store.VolumeStore.sync = lambda self: None
    asyncio.run(write_forever(Path(sys.argv[1])))
