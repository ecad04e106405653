"""Tracking of background tasks, so that they stop together and their failures are logged."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class Chores:
    """A set of running asyncio tasks.

    An exception that escapes a task is a bug. It goes to the event loop's exception handler, which logs it.
    """

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._running)

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `coroutine` as a tracked task and return the task."""
        task = asyncio.create_task(work)
        self._running[task] = None
        task.add_done_callback(self._done)
        return task

    async def settle(self) -> None:
        """Wait until all tasks that are running now have finished, without canceling them."""
        if self._running:
            await asyncio.wait(list(self._running))

    async def end(self) -> None:
        """Cancel all tasks except the calling one, and wait until they have finished."""
        tasks = [task for task in self._running if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def cancel(self) -> None:
        """Cancel all tasks except the calling one, without waiting."""
        for task in self._running:
            if task is not asyncio.current_task():
                task.cancel()

    def _done(self, task: asyncio.Task[Any]) -> None:
        self._running.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            context = {"message": "unhandled exception in a background task", "exception": error, "task": task}
            task.get_loop().call_exception_handler(context)
