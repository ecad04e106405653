"""Finds and exports the volumes in a node's directory, without the node, its group, keys or records."""

from __future__ import annotations

import asyncio
import contextlib
import re
from pathlib import Path
from typing import Final

import msgspec

from colla.model.errors import CollaError
from colla.model.formats import check_format_version
from colla.node.storage.durable_files import translate_disk_errors
from colla.node.volumes.replica.snapshot_entries import HistoryRecord
from colla.node.volumes.replica.volume_replica import CORRUPT_STORE_FILE, LAST_COPY_FILES
from colla.node.volumes.storage.store import StoreMetadata
from colla.node.volumes.transfer.salvage import LossReporter, SalvagedTree, StoreFile
from colla.node.volumes.transfer.tar import write_archive
from colla.node.volumes.transfer.tar_listing import PATH_ENCODING
from colla.node.volumes.transfer.tree_stream import read_in_thread
from colla.volume_format.rows import HEAD_RECORD, HISTORY_RECORD, STORE_FILE, STORE_VERSION

_PLACES: Final = ("", "*/", "volumes/*/", "*/volumes/*/", "left/*/volumes/*/")
"""Where stores are, seen from the directory of a volume, of all volumes, of a group, and of all groups."""
_SERVICE_ID: Final = re.compile(r"[0-9a-f]{12,64}")


class StoreSummary(msgspec.Struct, frozen=True):
    """A store's file, and what it says about itself.

    Attributes:
        service: The service's name, or if that is lost, the start of its ID or the file's name.
        directories: The directories that the service persists, if they are known.
        size_bytes: The size of the newest version's files, if it is known.
        written_at_s: When that version was stored (Unix time), or 0.
    """

    service: str
    path: str
    directories: tuple[str, ...] = ()
    size_bytes: int | None = None
    written_at_s: float = 0


def find_volumes(source: Path) -> list[StoreSummary]:
    """List the stores in a directory, or the file `source`. Raises `not_found` or a disk error."""
    patterns = [
        place + name for place in _PLACES for name in (STORE_FILE, CORRUPT_STORE_FILE, LAST_COPY_FILES)
    ]
    with translate_disk_errors(source):
        paths = (
            [source] if source.is_file() else [path for pattern in patterns for path in source.glob(pattern)]
        )
    if not paths:
        hint = "Name colla's data directory, a group's directory in it, or a volume's store.db."
        raise CollaError("not_found", f"{source} has no volume that you can read.", hint)
    return [_describe_store(path) for path in sorted({path.resolve() for path in paths})]


def _describe_store(path: Path) -> StoreSummary:
    service = path.parent.name[:12] if _SERVICE_ID.fullmatch(path.parent.name) else path.stem
    try:
        file = StoreFile(path)
    except OSError:  # It must not hide the other volumes, and its own export gives the reason.
        return StoreSummary(service, str(path))
    with contextlib.closing(file):
        metadata = file.read_record(HEAD_RECORD, StoreMetadata)
        history = file.read_record(HISTORY_RECORD, HistoryRecord) or HistoryRecord()
    definition = history.definition or (history.entries[-1].definition if history.entries else None)
    volume = definition.specification.volume if definition else None
    return StoreSummary(
        definition.specification.name if definition else service,
        str(path),
        volume.paths if volume else (),
        metadata.head.totals.size_bytes if metadata else None,
        metadata.head.written_ms / 1000 if metadata else 0,
    )


def choose_volume(source: Path, service: str) -> StoreSummary:
    """Return the only store of `service` in `source`. Raises `not_found`, `ambiguous` or a disk error."""
    volumes = find_volumes(source)
    if source.is_file() and not volumes[0].directories:
        return volumes[0]  # The user knows better than a file that has lost its name.
    matches = [volume for volume in volumes if volume.service == service]
    if not matches:
        names = ", ".join(volume.service for volume in volumes)
        hint = f"Choose one of these, where an ID stands for a name that is lost: {names}."
        raise CollaError("not_found", f"{source} has no volume of {service}.", hint)
    if len(matches) > 1:
        hint = f"Pass one of them to --from: {', '.join(volume.path for volume in matches)}"
        raise CollaError("ambiguous", f"{source} has several copies of the volume of {service}.", hint)
    return matches[0]


async def export_store(volume: StoreSummary, target: Path, report: LossReporter) -> tuple[int, int]:
    """Write what can be read of a volume to a tar archive. It returns and raises like `write_archive`.

    Args:
        report: Is called for each loss, on any thread. Without a call, the archive is verified to be whole.
    """
    path = Path(volume.path)
    has_losses = False

    def note_loss(damaged: bytes, text: str) -> None:
        nonlocal has_losses
        has_losses = True
        report(damaged, text)

    with translate_disk_errors(path):
        times_ns = _read_times_ns(path)
        file = await asyncio.to_thread(StoreFile, path)
    with contextlib.closing(file):
        # A head that passes its checksum shows more than a number in the header, which has none.
        if volume.size_bytes is None and (found := file.read_user_version()):
            check_format_version(path, found, STORE_VERSION)
        tree = await asyncio.to_thread(SalvagedTree, file, note_loss)
        guessed = [f"/{name.decode(*PATH_ENCODING)}" for name in tree.top_names if not name.startswith(b".")]
        directories = [*(volume.directories or guessed), f"/{tree.lost_and_found.decode()}"]
        written = await write_archive(target, read_in_thread(tree.read()), {}, directories)
    if has_losses and _read_times_ns(path) != times_ns:
        report(b"", "The store changed while it was read, which looks like damage. Stop its node and retry.")
    return written


def _read_times_ns(store: Path) -> list[int]:
    times_ns = []
    for path in (store, Path(f"{store}-wal")):
        with contextlib.suppress(FileNotFoundError):
            times_ns.append(path.stat().st_mtime_ns)
    return times_ns
