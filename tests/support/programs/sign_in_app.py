"""An app that shows who is signed in, by header and by OpenID Connect, and echoes one WebSocket message."""

from __future__ import annotations

import base64
import hashlib
import http.server
import json
import os
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit
from urllib.request import Request, urlopen

WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


def fetch_json(url: str, form: dict[str, str] | None = None, bearer: str = "") -> Any:
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    with urlopen(Request(url, urlencode(form).encode() if form else None, headers)) as response:
        return json.load(response)


class SignInAppHandler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        target = urlsplit(self.path)
        if target.path == "/socket":
            self.echo_message()
        elif target.path in ("/login", "/callback"):
            self.sign_in(parse_qs(target.query).get("code", [""])[0])
        elif target.path == "/photo.jpg":
            self.respond(
                200, "private photo", {"Content-Type": "image/jpeg", "Cache-Control": "public, max-age=60"}
            )
        else:
            self.respond(200, f"Hello {self.headers['Remote-User']} at {self.headers['X-Forwarded-For']}")

    def respond(self, status: int, text: str, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {
            "Content-Type": "text/html",
            "Content-Length": str(len(text)),
            **(headers or {}),
        }.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def sign_in(self, code: str) -> None:
        provider = fetch_json(f"{os.environ['COLLA_OIDC_URL']}/.well-known/openid-configuration")
        origin = f"{self.headers['X-Forwarded-Proto']}://{self.headers['Host']}"
        client = {"client_id": "colla", "redirect_uri": f"{origin}/callback"}
        if not code:
            query = urlencode(client | {"response_type": "code", "scope": "openid profile"})
            self.respond(303, "", {"Location": f"{provider['authorization_endpoint']}?{query}"})
            return
        secret = os.environ["OIDC_CLIENT_SECRET"]
        form = client | {"grant_type": "authorization_code", "code": code, "client_secret": secret}
        token = fetch_json(provider["token_endpoint"], form)["access_token"]
        user = fetch_json(provider["userinfo_endpoint"], bearer=token)["preferred_username"]
        self.respond(200, f"OpenID Connect says {user}")

    def echo_message(self) -> None:
        key = self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        self.send_header(
            "Sec-WebSocket-Accept", base64.b64encode(hashlib.sha1(key.encode()).digest()).decode()
        )
        self.end_headers()
        length = self.rfile.read(2)[1] & 0x7F
        mask = self.rfile.read(4)
        message = bytes(byte ^ mask[at % 4] for at, byte in enumerate(self.rfile.read(length)))
        reply = message + f" from {self.headers['Remote-User']}".encode()
        self.wfile.write(bytes((0x81, len(reply))) + reply)
        self.close_connection = True


if __name__ == "__main__":
    address = (os.environ["HOST"], int(os.environ["PORT"]))
    http.server.ThreadingHTTPServer(address, SignInAppHandler).serve_forever()
