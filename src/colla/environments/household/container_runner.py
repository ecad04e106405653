"""The pod runner: the process that starts a replica's containers in order, proxies for them, and stops them.

It runs under the process environment's shim, which owns the listener, the log and recovery. Startup proceeds
in this order: the volume is materialized, all containers are created, empty volumes are seeded, each
container gets its mounts and address, and only then does the first program start.

A container that exits is restarted according to its `restart` policy. The replica ends when an essential
container fails permanently, when the container behind the endpoint has finished, or when all containers have.
Failures do not count while other containers are still starting, because many programs simply exit until their
database responds.
"""

from __future__ import annotations

import asyncio
import functools
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from colla.atomic_file import write_atomically
from colla.environments.bridge.changes import READY, place_of
from colla.environments.bridge.escort import Escort, Kept
from colla.environments.bridge.freezer import Freezer
from colla.environments.container_engine import (
    LIBPOD,
    SIGNALS,
    Engine,
    check_by_command,
    container_name,
    open_stream,
    pieces,
)
from colla.environments.container_image import Image
from colla.environments.household import inner_network, jail, mounts, plan, processes
from colla.environments.protocol import EnvironmentFault, Exit
from colla.environments.runtime import (
    Identity,
    Place,
    complain,
    fault,
    listen_on,
    private_folder,
    until_ended,
)
from colla.model.service import VOLUMES, Condition, HealthCheck, Keeps, Port, Program

LISTENER: Final = 3
"""The descriptor of the inherited listening socket (systemd's LISTEN_FDS)."""
PASSED_ON: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
POLL_S: Final = 0.1
"""The polling interval. No event signals that a program listens or that the engine has noticed an exit."""
LINE_BYTES_MAX: Final = 8000
LAST_WORDS_S: Final = 2.0
"""How long to wait for a container's remaining output after it exits."""
FAILURES_MAX: Final = 3
"""The number of consecutive failures, each within `STARTUP_WINDOW_S` of its start, that is permanent."""
COMING_UP_S: Final = 60.0
RESTART_S_MAX: Final = 5.0
USUAL_PORT_S: Final = 10.0
"""How long a program is expected at a port that its image exposes, before other ports are accepted."""
CHECK_SOON_S, CHECK_HEALTHY_S = 2.0, 30.0
"""The minimum time between health checks. For each one, Podman leaves two processes for five minutes."""
WATCH_S: Final = 1.0
UNMEASURED_S_MAX: Final = 60.0
FILLING_SHARE: Final = 1 / 32
"""Disk usage is rescanned when free space has dropped by this fraction of the write quota."""
NO_IDS: Final = "This node's user has no subordinate user IDs, which images that switch users need. Install `uidmap` and check /etc/subuid."


class Container:
    """One container of a pod, across all of its restarts."""

    def __init__(self, house: Household, program: Program, image: Image) -> None:
        self.house, self.program, self.image = house, program, image
        self.name = container_name(house.spec.replica, program.name)
        self.first: Identity | None = None
        """The container's init process, from the creation of its namespaces until it exits."""
        self.inside: inner_network.Inside | None = None
        self.groups: processes.Groups | None = None
        self.written: Path | None = None
        """The host directory in which the engine stores writes to the container's root file system."""
        self.reached: set[Condition] = set()
        self.running = self.over = False
        self.problem = "has not started"
        self.code = 0
        self.began_s = 0.0
        self.listens: dict[Port, tuple[str, int]] = {}
        self._last_line = ""
        self._output: asyncio.Task[None] | None = None
        self._held = ExitStack()

    async def _call(self, method: str, what: str) -> Any:
        return await asyncio.to_thread(self.house.engine.call, method, f"/containers/{self.name}/{what}")

    async def wire(self) -> None:
        """Attach to the container's output, and connect it to the pod's network.

        On attach, Podman creates the namespaces and mounts but does not run the program yet. Docker has to
        start it first.
        """
        house = self.house
        try:
            reader, writer = await open_stream(
                house.engine.url, f"/containers/{self.name}/attach?stream=1&stdout=1&stderr=1"
            )
        except EnvironmentFault as error:
            raise fault(error.code, f"{self.program.name}: {error.message}") from None
        self._held.callback(writer.close)
        self._output = house.spawn(self._copy_output(reader))
        if not house.plan.abilities.is_podman:
            await self._call("POST", "start")
        about = await self._call("GET", "json")
        self.first = Identity.of(about["State"]["Pid"])
        if self.first is None:
            return
        self.groups = processes.Groups(self.first.pid, about["Id"])
        house.tell()
        if house.plan.abilities.is_podman and house.first_id:
            processes.open_up_streams(self.first.pid)
        if house.plan.abilities.is_podman and self.written is None:
            upper = (about["GraphDriver"]["Data"] or {}).get("UpperDir")
            self.written = Path(upper) if upper else await asyncio.to_thread(house.root_of, self.program.name)
            if not upper:
                size_bytes = await asyncio.to_thread(mounts.size_of, [self.written], sys.maxsize)
                house.written_bytes_max += size_bytes
        self.inside = inner_network.Inside(self.first.pid, house.addresses.of[self.program.name])
        self._held.callback(self.inside.close)
        if not self.program.network_of:
            self.inside.plug_in()
            if self.program.networks and 53 not in (
                *self.image.ports,
                *(port.number for port in house.ports),
            ):
                self.inside.serve_names(house.addresses.known_to(self.program))
            for port, way in enumerate(house.ways, plan.WAYS_PORT):
                await self.inside.serve(port, way)

    async def _copy_output(self, reader: asyncio.StreamReader) -> None:
        rests = {1: b"", 2: b""}
        async for stream, piece in pieces(reader, framed=not self.program.tty):
            *lines, rests[stream] = (rests[stream] + piece).split(b"\n")
            if len(rests[stream]) > LINE_BYTES_MAX:
                lines.append(rests[stream])
                rests[stream] = b""
            self._say(stream, lines)
        for stream, rest in rests.items():
            self._say(stream, [rest] if rest else [])

    def _say(self, stream: int, lines: list[bytes]) -> None:
        before = f"{self.program.name} | ".encode() if len(self.house.containers) > 1 else b""
        file = (sys.stdout if stream == 1 else sys.stderr).buffer
        file.write(b"".join(before + line.rstrip(b"\r") + b"\n" for line in lines))
        last = next((line for line in reversed(lines) if line.strip()), b"")
        self._last_line = last[:300].decode(errors="replace").strip() or self._last_line

    async def live(self) -> None:
        """Wait for the container's dependencies, then run and restart it until it has finished for good."""
        house, program = self.house, self.program
        awaited: dict[str, Condition] = {program.network_of: "started"} if program.network_of else {}
        for name, condition in (awaited | program.after).items():
            other = house.containers[name]
            self._now(f"is waiting for {name}" + ("" if other.program.essential else f" to be {condition}"))
            await house.until(functools.partial(other.has_decided, condition))
            if condition not in other.reached:
                raise fault("not_started", f"{program.name} depends on {name}. {other.exit().message}")
        failures, pause_s = 0, 0.25
        while not house.ending.is_set():
            excused = any(one.is_coming_up() for one in house.containers.values() if self._may_need(one))
            started_s = time.monotonic()
            exit = await self._run()
            if time.monotonic() - started_s > COMING_UP_S:
                failures, pause_s = 0, 0.25
            failures += bool(self.code) and not excused
            again = program.restart == "always" or (program.restart == "on-failure" and bool(self.code))
            counts = program.essential or self is house.front
            if not again or not self._restarts_alone() or (failures >= FAILURES_MAX and counts):
                self.over = True
                needed = self is house.front or all(one.over for one in house.containers.values())
                if needed or (counts and (again or self.code)):
                    house.end(exit)
                else:
                    self._now("")
                return
            if not house.ending.is_set():
                complain(f"{exit.message} Restarting it.")
                self._now(f"exited with code {self.code}" if self.code else "")
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RESTART_S_MAX if self.code and counts else COMING_UP_S)

    def _may_need(self, other: Container) -> bool:
        return other is not self and not other.waits_for(self.program.name)

    def waits_for(self, name: str) -> bool:
        """Return whether this container depends on the container `name`, directly or transitively."""
        behind = {name}
        for one in self.house.containers.values():
            if behind & {*one.program.after, one.program.network_of}:
                behind.add(one.program.name)
        return self.program.name in behind - {name}

    def _restarts_alone(self) -> bool:
        others = [one.program for one in self.house.containers.values() if one is not self]
        lends = any(one.network_of == self.program.name for one in others)
        return bool(others) and not lends and not plan.has_part_of_volume(self.program)

    def has_decided(self, condition: Condition) -> bool:
        """Return whether the container has reached `condition` or has finished without reaching it."""
        return condition in self.reached or self.over

    def is_unchecked_store(self) -> bool:
        """Return whether this looks like a database without a health check, so the pod should wait for its
        port.

        Until such a container listens, users would see errors. Workers, which never listen, are recognized by
        sharing their application's image.
        """
        alone = sum(one.image.id == self.image.id for one in self.house.containers.values()) == 1
        checked = self.program.health is not None and bool(self.program.health.command)
        return (
            alone
            and bool(self.image.volumes)
            and self.program.essential
            and not checked
            and self is not self.house.front
        )

    def is_coming_up(self) -> bool:
        """Return whether the container is still starting, so that failures of other containers are
        excused.
        """
        young = not self.began_s or time.monotonic() - self.began_s < COMING_UP_S
        silent = bool(self.image.ports) and not (self.inside and self.inside.listening(False))
        return young and not self.over and (bool(self.problem) or silent)

    async def _run(self) -> Exit:
        if self._output is None:
            await self.wire()
        self.running = True
        if self.house.plan.abilities.is_podman:
            await asyncio.to_thread(self.house.start, self)
        self.began_s = self.began_s or time.monotonic()
        self.reached.add("started")
        checking = self.house.spawn(self._check(self.program.health or HealthCheck()))
        if self.first is not None:
            # The engine's wait call uses a whole CPU core with Podman 4.3.
            await until_ended(self.first)
        checking.cancel()
        starved = self.groups is not None and self.groups.ran_out_of_memory()
        self.first, self.groups, self.inside, self.listens = None, None, None, {}
        self._now("has exited")
        while (found := (await self._call("GET", "json"))["State"])["Running"]:  # noqa: ASYNC110 - see POLL_S
            await asyncio.sleep(POLL_S)
        assert self._output is not None, "the container was attached"
        await asyncio.wait([self._output], timeout=LAST_WORDS_S)
        self._held.close()
        self._output, self.running, self.code = None, False, int(found["ExitCode"])
        if not self.code:
            self.reached.add("completed")
        self.house.tell()
        return self.exit(bool(self.code and (starved or found.get("OOMKilled"))))

    def exit(self, starved: bool = False) -> Exit:
        """Describe the container's last exit.

        In a pod of several, quote its last line, which is hard to find.
        """
        who, said = "It", ""
        if len(self.house.containers) > 1:
            who, said = (
                f"The container {self.program.name}",
                f' Its last log line was "{self._last_line}".' * bool(self._last_line),
            )
        if starved:
            return Exit(reason="out_of_memory", message=f"{who} needed more memory than its limit allows.")
        if self.code in SIGNALS:
            # Not every engine reports an out-of-memory kill.
            hint = ", possibly because it ran out of memory" if self.code - 128 == signal.SIGKILL else ""
            return Exit(
                reason="killed",
                signal=self.code - 128,
                message=f"{who} was killed by signal {self.code - 128}{hint}.",
            )
        message = f"{who} exited with code {self.code}.{said}{_ids_hint(self._last_line)}"
        return Exit(reason="exited", code=self.code, message=message)

    async def _check(self, check: HealthCheck) -> None:
        if not check.command:
            self.reached.add("healthy")
            self._now("")
            return
        self._now("is not healthy yet")
        # Databases pass their check during initialization, before they listen. Docker also waits one
        # interval.
        until_s = time.monotonic() + max(check.interval_s, USUAL_PORT_S) * bool(self.image.ports)
        while time.monotonic() < until_s and not (self.inside and self.inside.listening(False)):  # noqa: ASYNC110 - see POLL_S
            await asyncio.sleep(POLL_S)
        failures = 0
        while True:
            try:
                problem, said = await check_by_command(self.house.engine, self.name, check)
            except EnvironmentFault as error:
                problem, said = error.message.rstrip("."), ""
            failures = failures + 1 if problem else 0
            if not problem:
                self.reached.add("healthy")
                self._now("")
            elif self.problem or failures >= check.failures_max:
                self._now(f"is not healthy: {problem}" + (f" ({said})" if said else ""))
            pause_s = max(check.interval_s, CHECK_SOON_S if problem else CHECK_HEALTHY_S)
            await asyncio.sleep(CHECK_SOON_S if self.problem else pause_s)

    def _now(self, problem: str) -> None:
        self.problem = problem
        self.house.tell()

    def usual_ports(self, port: Port) -> list[int]:
        """Return the port numbers at which the container is expected to serve `port`, most likely first."""
        said = self.program.env.get("PORT", "")
        exposed = sorted(
            self.image.ports, key=lambda number: (number not in (80, 8080, 3000, 8000), number < 1024)
        )
        return [port.number] if port.number else [int(said)] if said.isdecimal() else exposed

    def find(self, port: Port) -> tuple[str, int] | None:
        """Return the address and port inside the container that serve `port`, or None if nothing
        listens yet.
        """
        if port not in self.listens and self.inside is not None and self.began_s:
            # A loopback-only listener may be a database that is initializing and has no password yet.
            found = self.inside.listening(port.protocol == "http" or not self.program.networks)
            usual = self.usual_ports(port)
            numbers = usual[:1]
            if not port.number and (not usual or time.monotonic() - self.began_s > USUAL_PORT_S):
                numbers = [*usual, *sorted(self.inside.listening(False)), *([] if usual else sorted(found))]
            if number := next((number for number in numbers if number in found), 0):
                if port.number or number in usual[:1] or not usual:
                    self.listens[port] = found[number], number
                return found[number], number
        return self.listens.get(port)

    def send(self, number: int) -> None:
        """Send a signal to the container's init process, if it is running."""
        if self.first is not None and self.first.lives():
            with suppress(ProcessLookupError):
                os.kill(self.first.pid, number)

    async def stop(self) -> None:
        """Stop the container after its dependents, which get half of the grace period.

        The driver kills whatever is left after the full grace period.
        """
        needing = [one for one in self.house.containers.values() if one.waits_for(self.program.name)]
        with suppress(TimeoutError):
            async with asyncio.timeout(self.house.spec.specification.stop_grace_s / 2):
                await self.house.until(lambda: not any(one.running for one in needing))
        if self.running:
            self.send(plan.stop_signal(self.program))
            await self.house.until(lambda: not self.running)


def _ids_hint(said: str) -> str:
    alone = Path("/proc/self/uid_map").read_text().split()[2:] == ["1"]
    return (
        f" {NO_IDS}"
        if alone and any(word in said.lower() for word in ("invalid argument", "not permitted", "unmapped"))
        else ""
    )


class Household:
    """Runs all containers of one replica.

    It also implements `SupervisedWorkload` for the capture supervisor, which calls it from another thread.
    """

    def __init__(self, told: plan.Plan, first_id: int) -> None:
        self.plan, self.spec, self.engine = told, told.spec, Engine(told.engine)
        self.first_id = first_id
        self._place = Place(Path(told.place), Path(told.endpoint))
        self._programs = plan.programs_of(told.spec)
        self.containers = {program.name: Container(self, program, image) for program, image in self._programs}
        self.addresses = inner_network.Addresses([program for program, _ in self._programs])
        self.ports, self._door = plan.ports_of(told.spec), plan.front_door(told.spec)
        self.front = self.containers[self._door.program] if self._door else None
        self._in, self._out = inner_network.Passage(), inner_network.Passage()
        self.ways = [self._out.to(told.spec.group.ways, line) for line in told.way_lines if told.spec.group]
        self.written_bytes_max = told.written_bytes_max
        self.ending = asyncio.Event()
        self._report = plan.Report()
        self._changed = asyncio.Event()
        self._doing: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        self._freezer = Freezer(self._list_cgroups, processes.set_frozen, self._list_pids_without_cgroup)
        self._still = threading.Lock()
        """Held during a freeze, and while volumes are seeded so that a partial seed is never captured."""
        self._cutting = False
        self._escort: Escort | None = None

    # --- lifecycle ---

    async def run(self) -> int:
        """Start the pod, wait until it ends, clean up, and return the main container's exit code."""
        first = self.containers[plan.first_program(self.spec)]
        self._loop.add_signal_handler(signal.SIGTERM, self.ending.set)
        for number in PASSED_ON:
            self._loop.add_signal_handler(number, first.send, number)
        await self.spawn(self._begin())
        await self.ending.wait()
        stopping = [self.spawn(one.stop()) for one in self.containers.values()]
        await asyncio.wait(
            stopping, timeout=self.spec.specification.stop_grace_s if self._report.exit else None
        )
        for doing in self._doing:
            doing.cancel()
        for one in self.containers.values():
            one.send(signal.SIGKILL)
        await asyncio.gather(*(until_ended(one.first) for one in self.containers.values() if one.first))
        if self._escort is not None:
            await asyncio.to_thread(self._escort.end)
        try:
            for one in reversed(self.containers.values()):
                await asyncio.to_thread(self.engine.remove, one.name)
            self._report.cleared = True
        except EnvironmentFault as error:
            complain(f"the containers will be removed later: {error.message}")
        self._report.exit = self._report.exit or first.exit()
        self.tell()
        return first.code

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run a coroutine as a background task. If it raises an exception, the replica ends."""

        async def guarded() -> None:
            try:
                await work
            except Exception as error:
                why = (
                    error.message
                    if isinstance(error, EnvironmentFault)
                    else f"{type(error).__name__}: {error}"
                )
                message = f"The pod cannot run: {why.rstrip('.')}.{_ids_hint(why)}"
                self.end(Exit(reason="lost" if self._report.ready else "not_started", message=message))

        doing = asyncio.create_task(guarded())
        self._doing.add(doing)
        doing.add_done_callback(self._doing.discard)
        doing.add_done_callback(lambda _: work.close())
        return doing

    def end(self, exit: Exit, at_once: bool = False) -> None:
        """Begin shutting down the pod, killing its containers if `at_once`.

        Only the first `exit` is reported.
        """
        if not self.ending.is_set():
            self._report.exit = exit
            self.ending.set()
        for one in self.containers.values() if at_once else ():
            one.send(signal.SIGKILL)

    async def until(self, holds: Callable[[], bool]) -> None:
        """Wait until `predicate` is true. It is evaluated again after each `publish_report`."""
        while not holds():
            await self._changed.wait()

    def tell(self) -> None:
        """Wake the tasks that wait for a state change, and write the pod's report file for the driver."""
        self._changed.set()
        self._changed = asyncio.Event()
        report, containers = self._report, self.containers.items()
        report.problem = self._problem()
        report.firsts = {name: one.first for name, one in containers if one.first}
        report.freezers = [
            str(one.groups.freezer) for _, one in containers if one.groups and one.groups.freezer
        ]
        try:
            write_atomically(self._place.path / plan.REPORT, msgspec.json.encode(report))
        except OSError as error:
            complain(f"cannot write the pod's status report: {error}")

    def _problem(self) -> str:
        for name, one in self.containers.items():
            if one.problem and one.program.essential:
                return f"the container {name} {one.problem}"
            if not self._report.ready and one.is_unchecked_store() and one.is_coming_up():
                return f"the container {name} is not listening yet"
        if self._report.ready or not (self.front and self._door) or self.front.find(self._door):
            return ""
        usual = " or ".join(map(str, self.front.usual_ports(self._door)))
        found = self.front.inside.listening(True) if self.front.inside else {}
        others = ", ".join(f"{address}:{port}" for port, address in sorted(found.items())[:8])
        where = (f" on port {usual}" if usual else "") + (f", only on {others}" if others else "")
        return f"nothing in the container {self._door.program} listens{where}"

    async def _begin(self) -> None:
        inner_network.make_switch(len(self.addresses.networks))
        if self.spec.kept:
            self._escort = escort = self._follow(self.spec.specification.keeps or Keeps())
            while not (self.ending.is_set() or await asyncio.to_thread(escort.until_laid, POLL_S)):
                if escort.problem:
                    raise fault("not_started", escort.problem)
        if self.ending.is_set():
            return
        self._report.laid = True
        self.tell()
        await asyncio.to_thread(self._make, await self._open_doors())
        await asyncio.wait(
            [self.spawn(one.wire()) for one in self.containers.values() if not one.program.network_of]
        )
        if not self.ending.is_set():
            for work in (
                *(one.live() for one in self.containers.values()),
                self._until_ready(),
                self._watch_use(),
                self._watch_disk(),
            ):
                self.spawn(work)

    def _make(self, door: Path | None) -> None:
        if not self.plan.abilities.is_podman:
            (one,) = self.containers.values()
            self.engine.call(
                "POST",
                f"/containers/create?name={one.name}",
                plan.of_docker(self.plan, one.program, one.image, door),
            )
            return
        folders = mounts.Files(
            self.spec, self._place.scratch, plan.in_memory(self.spec.replica), self.first_id
        )
        more = {}
        if usual := self.plan.abilities.system_calls:
            stricter = self._place.scratch / "system-calls.json"
            stricter.write_bytes(plan.without_namespaces(Path(usual).read_bytes()))
            more["seccomp_profile_path"] = str(stricter)
        with self._still:
            for program, image in self._programs:
                mounted = folders.mounts(program, self.addresses.files(program))
                mounted += [mounts.bind(door, plan.DOOR, read_only=True)] if door else []
                asked = plan.of_podman(self.plan, program, image, mounted, self.first_id)
                self.engine.call("POST", f"{LIBPOD}/containers/create", asked | more)
            folders.seed(self._programs, functools.cache(self.root_of))

    def root_of(self, program: str) -> Path:
        """Mount the root file system of the container `program`, and return its host path. This blocks."""
        return Path(self.engine.call("POST", f"{LIBPOD}/containers/{self.containers[program].name}/mount"))

    async def _until_ready(self) -> None:
        while problem := self._problem():
            if problem != self._report.problem:
                self.tell()
            await asyncio.sleep(POLL_S)
        self._report.ready = not self.ending.is_set()
        self.tell()

    # --- inbound and outbound connections ---

    async def _open_doors(self) -> Path | None:
        """Start the pod's listeners, and return the directory with the containers' workload API socket.

        That socket is a proxy, because only the node's owner can access the agent's own socket.
        """
        ways_in = {
            socket.socket(fileno=LISTENER): self._at_endpoint,
            listen_on(self._place.ports): self._at_port,
        }
        for listener, serve in ways_in.items():
            await asyncio.start_unix_server(
                self._in.bounded(serve), sock=listener, backlog=inner_network.CONNECTIONS_MAX
            )
        if self.spec.group is None:
            return None
        door = private_folder(self._place.path / "door")
        folder = os.open(door, os.O_PATH)
        try:
            # The full path may be too long for a Unix socket.
            listener = listen_on(Path(f"/proc/self/fd/{folder}/{plan.DOOR_SOCKET}"))
        finally:
            os.close(folder)
        # Other host users cannot reach this directory, and the container may run as any user.
        (door / plan.DOOR_SOCKET).chmod(0o666)
        door.chmod(0o755)
        await asyncio.start_unix_server(self._out.to(self.spec.group.socket), sock=listener)
        return door

    async def _at_endpoint(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._door is not None:
            await self._lead(self._door, (reader, writer))

    async def _at_port(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        port = msgspec.json.decode(await reader.readuntil(), type=Port)
        if port not in self.ports:  # The port belongs to another version of the service.
            return
        find = self.containers[port.program].find
        # Raw TCP access to an HTTP port would let a client forge identity headers.
        told = (find(one) for one in self.ports if (one.program, one.protocol) == (port.program, "http"))
        if port.protocol != "tcp" or find(port) not in told:
            await self._lead(port, (reader, writer))

    async def _lead(self, port: Port, near: inner_network.Streams) -> None:
        container = self.containers[port.program]
        inside = container.inside
        if inside is not None and port.protocol == "udp":
            await inner_network.join_datagrams(
                near, await inside.connect(inside.address, port.number, socket.SOCK_DGRAM)
            )
        elif inside is not None and (found := container.find(port)):
            try:
                far = await inside.connect(*found)
            except ConnectionRefusedError:
                container.listens.pop(port, None)
                raise
            await inner_network.join(near, await asyncio.open_connection(sock=far))

    # --- limits of the whole pod ---

    async def _watch_use(self) -> None:
        """Enforce the service's limits on the sum of all containers.

        The kernel enforces them only on each.
        """
        bounds = self.spec.specification.limits.bounds
        while len(self.containers) > 1:
            await asyncio.sleep(WATCH_S)
            uses = [one.groups.use() for one in self.containers.values() if one.groups]
            over = [name for name, bound in bounds.items() if sum(use.get(name, 0) for use in uses) > bound]
            if "memory_bytes" in over:
                self.end(
                    Exit(
                        reason="out_of_memory",
                        message="Its containers together needed more memory than the service's limit allows.",
                    ),
                    at_once=True,
                )
            elif over:
                self.abandon(f"its containers had more than {bounds['processes']} processes together")

    async def _watch_disk(self) -> None:
        free, measured_s = dict[Path, int](), 0.0
        while True:
            await asyncio.sleep(WATCH_S)
            folders = [self._place.scratch, *(one.written for one in self.containers.values() if one.written)]
            now = {folder: mounts.free_bytes(folder) for folder in folders}
            filling = any(
                free.get(folder, 0) - room > FILLING_SHARE * self.plan.written_bytes_max
                for folder, room in now.items()
            )
            if filling or time.monotonic() - measured_s > UNMEASURED_S_MAX:
                if too_much := await asyncio.to_thread(self._written_too_much, folders):
                    self.abandon(too_much)
                free, measured_s = now, time.monotonic()

    def _written_too_much(self, folders: Iterable[Path]) -> str:
        if (
            mounts.size_of(folders, self.written_bytes_max) + mounts.nameless_bytes(self.pids())
            > self.written_bytes_max
        ):
            return f"it wrote more than {self.plan.written_bytes_max >> 20} MiB outside its volumes; add a volume for that data"
        # The sidecar enforces the size of captured files. This check also covers excluded files.
        bytes_max = (self.spec.specification.keeps or Keeps()).bytes_max + self.plan.written_bytes_max
        if self.spec.kept and mounts.size_of([Path(self.spec.kept)], bytes_max) > bytes_max:
            return f"its volumes exceed {bytes_max >> 20} MiB"
        return ""

    # --- change capture ---

    def _follow(self, keeps: Keeps) -> Escort:
        from colla.environments import sandbox

        root = Path(self.spec.kept)
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        ready = root / READY.decode()
        # While the root is still owned by this user, as the node created it, no container can modify it.
        if root.stat().st_uid == os.getuid() != self.first_id and ready.is_dir() and not ready.is_symlink():
            for path in (*ready.iterdir(), ready):
                os.chown(path, self.first_id, self.first_id, follow_symlinks=False)
        os.chown(root, self.first_id, self.first_id)
        kept = Kept(
            root=jail.KEPT,
            folders=[place_of(folder) for folder in (VOLUMES, *plan.kept_folders(self.spec))],
            ignore=list(keeps.ignore),
            bytes_max=keeps.bytes_max,
            owners=True,
            filter=(sandbox.filter_program(os.uname().machine) or b"").hex(),
        )
        system = (Path(name) for name in ("/usr", *sandbox.SYSTEM_FOLDERS) if Path(name).is_dir())
        shown = (*system, *sandbox.interpreter_folders(), Path(sandbox.__file__).with_name("bridge"))
        words = (self.first_id, plan.IDS, root, private_folder(self._place.scratch / "jail"), *shown)
        before = [sys.executable, "-I", "-S", jail.__file__, *map(str, words), "--"]
        return Escort(kept, listen_on(self._place.follower).detach(), self, before)

    def _alive(self) -> dict[int, processes.Groups]:
        both = ((one.first, one.groups) for one in self.containers.values() if one.running)
        return {first.pid: groups for first, groups in both if first and groups}

    def pids(self) -> list[int]:
        """Return the host pids of all processes in all running containers."""
        found = {first: groups.pids() for first, groups in self._alive().items()}
        return (
            [pid for pids in found.values() for pid in pids]
            if all(found.values())
            else processes.members(found)
        )

    def _list_cgroups(self) -> list[Path]:
        return [groups.freezer for groups in self._alive().values() if groups.freezer]

    def _list_pids_without_cgroup(self) -> list[int]:
        init_pids = [pid for pid, groups in self._alive().items() if groups.freezer is None]
        return processes.members(init_pids) if init_pids else []

    def freeze(self, until: float) -> bool:
        """Freeze all containers and block new starts.

        Return whether that succeeded by the monotonic deadline.
        """
        self._cutting = self._still.acquire(timeout=max(0.0, until - time.monotonic()))
        return self._cutting and self._freezer.freeze(until)

    def thaw(self) -> None:
        """Resume all containers and allow starts again."""
        self._freezer.thaw()
        if self._cutting:
            self._cutting = False
            self._still.release()

    def start(self, container: Container) -> None:
        """Start a container's program. This blocks during a freeze, when the runtime could not start it."""
        with self._still:
            self.engine.call("POST", f"/containers/{container.name}/start")

    def abandon(self, why: str) -> None:
        """Kill all containers immediately and report `reason`. This may be called from any thread."""
        self._loop.call_soon_threadsafe(
            self.end, Exit(reason="killed", message=f"It was killed because {why}."), True
        )


async def _run(told: plan.Plan, first_id: int) -> int:
    return await Household(told, first_id).run()


def main() -> int:
    """Read the pod's plan, enter the engine's namespaces, run the pod, and return its exit code."""
    path = Path(os.environ.pop(plan.CONFIG_VARIABLE))
    told = msgspec.json.decode(path.read_bytes(), type=plan.Plan)
    path.unlink()
    first_id = plan.FIRST_ID if os.getuid() == 0 else 0
    try:
        if not first_id and told.abilities.is_podman:
            processes.enter_podman(told.engine_variables)
        elif not first_id:
            processes.enter_server(told.engine)
    except OSError as error:
        complain(f"Cannot enter the namespaces of this engine's containers ({error}). Use Podman, which works without root.")
        return os.EX_UNAVAILABLE
    return asyncio.run(_run(told, first_id))


if __name__ == "__main__":
    raise SystemExit(main())
