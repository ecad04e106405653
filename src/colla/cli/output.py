"""Where a command writes: results on stdout, everything else on stderr.

Three readers: a person at a terminal (tables, colours, progress), a pipe (one line per row, columns separated
by tabs, no
heading), a program (`--json`: the structs of `api/types.py`; several values as one line each). Invariant:
text
from others is cleaned here, in one place, and is never taken for markup.
"""

from __future__ import annotations

import math
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, TextIO, TypeVar

import msgspec

from colla.api.types import ApiError
from colla.cli.wrapping import COLUMN_GAP, fit_columns, wrap_words
from colla.model.errors import CollaError
from colla.model.public_json import encode_public
from colla.model.text import escape_controls, escape_json_controls

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress as RichProgress
    from rich.progress import TaskID
    from rich.text import Text

T = TypeVar("T")

STYLES = {
    "online": "green",
    "ok": "green",
    "running": "green",
    "yes": "green",
    "active": "green",
    "suspected": "yellow",
    "warning": "yellow",
    "draining": "yellow",
    "paused": "yellow",
    "problem": "red",
    "refused": "red",
    "offline": "red",
    "left": "dim",
    "inactive": "dim",
}
"""Words that have a colour where they fill a cell of a table."""


def _text(*pieces: tuple[str, str]) -> Text:
    from rich.text import Text

    return Text.assemble(*((escape_controls(text), style) for text, style in pieces))


class _Stream:
    """stdout or stderr. rich takes long to import, and a pipe needs none of it."""

    def __init__(self, *, stderr: bool) -> None:
        self._stderr = stderr
        forced = "FORCE_COLOR" in os.environ or "TTY_COMPATIBLE" in os.environ
        self.is_terminal = (forced or bool(self._file and self._file.isatty())) and self.console.is_terminal

    @property
    def _file(self) -> TextIO | None:
        """None if the program was started with it closed."""
        return sys.stderr if self._stderr else sys.stdout

    @cached_property
    def console(self) -> Console:
        """For what is more than a line."""
        from rich.console import Console

        return Console(stderr=self._stderr, highlight=False, soft_wrap=True)

    def wrapped(self, text: str, style: str = "", *, indent: int = 0) -> None:
        """Write one line of prose. On a terminal it wraps at word boundaries; in a pipe it stays one line."""
        for part in self.wrap(text, indent):
            self.line((part, style))

    def labeled(self, label: tuple[str, str], text: str, style: str = "") -> None:
        """Write a styled label followed by prose whose further lines are aligned with its first."""
        start, indent = escape_controls(label[0]), len(label[0])
        first, *more = self.wrap(start + text, indent)
        self.line((first[:indent], label[1]), (first[indent:], style))
        for part in more:
            self.line((part, style))

    def wrap(self, text: str, indent: int = 0) -> list[str]:
        """Return the lines that `text` occupies on this stream."""
        if not self.is_terminal:
            return [text]
        from rich.cells import cell_len

        width = self.console.width
        return wrap_words(escape_controls(text), width, indent if 2 * indent < width else 2, cell_len)

    def line(self, *pieces: tuple[str, str], end: str = "\n") -> None:
        """Write texts, cleaned; on a terminal each in its style."""
        if self.is_terminal:
            self.console.print(_text(*pieces), end=end)
        elif self._file:
            self._file.write("".join(escape_controls(text) for text, _ in pieces) + end)
            self._file.flush()


class Output:
    """See the module's docstring."""

    def __init__(self, *, json: bool = False) -> None:
        self.json = json
        self._results = _Stream(stderr=False)
        self._errors = _Stream(stderr=True)
        self.terminal = self._results.is_terminal and not json
        self.watched = self._errors.is_terminal and not json

    @property
    def errors(self) -> Console:
        """The console of stderr, for what draws on it by itself: bars of progress."""
        return self._errors.console

    def plain(self, verbose: bool) -> bool:
        """Return whether to omit internal details. Pipes and --verbose include them."""
        return self.terminal and not verbose

    def answer(self, value: Any) -> None:
        """The result for a program: JSON on stdout, one line."""
        sys.stdout.write(escape_json_controls(encode_public(value).decode()) + "\n")
        sys.stdout.flush()

    def result(self, value: Any, text: str) -> None:
        """What a command did: the value for a program, the text for people and pipes."""
        if self.json:
            self.answer(value)
        else:
            self.say(text)

    def say(self, text: str, style: str = "") -> None:
        """A line of the result, for people and pipes. Newlines in it are kept, everything else is cleaned."""
        for line in text.split("\n"):
            self._results.wrapped(line, style)

    def verbatim(self, text: str) -> None:
        """Print a result that must not be wrapped, such as a command to copy, a secret or a QR code."""
        for line in text.split("\n"):
            self._results.line((line, ""))

    def verbatim_note(self, text: str) -> None:
        """Print a line on stderr that must not be wrapped, such as a command to copy or a log line."""
        if not self.json:
            self._errors.line((text, ""))

    def write(self, text: str) -> None:
        """A piece of what a program elsewhere wrote, as it was, but for what a terminal would obey."""
        shown = text if not sys.stdout.isatty() else "\n".join(map(escape_controls, text.split("\n")))
        sys.stdout.write(shown)
        sys.stdout.flush()

    def row(self, cells: Sequence[str]) -> None:
        """One line for a pipe: cells separated by tabs."""
        sys.stdout.write("\t".join(escape_controls(cell) for cell in cells) + "\n")
        sys.stdout.flush()

    def note(self, text: str, style: str = "") -> None:
        """Something on the way, on stderr; programs are not told."""
        if not self.json:
            self._errors.wrapped(text, style)

    def warn(self, text: str) -> None:
        """Something that the person should know, on stderr; also when a program reads the result."""
        self._errors.labeled(("warning: ", "yellow"), text)

    def fail(self, error: CollaError) -> None:
        """Why it did not work and what to do, on stderr."""
        if self.json:
            report = ApiError(error.code, error.message, error.hint)
            sys.stderr.write(escape_json_controls(msgspec.json.encode(report).decode()) + "\n")
            return
        # Further lines are indented, so that no text of others passes for a message of its own.
        first, *more = error.message.split("\n")
        self._errors.labeled(("colla: ", "bold red"), first)
        for line in [*more, error.hint] if error.hint else more:
            self._errors.wrapped(" " * ERROR_INDENT + line, indent=ERROR_INDENT)

    def rows(self, values: Sequence[T], columns: Sequence[str], row: Callable[[T], Sequence[str]]) -> None:
        """What a command found: the values for a program, else a table with a row of each."""
        if self.json:
            self.answer(values)
        else:
            self.table(columns, map(row, values))

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[str]], title: str = "") -> None:
        """Print a table: aligned on a terminal, and as tab-separated lines without headings in a pipe.

        If the terminal is too narrow for the columns, each row is printed as a list of names and values.
        """
        if not self.terminal:
            for row in rows:
                self.row(row)
            return
        from rich.cells import cell_len

        if title:
            self.say(title, "italic")
        cleaned = [[escape_controls(cell) for cell in row] for row in rows]
        widths = fit_columns([columns, *cleaned], self._results.console.width, cell_len)
        if widths is None:
            for row in cleaned:
                self.pairs(zip(columns, row, strict=False))
                self.say("")
            return
        self._aligned_row(columns, widths, "bold")
        for row in cleaned:
            self._aligned_row(row, widths)

    def _aligned_row(self, cells: Sequence[str], widths: list[int], style: str = "") -> None:
        from rich.cells import cell_len

        wrapped = [wrap_words(cell, width, 0, cell_len) for cell, width in zip(cells, widths, strict=False)]
        for parts in zip_longest(*wrapped, fillvalue=""):
            pieces, padding = [], 0
            for part, cell, width in zip(parts, cells, widths, strict=False):
                if part:
                    pieces += [(" " * padding, ""), (part, style or STYLES.get(cell, ""))]
                    padding = 0
                padding += width + COLUMN_GAP - cell_len(part)
            self._results.line(*pieces)

    def pairs(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Names and values, one per line."""
        shown = list(pairs)
        if not self.terminal:
            self.table((), shown)
            return
        width = max((len(name) for name, _ in shown), default=0)
        for name, value in shown:
            self._results.labeled((name.ljust(width + COLUMN_GAP), "bold"), value, STYLES.get(value, ""))

    @contextmanager
    def progress(self, text: str) -> Iterator[Progress]:
        """Show on a terminal that something goes on; in a pipe, say it once."""
        if not self.watched:
            self.note(text)
            yield Progress(None)
            return
        with self.errors.status(_text((text, ""))) as status:
            yield Progress(status)

    @contextmanager
    def bar(self, text: str) -> Iterator[Bar]:
        """Show on a terminal how far something is; in a pipe, say once that it goes on."""
        if not self.watched:
            self.note(text)
            yield Bar()
            return
        from rich import progress

        columns = (
            progress.TextColumn("{task.description}", markup=False),
            progress.BarColumn(),
            progress.DownloadColumn(binary_units=True),
            progress.TransferSpeedColumn(),
            progress.TimeRemainingColumn(),
        )
        with progress.Progress(*columns, console=self.errors, transient=True) as shown:
            yield Bar(shown, shown.add_task(escape_controls(text), total=None))

    @property
    def can_ask(self) -> bool:
        """Whether a person sees a question and can answer it."""
        return self.watched and sys.stdin.isatty()

    def ask(self, question: str, *, default: bool) -> bool:
        """A question with yes or no. Where nobody can answer, the default holds."""
        if not sys.stdin.isatty():
            return default
        while True:
            reply = self.ask_text(f"{question} [{'Y/n' if default else 'y/N'}]", "").strip().lower()
            if not reply:
                return default
            if reply in ("y", "yes", "n", "no"):
                return reply.startswith("y")

    def ask_text(self, question: str, default: str) -> str:
        """A question with a free answer; an empty one takes the default."""
        suffix = f" [{default}]" if default else ""
        *above, last = self._errors.wrap(f"{question}{suffix}:")
        for line in above:
            self._errors.line((line, ""))
        self._errors.line((f"{last} ", ""), end="")
        sys.stderr.flush()
        reply = sys.stdin.readline()
        if not reply:
            raise KeyboardInterrupt
        return reply.strip() or default


class Bar:
    """A bar with how much is done, how fast it goes and how long it will take."""

    def __init__(self, shown: RichProgress | None = None, line: TaskID | None = None) -> None:
        self._shown = shown
        self._line = line
        self._phase = ""

    def update(self, phase: str, done_bytes: int, total_bytes: int) -> None:
        """So far it is; nothing in a pipe. Another `phase` begins at its own beginning."""
        if self._shown is None or self._line is None:
            return
        if phase != self._phase:
            self._phase = phase
            self._shown.reset(self._line)
        self._shown.update(
            self._line, description=escape_controls(phase), completed=done_bytes, total=total_bytes or None
        )


class Progress:
    """The line that says what is going on."""

    def __init__(self, status: Any) -> None:
        self._status = status

    def update(self, text: str) -> None:
        """Say something else; nothing in a pipe."""
        if self._status is not None:
            self._status.update(_text((text, "")))


# How values look to a person, and how a person writes them.

KIB, MIB, GIB, TIB = 1 << 10, 1 << 20, 1 << 30, 1 << 40
SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt]?)(i?b)?", re.IGNORECASE)
DURATION = re.compile(r"(\d+(?:\.\d+)?)\s*(s|m|min|h|d|w)?", re.IGNORECASE)
DURATION_S = {"s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0}
SHORT_ID = 10
ERROR_INDENT = len("colla: ")


def size_text(size_bytes: float) -> str:
    """`1.5 GiB`."""
    for unit, name in ((TIB, "TiB"), (GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if size_bytes >= unit:
            return f"{size_bytes / unit:.3g} {name}"
    return f"{size_bytes:.0f} B"


def duration_text(seconds: float) -> str:
    """`0.4 s`, `12 s`, `3 min`, `5 h`, `2 d`."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    for unit, limit, name in ((1, 120, "s"), (60, 7200, "min"), (3600, 172_800, "h")):
        if seconds < limit:
            return f"{seconds / unit:.0f} {name}"
    return f"{seconds / 86400:.0f} d"


def moment_text(at_s: float) -> str:
    """A moment, in local time to the minute."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at_s))


def parse_size(text: str) -> int:
    """Bytes from `10GB`, `512MiB`, `2G` or `0`: GB is 1000³, GiB and G are 1024³. Raises `ValueError`."""
    match = SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a valid size; use a value such as 10GB, 512MiB or 0")
    base = 1000 if (match[3] or "").lower() == "b" else 1024
    size = float(match[1]) * base ** " kmgt".index((match[2] or " ").lower())
    if not math.isfinite(size):
        raise ValueError("the size is too large")
    return int(size)


def parse_duration(text: str) -> float:
    """Seconds from `90s`, `30m`, `12h`, `7d`, `2w`. Raises `ValueError`."""
    match = DURATION.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a valid duration; use a value such as 30m, 12h or 7d")
    return float(match[1]) * DURATION_S[(match[2] or "s").lower()]


def parse_pair(text: str) -> tuple[str, str]:
    """`KEY=VALUE`. Raises `ValueError`."""
    key, separator, value = text.partition("=")
    if not separator or not key.strip():
        raise ValueError(f"{text!r} must have the form KEY=VALUE")
    return key.strip(), value


def parse_pairs(texts: list[str]) -> dict[str, str]:
    """Several `KEY=VALUE`; the last of a key counts."""
    return dict(parse_pair(text) for text in texts)


def qr_text(text: str) -> str:
    """A QR code, for a terminal."""
    # segno writes the colours of a terminal; blocks of text are understood everywhere and can be cleaned.
    import segno

    rows = [list(row) for row in segno.make(text, micro=False).matrix_iter(border=2)]
    rows += [[0] * len(rows[0])] * (len(rows) % 2)
    blocks = {(0, 0): "█", (0, 1): "▀", (1, 0): "▄", (1, 1): " "}
    return "\n".join(
        "".join(blocks[bool(a), bool(b)] for a, b in zip(upper, lower, strict=True))
        for upper, lower in zip(rows[::2], rows[1::2], strict=True)
    )


def short_id(text: str) -> str:
    """The first digits of a long hexadecimal id."""
    return text[:SHORT_ID]


def list_text(items: tuple[str, ...] | list[str], empty: str = "–") -> str:
    """`a, b, c`, or a dash."""
    return ", ".join(items) or empty


def replicas_text(count: int) -> str:
    """Return `1 replica` or `3 replicas`."""
    return count_text(count, "replica")


def stored_on_text(nodes: int) -> str:
    """Return a sentence that says how many nodes have stored a change."""
    return f"The change is stored on {count_text(nodes, 'node')}."


def cores_text(cores: float) -> str:
    """`1 core`, `1.5 cores`."""
    return "1 core" if cores == 1 else f"{cores:g} cores"


def count_text(count: int, one: str, many: str = "") -> str:
    """`1 replica`, `3 replicas`."""
    return f"{count} {one if count == 1 else many or one + 's'}"
