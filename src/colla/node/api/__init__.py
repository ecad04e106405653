"""The route table of the local API, with one module per area.

The `routes` module defines what a route is and serves the table.
"""

from typing import Any, Final

from colla.node.api import (
    audit,
    communication,
    computer,
    data,
    meeting,
    members,
    objects,
    page,
    passes,
    services,
)
from colla.node.api.routes import Route

ROUTES: Final[tuple[Route[Any, Any], ...]] = (
    *computer.routes,
    *members.routes,
    *meeting.routes,
    *passes.routes,
    *audit.routes,
    *services.routes,
    *data.routes,
    *objects.routes,
    *communication.routes,
    *page.routes,
)
