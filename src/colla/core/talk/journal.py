"""A local, durable order of stream records, which gives readers a cursor.

Records arrive from many authors in any order. A reader, such as an inbox or a subscriber, needs each author's
records in order, once each, and a position to resume from. Each record therefore gets a *position* 1, 2, 3,
... as soon as all earlier records of its log have arrived. Positions are meaningless on other nodes.

Invariants:
- A position is assigned once, lasts as long as its record, and is on disk before any reader sees it.
- Within a log, positions increase with record numbers. The exception is the second branch of a forked log,
  whose records are added as they arrive.
- An author's key has at most one position, so a record that is reissued after a fork does not appear twice.
- A record whose author is not authorized yet waits for a membership change, and so do all later records of
  its log.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Generic, Protocol, TypeVar

import msgspec

from colla.core.contract.bounds import HappeningsConfig
from colla.core.contract.codec import Timer
from colla.core.contract.effects import DropCell, Durable, StoreCell, Write
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.contract.views import MembershipView, RecordChange
from colla.model.ids import MemberId
from colla.model.record import Key, Log, Record, Stamp

CELL_PREFIX = "journal/"

R = TypeVar("R")


class Taken(msgspec.Struct, frozen=True):
    """The result of a journal update: new (position, record) pairs in order, and the records that were
    dropped.
    """

    placed: list[tuple[int, Record]]
    gone: list[Record]


class HeldStreams(Protocol):
    """The part of the record set's interface that a journal reads."""

    def all_records(self, topic: str) -> tuple[Record, ...]: ...
    def versions(self, topic: str, key: Key) -> tuple[Record, ...]: ...
    def complete(self, topic: str, after: Mapping[Log, int]) -> list[tuple[Log, int, list[Record]]]: ...


def author_of(membership: MembershipView, record: Record) -> MemberId | None:
    """Return the member who wrote `record`, or None if the record is invalid under the current membership."""
    writer = membership.writer(record)
    return writer.member if writer is not None else None


class Journal:
    """Assigns durable, increasing local positions to the records of some stream topics."""

    def __init__(
        self,
        name: str,
        topics: tuple[str, ...],
        records: HeldStreams,
        counts: Callable[[Record], bool],
        outbox: Outbox,
        durable: Durable,
        given_before: int = 0,
    ) -> None:
        """Load the journal from disk.

        Args:
            is_valid: Returns whether a record's author was authorized to write it.
            min_position: A position that is known to have been assigned, and must not be reused.
        """
        self._topics = topics
        self._records = records
        self._counts = counts
        self._outbox = outbox
        self._prefix = f"{CELL_PREFIX}{name}/"
        self._order: list[int] = []
        self._at: dict[int, Record] = {}
        self._place_of: dict[bytes, int] = {}
        self._keys: dict[tuple[str, Key], tuple[int, ...]] = {}
        self._upto: dict[Log, int] = {}
        self._last = given_before
        self._restore(durable)

    @property
    def last(self) -> int:
        """The highest assigned position, or 0 if there is none."""
        return self._last

    def after(self, place: int) -> Iterable[tuple[int, Record]]:
        """Iterate over the (position, record) pairs after `position`, in order.

        A position beyond the last assigned one is treated as 0, so that the reader misses nothing.
        """
        first = bisect_right(self._order, place if place <= self._last else 0)
        return ((at, self._at[at]) for at in self._order[first:])

    def take(self, changes: Sequence[RecordChange] = ()) -> Taken:
        """Assign positions to the records whose predecessors have all arrived, and forget dropped records.

        Call this when records change, after a session, which may move frontiers, and when the membership
        changes.

        Args:
            changes: The keys whose records have changed.
        """
        fresh: list[Record] = []
        gone: list[Record] = []
        for change in changes:
            if change.topic in self._topics:
                fresh += self._late(change)
                gone += self._gone(change)
        for topic in self._topics:
            for log, frontier, records in self._records.complete(topic, self._upto):
                waiting = next((record for record in records if not self._counts(record)), None)
                self._upto[log] = frontier if waiting is None else waiting.number - 1
                fresh += [record for record in records if record.number <= self._upto[log]]
        writes: list[Write] = [DropCell(self._cell(place)) for place in map(self._forget, gone)]
        taken = [record for record in _in_order(fresh) if self._give(record)]
        placed = [(self._place_of[record.digest], record) for record in taken]
        writes += [StoreCell(self._cell(place), record.digest) for place, record in placed]
        if writes:
            self._outbox.persist(*writes)
        return Taken(placed, gone)

    # Helpers.

    def _late(self, change: RecordChange) -> list[Record]:
        """Return records of a forked branch that arrived after their numbers were already processed."""
        return [
            record
            for record in self._records.versions(change.topic, change.key)
            if record.number <= self._upto.get(record.log, 0)
            and record.digest not in self._place_of
            and self._counts(record)
        ]

    def _gone(self, change: RecordChange) -> list[Record]:
        placed = [self._at[place] for place in self._keys.get((change.topic, change.key), ())]
        held = {one.digest: None for one in self._records.versions(change.topic, change.key)}
        return [record for record in placed if record.digest not in held]

    def _give(self, record: Record) -> bool:
        """Assign the next position and return True, unless the author's key already has one."""
        places = self._keys.get((record.log.topic, record.key), ())
        if any(self._at[place].log.node == record.log.node for place in places):
            return False
        self._last += 1
        self._put(self._last, record)
        return True

    def _put(self, place: int, record: Record) -> None:
        self._order.append(place)
        self._at[place] = record
        self._place_of[record.digest] = place
        key = (record.log.topic, record.key)
        self._keys[key] = (*self._keys.get(key, ()), place)

    def _forget(self, record: Record) -> int:
        place = self._place_of.pop(record.digest)
        del self._at[place]
        key = (record.log.topic, record.key)
        self._keys[key] = tuple(other for other in self._keys[key] if other != place)
        if not self._keys[key]:
            del self._keys[key]
        del self._order[bisect_right(self._order, place) - 1]
        return place

    def _cell(self, place: int) -> str:
        return f"{self._prefix}{place:016x}"

    def _restore(self, durable: Durable) -> None:
        held = {
            record.digest: record for topic in self._topics for record in self._records.all_records(topic)
        }
        lost: list[Write] = []
        for name in sorted(name for name in durable.cells if name.startswith(self._prefix)):
            record = held.get(durable.cells[name])
            place = _place_in(name.removeprefix(self._prefix))
            if record is None or place is None or record.digest in self._place_of:
                lost.append(DropCell(name))
            else:
                self._put(place, record)
            self._last = max(self._last, place or 0)
        if lost:
            self._outbox.persist(*lost)


def _in_order(records: Iterable[Record]) -> list[Record]:
    """Sort records by timestamp, but never put a record before an earlier one of the same log."""
    latest: dict[Log, Stamp] = {}
    ranked: list[tuple[Stamp, Log, int, bytes, Record]] = []
    by_log = sorted(
        {one.digest: one for one in records}.values(), key=lambda one: (one.log, one.number, one.digest)
    )
    for record in by_log:
        stamp = latest[record.log] = max(record.stamp, latest.get(record.log, record.stamp))
        ranked.append((stamp, record.log, record.number, record.digest, record))
    return [one[-1] for one in sorted(ranked, key=lambda one: one[:4])]


def _place_in(text: str) -> int | None:
    try:
        return int(text, 16)
    except ValueError:
        return None


class HeldRequests(Generic[R]):
    """A bounded set of long-poll requests that wait for a result or a timeout."""

    def __init__(self, bounds: HappeningsConfig, outbox: Outbox, timer: Callable[[int], Timer]) -> None:
        self._held_max = bounds.waiting_max
        self._wait_s_max = bounds.wait_s_max
        self._outbox = outbox
        self._timer = timer
        self._held: dict[int, R] = {}

    def hold(self, request_id: int, request: R, wait_s: float, now: Instant) -> bool:
        """Park a request for up to `wait_s` seconds.

        Return False if it cannot wait and must be answered now.
        """
        if wait_s <= 0.0 or len(self._held) >= self._held_max:
            return False
        self._held[request_id] = request
        self._outbox.wake_in(min(wait_s, self._wait_s_max), self._timer(request_id), now)
        return True

    def all(self) -> list[tuple[int, R]]:
        """Return the waiting (request id, request) pairs in arrival order."""
        return list(self._held.items())

    def release(self, request_id: int) -> R | None:
        """Remove and return a waiting request, or return None if it is not waiting."""
        return self._held.pop(request_id, None)
