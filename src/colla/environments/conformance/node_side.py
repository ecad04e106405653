"""An in-memory implementation of the node's side of the capture protocol, which checks every rule."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable

from colla.environments.bridge import changes
from colla.environments.bridge.changes import BLOCK_BYTES, FILE, FOLDER, PAGE_BYTES, Change, Entry, Message


class NodeSide:
    """Receives a capture sidecar's changes as a node would, and keeps the volume in memory.

    All calls block. They raise `AssertionError` if the sidecar violates the protocol, and `OSError` if it
    disconnects or times out.
    """

    def __init__(self, patience_s: float | None = None) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.contents: dict[bytes, bytearray] = {}
        """The content of each file at the last consistency point."""
        self.cuts: list[changes.Cut] = []
        self.condition = changes.Condition("")
        self.pages_bytes = 0
        self.on_cut: Callable[[], None] = lambda: None
        self._patience_s = patience_s
        self._marks = 0

    def connect(self, path: str, *, ready: bool = False) -> None:
        """Connect to the sidecar at `path`, and send it the stored state or its inventory.

        An empty state requests a fresh start. `ready` means that the files are already staged in `READY_DIR`.
        """
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(self._patience_s)
        self._socket.connect(path)
        self._frames = changes.Frames()
        self._heard: deque[Message] = deque()
        self._batch: list[Change] = []
        hello, ours, theirs = self._next(), self._inventory(), changes.Inventory()
        assert isinstance(hello, changes.Hello), f"expected a hello, got {hello}"
        if hello.laid:
            self._socket.sendall(b"".join(map(changes.encode, ours.messages())))
            return
        while not theirs.take(self._next()):
            pass
        told = list(ours.messages())[:-1] if ready else changes.differences(theirs, ours, self._read)
        for change in told if self.entries else ():
            self._socket.sendall(changes.encode(change))
        self._socket.sendall(changes.encode(changes.Go(fresh=not self.entries)))

    def close(self) -> None:
        self._socket.close()

    def mark(self) -> str:
        """Send a flush barrier, receive everything written so far, and return the sidecar's error or ""."""
        self._marks += 1
        self._socket.sendall(changes.encode(changes.Mark(self._marks)))
        answer = self.hear_until(changes.Marked)
        assert isinstance(answer, changes.Marked) and answer.number == self._marks, f"unexpected barrier acknowledgment: {answer}"
        return answer.problem

    def hear_until(self, wanted: type[Message]) -> Message:
        """Apply incoming batches until a message of the given type arrives, and return that message."""
        while True:
            message = self._next()
            if isinstance(message, Entry | changes.Pages | changes.Gone):
                self._batch.append(message)
            elif isinstance(message, changes.Condition):
                self.condition = message
            elif isinstance(message, changes.Cut):
                self.apply(self._batch)
                self._batch = []
                self.cuts.append(message)
                self.on_cut()
            if isinstance(message, wanted):
                return message

    def apply(self, batch: list[Change]) -> None:
        """Apply one batch of changes to the stored state, asserting that each change is valid."""
        named = set()
        for change in batch:
            path = change.path
            if isinstance(change, changes.Pages):
                assert path in named, f"pages of {path!r} without its entry"
                content, at = self.contents[path], change.first * PAGE_BYTES
                end = at + len(change.data)
                assert end == len(content) or (end < len(content) and not end % PAGE_BYTES), (
                    f"partial page written to {path!r}"
                )
                content[at:end] = change.data
                self.pages_bytes += len(change.data)
            elif isinstance(change, Entry):
                named.add(path)
                self._put(change)
            else:
                self._drop(path)

    def _put(self, entry: Entry) -> None:
        parent = entry.path.rpartition(b"/")[0]
        assert not parent or self.entries.get(parent, Entry(parent, FILE)).kind == FOLDER, (
            f"{parent!r} is not a directory"
        )
        if self.entries.get(entry.path, entry).kind != entry.kind:
            self._drop(entry.path)
        self.entries[entry.path] = entry
        if entry.kind == FILE:
            content = self.contents.setdefault(entry.path, bytearray())
            del content[entry.size :]
            content += bytes(entry.size - len(content))

    def _drop(self, path: bytes) -> None:
        below = (
            [] if path in self.contents else [each for each in self.entries if each.startswith(path + b"/")]
        )
        for each in (path, *below):
            self.entries.pop(each, None)
            self.contents.pop(each, None)

    def _read(self, path: bytes, offset: int, count: int) -> bytes:
        return bytes(self.contents[path][offset : offset + count])

    def _inventory(self) -> changes.Inventory:
        inventory = changes.Inventory()
        inventory.entries = self.entries
        for path, content in self.contents.items():
            blocks = (self._read(path, at, BLOCK_BYTES) for at in range(0, len(content), BLOCK_BYTES))
            inventory.hashes[path] = b"".join(map(changes.hash_of, blocks))
        return inventory

    def _next(self) -> Message:
        while not self._heard:
            if not (data := self._socket.recv(changes.DATA_BYTES_MAX)):
                raise ConnectionResetError("the capture sidecar closed the connection")
            self._heard += self._frames.feed(data)
        return self._heard.popleft()
