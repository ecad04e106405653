"""What masters and executors tell of a service: who may master it, how its replicas fare, and where they are.

Soft knowledge: it is never a record, and expires.
"""

from __future__ import annotations

import enum
from typing import Annotated

import msgspec
from msgspec import Meta

from colla.model.ids import NodeId, ReplicaId, ServiceId
from colla.model.service import EPOCH_MAX

TERM_MAX = 2**53
"""No group holds so many elections; whoever claims more terms is not believed."""
TERM_HONEST_MAX = 2**40
"""An election every millisecond would take 34 years to get here: above it somebody has lied."""


class Ballot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The totally ordered right to master one service: (epoch, term, proximity, node id), compared in that order.

    `epoch` is that of the activation, which the service's owner signed: whatever terms were claimed before, a new activation
    is above them all.
    """

    epoch: Annotated[int, Meta(ge=0, le=EPOCH_MAX)]
    term: Annotated[int, Meta(ge=0, le=TERM_MAX)]
    proximity: Annotated[int, Meta(ge=0)]
    node: NodeId

    @property
    def excessive(self) -> bool:
        """Whether only a lie can have led to its term: nobody claims above it, a new activation outranks it."""
        return self.term > TERM_HONEST_MAX

    def next(self, proximity: int, node: NodeId) -> Ballot:
        """The ballot of the next term for that node. Not higher than this one only where a liar used all terms up."""
        return Ballot(self.epoch, min(self.term + 1, TERM_MAX), proximity, node)


def first_ballot(epoch: int) -> Ballot:
    """Nobody's: below all ballots of that activation, and above all of those before."""
    return Ballot(epoch, 0, 0, NodeId(b""))


NO_BALLOT = first_ballot(0)


class ReplicaPhase(enum.StrEnum):
    """Where a replica is in its life, as its executor knows it."""

    PREPARING = "preparing"
    STARTING = "starting"
    READY = "ready"
    UNHEALTHY = "unhealthy"
    DRAINING = "draining"
    STOPPING = "stopping"
    FAILED = "failed"


class Replica(msgspec.Struct, frozen=True, array_like=True):
    """One replica as its executor reports it. `version` is that of the specification it runs."""

    id: ReplicaId
    service: ServiceId
    node: NodeId
    version: int
    phase: ReplicaPhase
    detail: str = ""


class Location(msgspec.Struct, frozen=True, array_like=True):
    """Where one live replica of a service can be reached now."""

    service: ServiceId
    replica: ReplicaId
    node: NodeId
