"""Finds a page in all versions of a store, to send it to a peer or to overwrite a corrupt copy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from colla.volume_format.pages import PAGE_BYTES, hash_page
from colla.volume_format.reader import BLOCK_COLUMNS, StoreReader
from colla.volume_format.rows import BLOCK_PAGES, END_BLOCK, INODE_MAX, PageKey, decode_overlays


class _PagePlace(NamedTuple):
    """A row of `contents`, and the page's bytes in it."""

    content: int
    part: slice


def _find_places(reader: StoreReader, key: PageKey) -> Iterator[_PagePlace]:
    inode, page, page_hash = key
    block, index = divmod(page, BLOCK_PAGES)
    if not (0 < inode <= INODE_MAX and 0 <= block < END_BLOCK):
        return
    seen = {0}
    for columns in reader.query(
        f"SELECT {BLOCK_COLUMNS} FROM blocks WHERE inode = ? AND block = ?", inode, block
    ):
        row = reader.verify_block(inode, columns)
        if overlay := decode_overlays(row.overlays).get(index):
            place = _PagePlace(overlay[1], slice(0, None))
        else:
            place = _PagePlace(row.chunk, slice(index * PAGE_BYTES, (index + 1) * PAGE_BYTES))
        if place.content not in seen and reader.read_page_hashes(row)[index] == page_hash:
            yield place
        seen.add(place.content)


def find_intact_page(reader: StoreReader, key: PageKey) -> bytes:
    """Return a page that matches its hash, or b"" if no version has one."""
    for place in _find_places(reader, key):
        data = reader.read_content(place.content)[place.part]
        if hash_page(data) == key[2]:
            return data
    return b""


def plan_repair(reader: StoreReader, key: PageKey, data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the ID and the repaired data of each row of `contents` that should have the page `data`."""
    for place in _find_places(reader, key):
        content = bytearray(reader.read_content(place.content).ljust(place.part.start, b"\0"))
        content[place.part] = data.ljust(PAGE_BYTES, b"\0")
        yield place.content, bytes(content).rstrip(b"\0")
