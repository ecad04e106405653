"""Reads what is left of the newest committed version in a store's file, like `fsck` without the repairs.

Invariants: every byte of content that is yielded matches its hash, and damaged pages become zeros. If nothing
is reported, the rows match the version's digest, so the tree is complete.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sqlite3
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from colla.capture.protocol import DIRECTORY, PATH_BYTES_MAX, FileEntry, PageWrite
from colla.model.errors import DECODE_ERRORS
from colla.node.volumes.storage.path_reader import join_path, make_entry
from colla.node.volumes.storage.scratch import ScratchTable
from colla.node.volumes.storage.store import StoreMetadata
from colla.node.volumes.transfer.sqlite_file import RowCell, SqliteFile
from colla.volume_format import rows
from colla.volume_format.pages import (
    BLOCK_BYTES,
    PAGE_BYTES,
    ZERO_PAGE_HASH,
    combine_page_hashes,
    hash_bytes,
    hash_page,
)
from colla.volume_format.rows import BLOCK_PAGES, ROOT, BlockRow, InodeRecord, InodeRow, NameRow

LOST_AND_FOUND: Final = b"lost+found"
_SCHEMA_PAGE: Final = 1

RecordT = TypeVar("RecordT")
LossReporter = Callable[[bytes, str], None]
"""Takes a path, or b"" for the whole volume, and a sentence on what could not be read there."""


class StoreFile(SqliteFile):
    """The tables of a store that may be damaged."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, PAGE_BYTES)
        # If the schema is lost, the tables are where a new store has them.
        with contextlib.closing(sqlite3.connect(":memory:")) as model:
            model.executescript(rows.SCHEMA)
            self.roots = dict[str, int](model.execute("SELECT name, rootpage FROM sqlite_master"))
        for cell in self.list_cells(_SCHEMA_PAGE):
            match self.read_row(cell):
                case [b"table", bytes(name), _, int(root), _]:
                    self.roots[name.decode(errors="replace")] = root
                case _:
                    continue

    def list_rows(self, table: str) -> Iterator[list[Any] | None]:
        """Yield the result of `read_row` for each row that can be found."""
        return map(self.read_row, self.list_cells(self.roots[table]))

    def read_record(self, record: int, record_type: type[RecordT]) -> RecordT | None:
        """Return a row of the table `metadata`, or None if it is missing or damaged."""
        for cell in self.list_cells(self.roots["metadata"]):
            match self.read_row(cell) if cell.rowid == record else None:
                case [_, bytes(value), checksum] if hash_bytes(value) == checksum:
                    with contextlib.suppress(*DECODE_ERRORS):
                        return msgspec.msgpack.decode(value, type=record_type)
                case _:
                    continue
        return None


class _SurvivingRows:
    """An index of the rows of one version that match their checksums.

    Attributes:
        numbers: The number of every inode of which anything is left.
        named: The inodes that have a name.
        total: The sum of the rows' weights.
    """

    def __init__(self, file: StoreFile, version: int) -> None:
        self.numbers = ScratchTable(int)
        self.named = ScratchTable(bool)
        self.total = 0
        self._file = file
        self._version = version
        self._inodes = ScratchTable(tuple[int, bytes])
        self._names = ScratchTable(NameRow)
        self._blocks = ScratchTable(BlockRow)
        self._chunks = self._locate_rows("chunks")
        self._contents = self._locate_rows("contents")
        self._load_inodes()
        self._load_names()
        self._load_blocks()

    def _locate_rows(self, table: str) -> ScratchTable[RowCell]:
        cells = ScratchTable(RowCell)
        for cell in self._file.list_cells(self._file.roots[table]):
            cells[cell.rowid] = cell
        return cells

    def _is_visible(self, born: int, died: object) -> bool:
        return born <= self._version and (not isinstance(died, int) or died > self._version)

    def _load_inodes(self) -> None:
        for columns in self._file.list_rows("inodes"):
            match columns:
                case [int(inode), int(born), died, *_, bytes(value)] if self._is_visible(born, died):
                    if row := rows.decode_inode_row(inode, born, value):
                        self._inodes[inode] = (born, value)
                        self.numbers[inode] = inode
                        self.total += rows.weigh_inode(inode, row)
                case _:
                    continue

    def _load_names(self) -> None:
        for columns in self._file.list_rows("names"):
            match columns:
                case [int(parent), bytes(name), int(born), died, _, int(inode), 0, checksum]:
                    row = NameRow(parent, name, inode, 0, born)
                    if self._is_visible(born, died) and rows.compute_name_checksum(row) == checksum:
                        self._names[parent.to_bytes(8) + name] = row
                        self.numbers[parent] = parent
                        self.named[inode] = True
                        self.total += rows.weigh_name(row)
                case _:
                    continue

    def _load_blocks(self) -> None:
        for columns in self._file.list_rows("blocks"):
            match columns:
                case [int(inode), int(block), int(born), died, _, bytes(), int(), bytes(), checksum]:
                    row = BlockRow._make((block, *columns[5:8], born))
                    if self._is_visible(born, died) and rows.compute_block_checksum(inode, row) == checksum:
                        self._blocks[inode.to_bytes(8) + block.to_bytes(8)] = row
                        self.numbers[inode] = inode
                case _:
                    continue

    def find_inode(self, inode: int) -> InodeRow | None:
        found = self._inodes.get(inode)
        return rows.decode_inode_row(inode, *found) if found else None

    def list_names(self, inode: int) -> Iterator[NameRow]:
        return self._names.list_between(inode.to_bytes(8), (inode + 1).to_bytes(8))

    def list_blocks(self, inode: int) -> Iterator[BlockRow]:
        return self._blocks.list_between(inode.to_bytes(8), (inode + 1).to_bytes(8))

    def _read_blob(self, table: ScratchTable[RowCell], rowid: int, column: int) -> bytes:
        cell = table.get(rowid)
        columns = self._file.read_row(cell) if cell else None
        value = columns[column] if columns and column < len(columns) else None
        return value if isinstance(value, bytes) else b""

    def read_block(self, row: BlockRow) -> tuple[bytes, list[int]]:
        """Return the 64 KiB of a block, and the indexes of the pages that are zeros because of damage."""
        chunk = self._read_blob(self._contents, row.chunk, 1)
        pages = [chunk[at : at + PAGE_BYTES] for at in range(0, BLOCK_BYTES, PAGE_BYTES)]
        expected = rows.split_hashes(self._read_blob(self._chunks, row.chunk, 2))
        expected += [ZERO_PAGE_HASH] * BLOCK_PAGES
        for index, (page_hash, content) in rows.decode_overlays(row.overlays).items():
            pages[index] = self._read_blob(self._contents, content, 1)[:PAGE_BYTES]
            expected[index] = page_hash
        found = [hash_page(page) if page else ZERO_PAGE_HASH for page in pages]
        if combine_page_hashes(found) == row.hash:
            damaged = []
        elif combine_page_hashes(expected[:BLOCK_PAGES]) == row.hash:
            damaged = [index for index in range(BLOCK_PAGES) if found[index] != expected[index]]
        else:
            damaged = list(range(BLOCK_PAGES))
        for index in damaged:
            pages[index] = b""
        return b"".join(page.ljust(PAGE_BYTES, b"\0") for page in pages), damaged

    def guess_record(self, inode: int) -> InodeRecord | None:
        """Make up a lost inode from its names or blocks, if it has any."""
        if any(self.list_names(inode)):
            return InodeRecord(stat.S_IFDIR | 0o700)
        if last := max(self.list_blocks(inode), default=None):
            size = last.block * BLOCK_BYTES + len(self.read_block(last)[0].rstrip(b"\0"))
            return InodeRecord(stat.S_IFREG | 0o600, size=size)
        return None


class SalvagedTree:
    """One pass over a store's files. Everything blocks, and reports damage instead of raising.

    Attributes:
        top_names: The names in the root.
        lost_and_found: The directory for what has no path, under a name that the volume does not use.
    """

    def __init__(self, file: StoreFile, report: LossReporter) -> None:
        self._report = report
        self._paths = ScratchTable(bytes)
        """The first path of each inode that has been yielded."""
        self._too_deep = ScratchTable(int)
        if file.has_lost_commits:
            report(b"", "The store's log (-wal) is damaged, so the latest writes may be missing.")
        metadata = file.read_record(rows.HEAD_RECORD, StoreMetadata)
        self._rows = _SurvivingRows(file, metadata.head.number if metadata else rows.NEWEST)
        if metadata is None:
            report(b"", "The record of the newest version is lost, so files may be missing or half written.")
        elif rows.encode_sum(self._rows.total) != metadata.head.totals.digest:
            report(b"", "The list of files is damaged, so files may be missing without being named here.")
        self.top_names = [row.name for row in self._rows.list_names(ROOT)]
        self.lost_and_found = LOST_AND_FOUND
        while self.lost_and_found in self.top_names:
            self.lost_and_found += b"+"

    def read(self) -> Iterator[FileEntry | PageWrite]:
        """Yield the tree as a valid stream."""
        yield from self._walk(b"", self._rows.list_names(ROOT))
        for count, inode in enumerate(self._list_unreached()):
            if count == 0:
                yield FileEntry(self.lost_and_found, DIRECTORY, 0o700)
            name = NameRow(0, b"#%d" % inode, inode, 0)
            self._report(join_path(self.lost_and_found, name.name), "Its own path is lost or too long.")
            yield from self._walk(self.lost_and_found, iter([name]))

    def _list_unreached(self) -> Iterator[int]:
        """Yield the inodes that still have no path. Those with a name get theirs below the others."""
        nameless = (inode for inode in self._rows.numbers.values() if inode not in self._rows.named)
        for candidates in (nameless, self._too_deep.values(), self._rows.numbers.values()):
            for inode in candidates:
                if inode not in (ROOT, *rows.ANNOTATION_INODES) and inode not in self._paths:
                    row = self._rows.find_inode(inode)
                    if row is None or row.record.links:
                        yield inode

    def _walk(self, top: bytes, names: Iterator[NameRow]) -> Iterator[FileEntry | PageWrite]:
        pending = [(top, names)]
        while pending:
            if (name := next(pending[-1][1], None)) is None:
                pending.pop()
            elif entry := self._place(join_path(pending[-1][0], name.name), name.inode):
                yield entry
                if entry.kind == DIRECTORY:
                    pending.append((entry.path, self._rows.list_names(name.inode)))
                elif entry.content_bytes:
                    yield from self._read_content(entry, name.inode)

    def _place(self, path: bytes, inode: int) -> FileEntry | None:
        if len(path) > PATH_BYTES_MAX:
            self._report(path, f"The path is too long for an archive. Look for #{inode} in lost+found.")
            self._too_deep[inode] = inode
            return None
        row = self._rows.find_inode(inode)
        if row and row.record.links:
            entry = make_entry(path, row.record)
        elif record := self._rows.guess_record(inode):
            self._report(path, "Its owner, mode, time and exact size are lost.")
            entry = make_entry(path, record)
        else:
            self._report(path, "Nothing but its name is left.")
            return None
        if (first := self._paths.setdefault(inode, path)) == path:
            return entry
        return None if entry.kind == DIRECTORY else dataclasses.replace(entry, link=first)

    def _read_content(self, entry: FileEntry, inode: int) -> Iterator[PageWrite]:
        total = 0
        lost_bytes = 0
        first_lost = entry.size
        for block in self._rows.list_blocks(inode):
            total += rows.weigh_block(block.block, block.hash)
            start = block.block * BLOCK_BYTES
            if start >= entry.size:
                continue
            data, damaged = self._rows.read_block(block)
            for offset in (start + index * PAGE_BYTES for index in damaged):
                lost_bytes += max(0, min(PAGE_BYTES, entry.size - offset))
                first_lost = min(first_lost, offset)
            yield PageWrite(entry.path, start // PAGE_BYTES, data[: entry.size - start])
        if lost_bytes:
            self._report(
                entry.path, f"Zeros replace {lost_bytes:,} damaged bytes, the first at {first_lost:,}."
            )
        if (row := self._rows.find_inode(inode)) and total % rows.SUM_MODULUS != row.content_sum:
            self._report(entry.path, "Its list of blocks is damaged. Zeros replace those that are missing.")
