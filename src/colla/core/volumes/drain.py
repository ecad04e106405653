"""Lets a draining node move its programs with volumes one at a time.

Such a program is down from its stop until it has started on the next node. Programs that start together share
that node's processor and disk, so each of them would be down for as long as all of them need.

Invariant: a program that waits for its turn keeps running, and one move delays the next by at most
`start_slot_s`. The order affects only how long a service is interrupted, and never the safety of its data.

Source: Nomad's `migrate` block, with `max_parallel = 1` and `healthy_deadline`.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from colla.core.contract.context import Context
from colla.core.contract.time import Instant
from colla.model.ids import ServiceId
from colla.model.location import ReplicaLocation


class Move(msgspec.Struct, frozen=True):
    """A service whose program this node has stopped, and the boot clock time at which its turn ends."""

    service: ServiceId
    until_s: float


class ServiceLocator(Protocol):
    """The part of the user agent that learns where a service's replicas serve."""

    def watch(self, service: ServiceId, now: Instant) -> None: ...
    def locations(self, service: ServiceId) -> tuple[ReplicaLocation, ...]: ...


class DrainSequencer:
    """Decides which program a draining node may stop next."""

    def __init__(self, context: Context, locator: ServiceLocator) -> None:
        self._context = context
        self._locator = locator
        self._move: Move | None = None

    def get_moving_service(self, now: Instant) -> ServiceId | None:
        """Return the service whose turn it is, because no other node is known to serve it yet, or None."""
        move = self._move
        if move is None or now.boot_s >= move.until_s:
            return None
        has_moved = any(found.node != self._context.me for found in self._locator.locations(move.service))
        return None if has_moved else move.service

    def try_begin_move(self, service: ServiceId, now: Instant) -> bool:
        """Return whether the service's program may stop for its successor now. If so, its turn begins."""
        own = self._context.own
        if own.leaving or not own.contribution.draining:
            return True
        if (moving := self.get_moving_service(now)) is not None:
            return moving == service
        self._move = Move(service, now.boot_s + self._context.config.supervision.start_slot_s)
        self._locator.watch(service, now)
        return True
