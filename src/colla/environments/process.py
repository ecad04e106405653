"""The process environment: any program, in a sandbox where there is one, with a bridge beside it.

What starts is /bin/sh (which enters the control groups) → bubblewrap → the bridge → the program; without bubblewrap
/bin/sh → the bridge → the program, and without any sandbox only if the owner of the computer agreed. The bridge owns listener, log and
notes, so that replicas go on when this program ends, and are found again by process id, boot and start time. A
replica whose launch was cut off in the middle is killed, not adopted.

Modules and containers are replicas of this environment too: a program of our own that runs them (`runner_spec`). Invariant: nothing that
a service's author wrote reaches it but through the runner's configuration, which the runner understands as data.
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

# -- what the bridge left on disk -----------------------------------------------------------------------------
# The program itself may have written to these files (it runs beside the bridge with the same rights), so they are opened without
# following links and only so much is read as a bridge would write.


NOTES_BYTES_MAX: Final = 64 << 10
SEGMENT_SLACK_BYTES: Final = 16 << 10


class Notes(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a bridge has noted so far, put together; see `bridge`."""

    program: int | None = None
    """The program's process id as the bridge sees it."""
    port: int | None = None
    listening: str | None = None
    silent: tuple[int, ...] = ()
    """Ports on which it listens and has not answered in HTTP."""
    failed: str | None = None
    check: str | None = None
    """What the command that checks the program found last."""
    overfull: str | None = None
    """Why the bridge has ended it: it wrote too much, or what it writes could not be followed."""
    unkept: str = ""
    """Where in its scratch folder it seems to keep something."""
    ended: bool = False
    exited: int | None = None
    signal: int | None = None


def read_notes(path: Path) -> Notes:
    """The notes in the file; those that are incomplete or make no sense are left out."""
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
    """The lines with a number above `after` that are still kept, in order."""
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


# -- what the bridge is told ----------------------------------------------------------------------------------
# Paths are as the bridge sees them: those of the sandbox where it is inside of one with its program, else this computer's.


OPEN_FILES: Final = 4096
SCRATCH_BYTES_MAX: Final = 1 << 30
"""What a replica may keep in its scratch folder, where it is contained at all."""

HERE: Final = "http://127.0.0.1:{}"
PROXY: Final = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"), HERE) | {
    "NO_PROXY": "127.0.0.1,localhost,::1",
    "no_proxy": "127.0.0.1,localhost,::1",
    "NODE_USE_ENV_PROXY": "1",
}
"""How programs are told of a proxy; Node.js looks only where it is asked to."""


class Inherited(msgspec.Struct, frozen=True):
    """The descriptors that the bridge begins with."""

    listener: int
    status: int
    logs: tuple[int, ...]
    control: int
    group: dict[str, Any] | None
    """See `Group.freezing`."""
    kept: tuple[int, ...] = ()
    """The follower's listener, and the lock of the kept folders."""


def bridge_config(
    spec: ReplicaSpec,
    place: Place,
    inherited: Inherited,
    packages: Path | None,
    containment: Bubblewrap | Landlock | None,
) -> dict[str, Any]:
    """The configuration of one replica's bridge; `packages` are those that the service brought, on this computer."""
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
    """See `bridge.main.Keeping`."""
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
    """In a network of its own a service may say `PORT` itself."""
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
    """See `bridge.ways`."""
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
"""How often a starting replica's notes are read."""
UNKEPT_POLL_S: Final = 10.0
LAID_POLL_S: Final = 0.05
EXEC_PIECE_BYTES: Final = 16 << 10
TRAILER_BYTES_MAX: Final = 8
"""A zero byte, an exit code, a line's end: kept back until it is clear that nothing follows."""
CODE: Final = re.compile(rb"-?\d{1,3}")
LAUNCH_ERRORS: Final = "launch.err"


UNKEPT_SHOWN, UNKEPT_LOOKED_AT_MAX = 3, 2000
PASSING: Final = re.compile(r"(?i)cache|/\.npm|\.(log|lock|pid|pyc)$|machine_id")
LASTING: Final = re.compile(r"~/.*|.*\.(db3?|sqlite3?)")


def _unkept(scratch: Path) -> tuple[str, ...]:
    """What has grown in a scratch folder: all in its home but caches, and databases anywhere. No link is followed."""
    found, left = [], UNKEPT_LOOKED_AT_MAX
    with suppress(OSError, RecursionError):  # It has ended meanwhile, or hides what it has.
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
    """What finds a replica again: the outer process and the bridge (the same one without a sandbox)."""

    outer: Identity
    bridge: Identity


class ProcessReplica:
    """One program with its bridge."""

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
        """The outer process where it is our own child and has to be waited for; None after a recovery."""
        self._release = release
        """Gives back what is shared with other replicas, once this one has ended."""
        self._stop_requested = False
        self._watched = "memory_bytes" in limits and not group.bounds_memory()
        self._took_too_much = False

    async def until_listening(self) -> None:
        """By the bridge's notes. With LISTEN_FDS the listener is there from the start, as systemd has it."""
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
                message="It needed more memory than it may have.",
            )
        if notes.overfull is not None:
            message = f"It was ended, since {notes.overfull}."
            return Exit(reason="killed", code=notes.exited, signal=notes.signal, message=message)
        if notes.failed is not None:
            return Exit(reason="not_started", message=f"It could not be started: {notes.failed}")
        if self._stop_requested:
            return Exit(reason="stopped", code=notes.exited, signal=notes.signal)
        if notes.program is None:
            return Exit(
                reason="not_started", message=f"The sandbox could not be made: {self._launch_error()}"
            )
        if not notes.ended and self._child is None:
            return Exit(reason="lost", message="It ended while nobody watched, with its computer perhaps.")
        if not notes.ended:
            return Exit(reason="killed", message="Its bridge was killed from outside.")
        if notes.signal is not None:
            name = signals.Signals(notes.signal).name
            return Exit(reason="killed", signal=notes.signal, message=f"It was ended by {name}.")
        return Exit(reason="exited", code=notes.exited, message=f"It ended with code {notes.exited}.")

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
            await self._kill()  # Its data are still being laid.
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                # Before that note the bridge would not pass the signal on.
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
            # The grace was the program's: its last batch is sent all the same.
            with suppress(TimeoutError, ProcessLookupError):
                os.kill(bridge_process.pid, signals.SIGALRM)
                await asyncio.wait_for(until_ended(bridge_process), LAST_BATCH_S_MAX)
        await self._kill()

    async def _kill(self) -> None:
        """Whatever is left of it. In a sandbox everything ends with the bridge, its first process."""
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
        """The bridge passes it on."""
        if self._processes.bridge.lives():
            with suppress(ProcessLookupError):
                os.kill(self._processes.bridge.pid, signals.Signals[signal])

    async def _ask_bridge(self, request: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            reader, writer = await asyncio.open_unix_connection(self._place.control)
        except OSError as error:
            raise fault("exec_failed", f"The replica takes no commands: {error.strerror}.") from None
        writer.write(msgspec.json.encode(request) + b"\n")
        return reader, writer

    async def freeze(self, request: FreezeRequest) -> AsyncIterator[Frozen]:
        """By the bridge, which lets it go on whatever becomes of us."""
        reader, writer = await self._ask_bridge({"freeze_s": request.for_s})
        try:
            if not await reader.readline():
                raise fault(
                    "freeze_failed",
                    "Its program does not stand still, or is held still by another caller.",
                    retryable=True,
                )
            yield Frozen(still=True)
            await reader.read()
            yield Frozen(still=False)
        finally:
            writer.close()

    async def exec(self, request: ExecRequest) -> AsyncIterator[ExecOutput]:
        """By the bridge, which sends what the command writes and last its code behind a zero byte."""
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
                    "exec_failed", "It was cut off: too many commands run at once, or the replica ended."
                )
            yield ExecOutput(text=decoder.decode(b"", final=True), code=int(code))
        finally:
            writer.close()

    async def check_problem(self) -> str:
        """As the bridge noted it, which runs the command."""
        found = read_notes(self._place.status).check
        return "the command that checks it has not ended yet" if found is None else found

    def why_not_listening(self) -> str:
        notes = read_notes(self._place.status)
        if notes.program is None:
            return "it did not even start"
        if notes.silent:
            return f"it listens on port {', '.join(map(str, notes.silent[:8]))} and does not answer in HTTP"
        return f"nothing listens, neither on $PORT ({notes.port}) nor elsewhere"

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
"""How long bubblewrap may take to say which process the bridge became."""
INFO_BYTES_MAX: Final = 4096
COMMAND_BYTES_MAX: Final = 64 << 10
OOM_SCORE: Final = 400
"""When memory runs out the kernel shall end a service rather than the owner's own programs."""
ENTER: Final = (
    'for file in $COLLA_GROUPS; do echo 0 > "$file" || exit 126; done; unset COLLA_GROUPS; '
    f'if [ -w /proc/self/oom_score_adj ]; then echo {OOM_SCORE} > /proc/self/oom_score_adj; fi; exec "$@"'
)
"""For /bin/sh: enter the control groups, then become the rest of the chain."""


class ProcessDriver:
    """Runs programs; see `Driver`."""

    def __init__(
        self, instance: str, folder: RuntimeFolder, isolation: str = "auto", open_files: int = OPEN_FILES
    ) -> None:
        """`isolation` is auto, none, or bubblewrap or landlock where nothing else will do. Raises `EnvironmentFault`."""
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
            needs_consent="" if found else f"programs would run without a sandbox, since {why_not}",
            not_contained=not_contained(found, limits),
        )

    def check(self, spec: ReplicaSpec, allow_unsandboxed: bool) -> None:
        check_artifact(spec.artifact)
        command = spec.specification.command
        if not command:
            what = spec.specification.name
            raise fault("command_missing", f"Nobody said what to run for {what}.", "Give a command.")
        check_words(command, spec.variables)
        if spec.kept:
            KeptFolders(spec, self._bubblewrap is not None).check()
        if self._landlock is not None and spec.listen == "unix":
            raise fault(
                "not_supported",
                "Without bubblewrap a program has no Unix sockets of its own.",
                "Listen on $PORT.",
            )
        if self.info.needs_consent and not allow_unsandboxed:
            raise fault(
                "consent_needed",
                f"The owner of this computer has not agreed that {self.info.needs_consent}.",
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
            await asyncio.to_thread(self._packages.tidy)  # No replica may follow.
        yield last

    async def close(self) -> None:
        """Nothing runs beside the replicas."""

    def logs(self, place: Place, after: int) -> list[LogLine]:
        return read_lines(place.logs, after)

    async def adopt(self, spec: ReplicaSpec, place: Place, handle: str) -> ProcessReplica | None:
        """Also one that ended meanwhile: its notes tell how. Without a handle its launch was cut off."""
        try:
            found = msgspec.json.decode(handle, type=Handle)
        except msgspec.DecodeError:
            return None
        with suppress(EnvironmentFault):  # Files that are gone are no reason to lose what runs.
            self._hold(spec)
        group, release = self._groups.group(_group_name(spec.replica)), self._releaser(spec)
        return ProcessReplica(spec, place, found, group, self._limits(spec), None, release)

    def _hold(self, spec: ReplicaSpec) -> Bundle | None:
        """The packages that the replica needs; they stay until it has ended. Raises `EnvironmentFault`."""
        bundle = self._packages.bundle(check_artifact(spec.artifact))
        if bundle is not None:
            self._packages.hold(spec.replica, bundle)
        return bundle

    def _releaser(self, spec: ReplicaSpec) -> Callable[[], None]:
        return partial(self._packages.release, spec.replica)

    async def abandon(self, place: Place) -> None:
        """The bridge carries the replica's id in its command line, so that it is found without any record."""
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
        """Start the chain; its outer process and the bridge's process id. Raises `OSError`."""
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
                raise OSError(reason or "bubblewrap said nothing") from None


def _limits_that_hold(
    containment: Bubblewrap | Landlock | None, groups: ControlGroups
) -> tuple[LimitName, ...]:
    """By control groups; where those are missing, by what a contained program cannot get around."""
    limits = set(groups.limits)
    if isinstance(containment, Bubblewrap) and containment.counts_processes:
        limits.add("processes")
    if containment is not None and memory_watch.can_watch():
        limits.add("memory_bytes")
    return tuple(sorted(limits))


def check_words(command: tuple[str, ...], variables: dict[str, str]) -> None:
    """Raise `EnvironmentFault` when no program could be started with them."""
    texts = [*command, *variables, *variables.values()]
    if sum(map(len, texts)) > COMMAND_BYTES_MAX:
        message = f"Command and environment exceed {COMMAND_BYTES_MAX} bytes."
        raise fault("command_too_long", message, "Use files.")
    if any("\0" in text for text in texts) or any("=" in name or not name for name in variables):
        raise fault("command_malformed", "Command and environment must not have NUL, nor names '='.")


def _config_file(place: Place) -> IO[bytes]:
    """What the bridge reads, secrets included: in memory, where the system has such files."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("bridge"), "w+b")
    return tempfile.TemporaryFile(dir=place.path)


def _group_name(replica: str) -> str:
    return f"colla-{replica}"


def _identity(pid: int) -> Identity:
    """Who that is; one that lives no more for a process that has ended already."""
    return Identity.of(pid) or Identity(pid, "", "")


def _open_fresh(held: ExitStack, path: Path) -> int:
    """An empty file for appending, closed with `held`."""
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    fd = os.open(path, flags, 0o600)
    held.callback(os.close, fd)
    return fd


def _read_bridge_pid(fd: int) -> int:
    """What bubblewrap says on its --info-fd. Raises `OSError` when it failed or takes too long."""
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
    """The part of bubblewrap's information that matters."""

    child_pid: int


def runner_spec(spec: ReplicaSpec, module: str, env: dict[str, str], limits: Limits) -> ReplicaSpec:
    """What runs the runner `module` for the replica. No command of the author's, no door, no way out."""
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
