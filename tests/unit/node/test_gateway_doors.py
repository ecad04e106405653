"""A node's gateway listeners, and the socket through which replicas reach services and the internet."""

from __future__ import annotations

import asyncio
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import aiohttp
import msgspec
import pytest

from colla.access.forwards import Forwards
from colla.access.interface import Asks, ByteStream, ForService, ListedService, Located, TunnelError
from colla.access.tunnels import SocketStream
from colla.core.contract.effects import Notice
from colla.model.contribution import Contribution, refuses
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId, ObjectId, ReplicaId, ServiceId
from colla.model.service import OUTGOING_USE, SignedSpecification
from colla.node.replica_doors import WaysDoor
from colla.node.service_access import GatewayDoors, parse_gateway


class Nobody:
    """A resolver that knows one private service, and whose tunnels all fail."""

    private = Located(ServiceId(b"s"), "diary", "circle", ())

    def locate(self, host_name: str) -> Located | None:
        return self.private if host_name == "diary" else None

    def locate_domain(self, domain: str) -> Located | None:
        return None

    async def locate_fresh(self, host_name: str, timeout_s: float) -> Located | None:
        return self.locate(host_name)

    def report_failed(self, service: ServiceId, replica: ReplicaId) -> None:
        pass

    def services(self) -> Sequence[ListedService]:
        return [ListedService("diary", "diary", 0, 1, True, False)]

    async def open(
        self, node: NodeId, service: ServiceId, replica: ReplicaId, asks: Asks, port: int | None = None
    ) -> ByteStream:
        raise TunnelError("unreachable")


def free_port() -> int:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port: int = taken.getsockname()[1]
        return port


async def get(port: int, host: str) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{port}/", headers={"Host": host}) as response,
    ):
        return response.status, await response.text()


async def test_the_contributed_door_follows_the_owner_and_hides_what_is_private() -> None:
    nobody, port = Nobody(), free_port()
    doors = GatewayDoors(nobody, nobody, print)
    try:
        await doors.open_own(0, fixed=True)
        own = int(doors.address.rpartition(":")[2])
        await doors.contribute(f"127.0.0.1:{port}")
        assert (await get(own, "diary.localhost"))[0] == 503
        # From outside, a private service is indistinguishable from a missing one.
        private = await get(port, "diary.localhost")
        unknown = await get(port, "sesame.localhost")
        assert private == (404, unknown[1].replace("sesame", "diary"))
        await doors.contribute("")
        with pytest.raises(aiohttp.ClientConnectorError):
            await get(port, "localhost")
    finally:
        await doors.close()


async def test_a_taken_port_is_an_error_when_it_was_chosen_and_else_said_aloud() -> None:
    nobody = Nobody()
    told: list[Notice] = []
    doors = GatewayDoors(nobody, nobody, told.append)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        try:
            with pytest.raises(CollaError, match="port"):
                await doors.open_own(port, fixed=True)
            await doors.open_own(port, fixed=False)
            assert doors.address != f"127.0.0.1:{port}"
            assert [(one.kind, str(port) in one.text, doors.address[10:] in one.text) for one in told] == [
                ("gateway_moved", True, True)
            ]
        finally:
            await doors.close()


async def test_nobody_else_answers_for_localhost_at_the_address_that_browsers_try_first() -> None:
    try:
        taken = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this computer has no IPv6 on loopback")
    told: list[Notice] = []
    doors, forwards = GatewayDoors(Nobody(), Nobody(), told.append), Forwards(Nobody(), Nobody(), Random(1))
    try:
        await doors.open_own(taken.getsockname()[1], fixed=False)
        assert [one.kind for one in told] == ["gateway_moved"]
        port = int(doors.address.rpartition(":")[2])
        for held in (port, (await forwards.open("diary", 0)).port):
            with pytest.raises(OSError, match="in use"):
                socket.create_server(("::1", held), family=socket.AF_INET6).close()
        async with aiohttp.request("GET", f"http://[::1]:{port}/") as answer:
            assert answer.status == 200, "the member is known there, too"
    finally:
        taken.close()
        await doors.close()
        await forwards.close()


@pytest.mark.parametrize("text", ["80", ":80", "0.0.0.0:", "0.0.0.0:0", "0.0.0.0:70000", "0.0.0.0:http"])
def test_what_is_no_address_is_told(text: str) -> None:
    with pytest.raises(CollaError, match="no address for a gateway"):
        parse_gateway(text)


OWNER = MemberId(b"m" * 32)


def specification(*uses: str) -> SignedSpecification:
    return SignedSpecification(
        name="front",
        owner=OWNER,
        version=1,
        object=ObjectId(b"o" * 32),
        object_bytes=1,
        environment="process",
        uses=uses,
    )


async def reach(name: str, asks: Asks) -> SocketStream:
    """Connect to the service `back`, which echoes a line in upper case."""
    assert asks == ForService(ServiceId(b"s"))
    if name != "back":
        raise TunnelError("unreachable")

    async def shout(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.readline()).upper())
        writer.close()

    back = await asyncio.start_server(shout, "127.0.0.1", 0)
    return SocketStream(*await asyncio.open_connection(*back.sockets[0].getsockname()))


@pytest.fixture
async def door_of() -> AsyncIterator[Any]:
    doors = []
    # A socket path is limited to about 100 bytes, and pytest's temporary directories are too deep.
    folder = Path(tempfile.mkdtemp(prefix="colla-test-", dir="/tmp"))

    async def make(*uses: str, contribution: Contribution | None = None) -> Path:
        known = SimpleNamespace(id=ServiceId(b"s"), specification=specification(*uses))
        core: Any = SimpleNamespace(
            catalogue=SimpleNamespace(service=lambda service: known),
            contribution=contribution or Contribution(),
        )
        replicas: Any = SimpleNamespace(
            folder=folder,
            of_token=lambda token: (ReplicaId(b"r"), ServiceId(b"s")) if token == "right" else None,
        )
        door = WaysDoor(lambda: core, replicas, reach, tuple, SimpleNamespace(keeps=lambda service: False))
        doors.append(door)
        await door.open()
        return folder / "group" / "ways.sock"

    yield make
    for door in doors:
        await door.close()
    shutil.rmtree(folder)


async def ask(socket: Path, first: str, then: bytes = b"hello\n") -> bytes:
    reader, writer = await asyncio.open_unix_connection(socket)
    writer.write(first.encode() + b"\n" + then)
    try:
        return await reader.read(1000)
    except ConnectionError:
        return b""
    finally:
        writer.close()


async def test_a_way_leads_to_a_service_that_is_named(door_of: Any) -> None:
    socket = await door_of("back", "gone", "secret:word")
    assert await ask(socket, "right back") == b"HELLO\n"
    for refused in (
        "wrong back",
        "right gone",
        "right other",
        "right",
        "",
        "right secret:word",
        "right " + OUTGOING_USE,
    ):
        assert await ask(socket, refused) == b"", refused


async def test_the_internet_is_for_those_who_ask_where_the_owner_allows_it(door_of: Any) -> None:
    request = b"CONNECT 127.0.0.1:1 HTTP/1.1\r\n\r\n"
    lets_out = Contribution(outgoing=True)
    assert await ask(await door_of(OUTGOING_USE), "right " + OUTGOING_USE, request) == b""
    assert await ask(await door_of("back", contribution=lets_out), "right " + OUTGOING_USE, request) == b""
    answer = await ask(await door_of(OUTGOING_USE, contribution=lets_out), "right " + OUTGOING_USE, request)
    assert b"403 Forbidden" in answer


def test_an_owner_who_allows_no_internet_refuses_what_asks_for_it() -> None:
    wants = specification(OUTGOING_USE)
    refused = refuses(Contribution(), OWNER, wants, "ana", None)
    assert refused is not None and refused.code == "outgoing"
    assert refuses(Contribution(outgoing=True), OWNER, wants, "ana", None) is None
    assert refuses(Contribution(), OWNER, specification("back"), "ana", None) is None


def test_who_says_nothing_is_encoded_as_before() -> None:
    assert b"outgoing" not in msgspec.msgpack.encode(Contribution())
    assert not msgspec.msgpack.decode(msgspec.msgpack.encode(Contribution()), type=Contribution).lets_out
    assert msgspec.toml.decode(msgspec.toml.encode(Contribution(outgoing=True)), type=Contribution).lets_out


def test_what_cannot_be_a_name_is_no_way() -> None:
    uses = ("back", "back--ana", "a b", "x\ny", "A", "secret:word", OUTGOING_USE)
    assert specification(*uses).services_used == ("back", "back--ana")
