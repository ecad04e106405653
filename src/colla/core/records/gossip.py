"""Pushes new records to the other nodes by multicast, and completes writes once enough nodes store them.

A node that misses a push receives the records later through anti-entropy.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, ClassVar

import msgspec

from colla.core.contract.codec import MessageCodec, PeerMessage, Timer
from colla.core.contract.config import RecordConfig
from colla.core.contract.dispatch import handles
from colla.core.contract.effects import Respond
from colla.core.contract.events import EffectOutcome, InternalEvent, MulticastReceived
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.contract.views import NodeIdentity
from colla.core.records.record_set import RecordSet
from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, LogId, NodeId, short_id
from colla.model.record import Record, RecordKey, SignedRecord
from colla.model.rendezvous import rank_nodes_by_hash


class MulticastEnvelope(PeerMessage, frozen=True, tag="mc"):
    """Wraps a multicast message from `origin`. The receiver handles it and forwards it to `recipients`.

    `payload` is the encoded message. With `unbarriered`, forwarding does not wait for pending disk writes.
    """

    origin: NodeId
    payload: bytes
    recipients: tuple[NodeId, ...] = ()
    unbarriered: bool = False


class Multicast:
    """Best-effort, application-level multicast over a random tree.

    The origin sends directly to at most `multicast_direct_max` nodes. With more recipients, every hop splits
    the remaining list among that many of them. Nothing is retried or acknowledged: anti-entropy repairs
    losses, and callers that need certainty request a response.

    Invariants: each recipient gets the message at most once. The list shrinks at every hop, so forwarding
    ends. Envelopes cannot be nested, because `codec` knows only the allowed payloads. The origin is not
    authenticated, so important payloads must be signed.
    """

    MESSAGES: ClassVar[tuple[type[PeerMessage], ...]] = (MulticastEnvelope,)

    def __init__(
        self, identity: NodeIdentity, config: RecordConfig, rng: Random, outbox: Outbox, codec: MessageCodec
    ) -> None:
        self._node = identity.node
        self._direct_max = config.multicast_direct_max
        self._rng = rng
        self._outbox = outbox
        self._codec = codec

    def send(self, payload: PeerMessage, recipients: Sequence[NodeId], *, unbarriered: bool = False) -> None:
        """Multicast `payload` to all `recipients` except this node.

        Args:
            unbarriered: Send without waiting for earlier disk writes, as in `SendToPeer`.
        Raises:
            ValueError: If the encoded payload exceeds the frame size.
        """
        others = [node for node in dict.fromkeys(recipients) if node != self._node]
        if others:
            envelope = MulticastEnvelope(self._node, self._codec.encode(payload), unbarriered=unbarriered)
            self._forward(envelope, others)

    @handles(MulticastEnvelope)
    def on_envelope(self, peer: NodeId, envelope: MulticastEnvelope, now: Instant) -> list[InternalEvent]:
        """Forward a multicast to its remaining recipients, and deliver its payload locally."""
        try:
            inner = self._codec.decode(envelope.payload)
        except ValueError as error:
            return self._reject(peer, f"it contains an unreadable message ({error})")
        if any(len(node) != KEY_BYTES for node in (envelope.origin, *envelope.recipients)):
            return self._reject(peer, "its recipients are malformed")
        others = [node for node in dict.fromkeys(envelope.recipients) if node not in (self._node, peer)]
        self._forward(envelope, others)
        return [MulticastReceived(envelope.origin, inner)]

    def _forward(self, envelope: MulticastEnvelope, others: list[NodeId]) -> None:
        if len(others) > self._direct_max:
            # The first node of each part forwards the message. Shuffle to spread that load.
            self._rng.shuffle(others)
        parts = min(len(others), self._direct_max)
        for part in range(parts):
            first, *rest = others[part::parts]
            onward = MulticastEnvelope(envelope.origin, envelope.payload, tuple(rest), envelope.unbarriered)
            self._outbox.send(first, onward, unbarriered=envelope.unbarriered)

    def _reject(self, peer: NodeId, reason: str) -> list[InternalEvent]:
        self._outbox.notify(
            "peer_misbehaved", f"A multicast from {short_id(peer)} was dropped: {reason}.", node=peer
        )
        return []


class RecordsPush(PeerMessage, frozen=True, tag="rn"):
    """Multicasts new records, usually the sender's own.

    `ack_wanted` requests a `RecordsAck` to their author.
    """

    records: tuple[SignedRecord, ...]
    ack_wanted: bool


class RecordsAck(PeerMessage, frozen=True, tag="rh"):
    """Tells an author that the sender durably stores the records with these sequence numbers in its `log`."""

    log: LogId
    numbers: tuple[int, ...]


class RecordsAckPending(PeerMessage, frozen=True, tag="rh.."):
    """Tells an author that these records arrived, and that `RecordsAck` will follow after a slow disk
    write.
    """

    log: LogId
    numbers: tuple[int, ...]


class AckPendingDue(Timer, frozen=True):
    """A timer for telling `author` that its records have arrived but are still being written to disk.

    `message` is sent unless this node has completed `persists` disk writes in total, or the boot clock has
    passed `until_s`.
    """

    author: NodeId
    message: RecordsAckPending
    persists: int
    until_s: float


class WriteAckTimeout(Timer, frozen=True):
    """Timer that completes a write with the acknowledgments received so far.

    It is stale if the write is complete.
    """

    persist_id: int


WriteCallback = Callable[[int], None]
"""Called when a write completes, with the number of nodes that durably store it, including this one."""


class _PendingWrite(msgspec.Struct):
    """A write that waits for acknowledgments.

    `acks` has the record numbers that each peer stores. `ack_pending` means that a peer recently reported a
    slow disk, which extends the wait up to `until_s` (boot clock).
    """

    on_done: WriteCallback | None
    log: LogId
    numbers: tuple[int, ...]
    ack_nodes: tuple[NodeId, ...]
    until_s: float
    ack_pending: bool = False
    durable_locally: bool = False
    timed_out: bool = False
    acks: dict[NodeId, dict[int, None]] = {}

    @property
    def copies(self) -> int:
        whole = sum(1 for held in self.acks.values() if len(held) == len(self.numbers))
        return whole + (1 if self.durable_locally else 0)


class RecordWriter:
    """Writes and replicates this node's records, and acknowledges the writes of other nodes.

    A write completes when it is durable on min(2, online nodes), or after a timeout, and reports the number
    of copies. The author multicasts the records and asks a few recipients for a `RecordsAck`. That message
    leaves only after the records are on disk, because every `SendToPeer` waits for earlier `Persist` effects.
    A recipient with a slow disk extends the wait with `RecordsAckPending`. Nodes with full disks are not
    asked.

    Invariants: every submitted write completes exactly once, unless the node stops. Only durable copies
    count, including the local one. Nothing is written before the record set allows it.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        config: RecordConfig,
        outbox: Outbox,
        record_set: RecordSet,
        multicast: Multicast,
        others: Callable[[], Sequence[NodeId]],
        disk_full: Callable[[NodeId], bool] = lambda node: False,
    ) -> None:
        """`others` returns the other online nodes."""
        self._disk_full = disk_full
        self._node = identity.node
        self._config = config
        self._outbox = outbox
        self._record_set = record_set
        self._multicast = multicast
        self._others = others
        self._pending: dict[int, _PendingWrite] = {}

    def submit(
        self,
        topic: str,
        items: Sequence[tuple[RecordKey, bytes]],
        now: Instant,
        on_done: WriteCallback | None = None,
        reissued: Sequence[Record] = (),
    ) -> None:
        """Write one record per (key, body) item, and multicast the records to all online nodes.

        Args:
            on_done: Called with the number of durable copies. If there are no items, it is called at once
                with 1.
            reissued: See `RecordSet.write`.
        Raises:
            CollaError: `busy` if too many writes are pending, or `not_ready`, `too_large` or `quota_reached`.
        """
        if len(self._pending) >= self._config.writes_pending_max:
            raise CollaError(
                "busy",
                "Too many changes are pending. They still wait for a disk or for other nodes.",
                "Try again in a few seconds.",
            )
        if not items:
            if on_done is not None:
                on_done(1)
            return
        records, persist_id = self._record_set.write(topic, items, now, self._on_persisted, reissued)
        others = self._others()
        with_space = [node for node in others if not self._disk_full(node)]
        ack_nodes = rank_nodes_by_hash(records[0].digest, with_space)[: self._config.copies_asked]
        rest = [node for node in others if node not in ack_nodes]
        for batch in self._batches(records):
            self._multicast.send(RecordsPush(batch, True), ack_nodes)
            self._multicast.send(RecordsPush(batch, False), rest)
        numbers = tuple(record.number for record in records)
        until_s = now.boot_s + self._config.slow_disk_s
        self._pending[persist_id] = _PendingWrite(
            on_done, records[0].log.id, numbers, tuple(ack_nodes), until_s
        )

    def submit_for_request(
        self,
        request_id: int,
        topic: str,
        items: Sequence[tuple[RecordKey, bytes]],
        result: Callable[[int], Any],
        now: Instant,
    ) -> None:
        """Write `items` as `submit` does, and then respond to the API request with `result(number of
        copies)`.
        """
        self.submit(topic, items, now, lambda copies: self._outbox.put(Respond(request_id, result(copies))))

    @handles(RecordsPush)
    def on_records_push(self, peer: NodeId, push: RecordsPush, now: Instant) -> None:
        """Merge pushed records, and acknowledge them if requested. `peer` is only the claimed origin."""
        if len(push.records) > self._config.multicast_batch_records_max:
            text = "A gossip message with too many records was dropped."
            self._outbox.notify("peer_misbehaved", text, node=peer)
            return
        self._record_set.receive(push.records)
        if push.ack_wanted and not self._outbox.disk_full:
            self._acknowledge(push.records, now)

    @handles(AckPendingDue)
    def on_ack_pending_due(self, timer: AckPendingDue, late_s: float, now: Instant) -> None:
        """Tell the author to keep waiting if the acknowledgment is still blocked by this node's disk."""
        if self._outbox.persists_done < timer.persists and now.boot_s < timer.until_s:
            self._outbox.send(timer.author, timer.message, unbarriered=True)
            self._outbox.wake_in(self._config.copies_timeout_s / 4, timer, now)

    @handles(RecordsAckPending)
    def on_ack_pending(self, peer: NodeId, message: RecordsAckPending, now: Instant) -> None:
        """Extend the wait for the writes that `peer` is still persisting."""
        numbers = message.numbers[: self._config.multicast_batch_records_max]
        for pending in self._pending.values():
            if pending.log == message.log and peer in pending.ack_nodes:
                pending.ack_pending |= any(one in pending.numbers for one in numbers)

    @handles(RecordsAck)
    def on_ack(self, peer: NodeId, ack: RecordsAck, now: Instant) -> None:
        """Count the acknowledgment of `peer`, and complete the writes that now have enough copies."""
        for number in ack.numbers[: self._config.multicast_batch_records_max]:
            self._record_set.record_ack(ack.log, number)
        for persist_id, pending in list(self._pending.items()):
            ours = [one for one in ack.numbers if pending.log == ack.log and one in pending.numbers]
            if ours and peer in pending.ack_nodes:
                pending.acks.setdefault(peer, {}).update(dict.fromkeys(ours))
                self._complete_if_ready(persist_id, pending)

    @handles(WriteAckTimeout)
    def on_ack_timeout(self, timer: WriteAckTimeout, late_s: float, now: Instant) -> None:
        """Complete a write with the copies that it has, unless a peer is still persisting it."""
        pending = self._pending.get(timer.persist_id)
        if pending is not None and pending.ack_pending and now.boot_s < pending.until_s:
            pending.ack_pending = False
            self._outbox.wake_in(self._config.copies_timeout_s, timer, now)
        elif pending is not None:
            pending.timed_out = True
            self._complete_if_ready(timer.persist_id, pending)

    def forward(self, records: Sequence[Record], recipients: Sequence[NodeId]) -> None:
        """Multicast existing records of any author to `recipients`, without requesting acknowledgments."""
        for batch in self._batches(records):
            self._multicast.send(RecordsPush(batch, False), recipients)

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
        """Send each author an acknowledgment for those of the records that are now stored."""
        stored: dict[tuple[NodeId, LogId], list[int]] = {}
        for one in signed:
            record = self._record_set.find_stored(one)
            if record is not None and record.log.node != self._node:
                stored.setdefault((record.log.node, record.log.id), []).append(record.number)
        for (author, log), numbers in stored.items():
            self._outbox.send(author, RecordsAck(log, tuple(numbers)))
            until_s = now.boot_s + self._config.slow_disk_s
            slow = AckPendingDue(
                author, RecordsAckPending(log, tuple(numbers)), self._outbox.persists_requested, until_s
            )
            self._outbox.wake_in(self._config.copies_timeout_s / 4, slow, now)

    def _on_persisted(self, outcome: EffectOutcome, now: Instant) -> None:
        """Start the acknowledgment timeout.

        The records are now on the local disk, and only now sent to peers.
        """
        self._outbox.wake_in(self._config.copies_timeout_s, WriteAckTimeout(outcome.id), now)
        pending = self._pending[outcome.id]
        pending.durable_locally = True
        self._complete_if_ready(outcome.id, pending)

    def _complete_if_ready(self, persist_id: int, pending: _PendingWrite) -> None:
        """Complete the write if it is durable locally and has enough copies or has timed out."""
        enough = pending.copies >= min(self._config.copies_wanted, 1 + len(pending.ack_nodes))
        if pending.durable_locally and (enough or pending.timed_out):
            del self._pending[persist_id]
            if pending.on_done is not None:
                pending.on_done(pending.copies)
