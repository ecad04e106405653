"""The protocol for consistency points, and the side that asks for them.

A client sends one end of a new socket pair over the server's control socket, which replaces the previous
connection. Each message is one line with a JSON array, whose first element names it.

| Request | Replies |
| --- | --- |
| `list` | `listed`, the shared files that may be mapped, and the aliases to drop |
| `take`, whether the program is frozen, files to publish | `mapped`; or `sealed` and then `committed` |
| `limit`, bytes | none |
| `retain`, snapshots, the oldest other version | none |

The server also sends `changed` at the first change after a version. This module uses only the standard
library.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple

ALIAS_PREFIX: Final = b".colla-inode-"
"""This name in the mount's root, followed by an inode number, opens a file that the program may map."""
MESSAGE_BYTES_MAX: Final = 16 << 20


class CommittedVersion(NamedTuple):
    """A version that a second connection can read. It is durable once SQLite's log has been synced."""

    number: int
    digest: int


class Publication(NamedTuple):
    """A background file to publish, if it is closed and still has the ctime with which it was pre-copied."""

    inode: int
    ctime_ns: int
    parent: int
    name: str


class MessageStream:
    """Lines of JSON on a socket. Methods raise `OSError`, or `ValueError` for a malformed line."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._partial = b""

    def send(self, *message: object) -> None:
        """Send one message."""
        self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> list[Any]:
        """Read from the socket once, and return the messages that are now complete."""
        if not (data := self.socket.recv(1 << 16)) or len(self._partial) > MESSAGE_BYTES_MAX:
            raise OSError(errno.ENOTCONN, "the connection to the volume's file system has ended")
        *lines, self._partial = (self._partial + data).split(b"\n")
        return [json.loads(line) for line in lines]


class VolumeClient:
    """A connection to a volume's server. Methods raise `OSError` if the server has died.

    Attributes:
        has_changes: Whether the server has reported a change since the last consistency point.
    """

    def __init__(self, control: socket.socket, mount: str) -> None:
        """Connect over the control socket. `mount` is where this process finds the volume's root."""
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(control, [b"\0"], [theirs.fileno()])
        self._stream = MessageStream(ours)
        self._alias = os.fsencode(mount) + b"/" + ALIAS_PREFIX + b"%d"
        self._replies: list[Any] = []
        self._mappable: dict[int, int] = {}
        self.has_changes = False

    def close(self) -> None:
        """Disconnect."""
        self._stream.socket.close()
        while self._mappable:
            os.close(self._mappable.popitem()[1])

    def fileno(self) -> int:
        """Return a descriptor that is readable when `read_messages` would not block."""
        return self._stream.socket.fileno()

    def read_messages(self) -> None:
        """Wait for messages from the server, and note them."""
        for message in self._stream.receive():
            if message[0] == "changed":
                self.has_changes = True
            else:
                self._replies.append(message)

    def _receive_reply(self) -> Any:
        while not self._replies:
            self.read_messages()
        return self._replies.pop(0)

    def set_limit(self, bytes_max: int) -> None:
        """Set the volume's size limit. It applies at the latest when the next consistency point returns."""
        self._stream.send("limit", bytes_max)

    def retain(self, snapshots: Sequence[int], oldest: int) -> None:
        """Let the server free all versions before `oldest` except `snapshots`."""
        self._stream.send("retain", list(snapshots), oldest)

    def take_point(
        self, freeze: Callable[[], AbstractContextManager[object]], publications: Sequence[Publication] = ()
    ) -> CommittedVersion:
        """Return a version with everything that the program has written so far.

        Args:
            freeze: Suspends the program. It is used only while a shared file is written through a mapping.
        """
        self.has_changes = False
        self._flush_mappings()
        self._stream.send("take", False, publications)
        if self._receive_reply()[0] == "mapped":
            with freeze():
                self._flush_mappings()
                self._stream.send("take", True, publications)
                self._receive_reply()
        return CommittedVersion(*self._receive_reply()[1:])

    def _flush_mappings(self) -> None:
        self._stream.send("list")
        _, mappable, stale = self._receive_reply()
        for inode in self._mappable.keys() - set(mappable):
            os.close(self._mappable.pop(inode))
        for inode in stale:
            # The failing lookup removes the alias from the kernel's cache, where it would keep its file.
            with contextlib.suppress(FileNotFoundError):
                os.lstat(self._alias % inode)
        for inode in set(mappable) - self._mappable.keys():
            # The kernel has written all pages of a file by the time that it is closed.
            with contextlib.suppress(FileNotFoundError):
                self._mappable[inode] = os.open(self._alias % inode, os.O_RDONLY)
        for file in self._mappable.values():
            os.fdatasync(file)
