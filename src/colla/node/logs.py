"""The node's log (a rotating file in the group directory, plus stderr) and its node events.

A node event is written to the log and sent to API subscribers such as `colla node events`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import logging.handlers
import sys
import time
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path

from colla.client.home import LOG_NAME
from colla.client.types import NoticeReport
from colla.core.contract.effects import Notice
from colla.model import legacy_names
from colla.model.text import clean

log = logging.getLogger("colla")

LOG_BYTES_MAX = 2_000_000
LOG_FILES_OLD = 2
REPEATED_EVERY_S = 1.0
NOTICES_KEPT = 512
"""How many events are kept for subscribers that connect later."""
ALARMING = ("database_corrupt", "listener_failed", "founding_file_repaired", "gateway_moved")
FOLLOWER_NOTICES_MAX = 256
"""A subscriber that falls behind by more than this many events loses the oldest ones."""


class OnceInAWhile(logging.Filter):
    """A log filter that limits asyncio's repeated `socket.accept()` errors to one per second."""

    def __init__(self) -> None:
        super().__init__()
        self._told_s = float("-inf")

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record should be logged."""
        if not record.getMessage().startswith("socket.accept()"):
            return True
        if record.created - self._told_s < REPEATED_EVERY_S:
            return False
        self._told_s = record.created
        return True


class LogFormatter(logging.Formatter):
    """A log formatter that removes control characters, so that remote text cannot control a terminal."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record and remove all control characters except line breaks."""
        return "\n".join(clean(line) for line in super().format(record).split("\n"))


def log_to(folder: Path, *, quiet: bool, level: int = logging.INFO) -> None:
    """Send log output to the log file in the group directory, and also to stderr unless `quiet`."""
    formatter = LogFormatter("%(asctime)s %(levelname)-7s %(message)s", "%Y-%m-%d %H:%M:%S")
    handlers: list[logging.Handler] = [
        logging.handlers.RotatingFileHandler(
            folder / LOG_NAME, maxBytes=LOG_BYTES_MAX, backupCount=LOG_FILES_OLD, encoding="utf-8"
        )
    ]
    if not quiet:
        handlers.append(logging.StreamHandler(sys.stderr))
    # On a full disk, drop log lines silently instead of printing a traceback for each.
    logging.raiseExceptions = False
    root = logging.getLogger()
    root.setLevel(logging.WARNING)
    logging.getLogger("colla").setLevel(level)
    logging.getLogger("zeroconf").setLevel(logging.ERROR)  # It warns about every down interface.
    logging.getLogger("asyncio").addFilter(OnceInAWhile())
    for handler in handlers:
        handler.setFormatter(formatter)
        root.addHandler(handler)


class Notices:
    """Keeps the most recent node events and broadcasts new ones to subscribers."""

    def __init__(self) -> None:
        self._kept: deque[NoticeReport] = deque(maxlen=NOTICES_KEPT)
        self._followers: dict[asyncio.Queue[NoticeReport | None], None] = {}
        self._news = asyncio.Event()

    def tell(self, notice: Notice, node_name: str = "") -> None:
        """Convert a notice from the core into a timestamped node event and add it."""
        self.add(
            NoticeReport(
                time.time(),
                legacy_names.EVENT_KINDS[notice.kind],
                notice.text,
                notice.service.hex(),
                node_name or notice.node.hex(),
            )
        )

    def add(self, report: NoticeReport) -> None:
        """Log an event, keep it, and send it to all subscribers."""
        log.info("%s: %s", report.kind, report.text)
        self._kept.append(report)
        self._news.set()
        self._news = asyncio.Event()
        for queue in self._followers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(report)

    def alarms(self) -> list[str]:
        """Return the texts of the kept events that are serious enough to show in `colla status`."""
        return [report.text for report in self._kept if report.kind in ALARMING]

    def kept(self) -> list[NoticeReport]:
        """Return the most recent events, oldest first."""
        return list(self._kept)

    async def follow(self) -> AsyncIterator[NoticeReport]:
        """Yield the recent events, then new events until `close` is called."""
        queue: asyncio.Queue[NoticeReport | None] = asyncio.Queue(FOLLOWER_NOTICES_MAX)
        self._followers[queue] = None
        try:
            for report in self.kept():
                yield report
            while (report_or_end := await queue.get()) is not None:
                yield report_or_end
        finally:
            self._followers.pop(queue, None)

    async def news(self, wait_s: float) -> None:
        """Wait until the next event is added, or for at most `wait_s` seconds."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._news.wait(), wait_s)

    def close(self) -> None:
        """End the streams of all subscribers."""
        for queue in self._followers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(None)
