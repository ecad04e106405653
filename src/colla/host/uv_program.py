"""Locates uv, which resolves Python packages on the deploying machine and installs them on executors.

colla's extra `python` installs uv, but any uv on the `PATH` works too.
"""

from __future__ import annotations

import importlib
import shutil

from colla.model.errors import install_hint

UV_HINT = f"{install_hint('python')}, or see https://docs.astral.sh/uv/"


def find_uv() -> str | None:
    """Return the path of uv from its Python package, else from the `PATH`, or None if it is not installed."""
    try:
        found: str = importlib.import_module("uv").find_uv_bin()
    except (ImportError, AttributeError, FileNotFoundError):
        return shutil.which("uv")
    return found
