"""Takes a node out of its group without losing data that only it stores.

The node drains, waits until other nodes have its volumes and objects, gives up its roles in
volumes, checks again, and only then tells the group.

Invariants:
- A copy counts only if an online node reports it now. A draining node's copy does not count, because that
  node may be leaving at the same time and counting on this one.
- A volume's store that this node has not read counts as the last copy, because its content is unknown.
- Snapshots are never copied. One that would be kept forever refuses the departure at once.
- Without `force`, the last check happens after this node's programs with volumes have stopped.
- A departure that is refused or canceled leaves the node's contribution as it was.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence

import msgspec

from colla.api.paths import STOPPING_LOG_PREFIX, VOLUMES_NAME, has_stored_data
from colla.core.contract.roles import Permission
from colla.core.members.requests import LeaveGroup
from colla.core.node import SetContribution
from colla.core.objects.requests import CopyCountResult, CountCopies, ObjectPlaced, PlaceObject
from colla.core.volumes.requests import DescribeVolume, HandOverVolumes
from colla.core.volumes.status import is_draining
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ObjectId, ServiceId, short_id
from colla.model.service import Service
from colla.model.volume import VolumePosition, VolumeStatus
from colla.node.api.routes import NodeComponents
from colla.node.objects.service import PLACE_TIMEOUT_S
from colla.node.operations import ApiOperation
from colla.node.runner import now
from colla.node.shutdown import ShutdownTimer
from colla.node.volumes.replica.store_recovery import list_store_directories
from colla.node.volumes.snapshots import retention
from colla.node.volumes.snapshots.client import may_keep
from colla.node.volumes.snapshots.rpc import SnapshotRef
from colla.node.volumes.snapshots.timeline import shorten_id

log = logging.getLogger(__name__)

DRAIN_WAIT_S = 30.0
STALL_S = 60.0
"""How long the handover of data may make no progress before it is given up."""
SETTLE_S = 5.0
"""How long standbys may take to report the last writes."""
HANDOVER_S_MAX = 12 * 3600.0
PEERS_WAIT_S = 20.0
"""A node that has run for less than this may not have found the other nodes yet."""
DEPART_WAIT_S = 10.0
POLL_S = 0.5
LISTED_MAX = 5


def has_other_copy(
    status: VolumeStatus, wanted: VolumePosition, others: Sequence[NodeId], *, as_voter: bool
) -> bool:
    """Return whether one of the nodes `others` stores the volume's state `wanted`, or one that follows it.

    Args:
        as_voter: Count only nodes with a vote. Without any, the volume would need a forced failover.
    """
    return any(
        volume_replica.node in others
        and (volume_replica.role == "voter" or (volume_replica.role == "non_voter" and not as_voter))
        and volume_replica.contents is not None
        and volume_replica.contents.position.number > 0
        and volume_replica.contents.position >= wanted
        for volume_replica in status.replicas
    )


def _make_refusal(
    last_copies: Sequence[str], snapshots: Sequence[str] = (), hosted: Sequence[str] = ()
) -> CollaError:
    """Return the `last_copy` error.

    Args:
        last_copies: Descriptions of data that other nodes could take over.
        snapshots: Snapshots, written as SERVICE@ID.
        hosted: The names of the members whose backups this node stores.
    """
    listed = [*last_copies, *(f"the snapshot {snapshot}" for snapshot in snapshots)]
    hints = []
    listed += [f"the backups of {member}" for member in hosted]
    more = f" and {len(listed) - LISTED_MAX} more" if len(listed) > LISTED_MAX else ""
    if last_copies:
        hints.append(
            "Start or invite a node that contributes disk space and is not draining, or remove what you no "
            "longer need."
        )
    if snapshots:
        service, _, name = snapshots[0].rpartition("@")
        hints.append(
            f"A snapshot stays on its node. Save it with `colla volume export {service}@{name}` if you "
            f"need it, and delete it with `colla snapshot rm {snapshots[0]}`."
        )
    if hosted:
        hints.append(f"Tell the owner of the backups, then run `colla backup hosted {hosted[0]} --remove`.")
    return CollaError(
        "last_copy",
        f"No other online node has a copy of {', '.join(listed[:LISTED_MAX])}{more}.",
        " ".join([*hints, "Pass --force to go ahead anyway; the group may then lose these data."]),
    )


class GroupDeparture:
    """One attempt of this node to leave its group."""

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._submit = node.core_client.submit
        self._wanted: dict[ServiceId, VolumePosition] = {}
        """The state of each volume that others must reach. It is fixed, so that writes cannot outrun them."""
        self._received: dict[tuple[ServiceId, NodeId], int] = {}
        """The most bytes that each node has been seen to store of a volume that is being handed over."""
        self._last_copies: list[str] = []

    async def check(self) -> None:
        """Refuse a departure that cannot succeed without `force`. This changes nothing.

        Raises:
            CollaError: `last_administrator`, or `last_copy` if no online node could take over such data.
        """
        node = self._node
        if not node.core.joined:
            # The group does not answer a node that it has removed, so nothing can be verified.
            if has_stored_data(node.directory):
                raise _make_refusal(["its data, as far as a node outside the group can tell"])
            return
        while (  # noqa: ASYNC110 - the core announces no such event
            len(node.core.context.online_peers()) + 1 < len(node.core.membership.nodes())
            and time.time() - node.started_s < PEERS_WAIT_S
        ):
            await asyncio.sleep(POLL_S)
        snapshots = await self._list_last_snapshots()
        hosted = sorted(map(node.core.member_name, node.backup_host.store.used_bytes.copy()))
        try:
            self._check_administrators()
        except CollaError as error:
            # The user may answer with --force, and must know everything that it overrides.
            if (last_copies := await self._list_last_copies(copy=False)) or snapshots or hosted:
                text = f"{error.message} {_make_refusal(last_copies, snapshots, hosted).message}"
                raise CollaError(error.code, text, error.hint) from None
            raise
        last_copies = [] if self._has_receiver() else await self._list_last_copies(copy=False)
        if last_copies or snapshots or hosted:
            raise _make_refusal(last_copies, snapshots, hosted)

    def _check_administrators(self) -> None:
        """Raise `last_administrator` unless the other members verifiably keep an administrator's key."""
        core = self._node.core
        core.administering.leave(now())

        def is_administrator(node: NodeId) -> bool:
            role = core.membership.role_of(node)
            return role is not None and role.has_permission(Permission.ADMINISTER)

        if (
            len(core.membership.members()) > 1
            and is_administrator(core.identity.node)
            and not any(map(is_administrator, self._list_staying_nodes()))
        ):
            raise CollaError(
                "last_administrator",
                "No other node of an administrator is online and not draining, so this one may have the last "
                "administrator key.",
                "Start such a node, or run `colla member role NAME administrator` for a member who is "
                "online. Pass --force to go ahead anyway.",
            )

    async def run(self, *, skip_drain: bool, force: bool, operation: ApiOperation) -> None:
        """Hand over replicas and data, and remove this node from the group. The caller stops the node.

        Args:
            skip_drain: Wait neither for replicas nor for volumes to move.
            force: Leave even with the last copy of some data, such as a program's last writes, or as the last
                administrator.
            operation: Can cancel the departure until the handover is complete.

        Raises:
            CollaError: `canceled`, or an error of `check` unless `force` is set. The node then stays.
        """
        node = self._node
        if not force:
            await self.check()
        if not node.core.joined:
            return
        try:
            await operation.wait_unless_canceled(self._hand_over(skip_drain, force))
            if not force and node.core.joined:
                # The handover may take hours, during which the other administrators can leave.
                self._check_administrators()
            operation.commit()
        except CollaError:
            await self._submit(HandOverVolumes(leaving=False))
            await self._submit(SetContribution(node.settings.current.contribution))
            raise
        # The node leaves even if this fails. The others then see an offline node and can remove it.
        await ShutdownTimer().wait_for(
            "the group to be notified", self._submit(LeaveGroup(force)), DEPART_WAIT_S
        )

    async def _hand_over(self, skip_drain: bool, force: bool) -> None:
        node = self._node
        await self._submit(SetContribution(msgspec.structs.replace(node.core.contribution, draining=True)))
        if not skip_drain and node.core.context.online_peers():
            await self._wait_for_copies(STALL_S, force)
            await ShutdownTimer().wait_for(
                "replicas to move to other nodes", node.replicas.wait_until_empty(DRAIN_WAIT_S), DRAIN_WAIT_S
            )
        if not force:
            await node.send_last_writes()
        if node.core.volumes.controllers:
            # This comes before the announcement, because the group ignores a node that has left.
            handover = self._submit(HandOverVolumes(), node.core.config.volumes.hand_over_s)
            await ShutdownTimer().wait_for("the volume handover", handover, DRAIN_WAIT_S)
        if not (force and skip_drain):
            await self._wait_for_copies(SETTLE_S, force)
        snapshots = await self._list_last_snapshots()  # The handover itself may have made one.
        if snapshots and not force:
            raise _make_refusal((), snapshots)
        if self._last_copies or snapshots:
            log.warning("%s%s", STOPPING_LOG_PREFIX, _make_refusal(self._last_copies, snapshots).message)

    async def _wait_for_copies(self, stall_s: float, force: bool) -> None:
        """Wait until others have all that this node stores now. Raise `last_copy` if not, unless `force`."""
        self._wanted.clear()
        began_s = progress_s = time.monotonic()
        before = None
        while True:
            last_copies = self._last_copies = await self._list_last_copies(copy=True)
            if not last_copies:
                return
            if before is None:
                log.info("%swaiting for other nodes to copy %s", STOPPING_LOG_PREFIX, last_copies[0])
            if (progress := (len(last_copies), sum(self._received.values()))) != before:
                before = progress
                progress_s = time.monotonic()
            if not self._has_receiver() or time.monotonic() > min(
                progress_s + stall_s, began_s + HANDOVER_S_MAX
            ):
                if force:
                    return
                raise _make_refusal(last_copies)
            await asyncio.sleep(POLL_S)

    def _list_staying_nodes(self) -> list[NodeId]:
        context = self._node.core.context
        return [peer for peer in context.online_peers() if not is_draining(context, peer)]

    def _has_receiver(self) -> bool:
        entries = map(self._node.core.context.presence.entry, self._list_staying_nodes())
        return any(entry and entry.announcement.contribution.disk_bytes for entry in entries)

    async def _list_last_copies(self, *, copy: bool) -> list[str]:
        """Describe the data that only this node stores. With `copy`, first offer them to other nodes."""
        core = self._node.core
        found = []
        unread = self._list_unread_volumes()
        for service in core.catalog.services():
            if service.id in unread:
                found.append(f"the volume of {service.name}")
            elif service.id in core.volumes.controllers or service.id in self._node.volumes.services():
                found += await self._list_last_volume_copies(service)
        found += [
            f"the volume {short_id(service_id)}"
            for service_id in unread
            if core.catalog.service(service_id) is None
        ]
        found += [core.repository.describe(object_id) for object_id in await self._list_last_objects(copy)]
        return list(dict.fromkeys(found))

    def _list_unread_volumes(self) -> list[ServiceId]:
        """Return the services whose store is on disk, but is still being opened or cannot be opened."""
        node = self._node
        found = []
        for path in list_store_directories(node.directory / VOLUMES_NAME):
            try:
                service = ServiceId(bytes.fromhex(path.name))
            except ValueError:
                continue  # colla did not create this directory.
            controller = node.core.volumes.controllers.get(service)
            is_read = service in node.volumes.services() and (controller is None or controller.voter.surveyed)
            if not is_read and not node.core.catalog.is_removed(service):
                found.append(service)
        return found

    async def _list_last_snapshots(self) -> list[str]:
        """Return the snapshots that do not expire and that only this node stores, each as SERVICE@ID."""
        node = self._node
        others = [peer for peer in self._list_staying_nodes() if may_keep(node.core, peer)]
        found = []
        for history in node.volumes.histories.list_histories():
            service = node.core.catalog.service(history.service)
            if service is None:
                continue
            for snapshot_id in dict.fromkeys(entry.id for entry in history.entries if entry.is_lasting):
                if not await node.snapshots.is_kept_on(others, SnapshotRef(service.id, snapshot_id)):
                    found.append(f"{node.core.display_name(service)}@{shorten_id(snapshot_id)}")
        return found

    async def _list_last_volume_copies(self, service: Service) -> list[str]:
        node = self._node
        found = []
        status: VolumeStatus = await self._submit(DescribeVolume(service.id))
        others = self._list_staying_nodes()
        reported = {
            volume_replica.node: volume_replica.contents
            for volume_replica in status.replicas
            if volume_replica.contents
        }
        # This node does not take part in the query if the service may no longer run on it.
        own = reported.get(node.core.identity.node)
        controller = node.core.volumes.controllers.get(service.id)
        if own is None and controller:
            own = controller.voter.contents
        if own is None:
            has_only_snapshots = retention.is_removed(node.volumes.get_history(service.id).entries)
            return [] if has_only_snapshots else [f"the volume of {service.name}"]
        wanted = self._wanted.setdefault(service.id, own.position)
        # A primary keeps the only vote of a volume with one replica until it has stopped the program.
        if wanted.number and not has_other_copy(status, wanted, others, as_voter=node.core.own.leaving):
            found.append(f"the volume of {service.name}")
        elif node.core.own.leaving and controller and controller.voter.has_unsent_writes:
            # A successor's state has a higher position even if it lacks these writes.
            found.append(f"the last writes of {service.name}")
        for peer, contents in reported.items() if found else ():
            if peer in others:
                key = (service.id, peer)
                self._received[key] = max(self._received.get(key, 0), contents.disk_bytes)
        return found

    async def _list_last_objects(self, copy: bool) -> list[ObjectId]:
        core = self._node.core
        found = []
        sizes = core.repository.list_members_objects()
        objects = tuple(sizes)
        step = core.config.copies.counted_per_request_max
        for first in range(0, len(objects), step):
            counted: CopyCountResult = await self._submit(CountCopies(objects[first : first + step]))
            others = self._list_staying_nodes()
            for object_id, holders in counted.holders.items():
                if copy and self._has_receiver() and not any(peer in others for peer in holders):
                    request = PlaceObject(object_id, sizes[object_id])
                    placed: ObjectPlaced = await self._submit(request, PLACE_TIMEOUT_S)
                    holders = placed.holders
                if not any(peer in others for peer in holders):
                    found.append(object_id)
        return found
