"""A whole Compose project as one service: read without touching an engine or the group, then staged as the folder that is stored."""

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
"""For each container that names no limit, and once more for all of them; twice that where the group has plenty."""
START_S: Final = 600.0
"""Until all containers are up: a first start makes databases and migrates them."""
SPECIFICATION_BYTES_MAX: Final = 44 * 1024
"""With what is signed beside it, it fits one record."""
NOTHING_KNOWN: Final = Circumstances()


class Project(msgspec.Struct, frozen=True):
    """What a Compose file comes to. `plan` lacks its folder, and what only the images tell: `staged_project` adds both."""

    plan: DeployPlan
    images: dict[str, Image]
    files: dict[str, Path | bytes]
    """Both by their paths in the object."""
    private: frozenset[Path]
    """Files that travel as secrets, and so in no folder."""
    secrets: dict[str, str]
    """To be set with this deploy: those that the group does not hold so."""
    generated: tuple[str, ...]
    questions: tuple[Question, ...]
    kept: tuple[str, ...]
    notes: tuple[str, ...]
    fronts: tuple[str, ...]
    """The programs, first those that people are likely to open."""

    def __repr__(self) -> str:
        return f"Project({self.plan.specification.name})"

    def check_answered(self) -> None:
        """Raises `CollaError("values_missing")` unless all is chosen that must be."""
        if lacking := [one for one in self.questions if one.required]:
            lines = [f"- {one.name}" + (f": {one.about}" if one.about else "") for one in lacking]
            hint = f"Give each with --env {lacking[0].name}=…, or in a file with --secrets."
            raise CollaError(
                "values_missing",
                "\n".join([f"{self.plan.specification.name} needs values for:", *lines]),
                hint,
            )


def room_bytes(computers: Sequence[ComputerReport]) -> int:
    """For `Circumstances`."""
    return max((one.memory_bytes for one in computers if CONTAINER in one.environments), default=0)


def project_name(path: Path, known: Circumstances) -> str:
    """What the service will be called. Raises `CollaError` as `read_compose`."""
    reading = Reading(path, known)
    return known.said.name or _name(reading, Document(reading, Variables(reading, sparing=True)).read())


def _name(reading: Reading, whole: Table) -> str:
    stem = reading.path.name.partition(".")[0]
    named = whole.get("name") or (reading.folder.name if "compose" in stem else stem)
    return check_name("service", reading.circumstances.said.name or name_like(named))


def read_compose(path: Path, known: Circumstances = NOTHING_KNOWN) -> Project:
    """Raises `CollaError`: `bad_compose` (with the line), `compose_unsupported` (with every key), `bad_name`, `bad_volume`, `not_installed`."""
    try:
        reader = _Reader(Reading(path, known), sparing=False)
        if len(reader.variables.values.keys() | known.held.keys()) > SECRETS_MAX:
            reader = _Reader(Reading(path, known), sparing=True)
            why = f"A service has {SECRETS_MAX} secrets at most: values that do not look like passwords can be read by every member."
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
                    "only the containers of this file are in it; the gateway is their proxy",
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
                self.reading.refuse(f"{OWN_KEY}.{key}", f"{UNKNOWN}; it knows {', '.join(OWN_KEYS)}")
            elif self.known.template and key not in ("port", "memory", "volume.exclude", "protocol"):
                self.reading.refuse(
                    f"{OWN_KEY}.{key}", "that is for who installs it to say, not for a catalogue"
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
            self.reading.refuse("depends_on", f"these wait for each other: {', '.join(circle.args[1][1:])}")
        return tuple(programs)

    def _check(self, place: str, value: Program | Specification) -> None:
        """The bounds stand at the fields of the model."""
        try:
            msgspec.json.decode(msgspec.json.encode(value), type=type(value))
        except msgspec.ValidationError as error:
            self.reading.refuse(place, f"it is out of bounds ({error})")

    def _add_given(self) -> None:
        """What is given, now or earlier, and is no variable of the file goes to who has one of that name, else to the front."""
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
                f"their variables and commands have more than {SPECIFICATION_BYTES_MAX >> 10} KiB together",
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
        # The pages at one of its doors may ask at the others.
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
                self.reading.refuse(f"{OWN_KEY}.uses", f"{name!r} is no service, nor {OUTGOING_USE}")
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
            # Limits are what each may take at worst; they seldom all do.
            memory = known.room_bytes
        return Limits(
            memory_bytes=known.said.memory_bytes or size_bytes(self.own.get("memory")) or memory,
            # With more, only its owner's computers would run it.
            processes=number(self.own.get("processes"), STRANGER_PROCESSES_MAX),
        )

    def _copies(self) -> int:
        """Of the whole household; 0 where the file does not say."""
        wanted = {
            name: number(table(one.get("deploy")).get("replicas", one.get("scale")))
            for name, one in self.services.items()
        }
        copies = 0 if self.mounts.kept else min(wanted.values())
        for name, count in wanted.items():
            if count > max(copies, 1):
                self.reading.note(f"{name}.replicas", "a household has one of each of its containers")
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
                    place, "the service's name leads here; `x-colla: {port: SERVICE:PORT}` chooses another"
                )


@contextmanager
def staged_project(project: Project, say: engine.Say) -> Iterator[DeployPlan]:
    """The whole plan, for as long as its folder is there. Blocks while images are fetched and built. Raises `CollaError` as `engine`."""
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
            f"{one} looks private and stays here. Mounted by itself, it travels as a secret."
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
        raise CollaError("not_installed", f"{address} is fetched by git, which is not here.", "Install git.")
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
            raise CollaError("image_not_built", why, "Check its address, or clone it and name the folder.")


def write_content(project: Project, folder: Path) -> list[Path]:
    """Write what is mounted below the object's folder; returns the private files that were left out of folders."""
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
            hint = "Give yourself the right to read it, or move it away to begin without."
            raise CollaError(
                "unreadable", f"What the Compose file mounts cannot be copied: {why}.", hint
            ) from None
    return left_out


def _with_images(project: Project, folder: Path) -> Specification:
    """A `VOLUME` of an image is kept too; where the file opens no port, one that an image exposes is the door."""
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
        # A database beside a program was not published, and is not.
        if port not in NOT_HTTP or len(programs) == 1
    ]
    if found and found[0].protocol == "http":
        return replace(specification, ports=(found[0],))
    return replace(specification, ports=tuple(found[:1]), raw=bool(found), home=None)
