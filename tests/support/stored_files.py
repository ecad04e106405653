"""Finds files in the stores of a real node, which has no plain copy of a mounted volume."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from colla.api.paths import VOLUMES_NAME
from colla.volume_fs.reader import StoreReader, connect_read_only
from colla.volume_fs.rows import STORE_FILE


class StoredFile(NamedTuple):
    """The newest state of a file. `uid` is its owner as a container sees it."""

    uid: int
    content: bytes


def find_stored_files(home: Path, name: str) -> list[StoredFile]:
    """Return the replicated files called `name` in all volumes of the node at `home`, which may be dead."""
    found = []
    query = "SELECT inode FROM names WHERE name = ? AND died IS NULL AND NOT state"
    for store in home.glob(f"*/{VOLUMES_NAME}/*/{STORE_FILE}"):
        with closing(connect_read_only(store)) as connection:
            reader = StoreReader(connection)
            with reader.transaction():
                for (inode,) in reader.query(query, name.encode()):
                    record = reader.read_inode(inode).record
                    found.append(StoredFile(record.uid, reader.read(inode, 0, record.size)))
    return found
