"""The container environment: images that arrive as objects, run by the computer's Podman, or one at a time by Docker.

A replica is a household (`household/`): containers with a writable root and the usual capabilities, inside a user namespace, in a
network that leads nowhere. It is a process of the process environment that runs `household/container_runner.py`, so that listener, log and
recovery are the same as for any program; the containers themselves are found by their label whatever happened to that process.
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
"""At the same time in one container, besides the one that checks its health."""
REMOVE_AGAIN_S: Final = 0.5
REMOVE_FOR_S: Final = 60.0
"""An engine that is away is waited for so long before a replica is given up with what may be left of it."""
CHECK_PAUSE_S: Final = 2.0
"""Between two checks at least: each makes the engine start programs, of which Podman leaves two waiting for five minutes."""
SECRETS_KEPT: Final = (
    "the container engine keeps the variables of a container, secrets too, in files of its own while the container exists,"
    " and in its database perhaps for longer"
)
"""Its API has no other way to give a program of any image variables."""
FOLLOWER_S: Final = 20.0
"""A start is answered when its follower listens, or after so long."""
CLEARING_S: Final = 30.0
"""What a runner gets to end in, once its containers are killed."""
RUNNER_LIMITS: Final = Limits(0, 1 << 30, 0)
"""Of the runner and the follower, which reads what strangers wrote."""
OPEN_FILES: Final = 262_144
"""Of the runner, and so the most that a container's `ulimits` can ask for: search engines do not start with few."""


class ContainerReplica:
    """The containers of one replica, and the process that speaks for them."""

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
            bounds.pop("cpus", None)  # It holds for each of them, not for their sum.
        self.limits_enforced = tuple(name for name in limits if name in bounds)
        self._inner = inner
        self._spec = spec
        self._place = place
        self._engine = engine
        self._commands = 0
        """How many run now because somebody asked for them."""
        self._checked_s = -CHECK_PAUSE_S

    async def until_laid(self) -> None:
        while not read_report(self._place.path).laid:  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(RETRY_S)

    async def until_listening(self) -> None:
        """And until all of its containers are healthy, or have done what they are for."""
        while not read_report(self._place.path).ready:  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(RETRY_S)

    async def until_exit(self) -> Exit:
        exit = await self._inner.until_exit()
        await self._remove()
        told = read_report(self._place.path).exit
        return exit if told is None or exit.reason == "stopped" else told

    async def _remove(self) -> None:
        """An engine that is away for a while, as for an update, removes it when it is back; meanwhile it has not ended."""
        until_s = time.monotonic() + REMOVE_FOR_S
        while True:
            try:
                await asyncio.to_thread(_clear, self._engine, self._place)
                return
            except EnvironmentFault as error:
                if time.monotonic() > until_s:
                    complain(f"cannot remove the container of {self._spec.replica}: {error.message}")
                    return
            await asyncio.sleep(REMOVE_AGAIN_S)

    async def signal(self, signal: ReplicaSignal) -> None:
        await self._inner.signal(signal)

    async def stop(self, signal: StopSignal, grace_s: float) -> None:
        """The grace is the containers': their runner stays until the last of what they wrote is sent."""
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
        """Inside the container, by the engine."""
        if self._commands >= COMMANDS_MAX:
            raise fault("exec_failed", f"{COMMANDS_MAX} commands run in it already.", retryable=True)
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
            raise fault("exec_failed", f"It has no container {program}, but {', '.join(names)}.")
        return container_name(self._spec.replica, program or first_program(self._spec))

    async def check_problem(self) -> str:
        """What the runner found of a household; the service's own command runs inside the container, now."""
        check = self._spec.specification.health
        if not check.command:
            return read_report(self._place.path).problem
        await asyncio.sleep(self._checked_s + CHECK_PAUSE_S - time.monotonic())
        try:
            return (await check_by_command(self._engine, self._container(), check))[0]
        except EnvironmentFault as error:
            return f"the command that checks it could not be run: {error.message}"
        finally:
            self._checked_s = time.monotonic()

    def why_not_listening(self) -> str:
        return read_report(self._place.path).problem

    def stats(self) -> ReplicaStats:
        pids = members(first.pid for first in read_report(self._place.path).firsts.values() if first.lives())
        seconds, memory_bytes = 0.0, 0
        for pid in pids:
            with suppress(psutil.Error):  # It has ended.
                process = psutil.Process(pid)
                seconds += sum(process.cpu_times()[:4])
                memory_bytes += process.memory_full_info().pss
        return ReplicaStats(
            replica=self._spec.replica, cpu_seconds=seconds, memory_bytes=memory_bytes, processes=len(pids)
        )


def _clear(engine: Engine, place: Place) -> None:
    """Remove what the runner has left. Raises `EnvironmentFault`."""
    report = read_report(place.path)
    shutil.rmtree(in_memory(place.path.name), ignore_errors=True)  # Whoever came first has done so.
    if report.cleared:
        return
    for first in report.firsts.values():
        kill(first)
    for freezer in report.freezers:
        set_frozen(Path(freezer), False)
    for container in engine.containers(place.path.name):
        engine.remove(container)


def ways_of(spec: ReplicaSpec) -> list[tuple[str, dict[str, str]]]:
    """For each way out the line that it begins with, and the variables that tell of it, with {} for its port."""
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
    """Runs containers; see `Driver`."""

    def __init__(self, instance: str, folder: RuntimeFolder) -> None:
        """Raises `EnvironmentFault` where there is no engine."""
        if sys.platform != "linux":
            raise fault("not_supported", "The container environment runs on Linux only so far.")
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
                        "description": "instead of the image's",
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
            text = "Docker cannot give the containers of a Compose file a user namespace of their own."
            raise fault("not_supported", text, "Install Podman beside it.")
        for program, _ in programs_of(spec):
            check_words((*(program.entrypoint or ()), *program.command), program.env)

    async def prepare(self, artifact: str) -> AsyncIterator[PrepareProgress]:
        """Give the images to the engine: the folder is one, or has some near its top."""
        root = check_artifact(artifact)
        found = (path.parent for depth in range(3) for path in root.glob("*/" * depth + MANIFEST))
        folders = [folder for folder in found if (folder / "blobs").is_dir() and folder.resolve() == folder]
        for folder in folders[:PROGRAMS_MAX] or [root]:
            await self._load(read_image(folder))
        async for progress in count_artifact(artifact):
            yield progress

    async def _load(self, image: Image) -> None:
        # One at a time: two of the same image would fill the disk twice.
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
        # In a file, since it may be longer than a variable can be; in memory, since it has secrets.
        path = private_folder(in_memory(spec.replica)) / "plan.json"
        try:
            path.write_bytes(msgspec.json.encode(plan))
            limits = RUNNER_LIMITS if spec.kept else Limits(0, 0, 0)
            inner = runner_spec(
                spec, "colla.environments.household.container_runner", {CONFIG_VARIABLE: str(path)}, limits
            )
            runner = await self._processes.launch(inner, place)
            with suppress(TimeoutError):  # Then the node asks again, or hears how the runner ended.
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
            complain(f"cannot remove the container of {place.path.name}: {error.message}")

    async def close(self) -> None:
        """The process that served the engine's API for us ends too; an engine of the owner's goes on."""
        await asyncio.to_thread(end_service, self._folder)

    def logs(self, place: Place, after: int) -> list[LogLine]:
        return self._processes.logs(place, after)
