"""What the demo sees, and when: the laptop's view of the group asked again and again, and every node's
notices; and the screen that shows it.

Times come from two sources on one clock: notices carry the moment at which something happened, the laptop's
view is seen within `LOOK_S`.
Invariant: a replica counts as running only on a computer that the demo has not unplugged, whatever any node
still believes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.rule import Rule
from rich.table import Table
from rich.text import Text

from colla.api.types import GroupStatusResponse, NodeEventInfo, NodeSummary, ServiceInfo
from colla.client.client import Client
from colla.model.errors import CollaError
from colla.model.text import escape_controls
from demo.nodes import Node

LOOK_S = 0.1
AGAIN_S = 0.3
"""Before a node that did not answer is asked again."""
MOMENTS_MAX = 20_000
TOOK_OVER, TOLD_ABSENT = "master_elected", "node_offline"
"""Notices of nodes."""
UNPLUGGED, RUNNING, MASTER_SEEN = "unplugged", "running", "master_seen"
"""What the demo does, and what it sees in the laptop's view; a computer's phase is a kind of moment too."""


class Moment(msgspec.Struct, frozen=True):
    """Something that happened. `seen_by` names the computer that told it; `about` the computer that it is
    about.
    """

    at_s: float
    kind: str
    text: str
    seen_by: str = ""
    service: str = ""
    about: str = ""


class Timeline:
    """All moments, in the order in which they were told."""

    def __init__(self, listen: Callable[[Moment], None] = lambda moment: None) -> None:
        self.moments: list[Moment] = []
        self._listen = listen

    def add(self, moment: Moment) -> None:
        """Keep it and tell the screen."""
        if len(self.moments) < MOMENTS_MAX:
            self.moments.append(moment)
        self._listen(moment)

    def first(
        self, kind: str, since_s: float, *, about: Iterable[str] = (), service: str = ""
    ) -> float | None:
        """When it first happened since then, on one of these computers and with this service, if they are
        named.
        """
        wanted = tuple(about)
        return min(
            (
                moment.at_s
                for moment in self.moments
                if moment.kind == kind
                and moment.at_s >= since_s
                and (not wanted or moment.about in wanted)
                and (not service or moment.service == service)
            ),
            default=None,
        )


def running(service: ServiceInfo, nodes: Mapping[str, Node]) -> list[str]:
    """The computers on which replicas of the service really run: those that are on."""
    return sorted(each.node_name for each in service.locations if nodes[each.node_name].on)


def find(report: GroupStatusResponse, name: str) -> ServiceInfo | None:
    """The service of this name."""
    return next((each for each in report.services if each.name == name), None)


def is_present(report: GroupStatusResponse, name: str) -> bool:
    """Whether that computer is seen as present."""
    return any(each.name == name and each.status == "online" for each in report.nodes)


def is_absent(report: GroupStatusResponse, name: str) -> bool:
    """Whether that computer is known to be away."""
    return any(each.name == name and each.status == "offline" for each in report.nodes)


class Watcher:
    """Looks at the group through the laptop and listens to every node."""

    def __init__(self, laptop: Node, nodes: Mapping[str, Node], timeline: Timeline) -> None:
        self.latest: GroupStatusResponse | None = None
        self._laptop = laptop
        self._nodes = nodes
        self._timeline = timeline
        self._changed = asyncio.Condition()
        self._names: dict[str, str] = {}
        self._told_s: dict[str, float] = {}

    async def look(self) -> None:
        """Ask the laptop until cancelled; while it is off there is no view."""
        while True:
            try:
                async with self._laptop.client() as client:
                    await self._look_often(client)
            except (CollaError, OSError):
                await self._see(None)
            await asyncio.sleep(AGAIN_S)

    async def _look_often(self, client: Client) -> None:
        while True:
            await self._see(await client.get_status())
            await asyncio.sleep(LOOK_S)

    async def _see(self, report: GroupStatusResponse | None) -> None:
        before, self.latest = self.latest, report
        if report is not None:
            self._names = {each.id: each.name for each in report.services} | self._names
            for moment in changes(before, report, self._nodes, time.time()):
                self._timeline.add(moment)
        async with self._changed:
            self._changed.notify_all()

    async def listen(self, node: Node) -> None:
        """Take the notices of a node until cancelled, across its restarts."""
        while True:
            with suppress(CollaError, OSError):
                async with node.client() as client:
                    async for notice in client.follow_node_events():
                        self._hear(node.name, notice)
            await asyncio.sleep(AGAIN_S)

    def _hear(self, name: str, notice: NodeEventInfo) -> None:
        if notice.at_s <= self._told_s.get(name, 0.0):
            return
        self._told_s[name] = notice.at_s
        service = self._names.get(notice.service, "")
        self._timeline.add(Moment(notice.at_s, notice.kind, notice.text, name, service, notice.node))

    async def until(self, what: str, good: Callable[[GroupStatusResponse], bool], timeout_s: float) -> float:
        """Wait until the view is good; returns when. Raises `CollaError("timeout")` naming `what` was waited
        for.
        """
        try:
            async with asyncio.timeout(timeout_s), self._changed:
                await self._changed.wait_for(lambda: self.latest is not None and good(self.latest))
        except TimeoutError:
            text = f"{what}: not within {timeout_s:.0f} s."
            raise CollaError("timeout", text, describe(self.latest, self._nodes)) from None
        return time.time()


def changes(
    before: GroupStatusResponse | None, now: GroupStatusResponse, nodes: Mapping[str, Node], at_s: float
) -> list[Moment]:
    """What is different in the laptop's view: presence of computers, running replicas of services."""
    moments: list[Moment] = []
    phases = {each.name: each.status for each in before.nodes} if before is not None else {}
    for each in now.nodes:
        if each.name in phases and phases[each.name] != each.status:
            moments.append(_presence_moment(each, at_s))
    for service in now.services:
        old = find(before, service.name) if before is not None else None
        here = running(service, nodes)
        if old is not None and running(old, nodes) != here:
            text = (
                f"{service.name}: {len(here)} of {service.desired_replicas} replicas, on "
                f"{', '.join(here) or 'none'}"
            )
            moments.append(Moment(at_s, RUNNING, text, service=service.name))
        if old is not None and old.master != service.master and service.master:
            text = f"{service.name}: {service.master} is its master"
            moments.append(Moment(at_s, MASTER_SEEN, text, service=service.name, about=service.master))
    return moments


def _presence_moment(node: NodeSummary, at_s: float) -> Moment:
    return Moment(at_s, node.status, f"{node.name} is {node.status}", about=node.name)


def describe(report: GroupStatusResponse | None, nodes: Mapping[str, Node]) -> str:
    """The view in one line, for a wait that was in vain."""
    if report is None:
        return "The laptop does not answer."
    here = ", ".join(f"{each.name} {each.status}" for each in report.nodes)
    services = "; ".join(
        f"{each.name}: {len(running(each, nodes))}/{each.desired_replicas} by {each.master or 'no master'}"
        for each in report.services
    )
    return f"{here}. {services}."


TOLD = {
    UNPLUGGED: "bold red",
    "suspected": "yellow",
    "offline": "red",
    "online": "green",
    TOOK_OVER: "cyan",
    RUNNING: "",
    "spare_started": "dim",
    "replica_refused": "yellow",
}
"""The moments that are shown, and how."""
FRESH_PER_S = 4


class Screen:
    """Writes on stderr, so that the result on stdout stays alone. `quiet` shows nothing, for programs."""

    def __init__(self, nodes: dict[str, Node], *, quiet: bool) -> None:
        self._console = Console(stderr=True, highlight=False, soft_wrap=True, quiet=quiet)
        self._nodes = nodes
        self._began_s = self._zero_s = time.time()
        self._live: Live | None = None
        self.view: Callable[[], GroupStatusResponse | None] = lambda: None
        self.count: Callable[[], str] = lambda: ""

    def open(self) -> None:
        """Begin to show the group below the story, on a terminal."""
        if self._console.is_terminal:
            self._live = Live(
                get_renderable=self._below,
                console=self._console,
                refresh_per_second=FRESH_PER_S,
                transient=True,
            )
            self._live.start()

    def close(self) -> None:
        """Show the story only."""
        if self._live is not None:
            self._live.stop()
            self._live = None

    def act(self, title: str) -> None:
        """A new act: seconds count from here."""
        self._zero_s = time.time()
        since = f"{self._zero_s - self._began_s:.0f} s"
        if self._console.is_terminal:
            self._console.print(
                Rule(Text(f"{title}  ({since})", style="bold"), align="left"), soft_wrap=False
            )
        else:
            self._console.print(Text(f"== {title} ({since})"))

    def line(self, text: str, style: str = "", at_s: float | None = None) -> None:
        """One line of the story, with the seconds since the act began."""
        since_s = (time.time() if at_s is None else at_s) - self._zero_s
        self._console.print(Text.assemble((f"{since_s:7.2f} s  ", "dim"), (escape_controls(text), style)))

    def tell(self, moment: Moment) -> None:
        """Show a moment if it belongs to the story."""
        style = TOLD.get(moment.kind)
        if style is None or moment.at_s < self._zero_s:
            return
        who = f"{moment.seen_by}: " if moment.seen_by else ""
        what = f"{moment.service}: " if moment.service and not moment.text.startswith(moment.service) else ""
        self.line(f"{who}{what}{moment.text}", style, moment.at_s)

    def _below(self) -> RenderableType:
        report = self.view()
        table = Table(box=None, padding=(0, 2, 0, 0))
        services = [each for each in report.services if each.active] if report is not None else []
        for column in ("COMPUTER", "OWNER", "IS", *(each.name.upper() for each in services)):
            table.add_column(column, header_style="dim")
        phases = {each.name: each.status for each in report.nodes} if report is not None else {}
        for node in self._nodes.values():
            phase = phases.get(node.name, "–") if node.on else "unplugged"
            cells = [Text(node.name), Text(node.owner), Text(phase, style=TOLD.get(phase, ""))]
            for service in services:
                here = node.name in running(service, self._nodes)
                master = service.master == node.name
                cells.append(
                    Text(("● " if here else "  ") + ("master" if master and node.on else ""), "green")
                )
            table.add_row(*cells)
        return Group(Text(""), table, Text(self.count(), style="bold"))
