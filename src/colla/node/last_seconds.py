"""The last seconds of a node: it ends within ten of them, whatever hangs, and says what it waits for.

Three stand behind each other. Each step of the goodbye is waited for until its moment, and then left behind. A thread ends the
process if that did not, as when a disk never answers. `colla down` kills a process in which not even that runs.

Nothing is lost by any of them that a power failure would not take, too: what was acknowledged is on the disk.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path

from colla.client.home import PID_NAME, STOPPING
from colla.environments.runtime import RuntimeFolder

log = logging.getLogger(__name__)

RUN_FOLDER = "run"
"""In a group's folder: the runtime folders of its environments."""
DOORS_BY_S, GOODBYE_BY_S, REPLICAS_BY_S, ENVIRONMENTS_BY_S, FILES_BY_S = 2.2, 3.2, 4.5, 6.5, 7.0
"""Since the node began to stop: what one step does not need is left for the next."""
PROCESS_BY_S = 7.5
STEP_S_MIN = 0.2
"""Also a step that comes late is tried."""
SAY_AFTER_S = 1.0


class LastSeconds:
    """The time from now on, given to one step after the other."""

    def __init__(self) -> None:
        self._began_s = time.monotonic()

    def left_s(self, by_s: float) -> float:
        """How long it is until that moment."""
        return max(STEP_S_MIN, self._began_s + by_s - time.monotonic())

    async def wait_for(self, what: str, work: Awaitable[object], by_s: float) -> None:
        """Wait for `work`, at most until that moment. If it fails, the log says so: the steps after it are due all the same."""
        step = asyncio.ensure_future(work)
        await asyncio.wait({step}, timeout=min(SAY_AFTER_S, self.left_s(by_s)))
        if not step.done():
            log.info("%swaiting for %s", STOPPING, what)
            await asyncio.wait({step}, timeout=self.left_s(by_s))
        if not step.done():
            log.warning("%sno longer waiting for %s", STOPPING, what)
            step.cancel()
        elif not step.cancelled() and (error := step.exception()) is not None:
            log.error("%sfailed while waiting for %s: %s", STOPPING, what, error, exc_info=error)


def end_process_soon(folder: Path) -> None:
    """End this process after `PROCESS_BY_S`, if it is still there."""

    def last_words() -> None:
        log.warning("%ssomething hangs, the disk perhaps; colla ends without it", STOPPING)
        with suppress(OSError):
            (folder / PID_NAME).unlink()

    # Two threads, since last words need the disk. It was asked to stop, and does: whoever starts failed nodes again must not.
    for timer in (
        threading.Timer(FILES_BY_S + STEP_S_MIN, last_words),
        threading.Timer(PROCESS_BY_S, os._exit, [0]),
    ):
        timer.daemon = True
        timer.start()


def kill_node(folder: Path, pid: int, *, keep_replicas: bool) -> None:
    """From outside: kill the node of this folder, and what it runs unless that shall be kept."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    if not keep_replicas:
        for replicas in sorted((folder / RUN_FOLDER).glob("*/replicas")):
            RuntimeFolder(replicas.parent).kill_all()
    (folder / PID_NAME).unlink(missing_ok=True)
