"""The soft state with which a master observes a service's availability. `outages` is its only writer."""

from __future__ import annotations

import msgspec

from colla.core.contract.time import Instant
from colla.model.availability import AvailabilitySpan
from colla.model.ids import NodeId
from colla.model.location import Replica


class OpenOutage(msgspec.Struct):
    """A period in which no replica of a service is known to serve.

    Attributes:
        start_ms: When it began, or when `has_majority` last changed (Unix time).
        checked_s: When the master last looked for what prevents a start (boot clock).
        first_cause: Why it began, or "" while it is not known to be an incident.
        first_reason: The replica's own part of `first_cause`, if that is a failure.
        latest_cause: Why it continues, if that is another reason.
        is_silent: Whether a ready replica was on a node that had stopped responding.
        is_intended: Whether a replica reported that it stops because the service was deactivated.
        span: What has been recorded of it so far.
    """

    start_ms: int
    checked_s: float
    has_majority: bool
    first_cause: str = ""
    first_reason: str = ""
    latest_cause: str = ""
    failures: int = 0
    is_silent: bool = False
    is_intended: bool = False
    span: AvailabilitySpan | None = None


class AvailabilityState(msgspec.Struct):
    """What a master has observed of one service.

    Attributes:
        observed: The time of the last observation.
        verified_ms: Until when the service is known to have been up, or since when it is observed.
        serving: The replicas that were ready when the service was last up.
        previous_master: The master that this node replaced, until the service is up.
        spans: The latest observations, oldest first.
        last_outage: The latest outage that had a cause.
        failure: The replica that failed most recently.
        new_failures: How many replicas have failed since the last observation.
    """

    observed: Instant
    verified_ms: int
    serving: tuple[Replica, ...] = ()
    previous_master: NodeId = NodeId(b"")
    spans: list[AvailabilitySpan] = []
    outage: OpenOutage | None = None
    last_outage: OpenOutage | None = None
    failure: Replica | None = None
    new_failures: int = 0
