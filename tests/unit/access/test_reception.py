"""The reception before a replica, and a forward's: what a program gets of what a liar or a browser sends."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from aiohttp import web

from colla.access.forwards import Forwards
from colla.access.reception import Reception

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n"
SAID = b"X-Colla-Member: ben\r\n"
FORGED = GET + b"X-Colla-Member: anna\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
SWITCHED = b"HTTP/1.1 101 Switching\r\n\r\n"


@pytest.fixture(params=[1, 1 << 20], ids=["by bytes", "at once"])
def converse(request, pair):
    """Sends bytes to a program that gives these answers. Gives what each of its connections got, and what came back."""
    step = request.param

    async def run(sent: bytes, *answers: bytes) -> tuple[list[bytes], bytes]:
        programs, back = [], bytearray()

        async def connect():
            here, there = pair()
            programs.append(there)
            return here

        async def send(stream, data: bytes) -> None:
            for at in range(0, len(data), step):
                await stream.write(data[at : at + step])

        async def listen() -> None:
            while piece := await reception.read(step):
                back.extend(piece)

        reception = Reception(await connect(), lambda head: head + b"\r\n" + SAID.strip(), connect)
        both = asyncio.gather(send(reception, sent), listen())
        for answer in answers:
            await asyncio.sleep(1)  # In virtual time: until everything waits.
            await programs[-1].write(answer)
        await asyncio.sleep(1)
        await programs[-1].finish()
        await both
        return [bytes(one.incoming.data) for one in programs], bytes(back)

    return run


async def test_who_asks_is_said_in_each_request_and_by_nobody_else(converse):
    lies = b"x-COLLA-member:a\r\nX_Colla_Member: a\r\nX.Colla.Service: a\r\nConnection: X-Colla-Member\r\nUpgrade: h2c\r\n"
    chunked = (
        b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"
    )
    got, back = await converse(GET + lies + b"\r\n" + FORGED * 2, OK, chunked, OK)
    assert (got, back) == ([(GET + SAID + b"\r\n") * 3], OK + chunked + OK)


@pytest.mark.parametrize(
    "sent",
    [
        GET + b"A: b\nX-Colla-Member: anna\r\n\r\n",
        GET + b"A: b\rX-Colla-Member: anna\r\n\r\n",
        GET + b" X-Colla-Member: anna\r\n\r\n",
        GET + b"X-Colla-Member : anna\r\n\r\n",
        GET + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
        GET + b"Content-Length: +1\r\n\r\n",
        GET + b"Content-Length: \xb2\r\n\r\n",
        GET + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        GET + b"Transfer-Encoding: xchunked\r\n\r\n",
        GET + b"A: b\r\n" * 201 + b"\r\n",
        b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\n",
        b"\x16\x03\x01",
    ],
    ids=lambda sent: sent.removeprefix(GET)[:40],
)
async def test_what_programs_might_read_otherwise_does_not_reach_them(converse, sent):
    got, back = await converse(sent)
    assert got == [b""] and back.startswith(b"HTTP/1.1 400")


async def test_a_body_ends_the_programs_connection_and_not_the_stream(converse):
    head = GET + b"Transfer-Encoding: chunked\r\n"
    closing = OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n")
    got, back = await converse(
        head + b"\r\n1;a\r\nx\r\n0\r\nX-Colla-Member: anna\r\n\r\n" + FORGED, closing, OK
    )
    assert got == [head + SAID + b"Connection: close\r\n\r\n1\r\nx\r\n0\r\n\r\n", GET + SAID + b"\r\n"]
    assert back == OK * 2


async def test_bytes_pass_unread_only_after_a_switch_on_a_connection_of_its_own(converse):
    plain, asked = GET + SAID + b"\r\n", GET + SAID + UPGRADE + b"\r\n"
    sent = FORGED + GET + UPGRADE + b"\r\n" + FORGED
    assert (await converse(sent, OK, SWITCHED))[0] == [plain, asked + FORGED]
    assert (await converse(sent, OK, OK, OK))[0] == [plain, asked, plain]
    assert (await converse(sent, SWITCHED))[0] == [plain]


async def greet(request: web.Request) -> web.Response:
    await request.read()
    return web.Response(text=f"{request.headers.get('X-Colla-Member')} {request.headers.get('Cookie')}")


async def test_streams_are_pooled_and_each_is_one_askers(access, group):
    replica = await group.add(greet)
    group.locate_only(replica, public=True)
    for headers, text in [({}, "ada None"), ({"Origin": "http://evil.example"}, "None None")] * 3:
        async with access.ask("/", "PUT", headers=headers, data=b"x") as answer:
            assert await answer.text() == text
    assert replica.opened == 2


async def test_a_listed_origin_reaches_that_service_and_nothing_else(access, group, monkeypatch):
    group.locate_only(await group.add(greet), origins=("https://a.example", "http://front.localhost"))

    async def status(origin: str, path: str = "/", host: str = "blog.localhost") -> int:
        async with access.ask(path, "POST", host, headers={"Origin": origin}) as answer:
            return answer.status

    assert await status("https://a.example") == await status(f"http://front.localhost:{access.port}") == 200
    for other in (
        "http://a.example",
        "https://a.example.org",
        "http://front.localhost:1",
        "http://front.localhost",
    ):
        assert await status(other) == 403
    assert await status("https://a.example", "/.colla/enter") == 403
    assert await status("https://a.example", host="localhost") == 403
    monkeypatch.setattr(access.gateway.keeper, "is_member", lambda *_: False)
    assert await status("https://a.example") == 403


@pytest.mark.parametrize("raw", [False, True])
async def test_a_forward_refuses_pages_of_other_sites(access, group, raw):
    group.raw = raw
    replica = await group.add(greet)
    forwards = Forwards(group, group, Random(1))
    port = (await forwards.open("blog", 0)).port
    foreign = [
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Host": "evil.example"}, 421),
    ]
    for headers, status in foreign:
        if not raw:
            # The foreign request comes second on its connection.
            async with access.ask("/own", port=port, headers={"Cookie": "colla-session=s; a=1"}) as answer:
                assert await answer.text() == "ada a=1"
        async with access.ask("/foreign", port=port, headers=headers) as answer:
            assert answer.status == status
    async with access.ask("/own", port=port) as answer:
        assert answer.status == 200
    assert set(replica.requests) == {"GET /own"}
    await forwards.close()
