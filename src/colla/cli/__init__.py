"""The `colla` command line, built on `colla.Client`. Only `cli.up` starts nodes."""

from __future__ import annotations

import gc
import os
import sys

FIRST_HELP = """\
colla keeps a group's services running on the computers that its members own.

Get started
  colla group create NAME   Create a group and start its first node
  colla invite              Invite a person, who then runs `colla join`
  colla deploy PATH         Deploy a website, a program or a Compose app
  colla token create NAME   Give a phone on your network access to services

Inspect
  colla dashboard           Open the dashboard in your browser
  colla status              Show the state of all nodes and services
  colla ls                  List services (also: ps, inspect, logs)
  colla why SERVICE         Explain where a service runs and what it lacks
  colla snapshot ls SERVICE List the snapshots that you can restore
  colla doctor              Check this node for problems

Manage this node
  colla node contribute     Show or change the resources that it contributes
  colla up -d, colla down   Start or stop this node

More
  colla help [COMMAND]      List all commands, or explain one
"""
"""The output of `colla --help`. It fits a screen of 80 columns by 24 lines."""
LOCAL_COMMANDS = ("status", "ls", "ps")
"""Frequent commands that connect only to the local node, and therefore need no TLS."""
VALUE_OPTIONS = {"--group": "group", "-g": "group", "--home": "home"}


def main() -> None:
    """Run the command that `sys.argv` names."""
    arguments = sys.argv[1:]
    # A shell requests completions through an environment variable and passes no arguments.
    if arguments in ([], ["--help"], ["-h"]) and "_COLLA_COMPLETE" not in os.environ:
        _print_first_help()
        return
    # Imports are lazy so that commands start quickly. Imported objects live until exit, so the garbage
    # collector is told not to scan them.
    gc.disable()
    if arguments[:1] and arguments[0] in LOCAL_COMMANDS:
        _import_asyncio_without_tls()
    if arguments[:1] == ["status"] and (options := parse_global_options(arguments[1:])) is not None:
        # `CommandOutput` flushes every line, so nothing is lost by skipping the interpreter's slow teardown.
        os._exit(_run_status(options))
    from colla.cli.app import build_cli

    if arguments[:1] == ["help"]:
        arguments = [*arguments[1:], "--help"]
    app = build_cli(*arguments[:3])
    gc.freeze()
    gc.enable()
    app(arguments, prog_name="colla")


def parse_global_options(words: list[str]) -> dict[str, str] | None:
    """Parse `--json`, `--group NAME` and `--home DIRECTORY` without Typer, which is slow to import.

    Returns:
        The values by option name, where `json` has an empty value. None if `words` contain anything else,
        which Typer must then parse or reject.
    """
    options, rest = {}, iter(words)
    for word in rest:
        if word == "--json":
            options["json"] = ""
        elif word in VALUE_OPTIONS and (value := next(rest, "")):
            options[VALUE_OPTIONS[word]] = value
        else:
            return None
    return options


def _run_status(options: dict[str, str]) -> int:
    from pathlib import Path

    from colla.api.paths import find_data_directory
    from colla.cli.context import CommandContext, run_command
    from colla.cli.group_status import status
    from colla.cli.output import CommandOutput

    home = find_data_directory(Path(options["home"]) if "home" in options else None)
    context = CommandContext(home, options.get("group"), CommandOutput(json="json" in options))
    return run_command(context, lambda: status(context))


def _import_asyncio_without_tls() -> None:
    """Import asyncio as if Python had been built without OpenSSL, which makes it load faster."""
    if "ssl" not in sys.modules:
        sys.modules["ssl"] = None  # type: ignore[assignment]
        import asyncio  # noqa: F401

        del sys.modules["ssl"]


def _print_first_help() -> None:
    import shutil

    from colla.cli.wrapping import wrap_words

    width = shutil.get_terminal_size().columns
    for line in FIRST_HELP.splitlines():
        sys.stdout.write("\n".join(wrap_words(line, width, indent=4 if line.startswith(" ") else 0)) + "\n")
