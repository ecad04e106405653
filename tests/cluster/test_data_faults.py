"""Every failure mode of a stateful service, on real nodes. See docs/explanation/failure-modes.md."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from computers import Computer, located
from hardware import mostly_off
from msgspec.structs import replace
from notes import GIVES, Town, power_fails, tell_all, town_of, writer_dies
from patience import eventually

from colla.model.keeping import Writes
from colla.model.service import Keeps

pytestmark = [pytest.mark.cluster, pytest.mark.partition, pytest.mark.nightly, pytest.mark.timeout(300)]
both_ways = pytest.mark.parametrize("writes", ["consistent", "available"])


@asynccontextmanager
async def wiki(
    base: Path, writes: Writes, count: int = 3, **more: Any
) -> AsyncIterator[tuple[Town, Computer]]:
    """Yield a cluster whose wiki has one note, and its primary.

    On exit, assert that every running node can write and that no confirmed note is missing.
    """
    async with town_of(base, count) as town:
        await town.offer(Keeps(writes=writes), **more)
        await town.written(town.living[-1])
        yield town, await town.writer(min(count, 3))
        for computer in town.living:
            await town.written(computer)
            assert not await town.lost(computer)
        assert not [one.name for one in town.computers if "Traceback" in one.log_tail(10_000)]


@asynccontextmanager
async def meanwhile(town: Town, at: Computer, what: str) -> AsyncIterator[None]:
    """Write through `at` before, during and after the block, and print the longest wait (see it with
    `-s`).
    """
    before = len(town.confirmed)
    async with town.writing([at], 0.1):
        await town.more(2)
        yield
        await town.more(3)
    times = list(town.confirmed.values())[before:]
    print(f"{what}: {max(map(float.__sub__, times[1:], times)):.1f} s between two confirmations at most")


async def refused(town: Town, at: Computer, words: str) -> None:
    """Wait until the gateway responds 503 with this text, asserting that it confirms no write until then."""

    async def says() -> bool:
        answer = await town.ask(at, "POST", "/", data=f"never confirmed {time.monotonic()}")
        assert answer.status != 200
        return answer.status == 503 and words in answer.text

    await eventually(says, f"{at.name} answers 503: {words}")


async def moved(at: Computer, before: dict[str, str]) -> None:
    async def other() -> bool:
        return await located(at, "wiki") not in ({}, before)

    await eventually(other, "another replica runs")


async def updated(town: Town, writes: Writes) -> None:
    before = await located(town.living[0], "wiki")
    await town.offer(Keeps(writes=writes), env={"VERSION": "2"})
    await moved(town.living[0], before)


def program_of(computer: Computer) -> psutil.Process:
    return next(one for one in computer.marked() if one.cmdline()[1:] == ["wiki.py"])


def follower_of(computer: Computer) -> psutil.Process:
    program = program_of(computer)
    return next(one for one in program.parent().children() if one != program)


@both_ways
@pytest.mark.parametrize("journal", ["WAL", "DELETE"])
async def test_the_writers_computer_dies(tmp_path: Path, writes: Writes, journal: str) -> None:
    async with wiki(tmp_path, writes, env={"JOURNAL": journal}) as (town, _):
        death = await writer_dies(town, 20, with_seats=False)
        print(death)
        assert not death.lost_s


@pytest.mark.extended
@both_ways
async def test_an_update_a_drain_and_goodbyes_until_one_is_left(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        async with meanwhile(town, writer, "update"):
            await updated(town, writes)
        drained, before = await town.writer(3), await located(writer, "wiki")
        async with meanwhile(town, drained, "drain"):
            await drained.ask(lambda client: client.contribute(replace(GIVES, draining=True)))
            await moved(drained, before)
        await drained.stop()
        writer = await town.writer(2)
        async with meanwhile(town, town.beside(writer)[0], "down"):
            await writer.stop()


@both_ways
async def test_both_laptops_close_unannounced(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes, 1) as (town, writer):
        laptops = [await mostly_off(await town.add()) for _ in range(2)]
        await asyncio.gather(*(one.up() for one in laptops))
        await town.data(
            writer,
            lambda data: (
                [one.role for one in data.seats if one.has_data] == ["voter", "non_voter", "non_voter"]
            ),
        )
        program = program_of(writer)
        async with meanwhile(town, writer, "lids"):
            await power_fails(*laptops)
            await town.together()
        assert program.is_running()


@both_ways
async def test_a_seat_dies_and_another_computer_gets_it(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes, 4) as (town, writer), meanwhile(town, writer, "a seat dies"):
        seats = (await town.data(writer, bool)).seats
        await power_fails(
            next(
                town.named(one.computer)
                for one in seats
                if one.role == "voter" and one.computer != writer.name
            )
        )
        assert await town.writer(3) is writer


@pytest.mark.extended
async def test_the_writers_home_is_cut_off_and_says_so(tmp_path: Path) -> None:
    async with wiki(tmp_path, "consistent") as (town, writer):
        town.network.cut([writer.name])
        await asyncio.gather(
            refused(town, writer, "cut off, the others go on"), town.written(town.beside(writer)[0])
        )
        assert (await town.ask(writer, "GET", "/")).status == 503
        town.network.heal()
        assert "never confirmed" not in (await town.got(writer, "/")).text


async def test_people_write_on_both_sides_of_a_cut_line(tmp_path: Path) -> None:
    async with wiki(tmp_path, "available") as (town, writer):
        other = town.beside(writer)[0]
        town.network.cut([writer.name])
        lonely = await town.written(writer)
        for _ in range(5):
            await town.written(other)
        town.network.heal()
        branch = (await town.data(other, lambda data: data.branches)).branches[0]
        await town.writer(3)
        assert await town.lost(writer) == [lonely]
        await other.ask(lambda client: client.open_data("wiki", branch.name, "aside"))
        assert lonely in (await town.got(other, "/", "aside")).text
        del town.confirmed[lonely]


@both_ways
async def test_of_two_the_other_one_dies_and_then_the_first(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes, 2) as (town, first):
        (other,) = town.beside(first)
        assert (await town.data(first, bool)).seats[0].computer == first.name
        async with meanwhile(town, first, "the other one dies"):
            await power_fails(other)
            await town.together()
        await other.up()
        await town.writer(2)
        await town.data(first, lambda data: all(one.here and not one.behind_writes for one in data.seats))
        await power_fails(first, burnt=first)
        if writes == "consistent":
            await refused(town, other, "waits for a person")
            await other.ask(lambda client: client.take_over("wiki", other.name))


async def test_with_a_witness_the_survivor_of_two_goes_on_by_itself(tmp_path: Path) -> None:
    async with wiki(tmp_path, "consistent", 2) as (town, first):
        witness = await town.add(replace(GIVES, disk_bytes=0, environments=()))
        await witness.up()
        await town.data(first, lambda data: any(one.role == "witness" for one in data.seats))
        async with meanwhile(town, witness, "the first one dies"):
            await power_fails(first, burnt=first)
        await town.data(witness, lambda data: "on one disk only" in "".join(data.advice))


@both_ways
async def test_all_are_off_and_who_knows_least_comes_back_first(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        behind, other = town.beside(writer)
        await power_fails(behind)
        await town.written(writer)
        await power_fails(writer, other)
        await behind.up()
        await refused(town, behind, "cut off" if writes == "consistent" else "where newer data may be")
        await other.up()
        began_s = time.monotonic()
        assert not await town.lost(behind)
        print(f"it answers {time.monotonic() - began_s:.1f} s after the second one is back")
        await writer.up()


@both_ways
async def test_the_writer_sleeps_and_answers_nobody_when_it_wakes(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        await town.got(writer, "/")
        program, processes = program_of(writer), writer.marked()
        tell_all(processes, signal.SIGSTOP)
        waiting = asyncio.create_task(town.ask(writer, "GET", "/"))
        newer = await town.written(town.beside(writer)[0])
        tell_all(processes, signal.SIGCONT)
        answer = await waiting
        assert answer.status != 200 or newer in answer.text
        await eventually(lambda: not program.is_running(), "its program is stopped")


@both_ways
async def test_a_slow_upload(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        await writer.ask(lambda client: client.contribute(replace(GIVES, upload_bytes_per_s=20_000)))
        photo = os.urandom(500_000).hex()
        posting = asyncio.create_task(town.ask(writer, "POST", "/", data=photo))
        if writes == "available":
            await posting
        await town.data(writer, lambda data: sum(one.behind_s > 3 for one in data.seats) == 2)
        assert posting.done() == (writes == "available")
        await writer.ask(lambda client: client.contribute(GIVES))
        assert (await posting).status == 200
        town.confirmed[photo] = time.monotonic()
        await town.data(writer, lambda data: all(one.here and not one.behind_writes for one in data.seats))
        await power_fails(writer, burnt=writer)


@both_ways
async def test_the_agent_crashes_and_program_and_follower_go_on(tmp_path: Path, writes: Writes) -> None:
    """There is only one node, because a slow restart would otherwise trigger a failover."""
    async with wiki(tmp_path, writes, 1) as (town, writer):
        before = program_of(writer), follower_of(writer)
        async with meanwhile(town, writer, "the agent crashes"):
            assert writer.process is not None
            writer.process.kill()
            writer.process.wait()
            await writer.up()
        assert (program_of(writer), follower_of(writer)) == before


@both_ways
async def test_a_damaged_page_is_fetched_from_another_seat(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        damaged, other = town.beside(writer)
        await other.ask(lambda client: client.contribute(replace(GIVES, environments=())))
        await town.data(writer, lambda data: all(one.here and not one.behind_writes for one in data.seats))
        await power_fails(damaged)
        with closing(sqlite3.connect(next(damaged.folder.glob("seats/*/seat.db")))) as disk, disk:
            assert disk.execute("UPDATE contents SET data = randomblob(length(data))").rowcount
        await damaged.up()
        await town.writer(3)
        await power_fails(writer, burnt=writer)
        assert not await town.lost(other)
        assert program_of(damaged)


@both_ways
async def test_a_bad_update_is_taken_back_with_its_data_and_that_is_undone(
    tmp_path: Path, writes: Writes
) -> None:
    async with wiki(tmp_path, writes) as (town, writer):
        await updated(town, writes)
        other = town.beside(writer)[0]
        later = await town.written(other)
        back = await other.ask(lambda client: client.rollback("wiki", data=True))
        assert await town.lost(other) == [later]
        await other.ask(lambda client: client.restore_data("wiki", back.branch))


@both_ways
async def test_a_freeze_that_hangs_ends_by_itself(tmp_path: Path, writes: Writes) -> None:
    async with wiki(tmp_path, writes, env={"JOURNAL": "DELETE"}) as (town, writer), town.writing([writer]):
        program, follower = program_of(writer), follower_of(writer)

        def frozen() -> bool:
            waits_in = Path(f"/proc/{program.pid}/wchan").read_text()
            return any(word in waits_in for word in ("refrigerator", "freezer", "signal"))

        def caught() -> bool:
            if any(frozen() for _ in range(5000)):
                follower.suspend()
                time.sleep(0.2)  # Longer than a normal freeze, but shorter than the watchdog's timeout.
                if frozen():
                    return True
                follower.resume()
            return False

        await eventually(lambda: asyncio.to_thread(caught), "the follower hangs in a cut")
        began_s = time.monotonic()
        await eventually(lambda: not frozen(), "the program goes on")
        print(f"thawed after {time.monotonic() - began_s + 0.2:.1f} s")
        tell_all([follower], signal.SIGCONT)
        await town.more(3)
        await power_fails(writer, burnt=writer)
