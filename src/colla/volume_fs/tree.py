"""A volume's files as the program sees them: names, content, local inodes and the quota.

A name's `NameState` follows from its directory's zone. Moving a directory changes no row below it, unless it
enters or leaves an excluded or background directory.

Invariants:
- The shared names and inodes form a tree, and an inode's shared link count is the number of its shared names.
- Other nodes see a background file only as it was when it was published.
- A file counts toward `disk_bytes` until its content is freed, whether it has a name or not.
- The bytes of a file's last page beyond its size are zeros.
"""

from __future__ import annotations

import errno
import stat
import time
from collections.abc import Iterator, Mapping
from typing import Final

from .rows import (
    BLOCK_BYTES,
    BLOCK_PAGES,
    END_BLOCK,
    PAGE_BYTES,
    ROOT,
    ZERO_PAGE,
    Buffer,
    DirectoryEntry,
    Inode,
    NameState,
    StoreHead,
)
from .write_buffer import BUFFER_BYTES_MAX, WriteBuffer
from .writer import LOG_BYTES_MAX, StoreWriter

NAME_BYTES_MAX: Final = 255
LENGTH_BYTES_MAX: Final = 512 << 30
ENTRIES_MAX: Final = 10_000_000
RESERVE_BYTES: Final = (32 << 20) + 2 * BUFFER_BYTES_MAX + LOG_BYTES_MAX
"""Disk space that growth leaves free, for the node's promises and for changes that are not stored yet."""
WALK_NAMES: Final = 256
NO_LIMIT: Final = 1 << 62


class VolumeTree:
    """The operations on files. They raise `OSError`, and check their limits before they change anything.

    Attributes:
        bytes_max: The limit on `size_bytes`. `disk_bytes` may exceed it by the spare bytes.
        size_bytes: As in `StoreHead`, like `disk_bytes` and `entries`.
        deleted: The inodes that have no name and are not freed yet.
    """

    def __init__(
        self, path: str, rules: Mapping[bytes, NameState], spare_bytes: int, owner: tuple[int, int]
    ) -> None:
        """Open or create a store.

        Args:
            rules: The zone of each excluded or background directory, by a path such as b"/data/cache".
            owner: The user and group ID of a new store's root.
        """
        writer = StoreWriter(path)
        head = writer.head
        self.deleted = set(writer.list_deleted_inodes())
        self.buffer = WriteBuffer(path, writer)
        self.open_version = head.version + 1
        self.bytes_max = NO_LIMIT
        self.size_bytes = head.size_bytes
        self.disk_bytes = head.disk_bytes
        self.entries = head.entries
        self._last_inode = head.last_inode
        self._spare_bytes = spare_bytes
        self._rules = {path: int(zone) for path, zone in rules.items()}
        self._anchors = {path[: at + 1] for path in rules for at, byte in enumerate(path) if byte == ord("/")}
        if not head.last_inode:
            root = self.make_inode(stat.S_IFDIR | 0o755, *owner)
            root.links[NameState.REPLICATED] = 1
            root.anchor = b"/"
        for number in sorted(self.deleted):
            self.free(number)
        if dict(head.rules) != self._rules:
            self._apply_zones(ROOT, have_rules_changed=True)
            self.buffer.has_changes = True

    def complete_version(self) -> int:
        """Make the present state a version, unless nothing has changed. Return the newest one's number."""
        if self.buffer.has_changes:
            totals = (self._last_inode, self.size_bytes, self.disk_bytes, self.entries)
            self.buffer.seal(StoreHead(self.open_version, 0, *totals, tuple(self._rules.items())))
            self.open_version += 1
        return self.open_version - 1

    # --- the quota ---

    @property
    def available_bytes(self) -> int:
        """How much a replicated file can grow."""
        return max(0, min(self.bytes_max - self.size_bytes, self._available_disk_bytes))

    @property
    def _available_disk_bytes(self) -> int:
        return min(
            self.bytes_max + self._spare_bytes - self.disk_bytes, self.buffer.free_bytes - RESERVE_BYTES
        )

    def check_growth(self, size_bytes: int, disk_bytes: int) -> None:
        """Raise ENOSPC unless the two totals may grow by this much."""
        if size_bytes > max(0, self.bytes_max - self.size_bytes):
            raise OSError(errno.ENOSPC, "the volume is full")
        if disk_bytes > max(0, self._available_disk_bytes):
            raise OSError(errno.ENOSPC, "the volume takes too much disk space")

    def check_size(self, inode: Inode, size: int, blocks: int) -> None:
        """Raise EFBIG or ENOSPC unless a file may have this length and this many blocks."""
        if size > LENGTH_BYTES_MAX:
            raise OSError(errno.EFBIG, "the file is too large")
        size_bytes, disk_bytes = inode.measure(size, blocks)
        self.check_growth(size_bytes - inode.charged[0], disk_bytes - inode.charged[1])

    def check_new_name(self, name: bytes) -> None:
        """Raise ENAMETOOLONG or ENOSPC unless this name may be added."""
        check_name(name)
        if self.entries >= ENTRIES_MAX or self._available_disk_bytes < 0:
            raise OSError(errno.ENOSPC, "the volume has no room for another name")

    def check_move(self, inode: Inode, parent: Inode, name: bytes, freed_bytes: int = 0) -> None:
        """Raise ENOSPC if a new name would bring more excluded files into the volume than fit."""
        zone, anchor = self._find_zone(parent.zone, parent.anchor, name, inode.is_directory)
        if zone == NameState.EXCLUDED:
            return
        added = inode.charged[1] - inode.charged[0]
        stack = (
            [(self._iterate_names(inode.number), zone, anchor)] if _is_rezoned(inode, zone, anchor) else []
        )
        while stack:
            names, zone, anchor = stack[-1]
            if (found := next(names, None)) is None:
                stack.pop()
                continue
            self.buffer.trim()
            child = self.buffer.get_inode(found[1].inode)
            below = self._find_zone(zone, anchor, found[0], child.is_directory)
            if below[0] != NameState.EXCLUDED:
                added += child.charged[1] - child.charged[0]
                if _is_rezoned(child, *below):
                    stack.append((self._iterate_names(child.number), *below))
        self.check_growth(added - freed_bytes, 0)

    # --- inodes ---

    def make_inode(self, mode: int, uid: int, gid: int) -> Inode:
        """Create an inode without a name."""
        self._last_inode += 1
        now_ns = time.time_ns()
        inode = Inode(self._last_inode, mode, uid, gid, now_ns, now_ns, now_ns)
        self.buffer.put_inode(inode)
        return inode

    def save(self, inode: Inode) -> None:
        """Record that an inode has changed, and count its new size."""
        if (charged := inode.measure(inode.size, inode.blocks)) != inode.charged:
            self.size_bytes += charged[0] - inode.charged[0]
            self.disk_bytes += charged[1] - inode.charged[1]
            inode.charged = charged
        self.buffer.put_inode(inode)

    def touch(self, inode: Inode, *, is_modified: bool = False) -> None:
        """Save an inode with a new ctime, and also a new mtime if its content is modified."""
        inode.ctime_ns = time.time_ns()
        if is_modified:
            inode.mtime_ns = inode.ctime_ns
        self.save(inode)

    def free(self, number: int) -> None:
        """Delete an inode of `deleted` that nobody can use any more."""
        self.deleted.remove(number)
        self.disk_bytes -= self.buffer.get_inode(number).charged[1]
        self.buffer.delete_inode(number)

    # --- names ---

    def _find_zone(self, zone: int, anchor: bytes, name: bytes, is_directory: bool) -> tuple[int, bytes]:
        """Return the zone and anchor of an entry, given those of its directory."""
        if not (anchor and is_directory) or zone == NameState.EXCLUDED:
            return zone, b""
        path = anchor + name
        return self._rules.get(path, zone), path + b"/" if path + b"/" in self._anchors else b""

    def set_name(self, parent: Inode, name: bytes, inode: Inode | None) -> bool:
        """Set or delete a name. To move an entry, set its new name first, so that it stays published.

        Returns:
            Whether the caller must pass the inode to `apply_zones`.
        """
        self.touch(parent, is_modified=True)
        return self._set_name(parent, name, inode)

    def _set_name(self, parent: Inode, name: bytes, inode: Inode | None) -> bool:
        old = self.buffer.find_name(parent.number, name)
        if inode is None:
            self._put_entry(parent.number, name, old, None)
            return False
        zone, anchor = self._find_zone(parent.zone, parent.anchor, name, inode.is_directory)
        state = zone
        if zone == NameState.PUBLISHED and stat.S_ISREG(inode.mode) and not inode.shared_links:
            state = int(NameState.PENDING)
        is_rezoned = _is_rezoned(inode, zone, anchor)
        if inode.is_directory:
            inode.parent = parent.number
            inode.zone = zone
            inode.anchor = anchor
        self.buffer.put_inode(inode)
        self._put_entry(parent.number, name, old, DirectoryEntry(inode.number, inode.mode >> 12, state))
        return is_rezoned

    def _put_entry(
        self, parent: int, name: bytes, old: DirectoryEntry | None, new: DirectoryEntry | None
    ) -> None:
        self.buffer.put_name(parent, name, new)
        for entry, step in (new, 1), (old, -1):
            if entry is None:
                continue
            inode = self.buffer.get_inode(entry.inode)
            was_shared = inode.shared_links > 0
            inode.links[entry.state] += step
            self.entries += step
            is_released = inode.held and (inode.links[NameState.REPLICATED] or not inode.shared_links)
            if is_released or not was_shared:
                inode.held = None
                inode.shared_in = self.open_version
            if any(inode.links):
                self.deleted.discard(inode.number)
            else:
                self.deleted.add(inode.number)
            if not (old and new and old.inode == new.inode):  # The program does not see a change of state.
                inode.ctime_ns = time.time_ns()
            self.save(inode)

    def apply_zones(self, directory: int) -> None:
        """Give all names below a moved directory their states. The caller's inodes are stale afterward."""
        self._apply_zones(directory, have_rules_changed=False)

    def _apply_zones(self, directory: int, *, have_rules_changed: bool) -> None:
        stack = [(directory, self._iterate_names(directory))]
        while stack:
            number, names = stack[-1]
            if (found := next(names, None)) is None:
                stack.pop()
                continue
            self.buffer.make_room()
            child = self.buffer.get_inode(found[1].inode)
            is_rezoned = self._set_name(self.buffer.get_inode(number), found[0], child)
            if is_rezoned or (have_rules_changed and child.anchor):
                stack.append((child.number, self._iterate_names(child.number)))

    def _iterate_names(self, directory: int) -> Iterator[tuple[bytes, DirectoryEntry]]:
        after = b""
        while names := self.buffer.list_names(directory, after, WALK_NAMES):
            yield from names
            after = names[-1][0]

    def publish(self, inode: Inode, parent: int, name: bytes) -> None:
        """Share a background file's content, and the name if it is pending. Complete the version next."""
        old = self.buffer.find_name(parent, name)
        if old and old.inode == inode.number and old.state == NameState.PENDING:
            self._put_entry(parent, name, old, old._replace(state=int(NameState.PUBLISHED)))
        inode.held = None
        inode.shared_in = self.open_version
        self.save(inode)

    # --- content ---

    def _begin_change(self, inode: Inode) -> None:
        """Let other nodes keep a published background file as it is, before its content changes."""
        if inode.held:
            return
        is_background = inode.links[NameState.PUBLISHED] and not inode.links[NameState.REPLICATED]
        if is_background and inode.shared_in < self.open_version:
            inode.held = (self.open_version - 1, inode.size, inode.mtime_ns)
        else:
            inode.shared_in = self.open_version

    def read(self, inode: Inode, offset: int, count: int) -> list[Buffer]:
        """Return up to `count` bytes of a file, in parts."""
        end = min(offset + count, inode.size)
        if offset >= end:
            return []
        first, lead = divmod(offset, PAGE_BYTES)
        runs = [run for run in self.buffer.read_runs(inode.number, first, -(-end // PAGE_BYTES)) if run]
        if excess := -end % PAGE_BYTES:
            runs[-1] = memoryview(runs[-1])[:-excess]
        runs[0] = memoryview(runs[0])[lead:]
        return runs

    def iterate_blocks(self, inode: Inode, first: int, end: int = END_BLOCK) -> Iterator[int]:
        """Yield the blocks of a file within a range that are not holes."""
        end = min(end, -(-inode.size // BLOCK_BYTES))
        if inode.is_dense:
            return iter(range(first, end))
        return self.buffer.iterate_blocks(inode.number, first, end)

    def count_blocks(self, inode: Inode, first: int, end: int = END_BLOCK) -> int:
        """Return how many blocks `iterate_blocks` yields."""
        if inode.is_dense:
            return max(0, min(end, inode.blocks) - first)
        return sum(1 for _ in self.iterate_blocks(inode, first, end))

    def write(self, inode: Inode, offset: int, data: Buffer, *, may_fail: bool = True) -> None:
        """Write to a file. Without `may_fail` the quota is not checked, as for the pages of a mapping."""
        end = offset + len(data)
        size = max(inode.size, end)
        touched = range(offset // BLOCK_BYTES, -(-end // BLOCK_BYTES))
        blocks = inode.blocks + len(touched) - self.count_blocks(inode, touched.start, touched.stop)
        if may_fail and (size, blocks) != (inode.size, inode.blocks):
            self.check_size(inode, size, blocks)
        first, lead = divmod(offset, PAGE_BYTES)
        last, tail = divmod(end, PAGE_BYTES)
        if lead or tail:
            before = self._read_page(inode, first)[:lead] if lead else b""
            after = self._read_page(inode, last)[tail:] if tail and end < inode.size else b""
            data = b"".join((before, data, after, bytes(-(end + len(after)) % PAGE_BYTES)))
        self._begin_change(inode)
        self.buffer.write_pages(inode.number, first, data)
        inode.size = size
        inode.blocks = blocks
        self.touch(inode, is_modified=True)

    def _read_page(self, inode: Inode, page: int) -> Buffer:
        if page * PAGE_BYTES >= inode.size:
            return ZERO_PAGE
        return b"".join(self.buffer.read_runs(inode.number, page, page + 1))

    def resize(self, inode: Inode, size: int) -> None:
        """Truncate or extend a file."""
        if size > inode.size:
            self.check_size(inode, size, inode.blocks)
        block, rest = divmod(size, BLOCK_BYTES)
        kept = b""
        if size < inode.size and rest and self.count_blocks(inode, block, block + 1):
            kept = b"".join(self.read(inode, block * BLOCK_BYTES, rest)) + bytes(-rest % PAGE_BYTES)
        self._begin_change(inode)
        if size < inode.size:
            inode.blocks -= self.count_blocks(inode, block)
            self.buffer.cut(inode.number, block)
        if kept:
            inode.blocks += 1
            self.buffer.write_pages(inode.number, block * BLOCK_PAGES, kept)
        inode.size = size
        self.touch(inode, is_modified=True)

    def punch_hole(self, inode: Inode, offset: int, end: int) -> None:
        """Fill a range within a file with zeros, and free its whole blocks. `inode` is stale afterward."""
        number = inode.number
        end = min(end, inode.size)
        for block in self.iterate_blocks(inode, offset // BLOCK_BYTES, -(-end // BLOCK_BYTES)):
            self.buffer.make_room()
            inode = self.buffer.get_inode(number)
            start = max(offset, block * BLOCK_BYTES)
            count = min(end, (block + 1) * BLOCK_BYTES) - start
            if count == BLOCK_BYTES:
                self._begin_change(inode)
                self.buffer.clear(number, block)
                inode.blocks -= 1
                self.touch(inode, is_modified=True)
            elif count > 0:
                self.write(inode, start, bytes(count))


def check_name(name: bytes) -> None:
    """Raise ENAMETOOLONG for a name that other file systems could not hold."""
    if len(name) > NAME_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, "the name is too long")


def _is_rezoned(inode: Inode, zone: int, anchor: bytes) -> bool:
    return inode.is_directory and (inode.zone, inode.anchor) != (zone, anchor)
