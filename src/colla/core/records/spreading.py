"""How what is new reaches the others at once: multicast, and writes that are answered when enough nodes hold them.

Whoever misses it gets it in a session.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, ClassVar

import msgspec

from colla.core.contract.bounds import RecordConfig
from colla.core.contract.codec import Codec, Message, Timer
from colla.core.contract.effects import Answer
from colla.core.contract.events import CarriedHere, Conclusion, Outcome
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.contract.views import Identity
from colla.core.records.book import RecordBook
from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, LogId, NodeId, short
from colla.model.record import Key, Record, SignedRecord
from colla.model.rendezvous import nearest


class Carried(Message, frozen=True, tag="mc"):
    """A message of `origin` for the receiver, to be passed on to `recipients`."""

    origin: NodeId
    payload: bytes
    recipients: tuple[NodeId, ...] = ()
    unbarriered: bool = False


class Multicast:
    """Application-level multicast: a message reaches many nodes, each of which passes it on.

    Up to `multicast_direct_max` recipients the author sends to each itself. Beyond that every hop splits the list of those
    whom the message is still for among that many of them. Nothing is repeated or acknowledged here: what a lost message
    carried comes with the next session, and callers that need certainty ask for an answer.

    Invariants: a recipient is handed the message once; the list gets shorter at every hop, so it ends; a carried message
    carries no other, since `codec` knows only what may travel so. The origin is a claim: what matters must be signed inside.
    """

    MESSAGES: ClassVar[tuple[type[Message], ...]] = (Carried,)

    def __init__(
        self, identity: Identity, config: RecordConfig, rng: Random, outbox: Outbox, codec: Codec
    ) -> None:
        self._node = identity.node
        self._direct_max = config.multicast_direct_max
        self._rng = rng
        self._outbox = outbox
        self._codec = codec

    def spread(self, payload: Message, recipients: Sequence[NodeId], *, unbarriered: bool = False) -> None:
        """Send `payload` to every one of `recipients` (this node excepted). `unbarriered` as in `Send`.

        Raises `ValueError` when the payload is longer than a frame may be.
        """
        others = [node for node in dict.fromkeys(recipients) if node != self._node]
        if others:
            carried = Carried(self._node, self._codec.encode(payload), unbarriered=unbarriered)
            self._pass_on(carried, others)

    @hears(Carried)
    def message(self, peer: NodeId, message: Carried, now: Instant) -> list[Conclusion]:
        """Pass a carried message on; it is heard here as well."""
        try:
            inner = self._codec.decode(message.payload)
        except ValueError as error:
            return self._refuse(peer, f"it carries a message that cannot be read ({error})")
        if any(len(node) != KEY_BYTES for node in (message.origin, *message.recipients)):
            return self._refuse(peer, "its recipients are malformed")
        others = [node for node in dict.fromkeys(message.recipients) if node not in (self._node, peer)]
        self._pass_on(message, others)
        return [CarriedHere(message.origin, inner)]

    def _pass_on(self, carried: Carried, others: list[NodeId]) -> None:
        if len(others) > self._direct_max:
            # Whoever stands first in a part passes it on: by lot, so that no node always bears the load.
            self._rng.shuffle(others)
        parts = min(len(others), self._direct_max)
        for part in range(parts):
            first, *rest = others[part::parts]
            onward = Carried(carried.origin, carried.payload, tuple(rest), carried.unbarriered)
            self._outbox.send(first, onward, unbarriered=carried.unbarriered)

    def _refuse(self, peer: NodeId, why: str) -> list[Conclusion]:
        self._outbox.notify(
            "peer_misbehaved", f"A multicast from {short(peer)} was dropped: {why}.", node=peer
        )
        return []


class RecordsNews(Message, frozen=True, tag="rn"):
    """New records, mostly of who sends them, carried by multicast. `ack_wanted`: say `RecordsHeld` to their author."""

    records: tuple[SignedRecord, ...]
    ack_wanted: bool


class RecordsHeld(Message, frozen=True, tag="rh"):
    """I hold these records of your log durably."""

    log: LogId
    numbers: tuple[int, ...]


class RecordsAwaitDisk(Message, frozen=True, tag="rh.."):
    """I have these records of your log, and my disk is slow: `RecordsHeld` will follow."""

    log: LogId
    numbers: tuple[int, ...]


class DiskAwaited(Timer, frozen=True):
    """Say so to the author, unless so many persists are done by now, or it waits no more (boot clock)."""

    author: NodeId
    message: RecordsAwaitDisk
    persists: int
    until_s: float


class WriteOverdue(Timer, frozen=True):
    """The asked nodes had time enough: conclude with the copies there are. Stale when concluded."""

    persist_id: int


Then = Callable[[int], None]
"""What to do when a write is durable on so many nodes, this one included."""


class _Pending(msgspec.Struct):
    """A write that is on its way. `acks`: which of its numbers each other node holds. `awaited`: somebody said lately that it
    waits for a disk, which is heeded until `until_s` (boot clock).
    """

    then: Then | None
    log: LogId
    numbers: tuple[int, ...]
    asked: tuple[NodeId, ...]
    until_s: float
    awaited: bool = False
    durable_here: bool = False
    overdue: bool = False
    acks: dict[NodeId, dict[int, None]] = {}

    @property
    def copies(self) -> int:
        whole = sum(1 for held in self.acks.values() if len(held) == len(self.numbers))
        return whole + (1 if self.durable_here else 0)


class Writes:
    """The writes of this node, and the answers to those of others.

    A write is answered when it is durable on min(2, present nodes), and the answer says on how many. The author multicasts its
    new records; a few recipients are asked to say when they hold them. They answer at once: their `RecordsHeld` leaves only
    after the records are on their disk, since every `Send` waits for the `Persist` effects before it. Meanwhile they say that
    they wait for it, and are waited for. Nodes whose disks are full hold nothing, and are not asked.

    Invariants: every submitted request is concluded exactly once (unless the node ends before); a copy counts only when it is
    durable, this node's own included; nothing is written before the book may be written to.
    """

    def __init__(
        self,
        identity: Identity,
        config: RecordConfig,
        outbox: Outbox,
        book: RecordBook,
        multicast: Multicast,
        others: Callable[[], Sequence[NodeId]],
        disk_full: Callable[[NodeId], bool] = lambda node: False,
    ) -> None:
        """`others` gives the other nodes that are here."""
        self._disk_full = disk_full
        self._node = identity.node
        self._config = config
        self._outbox = outbox
        self._book = book
        self._multicast = multicast
        self._others = others
        self._pending: dict[int, _Pending] = {}

    def submit(
        self,
        topic: str,
        items: Sequence[tuple[Key, bytes]],
        now: Instant,
        then: Then | None = None,
        again: Sequence[Record] = (),
    ) -> None:
        """Write the items and tell everybody who is here. No items are a write on one node. `again`: see `RecordBook.write`.

        Raises `CollaError`: `not_ready` before the book may be written to, `busy` when too many writes are on
        their way, `too_large` for a body that is.
        """
        if len(self._pending) >= self._config.writes_pending_max:
            raise CollaError("busy", "Too many changes are on their way.", "Try again in a few seconds.")
        if not items:
            if then is not None:
                then(1)
            return
        records, persist_id = self._book.write(topic, items, now, self._stored, again)
        others = self._others()
        with_room = [node for node in others if not self._disk_full(node)]
        asked = nearest(records[0].digest, with_room)[: self._config.copies_asked]
        rest = [node for node in others if node not in asked]
        for batch in self._batches(records):
            self._multicast.spread(RecordsNews(batch, True), asked)
            self._multicast.spread(RecordsNews(batch, False), rest)
        numbers = tuple(record.number for record in records)
        until_s = now.boot_s + self._config.slow_disk_s
        self._pending[persist_id] = _Pending(then, records[0].log.id, numbers, tuple(asked), until_s)

    def answer(
        self,
        request_id: int,
        topic: str,
        items: Sequence[tuple[Key, bytes]],
        result: Callable[[int], Any],
        now: Instant,
    ) -> None:
        """Write for a request of the API: it is answered with `result` of the copies there are. Raises as `submit`."""
        self.submit(topic, items, now, lambda copies: self._outbox.put(Answer(request_id, result(copies))))

    @hears(RecordsNews)
    def news(self, peer: NodeId, news: RecordsNews, now: Instant) -> None:
        """News of an author, `peer` being its claimed origin."""
        if len(news.records) > self._config.multicast_batch_records_max:
            text = "News with too many records was dropped."
            self._outbox.notify("peer_misbehaved", text, node=peer)
            return
        self._book.receive(news.records)
        if news.ack_wanted and not self._outbox.disk_full:
            self._acknowledge(news.records, now)

    @hears(DiskAwaited)
    def disk_awaited(self, timer: DiskAwaited, late_s: float, now: Instant) -> None:
        """An acknowledgement may still wait for this node's disk."""
        if self._outbox.persists_done < timer.persists and now.boot_s < timer.until_s:
            self._outbox.send(timer.author, timer.message, unbarriered=True)
            self._outbox.wake_in(self._config.copies_timeout_s / 4, timer, now)

    @hears(RecordsAwaitDisk)
    def awaits_disk(self, peer: NodeId, message: RecordsAwaitDisk, now: Instant) -> None:
        """A node that was asked is about it."""
        numbers = message.numbers[: self._config.multicast_batch_records_max]
        for pending in self._pending.values():
            if pending.log == message.log and peer in pending.asked:
                pending.awaited |= any(one in pending.numbers for one in numbers)

    @hears(RecordsHeld)
    def held(self, peer: NodeId, held: RecordsHeld, now: Instant) -> None:
        """A node that was asked holds records of ours."""
        for number in held.numbers[: self._config.multicast_batch_records_max]:
            self._book.acknowledged(held.log, number)
        for persist_id, pending in list(self._pending.items()):
            ours = [one for one in held.numbers if pending.log == held.log and one in pending.numbers]
            if ours and peer in pending.asked:
                pending.acks.setdefault(peer, {}).update(dict.fromkeys(ours))
                self._settle(persist_id, pending)

    @hears(WriteOverdue)
    def overdue(self, timer: WriteOverdue, late_s: float, now: Instant) -> None:
        """The nodes asked had time enough: conclude with the copies there are, unless one is on its way to a disk."""
        pending = self._pending.get(timer.persist_id)
        if pending is not None and pending.awaited and now.boot_s < pending.until_s:
            pending.awaited = False
            self._outbox.wake_in(self._config.copies_timeout_s, timer, now)
        elif pending is not None:
            pending.overdue = True
            self._settle(timer.persist_id, pending)

    def pass_on(self, records: Sequence[Record], recipients: Sequence[NodeId]) -> None:
        """Tell others of records, of whatever authors, that they may lack as this node did."""
        for batch in self._batches(records):
            self._multicast.spread(RecordsNews(batch, False), recipients)

    def _batches(self, records: Sequence[Record]) -> list[tuple[SignedRecord, ...]]:
        batches: list[list[SignedRecord]] = []
        size = 0
        for record in records:
            full = bool(batches) and len(batches[-1]) >= self._config.multicast_batch_records_max
            if not batches or full or size + record.size > self._config.delta_bytes_max:
                batches.append([])
                size = 0
            batches[-1].append(record.signed)
            size += record.size
        return [tuple(batch) for batch in batches]

    def _acknowledge(self, signed: Sequence[SignedRecord], now: Instant) -> None:
        """Tell the authors which of the records are held now."""
        held: dict[tuple[NodeId, LogId], list[int]] = {}
        for one in signed:
            record = self._book.holds(one)
            if record is not None and record.log.node != self._node:
                held.setdefault((record.log.node, record.log.id), []).append(record.number)
        for (author, log), numbers in held.items():
            self._outbox.send(author, RecordsHeld(log, tuple(numbers)))
            until_s = now.boot_s + self._config.slow_disk_s
            slow = DiskAwaited(
                author, RecordsAwaitDisk(log, tuple(numbers)), self._outbox.persists_asked, until_s
            )
            self._outbox.wake_in(self._config.copies_timeout_s / 4, slow, now)

    def _stored(self, outcome: Outcome, now: Instant) -> None:
        """The records are on this node's disk: only now do the others hear of them."""
        self._outbox.wake_in(self._config.copies_timeout_s, WriteOverdue(outcome.id), now)
        pending = self._pending[outcome.id]
        pending.durable_here = True
        self._settle(outcome.id, pending)

    def _settle(self, persist_id: int, pending: _Pending) -> None:
        """Conclude the write if it is durable here and on enough other nodes, or its time is over."""
        enough = pending.copies >= min(self._config.copies_wanted, 1 + len(pending.asked))
        if pending.durable_here and (enough or pending.overdue):
            del self._pending[persist_id]
            if pending.then is not None:
                pending.then(pending.copies)
