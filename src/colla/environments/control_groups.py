"""Control groups, version 1 or 2 (Linux kernel docs): what holds a replica's limits, and its program still.

`ControlGroups.find` tries on this computer, with a real process, what works, and claims no more. A group is a
child of the one that this process is in (or, on version 2, of that one's parent, since a group with processes
cannot hand out its controllers), so that limits above it go on holding.

A replica has two groups. The bridge and its program share the limits of the outer one; the program alone is in the inner one, so that it
can be frozen while the bridge goes on and thaws it. On version 2 that is a child without controllers of its own, which any user has
who may make groups at all; on version 1 a group of the freezer.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from colla.model.service import LimitName, Limits

CPU_PERIOD_US: Final = 100_000
MEMORY_BYTES_MIN: Final = 32 << 20
"""Less does not even start an interpreter and its bridge."""
KILL_PASSES_MAX: Final = 50
REMOVE_PASSES_MAX: Final = 50
PROBE_TIMEOUT_S: Final = 5

CONTROLLERS: Final[dict[LimitName, str]] = {"memory_bytes": "memory", "cpus": "cpu", "processes": "pids"}
FREEZING: Final = {
    1: (("cgroup.procs", "freezer.state", "freezer.state"), ("FROZEN", "THAWED", "FROZEN")),
    2: (("cgroup.procs", "cgroup.freeze", "cgroup.events"), ("1", "0", "frozen 1")),
}
"""By version: the files to enter a group, to freeze it and to see whether it is; what to write, and what is then read."""
SCOPE: Final = ("systemd-run", "--user", "--scope", "--quiet", "--collect", "--property=Delegate=yes", "--")
IN_SCOPE: Final = "COLLA_IN_SCOPE"
ROOT: Final = Path("/sys/fs/cgroup")
OWN: Final = Path("/proc/self/cgroup")


def enter_user_scope(root: Path = ROOT, proc: Path = OWN) -> None:
    """Where this process may make no group that bounds memory, as in a login by SSH, begin it again in a scope that the user's
    systemd hands over (systemd.io/CGROUP_DELEGATION). Nothing is believed of that: `ControlGroups.find` tries what works then."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):  # No systemd, or none for this user.
        if os.environ.pop(IN_SCOPE, ""):
            # Out of the way: a group with processes cannot hand out its controllers.
            leaf = root / proc.read_text().rpartition("::")[2].strip("/\n") / "environment"
            leaf.mkdir()
            (leaf / "cgroup.procs").write_text("0")
        elif (root / "cgroup.controllers").exists() and "memory_bytes" not in ControlGroups.find(
            root, proc
        ).limits:
            subprocess.run([*SCOPE, "true"], capture_output=True, timeout=PROBE_TIMEOUT_S, check=True)
            os.execvpe(SCOPE[0], [*SCOPE, sys.executable, *sys.orig_argv[1:]], os.environ | {IN_SCOPE: "1"})


class ControlGroups:
    """Where groups can be made here: a parent folder for each limit that really holds, and one for freezing."""

    def __init__(self, parents: dict[LimitName, Path], version: int, freezer: Path | None = None) -> None:
        self.parents = parents
        self.version = version
        self.freezer = freezer

    @property
    def limits(self) -> tuple[LimitName, ...]:
        return tuple(sorted(self.parents))

    @classmethod
    def find(cls, root: Path = ROOT, proc: Path = OWN) -> ControlGroups:
        """What works on this computer; nothing where control groups are missing or belong to others."""
        try:
            own = dict(line.split(":", 2)[1:] for line in proc.read_text().splitlines())
        except (OSError, ValueError):
            return cls({}, 0)
        if (root / "cgroup.controllers").exists():
            return cls._find_version_2(root, own.get("", "/"))
        parents: dict[LimitName, Path] = {}
        for limit, controller in CONTROLLERS.items():
            for names, path in own.items():
                if controller in names.split(","):
                    folder = root / controller / path.strip("/")
                    if _works(folder, limit, 1):
                        parents[limit] = folder
        freezers = [root / "freezer" / path.strip("/") for names, path in own.items() if names == "freezer"]
        return cls(parents, 1, next((folder for folder in freezers if _works(folder, None, 1)), None))

    @classmethod
    def _find_version_2(cls, root: Path, own: str) -> ControlGroups:
        here = root / own.strip("/")
        for folder in (here, here.parent):
            if not folder.is_relative_to(root):
                break
            for controller in CONTROLLERS.values():
                with contextlib.suppress(OSError):
                    (folder / "cgroup.subtree_control").write_text(f"+{controller}")
            working: dict[LimitName, Path] = {
                limit: folder for limit in CONTROLLERS if _works(folder, limit, 2)
            }
            if working:
                return cls(working, 2, folder)
        return cls({}, 2, here if _works(here, None, 2) else None)

    def group(self, name: str) -> Group:
        """The group called `name`, whether or not it exists."""
        folders = sorted({parent / name for parent in self.parents.values()})
        if self.freezer is None:
            return Group(folders, None, self.version)
        own = self.freezer / name
        if self.version == 1:
            return Group(folders, own, 1)
        return Group(folders or [own], own / "program", 2)

    def create(self, name: str, limits: Limits, cpus_given: float = 0.0) -> Group:
        """A group with those of the limits that hold here, and no more cores than are given. Groups with work share equally. Raises `OSError`."""
        group = self.group(name)
        try:
            for folder in group.all:
                folder.mkdir(exist_ok=True)
            for limit, value in limits.bounds.items():
                if limit in self.parents:
                    _write_limit(self.parents[limit] / name, limit, value, self.version)
        except OSError:
            group.remove()
            raise
        if "cpus" in self.parents and 0 < cpus_given < limits.bounds.get("cpus", os.cpu_count() or 1):
            with contextlib.suppress(
                OSError
            ):  # Version 1 refuses more than a group above has, which then holds.
                _write_limit(self.parents["cpus"] / name, "cpus", cpus_given, self.version)
        return group


class Group:
    """One replica's control group: `folders`, of the same name under every controller, and `program`, which its program has alone."""

    def __init__(self, folders: list[Path], program: Path | None, version: int) -> None:
        self.folders = folders
        self.program = program
        self.version = version
        self.all = [*folders, *([program] if program is not None else [])]

    @property
    def process_files(self) -> list[Path]:
        """Writing 0 into each moves the writer into the group."""
        return [folder / "cgroup.procs" for folder in self.folders]

    def freezing(self, held: contextlib.ExitStack) -> dict[str, Any] | None:
        """What the bridge has to be told (`bridge.main.create_freezer`), its descriptors open as long as `held`. Raises `OSError`."""
        if self.program is None:
            return None
        names, words = FREEZING[self.version]
        files = [os.open(self.program / name, os.O_RDWR | os.O_CLOEXEC) for name in names[:2]]
        files.append(os.open(self.program / names[2], os.O_RDONLY | os.O_CLOEXEC))
        for file in files:
            held.callback(os.close, file)
        return dict(zip(("enter", "freeze", "state", "on", "off", "frozen"), (*files, *words), strict=True))

    def pids(self) -> list[int]:
        """The processes in it now, as this process counts them."""
        found: list[int] = []
        for folder in self.all:
            with contextlib.suppress(OSError):
                found += [int(pid) for pid in (folder / "cgroup.procs").read_text().split()]
        return sorted(set(found))

    def kill(self) -> None:
        """Kill every process in it; repeated, since a process may fork meanwhile."""
        if self.version == 1 and self.program is not None:
            with contextlib.suppress(OSError):  # What is frozen there does not even die.
                (self.program / "freezer.state").write_text("THAWED")
        for folder in self.folders:
            with contextlib.suppress(OSError):
                (folder / "cgroup.kill").write_text("1")
        for _ in range(KILL_PASSES_MAX):
            pids = self.pids()
            if not pids:
                return
            for pid in pids:
                with contextlib.suppress(OSError):
                    os.kill(pid, 9)
            time.sleep(0.002)

    def remove(self) -> None:
        """Delete the group; a process that was just killed may hold it for a moment."""
        for folder in reversed(self.all):
            for _ in range(REMOVE_PASSES_MAX):
                try:
                    folder.rmdir()
                except FileNotFoundError:
                    break
                except OSError:
                    time.sleep(0.002)
                else:
                    break

    def bounds_memory(self) -> bool:
        """Whether the kernel holds it to a limit of memory."""
        names = ("memory.max", "memory.limit_in_bytes")
        return any((folder / name).exists() for folder in self.folders for name in names)

    def ran_out_of_memory(self) -> bool:
        """Whether the kernel killed one of its processes for want of memory."""
        for folder in self.folders:
            for name in ("memory.events", "memory.oom_control"):
                for key, value in _pairs(folder / name):
                    if key == "oom_kill" and value != "0":
                        return True
        return False

    def usage(self) -> tuple[float | None, int | None]:
        """(CPU seconds, bytes of memory); None where the kernel does not tell."""
        cpu: float | None = None
        memory: int | None = None
        for folder in self.folders:
            for key, value in _pairs(folder / "cpu.stat"):
                if key == "usage_usec":
                    cpu = int(value) / 1e6
            for name in ("memory.current", "memory.usage_in_bytes"):
                with contextlib.suppress(OSError, ValueError):
                    memory = int((folder / name).read_text())
        return cpu, memory


def _pairs(file: Path) -> Iterable[tuple[str, str]]:
    with contextlib.suppress(OSError):
        for line in file.read_text().splitlines():
            key, _, value = line.partition(" ")
            yield key, value


def _write_limit(folder: Path, limit: LimitName, value: float, version: int) -> None:
    def write(name: str, text: object) -> None:
        (folder / name).write_text(str(text))

    match limit:
        case "memory_bytes":
            amount = max(int(value), MEMORY_BYTES_MIN)
            if version == 2:
                write("memory.max", amount)
                # Without this the program swaps instead of meeting its limit.
                with contextlib.suppress(OSError):
                    write("memory.swap.max", 0)
            else:
                write("memory.limit_in_bytes", amount)
                with contextlib.suppress(OSError):
                    write("memory.memsw.limit_in_bytes", amount)
        case "cpus":
            quota = max(int(value * CPU_PERIOD_US), 1000)
            if version == 2:
                write("cpu.max", f"{quota} {CPU_PERIOD_US}")
            else:
                write("cpu.cfs_period_us", CPU_PERIOD_US)
                write("cpu.cfs_quota_us", quota)
        case "processes":
            write("pids.max", max(int(value), 1))


def _works(parent: Path, limit: LimitName | None, version: int) -> bool:
    """Whether a group below `parent` takes this limit (or none) and a process."""
    values: dict[LimitName, float] = {"memory_bytes": 1 << 30, "cpus": 1.0, "processes": 64}
    folder = parent / f"colla-probe-{os.getpid()}-{limit}"
    try:
        folder.mkdir()
    except OSError:
        return False
    try:
        if limit is not None:
            _write_limit(folder, limit, values[limit], version)
        entered = subprocess.run(
            ["/bin/sh", "-c", 'echo 0 > "$0"', str(folder / "cgroup.procs")],
            stderr=subprocess.DEVNULL,
            timeout=PROBE_TIMEOUT_S,
            check=False,
        )
        return entered.returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False
    finally:
        Group([folder], None, version).remove()
