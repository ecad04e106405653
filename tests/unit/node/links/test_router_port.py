"""Port mapping (PCP, NAT-PMP and UPnP) against a fake router on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
from patience import eventually
from routers import Router

from colla.node.links import router_port
from colla.node.links.router_port import Opening, Route, RouterPort

HERE, OUTSIDE, PORT = "127.0.0.1", "192.88.99.1", 4242
WAYS = ("PCP", "NAT-PMP", "UPnP")


@pytest.fixture
def router(monkeypatch: pytest.MonkeyPatch) -> Iterator[Router]:
    with closing(Router(HERE, OUTSIDE, ())) as made:
        at = made.listen(HERE, 0).getsockname()
        quickly = {"TRIES_S": (0.05, 0.1), "LOOK_S": 0.05, "RENEW_S": 0.05, "AGAIN_S": (0.05,), "CLOSE_S": 30}
        near = {"PMP_PORT": at[1], "SEARCH_AT": at, "default_routes": lambda: (Route(HERE, HERE), Route())}
        for name, value in (quickly | near).items():
            monkeypatch.setattr(router_port, name, value)
        monkeypatch.delenv(router_port.SWITCH)
        yield made


@asynccontextmanager
async def kept(protocol: Any = "UDP") -> AsyncIterator[RouterPort]:
    port = RouterPort(PORT, protocol, b"secret")
    port.start()
    try:
        yield port
    finally:
        await port.close()


async def becomes(port: RouterPort, opening: Opening) -> None:
    async def so() -> bool:
        return port.settled and port.opening == opening

    await eventually(so, f"it is {opening}")


@pytest.mark.parametrize("protocol", ["UDP", "TCP"])
@pytest.mark.parametrize("way", WAYS)
async def test_the_same_port_is_opened_and_taken_back(router: Router, way: str, protocol: str) -> None:
    router.words = (way,)
    async with kept(protocol) as port:
        await becomes(port, Opening(f"{OUTSIDE}:{PORT}", way))
        assert router.ports == {(protocol, PORT): (HERE, PORT)}

    async def closed() -> bool:
        return not router.ports

    await eventually(closed, "the port is closed")


async def test_a_router_comes_late_restarts_with_another_address_and_falls_silent(router: Router) -> None:
    async with kept() as port:
        await becomes(port, Opening())
        router.words = ("PCP",)
        await becomes(port, Opening(f"{OUTSIDE}:{PORT}", "PCP"))
        router.ports, router.outside = {}, "192.88.99.7"
        await becomes(port, Opening(f"192.88.99.7:{PORT}", "PCP"))
        router.words = ()
        await becomes(port, Opening())


@pytest.mark.parametrize("way", WAYS)
async def test_a_housemate_keeps_the_port_that_it_has(router: Router, way: str) -> None:
    router.words, router.ports = (way, "old"), {("UDP", PORT): ("10.0.0.9", PORT)}
    async with kept() as port:
        await becomes(port, Opening(f"{OUTSIDE}:{PORT + 1}", way))
    assert router.ports["UDP", PORT] == ("10.0.0.9", PORT)


@pytest.mark.parametrize("way", WAYS[1:])
async def test_an_address_without_a_port_is_a_guess(router: Router, way: str) -> None:
    router.words = ("PCP", way, "shy")
    async with kept() as port:
        await becomes(port, Opening(guess=f"{OUTSIDE}:{PORT}"))


@pytest.mark.parametrize("way", WAYS)
async def test_behind_a_second_router_nothing_is_open(router: Router, way: str) -> None:
    router.words, router.outside = (way,), "100.64.3.4"
    async with kept() as port:
        await becomes(port, Opening(shared="100.64.3.4"))


@pytest.mark.parametrize("lie", ["location", "control"])
async def test_who_answers_sends_this_computer_to_nobody_else(router: Router, lie: str) -> None:
    with closing(Router("127.0.0.2", OUTSIDE, ())) as printer:
        router.words = ("UPnP",)
        setattr(router, lie, printer.location)
        async with kept() as port:
            await becomes(port, Opening())
        assert not printer.heard


@pytest.mark.parametrize("answer", [b"\x02", b"\x02\x81" + bytes(58), b"x" * 60, b"location: http://["])
async def test_nonsense_opens_nothing(router: Router, monkeypatch: pytest.MonkeyPatch, answer: bytes) -> None:
    monkeypatch.setattr(router, "answer", lambda *_: answer)
    async with kept() as port:
        await becomes(port, Opening())


async def test_no_other_test_asks_a_router() -> None:
    async with kept() as port:
        assert not port.asks and await port.asked() == Opening()
