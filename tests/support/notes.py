"""Real nodes in network namespaces that run the demo wiki, and clients that track confirmed notes."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import power
import psutil
from computers import Computer, deploy, everything, sees
from namespaces import Network
from patience import eventually

from colla.cli.demo import wiki
from colla.client import types
from colla.environments.runtime import remove_tree
from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.service import Keeps

GIVES = everything(("process",))
# A socket stays in the network namespace where it was created, whichever process holds it.
SOCKET_MAKER = """
import socket
line = socket.socket(fileno=0)
while line.recv(1):
    with socket.socket() as made:
        socket.send_fds(line, [b"."], [made.fileno()])
"""


class Answer(NamedTuple):
    """An HTTP response from a gateway. The status is 0 if the request failed without a response."""

    status: int
    text: str
    headers: Any = None


class Town:
    """A group with an HTTP client on each node.

    `confirmed` maps each confirmed note to its monotonic time.
    """

    def __init__(self, base: Path, stack: AsyncExitStack, mains: bool) -> None:
        self.base, self.stack = base, stack
        self._mains = power.on_mains(base) if mains and not power.LACKING else []
        self.network = stack.enter_context(Network())
        self.computers: list[Computer] = []
        self.confirmed: dict[str, float] = {}
        self._numbers = itertools.count(1)
        self._browsers: dict[str, aiohttp.ClientSession] = {}
        self._gateways: dict[object, str] = {}

    @property
    def living(self) -> list[Computer]:
        return [one for one in self.computers if one.process is not None and one.process.poll() is None]

    def beside(self, *others: Computer) -> list[Computer]:
        """Return the running nodes other than these."""
        return [one for one in self.living if one not in others]

    async def add(self, gives: Contribution = GIVES) -> Computer:
        """Add another node of the founding member, without starting it."""
        name = f"home{len(self.computers) + 1}"
        computer = Computer(self.base, name, self.network.add(name) + self._mains)
        self.stack.callback(computer.unplug)
        if self.computers:
            invited = await self.living[0].ask(
                lambda client: client.invite(types.InviteRequest(my_computer=True))
            )
            computer.prepare(invited.ticket, gives, "anna")
        else:
            computer.found("circle", "hashing", gives)
        self.computers.append(computer)
        self._browsers[name] = await self.stack.enter_async_context(self._browser(computer))
        return computer

    def _browser(self, computer: Computer) -> aiohttp.ClientSession:
        ours, theirs = socket.socketpair()
        with theirs:
            command = [*computer.prefix, sys.executable, "-IS", "-c", SOCKET_MAKER]
            self.stack.enter_context(subprocess.Popen(command, stdin=theirs))
        self.stack.enter_context(ours)

        def made_there(_: object) -> socket.socket:
            ours.send(b".")
            return socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])

        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(socket_factory=made_there))

    async def together(self) -> None:
        """Wait until the running nodes see each other and no other node."""
        for computer in self.living:
            await eventually(lambda one=computer: sees(one, len(self.living)), f"{computer.name} sees all")

    async def offer(self, keeps: Keeps | None, name: str = "wiki", **more: Any) -> None:
        """Deploy the wiki, or a new version of it."""
        folder = self.base / "wiki"
        folder.mkdir(exist_ok=True)
        shutil.copy(wiki.__file__, folder)
        command = ("python3", "wiki.py")
        await deploy(
            self.living[0], folder, name, 1, environment="process", command=command, keeps=keeps, **more
        )

    async def data(
        self, at: Computer, true: Callable[[types.DataReport], object], name: str = "wiki"
    ) -> types.DataReport:
        """Wait until the volume's status on node `at` satisfies `condition`, and return that status."""

        async def found() -> types.DataReport:
            report = await at.ask(lambda client: client.data(name))
            if not true(report):
                raise CollaError("not_yet", repr(report))
            return report

        return await eventually(found, f"the data of {name} are as expected")

    async def writer(self, voters: int, name: str = "wiki") -> Computer:
        """Wait until there are exactly `voters` voters, all online with data, and return the primary."""

        def settled(report: types.DataReport) -> bool:
            good = [seat.here and seat.has_data for seat in report.seats if seat.role == "voter"]
            return bool(report.holder) and not report.trouble and good == [True] * voters

        return self.named((await self.data(self.living[0], settled, name)).holder)

    def named(self, name: str) -> Computer:
        return next(one for one in self.computers if one.name == name)

    async def ask(self, at: Computer, method: str, path: str, name: str = "wiki", **more: Any) -> Answer:
        """Send one request through the gateway of node `at`."""
        headers = {"Host": f"{name}.localhost"} | more.pop("headers", {})
        try:
            if not self._gateways.get(at.process):
                self._gateways[at.process] = (await at.ask(lambda client: client.node())).gateway
            url = f"http://{self._gateways[at.process]}{path}"
            async with self._browsers[at.name].request(
                method, url, headers=headers, allow_redirects=False, **more
            ) as answer:
                return Answer(answer.status, await answer.text(), answer.headers)
        except (aiohttp.ClientError, CollaError) as error:
            return Answer(0, repr(error))

    async def write(self, at: Computer) -> str | None:
        """Try to add a note. Return the note if it was confirmed, or None."""
        note = f"Note {next(self._numbers)}, written at {at.name}."
        if (await self.ask(at, "POST", "/", data=note)).status != 200:
            return None
        self.confirmed[note] = time.monotonic()
        return note

    async def written(self, at: Computer) -> str:
        """Write until a note is confirmed, and return that note."""
        return await eventually(lambda: self.write(at), f"a note is confirmed at {at.name}")

    async def got(self, at: Computer, path: str, name: str = "wiki", **more: Any) -> Answer:
        """Repeat a GET request until the status is 200, and return the response."""

        async def there() -> Answer:
            answer = await self.ask(at, "GET", path, name, **more)
            if answer.status != 200:
                raise CollaError("not_yet", f"{answer.status} {answer.text[:400]}")
            return answer

        return await eventually(there, f"{name} answers at {at.name}")

    async def lost(self, at: Computer) -> list[str]:
        """Return the confirmed notes that the wiki lacks, and assert that it has no duplicates."""
        confirmed = list(self.confirmed)
        notes = (await self.got(at, "/sentences")).text.splitlines()
        there = set(notes)
        assert len(there) == len(notes), "a request was repeated"
        return [note for note in confirmed if note not in there]

    @asynccontextmanager
    async def writing(self, places: Sequence[Computer], pause_s: float = 0.02) -> AsyncIterator[None]:
        """Keep one client writing through each of these nodes while the block runs, ignoring failed
        writes.
        """

        async def person(at: Computer) -> None:
            while True:
                note = await self.write(at)
                await asyncio.sleep(pause_s if note else 0.1)

        people = asyncio.gather(*map(person, places))
        try:
            yield
        finally:
            people.cancel()
            (ended,) = await asyncio.gather(people, return_exceptions=True)
        assert isinstance(ended, asyncio.CancelledError), ended

    async def more(self, count: int) -> None:
        """Wait until `count` more notes are confirmed."""
        enough = len(self.confirmed) + count
        await eventually(lambda: len(self.confirmed) >= enough, f"{count} more notes are confirmed")


def tell_all(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


async def power_fails(*computers: Computer, burnt: Computer | None = None) -> tuple[float, int]:
    """Cut the power of these nodes at once, so that their volume replicas lose unsynced writes.

    Args:
        destroyed: A node that also loses all of its volume replicas.
    Returns:
        The monotonic time of the failure, and the number of disk writes that were undone.
    """

    def strike() -> tuple[float, int]:
        processes = [process for computer in computers for process in computer.marked()]
        at_s = time.monotonic()
        tell_all(processes, signal.SIGSTOP)
        tell_all(processes, signal.SIGKILL)
        for computer in computers:
            computer.unplug()
            if computer is burnt:
                remove_tree(computer.folder / "seats")
        return at_s, sum(power.lose_unsynced(computer.folder) for computer in computers)

    return await asyncio.to_thread(strike)


class Death(NamedTuple):
    """The outcome of losing the primary.

    `downtime_s` is the time until a note was confirmed again. `lost_s` has the age of each lost note at the
    time of the failure. `undone` counts the disk writes that were undone.
    """

    silent_s: float
    lost_s: list[float]
    undone: int


async def writer_dies(town: Town, notes: int, *, with_seats: bool) -> Death:
    """Destroy the primary of three nodes while clients write through all of them.

    With `with_standbys`, the other two nodes lose power too. The old primary rejoins empty after the
    failover.
    """
    writer = await town.writer(3)
    others = town.beside(writer)
    async with town.writing(town.living):
        await town.more(notes)
        at_s, undone = await power_fails(writer, *(others if with_seats else ()), burnt=writer)
    if with_seats:
        await asyncio.gather(*(one.up() for one in others))
    silent_s = town.confirmed[await town.written(others[0])] - at_s
    lost_s = [at_s - town.confirmed.pop(note) for note in await town.lost(others[1])]
    await writer.up()
    return Death(silent_s, lost_s, undone)


@asynccontextmanager
async def town_of(base: Path, count: int, *, mains: bool = True) -> AsyncIterator[Town]:
    """Start a cluster of `count` connected nodes. A failure prints the ends of their logs.

    With `track_unsynced`, a power failure can undo unsynced writes, but writing is slower.
    """
    async with AsyncExitStack() as stack:
        town = Town(base, stack, mains)
        try:
            await (await town.add()).up()
            await asyncio.gather(*[(await town.add()).up() for _ in range(count - 1)])
            await town.together()
            yield town
        except BaseException:
            print(*(computer.log_tail(25) for computer in town.computers), sep="\n")
            raise
