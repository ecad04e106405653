"""The records that this node stores, and the only place where they change.

The record set is a state-based CRDT built from signed per-author logs. It owns every topic's logs and
frontiers and this node's own sequence numbers, in memory and, through `Persist`, on disk.

Invariants:
- The stored set is a pure function of the records ever received, regardless of order and duplicates.
- Only verified records are stored, and no sequence number is signed twice.
- All changes of one step are written in one atomic `Persist`, before any message that reports them.
- No author's records are stored beyond its quotas.
- A record's key on disk is its hash, so corruption is detected at startup. The topic's frontiers are then
  reset, and anti-entropy restores the lost records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import TypeVar

import msgspec

from colla.core.contract.bounds import RecordConfig
from colla.core.contract.effects import DropCell, DropRecord, Durable, StoreCell, StoreRecord, Write
from colla.core.contract.outbox import Outbox, Then
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity, RecordChange
from colla.core.records.topic import (
    ANY,
    DIGEST_BYTES,
    ENVELOPE_BYTES_MAX,
    NUMBER_MAX,
    UNBOUNDED,
    Frontier,
    HeldLog,
    Page,
    Quota,
    Retention,
    Segment,
    Segments,
    Topic,
    Validate,
    log_name,
    next_stamp,
    parse_shaped,
    seen_of,
    undominated,
)
from colla.model.errors import CollaError, InvariantViolation
from colla.model.ids import RANDOM_ID_BYTES, LogId, NodeId, digest, random_id, short
from colla.model.keys import verify
from colla.model.record import Key, Log, Payload, Record, SignedRecord, sign_record

OWN_CELL_PREFIX = "records/own/"
FRONTIER_CELL_PREFIX = "records/frontier/"
RESERVED = 64
"""One part in this many of a member's byte quota is reserved for updating existing subjects."""
TOLD_MAX = 256
"""The most quarantined items that are reported to the user."""

T = TypeVar("T")


class RecordBook:
    """Stores, signs, verifies and merges this node's records, and serves the queries of anti-entropy.

    It implements `views.RecordsView`. A topic must be registered before it is used.
    """

    def __init__(
        self, identity: Identity, config: RecordConfig, rng: Random, outbox: Outbox, durable: Durable
    ) -> None:
        self.identity = identity
        self.quarantine = Quarantine(outbox)
        self.rejections: dict[str, int] = {}
        """The number of rejected records, by reason."""
        self._config = config
        self._outbox = outbox
        self._durable = durable
        self._topics: dict[str, Topic] = {}
        self._by_name: dict[bytes, HeldLog] = {}
        self._own = OwnLogs(identity.node, rng, durable)
        self._writable: dict[str, None] = {}
        self._allowances = Allowances(self._topics, config.unknown_authors_bytes_max)
        self._full: dict[tuple[NodeId, str], None] = {}
        """(author, topic) pairs for which no more records are accepted, because the member is over
        its quota.
        """
        self._excessive: dict[NodeId, None] = {}
        """Authors whose exceeded quota was already reported."""
        self._worn: dict[str, None] = {}
        self._changes: list[RecordChange] = []
        """The keys that changed since the last call of `take_changes`."""

    # Topics and startup.

    def register(
        self,
        topic: str,
        validate: Validate,
        tombstone: str = "",
        retention: Retention | None = None,
        quota: Quota = UNBOUNDED,
    ) -> None:
        """Start storing records of `topic`, and load those that are on disk.

        Args:
            validate: Raises `ValueError` for an invalid body. It must be pure and accept unknown kinds.
            tombstone: The record kind that supersedes all earlier records of its subject in the same log.
            retention: If given, the topic is a stream, of which only each log's newest records are retained.
        """
        if topic in self._topics:
            raise InvariantViolation(f"the topic {topic} is registered twice")
        held = self._topics[topic] = Topic(topic, validate, tombstone, self._config, retention, quota)
        damaged: list[Write] = []
        for (of_topic, slot), signed in self._durable.records.items():
            if of_topic == topic and not self._restore(held, slot, signed):
                damaged.append(DropRecord(topic, slot))
        if damaged:
            self._begin_anew(topic, damaged)
        else:
            self._restore_frontiers(held)
        self._drop_beyond_bounds(held)

    def _restore(self, topic: Topic, slot: bytes, signed: SignedRecord) -> bool:
        """Load a record from disk. Return False if it is corrupted."""
        if slot_of(signed) != slot:
            return False
        try:
            record = parse_shaped(signed, self._config)
        except ValueError:
            return False
        if topic.quota.earliest_logs or self._make_room_for_log(topic, record.log, _Merge()):
            topic.add(record)
            held = topic.log_of(record.log)
            self._by_name[held.name] = held
        return True

    def _drop_beyond_bounds(self, topic: Topic) -> None:
        """Delete records from disk that exceed this version's retention or quotas, which another version may
        have allowed.
        """
        if topic.retention is None and not topic.shed:
            return
        kept = {slot_of(record.signed): None for record in topic.records()}
        on_disk = [slot for of_topic, slot in self._durable.records if of_topic == topic.name]
        gone = [DropRecord(topic.name, slot) for slot in on_disk if slot not in kept]
        if gone:
            self._outbox.persist(*gone)

    def _begin_anew(self, topic: str, damaged: list[Write]) -> None:
        """Drop corrupted records and reset the topic's frontiers, so that anti-entropy fetches whatever was
        lost.
        """
        cells = f"{FRONTIER_CELL_PREFIX}{topic}/"
        damaged += [DropCell(name) for name in self._durable.cells if name.startswith(cells)]
        if self._own.current(topic) is not None:
            self._own.renew(topic)
            damaged.append(self._own.cell(topic))
        self._outbox.persist(*damaged)
        text = f"Damaged records of {topic} on this disk were dropped; other nodes may have them."
        self._outbox.notify("records_damaged", text, node=self.identity.node)

    def _restore_frontiers(self, topic: Topic) -> None:
        for held in topic.logs():
            value = self._durable.cells.get(_frontier_cell(topic.name, held))
            own = self._own.current(topic.name)
            if own is not None and self._own.is_current(held.log):
                held.advance(0, own.number)
            elif value is not None:
                held.advance(0, int.from_bytes(value))

    def judge_authors(self, known: Callable[[NodeId], bool]) -> None:
        """From now on, limit the total size of the records whose author `known` returns False for."""
        self._allowances.judge_authors(known)

    def bound_members(self, nodes_of_member: Callable[[NodeId], Sequence[NodeId]], bytes_max: int) -> None:
        """From now on, limit the records of all nodes of one member to `bytes_max` in total.

        Args:
            nodes_of_member: Returns the nodes that share a quota with the given node.
        """
        self._allowances.bound_members(nodes_of_member, bytes_max)

    def weigh_anew(self) -> None:
        """Request records of over-quota authors again, because quotas were regrouped or space was freed."""
        self._full.clear()

    def opened(self, topics: Sequence[str] | None = None) -> None:
        """Allow writes to `topics`, or to all topics if None.

        Called after the first session or its timeout.
        """
        for topic in self._topics if topics is None else topics:
            self._writable[topic] = None

    def writable(self, topic: str) -> bool:
        """Return whether this node may write to `topic`.

        It may not while its disk is full, or after a start until it has synchronized, which avoids forking
        its own log.
        """
        return topic in self._writable and not self._outbox.disk_full

    # Reading: views.RecordsView.

    def winner(self, topic: str, key: Key) -> Record | None:
        concurrent = self.concurrent(topic, key)
        return concurrent[0] if concurrent else None

    def concurrent(self, topic: str, key: Key) -> tuple[Record, ...]:
        return tuple(undominated(self._topic(topic).versions(key)))

    def versions(self, topic: str, key: Key) -> tuple[Record, ...]:
        return tuple(self._topic(topic).versions(key))

    def keys(self, topic: str, kind: str) -> tuple[Key, ...]:
        return self._topic(topic).keys(kind)

    def all_records(self, topic: str) -> tuple[Record, ...]:
        return tuple(self._topic(topic).records())

    def contents(self, topic: str) -> bytes:
        return self._topic(topic).contents()

    def holds(self, signed: SignedRecord) -> Record | None:
        """Return the stored record with exactly these bytes, or None if there is none."""
        try:
            record = parse_shaped(signed, self._config)
        except ValueError:
            return None
        held = self._by_name.get(log_name(record.log))
        return held.record(record.digest) if held is not None and record.digest in held else None

    def complete(self, topic: str, after: Mapping[Log, int]) -> list[tuple[Log, int, list[Record]]]:
        """Return (log, frontier, new records) for each log whose frontier is beyond its position in `after`.

        The records lie between that position, 0 by default, and the frontier, in sequence order.
        """
        return [
            (held.log, held.frontier, held.stretch(after.get(held.log, 0), held.frontier))
            for held in self._topic(topic).logs()
            if held.frontier > after.get(held.log, 0)
        ]

    def highest_of(self, nodes: Sequence[NodeId]) -> tuple[tuple[bytes, int], ...]:
        """Return (log name, highest stored record number) for all logs of `nodes` in all topics."""
        return tuple(
            (held.name, held.highest)
            for topic in self._topics.values()
            for held in topic.logs()
            if held.log.node in nodes
        )

    def families(self, topic: str, nodes: Sequence[NodeId]) -> dict[bytes, int]:
        """Return how many bytes of records `nodes` have in each subject family of `topic` (see
        `RecordQuota`).
        """
        found: Counter[bytes] = Counter()
        for held in self._topic(topic).logs():
            if held.log.node in nodes:
                found.update(held.family_sizes)
        return found

    def unended(self, topic: str) -> list[bytes]:
        """Return the sorted subject families in which a new tombstone of this node would supersede
        records.
        """
        own = [held for held in self._topic(topic).logs() if self._own.is_current(held.log)]
        return sorted(family for held in own for family in held.family_sizes)

    # Writing.

    def write(
        self,
        topic: str,
        items: Sequence[tuple[Key, bytes]],
        now: Instant,
        then: Then | None = None,
        again: Sequence[Record] = (),
    ) -> tuple[list[Record], int]:
        """Sign, store and persist one record for each (key, body) item.

        Args:
            on_persisted: Called with the outcome of the disk write.
            reissued: Records that the first items repeat. Each such item takes its original's timestamp and
                causal position, so it wins no conflict that the original lost.
        Returns:
            The new records, and the id of their `Persist` effect.
        Raises:
            CollaError: `not_ready` if the topic is not writable yet, `too_large` for an oversized body, or
                `quota_reached`.
        """
        if not self.writable(topic):
            raise CollaError(
                "not_ready",
                "This node has just started and has met nobody yet.",
                "Try again in a few seconds.",
            )
        bytes_max = min(self._config.body_bytes_max, self._topic(topic).quota.body_bytes_max)
        for key, body in items:
            if len(body) > bytes_max:
                limit = f"It may have {bytes_max} bytes at most."
                raise CollaError("too_large", f"The record {key.kind!r} is too large.", limit)
        self._check_quota(topic, items)
        merge = _Merge()
        records = [
            self._write_one(topic, key, body, now, merge, again[nth : nth + 1])
            for nth, (key, body) in enumerate(items)
        ]
        persist_id = self._persist(merge, then)
        if persist_id is None:
            raise InvariantViolation("a write changed nothing")
        self._changes += [RecordChange(topic, key) for key in dict.fromkeys(key for key, _ in items)]
        return records, persist_id

    def _write_one(
        self, topic: str, key: Key, body: bytes, now: Instant, merge: _Merge, again: Sequence[Record]
    ) -> Record:
        held = self._topic(topic)
        log = self._own.log(topic)
        number = self._own.next_number(topic)
        if held.retention is not None:
            before = held.log_of(log).records()
            seen = held.retention.claim(before, len(body))
            # Timestamps in a stream increase along the log, even if the clock goes backward.
            stamp = next_stamp(before[-1:], now.wall_ms)
        else:
            versions = again or held.versions(key)
            seen = seen_of(versions, held.highest, self._config.seen_entries_max)
            stamp = again[0].stamp if again else next_stamp(versions, now.wall_ms)
        return self._sign(Payload(log, number, key, stamp, seen, body), merge)

    def _sign(self, payload: Payload, merge: _Merge) -> Record:
        record = sign_record(self.identity.group, self.identity.secret, payload)
        try:
            self._topic(payload.log.topic).validate(record)
        except ValueError as error:
            raise InvariantViolation(f"this node wrote a record that no node accepts: {error}") from error
        merge.own[payload.log.topic] = None
        self._apply(record, merge)
        return record

    def _check_quota(self, topic: str, items: Sequence[tuple[Key, bytes]]) -> None:
        """Raise `CollaError` if other nodes would drop these items as over quota.

        Existing subjects are exempt from the subject limit, since all of this node's subjects fit in one log.
        """
        held, me = self._topic(topic), self.identity.node
        new = held.new_subjects(me, [key.subject for key, _ in items])
        size = sum(len(body) + ENVELOPE_BYTES_MAX for _, body in items)
        own = self._own.current(topic)
        ending = all(held.ends_family(self._own.log(topic), key) for key, _ in items)
        fits = (
            (ending or not new or new + held.subjects_of(me, items[0][0].subject) <= held.quota.subjects_max)
            and (own.number if own is not None else 0) + len(items) <= held.quota.numbers_max
            and (
                ending or self._allowances.has_room(me, size + (self._allowances.reserve if new else 0), held)
            )
            and held.takes(self._own.log(topic))
            and topic not in self._worn
        )
        if not fits:
            raise CollaError(
                "quota_reached",
                f"This computer has written as much about {topic} as one computer may.",
                "Another computer of yours can go on. Many files fit under one name, as a folder.",
            )

    def acknowledged(self, log: LogId, number: int) -> None:
        """Record that another node durably stores record `number` of this node's log `log`."""
        self._own.acknowledged(log, number)

    def session_confirmed(self, topics: Sequence[str]) -> None:
        """Mark this node's logs in `topics` as fully replicated, after a session found a peer's records
        equal.
        """
        news = [topic for topic in topics if self._own.confirm_all(topic)]
        if news:
            self._outbox.persist(*[self._own.cell(topic) for topic in news])

    # Merging records from other nodes.

    def receive(
        self,
        signed: Sequence[SignedRecord],
        segments: Sequence[Segment] = (),
        topics: Sequence[str] | None = None,
    ) -> Received:
        """Verify, merge and persist records from another node. Invalid records are counted and raise no
        error.

        Args:
            segments: Log ranges whose live records are all in `signed`. The frontiers advance over them,
                unless a record fails verification.
            topics: The only topics to accept, or None for all.
        """
        merge = _Merge()
        admitted: list[Record] = []
        for one in signed:
            record = self._admit(one, topics, merge)
            if record is not None:
                admitted.append(record)
        for topic in self._forked(admitted):
            self._fork(topic, merge)
        for record in admitted:
            self._apply(record, merge)
        for segment in segments:
            held = self._by_name.get(segment.log)
            if held is not None and segment.log not in merge.spoiled and not merge.malformed:
                merge.touch(held)
                held.advance(segment.after, segment.through)
        self._persist(merge)
        changes = [RecordChange(topic, key) for topic, key in merge.changed]
        self._changes += changes
        return Received(changes, merge.rejected)

    def take_changes(self) -> tuple[RecordChange, ...]:
        """Return and clear the list of keys that were written or merged since the last call."""
        changes, self._changes = self._changes, []
        return tuple(changes)

    def _admit(self, signed: SignedRecord, topics: Sequence[str] | None, merge: _Merge) -> Record | None:
        """Decode and validate one record. Return None if it is already stored, superseded or rejected."""
        try:
            record = parse_shaped(signed, self._config)
        except ValueError:
            merge.malformed = True
            self._reject("malformed", merge)
            return None
        if self._is_old_news(record):
            return None
        fault = self._fault(record, topics)
        if fault == "":
            return record
        if fault == "over_quota":
            # The author is at fault, not the node that forwarded the record.
            self._note_excess(record.log.node)
            return None
        self._reject(fault, merge)
        if fault != "invalid_body":
            # The author signed the invalid body, so no peer has a better one and it must not block the
            # segment.
            merge.spoiled[log_name(record.log)] = None
        return None

    def _is_old_news(self, record: Record) -> bool:
        """Return whether the record would change nothing, so that signature verification can be skipped."""
        topic = self._topics.get(record.log.topic)
        held = None if topic is None else topic.find(record.log)
        if held is None or self._own.is_current(record.log):
            return held is not None and record.digest in held
        return record.digest in held or (record.number <= held.frontier and held.replaced(record))

    def _fault(self, record: Record, topics: Sequence[str] | None) -> str:
        """Return the code of the reason why the record cannot be stored, or "" if it can."""
        topic = self._topics.get(record.log.topic)
        node = record.log.node
        if topic is None or (topics is not None and record.log.topic not in topics):
            return "other_topic"
        if topic.quota.earliest_logs and not topic.takes(record.log):
            return "too_many_logs"
        if not verify(node, self.identity.group + record.signed.payload, record.signed.signature):
            return "bad_signature"
        if record.number > topic.quota.numbers_max or len(record.body) > topic.quota.body_bytes_max:
            return "over_quota"
        validity = self.quarantine.read(
            "the record", record.digest, lambda: _validity(topic, record), "invalid_body"
        )
        if validity:
            return validity
        if topic.ends_family(record.log, record.key):
            self.weigh_anew()
        elif not self._allowances.has_room(node, record.size, topic):
            self._full[node, topic.name] = None
            return "over_quota"
        return "" if self._allowances.take_unknown(record) else "unknown_author"

    def _reject(self, why: str, merge: _Merge) -> None:
        merge.rejected += 1
        self.rejections[why] = self.rejections.get(why, 0) + 1

    def _apply(self, record: Record, merge: _Merge) -> None:
        topic = self._topics[record.log.topic]
        if not self._make_room_for_log(topic, record.log, merge):
            return
        held = topic.log_of(record.log)
        self._by_name[held.name] = held
        if record.digest in held:
            return
        merge.touch(held)
        replaced = topic.add(record)
        if replaced is None:
            return
        if any(old.digest == record.digest for old in replaced):
            self._note_excess(record.log.node)
        slot = slot_of(record.signed)
        merge.stored[slot] = StoreRecord(topic.name, slot, record.signed)
        merge.changed[topic.name, record.key] = None
        for old in replaced:
            self._drop(topic, old, merge)

    def _make_room_for_log(self, topic: Topic, log: Log, merge: _Merge) -> bool:
        """Return whether `log` may be stored, evicting another log of the same author if necessary."""
        if not topic.takes(log):
            topic.shed = True
            self._note_excess(log.node)
            return False
        crowded_out = topic.make_room(log)
        if crowded_out is not None:
            held, records = crowded_out
            del self._by_name[held.name]
            merge.frontiers.pop(held.log, None)
            merge.dropped[held.name] = DropCell(_frontier_cell(topic.name, held))
            for record in records:
                self._drop(topic, record, merge)
            self._note_excess(log.node)
        return True

    def _note_excess(self, author: NodeId) -> None:
        """Count a record that was dropped as over quota, and warn once per author."""
        self.rejections["over_quota"] = self.rejections.get("over_quota", 0) + 1
        if author not in self._excessive:
            self._excessive[author] = None
            text = f"What {short(author)} wrote beyond its quota was dropped."
            self._outbox.notify("quota_exceeded", text, node=author)

    def _drop(self, topic: Topic, record: Record, merge: _Merge) -> None:
        slot = slot_of(record.signed)
        merge.dropped[slot] = DropRecord(topic.name, slot)
        merge.changed[topic.name, record.key] = None

    def _persist(self, merge: _Merge, then: Then | None = None) -> int | None:
        """Emit one `Persist` with all changes of this step and return its id, or None if nothing changed."""
        writes: list[Write] = []
        for slot, drop in merge.dropped.items():
            # A record that was added and dropped in the same step is never written.
            if merge.stored.pop(slot, None) is None:
                writes.append(drop)
        writes += merge.stored.values()
        for held, before in merge.frontiers.values():
            if held.frontier != before and not self._own.is_current(held.log):
                cell = _frontier_cell(held.log.topic, held)
                writes.append(StoreCell(cell, held.frontier.to_bytes(8)))
        writes += [self._own.cell(topic) for topic in merge.own]
        return self._outbox.persist(*writes, then=then) if writes else None

    # Forks, which occur when this node's disk is restored from an old copy.

    def _forked(self, records: Sequence[Record]) -> list[str]:
        """Return the topics in which `records` contain entries of this node's current log that it did not
        write.
        """
        topics: dict[str, None] = {}
        for record in records:
            if self._own.is_current(record.log):
                own = self._own.current(record.log.topic)
                held = self._topics[record.log.topic].find(record.log)
                strange = held is None or held.rival(record) or not held.replaced(record)
                if own is not None and (record.number > own.number or strange):
                    topics[record.log.topic] = None
        return list(topics)

    def _fork(self, topic: str, merge: _Merge) -> None:
        """Start a new log, and reissue the local branch's unconfirmed records in it.

        They keep their timestamps and version vectors, so they remain concurrent with the other branch.
        """
        own = self._own.current(topic)
        if own is None or topic in self._worn or self._outbox.disk_full:
            return
        if self._topic(topic).has_all_logs(self.identity.node):
            # This log has duplicate numbers and no further log is allowed, so the topic becomes read-only
            # here.
            self._worn[topic] = None
            return
        old_log = self._own.log(topic)
        held = self._topic(topic).find(old_log)
        branch = [] if held is None else held.stretch(own.confirmed, own.number)
        branch = [record for record in branch if record in self.concurrent(topic, record.key)]
        self._own.renew(topic)
        merge.own[topic] = None
        if held is not None:
            # Once a log is no longer the current own log, its frontier needs a local entry of its own.
            merge.frontiers[old_log] = (held, -1)
        for record in branch:
            log = self._own.log(topic)
            number = self._own.next_number(topic)
            self._sign(Payload(log, number, record.key, record.stamp, record.seen, record.body), merge)
        text = f"An old disk came back: {topic} has two branches, {len(branch)} records were kept beside."
        self._outbox.notify("log_forked", text, node=self.identity.node)

    # Queries for anti-entropy.

    @property
    def topics(self) -> tuple[str, ...]:
        """The registered topics, in registration order."""
        return tuple(self._topics)

    def fingerprint(self, topics: Sequence[str]) -> bytes:
        """Return a hash of the frontiers and live records of `topics`.

        Nodes with equal hashes are in sync.
        """
        return digest(b"".join(self._topic(topic).fingerprint() for topic in sorted(topics)))

    def summary(self, topics: Sequence[str], *, hashes: bool = False) -> tuple[Frontier, ...]:
        """Return the frontier of every log in `topics`, sorted by log name within each topic.

        With `hashes`, each frontier includes the hash of the log's content.
        """
        return tuple(
            Frontier(held.name, held.frontier, held.hash if hashes else b"")
            for topic in topics
            for held in self._topic(topic).logs()
        )

    def hash_of(self, log: bytes) -> bytes:
        """Return the content hash of the log named `log`, or b"" if the log is unknown."""
        held = self._by_name.get(log)
        return b"" if held is None else held.hash

    def gaps(self, theirs: Sequence[Frontier]) -> list[Segment]:
        """Return the log ranges that a peer has and this node lacks, judging by the peer's frontiers."""
        found = []
        for frontier in theirs:
            held = self._by_name.get(frontier.log)
            own = 0 if held is None else held.frontier
            if held is not None and (held.log.node, held.log.topic) in self._full:
                continue
            if own < frontier.number <= NUMBER_MAX:
                found.append(Segment(frontier.log, own, frontier.number))
        return found

    def segments(
        self, wanted: Sequence[Segment], topics: Sequence[str], bytes_max: int, records_max: int
    ) -> Segments:
        """Return the live records for as many of the `wanted` ranges, in order, as fit in the limits.

        The last range may be shortened. A range is empty if its log is unknown or not in `topics`. At least
        one record is returned if any exists.
        """
        segments: list[Segment] = []
        records: list[SignedRecord] = []
        for want in wanted:
            held = self._of_topics(want.log, topics)
            through = want.after if held is None else max(want.after, min(want.through, held.frontier))
            for record in () if held is None else held.stretch(want.after, through):
                if records and (record.size > bytes_max or len(records) >= records_max):
                    if record.number - 1 > want.after:
                        segments.append(Segment(want.log, want.after, record.number - 1))
                    return Segments(tuple(segments), tuple(records))
                records.append(record.signed)
                bytes_max -= record.size
            segments.append(Segment(want.log, want.after, through))
        return Segments(tuple(segments), tuple(records))

    def page(self, log: bytes, after: int, topics: Sequence[str]) -> Page:
        """Return one page of the inventory of the log named `log`, starting after record number `after`.

        The page is empty if the log is unknown or not in `topics`.
        """
        held = self._of_topics(log, topics)
        return (
            Page(after, b"", False) if held is None else held.page(after, self._config.inventory_entries_max)
        )

    def lacking(self, log: bytes, digests: Sequence[bytes]) -> list[bytes]:
        """Return those of `digests` that this node lacks in the log named `log`.

        Empty if its author is over quota.
        """
        held = self._by_name.get(log)
        if held is not None and (held.log.node, held.log.topic) in self._full:
            return []
        return [one for one in digests if held is None or one not in held]

    def chosen(
        self, log: bytes, digests: Sequence[bytes], topics: Sequence[str], bytes_max: int
    ) -> tuple[int, tuple[SignedRecord, ...]]:
        """Look up records of the log named `log` by digest, in order, up to about `bytes_max`.

        Returns:
            The number of digests processed, at least 1, and the stored records among them.
        """
        held = self._of_topics(log, topics)
        records: list[SignedRecord] = []
        for place, one in enumerate(digests):
            if held is None or one not in held:
                continue
            record = held.record(one)
            if records and record.size > bytes_max:
                return place, tuple(records)
            records.append(record.signed)
            bytes_max -= record.size
        return len(digests), tuple(records)

    def _topic(self, topic: str) -> Topic:
        found = self._topics.get(topic)
        if found is None:
            raise InvariantViolation(f"the topic {topic} is not registered")
        return found

    def _of_topics(self, log: bytes, topics: Sequence[str]) -> HeldLog | None:
        """Return the log named `log` if it is known and belongs to one of `topics`."""
        held = self._by_name.get(log)
        return held if held is not None and held.log.topic in topics else None


class Received(msgspec.Struct, frozen=True):
    """The result of merging a batch of records: the keys that changed, and the number of rejected records."""

    changes: list[RecordChange]
    rejected: int


class _Merge:
    """The changes of one step to the record set, collected until they are persisted."""

    def __init__(self) -> None:
        self.stored: dict[bytes, StoreRecord] = {}
        self.dropped: dict[bytes, DropRecord | DropCell] = {}
        self.changed: dict[tuple[str, Key], None] = {}
        self.frontiers: dict[Log, tuple[HeldLog, int]] = {}
        self.own: dict[str, None] = {}
        self.spoiled: dict[bytes, None] = {}
        self.malformed = False
        self.rejected = 0

    def touch(self, held: HeldLog) -> None:
        """Remember the log's frontier from before this step."""
        self.frontiers.setdefault(held.log, (held, held.frontier))


def _validity(topic: Topic, record: Record) -> str:
    try:
        topic.validate(record)
    except (ValueError, RecursionError):
        return "invalid_body"
    return ""


def claims_records(cell: str) -> bool:
    """Return whether a local entry tracks a log position, and so is invalid if records may have been lost."""
    return cell.startswith((OWN_CELL_PREFIX, FRONTIER_CELL_PREFIX))


def slot_of(signed: SignedRecord) -> bytes:
    """Return a record's key on disk, which is a hash of the record so that corruption can be detected."""
    return digest(signed.payload + signed.signature)[:DIGEST_BYTES]


def _frontier_cell(topic: str, held: HeldLog) -> str:
    return f"{FRONTIER_CELL_PREFIX}{topic}/{held.name.hex()}"


class OwnLog(msgspec.Struct, array_like=True):
    """One of this node's logs: its id, its last used number, and the number up to which peers are known to
    store it.
    """

    id: LogId
    number: int = 0
    confirmed: int = 0

    def cell(self, topic: str) -> StoreCell:
        """Return the write that persists this state as the own log of `topic`."""
        return StoreCell(OWN_CELL_PREFIX + topic, msgspec.msgpack.encode(self))


class OwnLogs:
    """This node's current log in each topic, with its sequence numbers and their replication state.

    If the record set receives records of an own log that this node did not write, its disk was restored from
    an old copy and the log has forked. The node then starts a new log and reissues its unconfirmed records
    there, so that both branches survive as concurrent changes. The caller persists each change with
    `to_write`.
    """

    def __init__(self, node: NodeId, rng: Random, durable: Durable) -> None:
        """Load the stored logs. A malformed entry is ignored, and its log is never written again."""
        self._node = node
        self._rng = rng
        self._logs: dict[str, OwnLog] = {}
        self._confirmed_ahead: dict[str, dict[int, None]] = {}
        self._confirmed_on_disk: dict[str, int] = {}
        for name, value in durable.cells.items():
            if name.startswith(OWN_CELL_PREFIX):
                self._restore(name.removeprefix(OWN_CELL_PREFIX), value)

    def _restore(self, topic: str, value: bytes) -> None:
        try:
            own = msgspec.msgpack.decode(value, type=OwnLog)
        except msgspec.DecodeError:
            return
        if len(own.id) == RANDOM_ID_BYTES and 0 <= own.confirmed <= own.number:
            self._logs[topic] = own
            self._confirmed_on_disk[topic] = own.confirmed

    def current(self, topic: str) -> OwnLog | None:
        """Return the state of this node's current log in `topic`, or None if it has none."""
        return self._logs.get(topic)

    def log(self, topic: str) -> Log:
        """Return this node's current log in `topic`, creating one if necessary."""
        own = self._logs.get(topic)
        if own is None:
            own = self.renew(topic)
        return Log(self._node, own.id, topic)

    def next_number(self, topic: str) -> int:
        """Allocate the next record number in this node's log in `topic`, which must exist."""
        own = self._logs[topic]
        own.number += 1
        return own.number

    def renew(self, topic: str) -> OwnLog:
        """Replace this node's current log in `topic` with a new, empty one."""
        own = self._logs[topic] = OwnLog(LogId(random_id(self._rng)))
        self._confirmed_ahead[topic] = {}
        return own

    def is_current(self, log: Log) -> bool:
        """Return whether `log` is the one that this node currently writes in its topic."""
        own = self._logs.get(log.topic)
        return own is not None and log.node == self._node and own.id == log.id

    def acknowledged(self, log: LogId, number: int) -> None:
        """Record that a peer stores record `number` of `log`.

        `confirmed` advances only over contiguous numbers.
        """
        for topic, own in self._logs.items():
            if own.id == log and own.confirmed < number <= own.number:
                ahead = self._confirmed_ahead.setdefault(topic, {})
                ahead[number] = None
                while own.confirmed + 1 in ahead:
                    own.confirmed += 1
                    del ahead[own.confirmed]

    def confirm_all(self, topic: str) -> bool:
        """Mark the whole own log of `topic` as stored by a peer.

        Return whether that still has to be persisted.
        """
        own = self._logs.get(topic)
        if own is None:
            return False
        own.confirmed = own.number
        self._confirmed_ahead[topic] = {}
        return self._confirmed_on_disk.get(topic, 0) != own.confirmed

    def cell(self, topic: str) -> StoreCell:
        """Return the write that persists the numbers of this node's log in `topic`."""
        self._confirmed_on_disk[topic] = self._logs[topic].confirmed
        return self._logs[topic].cell(topic)


class Allowances:
    """Limits the total size of stored records per member, with a small shared limit for unknown authors.

    Unlike `RecordQuota`, these limits depend on the order of arrival: an older, smaller record may fit where
    a newer one did not. They are a last resort against attempts to exhaust disk or memory. No limit applies
    until `limit_unknown_authors` and `limit_members` are called.
    """

    def __init__(self, topics: dict[str, Topic], unknown_bytes_max: int) -> None:
        self._topics = topics
        self._unknown_bytes_max = unknown_bytes_max
        self._knows_author: Callable[[NodeId], bool] | None = None
        self._unknown_bytes: dict[NodeId, int] = {}
        self._nodes_of_member: Callable[[NodeId], Sequence[NodeId]] = lambda node: (node,)
        self._member_bytes_max = ANY

    def judge_authors(self, known: Callable[[NodeId], bool]) -> None:
        """From now on, limit the total size of the records whose author `known` returns False for."""
        self._knows_author = known
        for topic in self._topics.values():
            for record in topic.records():
                self.take_unknown(record)

    def bound_members(self, nodes_of_member: Callable[[NodeId], Sequence[NodeId]], bytes_max: int) -> None:
        """From now on, limit the records of all nodes of one member to `bytes_max` in total."""
        self._nodes_of_member, self._member_bytes_max = nodes_of_member, bytes_max

    @property
    def reserve(self) -> int:
        """The part of a member's quota that is reserved for updating existing subjects."""
        return self._member_bytes_max // RESERVED

    def has_room(self, node: NodeId, size: int, where: Topic) -> bool:
        """Return whether the member who owns `node` may store `size` more bytes in the topic `target`."""
        topics = [one for one in self._topics.values() if one.quota.family_bytes == where.quota.family_bytes]
        if sum(topic.bytes_held for topic in topics) + size <= self._member_bytes_max:
            return True
        nodes = self._nodes_of_member(node)
        held = sum(topic.bytes_of.get(one, 0) for topic in topics for one in nodes)
        return held + size <= self._member_bytes_max

    def take_unknown(self, record: Record) -> bool:
        """Charge the record to the limit for unknown authors if its author is unknown.

        Return False if it does not fit.
        """
        known = self._knows_author
        if known is None or known(record.log.node):
            return True
        bytes_max = self._unknown_bytes_max
        if sum(self._unknown_bytes.values()) + record.size > bytes_max:
            still = {node: size for node, size in self._unknown_bytes.items() if not known(node)}
            self._unknown_bytes = still
        if sum(self._unknown_bytes.values()) + record.size > bytes_max:
            return False
        self._unknown_bytes[record.log.node] = self._unknown_bytes.get(record.log.node, 0) + record.size
        return True


class Quarantine:
    """Isolates exceptions from reading records, so that a poison record cannot crash the node (decision
    0021).

    Views read one item at a time through this class: a service, a path, a message or a membership fact. An
    exception is always a bug in colla, whatever the record contains. The item is then skipped as if its
    records were of an unknown kind. They are still stored and forwarded, and are read again after a change or
    an upgrade.

    The user is notified once, and the simulator treats that as an invariant violation. Without an outbox,
    exceptions propagate.
    """

    def __init__(self, outbox: Outbox | None = None) -> None:
        self._outbox = outbox
        self._told: dict[tuple[str, bytes], None] = {}

    def read(self, what: str, subject: bytes, reading: Callable[[], T], otherwise: T) -> T:
        """Return the result of `read`, or report the exception and return `default` if it raises.

        Args:
            description: The kind of item, such as "the name", for the report.
            subject: The id of the item.
        """
        try:
            return reading()
        except Exception as fault:
            if self._outbox is None:
                raise
            self._tell(self._outbox, what, subject, fault)
            return otherwise

    def _tell(self, outbox: Outbox, what: str, subject: bytes, fault: Exception) -> None:
        if (what, subject) in self._told or len(self._told) >= TOLD_MAX:
            return
        self._told[what, subject] = None
        why = f"{type(fault).__name__}: {fault}"[:200]
        records = f"Records about {what} {short(subject)} are passed over"
        outbox.notify("record_quarantined", f"{records}, since colla fails to read them ({why}).")


NO_QUARANTINE = Quarantine()
