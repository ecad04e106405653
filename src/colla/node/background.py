"""Tracking of background tasks, so that they stop together and their failures are logged."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from colla.tasks import FailureHandler, spawn, spawn_restarting

T = TypeVar("T")


class BackgroundTasks:
    """A set of running asyncio tasks.

    An exception that escapes a task is a bug, which `colla.tasks` reports.
    """

    def __init__(self) -> None:
        self._active: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._active)

    def spawn(
        self, work: Coroutine[Any, Any, T], on_failure: FailureHandler | None = None
    ) -> asyncio.Task[T]:
        """Start `work` as a task that can be canceled with the rest of this set, and return it.

        The task leaves the set when it ends. If it raises an exception, that is reported and `on_failure` is
        called.
        """
        return self._add(spawn(work, on_failure))

    def spawn_restarting(self, start: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Start a task in this set that awaits `start()`, and does so again after each exception."""
        return self._add(spawn_restarting(start))

    def _add(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        self._active[task] = None
        task.add_done_callback(self._active.pop)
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
