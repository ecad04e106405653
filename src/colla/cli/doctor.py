"""`colla doctor` and `colla version`: commands that diagnose this node and identify its build."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from colla.api.paths import list_group_directories
from colla.api.types import DoctorCheck
from colla.cli.command import Here
from colla.cli.output import MIB, size_text
from colla.client import bubblewrap
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.version import build_version

DISK_FREE_BYTES_MIN = 500 * MIB
MEMORY_FREE_BYTES_MIN = 200 * MIB
OK, WARNING, PROBLEM = "ok", "warning", "problem"


async def show_version(here: Here) -> None:
    """Show the version of this command and of each running node on this computer.

    A version is the release number followed by a hash of the source files. The versions differ if a node has
    not been restarted since an upgrade.

    Examples:
        colla version
    """
    nodes = {}
    for directory in [here.directory()] if here.group else list_group_directories(here.home):
        try:
            async with Client(directory) as client:
                nodes[directory.name] = (await client.get_node()).version
        except CollaError as error:
            if error.code != "not_running":
                raise
    lines = [
        f"colla {build_version()}",
        *(f"node for {group}: {version}" for group, version in nodes.items()),
    ]
    here.out.result({"version": build_version(), "nodes": nodes}, "\n".join(lines))


async def doctor(here: Here) -> None:
    """Check this node and its connections for problems. The exit code is 1 if it finds any.

    Examples:
        colla doctor
        colla doctor --json
    """
    directory = here.directory()
    lines = [*inspect_here(directory)]
    try:
        async with Client(directory) as client:
            lines.append(
                DoctorCheck(OK, "node", f"The node is running (process {(await client.get_node()).pid}).")
            )
            lines += await client.run_diagnostics()
    except CollaError as error:
        lines.append(DoctorCheck(PROBLEM, "node", error.message, error.hint))
    if here.out.json:
        here.out.answer(lines)
    else:
        here.out.table(
            ("STATUS", "CHECK", "RESULT", "ACTION"),
            [(line.status, line.subject, line.text, line.hint or "–") for line in lines],
        )
    problems = dict.fromkeys(line.subject for line in lines if line.status == PROBLEM)
    if problems:
        raise CollaError("problems", f"These checks found problems: {', '.join(problems)}.")


def inspect_here(directory: Path) -> list[DoctorCheck]:
    """What can be seen without a node."""
    lines = [_disk(directory), _memory(), _sandbox()]
    if not os.access(directory, os.W_OK):
        hint = "Give your user write permission for it."
        lines.append(DoctorCheck(PROBLEM, "directory", f"{directory} is not writable.", hint))
    return lines


def _disk(directory: Path) -> DoctorCheck:
    free = shutil.disk_usage(directory).free
    text = f"{size_text(free)} free on the disk that holds {directory}."
    if free < DISK_FREE_BYTES_MIN:
        return DoctorCheck(
            PROBLEM,
            "disk",
            text,
            f"Free up at least {size_text(DISK_FREE_BYTES_MIN)}, or writes will soon fail.",
        )
    return DoctorCheck(OK, "disk", text)


def _memory() -> DoctorCheck:
    import psutil

    free = psutil.virtual_memory().available
    text = f"{size_text(free)} available."
    if free < MEMORY_FREE_BYTES_MIN:
        return DoctorCheck(
            WARNING,
            "memory",
            text,
            "Close some programs, or contribute less with `colla node contribute --memory`.",
        )
    return DoctorCheck(OK, "memory", text)


def _sandbox() -> DoctorCheck:
    if not (why := bubblewrap.find_problem()):
        return DoctorCheck(OK, "sandbox", "bubblewrap is installed, so programs run in a sandbox.")
    hint = (
        bubblewrap.suggest_fix(why)
        if sys.platform.startswith("linux")
        else "This node can serve websites. Other members' programs need --unsandboxed, which is dangerous."
    )
    return DoctorCheck(WARNING, "sandbox", f"{why}, so this node runs no programs by default.", hint)
