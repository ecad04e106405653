"""Who comes and goes, told to the people at this node; and when each node was last known here, kept across restarts.

And for how much of the last days this computer itself was on, by which it gets votes on data or not.

What is on the disk may be behind by `seen_interval_s` after a crash.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from colla.core.contract.bounds import Config
from colla.core.contract.codec import Timer
from colla.core.contract.effects import Durable, StoreCell
from colla.core.contract.events import (
    Conclusion,
    ContributionChanged,
    PresenceChanged,
    Resumed,
    StopRequested,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import PresenceChange, PresencePhase
from colla.model.errors import UNDECODABLE
from colla.model.ids import NodeId

CELL = "presence/seen"
HOURS_CELL = "presence/hours"
GAPS_MAX = 256
TOLD = {
    PresencePhase.SUSPECTED: "is suspected to be gone",
    PresencePhase.ABSENT: "is absent",
    PresencePhase.LEFT: "said goodbye",
}


class SeenDue(Timer, frozen=True):
    """Put on the disk who is here."""


class GroupAgent:
    """What is left of the paper's GAPA, group administration and presence, beside the rooms that every node has for these.

    Who contributes it lets joiners in (`members/admission`) and watches its neighbours on the rings (`presence/neighbours`).
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self.seen = LastSeen(setting.outbox, setting.durable)
        self.hours = Hours(setting.config, setting.durable)

    def start(self, now: Instant) -> None:
        """The node starts."""
        self._wake(now)

    @hears(SeenDue)
    def seen_due(self, timer: Timer, late_s: float, now: Instant) -> list[Conclusion]:
        self._note(self._setting.presence.present(), now)
        self._wake(now)
        return self._judge()

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> list[Conclusion]:
        self.hours.advance(now)
        return self._judge()

    def _judge(self) -> list[Conclusion]:
        own = self._setting.own
        before, own.steady = own.steady, self.hours.is_steady
        return [] if own.steady == before else [ContributionChanged()]

    @hears(StopRequested)
    def stopping(self, now: Instant) -> None:
        self._note(self._setting.presence.present(), now)

    def _note(self, nodes: Sequence[NodeId], now: Instant) -> None:
        me = self._setting.me
        members = [info.id for info in self._setting.membership.nodes()]
        self.hours.advance(now)
        self.seen.note([node for node in nodes if node != me], members, now, self.hours.write(now))

    def _wake(self, now: Instant) -> None:
        self._setting.outbox.wake_in(self._setting.config.presence.seen_interval_s, SeenDue(), now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        gone = (PresencePhase.ABSENT, PresencePhase.LEFT)
        went = [change.node for change in changes if change.phase in gone]
        if went:
            self._note(went, now)
        for change in changes:
            if change.node == self._setting.me:
                continue
            if change.phase is PresencePhase.PRESENT and not change.appeared:
                continue  # It only said something new of itself.
            text = "is here" if change.phase is PresencePhase.PRESENT else TOLD[change.phase]
            name = self._setting.name(change.node)
            self._setting.outbox.notify(f"node_{change.phase.value}", f"{name} {text}", node=change.node)


class Hours:
    """When this computer was off or asleep. Only it can know: others are not always there to see.

    Time is counted from its first start, by the boot clock; the wall clock only tells how long it was off between two starts.
    """

    def __init__(self, config: Config, durable: Durable) -> None:
        """A malformed cell counts as none."""
        self._config = config
        self._boot_s = 0.0
        try:
            kept = msgspec.msgpack.decode(
                durable.cells.get(HOURS_CELL, b""), type=tuple[float, float, list[tuple[float, float]]]
            )
        except UNDECODABLE:
            kept = (0.0, 0.0, [])
        self._wall_s, self._age_s, self._gaps = kept

    def begin(self, now: Instant) -> bool:
        """The node starts. Returns `is_steady`."""
        self._boot_s = now.boot_s - (max(0.0, now.wall_s - self._wall_s) if self._wall_s else 0.0)
        self.advance(now)
        return self.is_steady

    def advance(self, now: Instant) -> None:
        """It is on now. If that was not said for longer than is usual, it was not in between."""
        passed_s, self._boot_s = now.boot_s - self._boot_s, now.boot_s
        self._age_s += passed_s
        usual_s = self._config.presence.seen_interval_s
        if passed_s > 2 * usual_s:
            self._gaps.append((self._age_s, passed_s - usual_s))
        since_s = self._age_s - self._config.keeping.steady_over_s
        self._gaps = [
            (end_s, min(gap_s, end_s - since_s)) for end_s, gap_s in self._gaps[-GAPS_MAX:] if end_s > since_s
        ]

    @property
    def is_steady(self) -> bool:
        config = self._config.keeping
        allowed_s = (1 - config.steady_share) * min(self._age_s, config.steady_over_s)
        return sum(gap_s for _, gap_s in self._gaps) <= max(allowed_s, config.forgiven_s)

    def write(self, now: Instant) -> StoreCell:
        return StoreCell(HOURS_CELL, msgspec.msgpack.encode((now.wall_s, self._age_s, self._gaps)))


class LastSeen:
    """When each node was last known here, by this node's own wall clock."""

    def __init__(self, outbox: Outbox, durable: Durable) -> None:
        """A malformed cell counts as none."""
        self._outbox = outbox
        try:
            self._at_s = msgspec.msgpack.decode(durable.cells.get(CELL, b"\x80"), type=dict[NodeId, float])
        except UNDECODABLE:
            self._at_s = {}

    def at_s(self, node: NodeId) -> float:
        """Unix time in seconds; 0.0 when the node was never seen here."""
        return self._at_s.get(node, 0.0)

    def note(
        self, nodes: Iterable[NodeId], members: Iterable[NodeId], now: Instant, *also: StoreCell
    ) -> None:
        """These nodes are here, or were until now; of nodes that are no `members` nothing is kept."""
        at_s = dict(self._at_s)
        at_s.update((node, now.wall_s) for node in nodes)
        known = dict.fromkeys(members)
        at_s = {node: at_s[node] for node in sorted(at_s) if node in known}
        if at_s != self._at_s or also:
            self._at_s = at_s
            self._outbox.persist(StoreCell(CELL, msgspec.msgpack.encode(at_s)), *also)
