"""Whatever a program can observe of its files is the same after a failover, or is reported."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import shutil
import sqlite3
import stat
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from capture_methods import TRACKING, for_each_method, only_tracking, serve_volume
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from volume_replicas import SERVICE, real_capture, three_hosts

if sys.platform != "linux":
    pytest.skip("changes are captured on Linux", allow_module_level=True)

from colla.capture import protocol
from colla.capture.attribute_files import CURRENT_MARKER, PREFIX, decode_records, is_attribute_file
from colla.capture.attribute_tracker import AttributeTracker
from colla.capture.file_tree import CaptureLedger, FileTree, LedgerEntry, VolumeScope
from colla.capture.materialize import VolumeMaterializer
from colla.environments.conformance.capture_receiver import InMemoryCaptureReceiver
from colla.node.volumes.transfer.tar import VolumeArchive, write_archive

ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *rule) for rule in [(1, 6, -1), (2, 4, 1234), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
)
_numbers = itertools.count()


class RestartableVolume:
    """A volume whose sidecar runs in the test's process. The test is the program."""

    def __init__(self, base: Path, method: str) -> None:
        self.base = base
        self.method = method
        self.node = InMemoryCaptureReceiver()
        self.batch = []
        self.scope = VolumeScope(["data"], ["*.tmp"])
        self.batches = 0
        self._closing = contextlib.ExitStack()
        self.fail_over()

    def fail_over(self) -> None:
        self.live = self.base / f"node{next(_numbers)}"
        self.live.mkdir()
        self.restart()

    def restart(self) -> None:
        self.close()
        self.tree = self._closing.enter_context(contextlib.closing(FileTree(str(self.live))))
        materializer = VolumeMaterializer(self.tree, self.scope)
        found = protocol.VolumeInventory()
        for message in materializer.scan():
            found.receive(message)
        for change in protocol.diff_inventories(found, self.node._inventory(), self.node._read):
            materializer.apply(change)
        materializer.finish({}, None)
        self._view = self._closing.enter_context(serve_volume(self.live, self.method))
        self.root = self._view.root
        self.data = self._view.root / "data"
        self._capture(materializer.ledger)

    def reconnect(self) -> None:
        ledger = CaptureLedger()
        inventory = self.node._inventory()
        for path, entry in inventory.entries.items():
            ledger.put(LedgerEntry(entry, bytearray(inventory.hashes.get(path, b""))))
        self._capture(ledger)

    def _capture(self, ledger: CaptureLedger) -> None:
        self.engine = self._view.create_engine(self.tree, self.scope, ledger, 1 << 30, self._send)
        self._closing.callback(self.engine.close)
        self.commit()

    def _send(self, message: protocol.CaptureMessage) -> None:
        if isinstance(message, protocol.CapturedChange):
            self.batch.append(message)
        else:
            self.node.apply(self.batch)
            self.batch = []
            self.batches = self.batches + 1

    def commit(self) -> str:
        """Reach a consistency point, and return the report."""
        assert any(self.engine.capture_batch() for _ in range(20))
        return self.engine.status.error

    def close(self) -> None:
        self._closing.close()


@pytest.fixture
def service(tmp_path: Path, method: str) -> Iterator[RestartableVolume]:
    with contextlib.closing(RestartableVolume(tmp_path, method)) as made:
        yield made


def describe(top: Path) -> dict[str, Any]:
    """Return all that a program can observe below `top`, without using colla's code."""
    found = {path: path.lstat() for path in [top, *top.rglob("*")]}
    return {
        str(path.relative_to(top)): (
            status.st_mode,
            status.st_mtime_ns,
            path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes(),
            {
                name: os.getxattr(path, name, follow_symlinks=False)
                for name in os.listxattr(path, follow_symlinks=False)
            },
            sorted(str(other.relative_to(top)) for other in found if found[other].st_ino == status.st_ino),
        )
        for path, status in found.items()
    }


def overwrite(path: Path, data: bytes) -> None:
    with path.open("r+b") as file:
        file.write(data)


ACTIONS: dict[str, Callable[..., object]] = {
    "write": Path.write_bytes,
    "overwrite": overwrite,
    "mkdir": Path.mkdir,
    "remove": lambda path: shutil.rmtree(path) if stat.S_ISDIR(path.lstat().st_mode) else path.unlink(),
    "symlink": lambda path: path.symlink_to("/nowhere"),
    "chmod": lambda path, mode: path.chmod(mode | 0o700),
    "utime": lambda path, time: os.utime(path, ns=(0, time), follow_symlinks=False),
    "set": os.setxattr,
    "unset": os.removexattr,
    "rename": lambda path, other: path.rename(other),
    "link": lambda path, other: path.is_symlink() or os.link(path, other),
}
PATHS = st.sampled_from(["f", "g", "d", "e", "d/f", "d/e", "d/e/f", "d/\udcff é"]).map(Path)
NAMES = st.sampled_from(["user.id", "user.\udcfe=é"])
ARGUMENTS = {
    "write": [st.binary(max_size=9)],
    "overwrite": [st.binary(max_size=9)],
    "chmod": [st.integers(0, 0o1777)],
    "utime": [st.integers(-(2**31) * 10**9 + 10**9, 2**31 * 10**9 - 10**9)],
    "set": [NAMES, st.binary(max_size=200)],
    "unset": [NAMES],
    "rename": [PATHS],
    "link": [PATHS],
}
OPERATIONS = st.one_of(*(st.tuples(st.just(name), PATHS, *ARGUMENTS.get(name, [])) for name in ACTIONS))
ROUNDS = st.lists(st.lists(OPERATIONS, min_size=1, max_size=8), min_size=1, max_size=5)
START = [("mkdir", Path("d")), ("write", Path("f"), b"f"), ("write", Path("d/f"), b"d/f")]
EVERYTHING = [
    [("set", Path("f"), "user.id", b"\0\xff"), ("set", Path("d"), "user.id", b""), ("symlink", Path("e"))],
    [("link", Path("f"), Path("d/e")), ("utime", Path("e"), 5), ("utime", Path("d/f"), -(10**18) - 1)],
    [("overwrite", Path("d/e"), b"new"), ("utime", Path("d"), -7)],
]


def perform(top: Path, operations: list[Any]) -> None:
    for name, *arguments in operations:
        with contextlib.suppress(OSError):  # Many generated operations do not fit the tree.
            ACTIONS[name](
                *(top / argument if isinstance(argument, Path) else argument for argument in arguments)
            )


def check_rounds(base: Path, rounds: list[list[Any]], events: list[str], method: str = "freeze") -> None:
    with contextlib.closing(RestartableVolume(base, method)) as service:
        for operations, event in zip([START, *rounds], itertools.cycle(events)):
            perform(service.data, operations)
            assert not service.commit()
            before = describe(service.data)
            if event == "restart":  # These changes are never acknowledged.
                perform(service.data, [("set", Path("d"), "user.x", b""), ("link", Path("f"), Path("x"))])
                perform(service.data, [("remove", Path("d/f")), ("link", Path("g"), Path("d/f"))])
                perform(service.data, [("overwrite", Path("g"), b"lost")])
            getattr(service, event)()
            assert describe(service.data) == before
        service.fail_over()
        assert describe(service.data) == before


SLOW = {"deadline": None, "suppress_health_check": list(HealthCheck)}


@pytest.mark.extended
@settings(max_examples=60, **SLOW)
@given(ROUNDS, st.lists(st.sampled_from(["commit", "reconnect", "restart", "fail_over"]), min_size=1))
@example(EVERYTHING, ["restart"])
def test_generated_trees_survive_restarts_and_failovers(tmp_path, rounds, events):
    check_rounds(tmp_path, rounds, events)


@pytest.mark.extended
@only_tracking
@settings(max_examples=4, **SLOW)  # Each restart starts a process.
@given(ROUNDS)
@example(EVERYTHING)
def test_generated_trees_survive_restarts_with_tracking(tmp_path, method, rounds):
    check_rounds(tmp_path, rounds, ["commit", "reconnect", "restart"], method)


@pytest.mark.parametrize("method", ["touch_directory", "_update_groups", "_read_directory_times"])
def test_the_comparison_catches_a_mutation(tmp_path, monkeypatch, method):
    rounds = [*EVERYTHING, [("write", Path("g"), b"")]]
    check_rounds(tmp_path, rounds, ["commit"])
    monkeypatch.setattr(AttributeTracker, method, lambda *_, **__: None)
    with pytest.raises(AssertionError):
        check_rounds(tmp_path, rounds, ["commit"])


@pytest.mark.extended
@for_each_method
@settings(max_examples=2, phases=[Phase.explicit, Phase.generate], **SLOW)
@given(ROUNDS)
@example(EVERYTHING)
def test_generated_trees_survive_a_failover_of_the_real_sidecar(tmp_path, method, rounds):
    async def run() -> None:
        async with three_hosts(tmp_path / str(next(_numbers))) as (a, b, c):
            await a.become_primary(b)
            async with real_capture(a, method=method) as (data, replicated):
                for operations in [START, *rounds]:
                    perform(data, operations)
                    await replicated()
                before = describe(data)
                await b.become_primary(c)
            async with real_capture(b, method=method) as (data, replicated):
                await replicated()
                assert describe(data) == before and not b.data.capture_status(SERVICE).error

    asyncio.run(run())


@pytest.mark.extended
@for_each_method
def test_a_restart_keeps_hard_links_and_undoes_an_unacknowledged_one(service):
    perform(service.data, [*START, *itertools.chain(*EVERYTHING)])
    shutil.copy2(service.data / "f", service.data / "copy")
    service.commit()
    before = describe(service.data)
    inode = (service.data / "f").stat().st_ino
    service.restart()
    assert describe(service.data) == before and (service.data / "f").stat().st_ino == inode
    perform(service.data, [("remove", Path("copy")), ("link", Path("f"), Path("copy"))])
    service.restart()
    assert describe(service.data) == before


@pytest.mark.extended
@for_each_method
@pytest.mark.parametrize("program", ["colla", "tar"])
async def test_an_archive_restores_everything(service, tmp_path, program):
    perform(service.data, [*START, *itertools.chain(*EVERYTHING), ("utime", Path("d/f"), -(10**18))])
    os.utime(service.data / "d", (-1, -1))
    before = describe(service.data)
    target = tmp_path / "volume.tar"
    os.mkfifo(service.data / "d/pipe")
    os.utime(service.data / "d", (-1, -1))
    service.commit()

    async def read_volume() -> AsyncIterator[protocol.FileChange]:
        empty = protocol.VolumeInventory()
        for change in protocol.diff_inventories(empty, service.node._inventory(), service.node._read):
            yield change

    if program == "colla":
        await write_archive(target, read_volume(), {}, ["/data"])
    else:
        command = ["tar", "cf", target, "--xattrs", "--acls", "data"]
        await asyncio.to_thread(subprocess.run, command, cwd=service.root, check=True)
    service.node = InMemoryCaptureReceiver()
    with contextlib.closing(VolumeArchive(target, ["/data"], keep_owners=False)) as archive:
        service.node.apply([change async for change in archive.read_tree()])
    service.fail_over()
    assert describe(service.data) == before
    assert service.commit().startswith("/data/d/pipe is a socket, pipe or device")


def make_long_path(path: Path) -> None:
    path.joinpath(*["x" * 250] * 9).mkdir(parents=True)


def make_file(change: Callable[[Path], object]) -> Callable[[Path], object]:
    return lambda path: (path.touch(), change(path))


ROOT_ONLY = pytest.mark.skipif(os.geteuid() != 0, reason="only root can set this")


UNREPLICATED = [
    (os.mkfifo, "is a socket, pipe or device"),
    (lambda path: os.mknod(path, stat.S_IFSOCK), "is a socket, pipe or device"),
    (make_file(lambda path: path.chmod(0o4755)), "setuid or setgid"),
    (make_file(lambda path: os.link(path, path.with_name("a.tmp"))), "has a hard link"),
]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "make", "text"),
    [
        *(pytest.param("tracking", *case, marks=TRACKING.marks) for case in UNREPLICATED),
        *(("freeze", *case) for case in UNREPLICATED),
        # The tracking file system refuses these.
        ("freeze", make_file(lambda path: os.setxattr(path, "system.posix_acl_access", ACL)), "has an ACL"),
        ("freeze", make_long_path, "its path is too long"),
        pytest.param("freeze", make_file(lambda path: os.chown(path, 7, 7)), "has an owner", marks=ROOT_ONLY),
    ],
)
def test_what_is_not_replicated_is_reported_until_it_is_deleted(service, make, text):
    (service.data / "d").mkdir()
    make(service.data / "d/odd")
    for step in (service.commit, service.reconnect, service.fail_over, service.reconnect, service.fail_over):
        step()
        assert "/data/d/odd" in service.commit() and text in service.commit(), step
    shutil.rmtree(service.data / "d")
    assert not service.commit()
    service.fail_over()
    assert not service.commit()


@for_each_method
def test_sqlite_journals_cause_no_batch(service):
    with contextlib.closing(sqlite3.connect(service.data / "db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode=wal; create table a(x)")
        service.commit()
        batches = service.batches
        for name in ("other-journal", "a.tmp"):
            (service.data / name).touch()
            (service.data / name).unlink()
        service.commit()
        assert service.batches == batches
        db.execute("insert into a values (1)")
        (service.data / "db").chmod(0o640)
        service.commit()
        assert service.batches == batches + 1
        os.setxattr(service.data / "db", "user.id", b"7")
        (service.data / "db").chmod(0o660)
        service.commit()
        mtime_ns = service.data.stat().st_mtime_ns
    service.fail_over()
    assert service.data.stat().st_mtime_ns == mtime_ns
    assert os.getxattr(service.data / "db", "user.id") == b"7"
    assert stat.S_IMODE((service.data / "db").stat().st_mode) == 0o660


@pytest.mark.extended
@for_each_method
def test_attributes_outlast_a_node_that_cannot_store_them(service, monkeypatch):
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "not supported")

    perform(service.data, [*START, *EVERYTHING[0]])
    service.commit()
    with monkeypatch.context() as patch:
        patch.setattr(os, "setxattr", refuse)
        service.fail_over()
        (service.data / "f").write_bytes(b"changed")
        service.reconnect()
        assert "file system cannot store" in service.commit()
    service.fail_over()
    assert os.getxattr(service.data / "f", "user.id") == b"\0\xff" and not service.commit()


@for_each_method
def test_an_upgrade_keeps_and_replicates_the_attributes_on_disk(service):
    perform(service.data, [*START, *EVERYTHING[0]])
    service.commit()
    service.node.apply(
        [protocol.PathDeletion(path) for path in filter(is_attribute_file, service.node.entries)]
    )
    service.restart()
    service.fail_over()
    assert os.getxattr(service.data / "f", "user.id") == b"\0\xff" and not service.commit()


@pytest.mark.extended
@for_each_method
def test_records_without_their_marker_lose_no_data(service):
    perform(service.data, [*START, *itertools.chain(*EVERYTHING)])
    service.commit()
    written = [service.node.entries[b"data/f"], protocol.PageWrite(b"data/f", 0, b"old")]
    service.node.apply([protocol.PathDeletion(CURRENT_MARKER), *written])
    service.fail_over()
    assert [(service.data / name).read_bytes() for name in ("f", "d/e")] == [b"old", b"new"]
    assert "has a hard link" in service.commit()
    service.restart()
    assert "has a hard link" in service.commit()


@pytest.mark.extended
@for_each_method
def test_a_program_that_deletes_the_attribute_files_loses_nothing(service):
    perform(service.data, [*START, *itertools.chain(*EVERYTHING)])
    service.commit()
    before = describe(service.data)
    shutil.rmtree(service.root / ".colla")
    service.commit()
    service.fail_over()
    assert describe(service.data) == before and any(path.startswith(PREFIX) for path in service.node.entries)


@pytest.mark.parametrize(
    "record", [b'{"xattrs":{"security.capability":""}}', b'{"mtime_ns":1e99}', b'{"link":1}', b"[]", b"{"]
)
def test_forged_records_are_ignored(record):
    assert decode_records(b'{"format_version":2,"paths":{"data/f":%b}}' % record) == {}
