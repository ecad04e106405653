"""One reading of a Compose file: what is known beside it, what is found on the way, and the small forms of its values.

Every scalar of a file is text here, as in YAML 1.2 and unlike PyYAML's habit: `22:22` is no number of seconds, `no` is no flag, and
`3.10` keeps its zero. Invariant: every path of this computer that a file names passes `Reading.beside`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from colla.client.deploying import NOTHING_SAID, Said
from colla.client.sizes import parse_size
from colla.model.errors import CollaError
from colla.model.service import Specification

Table = dict[str, Any]
FILE_BYTES_MAX: Final = 1 << 20
OWN_KEY: Final = "x-colla"
UNKNOWN: Final = "colla has nothing like it"
_TIME: Final = re.compile(r"(\d{1,9}(?:\.\d+)?)(h|ms|m|s|us|ns|$)")
_SECONDS: Final = {"h": 3600, "m": 60, "s": 1, "": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}


class Circumstances(msgspec.Struct, frozen=True):
    """All that counts beside the files. `said.env` are values for the file's variables."""

    said: Said = NOTHING_SAID
    secret: tuple[str, ...] = ()
    """Those of them that are secrets whatever they look like."""
    before: Specification | None = None
    """The version that this one follows."""
    held: dict[str, str | None] = {}
    """The secrets of that one; None where this computer cannot read the value."""
    gateway_port: int = 8642
    room_bytes: int = 0
    """The most memory that one of the group's computers gives to containers."""
    within: Path | None = None
    """For files of others: nothing outside of this folder is read, and nothing is built."""
    template: bool = False
    """It is of a catalogue, and so in Coolify's dialect whatever it looks like."""
    port: int = 0
    """Where the catalogue says that it answers."""

    def __repr__(self) -> str:
        return "Circumstances(…)"


class Unfit(Exception):
    """What stands at some place of the file cannot be given; the text says why."""


class Reading:
    """What all parts of the reader share."""

    def __init__(self, path: Path, circumstances: Circumstances) -> None:
        self.path = path
        self.folder = path.parent.resolve()
        self.circumstances = circumstances
        self.problems: dict[str, None] = {}
        self.warnings: dict[str, None] = {}
        self.private: set[Path] = set()
        """Files whose contents became secrets."""
        self._notes: dict[str, dict[str, None]] = {}

    @contextmanager
    def at(self, place: str) -> Iterator[None]:
        """What is `Unfit` inside is refused under this name, and the reading goes on behind it."""
        try:
            yield
        except Unfit as why:
            self.refuse(place, str(why))

    def refuse(self, place: str, why: str) -> None:
        self.problems[f"{place}: {why}"] = None

    def note(self, place: str, text: str) -> None:
        self._notes.setdefault(text, {})[place] = None

    @property
    def notes(self) -> tuple[str, ...]:
        """Each once, behind all the places that it is about."""
        return tuple(f"{', '.join(places)}: {text}" for text, places in self._notes.items())

    def check(self) -> None:
        """Raises `CollaError("compose_unsupported")` with all that was refused so far, a line each."""
        if self.problems:
            lines = [
                f"{self.path.name} asks for what colla cannot give:",
                *(f"- {one}" for one in self.problems),
            ]
            hint = "Change these, or take them out if the program can do without."
            raise CollaError("compose_unsupported", "\n".join(lines), hint)

    def beside(self, named: str, folder: Path | None = None) -> Path:
        """The path that a file in `folder` means. Raises `Unfit`."""
        path, within = ((folder or self.folder) / named).resolve(), self.circumstances.within
        if within is not None and not path.is_relative_to(within.resolve()):
            raise Unfit(f"{named} is not among the files that came with it")
        return path

    def shown(self, path: Path) -> str:
        """A path as the file would name it."""
        return os.path.relpath(path, self.folder)

    def text_of(self, path: Path) -> str:
        """Raises `Unfit`."""
        try:
            with path.open("rb") as file:
                data = file.read(FILE_BYTES_MAX + 1)
            if len(data) > FILE_BYTES_MAX:
                raise Unfit(f"{self.shown(path)} is too long")
            return data.decode("utf-8-sig")
        except FileNotFoundError:
            raise self.missing(path) from None
        except OSError as error:
            raise Unfit(f"{self.shown(path)} cannot be read ({error.strerror})") from None
        except UnicodeDecodeError:
            raise Unfit(f"{self.shown(path)} is no text") from None

    def missing(self, path: Path) -> Unfit:
        """What to say of a file that is not there."""
        forms = ("{}.example", "{}.sample", "{}.template", "{}.dist", "example{}", "sample{}")
        models = [name for form in forms if (path.parent / (name := form.format(path.name))).is_file()]
        how = f"copy {models[0]} to it" if models else "make it as the program's page says"
        return Unfit(f"the file {self.shown(path)} is not there: {how}")


def table(value: Any) -> Table:
    """Raises `Unfit`, as all of the following."""
    if not isinstance(value or {}, dict):
        raise Unfit("it has names and values below it in Compose files")
    return value or {}


def text(value: Any) -> str:
    """A scalar; nothing is empty."""
    if not isinstance(value, str | None):
        raise Unfit("it is one value in Compose files")
    return value or ""


def several(value: Any) -> list[Any]:
    """A list, or one value that stands for it."""
    return value if isinstance(value, list) else [value] if value else []


def texts(value: Any) -> tuple[str, ...]:
    """The same, of scalars."""
    return tuple(map(text, several(value)))


def pairs(value: Any) -> Table:
    """A table, or a list of `NAME=VALUE` and bare names, which have None."""
    if isinstance(value, dict):
        return dict(value)
    split = [one.partition("=") for one in texts(value) if one]
    return {name.strip(): said if equals else None for name, equals, said in split}


def flag(value: Any, default: bool = False) -> bool:
    """True or false, in any of the spellings of YAML."""
    word = text(value).lower()
    if word not in ("", "true", "yes", "y", "on", "1", "false", "no", "n", "off", "0"):
        raise Unfit(f"{word!r} is neither true nor false")
    return word in ("true", "yes", "y", "on", "1") if word else default


def number(value: Any, default: int = 0) -> int:
    """A whole one."""
    if not re.fullmatch(r"(-?[0-9]{1,18})?", text(value)):
        raise Unfit(f"{value!r} is no whole number")
    return int(value or default)


def size_bytes(value: Any) -> int:
    """0 where nothing is said."""
    size = parse_size(text(value).strip() or "0")
    if size is None:
        raise Unfit(f"{value!r} is no amount of memory, as 512M")
    return size


def seconds(value: Any, default: float) -> float:
    """No time at all is how Compose says that the default holds."""
    if _TIME.sub("", text(value)):
        raise Unfit(f"{value!r} is no time, as 1m30s")
    return sum(float(amount) * _SECONDS[unit] for amount, unit in _TIME.findall(text(value))) or default


def mode(value: Any) -> int | None:
    """Permissions: octal, however they are written, unless they cannot be."""
    digits = text(value).removeprefix("0o")
    return int(digits, 8) if re.fullmatch("[0-7]{1,5}", digits) else number(digits) if digits else None
