"""The process environment: runs any program under a shim, in a sandbox if one is available.

The launch chain is /bin/sh (which joins the cgroups) → bubblewrap → shim → program, or the same without
bubblewrap. A program runs with no sandbox at all only if the node's owner has consented. The shim owns the
listener, the log and the status file, so replicas survive the environment server and are found again by pid,
boot ID and start time. A replica whose launch was interrupted is killed, not adopted.

WebAssembly and container replicas also run in this environment, as one of colla's own runner programs
(`make_runner_spec`). Invariant: input from a service's author reaches a runner only through its
configuration, which it treats as data.
"""

from __future__ import annotations

import asyncio
import codecs
import os
import re
import select
import signal as signals
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import psutil

from colla.environments import memory_watch, sandbox
from colla.environments.bridge.changes import APP, HOME
from colla.environments.bridge.escort import LAST_BATCH_S_MAX
from colla.environments.control_groups import MEMORY_BYTES_MIN, ControlGroups, Group
from colla.environments.kept_folders import KeptFolders, limits_of
from colla.environments.packages import Bundle, PythonPackages
from colla.environments.program import make_builtin_info
from colla.environments.protocol import (
    DATA_VARIABLE,
    SOCKET_VARIABLE,
    TOKEN_VARIABLE,
    URL_VARIABLE,
    USES_VARIABLE,
    EnvironmentFault,
    ExecOutput,
    ExecRequest,
    Exit,
    FreezeRequest,
    Frozen,
    LogLine,
    PrepareProgress,
    ReplicaSignal,
    ReplicaSpec,
    ReplicaStats,
    StopSignal,
)
from colla.environments.runtime import (
    LOG_SEGMENT_BYTES_MAX,
    Identity,
    Place,
    RuntimeFolder,
    check_artifact,
    count_artifact,
    fault,
    find_by_argument,
    kill,
    kill_tree,
    listen_on,
    tree,
    until_ended,
)
from colla.environments.sandbox import Bubblewrap, Landlock, find_containment, not_contained
from colla.model.service import OUTGOING_USE, HealthCheck, LimitName, Limits, Specification

# -- files written by the shim --
#
# The program has the same privileges as the shim and may have written to these files. They are therefore
# opened without following links, and reads are bounded by what a shim would write.


NOTES_BYTES_MAX: Final = 64 << 10
SEGMENT_SLACK_BYTES: Final = 16 << 10


class Notes(msgspec.Struct, frozen=True, kw_only=True):
    """The merged entries of a shim's status file. See `shim.main` for the format."""

    program: int | None = None
    """The program's pid in the shim's PID namespace."""
    port: int | None = None
    listening: str | None = None
    silent: tuple[int, ...] = ()
    """The ports on which the program listens but has not responded with HTTP."""
    failed: str | None = None
    check: str | None = None
    """The last result of the health check command: "" if healthy, or None before the first result."""
    overfull: str | None = None
    """Why the shim killed the program: it exceeded a disk quota, or change capture failed."""
    unkept: str = ""
    """The place in the scratch directory where the program appears to store data that is not persisted."""
    ended: bool = False
    exited: int | None = None
    signal: int | None = None


def read_notes(path: Path) -> Notes:
    """Read a shim's status file, ignoring incomplete or invalid entries."""
    facts: dict[str, object] = {}
    for line in _read(path, NOTES_BYTES_MAX).split(b"\n")[:-1]:
        try:
            facts |= msgspec.json.decode(line, type=dict[str, object])
        except msgspec.DecodeError:
            continue
    facts["ended"] = "exited" in facts
    try:
        return msgspec.convert(facts, Notes)
    except msgspec.ValidationError:
        return Notes()


def read_lines(segments: tuple[Path, Path], after: int) -> list[LogLine]:
    """Return the retained log lines numbered above `after` from both log segments, in order."""
    lines: dict[int, LogLine] = {}
    for segment in segments:
        for raw in _read(segment, LOG_SEGMENT_BYTES_MAX + SEGMENT_SLACK_BYTES).split(b"\n")[:-1]:
            line = _parse(raw)
            if line is not None and line.number > after:
                lines[line.number] = line
    return [lines[number] for number in sorted(lines)]


def _parse(raw: bytes) -> LogLine | None:
    number, _, rest = raw.partition(b" ")
    at, _, rest = rest.partition(b" ")
    letter, _, text = rest.partition(b" ")
    try:
        stream = {b"o": "stdout", b"e": "stderr"}[letter]
        return LogLine(
            number=int(number),
            at=float(at),
            stream="stdout" if stream == "stdout" else "stderr",
            text=text.decode(errors="replace"),
        )
    except (ValueError, KeyError):
        return None


def _read(path: Path, bytes_max: int) -> bytes:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return b""
    try:
        return os.read(fd, bytes_max)
    finally:
        os.close(fd)


# -- the shim's configuration --
#
# Paths are given as the shim sees them: sandbox paths inside bubblewrap, and host paths otherwise.


OPEN_FILES: Final = 4096
SCRATCH_BYTES_MAX: Final = 1 << 30
"""The quota of a sandboxed replica's scratch directory."""

HERE: Final = "http://127.0.0.1:{}"
PROXY: Final = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"), HERE) | {
    "NO_PROXY": "127.0.0.1,localhost,::1",
    "no_proxy": "127.0.0.1,localhost,::1",
    "NODE_USE_ENV_PROXY": "1",
}
"""The variables that announce the egress proxy. Node.js uses them only with NODE_USE_ENV_PROXY."""


class Inherited(msgspec.Struct, frozen=True):
    """The file descriptors that the shim inherits."""

    listener: int
    status: int
    logs: tuple[int, ...]
    control: int
    group: dict[str, Any] | None
    """The cgroup freezer's descriptors and values, from `ReplicaCgroup.open_freezer`."""
    kept: tuple[int, ...] = ()
    """The capture sidecar's listening socket and the lock on the volume directory."""


def bridge_config(
    spec: ReplicaSpec,
    place: Place,
    inherited: Inherited,
    packages: Path | None,
    containment: Bubblewrap | Landlock | None,
) -> dict[str, Any]:
    """Build the JSON configuration of a replica's shim.

    Args:
        packages: The host path of the service's virtual environment, if it has one.
    """
    artifact, health = check_artifact(spec.artifact), spec.specification.health
    inside = isinstance(containment, Bubblewrap)
    env = _variables(spec, place, packages, containment)
    config: dict[str, Any] = {
        "command": spec.specification.command,
        "env": env,
        "cwd": sandbox.APP if inside else str(artifact),
        "listen": spec.listen,
        "listener": inherited.listener,
        "socket": env.get("COLLA_SOCKET", str(place.app_socket)),
        "port": _own_port(spec) if inside else 0,
        "raw": spec.specification.raw,
        "checked": bool(health.path or health.tcp or health.command),
        "control": inherited.control,
        "group": inherited.group,
        "status": inherited.status,
        "logs": list(inherited.logs),
        "log_bytes_max": LOG_SEGMENT_BYTES_MAX,
        "start_period_s": health.start_period_s,
        "contained": inside,
        "check": list(health.command),
        "check_interval_s": health.interval_s,
        "check_timeout_s": health.timeout_s,
        "rlimits": {"RLIMIT_CORE": 0, "RLIMIT_NOFILE": OPEN_FILES},
        "ways": _ways(spec, containment),
    }
    if containment is not None:
        config["scratch"] = [sandbox.SCRATCH if inside else str(place.scratch)]
        config["scratch_bytes_max"] = SCRATCH_BYTES_MAX
        config["rlimits"]["RLIMIT_FSIZE"] = SCRATCH_BYTES_MAX
    if isinstance(containment, Bubblewrap) and containment.counts_processes:
        config["rlimits"]["RLIMIT_NPROC"] = limits_of(spec).processes
    if isinstance(containment, Landlock):
        config["fence"] = containment.fence(artifact, [place.scratch], packages, bool(health.command))
    if spec.kept:
        _tell_of_kept(config, KeptFolders(spec, inside), inherited)
    return config


def _tell_of_kept(config: dict[str, Any], folders: KeptFolders, inherited: Inherited) -> None:
    """Add the settings for a stateful replica, which the shim's `ShimVolumeWorkload` reads."""
    config |= {"kept": folders.told, "kept_files": inherited.kept}
    config["env"][DATA_VARIABLE] = folders.seen(folders.places[0])
    if APP in folders.tops:
        config["cwd"] = folders.seen(APP)
    if HOME in folders.tops:
        config["env"]["HOME"] = config["kept_home"] = folders.seen(HOME)
    if "RLIMIT_FSIZE" in config["rlimits"]:
        config["rlimits"]["RLIMIT_FSIZE"] += folders.keeps.bytes_max
    if "fence" in config:
        config["fence"]["write"] += map(folders.seen, folders.tops)
        config["kept"]["fence"] = Landlock.of_follower(config["fence"], config["kept"]["root"])


def _own_port(spec: ReplicaSpec) -> int:
    """Return the port for a sandboxed program, which may choose its `PORT` in its private network."""
    said = spec.specification.env.get("PORT", "")
    return int(said) if re.fullmatch("[0-9]{4,5}", said) and 1024 <= int(said) < 65536 else sandbox.PORT


def _variables(
    spec: ReplicaSpec, place: Place, packages: Path | None, containment: Bubblewrap | Landlock | None
) -> dict[str, str]:
    inside = isinstance(containment, Bubblewrap)
    search, home, tmp = sandbox.search_path(), f"{sandbox.SCRATCH}/home", "/tmp"
    if not inside:
        home, tmp = str(place.scratch / "home"), str(place.scratch / "tmp")
    if containment is None:
        search = f"{search}:{os.environ.get('PATH', '')}"
    env = {"HOME": home, "TMPDIR": tmp, "LANG": "C.UTF-8", "HOST": "127.0.0.1", "USER": "app"}
    env |= {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    if packages is not None:
        env["VIRTUAL_ENV"] = sandbox.PACKAGES if inside else str(packages)
        search = f"{env['VIRTUAL_ENV']}/bin:{search}"
    if (Path(spec.artifact) / "node_modules").is_dir():
        search = f"{sandbox.APP if inside else spec.artifact}/node_modules/.bin:{search}"
    env |= {"PATH": search} | spec.variables
    if spec.group is not None:
        env[TOKEN_VARIABLE] = spec.group.token
    if not isinstance(containment, Landlock):
        env["COLLA_SOCKET"] = sandbox.APP_SOCKET if inside else str(place.app_socket)
        if spec.group is not None:
            env[SOCKET_VARIABLE] = _door(spec.group.socket, inside)
    return env | {"COLLA_SERVICE": spec.specification.name, "COLLA_REPLICA": spec.replica}


def _ways(spec: ReplicaSpec, containment: Bubblewrap | Landlock | None) -> list[dict[str, Any]]:
    """Return the configuration of each of the shim's `OutboundPort`s."""
    access, ways = spec.group, []
    if access is None:
        return []
    if isinstance(containment, Landlock):
        ways.append(_way(access.socket, "", {URL_VARIABLE: HERE}))
    if access.ways:
        door = _door(access.ways, isinstance(containment, Bubblewrap))
        for name in spec.specification.services_used:
            variable = USES_VARIABLE + name.upper().replace("-", "_")
            ways.append(_way(door, f"{access.token} {name}\n", {variable: HERE}))
        if spec.specification.outgoing:
            ways.append(_way(door, f"{access.token} {OUTGOING_USE}\n", PROXY))
    return ways


def _way(door: str, first: str, variables: dict[str, str]) -> dict[str, Any]:
    return {"socket": door, "first": first, "variables": variables}


def _door(socket: str, inside: bool) -> str:
    return f"{sandbox.GROUP}/{Path(socket).name}" if inside else socket


# -- one replica ----------------------------------------------------------------------------------------------


NOTES_POLL_S: Final = 0.005
"""The interval at which a starting replica's status file is read."""
UNKEPT_POLL_S: Final = 10.0
LAID_POLL_S: Final = 0.05
EXEC_PIECE_BYTES: Final = 16 << 10
TRAILER_BYTES_MAX: Final = 8
"""The size of the trailer (zero byte, exit code, newline), which is held back until the stream ends."""
CODE: Final = re.compile(rb"-?\d{1,3}")
LAUNCH_ERRORS: Final = "launch.err"


UNKEPT_SHOWN, UNKEPT_LOOKED_AT_MAX = 3, 2000
PASSING: Final = re.compile(r"(?i)cache|/\.npm|\.(log|lock|pid|pyc)$|machine_id")
LASTING: Final = re.compile(r"~/.*|.*\.(db3?|sqlite3?)")


def _unkept(scratch: Path) -> tuple[str, ...]:
    """List a few scratch files that look persistent: databases, and home files other than caches."""
    found, left = [], UNKEPT_LOOKED_AT_MAX
    with suppress(OSError, RecursionError):  # The replica has exited meanwhile, or made its files unreadable.
        for folder, folders, names, fd in os.fwalk(scratch):
            shown = re.sub("^/home", "~", folder.removeprefix(str(scratch)))
            folders[:] = [name for name in sorted(folders) if not PASSING.search(f"/{name}")]
            for name in sorted(names)[:left]:
                path = f"{shown}/{name}"[:200]
                lasts = path.isprintable() and LASTING.fullmatch(path) and not PASSING.search(path)
                if lasts and os.lstat(name, dir_fd=fd).st_size:
                    found.append(path)
            left -= 1 + len(names)
            if left <= 0:
                break
    return tuple(found[:UNKEPT_SHOWN])


class Handle(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a replica's processes: the outermost one and the shim, which are equal without
    bubblewrap.
    """

    outer: Identity
    bridge: Identity


class ProcessReplica:
    """A running replica of the process environment: one program and its shim."""

    def __init__(
        self,
        spec: ReplicaSpec,
        place: Place,
        handle: Handle,
        group: Group,
        limits: tuple[LimitName, ...],
        child: subprocess.Popen[bytes] | None,
        release: Callable[[], None],
    ) -> None:
        self.handle = msgspec.json.encode(handle).decode()
        self.limits_enforced = limits
        self._spec = spec
        self._place = place
        self._processes = handle
        self._group = group
        self._child = child
        """The outer process if this server started it and must reap it, or None after a recovery."""
        self._release = release
        """Releases the resources shared with other replicas, after this one has exited."""
        self._stop_requested = False
        self._watched = "memory_bytes" in limits and not group.bounds_memory()
        self._took_too_much = False

    async def until_listening(self) -> None:
        """Wait until the shim reports that the program listens or, with socket activation, that it
        started.
        """
        inherits = self._spec.listen == "fds"
        await self._until_note(lambda notes: (notes.program if inherits else notes.listening) is not None)

    async def until_laid(self) -> None:
        while read_notes(self._place.status).program is None:  # noqa: ASYNC110 - another process writes them
            await asyncio.sleep(LAID_POLL_S)

    async def until_unkept(self) -> str:
        while not (folder := read_notes(self._place.status).unkept):  # noqa: ASYNC110 - as above
            await asyncio.sleep(UNKEPT_POLL_S)
        return folder if re.fullmatch(r"/tmp|~/[\w.@+-]{1,40}", folder) else "~"

    async def _until_note(self, wanted: Callable[[Notes], bool]) -> None:
        while not wanted(read_notes(self._place.status)):  # noqa: ASYNC110 - another process writes them
            await asyncio.sleep(NOTES_POLL_S)

    async def until_exit(self) -> Exit:
        ends = [asyncio.ensure_future(until_ended(self._processes.bridge))]
        if self._watched:
            ends.append(asyncio.ensure_future(self._watch_memory()))
        try:
            await next(asyncio.as_completed(ends))
        finally:
            for end in ends:
                end.cancel()
        await self._kill()
        if self._child is not None:
            await asyncio.to_thread(self._child.wait)
        exit = self._describe_exit()
        await asyncio.to_thread(self._group.remove)
        await asyncio.to_thread(self._release)
        return exit

    async def _watch_memory(self) -> None:
        bytes_max = max(limits_of(self._spec).memory_bytes, MEMORY_BYTES_MIN)
        await memory_watch.until_above(self._processes.bridge, bytes_max)
        self._took_too_much = True

    def _describe_exit(self) -> Exit:
        notes = read_notes(self._place.status)
        if self._took_too_much or self._group.ran_out_of_memory():
            return Exit(
                reason="out_of_memory",
                code=notes.exited,
                signal=notes.signal,
                message="It needed more memory than its limit allows.",
            )
        if notes.overfull is not None:
            message = f"It was killed because {notes.overfull}."
            return Exit(reason="killed", code=notes.exited, signal=notes.signal, message=message)
        if notes.failed is not None:
            return Exit(reason="not_started", message=f"It could not be started: {notes.failed}")
        if self._stop_requested:
            return Exit(reason="stopped", code=notes.exited, signal=notes.signal)
        if notes.program is None:
            return Exit(
                reason="not_started", message=f"The sandbox could not be started: {self._launch_error()}"
            )
        if not notes.ended and self._child is None:
            return Exit(reason="lost", message="It exited without recording a status, possibly because the node went down.")
        if not notes.ended:
            return Exit(reason="killed", message="Its shim process was killed from outside colla.")
        if notes.signal is not None:
            name = signals.Signals(notes.signal).name
            return Exit(reason="killed", signal=notes.signal, message=f"It was killed by {name}.")
        return Exit(reason="exited", code=notes.exited, message=f"It exited with code {notes.exited}.")

    def _launch_error(self) -> str:
        try:
            return (self._place.path / LAUNCH_ERRORS).read_text(errors="replace").strip()[
                -500:
            ] or "no reason given"
        except OSError:
            return "no reason given"

    async def stop(self, signal: StopSignal, grace_s: float) -> None:
        self._stop_requested = True
        bridge_process = self._processes.bridge
        if self._spec.kept and read_notes(self._place.status).program is None:
            await self._kill()  # The volume is still being materialized.
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                # The shim forwards signals only after it has recorded the program's start.
                ready = asyncio.ensure_future(self._until_note(lambda notes: notes.program is not None))
                ended = asyncio.ensure_future(until_ended(bridge_process))
                try:
                    await asyncio.wait([ready, ended], return_when=asyncio.FIRST_COMPLETED)
                    if bridge_process.lives():
                        with suppress(ProcessLookupError):
                            os.kill(bridge_process.pid, signals.Signals[signal])
                    await ended
                finally:
                    ready.cancel()
                    ended.cancel()
        if self._spec.kept and bridge_process.lives():
            # The grace period applied to the program. The final batch is still sent.
            with suppress(TimeoutError, ProcessLookupError):
                os.kill(bridge_process.pid, signals.SIGALRM)
                await asyncio.wait_for(until_ended(bridge_process), LAST_BATCH_S_MAX)
        await self._kill()

    async def _kill(self) -> None:
        """Kill all remaining processes. In bubblewrap, they die with the shim, which is PID 1."""
        await asyncio.to_thread(self._kill_now)

    def _kill_now(self) -> None:
        contained = self._processes.outer != self._processes.bridge
        if contained:
            kill(self._processes.bridge)
        else:
            kill_tree(self._processes.bridge)
        self._group.kill()
        if contained:
            kill_tree(self._processes.outer)

    async def signal(self, signal: ReplicaSignal) -> None:
        """Send a signal to the shim, which forwards it to the program."""
        if self._processes.bridge.lives():
            with suppress(ProcessLookupError):
                os.kill(self._processes.bridge.pid, signals.Signals[signal])

    async def _ask_bridge(self, request: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            reader, writer = await asyncio.open_unix_connection(self._place.control)
        except OSError as error:
            raise fault("exec_failed", f"The replica does not accept commands: {error.strerror}.") from None
        writer.write(msgspec.json.encode(request) + b"\n")
        return reader, writer

    async def freeze(self, request: FreezeRequest) -> AsyncIterator[Frozen]:
        """Freeze the program through the shim, which thaws it even if this server dies."""
        reader, writer = await self._ask_bridge({"freeze_s": request.for_s})
        try:
            if not await reader.readline():
                raise fault(
                    "freeze_failed",
                    "The program could not be frozen in time, or another caller has already frozen it.",
                    retryable=True,
                )
            yield Frozen(still=True)
            await reader.read()
            yield Frozen(still=False)
        finally:
            writer.close()

    async def exec(self, request: ExecRequest) -> AsyncIterator[ExecOutput]:
        """Run a command through the shim, and yield its output and finally its exit code."""
        reader, writer = await self._ask_bridge({"command": request.command, "timeout_s": request.timeout_s})
        try:
            decoder = codecs.getincrementaldecoder("utf-8")("replace")
            held = b""
            while data := await reader.read(EXEC_PIECE_BYTES):
                held += data
                zero = held.rfind(b"\0", max(0, len(held) - TRAILER_BYTES_MAX))
                piece, held = (held, b"") if zero < 0 else (held[:zero], held[zero:])
                if text := decoder.decode(piece):
                    yield ExecOutput(text=text)
            code = held.removeprefix(b"\0").strip()
            if not CODE.fullmatch(code):
                raise fault(
                    "exec_failed", "The command was interrupted: too many commands are running, or the replica exited."
                )
            yield ExecOutput(text=decoder.decode(b"", final=True), code=int(code))
        finally:
            writer.close()

    async def check_problem(self) -> str:
        """Return the last result of the health check command that the shim runs, or "" if it passed."""
        found = read_notes(self._place.status).check
        return "the health check command has not finished yet" if found is None else found

    def why_not_listening(self) -> str:
        notes = read_notes(self._place.status)
        if notes.program is None:
            return "the program did not start"
        if notes.silent:
            return f"it listens on port {', '.join(map(str, notes.silent[:8]))} but does not answer in HTTP"
        return f"nothing listens on $PORT ({notes.port}) or on any other port"

    def stats(self) -> ReplicaStats:
        cpu, memory = self._group.usage()
        below = tree(self._processes.outer)
        if cpu is None or memory is None:
            seconds, resident = 0.0, 0
            for process in below:
                with suppress(psutil.Error):
                    times = process.cpu_times()
                    seconds += times.user + times.system
                    resident += process.memory_info().rss
            cpu, memory = (seconds if cpu is None else cpu), (resident if memory is None else memory)
        return ReplicaStats(
            replica=self._spec.replica,
            cpu_seconds=cpu,
            memory_bytes=memory,
            processes=len(below),
            unkept=_unkept(self._place.scratch),
        )


# -- the environment ------------------------------------------------------------------------------------------


INFO_TIMEOUT_S: Final = 10.0
"""How long bubblewrap may take to report the shim's pid."""
INFO_BYTES_MAX: Final = 4096
COMMAND_BYTES_MAX: Final = 64 << 10
OOM_SCORE: Final = 400
"""Makes the OOM killer prefer a service to the owner's own programs."""
ENTER: Final = (
    'for file in $COLLA_GROUPS; do echo 0 > "$file" || exit 126; done; unset COLLA_GROUPS; '
    f'if [ -w /proc/self/oom_score_adj ]; then echo {OOM_SCORE} > /proc/self/oom_score_adj; fi; exec "$@"'
)
"""A /bin/sh script that joins the cgroups and then executes its arguments."""


class ProcessDriver:
    """The `EnvironmentDriver` that runs native programs."""

    def __init__(
        self, instance: str, folder: RuntimeFolder, isolation: str = "auto", open_files: int = OPEN_FILES
    ) -> None:
        """Probe this node's sandbox and cgroups.

        Args:
            isolation: `auto`, `none`, or `bubblewrap` or `landlock` to require that sandbox.
        Raises:
            EnvironmentCallError: The required sandbox is unavailable.
        """
        found, why_not = find_containment(folder.path, isolation)
        self._bubblewrap = found if isinstance(found, Bubblewrap) else None
        self._landlock = found if isinstance(found, Landlock) else None
        self._groups = ControlGroups.find()
        self._open_files = open_files
        self._packages = PythonPackages(folder, self._bubblewrap)
        limits = _limits_that_hold(found, self._groups)
        self.info = make_builtin_info(
            kind="process",
            instance=instance,
            config_schema={
                "type": "object",
                "required": ["command"],
                "properties": {
                    "command": {"type": "array", "items": {"type": "string"}, "minItems": 1},
                    "env": {"type": "object", "additionalProperties": {"type": "string"}},
                    "listen": {"enum": ["auto", "fds", "unix", "port"], "default": "auto"},
                },
            },
            isolation="bubblewrap" if self._bubblewrap else "landlock" if self._landlock else "none",
            network_modes=("isolated",) if found else ("shared",),
            limits_enforced=limits,
            capabilities=(
                "prepare",
                "recover",
                "logs",
                "stats",
                "signal",
                "check_command",
                "secrets",
                "exec",
                *(("freeze", "capture") if sys.platform == "linux" else ()),
            ),
            needs_consent="" if found else f"programs would run without a sandbox because {why_not}",
            not_contained=not_contained(found, limits),
        )

    def check(self, spec: ReplicaSpec, allow_unsandboxed: bool) -> None:
        check_artifact(spec.artifact)
        command = spec.specification.command
        if not command:
            what = spec.specification.name
            raise fault("command_missing", f"The service {what} has no command.", "Specify the command to run.")
        check_words(command, spec.variables)
        if spec.kept:
            KeptFolders(spec, self._bubblewrap is not None).check()
        if self._landlock is not None and spec.listen == "unix":
            raise fault(
                "not_supported",
                "A program cannot listen on a Unix socket without bubblewrap.",
                "Listen on $PORT.",
            )
        if self.info.needs_consent and not allow_unsandboxed:
            raise fault(
                "consent_needed",
                f"The owner of this node has not consented to run the service: {self.info.needs_consent}.",
                "Install bubblewrap, or allow programs without a sandbox.",
            )

    async def prepare(self, artifact: str) -> AsyncIterator[PrepareProgress]:
        last = PrepareProgress(done=True)
        async for last in count_artifact(artifact):
            if not last.done:
                yield last
        bundle = self._packages.bundle(check_artifact(artifact))
        if bundle is not None:
            if not self._packages.made(bundle):
                yield PrepareProgress(doing=f"installing {len(bundle.wheels)} Python packages")
            await self._packages.make(bundle)
            # Evict now, because no replica may be started afterward.
            await asyncio.to_thread(self._packages.tidy)
        yield last

    async def close(self) -> None:
        """Do nothing, because this driver has no helper processes."""

    def logs(self, place: Place, after: int) -> list[LogLine]:
        return read_lines(place.logs, after)

    async def adopt(self, spec: ReplicaSpec, place: Place, handle: str) -> ProcessReplica | None:
        """Recover a replica from its handle, even if it has exited.

        Return None if its launch was interrupted.
        """
        try:
            found = msgspec.json.decode(handle, type=Handle)
        except msgspec.DecodeError:
            return None
        with suppress(EnvironmentFault):  # A missing artifact is no reason to lose a running replica.
            self._hold(spec)
        group, release = self._groups.group(_group_name(spec.replica)), self._releaser(spec)
        return ProcessReplica(spec, place, found, group, self._limits(spec), None, release)

    def _hold(self, spec: ReplicaSpec) -> Bundle | None:
        """Pin and return the Python packages that the replica needs. Raises `EnvironmentCallError`."""
        bundle = self._packages.bundle(check_artifact(spec.artifact))
        if bundle is not None:
            self._packages.hold(spec.replica, bundle)
        return bundle

    def _releaser(self, spec: ReplicaSpec) -> Callable[[], None]:
        return partial(self._packages.release, spec.replica)

    async def abandon(self, place: Place) -> None:
        """Kill a replica's leftover processes, which are found by the replica ID in the shim's
        command line.
        """
        await asyncio.to_thread(self._abandon_now, place.path.name)

    def _abandon_now(self, replica: str) -> None:
        for pid in find_by_argument(replica):
            if identity := Identity.of(pid):
                kill_tree(identity)
        group = self._groups.group(_group_name(replica))
        group.kill()
        group.remove()

    def _limits(self, spec: ReplicaSpec) -> tuple[LimitName, ...]:
        return tuple(name for name in self.info.limits_enforced if name in spec.specification.limits.bounds)

    async def launch(self, spec: ReplicaSpec, place: Place) -> ProcessReplica:
        release = self._releaser(spec)
        try:
            return await self._launch(spec, place, release)
        except BaseException:
            release()
            raise

    async def _launch(self, spec: ReplicaSpec, place: Place, release: Callable[[], None]) -> ProcessReplica:
        bundle = self._hold(spec)
        packages = await self._packages.make(bundle) if bundle is not None else None
        try:
            group = self._groups.create(_group_name(spec.replica), limits_of(spec), spec.cpus_given)
        except OSError as error:
            message = f"The limits of {spec.specification.name} could not be set: {error}."
            raise fault("limits_failed", message, retryable=True) from error
        try:
            child, bridge_pid = await asyncio.to_thread(self._spawn, spec, place, group, packages)
        except OSError as error:
            await asyncio.to_thread(group.remove)
            raise fault(
                "launch_failed", f"{spec.specification.name} could not be launched: {error}.", retryable=True
            ) from error
        handle = Handle(outer=_identity(child.pid), bridge=_identity(bridge_pid))
        return ProcessReplica(spec, place, handle, group, self._limits(spec), child, release)

    def _spawn(
        self, spec: ReplicaSpec, place: Place, group: Group, packages: Path | None
    ) -> tuple[subprocess.Popen[bytes], int]:
        """Start the launch chain, and return its outer process and the shim's pid. Raises `OSError`."""
        with ExitStack() as held:
            listener = held.enter_context(place.listen())
            control = held.enter_context(listen_on(place.control))
            status, *logs = (_open_fresh(held, path) for path in (place.status, *place.logs))
            config = held.enter_context(_config_file(place))
            freezing = group.freezing(held)
            folders = KeptFolders(spec, self._bubblewrap is not None) if spec.kept else None
            kept = (
                (held.enter_context(listen_on(place.follower)).fileno(), folders.take(held))
                if folders
                else ()
            )
            passed = Inherited(listener.fileno(), status, tuple(logs), control.fileno(), freezing, kept)
            told = bridge_config(spec, place, passed, packages, self._bubblewrap or self._landlock)
            told["rlimits"]["RLIMIT_NOFILE"] = self._open_files
            config.write(msgspec.json.encode(told))
            config.seek(0)
            inherited = [listener.fileno(), control.fileno(), status, *logs, config.fileno(), *kept]
            inherited += [file for file in (freezing or {}).values() if isinstance(file, int)]
            read, write = (
                held.enter_context(os.fdopen(fd, mode))
                for fd, mode in zip(os.pipe(), ("rb", "wb"), strict=True)
            )
            if self._bubblewrap is None:
                command = sandbox.start_bridge(sandbox.bridge_folder())
            else:
                system_calls = sandbox.open_filter()
                if system_calls is not None:
                    held.callback(os.close, system_calls)
                    inherited.append(system_calls)
                inherited.append(write.fileno())
                artifact = check_artifact(spec.artifact)
                door = Path(spec.group.socket).parent if spec.group is not None else None
                mounts = folders.mounts if folders else []
                command = self._bubblewrap.bridge_command(
                    artifact, place.scratch, write.fileno(), system_calls, door, packages, mounts
                )
            errors = _open_fresh(held, place.path / LAUNCH_ERRORS)
            child = subprocess.Popen(
                ["/bin/sh", "-c", ENTER, "sh", *command, str(config.fileno()), spec.replica],
                env={"COLLA_GROUPS": " ".join(map(str, group.process_files)), "PATH": "/usr/bin:/bin"},
                stdin=subprocess.DEVNULL,
                stdout=errors,
                stderr=errors,
                pass_fds=inherited,
                start_new_session=True,
                cwd="/",
            )
            if self._bubblewrap is None:
                return child, child.pid
            write.close()
            try:
                return child, _read_bridge_pid(read.fileno())
            except OSError:
                kill_tree(_identity(child.pid))
                child.wait()
                reason = (place.path / LAUNCH_ERRORS).read_text(errors="replace").strip()[-500:]
                raise OSError(reason or "bubblewrap failed without an error message") from None


def _limits_that_hold(
    containment: Bubblewrap | Landlock | None, groups: ControlGroups
) -> tuple[LimitName, ...]:
    """Return the limits that cgroups enforce, plus those that the sandbox enforces without cgroups."""
    limits = set(groups.limits)
    if isinstance(containment, Bubblewrap) and containment.counts_processes:
        limits.add("processes")
    if containment is not None and memory_watch.can_watch():
        limits.add("memory_bytes")
    return tuple(sorted(limits))


def check_words(command: tuple[str, ...], variables: dict[str, str]) -> None:
    """Raise `EnvironmentCallError` if the command or variables are too long or have invalid characters."""
    texts = [*command, *variables, *variables.values()]
    if sum(map(len, texts)) > COMMAND_BYTES_MAX:
        message = f"The command and environment variables exceed {COMMAND_BYTES_MAX} bytes."
        raise fault("command_too_long", message, "Put large values in files.")
    if any("\0" in text for text in texts) or any("=" in name or not name for name in variables):
        raise fault("command_malformed", "The command and environment variables must not contain NUL, and variable names must not be empty or contain '='.")


def _config_file(place: Place) -> IO[bytes]:
    """Create a file for the shim's configuration, in memory if possible because it contains secrets."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("bridge"), "w+b")
    return tempfile.TemporaryFile(dir=place.path)


def _group_name(replica: str) -> str:
    return f"colla-{replica}"


def _identity(pid: int) -> Identity:
    """Return the identity of a process, or a placeholder that is never alive if it has already exited."""
    return Identity.of(pid) or Identity(pid, "", "")


def _open_fresh(held: ExitStack, path: Path) -> int:
    """Create or truncate a file, and return a descriptor that is closed with `stack`."""
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    fd = os.open(path, flags, 0o600)
    held.callback(os.close, fd)
    return fd


def _read_bridge_pid(fd: int) -> int:
    """Read the shim's pid from bubblewrap's --info-fd. Raises `OSError` on failure or timeout."""
    data = b""
    while select.select([fd], [], [], INFO_TIMEOUT_S)[0]:
        chunk = os.read(fd, INFO_BYTES_MAX)
        data += chunk
        if not chunk or len(data) > INFO_BYTES_MAX:
            break
    try:
        return msgspec.json.decode(data, type=BubblewrapInfo).child_pid
    except msgspec.DecodeError:
        raise OSError("no process id from bubblewrap") from None


class BubblewrapInfo(msgspec.Struct, rename="kebab"):
    """The part of bubblewrap's --info-fd output that colla uses."""

    child_pid: int


def runner_spec(spec: ReplicaSpec, module: str, env: dict[str, str], limits: Limits) -> ReplicaSpec:
    """Build the spec that runs one of colla's runner modules for a replica in the process environment.

    The runner gets none of the author's commands, no workload API and no outbound routes.
    """
    specification = Specification(
        name=spec.specification.name,
        environment="process",
        command=(sys.executable, "-P", "-m", module),
        env=env,
        limits=limits,
        health=HealthCheck(start_period_s=spec.specification.health.start_period_s),
    )
    return ReplicaSpec(
        replica=spec.replica,
        specification=specification,
        artifact=spec.artifact,
        listen="fds",
        cpus_given=spec.cpus_given,
    )
