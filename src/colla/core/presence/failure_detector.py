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
    """Detects failed nodes by heartbeats and by agreement among each node's watchers.

    Every node sends heartbeats to its watchers and partners, and probes peers that are late. A watcher that
    has received nothing from a subject for `silence_s` sends a `SilenceReport` to the other watchers. The
    subject is suspected when three watchers agree, or all if there are fewer.

    Short of that, a watcher that still has contact prevents the suspicion. A watcher that does not respond
    within `answer_wait_s` counts as agreeing, since it may have failed with the subject. It is then monitored
    too, so a partitioned node learns within seconds that all others are unreachable.

    A watcher whose suspicion was refuted without direct contact may be the only one that cannot reach the
    subject. It stops reporting the subject until it has contact again or `false_suspicion_mute_s` has passed.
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
        self._by_purpose: dict[str, tuple[NodeId, ...]] = {}
        self._partners: dict[NodeId, None] = {}
        self._unresponsive_watchers: dict[NodeId, float] = {}
        """Watchers that did not respond, and the time until which this node monitors them too."""
        self._monitored_cache: tuple[NodeId, ...] | None = None
        self._changes_seen = -1
        self._last_check = (-1.0, -1.0)
        """The time of the last check that found no silent node, and the longest silence in seconds at that
        time.
        """
        self._silence_votes: dict[NodeId, _SilenceVote] = {}
        self._refuted_s: dict[NodeId, float] = {}

    # Neighbors and partners.

    def set_partners(self, purpose: str, nodes: Sequence[NodeId], now: Instant) -> None:
        """Set the nodes to exchange heartbeats with on behalf of a subsystem, replacing its previous ones.

        `purpose` names the subsystem's use, such as "mastering". New nodes are probed at once.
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
        """Return whether this node expects heartbeats from `node`, as its monitor or on behalf of a
        subsystem.
        """
        return node in self._partners or node in self._watched

    def is_neighbor(self, node: NodeId) -> bool:
        """Return whether `node` watches this node or is watched by it."""
        return node in self._watched or node in self._watchers

    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the nodes that monitor `node`."""
        return self._rings.watchers_of(node)

    def recipients(self, wide: bool) -> Sequence[NodeId]:
        """Return the accepted peers to send gossip to, up to a limit that is higher if `wide`.

        If there are more peers, ring neighbors are preferred and the rest are chosen at random.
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
        """Recompute the monitoring rings if the online nodes or their group agents have changed."""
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
        for node in self._watched:
            if node not in before:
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
        """Probe `peer` if a subsystem asked for heartbeats with it, to prove two-way connectivity at once."""
        peer_state = self._heartbeats.get(peer)
        if not self._config.heartbeats:
            return
        if peer in self._partners and peer_state is not None and self._links.is_accepted(peer):
            self._heartbeats.probe(peer, peer_state, now)

    def dial_missing_links(self, now: Instant) -> None:
        """Dial the online neighbors and partners to which there is no link."""
        self._links.dial_missing(
            [node for node in (*self._ring_neighbors(), *self._partners) if self._table.is_online(node)], now
        )

    def send_heartbeats(self, now: Instant) -> None:
        """Send a heartbeat to each watcher, partner and recent subscriber.

        If heartbeats are disabled, poll the watched nodes instead.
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
                self._heartbeats.send_heartbeat(node, wants_heartbeats=node in self._partners)
        self.dial_missing_links(now)

    # Late nodes.

    def has_recent_contact(self, node: NodeId, now_s: float) -> bool:
        """Return whether this node recently received a message directly from `node`."""
        return now_s - self._heartbeats.last_contact_s(node) < self._late_s()

    def suspects_share(self, now_s: float) -> float:
        """Return the fraction (0 to 1) of monitored nodes that are suspected or late, or 0 if at most one is.

        A high fraction indicates a fault on this node's side. A single late node does not, even among two or
        three.
        """
        monitored = self._monitored()
        if not monitored:
            return 0.0
        bad = 0
        for node in monitored:
            entry, peer_state = self._table.entry(node), self._heartbeats.get(node)
            suspected = entry is not None and entry.phase is PresencePhase.SUSPECTED
            bad += suspected or (peer_state is not None and peer_state.silence_s(now_s) >= self._late_s())
        return bad / len(monitored) if bad > 1 else 0.0

    def detect_failures(self, now: Instant) -> list[NodeId]:
        """Probe the nodes that are late, and return those whose watchers agree that they are silent."""
        now_s, config, silent, longest_s = now.boot_s, self._config, False, -1.0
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
        """Cancel the vote on whether the node `subject` has failed, because it proved to be alive.

        If this node reported it as silent and still has no direct contact, it stops reporting it for a
        while.
        """
        vote = self._silence_votes.pop(subject, None)
        if (
            vote is not None
            and vote.report_count
            and self._heartbeats.last_contact_s(subject) < vote.started_s
        ):
            self._refuted_s[subject] = now_s

    def forget(self, subject: NodeId) -> None:
        """Discard the vote and refutation state of a subject that is no longer watched."""
        self._silence_votes.pop(subject, None)
        self._refuted_s.pop(subject, None)

    def abandon_votes(self) -> None:
        """Abandon all open votes, because this node was stalled and its observations are unreliable."""
        self._silence_votes.clear()

    def on_silence_report(self, peer: NodeId, message: SilenceReport, now: Instant) -> None:
        """Record another watcher's silence report, and respond if this node has contact with the subject."""
        subject = message.subject
        row, peer_state = self._table.row(subject), self._heartbeats.get(subject)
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
        if has_contact:
            ago_ms = int((now.boot_s - peer_state.last_message_s) * 1000)
            self._outbox.send(peer, ContactReport(subject, ago_ms), unbarriered=True)
        vote = self._vote_for(subject, now)
        vote.silent[peer] = now.boot_s
        vote.responded_s[peer] = now.boot_s

    def on_contact_report(self, peer: NodeId, message: ContactReport, now: Instant) -> None:
        """Record that another watcher has contact with the subject."""
        vote = self._silence_votes.get(message.subject)
        if vote is not None:
            vote.contact_s[peer] = now.boot_s - message.ago_ms / 1000
            vote.responded_s[peer] = now.boot_s
            vote.silent.pop(peer, None)

    def _run_votes(self, now: Instant) -> list[NodeId]:
        """Send the silence reports that are due, and return the nodes whose watchers agree that they are
        silent.
        """
        watched = dict.fromkeys([*self._watched, *self._unresponsive_watchers])
        agreed: list[NodeId] = []
        for subject in watched:
            row = self._table.row(subject)
            if row is None or not row.is_online or not self._is_silent(subject, now.boot_s):
                continue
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
        since_s = now_s - self._config.vote_s
        silent = [node for node, at_s in vote.silent.items() if at_s >= since_s]
        needed = min(self._config.silent_watchers, len(others) + 1)
        if len(silent) + 1 >= needed:
            return True
        if now_s - vote.started_s < self._config.answer_wait_s:
            return False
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
    """Sends heartbeats and probes, and tracks the last contact with each monitored peer.

    One heartbeat per peer and second serves both presence and mastership, since its envelope proves two-way
    connectivity.
    """

    def __init__(self, config: PresenceConfig, outbox: Outbox) -> None:
        self._config = config
        self._outbox = outbox
        self._peers: dict[NodeId, HeartbeatPeer] = {}

    def get(self, node: NodeId) -> HeartbeatPeer | None:
        return self._peers.get(node)

    def last_contact_s(self, node: NodeId) -> float:
        """Return the boot clock time of the last message from `node`, or `NEVER` if it is untracked or sent
        none.
        """
        peer_state = self._peers.get(node)
        return peer_state.last_message_s if peer_state is not None else NEVER

    def track(self, node: NodeId, baseline_s: float) -> HeartbeatPeer:
        """Return the state of `node`.

        If it is not tracked yet, start measuring its silence from `baseline_s`.
        """
        peer_state = self._peers.get(node)
        if peer_state is None:
            kind = HeartbeatPeer if self._config.heartbeats else PolledPeer
            peer_state = self._peers[node] = kind(baseline_s)
        return peer_state

    def poll(self, node: NodeId, now: Instant, linked: bool) -> None:
        """Probe `node` and start measuring its silence, unless a probe is pending or heartbeats are enabled.

        Without a link, the first probe is sent when the link is up.
        """
        peer_state = self.track(node, now.boot_s)
        if isinstance(peer_state, PolledPeer) and not peer_state.expects_message:
            peer_state.polled_s = now.boot_s
            if linked:
                self.probe(node, peer_state, now)

    def reset_silence(self, node: NodeId, now_s: float) -> None:
        """Restart the silence timer of a node whose new announcement shows that it is alive."""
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
        """Record that a message of any kind arrived from `node`."""
        peer_state = self._peers.get(node)
        if peer_state is not None:
            peer_state.last_message_s = now_s

    def on_heartbeat_or_probe(self, node: NodeId, message: Heartbeat | Probe, now: Instant) -> None:
        """Record a heartbeat or a probe, and respond to a probe at once."""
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
    """The heartbeat state of one peer.

    Silence is measured from the later of `baseline_s` and the last contact.
    """

    baseline_s: float
    last_message_s: float = NEVER
    subscribed_until_s: float = 0.0
    probed_s: float = -1.0

    def silence_s(self, now_s: float) -> float:
        """Return how many seconds the peer has been silent, excluding time in which this node was stalled."""
        return now_s - max(self.last_message_s, self.baseline_s)

    @property
    def expects_message(self) -> bool:
        """Whether a message from the peer is expected, so that its silence matters."""
        return True

    def contact_age_s(self, now_s: float, is_online: bool) -> float:
        """Return the seconds since the peer's last message, or since `baseline_s` if it has sent none."""
        return max(0.0, now_s - (self.last_message_s if self.last_message_s > NEVER else self.baseline_s))


@dataclass(slots=True)
class PolledPeer(HeartbeatPeer):
    """The state of one peer when heartbeats are disabled. Only an unanswered probe counts as silence."""

    polled_s: float = NEVER

    def silence_s(self, now_s: float) -> float:
        """Return how many seconds a probe has been unanswered, or 0 if none is pending."""
        return now_s - max(self.polled_s, self.baseline_s) if self.expects_message else 0.0

    @property
    def expects_message(self) -> bool:
        """Whether a probe is unanswered."""
        return self.last_message_s < self.polled_s

    def contact_age_s(self, now_s: float, is_online: bool) -> float:
        """Return the age in seconds of the pending probe, or for an offline peer that of its last message."""
        # The zero-argument `super` does not work in a dataclass with slots.
        return self.silence_s(now_s) if is_online else HeartbeatPeer.contact_age_s(self, now_s, is_online)


class MonitoringRings:
    """Assigns watchers to nodes, using K rings of the online nodes that are each ordered by a hash of the
    ids.

    On each ring, a node is watched by the next node that runs a group agent, or by the next node if no other
    runs one. The cost per node is thus constant, and nodes with the same view compute the same assignment.
    The links form an expander graph, over which gossip spreads in a few hops.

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
                eligible, subjects = self._eligible[number], self._subjects[number]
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
        now, then = dict.fromkeys(nodes), dict.fromkeys(old)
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
    """A cache of each node's hash positions on the monitoring rings, since hashing is most of the work."""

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
    """Tracks open links, decides which nodes to dial, and persists the last known addresses of each node.

    Together, the online nodes dial each offline node at all known addresses about once per `dial_interval_s`,
    backing off to `dial_interval_max_s`. Without that, healed partitions would never merge. At startup, all
    nodes are dialed at once. Links to ring neighbors and partners are kept open and redialed. After a system
    sleep, all links are reopened, because the peers have closed them unnoticed.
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
        """Forget a closed link, and redial the peer if `reopen_all` closed it."""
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
        """Dial those of `nodes` to which there is no link.

        Of two nodes, the one with the lower id dials first.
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
            self._outbox.notify("addresses_damaged", "The cached addresses of a node are corrupt.")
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
        """Immediately dial those of `nodes` that have known addresses and no link, as after a start or a
        sleep.
        """
        for node in nodes:
            if node not in self._links and self._addresses.get(node):
                self._outbox.put(SetPeerAddresses(node, self._addresses[node]))
                self._dial(node, now)

    def redial_absent(self, absent: Sequence[NodeId], dialer_count: int, now: Instant) -> None:
        """Dial the offline nodes whose backoff has elapsed.

        Args:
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
                self._targets[node] = _RedialState(interval_s, now.boot_s + wait_s)
            elif now.boot_s >= target.next_s and dials < DIALS_PER_ROUND_MAX and node not in self._links:
                dials += 1
                wait_s = self._rng.uniform(0.5, 1.5) * target.interval_s * dialer_count
                target.next_s = now.boot_s + wait_s
                target.interval_s = min(target.interval_s * BACKOFF, self._config.dial_interval_max_s)
                self._dial(node, now)

    def _dial(self, node: NodeId, now: Instant) -> None:
        addresses = self._addresses.get(node)
        if addresses:
            self._dialed_s[node] = now.boot_s
            self._outbox.put(DialPeer(self._outbox.new_id(), node, addresses))


@dataclass(slots=True)
class _RedialState:
    """The backoff state for redialing one offline node."""

    interval_s: float
    next_s: float


class DialBackRequest(PeerMessage, frozen=True, tag="kn"):
    """Asks `node` to dial `caller`, which cannot reach it.

    Others forward the request at most `hops` extra times.
    """

    node: NodeIdField
    caller: NodeIdField
    hops: Annotated[int, Meta(ge=0, le=DIAL_BACK_HOPS)]


class HolePunchCoordinator:
    """Coordinates NAT hole punching, in which two nodes behind routers dial each other at the same time.

    A NAT admits packets only from addresses that it has sent packets to. If a dial does not succeed at once,
    the caller sends a `DialBackRequest` through peers that are linked to the target, preferably its watchers.
    The target dials back, and each dial opens the NAT for the other. The intermediary relays no other
    traffic.

    Ring neighbors dial each other anyway, so for them this only saves time. A node dials each caller at most
    once per interval.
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
        """Ask `node`, through other peers, to dial this node, because the direct dial has not
        succeeded yet.
        """
        if self._membership.node(node) is not None and not self._is_rate_limited(node, self._own_id, now):
            self._send_request(
                self._likely_intermediaries(node), DialBackRequest(node, self._own_id, DIAL_BACK_HOPS)
            )

    @handles(DialBackRequest)
    def on_dial_back_request(self, peer: NodeId, message: DialBackRequest, now: Instant) -> None:
        """Dial the caller if this node is the target, and otherwise forward the request toward the target."""
        node, caller = message.node, message.caller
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
                [one for one in self._watchers(node) if one != caller], DialBackRequest(node, caller, 0)
            )

    def _likely_intermediaries(self, node: NodeId) -> list[NodeId]:
        """Return the accepted peers that may be linked to `node`, its watchers first."""
        return list(dict.fromkeys([*self._watchers(node), *self._links.accepted_peers()]))

    def _watchers(self, node: NodeId) -> list[NodeId]:
        """Return the watchers of `node` that are accepted peers."""
        peers = dict.fromkeys(self._links.accepted_peers())
        return [one for one in self._presence.watchers_of(node) if one in peers]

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
    """The part of the presence interface that `HolePunchCoordinator` needs."""

    def addresses(self, node: NodeId) -> tuple[str, ...]: ...
    def watchers_of(self, node: NodeId) -> tuple[NodeId, ...]: ...


class AcceptedPeers(Protocol):
    """The part of the admission interface that `HolePunchCoordinator` needs."""

    def is_accepted(self, peer: NodeId) -> bool: ...
    def accepted_peers(self) -> tuple[NodeId, ...]: ...
