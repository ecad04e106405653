"""Inspects a directory that a Compose file mounts, to decide whether it is source code.

A Compose file does not say whether a writable mount holds code or data. Treating code as data only delays an
update, and the user is warned about that. Treating data as code loses it. So every doubt means data.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from colla.files.source_files import walk
from colla.model.manifest import is_excluded

SCANNED_ENTRIES_MAX: Final = 5000
"""A directory with more entries than this is not plainly source code."""
_DATA_DIRECTORY_NAME: Final = re.compile(
    r"(?i)(data|(?<![a-z])(db|databases?|uploads?|media|storage|backups?|var/lib|conf|config|configs|etc|"
    r"settings|state|logs?|files|instance|home|work|workspace|notebooks?|plugins|themes|content|attachments?|"
    r"cache|tmp|temp|sessions?|writable|images|photos|pictures|documents|downloads?|dumps?|exports?|output|"
    r"reports?|results?|archives?|saves?|store|pages|wiki|notes|posts))(?![a-z])"
)
_CODE_FILE_NAME: Final = re.compile(
    r"(Docker|Container)file|.*\.(py|[cm]?[jt]sx?|php|rb|go|rs|java|c|cs|ex|lua|pl|vue|svelte|html|sh)"
)
_PROJECT_FILE_NAME: Final = re.compile(
    r".*\.(s?css|svg|ico|woff2?|h|lock|csproj|sql)|(README|LICENSE|CHANGELOG|requirements|tsconfig).*|Makefile"
    r"|Procfile|Gemfile|(package|package-lock|composer)\.json|(pyproject|Cargo)\.toml|go\.(mod|sum)|pom\.xml"
    r"|(docker-)?compose[\w.-]*\.ya?ml|\.(env(\.example)?|dockerignore|editorconfig|gitattributes|gitignore)"
)
"""Matches the files that accompany source code and that no running program writes."""


def has_entries(directory: Path) -> bool:
    """Return whether `directory` is one and is not empty. One that only a container may list is not."""
    try:
        return directory.is_dir() and any(directory.iterdir())
    except PermissionError:
        return True


def is_source_code(directory: Path, mounted_as: Sequence[str]) -> bool:
    """Return whether a directory plainly holds only source code.

    It must have code, nothing but code and project files, and no directory that is empty or named like data.

    Args:
        mounted_as: The paths of the directory in the Compose file and in the containers.
    """
    if any(map(_DATA_DIRECTORY_NAME.search, mounted_as)):
        return False
    found = walk(
        directory,
        lambda path: is_excluded(path) or path.split("/")[-1] == "node_modules",
        skip_unreadable=True,
    )
    entries = [entry.location for entry in itertools.islice(found, SCANNED_ENTRIES_MAX + 1)]
    files = [path for path in entries if not path.is_dir()]
    # SQL alone may be a dump, and an empty index page only prevents a directory listing.
    initializes_database = any("initdb" in target for target in mounted_as)
    code = (
        file
        for file in files
        if _CODE_FILE_NAME.fullmatch(file.name) or (initializes_database and file.suffix == ".sql")
    )
    # A directory with only hidden files, such as `.gitignore`, is a placeholder for data.
    in_use = {parent for path in files if not path.name.startswith(".") for parent in path.parents}
    return (
        len(entries) <= SCANNED_ENTRIES_MAX
        and any(file.stem != "index" or file.lstat().st_size for file in code)
        and all(
            _CODE_FILE_NAME.fullmatch(file.name) or _PROJECT_FILE_NAME.fullmatch(file.name) for file in files
        )
        and all(
            entry in in_use and not _DATA_DIRECTORY_NAME.search(entry.name)
            for entry in entries
            if entry.is_dir()
        )
    )
