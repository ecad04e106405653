"""Finds the local member's repository on another member's node, and lets restic reach it (decision 0073).

For each restic process, this node serves restic's REST protocol on loopback and forwards it by RPC.

Invariants:
- The listener serves only the process that has its random password, and ends with that process.
- The host is not trusted. Its responses are bounded, and restic authenticates their content.

Source: https://restic.readthedocs.io/en/stable/100_references.html#rest-backend
"""

import asyncio
import base64
import contextlib
import hashlib
import json
import re
import secrets
from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec
from aiohttp import web

from colla.core.contract.views import PresenceEntry
from colla.core.node import Core
from colla.http.server import RedactingAppRunner
from colla.model.errors import CollaError
from colla.model.ids import MemberId, NodeId
from colla.model.text import ELSEWHERE, escape_controls
from colla.node.backups.host import (
    CHUNK_BYTES,
    DELETE_FILE,
    FILE_BYTES_MAX,
    IDLE_TIMEOUT_S,
    LIST_FILES,
    READ_FILE,
    WRITE_FILE,
    HostedFileRange,
    find_refusal,
)
from colla.node.backups.hosted_store import FILES_MAX, HostedFile, HostedFileKind
from colla.node.links.peer_rpc import PeerRpc

HOSTED_ADDRESS: Final = re.compile("node:([0-9a-f]{64})")
"""How a plan names a repository on another node. Unlike a name, the node's id never changes."""
ENABLE_ELSEWHERE: Final = "`colla backup enable --all --to DIRECTORY`, or use `--to member:NAME`"
PROBE_TIMEOUT_S: Final = 15.0
LISTING_TYPE: Final = "application/vnd.x.restic.rest.v2"
KEY_BYTES_MAX: Final = 4096
SCRYPT_MAX: Final = {"n": 1 << 18, "r": 8, "p": 256}
"""restic derives a key with the costs in a key file before it can authenticate it. These take 256 MiB."""
RETRIED_ERRORS: Final = ("unreachable", "busy")
HASHED_KINDS: Final = ("keys", "snapshots", "locks")
"""restic may skip such a file in silence if it is damaged, and no repair removes it."""


def make_hosted_address(node: NodeId) -> str:
    """Return the address of the local member's repository on `node`."""
    return f"node:{node.hex()}"


def _has_bounded_cost(key_file: bytes) -> bool:
    """Return whether a key file is safe for restic, which ignores the case of fields and allows repeats."""
    try:
        fields = json.loads(key_file, object_pairs_hook=tuple)
        return all(value <= SCRYPT_MAX[name.lower()] for name, value in fields if name.lower() in SCRYPT_MAX)
    except ValueError, TypeError, AttributeError, RecursionError:
        return False


class HostedRepository:
    """The local member's repository on the node `node`, which may not exist. Methods raise `CollaError`."""

    def __init__(self, node: NodeId, core: Callable[[], Core], rpc: PeerRpc) -> None:
        self.node = node
        self.rpc = rpc
        self._core = core

    @property
    def address(self) -> str:
        """The address as users write it."""
        return f"node:{self._core().node_name(self.node)}"

    @property
    def has_left(self) -> bool:
        """Whether the host is no longer in the group."""
        return self._core().membership.node(self.node) is None

    @property
    def disk(self) -> str:
        """The host's disk, as messages name it."""
        return f"the disk of {self._core().node_name(self.node)}"

    def explain_damage(self, file: HostedFile) -> CollaError:
        """Return the error for a file that the host cannot supply.

        Only a person gives the file up, because a fault that passes looks the same as one that lasts.
        """
        core = self._core()
        place = f"{ELSEWHERE}on that node"
        member = core.member_name(core.context.require_member())
        remedy = f"destroy all your backups there with `colla backup hosted {member} --remove`{place}"
        if file.kind != "config":
            name = file.name.hex()
            directory = f"data/{name[:2]}" if file.kind == "data" else file.kind
            move = f"move {directory}/{name[:12]}* out of the directory shown by `colla backup hosted`{place}"
            remedy = (
                f"{move}. If no key or recovery file works then, {remedy}" if file.kind == "keys" else move
            )
        text = f"A file of your backups on {self.disk} is unreadable."
        # A node whose key is from a rival attempt to create the repository cannot read `config` either.
        scope = " on all your nodes" if file.kind == "config" else ""
        hint = f"If this repeats{scope}, ask its owner to check the disk and {remedy}. Then back up again."
        return CollaError("backup_failed", text, hint)

    def explain_absence(self) -> CollaError:
        """Return the `repository_lost` error for a repository that does not exist."""
        if self.has_left:
            name = self._core().node_name(self.node)
            text = f"Your backups on {name} are gone: that computer is no longer in the group."
            hint = f"To back up somewhere else, run {ENABLE_ELSEWHERE}."
        else:
            text = f"Your backups on {self.address} are gone: that node has no repository of yours."
            hint = "Ask its owner why, and run `colla backup enable SERVICE --to REPOSITORY` to start anew."
        return CollaError("repository_lost", text, hint)

    def explain(self, error: CollaError, read_file: HostedFile | None = None) -> CollaError:
        """Return the error for a failed call, whose code and text the host may have chosen."""
        if read_file and error.code == "disk_failed":
            return self.explain_damage(read_file)
        text = f"The repository {self.address} cannot be used. {escape_controls(error.message)[:200]}"
        hint = "Ask its owner to check that it is online, and what `colla node contribute` shows."
        if error.code == "disk_failed":
            hint = f"If this repeats, ask its owner to check {self.disk}."
        return CollaError("no_capacity" if error.code == "no_capacity" else "backup_failed", text, hint)

    async def exists(self) -> bool:
        """Return whether the node is in the group and has the repository."""
        if self.has_left:
            return False
        try:
            await self.rpc.call(self.node, READ_FILE, HostedFileRange("config"), PROBE_TIMEOUT_S)
        except CollaError as error:
            if error.code == "not_found":
                return False
            raise self.explain(error) from None
        return True

    async def delete(self, file: HostedFile) -> None:
        """Delete a file. The host keeps it for 30 days."""
        try:
            await self.rpc.call(self.node, DELETE_FILE, file, IDLE_TIMEOUT_S)
        except CollaError as error:
            raise self.explain(error) from None

    async def list_files(self, kind: HostedFileKind) -> list[tuple[bytes, int]]:
        """Return the name and the size in bytes of each file of one kind. Errors still need `explain`."""
        files: list[tuple[bytes, int]] = []
        parts = self.rpc.stream(self.node, LIST_FILES, HostedFile(kind), IDLE_TIMEOUT_S)
        async with contextlib.aclosing(parts):
            async for part in parts:
                files += part.files
                if len(files) > 2 * FILES_MAX:
                    raise CollaError("bad_backup", "Its node lists too many files.")
        return files

    async def list_orphaned_keys(self) -> list[HostedFile]:
        """Return the keys of a repository that does not exist, unless it has snapshots that they may open."""
        try:
            keys = [] if await self.list_files("snapshots") else await self.list_files("keys")
        except CollaError as error:
            raise self.explain(error) from None
        return [HostedFile("keys", name) for name, _ in keys]

    @contextlib.asynccontextmanager
    async def serve(self, *, hides_keys: bool = False) -> AsyncIterator[ResticRestServer]:
        """Serve the repository to one restic process. A refusal cancels the block, and is raised.

        Args:
            hides_keys: List no keys, so that `restic init` accepts what an interrupted one has left.
        """
        server = ResticRestServer(self, hides_keys=hides_keys)
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", server.handle)
        runner = RedactingAppRunner(application, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            server.port = runner.addresses[0][1]
            async with asyncio.timeout(None) as server.scope:
                yield server
        except TimeoutError as error:
            raise server.error or error from None
        finally:
            server.scope = None
            await runner.cleanup()


async def choose_host(member: MemberId, core: Callable[[], Core], rpc: PeerRpc, *, create: bool) -> NodeId:
    """Return the node of `member` that has the local member's repository.

    Args:
        create: If no online node has it, choose the one that is best for a new repository.

    Raises:
        CollaError: `no_repository` if there is no such node, or `bad_option` if there are several.
    """
    view = core()
    name = core().member_name(member)
    nodes = [node.id for node in view.membership.nodes() if node.member == member]
    online = [
        entry for node in nodes if view.presence.is_present(node) and (entry := view.presence.entry(node))
    ]
    found = [entry.node for entry in online if await HostedRepository(entry.node, core, rpc).exists()]
    if len(found) > 1:
        hint = f"Choose one of {', '.join(f'node:{view.node_name(node)}' for node in found)}."
        raise CollaError("bad_option", f"You have repositories on several nodes of {name}.", hint)
    if found:
        return found[0]

    def rank(entry: PresenceEntry) -> tuple[bool, int]:
        return entry.announcement.stable, entry.announcement.contribution.disk_bytes

    me = view.membership.member(view.context.require_member())
    offers = ((entry, entry.announcement.contribution) for entry in online)
    storing = [entry for entry, offer in offers if offer.disk_bytes and not find_refusal(offer, me)]
    if create and storing:
        return max(storing, key=rank).node
    text = (
        f"No online node of {name} {'contributes storage to you' if create else 'has a repository of yours'}."
    )
    hint = "Check the nodes with `colla node ls`."
    if not create:
        hint += (
            f" If you have joined as a new member, ask {name} to run "
            "`colla backup hosted FORMER_NAME --transfer-to MEMBER`."
        )
    raise CollaError("no_repository", text, hint)


class ResticRestServer:
    """Translates the requests of one restic process into calls to the host.

    Attributes:
        error: Why a call has failed, if one has. It says more than restic's own message.
        scope: Is made to expire when the host refuses a call, because restic would retry that for minutes.
    """

    def __init__(self, repository: HostedRepository, *, hides_keys: bool) -> None:
        self._hides_keys = hides_keys
        self._repository = repository
        self._node = repository.node
        self._rpc = repository.rpc
        self._login = f"colla:{secrets.token_hex(16)}"
        self.scope: asyncio.Timeout | None = None
        self.error: CollaError | None = None
        self.port = 0

    @property
    def url(self) -> str:
        """The address for restic. It holds the password, so it must not be on a command line."""
        return f"rest:http://{self._login}@127.0.0.1:{self.port}/"

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Respond to one request of restic's.

        Raises:
            web.HTTPException: The request is unauthorized or fails. aiohttp sends this as the response.
        """
        presented = request.headers.get("Authorization", "").encode(errors="replace")
        if not secrets.compare_digest(presented, b"Basic " + base64.b64encode(self._login.encode())):
            raise web.HTTPUnauthorized
        directory, _, name = request.path.removeprefix("/").partition("/")
        if not directory:
            return web.Response()  # This creates the repository, which the host does with its first key.
        kind = msgspec.convert(directory, HostedFileKind)
        file = HostedFile(kind, bytes.fromhex(name) if name else bytes(32))
        is_listing = kind != "config" and not name
        try:
            return await (self._list(file) if is_listing else self._forward(request, file))
        except ConnectionError:
            raise web.HTTPBadRequest from None  # restic has gone, and nobody reads this.
        except CollaError as error:
            if request.writer.output_size and request.transport:
                request.transport.abort()  # A response has begun, and must not look complete.
            elif error.code == "not_found" and request.method in ("GET", "HEAD"):
                raise web.HTTPNotFound from None
            if self.scope:
                is_read = request.method == "GET" and not is_listing
                self.error = self._repository.explain(error, file if is_read else None)
                if error.code not in RETRIED_ERRORS:
                    self.scope.reschedule(0)
                    self.scope = None
            raise web.HTTPServiceUnavailable from None

    async def _forward(self, request: web.BaseRequest, file: HostedFile) -> web.StreamResponse:
        if request.method == "POST":
            whole = HostedFileRange(file.kind, file.name, 0, request.content_length or 0)
            chunks = request.content.iter_chunked(CHUNK_BYTES)
            await self._rpc.call(self._node, WRITE_FILE, whole, IDLE_TIMEOUT_S, chunks)
        elif request.method == "DELETE":
            await self._rpc.call(self._node, DELETE_FILE, file, IDLE_TIMEOUT_S)
        else:
            return await self._read(request, file)
        return web.Response()

    async def _list(self, file: HostedFile) -> web.Response:
        is_hidden = self._hides_keys and file.kind == "keys"
        files = [] if is_hidden else await self._repository.list_files(file.kind)
        body = msgspec.json.encode([{"name": name.hex(), "size": size} for name, size in files])
        return web.Response(body=body, content_type=LISTING_TYPE)

    async def _read(self, request: web.BaseRequest, file: HostedFile) -> web.StreamResponse:
        first = request.http_range.start or 0
        stop = request.http_range.stop or FILE_BYTES_MAX
        wanted = HostedFileRange(file.kind, file.name, first, 0 if request.method == "HEAD" else stop - first)
        is_key = file.kind == "keys" and wanted.length > 0
        bytes_max = KEY_BYTES_MAX if is_key else FILE_BYTES_MAX
        parts = self._rpc.stream(self._node, READ_FILE, wanted, IDLE_TIMEOUT_S)
        async with contextlib.aclosing(parts):
            size_bytes = await anext(parts, None)
            if not isinstance(size_bytes, int) or not 0 <= size_bytes <= bytes_max:
                raise CollaError("bad_backup", "Its node reports an invalid size of a file.")
            if first and first >= size_bytes:
                raise web.HTTPRequestRangeNotSatisfiable
            response = web.StreamResponse()
            held = b""
            response.content_length = left_bytes = min(stop, size_bytes) - first
            left_bytes = min(left_bytes, wanted.length)
            hashed = hashlib.sha256() if file.kind in HASHED_KINDS and left_bytes == size_bytes else None
            while left_bytes:
                chunk = await anext(parts, None)
                if not isinstance(chunk, bytes) or not 0 < len(chunk) <= left_bytes:
                    raise CollaError("bad_backup", "Its node sends a file that does not have its size.")
                left_bytes = left_bytes - len(chunk)
                held = held + chunk
                if hashed:
                    hashed.update(chunk)
                    if not left_bytes and hashed.digest() != file.name:
                        raise CollaError("disk_failed", "A file does not have its hash.")
                if is_key and left_bytes:
                    continue  # restic must see no part of a key file that is refused.
                if is_key and not _has_bounded_cost(held):
                    raise CollaError("bad_backup", "One of its key files is corrupt or forged.")
                await response.prepare(request)
                await response.write(held)
                held = b""
        return response
