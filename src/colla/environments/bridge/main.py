"""The bridge: runs beside one program, inside its sandbox, and joins it to the world. Standard library only.

It is started as `python -I -S -c START FOLDER CONFIG_FD REPLICA` (`sandbox.start_bridge`), starts the program as its child, and owns
what must outlive the environment's own program: the listener, the log and the notes about what happened. So a replica
goes on, and its end is known, whatever happens to the environment or the agent. It

- accepts on the inherited Unix listener and copies bytes to where the program listens (`port_finder`),
  since inside a network namespace nobody else reaches those (a program that takes LISTEN_FDS accepts itself);
- opens a port of the loopback for each thing that the program may reach (`Way`);
- writes the program's lines to two log segments of bounded size, numbered and dated;
- passes signals on to the program's process group: as first process of a PID namespace it can be signalled
  where the program, without a handler of its own, could not; SIGALRM is passed on as SIGKILL;
- fences the program in where there is no sandbox around both of them (`fence`);
- runs commands beside the program, and holds it still for a moment, when the environment asks for it (`Request`);
- measures what the program writes into its scratch folder and ends it when that is too much (`Room`);
- has what the program keeps laid before its start, and followed to its end (`Keeping`);
- reaps orphans and leaves no process behind when the program ends.

Notes are JSON lines in the status file: {"program": pid, "port": n}, {"listening": "unix"|"port"}, {"silent": [port]}, {"check": text},
{"failed": text}, {"overfull": text}, {"unkept": folder}, {"exited": code|null, "signal": n|null}.

It runs as a package of its own, with nothing else of colla in sight.
"""

# Importing pathlib would add a fifth to the time until the program starts.
# ruff: noqa: PTH116, PTH123, PTH208
from __future__ import annotations

import _thread
import contextlib
import errno
import json
import os
import resource
import selectors
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable
from typing import Any, NoReturn

from .freezer import Freezer
from .port_finder import Finder

CONNECTIONS_MAX = 512
"""Beyond it, connections wait in the listener's queue."""
POLL_FIRST_S, POLL_GROWTH, POLL_MAX_S = 0.004, 1.2, 0.1
DRAIN_BYTES_MAX = 1 << 20
"""What is still read of a program's output once it has ended."""
PR_SET_CHILD_SUBREAPER = 36


class Bridge:
    """The loop. Owns every descriptor that was inherited and the program's process."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.config = config
        for fd in (config["listener"], config["status"], *config["logs"]):
            os.set_inheritable(fd, False)
        self.selector: selectors.BaseSelector = selectors.DefaultSelector()
        self.listener = socket.socket(fileno=config["listener"])
        self.log = LogSegments(config["logs"], config["log_bytes_max"])
        self.port: int = config["port"] or free_port()
        self.env: dict[str, str] = config["env"] | {"PORT": str(self.port)}
        self.target: tuple[int, Any] | None = None
        self.finder = Finder(config, self.port, self.selector, self.note)
        self.joints: dict[int, Joint] = {}
        self.accepting = False
        self.overfull = self.unkept = False
        self.program = 0
        self.program_status: int | None = None
        self.outputs: list[Output] = []
        self.check = Check(self)
        self.freezer = create_freezer(config["group"])
        self.freezer_lock = _thread.allocate_lock()
        """Held from before `freeze` until after `thaw`."""
        self.requests = Requests(self)
        self.room = Room(config)
        self.keeping: Keeping | None = None
        self.ways = [Way(self, way) for way in config["ways"]]
        if config.get("fence"):
            config["fence"]["ways"] = [way.port for way in self.ways]
        self.signals, wake = os.pipe()
        for fd in (self.signals, wake):
            os.set_blocking(fd, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        for number in (*FORWARDED, signal.SIGCHLD, signal.SIGALRM):
            signal.signal(number, lambda *_: None)
        self.selector.register(self.signals, selectors.EVENT_READ, self.on_signals)

    def note(self, **facts: object) -> None:
        with contextlib.suppress(OSError):
            os.write(self.config["status"], json.dumps(facts).encode() + b"\n")

    def watch(self, sock: Any, before: int, after: int, joint: Joint) -> None:
        if before == after:
            return
        if not before:
            self.selector.register(sock, after, joint.on_ready)
        elif not after:
            self.selector.unregister(sock)
        else:
            self.selector.modify(sock, after, joint.on_ready)

    # --- the program -------------------------------------------------------------------------------------

    def launch(self) -> None:
        """Start the program in a session of its own. Notes its pid, or why it could not be started."""
        reads = []
        writes = []
        for _ in ("stdout", "stderr", "problem"):
            read, write = os.pipe()
            reads.append(read)
            writes.append(fd_above_3(write))
        self.program = os.fork()
        if not self.program:
            become_program(self.config, self.env, writes)
        for write in writes:
            os.close(write)
        problem = os.read(reads[2], 4096)
        os.close(reads[2])
        if problem:
            self.note(failed=problem.decode(errors="replace"))
            os.waitpid(self.program, 0)
            sys.exit(127)
        self.note(program=self.program, port=self.port)
        for fd, stream in ((reads[0], "o"), (reads[1], "e")):
            output = Output(fd, stream, self.log)
            self.outputs.append(output)
            self.selector.register(fd, selectors.EVENT_READ, self.on_output)

    def on_output(self, fd: Any, _mask: int) -> None:
        for output in self.outputs:
            if output.fd == fd and output.read() == 0:
                self.selector.unregister(fd)
                os.close(fd)
                self.outputs.remove(output)
                return

    def on_signals(self, _fd: Any, _mask: int) -> None:
        for number in os.read(self.signals, 256):
            if number != signal.SIGCHLD and self.program_status is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.program, signal.SIGKILL if number == signal.SIGALRM else number)
        self.reap()

    def reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if not pid:
                    return
                if pid == self.program:
                    self.program_status = status
                elif pid == self.check.pid:
                    self.check.ended(status)
                else:
                    self.requests.ended(pid, status)

    # --- the endpoint ------------------------------------------------------------------------------------

    def find_target(self) -> bool:
        """Whether the program listens where it was told to. Until then a port of its own will do."""
        found, final = self.finder.look(descendants)
        if found is not None and found != self.target:
            self.target = found
            self.listener.setblocking(False)
            self.note(listening="unix" if found[0] == socket.AF_UNIX else "port")
            self.accept_if_room()
        return final

    def accept(self, _listener: Any, _mask: int) -> None:
        assert self.target is not None
        try:
            near, _ = self.listener.accept()
        except OSError:
            return
        family, address = self.target
        far = socket.socket(family, socket.SOCK_STREAM)
        for sock in (near, far):
            sock.setblocking(False)
        if family != socket.AF_UNIX:
            far.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if far.connect_ex(address) not in (0, errno.EINPROGRESS):
            near.close()
            far.close()
            return
        joint = Joint(self, near, far)
        self.joints[id(joint)] = joint
        self.accept_if_room()

    def joint_closed(self, joint: Joint) -> None:
        self.joints.pop(id(joint), None)
        self.accept_if_room()

    def accept_if_room(self) -> None:
        room = self.target is not None and len(self.joints) < CONNECTIONS_MAX
        if room and not self.accepting:
            self.selector.register(self.listener, selectors.EVENT_READ, self.accept)
        elif self.accepting and not room:
            self.selector.unregister(self.listener)
        self.accepting = room

    # --- life --------------------------------------------------------------------------------------------

    def run(self) -> NoReturn:
        """Serve until the program has ended; exits as it did."""
        if "kept" in self.config:
            self.keeping = Keeping(self)
        self.launch()
        pause: float | None = None if self.config["listen"] == "fds" else POLL_FIRST_S
        give_up_at = time.monotonic() + self.config["start_period_s"]
        due = time.monotonic()
        while self.program_status is None:
            if pause is not None and (self.finder.news or time.monotonic() >= due):
                if self.find_target() or time.monotonic() > give_up_at:
                    pause = None
                else:
                    pause = min(pause * POLL_GROWTH, POLL_MAX_S)
                    due = time.monotonic() + pause
            waits = [max(0.0, due - time.monotonic())] if pause is not None else []
            steps = (self.check.step(), self.measure(), self.requests.step())
            waits += [wait for wait in steps if wait is not None]
            timeout = min(waits, default=None)
            for key, mask in self.selector.select(timeout):
                # A callback may have closed what a later key of the same batch names.
                if self.selector.get_map().get(key.fd) is key:
                    key.data(key.fileobj, mask)
        self.end(self.program_status)

    def measure(self) -> float | None:
        """End the program if it has written too much; when to measure again (seconds from now)."""
        again, too_much = self.room.step()
        if self.room.growing and not self.unkept:
            self.unkept = True
            self.note(unkept=self.room.growing)
        if too_much and not self.overfull:
            self.overfull = True
            self.note(overfull=f"it wrote {too_much} into its scratch folder")
        if self.overfull and self.program_status is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.program, signal.SIGKILL)  # What it has started ends with it: see `end`.
        return again

    def end(self, status: int) -> NoReturn:
        self.check.kill()
        kill_descendants(self.program)
        for output in self.outputs:
            left = DRAIN_BYTES_MAX
            while left > 0 and (count := output.read()):
                left -= count
            if output.rest:
                self.log.write(output.stream, output.rest)
        if self.keeping is not None:
            self.keeping.escort.end()
        code = os.waitstatus_to_exitcode(status)
        if code < 0:
            self.note(exited=None, signal=-code)
            sys.exit(128 - code)
        self.note(exited=code, signal=None)
        sys.exit(code)


def free_port() -> int:
    """A TCP port of the loopback that was free a moment ago; nothing better exists without a namespace."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


def main() -> NoReturn:
    """Read the configuration from its descriptor and serve."""
    with open(int(sys.argv[1]), "rb") as file:
        config = json.load(file)
    if not config["contained"]:
        prctl(PR_SET_CHILD_SUBREAPER, 1)
    Bridge(config).run()


# -- becoming the program -------------------------------------------------------------------------------------


FORWARDED = tuple(getattr(signal, f"SIG{name}") for name in ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2"))
PR_SET_PDEATHSIG = 1


def fd_above_3(fd: int) -> int:
    """The same file under a number that the program's inherited listener (3) does not overwrite."""
    import fcntl

    if fd > 3:
        return fd
    other: int = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 10)
    os.close(fd)
    return other


def become_program(config: dict[str, Any], env: dict[str, str], writes: list[int]) -> NoReturn:
    """In the child: turn into the program, or tell the parent why not."""
    try:
        os.setsid()
        for number in (*FORWARDED, signal.SIGCHLD, signal.SIGPIPE):
            signal.signal(number, signal.SIG_DFL)
        if not config["contained"]:
            prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if config["group"]:
            os.write(config["group"]["enter"], b"0")
        env = dict(env)
        if config["listen"] == "fds":
            os.dup2(config["listener"], 3, inheritable=True)
            os.set_inheritable(3, True)
            env |= {"LISTEN_FDS": "1", "LISTEN_FDNAMES": "http", "LISTEN_PID": str(os.getpid())}
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(writes[0], 1)
        os.dup2(writes[1], 2)
        for name, value in config["rlimits"].items():
            kind = getattr(resource, name)
            hard = resource.getrlimit(kind)[1]
            limit = value if hard == resource.RLIM_INFINITY else min(value, hard)
            resource.setrlimit(kind, (limit, limit))
        os.chdir(config["cwd"])
        command = config["command"]
        if config.get("fence"):
            from .fence import fence_in

            fence_in(config["fence"], int(env["PORT"]))
        os.execvpe(command[0], command, env)
    except OSError as problem:
        os.write(writes[2], f"{config['command'][0]}: {problem.strerror or problem}".encode())
    except BaseException as problem:
        os.write(writes[2], repr(problem).encode())
    os._exit(127)


def prctl(option: int, value: int) -> None:
    """Linux only; elsewhere the process group is all that can be held together."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(option, int(value), 0, 0, 0)


# -- the command that checks its health -----------------------------------------------------------------------


CHECK_CHANGES_MAX = 401  # Notes about health; an odd number, so that what changes for ever ends as unhealthy.


class Check:
    """Runs the command that checks the program's health, now and then, one at a time; notes what changes."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge, self.config = bridge, bridge.config
        self.pid = 0
        self.due = time.monotonic()
        self.found: str | None = None
        self.changes = 0

    def step(self) -> float | None:
        """Start, or end, what is due; when to be called again (seconds from now)."""
        if not self.config.get("check"):
            return None
        if time.monotonic() >= self.due:
            if self.pid:
                self.told(f"the command that checks it took longer than {self.config['check_timeout_s']:g} s")
                self.kill()
            else:
                self.launch()
            self.due = time.monotonic() + self.config["check_timeout_s"]
        return max(0.0, self.due - time.monotonic())

    def launch(self) -> None:
        nowhere = fd_above_3(os.open(os.devnull, os.O_RDWR))
        self.pid = os.fork()
        if not self.pid:
            command = {"command": self.config["check"], "listen": "port"}
            become_program(self.config | command, self.bridge.env, [nowhere] * 3)
        os.close(nowhere)

    def ended(self, status: int) -> None:
        code = os.waitstatus_to_exitcode(status)
        if code != -signal.SIGKILL:  # Otherwise it took too long.
            self.told("" if code == 0 else f"the command that checks it ended with {code}")
        self.pid = 0
        # What is not healthy yet, or any more, is looked at sooner.
        self.due = time.monotonic() + min(self.config["check_interval_s"], 0.2 if self.found else 3600.0)

    def told(self, found: str) -> None:
        if found != self.found and self.changes < CHECK_CHANGES_MAX:
            self.found, self.changes = found, self.changes + 1
            self.bridge.note(check=found)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self.pid:
                os.killpg(self.pid, signal.SIGKILL)


# -- what the environment asks for ----------------------------------------------------------------------------


REQUESTS_MAX = 4
"""At the same time; further ones are hung up on."""
REQUEST_BYTES_MAX = 128 << 10
TIMEOUT_S_MAX = 3600.0
FREEZE_S_MAX = 1.0
"""Whoever waits for the program must not take it for dead."""


class Requests:
    """All that go on now. Each is a connection to the inherited control socket that begins with a line of JSON."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge = bridge
        self.open: list[Request] = []
        os.set_inheritable(bridge.config["control"], False)
        self.listener = socket.socket(fileno=bridge.config["control"])
        self.listener.setblocking(False)
        bridge.selector.register(self.listener, selectors.EVENT_READ, self.accept)

    def accept(self, _listener: Any, _mask: int) -> None:
        """Somebody wants something."""
        with contextlib.suppress(OSError):
            connection, _ = self.listener.accept()
            if len(self.open) >= REQUESTS_MAX:
                connection.close()
                return
            # It blocks for the command, whose output it becomes; we ourselves never wait for it.
            connection.setblocking(True)
            self.open.append(Request(self, connection))

    def ended(self, pid: int, status: int) -> None:
        """A child has ended, one of ours perhaps."""
        for request in self.open:
            if request.pid == pid:
                request.ended(status)

    def step(self) -> float | None:
        """End what takes too long; when to be called again (seconds from now)."""
        for request in list(self.open):
            if time.monotonic() >= request.until:
                request.stop()
        now = time.monotonic()
        return min((request.until - now for request in self.open if now < request.until), default=None)


class Request:
    """One of them. Who hangs up ends it.

    {"command": [...], "timeout_s": n} runs a command as isolated as the program, with the same variables and limits. What it writes is
    what comes back; last come a zero byte, its exit code and a line's end.

    {"freeze_s": n} holds the program still, with all that it has started. A line comes back once nothing moves any more; when the time is
    over it goes on, and the connection ends.
    """

    def __init__(self, requests: Requests, connection: socket.socket) -> None:
        self.requests, self.connection, self.bridge = requests, connection, requests.bridge
        self.asked, self.pid, self.until = b"", 0, time.monotonic() + TIMEOUT_S_MAX
        self.freezes = False
        self.trailer = b""
        self.bridge.selector.register(connection, selectors.EVENT_READ, self.on_ready)

    def on_ready(self, _connection: Any, mask: int) -> None:
        """Its line comes, or the end of its command can be told, or the other side has hung up."""
        try:
            if mask & selectors.EVENT_WRITE:
                self.connection.send(self.trailer, socket.MSG_DONTWAIT)
                self.close()
                return
            data = self.connection.recv(REQUEST_BYTES_MAX, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        begun = self.pid or self.freezes
        self.asked += b"" if begun else data
        if not data or len(self.asked) > REQUEST_BYTES_MAX:
            self.kill()
            self.close()
        elif not begun and self.asked.endswith(b"\n"):
            try:
                self.begin(json.loads(self.asked))
            except (ValueError, KeyError, TypeError, OSError):
                self.close()

    def begin(self, wanted: dict[str, Any]) -> None:
        """Do what was asked for. Raises when that makes no sense."""
        if "freeze_s" in wanted:
            self.until = time.monotonic() + min(float(wanted["freeze_s"]), FREEZE_S_MAX)
            if not self.bridge.freezer_lock.acquire(blocking=False):
                raise ValueError("it is held still already")
            self.freezes = True
            if not self.bridge.freezer.freeze(self.until):
                raise ValueError("it does not stand still")
            self.connection.send(b"frozen\n", socket.MSG_DONTWAIT)
            return
        command, timeout_s = [str(word) for word in wanted["command"]], float(wanted["timeout_s"])
        self.until = time.monotonic() + min(timeout_s, TIMEOUT_S_MAX)
        self.pid = os.fork()
        if not self.pid:
            output = fd_above_3(os.dup(self.connection.fileno()))
            told = self.bridge.config | {"command": command, "listen": "port"}
            become_program(told, self.bridge.env, [output] * 3)

    def ended(self, status: int) -> None:
        """What the command has left in its process group ends with it; then its code is told."""
        self.kill()
        self.pid = 0
        self.trailer = b"\0%d\n" % os.waitstatus_to_exitcode(status)
        self.until = time.monotonic() + TIMEOUT_S_MAX
        self.bridge.selector.modify(self.connection, selectors.EVENT_WRITE, self.on_ready)

    def stop(self) -> None:
        """Its time is over. A command that is killed still tells its code."""
        if self.pid:
            self.kill()
        else:
            self.close()

    def kill(self) -> None:
        """End the command and its process group."""
        if self.pid:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Hang up, also on what still holds the connection as its output."""
        if self.freezes:
            self.bridge.freezer.thaw()
            self.bridge.freezer_lock.release()
        self.bridge.selector.unregister(self.connection)
        self.requests.open.remove(self)
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)
        self.connection.close()


def create_freezer(cgroup: dict[str, Any] | None) -> Freezer[int]:
    """Create the freezer for the program and for all commands that run beside it.

    Args:
        cgroup: The program's cgroup, or None to use signals. It holds three file descriptors: a process
            joins by writing to `enter`, `freeze` accepts the values `on` and `off`, and `state` contains
            the value `frozen` once all processes are suspended.
    """

    def set_frozen(descriptor: int, frozen: bool) -> bool:
        assert cgroup is not None
        os.pwrite(descriptor, cgroup["on" if frozen else "off"].encode(), 0)
        return cgroup["frozen"].encode() in os.pread(cgroup["state"], 4096, 0)

    if not cgroup:
        return Freezer(list, set_frozen, descendants)
    for name in ("enter", "freeze", "state"):
        os.set_inheritable(cgroup[name], False)
    return Freezer(lambda: [cgroup["freeze"]], set_frozen, list)


# -- what it keeps --------------------------------------------------------------------------------------------


KEPT_FILES_MAX = 1_000_000


class Keeping:
    """The program, as the escort of its follower needs it (`escort.Programs`). Once this is made, the data are laid."""

    def __init__(self, bridge: Bridge) -> None:
        from .escort import Escort

        self.bridge, config = bridge, bridge.config
        self.has_turn = False
        for file in config["kept_files"]:
            os.set_inheritable(file, False)
        self.escort = Escort(config["kept"], config["kept_files"][0], self)
        OURS.append(lambda: self.escort.pid)
        if not self.escort.until_laid():
            bridge.note(failed=self.escort.problem)
            sys.exit(127)
        if bridge.room.bytes_max:
            _thread.start_new_thread(self.measure, ())

    def measure(self) -> None:
        """What is ignored, or more than may be kept, has as much room as a scratch folder. There may be too many files for the loop."""
        kept = self.bridge.config["kept"]
        bytes_max = kept["bytes_max"] + self.bridge.room.bytes_max
        room = Room({"scratch": [kept["root"]], "scratch_bytes_max": bytes_max}, KEPT_FILES_MAX)
        while not (found := room.step())[1]:
            time.sleep(found[0] or 0.0)
        self.abandon(f"it wrote {found[1]} into the folders that it keeps")

    def pids(self) -> list[int]:
        return descendants()

    def freeze(self, until: float) -> bool:
        self.has_turn = self.bridge.freezer_lock.acquire(timeout=max(0.0, until - time.monotonic()))
        return self.has_turn and self.bridge.freezer.freeze(until)

    def thaw(self) -> None:
        if self.has_turn:
            self.bridge.freezer.thaw()
            self.bridge.freezer_lock.release()

    def abandon(self, why: str) -> None:
        self.bridge.note(overfull=why)
        os.kill(os.getpid(), signal.SIGALRM)


# -- connections ----------------------------------------------------------------------------------------------


CHUNK_BYTES = 64 << 10


class Joint:
    """Two connected sockets whose bytes are copied both ways; at most one chunk waits in each direction."""

    def __init__(self, bridge: Bridge, near: socket.socket, far: socket.socket, first: bytes = b"") -> None:
        self.bridge, self.near, self.far = bridge, near, far
        self.waiting = {near: b"", far: first}
        """What is still to be written to each; `first` goes before all that comes from near."""
        self.ended = {near: False, far: False}
        self.connecting = True
        self.masks = {near: 0, far: 0}
        self.watch()

    def watch(self) -> None:
        for sock, other in ((self.near, self.far), (self.far, self.near)):
            mask = 0
            if self.connecting:
                mask = selectors.EVENT_WRITE if sock is self.far else 0
            else:
                if not self.ended[sock] and not self.waiting[other]:
                    mask |= selectors.EVENT_READ
                if self.waiting[sock]:
                    mask |= selectors.EVENT_WRITE
            self.bridge.watch(sock, self.masks[sock], mask, self)
            self.masks[sock] = mask

    def on_ready(self, sock: Any, mask: int) -> None:
        other = self.far if sock is self.near else self.near
        try:
            if self.connecting:
                if problem := self.far.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(problem, os.strerror(problem))
                self.connecting = False
            if mask & selectors.EVENT_WRITE and self.waiting[sock]:
                self.write(sock)
            if mask & selectors.EVENT_READ and not self.waiting[other]:
                data = sock.recv(CHUNK_BYTES)
                self.waiting[other] = data
                if data:
                    self.write(other)
                else:
                    self.ended[sock] = True
                    other.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            pass
        except OSError:
            # Whichever side broke off, the other learns it by its connection being closed.
            self.close()
            return
        if all(self.ended.values()) and not any(self.waiting.values()):
            self.close()
        else:
            self.watch()

    def write(self, sock: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            sent = sock.send(self.waiting[sock])
            self.waiting[sock] = self.waiting[sock][sent:]

    def close(self) -> None:
        for sock in (self.near, self.far):
            self.bridge.watch(sock, self.masks[sock], 0, self)
            sock.close()
        self.bridge.joint_closed(self)


JOINTS_MAX = 256
"""Connections of one program by all its ways; further ones are closed at once."""
BACKLOG = 64


class Way:
    """One of them; listens from the beginning, so that the program finds it there."""

    def __init__(self, bridge: Bridge, config: dict[str, Any]) -> None:
        self.bridge, self.door, self.first = bridge, config["socket"], config["first"].encode()
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
        self.listener.setblocking(False)
        self.port: int = self.listener.getsockname()[1]
        bridge.env |= {name: text.format(self.port) for name, text in config["variables"].items()}
        bridge.selector.register(self.listener, selectors.EVENT_READ, self.accept)

    def accept(self, _listener: Any, _mask: int) -> None:
        """Join what comes to the door. While the agent is away nobody opens, and the connection ends."""
        try:
            near, _ = self.listener.accept()
        except OSError:
            return
        far = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            if len(self.bridge.joints) >= JOINTS_MAX:
                raise ConnectionRefusedError
            for sock in (near, far):
                sock.setblocking(False)
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            far.connect(self.door)
        except OSError:
            for sock in (near, far):
                with contextlib.suppress(OSError):
                    sock.close()
            return
        joint = Joint(self.bridge, near, far, self.first)
        self.bridge.joints[id(joint)] = joint


# -- what it writes on stdout and stderr ----------------------------------------------------------------------


CHUNK_BYTES = 64 << 10
LINE_BYTES_MAX = 8192
"""Longer lines are cut into several."""


class LogSegments:
    """Two files written in turn: when one is full the other is emptied. Their sum is the bound."""

    def __init__(self, fds: list[int], bytes_max: int) -> None:
        self.fds, self.bytes_max = fds, bytes_max
        self.current, self.written, self.number = 0, 0, 0

    def write(self, stream: str, text: bytes) -> None:
        self.number += 1
        line = b"%d %.3f %s %s\n" % (self.number, time.time(), stream.encode(), text)
        if self.written + len(line) > self.bytes_max:
            self.current, self.written = 1 - self.current, 0
            os.ftruncate(self.fds[self.current], 0)
            os.lseek(self.fds[self.current], 0, os.SEEK_SET)
        # A full disk loses log lines, never the service.
        with contextlib.suppress(OSError):
            self.written += os.write(self.fds[self.current], line)


class Output:
    """One of the program's two output pipes, cut into lines."""

    def __init__(self, fd: int, stream: str, log: LogSegments) -> None:
        self.fd, self.stream, self.log, self.rest = fd, stream, log, b""
        os.set_blocking(fd, False)

    def read(self) -> int | None:
        """Take what is there; the number of bytes, 0 at the end, None when nothing waits."""
        try:
            data = os.read(self.fd, CHUNK_BYTES)
        except BlockingIOError:
            return None
        *lines, self.rest = (self.rest + data).split(b"\n")
        if len(self.rest) >= LINE_BYTES_MAX or (not data and self.rest):
            lines.append(self.rest)
            self.rest = b""
        for line in lines:
            for at in range(0, max(len(line), 1), LINE_BYTES_MAX):
                self.log.write(self.stream, line[at : at + LINE_BYTES_MAX])
        return len(data)


# -- what it writes into its scratch folder -------------------------------------------------------------------


PAUSE_S = 1.0
UNMEASURED_S_MAX = 15.0
"""What others make free meanwhile hides what the program takes, until then."""
SHARE = 8
REST_FACTOR = 20.0
FILES_MAX = 100_000
DEPTH_MAX = 100
BLOCK_BYTES = 512
CACHES = (".cache", ".npm", ".gunicorn", "node-compile-cache")
TMP_GROWTHS = 3
"""Much passes through /tmp: only what is more than ever at so many measures seems to be meant to stay."""


class Room:
    """What is left of it; asked by the loop."""

    def __init__(self, config: dict[str, Any], files_max: int = 0) -> None:
        self.kept_home = config.get("kept_home")
        """Mounted into the scratch folder, and no part of it."""
        self.files_max = files_max or FILES_MAX
        self.folders: list[str] = config.get("scratch", [])
        self.bytes_max: int = config.get("scratch_bytes_max", 0)
        self.due = time.monotonic() + PAUSE_S
        self.growing = ""
        """Where the program seems to keep something, as it would say: in `~`, or `/tmp`."""
        self.tmp_bytes = self.tmp_growths = 0
        self.measured = time.monotonic()
        self.free: list[tuple[int, int]] = [free(folder) for folder in self.folders] if self.bytes_max else []
        """Bytes and files of each folder's disk at the last measure."""

    def step(self) -> tuple[float | None, str]:
        """When to ask again (seconds from now; None: never), and what is too much, if something is."""
        if not self.bytes_max:
            return None, ""
        now = time.monotonic()
        if now < self.due:
            return self.due - now, ""
        found = self.measure() if self.filling() or now - self.measured > UNMEASURED_S_MAX else ""
        took_s = time.monotonic() - now
        self.due = now + max(PAUSE_S, REST_FACTOR * took_s)
        return self.due - now, found

    def filling(self) -> bool:
        """Whether the disk has less room than at the last measure, by so much that it matters."""
        there = [free(folder) for folder in self.folders]
        for now, before in zip(there, self.free, strict=True):
            if before[0] - now[0] > self.bytes_max // SHARE or before[1] - now[1] > FILES_MAX // SHARE:
                self.free = there
                return True
        # Where others made room, that is the measure from now on.
        pairs = zip(there, self.free, strict=True)
        self.free = [(max(now[0], before[0]), max(now[1], before[1])) for now, before in pairs]
        return False

    def measure(self) -> str:
        """What is too much, in words; empty when nothing is."""
        self.measured = time.monotonic()
        files, written = 0, 0
        filled: dict[str, int] = {}
        pending = [(folder, 0) for folder in self.folders]
        while pending:
            folder, depth = pending.pop()
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in entries:
                    files += 1
                    if files > self.files_max:
                        return f"more than {self.files_max} files"
                    with contextlib.suppress(OSError):
                        written += entry.stat(follow_symlinks=False).st_blocks * BLOCK_BYTES
                        if entry.is_file(follow_symlinks=False):
                            filled[folder] = filled.get(folder, 0) + entry.stat(follow_symlinks=False).st_size
                        elif entry.is_dir(follow_symlinks=False) and entry.path != self.kept_home:
                            if depth == DEPTH_MAX:
                                return f"folders deeper than {DEPTH_MAX}"
                            pending.append((entry.path, depth + 1))
            if written > self.bytes_max:
                break
        else:
            written += deleted_bytes(self.folders)
            self.judge(filled)
        return f"more than {self.bytes_max} bytes" if written > self.bytes_max else ""

    def judge(self, filled: dict[str, int]) -> None:
        """Find what is `growing`, by the bytes of files in each folder."""
        homes, tmp_bytes = set(), 0
        for folder, size in filled.items():
            _, top, below, *_ = f"{folder.removeprefix(self.folders[0])}//".split("/", 3)
            if size and below not in CACHES:
                homes |= {f"~/{below}".rstrip("/")} if top == "home" else set()
                tmp_bytes += size if top == "tmp" else 0
        if tmp_bytes > self.tmp_bytes:
            self.tmp_bytes, self.tmp_growths = tmp_bytes, self.tmp_growths + 1
        if homes:
            self.growing = homes.pop() if len(homes) == 1 else "~"
        elif self.tmp_growths >= TMP_GROWTHS:
            self.growing = "/tmp"


def free(folder: str) -> tuple[int, int]:
    """Bytes and files for which its disk has room; nothing where that cannot be told."""
    try:
        disk = os.statvfs(folder)
    except OSError:
        return 0, 0
    return disk.f_bfree * disk.f_frsize, disk.f_ffree


def deleted_bytes(folders: list[str]) -> int:
    """What the files take that this process's descendants hold open, on the folders' disk, and that have no name any more."""
    disks = set()
    for folder in folders:
        with contextlib.suppress(OSError):
            disks.add(os.stat(folder).st_dev)
    found: dict[int, int] = {}
    for pid in descendants():
        with contextlib.suppress(OSError):
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    file = os.stat(f"/proc/{pid}/fd/{fd}")
                    if stat.S_ISREG(file.st_mode) and not file.st_nlink and file.st_dev in disks:
                        found[file.st_ino] = file.st_blocks * BLOCK_BYTES
    return sum(found.values())


# -- leaving nothing behind -----------------------------------------------------------------------------------


KILL_PASSES_MAX = 100
OURS: list[Callable[[], int]] = []
"""Tell children that are not the program's: the follower."""


def descendants() -> list[int]:
    """Every process below this one but `OURS`, from /proc; empty where there is none."""
    parents: dict[int, int] = {}
    with contextlib.suppress(OSError):
        for name in os.listdir("/proc"):
            if name.isdigit():
                with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
                    parents[int(name)] = int(file.read().rpartition(b")")[2].split()[1])
    for ours in OURS:
        parents.pop(ours(), None)
    below: list[int] = []
    frontier = [os.getpid()]
    while frontier:
        above = frontier.pop()
        children = [pid for pid, parent in parents.items() if parent == above]
        below += children
        frontier += children
    return below


def kill_descendants(group: int) -> None:
    """Kill what the program left behind; orphans are this process's children, as it is their reaper."""
    with contextlib.suppress(OSError):
        os.killpg(group, signal.SIGKILL)
    for _ in range(KILL_PASSES_MAX):
        left = descendants()
        if not left:
            return
        for pid in left:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        time.sleep(0.002)
