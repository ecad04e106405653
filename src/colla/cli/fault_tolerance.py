"""Fetches the services' fault tolerance for `colla status` and `colla deploy`."""

from __future__ import annotations

from colla.api.types import FaultToleranceInfo
from colla.cli.command import CommandContext
from colla.client.client import Client
from colla.model.errors import CollaError


async def fetch_fault_tolerance(client: Client) -> tuple[FaultToleranceInfo, ...]:
    """Return the fault tolerance of the running services, or nothing if the node is too old to report it."""
    try:
        return await client.get_fault_tolerance()
    except CollaError as error:
        if error.code != "not_found":
            raise
        return ()


async def note_fault_tolerance(context: CommandContext, client: Client, service: str) -> None:
    """Print whether the service would survive the failure of a node, if it is running."""
    for report in () if context.out.json else await fetch_fault_tolerance(client):
        if report.service == service:
            context.out.note(" ".join(filter(None, (report.summary, report.guarantee_warning))))
