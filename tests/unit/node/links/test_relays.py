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
from free_ports import pick_port
from waiting import eventually

from colla.model.contribution import Contribution
from colla.model.errors import CollaError
from colla.model.keys import SecretKey
from colla.node.links import addresses
from colla.node.links import relays as relay_module
from colla.node.links.iroh_links import NEW_ADDRESS_WINDOW_S, PeerLinkState
from colla.node.links.relays import CHALLENGE_CONTEXT, RelayManager, RelayServer


@pytest.fixture
async def relay():
    admitted: dict[bytes, None] = {}
    relay = RelayServer(lambda node_id: node_id in admitted)
    await relay.start("127.0.0.1", 0)
    relay.admitted = admitted
    yield relay
    await relay.close()


async def test_relay_connects_nodes_without_direct_address(relay, bind) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    (a, _) = await bind(1)
    (b, b_heard) = await bind(2)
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


async def test_relay_of_peer_is_dialed_only_if_external(relay, bind, monkeypatch) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    (a, _) = await bind(1)
    (b, b_heard) = await bind(2)
    relay.admitted.update({a.node_id: None, b.node_id: None})
    assert await b.use_relay(url)
    assert not await a.dial(b.node_id, ("127.0.0.1:9", f"relay:{url}"), timeout_s=0.5)
    assert relay.counters().clients == 1
    monkeypatch.setattr("colla.http.destinations.is_external_address", lambda ip, own: True)
    await eventually(lambda: a.dial(b.node_id, ()))
    await b_heard.until(lambda: a.node_id in b_heard.up)


async def test_non_member_is_not_admitted(relay, bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.relay_client.ONLINE_TIMEOUT_S", 0.5)
    a, _ = await bind(1)
    assert not await a.use_relay(f"http://127.0.0.1:{relay.port}")
    assert relay.counters().refused > 0 and relay.counters().clients == 0
    assert a.my_addresses() == (f"127.0.0.1:{a.port}",)


async def test_relay_can_be_dropped_and_reused(relay, bind) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    a, _ = await bind(1)
    relay.admitted[a.node_id] = None
    assert await a.use_relay(url)
    await a.drop_relay(url)
    assert a.my_addresses() == (f"127.0.0.1:{a.port}",)
    assert await a.use_relay(url)


async def test_unreachable_relay_is_not_used(bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.relay_client.ONLINE_TIMEOUT_S", 0.3)
    a, _ = await bind(1)
    assert not await a.use_relay("http://127.0.0.1:9")
    assert not await a.use_relay("no url")
    await a.drop_relay("http://127.0.0.1:9")


async def test_port_in_use_is_reported(relay) -> None:
    second = RelayServer(lambda _: True)
    with pytest.raises(CollaError) as error:
        await second.start("127.0.0.1", relay.port)
    assert error.value.code == "port_in_use" and str(relay.port) in error.value.message


class RawRelayClient:
    """A hand-written relay client that can send messages which iroh never would."""

    def __init__(self, session: aiohttp.ClientSession, port: int, seed: int) -> None:
        self.session = session
        self.port = port
        self.key = SecretKey(bytes([seed]) * 32)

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

        def make(seed: int, admitted: bool = True) -> RawRelayClient:
            client = RawRelayClient(session, relay.port, seed)
            if admitted:
                relay.admitted[client.key.public] = None
            return client

        yield make


async def test_client_must_prove_member_key(client, relay) -> None:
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
async def test_malformed_message_disconnects_only_its_sender(client, relay, message: bytes) -> None:
    bad = client(1)
    good = client(2)
    bad_socket = await bad.connect()
    good_socket = await good.connect()
    assert await bad_socket.receive_bytes() == await good_socket.receive_bytes() == b"\x02"
    await bad_socket.send_bytes(message)
    assert (await bad_socket.receive()).type is aiohttp.WSMsgType.CLOSE
    await good_socket.send_bytes(b"\x0912345678")
    assert await good_socket.receive_bytes() == b"\x0a12345678"


async def test_packets_are_forwarded_and_disconnects_announced(client, relay) -> None:
    a = client(1)
    b = client(2)
    to_a = await a.connect()
    to_b = await b.connect()
    assert await to_a.receive_bytes() == await to_b.receive_bytes() == b"\x02"
    await to_a.send_bytes(b"\x04" + b.key.public + b"\x00packet")
    assert await to_b.receive_bytes() == b"\x06" + a.key.public + b"\x00packet"
    await to_b.send_bytes(b"\x05" + a.key.public + b"\x00\x00\x03abcdef")
    assert await to_a.receive_bytes() == b"\x07" + b.key.public + b"\x00\x00\x03abcdef"
    await to_b.send_bytes(b"\x04" + bytes(32) + b"\x00to nobody")
    await to_b.close()
    assert await to_a.receive_bytes() == b"\x08" + b.key.public
    assert relay.counters().packets == 2 and relay.counters().dropped == 1


async def test_reconnect_replaces_old_connection(client, relay) -> None:
    a = client(1)
    b = client(2)
    old = await a.connect()
    to_b = await b.connect()
    assert await old.receive_bytes() == await to_b.receive_bytes() == b"\x02"
    new = await a.connect()
    assert await new.receive_bytes() == b"\x02"
    assert await old.receive_bytes() == b"\x0d\x01"
    await old.close()
    await to_b.send_bytes(b"\x04" + a.key.public + b"\x00x")
    assert await new.receive_bytes() == b"\x06" + b.key.public + b"\x00x"


async def test_removed_member_is_disconnected(client, relay) -> None:
    a = client(1)
    socket = await a.connect()
    assert await socket.receive_bytes() == b"\x02"
    await relay.disconnect_disallowed()
    await socket.send_bytes(b"\x0912345678")
    assert await socket.receive_bytes() == b"\x0a12345678"
    del relay.admitted[a.key.public]
    closing = asyncio.create_task(relay.disconnect_disallowed())
    assert (await socket.receive()).type is aiohttp.WSMsgType.CLOSE
    await closing


async def test_backlog_of_stalled_client_is_bounded() -> None:
    sent: list[bytes] = []

    class Stuck:
        async def send_bytes(self, message: bytes) -> None:
            sent.append(message)
            await asyncio.Event().wait()

    stuck = relay_module._RelaySession(bytes(32), Stuck(), True)
    fitted = sum(stuck.put(bytes(60_000)) for _ in range(1000))
    assert fitted == relay_module.BACKLOG_BYTES_MAX // 60_000


class FakeGroupView:
    """One node's view of the relays that online nodes offer. The first belongs to its own member."""

    def __init__(self) -> None:
        self.offered: list[str] = []
        self.presence = SimpleNamespace(present=lambda: range(len(self.offered)), entry=self._entry)
        self.membership = SimpleNamespace(node=lambda node: None, owner_of=lambda node: max(node, 0))
        self.identity = SimpleNamespace(node=-1)
        self.listed: tuple[str, ...] = ()
        self.public_relays = SimpleNamespace(find_relays=lambda: self.listed)

    def _entry(self, number: int) -> Any:
        contribution = Contribution(relay=self.offered[number])
        return SimpleNamespace(announcement=SimpleNamespace(contribution=contribution))


class FakeLinks:
    """Fake links that record which relays are in use. No relay ever responds."""

    def __init__(self) -> None:
        self.used: list[str] = []
        self.public: list[str] = []

    async def use_relay(self, url: str) -> bool:
        self.used.append(url)
        return False

    async def drop_relay(self, url: str) -> None:
        self.used.remove(url)

    def set_public_relays(self, urls: list[str], known: object) -> None:
        self.public = urls


@pytest.fixture
async def made(
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[tuple[RelayManager, FakeGroupView, FakeLinks]]:
    monkeypatch.setattr(relay_module, "RECONCILE_INTERVAL_S", 0.01)
    group = FakeGroupView()
    links = FakeLinks()
    settings = SimpleNamespace(current=SimpleNamespace(port_mapping=False, public_relays=False))
    made = RelayManager(lambda: group, links, settings)  # type: ignore[arg-type,return-value]
    yield made, group, links
    await made.close()


def occupy_port() -> tuple[socket.socket, int]:
    """Listen on a free TCP port, and return the socket and the port."""
    other = socket.socket()
    other.bind(("0.0.0.0", 0))
    other.listen()
    return other, other.getsockname()[1]


async def is_listening(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


async def test_relay_starts_once_port_becomes_free(made: Any) -> None:
    relays, _, _ = made
    other, port = occupy_port()
    with other:
        await relays.start(f"http://127.0.0.1:{port}")
        assert str(port) in relays.problem
    await eventually(lambda: not relays.problem)
    assert await is_listening(port)


async def test_owner_can_move_and_stop_relay(made: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """This works even if closing the relay takes longer than the interval of the restart check."""
    close = RelayServer.close

    async def close_slowly(relay: RelayServer) -> None:
        await close(relay)
        await asyncio.sleep(0.1)

    monkeypatch.setattr(RelayServer, "close", close_slowly)
    relays, _, _ = made
    first = pick_port()
    second = pick_port()
    await relays.start(f"http://127.0.0.1:{first}")
    assert await is_listening(first)
    await relays.set_relay_url(f"http://127.0.0.1:{second}")
    assert await is_listening(second) and not await is_listening(first)
    await relays.set_relay_url("")
    assert not await is_listening(second)


async def test_invalid_relay_setting_keeps_old_relay_running(made: Any) -> None:
    relays, _, _ = made
    first = pick_port()
    await relays.start(f"http://127.0.0.1:{first}")
    other, port = occupy_port()
    with other, pytest.raises(CollaError) as error:
        await relays.set_relay_url(f"http://127.0.0.1:{port}")
    assert error.value.code == "port_in_use"
    with pytest.raises(CollaError) as error:
        await relays.set_relay_url("nonsense")
    assert error.value.code == "bad_relay"
    assert await is_listening(first) and not relays.problem


async def test_unresponsive_relay_is_dropped_when_no_longer_offered(made: Any) -> None:
    relays, group, links = made
    group.offered = ["http://192.0.2.1:3340"]
    await relays.start("")
    await eventually(lambda: links.used == group.offered)
    group.offered = []
    await eventually(lambda: not links.used)


async def test_private_relay_address_is_accepted_only_from_own_member(made: Any) -> None:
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
    assert relays.rejected_urls == inside


async def test_public_relay_cannot_be_offered_to_a_node_that_refused_it(made: Any) -> None:
    relays, group, links = made
    group.listed = ("https://192.88.99.2/",)
    group.offered = ["http://192.88.99.2:80", "http://192.88.99.2", "http://192.88.99.1:3340"]
    await relays.start("")
    await eventually(lambda: links.used == ["http://192.88.99.1:3340/"])
    assert not links.public


async def test_public_relay_outlasts_its_removal_briefly(made: Any, monkeypatch) -> None:
    relays, group, links = made
    monkeypatch.setattr(relay_module, "LEAVE_PUBLIC_RELAY_S", 600.0)
    relays._settings.current.public_relays = True
    group.listed = ("https://192.88.99.2/",)
    await relays.start("")
    await eventually(lambda: links.public == ["https://192.88.99.2/"])
    group.listed = ("https://192.88.99.3/",)
    await eventually(lambda: links.public == ["https://192.88.99.2/", "https://192.88.99.3/"])
    relays._settings.current.public_relays = False
    await eventually(lambda: not links.public, "the owner's refusal takes effect at once")


async def test_relay_is_contacted_at_validated_address(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [("192.88.99.1:3340",), ("192.88.99.1:3340", "10.0.0.1:3340")]

    async def resolve(name: str, port: int, timeout_s: float) -> tuple[str, ...]:
        return answers.pop(0)

    monkeypatch.setattr(addresses, "resolve", resolve)
    assert await addresses.resolve_public_relay("http://relay.example:3340") == "http://192.88.99.1:3340/"
    assert await addresses.resolve_public_relay("http://relay.example:3340") is None


def test_dial_addresses_per_peer_are_limited() -> None:
    peer = PeerLinkState(b"a", b"b", bytes(8), int)
    tried = set()
    for port in range(1, 1000):
        peer.add_reported_addresses([f"10.0.0.1:{port}"], 0.0)
        tried.update(peer.addresses)
    assert len(tried) == addresses.ADDRESSES_MAX
    peer.add_reported_addresses(["10.0.0.2:1"], NEW_ADDRESS_WINDOW_S + 1)
    assert peer.addresses[0] == "10.0.0.2:1"


async def test_silent_strangers_do_not_keep_members_from_the_relay(relay, bind) -> None:
    url = f"http://127.0.0.1:{relay.port}"
    connector = aiohttp.TCPConnector(limit=0, local_addr=("127.0.0.2", 0))
    async with aiohttp.ClientSession(connector=connector) as session:
        count = relay_module.HANDSHAKES_MAX
        silent = [await session.ws_connect(f"{url}/relay") for _ in range(count)]
        member, _ = await bind(1)
        relay.admitted[member.node_id] = None
        assert await member.use_relay(url) and len(silent) == count
