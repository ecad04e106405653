"""Which versions of its store a volume replica knows and keeps readable. Nothing here touches the disk."""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Iterator

from colla.model.volume import VolumePosition
from colla.node.volumes.replica.snapshot_entries import HistoryRecord
from colla.node.volumes.replica.waiters import AwaitableState
from colla.node.volumes.storage.store import EMPTY_VERSION, VolumeVersion

RECENT_MAX = 64
"""How many recent versions are retained.

A peer at one of them needs no full comparison, even after a failover.
"""


class RetainedVersions(AwaitableState):
    """The versions of a `VolumeReplica`.

    Attributes:
        head: The newest version.
        synced: The newest one that is durable on this node.
        committed: The newest one that a quorum is known to store.
    """

    def __init__(self) -> None:
        super().__init__()
        self.head = self.synced = self.committed = EMPTY_VERSION
        self.history = HistoryRecord()
        """The snapshots. `VolumeHistory` sets this, which protects their versions from collection at once."""
        self.synced_history = self.history
        self._written_history = self.history
        self.pins: Counter[int] = Counter()
        self._recent: deque[tuple[float, VolumeVersion]] = deque(maxlen=RECENT_MAX)

    def _reset_versions(self, head: VolumeVersion) -> None:
        self.head = self.synced = head
        self.committed = EMPTY_VERSION
        self._recent.clear()

    def list_recent_versions(self) -> Iterator[VolumeVersion]:
        """Yield the readable versions at the end of the log, newest first."""
        yield self.head
        yield from (version for _, version in reversed(self._recent))
        yield self.committed

    def mark_committed(self, position: VolumePosition) -> None:
        """Record that a quorum stores the writes up to `position` (a primary's term and sequence number).

        `committed` becomes the newest locally retained version of the same term that is not beyond
        `position`. It never moves backward, and it stays unchanged if there is no such version.
        """
        for version in self.list_recent_versions():
            if version.position.ballot == position.ballot and version.position.number <= position.number:
                self.committed = version if version.number >= self.committed.number else self.committed
                break
        self.notify_waiters()

    def list_retained_versions(self) -> Iterator[VolumeVersion]:
        """Yield the recent versions and those of the snapshots. Pin one before the next wait to read it."""
        yield from self.list_recent_versions()
        yield from (entry.version for entry in self.history.entries)

    @contextlib.contextmanager
    def pinned(self, version: VolumeVersion) -> Iterator[VolumeVersion]:
        """Protect a currently retained version from garbage collection for the duration of the context."""
        self.pins[version.number] += 1
        try:
            yield version
        finally:
            self.pins[version.number] -= 1

    @property
    def held_versions(self) -> set[int]:
        """The numbers of the versions that stay even if a write needs their space, apart from snapshots."""
        self.pins = +self.pins
        # Higher ones belong to an earlier file.
        pinned = (number for number in self.pins if number <= self.head.number)
        return {self.head.number, self.committed.number, *pinned}

    @property
    def versions_in_use(self) -> set[int]:
        """The numbers of all versions that garbage collection keeps."""
        return {
            *self.held_versions,
            *(version.number for version in self.list_recent_versions()),
            *(entry.version.number for entry in (*self.history.entries, *self._written_history.entries)),
        }
