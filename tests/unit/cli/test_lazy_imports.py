"""Commands start quickly because each imports only what it needs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import typer

from colla.cli.app import ALIASES, COMMANDS, build_cli


def command_paths(app: typer.Typer) -> list[str]:
    nested = [
        f"{one.name} {path}" for one in app.registered_groups for path in command_paths(one.typer_instance)
    ]
    return [str(one.name) for one in app.registered_commands] + nested


def test_each_command_is_loaded_without_the_others() -> None:
    assert sorted(command_paths(build_cli("mistyped"))) == sorted([*COMMANDS, *ALIASES])
    for path in (*COMMANDS, *ALIASES):
        assert command_paths(build_cli(*path.split(), "argument")) == [path]


def test_status_in_a_pipe_imports_neither_rich_nor_other_commands(home: Path) -> None:
    code = "import atexit, sys, colla.cli; atexit.register(lambda: print(*sys.modules)); colla.cli.main()"
    line = [sys.executable, "-c", code, "status", "--home", str(home)]
    done = subprocess.run(line, env={}, capture_output=True, text=True, check=False)
    imported = set(done.stdout.split())
    assert done.returncode == 3, done.stderr
    modules = {target.partition(".")[0] for target in COMMANDS.values()}
    assert {name for name in modules if f"colla.cli.{name}" in imported} == {"nodes"}
    assert not imported & {"rich", "aiohttp", "psutil", "ssl", "colla.core"}
