"""Parts of the follower at moments that real programs meet too seldom: hostile bytes, a WAL that starts anew unlocked, a follower that hangs."""

from __future__ import annotations

import json
import queue
import random
import socket
import sqlite3
import sys
from contextlib import closing, suppress

import pytest

from colla.environments.bridge import changes, escort, touched_files, wal
from colla.environments.bridge.capture import GIVEN_UP_MAX, Capture
from colla.environments.bridge.changes import FILE, LINK, Cut, Entry, Frames, Gone, Malformed, Pages, encode
from colla.environments.bridge.main import Room
from colla.environments.bridge.tree import Ledger, Scope, Tree
from colla.environments.conformance.node_side import NodeSide

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="data are followed on Linux")


def test_messages_come_whole_and_damaged_ones_are_refused():
    said = [
        Entry(b"a/\xff", LINK, target=b"/etc"),
        Pages(b"a", 3, b"x"),
        changes.Marked(2, "é"),
        changes.Ended(),
    ]
    data, frames, dice = b"".join(map(encode, said)), Frames(), random.Random(1)
    assert [message for byte in data for message in frames.feed(bytes([byte]))] == said
    for _ in range(2000):
        damaged = bytearray(data)
        damaged[dice.randrange(len(data))] = dice.randrange(256)
        with suppress(Malformed):
            Frames().feed(bytes(damaged))
    hostile = [
        *map(Gone, (b"", b"/etc", b"a/../b", b"a\0", b"a" * 256)),
        Entry(b"a", 7),
        Entry(b"a", FILE, size=1 << 60),
    ]
    for frame in (*map(encode, hostile), b"\xff" * 4):
        with pytest.raises(Malformed):
            Frames().feed(frame)


class Captured:
    """A capture of what the test itself writes."""

    def __init__(self, root):
        self.data, self.node, self.batch, self.stands_still = root / "data", NodeSide(), [], True
        self.data.mkdir()
        self.capture = Capture(Tree(str(root)), Scope(["data"], []), Ledger(), 1 << 30, self.send, self.ask)

    def ask(self, word):
        return json.dumps([]) if word == "open" else "1" * (word == "freeze" or self.stands_still)

    def send(self, message):
        if isinstance(message, Cut):
            self.node.apply(self.batch)
            self.batch = []
        else:
            self.batch.append(message)


@pytest.fixture
def captured(tmp_path):
    made = Captured(tmp_path)
    with closing(made.capture):
        yield made


RESTART, TRUNCATE = "pragma wal_checkpoint(restart)", "pragma wal_checkpoint(truncate)"
A, B, C = (f"insert into {table} values (randomblob(9))" for table in "abc")


@pytest.mark.parametrize(
    ("unseen", "goes_on"),
    [
        ([A], True),
        ([A, RESTART, B], True),
        ([A, RESTART, B, RESTART, C], False),
        ([A, TRUNCATE, B], False),
        ([A, RESTART, *[B] * 30], False),
        ([A, "pragma journal_size_limit=20000", RESTART, B], False),
    ],
)
def test_nothing_is_missed_whatever_happens_while_no_lock_is_held(captured, monkeypatch, unseen, goes_on):
    monkeypatch.setattr(wal, "LONG_FRAMES", 5)
    with closing(sqlite3.connect(captured.data / "db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode=wal; create table a(x); create table b(x); create table c(x)")
        assert captured.capture.cut()
        database = captured.capture.databases[b"data/db"]
        db.executescript(f"{C}; pragma wal_checkpoint; {C}")
        take_slot = database._wait_for_slot
        database._wait_for_slot = lambda: (db.executescript(";".join(unseen)), take_slot())
        captured.capture.tend()
        assert (captured.capture.databases.get(b"data/db") is database) == goes_on
        assert captured.capture.cut()
        for path, content in captured.node.contents.items():
            (captured.data.parent / path.decode().removeprefix("data/")).write_bytes(content)
        with closing(sqlite3.connect(captured.data.parent / "db")) as copy:
            assert list(copy.iterdump()) == list(db.iterdump())
            assert copy.execute("select count(*) from a").fetchone() == (1,)


def test_where_the_kernel_watches_nothing_all_is_looked_at(captured, monkeypatch):
    monkeypatch.setattr(touched_files._libc, "inotify_add_watch", lambda *_: -1)
    for text in (b"one", b"two"):
        (captured.data / "note").write_bytes(text)
        assert captured.capture.cut()
        assert captured.node.contents == {b"data/note": text}
    assert "inotify" in captured.capture.condition.why


def test_a_pause_that_the_watchdog_ended_is_no_cut(captured):
    (captured.data / "note").touch()
    captured.stands_still = False
    assert not any(captured.capture.cut() for _ in range(GIVEN_UP_MAX))
    assert "cannot be copied" in captured.capture.problem and not captured.node.entries
    captured.stands_still = True
    assert captured.capture.cut()
    assert not captured.capture.problem and captured.node.contents == {b"data/note": b""}


class Told(queue.SimpleQueue):
    """Programs that only tell what is done to them."""

    def freeze(self, until):
        return True

    def thaw(self):
        self.put("thawed")

    def abandon(self, why):
        self.put(why)


def escorted(monkeypatch, listener, follower):
    talk = "import os, sys; line = int(sys.argv[2].split()[-1][:-1]); ask = lambda word: os.write(line, word + b'\\n') and os.read(line, 9)"
    monkeypatch.setattr(escort, "START", f"{talk}; ask(b'laid'); ask(b'freeze'); {follower}")
    told = Told()
    return escort.Escort({}, listener.fileno(), told), told


def test_programs_go_on_when_their_follower_hangs_in_a_pause(monkeypatch):
    with socket.socket() as listener:
        beside, told = escorted(
            monkeypatch, listener, "os.read(0, 1); ask(b'failed was told ' + repr(ask(b'thaw')).encode())"
        )
        assert told.get() == "thawed"
        beside.end()
    assert beside.problem == r"was told b'\n'"


def test_programs_end_when_their_follower_dies_again_and_again(monkeypatch):
    monkeypatch.setattr(escort, "DEATHS_WITHIN_S", 1e6)
    with socket.socket() as listener:
        beside, told = escorted(monkeypatch, listener, "os._exit(1)")
        assert [told.get() for _ in range(escort.DEATHS_MAX)] == ["thawed"] * escort.DEATHS_MAX
        assert "again and again" in told.get()
        beside.end()


def test_what_grows_in_a_scratch_folder_is_noticed_but_not_caches_or_what_passes(tmp_path):
    room = Room({"scratch": [str(tmp_path)], "scratch_bytes_max": 1 << 30})

    def after(name):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("x")
        assert not room.measure()
        return room.growing

    assert [after(name) for name in ("home/.cache/pip/x", "tmp/a", "tmp/a", "tmp/b", "tmp/c")] == [
        *[""] * 4,
        "/tmp",
    ]
    assert after("home/notes.txt") == "~"
    assert after("home/.flows/lib/flow.json") == "~"
    (tmp_path / "home/notes.txt").unlink()
    assert after("tmp/d") == "~/.flows"


def test_a_write_by_one_name_in_the_middle_of_a_pass_reaches_the_names_before_it(captured, monkeypatch):
    first, second, capture = captured.data / "a", captured.data / "b", captured.capture
    first.touch()
    second.hardlink_to(first)
    while not capture.cut():
        pass
    first.write_bytes(b"old")

    def meanwhile():
        if first.read_bytes() == b"old":
            second.write_bytes(b"newer")
        capture.tend()

    monkeypatch.setattr(capture, "_tend_if_due", meanwhile)
    while not capture.cut():
        pass
    assert captured.node.contents == {b"data/a": b"newer", b"data/b": b"newer"}
