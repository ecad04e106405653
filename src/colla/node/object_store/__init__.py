"""Content-addressed object storage: `ObjectStore` manages the local disk, and `transfer` the network."""

from colla.node.object_store.chunk_store import (
    ChunkNotHeld,
    CorruptChunk,
    Damage,
    FetchFailed,
    HolderOutcome,
    ObjectIncomplete,
    QuotaExceeded,
)
from colla.node.object_store.store import ObjectStore, OnProgress, Progress, Stored
from colla.node.object_store.transfer import Fetched, Served, fetch_object, serve_objects

__all__ = [
    "ChunkNotHeld",
    "CorruptChunk",
    "Damage",
    "FetchFailed",
    "Fetched",
    "HolderOutcome",
    "ObjectIncomplete",
    "ObjectStore",
    "OnProgress",
    "Progress",
    "QuotaExceeded",
    "Served",
    "Stored",
    "fetch_object",
    "serve_objects",
]
