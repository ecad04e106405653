"""Replicates a volume between nodes: the primary streams to standbys, and a candidate fetches a state.

This resembles log shipping, but a segment is the difference between any two states. `wire.py` defines the
messages.

Every session starts from what the receiver actually has, identified by its digest or compared block by block,
and never from a remembered position. Each standby is served from disk at its own pace, so a slow standby gets
fewer, larger segments and does not delay the others. A segment is accepted only if it produces the sender's
digest. The received part of an interrupted segment is not sent again. Bulk content is not part
of a segment: the receiver fetches the chunks that it names (see `chunk_transfer.py`) before it applies them.

A standby without room for a segment discards it and stays a standby. The primary sends again only once that
node has more room or the volume has shrunk, and keeps no version for it meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice

from colla.capture.protocol import CaptureFrameDecoder, MalformedMessageError, VolumeInventory
from colla.core.contract.events import CatchUpProgressed, SegmentStored, VolumeTransferProgressed
from colla.model.ids import NodeId, short_id
from colla.model.volume import VolumeBallot, VolumePosition
from colla.node.volumes.replica import invariants
from colla.node.volumes.replica.progress_meter import ByteCounter, ProgressMeter
from colla.node.volumes.replica.standby_room import StandbyRoom
from colla.node.volumes.replica.volume_replica import SESSION_ERRORS, StorageRole, VolumeReplica
from colla.node.volumes.replication import wire
from colla.node.volumes.replication.chunk_transfer import ChunkTransfer
from colla.node.volumes.replication.wire import ReplicationChannel, SegmentChange
from colla.node.volumes.storage.chunks import VolumeChunk
from colla.node.volumes.storage.store import NoRoomError, PageSpan, VolumeVersion, diff_inventories
from colla.tasks import race

log = logging.getLogger(__name__)

IN_FLIGHT_MAX = 16
"""The limit on unacknowledged segments per standby. Later writes are merged into one segment."""
IN_FLIGHT_DIVISOR = 16
"""The same happens once those segments take this part of the primary's room, which keeps their versions."""
MEASURED_CHANGES_MAX = 4096
"""How many changes are measured in one step on the store's thread, so that writes need not wait long."""
RETRY_FIRST_S = 0.05
RETRY_MAX_S = 2.0
COMMIT_NOTICE_DELAY_S = 0.2
"""The commit position is sent with the next segment, or on its own after this delay."""
ROOM_QUERY_INTERVAL_S = 2.0
REFUSAL_PAUSE_FACTOR = 4
"""A full standby that no commit needs is left alone for this many times as long as its segment took."""
REFUSAL_EXPIRY_S = 3600.0
"""A full standby is tried again after this long in any case, because the changes may have become smaller."""
SEGMENT_HONEST_MAX = 2**40
"""A peer's segment number may exceed this by the Unix time in microseconds.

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
        self._meter = _make_meter(volume_replica, node)
        self._catch_up = ByteCounter(self._report_catch_up)
        self._pause_s = RETRY_FIRST_S
        self._room = volume_replica.quorum_room
        self._sent_added_bytes = 0
        """The value of `QuorumRoom.added_bytes` for the last version that was sent."""
        self._pinned_added_bytes: deque[int] = deque()
        """The same for each version in `_sent`."""
        self._query: tuple[int, int] | None = None
        """`QuorumRoom.measurement` and `_sent_added_bytes` for the `RoomQuery` that is not answered yet."""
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
            self._unpin(len(self._sent))
            self._room.reports.pop(self._node, None)
            self._room.refused_bytes.pop(self._node, None)

    def _pin_head(self) -> VolumeVersion:
        head = self._volume_replica.head
        self._sent_added_bytes = self._room.added_bytes
        self._attempted_bytes = max(self._attempted_bytes or 0, head.totals.size_bytes)
        self._attempted_s = time.monotonic()
        return self._pin(head)

    def _pin(self, version: VolumeVersion) -> VolumeVersion:
        self._volume_replica.pins[version.number] += 1
        self._sent.append(version)
        self._pinned_added_bytes.append(self._sent_added_bytes)
        return version

    def _unpin(self, count: int) -> None:
        for _ in range(count):
            self._volume_replica.pins[self._sent.popleft().number] -= 1
            self._pinned_added_bytes.popleft()

    def _note_refusal(self, size_bytes: int) -> None:
        now_s = time.monotonic()
        self._retry_s = now_s + REFUSAL_PAUSE_FACTOR * (now_s - self._attempted_s)
        self._room.refused_bytes[self._node] = size_bytes
        self._room.reports.pop(self._node, None)
        self._unpin(len(self._sent))
        self._volume_replica.notify_waiters()

    def _is_worth_sending(self, receiver: wire.ReceiverDigest) -> bool:
        refused_bytes = self._room.refused_bytes.get(self._node)
        if refused_bytes is None:
            return True
        overdue_s = time.monotonic() - self._retry_s
        if overdue_s < 0 and not self._volume_replica.is_quorum_full:
            return False
        has_shrunk = self._volume_replica.head.totals.size_bytes < refused_bytes
        return has_shrunk or not receiver.is_full or overdue_s > REFUSAL_EXPIRY_S

    async def _replicate(self, channel: ReplicationChannel) -> None:
        receiver = await _receive_digest(channel)
        if receiver.is_full and self._attempted_bytes is not None:
            self._note_refusal(self._attempted_bytes)
        self._attempted_bytes = None
        self._query = None
        if not self._is_worth_sending(receiver):
            return
        caught_up = asyncio.Event()
        base = self._volume_replica.find_by_digest(receiver.digest, *self._sent)
        self._unpin(len(self._sent))
        self._meter.begin_attempt()
        channel.wait_for_turn = partial(self._volume_replica.give_way_to_writes, self._node)
        await send_first_segment(
            self._volume_replica,
            channel,
            receiver,
            base and self._pin(base),
            self._pin_head(),
            self._meter.advance,
            self._catch_up,
        )

        async def precopy() -> None:
            await caught_up.wait()
            await self._transfer.announce_to(self._node)

        await race(self._receive_acks(channel, caught_up), self._send(channel), precopy())

    async def _send(self, channel: ReplicationChannel) -> None:
        volume_replica = self._volume_replica
        sent = self._sent
        announced = -1
        measurement = self._room.measurement
        query_due_s = 0.0
        room_bytes = 0

        def must_query() -> bool:
            is_due = measurement != self._room.measurement or time.monotonic() >= query_due_s
            return is_due and self._query is None

        def has_work() -> bool:
            return can_send() or must_query()

        def can_send() -> bool:
            in_flight_bytes = self._sent_added_bytes - self._pinned_added_bytes[0]
            has_window = len(sent) <= IN_FLIGHT_MAX and in_flight_bytes <= room_bytes // IN_FLIGHT_DIVISOR
            return volume_replica.head != sent[-1] and has_window

        while True:
            await volume_replica.wait_until(has_work, COMMIT_NOTICE_DELAY_S)
            if must_query():
                query = wire.RoomQuery(must_measure=measurement != self._room.measurement)
                measurement = self._room.measurement
                query_due_s = time.monotonic() + ROOM_QUERY_INTERVAL_S
                room_bytes = volume_replica.budget.get_room(volume_replica.service).write_bytes
                self._query = (measurement, self._sent_added_bytes)
                if query.must_measure:  # The standby holds the state before a write until it is committed.
                    await channel.send(wire.CommitNotice(announced := _committed_segment(volume_replica)))
                await channel.send(query)
            elif can_send():
                announced = _committed_segment(volume_replica)
                with volume_replica.pinned(sent[-1]) as base:
                    head = self._pin_head()
                    await _send_segment(
                        volume_replica,
                        channel,
                        base.number,
                        head,
                        volume_replica.store.plan_changes(base.number, head.number),
                        self._meter.advance,
                        name_chunks=True,
                    )
            elif announced != _committed_segment(volume_replica):
                await channel.send(wire.CommitNotice(announced := _committed_segment(volume_replica)))
            else:
                await volume_replica.wait_until(
                    partial(
                        lambda known: has_work() or known != _committed_segment(volume_replica), announced
                    ),
                    ROOM_QUERY_INTERVAL_S,
                )

    def _on_room_reply(self, reply: wire.RoomReply) -> None:
        if self._query is None:
            raise MalformedMessageError("the standby answered a query that was not sent")
        self._room.reports[self._node] = StandbyRoom(*self._query, reply.write_bytes, reply.reserve_bytes)
        self._query = None
        self._volume_replica.notify_waiters()

    async def _receive_acks(self, channel: ReplicationChannel, caught_up: asyncio.Event) -> None:
        volume_replica = self._volume_replica
        while True:
            message = await channel.receive(wire.ReplicationMessage, None)
            if isinstance(message, wire.RoomReply):
                self._on_room_reply(message)
                continue
            if not isinstance(message, wire.SegmentAck):
                raise MalformedMessageError(f"unexpected {type(message).__name__} message from a standby")
            position = VolumePosition(self._ballot, message.number)
            indexes = [index for index, version in enumerate(self._sent) if version.position == position]
            if not indexes:
                raise MalformedMessageError("the standby acknowledged a segment that was not sent")
            self._unpin(indexes[-1])
            self._room.refused_bytes.pop(self._node, None)
            caught_up.set()
            self._meter.reset()
            self._catch_up.begin(0)
            self._pause_s = RETRY_FIRST_S
            volume_replica.context.post(SegmentStored(volume_replica.service, self._node, position))
            volume_replica.notify_waiters()


def _committed_segment(volume_replica: VolumeReplica) -> int:
    return volume_replica.gate.confirmed if volume_replica.gate.ballot == volume_replica.ballot else -1


async def serve_fetch(volume_replica: VolumeReplica, channel: ReplicationChannel) -> None:
    """Send this node's newest state of a volume to a peer that is catching up, for example to become primary.

    Only the differences from the peer's own copy are sent. This returns once the peer has closed the stream.
    """
    receiver = await _receive_digest(channel)
    base = volume_replica.find_by_digest(receiver.digest)
    with volume_replica.pinned(volume_replica.head) as head, volume_replica.pinned(base or head):
        await send_first_segment(volume_replica, channel, receiver, base, head, lambda: None)
    await channel.wait_closed()


async def _receive_digest(channel: ReplicationChannel) -> wire.ReceiverDigest:
    receiver = await channel.receive(wire.ReceiverDigest)
    # The receiver reads nothing here while it fetches chunks, which has timeouts of its own.
    channel.accept_timeout_s = None
    return receiver


async def send_first_segment(
    volume_replica: VolumeReplica,
    channel: ReplicationChannel,
    receiver: wire.ReceiverDigest,
    base: VolumeVersion | None,
    head: VolumeVersion,
    on_progress: Callable[[], None],
    counter: ByteCounter | None = None,
) -> None:
    """Send the segment that turns the receiver's state into `head`, which the caller has pinned.

    `base` is a pinned version that equals the receiver's state, or None to compare the two block by block.
    `counter` is given the size of the segment's data, and the part of it that is not sent as chunks.
    """
    await channel.send(wire.TransferStart(compare=base is None))
    make_plan: Callable[[], Iterator[SegmentChange]]
    if base is not None:
        make_plan = partial(volume_replica.store.plan_changes, base.number, head.number)
    else:
        wanted = await volume_replica.build_inventory(head, invalidate_corrupt=False, on_progress=on_progress)
        remote = await _receive_inventory(volume_replica, channel, on_progress)
        make_plan = partial(diff_inventories, remote, wanted)
    if counter is not None:
        counter.begin(await _measure_plan(volume_replica, make_plan(), on_progress))
    base_number = 0 if base is None else base.number
    name_chunks = not receiver.inline_first
    await _send_segment(
        volume_replica, channel, base_number, head, make_plan(), on_progress, name_chunks, counter
    )


async def _receive_inventory(
    volume_replica: VolumeReplica, channel: ReplicationChannel, on_progress: Callable[[], None]
) -> VolumeInventory:
    remote = VolumeInventory()
    frames = CaptureFrameDecoder()

    def is_last_part(listing: wire.InventoryPart) -> bool:
        return any(map(remote.receive, frames.feed(wire.decompress(listing.frames))))

    while not await volume_replica.run(partial(is_last_part, await channel.receive(wire.InventoryPart))):
        on_progress()
    return remote


def _count_data_bytes(changes: Iterable[SegmentChange]) -> int:
    return sum(change.size_bytes for change in changes if isinstance(change, PageSpan))


async def _measure_plan(
    volume_replica: VolumeReplica, plan: Iterator[SegmentChange], on_progress: Callable[[], None]
) -> int:
    """Return how many bytes of file data `plan` names, without reading that data."""
    total_bytes = 0
    while True:
        changes = await volume_replica.run(lambda: list(islice(plan, MEASURED_CHANGES_MAX)))
        total_bytes += _count_data_bytes(changes)
        if len(changes) < MEASURED_CHANGES_MAX:
            return total_bytes
        on_progress()


async def _send_segment(
    volume_replica: VolumeReplica,
    channel: ReplicationChannel,
    base: int,
    head: VolumeVersion,
    plan: Iterator[SegmentChange],
    on_progress: Callable[[], None],
    name_chunks: bool,
    counter: ByteCounter | None = None,
) -> None:
    batches = wire.PlanBatches[SegmentChange](
        wire.name_chunks(volume_replica.store, base, head.number, plan) if name_chunks else plan
    )
    while not batches.exhausted:
        packed = await volume_replica.run(
            lambda: wire.encode_part(volume_replica.store, base, head.number, tuple(batches.current()))
        )
        data_bytes = _count_data_bytes(batches.current())
        batches.advance()
        end = wire.SegmentEnd(head.position.number, head.totals.digest) if batches.exhausted else None
        await channel.send(wire.SegmentPart(*packed, end, _committed_segment(volume_replica)))
        on_progress()
        if counter is not None:
            counter.add(data_bytes)


# -- receiving -----------------------------------------------------------------------------------------------


async def receive_from_primary(transfer: ChunkTransfer, channel: ReplicationChannel) -> None:
    """As a standby, apply the primary's batches of writes and acknowledge each once it is on disk.

    Runs until the channel closes.
    """
    volume_replica = transfer.volume_replica
    ballot = volume_replica.ballot
    segment_complete = asyncio.Event()
    send_lock = asyncio.Lock()
    meter = _make_meter(volume_replica, ballot.node)

    def on_progress() -> None:
        if not segment_complete.is_set():
            meter.advance()

    async def receive() -> None:
        while True:
            message = await channel.receive(wire.ReplicationMessage, None)
            if isinstance(message, wire.CommitNotice):
                volume_replica.mark_committed(VolumePosition(ballot, message.number))
            elif isinstance(message, wire.RoomQuery):
                if message.must_measure:
                    await volume_replica.budget.measure_usage()
                room = volume_replica.budget.get_room(volume_replica.service)
                async with send_lock:
                    await channel.send(wire.RoomReply(room.write_bytes, room.reserve_bytes))
            elif not isinstance(message, wire.SegmentPart):
                raise MalformedMessageError(f"unexpected {type(message).__name__} message between segments")
            elif await _apply_part(transfer, ballot.node, message, ballot, on_progress):
                volume_replica.mark_committed(VolumePosition(ballot, message.committed))
                segment_complete.set()
            else:
                on_progress()

    async def acknowledge() -> None:
        await segment_complete.wait()
        next_position = volume_replica.head.position

        def is_synced() -> bool:
            return (
                volume_replica.synced.position.ballot == ballot
                and volume_replica.synced.position >= next_position
            )

        while await volume_replica.wait_until(is_synced):
            next_position = VolumePosition(ballot, volume_replica.synced.position.number + 1)
            if volume_replica.ballot != ballot:
                return  # A fence has come first, and its cancellation has not reached this task yet.
            ack = wire.SegmentAck(next_position.number - 1)
            with volume_replica.halt_on_violation():
                invariants.check_segment_ack(
                    VolumePosition(ballot, ack.number), volume_replica.synced.position
                )
            async with send_lock:
                await channel.send(ack)

    await _send_local_state(transfer, channel, meter.advance)
    await race(receive(), acknowledge())


async def fetch(transfer: ChunkTransfer, source: NodeId, position: VolumePosition) -> None:
    """Make the local copy of a volume identical to the one on `source`, by downloading the differences.

    `position` identifies the wanted state by the primary's term and the sequence number of the last batch of
    writes. The call fails if `source` is not at exactly that state.
    """
    volume_replica = transfer.volume_replica
    async with wire.connect(
        volume_replica.context, source, wire.FetchStateRequest(volume_replica.service, position)
    ) as channel:
        meter = _make_meter(volume_replica, source)
        await _send_local_state(transfer, channel, meter.advance)
        while True:
            part = await channel.receive(wire.SegmentPart)
            if part.end is not None and part.end.number != position.number:
                raise MalformedMessageError("the peer sent a different state than the requested one")
            if await _apply_part(transfer, source, part, position.ballot, meter.advance):
                return
            meter.advance()


async def _send_local_state(
    transfer: ChunkTransfer, channel: ReplicationChannel, on_progress: Callable[[], None]
) -> None:
    volume_replica = transfer.volume_replica
    await volume_replica.refresh_and_sync()
    store = volume_replica.store
    needs_comparison = (
        store.metadata.uncommitted is not None or store.corrupt_pages or volume_replica.needs_comparison
    )
    digest = b"" if needs_comparison else volume_replica.head.totals.digest
    is_full = volume_replica.has_refused and not volume_replica.has_gained_room
    await channel.send(wire.ReceiverDigest(digest, inline_first=transfer.fetch_failed, is_full=is_full))
    transfer.fetch_failed = False
    if (await channel.receive(wire.TransferStart)).compare:
        await send_inventory(volume_replica, channel, store.open_version, on_progress)
        volume_replica.needs_comparison = False


async def send_inventory(
    volume_replica: VolumeReplica,
    channel: ReplicationChannel,
    version: VolumeVersion,
    on_progress: Callable[[], None],
) -> None:
    """As the receiver of a segment, send the files and block hashes of `version` for a comparison."""
    messages = (
        await volume_replica.build_inventory(version, invalidate_corrupt=True, on_progress=on_progress)
    ).to_messages()
    while frames := await volume_replica.run(lambda: wire.encode_batch(messages)):
        await channel.send(wire.InventoryPart(await volume_replica.run(partial(wire.compress, frames))))


async def _apply_part(
    transfer: ChunkTransfer,
    sender: NodeId,
    part: wire.SegmentPart,
    ballot: VolumeBallot,
    on_progress: Callable[[], None],
) -> bool:
    """Apply one part of a segment, after fetching its chunks. Return whether it was the last part."""
    volume_replica = transfer.volume_replica
    store = transfer.volume_replica.store
    end = part.end
    fetched: dict[bytes, VolumeChunk] = {}

    def apply(capacity_bytes: int) -> VolumeVersion | list[bytes]:
        head = store.metadata.head
        changes = wire.decode_part(store, part)
        # This check and the write are one step on the store's thread, so no chunk is collected in between.
        if missing := [name for name in store.find_missing_chunks(changes) if name not in fetched]:
            return missing
        with store.transaction():
            store.write(changes, capacity_bytes, list(fetched.values()))
            if end is None:
                return head
            if end.number > SEGMENT_HONEST_MAX + max(0, time.time_ns() // 1000):
                raise MalformedMessageError("the segment's number is excessive")
            if end.digest != store.open_version.totals.digest:
                raise MalformedMessageError("the segment does not produce the digest that it announces")
            if (
                head.position.ballot == ballot
                and end.number < head.position.number
                and volume_replica.role is StorageRole.STANDBY
            ):
                raise MalformedMessageError("the segment is older than the current state")
            return store.commit(VolumePosition(ballot, end.number))

    try:
        with contextlib.ExitStack() as claims:
            while isinstance(result := await volume_replica.write(apply), list):
                missing = await transfer.claim_missing(result, claims)
                fetched |= await transfer.fetch(sender, missing, on_progress)
        volume_replica.advance(result)
        transfer.on_stored()
    except MalformedMessageError:
        volume_replica.needs_comparison = True
        raise
    except NoRoomError:
        await volume_replica.refuse_batch()
        raise
    if end is not None:
        volume_replica.end_refusal()
    return end is not None
