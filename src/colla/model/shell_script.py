"""Makes a shell script of several lines end at its first failure.

`set -e` overlooks a failure of `a` in `a && b`, and that of `! a`. Such a line is therefore followed by
`(exit $?)`, which repeats its status as a command that `set -e` does see. That changes nothing else, so it is
harmless in the condition of an `if` or a `while`.
"""

import re
from typing import Final

STATUS_CHECK: Final = "; (exit $?)"
COMMAND_LINE: Final = re.compile(r"(?:(?:&&|\|)\s*+|[^\n])++")
"""Matches a line, together with the following ones if it ends with an operator."""
_ANYWHERE: Final = r"\\.|`(?:\\.|[^`\\])*+`?|\$\{[^{}]*+\}|\$\("
_TOKEN_IN_QUOTES: Final = re.compile(f"{_ANYWHERE}|.", re.DOTALL)
_TOKEN: Final = re.compile(
    _ANYWHERE + r"|'[^']*+'?|(?P<comment>(?<![^\s;&|(])(?<!\\ )#[^\n]*+)"
    r"|<<<++|<<-?[ \t]*+(?P<marker>[^\s\d;&|<>()][^\s;&|<>()]*+)|.",
    re.DOTALL,
)
_PREFIXES: Final = ("if", "elif", "then", "else", "while", "until", "do", "{", "!")
"""The reserved words that another command must follow."""
_CLOSERS: Final = ("fi", "done", "esac", "}", ")")


def end_at_first_failure(script: str) -> str:
    """Return a script that runs the lines of `script` until one fails."""
    parts = ["set -e\n"]
    copied = 0
    for line in COMMAND_LINE.finditer(_hide_all_but_syntax(script).rstrip()):
        syntax = line[0].rstrip().removesuffix(";")
        if line.end() < line.endpos and _needs_check(syntax):
            end = line.start() + len(syntax)
            parts += [script[copied:end], STATUS_CHECK]
            copied = end
    return "".join([*parts, script[copied:]])


def _needs_check(line: str) -> bool:
    """Return whether a line ends with a whole command, whose failure `set -e` may overlook."""
    words = re.split(r"[;&|(]|\)(?!$)", line)[-1].split()
    command = next((word for word in words if word not in _PREFIXES), None)
    if command in (None, "for", "case") or line.endswith("()"):
        return False
    return command in _CLOSERS or (";;" not in line and ("&&" in line or line.split()[0] == "!"))


def _hide_all_but_syntax(script: str) -> str:
    """Return `script` with `_` for quotes and substitutions, and spaces for comments and here-documents."""
    hidden = []
    closers: list[str] = []
    markers: list[str] = []
    at = 0
    while found := (_TOKEN_IN_QUOTES if closers[-1:] == ['"'] else _TOKEN).match(script, at):
        token = found[0]
        is_nested = bool(closers)
        if token == "\n" and markers:
            token = script[at : _skip_documents(script, at, markers)]
            markers = []
        elif closers[-1:] == [token]:
            closers.pop()
        elif token in ('"', "$(") or (token == "(" and closers[-1:] == [")"]):
            closers.append('"' if token == '"' else ")")
        elif found.lastgroup == "marker":
            markers.append(re.sub(r"""['"\\]""", "", found["marker"]))
        if is_nested or closers:
            hidden.append("_" * len(token))
        elif found.lastgroup == "comment" or token != found[0] or token == "\\\n":
            hidden.append(" " * len(token))
        else:
            hidden.append(token if len(token) == 1 else "_" * len(token))
        at += len(token)
    return "".join(hidden)


def _skip_documents(script: str, at: int, markers: list[str]) -> int:
    """Return where the here-documents end that follow the line break at `at`, before their last one."""
    for marker in markers:
        end = re.compile(rf"\n\t*+{re.escape(marker)}(?=\n|$)").search(script, at)
        at = end.end() if end else len(script)
    return at
