"""Commands on this computer: what it gives, when it stops, how it finds the others."""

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

from colla.cli.command import COMPUTER_PANEL, Here, VerboseOption, YesOption, command, until, wait_for_end
from colla.cli.contributing import Gives, decide, describe, inspect_computer, tell_of_sandbox
from colla.cli.output import copies_text, count_text
from colla.cli.up import kill
from colla.client.client import Client
from colla.client.home import LEFT_FOLDER, LOG_NAME, PID_NAME, STOPPING, put_aside
from colla.client.types import ContributeAnswer
from colla.model.contribution import AgentKind, Contribution
from colla.model.errors import CollaError
from colla.model.text import clean

STOP_TIMEOUT_S = 8.0
"""A node ends by itself before that (`node/last_seconds.py`), unless nothing runs in it any more."""
KILL_TIMEOUT_S = 1.0
ANSWER_SOON_S = 1.5
DRAIN_TIMEOUT_S = 120.0
LOG_CHUNK_BYTES = 64 * 1024
LOG_LOOK_S = 0.2


async def down(
    here: Here,
    keep_replicas: Annotated[
        bool,
        typer.Option(
            "--keep-copies",
            "--keep-replicas",
            help="Let the copies here run on; `colla up` finds them again.",
        ),
    ] = False,
) -> None:
    """Switch colla off on this computer. It says goodbye, so that the group replaces its copies at once.

    Takes ten seconds at most, and says what it waits for; what hangs is killed.
    """
    folder, until_s = here.folder(), time.monotonic() + STOP_TIMEOUT_S
    name = f"colla for {folder.name}"
    silent = asyncio.get_running_loop().call_later(
        ANSWER_SOON_S, here.out.note, "waiting for colla to answer"
    )
    with _passing_on(here), here.out.progress("saying goodbye"):
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S), here.client() as client:
                node = await client.node()
                name, pid = node.name, node.pid
                await client.shut_down(keep_replicas=keep_replicas)
        except TimeoutError:
            pid = _silent_node(folder)
        finally:
            silent.cancel()
        await _ended(here, pid, until_s - time.monotonic(), keep_replicas=keep_replicas)
    here.out.result({"stopped": name}, f"{name} has stopped. `colla up` starts it again.")


def _silent_node(folder: Path) -> int:
    """The process that holds the socket and does not answer: it wrote down its id before it listened."""
    try:
        return int((folder / PID_NAME).read_text())
    except (OSError, ValueError):
        hint = "Find it with `pgrep -af colla.node`, and kill it."
        raise CollaError("timeout", "colla does not answer, and its process is not known.", hint) from None


async def _ended(here: Here, pid: int, timeout_s: float, *, keep_replicas: bool = False) -> None:
    if await wait_for_end(pid, timeout_s):
        return
    here.out.warn("colla hangs, and is killed. Nothing that it has confirmed is lost.")
    kill(here.folder(), pid, keep_replicas=keep_replicas)
    if not await wait_for_end(pid, KILL_TIMEOUT_S):
        hint = "It ends when the system lets it; `dmesg` tells of a disk that hangs."
        raise CollaError("timeout", f"colla was killed, and is still there (process {pid}).", hint)


@contextmanager
def _passing_on(here: Here) -> Iterator[None]:
    """Say what the node waits for: by its log, since its API is closed first."""
    path = here.folder() / LOG_NAME
    position = path.stat().st_size if path.exists() else 0

    def look() -> None:
        nonlocal position
        position, lines = _read_from(path, position) if path.exists() else (0, [])
        for line in lines:
            if said := line.partition(STOPPING)[2]:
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


async def log(
    here: Here,
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="The newest so many.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on until Ctrl-C.")] = False,
) -> None:
    """Show what colla on this computer wrote into its log. Works when it does not run, too."""
    path = here.folder() / LOG_NAME
    if not path.exists():
        raise CollaError("no_log", f"There is no log yet ({path}).", "`colla up` starts colla.")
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
            here.out.say(line)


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


async def contribute(here: Here, gives: Gives, verbose: VerboseOption = False) -> None:
    """Show what this computer gives to the group, or change it: at once, and nobody can override it.

    A change holds at once: what may no longer run here stops, and the group starts it elsewhere.
    """
    async with here.client() as client:
        now = (await client.node()).contribution
        if not gives.says_something:
            if here.out.json:
                here.out.answer(now)
            else:
                here.out.pairs(describe(await _with_names(client, now), here.out.plain(verbose)))
            return
        answer = await client.contribute(decide(gives, now, inspect_computer(here.home)))
        await tell_of_sandbox(here.out, client, answer.contribution)
        shown = await _with_names(client, answer.contribution)
    if here.out.json:
        here.out.answer(answer)
        return
    here.out.pairs(describe(shown, here.out.plain(verbose)))
    if answer.replicas_left:
        running = "1 copy runs" if answer.replicas_left == 1 else f"{answer.replicas_left} copies run"
        here.out.note(f"{running} here now; what may not stay moves or stops.")


async def _with_names(client: Client, gives: Contribution) -> Contribution:
    """With its members as people call them today."""
    if not (gives.members or gives.denied_members):
        return gives
    return gives.calling({member.id: member.name for member in await client.members()})


async def drain(
    here: Here,
    undo: Annotated[bool, typer.Option("--undo", help="Take new copies again.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until it is empty (the default).")
    ] = True,
    timeout: Annotated[float, typer.Option("--timeout", min=0.0, help="Seconds to wait.")] = DRAIN_TIMEOUT_S,
) -> None:
    """Empty this computer: it takes no new copies, and those that it has move to others first."""
    async with here.client() as client:
        answer = await _change(client, draining=not undo)
        if not undo and wait and answer.replicas_left:
            await _refuse_to_wait_in_vain(client, answer.replicas_left)
            await _wait_until_empty(here, client, timeout)
            answer = ContributeAnswer((await client.node()).contribution, 0)
    if here.out.json:
        here.out.answer(answer)
        return
    if undo:
        here.out.say("This computer takes copies again.")
    elif wait:
        here.out.say("This computer is empty. `colla drain --undo` opens it again.")
    else:
        here.out.say(f"This computer empties itself: {copies_text(answer.replicas_left)} left.")


async def _refuse_to_wait_in_vain(client: Client, replicas: int) -> None:
    """Nothing can move while no other computer that runs replicas is here."""
    for each in await client.computers():
        gone = each.me or each.phase in ("offline", "left")
        if not (gone or each.paused or each.draining) and AgentKind.EXECUTOR in each.agents:
            return
    raise CollaError(
        "nowhere_to_go",
        f"{copies_text(replicas)} cannot move: no other computer that takes copies is here.",
        "They run on here until one is; it takes no new ones. `colla pause` stops them, `colla drain --undo` ends this.",
    )


async def _wait_until_empty(here: Here, client: Client, timeout_s: float) -> None:
    with here.out.progress("copies move to other computers") as progress:

        async def left() -> int:
            replicas = (await client.node()).replicas
            progress.update(f"copies move to other computers: {replicas} left")
            return replicas

        replicas = await until(left, lambda count: count == 0, timeout_s)
    if replicas:
        raise CollaError(
            "timeout",
            f"{copies_text(replicas)} could not move: no other computer takes them now.",
            "They run on here until one does. `colla pause` stops them.",
        )


async def pause(here: Here) -> None:
    """Stop all copies on this computer at once, and take none until `colla resume`."""
    async with here.client() as client:
        answer = await _change(client, paused=True)
    here.out.result(
        answer, "This computer is paused: it runs nothing for the group. `colla resume` ends that."
    )


async def resume(here: Here) -> None:
    """End a pause or a drain: this computer takes copies again."""
    async with here.client() as client:
        answer = await _change(client, paused=False, draining=False)
    here.out.result(answer, "This computer takes copies again.")


async def _change(client: Client, **changes: bool) -> ContributeAnswer:
    contribution: Contribution = (await client.node()).contribution
    return await client.contribute(msgspec.structs.replace(contribution, **changes))


async def leave(
    here: Here,
    now: Annotated[bool, typer.Option("--now", help="Do not wait until the copies here have moved.")] = False,
    delete: Annotated[
        bool, typer.Option("--delete", help="Delete its keys and files instead of keeping them.")
    ] = False,
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Also as the only administrator; the most senior member follows.")
    ] = False,
    yes: YesOption = False,
) -> None:
    """Leave the group with this computer, for good. Needs no other computer and nobody's consent.

    Its copies move to others first (unless --now), it says goodbye, the node stops, and its folder is put aside. Your other
    computers stay; with the last one you leave the group, and your services stop unless somebody adopts them.
    """
    folder = here.folder()
    async with here.client() as client:
        node = await client.node()
        fate = "deleted" if delete else f"kept under {here.home / LEFT_FOLDER}"
        here.out.note(
            f"{node.name} leaves {node.group_name}: it stops, and its keys and files here are {fate}."
        )
        here.confirm("Leave?", yes)
        with _passing_on(here), here.out.progress("copies move to other computers, then goodbye"):
            await client.leave(now=now, anyway=anyway)
            await _ended(here, node.pid, STOP_TIMEOUT_S)
    kept = None
    if delete:
        from colla.client.engine import remove_with_volumes

        remove_with_volumes(folder)
    else:
        kept = put_aside(folder)
    here.out.result(
        {"left": node.group_name, "kept": str(kept) if kept else ""},
        f"{node.name} has left {node.group_name}." + (f" Its files are in {kept}." if kept else ""),
    )


async def connect(
    here: Here,
    address: Annotated[
        str,
        typer.Argument(
            metavar="ADDRESS", help="HOST:PORT of a computer of the group, or what a joiner sent back."
        ),
    ],
) -> None:
    """Reach out to a computer of the group at an address, as when all addresses have changed.

    Or to somebody whom you invited and whose `colla join` shows a line to send back: that line is this command.
    """
    if "@" in address:
        async with here.client() as client:
            with here.out.progress("calling their computer"):
                joined = await client.answer_line(address)
        here.out.result(joined, f"{joined.computer} has joined.")
        return
    name, _, port = address.rpartition(":")
    if not name or not port.isdigit() or not 0 < int(port) < 65536:
        raise typer.BadParameter(
            f"{clean(address)!r} is no HOST:PORT, as example.org:4242 or [2001:db8::1]:4242"
        )
    async with here.client() as client:
        await client.connect(address)
        present = sum(each.phase == "online" and not each.me for each in await client.computers())
    here.out.result(
        {"address": address, "online": present},
        f"{address} was tried; {count_text(present, 'other computer')} of the group here.",
    )


def add(app: typer.Typer) -> None:
    """Declare these commands."""

    def declare(body: object, *examples: str) -> None:
        command(app, COMPUTER_PANEL, examples=examples)(body)  # type: ignore[arg-type]

    declare(down, "colla down", "colla down --keep-copies")
    declare(log, "colla log", "colla log -n 200 -f")
    declare(
        contribute,
        "colla contribute",
        "colla contribute --give all",
        "colla contribute --cpus 1.5 --memory 2GiB --disk 20GB",
        "colla contribute --environments static --for ana --label site=home",
    )
    declare(drain, "colla drain", "colla drain --undo")
    declare(pause, "colla pause")
    declare(resume, "colla resume")
    declare(leave, "colla leave", "colla leave --now --yes")
    declare(connect, "colla connect example.org:4242")
