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
import logging
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, TypeVar

from colla.core.contract.effects import Notice
from colla.core.contract.events import Event, SeatBroke, SeatChanged, SegmentKept
from colla.environments.bridge.changes import Change, Inventory, Malformed
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId, short
from colla.model.keeping import (
    BRANCHES_TOLD_MAX,
    NEARLY_FULL,
    NO_PEN,
    Branch,
    Door,
    Position,
    SeatContents,
    nearly_full,
)
from colla.node.chores import Chores
from colla.node.data import wire
from colla.node.data.versions import EMPTY, PageDamaged, PageName, Planned, Ruined, Store, Version, failures
from colla.node.links import LinkStream

log = logging.getLogger(__name__)

FILE, RUINED = "seat.db", "damaged.db"
RECENT_MAX, RECENT_S = 64, 20.0
"""How many recent versions are retained, and for how long.

A peer at one of them needs no full comparison, even after a failover.
"""
BRANCHES_MAX = 256
TIDY_EVERY_S = 1.0
VERIFY_AFTER_S, VERIFY_EVERY_S = 30.0, 7 * 86400.0
VERIFY_SHARE = 0.1
"""The fraction of time that a background scrub may spend reading."""
MEND_S = 5.0
WARN_AGAIN_BELOW = 0.7

T = TypeVar("T")
BROKEN_OFF = (OSError, Malformed, CollaError)
"""The errors that end a session: network failures, timeouts, protocol violations and disk failures."""


@dataclass(frozen=True)
class Surroundings:
    """The node's facilities and limits that volume replicas depend on."""

    node: NodeId
    post: Callable[[Event], None]
    open_stream: Callable[[NodeId], Awaitable[LinkStream]]
    tell: Callable[[Notice], None]
    boot_s: Callable[[], float]
    bytes_max: Callable[[ServiceId], int]
    """Returns the size limit of a service's volume in bytes, or 0 if it is unknown."""
    given_bytes: Callable[[], int]
    """Returns the disk space that all volume replicas on this node may use together."""
    upload: wire.Upload


class Seat:
    """This node's stored copy of one service's volume, with its role: fenced, standby or primary.

    Methods that access the disk raise `CollaError`.
    """

    def __init__(
        self, service: ServiceId, folder: Path, around: Surroundings, taken_bytes: Callable[[], int]
    ) -> None:
        """`total_used_bytes` returns the disk space that all volume replicas on this node use."""
        self.service, self.folder, self.around = service, folder, around
        self.role: Literal["fenced", "follows", "writes"] = "fenced"
        self.ballot = NO_PEN
        self.partners: tuple[NodeId, ...] = ()
        """The nodes that the core last authorized. No other node receives any data."""
        self.door = Door()
        self.head = self.synced = self.warm = EMPTY
        self.branches: tuple[tuple[Branch, Version], ...] = ()
        self.upheavals = 0
        """How many times the volume has changed to a state that no local replica wrote."""
        self.unmended = 0
        """How many times a corrupt page could not be fetched from any other node."""
        self.ready: Version | None = None
        """The version that the warm cache moved into the live directories, until a sidecar session
        uses it.
        """
        self.doubted = False
        """Whether a segment failed to apply. The fault may be local, and a full comparison would find it."""
        self.duties = Chores()
        self.changing = asyncio.Lock()
        """Held by the one task that may use the store's open version."""
        self.pins: Counter[int] = Counter()
        self._taken_bytes = taken_bytes
        self._store: Store | None = None
        self._recent: deque[tuple[float, Version]] = deque(maxlen=RECENT_MAX)
        self._waiting: dict[asyncio.Future[None], Callable[[], object]] = {}
        self._thread, self._sync_thread = ThreadPoolExecutor(1, "seat"), ThreadPoolExecutor(1, "seat-sync")
        self._upkeep = Chores()
        self._opening, self._naming = asyncio.Lock(), asyncio.Lock()
        self._ruined = self._warned = False

    # -- waiting --------------------------------------------------------------------------------------------

    async def until(self, true: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `predicate` is true now or at any `notify_waiters` call. Return False on timeout."""
        if true():
            return True
        future = asyncio.get_running_loop().create_future()
        self._waiting[future] = true
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except TimeoutError:
            return False
        finally:
            del self._waiting[future]
        return True

    def stir(self) -> None:
        """Wake the `wait_until` callers whose predicate is now true. Call this after every state change."""
        for future, true in self._waiting.items():
            if not future.done() and true():
                future.set_result(None)

    # -- the disk -------------------------------------------------------------------------------------------

    @property
    def exists(self) -> bool:
        """Whether the store file is open and not known to be corrupt."""
        return self._store is not None and not self._ruined

    @property
    def store(self) -> Store:
        """The open store, for use inside `run`. Raises `CollaError` (`no_data`) if there is none."""
        if self._store is None:
            raise CollaError(
                "no_data", "This node has no replica of the volume.", "`colla volume inspect` shows who has."
            )
        return self._store

    @property
    def disk_bytes(self) -> int:
        """The disk space that the store file uses."""
        return store.used_bytes if (store := self._store) else 0

    @property
    def room_bytes(self) -> int:
        """The size that the store file may grow to, given this node's other volume replicas."""
        return self.around.given_bytes() - self._taken_bytes() + self.disk_bytes

    @property
    def contents(self) -> SeatContents:
        """The synced position, sizes and branches, as reported to the core."""
        told, synced = tuple(branch for branch, _ in self.branches[-BRANCHES_TOLD_MAX:]), self.synced
        return SeatContents(
            synced.position, synced.tally.size_bytes, self.disk_bytes, synced.written_ms, told
        )

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` on the store's thread. If it hits a corrupt page, repair that from a peer and retry."""
        mended = None
        while True:
            try:
                return await self._within(self._thread, work)
            except PageDamaged as damage:
                if damage.page == mended or not await self._mend(damage.page):
                    if not self.unmended:
                        self.around.tell(Notice("volume_corrupt", str(damage), self.service))
                    self.unmended += 1
                    self.stir()
                    raise
                mended = damage.page
            except Ruined as error:
                if not self._ruined:
                    self._ruined = True
                    self.fence()
                    self._begin_at(EMPTY, ())
                    self.upheavals += 1
                    self.around.post(SeatBroke(self.service, error.message, damaged=True))
                raise

    async def _within(self, thread: ThreadPoolExecutor, work: Callable[[], T]) -> T:
        with failures(self.folder):
            return await asyncio.get_running_loop().run_in_executor(thread, work)

    async def open(self, *, make: bool) -> None:
        """Open the store file if it is not open yet, creating it only if `create` is set.

        A corrupt file is moved aside and reported to the core.
        """

        def opened() -> None:
            if self._ruined:
                for ending in ("-wal", ""):
                    with contextlib.suppress(FileNotFoundError):
                        (self.folder / f"{FILE}{ending}").replace(self.folder / f"{RUINED}{ending}")
                self._ruined = False
            if make or (self.folder / FILE).exists():
                self._store = Store(self.folder / FILE)

        async with self._opening:
            if self.exists and len(self._upkeep):
                return
            await self.close()
            try:
                await self.run(opened)
            except Ruined:
                await self.run(opened)
            if self.exists:
                self._begin_at(self.store.cover.head, self.store.cover.branches)
                for work in (self._keep_syncing(), self._keep_tidy(), self._keep_verifying()):
                    self._upkeep.spawn(work)

    def _begin_at(self, head: Version, branches: tuple[tuple[Branch, Version], ...]) -> None:
        self.head = self.synced = head
        self.warm, self.branches = EMPTY, branches
        self._recent.clear()

    async def close(self) -> None:
        """Stop background maintenance and close the store file."""

        def closed() -> None:
            store, self._store = self._store, None
            if store is not None:
                store.close()

        await self._upkeep.end()
        await self._within(self._sync_thread, lambda: None)
        await self.run(closed)
        self._begin_at(EMPTY, ())

    # -- fencing --------------------------------------------------------------------------------------------

    def fence(self) -> None:
        """Immediately stop accepting, sending and acknowledging data until the core assigns a new role."""
        self.role, self.ballot, self.partners = "fenced", NO_PEN, ()
        self.duties.cancel()
        self.stir()

    async def settle(self) -> None:
        """Pick up any version that the store's thread committed for a canceled task, and sync it to disk."""
        if self.exists:
            self.advance(await self.run(lambda: self.store.cover.head))
            await self.sync()

    def failed(self, error: Exception) -> None:
        """Handle the error that ended a session. On a disk failure, fence and discard uncommitted changes."""
        if isinstance(error, CollaError) and error.code in ("disk_full", "disk_failed", "unreadable"):
            if self.role != "fenced":
                self.around.post(SeatBroke(self.service, str(error)))
            self.fence()
            if self.exists:
                # Submit this now, so that it runs before any later store operation.
                self._thread.submit(self._give_back, self.store)

    def _give_back(self, store: Store) -> None:
        try:
            with failures(self.folder):
                store.discard()
        except CollaError as error:
            log.warning("volume of %s: cannot discard uncommitted changes: %s", short(self.service), error)

    # -- versions -------------------------------------------------------------------------------------------

    def advance(self, head: Version) -> None:
        """Record `head`, which the store has just committed, as the newest version."""
        if head != self.head:
            ballot = self.head.position.ballot
            written_here = ballot == head.position.ballot and ballot.node == self.around.node
            if head.tally != self.head.tally and not written_here:
                self.upheavals += 1
            self._recent.append((time.monotonic(), self.head))
            self.head = head
            self.stir()

    async def sync(self) -> None:
        """Make the newest version durable on disk."""
        head = self.head
        if head != self.synced:
            await self._within(self._sync_thread, self.store.sync)
            self.synced = head if self.exists else EMPTY
            if self.role == "writes" and head.position.ballot == self.ballot:
                self.around.post(SegmentKept(self.service, self.around.node, head.position))
            self.stir()

    def _at_hand(self) -> Iterator[Version]:
        yield self.head
        yield from (version for _, version in reversed(self._recent))
        yield self.warm

    def confirm(self, position: Position) -> None:
        """Advance `committed` to the newest retained version at or before `position` in the same ballot."""
        for version in self._at_hand():
            if version.position.ballot == position.ballot and version.position.number <= position.number:
                self.warm = version if version.number >= self.warm.number else self.warm
                break
        self.stir()

    def having(self, digest: bytes, *pinned: Version) -> Version | None:
        """Return a retained or `pinned` version whose contents have this digest, or None."""
        return next((one for one in (EMPTY, *self._at_hand(), *pinned) if one.tally.digest == digest), None)

    @contextlib.contextmanager
    def pinned(self, version: Version) -> Iterator[Version]:
        """Protect a currently retained version from garbage collection for the duration of the context."""
        self.pins[version.number] += 1
        try:
            yield version
        finally:
            self.pins[version.number] -= 1

    async def inventory(self, version: Version, *, own: bool, store: Store | None = None) -> Inventory:
        """List the entries and block hashes of `version`. See `VolumeStore.fill_inventory`."""
        inventory = Inventory()
        listing = (store or self.store).listing(version, inventory, own=own)
        while await self.run(lambda: next(listing, False)):
            pass
        return inventory

    async def read(
        self, version: Version, plan: Iterator[Planned], store: Store | None = None
    ) -> AsyncIterator[list[Change]]:
        """Yield the changes in `plan` in batches, with their page data read from `version`."""
        portions, source = wire.Portions(plan), store or self.store
        while not portions.over:
            yield await self.run(lambda: source.filled(version.number, portions.due()))
            portions.done()

    # -- branches -------------------------------------------------------------------------------------------

    async def put_aside(self, why: str, answers: int = 0, until_ms: int = 0) -> str:
        """Preserve the newest version as a branch, unless it already is one, and return the branch's name.

        The name is the same on every node that has this state.

        Args:
            acknowledged_writes: How many writes in the branch were acknowledged to clients.
            until_ms: The Unix time in milliseconds at which the branch expires, or 0 for never.

        Raises:
            CollaError: `too_many` if there are `BRANCHES_MAX` branches and none of them has an expiry.
        """
        async with self._naming:
            with self.pinned(self.head) as head:
                for branch, _ in self.branches:
                    if branch.position == head.position:
                        return branch.name
                kept = list(self.branches)
                if len(kept) >= BRANCHES_MAX:
                    passing = next((one for one in kept if one[0].until_ms), None)
                    if passing is None:
                        hint = "List them with `colla snapshot ls` and delete some with `colla snapshot rm`."
                        raise CollaError(
                            "too_many", f"This node already stores {len(kept)} branches of the volume, which is the limit.", hint
                        )
                    kept.remove(passing)
                name = (
                    f"branch-{head.position.ballot.term}-{head.position.number}-{head.tally.digest[:2].hex()}"
                )
                made_ms, size_bytes = int(time.time() * 1000), head.tally.size_bytes
                branch = Branch(name, head.position, made_ms, why[:600], answers, size_bytes, until_ms)
                await self._name((*kept, (branch, head)))
                return name

    async def drop_branches(self, which: Callable[[Branch], bool]) -> None:
        """Delete the branches for which `predicate` is true."""
        async with self._naming:
            kept = tuple(one for one in self.branches if not which(one[0]))
            if kept != self.branches:
                await self._name(kept)

    async def _name(self, branches: tuple[tuple[Branch, Version], ...]) -> None:
        await self.run(lambda: self.store.name_branches(branches))
        self.branches = branches
        await self._within(self._sync_thread, self.store.sync)
        self.around.post(SeatChanged(self.service, self.contents))

    # -- maintenance ----------------------------------------------------------------------------------------

    async def _keep_syncing(self) -> None:
        try:
            while True:
                await self.until(lambda: self.head != self.synced)
                await self.sync()
        except CollaError as error:
            # A retried fsync would succeed without proving anything, so the file must be reopened before it
            # is trusted again.
            self.failed(error)
            self._upkeep.cancel()

    async def _keep_tidy(self) -> None:
        told, collected = self.contents, set[int]()
        while self.exists:
            try:
                await self.drop_branches(lambda branch: 0 < branch.until_ms <= time.time() * 1000)
                while self._recent and self._recent[0][0] < time.monotonic() - RECENT_S:
                    self._recent.popleft()
                if collected != self._wanted():
                    collected = self._wanted()
                    await self.collect()
            except CollaError as error:
                log.warning("volume of %s: maintenance failed: %s", short(self.service), error)
            if told != self.contents:
                told = self.contents
                self.around.post(SeatChanged(self.service, told))
            self._warn()
            await asyncio.sleep(TIDY_EVERY_S)

    def _wanted(self) -> set[int]:
        self.pins = +self.pins
        return {
            # Higher ones belong to an earlier file.
            *(number for number in self.pins if number <= self.head.number),
            *(one.number for one in self._at_hand()),
            *(one.number for _, one in self.branches),
        }

    async def collect(self) -> None:
        """Free the disk space of versions that are no longer in use."""
        wanted = self._wanted()
        while await self.run(lambda: self.store.collect(wanted)):
            pass

    async def write(self, work: Callable[[int], T]) -> T:
        """Run `work(capacity_bytes)` on the store's thread.

        If the disk is full, free recent versions and retry once.
        """
        room_bytes = self.room_bytes
        try:
            return await self.run(lambda: work(room_bytes))
        except CollaError as error:
            if error.code != "disk_full":
                raise
        self._recent.clear()
        await self.collect()
        return await self.run(lambda: work(room_bytes))

    def _warn(self) -> None:
        if self.role == "writes" and (bytes_max := self.around.bytes_max(self.service)):
            share = self.head.tally.size_bytes / bytes_max
            if share >= NEARLY_FULL and not self._warned:
                self.around.tell(Notice("volume_nearly_full", nearly_full(share), self.service))
            self._warned = share >= (WARN_AGAIN_BELOW if self._warned else NEARLY_FULL)

    async def _keep_verifying(self) -> None:
        pause_s = VERIFY_AFTER_S
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self.verify()
                pause_s = VERIFY_EVERY_S
            except CollaError as error:
                log.warning("volume of %s: scrubbing failed: %s", short(self.service), error)
                pause_s = 10 * VERIFY_AFTER_S

    async def verify(self) -> None:
        """Scrub the newest version: read all of it at a low rate, which repairs any corrupt pages."""
        with self.pinned(self.head) as head:
            await self.inventory(head, own=False)
            began_s = time.monotonic()
            async for _ in self.read(head, self.store.plan(0, head.number)):
                await asyncio.sleep(min(1.0, (time.monotonic() - began_s) * (1 / VERIFY_SHARE - 1)))
                began_s = time.monotonic()

    @contextlib.asynccontextmanager
    async def calling(self, node: NodeId, opening: wire.Word) -> AsyncIterator[wire.Line]:
        """Open a replication channel to `node`, send `request` and yield the channel."""
        async with contextlib.aclosing(
            wire.Line(await self.around.open_stream(node), self.around.upload)
        ) as line:
            await line.say(opening)
            yield line

    async def _mend(self, page: PageName) -> bool:
        for node in self.partners:
            try:
                async with (
                    asyncio.timeout(MEND_S),
                    self.calling(node, wire.PageWanted(self.service, page)) as line,
                ):
                    found = await line.hear(wire.Page)
            except (OSError, Malformed) as error:
                log.info("volume of %s: cannot fetch a page from %s: %r", short(self.service), short(node), error)
                continue
            if await self.run(partial(self.store.mend, page, found.data)):
                log.warning(
                    "volume of %s: repaired a corrupt page with a copy from %s", short(self.service), short(node)
                )
                return True
        return False


async def until_one_ends(*works: Awaitable[object]) -> None:
    """Run the awaitables concurrently until one finishes, cancel the rest, and raise its exception,
    if any.
    """
    running = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for one in running:
            one.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    next(one for one in running if one in done).result()
