"""A Radicale plug-in that remembers what Radicale would read from three files for each event in each request.

Opening a file on a volume is slow, but the kernel caches a file's status.

Invariant: a value is used only while its file has the status that it had before the value was read.
"""

import os
from collections.abc import Callable
from copy import copy
from typing import Any

from radicale.item import Item
from radicale.storage import multifilesystem

FILES_MAX = 60_000
"""An event has two files that are remembered. The cache starts again when it is full."""
FILE_BYTES_MAX = 32_000
"""Larger files, such as contacts with photos, are read each time."""

_values: dict[str, tuple[object, Any]] = {}


def read_cached[Value](path: str, read: Callable[[], Value], argument: str = "") -> Value:
    """Return the result of `read`, which depends only on the file at `path` and on `argument`."""
    try:
        status = os.stat(path)  # noqa: PTH116 - Making a Path costs more than the call.
    except OSError:
        _values.pop(path, None)
        return read()
    version = (status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_size, argument)
    known, value = _values.get(path, (None, None))
    if known != version:
        value = read()
        if len(_values) >= FILES_MAX:
            _values.clear()
        if status.st_size <= FILE_BYTES_MAX:
            _values[path] = version, value
    return value


class Collection(multifilesystem.Collection):
    def _get(self, href: str, verify_href: bool = True) -> Item | None:
        read = super()._get
        if verify_href:
            return read(href)
        # A request gets a copy, because it may change the item and its parsed form.
        item = copy(read_cached(f"{self._filesystem_path}/{href}", lambda: read(href, False)))
        if item is not None:
            item.collection = self
        return item

    def _update_history_etag(self, href: str, item: Item | None) -> str:
        update = super()._update_history_etag
        path = f"{self._filesystem_path}/.Radicale.cache/history/{href}"
        return read_cached(path, lambda: update(href, item), item.etag if item else "")


class Storage(multifilesystem.Storage):
    _collection_class = Collection
