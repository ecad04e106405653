"""The trial of a new version on a volume, and the marker that records the last trial that passed.

A trial is a transaction. Its programs write to the live directories as usual, but the node discards what the
capture sidecar reports, so the store and the standbys stay at the state before the trial. To commit, the node
has the sidecar compare everything again, and stores the result and the marker as one version.

Invariants:
- Every stored version has either all changes of a trial and its marker, or neither. A trial that ends in any
  other way, including a crash, therefore needs no restore.
- The marker is a symbolic link under a name that sidecars and warm caches ignore. Snapshots and exports
  omit it, so restored data gets its release command again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from colla.capture.protocol import LOCAL_PREFIX, SYMLINK, FileEntry
from colla.model.volume import VolumeBallot
from colla.node.volumes.replica.volume_replica import StorageRole, VolumeReplica

MARKER_PATH: Final = LOCAL_PREFIX + b"release"
MARKER_FORMAT_VERSION: Final = 2


class ReleaseMarker(NamedTuple):
    """The ID of the last release phase that passed on a volume, and the service's version at that time."""

    release_id: int = 0
    version: int = 0

    def to_entry(self) -> FileEntry:
        """Return the marker as the volume stores it."""
        target = b"%d %d %d" % (MARKER_FORMAT_VERSION, self.release_id, self.version)
        return FileEntry(MARKER_PATH, SYMLINK, 0o777, target=target)


async def read_marker(volume_replica: VolumeReplica) -> ReleaseMarker:
    """Return the marker of the newest stored version, or zeros if it has none. Raises `CollaError`."""
    store = volume_replica.store
    entry = await volume_replica.run(lambda: store.get_entry(store.metadata.head.number, MARKER_PATH))
    # A later format may append fields.
    fields = entry.target.split()[1:3] if entry is not None else []
    return ReleaseMarker(*map(int, fields)) if all(map(bytes.isdigit, fields)) else ReleaseMarker()


class VolumeTrial:
    """One trial on the primary, which consists of one or two programs that run in turn.

    Attributes:
        has_files: Whether an earlier program of the trial has left the live directories for the next one.
        holds_output: Whether the program's output to other services waits until the trial is committed.
        marker: The marker to store with the changes. While it is None, they are discarded.
    """

    def __init__(self, volume_replica: VolumeReplica) -> None:
        self._volume_replica = volume_replica
        self._began: tuple[VolumeBallot, int] = (volume_replica.ballot, volume_replica.generation)
        self.has_files = self.holds_output = False
        self.marker: ReleaseMarker | None = None

    @property
    def is_broken(self) -> bool:
        """Whether this node has stopped being primary or the volume was replaced since the trial began."""
        volume_replica = self._volume_replica
        now = (volume_replica.ballot, volume_replica.generation)
        return volume_replica.role is not StorageRole.PRIMARY or now != self._began
