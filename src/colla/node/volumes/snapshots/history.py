"""The restore points of one service. Those of a volume are retained versions of its store, like snapshots.

The list in memory changes at once and protects its versions from garbage collection. `save` then stores it.

Invariants:
- A protected restore point goes only when the volume's own clock says so, or when this computer's owner
  deletes it.
- A restore point has the definition that the service had when this node last saw that state as current.
"""

from __future__ import annotations

import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from colla.api.volumes import RESTORE_POINT_PREFIX, RestorePointReason
from colla.model.ids import ObjectId, ServiceId
from colla.model.volume import NO_POSITION
from colla.node.volumes.snapshots import retention
from colla.node.volumes.store import (
    HistoryRecord,
    ServiceDefinition,
    SnapshotEntry,
    VolumeStore,
    VolumeVersion,
)
from colla.node.volumes.volume_replica import VolumeReplica

CLOCK_SAVE_INTERVAL_S: Final = 600.0
"""How often the volume's clock is stored. A crash sets it back by at most this much."""
KEY_VALUES_SAVE_INTERVAL_S: Final = 600.0
"""How often the list is rewritten only because the service's key-value store has changed."""
RESTORE_DURATION_S: Final = 60.0
"""For how long returning values count as one restore."""
DELETION_DURATION_S: Final = 1800.0
"""For how long deleted keys count as one deletion. Nodes keep an unreferenced value for twice as long."""


class KeyValuePeak(NamedTuple):
    """A service as it was before its key-value store began to shrink, at `boot_s` of the boot clock."""

    definition: ServiceDefinition
    head: VolumeVersion
    boot_s: float


def _count_keys(definition: ServiceDefinition) -> int:
    return len(definition.key_values.entries)


def _is_same_service(first: ServiceDefinition, second: ServiceDefinition) -> bool:
    return replace(first, keys={}, key_values=second.key_values) == replace(second, keys={})


def _add_keys(definition: ServiceDefinition, source: ServiceDefinition) -> ServiceDefinition:
    """Return `definition` with the keys of its secrets that only `source` has."""
    known = source.keys | definition.keys
    keys = {key_id: known[key_id] for key_id in definition.key_ids if key_id in known}
    return replace(definition, keys=keys)


class SnapshotHistory(ABC):
    """Takes, ages and deletes one service's restore points. Methods that use the disk raise `CollaError`."""

    def __init__(self, service: ServiceId, boot_s: Callable[[], float]) -> None:
        self.service = service
        self._boot_s = boot_s
        self._list = HistoryRecord()
        self._clock_origin_s = 0.0
        """The value of the boot clock at which `clock_s` would have been 0."""
        self._described: ServiceDefinition | None = None
        self._deferred: ServiceDefinition | None = None
        """A definition with a newer key-value store than the list has."""
        self._deferred_until_s = 0.0
        self._peak: KeyValuePeak | None = None
        self._values: dict[ObjectId, int] = {}
        self._points_of_values: tuple[SnapshotEntry, ...] = ()

    @property
    @abstractmethod
    def head(self) -> VolumeVersion:
        """The state that a restore point would get now. It has no position if this node has none."""

    @abstractmethod
    def _describe(self) -> ServiceDefinition | None:
        """Return the service's current definition, or None if there is nothing to follow."""

    @abstractmethod
    def _note_change(self) -> None:
        """Arrange for the changed list to be stored."""

    @abstractmethod
    async def save(self, *, with_clock: bool = False) -> None:
        """Durably store the list if it has changed, and the clock if that is due or `with_clock` is set."""

    def _load(self) -> HistoryRecord:
        return self._list

    def _may_protect_early(self) -> bool:
        return False

    @property
    def points(self) -> tuple[SnapshotEntry, ...]:
        """The restore points, oldest first."""
        return self._load().points

    @property
    def definition(self) -> ServiceDefinition | None:
        """The service's definition when this node last had its data, or None if it never had any."""
        listed = self._load().definition
        return self._deferred or listed

    @property
    def values(self) -> dict[ObjectId, int]:
        """The result of `retention.choose_values` for the restore points."""
        if self.points is not self._points_of_values:
            self._points_of_values = self.points
            self._values = retention.choose_values(self.points)
        return self._values

    @property
    def clock_s(self) -> float:
        """The seconds for which this node has run since the first restore point."""
        self._load()
        return self._boot_s() - self._clock_origin_s

    def _set_points(self, points: Collection[SnapshotEntry]) -> None:
        if tuple(points) != self.points:
            self._list = replace(self._list, points=tuple(points))
            self._note_change()
            self._apply_deferred()

    def _apply_deferred(self) -> None:
        if self._deferred is not None:
            self._list = replace(self._list, definition=self._deferred)
            self._deferred = None
            self._deferred_until_s = self._boot_s() + KEY_VALUES_SAVE_INTERVAL_S
            self._note_change()

    def take(self, reason: RestorePointReason) -> None:
        """Take a restore point of the newest state, before something replaces or removes it."""
        self._follow_state()
        if reason == "removal":
            self._keep_peak()  # The removal may have overtaken the last deletions.
        self._append(reason)

    def update(self) -> None:
        """Take the restore point that is due, if any, and let go of those that have expired."""
        self._follow_state()
        if definition := self.definition:
            reason = retention.find_due_reason(self.points, definition.owner, self.clock_s, time.time())
            if reason is not None:
                self._append(reason)
        self._set_points(retention.drop_expired(self.points, self.clock_s))
        if self._boot_s() >= self._deferred_until_s:
            self._apply_deferred()

    def _follow_state(self) -> None:
        """If this node has a state, note its return after a removal and changes of the service."""
        if self.head.position != NO_POSITION:
            self._set_points(retention.cancel_removal(self.points))
            self._follow_definition()

    def _follow_definition(self) -> None:
        """If the service has changed, take a restore point with its old definition, and note the new one."""
        known = self.definition
        current = self._describe()
        if current is None or current is self._described:
            return
        self._described = current
        if known is not None and not _is_same_service(known, current):
            self._peak = None
            self._append("update" if known.owner == current.owner else "transfer")
        elif known is not None and self._is_restore_starting(known, current):
            self._append("restore")
        elif known is not None:
            self._follow_deletions(known, current)
        # The keys of a secret may reach this node after a restore point has been taken.
        points = tuple(
            replace(point, definition=_add_keys(point.definition, current)) for point in self.points
        )
        changed = HistoryRecord(points, _add_keys(current, known or current))
        is_same = known is not None and _is_same_service(known, current) and points == self.points
        if is_same and known is not None and known.key_values != current.key_values:
            self._deferred = changed.definition
            return
        self._deferred = None
        if changed != self._list:
            self._list = changed
            self._note_change()

    def _follow_deletions(self, known: ServiceDefinition, current: ServiceDefinition) -> None:
        """Take a restore point of a key-value store that was emptied, which happens one key at a time."""
        peak = self._get_recent_peak() or KeyValuePeak(known, self.head, self._boot_s())
        self._peak = peak if _count_keys(current) < _count_keys(peak.definition) else None
        if _count_keys(current) * retention.EMPTIED_FACTOR < _count_keys(peak.definition):
            self._keep_peak()

    def _get_recent_peak(self) -> KeyValuePeak | None:
        peak = self._peak
        return peak if peak and self._boot_s() - peak.boot_s < DELETION_DURATION_S else None

    def _keep_peak(self) -> None:
        """Take a restore point from before the recent deletions of keys, if there were any."""
        peak = self._get_recent_peak()
        self._peak = None
        # A store that serves as a queue is emptied all the time.
        if peak and not any(
            point.reason == "emptied"
            and self.clock_s - point.clock_s < KEY_VALUES_SAVE_INTERVAL_S
            and _count_keys(point.definition) >= _count_keys(peak.definition)
            for point in self.points
        ):
            self._append("emptied", peak)

    def _is_restore_starting(self, known: ServiceDefinition, current: ServiceDefinition) -> bool:
        """Return whether a restore point's value has returned. An ordinary write creates a new object."""
        added = {entry.object for entry in current.key_values.entries}
        added -= {entry.object for entry in known.key_values.entries}
        if self.values.keys().isdisjoint(added):
            return False
        last = self.points[-1]
        return last.reason != "restore" or self.clock_s - last.clock_s >= RESTORE_DURATION_S

    def _append(self, reason: RestorePointReason, peak: KeyValuePeak | None = None) -> None:
        # A volume's store may no longer have an earlier version. Without a volume, the number never changes.
        head = peak.head if peak and peak.head.number == self.head.number else self.head
        points = self.points
        definition = peak.definition if peak else self.definition
        if definition is None or not (points or head.totals.entries or definition.key_values.entries):
            return
        # Without a restore point for the removal, the earlier ones would never expire.
        if head.position == NO_POSITION and (reason != "removal" or retention.is_removed(points)):
            return
        is_protected = reason in ("scheduled", "removal")
        if reason == "transfer":
            is_protected = retention.may_protect_more(points)
        elif reason == "daily":
            is_protected = self._may_protect_early()
        if not points:
            self._clock_origin_s = self._boot_s()
        is_repeated = any(
            point.version.number == head.number and point.definition == definition for point in points[-1:]
        )
        if is_repeated and not is_protected:
            return
        point_id = RESTORE_POINT_PREFIX + secrets.token_hex(4)
        point = SnapshotEntry(point_id, reason, is_protected, time.time(), self.clock_s, head, definition)
        self._set_points(retention.drop_expired((*points, point), self.clock_s))

    async def delete(self, ids: Collection[str]) -> None:
        """Delete restore points, even protected ones, and free their space."""
        points = self.points
        remaining = [point for point in points if point.id not in ids]
        if remaining and retention.is_removed(points) and not retention.is_removed(remaining):
            # No later restore point will come, so the last one must make all of them expire.
            remaining[-1] = replace(
                remaining[-1], reason="removal", is_protected=True, clock_s=points[-1].clock_s
            )
        self._set_points(remaining)
        await self.save()


class VolumeHistory(SnapshotHistory):
    """The restore points in one volume replica."""

    def __init__(self, volume_replica: VolumeReplica) -> None:
        super().__init__(volume_replica.service, volume_replica.context.boot_s)
        self.volume_replica = volume_replica
        self._store: VolumeStore | None = None

    @property
    def head(self) -> VolumeVersion:
        return self.volume_replica.head

    def _describe(self) -> ServiceDefinition | None:
        volume_replica = self.volume_replica
        return volume_replica.context.describe_service(self.service) if volume_replica.exists else None

    def _note_change(self) -> None:
        self.volume_replica.notify_waiters()

    def _may_protect_early(self) -> bool:
        space_bytes = self.volume_replica.context.contributed_bytes()
        return retention.may_protect_early(self.points, self.head, self.clock_s, space_bytes)

    def _load(self) -> HistoryRecord:
        """Return the current list, and start the clock if the store has been opened since the last call."""
        store = self.volume_replica.store if self.volume_replica.exists else None
        if store is not self._store:
            self._store = store
            self._list = store.restore_points if store else HistoryRecord()
            self._clock_origin_s = self._boot_s() - (store.clock_s if store else 0.0)
            self._described = None
            self._peak = None
            self._deferred = None
        return self._list

    @property
    def is_saved(self) -> bool:
        """Whether the store has the current list."""
        current = self._load()
        return self._store is None or current is self._store.restore_points

    def before_advance(self, successor: VolumeVersion) -> None:
        """Take a restore point of the newest state if the committed version `successor` calls for one."""
        # This also applies without data, or returning data would get the definition from before the removal.
        self._follow_definition()
        if (
            successor.totals.size_bytes * retention.EMPTIED_FACTOR
            < self.volume_replica.head.totals.size_bytes
        ):
            self._append("emptied")

    async def save(self, *, with_clock: bool = False) -> None:
        volume_replica = self.volume_replica
        current = self._load()
        store = self._store
        if store is None:
            return
        is_clock_due = with_clock or self.clock_s - store.clock_s >= CLOCK_SAVE_INTERVAL_S
        if not self.is_saved or (current.points and is_clock_due):
            await volume_replica.run(partial(store.set_restore_points, current, self.clock_s))
            await volume_replica.sync_store()

    def find_prunable(self) -> SnapshotEntry | None:
        """Return the unprotected restore point to give up first, among those whose removal frees space."""
        protected = [point.version for point in self.points if point.is_protected]
        staying = {version.number for version in (*protected, self.volume_replica.head)}
        candidates = [point for point in self.points if point.version.number not in staying]
        return retention.choose_most_redundant(self.points, candidates) if candidates else None

    async def prune(self) -> bool:
        """Delete the restore point of `find_prunable`, and return whether there was one."""
        if (point := self.find_prunable()) is not None:
            await self.delete([point.id])
        return point is not None

    async def delete(self, ids: Collection[str]) -> None:
        await super().delete(ids)
        await self.volume_replica.collect_garbage()
