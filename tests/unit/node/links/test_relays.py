"""Member-run relays: forwarding, authentication by key, misbehaving clients and configuration changes."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from blake3 import blake3
from patience import eventually

from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.keys import SecretKey
from colla.node.links import addresses
from colla.node.links import relays as relay_module
from colla.node.links import relays as relaying
from colla.node.links.iroh_links import HEARSAY_S, Peer
from colla.node.links.relays import CHALLENGE_CONTEXT, Relay, Relaying


@pytest.fixture
async def relay():
    admitted: dict[bytes, None] = {}
    relay = Relay(lambda node_id: node_id in admitted)
    await relay.start("127.0.0.1", 0)
    relay.admitted = admitted
    yield relay
    await relay.close()


async def test_it_joins_nodes_that_have_no_address_of_each_other(relay, bind) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    (a, _), (b, b_heard) = await bind(1), await bind(2)
    relay.admitted.update({a.node_id: None, b.node_id: None})
    assert all(await asyncio.gather(a.use_relay(url), b.use_relay(url)))
    assert a.my_addresses() == (f"127.0.0.1:{a.port}", f"relay:{url}/")
    a.set_accepted(b.node_id, True)
    b.set_accepted(a.node_id, True)
    assert await a.dial(b.node_id, (f"relay:{url}",))
    a.send(b.node_id, b"through the relay", datagram=False)
    assert await b_heard.frames_from(a.node_id, 1) == [b"through the relay"]
    assert relay.counters().clients == 2 and relay.counters().packets > 0
    assert any(address == f"relay:{url}/" for address in b_heard.up[a.node_id])


async def test_without_being_inserted_a_peers_relay_is_dialled_if_it_is_outside(
    relay, bind, monkeypatch
) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    (a, _), (b, b_heard) = await bind(1), await bind(2)
    relay.admitted.update({a.node_id: None, b.node_id: None})
    assert await b.use_relay(url)
    assert not await a.dial(b.node_id, (f"relay:{url}",))
    assert relay.counters().clients == 1
    monkeypatch.setattr(addresses, "is_outside", lambda ip, own: True)
    assert await a.dial(b.node_id, (f"relay:{url}",))
    await b_heard.until(lambda: a.node_id in b_heard.up)


async def test_a_stranger_is_not_admitted(relay, bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.reachability.RELAY_ONLINE_TIMEOUT_S", 0.5)
    a, _ = await bind(1)
    assert not await a.use_relay(f"http://127.0.0.1:{relay.port}")
    assert relay.counters().refused > 0 and relay.counters().clients == 0
    assert a.my_addresses() == (f"127.0.0.1:{a.port}",)


async def test_a_relay_can_be_dropped(relay, bind) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    a, _ = await bind(1)
    relay.admitted[a.node_id] = None
    assert await a.use_relay(url)
    await a.drop_relay(url)
    assert a.my_addresses() == (f"127.0.0.1:{a.port}",)
    assert await a.use_relay(url)


async def test_no_relay_there_is_no_relay_used(bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.reachability.RELAY_ONLINE_TIMEOUT_S", 0.3)
    a, _ = await bind(1)
    assert not await a.use_relay("http://127.0.0.1:9")
    assert not await a.use_relay("no url")
    await a.drop_relay("http://127.0.0.1:9")


async def test_its_port_may_be_taken(relay) -> None:
    second = Relay(lambda _: True)
    with pytest.raises(CollaError) as error:
        await second.start("127.0.0.1", relay.port)
    assert error.value.code == "port_in_use" and str(relay.port) in error.value.message


class Client:
    """A hand-written relay client that can send messages which iroh never would."""

    def __init__(self, session: aiohttp.ClientSession, port: int, seed: int) -> None:
        self.session, self.port, self.key = session, port, SecretKey(bytes([seed]) * 32)

    async def connect(self, signature: bytes | None = None) -> aiohttp.ClientWebSocketResponse:
        socket = await self.session.ws_connect(
            f"http://127.0.0.1:{self.port}/relay", protocols=("iroh-relay-v2",)
        )
        challenge = await socket.receive_bytes()
        assert challenge[0] == relay_module.SERVER_CHALLENGE
        signed = blake3(challenge[1:], derive_key_context=CHALLENGE_CONTEXT).digest()
        await socket.send_bytes(b"\x01" + self.key.public + b"\x40" + (signature or self.key.sign(signed)))
        return socket


@pytest.fixture
async def client(relay):
    async with aiohttp.ClientSession() as session:

        def make(seed: int, admitted: bool = True) -> Client:
            client = Client(session, relay.port, seed)
            if admitted:
                relay.admitted[client.key.public] = None
            return client

        yield make


async def test_the_key_must_be_proved(client, relay) -> None:
    socket = await client(1).connect(signature=os.urandom(64))
    assert (await socket.receive_bytes())[0] == relay_module.DENIED
    socket = await client(2, admitted=False).connect()
    denied = await socket.receive_bytes()
    assert denied[0] == relay_module.DENIED and denied[2:] == b"this relay serves members only"
    assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE
    assert relay.counters().refused == 2 and relay.counters().clients == 0


@pytest.mark.parametrize(
    "message", [b"", b"\x04short", b"\x09\x01", b"\x63what", b"\x04" + bytes(200_000)], ids=len
)
async def test_a_malformed_message_ends_that_client_only(client, relay, message: bytes) -> None:
    bad, good = client(1), client(2)
    bad_socket, good_socket = await bad.connect(), await good.connect()
    assert await bad_socket.receive_bytes() == await good_socket.receive_bytes() == b"\x02"
    await bad_socket.send_bytes(message)
    assert (await bad_socket.receive()).type is aiohttp.WSMsgType.CLOSE
    await good_socket.send_bytes(b"\x0912345678")
    assert await good_socket.receive_bytes() == b"\x0a12345678"


async def test_packets_are_passed_on_and_the_gone_are_announced(client, relay) -> None:
    a, b = client(1), client(2)
    to_a, to_b = await a.connect(), await b.connect()
    assert await to_a.receive_bytes() == await to_b.receive_bytes() == b"\x02"
    await to_a.send_bytes(b"\x04" + b.key.public + b"\x00packet")
    assert await to_b.receive_bytes() == b"\x06" + a.key.public + b"\x00packet"
    await to_b.send_bytes(b"\x05" + a.key.public + b"\x00\x00\x03abcdef")
    assert await to_a.receive_bytes() == b"\x07" + b.key.public + b"\x00\x00\x03abcdef"
    await to_b.send_bytes(b"\x04" + bytes(32) + b"\x00to nobody")
    await to_b.close()
    assert await to_a.receive_bytes() == b"\x08" + b.key.public
    assert relay.counters().packets == 2 and relay.counters().dropped == 1


async def test_the_same_node_again_takes_over(client, relay) -> None:
    a, b = client(1), client(2)
    old, to_b = await a.connect(), await b.connect()
    assert await old.receive_bytes() == await to_b.receive_bytes() == b"\x02"
    new = await a.connect()
    assert await new.receive_bytes() == b"\x02"
    assert await old.receive_bytes() == b"\x0d\x01"
    await old.close()
    await to_b.send_bytes(b"\x04" + a.key.public + b"\x00x")
    assert await new.receive_bytes() == b"\x06" + b.key.public + b"\x00x"


async def test_the_removed_are_disconnected(client, relay) -> None:
    a = client(1)
    socket = await a.connect()
    assert await socket.receive_bytes() == b"\x02"
    await relay.recheck()
    await socket.send_bytes(b"\x0912345678")
    assert await socket.receive_bytes() == b"\x0a12345678"
    del relay.admitted[a.key.public]
    closing = asyncio.create_task(relay.recheck())
    assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE
    await closing


async def test_a_client_that_reads_nothing_loses_packets_and_nobody_else_does() -> None:
    sent: list[bytes] = []

    class Stuck:
        async def send_bytes(self, message: bytes) -> None:
            sent.append(message)
            await asyncio.Event().wait()

    stuck = relay_module._Client(bytes(32), Stuck(), True)
    fitted = sum(stuck.put(bytes(60_000)) for _ in range(1000))
    assert fitted == relay_module.BACKLOG_BYTES_MAX // 60_000


class Group:
    """One node's view of the relays that online nodes offer. The first belongs to its own member."""

    def __init__(self) -> None:
        self.offered: list[str] = []
        self.presence = SimpleNamespace(present=lambda: range(len(self.offered)), entry=self._entry)
        self.membership = SimpleNamespace(node=lambda node: None, owner_of=lambda node: max(node, 0))
        self.identity = SimpleNamespace(node=-1)

    def _entry(self, number: int) -> Any:
        contribution = Contribution(relay=self.offered[number])
        return SimpleNamespace(announcement=SimpleNamespace(contribution=contribution))


class Links:
    """Fake links that record which relays are in use. No relay ever responds."""

    def __init__(self) -> None:
        self.used: list[str] = []

    async def use_relay(self, url: str) -> bool:
        self.used.append(url)
        return False

    async def drop_relay(self, url: str) -> None:
        self.used.remove(url)


@pytest.fixture
async def made(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Relaying, Group, Links]]:
    monkeypatch.setattr(relaying, "LOOK_S", 0.01)
    group, links = Group(), Links()
    settings = SimpleNamespace(now=SimpleNamespace(router=False, introducer=""))
    made = Relaying(lambda: group, links, settings)  # type: ignore[arg-type,return-value]
    yield made, group, links
    await made.close()


def taken() -> tuple[socket.socket, int]:
    """Listen on a free TCP port, and return the socket and the port."""
    other = socket.socket()
    other.bind(("0.0.0.0", 0))
    other.listen()
    return other, other.getsockname()[1]


def free() -> int:
    other, port = taken()
    other.close()
    return port


async def listens(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


async def test_a_relay_whose_port_is_taken_runs_as_soon_as_it_is_free(made: Any) -> None:
    relays, _, _ = made
    other, port = taken()
    with other:
        await relays.start(f"http://127.0.0.1:{port}")
        assert str(port) in relays.problem
    await eventually(lambda: not relays.problem)
    assert await listens(port)


async def test_the_owner_moves_and_ends_the_relay(made: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """This works even if closing the relay takes longer than the interval of the restart check."""
    close = Relay.close

    async def close_slowly(relay: Relay) -> None:
        await close(relay)
        await asyncio.sleep(0.1)

    monkeypatch.setattr(Relay, "close", close_slowly)
    relays, _, _ = made
    first, second = free(), free()
    await relays.start(f"http://127.0.0.1:{first}")
    assert await listens(first)
    await relays.contribute(f"http://127.0.0.1:{second}")
    assert await listens(second) and not await listens(first)
    await relays.contribute("")
    assert not await listens(second)


async def test_a_relay_that_cannot_run_is_refused_and_the_old_one_goes_on(made: Any) -> None:
    relays, _, _ = made
    first = free()
    await relays.start(f"http://127.0.0.1:{first}")
    other, port = taken()
    with other, pytest.raises(CollaError) as error:
        await relays.contribute(f"http://127.0.0.1:{port}")
    assert error.value.code == "port_in_use"
    with pytest.raises(CollaError) as error:
        await relays.contribute("nonsense")
    assert error.value.code == "bad_relay"
    assert await listens(first) and not relays.problem


async def test_a_relay_that_never_answered_is_dropped_with_its_member(made: Any) -> None:
    relays, group, links = made
    group.offered = ["http://192.0.2.1:3340"]
    await relays.start("")
    await eventually(lambda: links.used == group.offered)
    group.offered = []
    await eventually(lambda: not links.used)


async def test_only_ones_own_member_names_a_relay_at_home(made: Any) -> None:
    relays, group, links = made
    inside = [
        "http://127.0.0.1:631",
        "http://169.254.169.254",
        "http://[::ffff:10.0.0.1]",
        "https://localhost",
    ]
    group.offered = ["http://10.0.0.2:3340", *inside, "http://192.88.99.1:3340"]
    await relays.start("")
    await eventually(lambda: links.used == ["http://10.0.0.2:3340", "http://192.88.99.1:3340/"])
    assert relays.refused == inside


async def test_a_relay_is_asked_at_the_address_that_was_judged(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [("192.88.99.1:3340",), ("192.88.99.1:3340", "10.0.0.1:3340")]

    async def resolve(name: str, port: int) -> tuple[str, ...]:
        return answers.pop(0)

    monkeypatch.setattr(addresses, "resolve", resolve)
    assert await addresses.relay_outside("http://relay.example:3340") == "http://192.88.99.1:3340/"
    assert await addresses.relay_outside("http://relay.example:3340") is None


def test_a_peer_that_is_said_to_be_everywhere_is_looked_for_in_few_places() -> None:
    peer, tried = Peer(b"a", b"b", bytes(8), int), set()
    for port in range(1, 1000):
        peer.hear([f"10.0.0.1:{port}"], 0.0)
        tried.update(peer.addresses)
    assert len(tried) == addresses.ADDRESSES_MAX
    peer.hear(["10.0.0.2:1"], HEARSAY_S + 1)
    assert peer.addresses[0] == "10.0.0.2:1"
