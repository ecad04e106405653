"""The command line: a face of `colla.Client`. `cli.up` and `cli.demo` alone start something."""

from __future__ import annotations

import gc
import os
import sys

FIRST_HELP = """\
colla keeps a group's services alive on the computers that its members own.

Begin
  colla group create NAME   found a group on this computer
  colla invite              let a friend in
  colla join                join a group to which you were invited
  colla pass give NAME      let a phone in the house use the services
  colla deploy FOLDER       give the group a web site or a program

Look
  colla dashboard           the group's page, in your browser
  colla status              who is here, and what answers
  colla why SERVICE         where it runs, and what is missing
  colla data SERVICE        where its data are; going back, taking them away
  colla doctor              what is wrong with this computer

Your computer, your word
  colla contribute          see or change what it gives
  colla pause               run nothing for now (colla resume)
  colla down                switch colla off here (colla up)

More
  colla help [COMMAND]      all commands (files, messages, members…), or one
"""
"""For a screen of 80 by 24."""


def main() -> None:
    """The program `colla`."""
    words = sys.argv[1:]
    # A shell asks for completions by a variable, without any word.
    if words in ([], ["--help"], ["-h"]) and "_COLLA_COMPLETE" not in os.environ:
        sys.stdout.write(FIRST_HELP)
        return
    # What is not needed is not imported: a command shall begin at once.
    # What is imported stays to the end, so looking for garbage in it, now and at exit, is time lost.
    gc.disable()
    from colla.cli.app import program

    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    if not {"--help", "-h"}.isdisjoint(words):
        _import_help()
    app = program(words[0] if words else "")
    gc.freeze()
    gc.enable()
    app(words, prog_name="colla")


def _import_help() -> None:
    """Import what typer shows help with, but not its Markdown and tracebacks: we have none, and they take a third of the time."""
    from types import ModuleType

    unused = ("rich.markdown", "rich.traceback")
    for name in unused:
        module = sys.modules[name] = ModuleType(name)
        module.__getattr__ = lambda wanted: type(wanted, (), {})  # type: ignore[method-assign]
    try:
        import typer.rich_utils  # noqa: F401
    finally:
        for name in unused:
            del sys.modules[name]
