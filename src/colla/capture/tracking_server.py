"""The process that serves the tracking file system to the kernel, and its changes to the capture sidecar.

One thread handles both, so the changes that the sidecar takes describe one instant. The server runs outside
the replica's sandbox and outlives every sidecar and node. It exits when the replica closes the control socket
(see `tracker`). If it dies first, every system call on the mount fails, and the supervisor ends the replica.

Back-pressure: once an epoch has many changes, requests that add more wait for the next one, and reads go on.
A request that lacks disk space waits too while deleted files hold some, because the kernel and the sidecar
let go of those a moment after the program. Neither wait is longer than `PARKED_S_MAX`, because the kernel can
neither freeze nor kill a process whose request the server has read. This module uses only the standard
library.
"""

from __future__ import annotations

import contextlib
import errno
import marshal
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from .protocol import PAGE_BYTES, WriteAllowance
from .tracker import (
    ALLOW,
    CHANGED,
    CORRECT,
    ESTIMATE,
    FULL,
    HOLD_S,
    LENGTH,
    LIST,
    RELEASE,
    REQUEST,
    TAKE_AND_HOLD,
    TAKE_AND_STALL,
    TAKE_AND_THROTTLE,
    ServerState,
)
from .tracking_fs import (
    FOREVER_S,
    NUMBER,
    ROOT_ID,
    TWO_NUMBERS,
    WRITE_BYTES_MAX,
    FileNode,
    TrackingFileSystem,
)
from .tracking_quota import VolumeQuotaError

EPOCH_BYTES_MAX = 16 << 20
"""How many bytes may change in one epoch before requests wait."""
EPOCH_PATHS_MAX = 1024
"""How many paths may change in one epoch before requests wait."""
EPOCHS_PER_ALLOWANCE: Final = 8
PARKED_S_MAX: Final = 1.0
SEND_TIMEOUT_S: Final = 10.0
"""A sidecar that does not read its reply for this long is disconnected."""

IN_HEADER: Final = struct.Struct("<4xIQQII8x")
"""The operation, the request's number, the node, and the caller's user and group ID."""
OUT_HEADER: Final = struct.Struct("<IiQ")
FORGET = 2
INTERRUPT = 36
BATCH_FORGET = 42
READING: Final = {
    1: "lookup", 3: "getattr", 5: "readlink", 14: "open", 15: "read", 17: "statfs", 18: "release",
    22: "getxattr", 23: "listxattr", 26: "init", 27: "opendir", 28: "readdir", 29: "releasedir", 46: "lseek",
}  # fmt: skip
CHANGING: Final = {
    4: "setattr", 6: "symlink", 8: "mknod", 9: "mkdir", 10: "unlink", 11: "rmdir", 12: "rename", 13: "link",
    16: "write", 21: "setxattr", 24: "removexattr", 35: "create", 43: "fallocate", 45: "rename2",
    51: "tmpfile",
}  # fmt: skip
"""The handlers by operation. Any other gets ENOSYS, after which the kernel does it alone or not at all.

That keeps locks within the kernel, and makes fsync return once the kernel has handed over the file's pages.
The disk is not synced, because the store replaces the live files after a power loss.
"""


class TrackingServer:
    """The server's loop."""

    def __init__(self, files: TrackingFileSystem, device: int, control: socket.socket) -> None:
        """`device` is the descriptor of /dev/fuse that belongs to the mount."""
        self._files = files
        self._device = device
        self._control = control
        self._handlers: dict[int, Callable[[FileNode, memoryview], bytes | None]] = {
            code: getattr(files, name) for code, name in (READING | CHANGING).items()
        }
        self._buffer = memoryview(bytearray(WRITE_BYTES_MAX + PAGE_BYTES))
        self._sidecar: socket.socket | None = None
        self._parked: deque[tuple[float, memoryview]] = deque()
        self._awaiting_space: deque[tuple[float, memoryview]] = deque()
        """The requests that wait for the space of deleted files, each after its deadline."""
        self._last_command = LIST
        self._due_notices: set[int] = set()
        self._poller = select.poll()
        self._poller.register(device, select.POLLIN)
        self._poller.register(control, select.POLLIN)
        os.set_blocking(device, False)

    def run(self, on_control_message: Callable[[], None]) -> None:
        """Serve until the control socket is closed or the file system is unmounted.

        Args:
            on_control_message: Called for each message on the control socket. The first one shows that the
                replica's sandbox has been set up.
        """
        while True:
            deadlines = [queue[0][0] for queue in (self._parked, self._awaiting_space) if queue]
            timeout_ms = max(0.0, min(deadlines) - time.monotonic()) * 1000 if deadlines else None
            nameless_count = self._files.nameless_count
            ready = dict(self._poller.poll(timeout_ms))
            if self._control.fileno() in ready:
                if not self._accept():
                    return
                on_control_message()
            elif self._sidecar is not None and self._sidecar.fileno() in ready:
                self._serve_sidecar(self._sidecar)
            if self._device in ready and not self._read_request():
                return
            while self._parked and (not self._must_wait or self._parked[0][0] <= time.monotonic()):
                self._handle(self._parked.popleft()[1])
            if self._awaiting_space:
                self._retry_awaiting_space(has_more_space=self._files.nameless_count < nameless_count)
            self._send_notices()

    # --- the kernel ---

    @property
    def _is_full(self) -> bool:
        changes = self._files.changes
        # Overwritten and deleted data give their room back only once they are captured.
        share_bytes = self._files.quota.allowed_bytes // EPOCHS_PER_ALLOWANCE
        bytes_max = min(EPOCH_BYTES_MAX, max(WRITE_BYTES_MAX, share_bytes))
        return changes.page_count * PAGE_BYTES >= bytes_max or len(changes.paths) >= EPOCH_PATHS_MAX

    @property
    def _must_wait(self) -> bool:
        is_throttling = self._last_command in (TAKE_AND_THROTTLE, TAKE_AND_HOLD)
        return self._last_command == TAKE_AND_STALL or (is_throttling and self._is_full)

    def _read_request(self) -> bool:
        """Handle or park one request. Return False if the file system has been unmounted."""
        try:
            request = self._buffer[: os.readv(self._device, [self._buffer])]
        except (BlockingIOError, FileNotFoundError):  # The caller was killed meanwhile.
            return True
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise
            return False
        if self._must_wait and IN_HEADER.unpack_from(request)[0] in CHANGING:
            self._parked.append((time.monotonic() + PARKED_S_MAX, memoryview(bytes(request))))
        else:
            self._handle(request)
        return True

    def _retry_awaiting_space(self, *, has_more_space: bool) -> None:
        if has_more_space or self._awaiting_space[0][0] <= time.monotonic():
            for _ in range(len(self._awaiting_space)):
                deadline_s, request = self._awaiting_space.popleft()
                self._handle(request, deadline_s)

    def _handle(self, request: memoryview, deadline_s: float | None = None) -> None:
        """Answer a request, or let it wait for disk space. It has a deadline if it has waited before."""
        files = self._files
        body = request[IN_HEADER.size :]
        code, number, node_id, uid, gid = IN_HEADER.unpack_from(request)
        if code in (FORGET, BATCH_FORGET, INTERRUPT):  # These get no reply.
            if code == FORGET:
                files.forget(node_id, NUMBER.unpack_from(body)[0])
            for forgotten in TWO_NUMBERS.iter_unpack(body[8:]) if code == BATCH_FORGET else ():
                files.forget(*forgotten)
            return
        files.caller = (uid, gid)
        failure = errno.ENOSYS
        reply = b""
        if (handler := self._handlers.get(code)) is not None:
            try:
                reply = handler(files.nodes[node_id or ROOT_ID], body) or b""
                failure = 0
            except VolumeQuotaError as error:
                deadline_s = deadline_s or time.monotonic() + PARKED_S_MAX
                if error.limit == "disk_bytes" and files.nameless_count and time.monotonic() < deadline_s:
                    self._awaiting_space.append((deadline_s, memoryview(bytes(request))))
                    return
                failure = errno.ENOSPC
                files.changes.refusals.add(error.limit)
            except OSError as error:
                failure = error.errno or errno.EIO
            except (OverflowError, NotImplementedError):  # A number does not fit, or the C library is old.
                failure = errno.EINVAL
        with contextlib.suppress(FileNotFoundError):  # The request was aborted.
            os.writev(self._device, [OUT_HEADER.pack(OUT_HEADER.size + len(reply), -failure, number), reply])
        files.trim()
        if self._sidecar is None:
            files.take_changes()  # The next sidecar compares all files.

    # --- the sidecar ---

    def _accept(self) -> bool:
        """Handle a message on the control socket. Return False if the replica has closed it."""
        data, descriptors, _, _ = socket.recv_fds(self._control, 1, 1)
        for descriptor in descriptors:
            self._disconnect()
            self._sidecar = socket.socket(fileno=descriptor)
            self._sidecar.settimeout(SEND_TIMEOUT_S)
            self._poller.register(self._sidecar, select.POLLIN)
            self._files.take_changes()
            self._files.valid_s = FOREVER_S
        return bool(data)

    def _disconnect(self) -> None:
        if self._sidecar is not None:
            self._poller.unregister(self._sidecar)
            self._sidecar.close()
        self._sidecar = None
        self._last_command = LIST
        self._due_notices = set()

    def _serve_sidecar(self, sidecar: socket.socket) -> None:
        try:
            command, bytes_max, *arguments = REQUEST.unpack(sidecar.recv(REQUEST.size))
        except (OSError, struct.error):
            self._disconnect()
            return
        if command == LIST:
            # Both fdatasync and a freeze would wait for a parked request.
            self._last_command = LIST
            state = ServerState(
                write_only=set(self._files.open_counts[os.O_WRONLY]),
                mappable=set(self._files.open_counts[os.O_RDWR]),
                aliased=self._files.aliased,
                bytes_max=self._files.quota.bytes_max,
                stale={inode for inode in self._files.stale if self._files.nodes[inode].opens},
            )
            self._send(tuple(state))
        elif command in (ESTIMATE, CORRECT):
            self._files.quota.set_size_limit(bytes_max)
            self._files.quota.correct(arguments, is_estimate=command == ESTIMATE)
        elif command == ALLOW:
            self._files.quota.allowance = WriteAllowance(arguments[0], arguments[1])
        elif command != RELEASE:
            self._files.quota.set_size_limit(bytes_max)
            self._last_command = command
            changes = self._files.take_changes()
            self._due_notices = {FULL} if changes.paths or changes.deltas else {FULL, CHANGED}
            self._send(tuple(changes))
            if command == TAKE_AND_HOLD and self._sidecar is not None:
                waiting = select.poll()
                waiting.register(sidecar, select.POLLIN)
                waiting.poll(HOLD_S * 1000)

    def _send_notices(self) -> None:
        changes = self._files.changes
        if CHANGED in self._due_notices and (changes.paths or changes.deltas or changes.refusals):
            self._due_notices.discard(CHANGED)
            self._send(CHANGED)
        if FULL in self._due_notices and (self._is_full or self._awaiting_space):
            self._due_notices.discard(FULL)
            self._send(FULL)

    def _send(self, value: Any) -> None:
        assert self._sidecar is not None
        data = marshal.dumps(value)
        try:
            self._sidecar.sendall(LENGTH.pack(len(data)) + data)
        except OSError:
            self._disconnect()
