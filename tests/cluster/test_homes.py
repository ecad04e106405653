"""Nodes behind home routers connect without manual setup, as in docs/explanation/nat-traversal.md.

A site is described by keywords: its router's protocols (see `routers.py`), `symmetric`, `ipv6`, and `shared`
for carrier-grade NAT.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from computers import MARK, Computer, everything, sees
from msgspec.structs import replace
from namespaces import INTERNET, Network
from patience import eventually

from colla.client import types
from colla.model.errors import CollaError
from colla.node.settings import KeptSettings

pytestmark = [pytest.mark.cluster, pytest.mark.nat]

GIVES = everything(())
SHY = "NAT-PMP shy"
RELAY_FOR_ANYBODY = """
import asyncio
from colla.node.links.relays import Relay
async def main():
    await Relay(lambda node: True).start("0.0.0.0", 3340)
    print("listening", flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


def always(*row: str) -> object:
    """Mark a fast case as a `partition` test, which CI must never skip."""
    return pytest.param(*row, marks=pytest.mark.partition)


def slow(*row: str) -> object:
    return pytest.param(*row, marks=pytest.mark.nightly)


class Running:
    """A Python program that runs in a node's namespace, with its output captured in a file."""

    def __init__(self, computer: Computer, stack: ExitStack, *words: str, typed: str = "") -> None:
        self._said = computer.home.with_suffix(".said")
        env = os.environ | {"COLLA_HOME": str(computer.home), MARK: str(computer.home)}
        with self._said.open("w") as said:
            command = [*computer.prefix, sys.executable, *words]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=said, stderr=said, env=env)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        assert self.process.stdin
        with self.process.stdin as keys:
            keys.write(typed.encode())

    async def says(self, pattern: str) -> str:
        async def found() -> re.Match[str] | None:
            ended, said = self.process.poll() is not None, self._said.read_text()
            assert re.search(pattern, said) or not ended, said
            return re.search(pattern, said)

        return (await eventually(found, f"{self._said} has {pattern}"))[0]


class Town:
    """A network of NAT sites with one node each."""

    def __init__(self, base: Path, stack: ExitStack) -> None:
        self.base, self.stack = base, stack
        self.network = stack.enter_context(Network(INTERNET))
        self.asked: dict[str, Callable[[], int]] = {}

    def home(self, name: str, words: str, switch: str = "on") -> Computer:
        home = self.network.add_home(f"home-{name}", symmetric="symmetric" in words)
        prefix, number = home.add(name), len(self.network.homes)
        if "ipv6" in words:
            home.give_ipv6(prefix, number, 3 - number)
        outside = "100.64.0.7" if "shared" in words else self.network.addresses[f"home-{name}"]
        self.asked[name] = home.answers(outside, *words.split())
        computer = Computer(self.base, name, [*prefix, "env", f"COLLA_PORT_MAPPING={switch}"])
        computer.folder = computer.home / "circle"
        self.stack.callback(computer.unplug)
        return computer

    async def founder(self, words: str, switch: str = "on") -> Computer:
        a = self.home("a", words, switch)
        a.found("circle", "hashing", GIVES)
        KeptSettings(a.folder).change(router=True)
        await a.up()
        return a

    def colla(self, computer: Computer, *words: str, typed: str = "") -> Running:
        return Running(computer, self.stack, "-m", "colla", *words, typed=typed)

    def join(self, computer: Computer, invited: types.InviteAnswer, *words: str) -> Running:
        names = ("--member", computer.name, "--node-name", computer.name, "--contribute", "nothing")
        return self.colla(computer, "join", *names, *words, typed=invited.ticket)


@pytest.fixture
def town(tmp_path: Path) -> Iterator[Town]:
    with ExitStack() as stack:
        yield Town(tmp_path, stack)


async def invite(computer: Computer, introducer: str = "") -> types.InviteAnswer:
    return await computer.ask(lambda client: client.invite(types.InviteRequest(introducer=introducer)))


async def doctor(computer: Computer, subject: str, text: str) -> None:
    async def says() -> bool:
        lines = await computer.ask(lambda client: client.doctor())
        return any(line.subject == subject and text in line.text for line in lines)

    await eventually(says, f"the doctor of {computer.name} says {text!r}")


@pytest.mark.parametrize(
    ("inviter", "joiner"), [always("UPnP", "symmetric"), slow("PCP", ""), slow("NAT-PMP", "")]
)
async def test_the_inviters_router_opens_a_port(town: Town, inviter: str, joiner: str) -> None:
    a = await town.founder(inviter)
    await doctor(a, "reachable", f"({inviter}): others reach it at {INTERNET}.1:")
    invited = await invite(a)
    assert not invited.outlook
    await town.join(town.home("b", joiner), invited).says("is running in the group circle")
    assert town.network.homes["home-a"].opened() == 1
    await a.stop()

    async def closed() -> bool:
        return not town.network.homes["home-a"].opened()

    await eventually(closed, "the port is taken back")


@pytest.mark.nightly
async def test_the_inviters_firewall_lets_ipv6_through(town: Town) -> None:
    invited = await invite(await town.founder("ipv6 PCP6"))
    assert "Who has IPv6 gets in" in invited.outlook
    await town.join(town.home("b", "ipv6"), invited).says("is running in the group circle")


@pytest.mark.parametrize(
    ("inviter", "joiner", "why"),
    [
        always(SHY, "UPnP shy", "router opens no port"),
        slow("symmetric", "PCP", "only addresses inside the inviter's home"),
        slow("ipv6", "ipv6", "router opens no port"),
    ],
)
async def test_a_line_is_sent_back(town: Town, inviter: str, joiner: str, why: str) -> None:
    a = await town.founder(inviter)
    invited = await invite(a)
    assert "a line to send back" in invited.outlook
    joining = town.join(town.home("b", joiner), invited)
    line = await joining.says(rf"{why}\.\n.*\ncolla node connect \S+\n")
    await town.colla(a, "node", "connect", line.split()[-1].strip("'")).says("b has joined")
    await joining.says("is running in the group circle")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("inviter", "joiner", "warned", "why"),
    [
        (SHY, f"{SHY} symmetric", "opens no port", "opens no port"),
        ("ipv6", SHY, "or they have IPv6", "only by IPv6.*will not do"),
        (f"{SHY} shared", "", "100.64.0.7", "inside the inviter's home.*will not do"),
    ],
)
async def test_where_no_line_helps_both_are_told(
    town: Town, inviter: str, joiner: str, warned: str, why: str
) -> None:
    a = await town.founder(inviter)
    invited = await invite(a)
    assert warned in invited.outlook
    joining = town.join(town.home("b", joiner), invited)
    await joining.says(why)
    line = await joining.says(r"colla node connect \S+\n")
    with pytest.raises(CollaError, match=r"Nobody answered.*--external-relay"):
        await a.ask(lambda client: client.answer_line(line))
    assert joining.process.poll() is None


@pytest.mark.nightly
async def test_a_home_whose_router_opens_ports_relays_for_two_symmetric_ones(town: Town) -> None:
    a = await town.founder("PCP")
    await a.ask(lambda client: client.contribute(replace(GIVES, relay=f"http://{INTERNET}.1:3340")))
    b, c = town.home("b", "symmetric"), town.home("c", "symmetric")
    for inviter, joiner in ((a, b), (b, c)):
        invited = await invite(inviter)
        assert not invited.outlook
        joiner.prepare(invited.ticket, GIVES, joiner.name)
        await joiner.up()
        await doctor(joiner, "reachable", "others get in at: a")
    await doctor(b, "links", "not directly: c")


@pytest.mark.nightly
async def test_two_symmetric_homes_meet_through_an_introducer_if_both_choose_it(town: Town) -> None:
    a, b = await town.founder("symmetric"), town.home("b", "symmetric")
    company = Computer(town.base, "company", town.network.add("company"))
    await Running(company, town.stack, "-c", RELAY_FOR_ANYBODY).says("listening")
    with pytest.raises(CollaError, match="no URL of a place of the Internet"):
        await invite(a, "http://10.1.0.1")
    invited = await invite(a, f"http://{town.network.addresses['company']}:3340")
    assert "never what" in invited.outlook
    await town.join(b, invited, "--timeout", "8").says("responded within 8 s.\n.*colla join --external-relay")
    await town.join(b, invited, "--external-relay").says("is running in the group circle")
    await a.stop()
    await a.up()
    await eventually(lambda: sees(a, 2), "they meet again")
    await doctor(a, "introducer", "1 of 1")
    assert "a line to send back" in (await invite(a, "none")).outlook


@pytest.mark.partition
async def test_a_node_as_tests_start_them_says_nothing_to_the_router_nor_does_iroh(town: Town) -> None:
    a = await town.founder("PCP NAT-PMP UPnP", os.environ["COLLA_PORT_MAPPING"])
    await doctor(a, "reachable", "told not to ask")
    await a.stop()
    assert town.asked["a"]() == 0
