"""States that have parted: which descends from which, which of two stays, and what is kept of the other. Pure.

A state is known by its `Line`. Two lines are the same up to a ballot of which they may have more or less, and share nothing after it.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from colla.core.services.keeping.messages import REIGNS_MAX, Line, Reign, Standing
from colla.model.ids import NodeId


class Loss(msgspec.Struct, frozen=True):
    """Why a state is put aside. Only if it `matters` is a person told, and it stays until one drops it."""

    why: str
    answers: int
    matters: bool


def beyond(line: Line, other: Line) -> list[Reign]:
    """The reigns in which `line` has writes that `other` lacks, with the answers that followed those."""
    theirs = {reign.ballot: reign for reign in other}
    found = []
    for place in reversed(range(len(line))):
        reign, shared = line[place], theirs.get(line[place].ballot)
        since = shared.number if shared else line[place - 1].number if place else 0
        if reign.number > since:
            # Counts come by beats, later or earlier than the segments: the numbers say what they can be at most.
            answered = max(0, min(reign.answered, reign.number) - since)
            answers = max(1, reign.answers - (shared.answers if shared else 0))
            found.append(replace(reign, answers=min(answers, answered)))
        if shared:
            break
    return found


def outweighs(line: Line, other: Line) -> bool:
    """Whether `line` should stay rather than `other`: by a person's word, by descent, by answers, by the first seat."""
    if not line or not other:
        return bool(line)
    if line[-1].ballot.epoch != other[-1].ballot.epoch:
        return line[-1].ballot.epoch > other[-1].ballot.epoch
    mine, theirs = beyond(line, other), beyond(other, line)
    if not mine or not theirs:
        return bool(mine)
    if _is_forgotten(line, other) or _is_forgotten(other, line):
        return _is_forgotten(other, line)
    if _weight(mine) != _weight(theirs):
        return _weight(mine) > _weight(theirs)
    return any(_weight(mine)) and _with_first(line, other) > _with_first(other, line)


def was_passed_over(line: Line, newer: Line) -> bool:
    """Whether `line` should stay although writes are `consistent` and another state is newer. That lacks confirmed writes only
    if it was granted by an old disk of which nobody there could know.
    """
    return _weight(beyond(line, newer))[0] > 0 and outweighs(line, newer)


def _weight(reigns: list[Reign]) -> tuple[int, int]:
    return sum(one.answers for one in reigns if one.consistent), sum(one.answers for one in reigns)


def _with_first(line: Line, other: Line) -> int:
    """1 if it parted with the first seat, -1 if without, 0 if it only went on."""
    theirs = [reign.ballot for reign in other]
    parted = next((one for one in line if one.ballot > theirs[0] and one.ballot not in theirs), None)
    return 0 if parted is None else 1 if parted.with_first else -1


def _is_forgotten(line: Line, other: Line) -> bool:
    """Whether it ended before the oldest ancestor that `other` still names."""
    return len(other) == REIGNS_MAX and line[-1].ballot < other[0].ballot


def weightiest(promises: Mapping[NodeId, Standing], me: NodeId) -> NodeId:
    """Whose state stays where writes are `available`."""
    best = me
    for node in sorted(promises):
        if outweighs(promises[node].line, promises[best].line):
            best = node
    return best


def loss(line: Line, truth: Line) -> Loss | None:
    """What is lost when `line` gives way; None for an ancestor."""
    lost = beyond(line, truth)
    if not lost:
        return None
    answers, consistent = sum(one.answers for one in lost), all(one.consistent for one in lost)
    if not truth or line[-1].ballot.epoch != truth[-1].ballot.epoch:
        return Loss("a person let another computer take over", answers, True)
    if _is_forgotten(line, truth):
        return Loss("it is too old to tell whether the others have all of it", 0, not consistent)
    related = any(one.ballot == other.ballot for one in line for other in truth)
    if consistent and related and not answers and all(one.consistent for one in truth):
        # Only if an old disk has voted can somebody have been told; but here nobody knows whether one has.
        return Loss("its last writes were not confirmed when another computer went on", 0, False)
    return Loss("it was written apart from the computers that went on", answers, bool(answers) or not related)
