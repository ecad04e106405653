"""What this node knows of who is here, and how such knowledge spreads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from colla.core.contract.bounds import PresenceConfig
from colla.core.contract.codec import Message
from colla.core.contract.outbox import Outbox
from colla.core.contract.roles import Role
from colla.core.contract.time import NEVER, Instant
from colla.core.contract.views import Announcement, NodeInfo, PresenceEntry, PresencePhase
from colla.core.presence.messages import (
    RANKED,
    News,
    NewsDue,
    PresenceClaim,
    SignedAnnouncement,
    TableDigest,
    TableIndex,
    TableRow,
    TableRows,
)
from colla.model.contribution import AgentKind, Contribution
from colla.model.ids import NodeId, digest

HERE: tuple[PresencePhase, ...] = (PresencePhase.PRESENT, PresencePhase.SUSPECTED)
"""The phases that count as present."""
DIGEST_BYTES = 8
LAST_ID = b"\xff" * 32
CLOCK_GRAIN_S = 1e-6
"""Timers may come back a rounding error early."""
INDEX_AT_MOST_EVERY_S = 0.5
"""A peer that asks again and again gets whole indexes no more often than this."""

Spread = Callable[[Message, Sequence[NodeId]], None]


class Table:
    """What this node knows of who is here: one row a node, its own among them. The one writer is `Presence`.

    Rows only grow: (start, revision, rank of the phase) never falls, except that a suspicion lapses. Whatever two nodes
    exchange in whatever order, both end with the same rows. Suspicions are not compared, since they pass in seconds.

    Transitions of one node's presence:

        -          a genuine announcement                            -> present    the node appeared
        present    the watchers agree on its silence, or told so     -> suspected  it is told, and may refute
        present    its goodbye                                       -> left
        suspected  a newer announcement, or the suspicion lapses     -> present    refuted
        suspected  `refutation_s` over, and nobody here hears it     -> absent
        suspected  its goodbye                                       -> left
        absent     a newer announcement                              -> present    it is back
        absent     its goodbye, late                                 -> left
        left       a newer announcement                              -> present    it is back
        present, suspected, absent, left  it is no member any more   -> -
    """

    def __init__(self, config: PresenceConfig, role_of: Callable[[NodeId], Role | None]) -> None:
        self._config = config
        self._role_of = role_of
        self._rows: dict[NodeId, Row] = {}
        self._here: dict[NodeId, None] = {}
        self._present: tuple[NodeId, ...] | None = None
        self._carrying: dict[AgentKind, tuple[NodeId, ...]] = {}
        self._away: tuple[NodeId, ...] | None = None
        self._members: tuple[NodeInfo, ...] = ()
        self._digest: bytes | None = None
        self.changes = 0
        """Counts changes of who is present and of what they carry."""

    def row(self, node: NodeId) -> Row | None:
        return self._rows.get(node)

    def entry(self, node: NodeId) -> PresenceEntry | None:
        row = self._rows.get(node)
        return row.entry if row else None

    def here(self, node: NodeId) -> bool:
        return node in self._here

    def present(self) -> tuple[NodeId, ...]:
        """Sorted."""
        if self._present is None:
            self._present = tuple(sorted(self._here))
        return self._present

    def carrying(self, agent: AgentKind) -> tuple[NodeId, ...]:
        """Those present that carry the agent, sorted."""
        known = self._carrying.get(agent)
        if known is None:
            known = tuple(
                node
                for node in self.present()
                if self._rows[node].entry.announcement.contribution.carries(agent)
            )
            self._carrying[agent] = known
        return known

    def away(self, members: tuple[NodeInfo, ...]) -> tuple[NodeId, ...]:
        """Those of the members' nodes that are not present, in their order."""
        if self._away is None or self._members is not members:
            self._members = members
            self._away = tuple(node.id for node in members if node.id not in self._here)
        return self._away

    def announce(self, announcement: Announcement, signed: SignedAnnouncement, now_s: float) -> Row:
        """Put in a newer announcement: the node is present. Of what it gives only that counts which its member's role allows."""
        given = announcement.contribution
        announcement = self._allowed(announcement, given)
        node = announcement.node
        row = self._rows.get(node)
        same = False
        if row is None:
            entry = PresenceEntry(node, PresencePhase.PRESENT, now_s, announcement)
            row = self._rows[node] = Row(signed, entry, given)
        else:
            before = row.entry.announcement
            same = row.here and announcement.contribution.agents == before.contribution.agents
            stays = row.here and announcement.start == before.start
            since_s = row.entry.since_s if stays else now_s
            row.entry = replace(
                row.entry, phase=PresencePhase.PRESENT, since_s=since_s, announcement=announcement
            )
            row.signed, row.given, row.goodbye = signed, given, b""
        self._here[node] = None
        self._digest = None
        if not same:
            self._note_change()
        return row

    def judge_anew(self) -> list[NodeId]:
        """Roles may have changed. Returns the nodes that carry something else now, sorted."""
        changed = []
        for node, row in self._rows.items():
            before = row.entry.announcement
            announcement = self._allowed(before, row.given)
            if announcement.contribution.agents != before.contribution.agents:
                row.entry = replace(row.entry, announcement=announcement)
                changed.append(node)
        if changed:
            self._note_change()
        return sorted(changed)

    def _allowed(self, announcement: Announcement, given: Contribution) -> Announcement:
        role = self._role_of(announcement.node)
        allowed = given if role is None else role.lets_give(given)
        if allowed.agents == announcement.contribution.agents:
            return announcement
        return replace(announcement, contribution=allowed)

    def put(self, node: NodeId, phase: PresencePhase, now_s: float) -> None:
        """Let the node stand so; the row must exist."""
        row = self._rows[node]
        absences, was_here = row.entry.absences, row.here
        if was_here and phase not in HERE:
            absences = (*absences, now_s)[-self._config.absences_kept_max :]
        if phase is PresencePhase.SUSPECTED:
            row.suspected_s = now_s
        # A node that is suspected has been here since it appeared, so `since_s` outlives the suspicion.
        since_s = row.entry.since_s if phase in HERE and was_here else now_s
        row.entry = replace(row.entry, phase=phase, since_s=since_s, absences=absences)
        self._digest = None
        if row.here != was_here:
            if was_here:
                del self._here[node]
            else:
                self._here[node] = None
            self._note_change()

    def suspect_anew(self, now_s: float) -> None:
        """All suspicions begin now."""
        for node in self._here:
            row = self._rows[node]
            if row.phase is PresencePhase.SUSPECTED:
                row.suspected_s = now_s

    def keep_only(self, members: Iterable[NodeId]) -> list[NodeId]:
        """Forget all others; returns those of them that were present."""
        kept = dict.fromkeys(members)
        gone = [node for node in self._rows if node not in kept]
        were_here = [node for node in gone if self._rows[node].here]
        for node in gone:
            del self._rows[node]
            self._here.pop(node, None)
        # Members that are gone for good would fill the table of a group that lives for decades.
        away = [node for node, row in self._rows.items() if not row.here]
        excess = len(away) - self._config.departed_kept_max
        if excess > 0:
            away.sort(key=lambda node: (self._rows[node].entry.since_s, node))
            for node in away[:excess]:
                del self._rows[node]
        if gone or excess > 0:
            self._digest = None
            self._note_change()
        return sorted(were_here)

    # Comparing tables.

    def digest(self) -> bytes:
        """Equal for equal tables, suspicions aside."""
        if self._digest is None:
            parts = [
                node + b"%d,%d,%d;" % (*row.version, _compared(row.phase))
                for node, row in sorted(self._rows.items(), key=lambda item: item[0])
            ]
            self._digest = digest(b"".join(parts))[:DIGEST_BYTES]
        return self._digest

    def index(self) -> list[TableIndex]:
        """All rows without announcements, in pages that cover all ids without a gap."""
        size = self._config.table_index_max
        nodes = sorted(self._rows)
        pages: list[TableIndex] = []
        after = b""
        for begin in range(0, max(1, len(nodes)), size):
            page = nodes[begin : begin + size]
            through = LAST_ID if begin + size >= len(nodes) else page[-1]
            claims = tuple(replace(self._rows[node].claim(), goodbye=b"") for node in page)
            pages.append(TableIndex(after, through, claims))
            after = through
        return pages

    def compare(self, index: TableIndex) -> tuple[list[NodeId], list[NodeId]]:
        """The nodes of which this table knows more than that page, and those of which it knows less."""
        theirs = {claim.node: (*claim.version, _compared(claim.phase)) for claim in index.claims}
        newer: list[NodeId] = []
        older: list[NodeId] = []
        for node in sorted(self._rows):
            if index.after < node <= index.through:
                row = self._rows[node]
                mine = (*row.version, _compared(row.phase))
                if mine > theirs.get(node, (-1,)):
                    newer.append(node)
                elif mine < theirs[node]:
                    older.append(node)
        older += [node for node in theirs if node not in self._rows]
        return newer, sorted(older)

    def rows_of(self, nodes: Sequence[NodeId]) -> tuple[TableRow, ...]:
        """The rows of those nodes that are known."""
        rows = [self._rows[node] for node in nodes if node in self._rows]
        return tuple(TableRow(row.claim(), row.signed) for row in rows)

    def _note_change(self) -> None:
        self._present = None
        self._carrying = {}
        self._away = None
        self.changes += 1


@dataclass(slots=True)
class Row:
    """How one node stands, as of the newest announcement that it signed."""

    signed: SignedAnnouncement
    entry: PresenceEntry
    given: Contribution
    """What the node says that it gives; the entry has what counts of it."""
    suspected_s: float = 0.0
    goodbye: bytes = b""

    @property
    def phase(self) -> PresencePhase:
        return self.entry.phase

    @property
    def here(self) -> bool:
        return self.entry.phase in HERE

    @property
    def version(self) -> tuple[int, int]:
        return (self.entry.announcement.start, self.entry.announcement.revision)

    def claim(self) -> PresenceClaim:
        """The row as others hear of it."""
        return PresenceClaim(self.entry.node, *self.version, RANKED.index(self.phase), self.goodbye)


def _compared(phase: PresencePhase) -> int:
    return 0 if phase in HERE else RANKED.index(phase)


class Exchange:
    """Sessions over whole tables: two nodes find in a few small messages what one of them knows better.

    A digest goes first; equal tables cost that one message. Otherwise the receiver answers with an index, and the sender with
    the rows that are newer on its side and the names of those that are newer on the other. After a session that found a
    difference comes another, until the tables are equal.
    """

    def __init__(self, config: PresenceConfig, outbox: Outbox, rng: Random, table: Table) -> None:
        self._config = config
        self._outbox = outbox
        self._rng = rng
        self._table = table
        self._again_s: dict[NodeId, float] = {}
        self._left: dict[NodeId, int] = {}
        self._indexed_s: dict[NodeId, float] = {}
        self._next_s: float | None = None

    def begin(self, peer: NodeId, now: Instant) -> None:
        """Compare tables with the peer now, and once more soon in case messages get lost."""
        self._left[peer] = self._config.table_agains_max
        self._again_s[peer] = now.boot_s + self._config.table_again_s
        self._compare(peer)

    def end(self, peer: NodeId) -> None:
        """The link is gone."""
        for remembered in (self._again_s, self._indexed_s):
            remembered.pop(peer, None)
        self._left.pop(peer, None)

    def round(self, accepted: Sequence[NodeId], now: Instant) -> None:
        """Once a second: sessions that are due again, and now and then one with anybody."""
        for peer in [peer for peer, due_s in self._again_s.items() if due_s <= now.boot_s]:
            del self._again_s[peer]
            self._compare(peer)
        if self._next_s is None or now.boot_s >= self._next_s:
            first = self._next_s is None
            self._next_s = now.boot_s + self._rng.uniform(0.5, 1.5) * self._config.table_interval_s
            if accepted and not first:
                peer = self._rng.choice(accepted)
                self._left[peer] = self._config.table_agains_max
                self._compare(peer)

    def _compare(self, peer: NodeId) -> None:
        self._outbox.send(peer, TableDigest(self._table.digest()), unbarriered=True)

    # Messages.

    def digest(self, peer: NodeId, message: TableDigest, now: Instant) -> None:
        """Answer with the index unless the tables are equal."""
        last_s = self._indexed_s.get(peer, NEVER)
        if message.digest == self._table.digest() or now.boot_s - last_s < INDEX_AT_MOST_EVERY_S:
            return
        self._indexed_s[peer] = now.boot_s
        for page in self._table.index():
            self._outbox.send(peer, page, unbarriered=True)

    def index(self, peer: NodeId, message: TableIndex, now: Instant) -> None:
        """Answer with what is newer here, and ask for what is newer there."""
        newer, older = self._table.compare(message)
        size = self._config.news_items_max
        for begin in range(0, max(len(newer), len(older)), size):
            rows = self._table.rows_of(newer[begin : begin + size])
            wanted = tuple(older[begin : begin + size])
            self._outbox.send(peer, TableRows(rows, wanted), unbarriered=True)
        left = self._left.get(peer, self._config.table_agains_max)
        if (newer or older) and left > 0:
            self._left[peer] = left - 1
            self._again_s[peer] = now.boot_s + self._config.table_again_s

    def wanted(self, peer: NodeId, nodes: Sequence[NodeId]) -> None:
        """The peer asked for rows."""
        rows = self._table.rows_of(nodes[: self._config.news_items_max])
        if rows:
            self._outbox.send(peer, TableRows(rows, ()), unbarriered=True)


class Gossip:
    """How news spreads: every node passes on what it did not know, over the links that it has anyway.

    The links of the rings form an expander, so a flood reaches everybody in two or three hops by several ways, which is what
    makes a lost message harmless. News is collected for a tenth of a second, so that a healing partition, in which everybody
    has something to say, costs few messages. What a node itself begins is repeated. One item per node is held, the latest.
    """

    def __init__(
        self,
        config: PresenceConfig,
        outbox: Outbox,
        spread: Spread,
        recipients: Callable[[bool], Sequence[NodeId]],
    ) -> None:
        """`recipients(wide)` names the accepted peers to tell."""
        self._config = config
        self._outbox = outbox
        self._spread = spread
        self._recipients = recipients
        self._items: dict[NodeId, _Item] = {}
        self._flushed_s = NEVER
        self._serial = 0
        self._due_s: float | None = None

    def begin(
        self, node: NodeId, claim: PresenceClaim | None, announcement: SignedAnnouncement | None, now: Instant
    ) -> None:
        """This node has something to say about `node`: tell all, several times."""
        self._add(node, claim, announcement, True, self._config.news_repeats - 1, now)

    def pass_on(
        self, node: NodeId, claim: PresenceClaim | None, announcement: SignedAnnouncement | None, now: Instant
    ) -> None:
        """This node heard something new about `node`: tell the neighbours."""
        self._add(node, claim, announcement, False, 0, now)

    def timer(self, timer: NewsDue, now: Instant) -> None:
        """Collected or repeated news is due."""
        if timer.serial == self._serial:
            self._due_s = None
            self.flush(now)

    def flush(self, now: Instant) -> None:
        """Send what is due, unless something was sent a moment ago: then soon."""
        if not self._items:
            return
        if now.boot_s < self._flushed_s + self._config.news_batch_s - CLOCK_GRAIN_S:
            self._schedule(now)
            return
        for wide in (True, False):
            due = [
                item
                for item in self._items.values()
                if item.wide == wide and item.due_s <= now.boot_s + CLOCK_GRAIN_S
            ]
            recipients = self._recipients(wide) if due else ()
            for begin in range(0, len(due) if recipients else 0, self._config.news_items_max):
                self._spread(_news(due[begin : begin + self._config.news_items_max]), recipients)
                self._flushed_s = now.boot_s
        for node, item in list(self._items.items()):
            if item.due_s <= now.boot_s + CLOCK_GRAIN_S:
                if item.repeats:
                    item.repeats -= 1
                    item.due_s = now.boot_s + self._config.news_repeat_s
                else:
                    del self._items[node]
        self._schedule(now)

    def _add(
        self,
        node: NodeId,
        claim: PresenceClaim | None,
        announcement: SignedAnnouncement | None,
        wide: bool,
        repeats: int,
        now: Instant,
    ) -> None:
        self._items.pop(node, None)
        self._items[node] = _Item(claim, announcement, wide, repeats, now.boot_s)
        if len(self._items) > self._config.news_pending_max:
            # Sessions repair what is dropped here.
            self._items.pop(next(iter(self._items)))

    def _schedule(self, now: Instant) -> None:
        if not self._items:
            return
        soonest_s = min(item.due_s for item in self._items.values())
        due_s = max(soonest_s, self._flushed_s + self._config.news_batch_s)
        if self._due_s is None or due_s < self._due_s:
            self._due_s = due_s
            self._serial += 1
            self._outbox.wake_in(max(0.0, due_s - now.boot_s), NewsDue(self._serial), now)


@dataclass(slots=True)
class _Item:
    """The latest about one node. `wide` goes to all links, else to some; `repeats` are still to come."""

    claim: PresenceClaim | None
    announcement: SignedAnnouncement | None
    wide: bool
    repeats: int
    due_s: float


def _news(items: Sequence[_Item]) -> News:
    return News(
        tuple(item.claim for item in items if item.claim is not None),
        tuple(item.announcement for item in items if item.announcement is not None),
    )
