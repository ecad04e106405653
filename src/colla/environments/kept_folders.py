"""Maps a volume's directories to the paths that a program of the process environment sees.

| volume path | where the program finds it | initial content |
| --- | --- | --- |
| `/app`, `/app/media` | its own directory, which is then a writable copy | the deployed files |
| `/home`, `/home/.x` | `$HOME` | empty |
| any other, such as `/data` | there; without bubblewrap, `$COLLA_DATA` | the deployed `data/`, if any |

Invariant: whatever an earlier program left behind, only real directories below the volume's root are mounted
into a sandbox.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from colla.environments import sandbox
from colla.environments.bridge.changes import APP, HOME, place_of
from colla.environments.bridge.escort import Kept
from colla.environments.protocol import ReplicaSpec
from colla.environments.runtime import check_artifact, fault, private_folder
from colla.model.service import Keeps, Limits

ROOT, DEPLOYED = "/run/colla/kept", "/run/colla/deployed"
"""The sandbox paths at which the capture sidecar finds the volume and the deployed files."""
SHOWN_AS: Final = {APP: sandbox.APP, HOME: f"{sandbox.SCRATCH}/home"}
TAKEN: Final = ("/usr", "/etc", "/proc", "/sys", "/dev", "/run", "/tmp", "/.colla", "/.colla-ready", sandbox.SCRATCH, sandbox.PACKAGES, *sandbox.SYSTEM_FOLDERS)  # fmt: skip
FOLLOWER_MEMORY_BYTES: Final = 128 << 20
FOLLOWER_PROCESSES: Final = 3
"""The sidecar shares the program's limits, which are raised by this much for it and the shim's threads."""


def limits_of(spec: ReplicaSpec) -> Limits:
    """Return the limits for all of a replica's processes, with room for the sidecar if it has a volume."""
    limits = spec.specification.limits
    if not spec.kept:
        return limits
    return msgspec.structs.replace(
        limits,
        memory_bytes=limits.memory_bytes + FOLLOWER_MEMORY_BYTES,
        processes=limits.processes + FOLLOWER_PROCESSES,
    )


class KeptFolders:
    """The volume directories of one stateful replica in the process environment."""

    def __init__(self, spec: ReplicaSpec, inside: bool) -> None:
        self.keeps = spec.specification.keeps or Keeps()
        self._root, self._artifact, self._inside = Path(spec.kept), check_artifact(spec.artifact), inside
        self.places = [place_of(folder) for folder in self.keeps.folders]
        tops = {top if (top := place.partition("/")[0]) in SHOWN_AS else place for place in self.places}
        self.tops = sorted(top for top in tops if not any(top.startswith(f"{other}/") for other in tops))
        """The writable roots. They include the whole application or home directory if any part is
        persistent.
        """

    def check(self) -> None:
        """Raise `EnvironmentCallError` if a volume path overlaps a system directory."""
        taken = [*map(Path, TAKEN), *(sandbox.interpreter_folders() if self._inside else ())]
        for folder in (Path("/", top) for top in self.tops if top not in SHOWN_AS):
            if any(folder.is_relative_to(other) or other.is_relative_to(folder) for other in taken):
                hint = "Make the program write to another directory, such as /data, and use that as its volume."
                raise fault(
                    "directory_not_owned", f"{folder} is a system directory and cannot be part of a volume.", hint
                )

    def seen(self, place: str) -> str:
        """Convert a path in the volume's file tree to the path at which the program sees it."""
        top, slash, rest = place.partition("/")
        return SHOWN_AS.get(top, f"/{top}") + slash + rest if self._inside else str(self._root / place)

    def take(self, held: ExitStack) -> int:
        """Create the volume's directories, and return a descriptor that holds an exclusive lock on them.

        Raises:
            OSError: Another replica holds the lock, or a directory cannot be created.
        """
        lock = os.open(private_folder(self._root), os.O_RDONLY | os.O_DIRECTORY)
        held.callback(os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError("another replica is still using its volume directories") from None
        for top in self.tops:
            path = self._root
            for name in top.split("/"):
                path /= name
                if path.is_symlink() or not path.is_dir():
                    path.unlink(missing_ok=True)
                private_folder(path)
        return lock

    @property
    def mounts(self) -> list[tuple[str, Path, str]]:
        """The volume's mounts for `Bubblewrap.arguments`, as (option, host path, sandbox path)."""
        own = [("--bind", self._root, ROOT), ("--ro-bind", self._artifact, DEPLOYED)]
        return own + [("--bind", self._root / top, self.seen(top)) for top in self.tops]

    @property
    def told(self) -> Kept:
        """The configuration of the replica's capture sidecar."""
        deployed = DEPLOYED if self._inside else str(self._artifact)
        seeded = [
            top
            for top in self.tops
            if top not in SHOWN_AS and (self._artifact / top).resolve() == self._artifact / top
        ]
        kept = Kept(
            root=ROOT if self._inside else str(self._root),
            folders=self.places,
            ignore=list(self.keeps.ignore),
            bytes_max=self.keeps.bytes_max,
            seeds={top: f"{deployed}/{top}" for top in seeded},
        )
        if APP in self.tops:
            kept["artifact"] = deployed
        return kept
