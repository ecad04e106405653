"""The cuts in a service's history: names of the service below `.history/`, and which of them stay.

Each computer numbers its own and uses free numbers again, since removed names count against the service's quota too.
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
"""So many whole hours, days and weeks back, the state at the beginning of each can be had."""
OCCASIONS_KEPT: Final = 5
OCCASION_KEPT_S: Final = 4 * WEEK_S
"""Beside these, the newest cuts of each occasion stay, so long."""

Occasion = Literal["hourly", "update", "restore", "import", "manual"]
"""Why a snapshot was created: on schedule, before an operation, or on request. An import also restores secrets."""


class Note(msgspec.Struct, frozen=True, array_like=True):
    """What every member can see of a cut. `version`: of the service then."""

    at_s: Annotated[float, msgspec.Meta(ge=0, le=2**36)]
    occasion: Occasion
    version: Count
    position: Position


class Cut(msgspec.Struct, frozen=True):
    """One state in the history; `node` made it."""

    named: Named
    node: NodeId
    note: Note

    @property
    def name(self) -> str:
        """What people call it."""
        return f"cut-{self.named.object.hex()[:6]}"


def _folder(service: ServiceId) -> str:
    return f"{SERVICES_FOLDER}{service.hex()}/{HISTORY_FOLDER}"


def cuts_of(names: Names, service: ServiceId) -> list[Cut]:
    """The newest first."""
    found = []
    for entry in names.entries(_folder(service)):
        named, node = next((one.named, one.node) for one in (entry.current, *entry.conflicts) if one.named)
        try:
            found.append(Cut(named, node, msgspec.msgpack.decode(named.note, type=Note)))
        except UNDECODABLE:
            continue  # Somebody put a file there by hand: it is no cut.
    return sorted(found, key=lambda cut: -cut.note.at_s)


def free_path(names: Names, service: ServiceId, node: NodeId) -> str:
    """Where that computer names its next one."""
    paths = (f"{_folder(service)}{node.hex()[:16]}/{number}" for number in itertools.count())
    return next(path for path in paths if names.find(path) is None)


def stored_bytes(cuts: Iterable[Cut]) -> int:
    """What one copy of them takes."""
    return sum({kept: size for cut in cuts for kept, size in cut.named.objects.items()}.values())


def surplus(cuts: Sequence[Cut], now_s: float, bytes_max: int) -> list[Cut]:
    """Those of `cuts`, newest first, that go. One stays for the moments at which it was the newest, not for its own age: the last
    before a mistake may be months old. Beyond `bytes_max` the oldest go, but never the newest two.
    """
    moments = [now_s, *((now_s // step - back) * step for step, count in KEPT for back in range(count + 1))]
    wanted = [next((cut for cut in cuts if cut.note.at_s <= moment), None) for moment in moments]
    for occasion in dict.fromkeys(cut.note.occasion for cut in cuts):
        alike = [cut for cut in cuts if cut.note.occasion == occasion]
        wanted += [cut for cut in alike[:OCCASIONS_KEPT] if now_s - cut.note.at_s < OCCASION_KEPT_S]
    # What seems to come from the future is not for this clock to judge.
    staying = [cut for cut in cuts if cut in wanted or cut.note.at_s > now_s]
    while len(staying) > 2 and stored_bytes(staying) > bytes_max:
        staying.pop()
    return [cut for cut in cuts if cut not in staying]
