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
    from colla.cli.app import build_cli

    if arguments[:1] == ["help"]:
        arguments = [*arguments[1:], "--help"]
    app = build_cli(*arguments[:3])
    gc.freeze()
    gc.enable()
    app(arguments, prog_name="colla")


def _print_first_help() -> None:
    import shutil

    from colla.cli.wrapping import wrap_words

    width = shutil.get_terminal_size().columns
    for line in FIRST_HELP.splitlines():
        sys.stdout.write("\n".join(wrap_words(line, width, indent=4 if line.startswith(" ") else 0)) + "\n")
