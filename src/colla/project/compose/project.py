"""Translates a whole Compose project into one service, and stages the directory that is uploaded for it.

Reading a project needs neither a container engine nor the group. Only staging pulls and builds images.
"""

import graphlib
import posixpath
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from colla.api.dashboard import AppVariable
from colla.api.members import NodeSummary
from colla.files.source_files import copy_tree
from colla.model.encrypted_variables import OVERHEAD_BYTES, list_values
from colla.model.errors import CollaError, ErrorDetail
from colla.model.ids import check_name
from colla.model.manifest import CACHE_NAMES, EXCLUDED_NAMES
from colla.model.node_platform import NodePlatform
from colla.model.pod_health import POD_START_PERIOD_S
from colla.model.processes import check_processes, split_command
from colla.model.service import (
    APP_DIGESTS_MAX,
    EGRESS_USE,
    MINE,
    PROGRAMS_MAX,
    SECRET_PLACEHOLDER,
    SECRETS_MAX,
    SHORT_DIGEST_CHARACTERS,
    USED_PATTERN,
    VOLUMES,
    ContainerMount,
    ContainerPort,
    ContainerSpec,
    HealthCheck,
    JobSpec,
    ResourceLimits,
    Specification,
    check_request_timeout,
    secret_placeholder,
)
from colla.model.service_ports import is_for_audience, list_extra_ports
from colla.model.service_settings import DEFAULT_READS, ENV_PREFIX
from colla.model.volume_layout import volume_name
from colla.project import engine
from colla.project.colla_toml import SETTINGS_NAME, JobSettings
from colla.project.compose.bind_directories import has_entries, is_scratch_file
from colla.project.compose.containers import (
    ContainerTranslator,
    ImageSource,
    read_environment,
    read_image_source,
)
from colla.project.compose.context import (
    EXTENSION_KEY,
    ComposeContext,
    ComposeInputs,
    ComposeValueError,
    YamlMapping,
    as_mapping,
    as_text,
    parse_seconds,
)
from colla.project.compose.differences import note_differences
from colla.project.compose.document import ComposeLoader, bad_compose_error, read_replicas
from colla.project.compose.extension import ComposeExtension
from colla.project.compose.kept_data import DatabaseKeeper
from colla.project.compose.mounts import PRIVATE_FILE, ComposeMounts
from colla.project.compose.nested_keys import note_ignored_keys
from colla.project.compose.ports import COMMON_HTTP_PORTS, NON_HTTP_PORTS, ComposePorts
from colla.project.compose.redis_persistence import describe_redis_loss
from colla.project.compose.secret_names import SecretClaim
from colla.project.compose.variables import ADDRESS_VARIABLE, ComposeVariables
from colla.project.deploy_plan import DeployPlan, request_privileges
from colla.project.deploy_source import open_repository
from colla.project.detection import CONTAINER
from colla.project.directory_scan import DOCKERFILE_NAMES
from colla.project.grants import GrantRequest, request_read, require_grants
from colla.project.image_context import would_copy
from colla.project.image_digests import ImagePuller
from colla.project.image_variants import build_variants, list_image_platforms
from colla.project.images import (
    read_exposed_ports,
    read_image_volumes,
    read_pinned_reference,
    read_port_variable,
)
from colla.project.service_names import require_name, suggest_name
from colla.project.service_platforms import find_image_platforms
from colla.project.staging import open_staging_directory
from colla.project.volumes import LocalData, VolumeSettings, build_volume_spec

DEFAULT_CONTAINER_MEMORY_BYTES: Final = 256 << 20
"""The memory that is reserved for each container without a limit, plus once for the pod."""
SPECIFICATION_BYTES_MAX: Final = 44 * 1024
"""The largest specification that fits in one record together with its signed metadata."""
DEFAULT_INPUTS: Final = ComposeInputs()


class ComposeProject(msgspec.Struct, frozen=True):
    """The result of translating a Compose file.

    `plan` still lacks its directory and the metadata from the images. `stage_project` adds both.

    Attributes:
        images: Where each image comes from, by its path in the upload.
        files: The mounted files to upload (a local path or the content). Like `images`, they are keyed by
            their path in the stored object.
        secret_files: The local files that become secrets, and are therefore excluded from the uploaded files
            and directories.
        compose_files: The Compose files, which hold variables and so are left out of uploaded directories.
        secrets: The secrets to set with this deployment: those for which the group does not have this value
            yet.
        containers_by_rank: The names of the containers, starting with the ones that are most likely
            user-facing.
        generated: The names of the secrets whose values were generated.
        variables: The variables that the user can or must set.
        volumes: Descriptions of the persistent volumes.
        notes: Remarks on where colla behaves differently from Compose.
        database_notes: The warnings about an app's databases that do not follow its template.
    """

    plan: DeployPlan
    images: dict[str, ImageSource]
    files: dict[str, Path | bytes]
    secret_files: frozenset[Path]
    compose_files: frozenset[Path]
    secrets: dict[str, str]
    generated: tuple[str, ...]
    variables: tuple[AppVariable, ...]
    volumes: tuple[str, ...]
    notes: tuple[str, ...]
    containers_by_rank: tuple[str, ...]
    database_notes: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Project({self.plan.specification.name})"

    def create_puller(self, report: engine.ProgressReporter) -> ImagePuller:
        """Return what gets this deploy's releases of the images."""
        options = self.plan.options
        held = [image.name for image in self.images.values() if image.is_held]
        return ImagePuller(options.deployed_digests, report, upgrade=options.upgrade, held=held)

    def check_required_variables(self) -> None:
        """Check that every required variable has a value.

        Raises:
            CollaError: `values_missing`, with a list of the variables.
        """
        if missing := [
            ErrorDetail(variable.name, variable.description)
            for variable in self.variables
            if variable.required
        ]:
            lines = [f"- {detail}" for detail in missing]
            hint = f"Set each one with --env {missing[0].name}=…, or in a file passed with --secrets."
            raise CollaError(
                "values_missing",
                "\n".join([f"{self.plan.specification.name} needs values for:", *lines]),
                hint,
                missing,
            )


def find_max_container_memory(nodes: Sequence[NodeSummary]) -> int:
    """Return the most memory, in bytes, that a single node able to run containers makes available.

    The result is 0 if no node runs containers. It is used to choose a Compose app's memory reservation.
    """
    return max((node.memory_bytes for node in nodes if CONTAINER in node.environments), default=0)


def read_project_name(path: Path, inputs: ComposeInputs) -> str:
    """Return the name of the colla service that the Compose file at `path` would be deployed as.

    That is the name in `inputs.options`, else the file's `name` key, else the name of the file or its
    directory. Raises the same `CollaError` codes as `read_compose`.
    """
    compose_context = ComposeContext(path, inputs)
    return inputs.options.name or _choose_name(
        compose_context,
        ComposeLoader(compose_context, ComposeVariables(compose_context, {}, minimize_secrets=True)).read(),
    )


def derive_project_name(path: Path) -> str:
    """Return the service name that the path of a Compose file suggests, which may be empty."""
    return suggest_name(_get_title(path))


def _get_title(path: Path) -> str:
    stem = path.name.partition(".")[0]
    return path.parent.resolve().name if "compose" in stem else stem


def _choose_name(compose_context: ComposeContext, document: YamlMapping) -> str:
    named = as_text(document.get("name")) or _get_title(compose_context.requested_path)
    return check_name("service", compose_context.inputs.options.name or require_name(named))


def read_compose(path: Path, inputs: ComposeInputs = DEFAULT_INPUTS) -> ComposeProject:
    """Translate the Compose file at `path` into a deployable project, without pulling or building images.

    Raises:
        CollaError: `bad_compose` (with the line), `compose_unsupported` (with every offending key),
            `bad_name`, `bad_volume`, `grant_required` or `not_installed`.
    """
    try:
        reader = _ProjectReader(ComposeContext(path, inputs), {}, minimize_secrets=False)
        if owners := reader.variables.names.find_owners():
            reader = _ProjectReader(ComposeContext(path, inputs), owners, minimize_secrets=False)
        if len(reader.variables.values.keys() | inputs.stored_secrets.keys()) > SECRETS_MAX:
            reader = _ProjectReader(ComposeContext(path, inputs), owners, minimize_secrets=True)
            why = (
                f"A service can have at most {SECRETS_MAX} secrets, so values that do not look like "
                "passwords can be read by every member whose nodes may run it."
            )
            reader.compose_context.warnings[why] = None
        return reader.build_project()
    except ComposeValueError as why:
        raise bad_compose_error(path, str(why)) from None


class _ProjectReader:
    def __init__(
        self, compose_context: ComposeContext, owners: Mapping[str, SecretClaim], *, minimize_secrets: bool
    ) -> None:
        self.compose_context = compose_context
        self.inputs = compose_context.inputs
        self.variables = variables = ComposeVariables(
            compose_context, owners, minimize_secrets=minimize_secrets
        )
        document = ComposeLoader(compose_context, variables).read()
        if len(document["services"]) > PROGRAMS_MAX:
            raise ComposeValueError(f"it has more than {PROGRAMS_MAX} services")
        self.name = _choose_name(compose_context, document)
        self.extension = ComposeExtension(compose_context, document)
        for name, service in document["services"].items():
            service["environment"] = read_environment(compose_context, variables, name, service)
        self.ports = ComposePorts(compose_context, variables, document["services"], self.name, self.extension)
        for service in document["services"].values():
            for key, requested in service["environment"].items():
                if ADDRESS_VARIABLE.fullmatch(key) and requested[:1] in ("", "/"):
                    service["environment"][key] = f"{variables.resolve(key)}{requested.rstrip('/')}"
        self.ports.mark_local_urls()
        document = self.ports.substitute_all_urls(document)
        self.services: dict[str, YamlMapping] = document["services"]
        self.containers_by_rank = tuple(
            dict.fromkeys(
                [
                    *(port.container for port in self.ports.ports[:1]),
                    *sorted(self.services, key=self.ports.rank),
                ]
            )
        )
        self.mounts = ComposeMounts(compose_context, variables, document, self.extension)
        self.images: dict[ImageSource, str] = {}
        self.containers = self._read_containers()
        self.mounts.check_requested_volumes()
        self._add_extra_env()
        note_ignored_keys(compose_context, document)
        if (compose_context.directory / SETTINGS_NAME).exists():
            compose_context.add_note(SETTINGS_NAME, f"ignored; put its settings under `{EXTENSION_KEY}`")
        if (compose_context.directory / "Procfile").exists():
            compose_context.add_note("Procfile", "ignored; make its release command and workers services")
        for name, network in document["networks"].items():
            if as_mapping(network).get("external") not in (None, "false"):
                compose_context.add_note(
                    f"networks.{name}",
                    "only this file's containers join this network; colla's gateway acts as their "
                    "reverse proxy",
                )

    def _read_containers(self) -> tuple[ContainerSpec, ...]:
        images: dict[str, ImageSource] = {}
        for name, service in self.services.items():
            with self.compose_context.collect_errors(
                f"{name}.{'build' if service.get('build') else 'image'}"
            ):
                images[name] = read_image_source(self.compose_context, self.variables, service)
        built = {image.name: image for image in images.values() if image.context}
        self.databases = DatabaseKeeper(self.compose_context, images)
        containers = []
        for name in self.services:
            image = images.get(name, ImageSource(""))
            image = image if image.context else built.get(image.name, image)
            container = ContainerTranslator(self.compose_context, self.variables, self.services, name).read()
            container = replace(container, mounts=self.mounts.read_mounts(name))
            container, image = self.databases.keep(container, image)
            directory = self.images.setdefault(image, f"images/{len(self.images)}")
            containers.append(replace(container, image_dir=directory))
            self._validate(name, containers[-1])
            if warning := describe_redis_loss(containers[-1], image.name):
                self.compose_context.warnings[warning] = None
        try:
            graphlib.TopologicalSorter(
                {container.name: container.depends_on for container in containers}
            ).prepare()
        except graphlib.CycleError as circle:
            self.compose_context.add_error(
                f"{circle.args[1][0]}.depends_on",
                f"these services depend on each other in a cycle: {', '.join(circle.args[1][1:])}",
            )
        return tuple(containers)

    def _validate(self, place: str, value: ContainerSpec | Specification) -> None:
        """Report an error if `value` violates the constraints declared on the model's fields."""
        try:
            msgspec.json.decode(msgspec.json.encode(value), type=type(value))
        except msgspec.ValidationError as error:
            self.compose_context.add_error(place, f"a value is out of range ({error})")

    def _add_extra_env(self) -> None:
        """Add the `--env` values, current or earlier, that are not variables of the file.

        Each goes to the containers that already set a variable of that name, or else to the main container.
        """
        earlier = [
            key for container in (self.inputs.previous.containers if self.inputs.previous else ())
            for key, value in container.env.items() if value == secret_placeholder(f"GIVEN_{key}")
        ]  # fmt: skip
        flags = self.inputs.previous_origins.flags
        earlier += [flag.removeprefix(ENV_PREFIX) for flag in flags if flag.startswith(ENV_PREFIX)]
        for key in dict.fromkeys([*self.inputs.options.env, *earlier]):
            if key in self.variables.referenced or key in self.variables.values:
                continue
            value = self.variables.store_explicit(f"GIVEN_{key}", self.inputs.options.env.get(key))
            if value is None and ENV_PREFIX + key in flags:
                value = ""  # An empty value is not stored as a secret.
            having = [container for container in self.containers if key in container.env]
            for container in having or [
                container for container in self.containers if container.name == self.containers_by_rank[0]
            ]:
                if value is not None:
                    container.env[key] = value

    def _read_volume_settings(self) -> VolumeSettings:
        requested = self.inputs.options
        extension = self.extension
        volume_replicas = requested.replicas or extension["volume.replicas"]
        bytes_max = extension["volume.size"]
        return VolumeSettings(
            VOLUMES,
            requested.consistency or extension["volume.consistency"],
            volume_replicas or None,
            (*self.inputs.exclude, *extension["volume.exclude"]),
            f"{bytes_max}B" if bytes_max else None,
            extension["volume.reads"] or DEFAULT_READS,
            extension["volume.min_replicas"] if "volume.min_replicas" in extension else None,
            extension["volume.spread"] or "sites",
            self.inputs.only_grows or extension["volume.only_grows"],
        )

    def _list_defaults(self) -> tuple[str, ...]:
        """Return the settings that colla has chosen because the user has not."""
        defaults = ["default_url"]
        if not self.inputs.options.memory_bytes and "memory" not in self.extension:
            defaults += ["limits.memory_bytes", "limits.burstable"]
        return tuple(defaults)

    def build_project(self) -> ComposeProject:
        compose_context = self.compose_context
        requested = self.inputs.options
        extension = self.extension
        if not compose_context.requests:  # Otherwise the user first gets all requests in one list.
            compose_context.raise_errors()
        volume_settings = self._read_volume_settings()
        specification = self._build_specification()
        if self.mounts.volumes:
            volume = build_volume_spec(volume_settings, CONTAINER, compose_context.directory)
            specification = replace(specification, volume=replace(volume, names=self.mounts.volumes))
        self._validate(self.name, specification)
        overhead_bytes = OVERHEAD_BYTES * len(list_values(specification))
        if len(msgspec.msgpack.encode(specification)) + overhead_bytes > SPECIFICATION_BYTES_MAX:
            compose_context.add_error(
                "services",
                f"the variables and commands exceed {SPECIFICATION_BYTES_MAX >> 10} KiB in total",
            )
        replicas = requested.replicas or self._read_replicas()
        self._note_ports(specification)
        note_differences(compose_context, self.services, specification)
        plan = DeployPlan(
            compose_context.path,
            f"a Compose file ({', '.join(self.services)})",
            specification,
            replicas or 1,
            requested.activate,
            replicas_specified=bool(replicas),
            warnings=(*compose_context.warnings, *self.databases.notes),
            database_risks=tuple(self.databases.risks),
            runs_on=requested.runs_on or extension["runs_on"],
            volume_settings=volume_settings,
            options=requested,
            compose_directory=compose_context.directory,
            data=tuple(self.mounts.data.values()),
            guarded=self.inputs.from_catalog and self.inputs.previous is not None,
            defaults=self._list_defaults(),
        )
        requests = [*compose_context.requests, *request_privileges(plan)]
        for image in self.images:
            requests += request_data_in_image(image, plan.data)
        require_grants(self.name, requests, requested.grants)
        compose_context.raise_errors()
        missing = tuple(name for name in self.variables.generated if name not in self.inputs.stored_secrets)
        return ComposeProject(
            replace(plan, generated_secrets=missing),
            images={directory: image for image, directory in self.images.items()},
            files=self.mounts.files,
            secrets={
                name: value
                for name, value in self.variables.values.items()
                if value and self.inputs.stored_secrets.get(name) != value
            },
            secret_files=frozenset(compose_context.secret_files),
            compose_files=frozenset(compose_context.compose_files),
            generated=tuple(self.variables.generated),
            variables=tuple(self.variables.prompts.values()),
            volumes=tuple(self.mounts.volumes.values()),
            notes=compose_context.notes,
            containers_by_rank=self.containers_by_rank,
            database_notes=tuple(self.databases.notes),
        )

    def _build_specification(self) -> Specification:
        requested = self.inputs.options
        extension = self.extension
        ports = self.ports.ports
        written = [
            msgspec.json.encode(self.containers),
            *(content for content in self.mounts.files.values() if isinstance(content, bytes)),
        ]
        raw = (extension["protocol"] or (ports[0].protocol if ports else "http")) != "http"
        if ports and ports[0].protocol != "udp":
            ports = (replace(ports[0], protocol="tcp" if raw else "http"), *ports[1:])
        starts_s = sum(
            container.healthcheck.start_period_s for container in self.containers if container.healthcheck
        )
        # Pages served on one of the app's ports may send requests to its other ports.
        further = [
            f"http://{port.published or port.number}.{self.name}.localhost"
            for port in ports[1:]
            if port.protocol == "http"
        ]
        return Specification(
            name=self.name,
            environment=CONTAINER,
            containers=self.containers,
            ports=ports,
            raw_tcp=raw,
            base_url=self.ports.configured_url,
            default_url=self.ports.default_url,
            secrets=tuple(
                sorted(set(SECRET_PLACEHOLDER.findall(b" ".join(written).decode(errors="replace"))))
            ),
            limits=self._compute_limits(),
            healthcheck=HealthCheck(
                path=requested.health_path or "", start_period_s=POD_START_PERIOD_S + starts_s
            ),
            stop_grace_s=max(map(self._read_stop_grace_s, self.services)),
            request_timeout_s=extension["request_timeout_s"]
            if requested.request_timeout_s is None
            else check_request_timeout(requested.request_timeout_s),
            drain_timeout_s=extension["drain_timeout_s"],
            uses=self._read_uses(),
            used_by=extension["used_by"] if "used_by" in extension else None,
            allowed_origins=(
                *extension["allowed_origins"],
                *([f"http://{self.name}.localhost", *further[:7]] if further else ()),
            ),
            public=extension["public"] if requested.public is None else requested.public,
            domains=requested.domains or extension["domains"],
            user_header=requested.user_header or extension["user_header"],
            oidc_redirects=requested.oidc_redirects or extension["oidc_redirects"],
            oidc_email_verified=requested.oidc_email_verified or extension["oidc_email_verified"],
            expose=requested.expose or extension["expose"],
            audience=requested.audience or self._read_audience(),
            public_ports=requested.public_ports or extension["public_ports"],
            labels=extension["labels"],
            jobs=self._read_jobs(),
        )

    def _read_stop_grace_s(self, name: str) -> float:
        with self.compose_context.locate_errors(f"{name}.stop_grace_period"):
            return parse_seconds(self.services[name].get("stop_grace_period"), 10.0)

    def _read_audience(self) -> tuple[str, ...]:
        if "audience" not in self.extension:
            return ()
        # An empty audience would admit all members.
        return self.extension["audience"] or (MINE,)

    def _read_jobs(self) -> dict[str, JobSpec]:
        jobs = {}
        for name, raw in self.extension["jobs"].items():
            from colla.cron import check_schedule

            with self.compose_context.collect_errors(f"{EXTENSION_KEY}.jobs.{name}"):
                try:
                    rest = {key: value for key, value in raw.items() if key != "container"}
                    settings = msgspec.convert(rest, JobSettings, strict=False)
                    command = (
                        split_command(settings.command)
                        if isinstance(settings.command, str)
                        else settings.command
                    )
                    job = JobSpec(
                        settings.schedule,
                        command,
                        settings.time_zone,
                        settings.timeout_s,
                        as_text(raw["container"]),
                    )
                    if SECRET_PLACEHOLDER.search(" ".join((*command, job.schedule, job.time_zone))):
                        raise ComposeValueError(
                            "a job cannot use the file's variables; write $$NAME for one of the container"
                        )
                    check_schedule(job, time.time())
                    check_processes(
                        Specification(self.name, CONTAINER, containers=self.containers, jobs={name: job})
                    )
                except (msgspec.ValidationError, CollaError) as error:
                    raise ComposeValueError(str(error)) from None
                jobs[name] = job
        return jobs

    def _read_uses(self) -> tuple[str, ...]:
        uses = self.extension["uses"]
        internet = self.inputs.options.internet
        for name in uses:
            if not USED_PATTERN.fullmatch(name) and name != EGRESS_USE:
                self.compose_context.add_error(
                    f"{EXTENSION_KEY}.uses", f"{name!r} is neither a valid service name nor {EGRESS_USE}"
                )
        if internet is None:
            internet = EGRESS_USE in uses
        return (*(use for use in uses if use != EGRESS_USE), *([EGRESS_USE] if internet else ()))

    def _compute_limits(self) -> ResourceLimits:
        inputs = self.inputs
        container_limits = [container.limits for container in self.containers]
        unbounded = sum(not limits.memory_bytes for limits in container_limits)
        guessed = (unbounded + bool(unbounded)) * DEFAULT_CONTAINER_MEMORY_BYTES
        memory = sum(limits.memory_bytes for limits in container_limits) + guessed
        previous = inputs.previous if inputs.keeps_estimate("limits.memory_bytes") else None
        if unbounded and previous and len(previous.containers) == len(container_limits):
            memory = max(previous.limits.memory_bytes, *(limits.memory_bytes for limits in container_limits))
        elif inputs.reserved_memory_bytes:
            memory = inputs.reserved_memory_bytes
        elif memory // 2 <= inputs.max_node_memory_bytes < memory:
            # Limits are worst cases, and the containers rarely all reach them at once.
            memory = inputs.max_node_memory_bytes
        limit_bytes = inputs.options.memory_bytes or self.extension["memory"]
        return ResourceLimits(
            memory_bytes=limit_bytes or memory,
            burstable=not limit_bytes,
            # With a higher limit, only the owner's nodes would run the service.
            processes=self.extension["processes"],
        )

    def _read_replicas(self) -> int:
        """Return the number of replicas of the whole pod, or 0 if the file does not specify one."""
        wanted = {
            name: read_replicas(self.compose_context, name, service) or 0
            for name, service in self.services.items()
        }
        replicas = 0 if self.mounts.volumes else min(wanted.values())
        for name, count in wanted.items():
            if count > max(replicas, 1):
                self.compose_context.add_note(
                    f"{name}.replicas", "ignored, because a pod runs one instance of each container"
                )
        return replicas

    def _note_ports(self, specification: Specification) -> None:
        for at, port in enumerate(specification.ports):
            place = f"{port.container}:{port.number}" if port.number else port.container
            asked = f"{port.published or port.number}{'/udp' if port.protocol == 'udp' else ''}"
            is_open = is_for_audience(specification, list_extra_ports(specification)[at])
            limit = "" if is_open else f", only by you and delegates unless you pass `--expose {asked}`"
            if not at and not is_open:
                text = (
                    f"The file binds the main port {asked} to loopback, so only you and delegates can use "
                    f"{self.name}. To let others in, deploy it with `--audience members`."
                )
                self.compose_context.warnings[text] = None
            if port.protocol != "http":
                self.compose_context.add_note(
                    place, f"reached by `colla port-forward {self.name} --to {asked}`{limit}"
                )
            elif at:
                self.compose_context.add_note(place, f"reached at {self.ports.get_url(port)}{limit}")
            elif len(specification.ports) > 1 and not self.inputs.from_catalog:
                self.compose_context.add_note(
                    place,
                    "this is the service's main port; choose another with `x-colla: {port: SERVICE:PORT}`",
                )


def request_data_in_image(image: ImageSource, data: Sequence[LocalData]) -> Iterator[GrantRequest]:
    """Yield a request for each data directory that a `COPY` or an `ADD` would put into an image."""
    if image.context is None or image.repository is not None:
        return
    context = image.context
    usual = (context / name for name in DOCKERFILE_NAMES[::-1] if (context / name).is_file())
    dockerfile = image.dockerfile or next(usual, "")
    for local_data in data:
        path = local_data.path
        if path and context in path.parents and has_entries(path) and would_copy(context, dockerfile, path):
            text = (
                f"let the build copy {local_data.name} into an image that allowed nodes can read (to prevent "
                f"that, add {path.relative_to(context).as_posix()} to .dockerignore, as its last line)"
            )
            yield GrantRequest(f"read:{local_data.name}", text)


@contextmanager
def stage_project(
    project: ComposeProject, report: engine.ProgressReporter, group: Sequence[NodePlatform] = ()
) -> Iterator[DeployPlan]:
    """Pull and build the project's images into a temporary directory, and yield the complete deploy plan.

    This blocks. The directory is deleted when the context exits.

    Args:
        report: Receives progress messages.
        group: The platforms to get the images for, unless the Compose file names an image's platform.
    Raises:
        CollaError: A required variable has no value, or an image could not be pulled or built.
    """
    project.check_required_variables()
    with open_staging_directory("colla-deploy-") as temporary:
        directory = temporary / "files"
        left_out = write_content(project, directory)
        puller = project.create_puller(report)
        warnings = _stage_images(project, directory, puller, report, list_image_platforms(group))
        warnings += [
            f"{path} looks private and was not uploaded. Mount it as a single file to upload it as a secret."
            if path.is_file()
            else f"{path} was not uploaded, although it is in a mounted directory."
            for path in left_out
        ]
        plan = project.plan
        if app := plan.options.app:
            digests = [
                digest
                for image in project.images.values()
                for digest in list_short_digests(puller.resolve(image.name))
            ]
            app = replace(app, images=tuple(dict.fromkeys(digests))[:APP_DIGESTS_MAX])
            plan = replace(plan, options=replace(plan.options, app=app))
        platforms = find_image_platforms(directory / place for place in project.images).entries
        yield replace(
            plan,
            path=directory,
            specification=replace(
                _apply_image_metadata(project, directory),
                platforms=platforms,
                image_digests=puller.digests or msgspec.UNSET,
            ),
            warnings=(*plan.warnings, *warnings),
        )


def list_short_digests(image: str) -> list[str]:
    """Return the entries of `AppOrigin.images` for the engine's image of that name. This blocks."""
    digests = engine.list_image_digests(image)[: APP_DIGESTS_MAX // PROGRAMS_MAX]
    return [digest[:SHORT_DIGEST_CHARACTERS] for digest in digests]


def _stage_images(
    project: ComposeProject,
    directory: Path,
    puller: ImagePuller,
    report: engine.ProgressReporter,
    platforms: list[str],
) -> list[str]:
    """Get each image for the `platforms` on which the whole pod can run, and return warnings."""
    warnings: list[str] = []
    # An image with a fixed platform comes first, because it rules out the other platforms for the whole pod.
    for place, image in sorted(project.images.items(), key=lambda item: not item[1].platform):
        target = directory / place
        if image.context is None:
            engine.check_registry(image.name)
            warnings += puller.pull(image.name, target, platforms, image.platform)
        else:
            with _open_context(image, image.context, report, warnings) as context:
                build = partial(_build, image, context, report)
                name = image.name or str(image.context)
                if image.platform:
                    build(target, image.platform)
                else:
                    warnings += build_variants(name, target, platforms, build)
        available = find_image_platforms([target]).entries
        platforms = [platform for platform in platforms if platform in available] or platforms
    return warnings


def _build(
    image: ImageSource, context: Path, report: engine.ProgressReporter, directory: Path, platform: str
) -> None:
    with tempfile.TemporaryDirectory(prefix="colla-build-") as temporary:
        recipe = image.dockerfile
        if isinstance(recipe, str):
            (inline := Path(temporary) / "Dockerfile").write_text(recipe)
            recipe = inline
        engine.build_image(context, directory, report, recipe, dict(image.args), image.target, platform)


@contextmanager
def _open_context(
    image: ImageSource, context: Path, report: engine.ProgressReporter, warnings: list[str]
) -> Iterator[Path]:
    """Yield the directory of a build context. A remote one is fetched once for all platforms."""
    if image.repository is None:
        yield context
        return
    with open_repository(image.repository, report) as source:
        recipe = image.dockerfile
        if isinstance(recipe, Path) and any(request_read(source.path / recipe, source.path, source.grants)):
            text = f"The build of {image.repository.url} refers to a path outside that repository."
            raise CollaError("image_not_built", text, "Correct `dockerfile`.")
        warnings += source.warnings
        yield source.path


def write_content(project: ComposeProject, directory: Path) -> list[Path]:
    """Copy the files that a Compose project mounts into `directory`, from which they are uploaded.

    Returns:
        The entries of mounted directories that were skipped: files that look private (such as keys and
        `.env`) or are used as secrets, special files, and directories such as `.git` and `.ssh`.

    Raises:
        CollaError: `unreadable` if a file cannot be copied.
    """
    left_out: list[Path] = []
    data = {data.path for data in project.plan.data if data.path and data.path.is_dir()}
    compose_suffixes = {path.suffix for path in project.compose_files}  # Resolving every path is slow.

    def is_private(place: str, root: Path, relative: str) -> bool:
        path = root / relative
        if path in data:  # A mount of the whole project would otherwise upload its data directories.
            (directory / place / relative).mkdir()
            return True
        if is_scratch_file(relative):
            return True
        if path.suffix in compose_suffixes and path.resolve() in project.compose_files:
            return True
        is_secret = PRIVATE_FILE.fullmatch(path.name) or path in project.secret_files
        if (
            path.name == ".ssh"
            or path.name in EXCLUDED_NAMES
            or (is_secret and "node_modules" not in path.parts)
        ):
            left_out.extend([path] if path.name not in CACHE_NAMES else [])
            return True
        return False

    for place, what in project.files.items():
        (directory / place).parent.mkdir(parents=True, exist_ok=True)
        try:
            if isinstance(what, bytes):
                (directory / place).write_bytes(what)
            elif what.is_dir():
                for entry in copy_tree(
                    what, directory / place, partial(is_private, place, what), shutil.copy2
                ):
                    if entry.kind == "link":  # Storing the files refuses it if it leads outside.
                        (directory / place / entry.path).symlink_to(entry.location.readlink())
                    else:
                        left_out.append(entry.location)
            else:
                shutil.copy(what, directory / place)
        except (OSError, CollaError) as error:
            why = error.__cause__ or error
            hint = "Make it readable, or move it away to start without it."
            raise CollaError(
                "unreadable", f"A path that the Compose file mounts cannot be copied: {why}.", hint
            ) from None
    return left_out


def mount_image_volumes(
    plan: DeployPlan, directory: Path, volumes: Mapping[str, Sequence[str]]
) -> Specification:
    """Return the specification with a mount for each `VOLUME` of an image that the file does not mount.

    Args:
        directory: Holds the project's files.
        volumes: The `VOLUME`s of each image, by `ContainerSpec.image_dir`.

    Raises:
        CollaError: `bad_volume` if a volume must be added and its settings are invalid.
    """
    specification = plan.specification
    names = {}
    containers = []
    for container in specification.containers:
        mounts = {mount.target: mount for mount in container.mounts}
        for path in volumes[container.image_dir]:
            target = posixpath.normpath("/" + path.lstrip("/"))
            if target not in mounts:
                mounts[target] = ContainerMount("volume", target, volume_name(container.name, target))
                names[mounts[target].source] = f"{container.name}:{target}"
        containers.append(replace(container, mounts=tuple(mounts.values())))
    if not names:
        return specification
    volume = specification.volume or build_volume_spec(plan.volume_settings, CONTAINER, directory)
    return replace(
        specification, containers=tuple(containers), volume=replace(volume, names=volume.names | names)
    )


def _rank_exposed_ports(container: ContainerSpec, directory: Path) -> list[int]:
    """Return the ports that a container's image exposes, with the likeliest main port first."""
    image = directory / container.image_dir
    variable = container.env.get("PORT") or str(read_port_variable(image))
    return sorted(
        read_exposed_ports(image),
        key=lambda port: (str(port) != variable, port in NON_HTTP_PORTS, port not in COMMON_HTTP_PORTS),
    )


def _apply_image_metadata(project: ComposeProject, directory: Path) -> Specification:
    """Return the specification with the images' digest, `VOLUME`s, and exposed port if the file has none."""
    volumes = {place: read_image_volumes(directory / place) for place in project.images}
    specification = mount_image_volumes(project.plan, directory, volumes)
    containers = {container.name: container for container in specification.containers}
    if len(containers) == 1:
        image = read_pinned_reference(directory / specification.containers[0].image_dir)
        specification = replace(specification, image=image)
    if specification.ports:
        return specification
    found = [
        ContainerPort(name, port, "tcp" if port in NON_HTTP_PORTS else "http")
        for name in project.containers_by_rank
        for port in _rank_exposed_ports(containers[name], directory)
        # A database next to an app stays unpublished.
        if port not in NON_HTTP_PORTS or len(containers) == 1
    ]
    if found and found[0].protocol == "http":
        return replace(specification, ports=(found[0],))
    return replace(specification, ports=tuple(found[:1]), raw_tcp=bool(found))
