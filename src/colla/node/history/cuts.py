"""Lists a service's snapshots and applies the retention policy.

A snapshot is an object name under `.history/` in the service's namespace. Each node numbers its own snapshots
and reuses free numbers, because removed names also count against the service's quota.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Literal

import msgspec

from colla.core.objects.names import HISTORY_FOLDER, SERVICES_FOLDER, Named, Names
from colla.model.errors import UNDECODABLE
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import Count, Position

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
WEEK_S: Final = 7 * DAY_S
KEPT: Final = ((HOUR_S, 24), (DAY_S, 7), (WEEK_S, 4))
"""Pairs of (period, count). The state at the start of each of the last `count` periods stays restorable."""
OCCASIONS_KEPT: Final = 5
OCCASION_KEPT_S: Final = 4 * WEEK_S
"""In addition, the newest `RECENT_PER_TRIGGER` snapshots of each trigger are retained for this long."""

Occasion = Literal["hourly", "update", "restore", "import", "manual"]
"""Why a snapshot was created: on schedule, before an operation, or on request. An import also restores secrets."""


class Note(msgspec.Struct, frozen=True, array_like=True):
    """The unencrypted metadata of a snapshot, which every member can read.

    `at_s` is a Unix time, and `version` is the version of the service's specification at that time.
    """

    at_s: Annotated[float, msgspec.Meta(ge=0, le=2**36)]
    occasion: Occasion
    version: Count
    position: Position


class Cut(msgspec.Struct, frozen=True):
    """A stored point-in-time copy of a volume. `node` is the node that took it."""

    named: Named
    node: NodeId
    note: Note

    @property
    def name(self) -> str:
        """The ID by which users refer to the snapshot."""
        return f"cut-{self.named.object.hex()[:6]}"


def _folder(service: ServiceId) -> str:
    return f"{SERVICES_FOLDER}{service.hex()}/{HISTORY_FOLDER}"


def cuts_of(names: Names, service: ServiceId) -> list[Cut]:
    """Return the service's snapshots, newest first."""
    found = []
    for entry in names.entries(_folder(service)):
        named, node = next((one.named, one.node) for one in (entry.current, *entry.conflicts) if one.named)
        try:
            found.append(Cut(named, node, msgspec.msgpack.decode(named.note, type=Note)))
        except UNDECODABLE:
            continue  # Someone stored a file here manually. It is not a snapshot.
    return sorted(found, key=lambda cut: -cut.note.at_s)


def free_path(names: Names, service: ServiceId, node: NodeId) -> str:
    """Return an unused object name for the next snapshot that `node` takes of the service."""
    paths = (f"{_folder(service)}{node.hex()[:16]}/{number}" for number in itertools.count())
    return next(path for path in paths if names.find(path) is None)


def stored_bytes(cuts: Iterable[Cut]) -> int:
    """Return the storage that one copy of these snapshots uses. Shared objects are counted once."""
    return sum({kept: size for cut in cuts for kept, size in cut.named.objects.items()}.values())


def surplus(cuts: Sequence[Cut], now_s: float, bytes_max: int) -> list[Cut]:
    """Return the snapshots that the retention policy deletes. `snapshots` must be sorted newest first.

    A snapshot is retained if it was the newest one at a retained hour, day or week boundary, whatever its own
    age, because the last snapshot before a mistake may be months old. While the total exceeds `bytes_max`,
    the oldest are deleted as well, but at least two are retained.
    """
    moments = [now_s, *((now_s // step - back) * step for step, count in KEPT for back in range(count + 1))]
    wanted = [next((cut for cut in cuts if cut.note.at_s <= moment), None) for moment in moments]
    for occasion in dict.fromkeys(cut.note.occasion for cut in cuts):
        alike = [cut for cut in cuts if cut.note.occasion == occasion]
        wanted += [cut for cut in alike[:OCCASIONS_KEPT] if now_s - cut.note.at_s < OCCASION_KEPT_S]
    # A snapshot dated in the future is retained, because the local clock may be wrong.
    staying = [cut for cut in cuts if cut in wanted or cut.note.at_s > now_s]
    while len(staying) > 2 and stored_bytes(staying) > bytes_max:
        staying.pop()
    return [cut for cut in cuts if cut not in staying]
