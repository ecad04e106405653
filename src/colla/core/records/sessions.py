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

from colla.core.contract.bounds import RecordConfig
from colla.core.contract.codec import Message, Timer
from colla.core.contract.events import (
    BookOpened,
    Conclusion,
    PeerAccepted,
    PresenceChanged,
    RecordsMerged,
    Resumed,
    RoundBegan,
    SessionEnded,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant, Rhythm
from colla.core.contract.views import Identity, PresenceChange, RecordChange
from colla.core.records.book import Received, RecordBook
from colla.core.records.spreading import Writes
from colla.core.records.topic import (
    DIGEST_BYTES,
    ENTRY_BYTES,
    NAME_BYTES,
    NUMBER_BYTES,
    NUMBER_MAX,
    Frontier,
    Segment,
)
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, short
from colla.model.record import TOPIC_CATALOGUE, TOPIC_MEMBERSHIP, SignedRecord

ROUNDS_MAX = 2
SESSION_BITS = 48


# Messages, which are part of the wire format. `session` is the id that the initiator chose.


class Opening(Message, frozen=True, tag="s+"):
    """Starts an anti-entropy session for `topics`, with the sender's fingerprint of them."""

    session: int
    topics: tuple[str, ...]
    fingerprint: bytes


class Summary(Message, frozen=True, tag="s="):
    """The sender's log frontiers for the session's `topics`. In the second round they include log hashes."""

    session: int
    round: int
    topics: tuple[str, ...]
    frontiers: tuple[Frontier, ...]


class SegmentsWanted(Message, frozen=True, tag="s?"):
    """Requests the live records in these log ranges. The response is `RecordsDelta`."""

    session: int
    segments: tuple[Segment, ...]


class InventoryWanted(Message, frozen=True, tag="si?"):
    """Requests the numbers and digests of a log's records after number `after`.

    The response is `InventoryResponse`.
    """

    session: int
    log: bytes
    after: int


class RecordsWanted(Message, frozen=True, tag="sr?"):
    """Requests the records of one log that have these digests. The response is `RecordsDelta`."""

    session: int
    log: bytes
    digests: tuple[bytes, ...]


class Delta(Message, frozen=True, tag="s!"):
    """The records sent in response to a request.

    For a `SegmentsRequest`, they are all live records of `segments`, a prefix of the requested ranges whose
    last one may be shortened. For a `RecordsRequest`, they are the records still stored among the first
    `served` digests.
    """

    session: int
    segments: tuple[Segment, ...]
    records: tuple[SignedRecord, ...]
    served: int = 0


class Inventory(Message, frozen=True, tag="si!"):
    """The sender's records of a log with `after` < number ≤ `through`, as 24-byte (number, digest) entries.

    `more` says that the log continues after this page.
    """

    session: int
    log: bytes
    after: int
    through: int
    entries: bytes
    more: bool


class Finished(Message, frozen=True, tag="s."):
    """Reports that the sender has pulled everything it lacked in this round, with its new fingerprint."""

    session: int
    round: int
    fingerprint: bytes


class Closing(Message, frozen=True, tag="s-"):
    """Ends a session. It has the initiator's `fingerprint` if both sides are in sync, and otherwise a
    `reason`.
    """

    session: int
    fingerprint: bytes = b""
    reason: str = ""


class SessionStalled(Timer, frozen=True):
    """Timer that ends a session if no message has arrived since the session had `message_count` messages."""

    peer: NodeId
    session: int
    heard: int


Question: TypeAlias = SegmentsWanted | InventoryWanted | RecordsWanted


class Sessions:
    """Runs this node's anti-entropy sessions, both those that it starts and those that peers start."""

    MESSAGES: ClassVar[tuple[type[Message], ...]] = (
        Opening,
        Summary,
        SegmentsWanted,
        InventoryWanted,
        RecordsWanted,
        Delta,
        Inventory,
        Finished,
        Closing,
    )

    def __init__(
        self, identity: Identity, config: RecordConfig, rng: Random, outbox: Outbox, book: RecordBook
    ) -> None:
        self._node = identity.node
        self._config = config
        self._rng = rng
        self._outbox = outbox
        self._book = book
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
        session.opening_fingerprint = self._book.fingerprint(topics)
        self._send_opening(session)

    def is_open(self, peer: NodeId) -> bool:
        """Return whether a session with `peer` is in progress."""
        return peer in self._sessions

    @hears(*MESSAGES)
    def message(self, peer: NodeId, message: Message, now: Instant) -> list[Conclusion]:
        """Handle a session message. If the peer violates the protocol, end the session and log a warning."""
        topics_allowed = self._book.topics if self.topics is None else self.topics
        if isinstance(message, Opening):
            return self._opened(peer, message, now, topics_allowed)
        session = self._sessions.get(peer)
        if session is None or getattr(message, "session", None) != session.number:
            return []
        session.heard += 1
        try:
            if session.heard > self._config.session_messages_max:
                raise Misbehaviour("the session has too many messages")
            if any(topic not in topics_allowed for topic in session.topics):
                session.topics = tuple(topic for topic in session.topics if topic in topics_allowed)
                return self._end(session, equal=False, complete=False, reason="no longer allowed")
            return self._heard(session, message)
        except Misbehaviour as fault:
            text = f"A session with {short(peer)} was ended: {fault}."
            self._outbox.notify("peer_misbehaved", text, node=peer)
            return self._end(session, equal=False, complete=False, reason="misbehaviour")

    @hears(SessionStalled)
    def stalled(self, timer: SessionStalled, late_s: float, now: Instant) -> list[Conclusion]:
        """End the session if no message has arrived since the timer was set, and otherwise set the timer
        again.
        """
        session = self._sessions.get(timer.peer)
        if session is None or session.number != timer.session:
            return []
        if session.heard == timer.heard:
            return self._end(session, equal=False, complete=False, reason="timed out")
        self._watch(session, now)
        return []

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> list[Conclusion]:
        """End all sessions after a system sleep, since the peers no longer wait for them."""
        ended: list[Conclusion] = []
        for session in list(self._sessions.values()):
            ended += self._end(session, equal=False, complete=False, reason="slept")
        return ended

    def _opened(
        self, peer: NodeId, message: Opening, now: Instant, topics_allowed: tuple[str, ...]
    ) -> list[Conclusion]:
        open_one = self._sessions.get(peer)
        conclusions: list[Conclusion] = []
        if open_one is not None:
            if not open_one.initiated and open_one.number == message.session:
                return []
            if not open_one.initiated or open_one.round > 0:
                # The peer would not open a new session if it still knew the old one.
                conclusions += self._end(open_one, equal=False, complete=False)
            elif self._node < peer:
                # Both sides opened at once, and the lower node id wins. Resend, since the peer may have
                # missed the message.
                self._send_opening(open_one)
                return []
            else:
                del self._sessions[peer]
        topics = tuple(topic for topic in topics_allowed if topic in message.topics)
        if not topics or len(self._sessions) >= self._config.sessions_open_max:
            self._outbox.send(peer, Closing(message.session, reason="refused"))
            return conclusions
        if len(topics) == len(message.topics) and self._book.fingerprint(topics) == message.fingerprint:
            self._outbox.send(peer, Closing(message.session, message.fingerprint))
            self._concluded(topics, equal=True)
            return [*conclusions, SessionEnded(peer, topics, equal=True, complete=True)]
        session = self._begin(peer, message.session, topics, False, now)
        self._send_summary(session, 1)
        return conclusions

    def _heard(self, session: _Session, message: Message) -> list[Conclusion]:
        match message:
            case Summary():
                return self._summary(session, message)
            case SegmentsWanted(segments=wanted):
                if len(wanted) > self._config.segments_asked_max:
                    raise Misbehaviour("it asks for too many segments")
                config = self._config
                found = self._book.segments(
                    wanted, session.topics, config.delta_bytes_max, config.delta_records_max
                )
                self._outbox.send(session.peer, Delta(session.number, found.segments, found.records))
            case InventoryWanted(log=log, after=after):
                if not 0 <= after <= NUMBER_MAX:
                    raise Misbehaviour("it asks for an impossible number")
                page = self._book.page(log, after, session.topics)
                answer = Inventory(session.number, log, after, page.through, page.entries, page.more)
                self._outbox.send(session.peer, answer)
            case RecordsWanted(log=log, digests=digests):
                if not 1 <= len(digests) <= self._config.delta_records_max:
                    raise Misbehaviour("it asks for too many records")
                served, records = self._book.chosen(
                    log, digests, session.topics, self._config.delta_bytes_max
                )
                self._outbox.send(session.peer, Delta(session.number, (), records, served))
            case Delta():
                if session.pull is None:
                    raise Misbehaviour("it sent records that nobody asked for")
                received = session.pull.delta(message)
                return self._merged(session, received) + self._go_on(session)
            case Inventory():
                if session.pull is None:
                    raise Misbehaviour("it sent an inventory that nobody asked for")
                session.pull.inventory(message)
                return self._go_on(session)
            case Finished(round=number, fingerprint=fingerprint):
                if number != session.round or len(fingerprint) > 2 * DIGEST_BYTES:
                    raise Misbehaviour("it finished another round")
                session.their_finish = fingerprint
                return self._conclude(session)
            case Closing(fingerprint=fingerprint):
                equal = bool(fingerprint) and fingerprint == session.opening_fingerprint
                return self._end(session, equal=equal, complete=equal)
            case _:
                pass
        return []

    def _send_opening(self, session: _Session) -> None:
        opening = Opening(session.number, session.topics, session.opening_fingerprint)
        self._outbox.send(session.peer, opening)

    def _summary(self, session: _Session, message: Summary) -> list[Conclusion]:
        if message.round != session.round + 1 or message.round > ROUNDS_MAX:
            raise Misbehaviour("it sent a summary out of turn")
        self._check_summary(session, message)
        session.topics = message.topics
        session.round = message.round
        session.own_finish = session.their_finish = None
        if session.summaries_sent < message.round:
            self._send_summary(session, message.round)
        session.pull = Pull(self._book, self._config, session.number, session.topics, message.frontiers)
        return self._go_on(session)

    def _check_summary(self, session: _Session, message: Summary) -> None:
        narrowed = session.initiated and message.round == 1
        if not message.topics or any(topic not in session.topics for topic in message.topics):
            raise Misbehaviour("its summary is about other topics")
        if not narrowed and message.topics != session.topics:
            raise Misbehaviour("it changed the topics")
        if len(message.frontiers) > self._config.summary_logs_max:
            raise Misbehaviour("its summary is too long")
        for frontier in message.frontiers:
            if len(frontier.log) != NAME_BYTES or not 0 <= frontier.number <= NUMBER_MAX:
                raise Misbehaviour("its summary is malformed")

    def _send_summary(self, session: _Session, number: int) -> None:
        frontiers = self._book.summary(session.topics, hashes=number > 1)
        most = self._config.summary_logs_max
        if len(frontiers) > most:
            start = self._rng.randrange(len(frontiers))
            frontiers = (frontiers[start:] + frontiers[:start])[:most]
        session.summaries_sent = number
        self._outbox.send(session.peer, Summary(session.number, number, session.topics, frontiers))

    def _go_on(self, session: _Session) -> list[Conclusion]:
        """Send the pull's next request, or `PullFinished` if nothing is missing."""
        if session.pull is None:
            return []
        question = session.pull.next_question()
        if question is not None:
            self._outbox.send(session.peer, question)
            return []
        session.pull = None
        session.own_finish = self._book.fingerprint(session.topics)
        self._outbox.send(session.peer, Finished(session.number, session.round, session.own_finish))
        return self._conclude(session)

    def _conclude(self, session: _Session) -> list[Conclusion]:
        """End the session or start another round once both sides have finished.

        Both compare the same fingerprints.
        """
        if session.own_finish is None or session.their_finish is None:
            return []
        if session.own_finish == session.their_finish:
            return self._end(session, equal=True, complete=True)
        if session.round == ROUNDS_MAX:
            return self._end(session, equal=False, complete=True)
        if session.summaries_sent == session.round:
            self._send_summary(session, session.round + 1)
        return []

    def _merged(self, session: _Session, received: Received) -> list[Conclusion]:
        if received.rejected:
            text = f"{received.rejected} records from {short(session.peer)} were rejected."
            self._outbox.notify("records_rejected", text, node=session.peer)
        return [RecordsMerged(tuple(received.changes))] if received.changes else []

    def _begin(
        self, peer: NodeId, number: int, topics: tuple[str, ...], initiated: bool, now: Instant
    ) -> _Session:
        session = self._sessions[peer] = _Session(peer, number, topics, initiated)
        self._watch(session, now)
        return session

    def _watch(self, session: _Session, now: Instant) -> None:
        timer = SessionStalled(session.peer, session.number, session.heard)
        self._outbox.wake_in(self._config.session_timeout_s, timer, now)

    def _end(self, session: _Session, *, equal: bool, complete: bool, reason: str = "") -> list[Conclusion]:
        del self._sessions[session.peer]
        if reason:
            self._outbox.send(session.peer, Closing(session.number, reason=reason))
        if complete:
            self._concluded(session.topics, equal)
        return [SessionEnded(session.peer, session.topics, equal, complete)]

    def _concluded(self, topics: tuple[str, ...], equal: bool) -> None:
        self._book.opened(topics)
        if equal:
            self._book.session_confirmed(topics)


class _Session:
    """The state of one open session. `round` is 0 until the peer's first summary arrives."""

    def __init__(self, peer: NodeId, number: int, topics: tuple[str, ...], initiated: bool) -> None:
        self.peer = peer
        self.number = number
        self.topics = topics
        self.initiated = initiated
        self.round = 0
        self.heard = 0
        self.opening_fingerprint = b""
        self.pull: Pull | None = None
        self.own_finish: bytes | None = None
        self.their_finish: bytes | None = None
        self.summaries_sent = 0


class Pull:
    """One direction of an anti-entropy session: it tracks what this node lacks and produces the next request.

    It first requests the gaps between the frontiers. If the peer's summary has hashes, it then requests an
    inventory of each log that still differs, because of a fork or of records beyond a gap. Only one request
    is outstanding. A response that makes no progress is a protocol violation, so a pull always ends.
    """

    def __init__(
        self,
        book: RecordBook,
        config: RecordConfig,
        session: int,
        topics: Sequence[str],
        theirs: Sequence[Frontier],
    ) -> None:
        self._book = book
        self._config = config
        self._session = session
        self._topics = topics
        self._gaps = book.gaps(theirs)
        self._unequal = [frontier for frontier in theirs if frontier.hash]
        self._after = 0
        self._page: Segment | None = None
        self._page_ends_log = False
        self._lacking: list[bytes] = []
        self._question: Question | None = None

    def next_question(self) -> Question | None:
        """Return the next request to send, or None if nothing is missing."""
        if self._page is not None and not self._lacking:
            self._book.receive((), (self._page,), self._topics)
            self._page = None
        self._question = self._choose()
        return self._question

    def delta(self, message: Delta) -> Received:
        """Merge the records that answer the outstanding request.

        Raises:
            SessionProtocolError: If the response does not match the request.
        """
        match self._question:
            case SegmentsWanted(segments=asked):
                self._check_segments(message.segments, asked)
                received = self._merge(message, message.segments)
                self._close_gaps(message.segments)
            case RecordsWanted(digests=asked_digests):
                if message.segments or not 1 <= message.served <= len(asked_digests):
                    raise Misbehaviour("it served what was not asked for")
                received = self._merge(message, ())
                del self._lacking[: message.served]
                if received.rejected:
                    self._page = None
            case _:
                raise Misbehaviour("it sent records that nobody asked for")
        self._question = None
        return received

    def inventory(self, message: Inventory) -> None:
        """Note which records of the peer's inventory page this node lacks.

        Raises:
            SessionProtocolError: If the page was not requested, is too long, or makes no progress.
        """
        asked = self._question
        if not isinstance(asked, InventoryWanted) or (message.log, message.after) != (asked.log, asked.after):
            raise Misbehaviour("it sent an inventory that nobody asked for")
        if message.through < message.after or (message.more and message.through == message.after):
            raise Misbehaviour("its inventory does not go on")
        if len(message.entries) > ENTRY_BYTES * self._config.inventory_entries_max:
            raise Misbehaviour("its inventory is too long")
        digests = [
            message.entries[start + NUMBER_BYTES : start + ENTRY_BYTES]
            for start in range(0, len(message.entries), ENTRY_BYTES)
        ]
        self._lacking = self._book.lacking(message.log, digests)
        # The inventory includes records beyond the peer's frontier, where the peer itself may have gaps.
        through = min(message.through, self._unequal[0].number)
        self._page = Segment(message.log, message.after, through)
        self._page_ends_log = not message.more
        self._after = message.through
        self._question = None

    def _choose(self) -> Question | None:
        if self._gaps:
            return SegmentsWanted(self._session, tuple(self._gaps[: self._config.segments_asked_max]))
        if self._lacking:
            digests = tuple(self._lacking[: self._config.delta_records_max])
            return RecordsWanted(self._session, self._unequal[0].log, digests)
        while self._unequal:
            log = self._unequal[0]
            if not self._page_ends_log and self._book.hash_of(log.log) != log.hash:
                return InventoryWanted(self._session, log.log, self._after)
            del self._unequal[0]
            self._after, self._page_ends_log = 0, False
        return None

    def _merge(self, message: Delta, segments: Sequence[Segment]) -> Received:
        if len(message.records) > self._config.delta_records_max:
            raise Misbehaviour("its delta has too many records")
        return self._book.receive(message.records, segments, self._topics)

    def _check_segments(self, given: Sequence[Segment], asked: Sequence[Segment]) -> None:
        if len(given) > len(asked):
            raise Misbehaviour("it sent more segments than were asked for")
        for segment, want in zip(given, asked, strict=False):
            if (segment.log, segment.after) != (want.log, want.after):
                raise Misbehaviour("it sent other segments than were asked for")
            if not want.after <= segment.through <= want.through:
                raise Misbehaviour("a segment has another end than was asked for")

    def _close_gaps(self, given: Sequence[Segment]) -> None:
        """Remove the served ranges. Only the last may be partial; an empty response skips the first gap."""
        last = self._gaps[len(given) - 1] if given else self._gaps[0]
        del self._gaps[: max(1, len(given))]
        if given and given[-1].after < given[-1].through < last.through:
            self._gaps.insert(0, Segment(last.log, given[-1].through, last.through))


class Misbehaviour(Exception):
    """The peer violated the anti-entropy protocol. The message says how."""


PASSED_ON = (TOPIC_MEMBERSHIP, TOPIC_CATALOGUE)
"""The topics whose records every node needs promptly, so that they are forwarded after a session."""


class OpeningDue(Timer, frozen=True):
    """Timer after which a node that has found no peer may write without a first session."""


class EpidemicDue(Timer, frozen=True):
    """Timer for the next periodic round of anti-entropy."""


class Meetings:
    """Starts anti-entropy sessions: on a new link, when a ring neighbor returns, and periodically.

    Sessions cover all topics. Invariant: after a start, the node writes nothing until it has synchronized
    with a peer or has found none in time.
    """

    def __init__(self, setting: Setting, book: RecordBook, sessions: Sessions, writes: Writes) -> None:
        self._setting = setting
        self._config = setting.config.records
        self._rng = setting.rng
        self._outbox = setting.outbox
        self._book = book
        self._sessions = sessions
        self._writes = writes
        iterations = setting.config.iterations
        self._rhythm = Rhythm(iterations, iterations.sessions_at_s, setting.rng)
        self._to_meet: dict[NodeId, None] = {}
        self._newcomers: dict[NodeId, None] = {}

    def start(self, now: Instant) -> None:
        """Set the timers for the first-session timeout and for periodic anti-entropy."""
        alone = len(self._setting.membership.nodes()) <= 1
        self._outbox.wake_in(0.0 if alone else self._config.first_session_wait_s, OpeningDue(), now)
        self._next_epidemic(now)

    @hears(OpeningDue)
    def opening_due(self, timer: OpeningDue, late_s: float, now: Instant) -> list[Conclusion]:
        """Allow writes, unless a peer is online and no session has completed yet.

        In that case, start one and wait.
        """
        others = self._setting.others()
        if others and not self._book.writable(TOPIC_CATALOGUE):
            self._outbox.wake_in(self._config.first_session_wait_s, OpeningDue(), now)
            self._meet(self._rng.choice(others), now)
        else:
            # The peer may run a version that lacks some topics. It cannot know a log of those, so allow them
            # too.
            self._book.opened()
        return [BookOpened()]

    @hears(EpidemicDue)
    def epidemic_due(self, timer: EpidemicDue, late_s: float, now: Instant) -> list[Conclusion]:
        """Start sessions with the chosen peers, schedule the next round, and emit the round's event."""
        self._next_epidemic(now)
        for node in self.partners():
            self._meet(node, now)
        return [RoundBegan()]

    def partners(self) -> list[NodeId]:
        """Choose random peers for this round, preferring those that just returned.

        The candidates are the other dispatchers, or all online nodes if there is none. Only a dispatcher
        chooses more than one.
        """
        dispatchers = [node for node in self._setting.dispatchers() if node != self._setting.me]
        candidates = dispatchers or self._setting.others()
        count = self._config.sessions_per_interval
        if not self._setting.own.contribution.carries(AgentKind.DISPATCHER):
            count = 1
        # Choose at random, so that several returning nodes are spread evenly over the peers.
        came = [node for node in self._to_meet if node in candidates]
        first = self._rng.sample(came, min(count, len(came)))
        rest = [node for node in candidates if node not in first]
        self._newcomers, self._to_meet = self._to_meet, {}
        return first + self._rng.sample(rest, min(count - len(first), len(rest)))

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        """Synchronize with ring neighbors that have come online."""
        for change in changes:
            if change.appeared and self._setting.presence.is_near(change.node):
                self._came(change.node, now)

    @hears(PeerAccepted)
    def peer_accepted(self, peer: NodeId, start: int, now: Instant) -> None:
        """Synchronize on a new link, since the peer dropped whatever was sent before it accepted the link."""
        self._came(peer, now)

    @hears(RecordsMerged)
    def learned(self, changes: Sequence[RecordChange], now: Instant) -> None:
        """Forward membership and catalog records from a session to long-online peers, which probably lack
        them too.
        """
        if not self._config.pass_on_learned:
            return
        known = [change for change in changes if change.topic in PASSED_ON]
        records = [record for change in known for record in self._book.concurrent(change.topic, change.key)]
        strangers = {**self._to_meet, **self._newcomers}
        self._writes.pass_on(records, [node for node in self._setting.others() if node not in strangers])

    def _came(self, node: NodeId, now: Instant) -> None:
        """Start a session with `node` now or in the next round, depending on the configuration."""
        if self._config.session_at_contact:
            self._meet(node, now)
        else:
            self._to_meet[node] = None

    def _meet(self, node: NodeId, now: Instant) -> None:
        self._sessions.open(node, self._book.topics, now)

    def _next_epidemic(self, now: Instant) -> None:
        if self._rhythm.given:
            wait_s = self._rhythm.wait_s(now)
        else:
            wait_s = self._config.session_interval_s * (0.75 + self._rng.random() / 2)
        self._outbox.wake_in(wait_s, EpidemicDue(), now)
