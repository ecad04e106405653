"""A small file beside a store that says how far the store has been synced.

SQLite takes a damaged frame for the end of its log, as after a power cut, and silently goes back to an
earlier transaction. The mark tells the two apart. Each sync writes it, but only a checkpoint syncs it.

Invariant: the mark is never ahead of what the store has made durable. It may be behind after a power cut.

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018.
"""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec

from colla.model.errors import DECODE_ERRORS
from colla.model.volume import NO_POSITION, VolumePosition
from colla.volume_format.pages import HASH_BYTES, PAGE_BYTES, hash_bytes

log = logging.getLogger(__name__)

MARK_SUFFIX = "-synced"


class SyncMark(msgspec.Struct, frozen=True):
    """The number of a store's SQLite transactions, and the position of its head after the last of them.

    Attributes:
        checkpoint_salt: Identifies the log from which a checkpoint last began to copy pages.
    """

    transactions: int = 0
    position: VolumePosition = NO_POSITION
    checkpoint_salt: bytes = b""


def encode_mark(mark: SyncMark) -> bytes:
    """Return the content of the file. It fills a page, so that writing it needs no read of a bad sector."""
    body = msgspec.json.encode(mark).ljust(PAGE_BYTES - HASH_BYTES)
    return body + hash_bytes(body)


def read_mark(store: Path) -> SyncMark:
    """Return the mark of the store at this path. One that is missing or damaged claims nothing."""
    try:
        data = Path(f"{store}{MARK_SUFFIX}").read_bytes()
        if hash_bytes(data[:-HASH_BYTES]) == data[-HASH_BYTES:]:
            return msgspec.json.decode(data[:-HASH_BYTES], type=SyncMark)
    except FileNotFoundError:
        return SyncMark()
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("cannot read how far %s was synced: %s", store, error)
    return SyncMark()
