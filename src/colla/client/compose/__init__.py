"""Compose files (compose-spec.io, and Coolify's additions) read as one service of a group: a household of containers (decision 0055).

    reading.py     what is known beside the file, what is found wrong with it, and the small forms: sizes, times, flags
    variables.py   where values come from, and which become secrets
    document.py    from the files to one table of services: overrides, `include`, `extends`, profiles
    doors.py       ports, the front door, addresses
    mounts.py      volumes, configs, secrets as files
    containers.py  one service of the file as one container
    project.py     all of it as a specification, and the folder that is stored for it

Invariant: nothing is silently left out. What colla does in another way is a note; what it cannot give is refused, all in one list.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

COMPOSE_NAMES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")


def find_compose(path: Path) -> Path | None:
    """The Compose file that is meant by a file, or by a folder in which no colla.toml says something else."""
    if path.is_file():
        return path if path.suffix in (".yaml", ".yml") else None
    if (path / "colla.toml").exists():
        return None
    return next((path / name for name in COMPOSE_NAMES if (path / name).is_file()), None)
