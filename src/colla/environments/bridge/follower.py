"""The capture sidecar: the process that runs beside a stateful workload and captures its file changes.

It is the only colla process that touches the workload's files. It speaks `protocol` to the node and a line
protocol to its `supervisor`. It first writes the volume to disk (`materialize`) and then captures changes
(`engine`); this module schedules both. The sidecar keeps no state between connections, and it neither reads
nor locks files while no node is connected. It uses only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import resource
import select
import socket
import sys
import time
from collections import deque
from typing import Final

from .capture import Capture
from .changes import (
    DATA_BYTES_MAX,
    LINGER_S,
    Condition,
    Ended,
    Entry,
    Frames,
    Go,
    Gone,
    Hashes,
    Hello,
    Inventory,
    Malformed,
    Mark,
    Marked,
    Message,
    Pages,
    encode,
)
from .escort import Kept
from .fence import fence_in, filter_calls
from .laid_folders import Laying
from .tree import Known, Ledger, Scope, Tree, shown

ENDED: Final = 0
"""Standard input, which becomes readable when the workload has exited."""
ASKED_PAUSES, UNASKED_PAUSES = 9, 110
"""The time between freezes, as a multiple of the last freeze: with a pending barrier, and without one."""
ASKED_S_MAX: Final = 3.0
UNASKED_S_MIN, UNASKED_S_MAX = 2.0, 60.0
BESIDE_DATABASE_S_MIN: Final = 0.25
UNASKED_WORKS: Final = 10
"""The idle time before a batch that no barrier waits for, as a multiple of the last batch's CPU time."""
STIRRED_S, IDLE_S = 1.0, 2.0
"""How long to poll quickly after a write (a commit is visible only later), and the idle poll interval."""
STALLED_S_MAX: Final = 20.0
"""The final batch is abandoned if the node reads nothing for this many seconds."""
AFTER_FAILURE_S: Final = 1.0
SEND_BYTES: Final = 256 << 10


class HungUp(Exception):
    """The connection to the node was closed or replaced by a newer one."""


class Line:
    """The sidecar's end of one connection to the node.

    Methods raise `NodeDisconnectedError` when the connection ends or the node opens a new one. Methods that
    receive also raise `MalformedMessageError`.
    """

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._socket, _ = listener.accept()
        self._socket.setblocking(False)
        self._frames = Frames()
        self._unsent = bytearray()
        self.heard: deque[Message] = deque()

    def close(self) -> None:
        self._socket.close()

    def send(self, message: Message) -> None:
        """Buffer a message, and flush the buffer once it holds `SEND_BYTES`."""
        self._unsent += encode(message)
        if len(self._unsent) >= SEND_BYTES:
            self.flush()

    def flush(self) -> None:
        """Block until all buffered messages are written to the socket."""
        while self._unsent:
            try:
                del self._unsent[: self._socket.send(self._unsent)]
            except BlockingIOError:
                anew, room, _ = select.select([self._listener], [self._socket], [], STALLED_S_MAX)
                if anew or (not room and have_ended()):
                    raise HungUp from None
            except ConnectionError:
                raise HungUp from None

    def wait(self, timeout_s: float, *files: int) -> bool:
        """Flush, then wait until data arrives or one of `files` is readable. Return False on timeout."""
        self.flush()
        ready = select.select(
            [self._socket.fileno(), self._listener.fileno(), *files], [], [], max(0.0, timeout_s)
        )[0]
        if self._listener.fileno() in ready:
            raise HungUp
        if self._socket.fileno() in ready:
            try:
                data = self._socket.recv(DATA_BYTES_MAX)
            except ConnectionError:
                data = b""
            if not data:
                raise HungUp
            self.heard += self._frames.feed(data)
        return bool(ready)

    def receive(self, patient: bool) -> Message:
        """Return the next message. Unless `wait_after_exit` is set, give up when the workload exits."""
        while not self.heard:
            heard = self.wait(STALLED_S_MAX, *(() if patient else (ENDED,)))
            if not (heard and patient) and have_ended():
                raise HungUp
        return self.heard.popleft()


def have_ended() -> bool:
    """Return whether the supervisor has signaled the workload's exit by closing standard input."""
    return bool(select.select([ENDED], [], [], 0)[0])


class Follower:
    """The main loop of the sidecar process: materializes the volume, then captures its changes."""

    def __init__(self, kept: Kept, laid: bool, listener: int, escort: int) -> None:
        self._kept, self._laid = kept, laid
        self._listener = socket.socket(fileno=listener)
        self._escort = socket.socket(fileno=escort).makefile("rwb")
        self._tree = Tree(kept["root"], kept.get("owners", False))
        self._scope = Scope(kept["folders"], kept["ignore"])
        self._not_brought = ""

    def ask(self, words: str) -> str:
        """Send a command to the supervisor and return its reply.

        The process exits if the supervisor is gone, because it could no longer tell whether the workload
        runs.
        """
        with contextlib.suppress(ConnectionError):
            self._escort.write(" ".join(words.split())[:1000].encode(errors="replace") + b"\n")
            self._escort.flush()
            if answer := self._escort.readline():
                return answer.decode().strip()
        sys.exit(1)

    def run(self) -> None:
        """Serve connections from the node until the workload has exited or capture has failed for good."""
        while self._is_called():
            with contextlib.closing(Line(self._listener)) as line, contextlib.suppress(HungUp):
                try:
                    line.send(Hello(self._laid))
                    self._follow(line, self._hear_inventory(line) if self._laid else self._lay(line))
                    break
                except (OSError, Malformed) as error:
                    if not self._laid:
                        self.ask(f"failed its volume could not be written to disk: {error}")
                        return
                    if self._tree.is_deleted():
                        self.ask("failed its volume directory on this node was deleted")
                        return
                    self._fail(
                        line,
                        f"The volume cannot be saved: {error}. Check the disk of the node that runs the service.",
                    )
                    if have_ended():
                        break
        self.ask("done")

    def _is_called(self) -> bool:
        """Wait for the node to connect. Return False if the workload has exited and no node is coming."""
        select.select([self._listener.fileno(), ENDED], [], [])
        if have_ended() and not self._laid:
            return False
        return bool(select.select([self._listener], [], [], LINGER_S)[0])

    def _fail(self, line: Line, trouble: str) -> None:
        """Report an error to the node and back off. The next connection compares all files again."""
        line.send(Condition("cuts", trouble=trouble))
        line.flush()
        select.select([ENDED], [], [], AFTER_FAILURE_S)

    def _lay(self, line: Line) -> Ledger:
        laying = Laying(self._tree, self._scope)
        for message in laying.survey().messages():
            line.send(message)
        while isinstance(message := line.receive(patient=False), Entry | Pages | Gone | Hashes):
            laying.apply(message)
        if not isinstance(message, Go):
            raise Malformed(f"expected a file change, got {type(message).__name__}")
        if message.fresh:
            laying.begin_afresh()
        if left := laying.finish(self._kept.get("seeds", {}), self._kept.get("artifact")):
            more = f" and {len(left) - 3} more" if len(left) > 3 else ""
            self._not_brought = (
                f"; these files keep the program's changes instead of the deployed version: {', '.join(map(shown, left[:3]))}{more}"
            )
        self._laid = True
        self.ask("laid")
        return laying.ledger

    def _hear_inventory(self, line: Line) -> Ledger:
        inventory, ledger = Inventory(), Ledger()
        while not inventory.take(line.receive(patient=True)):
            pass
        for path, entry in inventory.entries.items():
            if self._scope.covers(path):
                ledger.put(Known(entry, bytearray(inventory.hashes.get(path, b""))))
        return ledger

    def _follow(self, line: Line, ledger: Ledger) -> None:
        capture = Capture(self._tree, self._scope, ledger, self._kept["bytes_max"], line.send, self.ask)
        with contextlib.closing(capture):
            pace = Pace(capture, line, self._not_brought)
            while not have_ended():
                pace.step()
            # Standard input also closes if the supervisor dies while the workload is still writing.
            self.ask("ended")
            whole = capture.cut(alone=True)
            pace.tell()
            if whole:
                line.send(Ended())
            line.flush()


class Pace:
    """Decides when to capture a batch, for one connection to the node."""

    def __init__(self, capture: Capture, line: Line, remark: str) -> None:
        self._capture, self._line, self._remark = capture, line, remark
        self._mark: int | None = None
        self._asked_from = self._unasked_from = 0.0
        self._told: Condition | None = None

    def step(self) -> None:
        """Capture a batch or poll the databases, whichever is due, then wait for the next event."""
        capture, line = self._capture, self._line
        while line.heard:
            if not isinstance(mark := line.heard.popleft(), Mark):
                raise Malformed(f"expected a flush barrier, got {type(mark).__name__}")
            self._mark = mark.number
        if time.monotonic() >= self._due:
            self._cut()
        else:
            capture.tend()
        now = time.monotonic()
        if self._mark is not None:
            line.wait(min(self._due - now, capture.tend_s), ENDED)
        elif not line.wait(capture.tend_s, ENDED) and now - capture.stirred_at > STIRRED_S:
            left_s = self._due - time.monotonic()
            line.wait(left_s if 0 < left_s < IDLE_S else IDLE_S, ENDED, max(capture.watch.file, ENDED))

    @property
    def _due(self) -> float:
        return self._unasked_from if self._mark is None else self._asked_from

    @property
    def _pause_from(self) -> float:
        return self._capture.paused_at + min(ASKED_PAUSES * self._capture.pause_s, ASKED_S_MAX)

    def _cut(self) -> None:
        capture, began_s = self._capture, time.process_time()
        whole = capture.cut(self._pause_from)
        self.tell()
        self._asked_from = 0.0 if whole else self._pause_from
        if self._mark is not None and (whole or capture.problem):
            self._line.send(Marked(self._mark, capture.problem))
            self._mark = None
        rest_s = max(
            UNASKED_PAUSES * capture.pause_s, BESIDE_DATABASE_S_MIN if capture.databases else UNASKED_S_MIN
        )
        self._unasked_from = max(
            capture.paused_at + min(rest_s, UNASKED_S_MAX),
            time.monotonic() + min(UNASKED_WORKS * (time.process_time() - began_s), UNASKED_S_MAX),
        )

    def tell(self) -> None:
        """Send the capture status to the node if it has changed."""
        if (condition := self._capture.condition) != self._told:
            self._told = condition
            self._line.send(Condition(condition.how, condition.why + self._remark, condition.trouble))


def main() -> None:
    """Confine this process and run the sidecar with the JSON configuration in its first argument."""
    kept, laid, listener, escort = json.loads(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if kept.get("filter"):
        filter_calls(kept["filter"])
    if "fence" in kept:
        fence_in(kept["fence"], 0)
    Follower(kept, laid, listener, escort).run()
