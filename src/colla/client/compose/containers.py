"""One service of a Compose file as one container of the household. Every key is translated, noted or refused."""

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
"""Keys that are read with another one, or for the whole household."""
OTHERWISE: Final = {
    "`colla logs` shows what is written": "logging log_driver log_opt attach",
    "not passed on: they speak to tools that are not there": "labels label_file annotations develop",
    "images are fetched when they are missing or called `latest`": "pull_policy pull_refresh_after",
    "names and addresses are the household's own": "dns dns_opt dns_search domainname mac_address",
    "the computer that runs it decides that": "blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_shares"
    " cpu_rt_period cpu_rt_runtime cpuset mem_reservation mem_swappiness memswap_limit oom_kill_disable oom_score_adj storage_opt"
    " isolation userns_mode",
}
"""Why keys change nothing here."""
NO_DEVICES: Final = "no service gets a computer's devices"
REFUSED: Final = {
    "privileged": "it would own a friend's computer",
    "use_api_socket": "it would get the container engine, and so all of a friend's computer",
    "devices": NO_DEVICES,
    "device_cgroup_rules": NO_DEVICES,
    "gpus": NO_DEVICES,
    "runtime": "the computer that runs it chooses that",
    "external_links": "name other services of the group in `x-colla: {uses: [NAME]}`",
    **dict.fromkeys(
        ("pid", "ipc", "uts", "cgroup"), "a container shares that neither with the computer nor with another"
    ),
    **dict.fromkeys(("post_start", "pre_stop"), "hooks are not run: make it a service that others wait for"),
}
HARMLESS: Final = ("false", "no", "private", "shareable", "runc")
"""Values with which a refused key asks for nothing."""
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
    """One to be fetched by its `name`, or built from `context`; `recipe` is a Dockerfile's path or its text."""

    name: str
    platform: str = ""
    context: Path | None = None
    recipe: Path | str | None = None
    args: tuple[tuple[str, str], ...] = ()
    target: str = ""
    repository: str = ""
    """`ADDRESS#REVISION:FOLDER` of git, in which `context` lies."""


def environment_of(reading: Reading, variables: Variables, name: str, service: Table) -> Table:
    """With what its `env_file`s add, and values for bare names. Those of addresses stay as they are: they declare doors."""
    found: Table = {}
    for entry in service.get("env_file", ()):
        with reading.at(f"{name}.env_file"):
            path = reading.beside(entry["path"])
            if not path.exists() and not flag(entry.get("required"), True):
                continue
            # Two files may have one name with different values.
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
    """Raises `Unfit`."""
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
        raise Unfit("building runs commands on this computer, which only `colla deploy` does")
    if beyond := [
        key
        for key in ("secrets", "ssh", "additional_contexts", "privileged", "entitlements")
        if build.get(key)
    ]:
        raise Unfit(f"colla builds without {', '.join(beyond)}: build it yourself, and name it as `image`")
    args = {key: variables.value(key) if said is None else text(said) for key, said in build["args"].items()}
    given = tuple((key, variables.clear(value)) for key, value in args.items() if value is not None)
    return Image(
        name, named.platform, context, recipe, given, text(build.get("target")), where if remote else ""
    )


class ProgramReader:
    """Each method below `read` takes what stands at one key, gives fields of `Program`, and may raise `Unfit`."""

    def __init__(
        self, reading: Reading, variables: Variables, services: Mapping[str, Table], name: str
    ) -> None:
        self._reading, self._variables, self._services = reading, variables, services
        self._name, self._service = name, services[name]

    def read(self) -> Program:
        """Without its image and mounts."""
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
                self._note("healthcheck", "without a `test` the image's check counts, with its own times")
            return {}
        if kind not in ("CMD", "CMD-SHELL") or not words:
            raise Unfit("its test is a line, or a list that begins with CMD, CMD-SHELL or NONE")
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
                self._note(f"deploy.{key}", "the group decides that itself")
        cpus = text(limits.get("cpus", service.get("cpus"))) or "0"
        if not re.fullmatch(r"[0-9]*\.?[0-9]+", cpus):
            raise Unfit(f"{cpus!r} is no number of processors")
        memory_bytes = size_bytes(limits.get("memory", service.get("mem_limit")))
        processes = max(0, number(limits.get("pids", service.get("pids_limit"))))
        restart = self._restart(table(deploy.get("restart_policy")).get("condition"))
        return {"limits": Limits(float(cpus), memory_bytes, processes), **restart}

    def _restart(self, said: Any) -> Table:
        word = text(said).partition(":")[0]
        if word and word not in RESTARTS:
            raise Unfit("it is one of no, always, on-failure and unless-stopped")
        return {"restart": RESTARTS[word]} if word else {}

    def _networks(self, said: Any) -> Table:
        names = [text(self._service.get("container_name"))]
        for options in map(table, table(said).values()):
            names += texts(options.get("aliases"))
            if options.get("ipv4_address") or options.get("ipv6_address"):
                self._note(
                    "networks", "it gets another address than the file says: the others find it by its name"
                )
        links = [link.partition(":") for one in self._services.values() for link in texts(one.get("links"))]
        names += [alias for service, _, alias in links if service == self._name]
        aliases = tuple(dict.fromkeys(name for name in names if re.match(r"\w", name) and name != self._name))
        return {"networks": tuple(said or ("default",)), "aliases": aliases}

    def _network_mode(self, said: Any) -> Table:
        kind, _, other = text(said).partition(":")
        if kind == "host":
            raise Unfit("no service is in a computer's own network: name its `ports` instead")
        if kind == "none":
            return {"networks": ()}
        if not other:
            return {}
        for name, service in self._services.items():
            if other in (name, service.get("container_name")):
                return {"network_of": name}
        raise Unfit(f"{other} is no service of this file")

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
                    "extra_hosts", f"{name} leads nowhere: no service reaches the computer that it runs on"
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
                raise Unfit(f"no service is called {name}")
            if condition not in CONDITIONS:
                raise Unfit(f"its condition is one of {', '.join(CONDITIONS)}")
            after[name] = cast(Condition, CONDITIONS[condition])
        return {"after": after}

    def _capabilities(self, said: Any) -> Table:
        added, dropped = (
            [one.upper().removeprefix("CAP_") for one in texts(each)]
            for each in (said, self._service.get("cap_drop"))
        )
        if beyond := [one for one in added if one not in USUAL_CAPABILITIES + FURTHER_CAPABILITIES]:
            raise Unfit(f"{', '.join(beyond)} would open too much of a friend's computer")
        usual = [one for one in USUAL_CAPABILITIES if one not in dropped and "ALL" not in dropped]
        return {"capabilities": tuple(dict.fromkeys(usual + added))}

    def _security(self, said: Any) -> Table:
        options = texts(said)
        if any(not one.startswith("no-new-privileges") for one in options):
            self._note("security_opt", "it is confined as every container here, which most programs bear")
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
            raise Unfit(f"{', '.join(beyond)} would change the computer; only net.… are a container's own")
        return {"sysctls": {name: text(value).strip() for name, value in table(said).items()}}
