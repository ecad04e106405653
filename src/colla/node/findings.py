"""What is wrong with this computer and the group, in the words of `colla doctor`."""

from __future__ import annotations

from colla.client.types import DoctorLine
from colla.core.node import Core
from colla.model.errors import full_disk

DISK_FULL = DoctorLine(
    "problem",
    "disk",
    f"{full_disk().message} Its node only reads: it finds services, and changes and starts nothing.",
    "Free some space: the node notices that by itself.",
)


def findings(core: Core) -> list[DoctorLine]:
    """What the agents know to be wrong now."""
    lines = [DISK_FULL] if core.own.disk_full else []
    for node in filter(core.setting.disk_full, core.setting.others()):
        text = f"The disk of {core.node_name(node)} is full: it starts no replicas."
        lines.append(DoctorLine("warning", "disk", text, "Ask its owner to free some space."))
    return lines
