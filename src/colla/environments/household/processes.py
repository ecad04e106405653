"""The processes of containers, seen from outside: their namespaces (setns(2)), what they use, and holding them still.

The engine is not asked for any of this: each of its calls takes longer than a whole cut may.
"""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from colla.environments.control_groups import FREEZING, ROOT
from colla.environments.household.jail import NAMESPACES, system_call

HELD_MEMORY: Final = ("anon", "shmem", "rss")
"""What the kernel cannot take back, as `memory.stat` calls it in either version."""


def enter(pid: int, *kinds: str) -> None:
    """Move into those namespaces of another process, before there is a second thread. Raises `OSError`."""
    for kind in kinds:
        with Path(f"/proc/{pid}/ns/{kind}").open("rb") as namespace:
            system_call("setns", namespace.fileno(), NAMESPACES[kind])


def enter_podman(variables: dict[str, str]) -> None:
    """Become root where the containers of an ordinary user are, with the engine's mounts. Raises `OSError`."""
    words = ["podman", "unshare", "sh", "-c", "echo $$; read -r _; true"]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, env=variables, cwd="/", stdin=pipe, stdout=pipe, stderr=pipe) as inside:
        assert inside.stdout is not None, "it was given a pipe"
        pid = inside.stdout.readline()
        if not pid:
            raise OSError(f"`podman unshare` fails: {inside.communicate()[1].decode(errors='replace')}")
        enter(int(pid), "user", "mnt")


def enter_server(url: str) -> None:
    """The same for Docker without root, whose containers are where its server is. Raises `OSError`."""
    with socket.socket(socket.AF_UNIX) as asking:
        asking.connect(url.removeprefix("unix://"))
        enter(asking.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED), "user")


def open_up_streams(pid: int) -> None:
    """Of a container that has not started: the pipes are the engine's, and web servers open them anew as /dev/stderr."""
    for stream in (Path(f"/proc/{pid}/fd/{number}") for number in range(3)):
        if stream.is_fifo():
            stream.chmod(0o666)


def members(firsts: Iterable[int]) -> list[int]:
    """All processes of the containers whose first ones these are. None of them can make a namespace to hide in."""
    wanted = {_namespace(str(pid)) for pid in firsts} - {"", _namespace("self")}
    return [int(name) for name in os.listdir("/proc") if name.isdigit() and _namespace(name) in wanted]  # noqa: PTH208 - within a pause


def _namespace(pid: str) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/pid")  # noqa: PTH115 - within a pause
    except OSError:  # It has ended, or is somebody else's.
        return ""


class Groups:
    """The control groups that the engine has made for one container; without root there may be none."""

    def __init__(self, pid: int, container_id: str) -> None:
        self._folders: list[Path] = []
        for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if container_id in path:
                self._folders.append(ROOT / controllers / path.lstrip("/"))
        files = (folder / names[1] for folder in self._folders for names, _ in FREEZING.values())
        self.freezer = next((file for file in files if os.access(file, os.W_OK)), None)

    def _lines(self, name: str) -> list[list[str]]:
        for folder in self._folders:
            with suppress(OSError):  # Another controller has it, or the container has ended.
                return [line.split() for line in (folder / name).read_text().splitlines()]
        return []

    def pids(self) -> list[int]:
        """Its processes; none where it has no group."""
        return [int(line[0]) for line in self._lines("cgroup.procs")]

    def use(self) -> dict[str, int]:
        """By the names of the limits."""
        memory = sum(int(line[1]) for line in self._lines("memory.stat") if line[0] in HELD_MEMORY)
        return {
            "memory_bytes": memory,
            "processes": sum(int(line[0]) for line in self._lines("pids.current")),
        }

    def ran_out_of_memory(self) -> bool:
        """As far as can still be seen."""
        lines = self._lines("memory.events") + self._lines("memory.oom_control")
        return any(line[0] == "oom_kill" and line[1] != "0" for line in lines)


def set_frozen(freezer: Path, frozen: bool) -> bool:
    """Freeze or thaw a control group; whether nothing in it moves."""
    names, (on, off, still) = FREEZING[1 if freezer.name == "freezer.state" else 2]
    try:
        freezer.write_text(on if frozen else off)
        return still in freezer.with_name(names[2]).read_text()
    except OSError:
        if freezer.exists():
            raise
        return True
