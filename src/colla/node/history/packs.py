"""The storage format of snapshots: compressed, encrypted blocks in pack objects, plus an index, as in restic.

A snapshot reuses the packs of the previous one, so it costs only what has changed. Each pack has its own key,
which is stored only in indexes. Indexes are encrypted like all named objects of a service.

Invariants:
- Identical blocks are stored once per snapshot.
- A snapshot references at most `REUSED_MAX` old packs and about `NEW_PACKS_MAX` new ones, so that one record
  can list them.
- An index is untrusted input and is decoded within size limits.
"""

from __future__ import annotations

import asyncio
import os
from bisect import bisect_right
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Final

import msgspec
import zstandard
from msgspec import Meta

from colla.core.objects.names import NEEDS_MAX
from colla.environments.bridge import changes
from colla.environments.bridge.changes import BLOCK_BYTES, PAGE_BYTES, Change, Entry, Pages
from colla.model.errors import UNDECODABLE
from colla.model.formats import FormatHeader, check_format_version
from colla.model.ids import KEY, ObjectId, digest
from colla.model.keeping import Count
from colla.model.manifest import Chunk, FileManifest
from colla.model.sealing import CONTENT_KEY_BYTES, ContentCipher
from colla.model.service import SECRETS_MAX, Keeps, SealedSecret
from colla.node.durable_files import disk_errors
from colla.node.history.trees import Portion, Tree, portions, unsound
from colla.node.object_store import ObjectStore

INDEX_VERSION: Final = 1
"""The format version of a snapshot: its index and the packs that the index references."""
PACK_BYTES: Final = 16 << 20
NEW_MAX: Final = 256
REUSED_MAX: Final = 512
SMALL_BYTES: Final = 1 << 20
SMALL_MAX: Final = 24
"""If there are more small packs than this, their blocks are repacked instead of reused."""
INDEX_BYTES_MAX: Final = 256 << 20
LISTED_BLOCK_BYTES_MAX: Final = 56
SECRETS_BYTES_MAX: Final = SECRETS_MAX * (80 << 10)
"""The most that one block, and all secrets together, can occupy in a valid index."""
CHUNKS_REMEMBERED: Final = 32
"""How many chunks the reader caches.

A frequently changed file has its blocks interleaved across many packs.
"""
HASH_BYTES: Final = 20


class Pack(msgspec.Struct, frozen=True, array_like=True):
    """An object that holds a sequence of encrypted snapshot blocks, and the key that decrypts them."""

    object: Annotated[ObjectId, KEY]
    size_bytes: Count
    key: Annotated[bytes, KEY]


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The location of a block of file data in a snapshot's packs.

    `pack` indexes the snapshot's pack list, `sequence` is the block's number in that pack, and `offset` is
    its byte offset.
    """

    hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    pack: Count
    place: Count
    offset: Count
    size_bytes: Annotated[int, Meta(ge=1, le=2 * BLOCK_BYTES)]


class Listed(msgspec.Struct, frozen=True, array_like=True):
    """One encoded file entry of a snapshot, with its blocks by block number. Missing blocks are all zeros."""

    entry: bytes
    blocks: dict[Count, Block]


class Index(msgspec.Struct, frozen=True):
    """The table of contents of a snapshot: its packs, its files and the service's secrets at that time.

    The secrets stay encrypted for the owner's nodes, so not every reader of the index can decrypt them.
    """

    packs: tuple[Pack, ...] = ()
    entries: tuple[Listed, ...] = ()
    secrets: tuple[SealedSecret, ...] = ()
    format_version: int = INDEX_VERSION


class _Outline(msgspec.Struct, frozen=True):
    """A partly decoded `SnapshotIndex`.

    It allows size checks first, because decoding multiplies the memory use.
    """

    packs: Annotated[tuple[Pack, ...], Meta(max_length=NEEDS_MAX)]
    entries: Annotated[tuple[tuple[bytes, msgspec.Raw], ...], Meta(max_length=changes.ENTRIES_MAX)]
    secrets: msgspec.Raw


_BLOCKS = msgspec.msgpack.Decoder(dict[Count, Block])
_SECRETS = msgspec.msgpack.Decoder(Annotated[tuple[SealedSecret, ...], Meta(max_length=SECRETS_MAX)])


def encode_index(index: Index) -> bytes:
    """Serialize and compress an index.

    Raises `CollaError` (`bad_data`) if it is too large to be read back.
    """
    plain = msgspec.msgpack.encode(index)
    if len(plain) > INDEX_BYTES_MAX:
        raise unsound("it is too large for a snapshot")
    return zstandard.compress(plain)


def decode_index(packed: bytes, kept_bytes_max: int = 0) -> Index:
    """Decompress, decode and validate an untrusted snapshot index.

    Args:
        volume_bytes_max: The volume's size limit, which bounds the number of blocks. The default limit
            applies if it is larger, because the limit may have been lowered since the snapshot.

    Raises:
        CollaError: `bad_data` if the index is invalid or too large, or `format_too_new`.
    """
    try:
        plain = _expanded(packed, INDEX_BYTES_MAX)
        header = msgspec.msgpack.decode(plain, type=FormatHeader)
        check_format_version("The snapshot", header.format_version, INDEX_VERSION)
        outline = msgspec.msgpack.decode(plain, type=_Outline)
        blocks_max = len(outline.entries) + max(kept_bytes_max, Keeps().bytes_max) // BLOCK_BYTES
        if sum(len(blocks) for _, blocks in outline.entries) > blocks_max * LISTED_BLOCK_BYTES_MAX:
            raise unsound("they are more than `size` in [volume] allows")
        if len(outline.secrets) > SECRETS_BYTES_MAX:
            raise unsound("the snapshot's secrets are too large")
        entries = tuple(Listed(entry, _BLOCKS.decode(blocks)) for entry, blocks in outline.entries)
        index = Index(outline.packs, entries, _SECRETS.decode(outline.secrets))
    except (zstandard.ZstdError, *UNDECODABLE) as error:
        raise unsound(f"the snapshot index is malformed ({error})") from None
    if any(block.pack >= len(index.packs) for block in _blocks(index)):
        raise unsound("the snapshot index refers to a pack that it does not list")
    return index


def _expanded(packed: bytes, bytes_max: int) -> bytes:
    if not 0 <= zstandard.frame_content_size(packed) <= bytes_max:
        raise unsound("a compressed part exceeds its size limit")
    return zstandard.decompress(packed)


def _blocks(index: Index) -> Iterator[Block]:
    return (block for listed in index.entries for block in listed.blocks.values())


def reusable(before: Index, held: Collection[ObjectId]) -> dict[bytes, tuple[Pack, Block]]:
    """Find the blocks of the previous snapshot that the next one may reference instead of storing again.

    A pack qualifies if it is in `stored` and `previous` references at least half of its bytes. At most
    `REUSED_MAX` packs are used, and small packs are skipped when there are more than `SMALL_MAX` of them.

    Returns:
        Block hash -> (pack, location in the pack). A block covers up to 64 KiB of a file.
    """
    blocks = {block.hash: block for block in _blocks(before)}
    used: Counter[Pack] = Counter()
    for block in blocks.values():
        used[before.packs[block.pack]] += block.size_bytes
    good = [
        pack
        for pack, size in used.most_common(REUSED_MAX)
        if pack.object in held and 2 * size >= pack.size_bytes
    ]
    large = [pack for pack in good if pack.size_bytes >= SMALL_BYTES]
    chosen = set(good if len(good) - len(large) <= SMALL_MAX else large)
    return {
        one.hash: (before.packs[one.pack], one) for one in blocks.values() if before.packs[one.pack] in chosen
    }


class Packing:
    """Splits a volume's contents into deduplicated, encrypted packs and builds one snapshot index.

    Each pack is written to the file `scratch`, which the callback `store` turns into an object.
    """

    def __init__(
        self,
        old: dict[bytes, tuple[Pack, Block]],
        scratch: Path,
        store: Callable[[Path], Awaitable[ObjectId]],
    ) -> None:
        self._old, self._scratch, self._store = old, scratch, store
        self._compress = zstandard.ZstdCompressor(level=3).compress
        self._numbers: dict[bytes, int] = {}
        self._packs: dict[bytes, Pack] = {}
        """Both maps use the pack's encryption key, because its object ID is not known until it is stored."""
        self._known: dict[bytes, Block] = {}
        self._entries: list[Listed] = []
        self._file_bytes = 0
        self._number, self._block = -1, bytearray()
        self._sealed: list[bytes] = []
        self._begin_pack()

    async def run(self, tree: Tree, size_bytes: int) -> Index:
        """Store `tree`, whose approximate size is `size_bytes`, as packs and return the index.

        Raises:
            CollaError: `bad_data`, `disk_full`, or an error of the `store` callback.
        """
        async for portion in portions(tree):
            await asyncio.to_thread(self._take, portion)
            if self._offset >= max(PACK_BYTES, size_bytes // NEW_MAX):
                await self._end_pack()
        self._end_block()
        await asyncio.to_thread(self._take, [])
        if self._offset:
            await self._end_pack()
        return Index(tuple(self._packs[key] for key in self._numbers), tuple(self._entries))

    def _begin_pack(self) -> None:
        self._key = os.urandom(CONTENT_KEY_BYTES)
        self._cipher = ContentCipher(self._key)
        self._place = self._offset = 0

    async def _end_pack(self) -> None:
        self._packs[self._key] = Pack(await self._store(self._scratch), self._offset, self._key)
        await asyncio.to_thread(self._scratch.unlink)
        self._begin_pack()

    def _take(self, portion: Portion) -> None:
        for change in portion:
            if isinstance(change, Entry):
                self._end_block()
                self._entries.append(Listed(changes.encode(change)[changes.LENGTH.size :], {}))
                self._file_bytes = change.size
            else:
                self._fill(change.first * PAGE_BYTES, memoryview(change.data))
        with disk_errors(self._scratch), self._scratch.open("ab") as file:
            file.writelines(self._sealed)
        self._sealed.clear()

    def _fill(self, offset: int, data: memoryview) -> None:
        while data:
            number, within = divmod(offset, BLOCK_BYTES)
            if number != self._number:
                self._end_block()
                self._number = number
                self._block = bytearray(min(BLOCK_BYTES, self._file_bytes - number * BLOCK_BYTES))
            piece = data[: BLOCK_BYTES - within]
            self._block[within : within + len(piece)] = piece
            offset, data = offset + len(piece), data[len(piece) :]

    def _end_block(self) -> None:
        if self._number >= 0:
            content = bytes(self._block)
            named = digest(content)[:HASH_BYTES]
            if named not in self._known:
                self._known[named] = self._placed(named, content)
            self._entries[-1].blocks[self._number] = self._known[named]
            self._number = -1

    def _placed(self, named: bytes, content: bytes) -> Block:
        if named in self._old:
            pack, block = self._old[named]
            self._packs[pack.key] = pack
            return msgspec.structs.replace(block, pack=self._numbers.setdefault(pack.key, len(self._numbers)))
        sealed = self._cipher.seal(self._place, False, self._compress(content))
        number = self._numbers.setdefault(self._key, len(self._numbers))
        block = Block(named, number, self._place, self._offset, len(sealed))
        self._sealed.append(sealed)
        self._place, self._offset = self._place + 1, self._offset + len(sealed)
        return block


class Unpacking:
    """Reads a snapshot's contents, given its index and an object store that has all of its packs."""

    def __init__(self, index: Index, objects: ObjectStore) -> None:
        self._index, self._objects = index, objects
        self._layouts: dict[ObjectId, tuple[tuple[Chunk, ...], list[int]]] = {}
        self._chunks: dict[bytes, bytes] = {}

    async def tree(self) -> AsyncIterator[Change]:
        """Yield the snapshot's entries and pages, verifying each block.

        Raises:
            CollaError: `bad_data`, or an error of `ObjectStore.read_chunk`.
        """
        try:
            for listed in self._index.entries:
                entry = changes.decode(listed.entry)
                if not isinstance(entry, Entry):
                    raise unsound("the snapshot index contains an invalid entry")
                yield entry
                for number, block in listed.blocks.items():
                    yield Pages(entry.path, number * (BLOCK_BYTES // PAGE_BYTES), await self._content(block))
        except (ValueError, zstandard.ZstdError) as error:
            raise unsound(str(error)) from None

    async def _content(self, block: Block) -> bytes:
        pack = self._index.packs[block.pack]
        if pack.object not in self._layouts:
            manifest = await self._objects.manifest(pack.object)
            if not isinstance(manifest, FileManifest):
                raise unsound("a pack is a directory object instead of a file")
            self._layouts[pack.object] = (
                manifest.chunks,
                [0, *accumulate(one.size for one in manifest.chunks)],
            )
        chunks, starts = self._layouts[pack.object]
        at, end, sealed = bisect_right(starts, block.offset) - 1, block.offset + block.size_bytes, b""
        while at < len(chunks) and starts[at] < end:
            sealed += (await self._chunk(chunks[at]))[max(0, block.offset - starts[at]) : end - starts[at]]
            at += 1
        content = _expanded(ContentCipher(pack.key).open(block.place, False, sealed), BLOCK_BYTES)
        if digest(content)[:HASH_BYTES] != block.hash:
            raise unsound("a block does not match its hash in the snapshot index")
        return content

    async def _chunk(self, chunk: Chunk) -> bytes:
        data = self._chunks.pop(chunk.id, None) or await self._objects.read_chunk(chunk.id)
        self._chunks[chunk.id] = data
        if len(self._chunks) > CHUNKS_REMEMBERED:
            del self._chunks[next(iter(self._chunks))]
        return data
