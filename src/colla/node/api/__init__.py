"""The route table of the local API, with one module per area.

The `routes` module defines what a route is and serves the table.
"""

from typing import Any, Final

from colla.node.api import (
    alerts,
    apps,
    audit,
    backups,
    dashboard,
    domains,
    fault_tolerance,
    health,
    jobs,
    local_node,
    members,
    messaging,
    monitoring,
    objects,
    public_relays,
    recovery,
    release_phase,
    removal,
    restore_points,
    services,
    switchover,
    tokens,
    upgrades,
    variables,
    volume_files,
    volume_size,
    volumes,
)
from colla.node.api.routes import ApiRoute

ROUTES: Final[tuple[ApiRoute[Any, Any], ...]] = (
    *local_node.routes,
    *members.routes,
    *removal.routes,
    *public_relays.routes,
    *tokens.routes,
    *domains.routes,
    *audit.routes,
    *upgrades.routes,
    *services.routes,
    *apps.routes,
    *release_phase.routes,
    *variables.routes,
    *jobs.routes,
    *fault_tolerance.routes,
    *health.routes,
    *switchover.routes,
    *monitoring.routes,
    *volumes.routes,
    *restore_points.routes,
    *backups.routes,
    *recovery.routes,
    *alerts.routes,
    *volume_size.routes,
    *volume_files.routes,
    *objects.routes,
    *messaging.routes,
    *dashboard.routes,
)
