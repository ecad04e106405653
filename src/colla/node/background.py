"""Tracking of background tasks, so that they stop together and their failures are logged."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class BackgroundTasks:
    """A set of running asyncio tasks.

    An exception that escapes a task is a bug. It goes to the event loop's exception handler, which logs it.
    """

    def __init__(self) -> None:
        self._active: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._active)

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start `coroutine` as a task that can be canceled with the rest of this set, and return it.

        The task leaves the set when it ends. If it raises an exception, the exception is logged.
        """
        task = asyncio.create_task(coroutine)
        self._active[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    async def wait(self) -> None:
        """Wait until all tasks that are running now have finished, without canceling them."""
        if self._active:
            await asyncio.wait(list(self._active))

    async def cancel_and_wait(self) -> None:
        """Cancel all tasks except the calling one, and wait until they have finished."""
        tasks = [task for task in self._active if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def cancel(self) -> None:
        """Cancel all tasks except the calling one, without waiting."""
        for task in self._active:
            if task is not asyncio.current_task():
                task.cancel()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._active.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            context = {
                "message": "unhandled exception in a background task",
                "exception": error,
                "task": task,
            }
            task.get_loop().call_exception_handler(context)
