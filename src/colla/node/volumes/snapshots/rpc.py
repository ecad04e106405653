"""The RPC protocol for snapshot operations on the node that has a volume, and its authorization rule.

Each call uses its own stream:

1. The client sends a `SnapshotRequest`.
2. The server sends an empty `SnapshotResponse` to accept it.
3. Volume contents follow as `TreeChunk`s, ended by an empty one. They go to the client for `read`, and to the
   server for a `replace` that names no snapshot.
4. The server sends the final `SnapshotResponse`.

A response with an error may arrive in place of any message. Truncated contents are always an error.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Annotated, Final, Literal, TypeVar

import msgspec

from colla.api.protocol import ApiError
from colla.capture import protocol
from colla.capture.protocol import FileChange, FileEntry, PageWrite
from colla.core.node import Core
from colla.core.services.catalog import may_change
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.service import Service
from colla.model.volume import Count
from colla.node.links import LinkError, LinkStream
from colla.node.links.framing import FrameError, FrameReader, encode_frame
from colla.node.volumes.snapshots.retention import SnapshotTrigger
from colla.node.volumes.snapshots.tree_stream import TreeStream, validated_batches

SNAPSHOT_STREAM: Final = "history"
FRAME_BYTES_MAX: Final = 4 << 20
CONTROL_BYTES_MAX: Final = 16 << 10
"""The size limit of a request or a response."""
RESPONSE_TIMEOUT_S: Final = 15.0
IDLE_TIMEOUT_S: Final = 300.0
"""How long a transfer of volume contents may make no progress."""


class SnapshotRequest(msgspec.Struct, frozen=True, tag="request"):
    """Asks a node to perform an operation on a service's volume.

    Attributes:
        operation: `capture` reports how file changes are being captured, `snapshot` takes one, `read`
            streams contents, `replace` restores contents, and `drop` deletes a branch (a saved, diverged
            state).
        snapshot: A snapshot, or a branch on the receiving node. Empty means the current contents or, for
            `replace`, the contents that follow on the stream.
        trigger: When taking a snapshot, the reason to record.
        version: The receiver waits until it knows at least this version of the service.
    """

    service: ServiceId
    operation: Literal["capture", "snapshot", "read", "replace", "drop"]
    snapshot: Annotated[str, msgspec.Meta(max_length=64)] = ""
    trigger: SnapshotTrigger = "restore"
    version: Count = 0


class SnapshotResponse(msgspec.Struct, frozen=True, tag="response"):
    """The result of a snapshot operation on another node.

    Attributes:
        name: Depending on the operation: the new snapshot (empty while it is still being stored), the branch
            that holds the replaced contents, or the mode in which file changes are captured.
        text: Why that capture mode was chosen.
        problem: The latest failure to capture changes or to store a snapshot, or empty.
        error: Why the request failed, or None on success.
    """

    name: str = ""
    text: str = ""
    problem: str = ""
    error: ApiError | None = None
    bytes_max: int = 0
    """For `capture`, the limit with its reserve that the running replica enforces, or 0 if it is unknown."""
    problem_code: str = ""
    """The cause of `problem`: `snapshot_failed`, or the code of a `CaptureStatus`."""


class TreeChunk(msgspec.Struct, frozen=True, tag="chunk"):
    """One message in the transfer of a volume's full contents between nodes, for an export or a restore.

    `frames` holds encoded file metadata and file data. It is empty in the message that marks the end.
    """

    frames: bytes = b""


RpcMessageT = TypeVar("RpcMessageT", SnapshotRequest, SnapshotResponse, TreeChunk)
_DECODER = msgspec.msgpack.Decoder(SnapshotRequest | SnapshotResponse | TreeChunk)


def authorize_request(core: Core, service: Service, requester: NodeId, *, accesses_data: bool = True) -> None:
    """Check that the node `requester` may manage the volume and the snapshots of `service`.

    The node must belong to the service's owner, to a member to whom the owner has delegated it, or to an
    administrator.

    Args:
        accesses_data: Whether the operation reads or changes the volume's data. The node must then also be
            one that is allowed to run the service.

    Raises:
        CollaError: `not_allowed` if a check fails.
    """
    member, owner = core.membership.owner_of(requester), core.member_name(service.owner)
    if member is None or not may_change(core.membership, member, service.owner, *service.delegates):
        raise CollaError(
            "not_allowed",
            f"You may not manage the volume of {service.name}, which belongs to {owner}.",
            f"Ask {owner} to do it.",
        )
    if accesses_data and not service.allows_node(requester, member):
        text = f"Only nodes that are allowed to run {service.name} can access its volume."
        raise CollaError("not_allowed", text, f"Run the command on one of {owner}'s nodes.")


class SnapshotChannel:
    """One end of a snapshot RPC stream.

    Methods raise `CollaError`: `unreachable` if the stream fails, or the error that the peer responds with.
    """

    def __init__(self, stream: LinkStream, peer_name: str) -> None:
        self._stream, self._peer_name = stream, peer_name
        self._reader = FrameReader(stream, idle_timeout_s=None)

    async def send(self, message: SnapshotRequest | SnapshotResponse | TreeChunk) -> None:
        """Send one message, returning once the stream has accepted it."""
        async with self._guard(IDLE_TIMEOUT_S):
            await self._stream.write(encode_frame(message))

    async def receive(self, kind: type[RpcMessageT], timeout_s: float = RESPONSE_TIMEOUT_S) -> RpcMessageT:
        """Return the peer's next message, which must be of type `kind` and arrive within `timeout_s`.

        Raises:
            CollaError: The error that the peer sent instead, or `unreachable` after a timeout, a lost
                connection or a message of another type.
        """
        async with self._guard(timeout_s):
            message = await self._reader.read_frame(
                _DECODER, FRAME_BYTES_MAX if kind is TreeChunk else CONTROL_BYTES_MAX
            )
            if isinstance(message, SnapshotResponse) and message.error is not None:
                raise CollaError(message.error.code, message.error.message, message.error.hint)
            if not isinstance(message, kind):
                raise ValueError("it sent an unexpected message")
            return message

    async def send_tree(self, tree: TreeStream) -> None:
        """Send a volume's full contents, followed by the end marker."""
        async for batch in validated_batches(tree):
            await self.send(TreeChunk(b"".join(map(protocol.encode, batch))))
        await self.send(TreeChunk())

    async def receive_tree(self) -> AsyncIterator[FileChange]:
        """Yield the volume contents that the peer sends, up to the end marker."""
        frames = protocol.CaptureFrameDecoder()
        while (part := await self.receive(TreeChunk, IDLE_TIMEOUT_S)).frames:
            async with self._guard(IDLE_TIMEOUT_S):
                decoded = frames.feed(part.frames)
            for change in decoded:
                if not isinstance(change, FileEntry | PageWrite):
                    raise unreachable_error(
                        self._peer_name, "it sent a message that is neither a file entry nor file data"
                    )
                yield change

    async def finish(self, reply: SnapshotResponse) -> None:
        """Send the final response and wait for the peer to close the stream."""
        await self.send(reply)
        with contextlib.suppress(LinkError, TimeoutError):
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                while await self._stream.read(CONTROL_BYTES_MAX):
                    pass

    @contextlib.asynccontextmanager
    async def _guard(self, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except (LinkError, TimeoutError, FrameError, ValueError, *DECODE_ERRORS) as error:
            raise unreachable_error(self._peer_name, str(error)) from None


def unreachable_error(node_name: str, reason: str) -> CollaError:
    """Build the `unreachable` error for an RPC that was interrupted. An empty `reason` means a timeout."""
    text = f"The request to {node_name} failed: {reason or 'it timed out'}."
    return CollaError(
        "unreachable", text, "Check the current state with `colla volume inspect`, then try again."
    )
