"""Manages all volume replicas on this node.

The manager performs the core's `VolumeEffect`s, serves the replication streams that the core has authorized,
and is the interface for the rest of the node. Each service has a directory with its store file. If the
service has run here, that directory also holds the live directories, which only the capture sidecar inspects.

Invariants:
- The effects for one volume replica are performed in order, but a fence takes effect as soon as it is
  requested.
- A store that has snapshots is never deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, assert_never

from colla.capture.protocol import CaptureStatus, MalformedMessageError
from colla.core.contract.effects import (
    BecomePrimary,
    DropVolumeReplica,
    FenceVolume,
    FetchVolumeState,
    LocalEvent,
    ReplicateFromPrimary,
    ReplicateToStandbys,
    SaveBranch,
    SetOutputGate,
    VolumeEffect,
)
from colla.core.contract.events import (
    CoreRequest,
    VolumeContentsChanged,
    VolumeOperationFailed,
    VolumeOperationSucceeded,
)
from colla.core.volumes.requests import SuspendProgram
from colla.environments.runtime import ABANDONED_PREFIX, remove_tree
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ReplicaId, ServiceId, short_id
from colla.model.volume import NO_POSITION, GateState, VolumeBlocker, VolumePosition
from colla.node.links import LinkStream
from colla.node.storage.durable_files import path_exists
from colla.node.volumes.account import SALVAGED_DIRECTORY, VolumeAccount
from colla.node.volumes.ingest.change_ingest import NO_ROOM, ChangeIngest
from colla.node.volumes.ingest.size_limit import write_capture_memory, write_size_limit
from colla.node.volumes.ingest.trial import VolumeTrial
from colla.node.volumes.live_scrub import LiveScrub
from colla.node.volumes.replica.budget import NodeBudget
from colla.node.volumes.replica.fencing import make_fenced_error, run_fenceable
from colla.node.volumes.replica.volume_replica import (
    CORRUPT_STORE_FILE,
    HALTED,
    SESSION_ERRORS,
    STORE_FILE,
    StorageRole,
    VolumeContext,
    VolumeReplica,
)
from colla.node.volumes.replication import segments as replication
from colla.node.volumes.replication import wire
from colla.node.volumes.replication.chunk_transfer import ChunkTransfer
from colla.node.volumes.snapshots.history import VolumeHistory
from colla.node.volumes.snapshots.volume_histories import VolumeHistories
from colla.node.volumes.storage.store import NoRoomError
from colla.node.volumes.transfer.read_view import ReadView
from colla.node.volumes.warm_cache import (
    LIVE_DIRECTORY,
    WarmCache,
    remove_untrusted_caches,
    revoke_stat_cache,
)
from colla.platforms.files import sync_directory
from colla.tasks import BackgroundTasks

log = logging.getLogger(__name__)

TEMPORARY_PREFIX = "spare-"
"""The name prefix of directories that are being staged or deleted. They are removed at startup."""
ENDED_REPLICAS_MAX = 1024
"""How many ended replicas are remembered, because their responses may still be in flight."""
OPEN_TIMEOUT_S = 10.0
STREAMS_MAX = 48
"""How many streams one volume replica serves concurrently."""
COMMIT_WAIT_S = 3.0
CAPTURE_WAIT_S = 10.0
SUSPEND_S = 600.0

AwaitedVolumeEffect = (
    FenceVolume | FetchVolumeState | ReplicateFromPrimary | BecomePrimary | SaveBranch | DropVolumeReplica
)


class VolumeManager:
    """Owns this node's copies of service volumes, and does the I/O to store and replicate them.

    The core (the node's state machine) decides which node is primary, and directs this class through
    `perform`.
    """

    def __init__(
        self, directory: Path, context: VolumeContext, submit: Callable[[CoreRequest], Awaitable[Any]]
    ) -> None:
        self._directory = directory
        self._context = context
        self._submit = submit
        self._volume_replicas: dict[ServiceId, VolumeReplica] = {}
        self._transfers: dict[ServiceId, ChunkTransfer] = {}
        self.histories = VolumeHistories(
            lambda service: self._locks[service].locked(), self._delete_if_unused
        )
        self._locks: defaultdict[ServiceId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._scrubs: dict[ServiceId, LiveScrub] = {}
        self._suspension_locks: defaultdict[ServiceId, asyncio.Lock] = defaultdict(asyncio.Lock)
        """The core keeps one suspension per service, so the end of a repair's would also end a restore's."""
        self._fence_counts: Counter[ServiceId] = Counter()
        self._replication_targets: dict[ServiceId, ReplicateToStandbys] = {}
        self._senders: defaultdict[ServiceId, dict[NodeId, asyncio.Task[None]]] = defaultdict(dict)
        self._streams: Counter[ServiceId] = Counter()
        self._ingests: dict[ReplicaId, ChangeIngest] = {}
        self._latest_ingest: dict[ServiceId, ChangeIngest] = {}
        self._background = BackgroundTasks()
        self._warm_caches: dict[ServiceId, WarmCache] = {}
        self._accounts: dict[ServiceId, VolumeAccount] = {}
        self.budget = NodeBudget(directory, context.contributed_bytes, self.histories.release)
        self._background.spawn_restarting(self.budget.run)
        self._loop = asyncio.get_running_loop()
        for left in (
            *directory.glob(f"{TEMPORARY_PREFIX}*"),
            *directory.glob(f"[0-9a-f]*/{TEMPORARY_PREFIX}*"),
        ):
            self._background.spawn(_delete(left))

    async def close(self) -> None:
        """Stop all writes and replication of the volumes on this node and close their files, at shutdown."""
        self.fence_all()
        await self._background.cancel_and_wait()
        for volume_replica in list(self._volume_replicas.values()):
            await volume_replica.fenceable_tasks.cancel_and_wait()
            try:
                await self.get_history(volume_replica.service).save(with_clock=True)
            except CollaError as error:
                name = short_id(volume_replica.service)
                log.warning("volume of %s: cannot store its snapshots: %s", name, error)
            await volume_replica.close()

    def get_volume_replica(self, service: ServiceId) -> VolumeReplica:
        """Return the object for this node's copy of the service's volume, creating it on first use.

        This does not touch the disk, and the node need not store the volume. The result's `exists` tells
        whether it has an open file.
        """
        if service not in self._volume_replicas:
            self._volume_replicas[service] = VolumeReplica(
                service, self._directory / service.hex(), self._context, self.budget
            )
            self._transfers[service] = ChunkTransfer(self._volume_replicas[service])
            history = self.histories.add(self._volume_replicas[service])
            account = VolumeAccount(history, partial(self._is_idle, service), self._delete_now)
            self._accounts[service] = account
            self.budget.consumers[service] = account
            self._background.spawn_restarting(account.run)
            self._scrubs[service] = LiveScrub(
                self._volume_replicas[service],
                lambda: self._background.spawn(self._restart_to_repair(service)),
            )
            self._background.spawn_restarting(self._volume_replicas[service].watch_disk)
            self._background.spawn_restarting(partial(self.histories.maintain, history))
        return self._volume_replicas[service]

    def get_chunk_transfer(self, service: ServiceId) -> ChunkTransfer:
        """Return the object that pre-copies content to the standbys of the service's volume."""
        return self._transfers[self.get_volume_replica(service).service]

    def services(self) -> tuple[ServiceId, ...]:
        """Return the services whose volume is stored and open on this node."""
        return tuple(
            service for service, volume_replica in self._volume_replicas.items() if volume_replica.exists
        )

    @property
    def context(self) -> VolumeContext:
        """The node's facilities that volume replicas use."""
        return self._context

    @property
    def sent_bytes(self) -> int:
        """How much the volume replicas have sent to other nodes since this node started."""
        return self._context.upload.sent_bytes

    # -- snapshots ------------------------------------------------------------------------------------------

    def get_history(self, service: ServiceId) -> VolumeHistory:
        """Return the object that holds this node's snapshots of the service's volume."""
        return self.histories.get(self.get_volume_replica(service).service)

    async def open_all(self) -> bool:
        """Open every store on the disk, including those of volumes that the core has forgotten.

        Returns:
            False if one has failed that a later attempt may open.
        """
        is_complete = True
        for path in await asyncio.to_thread(lambda: sorted(self._directory.glob(f"[0-9a-f]*/{STORE_FILE}"))):
            try:
                await self.open_existing(ServiceId(bytes.fromhex(path.parent.name)))
            except (CollaError, ValueError) as error:
                log.warning("cannot read the snapshots in %s: %s", path, error)
                if isinstance(error, CollaError) and error.code != "format_too_old":
                    is_complete = False
        return is_complete

    async def _delete_if_unused(self, volume_replica: VolumeReplica) -> None:
        """Delete a store that was kept only for snapshots that are now gone."""
        async with self._locks[volume_replica.service]:
            is_empty = (
                volume_replica.head.position == NO_POSITION
                and not self.get_history(volume_replica.service).entries
            )
            if is_empty and volume_replica.role is StorageRole.FENCED:
                await self._drop(volume_replica)
                self._context.post(VolumeContentsChanged(volume_replica.service, volume_replica.contents))

    # -- the core's effects ---------------------------------------------------------------------------------

    def perform(self, effect: VolumeEffect) -> None:
        """Start a volume operation that the node's state machine requested, and return immediately.

        Changes to whether responses may be sent, and to the list of standbys, apply at once. The other
        operations, such as becoming primary or copying a peer's data, run one at a time for each volume and
        post a success or failure event. A request to stop writes and replication (`FenceVolume`) also
        interrupts the running operation.
        """
        volume_replica = self.get_volume_replica(effect.service)
        if isinstance(effect, SetOutputGate):
            if volume_replica.violation is not None:
                return
            volume_replica.gate = effect.gate
            if effect.gate.confirmed >= 0:
                volume_replica.mark_committed(VolumePosition(effect.gate.ballot, effect.gate.confirmed))
            volume_replica.notify_waiters()
        elif isinstance(effect, ReplicateToStandbys):
            self._replication_targets[volume_replica.service] = effect
            self._update_senders(volume_replica)
        elif isinstance(effect, AwaitedVolumeEffect):
            if isinstance(effect, FenceVolume):
                self._fence_counts[volume_replica.service] += 1
                volume_replica.fence()
            self._background.spawn(
                self._perform_and_report(volume_replica, effect, self._fence_counts[volume_replica.service])
            )
        else:
            raise TypeError(f"unsupported volume effect: {effect!r}")

    def fence_all(self) -> None:
        """Immediately stop all local volumes from accepting writes, replicating and releasing responses.

        Call this when the node's state machine fails or stops, because nothing tracks then whether this node
        is still primary. Each volume stays inactive until the state machine gives it a role again.
        """
        for volume_replica in self._volume_replicas.values():
            self._fence_counts[volume_replica.service] += 1
            volume_replica.gate = GateState()
            volume_replica.fence()

    async def _perform_and_report(
        self, volume_replica: VolumeReplica, effect: AwaitedVolumeEffect, fence_count: int
    ) -> None:
        async with self._locks[volume_replica.service]:
            try:
                if not isinstance(effect, SaveBranch):
                    volume_replica.fence()
                    await volume_replica.fenceable_tasks.cancel_and_wait()
                await volume_replica.open(
                    create=isinstance(effect, FetchVolumeState | ReplicateFromPrimary | BecomePrimary)
                )
                await volume_replica.refresh_and_sync()
                self._ensure_warm_cache(volume_replica)
                if volume_replica.exists and not self._accounts[effect.service].is_measured:
                    # Until then, history counts as current, which could make this node look full.
                    await self.budget.measure_usage(at_once=False)
                await self._take_snapshot_before(effect)
                await self._apply_effect(
                    volume_replica, effect, lambda: fence_count != self._fence_counts[volume_replica.service]
                )
            except Exception as error:
                if not isinstance(error, SESSION_ERRORS):
                    log.exception("internal error while performing %s", type(effect).__name__)
                volume_replica.fence()
                volume_replica.on_session_failed(error)
                self._context.post(
                    VolumeOperationFailed(effect.id, str(error) or "the other node stopped responding")
                )
            else:
                self._context.post(VolumeOperationSucceeded(effect.id, volume_replica.contents))

    async def _take_snapshot_before(self, effect: AwaitedVolumeEffect) -> None:
        history = self.get_history(effect.service)
        writer = history.volume_replica.head.position.ballot.node
        if isinstance(effect, DropVolumeReplica):
            history.take("removal")
            await history.save()
        elif isinstance(effect, FetchVolumeState) or (
            isinstance(effect, ReplicateFromPrimary | BecomePrimary) and effect.ballot.node != writer
        ):
            history.take("primary")

    async def _apply_effect(
        self, volume_replica: VolumeReplica, effect: AwaitedVolumeEffect, is_superseded: Callable[[], bool]
    ) -> None:
        if volume_replica.violation is not None and not isinstance(effect, FenceVolume):
            self._context.post(volume_replica.violation)  # The core forgets it when it restarts.
            raise CollaError("volume_unavailable", HALTED.describe())
        match effect:
            case FenceVolume(reader=reader):
                volume_replica.authorized_peers = (reader,) if reader and not is_superseded() else ()
            case FetchVolumeState(source=source, position=position):
                if is_superseded():
                    raise make_fenced_error()
                volume_replica.authorized_peers = (source,)
                transfer = self._transfers[volume_replica.service]
                await run_fenceable(volume_replica, replication.fetch(transfer, source, position))
                await volume_replica.sync()
            case ReplicateFromPrimary(ballot=ballot):
                if not is_superseded():
                    volume_replica.role = StorageRole.STANDBY
                    volume_replica.ballot = ballot
                    volume_replica.authorized_peers = (ballot.node,)
            case BecomePrimary(ballot=ballot, ancestors=ancestors):
                if ancestors and ancestors[-1] != volume_replica.head.position:
                    # The store was found corrupt and reset after the election. Under the new ballot, its
                    # empty state would override every other volume replica.
                    raise CollaError(
                        "volume_corrupt",
                        "The volume replica on this node changed unexpectedly during the election and "
                        "may be corrupt.",
                        "Check this node's disk.",
                    )
                _salvage_live_directory(volume_replica)
                if volume_replica.head.position.ballot.node != self._context.node:
                    revoke_stat_cache(volume_replica.directory)
                await volume_replica.run(volume_replica.store.discard)
                await volume_replica.run(
                    partial(
                        volume_replica.store.commit,
                        VolumePosition(ballot, volume_replica.head.position.number),
                    )
                )
                await volume_replica.refresh_and_sync()
                if not is_superseded():
                    volume_replica.role = StorageRole.PRIMARY
                    volume_replica.ballot = ballot
                    self._update_senders(volume_replica)
                    if ingest := self._latest_ingest.get(volume_replica.service):
                        ingest.resume()
            case SaveBranch():
                if volume_replica.exists:
                    await self.get_history(effect.service).save_branch(
                        effect.why, effect.answers, effect.until_ms
                    )
            case DropVolumeReplica():
                if effect.branches:
                    self.get_history(effect.service).drop_manual_and_diverged()
                await self._drop(volume_replica)
            case _:
                assert_never(effect)
        volume_replica.notify_waiters()

    def count_warm_bytes(self) -> int:
        """Return the disk space that the warm caches take."""
        return sum(cache.size_bytes for cache in self._warm_caches.values())

    def _is_idle(self, service: ServiceId) -> bool:
        return service not in self._latest_ingest or self._latest_ingest[service].finished

    def _ensure_warm_cache(self, volume_replica: VolumeReplica) -> None:
        service = volume_replica.service
        if volume_replica.exists and service not in self._warm_caches:
            cache = WarmCache(volume_replica, partial(self._is_idle, service), self._delete_in_background)
            self._warm_caches[service] = cache
            self._accounts[service].warm_cache = cache
            self._background.spawn_restarting(cache.run)

    def _update_senders(self, volume_replica: VolumeReplica) -> None:
        wanted = self._replication_targets.get(volume_replica.service)
        senders = self._senders[volume_replica.service]
        if (
            wanted is None
            or volume_replica.role is not StorageRole.PRIMARY
            or volume_replica.ballot != wanted.ballot
        ):
            return
        volume_replica.authorized_peers = wanted.standbys
        volume_replica.low_priority = wanted.low_priority
        volume_replica.notify_waiters()
        for node in [
            node for node, sender in senders.items() if node not in wanted.standbys or sender.done()
        ]:
            senders.pop(node).cancel()
        for node in wanted.standbys:
            if node not in senders:
                senders[node] = volume_replica.fenceable_tasks.spawn_restarting(
                    replication.ReplicationSender(self._transfers[volume_replica.service], node).run
                )

    async def _drop(self, volume_replica: VolumeReplica) -> None:
        volume_replica.generation += 1
        history = self.get_history(volume_replica.service)
        deletes_store = not history.entries
        if deletes_store:
            await volume_replica.close()
        else:
            volume_replica.advance(await volume_replica.run(volume_replica.store.clear))
            volume_replica.mark_committed(NO_POSITION)
            await volume_replica.sync()
        unused = volume_replica.directory if deletes_store else volume_replica.directory / LIVE_DIRECTORY
        await volume_replica.run(partial(self._delete_in_background, unused))
        self._accounts[volume_replica.service].forget_live_directory()
        await history.free_space()
        if self._directory.exists():
            await volume_replica.run(partial(sync_directory, self._directory))

    def _delete_in_background(self, directory: Path) -> None:
        """Rename the directory away immediately and delete it in the background.

        Thread-safe; raises `OSError`.
        """
        if renamed := _move_aside(directory):
            self._loop.call_soon_threadsafe(lambda: self._background.spawn(_delete(renamed)))

    async def _delete_now(self, directory: Path) -> None:
        """Rename the directory away immediately, and wait until its space is free. Raises `OSError`."""
        if renamed := _move_aside(directory):
            await asyncio.wait([self._background.spawn(_delete(renamed))])

    # -- replication streams --------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, stream: LinkStream) -> None:
        """Serve a volume stream from the node `peer`: receive its writes, or send the volume or one page.

        The stream is closed without access to any data if the node's state machine has not authorized that
        peer for the volume, if the request does not fit this node's current role, or if too many streams are
        open.
        """
        volume_replica = None
        async with contextlib.aclosing(wire.ReplicationChannel(stream, self._context.upload)) as channel:
            try:
                request = await channel.receive(
                    wire.ReplicationMessage, OPEN_TIMEOUT_S, wire.REQUEST_BYTES_MAX
                )
                if not isinstance(request, wire.StreamRequest):
                    raise MalformedMessageError("the stream does not start with a request")
                volume_replica = self._volume_replicas.get(request.service)
                if (
                    volume_replica is not None
                    and _is_authorized(self._transfers[request.service], peer, request)
                    and self._streams[volume_replica.service] < STREAMS_MAX
                ):
                    self._streams[volume_replica.service] += 1
                    try:
                        await _serve(self._transfers[request.service], peer, request, channel)
                    finally:
                        self._streams[volume_replica.service] -= 1
            except SESSION_ERRORS as error:
                level = logging.WARNING if isinstance(error, MalformedMessageError) else logging.DEBUG
                log.log(level, "volume stream with %s failed: %r", short_id(peer), error)
                if volume_replica is not None:
                    volume_replica.on_session_failed(error)

    # -- running replicas -----------------------------------------------------------------------------------

    async def prepare_live_directory(
        self,
        service: ServiceId,
        on_progress: Callable[[], None] = lambda: None,
        trial: VolumeTrial | None = None,
    ) -> Path:
        """Return the directory that will hold the volume's files for a replica that is about to start.

        If this node has maintained a plain-file copy of the volume as a standby, that copy is moved there
        first. `on_progress` is called while that copy is brought up to date. The files that an earlier
        program of `trial` has left are never replaced.

        Raises:
            NoRoomError: The files are not here yet, and do not fit.
        """
        volume_replica = self.get_volume_replica(service)
        for abandoned in volume_replica.directory.glob(f"{ABANDONED_PREFIX}*"):
            await volume_replica.run(partial(self._delete_in_background, abandoned))
        await self._make_room_for_plain_files(volume_replica)
        warm_cache = None if trial and trial.has_files else self._warm_caches.get(service)
        volume_replica.cached_version = await warm_cache.promote(on_progress) if warm_cache else None
        if volume_replica.cached_version is None:
            await volume_replica.run(
                partial(remove_untrusted_caches, volume_replica.directory, self._delete_in_background)
            )
        await write_size_limit(volume_replica)
        await write_capture_memory(volume_replica, volume_replica.head.totals)
        return volume_replica.directory / LIVE_DIRECTORY

    async def _make_room_for_plain_files(self, volume_replica: VolumeReplica) -> None:
        if self.budget.usage.free_bytes >= 0 and self.budget.can_run(volume_replica.service):
            return
        space = await self.budget.measure_usage()
        if not self.budget.can_run(volume_replica.service):
            await self._accounts[volume_replica.service].survey()
        if not self.budget.can_run(volume_replica.service):
            raise NoRoomError(is_disk_short=space.is_disk_short)
        await self.budget.restore_headroom()

    def attach(
        self,
        service: ServiceId,
        replica: ReplicaId,
        get_socket_path: Callable[[], Awaitable[str]],
        trial: VolumeTrial | None = None,
    ) -> ChangeIngest:
        """Start storing the file changes of a running service instance (`replica`) in the service's volume.

        Call this after the instance was started, or found again after a restart of the node, and before it
        gets requests. Changes are received only while this node is the volume's primary. A repeated call only
        returns the same object again.

        Args:
            get_socket_path: Returns the socket path of the helper process that reports the instance's file
                changes.
            trial: The trial to which the instance belongs. Its changes are stored only if that is committed.
        """
        if replica not in self._ingests:
            for old in [replica_id for replica_id, ingest in self._ingests.items() if ingest.finished][
                :-ENDED_REPLICAS_MAX
            ]:
                del self._ingests[old]
            ingest = self._ingests[replica] = self._latest_ingest[service] = ChangeIngest(
                self.get_chunk_transfer(service),
                self._scrubs[service],
                get_socket_path,
                replica,
                trial,
            )
            ingest.resume()
        return self._ingests[replica]

    def on_replica_ready(self, replica: ReplicaId) -> None:
        """Note that a service instance has started, so that its writes so far count as unacknowledged.

        This does nothing for an instance without a volume.
        """
        if ingest := self._ingests.get(replica):
            ingest.on_replica_ready()

    async def on_replica_ended(self, replica: ReplicaId) -> None:
        """Wait until the last file changes of an exited service instance are on this node's disk.

        This does nothing for an instance without a volume.
        """
        if ingest := self._ingests.get(replica):
            await ingest.end()
            self._accounts[ingest.volume_replica.service].note_live_directory()

    async def _restart_to_repair(self, service: ServiceId) -> None:
        async with self._suspension_locks[service]:
            if not self._scrubs[service].corrupt_blocks:
                return  # The program has started again meanwhile, which has repaired them.
            try:
                async with self._suspend_program(service):
                    pass
            except CollaError as error:
                log.warning("volume of %s: cannot restart to repair its files: %s", short_id(service), error)

    @contextlib.asynccontextmanager
    async def suspend_program(self, service: ServiceId) -> AsyncIterator[None]:
        """Keep the program stopped during the context. Raises `CollaError` unless this node is primary."""
        async with self._suspension_locks[service], self._suspend_program(service):
            yield

    @contextlib.asynccontextmanager
    async def _suspend_program(self, service: ServiceId) -> AsyncIterator[None]:
        """Keep the program stopped during the context. The caller holds the service's suspension lock."""
        try:
            await self._submit(SuspendProgram(service, SUSPEND_S))
            yield
        finally:
            # If the request is refused, there is no suspension to lift.
            with contextlib.suppress(CollaError):
                await self._submit(SuspendProgram(service, 0))

    def has_hosted_replica(self, service: ServiceId) -> bool:
        """Return whether an instance of the service has run here with a volume since the node started.

        If so, the service's output must be held back until its writes are replicated.
        """
        return service in self._latest_ingest

    def find_gate_blocker(self, service: ServiceId, replica: ReplicaId) -> VolumeBlocker | None:
        """Return why a running service instance must not get requests or send responses now, or else None.

        An instance is blocked if it could answer from outdated data, for example because this node's lease as
        the volume's primary has expired. An instance without a volume is never blocked.
        """
        ingest = self.get_ingest(service, replica)
        return ingest.find_gate_blocker() if ingest else None

    def get_ingest(self, service: ServiceId, replica: ReplicaId) -> ChangeIngest | None:
        """Return the object that stores a replica's file changes, or None if the replica has no volume."""
        ingest = self._ingests.get(replica)
        return ingest if ingest and ingest.volume_replica.service == service else None

    async def wait_replicated(self, service: ServiceId, replica: ReplicaId) -> None:
        """Wait until a quorum stores everything that a service instance has written to its volume so far.

        Call this before forwarding the instance's response, so that a failover cannot lose data that a client
        has seen. It returns at once for an instance without a volume. Slow replication has no timeout.

        Raises:
            CollaError: `volume_unavailable` if this node stops being primary, the writes cannot be captured,
                or the node may not respond for 15 seconds. The message is a sentence fragment. The caller
                must then discard the pending response.

        Source: output commit (Remus, NSDI 2008).
        """
        if ingest := self.get_ingest(service, replica):
            await ingest.wait_for_trial()
            await ingest.wait_for_release()

    async def capture_pending_writes(self, service: ServiceId) -> None:
        """Store what the service's program on this node has written so far, before its volume is read.

        A write that no response followed, such as one by `colla exec`, is otherwise captured only after a
        delay. If the writes cannot be captured in ten seconds, this logs a warning and returns.
        """
        ingest = self._latest_ingest.get(service)
        if ingest is None or ingest.capture_status is None or ingest.finished or ingest.find_gate_blocker():
            return
        try:
            async with asyncio.timeout(CAPTURE_WAIT_S):
                await ingest.wait_captured()
        except (CollaError, TimeoutError) as error:
            log.warning("volume of %s: reading it without the latest writes: %r", short_id(service), error)

    def get_running_ingest(self, service: ServiceId) -> ChangeIngest | None:
        """Return the object that stores the changes of the service's replica, if one is running here."""
        ingest = self._latest_ingest.get(service)
        return ingest if ingest and not ingest.finished and ingest.trial is None else None

    def capture_status(self, service: ServiceId) -> CaptureStatus | None:
        """Return the latest report, with any error, on how the service's file writes are being detected.

        The result is None if the service is not running with a volume on this node, or if no report has
        arrived yet.
        """
        ingest = self.get_running_ingest(service)
        status = ingest.capture_status if ingest else None
        if ingest and status and ingest.lacks_room:
            error = f"Only GET, HEAD and DELETE requests reach the service, because {NO_ROOM}."
            return CaptureStatus(status.mode, status.reason, error, "unsaved_writes")
        return status

    # -- user operations ------------------------------------------------------------------------------------

    async def open_existing(self, service: ServiceId) -> VolumeReplica:
        """Return the service's volume replica, after opening its store if there is one on the disk."""
        volume_replica = self.get_volume_replica(service)
        if not volume_replica.exists:
            async with self._locks[service]:
                await volume_replica.open(create=False)
        return volume_replica

    @contextlib.asynccontextmanager
    async def read_view(self, service: ServiceId) -> AsyncIterator[ReadView]:
        """Provide a read-only view of the local copy of a volume that is stable while the context is open.

        The view shows the newest local state, after waiting up to three seconds for a quorum to store it. If
        that does not happen and this node is primary, it shows the newest state that a quorum has stored.

        Raises:
            CollaError: `no_data` if this node does not store the volume.
        """
        volume_replica = await self.open_existing(service)
        with volume_replica.pinned(volume_replica.head) as version:
            is_committed = await volume_replica.wait_until(
                lambda: (
                    volume_replica.role is StorageRole.FENCED
                    or volume_replica.committed.number >= version.number
                ),
                COMMIT_WAIT_S,
            )
            knows_committed = (
                volume_replica.role is StorageRole.PRIMARY
                and volume_replica.committed.position
                == VolumePosition(volume_replica.ballot, volume_replica.gate.confirmed)
            )
            with volume_replica.pinned(
                volume_replica.committed if knows_committed and not is_committed else version
            ) as chosen:
                yield ReadView(volume_replica, chosen)


def _salvage_live_directory(volume_replica: VolumeReplica) -> None:
    """Preserve the live directories of a corrupt volume replica. Raises `OSError`.

    They may hold the last intact copy of the data, and the next materialization would empty them.
    """
    live = volume_replica.directory / LIVE_DIRECTORY
    salvaged = volume_replica.directory / SALVAGED_DIRECTORY
    if (
        volume_replica.head.position == NO_POSITION
        and path_exists(volume_replica.directory / CORRUPT_STORE_FILE)
        and path_exists(live)
        and not path_exists(salvaged)
    ):
        live.rename(salvaged)
        text = (
            f"The volume replica on this node was corrupt. The service's last files are in {salvaged}. To "
            "recover them, pack the directories there with tar and run `colla restore --from`."
        )
        volume_replica.context.notify(LocalEvent("volume_corrupt", text, volume_replica.service))


def _is_authorized(transfer: ChunkTransfer, peer: NodeId, request: wire.StreamRequest) -> bool:
    return peer in transfer.volume_replica.authorized_peers or (
        isinstance(request, wire.VolumeChunkRequest) and transfer.is_downstream(peer)
    )


async def _serve(
    transfer: ChunkTransfer, peer: NodeId, request: wire.StreamRequest, channel: wire.ReplicationChannel
) -> None:
    volume_replica = transfer.volume_replica
    match request:
        case wire.StartReplication(ballot=ballot):
            if volume_replica.role is StorageRole.STANDBY and volume_replica.ballot == ballot:
                # The previous stream may not have noticed yet that it is dead.
                volume_replica.fenceable_tasks.cancel()
                await run_fenceable(volume_replica, replication.receive_from_primary(transfer, channel))
        case wire.StartPrecopy(ballot=ballot):
            if volume_replica.role is StorageRole.STANDBY and volume_replica.ballot == ballot:
                await run_fenceable(volume_replica, transfer.receive_announcements(channel), writes=False)
        case wire.VolumeChunkRequest():
            await transfer.serve(peer, request, channel)
        case wire.FetchStateRequest(position=position):
            if volume_replica.role is StorageRole.FENCED and volume_replica.head.position == position:
                await run_fenceable(volume_replica, replication.serve_fetch(volume_replica, channel))
        case wire.PageRequest(page=page):
            await channel.send(
                wire.PageResponse(await volume_replica.run(partial(volume_replica.store.find_page, page)))
            )
            await channel.wait_closed()
        case _:
            assert_never(request)


def _temporary_name() -> str:
    return TEMPORARY_PREFIX + secrets.token_hex(8)


def _move_aside(directory: Path) -> Path | None:
    # Rename it within its parent. Moving it elsewhere requires write permission on the directory itself,
    # which directories owned by containers do not grant.
    return directory.rename(directory.with_name(_temporary_name())) if directory.exists() else None


async def _delete(directory: Path) -> None:
    try:
        await asyncio.to_thread(remove_tree, directory)
    except (OSError, RecursionError) as error:
        log.warning("cannot delete the unused directory %s: %s", directory, error)
