"""Keeps snapshots as retained versions in a volume replica's store, and copies them between volume replicas.

A snapshot is identified by its digest. A node that has one offers it to a volume replica that lacks it. The
receiver normally still has that version and only lists it as a snapshot. Otherwise it *backfills* it: it
receives the difference from a state that it has, beside the log and at low priority (decision 0077).

Invariants:
- A snapshot is listed only if its version is complete and has the offered digest. It is then never collected.
- A backfill never changes the head, never fences the volume replica, and gives way to writes on a full disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Collection, Iterable
from functools import partial

from msgspec.structs import replace

from colla.capture.protocol import FileChange, MalformedMessageError
from colla.core.contract.effects import LocalEvent
from colla.model.errors import CollaError
from colla.model.ids import NodeId, short_id
from colla.model.volume import NO_POSITION
from colla.node.volumes import replication, wire
from colla.node.volumes.chunk_transfer import ChunkTransfer
from colla.node.volumes.chunks import VolumeChunk
from colla.node.volumes.restore_points.local import LocalRestorePoints
from colla.node.volumes.store import ChunkWrite, PageSpan, PlannedChange, VolumeVersion
from colla.node.volumes.volume_replica import StorageRole
from colla.tasks import race

log = logging.getLogger(__name__)

UNNAMED_S = 3600.0
"""How long a snapshot without a name is kept. Its name may not have reached this node yet."""
CATCH_UP_WAIT_S = 30.0
"""How long the receiver of an offer waits for the log to reach the snapshot."""
BACKFILL_SHARE = 0.5
"""The fraction of time that a backfill may spend fetching and writing."""
BACKFILL_RESERVE_SHARE = 0.05
"""The share of the contributed disk space that a backfill leaves free for writes."""
BACKFILL_PAUSE_S = 86400.0
"""How long a volume replica that lacked space for snapshots accepts none that are as old or older."""
PRUNE_BYTES_MIN = 256 << 10
"""Snapshots that hold less content of their own than this are not sacrificed for a write."""


class RetainedSnapshots:
    """The snapshots in one volume replica. Methods that access the disk raise `CollaError`.

    Attributes:
        named: The digests of the snapshots that have a name in the group, as of the last `reconcile`.
        allowed_nodes: The nodes that may offer a named snapshot. The primary may offer any.
        restore_points: The restore points in the same volume replica, which share the snapshots' space.
    """

    def __init__(self, transfer: ChunkTransfer, restore_points: LocalRestorePoints) -> None:
        self.restore_points = restore_points
        self._transfer = transfer
        self.volume_replica = transfer.volume_replica
        self.named: Collection[bytes] = ()
        self.allowed_nodes: Collection[NodeId] = ()
        self._unnamed_since_s: dict[bytes, float] = {}
        self._receivers: Counter[NodeId] = Counter()
        self._backfill_lock = asyncio.Lock()
        self._interruptions = 0
        self._declined_position = NO_POSITION
        self._declined_until_s = 0.0

    @property
    def digests(self) -> tuple[bytes, ...]:
        """The digests of the snapshots that this volume replica retains, oldest first."""
        return tuple(version.totals.digest for version in self.volume_replica.snapshots)

    def find(self, digest: bytes) -> VolumeVersion | None:
        """Return the version of the snapshot with this digest, or None if it is not retained here."""
        return next(
            (snapshot for snapshot in self.volume_replica.snapshots if snapshot.totals.digest == digest), None
        )

    # -- retaining and pruning ------------------------------------------------------------------------------

    async def retain(self, version: VolumeVersion) -> None:
        """Durably list a version that is still readable as a snapshot, unless an equal one is listed.

        Raises:
            CollaError: `too_many` at the limit on snapshots.
        """
        volume_replica = self.volume_replica
        store = self.volume_replica.store

        def add() -> None:
            if self.find(version.totals.digest) is None:
                if len(store.snapshots) >= wire.SNAPSHOTS_MAX:
                    text = f"The volume replica already retains {len(store.snapshots)} snapshots."
                    raise CollaError(
                        "too_many", text, "Delete some with `colla snapshot rm`, and wait an hour."
                    )
                store.set_snapshots((*store.snapshots, version))

        self._unnamed_since_s.pop(version.totals.digest, None)
        with volume_replica.pinned(version):
            await volume_replica.run(add)
        try:
            await volume_replica.sync_store()
        except CollaError as error:
            volume_replica.on_session_failed(error)
            raise

    async def release(self, digests: Collection[bytes]) -> None:
        """Stop retaining the snapshots with these digests. Garbage collection then frees their space."""
        if digests:
            store = self.volume_replica.store
            await self.volume_replica.run(
                lambda: store.set_snapshots(
                    snapshot for snapshot in store.snapshots if snapshot.totals.digest not in digests
                )
            )

    async def release_unnamed(self, awake_s: float) -> None:
        """Release the snapshots that have not been in `named` for an hour of the monotonic time `awake_s`."""
        self._unnamed_since_s = {
            digest: self._unnamed_since_s.get(digest, awake_s)
            for digest in self.digests
            if digest not in self.named
        }
        await self.release(
            [digest for digest, at_s in self._unnamed_since_s.items() if awake_s - at_s >= UNNAMED_S]
        )
        store = self.volume_replica.store
        is_partial = store.backfill.metadata.uncommitted is not None
        # An interrupted backfill is kept for the next offer, as long as a snapshot is missing.
        if not (self._backfill_lock.locked() or (is_partial and set(self.named) - set(self.digests))):
            async with self._backfill_lock:
                await self.volume_replica.run(self._clear_unused_backfill)

    def _clear_unused_backfill(self) -> None:
        store = self.volume_replica.store
        store.backfill.discard()
        if store.backfill.metadata.head.totals.entries and all(
            snapshot.number >= 0 for snapshot in store.snapshots
        ):
            store.backfill.clear()

    def find_prunable(self) -> VolumeVersion | None:
        """Return the snapshot to prune first: one that has lost its name, or else the oldest.

        A snapshot that equals the head takes no space and is never chosen.
        """
        head = self.volume_replica.head
        found = [snapshot for snapshot in self.volume_replica.snapshots if snapshot.number != head.number]
        return min(
            found, key=lambda snapshot: snapshot.totals.digest not in self._unnamed_since_s, default=None
        )

    def choose_old_state(self, *, spare_snapshots: bool = False) -> VolumeVersion | None:
        """Return the older of the next snapshot and the next unprotected restore point to prune."""
        snapshot = None if spare_snapshots else self.find_prunable()
        point = self.restore_points.find_prunable()
        if point is not None and (snapshot is None or point.version.written_ms < snapshot.written_ms):
            return point.version
        return snapshot

    async def prune_old_state(self, version: VolumeVersion, reason: str) -> None:
        """Delete the snapshot or restore point that `choose_old_state` has returned."""
        point = self.restore_points.find_prunable()
        if point is not None and point.version == version:
            await self.restore_points.prune()
        else:
            await self.prune(version, reason)

    async def prune(self, version: VolumeVersion, reason: str) -> None:
        """Delete this node's copy of a snapshot now, and decline offers of it for a day."""
        volume_replica = self.volume_replica
        digest = version.totals.digest
        self._decline(version)
        await self.release([digest])
        await self.abandon_backfill()
        if digest not in self._unnamed_since_s:
            text = f"This node deleted its copy of the oldest snapshot of a volume, because {reason}."
            volume_replica.context.notify(LocalEvent("snapshot_pruned", text, volume_replica.service))

    async def abandon_backfill(self) -> None:
        """End a backfill that is in progress, and free the space of everything that no snapshot needs."""
        self._interruptions += 1
        self.volume_replica.notify_waiters()
        async with self._backfill_lock:
            await self.volume_replica.run(self._clear_unused_backfill)
        await self.volume_replica.collect_garbage()

    def _decline(self, snapshot: VolumeVersion | wire.SnapshotOffer) -> None:
        self._declined_position = max(self._declined_position, snapshot.position)
        self._declined_until_s = time.monotonic() + BACKFILL_PAUSE_S

    # -- sending --------------------------------------------------------------------------------------------

    async def query(self, node: NodeId) -> tuple[bytes, ...]:
        """Return the digests of the snapshots on `node`.

        Raises:
            OSError: The node cannot be reached.
            MalformedMessageError: Its answer is invalid.
        """
        volume_replica = self.volume_replica
        if node == volume_replica.context.node:
            return self.digests
        stream = await volume_replica.context.open_stream(node)
        channel = wire.ReplicationChannel(stream, volume_replica.context.upload)
        async with contextlib.aclosing(channel):
            await channel.send(wire.SnapshotQuery(volume_replica.service))
            return (await channel.receive(wire.SnapshotList)).digests

    async def offer(self, node: NodeId, version: VolumeVersion) -> bool:
        """Ask `node` to retain a snapshot, send what it lacks, and return whether it has synced it.

        The caller must have checked that `node` may store the volume. A failure is logged.
        """
        volume_replica = self.volume_replica
        digest = version.totals.digest
        request = wire.SnapshotOffer(volume_replica.service, version.position, digest)
        self._receivers[node] += 1
        try:
            with volume_replica.pinned(version):
                async with volume_replica.connect(node, request) as channel:
                    # The receiver is silent while it copies rows or fetches chunks.
                    channel.accept_timeout_s = None
                    answer = await channel.receive(wire.ReplicationMessage, None)
                    if isinstance(answer, wire.ReceiverDigest):
                        await self._send(channel, answer, version)
                        answer = await channel.receive(wire.SnapshotList, None)
            return isinstance(answer, wire.SnapshotList) and digest in answer.digests
        except (OSError, MalformedMessageError, CollaError) as error:
            service = short_id(volume_replica.service)
            log.info("volume of %s: cannot send a snapshot to %s: %r", service, short_id(node), error)
            return False
        finally:
            self._receivers[node] -= 1

    async def _send(
        self, channel: wire.ReplicationChannel, receiver: wire.ReceiverDigest, version: VolumeVersion
    ) -> None:
        volume_replica = self.volume_replica
        base = volume_replica.find_by_digest(receiver.digest, *volume_replica.snapshots)
        if base and base.number * version.number < 0:
            base = (
                None  # Backfilled and other versions share no rows, so only a comparison finds what differs.
            )
        with volume_replica.pinned(base or version):
            await replication.send_first_segment(
                volume_replica, channel, receiver, base, version, lambda: None
            )

    def may_fetch(self, node: NodeId, request: wire.StreamRequest) -> bool:
        """Return whether `request` asks for chunks and comes from a node that is being sent a snapshot."""
        return isinstance(request, wire.VolumeChunkRequest) and self._receivers[node] > 0

    # -- receiving ------------------------------------------------------------------------------------------

    async def receive(
        self, sender: NodeId, offer: wire.SnapshotOffer, channel: wire.ReplicationChannel
    ) -> None:
        """Retain an offered snapshot, unless the sender is not allowed, the log lags or space is short.

        Raises:
            OSError: The link failed.
            MalformedMessageError: The sender's data is invalid or does not have the offered digest.
        """
        volume_replica = self.volume_replica
        is_from_primary = volume_replica.role is StorageRole.STANDBY and sender == volume_replica.ballot.node
        if not (is_from_primary or (sender in self.allowed_nodes and offer.digest in self.named)):
            return
        if not await volume_replica.wait_until(
            lambda: volume_replica.exists and volume_replica.head.position >= offer.position, CATCH_UP_WAIT_S
        ):
            return
        if time.monotonic() >= self._declined_until_s:
            self._declined_position = NO_POSITION
        elif offer.position <= self._declined_position:
            return
        if version := volume_replica.find_by_digest(offer.digest, *volume_replica.snapshots):
            await self.retain(replace(version, position=offer.position))
            return
        interruptions = self._interruptions
        try:
            await race(
                self._backfill(sender, offer, channel),
                volume_replica.wait_until(lambda: self._interruptions != interruptions),
            )
        except CollaError as error:
            if error.code != "disk_full":
                raise
            log.info(
                "volume of %s: no room for a snapshot: %s", short_id(volume_replica.service), error.message
            )
            self._decline(offer)
            await self.abandon_backfill()
            raise

    async def _backfill(
        self, sender: NodeId, offer: wire.SnapshotOffer, channel: wire.ReplicationChannel
    ) -> None:
        volume_replica = self.volume_replica
        backfill = self.volume_replica.store.backfill
        async with self._backfill_lock:
            if self.find(offer.digest):
                return
            # An interrupted write may still be running on the store's thread.
            if not (await volume_replica.run(lambda: backfill.open_version)).totals.entries:
                await self._copy_base(offer)
            state = backfill.open_version
            is_partial = backfill.metadata.uncommitted is not None
            digest = b"" if is_partial or backfill.corrupt_pages else state.totals.digest
            await channel.send(wire.ReceiverDigest(digest))
            if (await channel.receive(wire.TransferStart)).compare:
                await replication.send_inventory(volume_replica, channel, state, lambda: None)
            while True:
                # The sender may compare two large inventories before its first part.
                part = await channel.receive(wire.SegmentPart, None)
                began_s = time.monotonic()
                await self._apply_part(sender, part)
                if part.end is not None:
                    break
                await _pause(began_s)
            if backfill.open_version.totals.digest != offer.digest:
                await volume_replica.run(backfill.clear)
                raise MalformedMessageError("the snapshot does not have the digest that was offered")
            await self.retain(await volume_replica.run(partial(backfill.commit, offer.position)))

    async def _copy_base(self, offer: wire.SnapshotOffer) -> None:
        """Start the backfill from a local version near the snapshot, so that only the difference is sent."""
        volume_replica = self.volume_replica
        store = self.volume_replica.store
        older = [snapshot for snapshot in store.snapshots if snapshot.position <= offer.position]
        base = older[-1] if older else next(iter(store.snapshots), volume_replica.head)
        batches = wire.PlanBatches[PlannedChange](store.plan_contents(base.number))

        def copy_batch(capacity_bytes: int) -> None:
            changes: list[FileChange | ChunkWrite] = []
            for change in batches.current():
                if isinstance(change, PageSpan) and (
                    name := store.get_chunk_name(base.number, change.path, change.first)
                ):
                    changes.append(ChunkWrite(change.path, change.first, name))
                else:
                    changes += store.load_changes(base.number, [change])
            store.backfill.write(changes, capacity_bytes)

        with volume_replica.pinned(base):
            while not batches.exhausted:
                began_s = time.monotonic()
                await volume_replica.run(partial(copy_batch, self._capacity_bytes))
                batches.advance()
                await _pause(began_s)
        await volume_replica.run(partial(store.backfill.commit, base.position))

    async def _apply_part(self, sender: NodeId, part: wire.SegmentPart) -> None:
        backfill = self.volume_replica.store.backfill
        fetched = dict[bytes, VolumeChunk]()

        def apply(capacity_bytes: int) -> list[bytes]:
            changes = wire.decode_part(backfill, part)
            # This check and the write are one step on the store's thread, so no chunk is collected meanwhile.
            if not (
                missing := [chunk for chunk in backfill.find_missing_chunks(changes) if chunk not in fetched]
            ):
                backfill.write(changes, capacity_bytes, list(fetched.values()))
            return missing

        while missing := await self.volume_replica.run(partial(apply, self._capacity_bytes)):
            fetched |= await self._transfer.fetch(sender, missing, lambda: None)

    @property
    def _capacity_bytes(self) -> int:
        reserve_bytes = int(BACKFILL_RESERVE_SHARE * self.volume_replica.context.contributed_bytes())
        return self.volume_replica.capacity_bytes - reserve_bytes


async def _pause(began_s: float) -> None:
    await asyncio.sleep(min(5.0, (time.monotonic() - began_s) * (1 / BACKFILL_SHARE - 1)))


async def prune_for_space(volumes: Iterable[RetainedSnapshots]) -> bool:
    """Free disk space for a write, and return whether to try the write again.

    Unfinished backfills go first, and then the oldest snapshot or unprotected restore point among this node's
    `volumes`. Those of a volume are spared if they share practically all content with its head, as in a
    library that only grows.
    """
    candidates = []
    for snapshots in [candidate for candidate in volumes if candidate.volume_replica.exists]:
        volume_replica = snapshots.volume_replica
        if volume_replica.store.backfill.metadata.uncommitted is not None:
            await snapshots.abandon_backfill()
            return True
        version = snapshots.choose_old_state()
        if version and await volume_replica.run(volume_replica.store.measure_old_bytes) >= PRUNE_BYTES_MIN:
            candidates.append((snapshots, version))
    if candidates:
        snapshots, version = min(candidates, key=lambda candidate: candidate[1].written_ms)
        await snapshots.prune_old_state(version, "a write needed the disk space")
    return bool(candidates)
