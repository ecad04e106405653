"""The log filter suppresses only messages that the event loop repeats endlessly."""

from __future__ import annotations

import logging

from colla.node.logs import AcceptErrorRateLimiter


def test_only_accept_errors_are_rate_limited() -> None:
    once = AcceptErrorRateLimiter()

    def told(text: str) -> bool:
        return once.filter(logging.LogRecord("asyncio", logging.ERROR, "same.py", 1, text, (), None))

    full = "socket.accept() out of system resource"
    assert [told(full), told(full)] == [True, False]
    assert told("unhandled exception in a background task") and told(
        "unhandled exception in a background task"
    )
