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
from colla.model.volume import COUNT_MAX, Count, VolumePosition
from colla.node.volumes.retention import DAY_S, HOUR_S, WEEK_S, has_recent_clock_jump, select_retained
from colla.node.volumes.store import DIGEST_BYTES

RETENTION: Final = ((HOUR_S, 2 + 24), (DAY_S, 2 + 7), (WEEK_S, 2 + 4))
"""Pairs of (period, count). With the two extra periods, the state at the start of the current period and of
the 24, 7 or 4 before it stays restorable.
"""
RECENT_PER_TRIGGER: Final = 5
POSTPONED_SNAPSHOTS_MAX: Final = 100
"""More snapshots than this are pruned even after a clock jump, so that there is always room for a new one."""

SnapshotTrigger = Literal["hourly", "update", "restore", "import", "manual"]
"""Why a snapshot exists: a schedule, an upcoming operation, or a request. An import also restores secrets."""


class SnapshotMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The unencrypted metadata of a volume snapshot, which every member can read.

    Attributes:
        at_s: When it was taken (Unix time).
        trigger: Why it was taken: `hourly`, `manual`, or before an `update`, `restore` or `import`.
        version: The version of the service's specification at that time.
        position: The last batch of writes that it contains, identified by the primary's term and a sequence
            number.
        digest: The digest of the version that the volume replicas retain.
        sequence: Its place in the order of the service's snapshots, which does not depend on any clock.
    """

    at_s: Annotated[float, msgspec.Meta(ge=0, le=2**36)]
    trigger: SnapshotTrigger
    version: Count
    position: VolumePosition
    digest: Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)]
    sequence: Count = 0


class VolumeSnapshot(msgspec.Struct, frozen=True):
    """A stored point-in-time copy of a volume.

    Attributes:
        binding: The entry in the group's object namespace that points to the snapshot's index.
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
    """Return the snapshots of a service's volume, newest first by sequence number.

    They are looked up in `names`, this node's copy of the group's directory of named objects. No data is
    read. Names in the snapshot directory that lack valid snapshot metadata are skipped.
    """
    found = []
    for entry in names.entries(_directory(service)):
        binding, node = next(
            (version.binding, version.node)
            for version in (entry.current, *entry.conflicts)
            if version.binding
        )
        try:
            found.append(
                VolumeSnapshot(binding, node, msgspec.msgpack.decode(binding.note, type=SnapshotMetadata))
            )
        except DECODE_ERRORS:
            continue  # Someone stored a file here manually. It is not a snapshot.
    return sorted(
        found, key=lambda snapshot: (snapshot.metadata.sequence, snapshot.metadata.position), reverse=True
    )


def next_sequence(snapshots: Iterable[VolumeSnapshot], position: VolumePosition) -> int:
    """Return the sequence number for a snapshot of the state at `position`, which follows `snapshots`.

    It is at least the position's number, because a new primary may not know the latest snapshots yet.
    """
    return min(max([position.number, *(snapshot.metadata.sequence + 1 for snapshot in snapshots)]), COUNT_MAX)


def next_snapshot_path(names: ObjectNames, service: ServiceId, node: NodeId) -> str:
    """Return an unused name, in the group's directory of stored objects, for the next snapshot of a service.

    The name contains the ID of `node`, which takes the snapshot, so that nodes cannot collide. It ends in the
    lowest free number.
    """
    paths = (f"{_directory(service)}{node.hex()[:16]}/{number}" for number in itertools.count())
    return next(path for path in paths if names.find(path) is None)


def select_expired(snapshots: Sequence[VolumeSnapshot]) -> list[VolumeSnapshot]:
    """Return which of a volume's `snapshots`, sorted newest first, the retention policy deletes.

    These are kept: the newest five; the last one of each recent hour, day and week that has a snapshot; and
    within those weeks, the newest five for each reason for taking one (hourly, manual and so on). After a
    clock jump, all are kept until five more have been taken.
    """
    times_s = [snapshot.metadata.at_s for snapshot in snapshots]
    wanted = select_retained(times_s, RETENTION)
    weeks = list(dict.fromkeys(at_s // WEEK_S for at_s in times_s))[: dict(RETENTION)[WEEK_S]]
    for trigger in dict.fromkeys(snapshot.metadata.trigger for snapshot in snapshots):
        same_trigger = [
            index for index, snapshot in enumerate(snapshots) if snapshot.metadata.trigger == trigger
        ]
        wanted.update(
            index for index in same_trigger[:RECENT_PER_TRIGGER] if times_s[index] // WEEK_S in weeks
        )
    is_postponed = has_recent_clock_jump(times_s, HOUR_S) and len(snapshots) <= POSTPONED_SNAPSHOTS_MAX
    return [snapshot for index, snapshot in enumerate(snapshots) if not is_postponed and index not in wanted]
