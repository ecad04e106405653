"""Checks whether this node's limit on inotify watches suffices for the volumes that it stores.

A capture sidecar needs one watch per directory, and all programs of a user share the limit. A standby is
checked too, because it may become primary.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from colla.model.errors import CollaError
from colla.model.findings import Finding
from colla.node.volumes.volume_replica import VolumeReplica

LIMIT_FILE = Path("/proc/sys/fs/inotify/max_user_watches")
USABLE_SHARE = 0.8
"""The rest of the limit is left for growth and for the user's other programs."""


async def check_watch_limit(volume_replicas: Sequence[VolumeReplica]) -> list[Finding]:
    """Return a warning for `colla doctor` if the volumes have too many directories for the limit."""
    try:
        limit = int(LIMIT_FILE.read_text())  # noqa: ASYNC240 - the file is in memory
    except OSError:
        return []  # This system has no inotify, and runs no capture sidecar.
    if sum(one.head.totals.entries for one in volume_replicas) <= USABLE_SHARE * limit:
        return []
    try:
        directories = sum([await _count_directories(one) for one in volume_replicas])
    except CollaError as error:
        return [Finding("warning", "inotify", error.message, error.hint)]
    if directories <= USABLE_SHARE * limit:
        return []
    setting = f"fs.inotify.max_user_watches={1 << (2 * directories).bit_length()}"
    text = (
        f"The volumes on this node have {directories:,} directories, and inotify may watch {limit:,}. Beyond "
        "that limit, every response waits for a scan of all files."
    )
    hint = f"Run `sudo sysctl {setting}`, and add `{setting}` to /etc/sysctl.d/colla.conf."
    return [Finding("warning", "inotify", text, hint)]


async def _count_directories(volume_replica: VolumeReplica) -> int:
    return await volume_replica.run(lambda: volume_replica.store.count_directories())
