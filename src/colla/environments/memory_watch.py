"""A replica's memory where no control group bounds it: measured from outside, several times a second (Linux: proc(5)).

What counts is what the kernel cannot drop: anonymous and shared memory, swapped or not, files in the sandbox's /dev/shm, and open
files that live in memory. A watch is weaker than a limit: between two looks a program takes what it can, and what it parks in the
kernel (sockets, pipes, shared memory that it neither maps nor holds open) is not seen.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from colla.environments.runtime import Identity, tree

LOOK_EVERY_S: Final = 0.25
PROC: Final = Path("/proc")
BLOCK_BYTES: Final = 512


def can_watch() -> bool:
    """Whether this system tells what is needed."""
    return _sum_bytes(PROC / "self/status", ("RssAnon",)) > 0


async def until_above(bridge: Identity, bytes_max: int) -> None:
    """Return when the bridge and all below it hold more than that."""
    while not await asyncio.to_thread(_is_above, bridge, bytes_max):  # noqa: ASYNC110 - nothing tells of it
        await asyncio.sleep(LOOK_EVERY_S)


def _is_above(bridge: Identity, bytes_max: int) -> bool:
    processes, files_bytes = _inside(bridge) or ([PROC / str(one.pid) for one in tree(bridge)], 0)
    held = dict(map(_resident, processes))
    left_bytes = bytes_max - files_bytes - _open_in_memory(list(held))
    if sum(held.values()) <= left_bytes:
        return False
    # Processes that were forked share most of theirs. That is dear to find out, and a process may forbid it.
    shares = ("Pss_Anon", "Pss_Shmem", "SwapPss")
    return sum(_sum_bytes(one / "smaps_rollup", shares) or whole for one, whole in held.items()) > left_bytes


def _inside(bridge: Identity) -> tuple[list[Path], int] | None:
    """The processes of a sandbox with a /proc of its own, and the bytes in its /dev/shm; None where there is none, or not yet."""
    root = PROC / str(bridge.pid) / "root"
    try:
        if (root / "proc").stat().st_dev == PROC.stat().st_dev:
            return None
        shared = os.statvfs(root / "dev/shm")
        processes = [one for one in (root / "proc").iterdir() if one.name.isdigit()]
    except OSError:
        return None
    return processes, (shared.f_blocks - shared.f_bfree) * shared.f_frsize


def _resident(process: Path) -> tuple[Path, int]:
    """A living thread of it, and the bytes that all of them have: a process whose first thread has ended shows none."""
    with suppress(OSError):  # It has ended meanwhile.
        for thread in (process / "task").iterdir():
            if found := _sum_bytes(thread / "status", ("RssAnon", "RssShmem", "VmSwap")):
                return thread, found
    return process, 0


def _open_in_memory(processes: list[Path]) -> int:
    files: dict[int, int] = {}
    for process in processes:
        with suppress(OSError):  # Processes end and files are closed while one looks.
            for file in (process / "fd").iterdir():
                with suppress(OSError):
                    if str(file.readlink()).startswith("/memfd:"):
                        found = file.stat()
                        files[found.st_ino] = found.st_blocks * BLOCK_BYTES
    return sum(files.values())


def _sum_bytes(file: Path, names: tuple[str, ...]) -> int:
    """Of lines as `RssAnon: 12 kB`; 0 where the file cannot be read."""
    try:
        # Split at line feeds only: the name that a program gives itself stands there, with any other byte.
        lines = [line.partition(":") for line in file.read_bytes().decode("latin-1").split("\n")]
    except OSError:
        return 0
    return sum(int(value.split()[0]) << 10 for name, _, value in lines if name in names)
