"""Translates a Compose file into one service, whose replicas are pods of containers (decision 0055).

The input follows compose-spec.io, with Coolify's extensions.

- `context.py`: the inputs besides the file, the collected errors, and parsers for scalar values.
- `variables.py`: variable interpolation, and which values become secrets.
- `document.py`: merging files, with overrides, `include`, `extends` and profiles.
- `ports.py`: the ports, the main port and their URLs.
- `mounts.py`: volumes, configs and secret files.
- `bind_directories.py`: whether a mounted directory is code or data, and whether it has changed.
- `nested_keys.py`: the nested keys that have no effect.
- `containers.py`: one Compose service as one container.
- `kept_data.py`: what an installed app keeps when its template changes.
- `project.py`: the resulting specification, and the directory that is stored for it.

Nothing is silently ignored. A key that colla handles differently produces a note, and all unsupported keys
are reported together in one error.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

COMPOSE_NAMES: Final = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")


def find_compose(path: Path) -> Path | None:
    """Return the Compose file to deploy for `path`, or None if `path` is not a Compose project.

    A YAML file is returned as it is. A directory is searched for standard names such as compose.yaml, unless
    it has a colla.toml, which takes precedence.
    """
    if path.is_file():
        return path if path.suffix in (".yaml", ".yml") else None
    if (path / "colla.toml").exists():
        return None
    return next((path / name for name in COMPOSE_NAMES if (path / name).is_file()), None)
