"""Asks a volume's primary how it captures changes, and turns what it reports into findings."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from colla.model.errors import CollaError
from colla.model.findings import Finding, Fix, warn_about_service
from colla.model.ids import NodeId, ServiceId
from colla.model.own_login import lacks_setup_marker, warn_about_setup
from colla.model.service import SignedSpecification, Specification
from colla.model.volume_layout import VolumeLayout
from colla.node.volumes.snapshots.rpc import SnapshotRequest, SnapshotResponse
from colla.node.volumes.snapshots.service import SnapshotService

CAPTURE_WAIT_S: Final = 2.0
UNSAVED_CODES: Final = ("over_limit", "unsaved_writes")
"""The findings for writes that exceed the volume's size, or the room on its nodes."""
CAPTURE_FIXES: Final = {
    "over_limit": (Fix("resize_volume"), Fix("discard_writes")),
    "unsaved_writes": (Fix("discard_writes"),),
    "no_room": (Fix("resize_volume"),),
    "freeze_failed": (Fix("redeploy"),),
    "outside_volume": (Fix("redeploy"),),
}
"""The fixes for each `SnapshotResponse.problem_code`. A sidecar or a peer may send any other code."""


async def fetch_capture_report(
    snapshots: SnapshotService, service: ServiceId, primary: NodeId
) -> SnapshotResponse:
    """Ask a volume's primary how it captures changes, and what it does not replicate.

    The result is empty if the primary does not answer in time. It answers only the service's owner.
    """
    if primary:
        with contextlib.suppress(CollaError, TimeoutError):
            async with asyncio.timeout(CAPTURE_WAIT_S):
                return await snapshots.call(primary, SnapshotRequest(service, "capture"))
    return SnapshotResponse()


def check_setup(name: str, specification: SignedSpecification, report: SnapshotResponse) -> list[Finding]:
    """Return a warning if the app `name` is `ready`, but the report shows that its copy keeps it closed."""
    is_closed = report.setup_marker is not None and lacks_setup_marker(specification, report.setup_marker)
    return [warn_about_setup(name)] if is_closed else []


def check_capture(name: str, specification: Specification, report: SnapshotResponse) -> list[Finding]:
    """Return a warning if the report about the service `name` has a problem."""
    if not (problem := report.problem.strip()):
        return []
    problem = VolumeLayout(specification).rewrite_message(problem)
    code = report.problem_code if report.problem_code in CAPTURE_FIXES else "capture_incomplete"
    is_full = code in (*UNSAVED_CODES, "no_room")
    hint = f"Delete files with `colla exec {name} -- rm FILE`." if is_full else ""
    return [warn_about_service(name, code, f"{name}: {problem}", *CAPTURE_FIXES.get(code, ()), hint=hint)]
