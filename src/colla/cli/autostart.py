"""`colla node autostart`: starts the node at login, through a systemd user unit or a launchd agent.

The command only writes the files that it lists. It never runs `systemctl` or `launchctl`.
"""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.command import CommandContext
from colla.model.errors import CollaError

SYSTEMD_RUNTIME_DIRECTORY = Path("/run/systemd/system")
SYSTEMD_UNIT_TEMPLATE = """\
[Unit]
Description=colla node for the group {group}
After=network-online.target
Wants=network-online.target

[Service]
ExecStart={command}
Restart=on-failure
RestartSec=5
# The node stops its own child processes. After a crash, replicas keep running and the node reattaches \
to them.
KillMode=process
TimeoutStopSec=60

[Install]
WantedBy=default.target
"""


class AutostartPlan(msgspec.Struct, frozen=True):
    """The changes that make a node start at login.

    Attributes:
        files: The files to write, as path -> content.
        links: The symbolic links to create, as path -> target.
        instructions: What the user can do next, one sentence each.
    """

    files: dict[str, bytes]
    links: dict[str, str]
    instructions: tuple[str, ...]


async def autostart(
    context: CommandContext,
    remove: Annotated[bool, typer.Option("--remove", help="Turn automatic start off.")] = False,
) -> None:
    """Start this node automatically when you log in.

    The command writes a systemd user unit on Linux or a launchd agent on macOS. It does not start the node
    now. Without --group, it applies to all groups on this computer.

    Examples:
        colla node autostart
        colla node autostart --remove
    """
    names: list[str] = []
    instructions: list[str] = []
    for directory in context.find_group_directories():
        plan = plan_autostart(sys.platform, Path.home(), directory, sys.executable)
        if plan is None:
            raise CollaError(
                "not_supported",
                "Automatic start is not supported on this operating system.",
                "Configure the system to run this at login: "
                f"{shlex.join(build_node_command(sys.executable, directory))}",
            )
        if remove:
            _undo_plan(plan)
        else:
            _apply_plan(plan)
        names += [*plan.files, *plan.links]
        instructions += [line for line in plan.instructions if line not in instructions]
    if context.out.json:
        context.out.print_json({"removed" if remove else "written": names})
        return
    for name in names:
        context.out.print_text(f"{'Removed' if remove else 'Wrote'} {name}")
    for line in () if remove else instructions:
        context.out.note(line)


def offer_autostart(context: CommandContext, directory: Path) -> None:
    """Ask whether the new node in `directory` should start at login, and set that up if the user agrees.

    Does nothing without an interactive terminal or a supported service manager.
    """
    plan = plan_autostart(sys.platform, Path.home(), directory.absolute(), sys.executable)
    if (
        plan is None
        or not context.out.can_ask
        or (sys.platform == "linux" and not SYSTEMD_RUNTIME_DIRECTORY.exists())
    ):
        return
    if context.out.ask_yes_no("Start this node automatically when you log in?", default=True):
        _apply_plan(plan)
        context.out.note("Automatic start is on. Turn it off with `colla node autostart --remove`.")


def build_node_command(python: str, directory: Path) -> list[str]:
    """Return the `colla up` command line that runs one group's node in the foreground.

    Args:
        python: The path of the Python interpreter.
        directory: The directory in which this computer stores its state for that group.
    """
    return [python, "-m", "colla", "up", "--home", str(directory.parent), "--group", directory.name]


def plan_autostart(platform: str, home: Path, directory: Path, python: str) -> AutostartPlan | None:
    """Return the systemd user unit or launchd job that starts a node at login, without writing anything.

    The result is None unless `platform` is Linux or macOS.

    Args:
        platform: A value of `sys.platform`.
        home: The user's home directory.
        directory: The directory in which the node stores its state for its group.
        python: The path of the Python interpreter.
    """
    arguments = build_node_command(python, directory)
    if platform.startswith("linux"):
        name = f"colla-{directory.name}.service"
        units = home / ".config" / "systemd" / "user"
        unit = SYSTEMD_UNIT_TEMPLATE.format(
            group=directory.name, command=" ".join(_quote_for_systemd(word) for word in arguments)
        )
        return AutostartPlan(
            files={str(units / name): unit.encode()},
            # `systemctl --user enable` would create the same link.
            links={str(units / "default.target.wants" / name): str(units / name)},
            instructions=(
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
                "ProgramArguments": arguments,
                "RunAtLoad": True,
                "KeepAlive": {"SuccessfulExit": False},
                "AbandonProcessGroup": True,
            }
        )
        instructions = (
            "The node starts when you log in. To start it now, run `launchctl load "
            f"{shlex.quote(str(path))}`.",
        )
        return AutostartPlan({str(path): content}, {}, instructions)
    return None


def _quote_for_systemd(word: str) -> str:
    """Escape one argument for `ExecStart=`, where `%` and `$` are special and spaces need quotes."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"' if any(character in word for character in " \t'\"\\;") else escaped


def _apply_plan(plan: AutostartPlan) -> None:
    for name, content in plan.files.items():
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    for name, target in plan.links.items():
        link = Path(name)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(target)


def _undo_plan(plan: AutostartPlan) -> None:
    for name in (*plan.links, *plan.files):
        Path(name).unlink(missing_ok=True)
