"""The changes that are still in memory, laid over the store, and the thread that stores them.

As with the memtables of an LSM tree, requests change only the *active* epoch. Sealing it takes no disk I/O,
and the writer's thread then stores the sealed epochs in order. So no request waits for a spill, a commit, a
checkpoint or garbage collection, unless the buffer is full.

Invariant: a sealed epoch hides exactly the rows that storing it changes, and stays in the buffer until after
it is stored. A read therefore has the same result before and after the writer's transaction.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

from .reader import BATCH_ROWS, StoreReader
from .rows import (
    BLOCK_PAGES,
    PAGE_BYTES,
    ZERO_PAGE,
    Buffer,
    DirectoryEntry,
    Inode,
    StoreHead,
    connect,
    decode_checked,
)
from .writer import Epoch, FileChanges, StoreWriter

EPOCH_BYTES: Final = 4 << 20
"""An epoch of this weight is sealed, even if nobody asks for a consistency point."""
THROTTLE_BYTES: Final = 12 << 20
"""Above this weight of all epochs, files and directories with more than `SMALL_WRITER_BYTES` must wait."""
SMALL_WRITER_BYTES: Final = 1 << 20
BUFFER_BYTES_MAX: Final = 16 << 20
"""Above this weight of all epochs, every change must wait."""
ROW_WEIGHT_BYTES: Final = 4096
"""The weight of an inode or a name. It is about the largest inode, and storing it takes as long as a page."""
CACHED_INODES_MAX: Final = 2048
IDLE_S: Final = 1.0
"""After this long without work, the writer empties SQLite's log."""


class RetainedVersions(NamedTuple):
    """The arguments of `StoreWriter.collect_garbage`."""

    snapshots: tuple[int, ...]
    oldest: int


class WriteBuffer:
    """The current state of a volume's rows. Only one thread may call the methods.

    Attributes:
        stored_event: An eventfd that is readable when `drop_stored` has something to do.
        free_bytes: The free space of the store's disk after the last epoch.
        committed: The newest version that `drop_stored` has seen committed.
    """

    def __init__(self, path: str, writer: StoreWriter) -> None:
        """Start a thread that owns `writer` from now on."""
        self._path = path
        self._connection = connect(path)
        self._connection.execute("PRAGMA query_only = ON")
        self._reader = StoreReader(self._connection)
        self._active = Epoch()
        self._changed: dict[int, Inode | None] = {}
        self._cache: dict[int, Inode] = {}
        self._sealed: deque[Epoch] = deque()
        self._sealed_bytes = 0
        self._work: queue.SimpleQueue[Epoch | RetainedVersions | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[StoreHead | BaseException] = queue.SimpleQueue()
        self.stored_event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.committed = writer.head
        self.has_changes = False
        """Whether anything has changed since the last epoch that completes a version."""
        self._measure_free_space()
        # `colla.tasks` would load asyncio into every server. `drop_stored` reports the thread's failure.
        self._thread = threading.Thread(target=self._run_writer, args=(writer,), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Store the sealed epochs, and close the store."""
        self._connection.close()
        self._work.put(None)
        self._thread.join()
        os.close(self.stored_event)

    # --- the writer's thread ---

    def _run_writer(self, writer: StoreWriter) -> None:
        try:
            self._write_until_closed(writer)
            writer.close()
        except BaseException as error:
            self._report(error)

    def _write_until_closed(self, writer: StoreWriter) -> None:
        retained = None
        timeout_s = None
        while True:
            try:
                work = self._work.get(timeout=0.0 if retained else timeout_s)
            except queue.Empty:
                if retained is None:
                    writer.trim_files()
                    writer.release_memory()
                    timeout_s = None
            else:
                timeout_s = IDLE_S
                if work is None:
                    return
                if isinstance(work, RetainedVersions):
                    retained = work
                else:
                    writer.store(work)
                    self._report(writer.head)
                del work  # An idle server must not keep its last epoch.
            # One step follows each epoch, so that a steady writer cannot starve the collection.
            if retained and not writer.collect_garbage(*retained):
                retained = None
            self._measure_free_space()

    def _report(self, result: StoreHead | BaseException) -> None:
        self._results.put(result)
        os.eventfd_write(self.stored_event, 1)

    def _measure_free_space(self) -> None:
        disk = os.statvfs(self._path)
        self.free_bytes = disk.f_bavail * disk.f_frsize

    # --- epochs ---

    def seal(self, head: StoreHead | None = None) -> None:
        """Hand the active epoch to the writer. With `head`, it completes that version."""
        epoch = self._active
        epoch.inodes = {number: inode.encode() if inode else None for number, inode in self._changed.items()}
        epoch.head = head
        self._active = Epoch()
        self._changed = {}
        self.has_changes = head is None
        self._sealed.append(epoch)
        self._sealed_bytes += epoch.weight_bytes
        self._work.put(epoch)

    def retain(self, versions: RetainedVersions) -> None:
        """Let the writer free what only other versions need."""
        self._work.put(versions)

    def drop_stored(self, *, wait: bool = False) -> None:
        """Forget the epochs that are stored, after waiting for one if asked to.

        Raises:
            SystemExit: The writer has failed. The program has seen changes that are lost, so it must restart.
        """
        while wait or not self._results.empty():
            wait = False
            if isinstance(result := self._results.get(), BaseException):
                raise SystemExit(f"the volume's store could not be written: {result!r}") from result
            self.committed = result
            self._sealed_bytes -= self._sealed.popleft().weight_bytes

    def trim(self) -> None:
        """Seal a heavy epoch, and shrink the cache. No caller may still hold an inode that it will change."""
        if self._active.weight_bytes >= EPOCH_BYTES:
            self.seal()
        if len(self._cache) > CACHED_INODES_MAX:
            self._cache = dict(list(self._cache.items())[-CACHED_INODES_MAX // 2 :])

    def release_memory(self) -> None:
        """Empty the caches."""
        self._cache = {}
        self._connection.execute("PRAGMA shrink_memory")

    def must_wait(self, number: int = 0) -> bool:
        """Return whether a change to this inode must wait for the writer."""
        weight_bytes = self._sealed_bytes + self._active.weight_bytes
        if weight_bytes < THROTTLE_BYTES:
            return False
        if weight_bytes >= BUFFER_BYTES_MAX:
            return True
        pages = sum(changes.page_count for changes in self._list_file_changes(number))
        names = sum(len(epoch.names.get(number, ())) for epoch in (*self._sealed, self._active))
        return pages * PAGE_BYTES + names * ROW_WEIGHT_BYTES > SMALL_WRITER_BYTES

    def make_room(self) -> None:
        """Do what `trim` does, and block while the buffer is full. This is for requests of unbounded size."""
        self.trim()
        while self.must_wait():
            self.drop_stored(wait=True)

    # --- inodes and names ---

    def get_inode(self, number: int, stored: bytes | None = None) -> Inode:
        """Return an inode, or raise ESTALE if it is gone. `stored` is its row's value, if known."""
        if inode := self._cache.get(number) or self._changed.get(number):
            return inode
        value = None if number in self._changed else self._find_inode_value(number, stored)
        if value is None:
            raise OSError(errno.ESTALE, "the file has been deleted")
        inode = self._cache[number] = Inode(number, *decode_checked(value))
        return inode

    def _find_inode_value(self, number: int, stored: bytes | None) -> bytes | None:
        for epoch in reversed(self._sealed):
            if number in epoch.inodes:
                record = epoch.inodes[number]
                return record.value if record else None
        if stored is not None:
            return stored
        row = self._reader.find_inode(number)
        return row.value if row else None

    def put_inode(self, inode: Inode) -> None:
        """Record that an inode is new or has changed."""
        if inode.number not in self._changed:
            self._add_weight(ROW_WEIGHT_BYTES)
            self._changed[inode.number] = self._cache[inode.number] = inode

    def delete_inode(self, number: int) -> None:
        """Delete an inode with its content."""
        self.cut(number, 0)
        self._add_weight(ROW_WEIGHT_BYTES)
        self._changed[number] = None
        self._cache.pop(number, None)

    def _add_weight(self, weight_bytes: int) -> None:
        self._active.weight_bytes += weight_bytes
        self.has_changes = True

    def find_name(self, parent: int, name: bytes) -> DirectoryEntry | None:
        """Return what a name refers to, if it exists."""
        for epoch in self._active, *reversed(self._sealed):
            if (names := epoch.names.get(parent)) and name in names:
                return names[name]
        return self._reader.find_name(parent, name)

    def find_named_inode(self, parent: int, name: bytes) -> Inode | None:
        """Return the inode that has this name, if there is one."""
        if any(name in epoch.names.get(parent, ()) for epoch in (self._active, *self._sealed)):
            entry = self.find_name(parent, name)
            return self.get_inode(entry.inode) if entry else None
        found = self._reader.find_named_inode(parent, name)
        return self.get_inode(*found) if found else None

    def put_name(self, parent: int, name: bytes, entry: DirectoryEntry | None) -> None:
        """Set or delete a name."""
        self._add_weight(ROW_WEIGHT_BYTES)
        self._active.names.setdefault(parent, {})[name] = entry

    def list_names(self, parent: int, after: bytes, count: int) -> list[tuple[bytes, DirectoryEntry]]:
        """Return up to `count` of a directory's next names in ascending order, and none only at its end."""
        while True:
            stored = self._reader.list_names(parent, after, count)
            last = stored[-1][0] if len(stored) == count else None
            merged: dict[bytes, DirectoryEntry | None] = dict(stored)
            for epoch in *self._sealed, self._active:
                for name, entry in epoch.names.get(parent, {}).items():
                    if name > after and (last is None or name <= last):
                        merged[name] = entry
            found = sorted((name, entry) for name, entry in merged.items() if entry)
            if found or last is None:
                return found[:count]
            after = last

    # --- content ---

    def _list_file_changes(self, number: int) -> list[FileChanges]:
        """Return the changes of a file, oldest first."""
        return [epoch.files[number] for epoch in (*self._sealed, self._active) if number in epoch.files]

    def _change_file(self, number: int) -> FileChanges:
        if (changes := self._active.files.get(number)) is None:
            changes = self._active.files[number] = FileChanges()
        return changes

    def read_runs(self, number: int, first: int, end: int) -> list[Buffer]:
        """Return a file's pages from `first` to before `end`, in runs of whole pages."""
        if not (layers := self._list_file_changes(number)):
            return self._reader.read_runs(number, first, end)
        found: dict[int, Buffer] = {}
        for page in range(first, end):
            block, index = divmod(page, BLOCK_PAGES)
            for changes in reversed(layers):
                if (pages := changes.blocks.get(block)) and index in pages:
                    found[page] = pages[index]
                    break
                if changes.hides(block):
                    found[page] = ZERO_PAGE
                    break
        if missing := [page for page in range(first, end) if page not in found]:
            stored = self._reader.read_pages(number, missing[0], missing[-1] + 1)
            found.update((page, stored[page - missing[0]]) for page in missing)
        return [found[page] for page in range(first, end)]

    def write_pages(self, number: int, first: int, data: Buffer) -> None:
        """Write whole pages. The caller must also put the inode."""
        changes = self._change_file(number)
        added = 0
        for at in range(0, len(data), PAGE_BYTES):
            block, index = divmod(first + at // PAGE_BYTES, BLOCK_PAGES)
            if (pages := changes.blocks.get(block)) is None:
                pages = changes.blocks[block] = {}
            if index not in pages:
                added += 1
            pages[index] = bytes(data[at : at + PAGE_BYTES])
        changes.page_count += added
        self._add_weight(added * PAGE_BYTES)

    def cut(self, number: int, first_block: int) -> None:
        """Make a hole of all blocks from `first_block` on. The caller must also put the inode."""
        changes = self._change_file(number)
        changes.cut_block = min(changes.cut_block, first_block)
        for block in [block for block in changes.blocks if block >= first_block]:
            self._drop_block(changes, block)

    def clear(self, number: int, block: int) -> None:
        """Make a hole of one block. The caller must also put the inode."""
        changes = self._change_file(number)
        changes.cleared.add(block)
        self._add_weight(ROW_WEIGHT_BYTES)
        self._drop_block(changes, block)

    def _drop_block(self, changes: FileChanges, block: int) -> None:
        count = len(changes.blocks.pop(block, ()))
        changes.page_count -= count
        self._add_weight(-count * PAGE_BYTES)

    def iterate_blocks(self, number: int, first: int, end: int) -> Iterator[int]:
        """Yield the blocks of a file within a range that are not holes, in ascending order."""
        while first < end:
            stored = self._reader.list_blocks(number, first, end, BATCH_ROWS)
            batch = range(first, stored[-1] + 1 if len(stored) == BATCH_ROWS else end)
            blocks = set(stored)
            for changes in self._list_file_changes(number):
                blocks = {block for block in blocks if not changes.hides(block)}
                blocks.update(block for block in changes.blocks if block in batch)
            yield from sorted(blocks)
            first = batch.stop
