"""What a node tells people: its log (a file in the group's folder that turns over, and stderr for who watches), and notices.

A notice goes to the log, and to whoever follows it through the API (the demo, `colla node events`).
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
"""Notices kept for those who begin to follow later."""
ALARMING = ("database_corrupt", "listener_failed", "founding_file_repaired", "gateway_moved")
FOLLOWER_NOTICES_MAX = 256
"""A follower that is slower than this many notices loses the oldest ones."""


class OnceInAWhile(logging.Filter):
    """A loop that can accept no connection says so all the time: once in `REPEATED_EVERY_S` is enough. All else is told."""

    def __init__(self) -> None:
        super().__init__()
        self._told_s = float("-inf")

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether it is to be logged."""
        if not record.getMessage().startswith("socket.accept()"):
            return True
        if record.created - self._told_s < REPEATED_EVERY_S:
            return False
        self._told_s = record.created
        return True


class LogFormatter(logging.Formatter):
    """One readable line per event. What others wrote cannot reach the terminal as control characters."""

    def format(self, record: logging.LogRecord) -> str:
        """As `logging.Formatter`; line breaks stay."""
        return "\n".join(clean(line) for line in super().format(record).split("\n"))


def log_to(folder: Path, *, quiet: bool, level: int = logging.INFO) -> None:
    """Send the log of colla to the folder's log file, and to stderr unless `quiet`."""
    formatter = LogFormatter("%(asctime)s %(levelname)-7s %(message)s", "%Y-%m-%d %H:%M:%S")
    handlers: list[logging.Handler] = [
        logging.handlers.RotatingFileHandler(
            folder / LOG_NAME, maxBytes=LOG_BYTES_MAX, backupCount=LOG_FILES_OLD, encoding="utf-8"
        )
    ]
    if not quiet:
        handlers.append(logging.StreamHandler(sys.stderr))
    # A log that cannot be written, on a full disk, is lost; a traceback for each of its lines helps nobody.
    logging.raiseExceptions = False
    root = logging.getLogger()
    root.setLevel(logging.WARNING)
    logging.getLogger("colla").setLevel(level)
    logging.getLogger("zeroconf").setLevel(logging.ERROR)  # It warns of every interface that is down.
    logging.getLogger("asyncio").addFilter(OnceInAWhile())
    for handler in handlers:
        handler.setFormatter(formatter)
        root.addHandler(handler)


class Notices:
    """Keeps the newest notices and hands new ones to followers."""

    def __init__(self) -> None:
        self._kept: deque[NoticeReport] = deque(maxlen=NOTICES_KEPT)
        self._followers: dict[asyncio.Queue[NoticeReport | None], None] = {}
        self._news = asyncio.Event()

    def tell(self, notice: Notice, node_name: str = "") -> None:
        """Take a notice of the agents."""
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
        """Log and hand out one notice."""
        log.info("%s: %s", report.kind, report.text)
        self._kept.append(report)
        self._news.set()
        self._news = asyncio.Event()
        for queue in self._followers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(report)

    def alarms(self) -> list[str]:
        """What was told since the start that its owner should know of, even when looking much later."""
        return [report.text for report in self._kept if report.kind in ALARMING]

    def kept(self) -> list[NoticeReport]:
        """The newest ones, in order."""
        return list(self._kept)

    async def follow(self) -> AsyncIterator[NoticeReport]:
        """The kept notices, then new ones until `close`."""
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
        """Return when something is told, or after `wait_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._news.wait(), wait_s)

    def close(self) -> None:
        """End all followers."""
        for queue in self._followers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(None)
