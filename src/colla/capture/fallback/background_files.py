"""Captures the files in a volume's `background` paths, for which no response waits.

Such a file goes through three stages: it is *changing* until the program has closed it and left it alone for
`QUIET_S`; it is then *closed* and waits for its turn; and while it is *copying*, its changed blocks go to
the node for a pre-copy at the lowest priority. Only then does it enter a batch like any other file, and the
standbys already have its chunks. Any write returns it to the first stage.

Invariant: no consistency point contains a background file as it was while the program had it open for
writing. If a write overlaps the final read, the file is removed from the batch.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Callable, Collection, Iterator
from typing import Final, Protocol

from colla.volume_format.pages import BLOCK_BYTES, HASH_BYTES, hash_block

from ..file_tree import FileTree, VolumeScope, ignore_missing, make_stamp
from ..protocol import FILE, CaptureMessage, PrecopyData
from .inotify import WRITTEN
from .inventory import ENTRIES_MAX
from .ledger import CaptureLedger

QUIET_S: Final = 0.5
"""Killing a program closes its files too, so a file counts as closed only if the program outlives that."""
POLL_S: Final = 0.25
SLICE_S: Final = 0.05
"""How long one step may keep a flush barrier waiting, except while it sends a single file."""
MESSAGE_BYTES: Final = 2 * BLOCK_BYTES
ROUND_BYTES = 4 << 20
"""How many bytes are pre-copied before they enter a batch."""
ROUND_PATHS = 128
"""How many paths are pre-copied before they enter a batch."""
NO_ROOM_RETRY_S: Final = 30.0


class BackgroundHost(Protocol):
    """What `BackgroundFiles` needs from the capture engine."""

    def list_open_inodes(self) -> Collection[int]:
        """Return the files that are open for writing, and then process all changes so far."""

    def capture_background_path(self, path: bytes, suspicion: int) -> bool:
        """Send the changes of one path. Return False if it does not fit into the volume."""

    def drop_background_file(self, path: bytes) -> None:
        """Remove a file from the node's copy of the volume."""


class BackgroundFiles:
    """The changed paths below a volume's `background` patterns. Methods raise `OSError` on disk errors."""

    def __init__(
        self,
        tree: FileTree,
        scope: VolumeScope,
        ledger: CaptureLedger,
        send: Callable[[CaptureMessage], None],
        host: BackgroundHost,
    ) -> None:
        self._tree = tree
        self._scope = scope
        self._ledger = ledger
        self._send = send
        self._host = host
        self._changing: dict[bytes, tuple[int, float]] = {}
        """Each path's suspicion level, and the monotonic time from which it may count as closed."""
        self._closed: dict[bytes, int] = {}
        self._copying: dict[bytes, int] = {}
        self._names: dict[int, bytes] = {}
        """The only name that each inode had when it was deferred. Some may no longer be pending."""
        self._round: Iterator[bool] | None = None
        self._poll_s = 0.0
        self.awaits_ack = False
        """Whether the node has yet to answer a `PrecopyData` message."""
        self.without_room = b""
        """A background file that is not saved because the volume is full, if there is one."""

    def defer(self, path: bytes, suspicion: int, *, is_event: bool) -> bool:
        """Take over a path that may have changed, if it is a background path, and return whether it is.

        Args:
            is_event: Whether the program has touched the path, as opposed to a scan having listed it.
        """
        if not self._scope.is_background(path) or len(self._changing) + len(self._closed) >= ENTRIES_MAX:
            return False
        # A second name may be outside the background paths, and writes to that one must be protected.
        # A directory must be watched at once, or nothing would tell when the files in it were closed.
        with contextlib.suppress(PermissionError):
            found = self._tree.stat(path)
            if found is not None and (stat.S_ISDIR(found.st_mode) or found.st_nlink > 1):
                return False
            if found is not None:
                self._note_name(found.st_ino, path)
        if is_event or not self.is_pending(path):
            earlier = (
                self._changing.get(path, (0, 0.0))[0],
                self._closed.pop(path, 0),
                self._copying.pop(path, 0),
            )
            self._changing[path] = (max(suspicion, *earlier), time.monotonic() + QUIET_S)
        return True

    def _note_name(self, inode: int, path: bytes) -> None:
        if len(self._names) > 2 * (len(self._changing) + len(self._closed) + ROUND_PATHS):
            newest = {name: number for number, name in self._names.items() if self.is_pending(name)}
            self._names = {number: name for name, number in newest.items()}
        self._names.pop(inode, None)
        self._names[inode] = path

    def pop_name(self, inode: int) -> bytes | None:
        """Return and forget the path under which a file was deferred, if it was."""
        return self._names.pop(inode, None)

    def is_pending(self, path: bytes) -> bool:
        """Return whether `path` is a background path that may have changes that the node lacks."""
        return path in self._changing or path in self._closed or path in self._copying

    @property
    def next_step_in_s(self) -> float:
        """The seconds until `step` has something to do, unless the node or the program acts first."""
        if (self._round or self._closed) and not self.awaits_ack:
            return 0.0
        return POLL_S if self._changing else float("inf")

    def step(self) -> None:
        """Do a short piece of work."""
        if self._changing and time.monotonic() >= self._poll_s:
            self._find_closed()
        if self._round is None and self._closed:
            self._round = self._run_round()
        end_s = time.monotonic() + SLICE_S
        while self._round is not None and not self.awaits_ack and time.monotonic() < end_s:
            if not next(self._round, False):
                self._round = None

    def finish(self) -> None:
        """Send all files that were closed while the program ran, without a pre-copy. Call after its exit."""
        self._round = None
        self._host.list_open_inodes()
        for path, suspicion in sorted((self._closed | self._copying).items()):
            self._host.capture_background_path(path, suspicion)

    def _find_closed(self) -> None:
        began_s = time.monotonic()
        open_inodes = self._host.list_open_inodes()
        for path in [path for path, (_, from_s) in self._changing.items() if from_s <= began_s]:
            if self._get_inode(path) not in open_inodes:
                self._closed[path] = self._changing.pop(path)[0]
            if time.monotonic() - began_s > SLICE_S:
                break
        self._poll_s = time.monotonic() + POLL_S

    def _get_inode(self, path: bytes) -> int:
        with contextlib.suppress(PermissionError):
            if found := self._tree.stat(path):
                return found.st_ino
        return -1

    def _run_round(self) -> Iterator[bool]:
        """Pre-copy some closed files and add them to the batch. Yield wherever a barrier may be served."""
        sent_bytes = 0
        while self._closed and sent_bytes < ROUND_BYTES and len(self._copying) < ROUND_PATHS:
            path = next(iter(self._closed))
            self._copying[path] = self._closed.pop(path)
            # The engine reports a file that cannot be read when it captures it.
            with ignore_missing(), contextlib.suppress(PermissionError):
                for data in self._read_changed_blocks(path):
                    if data:
                        sent_bytes = sent_bytes + len(data)
                        self.awaits_ack = True
                        self._send(PrecopyData(data))
                    yield True
        if sent_bytes:
            self.awaits_ack = True
            self._send(PrecopyData(b""))
            yield True
        self._add_to_batch()

    def _read_changed_blocks(self, path: bytes) -> Iterator[bytes]:
        """Yield the blocks of a file that the node lacks, a few at a time, until it is written again."""
        known = self._ledger.entries.get(path)
        found = self._tree.stat(path)
        if found is None or not stat.S_ISREG(found.st_mode) or (known and known.stamp == make_stamp(found)):
            return
        with self._tree.open(path) as file:
            hashes = bytes(known.hashes) if known else b""
            block = 0
            while path in self._copying and (data := os.read(file, MESSAGE_BYTES)):
                changed = []
                for at in range(0, len(data), BLOCK_BYTES):
                    old = hashes[block * HASH_BYTES : (block + 1) * HASH_BYTES]
                    new = data[at : at + BLOCK_BYTES]
                    if not old or old != hash_block(new):
                        changed.append(new)
                    block += 1
                yield b"".join(changed)

    def _add_to_batch(self) -> None:
        """Capture the pre-copied paths. No consistency point can occur before this has returned."""
        self._return_open_files()
        before = {path: self._get_hashes(path) for path in sorted(self._copying)}
        for path in before:
            if path not in self._copying:
                continue
            if self._host.capture_background_path(path, self._copying[path]):
                self.without_room = b"" if path == self.without_room else self.without_room
            else:
                self._copying.pop(path, None)
                self._changing[path] = (WRITTEN, time.monotonic() + NO_ROOM_RETRY_S)
                self.without_room = path
        self._return_open_files()
        for path, old in before.items():
            if path not in self._copying and (new := self._get_hashes(path)) is not None and new is not old:
                self._host.drop_background_file(path)
        self._copying.clear()

    def _get_hashes(self, path: bytes) -> bytearray | None:
        """Return the hashes of a file in the ledger. Each read of the file replaces this object."""
        return self._ledger.entries[path].hashes if self._ledger.get_kind(path) == FILE else None

    def _return_open_files(self) -> None:
        open_inodes = self._host.list_open_inodes()
        for path in [path for path in self._copying if self._get_inode(path) in open_inodes]:
            self._changing[path] = (max(WRITTEN, self._copying.pop(path)), time.monotonic() + QUIET_S)
