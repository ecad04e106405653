"""Formats `--help`. Typer's own formatter truncates options and splits words on narrow terminals."""

from __future__ import annotations

import shutil
from typing import Any

from colla.cli.wrapping import wrap_words

WIDTH_MAX = 100
TERM_COLUMNS_MAX = 32
"""A longer option name gets a line of its own, and its description starts on the next line."""
DESCRIPTION_COLUMNS_MIN = 30


def format_help(command: Any, context: Any) -> str:
    """Return the help of a Typer command or command group, wrapped to the terminal's width."""
    width = min(shutil.get_terminal_size().columns, WIDTH_MAX)
    parameters = [one for one in command.get_params(context) if not getattr(one, "hidden", False)]
    sections: dict[str, list[tuple[str, str]]] = {}
    for name, child in getattr(command, "commands", {}).items():
        sections.setdefault(_section(child, "Commands"), []).append((name, child.short_help or child.help))
    usage = [context.command_path, "COMMAND" if sections else "[OPTIONS]"]
    for one in parameters:
        if one.opts[0].startswith("-"):
            sections.setdefault(_section(one, "Options"), []).append((option_text(one), option_help(one)))
        else:
            usage.append(argument_text(one))
            sections.setdefault("Arguments", []).append((argument_text(one), one.help or ""))
    lines = [*wrap_words(f"Usage: {' '.join(usage)}", width, 4), "", *_paragraphs(command.help, width)]
    for title, entries in sections.items():
        lines += ["", f"{title}:", *_definition_list(entries, width)]
    if command.epilog:
        lines += ["", *_paragraphs(command.epilog, width)]
    return "\n".join(lines) + "\n"


def argument_text(argument: Any) -> str:
    """Return how a positional argument appears in a usage line, such as `[MEMBER...]`."""
    name = (argument.metavar or argument.name).upper()
    name += "..." if argument.nargs == -1 and "..." not in name else ""
    return name if argument.required else f"[{name}]"


def option_text(option: Any) -> str:
    """Return an option's names and placeholder, such as `--tail, -n TAIL`."""
    text = ", ".join(option.opts)
    if option.secondary_opts:
        return f"{text} / {', '.join(option.secondary_opts)}"
    if option.is_flag:
        return text
    return f"{text} {option.metavar or option.opts[0].rpartition('-')[2].upper()}"


def option_help(option: Any) -> str:
    """Return an option's description, followed by its default value if it has one."""
    default = option.default
    if option.is_flag or default in (None, "", (), []) or not option.show_default:
        return option.help or ""
    return f"{option.help} Default: {getattr(default, 'value', default)}."


def _section(entry: Any, default: str) -> str:
    title = getattr(entry, "rich_help_panel", None)
    return title if title and isinstance(title, str) else default


def _paragraphs(text: str | None, width: int) -> list[str]:
    lines = (text or "").splitlines()
    return [part for line in lines for part in wrap_words(line, width, 4 if line.startswith(" ") else 0)]


def _definition_list(entries: list[tuple[str, str]], width: int) -> list[str]:
    column = 4 + max((len(term) for term, _ in entries if len(term) <= TERM_COLUMNS_MAX), default=2)
    if width - column < DESCRIPTION_COLUMNS_MIN:
        column = 6
    lines = []
    for term, description in entries:
        start = f"  {term}  "
        if len(start) > column:
            lines += wrap_words(start.rstrip(), width, 2)
            start = ""
        lines += wrap_words(start.ljust(column) + description, width, column)
    return lines
