"""The program `colla`: all commands, in panels."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

import colla
from colla.cli import (
    autostart,
    communication,
    computer,
    doctor,
    environment,
    files,
    members,
    passes,
    secret,
    services,
    up,
    use,
)
from colla.cli.command import GROUP_PANEL, SHARE_PANEL, commands

HELP = """\
Keep a group's services alive on the computers that its members own.

No server, no coordinator: any computer of the group can be unplugged at any moment, \
and each member alone decides what their own give.
"""
EPILOG = """\
[bold]Begin[/bold]

$ colla group create our-club

$ colla invite

$ colla deploy ./site

[bold]Exit codes[/bold]

0 done · 1 refused or failed · 2 used wrongly · 3 no node runs on this computer · 4 what was named is not there

5 did not happen in time · 130 interrupted

[bold]In scripts[/bold]

In a pipe, lists are lines with columns separated by tabs; --json answers in JSON. Errors stand on stderr.
"""

app = typer.Typer(
    help=HELP,
    epilog=EPILOG,
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["--help", "-h"]},
)
group_app = commands("Found a group, or show this one.")

object_app = commands("The group's files: put, get, list, and what more can be done with them.")


def _show_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(f"colla {colla.__version__}\n")
        raise typer.Exit


@app.callback()
def main(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """The options before the command."""


app.add_typer(group_app, name="group", rich_help_panel=GROUP_PANEL)
members.add(app, group_app)
services.add(app)
secret.add(app)
use.add(app)
passes.add(app)
app.add_typer(object_app, name="object", rich_help_panel=SHARE_PANEL)
files.add(app, object_app)
communication.add(app)
up.add(app, group_app)
computer.add(app)
autostart.add(app)
environment.declare(app)
doctor.add(app)
