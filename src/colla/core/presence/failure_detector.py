"""Failure detection: monitoring rings, heartbeats, agreement on silent nodes, and the links that they need.

The design follows Rapid (Suresh et al., ATC 2018). A node's *watchers* are the ring neighbors that monitor
it. Its *partners* are nodes that another subsystem wants to exchange heartbeats with.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import Annotated, Protocol, TypeAlias

import msgspec
from msgspec import Meta

from colla.core.contract.codec import PeerMessage
from colla.core.contract.config import PresenceConfig
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import (
    CloseLink,
    DialPeer,
    DropLocalEntry,
    KeepLinks,
    SetPeerAddresses,
    StoreLocalEntry,
)
from colla.core.contract.events import DialSlow
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import NEVER, Instant
from colla.core.contract.views import MembershipView, PresencePhase
from colla.core.presence.messages import ContactReport, Heartbeat, NodeIdField, Probe, SilenceReport
from colla.core.presence.table import TIMER_TOLERANCE_S, PresenceTable
from colla.model.contribution import AgentKind
from colla.model.errors import DECODE_ERRORS
from colla.model.ids import KEY_BYTES, NodeId, digest

PROBES_BEFORE_LATE = 3
"""A node counts as late in other decisions only after this many unanswered probes."""
FAST_REPORTS_MAX = 5
"""This many silence reports are sent in quick succession.

Later ones are slower, since the result rarely changes.
"""
REPORT_SLOWDOWN = 4
POSITION_BYTES = 8
RESORT_SHARE = 8
"""If more than one in this many nodes changed, sorting a ring again is cheaper than updating it."""
ADDRESSES_ENTRY_PREFIX = "presence/addresses/"
DIALS_PER_ROUND_MAX = 8
BACKOFF = 1.5
HIGHER_ID_DIAL_DELAY_S = 1.0
"""The node with the higher id waits this long before it dials, so that both do not dial at once."""
DIAL_BACK_HOPS = 1
"""The number of extra hops that a dial-back request may take to reach a node that is linked to the target."""

Ring: TypeAlias = list[tuple[bytes, NodeId]]


class FailureDetector:
    """Detects failed nodes by heartbeats, and by agreement among the few nodes that watch each node.

    Every node sends heartbeats to its watchers and to its partners (nodes with which another subsystem asked
    for heartbeats), and probes peers that are late. A watcher that has received nothing from a node for
    `silence_s` sends a `SilenceReport` to that node's other watchers. The node is suspected of having failed
    when three watchers agree, or all if there are fewer.

    With fewer reports, any watcher that still hears from the node prevents the suspicion. A watcher that does
    not respond within `answer_wait_s` counts as agreeing, since it may have failed too. This node then
    monitors that watcher as well, so a partitioned node learns within seconds that all others are
    unreachable.

    If a suspected node proves to be alive but a watcher still hears nothing from it, only their connection
    may be broken. That watcher stops reporting the node until it has contact again or
    `false_suspicion_mute_s` has passed.

    A node without a group agent is assigned nobody to monitor while group agents are online. It monitors its
    own watchers instead, so that it notices when no group agent is left to report failures to it.
    """

    def __init__(
        self,
        config: PresenceConfig,
        outbox: Outbox,
        own_id: NodeId,
        rng: Random,
        table: PresenceTable,
        heartbeats: HeartbeatTracker,
        links: PeerLinks,
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._own_id = own_id
        self._rng = rng
        self._table = table
        self._heartbeats = heartbeats
        self._links = links
        self._positions = RingPositions(config.watchers)
        self._ring_inputs: tuple[tuple[NodeId, ...], tuple[NodeId, ...]] = ((), ())
        self._rings = MonitoringRings((), (), config.watchers, self._positions)
        self._watchers: tuple[NodeId, ...] = ()
        self._watched: dict[NodeId, None] = {}
        self._watches_watchers = False
        self._by_purpose: dict[str, tuple[NodeId, ...]] = {}
        self._partners: dict[NodeId, None] = {}
        self._unresponsive_watchers: dict[NodeId, float] = {}
        """Watchers that did not respond, and the time until which this node monitors them too."""
        self._monitored_cache: tuple[NodeId, ...] | None = None
        self._changes_seen = -1
        self._last_check = (-1.0, -1.0)
        """When a check last found no silent node, and the longest silence in seconds at that time."""
        self._silence_votes: dict[NodeId, _SilenceVote] = {}
        self._refuted_s: dict[NodeId, float] = {}

    # Neighbors and partners.

    def set_partners(self, purpose: str, nodes: Sequence[NodeId], now: Instant) -> None:
        """Set the extra nodes with which a subsystem exchanges heartbeats to notice failures quickly.

        Links to these nodes are kept open, and newly added ones are probed at once if they are connected. At
        most `partners_max` nodes are used over all purposes.

        Args:
            purpose: A label for the caller's use, such as "mastering". The call replaces only the list of
                this label.
            nodes: The nodes. This node itself is skipped, and an empty list withdraws the request.
        """
        self._by_purpose[purpose] = tuple(node for node in nodes if node != self._own_id)
        if not nodes:
            del self._by_purpose[purpose]
        before = self._partners
        wanted = [node for name in sorted(self._by_purpose) for node in self._by_purpose[name]]
        self._partners = dict.fromkeys(list(dict.fromkeys(wanted))[: self._config.partners_max])
        self._monitored_cache = None
        for node in self._partners:
            if node not in before:
                if node not in self._watched:
                    self._heartbeats.track(node, now.boot_s)
                self.probe_partner(node, now)
        if self._partners != before:
            self._update_links(now)

    def is_monitoring(self, node: NodeId) -> bool:
        """Return whether this node expects heartbeats from `node`.

        That is so if it is one of the nodes assigned to detect the failure of `node`, or if a subsystem asked
        for heartbeats with `node` through `set_partners`.
        """
        return node in self._partners or node in self._watched

    def is_neighbor(self, node: NodeId) -> bool:
        """Return whether this node is assigned to monitor the heartbeats of `node`, or the reverse."""
        return node in self._watched or node in self._watchers

    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the nodes that monitor `node`."""
        return self._rings.watchers_of(node)

    def recipients(self, wide: bool) -> Sequence[NodeId]:
        """Choose the connected, authenticated peers to which gossip about who is online is sent.

        If there are more peers than the limit, the nodes that monitor this one or are monitored by it come
        first, and the rest are chosen at random.

        Args:
            wide: Use the higher limit, which is meant for news that originates here instead of being
                forwarded.
        """
        accepted = self._links.all_accepted()
        bound = self._config.news_spread_max if wide else self._config.forward_links_max
        if len(accepted) <= bound:
            return accepted
        near = [node for node in self._ring_neighbors() if self._links.is_accepted(node)]
        chosen = dict.fromkeys(near[:bound])
        rest = [node for node in accepted if node not in chosen]
        return (*chosen, *self._rng.sample(rest, min(len(rest), bound - len(chosen))))

    def update_rings(self, now: Instant) -> None:
        """Recompute which nodes monitor which, after nodes changed their presence or monitoring role.

        This node starts tracking its newly assigned nodes, forgets its suspicions about those that it no
        longer monitors, and dials the links that it now needs. Nothing happens if nothing changed.
        """
        if self._table.change_count == self._changes_seen:
            return
        self._changes_seen = self._table.change_count
        self._monitored_cache = None
        ring_inputs = (self._table.present(), self._table.carrying(AgentKind.GROUP))
        if ring_inputs == self._ring_inputs:
            return
        self._ring_inputs = ring_inputs
        self._rings = MonitoringRings(*ring_inputs, self._config.watchers, self._positions, self._rings)
        self._watchers = self._rings.watchers_of(self._own_id)
        before = self._watched
        self._watched = dict.fromkeys(self._rings.watched_by(self._own_id))
        self._watches_watchers = self._config.heartbeats and self._own_id not in ring_inputs[1]
        if self._watches_watchers:
            self._watched |= dict.fromkeys(self._watchers)
        for node in self._watched:
            if node not in before:
                # A healthy node would be suspected while the first link to it is still being opened.
                grace_s = 0.0 if self._links.is_accepted(node) else self._config.link_grace_s
                peer_state = self._heartbeats.track(node, now.boot_s)
                peer_state.baseline_s = max(peer_state.baseline_s, now.boot_s + grace_s)
        for node in before:
            if node not in self._watched:
                self.forget(node)
        self._update_links(now)

    def _update_links(self, now: Instant) -> None:
        near = dict.fromkeys([*self._ring_neighbors(), *self._partners])
        self._links.keep_open(near)
        self._heartbeats.retain({**near, **dict.fromkeys(self._unresponsive_watchers)}, now.boot_s)
        self.dial_missing_links(now)

    def _ring_neighbors(self) -> list[NodeId]:
        return list(dict.fromkeys([*self._watchers, *self._watched]))

    def _monitored(self) -> Sequence[NodeId]:
        """Return the online nodes from which this node expects messages."""
        if self._unresponsive_watchers or self._changes_seen != self._table.change_count:
            return self._compute_monitored()
        if self._monitored_cache is None:
            self._monitored_cache = self._compute_monitored()
        return self._monitored_cache

    def _compute_monitored(self) -> tuple[NodeId, ...]:
        both = dict.fromkeys([*self._watched, *self._unresponsive_watchers, *self._partners])
        return tuple(node for node in both if self._table.is_online(node))

    # Heartbeats and links.

    def probe_partner(self, peer: NodeId, now: Instant) -> None:
        """Ask `peer` for an immediate heartbeat, so that two-way connectivity is proven without waiting for
        the next one.

        Nothing is sent unless heartbeats are enabled, a subsystem named `peer` in `set_partners`, and an
        authenticated link to it exists.
        """
        peer_state = self._heartbeats.get(peer)
        if not self._config.heartbeats:
            return
        if peer in self._partners and peer_state is not None and self._links.is_accepted(peer):
            self._heartbeats.probe(peer, peer_state, now)

    def dial_missing_links(self, now: Instant) -> None:
        """Dial the online nodes with which this node should exchange heartbeats but to which it has no link.

        Repeated dials to one node are rate-limited, so this may be called often.
        """
        self._links.dial_missing(
            [node for node in (*self._ring_neighbors(), *self._partners) if self._table.is_online(node)], now
        )

    def send_heartbeats(self, now: Instant) -> None:
        """Send one round of heartbeats, and dial the links that are missing for them.

        Heartbeats go to the connected nodes that monitor this one, that a subsystem named in `set_partners`,
        or that recently asked for them. If the configuration disables heartbeats, this node instead probes
        the online nodes that it monitors.
        """
        if not self._config.heartbeats:
            for node in self._watched:
                if self._table.is_online(node):
                    self._heartbeats.poll(node, now, self._links.is_accepted(node))
            self.dial_missing_links(now)
            return
        partners = [node for node in self._partners if self._table.is_online(node)]
        receivers = dict.fromkeys([*self._watchers, *partners, *self._heartbeats.subscribers(now.boot_s)])
        for node in receivers:
            if self._links.is_accepted(node):
                if node not in self._watched:
                    self._heartbeats.track(node, now.boot_s)
                wanted = node in self._partners or (self._watches_watchers and node in self._watchers)
                self._heartbeats.send_heartbeat(node, wants_heartbeats=wanted)
        self.dial_missing_links(now)

    # Late nodes.

    def has_recent_contact(self, node: NodeId, now_s: float) -> bool:
        """Return whether this node recently received a message directly from `node`."""
        return now_s - self._heartbeats.last_contact_s(node) < self._late_s()

    def late_nodes(self, now_s: float) -> list[NodeId]:
        """Return the online nodes that this one monitors and that have left several probes unanswered."""
        states = ((node, self._heartbeats.get(node)) for node in self._monitored())
        return [
            node for node, state in states if state is not None and state.silence_s(now_s) >= self._late_s()
        ]

    def suspects_share(self, now_s: float) -> float:
        """Return the fraction (0 to 1) of the monitored nodes that are suspected of failure or overdue.

        A high fraction suggests that this node's own network is at fault. One such node suggests nothing,
        even among two or three, so the result is 0 unless there are at least two.
        """
        monitored = self._monitored()
        if not monitored:
            return 0.0
        bad = 0
        for node in monitored:
            entry = self._table.entry(node)
            peer_state = self._heartbeats.get(node)
            suspected = entry is not None and entry.phase is PresencePhase.SUSPECTED
            bad += suspected or (peer_state is not None and peer_state.silence_s(now_s) >= self._late_s())
        return bad / len(monitored) if bad > 1 else 0.0

    def detect_failures(self, now: Instant) -> list[NodeId]:
        """Check the monitored nodes for overdue heartbeats, and return those to suspect of having failed.

        An overdue node is probed, or dialed if there is no link. If it stays silent, this node tells the
        other nodes that monitor it. It is returned once enough of them agree or fail to respond.
        """
        now_s = now.boot_s
        config = self._config
        silent = False
        longest_s = -1.0
        late_after_s = config.late_after_s - TIMER_TOLERANCE_S
        for node in self._monitored():
            peer_state = self._heartbeats.track(node, now_s)
            silence_s = peer_state.silence_s(now_s)
            if not peer_state.expects_message:
                continue
            if silence_s > longest_s:
                longest_s = silence_s
            if silence_s < late_after_s:
                continue
            silent = silent or silence_s >= config.silence_s
            if not self._links.is_accepted(node):
                self._links.dial_missing([node], now)
            elif now_s - peer_state.probed_s >= self._probe_interval_s(silence_s) - TIMER_TOLERANCE_S:
                self._heartbeats.probe(node, peer_state, now)
            if silence_s >= self._late_s():
                # The other watchers will be needed soon, so open links to them now.
                self._links.dial_missing(self._rings.watchers_of(node), now)
        if not (silent or self._silence_votes or self._unresponsive_watchers):
            self._last_check = (now_s, longest_s)
            return []
        return self._run_votes(now)

    def next_check_s(self, now_s: float) -> float:
        """Return the boot clock time at which `detect_failures` is next needed, or infinity if it is not."""
        checked_s, longest_s = self._last_check
        if checked_s != now_s:
            longest_s = -1.0
            for node in self._monitored():
                peer_state = self._heartbeats.get(node)
                if peer_state is not None and peer_state.expects_message:
                    longest_s = max(longest_s, peer_state.silence_s(now_s))
        if longest_s < 0.0:
            return inf
        return now_s + max(self._config.late_after_s - longest_s, self._config.probe_interval_s)

    def _late_s(self) -> float:
        return self._config.late_after_s + PROBES_BEFORE_LATE * self._config.probe_interval_s

    def _probe_interval_s(self, silence_s: float) -> float:
        """Return the time between probes, which grows to the heartbeat interval after a long silence."""
        if silence_s < 2 * self._config.silence_s:
            return self._config.probe_interval_s
        return self._config.heartbeat_interval_s

    # Agreement on silence.

    def on_refuted(self, subject: NodeId, now_s: float) -> None:
        """Cancel the vote on whether the node `subject` has failed, because a new signed message proves that
        it is alive.

        If this node had reported it as silent and still has not heard from it directly, only their connection
        may be broken. This node then stops reporting it for a while.
        """
        vote = self._silence_votes.pop(subject, None)
        if (
            vote is not None
            and vote.report_count
            and self._heartbeats.last_contact_s(subject) < vote.started_s
        ):
            self._refuted_s[subject] = now_s

    def forget(self, subject: NodeId) -> None:
        """Discard the vote on whether the node `subject` has failed, and any pause in reporting it as silent.

        This is called when the node goes offline or this node no longer has to monitor it.
        """
        self._silence_votes.pop(subject, None)
        self._refuted_s.pop(subject, None)

    def resume_reports(self) -> None:
        """End all pauses in reporting silent nodes, because the path of their refutations may be gone."""
        self._refuted_s.clear()

    def abandon_votes(self) -> None:
        """Cancel all open votes on whether other nodes have failed.

        This is called after this node was stalled or asleep, when the silence that it observed may be its own
        fault.
        """
        self._silence_votes.clear()

    def on_silence_report(self, peer: NodeId, message: SilenceReport, now: Instant) -> None:
        """Count the report of `peer` that it hears nothing from a node, as a vote that the node has failed.

        If this node has heard from that node recently, it objects with a `ContactReport`. The report is
        ignored if that node is already offline, is not tracked here, or has restarted since.
        """
        subject = message.subject
        row = self._table.row(subject)
        peer_state = self._heartbeats.get(subject)
        # A delayed report about an earlier run would count against a node that has restarted.
        if row is None or not row.is_online or row.version[0] != message.start or peer_state is None:
            return
        has_contact = peer_state.last_message_s > NEVER and not self._is_silent(subject, now.boot_s)
        if (
            not self._config.heartbeats
            and has_contact
            and now.boot_s - peer_state.last_message_s >= self._config.silence_s
        ):
            # The subject was not polled recently. Poll it now, and respond once the result is known.
            self._heartbeats.poll(subject, now, self._links.is_accepted(subject))
            has_contact = False
        # Without an objection, one broken link between two nodes would remove a healthy node.
        if has_contact:
            ago_ms = int((now.boot_s - peer_state.last_message_s) * 1000)
            self._outbox.send(peer, ContactReport(subject, ago_ms), unbarriered=True)
        vote = self._vote_for(subject, now)
        vote.silent[peer] = now.boot_s
        vote.responded_s[peer] = now.boot_s

    def on_contact_report(self, peer: NodeId, message: ContactReport, now: Instant) -> None:
        """Record that `peer` recently heard from a node reported as silent, as a vote against its failure.

        This replaces an earlier silence report of `peer`. It is ignored if no vote about that node is open.
        """
        vote = self._silence_votes.get(message.subject)
        if vote is not None:
            vote.contact_s[peer] = now.boot_s - message.ago_ms / 1000
            vote.responded_s[peer] = now.boot_s
            vote.silent.pop(peer, None)

    def _run_votes(self, now: Instant) -> list[NodeId]:
        """Send the due silence reports, and return the nodes whose watchers agree that they are silent."""
        watched = dict.fromkeys([*self._watched, *self._unresponsive_watchers])
        agreed: list[NodeId] = []
        for subject in watched:
            row = self._table.row(subject)
            if row is None or not row.is_online or not self._is_silent(subject, now.boot_s):
                continue
            # A link that stays broken would make this node suspect the subject again after each refutation.
            if self._is_muted(subject, now.boot_s):
                continue
            vote = self._vote_for(subject, now)
            others = [node for node in self._rings.watchers_of(subject) if node != self._own_id]
            self._send_silence_reports(subject, row.version[0], vote, others, now)
            if self._have_agreement(vote, others, now.boot_s):
                agreed.append(subject)
        self._expire_votes(watched, now.boot_s)
        return agreed

    def _is_silent(self, subject: NodeId, now_s: float) -> bool:
        """Return whether this node has received nothing from the subject for `silence_s`."""
        peer_state = self._heartbeats.get(subject)
        return peer_state is not None and peer_state.silence_s(now_s) >= self._config.silence_s

    def _is_muted(self, subject: NodeId, now_s: float) -> bool:
        refuted_s = self._refuted_s.get(subject)
        if refuted_s is None:
            return False
        if (
            self._heartbeats.last_contact_s(subject) > refuted_s
            or now_s - refuted_s > self._config.false_suspicion_mute_s
        ):
            del self._refuted_s[subject]
            return False
        return True

    def _vote_for(self, subject: NodeId, now: Instant) -> _SilenceVote:
        return self._silence_votes.setdefault(subject, _SilenceVote(now.boot_s))

    def _send_silence_reports(
        self, subject: NodeId, start: int, vote: _SilenceVote, others: list[NodeId], now: Instant
    ) -> None:
        slowdown = 1 if vote.report_count < FAST_REPORTS_MAX else REPORT_SLOWDOWN
        if now.boot_s - vote.reported_s < self._config.ask_interval_s * slowdown:
            return
        if not vote.report_count:
            vote.started_s = now.boot_s
        vote.report_count += 1
        vote.reported_s = now.boot_s
        for node in others:
            if self._links.is_accepted(node):
                self._outbox.send(node, SilenceReport(subject, start), unbarriered=True)

    def _have_agreement(self, vote: _SilenceVote, others: list[NodeId], now_s: float) -> bool:
        # Reports from separate short outages must not add up to an agreement.
        since_s = now_s - self._config.vote_s
        silent = [node for node, at_s in vote.silent.items() if at_s >= since_s]
        needed = min(self._config.silent_watchers, len(others) + 1)
        if len(silent) + 1 >= needed:
            return True
        # An objection may still be on its way.
        if now_s - vote.started_s < self._config.answer_wait_s:
            return False
        # Watchers that do not respond count as agreeing, or nodes that fail together would go unnoticed.
        unresponsive: list[NodeId] = []
        for node in others:
            if now_s - vote.contact_s.get(node, NEVER) < self._config.silence_s:
                return False
            if vote.responded_s.get(node, NEVER) < since_s:
                unresponsive.append(node)
            elif node not in silent:
                # This watcher had contact with the subject and has not reported silence since.
                return False
        for node in unresponsive:
            if self._table.is_online(node):
                self._unresponsive_watchers.setdefault(node, now_s + self._config.doubt_s)
                self._heartbeats.track(node, vote.started_s)
        return True

    def _expire_votes(self, watched: dict[NodeId, None], now_s: float) -> None:
        for node, until_s in list(self._unresponsive_watchers.items()):
            peer_state = self._heartbeats.get(node)
            has_contact = peer_state is not None and peer_state.last_message_s >= peer_state.baseline_s
            if until_s < now_s or has_contact or not self._table.is_online(node):
                del self._unresponsive_watchers[node]
        for subject, vote in list(self._silence_votes.items()):
            own_part = subject in watched and self._is_silent(subject, now_s)
            newest_s = max([vote.reported_s, *vote.silent.values()])
            if not own_part and newest_s < now_s - self._config.vote_s:
                del self._silence_votes[subject]


@dataclass(slots=True)
class _SilenceVote:
    """The reports of the watchers about one silent subject."""

    started_s: float
    reported_s: float = NEVER
    report_count: int = 0
    silent: dict[NodeId, float] = field(default_factory=dict)
    """The watchers that reported silence, and when they did."""
    contact_s: dict[NodeId, float] = field(default_factory=dict)
    """The watchers that have contact, and when they last received a message from the subject."""
    responded_s: dict[NodeId, float] = field(default_factory=dict)


class HeartbeatTracker:
    """Sends heartbeats and probes (requests for an immediate one), and tracks when each peer was last heard.

    One heartbeat per peer and second serves both failure detection and the election of services' masters,
    because every message also acknowledges the receiver's recent messages and so proves two-way connectivity.
    """

    def __init__(self, config: PresenceConfig, outbox: Outbox) -> None:
        self._config = config
        self._outbox = outbox
        self._peers: dict[NodeId, HeartbeatPeer] = {}

    def get(self, node: NodeId) -> HeartbeatPeer | None:
        return self._peers.get(node)

    def last_contact_s(self, node: NodeId) -> float:
        """Return the boot clock time of `node`'s last message, or `NEVER` if it is untracked or sent none."""
        peer_state = self._peers.get(node)
        return peer_state.last_message_s if peer_state is not None else NEVER

    def track(self, node: NodeId, baseline_s: float) -> HeartbeatPeer:
        """Return the heartbeat state of `node`, and start tracking the node if it is new.

        Args:
            baseline_s: The boot clock time from which a new node's silence is measured. It is ignored for a
                node that is already tracked.
        """
        peer_state = self._peers.get(node)
        if peer_state is None:
            kind = HeartbeatPeer if self._config.heartbeats else PolledPeer
            peer_state = self._peers[node] = kind(baseline_s)
        return peer_state

    def poll(self, node: NodeId, now: Instant, linked: bool) -> None:
        """Ask `node` for a sign of life and start timing its response, for when heartbeats are disabled.

        Nothing happens if heartbeats are enabled or an earlier request is still unanswered.

        Args:
            linked: Whether a link to `node` exists. If not, the timing starts now, but the request is sent
                only later.
        """
        peer_state = self.track(node, now.boot_s)
        if isinstance(peer_state, PolledPeer) and not peer_state.expects_message:
            peer_state.polled_s = now.boot_s
            if linked:
                self.probe(node, peer_state, now)

    def reset_silence(self, node: NodeId, now_s: float) -> None:
        """Measure the silence of `node` from `now_s` on, because gossip has shown that it is alive.

        Nothing happens if the node is not tracked.
        """
        peer_state = self._peers.get(node)
        if peer_state is not None:
            peer_state.baseline_s = max(peer_state.baseline_s, now_s)

    def reset_all_silence(self, now_s: float) -> None:
        """Restart the silence timers of all peers, because this node was stalled or asleep."""
        for peer_state in self._peers.values():
            peer_state.baseline_s = max(peer_state.baseline_s, now_s)

    def retain(self, nodes: dict[NodeId, None], now_s: float) -> None:
        """Stop tracking peers that are not in `nodes` and have not requested heartbeats recently."""
        for node in [node for node in self._peers if node not in nodes]:
            if self._peers[node].subscribed_until_s < now_s:
                del self._peers[node]

    def subscribers(self, now_s: float) -> list[NodeId]:
        """Return the peers that recently requested heartbeats."""
        return [node for node, peer_state in self._peers.items() if peer_state.subscribed_until_s >= now_s]

    # Sending.

    def send_heartbeat(self, node: NodeId, wants_heartbeats: bool) -> None:
        """Send `node` a heartbeat datagram, optionally requesting heartbeats in return."""
        self._outbox.send(node, Heartbeat(wants_heartbeats), unbarriered=True, datagram=True)

    def probe(self, node: NodeId, peer_state: HeartbeatPeer, now: Instant) -> None:
        """Send `node` a probe, which requests an immediate heartbeat."""
        peer_state.probed_s = now.boot_s
        self._outbox.send(node, Probe(), unbarriered=True, datagram=True)

    # Receiving.

    def record_contact(self, node: NodeId, now_s: float) -> None:
        """Record that a message of any kind arrived from `node`, which ends its silence.

        Untracked nodes are ignored.
        """
        peer_state = self._peers.get(node)
        if peer_state is not None:
            peer_state.last_message_s = now_s

    def on_heartbeat_or_probe(self, node: NodeId, message: Heartbeat | Probe, now: Instant) -> None:
        """Record a heartbeat from `node`, or a probe (a request for an immediate heartbeat), which is
        answered at once.

        If the message asks for heartbeats, as every probe does, `node` receives them for the next `silence_s`
        seconds. Otherwise a message from an untracked node is ignored.
        """
        wants_heartbeats = isinstance(message, Probe) or message.wants_heartbeats
        peer_state = self._peers.get(node)
        if peer_state is None:
            if not wants_heartbeats:
                return
            peer_state = self.track(node, now.boot_s)
        peer_state.last_message_s = now.boot_s
        if wants_heartbeats:
            peer_state.subscribed_until_s = now.boot_s + self._config.silence_s
        if isinstance(message, Probe):
            self.send_heartbeat(node, wants_heartbeats=False)


@dataclass(slots=True)
class HeartbeatPeer:
    """What this node knows about its exchange of heartbeats with one peer. All times are boot clock seconds.

    Attributes:
        baseline_s: Silence before this time does not count, because monitoring had not begun or this node was
            stalled.
        last_message_s: When the peer's last message of any kind arrived, or `NEVER`.
        subscribed_until_s: Until when the peer gets heartbeats because it asked for them.
        probed_s: When this node last asked the peer for an immediate heartbeat.
    """

    baseline_s: float
    last_message_s: float = NEVER
    subscribed_until_s: float = 0.0
    probed_s: float = -1.0

    def silence_s(self, now_s: float) -> float:
        """Return the seconds since the peer's last message, or since `baseline_s` if that is later.

        `baseline_s` is when monitoring began or was last reset, for example after this node was stalled.
        """
        return now_s - max(self.last_message_s, self.baseline_s)

    @property
    def expects_message(self) -> bool:
        """Whether the peer's silence is a sign of failure.

        It always is here, because heartbeats are due all the time.
        """
        return True

    def contact_age_s(self, now_s: float, is_online: bool) -> float:
        """Return the seconds since the peer's last message, or else since monitoring began or was reset.

        `is_online` is ignored here. Only the subclass `PolledPeer` uses it.
        """
        return max(0.0, now_s - (self.last_message_s if self.last_message_s > NEVER else self.baseline_s))


@dataclass(slots=True)
class PolledPeer(HeartbeatPeer):
    """The monitoring state of one peer when heartbeats are disabled and peers are polled instead.

    The peer counts as silent only while such a request is unanswered. `polled_s` is the boot clock time at
    which the latest request began.
    """

    polled_s: float = NEVER

    def silence_s(self, now_s: float) -> float:
        """Return how many seconds a probe has been unanswered, or 0 if none is pending."""
        return now_s - max(self.polled_s, self.baseline_s) if self.expects_message else 0.0

    @property
    def expects_message(self) -> bool:
        """Whether a probe is unanswered."""
        return self.last_message_s < self.polled_s

    def contact_age_s(self, now_s: float, is_online: bool) -> float:
        """Return for how many seconds a peer that is polled instead of heartbeating has been out of contact.

        For an online peer, that is the age of the unanswered poll, or 0 if there is none. For an offline
        peer, it is the age of its last message.
        """
        # The zero-argument `super` does not work in a dataclass with slots.
        return self.silence_s(now_s) if is_online else HeartbeatPeer.contact_age_s(self, now_s, is_online)


class MonitoringRings:
    """Decides which nodes (the watchers) monitor each online node's heartbeats.

    The online nodes are arranged on K rings, each ordered by a different hash of their ids. On each ring, a
    node is watched by the next node that has taken on the `group` role, or simply by the next node if no
    other has. The cost per node is thus constant, and nodes that see the same online nodes compute the same
    assignment. The resulting links form an expander graph, over which gossip spreads in a few hops.

    An instance is immutable and is built incrementally from the previous one. Watchers are computed on
    demand, so that one change in a large group does not cost every node a full scan.

    Source: Rapid (Suresh et al., ATC 2018).
    """

    def __init__(
        self,
        present: Sequence[NodeId],
        watching: Sequence[NodeId],
        watchers: int,
        positions: RingPositions,
        before: MonitoringRings | None = None,
    ) -> None:
        """Build the rings.

        Args:
            present: The online nodes, sorted.
            watching: The online nodes that run a group agent, sorted.
            watchers: The number of rings, K.
            before: The previous rings, whose order is reused.
        """
        self._present = tuple(present)
        self._watching = tuple(watching)
        self._watchers = watchers
        self._positions = positions
        self._subjects: list[Ring] = self._order(
            self._present, (before._present, before._subjects) if before else ((), [])
        )
        if self._watching == self._present:
            self._eligible: list[Ring] = self._subjects
        else:
            old = (before._watching, before._eligible) if before else ((), [])
            self._eligible = self._order(self._watching, old)
        self._by_subject: dict[NodeId, tuple[NodeId, ...]] = {}

    def watchers_of(self, subject: NodeId) -> tuple[NodeId, ...]:
        """Return the distinct nodes that monitor `subject`, at most one per ring. Empty if it is offline."""
        chosen = self._by_subject.get(subject)
        if chosen is None:
            at = bisect_left(self._present, subject)
            if self._present[at : at + 1] != (subject,):
                return ()
            alone = self._watching in ((), (subject,))
            chosen = _choose_watchers(
                subject, self._positions.get(subject), self._subjects if alone else self._eligible
            )
            self._by_subject[subject] = chosen
        return chosen

    def watched_by(self, watcher: NodeId) -> tuple[NodeId, ...]:
        """Return the nodes that `watcher` monitors, sorted."""
        reach = self._watchers + 1
        if len(self._watching) <= reach + 1:
            near = dict.fromkeys(self._present)
        elif watcher in self._watching:
            near = {}
            for number, position in enumerate(self._positions.get(watcher)):
                # Each subject picks the next eligible node that it has not picked yet, so none farther back
                # reaches this one.
                eligible = self._eligible[number]
                subjects = self._subjects[number]
                end = bisect_left(eligible, (position, watcher))
                begin = bisect_left(subjects, eligible[end - reach])
                end = bisect_left(subjects, (position, watcher))
                between = subjects[begin:end] if begin < end else subjects[begin:] + subjects[:end]
                near.update((node, None) for _, node in between)
        else:
            return ()
        return tuple(sorted(node for node in near if watcher in self.watchers_of(node)))

    def _order(self, nodes: tuple[NodeId, ...], before: tuple[tuple[NodeId, ...], list[Ring]]) -> list[Ring]:
        """Return `nodes` in the order of each ring, updating the previous rings if few nodes changed."""
        old, rings = before
        now = dict.fromkeys(nodes)
        then = dict.fromkeys(old)
        added = [node for node in nodes if node not in then]
        gone = [node for node in old if node not in now]
        if not rings or (len(added) + len(gone)) * RESORT_SHARE > len(nodes):
            positions = [self._positions.get(node) for node in nodes]
            return [
                sorted((position[number], node) for position, node in zip(positions, nodes, strict=True))
                for number in range(self._watchers)
            ]
        if not added and not gone:
            return rings
        changed = [list(ring) for ring in rings]
        for node in gone:
            for ring, position in zip(changed, self._positions.get(node), strict=True):
                del ring[bisect_left(ring, (position, node))]
        for node in added:
            for ring, position in zip(changed, self._positions.get(node), strict=True):
                insort(ring, (position, node))
        return changed


class RingPositions:
    """A cache of each node's positions on the hash rings that decide which nodes monitor which.

    Hashing is most of the work of rebuilding the rings, so the positions are computed only once.
    """

    def __init__(self, rings: int) -> None:
        self._rings = rings
        self._known: dict[NodeId, tuple[bytes, ...]] = {}

    def get(self, node: NodeId) -> tuple[bytes, ...]:
        """Return the node's hash position on each ring."""
        positions = self._known.get(node)
        if positions is None:
            positions = tuple(digest(bytes([ring]) + node)[:POSITION_BYTES] for ring in range(self._rings))
            self._known[node] = positions
        return positions


def _choose_watchers(
    subject: NodeId, positions: tuple[bytes, ...], rings: Sequence[Sequence[tuple[bytes, NodeId]]]
) -> tuple[NodeId, ...]:
    """Return the next eligible node on each ring, skipping nodes that were chosen on an earlier ring."""
    chosen: dict[NodeId, None] = {}
    for position, ring in zip(positions, rings, strict=True):
        begin = bisect_right(ring, (position, subject))
        for step in range(min(len(ring), len(rings) + 1)):
            candidate = ring[(begin + step) % len(ring)][1]
            if candidate != subject and candidate not in chosen:
                chosen[candidate] = None
                break
    return tuple(chosen)


class PeerLinks:
    """Tracks the open links to other nodes, decides which to dial, and persists their last known addresses.

    At startup, all nodes are dialed at once. Links to the nodes with which this one exchanges heartbeats are
    kept open and redialed. Offline nodes are dialed too, or else healed partitions would never merge:
    together, the online nodes try each one about once per `dial_interval_s`, backing off to
    `dial_interval_max_s`, and further after `long_absence_s`. After a system sleep, all links are reopened,
    because the peers have closed them unnoticed.
    """

    def __init__(
        self,
        config: PresenceConfig,
        outbox: Outbox,
        rng: Random,
        own_id: NodeId,
        local_entries: Mapping[str, bytes],
    ) -> None:
        """Restore the known addresses from `local_entries`, as read from disk."""
        self._config = config
        self._outbox = outbox
        self._rng = rng
        self._own_id = own_id
        self._links: dict[NodeId, bool] = {}
        self._accepted: tuple[NodeId, ...] | None = None
        self._observed: dict[NodeId, tuple[str, ...]] = {}
        self._addresses: dict[NodeId, tuple[str, ...]] = {}
        self._targets: dict[NodeId, _RedialState] = {}
        self._dialed_s: dict[NodeId, float] = {}
        self._missing_s: dict[NodeId, float] = {}
        self._reopened: dict[NodeId, None] = {}
        self._kept: tuple[NodeId, ...] = ()
        for name in sorted(local_entries):
            if name.startswith(ADDRESSES_ENTRY_PREFIX):
                self._restore(name, local_entries[name])

    # Links.

    def on_opened(self, peer: NodeId, addresses: Sequence[str]) -> None:
        """Record a new link that has not passed the handshake yet."""
        self._links[peer] = False
        self._accepted = None
        self._observed[peer] = tuple(addresses[: self._config.addresses_max])

    def on_accepted(self, peer: NodeId) -> None:
        """Mark a link as authenticated, and store the addresses at which the peer was observed."""
        self._links[peer] = True
        self._accepted = None
        self._missing_s.pop(peer, None)
        self._targets.pop(peer, None)
        # Observed addresses rank after announced ones, because behind NAT they may not work again.
        known = self._addresses.get(peer, ())
        observed = [address for address in self._observed.pop(peer, ()) if address not in known]
        first = self._config.addresses_max // 2
        self._store_addresses(peer, (*known[:first], *observed[:first], *known[first:]))

    def on_closed(self, peer: NodeId, now: Instant) -> None:
        """Forget the closed link to `peer`.

        If it was closed to be reopened after a system sleep, dial the peer again.
        """
        self._links.pop(peer, None)
        self._observed.pop(peer, None)
        self._accepted = None
        if peer in self._reopened:
            del self._reopened[peer]
            self.dial_all([peer], now)

    def reopen_all(self) -> None:
        """Close all links, and redial each peer once its link is closed. Used after a system sleep."""
        self._dialed_s.clear()
        self._missing_s.clear()
        self._reopened = dict.fromkeys(self._links)
        for peer in self._links:
            self._outbox.put(CloseLink(peer, "this node was suspended"))

    def is_accepted(self, peer: NodeId) -> bool:
        """Return whether there is a link to `peer` that passed the handshake."""
        return self._links.get(peer, False)

    def all_accepted(self) -> tuple[NodeId, ...]:
        """Return the peers whose links passed the handshake, sorted."""
        if self._accepted is None:
            self._accepted = tuple(sorted(peer for peer, accepted in self._links.items() if accepted))
        return self._accepted

    def keep_open(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes whose links the transport must keep open."""
        kept = tuple(sorted(dict.fromkeys(nodes)))
        if kept != self._kept:
            self._kept = kept
            self._outbox.put(KeepLinks(kept))

    def dial_missing(self, nodes: Iterable[NodeId], now: Instant) -> None:
        """Dial those of `nodes` that have no link, unless they were dialed recently.

        If this node has the higher id of the two, it waits a second first, so that both sides do not dial at
        once. It dials only if it is called again after that.
        """
        for node in nodes:
            if node in self._links or node == self._own_id:
                continue
            since_s = self._missing_s.setdefault(node, now.boot_s)
            last_s = self._dialed_s.get(node, NEVER)
            defer = self._own_id > node and now.boot_s - since_s < HIGHER_ID_DIAL_DELAY_S
            if not defer and now.boot_s - last_s >= self._config.link_retry_s:
                self._dial(node, now)

    # Addresses.

    def addresses(self, node: NodeId) -> tuple[str, ...]:
        """Return the known addresses of `node`, best first. Empty if none is known."""
        return self._addresses.get(node, ())

    def add_announced_addresses(self, node: NodeId, addresses: Sequence[str]) -> None:
        """Store addresses that a node announced, ranking them before those already known."""
        if addresses:
            known = [address for address in self._addresses.get(node, ()) if address not in addresses]
            self._store_addresses(node, (*addresses, *known))

    def _store_addresses(self, node: NodeId, addresses: tuple[str, ...]) -> None:
        addresses = addresses[: self._config.addresses_max]
        if node != self._own_id and self._addresses.get(node, ()) != addresses:
            self._addresses[node] = addresses
            self._outbox.put(SetPeerAddresses(node, addresses))
            self._outbox.persist(
                StoreLocalEntry(ADDRESSES_ENTRY_PREFIX + node.hex(), msgspec.msgpack.encode(addresses))
            )

    def _restore(self, name: str, value: bytes) -> None:
        try:
            node = bytes.fromhex(name.removeprefix(ADDRESSES_ENTRY_PREFIX))
            addresses = msgspec.msgpack.decode(value, type=tuple[str, ...])
        except (ValueError, *DECODE_ERRORS):
            self._outbox.notify("address_cache_corrupt", "The cached addresses of a node are corrupt.")
            self._outbox.persist(DropLocalEntry(name))
            return
        if len(node) == KEY_BYTES:
            self._addresses[NodeId(node)] = addresses[: self._config.addresses_max]

    def retain(self, members: dict[NodeId, None]) -> None:
        """Forget the addresses and the dial state of nodes that are not in `members`."""
        for node in [node for node in self._addresses if node not in members]:
            del self._addresses[node]
            self._outbox.persist(DropLocalEntry(ADDRESSES_ENTRY_PREFIX + node.hex()))
        for known in (self._dialed_s, self._missing_s, self._targets):
            for node in [node for node in known if node not in members]:
                del known[node]

    # Offline nodes.

    def dial_all(self, nodes: Sequence[NodeId], now: Instant) -> None:
        """Dial at once those of `nodes` that have an address and no link, as after a start or sleep."""
        for node in nodes:
            if node not in self._links and self._addresses.get(node):
                self._outbox.put(SetPeerAddresses(node, self._addresses[node]))
                self._dial(node, now)

    def redial_absent(self, absent: Sequence[NodeId], dialer_count: int, now: Instant) -> None:
        """Dial a few offline nodes whose exponential backoff has elapsed, so that healed partitions merge.

        It is called once per heartbeat round. A node that is newly offline only gets a random first delay.

        Args:
            absent: All offline nodes. The backoff of any other node is reset.
            dialer_count: How many online nodes share this work. The intervals are multiplied by it.
        """
        wanted = dict.fromkeys(absent)
        for node in [node for node in self._targets if node not in wanted]:
            del self._targets[node]
        dials = 0
        for node in absent:
            target = self._targets.get(node)
            if target is None:
                interval_s = self._config.dial_interval_s
                wait_s = self._rng.uniform(0.0, 1.0) * interval_s * dialer_count
                self._targets[node] = _RedialState(interval_s, now.boot_s + wait_s, now.boot_s)
            elif now.boot_s >= target.next_s and dials < DIALS_PER_ROUND_MAX and node not in self._links:
                dials += 1
                wait_s = self._rng.uniform(0.5, 1.5) * target.interval_s * dialer_count
                target.next_s = now.boot_s + wait_s
                interval_max_s = self._config.dial_interval_max_s
                if now.boot_s - target.absent_since_s >= self._config.long_absence_s:
                    interval_max_s = self._config.long_absence_dial_interval_s
                target.interval_s = min(target.interval_s * BACKOFF, interval_max_s)
                self._dial(node, now)

    def reset_backoff(self, now: Instant) -> None:
        """Make the next rounds of `redial_absent` dial all offline nodes, and restart their backoff."""
        for target in self._targets.values():
            target.interval_s = self._config.dial_interval_s
            target.next_s = now.boot_s

    def _dial(self, node: NodeId, now: Instant) -> None:
        # Even without an address, the transport may find the node at a public relay.
        self._dialed_s[node] = now.boot_s
        self._outbox.put(DialPeer(self._outbox.new_id(), node, self.addresses(node)))


@dataclass(slots=True)
class _RedialState:
    """The backoff state for redialing one offline node."""

    interval_s: float
    next_s: float
    absent_since_s: float


class DialBackRequest(PeerMessage, frozen=True, tag="kn"):
    """Asks `node` to dial `caller`, which cannot reach it, so that both dial at once (NAT hole punching).

    The request travels through other nodes. A receiver that has a link to the target delivers it. One that
    has none passes it on to the nodes that monitor the target, but only if `hops` is not 0.
    """

    node: NodeIdField
    caller: NodeIdField
    hops: Annotated[int, Meta(ge=0, le=DIAL_BACK_HOPS)]


class HolePunchCoordinator:
    """Coordinates NAT hole punching, in which two nodes behind routers dial each other at the same time.

    A NAT admits packets only from addresses that it has sent packets to. If a dial does not succeed at once,
    the caller sends a `DialBackRequest` through peers that are linked to the target, preferably those that
    monitor its heartbeats. The target dials back, and each dial opens the NAT for the other. The intermediary
    relays no other traffic.

    Nodes that monitor each other dial each other anyway, so for them this only saves time. Requests for the
    same pair of nodes are rate-limited.
    """

    def __init__(
        self,
        own_id: NodeId,
        config: PresenceConfig,
        outbox: Outbox,
        membership: MembershipView,
        presence: PeerDirectory,
        links: AcceptedPeers,
    ) -> None:
        self._own_id = own_id
        self._config = config
        self._outbox = outbox
        self._membership = membership
        self._presence = presence
        self._links = links
        self._recent_requests: dict[tuple[NodeId, NodeId], float] = {}

    @handles(DialSlow)
    def on_dial_slow(self, node: NodeId, now: Instant) -> None:
        """Ask `node`, through other peers, to dial this node, because the direct dial has not succeeded yet.

        Dialing from both sides gets through NAT routers. Nothing is sent if `node` is not in the group or the
        rate limit is reached.
        """
        if self._membership.node(node) is not None and not self._is_rate_limited(node, self._own_id, now):
            self._send_request(
                self._likely_intermediaries(node), DialBackRequest(node, self._own_id, DIAL_BACK_HOPS)
            )

    @handles(DialBackRequest)
    def on_dial_back_request(self, peer: NodeId, message: DialBackRequest, now: Instant) -> None:
        """Handle a request that one node (the target) dial another (the caller), for NAT hole punching.

        If this node is the target, it dials the caller, provided that it knows an address and has no link
        yet. Otherwise it forwards the request to the target or, if a hop is left, to the nodes that monitor
        the target. Requests that are implausible, name unknown nodes or exceed the rate limit are dropped
        silently.
        """
        node = message.node
        caller = message.caller
        # Only the caller itself may send the full hop count, since forwarding uses up a hop.
        plausible = caller == peer or message.hops < DIAL_BACK_HOPS
        known = self._membership.node(node) is not None and self._membership.node(caller) is not None
        if (
            not (plausible and known)
            or caller in (self._own_id, node)
            or self._is_rate_limited(node, caller, now)
        ):
            return
        if node == self._own_id:
            addresses = self._presence.addresses(caller)
            if addresses and not self._links.is_accepted(caller):
                self._outbox.put(DialPeer(self._outbox.new_id(), caller, addresses))
        elif self._links.is_accepted(node):
            self._send_request([node], DialBackRequest(node, caller, 0))
        elif message.hops:
            self._send_request(
                [watcher for watcher in self._watchers(node) if watcher != caller],
                DialBackRequest(node, caller, 0),
            )

    def _likely_intermediaries(self, node: NodeId) -> list[NodeId]:
        """Return the accepted peers that may be linked to `node`, its watchers first."""
        return list(dict.fromkeys([*self._watchers(node), *self._links.accepted_peers()]))

    def _watchers(self, node: NodeId) -> list[NodeId]:
        """Return the watchers of `node` that are accepted peers."""
        peers = dict.fromkeys(self._links.accepted_peers())
        return [watcher for watcher in self._presence.watchers_of(node) if watcher in peers]

    def _send_request(self, intermediaries: Sequence[NodeId], request: DialBackRequest) -> None:
        for intermediary in intermediaries[: self._config.introduction_asked_max]:
            self._outbox.send(intermediary, request, unbarriered=True)

    def _is_rate_limited(self, node: NodeId, caller: NodeId, now: Instant) -> bool:
        """Return whether this request repeats a recent one or exceeds the limit. Otherwise record it."""
        since_s = now.boot_s - self._config.introduction_interval_s
        self._recent_requests = {
            peer_state: at_s for peer_state, at_s in self._recent_requests.items() if at_s > since_s
        }
        if (node, caller) in self._recent_requests or len(
            self._recent_requests
        ) >= self._config.introductions_remembered_max:
            return True
        self._recent_requests[(node, caller)] = now.boot_s
        return False


class PeerDirectory(Protocol):
    """Lets `HolePunchCoordinator` look up a node's addresses and the nodes that monitor its heartbeats."""

    def addresses(self, node: NodeId) -> tuple[str, ...]: ...
    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]: ...


class AcceptedPeers(Protocol):
    """Tells `HolePunchCoordinator` which peers are connected and have proven to belong to the group."""

    def is_accepted(self, peer: NodeId) -> bool: ...
    def accepted_peers(self) -> tuple[NodeId, ...]: ...
