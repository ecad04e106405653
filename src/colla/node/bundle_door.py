"""An HTTP server that lets invitees download the colla installer bundle.

The server uses plain HTTP on the TCP port with the same number as the node's UDP port. The port is open, and
mapped on the router, only while this node has a bundle and an invite is open. The invite must have been
created here, unless this node admits new members and is reachable. An invite's install command therefore
works even if the inviter is offline or behind NAT.

Invariants: only this node's own bundle is sent, and only to a client that requests the path of an open
invite. Other clients receive no bytes at all. The path reveals nothing about the join token, because it
appears on the `wget` command line.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from colla.client.bundle import ADDRESS, find_bundle, invitation_line, needs
from colla.client.types import InstallReport
from colla.core.members.tickets import fate, read_ticket
from colla.core.node import Core
from colla.http_head import HEAD_END, MalformedHeadError, encode_head, parse_request_head
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, digest
from colla.model.keys import SecretKey
from colla.node.chores import Chores
from colla.node.links import LinkError, Links, LinkStream
from colla.node.links.addresses import is_public, join, own_ips, with_port
from colla.node.links.router_port import RouterPort
from colla.node.settings import KeptSettings

log = logging.getLogger(__name__)

BUNDLE_STREAM = "bundle"
"""Stream kind. The request is a bundle hash and a path; the response is the public download address
or empty.
"""
LOOK_S = 5.0
TICKET_LOOK_S = 0.2
ASK_S = 6.0
TEXT_BYTES_MAX = 300
HEAD_BYTES_MAX = 4096
HEAD_S = 10.0
SEND_S = 1800.0
WAITING_MAX = 64
"""Limit on connections that have not sent a request.

The oldest is closed, so idle ones cannot block others.
"""
SENDING_MAX = 32
ADDRESSES_MAX = 2
"""Limit on own and on peer addresses in an install command. Each dead one delays the invitee by 9 s."""


class Bundle(msgspec.Struct, frozen=True):
    """The metadata of the installer bundle file at the time it was read."""

    file: Path
    changed_ns: int
    size_bytes: int
    sha256: str
    needs: str

    def path(self, ticket: bytes) -> str:
        """Return the secret URL path of the bundle for the join token with this public key."""
        return digest(b"colla bundle" + ticket + self.sha256.encode())[:10].hex()


class BundleDoor:
    """Serves this node's installer bundle to invitees while an invite is open."""

    def __init__(self, core: Callable[[], Core], links: Links, settings: KeptSettings) -> None:
        self._core = core
        self._links = links
        self._settings = settings
        self._bundle: Bundle | None = None
        self._listener: asyncio.Server | None = None
        self._router: RouterPort | None = None
        self._problem = ""
        self._looking = asyncio.Lock()
        self._waiting: dict[asyncio.StreamWriter, None] = {}
        self._sending = 0
        self._visits = Chores()

    async def run(self) -> None:
        """Open and close the port as invites are created and expire. Runs until canceled."""
        while True:
            await self._look()
            await asyncio.sleep(LOOK_S)

    async def close(self) -> None:
        """Close the port and its router mapping, and abort running downloads."""
        listener, router, self._listener, self._router = self._listener, self._router, None, None
        if listener is not None:
            listener.close()
        await self._visits.end()
        if router is not None:
            await router.close()

    async def offer(self, ticket: str) -> InstallReport | None:
        """Build the shell command that installs colla and joins with a newly created join token.

        Returns None if this node has no installer bundle.
        """
        await self._look()
        if (bundle := self._bundle) is None:
            return None
        core, settings = self._core(), self._settings.now
        path = bundle.path(SecretKey(read_ticket(ticket).seed).public)
        others = [
            self._ask(node, f"{bundle.sha256} {path}")
            for node in self._reachable()[: 2 * ADDRESSES_MAX + 1]
            if node != core.identity.node
        ]
        mine, *theirs = await asyncio.gather(self._outside(), *others)
        outside = [address for address in (mine, *[one for one in theirs if one][:ADDRESSES_MAX]) if address]
        near = []
        if self._listener is not None:
            ips = [ip for ip in own_ips()[0] if ":" not in ip][:ADDRESSES_MAX] or ["127.0.0.1"]
            # A manually forwarded port may be UDP only, so this address is worth trying but not counted as
            # public.
            near = [with_port(name, settings.port) for name in (settings.contribution.address, *ips) if name]
        addresses = list(dict.fromkeys((*outside, *near)))
        line = invitation_line(ticket, addresses, path, bundle.sha256, bundle.size_bytes) if addresses else ""
        return InstallReport(line, bool(outside), bundle.needs, self._problem)

    def _reachable(self) -> list[NodeId]:
        """Return the online nodes that admit new members and announce that they are publicly reachable."""
        presence = self._core().presence
        entries = ((node, presence.entry(node)) for node in presence.carrying(AgentKind.GROUP))
        return [node for node, entry in entries if entry is not None and entry.announcement.reachable]

    def _tickets(self) -> list[bytes]:
        core = self._core()
        for_all = core.identity.node in self._reachable()
        return [
            ticket
            for author, ticket, standing in core.membership.tickets()
            if (for_all or author == core.identity.node)
            and fate(core.membership, author, standing, time.time()) == "open"
        ]

    async def _look(self) -> None:
        async with self._looking:
            try:
                file = find_bundle()
                wanted = file is not None and self._tickets()
                self._bundle = await asyncio.to_thread(_read, file, self._bundle) if file and wanted else None
                if self._bundle is None:
                    await self.close()
                elif self._listener is None:
                    await self._open()
                self._problem = ""
            except OSError as error:
                problem = f"This node cannot serve the colla installer: {error}."
                if problem != self._problem:
                    log.warning("%s", problem)
                self._problem = problem

    async def _open(self) -> None:
        def come(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._visits.spawn(self._visit(reader, writer))

        settings = self._settings.now
        self._listener = await asyncio.start_server(come, "0.0.0.0", settings.port, limit=HEAD_BYTES_MAX)
        if settings.router:
            self._router = RouterPort(settings.port, "TCP", self._core().identity.secret.seed)
            self._router.start()

    async def _outside(self) -> str:
        """Return the server's public address, or "" if it has none."""
        public = [ip for ip in own_ips()[0] if is_public(ip) and ":" not in ip]
        if public and self._listener is not None:
            return join(public[0], self._settings.now.port)
        return (await self._router.asked()).address if self._router is not None else ""

    # -- downloads ------------------------------------------------------------------------------------------

    async def _visit(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._waiting) >= WAITING_MAX:
            oldest = next(iter(self._waiting))
            del self._waiting[oldest]
            oldest.close()
        self._waiting[writer] = None
        try:
            try:
                head = await asyncio.wait_for(reader.readuntil(HEAD_END), HEAD_S)
            finally:
                self._waiting.pop(writer, None)
            request, bundle = parse_request_head(head), self._bundle
            paths = [f"/{bundle.path(token)}" for token in self._tickets()] if bundle else []
            if bundle and request.method == "GET" and request.target in paths:
                await self._send(bundle, writer)
        except (OSError, MalformedHeadError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            log.debug("an installer download ended early: %r", error)
        finally:
            writer.close()

    async def _send(self, bundle: Bundle, writer: asyncio.StreamWriter) -> None:
        if self._sending >= SENDING_MAX:
            return
        writer.write(encode_head("HTTP/1.0 200 OK", [("Content-Length", bundle.size_bytes)]))
        self._sending += 1
        try:
            async with asyncio.timeout(SEND_S):
                await writer.drain()
                with bundle.file.open("rb") as file:
                    await asyncio.get_running_loop().sendfile(writer.transport, file)
        finally:
            self._sending -= 1

    # -- queries between nodes ------------------------------------------------------------------------------

    async def _ask(self, node: NodeId, question: str) -> str:
        try:
            async with asyncio.timeout(ASK_S):
                stream = await self._links.open_stream(node, BUNDLE_STREAM)
                try:
                    await stream.write(f"{question}\n".encode())
                    address = await _read_line(stream)
                finally:
                    await stream.abort()
        except (LinkError, TimeoutError) as error:
            log.info(
                "could not ask %s whether it serves the installer: %r", self._core().node_name(node), error
            )
            return ""
        # Accept only public addresses, so that a peer cannot direct the invitee to hosts in the invitee's
        # LAN.
        return address if ADDRESS.fullmatch(address) and is_public(address.partition(":")[0]) else ""

    async def serve(self, stream: LinkStream) -> None:
        """Respond to an inviter's query on a `BUNDLE_STREAM` with this node's public download address."""
        try:
            async with asyncio.timeout(ASK_S):
                sha256, _, path = (await _read_line(stream)).partition(" ")
                await stream.write(f"{await self._address_for(sha256, path)}\n".encode())
                await stream.finish()
        except (LinkError, OSError) as error:
            log.debug("an installer query ended early: %r", error)
        finally:
            await stream.abort()

    async def _address_for(self, sha256: str, path: str) -> str:
        while find_bundle() is not None:
            await self._look()
            if (bundle := self._bundle) is not None:
                if bundle.sha256 != sha256:
                    break
                if path in map(bundle.path, self._tickets()):
                    return await self._outside()
            # The query arrived before the join token's record did.
            await asyncio.sleep(TICKET_LOOK_S)
        return ""


def _read(file: Path, known: Bundle | None) -> Bundle:
    status = file.stat()
    if known is not None and (known.file, known.changed_ns) == (file, status.st_mtime_ns):
        return known
    with file.open("rb") as content:
        sha256 = hashlib.file_digest(content, "sha256").hexdigest()
    return Bundle(file, status.st_mtime_ns, status.st_size, sha256, needs(file))


async def _read_line(stream: LinkStream) -> str:
    text = b""
    while b"\n" not in text and len(text) < TEXT_BYTES_MAX and (piece := await stream.read(TEXT_BYTES_MAX)):
        text += piece
    return text.decode(errors="replace").strip()
