"""Risks: what a member accepts by dismissing a warning, and when that has become worse."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from colla.model.ids import MemberId

RiskKind = Literal[
    "no-spare",
    "latest-writes",
    "often-offline",
    "one-site",
    "no-backup",
    "nearby-backup",
    "relay",
    "no-sandbox",
    "no-podman",
    "one-address",
    "one-administrator",
    "no-recovery-file",
    "exposed-secrets",
    "unsaved-files",
    "concurrent-changes",
    "token-expiry",
    "new-node",
    "lost-service",
    "repaired-files",
    "new-port",
    "unused-name",
    "offered-service",
]
"""The names by which users dismiss warnings."""
EVENT_KINDS: Final[tuple[RiskKind, ...]] = ("new-node", "lost-service", "repaired-files", "new-port")
"""The kinds about past events. Each node has its own dismissals, so that an intruder cannot hide one."""


class RiskExtent(msgspec.Struct, frozen=True, array_like=True):
    """How bad a risk is.

    Attributes:
        level: Grows with the danger. Only levels of one kind and subject can be compared.
        former_nodes: How many nodes have left the group for good. A node that sleeps does not count.
    """

    level: int = 0
    former_nodes: int = 0

    def is_worse_than(self, accepted: RiskExtent) -> bool:
        """Return whether this exceeds `accepted` in any respect."""
        return self.level > accepted.level or self.former_nodes > accepted.former_nodes


class DismissibleRisk(msgspec.Struct, frozen=True):
    """One risk that a warning reports.

    Attributes:
        subject: Identifies the service, node or event. It is empty for the whole group.
        owner: The member who can accept the risk for all members, if any.
    """

    kind: RiskKind
    subject: bytes
    extent: RiskExtent = RiskExtent()
    owner: MemberId | None = None
