"""Mounts the tracking file system without root, forks its confined server, and executes the sandbox.

There are three methods:

- `NAMESPACE` mounts in new user and mount namespaces, around the sandbox. The host never sees the mount.
- `FUSERMOUNT` uses the distribution's setuid helper, for hosts that deny user namespaces to all programs but
  bubblewrap. The host sees the mount only until the sandbox has bound it, or until the server has died.
- `CURRENT` mounts in the namespaces of the caller, which must be root there. A container engine can then bind
  the mount, which stays until the owner of the mount point removes it.

The server keeps no descriptor of the launch. It has no network, and sees only the live directory and,
read-only, the system's and Python's code. With `FUSERMOUNT`, Landlock enforces that where the kernel allows.
It runs as the owner of the live directory, and has no capabilities, except those for files if it serves
several users. This module uses only the standard library.
"""

# ruff: noqa: PTH116, PTH123, PTH208
from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final, NoReturn, TypedDict

from . import jail, landlock
from .file_tree import FileTree, VolumeScope
from .tracking_fs import TrackingFileSystem
from .tracking_quota import VolumeQuota
from .tracking_server import TrackingServer

NAMESPACE = "namespace"
FUSERMOUNT = "fusermount"
CURRENT = "current"
MOUNT_BOOTSTRAP: Final = (
    "import sys; sys.path.append(sys.argv.pop(1)); from colla.capture.tracking_mount import main; main()"
)
FUSERMOUNT_PROGRAM: Final = "fusermount3"
CLONE_NEWNS = 0x20000
CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000
PR_SET_SECUREBITS = 28
SECBIT_NO_SETUID_FIXUP = 4
MS_NOSUID = 2
MS_NODEV = 4
MS_NOATIME = 1024
FILE_CAPABILITIES: Final = 0b11011
"""CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER and CAP_FSETID."""
SERVER_BYTES_MAX: Final = 1 << 30
"""The server's memory, which nothing else limits on a node without cgroups. A million files need half."""

_libc = ctypes.CDLL(None if os.name == "posix" else "msvcrt", use_errno=True)  # Windows only imports this.


class MountConfig(TypedDict):
    """The settings of one mount.

    Attributes:
        method: `NAMESPACE`, `FUSERMOUNT` or `CURRENT`.
        live: The directory that holds the volume's files.
        mount: An empty directory on which to mount them.
        control: The descriptor of the server's end of its control socket (see `tracker`).
        owners: Whether the files belong to several users, as in a container.
        filter: The server's seccomp filter in hexadecimal, or "" if there is none for this processor.
        code: The directories from which Python loads modules and libraries.
        folders: The persistent directories, as in `SidecarConfig`.
        ignore: The patterns of files that are not replicated.
        spare_bytes: How far the disk use may exceed the volume's size limit before the program is killed.
    """

    method: str
    live: str
    mount: str
    control: int
    owners: bool
    filter: str
    code: list[str]
    folders: list[str]
    ignore: list[str]
    spare_bytes: int


def main() -> None:
    """Mount as the JSON in the first argument says, and execute the remaining arguments, if there are any."""
    config: MountConfig = json.loads(sys.argv[1])
    try:
        if config["method"] == NAMESPACE:
            _enter_new_namespaces()
        device, unmounter = _mount_with_helper(config) if config["method"] == FUSERMOUNT else _mount(config)
    except OSError as error:
        sys.exit(f"the volume could not be mounted: {error}")
    if not os.fork():
        _serve(config, device, unmounter)
    os.close(config["control"])
    if command := sys.argv[2:]:
        os.execv(command[0], command)


def _check(result: int, call: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"{call} failed: {os.strerror(ctypes.get_errno())}")


def _enter_new_namespaces() -> None:
    uid = os.getuid()
    gid = os.getgid()
    _check(_libc.unshare(CLONE_NEWUSER | CLONE_NEWNS), "unshare")
    for name, text in ("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1"):
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)


def _mount(config: MountConfig) -> tuple[int, None]:
    device = os.open("/dev/fuse", os.O_RDWR)
    # `fusermount3` lets this user unmount, even if root has mounted.
    owner = f"user_id={os.stat(config['mount']).st_uid},group_id={os.getgid()}"
    options = f"fd={device},rootmode=40000,{owner},default_permissions,allow_other"
    flags = ctypes.c_ulong(MS_NOSUID | MS_NODEV | MS_NOATIME)
    _check(_libc.mount(b"colla", os.fsencode(config["mount"]), b"fuse", flags, options.encode()), "mount")
    return device, None


def _mount_with_helper(config: MountConfig) -> tuple[int, int]:
    """Return the device, and a descriptor whose closing unmounts the host's mount."""
    waiting, unmounter = os.pipe()
    # The shell waits in the background, so that the sandbox inherits no child. It starts before the mount,
    # so that the mount never exists without it.
    script = 'exec 3<&0; (read line <&3; exec "$0" -uzq -- "$1") &'
    command = ["/bin/sh", "-c", script, FUSERMOUNT_PROGRAM, config["mount"]]
    subprocess.run(command, stdin=waiting, start_new_session=True, check=False)
    os.close(waiting)
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            subprocess.run(
                [FUSERMOUNT_PROGRAM, "-o", "default_permissions,fsname=colla", "--", config["mount"]],
                env={**os.environ, "_FUSE_COMMFD": str(theirs.fileno())},
                pass_fds=[theirs.fileno()],
                check=False,
            )
        if not (descriptors := socket.recv_fds(ours, 1, 1)[1]):
            raise OSError(f"{FUSERMOUNT_PROGRAM} failed")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0], unmounter


def _serve(config: MountConfig, device: int, unmounter: int | None) -> NoReturn:
    for descriptor in {*map(int, os.listdir("/proc/self/fd"))} - {2, device, config["control"], unmounter}:
        with contextlib.suppress(OSError):  # One of them was that of the listing.
            os.close(descriptor)
    pending = [] if unmounter is None else [unmounter]

    def unmount_on_host() -> None:
        while pending:
            os.close(pending.pop())

    control = socket.socket(fileno=config["control"])
    scope = VolumeScope(config["folders"], config["ignore"])
    try:
        tree = _confine(config)
    except PermissionError as error:  # The host's policy forbids this method, which is not a crash.
        sys.exit(f"the volume's server could not be confined: {error}")
    files = TrackingFileSystem(tree, VolumeQuota(tree, scope, config["spare_bytes"]))
    TrackingServer(files, device, control).run(unmount_on_host)
    sys.exit(0)


def _confine(config: MountConfig) -> FileTree:
    """Restrict this process to the live directory, and return that.

    The standard library imports modules at any time, for example to print a traceback, so its code stays
    readable. The program fills the live directory, which is thus neither the root nor the working directory.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (SERVER_BYTES_MAX, SERVER_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    os.chdir("/")
    live = config["live"]
    if config["method"] != FUSERMOUNT:
        _check(_libc.unshare(CLONE_NEWNET), "unshare")
        root = Path("/proc")  # It always exists, and covering it hides nothing that the new root needs.
        jail.build_root(root, live, config["code"])
        jail.enter_root(root)
        live = jail.VOLUME_ROOT
        _become_owner(os.stat(live))
    elif config["filter"] and landlock.get_landlock_abi() >= landlock.ABI_MIN:
        paths = {"read": config["code"], "write": [live]}
        landlock.apply_landlock({**paths, "ways": [], "connect": False, "filter": config["filter"]}, 0)
    os.umask(0)
    landlock.drop_capabilities(FILE_CAPABILITIES if config["owners"] else 0)
    if config["filter"]:
        landlock.apply_seccomp(config["filter"])
    return FileTree(live, config["owners"])


def _become_owner(directory: os.stat_result) -> None:
    """Change from the host's root to the containers' root, whose new files the sidecar can read at once."""
    if directory.st_uid != os.getuid():
        _check(_libc.prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0), "prctl")
        os.setgroups([])
        os.setgid(directory.st_gid)
        os.setuid(directory.st_uid)
