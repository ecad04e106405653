"""Real nodes report flipped bits, a copied key and clock skew, and repair what they can."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from computers import Computer, deploy, everything, page
from hardware import flip, wrong_clock
from patience import eventually

from colla.client import types
from colla.model.errors import CollaError
from colla.node.settings import KeptSettings

pytestmark = [pytest.mark.extended, pytest.mark.cluster]


@pytest.fixture
def attic(tmp_path: Path) -> Iterator[Computer]:
    computer = Computer(tmp_path, "attic")
    yield computer
    computer.unplug()


async def found(computer: Computer, subject: str, verdict: str) -> list[types.DoctorLine]:
    lines = await computer.ask(lambda client: client.doctor())
    return [line for line in lines if (line.subject, line.verdict) == (subject, verdict)]


def told(computer: Computer, kind: str) -> int:
    return computer.log_tail(10_000).count(f" {kind}: ")


async def test_a_flipped_bit_in_the_log_of_writes_costs_no_later_ones(attic: Computer) -> None:
    attic.found("choir", "hashing", everything(()))
    await attic.up()
    log, events = attic.folder / "group.db-wal", 0
    assert attic.process is not None
    # Ensure that many writes follow the flipped bit, even if the node has checkpointed the first ones.
    while events < 20 or log.stat().st_size < 200_000:
        await attic.ask(lambda client: client.publish("songs", "la"))
        events += 1
    attic.process.kill()
    attic.unplug()
    # Pick the first frame whose page a later frame overwrites, so that no data has to be lost.
    data, frame_bytes = log.read_bytes(), 24 + 4096
    pages = [data[place : place + 4] for place in range(32, len(data), frame_bytes)]
    first = next(place for place, number in enumerate(pages) if pages.count(number) > 2)
    flip(log, 32 + first * frame_bytes + 2000)
    await attic.up()
    kept = await attic.ask(lambda client: client.events(topics=["songs"]))
    assert len(kept.events) == events and told(attic, "database_corrupt")
    await eventually(lambda: log.stat().st_size == 0, "an idle node takes the log into the database")


async def test_the_founding_file_is_mended_and_another_key_is_recognised(attic: Computer) -> None:
    attic.found("choir", "hashing", everything(()))
    await attic.up()
    await attic.stop()
    founding = attic.folder / "founding.msgpack"
    sound = founding.read_bytes()
    flip(founding, len(sound) // 2)
    await attic.up()
    assert founding.read_bytes() == sound and told(attic, "founding_file_repaired")
    attic.unplug()
    (attic.folder / "node.key").write_text("17" * 32)
    with pytest.raises(AssertionError, match=r"node\.key is not the one of this computer"):
        await attic.up()


async def test_what_rots_is_told_with_what_to_do(attic: Computer, tmp_path: Path) -> None:
    site = tmp_path / "site"
    site.mkdir()
    (site / "index.html").write_text("we sing")
    attic.found("choir", "hashing", everything())
    await attic.up()
    await deploy(attic, site, "web", 1)
    await eventually(lambda: page(attic, "web"))

    async def serves_what_was_deployed() -> bool:
        return await page(attic, "web") == "we sing" and served.read_text() == "we sing"

    (served,) = (attic.folder / "run" / "artifacts").rglob("index.html")
    flip(served, 0)
    assert (await attic.ask(lambda client: client.check_objects())).damaged == 1
    await eventually(serves_what_was_deployed)
    assert told(attic, "replica_files_corrupt") == 1

    await attic.ask(lambda client: client.put(site, "songs"))
    (piece,) = (one for one in attic.folder.glob("objects/chunks/*/*") if one.read_bytes() == b"we sing")
    flip(piece, 0)
    await attic.ask(lambda client: client.check_objects())
    (lost,) = await eventually(lambda: found(attic, "lost", "problem"), "nobody has the piece")
    assert "web" in lost.text and "colla deploy" in lost.hint
    assert piece.name[:10] in (await found(attic, "damage", "problem"))[0].text
    await eventually(lambda: told(attic, "chunk_corrupt") == told(attic, "object_lost") == 1)
    with pytest.raises(CollaError) as caught:
        await attic.ask(lambda client: client.get("songs", tmp_path / "songs"))
    assert caught.value.code == "object_lost"
    await deploy(attic, site, "web", 1)
    assert not await found(attic, "lost", "problem") and len(await found(attic, "damage", "warning")) == 2


async def test_a_wrong_clock_and_a_key_that_runs_twice(attic: Computer, tmp_path: Path) -> None:
    cellar, copy = Computer(tmp_path, "cellar"), Computer(tmp_path, "copy")
    attic.found("choir", "hashing", everything(()))
    await attic.up()
    try:
        invited = await attic.ask(lambda client: client.invite(types.InviteRequest()))
        cellar.prepare(invited.ticket, everything(()))
        copy.folder = Path(shutil.copytree(cellar.folder, copy.home / "choir"))
        KeptSettings(copy.folder).change(ticket="")
        wrong_clock(cellar, -3 * 3600)
        await cellar.up()
        (clock,) = await eventually(lambda: found(attic, "clock", "warning"), "the clock is told")
        assert "cellar" in clock.text and "3 hours behind" in clock.text
        assert not await found(attic, "key", "problem")
        for name in ("group.db", "group.db-wal"):
            await asyncio.to_thread(shutil.copy, cellar.folder / name, copy.folder)
        await copy.up()
        for computer in (attic, cellar, copy):
            (twice,) = await eventually(lambda one=computer: found(one, "key", "problem"), "the key is told")
            assert "cellar" in twice.text and "colla down" in twice.hint
    finally:
        cellar.unplug()
        copy.unplug()
