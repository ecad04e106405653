"""Files in `background` paths, captured by the real sidecar: nothing waits for them, and none is partial."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import randbytes

import pytest
from capture_methods import ProgramView, for_each_method, serve_volume
from volume_replicas import SERVICE, VolumeHost, apply_changes, real_capture, three_hosts
from waiting import eventually

from colla.capture import background_files
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.protocol import CapturedChange, CaptureMessage, PageWrite, PrecopyData
from colla.node.volumes.replication import chunk_transfer

pytestmark = for_each_method
VIDEO = randbytes(3_000_000)


async def read_files(host: VolumeHost) -> dict[str, bytes]:
    return {
        path.decode().removeprefix("data/"): data
        for path, (_, data) in (await host.tree()).items()
        if data and path.startswith(b"data/")
    }


@pytest.mark.extended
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


class ScriptedCapture:
    """A capture engine in the test's own process. `on_send` sees each message."""

    def __init__(self, root: Path, view: ProgramView, bytes_max: int) -> None:
        self.root = view.root
        self.changes: list[CapturedChange] = []
        self.on_send = lambda message: None
        self.tree = FileTree(str(root))
        scope = VolumeScope(["data"], [], ["*.jpg"])
        self.engine = view.create_engine(self.tree, scope, CaptureLedger(), bytes_max, self._send)

    def close(self) -> None:
        self.engine.close()
        self.tree.close()

    def _send(self, message: CaptureMessage) -> None:
        if isinstance(message, CapturedChange):
            self.changes.append(message)
        self.on_send(message)

    def step(self) -> bytes | None:
        """Do background work and take a consistency point. Return the node's copy of the background file."""
        self.engine.background.awaits_ack = False
        self.engine.background.step()
        assert self.engine.capture_batch()
        return apply_changes({}, self.changes).get(b"data/a.jpg", (None, None))[1]


@pytest.fixture
def capture(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str) -> Iterator[ScriptedCapture]:
    for name in ("QUIET_S", "POLL_S", "NO_ROOM_RETRY_S"):
        monkeypatch.setattr(background_files, name, 0.0)
    (live := tmp_path / "live").joinpath("data").mkdir(parents=True)
    (live / "data/a.jpg").write_bytes(VIDEO[:200_000])
    with serve_volume(live, method) as view, closing(ScriptedCapture(live, view, 500_000)) as made:
        yield made


@pytest.mark.parametrize("during", [PrecopyData, PageWrite])
def test_file_that_is_rewritten_while_it_is_read_never_appears_mixed(
    capture: ScriptedCapture, during: type
) -> None:
    def rewrite(message: CaptureMessage) -> None:
        if isinstance(message, during):
            capture.on_send = lambda message: None
            (capture.root / "data/a.jpg").write_bytes(VIDEO[-200_000:])

    capture.on_send = rewrite
    assert {capture.step() for _ in range(30)} == {None, VIDEO[-200_000:]}


def test_background_file_that_does_not_fit_is_reported_and_blocks_no_write(capture: ScriptedCapture) -> None:
    (capture.root / "data/big").write_bytes(VIDEO[:400_000])
    assert {capture.step() for _ in range(20)} == {None}
    assert "a.jpg is not saved" in capture.engine.status.error
    (capture.root / "data/big").unlink()
    assert [capture.step() for _ in range(20)][-1] == VIDEO[:200_000] and not capture.engine.status.error


def test_closed_file_is_saved_when_the_program_stops(capture: ScriptedCapture) -> None:
    assert [capture.step(), capture.step()] == [None, None]
    capture.engine.background.finish()
    assert apply_changes({}, capture.changes)[b"data/a.jpg"][1] == VIDEO[:200_000]


def test_planned_stop_saves_files_in_a_new_directory_behind_a_slow_precopy(capture: ScriptedCapture) -> None:
    background = capture.engine.background
    while not background.awaits_ack:
        capture.step()
    (capture.root / "data/album.jpg").mkdir()
    (capture.root / "data/album.jpg/small").write_bytes(b"closed long ago")
    for _ in range(3):
        assert capture.engine.capture_batch()
        background.step()
    background.finish()
    assert capture.engine.capture_batch(workload_exited=True)
    assert apply_changes({}, capture.changes)[b"data/album.jpg/small"][1] == b"closed long ago"
