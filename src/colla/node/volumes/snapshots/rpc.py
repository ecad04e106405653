"""The RPC methods for snapshot operations on the node that has a volume, and their authorization rule.

A volume's contents are streamed as chunks of encoded file changes, followed by an empty chunk. Contents
without that chunk are an error, so that a request without inputs cannot empty a volume.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from typing import Annotated, Final, Literal

import msgspec

from colla.capture import protocol
from colla.capture.protocol import FileChange, FileEntry, MalformedMessageError, PageWrite
from colla.core.node import Core
from colla.core.services.catalog import may_change
from colla.model.errors import CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.service import Service
from colla.model.volume import Count
from colla.node.links.peer_rpc import RpcMethod
from colla.node.volumes.snapshots.names import SnapshotTrigger
from colla.node.volumes.snapshots.tree_stream import TreeStream, bad_data_error, validated_batches

CHUNK_BYTES_MAX: Final = 4 << 20
RPCS_MAX: Final = 8
"""The limit on one node's concurrent calls of each method. A shared limit could cancel a restore halfway."""
RESPONSE_TIMEOUT_S: Final = 15.0
IDLE_TIMEOUT_S: Final = 300.0
"""How long a transfer of volume contents may make no progress."""
VOLUME_HINT: Final = "Check the current state with `colla volume inspect`, then try again."


class VolumeRequest(msgspec.Struct, frozen=True):
    """A request about a service's volume."""

    service: ServiceId


class VolumeReadRequest(VolumeRequest, frozen=True):
    """Asks for the contents of a snapshot or of one of the node's branches, or with "" the current ones."""

    snapshot: Annotated[str, msgspec.Meta(max_length=64)] = ""


class SnapshotRequest(VolumeRequest, frozen=True):
    """Asks a node to perform an operation on a service's volume.

    Attributes:
        operation: `capture` reports how file changes are being captured, `snapshot` takes one, `replace`
            restores contents, and `drop` deletes a branch (a saved, diverged state).
        snapshot: A snapshot, or a branch on the receiving node. If it is empty, `replace` reads the contents
            from the call's inputs.
        trigger: When taking a snapshot, the reason to record.
        version: The receiver waits until it knows at least this version of the service.
    """

    operation: Literal["capture", "snapshot", "replace", "drop"]
    snapshot: Annotated[str, msgspec.Meta(max_length=64)] = ""
    trigger: SnapshotTrigger = "restore"
    version: Count = 0


class SnapshotResponse(msgspec.Struct, frozen=True):
    """The result of a snapshot operation on another node.

    Attributes:
        name: Depending on the operation: the new snapshot (empty while it is still being stored), the branch
            that holds the replaced contents, or the mode in which file changes are captured.
        text: Why that capture mode was chosen.
        problem: The latest failure to capture changes or to store a snapshot, or empty.
    """

    name: str = ""
    text: str = ""
    problem: str = ""
    bytes_max: int = 0
    """For `capture`, the limit with its reserve that the running replica enforces, or 0 if it is unknown."""
    problem_code: str = ""
    """The cause of `problem`: `snapshot_failed`, or the code of a `CaptureStatus`."""


MANAGE_VOLUME: Final = RpcMethod(
    "manage-volume",
    SnapshotRequest,
    SnapshotResponse,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    inputs=bytes,
    input_bytes_max=CHUNK_BYTES_MAX,
    response_bytes_max=16 << 10,
    idle_timeout_s=IDLE_TIMEOUT_S,
    hint=VOLUME_HINT,
)
READ_VOLUME: Final = RpcMethod(
    "read-volume",
    VolumeReadRequest,
    bytes,
    concurrent_max=RPCS_MAX,
    limits_each_node=True,
    response_bytes_max=CHUNK_BYTES_MAX,
    idle_timeout_s=IDLE_TIMEOUT_S,
    hint=VOLUME_HINT,
)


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
    member = core.membership.owner_of(requester)
    owner = core.member_name(service.owner)
    if member is None or not may_change(core.membership, member, service.owner, *service.delegates):
        raise CollaError(
            "not_allowed",
            f"You may not manage the volume of {service.name}, which belongs to {owner}.",
            f"Ask {owner} to do it.",
        )
    if accesses_data and not service.allows_node(requester, member):
        text = f"Only nodes that are allowed to run {service.name} can access its volume."
        raise CollaError("not_allowed", text, f"Run the command on one of {owner}'s nodes.")


async def encode_tree(tree: TreeStream) -> AsyncGenerator[bytes, None]:
    """Yield the chunks for a volume's full contents. Raises `bad_volume_data` if those are invalid."""
    async for batch in validated_batches(tree):
        yield b"".join(map(protocol.encode, batch))
    yield b""


async def decode_tree(chunks: AsyncIterator[bytes]) -> AsyncIterator[FileChange]:
    """Yield the contents that `encode_tree` has sent. Raises `bad_volume_data` if they are malformed."""
    decoder = protocol.CaptureFrameDecoder()
    async for chunk in chunks:
        if not chunk:
            return
        try:
            changes = decoder.feed(chunk)
        except MalformedMessageError as error:
            raise bad_data_error(str(error)) from None
        for change in changes:
            if not isinstance(change, FileEntry | PageWrite):
                raise bad_data_error("a message is neither a file entry nor file data")
            yield change
    raise bad_data_error("the contents are incomplete")
