"""Identifies the build of colla that is running."""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

import colla

HASH_DIGITS = 12


@cache
def build_version() -> str:
    """Return the release number and a hash of the package's files, such as `0.1.0+3fa85f64c2d1`.

    The hash depends only on the installed files, so every installation of the same sources reports the same
    version, and uncommitted changes produce a different one. The result is computed once per process.
    """
    return f"{colla.__version__}+{hash_sources(Path(colla.__file__).parent)}"


def hash_sources(package: Path) -> str:
    """Return a hexadecimal hash of the names and contents of all files below `package`.

    Bytecode caches and hidden files are ignored, because they differ between installations.
    """
    digest = hashlib.sha256()
    for parts in sorted(path.relative_to(package).parts for path in package.rglob("*") if path.is_file()):
        if not any(part == "__pycache__" or part.startswith(".") for part in parts):
            digest.update("/".join(parts).encode() + b"\0")
            digest.update(hashlib.sha256(package.joinpath(*parts).read_bytes()).digest())
    return digest.hexdigest()[:HASH_DIGITS]
