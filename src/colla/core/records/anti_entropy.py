"""Anti-entropy: sessions in which two nodes exchange the records that either one lacks (Golding, 1992).

A node has at most one open session per peer. Each side independently pulls what it lacks. Both reach the same
result, because they compare the same two fingerprints. `AntiEntropyScheduler` chooses the peers and the
times. The messages are:

    SessionOpen     →  topics and fingerprint
    SessionSummary  ←  frontiers, or SessionClose if the fingerprints are equal
    SessionSummary  →  frontiers
    SegmentsRequest, InventoryRequest, RecordsRequest ⇄ RecordsDelta, InventoryResponse
    PullFinished    ⇄  fingerprints; if they differ, a second round follows with log hashes

Transitions of one session with one peer:
    -        open                                        -> opening  the fingerprint is sent
    -        SessionOpen, equal fingerprints             -> -        finished: in sync
    -        SessionOpen, different fingerprints         -> pulling  a summary is sent
    opening  SessionOpen from a lower node id            -> pulling  simultaneous open: its session wins
    opening  SessionClose: in sync, or rejected          -> -        finished
    opening  SessionSummary                              -> pulling  a summary and requests are sent
    pulling  a summary, a request or a response          -> pulling  respond, merge, request more
    pulling  both finished, fingerprints differ          -> pulling  another round, up to `ROUNDS_MAX`
    pulling  both finished                               -> -        finished
    pulling  protocol violation                          -> -        finished: incomplete
    opening, pulling  timeout, sleep, a new SessionOpen  -> -        finished: incomplete

Invariants: a session ends whatever the peer sends, because rounds, messages and idle time are limited. It
touches only topics that both sides allow. A lost message costs time but never records.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import ClassVar, TypeAlias

from colla.core.contract.codec import PeerMessage, Timer
from colla.core.contract.config import RecordConfig
from colla.core.contract.context import Context
from colla.core.contract.dispatch import handles
from colla.core.contract.events import (
    InternalEvent,
    NodeResumed,
    PeerAccepted,
    PresenceChanged,
    RecordSetWritable,
    RecordsMerged,
    RoundBegan,
    SessionEnded,
)
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant, IterationSchedule
from colla.core.contract.views import NodeIdentity, PresenceChange, RecordChange
from colla.core.records.gossip import RecordWriter
from colla.core.records.record_set import RecordMergeResult, RecordSet
from colla.core.records.topic import (
    DIGEST_BYTES,
    ENTRY_BYTES,
    NAME_BYTES,
    NUMBER_BYTES,
    NUMBER_MAX,
    LogFrontier,
    LogSegment,
)
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, short_id
from colla.model.record import TOPIC_CATALOG, TOPIC_MEMBERSHIP, SignedRecord

ROUNDS_MAX = 2
SESSION_BITS = 48


# Messages, which are part of the wire format. `session` is the id that the initiator chose.


class SessionOpen(PeerMessage, frozen=True, tag="s+"):
    """Starts a sync of the records in `topics`, with a random `session` id and a hash of the sender's
    records.
    """

    session: int
    topics: tuple[str, ...]
    fingerprint: bytes


class SessionSummary(PeerMessage, frozen=True, tag="s="):
    """Tells a sync peer how far the sender has received each log of `topics` without gaps (`frontiers`).

    `round` is 1 or 2. In the second round, each entry also has a hash of the log's content.
    """

    session: int
    round: int
    topics: tuple[str, ...]
    frontiers: tuple[LogFrontier, ...]


class SegmentsRequest(PeerMessage, frozen=True, tag="s?"):
    """Requests the live records in these log ranges. The response is `RecordsDelta`."""

    session: int
    segments: tuple[LogSegment, ...]


class InventoryRequest(PeerMessage, frozen=True, tag="si?"):
    """Requests the numbers and digests of a log's records after number `after`.

    The response is `InventoryResponse`.
    """

    session: int
    log: bytes
    after: int


class RecordsRequest(PeerMessage, frozen=True, tag="sr?"):
    """Requests the records of one log that have these digests. The response is `RecordsDelta`."""

    session: int
    log: bytes
    digests: tuple[bytes, ...]


class RecordsDelta(PeerMessage, frozen=True, tag="s!"):
    """The records sent in response to a request.

    For a `SegmentsRequest`, they are all live records of `segments`, a prefix of the requested ranges whose
    last one may be shortened. For a `RecordsRequest`, they are the records still stored among the first
    `served` digests.
    """

    session: int
    segments: tuple[LogSegment, ...]
    records: tuple[SignedRecord, ...]
    served: int = 0


class InventoryResponse(PeerMessage, frozen=True, tag="si!"):
    """The sender's records of a log with `after` < number ≤ `through`, as 24-byte (number, digest) entries.

    `more` says that the log continues after this page.
    """

    session: int
    log: bytes
    after: int
    through: int
    entries: bytes
    more: bool


class PullFinished(PeerMessage, frozen=True, tag="s."):
    """Reports that the sender has pulled everything it lacked in this round, with its new fingerprint."""

    session: int
    round: int
    fingerprint: bytes


class SessionClose(PeerMessage, frozen=True, tag="s-"):
    """Ends a sync session. If both sides are in sync, it echoes the initiator's hash of the records in
    `fingerprint`; otherwise it has a `reason`.
    """

    session: int
    fingerprint: bytes = b""
    reason: str = ""


class SessionStalled(Timer, frozen=True):
    """Timer that ends a session if no message has arrived since the session had `message_count` messages."""

    peer: NodeId
    session: int
    message_count: int


PullRequest: TypeAlias = SegmentsRequest | InventoryRequest | RecordsRequest


class AntiEntropySessions:
    """Runs this node's anti-entropy sessions, both those that it starts and those that peers start."""

    MESSAGES: ClassVar[tuple[type[PeerMessage], ...]] = (
        SessionOpen,
        SessionSummary,
        SegmentsRequest,
        InventoryRequest,
        RecordsRequest,
        RecordsDelta,
        InventoryResponse,
        PullFinished,
        SessionClose,
    )

    def __init__(
        self, identity: NodeIdentity, config: RecordConfig, rng: Random, outbox: Outbox, record_set: RecordSet
    ) -> None:
        self._node = identity.node
        self._config = config
        self._rng = rng
        self._outbox = outbox
        self._record_set = record_set
        self._sessions: dict[NodeId, _Session] = {}
        self.topics: tuple[str, ...] | None = None
        """The topics that may be shared, or None for all registered topics."""

    def open(self, peer: NodeId, topics: tuple[str, ...], now: Instant) -> None:
        """Start a session with `peer` for `topics`, unless one with that peer or too many in total
        are open.
        """
        if (
            peer == self._node
            or peer in self._sessions
            or len(self._sessions) >= self._config.sessions_open_max
        ):
            return
        session = self._begin(peer, self._rng.getrandbits(SESSION_BITS), topics, True, now)
        session.opening_fingerprint = self._record_set.fingerprint(topics)
        self._send_opening(session)

    def is_open(self, peer: NodeId) -> bool:
        """Return whether a session with `peer` is in progress."""
        return peer in self._sessions

    @handles(*MESSAGES)
    def on_message(self, peer: NodeId, message: PeerMessage, now: Instant) -> list[InternalEvent]:
        """Handle a session message. If the peer violates the protocol, end the session and log a warning."""
        topics_allowed = self._record_set.topics if self.topics is None else self.topics
        if isinstance(message, SessionOpen):
            return self._on_open(peer, message, now, topics_allowed)
        session = self._sessions.get(peer)
        if session is None or getattr(message, "session", None) != session.number:
            return []
        session.message_count += 1
        try:
            if session.message_count > self._config.session_messages_max:
                raise SessionProtocolError("the session has too many messages")
            if any(topic not in topics_allowed for topic in session.topics):
                session.topics = tuple(topic for topic in session.topics if topic in topics_allowed)
                return self._end(session, equal=False, complete=False, reason="no longer allowed")
            return self._dispatch(session, message)
        except SessionProtocolError as fault:
            text = f"An anti-entropy session with {short_id(peer)} was aborted: {fault}."
            self._outbox.notify("peer_misbehaved", text, node=peer)
            return self._end(session, equal=False, complete=False, reason="misbehaviour")

    @handles(SessionStalled)
    def on_stalled(self, timer: SessionStalled, late_s: float, now: Instant) -> list[InternalEvent]:
        """End the session if no message has arrived since the timer was set, and otherwise set the timer
        again.
        """
        session = self._sessions.get(timer.peer)
        if session is None or session.number != timer.session:
            return []
        if session.message_count == timer.message_count:
            return self._end(session, equal=False, complete=False, reason="timed out")
        self._set_stall_timer(session, now)
        return []

    @handles(NodeResumed)
    def on_resumed(self, gap_s: float, now: Instant) -> list[InternalEvent]:
        """End all sessions after a system sleep, since the peers no longer wait for them."""
        ended: list[InternalEvent] = []
        for session in list(self._sessions.values()):
            ended += self._end(session, equal=False, complete=False, reason="slept")
        return ended

    def _on_open(
        self, peer: NodeId, message: SessionOpen, now: Instant, topics_allowed: tuple[str, ...]
    ) -> list[InternalEvent]:
        existing = self._sessions.get(peer)
        events: list[InternalEvent] = []
        if existing is not None:
            if not existing.initiated and existing.number == message.session:
                return []
            if not existing.initiated or existing.round > 0:
                # The peer would not open a new session if it still knew the old one.
                events += self._end(existing, equal=False, complete=False)
            elif self._node < peer:
                # Both sides opened at once, and the lower node id wins. Resend, since the peer may have
                # missed the message.
                self._send_opening(existing)
                return []
            else:
                del self._sessions[peer]
        topics = tuple(topic for topic in topics_allowed if topic in message.topics)
        if not topics or len(self._sessions) >= self._config.sessions_open_max:
            self._outbox.send(peer, SessionClose(message.session, reason="refused"))
            return events
        if len(topics) == len(message.topics) and self._record_set.fingerprint(topics) == message.fingerprint:
            self._outbox.send(peer, SessionClose(message.session, message.fingerprint))
            self._on_complete(topics, equal=True)
            return [*events, SessionEnded(peer, topics, equal=True, complete=True)]
        session = self._begin(peer, message.session, topics, False, now)
        self._send_summary(session, 1)
        return events

    def _dispatch(self, session: _Session, message: PeerMessage) -> list[InternalEvent]:
        match message:
            case SessionSummary():
                return self._on_summary(session, message)
            case SegmentsRequest(segments=wanted):
                if len(wanted) > self._config.segments_asked_max:
                    raise SessionProtocolError("it requested too many segments")
                config = self._config
                found = self._record_set.read_segments(
                    wanted, session.topics, config.delta_bytes_max, config.delta_records_max
                )
                self._outbox.send(session.peer, RecordsDelta(session.number, found.segments, found.records))
            case InventoryRequest(log=log, after=after):
                if not 0 <= after <= NUMBER_MAX:
                    raise SessionProtocolError("it requested an impossible sequence number")
                page = self._record_set.inventory_page(log, after, session.topics)
                response = InventoryResponse(
                    session.number, log, after, page.through, page.entries, page.more
                )
                self._outbox.send(session.peer, response)
            case RecordsRequest(log=log, digests=digests):
                if not 1 <= len(digests) <= self._config.delta_records_max:
                    raise SessionProtocolError("it requested too many records")
                served, records = self._record_set.read_by_digests(
                    log, digests, session.topics, self._config.delta_bytes_max
                )
                self._outbox.send(session.peer, RecordsDelta(session.number, (), records, served))
            case RecordsDelta():
                if session.pull is None:
                    raise SessionProtocolError("it sent unrequested records")
                received = session.pull.on_delta(message)
                return self._report_merge(session, received) + self._continue_pull(session)
            case InventoryResponse():
                if session.pull is None:
                    raise SessionProtocolError("it sent an unrequested inventory")
                session.pull.on_inventory(message)
                return self._continue_pull(session)
            case PullFinished(round=number, fingerprint=fingerprint):
                if number != session.round or len(fingerprint) > 2 * DIGEST_BYTES:
                    raise SessionProtocolError("it finished the wrong round")
                session.peer_fingerprint = fingerprint
                return self._finish_round(session)
            case SessionClose(fingerprint=fingerprint):
                equal = bool(fingerprint) and fingerprint == session.opening_fingerprint
                return self._end(session, equal=equal, complete=equal)
            case _:
                pass
        return []

    def _send_opening(self, session: _Session) -> None:
        opening = SessionOpen(session.number, session.topics, session.opening_fingerprint)
        self._outbox.send(session.peer, opening)

    def _on_summary(self, session: _Session, message: SessionSummary) -> list[InternalEvent]:
        if message.round != session.round + 1 or message.round > ROUNDS_MAX:
            raise SessionProtocolError("it sent a summary out of turn")
        self._check_summary(session, message)
        session.topics = message.topics
        session.round = message.round
        session.own_fingerprint = session.peer_fingerprint = None
        if session.summaries_sent < message.round:
            self._send_summary(session, message.round)
        session.pull = RecordPull(
            self._record_set, self._config, session.number, session.topics, message.frontiers
        )
        return self._continue_pull(session)

    def _check_summary(self, session: _Session, message: SessionSummary) -> None:
        narrowed = session.initiated and message.round == 1
        if not message.topics or any(topic not in session.topics for topic in message.topics):
            raise SessionProtocolError("its summary covers other topics")
        if not narrowed and message.topics != session.topics:
            raise SessionProtocolError("it changed the topics")
        if len(message.frontiers) > self._config.summary_logs_max:
            raise SessionProtocolError("its summary is too long")
        for frontier in message.frontiers:
            if len(frontier.log) != NAME_BYTES or not 0 <= frontier.number <= NUMBER_MAX:
                raise SessionProtocolError("its summary is malformed")

    def _send_summary(self, session: _Session, number: int) -> None:
        frontiers = self._record_set.summary(session.topics, hashes=number > 1)
        most = self._config.summary_logs_max
        if len(frontiers) > most:
            start = self._rng.randrange(len(frontiers))
            frontiers = (frontiers[start:] + frontiers[:start])[:most]
        session.summaries_sent = number
        self._outbox.send(session.peer, SessionSummary(session.number, number, session.topics, frontiers))

    def _continue_pull(self, session: _Session) -> list[InternalEvent]:
        """Send the pull's next request, or `PullFinished` if nothing is missing."""
        if session.pull is None:
            return []
        request = session.pull.next_request()
        if request is not None:
            self._outbox.send(session.peer, request)
            return []
        session.pull = None
        session.own_fingerprint = self._record_set.fingerprint(session.topics)
        self._outbox.send(session.peer, PullFinished(session.number, session.round, session.own_fingerprint))
        return self._finish_round(session)

    def _finish_round(self, session: _Session) -> list[InternalEvent]:
        """End the session or start another round once both sides have finished.

        Both compare the same fingerprints.
        """
        if session.own_fingerprint is None or session.peer_fingerprint is None:
            return []
        if session.own_fingerprint == session.peer_fingerprint:
            return self._end(session, equal=True, complete=True)
        if session.round == ROUNDS_MAX:
            return self._end(session, equal=False, complete=True)
        if session.summaries_sent == session.round:
            self._send_summary(session, session.round + 1)
        return []

    def _report_merge(self, session: _Session, received: RecordMergeResult) -> list[InternalEvent]:
        if received.rejected:
            text = f"{received.rejected} records from {short_id(session.peer)} were rejected."
            self._outbox.notify("records_rejected", text, node=session.peer)
        return [RecordsMerged(tuple(received.changes))] if received.changes else []

    def _begin(
        self, peer: NodeId, number: int, topics: tuple[str, ...], initiated: bool, now: Instant
    ) -> _Session:
        session = self._sessions[peer] = _Session(peer, number, topics, initiated)
        self._set_stall_timer(session, now)
        return session

    def _set_stall_timer(self, session: _Session, now: Instant) -> None:
        timer = SessionStalled(session.peer, session.number, session.message_count)
        self._outbox.wake_in(self._config.session_timeout_s, timer, now)

    def _end(
        self, session: _Session, *, equal: bool, complete: bool, reason: str = ""
    ) -> list[InternalEvent]:
        del self._sessions[session.peer]
        if reason:
            self._outbox.send(session.peer, SessionClose(session.number, reason=reason))
        if complete:
            self._on_complete(session.topics, equal)
        return [SessionEnded(session.peer, session.topics, equal, complete)]

    def _on_complete(self, topics: tuple[str, ...], equal: bool) -> None:
        self._record_set.allow_writes(topics)
        if equal:
            self._record_set.confirm_own_logs(topics)


class _Session:
    """The state of one open session. `round` is 0 until the peer's first summary arrives."""

    def __init__(self, peer: NodeId, number: int, topics: tuple[str, ...], initiated: bool) -> None:
        self.peer = peer
        self.number = number
        self.topics = topics
        self.initiated = initiated
        self.round = 0
        self.message_count = 0
        self.opening_fingerprint = b""
        self.pull: RecordPull | None = None
        self.own_fingerprint: bytes | None = None
        self.peer_fingerprint: bytes | None = None
        self.summaries_sent = 0


class RecordPull:
    """One direction of an anti-entropy session: it tracks what this node lacks and produces the next request.

    It first requests the gaps between the frontiers. If the peer's summary has hashes, it then requests an
    inventory of each log that still differs, because of a fork or of records beyond a gap. Only one request
    is outstanding. A response that makes no progress is a protocol violation, so a pull always ends.
    """

    def __init__(
        self,
        record_set: RecordSet,
        config: RecordConfig,
        session: int,
        topics: Sequence[str],
        peer_frontiers: Sequence[LogFrontier],
    ) -> None:
        self._record_set = record_set
        self._config = config
        self._session = session
        self._topics = topics
        self._gaps = record_set.missing_segments(peer_frontiers)
        self._unequal = [frontier for frontier in peer_frontiers if frontier.hash]
        self._after = 0
        self._page: LogSegment | None = None
        self._page_ends_log = False
        self._missing_digests: list[bytes] = []
        self._request: PullRequest | None = None

    def next_request(self) -> PullRequest | None:
        """Return the next request to send, or None if nothing is missing."""
        if self._page is not None and not self._missing_digests:
            self._record_set.receive((), (self._page,), self._topics)
            self._page = None
        self._request = self._choose()
        return self._request

    def on_delta(self, message: RecordsDelta) -> RecordMergeResult:
        """Merge the records that answer the outstanding request.

        Raises:
            SessionProtocolError: If the response does not match the request.
        """
        match self._request:
            case SegmentsRequest(segments=requested):
                self._check_segments(message.segments, requested)
                received = self._merge(message, message.segments)
                self._close_gaps(message.segments)
            case RecordsRequest(digests=requested_digests):
                if message.segments or not 1 <= message.served <= len(requested_digests):
                    raise SessionProtocolError("it sent an unrequested response")
                received = self._merge(message, ())
                del self._missing_digests[: message.served]
                if received.rejected:
                    self._page = None
            case _:
                raise SessionProtocolError("it sent unrequested records")
        self._request = None
        return received

    def on_inventory(self, message: InventoryResponse) -> None:
        """Note which records of the peer's inventory page this node lacks.

        Raises:
            SessionProtocolError: If the page was not requested, is too long, or makes no progress.
        """
        requested = self._request
        if not isinstance(requested, InventoryRequest) or (message.log, message.after) != (
            requested.log,
            requested.after,
        ):
            raise SessionProtocolError("it sent an unrequested inventory")
        if message.through < message.after or (message.more and message.through == message.after):
            raise SessionProtocolError("its inventory does not advance")
        if len(message.entries) > ENTRY_BYTES * self._config.inventory_entries_max:
            raise SessionProtocolError("its inventory is too long")
        digests = [
            message.entries[start + NUMBER_BYTES : start + ENTRY_BYTES]
            for start in range(0, len(message.entries), ENTRY_BYTES)
        ]
        self._missing_digests = self._record_set.missing_digests(message.log, digests)
        # The inventory includes records beyond the peer's frontier, where the peer itself may have gaps.
        through = min(message.through, self._unequal[0].number)
        self._page = LogSegment(message.log, message.after, through)
        self._page_ends_log = not message.more
        self._after = message.through
        self._request = None

    def _choose(self) -> PullRequest | None:
        if self._gaps:
            return SegmentsRequest(self._session, tuple(self._gaps[: self._config.segments_asked_max]))
        if self._missing_digests:
            digests = tuple(self._missing_digests[: self._config.delta_records_max])
            return RecordsRequest(self._session, self._unequal[0].log, digests)
        while self._unequal:
            log = self._unequal[0]
            if not self._page_ends_log and self._record_set.hash_of(log.log) != log.hash:
                return InventoryRequest(self._session, log.log, self._after)
            del self._unequal[0]
            self._after, self._page_ends_log = 0, False
        return None

    def _merge(self, message: RecordsDelta, segments: Sequence[LogSegment]) -> RecordMergeResult:
        if len(message.records) > self._config.delta_records_max:
            raise SessionProtocolError("its delta has too many records")
        return self._record_set.receive(message.records, segments, self._topics)

    def _check_segments(
        self, received_segments: Sequence[LogSegment], requested: Sequence[LogSegment]
    ) -> None:
        if len(received_segments) > len(requested):
            raise SessionProtocolError("it sent more segments than were requested")
        for segment, want in zip(received_segments, requested, strict=False):
            if (segment.log, segment.after) != (want.log, want.after):
                raise SessionProtocolError("it sent segments that were not requested")
            if not want.after <= segment.through <= want.through:
                raise SessionProtocolError("a segment does not end where requested")

    def _close_gaps(self, received_segments: Sequence[LogSegment]) -> None:
        """Remove the served ranges. Only the last may be partial; an empty response skips the first gap."""
        last = self._gaps[len(received_segments) - 1] if received_segments else self._gaps[0]
        del self._gaps[: max(1, len(received_segments))]
        if received_segments and received_segments[-1].after < received_segments[-1].through < last.through:
            self._gaps.insert(0, LogSegment(last.log, received_segments[-1].through, last.through))


class SessionProtocolError(Exception):
    """The peer violated the anti-entropy protocol. The message says how."""


FORWARDED_TOPICS = (TOPIC_MEMBERSHIP, TOPIC_CATALOG)
"""The topics whose records every node needs promptly, so that they are forwarded after a session."""


class FirstSessionTimeout(Timer, frozen=True):
    """Timer after which a node that has found no peer may write without a first session."""


class AntiEntropyDue(Timer, frozen=True):
    """Timer for the next periodic round of anti-entropy."""


class AntiEntropyScheduler:
    """Starts anti-entropy sessions: on a new link, when a ring neighbor returns, and periodically.

    Sessions cover all topics. Invariant: after a start, the node writes nothing until it has synchronized
    with a peer or has found none in time.
    """

    def __init__(
        self, context: Context, record_set: RecordSet, sessions: AntiEntropySessions, writes: RecordWriter
    ) -> None:
        self._context = context
        self._config = context.config.records
        self._rng = context.rng
        self._outbox = context.outbox
        self._record_set = record_set
        self._sessions = sessions
        self._writes = writes
        iterations = context.config.iterations
        self._rhythm = IterationSchedule(iterations, iterations.sessions_at_s, context.rng)
        self._pending_peers: dict[NodeId, None] = {}
        self._recent_peers: dict[NodeId, None] = {}

    def start(self, now: Instant) -> None:
        """Set the timers for periodic syncs, and for allowing writes if no peer is found after the start."""
        alone = len(self._context.membership.nodes()) <= 1
        self._outbox.wake_in(0.0 if alone else self._config.first_session_wait_s, FirstSessionTimeout(), now)
        self._schedule_round(now)

    @handles(FirstSessionTimeout)
    def on_first_session_timeout(
        self, timer: FirstSessionTimeout, late_s: float, now: Instant
    ) -> list[InternalEvent]:
        """Allow writes, unless a peer is online and no session has completed yet.

        In that case, start one and wait.
        """
        others = self._context.online_peers()
        if others and not self._record_set.is_writable(TOPIC_CATALOG):
            self._outbox.wake_in(self._config.first_session_wait_s, FirstSessionTimeout(), now)
            self._open_session(self._rng.choice(others), now)
        else:
            # The peer may run a version that lacks some topics. It cannot know a log of those, so allow them
            # too.
            self._record_set.allow_writes()
        return [RecordSetWritable()]

    @handles(AntiEntropyDue)
    def on_anti_entropy_due(self, timer: AntiEntropyDue, late_s: float, now: Instant) -> list[InternalEvent]:
        """Start sessions with the chosen peers, schedule the next round, and emit the round's event."""
        self._schedule_round(now)
        for node in self.choose_peers():
            self._open_session(node, now)
        return [RoundBegan()]

    def choose_peers(self) -> list[NodeId]:
        """Choose random peers for this round, preferring those that just returned.

        The candidates are the other dispatchers, or all online nodes if there is none. Only a dispatcher
        chooses more than one.
        """
        dispatchers = [node for node in self._context.dispatchers() if node != self._context.me]
        candidates = dispatchers or self._context.online_peers()
        count = self._config.sessions_per_interval
        if not self._context.own.contribution.has_agent(AgentKind.DISPATCHER):
            count = 1
        # Choose at random, so that several returning nodes are spread evenly over the peers.
        returned = [node for node in self._pending_peers if node in candidates]
        first = self._rng.sample(returned, min(count, len(returned)))
        rest = [node for node in candidates if node not in first]
        self._recent_peers, self._pending_peers = self._pending_peers, {}
        return first + self._rng.sample(rest, min(count - len(first), len(rest)))

    @handles(PresenceChanged)
    def on_presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        """Synchronize with ring neighbors that have come online."""
        for change in changes:
            if change.appeared and self._context.presence.is_neighbor(change.node):
                self._on_peer_returned(change.node, now)

    @handles(PeerAccepted)
    def on_peer_accepted(self, peer: NodeId, start: int, now: Instant) -> None:
        """Synchronize on a new link, since the peer dropped whatever was sent before it accepted the link."""
        self._on_peer_returned(peer, now)

    @handles(RecordsMerged)
    def on_records_merged(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Forward membership and catalog records from a session to long-online peers, which probably lack
        them too.
        """
        if not self._config.forward_learned_records:
            return
        known = [change for change in changes if change.topic in FORWARDED_TOPICS]
        records = [
            record for change in known for record in self._record_set.concurrent(change.topic, change.key)
        ]
        recent = {**self._pending_peers, **self._recent_peers}
        self._writes.forward(records, [node for node in self._context.online_peers() if node not in recent])

    def _on_peer_returned(self, node: NodeId, now: Instant) -> None:
        """Start a session with `node` now or in the next round, depending on the configuration."""
        if self._config.session_at_contact:
            self._open_session(node, now)
        else:
            self._pending_peers[node] = None

    def _open_session(self, node: NodeId, now: Instant) -> None:
        self._sessions.open(node, self._record_set.topics, now)

    def _schedule_round(self, now: Instant) -> None:
        if self._rhythm.is_enabled:
            wait_s = self._rhythm.wait_s(now)
        else:
            wait_s = self._config.session_interval_s * (0.75 + self._rng.random() / 2)
        self._outbox.wake_in(wait_s, AntiEntropyDue(), now)
