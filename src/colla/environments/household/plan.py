"""Validates a pod's specification and builds the requests that create its containers.

Invariant: a specification is untrusted. None of its paths may lead outside the service's artifact or volumes,
and capabilities are granted only inside a user namespace.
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
"""The name of the container in a pod that consists of a single image."""
FIRST_ID: Final = 0x7000_0000
"""The host uid of container root if the agent runs as root.

Its range is unassigned (systemd.io/UIDS-GIDS).
"""
IDS: Final = 1 << 20
NETWORKS_MAX: Final = 32
OOM_SCORE: Final = 500
"""Makes the OOM killer prefer a container to its runner and to the owner's own programs."""
ULIMITS: Final = {"nofile": (65536, 65536), "nproc": (16384, 16384), "core": (0, 0)}
"""These are set explicitly, because Podman's defaults exceed what an unprivileged user may set."""
NEW_NAMESPACES: Final = 0x7E02_0000
"""The flags of clone(2) that create namespaces."""
DOOR: Final = "/run/colla-group"
"""The directory with the workload API socket inside a container. It is the same as in the sandbox."""
DOOR_SOCKET: Final = "group.sock"
WAYS_PORT: Final = 42_001
"""The loopback port of the first outbound route in each container. Further routes count up from it."""
REPORT: Final = "household.json"
CONFIG_VARIABLE: Final = "COLLA_RUNNER"
"""The environment variable that holds the path of the runner's `PodPlan`."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration that the container driver passes to the pod runner."""

    spec: ReplicaSpec
    engine: str
    abilities: Abilities
    engine_variables: dict[str, str]
    """The environment variables with which the `podman` command finds the same storage as its API service."""
    place: str
    endpoint: str
    told: dict[str, str]
    """The variables that announce the workload API and the outbound routes to every container."""
    written_bytes_max: int
    way_lines: tuple[str, ...]
    """The line that opens each outbound route's connections, in the order of the routes' ports."""


class Report(msgspec.Struct):
    """The pod's status, which the runner writes to a file in the replica's directory for the driver."""

    laid: bool = False
    ready: bool = False
    problem: str = "its containers are being created"
    """What the pod is waiting for or which container is unhealthy, or "" if all is well."""
    firsts: dict[str, Identity] = {}
    """The init process of each running container, by container name."""
    freezers: list[str] = []
    """The cgroup freezer files that must be thawed if the runner is killed."""
    exit: Exit | None = None
    cleared: bool = False
    """Whether all containers have been removed from the engine."""


def read_report(place: Path) -> Report:
    """Read the pod's current report from the replica's directory, or return an initial one."""
    try:
        return msgspec.json.decode((place / REPORT).read_bytes(), type=Report)
    # The report is not written yet, or was lost in a power failure.
    except (FileNotFoundError, msgspec.DecodeError):
        return Report()


def in_memory(replica: str) -> Path:
    """Return the replica's directory in /dev/shm for files that contain secrets."""
    return Path(f"/dev/shm/colla-replica-{replica}")


def ports_of(spec: ReplicaSpec) -> tuple[Port, ...]:
    """Return the ports that the pod exposes. A single image has one default port."""
    return spec.specification.ports if spec.specification.programs else (Port(ALONE),)


def front_door(spec: ReplicaSpec) -> Port | None:
    """Return the port behind the replica's endpoint: the first that is not UDP. A pod of workers has none."""
    return next((port for port in ports_of(spec) if port.protocol != "udp"), None)


def first_program(spec: ReplicaSpec) -> str:
    """Return the name of the container to use when none is specified: the primary port's, or the first."""
    door = front_door(spec)
    return door.program if door else spec.specification.programs[0].name


def programs_of(spec: ReplicaSpec) -> list[tuple[Program, Image]]:
    """Return the pod's validated containers and images in dependency order.

    Secrets are substituted, and each image's defaults are applied.

    Raises:
        EnvironmentCallError: The specification or an image is invalid.
    """
    artifact = check_artifact(spec.artifact)
    said = spec.specification.programs or (_alone(spec, read_image(artifact)),)
    programs = {program.name: program for program in said}
    waits = {one.name: [*one.after, *filter(None, [one.network_of])] for one in said}
    named = [
        *(name for names in waits.values() for name in names),
        *(port.program for port in ports_of(spec)),
    ]
    if missing := [name for name in named if name not in programs]:
        raise _refused(f"The service refers to a container {missing[0]}, which it does not define")
    if len(programs) < len(said) or len({name for one in said for name in one.networks}) > NETWORKS_MAX:
        raise _refused(f"The service has two containers with the same name, or more than {NETWORKS_MAX} networks")
    try:
        order = list(graphlib.TopologicalSorter(waits).static_order())
    except graphlib.CycleError as error:
        raise _refused(f"The service's containers have a dependency cycle: {', '.join(error.args[1])}") from None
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
        raise fault("port_malformed", f"PORT={port!r} is not a valid port.", "Use a number from 1 to 65535.")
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
    """Return the container paths that a single image persists besides the volumes that it declares."""
    keeps = spec.specification.keeps
    return [f"/{place_of(folder)}" for folder in keeps.folders if folder != VOLUMES] if keeps else []


def volume_name(program: str, target: str) -> str:
    """Return the name of a container's anonymous volume, which is the same on every node and version."""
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
        wrong.append(f"{program.workdir} as its working directory")
    for mount in program.mounts:
        if mount.target == "/" or is_of_the_kernel(mount.target):
            wrong.append(f"a mount at {mount.target}")
        if mount.kind == "volume" and {"", ".", ".."} & set(mount.source.split("/")):
            wrong.append(f"a volume called {mount.source!r}")
        within(artifact, mount.source if mount.kind == "content" else mount.seed)
    if program.network_of and has_part_of_volume(program):
        wrong.append("both a volume subpath and another container's network")
    for address in program.extra_hosts.values():
        try:
            ipaddress.ip_address(address)
        except ValueError:
            wrong.append(f"{address!r} as an address")
    if wrong:
        raise _refused(f"The container {program.name} cannot have {', '.join(wrong)}")
    stop_signal(program)


def has_part_of_volume(program: Program) -> bool:
    """Return whether the container mounts a subdirectory of a volume.

    Such a mount is made only while no container runs, since one could replace it with a symlink
    (CVE-2017-1002101).
    """
    return any(mount.kind == "volume" and "/" in mount.source for mount in program.mounts)


def within(artifact: Path, path: str) -> Path:
    """Resolve a path in the artifact. Raises `EnvironmentCallError` if it is missing or leads outside."""
    found = Path(os.path.realpath(artifact / path.replace("\0", "?")))
    if not found.is_relative_to(artifact) or not found.exists():
        raise _refused(f"{path[:100]!r} is not among the service's files")
    return found


def stop_signal(program: Program) -> int:
    """Return the number of the signal that stops the container. Raises `EnvironmentCallError` if invalid."""
    name, _, more = (program.stop_signal.upper().removeprefix("SIG") or "TERM").partition("+")
    number = int(name) if name.isdecimal() else signal.Signals.__members__.get(f"SIG{name}", 0)
    number += int(more) if more.isdecimal() else 0
    if not 0 < number < signal.NSIG:
        raise _refused(f"The stop signal {program.stop_signal[:20]} of the container {program.name} is not a valid signal")
    return number


def _refused(why: str) -> Exception:
    return fault("pod_malformed", f"{why}.", "Change its Compose file, and deploy again.")


# -- requests to the engine --


def bounds_of(plan: Plan, program: Program) -> dict[LimitName, float]:
    """Return a container's enforceable limits: its own, capped by the service's and the contributed CPUs."""
    every = [plan.spec.specification.limits.bounds, program.limits.bounds]
    if 0 < plan.spec.cpus_given < (os.cpu_count() or 1):
        every.append({"cpus": max(plan.spec.cpus_given, 0.01)})
    said = {name: [bounds[name] for bounds in every if name in bounds] for name in plan.abilities.limits}
    return {name: min(values) for name, values in said.items() if values}


def _variables(plan: Plan, program: Program) -> dict[str, str]:
    ours = {"COLLA_SERVICE": plan.spec.specification.name, "COLLA_REPLICA": plan.spec.replica}
    return ours | program.env | plan.told


def _ulimits(program: Program) -> list[tuple[str, int, int]]:
    """Return the container's ulimits as (name, soft, hard), capped by this process's hard limits."""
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
    """Build the body of Podman's request to create a container. The runner adds the network afterward.

    A `root_host_id` of 0 means rootless Podman, which already runs in a user namespace.
    """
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
        # Many images listen on port 80 as an unprivileged user.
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
        # Podman would grant added capabilities to any user, whereas Docker grants them only to root.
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
    """Return whether a `USER[:GROUP]` string means root."""
    return user.partition(":")[0] in ("", "0", "root")


def without_namespaces(system_calls: bytes) -> bytes:
    """Return Podman's seccomp profile (JSON), changed to forbid creating namespaces, as Docker's does.

    In its own namespace a program has all capabilities and reaches much more of the kernel. Unlisted calls
    fail with ENOSYS, so libraries fall back from clone3 to clone.
    """
    profile = msgspec.json.decode(system_calls)
    for rule in profile["syscalls"]:
        rule["names"] = [
            name for name in rule["names"] if name not in ("clone", "clone3", "unshare", "keyctl")
        ]
    plain = {"index": 0, "value": NEW_NAMESPACES, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}
    profile["syscalls"].append({"names": ["clone", "unshare"], "action": "SCMP_ACT_ALLOW", "args": [plain]})
    return msgspec.json.encode(profile)


def of_docker(plan: Plan, program: Program, image: Image, door: Path | None) -> dict[str, Any]:
    """Build the body of Docker's request to create a container.

    Docker has no per-container user namespace, so the container gets no capabilities, no network, a read-only
    root and a small tmpfs.
    """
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
