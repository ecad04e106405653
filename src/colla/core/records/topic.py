"""One topic as a node holds it: its logs, which of their records are live, and how much of them is kept.

What is held follows from the set of records ever received, in whatever order they came, and from no clock. Two relations say
which record is the later word on its key. Both are read from what authors *said they knew* (`seen`):

- *replaces*, within one log: a record replaces an earlier one of its key that its author had seen, and a tombstone replaces
  everything earlier about its subject. What is replaced is not kept. The relation is transitive, because a record's `seen`
  of its own log is below its own number.
- *dominates*, between logs: a record that had seen another is a later word on the key. Dominated records are kept, since
  merging cannot judge whether the later word had the authority to be spoken; views judge that.

Of the undominated records of a key the winner is the one with the later stamp, then the higher log id.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Sequence

import msgspec

from colla.core.contract.bounds import QuotaConfig, RecordConfig
from colla.model.ids import KEY_BYTES, RANDOM_ID_BYTES, LogId, NodeId, digest
from colla.model.record import Key, Log, Record, Seen, SignedRecord, Stamp, parse_record

NUMBER_MAX = 2**53
WALL_MS_MAX = 2**48
COUNTER_MAX = 2**32
"""Bounds of what a record may carry, so that no peer can make arithmetic overflow on another's node."""
TOPIC_CHARS_MAX = 32
KIND_CHARS_MAX = 32
SUBJECT_BYTES_MAX = 64
ENVELOPE_BYTES_MAX = 4096
"""A payload's length beyond its body: names, key, stamp and the longest `seen`."""
NAME_BYTES = 16
DIGEST_BYTES = 16
NUMBER_BYTES = 8
ENTRY_BYTES = NUMBER_BYTES + DIGEST_BYTES
ANY = NUMBER_MAX
"""As a bound: none."""

_encoder = msgspec.msgpack.Encoder()

Validate = Callable[[Record], None]


class Topic:
    """All logs of one topic, and an index by key over them.

    `validate` raises `ValueError` for a body that breaks the topic's rules.
    """

    def __init__(
        self,
        name: str,
        validate: Validate,
        tombstone: str,
        config: RecordConfig,
        retention: Retention | None,
        quota: Quota,
    ) -> None:
        self.name = name
        self.validate = validate
        self.retention = retention
        self.quota = quota
        self.bytes_of: dict[NodeId, int] = {}
        """What is held of each author."""
        self.bytes_held = 0
        self.shed = False
        """Whether anything was beyond the quota."""
        self._tombstone = tombstone
        self._config = config
        self._logs: dict[Log, HeldLog] = {}
        self._sorted: tuple[HeldLog, ...] = ()
        self._by_key: dict[Key, list[Record]] = {}
        self._by_kind: dict[str, dict[Key, None]] = {}
        self._highest: dict[LogId, int] = {}
        self._logs_of: dict[NodeId, list[HeldLog]] = {}
        self._contents: bytes | None = None

    def find(self, log: Log) -> HeldLog | None:
        return self._logs.get(log)

    def logs(self) -> Sequence[HeldLog]:
        """All logs, sorted by name."""
        if len(self._sorted) != len(self._logs):
            self._sorted = tuple(sorted(self._logs.values(), key=lambda held: held.name))
        return self._sorted

    def log_of(self, log: Log) -> HeldLog:
        """The log, made when it is new."""
        held = self._logs.get(log)
        if held is None:
            held = self._logs[log] = HeldLog(
                log, self._tombstone, self._config.ahead_numbers_max, self.retention, self.quota
            )
            self._logs_of.setdefault(log.node, []).append(held)
        return held

    def has_all_logs(self, node: NodeId) -> bool:
        """Whether as many logs of that node are held as one may have."""
        return len(self._logs_of.get(node, ())) >= self._config.logs_per_node_max

    def subjects_of(self, node: NodeId, like: bytes) -> int:
        """How many subjects of the family of that one all logs of that node are about, together."""
        logs = self._logs_of.get(node, ())
        if len(logs) == 1:
            return len(logs[0].subjects(like))
        return len({subject for held in logs for subject in held.subjects(like)})

    def new_subjects(self, node: NodeId, subjects: Sequence[bytes]) -> int:
        """How many of these no log of that node is about."""
        logs = self._logs_of.get(node, ())
        return sum(not any(one in held.subjects(one) for held in logs) for one in dict.fromkeys(subjects))

    def ends_family(self, log: Log, key: Key) -> bool:
        """Whether a record of that key would make room in the log: no quota stands in its way."""
        held = self._logs.get(log)
        return key.kind == self._tombstone and held is not None and key.subject in held.family_sizes

    def takes(self, log: Log) -> bool:
        """Whether a record of that log can be held as far as the number of its author's logs goes."""
        if log in self._logs or not self.has_all_logs(log.node):
            return True
        return not self.quota.earliest_logs and log_name(log) < self._last_of(log.node).name

    def make_room(self, log: Log) -> tuple[HeldLog, list[Record]] | None:
        """The log of the same author that goes for this one, which `takes` lets in, and what it held."""
        if log in self._logs or not self.has_all_logs(log.node):
            return None
        last = self._last_of(log.node)
        records = last.records()
        for record in records:
            self._forget(record)
        del self._logs[last.log]
        self._logs_of[log.node].remove(last)
        self._sorted = ()
        self._contents = None
        self.shed = True
        return last, records

    def _last_of(self, node: NodeId) -> HeldLog:
        return max(self._logs_of[node], key=lambda held: held.name)

    def highest(self, log: LogId) -> int:
        """The greatest number known of the logs with that id; 0 when there is none."""
        return self._highest.get(log, 0)

    def add(self, record: Record) -> list[Record] | None:
        """Hold the record; returns what is held no more, which may be the record itself when it is beyond the quota.

        None when it is replaced itself: only its number counts.
        """
        held = self.log_of(record.log)
        if held.replaced(record):
            held.note(record.number)
            return None
        # One name of a log for all its records: a stream holds many of them, and most of each is its envelope.
        content = msgspec.structs.replace(record.content, log=held.log)
        record = Record(record.signed, content, record.digest)
        replaced = held.add(record)
        self._by_key.setdefault(record.key, []).append(record)
        self._weigh(record, 1)
        if self.retention is None:
            self._by_kind.setdefault(record.key.kind, {})[record.key] = None
        for old in replaced:
            self._forget(old)
        self.shed = self.shed or any(old.digest == record.digest for old in replaced)
        self._highest[record.log.id] = max(record.number, self.highest(record.log.id))
        self._contents = None
        return replaced

    def versions(self, key: Key) -> list[Record]:
        """Every held record of the key, sorted by (log, number)."""
        return sorted(self._by_key.get(key, ()), key=_place)

    def keys(self, kind: str) -> tuple[Key, ...]:
        """All keys of that kind; of a stream none are counted."""
        return tuple(sorted(self._by_kind.get(kind, ())))

    def records(self) -> list[Record]:
        """Every held record, sorted by (log, number)."""
        return [record for log in sorted(self._logs) for record in self._logs[log].records()]

    def contents(self) -> bytes:
        """A hash over all held records."""
        if self._contents is None:
            self._contents = digest(b"".join(held.name + held.hash for held in self.logs() if len(held)))
        return self._contents

    def fingerprint(self) -> bytes:
        """A hash over all held records and all frontiers."""
        parts = [held.name + held.frontier.to_bytes(8) + held.hash for held in self.logs()]
        return digest(self.name.encode() + b"".join(parts))

    def _weigh(self, record: Record, sign: int) -> None:
        size = sign * record.size
        self.bytes_held += size
        self.bytes_of[record.log.node] = self.bytes_of.get(record.log.node, 0) + size

    def _forget(self, record: Record) -> None:
        self._weigh(record, -1)
        same_key = self._by_key[record.key]
        same_key.remove(record)
        if not same_key:
            del self._by_key[record.key]
            self._by_kind.get(record.key.kind, {}).pop(record.key, None)


class HeldLog:
    """The live records of one log, its frontier, and the numbers that came ahead of it.

    `tombstone` is the kind that eliminates its subject, or empty; `retention` makes it the log of a stream.

    Invariants:
    - What is held is exactly what no other record of the log ever given to it replaces, but for what is beyond the quota.
    - Everything live at or below the frontier is held, as far as peers told the truth: a record ahead of a gap is applied at
      once and moves no frontier.
    - The last record of a log is always held, so a frontier is never above the greatest number held.
    - Of a stream nothing at or below the floor is held, and the frontier is never below the floor.
    """

    def __init__(
        self,
        log: Log,
        tombstone: str,
        ahead_numbers_max: int,
        retention: Retention | None,
        quota: Quota,
    ) -> None:
        self.log = log
        self.name = log_name(log)
        self._complete = 0
        self._shed_any = False
        self.floor = 0
        self._retention = retention
        self._quota = quota
        self._tombstone = tombstone
        self._ahead_numbers_max = ahead_numbers_max
        self._ahead: dict[int, None] = {}
        self._entries: list[bytes] = []
        self._records: dict[bytes, Record] = {}
        self._by_key: dict[Key, list[Record]] = {}
        self._by_subject: dict[bytes, dict[Key, None]] = {}
        self._gone: dict[bytes, int] = {}
        self._families: dict[bytes, dict[bytes, None]] = {}
        self.family_sizes: dict[bytes, int] = {}
        """Bytes held of each family, tombstones aside; none of which there is nothing else."""
        self._hash: bytes | None = None

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, record_digest: bytes) -> bool:
        return record_digest in self._records

    def record(self, record_digest: bytes) -> Record:
        """The held record of that digest. Raises `KeyError`."""
        return self._records[record_digest]

    @property
    def frontier(self) -> int:
        """Up to where the log is held."""
        # What is beyond the quota counts as held, but not at the end: nobody could tell others of it.
        return min(self._complete, self.highest) if self._shed_any else self._complete

    @property
    def highest(self) -> int:
        """The greatest number held; 0 for an empty log."""
        return entry_number(self._entries[-1]) if self._entries else 0

    @property
    def hash(self) -> bytes:
        """16 bytes over the numbers and digests of all held records."""
        if self._hash is None:
            self._hash = digest(b"".join(self._entries))[:DIGEST_BYTES]
        return self._hash

    def replaced(self, record: Record) -> bool:
        """Whether something held replaces the record."""
        if self._retention is not None:
            return record.number <= self.floor
        if self._gone.get(self._family(record.key.subject) or record.key.subject, 0) > record.number:
            return True
        held = self._by_key.get(record.key, ())
        return any(seen_number(later, self.log.id) >= record.number for later in held)

    def rival(self, record: Record) -> bool:
        """Whether another record with the number of this one is held: the log has two branches."""
        same_number = self.stretch(record.number - 1, record.number)
        return any(other.digest != record.digest for other in same_number)

    def add(self, record: Record) -> list[Record]:
        """Hold the record, which is neither held nor replaced; returns what is held no more.

        That is what it replaces, and what is beyond the quota now, which may be the record itself.
        """
        self.note(record.number)
        if self._retention is not None:
            self._insert(record)
            return self._raise_floor(self._retention.floor(record, self.highest))
        seen = seen_number(record, self.log.id)
        gone = [old for old in self._by_key.get(record.key, ()) if seen >= old.number]
        if self._tombstone and record.key.kind == self._tombstone:
            subject = record.key.subject
            ended = self.subjects(subject) if self._quota.family_bytes else (subject,)
            keys = [key for one in ended for key in self._by_subject.get(one, {})]
            gone += [
                old
                for key in keys
                for old in self._by_key[key]
                if old.number < record.number and old not in gone
            ]
            self._gone[subject] = max(record.number, self._gone.get(subject, 0))
        for old in gone:
            self._remove(old)
        self._insert(record)
        return gone + self._shed(record.key.subject)

    def subjects(self, like: bytes) -> Collection[bytes]:
        """What records of the log are about, of the family of that subject."""
        return self._families.get(self._family(like), {})

    def _family(self, subject: bytes) -> bytes:
        return subject[: self._quota.family_bytes]

    def _weigh(self, record: Record, sign: int) -> None:
        family = self._family(record.key.subject)
        if family and record.key.kind != self._tombstone:
            self.family_sizes[family] = self.family_sizes.get(family, 0) + sign * record.size
            if not self.family_sizes[family]:
                del self.family_sizes[family]

    def _shed(self, subject: bytes) -> list[Record]:
        """Hold no more than the quota, now that there is another record about `subject`."""
        about = self._by_subject[subject]
        gone = self._quota.beyond([one for key in about for one in self._by_key[key]])
        for record in gone:
            self._remove(record)
        if len(self.subjects(subject)) > self._quota.subjects_max:
            last = max(self.subjects(subject))
            crowded = [one for key in self._by_subject[last] for one in self._by_key[key]]
            for record in crowded:
                self._remove(record)
            gone += crowded
            self._gone.pop(last, None)
        if gone:
            self._shed_any = True
        return gone

    def _insert(self, record: Record) -> None:
        insort(self._entries, entry_of(record.number, record.digest))
        self._records[record.digest] = record
        if self._retention is None:
            self._by_key.setdefault(record.key, []).append(record)
            self._by_subject.setdefault(record.key.subject, {})[record.key] = None
            self._families.setdefault(self._family(record.key.subject), {})[record.key.subject] = None
            self._weigh(record, 1)
        self._hash = None

    def _raise_floor(self, floor: int) -> list[Record]:
        """Keep nothing up to there; what is kept no more counts as held."""
        self.floor = max(self.floor, floor)
        gone = self.stretch(0, self.floor)
        for old in gone:
            self._remove(old)
        self._reach(self.floor)
        return gone

    def note(self, number: int) -> None:
        """A verified record of that number is applied: move the frontier if it is the next one."""
        if number == self._complete + 1:
            self._complete = number
            self._close_up()
        elif number > self._complete and len(self._ahead) < self._ahead_numbers_max:
            self._ahead[number] = None

    def advance(self, after: int, through: int) -> None:
        """All live records with `after` < number ≤ `through` were applied: move the frontier.

        Only as far as the author's own signatures reach: a peer's word alone moves nothing.
        """
        through = min(through, self.highest)
        if after <= self._complete:
            self._reach(through)

    def stretch(self, after: int, through: int) -> list[Record]:
        """The held records with `after` < number ≤ `through`, in number order."""
        first = bisect_left(self._entries, entry_of(after + 1, b""))
        last = bisect_left(self._entries, entry_of(through + 1, b""))
        return [self._records[entry[NUMBER_BYTES:]] for entry in self._entries[first:last]]

    def records(self) -> list[Record]:
        """All held records in number order."""
        return [self._records[entry[NUMBER_BYTES:]] for entry in self._entries]

    def page(self, after: int, entries_max: int) -> Page:
        """At most `entries_max` entries behind `after`, whole numbers only, unless one number fills a page."""
        first = bisect_left(self._entries, entry_of(after + 1, b""))
        entries = self._entries[first : first + entries_max]
        if first + len(entries) == len(self._entries):
            return Page(max(after, self.frontier, self.highest), b"".join(entries), False)
        through = entry_number(entries[-1])
        if (
            entry_number(self._entries[first + len(entries)]) == through
            and entry_number(entries[0]) < through
        ):
            through -= 1
        kept = [entry for entry in entries if entry_number(entry) <= through]
        return Page(through, b"".join(kept), True)

    def _remove(self, record: Record) -> None:
        del self._records[record.digest]
        del self._entries[bisect_left(self._entries, entry_of(record.number, record.digest))]
        if self._retention is not None:
            return
        same_key = self._by_key[record.key]
        same_key.remove(record)
        if not same_key:
            del self._by_key[record.key]
            del self._by_subject[record.key.subject][record.key]
        self._weigh(record, -1)
        subject = record.key.subject
        if not self._by_subject[subject]:
            del self._by_subject[subject], self._families[self._family(subject)][subject]

    def _reach(self, through: int) -> None:
        """Let the frontier stand at `through` at least."""
        if self._complete < through:
            self._complete = through
            for number in [number for number in self._ahead if number <= through]:
                del self._ahead[number]
            self._close_up()

    def _close_up(self) -> None:
        while self._complete + 1 in self._ahead:
            self._complete += 1
            del self._ahead[self._complete]


def _place(record: Record) -> tuple[Log, int, bytes]:
    return (record.log, record.number, record.digest)


class Retention(msgspec.Struct, frozen=True):
    """How much of each log of a *stream* is kept: of topics whose records never replace each other by key.

    At most `records_max` records, and `bytes_max` as far as the author is honest. The *floor* of a log is the number up to
    which its records are kept no more. It is read from the log's own records, and it only rises:

    - every node drops what is `records_max` numbers behind the greatest;
    - an author drops earlier when its records have grown beyond `bytes_max`, and says so with `seen`: a record of a stream
      replaces every earlier one that its author claims to have seen of its own log, whatever its key.

    A record that is dropped could claim nothing beyond its own number, and the one that counts most is always held: so what
    is held does not depend on the order in which records came. (A bound in bytes that each node applied to what *it* holds
    would not do: a node with gaps would keep what others dropped, and sessions between them would never end in equality.)
    """

    records_max: int
    bytes_max: int

    def floor(self, newest: Record, highest: int) -> int:
        """What the record `newest` demands of a log whose greatest number is `highest`, itself included."""
        return max(highest - self.records_max, seen_number(newest, newest.log.id))

    def claim(self, held: Sequence[Record], body_bytes: int) -> tuple[Seen, ...]:
        """What the next record of an own log says to have seen, so that with its body no more than `bytes_max` stay.

        `held` are the log's records in number order.
        """
        size = body_bytes
        for record in reversed(held):
            size += record.size
            if size > self.bytes_max:
                return (Seen(record.log.id, record.number),)
        return ()


class Quota(msgspec.Struct, frozen=True):
    """How much of one author's log every node keeps, whoever forwards it (decision 0021).

    What is beyond it is not kept, and which records that are follows from the set of records alone: so all nodes drop the same,
    and sessions end in equality. That needs orders in which nothing that was dropped comes back when more becomes known:

    - of the *subjects* of a log the lowest so many count. A subject that was ever written always keeps a record, so their
      number only grows;
    - of one subject in a log the newest records count, by their numbers. A record replaces all older ones of its key, so
      what was dropped would have been replaced before what is kept;
    - of a node's logs in a topic those with the lowest names count; or, with `earliest_logs`, those that came first, here and
      not everywhere alike: where others' records stand on an author's, no later log may push an earlier one out;
    - where records never replace each other, numbers end: a log has no record beyond `numbers_max`.

    An honest author never gets there: its node refuses to write (`quota_reached`). Only a liar's own records crowd each other
    out. Sizes have no such order: see `Allowances`.
    """

    numbers_max: int = NUMBER_MAX
    subjects_max: int = ANY
    subject_records_max: int = ANY
    body_bytes_max: int = ANY
    earliest_logs: bool = False
    family_bytes: int = 0
    """Subjects that agree in so many first bytes are a *family*: `subjects_max` holds for each, and a tombstone whose subject is
    just these bytes replaces all that is earlier of it. The bytes of such a topic are counted apart from all others.
    """

    def beyond(self, records: Sequence[Record]) -> list[Record]:
        """Those of the records of one subject in one log that are too many: the oldest."""
        if len(records) <= self.subject_records_max:
            return []
        newest_first = sorted(records, key=lambda record: (record.number, record.digest), reverse=True)
        return newest_first[self.subject_records_max :]


UNBOUNDED = Quota()


def subjects_quota(config: QuotaConfig, subjects_max: int) -> Quota:
    """The quota of a topic whose records replace each other by key."""
    return Quota(subjects_max=subjects_max, subject_records_max=config.subject_records)


# Which of the records of one key count: see the module's docstring.


def undominated(records: Sequence[Record]) -> list[Record]:
    """The records of one key that no other of `records` dominates, the winner first.

    Only liars can write a circle of records that dominate each other; then all of them are concurrent.
    """
    if len(records) > 1:
        free = [one for one in records if not any(dominates(other, one) for other in records)]
        records = sorted(free or records, key=_rank, reverse=True)
    return list(records)


def dominates(later: Record, earlier: Record) -> bool:
    """Whether the author of `later` had seen `earlier`. Both are of one key."""
    return later.digest != earlier.digest and seen_number(later, earlier.log.id) >= earlier.number


def seen_number(record: Record, log: LogId) -> int:
    """Up to which number the author of `record` had seen `log` on this key; 0 when not at all."""
    for entry in record.seen:
        if entry.log == log:
            return entry.number
    return 0


def _rank(record: Record) -> tuple[Stamp, LogId, bytes, int, bytes]:
    return (record.stamp, record.log.id, record.log.node, record.number, record.digest)


def next_stamp(records: Sequence[Record], wall_ms: int) -> Stamp:
    """The stamp of an overwrite of `records`: `max(now, seen) + 1`, within the bounds of a stamp."""
    wall_ms = min(max(wall_ms, 0), WALL_MS_MAX)
    if not records:
        return Stamp(wall_ms)
    stamp = max(record.stamp for record in records).next(wall_ms)
    return stamp if stamp.counter <= COUNTER_MAX else Stamp(stamp.wall_ms, COUNTER_MAX)


def seen_of(records: Sequence[Record], highest: Callable[[LogId], int], entries_max: int) -> tuple[Seen, ...]:
    """The version vector of all that `records` (every one held of a key) tell their next author.

    What a record claims to have seen counts only up to the `highest` number known of that log: otherwise one
    liar's claim to have seen the future would be handed on by honest authors. When the vector is too long,
    the undominated records stay in it; those they dominate stay dominated by them.
    """
    vector: dict[LogId, int] = {}

    def note(log: LogId, number: int) -> None:
        if number > vector.get(log, 0) and (log in vector or len(vector) < entries_max):
            vector[log] = number

    for record in undominated(records):
        note(record.log.id, record.number)
    for record in records:
        note(record.log.id, record.number)
    for record in records:
        for entry in record.seen:
            note(entry.log, min(entry.number, highest(entry.log)))
    return tuple(Seen(log, vector[log]) for log in sorted(vector))


def parse_shaped(signed: SignedRecord, config: RecordConfig) -> Record:
    """Decode a record and check lengths, orders and bounds, as every node does: so all agree on which records exist.

    Its signature is not judged, nor its body, which is for the topic to judge. Raises `ValueError`.
    """
    if len(signed.payload) > config.body_bytes_max + ENVELOPE_BYTES_MAX:
        raise ValueError("the record is too long")
    record = parse_record(signed)
    content = record.content
    if len(content.body) > config.body_bytes_max:
        raise ValueError("the body is too long")
    if len(content.log.node) != KEY_BYTES or len(content.log.id) != RANDOM_ID_BYTES:
        raise ValueError("the log has a malformed node or id")
    if not 1 <= len(content.log.topic) <= TOPIC_CHARS_MAX or not 1 <= len(content.key.kind) <= KIND_CHARS_MAX:
        raise ValueError("the topic or the kind is empty or too long")
    if len(content.key.subject) > SUBJECT_BYTES_MAX:
        raise ValueError("the subject is too long")
    if not 1 <= content.number <= NUMBER_MAX:
        raise ValueError("the number is out of bounds")
    if not (0 <= content.stamp.wall_ms <= WALL_MS_MAX and 0 <= content.stamp.counter <= COUNTER_MAX):
        raise ValueError("the stamp is out of bounds")
    _check_seen(record, config.seen_entries_max)
    return record


def _check_seen(record: Record, entries_max: int) -> None:
    if len(record.seen) > entries_max:
        raise ValueError("`seen` has too many entries")
    before = b""
    for entry in record.seen:
        if len(entry.log) != RANDOM_ID_BYTES or entry.log <= before:
            raise ValueError("`seen` is not in the order of its logs")
        if not 1 <= entry.number <= NUMBER_MAX:
            raise ValueError("a number in `seen` is out of bounds")
        if entry.log == record.log.id and entry.number >= record.number:
            raise ValueError("the record claims to have seen itself")
        before = entry.log


# How nodes speak about logs in sessions. Part of the wire format.


def log_name(log: Log) -> bytes:
    """The name of a log in summaries: 16 bytes of BLAKE3 over its node, id and topic."""
    return digest(_encoder.encode(log))[:NAME_BYTES]


class Frontier(msgspec.Struct, frozen=True, array_like=True):
    """Everything live of the log `log` (a name) at or below `number` is held. `hash` is over all that is held
    of the log, or empty where it is not asked for.
    """

    log: bytes
    number: int
    hash: bytes = b""


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """The live records of a log with `after` < number ≤ `through`."""

    log: bytes
    after: int
    through: int


class Segments(msgspec.Struct, frozen=True):
    """Some segments and all their live records, in number order within each log."""

    segments: tuple[Segment, ...]
    records: tuple[SignedRecord, ...]


class Page(msgspec.Struct, frozen=True):
    """What is held of a log with `after` < number ≤ `through`: (number, digest) entries of 24 bytes, joined.

    `more` tells that the log goes on behind `through`.
    """

    through: int
    entries: bytes
    more: bool


def entry_of(number: int, record_digest: bytes) -> bytes:
    """One entry of an inventory: the number (8 bytes, big endian) and the record's digest."""
    return number.to_bytes(NUMBER_BYTES) + record_digest


def entry_number(entry: bytes) -> int:
    """The number in an entry."""
    return int.from_bytes(entry[:NUMBER_BYTES])
