"""What keeps a service's program from its computer: bubblewrap, else Landlock, else nothing. Deny by default.

**In bubblewrap** it sees /usr, the interpreter that runs colla (wherever that is installed), a few harmless files of /etc, its own
files (read-only) under /app and its scratch folder under /scratch. It has its own users, mounts, processes, network
(the loopback only), IPC and host name, no capability, no controlling terminal and no new user namespaces.

**Beside Landlock** (the fence itself is `bridge.fence`) it sees this computer's own paths: the same folders to read, its scratch folder to
write. It has no Unix sockets but the one that it inherits, since whoever reaches those of the owner's session owns the session; TCP on its
own port to listen, and to connect only where its ways lead.

**The system calls** that it has no need for and the kernel's bugs like best are refused by a classic BPF program (seccomp(2),
linux/filter.h), assembled here since a library for it is not worth its weight: wrong architecture → killed; a listed call → EPERM, or
ENOSYS where the C library has an older way to do the same; else allowed. In bubblewrap it is a second fence. Beside Landlock, which has
no say on some things, it is `alone`: sockets are TCP or nothing, so that neither the owner's services behind Unix sockets nor UDP are
reached; what changes files by their path without opening them, or other processes of the same user, is refused.

Things that were learnt and must stay:
- started by root, the program's user id is root's outside, whatever --uid says. Files of /proc/sys are then
  writable to it (bubblewrap covers only the folder), so that /proc is mounted read-only again.
- --die-with-parent would follow the thread that spawned it; replicas shall outlive their environment anyway.
- --as-pid-1 with --info-fd, so that the bridge can be signalled itself and bubblewrap is not killed instead.
- without --new-session a program could type into the terminal of whoever started the agent (TIOCSTI).
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from colla.environments.bridge import fence, main
from colla.environments.protocol import BOMBS, THREATS
from colla.environments.runtime import fault, private_folder
from colla.model.service import LimitName

APP: Final = "/app"
SCRATCH: Final = "/scratch"
BRIDGE: Final = "/run/colla/bridge"
START: Final = "import sys; sys.path.append(sys.argv.pop(1)); from bridge.main import main; main()"
"""The bridge's own folder comes last, so that none of its modules is taken for one of the standard library."""
GROUP: Final = "/run/colla-group"
"""The folder with the socket of the group's door."""
APP_SOCKET: Final = "/scratch/tmp/app.sock"
PACKAGES: Final = "/env"
"""The Python packages that a service brought, installed."""
INSTALLER: Final = "/run/colla/uv"
PORT: Final = 8080
"""Each replica has a network of its own, so that all of them have the same port."""
PROBE_TIMEOUT_S: Final = 10

SYSTEM_FOLDERS: Final = ("/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/nix/store", "/gnu/store")
ETC_FILES: Final = (
    "/etc/alternatives", "/etc/ca-certificates", "/etc/ssl/certs", "/etc/ssl/openssl.cnf", "/etc/pki/tls/certs",
    "/etc/pki/tls/openssl.cnf", "/etc/pki/ca-trust/extracted", "/etc/ld.so.cache", "/etc/ld.so.conf", "/etc/ld.so.conf.d",
    "/etc/localtime", "/etc/mime.types", "/etc/protocols", "/etc/services", "/etc/fonts", "/etc/php.d", "/etc/php/conf.d",
    *(str(path) for part in ("cli/conf.d", "mods-available") for path in sorted(Path("/etc/php").glob(f"*/{part}"))),
)  # fmt: skip
"""Never all of /etc, nor /etc/ssl: what only root may read there, a program started by root could read. Of PHP: which extensions it has."""
ETC_WRITTEN: Final = {
    "passwd": "app:x:65534:65534:app:/scratch/home:/bin/sh\n",
    "group": "app:x:65534:\n",
    "hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
    "resolv.conf": "",
}
COUNT_FORKS: Final = """
import os, resource
resource.setrlimit(resource.RLIMIT_NPROC, (3, 3))
for forks in range(4):
    try:
        os.fork() or os._exit(0)
    except BlockingIOError:
        break
print(forks)
"""
"""Two, where the limit counts the processes of the sandbox and no others: since Linux 5.14, and never for root."""


# -- which one works here -------------------------------------------------------------------------------------


def find_containment(folder: Path, wanted: str) -> tuple[Bubblewrap | Landlock | None, str]:
    """The strongest that works here, or the one that is wanted and no other; with why there is none.

    `wanted` is auto, bubblewrap, landlock or none. Raises `EnvironmentFault("no_sandbox")`.
    """
    if wanted == "none":
        return None, "it was switched off"
    reasons = []
    for name, kind in (("bubblewrap", Bubblewrap), ("landlock", Landlock)):
        if wanted in ("auto", name):
            found = kind.find(folder)
            if not isinstance(found, str):
                return found, ""
            reasons.append(found)
    why_not = ", and ".join(reasons)
    if wanted != "auto":
        raise fault("no_sandbox", f"There is no sandbox: {why_not}.", "Install bubblewrap.")
    return None, why_not


def not_contained(
    containment: Bubblewrap | Landlock | None, limits: tuple[LimitName, ...]
) -> tuple[str, ...]:
    """Those of `THREATS` that remain."""
    if containment is None:
        return tuple(THREATS)
    return (("names",) if isinstance(containment, Landlock) else ()) + bombs(limits)


def bombs(limits: tuple[LimitName, ...]) -> tuple[str, ...]:
    """Those that these limits do not keep a program from."""
    return tuple(threat for threat, limit in BOMBS.items() if limit not in limits)


# -- bubblewrap -----------------------------------------------------------------------------------------------


def interpreter() -> Path:
    """The Python that colla runs on, outside any virtual environment."""
    base = getattr(sys, "_base_executable", None) or sys.executable
    return Path(base).resolve()


def interpreter_folders() -> list[Path]:
    """What this interpreter needs beyond /usr: its installation folder. A virtual environment is left out on
    purpose, since the packages of colla are no business of a service's program."""
    needed: dict[Path, None] = {}
    for folder in (Path(sys.base_prefix), Path(sys.base_exec_prefix), interpreter().parent.parent):
        for path in (folder, folder.resolve()):
            if not _in_usr(path) and not _too_wide(path):
                needed[path] = None
    return list(needed)


def _in_usr(path: Path) -> bool:
    return path.is_relative_to("/usr")


def _too_wide(path: Path) -> bool:
    """Whether binding it would show what a program has no business to see."""
    home = Path.home().resolve()
    return path == Path("/") or home == path or home.is_relative_to(path)


def bridge_folder() -> Path:
    """Where the bridge's modules are on this computer: imported here too, so that Python keeps them compiled for the replicas."""
    return Path(main.__file__).resolve().parent


def start_bridge(folder: Path) -> list[str]:
    """The command up to the bridge's arguments, given where its modules are."""
    return [str(interpreter()), "-I", "-S", "-B", "-c", START, str(folder.parent)]


def search_path() -> str:
    """PATH inside: the interpreter of colla first, since its version is the same everywhere within bounds."""
    folders = [
        str(interpreter().parent),
        "/usr/local/bin",
        "/usr/bin",
        "/bin",
        "/usr/local/sbin",
        "/usr/sbin",
        "/sbin",
    ]
    return ":".join(dict.fromkeys(folders))


class Bubblewrap:
    """The sandbox of this computer. `find` makes sure that it really works before anybody relies on it."""

    def __init__(self, program: str, options: str, etc: Path) -> None:
        self._program = program
        self._options = options
        self._etc = etc
        self.counts_processes = False
        """Whether `RLIMIT_NPROC` was seen to hold in it."""

    @classmethod
    def find(cls, folder: Path) -> Bubblewrap | str:
        """The sandbox, or why there is none. Writes the few files of its /etc under `folder`."""
        program = shutil.which("bwrap")
        if program is None:
            return "bubblewrap is not installed"
        etc = private_folder(folder / "etc")
        for name, text in ETC_WRITTEN.items():
            (etc / name).write_text(text)
        try:
            options = subprocess.run(
                [program, "--help"], capture_output=True, text=True, timeout=PROBE_TIMEOUT_S
            )
            found = cls(program, options.stdout, etc)
            artifact = private_folder(folder / "probe")
            arguments = found.arguments(artifact, artifact)
            test = [*arguments, str(interpreter()), "-I", "-S", "-c", "import socket" + COUNT_FORKS]
            tried = subprocess.run(test, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"bubblewrap does not work here: {error}"
        if tried.returncode != 0:
            return f"bubblewrap does not work here: {tried.stderr.strip()[-300:]}"
        found.counts_processes = tried.stdout.strip() == "2"
        return found

    def arguments(
        self,
        artifact: Path,
        scratch: Path,
        door: Path | None = None,
        more: Sequence[tuple[str, Path, str]] = (),
    ) -> list[str]:
        """The command up to the program to run inside. Paths are this computer's; `door` holds the group's socket.

        `more` are further mounts: bubblewrap's option, what is shown, and where.

        The folder is shown, not the socket: the agent makes a new one at each of its starts.
        """
        command = [self._program, "--unshare-all", "--unshare-user", "--uid", "65534", "--gid", "65534"]
        command += ["--hostname", "colla", "--cap-drop", "ALL", "--new-session", "--as-pid-1", "--clearenv"]
        if "--disable-userns" in self._options:
            command += ["--disable-userns"]
        command += ["--ro-bind", "/usr", "/usr"]
        for name in SYSTEM_FOLDERS:
            path = Path(name)
            if path.is_symlink():
                command += ["--symlink", str(path.readlink()), name]
            elif path.is_dir():
                command += ["--ro-bind", name, name]
        for name in ETC_FILES:
            command += ["--ro-bind-try", name, name]
        for name in ETC_WRITTEN:
            command += ["--ro-bind", str(self._etc / name), f"/etc/{name}"]
        command += ["--proc", "/proc", "--remount-ro", "/proc", "--dev", "/dev", "--remount-ro", "/dev"]
        command += ["--tmpfs", "/dev/shm", "--tmpfs", "/run"]
        command += ["--ro-bind", str(bridge_folder()), BRIDGE]
        if door is not None and door.is_dir():
            command += ["--ro-bind", str(door), GROUP]
        command += ["--ro-bind", str(artifact), APP, "--bind", str(scratch), SCRATCH]
        if (scratch / "tmp").is_dir():
            command += ["--bind", str(scratch / "tmp"), "/tmp"]
        for option, path, shown_as in more:
            command += [option, str(path), shown_as]
        command += ["--remount-ro", "/run"]
        # Last: what is mounted over a folder above one of them, as /tmp, would hide it.
        for folder in interpreter_folders():
            command += ["--ro-bind", str(folder), str(folder)]
        return [*command, "--remount-ro", "/"]

    def bridge_command(
        self,
        artifact: Path,
        scratch: Path,
        info_fd: int,
        filter_fd: int | None,
        door: Path | None = None,
        packages: Path | None = None,
        kept: Sequence[tuple[str, Path, str]] = (),
    ) -> list[str]:
        """The command up to the arguments of the bridge. `kept` are the mounts for what its program keeps."""
        more = [("--ro-bind", packages, PACKAGES)] if packages is not None else []
        more += kept
        command = self.arguments(artifact, scratch, door, more)
        command += ["--info-fd", str(info_fd)]
        if filter_fd is not None:
            command += ["--seccomp", str(filter_fd)]
        return [*command, *start_bridge(Path(BRIDGE))]

    def installer(self, artifact: Path, place: Path, packages: Path, program: Path) -> list[str]:
        """The command up to the arguments of `program`, which may write into `packages` and below `place`."""
        more = [("--bind", packages, PACKAGES), ("--ro-bind", program, INSTALLER)]
        return self.arguments(artifact, place, None, more)


def open_filter() -> int | None:
    """A descriptor of the system-call filter to hand to bubblewrap; None where the processor is not known."""
    program = filter_program(os.uname().machine)
    if program is None:
        return None
    read, write = os.pipe()
    with os.fdopen(write, "wb") as file:
        file.write(program)
    return read


# -- Landlock -------------------------------------------------------------------------------------------------


READ: Final = (
    "/usr", *SYSTEM_FOLDERS, *ETC_FILES, "/etc/hosts", "/etc/nsswitch.conf", "/proc/cpuinfo", "/proc/meminfo",
    "/proc/stat", "/proc/loadavg", "/proc/uptime", "/proc/version", "/proc/filesystems", "/sys/devices/system/cpu",
)  # fmt: skip
"""Nothing else of /proc: what others run and how they were started is no business of a service's program."""
DEVICES: Final = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
PROBE: Final = """
import json, os, sys
sys.path.append(sys.argv[1])
from bridge.fence import fence_in
fence_in(json.loads(sys.argv[2]), 1)
try:
    os.listdir(sys.argv[3])
except PermissionError:
    os.listdir(sys.argv[4])
else:
    sys.exit("it lets through what it must not")
"""


class Landlock:
    """The fence of this computer. `find` makes sure that it really works before anybody relies on it."""

    def __init__(self, calls: bytes) -> None:
        self._calls = calls

    @classmethod
    def find(cls, folder: Path) -> Landlock | str:
        """The fence, or why there is none. Tries it with two folders under `folder`."""
        machine = os.uname().machine
        calls = filter_program(machine, alone=True)
        if calls is None:
            return f"system calls of {machine} are not known"
        abi = fence.landlock_abi()
        if abi < fence.ABI_LEAST:
            had = f"version {abi}" if abi else "none"
            return f"the kernel has {had} of Landlock, and version {fence.ABI_LEAST} is needed (Linux 6.12)"
        found = cls(calls)
        closed, opened = private_folder(folder / "closed"), private_folder(folder / "probe")
        tried = json.dumps(found.fence(opened, [opened], None, False) | {"ways": []})
        paths = [str(bridge_folder().parent), tried, str(closed), str(opened)]
        try:
            test = subprocess.run(
                [str(interpreter()), "-I", "-S", "-B", "-c", PROBE, *paths],
                capture_output=True,
                text=True,
                timeout=PROBE_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return f"Landlock does not work here: {error}"
        return found if test.returncode == 0 else f"Landlock does not work here: {test.stderr.strip()[-300:]}"

    def fence(
        self, artifact: Path, written: Sequence[Path], packages: Path | None, connect: bool
    ) -> dict[str, Any]:
        """What the bridge has to be told; `connect`: the program may connect to its own port."""
        read = [*READ, *map(str, interpreter_folders()), str(artifact)]
        if packages is not None:
            read.append(str(packages))
        return {
            "read": read,
            "write": [*map(str, written), *DEVICES],
            "connect": connect,
            "filter": self._calls.hex(),
        }

    @staticmethod
    def of_follower(programs: dict[str, Any], kept: str) -> dict[str, Any]:
        """Given the program's fence, that of the follower of the folder `kept`."""
        calls = filter_program(os.uname().machine, alone=True, sockets=False)
        assert calls is not None
        return programs | {"write": [kept], "connect": False, "ways": [], "filter": calls.hex()}


# -- the filter of system calls -------------------------------------------------------------------------------


LOAD, JUMP_EQUAL, JUMP_AT_LEAST, RETURN = 0x20, 0x15, 0x35, 0x06
ALLOW: Final = 0x7FFF0000
ERRNO: Final = 0x00050000
KILL: Final = 0x80000000
OFFSET_NUMBER, OFFSET_ARCH = 0, 4
X32_BIT: Final = 0x40000000


class Numbers(NamedTuple):
    """One architecture: how the kernel marks it, and the calls that are refused, by name."""

    arch: int
    refused: dict[str, int]


_COMMON: Final = {
    "fsopen": 430, "fsmount": 432, "fsconfig": 431, "move_mount": 429, "open_tree": 428, "fspick": 433, "mount_setattr": 442,
    "io_uring_setup": 425, "io_uring_enter": 426, "io_uring_register": 427,
}  # fmt: skip
ARCHITECTURES: Final = {
    "x86_64": Numbers(0xC000003E, _COMMON | {
        "ptrace": 101, "mount": 165, "umount2": 166, "pivot_root": 155, "swapon": 167, "swapoff": 168, "reboot": 169,
        "init_module": 175, "delete_module": 176, "finit_module": 313, "kexec_load": 246, "kexec_file_load": 320,
        "add_key": 248, "request_key": 249, "keyctl": 250, "unshare": 272, "setns": 308, "perf_event_open": 298,
        "open_by_handle_at": 304, "process_vm_readv": 310, "process_vm_writev": 311, "bpf": 321, "userfaultfd": 323,
        "acct": 163, "quotactl": 179, "syslog": 103,
    }),
    "aarch64": Numbers(0xC00000B7, _COMMON | {
        "ptrace": 117, "mount": 40, "umount2": 39, "pivot_root": 41, "swapon": 224, "swapoff": 225, "reboot": 142,
        "init_module": 105, "delete_module": 106, "finit_module": 273, "kexec_load": 104, "kexec_file_load": 294,
        "add_key": 217, "request_key": 218, "keyctl": 219, "unshare": 97, "setns": 268, "perf_event_open": 241,
        "open_by_handle_at": 265, "process_vm_readv": 270, "process_vm_writev": 271, "bpf": 280, "userfaultfd": 282,
        "acct": 89, "quotactl": 60, "syslog": 116,
    }),
}  # fmt: skip
ALONE: Final = {
    "x86_64": {
        "chmod": 90, "fchmodat": 268, "fchmodat2": 452, "chown": 92, "lchown": 94, "fchownat": 260, "setxattr": 188,
        "lsetxattr": 189, "removexattr": 197, "lremovexattr": 198, "setxattrat": 463, "removexattrat": 466, "utime": 132,
        "utimes": 235, "futimesat": 261, "shmget": 29, "semget": 64, "msgget": 68, "mq_open": 240, "setpriority": 141,
        "ioprio_set": 251, "sched_setscheduler": 144, "sched_setparam": 142, "sched_setattr": 314, "migrate_pages": 256,
        "move_pages": 279, "kcmp": 312, "process_madvise": 440, "process_mrelease": 448, "pidfd_getfd": 438,
        "fanotify_init": 300, "settimeofday": 164, "clock_settime": 227, "adjtimex": 159, "clock_adjtime": 305,
        "sethostname": 170, "setdomainname": 171, "iopl": 172, "ioperm": 173, "chroot": 161, "vhangup": 153,
    },
    "aarch64": {
        "fchmodat": 53, "fchmodat2": 452, "fchownat": 54, "setxattr": 5, "lsetxattr": 6, "removexattr": 14,
        "lremovexattr": 15, "setxattrat": 463, "removexattrat": 466, "shmget": 194, "semget": 190, "msgget": 186,
        "mq_open": 180, "setpriority": 140, "ioprio_set": 30, "sched_setscheduler": 119, "sched_setparam": 118,
        "sched_setattr": 274, "migrate_pages": 238, "move_pages": 239, "kcmp": 272, "process_madvise": 440,
        "process_mrelease": 448, "pidfd_getfd": 438, "fanotify_init": 262, "settimeofday": 170, "clock_settime": 112,
        "adjtimex": 171, "clock_adjtime": 266, "sethostname": 161, "setdomainname": 162, "chroot": 51, "vhangup": 58,
    },
}  # fmt: skip
"""Refused beside Landlock only, whatever the arguments are."""
ARGUED: Final = {
    "x86_64": {
        "socket": 41, "socketpair": 53, "sendto": 44, "sendmsg": 46, "sendmmsg": 307, "prlimit64": 302,
        "sched_setaffinity": 203, "utimensat": 280,
    },
    "aarch64": {
        "socket": 198, "socketpair": 199, "sendto": 206, "sendmsg": 211, "sendmmsg": 269, "prlimit64": 261,
        "sched_setaffinity": 122, "utimensat": 88,
    },
}  # fmt: skip
"""Refused beside Landlock for some of their arguments."""
CLONE3: Final = 435
"""Its flags are behind a pointer where no filter can see them; glibc falls back to clone on ENOSYS."""
CLONE: Final = {"x86_64": 56, "aarch64": 220}
CLONE_NEWUSER: Final = 0x10000000
OFFSET_FIRST_ARGUMENT, ARGUMENT_BYTES = 16, 8
JUMP_ANY_SET: Final = 0x45
AND: Final = 0x54
AF_INET, AF_INET6, SOCK_STREAM, SOCK_DGRAM, SOCK_TYPE_MASK, IPPROTO_TCP = 2, 10, 1, 2, 0xF, 6
MSG_FASTOPEN: Final = 0x20000000
"""Connects without connect(2), so that not every Landlock sees it."""


def _instruction(code: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", code, if_true, if_false, value)


def filter_program(machine: str, alone: bool = False, sockets: bool = True) -> bytes | None:
    """The filter for this kind of processor (`os.uname().machine`), or None for kinds not listed here.

    `alone`: for a program beside Landlock, without namespaces of its own. Its follower opens no `sockets` at all.
    """
    numbers = ARCHITECTURES.get(machine)
    if numbers is None:
        return None
    refuse = _instruction(RETURN, ERRNO | errno.EPERM)
    program = [
        _instruction(LOAD, OFFSET_ARCH),
        _instruction(JUMP_EQUAL, numbers.arch, 1, 0),
        _instruction(RETURN, KILL),
        _instruction(LOAD, OFFSET_NUMBER),
    ]
    if machine == "x86_64":
        # The x32 variants of all calls would slip past the numbers below.
        program += [_instruction(JUMP_AT_LEAST, X32_BIT, 0, 1), refuse]
    for number in sorted([*numbers.refused.values(), *(ALONE[machine].values() if alone else ())]):
        program += [_instruction(JUMP_EQUAL, number, 0, 1), refuse]
    program += [_instruction(JUMP_EQUAL, CLONE3, 0, 1), _instruction(RETURN, ERRNO | errno.ENOSYS)]
    for name, number in ARGUED[machine].items() if alone else ():
        judged = _judgement(name, refuse) if sockets or name != "socket" else [refuse]
        program += [_instruction(JUMP_EQUAL, number, 0, len(judged)), *judged]
    program += [
        _instruction(JUMP_EQUAL, CLONE[machine], 0, 3),
        _instruction(LOAD, OFFSET_FIRST_ARGUMENT),
        _instruction(JUMP_ANY_SET, CLONE_NEWUSER, 0, 1),
        refuse,
        _instruction(RETURN, ALLOW),
    ]
    return b"".join(program)


def _judgement(name: str, refuse: bytes) -> list[bytes]:
    """What is done with one of `ARGUED`: looks at its arguments and returns."""
    allow = _instruction(RETURN, ALLOW)

    def argument(index: int, upper: int = 0) -> bytes:
        return _instruction(LOAD, OFFSET_FIRST_ARGUMENT + ARGUMENT_BYTES * index + 4 * upper)

    def flags(index: int) -> list[bytes]:
        return [argument(index), _instruction(JUMP_ANY_SET, MSG_FASTOPEN, 1, 0), allow, refuse]

    match name:
        case "socket":
            return [
                argument(0),
                _instruction(JUMP_EQUAL, AF_INET, 1, 0),
                _instruction(JUMP_EQUAL, AF_INET6, 0, 6),
                argument(1),
                _instruction(AND, SOCK_TYPE_MASK),
                _instruction(JUMP_EQUAL, SOCK_STREAM, 0, 3),
                argument(2),
                _instruction(JUMP_EQUAL, 0, 2, 0),
                _instruction(JUMP_EQUAL, IPPROTO_TCP, 1, 0),
                refuse,
                allow,
            ]
        case "socketpair":  # One of datagrams could be connected elsewhere afterwards.
            return [
                argument(1),
                _instruction(AND, SOCK_TYPE_MASK),
                _instruction(JUMP_EQUAL, SOCK_DGRAM, 0, 1),
                refuse,
                allow,
            ]
        case "sendto" | "sendmmsg":
            return flags(3)
        case "sendmsg":
            return flags(2)
        case "prlimit64" | "sched_setaffinity":  # One's own only.
            return [argument(0), _instruction(JUMP_EQUAL, 0, 1, 0), refuse, allow]
        case "utimensat":  # Of a file that is open, where no path is given.
            return [
                argument(1),
                _instruction(JUMP_EQUAL, 0, 1, 0),
                refuse,
                argument(1, 1),
                _instruction(JUMP_EQUAL, 0, 1, 0),
                refuse,
                allow,
            ]
        case _:
            raise ValueError(f"nothing is known of the arguments of {name}")
