"""The process that serves a store to the kernel, and its versions to a `VolumeClient`.

One thread handles both, so a version describes one instant between two requests. `tracking_mount` mounts and
confines the process, with the store's directory as `live`. The server exits when the control socket is
closed, or when the store cannot be written.

Back-pressure: while the write buffer is nearly full, changes to the files that fill it wait for the writer's
thread. Reads and changes to other files go on.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import select
import socket
import sqlite3
import struct
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from colla.capture import tracking_mount
from colla.capture.file_tree import FileTree

from .client import MessageStream, Publication
from .requests import WRITE_BYTES_MAX, StoreFileSystem
from .rows import PAGE_BYTES, ROOT, STORE_FILE, Buffer, Inode, NameState
from .tree import VolumeTree
from .write_buffer import IDLE_S, RetainedVersions

MOUNT_BOOTSTRAP: Final = (
    "import sys; sys.path += sys.argv.pop(1).split(':'); from colla.volume_fs.server import main; main()"
)
"""Its first argument lists the directories that hold `colla` and `blake3`."""
SEND_TIMEOUT_S: Final = 10.0
"""A client that does not read its reply for this long is disconnected."""
PARKED_BYTES_MAX: Final = 16 << 20
"""If the waiting requests take more than this, the server reads no more until the writer has made room."""

REST_S: Final = 2 * IDLE_S
"""After this long without work, the server returns its free memory to the system."""
M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
M_ARENA_MAX: Final = -8

IN_HEADER: Final = struct.Struct("<4xIQQII8x")
"""The operation, the request's number, the inode, and the caller's user and group ID."""
OUT_HEADER: Final = struct.Struct("<IiQ")
FORGET: Final = 2
INTERRUPT: Final = 36
BATCH_FORGET: Final = 42
READING: Final = {
    1: "lookup", 3: "getattr", 5: "readlink", 14: "open", 15: "read", 17: "statfs", 18: "release",
    22: "getxattr", 23: "listxattr", 26: "init", 27: "opendir", 28: "readdir", 29: "releasedir", 46: "lseek",
}  # fmt: skip
CHANGING: Final = {
    4: "setattr", 6: "symlink", 8: "mknod", 9: "mkdir", 10: "unlink", 11: "unlink", 12: "rename", 13: "link",
    16: "write", 21: "setxattr", 24: "removexattr", 35: "create", 43: "fallocate", 45: "rename2",
    51: "tmpfile",
}  # fmt: skip
"""The handlers by operation. Any other gets ENOSYS, after which the kernel does it alone or not at all."""

_libc = ctypes.CDLL(None)


class StoreMountConfig(tracking_mount.MountConfig):
    """The settings of one mount. `ignore` and `background` hold paths of directories, such as /data/cache."""

    background: list[str]


class StoreServer:
    """The server's loop."""

    def __init__(self, tree: VolumeTree, device: int, control: socket.socket) -> None:
        """`device` is the descriptor of /dev/fuse that belongs to the mount."""
        self._tree = tree
        self._buffer = tree.buffer
        self._files = StoreFileSystem(tree)
        self._device = device
        self._control = control
        self._handlers: dict[int, Callable[[Inode, memoryview], bytes | list[Buffer] | None]] = {
            code: getattr(self._files, name) for code, name in (READING | CHANGING).items()
        }
        self._request = memoryview(bytearray(WRITE_BYTES_MAX + PAGE_BYTES))
        self._parked: deque[memoryview] = deque()
        self._parked_bytes = 0
        self._client: MessageStream | None = None
        self._awaited_version: int | None = None
        self._is_notice_due = False
        self._busy_at_s: float | None = None
        """When the server last worked, or None if it has released its memory since."""
        self._poller = select.poll()
        for source in device, control.fileno(), self._buffer.stored_event:
            self._poller.register(source, select.POLLIN)
        os.set_blocking(device, False)

    def run(self, on_control_message: Callable[[], None]) -> None:
        """Serve until the control socket is closed or the file system is unmounted."""
        while True:
            timeout_ms = None
            if self._busy_at_s is not None:
                timeout_ms = max(0.0, self._busy_at_s + REST_S - time.monotonic()) * 1000
            if not (events := self._poller.poll(timeout_ms)):
                self._release_memory()
            for source, _ in events:
                if source == self._device:
                    self._busy_at_s = time.monotonic()
                    if not self._read_request():
                        return
                elif source == self._buffer.stored_event:
                    self._busy_at_s = time.monotonic()
                    os.eventfd_read(source)
                    self._buffer.drop_stored()
                    self._resume_parked()
                elif source == self._control.fileno():
                    if not self._accept():
                        return
                    on_control_message()
                    break  # The other events may belong to the previous client.
                else:
                    self._serve_client()
            self._send_notices()

    def _release_memory(self) -> None:
        self._busy_at_s = None
        self._buffer.release_memory()
        if hasattr(_libc, "malloc_trim"):
            _libc.malloc_trim(0)

    # --- the kernel ---

    def _read_request(self) -> bool:
        """Handle or park one request. Return False if the file system has been unmounted."""
        try:
            request = self._request[: os.readv(self._device, [self._request])]
        except (BlockingIOError, FileNotFoundError):  # The caller was killed meanwhile.
            return True
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise
            return False
        self._handle_or_park(request)
        while self._parked_bytes > PARKED_BYTES_MAX:
            self._buffer.drop_stored(wait=True)
            self._resume_parked()
        return True

    def _resume_parked(self) -> None:
        for _ in range(len(self._parked)):
            request = self._parked.popleft()
            self._parked_bytes -= len(request)
            self._handle_or_park(request)

    def _handle_or_park(self, request: memoryview) -> None:
        code, number, inode, uid, gid = IN_HEADER.unpack_from(request)
        body = request[IN_HEADER.size :]
        if code in CHANGING and self._buffer.must_wait(inode):
            self._parked.append(memoryview(bytes(request)))
            self._parked_bytes += len(request)
            return
        if code == FORGET:
            self._files.forget(inode)
        elif code == BATCH_FORGET:
            for forgotten, _ in struct.iter_unpack("<QQ", body[8:]):
                self._files.forget(forgotten)
        elif code != INTERRUPT:
            self._files.caller = (uid, gid)
            self._answer(code, number, inode or ROOT, body)
        self._buffer.trim()

    def _answer(self, code: int, number: int, inode: int, body: memoryview) -> None:
        failure = errno.ENOSYS
        reply: list[Buffer] = []
        if (handler := self._handlers.get(code)) is not None:
            try:
                result = handler(self._buffer.get_inode(inode), body) or []
                reply = result if isinstance(result, list) else [result]
                failure = 0
            except OSError as error:
                failure = error.errno or errno.EIO
            except sqlite3.DatabaseError:
                if code in CHANGING:  # The change may be half done, so no version may follow.
                    raise
                failure = errno.EIO
        header = OUT_HEADER.pack(OUT_HEADER.size + sum(map(len, reply)), -failure, number)
        try:  # noqa: SIM105 (this runs for every request)
            os.writev(self._device, [header, *reply])
        except FileNotFoundError:
            pass  # The request was aborted.

    # --- the client ---

    def _accept(self) -> bool:
        """Handle a message on the control socket. Return False if it has been closed."""
        data, descriptors, _, _ = socket.recv_fds(self._control, 1, 1)
        for descriptor in descriptors:
            self._disconnect()
            self._client = MessageStream(socket.socket(fileno=descriptor))
            self._client.socket.settimeout(SEND_TIMEOUT_S)
            self._poller.register(descriptor, select.POLLIN)
            self._is_notice_due = True
        return bool(data)

    def _disconnect(self) -> None:
        if self._client is not None:
            self._poller.unregister(self._client.socket)
            self._client.socket.close()
        self._client = None
        self._awaited_version = None
        self._is_notice_due = False

    def _send(self, *message: object) -> None:
        try:
            if self._client is not None:
                self._client.send(*message)
        except OSError:
            self._disconnect()

    def _serve_client(self) -> None:
        try:
            for message in self._client.receive() if self._client else ():
                self._handle_message(message)
        except (OSError, ValueError, TypeError):
            self._disconnect()

    def _handle_message(self, message: Any) -> None:
        mappable = self._files.opens[os.O_RDWR]
        match message:
            case ["list"]:
                shared = [number for number in mappable if self._is_followed(number)]
                self._send("listed", shared, list(self._files.aliases - mappable.keys()))
            case ["take", bool(is_frozen), list(publications)]:
                self._take(is_frozen, [Publication(*fields) for fields in publications])
            case ["limit", int(bytes_max)]:
                self._tree.bytes_max = bytes_max
            case ["retain", list(snapshots), int(oldest)]:
                self._buffer.retain(RetainedVersions(tuple(map(int, snapshots)), oldest))
            case _:
                raise ValueError("unknown message")

    def _is_followed(self, number: int) -> bool:
        """Return whether a version must have every write to this file."""
        return self._buffer.get_inode(number).links[NameState.REPLICATED] > 0

    def _take(self, is_frozen: bool, publications: list[Publication]) -> None:
        if not is_frozen and any(map(self._is_followed, self._files.mapped)):
            self._send("mapped")
            return
        for number, ctime_ns, parent, name in publications:
            is_open = any(number in self._files.opens[mode] for mode in (os.O_WRONLY, os.O_RDWR))
            with contextlib.suppress(OSError):  # The file has been deleted.
                if not is_open and (inode := self._buffer.get_inode(number)).ctime_ns == ctime_ns:
                    self._tree.publish(inode, parent, os.fsencode(name))
        self._awaited_version = self._tree.complete_version()
        self._is_notice_due = True
        self._send("sealed")

    def _send_notices(self) -> None:
        head = self._buffer.committed
        if self._awaited_version is not None and head.version >= self._awaited_version:
            self._awaited_version = None
            self._send("committed", head.version, head.digest)
        if self._is_notice_due and self._buffer.has_changes:
            self._is_notice_due = False
            self._send("changed")


def _serve_store(
    config: Any, _: FileTree, device: int, control: socket.socket, on_message: Callable[[], None]
) -> None:
    settings: StoreMountConfig = config
    rules = {os.fsencode(path): NameState.PUBLISHED for path in settings["background"]}
    rules |= {os.fsencode(path): NameState.EXCLUDED for path in settings["ignore"]}
    os.umask(0o077)
    # SQLite avoids the standard descriptors by opening /dev/null, which the confined process lacks.
    while (descriptor := os.dup(2)) < 2:
        pass
    os.close(descriptor)
    tree = VolumeTree(STORE_FILE, rules, settings["spare_bytes"], (os.getuid(), os.getgid()))
    StoreServer(tree, device, control).run(on_message)
    tree.buffer.close()


def main() -> None:
    """Do what `tracking_mount.main` does, with a `StoreMountConfig`."""
    # The GNU C library would map and unmap the buffers of each large read, at a page fault for every 4 KiB.
    if mallopt := getattr(_libc, "mallopt", None):
        mallopt(M_ARENA_MAX, 1)  # `malloc_trim` does not shrink the arenas of other threads.
        mallopt(M_MMAP_THRESHOLD, 2 * WRITE_BYTES_MAX)
        mallopt(M_TRIM_THRESHOLD, 2 * WRITE_BYTES_MAX)
    tracking_mount.main(_serve_store)
