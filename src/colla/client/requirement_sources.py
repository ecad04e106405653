"""Finds what a project's Python requirements would take from the deploying machine.

A requirements file can include other files, name local packages, put environment variables into a URL, and
ask for editable packages, whose code uv runs while it resolves them. Each of these needs a grant.
"""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from colla.client.grants import GrantRequest, request_build, request_read

INDEX_VARIABLES: Final = (
    "UV_FIND_LINKS",
    "UV_INDEX",
    "UV_DEFAULT_INDEX",
    "UV_INDEX_URL",
    "UV_EXTRA_INDEX_URL",
)
"""The variables with which the user, and not the project, selects package indexes."""
_RESOLVER_VARIABLE: Final = re.compile(
    r"(?i)PATH|HOME|USER|LANG|TMPDIR|NETRC|SSH_AUTH_SOCK|DBUS_\w+|(UV|XDG|SSL|LC|LD|GIT)_\w+|\w+_PROXY"
)
_VARIABLE: Final = re.compile(r"\$\{(\w{1,200})\}")
_INCLUDE: Final = re.compile(r"(?:-[rc]|--requirements?|--constraints?)[= \t]*+(\S.*)")
_EDITABLE: Final = re.compile(r"(?m)^[ \t]*(-e|--editable)|\beditable[\"']?[ \t]*=[ \t]*true")


def request_sources(project: Path, source: Path, grants: Collection[str]) -> Iterator[GrantRequest]:
    """Yield the requests of the requirements file `source`, of the files that it includes, and of uv.toml."""
    pending, seen = [source, project / "uv.toml", project / "pyproject.toml"], set[Path]()
    while pending:
        if (path := pending.pop()).resolve() in seen or not path.is_file():
            continue
        seen.add(path.resolve())
        if path != source and (outside := list(request_read(path, project, grants))):
            yield from outside
            continue
        text = path.read_text("utf-8-sig", "replace").replace("\\\n", " ")
        is_toml = path.suffix == ".toml" and path.parent == project
        if _EDITABLE.search(text) and (path == source or not is_toml):
            yield request_build(f"the code of the editable packages in {path.name}")
        for line in (one.partition(" #")[0].strip() for one in text.splitlines()):
            # Other tools have variables in pyproject.toml too, but uv expands only those in URLs.
            is_used = not line.startswith("#") and (not is_toml or "@" in line or "://" in line)
            for name in _VARIABLE.findall(line) if is_used else ():
                if name in os.environ:
                    yield GrantRequest(
                        f"env:{name}", f"send this variable to a server that {path.name} names"
                    )
            if not is_toml and (include := _INCLUDE.fullmatch(line)):
                named = os.path.expandvars(include[1].replace("${PROJECT_ROOT}", str(project)))
                pending.append(path.parent / to_local_path(named.strip("\"'")))


def request_package(path: Path, project: Path, grants: Collection[str]) -> Iterator[GrantRequest]:
    """Yield the request to read a local package, unless it is in the project or in the user's own index."""
    values = (word for name in INDEX_VARIABLES for word in re.split("[ ,]", os.environ.get(name, "")) if word)
    indexes = [f"read:{(project / to_local_path(one)).resolve()}" for one in values]
    return request_read(path, project, (*grants, *indexes))


def to_local_path(location: str) -> str:
    """Return the path of a `file:` URL. Any other text is returned unchanged."""
    is_url = location.lower().startswith("file:")
    return urllib.parse.unquote(urllib.parse.urlparse(location).path) if is_url else location


def make_resolver_environment(grants: Collection[str]) -> dict[str, str]:
    """Return only the variables that uv needs or that are granted.

    uv also expands variables in remote files and in the dependencies of packages, which colla does not see.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if _RESOLVER_VARIABLE.fullmatch(name) or f"env:{name}" in grants
    }
