"""What an environment program has on its computer: a runtime folder with sockets and replicas' files, and processes.

    DIR/program.lock     held (flock) by the program for as long as it lives
    DIR/program.json     its handshake, so that an agent that comes later finds the socket
    DIR/program.log      what the program itself writes on stderr
    DIR/replicas/HEX/    one replica: record.json, status, log.0, log.1, scratch/

Unix socket paths may have about 100 bytes only, so that sockets of a deep runtime folder live in a short folder
of their own under the system's temporary folder. Everything is readable by its owner alone. Who is killed leaves that folder behind:
the next program of the same user clears those in which nobody listens any more.

A process id is used again sooner or later; together with the boot and the time at which its process started it is not.
"""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from colla.atomic_file import write_atomically
from colla.environments.protocol import PORTS_SUFFIX, EnvironmentFault, Exit, PrepareProgress, ReplicaSpec
from colla.model.ids import ReplicaId, digest

SOCKET_PATH_BYTES_MAX: Final = 100
"""macOS allows 104, Linux 108."""
LISTEN_BACKLOG: Final = 512
OPEN_FILES_MAX: Final = 65_536
LOG_SEGMENT_BYTES_MAX: Final = 512 << 10
"""A replica's log has two segments."""
SOCKET_NAME_HEX: Final = 16
FILES_PER_LINE: Final = 500
"""Progress of a preparation is told once per so many files."""
YOUNG_FOLDER_S: Final = 600.0
"""A folder for sockets that changed so lately is left alone."""
POLL_S: Final = 0.1
"""Where the kernel has no pidfd (macOS), the end of a process is seen this much later."""
KILL_PASSES_MAX: Final = 50


def fault(code: str, message: str, hint: str = "", *, retryable: bool = False) -> EnvironmentFault:
    """Short for the exception."""
    return EnvironmentFault(code, message, hint, retryable=retryable)


def complain(text: str) -> None:
    """Say it if it can be said: a complaint that cannot be written must not break what goes on."""
    with suppress(OSError):
        print(text, file=sys.stderr, flush=True)


# -- folders and sockets --------------------------------------------------------------------------------------


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the program remembers of a replica across its own restarts."""

    spec: ReplicaSpec
    started_at: float
    handle: str = ""
    """Empty until the launch is complete: whoever finds it empty cleans up."""
    ready_at: float | None = None
    exit: Exit | None = None


def private_folder(path: Path) -> Path:
    """Create `path` for its owner alone. Raises `EnvironmentFault` when it belongs to somebody else."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise EnvironmentFault(
            "directory_not_owned", f"{path} belongs to somebody else", "Choose another folder."
        )
    path.chmod(0o700)
    return path


class RuntimeFolder:
    """The folder of one environment program."""

    def __init__(self, path: Path) -> None:
        self.path = private_folder(path.absolute())
        self.replicas = private_folder(self.path / "replicas")
        self.lock = self.path / "program.lock"
        self.handshake = self.path / "program.json"
        self.log = self.path / "program.log"

    @property
    def sockets(self) -> Path:
        """The folder of the Unix sockets, the same for every program of this runtime folder."""
        return private_folder(folder_for_sockets(self.path / "sockets", SOCKET_NAME_HEX + len(".sock.app")))

    @property
    def control(self) -> Path:
        """The socket that serves the protocol."""
        return self.sockets / "control.sock"

    def tidy(self) -> None:
        """At the program's end: give back what is outside of the folder, unless a replica still needs it."""
        sockets = self.sockets
        (sockets / "control.sock").unlink(missing_ok=True)
        with suppress(OSError):
            sockets.rmdir()

    def kill_all(self) -> None:
        """Kill the program of this folder and its replicas, without asking it: for one that hangs.

        Each is known by its last argument: the program by this folder, a bridge, which outlives it, by its replica.
        """
        replicas = [place.path.name for place in self.places()]
        for process in psutil.process_iter(["cmdline"]):
            words = process.info["cmdline"] or [""]
            is_bridge = words[-1] in replicas and any("bridge.main" in word for word in words)
            is_program = words[-2:] == ["--runtime", str(self.path)]
            if (is_bridge or is_program) and (found := Identity.of(process.pid)):
                kill_tree(found)

    def place(self, replica: ReplicaId) -> Place:
        """The files of one replica, which need not exist yet."""
        return Place(self.replicas / replica.hex(), self.sockets / f"{replica.hex()[:SOCKET_NAME_HEX]}.sock")

    def places(self) -> list[Place]:
        """Those of every replica that left a folder, oldest first."""
        known = [path for path in self.replicas.iterdir() if len(path.name) == 32]
        return [
            self.place(ReplicaId(bytes.fromhex(path.name)))
            for path in sorted(known, key=lambda path: (path.stat().st_mtime, path.name))
        ]


class Place:
    """The folder and the socket of one replica."""

    def __init__(self, path: Path, endpoint: Path) -> None:
        self.path = path
        self.endpoint = endpoint
        self.scratch = path / "scratch"
        self.status = path / "status"
        self.logs = (path / "log.0", path / "log.1")
        self.app_socket = endpoint.with_name(endpoint.name + ".app")
        """Where a program without a sandbox may listen."""
        self.control = endpoint.with_name(endpoint.name + ".ctl")
        """Where the bridge takes commands to run beside its program."""
        self.follower = endpoint.with_name(endpoint.name + ".fol")
        """Where the follower of what it keeps listens."""
        self.ports = endpoint.with_name(endpoint.name + PORTS_SUFFIX)
        """Where the further ports of a household are reached."""
        self._record = path / "record.json"

    def create(self, record: Record) -> None:
        """Make the folder, with an empty scratch folder, and write the record into it."""
        private_folder(self.path)
        for part in (self.scratch, self.scratch / "home", self.scratch / "tmp"):
            private_folder(part)
        self.write(record)

    def write(self, record: Record) -> None:
        """Remember the record."""
        write_atomically(self._record, msgspec.json.encode(record))

    def read(self) -> Record | None:
        """The record, or None when it is missing or broken."""
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=Record)
        except (OSError, msgspec.DecodeError):
            return None

    def listen(self) -> socket.socket:
        """A fresh listener on the replica's socket."""
        return listen_on(self.endpoint)

    def clear_scratch(self) -> None:
        """What a replica kept dies with it; so does its socket."""
        self.endpoint.unlink(missing_ok=True)
        self.app_socket.unlink(missing_ok=True)
        self.ports.unlink(missing_ok=True)
        self.control.unlink(missing_ok=True)
        self.follower.unlink(missing_ok=True)
        remove_tree(self.scratch)

    def delete(self) -> None:
        """Forget the replica, its logs included."""
        self.clear_scratch()
        remove_tree(self.path)


def folder_for_sockets(wanted: Path, name_bytes: int) -> Path:
    """`wanted`, or where that is too deep for sockets with names so long, a short folder: always the same one."""
    if len(os.fsencode(wanted)) + 1 + name_bytes <= SOCKET_PATH_BYTES_MAX:
        return wanted
    name = f"{_short_prefix()}{digest(os.fsencode(wanted.parent)).hex()[:12]}"
    return Path(tempfile.gettempdir()) / name


def _short_prefix() -> str:
    return f"colla-{os.getuid()}-"


def clear_dead_folders() -> None:
    """Remove the short folders of this user whose sockets nobody serves any more."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_short_prefix()}*"):
        # Whoever has just made one may not listen yet; what is somebody else's, or went meanwhile, is no concern of ours.
        with suppress(OSError):
            found = folder.lstat()
            young = time.time() - found.st_mtime < YOUNG_FOLDER_S
            ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()
            if ours and not young and not any(_is_served(path) for path in folder.iterdir()):
                remove_tree(folder)


def _is_served(path: Path) -> bool:
    """Whether somebody listens there; a queue that is full is somebody's, too."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as asking:
        asking.setblocking(False)
        try:
            asking.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            return False
        except OSError:
            return True
        return True


def listen_on(path: Path) -> socket.socket:
    """A listener on a Unix socket that only its owner can reach; replaces what was there."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen(LISTEN_BACKLOG)
    except BaseException:
        listener.close()
        raise
    return listener


def remove_tree(path: Path) -> None:
    """Delete a folder even if its program took away its own rights to it. Symbolic links are not followed."""

    def unlock(function: object, name: str, _error: object) -> None:
        target = Path(name)
        if target != path:  # What is above is not ours to change: it may be the system's temporary folder.
            target.parent.chmod(0o700)
        if target.is_symlink() or not target.is_dir():
            target.unlink(missing_ok=True)
            return
        target.chmod(0o700)
        shutil.rmtree(target, ignore_errors=True)

    try:
        if path.exists():
            shutil.rmtree(path, onerror=unlock)
    except PermissionError:
        # What containers wrote belongs to further ids of this user, which only the engine's user namespace has.
        words = ["podman", "unshare", "rm", "-rf", "--", str(path)]
        if not shutil.which("podman") or subprocess.run(words, capture_output=True, cwd="/").returncode:
            raise


# -- artifacts ------------------------------------------------------------------------------------------------


def check_artifact(artifact: str) -> Path:
    """The folder, resolved. Raises `EnvironmentFault` when it is missing, unreadable, empty or no folder."""
    path = Path(artifact)
    if not path.is_absolute():
        raise fault(
            "artifact_relative", f"{artifact!r} is no absolute path.", "Give the full path of the folder."
        )
    try:
        path = path.resolve(strict=True)
        with os.scandir(path) as entries:
            empty = next(entries, None) is None
    except (FileNotFoundError, NotADirectoryError):
        raise fault(
            "artifact_missing", f"There is no folder {artifact}.", "Fetch the service's object first."
        ) from None
    except (PermissionError, OSError) as error:
        raise fault(
            "artifact_unreadable", f"{artifact} cannot be read: {error.strerror}.", "See its permissions."
        ) from None
    if empty:
        raise fault("artifact_empty", f"The folder {artifact} is empty.", "Deploy a folder that has files.")
    return path


async def count_artifact(artifact: str) -> AsyncIterator[PrepareProgress]:
    """The preparation of kinds that use the files as they are: see that all of them can be found."""
    root = check_artifact(artifact)
    files = size = 0
    for folder, _, names in os.walk(root):
        for name in names:
            files += 1
            size += (Path(folder) / name).lstat().st_size
            if files % FILES_PER_LINE == 0:
                yield PrepareProgress(files=files, size_bytes=size)
    yield PrepareProgress(done=True, files=files, size_bytes=size)


# -- processes ------------------------------------------------------------------------------------------------


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """One process for ever: id, boot, and start time as its kernel counts."""

    pid: int
    boot: str
    started: str

    @classmethod
    def of(cls, pid: int) -> Identity | None:
        """Who has this id now; None when nobody does, or only a zombie."""
        started = _start_time(pid)
        return None if started is None else cls(pid, _boot(), started)

    def lives(self) -> bool:
        """Whether that very process still runs."""
        return Identity.of(self.pid) == self


def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return str(int(psutil.boot_time()))


def _start_time(pid: int) -> str | None:
    if sys.platform == "linux":
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            return None
        return None if fields[0] in (b"Z", b"X") else fields[19].decode()
    try:
        process = psutil.Process(pid)
        return None if process.status() == psutil.STATUS_ZOMBIE else f"{process.create_time():.2f}"
    except psutil.Error:
        return None


async def until_ended(process: Identity) -> None:
    """Return once that process has ended. Cheap where the kernel has pidfds; otherwise it is polled."""
    try:
        fd = os.pidfd_open(process.pid)
    except AttributeError:
        while process.lives():  # noqa: ASYNC110 - nothing here could set an event
            await asyncio.sleep(POLL_S)
        return
    except ProcessLookupError:
        return
    try:
        if not process.lives():
            return
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        loop.add_reader(fd, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(fd)
    finally:
        os.close(fd)


def kill(process: Identity) -> None:
    """Kill that very process, if it still lives."""
    if process.lives():
        try:
            os.kill(process.pid, 9)
        except ProcessLookupError:
            return


def tree(process: Identity) -> list[psutil.Process]:
    """The process and everything below it."""
    if not process.lives():
        return []
    try:
        top = psutil.Process(process.pid)
        return [top, *top.children(recursive=True)]
    except psutil.Error:
        return []


def kill_tree(process: Identity) -> None:
    """Kill everything below the process, then itself: while it lives, orphans come to it and can be found."""
    for _ in range(KILL_PASSES_MAX):
        # The dead stay in the tree for as long as a parent that hangs does not wait for them.
        below = [one for one in tree(process)[1:] if Identity.of(one.pid)]
        if not below:
            break
        for one in below:
            try:
                one.kill()
            except psutil.Error:
                continue
        psutil.wait_procs(below, timeout=0.02)
    kill(process)


def find_by_argument(argument: str) -> list[int]:
    """The processes that carry `argument` in their command line."""
    found: list[int] = []
    for process in psutil.process_iter(["cmdline"]):
        if argument in (process.info["cmdline"] or []):
            found.append(process.pid)
    return found


def raise_open_files() -> None:
    """Let this program open as many files as it may."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
