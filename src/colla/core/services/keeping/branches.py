"""Pure functions that compare diverged volume histories and decide which one survives.

A state is described by its `Lineage`. Two lineages are identical up to some ballot, of which they may have
different numbers of segments, and share nothing after it.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from colla.core.services.keeping.messages import REIGNS_MAX, Line, Reign, Standing
from colla.model.ids import NodeId


class Loss(msgspec.Struct, frozen=True):
    """The reason why a volume state is saved as a branch.

    If `needs_attention` is true, users are notified and the branch is kept until a user deletes it.
    """

    why: str
    answers: int
    matters: bool


def beyond(line: Line, other: Line) -> list[Reign]:
    """Return the ballot ranges in which `lineage` has writes that `other` lacks, newest first.

    In each returned range, `answers` counts only the responses that acknowledged those writes.
    """
    theirs = {reign.ballot: reign for reign in other}
    found = []
    for place in reversed(range(len(line))):
        reign, shared = line[place], theirs.get(line[place].ballot)
        since = shared.number if shared else line[place - 1].number if place else 0
        if reign.number > since:
            # Response counts travel in lease renewals, out of step with the segments, so cap them by the
            # segment numbers.
            answered = max(0, min(reign.answered, reign.number) - since)
            answers = max(1, reign.answers - (shared.answers if shared else 0))
            found.append(replace(reign, answers=min(answers, answered)))
        if shared:
            break
    return found


def outweighs(line: Line, other: Line) -> bool:
    """Return whether the state `lineage` should survive rather than `other`.

    The criteria, in order, are: a later forced failover, being a descendant, more acknowledged writes, and
    support from the tie-breaker node.
    """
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
    """Return whether `lineage` should survive a `newer` state although the volume is `consistent`.

    A newer state can lack confirmed writes only if a voter with an undetectably restored old disk helped to
    elect its primary.
    """
    return _weight(beyond(line, newer))[0] > 0 and outweighs(line, newer)


def _weight(reigns: list[Reign]) -> tuple[int, int]:
    return sum(one.answers for one in reigns if one.consistent), sum(one.answers for one in reigns)


def _with_first(line: Line, other: Line) -> int:
    """Return 1 if the lineage diverged with the tie-breaker's vote, -1 if without, and 0 if it only
    continued.
    """
    theirs = [reign.ballot for reign in other]
    parted = next((one for one in line if one.ballot > theirs[0] and one.ballot not in theirs), None)
    return 0 if parted is None else 1 if parted.with_first else -1


def _is_forgotten(line: Line, other: Line) -> bool:
    """Return whether `lineage` ended before the oldest ancestor that `other` still lists."""
    return len(other) == REIGNS_MAX and line[-1].ballot < other[0].ballot


def weightiest(promises: Mapping[NodeId, Standing], me: NodeId) -> NodeId:
    """Return the node whose state survives under `available` consistency. Ties go to `me`."""
    best = me
    for node in sorted(promises):
        if outweighs(promises[node].line, promises[best].line):
            best = node
    return best


def loss(line: Line, truth: Line) -> Loss | None:
    """Return what is lost if the state `lineage` is overwritten by `winner`, or None if it is an ancestor."""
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
        # A client can have seen these writes only if a restored old disk voted, which cannot be detected
        # here.
        return Loss("its last writes were not confirmed when another computer went on", 0, False)
    return Loss("it was written apart from the computers that went on", answers, bool(answers) or not related)
