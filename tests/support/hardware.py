"""Hardware faults for a single real node: a full disk, a slow disk, clock skew, and a flipped bit."""

from __future__ import annotations

import contextlib
import errno
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from computers import Computer

from colla.core.contract.effects import Persist, StoreCell
from colla.core.presence.last_seen import HOURS_CELL
from colla.node.record_store import RecordStore

MOUNT = 'mount -t tmpfs -o size=4g none "$0" && cp -a . "$0" && echo mounted && read _'
SLOW_COMMITS = """
import functools, os, sqlite3, time
class Slow(sqlite3.Connection):
    def execute(self, statement, *values):
        while statement == "COMMIT" and os.path.exists({mark!r}):
            time.sleep(0.05)
        return super().execute(statement, *values)
sqlite3.connect = functools.partial(sqlite3.connect, factory=Slow)
"""
WRONG_CLOCK = """
import time
time.time = lambda right=time.time: right() + {seconds}
"""


@contextlib.contextmanager
def own_disk(computer: Computer) -> Iterator[None]:
    """Move the node's group directory to a tmpfs in a mount namespace that only this node uses."""
    command = ["unshare", "-Urm", "sh", "-c", MOUNT, str(computer.folder)]
    with subprocess.Popen(
        command, cwd=computer.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None and holder.stdout.readline() == b"mounted\n"
        computer.prefix += ["nsenter", "-t", str(holder.pid), "-U", "-m", "--preserve-credentials"]
        computer.folder = Path(f"/proc/{holder.pid}/root{computer.folder}")
        yield


def fill(computer: Computer) -> Path:
    """Shrink the node's `private_disk` to 16 MiB, fill it, and return the file that takes the space."""
    shrink = ["mount", "--options-mode", "ignore", "-o", "remount,size=16m"]
    subprocess.run([*computer.prefix, *shrink, computer.home / computer.folder.name], check=True)
    ballast = computer.folder / "ballast"
    with ballast.open("ab", buffering=0) as file:
        for _ in range(17):
            try:
                file.write(bytes(1 << 20))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                return ballast
    raise AssertionError("this is no small disk")


def slow_disk(computer: Computer) -> Path:
    """From the node's next start, block its database commits while the returned file exists."""
    mark = computer.home / "slow"
    _begin_with(computer, SLOW_COMMITS.format(mark=str(mark)))
    return mark


def wrong_clock(computer: Computer, seconds: float) -> None:
    """From the node's next start, set its wall clock ahead by `seconds`."""
    _begin_with(computer, WRONG_CLOCK.format(seconds=seconds))


async def mostly_off(computer: Computer) -> Computer:
    """Store an uptime history in which the node was off for half of the last day, like a laptop."""
    store = RecordStore.open(computer.folder / "group.db", print)
    store.load()
    hours = msgspec.msgpack.encode((time.time(), 86400.0, [(80000.0, 43200.0)]))
    await store.persist(Persist(1, (StoreCell(HOURS_CELL, hours),)))
    await store.close()
    return computer


def flip(path: Path, place: int) -> None:
    """Flip the lowest bit of the byte at `offset`."""
    mode = path.stat().st_mode
    path.chmod(0o600)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, place)[0] ^ 1]), place)
    path.chmod(mode)


def _begin_with(computer: Computer, code: str) -> None:
    folder = computer.home.with_name(f"{computer.name}-hardware")
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(code)
    paths = filter(None, (str(folder), os.environ.get("PYTHONPATH")))
    computer.prefix += ["env", f"PYTHONPATH={os.pathsep.join(paths)}"]
