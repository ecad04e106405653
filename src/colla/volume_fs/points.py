"""Decides when the tree is a consistency point, together with the sidecar (see `capture.server_protocol`).

Between two requests, the tree lacks only what the kernel holds of shared mappings. The sidecar keeps the
files that may be mapped open, so that a barrier usually needs no further round. The program is frozen only
while it writes to shared files through mappings. The kernel does not announce a mapping, so that is inferred
from earlier pages.

Invariant: a barrier is answered only after a flush that began after it, and that covered every replicated
file which has been open with `O_RDWR` ever since.
"""

from __future__ import annotations

import enum
import math
import os
import time
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from colla.capture.protocol import CaptureStatus, WorkloadExited
from colla.capture.server_protocol import FlushRequest, PointTaken, TakePoint, encode_server_message
from colla.volume_fs.connections import PolledConnection
from colla.volume_fs.epochs import Inode
from colla.volume_fs.requests import StoreFileSystem
from colla.volume_fs.sender import EpochSender

SHARED_DELAY_S: Final = 0.15
"""How long a shared change waits for a barrier before it becomes a point anyway."""
LOCAL_DELAY_S: Final = 2.0
MAPPING_MEMORY_S: Final = 60.0
"""For this long after a write through a mapping, any file that could be mapped is assumed to be."""
WALK_PAUSE_S_MAX: Final = 1.0
"""How long the next walk waits for a point. The sidecar itself may be the one that moves a directory."""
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


class PointScheduler:
    """Seals the consistency points and answers the barriers.

    Attributes:
        due_s: When `advance` must be called at the latest (monotonic).
    """

    def __init__(
        self,
        file_system: StoreFileSystem,
        sender: EpochSender,
        sidecar: PolledConnection,
    ) -> None:
        self._tree = file_system.tree
        self._buffer = file_system.tree.buffer
        self._files = file_system.files
        self._names = file_system.names
        self._status = file_system.status
        self._sender = sender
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
        self._walk_pause_end_s = 0.0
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
            self._phase = MountPhase.EXITED
            self._awaited = None
            return
        self._phase = MountPhase.RUNNING
        if take.list_number == self._list_number:
            awaited = self._awaited
            self._awaited = None
            if self._can_take:
                self._take_flushed(take, awaited)
            self._pause_walks(time.monotonic())
        if take.is_frozen and self._awaited is None:
            self._sidecar.send(encode_server_message(PointTaken()))

    def _take_flushed(self, take: TakePoint, awaited: AwaitedFlush | None) -> None:
        # A new file that is written through a mapping consists of holes until its first flush.
        must_freeze = self._must_freeze or (
            awaited is not None
            and any(not file.is_dense for file in self._find_shared(self._list_unflushed()))
        )
        must_let_go = self._list_stale() or self._holds_needed_space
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
        if self._has_freed_needed_space:
            self._point_s = now_s
        elif self._buffer.has_shared_changes or self._list_stale():
            self._point_s = min(self._point_s, now_s + SHARED_DELAY_S)
        elif self._buffer.has_changes:
            self._point_s = min(self._point_s, now_s + LOCAL_DELAY_S)
        if self._awaited is None and self._can_take:
            self._advance_phase(now_s, is_urgent=is_urgent)
        self._pause_walks(now_s)

    def _pause_walks(self, now_s: float) -> None:
        """Keep one walk after another from putting off a point forever."""
        tree = self._tree
        if tree.walks and self.is_running and self._sender.is_accepted and self._is_point_due(now_s):
            self._walk_pause_end_s = now_s + WALK_PAUSE_S_MAX
        was_paused = tree.are_moves_paused
        # A process cannot be frozen while its request is parked.
        tree.are_moves_paused = now_s < self._walk_pause_end_s and not self.is_freezing
        if tree.are_moves_paused:
            self.due_s = min(self.due_s, self._walk_pause_end_s)
        elif was_paused:
            self.due_s = now_s

    def _is_point_due(self, now_s: float) -> bool:
        return self._needs_epoch or self._barrier > self._answered_barrier or now_s >= self._point_s

    def _advance_phase(self, now_s: float, *, is_urgent: bool) -> None:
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
        if self._is_point_due(now_s):
            if holds_deleted or self._list_followed() or self._list_stale():
                self._request_flush(must_freeze=self._must_freeze)
            else:
                self._take(self._barrier)
        else:
            self.due_s = self._point_s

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
            or self._has_freed_needed_space
            or (is_due and buffer.has_changes)
        ):
            buffer.seal(is_point=True, pause_us=pause_us)
            self._tree.inodes.freed_bytes = 0
        self._needs_epoch = False
        self._walk_pause_end_s = 0.0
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
    def _holds_needed_space(self) -> bool:
        """Whether the nodes need the space of such files now."""
        if not (held := self._names.aliased & self._tree.inodes.deleted):
            return False
        held_bytes = sum(self._buffer.get_inode(number).charged.disk_bytes for number in held)
        return self._tree.quota.is_refused or self._tree.quota.is_worth_freeing(held_bytes)

    @property
    def _has_freed_needed_space(self) -> bool:
        """Whether the node should learn now that deleted files are gone, although that change is local."""
        return self._tree.quota.is_worth_freeing(self._tree.inodes.freed_bytes)

    @property
    def _must_freeze(self) -> bool:
        is_mapping = time.monotonic() < self._files.mapped_s + MAPPING_MEMORY_S
        mapped = self._tree.inodes.opens[os.O_RDWR] if is_mapping else self._files.mapped
        return self._buffer.has_shared_changes and any(self._find_shared(mapped))

    def _find_shared(self, numbers: Iterable[int]) -> Iterator[Inode]:
        """Yield those of these files whose content other nodes get with the next point."""
        inodes = filter(None, map(self._buffer.find_inode, numbers))
        return (inode for inode in inodes if inode.links)

    def _request_flush(self, *, must_freeze: bool) -> None:
        names = self._names
        listed = self._list_followed()
        listed.update(sorted(filter(self._is_followed, names.listed - listed))[:CLOSED_FILES_MAX])
        closed = sorted(names.aliased - listed)
        names.listed = listed
        names.aliased &= listed
        self._list_number += 1
        self._awaited = AwaitedFlush(self._barrier, must_freeze)
        request = FlushRequest(self._list_number, sorted(listed), closed, self._list_stale(), must_freeze)
        self._sidecar.send(encode_server_message(request))
