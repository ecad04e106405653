"""Content-addressed object storage: `ObjectStore` manages the local disk, and `transfer` the network."""

from colla.node.objects.chunk_store import (
    ChunkCorruption,
    ChunkMissingError,
    CorruptChunkError,
    FetchFailedError,
    HolderOutcome,
    ObjectIncompleteError,
    ObjectLimitError,
)
from colla.node.objects.store import ObjectStore, OnProgress, StoredObject, TransferProgress
from colla.node.objects.transfer import FetchResult, ServeResult, fetch_object, serve_objects

__all__ = [
    "ChunkCorruption",
    "ChunkMissingError",
    "CorruptChunkError",
    "FetchFailedError",
    "FetchResult",
    "HolderOutcome",
    "ObjectIncompleteError",
    "ObjectLimitError",
    "ObjectStore",
    "OnProgress",
    "ServeResult",
    "StoredObject",
    "TransferProgress",
    "fetch_object",
    "serve_objects",
]
