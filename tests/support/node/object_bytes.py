"""Stores byte strings as objects, for tests that have no source file."""

from __future__ import annotations

import tempfile
from pathlib import Path

from colla.node.objects import ObjectStore, StoredObject


async def put_bytes(store: ObjectStore, data: bytes) -> StoredObject:
    """Store these bytes as a file object."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "bytes"
        path.write_bytes(data)
        return await store.put(path)
