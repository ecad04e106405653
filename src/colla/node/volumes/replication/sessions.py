"""Replicates a volume between nodes: the primary streams to standbys, and a candidate fetches a state.

A standby that keeps up gets the records of the write log, and makes its checkpoints where the primary does.
Everything else travels as a *delta*, the difference between two versions. `wire.py` defines the messages.

Every session starts from what the receiver actually has (see `receiving.py`), and never from a remembered
position. Each standby is served at its own pace, so a slow standby gets fewer, larger deltas and does not
delay the others. A version that changes only local rows keeps its position, and is not sent.

A standby without room for a delta discards it and stays a standby. The primary sends again only once that
node has more room or the volume has shrunk, and keeps no version for it meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator
from functools import partial

from colla.core.contract.events import CatchUpProgressed, TransactionStored, VolumeTransferProgressed
from colla.model.ids import NodeId, short_id
from colla.model.volume import VolumeBallot, VolumePosition
from colla.node.volumes.replica import invariants
from colla.node.volumes.replica.progress_meter import ByteCounter, ProgressMeter
from colla.node.volumes.replica.retained_versions import LogTail
from colla.node.volumes.replica.space_limiter import (
    MEASURE_INTERVAL_S,
    AvailableSpace,
    compute_available_space,
)
from colla.node.volumes.replica.standby_space import StandbySpace
from colla.node.volumes.replica.volume_replica import SESSION_ERRORS, VolumeReplica
from colla.node.volumes.replication import wire
from colla.node.volumes.replication.chunk_transfer import ChunkTransfer
from colla.node.volumes.replication.log_stream import LogStreamCodec, iterate_record_changes
from colla.node.volumes.replication.receiving import DeltaReceiver, free_local_files
from colla.node.volumes.replication.sending import (
    DeltaSender,
    find_base,
    get_commit_number,
    receive_state,
    send_version,
)
from colla.node.volumes.replication.wire import ReplicationChannel
from colla.node.volumes.storage.store import (
    LoggedWrite,
    NoSpaceError,
    VolumeStore,
    VolumeVersion,
)
from colla.tasks import race
from colla.ticks import sleep_until_tick
from colla.volume_format.limits import MalformedMessageError

log = logging.getLogger(__name__)

IN_FLIGHT_MAX = 16
"""The limit on unacknowledged deltas per standby. Later writes are merged into one delta."""
IN_FLIGHT_DIVISOR = 16
"""The same happens once those deltas take this part of the primary's room, which keeps their versions."""
RETRY_FIRST_S = 0.05
RETRY_MAX_S = 2.0
COMMIT_NOTICE_DELAY_S = 0.2
"""The commit position is sent with the next delta, or on its own after this delay."""
SPARE_STANDBY_DELAY_S = 0.02
"""The pause after a message to a standby that the last commit did not wait for, so that records share a sync.

If a faster standby stalls, one write waits this much longer, and the next commit then counts on this one.
"""
ROOM_QUERY_INTERVAL_S = 2.0
"""The least time between two queries that no write waits for."""
SPACE_TOLERANCE = 1 / 256
"""A standby does not announce smaller changes of its available space, because that changes all the time."""
REFUSAL_PAUSE_FACTOR = 4
"""A full standby that no commit needs is left alone for this many times as long as its delta took."""
REFUSAL_EXPIRY_S = 3600.0
"""A full standby is tried again after this long in any case, because the changes may have become smaller."""
TRANSACTION_HONEST_MAX = 2**40
"""A peer's transaction number may exceed this by the Unix time in microseconds.

As for terms (`core/volumes/ballots.py`), the limit rises, so that the next primary can always count on.
"""


def _make_meter(volume_replica: VolumeReplica, node: NodeId) -> ProgressMeter:
    event = VolumeTransferProgressed(volume_replica.service, node)
    return ProgressMeter(lambda: volume_replica.context.post(event))


# -- sending -------------------------------------------------------------------------------------------------


class ReplicationSender:
    """Streams a volume's writes from the primary, which is this node, to one standby node.

    It tells this node's state machine which writes the standby has stored, so that a quorum can be counted.
    """

    def __init__(self, transfer: ChunkTransfer, node: NodeId) -> None:
        self._transfer = transfer
        volume_replica = transfer.volume_replica
        self._volume_replica = volume_replica
        self._node = node
        self._ballot = volume_replica.ballot
        self._sent: deque[VolumeVersion] = deque()
        """The last acknowledged version and all versions sent since. They are pinned."""
        self._tail = LogTail()
        """The log records after the last of those."""
        self._sent_number = 0
        self._acknowledged_number = -1
        self._is_spare = False
        """Whether its last acknowledgment came after the commit of a write that it covers."""
        self._meter = _make_meter(volume_replica, node)
        self._catch_up = ByteCounter(self._report_catch_up)
        self._pause_s = RETRY_FIRST_S
        self._room = volume_replica.space.quorum
        self._sent_added_bytes = 0
        """The value of `QuorumSpace.added_bytes` for the last version that was sent."""
        self._pinned_added_bytes: deque[int] = deque()
        """The same for each version in `_sent`."""
        self._query: tuple[int, int] | None = None
        """`QuorumSpace.measurement` and `_sent_added_bytes` for the `SpaceQuery` that is not answered yet."""
        self._is_room_outdated = True
        """Whether a delta has been sent or a `SpaceChanged` has arrived since the last query."""
        self._attempted_bytes: int | None = None
        """The largest size of the volume that the last session sent, or None if it sent nothing."""
        self._attempted_s = 0.0
        self._retry_s = 0.0

    def _report_catch_up(self, done_bytes: int, total_bytes: int) -> None:
        service = self._volume_replica.service
        self._volume_replica.context.post(CatchUpProgressed(service, self._node, done_bytes, total_bytes))

    def _on_chunks_served(self, size_bytes: int) -> None:
        self._meter.advance()
        self._catch_up.add(size_bytes)

    async def run(self) -> None:
        """Bring the standby's copy of the volume up to date, and keep sending it new writes.

        After a failure, this reconnects with backoff. It ends when it is canceled or when this node's term as
        primary ends, which a local disk failure also causes.
        """
        volume_replica = self._volume_replica
        self._transfer.on_served[self._node] = self._on_chunks_served
        try:
            while volume_replica.ballot == self._ballot:
                try:
                    async with wire.connect(
                        volume_replica.context,
                        self._node,
                        wire.StartReplication(volume_replica.service, self._ballot),
                    ) as channel:
                        await self._replicate(channel)
                except SESSION_ERRORS as error:
                    if self._pause_s == RETRY_FIRST_S:
                        log.info(
                            "volume of %s: replication to %s failed: %r",
                            short_id(volume_replica.service),
                            short_id(self._node),
                            error,
                        )
                    volume_replica.on_session_failed(error)
                await asyncio.sleep(self._pause_s)
                self._pause_s = min(2 * self._pause_s, RETRY_MAX_S)
        finally:
            if self._transfer.on_served.get(self._node) == self._on_chunks_served:
                del self._transfer.on_served[self._node]
            self._unpin_all()
            self._room.reports.pop(self._node, None)
            self._room.refused_bytes.pop(self._node, None)

    def _pin_head(self) -> VolumeVersion:
        head = self._volume_replica.head
        self._note_sending(head.position.number)
        self._follow(self._volume_replica.tail)
        return self._pin(head)

    def _note_sending(self, number: int) -> None:
        self._sent_number = number
        self._sent_added_bytes = self._room.added_bytes
        self._is_room_outdated = True
        self._attempted_bytes = max(self._attempted_bytes or 0, self._volume_replica.latest.size_bytes)
        self._attempted_s = time.monotonic()

    def _follow(self, tail: LogTail) -> None:
        self._tail = tail
        self._volume_replica.followed_tails[self] = tail

    def _pin(self, version: VolumeVersion) -> VolumeVersion:
        self._volume_replica.pins[version.number] += 1
        self._sent.append(version)
        self._pinned_added_bytes.append(self._sent_added_bytes)
        return version

    def _unpin(self, count: int) -> None:
        for _ in range(count):
            self._volume_replica.pins[self._sent.popleft().number] -= 1
            self._pinned_added_bytes.popleft()

    def _unpin_all(self) -> None:
        self._unpin(len(self._sent))
        self._volume_replica.followed_tails.pop(self, None)

    def _unpin_acknowledged(self) -> None:
        while len(self._sent) > 1 and self._sent[1].position.number <= self._acknowledged_number:
            self._unpin(1)

    def _note_refusal(self, size_bytes: int) -> None:
        now_s = time.monotonic()
        self._retry_s = now_s + REFUSAL_PAUSE_FACTOR * (now_s - self._attempted_s)
        self._room.refused_bytes[self._node] = size_bytes
        self._room.reports.pop(self._node, None)
        self._unpin_all()
        self._volume_replica.notify_waiters()

    def _is_worth_sending(self, receiver: wire.ReceiverState) -> bool:
        refused_bytes = self._room.refused_bytes.get(self._node)
        if refused_bytes is None:
            return True
        overdue_s = time.monotonic() - self._retry_s
        if overdue_s < 0 and not self._volume_replica.space.is_quorum_full:
            return False
        has_shrunk = self._volume_replica.latest.size_bytes < refused_bytes
        return has_shrunk or not receiver.is_full or overdue_s > REFUSAL_EXPIRY_S

    async def _replicate(self, channel: ReplicationChannel) -> None:
        receiver = await receive_state(channel)
        if receiver.is_full and self._attempted_bytes is not None:
            self._note_refusal(self._attempted_bytes)
        self._attempted_bytes = None
        self._query = None
        if not self._is_worth_sending(receiver):
            return
        caught_up = asyncio.Event()
        await self._volume_replica.checkpoint()  # The standby may have records that the head lacks.
        base = find_base(self._volume_replica, receiver, *self._sent)
        self._unpin(len(self._sent))
        self._meter.begin_attempt()
        channel.wait_for_turn = partial(self._volume_replica.give_way_to_writes, self._node)
        if base is not None:
            self._pin(base)
        head = self._pin_head()
        self._acknowledged_number = head.position.number - 1
        sender = DeltaSender(self._volume_replica, channel, head, self._meter.advance, self._catch_up)
        await sender.send_first(receiver, base, may_lose_pages=True)

        async def precopy() -> None:
            await caught_up.wait()
            self._transfer.pages.on_peer_reachable()
            await self._transfer.announce_to(self._node)

        await race(self._receive_acks(channel, caught_up), self._send(channel), precopy())

    async def _send(self, channel: ReplicationChannel) -> None:
        volume_replica = self._volume_replica
        sent = self._sent
        announced = -1
        measurement = self._room.measurement
        query_due_s = 0.0
        room_bytes = 0
        codec = LogStreamCodec()

        def must_query() -> bool:
            is_due = self._is_room_outdated and time.monotonic() >= query_due_s
            return (is_due or measurement != self._room.measurement) and self._query is None

        def has_work() -> bool:
            return can_send() or must_query()

        def can_send() -> bool:
            in_flight_bytes = self._pinned_added_bytes[-1] - self._pinned_added_bytes[0]
            has_window = len(sent) <= IN_FLIGHT_MAX and in_flight_bytes <= room_bytes // IN_FLIGHT_DIVISOR
            has_news = (
                volume_replica.latest.position.number != self._sent_number
                or self._tail.checkpoint is not None
            )
            return has_news and has_window

        while True:
            await volume_replica.wait_until(has_work, COMMIT_NOTICE_DELAY_S)
            if must_query():
                query = wire.SpaceQuery(must_measure=measurement != self._room.measurement)
                measurement = self._room.measurement
                query_due_s = time.monotonic() + ROOM_QUERY_INTERVAL_S
                room_bytes = volume_replica.space_limiter.get_available_space(
                    volume_replica.service
                ).write_bytes
                self._query = (measurement, self._sent_added_bytes)
                self._is_room_outdated = False
                if query.must_measure:  # The standby holds the state before a write until it is committed.
                    await channel.send(wire.CommitNotice(announced := get_commit_number(volume_replica)))
                await channel.send(query)
            elif can_send():
                if self._needs_new_stream:
                    return
                announced = get_commit_number(volume_replica)
                await self._send_next(channel, codec)
            elif announced != get_commit_number(volume_replica):
                await channel.send(wire.CommitNotice(announced := get_commit_number(volume_replica)))
            else:
                pause_s = query_due_s - time.monotonic()
                await volume_replica.wait_until(
                    partial(
                        lambda known: has_work() or known != get_commit_number(volume_replica), announced
                    ),
                    pause_s if pause_s > 0 else None,
                )

    @property
    def _needs_new_stream(self) -> bool:
        """Whether the next step may need a comparison, which only the first delta of a stream can have."""
        if self._volume_replica.head.restore_id != self._sent[-1].restore_id:
            return True
        # A canceled task may have logged a record that no tail has.
        is_abandoned = self._tail is not self._volume_replica.tail and self._tail.checkpoint is None
        return is_abandoned and bool(self._tail.records)

    async def _send_next(self, channel: ReplicationChannel, codec: LogStreamCodec) -> None:
        """Send the next log records, or else their checkpoint, or else a delta up to the head."""
        is_alone = self._acknowledged_number == self._sent_number
        if unsent := self._tail.records[self._sent_number - self._sent[-1].position.number :]:
            committed = get_commit_number(self._volume_replica)
            message = codec.encode(self._sent_number + 1, unsent, committed, is_alone=is_alone)
            self._note_sending(self._sent_number + len(message.sizes))
            await channel.send(message)
            if self._is_spare and len(message.sizes) == len(unsent):
                await asyncio.sleep(SPARE_STANDBY_DELAY_S)
        elif self._tail.checkpoint is not None:
            await self._send_checkpoint(channel, self._tail.checkpoint)
        else:
            await self._send_delta(channel, is_alone=is_alone)

    async def _send_checkpoint(self, channel: ReplicationChannel, version: VolumeVersion) -> None:
        volume_replica = self._volume_replica
        self._pin(version)
        self._unpin_acknowledged()
        self._follow(volume_replica.tail if volume_replica.head.position == version.position else LogTail())
        await DeltaSender(volume_replica, channel, version).send_end()

    async def _send_delta(self, channel: ReplicationChannel, *, is_alone: bool) -> None:
        volume_replica = self._volume_replica
        with volume_replica.pinned(self._sent[-1]) as base:
            head = self._pin_head()
            sender = DeltaSender(volume_replica, channel, head, self._meter.advance, is_alone=is_alone)
            await sender.send_next(base, self._transfer.prepared.find(base, head))

    def _on_room_reply(self, reply: wire.SpaceReply) -> None:
        if self._query is None:
            raise MalformedMessageError("the standby answered a query that was not sent")
        self._room.reports[self._node] = StandbySpace(*self._query, reply.write_bytes, reply.reserve_bytes)
        self._query = None
        self._volume_replica.notify_waiters()

    async def _receive_acks(self, channel: ReplicationChannel, caught_up: asyncio.Event) -> None:
        volume_replica = self._volume_replica
        while True:
            message = await channel.receive(wire.ReplicationMessage, None)
            if isinstance(message, wire.SpaceReply):
                self._on_room_reply(message)
                continue
            if isinstance(message, wire.SpaceChanged):
                self._is_room_outdated = True
                volume_replica.notify_waiters()
                continue
            if not isinstance(message, wire.TransactionAck):
                raise MalformedMessageError(f"unexpected {type(message).__name__} message from a standby")
            position = VolumePosition(self._ballot, message.number)
            if not self._acknowledged_number < message.number <= self._sent_number:
                raise MalformedMessageError("the standby acknowledged a transaction that was not sent")
            # Of several records, the first is the one that has waited.
            self._is_spare = get_commit_number(volume_replica) > self._acknowledged_number
            self._acknowledged_number = message.number
            self._unpin_acknowledged()
            self._room.refused_bytes.pop(self._node, None)
            caught_up.set()
            self._meter.reset()
            self._catch_up.begin(0)
            self._pause_s = RETRY_FIRST_S
            volume_replica.context.post(TransactionStored(volume_replica.service, self._node, position))
            volume_replica.notify_waiters()


async def serve_fetch(volume_replica: VolumeReplica, channel: ReplicationChannel) -> None:
    """Send this node's newest state to a peer that is catching up, for example to become primary."""
    await send_version(volume_replica, channel, volume_replica.head, may_lose_pages=True)


# -- receiving -----------------------------------------------------------------------------------------------


class StandbySession:
    """Stores the writes that a primary sends on one stream, and acknowledges each once it is on disk."""

    def __init__(self, transfer: ChunkTransfer, channel: ReplicationChannel) -> None:
        self._volume_replica = transfer.volume_replica
        self._channel = channel
        self._ballot = self._volume_replica.ballot
        meter = _make_meter(self._volume_replica, self._ballot.node)
        self._receiver = DeltaReceiver(transfer, channel, self._ballot.node, meter.advance)
        self._send_lock = asyncio.Lock()
        self._codec = LogStreamCodec()
        self._reported_space: AvailableSpace | None = None
        """The figures in the last `SpaceReply`, or None if the primary is going to ask anyway."""

    async def run(self) -> None:
        """Follow the primary until the channel closes.

        Raises:
            MalformedMessageError: The primary breaks the protocol.
            OSError: The stream ends, breaks off or times out.
            CollaError: The store is full or has failed.
        """
        async with _receive_within_limit(self._volume_replica):
            await self._receiver.receive_first(self._commit, timeout_s=None)
            self._receiver.on_progress = lambda: None  # The core only waits for the first delta.
            self._advance(is_synced=False)
            await race(self._receive(), self._acknowledge(), self._announce_space_changes())

    def _commit(self, end: wire.DeltaEnd) -> None:
        store = self._volume_replica.store
        position = store.metadata.head.position
        if position.ballot == self._ballot and end.number < position.number:
            raise MalformedMessageError("the delta is older than the current state")
        _commit_delta(store, self._ballot, end)

    def _advance(self, *, is_synced: bool) -> None:
        volume_replica = self._volume_replica
        volume_replica.advance(volume_replica.store.metadata.head)
        self._note_stored(self._receiver.committed, is_synced=is_synced)

    def _note_stored(self, committed: int, *, is_synced: bool) -> None:
        volume_replica = self._volume_replica
        if is_synced:
            volume_replica.note_synced(volume_replica.latest)
        volume_replica.space.end_refusal()
        volume_replica.mark_committed(VolumePosition(self._ballot, committed))

    async def _receive(self) -> None:
        volume_replica = self._volume_replica
        while True:
            message = await self._channel.receive(wire.ReplicationMessage, None)
            if isinstance(message, wire.LogRecords):
                await self._log(message)
            elif isinstance(message, wire.DeltaPart):
                await volume_replica.checkpoint()
                await self._apply(message)
            elif isinstance(message, wire.CommitNotice):
                volume_replica.mark_committed(VolumePosition(self._ballot, message.number))
            elif isinstance(message, wire.SpaceQuery):
                if message.must_measure:
                    await volume_replica.checkpoint()
                    await volume_replica.space_limiter.measure_usage()
                space = volume_replica.space_limiter.get_available_space(volume_replica.service)
                self._reported_space = space
                async with self._send_lock:
                    await self._channel.send(wire.SpaceReply(space.write_bytes, space.reserve_bytes))
            else:
                raise MalformedMessageError(f"unexpected {type(message).__name__} message between deltas")

    async def _announce_space_changes(self) -> None:
        is_close = partial(math.isclose, rel_tol=SPACE_TOLERANCE)
        while True:
            await sleep_until_tick(MEASURE_INTERVAL_S)
            if (old := self._reported_space) is None:
                continue
            new = compute_available_space(
                self._volume_replica.space_limiter.recent_usage, self._volume_replica.service
            )
            if is_close(old.write_bytes, new.write_bytes) and is_close(old.reserve_bytes, new.reserve_bytes):
                continue
            self._reported_space = None
            async with self._send_lock:
                await self._channel.send(wire.SpaceChanged())

    def _try_sync(self) -> bool:
        """Sync on the store's thread, which saves a lone write the visit to another one."""
        # The store raises the error again in the usual sync, which takes it out of service.
        with contextlib.suppress(OSError):
            self._volume_replica.store.sync()
            self._volume_replica.context.check_directory()
            return True
        return False

    async def _log(self, message: wire.LogRecords) -> None:
        """Add records to the write log, and commit those that it does not take."""
        volume_replica = self._volume_replica
        if message.first != volume_replica.latest.position.number + 1:
            raise MalformedMessageError("a log record is out of order")
        records = self._codec.decode(message)
        writes: list[LoggedWrite] = []
        is_synced = False

        def log(limit_bytes: int) -> list[LoggedWrite]:
            nonlocal is_synced
            for number, changes in enumerate(records, message.first):
                write = volume_replica.store.try_log(
                    VolumePosition(self._ballot, number), changes, limit_bytes
                )
                if write is None:
                    return writes
                writes.append(write)
            is_synced = message.is_alone and self._try_sync()
            return writes

        if rest := records[await volume_replica.log(log) :]:
            await self._commit_records(rest, message.first + len(records) - 1)
        self._note_stored(message.committed, is_synced=is_synced)

    async def _commit_records(self, records: list[bytes], number: int) -> None:
        volume_replica = self._volume_replica
        store = volume_replica.store

        def commit(limit_bytes: int) -> VolumeVersion | None:
            with store.transaction():
                if store.drop_some_local():
                    return None
                store.write(iterate_record_changes(records), limit_bytes)
                return store.commit(VolumePosition(self._ballot, number))

        await volume_replica.checkpoint()
        while (head := await volume_replica.write(commit)) is None:
            pass
        volume_replica.advance(head)

    async def _apply(self, part: wire.DeltaPart) -> None:
        """Apply a part. A lone delta is synced in the same visit, and the others share a later sync."""
        volume_replica = self._volume_replica
        is_alone = (
            part.end is not None and part.end.is_alone and volume_replica.synced == volume_replica.latest
        )
        is_synced = False

        def sync() -> None:
            nonlocal is_synced
            is_synced = is_alone and self._try_sync()

        await self._receiver.apply(part, volume_replica.head, self._commit, sync)
        if part.end is not None:
            self._advance(is_synced=is_synced)

    async def _acknowledge(self) -> None:
        volume_replica = self._volume_replica
        next_position = volume_replica.head.position

        def is_synced() -> bool:
            position = volume_replica.synced.position
            return position.ballot == self._ballot and position >= next_position

        while await volume_replica.wait_until(is_synced):
            if volume_replica.ballot != self._ballot:
                return  # A fence has come first, and its cancellation has not reached this task yet.
            ack = wire.TransactionAck(volume_replica.synced.position.number)
            next_position = VolumePosition(self._ballot, ack.number + 1)
            with volume_replica.halt_on_violation():
                invariants.check_transaction_ack(
                    VolumePosition(self._ballot, ack.number), volume_replica.synced.position
                )
            async with self._send_lock:
                await self._channel.send(ack)


async def fetch(transfer: ChunkTransfer, source: NodeId, position: VolumePosition) -> None:
    """Make the local copy of a volume identical to the one on `source`, by downloading the differences.

    `position` identifies the wanted state by the primary's ballot and the number of the last
    transaction. The call fails if `source` is not at exactly that state.
    """
    volume_replica = transfer.volume_replica

    def commit(end: wire.DeltaEnd) -> None:
        if end.number != position.number:
            raise MalformedMessageError("the peer sent a different state than the requested one")
        _commit_delta(volume_replica.store, position.ballot, end)

    request = wire.FetchStateRequest(volume_replica.service, position)
    async with (
        wire.connect(volume_replica.context, source, request) as channel,
        _receive_within_limit(volume_replica),
    ):
        meter = _make_meter(volume_replica, source)
        await DeltaReceiver(transfer, channel, source, meter.advance).receive_first(commit)
        volume_replica.advance(volume_replica.store.metadata.head)
        volume_replica.space.end_refusal()


def _commit_delta(store: VolumeStore, ballot: VolumeBallot, end: wire.DeltaEnd) -> None:
    if end.number > TRANSACTION_HONEST_MAX + max(0, time.time_ns() // 1000):
        raise MalformedMessageError("the transaction number is excessive")
    store.commit(VolumePosition(ballot, end.number), end.last_inode, end.restore_id)


@contextlib.asynccontextmanager
async def _receive_within_limit(volume_replica: VolumeReplica) -> AsyncIterator[None]:
    await free_local_files(volume_replica)
    try:
        yield
    except NoSpaceError:
        await volume_replica.space.refuse_transaction()
        raise
