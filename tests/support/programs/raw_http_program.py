"""An HTTP program without a framework, which shows exactly what a proxy does to requests and responses.

`/response/NAME` sends the bytes of `RESPONSES[NAME]`. Any other target describes its request in JSON, and
`/early` does so after the first bytes of the body. It is deployed alone, so it imports nothing of ours.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import os
import socketserver
import threading
from collections.abc import Iterator

PAGE = b"<html><body>Hello</body></html>"
LARGE = bytes(range(256)) * 4096
END_OF_CHUNKS = b"0\r\n\r\n"
CHUNKED = "Transfer-Encoding: chunked"
HTML = "Content-Type: text/html"
UPGRADE = ("Connection: Upgrade", "Upgrade: websocket")


def encode_head(start_line: str, *headers: str) -> bytes:
    return "\r\n".join((start_line, *headers, "", "")).encode("latin-1")


def encode_chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


def respond(*headers: str, status: str = "200 OK", body: bytes = PAGE) -> bytes:
    return encode_head(f"HTTP/1.1 {status}", *headers, f"Content-Length: {len(body)}") + body


def begin(*headers: str, status: str = "200 OK") -> bytes:
    return encode_head(f"HTTP/1.1 {status}", *headers)


RESPONSES = {
    "page": respond(HTML),
    "untyped": respond(),
    "untyped-large": respond(body=LARGE),
    "untyped-chunked": begin(CHUNKED) + encode_chunk(PAGE) + END_OF_CHUNKS,
    "untyped-error": respond(status="404 Not Found"),
    "empty": respond(body=b""),
    "empty-type": respond("Content-Type: "),
    "chunked": begin(HTML, CHUNKED) + encode_chunk(PAGE) * 3 + END_OF_CHUNKS,
    "chunked-large": begin(HTML, CHUNKED) + encode_chunk(LARGE) + END_OF_CHUNKS,
    "until-close": encode_head("HTTP/1.0 200 OK", HTML) + PAGE,
    "trailer": begin(HTML, CHUNKED, "Trailer: X-Sum") + encode_chunk(LARGE) + b"0\r\nX-Sum: 1\r\n\r\n",
    "head": begin(HTML, "Content-Length: 5000"),
    "head-without-length": begin(HTML),
    "no-content": begin(status="204 No Content"),
    "not-modified": begin('ETag: "a"', "Cache-Control: max-age=60", status="304 Not Modified"),
    "range": respond(HTML, "Content-Range: bytes 0-30/99", status="206 Partial Content"),
    "redirect": respond("Location: http://example.org/a%20b?c", status="302 Found", body=b""),
    "login": respond(HTML, 'WWW-Authenticate: Basic realm="a"', status="401 Unauthorized"),
    "unavailable": respond(HTML, "Retry-After: 5", status="503 Service Unavailable"),
    "own-reason": respond(HTML, status="299 Quite Good"),
    "cookies": respond(HTML, "Set-Cookie: a=1; Path=/; HttpOnly", "Set-Cookie: b=2; Domain=example.org"),
    "repeated-header": respond(HTML, "Vary: Accept", "Vary: Cookie"),
    "utf-8-header": respond(HTML, "Content-Disposition: attachment; filename=\xc3\xa4.txt"),
    "latin-1-header": respond(HTML, "Content-Disposition: attachment; filename=\xe4.txt"),
    "latin-1-header-large": respond(HTML, "Content-Disposition: attachment; filename=\xe4.txt", body=LARGE),
    "long-header": respond(HTML, "Content-Security-Policy: " + "a" * 30_000),
    "underscore-header": respond(HTML, "X_Name: 1"),
    "hop-by-hop": respond(HTML, "Connection: X-Hop", "X-Hop: 1", "Keep-Alive: timeout=5"),
    "own-server": respond(HTML, "Server: mine", "Date: Mon, 01 Jan 2024 00:00:00 GMT"),
    "cached": respond(HTML, "Cache-Control: max-age=60"),
    "cached-image": respond("Content-Type: image/png", "Cache-Control: max-age=60"),
    "compressed": respond(HTML, "Content-Encoding: gzip", body=gzip.compress(PAGE, mtime=0)),
    "early-hints": begin("Link: </a.css>; rel=preload", status="103 Early Hints") + respond(HTML),
    "truncated": begin(HTML, CHUNKED) + encode_chunk(LARGE),
    "length-and-chunks": begin(HTML, CHUNKED, "Content-Length: 3") + encode_chunk(PAGE) + END_OF_CHUNKS,
    "bare-line-feeds": b"HTTP/1.1 200 OK\nContent-Type: text/html\nContent-Length: 2\n\nhi",
    "endless-events": begin("Content-Type: text/event-stream", CHUNKED) + encode_chunk(b"data: 1\n\n"),
    "endless-untyped": begin(CHUNKED) + encode_chunk(b"first line\n"),
    "endless-websocket": begin(*UPGRADE, status="101 Switching Protocols") + b"\x81\x02hi",
}
CLOSING = ("until-close", "truncated", "length-and-chunks", "bare-line-feeds")
"""The responses after which the program closes its connection."""


def read_fields(stream: io.BufferedIOBase) -> dict[str, list[str]]:
    """Read headers or trailers, and return their values by lowercase name."""
    fields: dict[str, list[str]] = {}
    while line := stream.readline().rstrip(b"\r\n"):
        name, _, value = line.decode("latin-1").partition(":")
        fields.setdefault(name.lower(), []).append(value.strip(" \t"))
    return fields


def read_chunks(stream: io.BufferedIOBase) -> bytes:
    """Read a chunked body up to its trailers. Raises `ValueError` if it is truncated."""
    body = b""
    while size_bytes := int(stream.readline().partition(b";")[0], 16):
        body += stream.read(size_bytes)
        stream.readline()
    return body


def describe_body(body: bytes) -> str:
    return f"{len(body)} bytes, {hashlib.sha256(body).hexdigest()[:16]}"


class RawRequestHandler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while line := self.rfile.readline().decode("latin-1").strip():
            headers = read_fields(self.rfile)
            target = line.split(" ")[1]
            facts = {f"request header {name}": values for name, values in headers.items()}
            facts["request line"] = [line]
            if target == "/early":
                self.rfile.read(1)
            elif "transfer-encoding" in headers:
                facts["request body"] = [describe_body(read_chunks(self.rfile))]
                facts["request trailers"] = list(read_fields(self.rfile))
            else:
                length = int(headers.get("content-length", ["0"])[0])
                facts["request body"] = [describe_body(self.rfile.read(length))]
            name = target.removeprefix("/response/")
            report = respond("Content-Type: application/json", "X-Report: 1", body=json.dumps(facts).encode())
            self.wfile.write(RESPONSES.get(name, report))
            if target == "/early" or name.startswith("endless-"):
                self.rfile.read()
            if name in CLOSING or headers.get("connection") == ["close"]:
                return


@contextlib.contextmanager
def serve_in_thread() -> Iterator[int]:
    """Serve on loopback, and yield the port."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), RawRequestHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


if __name__ == "__main__":
    address = (os.environ["HOST"], int(os.environ["PORT"]))
    socketserver.ThreadingTCPServer(address, RawRequestHandler).serve_forever()
