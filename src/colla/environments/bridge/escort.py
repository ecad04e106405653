"""Starts a follower beside programs, starts it again when it dies, and holds the programs still for it. Standard library only.

The bridge has one for a program, the runner of containers one for all of a household:

    escort = Escort(Kept(root=spec.kept, folders=[...], ...), listener, programs)     # the listener is on `Place.follower`
    if escort.until_laid():     # the node has laid the state; each of the folders is a real folder below the root now
        ...                     # start the programs, and wait until nothing of them runs
    escort.end()                # the last batch

Invariant: whatever becomes of the follower, nothing is held still for longer than `FREEZE_S_MAX`.

They talk in lines. The follower says `laid`, `failed WHY` or `done`, and asks `open` (which files they could write to), `freeze` and `thaw` (answered `1` if all stood
still until then). The end of its standard input tells it that the programs have ended, if `ended` is still answered then.
"""

# ruff: noqa: PTH100, PTH120
from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from typing import Any, Final, NotRequired, Protocol, TypedDict

from .touched_files import open_to_writes

FREEZE_S_MAX: Final = 1.0
LAST_BATCH_S_MAX: Final = 120.0
DEATHS_MAX, DEATHS_WITHIN_S = 5, 30.0
LINE_BYTES_MAX: Final = 4096
START: Final = "import sys; sys.path.append(sys.argv.pop(1)); from bridge.follower import main; main()"


class Kept(TypedDict):
    """What a follower is told. Paths of this computer are as the follower sees them."""

    root: str
    """The folder with the tree: `ReplicaSpec.kept`."""
    folders: list[str]
    """What is kept, as places in the tree (`changes.place_of`)."""
    ignore: list[str]
    """`Keeps.ignore`."""
    bytes_max: int
    owners: NotRequired[bool]
    """Whether owners of files are kept: the follower is root of the programs' user namespace then."""
    seeds: NotRequired[dict[str, str]]
    """For some of `folders`, a folder of this computer of which it begins as a copy if the state does not have it yet."""
    artifact: NotRequired[str]
    """The deployed folder, where the program runs in a copy of it, at `changes.APP` in the tree."""
    filter: NotRequired[str]
    """A filter of system calls, in hexadecimal digits, behind which the follower puts itself."""
    fence: NotRequired[dict[str, Any]]
    """Behind which the follower puts itself (`fence.fence_in`)."""


class Programs(Protocol):
    """All that write into the kept folders. Called from the escort's thread, also before they start and after they have ended."""

    def pids(self) -> Sequence[int]:
        """All their processes. Asked for each answer that is held: it has to be quick."""

    def freeze(self, until: float) -> bool:
        """Hold all of them still; whether nothing moves any more. Tried until then (monotonic)."""

    def thaw(self) -> None:
        """Let them go on; called after each `freeze`, whatever that returned."""

    def abandon(self, why: str) -> None:
        """Nobody follows any more: end them, and tell people why."""


class Escort:
    """Of one follower, in a thread of its own."""

    def __init__(self, kept: Kept, listener: int, programs: Programs, before: Sequence[str] = ()) -> None:
        """`before` stands before the follower's command and passes descriptors on: what enters a user namespace, say."""
        self._kept, self._listener, self._programs, self._before = kept, listener, programs, before
        self._laid = self._over = False
        self._settled = threading.Event()
        self._ended, self._end = os.pipe()
        self._frozen_until: float | None = None
        self.pid = 0
        """The follower's, which must be neither held still nor killed with the programs."""
        self.problem = ""
        """Why it has given up."""
        self._thread = threading.Thread(target=self._run, name="escort", daemon=True)
        self._thread.start()

    def until_laid(self, timeout_s: float | None = None) -> bool:
        """Whether the programs may start. If not, the time is over or there is a `problem`."""
        self._settled.wait(timeout_s)
        return self._laid

    def end(self) -> None:
        """Nothing of the programs runs any more, or they never will. Returns when the last batch is sent, or nobody takes it."""
        os.close(self._end)
        self._thread.join(LAST_BATCH_S_MAX)
        self._over = True
        if self._thread.is_alive() and (pid := self.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, 9)

    def _run(self) -> None:
        deaths: list[float] = []
        try:
            while not self._over and not self.problem:
                if len(deaths) >= DEATHS_MAX:
                    self.problem = "what follows its data dies again and again: allow it more memory"
                    break
                self._one_life()
                now = time.monotonic()
                deaths = [at for at in deaths if now - at < DEATHS_WITHIN_S] + [now]
        except Exception as error:
            self.problem = f"its data cannot be followed: {error}"
        if self.problem and self._laid:
            self._programs.abandon(self.problem)
        self._settled.set()

    def _one_life(self) -> None:
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                passed = [self._listener, theirs.fileno()]
                above = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
                told = json.dumps([self._kept, self._laid, *passed])
                command = [*self._before, sys.executable, "-I", "-S", "-B", "-c", START, above, told]
                child = subprocess.Popen(command, stdin=self._ended, pass_fds=passed, start_new_session=True)
            self.pid = child.pid
            try:
                with contextlib.suppress(ConnectionError, TimeoutError):  # It has died, or does not listen.
                    self._serve(ours)
            finally:
                self._thaw()
                child.kill()
                child.wait()
                self.pid = 0

    def _serve(self, line: socket.socket) -> None:
        heard = b""
        while len(heard) < LINE_BYTES_MAX:
            left_s = None if self._frozen_until is None else self._frozen_until - time.monotonic()
            if left_s is not None and left_s <= 0:
                self._thaw()
                continue
            line.settimeout(left_s)
            if b"\n" in heard:
                said, _, heard = heard.partition(b"\n")
                line.sendall(self._answer(said.decode(errors="replace")).encode() + b"\n")
                continue
            with contextlib.suppress(TimeoutError):
                if not (data := line.recv(LINE_BYTES_MAX)):
                    return
                heard += data

    def _answer(self, said: str) -> str:
        word, _, rest = said.partition(" ")
        if word == "open":
            return json.dumps(list(open_to_writes(self._programs.pids()).items()))
        if word == "freeze" and self._frozen_until is None:
            self._frozen_until = time.monotonic() + FREEZE_S_MAX
            return "1" if self._programs.freeze(self._frozen_until) else ""
        if word == "thaw":
            return "1" if self._thaw() else ""
        if word == "laid":
            self._laid = True
            self._settled.set()
        elif word == "failed":
            self.problem = rest
        elif word == "done":
            self._over = True
        return ""

    def _thaw(self) -> bool:
        if self._frozen_until is None:
            return False
        self._frozen_until = None
        self._programs.thaw()
        return True
