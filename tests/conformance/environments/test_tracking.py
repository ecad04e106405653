"""Every write through the tracking file system is replicated, or its system call fails."""

from __future__ import annotations

import errno
import hashlib
import os
import sys
from pathlib import Path

import pytest
from captured_program import CapturedProgram

from colla.environments.process import ProcessDriver
from colla.environments.runtime import RuntimeDirectory, list_process_tree

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="FUSE is used only on Linux")

RANDOM_OPERATIONS = """
import hashlib
plain, rng = Path("/tmp/plain"), random.Random(1)
plain.mkdir()
def write(path, offset, content):
    with open(os.open(path, os.O_RDWR | os.O_CREAT), "r+b") as file:
        file.seek(offset); file.write(content)
def step():
    a, b = ("/".join(rng.choices("abc", k=rng.randint(1, 2))) for _ in "ab")
    size, content = rng.randrange(200_000), rng.randbytes(rng.choice([1, 5000, 70_000]))
    operation = rng.choice([
        *[lambda top: write(top / a, size, content)] * 3, lambda top: os.truncate(top / a, size),
        *[lambda top: os.rename(top / a, top / b)] * 2, lambda top: os.link(top / a, top / b),
        *[lambda top: os.unlink(top / a)] * 2, lambda top: os.mkdir(top / a), lambda top: os.rmdir(top / a),
    ])
    def attempt(top):
        try:
            operation(top)
        except OSError as error:
            return error.errno
    assert attempt(data) == attempt(plain)
def look(top):
    files = (path for path in top.rglob("*") if path.is_file())
    return {f"data/{path.relative_to(top)}": hashlib.sha256(path.read_bytes()).hexdigest() for path in files}
"""


@pytest.fixture
def program(tmp_path):
    driver = ProcessDriver("instance", RuntimeDirectory(tmp_path / "driver"))
    assert driver._mount_method == os.environ.get("COLLA_REQUIRE_MOUNT", driver._mount_method)
    if not driver._mount_method:
        pytest.skip("this user cannot mount FUSE around bubblewrap")
    made = CapturedProgram(driver, tmp_path)
    made.start(exclude=("cache",))
    yield made
    made.die()


@pytest.mark.parametrize("points", [100, pytest.param(1000, marks=pytest.mark.extended)])
def test_random_operations_match_a_plain_directory_and_the_copy(program, points):
    program.do(RANDOM_OPERATIONS)
    for number in range(points):
        found = program.confirm("""
            for _ in range(rng.randrange(20)): step()
            assert (answer := look(data)) == look(plain)
        """)
        assert {path: hashlib.sha256(data).hexdigest() for path, data in program.files.items()} == found
        if number % 40 == 39:
            program.reconnect()


def test_write_only_file_and_excluded_hard_link_are_captured(program):
    program.confirm("""
        os.write(os.open(data / "closed", os.O_CREAT | os.O_WRONLY, 0o200), b"word")
        (data / "file").write_text("old"); (data / "cache").mkdir()
        os.link(data / "file", data / "cache/twin")
    """)
    program.confirm('(data / "cache/twin").write_text("new")')
    assert program.files == {"data/closed": b"word", "data/file": b"new"}


@pytest.mark.parametrize(("name", "levels"), [("a", 255), ("a" * 200, 10)], ids=["deep", "long"])
def test_path_over_the_limit_fails_and_is_reported(program, name, levels):
    refusal = program.confirm(f"""
        os.chdir(data)
        try:
            for level in range(1000): os.mkdir("{name}"); os.chdir("{name}")
        except OSError as error:
            answer = level, error.errno
    """)
    assert refusal == [levels, errno.ENAMETOOLONG] and "256 levels" in program.node.status.error


def test_change_of_metadata_sends_no_content(program):
    program.confirm('(data / "photo").write_bytes(b"right")')
    (program.volume_root / "data/photo").write_bytes(b"wrong")
    program.confirm('(data / "photo").chmod(0o600); (data / "photo").rename(data / "moved")')
    assert program.files == {"data/moved": b"right"}


def test_dead_server_ends_the_replica_and_leaves_no_mount(program):
    program.confirm()
    below = list_process_tree(program.replica._processes.outer)
    next(one for one in below if "tracking_mount" in " ".join(one.cmdline())).kill()
    assert "file system has died" in program.wait_for_exit().message
    assert str(program.directory) not in Path("/proc/mounts").read_text()
