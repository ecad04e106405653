"""Keeps deleted files and replaced versions in the volume, from where they can be put back.

An item is the directory `DELETED_NS-SIZE_BYTES`. It holds `origin.json`, and the file or folder as `content`.
The trash's folder also holds drafts, which are new files that do not have their names yet.

Invariants:

- One rename or link makes an item complete, and one rename ends it. After a crash or a failover, a file is
  therefore in its folder or in the trash, and a directory without `content` is a leftover.
- Nothing is written in place. A name holds its whole old content, or its whole new content.
- An item never displaces one of a higher `ItemPriority`.
"""

import errno
import itertools
import json
import os
import re
import shutil
import stat
import threading
import uuid
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import PurePosixPath

TRASH_NAME = ".deleted-files"
"""copyparty.conf and shared_folder.py deny everyone access to this folder."""
RETENTION_NS = 30 * 86_400 * 10**9
SIZE_DIVISOR = 10
"""The trash takes at most this part of the volume."""
FREE_DIVISOR = 5
"""The trash leaves this part of the volume free."""
VERSIONS_MAX = 10_000
"""Each save looks at all items, so years of small autosaves must not slow it down."""
OVERHEAD_BYTES = 8192
"""More than an item's directory and origin take."""
SUFFIX_CHARACTERS_MAX = 8
STEM_BYTES_MAX = 200
"""This leaves room in a name for a number and a suffix."""
ITEM_NAME = re.compile(r"([0-9]+)-([0-9]+)")
DRAFT_PREFIX = "draft-"
PENDING_SUFFIX = ".pending"
"""Marks an item whose replacement has not taken its name yet."""


@dataclass(order=True)
class TrashItem:
    """A deleted file or folder, or a replaced version. Items sort by the time at which they arrived.

    Attributes:
        path: Its former path below the root.
        user: Who deleted or replaced it.
        author: Who had saved it, or None if that is not known.
    """

    deleted_ns: int
    size_bytes: int
    path: str = field(default="", compare=False)
    user: str = field(default="", compare=False)
    is_replaced: bool = field(default=False, compare=False)
    author: str | None = field(default=None, compare=False)

    @property
    def name(self):
        return f"{self.deleted_ns}-{self.size_bytes}"

    @property
    def cost_bytes(self):
        return self.size_bytes + OVERHEAD_BYTES


class ItemPriority(IntEnum):
    """The order in which items give way. Among equals, the oldest goes first."""

    EXPIRED = 0
    INTERMEDIATE_VERSION = 1
    """The person who replaced it had also made the file's previous save."""
    VERSION = 2
    DELETED = 3


class TrashFullError(Exception):
    """The trash cannot keep a deletion."""


def parse_item(name):
    """Return an item that equals the one with this name, or None if the name is not that of an item."""
    match = ITEM_NAME.fullmatch(name)
    return TrashItem(int(match[1]), int(match[2])) if match else None


def rank_items(items, now_ns):
    """Return each of `items`, which are oldest first, with its priority, in the order in which they go."""
    ranked = []
    last_savers = {}
    for item in items:
        if now_ns - item.deleted_ns >= RETENTION_NS:
            priority = ItemPriority.EXPIRED
        elif not item.is_replaced:
            priority = ItemPriority.DELETED
            last_savers.pop(item.path, None)
        elif last_savers.get(item.path) == item.user and item.author in (item.user, None):
            priority = ItemPriority.INTERMEDIATE_VERSION
        else:
            priority = ItemPriority.VERSION
            last_savers[item.path] = item.user
        ranked.append((priority, item))
    return sorted(ranked, key=lambda pair: pair[0])


def is_folder(path):
    return path.is_dir() and not path.is_symlink()


def discard(path):
    """Delete a file or folder for good, if it exists."""
    if is_folder(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def measure_bytes(path):
    """Return the size of a file, or of all files in a folder. Links are not followed."""
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode):
        return status.st_size
    total_bytes = 0
    for child in path.iterdir():
        with suppress(FileNotFoundError):  # Somebody has just moved it.
            total_bytes += measure_bytes(child)
    return total_bytes


def suggest_names(name):
    """Yield `a.jpg`, `a (restored).jpg`, `a (restored 2).jpg` and so on."""
    yield name
    suffix = PurePosixPath(name).suffix
    if len(suffix) > SUFFIX_CHARACTERS_MAX:
        suffix = ""
    stem = os.fsencode(name.removesuffix(suffix))[:STEM_BYTES_MAX].decode(errors="ignore")
    yield f"{stem} (restored){suffix}"
    for number in itertools.count(2):
        yield f"{stem} (restored {number}){suffix}"


def make_folder(parent, name):
    """Return the folder `name`, which may be new. It gets another name if a file or a link has this one."""
    for candidate in suggest_names(name):
        with suppress(FileExistsError):
            (parent / candidate).mkdir()
        if is_folder(parent / candidate):
            break
    return parent / candidate


def move_unless_taken(source, target):
    """Move `source` and return True, unless `target` exists, even if it has only just appeared."""
    if os.path.lexists(target):
        return False
    try:
        if is_folder(source):
            source.rename(target)  # This can replace only an empty folder.
        else:  # A rename would replace a file.
            os.link(source, target, follow_symlinks=False)
            source.unlink()
    except OSError as error:
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR):
            return False
        raise
    return True


class Trash:
    """The trash of the volume at `root`. Any thread may use it, and times are Unix times in nanoseconds."""

    def __init__(self, root, measure_volume=shutil.disk_usage):
        self.root = root
        self._directory = root / TRASH_NAME
        self._measure_volume = measure_volume
        self._lock = threading.RLock()
        self._items = {}
        self._drafts = []

    def recover(self):
        """Undo what a crash has left half done, and make sure that no upload takes the trash's name."""
        self._directory.mkdir(exist_ok=True)
        for name in self._list_names():
            if name.startswith(DRAFT_PREFIX):
                discard(self._directory / name)
            elif name.endswith(PENDING_SUFFIX):
                self._settle(name.removesuffix(PENDING_SUFFIX))

    def list_items(self):
        """Return all items, oldest first."""
        with self._lock:
            items = {name: self._items.get(name) or self._load(name) for name in self._list_names()}
            self._items = {name: item for name, item in items.items() if item is not None}
            return sorted(self._items.values())

    def find_item(self, name):
        """Return the item that has this name.

        Raises:
            FileNotFoundError: The item is not in the trash.
        """
        with self._lock:
            item = self._load(name)
        if item is None:
            raise FileNotFoundError(name)
        return item

    def get_content(self, item):
        """Return the path at which an item's file or folder is stored."""
        return self._directory / item.name / "content"

    @contextmanager
    def open_draft(self):
        """Yield an unused path in the volume that nobody can see. Whatever stays there is deleted."""
        self._directory.mkdir(exist_ok=True)
        draft = self._directory / f"{DRAFT_PREFIX}{uuid.uuid4().hex}"
        with self._lock:
            self._drafts.append(draft)
        try:
            yield draft
        finally:
            with self._lock:
                self._drafts.remove(draft)
                discard(draft)

    def find_displaced(self, sizes_bytes, now_ns):
        """Return the items that would have to go for deletions of these sizes.

        Raises:
            TrashFullError: Some of the new items would have to go too.
        """
        items = self.list_items()
        added = [TrashItem(now_ns, size_bytes) for size_bytes in sizes_bytes]
        excess = self._find_excess(items + added, now_ns, OVERHEAD_BYTES * len(added))
        if len(excess) > len(items):
            raise TrashFullError
        return excess

    def can_keep_version(self, path, user, now_ns):
        """Return whether a file would be kept if `user` replaced it now with one of the same size."""
        version = self._describe(path, user, now_ns, is_replaced=True)
        return version not in self._find_excess([*self.list_items(), version], now_ns, version.cost_bytes)

    def add(self, paths, user, now_ns, *, may_be_save=False):
        """Move files and folders into the trash, remove other items to free space, and return the new items.

        Args:
            may_be_save: Whether `mark_replaced` may follow. The next `prune` then frees the space.
        Raises:
            TrashFullError: The trash could not keep them all, so none has moved. If the volume refuses a
                write instead, the earlier paths have moved.
        """
        with self._lock:
            items = [self._describe(path, user, now_ns + number) for number, path in enumerate(paths)]
            self.prune(now_ns)
            displaced = self.find_displaced([item.size_bytes for item in items], now_ns)
            try:
                for item in items:
                    self._store(item, self.root / item.path, os.rename)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.ENAMETOOLONG):
                    raise TrashFullError from error
                raise
            if not may_be_save:
                for item in displaced:
                    self.remove(item)
        return items

    def add_version(self, path, version_of, user, now_ns, author=None):
        """Move a file into the trash as an earlier version of another, and return its item.

        Like every version, it stays only if it fits.
        """
        with self._lock:
            version = self._describe(version_of, user, now_ns, is_replaced=True, author=author)
            version.size_bytes = measure_bytes(path)
            self._store(version, path, os.rename)
            self._admit_version(version, now_ns)
        return version

    def replace(self, source, target, user, now_ns, author=None):
        """Rename `source` to `target`, which exists, and keep what was there.

        A file that replaces a file is a save, whose old version is kept only within the trash's limits. If
        either is a folder, the old content counts as deleted.

        Raises:
            TrashFullError: The trash cannot keep what counts as deleted, so nothing has changed.
            OSError: The volume has refused a write, and `target` is as before.
        """
        with self._lock:
            if is_folder(source) or is_folder(target):
                self._replace_in_two_steps(source, target, user, now_ns)
            elif target.stat().st_size == 0:  # Many clients create an empty file before they write it.
                source.replace(target)
            else:
                self._replace_file(source, target, user, now_ns, author)

    def mark_replaced(self, item, path, now_ns):
        """Make a deleted file count as an earlier version of the file at `path`, if it is still there."""
        with self._lock:
            if self._load(item.name) is None:
                return
            item.path = path.relative_to(self.root).as_posix()
            item.is_replaced = True
            self._write_origin(item)
            self._items[item.name] = item
            self._admit_version(item, now_ns)

    def restore(self, item):
        """Put an item back, under another name if its own is taken, and return its path below the root.

        Raises:
            FileNotFoundError: The item is not in the trash.
        """
        with self._lock:
            origin = PurePosixPath("/", self.find_item(item.name).path)
            *folders, name = (part for part in origin.parts[1:] if part != "..")
            folder = self.root
            for folder_name in folders:
                folder = make_folder(folder, folder_name)
            for candidate in suggest_names(name):
                if move_unless_taken(self.get_content(item), folder / candidate):
                    break
            self.remove(item)
        return (folder / candidate).relative_to(self.root).as_posix()

    def remove(self, item):
        """Delete an item for good, if it exists."""
        content = self.get_content(item)
        with self._lock:
            with suppress(FileNotFoundError):
                content.rename(content.with_name("removed"))  # Half of a folder must not look complete.
            self._items.pop(item.name, None)
            discard(content.parent)

    def prune(self, now_ns):
        """Remove items until the trash is within its limits."""
        with self._lock:
            for item in self._find_excess(self.list_items(), now_ns):
                self.remove(item)

    def free(self, needed_bytes, now_ns):
        """Remove items to free this much. Remove none if all of them would not be enough."""
        with self._lock:
            items = self.list_items()
            if needed_bytes > sum(item.size_bytes for item in items):
                return
            for _, item in rank_items(items, now_ns):
                if needed_bytes > 0:
                    self.remove(item)
                    needed_bytes -= item.size_bytes

    def _list_names(self):
        try:
            return os.listdir(self._directory)  # noqa: PTH208 - Paths would slow each save down.
        except FileNotFoundError:
            return []

    def _describe(self, path, user, now_ns, is_replaced=False, author=None):
        relative = path.relative_to(self.root).as_posix()
        return TrashItem(now_ns, measure_bytes(path), relative, user, is_replaced, author)

    def _load(self, name):
        """Return the item with this name, or None. A leftover of that name is removed."""
        item = parse_item(name)
        if item is None:
            return None
        content = self.get_content(item)
        if not os.path.lexists(content):
            self.remove(item)
            return None
        try:
            origin = json.loads(content.with_name("origin.json").read_bytes())
        except FileNotFoundError, ValueError:  # The content is worth more than its name.
            origin = {"path": f"Deleted {name}"}
        item.path = origin["path"]
        item.user = origin.get("user", "")
        item.is_replaced = origin.get("is_replaced", False)
        item.author = origin.get("author")
        return item

    def _write_origin(self, item):
        origin = {
            "path": item.path,
            "user": item.user,
            "is_replaced": item.is_replaced,
            "author": item.author,
        }
        unfinished = self.get_content(item).with_name("origin.new")
        unfinished.write_text(json.dumps(origin))
        unfinished.replace(unfinished.with_name("origin.json"))

    def _store(self, item, path, transfer):
        """Make `path` the content of a new item, where `transfer` is `os.rename` or `os.link`."""
        content = self.get_content(item)
        try:
            content.parent.mkdir(parents=True)
            self._write_origin(item)
            transfer(path, content)
        except OSError:
            if not os.path.lexists(content):
                self.remove(item)
            raise

    def _replace_file(self, source, target, user, now_ns, author):
        version = self._describe(target, user, now_ns, is_replaced=True, author=author)
        self._store(version, target, os.link)  # A rename would leave the name empty for a moment.
        try:
            source.replace(target)
        except OSError:
            self.remove(version)
            raise
        self._admit_version(version, now_ns)

    def _admit_version(self, version, now_ns):
        # A version that cannot stay must not displace others on its way out.
        if version in self._find_excess(self.list_items(), now_ns):
            self.remove(version)
        self.prune(now_ns)

    def _replace_in_two_steps(self, source, target, user, now_ns):
        item = self._describe(target, user, now_ns)
        self.find_displaced([item.size_bytes], now_ns)
        (self._directory / f"{item.name}{PENDING_SUFFIX}").touch()
        try:
            self._store(item, target, os.rename)
            source.rename(target)
        finally:
            self._settle(item.name)
        self.prune(now_ns)

    def _settle(self, name):
        """End the replacement of the item `name`. The item returns if nothing has taken its place."""
        item = self._load(name)
        if item is not None and not os.path.lexists(self.root / item.path):
            self.restore(item)
        (self._directory / f"{name}{PENDING_SUFFIX}").unlink()

    def _measure_drafts_bytes(self):
        total_bytes = 0
        with self._lock:
            for draft in self._drafts:
                with suppress(FileNotFoundError):  # It has not been created, or already has its name.
                    total_bytes += measure_bytes(draft)
        return total_bytes

    def _find_excess(self, items, now_ns, growth_bytes=0):
        """Return those of `items` that must go, if the volume's usage grows by `growth_bytes`."""
        volume = self._measure_volume(self.root)
        # `volume.free` would leave out the space that the nodes free on demand.
        free_bytes = volume.total - volume.used - growth_bytes
        free_bytes += self._measure_drafts_bytes()  # A save that may still fail must displace nothing.
        trash_bytes = sum(item.cost_bytes for item in items)
        version_count = sum(1 for item in items if item.is_replaced)
        excess = []
        for priority, item in rank_items(items, now_ns):
            fits = trash_bytes <= volume.total // SIZE_DIVISOR and free_bytes >= volume.total // FREE_DIVISOR
            if fits and version_count <= VERSIONS_MAX and priority != ItemPriority.EXPIRED:
                break
            excess.append(item)
            trash_bytes -= item.cost_bytes
            free_bytes += item.size_bytes
            if item.is_replaced:
                version_count -= 1
        return excess
