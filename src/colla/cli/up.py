"""Commands that start nodes: `group create`, `join`, `up`, `demo`; and `group list`, which says which nodes this computer has.

The only commands that import the node, each when it runs.

Invariant: whoever founds or joins ends with a node that runs and a folder that is whole, or with nothing.
"""

from __future__ import annotations

import enum
import getpass
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from colla.cli.autostart import offer_autostart
from colla.cli.command import COMPUTER_PANEL, GROUP_PANEL, TRY_PANEL, Here, command, until, wait_for_end
from colla.cli.contributing import (
    Gives,
    ask_contribution,
    decide,
    describe,
    inspect_computer,
    reasonable,
    tell_of_sandbox,
)
from colla.cli.output import cores_text
from colla.cli.use import page_url, show_page
from colla.client.client import Client
from colla.client.home import LOG_NAME, groups
from colla.client.types import ApiError, NodeReport
from colla.model.contribution import GIVES_NOTHING, Contribution
from colla.model.errors import CollaError, full_disk

START_TIMEOUT_S = 40.0
JOIN_TIMEOUT_S = 600.0
"""Time for a line to go back through a chat."""
STOP_TIMEOUT_S = 20.0
END_TIMEOUT_S = 10.0
START_ERRORS = "start.err"
"""What a node that starts in the background says on stderr: why it could not."""
ERROR_CHARACTERS_MAX = 2000
ROOM_BYTES_MIN = 1024 * 1024


class ElectionName(enum.StrEnum):
    """The two elections."""

    HASHING = "hashing"
    CONTENTION = "contention"


MemberOption = Annotated[str | None, typer.Option("--member", help="My name in the group; else the login.")]
ComputerOption = Annotated[str | None, typer.Option("--computer", help="This computer's name in the group.")]
PortOption = Annotated[
    int,
    typer.Option("--port", min=0, max=65535, help="UDP port for the group; 0 takes a free one and keeps it."),
]
GatewayPortOption = Annotated[
    int | None,
    typer.Option("--gateway-port", min=0, max=65535, help="TCP port of the gateway on this computer (8642)."),
]
IntroducerOption = Annotated[
    bool | None,
    typer.Option(
        "--introducer/--no-introducer",
        help="Use the relay outside the group that the ticket names; else you are asked.",
    ),
]
LanOption = Annotated[
    bool,
    typer.Option(
        "--lan/--no-lan",
        help="Find the group's computers on the local network, and ask its router for a port.",
    ),
]


class GroupHere(msgspec.Struct, frozen=True):
    """One group that this computer is in. What only its node knows is empty while that does not run."""

    name: str
    folder: str
    running: bool
    computer: str = ""
    member: str = ""
    gateway: str = ""
    port: int = 0


async def look(folder: Path) -> GroupHere:
    """What can be said of this group now."""
    try:
        async with Client(folder) as client:
            node = await client.node()
    except CollaError as error:
        if error.code != "not_running":
            raise
        return GroupHere(folder.name, str(folder), False)
    return GroupHere(folder.name, str(folder), True, node.name, node.member_name, node.gateway, node.port)


async def list_groups(here: Here) -> None:
    """List the groups that this computer is in. Each has a node, a port and a gateway of its own.

    Where there are several, `--group NAME` says which one a command means.
    """
    found = [await look(folder) for folder in groups(here.home)]
    if here.out.json:
        here.out.answer(found)
        return
    rows = [
        (
            each.name,
            "running" if each.running else "stopped",
            each.computer or "–",
            each.member or "–",
            f"http://NAME.localhost:{each.gateway.rpartition(':')[2]}/" if each.gateway else "–",
            str(each.port) if each.port else "–",
        )
        for each in found
    ]
    here.out.table(("GROUP", "IS", "COMPUTER", "I AM", "SERVICES AT", "PORT"), rows)


async def create(
    here: Here,
    name: Annotated[str, typer.Argument(help="The group's name: small letters, digits, hyphens.")],
    gives: Gives,
    election: Annotated[
        ElectionName,
        typer.Option("--election", help="How the computer that looks after a service is found. For good."),
    ] = ElectionName.HASHING,
    member: MemberOption = None,
    computer: ComputerOption = None,
    port: PortOption = 0,
    gateway_port: GatewayPortOption = None,
    lan: LanOption = True,
    up: Annotated[
        bool, typer.Option("--up/--no-up", help="Start colla on this computer (the default).")
    ] = True,
) -> None:
    """Found a group on this computer, and start colla for it.

    Asks what this computer should give. It proposes, and takes where nobody can answer, what is reasonable: all five agents, half its cores, a quarter of its memory,
    10 GB of disk, web sites and contained programs.
    """
    from colla.node.group_folder import found_group

    mine = inspect_computer(here.home)
    asks = here.out.can_ask and not gives.says_something
    contribution = ask_contribution(here.out, mine) if asks else decide(gives, reasonable(mine), mine)
    folder = found_group(
        here.home,
        name,
        election.value,
        member or _login_name(),
        computer or _computer_name(),
        contribution,
        port,
        gateway_port,
        lan,
    )
    if not up:
        _say_ready(here, folder, None, contribution)
        return
    try:
        with here.out.progress(f"starting colla for {name}"):
            node = await start_in_background(folder)
    except BaseException:
        # Nobody else knows of this group yet.
        await _stop(folder)
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if not gives.says_something:
        offer_autostart(here, folder)
    _say_ready(here, folder, node, contribution)
    async with Client(folder) as client:
        await tell_of_sandbox(here.out, client, contribution)
        await show_page(here, client, page_url(node.gateway))


async def join(
    here: Here,
    gives: Gives,
    words: Annotated[list[str] | None, typer.Argument(hidden=True, metavar="< TICKET")] = None,
    member: MemberOption = None,
    computer: ComputerOption = None,
    port: PortOption = 0,
    gateway_port: GatewayPortOption = None,
    lan: LanOption = True,
    timeout: Annotated[float, typer.Option("--timeout", min=1.0, help="Seconds to wait.")] = JOIN_TIMEOUT_S,
    introducer: IntroducerOption = None,
) -> None:
    """Join a group with a ticket, and start colla on this computer.

    The ticket is read from stdin, or asked for: an argument could be seen by every user of this computer.
    Asks what this computer should give; where nobody can answer it gives nothing until you say `colla contribute`.
    """
    from colla.node.group_folder import prepare_join, ticket_in

    if words:
        raise CollaError(
            "bad_usage",
            "A ticket is no argument: every user of this computer can see those.",
            "Run `colla join` alone and paste it. If others may have looked, have it revoked and ask for a new one.",
        )
    if sys.stdin.isatty():
        here.out.note("Paste the ticket, then press Enter:")
    text = ticket_in(sys.stdin)
    mine = inspect_computer(here.home)
    if gives.says_something or here.out.json or not _turn_to_person():
        contribution = decide(gives, GIVES_NOTHING, mine)
    else:
        contribution = ask_contribution(here.out, mine)
    before = groups(here.home)
    folder = prepare_join(
        here.home,
        text,
        member or _login_name(),
        computer or _computer_name(),
        contribution,
        port,
        gateway_port,
        lan,
        _agreed_introducer(here, text, introducer),
    )
    try:
        text = f"asking the computers of {folder.name} to let this one in"
        with here.out.progress(text) as progress:
            await start_in_background(folder)
            node = await _wait_until_joined(
                here, folder, timeout, lambda why: progress.update(f"{text}: {why}")
            )
    except BaseException:
        # An attempt that was cut off earlier may have been granted: its keys are not thrown away.
        await _stop(folder)
        if folder not in before:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    if not gives.says_something:
        offer_autostart(here, folder)
    _say_ready(here, folder, node, contribution)
    async with Client(folder) as client:
        await tell_of_sandbox(here.out, client, contribution)


def _turn_to_person() -> bool:
    """Whether somebody can answer questions. After a ticket from a pipe, their terminal becomes the input."""
    if not sys.stdin.isatty() and sys.stdout.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 (for as long as the command runs)
        except OSError:
            return False
    return sys.stdin.isatty()


def _agreed_introducer(here: Here, ticket: str, agreed: bool | None) -> str:
    """The ticket's introducer, if the person wants it; where nobody can answer, nobody does."""
    from colla.node.group_folder import introducer_of

    url = introducer_of(ticket)
    if url and agreed is None and not here.out.json and _turn_to_person():
        here.out.note(f"This ticket offers to meet through {url}, which is outside the group.")
        here.out.note("It would see your addresses, when you talk and how much, never what.")
        agreed = here.out.ask("Use it?", default=False)
    return url if agreed else ""


async def _wait_until_joined(
    here: Here, folder: Path, timeout_s: float, tell: Callable[[str], None]
) -> NodeReport:
    shown = ""

    def settled(report: NodeReport) -> bool:
        nonlocal shown
        if report.no_way and report.no_way.line != shown:
            shown = report.no_way.line
            say = here.out.warn if here.out.json else here.out.note
            say(f"No way leads to the group yet. {report.no_way.why}")
            say("Send this line to who invited you, and leave this running:")
            say(shown)
        if report.join_problem:
            tell(report.join_problem)
        return report.joined or bool(report.join_problem and not report.join_again)

    async with Client(folder) as client:
        node = await until(client.node, settled, timeout_s)
    if node.joined:
        return node
    if node.join_problem and not node.join_again:
        raise CollaError("join_refused", node.join_problem)
    if node.join_problem and not node.no_way:
        raise CollaError("timeout", node.join_problem, "Then join again, with the same ticket.")
    raise CollaError(
        "timeout",
        f"No computer of {node.group_name} answered within {timeout_s:.0f} s.",
        f"{node.no_way.why if node.no_way else 'One of them must be on and reachable.'} You can join again with the same ticket.",
    )


async def _stop(folder: Path) -> None:
    """Stop the node of this folder, if one runs."""
    with suppress(CollaError):
        async with Client(folder) as client:
            pid = (await client.node()).pid
            await client.shut_down()
            await wait_for_end(pid, STOP_TIMEOUT_S)


def kill(folder: Path, pid: int, *, keep_replicas: bool) -> None:
    """Kill a node that hangs, and what it runs unless that shall be kept."""
    from colla.node.last_seconds import kill_node

    kill_node(folder.absolute(), pid, keep_replicas=keep_replicas)


def _say_ready(here: Here, folder: Path, node: NodeReport | None, contribution: Contribution) -> None:
    out = here.out
    if out.json:
        out.answer(node if node is not None else {"folder": str(folder)})
        return
    if node is None:
        out.say(f"The group {folder.name} is founded in {folder}. `colla up` starts it.")
        return
    out.say(f"{node.member_name} is in {node.group_name} with the computer {node.name}, which is up.")
    gives = dict(describe(contribution))
    if contribution == GIVES_NOTHING:
        out.note("It gives nothing. `colla contribute` changes that at any time.")
    else:
        out.note(
            f"It gives {cores_text(contribution.cpus)}, {gives['memory']} memory, {gives['disk']} disk, and runs "
            f"{gives['environments']}. `colla contribute` changes that at any time."
        )
    out.note(f"See the group at {page_url(node.gateway)} (colla dashboard). Next: colla invite, colla deploy")


async def up(
    here: Here,
    background: Annotated[bool, typer.Option("--background", "-b", help="Start it and return.")] = False,
    quiet: Annotated[bool, typer.Option("--quiet", help="Write the log into its file only.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Log details as well.")] = False,
) -> None:
    """Start colla on this computer. It stays in the foreground and says goodbye on Ctrl-C, unless --background.

    Copies that ran on while it was down are found again. With --background and without --group it starts for all groups of
    this computer.
    """
    if background:
        await _start_all(here)
        return
    folder = here.folder()
    await _refuse_second(folder)
    words = [("--quiet", quiet), ("--verbose", verbose), ("--json", here.out.json)]
    # The node takes this process's place: it needs none of the command line's libraries.
    line = [sys.executable, "-m", "colla.node", str(folder), *(word for word, wanted in words if wanted)]
    os.execv(sys.executable, line)


async def _start_all(here: Here) -> None:
    """Start what does not run yet of the named group, or of all; one that runs is no fault when there are several."""
    wanted = here.folders()
    stopped = [folder for folder in wanted if not (await look(folder)).running]
    if not stopped:
        await _refuse_second(wanted[0])
    nodes = []
    for folder in stopped:
        with here.out.progress(f"starting colla for {folder.name}"):
            nodes.append(await start_in_background(folder))
    if here.out.json:
        here.out.answer(nodes[0] if len(wanted) == 1 else nodes)
        return
    for node in nodes:
        here.out.say(f"{node.name} is up in {node.group_name} (process {node.pid}).")


async def _refuse_second(folder: Path) -> None:
    try:
        async with Client(folder) as client:
            pid = (await client.node()).pid
    except CollaError as error:
        if error.code != "not_running":
            raise
        return
    hint = "`colla status` asks it; `colla down` stops it."
    raise CollaError("already_running", f"colla for {folder.name} runs already (process {pid}).", hint)


async def start_in_background(folder: Path, timeout_s: float = START_TIMEOUT_S) -> NodeReport:
    """Start the node of this folder as a process of its own, and wait until its API answers.

    Raises `CollaError`: what the node said when it could not start, or `timeout`.
    """
    errors = folder / START_ERRORS
    process = _spawn(folder, errors)
    deadline = time.monotonic() + timeout_s

    async def ask() -> NodeReport | None:
        try:
            async with Client(folder) as client:
                return await client.node()
        except CollaError:
            return None

    def settled(report: NodeReport | None) -> bool:
        return report is not None or process.poll() is not None

    try:
        report = await until(ask, settled, deadline - time.monotonic())
    except BaseException:
        _end(process)
        raise
    if report is not None:
        return report
    if process.poll() is None:
        _end(process)
        raise CollaError(
            "timeout", f"colla did not answer within {timeout_s:.0f} s.", f"Look at {folder / LOG_NAME}"
        )
    raise _start_error(errors, process.returncode)


def _end(process: subprocess.Popen[bytes]) -> None:
    """End a node that is not up yet; blocking, since whoever interrupts waits for nothing else."""
    process.terminate()
    try:
        process.wait(END_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _spawn(folder: Path, errors: Path) -> subprocess.Popen[bytes]:
    line = [sys.executable, "-m", "colla.node", str(folder.absolute()), "--quiet", "--json"]
    with errors.open("wb") as stream:
        return subprocess.Popen(
            line,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stream,
            start_new_session=True,
            cwd=folder,
        )


def _start_error(errors: Path, code: int) -> CollaError:
    text = errors.read_text("utf-8", "replace").strip()
    if not text and shutil.disk_usage(errors.parent).free < ROOM_BYTES_MIN:
        # What it said went the way of all that is written there.
        return full_disk(errors.parent)
    last = text.splitlines()[-1] if text else "it said nothing"
    try:
        said = msgspec.json.decode(last, type=ApiError)
    except msgspec.DecodeError:
        return CollaError(
            "start_failed",
            f"colla ended with {code}: {last[-ERROR_CHARACTERS_MAX:]}",
            "`colla up --verbose` shows all that it says.",
        )
    return CollaError(said.code, said.message[:ERROR_CHARACTERS_MAX], said.hint)


async def demo(
    here: Here,
    site: Annotated[
        Path | None, typer.Option("--site", exists=True, file_okay=False, help="Your own web site instead.")
    ] = None,
    keep: Annotated[bool, typer.Option("--keep", help="Let the group run on at the end.")] = False,
    election: Annotated[
        ElectionName, typer.Option("--election", help="How the master of a service is found.")
    ] = ElectionName.HASHING,
) -> None:
    """Watch six computers die one by one, in turns and all at once, while two services stay alive. Under three minutes.

    Real processes in a temporary folder, real links, real disks. It fails if a service is lost, or if a request of its
    client fails while a replica lives.
    """
    from colla.cli.demo.play import play

    await play(here.out, election.value, site, keep=keep)


def _login_name() -> str:
    try:
        return label(getpass.getuser(), "member")
    except (OSError, KeyError):
        return "member"


def _computer_name() -> str:
    return label(socket.gethostname().partition(".")[0], "computer")


def label(text: str, otherwise: str) -> str:
    """A name as the group allows it, made from any text; `otherwise` where nothing is left."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:63].strip("-") or otherwise


def add(app: typer.Typer, group: typer.Typer) -> None:
    """Declare these commands."""
    command(group, GROUP_PANEL, name="list", examples=("colla group list",))(list_groups)
    command(
        group,
        GROUP_PANEL,
        examples=(
            "colla group create our-club",
            "colla group create lab --election contention --member ana --computer nas",
            "colla group create our-club --cpus 2 --disk 50GB --environments static",
        ),
    )(create)
    command(
        app,
        GROUP_PANEL,
        examples=(
            "colla join",
            "echo colla1… | colla join --give all --computer nas",
            "colla join --give nothing < invitation.txt",
        ),
    )(join)
    command(app, COMPUTER_PANEL, examples=("colla up", "colla up --background"))(up)
    command(
        app,
        TRY_PANEL,
        examples=("colla demo", "colla demo --keep", "colla demo --site ./site --election contention"),
    )(demo)
