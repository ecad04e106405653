"""The data that services keep, as far as they are on this computer. The core decides who may write; here it is done.

| file | owns |
| --- | --- |
| `all_seats.py` | `Data`: what the rest of the node sees; the core's effects; who may open a stream |
| `following.py` | the talk with a program's follower: laying, batches, marks |
| `copying.py`, `wire.py` | states on their way between seats; the words for that, deltas, the upload limit |
| `seat.py` | one seat on the loop: the fence, syncing, branches, upkeep |
| `standby.py` | large data as plain files, for a quick start |
| `versions.py` | its file: log, warm copy and branches as versions |
"""

from colla.node.data.all_seats import Data, Snapshot
from colla.node.data.seat import Surroundings
from colla.node.data.wire import DATA_STREAM, Upload

__all__ = ["DATA_STREAM", "Data", "Snapshot", "Surroundings", "Upload"]
