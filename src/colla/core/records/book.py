"""The records that this node holds, and the only place where they change.

Owns: every topic's logs, frontiers and own numbers, in memory and (through `Persist`) on the disk.

Invariants:
- What is held is a pure function of the set of records ever received, in whatever order, however often.
- Nothing unverified is held; nothing is signed under a number that was signed before.
- Every change of a step leaves in one `Persist`, all or none, ahead of what tells others about it.
- Nothing is held beyond the quotas of its author.
- A slot on the disk is the hash of the record in it, so that damage is seen when the node starts: then the frontiers of the
  topic begin anew and sessions bring back what was lost.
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
"""Of what a member may fill, one part of so many is left for changing what there is already."""
TOLD_MAX = 256
"""Of more matters in quarantine nobody is told any more."""

T = TypeVar("T")


class RecordBook:
    """Implements `views.RecordsView`, and answers what sessions ask. Topics must be registered before use."""

    def __init__(
        self, identity: Identity, config: RecordConfig, rng: Random, outbox: Outbox, durable: Durable
    ) -> None:
        self.identity = identity
        self.quarantine = Quarantine(outbox)
        self.rejections: dict[str, int] = {}
        """How many records were not taken, by the reason."""
        self._config = config
        self._outbox = outbox
        self._durable = durable
        self._topics: dict[str, Topic] = {}
        self._by_name: dict[bytes, HeldLog] = {}
        self._own = OwnLogs(identity.node, rng, durable)
        self._writable: dict[str, None] = {}
        self._allowances = Allowances(self._topics, config.unknown_authors_bytes_max)
        self._full: dict[tuple[NodeId, str], None] = {}
        """Authors of whom no more is taken in a topic: their members fill more than they may."""
        self._excessive: dict[NodeId, None] = {}
        """Authors of whose excess people were told."""
        self._worn: dict[str, None] = {}
        self._changes: list[RecordChange] = []
        """Topics whose own log had two branches, and there may be no other."""

    # Topics and the start.

    def register(
        self,
        topic: str,
        validate: Validate,
        tombstone: str = "",
        retention: Retention | None = None,
        quota: Quota = UNBOUNDED,
    ) -> None:
        """Hold records of `topic`, restoring what the disk has of it. With `retention` it is a stream.

        `validate` raises `ValueError` for a body that breaks the topic's rules; it must be pure and let bodies
        of unknown kinds pass. A record of the kind `tombstone` replaces all earlier ones of its subject in
        its log.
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
        """Hold a record of the disk; False when it is damaged."""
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
        """Another version of colla may have kept more of a stream, or of an author, than this one does."""
        if topic.retention is None and not topic.shed:
            return
        kept = {slot_of(record.signed): None for record in topic.records()}
        on_disk = [slot for of_topic, slot in self._durable.records if of_topic == topic.name]
        gone = [DropRecord(topic.name, slot) for slot in on_disk if slot not in kept]
        if gone:
            self._outbox.persist(*gone)

    def _begin_anew(self, topic: str, damaged: list[Write]) -> None:
        """Records on the disk are damaged, nobody knows which: claim nothing, so that sessions bring them back."""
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
        """From now on, records of authors that `known` denies are held within a bound only."""
        self._allowances.judge_authors(known)

    def bound_members(self, nodes_of_member: Callable[[NodeId], Sequence[NodeId]], bytes_max: int) -> None:
        """From now on, of the nodes that belong to one member no more is held than that, all together."""
        self._allowances.bound_members(nodes_of_member, bytes_max)

    def weigh_anew(self) -> None:
        """Allowances are shared otherwise, or emptied: there may be room again for who had none."""
        self._full.clear()

    def opened(self, topics: Sequence[str] | None = None) -> None:
        """A session over these topics (None: all) is complete, or nobody was there in time: writing is allowed."""
        for topic in self._topics if topics is None else topics:
            self._writable[topic] = None

    def writable(self, topic: str) -> bool:
        """Whether this node may write: after a start it first meets somebody, lest it fork its own log."""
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
        """The record as held, if these bytes are."""
        try:
            record = parse_shaped(signed, self._config)
        except ValueError:
            return None
        held = self._by_name.get(log_name(record.log))
        return held.record(record.digest) if held is not None and record.digest in held else None

    def complete(self, topic: str, after: Mapping[Log, int]) -> list[tuple[Log, int, list[Record]]]:
        """Of each log whose frontier is beyond `after` (0 where it is not named): its name, the frontier, and the
        records between the two in number order.
        """
        return [
            (held.log, held.frontier, held.stretch(after.get(held.log, 0), held.frontier))
            for held in self._topic(topic).logs()
            if held.frontier > after.get(held.log, 0)
        ]

    def highest_of(self, nodes: Sequence[NodeId]) -> tuple[tuple[bytes, int], ...]:
        """All logs of these nodes in every topic, by name, and the highest number held of each."""
        return tuple(
            (held.name, held.highest)
            for topic in self._topics.values()
            for held in topic.logs()
            if held.log.node in nodes
        )

    def families(self, topic: str, nodes: Sequence[NodeId]) -> dict[bytes, int]:
        """How many bytes these nodes have written of each family of subjects (see `Quota`)."""
        found: Counter[bytes] = Counter()
        for held in self._topic(topic).logs():
            if held.log.node in nodes:
                found.update(held.family_sizes)
        return found

    def unended(self, topic: str) -> list[bytes]:
        """The families of which a tombstone that this node wrote now would replace something, sorted."""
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
        """Sign and hold one record per item; returns them and the id of their `Persist`.

        The first items say `again` what those records say: each takes its record's place, and beats nothing that that did not.

        Raises `CollaError` `not_ready` before the node may write, `too_large` for a body beyond the bound,
        `quota_reached` when this node has written as much as one may.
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
            # The stamps of a stream grow along the log, whatever the clock does.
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
        """Raise `CollaError` when other nodes would drop what this one is about to write.

        What it wrote before it can always change: all its subjects together fit one log.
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
        """Another node holds that record of ours."""
        self._own.acknowledged(log, number)

    def session_confirmed(self, topics: Sequence[str]) -> None:
        """A session found another node's records equal to ours: all of our logs are known elsewhere."""
        news = [topic for topic in topics if self._own.confirm_all(topic)]
        if news:
            self._outbox.persist(*[self._own.cell(topic) for topic in news])

    # Merging what others give.

    def receive(
        self,
        signed: Sequence[SignedRecord],
        segments: Sequence[Segment] = (),
        topics: Sequence[str] | None = None,
    ) -> Received:
        """Verify, merge and persist records from elsewhere. Bad ones are counted, never raised.

        If they are all the live records of some `segments`, frontiers move; a segment with a record that does not verify
        moves nothing. Records of other topics than `topics` (None: any) are rejected.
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
        """What was written or merged since the last call."""
        changes, self._changes = self._changes, []
        return tuple(changes)

    def _admit(self, signed: SignedRecord, topics: Sequence[str] | None, merge: _Merge) -> Record | None:
        """One record, decoded and judged; None when it changes nothing: known, replaced or rejected."""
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
            # Its author is to blame, not whoever passes it on.
            self._note_excess(record.log.node)
            return None
        self._reject(fault, merge)
        if fault != "invalid_body":
            # An invalid body was signed by its author: nobody can mend it, so it holds no segment up.
            merge.spoiled[log_name(record.log)] = None
        return None

    def _is_old_news(self, record: Record) -> bool:
        """Whether the record changes nothing, so that its signature need not be verified."""
        topic = self._topics.get(record.log.topic)
        held = None if topic is None else topic.find(record.log)
        if held is None or self._own.is_current(record.log):
            return held is not None and record.digest in held
        return record.digest in held or (record.number <= held.frontier and held.replaced(record))

    def _fault(self, record: Record, topics: Sequence[str] | None) -> str:
        """Why the record cannot be held; empty when it can."""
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
        """Whether the log may be held; another one of its author may have to go for it."""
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
        """Count what was dropped, and tell people once who has written more than one may."""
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
        """Put all that the step changed into one `Persist`; None when nothing changed."""
        writes: list[Write] = []
        for slot, drop in merge.dropped.items():
            # What came and went within one step never reaches the disk.
            if merge.stored.pop(slot, None) is None:
                writes.append(drop)
        writes += merge.stored.values()
        for held, before in merge.frontiers.values():
            if held.frontier != before and not self._own.is_current(held.log):
                cell = _frontier_cell(held.log.topic, held)
                writes.append(StoreCell(cell, held.frontier.to_bytes(8)))
        writes += [self._own.cell(topic) for topic in merge.own]
        return self._outbox.persist(*writes, then=then) if writes else None

    # Forks: an old copy of this node's disk came back.

    def _forked(self, records: Sequence[Record]) -> list[str]:
        """The topics whose present own log has, among `records`, ones that this node did not write."""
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
        """Open a new log and say again there what our branch says and nobody had confirmed.

        With the stamp and the `seen` that it had, so that it stays concurrent to the other branch.
        """
        own = self._own.current(topic)
        if own is None or topic in self._worn or self._outbox.disk_full:
            return
        if self._topic(topic).has_all_logs(self.identity.node):
            # Numbers of this log were given out twice, and there is no other: it is not written to any more.
            self._worn[topic] = None
            return
        old_log = self._own.log(topic)
        held = self._topic(topic).find(old_log)
        branch = [] if held is None else held.stretch(own.confirmed, own.number)
        branch = [record for record in branch if record in self.concurrent(topic, record.key)]
        self._own.renew(topic)
        merge.own[topic] = None
        if held is not None:
            # The frontier of a log that is not (any more) the own one has a cell of its own.
            merge.frontiers[old_log] = (held, -1)
        for record in branch:
            log = self._own.log(topic)
            number = self._own.next_number(topic)
            self._sign(Payload(log, number, record.key, record.stamp, record.seen, record.body), merge)
        text = f"An old disk came back: {topic} has two branches, {len(branch)} records were kept beside."
        self._outbox.notify("log_forked", text, node=self.identity.node)

    # Comparing with others: what sessions ask.

    @property
    def topics(self) -> tuple[str, ...]:
        """The registered topics, in the order of their registration."""
        return tuple(self._topics)

    def fingerprint(self, topics: Sequence[str]) -> bytes:
        """A hash over frontiers and live records of these topics: equal ones need no session."""
        return digest(b"".join(self._topic(topic).fingerprint() for topic in sorted(topics)))

    def summary(self, topics: Sequence[str], *, hashes: bool = False) -> tuple[Frontier, ...]:
        """All frontiers of these topics, with the logs' hashes if asked for. Sorted by name within a topic."""
        return tuple(
            Frontier(held.name, held.frontier, held.hash if hashes else b"")
            for topic in topics
            for held in self._topic(topic).logs()
        )

    def hash_of(self, log: bytes) -> bytes:
        """The hash of the log of that name; empty when it is unknown."""
        held = self._by_name.get(log)
        return b"" if held is None else held.hash

    def gaps(self, theirs: Sequence[Frontier]) -> list[Segment]:
        """What a peer with these frontiers has and we lack, as far as frontiers tell."""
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
        """The live records of a prefix of `wanted`, within the budget; the last segment may end earlier.

        Of a log that is unknown here, or of no topic of `topics`, the segment comes back empty. At least one
        record is given, when there is one.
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
        """A page of the inventory of the log of that name; empty when it is unknown or of no such topic."""
        held = self._of_topics(log, topics)
        return (
            Page(after, b"", False) if held is None else held.page(after, self._config.inventory_entries_max)
        )

    def lacking(self, log: bytes, digests: Sequence[bytes]) -> list[bytes]:
        """Which of these digests of records of the log are not held."""
        held = self._by_name.get(log)
        if held is not None and (held.log.node, held.log.topic) in self._full:
            return []
        return [one for one in digests if held is None or one not in held]

    def chosen(
        self, log: bytes, digests: Sequence[bytes], topics: Sequence[str], bytes_max: int
    ) -> tuple[int, tuple[SignedRecord, ...]]:
        """The held ones of a prefix of these digests of a log, and how long the prefix is (at least 1)."""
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
        """The log of that name, if it is known and of one of the topics."""
        held = self._by_name.get(log)
        return held if held is not None and held.log.topic in topics else None


class Received(msgspec.Struct, frozen=True):
    """What came of a batch: the keys that changed, and how many records were rejected."""

    changes: list[RecordChange]
    rejected: int


class _Merge:
    """What one step does to the book, until it is persisted."""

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
        """Remember the log's frontier as it was before this step."""
        self.frontiers.setdefault(held.log, (held, held.frontier))


def _validity(topic: Topic, record: Record) -> str:
    try:
        topic.validate(record)
    except (ValueError, RecursionError):
        return "invalid_body"
    return ""


def claims_records(cell: str) -> bool:
    """Whether the cell of that name says which records are held: it counts no more where some of them may be lost."""
    return cell.startswith((OWN_CELL_PREFIX, FRONTIER_CELL_PREFIX))


def slot_of(signed: SignedRecord) -> bytes:
    """Where a record stands on the disk: a hash over it, so that damage shows."""
    return digest(signed.payload + signed.signature)[:DIGEST_BYTES]


def _frontier_cell(topic: str, held: HeldLog) -> str:
    return f"{FRONTIER_CELL_PREFIX}{topic}/{held.name.hex()}"


class OwnLog(msgspec.Struct, array_like=True):
    """One own log: its id, the last number given out, and up to which number others are known to hold it."""

    id: LogId
    number: int = 0
    confirmed: int = 0

    def cell(self, topic: str) -> StoreCell:
        """The write that makes it durable."""
        return StoreCell(OWN_CELL_PREFIX + topic, msgspec.msgpack.encode(self))


class OwnLogs:
    """This node's own logs, one a topic: the numbers that it gave out, and what of them is known elsewhere.

    When the book meets records of an own log which this node did not write, an old copy of its disk has come back: the log has
    two branches. The node opens a new log, and says again there what its own branch says and nobody had confirmed, so that both
    branches live on as concurrent changes. Every change here is made durable by the cell that `cell` gives.
    """

    def __init__(self, node: NodeId, rng: Random, durable: Durable) -> None:
        """A malformed cell counts as none: the log that it named is not written to any more."""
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
        return self._logs.get(topic)

    def log(self, topic: str) -> Log:
        """The log to write to; a fresh one when there is none yet."""
        own = self._logs.get(topic)
        if own is None:
            own = self.renew(topic)
        return Log(self._node, own.id, topic)

    def next_number(self, topic: str) -> int:
        """The number of the next record. The log must exist."""
        own = self._logs[topic]
        own.number += 1
        return own.number

    def renew(self, topic: str) -> OwnLog:
        """Open a fresh log in place of the present one."""
        own = self._logs[topic] = OwnLog(LogId(random_id(self._rng)))
        self._confirmed_ahead[topic] = {}
        return own

    def is_current(self, log: Log) -> bool:
        own = self._logs.get(log.topic)
        return own is not None and log.node == self._node and own.id == log.id

    def acknowledged(self, log: LogId, number: int) -> None:
        """Another node holds that record of ours. `confirmed` grows only without gaps."""
        for topic, own in self._logs.items():
            if own.id == log and own.confirmed < number <= own.number:
                ahead = self._confirmed_ahead.setdefault(topic, {})
                ahead[number] = None
                while own.confirmed + 1 in ahead:
                    own.confirmed += 1
                    del ahead[own.confirmed]

    def confirm_all(self, topic: str) -> bool:
        """Another node holds all of our log; returns whether the disk does not say so yet."""
        own = self._logs.get(topic)
        if own is None:
            return False
        own.confirmed = own.number
        self._confirmed_ahead[topic] = {}
        return self._confirmed_on_disk.get(topic, 0) != own.confirmed

    def cell(self, topic: str) -> StoreCell:
        """The write that makes the log's numbers durable."""
        self._confirmed_on_disk[topic] = self._logs[topic].confirmed
        return self._logs[topic].cell(topic)


class Allowances:
    """How many bytes of whose records are held: of each member within a bound, of unknown authors within a small one.

    Sizes have no order that would hold whatever becomes known later (an older, smaller record would fit where a newer one did
    not), as `Quota` needs it. So both bounds depend on what came first, and are the last resort against who fills disks and
    memories. Nobody is bounded before `judge_authors` and `bound_members` were called.
    """

    def __init__(self, topics: dict[str, Topic], unknown_bytes_max: int) -> None:
        self._topics = topics
        self._unknown_bytes_max = unknown_bytes_max
        self._knows_author: Callable[[NodeId], bool] | None = None
        self._unknown_bytes: dict[NodeId, int] = {}
        self._nodes_of_member: Callable[[NodeId], Sequence[NodeId]] = lambda node: (node,)
        self._member_bytes_max = ANY

    def judge_authors(self, known: Callable[[NodeId], bool]) -> None:
        """From now on, records of authors that `known` denies are taken within a bound only."""
        self._knows_author = known
        for topic in self._topics.values():
            for record in topic.records():
                self.take_unknown(record)

    def bound_members(self, nodes_of_member: Callable[[NodeId], Sequence[NodeId]], bytes_max: int) -> None:
        """From now on, of the nodes that belong to one member no more is taken than that, all together."""
        self._nodes_of_member, self._member_bytes_max = nodes_of_member, bytes_max

    @property
    def reserve(self) -> int:
        """Of what a member may fill so much is left for changing what there is already."""
        return self._member_bytes_max // RESERVED

    def has_room(self, node: NodeId, size: int, where: Topic) -> bool:
        """Whether the member of that node may fill so many bytes more there."""
        topics = [one for one in self._topics.values() if one.quota.family_bytes == where.quota.family_bytes]
        if sum(topic.bytes_held for topic in topics) + size <= self._member_bytes_max:
            return True
        nodes = self._nodes_of_member(node)
        held = sum(topic.bytes_of.get(one, 0) for topic in topics for one in nodes)
        return held + size <= self._member_bytes_max

    def take_unknown(self, record: Record) -> bool:
        """Count the record against the bound if its author is unknown; False when there is no room for it."""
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
    """A record that breaks whoever reads it costs its own matter only, never the node (decision 0021).

    Views are made of many small readings: one service, one path, one message, one fact about the membership. Each goes through
    here. When a reading raises, which is a fault of colla whatever the record holds, that matter is passed over as if its
    records were of an unknown kind: they stay held, are handed on, and are read again when something changes or another version
    starts. People are told once. A simulation takes such a notice for a violation.

    Without an outbox there is nobody to tell: then faults are raised.
    """

    def __init__(self, outbox: Outbox | None = None) -> None:
        self._outbox = outbox
        self._told: dict[tuple[str, bytes], None] = {}

    def read(self, what: str, subject: bytes, reading: Callable[[], T], otherwise: T) -> T:
        """What `reading` returns, or `otherwise` when it raises. `what` names the sort of matter to people."""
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
