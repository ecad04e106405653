"""Keeps deleted files and folders in the volume, from where they can be put back.

An item is the directory `DELETED_NS-SIZE_BYTES`, so that one listing tells what to remove. It holds
`origin.json`, and the file or folder as `content`.

Invariant: one rename makes an item complete, and one rename ends it. After a crash or a failover, a file is
therefore in its folder or in the trash, and a directory without `content` is a leftover.
"""

import errno
import itertools
import json
import os
import re
import shutil
import stat
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath

TRASH_NAME = ".deleted-files"
"""copyparty.conf denies everyone access to this folder."""
RETENTION_NS = 30 * 86_400 * 10**9
SIZE_DIVISOR = 10
"""The trash takes at most this part of the volume."""
FREE_DIVISOR = 5
"""The trash leaves this part of the volume free."""
OVERHEAD_BYTES = 8192
"""More than an item's directory and origin take."""
SUFFIX_CHARACTERS_MAX = 8
STEM_BYTES_MAX = 200
"""This leaves room in a name for a number and a suffix."""
ITEM_NAME = re.compile(r"([0-9]+)-([0-9]+)")


@dataclass(frozen=True, order=True)
class TrashItem:
    """A deleted file or folder. Items sort by the time of their deletion."""

    deleted_ns: int
    size_bytes: int

    @property
    def name(self):
        return f"{self.deleted_ns}-{self.size_bytes}"

    @property
    def cost_bytes(self):
        return self.size_bytes + OVERHEAD_BYTES


class TrashFullError(Exception):
    """The trash cannot keep a deletion."""


def parse_item(name):
    """Return the item that has this name, or None if the name is not that of an item."""
    match = ITEM_NAME.fullmatch(name)
    return TrashItem(int(match[1]), int(match[2])) if match else None


def is_folder(path):
    return path.is_dir() and not path.is_symlink()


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

    def recover(self):
        """Remove what a crash has left, and make sure that no upload takes the trash's name."""
        self._directory.mkdir(exist_ok=True)
        for item in self.list_items():
            if not os.path.lexists(self._get_content(item)):
                self.remove(item)

    def list_items(self):
        """Return all items, oldest first."""
        with self._lock:
            names = [path.name for path in self._directory.glob("*")]
        return sorted(filter(None, map(parse_item, names)))

    def describe(self, item):
        """Return the item's former `path` below the root, the `user` who deleted it, and `is_folder`.

        Raises:
            FileNotFoundError: The item is not in the trash.
        """
        content = self._get_content(item)
        with self._lock:
            content.lstat()
            try:
                origin = json.loads(content.with_name("origin.json").read_bytes())
            except (FileNotFoundError, ValueError):  # The content is worth more than its name.
                origin = {"path": f"Deleted {item.name}", "user": ""}
            return origin | {"is_folder": is_folder(content)}

    def find_displaced(self, sizes_bytes, now_ns):
        """Return the items that would have to go for new ones of these sizes.

        Raises:
            TrashFullError: Some of the new ones would have to go too.
        """
        items = self.list_items()
        added = [TrashItem(now_ns, size_bytes) for size_bytes in sizes_bytes]
        excess = self._find_excess(items + added, now_ns, OVERHEAD_BYTES * len(added))
        if len(excess) > len(items):
            raise TrashFullError
        return excess

    def add(self, paths, user, now_ns):
        """Move files and folders into the trash, and remove the oldest items to make room.

        Raises:
            TrashFullError: The trash could not keep them all, so none has moved. If the volume refuses a
                write instead, the earlier paths have moved.
        """
        with self._lock:
            sizes_bytes = [measure_bytes(path) for path in paths]
            displaced = self.find_displaced(sizes_bytes, now_ns)
            for number, (path, size_bytes) in enumerate(zip(paths, sizes_bytes, strict=True)):
                self._move_in(path, TrashItem(now_ns + number, size_bytes), user)
            for item in displaced:
                self.remove(item)

    def restore(self, item):
        """Put an item back, under another name if its own is taken, and return its path below the root.

        Raises:
            FileNotFoundError: The item is not in the trash.
        """
        with self._lock:
            origin = PurePosixPath("/", self.describe(item)["path"])
            *folders, name = (part for part in origin.parts[1:] if part != "..")
            folder = self.root
            for folder_name in folders:
                folder = make_folder(folder, folder_name)
            for candidate in suggest_names(name):
                if move_unless_taken(self._get_content(item), folder / candidate):
                    break
            self.remove(item)
        return (folder / candidate).relative_to(self.root).as_posix()

    def remove(self, item):
        """Delete an item for good, if it exists."""
        content = self._get_content(item)
        with self._lock:
            with suppress(FileNotFoundError):
                content.rename(content.with_name("removed"))  # Half of a folder must not look complete.
            with suppress(FileNotFoundError):
                shutil.rmtree(content.parent)

    def prune(self, now_ns):
        """Remove the oldest items until the trash is within its limits."""
        with self._lock:
            for item in self._find_excess(self.list_items(), now_ns):
                self.remove(item)

    def free(self, needed_bytes):
        """Remove the oldest items to free this much. Remove none if all of them would not be enough."""
        with self._lock:
            items = self.list_items()
            if needed_bytes > sum(item.size_bytes for item in items):
                return
            for item in items:
                if needed_bytes > 0:
                    self.remove(item)
                    needed_bytes -= item.size_bytes

    def _get_content(self, item):
        return self._directory / item.name / "content"

    def _find_excess(self, items, now_ns, growth_bytes=0):
        """Return the first of `items` that must go, if the volume's usage grows by `growth_bytes`."""
        volume = self._measure_volume(self.root)
        trash_bytes = sum(item.cost_bytes for item in items)
        # `volume.free` would leave out the space that the nodes free on demand.
        free_bytes = volume.total - volume.used - growth_bytes
        excess = []
        for item in items:
            fits = trash_bytes <= volume.total // SIZE_DIVISOR and free_bytes >= volume.total // FREE_DIVISOR
            if fits and now_ns - item.deleted_ns < RETENTION_NS:
                break
            excess.append(item)
            trash_bytes -= item.cost_bytes
            free_bytes += item.size_bytes
        return excess

    def _move_in(self, path, item, user):
        content = self._get_content(item)
        origin = {"path": path.relative_to(self.root).as_posix(), "user": user}
        try:
            content.parent.mkdir(parents=True)
            content.with_name("origin.json").write_text(json.dumps(origin))
            path.rename(content)
        except OSError as error:
            if not os.path.lexists(content):
                self.remove(item)
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.ENAMETOOLONG):
                raise TrashFullError from error
            raise
