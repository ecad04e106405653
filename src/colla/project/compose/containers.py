"""Translates one Compose service into one container.

Each key is translated, noted as ignored, or rejected.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from colla.model.errors import CollaError
from colla.model.service import (
    DEFAULT_CAPABILITIES,
    EXTRA_CAPABILITIES,
    SECONDS_MAX,
    Condition,
    ContainerSpec,
    HealthCheck,
    ResourceLimits,
)
from colla.project.compose.command_line import split_command_line
from colla.project.compose.context import (
    UNKNOWN_KEY_MESSAGE,
    ComposeContext,
    ComposeValueError,
    YamlMapping,
    as_mapping,
    as_text,
    as_texts,
    parse_bool,
    parse_int,
    parse_seconds,
    parse_size_bytes,
)
from colla.project.compose.variables import ADDRESS_VARIABLE, ComposeVariables
from colla.project.deploy_source import GitAddress, parse_git_address
from colla.project.grants import GrantRequest

KEYS_READ_ELSEWHERE: Final = (
    "image build platform environment env_file ports expose volumes volumes_from tmpfs configs"
    " secrets profiles scale stop_grace_period cap_drop container_name cpus mem_limit pids_limit links"
)
"""The keys that are read together with another key, or for the whole pod."""
IGNORED_KEYS_BY_REASON: Final = {
    "ignored, because `colla logs` shows the output": "logging log_driver log_opt attach",
    "ignored, because the tools that read them are not present": (
        "labels label_file annotations develop exclude_from_hc"
    ),
    "ignored; a deployed image stays until you upgrade it": "pull_policy pull_refresh_after",
    "ignored, because the pod has its own DNS names and addresses": (
        "dns dns_opt dns_search domainname mac_address"
    ),
    "ignored, because the node that runs the service controls this": (
        "blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_shares cpu_rt_period"
        " cpu_rt_runtime cpuset mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj"
        " storage_opt isolation userns_mode"
    ),
}
"""The keys that have no effect in colla, grouped by the note that explains why."""
NO_DEVICES: Final = "services cannot access a node's devices"
UNSUPPORTED_KEYS: Final = {
    "privileged": "a privileged container could take over another member's machine",
    "use_api_socket": "access to the container engine would give full control of another member's machine",
    "devices": NO_DEVICES,
    "device_cgroup_rules": NO_DEVICES,
    "gpus": NO_DEVICES,
    "runtime": "the node that runs the service chooses the runtime",
    "external_links": "list other services of the group in `x-colla: {uses: [NAME]}` instead",
    **dict.fromkeys(
        ("pid", "ipc", "uts", "cgroup"),
        "a container cannot share this namespace with the host or with another container",
    ),
    **dict.fromkeys(
        ("post_start", "pre_stop"), "hooks are not supported; use a separate service with `depends_on`"
    ),
}
HARMLESS_VALUES: Final = ("false", "no", "private", "shareable", "runc")
"""The values with which an unsupported key requests nothing, and so is accepted."""
CONDITIONS: Final = {
    "service_started": "started",
    "service_healthy": "healthy",
    "service_completed_successfully": "completed",
}
RESTART_POLICIES: Final = {
    "always": "always",
    "unless-stopped": "always",
    "any": "always",
    "on-failure": "on-failure",
    "no": "no",
    "none": "no",
    "false": "no",
}


class ImageSource(msgspec.Struct, frozen=True):
    """Where a container's image comes from: it is pulled by `name`, or built from the directory `context`.

    Attributes:
        args: The build arguments, as (name, value).
        target: The build stage to produce, or "" for the last.
        repository: For a remote build context, the Git repository. `context` is a path within it.
        dockerfile: The Dockerfile's path, or its text if it is inline.
        is_held: Whether an upgrade keeps its deployed release.
    """

    name: str
    platform: str = ""
    context: Path | None = None
    dockerfile: Path | str | None = None
    args: tuple[tuple[str, str], ...] = ()
    target: str = ""
    repository: GitAddress | None = None
    is_held: bool = False


def read_environment(
    compose_context: ComposeContext, variables: ComposeVariables, name: str, service: YamlMapping
) -> YamlMapping:
    """Return the environment variables of the Compose service `name`, from `env_file` and `environment`.

    Values from an `env_file` are registered as secrets in `variables` and normally replaced by placeholders.
    A name without a value takes the project's variable of that name. Names such as `SERVICE_URL_APP`, with
    which Coolify's app templates declare ports, stay unresolved. Errors are recorded in `compose_context`.
    """
    own: dict[str, str] = {}
    unset = []
    for key, raw in service.get("environment", {}).items():
        with compose_context.collect_errors(f"{name}.environment.{key}"):
            if raw is not None or ADDRESS_VARIABLE.fullmatch(key):
                own[key] = as_text(raw)
            elif (known := variables.resolve(key)) is not None:
                own[key] = known
            else:
                unset.append(key)
    found: YamlMapping = {}
    for entry in {entry["path"]: entry for entry in service.get("env_file", ())}.values():
        with compose_context.collect_errors(f"{name}.env_file"):
            path = compose_context.resolve_path(entry["path"])
            if not path.exists() and not parse_bool(entry.get("required"), True):
                continue
            # Two files may define the same name with different values.
            prefix = (
                ""
                if entry["path"] == ".env"
                else re.sub("[^A-Z0-9]+", "_", entry["path"].upper() + "_").lstrip("_")
            )
            for key, claim in variables.read_env(path, own, found, raw=entry.get("format") == "raw").items():
                found[key] = variables.store_file_value(prefix + key, claim, name)
    deployed = _find_deployed(compose_context, name)
    for key in unset:
        # As in Compose, a name without a value hides that of an `env_file`. A deployed container keeps it.
        if key not in found or key not in deployed.env:
            found.pop(key, None)
            variables.add_prompt(key)
    return found | own


def _find_deployed(compose_context: ComposeContext, name: str) -> ContainerSpec:
    """Return the current version of the container `name`, which is empty if there is none."""
    previous = compose_context.inputs.previous
    containers = previous.containers if previous else ()
    return next((container for container in containers if container.name == name), ContainerSpec(name))


def read_image_source(
    compose_context: ComposeContext, variables: ComposeVariables, service: YamlMapping
) -> ImageSource:
    """Return whether a Compose service's image is pulled or built, and from what. Nothing is fetched yet.

    If both `image` and `build` are set, the image is built, unless the Dockerfile is missing, the Compose
    file is untrusted, or `pull_policy` is `always`.

    Raises:
        ComposeValueError: The service names no image, or its build is not supported.
    """
    name = as_text(service.get("image")).strip()
    build = as_mapping(service.get("build"))
    named = ImageSource(name, as_text(service.get("platform")))
    if not build:
        if not name:
            raise ComposeValueError("it has neither `image` nor `build`")
        return named
    where = as_text(build.get("context")) or "."
    remote = "://" in where or where.startswith("git@")
    context = (
        Path(where.partition("#")[2].partition(":")[2]) if remote else compose_context.resolve_path(where)
    )
    usual = as_texts(build.get("dockerfile")) or ("Dockerfile", "Containerfile")
    files = [
        Path(file_name) if remote else compose_context.resolve_path(file_name, context) for file_name in usual
    ]
    dockerfile = as_text(build.get("dockerfile_inline")) or next(
        (file for file in files if remote or file.is_file()), None
    )
    if name and (
        dockerfile is None or compose_context.inputs.confined_to or service.get("pull_policy") == "always"
    ):
        return named
    if dockerfile is None:
        raise compose_context.missing_file_error(files[0])
    if compose_context.inputs.confined_to is not None:
        raise ComposeValueError("building runs commands on this machine, which only `colla deploy` may do")
    if unsupported := [
        key
        for key in ("secrets", "ssh", "additional_contexts", "privileged", "entitlements")
        if build.get(key)
    ]:
        raise ComposeValueError(
            f"colla cannot build with {', '.join(unsupported)}; build the image yourself and set `image`"
        )
    repository = _read_repository(compose_context, where) if remote else None
    args = {
        key: variables.resolve(key) if raw is None else as_text(raw) for key, raw in build["args"].items()
    }
    given = tuple((key, variables.reveal_secrets(value)) for key, value in args.items() if value is not None)
    return ImageSource(
        name,
        named.platform,
        context,
        dockerfile,
        given,
        as_text(build.get("target")),
        repository,
    )


def _read_repository(compose_context: ComposeContext, text: str) -> GitAddress:
    try:
        address = parse_git_address(text)
    except CollaError as error:
        raise ComposeValueError(error.message.removesuffix(".")) from None
    if address is None:
        raise ComposeValueError("its build context is not the address of a Git repository")
    # Git would read a local repository, or a private one with the user's SSH key or credential helper.
    compose_context.require_grants([GrantRequest(f"read:{address.url}", "build and upload this repository")])
    return address


class ContainerTranslator:
    """Translates one Compose service into a `ContainerSpec`.

    Each `_read_...` method takes the value of one key, returns `ContainerSpec` fields, and may raise
    `ComposeValueError`.
    """

    def __init__(
        self,
        compose_context: ComposeContext,
        variables: ComposeVariables,
        services: Mapping[str, YamlMapping],
        name: str,
    ) -> None:
        self._compose_context = compose_context
        self._variables = variables
        self._services = services
        self._name = name
        self._service = services[name]

    def read(self) -> ContainerSpec:
        """Translate the Compose service's keys into a container specification, without its image and mounts.

        Invalid, unsupported and ignored keys raise nothing here. They are recorded in the `ComposeContext`.
        """
        readers: dict[str, Callable[[Any], YamlMapping]] = {
            "command": lambda raw: {"command": self._split_command(raw)},
            "entrypoint": lambda raw: {"entrypoint": None if raw is None else self._split_command(raw)},
            "user": lambda raw: {"user": as_text(raw).strip(":")},
            "group_add": lambda raw: {"groups": as_texts(raw)},
            "working_dir": lambda raw: {"workdir": as_text(raw)},
            "hostname": lambda raw: {"hostname": as_text(raw).rpartition("/")[2].partition(":")[0] or None},
            "read_only": lambda raw: {"read_only": parse_bool(raw)},
            "init": lambda raw: {"init": parse_bool(raw)},
            "tty": lambda raw: {"tty": parse_bool(raw)},
            "stdin_open": lambda raw: {"stdin_open": parse_bool(raw)},
            "stop_signal": lambda raw: {"stop_signal": as_text(raw).upper()},
            "shm_size": lambda raw: {"shm_bytes": parse_size_bytes(raw)},
            "healthcheck": self._read_healthcheck,
            "deploy": self._read_deploy,
            "restart": self._read_restart,
            "networks": self._read_networks,
            "network_mode": self._read_network_mode,
            "extra_hosts": self._read_extra_hosts,
            "depends_on": self._read_depends_on,
            "cap_add": self._read_capabilities,
            "security_opt": self._read_security_opt,
            "ulimits": self._read_ulimits,
            "sysctls": self._read_sysctls,
        }
        fields: YamlMapping = {}
        for key, read in readers.items():
            with self._compose_context.collect_errors(f"{self._name}.{key}"):
                fields |= read(self._service.get(key))
        for key, raw in self._service.items():
            if key in readers or key in KEYS_READ_ELSEWHERE.split() or key.startswith("x-") or not raw:
                continue
            if why := next((why for why, keys in IGNORED_KEYS_BY_REASON.items() if key in keys.split()), ""):
                self._note(key, why)
            elif key not in UNSUPPORTED_KEYS or raw not in HARMLESS_VALUES:
                self._compose_context.add_error(
                    f"{self._name}.{key}", UNSUPPORTED_KEYS.get(key, UNKNOWN_KEY_MESSAGE)
                )
        return ContainerSpec(self._name, env=self._service["environment"], **fields)

    def _note(self, key: str, why: str) -> None:
        self._compose_context.add_note(f"{self._name}.{key}", why)

    def _split_command(self, raw: Any) -> tuple[str, ...]:
        if isinstance(raw, list):
            return as_texts(raw)
        deployed = _find_deployed(self._compose_context, self._name)
        current = " ".join((*(deployed.entrypoint or ()), *deployed.command))
        words, operator = split_command_line(as_text(raw), self._variables, current)
        if operator:
            text = (
                f"As in Compose, the command of {self._name} ends before its first `{operator}`. Put that in "
                "quotes, or write [sh, -c, '…'] if the command needs a shell."
            )
            self._compose_context.warnings[text] = None
        return words

    def _read_healthcheck(self, raw: Any) -> YamlMapping:
        check = as_mapping(raw)
        test = check.get("test")
        kind, *words = ("CMD-SHELL", test) if isinstance(test, str) else as_texts(test) or ("",)
        if parse_bool(check.get("disable")) or kind == "NONE":
            return {"healthcheck": HealthCheck()}
        if not kind:
            if set(check) - {"disable"}:
                self._note(
                    "healthcheck", "without a `test`, the image's own health check and timings are used"
                )
            return {}
        if kind not in ("CMD", "CMD-SHELL") or not words:
            raise ComposeValueError(
                "`test` must be a string, or a list that starts with CMD, CMD-SHELL or NONE"
            )
        health = HealthCheck(
            command=tuple(words) if kind == "CMD" else ("/bin/sh", "-c", *words),
            interval_s=min(parse_seconds(check.get("interval"), 30.0), SECONDS_MAX),
            timeout_s=parse_seconds(check.get("timeout"), 30.0),
            start_period_s=parse_seconds(check.get("start_period"), 0.0),
            retries=min(parse_int(check.get("retries")) or 3, 1000),
        )
        return {"healthcheck": health}

    def _read_deploy(self, raw: Any) -> YamlMapping:
        deploy = as_mapping(raw)
        service = self._service
        resources = as_mapping(deploy.get("resources"))
        limits = as_mapping(resources.get("limits"))
        reserved = as_mapping(resources.get("reservations"))
        if reserved.get("devices") or reserved.get("generic_resources"):
            raise ComposeValueError(NO_DEVICES)
        for key in deploy:
            if key not in ("resources", "replicas", "restart_policy"):
                self._note(f"deploy.{key}", "ignored, because colla manages this itself")
        cpus = as_text(limits.get("cpus", service.get("cpus"))) or "0"
        if not re.fullmatch(r"(?:[0-9]*\.)?[0-9]+", cpus):
            raise ComposeValueError(f"{cpus!r} is not a valid number of CPUs")
        memory_bytes = parse_size_bytes(limits.get("memory", service.get("mem_limit")))
        processes = max(0, parse_int(limits.get("pids", service.get("pids_limit"))))
        policy = as_mapping(deploy.get("restart_policy"))
        restart = self._read_restart(
            f"{as_text(policy.get('condition'))}:{as_text(policy.get('max_attempts'))}"
        )
        return {"limits": ResourceLimits(float(cpus), memory_bytes, processes), **restart}

    def _read_restart(self, raw: Any) -> YamlMapping:
        word, _, count = as_text(raw).partition(":")
        if word and word not in RESTART_POLICIES:
            raise ComposeValueError("the value must be no, always, on-failure or unless-stopped")
        return {"restart": RESTART_POLICIES[word], "restarts_max": parse_int(count or None)} if word else {}

    def _read_networks(self, raw: Any) -> YamlMapping:
        names = [as_text(self._service.get("container_name"))]
        for options in map(as_mapping, as_mapping(raw).values()):
            names += as_texts(options.get("aliases"))
            if options.get("ipv4_address") or options.get("ipv6_address"):
                self._note(
                    "networks", "the fixed IP address is ignored; other containers reach this one by its name"
                )
        links = [
            link.partition(":")
            for service in self._services.values()
            for link in as_texts(service.get("links"))
        ]
        names += [alias for service, _, alias in links if service == self._name]
        aliases = tuple(dict.fromkeys(name for name in names if re.match(r"\w", name) and name != self._name))
        return {"networks": tuple(raw or ("default",)), "aliases": aliases}

    def _read_network_mode(self, raw: Any) -> YamlMapping:
        kind, _, other = as_text(raw).partition(":")
        if kind == "host":
            raise ComposeValueError("host networking is not supported; list the `ports` instead")
        if kind == "none":
            return {"networks": ()}
        if not other:
            return {}
        for name, service in self._services.items():
            if other in (name, service.get("container_name")):
                return {"network_of": name}
        raise ComposeValueError(f"{other} is not a service in this file")

    def _read_extra_hosts(self, raw: Any) -> YamlMapping:
        found = {}
        for line in as_texts(raw):
            name, address, *_ = [*re.split("[=:]", line, maxsplit=1), ""]
            try:
                found[name] = str(ipaddress.ip_address(address.strip(" []")))
            except ValueError:
                self._note(
                    "extra_hosts", f"{name} is ignored, because a service cannot reach the node that runs it"
                )
        return {"extra_hosts": found}

    def _read_depends_on(self, raw: Any) -> YamlMapping:
        implied = [
            reference.partition(":")[0]
            for key in ("links", "volumes_from")
            for reference in as_texts(self._service.get(key))
        ]
        after: dict[str, Condition] = {}
        for name, how in (dict.fromkeys(implied) | as_mapping(raw)).items():
            parse_bool(as_mapping(how).get("required"))  # Only here can an error name its line.
            condition = as_text(as_mapping(how).get("condition")) or "service_started"
            if name not in self._services:
                raise ComposeValueError(f"there is no service called {name}")
            if condition not in CONDITIONS:
                raise ComposeValueError(f"the condition must be one of {', '.join(CONDITIONS)}")
            after[name] = cast(Condition, CONDITIONS[condition])
        return {"depends_on": after}

    def _read_capabilities(self, raw: Any) -> YamlMapping:
        added, dropped = (
            [capability.upper().removeprefix("CAP_") for capability in as_texts(listed)]
            for listed in (raw, self._service.get("cap_drop"))
        )
        if unsupported := [
            capability for capability in added if capability not in DEFAULT_CAPABILITIES + EXTRA_CAPABILITIES
        ]:
            raise ComposeValueError(
                f"{', '.join(unsupported)} would give too much access to another member's machine"
            )
        usual = [
            capability
            for capability in DEFAULT_CAPABILITIES
            if capability not in dropped and "ALL" not in dropped
        ]
        return {"capabilities": tuple(dict.fromkeys(usual + added))}

    def _read_security_opt(self, raw: Any) -> YamlMapping:
        options = as_texts(raw)
        if any(not option.startswith("no-new-privileges") for option in options):
            self._note(
                "security_opt", "ignored; the standard confinement applies, which works for most programs"
            )
        return {
            "no_new_privileges": any(
                re.fullmatch("no-new-privileges([:=]true)?", option) for option in options
            )
        }

    def _read_ulimits(self, raw: Any) -> YamlMapping:
        both = {
            name: limit if isinstance(limit, dict) else {"soft": limit, "hard": limit}
            for name, limit in as_mapping(raw).items()
        }
        return {
            "ulimits": {
                name: (parse_int(limit.get("soft")), parse_int(limit.get("hard")))
                for name, limit in both.items()
            }
        }

    def _read_sysctls(self, raw: Any) -> YamlMapping:
        if unsupported := [name for name in as_mapping(raw) if not name.startswith("net.")]:
            raise ComposeValueError(
                f"{', '.join(unsupported)} would affect the host; only net.… sysctls are allowed"
            )
        return {"sysctls": {name: as_text(value).strip() for name, value in as_mapping(raw).items()}}
