"""One volume replica as seen from the event loop: its role, its versions and the tasks that use them.

Store operations run in order on one thread. Syncing runs on a second thread, so that one fsync covers all
writes made during the previous one (group commit) and replication does not wait for it.

Invariants:
- Everything that changes the volume on behalf of a peer or a replica runs in `fenceable_tasks`, and `fence`
  cancels these before anything else happens.
- A version is read only while it is `pinned`.
- A position is reported only after it is `synced`.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import math
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from colla.capture.protocol import PAGE_BYTES, FileChange, MalformedMessageError, VolumeInventory
from colla.core.contract.effects import LocalEvent
from colla.core.contract.events import (
    CoreEvent,
    SegmentStored,
    VolumeContentsChanged,
    VolumeDiskStallChanged,
    VolumeInvariantViolated,
    VolumeReplicaFailed,
)
from colla.core.volumes.invariants import VolumeInvariantError
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ServiceId, short_id
from colla.model.volume import (
    BRANCHES_REPORTED_MAX,
    NEARLY_FULL,
    NO_VOLUME_BALLOT,
    GateState,
    SpaceState,
    VolumeBlocker,
    VolumeBranch,
    VolumeContents,
    VolumePosition,
    describe_fullness,
)
from colla.node.links import LinkStream
from colla.node.storage.durable_files import path_exists
from colla.node.volumes.replica import invariants
from colla.node.volumes.replica.budget import (
    NO_SPACE,
    NodeBudget,
    count_available_bytes,
    count_storable_bytes,
)
from colla.node.volumes.replica.snapshot_entries import HistoryRecord, ServiceDefinition
from colla.node.volumes.replica.spools import Spool
from colla.node.volumes.replica.standby_room import QuorumRoom
from colla.node.volumes.replication import wire
from colla.node.volumes.storage.scrub_schedule import SCRUB_INTERVAL_S, compute_scrub_delay_s
from colla.node.volumes.storage.store import (
    EMPTY_VERSION,
    CorruptPageError,
    CorruptStoreError,
    NoRoomError,
    PageKey,
    PlannedChange,
    RenameT,
    VolumeStore,
    VolumeVersion,
    translate_store_errors,
)
from colla.node.watchdog import ROUND_S, WatchedThread, probe_disk
from colla.tasks import BackgroundTasks, spawn_awaited

log = logging.getLogger(__name__)

STORE_FILE = "store.db"
CORRUPT_STORE_FILE = "corrupt.db"
RECENT_MAX = 64
"""How many recent versions are retained.

A peer at one of them needs no full comparison, even after a failover.
"""
RECENT_S = 20.0
"""How long a recent version is retained."""
MAINTENANCE_INTERVAL_S = 1.0
EXPIRE_INTERVAL_S = 600.0
"""How often a volume without writes deletes its expired staged chunks."""
DISK_PROBE_INTERVAL_S = 30.0
"""How often a primary syncs its directory, so that a stalled disk is found before a client needs it."""
SCRUB_MARKER = "scrubbed"
VERIFY_AFTER_S = 30.0
VERIFY_SHARE = 0.1
"""The fraction of time that a background scrub may spend reading."""
GIVE_WAY_S = 1.0
"""How long a message of low priority waits for writes. The limit lets a move end under constant load."""
REPAIR_TIMEOUT_S = 5.0
WARN_AGAIN_BELOW = 0.7
WRITE_ATTEMPTS_MAX = 32
FULL_BELOW_BYTES = 1 << 20
AMPLE_BYTES = 16 << 20
"""What a standby must have left beside the plain files, so that moving the service to it gains something."""
GAINED_BYTES_MIN = 256 << 10
MEASURE_TIMEOUT_S = 2.0
HALTED = VolumeBlocker("halted")

T = TypeVar("T")
SESSION_ERRORS = (OSError, MalformedMessageError, CollaError)
"""The errors that end a session: network failures, timeouts, protocol violations and disk failures."""


@dataclass(frozen=True)
class VolumeContext:
    """The node's facilities and limits that volume replicas depend on.

    Attributes:
        node: This node's ID.
        post: Delivers an event to the core (the node's state machine).
        open_stream: Opens a replication stream to a node.
        notify: Publishes an event for the node's owner.
        boot_s: Returns monotonic seconds that include suspend.
        upload: The shared limit on the upload rate.
    """

    node: NodeId
    post: Callable[[CoreEvent], None]
    open_stream: Callable[[NodeId], Awaitable[LinkStream]]
    notify: Callable[[LocalEvent], None]
    boot_s: Callable[[], float]
    bytes_max: Callable[[ServiceId], int]
    """Returns the size limit of a service's volume in bytes, or 0 if it is unknown."""
    contributed_bytes: Callable[[], int]
    """Returns the disk space that all volume replicas on this node may use together."""
    upload: wire.UploadLimiter
    describe_service: Callable[[ServiceId], ServiceDefinition | None] = lambda service: None
    """Returns the definition for a service's snapshots, or None if it is unknown or has no volume."""
    find_share: Callable[[MemberId], tuple[MemberId, float]] = lambda creator: (creator, math.inf)
    """Returns the member to whom a creator's volumes are charged, and that member's share in bytes."""
    can_commit: Callable[[ServiceId, Collection[NodeId]], bool] = lambda service, standbys: True
    """Returns whether this node, as the primary, needs no other standbys than these for a write."""


class StorageRole(enum.Enum):
    """Whose writes a volume replica accepts. It follows from the role in `core/volumes/roles.py`."""

    FENCED = enum.auto()
    """Nobody's, so that an election can compare its data."""
    STANDBY = enum.auto()
    """Those of the primary whose ballot it has promised."""
    PRIMARY = enum.auto()
    """Those of the program on this node."""


class VolumeReplica:
    """This node's stored copy of one service's volume.

    Methods that access the disk raise `CollaError`.
    """

    def __init__(
        self, service: ServiceId, directory: Path, context: VolumeContext, budget: NodeBudget
    ) -> None:
        """Create the object without touching the disk."""
        self.service = service
        self.directory = directory
        self.context = context
        self.role = StorageRole.FENCED
        self.ballot = NO_VOLUME_BALLOT
        self.low_priority: NodeId | None = None
        self.authorized_peers: tuple[NodeId, ...] = ()
        """The nodes that the core last authorized. No other node receives any data."""
        self.gate = GateState()
        self.violation: VolumeInvariantViolated | None = None
        """The report of a violated invariant, after which it stays fenced and its gate stays closed."""
        self.head = self.synced = self.committed = EMPTY_VERSION
        self.history = HistoryRecord()
        """The snapshots. `VolumeHistory` sets this, which protects their versions from collection at once."""
        self.synced_history = self.history
        self._written_history = self.history
        self.generation = 0
        """How many times the volume has changed to a state that no local replica wrote."""
        self.unrepaired = 0
        """How many times a corrupt page could not be fetched from any other node."""
        self.cached_version: VolumeVersion | None = None
        """The version that the warm cache moved into the live directories, until a sidecar uses it."""
        self.needs_comparison = False
        """Whether a segment failed to apply. The fault may be local, and a full comparison would find it."""
        self.fenceable_tasks = BackgroundTasks()
        self.write_lock = asyncio.Lock()
        """Held by the one task that may use the store's open version."""
        self.pins: Counter[int] = Counter()
        self.before_advance: Callable[[VolumeVersion], None] = lambda successor: None
        """Is called with each committed version, while `head` is still the one before."""
        self.budget = budget
        self.quorum_room = QuorumRoom(partial(context.can_commit, service))
        self._refused_at_bytes: int | None = None
        """What the store could still take when it refused its latest batch, or None if that was stored."""
        self.spools: list[Spool] = []
        self.staged_restores: list[VolumeStore] = []
        self.staged_s = -math.inf
        """When chunks were last staged, in seconds of `time.monotonic()`."""
        self._store: VolumeStore | None = None
        self._recent: deque[tuple[float, VolumeVersion]] = deque(maxlen=RECENT_MAX)
        self._waiting: dict[asyncio.Future[None], Callable[[], object]] = {}
        self._thread = WatchedThread("volume")
        self._sync_thread = WatchedThread("volume-sync")
        self._maintenance = BackgroundTasks()
        self._open_lock = asyncio.Lock()
        self._history_lock = asyncio.Lock()
        self._corrupt = self._warned = False

    # -- waiting --------------------------------------------------------------------------------------------

    async def give_way_to_writes(self, node: NodeId) -> None:
        """If the transfer to `node` has low priority, wait briefly until all writes are replicated."""
        if node == self.low_priority and self.role is StorageRole.PRIMARY:
            await self.wait_until(lambda: self.gate.confirmed >= self.head.position.number, GIVE_WAY_S)

    async def wait_until(self, predicate: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `predicate` is true and return True, or return False after `timeout_s` seconds.

        The predicate is evaluated at once and then whenever `notify_waiters` reports a change of this
        volume's state. With a `timeout_s` of None, there is no time limit.
        """
        if predicate():
            return True
        future = asyncio.get_running_loop().create_future()
        self._waiting[future] = predicate
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except TimeoutError:
            return False
        finally:
            del self._waiting[future]
        return True

    def notify_waiters(self) -> None:
        """Wake the `wait_until` callers whose predicate is now true. Call this after every state change."""
        for future, predicate in self._waiting.items():
            if not future.done() and predicate():
                future.set_result(None)

    # -- the disk -------------------------------------------------------------------------------------------

    @property
    def exists(self) -> bool:
        """Whether this node's database file for the volume is open and not known to be corrupt.

        It is False before `open` is called, even if the file is on disk.
        """
        return self._store is not None and not self._corrupt

    @property
    def store(self) -> VolumeStore:
        """The open store, for use inside `run`. Raises `CollaError` (`no_data`) if there is none."""
        if self._store is None:
            raise CollaError(
                "no_data",
                "This node has no replica of the volume.",
                "Run `colla volume inspect` to see which nodes have one.",
            )
        return self._store

    @property
    def disk_bytes(self) -> int:
        """The disk space that the store file uses."""
        return store.used_bytes if (store := self._store) else 0

    @property
    def contents(self) -> VolumeContents:
        """A summary of this copy of the volume, which the node uses in elections and status reports.

        It gives the last batch of writes that is flushed to disk, the sizes of the data and of the database,
        and the most recent branches that are on disk.
        """
        reported = self.branches[-BRANCHES_REPORTED_MAX:]
        synced = self.synced
        space = self.budget.usage.volumes.get(self.service, NO_SPACE)
        return VolumeContents(
            synced.position,
            synced.totals.size_bytes,
            self.disk_bytes,
            synced.written_ms,
            reported,
            reclaimable_bytes=space.reclaimable_bytes + space.staged_bytes,
            plain_bytes=space.plain_bytes,
            space=self._classify_space(),
        )

    async def run(self, work: Callable[[], T]) -> T:
        """Run the blocking function `work` on the thread of the volume's database, and return its result.

        If it hits a corrupt page, that page is fetched from another node and `work` is run again. If the
        database's structure is corrupt, this copy is taken out of service and reported to the node's state
        machine.

        Raises:
            CollaError: The corruption could not be repaired, or the disk failed.
        """
        repaired = None
        while True:
            try:
                return await self._run_on(self._thread, work)
            except CorruptPageError as corruption:
                if corruption.page == repaired or not await self._repair(corruption.page):
                    if not self.unrepaired:
                        self.context.notify(LocalEvent("volume_corrupt", str(corruption), self.service))
                    self.unrepaired += 1
                    self.notify_waiters()
                    raise
                repaired = corruption.page
            except CorruptStoreError as error:
                if not self._corrupt:
                    self._corrupt = True
                    self.fence()
                    self._reset_versions(EMPTY_VERSION)
                    self.generation += 1
                    self.context.post(VolumeReplicaFailed(self.service, error.message, corrupted=True))
                raise

    async def _run_on(self, thread: WatchedThread, work: Callable[[], T]) -> T:
        with translate_store_errors(self.directory):
            return await thread.run(work)

    async def wait_for_disk(self) -> None:
        """Wait until the volume's disk has completed a new sync, or has refused it."""
        await self._sync_thread.run(partial(probe_disk, self.directory))

    async def watch_disk(self) -> None:
        """Tell the core whenever the store's disk or one of its threads stalls or recovers. Never returns."""
        was_stalled = False
        while True:
            await asyncio.sleep(ROUND_S)
            self._thread.sample()
            self._sync_thread.sample()
            is_stalled = self._thread.is_stalled or self._sync_thread.is_stalled
            # A stall is reported in every round, because the core forgets it when it restarts.
            if is_stalled or was_stalled:
                self.context.post(VolumeDiskStallChanged(self.service, is_stalled))
            was_stalled = is_stalled

    async def _probe_disk_loop(self) -> None:
        while True:
            await asyncio.sleep(DISK_PROBE_INTERVAL_S)
            if self.role is StorageRole.PRIMARY:
                await self.wait_for_disk()

    async def open(self, *, create: bool) -> None:
        """Open the volume's database file and start its background syncing, cleanup and verification.

        This does nothing if that has already happened. A corrupt file is renamed and reported to the node's
        state machine, and then counts as missing. A missing file is created only if `create` is set.
        Otherwise `exists` stays False.
        """

        def open_store() -> None:
            if self._corrupt:
                for suffix in ("-wal", ""):
                    with contextlib.suppress(FileNotFoundError):
                        (self.directory / f"{STORE_FILE}{suffix}").replace(
                            self.directory / f"{CORRUPT_STORE_FILE}{suffix}"
                        )
                self._corrupt = False
            if create or path_exists(self.directory / STORE_FILE):
                self._store = self._open_store()

        async with self._open_lock:
            if self.exists and len(self._maintenance):
                return
            await self.close()
            try:
                await self.run(open_store)
            except CorruptStoreError:
                await self.run(open_store)
            if self.exists:
                self._reset_versions(self.store.metadata.head)
                for work in (
                    self._sync_loop,
                    self._maintenance_loop,
                    self._scrub_loop,
                    self._probe_disk_loop,
                ):
                    self._maintenance.spawn_restarting(work)

    def _open_store(self) -> VolumeStore:
        """Open the store and read its history, which must be known before anything can collect garbage."""
        store = VolumeStore(self.directory / STORE_FILE)
        try:
            self.history = store.load_history(HistoryRecord())
        except BaseException:
            store.close()
            raise
        self.synced_history = self.history
        self._written_history = self.history
        return store

    def _reset_versions(self, head: VolumeVersion) -> None:
        self.head = self.synced = head
        self.committed = EMPTY_VERSION
        self._recent.clear()

    async def close(self) -> None:
        """Stop background maintenance and close the store file."""

        def close_store() -> None:
            store = self._store
            self._store = None
            if store is not None:
                store.close()

        await self._maintenance.cancel_and_wait()
        await self._run_on(self._sync_thread, lambda: None)
        await self.run(close_store)
        self._reset_versions(EMPTY_VERSION)

    # -- fencing --------------------------------------------------------------------------------------------

    def fence(self) -> None:
        """Immediately stop this copy of the volume from acting as a primary or a standby.

        The tasks that accept writes or replicate are canceled, and no peer is authorized anymore. The stored
        data is kept. The copy stays inactive until the node's state machine gives it a new role.
        """
        self.role = StorageRole.FENCED
        self.ballot = NO_VOLUME_BALLOT
        self.authorized_peers = ()
        self._refused_at_bytes = None
        self.fenceable_tasks.cancel()
        self.notify_waiters()

    @contextlib.contextmanager
    def halt_on_violation(self) -> Iterator[None]:
        """Stop this volume replica until the node restarts if a check in the context fails.

        Raises:
            CollaError: `volume_unavailable` in that case, so that the caller acknowledges nothing.
        """
        try:
            yield
        except VolumeInvariantError as error:
            if self.violation is None:
                log.error(
                    "volume of %s: invariant violated: %s", short_id(self.service), error, stack_info=True
                )
                self.violation = VolumeInvariantViolated(self.service, str(error))
                self.gate = GateState(blocker=HALTED, lost=True)
                self.fence()
                self.context.post(self.violation)
            raise CollaError("volume_unavailable", HALTED.describe()) from error

    async def refresh_and_sync(self) -> None:
        """Reload `head`, the newest version, from the volume's database, and flush that version to disk.

        `head` can be out of date if a task was canceled while the database thread was committing for it. This
        does nothing if the database is not open.
        """
        if self.exists:
            self.advance(await self.run(lambda: self.store.metadata.head))
            await self.sync()

    def on_session_failed(self, error: Exception) -> None:
        """Handle the error that ended a replication or change capture connection.

        After a disk error, this stops all writes and replication, reports the failure and discards
        uncommitted changes. Other errors are ignored, and so is a lack of room.
        """
        if isinstance(error, NoRoomError):
            return
        if isinstance(error, CollaError) and error.code in ("disk_full", "disk_failed", "unreadable"):
            if self.role is not StorageRole.FENCED:
                self.context.post(VolumeReplicaFailed(self.service, str(error)))
            self.fence()
            if self.exists:
                # Submit this now, so that it runs before any later store operation.
                spawn_awaited(self._thread.run(partial(self._discard_uncommitted, self.store)))

    def _discard_uncommitted(self, store: VolumeStore) -> None:
        try:
            with translate_store_errors(self.directory):
                store.discard()
        except CollaError as error:
            log.warning("volume of %s: cannot discard uncommitted changes: %s", short_id(self.service), error)

    # -- versions -------------------------------------------------------------------------------------------

    def advance(self, head: VolumeVersion) -> None:
        """Record that the volume's database has committed `head` as its newest version, and wake waiters.

        The previous version stays readable for a short time, for peers that lag behind. If the contents
        changed and were not written here as primary, `generation` is incremented, which marks a program that
        runs here as out of date. Nothing happens if `head` is already the newest version.
        """
        if head.position != self.head.position and self.role is not StorageRole.FENCED:
            with self.halt_on_violation():
                invariants.check_new_head(self.head.position, head.position, self.ballot)
        if head != self.head:
            self.before_advance(head)
            ballot = self.head.position.ballot
            written_here = ballot == head.position.ballot and ballot.node == self.context.node
            if head.totals != self.head.totals and not written_here:
                self.generation += 1
            self._recent.append((time.monotonic(), self.head))
            self.head = head
            self.notify_waiters()

    async def sync(self) -> None:
        """Flush the volume's newest version to disk, unless that has already happened.

        If this node wrote it as the current primary, the node's state machine is told, so that this copy
        counts toward the quorum.
        """
        head = self.head
        if head != self.synced:
            await self._run_on(self._sync_thread, self.store.sync)
            self.synced = head if self.exists else EMPTY_VERSION
            if self.role is StorageRole.PRIMARY and head.position.ballot == self.ballot:
                self.context.post(SegmentStored(self.service, self.context.node, head.position))
            self.notify_waiters()

    def list_recent_versions(self) -> Iterator[VolumeVersion]:
        """Yield the readable versions at the end of the log, newest first."""
        yield self.head
        yield from (version for _, version in reversed(self._recent))
        yield self.committed

    def mark_committed(self, position: VolumePosition) -> None:
        """Record that a quorum stores the writes up to `position` (a primary's term and sequence number).

        `committed` becomes the newest locally retained version of the same term that is not beyond
        `position`. It never moves backward, and it stays unchanged if there is no such version.
        """
        for version in self.list_recent_versions():
            if version.position.ballot == position.ballot and version.position.number <= position.number:
                self.committed = version if version.number >= self.committed.number else self.committed
                break
        self.notify_waiters()

    def find_by_digest(self, digest: bytes, *pinned: VolumeVersion) -> VolumeVersion | None:
        """Return a locally readable version of the volume whose content hash is `digest`, or None.

        A peer reports the hash of its copy, and a match lets this node send only the later changes. The
        search covers the empty, newest, recent and last quorum-stored versions, and `pinned`, which are older
        versions that the caller protects from deletion.
        """
        return next(
            (
                version
                for version in (EMPTY_VERSION, *self.list_recent_versions(), *pinned)
                if version.totals.digest == digest
            ),
            None,
        )

    @contextlib.contextmanager
    def pinned(self, version: VolumeVersion) -> Iterator[VolumeVersion]:
        """Protect a currently retained version from garbage collection for the duration of the context."""
        self.pins[version.number] += 1
        try:
            yield version
        finally:
            self.pins[version.number] -= 1

    async def build_inventory(
        self,
        version: VolumeVersion,
        *,
        invalidate_corrupt: bool,
        store: VolumeStore | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> VolumeInventory:
        """List the files and block hashes of `version`, for comparison with another copy.

        Args:
            invalidate_corrupt: Give corrupt blocks a hash that matches nothing, so that they are transferred
                again.
            store: The store to read instead of this volume replica's own.
            on_progress: Is called after each batch of the listing.
        """
        inventory = VolumeInventory()
        listing = (store or self.store).fill_inventory(
            version, inventory, invalidate_corrupt=invalidate_corrupt
        )
        while await self.run(lambda: next(listing, False)):
            on_progress()
        return inventory

    async def read(
        self,
        version: VolumeVersion,
        plan: Iterator[PlannedChange | RenameT],
        store: VolumeStore | None = None,
    ) -> AsyncIterator[list[FileChange | RenameT]]:
        """Read the file data for a list of changes from `version`, and yield them with it, in batches.

        Args:
            plan: The changes, in which file data is only named by page ranges.
            store: The database to read instead of this volume's own.
        """
        batches = wire.PlanBatches(plan)
        source = store or self.store
        while not batches.exhausted:
            yield await self.run(lambda: source.load_changes(version.number, batches.current()))
            batches.advance()

    # -- snapshots -----------------------------------------------------------------------------------------

    @property
    def branches(self) -> tuple[VolumeBranch, ...]:
        """The branches that are durably stored, oldest first."""
        entries = self.synced_history.entries if self.exists else ()
        return tuple(entry.branch for entry in entries if entry.branch)

    async def save_history(self, clock_s: float) -> None:
        """Durably store `history` and the volume's clock, and tell the core if the branches have changed."""

        def write() -> HistoryRecord:
            history = self.history
            self.store.set_history(None if history is self._written_history else history, clock_s)
            self._written_history = history
            return history

        async with self._history_lock:
            branches = self.branches
            written = await self.run(write)
            await self._run_on(self._sync_thread, self.store.sync)
            if written is self._written_history:  # The store may have been reopened meanwhile.
                self.synced_history = written
            if branches != self.branches:
                self.context.post(VolumeContentsChanged(self.service, self.contents))

    # -- room -----------------------------------------------------------------------------------------------

    def get_quorum_room(self) -> float:
        """Return the `Room.write_bytes` of the standbys that a commit needs."""
        return self.quorum_room.get_write_bytes()

    @property
    def is_quorum_full(self) -> bool:
        """Whether this primary's latest writes cannot be committed, because standbys have refused them."""
        is_pending = self.gate.confirmed < self.head.position.number
        return is_pending and self.quorum_room.is_refusing(self.authorized_peers)

    async def measure_room(self) -> None:
        """Find out what the latest writes have freed, here and on the standbys that answer in time."""
        number = self.head.position.number
        with contextlib.suppress(TimeoutError):  # The earlier figures then stay in force.
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                await self.wait_until(lambda: self.gate.confirmed >= number or self.is_quorum_full)
                self.quorum_room.measurement += 1
                self.notify_waiters()
                await self.wait_until(partial(self.quorum_room.is_measured, self.quorum_room.measurement))
        await self.budget.measure_usage()

    async def refuse_batch(self) -> None:
        """Discard the stored part of a batch that does not fit. The caller holds `write_lock`."""
        await self.run(self.store.discard)
        space = await self.budget.measure_usage()
        if not self.has_refused:
            log.warning("volume of %s: no room for the latest writes", short_id(self.service))
        self._refused_at_bytes = count_storable_bytes(space, self.service)
        self.notify_waiters()

    def end_refusal(self) -> None:
        """Note that the store has all writes again."""
        if self.has_refused:
            log.info("volume of %s: writes are stored again", short_id(self.service))
        self._refused_at_bytes = None

    @property
    def has_refused(self) -> bool:
        """Whether the latest batch did not fit."""
        return self._refused_at_bytes is not None

    @property
    def has_gained_room(self) -> bool:
        """Whether there is notably more room than when that batch was refused."""
        storable_bytes = count_storable_bytes(self.budget.usage, self.service)
        return storable_bytes >= (self._refused_at_bytes or 0) + GAINED_BYTES_MIN

    def _classify_space(self) -> SpaceState:
        if self.budget.get_room(self.service).write_bytes < FULL_BELOW_BYTES:
            return "full"
        if self.role is StorageRole.PRIMARY:
            return "ample"  # A batch that is too large for it may be too large for any other node.
        if self.has_refused:
            return "full"
        plain_bytes = self.head.totals.size_bytes + self.head.totals.entries * PAGE_BYTES
        left_bytes = count_available_bytes(self.budget.usage, self.service) - plain_bytes
        return "ample" if left_bytes >= AMPLE_BYTES else "standby_only"

    # -- maintenance ----------------------------------------------------------------------------------------

    async def _sync_loop(self) -> None:
        try:
            while True:
                await self.wait_until(lambda: self.head != self.synced)
                await self.sync()
        except CollaError as error:
            # A retried fsync would succeed without proving anything, so the file must be reopened before it
            # is trusted again.
            self.on_session_failed(error)
            self._maintenance.cancel()

    async def _maintenance_loop(self) -> None:
        reported = self.contents
        collected = set[int]()
        collected_s = time.monotonic()
        while self.exists:
            try:
                while self._recent and self._recent[0][0] < time.monotonic() - RECENT_S:
                    self._recent.popleft()
                if collected != self._versions_in_use() or time.monotonic() - collected_s > EXPIRE_INTERVAL_S:
                    collected = self._versions_in_use()
                    collected_s = time.monotonic()
                    await self.collect_garbage()
            except CollaError as error:
                log.warning("volume of %s: maintenance failed: %s", short_id(self.service), error)
            if reported != self.contents:
                reported = self.contents
                self.context.post(VolumeContentsChanged(self.service, reported))
            self._warn_if_nearly_full()
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)

    @property
    def held_versions(self) -> set[int]:
        """The numbers of the versions that stay even if a write needs their space, apart from snapshots."""
        self.pins = +self.pins
        # Higher ones belong to an earlier file.
        pinned = (number for number in self.pins if number <= self.head.number)
        return {self.head.number, self.committed.number, *pinned}

    def _versions_in_use(self) -> set[int]:
        return {
            *self.held_versions,
            *(version.number for version in self.list_recent_versions()),
            *(entry.version.number for entry in (*self.history.entries, *self._written_history.entries)),
        }

    async def collect_garbage(self, *, including_staged: bool = False) -> None:
        """Free the disk space of versions that are no longer in use, and optionally of all staged chunks."""
        wanted = self._versions_in_use()
        newest = max(wanted)

        def collect() -> bool:
            # A list that was being written just now may name a version that `history` has already lost.
            written = {min(entry.version.number, newest) for entry in self._written_history.entries}
            return self.store.collect_garbage(wanted | written, including_staged=including_staged)

        while await self.run(collect):
            pass

    async def drop_recent_versions(self) -> None:
        """Collect garbage, including the versions that are only kept for peers that lag behind."""
        self._recent.clear()
        await self.collect_garbage()

    async def write(self, work: Callable[[int], T]) -> T:
        """Run `work`, which writes to the volume's database, on the database thread and return its result.

        `work` is passed the size in bytes that the file may grow to. If that is too little, caches and
        unprotected history give way, and it is run again.

        Raises:
            NoRoomError: The node's budget has no room for it, and the store is unchanged.
        """
        for attempt in range(WRITE_ATTEMPTS_MAX):
            try:
                growth_bytes = await self.budget.prepare_write(self.service)
                return await self.run(partial(work, self.disk_bytes + growth_bytes))
            except NoRoomError as error:
                needed_bytes = error.needed_bytes
                if error.is_disk_short:
                    await self.budget.restore_headroom()
            except CollaError as error:
                if error.code != "disk_full":
                    raise
                raise NoRoomError(is_disk_short=True) from error  # Another program has filled the disk.
            if attempt:
                # A copy of a file stops as soon as it lacks space, so its whole need is unknown.
                storable_bytes = count_storable_bytes(self.budget.usage, self.service)
                needed_bytes = max(needed_bytes, min(2 * needed_bytes, storable_bytes))
            if not await self.budget.free_space(self.service, needed_bytes, uses_reserve=True):
                break
        raise NoRoomError(needed_bytes, is_disk_short=self.budget.usage.is_disk_short)

    async def has_room(self, content_bytes: int) -> bool:
        """Return whether this primary and a quorum have room for new content. Nothing gives way yet."""
        if content_bytes > min(self.budget.get_room(self.service).write_bytes, self.get_quorum_room()):
            await self.measure_room()
        return content_bytes <= min(self.budget.get_room(self.service).write_bytes, self.get_quorum_room())

    def _warn_if_nearly_full(self) -> None:
        if self.role is StorageRole.PRIMARY and (bytes_max := self.context.bytes_max(self.service)):
            share = self.head.totals.size_bytes / bytes_max
            if share >= NEARLY_FULL and not self._warned:
                self.context.notify(LocalEvent("volume_nearly_full", describe_fullness(share), self.service))
            self._warned = share >= (WARN_AGAIN_BELOW if self._warned else NEARLY_FULL)

    async def _scrub_loop(self) -> None:
        marker = self.directory / SCRUB_MARKER
        pause_s = max(VERIFY_AFTER_S, compute_scrub_delay_s(marker))
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self.verify()
                await self.run(marker.touch)
                pause_s = SCRUB_INTERVAL_S
            except CollaError as error:
                log.warning("volume of %s: scrubbing failed: %s", short_id(self.service), error)
                pause_s = 10 * VERIFY_AFTER_S

    async def verify(self) -> None:
        """Read all data of the volume's newest version at a low rate, to find disk corruption early.

        Corrupt pages are repaired from other nodes.

        Raises:
            CollaError: `volume_corrupt` if corruption is found that cannot be repaired.
        """
        with self.pinned(self.head) as head:
            await self.build_inventory(head, invalidate_corrupt=False)
            began_s = time.monotonic()
            async for _ in self.read(head, self.store.plan_contents(head.number)):
                await pace_scrub(began_s)
                began_s = time.monotonic()

    @contextlib.asynccontextmanager
    async def connect(
        self, node: NodeId, request: wire.ReplicationMessage
    ) -> AsyncIterator[wire.ReplicationChannel]:
        """Open a replication channel to `node`, send `request` and yield the channel."""
        async with contextlib.aclosing(
            wire.ReplicationChannel(await self.context.open_stream(node), self.context.upload)
        ) as channel:
            await channel.send(request)
            yield channel

    async def _repair(self, page: PageKey) -> bool:
        for node in self.authorized_peers:
            try:
                async with (
                    asyncio.timeout(REPAIR_TIMEOUT_S),
                    self.connect(node, wire.PageRequest(self.service, page)) as channel,
                ):
                    found = await channel.receive(wire.PageResponse)
            except (OSError, MalformedMessageError) as error:
                log.info(
                    "volume of %s: cannot fetch a page from %s: %r",
                    short_id(self.service),
                    short_id(node),
                    error,
                )
                continue
            if await self.run(partial(self.store.repair_page, page, found.data)):
                log.warning(
                    "volume of %s: repaired a corrupt page with a copy from %s",
                    short_id(self.service),
                    short_id(node),
                )
                return True
        return False


async def pace_scrub(began_s: float) -> None:
    """Pause after a step that began at `began_s` (`time.monotonic()`), to stay within `VERIFY_SHARE`."""
    await asyncio.sleep(min(1.0, (time.monotonic() - began_s) * (1 / VERIFY_SHARE - 1)))
