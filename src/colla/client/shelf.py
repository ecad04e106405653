"""The shelf: catalogues of apps in Coolify's format, which a person names by address or file. None comes with colla.

A catalogue is one JSON table: for each name `compose` (in base64), and perhaps `slogan`, `documentation`, `category`, `tags`, `port`. It is
read and judged when it is added, and kept so, for all groups of this computer: what is installed is what was shown. Invariant: a
catalogue is a stranger's. Its apps read no file of this computer, build nothing, and cannot make themselves public.
"""

from __future__ import annotations

import base64
import difflib
import hashlib
import http.client
import re
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.atomic_file import write_atomically
from colla.client.compose.project import read_compose
from colla.client.compose.reading import Circumstances
from colla.client.deploying import NOTHING_SAID, Said, name_like
from colla.client.types import Question
from colla.model import legacy_names
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.formats import FORMAT_VERSION_KEY, FormatHeader, check_format_version
from colla.model.public_json import public_names

CATALOG_VERSION: Final = 1
FOLDER: Final = ".shelf"
CATALOGUE_BYTES_MAX: Final = 32 << 20
APPS_MAX: Final = 5000
CATALOGUES_MAX: Final = 32
SILENCE_S: Final = 30.0
HOW: Final = (
    "Name the address or file of a catalogue in Coolify's format, such as its service-templates.json."
)


class _Entry(msgspec.Struct):
    compose: str
    slogan: str | None = None
    documentation: str | None = None
    category: str | None = None
    tags: list[str] | None = None
    port: str | int | None = None


@public_names(legacy_names.APP_FIELDS)
class App(msgspec.Struct, frozen=True):
    """One of the shelf, with what it will need and what it keeps; `refused` says why it cannot run in a group."""

    name: str
    slogan: str
    documentation: str
    tags: tuple[str, ...]
    port: int
    compose: str = ""
    images: tuple[str, ...] = ()
    memory_bytes: int = 0
    keeps: tuple[str, ...] = ()
    generated: tuple[str, ...] = ()
    questions: tuple[Question, ...] = ()
    refused: tuple[str, ...] = ()


class Catalogue(msgspec.Struct, frozen=True):
    """As it was when it was read."""

    source: str
    apps: tuple[App, ...]
    left_out: int = 0
    """How many more it has, whose names were taken."""


def is_address(source: str) -> bool:
    """Whether it is fetched, and no file."""
    return source.startswith(("https://", "http://"))


def read_catalogue(source: str, only: str = "") -> Catalogue:
    """Fetch it and judge its apps, or `only` that one. Blocks. Raises `CollaError("bad_catalog")`."""
    source = _whole(source)
    try:
        with (
            urllib.request.urlopen(source, timeout=SILENCE_S)
            if is_address(source)
            else Path(source).open("rb") as stream
        ):
            data = stream.read(CATALOGUE_BYTES_MAX + 1)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise CollaError("bad_catalog", f"{source} cannot be read: {error}.", HOW) from None
    try:
        entries = (
            msgspec.json.decode(data, type=dict[str, _Entry]) if len(data) <= CATALOGUE_BYTES_MAX else {}
        )
    except UNDECODABLE as error:
        raise CollaError("bad_catalog", f"{source} is no catalogue: {error}.", HOW) from None
    if not 1 <= len(entries) <= APPS_MAX:
        text = f"A catalogue has 1 to {APPS_MAX} apps in at most {CATALOGUE_BYTES_MAX >> 20} MiB; {source} has not."
        raise CollaError("bad_catalog", text, HOW)
    named = {name_like(name): entry for name, entry in entries.items() if name_like(name)}
    return Catalogue(
        source, tuple(_app(name, entry, name_like(only) in ("", name)) for name, entry in named.items())
    )


def _whole(source: str) -> str:
    return source if is_address(source) else str(Path(source).absolute())


def _app(name: str, entry: _Entry, judged: bool) -> App:
    port, page = re.search("[0-9]{1,5}", str(entry.port)), entry.documentation or ""
    tags = tuple(filter(None, dict.fromkeys((entry.category, *(entry.tags or ())))))
    app = App(name, entry.slogan or "", page if is_address(page) else "", tags, int(port[0]) if port else 0)
    try:
        app = replace(app, compose=base64.b64decode(entry.compose).decode())
    except ValueError:
        return replace(app, refused=("its Compose file is no text in base64",))
    if not judged:
        return app
    try:
        with unpacked(app) as (path, known):
            project = read_compose(path, known)
    except CollaError as error:
        if error.code == "not_installed":
            raise
        return replace(app, refused=tuple(error.message.split("\n- ")[1:] or [error.message]))
    return replace(
        app,
        images=tuple(one.name for one in project.images.values()),
        memory_bytes=project.plan.specification.limits.memory_bytes,
        keeps=project.kept,
        generated=project.generated,
        questions=project.questions,
    )


@contextmanager
def unpacked(app: App, said: Said = NOTHING_SAID) -> Iterator[tuple[Path, Circumstances]]:
    """Its Compose file, alone in a folder, and how that is to be read."""
    with tempfile.TemporaryDirectory(prefix="colla-app-") as folder:
        path = Path(folder) / f"{app.name}.yaml"
        path.write_text(app.compose, "utf-8")
        yield (
            path,
            Circumstances(
                replace(said, name=said.name or app.name), within=path.parent, template=True, port=app.port
            ),
        )


def find_app(apps: Sequence[App], name: str) -> App:
    """Raises `CollaError("not_found")` with the names that are like it."""
    name, names = name_like(name), [one.name for one in apps]
    if name in names:
        return apps[names.index(name)]
    alike = [one for one in names if name in one][:5] or difflib.get_close_matches(name, names, cutoff=0.75)
    hint = (
        f"Did you mean {' or '.join(alike)}?"
        if alike
        else "`colla app ls` lists what is there; `colla app catalog add` adds a catalogue."
    )
    raise CollaError("not_found", f"There is no app {name} on the shelf.", hint)


class Shelf:
    """The catalogues of one computer. All of it blocks."""

    def __init__(self, home: Path) -> None:
        self._folder = home / FOLDER

    def catalogues(self) -> list[Catalogue]:
        """In the order of their sources. Raises `CollaError("bad_catalog")`."""
        found = []
        for path in self._folder.glob("*.json"):
            try:
                content = path.read_bytes()
                header = msgspec.json.decode(content, type=FormatHeader)
                check_format_version(path, header.format_version, CATALOG_VERSION)
                found.append(msgspec.json.decode(content, type=Catalogue))
            except UNDECODABLE:
                raise CollaError(
                    "bad_catalog", f"{path} is damaged.", "Delete it, and add its catalogue again."
                ) from None
        return sorted(found, key=lambda one: one.source)

    def apps(self) -> list[App]:
        """Of all catalogues, by name."""
        return sorted((app for one in self.catalogues() for app in one.apps), key=lambda app: app.name)

    def add(self, source: str) -> Catalogue:
        """Read a catalogue, or read it anew. A name that another one has stays that one's: an app that is installed again gets
        the secrets and data of its predecessor. Raises `CollaError("bad_catalog")`.
        """
        others = [one for one in self.catalogues() if one.source != _whole(source)]
        if len(others) >= CATALOGUES_MAX:
            raise CollaError(
                "bad_catalog", "The shelf is full.", "Take a catalogue off: `colla app catalog rm`."
            )
        catalogue, taken = read_catalogue(source), {app.name for one in others for app in one.apps}
        own = tuple(app for app in catalogue.apps if app.name not in taken)
        catalogue = replace(catalogue, apps=own, left_out=len(catalogue.apps) - len(own))
        self._folder.mkdir(parents=True, exist_ok=True)
        stored = {FORMAT_VERSION_KEY: CATALOG_VERSION} | msgspec.to_builtins(catalogue)
        write_atomically(self._path(source), msgspec.json.encode(stored))
        return catalogue

    def remove(self, source: str) -> None:
        """Raises `CollaError("not_found")`."""
        if not self._path(source).exists():
            there = ", ".join(one.source for one in self.catalogues()) or "nothing"
            raise CollaError("not_found", f"{source} is not on the shelf.", f"On it: {there}.")
        self._path(source).unlink()

    def _path(self, source: str) -> Path:
        return self._folder / f"{hashlib.sha256(_whole(source).encode()).hexdigest()[:16]}.json"
