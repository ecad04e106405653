"""The LAN gateway: what an access token grants, and what the program then receives."""

from __future__ import annotations

import asyncio
import re
import socket
from base64 import b64encode
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest

from colla.gateway.interface import ResolvedService, TokenCaller, UpstreamLocation
from colla.gateway.lan import LAN_ADDRESS, LanGateway
from colla.gateway.listener import ListenerConfig
from colla.gateway.sign_in_pages import TOKEN_PATH
from colla.gateway.token_auth import TokenHolder
from colla.gateway.token_sessions import create_session
from colla.gateway.tunnels import SocketStream

ON_LAN = "127.0.0.2"
HOLDERS = {
    "sesame": TokenHolder("<phone>", "circle", (b"wiki",), 1e10),
    "all": TokenHolder("all", "circle", (), 1e10),
}
BASIC = "Basic " + b64encode(b"me:sesame").decode()


async def mirror(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    head = await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(head), head))
    writer.close()


@pytest.fixture
async def lan() -> AsyncIterator[Any]:
    program = await asyncio.start_server(mirror, ON_LAN, 0)

    async def tunnel(*_: object) -> SocketStream:
        return SocketStream(*await asyncio.open_connection(*program.sockets[0].getsockname()))

    opened = {b"wiki": "wiki", b"diary": "diary"}
    node: Any = SimpleNamespace(
        locate=lambda name: ResolvedService(
            name.encode(), name, "circle", (UpstreamLocation(b"r", b"n", "attic", 0),)
        ),
        open=tunnel,
        find_holder=HOLDERS.get,
        make_caller=lambda *_: TokenCaller(b"proof"),
        list_accessible_services=lambda: opened,
        session_key=bytes(32),
    )
    with socket.create_server((ON_LAN, 0)) as free:
        port = free.getsockname()[1]
    gateway = LanGateway(node, node, Random(0), ListenerConfig(LAN_ADDRESS, port, public_only=True), node)
    await gateway.open([ON_LAN])
    urls = gateway.ports.list_service_urls(HOLDERS["all"], ON_LAN) | {"front": f"http://{ON_LAN}:{port}"}
    cookie = f"colla-token-{port}={create_session(node.session_key, b'sesame')}"
    yield SimpleNamespace(gateway=gateway, opened=opened, cookie=cookie, **urls)
    await gateway.close()
    program.close()


async def send_request(url: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    async with (
        aiohttp.TCPConnector(local_addr=(ON_LAN, 0)) as here,
        aiohttp.request(method, url, headers=sent, allow_redirects=False, connector=here) as answer,
    ):
        return answer.status, f"{answer.headers}{await answer.text()}"


async def test_services_outside_the_token_are_not_disclosed(lan: Any) -> None:
    for url in (lan.front, lan.wiki):
        for headers in (
            {},
            {"Accept": "text/html"},
            {"Authorization": "Basic é"},
            {"Cookie": lan.cookie + "x"},
        ):
            status, text = await send_request(url, **headers)
            assert status in (401, 403) and "wiki" not in text and "circle" not in text
    _, listed = await send_request(lan.front, Cookie=lan.cookie)
    assert lan.wiki in listed and "diary" not in listed and "<phone>" not in listed
    assert (await send_request(lan.diary, Cookie=lan.cookie))[0] == 401
    status, text = await send_request(lan.front, Host="colla.local")
    assert status == 307 and lan.front in text


async def test_token_is_stripped_but_app_credentials_are_kept(lan: Any) -> None:
    status, seen = await send_request(lan.wiki, "PUT", Authorization=BASIC)
    assert status == 200 and "Authorization" not in seen
    _, seen = await send_request(
        lan.wiki, Cookie=f"own=1;{lan.cookie}; colla-token-1=sesame", Authorization="Bearer own"
    )
    assert "own=1" in seen and "Bearer own" in seen and "sesame" not in seen


async def test_cross_service_requests_are_rejected(lan: Any) -> None:
    own = lan.wiki.rstrip("/")
    other = lan.diary.rstrip("/")
    status, seen = await send_request(own, "POST", Cookie=lan.cookie, Origin=own)
    assert status == 200 and "Cross-Origin-Resource-Policy" in seen and "frame-ancestors" in seen
    for url, method, headers in (
        (own, "POST", {}),
        (own, "POST", {"Origin": "null"}),
        (own, "POST", {"Origin": other, "Authorization": BASIC}),
        (own, "GET", {"Origin": other}),
        (own, "GET", {"Upgrade": "websocket", "Connection": "Upgrade"}),
        (own + TOKEN_PATH, "POST", {"Origin": other}),
    ):
        assert "cross_site_request" in (await send_request(url, method, Cookie=lan.cookie, **headers))[1]


async def test_token_from_outside_the_lan_needs_https(lan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (
        "outside_lan" in (await send_request(lan.wiki, Authorization=BASIC, X_Forwarded_For="192.88.99.1"))[1]
    )
    assert (await send_request(lan.wiki, Authorization=BASIC, X_Forwarded_Proto="https"))[0] == 200
    monkeypatch.setattr("aiohttp.web.BaseRequest.remote", "192.88.99.1")
    for headers in ({}, {"X_Forwarded_Proto": "https"}):
        assert "outside_lan" in (await send_request(lan.wiki, Authorization=BASIC, **headers))[1]
        assert "wiki" not in (await send_request(lan.front, Authorization=BASIC, **headers))[1]


async def test_ports_track_tokens_and_addresses(lan: Any) -> None:
    del lan.opened[b"diary"]
    for ips, shut in (([ON_LAN], lan.diary), ([], lan.wiki), ([], lan.front)):
        await lan.gateway.reconcile(ips)
        with pytest.raises(aiohttp.ClientConnectorError):
            await send_request(shut)
    await lan.gateway.reconcile([ON_LAN])
    assert (await send_request(lan.front, Cookie=lan.cookie))[0] == 200


async def log_in(lan: Any, password: str) -> str:
    """Submit the login form, and return the value of the cookie that it sets, or ""."""
    options: Any = {
        "headers": {"Origin": lan.front},
        "data": {"password": password},
        "allow_redirects": False,
    }
    async with aiohttp.request("POST", lan.front + TOKEN_PATH, **options) as answer:
        return "".join(cookie.value for cookie in answer.cookies.values())


async def test_the_cookie_is_a_session_and_not_the_token(lan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    session = await log_in(lan, "sesame")
    name = lan.cookie.partition("=")[0]
    cookie = f"{name}={session}"
    assert (await send_request(lan.wiki, Cookie=f"{name}=sesame"))[0] == 401
    assert session and "sesame" not in session
    assert (await send_request(lan.wiki, Cookie=cookie))[0] == 200
    assert (await send_request(lan.diary, Cookie=cookie))[0] == 401
    assert (await send_request(lan.wiki, Cookie=cookie[:-8]))[0] == 401
    as_password = "Basic " + b64encode(f"me:{session}".encode()).decode()
    assert (await send_request(lan.wiki, Authorization=as_password))[0] == 401
    assert await log_in(lan, session) == ""
    monkeypatch.delitem(HOLDERS, "sesame")
    assert (await send_request(lan.wiki, Cookie=cookie))[0] == 401


async def test_a_port_never_passes_to_another_service(lan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("colla.gateway.lan.preferred_port", lambda _: urlsplit(lan.wiki).port)
    del lan.opened[b"wiki"]
    await lan.gateway.reconcile([ON_LAN])
    lan.opened[b"impostor"] = "impostor"
    await lan.gateway.reconcile([ON_LAN])
    lan.opened[b"wiki"] = "wiki"
    await lan.gateway.reconcile([ON_LAN])
    urls = lan.gateway.ports.list_service_urls(HOLDERS["all"], ON_LAN)
    assert urls["wiki"] == lan.wiki != urls["impostor"]


async def test_carrier_grade_nat_counts_as_a_vpn_only_at_a_named_address(
    lan: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lan.gateway.reconcile([ON_LAN], ["127.0.0.3"])
    in_vpn = lan.gateway.ports.list_service_urls(HOLDERS["all"], "127.0.0.3")["wiki"]
    monkeypatch.setattr("aiohttp.web.BaseRequest.remote", "100.64.0.9")
    assert "outside_lan" in (await send_request(lan.wiki, Authorization=BASIC))[1]
    assert (await send_request(in_vpn, X_Colla_Access_Token="sesame"))[0] == 200
    assert in_vpn in (await send_request(lan.front.replace(ON_LAN, "127.0.0.3"), Authorization=BASIC))[1]
    monkeypatch.setattr("aiohttp.web.BaseRequest.remote", "192.88.99.1")
    assert "outside_lan" in (await send_request(in_vpn, Authorization=BASIC))[1]


async def test_a_link_does_not_replace_a_session_unasked(lan: Any) -> None:
    async def follow_link(password: str, cookie: str) -> aiohttp.ClientResponse:
        form = (await send_request(lan.front + TOKEN_PATH, Cookie=cookie))[1]
        fields = {"password": password, "confirmed": re.findall(r'data-link="(\w*)"', form)[0]}
        options: Any = {"data": fields, "headers": {"Origin": lan.front}, "allow_redirects": False}
        async with aiohttp.request("POST", lan.front + TOKEN_PATH, **options) as response:
            return response

    cookie = (await follow_link("sesame", "")).headers["Set-Cookie"].partition(";")[0]
    assert "Set-Cookie" not in (await follow_link("all", cookie)).headers
