"""Publishes the files in a volume's `background` paths, for which no response waits.

Once the program has closed such a file and left it alone for `QUIET_S`, the node pre-copies its chunks to the
standbys at the lowest priority. Only then is it shared. Any write sends it back to the end of the queue.

Invariant: no version has a background file as it was while the program had it open for writing.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Final

from colla.volume_fs.protocol import PRECOPY_FILES_MAX, PrecopyRequest
from colla.volume_fs.sender import EpochSender
from colla.volume_fs.status import MountStatus
from colla.volume_fs.tree import UNPUBLISHED_MAX, VolumeTree

QUIET_S: Final = 0.5
"""Killing a program closes its files too, so a file counts as closed only if the program outlives that."""
POLL_S: Final = 0.25
ROUND_BYTES: Final = 4 << 20
"""How many bytes are pre-copied before they are published."""


class BackgroundPublisher:
    """Works through `InodeTable.unpublished`. Times are monotonic.

    Attributes:
        alive_s: The last time at which the program is known to have been running.
    """

    def __init__(self, tree: VolumeTree, sender: EpochSender, status: MountStatus) -> None:
        self._tree = tree
        self._inodes = tree.inodes
        self._queue = tree.inodes.unpublished
        self._sender = sender
        self._status = status
        self._copying: dict[int, float] = {}
        """The entries of the queue that the node is pre-copying."""
        self.alive_s = 0.0

    @property
    def poll_s(self) -> float:
        """When a file needs a later `alive_s`."""
        if not self._queue or next(reversed(self._queue.values())) + QUIET_S <= self.alive_s:
            return math.inf
        return max(next(iter(self._queue.values())) + QUIET_S, self.alive_s + POLL_S)

    @property
    def is_due(self) -> bool:
        """Whether `step` has something to do."""
        if not self._queue or (self._copying and len(self._queue) <= UNPUBLISHED_MAX):
            return False
        can_store = self._sender.is_accepted and not self._tree.quota.is_refused
        return can_store and not self._tree.walks and bool(self._list_quiet(1))

    def _list_quiet(self, count_max: int) -> dict[int, float]:
        quiet: dict[int, float] = {}
        for number, changed_s in self._queue.items():
            if changed_s + QUIET_S > self.alive_s or len(quiet) == count_max:
                break
            quiet[number] = changed_s
        return quiet

    def _is_ready(self, number: int) -> bool:
        """Return whether a file can be published. If not, take it from the front of the queue."""
        inode = self._tree.buffer.get_inode(number)
        if self._inodes.is_open_for_writing(number):
            del self._queue[number]  # Closing it adds it again.
            return False
        if self._inodes.measure_unshared_bytes(inode) > self._tree.quota.room_bytes:
            self._status.without_room = number
            self._status.has_news = True
            self._inodes.note_activity(inode)
            return False
        return True

    def _publish(self, number: int, changed_s: float) -> None:
        if self._queue.get(number) == changed_s and self._is_ready(number):
            self._tree.publish(self._tree.buffer.get_inode(number))

    def step(self) -> None:
        """Ask the node for the next pre-copy, or skip that for the oldest files of an overlong queue."""
        quiet = self._list_quiet(PRECOPY_FILES_MAX)
        if len(self._queue) > UNPUBLISHED_MAX:
            for entry in quiet.items():
                self._publish(*entry)
            return
        contents = []
        size_bytes = 0
        for number, changed_s in quiet.items():
            if size_bytes < ROUND_BYTES and self._is_ready(number):
                content = self._inodes.get_content(self._tree.buffer.get_inode(number))
                self._copying[number] = changed_s
                contents.append(content.number)
                size_bytes += content.size
        if contents:
            if self._tree.buffer.has_changes:
                self._tree.buffer.seal()
            self._sender.send_epochs()
            self._sender.send(PrecopyRequest(tuple(contents)))

    def on_precopied(self) -> None:
        """Publish the files of the last request that have not changed since."""
        for entry in self._copying.items():
            self._publish(*entry)
        self._copying = {}

    def on_new_node(self) -> None:
        """Forget the request that the previous connection did not answer."""
        self._copying = {}

    def finish(self) -> Iterator[None]:
        """Publish the files that were closed while the program ran, without a pre-copy and in small steps."""
        for entry in self._list_quiet(len(self._queue)).items():
            self._publish(*entry)
            yield

    def publish_seeds(self) -> Iterator[None]:
        """Return the steps that publish all files which are closed now. A lost seed would stay lost."""
        return itertools.starmap(self._publish, list(self._queue.items()))
