"""What the real Caddy passes to the node from an HTTP/2 client."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
from pathlib import Path

import pytest
from internet import SEARCH_PATH

from colla.node.domains import caddy
from colla.node.domains.probes import PROBE_HOST

PROGRAM = shutil.which("caddy", path=SEARCH_PATH)
HEADERS_FRAME, SETTINGS_FRAME, GOAWAY_FRAME = 1, 4, 7
END_STREAM_AND_HEADERS = 5
pytestmark = [pytest.mark.extended, pytest.mark.skipif(not PROGRAM, reason="Caddy is not installed")]


def make_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


async def request_with_repeated_header(address: tuple[str, int], count: int) -> None:
    """Send a GET with `count` copies of a header of 3,967 bytes, and wait for the outcome (RFC 7541)."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    reader, writer = await asyncio.open_connection(*address, ssl=context, server_hostname=PROBE_HOST)
    get, stored, repeated = b"\x82\x87\x84\x01\x05a.org", b"\x40\x01x\x7f\x80\x1e" + b"a" * 3967, b"\xbe"
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + make_frame(SETTINGS_FRAME, 0, 0, b""))
    writer.write(make_frame(HEADERS_FRAME, END_STREAM_AND_HEADERS, 1, get + stored + repeated * (count - 1)))
    while (head := await reader.readexactly(9))[3] not in (HEADERS_FRAME, GOAWAY_FRAME):
        await reader.readexactly(int.from_bytes(head[:3]))
    writer.transport.abort()


@pytest.mark.parametrize(
    ("count", "limit_bytes", "is_passed"),
    [(4, caddy.HEADER_BYTES_MAX, True), (120, caddy.HEADER_BYTES_MAX, False), (120, 1 << 20, True)],
    ids=["large", "attack", "attack-with-caddys-default"],
)
async def test_compressed_headers_do_not_expand_in_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, limit_bytes: int, is_passed: bool
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append((await reader.readuntil(b"\r\n\r\n")).count(b"\r\nX: a"))
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    monkeypatch.setattr(caddy, "HEADER_BYTES_MAX", limit_bytes)
    received, process = [], caddy.CaddyProcess(tmp_path / "run")
    with socket.create_server(("127.0.0.1", 0)) as plain, socket.create_server(("127.0.0.1", 0)) as secure:
        try:
            async with await asyncio.start_unix_server(
                respond, sock=process.listen_for_requests(), limit=1 << 20
            ):
                await process.start(await caddy.check_caddy(Path(PROGRAM)), [plain, secure], [])
                await request_with_repeated_header(secure.getsockname(), count)
        finally:
            await process.close()
    assert received == ([count] if is_passed else [])
