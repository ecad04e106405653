"""Diagnostics for `colla doctor`: problems of this node and of the group.

This module owns the list of corruption found on the local disk since the node started. Each finding is
reported once as a node event.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

from colla.client.types import DoctorLine
from colla.core.contract.effects import Notice
from colla.core.node import Core
from colla.core.presence.oddities import CLOCK_HINT, TWICE_HINT
from colla.model.errors import full_disk
from colla.model.ids import ObjectId, short
from colla.node.object_store import Damage, ObjectStore
from colla.node.replicas import Replicas
from colla.node.runner import now

DAMAGES_KEPT = 64
"""How many findings of each kind are kept. The log contains all of them."""
SERVED_PAUSE_S = 600.0
SERVED_SHARE = 0.001
"""The interval between verifications is extended so that they take at most this fraction of the time."""
DISK_HINT = "Replace the disk if this happens again."
DISK_FULL = DoctorLine(
    "problem",
    "disk",
    f"{full_disk().message} The node is read-only: it can locate services, but cannot change or start anything.",
    "Free some disk space. The node then recovers automatically.",
)


def findings(core: Core) -> list[DoctorLine]:
    """Return the problems that the core knows of: full disks, duplicate keys, clock skew, lost objects."""
    lines = [DISK_FULL] if core.own.disk_full else []
    for node in filter(core.setting.disk_full, core.setting.others()):
        text = f"The disk of {core.node_name(node)} is full, so that node starts no replicas."
        lines.append(DoctorLine("warning", "disk", text, "Ask its owner to free some disk space."))
    lines += [DoctorLine("problem", "key", text, TWICE_HINT) for text in core.presence.twins.twice(now())]
    for node, text in core.clocks.wrong(now()).items():
        lines.append(
            DoctorLine("problem" if node == core.identity.node else "warning", "clock", text, CLOCK_HINT)
        )
    for loss in map(core.repository.loss, core.repository.lost()[:DAMAGES_KEPT]):
        lines.append(DoctorLine("problem", "lost", loss.message, loss.hint))
    return lines


class Damages:
    """Records corruption on the local disk, in object store chunks and in the files of replicas."""

    def __init__(self, notify: Callable[[Notice], None]) -> None:
        self._notify = notify
        self._pieces: deque[Damage] = deque(maxlen=DAMAGES_KEPT)
        self._served: deque[ObjectId] = deque(maxlen=DAMAGES_KEPT)

    def found(self, damage: Damage) -> None:
        """Record that the object store has quarantined a corrupt chunk, and raise a node event."""
        self._pieces.append(damage)
        text = f"Chunk {short(damage.chunk)} on this disk is corrupt ({damage.why}). Run `colla doctor` for details."
        self._notify(Notice("chunk_corrupt", text))

    async def verify_served(self, replicas: Replicas) -> int:
        """Verify the files that replicas run from and return the number of corrupt artifacts."""
        damaged = await replicas.verify()
        for object_id in damaged:
            self._served.append(object_id)
            text = f"Files of object {short(object_id)} were modified on this disk. The replicas that use them are restarted."
            self._notify(Notice("replica_files_corrupt", text))
        return len(damaged)

    async def keep_verifying(self, replicas: Replicas) -> None:
        """Verify the files of replicas periodically. Runs until canceled."""
        took_s = 0.0
        while True:
            await asyncio.sleep(max(SERVED_PAUSE_S, took_s / SERVED_SHARE))
            began_s = time.monotonic()
            await self.verify_served(replicas)
            took_s = time.monotonic() - began_s

    def lines(self, core: Core, objects: ObjectStore) -> list[DoctorLine]:
        """Return one doctor check per recorded corruption, stating whether it has been repaired."""
        lines = []
        partial = {one.object for one in objects.list_objects() if not one.complete}
        for damage in self._pieces:
            of = core.repository.called(damage.objects[0]) if damage.objects else "no object"
            text = f"Chunk {short(damage.chunk)} of {of} was corrupt ({damage.why})"
            if objects.has_chunk(damage.chunk) or partial.isdisjoint(damage.objects):
                lines.append(DoctorLine("warning", "damage", f"{text}; it has been repaired or is no longer needed.", DISK_HINT))
            else:
                hint = f"If this node needs it, it is fetched from another node. {DISK_HINT}"
                lines.append(DoctorLine("problem", "damage", f"{text} and is missing.", hint))
        for object_id in self._served:
            text = (
                f"The files of {core.repository.called(object_id)} were modified on disk; its replica on this node was replaced."
            )
            lines.append(DoctorLine("warning", "damage", text, DISK_HINT))
        return lines
