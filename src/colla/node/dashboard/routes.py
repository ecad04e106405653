"""The routes of the local API that the dashboard may call, as `METHOD PATH`.

Invariants:

- No route accepts a command that runs outside a service's sandbox, or changes the upgrade policy. The only
  path on this computer that a route accepts is that of a backup repository.
- A route in `READ_ONLY_ROUTES` changes nothing and does not stream. The node that answers may belong to
  another member than the viewer, so the route returns only what every member may know: no secret, log line,
  message or file. `read_only.py` removes the rest.
"""

from __future__ import annotations

from typing import Final

READ_ONLY_ROUTES: Final = frozenset(
    {
        "GET status",
        "GET members",
        "GET events",
        "GET domains",
        "GET fault-tolerance",
        "GET trash",
        "GET services/{name}/uptime",
        "GET services/{name}/why",
        "GET services/{name}/rollback",
        "GET services/{name}/volume",
        "GET services/{name}/jobs",
    }
)
"""The routes that a read-only dashboard may call too."""

ALLOWED_ROUTES: Final = READ_ONLY_ROUTES | {
    # Services
    "GET stats",
    "GET services/{name}/logs",
    "POST services/{name}/activate",
    "POST services/{name}/deactivate",
    "POST services/{name}/scale",
    "POST services/{name}/rollback",
    "POST services/{name}/restart",
    "GET services/{name}/release",
    "POST services/{name}/release/cancel",
    "POST services/{name}/owner",
    "POST services/{name}/name",
    "DELETE services/{name}",
    # Jobs
    "POST services/{name}/jobs/{job}",
    "DELETE services/{name}/jobs/{job}",
    "POST services/{name}/jobs/{job}/runs",
    "POST services/{name}/job-failover",
    # Variables and secrets
    "GET services/{name}/env",
    "POST services/{name}/env",
    "GET services/{name}/secrets",
    "POST services/{name}/secrets",
    "POST services/{name}/secret-values",
    "DELETE services/{name}/secrets/{secret}",
    # Domains
    "POST domains",
    "DELETE domains/{name}",
    "GET domains/{name}/checks",
    "DELETE domains/{name}/ports/{port}",
    "POST hosts",
    "DELETE hosts/{name}",
    "DELETE services/{name}/domains/{domain}",
    # Backups
    "GET backup-schedules",
    "POST services/{name}/backup-schedule",
    "DELETE services/{name}/backup-schedule",
    "POST services/{name}/backups",
    "POST backups/list",
    "POST backups/restore",
    # Files and messages
    "GET objects",
    "DELETE objects",
    "GET messages",
    "POST messages",
    "POST messages/read",
    # Deploy keys
    "GET services/{name}/deploy-keys",
    "POST services/{name}/deploy-keys",
    "DELETE services/{name}/deploy-keys/{id}",
    # Volumes
    "POST services/{name}/snapshots",
    "POST services/{name}/volume/resize",
    "POST services/{name}/volume/restore",
    "POST services/{name}/volume/clone",
    "POST services/{name}/volume/failover",
    "DELETE services/{name}/snapshots/{id}",
    # Members, invites and access tokens
    "POST members/{name}/role",
    "DELETE members/{name}",
    "DELETE nodes/{name}",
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
    "GET node/events",
    "GET environments",
    "POST contribute",
    "POST leave",
    "POST upgrade/accept",
}
"""Every route that the dashboard may call."""
