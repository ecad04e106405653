"""Rare event orders in change capture. The test acts as both the program and the supervisor."""

from __future__ import annotations

import json
import mmap
import os
import socket
import subprocess
import sys
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("data are followed on Linux", allow_module_level=True)

from colla.capture import engine as capturing
from colla.capture import protocol, supervisor
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.inotify import find_writable_inodes
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver


@pytest.fixture
def note(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/note").write_bytes(b"old")
    return tmp_path / "data/note"


@pytest.fixture
def captured(tmp_path, note):
    """Yield a capture engine after its first consistency point, its output, and a replaceable freeze hook."""
    sent, freezing = [], [lambda: "1"]

    def ask(word: str) -> str:
        if word == "open":
            return json.dumps(list(find_writable_inodes([os.getpid()]).items()))
        return freezing[0]() if word == "freeze" else "1"

    with (
        closing(FileTree(str(tmp_path))) as tree,
        closing(
            capturing.CaptureEngine(
                tree, VolumeScope(["data"], []), CaptureLedger(), 1 << 20, sent.append, ask
            )
        ) as capture,
    ):
        while not capture.capture_batch():
            pass
        yield capture, sent, freezing


def test_mmap_write_is_captured_after_any_delay(captured, note, monkeypatch):
    capture, sent, _ = captured
    monkeypatch.setattr(capturing, "RECENT_OPEN_S", 0.0)
    with note.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        capture.poll_databases()
        mapped[:] = b"new"
        while not capture.capture_batch():
            pass
        assert protocol.PageWrite(b"data/note", 0, b"new") in sent


def test_repeatedly_failing_freezes_are_reported(captured, note):
    capture, _, freezing = captured
    freezing[0] = lambda: ""
    note.write_bytes(b"new")
    assert (
        not any(capture.capture_batch() for _ in range(300)) and "new writes are not saved" in capture.error
    )
    freezing[0] = lambda: "1"
    while not capture.capture_batch():
        pass
    assert not capture.error


def test_supervisor_crash_is_not_reported_as_program_exit(tmp_path, note):
    start = supervisor.SIDECAR_BOOTSTRAP.replace(
        "main()", "import colla.capture.engine as c; c.RECENT_OPEN_S = -1e9; main()"
    )
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.socket(socket.AF_UNIX) as listener, closing(InMemoryCaptureReceiver()) as node:
        listener.bind("")
        listener.listen()
        passed = [listener.fileno(), theirs.fileno()]
        config = supervisor.SidecarConfig(root=str(tmp_path), folders=["data"], ignore=[], bytes_max=1 << 20)
        words = [
            sys.executable,
            "-S",
            "-c",
            start,
            Path(supervisor.__file__).parents[2],
            json.dumps([config, True, *passed]),
        ]
        with subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=passed) as sidecar:
            node.connect(listener.getsockname())
            with ours.makefile("rb") as asked:
                for word in asked:
                    ours.sendall(b"[]\n" if word == b"open\n" else b"1\n")
                    if word == b"thaw\n":
                        break
            ours.close()
            sidecar.stdin.close()
            with pytest.raises(ConnectionError):
                node.receive_until(protocol.WorkloadExited)


def test_incremental_hashes_are_appended_without_copying():
    inventory = protocol.VolumeInventory()
    drop = protocol.BlockHashes(b"a", bytes(16))
    for message in (
        protocol.FileEntry(b"a", protocol.FILE),
        protocol.BlockHashes(b"a", bytes(1 << 20)),
        drop,
    ):
        inventory.receive(message)
    tracemalloc.start()
    try:
        inventory.receive(drop)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert inventory.receive(protocol.InventoryEnd()) and inventory.hashes == {b"a": bytes(32 + (1 << 20))}
