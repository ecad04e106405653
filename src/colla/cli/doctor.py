"""`colla doctor` and `colla version`: commands that diagnose this node and identify its build."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from colla.cli.command import Here
from colla.cli.output import MIB, size_text
from colla.client import bubblewrap
from colla.client.client import Client
from colla.client.home import groups
from colla.client.types import DoctorLine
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
    for directory in [here.folder()] if here.group else groups(here.home):
        try:
            async with Client(directory) as client:
                nodes[directory.name] = (await client.node()).version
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
    folder = here.folder()
    lines = [*inspect_here(folder)]
    try:
        async with Client(folder) as client:
            lines.append(
                DoctorLine(OK, "node", f"The node is running (process {(await client.node()).pid}).")
            )
            lines += await client.doctor()
    except CollaError as error:
        lines.append(DoctorLine(PROBLEM, "node", error.message, error.hint))
    if here.out.json:
        here.out.answer(lines)
    else:
        here.out.table(
            ("STATUS", "CHECK", "RESULT", "ACTION"),
            [(line.verdict, line.subject, line.text, line.hint or "–") for line in lines],
        )
    problems = dict.fromkeys(line.subject for line in lines if line.verdict == PROBLEM)
    if problems:
        raise CollaError("problems", f"These checks found problems: {', '.join(problems)}.")


def inspect_here(folder: Path) -> list[DoctorLine]:
    """What can be seen without a node."""
    lines = [_disk(folder), _memory(), _sandbox()]
    if not os.access(folder, os.W_OK):
        hint = "Give your user write permission for it."
        lines.append(DoctorLine(PROBLEM, "directory", f"{folder} is not writable.", hint))
    return lines


def _disk(folder: Path) -> DoctorLine:
    free = shutil.disk_usage(folder).free
    text = f"{size_text(free)} free on the disk that holds {folder}."
    if free < DISK_FREE_BYTES_MIN:
        return DoctorLine(
            PROBLEM,
            "disk",
            text,
            f"Free up at least {size_text(DISK_FREE_BYTES_MIN)}, or writes will soon fail.",
        )
    return DoctorLine(OK, "disk", text)


def _memory() -> DoctorLine:
    import psutil

    free = psutil.virtual_memory().available
    text = f"{size_text(free)} available."
    if free < MEMORY_FREE_BYTES_MIN:
        return DoctorLine(
            WARNING,
            "memory",
            text,
            "Close some programs, or contribute less with `colla node contribute --memory`.",
        )
    return DoctorLine(OK, "memory", text)


def _sandbox() -> DoctorLine:
    if not (why := bubblewrap.problem()):
        return DoctorLine(OK, "sandbox", "bubblewrap is installed, so programs run in a sandbox.")
    hint = (
        bubblewrap.cure(why)
        if sys.platform.startswith("linux")
        else "This node can serve websites. Other members' programs need --unsandboxed, which is dangerous."
    )
    return DoctorLine(WARNING, "sandbox", f"{why}, so this node runs no programs by default.", hint)
