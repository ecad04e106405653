"""Routes about the group's page: how a browser gets in, and what only something drawn can show."""

from __future__ import annotations

from colla.access.doorkeeper import system_tells
from colla.client import types
from colla.model.errors import CollaError
from colla.node.api.routes import Call, Routes

CODE_BYTES_MAX = 2000
"""More makes a QR code that no telephone reads from a screen."""

routes = Routes()


@routes.post("dashboard/login-link")
async def _entrance(call: Call[None]) -> types.EntranceReport:
    """Get an address of the page that lets a browser in which does not run as the member."""
    return types.EntranceReport("", call.node.gateway.entrance(), not system_tells())


@routes.post("qr", "too_long")
async def _code(call: Call[types.CodeRequest]) -> types.CodeReport:
    """Draw a text as a QR code."""
    # Nobody else needs it, and it takes a while to import.
    import segno

    text = call.body.text
    if not 1 <= len(text.encode()) <= CODE_BYTES_MAX:
        raise CollaError("too_long", f"A code has 1 to {CODE_BYTES_MAX} bytes of text.")
    rows = [bytes(row) for row in segno.make(text, micro=False, error="l").matrix_iter(border=4)]
    path = "".join(f"M{x} {y}h1v1h-1z" for y, row in enumerate(rows) for x, dark in enumerate(row) if dark)
    return types.CodeReport(len(rows), path)
