"""The follower: a process beside the programs of a service that keeps data, and the only one of colla that touches their files.

It speaks to the node as `changes` says and to its `escort`. First `laid_folders`, then `capture`; this module says when. It remembers
nothing from one connection to the next, and while no node is connected it neither reads nor locks anything. Standard library only.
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
"""Standard input: readable once the programs have ended."""
ASKED_PAUSES, UNASKED_PAUSES = 9, 110
"""So many times as long as a pause the programs run before the next: when an answer waits for it, and when none does."""
ASKED_S_MAX: Final = 3.0
UNASKED_S_MIN, UNASKED_S_MAX = 2.0, 60.0
BESIDE_DATABASE_S_MIN: Final = 0.25
UNASKED_WORKS: Final = 10
"""So many times as long as it has computed for a cut the follower rests before one for which nobody waits."""
STIRRED_S, IDLE_S = 1.0, 2.0
"""For so long after a write it looks often, since a commit shows only after its last write; else this seldom."""
STALLED_S_MAX: Final = 20.0
"""A node that takes nothing of the last batch for so long does not get it."""
AFTER_FAILURE_S: Final = 1.0
SEND_BYTES: Final = 256 << 10


class HungUp(Exception):
    """This connection is over."""


class Line:
    """One connection of the node. Everything raises `HungUp`, also when the node has come anew; what receives, `Malformed`."""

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
        self._unsent += encode(message)
        if len(self._unsent) >= SEND_BYTES:
            self.flush()

    def flush(self) -> None:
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
        """Until something is heard or one of the files is readable; False if the time was over first."""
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
        """The next message. Only the `patient` wait for it once the programs have ended."""
        while not self.heard:
            heard = self.wait(STALLED_S_MAX, *(() if patient else (ENDED,)))
            if not (heard and patient) and have_ended():
                raise HungUp
        return self.heard.popleft()


def have_ended() -> bool:
    return bool(select.select([ENDED], [], [], 0)[0])


class Follower:
    """The process."""

    def __init__(self, kept: Kept, laid: bool, listener: int, escort: int) -> None:
        self._kept, self._laid = kept, laid
        self._listener = socket.socket(fileno=listener)
        self._escort = socket.socket(fileno=escort).makefile("rwb")
        self._tree = Tree(kept["root"], kept.get("owners", False))
        self._scope = Scope(kept["folders"], kept["ignore"])
        self._not_brought = ""

    def ask(self, words: str) -> str:
        """What the escort answers. Without it nobody knows whether the programs run: the follower ends."""
        with contextlib.suppress(ConnectionError):
            self._escort.write(" ".join(words.split())[:1000].encode(errors="replace") + b"\n")
            self._escort.flush()
            if answer := self._escort.readline():
                return answer.decode().strip()
        sys.exit(1)

    def run(self) -> None:
        while self._is_called():
            with contextlib.closing(Line(self._listener)) as line, contextlib.suppress(HungUp):
                try:
                    line.send(Hello(self._laid))
                    self._follow(line, self._hear_inventory(line) if self._laid else self._lay(line))
                    break
                except (OSError, Malformed) as error:
                    if not self._laid:
                        self.ask(f"failed its data could not be laid out: {error}")
                        return
                    if self._tree.is_deleted():
                        self.ask("failed its folder on this computer was deleted")
                        return
                    self._fail(
                        line,
                        f"Its data cannot be saved: {error}. See to the disk of the computer that runs it.",
                    )
                    if have_ended():
                        break
        self.ask("done")

    def _is_called(self) -> bool:
        """Wait for the node; False when there is no point in that any more."""
        select.select([self._listener.fileno(), ENDED], [], [])
        if have_ended() and not self._laid:
            return False
        return bool(select.select([self._listener], [], [], LINGER_S)[0])

    def _fail(self, line: Line, trouble: str) -> None:
        """The next connection compares everything anew."""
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
            raise Malformed(f"{type(message).__name__} among changes")
        if message.fresh:
            laying.begin_afresh()
        if left := laying.finish(self._kept.get("seeds", {}), self._kept.get("artifact")):
            more = f" and {len(left) - 3} more" if len(left) > 3 else ""
            self._not_brought = (
                f"; as the program left them, not as deployed: {', '.join(map(shown, left[:3]))}{more}"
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
            self.ask("ended")  # The death of the escort ends our input too, while the programs write on.
            whole = capture.cut(alone=True)
            pace.tell()
            if whole:
                line.send(Ended())
            line.flush()


class Pace:
    """When cuts are made, for one connection."""

    def __init__(self, capture: Capture, line: Line, remark: str) -> None:
        self._capture, self._line, self._remark = capture, line, remark
        self._mark: int | None = None
        self._asked_from = self._unasked_from = 0.0
        self._told: Condition | None = None

    def step(self) -> None:
        """Do what is due, and wait for what comes next."""
        capture, line = self._capture, self._line
        while line.heard:
            if not isinstance(mark := line.heard.popleft(), Mark):
                raise Malformed(f"{type(mark).__name__} instead of a mark")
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
        """The condition, if it has changed."""
        if (condition := self._capture.condition) != self._told:
            self._told = condition
            self._line.send(Condition(condition.how, condition.why + self._remark, condition.trouble))


def main() -> None:
    """Follow what the escort says in the one argument."""
    kept, laid, listener, escort = json.loads(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if kept.get("filter"):
        filter_calls(kept["filter"])
    if "fence" in kept:
        fence_in(kept["fence"], 0)
    Follower(kept, laid, listener, escort).run()
