"""Decides which nodes are online. `Presence` runs on every node and is the only writer of `PresenceView`.

The protocol combines SWIM's suspicion and refutation with Rapid's multi-observer monitoring. Each node sends
heartbeats to its watchers and partners, and the watchers agree on its silence (`FailureDetector`). Updates
spread by gossip (`PresenceGossip`) and are repaired by anti-entropy (`PresenceAntiEntropy`). A suspicion that
is not refuted within `refutation_s` becomes an absence.

A reported absence whose suspicion this node has not seen is first treated as a suspicion. A returning node
that was partitioned, and considers all others absent, thus causes no failovers. Only a node's own signature
refutes a claim: it announces itself again with a higher revision. A node whose event loop stalled discards
its own observations.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random

from colla.core.contract.bounds import PresenceConfig
from colla.core.contract.codec import Message, Proof, Timer
from colla.core.contract.effects import Answer, Dial
from colla.core.contract.events import (
    AddressesChanged,
    ContributionChanged,
    LinkClosed,
    LinkOpened,
    MembershipChanged,
    PeerAccepted,
    PeerFound,
    PresenceChanged,
    Resumed,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Own
from colla.core.contract.time import NEVER, Instant, Rhythm
from colla.core.contract.views import (
    Announcement,
    Identity,
    MembershipView,
    PresenceChange,
    PresenceEntry,
    PresencePhase,
)
from colla.core.presence.echoes import Echoes
from colla.core.presence.knowledge import CLOCK_GRAIN_S, Exchange, Gossip, Row, Spread, Table
from colla.core.presence.messages import (
    PRESENCE_MESSAGES,
    PRESENCE_TIMERS,
    RANKED,
    Heard,
    Heartbeat,
    News,
    NewsDue,
    PresenceClaim,
    PresenceTick,
    Probe,
    Reconnect,
    Reconnected,
    SignedAnnouncement,
    Silence,
    SuspicionDue,
    TableDigest,
    TableIndex,
    TableRows,
    goodbye_holds,
    read_announcement,
    sign_announcement,
    sign_goodbye,
    signature_holds,
)
from colla.core.presence.neighbours import Links, Neighbours, Pairs
from colla.core.presence.oddities import Twins
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId

STAGE_CONFIRM, STAGE_LAPSE = 0, 1
TELL_AT_MOST_EVERY_S = 1.0


class Presence:
    """Tracks which nodes are online, and announces this node to the group.

    It implements `views.PresenceView` and the `HeartbeatPartners` protocol. Handlers return the resulting
    `PresenceChanged` events.
    """

    def __init__(
        self,
        identity: Identity,
        config: PresenceConfig,
        rng: Random,
        outbox: Outbox,
        membership: MembershipView,
        spread: Spread,
        own: Own,
        cells: Mapping[str, bytes],
        version: str,
        rhythm: Rhythm,
    ) -> None:
        """Create the subsystem.

        Args:
            multicast: Sends a message to the given recipients without waiting for pending disk writes.
            local_entries: The node's local entries, as read from disk.
        """
        self._identity = identity
        self._config = config
        self._rng = rng
        self._outbox = outbox
        self._membership = membership
        self._own = own
        self._version = version
        self._at = (outbox.start_number, -1)
        """The start number and revision of this node's latest announcement."""
        self._addresses: tuple[str, ...] = ()
        self._reachable = False
        self._table = Table(config, membership.role_of)
        self._pairs = Pairs(config, outbox)
        self.echoes = Echoes(config, rng)
        self._links = Links(config, outbox, rng, identity.node, cells)
        self._neighbours = Neighbours(
            config, outbox, identity.node, rng, self._table, self._pairs, self._links
        )
        self._gossip = Gossip(config, outbox, spread, self._neighbours.recipients)
        self._exchange = Exchange(config, outbox, rng, self._table)
        self._changes: list[PresenceChange] = []
        self._told_s: dict[NodeId, float] = {}
        self._started_s = 0.0
        self._began_ms = 0
        self.twins = Twins(config, outbox, membership)
        self._late_s = NEVER
        self._rhythm = rhythm
        self._next_beat_s = 0.0
        self._tick_serial = 0
        self._stopping = False
        self.rejected = 0
        """The number of malformed or forged announcements and goodbyes received since the start."""

    # The view.

    def present(self) -> tuple[NodeId, ...]:
        return self._table.present()

    def carrying(self, agent: AgentKind) -> tuple[NodeId, ...]:
        return self._table.carrying(agent)

    def entry(self, node: NodeId) -> PresenceEntry | None:
        return self._table.entry(node)

    def is_present(self, node: NodeId) -> bool:
        return self._table.here(node)

    def heard_age_s(self, node: NodeId, now_s: float) -> float | None:
        """Return the seconds since the last message from `node`, or None if this node does not monitor it.

        If it has sent nothing yet, the time counts from when monitoring began.
        """
        pair = self._pairs.get(node)
        if pair is None or not self._neighbours.minds(node):
            return None
        return pair.unheard_s(now_s, self._table.here(node))

    def echo_age_s(self, node: NodeId, now_s: float) -> float:
        return 0.0 if node == self._identity.node else self.echoes.age_s(node, now_s)

    def suspects_share(self, now_s: float) -> float:
        return self._neighbours.suspects_share(now_s)

    def loop_was_late(self, now_s: float) -> bool:
        return now_s - self._late_s < self._config.silence_s

    def absent(self) -> tuple[NodeId, ...]:
        """Return the group's nodes that are offline, sorted."""
        return self._table.away(self._membership.nodes())

    def is_near(self, node: NodeId) -> bool:
        """Return whether `node` is a ring neighbor.

        Only neighbors synchronize records with a node that returns.
        """
        return self._neighbours.is_near(node)

    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the nodes that monitor `node`."""
        return self._neighbours.watchers_of(node)

    def addresses(self, node: NodeId) -> tuple[str, ...]:
        """Return the announced and observed network addresses of `node`."""
        return self._addresses if node == self._identity.node else self._links.addresses(node)

    # Event handlers.

    def start(self, now: Instant) -> list[PresenceChanged]:
        """Announce this node, dial all known peers, and schedule the first heartbeat."""
        self._started_s, self._began_ms = now.boot_s, now.wall_ms
        self._announce(now)
        self._links.dial_all([node.id for node in self._membership.nodes()], now)
        if self._rhythm.given:
            self._next_beat_s = now.boot_s + self._rhythm.wait_s(now)
        else:
            self._next_beat_s = now.boot_s + self._rng.uniform(0.0, 1.0) * self._config.heartbeat_interval_s
        self._schedule(now)
        return self._finish(now)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> list[PresenceChanged]:
        """Recover from a system sleep: restart the silence timers and, unless the sleep was short, reopen all
        links.
        """
        self._count_out(now)
        if gap_s > self._config.late_after_s:
            self._links.reopen_all()
            self._links.dial_all(self.absent(), now)
        return self._finish(now)

    @hears(LinkOpened)
    def link_opened(self, peer: NodeId, addresses: Sequence[str], now: Instant) -> list[PresenceChanged]:
        """Record a new link and the addresses at which the peer was observed."""
        self._links.opened(peer, addresses)
        return self._finish(now)

    @hears(PeerAccepted)
    def peer_accepted(self, peer: NodeId, start: int, now: Instant) -> list[PresenceChanged]:
        """Send this node's announcement to an accepted peer and compare tables.

        May recur on the same link.
        """
        self._links.accept(peer)
        self.echoes.forget(peer)
        self._outbox.send(peer, News((), (self._own_row().signed,)), unbarriered=True)
        if self._identity.node < peer:
            self._exchange.begin(peer, now)
        self._neighbours.greet_partner(peer, now)
        return self._finish(now)

    @hears(LinkClosed)
    def link_closed(self, peer: NodeId, reason: str, now: Instant) -> list[PresenceChanged]:
        """Forget the link and redial if it is needed.

        A closed link does not mean that the peer has failed.
        """
        self._links.closed(peer, now)
        self.echoes.forget(peer)
        self._exchange.end(peer)
        self._told_s.pop(peer, None)
        self._neighbours.want_links(now)
        return self._finish(now)

    @hears(PeerFound)
    def peer_found(self, peer: NodeId, addresses: Sequence[str], now: Instant) -> list[PresenceChanged]:
        """Store and dial addresses of a member's node that LAN discovery, a join token or the user
        supplied.
        """
        if self._membership.node(peer) is not None:
            self._links.announced(peer, addresses)
            self._links.dial_all([peer], now)
        return self._finish(now)

    def heard(self, peer: NodeId, proof: Proof, now: Instant) -> None:
        """Record contact with `peer` and its nonce echo. Called for every incoming frame."""
        self.echoes.heard(peer, proof, now)
        self._pairs.heard(peer, now.boot_s)

    @hears(*PRESENCE_MESSAGES)
    def message(self, peer: NodeId, message: Message, now: Instant) -> list[PresenceChanged]:
        """Handle a presence message from an accepted peer.

        A `PresenceUpdate` may have been forwarded, so for it `peer` is only the claimed origin.
        """
        match message:
            case Heartbeat() | Probe():
                self._pairs.received(peer, message, now)
                if not self._table.here(peer):
                    self._tell(peer, now)
                return []
            case Silence():
                self._neighbours.asked(peer, message, now)
                if not self._config.heartbeats:
                    self._schedule(now)
            case Heard():
                self._neighbours.answered(peer, message, now)
            case News():
                for signed in message.announcements:
                    self._learn(peer, signed, now, passes_on=True)
                for claim in message.claims:
                    self._hear(peer, claim, now, first_hand=True, passes_on=True)
            case TableDigest():
                self._exchange.digest(peer, message, now)
            case TableIndex():
                self._exchange.index(peer, message, now)
            case TableRows():
                # What is new to a node that just started is already known to the others.
                passes_on = now.boot_s - self._started_s > self._config.fresh_s
                for row in message.rows:
                    self._learn(peer, row.announcement, now, passes_on)
                    self._hear(peer, row.claim, now, first_hand=False, passes_on=passes_on)
                self._exchange.wanted(peer, message.wanted)
            case _:
                pass
        return self._finish(now)

    @hears(*PRESENCE_TIMERS)
    def timer(self, timer: Timer, late_s: float, now: Instant) -> list[PresenceChanged]:
        """Handle a presence timer that fired `late_s` seconds late. A long delay counts as a local stall."""
        if late_s > self._config.loop_late_s:
            self._count_out(now)
        match timer:
            case PresenceTick(serial=serial) if serial == self._tick_serial:
                self._tick(now)
            case NewsDue():
                self._gossip.timer(timer, now)
            case SuspicionDue():
                self._suspicion_due(timer, now)
            case _:
                pass
        return self._finish(now)

    @hears(ContributionChanged)
    def contribution_changed(self, now: Instant) -> list[PresenceChanged]:
        """Announce this node again with its new contribution."""
        self._announce(now)
        return self._finish(now)

    @hears(AddressesChanged)
    def addresses_changed(
        self, addresses: Sequence[str], reachable: bool, now: Instant
    ) -> list[PresenceChanged]:
        """Announce this node again with its new addresses."""
        self._addresses = tuple(addresses[: self._config.addresses_max])
        self._reachable = reachable
        self._announce(now)
        return self._finish(now)

    @hears(MembershipChanged)
    def membership_changed(self, now: Instant) -> list[PresenceChanged]:
        """Drop removed nodes, apply the new roles to the nodes' agents, and request the rows of unknown
        nodes.
        """
        members = dict.fromkeys([node.id for node in self._membership.nodes()])
        members[self._identity.node] = None
        for node in self._table.keep_only(members):
            self._changes.append(PresenceChange(node, PresencePhase.ABSENT))
        for node in self._table.judge_anew():
            row = self._table.row(node)
            if row is not None and row.here:
                self._changes.append(PresenceChange(node, row.phase, appeared=True))
        self._links.keep_only(members)
        peers = self._links.all_accepted()
        if peers and any(self._table.row(node) is None for node in members):
            self._exchange.begin(self._rng.choice(peers), now)
        return self._finish(now)

    def stopping(self, now: Instant) -> list[PresenceChanged]:
        """Gossip a signed goodbye, so that peers mark this node as left without a timeout."""
        self._stopping = True
        row = self._own_row()
        node = self._identity.node
        goodbye = sign_goodbye(self._identity, row.signed)
        left = PresenceClaim(node, *row.version, RANKED.index(PresencePhase.LEFT), goodbye)
        self._gossip.begin(node, left, row.signed, now)
        return self._finish(now)

    def set_partners(self, purpose: str, nodes: Sequence[NodeId], now: Instant) -> None:
        """Set the nodes to exchange heartbeats with for `purpose`, replacing the previous ones."""
        self._neighbours.set_partners(purpose, nodes, now)
        self._finish(now)

    @hears(Reconnect)
    def reconnect(self, request_id: int, request: Reconnect, now: Instant) -> None:
        """Dial the requested node at the given address, or all offline nodes if the request names none."""
        for node in [request.node] if request.node else self.absent():
            self._outbox.put(Dial(self._outbox.new_id(), node, (request.address,)))
        self._outbox.put(Answer(request_id, Reconnected(request.address)))

    # Announcements and claims.

    def _announce(self, now: Instant) -> None:
        """Sign and gossip a new announcement of this node with the next revision."""
        if self._stopping:
            return
        self._at = (self._at[0], self._at[1] + 1)
        announcement = Announcement(
            self._identity.node,
            self._at[0],
            self._at[1],
            self._own.announced,
            self._own.environments,
            self._addresses,
            self._version,
            self._reachable,
            self._own.disk_full,
            self._began_ms,
            self._own.steady,
        )
        self.twins.announced(self._identity.node, self._began_ms, now)
        signed = sign_announcement(self._identity, announcement)
        self._table.announce(announcement, signed, now.boot_s)
        self._gossip.begin(self._identity.node, None, signed, now)
        self._changes.append(PresenceChange(self._identity.node, PresencePhase.PRESENT))

    def _refute(self, version: tuple[int, int], now: Instant) -> None:
        """Announce a version above `version`, to refute a claim or an announcement from a run whose state was
        lost.
        """
        self._at = max(version, self._at)
        self._announce(now)

    def _learn(self, peer: NodeId, signed: SignedAnnouncement, now: Instant, passes_on: bool) -> None:
        """Apply a received announcement if it is newer than the known one and its signature is valid."""
        try:
            announcement = read_announcement(signed, self._config.addresses_max)
        except ValueError:
            self.rejected += 1
            return
        node, version = announcement.node, (announcement.start, announcement.revision)
        row = self._table.row(node)
        other = row is not None and version == row.version and signed != row.signed
        if node == self._identity.node:
            if (version > self._at or other) and signature_holds(self._identity.group, announcement, signed):
                self.twins.announced(node, announcement.began_ms, now)
                self._refute(version, now)
            return
        if row is not None and version <= row.version:
            if node == peer and other:
                # The peer lost its state and reuses a version. Send it the old announcement so that it picks
                # a higher one.
                self._outbox.send(peer, News((), (row.signed,)), unbarriered=True)
            elif node == peer and not row.here:
                self._tell(peer, now)
            return
        if self._membership.node(node) is None:
            return
        if not signature_holds(self._identity.group, announcement, signed):
            self.rejected += 1
            return
        self.twins.announced(node, announcement.began_ms, now)
        appeared = row is None or not row.here or announcement.start > row.version[0]
        # A run that could not persist its start number shares that number with the next run.
        appeared |= row is not None and row.entry.announcement.disk_full != announcement.disk_full
        row = self._table.announce(announcement, signed, now.boot_s)
        self._links.announced(node, announcement.addresses)
        self._pairs.vouch(node, now.boot_s)
        self._neighbours.refuted(node, now.boot_s)
        self._changes.append(PresenceChange(node, row.phase, appeared))
        if passes_on:
            self._gossip.pass_on(node, None, signed, now)

    def _hear(
        self, peer: NodeId, claim: PresenceClaim, now: Instant, first_hand: bool, passes_on: bool
    ) -> None:
        """Apply a claim about a node's phase, unless a newer announcement refutes it."""
        if claim.rank == 0:
            return
        if claim.node == self._identity.node:
            if claim.version == self._at:
                self._refute(claim.version, now)
            return
        row = self._table.row(claim.node)
        if row is None or claim.version > row.version:
            # That version's announcement has not arrived yet. If it exists, the peer has it.
            if self._membership.node(claim.node) is not None:
                self._compare(peer, now)
            return
        if claim.version < row.version or claim.rank <= RANKED.index(row.phase):
            return
        if claim.phase is PresencePhase.LEFT:
            if not goodbye_holds(self._identity.group, claim, row.signed):
                self.rejected += 1
                return
            row.goodbye = claim.goodbye
        match claim.phase:
            case PresencePhase.SUSPECTED:
                self._suspect(row, now, passes_on)
            case PresencePhase.ABSENT if row.here:
                self._hear_absence(row, now, first_hand, passes_on)
            case _:
                self._conclude(row, claim.phase, now, passes_on)

    def _hear_absence(self, row: Row, now: Instant, first_hand: bool, passes_on: bool) -> None:
        patience_s = self._config.confirm_s
        if row.phase is PresencePhase.PRESENT:
            self._suspect(row, now, passes_on)
        elif first_hand:
            # This node saw the suspicion, so it waits the same `refutation_s` as the watchers.
            patience_s = self._config.refutation_s
        self._wait_for_refutation(row, patience_s, STAGE_CONFIRM, now)

    def _suspect(self, row: Row, now: Instant, passes_on: bool) -> None:
        node = row.entry.node
        self._table.put(node, PresencePhase.SUSPECTED, now.boot_s)
        self._changes.append(PresenceChange(node, PresencePhase.SUSPECTED))
        self._wait_for_refutation(row, self._config.lapse_s, STAGE_LAPSE, now)
        if passes_on:
            self._gossip.pass_on(node, row.claim(), None, now)
        if self._links.accepted(node):
            # Notify the suspect directly, so that it can refute quickly.
            self._outbox.send(node, News((row.claim(),), ()), unbarriered=True)

    def _conclude(self, row: Row, phase: PresencePhase, now: Instant, passes_on: bool) -> None:
        node = row.entry.node
        was_here = row.here
        self._table.put(node, phase, now.boot_s)
        self._neighbours.forget(node)
        if was_here:
            self._changes.append(PresenceChange(node, phase))
        if passes_on:
            self._gossip.pass_on(node, row.claim(), None, now)

    def _wait_for_refutation(self, row: Row, patience_s: float, stage: int, now: Instant) -> None:
        wait_s = max(0.0, row.suspected_s + patience_s - now.boot_s)
        self._outbox.wake_in(wait_s, SuspicionDue(row.entry.node, *row.version, stage), now)

    def _suspicion_due(self, timer: SuspicionDue, now: Instant) -> None:
        row = self._table.row(timer.node)
        same = row is not None and row.version == (timer.start, timer.revision)
        if row is None or not same or row.phase is not PresencePhase.SUSPECTED:
            return
        patience_s = self._config.lapse_s if timer.stage == STAGE_LAPSE else self._config.refutation_s
        if now.boot_s - row.suspected_s < patience_s - CLOCK_GRAIN_S:
            # The suspicion restarted after the timer was set, because of a local stall or a new suspicion.
            self._wait_for_refutation(row, patience_s, timer.stage, now)
        elif timer.stage == STAGE_LAPSE or self._neighbours.hears(timer.node, now.boot_s):
            self._table.put(timer.node, PresencePhase.PRESENT, now.boot_s)
            self._changes.append(PresenceChange(timer.node, PresencePhase.PRESENT))
        else:
            self._conclude(row, PresencePhase.ABSENT, now, passes_on=True)

    def _tell(self, peer: NodeId, now: Instant) -> None:
        """Send an active peer that is marked offline the claim about it, or compare tables if it is
        unknown.
        """
        row = self._table.row(peer)
        if row is None:
            self._compare(peer, now)
        elif self._may_tell(peer, now):
            self._outbox.send(peer, News((row.claim(),), ()), unbarriered=True)

    def _compare(self, peer: NodeId, now: Instant) -> None:
        """Compare tables with a peer that knows more, subject to a rate limit."""
        if self._links.accepted(peer) and self._may_tell(peer, now):
            self._exchange.begin(peer, now)

    def _may_tell(self, peer: NodeId, now: Instant) -> bool:
        if now.boot_s - self._told_s.get(peer, NEVER) < TELL_AT_MOST_EVERY_S:
            return False
        self._told_s[peer] = now.boot_s
        return True

    # Timers.

    def _tick(self, now: Instant) -> None:
        if self._beats_now(now) and not self._stopping:
            self._neighbours.beat(now)
            self._links.seek(self.absent(), len(self._table.present()), now)
            self._exchange.round(self._links.all_accepted(), now)
        if not self._stopping:
            for subject in self._neighbours.judge(now):
                self._agreed(subject, now)
        self._schedule(now)

    def _beats_now(self, now: Instant) -> bool:
        """Return whether heartbeats are due, and if so set the time of the next round."""
        if now.boot_s < self._next_beat_s - CLOCK_GRAIN_S:
            return False
        if self._rhythm.given:
            self._next_beat_s = now.boot_s + self._rhythm.wait_s(now)
            return True
        self._next_beat_s += self._config.heartbeat_interval_s
        if self._next_beat_s <= now.boot_s:
            self._next_beat_s = now.boot_s + self._config.heartbeat_interval_s
        return True

    def _agreed(self, subject: NodeId, now: Instant) -> None:
        """Suspect a node whose watchers agree that it is silent, or mark it absent if it failed to refute
        that in time.
        """
        row = self._table.row(subject)
        if row is None or not row.here:
            return
        if row.phase is PresencePhase.PRESENT:
            self._suspect(row, now, passes_on=False)
        elif now.boot_s - row.suspected_s >= self._config.refutation_s - CLOCK_GRAIN_S:
            self._conclude(row, PresencePhase.ABSENT, now, passes_on=False)
        else:
            return
        self._gossip.begin(subject, row.claim(), None, now)

    def _schedule(self, now: Instant) -> None:
        due_s = min(self._next_beat_s, self._neighbours.next_judgement_s(now.boot_s))
        self._tick_serial += 1
        self._outbox.wake_in(max(0.0, due_s - now.boot_s), PresenceTick(self._tick_serial), now)

    def _count_out(self, now: Instant) -> None:
        self._late_s = now.boot_s
        self._pairs.count_anew(now.boot_s)
        self._neighbours.withdraw()
        self._table.suspect_anew(now.boot_s)

    def _own_row(self) -> Row:
        row = self._table.row(self._identity.node)
        assert row is not None, "presence was not started"
        return row

    def _finish(self, now: Instant) -> list[PresenceChanged]:
        self._neighbours.reshape(now)
        self._gossip.flush(now)
        changes, self._changes = self._changes, []
        return [PresenceChanged(tuple(changes))] if changes else []
