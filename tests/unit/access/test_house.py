"""Who gets through a gateway with a pass, and what the program then sees."""

from __future__ import annotations

import asyncio
import socket
from base64 import b64encode
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from colla.access.gateway import Door
from colla.access.house import HOME, PASS_PATH, Holder, HouseGateway
from colla.access.interface import ForPass, Located, ReplicaLocation
from colla.access.tunnels import SocketStream

AT_HOME = "127.0.0.2"
HOLDERS = {"sesame": Holder("<phone>", "circle", (b"wiki",), 1e10), "all": Holder("all", "circle", (), 1e10)}
BASIC = "Basic " + b64encode(b"me:sesame").decode()


async def mirror(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    head = await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(head), head))
    writer.close()


@pytest.fixture
async def house() -> AsyncIterator[Any]:
    program = await asyncio.start_server(mirror, AT_HOME, 0)

    async def tunnel(*_: object) -> SocketStream:
        return SocketStream(*await asyncio.open_connection(*program.sockets[0].getsockname()))

    opened = {b"wiki": "wiki", b"diary": "diary"}
    node: Any = SimpleNamespace(
        locate=lambda name: Located(
            name.encode(), name, "circle", (ReplicaLocation(b"r", b"n", "attic", 0),)
        ),
        open=tunnel,
        holder=HOLDERS.get,
        showing=lambda *_: ForPass(b"proof"),
        opened=lambda: opened,
    )
    with socket.create_server((AT_HOME, 0)) as free:
        port = free.getsockname()[1]
    gateway = HouseGateway(node, node, Random(0), Door(HOME, port, public_only=True), node)
    await gateway.open([AT_HOME])
    urls = gateway.addresses(HOLDERS["all"], AT_HOME) | {"front": f"http://{AT_HOME}:{port}"}
    yield SimpleNamespace(gateway=gateway, opened=opened, cookie=f"colla-pass-{port}=sesame", **urls)
    await gateway.close()
    program.close()


async def ask(url: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    async with (
        aiohttp.TCPConnector(local_addr=(AT_HOME, 0)) as here,
        aiohttp.request(method, url, headers=sent, allow_redirects=False, connector=here) as answer,
    ):
        return answer.status, f"{answer.headers}{await answer.text()}"


async def test_nothing_is_named_that_a_pass_does_not_open(house: Any) -> None:
    for url in (house.front, house.wiki):
        for headers in (
            {},
            {"Accept": "text/html"},
            {"Authorization": "Basic é"},
            {"Cookie": house.cookie + "x"},
        ):
            status, text = await ask(url, **headers)
            assert status in (401, 403) and "wiki" not in text and "circle" not in text
    _, listed = await ask(house.front, Cookie=house.cookie)
    assert house.wiki in listed and "diary" not in listed and "<phone>" not in listed
    assert (await ask(house.diary, Cookie=house.cookie))[0] == 401
    status, text = await ask(house.front, Host="colla.local")
    assert status == 307 and house.front in text


async def test_a_program_sees_its_own_cookies_and_logins_and_no_pass(house: Any) -> None:
    status, seen = await ask(house.wiki, "PUT", Authorization=BASIC)
    assert status == 200 and "Authorization" not in seen
    _, seen = await ask(
        house.wiki, Cookie=f"own=1;{house.cookie}; colla-pass-1=sesame", Authorization="Bearer own"
    )
    assert "own=1" in seen and "Bearer own" in seen and "sesame" not in seen


async def test_the_page_of_another_service_gets_nothing(house: Any) -> None:
    own, other = house.wiki.rstrip("/"), house.diary.rstrip("/")
    status, seen = await ask(own, "POST", Cookie=house.cookie, Origin=own)
    assert status == 200 and "Cross-Origin-Resource-Policy" in seen and "frame-ancestors" in seen
    for url, method, headers in (
        (own, "POST", {}),
        (own, "POST", {"Origin": "null"}),
        (own, "POST", {"Origin": other, "Authorization": BASIC}),
        (own, "GET", {"Origin": other}),
        (own, "GET", {"Upgrade": "websocket", "Connection": "Upgrade"}),
        (own + PASS_PATH, "POST", {"Origin": other}),
    ):
        assert "cross_site_request" in (await ask(url, method, Cookie=house.cookie, **headers))[1]


async def test_from_outside_a_pass_counts_by_https_only(house: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "outside_lan" in (await ask(house.wiki, Authorization=BASIC, X_Forwarded_For="192.88.99.1"))[1]
    assert (await ask(house.wiki, Authorization=BASIC, X_Forwarded_Proto="https"))[0] == 200
    monkeypatch.setattr("aiohttp.web.BaseRequest.remote", "192.88.99.1")
    for headers in ({}, {"X_Forwarded_Proto": "https"}):
        assert "outside_lan" in (await ask(house.wiki, Authorization=BASIC, **headers))[1]
        assert "wiki" not in (await ask(house.front, Authorization=BASIC, **headers))[1]


async def test_ports_follow_passes_and_addresses(house: Any) -> None:
    del house.opened[b"diary"]
    for ips, shut in (([AT_HOME], house.diary), ([], house.wiki), ([], house.front)):
        await house.gateway.tend(ips)
        with pytest.raises(aiohttp.ClientConnectorError):
            await ask(shut)
    await house.gateway.tend([AT_HOME])
    assert (await ask(house.front, Cookie=house.cookie))[0] == 200
