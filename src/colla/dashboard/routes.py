"""The routes of the local API that the dashboard may call, as `METHOD PATH`.

Invariants:

- No route accepts a path on this computer or a command that runs outside a service's sandbox, and none
  changes the upgrade policy.
- A route in `READ_ONLY_ROUTES` changes nothing. It returns no secret, log line, message or file, because the
  gateway of another member may relay it.
"""

from __future__ import annotations

from typing import Final

READ_ONLY_ROUTES: Final = frozenset(
    {
        "GET status",
        "GET members",
        "GET events",
        "GET node/events",
        "GET fault-tolerance",
        "GET trash",
        "GET services/{name}/why",
        "GET services/{name}/volume",
        "GET services/{name}/jobs",
    }
)
"""The routes that a read-only dashboard may call too."""

ALLOWED_ROUTES: Final = READ_ONLY_ROUTES | {
    # Services
    "GET services/{name}/logs",
    "POST services/{name}/activate",
    "POST services/{name}/deactivate",
    "POST services/{name}/scale",
    "POST services/{name}/rollback",
    "POST services/{name}/secrets",
    "POST services/{name}/owner",
    "DELETE services/{name}",
    # Jobs
    "POST services/{name}/jobs/{job}",
    "DELETE services/{name}/jobs/{job}",
    "POST services/{name}/jobs/{job}/runs",
    "POST services/{name}/job-failover",
    # Volumes
    "POST services/{name}/volume/restore",
    "POST services/{name}/volume/clone",
    "POST services/{name}/volume/failover",
    "DELETE services/{name}/snapshots/{id}",
    # Members, invites and access tokens
    "GET invites",
    "POST invites",
    "DELETE invites/{id}",
    "POST connect-back",
    "POST qr",
    "GET tokens",
    "POST tokens",
    "DELETE tokens/{id}",
    # Alerts
    "GET alerts",
    "POST alerts",
    "POST alerts/{name}/test",
    "DELETE alerts/{name}",
    # This node
    "GET environments",
    "POST contribute",
    "POST leave",
    "POST upgrade/accept",
}
"""Every route that the dashboard may call."""
