"""A file system that is served from a store behaves like a directory, and its versions like a copy."""

import contextlib
import ctypes
import errno
import mmap
import os
import random
import sqlite3
import stat
import struct
import subprocess
from pathlib import Path

import psutil
import pytest
from support.volumes.capture_methods import CAN_MOUNT
from support.waiting import eventually

if not CAN_MOUNT:
    pytest.skip("only root can mount here", allow_module_level=True)

from support.volumes.mounted_volume import run_mounted
from support.volumes.store_node import NODES_FULL_TEXT, StoreNode
from support.volumes.stored_files import damage_content

from colla.capture.protocol import SizeLimit
from colla.volume_fs.device import BUFFER_BYTES_MAX, THROTTLE_BYTES
from colla.volume_fs.protocol import RepairRequest, RepairResult, WriteLimit

MIB = 1 << 20
NO_SPACE = os.strerror(errno.ENOSPC)
libc = ctypes.CDLL(None, use_errno=True)


@pytest.fixture
def node(tmp_path):
    made = StoreNode(tmp_path / "store")
    yield made
    made.shut_down()


@pytest.fixture
def mount(node, tmp_path):
    @contextlib.contextmanager
    def run(**settings):
        rules = {"ignore": ["cache", "a/cache"]}
        with run_mounted(node, tmp_path / "mount", **rules | settings) as directory:
            assert node.flush() == ""
            yield directory

    return run


@pytest.fixture
def data(mount):
    with mount() as directory:
        yield directory


def list_copy(node: StoreNode) -> dict[str, tuple[int, bytes]]:
    """Take a point, and return what `list_files` returns for its directory `data`."""
    assert node.flush() == ""
    entries, contents = node.call(lambda: (node.entries, node.contents))
    kinds = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
    return {
        path.decode().removeprefix("data/"): (kinds[entry.kind] | entry.mode, contents.get(path, b""))
        for path, entry in entries.items()
        if path.startswith(b"data/")
    }


def read_copy(node: StoreNode) -> dict[str, bytes]:
    return {path: content for path, (mode, content) in list_copy(node).items() if stat.S_ISREG(mode)}


def list_files(top: Path) -> dict[str, tuple[int, bytes]]:
    found = {}
    for path in (Path(above, name) for above, some, others in os.walk(top) for name in some + others):
        mode = path.lstat().st_mode
        found[str(path.relative_to(top))] = (mode, path.read_bytes() if stat.S_ISREG(mode) else b"")
    return found


class RandomOperations:
    """Does the same in several directories, if each has an instance with the same seed."""

    def __init__(self, top: Path, seed: int) -> None:
        self._top = top
        self._random = random.Random(seed)
        self._files = [os.open(top, os.O_TMPFILE | os.O_RDWR, 0o600) for _ in range(4)]

    def close(self) -> None:
        while self._files:
            os.close(self._files.pop())

    def step(self) -> object:
        """Do one operation, and return its result or its errno."""
        rng = self._random
        names = ["a", "b", "cache", "uploads"]
        path, other = (self._top.joinpath(*rng.choices(names, k=rng.randint(1, 3))) for _ in range(2))
        at = rng.randrange(300_000) // (unit := rng.choice([1, 4096, 65536])) * unit
        content = rng.choice([rng.randbytes, rng.randbytes, bytes])(rng.choice([1, 4096, 9000, 140_000]))
        file = self._files[index := rng.randrange(4)]

        def reopen() -> None:
            self._files[index] = os.open(path, os.O_RDWR | os.O_CREAT)
            os.close(file)

        def write_mapped() -> None:
            if os.fstat(file).st_size >= at + len(content):
                with mmap.mmap(file, 0) as mapping:
                    mapping[at : at + len(content)] = content

        def read_uncached() -> bytes:
            os.fdatasync(file)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            return os.pread(file, 90_000, at)

        sizes = (ctypes.c_int64(at), ctypes.c_int64(len(content)))
        operations = [
            *[reopen, read_uncached, lambda: os.pwrite(file, content, at), lambda: path.rename(other).name]
            * 3,
            *[path.mkdir, path.unlink] * 3,
            write_mapped,
            path.rmdir,
            lambda: path.write_bytes(content),
            lambda: os.truncate(path, at),
            lambda: os.ftruncate(file, at),
            lambda: libc.fallocate(file, [0, 1, 3, 3][index], *sizes),
            lambda: libc.renameat2(-100, bytes(path), -100, bytes(other), 2),
            lambda: libc.linkat(-100, b"/proc/self/fd/%d" % file, -100, bytes(path), 0x400),
            lambda: os.link(path, other),
            lambda: path.symlink_to("b"),
            lambda: path.chmod(0o700 | at & 0o77),
            lambda: sorted(entry.name for entry in path.iterdir()),
            lambda: os.setxattr(path, f"user.{index}", content[:9]),
            lambda: {name: os.getxattr(file, name) for name in os.listxattr(file)},
            lambda: (os.fstat(file).st_nlink, os.fstat(file).st_size),
        ]
        try:
            return rng.choice(operations)()
        except OSError as error:
            return error.errno


def list_included(top: Path) -> dict[str, tuple[int, bytes]]:
    return {
        path: found
        for path, found in list_files(top).items()
        if not f"{path}/".startswith(("cache/", "a/cache/"))
    }


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 22), marks=pytest.mark.nightly)], ids=len)
async def test_random_operations_match_a_plain_directory_and_the_copy(node, mount, tmp_path, seeds):
    (plain := tmp_path / "plain").mkdir()
    for seed in seeds:
        with mount() as data:
            assert list_files(data) == list_files(plain)
            with (
                contextlib.closing(RandomOperations(plain, seed)) as expected,
                contextlib.closing(RandomOperations(data, seed)) as actual,
            ):
                for number in range(1500):
                    assert actual.step() == expected.step()
                    if number % 25 == 0:
                        files = list_included(plain)
                        copied = list_copy(node)
                        assert copied.keys() <= files.keys()
                        assert all(copied.get(key) == files[key] for key in files)
            await eventually(lambda: list_copy(node) == list_included(plain), "all files are published")


def test_directory_crosses_the_boundary_of_an_excluded_one_in_both_directions(node, data):
    (data / "cache/new/deep").mkdir(parents=True)
    for number in range(1500):  # These take more than one write batch.
        (data / f"cache/new/deep/{number}").write_text(str(number))
    assert list_copy(node) == {} and len(node.consistency_points) == 1
    (data / "cache/new").rename(data / "new")
    (data / "new").rename(data / "renamed")
    assert read_copy(node) == {f"renamed/deep/{number}": b"%d" % number for number in range(1500)}
    (data / "renamed").rename(data / "cache/old")
    assert list_copy(node) == {}


def test_size_limit_refuses_growth_and_statfs_reports_it(node, data):
    node.send(SizeLimit(4 * MIB))  # Half of this is the reserve.
    node.receive_until(SizeLimit)
    (data / "file").touch()
    free_pages = os.statvfs(data).f_bavail
    (data / "file").write_bytes(bytes(MIB))
    disk = os.statvfs(data)
    assert (disk.f_blocks * disk.f_frsize, (free_pages - disk.f_bavail) * disk.f_frsize) == (2 * MIB, MIB)
    (data / "cache/new").mkdir(parents=True)
    (data / "cache/new/file").write_bytes(bytes(3 * MIB - 40_000))
    for attempt in (
        lambda: (data / "cache/new").rename(data / "new"),
        lambda: os.link(data / "cache/new/file", data / "link"),
        lambda: os.truncate(data / "file", 5 * MIB),
        lambda: (data / "other").write_bytes(bytes(3 * MIB)),
    ):
        with pytest.raises(OSError, match=NO_SPACE):
            attempt()
    (data / "other").unlink()
    (data / "cache/new/file").rename(data / "file")
    assert node.flush() == "" and node.status.code == "no_room"


def test_used_up_write_limit_still_lets_sqlite_delete(node, data):
    with contextlib.closing(sqlite3.connect(data / "a.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE t AS SELECT randomblob(100000)")
        node.send(WriteLimit(0, 10 * MIB))
        node.send(SizeLimit(1 << 40))
        node.receive_until(SizeLimit)
        for attempt in (data / "file").touch, (data / "cache").mkdir:
            with pytest.raises(OSError, match=NO_SPACE):
                attempt()
        database.execute("DELETE FROM t")


async def test_deleted_file_returns_its_space_although_a_point_has_opened_it(node, data):
    with (data / "file").open("w+b", 0) as file:
        file.write(random.randbytes(MIB))
        node.flush()
        (data / "file").unlink()
        node.flush()
        assert node.store.metadata.local.unlinked_bytes // MIB == 1
    await eventually(lambda: not node.store.metadata.local.unlinked_bytes, "the file is freed")


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_barriers_return_the_space_of_a_deleted_file_while_space_is_short(node, data, mode):
    """The program's next write may need that space, so it must not come back only with a timer."""
    node.send(WriteLimit(3 * MIB, 3 * MIB))
    with (data / "file").open(mode, 0) as file:
        file.write(random.randbytes(2 * MIB))
        node.flush()
        (data / "file").unlink()
        node.flush()
        assert node.store.metadata.local.unlinked_bytes // MIB == 2
    # The kernel forgets the file a moment later.
    assert any(node.flush() == "" and not node.store.metadata.local.unlinked_bytes for _ in range(20))


def test_deletion_makes_refused_batches_fit(node, data):
    node.limit_bytes = node.store.used_bytes + MIB // 2
    (data / "kept").write_text("text")
    with (data / "big").open("w+b", 0) as file:
        file.write(random.randbytes(MIB))
        assert node.flush() == NODES_FULL_TEXT and node.flush() == NODES_FULL_TEXT
        with pytest.raises(OSError, match=NO_SPACE):
            file.write(b"more")
    (data / "big").unlink()
    assert any(node.flush() == "" for _ in range(20))  # The kernel forgets the file a moment later.
    assert read_copy(node) == {"kept": b"text"}


async def test_without_a_node_a_bulk_writer_waits_and_can_be_killed_while_others_go_on(node, data):
    node.close()
    (data / "bulk").touch()
    with subprocess.Popen(["dd", "if=/dev/urandom", f"of={data}/bulk", "bs=1M"]) as writer:  # noqa: ASYNC220
        try:
            counters = psutil.Process(writer.pid).io_counters
            await eventually(lambda: counters().write_chars >= THROTTLE_BYTES - MIB, "the buffer fills")
            (data / "small").write_text("text")
        finally:
            writer.kill()
    assert (data / "bulk").stat().st_size < BUFFER_BYTES_MAX
    node.connect(node.address)
    assert read_copy(node) == {"bulk": (data / "bulk").read_bytes(), "small": b"text"}


def test_mapping_larger_than_the_buffer_is_flushed(node, data):
    content = random.randbytes(BUFFER_BYTES_MAX + 4 * MIB)
    with (data / "file").open("w+b") as file:
        file.truncate(len(content))
        with mmap.mmap(file.fileno(), 0) as mapping:
            # A page fault may wait for write-back, and so for the node's threads. ctypes releases the GIL.
            ctypes.memmove(ctypes.addressof(ctypes.c_char.from_buffer(mapping)), content, len(content))
            assert read_copy(node) == {"file": content}


@pytest.mark.parametrize("can_repair", [False, True])
def test_corrupt_page_is_repaired_or_fails(node, mount, monkeypatch, can_repair):
    content = random.randbytes(200_000)
    with mount() as data:
        (data / "file").write_bytes(content)
    for at in range(0, len(content), 65536):
        damage_content(node.path, content[at : at + 16])
    handle = node._on_server_message

    def repair(message) -> None:
        if not (can_repair and isinstance(message, RepairRequest)):
            return handle(message)
        key = (message.inode, message.page, message.page_hash)
        assert node.store.repair_page(key, content[message.page * 4096 :][:4096])
        return node.send(RepairResult(message.inode, message.page, is_repaired=True))

    monkeypatch.setattr(node, "_on_server_message", repair)
    failure = pytest.raises(OSError, match=os.strerror(errno.EIO))
    with mount() as data, contextlib.nullcontext() if can_repair else failure:
        assert (data / "file").read_bytes() == content


def test_reading_sqlite_creates_no_version_and_a_file_named_like_its_index_is_shared(node, data):
    with contextlib.closing(sqlite3.connect(data / "a.db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 7")
    node.flush()
    point_count = len(node.consistency_points)
    for _ in range(10):
        with contextlib.closing(sqlite3.connect(data / "a.db")) as database:
            assert database.execute("SELECT * FROM t").fetchall() == [(7,)]
            node.flush()
        node.flush()
    assert len(node.consistency_points) == point_count
    with (data / "a.db-shm").open("w+b", 0) as file:
        file.write(b"mine")
        assert read_copy(node)["a.db-shm"] == b"mine"


def test_listing_misses_no_entry_while_others_are_deleted(node, data):
    for number in range(1000):
        (data / str(number)).touch()
        if number == 500:
            node.flush()
    for entry in os.scandir(data):
        Path(entry).unlink()
    assert list_copy(node) == {}


def read_entries(directory: int, cookie: int = 0) -> dict[str, int]:
    """Return the names after a cookie in an open directory, each with the cookie that follows it."""
    os.lseek(directory, cookie, os.SEEK_SET)
    buffer = ctypes.create_string_buffer(2048)
    entries = {}
    while size := libc.getdents64(directory, buffer, len(buffer)):
        assert size > 0, os.strerror(ctypes.get_errno())
        at = 0
        while at < size:
            _, cookie, length = struct.unpack_from("<QqH", buffer, at)
            name = ctypes.string_at(ctypes.byref(buffer, at + 19)).decode()
            assert name not in entries
            entries[name] = cookie
            at += length
    return entries


@pytest.mark.parametrize("earlier_listing", ["none", "partial", "whole"])
def test_listing_resumes_at_any_cookie_after_deletions(data, earlier_listing):
    # Half of these and the dots fill two pages of the cache.
    names = [f"{number:03}" for number in range(508)]
    for name in names[:5] + names[6:]:
        (data / name).touch()
    if earlier_listing == "partial":
        with os.scandir(data) as listing:
            next(listing)
    (data / names[5]).touch()
    if earlier_listing == "whole":
        list(data.iterdir())
    directory = os.open(data, os.O_RDONLY)
    try:
        cookies = read_entries(directory)
        for name in names[::4]:
            (data / name).unlink()
        for name in names[2::4]:
            (data / name).rename(data / names[-1])
        assert sorted(path.name for path in data.iterdir()) == names[1::2]
        for last in names[300], names[2], names[151]:
            kept = [name for name in read_entries(directory, cookies[last]) if int(name) % 2]
            assert kept == [name for name in names[1::2] if name > last]
    finally:
        os.close(directory)


@pytest.mark.parametrize("made_at", ["items", "unfinished/items"])
def test_repeated_listing_comes_from_the_kernel(node, data, made_at):
    (data / made_at).mkdir(parents=True)
    assert not any((data / made_at).iterdir())
    items = (data / made_at).rename(data / "items")
    for number in range(1000):
        (items / str(number)).touch()
    (server,) = (
        process
        for process in psutil.process_iter(["cmdline"])
        if str(node.path) in " ".join(process.info["cmdline"] or ())
    )
    assert node.flush() == ""
    sent_bytes = []
    for _ in range(2):
        before = server.io_counters().write_chars
        assert len(list(items.iterdir())) == 1000
        sent_bytes.append(server.io_counters().write_chars - before)
    assert sent_bytes[1] < sent_bytes[0] / 10


def test_listing_of_a_moved_directory_names_its_new_parent(data):
    def read_parent(path):
        directory = os.open(path, os.O_RDONLY)
        buffer = ctypes.create_string_buffer(2048)
        while libc.getdents64(directory, buffer, len(buffer)):
            parent = struct.unpack_from("<Q", buffer, 24)[0]  # The entry of "." has 24 bytes.
        os.close(directory)
        return parent

    (data / "old/moved").mkdir(parents=True)
    (data / "new").mkdir()
    assert read_parent(data / "old/moved") == (data / "old").stat().st_ino
    assert read_parent((data / "old/moved").rename(data / "new/moved")) == (data / "new").stat().st_ino
