"""Files in `background` paths, captured by the real sidecar: nothing waits for them, and none is partial."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from random import randbytes

import pytest
from capture_methods import for_each_method, only_fallback, only_tracking
from captured_volume import CapturedVolume, PlainVolume, open_volume
from volume_replicas import SERVICE, VolumeHost, real_capture, three_hosts
from waiting import eventually

from colla.capture.fallback import background_files
from colla.capture.fallback.background_files import QUIET_S
from colla.capture.protocol import CaptureMessage, PageWrite, PrecopyDone
from colla.node.volumes.replication import chunk_transfer

VIDEO = randbytes(3_000_000)


async def read_files(host: VolumeHost) -> dict[str, bytes]:
    tree = await host.tree()
    return {
        path.decode().removeprefix("data/"): tree[entry.link or path][1]
        for path, (entry, _) in tree.items()
        if entry.size and path.startswith(b"data/")
    }


@pytest.mark.extended
@for_each_method
async def test_no_write_waits_for_a_background_file_which_is_whole_or_absent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(chunk_transfer, "STALLED_S", 600.0)
    go = asyncio.Event()
    held = []

    async def hold_bulk(_: VolumeHost, data: bytes) -> None:
        if len(data) > 20_000:
            held.append(True)
            await go.wait()

    async with three_hosts(tmp_path) as (a, b, _):
        await a.become_primary(b)
        await eventually(lambda: a.data.get_chunk_transfer(SERVICE)._queues)
        a.on_write = hold_bulk
        async with real_capture(a, ["encoded"], method=method) as (root, replicated):
            await replicated()  # A mount takes the files from before its first point for seeds.
            (root / "encoded/2026").mkdir(parents=True)
            (root / "encoded/2026/done").write_bytes(VIDEO)
            unfinished = (root / "encoded/unfinished").open("wb", buffering=0)
            unfinished.write(VIDEO[:9000])
            await eventually(lambda: held)
            (root / "note").write_bytes(b"row")
            await replicated()
            assert await read_files(b) == {"note": b"row"}

            go.set()
            await eventually(lambda: has_file(b, "encoded/2026/done"))
            assert await read_files(b) == {"note": b"row", "encoded/2026/done": VIDEO}
            assert a.sent_bytes < 1.05 * len(VIDEO)

            # A file that leaves the background paths, or has a name outside them, is protected at once.
            (root / "encoded/new").write_bytes(b"moved")
            (root / "encoded/new").rename(root / "moved")
            os.link(root / "note", root / "encoded/link")
            await replicated()
            (root / "encoded/link").write_bytes(b"through the link")
            await replicated()
            files = await read_files(b)
            assert (files["moved"], files["note"]) == (b"moved", b"through the link")
        unfinished.close()
        assert "encoded/unfinished" not in await read_files(a)


async def has_file(host: VolumeHost, name: str) -> bool:
    return name in await read_files(host)


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str) -> Iterator[CapturedVolume]:
    for name in ("QUIET_S", "POLL_S", "NO_ROOM_RETRY_S"):
        monkeypatch.setattr(background_files, name, 0.0)
    with open_volume(tmp_path, method, bytes_max=500_000, background=["*.jpg"]) as made:
        yield made


async def write_until_precopy(volume: CapturedVolume, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Write a background file, and stall its pre-copy. Return a function that lets it go on."""
    if isinstance(volume, PlainVolume):
        (volume.data / "a.jpg").write_bytes(VIDEO[:200_000])
        while not volume.engine.background.awaits_ack:
            volume.step()
        return lambda: None
    held = []
    send = volume.node.send
    monkeypatch.setattr(
        volume.node, "send", lambda sent: held.append(sent) if sent == PrecopyDone() else send(sent)
    )
    (volume.data / "a.jpg").write_bytes(VIDEO[:200_000])
    await eventually(lambda: held)
    return lambda: (monkeypatch.setattr(volume.node, "send", send), send(*held))


@pytest.mark.extended
@for_each_method
async def test_file_that_is_rewritten_during_its_precopy_never_appears_mixed(volume, monkeypatch) -> None:
    resume = await write_until_precopy(volume, monkeypatch)
    (volume.data / "a.jpg").write_bytes(VIDEO[-200_000:])
    resume()
    assert await eventually(volume.step) == {"a.jpg": VIDEO[-200_000:]}


@only_fallback
def test_file_that_is_rewritten_while_it_is_read_never_appears_mixed(volume) -> None:
    def rewrite(message: CaptureMessage) -> None:
        if isinstance(message, PageWrite):
            volume.on_send = lambda message: None
            (volume.data / "a.jpg").write_bytes(VIDEO[-200_000:])

    (volume.data / "a.jpg").write_bytes(VIDEO[:200_000])
    volume.on_send = rewrite
    assert {volume.step().get("a.jpg") for _ in range(30)} == {None, VIDEO[-200_000:]}


@only_fallback
def test_background_file_that_does_not_fit_is_reported_and_blocks_no_write(volume) -> None:
    (volume.data / "a.jpg").write_bytes(VIDEO[:200_000])
    (volume.data / "big").write_bytes(VIDEO[:400_000])
    assert {volume.step().get("a.jpg") for _ in range(20)} == {None}
    assert "a.jpg is not saved" in volume.report()
    (volume.data / "big").unlink()
    assert [volume.step() for _ in range(20)][-1] == {"a.jpg": VIDEO[:200_000]} and not volume.report()


@pytest.mark.extended
@only_tracking
async def test_rewritten_file_that_no_longer_fits_is_reported_and_keeps_its_old_content(volume) -> None:
    volume.spare_bytes = len(VIDEO)
    volume.restart()
    (volume.data / "a.jpg").write_bytes(b"old")
    await eventually(volume.step)
    with (volume.data / "a.jpg").open("wb", buffering=0) as rewritten:
        rewritten.write(VIDEO[:200_000])
        (volume.data / "big").write_bytes(VIDEO[:400_000])
    await eventually(lambda: "a.jpg is not saved" in volume.report())
    assert volume.commit() == {"a.jpg": b"old", "big": VIDEO[:400_000]}
    (volume.data / "big").unlink()
    await eventually(lambda: volume.step() == {"a.jpg": VIDEO[:200_000]})
    await eventually(lambda: not volume.report())


@pytest.mark.extended
@only_tracking
def test_mount_refuses_a_new_background_file_that_does_not_fit(volume) -> None:
    (volume.data / "big").write_bytes(VIDEO[:400_000])
    with pytest.raises(OSError, match="No space left"):
        (volume.data / "a.jpg").write_bytes(VIDEO[:200_000])
    assert "volume is full" in volume.report()


@pytest.mark.extended
@for_each_method
async def test_closed_file_is_saved_when_the_program_stops(volume, monkeypatch) -> None:
    await write_until_precopy(volume, monkeypatch)
    assert not volume.commit()
    volume.stop()
    assert volume.files == {"a.jpg": VIDEO[:200_000]}


@pytest.mark.extended
@for_each_method
async def test_planned_stop_saves_files_in_a_new_directory_behind_a_slow_precopy(volume, monkeypatch) -> None:
    await write_until_precopy(volume, monkeypatch)
    (volume.data / "album.jpg").mkdir()
    (volume.data / "album.jpg/small").write_bytes(b"closed long ago")
    volume.commit()
    if isinstance(volume, PlainVolume):
        volume.engine.background.step()
    else:
        await asyncio.sleep(2 * QUIET_S)  # The program must outlive the close by this much.
        volume.commit()  # The server now asks whether it has, and the next commit waits for the answer.
    volume.commit()
    volume.stop()
    assert volume.files["album.jpg/small"] == b"closed long ago"


@for_each_method
def test_write_through_an_unpublished_name_reaches_its_hard_link(tmp_path: Path, method: str) -> None:
    with open_volume(tmp_path, method, background=["thumb"]) as volume:
        (thumb := volume.data / "thumb").write_bytes(b"old")
        volume.commit()
        os.link(thumb, volume.data / "photo")
        volume.settle()
        thumb.write_bytes(b"new")
        thumb.unlink()
        assert volume.commit()["photo"] == b"new"
