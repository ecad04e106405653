"""Which container services a Kubernetes cluster can run.

A service never names the `kubernetes` environment. It is a `container` service, and a node that contributes a
cluster instead of a container engine runs it there. Masters, executors and the environment all use the rules
of this module, so that a service is declined before placement and for the same reason everywhere.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from colla.model.service import Specification
from colla.model.service_ports import list_extra_ports

KUBERNETES: Final = "kubernetes"
PINNED_IMAGE: Final = re.compile(r"[a-z0-9][\w.:/-]{0,254}@sha256:[0-9a-f]{64}", re.ASCII)
"""A reference to an image in a registry by its digest."""


def choose_environment(specification: Specification, offered: Collection[str]) -> str:
    """Return the kind of environment that would run a service on a node that offers the kinds `offered`.

    The result is the service's own kind, offered or not, unless a cluster stands in for a container engine.
    """
    wanted = specification.environment
    return KUBERNETES if wanted == "container" and wanted not in offered and KUBERNETES in offered else wanted


def find_kubernetes_obstacle(specification: Specification) -> str:
    """Return why a cluster cannot run a service, as a clause for users, or "" if it can."""
    containers = specification.containers
    ports = list_extra_ports(specification)
    unsupported = {
        "services with a volume": specification.volume is not None,
        "apps with several containers, which expect an address for each": len(containers) > 1,
        "images that were built locally or come from a file, because it pulls them from their registry": (
            not PINNED_IMAGE.fullmatch(specification.image)
        ),
        "containers that mount the project's files": any(
            mount.kind == "content" for container in containers for mount in container.mounts
        ),
        "services with several ports or a UDP port": (
            len(ports) > (1 if containers else 0) or any(port.protocol == "udp" for port in ports)
        ),
        "scheduled jobs, workers or a release command": bool(
            specification.jobs or specification.workers or specification.release_command
        ),
        "services that call other services or use OpenID Connect": bool(
            specification.services_used or specification.oidc_redirects
        ),
    }
    found = next((what for what, applies in unsupported.items() if applies), "")
    return found and f"a Kubernetes cluster cannot run {found}"
