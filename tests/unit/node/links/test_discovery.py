"""Peer discovery by multicast DNS on loopback, and behavior without multicast."""

from __future__ import annotations

import asyncio

import pytest

from colla.model.ids import GroupId, NodeId
from colla.node.links import discovery as discovery_module
from colla.node.links.discovery import Discovery, open_whereabouts, seal_whereabouts

GROUP, OTHER_GROUP = GroupId(b"g" * 32), GroupId(b"h" * 32)
A, B, C = (NodeId(bytes([number]) * 32) for number in (1, 2, 3))


class Found:
    def __init__(self) -> None:
        self.nodes: asyncio.Queue[tuple[NodeId, tuple[str, ...]]] = asyncio.Queue()

    def __call__(self, node_id: NodeId, addresses: tuple[str, ...]) -> None:
        self.nodes.put_nowait((node_id, addresses))


async def test_two_nodes_of_one_group_find_each_other_and_no_others() -> None:
    founds = Found(), Found(), Found()
    a = Discovery(GROUP, A, 4101, founds[0], only_ip="127.0.0.1")
    b = Discovery(GROUP, B, 4102, founds[1], only_ip="127.0.0.1")
    c = Discovery(OTHER_GROUP, C, 4103, founds[2], only_ip="127.0.0.1")
    try:
        assert all(await asyncio.gather(c.start(), a.start(), b.start()))
        assert await founds[0].nodes.get() == (B, ("127.0.0.1:4102",))
        assert await founds[1].nodes.get() == (A, ("127.0.0.1:4101",))
        assert await a.refresh()
        assert all(found.nodes.empty() or found.nodes.get_nowait()[0] != C for found in founds)
        assert founds[2].nodes.empty()
    finally:
        await asyncio.gather(a.close(), b.close(), c.close())


async def test_a_network_without_multicast_is_no_error(monkeypatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(101, "Network is unreachable")

    monkeypatch.setattr(discovery_module, "AsyncZeroconf", refuse)
    alone = Discovery(GROUP, A, 4104, Found())
    assert not await alone.start()
    assert not await alone.refresh()
    await alone.close()
    await alone.close()


@pytest.mark.parametrize(
    "sealed",
    [
        b"",
        bytes(100),
        seal_whereabouts(OTHER_GROUP, B, 1, ["127.0.0.1"]),
        seal_whereabouts(GROUP, B, 1, ["127.0.0.1"])[:-1],
        seal_whereabouts(GROUP, NodeId(b"short"), 1, ["127.0.0.1"]),
    ],
    ids=["empty", "noise", "other-group", "cut", "no-node"],
)
def test_strange_announcements_are_ignored(sealed: bytes) -> None:
    assert open_whereabouts(GROUP, sealed) is None


def test_two_announcements_have_nothing_in_common_and_fit() -> None:
    ips = [f"2001:db8::{number}" for number in range(1, 30)]
    first, second = (seal_whereabouts(GROUP, A, 65535, ips) for _ in range(2))
    assert not any(first[at : at + 6] in second for at in range(len(first) - 6))
    assert len(b"sealed=" + first) <= 255
    assert open_whereabouts(GROUP, first) == (A, tuple(f"[{ip}]:65535" for ip in ips[:8]))
