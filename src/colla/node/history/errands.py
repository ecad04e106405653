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

from colla.client.types import ApiError
from colla.core.node import Core
from colla.core.services.catalogue import may_change
from colla.environments.bridge import changes
from colla.environments.bridge.changes import Change, Entry, Pages
from colla.model import legacy_names
from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import NodeId, ServiceId
from colla.model.keeping import Count
from colla.model.service import Service
from colla.node.history.cuts import Occasion
from colla.node.history.trees import Tree, portions
from colla.node.links import LinkError, LinkStream
from colla.node.links.framing import FrameError, FrameReader, encode_frame

HISTORY_STREAM: Final = "history"
FRAME_BYTES_MAX: Final = 4 << 20
WORDS_BYTES_MAX: Final = 16 << 10
"""The size limit of a request or a response."""
ANSWER_S: Final = 15.0
SILENT_S: Final = 300.0
"""How long a transfer of volume contents may make no progress."""


class Errand(msgspec.Struct, frozen=True, tag=True):
    """Asks a node to perform an operation on a service's volume.

    Attributes:
        operation: `capture` reports the capture status, `cut` takes a snapshot, `read` streams contents,
            `replace` restores contents, and `drop` deletes a branch.
        snapshot: A snapshot, or a branch on the receiving node. Empty means the current contents or, for
            `replace`, the contents that follow on the stream.
        version: The receiver waits until it knows at least this version of the service.
    """

    service: ServiceId
    what: Literal["capture", "cut", "read", "replace", "drop"]
    state: Annotated[str, msgspec.Meta(max_length=64)] = ""
    occasion: Occasion = "restore"
    version: Count = 0


class Reply(msgspec.Struct, frozen=True, tag=True):
    """The result of a `SnapshotRequest`.

    Depending on the operation, `name` is the new snapshot (empty while it is still being stored), the branch
    that holds the replaced contents, or the capture mode.
    """

    name: str = ""
    text: str = ""
    trouble: str = ""
    error: ApiError | None = None


class Part(msgspec.Struct, frozen=True, tag=True):
    """A part of a volume's contents, encoded as capture protocol frames. An empty chunk marks the end."""

    frames: bytes = b""


Said = TypeVar("Said", Errand, Reply, Part)
_DECODER = msgspec.msgpack.Decoder(Errand | Reply | Part)


def check_asker(core: Core, service: Service, asker: NodeId, *, touches: bool = True) -> None:
    """Check that the owner of the node `requester` may modify the service.

    If `accesses_data` is set, the node must also be allowed to run the service.

    Raises:
        CollaError: `not_allowed` if a check fails.
    """
    member, owner = core.membership.owner_of(asker), core.member_name(service.owner)
    if member is None or not may_change(core.membership, member, service.owner, *service.delegates):
        raise CollaError("not_allowed", f"You may not manage the volume of {service.name}, which belongs to {owner}.", f"Ask {owner} to do it.")
    if touches and not service.entrusted_to(asker, member):
        text = f"Only nodes that are allowed to run {service.name} can access its volume."
        raise CollaError("not_allowed", text, f"Run the command on one of {owner}'s nodes.")


class Talk:
    """One end of a snapshot RPC stream.

    Methods raise `CollaError`: `unreachable` if the stream fails, or the error that the peer responds with.
    """

    def __init__(self, stream: LinkStream, other: str) -> None:
        self._stream, self._other = stream, other
        self._reader = FrameReader(stream, idle_timeout_s=None)

    async def say(self, said: Errand | Reply | Part) -> None:
        """Send one message, returning once the stream has accepted it."""
        async with self._within(SILENT_S):
            await self._stream.write(encode_frame(said))

    async def hear(self, kind: type[Said], timeout_s: float = ANSWER_S) -> Said:
        """Return the next message, which must be of type `kind`."""
        async with self._within(timeout_s):
            said = await self._reader.read_frame(
                _DECODER, FRAME_BYTES_MAX if kind is Part else WORDS_BYTES_MAX
            )
            if isinstance(said, Reply) and said.error is not None:
                raise CollaError(
                    legacy_names.RPC_ERROR_CODES[said.error.code], said.error.message, said.error.hint
                )
            if not isinstance(said, kind):
                raise ValueError("it sent an unexpected message")
            return said

    async def say_tree(self, tree: Tree) -> None:
        """Send a volume's full contents, followed by the end marker."""
        async for portion in portions(tree):
            await self.say(Part(b"".join(map(changes.encode, portion))))
        await self.say(Part())

    async def hear_tree(self) -> AsyncIterator[Change]:
        """Yield the volume contents that the peer sends, up to the end marker."""
        frames = changes.Frames()
        while (part := await self.hear(Part, SILENT_S)).frames:
            async with self._within(SILENT_S):
                heard = frames.feed(part.frames)
            for change in heard:
                if not isinstance(change, Entry | Pages):
                    raise unreachable(self._other, "it sent a message that is neither a file entry nor file data")
                yield change

    async def end(self, reply: Reply) -> None:
        """Send the final response and wait for the peer to close the stream."""
        await self.say(reply)
        with contextlib.suppress(LinkError, TimeoutError):
            async with asyncio.timeout(SILENT_S):
                while await self._stream.read(WORDS_BYTES_MAX):
                    pass

    @contextlib.asynccontextmanager
    async def _within(self, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except (LinkError, TimeoutError, FrameError, ValueError, *UNDECODABLE) as error:
            raise unreachable(self._other, str(error)) from None


def unreachable(computer: str, why: str) -> CollaError:
    """Build the `unreachable` error for an RPC that was interrupted. An empty `reason` means a timeout."""
    text = f"The request to {computer} failed: {why or 'it timed out'}."
    return CollaError(
        "unreachable", text, "Check the current state with `colla volume inspect`, then try again."
    )
