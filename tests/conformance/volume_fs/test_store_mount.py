"""A file system that is served from a store behaves like a directory, and its versions like a copy."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import random
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from capture_methods import CAN_MOUNT
from waiting import eventually

if not CAN_MOUNT:
    pytest.skip("only root can mount here", allow_module_level=True)

from colla.volume_fs import rows
from colla.volume_fs.client import Publication
from colla.volume_fs.reader import InodeChange, NameChange, StoreReader
from lab.volume_designs import StoredVolume

MIB = 1 << 20
libc = ctypes.CDLL(None, use_errno=True)


class Standby:
    """Applies each version's changes in memory, and checks them against the version's digest."""

    def __init__(self, volume: StoredVolume) -> None:
        self.volume = volume
        self.connection = rows.connect(str(volume.store))
        self.reader = StoreReader(self.connection)
        self.version = 0
        self.inodes: dict[int, bytes] = {}
        self.names: dict[tuple[int, bytes], int] = {}
        self.pages: dict[int, dict[int, bytes]] = {}

    def follow(self, publications=(), freeze=contextlib.nullcontext) -> int:
        """Take a consistency point, and return how many changes it had."""
        point = self.volume.client.take_point(freeze, publications)
        changes = list(self.reader.read_changes(self.version, point.number))
        for change in changes:
            if isinstance(change, NameChange):
                self.names[change.parent, change.name] = change.inode
            elif not isinstance(change, InodeChange):
                self.pages.setdefault(change.inode, {}).update(
                    {at: bytes(page) for at, page in change.pages.items()}
                )
            elif change.shared:
                self.inodes[change.inode] = change.shared
            else:
                self.inodes.pop(change.inode, None)
                self.pages.pop(change.inode, None)
        self.names = {key: inode for key, inode in self.names.items() if inode}
        self.version = point.number
        self.volume.client.retain([], point.number)
        self._check(point.digest)
        return len(changes)

    def _check(self, digest: int) -> None:
        total = sum(
            rows.weigh_name(*key, rows.DirectoryEntry(inode, 0, 0)) for key, inode in self.names.items()
        )
        targets = [rows.ROOT, *self.names.values()]
        assert set(targets) == set(self.inodes)
        assert all(parent in self.inodes for parent, _ in self.names)
        for number, shared in self.inodes.items():
            total += rows.weigh_inode(number, shared)
            pages = self.pages.get(number, {})
            page_sum = sum(rows.weigh_page(at, rows.hash_bytes(page)) for at, page in pages.items())
            assert page_sum % rows.SUM_MODULUS == int.from_bytes(shared[-rows.HASH_BYTES :])
            assert rows.read_shared_status(shared)[1] == targets.count(number)
        assert total % rows.SUM_MODULUS == digest

    def publish(self) -> None:
        """Offer every pending background file for publication."""
        self.follow()
        publications = []
        for number, parent, name in self.reader.list_pending(self.version, 1000):
            inode = rows.Inode(
                number, *rows.decode_checked(self.reader.find_inode(number, self.version).value)
            )
            publications.append(Publication(number, inode.ctime_ns, parent, os.fsdecode(name)))
        self.follow(publications)

    def list_files(self) -> dict[str, tuple[int, bytes]]:
        """Return what `list_files` returns for the directory `data`."""
        found = {}
        directories = [(self.names[rows.ROOT, b"data"], "")]
        for directory, prefix in directories:
            for (parent, name), number in self.names.items():
                if parent == directory:
                    mode, _, size = rows.read_shared_status(self.inodes[number])
                    pages = self.pages.get(number, {})
                    content = b"".join(pages.get(at, rows.ZERO_PAGE) for at in range(size // 4096 + 1))
                    found[prefix + name.decode()] = (mode, content[:size] if stat.S_ISREG(mode) else b"")
                    directories.append((number, f"{prefix}{name.decode()}/"))
        return found

    def read(self, path: str) -> bytes | None:
        """Return a file's content, or None if the standby lacks it."""
        return self.list_files().get(path, (0, None))[1]


def list_files(top: Path) -> dict[str, tuple[int, bytes]]:
    found = {}
    for path in (Path(above, name) for above, some, others in os.walk(top) for name in some + others):
        mode = path.lstat().st_mode
        found[str(path.relative_to(top))] = (mode, path.read_bytes() if stat.S_ISREG(mode) else b"")
    return found


def restart(volume: StoredVolume) -> None:
    volume.stop()
    volume.start()
    volume.connect()


@pytest.fixture
def volume(tmp_path):
    made = StoredVolume(tmp_path, excluded=["/data/cache", "/data/a/cache"], background=["/data/uploads"])
    restart(made)
    yield made
    made.stop()


@pytest.fixture
def standby(volume):
    made = Standby(volume)
    yield made
    made.connection.close()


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


def is_excluded(path: str, data: Path) -> bool:
    return any(
        f"{path}/".startswith(f"{top}/") and stat.S_ISDIR((data / top).lstat().st_mode)
        for top in ("cache", "a/cache")
    )


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 22), marks=pytest.mark.nightly)], ids=len)
def test_random_operations_match_a_plain_directory_and_the_standby(volume, standby, tmp_path, seeds):
    (plain := tmp_path / "plain").mkdir()
    for seed in seeds:
        with (
            contextlib.closing(RandomOperations(plain, seed)) as expected,
            contextlib.closing(RandomOperations(volume.data, seed)) as actual,
        ):
            for number in range(1500):
                assert actual.step() == expected.step()
                if number % 25 == 0:
                    standby.publish() if number % 100 == 0 else standby.follow()
                    files = {
                        key: value for key, value in list_files(plain).items() if not is_excluded(key, plain)
                    }
                    copied = standby.list_files()
                    assert copied.keys() <= files.keys()
                    assert all(
                        copied.get(key) == files[key] for key in files if not key.startswith("uploads/")
                    )
        standby.follow()
        restart(volume)
        standby.publish()
        files = list_files(plain)
        assert list_files(volume.data) == files
        assert standby.list_files() == {key: files[key] for key in files if not is_excluded(key, plain)}


def test_directory_crosses_the_boundary_of_an_excluded_one_in_both_directions(volume, standby):
    (volume.data / "cache/new/deep").mkdir(parents=True)
    standby.follow()
    for number in range(1500):  # These take more than one epoch.
        (volume.data / f"cache/new/deep/{number}").write_text(str(number))
    assert standby.follow() == 0
    (volume.data / "cache/new").rename(volume.data / "new")
    standby.follow()
    assert standby.read("new/deep/1499") == b"1499"
    (volume.data / "new").rename(volume.data / "renamed")
    assert standby.follow() <= 4
    (volume.data / "renamed").rename(volume.data / "cache/old")
    standby.follow()
    assert standby.list_files() == {}


def test_background_file_reaches_the_standby_only_as_it_was_when_closed(volume, standby):
    (volume.data / "uploads").mkdir()
    photo = volume.data / "uploads/photo"
    for before, after in (None, b"a" * 100_000), (b"a" * 100_000, b"b" * 5000):
        with photo.open("wb", 0) as file:
            for part in after[:10], after[10:]:
                file.write(part)
                standby.publish()
                assert standby.read("uploads/photo") == before
        os.statvfs(photo)  # The kernel has queued its request to close the file before this one.
        standby.publish()
        assert standby.read("uploads/photo") == after


def test_changed_rules_apply_to_existing_files(volume, standby):
    (volume.data / "cache").mkdir()
    (volume.data / "cache/file").write_text("text")
    standby.follow()
    volume.stop()
    standby.volume = StoredVolume(volume.home)
    restart(standby.volume)
    with contextlib.ExitStack() as stack:
        stack.callback(standby.volume.stop)
        standby.follow()
    assert standby.read("cache/file") == b"text"


def test_mapping_without_msync_is_neither_stale_nor_torn(volume, standby):
    (volume.data / "counters").write_bytes(bytes(MIB))
    script = """if True:
        import mmap, os, sys
        counters = memoryview(mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)).cast("Q")
        counters[0] = counters[-1] = 1
        print(flush=True)
        while True: counters[0] += 1; counters[-1] += 1
    """
    program = subprocess.Popen(
        [sys.executable, "-c", script, volume.data / "counters"], stdout=subprocess.PIPE
    )

    @contextlib.contextmanager
    def freeze():
        program.send_signal(signal.SIGSTOP)
        os.waitpid(program.pid, os.WUNTRACED)
        yield
        program.send_signal(signal.SIGCONT)

    with program, contextlib.ExitStack() as stack:
        stack.callback(program.kill)
        program.stdout.readline()
        for _ in range(30):
            written = memoryview((volume.data / "counters").read_bytes()).cast("Q")[-1]
            standby.follow(freeze=freeze)
            counters = memoryview(standby.read("counters")).cast("Q")
            assert counters[0] - counters[-1] in (0, 1)
            assert counters[-1] >= written


def test_quota_refuses_growth_and_statfs_reports_it(volume, standby):
    volume.client.set_limit(4 * MIB)
    standby.follow()
    (volume.data / "file").write_bytes(bytes(3 * MIB))
    disk = os.statvfs(volume.data)
    assert (disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize) == (4 * MIB, MIB)
    (volume.data / "cache/new").mkdir(parents=True)
    (volume.data / "cache/new/file").write_bytes(bytes(2 * MIB))
    for attempt in (
        lambda: (volume.data / "cache/new").rename(volume.data / "new"),
        lambda: os.link(volume.data / "cache/new/file", volume.data / "link"),
        lambda: os.truncate(volume.data / "file", 5 * MIB),
        lambda: (volume.data / "other").write_bytes(bytes(2 * MIB)),
    ):
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            attempt()
    (volume.data / "cache/new/file").rename(volume.data / "file")


async def test_deleted_file_returns_its_space_although_a_point_has_opened_it(volume, standby):
    with (volume.data / "file").open("w+b", 0) as file:
        file.write(random.randbytes(20 * MIB))
        standby.follow()
    assert volume.store.stat().st_size > 9 * MIB
    (volume.data / "file").unlink()

    def has_shrunk() -> bool:
        standby.follow()
        return volume.store.stat().st_size < 9 * MIB

    await eventually(has_shrunk, "the store shrinks")


def test_snapshot_survives_garbage_collection(volume, standby):
    (volume.data / "file").write_bytes(content := random.randbytes(200_000))
    snapshot = volume.client.take_point(contextlib.nullcontext).number
    for _ in range(20):
        (volume.data / "file").write_bytes(random.randbytes(200_000))
        volume.client.retain([snapshot], volume.client.take_point(contextlib.nullcontext).number)
    number = (volume.data / "file").stat().st_ino
    assert b"".join(standby.reader.read_runs(number, 0, 49, snapshot))[:200_000] == content
    assert not standby.reader.list_blocks(number, 0, 4, 4, snapshot + 1)


@pytest.mark.parametrize("size", [100, 200_000])
def test_corrupt_page_is_never_served(volume, size):
    (volume.data / "file").write_bytes(b"only here" + random.randbytes(size))
    volume.client.take_point(contextlib.nullcontext)
    volume.stop()
    volume.store.write_bytes(volume.store.read_bytes().replace(b"only here", b"Only here"))
    restart(volume)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (volume.data / "file").read_bytes()


def test_killed_server_restarts_at_its_last_point(volume, standby):
    (volume.data / "file").write_text("kept")
    standby.follow()
    (volume.data / "file").write_bytes(random.randbytes(40 * MIB))  # Most of this must have been spilled.
    volume.find_server().kill()
    restart(volume)
    assert (volume.data / "file").read_text() == "kept"
    assert standby.follow() == 0


def test_listing_misses_no_entry_while_others_are_deleted(volume, standby):
    for number in range(1000):
        (volume.data / str(number)).touch()
        if number == 500:
            standby.follow()
    for entry in os.scandir(volume.data):
        Path(entry).unlink()
    volume.data.rmdir()


def test_all_names_of_a_background_file_are_published_together(volume, standby):
    (volume.data / "uploads").mkdir()
    (volume.data / "uploads/first").write_text("text")
    os.link(volume.data / "uploads/first", volume.data / "uploads/second")
    standby.publish()
    assert standby.read("uploads/first") == standby.read("uploads/second") == b"text"
