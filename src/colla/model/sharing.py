"""Optional process-wide memoization of pure functions, for simulations that run many nodes in one process.

Every node of a group verifies and decodes the same bytes. A simulation calls `enable_memoization`, after
which each `memoized` function computes its result only once for the same arguments. A real node never enables
it, and caches nothing.

Invariant: a memoized function depends only on its arguments, and its results are never mutated, so the cache
is not observable.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

ANSWERS_MAX = 32_768
"""The most results that one function caches. A full cache is cleared completely."""

_sharing = False


def begin_sharing() -> None:
    """Turn on caching for all `memoized` functions for the rest of this process."""
    global _sharing
    _sharing = True


def shared(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a pure function to cache its results once memoization is enabled.

    Exceptions are not cached.
    """
    return sharing(ANSWERS_MAX)(function)


def sharing(answers_max: int) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator like `memoized` that caches at most `results_max` results, for large values."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        answers: dict[Any, T] = {}

        @wraps(function)
        def call(*arguments: P.args, **named: P.kwargs) -> T:
            if not _sharing or named:
                return function(*arguments, **named)
            found = answers.get(arguments, answers)
            if found is not answers:
                return found  # type: ignore[return-value]
            answer = function(*arguments, **named)
            if len(answers) >= answers_max:
                answers.clear()
            answers[arguments] = answer
            return answer

        return call

    return decorate
