"""The table of which nodes are online, and the gossip and anti-entropy protocols that replicate it."""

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
"""The phases in which a node counts as online."""
DIGEST_BYTES = 8
LAST_ID = b"\xff" * 32
CLOCK_GRAIN_S = 1e-6
"""Timers may fire early by a rounding error."""
INDEX_AT_MOST_EVERY_S = 0.5
"""The minimum time between full indexes to one peer, however often it sends digests."""

Spread = Callable[[Message, Sequence[NodeId]], None]


class Table:
    """The presence state of every known node, including this one. `Presence` is the only writer.

    Rows are monotonic, as in SWIM: (start, revision, rank of the phase) never decreases, except when a
    suspicion expires. Two tables converge whatever the order of their exchanges. Comparisons ignore
    suspicions, which last only seconds.

    Transitions of one node's presence:
        -          a valid announcement                              -> present    the node appeared
        present    its watchers agree on its silence, or gossip      -> suspected  it is notified and may refute
        present    its goodbye                                       -> left
        suspected  a newer announcement, or the suspicion expires    -> present    refuted
        suspected  `refutation_s` passed without direct contact      -> absent
        suspected  its goodbye                                       -> left
        absent     a newer announcement                              -> present    it is back
        absent     its delayed goodbye                               -> left
        left       a newer announcement                              -> present    it is back
        present, suspected, absent, left  it is no longer a member   -> -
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
        """Increases whenever the set of online nodes or their agents change."""

    def row(self, node: NodeId) -> Row | None:
        return self._rows.get(node)

    def entry(self, node: NodeId) -> PresenceEntry | None:
        row = self._rows.get(node)
        return row.entry if row else None

    def here(self, node: NodeId) -> bool:
        """Return whether the node is present or only suspected."""
        return node in self._here

    def present(self) -> tuple[NodeId, ...]:
        """Return the online nodes, sorted."""
        if self._present is None:
            self._present = tuple(sorted(self._here))
        return self._present

    def carrying(self, agent: AgentKind) -> tuple[NodeId, ...]:
        """Return the online nodes that run an agent of the given kind, sorted."""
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
        """Return the ids of the nodes in `members` that are offline, in the same order."""
        if self._away is None or self._members is not members:
            self._members = members
            self._away = tuple(node.id for node in members if node.id not in self._here)
        return self._away

    def announce(self, announcement: Announcement, signed: SignedAnnouncement, now_s: float) -> Row:
        """Store a newer announcement and mark its node as present.

        Agents that its owner's role forbids are dropped.
        """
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
        """Apply the members' current roles to all rows, and return the nodes whose agents changed, sorted."""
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
        """Set the presence phase of a node that already has a row."""
        row = self._rows[node]
        absences, was_here = row.entry.absences, row.here
        if was_here and phase not in HERE:
            absences = (*absences, now_s)[-self._config.absences_kept_max :]
        if phase is PresencePhase.SUSPECTED:
            row.suspected_s = now_s
        # A suspected node still counts as online, so a suspicion does not reset `since_s`.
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
        """Restart the timeout of every open suspicion at `now_s`."""
        for node in self._here:
            row = self._rows[node]
            if row.phase is PresencePhase.SUSPECTED:
                row.suspected_s = now_s

    def keep_only(self, members: Iterable[NodeId]) -> list[NodeId]:
        """Delete the rows of nodes that are not in `members`, and return those that were online, sorted."""
        kept = dict.fromkeys(members)
        gone = [node for node in self._rows if node not in kept]
        were_here = [node for node in gone if self._rows[node].here]
        for node in gone:
            del self._rows[node]
            self._here.pop(node, None)
        # Without a limit, nodes that never return would fill the table of a long-lived group.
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
        """Return a hash of the table that ignores suspicions."""
        if self._digest is None:
            parts = [
                node + b"%d,%d,%d;" % (*row.version, _compared(row.phase))
                for node, row in sorted(self._rows.items(), key=lambda item: item[0])
            ]
            self._digest = digest(b"".join(parts))[:DIGEST_BYTES]
        return self._digest

    def index(self) -> list[TableIndex]:
        """Return all rows without their announcements, in pages that cover the whole id range."""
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
        """Compare with a peer's index page.

        Return the nodes whose rows are newer here, and those that are older.
        """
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
        """Return the wire form of the rows of `nodes`, skipping unknown nodes."""
        rows = [self._rows[node] for node in nodes if node in self._rows]
        return tuple(TableRow(row.claim(), row.signed) for row in rows)

    def _note_change(self) -> None:
        self._present = None
        self._carrying = {}
        self._away = None
        self.changes += 1


@dataclass(slots=True)
class Row:
    """The presence state of one node, with its latest signed announcement."""

    signed: SignedAnnouncement
    entry: PresenceEntry
    given: Contribution
    """The contribution that the node announced. `entry` has only the part that its owner's role allows."""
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
        """The (start number, revision) of the announcement."""
        return (self.entry.announcement.start, self.entry.announcement.revision)

    def claim(self) -> PresenceClaim:
        """Return the row's version and phase as a claim to send to other nodes."""
        return PresenceClaim(self.entry.node, *self.version, RANKED.index(self.phase), self.goodbye)


def _compared(phase: PresencePhase) -> int:
    return 0 if phase in HERE else RANKED.index(phase)


class Exchange:
    """Reconciles the presence tables of two nodes in a few small messages.

    The initiator sends a digest, which is the only message if the tables are equal. Otherwise the peer
    responds with an index, and the initiator sends its newer rows and requests the peer's. A session that
    found a difference is repeated until the tables are equal.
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
        """Compare tables with `peer` now, and again soon in case messages are lost."""
        self._left[peer] = self._config.table_agains_max
        self._again_s[peer] = now.boot_s + self._config.table_again_s
        self._compare(peer)

    def end(self, peer: NodeId) -> None:
        """Discard the state for a peer whose link has closed."""
        for remembered in (self._again_s, self._indexed_s):
            remembered.pop(peer, None)
        self._left.pop(peer, None)

    def round(self, accepted: Sequence[NodeId], now: Instant) -> None:
        """Run the retries that are due, and occasionally compare with a random peer.

        Called about once per second.
        """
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
        """Respond to a peer's digest with the table's index if the tables differ, subject to a rate limit."""
        last_s = self._indexed_s.get(peer, NEVER)
        if message.digest == self._table.digest() or now.boot_s - last_s < INDEX_AT_MOST_EVERY_S:
            return
        self._indexed_s[peer] = now.boot_s
        for page in self._table.index():
            self._outbox.send(peer, page, unbarriered=True)

    def index(self, peer: NodeId, message: TableIndex, now: Instant) -> None:
        """Respond to a peer's index with the rows that are newer here, and request those that are newer
        there.
        """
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
        """Send `peer` the requested rows of `nodes`."""
        rows = self._table.rows_of(nodes[: self._config.news_items_max])
        if rows:
            self._outbox.send(peer, TableRows(rows, ()), unbarriered=True)


class Gossip:
    """Floods presence updates: every node forwards the updates that are new to it over its existing links.

    The ring links form an expander graph, so an update reaches all nodes in two or three hops on several
    paths, and a lost message is harmless. Updates are batched for about 100 ms, which keeps a healing
    partition cheap. Updates that originate here are sent repeatedly. Only the latest update about each node
    is queued.
    """

    def __init__(
        self,
        config: PresenceConfig,
        outbox: Outbox,
        spread: Spread,
        recipients: Callable[[bool], Sequence[NodeId]],
    ) -> None:
        """`recipients(wide)` returns the accepted peers to send to: as many as allowed if `wide`, or else a
        few.
        """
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
        """Queue an update about `node` that originates here, to be sent widely and several times."""
        self._add(node, claim, announcement, True, self._config.news_repeats - 1, now)

    def pass_on(
        self, node: NodeId, claim: PresenceClaim | None, announcement: SignedAnnouncement | None, now: Instant
    ) -> None:
        """Queue a received update about `node`, to be sent once to the neighbors."""
        self._add(node, claim, announcement, False, 0, now)

    def timer(self, timer: NewsDue, now: Instant) -> None:
        """Send the batched or repeated updates, unless the timer is stale."""
        if timer.serial == self._serial:
            self._due_s = None
            self.flush(now)

    def flush(self, now: Instant) -> None:
        """Send the updates that are due, or schedule them if a batch was sent very recently."""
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
            # Anti-entropy repairs what is dropped here.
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
    """The latest queued update about one node. A `wide` one goes to all links, and `repeats` sends remain."""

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
