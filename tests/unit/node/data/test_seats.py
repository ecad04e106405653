"""Three volume replicas on real files: replication, fencing, failover, corruption and the output gate."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from random import randbytes

import pytest
from hardware import flip
from patience import eventually
from seats import SERVICE, Follower, Home, applied, file, really_followed, three_homes

from colla.core.contract.effects import DropSeat, FenceSeat, FetchState, HoldPen, PutAside, SetDoor
from colla.core.contract.events import SeatBroke, SeatFailed, WriteAnswered
from colla.environments.bridge import changes
from colla.environments.bridge.changes import FILE, Change, Cut, Entry, Gone, Pages
from colla.model.errors import CollaError
from colla.model.keeping import NOWHERE, Door, PenBallot, SeatContents
from colla.node.data import copying, following, standby, wire
from colla.node.data import seat as seats
from colla.node.links import LinkError

Group = tuple[Home, Home, Home, Follower]
PHOTO = randbytes(300_000)


@pytest.fixture
async def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Group]:
    """Yield three nodes and the primary's sidecar. The first node is primary, and all hold one file."""
    monkeypatch.setattr(seats, "TIDY_EVERY_S", 0.05)
    monkeypatch.setattr(seats, "RECENT_S", 0.0)
    defects: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: defects.append(context))
    async with three_homes(tmp_path) as (a, b, c):
        await a.hold(b, c)
        program = await a.launch()
        assert program.fresh
        await program.commit(*file(b"photo", PHOTO))
        await a.reached(a, b, c)
        a.sent_bytes = 0
        yield a, b, c, program
    assert not defects


async def restart(home: Home, damaged: bytes = b"") -> SeatContents:
    await home.data.close()
    if damaged:
        path = home.seat.folder / seats.FILE
        flip(path, path.read_bytes().index(damaged))
    home.start()
    return (await home.do(FenceSeat, b"")).contents


async def test_a_small_commit_and_a_renamed_file_cost_little_on_the_line(
    group: Group, tmp_path: Path
) -> None:
    a, b, c, program = group
    with closing(sqlite3.connect(tmp_path / "notes", isolation_level=None)) as notes:
        notes.executescript("PRAGMA synchronous = OFF; CREATE TABLE notes (text)")
        for _ in range(30):
            notes.execute("INSERT INTO notes VALUES (?)", (randbytes(300),))
            await program.commit(*file(b"notes", (tmp_path / "notes").read_bytes()))
    await program.commit(Gone(b"photo"), *file(b"moved", PHOTO))
    await a.reached(b, c)
    assert 300 < a.sent_bytes / 2 / 30 < 1000
    assert await b.tree() == await c.tree() == program.tree


async def test_nobody_acknowledges_before_its_sync_and_one_sync_covers_many(group: Group) -> None:
    a, b, c, program = group
    go, syncs = threading.Event(), []
    for home in (a, b):
        home.seat.store.sync = lambda home=home: (syncs.append(home), go.wait())
    try:
        held = [await program.answer(*file(b"note", b"%d" % number)) for number in range(9)]
        await eventually(lambda: a.kept[c.node].number == b.seat.head.position.number == 10)
        assert a.kept[a.node].number == a.kept[b.node].number == 1 and not any(one.done() for one in held)
        assert c.seat.warm.position.number <= 1
    finally:
        go.set()
    await asyncio.gather(*held)
    await a.reached(a, b)
    assert len(syncs) <= 4


async def test_a_slow_seat_stalls_nobody_and_catches_up_in_few_segments(group: Group) -> None:
    a, _, c, program = group
    go, pieces = asyncio.Event(), []

    async def stalled(to: Home, data: bytes) -> None:
        if to is c:
            pieces.append(await go.wait())

    a.on_write = stalled
    for number in range(2 * copying.UNDER_WAY_MAX):
        await program.commit(*file(b"note", b"%d" % number))
    go.set()
    await a.reached(c)
    assert len(pieces) <= 3 and await c.tree() == program.tree


async def test_a_first_copy_goes_on_where_it_broke_off_while_people_write(group: Group) -> None:
    a, b, c, program = group
    await a.feed(b)
    await c.do(DropSeat, True)
    await program.commit(*file(b"film", randbytes(3_000_000)))
    a.sent_bytes, go = 0, asyncio.Event()

    async def breaking(to: Home, data: bytes) -> None:
        if to is c and a.sent_bytes > 2_500_000 and not go.is_set():
            await go.wait()
            raise LinkError("gone")

    a.on_write = breaking
    await a.feed(b, c)
    await eventually(lambda: c.seat.disk_bytes > 2_300_000)
    await program.commit(*file(b"a note", b"meanwhile"))
    assert (await restart(c)).position == NOWHERE and await c.tree() == {}
    go.set()
    await a.feed(b, c)
    await a.reached(c)
    assert await c.tree() == program.tree and a.sent_bytes < 4_300_000


async def test_a_large_batch_passes_through_little_memory_and_its_room_comes_back(group: Group) -> None:
    a, b, _, program = group
    await a.feed(b)
    tracemalloc.start()
    try:
        await program.say(Entry(b"film", FILE, size=24 << 20))
        for block in range(24 * 16):
            await program.say(Pages(b"film", block * 16, PHOTO[:65536]))
        await program.commit()
        assert tracemalloc.get_traced_memory()[1] < 6 << 20 and b.seat.disk_bytes > 24 << 20
    finally:
        tracemalloc.stop()
    await program.commit(Gone(b"film"))
    await eventually(lambda: b.seat.store.path.stat().st_size < 10 << 20)


async def test_a_fenced_writers_tail_is_never_answered_and_stays_only_as_a_branch(group: Group) -> None:
    a, b, c, program = group
    await c.do(FenceSeat, b"")
    await program.commit(*file(b"confirmed", b"yes"))
    truth, newest = program.tree, (await b.do(FenceSeat, c.node)).contents.position
    held = await program.answer(*file(b"tail", b"no"))
    await eventually(lambda: a.kept[a.node].number == 3)
    assert (await c.do(FetchState, b.node, newest)).contents.position == newest
    await a.do(FenceSeat, b"")
    (branch,) = (await a.do(PutAside, "it lost", 1, 0)).contents.branches
    await c.hold(a, b)
    successor = await c.launch()
    assert successor.tree == truth and not successor.fresh
    await successor.commit(*file(b"later", b"yes"))
    await c.reached(a, b)
    assert c.sent_bytes < 3000, "the photo was compared, not sent"
    with pytest.raises(CollaError):
        await held
    await a.hold(b)
    await a.reached(b)
    assert "written since" in a.data.closed(SERVICE, program.replica)
    assert await a.tree() == successor.tree
    await a.do(DropSeat, False)
    await a.seat.collect()
    assert (await restart(a)).position == NOWHERE and await a.tree(branch.name) == program.tree
    assert (await a.do(DropSeat, True)).contents == SeatContents() and not a.seat.folder.exists()


async def test_only_whom_the_core_names_reads_or_writes(group: Group) -> None:
    a, b, c, _ = group
    page = wire.PageWanted(SERVICE, (b"photo", 0, changes.page_hash(PHOTO[:4096])))
    feeding, fetching = wire.Feeding(SERVICE, a.seat.ballot), wire.Fetching(SERVICE, a.seat.head.position)

    async def answered(home: Home, opening: wire.Word) -> bool:
        try:
            async with home.seat.calling(b.node, opening) as line:
                if opening is fetching:
                    await line.say(wire.Having(b""))
                return bool(await line.hear(wire.Word))
        except LinkError:
            return False

    await a.feed()
    assert not await answered(a, wire.Feeding(SERVICE, PenBallot(9, 9, a.node)))
    for named, other, allowed in ((a, c, [True, True, False]), (c, a, [True, False, True])):
        assert [await answered(named, one) for one in (page, feeding, fetching)] == allowed
        assert not any([await answered(other, one) for one in (page, feeding, fetching)])
        await b.do(FenceSeat, c.node)


async def test_a_fence_ends_a_fetch_that_hangs(group: Group) -> None:
    _, b, c, _ = group
    c.on_write = lambda to, data: asyncio.Future()
    fetch = asyncio.ensure_future(c.do(FetchState, b.node, b.seat.head.position))
    await eventually(lambda: c.seat.partners == (b.node,))
    assert (await c.do(FenceSeat, b"")).contents.position.number == 1
    assert isinstance(await fetch, SeatFailed)


async def test_a_damaged_page_comes_from_another_seat(group: Group) -> None:
    _, b, c, program = group
    await restart(b, damaged=PHOTO[9000:9016])
    await restart(c, damaged=PHOTO[99000:99016])
    with pytest.raises(CollaError, match="photo"):
        await b.tree()
    await b.hold(c)
    assert (await b.launch()).tree == program.tree
    await c.seat.verify()
    await restart(c)
    assert await c.tree() == program.tree


async def test_a_damaged_page_that_no_seat_has_comes_from_the_program(group: Group) -> None:
    a, _, _, program = group
    await restart(a, damaged=PHOTO[9000:9016])
    program.attach()
    await a.hold()
    sound = await program.again()
    with pytest.raises(CollaError):
        await a.seat.verify()
    await program.say(
        *changes.differences(await program.again(), sound, lambda _, at, size: PHOTO[at : at + size]), Cut()
    )
    await eventually(lambda: not a.seat.store.damaged)
    await restart(a)
    assert await a.tree() == program.tree


async def test_a_ruined_file_is_put_aside_and_the_seat_filled_anew(group: Group) -> None:
    a, b, c, program = group
    assert (await restart(b, damaged=b"SQLite format")).position == NOWHERE
    assert b.told(SeatBroke)[0].damaged and (b.seat.folder / seats.RUINED).exists()
    await a.feed(b, c)
    await eventually(lambda: b.seat.synced.position.number)
    assert await b.tree() == program.tree


async def test_a_seat_that_was_ruined_meanwhile_does_not_call_nothing_the_newest_state(group: Group) -> None:
    _, b, _, _ = group
    had = b.seat.head.position
    await restart(b, damaged=b"SQLite format")
    assert isinstance(await b.do(HoldPen, PenBallot(1, 1, b.node), (had,)), SeatFailed)
    assert (await restart(b)).position == NOWHERE


async def test_the_programs_files_are_spared_when_the_only_seat_is_ruined(group: Group) -> None:
    a, _, _, _ = group
    (live := await a.data.live_folder(SERVICE)).mkdir()
    (live / "photo").write_bytes(PHOTO)
    await restart(a, damaged=b"SQLite format")
    await a.hold()
    assert (a.seat.folder / "damaged/photo").read_bytes() == PHOTO and a.notices == ["volume_corrupt"]


@pytest.mark.parametrize("full", ["what is given", "the disk"])
async def test_a_full_seat_says_so_keeps_what_it_had_and_comes_back(group: Group, full: str) -> None:
    a, b, c, program = group
    before = program.tree
    if full == "the disk":
        await b.seat.run(lambda: b.seat.store._one("PRAGMA max_page_count = 220"))
    else:
        b.given_bytes = 900_000
    await program.commit(*file(b"film", randbytes(1_000_000)))
    (broke,) = await eventually(lambda: b.told(SeatBroke))
    assert "is full" in broke.why and not broke.damaged
    assert await b.tree() == before and b.seat.disk_bytes < 450_000
    b.given_bytes = 1 << 30
    await restart(b)
    await a.feed(b, c)
    await a.reached(b)


async def test_the_owner_hears_at_four_fifths_and_nobody_keeps_more_than_the_most(group: Group) -> None:
    a, _, _, program = group
    a.bytes_max = 400_000
    await program.commit(*file(b"more", PHOTO[:30_000]))
    assert await eventually(lambda: a.notices) == ["volume_nearly_full"]
    with pytest.raises(CollaError, match="max"):
        await program.commit(Entry(b"hole", FILE, size=100_000))


async def test_half_a_batch_is_forgotten_and_the_mark_repeated(group: Group) -> None:
    a, b, _, program = group
    held = asyncio.ensure_future(a.data.confirmed(SERVICE, program.replica))
    mark = await program.line.hear()
    await program.say(Gone(b"photo"))
    assert list((await program.again()).entries) == [b"photo"] and await program.line.hear() == mark
    await program.say(Cut(), changes.Marked(mark.number))
    await held
    assert a.seat.head.position.number == len(a.told(WriteAnswered)) == 1 and await b.tree() == program.tree


async def test_the_last_batch_is_kept_before_the_end_is_told_and_answers_what_waits(group: Group) -> None:
    a, _, _, program = group
    held = asyncio.ensure_future(a.data.confirmed(SERVICE, program.replica))
    await program.say(*file(b"last", b"words"), Cut(), changes.Ended())
    program.die()
    await a.data.ended(program.replica)
    assert a.kept[a.node].number == 2
    await held


@pytest.mark.parametrize("how", ["killed", "lost", "problem", "its disk fails"])
async def test_what_cannot_be_confirmed_fails(
    group: Group, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _, _, program = group
    held = asyncio.ensure_future(a.data.confirmed(SERVICE, program.replica))
    mark = await program.line.hear()
    if how == "killed":
        program.die()
        await a.data.ended(program.replica)
    elif how == "lost":
        door = a.seat.door
        for one in (Door(lost=True), door):
            a.data.perform(SetDoor(SERVICE, one))
    elif how == "its disk fails":
        await program.say(changes.Condition("cuts", trouble="no space"))
        monkeypatch.setattr(following, "CLOSED_S_MAX", 0.05)
        program.die()
    else:
        await program.say(changes.Marked(mark.number, "too much"))
    with pytest.raises(CollaError, match="no space" if "disk" in how else None):
        await held


async def test_a_snapshot_stays_and_can_replace_the_state(group: Group) -> None:
    a, b, _, program = group
    before = program.tree

    async def bad() -> AsyncIterator[Change]:
        yield Entry(b"..", FILE)

    with pytest.raises(CollaError):
        await a.data.replace(SERVICE, bad(), "no")
    assert not a.requests
    digest = b.seat.head.tally.digest
    async with b.data.snapshot(SERVICE) as snapshot:
        await program.commit(Gone(b"photo"), *file(b"mistake", b"oh"))
        await eventually(lambda: b.seat.warm.position.number == 2 and not b.seat.having(digest))
        await b.seat.collect()
        assert applied({}, [one async for one in snapshot.changes()]) == before
        program.die()
        await a.data.ended(program.replica)
        name = await a.data.replace(SERVICE, snapshot.changes(), "going back")
    await a.reached(b)
    assert (await a.launch()).tree == await b.tree() == before and await a.tree(name) == program.tree
    await a.data.drop_branch(SERVICE, name)
    await a.do(PutAside, "its time is over", 0, 1)
    await eventually(lambda: not a.seat.branches)


async def test_a_successor_renames_what_lay_ready_which_is_checked_and_gives_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"BYTES_MIN": 100_000, "SPARE_BYTES": 0, "EVERY_S": 0.02}.items():
        monkeypatch.setattr(standby, name, value)

    def photo(home: Home) -> Path:
        return home.seat.folder / standby.STANDBY / changes.READY.decode() / changes.ready_name(b"data/photo")

    async with three_homes(tmp_path) as (a, b, c):
        await a.hold(b, c)
        async with really_followed(a) as (folder, _):
            for name in ("photo", "gone", "cut"):
                (folder / name).write_bytes(PHOTO)
            (folder / "link").symlink_to("/etc")
            await eventually(
                lambda: all(photo(one).exists() and photo(one).read_bytes() == PHOTO for one in (b, c))
            )
            c.given_bytes = 1_500_000
            await eventually(lambda: not photo(c).exists())
            await restart(b)
            flip(photo(b), 70_000)
            await a.feed(b, c)
            await eventually(lambda: photo(b).read_bytes() == PHOTO)
            monkeypatch.setattr(standby, "EVERY_S", 1000)
            (folder / "gone").unlink()
            (folder / "cut").write_bytes(PHOTO[:5])
        await a.reached(b)
        await b.hold(c)
        inode, before = photo(b).stat().st_ino, b.seat.head
        async with really_followed(b) as (folder, confirmed):
            await confirmed()
            assert sorted(path.name for path in folder.parent.glob("*/*")) == ["cut", "link", "photo"]
            assert (folder / "photo").stat().st_ino == inode and (folder / "cut").read_bytes() == PHOTO[:5]
        assert b.seat.head == before
