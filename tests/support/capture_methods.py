"""Both capture methods for tests in which the test's own process is the program."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from colla.capture.engine import CaptureEngine
from colla.capture.file_tree import CaptureLedger, FileTree, VolumeScope
from colla.capture.freezing_engine import FreezingEngine
from colla.capture.inotify import find_writable_inodes
from colla.capture.protocol import CaptureMessage, WriteCount
from colla.capture.tracked_engine import TrackedEngine
from colla.capture.tracker import Tracker
from colla.capture.tracking_mount import CURRENT, MOUNT_BOOTSTRAP, MountConfig
from colla.environments import sandbox

CAN_MOUNT = sys.platform == "linux" and os.geteuid() == 0 and os.access("/dev/fuse", os.W_OK)
TRACKING = pytest.param(
    "tracking", marks=pytest.mark.skipif(not CAN_MOUNT, reason="only root can mount here")
)
METHODS = [TRACKING, "freeze"]
for_each_method = pytest.mark.parametrize("method", METHODS)
only_tracking = pytest.mark.parametrize("method", [TRACKING])
only_fallback = pytest.mark.parametrize("method", ["freeze"])


def answer_as_supervisor(command: str) -> str:
    """List the test's own open files, and pretend to freeze it."""
    return json.dumps(list(find_writable_inodes([os.getpid()]).items())) if command == "open" else "1"


class ProgramView(NamedTuple):
    """Where the program finds a volume's root, and the tracking file system's control socket, if any."""

    root: Path
    control: socket.socket | None = None

    def create_engine(
        self,
        tree: FileTree,
        scope: VolumeScope,
        ledger: CaptureLedger,
        bytes_max: int,
        send: Callable[[CaptureMessage], None],
        call_supervisor: Callable[[str], str] = answer_as_supervisor,
    ) -> CaptureEngine:
        """Create the engine that a sidecar would create for this view. `send` gets only its batches."""

        def send_batches(message: CaptureMessage) -> None:
            if not isinstance(message, WriteCount):
                send(message)

        common = tree, scope, ledger, bytes_max, send_batches, call_supervisor
        if self.control is None:
            return FreezingEngine(*common)
        return TrackedEngine(*common, Tracker(self.control, str(self.root)))


@contextmanager
def serve_volume(live: Path, method: str, spare_bytes: int = 1 << 30) -> Iterator[ProgramView]:
    """Yield the program's view of `live`, which is a mount if `method` is `tracking`."""
    if method != "tracking":
        yield ProgramView(live)
        return
    (mount := live.with_name(f"{live.name}-mount")).mkdir(exist_ok=True)
    ours, theirs = socket.socketpair()
    config = MountConfig(
        method=CURRENT,
        live=str(live),
        mount=str(mount),
        control=theirs.fileno(),
        owners=False,
        filter="",
        code=sandbox.list_capture_code(),
        folders=["data"],
        ignore=[],
        spare_bytes=spare_bytes,
    )
    command = [sys.executable, "-S", "-c", MOUNT_BOOTSTRAP, sandbox.get_import_root(), json.dumps(config)]
    # The shell also unmounts if the test is killed.
    unmount = ["sh", "-c", 'read line; umount -l "$0"', mount]
    with ours, subprocess.Popen(unmount, stdin=subprocess.PIPE, start_new_session=True):
        with theirs:
            subprocess.run(command, pass_fds=[theirs.fileno()], check=True)
        yield ProgramView(mount, ours)
