"""API routes that support the dashboard: login links and QR codes."""

from __future__ import annotations

from colla.access.doorkeeper import system_tells
from colla.client import types
from colla.model.errors import CollaError
from colla.node.api.routes import Call, Routes

CODE_BYTES_MAX = 2000
"""Longer text produces a QR code that phones cannot read from a screen."""

routes = Routes()


@routes.post("dashboard/login-link")
async def _entrance(call: Call[None]) -> types.EntranceReport:
    """Create a one-time dashboard login link for a browser that runs as another OS user."""
    return types.EntranceReport("", call.node.gateway.entrance(), not system_tells())


@routes.post("qr", "too_long")
async def _code(call: Call[types.CodeRequest]) -> types.CodeReport:
    """Render text as a QR code in the form of an SVG path."""
    # Imported here because the import is slow and nothing else needs it.
    import segno

    text = call.body.text
    if not 1 <= len(text.encode()) <= CODE_BYTES_MAX:
        raise CollaError("too_long", f"The text of a QR code must be 1 to {CODE_BYTES_MAX} bytes long.")
    rows = [bytes(row) for row in segno.make(text, micro=False, error="l").matrix_iter(border=4)]
    path = "".join(f"M{x} {y}h1v1h-1z" for y, row in enumerate(rows) for x, dark in enumerate(row) if dark)
    return types.CodeReport(len(rows), path)
