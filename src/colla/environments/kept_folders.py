"""Where the program of the process environment finds what it keeps, and what its follower is told.

| kept | the program finds it | it begins as |
| --- | --- | --- |
| `/app`, `/app/media` | in its own folder, which is a writable copy of the deployed one then | deployed (`bridge.laying`) |
| `/home`, `/home/.x` | in `$HOME` | empty |
| any other, as `/data` | there; without bubblewrap only by `$COLLA_DATA` | `data/` of the deployed folder, if that has one |

Invariant: what is mounted into a sandbox is a real folder below the root, whatever an earlier program has left there.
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
"""In the sandbox, for the follower."""
SHOWN_AS: Final = {APP: sandbox.APP, HOME: f"{sandbox.SCRATCH}/home"}
TAKEN: Final = ("/usr", "/etc", "/proc", "/sys", "/dev", "/run", "/tmp", "/.colla", "/.colla-ready", sandbox.SCRATCH, sandbox.PACKAGES, *sandbox.SYSTEM_FOLDERS)  # fmt: skip
FOLLOWER_MEMORY_BYTES: Final = 128 << 20
FOLLOWER_PROCESSES: Final = 3
"""It shares the limits of its program, which are so much wider for it and the bridge's threads."""


def limits_of(spec: ReplicaSpec) -> Limits:
    """What holds for all that runs for the replica."""
    limits = spec.specification.limits
    if not spec.kept:
        return limits
    return msgspec.structs.replace(
        limits,
        memory_bytes=limits.memory_bytes + FOLLOWER_MEMORY_BYTES,
        processes=limits.processes + FOLLOWER_PROCESSES,
    )


class KeptFolders:
    """Of one replica that keeps something; `inside`: in bubblewrap."""

    def __init__(self, spec: ReplicaSpec, inside: bool) -> None:
        self.keeps = spec.specification.keeps or Keeps()
        self._root, self._artifact, self._inside = Path(spec.kept), check_artifact(spec.artifact), inside
        self.places = [place_of(folder) for folder in self.keeps.folders]
        tops = {top if (top := place.partition("/")[0]) in SHOWN_AS else place for place in self.places}
        self.tops = sorted(top for top in tops if not any(top.startswith(f"{other}/") for other in tops))
        """What the program may write to: its whole folder, or its whole home, if anything in it is kept."""

    def check(self) -> None:
        """Raise `EnvironmentFault` if one of them cannot be kept."""
        taken = [*map(Path, TAKEN), *(sandbox.interpreter_folders() if self._inside else ())]
        for folder in (Path("/", top) for top in self.tops if top not in SHOWN_AS):
            if any(folder.is_relative_to(other) or other.is_relative_to(folder) for other in taken):
                hint = "Let the program write elsewhere, as to /data, and keep that."
                raise fault(
                    "directory_not_owned", f"{folder} belongs to the computer, not to the program.", hint
                )

    def seen(self, place: str) -> str:
        """As the program finds it."""
        top, slash, rest = place.partition("/")
        return SHOWN_AS.get(top, f"/{top}") + slash + rest if self._inside else str(self._root / place)

    def take(self, held: ExitStack) -> int:
        """Make the folders. Whoever has the descriptor that is returned is the only one to run in them. Raises `OSError`."""
        lock = os.open(private_folder(self._root), os.O_RDONLY | os.O_DIRECTORY)
        held.callback(os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OSError("another copy of it still runs in the folders that it keeps") from None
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
        """See `Bubblewrap.arguments`."""
        own = [("--bind", self._root, ROOT), ("--ro-bind", self._artifact, DEPLOYED)]
        return own + [("--bind", self._root / top, self.seen(top)) for top in self.tops]

    @property
    def told(self) -> Kept:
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
