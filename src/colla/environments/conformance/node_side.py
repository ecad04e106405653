"""The node's side of the talk with a follower, with the state in memory: strict about everything that `changes` promises."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable

from colla.environments.bridge import changes
from colla.environments.bridge.changes import BLOCK_BYTES, FILE, FOLDER, PAGE_BYTES, Change, Entry, Message


class NodeSide:
    """Its calls block. They raise `AssertionError` when the follower breaks a rule, `OSError` when it hangs up or is silent."""

    def __init__(self, patience_s: float | None = None) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.contents: dict[bytes, bytearray] = {}
        """The state at the last cut."""
        self.cuts: list[changes.Cut] = []
        self.condition = changes.Condition("")
        self.pages_bytes = 0
        self.on_cut: Callable[[], None] = lambda: None
        self._patience_s = patience_s
        self._marks = 0

    def connect(self, path: str, *, ready: bool = False) -> None:
        """Lay the state, or compare it; an empty one is fresh. `ready`: its files lie in `changes.READY`."""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(self._patience_s)
        self._socket.connect(path)
        self._frames = changes.Frames()
        self._heard: deque[Message] = deque()
        self._batch: list[Change] = []
        hello, ours, theirs = self._next(), self._inventory(), changes.Inventory()
        assert isinstance(hello, changes.Hello), f"it begins with {hello}"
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
        """Hear all that is written by now; the problem, if there is one."""
        self._marks += 1
        self._socket.sendall(changes.encode(changes.Mark(self._marks)))
        answer = self.hear_until(changes.Marked)
        assert isinstance(answer, changes.Marked) and answer.number == self._marks, f"it answers {answer}"
        return answer.problem

    def hear_until(self, wanted: type[Message]) -> Message:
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
        named = set()
        for change in batch:
            path = change.path
            if isinstance(change, changes.Pages):
                assert path in named, f"pages of {path!r} without its entry"
                content, at = self.contents[path], change.first * PAGE_BYTES
                end = at + len(change.data)
                assert end == len(content) or (end < len(content) and not end % PAGE_BYTES), (
                    f"no whole pages of {path!r}"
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
            f"{parent!r} is no folder"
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
                raise ConnectionResetError("the follower has hung up")
            self._heard += self._frames.feed(data)
        return self._heard.popleft()
