"""Opens a volume replica's store, and brings it back after damage or failed reads.

A store that SQLite finds intact again is simply reopened. Any other is rebuilt (`rebuild.py`).

Invariants:
- No error deletes a file. Only a durable rebuild replaces the database.
- A store in which damage was confirmed is not taken for sound after a restart.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import math
import time
from pathlib import Path
from typing import Final, NamedTuple

from colla.model.volume import VolumePosition
from colla.node.storage.durable_files import path_exists
from colla.node.volumes.replica.rebuild import LossDecision, RebuildResult, finish_switch, rebuild_store
from colla.node.volumes.replica.snapshot_entries import HistoryRecord
from colla.node.volumes.storage.errors import CorruptStoreError, translate_store_errors
from colla.node.volumes.storage.store import VolumeStore
from colla.node.volumes.storage.sync_mark import read_mark
from colla.platforms.files import get_allocated_bytes, sync_directory
from colla.volume_format.rows import CONTENT_FILE, STORE_FILE

log = logging.getLogger(__name__)

LASTING_ERRORS_S = 120.0
"""After reads have failed for this long, the sectors behind them count as lost."""
DAMAGE_FLAG: Final = "needs-rebuild"
"""An empty file that is beside a store from the start of a rebuild until the store is in use again."""
STORE_FILES: Final = f"{STORE_FILE}*"


class StoreHealth(enum.Enum):
    """What is known about the files of a store."""

    SOUND = enum.auto()
    SUSPECT = enum.auto()
    """SQLite has reported an error, which may have been a read that failed only for a moment."""
    DAMAGED = enum.auto()
    """The database must be rebuilt."""
    INCOMPLETE = enum.auto()
    """The last rebuild could not make the newest state whole, and has left the files as they are."""


class OpenedStore(NamedTuple):
    """A store with its snapshots, which must be known before anything can collect garbage."""

    store: VolumeStore
    history: HistoryRecord


class StoreRecovery:
    """The health of the store in one directory. Methods that open it block, and raise `CollaError`.

    Attributes:
        damaged_position: The position that the store had reached, unless it is sound.
        unusable_bytes: The disk space of its files, unless it is sound.
        rebuilt: The result of a rebuild that has replaced the database, until the caller resets this.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / STORE_FILE
        self._flag = directory / DAMAGE_FLAG
        self._failing_since_s = math.inf
        self.health = StoreHealth.SOUND
        self.damaged_position: VolumePosition | None = None
        self.unusable_bytes = 0
        self.rebuilt: RebuildResult | None = None

    def note_damage(self, error: CorruptStoreError, position: VolumePosition, size_bytes: int) -> None:
        """Take a store of `size_bytes` that had synced `position` out of use. This does not block."""
        self.damaged_position = position
        self.unusable_bytes = size_bytes
        self._failing_since_s = time.monotonic()
        self._set_health(StoreHealth.SUSPECT if error.may_pass else StoreHealth.DAMAGED, error.message)

    @property
    def is_assessed(self) -> bool:
        """Whether no damage awaits the next `open`, which may find that nothing is lost."""
        return self.health not in (StoreHealth.SUSPECT, StoreHealth.DAMAGED)

    def check_assessed(self) -> None:
        """Raise `CorruptStoreError` unless the store `is_assessed`."""
        if not self.is_assessed:
            raise CorruptStoreError("the node is about to check and rebuild it")

    def forget_result(self) -> None:
        """Let the next `open` try again, because the disk may read more by now. This does not block."""
        if self.health is StoreHealth.INCOMPLETE:
            self._set_health(StoreHealth.DAMAGED, "It is tried again.")

    def _set_health(self, health: StoreHealth, reason: str) -> None:
        if health is not self.health:
            log.warning("%s is %s: %s", self._path, health.name.lower(), reason)
        self.health = health

    def open(self, decision: LossDecision, *, create: bool) -> OpenedStore | None:
        """Open the closed store. Return None if there is none, or if its loss awaits a decision."""
        with translate_store_errors(self._path):
            finish_switch(self._path)
            if not (path_exists(self._path) or path_exists(self._path.with_name(CONTENT_FILE))):
                self._end_damage("It has no files.")
                if not create:
                    return None
            if self.health is StoreHealth.SOUND and path_exists(self._flag):
                self._note_damage_at_rest(CorruptStoreError("that was found before the node started"))
            if self.health is StoreHealth.INCOMPLETE and decision is LossDecision.UNDECIDED:
                return None
            opened = None if self.health is StoreHealth.DAMAGED else self._try_open()
            if opened is None:
                opened = self._rebuild(decision)
            if opened is not None:
                self._end_damage("It is in use again.")
        return opened

    def _end_damage(self, reason: str) -> None:
        self._flag.unlink(missing_ok=True)
        self.damaged_position = None
        self.unusable_bytes = 0
        self._failing_since_s = math.inf
        self._set_health(StoreHealth.SOUND, reason)

    def _note_damage_at_rest(self, error: CorruptStoreError) -> None:
        size_bytes = sum(get_allocated_bytes(path.stat()) for path in self._path.parent.glob(STORE_FILES))
        self.note_damage(error, read_mark(self._path).position, size_bytes)

    def _try_open(self) -> OpenedStore | None:
        try:
            return self._open(verifies=self.health is not StoreHealth.SOUND)
        except CorruptStoreError as error:
            if self.health is StoreHealth.SOUND:
                self._note_damage_at_rest(error)
            return None

    def _open(self, *, verifies: bool, are_errors_lasting: bool = False) -> OpenedStore:
        with translate_store_errors(self._path), contextlib.ExitStack() as stack:
            store = VolumeStore(self._path, are_errors_lasting=are_errors_lasting)
            stack.callback(store.abandon)
            if verifies:
                store.verify_structure()
            history = store.load_history(HistoryRecord())
            stack.pop_all()
        return OpenedStore(store, history)

    def _rebuild(self, decision: LossDecision) -> OpenedStore | None:
        self._flag.touch()
        sync_directory(self._flag.parent)
        are_errors_lasting = time.monotonic() - self._failing_since_s >= LASTING_ERRORS_S
        result = rebuild_store(self._path, decision, are_errors_lasting=are_errors_lasting)
        if result.damaged_position is not None and decision is LossDecision.UNDECIDED:
            self.damaged_position = result.damaged_position
            self._set_health(StoreHealth.INCOMPLETE, "Its newest state cannot be made whole.")
            return None
        self.rebuilt = result
        self._set_health(StoreHealth.SUSPECT, "Its database has been rebuilt.")
        return self._open(verifies=False, are_errors_lasting=are_errors_lasting)


def list_store_directories(volumes: Path) -> list[Path]:
    """Return the directories in `volumes` that have any file of a store, whose database may be lost."""
    return sorted({path.parent for path in volumes.glob(f"[0-9a-f]*/{STORE_FILES}")})
