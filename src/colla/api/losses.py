"""API types for what goes with a computer that fails, is removed, or leaves its group."""

from __future__ import annotations

from typing import Literal

import msgspec

LossKind = Literal[
    "volume",
    "writes",
    "snapshot",
    "objects",
    "backups",
    "administrator",
    "membership",
    "services",
    "alerts",
    "phones",
]


class Loss(msgspec.Struct, frozen=True):
    """One thing that would be lost, or would stop, without some nodes.

    Attributes:
        name: The name of the service, snapshot, member or node that it concerns. May be empty.
        text: The description for people.
        hint: How to avoid the loss. May be empty.
        is_permanent: Whether no other online node has what would be lost.
    """

    kind: LossKind
    name: str
    text: str
    hint: str = ""
    is_permanent: bool = False

    @property
    def key(self) -> str:
        """`KIND:NAME`, by which a request to leave accepts this loss."""
        return f"{self.kind}:{self.name}"


class LossQuery(msgspec.Struct, frozen=True):
    """A query for what goes with some nodes.

    Attributes:
        nodes: The names of nodes that fail together, separated by commas. If empty, this node leaves.
        force: It leaves by force, so include the data that it would otherwise be sure to hand over.
    """

    nodes: str = ""
    force: bool = False
