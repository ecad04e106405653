"""The container engine of this computer, Podman or Docker, behind one small interface (the Docker Engine API, and Podman's own).

Where only Podman's program is installed, it is asked to serve its API for us, in a process that outlives this program as
containers do. Nothing is pulled: images come as objects of the group.

Commands inside a running container (what checks its health, and `colla exec`) are run by the engine's own exec, which makes them processes
of the container: its files, variables, user, limits and network, none of this computer's. Invariant: nothing of a command is ever run
beside the container; where the engine refuses, the command fails. The API has no call that ends a command, so that its session is killed
from outside, once it is known to be one of the container's processes. The output comes over a connection of our own to the engine (POST
/exec/{id}/start: frames of a byte that names the stream, three zero bytes, and a length).
"""

from __future__ import annotations

import asyncio
import http.client
import os
import platform
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing, closing, suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from colla.atomic_file import write_atomically
from colla.environments.container_image import Image
from colla.environments.control_groups import CONTROLLERS
from colla.environments.protocol import EnvironmentFault
from colla.environments.runtime import Identity, RuntimeFolder, fault, kill_tree
from colla.http_head import HEAD_END, encode_head, parse_status
from colla.model.service import HealthCheck, LimitName

LIBPOD: Final = "/v4.0.0/libpod"
"""Where Podman has what Docker's API lacks."""
LABEL: Final = "org.colla.replica"
API_TIMEOUT_S: Final = 600
SERVICE_START_S: Final = 30.0
SOCKET_NAME: Final = "podman.sock"
SERVICE_NAME: Final = "podman.json"
"""In the runtime folder: which process serves the API for us."""
ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm"}
PODMAN_INIT: Final = "catatonit"
PODMAN_FOLDERS: Final = tuple(
    Path(folder)
    for folder in (
        "/usr/libexec/podman",
        "/usr/lib/podman",
        "/usr/local/libexec/podman",
        "/usr/local/lib/podman",
    )
)
"""Where Podman looks for programs of its own besides PATH."""
_LIMITS: Final[dict[LimitName, str]] = {
    "memory_bytes": "MemoryLimit",
    "cpus": "CpuCfsQuota",
    "processes": "PidsLimit",
}


def container_name(replica: str, program: str) -> str:
    """What the engine calls one of the replica's containers."""
    return f"colla-{replica}-{program}"


class Abilities(msgspec.Struct, frozen=True):
    """What an engine is and can."""

    is_podman: bool
    has_init: bool
    limits: tuple[LimitName, ...]
    """What the computer's control groups let it enforce."""
    system_calls: str = ""
    """The file with Podman's filter of system calls."""


class Engine:
    """The engine at a Unix socket. Every call blocks, and raises `EnvironmentFault` where it is gone, unless it says otherwise."""

    def __init__(self, url: str) -> None:
        self.url = url

    def call(self, method: str, path: str, body: object = None, archive: IO[bytes] | None = None) -> Any:
        """The answer: JSON, or else text. The fault's code is `engine_lacks` for what it has not, `engine_refused`, or `engine_failed`."""
        kind = "application/x-tar" if archive else "application/json"
        content = archive or (None if body is None else msgspec.json.encode(body))
        try:
            with closing(http.client.HTTPConnection("engine", blocksize=1 << 20)) as connection:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(API_TIMEOUT_S)
                connection.sock.connect(self.url.removeprefix(UNIX))
                connection.request(method, path, content, {"Content-Type": kind})
                answer = connection.getresponse()
                data = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise fault("engine_failed", f"The container engine failed: {error}.", retryable=True) from error
        if answer.status >= 400:
            code = "engine_lacks" if answer.status == 404 else "engine_refused"
            raise fault(code, f"The container engine refused: {_refusal(data)}.")
        try:
            return msgspec.json.decode(data)
        except msgspec.DecodeError:
            return data.decode(errors="replace").strip()

    def abilities(self) -> Abilities:
        """Asked anew, which takes Podman a while."""
        try:
            host = self.call("GET", f"{LIBPOD}/info")["host"]
        except EnvironmentFault as error:
            if error.retryable:
                raise
            about = self.call("GET", "/info")  # Docker does not know that call.
            return Abilities(
                False, has_init(about, False), tuple(name for name, key in _LIMITS.items() if about.get(key))
            )
        # Without root it has only the control groups that systemd hands to the user.
        usable = os.getuid() == 0 or host["cgroupManager"] == "systemd"
        limits = tuple(
            name for name in _LIMITS if usable and CONTROLLERS[name] in (host["cgroupControllers"] or ())
        )
        return Abilities(True, has_init(host, True), limits, host["security"]["seccompProfilePath"])

    def find(self, path: str) -> Any:
        """What it says of that; None where it has no such thing."""
        try:
            return self.call("GET", path)
        except EnvironmentFault as error:
            if error.code != "engine_lacks":
                raise
            return None

    def load(self, image: Image, scratch: Path) -> None:
        """Give the image to the engine unless it has it."""
        wanted = ARCHITECTURES.get(platform.machine(), platform.machine())
        if image.architecture and image.architecture != wanted:
            text = f"The image is for {image.architecture}, and this computer is {wanted}."
            raise fault("image_other_architecture", text, "Build it for this architecture too.")
        if self.find(f"/images/{image.id}/json"):
            return
        with tempfile.TemporaryFile(dir=scratch) as file:
            image.write_archive(file)
            file.seek(0)
            try:
                self.call("POST", "/images/load", archive=file)
                self.call("GET", f"/images/{image.id}/json")
            except EnvironmentFault as error:
                if error.retryable:
                    raise
                raise fault("image_not_loaded", f"The image cannot be loaded. {error.message}") from error

    def containers(self, replica: str) -> list[str]:
        """The names of the replica's containers, running or not."""
        wanted = quote(msgspec.json.encode({"label": [f"{LABEL}={replica}"]}))
        return [
            one["Names"][0].lstrip("/")
            for one in self.call("GET", f"/containers/json?all=true&filters={wanted}")
        ]

    def remove(self, container: str) -> None:
        """Kill and forget it. Who comes second finds that it is gone, or going."""
        try:
            self.call("DELETE", f"/containers/{container}?force=true&v=true")
        except EnvironmentFault as error:
            if not re.search(
                "no such container|already in progress|already been removed", error.message.lower()
            ):
                raise

    def create_command(self, container: str, command: tuple[str, ...]) -> str:
        """What the engine calls a command in the container that can be started now."""
        wanted = {"Cmd": command, "AttachStdout": True, "AttachStderr": True}
        try:
            return str(self.call("POST", f"/containers/{container}/exec", wanted)["Id"])
        except EnvironmentFault as error:
            raise fault(
                "exec_failed", f"The container takes no commands. {error.message}", retryable=True
            ) from error

    def find_command(self, number: str) -> Found:
        """How it is with that command; one that the engine does not know has ended."""
        return found_of(self.find(f"/exec/{number}/json") or {"ExitCode": KILLED})

    def first_process(self, container: str) -> int:
        """Of the container, on this computer; 0 where it does not run."""
        about = self.find(f"/containers/{container}/json")
        return int(about["State"]["Pid"]) if about else 0


def _refusal(data: bytes) -> str:
    said = re.search(rb'"message":\s*("(?:[^"\\]|\\.)*")', data)
    text = msgspec.json.decode(said[1]) if said else data.decode(errors="replace")
    return " ".join(text.split())[-500:].rstrip(".") or "it does not say why"


def find_engine(runtime: RuntimeFolder) -> Engine:
    """The engine of whoever runs this program: `DOCKER_HOST`, a running Podman, Podman's own program, or Docker.

    Raises `EnvironmentFault` that says what to install.
    """
    tried: list[str] = []
    for url in _known_urls(runtime):
        try:
            Engine(url).call("GET", "/_ping")
        except EnvironmentFault as error:
            tried.append(f"{url}: {error}")
        else:
            return Engine(url)
    if shutil.which("podman"):
        return Engine(_serve_podman(runtime))
    what = f" ({'; '.join(tried)})" if tried else ""
    raise fault("no_engine", f"There is no container engine here{what}.", "Install Podman.")


def _known_urls(runtime: RuntimeFolder) -> list[str]:
    if said := os.environ.get("DOCKER_HOST"):
        return [said]
    own = os.environ.get("XDG_RUNTIME_DIR", "")
    paths = [runtime.sockets / SOCKET_NAME, Path(own) / "podman" / SOCKET_NAME if own else None]
    paths += [Path("/run/podman") / SOCKET_NAME if os.getuid() == 0 else None]
    paths += [None if shutil.which("podman") else Path("/var/run/docker.sock")]
    return [f"unix://{path}" for path in paths if path is not None and path.exists()]


def _serve_podman(runtime: RuntimeFolder) -> str:
    """Start Podman's API in a session of its own; containers and whoever watches them need it when we are gone."""
    # Among the sockets, since the runtime folder itself may be deeper than a socket's path can be long.
    path, log_path = runtime.sockets / SOCKET_NAME, runtime.path / "podman.log"
    path.unlink(missing_ok=True)
    url = f"unix://{path}"
    with log_path.open("ab") as log:
        process = subprocess.Popen(
            ["podman", "system", "service", "--time", "0", url],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=runtime.path,
            start_new_session=True,
        )
    write_atomically(runtime.path / SERVICE_NAME, msgspec.json.encode(Identity.of(process.pid)))
    deadline = time.monotonic() + SERVICE_START_S
    while time.monotonic() < deadline and process.poll() is None:
        if path.exists():
            with suppress(EnvironmentFault):  # It does not answer yet.
                Engine(url).call("GET", "/_ping")
                return url
        time.sleep(0.05)
    process.kill()
    process.wait()
    said = log_path.read_text(errors="replace").strip().splitlines()
    raise fault("no_engine", f"Podman does not serve its API: {said[-1] if said else 'it said nothing'}.")


def end_service(runtime: RuntimeFolder) -> None:
    """End the process that serves Podman's API for this runtime folder, if there is one: nobody needs it any more."""
    note = runtime.path / SERVICE_NAME
    with suppress(OSError, msgspec.DecodeError):
        # Killed: when it is asked to end, it first waits for connections that others keep open.
        kill_tree(msgspec.json.decode(note.read_bytes(), type=Identity))
    note.unlink(missing_ok=True)
    (runtime.sockets / SOCKET_NAME).unlink(missing_ok=True)


def has_init(about: dict[str, Any], is_podman: bool) -> bool:
    """Whether the engine can put a first process before a program; one that has none refuses a container that asks for it."""
    if not is_podman:
        return bool(about.get("InitBinary"))
    return shutil.which(PODMAN_INIT) is not None or any(
        (path / PODMAN_INIT).is_file() for path in PODMAN_FOLDERS
    )


# -- commands inside a container ------------------------------------------------------------------------------


UNIX: Final = "unix://"
TIMEOUT_S_MAX: Final = 3600.0
PIECE_BYTES_MAX: Final = 16 << 10
HEAD_BYTES_MAX: Final = 16 << 10
REFUSAL_BYTES_MAX: Final = 4 << 10
LAST_WORDS_BYTES_MAX: Final = 300
FRAME_HEAD_BYTES: Final = 8
CODE_WAIT_S: Final = 10.0
"""How long the engine may take to know the code of a command that has ended."""
CODE_POLL_S: Final = 0.02
KILLED: Final = -int(signal.SIGKILL)
NOT_FOUND: Final = 127
"""The code of a command that there is not, as shells have it."""
SIGNALS: Final = range(129, 128 + 65)
"""Codes by which engines and shells tell of a signal."""
_MISSING = re.compile(r"executable file not found|no such file or directory", re.IGNORECASE)


class Found(NamedTuple):
    """What the engine says of a command."""

    running: bool
    code: int | None
    pid: int
    """On this computer; 0 where it does not run, or not yet."""


async def run_command(
    engine: Engine, container: str, command: tuple[str, ...], timeout_s: float
) -> AsyncGenerator[bytes | int, None]:
    """What it writes, stdout and stderr as they come, and last its code (below 0: a signal). Closing the iterator ends it.

    After `timeout_s` it is killed. Raises `EnvironmentFault` where it cannot be run.
    """
    until_s = time.monotonic() + min(timeout_s, TIMEOUT_S_MAX)
    while True:
        try:
            async with aclosing(_run_once(engine, container, command, until_s)) as running:
                async for piece in running:
                    yield piece
            return
        except EnvironmentFault as error:
            # Nothing can be started in the moment in which a cut is taken.
            if "paused" not in error.message or time.monotonic() > until_s:
                raise


async def _run_once(
    engine: Engine, container: str, command: tuple[str, ...], until_s: float
) -> AsyncGenerator[bytes | int, None]:
    number = await asyncio.to_thread(engine.create_command, container, command)
    ended = False
    try:
        async with aclosing(_output(engine.url, number, until_s)) as output:
            async for piece in output:
                yield piece
                ended = isinstance(piece, int)
        if not ended:
            code = await _code(engine, number)
            ended = True
            yield code
    except TimeoutError:
        await _end(engine, container, number)
        ended = True
        yield KILLED
    finally:
        if not ended:
            await _end(engine, container, number)


async def _output(url: str, number: str, until_s: float) -> AsyncGenerator[bytes | int, None]:
    """Until its end, and a code where it could not even begin. Raises `TimeoutError` when the time (monotonic) is over, `EnvironmentFault`."""
    try:
        async with _timeout(until_s):
            reader, writer = await open_stream(url, f"/exec/{number}/start", b'{"Detach":false,"Tty":false}')
    except EnvironmentFault as error:
        if error.retryable or not _MISSING.search(error.message):
            raise _failed(error.message) from None
        yield error.message.encode()
        yield NOT_FOUND
        return
    with closing(writer):
        async with aclosing(pieces(reader)) as coming:
            while True:
                async with _timeout(until_s):
                    came = await anext(coming, None)
                if came is None:
                    return
                yield came[1]


def _timeout(until_s: float) -> asyncio.Timeout:
    return asyncio.timeout(max(0.0, until_s - time.monotonic()))


async def open_stream(
    url: str, path: str, body: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A call whose answer is what a program writes. Raises `EnvironmentFault`."""
    headers = {
        "Host": "engine",
        "Content-Type": "application/json",
        "Connection": "Upgrade",
        "Upgrade": "tcp",
    }
    head = encode_head(f"POST {path} HTTP/1.1", [*headers.items(), ("Content-Length", len(body))])
    with ExitStack() as unless_begun:
        try:
            reader, writer = await asyncio.open_unix_connection(url.removeprefix(UNIX), limit=HEAD_BYTES_MAX)
            unless_begun.callback(writer.close)
            writer.write(head + body)
            if parse_status(await reader.readuntil(HEAD_END)) != 101:
                raise fault("engine_refused", _refusal(await reader.read(REFUSAL_BYTES_MAX)))
        except (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            raise fault("engine_failed", f"The container engine failed: {error}.", retryable=True) from None
        unless_begun.pop_all()
    return reader, writer


async def pieces(
    reader: asyncio.StreamReader, framed: bool = True
) -> AsyncGenerator[tuple[int, bytes], None]:
    """What comes in such a stream, each piece with 1 for stdout or 2 for stderr. That of a terminal has no frames."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):  # So it ends.
        while True:
            stream, left = 1, PIECE_BYTES_MAX
            if framed:
                head = await reader.readexactly(FRAME_HEAD_BYTES)
                stream, left = 1 if head[0] == 1 else 2, int.from_bytes(head[4:], "big")
            while left:
                piece = await reader.read(min(left, PIECE_BYTES_MAX))
                if not piece:
                    return
                left -= len(piece)
                yield stream, piece


async def check_by_command(engine: Engine, container: str, check: HealthCheck) -> tuple[str, str]:
    """What is wrong by the command of the check, or nothing; and its last line. Raises `EnvironmentFault` where it cannot be run."""
    began_s, code, said = time.monotonic(), 0, b""
    async with aclosing(run_command(engine, container, check.command, check.timeout_s)) as running:
        async for piece in running:
            if isinstance(piece, int):
                code = piece
            else:
                said = (said + piece)[-LAST_WORDS_BYTES_MAX:]
    last = said.decode(errors="replace").strip().rpartition("\n")[2]
    if code == KILLED and time.monotonic() - began_s >= check.timeout_s:
        return f"the command that checks it took longer than {check.timeout_s:g} s", last
    return f"the command that checks it ended with {code}" if code else "", last


async def _code(engine: Engine, number: str) -> int:
    """Of a command whose output has ended. Raises `EnvironmentFault`."""
    until_s = time.monotonic() + CODE_WAIT_S
    while time.monotonic() < until_s:
        found = await asyncio.to_thread(engine.find_command, number)
        if not found.running and found.code is not None:
            return 128 - found.code if found.code in SIGNALS else found.code
        await asyncio.sleep(CODE_POLL_S)
    raise _failed("the engine does not say how it ended")


async def _end(engine: Engine, container: str, number: str) -> None:
    """Kill what runs of it. Where the container is gone, so is the command."""
    until_s = time.monotonic() + CODE_WAIT_S
    while time.monotonic() < until_s:
        found = await asyncio.to_thread(engine.find_command, number)
        if not found.running:
            return
        if found.pid:
            await asyncio.to_thread(_kill_session, found.pid, engine.first_process(container))
        await asyncio.sleep(CODE_POLL_S)


def _kill_session(leader: int, first: int) -> None:
    """Kill the session of this process, and nothing that is not in the container whose first process that is."""
    container = _process_namespace(first)
    if not container or container == _process_namespace(os.getpid()):
        return
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with suppress(ProcessLookupError, PermissionError):
            pid = int(entry.name)
            if os.getsid(pid) == leader and _process_namespace(pid) == container:
                os.kill(pid, signal.SIGKILL)


def _process_namespace(pid: int) -> str:
    """Which one it is in; empty where that cannot be told."""
    try:
        return str(Path(f"/proc/{pid}/ns/pid").readlink())
    except OSError:
        return ""


def _failed(why: str) -> Exception:
    return fault("exec_failed", f"The command could not be run in the container: {why.rstrip('.')}.")


def found_of(said: dict[str, Any]) -> Found:
    """What matters of the engine's answer about a command."""
    code = said.get("ExitCode")
    return Found(
        bool(said.get("Running")), code if isinstance(code, int) else None, int(said.get("Pid") or 0)
    )
