"""The shim: the parent process of one program, which runs inside the program's sandbox.

Like containerd's shim, it owns what must outlive the environment server: the listener, the log and the status
file. A replica therefore keeps running, and its exit is recorded, whatever happens to the environment or the
agent. It is started with `python -I -S -c` and reads its configuration from a file descriptor (see
`sandbox`). The shim

- accepts on the inherited Unix socket and relays bytes to the program's port (`port_finder`), which is
  unreachable from outside the network namespace; a program with socket activation accepts by itself;
- opens a loopback port for each destination that the program may reach (`OutboundPort`);
- writes the program's output, numbered and timestamped, to two log segments of bounded size;
- forwards signals to the program's process group, with SIGALRM forwarded as SIGKILL; as PID 1 of a namespace,
  a program without handlers could not be signaled;
- confines the program with `landlock` if no sandbox surrounds both processes;
- runs commands beside the program, or freezes it, when the environment requests it (`ShimControlRequest`);
- kills the program if its scratch directory exceeds the quota (`DiskQuotaMonitor`);
- has the volume materialized before the start and captured until the exit (`ShimVolumeWorkload`);
- reaps orphans and leaves no process behind when the program exits.

The status file holds JSON lines: {"program": pid, "port": n}, {"listening": "unix"|"port"}, {"silent":
[port]}, {"check": text}, {"failed": text}, {"overfull": text}, {"unkept": directory}, {"exited": code|null,
"signal": n|null}.

The shim uses only the standard library and the capture package; the rest of colla is not visible in the
sandbox.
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
"""The most connections to relay at once. Further ones wait in the listener's backlog."""
POLL_FIRST_S, POLL_GROWTH, POLL_MAX_S = 0.004, 1.2, 0.1
DRAIN_BYTES_MAX = 1 << 20
"""How much remaining output is read from each pipe after the program has exited."""
PR_SET_CHILD_SUBREAPER = 36


class Bridge:
    """The shim's event loop, which owns the program's process and all inherited file descriptors."""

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
        """Append one JSON line to the status file. Write errors are ignored."""
        with contextlib.suppress(OSError):
            os.write(self.config["status"], json.dumps(facts).encode() + b"\n")

    def watch(self, sock: Any, before: int, after: int, joint: Joint) -> None:
        """Change the events that the selector watches on `sock` from the mask `before` to `after`."""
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
        """Start the program in its own session, and record its pid or the reason why it failed to start."""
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
        """Copy available output of the program to the log, and close the pipe at end of file."""
        for output in self.outputs:
            if output.fd == fd and output.read() == 0:
                self.selector.unregister(fd)
                os.close(fd)
                self.outputs.remove(output)
                return

    def on_signals(self, _fd: Any, _mask: int) -> None:
        """Forward pending signals to the program's process group, and reap exited children."""
        for number in os.read(self.signals, 256):
            if number != signal.SIGCHLD and self.program_status is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.program, signal.SIGKILL if number == signal.SIGALRM else number)
        self.reap()

    def reap(self) -> None:
        """Collect the exit status of every child that has exited."""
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
        """Look for the address where the program listens, and start relaying connections to it.

        Returns:
            True if the program listens at its assigned address, which ends the search. Until then, any other
            port on which it serves is used.
        """
        found, final = self.finder.look(descendants)
        if found is not None and found != self.target:
            self.target = found
            self.listener.setblocking(False)
            self.note(listening="unix" if found[0] == socket.AF_UNIX else "port")
            self.accept_if_room()
        return final

    def accept(self, _listener: Any, _mask: int) -> None:
        """Accept one connection and relay it to the program."""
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
        """Forget a closed relay, and resume accepting if the limit had been reached."""
        self.joints.pop(id(joint), None)
        self.accept_if_room()

    def accept_if_room(self) -> None:
        """Accept connections only while the program listens and fewer than `CONNECTIONS_MAX` are open."""
        room = self.target is not None and len(self.joints) < CONNECTIONS_MAX
        if room and not self.accepting:
            self.selector.register(self.listener, selectors.EVENT_READ, self.accept)
        elif self.accepting and not room:
            self.selector.unregister(self.listener)
        self.accepting = room

    # --- lifecycle ---

    def run(self) -> NoReturn:
        """Start the program, serve until it exits, and exit with its status."""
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
                # A callback may have closed the descriptor of a later key in the same batch.
                if self.selector.get_map().get(key.fd) is key:
                    key.data(key.fileobj, mask)
        self.end(self.program_status)

    def measure(self) -> float | None:
        """Kill the program if it exceeds its scratch quota.

        Return the seconds until the next check, if any.
        """
        again, too_much = self.room.step()
        if self.room.growing and not self.unkept:
            self.unkept = True
            self.note(unkept=self.room.growing)
        if too_much and not self.overfull:
            self.overfull = True
            self.note(overfull=f"it wrote {too_much} into its scratch directory")
        if self.overfull and self.program_status is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.program, signal.SIGKILL)  # `shut_down` kills its descendants.
        return again

    def end(self, status: int) -> NoReturn:
        """Kill leftover processes, flush logs and the volume, record the wait `status`, and exit."""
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
    """Return a loopback TCP port that was just free.

    Without a network namespace, this race is unavoidable.
    """
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


def main() -> NoReturn:
    """Read the configuration from the file descriptor in the first argument, and run the shim."""
    with open(int(sys.argv[1]), "rb") as file:
        config = json.load(file)
    if not config["contained"]:
        prctl(PR_SET_CHILD_SUBREAPER, 1)
    Bridge(config).run()


# -- executing the program --


FORWARDED = tuple(getattr(signal, f"SIG{name}") for name in ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2"))
PR_SET_PDEATHSIG = 1


def fd_above_3(fd: int) -> int:
    """Renumber `fd` above 3 if needed, so that the program's inherited listener (3) cannot overwrite it."""
    import fcntl

    if fd > 3:
        return fd
    other: int = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 10)
    os.close(fd)
    return other


def become_program(config: dict[str, Any], env: dict[str, str], writes: list[int]) -> NoReturn:
    """Set up a forked child and exec the command.

    Args:
        writes: The descriptors for standard output, standard error, and the message if the exec fails.
    """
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
    """Call prctl(2) on Linux. On other systems this does nothing, and only the process group is tracked."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(option, int(value), 0, 0, 0)


# -- health check command --


# Limits the health entries in the status file. It is odd, so that endless flapping ends as unhealthy.
CHECK_CHANGES_MAX = 401


class Check:
    """Runs the health check command periodically, one at a time, and records changes of its result."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge, self.config = bridge, bridge.config
        self.pid = 0
        self.due = time.monotonic()
        self.found: str | None = None
        self.changes = 0

    def step(self) -> float | None:
        """Start a check that is due or kill one that timed out. Return the seconds until the next step."""
        if not self.config.get("check"):
            return None
        if time.monotonic() >= self.due:
            if self.pid:
                self.told(f"the health check command took longer than {self.config['check_timeout_s']:g} s")
                self.kill()
            else:
                self.launch()
            self.due = time.monotonic() + self.config["check_timeout_s"]
        return max(0.0, self.due - time.monotonic())

    def launch(self) -> None:
        """Start the health check command with its output discarded."""
        nowhere = fd_above_3(os.open(os.devnull, os.O_RDWR))
        self.pid = os.fork()
        if not self.pid:
            command = {"command": self.config["check"], "listen": "port"}
            become_program(self.config | command, self.bridge.env, [nowhere] * 3)
        os.close(nowhere)

    def ended(self, status: int) -> None:
        """Record the result of the check from its wait `status`, and schedule the next one."""
        code = os.waitstatus_to_exitcode(status)
        if code != -signal.SIGKILL:  # SIGKILL means a timeout, which is already recorded.
            self.told("" if code == 0 else f"the health check command exited with code {code}")
        self.pid = 0
        # An unhealthy program is checked again sooner.
        self.due = time.monotonic() + min(self.config["check_interval_s"], 0.2 if self.found else 3600.0)

    def told(self, found: str) -> None:
        """Write the result to the status file if it has changed. An empty result means healthy."""
        if found != self.found and self.changes < CHECK_CHANGES_MAX:
            self.found, self.changes = found, self.changes + 1
            self.bridge.note(check=found)

    def kill(self) -> None:
        """Kill the running check's process group, if there is one."""
        with contextlib.suppress(ProcessLookupError):
            if self.pid:
                os.killpg(self.pid, signal.SIGKILL)


# -- control requests from the environment --


REQUESTS_MAX = 4
"""The most concurrent control requests. Further connections are closed."""
REQUEST_BYTES_MAX = 128 << 10
TIMEOUT_S_MAX = 3600.0
FREEZE_S_MAX = 1.0
"""The longest freeze. It is short so that clients do not consider the program dead."""


class Requests:
    """Accepts and tracks requests on the shim's control socket. Each starts with one line of JSON."""

    def __init__(self, bridge: Bridge) -> None:
        self.bridge = bridge
        self.open: list[Request] = []
        os.set_inheritable(bridge.config["control"], False)
        self.listener = socket.socket(fileno=bridge.config["control"])
        self.listener.setblocking(False)
        bridge.selector.register(self.listener, selectors.EVENT_READ, self.accept)

    def accept(self, _listener: Any, _mask: int) -> None:
        """Accept a control connection, or close it if too many are open."""
        with contextlib.suppress(OSError):
            connection, _ = self.listener.accept()
            if len(self.open) >= REQUESTS_MAX:
                connection.close()
                return
            # The socket becomes the command's output, so it must block. The shim itself uses MSG_DONTWAIT.
            connection.setblocking(True)
            self.open.append(Request(self, connection))

    def ended(self, pid: int, status: int) -> None:
        """Pass a child's wait `status` to the request that started it, if any."""
        for request in self.open:
            if request.pid == pid:
                request.ended(status)

    def step(self) -> float | None:
        """Stop requests that have timed out. Return the seconds until the next deadline, if any."""
        for request in list(self.open):
            if time.monotonic() >= request.until:
                request.stop()
        now = time.monotonic()
        return min((request.until - now for request in self.open if now < request.until), default=None)


class Request:
    """One exec or freeze request to the shim. Closing the connection cancels it.

    `{"command": [...], "timeout_s": n}` runs a command with the program's isolation, variables and limits.
    The response is the command's output, followed by a zero byte, the exit code and a newline.

    `{"freeze_s": n}` freezes the program and its descendants. The shim sends one line once all are suspended.
    When the time is up, it thaws them and closes the connection.
    """

    def __init__(self, requests: Requests, connection: socket.socket) -> None:
        self.requests, self.connection, self.bridge = requests, connection, requests.bridge
        self.asked, self.pid, self.until = b"", 0, time.monotonic() + TIMEOUT_S_MAX
        self.freezes = False
        self.trailer = b""
        self.bridge.selector.register(connection, selectors.EVENT_READ, self.on_ready)

    def on_ready(self, _connection: Any, mask: int) -> None:
        """Handle a socket event: read the request, send the exit code, or notice a disconnect."""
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
        """Start the requested freeze or command. An invalid or failed request raises an exception."""
        if "freeze_s" in wanted:
            self.until = time.monotonic() + min(float(wanted["freeze_s"]), FREEZE_S_MAX)
            if not self.bridge.freezer_lock.acquire(blocking=False):
                raise ValueError("the program is already frozen")
            self.freezes = True
            if not self.bridge.freezer.freeze(self.until):
                raise ValueError("the program could not be frozen in time")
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
        """Kill what is left of the command's process group, and queue its exit code for sending."""
        self.kill()
        self.pid = 0
        self.trailer = b"\0%d\n" % os.waitstatus_to_exitcode(status)
        self.until = time.monotonic() + TIMEOUT_S_MAX
        self.bridge.selector.modify(self.connection, selectors.EVENT_WRITE, self.on_ready)

    def stop(self) -> None:
        """End the request after its timeout. A command that is killed still reports its exit code."""
        if self.pid:
            self.kill()
        else:
            self.close()

    def kill(self) -> None:
        """Kill the command and its process group."""
        if self.pid:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Thaw the program if needed, and shut down the connection even if a process still holds it open."""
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


# -- volume --


KEPT_FILES_MAX = 1_000_000


class Keeping:
    """Adapts the shim's program to the capture supervisor's `SupervisedWorkload` protocol.

    The constructor starts the supervisor and blocks until the volume is materialized.
    """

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
        """Abort the workload once its volume directory exceeds the volume size plus the scratch quota.

        This runs in its own thread, because there may be too many files to scan in the event loop.
        """
        kept = self.bridge.config["kept"]
        bytes_max = kept["bytes_max"] + self.bridge.room.bytes_max
        room = Room({"scratch": [kept["root"]], "scratch_bytes_max": bytes_max}, KEPT_FILES_MAX)
        while not (found := room.step())[1]:
            time.sleep(found[0] or 0.0)
        self.abandon(f"it wrote {found[1]} to its volume directories")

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
    """Copies bytes between two sockets in both directions, buffering at most one chunk each way."""

    def __init__(self, bridge: Bridge, near: socket.socket, far: socket.socket, first: bytes = b"") -> None:
        self.bridge, self.near, self.far = bridge, near, far
        self.waiting = {near: b"", far: first}
        """The bytes not yet written to each socket. `preamble` precedes all data from the client."""
        self.ended = {near: False, far: False}
        self.connecting = True
        self.masks = {near: 0, far: 0}
        self.watch()

    def watch(self) -> None:
        """Register both sockets for the events that the relay can currently handle."""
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
        """Move data for a socket that is ready, and close the relay on an error or once both sides
        are done.
        """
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
            # Whichever side failed, closing both tells the other.
            self.close()
            return
        if all(self.ended.values()) and not any(self.waiting.values()):
            self.close()
        else:
            self.watch()

    def write(self, sock: socket.socket) -> None:
        """Write as many pending bytes to `sock` as it accepts without blocking."""
        with contextlib.suppress(BlockingIOError):
            sent = sock.send(self.waiting[sock])
            self.waiting[sock] = self.waiting[sock][sent:]

    def close(self) -> None:
        """Close both sockets and remove the relay from the shim."""
        for sock in (self.near, self.far):
            self.bridge.watch(sock, self.masks[sock], 0, self)
            sock.close()
        self.bridge.joint_closed(self)


JOINTS_MAX = 256
"""The number of open relays at which new outbound connections are closed immediately."""
BACKLOG = 64


class Way:
    """A loopback port in the sandbox that forwards the program's connections to a Unix socket of the node.

    It listens before the program starts, and environment variables tell the program its number.
    """

    def __init__(self, bridge: Bridge, config: dict[str, Any]) -> None:
        self.bridge, self.door, self.first = bridge, config["socket"], config["first"].encode()
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
        self.listener.setblocking(False)
        self.port: int = self.listener.getsockname()[1]
        bridge.env |= {name: text.format(self.port) for name, text in config["variables"].items()}
        bridge.selector.register(self.listener, selectors.EVENT_READ, self.accept)

    def accept(self, _listener: Any, _mask: int) -> None:
        """Relay a new connection to the node's socket. If the agent is down, the connection is closed."""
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


# -- stdout and stderr --


CHUNK_BYTES = 64 << 10
LINE_BYTES_MAX = 8192
"""Longer log lines are split."""


class LogSegments:
    """A bounded log of two files.

    When the current file reaches `bytes_max`, the other is emptied and used.
    """

    def __init__(self, fds: list[int], bytes_max: int) -> None:
        self.fds, self.bytes_max = fds, bytes_max
        self.current, self.written, self.number = 0, 0, 0

    def write(self, stream: str, text: bytes) -> None:
        """Append one line with its sequence number, time and stream (`o` or `e`)."""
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
    """Reads the program's stdout or stderr pipe and writes it to the log line by line."""

    def __init__(self, fd: int, stream: str, log: LogSegments) -> None:
        self.fd, self.stream, self.log, self.rest = fd, stream, log, b""
        os.set_blocking(fd, False)

    def read(self) -> int | None:
        """Log the available output.

        Return the number of bytes read, 0 at end of file, or None if it would block.
        """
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


# -- scratch quota --


PAUSE_S = 1.0
UNMEASURED_S_MAX = 15.0
"""The longest time between scans. Space that others free can hide the program's writes until then."""
SHARE = 8
REST_FACTOR = 20.0
FILES_MAX = 100_000
DEPTH_MAX = 100
BLOCK_BYTES = 512
CACHES = (".cache", ".npm", ".gunicorn", "node-compile-cache")
TMP_GROWTHS = 3
"""/tmp counts as holding persistent data only after this many scans have each found a new maximum."""


class Room:
    """Checks periodically that a program's directories stay within their byte and file limits."""

    def __init__(self, config: dict[str, Any], files_max: int = 0) -> None:
        self.kept_home = config.get("kept_home")
        """The volume's home directory, which is mounted inside the scratch directory but not counted."""
        self.files_max = files_max or FILES_MAX
        self.folders: list[str] = config.get("scratch", [])
        self.bytes_max: int = config.get("scratch_bytes_max", 0)
        self.due = time.monotonic() + PAUSE_S
        self.growing = ""
        """Where the program appears to store data that is not persisted: a path in `~`, `/tmp`, or ""."""
        self.tmp_bytes = self.tmp_growths = 0
        self.measured = time.monotonic()
        self.free: list[tuple[int, int]] = [free(folder) for folder in self.folders] if self.bytes_max else []
        """The free bytes and inodes on each directory's file system at the last scan."""

    def step(self) -> tuple[float | None, str]:
        """Scan the directories if a check is due.

        Returns:
            The seconds until the next call (None if there is no quota), and a description of the exceeded
            limit or "".
        """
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
        """Return whether free space has dropped enough since the last scan to justify another one."""
        there = [free(folder) for folder in self.folders]
        for now, before in zip(there, self.free, strict=True):
            if before[0] - now[0] > self.bytes_max // SHARE or before[1] - now[1] > FILES_MAX // SHARE:
                self.free = there
                return True
        # If other processes freed space, that becomes the new baseline.
        pairs = zip(there, self.free, strict=True)
        self.free = [(max(now[0], before[0]), max(now[1], before[1])) for now, before in pairs]
        return False

    def measure(self) -> str:
        """Scan the directories, and return a description of the exceeded limit, or "" if there is none."""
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
                                return f"directories nested deeper than {DEPTH_MAX} levels"
                            pending.append((entry.path, depth + 1))
            if written > self.bytes_max:
                break
        else:
            written += deleted_bytes(self.folders)
            self.judge(filled)
        return f"more than {self.bytes_max} bytes" if written > self.bytes_max else ""

    def judge(self, filled: dict[str, int]) -> None:
        """Set `unpersisted_dir` from the size of the files in each directory."""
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
    """Return the free bytes and inodes of a directory's file system, or zeros if they are unknown."""
    try:
        disk = os.statvfs(folder)
    except OSError:
        return 0, 0
    return disk.f_bfree * disk.f_frsize, disk.f_ffree


def deleted_bytes(folders: list[str]) -> int:
    """Return the disk usage of deleted files that descendants hold open on the directories' file systems."""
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


# -- process cleanup --


KILL_PASSES_MAX = 100
OURS: list[Callable[[], int]] = []
"""Functions that return the pids of children that are not part of the workload: the capture sidecar."""


def descendants() -> list[int]:
    """Return the pids of all descendants except the capture sidecar, or an empty list without /proc."""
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
    """Kill the process group `group` and all other descendants, including orphans adopted by the shim."""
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
