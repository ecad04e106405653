"""`colla node autostart`: starts the node at login, through a systemd user unit or a launchd agent.

Writes files that the system reads when the user logs in; runs nothing itself, so that its only effect is what
it shows.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.command import Here
from colla.model.errors import CollaError

SYSTEMD_RUNS = Path("/run/systemd/system")
UNIT = """\
[Unit]
Description=colla node for the group {group}
After=network-online.target
Wants=network-online.target

[Service]
ExecStart={command}
Restart=on-failure
RestartSec=5
# The node stops its own child processes. After a crash, replicas keep running and the node reattaches to them.
KillMode=process
TimeoutStopSec=60

[Install]
WantedBy=default.target
"""


class Autostart(msgspec.Struct, frozen=True):
    """Files to write (path → content), links to make (link → target), and what the person still has to do."""

    files: dict[str, bytes]
    links: dict[str, str]
    then: tuple[str, ...]


async def autostart(
    here: Here,
    remove: Annotated[bool, typer.Option("--remove", help="Turn automatic start off.")] = False,
) -> None:
    """Start this node automatically when you log in.

    The command writes a systemd user unit on Linux or a launchd agent on macOS. It does not start the node
    now.
    Without --group, it applies to all groups on this computer.

    Examples:
        colla node autostart
        colla node autostart --remove
    """
    names: list[str] = []
    then: list[str] = []
    for directory in here.directories():
        plan = plan_autostart(sys.platform, Path.home(), directory, sys.executable)
        if plan is None:
            raise CollaError(
                "not_supported",
                "Automatic start is not supported on this operating system.",
                "Configure the system to run this at login: "
                f"{shlex.join(node_command(sys.executable, directory))}",
            )
        if remove:
            _remove(plan)
        else:
            _write(plan)
        names += [*plan.files, *plan.links]
        then += [line for line in plan.then if line not in then]
    if here.out.json:
        here.out.answer({"removed" if remove else "written": names})
        return
    for name in names:
        here.out.say(f"{'Removed' if remove else 'Wrote'} {name}")
    for line in () if remove else then:
        here.out.note(line)


def offer_autostart(here: Here, directory: Path) -> None:
    """Ask who has just founded or joined, where somebody can answer and the system would heed it."""
    plan = plan_autostart(sys.platform, Path.home(), directory.absolute(), sys.executable)
    if plan is None or not here.out.can_ask or (sys.platform == "linux" and not SYSTEMD_RUNS.exists()):
        return
    if here.out.ask("Start this node automatically when you log in?", default=True):
        _write(plan)
        here.out.note("Automatic start is on. Turn it off with `colla node autostart --remove`.")


def node_command(python: str, directory: Path) -> list[str]:
    """What starts the node of this folder."""
    return [python, "-m", "colla", "up", "--home", str(directory.parent), "--group", directory.name]


def plan_autostart(platform: str, home: Path, directory: Path, python: str) -> Autostart | None:
    """What to write on this kind of system; None where there is no way."""
    words = node_command(python, directory)
    if platform.startswith("linux"):
        name = f"colla-{directory.name}.service"
        units = home / ".config" / "systemd" / "user"
        unit = UNIT.format(group=directory.name, command=" ".join(_unit_word(word) for word in words))
        return Autostart(
            files={str(units / name): unit.encode()},
            # This link is what `systemctl --user enable` makes.
            links={str(units / "default.target.wants" / name): str(units / name)},
            then=(
                "The node starts when you log in. To start it at boot instead, run `loginctl enable-linger`.",
                f"To start it now, run `systemctl --user daemon-reload && systemctl --user start {name}`.",
            ),
        )
    if platform == "darwin":
        import plistlib

        label = f"org.colla.{directory.name}"
        path = home / "Library" / "LaunchAgents" / f"{label}.plist"
        content = plistlib.dumps(
            {
                "Label": label,
                "ProgramArguments": words,
                "RunAtLoad": True,
                "KeepAlive": {"SuccessfulExit": False},
                "AbandonProcessGroup": True,
            }
        )
        then = (
            "The node starts when you log in. To start it now, run `launchctl load "
            f"{shlex.quote(str(path))}`.",
        )
        return Autostart({str(path): content}, {}, then)
    return None


def _unit_word(word: str) -> str:
    """A word as systemd reads it: % and $ mean something to it, and quotes hold spaces together."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"' if any(character in word for character in " \t'\"\\;") else escaped


def _write(plan: Autostart) -> None:
    for name, content in plan.files.items():
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    for name, target in plan.links.items():
        link = Path(name)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(target)


def _remove(plan: Autostart) -> None:
    for name in (*plan.links, *plan.files):
        Path(name).unlink(missing_ok=True)
