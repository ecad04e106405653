"""Answers the kernel's FUSE requests from a `VolumeTree`.

The kernel's write-back cache is off, so every change except a write to a shared mapping arrives here before
its system call returns. The kernel caches reads without expiry, and checks permissions itself. A node's ID is
its inode number, which is never used again, so nothing is kept in memory for the files that the kernel knows.

Each handler takes an inode and a request's body, and raises what `WriteBuffer` does, or an `OSError` with the
errno for the program. An operation without a handler gets ENOSYS. That keeps locks within the kernel, and
makes fsync return once the kernel has handed over the file's pages: it is the output gate that waits for the
disks.

Source: include/uapi/linux/fuse.h, fuse(4).
"""

import dataclasses
import errno
import math
import os
import stat
import struct
import time
from collections.abc import Callable
from typing import Final

from colla.capture.protocol import USER_PREFIX
from colla.capture.server_protocol import ALIAS_PREFIX, UNSEEDED_XATTR
from colla.volume_format.changes import TIME_NS_MAX
from colla.volume_format.limits import NAME_BYTES_MAX
from colla.volume_format.pages import BLOCK_BYTES, PAGE_BYTES
from colla.volume_format.reader import CorruptRowError
from colla.volume_format.rows import ROOT
from colla.volume_fs.contents import FileContents
from colla.volume_fs.limits import ENTRY_BYTES
from colla.volume_fs.listings import DirectoryListings, compute_cookie
from colla.volume_fs.owners import FileOwners
from colla.volume_fs.sqlite_files import TransientFiles
from colla.volume_fs.status import MountStatus
from colla.volume_fs.tree import VolumeTree
from colla.volume_fs.write_batches import Inode, Link

WRITE_BYTES_MAX: Final = 1 << 20
XATTR_BYTES_MAX: Final = 4000
"""The size of all extended attributes of one inode. ext4 has about the same limit."""
XATTR_HEADER_BYTES: Final = 16
LISTED_NAMES_MAX: Final = 128
FOREVER_S: Final = 10**9
MINOR_VERSION: Final = 33
FEATURES: Final = 1 | 1 << 5 | 1 << 15 | 1 << 18 | 1 << 22 | 1 << 23 | 1 << 28
"""ASYNC_READ, BIG_WRITES, ASYNC_DIO, PARALLEL_DIROPS, MAX_PAGES, CACHE_SYMLINKS and HANDLE_KILLPRIV_V2.

Without the last one, the kernel asks for `security.capability` before each write.
"""
UNLINK: Final = 10
RMDIR: Final = 11
READ: Final = 15
WRITE: Final = 16
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME = (1 << bit for bit in range(6))
SET_KILL_SUID: Final = 1 << 11
WRITE_FROM_MAPPING: Final = 1
WRITE_KILL_SUID: Final = 4
KEEP_CACHE: Final = 2
CACHE_DIR: Final = 8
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

RequestHandler = Callable[[Inode, memoryview], bytes | None]


class FileRequests:
    """The handlers for one inode's attributes and content.

    Attributes:
        mapped: The open inodes that have been written through a mapping.
        mapped_s: When any shared file was last written through a mapping (monotonic).
        has_page_faults: Whether a shared file that may be mapped has been read since the last point. An early
            flush then keeps its dirty pages few.
        stale: The inodes with a failed write, whose data a recent kernel caches until an open drops it. A
            notification would drop it sooner, but can deadlock with a request that has locked a page.
    """

    def __init__(self, tree: VolumeTree, owners: FileOwners, status: MountStatus) -> None:
        self._tree = tree
        self._inodes = tree.inodes
        self._owners = owners
        self._status = status
        self._contents = FileContents(tree)
        self.transients = TransientFiles(tree, self._contents)
        self.mapped: set[int] = set()
        self.mapped_s = -math.inf
        self.has_page_faults = False
        self.stale: set[int] = set()

    def pack_attributes(self, inode: Inode) -> bytes:
        """Encode an inode's status. A directory has one link, as on Btrfs."""
        atime_s, atime_ns = divmod(inode.atime_ns, 10**9)
        mtime_s, mtime_ns = divmod(inode.mtime_ns, 10**9)
        ctime_s, ctime_ns = divmod(inode.ctime_ns, 10**9)
        sectors = -(-min(inode.size, inode.blocks * BLOCK_BYTES) // PAGE_BYTES) * (PAGE_BYTES // 512)
        owners = self._owners
        return ATTRIBUTES.pack(
            inode.number, inode.size + len(inode.target), sectors,
            atime_s, mtime_s, ctime_s, atime_ns, mtime_ns, ctime_ns,
            owners.limit_mode(inode.mode), inode.name_count,
            owners.users.to_kernel(inode.uid), owners.groups.to_kernel(inode.gid), 0, PAGE_BYTES, 0,
        )  # fmt: skip

    def getattr(self, inode: Inode, _: memoryview) -> bytes:
        """Return an inode's status."""
        return ATTRIBUTES_OUT + self.pack_attributes(inode)

    def setattr(self, inode: Inode, body: memoryview) -> bytes:
        """Change an inode's size, owner, mode or times."""
        valid, size, atime_s, mtime_s, atime_ns, mtime_ns, mode, uid, gid = SETATTR_IN.unpack_from(body)
        uid = self._owners.users.to_stored(uid) if valid & SET_UID else inode.uid
        gid = self._owners.groups.to_stored(gid) if valid & SET_GID else inode.gid
        if valid & SET_SIZE:
            self.transients.check_growth(inode, size)
            self._contents.resize(inode, size)
            self.transients.on_resize(inode)
        before = inode.to_change()
        if valid & (SET_KILL_SUID | SET_UID | SET_GID) and not inode.is_directory:
            inode.mode = _clear_setuid(inode.mode)
        inode.uid = uid
        inode.gid = gid
        if valid & SET_MODE:
            inode.mode = self._owners.limit_mode(stat.S_IFMT(inode.mode) | stat.S_IMODE(mode))
        if valid & SET_ATIME:
            inode.atime_ns = _join_time(atime_s, atime_ns)
        if valid & SET_MTIME:
            inode.mtime_ns = _join_time(mtime_s, mtime_ns)
            self._inodes.save(inode)
        # When root only reads a database, SQLite gives its WAL the owner that it already has.
        self._inodes.touch(inode, may_defer=inode.to_change() == before)
        return self.getattr(inode, body)

    def readlink(self, inode: Inode, _: memoryview) -> bytes:
        """Return the target of a symbolic link."""
        return inode.target

    def setxattr(self, inode: Inode, body: memoryview) -> None:
        """Set an extended attribute."""
        name, _, value = bytes(body[8:]).partition(b"\0")
        flags = TWO_WORDS.unpack_from(body)[1]
        xattrs = dict(inode.xattrs)
        if not name.startswith(USER_PREFIX):
            raise OSError(errno.ENOTSUP, "only user attributes are replicated")
        if name == USER_PREFIX:
            raise OSError(errno.EINVAL, "the attribute has no name")
        if flags & os.XATTR_CREATE and name in xattrs:
            raise OSError(errno.EEXIST, "the attribute exists")
        if flags & os.XATTR_REPLACE:
            _get_xattr(inode, name)
        is_longer = name not in xattrs or len(value) > len(xattrs[name])
        xattrs[name] = value
        changed = dataclasses.replace(inode, xattrs=tuple(sorted(xattrs.items())))
        more_bytes = changed.measure(inode.size, inode.blocks).disk_bytes - inode.charged.disk_bytes
        if is_longer:
            if sum(len(key + text) + XATTR_HEADER_BYTES for key, text in xattrs.items()) > XATTR_BYTES_MAX:
                raise OSError(errno.ENOSPC, "the file's attributes are too large")
            self._tree.limiter.check_growth(more_bytes if inode.links else 0, more_bytes)
            self._tree.limiter.check_write_limit(more_bytes)
            self._tree.buffer.written_bytes += more_bytes
            self._tree.buffer.note_change(more_bytes)
        inode.xattrs = changed.xattrs
        self._inodes.touch(inode)
        self.transients.share(inode)

    def removexattr(self, inode: Inode, body: memoryview) -> None:
        """Remove an extended attribute."""
        _get_xattr(inode, name := bytes(body[:-1]))
        inode.xattrs = tuple(pair for pair in inode.xattrs if pair[0] != name)
        self._inodes.touch(inode)

    def getxattr(self, inode: Inode, body: memoryview) -> bytes:
        """Return the value of an extended attribute or its size, or answer a question of the sidecar."""
        name = bytes(body[8:-1])
        if name == UNSEEDED_XATTR and inode.number in self._tree.buffer.own_inodes:
            return _fit(b"1", body)
        return _fit(_get_xattr(inode, name), body)

    def listxattr(self, inode: Inode, body: memoryview) -> bytes:
        """Return the names of the extended attributes, or their size."""
        return _fit(b"".join(name + b"\0" for name, _ in inode.xattrs if name.startswith(USER_PREFIX)), body)

    def open(self, inode: Inode, body: memoryview) -> bytes:
        """Open a file. The handle is the access mode."""
        mode = TWO_WORDS.unpack_from(body)[0] & os.O_ACCMODE
        self._inodes.opens[mode][inode.number] += 1
        flags = 0 if inode.number in self.stale else KEEP_CACHE
        self.stale.discard(inode.number)
        return OPEN_OUT.pack(mode, flags)

    def release(self, inode: Inode, body: memoryview) -> None:
        """Close a file. The kernel sends this after the last mapping has ended and its pages are written."""
        (mode,) = NUMBER.unpack_from(body)
        counts = self._inodes.opens[mode]
        counts[inode.number] -= 1
        if counts[inode.number]:
            return
        del counts[inode.number]
        if mode == os.O_RDWR:
            self.mapped.discard(inode.number)
            self.transients.on_close(inode)

    def read(self, inode: Inode, body: memoryview) -> bytes:
        """Read a part of a file."""
        _, offset, count, _ = TRANSFER_IN.unpack_from(body)
        if inode.links and inode.number in self._inodes.opens[os.O_RDWR]:
            self.has_page_faults = True
        return self._contents.read(inode, offset, count)

    def write(self, inode: Inode, body: memoryview) -> bytes:
        """Write a part of a file."""
        _, offset, count, flags = TRANSFER_IN.unpack_from(body)
        data = body[TRANSFER_IN.size :]
        if flags & WRITE_FROM_MAPPING:
            self.mapped.add(inode.number)
            self._contents.write(inode, offset, data, is_mapped=True)
            self.transients.on_mapped_write(inode, offset, data)
            if inode.links:
                self.mapped_s = time.monotonic()
        else:
            self.transients.check_growth(inode, offset + count)
            self._contents.write(inode, offset, data)
            self.transients.on_write(inode, offset, data)
        if flags & WRITE_KILL_SUID and inode.mode != _clear_setuid(inode.mode):
            inode.mode = _clear_setuid(inode.mode)
            self._inodes.touch(inode)
        return SIZE_OUT.pack(count)

    def fallocate(self, inode: Inode, body: memoryview) -> None:
        """Check that a range would fit, or fill it with zeros."""
        _, offset, count, mode = struct.unpack_from("<3QI", body)
        if mode & ~(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE):
            raise OSError(errno.ENOTSUP, "unsupported mode")
        end = offset + count
        if not mode & PUNCH_HOLE:
            self.transients.check_growth(inode, end)
            self._contents.check_space(inode, offset, end)
        if not mode & KEEP_SIZE and end > inode.size:
            self._contents.resize(inode, end)
        self.transients.share(inode)
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            self._tree.buffer.is_changing = False  # The tree is valid, and the request can be repeated.
            self._contents.punch_hole(inode, offset, end)

    def lseek(self, inode: Inode, body: memoryview) -> bytes:
        """Find the next data or hole. A file that may be mapped has no holes: they may hold dirty pages."""
        _, offset, whence = struct.unpack_from("<QQI", body)
        if offset >= inode.size:
            raise OSError(errno.ENXIO, "the offset is beyond the end")
        if inode.is_dense or inode.number in self._inodes.opens[os.O_RDWR]:
            return NUMBER.pack(offset if whence == os.SEEK_DATA else inode.size)
        hole = offset // BLOCK_BYTES
        for block in self._contents.iterate_blocks(inode, hole):
            if whence == os.SEEK_DATA:
                return NUMBER.pack(max(offset, block * BLOCK_BYTES))
            if block != hole:
                break
            hole += 1
        if whence == os.SEEK_DATA:
            raise OSError(errno.ENXIO, "only a hole follows")
        return NUMBER.pack(min(inode.size, max(offset, hole * BLOCK_BYTES)))


class NameRequests:
    """The handlers for directories.

    Attributes:
        caller: The user and group ID of the current request.
        listed: The inodes that the sidecar may open by their aliases.
        aliased: The inodes whose alias the kernel may have cached. It does not forget those by itself.
    """

    def __init__(self, tree: VolumeTree, owners: FileOwners, files: FileRequests) -> None:
        self._tree = tree
        self._index = tree.index
        self._owners = owners
        self._files = files
        self.listings = DirectoryListings(tree.index)
        self.caller = (0, 0)
        self.listed: set[int] = set()
        self.aliased: set[int] = set()

    def _locate(self, parent: Inode, name: memoryview) -> Link:
        return self._index.locate(parent.number, bytes(name[:-1]))

    def _describe(self, inode: Inode, valid_s: int = FOREVER_S) -> bytes:
        return ENTRY_OUT.pack(inode.number, 0, valid_s, FOREVER_S) + self._files.pack_attributes(inode)

    def lookup(self, parent: Inode, body: memoryview) -> bytes:
        """Find a name in a directory. The kernel also caches that a name does not exist."""
        _, name = link = self._locate(parent, body)
        if len(name) > NAME_BYTES_MAX:
            raise OSError(errno.ENAMETOOLONG, "the name is too long")
        if parent.number == ROOT and name.startswith(ALIAS_PREFIX):
            return self._look_up_alias(name.removeprefix(ALIAS_PREFIX))
        if inode := self._index.find(link):
            return self._describe(inode)
        return ENTRY_OUT.pack(0, 0, FOREVER_S, 0) + bytes(ATTRIBUTES.size)

    def _look_up_alias(self, digits: bytes) -> bytes:
        number = int(digits) if digits.isdigit() else 0
        has_alias = number in self.listed or number in self._files.stale
        if not has_alias or (inode := self._tree.buffer.find_inode(number)) is None:
            self.aliased.discard(number)
            raise OSError(errno.ENOENT, "the file has been closed")
        self.aliased.add(number)
        return self._describe(inode, valid_s=0)

    def _make(
        self, parent: Inode, link: Link | None, mode: int, target: bytes = b"", *, is_local: bool = False
    ) -> Inode:
        inode = self._tree.create(link, self._owners.limit_mode(mode), target, is_local=is_local)
        inode.uid = self._owners.users.to_stored(self.caller[0], is_caller=True)
        inode.gid = self._owners.groups.to_stored(self.caller[1], is_caller=True)
        if parent.mode & stat.S_ISGID:
            inode.gid = parent.gid
            if inode.is_directory:
                inode.mode |= stat.S_ISGID
        return inode

    def symlink(self, parent: Inode, body: memoryview) -> bytes:
        """Create a symbolic link."""
        name, target, _ = bytes(body).split(b"\0")
        link = self._index.locate(parent.number, name)
        return self._describe(self._make(parent, link, stat.S_IFLNK | 0o777, target))

    def mknod(self, parent: Inode, body: memoryview) -> bytes:
        """Create a socket, a pipe or an empty file."""
        mode = TWO_WORDS.unpack_from(body)[0]
        if stat.S_ISCHR(mode) or stat.S_ISBLK(mode):
            raise OSError(errno.EPERM, "a volume has no devices")
        return self._describe(self._make(parent, self._locate(parent, body[16:]), mode))

    def mkdir(self, parent: Inode, body: memoryview) -> bytes:
        """Create a directory."""
        mode = stat.S_IFDIR | stat.S_IMODE(TWO_WORDS.unpack_from(body)[0])
        return self._describe(self._make(parent, self._locate(parent, body[8:]), mode))

    def create(self, parent: Inode, body: memoryview) -> bytes:
        """Create a file and open it."""
        flags, mode = TWO_WORDS.unpack_from(body)
        link = self._locate(parent, body[16:])
        is_transient = flags & os.O_ACCMODE == os.O_RDWR and self._files.transients.is_transient_name(link)
        inode = self._make(parent, link, stat.S_IFREG | stat.S_IMODE(mode), is_local=is_transient)
        reply = self._describe(inode) + self._files.open(inode, body)
        self._files.transients.on_resize(inode)
        return reply

    def tmpfile(self, parent: Inode, body: memoryview) -> bytes:
        """Create a file without a name and open it."""
        inode = self._make(parent, None, stat.S_IFREG | stat.S_IMODE(TWO_WORDS.unpack_from(body)[1]))
        return self._describe(inode) + self._files.open(inode, body)

    def link(self, parent: Inode, body: memoryview) -> bytes:
        """Give a file a further name."""
        inode = self._tree.buffer.get_inode(NUMBER.unpack_from(body)[0])
        self._tree.link(self._locate(parent, body[8:]), inode)
        return self._describe(inode)

    def unlink(self, parent: Inode, body: memoryview) -> None:
        """Remove a name. The kernel has checked that its type suits the system call."""
        _, name = link = self._locate(parent, body)
        self._tree.unlink(link)
        self.listings.note_removal(parent.number, name)

    def rename(self, parent: Inode, body: memoryview) -> None:
        """Move an entry, and replace what has the new name."""
        self.rename2(parent, memoryview(bytes(body[:8]) + bytes(8) + body[8:]))

    def rename2(self, parent: Inode, body: memoryview) -> None:
        """Rename with flags. The kernel has checked `RENAME_NOREPLACE`."""
        new_parent, flags = struct.unpack_from("<QI", body)
        if flags & ~(RENAME_NOREPLACE | RENAME_EXCHANGE):
            raise OSError(errno.EINVAL, "unsupported flags")
        name, new_name, _ = bytes(body[16:]).split(b"\0")
        source = self._index.locate(parent.number, name)
        target = self._index.locate(new_parent, new_name)
        self._tree.rename(source, target, is_exchange=bool(flags & RENAME_EXCHANGE))
        self.listings.note_removal(parent.number, name)
        for link in (source, target) if new_parent != parent.number else ():
            if (moved := self._index.find(link)) and moved.is_directory:
                self.listings.note_move(moved.number, moved.mtime_ns)

    def opendir(self, inode: Inode, _: memoryview) -> bytes:
        """Open a directory for listing."""
        handle = self.listings.open(inode.number, inode.mtime_ns)
        may_cache = self.listings.may_cache(inode.number, handle)
        return OPEN_OUT.pack(handle, KEEP_CACHE | CACHE_DIR if may_cache else KEEP_CACHE)

    def readdir(self, inode: Inode, body: memoryview) -> bytes:
        """Return the next entries of a directory, in the order of their names."""
        handle, offset, size, _ = TRANSFER_IN.unpack_from(body)
        dots = [(b".", inode.number), (b"..", self._index.get_visible(inode.parent))]
        after = self.listings.find_position(inode.number, handle, offset)
        found = self._index.list_visible(inode.number, after, LISTED_NAMES_MAX)
        entries = dots[offset:] + [(name, target.inode) for name, target in found]
        reply = bytearray()
        names = {offset: after}
        for name, number in entries:
            padded = name + bytes(-len(name) % 8)
            if len(reply) + DIRECTORY_ENTRY.size + len(padded) > size:
                break
            cookie = compute_cookie(name)
            reply += DIRECTORY_ENTRY.pack(number, cookie, len(name), self._find_type(number)) + padded
            names[cookie] = name
        self.listings.note_reply(inode.number, handle, names, is_end=not reply)
        return bytes(reply)

    def _find_type(self, number: int) -> int:
        """Return an inode's `d_type`. That of a damaged one is unknown, so that the others can be listed."""
        try:
            inode = self._tree.buffer.find_inode(number)
        except CorruptRowError:
            return 0
        return inode.mode >> 12 if inode else 0

    def releasedir(self, inode: Inode, body: memoryview) -> None:
        """Close a directory."""
        self.listings.close(inode.number, NUMBER.unpack_from(body)[0])


class StoreFileSystem:
    """All handlers of one mount.

    Attributes:
        reading: The handlers, by operation, that a read-only mount needs. They never wait for the node.
        changing: The others.
    """

    def __init__(self, tree: VolumeTree, owners: FileOwners) -> None:
        self.tree = tree
        self.status = MountStatus(tree)
        self.files = files = FileRequests(tree, owners, self.status)
        self.names = names = NameRequests(tree, owners, files)
        self.reading: dict[int, RequestHandler] = {
            1: names.lookup, 3: files.getattr, 5: files.readlink, 14: files.open, READ: files.read,
            17: self.statfs, 18: files.release, 22: files.getxattr, 23: files.listxattr, 26: self.init,
            27: names.opendir, 28: names.readdir, 29: names.releasedir, 46: files.lseek,
        }  # fmt: skip
        self.changing: dict[int, RequestHandler] = {
            4: files.setattr, 6: names.symlink, 8: names.mknod, 9: names.mkdir, UNLINK: names.unlink,
            RMDIR: names.unlink, 12: names.rename, 13: names.link, WRITE: files.write, 21: files.setxattr,
            24: files.removexattr, 35: names.create, 43: files.fallocate, 45: names.rename2,
            51: names.tmpfile,
        }  # fmt: skip

    def forget(self, number: int) -> None:
        """Note that the kernel has dropped an inode."""
        if not self.tree.inodes.is_open_for_writing(number):
            self.files.stale.discard(number)
        self.names.listings.forget(number)
        self.tree.inodes.forget(number)

    def init(self, _: Inode, body: memoryview) -> bytes:
        """Agree on the protocol's version and features."""
        _major, minor, readahead, offered = struct.unpack_from("<4I", body)
        background = (16, 12)  # The most requests that the kernel queues, and when it counts as congested.
        sizes = (WRITE_BYTES_MAX, 1, WRITE_BYTES_MAX // os.sysconf("SC_PAGESIZE"))
        version = (7, min(minor, MINOR_VERSION))
        return struct.pack("<4I2H2IH34x", *version, readahead, offered & FEATURES, *background, *sizes)

    def statfs(self, *_: object) -> bytes:
        """Return the volume's size and what is left of it."""
        space = self.tree.limiter.measure_space()
        free_entries = space.available_bytes // ENTRY_BYTES
        entries = (self.tree.limiter.entries + free_entries, free_entries)
        pages = [count // PAGE_BYTES for count in space]
        return struct.pack("<5Q3I28x", *pages, *entries, PAGE_BYTES, NAME_BYTES_MAX, PAGE_BYTES)


def _join_time(seconds: int, nanoseconds: int) -> int:
    return max(-TIME_NS_MAX - 1, min(seconds * 10**9 + nanoseconds, TIME_NS_MAX))


def _clear_setuid(mode: int) -> int:
    """Return a mode without the bits that an unprivileged write clears."""
    return mode & ~(stat.S_ISUID | (stat.S_ISGID if mode & stat.S_IXGRP else 0))


def _get_xattr(inode: Inode, name: bytes) -> bytes:
    # A peer could have stored any attribute, including a capability.
    if not name.startswith(USER_PREFIX) or (value := dict(inode.xattrs).get(name)) is None:
        raise OSError(errno.ENODATA, "the attribute does not exist")
    return value


def _fit(value: bytes, body: memoryview) -> bytes:
    """Return an attribute's value for a request with a buffer, and its size for a request without one."""
    if not (size := TWO_WORDS.unpack_from(body)[0]):
        return SIZE_OUT.pack(len(value))
    if len(value) > size:
        raise OSError(errno.ERANGE, "the buffer is too small")
    return value
