"""The life of an inode: its times, its charge, who has it open, its draft, and when it is freed.

A published background file that is changed gets a *draft*, a nameless inode that holds its size, mtime and
content until it is published again. Other nodes keep the file as it was meanwhile.
"""

from __future__ import annotations

import os
import stat
import time
from collections import Counter, OrderedDict

from colla.volume_format.changes import TIME_NS_MAX, InodeChange
from colla.volume_fs.epochs import NO_CHARGE, Inode
from colla.volume_fs.quota import VolumeQuota
from colla.volume_fs.write_buffer import BufferedPages, WriteBuffer


class InodeTable:
    """The operations on inodes that do not depend on their names.

    Attributes:
        opens: How often each inode is open, for each access mode. Only `O_RDWR` allows a writable mapping.
        deleted: The inodes that have no name, and that the kernel has not forgotten.
        freed_bytes: The size of those that it has forgotten since the last sealed consistency point.
        unpublished: When each background file with unpublished changes was last changed or closed, in
            monotonic seconds and ascending order.
    """

    def __init__(self, buffer: WriteBuffer, quota: VolumeQuota) -> None:
        self.buffer = buffer
        self.pages = BufferedPages(buffer)
        self.quota = quota
        self.opens: dict[int, Counter[int]] = {mode: Counter() for mode in range(os.O_ACCMODE + 1)}
        self.deleted: set[int] = set()
        self.freed_bytes = 0
        self.unpublished: OrderedDict[int, float] = OrderedDict()

    def is_open_for_writing(self, number: int) -> bool:
        """Return whether a descriptor or a mapping can change a file."""
        return number in self.opens[os.O_WRONLY] or number in self.opens[os.O_RDWR]

    def create(self, mode: int) -> Inode:
        """Return a new inode without a name."""
        inode = self.buffer.create_inode(mode)
        inode.atime_ns = inode.mtime_ns = inode.ctime_ns = time.time_ns()
        return inode

    def save(self, inode: Inode) -> None:
        """Record that an inode has changed, and count its new size."""
        self.buffer.put_inode(inode)
        self.quota.charge(inode, inode.measure(inode.size, inode.blocks))

    def touch(self, inode: Inode, *, is_modified: bool = False, may_defer: bool = False) -> None:
        """Save an inode with a later ctime, on which backups rely, and a new mtime if it `is_modified`."""
        now_ns = time.time_ns()
        inode.ctime_ns = max(now_ns, inode.ctime_ns + 1) if inode.ctime_ns < TIME_NS_MAX else now_ns
        if is_modified:
            inode.mtime_ns = now_ns
        if may_defer:
            self.buffer.put_inode(inode, may_defer=True)
        else:
            self.save(inode)

    def forget(self, number: int) -> None:
        """Note that the kernel has dropped an inode, which frees a deleted one."""
        if number in self.deleted and not any(number in counts for counts in self.opens.values()):
            inode = self.buffer.get_inode(number)
            self.freed_bytes += inode.charged.disk_bytes
            self.free(inode)

    def free(self, inode: Inode) -> None:
        """Delete an inode that has no name and no draft."""
        self.deleted.discard(inode.number)
        self.quota.charge(inode, NO_CHARGE)
        self.pages.clear(inode.number)
        self.buffer.put_row(InodeChange(inode.number, None))

    # --- background files ---

    def note_activity(self, inode: Inode) -> None:
        """Let a background file's wait for its publication begin again, if it needs one."""
        self.unpublished.pop(inode.number, None)
        if inode.draft or inode.pending_links:
            self.unpublished[inode.number] = time.monotonic()

    def get_content(self, inode: Inode) -> Inode:
        """Return the inode that has the size, mtime and content that the program sees."""
        return self.buffer.get_inode(inode.draft) if inode.draft else inode

    def begin_draft(self, inode: Inode) -> None:
        """Give a file a draft."""
        draft = self.create(stat.S_IFREG)
        self._copy_content(draft, inode)
        inode.draft = draft.number
        self.save(inode)

    def end_draft(self, inode: Inode) -> None:
        """Give a file the content of its draft, if it has one."""
        if inode.draft:
            draft = self.buffer.get_inode(inode.draft)
            inode.draft = 0
            self._copy_content(inode, draft)
            self.free(draft)
            self.note_activity(inode)

    def _copy_content(self, inode: Inode, source: Inode) -> None:
        self.pages.copy(inode.number, source.number)
        inode.size = source.size
        inode.blocks = source.blocks
        inode.mtime_ns = source.mtime_ns
        inode.ctime_ns = max(inode.ctime_ns, source.ctime_ns)
        self.touch(inode)

    def measure_unshared_bytes(self, inode: Inode) -> int:
        """Return how much the volume's size would grow if other nodes got the file as it is now."""
        content = self.get_content(inode)
        return inode.measure(content.size, content.blocks).disk_bytes - inode.charged.size_bytes
