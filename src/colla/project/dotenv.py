"""The parser for `.env` files. Compose apps and the commands that set secrets both use it.

Source: Docker Compose, ".env file syntax".
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from colla.model.errors import CollaError

_LINE: Final = re.compile(
    r"""
    (?: [ \t]* (?:export[ \t]+)? (?P<name>[\w.\[\]-]+) [ \t]* [=:]
        (?: [ \t]* "(?P<double>(?:\\.|[^"\\])*)" | [ \t]* '(?P<single>(?:\\'|[^'])*)' | (?P<bare>[^\n]*) )
    )?
    (?P<rest>[^\n]*) (?:\n|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", "$": "$$", '"': '"', "\\": "\\"}
_INTERPOLATION: Final = re.compile(r"\$[$A-Za-z_{]")


class DotenvEntry(NamedTuple):
    """One assignment in a `.env` file.

    If `interpolate` is true, `value` is a Compose template: `$NAME` is a variable and `$$` is a dollar sign.
    """

    name: str
    value: str
    interpolate: bool


def parse_dotenv(text: str) -> list[DotenvEntry]:
    """Return the assignments in the text of a `.env` file, in order. Other lines are skipped."""
    return [_decode_entry(line) for line in _match_lines(text) if line["name"]]


def parse_literal_dotenv(text: str, source: str) -> dict[str, str]:
    """Return the values in a `.env` file that must not use variables, such as a file of passwords.

    A dollar sign that Compose would interpolate is an error. Expanding it would corrupt a password, and
    keeping it would give the same file two meanings.

    Args:
        source: The name of the file, for error messages. These never contain a value.
    Raises:
        CollaError: `unreadable` if a line is malformed or contains such a dollar sign.
    """
    values: dict[str, str] = {}
    for line in _match_lines(text):
        if problem := _find_problem(line):
            number = line.string.count("\n", 0, line.start()) + 1
            raise CollaError("unreadable", f"Line {number} of {source} {problem[0]}.", problem[1])
        if line["name"]:
            name, value, interpolate = _decode_entry(line)
            values[name] = value.replace("$$", "$") if interpolate else value
    return values


def _match_lines(text: str) -> Iterator[re.Match[str]]:
    """Yield one match for each logical line. A quoted value may span several physical lines."""
    return _LINE.finditer(text.replace("\r\n", "\n"))


def _decode_entry(line: re.Match[str]) -> DotenvEntry:
    if line["single"] is not None:
        return DotenvEntry(line["name"], line["single"].replace("\\'", "'"), interpolate=False)
    if line["double"] is not None:
        value = re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), line["double"])
    else:
        value = re.split(r"\s#", line["bare"])[0].strip()
    return DotenvEntry(line["name"], value, interpolate=True)


def _find_problem(line: re.Match[str]) -> tuple[str, str] | None:
    """Return why the line has no single literal meaning and how to fix it, or None if it has one."""
    if line["rest"].strip()[:1] not in ("", "#"):
        return "is not in the form NAME=VALUE", "Write one assignment per line, and start comments with #."
    if line["bare"] and line["bare"].lstrip().startswith(("'", '"')):
        return "has a quote that is never closed", "Add the closing quote."
    if line["double"] is not None:
        template = re.sub(r"\\.", "\\\\", line["double"])
    else:
        template = _decode_entry(line).value if line["bare"] else ""
    if _INTERPOLATION.search(template):
        return (
            "has a $ that Compose would expand, but variables are not supported in a file of secrets",
            f"To keep the value as it is written, put it in single quotes: {line['name']}='...'",
        )
    return None
