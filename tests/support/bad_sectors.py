"""Makes the reads of a sector or a file fail with EIO, also inside SQLite.

A library must be preloaded for that, so the code that calls `fail_reads` runs in a child (`run_preloaded`).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

UNAVAILABLE_REASON = "" if shutil.which("cc") else "failing reads needs a C compiler (cc)"
SECTOR_BYTES = 4096
FOREVER = -1
_CHILD = """
import asyncio, pathlib, runpy, sys
_, source, name, directory, *arguments = sys.argv
asyncio.run(runpy.run_path(source)[name](pathlib.Path(directory), *arguments))
"""


def run_preloaded(scenario: Callable[..., Awaitable[None]], directory: Path, *arguments: str) -> None:
    """Run a module's coroutine function in a child that has the library. Raises `CalledProcessError`."""
    library = directory / "bad_sectors.so"
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    environment = os.environ | {"LD_PRELOAD": str(library), "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", _CHILD, scenario.__code__.co_filename, scenario.__name__]
    subprocess.run([*command, directory, *arguments], env=environment, check=True)


@contextlib.contextmanager
def fail_reads(path: Path, sector: int | None = None, failures: int = FOREVER) -> Iterator[None]:
    """Fail the next reads of a sector, or of the whole file. Leaving any such context ends all faults."""
    library = ctypes.CDLL(None)
    first = (sector or 0) * SECTOR_BYTES
    end = sys.maxsize if sector is None else first + SECTOR_BYTES
    # This keeps a new file from getting the same inode number, and closing it releases no lock of SQLite.
    descriptor = os.open(path, os.O_PATH)
    try:
        assert not library.add_bad_range(descriptor, ctypes.c_int64(first), ctypes.c_int64(end), failures)
        yield
    finally:
        library.clear_bad_ranges()
        os.close(descriptor)
