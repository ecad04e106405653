"""The protocol between a capture sidecar and the tracking file system, and the sidecar's side of it.

The replica inherits one end of the server's *control socket*. Each `Tracker` sends one end of a new socket
pair over it, which replaces the previous connection. The server records changes only while it has one.

A request is a `REQUEST` struct, because the server does not trust the sidecar. A reply is a length and a
value in `marshal` format. Between replies the server may send a notice, `CHANGED` or `FULL`. This module uses
only the standard library.
"""

from __future__ import annotations

import contextlib
import errno
import marshal
import os
import select
import socket
import struct
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from .protocol import LOCAL_PREFIX, WriteAllowance

REQUEST: Final = struct.Struct("<B4q")
"""A command, the volume's size limit, and the arguments of `ESTIMATE`, `CORRECT` or `ALLOW`."""
LENGTH: Final = struct.Struct("<Q")
LIST, TAKE, TAKE_AND_THROTTLE, TAKE_AND_STALL, TAKE_AND_HOLD, RELEASE, ESTIMATE, CORRECT, ALLOW = range(9)
CHANGED, FULL = range(2)
"""The notices: the first change after an epoch without any, and so many changes that writes begin to wait."""
HOLD_S: Final = 2.0
"""How long the server waits for `RELEASE`, without serving the program."""
INODE_PREFIX: Final = LOCAL_PREFIX + b"inode-"
"""This name in the mount's root, followed by an inode number, is the *alias* of a file that is open."""
GROUP_PAGES: Final = 256
DEPTH_MAX: Final = 256
"""The most components in a path. Recursive tools, including Python's, fail at about 1,000."""
LENGTH_BYTES_MAX: Final = 512 << 30
"""The longest file. Its block hashes take half of an inventory, even if it is one hole."""
# The limits for which the server refuses a system call, apart from the fields of `VolumeUsage`.
PATH_TOO_LONG = "path"
FILE_TOO_LARGE = "length"
NODE_FULL = "node_full"


class FileDelta(NamedTuple):
    """How a file's content has changed: it was truncated to `low_size`, and then `pages` were written.

    Attributes:
        low_size: The smallest size in bytes that the file was given, or None if it was not truncated. A new
            file has 0, which tells it from an earlier file with the same inode number.
        pages: A bitmap of the 4 KiB pages, as one integer for each group of `GROUP_PAGES` that has any.
    """

    low_size: int | None
    pages: dict[int, int]

    def merge(self, other: FileDelta) -> FileDelta:
        """Return the changes of both deltas together. Neither is modified."""
        sizes = [size for size in (self.low_size, other.low_size) if size is not None]
        both = {group: bits | self.pages.get(group, 0) for group, bits in other.pages.items()}
        return FileDelta(min(sizes, default=None), self.pages | both)

    def list_runs(self) -> Iterator[range]:
        """Yield the ranges of written pages in ascending order. None crosses the end of a group."""
        for group, bits in sorted(self.pages.items()):
            page = group * GROUP_PAGES
            while bits:
                skipped = (bits & -bits).bit_length() - 1
                bits >>= skipped
                count = (~bits & (bits + 1)).bit_length() - 1
                yield range(page + skipped, page := page + skipped + count)
                bits >>= count


UNCHANGED: Final = FileDelta(None, {})


class TrackedChanges(NamedTuple):
    """What has changed in one epoch, which is the time between two requests for the changes.

    Attributes:
        paths: The suspicion level of each changed path, as it was named at the time of the change.
        deltas: The fields of a `FileDelta` for each inode whose content or metadata has changed.
        mapped: The inodes that were written through a mapping in this epoch, or earlier while still open.
        refusals: The limits for which a system call has failed.
        wal_indexes: The inodes that are SQLite's shared memory at the end of the epoch (see `wal_index`).
        renames: The old and new paths of the first renames, in order. They are also in `paths`.
        written_bytes: The server's `WriteCount` at the end of the epoch.
    """

    paths: dict[bytes, int]
    deltas: dict[int, tuple[int | None, dict[int, int]]]
    mapped: set[int]
    refusals: set[str]
    wal_indexes: set[int]
    renames: list[tuple[bytes, bytes]]
    written_bytes: int


class ServerState(NamedTuple):
    """The reply to `LIST`.

    Attributes:
        write_only: The inodes that are open with `O_WRONLY`.
        mappable: The inodes that are open with `O_RDWR`, which allows a writable shared mapping.
        aliased: The inodes whose alias the kernel may have cached.
        bytes_max: The size limit that the server has from a sidecar, or 0.
        stale: The open inodes for which the kernel may have cached the data of a failed write.
    """

    write_only: set[int]
    mappable: set[int]
    aliased: set[int]
    bytes_max: int
    stale: set[int]


class Tracker:
    """A connection to the tracking file system. Methods raise `OSError` if the server has died."""

    def __init__(self, control: socket.socket, mount: str) -> None:
        """Start to record changes.

        Args:
            control: The server's control socket.
            mount: Where this process finds the root of the mounted volume.
        """
        self._mount = os.fsencode(mount)
        self._socket, theirs = socket.socketpair()
        self._mappable: dict[int, int] = {}
        """A descriptor within the mount for each inode that the program may have mapped for writing."""
        self._notices: set[int] = set()
        with theirs:
            socket.send_fds(control, [b"\0"], [theirs.fileno()])
        self.bytes_max = self._list().bytes_max  # The reply also proves that the recording has begun.
        """The size limit that the server has from an earlier connection, or 0."""

    def close(self) -> None:
        self._socket.close()
        while self._mappable:
            os.close(self._mappable.popitem()[1])

    def fileno(self) -> int:
        """Return a descriptor that is readable when a notice has arrived."""
        return self._socket.fileno()

    def read_notices(self) -> set[int]:
        """Return the notices that have arrived since the last `take`, without blocking."""
        while select.select([self._socket], [], [], 0)[0]:
            self._notices.add(self._receive())
        return self._notices

    def list_open_inodes(self) -> set[int]:
        """Return the files that are open for writing. No write waits from now until the next `take`."""
        state = self._list()
        return state.write_only | state.mappable

    def flush_mappings(self) -> None:
        """Make the kernel hand the server every page that has been written through a shared mapping.

        syncfs(2) would be simpler, but recent kernels do not wait for FUSE in it.
        """
        state = self._list()
        for inode in state.stale:
            with contextlib.suppress(FileNotFoundError):  # Another open has dropped the cache.
                os.close(os.open(self._get_alias(inode), os.O_RDONLY))
        for inode in self._mappable.keys() - state.mappable:
            os.close(self._mappable.pop(inode))
        for inode in state.aliased - state.mappable:
            # Only a lookup that fails makes the kernel drop the alias, which keeps a deleted file on disk.
            with contextlib.suppress(FileNotFoundError):
                os.lstat(self._get_alias(inode))
        for inode in state.mappable - self._mappable.keys():
            # The kernel has written all pages of a file by the time that it is closed.
            with contextlib.suppress(FileNotFoundError):
                self._mappable[inode] = os.open(self._get_alias(inode), os.O_RDONLY)
        for file in self._mappable.values():
            os.fdatasync(file)

    def take(self, command: int, bytes_max: int) -> TrackedChanges:
        """Return the changes of this epoch, and start the next one.

        Args:
            command: `TAKE`; `TAKE_AND_THROTTLE`, after which writes wait once many changes have gathered;
                `TAKE_AND_STALL`, after which they all wait; or `TAKE_AND_HOLD`, after which no file changes
                at all until `release` or for `HOLD_S`.
            bytes_max: The limit on the size of the replicated files.
        """
        changes = TrackedChanges(*self._call(command, bytes_max))
        self._notices.clear()
        return changes

    def release(self) -> None:
        """End the hold of the last `take`."""
        self._socket.sendall(REQUEST.pack(RELEASE, 0, 0, 0, 0))

    def report_usage(self, command: int, bytes_max: int, replicated: tuple[int, int, int]) -> None:
        """Send `ESTIMATE` or `CORRECT`, with what the volume held at the last `take`."""
        self._socket.sendall(REQUEST.pack(command, bytes_max, *replicated))

    def set_allowance(self, allowance: WriteAllowance) -> None:
        """Make the server refuse the writes beyond `allowance`."""
        limits = allowance.written_bytes_max, allowance.database_bytes_max
        self._socket.sendall(REQUEST.pack(ALLOW, 0, *limits, 0))

    def _get_alias(self, inode: int) -> bytes:
        return b"%b/%b%d" % (self._mount, INODE_PREFIX, inode)

    def _list(self) -> ServerState:
        return ServerState(*self._call(LIST))

    def _call(self, command: int, bytes_max: int = 0) -> Any:
        self._socket.sendall(REQUEST.pack(command, bytes_max, 0, 0, 0))
        while isinstance(reply := self._receive(), int):
            self._notices.add(reply)
        return reply

    def _receive(self) -> Any:
        return marshal.loads(self._read(LENGTH.unpack(self._read(LENGTH.size))[0]))

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := self._socket.recv(count - len(data), socket.MSG_WAITALL)):
                raise OSError(errno.ENOTCONN, "the volume's file system does not answer")
            data += more
        return data
