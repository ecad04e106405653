"""Non-members learn nothing about a group, and no peer can make a node connect to arbitrary addresses."""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from computers import Computer, everything, sees
from link_recorder import Recorder
from msgspec.structs import replace
from patience import eventually
from zeroconf import DNSText
from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

from colla.client import types
from colla.core.contract.codec import NO_PROOF, Codec, Message
from colla.core.members import admission
from colla.core.members.admission import ADMISSION_MESSAGES, JoinRefusal, JoinRequest, ProofWanted
from colla.core.members.tickets import Contact, read_ticket, write_ticket
from colla.model.contribution import GIVES_NOTHING
from colla.model.ids import NodeId
from colla.model.keys import SecretKey
from colla.node.links import FRAME_BYTES_MAX
from colla.node.links.discovery import SERVICE_TYPE
from colla.node.links.iroh_links import IrohLinks
from colla.node.settings import read_settings, write_settings

pytestmark = pytest.mark.cluster

CODEC = Codec(ADMISSION_MESSAGES, FRAME_BYTES_MAX)


class Mallory(Recorder):
    """An attacker with real links who sends arbitrary admission messages."""

    links: IrohLinks

    def say(self, peer: NodeId, *messages: Message) -> None:
        for message in messages:
            self.links.send(peer, CODEC.frame(message, NO_PROOF), datagram=False)

    def told(self, peer: NodeId) -> list[Message]:
        return [CODEC.open(frame)[0] for frame in self.frames.get(peer, ())]


@pytest.fixture
async def mallory() -> AsyncIterator[Mallory]:
    made = Mallory()
    made.links = await IrohLinks.bind(SecretKey(bytes([9]) * 32), 0, b"colla/1", made, "127.0.0.1")
    yield made
    await made.links.close()


@pytest.fixture
async def two(tmp_path: Path) -> AsyncIterator[tuple[Computer, Computer]]:
    """Yield the founder's node, not yet started, and a node that may join."""
    attic, cellar = Computer(tmp_path, "attic"), Computer(tmp_path, "cellar")
    attic.found("circle", "hashing", everything(()))
    yield attic, cellar
    attic.unplug()
    cellar.unplug()


async def invite(computer: Computer) -> str:
    return (await computer.ask(lambda client: client.invite(types.InviteRequest()))).ticket


async def test_a_stranger_is_told_nothing(two: tuple[Computer, Computer], mallory: Mallory) -> None:
    attic, _ = two
    write_settings(attic.folder, replace(read_settings(attic.folder), lan_discovery=True))
    async with AsyncZeroconf(interfaces=["127.0.0.1"]) as ear:
        names: list[str] = []
        browser = AsyncServiceBrowser(ear.zeroconf, SERVICE_TYPE, [lambda name, **_: names.append(name)])
        report = await attic.up()

        def announced() -> bytes:
            for name in names:
                records = ear.zeroconf.cache.entries_with_name(name)
                if any(getattr(record, "port", 0) == report.port for record in records):
                    return b"".join(name.encode() + one.text for one in records if isinstance(one, DNSText))
            return b""

        said = {"on the network": await eventually(announced, "it announces itself")}
        await browser.async_cancel()

    node = NodeId(bytes.fromhex(report.node))
    await eventually(lambda: mallory.links.dial(node, (f"127.0.0.1:{report.port}",)), "she is at the door")
    await mallory.frames_from(node, 1)
    # She requests a proof at once, and again after replaying the node's own greeting.
    mallory.say(node, ProofWanted(), mallory.told(node)[0], ProofWanted())
    await mallory.until(lambda: node in mallory.closed)
    said["at the door"] = b"".join(mallory.frames[node])

    kept = [b"circle", b"anna", b"attic", node, report.node[:16].encode(), bytes.fromhex(report.group)]
    assert [(where, word) for where, heard in said.items() for word in kept if word in heard] == []


@pytest.mark.extended
async def test_refusals_send_a_joiner_to_few_places(two: tuple[Computer, Computer], mallory: Mallory) -> None:
    """The bound also holds for an attacker who knows the group id."""
    attic, cellar = two
    await attic.up()
    ticket, her = read_ticket(await invite(attic)), mallory.links
    cellar.prepare(
        write_ticket(replace(ticket, contacts=(Contact(her.node_id, her.my_addresses()),))), GIVES_NOTHING
    )
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(72)]
        for port in ports:
            port.bind(("127.0.0.1", 0))
        places = [f"127.0.0.1:{port.getsockname()[1]}" for port in ports]
        contacts = [
            Contact(NodeId(SecretKey(bytes([20 + n]) * 32).public), tuple(places[n::12])) for n in range(12)
        ]

        def refuse(node: NodeId, frame: bytes) -> None:
            her.set_accepted(node, True)
            if isinstance(CODEC.open(frame)[0], JoinRequest):
                mallory.say(
                    node, *(JoinRefusal("not_admitting", "", tuple(contacts[n::3])) for n in range(3))
                )
            else:
                word = admission.watchword(ticket.group, her.node_id, node)
                mallory.say(node, admission.Greeting(word, admission.PROTOCOL_VERSIONS, 1, b"", answer=False))

        mallory.frame_received = refuse
        cellar.start()
        await eventually(lambda: select.select(ports, [], [], 0)[0], "it follows her word")
        await mallory.until(lambda: bool(mallory.closed))  # The attempt is over.
        assert len(select.select(ports, [], [], 0)[0]) <= 12


async def test_a_members_relay_leads_into_nobodys_own_networks(two: tuple[Computer, Computer]) -> None:
    attic, cellar = two
    asked: list[object] = []

    def printer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append(reader)
        writer.close()

    async with await asyncio.start_server(printer, "127.0.0.1", 0) as listening:
        url = f"http://localhost:{listening.sockets[0].getsockname()[1]}"
        await attic.up()
        cellar.prepare(await invite(attic), replace(GIVES_NOTHING, relay=url))
        await cellar.up()
        await eventually(lambda: sees(attic, 2), "both are here")

        async def judged() -> bool:
            lines = await attic.ask(lambda client: client.doctor())
            return bool(asked) or any(url in line.text and "not used" in line.text for line in lines)

        await eventually(judged, "the relay is used, or not")
        assert not asked
