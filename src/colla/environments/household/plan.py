"""What a household runs, what is refused, and what the engine is asked for.

Invariant: a specification is a stranger's. No path of it leads out of the service's object or its volumes, and no capability
is given but inside a user namespace.
"""

from __future__ import annotations

import graphlib
import hashlib
import ipaddress
import os
import posixpath
import re
import resource
import signal
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from colla.environments.bridge.changes import place_of
from colla.environments.container_engine import LABEL, Abilities, container_name
from colla.environments.container_image import Image, is_of_the_kernel, read_image
from colla.environments.control_groups import CPU_PERIOD_US
from colla.environments.protocol import DATA_VARIABLE, Exit, ReplicaSpec
from colla.environments.runtime import Identity, check_artifact, fault
from colla.model.service import (
    FURTHER_CAPABILITIES,
    USUAL_CAPABILITIES,
    VOLUMES,
    HealthCheck,
    LimitName,
    Mount,
    Port,
    Program,
    with_secrets,
)

ALONE: Final = "app"
"""What a single image is called in its household."""
FIRST_ID: Final = 0x7000_0000
"""Who root of a container is on a computer whose agent is root: a range that nobody is given (systemd.io/UIDS-GIDS)."""
IDS: Final = 1 << 20
NETWORKS_MAX: Final = 32
OOM_SCORE: Final = 500
"""When memory runs out the kernel shall end a container rather than its runner, or the owner's own programs."""
ULIMITS: Final = {"nofile": (65536, 65536), "nproc": (16384, 16384), "core": (0, 0)}
"""Said, since Podman's own defaults are more than an unprivileged computer allows."""
NEW_NAMESPACES: Final = 0x7E02_0000
"""The flags of clone(2) that make one."""
DOOR: Final = "/run/colla-group"
"""Where a container finds the folder with the group's socket, as programs in a sandbox do."""
DOOR_SOCKET: Final = "group.sock"
WAYS_PORT: Final = 42_001
"""Of the first way out, on each container's own loopback."""
REPORT: Final = "household.json"
CONFIG_VARIABLE: Final = "COLLA_RUNNER"
"""Tells the runner where its `Plan` is."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What the driver tells the runner."""

    spec: ReplicaSpec
    engine: str
    abilities: Abilities
    engine_variables: dict[str, str]
    """With which Podman's program finds what its API serves."""
    place: str
    endpoint: str
    told: dict[str, str]
    """Variables that tell every container of the group and of its ways."""
    written_bytes_max: int
    way_lines: tuple[str, ...]
    """What each way begins with; the first one's port is `WAYS_PORT`."""


class Report(msgspec.Struct):
    """What the runner tells the driver, by a file in the replica's folder."""

    laid: bool = False
    ready: bool = False
    problem: str = "its containers are being made"
    """What it waits for, or who is not healthy."""
    firsts: dict[str, Identity] = {}
    """The first processes of the containers that run."""
    freezers: list[str] = []
    """What somebody has to thaw if the runner is killed."""
    exit: Exit | None = None
    cleared: bool = False
    """Nothing is left of the containers."""


def read_report(place: Path) -> Report:
    """As it is now."""
    try:
        return msgspec.json.decode((place / REPORT).read_bytes(), type=Report)
    except (FileNotFoundError, msgspec.DecodeError):  # Not yet written, or the power failed.
        return Report()


def in_memory(replica: str) -> Path:
    """The replica's folder for what has secrets in it."""
    return Path(f"/dev/shm/colla-replica-{replica}")


def ports_of(spec: ReplicaSpec) -> tuple[Port, ...]:
    """The ways in."""
    return spec.specification.ports if spec.specification.programs else (Port(ALONE),)


def front_door(spec: ReplicaSpec) -> Port | None:
    """Where the replica's endpoint leads; a household of workers has none."""
    return next((port for port in ports_of(spec) if port.protocol != "udp"), None)


def first_program(spec: ReplicaSpec) -> str:
    """Who is meant where nobody is named."""
    door = front_door(spec)
    return door.program if door else spec.specification.programs[0].name


def programs_of(spec: ReplicaSpec) -> list[tuple[Program, Image]]:
    """The containers, each behind those that it waits for, with their secrets and what their images add. Raises `EnvironmentFault`."""
    artifact = check_artifact(spec.artifact)
    said = spec.specification.programs or (_alone(spec, read_image(artifact)),)
    programs = {program.name: program for program in said}
    waits = {one.name: [*one.after, *filter(None, [one.network_of])] for one in said}
    named = [
        *(name for names in waits.values() for name in names),
        *(port.program for port in ports_of(spec)),
    ]
    if missing := [name for name in named if name not in programs]:
        raise _refused(f"It names a container {missing[0]}, and has none of that name")
    if len(programs) < len(said) or len({name for one in said for name in one.networks}) > NETWORKS_MAX:
        raise _refused(f"Two of its containers have one name, or it has more than {NETWORKS_MAX} networks")
    try:
        order = list(graphlib.TopologicalSorter(waits).static_order())
    except graphlib.CycleError as error:
        raise _refused(f"Its containers wait for each other: {', '.join(error.args[1])}") from None
    found = []
    for name in order:
        image = read_image(within(artifact, programs[name].folder))
        program = _completed(programs[name], image, spec.secrets)
        _check(program, artifact)
        found.append((program, image))
    return found


def _alone(spec: ReplicaSpec, image: Image) -> Program:
    port = spec.specification.env.get("PORT") or str(image.port)
    if not (port.isdecimal() and 0 < int(port) < 65536):
        raise fault("port_malformed", f"PORT={port!r} is no port.", "Give a number from 1 to 65535.")
    kept = kept_folders(spec)
    env = {"PORT": port, "HOST": "127.0.0.1"} | ({DATA_VARIABLE: kept[0]} if kept else {})
    return Program(
        ALONE,
        command=spec.specification.command,
        env=env | spec.variables,
        health=HealthCheck(),
        mounts=tuple(Mount("volume", folder, volume_name(ALONE, folder)) for folder in kept),
        networks=(),
        init=True,
    )


def kept_folders(spec: ReplicaSpec) -> list[str]:
    """What a single image keeps beside its volumes, by where it finds them."""
    keeps = spec.specification.keeps
    return [f"/{place_of(folder)}" for folder in keeps.folders if folder != VOLUMES] if keeps else []


def volume_name(program: str, target: str) -> str:
    """Of a volume that nobody has named: the same on every computer and in every version."""
    words = re.sub(r"[^\w.-]+", "-", program + target, flags=re.ASCII)[:100]
    return f"{words}-{hashlib.sha256((program + target).encode()).hexdigest()[:8]}"


def _completed(program: Program, image: Image, secrets: dict[str, str]) -> Program:
    def filled(words: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(with_secrets(word, secrets) for word in words)

    mounts = {path: Mount("volume", path, volume_name(program.name, path)) for path in image.volumes}
    for mount in program.mounts:
        target = posixpath.normpath("/" + mount.target.lstrip("/"))
        mounts[target] = replace(mount, target=target)
    health = program.health
    return replace(
        program,
        command=filled(program.command),
        entrypoint=None if program.entrypoint is None else filled(program.entrypoint),
        env={name: with_secrets(text, secrets) for name, text in program.env.items()},
        health=replace(health, command=filled(health.command)) if health else image.health,
        mounts=tuple(mounts.values()),
        stop_signal=program.stop_signal or image.stop_signal,
    )


def _check(program: Program, artifact: Path) -> None:
    wrong = [name for name in program.capabilities if name not in USUAL_CAPABILITIES + FURTHER_CAPABILITIES]
    wrong += [name for name in program.sysctls if not name.startswith("net.")]
    wrong += [
        f"the limit {name}" for name in program.ulimits if not hasattr(resource, f"RLIMIT_{name.upper()}")
    ]
    if is_of_the_kernel(program.workdir):
        wrong.append(f"{program.workdir} to work in")
    for mount in program.mounts:
        if mount.target == "/" or is_of_the_kernel(mount.target):
            wrong.append(f"a mount at {mount.target}")
        if mount.kind == "volume" and {"", ".", ".."} & set(mount.source.split("/")):
            wrong.append(f"a volume called {mount.source!r}")
        within(artifact, mount.source if mount.kind == "content" else mount.seed)
    if program.network_of and has_part_of_volume(program):
        wrong.append("both a part of a volume and another's network")
    for address in program.extra_hosts.values():
        try:
            ipaddress.ip_address(address)
        except ValueError:
            wrong.append(f"{address!r} as an address")
    if wrong:
        raise _refused(f"The container {program.name} cannot have {', '.join(wrong)}")
    stop_signal(program)


def has_part_of_volume(program: Program) -> bool:
    """Such a part is mounted only while no container runs: one could make a link of it that leads anywhere (CVE-2017-1002101)."""
    return any(mount.kind == "volume" and "/" in mount.source for mount in program.mounts)


def within(artifact: Path, path: str) -> Path:
    """That file or folder of the service's object. Raises `EnvironmentFault`."""
    found = Path(os.path.realpath(artifact / path.replace("\0", "?")))
    if not found.is_relative_to(artifact) or not found.exists():
        raise _refused(f"{path[:100]!r} is not among the service's files")
    return found


def stop_signal(program: Program) -> int:
    """By which it is asked to end. Raises `EnvironmentFault`."""
    name, _, more = (program.stop_signal.upper().removeprefix("SIG") or "TERM").partition("+")
    number = int(name) if name.isdecimal() else signal.Signals.__members__.get(f"SIG{name}", 0)
    number += int(more) if more.isdecimal() else 0
    if not 0 < number < signal.NSIG:
        raise _refused(f"{program.stop_signal[:20]} of the container {program.name} is no signal")
    return number


def _refused(why: str) -> Exception:
    return fault("pod_malformed", f"{why}.", "Change its Compose file, and deploy again.")


# -- what the engine is asked for -----------------------------------------------------------------------------


def bounds_of(plan: Plan, program: Program) -> dict[LimitName, float]:
    """Of one container: its own, and never more than all together may have."""
    every = [plan.spec.specification.limits.bounds, program.limits.bounds]
    if 0 < plan.spec.cpus_given < (os.cpu_count() or 1):
        every.append({"cpus": max(plan.spec.cpus_given, 0.01)})
    said = {name: [bounds[name] for bounds in every if name in bounds] for name in plan.abilities.limits}
    return {name: min(values) for name, values in said.items() if values}


def _variables(plan: Plan, program: Program) -> dict[str, str]:
    ours = {"COLLA_SERVICE": plan.spec.specification.name, "COLLA_REPLICA": plan.spec.replica}
    return ours | program.env | plan.told


def _ulimits(program: Program) -> list[tuple[str, int, int]]:
    """No more than this process could have itself."""
    found = []
    for name, wanted in (ULIMITS | program.ulimits).items():
        own = resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}"))[1]
        if name == "nproc":  # Podman lowers its own to this.
            own = min(own % 2**64, int(Path("/proc/sys/kernel/pid_max").read_text()))
        soft, hard = (min(value % 2**64, own % 2**64) for value in wanted)
        found.append((name, min(soft, hard), hard))
    return found


def of_podman(
    plan: Plan, program: Program, image: Image, mounts: list[dict[str, Any]], first_id: int
) -> dict[str, Any]:
    """A container without any network, which the runner gives it. Without root (`first_id` 0) the engine is in a user namespace itself."""
    bounds = bounds_of(plan, program)
    limits: dict[str, Any] = {}
    if memory := int(bounds.get("memory_bytes", 0)):
        limits["memory"] = {"limit": memory, "swap": memory}
    if "cpus" in bounds:
        limits["cpu"] = {"quota": int(bounds["cpus"] * CPU_PERIOD_US), "period": CPU_PERIOD_US}
    if "processes" in bounds:
        limits["pids"] = {"limit": int(bounds["processes"])}
    asked: dict[str, Any] = {
        "name": container_name(plan.spec.replica, program.name),
        "image": image.id,
        "labels": {LABEL: plan.spec.replica},
        "entrypoint": None if program.entrypoint is None else program.entrypoint or [""],
        "command": program.command,
        "env": _variables(plan, program),
        "httpproxy": False,
        "user": program.user,
        "groups": program.groups,
        "work_dir": program.workdir,
        "create_working_dir": True,
        "hostname": (program.hostname or program.name)[:63],
        "netns": {"nsmode": "none"},
        "use_image_hosts": True,
        "use_image_resolve_conf": True,
        # Programs in images like to listen on 80, as nobody in particular.
        "sysctl": {"net.ipv4.ip_unprivileged_port_start": "0"} | program.sysctls,
        "mounts": mounts,
        "image_volume_mode": "ignore",
        "read_only_filesystem": program.read_only,
        "shm_size": program.shm_bytes or None,
        "cap_drop": ["ALL"],
        "cap_add": program.capabilities,
        "no_new_privileges": program.no_new_privileges,
        "resource_limits": limits or None,
        "r_limits": [{"type": name, "soft": soft, "hard": hard} for name, soft, hard in _ulimits(program)],
        "oom_score_adj": OOM_SCORE,
        "log_configuration": {"driver": "none"},
        "healthconfig": {"Test": ["NONE"]},
        "systemd": "false",
        "init": program.init and plan.abilities.has_init,
        "terminal": program.tty,
        "stdin": program.stdin_open,
        "stop_signal": stop_signal(program),
        "stop_timeout": 0,
    }
    if not is_root(program.user or image.user):
        # Podman would give what is added to any user; with Docker only root has it.
        asked["cap_add"] = []
        asked["cap_drop"] = [
            name for name in USUAL_CAPABILITIES + FURTHER_CAPABILITIES if name not in program.capabilities
        ]
    if first_id:
        ids = [{"container_id": 0, "host_id": first_id, "size": IDS}]
        asked |= {"userns": {"nsmode": "private"}, "idmappings": {"UIDMap": ids, "GIDMap": ids}}
    if program.network_of:
        shared = {"nsmode": "container", "value": container_name(plan.spec.replica, program.network_of)}
        asked |= {"netns": shared, "sysctl": {}} | (
            {"userns": shared, "idmappings": None} if first_id else {}
        )
    return asked


def is_root(user: str) -> bool:
    """Whether `USER[:GROUP]` means root."""
    return user.partition(":")[0] in ("", "0", "root")


def without_namespaces(system_calls: bytes) -> bytes:
    """Podman's filter, but that nobody makes namespaces, as with Docker: in one of its own a program has all capabilities, and
    reaches much more of the kernel. What the filter does not name does not exist, so that libraries go from clone3 back to clone."""
    profile = msgspec.json.decode(system_calls)
    for rule in profile["syscalls"]:
        rule["names"] = [
            name for name in rule["names"] if name not in ("clone", "clone3", "unshare", "keyctl")
        ]
    plain = {"index": 0, "value": NEW_NAMESPACES, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}
    profile["syscalls"].append({"names": ["clone", "unshare"], "action": "SCMP_ACT_ALLOW", "args": [plain]})
    return msgspec.json.encode(profile)


def of_docker(plan: Plan, program: Program, image: Image, door: Path | None) -> dict[str, Any]:
    """Docker has no user namespace for one container: nothing may be done there but compute, answer, and write a little to memory."""
    bounds = bounds_of(plan, program)
    host = {
        "NetworkMode": "none",
        "ReadonlyRootfs": True,
        "Tmpfs": {"/tmp": "size=64m,mode=1777"} | dict.fromkeys(image.volumes, "size=16m"),
        "Mounts": [{"Type": "bind", "Source": str(door), "Target": DOOR, "ReadOnly": True}] if door else [],
        "CapDrop": ["ALL"],
        "SecurityOpt": ["no-new-privileges"],
        "Sysctls": {"net.ipv4.ip_unprivileged_port_start": "0"},
        "Memory": int(bounds.get("memory_bytes", 0)),
        "MemorySwap": int(bounds.get("memory_bytes", 0)),
        "NanoCpus": round(bounds.get("cpus", 0) * 1e9),
        "PidsLimit": int(bounds.get("processes", 0)),
        "Ulimits": [{"Name": name, "Soft": soft, "Hard": hard} for name, soft, hard in _ulimits(program)],
        "LogConfig": {"Type": "none"},
        "Init": plan.abilities.has_init,
    }
    return {
        "Image": image.id,
        "Cmd": program.command or None,
        "Env": [f"{name}={text}" for name, text in _variables(plan, program).items()],
        "Labels": {LABEL: plan.spec.replica},
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": host,
    }
