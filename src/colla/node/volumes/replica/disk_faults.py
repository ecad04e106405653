"""What the disk has done to one volume replica: the faults that were repaired, and the files that are lost.

Invariant: a path leaves this module only through `unreadable`. Events and counts name no file, because the
node's owner and other members may not be allowed to read the volume.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import msgspec

from colla.core.contract.effects import LocalEvent
from colla.model.ids import ServiceId
from colla.node.volumes.replica.context import VolumeContext

REPORT_INTERVAL_S = 60.0
"""Repairs within this time after a reported one get no event, because one bad spot spans many pages."""
PATHS_MAX = 20
"""The most files of each kind that are named."""


class UnreadableFiles(msgspec.Struct, frozen=True):
    """The files of a volume replica with content that no node could supply.

    Attributes:
        count: How many there are, including those that are not named.
        paths: The first of those that are damaged in the newest version.
        snapshot_paths: The first of those that are damaged only in snapshots.
    """

    count: int = 0
    paths: tuple[bytes, ...] = ()
    snapshot_paths: tuple[bytes, ...] = ()


class DiskFaults:
    """Collects the faults of one volume replica's disk for its owners. Use it only on the event loop.

    Args:
        on_changed: Is called when `unreadable` has changed.
    """

    def __init__(self, service: ServiceId, context: VolumeContext, on_changed: Callable[[], None]) -> None:
        self._service = service
        self._context = context
        self._on_changed = on_changed
        self._reported_s = -math.inf
        self.unreadable = UnreadableFiles()

    def note_repaired(self, what: str) -> None:
        """Report a fault that cost nothing.

        Args:
            what: A noun phrase for what was damaged, without a path, such as "a page".
        """
        now_s = self._context.boot_s()
        if now_s - self._reported_s < REPORT_INTERVAL_S:
            return
        self._reported_s = now_s
        text = f"This node's disk had an error in {what} of the volume. It was repaired, and nothing is lost."
        self._context.notify(LocalEvent("volume_repaired", text, self._service))

    def note_unreadable(self, paths: Sequence[bytes], snapshot_paths: Sequence[bytes] = ()) -> None:
        """Replace the list of files that no node can supply. Without any file, this ends the warning.

        Args:
            paths: The files that are damaged in the newest version.
            snapshot_paths: The files that are damaged only in snapshots.
        """
        before = self.unreadable
        count = len(paths) + len(snapshot_paths)
        self.unreadable = UnreadableFiles(count, tuple(paths[:PATHS_MAX]), tuple(snapshot_paths[:PATHS_MAX]))
        if count > before.count:
            text = (
                "This node's disk has damaged files of the volume, and no other node could supply them. "
                "`colla status` names them to the service's owner."
            )
            self._context.notify(LocalEvent("volume_corrupt", text, self._service))
        if self.unreadable != before:
            self._on_changed()
