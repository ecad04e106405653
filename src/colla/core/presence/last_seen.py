"""Reports nodes that go online or offline, and persists when each node was last seen.

The module also tracks this node's uptime over the last days, which decides whether it is stable enough to
vote on volumes. After a crash, the stored values may be up to `seen_interval_s` old.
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
    """Timer to persist the last-seen times of the online nodes."""


class GroupAgent:
    """Records last-seen times and uptime, and reports presence changes as node events.

    This is the remainder of the paper's group administration and presence agent (GAPA). A node that
    contributes the agent also admits joining nodes (`members.admission`) and monitors its ring neighbors
    (`presence.failure_detector`).
    """

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self.seen = LastSeen(setting.outbox, setting.durable)
        self.hours = Hours(setting.config, setting.durable)

    def start(self, now: Instant) -> None:
        """Start the timer that periodically persists the last-seen times."""
        self._wake(now)

    @hears(SeenDue)
    def seen_due(self, timer: Timer, late_s: float, now: Instant) -> list[Conclusion]:
        """Persist the last-seen times and the uptime, and check whether this node is still stable."""
        self._note(self._setting.presence.present(), now)
        self._wake(now)
        return self._judge()

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> list[Conclusion]:
        """Count a system sleep as downtime, and check whether this node is still stable."""
        self.hours.advance(now)
        return self._judge()

    def _judge(self) -> list[Conclusion]:
        own = self._setting.own
        before, own.steady = own.steady, self.hours.is_steady
        return [] if own.steady == before else [ContributionChanged()]

    @hears(StopRequested)
    def stopping(self, now: Instant) -> None:
        """Persist the last-seen times before shutdown."""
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
        """Persist when departed nodes were last seen, and log a node event for each change."""
        gone = (PresencePhase.ABSENT, PresencePhase.LEFT)
        went = [change.node for change in changes if change.phase in gone]
        if went:
            self._note(went, now)
        for change in changes:
            if change.node == self._setting.me:
                continue
            if change.phase is PresencePhase.PRESENT and not change.appeared:
                continue  # The node only updated its announcement.
            text = "is here" if change.phase is PresencePhase.PRESENT else TOLD[change.phase]
            name = self._setting.name(change.node)
            self._setting.outbox.notify(f"node_{change.phase.value}", f"{name} {text}", node=change.node)


class Hours:
    """Tracks when this node was off or asleep, which other nodes cannot reliably observe.

    Time is measured with the boot clock from the node's first start. The wall clock only measures the
    downtime between two starts.
    """

    def __init__(self, config: Config, durable: Durable) -> None:
        """Load the stored uptime. A malformed entry is ignored."""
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
        """Count the downtime since the last run, and return `is_stable`."""
        self._boot_s = now.boot_s - (max(0.0, now.wall_s - self._wall_s) if self._wall_s else 0.0)
        self.advance(now)
        return self.is_steady

    def advance(self, now: Instant) -> None:
        """Record that the node is running now.

        An unusually long gap since the last call counts as downtime.
        """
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
        """Whether the node's recent downtime is within the configured limit."""
        config = self._config.keeping
        allowed_s = (1 - config.steady_share) * min(self._age_s, config.steady_over_s)
        return sum(gap_s for _, gap_s in self._gaps) <= max(allowed_s, config.forgiven_s)

    def write(self, now: Instant) -> StoreCell:
        """Return the write that persists the uptime history."""
        return StoreCell(HOURS_CELL, msgspec.msgpack.encode((now.wall_s, self._age_s, self._gaps)))


class LastSeen:
    """The persistent record of when each node was last online, by this node's wall clock."""

    def __init__(self, outbox: Outbox, durable: Durable) -> None:
        """Load the stored times. A malformed entry is ignored."""
        self._outbox = outbox
        try:
            self._at_s = msgspec.msgpack.decode(durable.cells.get(CELL, b"\x80"), type=dict[NodeId, float])
        except UNDECODABLE:
            self._at_s = {}

    def at_s(self, node: NodeId) -> float:
        """Return when `node` was last seen online as Unix time in seconds, or 0.0 if it never was."""
        return self._at_s.get(node, 0.0)

    def note(
        self, nodes: Iterable[NodeId], members: Iterable[NodeId], now: Instant, *also: StoreCell
    ) -> None:
        """Persist that `nodes` were online until now, and drop the times of nodes that are not in
        `members`.
        """
        at_s = dict(self._at_s)
        at_s.update((node, now.wall_s) for node in nodes)
        known = dict.fromkeys(members)
        at_s = {node: at_s[node] for node in sorted(at_s) if node in known}
        if at_s != self._at_s or also:
            self._at_s = at_s
            self._outbox.persist(StoreCell(CELL, msgspec.msgpack.encode(at_s)), *also)
