"""The capture sidecar: the process that runs beside a stateful workload and captures its file changes.

It is the only colla process that touches the workload's files. It speaks `protocol` to the node and a line
protocol to its `supervisor`. It first writes the volume to disk (`materialize`) and then captures changes
(`engine`); this module schedules both. The sidecar keeps only its `stat_cache` between connections, and it
neither reads nor locks files while no node is connected. It uses only the standard library.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import json
import math
import os
import resource
import select
import socket
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from ..attribute_files import is_attribute_file
from .engine import CaptureEngine
from ..file_import import FileImporter
from ..file_tree import (
    CaptureLedger,
    FileTree,
    LedgerEntry,
    VolumeScope,
    format_path,
    make_stamp,
)
from .freezing_engine import FreezingEngine
from ..landlock import apply_landlock, apply_seccomp
from .materialize import VolumeMaterializer
from ..private_mounts import make_undumpable, to_path
from ..protocol import (
    DATA_BYTES_MAX,
    HEARTBEAT_INTERVAL_S,
    LINGER_S,
    BlockHashes,
    CaptureFrameDecoder,
    CaptureMessage,
    CaptureStatus,
    FileEntry,
    FlushBarrier,
    FlushBarrierAck,
    ImportRequest,
    MalformedMessageError,
    PageWrite,
    PathDeletion,
    PrecopyDone,
    ScrubRequest,
    ScrubResponse,
    SidecarHeartbeat,
    SidecarHello,
    SizeLimit,
    StartWorkload,
    VolumeInventory,
    WorkloadExited,
    WriteAllowance,
    encode,
)
from ..scrub_reader import read_for_scrub
from ..stat_cache import StatCache, StatCacheWriter
from ..supervisor import SidecarConfig
from ..tracked_engine import TrackedEngine
from ..tracker import Tracker

WORKLOAD_EXIT_FD: Final = 0
"""Standard input, which becomes readable when the workload has exited."""
BACKGROUND_CPU_SPACING: Final = 10
"""The idle time before a batch that no barrier waits for, as a multiple of the last batch's CPU time."""
BACKGROUND_DELAY_S_MAX: Final = 60.0
ACTIVE_WINDOW_S = 1.0
"""How long after a write the sidecar polls quickly."""
ACTIVE_POLL_S = 0.05
"""The poll interval within `ACTIVE_WINDOW_S` of a write."""
IDLE_POLL_S = 2.0
"""The poll interval at other times."""
STALLED_S_MAX: Final = 20.0
"""The final batch is abandoned if the node reads nothing for this many seconds."""
FAILURE_BACKOFF_S: Final = 1.0
SEND_BYTES: Final = 256 << 10


class NodeDisconnectedError(Exception):
    """The connection to the node was closed or replaced by a newer one."""


class SidecarConnection:
    """A connection to the node, as seen by the sidecar (the process that reports a volume's file changes).

    The constructor accepts it from `listener`. Methods raise `NodeDisconnectedError` when the connection ends
    or the node opens a new one. Methods that receive also raise `MalformedMessageError`.
    """

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._socket, _ = listener.accept()
        self._socket.setblocking(False)
        self._frames = CaptureFrameDecoder()
        self._unsent = bytearray()
        self.received: deque[CaptureMessage] = deque()
        self._progress_due_s = math.inf

    def close(self) -> None:
        self._socket.close()

    def send(self, message: CaptureMessage) -> None:
        """Queue a message for the node. Once 256 KiB are queued, this blocks until all of it is sent."""
        self._unsent += encode(message)
        if len(self._unsent) >= SEND_BYTES:
            self.flush()
        self.report_progress()

    def begin_work(self) -> None:
        """Start the time after which `report_progress` sends a heartbeat.

        Short work sends none, because that would hide a part which fails its probe.
        """
        self._progress_due_s = time.monotonic() + HEARTBEAT_INTERVAL_S

    def report_progress(self) -> None:
        """Send a heartbeat if the work since `begin_work` takes long."""
        if time.monotonic() >= self._progress_due_s:
            self._unsent += encode(SidecarHeartbeat())
            self.flush()
            self.begin_work()

    def flush(self) -> None:
        """Block until all queued messages for the node are written to the socket.

        Raises `NodeDisconnectedError` if the node disconnects or opens a new connection, or if it reads
        nothing for 20 seconds and the service's program has exited.
        """
        while self._unsent:
            try:
                del self._unsent[: self._socket.send(self._unsent)]
            except BlockingIOError:
                reconnecting, writable, _ = select.select([self._listener], [self._socket], [], STALLED_S_MAX)
                if reconnecting or (not writable and has_workload_exited()):
                    raise NodeDisconnectedError from None
            except ConnectionError:
                raise NodeDisconnectedError from None

    def wait(self, timeout_s: float, *files: int) -> bool:
        """Send the queued messages, and then wait for data from the node or for one of `files` to be
        readable.

        `files` are file descriptors. Complete messages that arrive are appended to `received`.

        Returns:
            False if `timeout_s` seconds passed without either.
        """
        self.flush()
        ready = select.select(
            [self._socket.fileno(), self._listener.fileno(), *files], [], [], max(0.0, timeout_s)
        )[0]
        if self._listener.fileno() in ready:
            raise NodeDisconnectedError
        if self._socket.fileno() in ready:
            try:
                data = self._socket.recv(DATA_BYTES_MAX)
            except ConnectionError:
                data = b""
            if not data:
                raise NodeDisconnectedError
            self.received += self._frames.feed(data)
        return bool(ready)

    def receive(self, wait_after_exit: bool) -> CaptureMessage:
        """Block until the node's next message arrives, and return it.

        Args:
            wait_after_exit: What to do once the service's program has exited. If False, this raises
                `NodeDisconnectedError` at once. If True, it does so only after 20 seconds without data.
        """
        while not self.received:
            has_activity = self.wait(STALLED_S_MAX, *(() if wait_after_exit else (WORKLOAD_EXIT_FD,)))
            if not (has_activity and wait_after_exit) and has_workload_exited():
                raise NodeDisconnectedError
        return self.received.popleft()


def has_workload_exited() -> bool:
    """Return whether the service's program, whose file changes this process captures, has exited.

    The parent process signals that by closing this process's standard input, which also happens if it dies.
    """
    return bool(select.select([WORKLOAD_EXIT_FD], [], [], 0)[0])


class CaptureSidecar:
    """The main loop of the capture sidecar, the process that runs beside a workload with a volume.

    It first writes the volume's files to disk, and then sends the workload's file changes to the node.
    """

    def __init__(self, config: SidecarConfig, materialized: bool, listener: int, supervisor: int) -> None:
        self._config = config
        self._materialized = materialized
        self._listener = socket.socket(fileno=listener)
        self._supervisor = socket.socket(fileno=supervisor).makefile("rwb")
        self._tree = FileTree(config["root"], config.get("owners", False))
        self._scope = VolumeScope(config["folders"], config["ignore"], config.get("background", ()))
        tracking = config.get("tracking")
        self._control = socket.socket(fileno=tracking[0]) if tracking else None
        self._mounted_tree = FileTree(tracking[1], config.get("owners", False)) if tracking else self._tree
        """Where imports are written. The kernel's caches would hide a write behind the mount."""
        self._conflict_remark = ""
        self._boot = config.get("boot", "")
        self._ledger: CaptureLedger | None = None
        """The ledger of the last connection, whose verified stamps are saved when the workload has exited."""
        self._cache_writer = StatCacheWriter(self._tree, self._boot)

    def call_supervisor(self, command: str) -> str:
        """Send a one-line command, such as `freeze` or `thaw`, to the parent process, and return its reply.

        The parent (the supervisor) controls the service's processes. If it is gone, this process exits with
        code 1, because it could no longer tell whether the service is running.
        """
        with contextlib.suppress(ConnectionError):
            self._supervisor.write(" ".join(command.split())[:1000].encode(errors="replace") + b"\n")
            self._supervisor.flush()
            if answer := self._supervisor.readline():
                return answer.decode().strip()
        sys.exit(1)

    def run(self) -> None:
        """Write the volume's files to disk, and then report their changes to the node until the service
        exits.

        If the node disconnects, or a disk error interrupts the reporting, this waits for the next connection
        and continues there. It gives up, and tells its parent process why, if the files cannot be written at
        first or the volume's directory is deleted.
        """
        while self._wait_for_node():
            with (
                contextlib.closing(SidecarConnection(self._listener)) as connection,
                contextlib.suppress(NodeDisconnectedError),
            ):
                try:
                    connection.send(SidecarHello(self._materialized))
                    self._capture_changes(
                        connection,
                        self._receive_inventory(connection)
                        if self._materialized
                        else self._materialize(connection),
                    )
                    break
                except (OSError, MalformedMessageError) as error:
                    if not self._materialized:
                        self.call_supervisor(f"failed its volume could not be written to disk: {error}")
                        return
                    if self._tree.is_deleted():
                        self.call_supervisor("failed its volume directory on this node was deleted")
                        return
                    self._report_failure(connection, error)
                    if has_workload_exited():
                        break
        if self._ledger is not None:
            self.call_supervisor("ended")  # This exits if the workload has only lost its supervisor.
            self._cache_writer.save_last(self._ledger)
        self.call_supervisor("done")

    def _wait_for_node(self) -> bool:
        """Wait for the node to connect. Return False if the workload has exited and no node is coming."""
        select.select([self._listener.fileno(), WORKLOAD_EXIT_FD], [], [])
        if has_workload_exited() and not self._materialized:
            return False
        return bool(select.select([self._listener], [], [], LINGER_S)[0])

    def _report_failure(self, connection: SidecarConnection, error: Exception) -> None:
        """Report an error to the node and back off. The next connection compares all files again."""
        message = f"The volume cannot be saved: {error}. Check the disk of the node that runs the service."
        # Those of the connection to the node never get here, so these errors come from the mount's server.
        if isinstance(error, ConnectionError) or getattr(error, "errno", 0) == errno.ENOTCONN:
            message = (
                "The volume cannot be saved, because the server of its file system does not answer. If that "
                "process has died, colla restarts the service."
            )
        connection.send(CaptureStatus("tracking" if self._control else "freeze", error=message))
        connection.flush()
        select.select([WORKLOAD_EXIT_FD], [], [], FAILURE_BACKOFF_S)

    def _materialize(self, connection: SidecarConnection) -> CaptureLedger:
        materializer = VolumeMaterializer(
            self._tree, self._scope, self._boot, is_tracked=self._control is not None
        )

        def report_progress(entry: FileEntry) -> None:
            # An entry may be listed twice, so an early one can show the node that a long scan is advancing.
            connection.send(entry)
            connection.flush()

        for message in materializer.scan(report_progress):
            connection.send(message)
        while isinstance(
            message := connection.receive(wait_after_exit=False),
            FileEntry | PageWrite | PathDeletion | BlockHashes,
        ):
            materializer.apply(message)
        if not isinstance(message, StartWorkload):
            raise MalformedMessageError(f"expected a file change, got {type(message).__name__}")
        if message.fresh:
            materializer.clear()
        if conflicts := materializer.finish(self._config.get("seeds", {}), self._config.get("artifact")):
            more = f" and {len(conflicts) - 3} more" if len(conflicts) > 3 else ""
            self._conflict_remark = (
                "; these files keep the program's changes instead of the deployed version: "
                f"{', '.join(map(format_path, conflicts[:3]))}{more}"
            )
        return materializer.ledger

    def _receive_inventory(self, connection: SidecarConnection) -> CaptureLedger:
        self._ledger = None
        gc.collect()  # Reference cycles of the previous engine would keep a second ledger in memory.
        inventory = VolumeInventory()
        ledger = CaptureLedger()
        while not inventory.receive(connection.receive(wait_after_exit=True)):
            pass
        while inventory.entries:
            path, entry = inventory.entries.popitem()
            if self._scope.covers(path):
                ledger.put(LedgerEntry(entry, bytearray(inventory.hashes.pop(path, b""))))
        self._restore_stamps(ledger)
        return ledger

    def _restore_stamps(self, ledger: CaptureLedger) -> None:
        """Give a stamp to each entry whose file has the node's hashes according to the stat cache."""
        cache = StatCache.load(self._tree, self._boot)
        # The engine reads the files that this misses, and reports those that it cannot read.
        with contextlib.suppress(PermissionError):
            for path, found in self._tree.walk(enter=self._scope.includes) if cache.is_loaded else ():
                known = ledger.entries.get(path)
                stamp = make_stamp(found)
                if (
                    known is not None
                    and cache.get_hashes(stamp) == bytes(known.hashes)
                    and self._scope.includes(path)
                    and self._tree.make_entry(path, found) == known.entry
                ):
                    ledger.put(LedgerEntry(known.entry, known.hashes, stamp, verified=True))

    def _create_engine(self, connection: SidecarConnection, ledger: CaptureLedger) -> CaptureEngine:
        common = self._tree, self._scope, ledger, self._config["bytes_max"], connection.send
        if self._control is None:
            return FreezingEngine(*common, self.call_supervisor)
        return TrackedEngine(*common, self.call_supervisor, Tracker(self._control, self._mounted_tree.root))

    def _capture_changes(self, connection: SidecarConnection, ledger: CaptureLedger) -> None:
        self._ledger = ledger
        capture = self._create_engine(connection, ledger)
        capture.on_progress = connection.report_progress
        if not self._materialized:
            self._materialized = True
            self.call_supervisor("laid")
        importer = FileImporter(self._mounted_tree, self._scope, ledger, capture.background)
        with contextlib.closing(capture), contextlib.closing(importer):
            connection.send(SizeLimit(capture.bytes_max))
            connection.flush()
            scheduler = CaptureScheduler(
                capture, connection, self._get_remark, importer, partial(self._scrub, capture)
            )
            probe_due_s = 0.0
            while not has_workload_exited():
                connection.begin_work()
                if time.monotonic() >= probe_due_s:
                    self._probe_write_path(connection)
                    probe_due_s = time.monotonic() + HEARTBEAT_INTERVAL_S
                scheduler.step()
                self._config["bytes_max"] = capture.bytes_max  # The next connection starts with it.
                self._cache_writer.save_if_due(ledger)
            # Standard input also closes if the supervisor dies while the workload is still writing.
            self.call_supervisor("ended")
            capture.background.finish()
            complete = capture.capture_batch(workload_exited=True)
            scheduler.send_status()
            if complete:
                connection.send(WorkloadExited())
            connection.flush()

    def _probe_write_path(self, connection: SidecarConnection) -> None:
        """Send a heartbeat if all parts answer. This blocks for as long as one of them hangs."""
        # The kernel never caches this call, so it reaches whatever serves the volume's file system.
        os.statvfs(self._mounted_tree.root)
        if self.call_supervisor("probe"):
            connection.send(SidecarHeartbeat())
            connection.flush()

    def _scrub(self, capture: CaptureEngine, request: ScrubRequest) -> ScrubResponse:
        """Read a part of a file, unless it may differ from the node's copy even after a flush barrier."""
        path = request.path
        if not self._scope.includes(path) or is_attribute_file(path) or capture.background.is_pending(path):
            return ScrubResponse()
        return read_for_scrub(self._tree, request)

    def _get_remark(self) -> str:
        error = self._cache_writer.error
        return self._conflict_remark + (
            error and f"; starts are slow because no stat cache is saved: {error}"
        )


class CaptureScheduler:
    """Decides when a volume's file changes are next collected and sent to the node.

    It does so promptly when the node asks, and otherwise periodically.
    """

    def __init__(
        self,
        capture: CaptureEngine,
        connection: SidecarConnection,
        get_remark: Callable[[], str],
        importer: FileImporter,
        scrub: Callable[[ScrubRequest], ScrubResponse],
    ) -> None:
        self._importer = importer
        self._scrub = scrub
        self._capture = capture
        self._connection = connection
        self._get_remark = get_remark
        self._barrier: int | None = None
        self._due_s = 0.0
        """When the next batch is due even without a barrier, in seconds of `time.monotonic()`."""
        self._last_status: CaptureStatus | None = None

    def step(self) -> None:
        """Run one iteration of the loop that sends a volume's file changes to the node.

        If a collection is due, because the node asked for all writes so far or the periodic timer expired,
        this sends all changes and answers the request if it can. It then sleeps until the next poll, a
        message from the node, or the service's exit.
        """
        capture = self._capture
        connection = self._connection
        while connection.received:
            message = connection.received.popleft()
            if isinstance(message, PrecopyDone):
                capture.background.awaits_ack = False
            elif isinstance(message, ImportRequest):
                capture.allow_writes()
                connection.send(self._importer.handle(message))
                connection.flush()
            elif isinstance(message, ScrubRequest):
                connection.send(self._scrub(message))
            elif isinstance(message, SizeLimit):
                capture.bytes_max = message.bytes_max
                self._due_s = 0.0
                connection.send(message)
            elif isinstance(message, WriteAllowance):
                capture.set_allowance(message)
            elif isinstance(message, FlushBarrier):
                self._barrier = message.number
            else:
                raise MalformedMessageError(f"expected a flush barrier, got {type(message).__name__}")
        is_due = self._barrier is not None or time.monotonic() >= self._due_s
        if is_due or capture.should_verify_stamps or capture.is_urgent:
            self._capture_batch()
        else:
            capture.poll()
        connection.flush()  # The acknowledgment of a barrier must not wait for background work.
        capture.background.step()
        background_s = capture.background.next_step_in_s
        poll_s = min(ACTIVE_POLL_S, background_s) if self._barrier is None else 0.0
        if connection.wait(poll_s, WORKLOAD_EXIT_FD) or self._barrier is not None:
            return
        if background_s >= IDLE_POLL_S and time.monotonic() - capture.last_write_at > ACTIVE_WINDOW_S:
            left_s = self._due_s - time.monotonic()
            connection.wait(
                left_s if 0 < left_s < IDLE_POLL_S and capture.dirty else IDLE_POLL_S,
                WORKLOAD_EXIT_FD,
                max(capture.change_descriptor, WORKLOAD_EXIT_FD),
            )

    def _capture_batch(self) -> None:
        capture = self._capture
        began_s = time.process_time()
        complete = capture.capture_batch()
        self.send_status()
        if self._barrier is not None and (complete or capture.error):
            self._connection.send(FlushBarrierAck(self._barrier, capture.error))
            self._barrier = None
        rest_s = max(capture.rest_s, BACKGROUND_CPU_SPACING * (time.process_time() - began_s))
        self._due_s = time.monotonic() + min(rest_s, BACKGROUND_DELAY_S_MAX)

    def send_status(self) -> None:
        """Tell the node how file changes are being captured and of any error, unless it already knows."""
        status = self._capture.status
        status = CaptureStatus(status.mode, status.reason + self._get_remark(), status.error, status.code)
        if status != self._last_status:
            self._last_status = status
            self._connection.send(status)


def main() -> None:
    """Run the capture sidecar, the process that reports changes in a service's volume to the node.

    Its settings are JSON in the first command-line argument. It first confines itself with seccomp or
    Landlock if they say so.
    """
    config, materialized, listener, supervisor = json.loads(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    if "private" in config:
        make_undumpable()
        line = socket.socket(fileno=supervisor)
        live, mounted = map(to_path, socket.recv_fds(line, 1, 2)[1])
        line.detach()
        config |= {"root": live, "tracking": (config["tracking"][0], mounted)}
    if config.get("filter"):
        apply_seccomp(config["filter"])
    if "fence" in config:
        apply_landlock(config["fence"], 0)
    CaptureSidecar(config, materialized, listener, supervisor).run()
