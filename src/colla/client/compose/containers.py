"""Translates one Compose service into one container.

Each key is translated, noted as ignored, or rejected.
"""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, cast

import msgspec

from colla.client.compose.reading import (
    UNKNOWN,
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
from colla.model.service import (
    FURTHER_CAPABILITIES,
    SECONDS_MAX,
    USUAL_CAPABILITIES,
    Condition,
    HealthCheck,
    Limits,
    Program,
)

ELSEWHERE: Final = (
    "image build platform environment env_file ports expose volumes volumes_from tmpfs configs secrets profiles scale"
    " stop_grace_period cap_drop container_name cpus mem_limit pids_limit links"
)
"""The keys that are read together with another key, or for the whole pod."""
OTHERWISE: Final = {
    "ignored, because `colla logs` shows the output": "logging log_driver log_opt attach",
    "ignored, because the tools that read them are not present": "labels label_file annotations develop",
    "ignored; images are pulled when they are missing or tagged `latest`": "pull_policy pull_refresh_after",
    "ignored, because the pod has its own DNS names and addresses": "dns dns_opt dns_search domainname mac_address",
    "ignored, because the node that runs the service controls this": "blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_shares"
    " cpu_rt_period cpu_rt_runtime cpuset mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj storage_opt"
    " isolation userns_mode",
}
"""The keys that have no effect in colla, grouped by the note that explains why."""
NO_DEVICES: Final = "services cannot access a node's devices"
REFUSED: Final = {
    "privileged": "a privileged container could take over another member's machine",
    "use_api_socket": "access to the container engine would give full control of another member's machine",
    "devices": NO_DEVICES,
    "device_cgroup_rules": NO_DEVICES,
    "gpus": NO_DEVICES,
    "runtime": "the node that runs the service chooses the runtime",
    "external_links": "list other services of the group in `x-colla: {uses: [NAME]}` instead",
    **dict.fromkeys(
        ("pid", "ipc", "uts", "cgroup"), "a container cannot share this namespace with the host or with another container"
    ),
    **dict.fromkeys(("post_start", "pre_stop"), "hooks are not supported; use a separate service with `depends_on`"),
}
HARMLESS: Final = ("false", "no", "private", "shareable", "runc")
"""The values with which an unsupported key requests nothing, and so is accepted."""
CONDITIONS: Final = {
    "service_started": "started",
    "service_healthy": "healthy",
    "service_completed_successfully": "completed",
}
RESTARTS: Final = {
    "always": "always",
    "unless-stopped": "always",
    "any": "always",
    "on-failure": "on-failure",
    "no": "no",
    "none": "no",
    "false": "no",
}


class Image(msgspec.Struct, frozen=True):
    """Where a container's image comes from: it is pulled by `name`, or built from the directory `context`.

    Attributes:
        dockerfile: The Dockerfile's path, or its text if it is inline.
    """

    name: str
    platform: str = ""
    context: Path | None = None
    recipe: Path | str | None = None
    args: tuple[tuple[str, str], ...] = ()
    target: str = ""
    repository: str = ""
    """For a remote build context, the Git repository as `URL#REVISION:DIRECTORY`."""


def environment_of(reading: Reading, variables: Variables, name: str, service: Table) -> Table:
    """Return a Compose service's environment variables, including `env_file` entries and values for bare
    names.

    Coolify's address variables, such as `SERVICE_URL_APP`, stay unresolved because they declare ports.
    """
    found: Table = {}
    for entry in service.get("env_file", ()):
        with reading.at(f"{name}.env_file"):
            path = reading.beside(entry["path"])
            if not path.exists() and not flag(entry.get("required"), True):
                continue
            # Two files may define the same name with different values.
            prefix = (
                ""
                if entry["path"] == ".env"
                else re.sub("[^A-Z0-9]+", "_", entry["path"].upper() + "_").lstrip("_")
            )
            for key, value in variables.read_env(path, raw=entry.get("format") == "raw").items():
                found[key] = variables.kept(prefix + key, value)
    for key, said in service.get("environment", {}).items():
        with reading.at(f"{name}.environment.{key}"):
            if said is not None or ADDRESS.fullmatch(key):
                found[key] = text(said)
            elif (known := variables.value(key)) is not None:
                found[key] = known
            elif key not in found:
                variables.ask(key)
    return found


def image_of(reading: Reading, variables: Variables, service: Table) -> Image:
    """Return the image that a Compose service pulls or builds.

    Raises:
        ComposeValueError: The service names no image, or its build is not supported.
    """
    name, build = text(service.get("image")).strip(), table(service.get("build"))
    named = Image(name, text(service.get("platform")))
    if not build:
        if not name:
            raise Unfit("it has neither `image` nor `build`")
        return named
    where = text(build.get("context")) or "."
    remote = "://" in where or where.startswith("git@")
    context = Path(where.partition("#")[2].partition(":")[2]) if remote else reading.beside(where)
    usual = texts(build.get("dockerfile")) or ("Dockerfile", "Containerfile")
    files = [Path(one) if remote else reading.beside(one, context) for one in usual]
    recipe = text(build.get("dockerfile_inline")) or next(
        (one for one in files if remote or one.is_file()), None
    )
    if name and (recipe is None or reading.circumstances.within or service.get("pull_policy") == "always"):
        return named
    if recipe is None:
        raise reading.missing(files[0])
    if reading.circumstances.within is not None:
        raise Unfit("building runs commands on this machine, which only `colla deploy` may do")
    if beyond := [
        key
        for key in ("secrets", "ssh", "additional_contexts", "privileged", "entitlements")
        if build.get(key)
    ]:
        raise Unfit(f"colla cannot build with {', '.join(beyond)}; build the image yourself and set `image`")
    args = {key: variables.value(key) if said is None else text(said) for key, said in build["args"].items()}
    given = tuple((key, variables.clear(value)) for key, value in args.items() if value is not None)
    return Image(
        name, named.platform, context, recipe, given, text(build.get("target")), where if remote else ""
    )


class ProgramReader:
    """Translates one Compose service into a `ContainerSpec`.

    Each `_read_...` method takes the value of one key, returns `ContainerSpec` fields, and may raise
    `ComposeValueError`.
    """

    def __init__(
        self, reading: Reading, variables: Variables, services: Mapping[str, Table], name: str
    ) -> None:
        self._reading, self._variables, self._services = reading, variables, services
        self._name, self._service = name, services[name]

    def read(self) -> Program:
        """Return the container's specification, still without its image and mounts."""
        readers: dict[str, Callable[[Any], Table]] = {
            "command": lambda said: {"command": self._words(said)},
            "entrypoint": lambda said: {"entrypoint": None if said is None else self._words(said)},
            "user": lambda said: {"user": text(said).strip(":")},
            "group_add": lambda said: {"groups": texts(said)},
            "working_dir": lambda said: {"workdir": text(said)},
            "hostname": lambda said: {"hostname": text(said).rpartition("/")[2].partition(":")[0] or None},
            "read_only": lambda said: {"read_only": flag(said)},
            "init": lambda said: {"init": flag(said)},
            "tty": lambda said: {"tty": flag(said)},
            "stdin_open": lambda said: {"stdin_open": flag(said)},
            "stop_signal": lambda said: {"stop_signal": text(said).upper()},
            "shm_size": lambda said: {"shm_bytes": size_bytes(said)},
            "exclude_from_hc": lambda said: {"essential": not flag(said)},
            "healthcheck": self._health,
            "deploy": self._deploy,
            "restart": self._restart,
            "networks": self._networks,
            "network_mode": self._network_mode,
            "extra_hosts": self._extra_hosts,
            "depends_on": self._after,
            "cap_add": self._capabilities,
            "security_opt": self._security,
            "ulimits": self._ulimits,
            "sysctls": self._sysctls,
        }
        fields: Table = {}
        for key, read in readers.items():
            with self._reading.at(f"{self._name}.{key}"):
                fields |= read(self._service.get(key))
        for key, said in self._service.items():
            if key in readers or key in ELSEWHERE.split() or key.startswith("x-") or not said:
                continue
            if why := next((why for why, keys in OTHERWISE.items() if key in keys.split()), ""):
                self._note(key, why)
            elif key not in REFUSED or said not in HARMLESS:
                self._reading.refuse(f"{self._name}.{key}", REFUSED.get(key, UNKNOWN))
        return Program(self._name, env=self._service["environment"], **fields)

    def _note(self, key: str, why: str) -> None:
        self._reading.note(f"{self._name}.{key}", why)

    def _words(self, said: Any) -> tuple[str, ...]:
        if isinstance(said, list):
            return texts(said)
        try:
            return tuple(shlex.split(self._variables.for_splitting(text(said))))
        except ValueError as error:
            raise Unfit(str(error).lower()) from None

    def _health(self, said: Any) -> Table:
        check = table(said)
        test = check.get("test")
        kind, *words = ("CMD-SHELL", test) if isinstance(test, str) else texts(test) or ("",)
        if flag(check.get("disable")) or kind == "NONE":
            return {"health": HealthCheck()}
        if not kind:
            if set(check) - {"disable"}:
                self._note("healthcheck", "without a `test`, the image's own health check and timings are used")
            return {}
        if kind not in ("CMD", "CMD-SHELL") or not words:
            raise Unfit("`test` must be a string, or a list that starts with CMD, CMD-SHELL or NONE")
        health = HealthCheck(
            command=tuple(words) if kind == "CMD" else ("/bin/sh", "-c", *words),
            interval_s=min(seconds(check.get("interval"), 30.0), SECONDS_MAX),
            timeout_s=seconds(check.get("timeout"), 30.0),
            start_period_s=seconds(check.get("start_period"), 0.0),
            failures_max=min(number(check.get("retries")) or 3, 1000),
        )
        return {"health": health}

    def _deploy(self, said: Any) -> Table:
        deploy, service = table(said), self._service
        resources = table(deploy.get("resources"))
        limits, reserved = table(resources.get("limits")), table(resources.get("reservations"))
        if reserved.get("devices") or reserved.get("generic_resources"):
            raise Unfit(NO_DEVICES)
        for key in deploy:
            if key not in ("resources", "replicas", "restart_policy"):
                self._note(f"deploy.{key}", "ignored, because colla manages this itself")
        cpus = text(limits.get("cpus", service.get("cpus"))) or "0"
        if not re.fullmatch(r"[0-9]*\.?[0-9]+", cpus):
            raise Unfit(f"{cpus!r} is not a valid number of CPUs")
        memory_bytes = size_bytes(limits.get("memory", service.get("mem_limit")))
        processes = max(0, number(limits.get("pids", service.get("pids_limit"))))
        restart = self._restart(table(deploy.get("restart_policy")).get("condition"))
        return {"limits": Limits(float(cpus), memory_bytes, processes), **restart}

    def _restart(self, said: Any) -> Table:
        word = text(said).partition(":")[0]
        if word and word not in RESTARTS:
            raise Unfit("the value must be no, always, on-failure or unless-stopped")
        return {"restart": RESTARTS[word]} if word else {}

    def _networks(self, said: Any) -> Table:
        names = [text(self._service.get("container_name"))]
        for options in map(table, table(said).values()):
            names += texts(options.get("aliases"))
            if options.get("ipv4_address") or options.get("ipv6_address"):
                self._note(
                    "networks", "the fixed IP address is ignored; other containers reach this one by its name"
                )
        links = [link.partition(":") for one in self._services.values() for link in texts(one.get("links"))]
        names += [alias for service, _, alias in links if service == self._name]
        aliases = tuple(dict.fromkeys(name for name in names if re.match(r"\w", name) and name != self._name))
        return {"networks": tuple(said or ("default",)), "aliases": aliases}

    def _network_mode(self, said: Any) -> Table:
        kind, _, other = text(said).partition(":")
        if kind == "host":
            raise Unfit("host networking is not supported; list the `ports` instead")
        if kind == "none":
            return {"networks": ()}
        if not other:
            return {}
        for name, service in self._services.items():
            if other in (name, service.get("container_name")):
                return {"network_of": name}
        raise Unfit(f"{other} is not a service in this file")

    def _extra_hosts(self, said: Any) -> Table:
        lines = (
            [f"{name}={one}" for name in said for one in texts(said[name])]
            if isinstance(said, dict)
            else texts(said)
        )
        found = {}
        for line in lines:
            name, address, *_ = [*re.split("[=:]", line, maxsplit=1), ""]
            try:
                found[name] = str(ipaddress.ip_address(address.strip(" []")))
            except ValueError:
                self._note(
                    "extra_hosts", f"{name} is ignored, because a service cannot reach the node that runs it"
                )
        return {"extra_hosts": found}

    def _after(self, said: Any) -> Table:
        implied = [
            one.partition(":")[0]
            for key in ("links", "volumes_from")
            for one in texts(self._service.get(key))
        ]
        after: dict[str, Condition] = {}
        for name, how in (dict.fromkeys(implied) | table(said)).items():
            condition = text(table(how).get("condition")) or "service_started"
            if name not in self._services:
                raise Unfit(f"there is no service called {name}")
            if condition not in CONDITIONS:
                raise Unfit(f"the condition must be one of {', '.join(CONDITIONS)}")
            after[name] = cast(Condition, CONDITIONS[condition])
        return {"after": after}

    def _capabilities(self, said: Any) -> Table:
        added, dropped = (
            [one.upper().removeprefix("CAP_") for one in texts(each)]
            for each in (said, self._service.get("cap_drop"))
        )
        if beyond := [one for one in added if one not in USUAL_CAPABILITIES + FURTHER_CAPABILITIES]:
            raise Unfit(f"{', '.join(beyond)} would give too much access to another member's machine")
        usual = [one for one in USUAL_CAPABILITIES if one not in dropped and "ALL" not in dropped]
        return {"capabilities": tuple(dict.fromkeys(usual + added))}

    def _security(self, said: Any) -> Table:
        options = texts(said)
        if any(not one.startswith("no-new-privileges") for one in options):
            self._note("security_opt", "ignored; the standard confinement applies, which works for most programs")
        return {
            "no_new_privileges": any(re.fullmatch("no-new-privileges([:=]true)?", one) for one in options)
        }

    def _ulimits(self, said: Any) -> Table:
        both = {
            name: one if isinstance(one, dict) else {"soft": one, "hard": one}
            for name, one in table(said).items()
        }
        return {
            "ulimits": {
                name: (number(one.get("soft")), number(one.get("hard"))) for name, one in both.items()
            }
        }

    def _sysctls(self, said: Any) -> Table:
        if beyond := [name for name in table(said) if not name.startswith("net.")]:
            raise Unfit(f"{', '.join(beyond)} would affect the host; only net.… sysctls are allowed")
        return {"sysctls": {name: text(value).strip() for name, value in table(said).items()}}
