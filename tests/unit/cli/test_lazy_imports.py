"""Commands start quickly because each imports only what it needs."""

from __future__ import annotations

import contextlib
import os
import pty
import subprocess
import sys
import termios
from pathlib import Path

import pytest
import typer

from colla.cli import parse_global_options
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


def test_status_imports_neither_typer_nor_other_commands(home: Path) -> None:
    code = "import colla.cli; colla.cli.main()"
    line = [sys.executable, "-X", "importtime", "-c", code, "status", "--home", str(home)]
    done = subprocess.run(line, env={}, capture_output=True, text=True, check=False)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert done.returncode == 3, done.stderr
    assert "Start it with `colla up -d --home" in done.stderr
    modules = {target.partition(".")[0] for target in COMMANDS.values()}
    assert {name for name in modules if f"colla.cli.{name}" in imported} == {"group_status"}
    assert not imported & {"typer", "rich", "aiohttp", "psutil", "_ssl", "_hashlib", "colla.core"}


@pytest.mark.parametrize(
    "line", ["", "--json", "-g a", "--group a --json --home b", "-g a -g b", "--json --json", "-g --json"]
)
def test_status_options_mean_the_same_without_typer(line: str) -> None:
    command = typer.main.get_command(build_cli("status")).commands["status"]
    parsed = command.make_context("status", line.split()).params
    expected = {name: "" if value is True else str(value) for name, value in parsed.items() if value}
    assert set(parsed) == {"group", "home", "json"}, "`colla.cli.parse_global_options` needs the new option."
    assert parse_global_options(line.split()) == expected


@pytest.mark.parametrize("words", [["--help"], ["x"], ["-g"], ["--home", ""], ["--group=a"], ["--json", "x"]])
def test_other_status_arguments_are_left_to_typer(words: list[str]) -> None:
    assert parse_global_options(words) is None


PRINT_SAMPLES = """
import sys
from colla.cli.output import ANSI_CODES, CommandOutput
out = CommandOutput()
for style in (*ANSI_CODES, "bold red", ""):
    out.print_text("Some words that do not fit on one line of this terminal. \\x1b[2J", style)
out.print_table(("NODE", "STATUS"), [("日本", "online"), ("attic", "left")])
out.warn("A warning that does not fit on one line of this terminal either.")
sys.exit("rich.console" in sys.modules)
"""


def print_on_terminal(code: str, **variables: str) -> tuple[int, bytes]:
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 40))
    line, environment = [sys.executable, "-c", code], {"TERM": "xterm", **variables}
    with os.fdopen(ours, "rb", buffering=0) as screen:
        done = subprocess.run(line, env=environment, stdin=theirs, stdout=theirs, stderr=theirs, check=False)
        os.close(theirs)
        shown = b""
        with contextlib.suppress(OSError):  # Linux reports the end of a terminal's output as an error.
            while more := screen.read(4096):
                shown += more
    return done.returncode, shown


def test_a_terminal_shows_the_same_without_the_rich_console() -> None:
    loaded_console, shown = print_on_terminal(PRINT_SAMPLES)
    assert not loaded_console, shown
    assert b"\x1b[32monline\x1b[0m" in shown
    assert b"\x1b[2J" not in shown
    assert print_on_terminal(f"import rich.console{PRINT_SAMPLES}") == (True, shown)
    assert b"\x1b[32m" not in print_on_terminal(PRINT_SAMPLES, NO_COLOR="1")[1]
