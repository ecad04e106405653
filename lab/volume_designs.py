"""Mounts a volume with today's design or with one copy, apart from a node, for `volume_gates` and tests.

Both servers are started and confined as for a pod. A *keeper* process stands in for the sidecar and the node:
it takes consistency points, syncs the store's log after each, and has the garbage collected every second.
Today's keeper is the real engine with the real store, without the socket between them. The other keeper reads
and verifies every version's changes over a second connection. The caller must be root in a mount namespace of
its own (see `enter_mount_namespace`).
"""

from __future__ import annotations

import abc
import contextlib
import ctypes
import json
import multiprocessing
import os
import select
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple

import blake3
import psutil

from colla.capture import tracking_mount
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.protocol import CapturedChange, CaptureMessage, ConsistencyPoint
from colla.capture.tracked_engine import TrackedEngine
from colla.capture.tracker import Tracker
from colla.environments import sandbox
from colla.model.volume import NO_POSITION
from colla.node.volumes.store import VolumeStore
from colla.volume_fs import rows, server
from colla.volume_fs.client import VolumeClient
from colla.volume_fs.reader import StoreReader

BYTES_MAX: Final = 1 << 40
COLLECT_INTERVAL_S: Final = 1.0
BATCH_CHANGES: Final = 256
MNT_DETACH: Final = 2
MS_RECURSIVE_PRIVATE: Final = 0x4000 | 1 << 18

_libc = ctypes.CDLL(None, use_errno=True)


def enter_mount_namespace() -> None:
    """Keep this process's mounts from outliving it."""
    if _libc.unshare(tracking_mount.CLONE_NEWNS) or _libc.mount(None, b"/", None, MS_RECURSIVE_PRIVATE, None):
        raise OSError(ctypes.get_errno(), "only root can make a mount namespace")


def build_command(
    bootstrap: str,
    method: str,
    live: Path,
    mount: Path,
    control: int,
    excluded: Sequence[str] = (),
    background: Sequence[str] = (),
) -> list[str]:
    """Return what `build_mount_command` returns, for the server that `bootstrap` starts."""
    config = server.StoreMountConfig(
        method=method,
        live=str(live),
        mount=str(mount),
        control=control,
        owners=method == tracking_mount.CURRENT,
        filter=(sandbox.build_seccomp_filter(os.uname().machine) or b"").hex(),
        folders=["data"],
        ignore=list(excluded),
        background=list(background),
        spare_bytes=64 << 20,
    )
    path = str(sandbox.get_import_root())
    if bootstrap == server.MOUNT_BOOTSTRAP:
        path += f":{Path(blake3.__file__).parents[1]}"
    return [str(sandbox.interpreter()), "-I", "-S", "-B", "-c", bootstrap, path, json.dumps(config)]


class KeeperSteps(NamedTuple):
    """What a keeper does, and the descriptor that becomes readable when the server has news."""

    take_point: Callable[[], None]
    collect_garbage: Callable[[], None]
    is_urgent: Callable[[], bool]
    descriptor: int


class MeasuredVolume(abc.ABC):
    """A volume in the directory `home`, whose files a program finds in `data`."""

    name: str
    bootstrap: str

    def __init__(self, home: Path, excluded: Sequence[str] = (), background: Sequence[str] = ()) -> None:
        self.home = home
        self.mount = home / "mount"
        self.data = self.mount / "data"
        self.live = home / "disk" / "live"
        self._rules = (excluded, background)
        self._keeper: multiprocessing.Process | None = None
        self._stack = contextlib.ExitStack()
        self.live.mkdir(parents=True, exist_ok=True)
        self.mount.mkdir(exist_ok=True)

    def start(self) -> None:
        """Mount the volume."""
        self.control, theirs = socket.socketpair()
        with theirs:
            places = (self.live, self.mount, theirs.fileno())
            command = build_command(self.bootstrap, tracking_mount.CURRENT, *places, *self._rules)
            launcher = subprocess.Popen(command, pass_fds=[theirs.fileno()], start_new_session=True)
        if launcher.wait():
            raise OSError("the volume could not be mounted")
        self._session = launcher.pid
        self._stack.callback(self._stop_server)
        self.data.mkdir(exist_ok=True)

    def find_server(self) -> psutil.Process:
        """Return the server's process, which the launcher has forked."""
        for pid in psutil.pids():
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(pid) == self._session:
                    return psutil.Process(pid)
        raise ProcessLookupError("the server has exited")

    def _stop_server(self) -> None:
        with contextlib.suppress(ProcessLookupError, psutil.NoSuchProcess):
            process = self.find_server()
            self.control.shutdown(socket.SHUT_RDWR)
            while process.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.01)
        self.control.close()
        _libc.umount2(bytes(self.mount), MNT_DETACH)

    def stop(self) -> None:
        """End the keeper and the server."""
        self._stack.close()

    def evict(self) -> None:
        """Remove the stopped volume's files from the page cache."""
        for path in self.list_disk_files():
            with path.open("rb") as file:
                os.fdatasync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def list_disk_files(self) -> list[Path]:
        """Return the files that the volume keeps on the disk."""
        return [path for path in (self.home / "disk").rglob("*") if path.is_file()]

    def measure_disk_bytes(self) -> int:
        """Return the space that those files take."""
        listing = subprocess.run(["du", "-sB1", self.home / "disk"], capture_output=True, check=False)
        return int(listing.stdout.split()[0])

    def measure_cpu_s(self) -> float:
        """Return the processor time of the server and the keeper so far."""
        pids = [self.find_server().pid, *([self._keeper.pid] if self._keeper else [])]
        threads = (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir())
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9

    @abc.abstractmethod
    def connect(self) -> None:
        """Connect to the server without taking points, which is enough to measure reads."""

    @abc.abstractmethod
    def _make_steps(self) -> KeeperSteps:
        """Connect to the server in the keeper's process."""

    def start_keeper(self, interval_s: float) -> None:
        """Take a consistency point after each rest of this length."""
        self._orders, theirs = multiprocessing.Pipe()
        self._keeper = multiprocessing.Process(target=self._keep, args=(theirs, interval_s), daemon=True)
        self._keeper.start()
        theirs.close()
        self._stack.callback(self._stop_keeper, self._keeper)
        self.wait_for_point()

    def _stop_keeper(self, keeper: multiprocessing.Process) -> None:
        keeper.kill()
        keeper.join()
        self._keeper = None

    def wait_for_point(self) -> list[float]:
        """Have everything stored, and return how many seconds each point took since the last call."""
        self._orders.send(None)
        durations_s: list[float] = self._orders.recv()
        return durations_s

    def _keep(self, orders: Connection, interval_s: float) -> None:
        steps = self._make_steps()
        durations_s = []
        due_s = collected_s = time.monotonic()
        while True:
            timeout_s = 0.0 if steps.is_urgent() else max(0.0, due_s - time.monotonic())
            ready = select.select([orders.fileno(), steps.descriptor], [], [], timeout_s)[0]
            if ready == [steps.descriptor] and not steps.is_urgent():
                continue
            began_s = time.monotonic()
            steps.take_point()
            durations_s.append(time.monotonic() - began_s)
            if began_s - collected_s > COLLECT_INTERVAL_S:
                collected_s = began_s
                steps.collect_garbage()
            due_s = time.monotonic() + interval_s
            if orders.fileno() in ready:
                orders.recv()
                orders.send(durations_s)
                durations_s = []


class TrackedVolume(MeasuredVolume):
    """Today's design: plain files behind the tracking file system, and a store."""

    name = "today"
    bootstrap = tracking_mount.MOUNT_BOOTSTRAP

    def connect(self) -> None:
        self._stack.callback(Tracker(self.control, str(self.mount)).close)

    def _make_steps(self) -> KeeperSteps:
        store = VolumeStore(self.home / "disk" / "store" / "store.db")
        waiting: list[CapturedChange] = []

        def send(message: CaptureMessage) -> None:
            if isinstance(message, CapturedChange):
                waiting.append(message)
            if len(waiting) >= BATCH_CHANGES or isinstance(message, ConsistencyPoint):
                with store.transaction():
                    store.write(waiting, BYTES_MAX)
                    waiting.clear()
                    if isinstance(message, ConsistencyPoint):
                        store.commit(NO_POSITION)
            if isinstance(message, ConsistencyPoint):
                store.sync()

        def take_point() -> None:
            while not engine.capture_batch():
                pass

        def collect_garbage() -> None:
            while store.collect_garbage([store.metadata.head.number]):
                pass

        tracker = Tracker(self.control, str(self.mount))
        tree = FileTree(str(self.live), True)
        scope = VolumeScope(["data"], [])
        engine = TrackedEngine(tree, scope, CaptureLedger(), BYTES_MAX, send, lambda _: "ok", tracker)
        return KeeperSteps(take_point, collect_garbage, lambda: engine.is_urgent, engine.change_descriptor)


class StoredVolume(MeasuredVolume):
    """The design with one copy."""

    name = "one copy"
    bootstrap = server.MOUNT_BOOTSTRAP

    @property
    def store(self) -> Path:
        """The store's file."""
        return self.live / rows.STORE_FILE

    def connect(self) -> None:
        self.client = VolumeClient(self.control, str(self.mount))
        self._stack.callback(self.client.close)

    def _make_steps(self) -> KeeperSteps:
        self.connect()
        self.client.set_limit(BYTES_MAX)
        reader = StoreReader(rows.connect(str(self.store)))
        version = reader.read_head().version
        log = os.open(f"{self.store}-wal", os.O_RDONLY)

        def take_point() -> None:
            nonlocal version
            if (number := self.client.take_point(contextlib.nullcontext).number) != version:
                os.fdatasync(log)
                for _ in reader.read_changes(version, number):
                    pass
                version = number

        def is_urgent() -> bool:
            while select.select([self.client], [], [], 0)[0]:
                self.client.read_messages()
            return False

        return KeeperSteps(
            take_point, lambda: self.client.retain([], version), is_urgent, self.client.fileno()
        )
