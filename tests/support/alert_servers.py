"""A real SMTP server and a webhook receiver on loopback, for tests of alerts."""

from __future__ import annotations

import asyncio
import contextlib
import email
import email.policy
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web
from aiosmtpd.smtp import SMTP


@dataclass
class AlertServers:
    """What the servers have received. Each message is (subject or title, text).

    The webhook responds to `/status/N` with that status, and redirects `/redirect` to `/hook`, or as its
    parameters `status` and `to` say.
    """

    smtp_port: int = 0
    http_port: int = 0
    mails: list[tuple[str, str]] = field(default_factory=list)
    hooks: list[tuple[str, str]] = field(default_factory=list)
    requests: list[web.Request] = field(default_factory=list)

    @property
    def mail_url(self) -> str:
        return f"mailto://127.0.0.1:{self.smtp_port}?from=colla@example.org&to=anna@example.org&format=text"

    def make_http_url(self, path: str = "hook", scheme: str = "http") -> str:
        return f"{scheme}://127.0.0.1:{self.http_port}/{path}"

    async def handle_DATA(self, server: SMTP, session: Any, envelope: Any) -> str:
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        self.mails.append((message["Subject"], message.get_body().get_content().replace("\r\n", "\n")))
        return "250 OK"

    async def handle_request(self, request: web.Request) -> web.Response:
        self.requests.append(request)
        if request.path.startswith("/status/"):
            return web.Response(status=int(request.path.split("/")[2]), text=str(request.url))
        if request.path == "/redirect":
            status, target = int(request.query.get("status", 302)), request.query.get("to", "/hook")
            return web.Response(status=status, headers={"Location": target})
        if request.method == "POST":
            body = await request.json()
            self.hooks.append((body["title"], body["message"]))
        return web.json_response({})


@contextlib.asynccontextmanager
async def serve_alerts() -> AsyncIterator[AlertServers]:
    """Run both servers on free ports."""
    servers, loop = AlertServers(), asyncio.get_running_loop()
    runner = web.ServerRunner(web.Server(servers.handle_request))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        async with await loop.create_server(lambda: SMTP(servers, hostname="test"), "127.0.0.1", 0) as smtp:
            servers.http_port, servers.smtp_port = runner.addresses[0][1], smtp.sockets[0].getsockname()[1]
            yield servers
    finally:
        await runner.cleanup()
