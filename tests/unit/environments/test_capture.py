"""Orders of events that real programs bring about only now and then. The test is the program, and the escort."""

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

from colla.environments.bridge import capture as capturing
from colla.environments.bridge import changes, escort
from colla.environments.bridge.touched_files import open_to_writes
from colla.environments.bridge.tree import Ledger, Scope, Tree
from colla.environments.conformance.node_side import NodeSide


@pytest.fixture
def note(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/note").write_bytes(b"old")
    return tmp_path / "data/note"


@pytest.fixture
def captured(tmp_path, note):
    """A capture after its first cut, what it sends, and what happens whenever it has the program held still."""
    sent, freezing = [], [lambda: "1"]

    def ask(word: str) -> str:
        if word == "open":
            return json.dumps(list(open_to_writes([os.getpid()]).items()))
        return freezing[0]() if word == "freeze" else "1"

    with (
        closing(Tree(str(tmp_path))) as tree,
        closing(capturing.Capture(tree, Scope(["data"], []), Ledger(), 1 << 20, sent.append, ask)) as capture,
    ):
        while not capture.cut():
            pass
        yield capture, sent, freezing


def test_a_mapping_is_found_however_long_after_it_the_next_cut_comes(captured, note, monkeypatch):
    capture, sent, _ = captured
    monkeypatch.setattr(capturing, "OPENED_LATELY_S", 0.0)
    with note.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        capture.tend()
        mapped[:] = b"new"
        while not capture.cut():
            pass
        assert changes.Pages(b"data/note", 0, b"new") in sent


def test_who_waits_is_told_when_pauses_are_short_and_never_end_in_a_cut(captured, note):
    capture, _, freezing = captured
    freezing[0] = lambda: ""
    note.write_bytes(b"new")
    assert not any(capture.cut() for _ in range(300)) and "nothing new is saved" in capture.problem
    freezing[0] = lambda: "1"
    while not capture.cut():
        pass
    assert not capture.problem


def test_the_death_of_its_escort_is_not_the_end_of_the_programs(tmp_path, note):
    start = escort.START.replace("main()", "import bridge.capture as c; c.OPENED_LATELY_S = -1e9; main()")
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.socket(socket.AF_UNIX) as listener, closing(NodeSide()) as node:
        listener.bind("")
        listener.listen()
        passed = [listener.fileno(), theirs.fileno()]
        kept = escort.Kept(root=str(tmp_path), folders=["data"], ignore=[], bytes_max=1 << 20)
        words = [
            sys.executable,
            "-S",
            "-c",
            start,
            Path(escort.__file__).parents[1],
            json.dumps([kept, True, *passed]),
        ]
        with subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=passed) as follower:
            node.connect(listener.getsockname())
            with ours.makefile("rb") as asked:
                for word in asked:
                    ours.sendall(b"[]\n" if word == b"open\n" else b"1\n")
                    if word == b"thaw\n":
                        break
            ours.close()
            follower.stdin.close()
            with pytest.raises(ConnectionError):
                node.hear_until(changes.Ended)


def test_hashes_that_come_by_drops_are_not_copied_again_and_again():
    inventory = changes.Inventory()
    drop = changes.Hashes(b"a", bytes(16))
    for message in (changes.Entry(b"a", changes.FILE), changes.Hashes(b"a", bytes(1 << 20)), drop):
        inventory.take(message)
    tracemalloc.start()
    try:
        inventory.take(drop)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert inventory.take(changes.Listed()) and inventory.hashes == {b"a": bytes(32 + (1 << 20))}
