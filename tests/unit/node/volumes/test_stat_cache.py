"""A start reads only what changed, and the tree equals the committed state whatever the stat cache holds."""

from __future__ import annotations

import asyncio
import mmap
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import randbytes

import psutil
import pytest
from capture_methods import for_each_method, only_fallback, serve_volume
from hardware_faults import flip_bit
from volume_replicas import DEFINITION, SERVICE, VolumeHost, file, real_capture, three_hosts
from waiting import eventually

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import file_tree, protocol, stat_cache
from colla.capture.file_tree import FileTree, VolumeScope, make_stamp
from colla.capture.materialize import VolumeMaterializer
from colla.capture.protocol import DIRECTORY, STAT_CACHE, FileChange, FileEntry
from colla.core.contract.effects import FenceVolume
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver
from colla.node.volumes import warm_cache
from colla.node.volumes.replica import volume_replica
from colla.node.volumes.storage import scrub_schedule

PHOTO = randbytes(200_000)
OTHER = randbytes(200_000)


class CapturedDirectory:
    """A volume whose sidecar runs in the test's process. The test is the program."""

    def __init__(self, root: Path, method: str) -> None:
        self.root = root
        self.method = method
        self.node = InMemoryCaptureReceiver()
        self._closing = ExitStack()
        self.batch: list[protocol.CapturedChange] = []
        self.read_blocks = 0

    def start(self, boot: str = "first") -> None:
        """Start like a sidecar, and check that the files then equal the committed state."""
        self.close()
        self.tree = FileTree(str(self.root))
        scope = VolumeScope(["data"], [])
        self.read_blocks = 0
        materializer = VolumeMaterializer(self.tree, scope, boot)
        found = protocol.VolumeInventory()
        for message in materializer.scan():
            found.receive(message)
        for change in protocol.diff_inventories(found, self.node._inventory(), self.node._read):
            materializer.apply(change)
        materializer.finish({}, None)
        self.ledger = materializer.ledger
        self.writer = stat_cache.StatCacheWriter(self.tree, boot)
        view = self._closing.enter_context(serve_volume(self.root, self.method))
        self.photo = view.root / "data/photo"
        self.capture = view.create_engine(self.tree, scope, self.ledger, 1 << 40, self._send)
        self._closing.callback(self.tree.close)
        self._closing.callback(self.capture.close)
        for path, content in self.node.contents.items():
            # The mutation tests expect a difference, which pytest would take minutes to format.
            is_equal = (self.root / path.decode()).read_bytes() == content
            assert is_equal, "the tree differs from the store"

    def _send(self, message: protocol.CaptureMessage) -> None:
        if isinstance(message, protocol.CapturedChange):
            self.batch.append(message)
        else:
            self.node.apply(self.batch)
            self.batch = []

    def commit(self) -> None:
        while not self.capture.capture_batch():
            pass

    def wait_until_past(self) -> None:
        """Wait until the file system's clock has left the photo's ctime behind."""
        stamp = make_stamp(self.photo.stat())
        while not stat_cache.is_past(stamp, stat_cache.read_file_system_clock(self.tree)):
            time.sleep(0.01)

    def save(self) -> None:
        """Save the stat cache as a running sidecar does."""
        self.commit()
        self.writer._save(self.writer._boot, stat_cache._list_verified(self.ledger))

    def stop(self) -> None:
        self.commit()
        self.writer.save_last(self.ledger)

    def close(self) -> None:
        self._closing.close()


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str) -> Iterator[CapturedDirectory]:
    """Yield a running volume with one committed photo, whose stamp is no longer racy."""
    (tmp_path / "live").mkdir()
    made = CapturedDirectory(tmp_path / "live", method)

    def count_block(block: bytes) -> bytes:
        made.read_blocks += not block.startswith(b'{"format_version"')  # Each start writes attribute files.
        return protocol.hash_block(block)

    monkeypatch.setattr(file_tree, "hash_block", count_block)
    monkeypatch.setattr(stat_cache, "VOLUME_BYTES_MIN", 0)
    monkeypatch.setattr(stat_cache, "VERIFY_INTERVAL_S", 0)
    monkeypatch.setattr(stat_cache, "sync_file_system", lambda tree: None)
    with closing(made):
        made.start()
        if not made.capture._mmap_updates_ctime:
            pytest.skip("this file system gets no stat cache")
        made.photo.write_bytes(PHOTO)
        made.commit()
        made.wait_until_past()
        yield made


def freeze_stamps(monkeypatch: pytest.MonkeyPatch, path: Path) -> None:
    """Make the file keep its present stamp, as in one tick of a coarse clock or when its inode is lost."""
    stamp = make_stamp(path.stat())
    real = make_stamp
    for module in ("materialize", "engine", "freezing_engine", "tracked_engine"):
        monkeypatch.setattr(
            f"colla.capture.{module}.make_stamp",
            lambda found: stamp if found.st_ino == stamp[0] else real(found),
        )


def overwrite(path: Path) -> None:
    """Change a file's content without changing its inode, size or mtime."""
    before = path.stat()
    with path.open("r+b") as opened:
        opened.write(OTHER)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.extended
@for_each_method
def test_restart_after_a_crash_or_a_reboot_reads_nothing(volume: CapturedDirectory) -> None:
    volume.save()
    volume.start()
    assert not volume.read_blocks
    volume.stop()
    volume.start("second")
    assert not volume.read_blocks


@for_each_method
def test_write_with_a_restored_mtime_is_undone(volume: CapturedDirectory) -> None:
    volume.save()
    overwrite(volume.photo)
    volume.start()


@for_each_method
def test_write_with_a_restored_mtime_and_a_new_mode_is_captured(volume: CapturedDirectory) -> None:
    before = volume.photo.stat()
    with volume.photo.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapped:
        mapped[:] = OTHER
    os.utime(volume.photo, ns=(before.st_atime_ns, before.st_mtime_ns))
    volume.photo.chmod(0o640)
    volume.commit()
    assert volume.node.contents[b"data/photo"] == OTHER


def write_in_the_same_tick(volume: CapturedDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    ctime_ns = volume.photo.stat().st_ctime_ns
    with monkeypatch.context() as patch:
        patch.setattr(stat_cache, "read_file_system_clock", lambda tree: ctime_ns)
        volume.save()
    freeze_stamps(monkeypatch, volume.photo)
    overwrite(volume.photo)
    volume.start()


def write_through_a_dirty_mapping(volume: CapturedDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    with volume.photo.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapped:
        mapped[:4] = b"once"
        volume.wait_until_past()
        volume.save()
        freeze_stamps(monkeypatch, volume.photo)  # As the kernel does, unless it has written the page back.
        mapped[:4] = b"more"
    volume.start()


def write_after_the_clock_was_set_back(volume: CapturedDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    volume.stop()
    ctime_ns = volume.photo.stat().st_ctime_ns
    freeze_stamps(monkeypatch, volume.photo)
    overwrite(volume.photo)
    monkeypatch.setattr(stat_cache, "read_file_system_clock", lambda tree: ctime_ns)
    volume.start("second")


def lose_power_after_the_data_reached_the_disk(
    volume: CapturedDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume.stop()
    volume.start()
    freeze_stamps(monkeypatch, volume.photo)
    overwrite(volume.photo)
    volume.start("second")


RULES = [
    (write_in_the_same_tick, "is_past", lambda stamp, clock_ns: True),
    (write_after_the_clock_was_set_back, "is_past", lambda stamp, clock_ns: True),
    (
        write_through_a_dirty_mapping,
        "StampVerifier.begin",
        lambda self, is_last: setattr(self, "_instant", (time.time_ns(), ())),
    ),
    (
        lose_power_after_the_data_reached_the_disk,
        "_make_header",
        lambda boot: stat_cache.MAGIC + bytes(stat_cache.BOOT_BYTES),
    ),
]


@pytest.mark.extended
@for_each_method
@pytest.mark.parametrize("fault", [rule[0] for rule in RULES])
def test_write_that_keeps_its_stamp_is_undone(volume, monkeypatch, fault) -> None:
    fault(volume, monkeypatch)


@only_fallback
@pytest.mark.parametrize(("fault", "name", "mutant"), RULES)
def test_mutation_of_each_rule_is_caught(volume, monkeypatch, fault, name, mutant) -> None:
    monkeypatch.setattr(f"colla.capture.stat_cache.{name}", mutant)
    with pytest.raises(AssertionError, match="differs from the store"):
        fault(volume, monkeypatch)


@only_fallback
def test_nothing_is_saved_unless_the_data_is_synced(volume, monkeypatch) -> None:
    def fail(tree: FileTree) -> None:
        raise OSError("Input/output error")

    monkeypatch.setattr(stat_cache, "sync_file_system", fail)
    volume.stop()
    assert volume.writer.error and not (volume.root / STAT_CACHE.decode()).exists()


@only_fallback
@pytest.mark.parametrize("damage", ["copied", "flipped", "truncated", "directory", "link", "pipe"])
def test_foreign_or_damaged_cache_means_a_full_read(volume, tmp_path, damage) -> None:
    volume.stop()
    cache = volume.root / STAT_CACHE.decode()
    if damage == "copied":
        shutil.copytree(volume.root.rename(tmp_path / "original"), volume.root)
    elif damage == "flipped":
        flip_bit(cache, cache.stat().st_size - 40)
    elif damage == "truncated":
        os.truncate(cache, 70)
    else:
        moved = cache.rename(tmp_path / "moved")
        {"directory": cache.mkdir, "link": lambda: cache.symlink_to(moved), "pipe": lambda: os.mkfifo(cache)}[
            damage
        ]()
    volume.start()
    assert volume.read_blocks == protocol.count_blocks(len(PHOTO))


@for_each_method
def test_holes_are_not_read_and_a_new_hole_is_captured(volume: CapturedDirectory) -> None:
    os.truncate(volume.photo, 0)
    with volume.photo.open("r+b") as opened:
        opened.truncate(8 << 20)
        os.pwrite(opened.fileno(), b"island", 5_000_000)
    volume.commit()
    assert volume.node.contents[b"data/photo"] == volume.photo.read_bytes()
    volume.start()
    assert volume.read_blocks == 1


# --- real sidecars and stores ---


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[VolumeHost]]:
    for name, value in {"BYTES_MIN": 100_000, "REFRESH_INTERVAL_S": 0.02}.items():
        monkeypatch.setattr(warm_cache, name, value)
    monkeypatch.setattr(stat_cache, "sync_file_system", lambda tree: None)
    async with three_hosts(tmp_path) as made:
        yield made


async def restart(host: VolumeHost) -> None:
    await host.data.close()
    host.start()
    await host.do(FenceVolume, b"")


def measure_sidecar_reads() -> int:
    (sidecar,) = [
        process for process in psutil.Process().children() if "capture.sidecar" in " ".join(process.cmdline())
    ]
    return int(sidecar.io_counters().read_chars)


@pytest.mark.extended
@for_each_method
async def test_start_reconnect_and_failover_read_no_content(hosts: list[VolumeHost], method: str) -> None:
    a, b, _ = hosts
    await a.become_primary(b)
    async with real_capture(a, method=method) as (directory, confirmed):
        (directory / "film").write_bytes(film := randbytes(1 << 16) * 600)
        await confirmed()
        await eventually((a.volume_replica.directory / "live" / STAT_CACHE.decode()).exists)
        before = measure_sidecar_reads()
        ingest = a.data._latest_ingest[SERVICE]
        await a.become_primary(b)  # This ends the session with the sidecar.
        await confirmed()
        assert not ingest.superseded and measure_sidecar_reads() - before < len(film) // 8
    for host, standby in ((a, b), (b, a)):
        await eventually(lambda: b.data._warm_caches[SERVICE]._cached)
        await host.become_primary(standby)
        async with real_capture(host, method=method) as (directory, confirmed):
            await confirmed()
            assert measure_sidecar_reads() < len(film) // 4
            assert (directory / "film").read_bytes() == film


@pytest.mark.extended
async def test_forged_cache_does_not_survive_a_restore(hosts: list[VolumeHost]) -> None:
    a, b, _ = hosts
    await a.become_primary(b)
    async with real_capture(a) as (directory, confirmed):
        (directory / "photo").write_bytes(OTHER)
        await confirmed()
    found = (directory / "photo").stat()
    with closing(FileTree(str(directory.parent))) as tree:
        hashes = b"".join(protocol.hash_block(page.data) for page in file(b"", PHOTO)[1:])
        stat_cache.write_stat_cache(tree, stat_cache.ANY_BOOT, [(make_stamp(found), hashes)])
        await eventually(lambda: stat_cache.is_past(make_stamp(found), time.time_ns() - 10**8))

    async def snapshot() -> AsyncIterator[FileChange]:
        for change in (FileEntry(b"data", DIRECTORY, 0o700), *file(b"data/photo", PHOTO)):
            yield change

    a.definition = DEFINITION
    await a.data.replace(SERVICE, snapshot())
    async with real_capture(a) as (directory, _):
        assert (directory / "photo").read_bytes() == PHOTO


@pytest.mark.extended
async def test_warm_cache_survives_a_restart_unread_and_is_scrubbed(hosts, monkeypatch) -> None:
    a, b, _ = hosts
    root = b.volume_replica.directory / warm_cache.CACHE_DIRECTORY
    read = []
    await a.become_primary(b)
    program = await a.launch()
    hostile = [FileEntry(b"link", protocol.SYMLINK, target=b"/etc"), *file(protocol.WARM_MARKER, b"x")]
    await program.commit(*file(b"photo", PHOTO), *hostile)
    await eventually(lambda: (root / "photo").exists() and (root / "photo").read_bytes() == PHOTO)
    (root / STAT_CACHE.decode()).unlink(missing_ok=True)
    await eventually(
        lambda: (root / STAT_CACHE.decode()).exists() and (root / STAT_CACHE.decode()).stat().st_size > 100
    )
    assert {path.name for path in root.iterdir()} == {"photo", STAT_CACHE.decode()}
    monkeypatch.setattr(file_tree, "hash_block", lambda block: read.append(1) or protocol.hash_block(block))
    await restart(b)
    await a.feed(b)
    await eventually(lambda: b.data._warm_caches[SERVICE]._cached)
    assert not read
    overwrite(root / "photo")
    os.utime(b.volume_replica.directory / warm_cache.SCRUB_MARKER, (0, 0))
    assert await eventually(lambda: b.notices) == ["volume_file_corrupt"]
    assert (root / "photo").read_bytes() == PHOTO


async def test_deleted_file_of_the_warm_cache_is_never_patched(hosts, monkeypatch) -> None:
    a, b, _ = hosts
    await a.become_primary(b)
    program = await a.launch()
    await program.commit(*file(b"photo", PHOTO))
    cache = b.data._warm_caches[SERVICE]
    await eventually(lambda: cache._cached)
    async with cache._lock:
        (cache._root / "photo").unlink()
        await program.commit(FileEntry(b"photo", protocol.FILE, mtime_ns=1, size=len(PHOTO)))
        await a.wait_replicated_to(b)
    assert await cache.promote() is None


async def test_scrub_keeps_its_schedule_across_restarts(hosts, monkeypatch) -> None:
    a = hosts[0]
    delays = []
    sleep = asyncio.sleep
    monkeypatch.setattr(volume_replica, "VERIFY_AFTER_S", 0.0)
    await a.become_primary()
    await eventually((a.volume_replica.directory / volume_replica.SCRUB_MARKER).exists)
    await a.data.close()
    monkeypatch.setattr(
        asyncio, "sleep", lambda delay_s, *more: delays.append(delay_s) or sleep(delay_s, *more)
    )
    monkeypatch.setattr(volume_replica.VolumeReplica, "verify", lambda self: pytest.fail("scrubbed again"))
    await restart(a)
    await eventually(lambda: max(delays) > scrub_schedule.SCRUB_INTERVAL_S / 2)


async def test_copied_file_replicates_and_a_false_copy_is_rejected(hosts: list[VolumeHost]) -> None:
    a, b, _ = hosts
    await a.become_primary(b)
    program = await a.launch()
    await program.commit(*file(b"photo", PHOTO), *file(b"other", OTHER))
    await program.commit(protocol.PageWrite(b"photo", 17, OTHER[:4096]))  # This block now has page rows.
    before = await a.tree()
    swap = [protocol.FileCopy(b"photo", b"other"), protocol.FileCopy(b"other", b"photo")]
    await program.send(*swap, protocol.ConsistencyPoint())
    await program.commit()
    await a.wait_replicated_to(b)
    after = await b.tree()
    assert (after[b"photo"][1], after[b"other"][1]) == (before[b"other"][1], before[b"photo"][1])
    assert await a.tree() == after
    await program.send(FileEntry(b"short", protocol.FILE, size=1), protocol.FileCopy(b"short", b"photo"))
    assert (await program.reconnect()).entries.keys() == after.keys()
