"""Who hears what. A method says it itself, `@hears(Offer)`, and the table of a node (`core/node.py`) is made of nothing else.

    what happens                     is heard by the type of   and the method is called with
    MessageReceived(peer, message)   the message               peer, message, now
    TimerDue(timer, late_s)          the timer                 timer, late_s, now
    Requested(id, request)           the request               id, request, now
    any other event; a conclusion    the event itself          its fields, now

Exactly one method hears each message, timer and request. Events and conclusions are heard by any number of rooms, in the order
in which the node names them. What a method returns are conclusions (`events.Conclusion`): all who hear them are told before
the next room hears of what led to them.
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
    """Mark the method of a room: it hears all of these kinds."""

    def mark(method: Method) -> Method:
        vars(method)["hears"] = kinds
        return method

    return mark


@cache
def _hearing(room: type) -> tuple[str, ...]:
    """The names of its methods that hear something."""
    return tuple(name for name in dir(room) if hasattr(getattr(room, name), "hears"))


def table(rooms: Sequence[object]) -> Table:
    """Which methods of these rooms hear what. Raises `TypeError` when two want what only one may hear, or nobody can."""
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
