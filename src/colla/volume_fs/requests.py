"""Answers the kernel's FUSE requests from a `VolumeTree`.

The kernel's write-back cache is off, so every change except a write to a shared mapping arrives here before
its system call returns. The kernel caches reads without expiry, and checks permissions itself.

A node's ID is its inode number, which is never used again. So nothing is kept in memory for the files that
the kernel knows, and a deleted file is freed when the kernel forgets it.

Source: include/uapi/linux/fuse.h, fuse(4).
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections import Counter
from typing import Final

from .client import ALIAS_PREFIX
from .rows import BLOCK_BYTES, PAGE_BYTES, ROOT, Buffer, DirectoryEntry, Inode
from .tree import ENTRIES_MAX, NAME_BYTES_MAX, WALK_NAMES, VolumeTree, check_name

WRITE_BYTES_MAX: Final = 1 << 20
XATTR_BYTES_MAX: Final = 4000
"""The size of all extended attributes of one inode. ext4 has about the same limit."""
LISTINGS_MAX: Final = 1024
"""How many open directories remember their position. Another one finds it by counting its names again."""
FOREVER_S: Final = 10**9
MINOR_VERSION: Final = 33
FEATURES: Final = 1 | 1 << 5 | 1 << 15 | 1 << 18 | 1 << 22 | 1 << 23 | 1 << 28
"""ASYNC_READ, BIG_WRITES, ASYNC_DIO, PARALLEL_DIROPS, MAX_PAGES, CACHE_SYMLINKS and HANDLE_KILLPRIV_V2."""
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME = (1 << bit for bit in range(6))
SET_KILL_SUID: Final = 1 << 11
WRITE_FROM_MAPPING: Final = 1
WRITE_KILL_SUID: Final = 4
KEEP_CACHE: Final = 2
RENAME_NOREPLACE: Final = 1
RENAME_EXCHANGE: Final = 2
KEEP_SIZE: Final = 1
PUNCH_HOLE: Final = 2
ZERO_RANGE: Final = 16

ATTRIBUTES: Final = struct.Struct("<3Q3q10I")
ENTRY_OUT: Final = struct.Struct("<4Q8x")
ATTRIBUTES_OUT: Final = struct.pack("<Q8x", FOREVER_S)
OPEN_OUT: Final = struct.Struct("<QI4x")
SIZE_OUT: Final = struct.Struct("<I4x")
NUMBER: Final = struct.Struct("<Q")
TWO_WORDS: Final = struct.Struct("<II")
TRANSFER_IN: Final = struct.Struct("<QQII16x")
"""A handle, an offset, a size and flags."""
SETATTR_IN: Final = struct.Struct("<I12xQ8x2q8x2I4xI4x2I")
DIRECTORY_ENTRY: Final = struct.Struct("<QQII")


class StoreFileSystem:
    """The handlers. Each takes an inode and a request's body, and raises `OSError`.

    Attributes:
        caller: The user and group ID of the current request.
        opens: How often each inode is open, for each access mode. Only `O_RDWR` allows a writable mapping.
        mapped: The open inodes that have been written through a mapping.
        aliases: The inodes whose alias the kernel may have cached. It does not forget those by itself.
    """

    def __init__(self, tree: VolumeTree) -> None:
        self._tree = tree
        self._buffer = tree.buffer
        self._listings: dict[int, tuple[int, list[bytes]]] = {}
        """The offset and the names of the last reply, for each open directory."""
        self._last_handle = 0
        self.caller = (0, 0)
        self.opens: dict[int, Counter[int]] = {mode: Counter() for mode in range(os.O_ACCMODE + 1)}
        self.mapped: set[int] = set()
        self.aliases: set[int] = set()

    def forget(self, number: int) -> None:
        """Note that the kernel has dropped an inode."""
        if number in self._tree.deleted and not any(number in counts for counts in self.opens.values()):
            self._tree.free(number)

    def init(self, _: Inode, body: memoryview) -> bytes:
        """Agree on the protocol's version and features."""
        _major, minor, readahead, offered = struct.unpack_from("<4I", body)
        background = (16, 12)  # The most requests that the kernel queues, and when it counts as congested.
        sizes = (WRITE_BYTES_MAX, 1, WRITE_BYTES_MAX // os.sysconf("SC_PAGESIZE"))
        version = (7, min(minor, MINOR_VERSION))
        return struct.pack("<4I2H2IH34x", *version, readahead, offered & FEATURES, *background, *sizes)

    # --- names ---

    def lookup(self, parent: Inode, body: memoryview) -> bytes:
        """Find a name in a directory. The kernel also caches that a name does not exist."""
        check_name(name := bytes(body[:-1]))
        if parent.number == ROOT and name.startswith(ALIAS_PREFIX):
            return self._look_up_alias(name.removeprefix(ALIAS_PREFIX))
        if inode := self._buffer.find_named_inode(parent.number, name):
            return _describe(inode)
        return ENTRY_OUT.pack(0, 0, FOREVER_S, 0) + bytes(ATTRIBUTES.size)

    def _look_up_alias(self, digits: bytes) -> bytes:
        number = int(digits) if digits.isdigit() else 0
        if number not in self.opens[os.O_RDWR]:
            self.aliases.discard(number)
            raise OSError(errno.ENOENT, "the file has been closed")
        self.aliases.add(number)
        return ENTRY_OUT.pack(number, 0, 0, FOREVER_S) + _pack_attributes(self._buffer.get_inode(number))

    def _make(self, parent: Inode, name: bytes | None, mode: int, target: bytes = b"") -> Inode:
        self._tree.check_new_name(name or b"")
        self._tree.check_growth(len(target), len(target))
        uid, gid = self.caller
        if parent.mode & stat.S_ISGID:
            gid = parent.gid
            if stat.S_ISDIR(mode):
                mode |= stat.S_ISGID
        inode = self._tree.make_inode(mode, uid, gid)
        inode.target = target
        inode.size = len(target)
        if name is None:
            self._tree.deleted.add(inode.number)
        else:
            self._tree.set_name(parent, name, inode)
        return inode

    def readlink(self, inode: Inode, _: memoryview) -> bytes:
        """Return the target of a symbolic link."""
        return inode.target

    def symlink(self, parent: Inode, body: memoryview) -> bytes:
        """Create a symbolic link."""
        name, target, _ = bytes(body).split(b"\0")
        return _describe(self._make(parent, name, stat.S_IFLNK | 0o777, target))

    def mknod(self, parent: Inode, body: memoryview) -> bytes:
        """Create a socket, a pipe or an empty file."""
        mode = TWO_WORDS.unpack_from(body)[0]
        if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            raise OSError(errno.EPERM, "a volume has no devices")
        return _describe(self._make(parent, bytes(body[16:-1]), mode))

    def mkdir(self, parent: Inode, body: memoryview) -> bytes:
        """Create a directory."""
        mode = stat.S_IFDIR | stat.S_IMODE(TWO_WORDS.unpack_from(body)[0])
        return _describe(self._make(parent, bytes(body[8:-1]), mode))

    def create(self, parent: Inode, body: memoryview) -> bytes:
        """Create a file and open it."""
        mode = stat.S_IFREG | stat.S_IMODE(TWO_WORDS.unpack_from(body)[1])
        inode = self._make(parent, bytes(body[16:-1]), mode)
        return _describe(inode) + self.open(inode, body)

    def tmpfile(self, parent: Inode, body: memoryview) -> bytes:
        """Create a file without a name and open it."""
        inode = self._make(parent, None, stat.S_IFREG | stat.S_IMODE(TWO_WORDS.unpack_from(body)[1]))
        return _describe(inode) + self.open(inode, body)

    def link(self, parent: Inode, body: memoryview) -> bytes:
        """Give a file a further name."""
        inode = self._buffer.get_inode(NUMBER.unpack_from(body)[0])
        self._tree.check_new_name(name := bytes(body[8:-1]))
        self._tree.check_move(inode, parent, name)
        self._tree.set_name(parent, name, inode)
        return _describe(inode)

    def _get_entry(self, parent: int, name: bytes) -> DirectoryEntry:
        if (entry := self._buffer.find_name(parent, name)) is None:
            raise OSError(errno.ENOENT, "the name does not exist")
        return entry

    def _check_empty(self, entry: DirectoryEntry) -> None:
        if stat.S_ISDIR(entry.kind << 12) and self._buffer.list_names(entry.inode, b"", 64):
            raise OSError(errno.ENOTEMPTY, "the directory is not empty")

    def unlink(self, parent: Inode, body: memoryview) -> None:
        """Remove a name. The kernel has checked that its type suits the system call."""
        self._check_empty(self._get_entry(parent.number, name := bytes(body[:-1])))
        self._tree.set_name(parent, name, None)

    def rename(self, parent: Inode, body: memoryview) -> None:
        """Move an entry, and replace what has the new name."""
        name, new_name, _ = bytes(body[8:]).split(b"\0")
        self._move((parent.number, name), (NUMBER.unpack_from(body)[0], new_name), is_exchange=False)

    def rename2(self, parent: Inode, body: memoryview) -> None:
        """Rename with flags. The kernel has checked `RENAME_NOREPLACE`."""
        if (flags := TWO_WORDS.unpack_from(body, 8)[0]) & ~(RENAME_NOREPLACE | RENAME_EXCHANGE):
            raise OSError(errno.EINVAL, "unsupported flags")
        name, new_name, _ = bytes(body[16:]).split(b"\0")
        target = (NUMBER.unpack_from(body)[0], new_name)
        self._move((parent.number, name), target, is_exchange=bool(flags & RENAME_EXCHANGE))

    def _move(self, source: tuple[int, bytes], target: tuple[int, bytes], *, is_exchange: bool) -> None:
        get_inode = self._buffer.get_inode
        moves = [(self._get_entry(*source).inode, *target)]
        freed_bytes = 0
        if is_exchange:
            moves.append((self._get_entry(*target).inode, *source))
        elif replaced := self._buffer.find_name(*target):
            self._check_empty(replaced)
            if sum(get_inode(replaced.inode).links) == 1:
                freed_bytes = get_inode(replaced.inode).charged[0]
        for number, parent, name in moves:
            self._tree.check_move(get_inode(number), get_inode(parent), name, freed_bytes)
        rezoned = [
            number
            for number, parent, name in moves
            if self._tree.set_name(get_inode(parent), name, get_inode(number))
        ]
        if not is_exchange:
            self._tree.set_name(get_inode(source[0]), source[1], None)
        for number in rezoned:
            self._tree.apply_zones(number)

    def opendir(self, *_: object) -> bytes:
        """Open a directory for listing."""
        self._last_handle += 1
        return OPEN_OUT.pack(self._last_handle, 0)

    def readdir(self, inode: Inode, body: memoryview) -> bytes:
        """Return the next entries of a directory, in the order of their names."""
        handle, offset, size, _ = TRANSFER_IN.unpack_from(body)
        kind = stat.S_IFDIR >> 12
        dots = [(b".", DirectoryEntry(inode.number, kind, 0)), (b"..", DirectoryEntry(inode.parent, kind, 0))]
        after = self._find_position(inode, handle, offset)
        entries = dots[offset:] + self._buffer.list_names(inode.number, after, min(size // 32, 128))
        reply = bytearray()
        names = [after]
        for at, (name, entry) in enumerate(entries, offset + 1):
            packed = (
                DIRECTORY_ENTRY.pack(entry.inode, at, len(name), entry.kind) + name + bytes(-len(name) % 8)
            )
            if len(reply) + len(packed) > size:
                break
            reply += packed
            names.append(name if at > len(dots) else b"")
        self._listings[handle] = (offset, names)
        if len(self._listings) > LISTINGS_MAX:
            del self._listings[next(iter(self._listings))]
        return bytes(reply)

    def _find_position(self, inode: Inode, handle: int, offset: int) -> bytes:
        """Return the name after which a listing continues at `offset`."""
        start, names = self._listings.pop(handle, (0, []))
        if start <= offset < start + len(names):
            return names[offset - start]
        after = b""
        skipped = 2
        while skipped < offset:
            if not (found := self._buffer.list_names(inode.number, after, min(offset - skipped, WALK_NAMES))):
                break
            after = found[-1][0]
            skipped += len(found)
        return after

    def releasedir(self, _: Inode, body: memoryview) -> None:
        """Close a directory."""
        self._listings.pop(NUMBER.unpack_from(body)[0], None)

    # --- metadata ---

    def getattr(self, inode: Inode, _: memoryview) -> bytes:
        """Return an inode's status."""
        return ATTRIBUTES_OUT + _pack_attributes(inode)

    def setattr(self, inode: Inode, body: memoryview) -> bytes:
        """Change an inode's size, owner, mode or times."""
        valid, size, atime_s, mtime_s, atime_ns, mtime_ns, mode, uid, gid = SETATTR_IN.unpack_from(body)
        if valid & SET_SIZE:
            self._tree.resize(inode, size)
        if valid & (SET_KILL_SUID | SET_UID | SET_GID) and not inode.is_directory:
            _clear_setuid(inode)
        if valid & SET_UID:
            inode.uid = uid
        if valid & SET_GID:
            inode.gid = gid
        if valid & SET_MODE:
            inode.mode = stat.S_IFMT(inode.mode) | stat.S_IMODE(mode)
        if valid & SET_ATIME:
            inode.atime_ns = atime_s * 10**9 + atime_ns
        if valid & SET_MTIME:
            inode.mtime_ns = mtime_s * 10**9 + mtime_ns
        self._tree.touch(inode)
        return self.getattr(inode, body)

    def statfs(self, *_: object) -> bytes:
        """Return the volume's size and what is left of it."""
        free = self._tree.available_bytes // PAGE_BYTES
        total = free + -(-self._tree.size_bytes // PAGE_BYTES)
        counts = (total, free, free, ENTRIES_MAX, ENTRIES_MAX - self._tree.entries)
        return struct.pack("<5Q3I28x", *counts, PAGE_BYTES, NAME_BYTES_MAX, PAGE_BYTES)

    def setxattr(self, inode: Inode, body: memoryview) -> None:
        """Set an extended attribute."""
        name, _, value = bytes(body[8:]).partition(b"\0")
        flags = TWO_WORDS.unpack_from(body)[1]
        if not name.startswith(b"user."):
            raise OSError(errno.ENOTSUP, "only user attributes are replicated")
        if flags & os.XATTR_CREATE and name in inode.xattrs:
            raise OSError(errno.EEXIST, "the attribute exists")
        if flags & os.XATTR_REPLACE:
            _get_xattr(inode, name)
        xattrs = inode.xattrs | {name: value}
        if sum(len(key) + len(text) + 16 for key, text in xattrs.items()) > XATTR_BYTES_MAX:
            raise OSError(errno.ENOSPC, "the file's attributes are too large")
        self._tree.check_growth(len(name) + len(value), len(name) + len(value))
        inode.xattrs = xattrs
        self._tree.touch(inode)

    def removexattr(self, inode: Inode, body: memoryview) -> None:
        """Remove an extended attribute."""
        _get_xattr(inode, name := bytes(body[:-1]))
        del inode.xattrs[name]
        self._tree.touch(inode)

    def getxattr(self, inode: Inode, body: memoryview) -> bytes:
        """Return the value of an extended attribute, or its size."""
        return _fit(_get_xattr(inode, bytes(body[8:-1])), body)

    def listxattr(self, inode: Inode, body: memoryview) -> bytes:
        """Return the names of the extended attributes, or their size."""
        return _fit(b"".join(name + b"\0" for name in inode.xattrs), body)

    # --- content ---

    def open(self, inode: Inode, body: memoryview) -> bytes:
        """Open a file. The handle is the access mode."""
        mode = TWO_WORDS.unpack_from(body)[0] & os.O_ACCMODE
        self.opens[mode][inode.number] += 1
        return OPEN_OUT.pack(mode, KEEP_CACHE)

    def release(self, inode: Inode, body: memoryview) -> None:
        """Close a file. The kernel sends this after the last mapping has ended and its pages are written."""
        counts = self.opens[NUMBER.unpack_from(body)[0]]
        counts[inode.number] -= 1
        if not counts[inode.number]:
            del counts[inode.number]
        if inode.number not in self.opens[os.O_RDWR]:
            self.mapped.discard(inode.number)

    def read(self, inode: Inode, body: memoryview) -> list[Buffer]:
        """Read a part of a file."""
        _, offset, count, _ = TRANSFER_IN.unpack_from(body)
        return self._tree.read(inode, offset, count)

    def write(self, inode: Inode, body: memoryview) -> bytes:
        """Write a part of a file. The process exits if a page of a mapping cannot be written."""
        _, offset, count, flags = TRANSFER_IN.unpack_from(body)
        if flags & WRITE_FROM_MAPPING:
            self.mapped.add(inode.number)
            try:
                self._tree.write(inode, offset, body[TRANSFER_IN.size :], may_fail=False)
            except OSError as error:
                # No system call is left that could fail, and the program would go on reading the lost page.
                raise SystemExit(f"a page of a mapped file could not be written: {error}") from error
        else:
            self._tree.write(inode, offset, body[TRANSFER_IN.size :])
        if flags & WRITE_KILL_SUID:
            _clear_setuid(inode)
        return SIZE_OUT.pack(count)

    def fallocate(self, inode: Inode, body: memoryview) -> None:
        """Check that a range would fit, or fill it with zeros. As on ZFS, no space is reserved."""
        _, offset, count, mode = struct.unpack_from("<3QI", body)
        if mode & ~(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE):
            raise OSError(errno.ENOTSUP, "unsupported mode")
        end = offset + count
        if not mode & PUNCH_HOLE:
            touched = range(offset // BLOCK_BYTES, -(-end // BLOCK_BYTES))
            holes = len(touched) - self._tree.count_blocks(inode, touched.start, touched.stop)
            self._tree.check_size(inode, max(inode.size, end), inode.blocks + holes)
        if not mode & KEEP_SIZE and end > inode.size:
            self._tree.resize(inode, end)
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            self._tree.punch_hole(inode, offset, end)

    def lseek(self, inode: Inode, body: memoryview) -> bytes:
        """Find the next data or hole. A file that may be mapped has no holes: they may hold dirty pages."""
        _, offset, whence = struct.unpack_from("<QQI", body)
        if offset >= inode.size:
            raise OSError(errno.ENXIO, "the offset is beyond the end")
        if inode.is_dense or inode.number in self.opens[os.O_RDWR]:
            return NUMBER.pack(offset if whence == os.SEEK_DATA else inode.size)
        hole = offset // BLOCK_BYTES
        for block in self._tree.iterate_blocks(inode, hole):
            if whence == os.SEEK_DATA:
                return NUMBER.pack(max(offset, block * BLOCK_BYTES))
            if block != hole:
                break
            hole += 1
        if whence == os.SEEK_DATA:
            raise OSError(errno.ENXIO, "only a hole follows")
        return NUMBER.pack(min(inode.size, max(offset, hole * BLOCK_BYTES)))


def _describe(inode: Inode) -> bytes:
    return ENTRY_OUT.pack(inode.number, 0, FOREVER_S, FOREVER_S) + _pack_attributes(inode)


def _pack_attributes(inode: Inode) -> bytes:
    """Encode an inode's status. A directory has one link, as on Btrfs."""
    atime_s, atime_ns = divmod(inode.atime_ns, 10**9)
    mtime_s, mtime_ns = divmod(inode.mtime_ns, 10**9)
    ctime_s, ctime_ns = divmod(inode.ctime_ns, 10**9)
    sectors = -(-min(inode.size, inode.blocks * BLOCK_BYTES) // PAGE_BYTES) * (PAGE_BYTES // 512)
    return ATTRIBUTES.pack(
        inode.number, inode.size, sectors, atime_s, mtime_s, ctime_s, atime_ns, mtime_ns, ctime_ns,
        inode.mode, sum(inode.links), inode.uid, inode.gid, 0, PAGE_BYTES, 0,
    )  # fmt: skip


def _clear_setuid(inode: Inode) -> None:
    inode.mode &= ~stat.S_ISUID
    if inode.mode & stat.S_IXGRP:
        inode.mode &= ~stat.S_ISGID


def _get_xattr(inode: Inode, name: bytes) -> bytes:
    if name not in inode.xattrs:
        raise OSError(errno.ENODATA, "the attribute does not exist")
    return inode.xattrs[name]


def _fit(value: bytes, body: memoryview) -> bytes:
    """Return an attribute's value for a request with a buffer, and its size for a request without one."""
    if not (size := TWO_WORDS.unpack_from(body)[0]):
        return SIZE_OUT.pack(len(value))
    if len(value) > size:
        raise OSError(errno.ERANGE, "the buffer is too small")
    return value
