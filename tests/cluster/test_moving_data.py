"""A wiki keeps its notes through an update, an agent crash, a node failure and a drain."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import msgspec
import pytest
from computers import Computer, located
from notes import GIVES, Town, town_of
from patience import eventually

from colla.model.service import Keeps

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly]


async def serving(town: Town, but: str = "") -> tuple[Computer, str]:
    """Wait for a replica other than `but`, check that it accepts notes and lost none, and return
    (node, id).
    """

    async def found() -> tuple[Computer, str] | None:
        places = await located(town.living[-1], "wiki")
        return next(
            ((one, places[one.name]) for one in town.living if places.get(one.name, but) != but), None
        )

    computer, replica = await eventually(found, "the wiki runs")
    await town.written(computer)
    await town.more(10)
    assert not await town.lost(computer)
    return computer, replica


async def test_nothing_is_lost_on_the_way(tmp_path: Path) -> None:
    async with town_of(tmp_path, 3) as town, town.writing(town.computers, 0.2):
        await town.offer(Keeps())
        _, replica = await serving(town)

        await town.offer(Keeps(), env={"VERSION": "2"})
        writer, replica = await serving(town, but=replica)

        assert writer.process is not None
        writer.process.kill()
        writer.process.wait()
        await writer.up()
        await town.written(writer)
        writer, replica = await serving(town)

        writer.unplug()
        shutil.rmtree(writer.folder)
        writer, replica = await serving(town, but=replica)

        await writer.ask(lambda client: client.contribute(msgspec.structs.replace(GIVES, draining=True)))
        assert (await serving(town, but=replica))[0] is not writer
        assert not [one.name for one in town.computers if "Traceback" in one.log_tail(10_000)]


async def test_a_program_is_followed_again_after_a_crash_and_its_successor_finds_large_files_ready(
    tmp_path: Path,
) -> None:
    (tmp_path / "wiki" / "data").mkdir(parents=True)
    (tmp_path / "wiki" / "data" / "film").write_bytes(film := os.urandom(4096) * 9000)
    async with town_of(tmp_path, 1) as town, town.writing(town.computers, 0.2):
        await town.offer(Keeps(writes="consistent"))
        first, replica = await serving(town)
        assert first.process is not None
        first.process.kill()
        first.process.wait()
        await first.up()
        assert await serving(town) == (first, replica)

        second = await town.add()
        await second.up()
        (inode,) = await eventually(
            lambda: [
                one.stat().st_ino
                for one in second.folder.glob("seats/*/standby/*/*")
                if one.stat().st_size == len(film)
            ]
        )
        await first.ask(lambda client: client.contribute(msgspec.structs.replace(GIVES, draining=True)))
        assert (await serving(town, but=replica))[0] is second
        (laid,) = second.folder.glob("seats/*/live/data/film")
        assert laid.stat().st_ino == inode and laid.read_bytes() == film
