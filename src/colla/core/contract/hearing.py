"""Event dispatch. A method declares what it handles with a decorator, such as `@handles(Offer)`.

The dispatch table of a node (`core/node.py`) is built from these declarations alone:

    input                            dispatched by the type of   handler arguments
    MessageReceived(peer, message)   the message                 peer, message, now
    TimerDue(timer, late_s)          the timer                   timer, late_s, now
    RequestReceived(id, request)     the request                 id, request, now
    any other or internal event      the event itself            its fields, now

Each message, timer and request has exactly one handler. Other events may have any number of handlers, which
run in the order in which the node lists its subsystems. A handler may return internal events
(`events.InternalEvent`). These are fully dispatched before the next subsystem sees the original event.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, TypeVar

from colla.core.contract.codec import Message, Timer
from colla.core.contract.events import Conclusion, Event, Request

Method = TypeVar("Method", bound=Callable[..., Any])
Table = dict[type, tuple[Callable[..., Any], ...]]
ONE_HEARS = (Message, Timer, Request)
ALL_HEAR = (Event, Conclusion)


def hears(*kinds: type) -> Callable[[Method], Method]:
    """Return a decorator that registers a subsystem's method as the handler of the given types."""

    def mark(method: Method) -> Method:
        vars(method)["hears"] = kinds
        return method

    return mark


@cache
def _hearing(room: type) -> tuple[str, ...]:
    """Return the names of the class's methods that are decorated with `handles`."""
    return tuple(name for name in dir(room) if hasattr(getattr(room, name), "hears"))


def table(rooms: Sequence[object]) -> Table:
    """Return a map from each message, timer, request and event type to its handlers, in subsystem order.

    Raises:
        TypeError: A message, timer or request has two handlers, or a handler names a type that cannot be
            dispatched.
    """
    found: Table = {}
    for room in rooms:
        of: type = type(room)
        for name in _hearing(of):
            for kind in getattr(getattr(type(room), name), "hears", ()):
                if not issubclass(kind, (*ONE_HEARS, *ALL_HEAR)):
                    raise TypeError(f"{type(room).__name__}.{name}: nobody can hear {kind.__name__}")
                if kind in found and issubclass(kind, ONE_HEARS):
                    raise TypeError(f"{type(room).__name__}.{name}: {kind.__name__} is heard by another")
                found[kind] = (*found.get(kind, ()), getattr(room, name))
    return found
