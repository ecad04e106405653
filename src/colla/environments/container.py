"""The container environment: runs images from the object store with Podman, or single images with Docker.

A replica is a pod (see `pod`). Its containers have a writable root and the usual capabilities, inside a user
namespace and an isolated network. The pod runner is itself a replica of the process environment, so the
listener, log and recovery work as for any program. Containers carry a label, so they can be found whatever
happens to the runner.
"""

from __future__ import annotations

import asyncio
import codecs
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from colla.environments.bridge.escort import LAST_BATCH_S_MAX
from colla.environments.container_engine import (
    Engine,
    check_by_command,
    container_name,
    end_service,
    find_engine,
    run_command,
)
from colla.environments.container_image import MANIFEST, Image, read_image
from colla.environments.household.inner_network import PREFIX, names_of
from colla.environments.household.mounts import WRITTEN_BYTES_MAX
from colla.environments.household.plan import (
    CONFIG_VARIABLE,
    DOOR,
    DOOR_SOCKET,
    WAYS_PORT,
    Plan,
    first_program,
    in_memory,
    programs_of,
    read_report,
)
from colla.environments.household.processes import members, set_frozen
from colla.environments.process import HERE, PROXY, ProcessDriver, ProcessReplica, check_words, runner_spec
from colla.environments.program import make_builtin_info
from colla.environments.protocol import (
    SOCKET_VARIABLE,
    TOKEN_VARIABLE,
    USES_VARIABLE,
    EnvironmentFault,
    ExecOutput,
    ExecRequest,
    Exit,
    LogLine,
    PrepareProgress,
    ReplicaSignal,
    ReplicaSpec,
    ReplicaStats,
    StopSignal,
)
from colla.environments.runtime import (
    Place,
    RuntimeFolder,
    check_artifact,
    complain,
    count_artifact,
    fault,
    kill,
    private_folder,
    remove_tree,
)
from colla.environments.sandbox import bombs
from colla.model.service import OUTGOING_USE, PROGRAMS_MAX, LimitName, Limits

RETRY_S: Final = 0.05
COMMANDS_MAX: Final = 4
"""The most concurrent exec commands per replica, not counting the health check."""
REMOVE_AGAIN_S: Final = 0.5
REMOVE_FOR_S: Final = 60.0
"""How long removal is retried while the engine is unavailable, before leftover containers are abandoned."""
CHECK_PAUSE_S: Final = 2.0
"""The minimum time between health checks. For each one, Podman leaves two processes for five minutes."""
SECRETS_KEPT: Final = (
    "the container engine stores a container's environment variables, including secrets, in its own files while the container exists, and possibly longer in its database"
)
"""The engine's API offers no other way to pass variables to an arbitrary image."""
FOLLOWER_S: Final = 20.0
"""The longest time that a start waits for the capture sidecar to listen."""
CLEARING_S: Final = 30.0
"""How long the pod runner may take to exit after its containers are killed."""
RUNNER_LIMITS: Final = Limits(0, 1 << 30, 0)
"""The resource limits of the pod runner and the capture sidecar, which reads untrusted data."""
OPEN_FILES: Final = 262_144
"""The runner's open file limit, which caps the containers' `ulimits`. Search engines need a high one."""


class ContainerReplica:
    """A running replica of the container environment: its containers and their pod runner process."""

    def __init__(
        self,
        inner: ProcessReplica,
        spec: ReplicaSpec,
        place: Place,
        engine: Engine,
        limits: tuple[LimitName, ...],
    ) -> None:
        self.handle = inner.handle
        bounds = spec.specification.limits.bounds
        if len(spec.specification.programs) > 1:
            bounds.pop("cpus", None)  # The CPU limit applies to each container, not to their sum.
        self.limits_enforced = tuple(name for name in limits if name in bounds)
        self._inner = inner
        self._spec = spec
        self._place = place
        self._engine = engine
        self._commands = 0
        """The number of exec commands that are running."""
        self._checked_s = -CHECK_PAUSE_S

    async def until_laid(self) -> None:
        while not read_report(self._place.path).laid:  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(RETRY_S)

    async def until_listening(self) -> None:
        """Wait until the pod listens and all its containers are healthy or have completed."""
        while not read_report(self._place.path).ready:  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(RETRY_S)

    async def until_exit(self) -> Exit:
        exit = await self._inner.until_exit()
        await self._remove()
        told = read_report(self._place.path).exit
        return exit if told is None or exit.reason == "stopped" else told

    async def _remove(self) -> None:
        """Remove the containers, retrying while the engine is unavailable (for example, during an update)."""
        until_s = time.monotonic() + REMOVE_FOR_S
        while True:
            try:
                await asyncio.to_thread(_clear, self._engine, self._place)
                return
            except EnvironmentFault as error:
                if time.monotonic() > until_s:
                    complain(f"cannot remove the containers of replica {self._spec.replica}: {error.message}")
                    return
            await asyncio.sleep(REMOVE_AGAIN_S)

    async def signal(self, signal: ReplicaSignal) -> None:
        await self._inner.signal(signal)

    async def stop(self, signal: StopSignal, grace_s: float) -> None:
        """Stop the pod. The grace period applies to the containers; the runner stays to send the
        final batch.
        """
        more_s = CLEARING_S + (LAST_BATCH_S_MAX if self._spec.kept else 0.0)
        stopping = asyncio.create_task(self._inner.stop(signal, grace_s + more_s))
        await asyncio.wait([stopping], timeout=grace_s)
        while not stopping.done():
            for first in read_report(self._place.path).firsts.values():
                kill(first)
            await asyncio.wait([stopping], timeout=REMOVE_AGAIN_S)
        await stopping
        await self._remove()

    async def exec(self, request: ExecRequest) -> AsyncIterator[ExecOutput]:
        """Run a command inside a container through the engine, and yield its output and exit code."""
        if self._commands >= COMMANDS_MAX:
            raise fault("exec_failed", f"The replica is already running {COMMANDS_MAX} commands. Try again when one has finished.", retryable=True)
        container = self._container(request.program)
        self._commands += 1
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        running = run_command(self._engine, container, request.command, request.timeout_s)
        try:
            async with aclosing(running):
                async for piece in running:
                    if isinstance(piece, int):
                        yield ExecOutput(text=decoder.decode(b"", final=True), code=piece)
                    elif text := decoder.decode(piece):
                        yield ExecOutput(text=text)
        finally:
            self._commands -= 1

    def _container(self, program: str = "") -> str:
        names = [one.name for one in self._spec.specification.programs] or [first_program(self._spec)]
        if program and program not in names:
            raise fault("exec_failed", f"The replica has no container named {program}. Its containers are: {', '.join(names)}.")
        return container_name(self._spec.replica, program or first_program(self._spec))

    async def check_problem(self) -> str:
        """Return why the pod is unhealthy, or "". A service-level check command is run in the
        container now.
        """
        check = self._spec.specification.health
        if not check.command:
            return read_report(self._place.path).problem
        await asyncio.sleep(self._checked_s + CHECK_PAUSE_S - time.monotonic())
        try:
            return (await check_by_command(self._engine, self._container(), check))[0]
        except EnvironmentFault as error:
            return f"the health check command could not be run: {error.message}"
        finally:
            self._checked_s = time.monotonic()

    def why_not_listening(self) -> str:
        return read_report(self._place.path).problem

    def stats(self) -> ReplicaStats:
        pids = members(first.pid for first in read_report(self._place.path).firsts.values() if first.lives())
        seconds, memory_bytes = 0.0, 0
        for pid in pids:
            with suppress(psutil.Error):  # The process has exited.
                process = psutil.Process(pid)
                seconds += sum(process.cpu_times()[:4])
                memory_bytes += process.memory_full_info().pss
        return ReplicaStats(
            replica=self._spec.replica, cpu_seconds=seconds, memory_bytes=memory_bytes, processes=len(pids)
        )


def _clear(engine: Engine, place: Place) -> None:
    """Kill and remove the containers that the pod runner left behind. Raises `EnvironmentCallError`."""
    report = read_report(place.path)
    shutil.rmtree(in_memory(place.path.name), ignore_errors=True)  # The directory may already be gone.
    if report.cleared:
        return
    for first in report.firsts.values():
        kill(first)
    for freezer in report.freezers:
        set_frozen(Path(freezer), False)
    for container in engine.containers(place.path.name):
        engine.remove(container)


def ways_of(spec: ReplicaSpec) -> list[tuple[str, dict[str, str]]]:
    """Return the replica's routes to other services and to the egress proxy.

    Returns:
        For each route, the line that opens a connection to the node, and the environment variables that
        announce the route, with `{}` in place of its port.
    """
    if spec.group is None or not spec.group.ways:
        return []
    ways = [
        (name, {USES_VARIABLE + name.upper().replace("-", "_"): HERE})
        for name in spec.specification.services_used
    ]
    if spec.specification.outgoing:
        near = [name for program in spec.specification.programs for name in names_of(program)]
        direct = ",".join([PROXY["NO_PROXY"], *near, f"{PREFIX}.0.0/16"])
        ways.append((OUTGOING_USE, PROXY | {"NO_PROXY": direct, "no_proxy": direct}))
    return [(f"{spec.group.token} {name}\n", variables) for name, variables in ways]


class ContainerDriver:
    """The `EnvironmentDriver` that runs containers with Podman or Docker."""

    def __init__(self, instance: str, folder: RuntimeFolder) -> None:
        """Find the container engine. Raises `EnvironmentCallError` if there is none."""
        if sys.platform != "linux":
            raise fault("not_supported", "The container environment is supported only on Linux.")
        self._processes = ProcessDriver(instance, folder, "none", OPEN_FILES)
        self._folder = folder
        self._engine = find_engine(folder)
        self._abilities = self._engine.abilities()
        self._loading = asyncio.Lock()
        self.info = make_builtin_info(
            kind="container",
            instance=instance,
            config_schema={
                "type": "object",
                "properties": {
                    "command": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "overrides the image's command",
                    },
                    "env": {"type": "object", "additionalProperties": {"type": "string"}},
                },
            },
            isolation="container",
            network_modes=("isolated",),
            limits_enforced=self._abilities.limits,
            capabilities=("prepare", "recover", "logs", "stats", "signal", "secrets", "check_command", "exec")
            + (("capture",) if self._abilities.is_podman else ()),
            not_contained=bombs(self._abilities.limits),
            secrets_kept=SECRETS_KEPT,
        )

    def check(self, spec: ReplicaSpec, allow_unsandboxed: bool) -> None:
        if spec.specification.programs and not self._abilities.is_podman:
            text = "Compose apps cannot run on Docker, which cannot give their containers a private user namespace."
            raise fault("not_supported", text, "Install Podman on this node.")
        for program, _ in programs_of(spec):
            check_words((*(program.entrypoint or ()), *program.command), program.env)

    async def prepare(self, artifact: str) -> AsyncIterator[PrepareProgress]:
        """Load the artifact's images into the engine.

        The artifact is an image, or has images near its root.
        """
        root = check_artifact(artifact)
        found = (path.parent for depth in range(3) for path in root.glob("*/" * depth + MANIFEST))
        folders = [folder for folder in found if (folder / "blobs").is_dir() and folder.resolve() == folder]
        for folder in folders[:PROGRAMS_MAX] or [root]:
            await self._load(read_image(folder))
        async for progress in count_artifact(artifact):
            yield progress

    async def _load(self, image: Image) -> None:
        # Load one image at a time, because two loads of the same image would use twice the disk space.
        async with self._loading:
            await asyncio.to_thread(self._engine.load, image, self._folder.path)

    async def launch(self, spec: ReplicaSpec, place: Place) -> ContainerReplica:
        for image in {image.id: image for _, image in programs_of(spec)}.values():
            await self._load(image)
        told = {}
        if spec.group is not None:
            told = {SOCKET_VARIABLE: f"{DOOR}/{DOOR_SOCKET}", TOKEN_VARIABLE: spec.group.token}
        ways = ways_of(spec)
        for number, (_, variables) in enumerate(ways, WAYS_PORT):
            told |= {name: text.format(number) for name, text in variables.items()}
        plan = Plan(
            spec=spec,
            engine=self._engine.url,
            abilities=self._abilities,
            engine_variables=dict(os.environ),
            place=str(place.path),
            endpoint=str(place.endpoint),
            told=told,
            written_bytes_max=WRITTEN_BYTES_MAX,
            way_lines=tuple(line for line, _ in ways),
        )
        # The plan may be too long for a variable and contains secrets, so it goes in a file in memory.
        path = private_folder(in_memory(spec.replica)) / "plan.json"
        try:
            path.write_bytes(msgspec.json.encode(plan))
            limits = RUNNER_LIMITS if spec.kept else Limits(0, 0, 0)
            inner = runner_spec(
                spec, "colla.environments.household.container_runner", {CONFIG_VARIABLE: str(path)}, limits
            )
            runner = await self._processes.launch(inner, place)
            with suppress(TimeoutError):  # The node retries, or learns how the runner exited.
                async with asyncio.timeout(FOLLOWER_S):
                    while spec.kept and not place.follower.exists():  # noqa: ASYNC110 - another process makes it
                        await asyncio.sleep(RETRY_S)
            return self._replica(runner, spec, place)
        except BaseException:
            remove_tree(path.parent)
            raise

    def _replica(self, inner: ProcessReplica, spec: ReplicaSpec, place: Place) -> ContainerReplica:
        return ContainerReplica(inner, spec, place, self._engine, self._abilities.limits)

    async def adopt(self, spec: ReplicaSpec, place: Place, handle: str) -> ContainerReplica | None:
        found = await self._processes.adopt(msgspec.structs.replace(spec, kept=""), place, handle)
        return None if found is None else self._replica(found, spec, place)

    async def abandon(self, place: Place) -> None:
        await self._processes.abandon(place)
        try:
            await asyncio.to_thread(_clear, self._engine, place)
        except EnvironmentFault as error:
            complain(f"cannot remove the containers of replica {place.path.name}: {error.message}")

    async def close(self) -> None:
        """Stop the Podman API service that this driver started, if any.

        The owner's own engine keeps running.
        """
        await asyncio.to_thread(end_service, self._folder)

    def logs(self, place: Place, after: int) -> list[LogLine]:
        return self._processes.logs(place, after)
