"""What one computer asks of another that has a service's data, on a stream of its own, and who may ask it.

    asker: Errand        other: Reply, which says no more than that it may
    a state travels as `Part`s, ended by an empty one: to the asker for `read`, from it for a `replace` that names no state
    other: Reply

A `Reply` with an error may come instead of anything. A state that breaks off is an error, never a shorter state.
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
"""Of an errand, and of a reply."""
ANSWER_S: Final = 15.0
SILENT_S: Final = 300.0
"""How long a state may stand still on its way."""


class Errand(msgspec.Struct, frozen=True, tag=True):
    """`state`: a cut, or a branch of the asked computer; empty: the data as they are, or for `replace` those that follow.

    It is not done before the asked computer knows `version` of the service.
    """

    service: ServiceId
    what: Literal["capture", "cut", "read", "replace", "drop"]
    state: Annotated[str, msgspec.Meta(max_length=64)] = ""
    occasion: Occasion = "restore"
    version: Count = 0


class Reply(msgspec.Struct, frozen=True, tag=True):
    """`name`: of the cut (empty while it is still being stored), of the branch with what was replaced, or of the way of capture."""

    name: str = ""
    text: str = ""
    trouble: str = ""
    error: ApiError | None = None


class Part(msgspec.Struct, frozen=True, tag=True):
    """Changes in their own encoding."""

    frames: bytes = b""


Said = TypeVar("Said", Errand, Reply, Part)
_DECODER = msgspec.msgpack.Decoder(Errand | Reply | Part)


def check_asker(core: Core, service: Service, asker: NodeId, *, touches: bool = True) -> None:
    """Who may change a service may ask; what `touches` the data, only from a computer that may have them. Raises `not_allowed`."""
    member, owner = core.membership.owner_of(asker), core.member_name(service.owner)
    if member is None or not may_change(core.membership, member, service.owner, *service.delegates):
        raise CollaError("not_allowed", f"The data of {service.name} are {owner}'s.", f"Ask {owner}.")
    if touches and not service.entrusted_to(asker, member):
        text = f"The data of {service.name} are only for computers that may run it."
        raise CollaError("not_allowed", text, f"Do it on one of {owner}'s.")


class Talk:
    """One end of such a stream. Raises `CollaError`: `unreachable`, and what the `other` computer replies."""

    def __init__(self, stream: LinkStream, other: str) -> None:
        self._stream, self._other = stream, other
        self._reader = FrameReader(stream, idle_timeout_s=None)

    async def say(self, said: Errand | Reply | Part) -> None:
        """Returns when it is on its way."""
        async with self._within(SILENT_S):
            await self._stream.write(encode_frame(said))

    async def hear(self, kind: type[Said], timeout_s: float = ANSWER_S) -> Said:
        """The next thing, which must be of that kind."""
        async with self._within(timeout_s):
            said = await self._reader.read_frame(
                _DECODER, FRAME_BYTES_MAX if kind is Part else WORDS_BYTES_MAX
            )
            if isinstance(said, Reply) and said.error is not None:
                raise CollaError(
                    legacy_names.RPC_ERROR_CODES[said.error.code], said.error.message, said.error.hint
                )
            if not isinstance(said, kind):
                raise ValueError("it speaks out of turn")
            return said

    async def say_tree(self, tree: Tree) -> None:
        """All of a state."""
        async for portion in portions(tree):
            await self.say(Part(b"".join(map(changes.encode, portion))))
        await self.say(Part())

    async def hear_tree(self) -> AsyncIterator[Change]:
        """All of a state."""
        frames = changes.Frames()
        while (part := await self.hear(Part, SILENT_S)).frames:
            async with self._within(SILENT_S):
                heard = frames.feed(part.frames)
            for change in heard:
                if not isinstance(change, Entry | Pages):
                    raise unreachable(self._other, "it sends what is no part of a state")
                yield change

    async def end(self, reply: Reply) -> None:
        """Say the last word, and wait until the other has hung up."""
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
    """An errand broke off (`unreachable`)."""
    text = f"{computer} stopped answering: {why or 'not in time'}."
    return CollaError(
        "unreachable", text, "`colla volume inspect` shows how things stand now; then try again."
    )
