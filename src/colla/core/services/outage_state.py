"""The soft state with which a master observes a service's availability. `outages` is its only writer."""

from __future__ import annotations

from math import inf

import msgspec

from colla.core.contract.time import Instant
from colla.model.availability import AvailabilitySpan
from colla.model.ids import NodeId
from colla.model.location import Replica


class OpenOutage(msgspec.Struct):
    """A period in which no replica of a service is known to serve.

    Attributes:
        since_ms: When it began (Unix time).
        start_ms: The start of its current span, which is later if the master was cut off in between.
        opened_s: When the master noticed it (boot clock).
        checked_s: When the master last looked for what prevents a start (boot clock).
        has_majority: Whether the master has verified that it is connected to most of the nodes.
        cut_off_s: When the master last saw only a minority of the nodes (boot clock).
        is_crash_loop: Whether a replica was ready in between.
        first_cause: Why it began, or "" while it is not known to be an incident.
        first_reason: The replica's own part of `first_cause`, if that is a failure.
        latest_cause: Why it continues, if that is another reason.
        is_silent: Whether a ready replica was on a node that had stopped responding.
        is_intended: Whether a replica reported that it stops because the service was deactivated.
        span: What has been recorded of it so far.
    """

    since_ms: int
    start_ms: int
    opened_s: float
    checked_s: float
    has_majority: bool = False
    cut_off_s: float = -inf
    is_crash_loop: bool = False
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
        inherited_ms: Since when the previous master had reported `serving`, until the service is up.
        previous_master: The master that this node replaced, until the service is up.
        spans: The latest observations, oldest first.
        last_outage: The latest outage that had a cause.
        failure: The replica that failed most recently.
        new_failures: How many replicas have failed since the last observation.
    """

    observed: Instant
    verified_ms: int
    serving: tuple[Replica, ...] = ()
    inherited_ms: int | None = None
    previous_master: NodeId = NodeId(b"")
    spans: list[AvailabilitySpan] = []
    outage: OpenOutage | None = None
    last_outage: OpenOutage | None = None
    failure: Replica | None = None
    new_failures: int = 0
