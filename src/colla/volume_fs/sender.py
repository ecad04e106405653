"""Sends the sealed epochs to the node, until each is stored.

Invariant: a barrier is answered only with an epoch that ends at a consistency point, and that holds or
follows all shared changes before the barrier.
"""

from __future__ import annotations

import math
import time
from typing import Final

from colla.volume_format.changes import encode_changes
from colla.volume_fs.connections import PolledConnection
from colla.volume_fs.protocol import BarrierReached, Epoch, MountMessage, ServerHello, encode_mount_message
from colla.volume_fs.tree import VolumeTree
from colla.volume_fs.write_buffer import StateReplacedError

RETRY_S: Final = 1.0
"""How long a refused epoch waits for its next attempt, unless a barrier comes first."""


class EpochSender:
    """The server's side of `volume_fs.protocol`.

    Attributes:
        retry_s: When the refused epochs are due to be sent again (monotonic), or infinity if none waits.
    """

    def __init__(self, tree: VolumeTree, node: PolledConnection) -> None:
        self._buffer = tree.buffer
        self._quota = tree.quota
        self._node = node
        self._sent_epoch: int | None = None
        self.retry_s = math.inf

    @property
    def is_accepted(self) -> bool:
        """Whether a node takes this server's epochs."""
        return self._node.is_open and self._sent_epoch is not None

    @property
    def unstored_count(self) -> int:
        """The number of sealed epochs."""
        return len(self._buffer.epochs) - 1

    def send(self, message: MountMessage) -> None:
        """Send a message, if there is a node."""
        self._node.send(encode_mount_message(message))

    def greet(self) -> None:
        """Begin a new connection."""
        buffer = self._buffer
        self._sent_epoch = None
        self.retry_s = math.inf
        stored = (buffer.stored_epoch, buffer.stored_written_bytes)
        self.send(ServerHello(buffer.generation, *stored, self._quota.bytes_max))

    def on_accepted(self, stored_epoch: int) -> None:
        """Continue after the node's last epoch, or raise `StateReplacedError` if that leaves a gap."""
        if not self._buffer.stored_epoch <= stored_epoch <= self._buffer.sealed_epoch:
            raise StateReplacedError
        self._sent_epoch = stored_epoch
        self.on_stored(stored_epoch)

    def on_stored(self, number: int) -> None:
        """Forget the epochs that the node has."""
        self._buffer.drop_stored(number)
        self._quota.is_refused = False

    def on_refused(self, number: int) -> None:
        """Keep the epochs from `number` on until `retry`."""
        self._buffer.merge_logged(number - 1)
        self._sent_epoch = number - 1
        self._quota.is_refused = True
        self.retry_s = time.monotonic() + RETRY_S

    def retry(self) -> None:
        """Merge the refused epochs, if any wait, so that what has been deleted since needs no room."""
        if self.retry_s < math.inf:
            self.retry_s = math.inf
            self._buffer.merge_sealed()

    def send_epochs(self, barrier: int = 0) -> None:
        """Send the epochs that are due. With a `barrier`, the last sealed one must answer it."""
        if self._sent_epoch is None or not self._node.is_open or self.retry_s < math.inf:
            return
        last = self._buffer.sealed_epoch
        if barrier and self._sent_epoch == last:
            self.send(BarrierReached(barrier, last))
        for epoch in self._buffer.epochs[:-1]:
            if epoch.number > self._sent_epoch:
                changes = encode_changes(epoch.list_changes())
                answered = barrier if epoch.number == last else 0
                counts = (epoch.written_bytes, epoch.pause_us)
                self.send(Epoch(epoch.number, changes, epoch.is_point, answered, *counts))
        self._sent_epoch = last
