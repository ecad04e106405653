"""The node's side of the session with a replica's capture sidecar (see `colla.capture.protocol`).

The node materializes the volume into the live directories, stores the change batches that the sidecar sends,
and issues flush barriers for the output gate.

Invariants:
- Changes are accepted only while this node is primary, and never again once the volume has reached a state
  that this replica did not write.
- A batch gets the next segment number when it is complete. A batch that changes nothing gets none.
- During a trial (`trial.py`), nothing is stored until it is committed.
- A batch for which this node has no room is discarded, and no barrier completes until a new session has
  stored the program's files. That is no failure of the volume replica.
- Everything that the sidecar sends is untrusted input.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TypeVar

from colla.capture import protocol
from colla.capture.protocol import (
    CapturedChange,
    CaptureStatus,
    MalformedMessageError,
    VolumeInventory,
    encode,
)
from colla.core.contract.effects import LocalEvent
from colla.core.contract.events import (
    ReplicaMaterialized,
    ReplicaProgressed,
    VolumeTransferProgressed,
    WriteAcknowledged,
)
from colla.model.errors import CollaError
from colla.model.ids import ReplicaId, short_id
from colla.model.volume import VolumeBallot, VolumeBlocker, VolumePosition, add_reserve
from colla.node.volumes.ingest.import_channel import ImportChannel
from colla.node.volumes.ingest.size_limit import send_size_limits
from colla.node.volumes.ingest.trial import ReleaseMarker, VolumeTrial, read_marker
from colla.node.volumes.live_scrub import LiveScrub, ScrubSession
from colla.node.volumes.mount.write_allowance import AllowanceSender
from colla.node.volumes.replica import invariants
from colla.node.volumes.replica.progress_meter import ProgressMeter
from colla.node.volumes.replica.volume_replica import SESSION_ERRORS, StorageRole, VolumeReplica
from colla.node.volumes.replication import wire
from colla.node.volumes.replication.chunk_transfer import ChunkTransfer
from colla.node.volumes.storage.store import CorruptPageError, NoRoomError, VolumeVersion, diff_inventories
from colla.node.watchdog import ROUND_S
from colla.tasks import race

log = logging.getLogger(__name__)

RETRY_FIRST_S = 0.02
RETRY_MAX_S = 1.0
GATE_CLOSED_S_MAX = 15
"""How long a response waits at a closed output gate. This is longer than removing a dead voter takes."""
LAST_BATCH_TIMEOUT_S = 10.0
"""How long to wait for data that is still in the socket after the replica has exited."""
NOTICE_INTERVAL_S = 60.0
LOSSES_MAX = 3
"""A sidecar is reported if it ends this many sessions within `LOSS_WINDOW_S`, until it sends its status."""
LOSS_WINDOW_S = 600.0
"""How long an ended session counts toward `LOSSES_MAX`."""
SIDECAR_FAILING = (
    "Its capture sidecar keeps failing, so new writes are not saved. If the kernel kills the sidecar, raise "
    "the memory in [limits]."
)
NO_ROOM = "the nodes that store the volume have no room for the service's latest writes"
BULK_BYTES = 1 << 20
"""A batch with this much content makes the volume lag if it takes `BULK_LAG_S` to be committed."""
LARGE_VOLUME_BYTES = 32 << 20
"""A volume of this size also lags if a flush barrier takes `CAPTURE_LAG_S`. A smaller one is quickly read."""
BULK_LAG_S = 0.4
CAPTURE_LAG_S = 0.6
LARGE_BODY_LAG_S = 1.0
"""How long the volume counts as lagging after the program has received a piece of a large request body."""
GATE_POLL_S = 0.25
LOCAL_COMMIT_S_MAX = 0.1
"""How long the next flush barrier waits for the previous one to reach this disk."""
GROUP_COMMIT_S_MAX = 0.01
"""How long the next flush barrier then waits for the previous one to reach a quorum.

Without a limit, a write would wait for two round trips to a distant standby, and a stalled one would stop the
capture.
"""
BACKGROUND_BACKLOG_S = 0.2
"""The pre-copy of background files queues less than that of an upload, and so gives way to it."""
SUPERSEDED = VolumeBlocker("overwritten")

T = TypeVar("T")


class VolumeOverLimitError(CollaError):
    """The program's writes were not saved, because they exceed the volume's size or its nodes' room."""


class SidecarSocket:
    """The Unix socket connection to a capture sidecar, the process that reports a replica's file changes.

    Methods raise `OSError` or `MalformedMessageError`. This class avoids asyncio streams, which would discard
    the sidecar's last batch if a barrier is sent just after the sidecar exits.
    """

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        self.pending: deque[protocol.CaptureMessage] = deque()
        self._frames = protocol.CaptureFrameDecoder()
        self._loop = asyncio.get_running_loop()
        self._send_lock = asyncio.Lock()

    async def receive(self) -> protocol.CaptureMessage:
        """Return the sidecar's next message. Raises `ConnectionResetError` if it has closed the socket."""
        while not self.pending:
            await asyncio.sleep(0)  # Yield, so that a busy sidecar cannot starve the event loop.
            if not (data := await self._loop.sock_recv(self.socket, wire.PART_BYTES)):
                raise ConnectionResetError("the capture sidecar closed the connection")
            self.pending.extend(self._frames.feed(data))
        return self.pending.popleft()

    async def send(self, frames: bytes) -> None:
        """Send already encoded messages (`frames`) to the process that reports a replica's file changes."""
        async with self._send_lock:
            await self._loop.sock_sendall(self.socket, frames)

    async def send_unless_closed(self, frames: bytes) -> None:
        """Send like `send`, but ignore a closed socket, whose remaining messages must still be read."""
        with contextlib.suppress(ConnectionError):
            await self.send(frames)


class ChangeIngest:
    """Stores one replica's file changes in its volume, and holds its responses until they are replicated.

    The changes come from the replica's capture sidecar, a process that watches its files. This object exists
    from the replica's launch until some time after its exit.
    """

    def __init__(
        self,
        transfer: ChunkTransfer,
        scrub: LiveScrub,
        get_socket_path: Callable[[], Awaitable[str]],
        replica: ReplicaId,
        trial: VolumeTrial | None = None,
    ) -> None:
        """Create the ingest. Nothing is captured until `resume` is called.

        Args:
            transfer: Pre-copies background files, and leads to this node's stored copy of the volume.
            scrub: Compares the program's files with that copy.
            get_socket_path: Returns the socket path of the process that reports file changes, or raises
                `CollaError`.
            replica: The replica, for the events that report the progress of materializing its volume.
            trial: The trial to which the replica belongs, until it has been committed.
        """
        self.trial = trial
        self._is_discarding = trial is not None
        """Whether the changes of the current connection are discarded."""
        self.volume_replica = volume_replica = transfer.volume_replica
        self._transfer = transfer
        self._scrub = scrub
        self._precopy_request: bytes | None = None
        self._replica = replica
        self._meter = ProgressMeter(partial(volume_replica.context.post, ReplicaProgressed(replica)))
        captured = VolumeTransferProgressed(volume_replica.service, volume_replica.context.node)
        self._capture_meter = ProgressMeter(partial(volume_replica.context.post, captured))
        self.capture_status: CaptureStatus | None = None
        self.sidecar_bytes_max = 0
        """The limit that the connected sidecar enforces, or 0 if it has not reported one."""
        self.imports = ImportChannel(volume_replica)
        """The channel of the current connection, which is usable while `sidecar_bytes_max` is set."""
        self.finished = False
        """Whether the replica has exited and no more changes will arrive."""
        self.expects_heartbeats = False
        """Whether the program has been started. Until then, the sidecar may rightly wait for a long time."""
        self._heartbeat = asyncio.Event()
        self._is_waiting_for_sidecar = False
        self._sidecar_waits = 0
        """How many times the session has begun to wait for the sidecar."""
        self._get_socket_path = get_socket_path
        self._path = ""
        self._generation = volume_replica.generation
        self._session: asyncio.Task[None] | None = None
        self._connected = self._ending = self._ended = False
        self._requested_barrier = self._sent_barrier = self._completed_barrier = self._failed_barrier = (
            self._startup_barrier
        ) = 0
        """Sequence numbers of flush barriers."""
        self._ledger = invariants.ReleaseLedger()
        self._problem = ""
        self._barrier_segment = 0
        """The newest segment at the time when the last barrier completed."""
        self._acknowledged_segment = volume_replica.head.position.number
        self._last_notice_s = float("-inf")
        self._losses_s: deque[float] = deque(maxlen=LOSSES_MAX)
        self._failing_since_s: float | None = None
        """Since when sessions have been failing while a barrier is pending, in seconds since boot."""
        self.replacement_search = asyncio.Lock()
        """Lets one upload at a time search the store for the file that it replaces, so that writes go on."""
        self._pending_since_s = self._bulk_since_s = math.inf
        """When the oldest pending barrier was requested, and the oldest uncommitted bulk write was known."""
        self._large_body_since_s = self._large_body_s = -math.inf
        """When the program received the first and the latest piece of its current large request bodies."""
        self.write_request_s = -math.inf
        """When the program last received an HTTP request that may write, in seconds of `time.monotonic()`."""
        self._last_entry_bytes = 0
        self._batch_bytes = self._bulk_segment = 0
        """The content in the open batch, and the newest segment that had `BULK_BYTES` of it."""
        self._batch_page_bytes = 0
        self.allowance = AllowanceSender(volume_replica)

    @property
    def superseded(self) -> bool:
        """Whether the running program's files are outdated, because the volume was changed from elsewhere.

        That happens if another node wrote to the volume, or if it was restored, deleted or found corrupt,
        after this object was created. The program's writes are then no longer accepted, and its responses are
        not released.
        """
        return self._generation != self.volume_replica.generation

    def resume(self) -> None:
        """Start a background task that stores the running program's file changes in the volume.

        This does nothing unless this node is the volume's primary, or if the task is already running.
        """
        if self.volume_replica.role is StorageRole.PRIMARY and (
            self._session is None or self._session.done()
        ):
            self._acknowledged_segment = (
                self._acknowledged_segment or self.volume_replica.head.position.number
            )
            self._session = self.volume_replica.fenceable_tasks.spawn_restarting(
                partial(self._run_sessions, self.volume_replica.ballot)
            )

    def on_replica_ready(self) -> None:
        """Note that the program has finished starting, and ask for its writes so far to be captured.

        The node counts the writes that were acknowledged to clients, to report what a failover may have lost.
        These startup writes are excluded from that count. Nothing happens if a response has already requested
        a capture.
        """
        self.expects_heartbeats = True
        self.allowance.close_reserve(self)
        if not self._requested_barrier:
            self._startup_barrier = self._request_barrier()

    async def end(self) -> None:
        """Store the last file changes of a program that has exited, and stop receiving changes from it.

        This waits up to 10 seconds for changes that are still in the socket. If this node is still the
        volume's primary, it then flushes the volume to disk. Finally it sets `finished`.
        """
        volume_replica = self.volume_replica
        self._ending = True
        await volume_replica.wait_until(lambda: not self._connected, LAST_BATCH_TIMEOUT_S)
        if self._session is not None and self._session.cancel():
            await asyncio.wait([self._session])
        try:
            if volume_replica.role is StorageRole.PRIMARY and not self.finished:
                await volume_replica.refresh_and_sync()
        except CollaError as error:
            volume_replica.on_session_failed(error)
        self.finished = True
        volume_replica.notify_waiters()

    async def commit_trial(self, marker: ReleaseMarker) -> None:
        """Store all changes of the trial together with `marker`, and wait until a quorum has them.

        Raises:
            CollaError: `volume_unavailable`, like `wait_replicated`. The changes may then have been stored.
        """
        assert self.trial is not None
        self.trial.marker = marker
        self.volume_replica.notify_waiters()
        await wait_at_gate(
            self.volume_replica,
            self._generation,
            lambda: not self._is_discarding or self._ended or self.finished,
        )
        await self.wait_for_release()
        if await read_marker(self.volume_replica) != marker:
            raise CollaError("volume_unavailable", "the service exited before its writes were stored")
        self.trial = None
        self.volume_replica.notify_waiters()

    # -- liveness -------------------------------------------------------------------------------------------

    async def wait_for_heartbeat(self) -> None:
        """Wait for the sidecar's next heartbeat, or for a whole round in which none could be expected.

        That is so while this node does not read from the sidecar, as when its own disk or link is slow.
        """
        self._heartbeat.clear()
        while not self._heartbeat.is_set():
            waits_before = self._sidecar_waits
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._heartbeat.wait(), ROUND_S)
            has_waited = self._is_waiting_for_sidecar or self._sidecar_waits != waits_before
            if not (has_waited and self.expects_heartbeats):
                return

    async def _wait_for_sidecar(self, operation: Awaitable[T]) -> T:
        """Await a socket operation that only the sidecar can delay."""
        self._sidecar_waits += 1
        self._is_waiting_for_sidecar = True
        try:
            return await operation
        finally:
            self._is_waiting_for_sidecar = False

    # -- output gate ----------------------------------------------------------------------------------------

    async def wait_for_trial(self) -> None:
        """Wait until the program's trial is committed, if it has one that holds its output.

        Raises:
            CollaError: `volume_unavailable` if the trial ends in another way.
        """
        if self.trial is not None and self.trial.holds_output:
            await wait_at_gate(self.volume_replica, self._generation, lambda: not self.trial or self.finished)
            if self.trial:
                raise CollaError("volume_unavailable", "the new version did not pass its release")

    def find_gate_blocker(self) -> VolumeBlocker | None:
        """Return why the running program must not get requests or send responses now, or None if it may.

        Traffic is blocked while this node has no valid lease as the volume's primary, or after the volume was
        changed from elsewhere, because the program could then answer from outdated data.
        """
        return self.volume_replica.gate.find_blocker(self.volume_replica.context.boot_s()) or (
            SUPERSEDED if self.superseded else None
        )

    @property
    def barrier_age_s(self) -> float:
        """How long the oldest pending flush barrier has been waiting, in seconds, or 0 if there is none."""
        return max(0.0, time.monotonic() - self._pending_since_s)

    @property
    def lacks_room(self) -> bool:
        """Whether the program has written more than this node or a quorum could store."""
        return self.volume_replica.has_refused or self.volume_replica.is_quorum_full

    @property
    def is_over_limit(self) -> bool:
        """Whether the program's files exceed the volume's size or its nodes' room, so no write is saved."""
        return self.lacks_room or bool(self.capture_status and self.capture_status.code == "over_limit")

    @property
    def lag_since_s(self) -> float:
        """When the current lag began, in seconds of `time.monotonic()`, or infinity if there is none.

        The volume lags if a response would have to wait long because much data is being written, read or
        sent. That shows only after a delay, so the lag counts from the first sign of its cause. Small writes
        never make a small volume lag, however long their replication takes, so a partition does not release
        its reads. A volume that is over its limit lags until it fits again, and counts as having always
        lagged, because a read that waited for it would fail.
        """
        if self.is_over_limit:
            return -math.inf
        now_s = time.monotonic()
        is_large = self.volume_replica.head.totals.size_bytes >= LARGE_VOLUME_BYTES
        is_bulk_late = self._has_uncommitted_bulk and now_s - self._bulk_since_s > BULK_LAG_S
        return min(
            self._large_body_since_s if now_s - self._large_body_s < LARGE_BODY_LAG_S else math.inf,
            self._bulk_since_s if is_bulk_late else math.inf,
            self._pending_since_s if is_large and self.barrier_age_s > CAPTURE_LAG_S else math.inf,
        )

    @property
    def _has_uncommitted_bulk(self) -> bool:
        is_committed = not self._bulk_segment or self.volume_replica.gate.confirmed >= self._bulk_segment
        return self._batch_bytes >= BULK_BYTES or not is_committed

    def on_large_body(self) -> None:
        """Note that the program is receiving a large request body right now."""
        now_s = time.monotonic()
        if now_s - self._large_body_s >= LARGE_BODY_LAG_S:
            self._large_body_since_s = now_s
        self._large_body_s = now_s

    async def prepare_write(self, size_bytes: int, deletion: object | None = None) -> None:
        """Renew a short allowance before a request reaches the program. A `deletion` opens the reserve."""
        admitted_bytes = sum(spool.reserved_bytes for spool in self.volume_replica.spools)
        if self.allowance.is_short_of(max(size_bytes, admitted_bytes)):
            if deletion is not None:
                self.allowance.open_reserve(deletion)
            with contextlib.suppress(CollaError):  # The output gate reports the same to the client.
                await self.volume_replica.measure_room()
                await self.allowance.update()
                await self.wait_captured()  # The sidecar handles its messages in order.

    async def wait_for_release(self, *, exempt_before_s: float = -math.inf) -> None:
        """Call `wait_replicated`, and halt the volume replica if it returns early. All output passes here."""
        volume_replica = self.volume_replica
        with self._ledger.hold(volume_replica.context.boot_s()) as output:
            await self.wait_replicated(exempt_before_s=exempt_before_s)
        with volume_replica.halt_on_violation():
            synced = volume_replica.synced.position
            invariants.check_release(
                output, volume_replica.gate, synced, is_relaxed_read=exempt_before_s > -math.inf
            )

    async def wait_replicated(self, *, exempt_before_s: float = -math.inf) -> None:
        """Wait until a quorum of the volume's nodes stores all file changes that the program has made.

        The caller holds back a response of the program until then, so that a failover cannot lose data that a
        client has seen.

        Args:
            exempt_before_s: A valid lease is enough during a lag that began before this time of
                `time.monotonic()`. This is only for reads (`relaxed_reads.py`).

        Raises:
            CollaError: `volume_unavailable` if this node stops being primary or the writes cannot be stored.
        """
        volume_replica = self.volume_replica

        def may_skip() -> bool:
            is_exempt = self.lag_since_s < exempt_before_s
            return is_exempt and not volume_replica.gate.lost and not self.find_gate_blocker()

        if may_skip() or not await self.wait_captured(may_skip):
            return
        number = self._barrier_segment

        def is_committed() -> bool:
            return volume_replica.gate.confirmed >= number and not self.find_gate_blocker()

        while not is_committed() or volume_replica.gate.lost:
            if may_skip():
                return
            await wait_at_gate(volume_replica, self._generation, lambda: is_committed() or may_skip())
        if number > self._acknowledged_segment:
            self._acknowledged_segment = number
            volume_replica.context.post(WriteAcknowledged(volume_replica.service))

    async def wait_captured(self, may_skip: Callable[[], bool] = lambda: False) -> bool:
        """Wait until this node's store has all file changes that the program has made, and return True.

        Return False as soon as `may_skip` is true. Raises `CollaError` like `wait_replicated`.
        """
        barrier = self._request_barrier()

        def is_answered() -> bool:
            return (
                max(self._completed_barrier, self._failed_barrier) >= barrier or self._ended or self.finished
            )

        while not is_answered():
            if may_skip():
                return False
            await wait_at_gate(
                self.volume_replica, self._generation, lambda: is_answered() or may_skip(), needs_quorum=False
            )
        if self._completed_barrier < barrier and not self._ended:
            if self.is_over_limit and may_skip():
                return False
            if self._failed_barrier < barrier:
                raise CollaError("volume_unavailable", "the service exited before its writes were stored")
            error_type = VolumeOverLimitError if self.is_over_limit else CollaError
            raise error_type("volume_unavailable", self._problem)
        return True

    def _request_barrier(self) -> int:
        """Return the number of the next flush barrier. All callers share it until it is sent."""
        if self._requested_barrier <= max(self._sent_barrier, self._failed_barrier):
            self._requested_barrier += 1
            self._pending_since_s = min(self._pending_since_s, time.monotonic())
            self.volume_replica.notify_waiters()
        return self._requested_barrier

    async def _send_barriers(self, connection: SidecarSocket) -> None:
        """Send the requested barriers. Writes that arrive during a commit share the next (group commit)."""
        volume_replica = self.volume_replica

        def is_stored_here() -> bool:
            is_answered = max(self._completed_barrier, self._failed_barrier) >= self._sent_barrier
            return is_answered and volume_replica.synced.position.number >= self._barrier_segment

        def is_committed() -> bool:
            return volume_replica.gate.confirmed >= self._barrier_segment

        try:
            while True:
                self._sent_barrier = self._requested_barrier
                self._ledger.sent_barrier = self._sent_barrier
                if self._sent_barrier > self._completed_barrier:
                    await connection.send(encode(protocol.FlushBarrier(self._sent_barrier)))
                    await volume_replica.wait_until(is_stored_here, LOCAL_COMMIT_S_MAX)
                    await volume_replica.wait_until(is_committed, GROUP_COMMIT_S_MAX)
                await volume_replica.wait_until(lambda: self._requested_barrier > self._sent_barrier)
        except ConnectionError:
            await asyncio.Future()  # Messages that the sidecar sent before closing must still be read.

    async def _precopy_background(self, connection: SidecarSocket) -> None:
        while await self.volume_replica.wait_until(lambda: self._precopy_request is not None):
            data = self._precopy_request
            try:
                await (
                    self._transfer.precopy(data, BACKGROUND_BACKLOG_S)
                    if data
                    else self._transfer.wait_precopied()
                )
            except CollaError as error:
                # The content then travels with its batch, which reports if it does not fit either.
                if error.code != "disk_full":
                    raise
            self._precopy_request = None
            await connection.send_unless_closed(encode(protocol.PrecopyDone()))

    # -- the session ----------------------------------------------------------------------------------------

    async def _run_sessions(self, ballot: VolumeBallot) -> None:
        volume_replica = self.volume_replica
        pause_s = RETRY_FIRST_S
        while volume_replica.ballot == ballot and not (self._ending or self._ended or self.superseded):
            try:
                async with volume_replica.write_lock:
                    await self._connect(ballot)
            except (MalformedMessageError, CorruptPageError) as error:
                self._failed_barrier = self._requested_barrier
                self._problem = f"the service's writes cannot be stored: {error}"
                self._notice(f"The service's writes cannot be stored: {error}")
                volume_replica.notify_waiters()
            except SESSION_ERRORS as error:
                log.debug("volume of %s: capture session failed: %r", short_id(volume_replica.service), error)
                volume_replica.on_session_failed(error)
                if isinstance(error, ConnectionResetError | BrokenPipeError):
                    self._on_sidecar_lost()
                self._on_session_failed()
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, RETRY_MAX_S)

    def _on_sidecar_lost(self) -> None:
        """Report a sidecar that keeps ending its sessions. One that the kernel kills cannot do so itself."""
        self._losses_s.append(now_s := self.volume_replica.context.boot_s())
        if self._ending or sum(now_s - at_s < LOSS_WINDOW_S for at_s in self._losses_s) < LOSSES_MAX:
            return
        status = self.capture_status or CaptureStatus("")
        if SIDECAR_FAILING not in status.error:
            self._on_message(
                CaptureStatus(status.mode, status.reason, f"{status.error} {SIDECAR_FAILING}".strip())
            )

    def _on_session_failed(self) -> None:
        """Fail pending barriers if sessions keep failing.

        The gate stays open, so no other timeout applies.
        """
        if self._requested_barrier <= self._completed_barrier:
            return
        now_s = self.volume_replica.context.boot_s()
        capture_error = self.capture_status.error if self.capture_status else ""
        self._failing_since_s = self._failing_since_s or now_s
        if now_s - self._failing_since_s >= GATE_CLOSED_S_MAX:
            self._failed_barrier = self._requested_barrier
            self._problem = capture_error or "the service's writes cannot be captured"
            self.volume_replica.notify_waiters()

    async def _connect(self, ballot: VolumeBallot) -> None:
        volume_replica = self.volume_replica
        self._is_discarding = self.trial is not None and self.trial.marker is None
        self._path = self._path or await self._get_socket_path()
        connection = SidecarSocket()
        self._connected = True
        self._meter.begin_attempt()
        try:
            await asyncio.get_running_loop().sock_connect(connection.socket, self._path)
            hello = await self._wait_for_sidecar(connection.receive())
            self._heartbeat.set()
            if not isinstance(hello, protocol.SidecarHello):
                raise MalformedMessageError("the sidecar did not start with a hello message")
            await volume_replica.run(volume_replica.store.discard)
            await volume_replica.refresh_and_sync()
            unrepaired = volume_replica.unrepaired
            corrupt = volume_replica.store.corrupt_pages
            listed = set(corrupt)
            cached_version = volume_replica.cached_version
            volume_replica.cached_version = None
            if hello.materialized:
                await self._send(
                    connection,
                    (
                        await volume_replica.build_inventory(volume_replica.head, invalidate_corrupt=True)
                    ).to_messages(),
                )
            else:
                volume_replica.end_refusal()
                self.allowance.open_reserve(self)
                await self._materialize(
                    connection, volume_replica.head, from_warm_cache=cached_version == volume_replica.head
                )
            volume_replica.context.post(ReplicaMaterialized(self._replica))
            # If no other node has a corrupt page, the live directories still do. Reconnecting compares them
            # with the store and restores it.
            new_corruption = volume_replica.wait_until(
                lambda: volume_replica.unrepaired != unrepaired and set(corrupt) - listed
            )
            await race(
                self._listen(connection, ballot),
                self._send_barriers(connection),
                self.allowance.run(),
                self._precopy_background(connection),
                self.imports.run(connection.send_unless_closed),
                send_size_limits(
                    volume_replica, lambda: self.sidecar_bytes_max, connection.send_unless_closed
                ),
                self._scrub.run(
                    ScrubSession(
                        connection.send_unless_closed,
                        lambda: not (self.trial or volume_replica.has_refused),
                        self.wait_captured,
                    )
                ),
                new_corruption,
                # The sidecar believes that the node has what it discarded, until a new connection compares.
                volume_replica.wait_until(lambda: self._is_discarding and self.trial and self.trial.marker),
            )
        finally:
            connection.socket.close()
            self.imports.close()
            self.sidecar_bytes_max = 0
            self.imports = ImportChannel(volume_replica)
            self._connected = False
            self._batch_bytes = 0
            self._batch_page_bytes = 0
            self._precopy_request = None
            volume_replica.notify_waiters()

    async def _send(self, connection: SidecarSocket, messages: Iterator[protocol.CaptureMessage]) -> None:
        while frames := await self.volume_replica.run(lambda: wire.encode_batch(messages)):
            await self._wait_for_sidecar(connection.send(frames))
            self._heartbeat.set()
            self._meter.advance()

    async def _materialize(
        self, connection: SidecarSocket, head: VolumeVersion, *, from_warm_cache: bool
    ) -> None:
        wanted = await self.volume_replica.build_inventory(
            head, invalidate_corrupt=False, on_progress=self._meter.advance
        )
        existing = VolumeInventory()
        while True:
            message = await connection.receive()
            if (
                isinstance(message, protocol.FileEntry)
                and (same := wanted.entries.get(message.path)) == message
            ):
                message = same or message  # Most entries are equal, and sharing them saves much memory.
            if existing.receive(message):
                break
            self._meter.advance()
        if self.trial is not None and self.trial.has_files:
            if self.trial.is_broken:
                raise MalformedMessageError("the files of the release command are no longer current")
            await connection.send(encode(protocol.StartWorkload()))
            return
        if from_warm_cache:
            await self._send(connection, protocol.vouch_for_unread_files(existing, wanted))
        await self.volume_replica.run(partial(self._scrub.invalidate_corrupt, existing))
        if head.position.number:
            async for portion in self.volume_replica.read(head, diff_inventories(existing, wanted)):
                await connection.send(b"".join(map(encode, portion)))
                self._meter.advance()
        await connection.send(encode(protocol.StartWorkload(fresh=not head.position.number)))

    async def _listen(self, connection: SidecarSocket, ballot: VolumeBallot) -> None:
        while not self._ended:
            message = await self._wait_for_sidecar(connection.receive())
            if isinstance(message, protocol.WriteCount):
                await self.allowance.on_count(message.written_bytes, connection.send_unless_closed)
            elif isinstance(message, CapturedChange | protocol.ConsistencyPoint):
                if self._is_discarding:
                    continue
                batch = [message]
                while (
                    connection.pending
                    and isinstance(batch[-1], CapturedChange)
                    and isinstance(connection.pending[0], CapturedChange | protocol.ConsistencyPoint)
                ):
                    batch.append(connection.pending[0])
                    connection.pending.popleft()
                try:
                    await self._ingest_changes(batch, ballot)
                except NoRoomError:
                    await self.volume_replica.refuse_batch()
                    await race(self._skip_refused_batch(connection, batch[-1]), self._wait_for_room())
                    self._request_barrier()  # The next session compares the files. This shows if they fit.
                    return
            else:
                self._on_message(message)

    async def _skip_refused_batch(self, connection: SidecarSocket, last: protocol.CaptureMessage) -> None:
        """Discard the rest of a batch after its message `last`, and fail all barriers until files change."""
        is_complete = isinstance(last, protocol.ConsistencyPoint)
        while True:
            message = await self._wait_for_sidecar(connection.receive())
            if isinstance(message, CapturedChange | protocol.ConsistencyPoint):
                if is_complete:
                    return
                is_complete = isinstance(message, protocol.ConsistencyPoint)
            elif isinstance(message, protocol.FlushBarrierAck):
                self._on_message(protocol.FlushBarrierAck(message.number, NO_ROOM))
            elif isinstance(message, protocol.WriteCount):
                await self.allowance.on_count(message.written_bytes, connection.send_unless_closed)
            elif not isinstance(message, protocol.WorkloadExited):  # That would acknowledge every barrier.
                self._on_message(message)

    async def _wait_for_room(self) -> None:
        volume_replica = self.volume_replica
        while not await volume_replica.wait_until(lambda: volume_replica.has_gained_room, RETRY_MAX_S):
            pass

    async def _ingest_changes(
        self, batch: list[CapturedChange | protocol.ConsistencyPoint], ballot: VolumeBallot
    ) -> None:
        volume_replica = self.volume_replica
        bytes_max = add_reserve(volume_replica.context.bytes_max(volume_replica.service))
        if not self._has_uncommitted_bulk:
            self._bulk_since_s = min(time.monotonic(), self._pending_since_s)
        self._batch_bytes += sum(map(self._measure_content_bytes, batch))
        self._batch_page_bytes += sum(
            len(change.data) for change in batch if isinstance(change, protocol.PageWrite)
        )
        self.allowance.is_batch_open = True
        head = await volume_replica.write(partial(self._store_batch, batch, ballot, bytes_max))
        self._batch_bytes += volume_replica.store.renamed_entries * protocol.PAGE_BYTES
        if self._batch_bytes >= BULK_BYTES:
            self._capture_meter.advance()
        if isinstance(batch[-1], protocol.ConsistencyPoint):
            if self._batch_bytes >= BULK_BYTES:
                self._bulk_segment = head.position.number
            self._batch_bytes = 0
            volume_replica.quorum_room.note_batch(self._batch_page_bytes, head.totals.size_bytes)
            self._batch_page_bytes = 0
            self.allowance.is_batch_open = False
        volume_replica.advance(head)

    def _measure_content_bytes(self, change: CapturedChange | protocol.ConsistencyPoint) -> int:
        """Return how much the next change counts toward `BULK_BYTES`. A copy follows its file's entry."""
        if isinstance(change, protocol.FileEntry):
            self._last_entry_bytes = change.size
        if isinstance(change, protocol.FileCopy):
            return self._last_entry_bytes + protocol.PAGE_BYTES
        return len(change.data) if isinstance(change, protocol.PageWrite) else 0

    def _store_batch(
        self,
        batch: list[CapturedChange | protocol.ConsistencyPoint],
        ballot: VolumeBallot,
        bytes_max: int,
        capacity_bytes: int,
    ) -> VolumeVersion:
        """Write changes to the store and commit them at a consistency point. Runs on the store's thread."""
        store = self.volume_replica.store
        head = store.metadata.head
        if self.volume_replica.ballot != ballot:
            return head  # Fenced: the start of this batch may have been discarded.
        with store.transaction():
            changes = [change for change in batch if isinstance(change, CapturedChange)]
            if (trial := self.trial) is not None and trial.marker is not None:
                changes.append(trial.marker.to_entry())
            store.write(changes, capacity_bytes)
            tally = store.open_version.totals
            # A correct sidecar stops at the limit, but within a batch a new file may arrive before the file
            # that it replaces is deleted.
            allowed = max(bytes_max, head.totals.size_bytes) * (
                2 if isinstance(batch[-1], CapturedChange) else 1
            )
            if bytes_max and tally.size_bytes > allowed:
                raise MalformedMessageError("the data exceeds the `size` limit in [volume]")
            if isinstance(batch[-1], CapturedChange):
                return head
            if tally == head.totals:
                store.discard()
                return head
            return store.commit(VolumePosition(ballot, head.position.number + 1))

    def _on_message(self, message: protocol.CaptureMessage) -> None:
        match message:
            case protocol.SidecarHeartbeat():
                self.expects_heartbeats = True
                self._heartbeat.set()
            case protocol.FlushBarrierAck(number, problem) if number <= self._sent_barrier:
                self._failing_since_s = None
                self._pending_since_s = time.monotonic() if self._requested_barrier > number else math.inf
                if problem:
                    self._failed_barrier = number
                    self._problem = problem
                else:
                    self.volume_replica.end_refusal()
                    self._completed_barrier = number
                    self._ledger.on_flushed(number, self.volume_replica.head.position.number)
                    self._barrier_segment = self.volume_replica.head.position.number
                    if number == self._startup_barrier:
                        self._acknowledged_segment = self._barrier_segment
            case protocol.PrecopyData(data) if self._precopy_request is None:
                self._precopy_request = data
            case protocol.SizeLimit(bytes_max):
                self.sidecar_bytes_max = bytes_max
            case protocol.ImportResult():
                self.imports.on_result(message)
            case protocol.ScrubResponse():
                self._scrub.on_result(message)
            case protocol.WorkloadExited():
                self._ended = True
                self._ledger.on_exited(self.volume_replica.head.position.number)
                self._barrier_segment = self.volume_replica.head.position.number
            case CaptureStatus(error=capture_error):
                if capture_error and (
                    self.capture_status is None or capture_error != self.capture_status.error
                ):
                    self._notice(capture_error)
                self.capture_status = message
            case _:
                raise MalformedMessageError(f"unexpected {type(message).__name__} message")
        self.volume_replica.notify_waiters()

    def _notice(self, text: str) -> None:
        context = self.volume_replica.context
        if context.boot_s() - self._last_notice_s >= NOTICE_INTERVAL_S:
            self._last_notice_s = context.boot_s()
            context.notify(LocalEvent("volume_capture_failed", text, self.volume_replica.service))


async def wait_at_gate(
    volume_replica: VolumeReplica,
    generation: int,
    predicate: Callable[[], bool],
    *,
    needs_quorum: bool = True,
) -> None:
    """Wait until `predicate` is true, but fail if this node may no longer answer as the volume's primary.

    It is used to wait for writes to be captured or replicated before they are acknowledged.

    Args:
        volume_replica: This node's stored copy of the volume.
        generation: The value of `volume_replica.generation` when the caller began. That counter changes when
            the data is replaced by a state that was not written here.
        needs_quorum: Whether `predicate` depends on the standbys.

    Raises:
        VolumeOverLimitError: The standbys that are needed have no room for the newest state.
        CollaError: `volume_unavailable` if the primary lease is lost, the data is replaced, or this node has
            been forbidden to send responses for 15 seconds, for example for lack of a quorum.
    """
    reason: VolumeBlocker | None = None
    closed_s = 0.0

    def decided() -> bool:
        nonlocal reason
        if volume_replica.generation != generation or volume_replica.gate.lost:
            reason = volume_replica.gate.blocker or SUPERSEDED
        return bool(reason) or predicate()

    while not reason and not await volume_replica.wait_until(decided, GATE_POLL_S):
        size_bytes = volume_replica.head.totals.size_bytes
        is_refused = volume_replica.quorum_room.is_refusing(volume_replica.authorized_peers, size_bytes)
        if needs_quorum and is_refused and volume_replica.is_quorum_full and not predicate():
            raise VolumeOverLimitError("volume_unavailable", NO_ROOM)
        blocker = volume_replica.gate.find_blocker(volume_replica.context.boot_s())
        closed_s = closed_s + GATE_POLL_S if blocker else 0
        if closed_s >= GATE_CLOSED_S_MAX:
            reason = blocker
    if reason:
        raise CollaError("volume_unavailable", reason.describe())
