"""Replication of objects: the local inventory, and placing, counting, repairing and deleting copies.

A few repository agents store each object. They are chosen by rendezvous hashing, preferring nodes of distinct
members.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

import msgspec

from colla.core.contract.bounds import CopiesConfig
from colla.core.contract.codec import Message, Timer
from colla.core.contract.effects import FetchObject, ForgetObject
from colla.core.contract.events import (
    FetchFailed,
    FetchProgressed,
    ObjectDamaged,
    ObjectFetched,
    ObjectForgotten,
    ObjectStored,
    Outcome,
    PresenceChanged,
    RemnantLeft,
)
from colla.core.contract.hearing import hears
from colla.core.contract.outbox import Outbox
from colla.core.contract.time import Instant
from colla.core.contract.views import PresenceChange
from colla.model.ids import NodeId, ObjectId, ServiceId, short

PLACINGS_MAX = 256
REASONS_MAX = 8
REASON_CHARS_MAX = 200
QUEUE_MAX = 1024
DISK_FULL = "the disk that this computer's owner gives is full"

Holders: TypeAlias = dict[ObjectId, tuple[NodeId, ...]]
"""Maps each object to the nodes that store it, including this node."""


class KeepCopy(Message, frozen=True, tag="keep?"):
    """Asks a node to fetch an object from `holders` and store a copy.

    The `StoreCopyResponse` with the same nonce follows when the copy is durable or rejected. `service` is the
    service that wrote the object, if any.
    """

    object: ObjectId
    size_bytes: int
    holders: tuple[NodeId, ...]
    nonce: int
    service: ServiceId | None = None


class CopyAnswer(Message, frozen=True, tag="keep!"):
    """Reports that the requested copy is durably `stored`, or gives the `reason` why it is not."""

    object: ObjectId
    nonce: int
    kept: bool
    reason: str = ""


class CopyProgress(Message, frozen=True, tag="keep.."):
    """Reports that a requested copy is still being fetched, so that the requester does not time out."""

    object: ObjectId
    nonce: int
    done_bytes: int = 0


class CopyQuery(Message, frozen=True, tag="held?"):
    """Asks a node which of these objects it stores."""

    objects: tuple[ObjectId, ...]
    nonce: int


class CopiesHeld(Message, frozen=True, tag="held!"):
    """Lists the objects of a `CopyQuery` that the sender stores."""

    objects: tuple[ObjectId, ...]
    nonce: int


class KeepingDue(Timer, frozen=True):
    """Timer to send `CopyProgress` to the nodes that wait for copies."""


class PlacingDue(Timer, frozen=True):
    """Timer to retry or time out the unanswered requests of one copy placement."""

    nonce: int
    round: int


class CopyCheckDue(Timer, frozen=True):
    """Timer to count the copies of the local objects. It is stale unless `epoch` is the latest."""

    epoch: int


class CopyCountDue(Timer, frozen=True):
    """Timer that ends the copy count identified by `nonce`."""

    nonce: int


class Holdings:
    """The inventory of objects on this node's disk, with their sizes in bytes.

    An object is *partial* after an interrupted fetch or when a chunk is corrupted. An object that a local
    user put or downloaded does not count against the contributed disk space until the group relies on that
    copy. After a restart, all objects count against it.
    """

    def __init__(self, held: Iterable[tuple[ObjectId, int]], remnants: Iterable[ObjectId] = ()) -> None:
        self._sizes: dict[ObjectId, int] = dict(held)
        self.beside_bytes: Callable[[], int] = lambda: 0
        """Returns the bytes that volume replicas use of the same contributed disk space."""
        self._remnants: dict[ObjectId, None] = dict.fromkeys(remnants)
        self._own: dict[ObjectId, None] = {}

    def holds(self, wanted: ObjectId) -> bool:
        """Return whether the complete object is on this node's disk."""
        return wanted in self._sizes

    def held(self) -> tuple[ObjectId, ...]:
        """Return the ids of all complete local objects, sorted."""
        return tuple(sorted(self._sizes))

    def remnants(self) -> tuple[ObjectId, ...]:
        """Return the ids of the objects that are only partly on this node's disk, sorted."""
        return tuple(sorted(self._remnants))

    def bytes_given(self) -> int:
        """Return how many bytes of the contributed disk space objects and volume replicas use.

        This is an upper bound, because a shared chunk counts once per object.
        """
        return self.beside_bytes() + sum(size for held, size in self._sizes.items() if held not in self._own)

    def given(self) -> dict[ObjectId, int]:
        """Return the objects that count against the contributed disk space, with their sizes in bytes."""
        return {held: size for held, size in self._sizes.items() if held not in self._own}

    def claim(self, object_id: ObjectId, given_bytes: int) -> bool:
        """Count a local object as a copy stored for the group, if it fits in `capacity_bytes`.

        Returns:
            Whether the object is stored and now counts for the group.
        """
        if object_id not in self._sizes:
            return False
        if object_id in self._own and self.bytes_given() + self._sizes[object_id] <= given_bytes:
            del self._own[object_id]
        return object_id not in self._own

    @hears(ObjectFetched)
    def fetched(self, request: int, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """Record a fetched object as stored for the group."""
        self.add(object_id, size_bytes)

    @hears(ObjectStored)
    def stored(self, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """Record an object that a local user stored. It does not count against the contributed space yet."""
        self.add(object_id, size_bytes, own=True)

    @hears(ObjectForgotten)
    def forgotten(self, request: int, object_id: ObjectId, now: Instant) -> None:
        """Remove a deleted object from the inventory."""
        self.remove(object_id)

    @hears(ObjectDamaged)
    def damaged(self, object_id: ObjectId, why: str, now: Instant) -> None:
        """Mark a corrupted object as partial."""
        self.broke(object_id)

    @hears(RemnantLeft)
    def left(self, object_id: ObjectId, now: Instant) -> None:
        """Mark an object whose download was interrupted as partial."""
        self.broke(object_id)

    @hears(FetchFailed)
    def not_fetched(self, request: int, object_id: ObjectId, why: str, now: Instant) -> None:
        """Mark an object as partial after a failed fetch, unless it is already complete."""
        if not self.holds(object_id):
            self.broke(object_id)

    def add(self, object_id: ObjectId, size_bytes: int, *, own: bool = False) -> None:
        """Record a complete object. With `own`, a new object does not count against the contributed space."""
        if not own:
            self._own.pop(object_id, None)
        elif object_id not in self._sizes:
            self._own[object_id] = None
        self._remnants.pop(object_id, None)
        self._sizes[object_id] = max(size_bytes, self._sizes.get(object_id, 0))

    def remove(self, object_id: ObjectId) -> None:
        """Remove an object from the inventory, whether it is complete or partial."""
        self._own.pop(object_id, None)
        self._remnants.pop(object_id, None)
        self._sizes.pop(object_id, None)

    def broke(self, object_id: ObjectId) -> None:
        """Record that at most a part of the object is on disk."""
        self._sizes.pop(object_id, None)
        self._remnants[object_id] = None


class CopyPlacing:
    """Asks repository agents to store copies of an object until there are enough.

    Transitions of one placement:
        -      place                                     -> asked  the highest-ranked repository agents
        asked  StoreCopyResponse: stored                 -> asked  the copy is counted
        asked  StoreCopyResponse: rejected               -> asked  the next candidate is tried
        asked  CopyProgress                              -> asked  that node's timeout is extended
        asked  CopyPlacementDue, short silence           -> asked  the request is resent
        asked  CopyPlacementDue, long silence            -> asked  timed out, the next candidates are tried
        asked  a node goes offline                       -> asked  it is dropped, the next candidate is tried
        asked  an offline node returns                   -> asked  it becomes the last candidate
        asked  enough copies, or no candidate is left    -> -      finished with the existing copies

    Invariants: a node that rejected or timed out is not tried again. A placement finishes exactly once, and
    at most `PLACEMENTS_MAX` are open. A copy on a node that went offline before the end does not count. Each
    reason is prefixed with the name of the node that gave it, so a node cannot impersonate another.
    """

    def __init__(
        self,
        config: CopiesConfig,
        outbox: Outbox,
        is_present: Callable[[NodeId], bool],
        name: Callable[[NodeId], str] = short,
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._is_present = is_present
        self._name = name
        self._open: dict[int, _Placing] = {}

    def begin(
        self,
        object_id: ObjectId,
        size_bytes: int,
        wanted: int,
        candidates: list[NodeId],
        kept: list[NodeId],
        sources: tuple[NodeId, ...],
        then: Callable[[CopiesPlaced], None],
        now: Instant,
        service: ServiceId | None = None,
    ) -> None:
        """Start placing copies of an object until `wanted` nodes store one.

        Args:
            candidates: The nodes to try, in order.
            holders: The nodes whose copies already count.
            sources: The nodes from which the object can be fetched.
            on_done: Called with the result, immediately if no request is needed.
        """
        nonce = self._outbox.new_id()
        placing = _Placing(object_id, size_bytes, wanted, sources, list(candidates), list(kept), {}, [], then)
        if len(self._open) >= PLACINGS_MAX:
            then(CopiesPlaced(object_id, tuple(kept), wanted, ("too many placings are open",)))
            return
        placing.service = service
        self._open[nonce] = placing
        self._advance(nonce, now)

    def progress(self, object_id: ObjectId) -> PlacingProgress | None:
        """Return the progress of the object's placement, or None if none is in progress."""
        for placing in self._open.values():
            if placing.object == object_id:
                done = tuple(asked.done_bytes for asked in placing.asked.values())
                return PlacingProgress(len(placing.kept), placing.wanted, placing.size_bytes, done)
        return None

    def objects(self) -> tuple[ObjectId, ...]:
        """Return the objects whose placement is in progress, sorted."""
        return tuple(sorted(dict.fromkeys(placing.object for placing in self._open.values())))

    def remind(self) -> None:
        """Query the holders in each open placement, so that they do not garbage-collect the still
        unreferenced copy.
        """
        for nonce, placing in self._open.items():
            for node in placing.kept:
                self._outbox.send(node, CopyQuery((placing.object,), nonce))

    @hears(CopyProgress)
    def progressed(self, peer: NodeId, message: CopyProgress, now: Instant) -> None:
        """Record a node's fetch progress and extend its timeout."""
        placing = self._open.get(message.nonce)
        asked = placing.asked.get(peer) if placing is not None else None
        if placing is not None and asked is not None and placing.object == message.object:
            asked.heard_s = now.boot_s
            asked.done_bytes = min(max(message.done_bytes, 0), placing.size_bytes)

    @hears(CopyAnswer)
    def answered(self, peer: NodeId, answer: CopyAnswer, now: Instant) -> None:
        """Count a stored copy or record the rejection, and continue the placement."""
        placing = self._open.get(answer.nonce)
        if placing is None or peer not in placing.asked or placing.object != answer.object:
            return
        del placing.asked[peer]
        if answer.kept:
            placing.kept.append(peer)
        else:
            placing.reasons.append(f"{self._name(peer)}: {answer.reason[:REASON_CHARS_MAX]}")
        self._advance(answer.nonce, now)

    @hears(PlacingDue)
    def due(self, timer: PlacingDue, late_s: float, now: Instant) -> None:
        """Resend the request to silent nodes, and replace those that have timed out."""
        placing = self._open.get(timer.nonce)
        if placing is None or placing.round != timer.round or not placing.asked:
            return
        silent_since_s = now.boot_s - self._config.put_timeout_s
        given_up = [node for node, asked in placing.asked.items() if asked.heard_s <= silent_since_s]
        for node in given_up:
            del placing.asked[node]
            placing.reasons.append(f"{self._name(node)}: no answer in time")
        asked_before_s = now.boot_s - self._config.ask_again_s
        for node, asked in placing.asked.items():
            if max(asked.heard_s, asked.asked_s) <= asked_before_s:
                asked.asked_s = now.boot_s
                self._ask(node, timer.nonce, placing)
        if not given_up:
            self._arm(timer.nonce, placing, now)
        else:
            self._advance(timer.nonce, now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        """Drop offline nodes from all open placements, and make returning nodes candidates again."""
        here = self._is_present
        for nonce, placing in list(self._open.items()):
            gone = [node for node in (*placing.asked, *placing.kept) if not here(node)]
            back = [node for node in placing.gone if here(node)]
            if gone or back:
                placing.asked = {node: asked for node, asked in placing.asked.items() if here(node)}
                placing.kept = [node for node in placing.kept if here(node)]
                placing.gone = [node for node in (*placing.gone, *gone) if not here(node)]
                placing.candidates += back
                self._advance(nonce, now)

    def _advance(self, nonce: int, now: Instant) -> None:
        placing = self._open[nonce]
        missing = placing.wanted - len(placing.kept) - len(placing.asked)
        chosen = placing.candidates[: max(0, missing)]
        del placing.candidates[: len(chosen)]
        for node in chosen:
            placing.asked[node] = _Asked(now.boot_s, now.boot_s)
            self._ask(node, nonce, placing)
        if placing.asked:
            if chosen:
                self._arm(nonce, placing, now)
            return
        del self._open[nonce]
        reasons = tuple(placing.reasons[:REASONS_MAX])
        placing.then(CopiesPlaced(placing.object, tuple(placing.kept), placing.wanted, reasons))

    def _ask(self, node: NodeId, nonce: int, placing: _Placing) -> None:
        """Send a `StoreCopyRequest`, which is idempotent."""
        sources = tuple(dict.fromkeys((*placing.sources, *placing.kept)))
        self._outbox.send(node, KeepCopy(placing.object, placing.size_bytes, sources, nonce, placing.service))

    def _arm(self, nonce: int, placing: _Placing, now: Instant) -> None:
        """Set the timer for the next retry."""
        placing.round += 1
        self._outbox.wake_in(self._config.ask_again_s, PlacingDue(nonce, placing.round), now)


class CopiesPlaced(msgspec.Struct, frozen=True):
    """The result of a copy placement. `holders` store durable copies, and `reasons` explain the failures.

    The requesting node is a holder only if it was one at the start.
    """

    object: ObjectId
    holders: tuple[NodeId, ...]
    wanted: int
    reasons: tuple[str, ...]


class PlacingProgress(msgspec.Struct, frozen=True):
    """The progress of a copy placement: the durable and wanted copies, and the bytes done of each
    transfer.
    """

    kept: int
    wanted: int
    size_bytes: int
    done_bytes: tuple[int, ...]


class _Placing(msgspec.Struct):
    """The state of one object's placement."""

    object: ObjectId
    size_bytes: int
    wanted: int
    sources: tuple[NodeId, ...]
    candidates: list[NodeId]
    kept: list[NodeId]
    asked: dict[NodeId, _Asked]
    reasons: list[str]
    then: Callable[[CopiesPlaced], None]
    round: int = 0
    service: ServiceId | None = None
    gone: list[NodeId] = []
    """Nodes that had a request or a copy and are now offline."""


class _Asked(msgspec.Struct):
    """An unanswered request to one node, with its last sign of life, its last resend and its progress."""

    heard_s: float
    asked_s: float
    done_bytes: int = 0


class CopyCounting:
    """Counts the copies of objects by querying the nodes that should store them.

    `ranked` returns the online repository agents for an object in rendezvous order. A count queries each of
    the first agents once, and ends when all have responded or after `query_timeout_s`.

    Invariants: a count ends exactly once, only queried nodes are counted, and at most `counts_open_max`
    counts are open.
    """

    def __init__(
        self,
        me: NodeId,
        config: CopiesConfig,
        outbox: Outbox,
        holdings: Holdings,
        ranked: Callable[[ObjectId], list[NodeId]],
    ) -> None:
        self._me = me
        self._config = config
        self._outbox = outbox
        self._holdings = holdings
        self.ranked = ranked
        self._open: dict[int, _Count] = {}

    def begin(
        self, objects: Sequence[ObjectId], then: Callable[[Holders, Instant], None], now: Instant
    ) -> None:
        """Start finding the nodes that store each of `objects`, and pass the result to `on_done`.

        The callback runs immediately, with only the local copies, if there is no node to query or too many
        counts are open.
        """
        nonce = self._outbox.new_id()
        count = _Count({one: [self._me] if self._holdings.holds(one) else [] for one in objects}, then, {})
        if len(self._open) < self._config.counts_open_max:
            self._ask(nonce, count)
        self._open[nonce] = count
        if count.missing:
            self._outbox.wake_in(self._config.query_timeout_s, CopyCountDue(nonce), now)
        else:
            self._conclude(nonce, now)

    @hears(CopiesHeld)
    def answered(self, peer: NodeId, answer: CopiesHeld, now: Instant) -> None:
        """Record which of the queried objects `peer` stores, and end the count after the last response."""
        count = self._open.get(answer.nonce)
        if count is None or peer not in count.missing:
            return
        for object_id in answer.objects[: self._config.objects_per_query_max]:
            holders = count.holders.get(object_id)
            if holders is not None and peer not in holders:
                holders.append(peer)
        count.missing[peer] -= 1
        if not count.missing[peer]:
            del count.missing[peer]
        if not count.missing:
            self._conclude(answer.nonce, now)

    @hears(CopyCountDue)
    def due(self, timer: CopyCountDue, late_s: float, now: Instant) -> None:
        """End a count that has timed out with the responses received so far."""
        if timer.nonce in self._open:
            self._conclude(timer.nonce, now)

    def _ask(self, nonce: int, count: _Count) -> None:
        questions: dict[NodeId, list[ObjectId]] = {}
        asked_max = self._config.copies + self._config.extra_asked
        for object_id in count.holders:
            for node in self.ranked(object_id)[:asked_max]:
                if node != self._me:
                    questions.setdefault(node, []).append(object_id)
        step = self._config.objects_per_query_max
        for node, objects in questions.items():
            for first in range(0, len(objects), step):
                self._outbox.send(
                    node, CopyQuery(tuple(objects[first : first + step]), nonce), unbarriered=True
                )
                count.missing[node] = count.missing.get(node, 0) + 1

    def _conclude(self, nonce: int, now: Instant) -> None:
        count = self._open.pop(nonce)
        count.then({one: tuple(holders) for one, holders in count.holders.items()}, now)


class _Count(msgspec.Struct):
    """An open count, with the number of outstanding responses per node."""

    holders: dict[ObjectId, list[NodeId]]
    then: Callable[[Holders, Instant], None]
    missing: dict[NodeId, int]


class CopyKeeping:
    """Fetches and stores copies at the request of other nodes, within the contributed `capacity_bytes`.

    Transitions of one requested object:
        -                  StoreCopyRequest, no space          -> -                  rejected
        -                  StoreCopyRequest, enough space      -> waiting, fetching  fetching if a slot is free
        waiting            a slot is free                      -> fetching
        waiting            StoreCopyRequest, CopyProgressDue   -> waiting            requester added; progress sent
        fetching           StoreCopyRequest, CopyProgressDue   -> fetching           requester added; progress sent
        waiting, fetching  ObjectFetched, ObjectStored         -> held               all requests succeed
        waiting, fetching  FetchFailed                         -> -                  all requests are rejected
        held               StoreCopyRequest                    -> held               immediate response
        -                  ObjectStored: put locally           -> held
        held               dropped, removed, corrupted         -> -
        held               corrupted                           -> waiting, fetching  an intact copy is fetched

    Invariants: at most `fetches_at_once` fetches run, and the others wait in a bounded queue. Pending copies
    count against the capacity like stored ones. An object that the owner stored for its own use counts only
    once it is stored for others, which is rejected if it does not fit.
    """

    def __init__(
        self, config: CopiesConfig, outbox: Outbox, holdings: Holdings, given_bytes: Callable[[], int]
    ) -> None:
        self._config = config
        self._outbox = outbox
        self._holdings = holdings
        self._given_bytes = given_bytes
        self._queue: dict[ObjectId, _Wanted] = {}
        self._fetching: dict[int, _Wanted] = {}
        self._telling = False

    def asked(self, peer: NodeId, ask: KeepCopy, now: Instant) -> None:
        """Handle a request to store a copy: confirm an existing one, queue a fetch, or reject the request."""
        if self._holdings.holds(ask.object):
            kept = self._holdings.claim(ask.object, self._given_bytes())
            self._outbox.send(peer, CopyAnswer(ask.object, ask.nonce, kept, "" if kept else DISK_FULL))
            return
        wanted = self._find(ask.object)
        if wanted is not None:
            if len(wanted.askers) < QUEUE_MAX and (peer, ask.nonce) not in wanted.askers:
                wanted.askers.append((peer, ask.nonce))
            return
        refusal = self._refusal(ask)
        if refusal:
            self._outbox.send(peer, CopyAnswer(ask.object, ask.nonce, False, refusal))
            return
        holders = ask.holders if peer in ask.holders else (*ask.holders, peer)
        self._queue[ask.object] = _Wanted(ask.object, ask.size_bytes, holders, [(peer, ask.nonce)])
        self._tell_later(now)
        self._pump()

    def wanted(self) -> tuple[ObjectId, ...]:
        """Return the objects that are queued or being fetched, sorted."""
        return tuple(sorted([*self._queue, *(one.object for one in self._fetching.values())]))

    @hears(KeepingDue)
    def due(self, timer: KeepingDue, late_s: float, now: Instant) -> None:
        """Send `CopyProgress` to every node that waits for a copy."""
        self._telling = False
        for wanted in (*self._fetching.values(), *self._queue.values()):
            for peer, nonce in wanted.askers:
                self._outbox.send(
                    peer, CopyProgress(wanted.object, nonce, wanted.done_bytes), unbarriered=True
                )
        if self._fetching or self._queue:
            self._tell_later(now)

    def _fetched(self, event: Outcome, now: Instant) -> None:
        """Record a fetch's progress, or respond to its requesters when it ends."""
        if isinstance(event, FetchProgressed):
            self._fetching[event.id].done_bytes = event.done_bytes
            return
        wanted = self._fetching.pop(event.id)
        why = event.why if isinstance(event, FetchFailed) else ""
        for peer, nonce in wanted.askers:
            self._outbox.send(peer, CopyAnswer(wanted.object, nonce, isinstance(event, ObjectFetched), why))
        self._pump()

    def _find(self, object_id: ObjectId) -> _Wanted | None:
        for wanted in self._fetching.values():
            if wanted.object == object_id:
                return wanted
        return self._queue.get(object_id)

    def _refusal(self, ask: KeepCopy) -> str:
        promised = sum(w.size_bytes for w in self._fetching.values())
        promised += sum(w.size_bytes for w in self._queue.values())
        if ask.size_bytes + promised + self._holdings.bytes_given() > self._given_bytes():
            return DISK_FULL
        if len(self._queue) >= QUEUE_MAX:
            return "too many objects are waiting"
        return ""

    def _tell_later(self, now: Instant) -> None:
        if not self._telling:
            self._telling = True
            self._outbox.wake_in(self._config.progress_interval_s, KeepingDue(), now)

    def _pump(self) -> None:
        while self._queue and len(self._fetching) < self._config.fetches_at_once:
            wanted = self._queue.pop(next(iter(self._queue)))
            request = self._outbox.new_id(self._fetched)
            self._fetching[request] = wanted
            self._outbox.put(FetchObject(request, wanted.object, wanted.holders))


class _Wanted(msgspec.Struct):
    """An object that other nodes requested this node to store."""

    object: ObjectId
    size_bytes: int
    holders: tuple[NodeId, ...]
    askers: list[tuple[NodeId, int]]
    done_bytes: int = 0


class CopyRepair:
    """Replaces lost copies of objects and deletes surplus ones.

    Every node that stores all or part of an object applies these rules after each count. The first `copies`
    online repository agents in rendezvous order should store the object.

    - Too few copies: the highest-ranked holder repairs them, or any holder if no ranked node has one. Below
      `urgent_copies` it acts at once. Otherwise it waits for `repair_after_s` and is limited to
      `repair_bytes_per_s`.
    - A surplus copy: it is deleted after all preferred nodes have stored the object for `surplus_kept_s`
      without interruption.
    - Over the contributed space or the member's share: the copy is deleted at once if `urgent_copies`
      higher-ranked nodes or `copies` other nodes store the object. Otherwise a copy is first placed
      elsewhere.
    - A partial copy: the rest is fetched if this node should store the object or there are too few copies.

    Invariants: at most `repairs_at_once` repairs are open, one per object. A copy is deleted only while
    enough other nodes report copies that the same rules make them keep.
    """

    def __init__(
        self,
        me: NodeId,
        config: CopiesConfig,
        outbox: Outbox,
        holdings: Holdings,
        placing: CopyPlacing,
        excess_bytes: Callable[[], int],
    ) -> None:
        """`excess_bytes` returns by how much disk use exceeds the contributed space, or at most 0 if it does
        not.
        """
        self._me = me
        self._config = config
        self._outbox = outbox
        self._holdings = holdings
        self._placing = placing
        self._excess_bytes = excess_bytes
        self._short_since_s: dict[ObjectId, float] = {}
        self._surplus_since_s: dict[ObjectId, float] = {}
        self._remaking: dict[ObjectId, None] = {}
        self._budget_bytes = config.remake_burst_bytes
        self._budget_at_s = float("-inf")
        self._next: ObjectId = ObjectId(b"")

    def window(self, referenced: Sequence[ObjectId]) -> list[ObjectId]:
        """Return the next batch of locally stored, referenced objects to count, in round-robin order."""
        here = [one for one in self._holdings.held() if one in referenced]
        here = sorted([*here, *(one for one in self._holdings.remnants() if one in referenced)])
        for since in (self._short_since_s, self._surplus_since_s):
            for gone in [one for one in since if one not in here]:
                del since[gone]
        if len(here) <= self._config.objects_counted_max:
            return here
        turned = [one for one in here if one > self._next] + [one for one in here if one <= self._next]
        chosen = turned[: self._config.objects_counted_max]
        self._next = chosen[-1]
        return chosen

    def judge(self, counted: Sequence[Counted], now: Instant) -> list[ObjectId]:
        """Repair, evict or delete copies according to a count, starting with the objects that have the
        fewest.

        Returns:
            The partial local objects that the caller should fetch completely.
        """
        to_heal = []
        excess_bytes = self._excess_bytes()
        for one in sorted(counted, key=lambda one: (len(one.holders), one.object)):
            if (excess_bytes > 0 or one.beyond_share) and not one.in_use and self._holdings.holds(one.object):
                excess_bytes -= one.size_bytes
                self._move_away(one, now)
                continue
            if self._is_surplus(one):
                self._give_up(one, now)
                continue
            self._surplus_since_s.pop(one.object, None)
            if self._holdings.holds(one.object):
                self._remake(one, now)
            elif self._me in one.ranked and self._is_wanted(one):
                to_heal.append(one.object)
        return to_heal

    def _is_wanted(self, one: Counted) -> bool:
        """Return whether the partial local copy should be completed."""
        wanted = min(self._config.copies, len(one.ranked))
        enough = sum(node in one.ranked for node in one.holders) >= wanted
        return self._me in one.ranked[: self._config.copies] or one.in_use or not enough

    def _is_surplus(self, one: Counted) -> bool:
        should = one.ranked[: self._config.copies]
        all_do = len(should) == self._config.copies and all(node in one.holders for node in should)
        return all_do and self._me not in should and not one.in_use

    def _give_up(self, one: Counted, now: Instant) -> None:
        self._short_since_s.pop(one.object, None)
        since_s = self._surplus_since_s.setdefault(one.object, now.boot_s)
        if now.boot_s - since_s >= self._config.surplus_kept_s:
            # The object may be in use, so it is counted until it is actually deleted.
            self._surplus_since_s[one.object] = now.boot_s
            self._outbox.put(ForgetObject(self._outbox.new_id(), one.object))

    def _move_away(self, one: Counted, now: Instant) -> None:
        """Free contributed space: delete the local copy if others suffice, or else first place copies
        elsewhere.
        """
        others = [node for node in one.ranked if node in one.holders and node != self._me]
        place = one.ranked.index(self._me) if self._me in one.ranked else len(one.ranked)
        before = sum(node in one.holders for node in one.ranked[:place])
        if before >= self._config.urgent_copies or len(others) >= self._config.copies:
            self._outbox.put(ForgetObject(self._outbox.new_id(), one.object))
        elif one.object not in self._remaking and len(self._remaking) < self._config.remakes_at_once:
            candidates = [node for node in one.ranked if node not in one.holders and node != self._me]
            wanted = min(self._config.copies, len(others) + len(candidates))
            sources = (*others, self._me)
            self._place(one, wanted, candidates, others, sources, now)

    def _remake(self, one: Counted, now: Instant) -> None:
        holders = [node for node in one.ranked if node in one.holders]
        wanted = min(self._config.copies, len(one.ranked))
        if len(holders) >= wanted or (holders and holders[0] != self._me):
            self._short_since_s.pop(one.object, None)
            return
        since_s = self._short_since_s.setdefault(one.object, now.boot_s)
        if one.object in self._remaking or len(self._remaking) >= self._config.remakes_at_once:
            return
        missing = wanted - len(holders)
        if len(holders) >= min(self._config.urgent_copies, len(one.ranked)):
            late = now.boot_s - since_s >= self._config.remake_after_s
            if not late or not self._spend(missing * one.size_bytes, now):
                return
        candidates = [node for node in one.ranked if node not in holders]
        sources = tuple(holders) or (self._me,)
        self._place(one, wanted, candidates, holders, sources, now)
        self._outbox.notify(
            "copies_remade", f"object {short(one.object)} had {len(holders)} of {wanted} copies"
        )

    def _place(
        self,
        one: Counted,
        wanted: int,
        candidates: list[NodeId],
        holders: list[NodeId],
        sources: tuple[NodeId, ...],
        now: Instant,
    ) -> None:
        """Start a placement. The next count detects copies that are still missing."""
        self._remaking[one.object] = None
        self._placing.begin(
            one.object, one.size_bytes, wanted, candidates, holders, sources, self._placed, now
        )

    def _placed(self, placed: CopiesPlaced) -> None:
        del self._remaking[placed.object]

    def _spend(self, size_bytes: int, now: Instant) -> bool:
        """Charge a token bucket for non-urgent repairs.

        A large object leaves a debt that delays later ones.
        """
        elapsed_s = max(0.0, now.boot_s - self._budget_at_s)
        grown = self._budget_bytes + elapsed_s * self._config.remake_bytes_s
        self._budget_bytes = min(grown, self._config.remake_burst_bytes)
        self._budget_at_s = now.boot_s
        if self._budget_bytes <= 0:
            return False
        self._budget_bytes -= size_bytes
        return True


class Counted(msgspec.Struct, frozen=True):
    """The result of counting one object's copies.

    `in_use` means that a service needs it, so a surplus copy stays.
    """

    object: ObjectId
    size_bytes: int
    ranked: tuple[NodeId, ...]
    holders: tuple[NodeId, ...]
    in_use: bool
    beyond_share: bool = False


class Upkeep:
    """Deletes unreferenced objects. It runs on every node, including those that only uploaded or ran them.

    The caller supplies the references: services, named objects, and local work such as unacknowledged uploads
    and pending copies. A query from another node (`touch`) indicates that a reference is about to appear.

    Invariant: a complete or partial object is deleted only after it has been unreferenced for
    `unreferenced_kept_s` without interruption. That leaves time to name a new object or finish a rolling
    update.
    """

    def __init__(self, config: CopiesConfig, outbox: Outbox, holdings: Holdings) -> None:
        self._config = config
        self._outbox = outbox
        self._holdings = holdings
        self._since_s: dict[ObjectId, float] = {}

    def touch(self, object_id: ObjectId, now: Instant) -> None:
        """Restart the grace period of an unreferenced object."""
        if object_id in self._since_s:
            self._since_s[object_id] = now.boot_s

    def look(self, referenced: Iterable[ObjectId], now: Instant) -> None:
        """Delete the local objects that have been missing from `referenced` for the whole grace period."""
        named = dict.fromkeys(referenced)
        here = (*self._holdings.held(), *self._holdings.remnants())
        unnamed = [held for held in here if held not in named]
        self._since_s = {held: self._since_s.get(held, now.boot_s) for held in unnamed}
        for held, since_s in list(self._since_s.items()):
            if now.boot_s - since_s >= self._config.unreferenced_kept_s:
                del self._since_s[held]
                self._outbox.put(ForgetObject(self._outbox.new_id(), held))
