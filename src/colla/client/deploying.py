"""Turns a directory into a deploy request: scans it, detects how to run it, and stages the files to upload.

A plan depends only on the directory and the caller's options, and making one stores and sends nothing.
Options take precedence over `colla.toml`, which takes precedence over detection. If detection finds nothing
or is ambiguous, the error says which option to pass. A single file, or a directory that lacks its packages,
is staged in a temporary directory for the upload.

Invariants:
- A plan names an existing environment, and its request needs only the object's ID to be complete.
- Scanning may stop at `ENTRIES_MAX`, because a directory with that many files is rejected when it is stored.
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
"""Scanning stops after this many entries, which is more than an object can have."""
DATABASE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")
DATABASE_MAGIC = b"SQLite format 3\x00"
PRIVATE_NAMES = (".env", ".git", ".ssh", "id_rsa", "id_ed25519")
NAMED_MAX = 20
"""The most paths of each kind of finding that are kept for warnings."""


class Content(msgspec.Struct, frozen=True):
    """A summary of the files in a directory that is about to be deployed.

    Attributes:
        top_level: The names in the directory itself.
        second_level: The relative paths one level down.
        databases: SQLite databases at any depth.
        private: Paths that look private, such as `.env`, at any depth.
    """

    top: frozenset[str]
    second: frozenset[str]
    databases: tuple[str, ...]
    private: tuple[str, ...]
    brings_modules: bool


NOTHING = Content(frozenset(), frozenset(), (), (), False)
"""The summary used when a single file is deployed."""


def read_content(folder: Path) -> Content:
    """Scan a directory that is about to be deployed, and summarize its files.

    Raises:
        CollaError: `directory_missing`, `not_a_directory`, `unreadable` or `directory_empty`.
    """
    if not os.path.lexists(folder):
        raise CollaError("directory_missing", f"The directory {folder} does not exist.", "Check its path.")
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
        raise CollaError("directory_empty", f"The directory {folder} has no files.", "Add at least one file to it.")
    installed = any(path.endswith(".dist-info") for path in top)
    return Content(frozenset(top), frozenset(second), tuple(databases), tuple(private), installed)


def _walk(folder: Path) -> Iterator[tuple[str, bool]]:
    """Yield `(relative path, is_file)` for the entries under the directory, skipping installed packages."""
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
            "not_a_directory", f"{directory} is not a directory.", "Pass the path of a directory."
        ) from None
    except OSError as error:
        raise _unreadable(directory, (error.strerror or str(error)).lower()) from None


def _unreadable(path: Path, why: str) -> CollaError:
    return CollaError("unreadable", f"{path} cannot be read: {why}.", "Check its permissions.")


def _is_database(path: Path) -> bool:
    try:
        with path.open("rb") as stream:
            return stream.read(len(DATABASE_MAGIC)) == DATABASE_MAGIC
    except OSError as error:
        raise _unreadable(path, (error.strerror or str(error)).lower()) from None


MODULE_SUFFIX = ".wasm"


class Staged(msgspec.Struct, frozen=True):
    """A directory that is ready to upload, with a `note` for the user and the `volumes` that its image
    declares.
    """

    folder: Path
    note: str = ""
    volumes: tuple[str, ...] = ()

    def size_bytes(self) -> int:
        """Return the total size of the files that will be uploaded."""
        size = 0
        for directory, folders, names in os.walk(self.folder):
            folders[:] = [name for name in folders if name not in NOT_TAKEN]
            size += sum(Path(directory, name).lstat().st_size for name in names)
        return size


@contextmanager
def prepared(plan: DeployPlan, tell: Tell = lambda text: None, *, may_build: bool = True) -> Iterator[Staged]:
    """Run a plan's build steps and yield the directory to upload.

    A temporary directory, if one is needed, is created under `TMPDIR` and deleted on exit. It needs space for
    the whole image, or for the program with its packages.

    Args:
        report: Receives progress messages.
        may_build: Whether code from the project may run on this machine.
    Raises:
        CollaError: `bad_image`, `not_built`, or an error of `wheels.bundle_wheels`, `project_build.run_build`
            or `engine.build_image`.
    """
    path, packages = plan.path, plan.packages
    if not may_build and (plan.build or plan.from_recipe):
        raise CollaError("not_built", "This project needs a build step, which the dashboard cannot run.", "Deploy it with `colla deploy`.")
    if plan.build is not None:
        path = built(path, plan.build, plan.specification.name, tell)
    environment = plan.specification.environment
    if path.is_dir() and environment != PROCESS and not plan.from_recipe:
        yield Staged(path)
        return
    with tempfile.TemporaryDirectory(prefix="colla-deploy-") as temporary:
        # Use a subdirectory, because it takes on the permissions of the copied directory. The parent stays
        # private.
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
            if not os.path.lexists(folder / name):  # A user's own file of that name takes precedence.
                (folder / name).write_text(text)
        yield Staged(folder, note, volumes(folder) if environment == CONTAINER else ())


SETTINGS_NAME = "colla.toml"
STATIC, PROCESS, WASM, CONTAINER = "static", "process", "wasm", "container"
RECIPES = ("Dockerfile", "Containerfile")
OF_A_PROJECT = re.compile(r"Procfile|package\.json|(?!colla\.).*\.(py|php|toml|ya?ml)")
"""Matches file names that indicate a program or a project to build, rather than a plain static site."""
COMPILED = {
    "go.mod": "CGO_ENABLED=0 go build -o out/bin/app .",
    "Cargo.toml": "cargo install --path . --root out",
}
BUILT_FOLDERS = ("dist", "public", "_site", "site", "build", "out", "html", "www")
NEEDS_SHELL = re.compile(r"[$&|;<>()*?~`\\]|^\w+=")
NAME_CHARACTERS_MAX = 63
SITE_REPLICAS = 3
"""The default replicas of a static site.

A program defaults to one, because its replicas would not share state.
"""
SITE = Way("", "", memory_bytes=16 * MIB)
"""The recipe for a static site. Its memory limit is the most that the environment caches for one site."""
PLAIN = Way("", "")
IMAGE = Way("", "Dockerfile", memory_bytes=256 * MIB)
LARGE_START_S, LARGE_PROCESSES = 30.0, 256
"""The limits for programs with dependencies, which load slowly on small machines and start a thread
per core.
"""


class LimitsSettings(Limits, frozen=True, forbid_unknown_fields=True):
    """The `[limits]` section of colla.toml."""


class HealthSettings(HealthCheck, frozen=True, forbid_unknown_fields=True):
    """The `[healthcheck]` section of colla.toml."""


class FolderSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The schema of the `colla.toml` file in a deployed directory."""

    name: str = ""
    environment: str = ""
    command: str | tuple[str, ...] = ()
    replicas: int | None = None
    env: dict[str, str | int | float | bool] = {}
    uses: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    """The names of the secrets that the service needs to start.

    Their values are never stored in the directory.
    """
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
    """The caller's options for a deployment. None or empty leaves a setting to colla.toml or to detection."""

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
    """What to deploy and how to build it. `description` tells the user what kind of project was detected."""

    path: Path
    """A directory, a WebAssembly module or an image archive. `stage_plan` turns it into a directory."""
    recognised: str
    specification: Specification
    replicas: int
    activate: bool
    replicas_said: bool = False
    """Whether the options or colla.toml specify the number of replicas."""
    warnings: tuple[str, ...] = ()
    packages: PackagesWanted | None = None
    """The Python packages to bundle with the service."""
    runs_on: tuple[str, ...] = ()
    """The members and nodes allowed to run the service, by names that the node resolves later."""
    keeps_said: KeepsSettings = KeepsSettings(data=())
    """The user's volume settings. They also apply to volumes that only the service's images declare."""
    build: Build | None = None
    from_recipe: bool = False
    """Whether the local container engine builds the image from the directory's Dockerfile."""
    added: dict[str, str] = {}
    """The files that colla adds for the start command, as name -> content."""
    proposal: str = ""
    """A suggestion to add a volume, if the program seems to write data and has no volume."""

    def keeping(self, folders: tuple[str, ...]) -> DeployPlan:
        """Return the plan with the image's volume directories made persistent, unless it already has a
        volume.

        Raises:
            CollaError: `bad_volume` if the directories or the volume settings are invalid.
        """
        if self.specification.keeps or not (folders or self.keeps_said.writes):
            return self
        replace = msgspec.structs.replace
        keeps = keeps_of(replace(self.keeps_said, data=folders), CONTAINER, self.path)
        return replace(self, specification=replace(self.specification, keeps=keeps))

    def request_for(
        self, object_id: str, object_bytes: int, replicas_held: int | None = None
    ) -> DeployRequest:
        """Return the API request that deploys this plan, once its files are stored as the object `object_id`.

        Args:
            current_replicas: The existing service's desired replicas. They are kept unless the plan specifies
                a number.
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
    """Detect how to run the directory, WebAssembly module or image archive at `path`, and return a deploy
    plan.

    Raises:
        CollaError: `directory_missing`, `not_a_directory`, `directory_empty`, `unreadable`, `bad_colla_toml`,
            `bad_name`, `bad_replicas`, `not_recognized`, `ambiguous`, `not_supported`, `bad_command`,
            `bad_healthcheck` or `bad_volume`.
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
            "bad_replicas", f"{replicas} is not a valid number of replicas.", f"Choose 1 to {REPLICAS_MAX}."
        )
    health = msgspec.convert(settings.health, HealthCheck, from_attributes=True)
    if said.health_path is not None:
        health = msgspec.structs.replace(health, path=said.health_path)
    if sum((bool(health.path), health.tcp, bool(health.command))) > 1:
        raise CollaError(
            "bad_healthcheck",
            "A service can have only one kind of health check.",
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
    """Add the recipe's packages and build, and its limits and start period where colla.toml sets none."""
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
    return f"{why}. Without a volume, the service's writes fail or are lost. {how_to_keep(folder)}"


def _recognise_file(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str]:
    name = path.name.lower()
    if name.endswith(MODULE_SUFFIX) and environment in ("", WASM):
        return WASM, (path.name, *command), "a WebAssembly module"
    if name.endswith(IMAGE_SUFFIXES) and environment in ("", CONTAINER):
        return CONTAINER, command, "a container image"
    hint = "Unpack it and deploy the directory." if name.endswith(".zip") else f"Deploy its directory: {path.parent}"
    raise CollaError("not_a_directory", f"{path} is a file, but colla deploys directories.", hint)


def _granted(settings: FolderSettings, said: Said) -> FolderSettings:
    """Return the settings with the caller's memory limit and Internet access applied."""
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
                f"{use!r} is not a valid entry in `uses`.",
                f"List service names, or {OUTGOING_USE} for the Internet.",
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
        raise CollaError("bad_colla_toml", f"{path} is invalid: {error}.", hint) from None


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
    """Return the required secret names. Raises `bad_secret_name`, `too_many_secrets` or `not_supported`."""
    names = check_secret_names(settings.secrets)
    both = sorted(set(names) & set(settings.env))
    if both:
        hint = "Remove it from `[env]`, whose values every member can read."
        raise CollaError(
            "bad_colla_toml", f"{both[0]} is listed as a secret but also has a value in {SETTINGS_NAME}.", hint
        )
    if names and environment == STATIC:
        raise CollaError("not_supported", "A static site runs no program, so it cannot use secrets.")
    return names


def _command_of(settings: FolderSettings) -> tuple[str, ...]:
    return _split(settings.command) if isinstance(settings.command, str) else settings.command


def _split(line: str) -> tuple[str, ...]:
    """Split a command line into arguments, or wrap it in `/bin/sh -c` if it uses shell syntax."""
    line = line.strip()
    if NEEDS_SHELL.search(line):
        # For a single command, `exec` makes the program receive signals instead of the shell.
        single = not re.search(r"[&|;`()]|^\w+=", re.sub(r"'[\w.:]+\(\)'", "", line))
        return ("/bin/sh", "-c", f"exec {line}" if single else line)
    try:
        return tuple(shlex.split(line))
    except ValueError as error:
        raise CollaError(
            "bad_command", f"The command {line!r} is invalid: {error}.", "Close the quotes."
        ) from None


def _recognise(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str, Way]:
    """Return the environment, the command, a description for the user, and the recipe for `path`."""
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
            f"Choose one with --command {shlex.quote(way.line)}, with --environment static, or with a Procfile that has a line `web: …`.",
        )
    if not way.line:
        return STATIC, (), f"a web site ({way.source})", msgspec.structs.replace(SITE, build=way.build)
    return PROCESS, _split(way.line), f"a program ({way.source})", way


def _recognise_said(
    path: Path, content: Content, environment: str, command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str] | None:
    """Return the environment, command and description if options and file names determine them, or
    else None.
    """
    modules = [name for name in sorted(content.top) if name.endswith(MODULE_SUFFIX)]
    if environment == WASM or (modules and not environment and not command):
        return _recognise_modules(path, modules, command)
    if environment == CONTAINER and "manifest.json" in content.top:
        return CONTAINER, command, "an unpacked container image"
    if environment == CONTAINER:
        raise _not_an_image(path)
    if environment not in ("", STATIC, PROCESS):
        # This is a custom environment, and only its implementation knows which files it needs.
        check_kind(environment)
        return environment, command, f"a service of the environment {environment}"
    if environment == STATIC:
        if command:
            hint = "Remove the command, or use --environment process."
            raise CollaError("bad_command", "A static web site runs no command.", hint)
        return STATIC, (), "a web site"
    return (PROCESS, command, "a program") if command else None


def _recognise_modules(
    path: Path, modules: list[str], command: tuple[str, ...]
) -> tuple[str, tuple[str, ...], str]:
    """Choose the WebAssembly module to run from the directory's top level. The other files are its data."""
    if command and command[0] not in modules:
        hint = f"Name one of: {', '.join(modules)}." if modules else "Put the module at the top level of the directory."
        raise CollaError("bad_command", f"{path} has no module {command[0]!r} at its top level.", hint)
    if not command and len(modules) != 1:
        hint = "Choose one with: --environment wasm --command NAME.wasm"
        what = f"has several modules: {', '.join(modules)}" if modules else "has no .wasm module at its top level"
        raise CollaError("ambiguous" if modules else "not_recognized", f"{path} {what}.", hint)
    return WASM, command or (modules[0],), f"a WebAssembly module ({(command or modules)[0]})"


def _not_an_image(path: Path) -> CollaError:
    hint = (
        "Build the image, save it, and deploy the archive: podman build -t it . && podman save -o it.tar it"
    )
    return CollaError("not_recognized", f"{path} is not a container image.", hint)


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
        return CollaError("not_recognized", f"{path} contains an archive but nothing to run.", hint)
    if environment == PROCESS:
        return CollaError(
            "not_recognized",
            f"The command that starts the program in {path} could not be detected.",
            "Pass --command 'python3 app.py', or add a Procfile with a line `web: …`.",
        )
    for name in BUILT_FOLDERS:
        if f"{name}/index.html" in content.second:
            hint = f"Deploy that directory: colla deploy {shlex.quote(str(path / name))}"
            return CollaError("not_recognized", f"{path} has its index.html in {name}/.", hint)
    if pages := tuple(name for name in sorted(content.top) if name.lower().endswith((".html", ".htm"))):
        return CollaError(
            "not_recognized",
            f"{path} has {_some(pages)}, but no index.html.",
            "Rename the start page to index.html, or pass --environment static. For a program, pass --command '…'.",
        )
    return CollaError(
        "not_recognized",
        f"{path} has no index.html, Procfile or Dockerfile, and no recognized Python, Node.js or PHP server.",
        "Serve its files as they are with --environment static, or run a program with --command 'python3 app.py'.",
    )


def _warnings(content: Content, environment: str) -> Iterator[str]:
    if environment == STATIC and content.databases:
        yield f"SQLite: {_some(content.databases)}. Anyone who can access the site can download it."
    if content.private:
        yield f"{_some(content.private)} will be uploaded too, and every member can read it. Remove it if that is not intended."


def _some(names: tuple[str, ...], shown: int = 3) -> str:
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(names[:shown]) + more


def _name_from(path: Path) -> str:
    """Derive a service name from a path. Raises `CollaError` (`bad_name`) if no valid characters remain."""
    name = name_like(path.resolve().name.partition(".")[0] if path.is_file() else path.resolve().name)
    if not name:
        raise CollaError(
            "bad_name", f"A service name cannot be derived from {path}.", "Pass one with --name."
        )
    return name


def name_like(text: str) -> str:
    """Convert `text` to a valid DNS label. The result is empty if the text has no ASCII letters or digits."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:NAME_CHARACTERS_MAX].strip("-")


def _text(value: str | int | float | bool) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
