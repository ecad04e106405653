"""Decides when a node takes a restore point of a volume, and when it lets one go. Nothing here does I/O.

Each function takes the volume's restore points, oldest first. `clock_s` is the volume's own clock, which
counts the seconds for which this node has run, including sleep. The wall clock can only cause an additional
restore point.

Invariant: for every moment since the first restore point, a protected one from that moment or before remains
for `PROTECTION_S` of `clock_s`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from colla.api.volumes import PROTECTION_DAYS, RestorePointReason
from colla.model.ids import MemberId, ObjectId
from colla.node.volumes.retention import DAY_S, HOUR_S
from colla.node.volumes.store import ServiceDefinition, SnapshotEntry, VolumeVersion

PROTECTION_S: Final = PROTECTION_DAYS * DAY_S
SECOND_POINT_AGE_S: Final = DAY_S
"""When a volume replica takes its second protected restore point. The first may have almost no data."""
EARLY_POINT_AGES_S: Final = tuple(hours * HOUR_S for hours in (1, 2, 4, 8, 16))
"""When it takes further ones between those two."""
SMALL_VOLUME_SHARE: Final = 0.01
"""The share of a node's space for volumes up to which those are always protected."""
PROTECTED_POINTS_MAX: Final = 12
"""With this many protected restore points, transfers, the wall clock and a volume's return add no more."""
UNPROTECTED_POINTS_MAX: Final = 24
EMPTIED_FACTOR: Final = 10
"""A volume or key-value store that shrinks by more than this factor causes a restore point."""
FURTHER_PROGRAMS_BYTES_MAX: Final = 128 << 20
"""The size of the programs that only a volume's unprotected restore points need. One is kept in any case."""
FURTHER_VALUES_BYTES_MAX: Final = 128 << 20
"""The same limit for the values of a service's key-value store."""


def _list_milestones(points: Sequence[SnapshotEntry]) -> list[SnapshotEntry]:
    """Return the restore points that replace all earlier ones once they are `PROTECTION_S` old."""
    return [point for point in points if point.is_protected and point.reason in ("scheduled", "removal")]


def may_protect_more(points: Sequence[SnapshotEntry]) -> bool:
    """Return whether an event that others can repeat at will may cause another protected restore point."""
    return sum(point.is_protected for point in points) < PROTECTED_POINTS_MAX


def may_protect_early(
    points: Sequence[SnapshotEntry], head: VolumeVersion, clock_s: float, space_bytes: int
) -> bool:
    """Return whether to protect a periodic restore point of `head` because the volume is in its first day.

    It must be cheap: either small, or over twice the size of each protected one, so that all of those
    together take less than it does. `space_bytes` is the node's space for volumes.
    """
    protected = [point.version.totals for point in points if point.is_protected]
    if clock_s >= SECOND_POINT_AGE_S or head.totals in protected or not may_protect_more(points):
        return False
    size_bytes = head.totals.size_bytes
    has_doubled = all(size_bytes > 2 * totals.size_bytes for totals in protected)
    return has_doubled or size_bytes <= SMALL_VOLUME_SHARE * space_bytes


def is_removed(points: Sequence[SnapshotEntry]) -> bool:
    """Return whether the volume was removed from this node, and has not been protected again since."""
    return any(point.reason == "removal" for point in _list_milestones(points)[-1:])


def cancel_removal(points: Sequence[SnapshotEntry]) -> tuple[SnapshotEntry, ...]:
    """Return the restore points of a volume that has data, with no more protected ones than it may have.

    Others can repeat a removal and a return at will. At the limit, the last removal therefore loses its
    protection, and the scheduled restore point before it stays for longer instead.
    """
    if not is_removed(points) or may_protect_more(points):
        return tuple(points)
    removal = _list_milestones(points)[-1]
    return tuple(replace(point, is_protected=False) if point is removal else point for point in points)


def find_due_reason(
    points: Sequence[SnapshotEntry], owner: MemberId, clock_s: float, wall_s: float
) -> RestorePointReason | None:
    """Return `scheduled` or `daily` if such a restore point of a volume with data is due."""
    milestones = _list_milestones(points)
    if not milestones or is_removed(points):
        return "scheduled"
    latest = milestones[-1]
    has_reached_age = latest.clock_s < SECOND_POINT_AGE_S <= clock_s
    if has_reached_age or clock_s - latest.clock_s >= PROTECTION_S:
        return "scheduled"
    # The wall clock keeps the restore points recent on a computer that is mostly off.
    is_outdated = latest.definition.owner != owner or wall_s - latest.at_s >= PROTECTION_S
    if is_outdated and may_protect_more(points):
        return "scheduled"
    is_early_point_due = any(points[-1].clock_s < age_s <= clock_s for age_s in EARLY_POINT_AGES_S)
    if is_early_point_due or max(clock_s - points[-1].clock_s, wall_s - points[-1].at_s) >= DAY_S:
        return "daily"
    return None


def compute_expiry_s(points: Sequence[SnapshotEntry], index: int, clock_s: float) -> float:
    """Return the earliest value of the volume's clock at which the restore point at `index` expires.

    It expires `PROTECTION_S` after it was replaced, so that an attack just before that is still covered.
    """
    if points[index].reason == "removal":
        return points[index].clock_s + PROTECTION_S
    replaced_s = next((point.clock_s for point in _list_milestones(points[index + 1 :])), clock_s)
    return replaced_s + PROTECTION_S


def drop_expired(points: Sequence[SnapshotEntry], clock_s: float) -> tuple[SnapshotEntry, ...]:
    """Return the restore points that have not expired, within the limit on unprotected ones."""
    remaining = [
        point for index, point in enumerate(points) if clock_s < compute_expiry_s(points, index, clock_s)
    ]
    unprotected = [point for point in remaining if not point.is_protected]
    if len(unprotected) > UNPROTECTED_POINTS_MAX:
        remaining.remove(choose_most_redundant(remaining, unprotected))
    return tuple(remaining)


def choose_most_redundant(
    points: Sequence[SnapshotEntry], candidates: Sequence[SnapshotEntry]
) -> SnapshotEntry:
    """Return the one of `candidates` that was taken soonest after its predecessor, and on a tie the newest.

    A flood of restore points thus displaces its own, and not the one from before the flood.
    """
    gaps_s = _measure_gaps_s(points)
    return min(reversed(candidates), key=lambda point: gaps_s[point.id])


def _measure_gaps_s(points: Sequence[SnapshotEntry]) -> dict[str, float]:
    """Return the seconds from each restore point's predecessor to it, by its ID."""
    gaps_s = {later.id: later.clock_s - earlier.clock_s for earlier, later in pairwise(points)}
    return {point.id: gaps_s.get(point.id, PROTECTION_S) for point in points}


def choose_values(points: Sequence[SnapshotEntry]) -> dict[ObjectId, int]:
    """Return the key-value store's objects to keep, most important first, with declared sizes in bytes."""
    gaps_s = _measure_gaps_s(points)
    values: dict[ObjectId, int] = {}
    further_bytes = 0
    for point in sorted(points, key=lambda point: (not point.is_protected, -gaps_s[point.id])):
        for entry in point.definition.key_values.entries:
            known_bytes = values.get(entry.object, 0)
            added_bytes = 0 if point.is_protected else entry.stored_bytes - known_bytes
            # A later entry must not be able to make a value look larger than declared.
            if entry.stored_bytes > known_bytes and further_bytes + added_bytes <= FURTHER_VALUES_BYTES_MAX:
                values[entry.object] = entry.stored_bytes
                further_bytes += added_bytes
    return values


def choose_programs(
    points: Sequence[SnapshotEntry], current: ServiceDefinition | None
) -> dict[ObjectId, int]:
    """Return the objects to keep for the restore points and for the next one, with their sizes in bytes.

    A program cannot give way to a write. Of those that no protected restore point needs, only the ones that
    were deployed for the longest time are therefore kept, within `FURTHER_PROGRAMS_BYTES_MAX`.
    """
    required = [current, *(point.definition for point in points if point.is_protected)]
    specifications = [definition.specification for definition in required if definition]
    programs = {specification.object: specification.object_bytes for specification in specifications}
    gaps_s = _measure_gaps_s(points)
    deployed_s = defaultdict[ObjectId, float](float)
    sizes = {}
    for point in points:
        specification = point.definition.specification
        if specification.object not in programs:
            deployed_s[specification.object] += gaps_s[point.id]
            sizes[specification.object] = specification.object_bytes
    further_bytes = 0
    for program in sorted(deployed_s, key=deployed_s.__getitem__, reverse=True):
        if not further_bytes or further_bytes + sizes[program] <= FURTHER_PROGRAMS_BYTES_MAX:
            programs[program] = sizes[program]
            further_bytes += sizes[program]
    return programs
