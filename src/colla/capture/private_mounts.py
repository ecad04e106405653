"""Keeps a sandboxed program from reaching its volume's live directory past the tracking file system.

The shim and the capture sidecar need that directory, and they share the program's sandbox and user. They
therefore hold it only as a descriptor, and are not dumpable, which closes their entries in /proc.

The descriptor must belong to a bind mount, because `..` would lead from one of the host's directory to all
files of the node. Nothing in the sandbox may unmount, but the kernel detaches a mount when its mount point
disappears. The mount points are therefore in the tracking file system, behind which the shim removes them.
This module uses only the standard library.

Source: mount_namespaces(7), "Restrictions on mount namespaces"; proc(5), /proc/pid/fd.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

PRIVATE: Final = "/run/colla/private"
"""The sandbox path of a temporary directory in the mounted volume's root, which holds `MOUNT_POINTS`."""
MOUNT_POINTS: Final = ("live", "mounted")
"""The volume's root in the live directory, and in the tracking file system."""
PR_SET_DUMPABLE: Final = 4


def make_undumpable() -> None:
    """Deny other processes of the sandbox this one's descriptors, root and memory. Raises `OSError`."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "the process could not be made undumpable")


def detach_mounts(temporary: str) -> tuple[int, int]:
    """Return descriptors of the `MOUNT_POINTS`, to which no path leads afterward.

    Args:
        temporary: The name that `PRIVATE` has in the volume's root.

    Raises:
        OSError: A mount is still reachable, so the program must not start.
    """
    live, mounted = (os.open(f"{PRIVATE}/{name}", os.O_PATH) for name in MOUNT_POINTS)
    for name in MOUNT_POINTS:
        os.rmdir(f"{temporary}/{name}", dir_fd=live)
        # Nothing is cached yet, so this lookup shows the kernel that the mount point is gone.
        if os.path.lexists(f"{PRIVATE}/{name}"):
            raise OSError(f"the kernel has not detached {PRIVATE}/{name}")
    os.rmdir(temporary, dir_fd=mounted)
    return live, mounted


def to_path(descriptor: int) -> str:
    """Return the path at which only this process finds an open directory."""
    return f"/proc/self/fd/{descriptor}"
