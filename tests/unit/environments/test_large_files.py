"""Renames read no content, and no write to a large file is missed."""

from __future__ import annotations

import mmap
import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import randbytes

import pytest
from capture_methods import ProgramView, answer_as_supervisor, for_each_method, only_fallback, serve_volume

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import block_comparison, engine, protocol, stat_cache
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver

MIB = 1 << 20


class WatchedVolume:
    """A capture engine for files that the test itself writes, with a count of the blocks that it hashes."""

    def __init__(self, root: Path, view: ProgramView) -> None:
        self.data = view.root / "data"
        self.node = InMemoryCaptureReceiver()
        self.batch = []
        (root / "data").mkdir()
        self.tree = FileTree(str(root))
        self.ledger = CaptureLedger()
        self.hashed_blocks = 0
        self.on_freeze = lambda: None
        scope = VolumeScope(["data"], [])
        self.capture = view.create_engine(self.tree, scope, self.ledger, 1 << 40, self._send, self._ask)

    def _ask(self, word: str) -> str:
        if word == "freeze":
            self.on_freeze()
        return answer_as_supervisor(word)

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
            stat_cache.is_past(stamp, stat_cache.read_file_system_clock(self.tree)) for stamp in stamps
        ):
            time.sleep(0.01)
        self.commit()
        self.hashed_blocks = 0


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str) -> Iterator[WatchedVolume]:
    (live := tmp_path / "live").mkdir()

    def count_block(block: bytes) -> bytes:
        made.hashed_blocks += 1
        return protocol.hash_block(block)

    monkeypatch.setattr(block_comparison, "hash_block", count_block)
    monkeypatch.setattr(stat_cache, "VOLUME_BYTES_MIN", 0)
    monkeypatch.setattr(stat_cache, "VERIFY_INTERVAL_S", 0)
    with serve_volume(live, method) as view:
        made = WatchedVolume(live, view)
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


@for_each_method
def test_renamed_directory_is_neither_read_nor_sent(volume: WatchedVolume, album: Path) -> None:
    sent = volume.node.pages_bytes
    for name in ("z", "a", "m"):  # The new name is scanned after the old one, and before it.
        album = album.rename(volume.data / name)
        volume.commit()
    assert (volume.hashed_blocks, volume.node.pages_bytes) == (0, sent)


@for_each_method
def test_swapped_directories_keep_their_contents(volume: WatchedVolume, album: Path) -> None:
    (other := volume.data / "n").mkdir()
    (other / "photo").write_bytes(randbytes(100_000))
    volume.verify_stamps()
    moved = album.rename(volume.data / "x")
    other.rename(album)
    moved.rename(other)
    volume.commit()
    assert not volume.hashed_blocks


@for_each_method
@pytest.mark.parametrize("way", ["restored mtime", "mapping", "second name"])
def test_file_that_changed_around_a_rename_is_read(volume, album, way) -> None:
    photo = album / "photo"
    before = (album / "photo").stat()
    with photo.open("r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapped:
        if way == "mapping":
            mapped[:4] = b"once"
            volume.verify_stamps()
            mapped[:4] = b"more"  # The page is already dirty, so the stamp stays the same.
        elif way == "second name":
            (volume.data.parent / "outside").hardlink_to(photo)
            with (volume.data.parent / "outside").open("r+b") as other:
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
            at = MIB + 5
            change = randbytes(9)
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


@for_each_method
@pytest.mark.parametrize("way", WAYS)
def test_write_to_the_middle_of_a_growing_file_is_captured(volume: WatchedVolume, way: str) -> None:
    overwrite_a_growing_file(volume, way)


@only_fallback
@pytest.mark.parametrize("way", WAYS)
def test_mutation_that_trusts_the_prefix_is_caught(volume, monkeypatch, way) -> None:
    def trust_prefix(old, new, *more):
        end = old.entry.size // protocol.BLOCK_BYTES if old and new.entry.size > old.entry.size else 0
        return (
            difference
            for difference in block_comparison.compare_blocks(old, new, *more)
            if difference[0] >= end
        )

    monkeypatch.setattr(engine, "compare_blocks", trust_prefix)
    with pytest.raises(AssertionError, match="acknowledged write is missing"):
        overwrite_a_growing_file(volume, way)


@only_fallback
@pytest.mark.parametrize("size_bytes", [100, MIB, 2 * MIB + 5, 7 * MIB])
def test_file_that_changes_until_the_freeze_is_captured(volume: WatchedVolume, size_bytes: int) -> None:
    (table := volume.data / "table").write_bytes(randbytes(2 * MIB + 100))
    volume.commit()

    def write() -> None:
        with table.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), randbytes(9), 50)

    write()
    volume.on_freeze = lambda: (write(), os.truncate(table, size_bytes))
    volume.commit()
