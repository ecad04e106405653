"""Renames read no content, and a large changed file is read cheaply but always in full."""

from __future__ import annotations

import json
import mmap
import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import randbytes
from types import SimpleNamespace

import pytest

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import block_comparison, engine, growing_files, protocol, sidecar, stat_cache, supervisor
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.inotify import find_writable_inodes
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver

MIB = 1 << 20


class WatchedVolume:
    """A capture engine for files that the test itself writes, with a count of the blocks that it hashes."""

    def __init__(self, root: Path) -> None:
        self.data, self.node, self.batch = root / "data", InMemoryCaptureReceiver(), []
        self.data.mkdir()
        self.tree, self.ledger, self.hashed_blocks = FileTree(str(root)), CaptureLedger(), 0
        self.on_freeze, self.stays_frozen = lambda: None, True
        scope = VolumeScope(["data"], [])
        self.capture = engine.CaptureEngine(self.tree, scope, self.ledger, 1 << 40, self._send, self._ask)

    def _ask(self, word: str) -> str:
        if word == "open":
            return json.dumps(list(find_writable_inodes([os.getpid()]).items()))
        if word == "freeze":
            self.on_freeze()
        return "1" * (word == "freeze" or self.stays_frozen)

    def _send(self, message: protocol.CaptureMessage) -> None:
        if isinstance(message, protocol.ConsistencyPoint):
            self.node.apply(self.batch)
            self.batch = []
        else:
            self.batch.append(message)

    def commit(self) -> None:
        """Reach a consistency point, and check that the node then has exactly the files on disk."""
        while not self.capture.capture_batch():
            pass
        files = [path for path in self.data.rglob("*") if path.is_file()]
        on_disk = {bytes(path.relative_to(self.data.parent)): path.read_bytes() for path in files}
        stored = {path: data for path, data in self.node.contents.items() if path.startswith(b"data/")}
        is_equal = stored == on_disk
        assert is_equal, "an acknowledged write is missing"

    def verify_stamps(self) -> None:
        self.commit()
        stamps = [known.stamp for known in self.ledger.unverified.values()]
        while not all(
            stat_cache.is_past(one, stat_cache.read_file_system_clock(self.tree)) for one in stamps
        ):
            time.sleep(0.01)
        self.commit()
        self.hashed_blocks = 0


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WatchedVolume]:
    made = WatchedVolume(tmp_path)

    def count_block(block: bytes) -> bytes:
        made.hashed_blocks += 1
        return protocol.hash_block(block)

    monkeypatch.setattr(block_comparison, "hash_block", count_block)
    monkeypatch.setattr(stat_cache, "VOLUME_BYTES_MIN", 0)
    monkeypatch.setattr(stat_cache, "VERIFY_INTERVAL_S", 0)
    monkeypatch.setattr(growing_files, "LARGE_FILE_BYTES", MIB)
    with closing(made.tree), closing(made.capture):
        yield made


@pytest.fixture
def album(volume: WatchedVolume) -> Path:
    if not volume.capture._mmap_updates_ctime:
        pytest.skip("this file system's stamps cannot be verified")
    (volume.data / "m/deep").mkdir(parents=True)
    for name in ("m/photo", "m/deep/photo"):
        (volume.data / name).write_bytes(randbytes(100_000))
    volume.verify_stamps()
    return volume.data / "m"


def test_renamed_directory_is_neither_read_nor_sent(volume: WatchedVolume, album: Path) -> None:
    sent = volume.node.pages_bytes
    for name in ("z", "a", "m"):  # The new name is scanned after the old one, and before it.
        album = album.rename(volume.data / name)
        volume.commit()
    assert (volume.hashed_blocks, volume.node.pages_bytes) == (0, sent)


def test_swapped_directories_keep_their_contents(volume: WatchedVolume, album: Path) -> None:
    (other := volume.data / "n").mkdir()
    (other / "photo").write_bytes(randbytes(100_000))
    volume.verify_stamps()
    moved = album.rename(volume.data / "x")
    other.rename(album)
    moved.rename(other)
    volume.commit()
    assert not volume.hashed_blocks


@pytest.mark.parametrize("way", ["restored mtime", "mapping", "second name"])
def test_file_that_changed_around_a_rename_is_read(volume, album, tmp_path, way) -> None:
    photo, before = album / "photo", (album / "photo").stat()
    with photo.open("r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapped:
        if way == "mapping":
            mapped[:4] = b"once"
            volume.verify_stamps()
            mapped[:4] = b"more"  # The page is already dirty, so the stamp stays the same.
        elif way == "second name":
            (tmp_path / "outside").hardlink_to(photo)
            with (tmp_path / "outside").open("r+b") as other:
                other.write(b"more")
        else:
            file.write(b"more")
            os.utime(photo, ns=(before.st_atime_ns, before.st_mtime_ns))
        album.rename(volume.data / "z")
    volume.commit()


def overwrite_a_growing_file(volume: WatchedVolume, way: str) -> None:
    video = volume.data / "video"
    with video.open("w+b", buffering=0) as file:
        file.write(randbytes(2 * MIB))
        for _ in range(3):
            at, change = MIB + 5, randbytes(9)
            if way == "pwrite":
                os.pwrite(file.fileno(), change, at)
            elif way == "mapping":
                with mmap.mmap(file.fileno(), 0) as mapped:
                    mapped[at : at + 9] = change
            elif way == "truncation":
                os.pwrite(file.fileno(), change, at - 20)
                file.truncate(at)
            else:
                (second := volume.data.parent / "second").hardlink_to(video)
                with second.open("r+b", buffering=0) as other:
                    os.pwrite(other.fileno(), change, at)
                second.unlink()
            file.write(randbytes(300_000))
            volume.commit()


WAYS = ["pwrite", "mapping", "truncation", "second name"]


@pytest.mark.parametrize("way", WAYS)
def test_write_to_the_middle_of_a_growing_file_is_captured(volume: WatchedVolume, way: str) -> None:
    overwrite_a_growing_file(volume, way)


@pytest.mark.parametrize("way", WAYS)
def test_mutation_that_trusts_the_prefix_is_caught(volume, monkeypatch, way) -> None:
    def trust_prefix(old, new, file, extents):
        end = old.entry.size // protocol.BLOCK_BYTES if old and new.entry.size > old.entry.size else 0
        return (one for one in block_comparison.compare_blocks(old, new, file, extents) if one[0] >= end)

    monkeypatch.setattr(engine, "compare_blocks", trust_prefix)
    with pytest.raises(AssertionError, match="acknowledged write is missing"):
        overwrite_a_growing_file(volume, way)


def test_only_the_changed_mebibyte_is_hashed_by_page(volume: WatchedVolume) -> None:
    (volume.data / "db").write_bytes(randbytes(4 * MIB))
    for number in range(3):
        with (volume.data / "db").open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), randbytes(9), number * MIB)
        volume.hashed_blocks = 0
        volume.commit()
    assert volume.hashed_blocks == MIB // protocol.BLOCK_BYTES


class ScheduledVolume:
    """The sidecar's scheduler beside a file that grows before every step, with a clock that the test sets."""

    def __init__(self, volume: WatchedVolume, monkeypatch: pytest.MonkeyPatch) -> None:
        self.volume, self.acks, self.now_s, self.age_ns = volume, [], 0.0, 0
        self.video = volume.data / "video"
        self.video.write_bytes(randbytes(MIB))
        volume.commit()
        clock = SimpleNamespace(
            monotonic=lambda: self.now_s, time_ns=lambda: self.video.stat().st_ctime_ns + self.age_ns
        )
        monkeypatch.setattr(growing_files, "time", clock)
        monkeypatch.setattr(sidecar, "BARRIER_DELAY_S_MAX", 0.0)
        self.scheduler = sidecar.CaptureScheduler(volume.capture, self, str, None, None)

    def send(self, message: protocol.CaptureMessage) -> None:
        self.acks += [message] if isinstance(message, protocol.FlushBarrierAck) else []

    def grow(self) -> None:
        with self.video.open("ab") as file:
            file.write(b"more")

    def step(self, after_s: float, *, grows: bool = True) -> bool:
        """Run one due batch, and return whether the node has all of the file afterward."""
        self.now_s += after_s
        if grows:
            self.grow()
        self.scheduler._capture_batch()
        return len(self.volume.node.contents[b"data/video"]) == self.video.stat().st_size


def test_background_batch_waits_for_a_growing_file_for_at_most_a_minute(volume, monkeypatch) -> None:
    scheduled = ScheduledVolume(volume, monkeypatch)
    assert [scheduled.step(25) for _ in range(5)] == [False, False, False, True, False]
    assert scheduled.step(3, grows=False)
    scheduled.scheduler._barrier = 1  # A file that a freeze can copy holds up no response.
    assert scheduled.step(0) and scheduled.acks == [protocol.FlushBarrierAck(1)]


def test_barrier_waits_for_a_growing_file_that_a_freeze_cannot_copy(volume, monkeypatch) -> None:
    scheduled = ScheduledVolume(volume, monkeypatch)
    scheduled.scheduler._barrier, volume.on_freeze, volume.stays_frozen = 1, scheduled.grow, False
    assert not any(scheduled.step(1) for _ in range(4 * engine.FREEZE_TIMEOUTS_MAX))
    assert not scheduled.acks
    volume.on_freeze, volume.stays_frozen = lambda: None, True
    assert scheduled.step(1, grows=False) and scheduled.acks == [protocol.FlushBarrierAck(1)]


class BusyDatabase:
    """A large file that changes until every freeze begins. Reading each MiB of it takes half a second."""

    def __init__(self, volume: WatchedVolume, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path, self.now_s, self.hashed_extents = volume.data / "table", 0.0, 0
        self.path.write_bytes(randbytes(6 * MIB + 100))
        volume.commit()
        hash_extent, sendfile = block_comparison._hash_extent, os.sendfile

        def hash_slowly(data: bytes) -> bytes:
            self.now_s, self.hashed_extents = self.now_s + 0.5, self.hashed_extents + 1
            return hash_extent(data)

        def copy_slowly(*arguments: int) -> int:
            self.now_s += 0.5 * arguments[-1] / MIB
            return sendfile(*arguments)

        monkeypatch.setattr(engine, "COMPARED_BYTES_MIN", MIB)
        monkeypatch.setattr(engine, "BUSY_WINDOW_NS", 1 << 62)
        monkeypatch.setattr(
            engine, "time", SimpleNamespace(monotonic=lambda: self.now_s, time_ns=time.time_ns)
        )
        monkeypatch.setattr(block_comparison, "_hash_extent", hash_slowly)
        monkeypatch.setattr(os, "sendfile", copy_slowly)
        volume.on_freeze, self.offset = self.write, 0

    def write(self) -> None:
        with self.path.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), randbytes(9), self.offset)


def test_large_file_that_never_rests_is_captured_with_one_read_per_freeze(volume, monkeypatch) -> None:
    database = BusyDatabase(volume, monkeypatch)
    for number in range(7):
        database.offset, database.hashed_extents = number * MIB + 5, 0
        database.write()
        assert volume.capture.capture_batch(), "the freeze was abandoned"
        is_equal = volume.node.contents[b"data/table"] == database.path.read_bytes()
        assert is_equal
        assert number == 0 or database.hashed_extents <= 6 + 1


def test_comparison_during_a_broken_freeze_gives_no_consistency_point(volume, monkeypatch) -> None:
    database = BusyDatabase(volume, monkeypatch)
    database.write()
    assert volume.capture.capture_batch()
    database.offset, volume.stays_frozen = 5 * MIB, False
    database.write()
    assert not volume.capture.capture_batch()
    volume.on_freeze, volume.stays_frozen = lambda: None, True
    volume.commit()


@pytest.mark.parametrize("size_bytes", [100, 2 * MIB, 3 * MIB + 5, 9 * MIB])
def test_file_that_is_resized_just_before_a_freeze_is_captured(volume, monkeypatch, size_bytes) -> None:
    database = BusyDatabase(volume, monkeypatch)
    database.write()
    volume.commit()
    database.write()
    volume.on_freeze = lambda: os.truncate(database.path, size_bytes)
    volume.commit()


def test_supervisor_extends_a_freeze_only_up_to_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(supervisor, "time", clock)
    watchdog, now_s = object.__new__(supervisor.CaptureSupervisor), 0.0
    watchdog._workload, watchdog._frozen_until = SimpleNamespace(freeze=lambda deadline_s: True), None
    assert not watchdog._handle_command("extend") and watchdog._frozen_until is None
    assert watchdog._handle_command("freeze")
    for now_s in (0.5, 9.5):
        assert watchdog._handle_command("extend")
        assert watchdog._frozen_until == min(now_s + 1, 10)
