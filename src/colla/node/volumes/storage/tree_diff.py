"""Finds the deletions and renames between two versions of a file tree whose entries keep their numbers.

As in `btrfs send`, an entry that is in the way of another, or whose directory goes away, first gets a
temporary name in the root. Swaps and nested renames therefore need no special order.

Invariant: the target of each `PathRename` is vacant and in a directory, and no entry moves more than twice.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from colla.capture.file_tree import list_ancestors, parent_path
from colla.capture.protocol import PathDeletion, PathRename


class EntryRow(NamedTuple):
    """A file, directory or link in a volume's store, without its path.

    Attributes:
        number: Its identity in this store, like an inode number. A rename keeps it.
        value: The sum of the hashes of its pages, followed by its encoded metadata.
    """

    number: int
    value: bytes


class EntryUpdate(NamedTuple):
    """Says that the entry at `path` has changed. `origin` is its earlier path, or None if it is new."""

    path: bytes
    origin: bytes | None


def diff_trees(
    old: Mapping[bytes, EntryRow], new: Mapping[bytes, EntryRow], is_taken: Callable[[bytes], bool]
) -> Iterator[PathDeletion | PathRename | EntryUpdate]:
    """Yield the steps that turn one tree into another, in the order in which they must be applied.

    Args:
        old: The entries of the first tree by path. Both mappings may omit an entry that has not changed, if
            neither it nor a directory above it has been renamed.
        new: Those of the second tree.
        is_taken: Tells whether either tree has a path.
    """
    old_paths = {row.number: path for path, row in old.items()}
    origins = {path: old_paths.get(row.number) for path, row in new.items()}
    deleted = old.keys() - origins.values()
    # The present path of each renamed entry, by its old one. The entries in a directory just follow it.
    sources: dict[bytes, bytes] = {}
    for path, origin in origins.items():
        parent, _, name = path.rpartition(b"/")
        if origin is not None:
            old_parent, _, old_name = origin.rpartition(b"/")
            if name != old_name or origins.get(parent, parent) != old_parent:
                sources[origin] = origin
    # These names are short, so that the paths below them do not outgrow their limit.
    temporary_names = itertools.filterfalse(is_taken, (b"%x" % count for count in itertools.count()))
    leaving = deleted | sources.keys()
    for path in sorted(leaving, reverse=True):
        if path in deleted:
            if parent_path(path) not in deleted:
                yield PathDeletion(path)
        elif path in new or not leaving.isdisjoint(list_ancestors(path)):
            sources[path] = next(temporary_names)
            yield PathRename(sources[path], path)
    for path in sorted(new):
        origin = origins[path]
        if origin is not None and origin in sources:
            yield PathRename(path, sources[origin])
        if origin is None or old[origin] != new[path]:
            yield EntryUpdate(path, origin)
