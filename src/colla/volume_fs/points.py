"""Decides when the tree is a consistency point, together with the sidecar (see `capture.server_protocol`).

Between two requests, the tree lacks only what the kernel holds of shared mappings. The sidecar keeps the
files that may be mapped open, so that a barrier usually needs no further round. The program is frozen only
while it writes to a shared file through a mapping.

Invariant: a barrier is answered only after a flush that began after it, and that covered every replicated
file which has been open with `O_RDWR` ever since.
"""

from __future__ import annotations

import enum
import math
import os
import time
from typing import Final, NamedTuple

from colla.capture.protocol import CaptureStatus, WorkloadExited
from colla.capture.server_protocol import FlushRequest, PointTaken, TakePoint, encode_server_message
from colla.volume_fs.connections import PolledConnection
from colla.volume_fs.publisher import BackgroundPublisher
from colla.volume_fs.requests import StoreFileSystem
from colla.volume_fs.sender import EpochSender

SHARED_DELAY_S: Final = 0.15
"""How long a shared change waits for a barrier before it becomes a point anyway."""
LOCAL_DELAY_S: Final = 2.0
UNSTORED_EPOCHS_MAX: Final = 16
CLOSED_FILES_MAX: Final = 16
"""How many closed files stay on the sidecar's list, for programs that open a database for each request."""


class MountPhase(enum.Enum):
    """What the sidecar has said about the program."""

    UNKNOWN = enum.auto()
    """The sidecar may be halfway through a deploy, so there is no point."""
    RUNNING = enum.auto()
    EXITED = enum.auto()
    REPORTED = enum.auto()
    """The node has stored the last point, and has been told so."""


class AwaitedFlush(NamedTuple):
    """An unanswered `FlushRequest`, and the highest barrier that was known when its list was made."""

    barrier: int
    must_freeze: bool
    sent_s: float


class PointScheduler:
    """Seals the consistency points and answers the barriers.

    Attributes:
        due_s: When `advance` must be called at the latest (monotonic).
    """

    def __init__(
        self,
        file_system: StoreFileSystem,
        sender: EpochSender,
        publisher: BackgroundPublisher,
        sidecar: PolledConnection,
    ) -> None:
        self._tree = file_system.tree
        self._buffer = file_system.tree.buffer
        self._files = file_system.files
        self._names = file_system.names
        self._status = file_system.status
        self._sender = sender
        self._publisher = publisher
        self._sidecar = sidecar
        self._phase = MountPhase.UNKNOWN
        self._list_number = 0
        self._awaited: AwaitedFlush | None = None
        self._barrier = 0
        self._answered_barrier = 0
        self._needs_epoch = True
        """Whether the node has yet to get its first point."""
        self._sent_status: CaptureStatus | None = None
        self._point_s = math.inf
        self.due_s = math.inf

    @property
    def is_freezing(self) -> bool:
        """Whether the sidecar has been asked for a freeze."""
        return self._awaited is not None and self._awaited.must_freeze and self._sidecar.is_open

    @property
    def is_running(self) -> bool:
        """Whether the sidecar would report the program's exit, and has not."""
        return self._phase is MountPhase.RUNNING and self._sidecar.is_open

    def on_new_sidecar(self) -> None:
        """Begin again with the empty list."""
        self._phase = MountPhase.UNKNOWN
        self._list_number = 0
        self._awaited = None
        self._names.listed = set()

    def on_new_node(self) -> None:
        """Forget the barriers of the previous connection."""
        self._barrier = 0
        self._answered_barrier = 0
        self._needs_epoch = True
        self._sent_status = None
        if self._awaited is not None:
            self._awaited = self._awaited._replace(barrier=0)
        if self._phase is MountPhase.REPORTED:
            self._phase = MountPhase.EXITED

    def on_take(self, take: TakePoint) -> None:
        """Take a point, or ask for what it still needs."""
        self._tree.quota.is_seeding = False
        self._barrier = max(self._barrier, take.barrier)
        if take.is_last:
            if self._phase is MountPhase.RUNNING:
                self._tree.walks.append(self._publisher.finish())
            self._phase = MountPhase.EXITED
            self._awaited = None
            return
        self._phase = MountPhase.RUNNING
        if take.list_number == self._list_number:
            awaited = self._awaited
            self._awaited = None
            if awaited is not None:
                self._publisher.alive_s = awaited.sent_s
            if self._can_take:
                self._take_flushed(take, awaited)
        if take.is_frozen and self._awaited is None:
            self._sidecar.send(encode_server_message(PointTaken()))

    def _take_flushed(self, take: TakePoint, awaited: AwaitedFlush | None) -> None:
        must_freeze = self._must_freeze
        must_let_go = self._list_stale() or (self._tree.quota.is_refused and self._holds_deleted)
        if must_freeze and not take.is_frozen:
            self._request_flush(must_freeze=True)
        elif not self._list_unflushed() and (awaited or not must_let_go):
            self._take(max(take.barrier, awaited.barrier if awaited else 0), take.pause_us)
        elif awaited is not None and not must_freeze:
            # A file that was opened after the list was made has no write from before this barrier.
            self._take(awaited.barrier, take.pause_us)
        else:
            self._request_flush(must_freeze=take.is_frozen)

    def advance(self, now_s: float, *, is_urgent: bool) -> None:
        """Do what is due. A point `is_urgent` while requests are parked."""
        self.due_s = math.inf
        if self._status.has_news:
            self.send_status()
        if self._buffer.has_shared_changes or self._list_stale():
            self._point_s = min(self._point_s, now_s + SHARED_DELAY_S)
        elif self._buffer.has_changes:
            self._point_s = min(self._point_s, now_s + LOCAL_DELAY_S)
        if self._awaited is not None or not self._can_take:
            return
        if self._phase is MountPhase.EXITED:
            self._finish()
        elif self.is_running:
            if is_urgent and self._buffer.has_changes and not self._sender.unstored_count:
                self._point_s = now_s
            self._advance_running(now_s, is_urgent=is_urgent)

    def _advance_running(self, now_s: float, *, is_urgent: bool) -> None:
        holds_deleted = self._holds_deleted
        if holds_deleted:
            self._point_s = min(self._point_s, now_s + (SHARED_DELAY_S if is_urgent else LOCAL_DELAY_S))
        if now_s >= (poll_s := self._publisher.poll_s):
            self._request_flush(must_freeze=self._must_freeze)
        elif self._needs_epoch or self._barrier > self._answered_barrier or now_s >= self._point_s:
            if holds_deleted or self._list_followed() or self._list_stale():
                self._request_flush(must_freeze=self._must_freeze)
            else:
                self._take(self._barrier)
        else:
            self.due_s = min(self._point_s, poll_s)

    def _finish(self) -> None:
        self._point_s = 0.0
        self._take(self._barrier)
        if not self._sender.unstored_count:
            self._phase = MountPhase.REPORTED
            self._sender.send(WorkloadExited())
            self._sidecar.send(encode_server_message(PointTaken()))

    @property
    def _can_take(self) -> bool:
        has_room = self._sender.unstored_count < UNSTORED_EPOCHS_MAX
        return self._sender.is_accepted and has_room and not self._tree.walks

    def _take(self, barrier: int, pause_us: int = 0) -> None:
        buffer = self._buffer
        is_due = time.monotonic() >= self._point_s or self._tree.quota.is_refused
        if (
            self._needs_epoch
            or buffer.has_shared_changes
            or buffer.is_spilled
            or (is_due and buffer.has_changes)
        ):
            buffer.seal(is_point=True, pause_us=pause_us)
        self._needs_epoch = False
        # Barriers must not put off forever the flush that lets go of a deleted file.
        if not buffer.has_changes and not self._holds_deleted:
            self._point_s = math.inf
        self.send_status()
        if barrier > self._answered_barrier:
            self._answered_barrier = barrier
            self._sender.retry()
            self._sender.send_epochs(barrier)

    def send_status(self) -> None:
        """Send the status if it has changed."""
        if self._sender.is_accepted and (status := self._status.describe()) != self._sent_status:
            self._sent_status = status
            self._sender.send(status)

    # --- mappings ---

    def _is_followed(self, number: int) -> bool:
        """Return whether a write to this file may change a shared row."""
        inode = self._buffer.find_inode(number)
        return inode is not None and (inode.links > 0 or self._files.transients.is_index(inode))

    def _list_followed(self) -> set[int]:
        return set(filter(self._is_followed, self._tree.inodes.opens[os.O_RDWR]))

    def _list_unflushed(self) -> set[int]:
        return set(filter(self._is_followed, self._tree.inodes.opens[os.O_RDWR].keys() - self._names.listed))

    def _list_stale(self) -> list[int]:
        if not (stale := self._files.stale):
            return []
        return sorted(
            {number for counts in self._tree.inodes.opens.values() for number in counts.keys() & stale}
        )

    @property
    def _holds_deleted(self) -> bool:
        """Whether an alias keeps the kernel from forgetting a deleted file."""
        return not self._names.aliased.isdisjoint(self._tree.inodes.deleted)

    @property
    def _must_freeze(self) -> bool:
        mapped = filter(None, map(self._buffer.find_inode, self._files.mapped))
        return self._buffer.has_shared_changes and any(inode.links and not inode.draft for inode in mapped)

    def _request_flush(self, *, must_freeze: bool) -> None:
        names = self._names
        listed = self._list_followed()
        listed.update(sorted(filter(self._is_followed, names.listed - listed))[:CLOSED_FILES_MAX])
        closed = sorted(names.aliased - listed)
        names.listed = listed
        names.aliased &= listed
        self._list_number += 1
        self._awaited = AwaitedFlush(self._barrier, must_freeze, time.monotonic())
        request = FlushRequest(self._list_number, sorted(listed), closed, self._list_stale(), must_freeze)
        self._sidecar.send(encode_server_message(request))
