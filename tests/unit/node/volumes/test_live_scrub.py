"""The scrub repairs a bit that flips in the program's files, and never mistakes a write for one."""

from __future__ import annotations

import asyncio
import errno
import itertools
import mmap
import os
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from random import randbytes

import pytest
from capture_methods import for_each_method
from hardware_faults import flip_bit_silently
from volume_replicas import DEFINITION, SERVICE, FakeSidecar, VolumeHost, file, real_capture, three_hosts
from waiting import eventually

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import protocol, stat_cache
from colla.capture.file_tree import UNKNOWN_HASH, FileTree, is_racy, make_stamp
from colla.capture.protocol import BLOCK_BYTES, FILE, FileChange, FileEntry, ScrubRequest, hash_block
from colla.capture.scrub_reader import read_for_scrub
from colla.core.volumes.requests import SuspendProgram
from colla.node.volumes import live_scrub, warm_cache
from colla.node.volumes.manager import SUSPEND_S
from colla.node.volumes.storage.scrub_schedule import LIVE_SCRUB_MARKER

PHOTO = randbytes(1_300_000)
OLD = b"old"
NEW = b"new"
RESTART = [SuspendProgram(SERVICE, SUSPEND_S), SuspendProgram(SERVICE, 0)]


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[VolumeHost]]:
    for name, value in {"BYTES_MIN": 100_000, "REFRESH_INTERVAL_S": 0.02}.items():
        monkeypatch.setattr(warm_cache, name, value)
    monkeypatch.setattr(stat_cache, "sync_file_system", lambda tree: None)
    async with three_hosts(tmp_path) as made:
        yield made


@pytest.fixture
def start_scrub(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that lets one scrub begin. No other one does."""
    permits = asyncio.Semaphore(0)
    scrub = live_scrub.LiveScrub._scrub

    async def scrub_when_permitted(self: live_scrub.LiveScrub, session: live_scrub.ScrubSession) -> bool:
        await permits.acquire()
        return await scrub(self, session)

    monkeypatch.setattr(live_scrub, "VERIFY_AFTER_S", 0.0)
    monkeypatch.setattr(live_scrub.LiveScrub, "_scrub", scrub_when_permitted)
    return permits.release


def has_passed(host: VolumeHost) -> bool:
    return (host.volume_replica.directory / LIVE_SCRUB_MARKER).exists()


# --- real sidecars ---


async def fail_over_to_a_flipped_bit(a: VolumeHost, b: VolumeHost) -> None:
    """Make `b` the primary, with a bit flipped in both names of a photo in its warm cache."""
    await a.become_primary(b)
    async with real_capture(a) as (directory, confirmed):
        (directory / "album").mkdir()
        (directory / "album/photo").write_bytes(PHOTO)
        (directory / "album/same").hardlink_to(directory / "album/photo")
        (directory / "single").write_bytes(PHOTO[::-1])
        await confirmed()
    await a.wait_replicated_to(b)
    cache = b.data._warm_caches[SERVICE]
    await eventually(lambda: cache._cached and cache._cached[1] == b.volume_replica.head)
    for name in ("album/photo", "album/same", "single"):
        flip_bit_silently(cache._root / "data" / name, 1_200_000)
    (b.volume_replica.directory / LIVE_SCRUB_MARKER).touch()  # As if it had been the primary yesterday.
    await b.become_primary(a)


@pytest.mark.extended
@for_each_method
async def test_flipped_bit_is_not_replicated_with_metadata_and_is_repaired(
    hosts, start_scrub, method
) -> None:
    a, b, _ = hosts
    await fail_over_to_a_flipped_bit(a, b)
    async with real_capture(b, method=method) as (directory, confirmed):
        assert (directory / "album/photo").read_bytes() != PHOTO
        await confirmed()
        for name in ("album/photo", "single"):
            (directory / name).chmod(0o640)
        await confirmed()
        stored = await a.tree()
        assert stored[b"data/album/same"][0].mode == stored[b"data/single"][0].mode == 0o640
        assert stored[b"data/album/photo"][1] == stored[b"data/album/same"][1] == PHOTO
        assert stored[b"data/single"][1] == PHOTO[::-1]
        start_scrub()
        await eventually(lambda: b.requests == RESTART)
        (directory / "last").write_bytes(b"written while the program stops")
    assert b.notices == ["volume_file_corrupt"] and not has_passed(b)
    # A volume of this size gets no stat cache, so this is the one that a large volume's sidecar would leave.
    with closing(FileTree(str(b.volume_replica.directory / "live"))) as tree:
        intact = await b.volume_replica.build_inventory(b.volume_replica.head, invalidate_corrupt=False)
        stamps = {path: make_stamp(found) for path, found in tree.walk() if path in intact.hashes}
        await eventually(
            lambda: all(stat_cache.is_past(stamp, time.time_ns() - 10**8) for stamp in stamps.values())
        )
        records = [(stamp, intact.hashes[path]) for path, stamp in stamps.items()]
        stat_cache.write_stat_cache(tree, stat_cache.ANY_BOOT, records)
    async with real_capture(b, method=method) as (directory, confirmed):
        assert (directory / "album/photo").read_bytes() == PHOTO
        assert (directory / "album/photo").samefile(directory / "album/same")
        assert (directory / "single").read_bytes() == PHOTO[::-1]
        assert (directory / "last").read_bytes() == b"written while the program stops"
        start_scrub()
        await eventually(lambda: has_passed(b))


@pytest.mark.extended
@for_each_method
async def test_background_files_and_mapped_writes_are_not_corrupt(hosts, start_scrub, method) -> None:
    a, b, _ = hosts
    await a.become_primary(b)
    async with real_capture(a, background=["thumb"], method=method) as (directory, confirmed):
        (directory / "thumb").write_bytes(OLD)
        (directory / "mapped").write_bytes(OLD)

        async def has_thumb() -> bool:
            await confirmed()
            return b"data/thumb" in await a.tree()

        await eventually(has_thumb)
        with (
            closing(sqlite3.connect(directory / "db", isolation_level=None)) as database,
            (directory / "thumb").open("r+b", buffering=0) as thumb,
            (directory / "mapped").open("r+b") as opened,
            mmap.mmap(opened.fileno(), 0) as mapped,
        ):
            thumb.write(NEW)
            os.utime(thumb.fileno(), (0, 0))
            database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes(body)")
            mapped[:] = NEW
            await eventually(lambda: not is_racy(os.fstat(opened.fileno())))
            await confirmed()
            database.execute("INSERT INTO notes VALUES (1)")
            await confirmed()
            mapped[:] = b"end"
            start_scrub()
            await eventually(lambda: has_passed(a) or a.requests)
    assert not a.requests and not a.notices


def test_holes_are_not_read_and_an_unreadable_block_matches_nothing(tmp_path, monkeypatch) -> None:
    with (tmp_path / "sparse").open("wb") as opened:
        opened.truncate(18 * BLOCK_BYTES + 1)
        os.pwrite(opened.fileno(), b"x", 17 * BLOCK_BYTES)

    def fail(*arguments: int) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "pread", fail)
    with closing(FileTree(str(tmp_path))) as tree:
        expected = protocol.hash_zeros(BLOCK_BYTES) + UNKNOWN_HASH + protocol.hash_zeros(1)
        assert read_for_scrub(tree, ScrubRequest(b"sparse", 16)).hashes == expected
        assert not read_for_scrub(tree, ScrubRequest(b"sparse", 32)).hashes
        assert not read_for_scrub(tree, ScrubRequest(b"missing", 0)).hashes


# --- scripted sidecars ---


async def serve_scrub(
    host: VolumeHost,
    read: Callable[[], tuple[int, bytes]],
    capture: Callable[[], list[FileChange]] = list,
    error: str = "",
) -> FakeSidecar:
    """Store a note with the content `OLD`, and answer the node with `read` and `capture` from then on."""
    host.quorum_size = 1
    await host.become_primary()
    sidecar = await host.launch()
    await sidecar.commit(*file(b"note", OLD))

    async def serve() -> None:
        while message := await sidecar.line.receive(with_scrub=True):
            if isinstance(message, ScrubRequest):
                mtime_ns, content = read()
                await sidecar.send(protocol.ScrubResponse(mtime_ns, hash_block(content)))
            else:
                acknowledgment = protocol.FlushBarrierAck(message.number, error)
                await sidecar.send(*capture(), protocol.ConsistencyPoint(), acknowledgment)

    host.background_tasks.spawn(serve())
    return sidecar


@pytest.mark.parametrize(
    ("reads", "captured", "is_corrupt"),
    [
        pytest.param([(0, NEW)], [], True, id="a flipped bit"),
        pytest.param(
            [(0, NEW)], [FileEntry(b"note", FILE, mtime_ns=5, size=3)], True, id="and a later mtime"
        ),
        pytest.param([(0, NEW)], file(b"note", NEW), False, id="a write that was not yet captured"),
        pytest.param([(0, NEW)], [protocol.PathDeletion(b"note")], False, id="a deletion"),
        pytest.param([(0, NEW)] * 4 + [(0, OLD)], [], False, id="a write that is undone at each barrier"),
        pytest.param([(1, NEW)], [], False, id="a write that capture has missed"),
    ],
)
async def test_only_a_lasting_difference_is_corruption(
    hosts, start_scrub, reads, captured, is_corrupt
) -> None:
    a = hosts[0]
    answers = itertools.cycle(reads)
    await serve_scrub(a, lambda: next(answers), lambda: captured)
    start_scrub()
    await eventually(lambda: has_passed(a) or a.requests == RESTART)
    assert has_passed(a) != is_corrupt
    assert a.notices == (["volume_file_corrupt"] if is_corrupt else [])


async def test_program_with_unsaved_writes_is_not_restarted(hosts, start_scrub) -> None:
    a = hosts[0]
    await serve_scrub(a, lambda: (0, NEW), error="The volume exceeds its limit")
    start_scrub()
    await eventually(lambda: a.data._scrubs[SERVICE]._failures)
    assert not (a.requests or a.notices or has_passed(a))


async def test_repair_does_not_end_the_suspension_of_a_restore(hosts, start_scrub) -> None:
    a = hosts[0]
    await serve_scrub(a, lambda: (0, NEW))

    async def snapshot() -> AsyncIterator[FileChange]:
        yield FileEntry(b"restored", FILE)

    # The restore waits for the scripted program, which does not stop.
    a.definition = DEFINITION
    a.background_tasks.spawn(a.data.replace(SERVICE, snapshot()))
    await eventually(lambda: a.requests)
    start_scrub()
    await eventually(lambda: a.data._suspension_locks[SERVICE]._waiters or len(a.requests) > 1)
    assert a.requests == RESTART[:1]
