"""Stores and replicates the volumes of stateful services on this node.

The core (`colla.core.volumes`) decides which node may write. This package performs the I/O.

| file | owns |
| --- | --- |
| `manager.py` | `VolumeManager`: the interface for the rest of the node, effects, stream authorization |
| `ingest.py` | the session with a capture sidecar: materializing, change batches, flush barriers |
| `trial.py` | the trial of a new version as a transaction, and the marker of the last one that passed |
| `replication.py`, `wire.py` | replication between nodes: messages, deltas, the upload rate limit |
| `chunk_transfer.py` | bulk content outside the log: fetching by hash, pre-copy, cascading between standbys |
| `request_bodies.py` | large request bodies: spooling, pre-copy and the 507 response |
| `spools.py` | which unfinished upload is evicted when the spools are full |
| `relaxed_reads.py` | which responses to GET and HEAD need not wait while the volume lags |
| `size_limit.py` | telling a running replica a new size limit |
| `directory_import.py`, `import_service.py`, `import_channel.py` | importing a directory |
| `volume_replica.py` | one volume replica on the event loop: fencing, syncing, maintenance |
| `warm_cache.py`, `warm_tree.py` | plain-file copies of large volumes, for fast failover |
| `live_scrub.py` | comparing the running program's files with the store, and repairing them |
| `scrub_schedule.py` | the weekly schedule of scrubs |
| `capture_report.py` | asks the primary how it captures changes, and words its problems as findings |
| `progress_meter.py` | progress reports that extend the deadlines of slow operations |
| `store.py`, `chunks.py` | the multi-version SQLite file of a volume replica, and its shared chunks |
| `tree_diff.py` | the deletions and renames between two versions of the store |
| `snapshots/` | the states that this node retains, and their export and restore |
"""

from colla.node.volumes.manager import VolumeManager
from colla.node.volumes.replica.read_view import ReadView
from colla.node.volumes.replica.upload_limiter import UploadLimiter
from colla.node.volumes.replica.volume_replica import VolumeContext
from colla.node.volumes.replication.wire import VOLUME_STREAM

__all__ = ["VOLUME_STREAM", "ReadView", "UploadLimiter", "VolumeContext", "VolumeManager"]
