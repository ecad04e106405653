"""Lists a service's snapshots and applies the retention policy.

A snapshot is an object name under `.history/` in the service's namespace. Each node numbers its own snapshots
and reuses free numbers, because removed names also count against the service's quota.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal

import msgspec

from colla.core.objects.names import SERVICES_DIRECTORY, SNAPSHOTS_DIRECTORY, ObjectNameBody, ObjectNames
from colla.model.errors import DECODE_ERRORS
from colla.model.ids import NodeId, ServiceId
from colla.model.volume import Count, VolumePosition
from colla.node.volumes.store import DIGEST_BYTES

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
WEEK_S: Final = 7 * DAY_S
RETENTION: Final = ((HOUR_S, 24), (DAY_S, 7), (WEEK_S, 4))
"""Pairs of (period, count). The state at the start of each of the last `count` periods stays restorable."""
RECENT_PER_TRIGGER: Final = 5
RECENT_RETENTION_S: Final = 4 * WEEK_S
"""In addition, the newest `RECENT_PER_TRIGGER` snapshots of each trigger are retained for this long."""

SnapshotTrigger = Literal["hourly", "update", "restore", "import", "manual"]
"""Why a snapshot was created: on schedule, before an operation, or on request. An import also restores
secrets.
"""


class SnapshotMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The unencrypted metadata of a volume snapshot, which every member can read.

    Attributes:
        at_s: When it was taken (Unix time).
        trigger: Why it was taken: `hourly`, `manual`, or before an `update`, `restore` or `import`.
        version: The version of the service's specification at that time.
        position: The last batch of writes that it contains, identified by the primary's term and a sequence
            number.
        digest: The digest of the version that the volume replicas retain, or empty if packs hold the files.
    """

    at_s: Annotated[float, msgspec.Meta(ge=0, le=2**36)]
    trigger: SnapshotTrigger
    version: Count
    position: VolumePosition
    digest: Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)] = b""


class VolumeSnapshot(msgspec.Struct, frozen=True):
    """A stored point-in-time copy of a volume.

    Attributes:
        binding: The entry in the group's object namespace that points to the snapshot's index and data.
        node: The node that took it.
    """

    binding: ObjectNameBody
    node: NodeId
    metadata: SnapshotMetadata

    @property
    def name(self) -> str:
        """The ID by which users refer to the snapshot."""
        return f"cut-{self.binding.object.hex()[:6]}"


def _directory(service: ServiceId) -> str:
    return f"{SERVICES_DIRECTORY}{service.hex()}/{SNAPSHOTS_DIRECTORY}"


def list_snapshots(names: ObjectNames, service: ServiceId) -> list[VolumeSnapshot]:
    """Return the snapshots of a service's volume, newest first.

    They are looked up in `names`, this node's copy of the group's directory of named objects. No data is
    read. Names in the snapshot directory that lack valid snapshot metadata are skipped.
    """
    found = []
    for entry in names.entries(_directory(service)):
        binding, node = next(
            (one.binding, one.node) for one in (entry.current, *entry.conflicts) if one.binding
        )
        try:
            found.append(
                VolumeSnapshot(binding, node, msgspec.msgpack.decode(binding.note, type=SnapshotMetadata))
            )
        except DECODE_ERRORS:
            continue  # Someone stored a file here manually. It is not a snapshot.
    return sorted(found, key=lambda snapshot: -snapshot.metadata.at_s)


def next_snapshot_path(names: ObjectNames, service: ServiceId, node: NodeId) -> str:
    """Return an unused name, in the group's directory of stored objects, for the next snapshot of a service.

    The name contains the ID of `node`, which takes the snapshot, so that nodes cannot collide. It ends in the
    lowest free number.
    """
    paths = (f"{_directory(service)}{node.hex()[:16]}/{number}" for number in itertools.count())
    return next(path for path in paths if names.find(path) is None)


def stored_bytes(snapshots: Iterable[VolumeSnapshot]) -> int:
    """Return the bytes that one copy of these snapshots uses. Data that they share is counted once."""
    return sum(
        {
            object_id: size for snapshot in snapshots for object_id, size in snapshot.binding.objects.items()
        }.values()
    )


def select_expired(snapshots: Sequence[VolumeSnapshot], now_s: float, bytes_max: int) -> list[VolumeSnapshot]:
    """Return which of a volume's `snapshots`, sorted newest first, the retention policy deletes.

    These are kept: the snapshot that was the newest at the start of each of the last 24 hours, 7 days and 4
    weeks, however old it is; the newest one; up to five from the last four weeks for each reason for taking
    one (hourly, manual and so on); and any dated after `now_s`. While the kept ones use more than
    `bytes_max`, the oldest are deleted too, until only two remain.
    """
    moments = [
        now_s,
        *((now_s // step - back) * step for step, count in RETENTION for back in range(count + 1)),
    ]
    wanted = [
        next((snapshot for snapshot in snapshots if snapshot.metadata.at_s <= moment), None)
        for moment in moments
    ]
    for trigger in dict.fromkeys(snapshot.metadata.trigger for snapshot in snapshots):
        same_trigger = [snapshot for snapshot in snapshots if snapshot.metadata.trigger == trigger]
        wanted += [
            snapshot
            for snapshot in same_trigger[:RECENT_PER_TRIGGER]
            if now_s - snapshot.metadata.at_s < RECENT_RETENTION_S
        ]
    # A snapshot dated in the future is retained, because the local clock may be wrong.
    retained = [snapshot for snapshot in snapshots if snapshot in wanted or snapshot.metadata.at_s > now_s]
    while len(retained) > 2 and stored_bytes(retained) > bytes_max:
        retained.pop()
    return [snapshot for snapshot in snapshots if snapshot not in retained]
