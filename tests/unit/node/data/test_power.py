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
from seats import applied, file, three_homes

from colla.core.contract.effects import FenceSeat
from colla.environments.bridge.changes import Change, Gone
from colla.node.data import seat, versions

pytestmark = pytest.mark.skipif(bool(power.LACKING), reason=power.LACKING)


def state(number: int) -> list[Change]:
    dice = Random(number)
    return [
        Gone(b"%d" % (number - 1)),
        *file(b"%d" % number, b"x"),
        *file(b"f", dice.randbytes(dice.choice([9, 9000, 400_000]))),
    ]


async def write_for_ever(base: Path) -> None:
    seat.TIDY_EVERY_S = seat.RECENT_S = 0.02
    async with three_homes(base) as homes:
        await homes[0].hold(*homes[1:])
        program = await homes[0].launch()
        await homes[0].reached(*homes)
        for number in itertools.count(homes[0].seat.head.position.number + 1):
            await program.commit(*state(number))
            print(*(homes[0].kept[home.node].number for home in homes), flush=True)


async def failure(base: Path, seed: int, commits: int, *more: str) -> bool:
    """Cut the power during writes, and return whether every node kept what it had acknowledged."""
    dice, paths = Random(seed), f"PYTHONPATH={os.pathsep.join(sys.path)}"
    command = [*power.on_mains(base), paths, sys.executable, __file__, str(base), *more]
    child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        lines = [await child.stdout.readline() for _ in range(commits)]
        await asyncio.sleep(dice.random() / 50)  # The power may fail at any moment.
    finally:
        child.kill()
    told = (lines[-1] + (await child.communicate())[0]).split(b"\n")[-2].split()
    power.lose_unsynced(base, dice if seed % 2 else None)
    async with three_homes(base) as homes:
        has = [(await home.do(FenceSeat, b"")).contents.position.number for home in homes]
        for home, number in zip(homes, has, strict=True):
            assert await home.tree() == applied({}, state(number) if number else [])
    return all(number >= int(said) for number, said in zip(has, told, strict=True))


@pytest.mark.parametrize("failures", [2, pytest.param(30, marks=pytest.mark.nightly)])
async def test_what_was_acknowledged_outlives_the_power(tmp_path: Path, failures: int) -> None:
    for seed in range(failures):
        assert await failure(tmp_path, seed, 5 + seed)


async def test_without_the_sync_it_would_not(tmp_path: Path) -> None:
    assert not await failure(tmp_path, 0, 2, "careless")


if __name__ == "__main__":
    if "careless" in sys.argv:
        versions.Store.sync = lambda self: None
    asyncio.run(write_for_ever(Path(sys.argv[1])))
