"""Replaces the contents of a volume on its primary, after checking that the nodes have room for that.

The source is a version of the volume's own store, or one that was staged in a temporary store. Only the
difference is written.

Invariant: a restore that is refused for lack of room leaves the volume as it was.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Callable, Iterator
from functools import partial
from itertools import islice

from colla.capture import protocol
from colla.capture.protocol import FileChange, MalformedMessageError, VolumeInventory, locate_hash
from colla.core.contract.events import WriteAcknowledged
from colla.model.errors import CollaError
from colla.model.ids import ServiceId
from colla.model.volume import NO_POSITION, VolumePosition, add_reserve
from colla.node.volumes.account import estimate_plain_bytes
from colla.node.volumes.ingest.change_ingest import wait_at_gate
from colla.node.volumes.ingest.trial import MARKER_PATH
from colla.node.volumes.replica.budget import STORE_COST, compute_room, count_storable_bytes
from colla.node.volumes.replica.snapshot_entries import SnapshotEntry
from colla.node.volumes.replica.volume_replica import VolumeReplica
from colla.node.volumes.replication import wire
from colla.node.volumes.snapshots.history import VolumeHistory
from colla.node.volumes.storage.store import (
    BATCH_ROWS,
    BLOCK_PAGES,
    NoRoomError,
    PageSpan,
    PlannedChange,
    VolumeStore,
    VolumeVersion,
    diff_inventories,
)
from colla.node.volumes.warm_cache import revoke_stat_cache

ROW_BYTES = 128
"""What a change adds to the store if its content is there already."""


def check_size_limit(volume_replica: VolumeReplica, size_bytes: int) -> None:
    """Raise `too_large` if the volume may not hold `size_bytes`."""
    if 0 < add_reserve(volume_replica.context.bytes_max(volume_replica.service)) < size_bytes:
        hint = "Raise the limit with `colla volume set SERVICE --size SIZE`."
        raise CollaError("too_large", "The data exceeds the size limit of the service's volume.", hint)


async def check_room_for_tree(volume_replica: VolumeReplica, size_bytes: int) -> None:
    """Raise `disk_full` unless a tree of `size_bytes` can be staged and stored, even if all of it is new."""
    # The plain files grow only after the staged copy is gone, and by less than its size.
    await _check_room(volume_replica, size_bytes, int(STORE_COST * size_bytes))


async def check_room_for_version(volume_replica: VolumeReplica, version: VolumeVersion) -> None:
    """Raise `disk_full` unless there is room to restore a pinned version of the volume's own store."""
    store = volume_replica.store
    with volume_replica.pinned(volume_replica.head) as head:
        plan, wanted = await _plan(volume_replica, head, store, version)

    def measure_change(change: PlannedChange) -> int:
        if not isinstance(change, PageSpan):
            return ROW_BYTES + 3 * len(change.path)
        name = bytes(wanted.hashes[change.path][locate_hash(change.first // BLOCK_PAGES)])
        return ROW_BYTES if name in store.chunks else ROW_BYTES + change.size_bytes

    content_bytes = 0
    while batch_bytes := await volume_replica.run(lambda: sum(map(measure_change, islice(plan, BATCH_ROWS)))):
        content_bytes += batch_bytes
    grown_bytes = estimate_plain_bytes(version.totals) - estimate_plain_bytes(head.totals)
    await _check_room(volume_replica, content_bytes, max(0, grown_bytes))


async def _check_room(volume_replica: VolumeReplica, content_bytes: int, further_bytes: int) -> None:
    """Check the room for new content, and for `further_bytes` on this disk. A repair may use the reserve."""
    await volume_replica.room.measure_room()
    space = volume_replica.budget.usage
    needed_bytes = int(STORE_COST * content_bytes) + further_bytes
    if (lacking_bytes := needed_bytes - count_storable_bytes(space, volume_replica.service)) > 0:
        raise _make_no_room_error("primary lacks", lacking_bytes)
    quorum_bytes = (
        volume_replica.room.get_quorum_room() + compute_room(space, volume_replica.service).reserve_bytes
    )
    if content_bytes > quorum_bytes:
        raise _make_no_room_error("standbys lack", int(STORE_COST * (content_bytes - quorum_bytes)))


def _make_no_room_error(subject: str, lacking_bytes: int) -> CollaError:
    return CollaError(
        "disk_full",
        f"There is no room for the restore: the volume's {subject} at least "
        f"{(lacking_bytes >> 20) + 1:,} MiB. The data were not changed.",
        "Free disk space there or run `colla node contribute --disk +SIZE`, and try again. To get single "
        "files back without any space, run `colla volume export SERVICE@WHEN --path PATH`.",
    )


async def stage_tree(
    volume_replica: VolumeReplica, staged: VolumeStore, full_tree: AsyncIterable[FileChange]
) -> VolumeVersion:
    """Validate a tree, and write it to one of `staged_restores` within the budget. Raises `CollaError`."""
    batch: list[FileChange] = []
    batch_bytes = 0

    def write(capacity_bytes: int) -> None:
        staged.write(batch, staged.used_bytes + capacity_bytes - volume_replica.disk_bytes)

    async def flush() -> None:
        await volume_replica.write(write)
        check_size_limit(volume_replica, staged.open_version.totals.size_bytes)

    try:
        async for change in full_tree:
            frame = protocol.encode(change)
            protocol.decode(frame[protocol.LENGTH.size :])
            batch.append(change)
            if (batch_bytes := batch_bytes + len(frame)) >= wire.PART_BYTES:
                await flush()
                batch = []
                batch_bytes = 0
        await flush()
    except MalformedMessageError as error:
        raise CollaError(
            "bad_volume_data",
            f"The data cannot be stored in the volume: {error}.",
            "Nothing was changed. Restore from another snapshot or archive.",
        ) from error
    version = await volume_replica.run(partial(staged.commit, NO_POSITION))
    await volume_replica.run(staged.shrink)
    # Other writes may have taken the room meanwhile, and the announced size was only a claim.
    await _check_room(volume_replica, min(version.totals.size_bytes, int(staged.used_bytes / STORE_COST)), 0)
    return version


async def _plan(
    volume_replica: VolumeReplica, head: VolumeVersion, source: VolumeStore, version: VolumeVersion
) -> tuple[Iterator[PlannedChange], VolumeInventory]:
    current = await volume_replica.build_inventory(head, invalidate_corrupt=True)
    wanted = await volume_replica.build_inventory(version, invalidate_corrupt=False, store=source)
    wanted.entries.pop(MARKER_PATH, None)
    return diff_inventories(current, wanted), wanted


async def write_version(
    history: VolumeHistory,
    source: VolumeStore,
    version: VolumeVersion,
    on_snapshot_taken: Callable[[ServiceId, SnapshotEntry], None],
) -> str:
    """Commit the contents of `version` on a quorum. The caller is the primary, and has the write lock.

    Returns:
        The ID of the snapshot of the previous contents, or "" if the volume had never been written.
    """
    volume_replica = history.volume_replica
    volume_replica.generation += 1
    await volume_replica.run(partial(revoke_stat_cache, volume_replica.directory))
    await volume_replica.run(volume_replica.store.discard)
    await volume_replica.refresh_and_sync()
    plan, _ = await _plan(volume_replica, volume_replica.head, source, version)
    try:
        async for batch in volume_replica.read(version, plan, source):
            await volume_replica.write(partial(volume_replica.store.write, batch))
    except NoRoomError:
        await volume_replica.run(volume_replica.store.discard)
        raise
    before = await history.retain("restore") if volume_replica.head.position.number else None
    if before is not None:
        on_snapshot_taken(history.service, before)
    position = VolumePosition(volume_replica.ballot, volume_replica.head.position.number + 1)
    volume_replica.advance(await volume_replica.run(partial(volume_replica.store.commit, position)))
    await wait_at_gate(
        volume_replica, volume_replica.generation, lambda: volume_replica.gate.confirmed >= position.number
    )
    volume_replica.context.post(WriteAcknowledged(volume_replica.service))
    return before.id if before else ""
