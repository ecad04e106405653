"""Finds where the listing of a directory continues, and decides whether the kernel may cache it.

A *cookie* is what telldir(3) returns. Here it is a hash of the last listed name, so it means the same in the
kernel's cache and after any change. The listing continues with the next higher name.

Invariant: an entry that exists throughout a listing appears in it exactly once, or the listing fails.
"""

import dataclasses
import errno
from collections import OrderedDict
from typing import Final

from colla.volume_format.pages import hash_bytes
from colla.volume_format.reader import BATCH_ROWS
from colla.volume_fs.tree import DirectoryIndex

DOT_COOKIES: Final = {b".": 1, b"..": 2}
REPLIES_MAX: Final = 1024
"""How many handles remember their last reply. For another one, the directory is searched."""
REMOVED_NAMES_MAX = 100_000
"""How many names that have left open directories are remembered, so that their cookies stay valid."""


def compute_cookie(name: bytes) -> int:
    """Return the position after a name, which is a positive `off_t`."""
    return DOT_COOKIES.get(name) or int.from_bytes(hash_bytes(name)[:8]) >> 2 | 1 << 62


@dataclasses.dataclass(slots=True)
class _OpenDirectory:
    """A directory that has handles.

    Attributes:
        caching_handle: The one that uses the kernel's cache. A second one could replace the cache in the
            middle of this one's listing, which the kernel may then end early.
        removed: The names that it has lost meanwhile, by their cookies.
    """

    handle_count: int = 0
    caching_handle: int | None = None
    removed: OrderedDict[int, bytes] = dataclasses.field(default_factory=OrderedDict)


class DirectoryListings:
    """The open directories of one mount."""

    def __init__(self, index: DirectoryIndex) -> None:
        self._index = index
        self._open: dict[int, _OpenDirectory] = {}
        self._replies: dict[int, dict[int, bytes]] = {}
        self._removed_count = 0
        self._last_handle = 0
        self._unfinished: set[int] = set()
        """The kernel has cached only the start of their listing, and would complete it after a change."""
        self._moved_mtimes_ns: dict[int, int] = {}
        """The kernel may have cached an earlier `..` of these directories, until their mtime changes."""

    def open(self, directory: int, mtime_ns: int) -> int:
        """Return a new handle."""
        self._last_handle += 1
        opened = self._open.setdefault(directory, _OpenDirectory())
        opened.handle_count += 1
        is_outdated = directory in self._unfinished or self._moved_mtimes_ns.get(directory) == mtime_ns
        if opened.caching_handle is None and not is_outdated:
            opened.caching_handle = self._last_handle
        return self._last_handle

    def may_cache(self, directory: int, handle: int) -> bool:
        """Return whether an open handle uses the kernel's cache."""
        return self._open[directory].caching_handle == handle

    def close(self, directory: int, handle: int) -> None:
        """Forget a handle."""
        self._replies.pop(handle, None)
        opened = self._open[directory]
        opened.handle_count -= 1
        if opened.caching_handle == handle:
            opened.caching_handle = None
        if not opened.handle_count:
            self._removed_count -= len(self._open.pop(directory).removed)

    def note_removal(self, directory: int, name: bytes) -> None:
        """Keep the cookie of a deleted or moved name valid while its directory is open."""
        if (opened := self._open.get(directory)) is None:
            return
        cookie = compute_cookie(name)
        if opened.removed.pop(cookie, None) is None:
            self._removed_count += 1
        opened.removed[cookie] = name
        if self._removed_count > REMOVED_NAMES_MAX:
            max((other.removed for other in self._open.values()), key=len).popitem(last=False)
            self._removed_count -= 1

    def note_reply(self, directory: int, handle: int, names: dict[int, bytes], *, is_end: bool) -> None:
        """Remember the names by their cookies, after one of which the next request usually continues."""
        self._replies.pop(handle, None)
        self._replies[handle] = names
        if len(self._replies) > REPLIES_MAX:
            del self._replies[next(iter(self._replies))]
        if not self.may_cache(directory, handle):
            return
        if is_end:
            self._unfinished.discard(directory)
        else:
            self._unfinished.add(directory)

    def note_move(self, directory: int, mtime_ns: int) -> None:
        """Note that a directory has got another parent."""
        self._moved_mtimes_ns[directory] = mtime_ns

    def forget(self, directory: int) -> None:
        """Note that the kernel has dropped an inode with its cache."""
        self._unfinished.discard(directory)
        self._moved_mtimes_ns.pop(directory, None)

    def find_position(self, directory: int, handle: int, cookie: int) -> bytes:
        """Return the name after which a listing continues. Raises ESTALE if that has been forgotten."""
        if cookie <= len(DOT_COOKIES):
            return b""
        if known := self._replies.get(handle, {}).get(cookie) or self._open[directory].removed.get(cookie):
            return known
        after = b""
        while found := self._index.list_visible(directory, after, BATCH_ROWS):
            for after, _ in found:
                if compute_cookie(after) == cookie:
                    return after
        raise OSError(errno.ESTALE, "the position in the directory no longer exists")
