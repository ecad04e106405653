"""Content-addressed object storage: `ObjectStore` manages the local disk, and `transfer` the network."""

from colla.node.object_store.chunk_store import (
    ChunkCorruption,
    ChunkMissingError,
    CorruptChunkError,
    FetchFailedError,
    HolderOutcome,
    ObjectIncompleteError,
    QuotaExceededError,
)
from colla.node.object_store.store import ObjectStore, OnProgress, StoredObject, TransferProgress
from colla.node.object_store.transfer import FetchResult, ServeResult, fetch_object, serve_objects

__all__ = [
    "ChunkCorruption",
    "ChunkMissingError",
    "CorruptChunkError",
    "FetchFailedError",
    "FetchResult",
    "HolderOutcome",
    "ObjectIncompleteError",
    "ObjectStore",
    "OnProgress",
    "QuotaExceededError",
    "ServeResult",
    "StoredObject",
    "TransferProgress",
    "fetch_object",
    "serve_objects",
]
