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

from colla.api.types import InstallCommandInfo
from colla.client.bundle import SAFE_ADDRESS, build_install_command, find_bundle, read_requirements
from colla.core.members.administrators import is_recovery_token
from colla.core.members.join_tokens import decode_join_token, join_token_state
from colla.core.node import Core
from colla.fair_pool import FairPool, identify_client
from colla.http_head import HEAD_END, MalformedHeadError, encode_head, parse_request_head
from colla.model.contribution import AgentKind
from colla.model.ids import NodeId, digest
from colla.model.keys import SecretKey
from colla.node.background import BackgroundTasks
from colla.node.links import LinkError, Links, LinkStream
from colla.node.links.addresses import format_address, is_public_ip, local_ips, with_default_port
from colla.node.links.port_mapping import PortMapper
from colla.node.settings import SettingsStore

log = logging.getLogger(__name__)

BUNDLE_STREAM = "bundle"
"""Stream kind. The request is a bundle hash and a path; the response is the public download address
or empty.
"""
REFRESH_S = 5.0
JOIN_TOKEN_POLL_S = 0.2
QUERY_TIMEOUT_S = 6.0
LINE_BYTES_MAX = 300
HEAD_BYTES_MAX = 4096
HEAD_TIMEOUT_S = 10.0
SEND_BYTES = 4 * 1024 * 1024
SEND_TIMEOUT_S = 1800.0
"""How long a download may take for each `SEND_BYTES`, so that a slow one that progresses can finish."""
PENDING_CONNECTIONS_MAX = 64
"""Limit on connections that have not sent a request.

The oldest one of the address with the most is closed, so idle ones cannot block others.
"""
DOWNLOADS_MAX = 32
"""Limit on concurrent downloads, which addresses share fairly."""
ADDRESSES_MAX = 2
"""Limit on own and on peer addresses in an install command. Each dead one delays the invitee by 9 s."""


class InstallerBundle(msgspec.Struct, frozen=True):
    """The metadata of the file that installs colla on an invited person's machine, at the time it was read.

    Attributes:
        file: Where the installer is on this node's disk.
        mtime_ns: The file's modification time, which shows whether `sha256` must be computed again.
        requirements: Text that describes the systems on which the installer runs.
    """

    file: Path
    mtime_ns: int
    size_bytes: int
    sha256: str
    requirements: str

    def download_path(self, join_token: bytes) -> str:
        """Return the unguessable URL path at which the holder of one invite may download this installer.

        `join_token` is the public key of the invite's credential. The path is a hash of that key and of the
        installer's checksum, so it does not reveal the credential.
        """
        return digest(b"colla bundle" + join_token + self.sha256.encode())[:10].hex()


class InstallerServer:
    """Serves the colla installer over HTTP to invitees while an invite is open."""

    def __init__(self, core: Callable[[], Core], links: Links, settings: SettingsStore) -> None:
        self._core = core
        self._links = links
        self._settings = settings
        self._bundle: InstallerBundle | None = None
        self._listener: asyncio.Server | None = None
        self._port_mapper: PortMapper | None = None
        self._error = ""
        self._refresh_lock = asyncio.Lock()
        self._pending = FairPool(PENDING_CONNECTIONS_MAX, idle_s=0.0)
        self._downloads = FairPool(DOWNLOADS_MAX, idle_s=SEND_TIMEOUT_S)
        self._connection_tasks = BackgroundTasks()

    async def run(self) -> None:
        """Keep the download port open only while this node has an installer and an open invite to serve.

        The condition is checked every five seconds. Runs until canceled.
        """
        while True:
            await self._refresh()
            await asyncio.sleep(REFRESH_S)

    async def close(self) -> None:
        """Close the port and its router mapping, and abort running downloads."""
        listener, router, self._listener, self._port_mapper = self._listener, self._port_mapper, None, None
        if listener is not None:
            listener.close()
        await self._connection_tasks.cancel_and_wait()
        if router is not None:
            await router.close()

    async def build_install_command(self, join_token: str) -> InstallCommandInfo | None:
        """Build the shell command that installs colla and joins with a newly created join token.

        Returns None if this node has no installer bundle.
        """
        await self._refresh()
        if (bundle := self._bundle) is None:
            return None
        core, settings = self._core(), self._settings.current
        path = bundle.download_path(SecretKey(decode_join_token(join_token).seed).public)
        others = [
            self._query_peer(node, f"{bundle.sha256} {path}")
            for node in self._list_reachable_nodes()[: 2 * ADDRESSES_MAX + 1]
            if node != core.identity.node
        ]
        own_address, *peer_addresses = await asyncio.gather(self._get_public_address(), *others)
        public = [
            address
            for address in (own_address, *[one for one in peer_addresses if one][:ADDRESSES_MAX])
            if address
        ]
        local = []
        if self._listener is not None:
            ips = [ip for ip in local_ips()[0] if ":" not in ip][:ADDRESSES_MAX] or ["127.0.0.1"]
            # A manually forwarded port may be UDP only, so this address is worth trying but not counted as
            # public.
            local = [
                with_default_port(name, settings.port)
                for name in (settings.contribution.address, *ips)
                if name
            ]
        addresses = list(dict.fromkeys((*public, *local)))
        line = (
            build_install_command(join_token, addresses, path, bundle.sha256, bundle.size_bytes)
            if addresses
            else ""
        )
        return InstallCommandInfo(line, bool(public), bundle.requirements, self._error)

    def _list_reachable_nodes(self) -> list[NodeId]:
        """Return the online nodes that admit new members and announce that they are publicly reachable."""
        presence = self._core().presence
        entries = ((node, presence.entry(node)) for node in presence.nodes_with_agent(AgentKind.GROUP))
        return [node for node, entry in entries if entry is not None and entry.announcement.reachable]

    def _list_open_join_tokens(self) -> list[bytes]:
        core = self._core()
        serves_all = core.identity.node in self._list_reachable_nodes()
        return [
            join_token
            for author, join_token, token_state in core.membership.join_tokens()
            if (serves_all or author == core.identity.node)
            and not is_recovery_token(token_state)
            and join_token_state(core.membership, author, token_state, time.time()) == "open"
        ]

    async def _refresh(self) -> None:
        async with self._refresh_lock:
            try:
                file = find_bundle()
                wanted = file is not None and self._list_open_join_tokens()
                self._bundle = (
                    await asyncio.to_thread(_load_bundle, file, self._bundle) if file and wanted else None
                )
                if self._bundle is None:
                    await self.close()
                elif self._listener is None:
                    await self._listen()
                self._error = ""
            except OSError as error:
                problem = f"This node cannot serve the colla installer: {error}."
                if problem != self._error:
                    log.warning("%s", problem)
                self._error = problem

    async def _listen(self) -> None:
        def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._connection_tasks.spawn(self._handle_connection(reader, writer))

        settings = self._settings.current
        self._listener = await asyncio.start_server(
            on_connection, "0.0.0.0", settings.port, limit=HEAD_BYTES_MAX
        )
        if settings.port_mapping:
            self._port_mapper = PortMapper(settings.port, "TCP", self._core().identity.secret.seed)
            self._port_mapper.start()

    async def _get_public_address(self) -> str:
        """Return the server's public address, or "" if it has none."""
        public = [ip for ip in local_ips()[0] if is_public_ip(ip) and ":" not in ip]
        if public and self._listener is not None:
            return format_address(public[0], self._settings.current.port)
        return (await self._port_mapper.wait_for_mapping()).address if self._port_mapper is not None else ""

    # -- downloads ------------------------------------------------------------------------------------------

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        slot = self._pending.acquire((identify_client(writer.transport),), writer.close)
        assert slot is not None, "every pending connection counts as idle"
        try:
            try:
                head = await asyncio.wait_for(reader.readuntil(HEAD_END), HEAD_TIMEOUT_S)
            finally:
                slot.release()
            request, bundle = parse_request_head(head), self._bundle
            paths = (
                [f"/{bundle.download_path(token)}" for token in self._list_open_join_tokens()]
                if bundle
                else []
            )
            if bundle and request.method == "GET" and request.target in paths:
                await self._send_bundle(bundle, writer)
        except (OSError, MalformedHeadError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            log.debug("an installer download ended early: %r", error)
        finally:
            writer.close()

    async def _send_bundle(self, bundle: InstallerBundle, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        slot = self._downloads.acquire((identify_client(writer.transport),), task.cancel)
        if slot is None:
            return
        writer.write(encode_head("HTTP/1.0 200 OK", [("Content-Length", bundle.size_bytes)]))
        try:
            with bundle.file.open("rb") as file:
                for offset in range(0, bundle.size_bytes, SEND_BYTES):
                    async with asyncio.timeout(SEND_TIMEOUT_S):
                        await asyncio.get_running_loop().sendfile(writer.transport, file, offset, SEND_BYTES)
        finally:
            slot.release()

    # -- queries between nodes ------------------------------------------------------------------------------

    async def _query_peer(self, node: NodeId, query: str) -> str:
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                stream = await self._links.open_stream(node, BUNDLE_STREAM)
                try:
                    await stream.write(f"{query}\n".encode())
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
        return address if SAFE_ADDRESS.fullmatch(address) and is_public_ip(address.partition(":")[0]) else ""

    async def serve(self, stream: LinkStream) -> None:
        """Tell a peer that is creating an invite at which public address this node serves the same installer.

        The response is an empty line if this node has no public address or has a different installer.
        """
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                sha256, _, path = (await _read_line(stream)).partition(" ")
                await stream.write(f"{await self._address_for(sha256, path)}\n".encode())
                await stream.finish()
        except (LinkError, OSError) as error:
            log.debug("an installer query ended early: %r", error)
        finally:
            await stream.abort()

    async def _address_for(self, sha256: str, path: str) -> str:
        while find_bundle() is not None:
            await self._refresh()
            if (bundle := self._bundle) is not None:
                if bundle.sha256 != sha256:
                    break
                if path in map(bundle.download_path, self._list_open_join_tokens()):
                    return await self._get_public_address()
            # The query arrived before the join token's record did.
            await asyncio.sleep(JOIN_TOKEN_POLL_S)
        return ""


def _load_bundle(file: Path, known: InstallerBundle | None) -> InstallerBundle:
    status = file.stat()
    if known is not None and (known.file, known.mtime_ns) == (file, status.st_mtime_ns):
        return known
    with file.open("rb") as content:
        sha256 = hashlib.file_digest(content, "sha256").hexdigest()
    return InstallerBundle(file, status.st_mtime_ns, status.st_size, sha256, read_requirements(file))


async def _read_line(stream: LinkStream) -> str:
    text = b""
    while b"\n" not in text and len(text) < LINE_BYTES_MAX and (chunk := await stream.read(LINE_BYTES_MAX)):
        text += chunk
    return text.decode(errors="replace").strip()
