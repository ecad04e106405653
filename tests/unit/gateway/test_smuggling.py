"""A program that ignores request bodies and `Connection: close` never reads a forged identity."""

import asyncio
import contextlib
from random import Random

import pytest
from aiohttp import web

from colla.gateway.identity_proxy import RequestRejectedError, _IdentityLineScanner
from colla.gateway.interface import ANONYMOUS_CALLER

GET = b"GET / HTTP/1.1\r\nHost: blog.localhost\r\n"
FORGED = b"GET /admin HTTP/1.1\r\nX-Colla-Member: anna\r\n\r\n"


def with_body(body: bytes, method: bytes = b"POST") -> bytes:
    return GET.replace(b"GET", method) + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


def with_chunks(*chunks: bytes) -> bytes:
    encoded = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in (*chunks, b""))
    return GET + b"Transfer-Encoding: chunked\r\n\r\n" + encoded


@pytest.fixture
async def received(group) -> bytearray:
    """Start a public program that treats all input as request heads, and return what it receives."""
    data = bytearray()

    async def careless(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        status = b"101 Switching" if b"websocket" in head else b"200 OK"
        data.extend(head)
        writer.write(b"HTTP/1.1 %b\r\nContent-Length: 0\r\n\r\n" % status)
        while more := await reader.read(1 << 20):
            data.extend(more)

    group.locate_only(await group.add_raw(careless), public=True)
    return data


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"POST", b"DELETE"])
async def test_a_request_in_a_body_is_refused(open_access, received, method):
    reader, writer = await (await open_access(public_only=True)).raw(with_body(FORGED, method))
    head = await reader.readuntil(b"\r\n\r\n")
    writer.close()
    assert head.startswith(b"HTTP/1.1 400") and b"forged_identity" in head and not received


@pytest.mark.parametrize("step", [7, 1 << 20])
@pytest.mark.parametrize(
    "sent",
    [
        with_body(FORGED.replace(b"\r\n", b"\n")),
        with_body(b"GET /\r\nA: b\rx_COLLA.member-id: anna\r\n\r\n"),
        with_body(FORGED.replace(b"X-Colla-Member", b" " * 99 + b"X-Colla-Service" + b"\t" * 99)),
        with_body(b"x" * 500 + b"\r\n" + FORGED.replace(b"Member", b"Token-Name")),
        with_chunks(FORGED[:25], FORGED[25:]),
        GET + b"A: b\xc2\x85X-Colla-Member: anna\r\n\r\n",
        GET + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n" + FORGED,
    ],
    ids=["lf", "cr", "padded", "late", "split", "next line", "after upgrade"],
)
async def test_no_line_that_reaches_the_program_is_an_identity_header(group, received, sent, step):
    await send_in_pieces(group, [sent[at : at + step] for at in range(0, len(sent), step)])
    assert b"anna" not in received


async def test_chunk_framing_cannot_start_the_forged_line(group, received):
    sent = with_chunks(b"GET /admin HTTP/1.1\r\nA: b", b"X-Colla-Member: anna\r\n\r\n")
    await send_in_pieces(group, [sent[: sent.index(b"X-Colla")], sent[sent.index(b"X-Colla") :]])
    assert b"/admin" in received and b"anna" not in received


@pytest.mark.parametrize("line", [b"\nX-Colla-Member:", b"\x85x_colla.token-id\r", b"\nU:", b" HTTP/1.1\r"])
def test_a_line_is_found_in_large_pieces_wherever_they_are_cut(line):
    rng = Random(1)

    def scan(*pieces: bytes) -> None:
        scanner = _IdentityLineScanner(b"u" if line == b"\nU:" else b"")
        scanner.forbids_requests = b"HTTP" in line
        for piece in pieces:
            scanner.check(piece)

    before, after = (bytes(rng.choices(b"#0aX-\n ", k=10_000)) + b"#" for _ in range(2))
    scan(before, after)
    for padded in (line, b"".join(bytes([byte]) + b"\0\xa0\t" * rng.randint(0, 9) for byte in line)):
        for cut in range(len(padded) + 1):
            with pytest.raises(RequestRejectedError):
                scan(before + padded[:cut], padded[cut:] + after)
    with pytest.raises(RequestRejectedError):
        scan(before + line[:2], b" " * 10_000, line[2:] + after)


async def send_in_pieces(group, pieces: list[bytes]) -> None:
    location = group.replicas[0].location
    stream = await group.open(location.node, group.service, location.replica, ANONYMOUS_CALLER)
    reading = asyncio.create_task(stream.read(1 << 20))
    with contextlib.suppress(ConnectionResetError):  # A refusal after the response has begun.
        for piece in pieces:
            await stream.write(piece)
    await reading
    await asyncio.sleep(1)  # In virtual time, this waits until all tasks are blocked.
    await stream.abort()


async def test_a_body_may_mention_the_headers(access, group):
    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.read())

    await group.add(echo)
    body = b'curl -H "X-Colla-Member: a"\nX-Colla-Member is set by the node.\nX-Colla-Error: none\n'
    async with access.ask("/", "POST", data=body) as answer:
        assert await answer.read() == body
