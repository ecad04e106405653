"""From a folder to the request that deploys it: what lies in it, what it is taken for, and what is stored.

A plan is a function of the folder and of what the caller says; nothing is stored or asked. What is said wins in this order: the caller's
own words, the folder's `colla.toml`, what the files show. Where the files show nothing or two things, the error says how to say it.
What is not a folder yet, or lacks its packages, becomes one for as long as it is stored. Invariants: a plan names an environment that
exists, and its request needs only the object's name to be complete; a folder with more files than an object can have is refused when the
object is made, so that listing stops there.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from colla.client.compose import COMPOSE_NAMES
from colla.client.frameworks import MIB, Build, Way, sign_of_writing, ways_of
from colla.client.images import SUFFIXES as IMAGE_SUFFIXES
from colla.client.images import unpack_image, volumes
from colla.client.keeps import KeepsSettings, how_to_keep, keeps_of, overruled
from colla.client.project_build import NOT_TAKEN, built, gather
from colla.client.types import DeployRequest
from colla.client.wheels import PackagesWanted, PythonSettings, Tell, bundle, packages_wanted
from colla.model import legacy_names
from colla.model.errors import CollaError
from colla.model.ids import check_name
from colla.model.public_json import from_public
from colla.model.service import (
    OUTGOING_USE,
    REPLICAS_MAX,
    USED_PATTERN,
    HealthCheck,
    Limits,
    Specification,
    check_kind,
    check_origins,
    check_secret_names,
)

ENTRIES_MAX = 200_000
"""Listing stops here; an object has fewer files."""
DATABASE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")
DATABASE_MAGIC = b"SQLite format 3\x00"
PRIVATE_NAMES = (".env", ".git", ".ssh", "id_rsa", "id_ed25519")
NAMED_MAX = 20
"""Of each kind of finding, so many are kept for the warning."""


class Content(msgspec.Struct, frozen=True):
    """Names at the top, paths one folder deeper, and findings anywhere: databases and what looks private."""

    top: frozenset[str]
    second: frozenset[str]
    databases: tuple[str, ...]
    private: tuple[str, ...]
    brings_modules: bool


NOTHING = Content(frozenset(), frozenset(), (), (), False)
"""What lies in a file."""


def read_content(folder: Path) -> Content:
    """List the folder. Raises `CollaError`: `directory_missing`, `not_a_directory`, `unreadable`, `directory_empty`."""
    if not os.path.lexists(folder):
        raise CollaError("directory_missing", f"There is no folder {folder}.", "Check its path.")
    top: list[str] = []
    second: list[str] = []
    databases: list[str] = []
    private: list[str] = []
    files = 0
    for path, is_file in _walk(folder):
        name = path.rpartition("/")[2]
        depth = path.count("/")
        (top if depth == 0 else second if depth == 1 else []).append(path)
        if name in PRIVATE_NAMES and len(private) < NAMED_MAX:
            private.append(path)
        if not is_file:
            continue
        files += 1
        if (
            name.lower().endswith(DATABASE_SUFFIXES)
            and len(databases) < NAMED_MAX
            and _is_database(folder / path)
        ):
            databases.append(path)
    if not files:
        raise CollaError("directory_empty", f"The folder {folder} has no files.", "Put at least one into it.")
    installed = any(path.endswith(".dist-info") for path in top)
    return Content(frozenset(top), frozenset(second), tuple(databases), tuple(private), installed)


def _walk(folder: Path) -> Iterator[tuple[str, bool]]:
    """All paths below the folder but those inside of installed packages, in order, with whether each is a file."""
    pending = [(folder, "")]
    left = ENTRIES_MAX
    while pending:
        directory, prefix = pending.pop(0)
        for entry in _list(directory):
            if entry.name in NOT_TAKEN:
                continue
            left -= 1
            if left < 0:
                return
            yield prefix + entry.name, not entry.is_dir(follow_symlinks=False)
            if entry.is_dir(follow_symlinks=False):
                if entry.name != "node_modules" and not Path(entry.path, "pyvenv.cfg").exists():
                    pending.append((Path(entry.path), f"{prefix}{entry.name}/"))
            elif not os.access(entry.path, os.R_OK) and not entry.is_symlink():
                raise _unreadable(Path(entry.path), "permission denied")


def _list(directory: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except NotADirectoryError:
        raise CollaError(
            "not_a_directory", f"{directory} is no folder.", "Give the path of a folder."
        ) from None
    except OSError as error:
        raise _unreadable(directory, (error.strerror or str(error)).lower()) from None


def _unreadable(path: Path, why: str) -> CollaError:
    return CollaError("unreadable", f"{path} cannot be read: {why}.", "Give yourself the right to read it.")


def _is_database(path: Path) -> bool:
    try:
        with path.open("rb") as stream:
            return stream.read(len(DATABASE_MAGIC)) == DATABASE_MAGIC
    except OSError as error:
        raise _unreadable(path, (error.strerror or str(error)).lower()) from None


MODULE_SUFFIX = ".wasm"


class Staged(msgspec.Struct, frozen=True):
    """The folder to store, what people should know about it, and the folders in which an image keeps data."""

    folder: Path
    note: str = ""
    volumes: tuple[str, ...] = ()

    def size_bytes(self) -> int:
        """What its files take together."""
        size = 0
        for directory, folders, names in os.walk(self.folder):
            folders[:] = [name for name in folders if name not in NOT_TAKEN]
            size += sum(Path(directory, name).lstat().st_size for name in names)
        return size


@contextmanager
def prepared(plan: DeployPlan, tell: Tell = lambda text: None, *, may_build: bool = True) -> Iterator[Staged]:
    """The folder to store for a plan. What has to be built is built first, by its own tools, unless nothing of it may run here.

    A temporary folder needs the room that an image, or a program with its packages, takes (`TMPDIR` says where). `tell` hears what is
    being done. Raises `CollaError`: `bad_image`, `not_built`, and as `wheels.bundle`, `project_build.built` and `engine.build_image`.
    """
    path, packages = plan.path, plan.packages
    if not may_build and (plan.build or plan.from_recipe):
        raise CollaError("not_built", "This is built first, which the page cannot do.", "`colla deploy` can.")
    if plan.build is not None:
        path = built(path, plan.build, plan.specification.name, tell)
    environment = plan.specification.environment
    if path.is_dir() and environment != PROCESS and not plan.from_recipe:
        yield Staged(path)
        return
    with tempfile.TemporaryDirectory(prefix="colla-deploy-") as temporary:
        # In a folder of its own, which takes over the modes of what is copied: the one around it stays its owner's alone.
        folder, note = Path(temporary) / "files", ""
        folder.mkdir()
        if plan.from_recipe:
            from colla.client.engine import build_image

            build_image(path, folder, tell)
        elif environment == CONTAINER:
            unpack_image(path, folder)
        elif environment == WASM:
            shutil.copyfile(path, folder / path.name)
        elif packages is not None:
            note = bundle(path, msgspec.structs.replace(packages, may_build=may_build), folder, tell)
        else:
            gather(path, folder)
        for name, text in plan.added.items():
            if not os.path.lexists(folder / name):  # Who has a file of that name has made it their own.
                (folder / name).write_text(text)
        yield Staged(folder, note, volumes(folder) if environment == CONTAINER else ())


SETTINGS_NAME = "colla.toml"
STATIC, PROCESS, WASM, CONTAINER = "static", "process", "wasm", "container"
RECIPES = ("Dockerfile", "Containerfile")
OF_A_PROJECT = re.compile(r"Procfile|package\.json|(?!colla\.).*\.(py|php|toml|ya?ml)")
"""Names that are no part of a plain web site."""
COMPILED = {
    "go.mod": "CGO_ENABLED=0 go build -o out/bin/app .",
    "Cargo.toml": "cargo install --path . --root out",
}
BUILT_FOLDERS = ("dist", "public", "_site", "site", "build", "out", "html", "www")
NEEDS_SHELL = re.compile(r"[$&|;<>()*?~`\\]|^\w+=")
NAME_CHARACTERS_MAX = 63
SITE_REPLICAS = 3
"""Copies of files are all the same. Those of a program would each be a world of its own: it runs once."""
SITE = Way("", "", memory_bytes=16 * MIB)
"""What its environment keeps in memory of one web site at most."""
PLAIN = Way("", "")
IMAGE = Way("", "Dockerfile", memory_bytes=256 * MIB)
LARGE_START_S, LARGE_PROCESSES = 30.0, 256
"""For programs that stand on packages: they load long on small computers, and begin threads by the core."""


class LimitsSettings(Limits, frozen=True, forbid_unknown_fields=True):
    """`[limits]`."""


class HealthSettings(HealthCheck, frozen=True, forbid_unknown_fields=True):
    """`[healthcheck]`."""


class FolderSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a `colla.toml` in the folder may say."""

    name: str = ""
    environment: str = ""
    command: str | tuple[str, ...] = ()
    replicas: int | None = None
    env: dict[str, str | int | float | bool] = {}
    uses: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    """The names of those without which it must not start; their values are never in a file of the folder."""
    protocol: Literal["http", "tcp"] = "http"
    inherits_listener: bool = msgspec.field(default=False, name="socket_activation")
    used_by: tuple[str, ...] | None = None
    origins: tuple[str, ...] = msgspec.field(default=(), name="allowed_origins")
    public: bool = False
    domains: tuple[str, ...] = ()
    stop_grace_s: float = 5.0
    labels: dict[str, str] = {}
    runs_on: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)] = ()
    limits: LimitsSettings = LimitsSettings()
    health: HealthSettings = msgspec.field(default=HealthSettings(), name="healthcheck")
    python: PythonSettings = PythonSettings()
    keeps: KeepsSettings | None = msgspec.field(default=None, name="volume")


class Said(msgspec.Struct, frozen=True):
    """What the caller says; None and empty mean that the folder decides."""

    name: str | None = None
    environment: str | None = None
    command: str | None = None
    replicas: int | None = None
    activate: bool = True
    public: bool | None = None
    domains: tuple[str, ...] = ()
    env: dict[str, str] = {}
    health_path: str | None = None
    runs_on: tuple[str, ...] = ()
    keep: tuple[str, ...] = ()
    writes: str = ""
    memory_bytes: int = 0
    internet: bool | None = None


NOTHING_SAID = Said()


class DeployPlan(msgspec.Struct, frozen=True):
    """What shall be deployed; `recognised` says what the folder was taken for."""

    path: Path
    """A folder, a WebAssembly module or an image's archive: `prepared` makes a folder of it."""
    recognised: str
    specification: Specification
    replicas: int
    activate: bool
    replicas_said: bool = False
    """Whether the caller or the folder asks for a number of copies."""
    warnings: tuple[str, ...] = ()
    packages: PackagesWanted | None = None
    """The Python packages that have to travel with it."""
    runs_on: tuple[str, ...] = ()
    """Who may run it, by names that only the group knows."""
    keeps_said: KeepsSettings = KeepsSettings(data=())
    """It counts also for folders that only its images name."""
    build: Build | None = None
    from_recipe: bool = False
    """Whether the engine here makes its image, by the folder's Dockerfile."""
    added: dict[str, str] = {}
    """Files that its command needs beside the folder's own."""
    proposal: str = ""
    """That it seems to write, and how to keep that; for a service that keeps nothing yet."""

    def keeping(self, folders: tuple[str, ...]) -> DeployPlan:
        """The same, keeping the volumes of its image, unless it says itself what is kept. Raises `CollaError("bad_volume")`."""
        if self.specification.keeps or not (folders or self.keeps_said.writes):
            return self
        replace = msgspec.structs.replace
        keeps = keeps_of(replace(self.keeps_said, data=folders), CONTAINER, self.path)
        return replace(self, specification=replace(self.specification, keeps=keeps))

    def request_for(
        self, object_id: str, object_bytes: int, replicas_held: int | None = None
    ) -> DeployRequest:
        """What is asked of the group, once the folder is stored as an object.

        `replicas_held` is what is wanted of the service now, if it exists: kept unless another number is asked for.
        """
        replicas = self.replicas if self.replicas_said or not replicas_held else replicas_held
        return DeployRequest(
            self.specification,
            object_id,
            object_bytes,
            1 if self.specification.keeps else replicas,
            self.activate,
            self.runs_on,
            self.keeps_said.unsaid,
        )


def plan_deploy(path: Path, said: Said = NOTHING_SAID) -> DeployPlan:
    """Recognise the folder at `path`, or the one file that is a whole service: a module or an image's archive.

    Raises `CollaError`: `directory_missing`, `not_a_directory`, `directory_empty`, `unreadable`, `bad_colla_toml`, `bad_name`,
    `bad_replicas`, `not_recognized`, `ambiguous`, `not_supported`, `bad_command`, `bad_healthcheck`, `bad_volume`.
    """
    content = NOTHING if path.is_file() else read_content(path)
    settings = _granted(_read_settings(path) if SETTINGS_NAME in content.top else FolderSettings(), said)
    command = _split(said.command) if said.command is not None else _command_of(settings)
    wanted = said.environment or settings.environment
    environment, command, recognised, way = _recognise(path, content, wanted, command)
    asked = said.replicas if said.replicas is not None else settings.replicas
    replicas = (SITE_REPLICAS if environment == STATIC else 1) if asked is None else asked
    if not 1 <= replicas <= REPLICAS_MAX:
        raise CollaError(
            "bad_replicas", f"{replicas} is no number of copies.", f"Choose 1 to {REPLICAS_MAX}."
        )
    health = msgspec.convert(settings.health, HealthCheck, from_attributes=True)
    if said.health_path is not None:
        health = msgspec.structs.replace(health, path=said.health_path)
    if sum((bool(health.path), health.tcp, bool(health.command))) > 1:
        raise CollaError(
            "bad_healthcheck",
            "A service's health is checked in one way.",
            "Choose one of path, tcp and command.",
        )
    kept = overruled(settings.keeps, said.keep, said.writes, said.replicas)
    keeps_now = kept.folders or settings.keeps or (kept.writes and environment != CONTAINER)
    specification = Specification(
        name=check_name("service", said.name or settings.name or _name_from(path)),
        environment=environment,
        command=command,
        env={key: _text(value) for key, value in settings.env.items()} | said.env,
        uses=_check_uses(settings.uses),
        raw=settings.protocol == "tcp",
        inherits_listener=settings.inherits_listener,
        used_by=settings.used_by,
        origins=check_origins(settings.origins),
        secrets=_secrets_of(settings, environment),
        limits=msgspec.convert(settings.limits, Limits, from_attributes=True),
        health=health,
        stop_grace_s=settings.stop_grace_s,
        public=settings.public if said.public is None else said.public,
        domains=said.domains or settings.domains,
        labels=settings.labels,
        keeps=keeps_of(kept, environment, path) if keeps_now else None,
    )
    plan = DeployPlan(
        path,
        recognised,
        specification,
        replicas,
        said.activate,
        asked is not None,
        runs_on=said.runs_on or settings.runs_on,
        keeps_said=kept,
    )
    return _completed(plan, content, settings, way, said.memory_bytes)


def _completed(
    plan: DeployPlan, content: Content, settings: FolderSettings, way: Way, memory_said: int
) -> DeployPlan:
    """With what its way needs: packages, a build, and the room and time that `colla.toml` says nothing of."""
    replace, path, specification = msgspec.structs.replace, plan.path, plan.specification
    program, packages = specification.environment == PROCESS, None
    if program and not content.brings_modules:
        packages = packages_wanted(path, content.top, settings.python, way.framework, way.server)
    limits: dict[str, Any] = {"memory_bytes": way.memory_bytes}
    health: dict[str, Any] = {}
    if packages or way.memory_bytes > PLAIN.memory_bytes or (program and "node_modules" in content.top):
        limits = {"memory_bytes": max(way.memory_bytes, 256 * MIB), "processes": LARGE_PROCESSES}
        health = {"start_period_s": LARGE_START_S}
    if memory_said:
        del limits["memory_bytes"]
    said = tomllib.loads((path / SETTINGS_NAME).read_text("utf-8")) if SETTINGS_NAME in content.top else {}
    limits = {key: value for key, value in limits.items() if key not in said.get("limits", ())}
    health = {key: value for key, value in health.items() if key not in said.get("healthcheck", ())}
    specification = replace(
        specification,
        limits=replace(specification.limits, **limits),
        health=replace(specification.health, **health),
    )
    if way.local_only and not specification.home:
        specification = replace(specification, home=f"http://{specification.name}.localhost")
    stays_here = way is IMAGE or (way.build is not None and not program)
    return replace(
        plan,
        specification=specification,
        packages=packages,
        warnings=() if stays_here else tuple(_warnings(content, specification.environment)),
        build=way.build,
        from_recipe=way is IMAGE,
        added=way.added,
        proposal=_proposal(path, content, specification) if program and not specification.keeps else "",
    )


def _proposal(path: Path, content: Content, specification: Specification) -> str:
    if content.databases:
        folders = {name.rpartition("/")[0] or "." for name in content.databases}
        why, folder = f"SQLite: {_some(content.databases)}", folders.pop() if len(folders) == 1 else "."
    elif sign := sign_of_writing(path, specification.command):
        why, folder = sign
    else:
        return ""
    return f"{why}. Unless that is kept, what it writes fails or is lost. {how_to_keep(folder)}"


def _recognise_file(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str]:
    name = path.name.lower()
    if name.endswith(MODULE_SUFFIX) and environment in ("", WASM):
        return WASM, (path.name, *command), "a WebAssembly module"
    if name.endswith(IMAGE_SUFFIXES) and environment in ("", CONTAINER):
        return CONTAINER, command, "a container image"
    hint = "Unpack it and give the folder." if name.endswith(".zip") else f"Give its folder: {path.parent}"
    raise CollaError("not_a_directory", f"{path} is a file; a folder is deployed.", hint)


def _granted(settings: FolderSettings, said: Said) -> FolderSettings:
    """With the memory and the way out that the caller says."""
    limits = msgspec.structs.replace(
        settings.limits, memory_bytes=said.memory_bytes or settings.limits.memory_bytes
    )
    uses = [one for one in settings.uses if one != OUTGOING_USE or said.internet is None]
    return msgspec.structs.replace(
        settings, limits=limits, uses=(*uses, *([OUTGOING_USE] if said.internet else ()))
    )


def _check_uses(uses: tuple[str, ...]) -> tuple[str, ...]:
    for use in uses:
        if not USED_PATTERN.fullmatch(use) and use != OUTGOING_USE:
            raise CollaError(
                "bad_colla_toml",
                f"{use!r} is nothing that a service can use.",
                f"Name services, or {OUTGOING_USE} for the Internet.",
            )
    return uses


def _read_settings(folder: Path) -> FolderSettings:
    path = folder / SETTINGS_NAME
    try:
        table = msgspec.toml.decode(path.read_bytes())
        _reject_renamed_keys(path, table)
        return from_public(table, FolderSettings)
    except OSError as error:
        raise CollaError("unreadable", f"{path} cannot be read: {error.strerror}.") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        from colla.client.mistakes import how_to_write

        hint = how_to_write(str(error), FolderSettings)
        raise CollaError("bad_colla_toml", f"{path} is not right: {error}.", hint) from None


def _reject_renamed_keys(path: Path, table: dict[str, Any]) -> None:
    """Raise `CollaError("bad_colla_toml")` with all keys of the file that an earlier version of colla used."""
    renames = []
    for key, value in table.items():
        new_key = legacy_names.COLLA_TOML_KEYS.get(key, key)
        if new_key != key:
            renames.append(f"`{key}` to `{new_key}`")
        if isinstance(value, dict):
            inner = legacy_names.COLLA_TOML_SECTION_KEYS.get(new_key, {})
            renames += [f"`{key}.{old}` to `{new_key}.{inner[old]}`" for old in value if old in inner]
    if renames:
        message = f"{path} uses keys that were renamed."
        raise CollaError("bad_colla_toml", message, f"Change {', '.join(renames)}.")


def _secrets_of(settings: FolderSettings, environment: str) -> tuple[str, ...]:
    """The secrets that the service needs. Raises `CollaError`: `bad_secret_name`, `too_many_secrets`, `not_supported`."""
    names = check_secret_names(settings.secrets)
    both = sorted(set(names) & set(settings.env))
    if both:
        hint = "Take it out of `[env]`: what stands there can be read by every member."
        raise CollaError(
            "bad_colla_toml", f"{both[0]} is among the secrets and has a value in {SETTINGS_NAME}.", hint
        )
    if names and environment == STATIC:
        raise CollaError("not_supported", "A web site of files runs nothing that could read a secret.")
    return names


def _command_of(settings: FolderSettings) -> tuple[str, ...]:
    return _split(settings.command) if isinstance(settings.command, str) else settings.command


def _split(line: str) -> tuple[str, ...]:
    """A command as a person wrote it; by a shell where it needs one."""
    line = line.strip()
    if NEEDS_SHELL.search(line):
        # `exec` lets the program itself get the signals, where the line is a single command.
        single = not re.search(r"[&|;`()]|^\w+=", re.sub(r"'[\w.:]+\(\)'", "", line))
        return ("/bin/sh", "-c", f"exec {line}" if single else line)
    try:
        return tuple(shlex.split(line))
    except ValueError as error:
        raise CollaError(
            "bad_command", f"The command {line!r} is not right: {error}.", "Close the quotes."
        ) from None


def _recognise(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str, Way]:
    """The environment, the command, what the folder is in words, and what else its way needs."""
    if path.is_file():
        return *_recognise_file(path, content, environment, command), PLAIN
    if content.top.intersection(RECIPES) and (environment == CONTAINER or not (environment or command)):
        return CONTAINER, command, "a container, built here", IMAGE
    if found := _recognise_said(path, content, environment, command):
        return *found, SITE if found[0] == STATIC else PLAIN
    site = "index.html" in content.top and not environment
    ways = [] if site and not any(map(OF_A_PROJECT.fullmatch, content.top)) else ways_of(path, content.top)
    ways = [way for way in ways if way.line or not environment]
    if not ways:
        if site:
            return STATIC, (), "a web site (index.html)", SITE
        raise _not_recognised(path, content, environment)
    way = ways[0]
    if len(ways) > 1 or (site and not way.settled):
        names = [way.source for way in ways] + ["index.html"] * site
        raise CollaError(
            "ambiguous",
            f"{path} can be run in several ways: {'; '.join(names)}.",
            f"Say which: --command {shlex.quote(way.line)}, or --environment static, or a Procfile with a line `web: …`.",
        )
    if not way.line:
        return STATIC, (), f"a web site ({way.source})", msgspec.structs.replace(SITE, build=way.build)
    return PROCESS, _split(way.line), f"a program ({way.source})", way


def _recognise_said(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str] | None:
    """The same where nothing has to be read to know it."""
    modules = [name for name in sorted(content.top) if name.endswith(MODULE_SUFFIX)]
    if environment == WASM or (modules and not environment and not command):
        return _recognise_modules(path, modules, command)
    if environment == CONTAINER and "manifest.json" in content.top:
        return CONTAINER, command, "an unpacked container image"
    if environment == CONTAINER:
        raise _not_an_image(path)
    if environment not in ("", STATIC, PROCESS):
        # A kind that somebody attached: only its own program knows what it needs of the folder.
        check_kind(environment)
        return environment, command, f"a service of the environment {environment}"
    if environment == STATIC:
        if command:
            hint = "Leave the command out, or choose the environment process."
            raise CollaError("bad_command", "A static web site runs no command.", hint)
        return STATIC, (), "a web site"
    return (PROCESS, command, "a program") if command else None


def _recognise_modules(
    path: Path, modules: list[str], command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str]:
    """A folder with a module at its top; its other files are what the module reads."""
    if command and command[0] not in modules:
        hint = f"Name one of: {', '.join(modules)}." if modules else "Put the module at its top."
        raise CollaError("bad_command", f"{path} has no module {command[0]!r} at its top.", hint)
    if not command and len(modules) != 1:
        hint = "Say which: --environment wasm --command NAME.wasm"
        what = f"has several modules: {', '.join(modules)}" if modules else "has no .wasm module at its top"
        raise CollaError("ambiguous" if modules else "not_recognized", f"{path} {what}.", hint)
    return WASM, command or (modules[0],), f"a WebAssembly module ({(command or modules)[0]})"


def _not_an_image(path: Path) -> CollaError:
    hint = (
        "Build the image, save it, and deploy the archive: podman build -t it . && podman save -o it.tar it"
    )
    return CollaError("not_recognized", f"{path} is no image of a container.", hint)


def _not_recognised(path: Path, content: Content, environment: str) -> CollaError:
    composed = [name for name in COMPOSE_NAMES if name in content.top]
    if composed:
        hint = f"Deploy that file: colla deploy {shlex.quote(str(path / composed[0]))}"
        return CollaError("not_recognized", f"{path} is a Compose project.", hint)
    for name in sorted(COMPILED.keys() & content.top):
        hint = f"Run `{COMPILED[name]}`, then: colla deploy out --name {_name_from(path)} --command 'bin/*'"
        return CollaError("not_recognized", f"{path} is a program that has to be compiled ({name}).", hint)
    archives = [name for name in sorted(content.top) if name.endswith(IMAGE_SUFFIXES)]
    if archives:
        hint = f"If it is a container image, deploy that file: colla deploy {shlex.quote(str(path / archives[0]))}"
        return CollaError("not_recognized", f"{path} has an archive at its top and nothing to run.", hint)
    if environment == PROCESS:
        return CollaError(
            "not_recognized",
            f"Nothing in {path} says which command starts the program.",
            "Give --command 'python3 app.py', or a Procfile with a line `web: …`.",
        )
    for name in BUILT_FOLDERS:
        if f"{name}/index.html" in content.second:
            hint = f"Deploy that folder: colla deploy {shlex.quote(str(path / name))}"
            return CollaError("not_recognized", f"{path} has its index.html in {name}/.", hint)
    if pages := tuple(name for name in sorted(content.top) if name.lower().endswith((".html", ".htm"))):
        return CollaError(
            "not_recognized",
            f"{path} has {_some(pages)}, but no index.html.",
            "Rename its first page to index.html, or say --environment static; a program needs --command '…'.",
        )
    return CollaError(
        "not_recognized",
        f"{path} has no index.html, Procfile or Dockerfile, and no program in Python, Node.js or PHP that is known to serve.",
        "Serve its files as they are with --environment static, or run a program with --command 'python3 app.py'.",
    )


def _warnings(content: Content, environment: str) -> Iterator[str]:
    if environment == STATIC and content.databases:
        yield f"SQLite: {_some(content.databases)}. Everybody who may read the site can fetch it."
    if content.private:
        yield f"{_some(content.private)} will be stored too, and every member can read it. Is that meant?"


def _some(names: tuple[str, ...], shown: int = 3) -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(names[:shown]) + more


def _name_from(path: Path) -> str:
    """A DNS label from the name of the folder or file; raises `CollaError("bad_name")` when nothing is left of it."""
    name = name_like(path.resolve().name.partition(".")[0] if path.is_file() else path.resolve().name)
    if not name:
        raise CollaError(
            "bad_name", f"The name of {path} makes no name for a service.", "Give one with --name."
        )
    return name


def name_like(text: str) -> str:
    """The DNS label that is most like a text; empty when nothing is left of it."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:NAME_CHARACTERS_MAX].strip("-")


def _text(value: str | int | float | bool) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
