"""The program `colla`: all commands, in panels."""

from __future__ import annotations

import importlib
import sys
from typing import Annotated

import typer

import colla
from colla.cli.command import GROUP_PANEL, commands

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

0 done · 1 refused or failed · 2 used wrongly · 3 colla does not run on this computer · 4 what was named is not there

5 did not happen in time · 130 interrupted

[bold]In scripts[/bold]

In a pipe, lists are lines with columns separated by tabs; --json answers in JSON. Errors stand on stderr.
"""

MODULES = {
    "members": "group invite members nodes status audit tickets revoke rename adopt delegate member node",
    "services": "deploy services show activate deactivate runs-on scale eliminate rm logs stats why",
    "apps": "apps",
    "data": "data rollback",
    "secret": "secret",
    "use": "dashboard open locate exec forward",
    "passes": "pass",
    "files": "object put get ls",
    "communication": "send inbox events presence notices",
    "up": "group join up demo",
    "computer": "down log contribute drain pause resume leave connect",
    "autostart": "autostart",
    "environment": "environment",
    "doctor": "doctor",
}
"""The modules of `cli` in the order of the help, and the commands that the `add` of each declares."""


def _show_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(f"colla {colla.__version__}\n")
        raise typer.Exit


def main(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """The options before the command."""


def program(asked: str = "") -> typer.Typer:
    """With only the command that is asked for, so that it begins at once; with all for any other word."""
    app = typer.Typer(
        help=HELP,
        epilog=EPILOG,
        no_args_is_help=True,
        rich_markup_mode="rich",
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["--help", "-h"]},
    )
    app.callback()(main)
    group_app = commands("Found a group, or show this one.")
    app.add_typer(group_app, name="group", rich_help_panel=GROUP_PANEL)
    needed = [name for name, words in MODULES.items() if asked in words.split()]
    for name in needed or MODULES:
        module = importlib.import_module(f"colla.cli.{name}")
        if "group" in MODULES[name].split():
            module.add(app, group_app)
        else:
            module.add(app)
    if needed:
        # typer would build the options of all commands to run one.
        app.registered_commands = [one for one in app.registered_commands if one.name == asked]
        app.registered_groups = [one for one in app.registered_groups if one.name == asked]
    return app
