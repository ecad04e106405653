"""App catalogs: collections of Compose templates in Coolify's format, which a user adds by URL or path.

colla ships no catalog. A catalog is one JSON object that maps each app's name to `compose` (in base64) and
optionally `slogan`, `documentation`, `category`, `tags` and `port`. It is validated and stored when it is
added, for all groups on this machine, so an installed app is exactly the one that was shown.

Catalogs are untrusted. Their apps cannot read local files, build images or make themselves public.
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
    "Pass the URL or path of a catalog in Coolify's format, such as Coolify's service-templates.json."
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
    """An app template from a catalog, with the resources and inputs that it needs.

    Attributes:
        compose: The text of its Compose file.
        volumes: Descriptions of its persistent volumes.
        generated: The names of the secrets that are generated for it.
        variables: The variables that the user can or must set.
        unsupported: The reasons why colla cannot run the app. Empty if it can.
    """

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
    """The apps of one catalog, as they were when it was fetched from `source`."""

    source: str
    apps: tuple[App, ...]
    left_out: int = 0
    """The number of apps that were omitted because another catalog already uses their names."""


def is_address(source: str) -> bool:
    """Return whether a catalog's source is an HTTP or HTTPS URL rather than a file path."""
    return source.startswith(("https://", "http://"))


def read_catalogue(source: str, only: str = "") -> Catalogue:
    """Load a catalog from a URL or file and validate its apps. This blocks.

    Args:
        only: If set, only the app of this name is validated.
    Raises:
        CollaError: `bad_catalog` if the source is unreadable or is not a catalog.
    """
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
        raise CollaError("bad_catalog", f"{source} is not a valid catalog: {error}.", HOW) from None
    if not 1 <= len(entries) <= APPS_MAX:
        text = f"{source} is not a valid catalog: it must have 1 to {APPS_MAX} apps and at most {CATALOGUE_BYTES_MAX >> 20} MiB."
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
        return replace(app, refused=("its Compose file is not base64-encoded text",))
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
    """Write an app's Compose file to a temporary directory.

    Yield its path and the inputs for `read_compose`.
    """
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
    """Return the app called `name`.

    Raises:
        CollaError: `not_found`, with suggestions of similar names.
    """
    name, names = name_like(name), [one.name for one in apps]
    if name in names:
        return apps[names.index(name)]
    alike = [one for one in names if name in one][:5] or difflib.get_close_matches(name, names, cutoff=0.75)
    hint = (
        f"Did you mean {' or '.join(alike)}?"
        if alike
        else "Run `colla app ls` to list the apps, or `colla app catalog add` to add a catalog."
    )
    raise CollaError("not_found", f"There is no app called {name} in the app catalogs.", hint)


class Shelf:
    """The app catalogs that are stored in this machine's data directory. All methods block."""

    def __init__(self, home: Path) -> None:
        self._folder = home / FOLDER

    def catalogues(self) -> list[Catalogue]:
        """Return the stored catalogs, sorted by source.

        Raises `CollaError` (`bad_catalog`) if one is corrupt.
        """
        found = []
        for path in self._folder.glob("*.json"):
            try:
                content = path.read_bytes()
                header = msgspec.json.decode(content, type=FormatHeader)
                check_format_version(path, header.format_version, CATALOG_VERSION)
                found.append(msgspec.json.decode(content, type=Catalogue))
            except UNDECODABLE:
                raise CollaError(
                    "bad_catalog", f"{path} is corrupt.", "Delete the file, and add its catalog again."
                ) from None
        return sorted(found, key=lambda one: one.source)

    def apps(self) -> list[App]:
        """Return the apps of all catalogs, sorted by name."""
        return sorted((app for one in self.catalogues() for app in one.apps), key=lambda app: app.name)

    def add(self, source: str) -> Catalogue:
        """Fetch the catalog at `source` (a URL or path) and store it, replacing any earlier copy.

        An app is omitted if another catalog already uses its name. Otherwise, reinstalling the app could hand
        its secrets and data to a different template.

        Raises:
            CollaError: `bad_catalog` if the catalog is invalid or too many are stored.
        """
        others = [one for one in self.catalogues() if one.source != _whole(source)]
        if len(others) >= CATALOGUES_MAX:
            raise CollaError(
                "bad_catalog", f"The limit of {CATALOGUES_MAX} app catalogs has been reached.", "Remove one with `colla app catalog rm`."
            )
        catalogue, taken = read_catalogue(source), {app.name for one in others for app in one.apps}
        own = tuple(app for app in catalogue.apps if app.name not in taken)
        catalogue = replace(catalogue, apps=own, left_out=len(catalogue.apps) - len(own))
        self._folder.mkdir(parents=True, exist_ok=True)
        stored = {FORMAT_VERSION_KEY: CATALOG_VERSION} | msgspec.to_builtins(catalogue)
        write_atomically(self._path(source), msgspec.json.encode(stored))
        return catalogue

    def remove(self, source: str) -> None:
        """Delete the stored catalog of `source`. Raises `CollaError` (`not_found`) if there is none."""
        if not self._path(source).exists():
            there = ", ".join(one.source for one in self.catalogues()) or "nothing"
            raise CollaError("not_found", f"{source} is not one of the added catalogs.", f"The added catalogs are: {there}.")
        self._path(source).unlink()

    def _path(self, source: str) -> Path:
        return self._folder / f"{hashlib.sha256(_whole(source).encode()).hexdigest()[:16]}.json"
