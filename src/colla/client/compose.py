"""Compose files (compose-spec.io) read as services of a group: what can be kept is translated, everything else is named.

A function of the file alone: nothing is taken from the shell or an `.env`, so that the same file is the same service whoever deploys it.
`$$` is a dollar sign and `${NAME:-default}` the default, as in Compose; a variable without a default is refused by the place where it
stands. What stands below keys that begin with `x-`, except `x-colla`, is nobody's business.

Invariant: nothing is silently left out. What colla does anyway or in another way is a note, what it cannot give is a refusal that names the
service and the key. `depends_on` gives the order of deploying; there is no private network between services, so that one which needs
another reaches it through `uses`. `configs` become a layer of the service's image: they need nothing of the computers that run it, and are
a part of what is signed; every member can read them, as the rest of the image.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from colla.client.deploying import CONTAINER, NOTHING_SAID, DeployPlan, Said
from colla.client.images import AddedFile
from colla.model.errors import CollaError, install_hint
from colla.model.ids import check_name
from colla.model.service import (
    OUTGOING_USE,
    REPLICAS_MAX,
    USED_PATTERN,
    HealthCheck,
    Limits,
    Specification,
    check_origins,
    check_secret_names,
)

FILE_BYTES_MAX: Final = 1 << 20
SERVICES_MAX: Final = 64
VALUES_MAX: Final = 100_000
DEPTH_MAX: Final = 32
NOT_TAKEN: Final = "nothing is taken from your shell or an .env"
OWN_KEY: Final = "x-colla"
TOP_NOTES: Final = {
    "networks": "services have no network between them, but reach those that they name in `x-colla: {uses: [NAME]}`",
    "volumes": "nothing is mounted: what a copy writes vanishes with it",
    "name": "each service has a name of its own in the group",
    "version": "it means nothing any more",
}
"""Keys at the top that change nothing here, and why. Where services use them, these say more."""
TOP_HANDLED: Final = frozenset(["services", "configs", "secrets"])
DONE_BEFORE: Final = "service_completed_successfully"
_VARIABLE: Final = re.compile(
    r"\$(?:(?P<dollar>\$)|(?P<plain>[A-Za-z_]\w*)|\{(?P<braced>[^{}]*)\}|(?P<odd>\{))"
)
_BRACED: Final = re.compile(r"[A-Za-z_]\w*:?-(?P<default>.*)", re.DOTALL)


class ComposeFile(msgspec.Struct, frozen=True):
    """What a Compose file says. `problems` and `notes` are about what is not inside of a service."""

    path: Path
    services: dict[Any, Any]
    order: tuple[Any, ...]
    """The names of the services, those that others depend on first."""
    configs: dict[Any, Any]
    problems: tuple[str, ...]
    notes: tuple[str, ...]


def read_file(path: Path) -> ComposeFile:
    """Read it. Raises `CollaError`: `bad_compose` (with the line), `not_installed`."""
    settling = _Settling(path)
    document = settling.settled(_load(path))
    problems, notes = settling.problems, settling.notes
    services = document.get("services")
    if not isinstance(services, dict) or not services or len(services) > SERVICES_MAX:
        raise bad_compose(path, f"it must have 1 to {SERVICES_MAX} `services`")
    for key, content in document.items():
        if key in TOP_NOTES:
            notes.append(f"{key}: {TOP_NOTES[key]}")
        elif key not in TOP_HANDLED and not str(key).startswith("x-"):
            problems.append(f"{key}: colla has nothing like it")
        elif not isinstance(content or {}, dict):
            raise bad_compose(path, f"`{key}` has to name things")
    order = tuple(_in_order(path, services, problems))
    configs = document.get("configs") or {}
    return ComposeFile(path, services, order, configs, tuple(problems), tuple(notes))


def bad_compose(path: Path, why: str) -> CollaError:
    """A Compose file that cannot be understood."""
    return CollaError("bad_compose", f"{path} is not right: {why}.", "Correct it, then deploy it again.")


def _load(path: Path) -> dict[Any, Any]:
    try:
        import yaml
    except ImportError:
        raise CollaError("not_installed", "Compose files need PyYAML.", install_hint("container")) from None
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise bad_compose(path, "it is too long")
        found = yaml.safe_load(data)
    except OSError as error:
        raise bad_compose(path, f"it cannot be read ({error.strerror})") from None
    except yaml.YAMLError as error:
        raise bad_compose(path, " ".join(str(error).split())) from None
    if not isinstance(found, dict):
        raise bad_compose(path, "it has no `services`")
    return found


class _Settling:
    """Goes through all values once; aliases of YAML may make many of few."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._left = VALUES_MAX
        self.problems: list[str] = []
        self.notes: list[str] = []

    def settled(self, value: Any, place: tuple[str, ...] = ()) -> Any:
        """The value with its variables settled; keys have none, as in Compose. Raises `CollaError("bad_compose")`."""
        self._left -= 1
        if self._left < 0 or len(place) > DEPTH_MAX:
            raise bad_compose(self._path, "it holds too much")
        if isinstance(value, str):
            return self._text(value, ".".join(place).removeprefix("services.").rstrip("."))
        if isinstance(value, list):
            return [self.settled(each, (*place, "")) for each in value]
        if not isinstance(value, dict):
            return value
        return {
            key: each
            if str(key).startswith("x-") and key != OWN_KEY
            else self.settled(each, (*place, str(key)))
            for key, each in value.items()
        }

    def _text(self, text: str, place: str) -> str:
        def settle(found: re.Match[str]) -> str:
            if found["dollar"]:
                return "$"
            if found["odd"]:
                self.problems.append(f"{place}: a variable within a variable, or one without an end")
                return found[0]
            default = _BRACED.fullmatch(found["braced"] or "")
            if default is None:
                self.problems.append(
                    f"{place}: {found[0]} has no value here: {NOT_TAKEN} (a dollar sign itself is $$)"
                )
                return found[0]
            self.notes.append(f"{place}: {found[0]} is {default['default']!r}: {NOT_TAKEN}")
            return default["default"]

        return _VARIABLE.sub(settle, text)


def _in_order(path: Path, services: dict[Any, Any], problems: list[str]) -> list[Any]:
    """Those that others depend on come first. Raises `CollaError` for a circle or an unknown name."""
    waiting = {name: _dependencies(name, service, services, problems) for name, service in services.items()}
    done: list[Any] = []
    while waiting:
        ready = [name for name, needs in waiting.items() if all(need in done for need in needs)]
        unknown = [need for needs in waiting.values() for need in needs if need not in services]
        if unknown or not ready:
            what = f"no service is called {unknown[0]}" if unknown else "its depends_on go in a circle"
            raise bad_compose(path, what)
        done += ready
        for name in ready:
            del waiting[name]
    return done


def _dependencies(name: Any, service: Any, services: dict[Any, Any], problems: list[str]) -> list[Any]:
    needs = service.get("depends_on") if isinstance(service, dict) else None
    if not isinstance(needs, dict):
        return [str(need) for need in needs] if isinstance(needs, list) else []
    wanted = []
    for need, how in needs.items():
        said = how if isinstance(how, dict) else {}
        if said.get("condition") == DONE_BEFORE:
            problems.append(
                f"{name}.depends_on.{need}: a service runs on and on, and nothing waits for its end"
            )
        if need in services or said.get("required", True):
            wanted.append(need)
    return wanted


CONFIGS_BYTES_MAX: Final = 1 << 20
"""Of all configs of one service."""
MODE_DEFAULT: Final = 0o444
MODE_MAX: Final = 0o777
ID_MAX: Final = 65_535
HIDDEN: Final = ("/dev", "/proc", "/run", "/sys", "/tmp", "/var/tmp")
"""Where a running container sees something else than its image."""
_SOURCE_KEYS: Final = frozenset(["file", "content", "name"])
_USE_KEYS: Final = frozenset(["source", "target", "uid", "gid", "mode"])


class BadConfig(Exception):
    """A config that cannot be given, and why."""


def read_configs(folder: Path, declared: dict[Any, Any], used: Any) -> Iterator[AddedFile]:
    """The files that a service's `configs` name, of those `declared` at the top. Raises `BadConfig`."""
    left = CONFIGS_BYTES_MAX
    for entry in used if isinstance(used, list) else [used]:
        use = entry if isinstance(entry, dict) else {"source": entry}
        _check_keys(use, _USE_KEYS)
        source = str(use.get("source", ""))
        data = _content(folder, source, declared.get(source), left)
        left -= len(data)
        yield AddedFile(
            path=_target(str(use.get("target") or f"/{source}")),
            data=data,
            mode=_number(use.get("mode", MODE_DEFAULT), 8, MODE_MAX, "mode"),
            user=_number(use.get("uid", 0), 10, ID_MAX, "uid"),
            group=_number(use.get("gid", 0), 10, ID_MAX, "gid"),
        )


def _content(folder: Path, name: str, declared: Any, bytes_max: int) -> bytes:
    if not isinstance(declared, dict):
        raise BadConfig(f"no config is called {name!r} at the top of the file")
    _check_keys(declared, _SOURCE_KEYS)
    if isinstance(content := declared.get("content"), str):
        data = content.encode()
    elif isinstance(path := declared.get("file"), str):
        try:
            with (folder / path).open("rb") as file:
                data = file.read(bytes_max + 1)
        except OSError as error:
            raise BadConfig(f"{folder / path} cannot be read ({error.strerror})") from None
    else:
        raise BadConfig(f"{name} says neither `file` nor `content`")
    if len(data) > bytes_max:
        raise BadConfig(
            f"the configs of a service may have {CONFIGS_BYTES_MAX >> 20} MiB; put {name} into the image"
        )
    return data


def _check_keys(found: dict[Any, Any], known: frozenset[str]) -> None:
    for key in found:
        if key not in known:
            raise BadConfig(f"colla has nothing like {key!r}; what is known: {', '.join(sorted(known))}")


def _target(text: str) -> str:
    path = posixpath.normpath(text)
    if (
        not path.startswith("/")
        or path.startswith("//")
        or path == "/"
        or "\0" in path
        or ".." in text.split("/")
    ):
        raise BadConfig(f"{text!r} is no whole path of a file")
    if any(path == each or path.startswith(f"{each}/") for each in HIDDEN):
        raise BadConfig(f"{text} would not be seen there; it may lie anywhere but below {', '.join(HIDDEN)}")
    return path


def _number(said: Any, base: int, most: int, what: str) -> int:
    """YAML has read `0440` as a number already, not so `"0440"` or `0o440`."""
    try:
        number = said if isinstance(said, int) else int(str(said), base)
    except ValueError:
        number = -1
    if not 0 <= number <= most:
        raise BadConfig(f"{said!r} is no {what}")
    return number


HANDLED: Final = frozenset(
    [
        "image",
        "build",
        "command",
        "environment",
        "ports",
        "expose",
        "healthcheck",
        "deploy",
        "depends_on",
        "labels",
        "stop_grace_period",
        "cpus",
        "mem_limit",
        "pids_limit",
        "scale",
        "secrets",
        "configs",
    ]
)
ANYWAY: Final = {
    "container_name": "each copy has a name of its own",
    "restart": "a copy that ends is always started again",
    "read_only": "the root of a container is always read-only",
    "cap_drop": "a container never has any capability",
    "security_opt": "a container never gains privileges",
    "init": "a container has a first process that passes signals on wherever the engine brings one",
    "hostname": "services are reached by their names",
    "platform": "the image says which computers it runs on",
    "pull_policy": "nothing is pulled",
    "logging": "`colla logs` shows what is written",
    "profiles": "all services of the file are deployed",
}
"""Keys that change nothing here, and why."""
REFUSED: Final = {
    "volumes": "a copy keeps nothing: its files vanish with it. Use the group's objects, or a database outside",
    "networks": "services have no network between them: name those that it needs in `x-colla: {uses: [NAME]}`",
    "env_file": "write its variables under `environment`, and secrets with `colla secret set`",
}
"""Keys with an answer of their own; others are refused as unknown."""
UNKNOWN: Final = "colla has nothing like it"
SHAPES: Final[dict[str, tuple[type, ...]]] = {
    "image": (str,),
    "command": (str, list),
    "environment": (dict, list),
    "ports": (list,),
    "expose": (list,),
    "labels": (dict, list),
    "depends_on": (dict, list),
    "secrets": (list,),
    "configs": (list,),
}
"""What the values of keys are, where a table is not asked for."""
SHELL: Final = ("/bin/sh", "-c")
OWN_KEYS: Final = frozenset(["uses", "used_by", "raw", "origins", "public", "domains", "labels"])
START_INTERVAL: Final = "start_interval"
HEALTH_KEYS: Final = frozenset(
    ["test", "disable", "interval", "timeout", "retries", "start_period", START_INTERVAL]
)
DEPLOY_KEYS: Final = frozenset(["replicas", "resources", "mode"])
DECIDED: Final = frozenset(
    ["endpoint_mode", "labels", "placement", "restart_policy", "rollback_config", "update_config"]
)
"""Below `deploy`: what colla decides itself."""
LIMIT_KEYS: Final = frozenset(["cpus", "memory", "pids"])
FAILURES_MAX: Final = 1000
SECRETS_FOLDER: Final = "/run/secrets/"
FILE_SUFFIX: Final = "_FILE"
_SIZE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmg]?)b?", re.IGNORECASE)
_DURATION = re.compile(r"(?:(\d+)h)?(?:(\d+)m(?!s))?(?:(\d+(?:\.\d+)?)s)?(?:(\d+)ms)?")
_ASKING = re.compile(
    r"(?:curl|wget)(?: -(?:[fsSLqI]+|q?O-|nv|-fail|-silent|-show-error|-spider|-quiet|-tries=1))* [\"']?http://(?:localhost|127\.0\.0\.1|\[::1\])(?::(\d+))?(/[^\s\"'$;&|]*)?[\"']?"
    r"(?: *(?:>|1>) */dev/null)?(?: *\|\| *(?:exit 1|false))?"
)
"""A check that does nothing but ask for a page, and the port and path of that."""
_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


class ComposeService(msgspec.Struct, frozen=True):
    """One service of the file. `image` is the name of an image that the local engine has."""

    image: str
    plan: DeployPlan
    notes: tuple[str, ...]


def is_compose_file(path: Path) -> bool:
    """Whether the path is to be read as a Compose file."""
    return path.is_file() and path.suffix in (".yaml", ".yml")


def read_compose(path: Path, said: Said = NOTHING_SAID) -> tuple[ComposeService, ...]:
    """The services in the order in which they are deployed.

    Raises `CollaError`: `bad_compose` (with the line), `compose_unsupported` (names every key), `bad_name`, `not_installed`.
    """
    file = read_file(path)
    problems = list(file.problems)
    read = []
    for name in file.order:
        service = _Service(file, str(name), file.services[name])
        read.append(service.read(said))
        problems += service.problems
    if problems:
        raise CollaError(
            "compose_unsupported",
            f"{path} asks for what colla cannot give:\n  " + "\n  ".join(problems),
            "Take these out of the file, or deploy the image by itself: podman save, then colla deploy.",
        )
    first = msgspec.structs.replace(read[0], notes=(*file.notes, *read[0].notes))
    return (first, *read[1:])


class _Service:
    """Translates one service; what cannot be translated is collected in `problems`."""

    def __init__(self, file: ComposeFile, name: str, content: Any) -> None:
        if not isinstance(content, dict):
            raise bad_compose(file.path, f"the service {name} has no content")
        self._file = file
        self._name = name
        self._content = dict(content)
        self.problems: list[str] = []
        self.notes: list[str] = []

    def read(self, said: Said) -> ComposeService:
        self._look_at_keys()
        content = self._content
        own = self._table(OWN_KEY, content.get(OWN_KEY), OWN_KEYS)
        limits, replicas = self._deploy()
        environment, secrets = self._secrets(self._environment())
        specification = Specification(
            name=check_name("service", self._name),
            environment=CONTAINER,
            command=self._command(),
            env=environment | said.env,
            secrets=secrets,
            uses=self._uses(own),
            used_by=self._names(own, "used_by") if "used_by" in own else None,
            raw=self._flag(own, "raw"),
            origins=check_origins(self._names(own, "origins")),
            public=self._flag(own, "public") if said.public is None else said.public,
            domains=said.domains or self._names(own, "domains"),
            health=self._health(environment.get("PORT", "")),
            limits=limits,
            stop_grace_s=self._seconds("stop_grace_period", content.get("stop_grace_period"), 5.0),
            labels=self._labels(own),
        )
        path = self._file.path
        recognised = f"a service of {path.name}"
        plan = DeployPlan(
            path,
            recognised,
            specification,
            replicas or 1,
            said.activate,
            replicas is not None,
            files=self._configs(),
            runs_on=said.runs_on,
        )
        return ComposeService(self._image(), plan, tuple(self.notes))

    def _refuse(self, key: str, why: str) -> None:
        self.problems.append(f"{self._name}.{key}: {why}")

    def _look_at_keys(self) -> None:
        for key, value in list(self._content.items()):
            if value is not None and not isinstance(value, SHAPES.get(key, object)):
                self._refuse(key, "it has another form than in Compose files")
                self._content[key] = None
            elif key in HANDLED or str(key).startswith("x-"):
                continue
            elif key in ANYWAY:
                self.notes.append(f"{self._name}.{key}: {ANYWAY[key]}")
            else:
                self._refuse(str(key), REFUSED.get(str(key), UNKNOWN))
        if self._content.get("depends_on"):
            self.notes.append(
                f"{self._name}.depends_on: it is deployed after those, and waits for none of them later"
            )

    def _table(self, key: str, found: Any, known: frozenset[str]) -> dict[Any, Any]:
        """What stands below a key; what is not known there is refused."""
        if not isinstance(found or {}, dict):
            self._refuse(key, "it has names and values below it in Compose files")
            return {}
        for each in found or ():
            if each not in known:
                self._refuse(f"{key}.{each}", UNKNOWN)
        return found or {}

    def _names(self, own: dict[Any, Any], key: str) -> tuple[str, ...]:
        found = own.get(key) or []
        if not isinstance(found, list):
            self._refuse(f"{OWN_KEY}.{key}", "it is a list: [NAME]")
            return ()
        return tuple(str(name) for name in found)

    def _uses(self, own: dict[Any, Any]) -> tuple[str, ...]:
        names = self._names(own, "uses")
        for name in names:
            if not USED_PATTERN.fullmatch(name) and name != OUTGOING_USE:
                self._refuse(f"{OWN_KEY}.uses", f"{name!r} is no service, nor {OUTGOING_USE}")
        return names

    def _flag(self, own: dict[Any, Any], key: str) -> bool:
        said = own.get(key, False)
        if not isinstance(said, bool):
            self._refuse(f"{OWN_KEY}.{key}", "it is true or false")
        return said is True

    def _configs(self) -> tuple[AddedFile, ...]:
        used = self._content.get("configs")
        try:
            files = tuple(read_configs(self._file.path.parent, self._file.configs, used)) if used else ()
        except BadConfig as why:
            self._refuse("configs", str(why))
            return ()
        if files:
            self.notes.append(
                f"{self._name}.configs: they become a part of its image, which every member of the group can read"
            )
        return files

    def _image(self) -> str:
        image = self._content.get("image")
        if self._content.get("build") is not None:
            text = "build the image first, then give its name as `image` (podman build -t NAME .)"
            if not image:
                self._refuse("build", text)
            self.notes.append(f"{self._name}.build: the image that is there is deployed, nothing is built")
        elif not image:
            self._refuse("image", "it is missing")
        return str(image or "")

    def _command(self) -> tuple[str, ...]:
        command = self._content.get("command")
        if command is None:
            return ()
        if isinstance(command, str):
            try:
                return tuple(shlex.split(command))
            except ValueError as error:
                self._refuse("command", f"{error}")
                return ()
        return tuple(str(word) for word in command)

    def _environment(self) -> dict[str, str]:
        found = self._content.get("environment") or {}
        pairs: dict[str, str] = {}
        if isinstance(found, list):
            split = [str(pair).partition("=") for pair in found]
            found = {name: value if equals else None for name, equals, value in split}
        for name, value in found.items():
            if value is None:
                self._refuse(
                    f"environment.{name}", "it has no value here, and nothing is taken from your shell"
                )
            else:
                pairs[str(name)] = str(value).lower() if isinstance(value, bool) else str(value)
        port = self._port()
        return pairs if port is None or "PORT" in pairs else pairs | {"PORT": str(port)}

    def _secrets(self, variables: dict[str, str]) -> tuple[dict[str, str], tuple[str, ...]]:
        """The other variables, and the names of the secrets, which come as variables: there is no /run/secrets.

        `X_FILE=/run/secrets/NAME`, as many images have it, becomes the secret `X`; else NAME in capitals is its name.
        """
        found: list[str] = []
        for entry in self._content.get("secrets") or []:
            detailed = entry if isinstance(entry, dict) else {"source": entry}
            source = str(detailed.get("source", ""))
            path = SECRETS_FOLDER + str(detailed.get("target") or source)
            readers = [
                name for name, value in variables.items() if value == path and name.endswith(FILE_SUFFIX)
            ]
            names = [name.removesuffix(FILE_SUFFIX) for name in readers] or [
                re.sub(r"\W", "_", source).upper()
            ]
            variables = {name: value for name, value in variables.items() if name not in readers}
            found += names
            self.notes.append(
                f"{self._name}.secrets: {source} comes as the variable {', '.join(names)}, not as a file:"
                f" `colla secret set {self._name} {' '.join(names)}`"
            )
        try:
            return variables, check_secret_names(found)
        except CollaError as error:
            self._refuse("secrets", error.message)
            return variables, ()

    def _port(self) -> int | None:
        """Where the program listens inside: the target of the one port that it publishes or exposes."""
        targets: list[int] = []
        for entry in [*(self._content.get("ports") or []), *(self._content.get("expose") or [])]:
            if isinstance(entry, dict):
                text = f"{entry.get('target', '')}/{entry.get('protocol', 'tcp')}"
            else:
                text = str(entry).rpartition(":")[2]
            number, _, kind = text.partition("/")
            if kind not in ("", "tcp") or not number.isdigit():
                self._refuse("ports", f"{entry!r} is not one TCP port")
            elif int(number) not in targets:
                targets.append(int(number))
        if len(targets) > 1:
            self._refuse("ports", f"a service answers on one port, not on {len(targets)}")
        if self._content.get("ports"):
            self.notes.append(f"{self._name}.ports: each member reaches it through their own gateway")
        return targets[0] if targets else None

    def _health(self, port: str) -> HealthCheck:
        """What is unsaid is as colla has it, also where Compose has other numbers."""
        default = HealthCheck()
        check = self._table("healthcheck", self._content.get("healthcheck"), HEALTH_KEYS)
        if not check:
            return default
        words = () if check.get("disable") else self._health_words(check.get("test"))
        if not words:
            return default
        failures_max = check.get("retries", default.failures_max)
        if not (isinstance(failures_max, int) and 1 <= failures_max <= FAILURES_MAX):
            self._refuse("healthcheck.retries", f"1 to {FAILURES_MAX} are possible")
            failures_max = default.failures_max
        if START_INTERVAL in check:
            self.notes.append(
                f"{self._name}.healthcheck.{START_INTERVAL}: a copy that is not ready yet is checked often anyway"
            )
        path = self._path_asked(words, port)
        if path:
            self.notes.append(f"{self._name}.healthcheck: colla asks for {path} itself")
        return HealthCheck(
            path=path,
            interval_s=self._health_seconds(check, "interval", default.interval_s),
            timeout_s=self._health_seconds(check, "timeout", default.timeout_s),
            start_period_s=self._health_seconds(check, "start_period", default.start_period_s),
            command=() if path else words,
            failures_max=failures_max,
        )

    def _health_words(self, test: Any) -> tuple[str, ...]:
        """The command, to be run in the container; nothing for `NONE`."""
        if isinstance(test, str) and test:
            return (*SHELL, test)
        match [str(word) for word in test] if isinstance(test, list) else []:
            case ["NONE"]:
                return ()
            case ["CMD", first, *rest] if first:
                return (first, *rest)
            case ["CMD-SHELL", line] if line:
                return (*SHELL, line)
        self._refuse("healthcheck.test", "it is a line, or a list that begins with CMD, CMD-SHELL or NONE")
        return ()

    def _path_asked(self, words: tuple[str, ...], port: str) -> str:
        """The page of the service's own port, where the check asks for nothing else: that needs no program in the image."""
        line = words[-1] if words[:-1] == SHELL else " ".join(words)
        found = _ASKING.fullmatch(line.strip())
        if found is None or (found[1] and found[1] != (port or found[1])):
            return ""
        return found[2] or "/"

    def _health_seconds(self, check: dict[Any, Any], key: str, default: float) -> float:
        seconds = self._seconds(f"healthcheck.{key}", check.get(key), default)
        # No time to start at all is how Compose says that nothing is known.
        return seconds or default

    def _deploy(self) -> tuple[Limits, int | None]:
        deploy = self._table("deploy", self._content.get("deploy"), DEPLOY_KEYS | DECIDED)
        for key in deploy:
            if key in DECIDED:
                self.notes.append(f"{self._name}.deploy.{key}: colla decides that itself")
        if deploy.get("mode", "replicated") != "replicated":
            self._refuse("deploy.mode", "only `replicated` can be kept")
        within = "deploy.resources"
        resources = self._table(within, deploy.get("resources"), frozenset(["limits", "reservations"]))
        limits = self._table(f"{within}.limits", resources.get("limits"), LIMIT_KEYS)
        reserved = self._table(f"{within}.reservations", resources.get("reservations"), LIMIT_KEYS)
        if reserved:
            self.notes.append(f"{self._name}.deploy.resources.reservations: the limits are reserved")
        default = Limits()
        cpus = limits.get("cpus", self._content.get("cpus"))
        memory = limits.get("memory", self._content.get("mem_limit"))
        processes = limits.get("pids", self._content.get("pids_limit"))
        if cpus is not None:
            self.notes.append(f"{self._name}.cpus: they are reserved; a share below 1 is not a bound")
        replicas = deploy.get("replicas", self._content.get("scale"))
        if replicas is not None and not (isinstance(replicas, int) and 1 <= replicas <= REPLICAS_MAX):
            self._refuse(
                "deploy.replicas", f"1 to {REPLICAS_MAX} are possible; `colla deactivate` is for none"
            )
            replicas = 1
        try:
            return (
                Limits(
                    cpus=default.cpus if cpus is None else float(cpus),
                    memory_bytes=default.memory_bytes if memory is None else _size(str(memory)),
                    processes=default.processes if processes is None else int(processes),
                ),
                replicas,
            )
        except (OverflowError, TypeError, ValueError) as error:
            self._refuse("deploy.resources", str(error))
            return default, replicas

    def _labels(self, own: dict[Any, Any]) -> dict[str, str]:
        if self._content.get("labels"):
            self.notes.append(
                f"{self._name}.labels: labels say here where a service may run; these are left out"
            )
        labels = own.get("labels") or {}
        if not isinstance(labels, dict):
            self._refuse(f"{OWN_KEY}.labels", "it has names and values: {NAME: VALUE}")
            return {}
        return {str(name): str(value) for name, value in labels.items()}

    def _seconds(self, key: str, said: Any, default: float) -> float:
        if said is None:
            return default
        found = _DURATION.fullmatch(str(said))
        if found is None or not str(said):
            self._refuse(key, f"{said!r} is no time, as 1m30s")
            return default
        hours, minutes, seconds, thousandths = (float(part or 0) for part in found.groups())
        return hours * 3600 + minutes * 60 + seconds + thousandths / 1000


def _size(text: str) -> int:
    found = _SIZE.fullmatch(text.strip())
    if found is None:
        raise ValueError(f"{text!r} is no amount of memory, as 512M")
    return int(float(found[1]) * _UNITS[found[2].lower()])


def describe(services: tuple[ComposeService, ...]) -> Iterator[str]:
    """The notes of all services, one line each."""
    for service in services:
        yield from service.notes
