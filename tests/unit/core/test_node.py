"""A node's dispatch table: which handlers receive an input, in which order, and where outcomes go."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from colla.core.contract.codec import Message, Timer
from colla.core.contract.effects import StoreCell
from colla.core.contract.events import Change, Persisted, Request, Resumed
from colla.core.contract.hearing import hears, table
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.sim.group import SimGroup

NOW = Instant(0.0, 0.0)


class Question(Message, frozen=True, tag="test?"):
    """A message that no real subsystem handles."""


class Room:
    """A subsystem that handles one message and one event."""

    def __init__(self) -> None:
        self.heard: list[object] = []

    @hears(Question)
    def asked(self, peer: object, message: Question, now: Instant) -> None:
        self.heard.append(message)

    @hears(Resumed)
    def resumed(self, gap_s: float, now: Instant) -> None:
        self.heard.append(gap_s)


class Confused:
    """A subsystem that declares a handler for a type that is not an input."""

    @hears(Outbox)
    def posted(self, now: Instant) -> None: ...


def test_one_hears_a_message_and_all_hear_an_event_in_their_order() -> None:
    first, second = Room(), Room()
    assert table([first])[Question] == (first.asked,)
    with pytest.raises(TypeError, match="Question is heard by another"):
        table([first, second])
    with pytest.raises(TypeError, match="nobody can hear Outbox"):
        table([Confused()])


def kinds(of: type) -> Iterator[type]:
    """Yield all subclasses that the core defines."""
    for kind in of.__subclasses__():
        if kind.__module__.startswith("colla.core."):
            yield kind
        yield from kinds(kind)


def test_whatever_rooms_say_ask_or_wait_for_is_heard() -> None:
    heard = table(SimGroup(1)[0].core.rooms)
    unheard = [kind for of in (Message, Timer, Request) for kind in kinds(of) if kind not in heard]
    assert unheard == [Change]


def test_an_outcome_goes_to_who_asked_once() -> None:
    outbox, told = Outbox(1), []

    def stored(outcome: Any, now: Instant) -> None:
        told.append(outcome)

    asked, other = outbox.persist(StoreCell("a", b""), then=stored), outbox.persist(StoreCell("b", b""))
    assert outbox.asker(Persisted(other)) is None
    assert outbox.asker(Persisted(asked)) == stored
    assert outbox.asker(Persisted(asked)) is None
    assert Outbox(2).asker(Persisted(asked)) is None, "a start later nobody has asked"
