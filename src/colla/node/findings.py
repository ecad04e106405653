"""What is wrong with this computer and the group, in the words of `colla doctor`.

Owns the damage that was found on this disk since the start. Invariant: each finding is told once as a notice.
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
"""Of each kind, the newest; the log has all."""
SERVED_PAUSE_S = 600.0
SERVED_SHARE = 0.001
"""What replicas run from is verified again after this pause, or a longer one, so that it takes this share of the time."""
DISK_HINT = "A disk that does this again should be replaced."
DISK_FULL = DoctorLine(
    "problem",
    "disk",
    f"{full_disk().message} colla only reads: it finds services, and changes and starts nothing.",
    "Free some space: colla node events that by itself.",
)


def findings(core: Core) -> list[DoctorLine]:
    """What the agents know to be wrong now."""
    lines = [DISK_FULL] if core.own.disk_full else []
    for node in filter(core.setting.disk_full, core.setting.others()):
        text = f"The disk of {core.node_name(node)} is full: it starts no copies."
        lines.append(DoctorLine("warning", "disk", text, "Ask its owner to free some space."))
    lines += [DoctorLine("problem", "key", text, TWICE_HINT) for text in core.presence.twins.twice(now())]
    for node, text in core.clocks.wrong(now()).items():
        lines.append(
            DoctorLine("problem" if node == core.identity.node else "warning", "clock", text, CLOCK_HINT)
        )
    for loss in map(core.repository.loss, core.repository.lost()[:DAMAGES_KEPT]):
        lines.append(DoctorLine("problem", "lost", loss.message, loss.hint))
    return lines


class Damages:
    """What rotted here: pieces in the store, and the files that replicas run from."""

    def __init__(self, notify: Callable[[Notice], None]) -> None:
        self._notify = notify
        self._pieces: deque[Damage] = deque(maxlen=DAMAGES_KEPT)
        self._served: deque[ObjectId] = deque(maxlen=DAMAGES_KEPT)

    def found(self, damage: Damage) -> None:
        """The store put a piece aside."""
        self._pieces.append(damage)
        text = f"The piece {short(damage.chunk)} on this disk is damaged ({damage.why}); `colla doctor` tells more."
        self._notify(Notice("chunk_corrupt", text))

    async def verify_served(self, replicas: Replicas) -> int:
        """Read what replicas run from; how many of these copies were damaged."""
        damaged = await replicas.verify()
        for object_id in damaged:
            self._served.append(object_id)
            text = f"Files of the object {short(object_id)} changed on this disk: replicas that ran from them start anew."
            self._notify(Notice("replica_files_corrupt", text))
        return len(damaged)

    async def keep_verifying(self, replicas: Replicas) -> None:
        """Now and then, until it is cancelled."""
        took_s = 0.0
        while True:
            await asyncio.sleep(max(SERVED_PAUSE_S, took_s / SERVED_SHARE))
            began_s = time.monotonic()
            await self.verify_served(replicas)
            took_s = time.monotonic() - began_s

    def lines(self, core: Core, objects: ObjectStore) -> list[DoctorLine]:
        """One for each, with what has become of it."""
        lines = []
        partial = {one.object for one in objects.list_objects() if not one.complete}
        for damage in self._pieces:
            of = core.repository.called(damage.objects[0]) if damage.objects else "no object"
            text = f"The piece {short(damage.chunk)} of {of} was damaged ({damage.why})"
            if objects.has_chunk(damage.chunk) or partial.isdisjoint(damage.objects):
                lines.append(DoctorLine("warning", "damage", f"{text}; it is missed no more.", DISK_HINT))
            else:
                hint = f"It is fetched from whoever has it, where it is needed here. {DISK_HINT}"
                lines.append(DoctorLine("problem", "damage", f"{text} and is missing.", hint))
        for object_id in self._served:
            text = (
                f"The files of {core.repository.called(object_id)} had changed; its copy here was replaced."
            )
            lines.append(DoctorLine("warning", "damage", text, DISK_HINT))
        return lines
