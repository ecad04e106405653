"""The demo's group: five computers of three members and a laptop that contributes nothing, founded, joined,
served.

Owns the computers, the client process and the watcher, from the first command to the last, and what is
deployed: a web site of a few
hundred files, and a Python program that says which replica answered. Everything is done by commands of colla
on those computers.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Coroutine
from pathlib import Path

import msgspec

from colla.api.types import GroupStatusResponse, InviteRequest
from colla.client import bubblewrap
from colla.model.errors import CollaError
from demo.asker import REQUEST_TIMEOUT_S, Plan, Target, body_digest
from demo.measured import APP, SITE, Act, Dark, RequestLog, Sentences
from demo.nodes import Node
from demo.observations import (
    TOLD_ABSENT,
    UNPLUGGED,
    Moment,
    Screen,
    Timeline,
    Watcher,
    find,
    is_absent,
    is_present,
    running,
)

SITE_PAGES = 240
SITE_PICTURES = 60
PATHS_MAX = 400
"""So many files of a site are asked for in turn."""
FILE_BYTES_MAX = 256 * 1024
"""Larger files are not asked for: zero failed requests is promised for answers up to this size."""
WORDS = (
    "we",
    "keep",
    "what",
    "we",
    "share",
    "among",
    "friends",
    "on",
    "our",
    "own",
    "computers",
    "at",
    "home",
)

PROGRAM = '''\
"""A web application of the standard library: which replica of it answered, and how often that one did."""

import itertools
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

COUNT = itertools.count(1)
REPLICA = os.environ.get("COLLA_REPLICA", "?")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = json.dumps({"replica": REPLICA, "answers": next(COUNT), "greeting": os.environ.get("GREETING")}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *words):
        pass


if __name__ == "__main__":
    address = os.environ.get("HOST", "127.0.0.1"), int(os.environ["PORT"])
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(address, Handler).serve_forever()
'''


def write_site(directory: Path, pages: int = SITE_PAGES, pictures: int = SITE_PICTURES) -> None:
    """A site with an index, pages that link to each other, and pictures."""
    chance = random.Random(1)
    (directory / "pages").mkdir(parents=True)
    (directory / "pictures").mkdir()
    (directory / "style.css").write_text(
        "body { font-family: sans-serif; max-width: 40em; margin: 2em auto }\n"
    )
    for number in range(pictures):
        (directory / "pictures" / f"{number}.svg").write_text(_picture(chance))
    for number in range(pages):
        text = " ".join(chance.choices(WORDS, k=chance.randint(200, 900)))
        body = f'<p>{text}.</p><img src="../pictures/{number % pictures}.svg" alt="">'
        links = f'<a href="{(number + 1) % pages}.html">next</a> <a href="../index.html">all</a>'
        (directory / "pages" / f"{number}.html").write_text(
            _page(f"Page {number}", body + links, "../style.css")
        )
    listed = "".join(f'<li><a href="pages/{number}.html">Page {number}</a>' for number in range(pages))
    (directory / "index.html").write_text(_page("Our site", f"<ul>{listed}</ul>", "style.css"))


def _page(title: str, body: str, style: str) -> str:
    head = f'<meta charset="utf-8"><title>{title}</title><link rel="stylesheet" href="{style}">'
    return f"<!doctype html><html><head>{head}</head><body><h1>{title}</h1>{body}</body></html>\n"


def _picture(chance: random.Random) -> str:
    circles = "".join(
        f'<circle cx="{chance.randint(0, 400)}" cy="{chance.randint(0, 200)}" r="{chance.randint(5, 50)}" '
        f'fill="hsl({chance.randint(0, 360)},70%,60%)"/>'
        for _ in range(40)
    )
    return f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 400 200">{circles}</svg>\n'


def write_app(directory: Path) -> None:
    """The program with its Procfile."""
    directory.mkdir(parents=True)
    (directory / "app.py").write_text(PROGRAM)
    (directory / "Procfile").write_text("web: python3 app.py\n")


def site_paths(directory: Path) -> dict[str, Path]:
    """Paths on the site that are asked for, with the files that they shall answer.

    Raises `CollaError("directory_empty")` when the folder has nothing that can be asked for.
    """
    found: dict[str, Path] = {}
    for path in sorted(directory.rglob("*")):
        if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX and not path.is_symlink():
            found[f"/{path.relative_to(directory).as_posix()}"] = path
        if len(found) >= PATHS_MAX:
            break
    if not found:
        raise CollaError(
            "directory_empty", f"{directory} has no files of up to 256 KiB.", "Choose another folder."
        )
    return found


GROUP = "demo"
REPLICAS = 3
APP_EVERY = 5
"""Requests for a program wait for its successor, and then come all at once: to six nodes that share one
computer.
"""
FOUNDER, LAPTOP = "ana-nas", "ana-laptop"
NODES = {
    FOUNDER: "ana",
    "ana-mini": "ana",
    "ben-nas": "ben",
    "ben-pi": "ben",
    "cleo-vps": "cleo",
    LAPTOP: "ana",
}
GIVES = (
    "--contribute",
    "all",
    "--cpus",
    "2",
    "--memory",
    "1GiB",
    "--disk",
    "2GB",
    "--environments",
    "static,process",
)
START_TIMEOUT_S = 60.0
REPAIR_TIMEOUT_S = 45.0


class Stage:
    """The group and everything around it."""

    def __init__(self, root: Path, election: str, site: Path | None, *, quiet: bool) -> None:
        self.root = root
        self.election = election
        self.site = site if site is not None else root / "offers" / SITE
        self.app = root / "offers" / APP
        self._site_is_ours = site is None
        self.nodes = {name: Node(root, name, owner) for name, owner in NODES.items()}
        self.laptop = self.nodes[LAPTOP]
        self.screen = Screen(self.nodes, quiet=quiet)
        self.timeline = Timeline(self.screen.tell)
        self.watcher = Watcher(self.laptop, self.nodes, self.timeline)
        self.log = RequestLog(root / "requests.jsonl")
        self.acts: list[Act] = []
        self.dark: list[Dark] = []
        self.sentences = Sentences()
        self.gateway = ""
        self._running: list[asyncio.Task[None]] = []
        self._asker: asyncio.subprocess.Process | None = None

    # -- founding --------------------------------------------------------------------------------------------

    async def build(self) -> None:
        """Found the group, let everybody join, and begin to watch."""
        gives = self._gives()
        port = str(_free_port())
        self.gateway = f"127.0.0.1:{port}"
        self.screen.line(
            f"watch the computers die at http://localhost:{port}/ once {LAPTOP} has joined", "bold cyan"
        )
        founder = self.nodes[FOUNDER]
        await asyncio.gather(*(node.switch_on() for node in self.nodes.values()))
        election = ("--election", self.election, "--member", "ana", "--node-name", FOUNDER)
        await founder.colla("group", "create", GROUP, *election, *gives, "--gateway-port", "0", "--no-lan")
        self.screen.line(f"{FOUNDER} founded the group ({self.election})")
        await asyncio.gather(
            self._join_laptop(port),
            self._join(self.nodes["ana-mini"], FOUNDER, (*gives, "--gateway-port", "0")),
            self._join_two(gives),
            self._join(self.nodes["cleo-vps"], FOUNDER, (*gives, "--gateway-port", "0")),
        )
        self._start(self.watcher.look())
        for node in self.nodes.values():
            self._start(self.watcher.listen(node))
        await self.everybody_here()

    async def _join_laptop(self, port: str) -> None:
        await self._join(self.laptop, FOUNDER, ("--contribute", "nothing", "--gateway-port", port))
        self.screen.line(f"the page is there now: http://localhost:{port}/", "bold cyan")

    def _gives(self) -> tuple[str, ...]:
        if not bubblewrap.find_problem():
            return GIVES
        self.screen.line(
            "bubblewrap does not work here: the demo's own program runs without a sandbox", "yellow"
        )
        return (*GIVES, "--unsandboxed")

    async def _join_two(self, gives: tuple[str, ...]) -> None:
        """Ben joins by Ana's invitation, and then invites his second computer himself."""
        words = (*gives, "--gateway-port", "0")
        await self._join(self.nodes["ben-nas"], FOUNDER, words)
        await self._join(self.nodes["ben-pi"], "ben-nas", words)

    async def _join(self, node: Node, inviter: str, words: tuple[str, ...]) -> None:
        same = node.owner == self.nodes[inviter].owner
        async with self.nodes[inviter].client() as client:
            join_token = (await client.create_invite(InviteRequest(own_node=same))).join_token
        names = ("--member", node.owner, "--node-name", node.name, "--no-lan")
        await node.colla("join", *names, *words, said=join_token)
        self.screen.line(f"{node.name} of {node.owner} joined by a ticket of {inviter}")

    # -- services and their client ---------------------------------------------------------------------------

    async def offer(self) -> None:
        """Deploy both services from the laptop, and let the client ask for them from then on."""
        if self._site_is_ours:
            await asyncio.to_thread(write_site, self.site)
        await asyncio.to_thread(write_app, self.app)
        count = ("--replicas", str(REPLICAS))
        for name, directory, words in (
            (SITE, self.site, ()),
            (APP, self.app, ("--env", "GREETING=hello")),
        ):
            await self.laptop.colla("deploy", str(directory), "--name", name, *count, *words)
            self.screen.line(f"{name} is deployed from the laptop, {REPLICAS} replicas answer", "green")
        await self.full_number(time.time())
        await self._ask_always()

    async def _ask_always(self) -> None:
        paths = await asyncio.to_thread(site_paths, self.site)
        pages = tuple((path, body_digest(file.read_bytes())) for path, file in paths.items())
        plan = Plan(
            self.gateway,
            (Target(SITE, pages), Target(APP, (("/", ""),), APP_EVERY)),
            str(self.root / "requests.jsonl"),
        )
        path = self.root / "asker.json"
        path.write_bytes(msgspec.json.encode(plan))
        self._asker = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "demo.asker",
            str(path),
            stdin=asyncio.subprocess.PIPE,
            start_new_session=True,
        )

    def _start(self, work: Coroutine[None, None, None]) -> None:
        self._running.append(asyncio.create_task(work))

    # -- what acts do ----------------------------------------------------------------------------------------

    @property
    def givers(self) -> list[Node]:
        """The contributing computers that are on."""
        return [each for each in self.nodes.values() if each.on and each is not self.laptop]

    @property
    def view(self) -> GroupStatusResponse:
        """The laptop's view. Raises `CollaError` while there is none."""
        if self.watcher.latest is None:
            raise CollaError("not_running", "The laptop does not answer.")
        return self.watcher.latest

    async def unplug(self, *names: str) -> float:
        """Kill computers at once; returns when."""
        victims = [self.nodes[name] for name in names]
        at_s = min(await asyncio.gather(*(each.unplug() for each in victims)))
        for name in names:
            self.timeline.add(Moment(at_s, UNPLUGGED, f"{name} is unplugged", about=name))
        return at_s

    async def restart(self, *names: str) -> None:
        """Power again for these computers, and wait until they are seen."""
        await asyncio.gather(*(self.nodes[name].start_node() for name in names))
        await self.everybody_here()

    async def everybody_here(self, timeout_s: float = START_TIMEOUT_S) -> float:
        """Wait until every computer that is on is present."""
        names = [each.name for each in self.nodes.values() if each.on]
        return await self.watcher.until(
            f"{', '.join(names)} present",
            lambda view: all(is_present(view, name) for name in names),
            timeout_s,
        )

    async def gone(self, names: tuple[str, ...], since_s: float) -> float:
        """Wait until these are seen as absent; returns when the first of the nodes, or the laptop, saw the
        last one.
        """
        await self.watcher.until(
            f"{', '.join(names)} absent",
            lambda view: all(is_absent(view, name) for name in names),
            REPAIR_TIMEOUT_S,
        )
        # A node that tells of an absence knew it before the laptop showed it.
        seen = [self.timeline.first(TOLD_ABSENT, since_s, about=(name,)) for name in names]
        return max((each for each in seen if each is not None), default=time.time())

    async def full_number(self, since_s: float, names: tuple[str, ...] = (SITE, APP)) -> float:
        """Wait until each has its replicas, as many as the computers that are on allow.

        Returns how long that took since then, and 0 when there were never fewer.
        """
        wanted = min(REPLICAS, len(self.givers))

        def good(view: GroupStatusResponse) -> bool:
            return all(self.running_of(name, view) >= wanted for name in names)

        if good(self.view):
            return 0.0
        return (
            await self.watcher.until(f"{wanted} replicas of {', '.join(names)}", good, REPAIR_TIMEOUT_S)
            - since_s
        )

    async def mastered(self, names: tuple[str, ...] = (SITE, APP)) -> float:
        """Wait until each has a master that lives; returns when."""

        def lives(view: GroupStatusResponse, name: str) -> bool:
            found = find(view, name)
            return found is not None and found.master in self.nodes and self.nodes[found.master].on

        return await self.watcher.until(
            f"a living master of {', '.join(names)}",
            lambda view: all(lives(view, name) for name in names),
            REPAIR_TIMEOUT_S,
        )

    def running_of(self, service: str, view: GroupStatusResponse) -> int:
        """How many replicas of a service really run."""
        found = find(view, service)
        return len(running(found, self.nodes)) if found is not None else 0

    # -- the end ---------------------------------------------------------------------------------------------

    async def stop_asking(self) -> None:
        """End the client process once its open requests are answered."""
        if self._asker is not None and self._asker.returncode is None:
            assert self._asker.stdin is not None
            self._asker.stdin.close()
            try:
                await asyncio.wait_for(self._asker.wait(), REQUEST_TIMEOUT_S * 2)
            except TimeoutError:
                self._asker.kill()
                await self._asker.wait()
        self.log.read()

    async def close(self, *, keep: bool) -> None:
        """Stop watching; unplug everything and remove the folder, unless the group is kept."""
        for work in self._running:
            work.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        if self._asker is not None and self._asker.returncode is None:
            self._asker.kill()
            await self._asker.wait()
        if keep:
            await asyncio.gather(*(each.keep() for each in self.nodes.values()))
            return
        await asyncio.gather(*(each.unplug() for each in self.nodes.values()))

    def remove(self) -> None:
        """Remove all files of the demo."""
        shutil.rmtree(self.root, ignore_errors=True)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
    return port


def short_root() -> Path:
    """A new folder whose path is short, since sockets lie in it."""
    base = os.environ.get("TMPDIR", "/tmp")
    return Path(tempfile.mkdtemp(prefix="colla-demo-", dir=base))
