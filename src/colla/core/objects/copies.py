"""Copies of objects: which are here, who is asked to hold others, and how lost ones are remade.

Each object is kept by a few repository agents, chosen by rendezvous, those of distinct members first.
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
"""Who holds which object, this node included."""


class KeepCopy(Message, frozen=True, tag="keep?"):
    """Hold a copy of this object; `holders` have it. Answered by `CopyAnswer` with the same nonce once the copy
    is durable, or refused. `service`: whose program wrote it.
    """

    object: ObjectId
    size_bytes: int
    holders: tuple[NodeId, ...]
    nonce: int
    service: ServiceId | None = None


class CopyAnswer(Message, frozen=True, tag="keep!"):
    """The copy is durable (`kept`), or why it is not."""

    object: ObjectId
    nonce: int
    kept: bool
    reason: str = ""


class CopyProgress(Message, frozen=True, tag="keep.."):
    """The copy is on its way here (`done_bytes` of it, as far as is known): whoever asked need not give this node up."""

    object: ObjectId
    nonce: int
    done_bytes: int = 0


class CopyQuery(Message, frozen=True, tag="held?"):
    """Which of these objects do you hold?"""

    objects: tuple[ObjectId, ...]
    nonce: int


class CopiesHeld(Message, frozen=True, tag="held!"):
    """Those that the answering node holds."""

    objects: tuple[ObjectId, ...]
    nonce: int


class KeepingDue(Timer, frozen=True):
    """Tell those who asked for copies that these are still on their way."""


class PlacingDue(Timer, frozen=True):
    """A placing has waited long enough for the nodes asked in this round, unless they were heard since."""

    nonce: int
    round: int


class CopyCheckDue(Timer, frozen=True):
    """Look after the copies; stale when `epoch` is not the newest."""

    epoch: int


class CopyCountDue(Timer, frozen=True):
    """Conclude the count of copies that `nonce` began."""

    nonce: int


class Holdings:
    """Which objects are on this node's disk, with their sizes in bytes.

    `remnants` are objects of which a part is here: a fetch did not end, or a chunk was found damaged. *Own* objects are
    here because somebody put or got them here: they take nothing of what the owner gives to the group, until the
    group counts on them. After a start all that is here counts as given.
    """

    def __init__(self, held: Iterable[tuple[ObjectId, int]], remnants: Iterable[ObjectId] = ()) -> None:
        self._sizes: dict[ObjectId, int] = dict(held)
        self.beside_bytes: Callable[[], int] = lambda: 0
        """What the seats of services that keep data take of the same disk."""
        self._remnants: dict[ObjectId, None] = dict.fromkeys(remnants)
        self._own: dict[ObjectId, None] = {}

    def holds(self, wanted: ObjectId) -> bool:
        return wanted in self._sizes

    def held(self) -> tuple[ObjectId, ...]:
        """All ids, sorted."""
        return tuple(sorted(self._sizes))

    def remnants(self) -> tuple[ObjectId, ...]:
        """Objects that are here in part, sorted."""
        return tuple(sorted(self._remnants))

    def bytes_given(self) -> int:
        """What objects and seats take of what the owner gives (shared chunks count once per object: an upper bound)."""
        return self.beside_bytes() + sum(size for held, size in self._sizes.items() if held not in self._own)

    def given(self) -> dict[ObjectId, int]:
        """The objects that take of what the owner gives, with their sizes."""
        return {held: size for held, size in self._sizes.items() if held not in self._own}

    def claim(self, object_id: ObjectId, given_bytes: int) -> bool:
        """Let a held object count as kept for the group, if that fits `given_bytes`; whether it does."""
        if object_id not in self._sizes:
            return False
        if object_id in self._own and self.bytes_given() + self._sizes[object_id] <= given_bytes:
            del self._own[object_id]
        return object_id not in self._own

    @hears(ObjectFetched)
    def fetched(self, request: int, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """Somebody here had it brought."""
        self.add(object_id, size_bytes)

    @hears(ObjectStored)
    def stored(self, object_id: ObjectId, size_bytes: int, now: Instant) -> None:
        """A member put it here."""
        self.add(object_id, size_bytes, own=True)

    @hears(ObjectForgotten)
    def forgotten(self, request: int, object_id: ObjectId, now: Instant) -> None:
        """It is gone from the disk."""
        self.remove(object_id)

    @hears(ObjectDamaged)
    def damaged(self, object_id: ObjectId, why: str, now: Instant) -> None:
        """Bytes of it are corrupt."""
        self.broke(object_id)

    @hears(RemnantLeft)
    def left(self, object_id: ObjectId, now: Instant) -> None:
        """Bringing it broke off."""
        self.broke(object_id)

    @hears(FetchFailed)
    def not_fetched(self, request: int, object_id: ObjectId, why: str, now: Instant) -> None:
        """Bringing it failed; something of it may be here."""
        if not self.holds(object_id):
            self.broke(object_id)

    def add(self, object_id: ObjectId, size_bytes: int, *, own: bool = False) -> None:
        """All of the object is here."""
        if not own:
            self._own.pop(object_id, None)
        elif object_id not in self._sizes:
            self._own[object_id] = None
        self._remnants.pop(object_id, None)
        self._sizes[object_id] = max(size_bytes, self._sizes.get(object_id, 0))

    def remove(self, object_id: ObjectId) -> None:
        """Nothing of it is here any more."""
        self._own.pop(object_id, None)
        self._remnants.pop(object_id, None)
        self._sizes.pop(object_id, None)

    def broke(self, object_id: ObjectId) -> None:
        """Not all of it is here (any more), but something may be."""
        self._sizes.pop(object_id, None)
        self._remnants[object_id] = None


class CopyPlacing:
    """Places copies of objects on repository agents. `is_present` tells who is here, `name` how people call a node.

    Transitions of one placing:

        -      place                           -> asked  the nearest repository agents
        asked  CopyAnswer: kept                -> asked  counted
        asked  CopyAnswer: refused             -> asked  the next candidate is asked
        asked  CopyProgress                    -> asked  that node gets more time
        asked  PlacingDue, silent for a moment -> asked  asked again: the question was lost, or it restarted
        asked  PlacingDue, silent for long     -> asked  given up, the next candidates are asked
        asked  a node is gone                  -> asked  neither asked nor counted, the next candidate is asked
        asked  a gone node is back             -> asked  the last candidate
        asked  enough are kept, or none is left to ask  -> -  concluded with the copies there are

    Invariants: who refused or was given up is not asked again; a placing concludes exactly once; at most `PLACINGS_MAX` are
    open. A copy on a node that died before the conclusion does not count. A reason begins with the name of who gave it: nobody
    speaks for others.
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
        """Place copies until `wanted` nodes hold one. `kept` hold one already; `candidates` are asked in order.

        `then` is told how it ended: at once when nobody has to be asked.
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
        """How far the placing of this object is, if one is open."""
        for placing in self._open.values():
            if placing.object == object_id:
                done = tuple(asked.done_bytes for asked in placing.asked.values())
                return PlacingProgress(len(placing.kept), placing.wanted, placing.size_bytes, done)
        return None

    def objects(self) -> tuple[ObjectId, ...]:
        """The objects of open placings, sorted."""
        return tuple(sorted(dict.fromkeys(placing.object for placing in self._open.values())))

    def remind(self) -> None:
        """Tell those who hold a copy already that it is still wanted, though nothing may refer to it yet."""
        for nonce, placing in self._open.items():
            for node in placing.kept:
                self._outbox.send(node, CopyQuery((placing.object,), nonce))

    @hears(CopyProgress)
    def progressed(self, peer: NodeId, message: CopyProgress, now: Instant) -> None:
        """A node that was asked is about it."""
        placing = self._open.get(message.nonce)
        asked = placing.asked.get(peer) if placing is not None else None
        if placing is not None and asked is not None and placing.object == message.object:
            asked.heard_s = now.boot_s
            asked.done_bytes = min(max(message.done_bytes, 0), placing.size_bytes)

    @hears(CopyAnswer)
    def answered(self, peer: NodeId, answer: CopyAnswer, now: Instant) -> None:
        """A repository agent answered."""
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
        """Those who are silent are asked again; those who have been for too long are given up."""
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
        """Neither wait for those who are gone nor count on them."""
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
        """Asking twice changes nothing there."""
        sources = tuple(dict.fromkeys((*placing.sources, *placing.kept)))
        self._outbox.send(node, KeepCopy(placing.object, placing.size_bytes, sources, nonce, placing.service))

    def _arm(self, nonce: int, placing: _Placing, now: Instant) -> None:
        """Wake when somebody may have to be asked again."""
        placing.round += 1
        self._outbox.wake_in(self._config.ask_again_s, PlacingDue(nonce, placing.round), now)


class CopiesPlaced(msgspec.Struct, frozen=True):
    """A placing is over: `holders` have durable copies (the asking node is not among them unless it was)."""

    object: ObjectId
    holders: tuple[NodeId, ...]
    wanted: int
    reasons: tuple[str, ...]


class PlacingProgress(msgspec.Struct, frozen=True):
    """How far a placing is: copies that are durable, of so many wanted; bytes of each one on its way."""

    kept: int
    wanted: int
    size_bytes: int
    done_bytes: tuple[int, ...]


class _Placing(msgspec.Struct):
    """One object on its way to its copies."""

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
    """Those who were asked or held a copy, and are not here now."""


class _Asked(msgspec.Struct):
    """A node that was asked: when it was last heard (or asked first), when it was asked last, and how far it is."""

    heard_s: float
    asked_s: float
    done_bytes: int = 0


class CopyCounting:
    """Which of the nodes that should hold objects do hold them? `ranked` gives the present repository agents, nearest first.

    A count asks each of the first ranked repository agents once, and concludes when all have answered or `query_timeout_s` is
    over. Invariants: it concludes exactly once; only those who were asked are counted; at most `counts_open_max` are open.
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
        """Begin a count; `then` is told who holds them: at once when there is nobody to ask, or too many are open."""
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
        """Somebody says what it holds of what it was asked about."""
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
        """There was time enough to answer."""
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
    """An open count, and whose answers are missing: how many of each node."""

    holders: dict[ObjectId, list[NodeId]]
    then: Callable[[Holders, Instant], None]
    missing: dict[NodeId, int]


class CopyKeeping:
    """Holds copies for others, within what the owner gives of the disk (`given_bytes`).

    Transitions of one object that was asked for:

        -                  KeepCopy, no room             -> -                 refused
        -                  KeepCopy, room                -> waiting, fetching  as there is a slot
        waiting            a slot is free                -> fetching
        waiting            KeepCopy, KeepingDue          -> waiting           one more asker; every asker is told
        fetching           KeepCopy, KeepingDue          -> fetching          one more asker; every asker is told
        waiting, fetching  ObjectFetched, ObjectStored   -> held              every asker is answered
        waiting, fetching  FetchFailed                   -> -                 every asker is refused
        held               KeepCopy                      -> held              answered at once
        -                  ObjectStored: put here        -> held
        held               given up, eliminated, damaged  -> -
        held               damaged                       -> waiting, fetching  a sound copy is sought

    Invariants: at most `fetches_at_once` fetches run; the others queue (bounded). What was promised and is not here yet
    counts against the owner's disk like what is; what the owner put here for the own use counts only once it is kept for
    others, which is refused when it does not fit.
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
        """Somebody wants a copy here."""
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
        """What is on its way here, sorted."""
        return tuple(sorted([*self._queue, *(one.object for one in self._fetching.values())]))

    @hears(KeepingDue)
    def due(self, timer: KeepingDue, late_s: float, now: Instant) -> None:
        """Tell those who wait that their copies are on their way."""
        self._telling = False
        for wanted in (*self._fetching.values(), *self._queue.values()):
            for peer, nonce in wanted.askers:
                self._outbox.send(
                    peer, CopyProgress(wanted.object, nonce, wanted.done_bytes), unbarriered=True
                )
        if self._fetching or self._queue:
            self._tell_later(now)

    def _fetched(self, event: Outcome, now: Instant) -> None:
        """A fetch ended, or goes on."""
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
    """An object that somebody asked this node to hold."""

    object: ObjectId
    size_bytes: int
    holders: tuple[NodeId, ...]
    askers: list[tuple[NodeId, int]]
    done_bytes: int = 0


class CopyRepair:
    """Remakes copies that were lost, and gives up those that are too many.

    Judged at every count of copies, by each node that holds the object or a part of it. `ranked` are the present repository
    agents, nearest first; the first `copies` of them should hold it:

        I am the first ranked holder (or nobody ranked holds it and I do), and too few hold it:
            fewer than `urgent_copies`               -> remade at once
            else, for `remake_after_s` without break -> remade, not faster than `remake_bytes_s`
        I need not hold it, all who should do:
            for `surplus_kept_s` without a break     -> my copy goes
        More is here than the owner gives (any more), to all or to its member:
            two who are ranked before me hold it,
            or `copies` others                       -> my copy goes at once
            else                                     -> a copy is made elsewhere at once
        I have a part of it, and should hold it or
            too few do                               -> healed: the rest is fetched from whoever has it

    Invariants: at most `remakes_at_once` remakes are open, one per object; a copy is given up only while others say that they
    hold the object, who by the same rules keep theirs: `copies` of them, or `urgent_copies` that are ranked before this node.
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
        """`excess_bytes`: by how much what is here is more than the owner gives; 0 or less when it is not."""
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
        """Which of the referenced objects to count now: those here, so many at a time, all in their turn."""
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
        """Act on a count; returns the objects of which a part is here and the whole should be. Scarce ones first."""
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
        """Whether the part that is here should become a whole."""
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
            # Until it is gone (it may be in use) it goes on to be counted.
            self._surplus_since_s[one.object] = now.boot_s
            self._outbox.put(ForgetObject(self._outbox.new_id(), one.object))

    def _move_away(self, one: Counted, now: Instant) -> None:
        """The owner gives less than what is here: the copy goes as soon as others have it."""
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
        """Have copies made. What is missing after that is seen at the next count."""
        self._remaking[one.object] = None
        self._placing.begin(
            one.object, one.size_bytes, wanted, candidates, holders, sources, self._placed, now
        )

    def _placed(self, placed: CopiesPlaced) -> None:
        del self._remaking[placed.object]

    def _spend(self, size_bytes: int, now: Instant) -> bool:
        """Take it from what may be remade without hurry; a large object leaves a debt that the others wait for."""
        elapsed_s = max(0.0, now.boot_s - self._budget_at_s)
        grown = self._budget_bytes + elapsed_s * self._config.remake_bytes_s
        self._budget_bytes = min(grown, self._config.remake_burst_bytes)
        self._budget_at_s = now.boot_s
        if self._budget_bytes <= 0:
            return False
        self._budget_bytes -= size_bytes
        return True


class Counted(msgspec.Struct, frozen=True):
    """One object as a count found it. `in_use`: a service runs from it, so that a copy too many may stay."""

    object: ObjectId
    size_bytes: int
    ranked: tuple[NodeId, ...]
    holders: tuple[NodeId, ...]
    in_use: bool
    beyond_share: bool = False


class Upkeep:
    """Forgets objects that nothing refers to, on every node: also on those that only put or ran them.

    What refers to an object: the existing services, the named objects, and whatever goes on with it here (a put that is not
    acknowledged, a copy on its way); the caller knows. Whoever asks about an object (`touch`) shows that something elsewhere
    will refer to it.

    Invariant: an object is forgotten only after it was unreferenced for `unreferenced_kept_s` without a break, so that what
    was just put has time to be named, and a rolling change to end. What is here of it in part goes alike.
    """

    def __init__(self, config: CopiesConfig, outbox: Outbox, holdings: Holdings) -> None:
        self._config = config
        self._outbox = outbox
        self._holdings = holdings
        self._since_s: dict[ObjectId, float] = {}

    def touch(self, object_id: ObjectId, now: Instant) -> None:
        """Somebody asked about the object: its time begins anew."""
        if object_id in self._since_s:
            self._since_s[object_id] = now.boot_s

    def look(self, referenced: Iterable[ObjectId], now: Instant) -> None:
        """Forget what has been unreferenced for long enough."""
        named = dict.fromkeys(referenced)
        here = (*self._holdings.held(), *self._holdings.remnants())
        unnamed = [held for held in here if held not in named]
        self._since_s = {held: self._since_s.get(held, now.boot_s) for held in unnamed}
        for held, since_s in list(self._since_s.items()):
            if now.boot_s - since_s >= self._config.unreferenced_kept_s:
                del self._since_s[held]
                self._outbox.put(ForgetObject(self._outbox.new_id(), held))
