"""What the API asks about objects: placing copies, naming, removing names, counting copies.

Names are written as records and acknowledged like every write; copies are placed and counted by `copies`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from colla.core.contract.codec import Timer
from colla.core.contract.effects import Answer
from colla.core.contract.events import Change, PresenceChanged, Request
from colla.core.contract.hearing import hears
from colla.core.contract.setting import Setting
from colla.core.contract.time import Instant
from colla.core.contract.views import PresenceChange
from colla.core.objects.copies import (
    CopiesPlaced,
    CopyCounting,
    CopyPlacing,
    Holdings,
    PlacingProgress,
)
from colla.core.objects.names import Named, Names, clean_path, key_of, service_of, topic_of
from colla.core.objects.programs import Programs
from colla.core.objects.repository import DiskShares
from colla.core.records.spreading import Writes
from colla.model.contribution import AgentKind
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ObjectId, ServiceId
from colla.model.record import Key
from colla.model.service import Hidden


class PlaceObject(Request, frozen=True):
    """Put copies of an object that is on this node's disk onto repository agents. Answer: `ObjectPlaced`."""

    object: ObjectId
    size_bytes: int
    service: ServiceId | None = None
    """Whose program wrote it."""


class ObjectPlaced(msgspec.Struct, frozen=True):
    """`copies` repository agents hold the object durably, of `wanted`; `reasons` of those that do not."""

    copies: int
    wanted: int
    reasons: tuple[str, ...]
    holders: tuple[NodeId, ...] = ()


class NameObject(Change, frozen=True):
    """Let a path lead to an object. With `expected`: only if it leads there now (b"": nowhere). With `replace`: also
    if it is another member's. Answer: `ObjectNamed`.
    """

    named: Named
    expected: ObjectId | None = None
    replace: bool = False
    content_key: Hidden | None = None
    """What the object is sealed under, in hexadecimal digits, if the path is a service's."""


class RemoveName(Change, frozen=True):
    """Let a path lead nowhere; otherwise as `NameObject`. Answer: `ObjectNamed`."""

    path: str
    expected: ObjectId | None = None
    replace: bool = False


class ObjectNamed(msgspec.Struct, frozen=True):
    """What the path leads to is written on `copies` nodes, this one included."""

    path: str
    copies: int


class CountCopies(Request, frozen=True):
    """Who holds these objects? Answer: `CopiesFound`, after `query_timeout_s` at most."""

    objects: tuple[ObjectId, ...]


class CopiesFound(msgspec.Struct, frozen=True):
    """The present nodes that hold each object, this one included."""

    holders: dict[ObjectId, tuple[NodeId, ...]]


class PlaceDue(Timer, frozen=True):
    """An object has waited long enough for somebody who could keep it."""

    request: int


class ObjectRequests:
    """See the module."""

    def __init__(
        self,
        setting: Setting,
        holdings: Holdings,
        names: Names,
        placing: CopyPlacing,
        counting: CopyCounting,
        writes: Writes,
        shares: DiskShares,
        programs: Programs,
    ) -> None:
        self._programs = programs
        self._shares = shares
        self._holdings = holdings
        self._setting = setting
        self._config = setting.config.copies
        self._names = names
        self._placing = placing
        self._counting = counting
        self._writes = writes
        self._unplaced: dict[int, PlaceObject] = {}

    def progress(self, object_id: ObjectId) -> PlacingProgress | None:
        """How far the placing of this object is, if one is open."""
        return self._placing.progress(object_id)

    @hears(PlaceDue)
    def place_due(self, timer: PlaceDue, late_s: float, now: Instant) -> None:
        """Nobody came in time who could keep it."""
        if timer.request in self._unplaced:
            self._place(timer.request, self._unplaced.pop(timer.request), now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        if self._unplaced and not self._knows_nobody():
            for request_id, request in self._unplaced.items():
                self._place(request_id, request, now)
            self._unplaced.clear()

    # Requests.

    @hears(PlaceObject)
    def place(self, request_id: int, request: PlaceObject, now: Instant) -> None:
        """A node that just joined or started learns within a moment who is here: before that it would place nothing."""
        if not self._knows_nobody() or len(self._unplaced) >= self._setting.config.requests_pending_max:
            self._place(request_id, request, now)
            return
        self._unplaced[request_id] = request
        self._setting.outbox.wake_in(self._config.place_patience_s, PlaceDue(request_id), now)

    @hears(NameObject)
    def name(self, request_id: int, request: NameObject, now: Instant) -> None:
        """Raises as `Names.name` and `Programs.check`."""
        named = request.named
        items: list[tuple[Key, bytes]] = []
        if (service := service_of(named.path)) is not None:
            self._programs.check(service, clean_path(named.path))
            if request.content_key is None:
                raise CollaError(
                    "not_encrypted", "What a service keeps is sealed.", "Put it anew: `colla put`."
                )
            items, named = self._programs.seal(service, named, bytes.fromhex(request.content_key.text))
        items += self._names.name(named, self._setting.member(), request.expected, replace=request.replace)
        self._write(request_id, named.path, items, now)

    @hears(RemoveName)
    def remove_name(self, request_id: int, request: RemoveName, now: Instant) -> None:
        """Raises as `Names.remove`."""
        items = self._names.remove(
            request.path, self._setting.member(), request.expected, replace=request.replace
        )
        if (service := service_of(request.path)) is not None:
            self._programs.check(service, clean_path(request.path))
        self._write(request_id, request.path, items, now)

    @hears(CountCopies)
    def count(self, request_id: int, request: CountCopies, now: Instant) -> None:
        """Raises `CollaError("too_many")`."""
        if len(request.objects) > self._config.counted_per_request_max:
            raise CollaError("too_many", f"At most {self._config.counted_per_request_max} at a time.")
        self._counting.begin(
            request.objects, lambda holders, now: self._answer(request_id, CopiesFound(holders)), now
        )

    def _keeps_here(self, request: PlaceObject) -> bool:
        """Whether the group may count on the copy here: if it does not fit what the owner gives, it is on its way only."""
        gives = self._setting.own.contribution
        return (
            gives.carries(AgentKind.REPOSITORY)
            and self._shares.grant(self._setting.me, request.object, request.size_bytes, request.service)
            and self._holdings.claim(request.object, gives.disk_bytes)
        )

    def _write(self, request_id: int, path: str, items: Sequence[tuple[Key, bytes]], now: Instant) -> None:
        self._writes.answer(
            request_id, topic_of(key_of(path)), items, lambda copies: ObjectNamed(path, copies), now
        )

    def _knows_nobody(self) -> bool:
        """Whether there are other nodes and not one of them is known to be here: so it is just after a start."""
        others = len(self._setting.membership.nodes()) > 1
        return others and len(self._setting.presence.present()) <= 1

    def _place(self, request_id: int, request: PlaceObject, now: Instant) -> None:
        me = self._setting.me
        ranked = self._counting.ranked(request.object)
        wanted = min(self._config.copies, len(ranked))
        kept = [me] if me in ranked[:wanted] and self._keeps_here(request) else []
        candidates = [node for node in ranked if node not in kept and node != me]
        then = partial(self._placed, request_id, request)
        self._placing.begin(
            request.object, request.size_bytes, wanted, candidates, kept, (me,), then, now, request.service
        )

    def _placed(self, request_id: int, request: PlaceObject, placed: CopiesPlaced) -> None:
        holders = placed.holders
        me = self._setting.me
        if len(holders) < placed.wanted and me not in holders and self._keeps_here(request):
            # Others were nearer but could not: the copy from which all came is one as well.
            holders = (*holders, me)
        self._answer(request_id, ObjectPlaced(len(holders), placed.wanted, placed.reasons, holders))

    def _answer(self, request_id: int, result: Any) -> None:
        self._setting.outbox.put(Answer(request_id, result, unbarriered=True))
