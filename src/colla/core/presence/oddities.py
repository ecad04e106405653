"""Detects two faults that a node can only notice through others: a wrong clock, and a duplicated node key.

Both only produce warnings and affect no decision. The stored state is bounded per node of the group.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from colla.core.contract.bounds import PresenceConfig
from colla.core.contract.codec import Message
from colla.core.contract.events import Resumed, RoundBegan
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Setting
from colla.core.contract.time import NEVER, Instant
from colla.core.contract.views import MembershipView
from colla.model.ids import NodeId, short

TWICE_HINT = (
    "Stop one of them with `colla down` and let it join as a new computer (`colla invite --my-computer`)."
    " If nobody copied its folder, the key was stolen: `colla node retire`."
)
CLOCK_HINT = "Set the clock that is wrong, best from the network: tickets and the order of changes go by it."
_Ms = Annotated[int, Meta(ge=-(2**62), le=2**62)]


class ClockQuery(Message, frozen=True, tag="clock?"):
    """Asks a peer for its wall clock time.

    `sent_ms` is the sender's boot clock, for measuring the round trip.
    """

    asked_ms: _Ms


class ClockAnswer(Message, frozen=True, tag="clock!"):
    """The response to a `ClockQuery`: the responder's Unix time in milliseconds, and the query's
    `sent_ms`.
    """

    asked_ms: _Ms
    wall_ms: _Ms


class Clocks:
    """Compares this node's wall clock with those of its ring neighbors, ignoring slow responses."""

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._config = setting.config.presence
        self._read: dict[NodeId, Instant] = {}
        """Pairs of this node's boot clock and a neighbor's wall clock.

        They stay valid if the local wall clock is set.
        """
        self._told: dict[NodeId, str] = {}

    def wrong(self, now: Instant) -> dict[NodeId, str]:
        """Return a warning for each node whose clock is wrong.

        If more than one neighbor and more than half of them differ, only this node is reported.
        """
        apart = {node: ahead_s for node in self._read if (ahead_s := self._ahead_s(node, now))}
        if len(apart) > max(1, len(self._read) / 2):
            ahead_s = sorted(apart.values())[len(apart) // 2]
            return {self._setting.me: f"This computer's clock is {_apart_text(-ahead_s)} the others'."}
        return {
            node: f"The clock of {self._setting.name(node)} is {_apart_text(ahead_s)} this computer's."
            for node, ahead_s in apart.items()
        }

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        """Discard all samples, because some systems' boot clocks do not count all of a sleep."""
        self._read.clear()

    @hears(RoundBegan)
    def compare(self, now: Instant) -> None:
        """Warn about newly skewed clocks, and query the neighbors whose samples are old or skewed."""
        setting = self._setting
        near = [node for node in setting.others() if setting.presence.is_near(node)]
        self._read = {node: self._read[node] for node in near if node in self._read}
        before, self._told = self._told, self.wrong(now)
        for node, text in self._told.items():
            if node not in before:
                setting.outbox.notify("clock_wrong", f"{text} {CLOCK_HINT}", node=node)
        for node in near:
            read_s = self._read[node].boot_s if node in self._read else NEVER
            if now.boot_s - read_s > self._config.clock_interval_s or self._ahead_s(node, now):
                setting.outbox.send(node, ClockQuery(int(now.boot_s * 1000)), unbarriered=True)

    @hears(ClockQuery)
    def asked(self, peer: NodeId, query: ClockQuery, now: Instant) -> None:
        """Respond with this node's wall clock time."""
        self._setting.outbox.send(peer, ClockAnswer(query.asked_ms, now.wall_ms), unbarriered=True)

    @hears(ClockAnswer)
    def answered(self, peer: NodeId, answer: ClockAnswer, now: Instant) -> None:
        """Store a neighbor's clock sample if the round trip was short enough."""
        prompt = 0 <= now.boot_s - answer.asked_ms / 1000 <= self._config.clock_wrong_s / 10
        if prompt and self._setting.presence.is_near(peer):
            self._read[peer] = Instant(now.boot_s, answer.wall_ms / 1000)

    def _ahead_s(self, node: NodeId, now: Instant) -> float:
        """Return by how many seconds the node's clock is ahead of this one, or 0 if it is within the
        tolerance.
        """
        read = self._read[node]
        ahead_s = read.wall_s + (now.boot_s - read.boot_s) - now.wall_s
        return ahead_s if abs(ahead_s) > self._config.clock_wrong_s else 0.0


def _apart_text(ahead_s: float) -> str:
    units = (("days", 86400), ("hours", 3600))
    unit, unit_s = next((one for one in units if abs(ahead_s) >= 2 * one[1]), ("minutes", 60))
    return f"{abs(ahead_s) / unit_s:.0f} {unit} {'ahead of' if ahead_s > 0 else 'behind'}"


class _Lives(msgspec.Struct):
    """The start times of a node's recent runs, newest last, and how often and when an earlier run
    reappeared.
    """

    began_ms: list[int] = []
    returns: int = 0
    returned_s: float = NEVER


class Twins:
    """Detects two processes that run with the same node key.

    Such processes keep superseding each other's announcements, whereas a run that has ended is superseded
    only once.
    """

    def __init__(self, config: PresenceConfig, outbox: Outbox, membership: MembershipView) -> None:
        self._config = config
        self._outbox = outbox
        self._membership = membership
        self._lives: dict[NodeId, _Lives] = {}

    def twice(self, now: Instant) -> list[str]:
        """Return a warning for each node whose key was recently used by two processes at once."""
        since_s = now.boot_s - self._config.twin_quiet_s
        return [
            self._text(node)
            for node, lives in self._lives.items()
            if lives.returns >= self._config.twin_returns and lives.returned_s > since_s
        ]

    def announced(self, node: NodeId, began_ms: int, now: Instant) -> None:
        """Record that the run that started at `started_ms` signed the node's latest announcement.

        The user is warned if earlier runs keep reappearing.
        """
        lives = self._lives.setdefault(node, _Lives())
        if began_ms in lives.began_ms[:-1]:
            lately = now.boot_s - lives.returned_s < self._config.twin_quiet_s
            lives.returns, lives.returned_s = lives.returns + 1 if lately else 1, now.boot_s
            if lives.returns == self._config.twin_returns:
                self._outbox.notify("key_runs_twice", f"{self._text(node)} {TWICE_HINT}", node=node)
        earlier = [one for one in lives.began_ms if one != began_ms]
        lives.began_ms = [*earlier[-self._config.twin_returns :], began_ms]

    def _text(self, node: NodeId) -> str:
        info = self._membership.node(node)
        name = info.name if info is not None else short(node)
        return f"The key of {name} runs on two computers at once, or did in the last minutes."
