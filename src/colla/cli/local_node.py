"""Commands on the node that runs on this computer: its shutdown, log, contribution and connections."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.api.paths import LOG_NAME, PID_NAME, STOPPING_LOG_PREFIX
from colla.api.types import ContributeResponse
from colla.cli.command import Here, TimeoutOption, until, wait_for_end
from colla.cli.contributing import Gives, decide, describe, inspect_node, tell_of_sandbox
from colla.cli.output import count_text, replicas_text
from colla.cli.up import kill
from colla.client.client import Client
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError
from colla.model.text import escape_controls

STOP_TIMEOUT_S = 8.0
"""A node ends by itself before that (`node/shutdown.py`), unless nothing runs in it any more."""
KILL_TIMEOUT_S = 1.0
ANSWER_SOON_S = 1.5
DRAIN_TIMEOUT_S = 120.0
LOG_CHUNK_BYTES = 64 * 1024
LOG_LOOK_S = 0.2


async def down(
    here: Here,
    keep_replicas: Annotated[
        bool,
        typer.Option("--keep-replicas", help="Leave the replicas running. `colla up` reattaches to them."),
    ] = False,
) -> None:
    """Stop this node. To stop a service instead, use `colla stop`.

    The node announces its departure, so the group replaces its replicas immediately. Shutdown takes at most
    ten seconds. A node that hangs is killed.

    Examples:
        colla down
        colla down --keep-replicas
    """
    directory, until_s = here.directory(), time.monotonic() + STOP_TIMEOUT_S
    name = f"for {directory.name}"
    silent = asyncio.get_running_loop().call_later(
        ANSWER_SOON_S, here.out.note, "waiting for the node to respond"
    )
    with relay_shutdown_progress(here), here.out.progress("stopping this node"):
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S), here.client() as client:
                node = await client.get_node()
                name, pid = node.name, node.pid
                await client.shut_down(keep_replicas=keep_replicas)
        except TimeoutError:
            pid = _silent_node(directory)
        finally:
            silent.cancel()
        await wait_or_kill(here, pid, until_s - time.monotonic(), keep_replicas=keep_replicas)
    here.out.result({"stopped": name}, f"Stopped the node {name}. Start it again with `colla up -d`.")


def _silent_node(directory: Path) -> int:
    """The process that holds the socket and does not answer: it wrote down its id before it listened."""
    try:
        return int((directory / PID_NAME).read_text())
    except (OSError, ValueError):
        hint = "Find it with `pgrep -af colla.node` and kill it."
        raise CollaError(
            "timeout", "The node does not respond, and its process ID is unknown.", hint
        ) from None


async def wait_or_kill(here: Here, pid: int, timeout_s: float, *, keep_replicas: bool = False) -> None:
    """Wait for the node's process to exit, and kill it after `timeout_s` seconds.

    Raises:
        CollaError: `timeout` if the process survives being killed.
    """
    if await wait_for_end(pid, timeout_s):
        return
    here.out.warn("The node is not responding and will be killed. No acknowledged data is lost.")
    kill(here.directory(), pid, keep_replicas=keep_replicas)
    if not await wait_for_end(pid, KILL_TIMEOUT_S):
        hint = "It may be blocked on a failing disk. Check the output of `dmesg`."
        raise CollaError("timeout", f"The node (process {pid}) was killed but has not exited.", hint)


@contextmanager
def relay_shutdown_progress(here: Here) -> Iterator[None]:
    """Print what a stopping node is waiting for. This reads its log, because its API closes first."""
    path = here.directory() / LOG_NAME
    position = path.stat().st_size if path.exists() else 0

    def look() -> None:
        nonlocal position
        position, lines = _read_from(path, position) if path.exists() else (0, [])
        for line in lines:
            if said := line.partition(STOPPING_LOG_PREFIX)[2]:
                here.out.note(said)

    async def follow() -> None:
        while True:
            await asyncio.sleep(LOG_LOOK_S)
            look()

    following = asyncio.create_task(follow())
    try:
        yield
    finally:
        following.cancel()
        look()


async def node_logs(
    here: Here,
    lines: Annotated[
        int, typer.Option("--tail", "-n", metavar="COUNT", min=1, help="How many recent lines to show.")
    ] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines.")] = False,
) -> None:
    """Show the log of this node. This also works while the node is stopped.

    Examples:
        colla node logs
        colla node logs --tail 200 --follow
    """
    path = here.directory() / LOG_NAME
    if not path.exists():
        raise CollaError(
            "no_log", f"The log file {path} does not exist yet.", "Start the node with `colla up -d`."
        )
    position, newest = _read_end(path, lines)
    _show_lines(here, newest)
    while follow:
        await asyncio.sleep(LOG_LOOK_S)
        position, new = _read_from(path, position)
        _show_lines(here, new)


def _show_lines(here: Here, lines: list[str]) -> None:
    for line in lines:
        if here.out.json:
            here.out.answer(line)
        else:
            here.out.verbatim(line)


def _read_end(path: Path, lines: int) -> tuple[int, list[str]]:
    with path.open("rb") as stream:
        size = position = stream.seek(0, os.SEEK_END)
        data = b""
        while position > 0 and data.count(b"\n") <= lines:
            step = min(LOG_CHUNK_BYTES, position)
            position -= step
            stream.seek(position)
            data = stream.read(step) + data
    return size, data.decode("utf-8", "replace").splitlines()[-lines:]


def _read_from(path: Path, position: int) -> tuple[int, list[str]]:
    """Whole lines after `position`; a log that began anew is read from its start."""
    with path.open("rb") as stream:
        if stream.seek(0, os.SEEK_END) < position:
            position = 0
        stream.seek(position)
        data = stream.read()
    whole = data[: data.rfind(b"\n") + 1]
    return position + len(whole), whole.decode("utf-8", "replace").splitlines()


async def contribute(here: Here, gives: Gives) -> None:
    """Show or change what this node contributes to the group.

    No other member can override these settings. A change applies immediately: replicas that are no longer
    allowed stop, and the group starts them on other nodes.

    Examples:
        colla node contribute
        colla node contribute --contribute all
        colla node contribute --cpus 1.5 --memory 2GiB --disk 20GB
        colla node contribute --environments static --allow-member ana --label site=home
    """
    async with here.client() as client:
        now = (await client.get_node()).contribution
        if not gives.says_something:
            if here.out.json:
                here.out.answer(now)
            else:
                here.out.pairs(describe(await _with_names(client, now)))
            return
        answer = await client.contribute(decide(gives, now, inspect_node(here.home)))
        await tell_of_sandbox(here.out, client, answer.contribution)
        shown = await _with_names(client, answer.contribution)
    if here.out.json:
        here.out.answer(answer)
        return
    here.out.pairs(describe(shown))
    if answer.replicas_left:
        running = replicas_text(answer.replicas_left)
        here.out.note(f"This node runs {running}. Replicas that are no longer allowed will move or stop.")


async def _with_names(client: Client, gives: Contribution) -> Contribution:
    """With its members as people call them today."""
    if not (gives.allowed_members or gives.denied_members):
        return gives
    return gives.map_members({member.id: member.name for member in await client.list_members()})


async def drain(
    here: Here,
    undo: Annotated[bool, typer.Option("--undo", help="Accept new replicas again.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until all replicas have moved (the default).")
    ] = True,
    timeout: TimeoutOption = DRAIN_TIMEOUT_S,
) -> None:
    """Move all replicas from this node to other nodes, and accept no new ones.

    Examples:
        colla node drain
        colla node drain --undo
    """
    async with here.client() as client:
        answer = await _change(client, draining=not undo)
        if not undo and wait and answer.replicas_left:
            await _refuse_to_wait_in_vain(client, answer.replicas_left)
            await _wait_until_empty(here, client, timeout)
            answer = ContributeResponse((await client.get_node()).contribution, 0)
    if here.out.json:
        here.out.answer(answer)
        return
    if undo:
        here.out.say("This node accepts replicas again.")
    elif wait:
        here.out.say("This node is drained. Run `colla node drain --undo` to accept replicas again.")
    else:
        here.out.say(f"This node is draining: {replicas_text(answer.replicas_left)} left.")


async def _refuse_to_wait_in_vain(client: Client, replicas: int) -> None:
    """Nothing can move while no other computer that runs replicas is here."""
    for each in await client.list_nodes():
        gone = each.me or each.status in ("offline", "left")
        if not (gone or each.paused or each.draining) and AgentKind.EXECUTOR in each.agents:
            return
    raise CollaError(
        "nowhere_to_go",
        f"{replicas_text(replicas)} cannot move, because no other online node accepts replicas.",
        "This node keeps running its replicas until another node can take them. Run `colla node "
        "pause` to stop "
        "them, or `colla node drain --undo` to cancel the drain.",
    )


async def _wait_until_empty(here: Here, client: Client, timeout_s: float) -> None:
    with here.out.progress("moving replicas to other nodes") as progress:

        async def left() -> int:
            replicas = (await client.get_node()).replicas
            progress.update(f"moving replicas to other nodes: {replicas} left")
            return replicas

        replicas = await until(left, lambda count: count == 0, timeout_s)
    if replicas:
        raise CollaError(
            "timeout",
            f"{replicas_text(replicas)} did not move within {timeout_s:.0f} s.",
            "This node keeps running its replicas until another node takes them. Run `colla node pause` "
            "to stop them.",
        )


async def pause(here: Here) -> None:
    """Stop all replicas on this node immediately, and accept none until `colla node resume`.

    Examples:
        colla node pause
    """
    async with here.client() as client:
        answer = await _change(client, paused=True)
    here.out.result(answer, "This node is paused and runs no replicas. Run `colla node resume` to continue.")


async def resume(here: Here) -> None:
    """End a pause or a drain, so that this node accepts replicas again.

    Examples:
        colla node resume
    """
    async with here.client() as client:
        answer = await _change(client, paused=False, draining=False)
    here.out.result(answer, "This node accepts replicas again.")


async def _change(client: Client, **changes: bool) -> ContributeResponse:
    contribution: Contribution = (await client.get_node()).contribution
    return await client.contribute(msgspec.structs.replace(contribution, **changes))


async def connect(
    here: Here,
    address: Annotated[
        str,
        typer.Argument(
            metavar="ADDRESS", help="The HOST:PORT of a node in the group, or a connect-back code."
        ),
    ],
) -> None:
    """Connect to another node at a known address.

    Use this when the addresses of all nodes have changed. Also use it when an invited person's `colla join`
    cannot reach the group and prints a connect-back code for you.

    Examples:
        colla node connect example.org:4242
    """
    if "@" in address:
        async with here.client() as client:
            with here.out.progress("connecting to the joining node"):
                joined = await client.connect_back(address)
        here.out.result(joined, f"{joined.node} has joined.")
        return
    name, _, port = address.rpartition(":")
    if not name or not port.isdigit() or not 0 < int(port) < 65536:
        raise typer.BadParameter(
            f"{escape_controls(address)!r} must have the form HOST:PORT, such as example.org:4242 or "
            "[2001:db8::1]:4242"
        )
    async with here.client() as client:
        await client.connect(address)
        present = sum(each.status == "online" and not each.me for each in await client.list_nodes())
    here.out.result(
        {"address": address, "online": present},
        f"Tried to connect to {address}. {count_text(present, 'other node')} online.",
    )
