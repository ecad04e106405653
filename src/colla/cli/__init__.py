"""The `colla` command line, built on `colla.Client`. Only `cli.up` and `cli.demo` start nodes."""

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
    words = sys.argv[1:]
    # A shell asks for completions by a variable, without any word.
    if words in ([], ["--help"], ["-h"]) and "_COLLA_COMPLETE" not in os.environ:
        _print_first_help()
        return
    # What is not needed is not imported: a command shall begin at once.
    # What is imported stays to the end, so looking for garbage in it, now and at exit, is time lost.
    gc.disable()
    from colla.cli.app import program

    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    app = program(*words[:3])
    gc.freeze()
    gc.enable()
    app(words, prog_name="colla")


def _print_first_help() -> None:
    import shutil

    from colla.cli.wrapping import wrap_words

    width = shutil.get_terminal_size().columns
    for line in FIRST_HELP.splitlines():
        sys.stdout.write("\n".join(wrap_words(line, width, indent=4 if line.startswith(" ") else 0)) + "\n")
