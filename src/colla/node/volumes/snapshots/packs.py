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
from msgspec import Meta

from colla.capture import protocol
from colla.capture.protocol import BLOCK_BYTES, PAGE_BYTES, FileChange, FileEntry, PageWrite
from colla.core.objects.names import DEPENDENCIES_MAX
from colla.model.encryption import CONTENT_KEY_BYTES, ContentCipher
from colla.model.errors import DECODE_ERRORS
from colla.model.formats import FormatHeader, check_format_version, prepare_for_threads
from colla.model.ids import KEY, ObjectId, digest
from colla.model.manifest import Chunk, FileManifest
from colla.model.service import SECRETS_MAX, EncryptedSecret, VolumeSpec
from colla.model.volume import Count
from colla.node.objects import ObjectStore
from colla.node.storage.durable_files import translate_disk_errors
from colla.node.volumes.snapshots.tree_stream import TreeBatch, TreeStream, bad_data_error, validated_batches

INDEX_VERSION: Final = 3
"""The format version of a snapshot: its index and the packs that the index references."""
PACK_BYTES: Final = 16 << 20
NEW_PACKS_MAX: Final = 256
REUSED_MAX: Final = 512
SMALL_BYTES: Final = 1 << 20
SMALL_MAX: Final = 24
"""If there are more small packs than this, their blocks are repacked instead of reused."""
INDEX_BYTES_MAX: Final = 256 << 20
LISTED_BLOCK_BYTES_MAX: Final = 56
SECRETS_BYTES_MAX: Final = SECRETS_MAX * (80 << 10)
"""The most that one block, and all secrets together, can occupy in a valid index."""
CHUNK_CACHE_SIZE: Final = 32
"""How many chunks the reader caches.

A frequently changed file has its blocks interleaved across many packs.
"""
HASH_BYTES: Final = 20


class SnapshotPack(msgspec.Struct, frozen=True, array_like=True):
    """A reference to a pack, which is a stored object with many encrypted blocks of a snapshot's data.

    Attributes:
        object: The pack's ID in the object store.
        key: The symmetric key that decrypts its blocks.
    """

    object: Annotated[ObjectId, KEY]
    size_bytes: Count
    key: Annotated[bytes, KEY]


class PackedBlock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The location of one block (up to 64 KiB) of file data in a snapshot's pack files, as in restic.

    Attributes:
        hash: The hash of the block's plaintext.
        pack: An index into the snapshot's list of packs.
        sequence: The block's number in that pack.
        offset: Its byte offset in that pack.
        size_bytes: Its size after compression and encryption.
    """

    hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    pack: Count
    sequence: Count
    offset: Count
    size_bytes: Annotated[int, Meta(ge=1, le=2 * BLOCK_BYTES)]


class IndexedFile(msgspec.Struct, frozen=True, array_like=True):
    """One file, directory or link in the table of contents of a volume snapshot.

    Attributes:
        entry: Its path and metadata, as an encoded `FileEntry`.
        blocks: Where each 64 KiB block of the file is stored, by the block's number in the file. A block that
            is not listed holds only zeros.
    """

    entry: bytes
    blocks: dict[Count, PackedBlock]


class SnapshotIndex(msgspec.Struct, frozen=True):
    """The table of contents of a volume snapshot.

    Attributes:
        packs: The stored objects that hold the encrypted blocks of file data.
        entries: The files, directories and links, with the locations of their blocks.
        secrets: The service's secrets at the time of the snapshot. They stay encrypted for the owner's nodes,
            so not every reader of the index can decrypt them.
        is_retained: Whether the volume replicas retain the files, so that the index holds only the secrets.
    """

    packs: tuple[SnapshotPack, ...] = ()
    entries: tuple[IndexedFile, ...] = ()
    secrets: tuple[EncryptedSecret, ...] = ()
    is_retained: bool = False
    format_version: int = INDEX_VERSION


class _IndexOutline(msgspec.Struct, frozen=True):
    """A partly decoded `SnapshotIndex`.

    It allows size checks first, because decoding multiplies the memory use.
    """

    packs: Annotated[tuple[SnapshotPack, ...], Meta(max_length=DEPENDENCIES_MAX)]
    entries: Annotated[tuple[tuple[bytes, msgspec.Raw], ...], Meta(max_length=protocol.ENTRIES_MAX)]
    secrets: msgspec.Raw
    is_retained: bool


prepare_for_threads(_IndexOutline)


_BLOCKS = msgspec.msgpack.Decoder(dict[Count, PackedBlock])
_SECRETS = msgspec.msgpack.Decoder(Annotated[tuple[EncryptedSecret, ...], Meta(max_length=SECRETS_MAX)])


def encode_index(index: SnapshotIndex) -> bytes:
    """Serialize and compress an index.

    Raises `CollaError` (`bad_volume_data`) if it is too large to be read back.
    """
    import zstandard

    plain = msgspec.msgpack.encode(index)
    if len(plain) > INDEX_BYTES_MAX:
        raise bad_data_error("it is too large for a snapshot")
    return zstandard.compress(plain)


def decode_index(packed: bytes, volume_bytes_max: int = 0) -> SnapshotIndex:
    """Decompress, decode and validate an untrusted snapshot index.

    Args:
        volume_bytes_max: The volume's size limit, which bounds the number of blocks. The default limit
            applies if it is larger, because the limit may have been lowered since the snapshot.

    Raises:
        CollaError: `bad_volume_data` if the index is invalid or too large, or an error of
            `check_format_version`.
    """
    try:
        plain = _decompress(packed, INDEX_BYTES_MAX)
        header = msgspec.msgpack.decode(plain, type=FormatHeader)
        check_format_version("The snapshot", header.format_version, INDEX_VERSION)
        outline = msgspec.msgpack.decode(plain, type=_IndexOutline)
        blocks_max = len(outline.entries) + max(volume_bytes_max, VolumeSpec().max_size_bytes) // BLOCK_BYTES
        if sum(len(blocks) for _, blocks in outline.entries) > blocks_max * LISTED_BLOCK_BYTES_MAX:
            raise bad_data_error("it exceeds the `size` limit in [volume]")
        if len(outline.secrets) > SECRETS_BYTES_MAX:
            raise bad_data_error("the snapshot's secrets are too large")
        entries = tuple(IndexedFile(entry, _BLOCKS.decode(blocks)) for entry, blocks in outline.entries)
        index = SnapshotIndex(outline.packs, entries, _SECRETS.decode(outline.secrets), outline.is_retained)
    except DECODE_ERRORS as error:
        raise bad_data_error(f"the snapshot index is malformed ({error})") from None
    if any(block.pack >= len(index.packs) for block in _blocks(index)):
        raise bad_data_error("the snapshot index refers to a pack that it does not list")
    return index


def _decompress(packed: bytes, bytes_max: int) -> bytes:
    import zstandard

    try:
        if not 0 <= zstandard.frame_content_size(packed) <= bytes_max:
            raise bad_data_error("a compressed part exceeds its size limit")
        return zstandard.decompress(packed)
    except zstandard.ZstdError as error:
        raise bad_data_error(f"a compressed part is malformed ({error})") from None


def _blocks(index: SnapshotIndex) -> Iterator[PackedBlock]:
    return (block for listed in index.entries for block in listed.blocks.values())


def reusable_blocks(
    previous: SnapshotIndex, stored: Collection[ObjectId]
) -> dict[bytes, tuple[SnapshotPack, PackedBlock]]:
    """Find the blocks of file data that the next snapshot can share with the previous one.

    Blocks of up to 64 KiB are stored together in objects called packs. A pack is reused only if it still
    exists and the previous snapshot uses at least half of its bytes. At most 512 packs are reused, and those
    under 1 MiB are not if there are more than 24 of them.

    Args:
        previous: The table of contents of the previous snapshot.
        stored: The IDs of the packs that some node still stores.

    Returns:
        The pack and the location in it for each reusable block, by the block's hash.
    """
    blocks = {block.hash: block for block in _blocks(previous)}
    used: Counter[SnapshotPack] = Counter()
    for block in blocks.values():
        used[previous.packs[block.pack]] += block.size_bytes
    eligible = [
        pack
        for pack, size in used.most_common(REUSED_MAX)
        if pack.object in stored and 2 * size >= pack.size_bytes
    ]
    large = [pack for pack in eligible if pack.size_bytes >= SMALL_BYTES]
    chosen = set(eligible if len(eligible) - len(large) <= SMALL_MAX else large)
    return {
        one.hash: (previous.packs[one.pack], one)
        for one in blocks.values()
        if previous.packs[one.pack] in chosen
    }


class SnapshotWriter:
    """Writes a volume snapshot as deduplicated, encrypted blocks in pack files, as restic does.

    Each pack is written to the temporary file `scratch`, and the callback `store` then stores that file in
    the group and returns its ID. Blocks whose hash is in `reusable` are referenced in older packs instead of
    being written.
    """

    def __init__(
        self,
        reusable: dict[bytes, tuple[SnapshotPack, PackedBlock]],
        scratch: Path,
        store: Callable[[Path], Awaitable[ObjectId]],
    ) -> None:
        import zstandard

        self._reusable, self._scratch, self._store = reusable, scratch, store
        self._compress = zstandard.ZstdCompressor(level=3).compress
        self._numbers: dict[bytes, int] = {}
        self._packs: dict[bytes, SnapshotPack] = {}
        """Both maps use the pack's encryption key, because its object ID is not known until it is stored."""
        self._known: dict[bytes, PackedBlock] = {}
        self._entries: list[IndexedFile] = []
        self._file_bytes = 0
        self._number, self._block = -1, bytearray()
        self._encrypted_blocks: list[bytes] = []
        self._begin_pack()

    async def run(self, tree: TreeStream, size_bytes: int) -> SnapshotIndex:
        """Store a volume's contents (`tree`) as encrypted pack files, and return a table of contents.

        The caller must store that table. `size_bytes` is the approximate size of the contents, from which the
        size of the packs is chosen.

        Raises:
            CollaError: `bad_volume_data`, `disk_full`, or an error of the `store` callback.
        """
        async for batch in validated_batches(tree):
            await asyncio.to_thread(self._add_batch, batch)
            if self._offset >= max(PACK_BYTES, size_bytes // NEW_PACKS_MAX):
                await self._end_pack()
        self._end_block()
        await asyncio.to_thread(self._add_batch, [])
        if self._offset:
            await self._end_pack()
        return SnapshotIndex(tuple(self._packs[key] for key in self._numbers), tuple(self._entries))

    def _begin_pack(self) -> None:
        self._key = os.urandom(CONTENT_KEY_BYTES)
        self._cipher = ContentCipher(self._key)
        self._sequence = self._offset = 0

    async def _end_pack(self) -> None:
        self._packs[self._key] = SnapshotPack(await self._store(self._scratch), self._offset, self._key)
        await asyncio.to_thread(self._scratch.unlink)
        self._begin_pack()

    def _add_batch(self, batch: TreeBatch) -> None:
        for change in batch:
            if isinstance(change, FileEntry):
                self._end_block()
                self._entries.append(IndexedFile(protocol.encode(change)[protocol.LENGTH.size :], {}))
                self._file_bytes = change.size
            else:
                self._fill(change.first_page * PAGE_BYTES, memoryview(change.data))
        with translate_disk_errors(self._scratch), self._scratch.open("ab") as file:
            file.writelines(self._encrypted_blocks)
        self._encrypted_blocks.clear()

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
            block_hash = digest(content)[:HASH_BYTES]
            if block_hash not in self._known:
                self._known[block_hash] = self._store_block(block_hash, content)
            self._entries[-1].blocks[self._number] = self._known[block_hash]
            self._number = -1

    def _store_block(self, block_hash: bytes, content: bytes) -> PackedBlock:
        if block_hash in self._reusable:
            pack, block = self._reusable[block_hash]
            self._packs[pack.key] = pack
            return msgspec.structs.replace(block, pack=self._numbers.setdefault(pack.key, len(self._numbers)))
        encrypted = self._cipher.encrypt(self._sequence, False, self._compress(content))
        number = self._numbers.setdefault(self._key, len(self._numbers))
        block = PackedBlock(block_hash, number, self._sequence, self._offset, len(encrypted))
        self._encrypted_blocks.append(encrypted)
        self._sequence, self._offset = self._sequence + 1, self._offset + len(encrypted)
        return block


class SnapshotReader:
    """Reads the files of a volume snapshot, given its table of contents (`index`).

    All pack objects that the index lists, which hold the encrypted file data, must already be in the local
    store `objects`.
    """

    def __init__(self, index: SnapshotIndex, objects: ObjectStore) -> None:
        self._index, self._objects = index, objects
        self._layouts: dict[ObjectId, tuple[tuple[Chunk, ...], list[int]]] = {}
        self._chunks: dict[bytes, bytes] = {}

    async def read_tree(self) -> AsyncIterator[FileChange]:
        """Yield the snapshot's contents: each file's, directory's or link's metadata, then any data.

        Each block of data is decrypted and verified against its hash.

        Raises:
            CollaError: `bad_volume_data`, or an error of `ObjectStore.read_chunk`.
        """
        try:
            for listed in self._index.entries:
                entry = protocol.decode(listed.entry)
                if not isinstance(entry, FileEntry):
                    raise bad_data_error("the snapshot index contains an invalid entry")
                yield entry
                for number, block in listed.blocks.items():
                    yield PageWrite(
                        entry.path, number * (BLOCK_BYTES // PAGE_BYTES), await self._read_block(block)
                    )
        except ValueError as error:
            raise bad_data_error(str(error)) from None

    async def _read_block(self, block: PackedBlock) -> bytes:
        pack = self._index.packs[block.pack]
        if pack.object not in self._layouts:
            manifest = await self._objects.manifest(pack.object)
            if not isinstance(manifest, FileManifest):
                raise bad_data_error("a pack is a directory object instead of a file")
            self._layouts[pack.object] = (
                manifest.chunks,
                [0, *accumulate(one.size for one in manifest.chunks)],
            )
        chunks, starts = self._layouts[pack.object]
        at, end, encrypted = bisect_right(starts, block.offset) - 1, block.offset + block.size_bytes, b""
        while at < len(chunks) and starts[at] < end:
            encrypted += (await self._read_chunk(chunks[at]))[
                max(0, block.offset - starts[at]) : end - starts[at]
            ]
            at += 1
        content = _decompress(ContentCipher(pack.key).decrypt(block.sequence, False, encrypted), BLOCK_BYTES)
        if digest(content)[:HASH_BYTES] != block.hash:
            raise bad_data_error("a block does not match its hash in the snapshot index")
        return content

    async def _read_chunk(self, chunk: Chunk) -> bytes:
        data = self._chunks.pop(chunk.id, None) or await self._objects.read_chunk(chunk.id)
        self._chunks[chunk.id] = data
        if len(self._chunks) > CHUNK_CACHE_SIZE:
            del self._chunks[next(iter(self._chunks))]
        return data
