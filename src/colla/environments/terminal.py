"""A terminal in a replica of the `process` environment. This module is loaded when the first one opens.

The shim creates the pseudoterminal inside the sandbox, runs the command on it, and sends its master side over
the control connection. The exit code follows on that connection, as it does for `exec`.

Invariant: a descriptor from the sandbox is used only if it is the master side of a pseudoterminal.
"""

from __future__ import annotations

import asyncio
import codecs
import errno
import os
import socket
import termios
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec

from colla.environments.protocol import ReplicaExecOutput, TerminalInput, TerminalRequest
from colla.environments.runtime import make_error
from colla.tasks import spawn_linked

MASTER_DEVICE: Final = Path("/dev/ptmx").stat().st_rdev
PIECE_BYTES_MAX: Final = 16 << 10
TRAILER_BYTES_MAX: Final = 16
DRAIN_PIECES_MAX: Final = 8
"""How much is still read after the command has exited. A process that it left behind could write forever."""


async def run_terminal(
    control_socket: Path, request: TerminalRequest, inputs: asyncio.Queue[TerminalInput]
) -> AsyncIterator[ReplicaExecOutput]:
    """Run a command on a new terminal, and yield an empty chunk, its output and finally its exit code.

    Closing the iterator kills the command's session.

    Raises:
        EnvironmentCallError: `exec_failed` if the shim does not provide a terminal or the replica exits.
    """
    with ExitStack() as cleanup:
        control = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        master = await _request_master(control, control_socket, request, cleanup)
        writer = spawn_linked(_write_inputs(master, inputs))
        try:
            yield ReplicaExecOutput()
            decoder = codecs.getincrementaldecoder("utf-8")("replace")
            watched = [control.fileno(), master]
            while (trailer := _receive_trailer(control)) is None:
                if (data := _read_master(master)) is None:
                    watched = [control.fileno()]
                elif text := decoder.decode(data):
                    yield ReplicaExecOutput(text=text)
                await _wait_until_ready(watched)
            rest = b"".join(_read_master(master) or b"" for _ in range(DRAIN_PIECES_MAX))
            code = trailer.strip(b"\0\n")
            if not code.removeprefix(b"-").isdigit():
                raise make_error("exec_failed", "The replica has stopped.", "Open a new terminal.")
            yield ReplicaExecOutput(text=decoder.decode(rest, final=True), exit_code=int(code))
        finally:
            writer.cancel()
            await asyncio.wait({writer})  # It must stop watching the descriptor before that is closed.


async def _request_master(
    control: socket.socket, path: Path, request: TerminalRequest, cleanup: ExitStack
) -> int:
    """Ask the shim to start the command, and return the terminal's master side, which `cleanup` closes."""
    loop, size = asyncio.get_running_loop(), (request.rows, request.columns)
    line = msgspec.json.encode({"command": request.command, "timeout_s": request.timeout_s, "terminal": size})
    descriptors: list[int] = []
    control.setblocking(False)
    with suppress(OSError):  # The error below covers a shim that is gone.
        await loop.sock_connect(control, str(path))
        await loop.sock_sendall(control, line + b"\n")
        await _wait_until_ready([control.fileno()])
        descriptors = socket.recv_fds(control, 1, 1)[1]
    for one in descriptors:
        cleanup.callback(os.close, one)
        os.set_inheritable(one, False)
    if not descriptors or os.fstat(descriptors[0]).st_rdev != MASTER_DEVICE:
        raise make_error(
            "exec_failed",
            "The replica did not open a terminal. It may be running too many commands, or an older version "
            "of colla may have started it.",
            "Close other terminals, or restart the service.",
        )
    os.set_blocking(descriptors[0], False)
    return descriptors[0]


def _receive_trailer(control: socket.socket) -> bytes | None:
    """Return what the shim sends when the command has exited, `b""` if the shim is gone, or else None."""
    try:
        return control.recv(TRAILER_BYTES_MAX)
    except BlockingIOError:
        return None
    except ConnectionError:
        return b""


def _read_master(master: int) -> bytes | None:
    """Return the output that is available now, or None if no process has the terminal open any longer."""
    try:
        return os.read(master, PIECE_BYTES_MAX) or None
    except BlockingIOError:
        return b""
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None


async def _write_inputs(master: int, inputs: asyncio.Queue[TerminalInput]) -> None:
    while True:
        one = await inputs.get()
        data = one.text.encode()
        with suppress(OSError, termios.error):  # The command has exited, which the reader reports.
            if one.rows and one.columns:
                termios.tcsetwinsize(master, (one.rows, one.columns))
            while data:
                await _wait_until_ready([master], to_write=True)
                with suppress(BlockingIOError):
                    data = data[os.write(master, data) :]


async def _wait_until_ready(descriptors: list[int], *, to_write: bool = False) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    add, remove = (loop.add_writer, loop.remove_writer) if to_write else (loop.add_reader, loop.remove_reader)
    for one in descriptors:
        add(one, ready.set)
    try:
        await ready.wait()
    finally:
        for one in descriptors:
            remove(one)
