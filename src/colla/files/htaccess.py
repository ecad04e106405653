"""Finds the files of a directory tree that the deny-all rules of its `.htaccess` files protect.

The rules are `Require all denied` (Apache 2.4), and `Deny from all` or an `Order allow,deny` without `Allow
from all` (Apache 2.2). A rule covers its directory and all subdirectories, or only the matching file names if
it is inside `<Files>` or `<FilesMatch>`. No other directive is interpreted, so nothing lifts a rule.
`project/php_router.py` applies the same rules to PHP apps.

Invariants:
- A pattern that cannot be compiled matches every name.
- The patterns are untrusted regular expressions, so they run only in a child process with a time limit. That
  process executes this file, which therefore uses only the standard library.

Source: Apache HTTP Server 2.4, mod_authz_core, mod_access_compat and "Configuration Sections".
"""

from __future__ import annotations

import codecs
import fnmatch
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

FILE_NAME: Final = ".htaccess"
SCAN_S_MAX: Final = 30.0
EXIT_UNREADABLE: Final = 3
UNCONDITIONAL_SECTIONS: Final = ("ifmodule", "ifversion", "ifdefine", "requireall", "requireany")
"""The sections whose rules always count. Apps use them to deny access with every version of Apache."""

_NameMatcher = Callable[[str], object]


class HtaccessReport(NamedTuple):
    """The effect of a tree's `.htaccess` files. All paths are relative to the tree, whose own path is "".

    Attributes:
        denied: The directories and files that must not be served. A directory includes all that is below it.
        ignored: For each `.htaccess` file that has any, the directives that are not applied.
    """

    denied: frozenset[str]
    ignored: dict[str, list[str]]


class ScanCrashedError(RuntimeError):
    """The child process has failed through no fault of the files. The message is its standard error."""


def scan(root: Path) -> HtaccessReport:
    """Evaluate all `.htaccess` files below `root`. This blocks.

    Raises:
        OSError: A file cannot be read, or the evaluation takes longer than `SCAN_S_MAX` seconds.
        ScanCrashedError: This module has a bug.
    """
    if not any(FILE_NAME in names for _, _, names in os.walk(root)):
        return HtaccessReport(frozenset(), {})
    command = [sys.executable, "-IS", __file__, str(root.resolve())]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=SCAN_S_MAX, check=False)
    except subprocess.TimeoutExpired:
        raise OSError(f"matching their patterns took longer than {SCAN_S_MAX:.0f} s") from None
    if done.returncode == 1:  # Python exits with this after a traceback.
        raise ScanCrashedError(done.stderr)
    if done.returncode:
        raise OSError(done.stderr.strip().rpartition("\n")[2])
    denied, ignored = json.loads(done.stdout)
    return HtaccessReport(frozenset(denied), ignored)


def is_denied(denied: frozenset[str], path: str) -> bool:
    """Return whether the normalized relative `path`, or a directory above it, is one of `denied`."""
    while path and path not in denied:
        path = path.rpartition("/")[0]
    return path in denied


def _evaluate(root: Path) -> tuple[list[str], dict[str, list[str]]]:
    denied = list[str]()
    ignored = dict[str, list[str]]()
    links = list[str]()
    pending: list[tuple[str, list[_NameMatcher]]] = [("", [])]
    while pending:
        prefix, matchers = pending.pop()
        if (file := root / prefix / FILE_NAME).is_file():
            scopes, others = _parse(_read_text(file))
            ignored |= {prefix + FILE_NAME: others} if others else {}
            denied += [prefix.rstrip("/")] if "" in scopes else []
            matchers = [*matchers, *(_compile(scope) for scope in scopes if scope)]
        for entry in list(os.scandir(root / prefix)):
            if entry.is_dir(follow_symlinks=False):
                pending.append((f"{prefix}{entry.name}/", matchers))
            elif any(matches(entry.name) for matches in matchers):
                denied.append(prefix + entry.name)
            elif entry.is_symlink():
                links.append(prefix + entry.name)
    direct = frozenset(denied)
    targets = {link: os.path.relpath(os.path.realpath(root / link), root) for link in links}
    denied += [link for link, target in targets.items() if is_denied(direct, target)]
    return denied, dict(sorted(ignored.items()))


def _read_text(file: Path) -> str:
    """Read a file like `text_files.decode_text`, which this script cannot import."""
    with file.open("rb") as stream:
        is_utf16 = stream.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    return file.read_text("utf-16" if is_utf16 else "utf-8-sig", "replace")


def _parse(text: str) -> tuple[list[str], list[str]]:
    """Return the scopes that a file denies, and the directives that are not applied.

    A scope is "" for the whole directory, `~` and a regular expression, or `=` and a wildcard pattern.
    """
    scopes: list[str | None] = [""]  # None stands for a section whose condition is not interpreted.
    found: dict[str, list[str]] = {"deny": [], "order": [], "allow": []}
    ignored: dict[str, None] = {}
    for line in map(str.strip, text.replace("\\\n", "").split("\n")):
        words = line.lower().replace('"', "").replace("'", "").replace(",", " ").split()
        scope = scopes[-1]
        if not words or line.startswith("#"):
            continue
        if line.startswith("</"):
            scopes = scopes[:-1] or [""]
        elif line.startswith("<"):
            scopes.append(None if scope is None else _enter_section(line, scope))
        elif scope is not None and (kind := _classify(words)):
            found[kind].append(scope)
        elif scope is None or words[0] != "order":
            shown = line.split()[: 3 if words[0] in ("require", "allow", "deny") else 1]
            ignored["".join(filter(str.isprintable, " ".join(shown)))[:60]] = None
    denied = [*found["deny"], *(scope for scope in found["order"] if scope not in found["allow"])]
    if any(scope not in found["order"] or scope in denied for scope in found["allow"]):
        ignored["Allow from all"] = None
    return list(dict.fromkeys(denied)), list(ignored)


def _classify(words: list[str]) -> str:
    if words[:3] == ["require", "all", "denied"]:
        return "deny"
    if words[:3] == ["order", "allow", "deny"]:
        return "order"
    return words[0] if words[0] in ("allow", "deny") and words[1:2] == ["from"] and "all" in words else ""


def _enter_section(line: str, outer: str) -> str | None:
    name, argument, *_ = [*line[1:].removesuffix(">").split(maxsplit=1), "", ""]
    name = name.lower()
    argument = argument.strip()
    if name in ("files", "filesmatch"):
        is_regex = name == "filesmatch" or argument.startswith("~")
        pattern = (argument.removeprefix("~") if name == "files" else argument).strip().strip("\"'")
        return ("~" if is_regex else "=") + pattern
    if name in ("limit", "limitexcept"):
        return outer if ("GET" in argument.upper().split()) == (name == "limit") else None
    return outer if name in UNCONDITIONAL_SECTIONS else None


def _compile(scope: str) -> _NameMatcher:
    pattern = scope[1:]
    if scope[0] == "=":
        return lambda name: fnmatch.fnmatchcase(name, pattern)
    if "[:" in pattern:  # Python would misread a POSIX character class.
        return bool
    try:
        # PCRE allows this flag anywhere in a pattern, and Python only at its start.
        return re.compile(pattern.replace("(?i)", ""), re.IGNORECASE if "(?i)" in pattern else 0).search
    except re.error, OverflowError, RecursionError, ValueError:
        return bool


if __name__ == "__main__":
    try:
        json.dump(_evaluate(Path(sys.argv[1])), sys.stdout)
    except OSError as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_UNREADABLE)
