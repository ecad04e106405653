"""Handlers for API requests about objects: placing and counting copies, and writing and removing names.

Names are records and are acknowledged like any other write. `copies` places and counts the copies.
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
    """Request to replicate a local object to repository agents. The response is `ObjectPlaced`."""

    object: ObjectId
    size_bytes: int
    service: ServiceId | None = None
    """The service that wrote the object, if any."""


class ObjectPlaced(msgspec.Struct, frozen=True):
    """The response to `PlaceObject`: `copies` of the `wanted` copies are durable, and `reasons` explain the
    rest.
    """

    copies: int
    wanted: int
    reasons: tuple[str, ...]
    holders: tuple[NodeId, ...] = ()


class NameObject(Change, frozen=True):
    """Request to bind a path to an object. The response is `ObjectNamed`.

    With `expected`, the path must currently point to that object (b"" means that it must not exist). With
    `replace`, another member's version may be overwritten.
    """

    named: Named
    expected: ObjectId | None = None
    replace: bool = False
    content_key: Hidden | None = None
    """The object's encryption key in hexadecimal. Required if the path belongs to a service."""


class RemoveName(Change, frozen=True):
    """Request to remove a path, with the same conditions as `NameObject`. The response is `ObjectNamed`."""

    path: str
    expected: ObjectId | None = None
    replace: bool = False


class ObjectNamed(msgspec.Struct, frozen=True):
    """The response when a change to `path` is durable on `copies` nodes, including this one."""

    path: str
    copies: int


class CountCopies(Request, frozen=True):
    """Request to find the nodes that store `objects`. `CopyCountResult` follows within `query_timeout_s`."""

    objects: tuple[ObjectId, ...]


class CopiesFound(msgspec.Struct, frozen=True):
    """The online nodes that store each object, including this node."""

    holders: dict[ObjectId, tuple[NodeId, ...]]


class PlaceDue(Timer, frozen=True):
    """Timer that ends a placement request's wait for other nodes to come online."""

    request: int


class ObjectRequests:
    """Handles API requests to place and count object copies and to write object names."""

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
        """Return the progress of the object's placement, or None if none is in progress."""
        return self._placing.progress(object_id)

    @hears(PlaceDue)
    def place_due(self, timer: PlaceDue, late_s: float, now: Instant) -> None:
        """Run a deferred placement although no other node came online in time."""
        if timer.request in self._unplaced:
            self._place(timer.request, self._unplaced.pop(timer.request), now)

    @hears(PresenceChanged)
    def presence_changed(self, changes: Sequence[PresenceChange], now: Instant) -> None:
        """Run the deferred placements once another node is online."""
        if self._unplaced and not self._knows_nobody():
            for request_id, request in self._unplaced.items():
                self._place(request_id, request, now)
            self._unplaced.clear()

    # Requests.

    @hears(PlaceObject)
    def place(self, request_id: int, request: PlaceObject, now: Instant) -> None:
        """Replicate an object. If no peer is known to be online yet, as after a start, wait briefly
        for one.
        """
        if not self._knows_nobody() or len(self._unplaced) >= self._setting.config.requests_pending_max:
            self._place(request_id, request, now)
            return
        self._unplaced[request_id] = request
        self._setting.outbox.wake_in(self._config.place_patience_s, PlaceDue(request_id), now)

    @hears(NameObject)
    def name(self, request_id: int, request: NameObject, now: Instant) -> None:
        """Write the record that binds a path to an object, and respond when it is durable.

        Raises:
            CollaError: An error of `ObjectNames.bind` or `ServiceObjects.check_write`, or `not_sealed` if a
                service's object has no key.
        """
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
        """Write the record that removes a path, and respond when it is durable.

        Raises as `ObjectNames.remove` does.
        """
        items = self._names.remove(
            request.path, self._setting.member(), request.expected, replace=request.replace
        )
        if (service := service_of(request.path)) is not None:
            self._programs.check(service, clean_path(request.path))
        self._write(request_id, request.path, items, now)

    @hears(CountCopies)
    def count(self, request_id: int, request: CountCopies, now: Instant) -> None:
        """Count the copies of the requested objects, and respond with their holders.

        Raises:
            CollaError: `too_many` if the request lists too many objects.
        """
        if len(request.objects) > self._config.counted_per_request_max:
            raise CollaError("too_many", f"At most {self._config.counted_per_request_max} at a time.")
        self._counting.begin(
            request.objects, lambda holders, now: self._answer(request_id, CopiesFound(holders)), now
        )

    def _keeps_here(self, request: PlaceObject) -> bool:
        """Count the local copy for the group if it fits in the contributed space, and return whether
        it does.
        """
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
        """Return whether the group has other nodes but none is known to be online, as is usual just after a
        start.
        """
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
            # Higher-ranked nodes could not store the object, so the local source copy counts instead.
            holders = (*holders, me)
        self._answer(request_id, ObjectPlaced(len(holders), placed.wanted, placed.reasons, holders))

    def _answer(self, request_id: int, result: Any) -> None:
        self._setting.outbox.put(Answer(request_id, result, unbarriered=True))
