"""Translates a whole Compose project into one service, and stages the directory that is uploaded for it.

Reading a project needs neither a container engine nor the group. Only staging pulls and builds images.
"""

from __future__ import annotations

import graphlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.client import engine
from colla.client.compose.containers import Image, ProgramReader, environment_of, image_of
from colla.client.compose.document import Document, bad_compose
from colla.client.compose.doors import NOT_HTTP, USUAL_HTTP, Doors
from colla.client.compose.mounts import PRIVATE_FILE, Mounts
from colla.client.compose.reading import (
    OWN_KEY,
    UNKNOWN,
    Circumstances,
    Reading,
    Table,
    Unfit,
    flag,
    number,
    seconds,
    size_bytes,
    table,
    text,
    texts,
)
from colla.client.compose.variables import ADDRESS, Variables
from colla.client.deploying import CONTAINER, DeployPlan, name_like
from colla.client.images import exposed, volumes
from colla.client.keeps import KeepsSettings, keeps_of
from colla.client.types import ComputerReport, Question
from colla.model import legacy_names
from colla.model.contribution import STRANGER_PROCESSES_MAX
from colla.model.errors import CollaError
from colla.model.ids import check_name
from colla.model.service import (
    OUTGOING_USE,
    PROGRAMS_MAX,
    SECRET_MARK,
    SECRETS_MAX,
    USED_PATTERN,
    VOLUMES,
    HealthCheck,
    Limits,
    Port,
    Program,
    Specification,
    check_origins,
    secret_mark,
)

OWN_KEYS: Final = (
    "port", "base_url", "protocol", "memory", "processes", "uses", "used_by", "allowed_origins", "public",
    "domains", "labels", "runs_on", "volume.paths", "volume.consistency", "volume.replicas", "volume.exclude",
    "volume.size",
)  # fmt: skip
MEMORY_EACH_BYTES: Final = 256 << 20
"""The memory for each container without a limit, plus once for the pod.

It is doubled if the group has plenty.
"""
START_S: Final = 600.0
"""The time allowed for all containers to start. A first start may create and migrate databases."""
SPECIFICATION_BYTES_MAX: Final = 44 * 1024
"""The largest specification that fits in one record together with its signed metadata."""
NOTHING_KNOWN: Final = Circumstances()


class Project(msgspec.Struct, frozen=True):
    """The result of translating a Compose file.

    `plan` still lacks its directory and the metadata from the images. `stage_project` adds both.

    Attributes:
        generated: The names of the secrets whose values were generated.
        variables: The variables that the user can or must set.
        volumes: Descriptions of the persistent volumes.
        notes: Remarks on where colla behaves differently from Compose.
    """

    plan: DeployPlan
    images: dict[str, Image]
    files: dict[str, Path | bytes]
    """The files to upload. Like `images`, they are keyed by their path in the stored object."""
    private: frozenset[Path]
    """The files that are uploaded as secrets, and are therefore excluded from uploaded directories."""
    secrets: dict[str, str]
    """The secrets to set with this deployment: those for which the group does not have this value yet."""
    generated: tuple[str, ...]
    questions: tuple[Question, ...]
    kept: tuple[str, ...]
    notes: tuple[str, ...]
    fronts: tuple[str, ...]
    """The names of the containers, starting with the ones that are most likely user-facing."""

    def __repr__(self) -> str:
        return f"Project({self.plan.specification.name})"

    def check_answered(self) -> None:
        """Check that every required variable has a value.

        Raises:
            CollaError: `values_missing`, with a list of the variables.
        """
        if lacking := [one for one in self.questions if one.required]:
            lines = [f"- {one.name}" + (f": {one.about}" if one.about else "") for one in lacking]
            hint = f"Set each one with --env {lacking[0].name}=…, or in a file passed with --secrets."
            raise CollaError(
                "values_missing",
                "\n".join([f"{self.plan.specification.name} needs values for:", *lines]),
                hint,
            )


def room_bytes(computers: Sequence[ComputerReport]) -> int:
    """Return the most memory, in bytes, that any node with the container environment contributes."""
    return max((one.memory_bytes for one in computers if CONTAINER in one.environments), default=0)


def project_name(path: Path, known: Circumstances) -> str:
    """Return the service name for a Compose file. Raises the same `CollaError` codes as `read_compose`."""
    reading = Reading(path, known)
    return known.said.name or _name(reading, Document(reading, Variables(reading, sparing=True)).read())


def _name(reading: Reading, whole: Table) -> str:
    stem = reading.path.name.partition(".")[0]
    named = whole.get("name") or (reading.folder.name if "compose" in stem else stem)
    return check_name("service", reading.circumstances.said.name or name_like(named))


def read_compose(path: Path, known: Circumstances = NOTHING_KNOWN) -> Project:
    """Translate the Compose file at `path` into a deployable project, without pulling or building images.

    Raises:
        CollaError: `bad_compose` (with the line), `compose_unsupported` (with every offending key),
            `bad_name`, `bad_volume` or `not_installed`.
    """
    try:
        reader = _Reader(Reading(path, known), sparing=False)
        if len(reader.variables.values.keys() | known.held.keys()) > SECRETS_MAX:
            reader = _Reader(Reading(path, known), sparing=True)
            why = f"A service can have at most {SECRETS_MAX} secrets, so values that do not look like passwords can be read by every member."
            reader.reading.warnings[why] = None
        return reader.project()
    except Unfit as why:
        raise bad_compose(path, str(why)) from None


class _Reader:
    def __init__(self, reading: Reading, *, sparing: bool) -> None:
        self.reading, self.known = reading, reading.circumstances
        self.variables = variables = Variables(reading, sparing=sparing)
        whole = Document(reading, variables).read()
        if len(whole["services"]) > PROGRAMS_MAX:
            raise Unfit(f"it has more than {PROGRAMS_MAX} services")
        self.name, self.own = _name(reading, whole), self._own(whole)
        for name, service in whole["services"].items():
            service["environment"] = environment_of(reading, variables, name, service)
        self.doors = Doors(reading, variables, whole["services"], self.name, self.own)
        for service in whole["services"].values():
            for key, said in service["environment"].items():
                if ADDRESS.fullmatch(key) and said[:1] in ("", "/"):
                    service["environment"][key] = f"{variables.value(key)}{said.rstrip('/')}"
        whole = self.doors.told_all(whole)
        self.services: dict[str, Table] = whole["services"]
        self.fronts = tuple(
            dict.fromkeys(
                [*(one.program for one in self.doors.ports[:1]), *sorted(self.services, key=self.doors.rank)]
            )
        )
        self.mounts = Mounts(reading, variables, whole, self.own)
        self.images: dict[Image, str] = {}
        self.programs = self._programs()
        self.mounts.check_kept()
        self._add_given()
        for name, network in whole["networks"].items():
            if table(network).get("external") not in (None, "false"):
                reading.note(
                    f"networks.{name}",
                    "only this file's containers join this network; colla's gateway acts as their reverse proxy",
                )

    def _own(self, whole: Table) -> Table:
        own: Table = {}
        for section in (whole[OWN_KEY], *(table(one.get(OWN_KEY)) for one in whole["services"].values())):
            own |= {key: value for key, value in section.items() if key != "volume"}
            with self.reading.at(f"{OWN_KEY}.volume"):
                own |= {f"volume.{key}": value for key, value in table(section.get("volume")).items()}
        if own.get("protocol") not in (None, "http", "tcp"):
            self.reading.refuse(f"{OWN_KEY}.protocol", "the value must be `http` or `tcp`")
        for key in own:
            if new_key := legacy_names.COMPOSE_KEYS.get(key):
                self.reading.refuse(f"{OWN_KEY}.{key}", f"this key was renamed to `{new_key}`")
            elif key not in OWN_KEYS:
                self.reading.refuse(f"{OWN_KEY}.{key}", f"{UNKNOWN}; the supported keys are {', '.join(OWN_KEYS)}")
            elif self.known.template and key not in ("port", "memory", "volume.exclude", "protocol"):
                self.reading.refuse(
                    f"{OWN_KEY}.{key}", "only the user who installs the app may set this, not a catalog"
                )
        if self.known.template and (before := self.known.before):
            own |= {"public": str(before.public), "domains": list(before.domains)}
        return own

    def _programs(self) -> tuple[Program, ...]:
        images: dict[str, Image] = {}
        for name, service in self.services.items():
            with self.reading.at(f"{name}.{'build' if service.get('build') else 'image'}"):
                images[name] = image_of(self.reading, self.variables, service)
        built = {one.name: one for one in images.values() if one.context}
        programs = []
        for name in self.services:
            image = images.get(name, Image(""))
            image = image if image.context else built.get(image.name, image)
            program = ProgramReader(self.reading, self.variables, self.services, name).read()
            folder = self.images.setdefault(image, f"images/{len(self.images)}")
            programs.append(replace(program, folder=folder, mounts=self.mounts.of(name)))
            self._check(name, programs[-1])
        try:
            graphlib.TopologicalSorter({one.name: one.after for one in programs}).prepare()
        except graphlib.CycleError as circle:
            self.reading.refuse("depends_on", f"these services depend on each other in a cycle: {', '.join(circle.args[1][1:])}")
        return tuple(programs)

    def _check(self, place: str, value: Program | Specification) -> None:
        """Report an error if `value` violates the constraints declared on the model's fields."""
        try:
            msgspec.json.decode(msgspec.json.encode(value), type=type(value))
        except msgspec.ValidationError as error:
            self.reading.refuse(place, f"a value is out of range ({error})")

    def _add_given(self) -> None:
        """Add the `--env` values, current or earlier, that are not variables of the file.

        Each goes to the containers that already set a variable of that name, or else to the main container.
        """
        earlier = [
            key for one in (self.known.before.programs if self.known.before else ())
            for key, value in one.env.items() if value == secret_mark(f"GIVEN_{key}")
        ]  # fmt: skip
        for key in dict.fromkeys([*self.known.said.env, *earlier]):
            if key in self.variables.named or key in self.variables.values:
                continue
            value = self.variables.give(f"GIVEN_{key}", self.known.said.env.get(key))
            having = [one for one in self.programs if key in one.env]
            for program in having or [one for one in self.programs if one.name == self.fronts[0]]:
                if value is not None:
                    program.env[key] = value

    def project(self) -> Project:
        reading, said, own = self.reading, self.known.said, self.own
        reading.check()
        seats, bytes_max = (
            said.replicas or number(own.get("volume.replicas")),
            size_bytes(own.get("volume.size")),
        )
        keeps = KeepsSettings(
            VOLUMES,
            said.writes or text(own.get("volume.consistency")),
            seats or None,
            texts(own.get("volume.exclude")),
            bytes_max or None,
        )
        specification = self._specification()
        if self.mounts.kept:
            specification = replace(specification, keeps=keeps_of(keeps, CONTAINER, reading.folder))
        self._check(self.name, specification)
        if len(msgspec.msgpack.encode(specification)) > SPECIFICATION_BYTES_MAX:
            reading.refuse(
                "services",
                f"the variables and commands exceed {SPECIFICATION_BYTES_MAX >> 10} KiB in total",
            )
        reading.check()
        copies = said.replicas or self._copies()
        self._note_ways(specification)
        plan = DeployPlan(
            reading.path, f"a Compose file ({', '.join(self.services)})", specification, copies or 1, said.activate,
            replicas_said=bool(copies), warnings=tuple(reading.warnings), runs_on=said.runs_on or texts(own.get("runs_on")),
            keeps_said=keeps,
        )  # fmt: skip
        return Project(
            plan,
            images={folder: image for image, folder in self.images.items()},
            files=self.mounts.files,
            secrets={
                name: value
                for name, value in self.variables.values.items()
                if value and self.known.held.get(name) != value
            },
            private=frozenset(reading.private),
            generated=tuple(self.variables.generated),
            questions=tuple(self.variables.questions.values()),
            kept=tuple(self.mounts.kept.values()),
            notes=reading.notes,
            fronts=self.fronts,
        )

    def _specification(self) -> Specification:
        said, own, ports = self.known.said, self.own, self.doors.ports
        written = [
            msgspec.json.encode(self.programs),
            *(one for one in self.mounts.files.values() if isinstance(one, bytes)),
        ]
        raw = (own.get("protocol") or (ports[0].protocol if ports else "http")) != "http"
        if ports and ports[0].protocol != "udp":
            ports = (replace(ports[0], protocol="tcp" if raw else "http"), *ports[1:])
        starts_s = sum(one.health.start_period_s for one in self.programs if one.health)
        # Pages served on one of the app's ports may send requests to its other ports.
        further = [
            f"http://{one.published or one.number}.{self.name}.localhost"
            for one in ports[1:]
            if one.protocol == "http"
        ]
        return Specification(
            name=self.name,
            environment=CONTAINER,
            programs=self.programs,
            ports=ports,
            raw=raw,
            home=None if raw else self.doors.home,
            secrets=tuple(sorted(set(SECRET_MARK.findall(b" ".join(written).decode(errors="replace"))))),
            limits=self._limits(),
            health=HealthCheck(path=said.health_path or "", start_period_s=START_S + starts_s),
            stop_grace_s=max(seconds(one.get("stop_grace_period"), 10.0) for one in self.services.values()),
            uses=self._uses(),
            used_by=texts(own["used_by"]) if "used_by" in own else None,
            origins=(
                *check_origins(texts(own.get("allowed_origins"))),
                *([f"http://{self.name}.localhost", *further[:7]] if further else ()),
            ),
            public=flag(own.get("public")) if said.public is None else said.public,
            domains=said.domains or texts(own.get("domains")),
            labels={name: text(value) for name, value in table(own.get("labels")).items()},
        )

    def _uses(self) -> tuple[str, ...]:
        uses, internet = texts(self.own.get("uses")), self.known.said.internet
        for name in uses:
            if not USED_PATTERN.fullmatch(name) and name != OUTGOING_USE:
                self.reading.refuse(f"{OWN_KEY}.uses", f"{name!r} is neither a valid service name nor {OUTGOING_USE}")
        if internet is None:
            before = self.known.before
            internet = OUTGOING_USE in uses if "uses" in self.own else before is not None and before.outgoing
        return (*(one for one in uses if one != OUTGOING_USE), *([OUTGOING_USE] if internet else ()))

    def _limits(self) -> Limits:
        known, each = self.known, [one.limits for one in self.programs]
        unbounded = sum(not one.memory_bytes for one in each)
        guessed = (unbounded + bool(unbounded)) * MEMORY_EACH_BYTES
        memory = sum(one.memory_bytes for one in each) + guessed * (
            2 if known.room_bytes >= 4 * guessed else 1
        )
        if unbounded and known.before and len(known.before.programs) == len(each):
            memory = max(known.before.limits.memory_bytes, *(one.memory_bytes for one in each))
        elif memory // 2 <= known.room_bytes < memory:
            # Limits are worst cases, and the containers rarely all reach them at once.
            memory = known.room_bytes
        return Limits(
            memory_bytes=known.said.memory_bytes or size_bytes(self.own.get("memory")) or memory,
            # With a higher limit, only the owner's nodes would run the service.
            processes=number(self.own.get("processes"), STRANGER_PROCESSES_MAX),
        )

    def _copies(self) -> int:
        """Return the number of replicas of the whole pod, or 0 if the file does not specify one."""
        wanted = {
            name: number(table(one.get("deploy")).get("replicas", one.get("scale")))
            for name, one in self.services.items()
        }
        copies = 0 if self.mounts.kept else min(wanted.values())
        for name, count in wanted.items():
            if count > max(copies, 1):
                self.reading.note(f"{name}.replicas", "ignored, because a pod runs one instance of each container")
        return copies

    def _note_ways(self, specification: Specification) -> None:
        for at, port in enumerate(specification.ports):
            place = f"{port.program}:{port.number}" if port.number else port.program
            if port.protocol != "http":
                asked = f"{port.published or port.number}{'/udp' if port.protocol == 'udp' else ''}"
                self.reading.note(place, f"reached by `colla port-forward {self.name} --to {asked}`")
            elif at:
                self.reading.note(place, f"reached at {self.doors.address(port)}")
            elif len(specification.ports) > 1 and not self.known.template:
                self.reading.note(
                    place, "this is the service's main port; choose another with `x-colla: {port: SERVICE:PORT}`"
                )


@contextmanager
def staged_project(project: Project, say: engine.Say) -> Iterator[DeployPlan]:
    """Pull and build the project's images into a temporary directory, and yield the complete deploy plan.

    This blocks. The directory is deleted when the context exits.

    Args:
        report: Receives progress messages.
    Raises:
        CollaError: A required variable has no value, or an image could not be pulled or built.
    """
    project.check_answered()
    with tempfile.TemporaryDirectory(prefix="colla-deploy-") as temporary:
        folder = Path(temporary) / "files"
        left_out = write_content(project, folder)
        for place, image in project.images.items():
            if image.context is None:
                engine.pull_image(image.name, folder / place, say, image.platform)
            else:
                _build(image, image.context, folder / place, say)
        warnings = [
            f"{one} looks private and was not uploaded. Mount it as a single file to upload it as a secret."
            for one in left_out
        ]
        plan = project.plan
        yield replace(
            plan,
            path=folder,
            specification=_with_images(project, folder),
            warnings=(*plan.warnings, *warnings),
        )


def _build(image: Image, context: Path, folder: Path, say: engine.Say) -> None:
    with tempfile.TemporaryDirectory(prefix="colla-build-") as temporary:
        recipe = image.recipe
        if isinstance(recipe, str):
            (inline := Path(temporary) / "Dockerfile").write_text(recipe)
            recipe = inline
        if image.repository:
            say(f"Fetching {image.repository}")
            _check_out(image.repository, source := Path(temporary) / "source")
            context = source / str(context).lstrip("/")
        engine.build_image(context, folder, say, recipe, dict(image.args), image.target, image.platform)


def _check_out(repository: str, folder: Path) -> None:
    address, _, rest = repository.partition("#")
    if not shutil.which("git"):
        raise CollaError("not_installed", f"Fetching {address} requires git, which is not installed.", "Install git.")
    folder.mkdir()
    fetch = ["fetch", "--depth=1", "--", address, rest.partition(":")[0] or "HEAD"]
    for words in (
        ["init"],
        fetch,
        ["checkout", "FETCH_HEAD"],
        ["submodule", "update", "--init", "--recursive"],
    ):
        done = subprocess.run(["git", *words], cwd=folder, capture_output=True, errors="replace")
        if done.returncode:
            why = f"{repository} cannot be fetched: {done.stderr.strip()[-400:]}"
            raise CollaError("image_not_built", why, "Check the URL, or clone the repository and use its directory as the build context.")


def write_content(project: Project, folder: Path) -> list[Path]:
    """Copy the project's mounted files into `directory`, and return the private files that were skipped."""
    left_out: list[Path] = []

    def staying(within: str, names: list[str]) -> list[str]:
        paths = [Path(within, name) for name in names]
        private = [
            one
            for one in paths
            if (PRIVATE_FILE.fullmatch(one.name) or one in project.private)
            and "node_modules" not in one.parts
        ]
        left_out.extend(private)
        odd = [one for one in paths if not (one.is_symlink() or one.is_dir() or one.is_file())]
        return [".git", ".venv", ".ssh", *(one.name for one in private + odd)]

    for place, what in project.files.items():
        (folder / place).parent.mkdir(parents=True, exist_ok=True)
        try:
            if isinstance(what, bytes):
                (folder / place).write_bytes(what)
            elif what.is_dir():
                shutil.copytree(what, folder / place, symlinks=True, ignore=staying)
            else:
                shutil.copy(what, folder / place)
        except OSError as error:
            why = error.args[0][0][2] if isinstance(error, shutil.Error) else error
            hint = "Make it readable, or move it away to start without it."
            raise CollaError(
                "unreadable", f"A path that the Compose file mounts cannot be copied: {why}.", hint
            ) from None
    return left_out


def _with_images(project: Project, folder: Path) -> Specification:
    """Return the specification with the images' `VOLUME`s, and with an exposed port if the file opens
    none.
    """
    specification = project.plan.specification
    programs = {one.name: one for one in specification.programs}
    if any(
        set(volumes(folder / one.folder)) - {mount.target for mount in one.mounts}
        for one in programs.values()
    ):
        specification = replace(specification, keeps=keeps_of(project.plan.keeps_said, CONTAINER, folder))
    if specification.ports:
        return specification
    found = [
        Port(name, port, "tcp" if port in NOT_HTTP else "http")
        for name in project.fronts
        for port in sorted(
            exposed(folder / programs[name].folder), key=lambda one: (one in NOT_HTTP, one not in USUAL_HTTP)
        )
        # A database next to an app stays unpublished.
        if port not in NOT_HTTP or len(programs) == 1
    ]
    if found and found[0].protocol == "http":
        return replace(specification, ports=(found[0],))
    return replace(specification, ports=tuple(found[:1]), raw=bool(found), home=None)
