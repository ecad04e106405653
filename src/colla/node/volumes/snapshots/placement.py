"""Has the volume replicas retain a snapshot, finds those that do, and keeps them complete.

The list of snapshots is the set of signed names. Where a snapshot is stored is recorded nowhere: the volume
replicas are asked each time, so a report never counts a copy that is gone (decision 0077).

Invariants:
- A new snapshot is synced on this node, and offered to the online standbys, before it gets its name.
- A former volume replica keeps a named snapshot until every current one has it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from colla.capture.protocol import MalformedMessageError
from colla.model.ids import NodeId, short_id
from colla.model.volume import VolumeStatus
from colla.node.volumes.retained_snapshots import RetainedSnapshots
from colla.node.volumes.store import VolumeVersion
from colla.node.volumes.volume_replica import StorageRole
from colla.tasks import BackgroundTasks

log = logging.getLogger(__name__)

SIZE_LIMIT_FACTOR: Final = 2
"""A service's snapshots may use this many times its volume size limit."""
QUERY_TIMEOUT_S: Final = 5.0
FURTHER_COPIES_WAIT_S: Final = 0.5
"""How long a new snapshot waits for the remaining standbys once one has it. They get it later otherwise."""
OFFER_TIMEOUT_S: Final = 1800.0
"""How long one attempt to send a snapshot may take. The next attempt continues where it ended."""


@dataclass
class SnapshotHolders:
    """What the volume replicas of one volume have said about their snapshots.

    Attributes:
        digests: The digests of the snapshots on each node that answered.
        is_complete: Whether no node that may have snapshots was offline or silent.
    """

    digests: dict[NodeId, tuple[bytes, ...]] = field(default_factory=dict)
    is_complete: bool = False

    def get_nodes(self, digest: bytes) -> list[NodeId]:
        """Return the nodes that retain the snapshot with this digest."""
        return [node for node, digests in self.digests.items() if digest in digests]

    def is_lost(self, digest: bytes) -> bool:
        """Return whether all volume replicas deny having a snapshot."""
        return self.is_complete and not self.get_nodes(digest)


def _list_current_nodes(status: VolumeStatus) -> list[NodeId]:
    return [
        volume_replica.node
        for volume_replica in status.replicas
        if volume_replica.role in ("voter", "non_voter")
    ]


async def find_holders(local: RetainedSnapshots, status: VolumeStatus) -> SnapshotHolders:
    """Ask the online volume replicas in `status`, including former ones, which snapshots they retain."""
    replicas = [
        volume_replica
        for volume_replica in status.replicas
        if volume_replica.role != "witness"
        or (volume_replica.contents and volume_replica.contents.disk_bytes)
    ]
    holders = SnapshotHolders(
        is_complete=bool(replicas) and all(volume_replica.contents for volume_replica in replicas)
    )

    async def ask(node: NodeId) -> None:
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                holders.digests[node] = await local.query(node)
        except (OSError, MalformedMessageError) as error:
            log.info("cannot list the snapshots on %s: %r", short_id(node), error)
            holders.is_complete = False

    await asyncio.gather(
        *(ask(volume_replica.node) for volume_replica in replicas if volume_replica.contents)
    )
    holders.digests = {
        volume_replica.node: holders.digests[volume_replica.node]
        for volume_replica in replicas
        if volume_replica.node in holders.digests
    }
    return holders


async def _offer(local: RetainedSnapshots, node: NodeId, version: VolumeVersion) -> bool:
    try:
        async with asyncio.timeout(OFFER_TIMEOUT_S):
            return await local.offer(node, version)
    except TimeoutError:
        log.info("sending a snapshot to %s takes long and will be resumed", short_id(node))
        return False


async def retain_on_replicas(local: RetainedSnapshots, version: VolumeVersion, status: VolumeStatus) -> None:
    """Retain a pinned version as a snapshot. The primary also waits until a standby has it, if one can.

    `reconcile` sends it to the other volume replicas later.

    Raises:
        CollaError: The local disk failed, or `too_many`.
    """
    volume_replica = local.volume_replica
    tasks = BackgroundTasks()
    await local.retain(version)
    if volume_replica.role is not StorageRole.PRIMARY:
        return
    holders = await find_holders(local, status)
    standbys = [node for node in holders.digests if node in volume_replica.authorized_peers]
    offers = [tasks.spawn(_offer(local, node, version)) for node in standbys]
    try:
        for offer in asyncio.as_completed(offers):
            if await offer:
                await asyncio.wait(offers, timeout=FURTHER_COPIES_WAIT_S)
                return
    finally:
        await tasks.cancel_and_wait()


async def reconcile(
    local: RetainedSnapshots,
    named: Collection[bytes],
    status: VolumeStatus,
    allowed_nodes: Sequence[NodeId],
    awake_s: float,
) -> None:
    """Make this node's snapshots agree with their names, and send them to the volume replicas that lack them.

    Args:
        named: The digests of the snapshots that have a name.
        allowed_nodes: The nodes that may run the service, and so may read its snapshots.
        awake_s: A monotonic time that does not advance while the computer is suspended.

    Raises:
        CollaError: The local disk failed.
    """
    volume_replica = local.volume_replica
    current = _list_current_nodes(status)
    local.named = named
    local.allowed_nodes = allowed_nodes
    await local.release_unnamed(awake_s)
    await _enforce_size_limit(local)
    if not local.digests:
        return
    holders = await find_holders(local, status)
    for node in current:
        if node not in allowed_nodes or node not in holders.digests:
            continue
        # The newest goes first, because it differs least from the receiver's head.
        for digest in reversed(local.digests):
            version = local.find(digest)
            is_due = version and digest in named and digest not in holders.digests[node]
            if version and is_due and not await _offer(local, node, version):
                break
    if current and volume_replica.context.node not in current and volume_replica.role is StorageRole.FENCED:
        await local.release(
            [digest for digest in local.digests if set(current) <= set(holders.get_nodes(digest))]
        )


async def _enforce_size_limit(local: RetainedSnapshots) -> None:
    """Prune an old state if the content that the head does not need exceeds the limit.

    One is pruned per round. Two snapshots and the protected restore points always remain.
    """
    volume_replica = local.volume_replica
    limits = [volume_replica.context.bytes_max(volume_replica.service)]
    # The earlier limits count too, so that nobody can prune the restore points by lowering the limit.
    for point in local.restore_points.points:
        if volume := point.definition.specification.volume:
            limits.append(volume.max_size_bytes)
    bytes_max = SIZE_LIMIT_FACTOR * max(limits)
    if (
        0 < bytes_max < volume_replica.disk_bytes
        and local.choose_old_state(spare_snapshots=len(local.digests) <= 2)
        and await volume_replica.run(volume_replica.store.measure_old_bytes) > bytes_max
        and (version := local.choose_old_state(spare_snapshots=len(local.digests) <= 2))
    ):
        await local.prune_old_state(version, "its snapshots took more than twice the volume's size limit")
