"""All that the local API can do: one `Route` each, in one module per area. `routes` says what that is, and serves them."""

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
