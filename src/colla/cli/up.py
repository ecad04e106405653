"""Commands that start a node: `colla group create`, `colla join` and `colla up`.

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

from colla.api.paths import LOG_NAME, list_group_directories
from colla.api.types import ApiError, LocalNodeInfo
from colla.cli.autostart import offer_autostart
from colla.cli.command import Here, until, wait_for_end
from colla.cli.contributing import (
    Gives,
    ask_contribution,
    decide,
    describe,
    inspect_node,
    reasonable,
    tell_of_sandbox,
)
from colla.cli.output import cores_text
from colla.cli.use import page_url, show_page
from colla.client.client import Client
from colla.model.contribution import NO_CONTRIBUTION, Contribution
from colla.model.errors import CollaError, disk_full_error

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


MemberOption = Annotated[
    str | None,
    typer.Option("--member", metavar="NAME", help="Your name in the group. Default: your login name."),
]
NodeNameOption = Annotated[
    str | None, typer.Option("--node-name", help="The name of this node. Default: the host name.")
]
PortOption = Annotated[
    int,
    typer.Option(
        "--port", min=0, max=65535, help="The UDP port for traffic between nodes. 0 picks a free port once."
    ),
]
GatewayPortOption = Annotated[
    int | None,
    typer.Option(
        "--gateway-port", min=0, max=65535, help="The TCP port of the local gateway. Default: 8642."
    ),
]
ExternalRelayOption = Annotated[
    bool | None,
    typer.Option(
        "--external-relay/--no-external-relay",
        help="Use the external relay that the invite offers. By default, you are asked.",
    ),
]
JoinTimeoutOption = Annotated[
    float, typer.Option("--timeout", metavar="SECONDS", min=1.0, help="The maximum time to wait.")
]
LanOption = Annotated[
    bool,
    typer.Option(
        "--lan/--no-lan",
        help="Discover nodes on the LAN and request a port mapping from its router (the default).",
    ),
]


class GroupHere(msgspec.Struct, frozen=True):
    """One group that this computer is in. What only its node knows is empty while that does not run."""

    name: str
    directory: str
    running: bool
    node: str = ""
    member: str = ""
    gateway: str = ""
    port: int = 0


async def look(directory: Path) -> GroupHere:
    """What can be said of this group now."""
    try:
        async with Client(directory) as client:
            node = await client.get_node()
    except CollaError as error:
        if error.code != "not_running":
            raise
        return GroupHere(directory.name, str(directory), False)
    return GroupHere(
        directory.name, str(directory), True, node.name, node.member_name, node.gateway, node.port
    )


async def create(
    here: Here,
    name: Annotated[str, typer.Argument(help="The group name: lowercase letters, digits and hyphens.")],
    gives: Gives,
    election: Annotated[
        ElectionName,
        typer.Option(
            "--election",
            metavar="METHOD",
            help=(
                "How the master of each service is elected: hashing or contention. It cannot be "
                "changed later."
            ),
        ),
    ] = ElectionName.HASHING,
    member: MemberOption = None,
    host: NodeNameOption = None,
    port: PortOption = 0,
    gateway_port: GatewayPortOption = None,
    lan: LanOption = True,
    up: Annotated[bool, typer.Option("--up/--no-up", help="Start the node (the default).")] = True,
) -> None:
    """Create a group and start its first node on this computer.

    The command asks what the node should contribute. The default, which also applies without a terminal, is
    all five agents, half of the CPU cores, a quarter of the memory and up to 10 GB of disk, for websites and
    sandboxed programs.

    Examples:
        colla group create our-club
        colla group create lab --election contention --member ana --node-name nas
        colla group create our-club --cpus 2 --disk 50GB --environments static
    """
    from colla.node.group_directory import create_group

    mine = inspect_node(here.home)
    asks = here.out.can_ask and not gives.says_something
    contribution = ask_contribution(here.out, mine) if asks else decide(gives, reasonable(mine), mine)
    directory = create_group(
        here.home,
        name,
        election.value,
        member or _login_name(),
        host or _node_name(),
        contribution,
        port,
        gateway_port,
        lan,
    )
    if not up:
        _say_ready(here, directory, None, contribution)
        return
    try:
        with here.out.progress(f"starting the node for {name}"):
            node = await start_in_background(directory)
    except BaseException:
        # Nobody else knows of this group yet.
        await _stop(directory)
        shutil.rmtree(directory, ignore_errors=True)
        raise
    if not gives.says_something:
        offer_autostart(here, directory)
    _say_ready(here, directory, node, contribution)
    async with Client(directory) as client:
        await tell_of_sandbox(here.out, client, contribution)
        await show_page(here, client, page_url(node.gateway))


async def join(
    here: Here,
    gives: Gives,
    words: Annotated[list[str] | None, typer.Argument(hidden=True, metavar="< TOKEN")] = None,
    member: MemberOption = None,
    host: NodeNameOption = None,
    port: PortOption = 0,
    gateway_port: GatewayPortOption = None,
    lan: LanOption = True,
    timeout: JoinTimeoutOption = JOIN_TIMEOUT_S,
    external_relay: ExternalRelayOption = None,
) -> None:
    """Join a group with a join token, and start this node.

    The token is read from stdin or from a prompt, because other users of this computer can see command-line
    arguments. The command asks what the node should contribute. Without a terminal or options, the node
    contributes nothing until you run `colla node contribute`.

    Examples:
        colla join
        echo colla1… | colla join --contribute all --node-name nas
        colla join --contribute nothing < invite.txt
    """
    from colla.node.group_directory import extract_join_token, prepare_join

    if words:
        raise CollaError(
            "bad_usage",
            "Do not pass the join token as an argument, because other users of this computer can "
            "see arguments.",
            "Run `colla join` and paste the token. If someone may have seen it, have it revoked and ask "
            "for a new one.",
        )
    if sys.stdin.isatty():
        here.out.note("Paste the invite, then press Enter:")
    text = extract_join_token(sys.stdin)
    mine = inspect_node(here.home)
    if gives.says_something or here.out.json or not _turn_to_person():
        contribution = decide(gives, NO_CONTRIBUTION, mine)
    else:
        contribution = ask_contribution(here.out, mine)
    before = list_group_directories(here.home)
    directory = prepare_join(
        here.home,
        text,
        member or _login_name(),
        host or _node_name(),
        contribution,
        port,
        gateway_port,
        lan,
        _agreed_external_relay(here, text, external_relay),
    )
    try:
        text = f"joining {directory.name}"
        with here.out.progress(text) as progress:
            await start_in_background(directory)
            node = await _wait_until_joined(
                here, directory, timeout, lambda why: progress.update(f"{text}: {why}")
            )
    except BaseException:
        # An attempt that was cut off earlier may have been granted: its keys are not thrown away.
        await _stop(directory)
        if directory not in before:
            shutil.rmtree(directory, ignore_errors=True)
        raise
    if not gives.says_something:
        offer_autostart(here, directory)
    _say_ready(here, directory, node, contribution)
    async with Client(directory) as client:
        await tell_of_sandbox(here.out, client, contribution)


def _turn_to_person() -> bool:
    """Whether somebody can answer questions. After a ticket from a pipe, their terminal becomes the input."""
    if not sys.stdin.isatty() and sys.stdout.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 (for as long as the command runs)
        except OSError:
            return False
    return sys.stdin.isatty()


def _agreed_external_relay(here: Here, join_token: str, agreed: bool | None) -> str:
    """The ticket's introducer, if the person wants it; where nobody can answer, nobody does."""
    from colla.node.group_directory import read_external_relay

    url = read_external_relay(join_token)
    if url and agreed is None and not here.out.json and _turn_to_person():
        here.out.note(f"This invite offers the external relay {url}, which is not part of the group.")
        here.out.note(
            "The relay would see your addresses and the timing and size of your traffic, but not its content."
        )
        agreed = here.out.ask("Use it?", default=False)
    return url if agreed else ""


async def _wait_until_joined(
    here: Here, directory: Path, timeout_s: float, tell: Callable[[str], None]
) -> LocalNodeInfo:
    shown = ""

    def settled(report: LocalNodeInfo) -> bool:
        nonlocal shown
        if report.connect_back and report.connect_back.code != shown:
            shown = report.connect_back.code
            say = here.out.warn if here.out.json else here.out.note
            say(f"The group is not reachable yet. {report.connect_back.reason}")
            say("Leave this command running, and send the following line to the person who invited you:")
            (here.out.warn if here.out.json else here.out.verbatim_note)(shown)
        if report.join_error:
            tell(report.join_error)
        return report.joined or bool(report.join_error and not report.join_retrying)

    async with Client(directory) as client:
        node = await until(client.get_node, settled, timeout_s)
    if node.joined:
        return node
    if node.join_error and not node.join_retrying:
        raise CollaError("join_refused", node.join_error)
    if node.join_error and not node.connect_back:
        raise CollaError("timeout", node.join_error, "Then run `colla join` again with the same invite.")
    reason = (
        node.connect_back.reason if node.connect_back else "At least one node must be online and reachable."
    )
    raise CollaError(
        "timeout",
        f"No node of {node.group_name} responded within {timeout_s:.0f} s.",
        f"{reason} You can run `colla join` again with the same invite.",
    )


async def _stop(directory: Path) -> None:
    """Stop the node of this folder, if one runs."""
    with suppress(CollaError):
        async with Client(directory) as client:
            pid = (await client.get_node()).pid
            await client.shut_down()
            await wait_for_end(pid, STOP_TIMEOUT_S)


def kill(directory: Path, pid: int, *, keep_replicas: bool) -> None:
    """Kill a node that hangs, and what it runs unless that shall be kept."""
    from colla.node.shutdown import kill_node

    kill_node(directory.absolute(), pid, keep_replicas=keep_replicas)


def _say_ready(here: Here, directory: Path, node: LocalNodeInfo | None, contribution: Contribution) -> None:
    out = here.out
    if out.json:
        out.answer(node if node is not None else {"directory": str(directory)})
        return
    if node is None:
        out.say(f"Created the group {directory.name} in {directory}. Start its node with `colla up -d`.")
        return
    out.say(f"The node {node.name} is running in the group {node.group_name} (member: {node.member_name}).")
    gives = dict(describe(contribution))
    if contribution == NO_CONTRIBUTION:
        out.note("It contributes nothing. You can change this with `colla node contribute`.")
    else:
        out.note(
            f"It contributes {cores_text(contribution.cpus)}, {gives['memory']} of memory and "
            f"{gives['disk']} of "
            f"disk (environments: {gives['environments']}). You can change this with `colla node contribute`."
        )
    out.note(f"The dashboard is at {page_url(node.gateway)} (`colla dashboard`).")
    out.note("Next, run `colla invite` or `colla deploy`.")


async def up(
    here: Here,
    background: Annotated[
        bool, typer.Option("--detach", "-d", help="Run the node in the background.")
    ] = False,
    quiet: Annotated[bool, typer.Option("--quiet", help="Write the log only to its file.")] = False,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Log debug messages too.")] = False,
) -> None:
    """Start this node. To start a Compose app instead, use `colla deploy`.

    Without --detach, the node runs in the foreground and shuts down cleanly on Ctrl-C. It reattaches to
    replicas that kept running while it was stopped. With --detach and without --group, the nodes of all
    groups
    on this computer start.

    Examples:
        colla up
        colla up -d
    """
    if background:
        await _start_all(here)
        return
    directory = here.directory()
    await _refuse_second(directory)
    words = [("--quiet", quiet), ("--verbose", verbose), ("--json", here.out.json)]
    # The node takes this process's place: it needs none of the command line's libraries.
    line = [sys.executable, "-m", "colla.node", str(directory), *(word for word, wanted in words if wanted)]
    os.execv(sys.executable, line)


async def _start_all(here: Here) -> None:
    """Start what does not run yet of the named group, or of all; one that runs is no fault when there are
    several.
    """
    wanted = here.directories()
    stopped = [directory for directory in wanted if not (await look(directory)).running]
    if not stopped:
        await _refuse_second(wanted[0])
    nodes = []
    for directory in stopped:
        with here.out.progress(f"starting the node for {directory.name}"):
            nodes.append(await start_in_background(directory))
    if here.out.json:
        here.out.answer(nodes[0] if len(wanted) == 1 else nodes)
        return
    for node in nodes:
        here.out.say(f"The node {node.name} is running in the group {node.group_name} (process {node.pid}).")


async def _refuse_second(directory: Path) -> None:
    try:
        async with Client(directory) as client:
            pid = (await client.get_node()).pid
    except CollaError as error:
        if error.code != "not_running":
            raise
        return
    hint = "Run `colla status` to check it, or `colla down` to stop it."
    raise CollaError(
        "already_running", f"The node for {directory.name} is already running (process {pid}).", hint
    )


async def start_in_background(directory: Path, timeout_s: float = START_TIMEOUT_S) -> LocalNodeInfo:
    """Start the node of this folder as a process of its own, and wait until its API answers.

    Raises `CollaError`: what the node said when it could not start, or `timeout`.
    """
    errors = directory / START_ERRORS
    process = _spawn(directory, errors)
    deadline = time.monotonic() + timeout_s

    async def ask() -> LocalNodeInfo | None:
        try:
            async with Client(directory) as client:
                return await client.get_node()
        except CollaError:
            return None

    def settled(report: LocalNodeInfo | None) -> bool:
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
            "timeout",
            f"The node did not start within {timeout_s:.0f} s.",
            f"See its log: {directory / LOG_NAME}",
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


def _spawn(directory: Path, errors: Path) -> subprocess.Popen[bytes]:
    line = [sys.executable, "-m", "colla.node", str(directory.absolute()), "--quiet", "--json"]
    with errors.open("wb") as stream:
        return subprocess.Popen(
            line,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stream,
            start_new_session=True,
            cwd=directory,
        )


def _start_error(errors: Path, code: int) -> CollaError:
    text = errors.read_text("utf-8", "replace").strip()
    if not text and shutil.disk_usage(errors.parent).free < ROOM_BYTES_MIN:
        # What it said went the way of all that is written there.
        return disk_full_error(errors.parent)
    last = text.splitlines()[-1] if text else "no error message"
    try:
        said = msgspec.json.decode(last, type=ApiError)
    except msgspec.DecodeError:
        return CollaError(
            "start_failed",
            f"The node exited with code {code}: {last[-ERROR_CHARACTERS_MAX:]}",
            "Run `colla up --verbose` to see its full output.",
        )
    return CollaError(said.code, said.message[:ERROR_CHARACTERS_MAX], said.hint)


def _login_name() -> str:
    try:
        return label(getpass.getuser(), "member")
    except (OSError, KeyError):
        return "member"


def _node_name() -> str:
    return label(socket.gethostname().partition(".")[0], "node")


def label(text: str, otherwise: str) -> str:
    """A name as the group allows it, made from any text; `otherwise` where nothing is left."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:63].strip("-") or otherwise
