"""Links through public relays: finding a peer, leaving a relay, and strangers who dial through one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import iroh
import pytest
from waiting import eventually

from colla.model.ids import NodeId
from colla.model.keys import SecretKey
from colla.node.links import PathInfo, RelayState, iroh_links
from colla.node.links.endpoint import bind_endpoint
from colla.node.links.iroh_links import IrohLinks, LinkListener
from colla.node.links.relays import RelayServer

pytestmark = pytest.mark.extended

ALPN = b"colla/test"
STALE = "127.0.0.1:9"


@pytest.fixture
async def relays(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[dict[str, RelayServer]]:
    """Yield two relays that admit everybody, by URL. Loopback addresses count as public."""
    monkeypatch.setattr("colla.http.destinations.is_external_address", lambda ip, own: True)
    servers = [RelayServer(lambda _: True) for _ in range(2)]
    for server in servers:
        await server.start("127.0.0.1", 0)
    yield {f"http://127.0.0.1:{server.port}/": server for server in servers}
    for server in servers:
        await server.close()


async def wait_for_state(links: IrohLinks, state: RelayState) -> None:
    await eventually(lambda: links.describe_network().relay_state is state, f"the relay state is {state}")


async def register(links: IrohLinks, *urls: str) -> None:
    links.set_public_relays(urls)
    await wait_for_state(links, RelayState.CONNECTED)


async def test_peer_is_found_at_any_relay_although_its_addresses_are_stale(relays, bind) -> None:
    first, second = relays
    (a, _) = await bind(1)
    (b, _) = await bind(2)
    await asyncio.gather(register(b, second), register(a, first, second))
    await eventually(lambda: a.dial(b.node_id, (STALE, f"relay:{first}")))


async def test_state_follows_the_relay(relays, bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.relay_client.CONNECTING_S", 0.0)
    url = next(iter(relays))
    a, _ = await bind(1)
    assert a.describe_network().relay_state is RelayState.UNUSED
    await register(a, url)
    assert a.describe_network().home_relay == url and f"relay:{url}" in a.my_addresses()
    await relays[url].close()
    await wait_for_state(a, RelayState.NO_ANSWER)
    assert f"relay:{url}" not in a.my_addresses()
    await relays[url].start("127.0.0.1", relays[url].port)
    await wait_for_state(a, RelayState.CONNECTED)


async def test_removed_relay_is_left_at_once_and_the_link_stays(relays, bind) -> None:
    url = next(iter(relays))
    (a, _) = await bind(1)
    (b, b_heard) = await bind(2)
    await asyncio.gather(register(a, url), register(b, url))
    a.set_accepted(b.node_id, True)
    b.set_accepted(a.node_id, True)
    await eventually(lambda: a.dial(b.node_id, ()))
    await eventually(lambda: a.path(b.node_id).direct, "hole punching succeeds")

    a.set_public_relays((), known=(url,))
    await eventually(lambda: relays[url].counters().clients == 1, "only b is connected")
    a.send(b.node_id, b"directly", datagram=False)
    assert await b_heard.frames_from(a.node_id, 1) == [b"directly"]
    assert not b_heard.closed


async def test_relay_inside_the_nodes_networks_is_not_contacted(bind, monkeypatch) -> None:
    monkeypatch.setattr("colla.node.links.relay_client.CONNECTING_S", 0.3)
    relay = RelayServer(lambda _: True)
    await relay.start("127.0.0.1", 0)
    a, _ = await bind(1)
    a.set_public_relays((f"http://127.0.0.1:{relay.port}/",))
    await wait_for_state(a, RelayState.NO_ANSWER)
    await relay.close()


@pytest.mark.parametrize(("address", "is_known"), [("127.0.0.1:9", True), ("127.0.0.2:9", False)])
async def test_node_without_public_relays_dials_none_that_a_peer_names(
    relays, bind, monkeypatch, address: str, is_known: bool
) -> None:
    """The relay is either known to be public, or runs on no node's host."""
    url = next(iter(relays))
    (a, _) = await bind(1)
    (b, _) = await bind(2)
    assert await b.use_relay(url)
    if is_known:
        a.set_public_relays((), known=(url,))
    assert not await a.dial(b.node_id, (address, f"relay:{url}"), timeout_s=1.0)
    assert relays[url].counters().clients == 1


async def test_members_relay_stays_connected_beside_a_public_one(relays, bind) -> None:
    public, contributed = relays
    (a, _) = await bind(1)
    (refusing, _) = await bind(2)
    await register(a, public)
    assert await a.use_relay(contributed) and await refusing.use_relay(contributed)
    assert a.describe_network().home_relay == public
    await eventually(lambda: refusing.dial(a.node_id, (f"relay:{contributed}",)))


async def test_silent_strangers_at_a_relay_leave_handshakes_for_members(relays, bind, monkeypatch) -> None:
    for name, value in (
        ("HANDSHAKES_MAX", 2),
        ("HANDSHAKES_PER_ADDRESS_MAX", 2),
        ("HANDSHAKE_TIMEOUT_S", 600),
    ):
        monkeypatch.setattr(iroh_links, name, value)
    url = next(iter(relays))
    (target, _) = await bind(1)
    (member, _) = await bind(2)
    target.is_member = lambda node: node == member.node_id
    assert await target.use_relay(url) and await member.use_relay(url)
    address = iroh.EndpointAddr(iroh.EndpointId.from_bytes(target.node_id), url, [])
    strangers = [
        (await bind_endpoint(SecretKey(bytes([seed]) * 32), 0, ALPN, "127.0.0.1"))[0] for seed in (8, 9)
    ]
    held = [await stranger.connect(address, ALPN) for stranger in strangers]
    assert await member.dial(target.node_id, (f"relay:{url}",))
    assert any(connection.close_reason() is None for connection in held)
    await asyncio.gather(*(stranger.close() for stranger in strangers))


async def test_linked_strangers_leave_room_for_members_and_direct_joiners(relays, bind, monkeypatch) -> None:
    monkeypatch.setattr(iroh_links, "UNTRUSTED_LINKS_MAX", 2)
    monkeypatch.setattr(iroh_links, "UNTRUSTED_SECONDS_MAX", 600)
    url = next(iter(relays))
    target, member, joiner, *strangers = [(await bind(seed))[0] for seed in range(1, 6)]
    target.is_member = lambda node: node == member.node_id
    assert all(await asyncio.gather(*(links.use_relay(url) for links in (target, member, *strangers))))
    assert [await links.dial(target.node_id, (f"relay:{url}",)) for links in strangers] == [True, False]
    assert await joiner.dial(target.node_id, (f"127.0.0.1:{target.port}",))
    assert await member.dial(target.node_id, (f"relay:{url}",))


async def test_dialed_node_learns_each_new_address_and_keeps_its_link(bind, monkeypatch) -> None:
    receive = LinkListener._receive
    origins = ["192.88.99.1:4242"]
    monkeypatch.setattr(
        LinkListener, "_receive", lambda self, incoming, _: receive(self, incoming, origins[-1])
    )
    (a, a_heard) = await bind(1)
    (b, b_heard) = await bind(2)
    a.set_accepted(b.node_id, True)
    b.set_accepted(a.node_id, True)
    assert await a.dial(b.node_id, (f"127.0.0.1:{b.port}",))
    await b_heard.until(lambda: a.node_id in b_heard.up)
    monkeypatch.setattr(b, "path", lambda _: PathInfo(True, origins[0], 1))
    for address in ("192.88.99.7:4242", "192.88.99.8:4242"):
        origins.append(address)
        await b.probe_public_address()
        await eventually(lambda: b.my_addresses()[:-1] == (origins[-1],), f"b announces only {address}")
    assert not a_heard.closed and not b_heard.closed


@pytest.mark.parametrize(
    ("source", "payload", "is_batch"),
    [
        pytest.param((2).to_bytes(32, "little"), bytes(100), False, id="source that is no key"),
        pytest.param(None, b"", False, id="no header"),
        pytest.param(None, bytes(2), True, id="half a header"),
        pytest.param(None, bytes(70_000), False, id="too long"),
    ],
)
async def test_malformed_message_of_one_hop_leaves_the_others_working(
    relays, bind, source: bytes | None, payload: bytes, is_batch: bool
) -> None:
    url = next(iter(relays))
    (a, _) = await bind(1)
    (b, _) = await bind(2)
    assert await a.use_relay(url) and await b.use_relay(url)
    sessions = a._relays._loopback._clients
    session = sessions[a.node_id]
    a.deliver_forwarded(NodeId(source or SecretKey(bytes(32)).public), payload, is_batch)
    assert await a.dial(b.node_id, ())
    assert sessions.get(a.node_id) is session, "iroh has kept its connection to the loopback relay"
