"""What real programs write reaches the node whole, however they write it, and is laid again for their successors."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import sys
from contextlib import closing
from functools import cache
from pathlib import Path

import msgspec
import pytest
from following import Followed

from colla.environments.bridge.changes import LINK, Cut
from colla.environments.control_groups import ControlGroups
from colla.environments.process import ProcessDriver
from colla.environments.protocol import EnvironmentFault
from colla.environments.runtime import Record, RuntimeFolder, remove_tree
from colla.model.service import Keeps

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="data are followed on Linux")
everywhere = pytest.mark.parametrize("followed", ["bubblewrap", "landlock", "none"], indirect=True)
POSTGRES = sorted(Path("/usr/lib/postgresql").glob("*/bin/pgbench"))


def rounds(few: int, many: int):
    return pytest.mark.parametrize("count", [few, pytest.param(many, marks=pytest.mark.nightly)])


@pytest.fixture(scope="module")
def driver_of(tmp_path_factory):
    @cache
    def make(isolation: str) -> ProcessDriver:
        driver = ProcessDriver("instance", RuntimeFolder(tmp_path_factory.mktemp(isolation)), isolation)
        if isolation == "none":
            driver._groups = ControlGroups({}, 0)  # Held still by signals.
        return driver

    return make


@pytest.fixture
def followed(request, driver_of, bubblewrap, tmp_path):
    try:
        made = Followed(
            driver_of(getattr(request, "param", "none" if bubblewrap else "bubblewrap")), tmp_path
        )
    except EnvironmentFault as error:
        pytest.skip(error.message)
    yield made
    made.die()


def database_with(notes: int) -> bytes:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute("create table notes(id integer primary key, body)")
        db.executemany("insert into notes(body) values (?)", [("old",)] * notes)
        return db.serialize()


# -- files ----------------------------------------------------------------------------------------------------


@everywhere
def test_a_successor_finds_all_kinds_of_things_as_they_were(followed):
    look = """
        answer = sorted(
            (str(p.relative_to(data)), p.lstat().st_mode, os.readlink(p) if p.is_symlink() else p.is_file() and (p.stat().st_mtime_ns, p.read_bytes().hex()))
            for p in data.rglob("*") if not p.is_fifo()
        )
    """
    followed.start()
    followed.confirm(r"""
        (data / "a/empty").mkdir(parents=True)
        (data / "a/file").write_bytes(os.urandom(150_000))
        (data / "\udcff\n").write_text("any name")
        (data / "out").symlink_to("/usr/bin")
        (data / "turns").write_text("into a folder")
        (data / "mapped").write_bytes(bytes(70_000))
        with open(data / "mapped", "r+b") as file:
            mapped = mmap.mmap(file.fileno(), 0)
        mapped[0] = 1
        os.link(data / "a/file", data / "twin")
        os.mkfifo(data / "pipe")
    """)
    followed.confirm('(data / "a").rename(data / "b"); (data / "turns").unlink(); (data / "turns").mkdir()')
    followed.confirm('os.truncate(data / "b/file", 70_000); os.fchmod(os.open(data / "b", 0), 0o500)')
    followed.confirm('os.fchmod(os.open(data / "twin", 0), 0o400)')
    followed.confirm("mapped[0] = 2")
    assert followed.node.entries[b"data/out"].kind == LINK
    assert len(followed.files) == 4
    before = followed.do(look)
    followed.die()
    followed.start()
    sent = followed.node.pages_bytes
    assert followed.confirm(look) == before
    assert followed.node.pages_bytes == sent


def test_what_was_never_confirmed_is_undone_and_no_link_is_followed(followed, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    followed.start(folders=("/var/db", "/data"))
    followed.confirm('(data / "in").mkdir(); (data / "in/note").write_text("right")')
    followed.stop()
    (followed.kept / "var/db/in").rename(followed.kept / "var/db/stray")
    (followed.kept / "var/db/in").symlink_to(outside)
    (followed.kept / "data").rmdir()
    (followed.kept / "data").symlink_to(outside)
    followed.start(folders=("/data", "/var/db"))
    followed.confirm('(data / "new").write_text("inside")')
    assert followed.files == {"var/db/in/note": b"right", "data/new": b"inside"}
    assert not list(outside.iterdir())


def test_nothing_new_needs_no_cut_and_little_sends_little(followed):
    followed.start(ignore=("logs", "*.tmp"))
    followed.confirm("""
        (data / "deep/logs").mkdir(parents=True); (data / "deep/logs/mine").touch()
        file = open(data / "large", "w+b", buffering=0); file.write(os.urandom(5 << 20))
        mapped = mmap.mmap(file.fileno(), 0)
    """)
    cuts, sent = len(followed.node.cuts), followed.node.pages_bytes
    followed.confirm('(data / "logs").mkdir(); (data / "logs/today").touch(); (data / "deep/x.tmp").touch()')
    assert len(followed.node.cuts) == cuts
    for number in range(3):
        # Its time is old enough to be believed when the next write comes.
        followed.confirm(f"mapped[:8] = b'round {number}.'; time.sleep(0.15)")
        assert followed.files["data/large"][:8] == b"round %d." % number
    assert followed.node.pages_bytes - sent == 3 * 65536
    assert set(followed.files) == {"data/large", "data/deep/logs/mine"}


def test_more_events_than_the_kernel_remembers(followed):
    events = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    followed.start()
    followed.confirm(
        '(data / "old").write_text("before"); two = [os.open(data / n, os.O_CREAT | 1) for n in "ab"]'
    )
    followed.follower().suspend()
    followed.do(f"""
        for number in range({events + 10}):
            os.pwrite(two[number % 2], b"x", 0)
        (data / "old").write_text("behind"); (data / "new").mkdir(); (data / "new/file").touch()
    """)
    followed.follower().resume()
    followed.confirm()
    assert followed.files == {"data/a": b"x", "data/b": b"x", "data/old": b"behind", "data/new/file": b""}


def test_more_than_may_be_kept_is_not_confirmed_until_it_is_less(followed):
    followed.start(bytes_max=100_000)
    followed.confirm('(data / "z").write_bytes(os.urandom(60_000))')
    followed.confirm('(data / "z").rename(data / "a")')
    followed.do('(data / "b").write_bytes(os.urandom(60_000))')
    assert "bytes_max" in followed.node.mark()
    assert "bytes_max" in followed.node.condition.trouble
    followed.confirm('(data / "a").unlink()')
    assert {path: len(data) for path, data in followed.files.items()} == {"data/b": 60_000}
    assert not followed.node.condition.trouble


@pytest.mark.parametrize("followed", ["bubblewrap"], indirect=True)
def test_what_cannot_be_read_is_told(followed):
    followed.start()
    followed.confirm('os.write(os.open(data / "closed", os.O_CREAT | 1, 0), b"word")')
    assert "/data/closed is not saved" in followed.node.condition.trouble
    followed.confirm('(data / "closed").chmod(0o600)')
    assert (followed.files, followed.node.condition.trouble) == ({"data/closed": b"word"}, "")


@rounds(4, 150)
@pytest.mark.parametrize(
    ("followed", "mode"), [("bubblewrap", "wal"), ("none", "delete")], indirect=["followed"]
)
def test_each_cut_is_one_moment_for_files_and_databases_together(followed, mode, count):
    def is_one_moment():
        files, first, second = followed.files, followed.notes(), followed.notes("data/other")
        uploads = [int(data) for path, data in files.items() if "/up" in path]
        assert first in uploads and len(uploads) <= 2
        assert first >= second >= int(files["data/count"]) >= first - 1

    followed.start()
    followed.confirm(f"""
        count, dbs, n = os.open(data / "count", os.O_CREAT | 1), [], 0
        def step():
            global n
            dbs[:] = dbs or [connect(name, "{mode}") for name in ("db", "other")]
            n += 1
            (data / "new").mkdir(); (data / "new/file").write_text(str(n)); (data / "new").rename(data / f"up{{n}}")
            note(dbs[0], 10); note(dbs[1], 10); os.pwrite(count, b"%9d" % n, 0)
            if n > 1:
                (data / f"up{{n - 1}}/file").unlink(); (data / f"up{{n - 1}}").rmdir()
            time.sleep(0.0005)
        for_ever(step)
        while not (data / "count").read_text(): time.sleep(0.01)
    """)
    followed.node.on_cut = is_one_moment
    while len(followed.node.cuts) < count:
        written = followed.confirm('answer = int((data / "count").read_text())')
        assert int(followed.files["data/count"]) >= written


# -- the program's own folder, and its home -------------------------------------------------------------------


@everywhere
def test_a_deploy_brings_code_and_leaves_what_the_program_wrote(followed):
    first = dict.fromkeys(("code", "old/code", "edited", "deleted"), b"1") | {"db": database_with(1)}
    followed.start(first, folders=("/app", "/home/.flows"))
    followed.confirm("""
        Path("edited").write_text("mine"); Path("made").write_text("mine"); Path("deleted").unlink()
        Path.home().joinpath(".flows/flow").write_text("mine"); Path.home().joinpath("elsewhere").touch()
        db = connect(mode=""); note(db)
    """)
    assert followed.node.condition.how == "sqlite", "its journal was not switched"
    followed.die()
    second = dict.fromkeys(("code", "new/code", "edited", "deleted", "made", "db-wal"), b"2")
    followed.start(second | {"db": database_with(7)}, folders=("/app", "/home/.flows"))
    assert followed.confirm('answer = Path("code").read_text()') == "2"
    assert followed.notes("app/db") == 2
    mine = dict.fromkeys(("app/edited", "app/made", "home/.flows/flow"), b"mine")
    assert followed.files | {"app/db": b""} == mine | {"app/code": b"2", "app/new/code": b"2", "app/db": b""}
    assert b"app/old" not in followed.node.entries
    assert "not as deployed: /app/db, /app/deleted, /app/edited and 1 more" in followed.node.condition.why


def test_the_beginning_is_deployed_once_and_stays(followed):
    folders = ("/data", "/app/media")
    followed.start(dict.fromkeys(("code", "data/seed", "media/photo"), b"1"), folders=folders)
    followed.confirm()
    followed.confirm('Path("code").write_text("spoilt"); Path("stray").touch()')
    assert "/app/code, which is not kept" in followed.node.condition.trouble
    followed.stop()
    followed.start({"code": b"1", "data/seed": b"2"}, folders=folders)
    assert followed.confirm('answer = Path("code").read_text(), Path("stray").exists()') == ["1", False]
    followed.stop()
    followed.start(folders=("/other",))
    followed.confirm()
    assert followed.files == {"data/seed": b"1", "app/media/photo": b"1"}


def test_folders_of_the_computer_and_those_in_use_are_refused(followed):
    followed.start()
    said = msgspec.structs.replace(followed.spec.specification, keeps=Keeps(folders=("/tmp/x",)))
    with pytest.raises(EnvironmentFault, match="belongs to the computer"):
        followed.driver.check(msgspec.structs.replace(followed.spec, specification=said), True)
    second = msgspec.structs.replace(followed.spec, replica=followed.spec.replica[::-1])
    place = followed._runtime.place(second.replica_id)
    place.create(Record(spec=second, started_at=0.0))
    with pytest.raises(EnvironmentFault, match="still runs"):
        asyncio.run(followed.driver.launch(second, place))
    place.delete()


# -- SQLite ---------------------------------------------------------------------------------------------------


def test_commits_come_by_their_pages_without_a_pause_and_unasked(followed):
    followed.start()
    followed.confirm("db = connect(); note(db, 1 << 20)")
    followed.node.cuts.clear()
    sent = followed.node.pages_bytes
    for _ in range(5):
        assert followed.confirm("answer = note(db)") == followed.notes()
    assert followed.node.pages_bytes - sent < 65536
    followed.do("note(db)")
    followed.node.hear_until(Cut)
    assert followed.notes() == 7
    for _ in range(12):
        followed.confirm("db.execute('update notes set body = randomblob(1 << 20) where id = 1')")
    assert (followed.kept / "data/db-wal").stat().st_size < 7 << 20, "its WAL never starts anew"
    assert followed.notes() == 7
    assert set(followed.node.cuts) == {Cut(pause_us=0)}


def test_a_program_does_to_its_database_what_it_would_do_alone(followed):
    followed.start()
    followed.confirm("db = connect(); note(db)")
    followed.confirm(
        "note(db); db.close(); assert os.listdir(data) == ['db']; saved = (data / 'db').read_bytes()"
    )
    followed.confirm("db = connect(); note(db)")
    assert (followed.notes(), followed.node.condition.how) == (3, "sqlite")
    followed.confirm(
        "db.close(); (data / 'new').write_bytes(saved); (data / 'new').rename(data / 'db'); db = connect()"
    )
    assert followed.notes() == 2
    followed.confirm("note(db)")
    followed.confirm("assert db.execute('pragma journal_mode=delete').fetchone() == ('delete',); note(db)")
    assert (followed.notes(), followed.node.condition.how) == (4, "cuts")
    assert "/data/db has a rollback journal" in followed.node.condition.why
    followed.stop()
    followed.start()
    followed.confirm("db = connect(mode='delete'); note(db)")
    followed.confirm(
        "db.execute('pragma locking_mode=exclusive'); db.execute('pragma journal_mode=wal'); note(db)"
    )
    assert followed.notes() == 6
    followed.confirm("db.close(); db = connect(); note(db)")
    followed.confirm("for path in data.iterdir(): path.unlink()")
    assert not followed.files


@everywhere
def test_a_database_that_somebody_uploaded_stays_as_it_is(followed):
    upload = database_with(1)
    followed.start()
    followed.confirm()
    followed.do(f"(data / 'upload').write_bytes({upload!r}); note(connect(mode='delete'))")
    followed.stop()
    followed.start()
    followed.confirm("db = connect(mode=''); note(db)")
    assert followed.files["data/upload"] == upload and followed.node.condition.how == "sqlite"


WRITERS = {
    "steady": "def step(): write(db()); time.sleep(0.005)\nfor_ever(step)",
    "restless": "for_ever(lambda: write(db()))",
    "rude": """
def step():
    own, dice = connect(mode="", timeout=600), random.random()
    if dice < 0.06:
        own.execute(f"pragma wal_checkpoint({random.choice(['truncate', 'restart', 'full'])})").fetchall()
    elif dice < 0.08:
        own.execute("begin"); own.execute("select count(*) from notes").fetchall(); time.sleep(0.1)
    elif dice < 0.1:
        own.execute("vacuum")
    elif dice < 0.14:
        own.execute("pragma cache_size=2"); own.execute("begin immediate"); note(own, 200_000); own.execute("rollback")
    else:
        write(own)
    own.close()
    time.sleep(0.003)
for _ in range(3): for_ever(step)
""",
}
WRITING = """
import functools
db, told = functools.cache(lambda: connect(mode="", timeout=600)), memoryview(mmap.mmap(-1, 8)).cast("Q")
def write(db):
    db.execute("begin immediate")
    number = note(db, random.randrange(6000))
    db.execute("delete from notes where id <= ?", (number - 300,))
    db.execute("commit")
    told[0] = number
first = connect(); first.execute("create index if not exists bodies on notes(substr(body, -8))"); write(first); first.close()
"""


@rounds(1, 15)
@pytest.mark.parametrize(
    "writer", [pytest.param(name, marks=pytest.mark.nightly) for name in ("steady", "restless")] + ["rude"]
)
def test_deaths_of_computer_follower_and_agent_lose_nothing_confirmed(followed, writer, count):
    confirmed, dice = 0, random.Random(count)

    def is_sound():
        with followed.database() as copy:
            notes, newest = copy.execute("select count(*), max(id) from notes").fetchone()
        assert newest >= confirmed and notes == min(newest, 300)

    for _ in range(count):
        followed.start()
        assert followed.confirm(WRITING + "answer = told[0]") > confirmed
        followed.node.on_cut = is_sound
        followed.do(WRITERS[writer])
        for fault in dice.sample(["follower", "agent", *"......"], 8):
            if fault == "follower":
                followed.follower().kill()
                with pytest.raises(ConnectionError):
                    followed.node.hear_until(type(None))
            if fault != ".":
                followed.connect_again()
            confirmed = followed.confirm(f"time.sleep({dice.random() / 10}); answer = told[0]")
            is_sound()
        followed.die()


@pytest.mark.nightly
def test_the_wal_of_a_program_that_never_pauses_starts_anew_and_no_commit_is_refused(followed):
    followed.start()
    followed.confirm(WRITING)
    followed.do("db = functools.cache(connect); for_ever(lambda: write(db()))")
    while (written := followed.confirm("time.sleep(0.005); answer = told[0]")) < 20_000:
        assert followed.notes() >= min(written, 300)
    assert (followed.kept / "data/db-wal").stat().st_size < 100 << 20


# -- ends -----------------------------------------------------------------------------------------------------


def test_who_deletes_colla_from_one_computer_does_not_delete_the_data_on_the_others(followed):
    followed.start()
    followed.confirm('(data / "note").write_text("stays")')
    followed.follower().suspend()
    remove_tree(followed.kept)
    followed.follower().resume()
    with pytest.raises(ConnectionError):
        followed.node.mark()
    assert followed.files == {"data/note": b"stays"} and "was deleted" in followed.until_exit().message


def test_the_last_batch_has_last_words_and_comes_also_when_the_grace_is_over(followed):
    followed.start()
    followed.do("signal.signal(15, lambda *_: ((data / 'last').write_text('words'), os._exit(0)))")
    followed.stop()
    assert followed.files == {"data/last": b"words"}
    followed.start()
    followed.confirm("signal.signal(15, signal.SIG_IGN); db = connect()")
    followed.do("note(db); (data / 'last').unlink()")
    followed.stop(grace_s=0.0)
    assert followed.notes() == 1 and "data/last" not in followed.files


@pytest.mark.nightly
@pytest.mark.skipif(not POSTGRES, reason="PostgreSQL is not installed")
@pytest.mark.parametrize("followed", ["bubblewrap"], indirect=True)
def test_postgresql_starts_from_each_cut_with_all_sums_right(followed):
    begin = f"""
        import subprocess
        os.environ |= dict(PATH="{POSTGRES[-1].parent}:/bin", PGDATA=str(data), PGHOST="/tmp", PGDATABASE="postgres")
        run = lambda *words: subprocess.check_output(words, text=True)
        ask = lambda what: int(run("psql", "-Atc", "select " + what))
        if new := not os.listdir(data):
            run("initdb", "-A", "trust", "--no-sync")
        subprocess.Popen(["postgres", "-k", "/tmp"])
        while subprocess.call(["pg_isready", "-q"]): time.sleep(0.2)
        if new:
            run("pgbench", "-iq")
        sums = dict(accounts="abalance", branches="bbalance", tellers="tbalance", history="delta")
        assert len({{ask(f"coalesce(sum({{sums[table]}}), 0) from pgbench_{{table}}") for table in sums}}) == 1
        answer = ask("count(*) from pgbench_history")
        subprocess.Popen(["pgbench", "-n", "-c", "3", "-R", "50", "-T", "600"])
    """
    confirmed = 0
    for _ in range(5):
        followed.start()
        found = followed.do(begin)
        assert found >= confirmed
        while confirmed < found + 100:
            confirmed = followed.confirm('time.sleep(0.3); answer = ask("count(*) from pgbench_history")')
        followed.die()
    print("pauses, ms:", sorted(cut.pause_us // 1000 for cut in followed.node.cuts))
