"""A command begins at once: it imports what it needs, and no more."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import typer

from colla.cli.app import MODULES, program


def names(app: typer.Typer) -> list[str]:
    return [str(one.name) for one in app.registered_commands] + [
        str(one.name) for one in app.registered_groups
    ]


def test_every_command_is_found_without_the_others() -> None:
    known = {word for words in MODULES.values() for word in words.split()}
    assert set(names(program("mistyped"))) == known
    for word in known:
        assert names(program(word)) == [word]


def test_status_in_a_pipe_imports_neither_rich_nor_other_commands(home: Path) -> None:
    code = "import atexit, sys, colla.cli; atexit.register(lambda: print(*sys.modules)); colla.cli.main()"
    line = [sys.executable, "-c", code, "status", "--home", str(home)]
    done = subprocess.run(line, env={}, capture_output=True, text=True, check=False)
    imported = set(done.stdout.split())
    assert done.returncode == 3, done.stderr
    assert [name for name in MODULES if f"colla.cli.{name}" in imported] == ["members"]
    assert not imported & {"rich", "aiohttp", "psutil", "colla.core"}
