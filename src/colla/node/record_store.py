"""Persists the core's state, its records and local entries, in SQLite. The node's keys are stored elsewhere.

The store owns one database file and one thread. The thread commits all queued writes as one transaction
(group commit, with WAL and `synchronous=FULL`), so that small `Persist` effects share an fsync and never
block the event loop. When writes pause, the WAL is checkpointed, because SQLite does not report corruption in
a WAL.

Invariants:
- Outcomes are delivered in the order of the `Persist` effects, and match what executing them one by one would
  produce.
- After one write fails, all later writes fail until `load` is called, because the core restarts from what
  `load` returns.
- Every row carries its own hash. If the database or its WAL is corrupt, the intact rows are copied to a new
  database, which the group refills, and the old file is renamed to `*.corrupt-N`.
- Log frontiers are not salvaged, because a frontier that claims lost records would prevent them from ever
  being fetched again.
- A file lock limits the store to one process at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import sqlite3
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, TypeAlias, assert_never

from colla.core.contract.effects import (
    DropCell,
    DropRecord,
    Durable,
    Notice,
    Persist,
    StoreCell,
    StoreRecord,
    Write,
)
from colla.core.contract.events import Persisted, PersistFailed
from colla.core.records.book import claims_records
from colla.model.errors import CollaError, full_disk
from colla.model.formats import check_format_version
from colla.model.ids import digest
from colla.model.record import SignedRecord
from colla.node.damaged_database import Log, readable_rows, restored
from colla.node.durable_files import disk_errors, sync_folder, unless_full

try:
    import fcntl
except ImportError:  # On Windows, SQLite's own exclusive lock must suffice. See `_connect`.
    fcntl = None  # type: ignore[assignment]

SCHEMA_VERSION = 1
PERSISTS_WAITING_MAX = 4096
"""The core never queues this many writes while the disk works. Beyond this, the disk is treated as failed."""
PERSISTS_PER_COMMIT_MAX = 512
BYTES_PER_COMMIT_MAX = 4 * 1024 * 1024
WAL_BYTES_MAX = 16 * 1024 * 1024
"""The write-ahead log is truncated to this size after a checkpoint."""
IDLE_S = 2.0
"""The write-ahead log is checkpointed after this long without writes."""
CORRUPT_KEPT_MAX = 3
"""How many corrupt databases are retained for inspection. The oldest are deleted first."""
MENDED_SUFFIX = ".mended"
"""The suffix of a completely salvaged database that is about to replace the corrupt one."""
FULL = "the disk is full"
"""The reason in a `PersistFailed` event when the disk is full."""
_HASH_BYTES = 16
_DAMAGE = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)

_TABLES = """
CREATE TABLE IF NOT EXISTS records (
    topic TEXT NOT NULL, slot BLOB NOT NULL, payload BLOB NOT NULL, signature BLOB NOT NULL, hash BLOB NOT NULL,
    PRIMARY KEY (topic, slot)
);
CREATE TABLE IF NOT EXISTS cells (
    name TEXT NOT NULL PRIMARY KEY, value BLOB NOT NULL, hash BLOB NOT NULL
);
"""

_RECORD = "topic, slot, payload, signature, hash"
_CELL = "name, value, hash"

Outcome: TypeAlias = Persisted | PersistFailed
_Asked: TypeAlias = tuple[Persist, "asyncio.Future[Outcome]", int]


class _Damaged(Exception):
    """The database failed an integrity check."""


class RecordStore:
    """The SQLite database that persists a node's records and local entries.

    Create it with `RecordStore.open`, call `load` before `persist`, and finish with `close`. Use it from one
    event loop.
    """

    def __init__(self, path: Path, notify: Callable[[Notice], None], lock: IO[str]) -> None:
        """Do not call this directly. Use `open`."""
        self._path = path
        self._notify = notify
        self._lock_file = lock
        self._connection: sqlite3.Connection | None = None
        # Held while the connection is in use, by the commit thread or by `load`.
        self._using = threading.Lock()
        self._asked: queue.SimpleQueue[_Asked | None] = queue.SimpleQueue()
        self._waiting = 0
        self._generation = 0
        self._failed = "the store was not loaded"
        self._closed = False
        self._thread = threading.Thread(target=self._commit_for_ever, name="colla-records", daemon=True)
        self.commits = 0
        self._log_grew = False

    @classmethod
    def open(cls, path: Path, notify: Callable[[Notice], None]) -> RecordStore:
        """Lock the database at `path` for this process and return the store. `load` creates the file.
        Blocking.

        Args:
            notify: Called by `load` after it has repaired a corrupt database.

        Raises:
            CollaError: `already_running`, `disk_full`, `unreadable` or `disk_failed`.
        """
        store = cls(path, notify, _lock(path))
        store._thread.start()
        return store

    def load(self) -> Durable:
        """Read and verify all persisted state, repairing the database if it is corrupt. Blocking.

        Call this again to recover after a `PersistFailed`. Writes that are still queued then fail.

        Raises:
            CollaError: `disk_full`, `unreadable`, `disk_failed`, `format_too_new` or `already_running`.
        """
        self._generation += 1
        with self._using, _sqlite_errors(self._path):
            try:
                durable = self._read()
            except (_Damaged, sqlite3.DatabaseError) as error:
                if not _is_damage(error):
                    raise
                self._mend(str(error))
                durable = self._read()
            self._failed = ""
        return durable

    def persist(self, effect: Persist) -> asyncio.Future[Outcome]:
        """Queue the effect's writes, and return a future that resolves once they are durable or have
        failed.
        """
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        if self._closed:
            future.set_result(PersistFailed(effect.id, "the store is closed"))
            return future
        if self._waiting >= PERSISTS_WAITING_MAX:
            self._failed = self._failed or "too many writes are waiting for the disk"
        self._waiting += 1
        self._asked.put((effect, future, self._generation))
        return future

    async def close(self) -> None:
        """Commit the queued writes, close the database and release the lock."""
        self._closed = True
        self._asked.put(None)
        await asyncio.to_thread(self._thread.join)
        with self._using:
            self._disconnect()
        self._lock_file.close()

    # -- the thread -------------------------------------------------------------------------------------------

    def _commit_for_ever(self) -> None:
        while True:
            batch, is_last = self._next_batch()
            if batch:
                with self._using:
                    outcomes = self._commit(batch)
                loop = batch[0][1].get_loop()
                loop.call_soon_threadsafe(self._tell, batch, outcomes)
            if is_last:
                return

    def _next_batch(self) -> tuple[list[_Asked], bool]:
        """Wait for a write, then return all queued writes up to the limits, and whether the store is
        closing.
        """
        batch: list[_Asked] = []
        size = 0
        asked = self._first()
        while asked is not None:
            batch.append(asked)
            size += sum(_size(write) for write in asked[0].writes)
            if len(batch) >= PERSISTS_PER_COMMIT_MAX or size >= BYTES_PER_COMMIT_MAX:
                return batch, False
            try:
                asked = self._asked.get_nowait()
            except queue.Empty:
                return batch, False
        return batch, True

    def _first(self) -> _Asked | None:
        if self._log_grew:
            with contextlib.suppress(queue.Empty):
                return self._asked.get(timeout=IDLE_S)
            self._take_in_log()
        return self._asked.get()

    def _take_in_log(self) -> None:
        self._log_grew = False
        with self._using:
            if self._connection is not None:
                # If the checkpoint fails, the data stays in the WAL, where the next start finds it.
                with contextlib.suppress(sqlite3.Error):
                    self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def _tell(self, batch: Sequence[_Asked], outcomes: Sequence[Outcome]) -> None:
        for (_, future, _), outcome in zip(batch, outcomes, strict=True):
            self._waiting -= 1
            if not future.done():  # The waiter may have been canceled.
                future.set_result(outcome)

    def _commit(self, batch: Sequence[_Asked]) -> list[Outcome]:
        current = [effect for effect, _, generation in batch if generation == self._generation]
        together = [write for effect in current for write in effect.writes]
        if not self._failed and len(current) == len(batch) and not self._try_commit(together):
            return [Persisted(effect.id) for effect in current]
        # Commit them one by one, so that the writes before the failing one still become durable.
        outcomes: list[Outcome] = []
        for effect, _, generation in batch:
            if generation != self._generation:
                outcomes.append(PersistFailed(effect.id, "the core was restarted while the write was queued"))
                continue
            if not self._failed:
                self._failed = self._try_commit(effect.writes)
            outcomes.append(PersistFailed(effect.id, self._failed) if self._failed else Persisted(effect.id))
        return outcomes

    def _try_commit(self, writes: Sequence[Write]) -> str:
        """Commit the writes atomically. Return the reason for a failure, or "" on success."""
        connection = self._connection
        if connection is None:
            return "the database is not open"
        try:
            connection.execute("BEGIN IMMEDIATE")
            for write in writes:
                _execute(connection, write)
            connection.execute("COMMIT")
        except Exception as error:  # Any error means that the writes are not durable. The outcome reports it.
            # A failed COMMIT may have ended the transaction already; then there is nothing to roll back.
            with contextlib.suppress(sqlite3.Error):
                connection.execute("ROLLBACK")
            return _explain(error)
        self.commits += 1
        self._log_grew = True
        return ""

    # -- the database -----------------------------------------------------------------------------------------

    def _read(self) -> Durable:
        self._disconnect()
        self._replace_by_mended()
        if self._path.is_file():
            if self._path.stat().st_size == 0:
                raise _Damaged("the file is empty")
            with disk_errors(self._path):
                if Log(self._path).lost_writes():
                    # A repair would rewrite a newer database in the old format.
                    check_format_version(self._path, _read_header_version(self._path), SCHEMA_VERSION)
                    raise _Damaged("its write-ahead log is corrupt")
        connection = self._connection = _connect(self._path)
        found = connection.execute("PRAGMA user_version").fetchone()[0]
        check_format_version(self._path, found, SCHEMA_VERSION)
        # `quick_check` does not compare indexes with their tables, and a corrupt index causes duplicate rows.
        faults = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
        if faults != b"ok":
            raise _Damaged(faults.decode(errors="replace"))
        if found < SCHEMA_VERSION:
            # Write only when necessary, so that an existing database can be read on a full disk.
            _make_tables(connection)
        durable = Durable()
        for row in connection.execute(f"SELECT {_RECORD} FROM records"):
            topic, slot, payload, signature = _checked(row)
            durable.records[topic.decode(), slot] = SignedRecord(payload, signature)
        for row in connection.execute(f"SELECT {_CELL} FROM cells"):
            name, value = _checked(row)
            durable.cells[name.decode()] = value
        return durable

    def _mend(self, why: str) -> None:
        """Copy the intact rows to a new database that replaces the corrupt one, which is moved aside."""
        self._disconnect()
        mended = self._path.with_name(self._path.name + MENDED_SUFFIX)
        unfinished = mended.with_name(mended.name + ".unfinished")
        copy = mended.with_name(mended.name + ".copy")
        with disk_errors(self._path):
            for left in (unfinished, copy):
                left.unlink(missing_ok=True)
            restored(self._path, copy)
            try:
                kept = _save(copy, unfinished)
            finally:
                copy.unlink()
            unfinished.replace(mended)
            sync_folder(mended.parent)
        aside = self._replace_by_mended()
        text = f"The database {self._path} was corrupt ({why}) and has been moved to {aside}."
        text += (
            f" {kept} of its entries were recovered" if kept else " None of its entries could be recovered"
        )
        self._notify(
            Notice("database_corrupt", f"{text}; the missing data will be fetched from the group's other nodes.")
        )

    def _replace_by_mended(self) -> str:
        """Move a repaired database into place, if one exists. Return the corrupt file's new name, or ""."""
        mended = self._path.with_name(self._path.name + MENDED_SUFFIX)
        if not mended.exists():
            return ""
        number = 1 + max((_number(path) for path in _corrupt_ones(self._path)), default=0)
        aside = self._path.with_name(f"{self._path.name}.corrupt-{number}")
        with disk_errors(self._path):
            # Move all old files first. Otherwise SQLite would apply the old WAL to the new database.
            for suffix in ("", "-wal", "-shm"):
                with contextlib.suppress(FileNotFoundError):
                    self._path.with_name(self._path.name + suffix).replace(f"{aside}{suffix}")
            mended.replace(self._path)
            sync_folder(self._path.parent)
            for path in _corrupt_ones(self._path):
                if _number(path) <= number - CORRUPT_KEPT_MAX:
                    path.unlink()
        return aside.name

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            # A failed close is equivalent to a crash, from which the next start recovers.
            with contextlib.suppress(sqlite3.Error):
                connection.close()


def _read_header_version(path: Path) -> int:
    """Return `user_version` without letting SQLite recover the file; 0 if it has no SQLite header.

    Source: https://www.sqlite.org/fileformat.html, section 1.3.
    """
    with path.open("rb") as file:
        header = file.read(64)
    return int.from_bytes(header[60:], signed=True) if header.startswith(b"SQLite format 3\0") else 0


def _lock(path: Path) -> IO[str]:
    with disk_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        file = path.with_name(path.name + ".lock").open("a+", encoding="ascii")
        try:
            if fcntl is not None:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            file.truncate(0)
            with unless_full():
                os.write(file.fileno(), str(os.getpid()).encode())
        except BlockingIOError:
            file.seek(0)
            holder = file.read(20)
            file.close()
            raise _already_running(path, holder) from None
        except OSError:
            file.close()
            raise
    return file


def _connect(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, timeout=0.0, isolation_level=None, check_same_thread=False)
    # Read text as bytes, so that corrupt text fails its hash check instead of raising a decoding error.
    connection.text_factory = bytes
    try:
        # Exclusive: a second process gets an error, and no memory is shared through a file.
        connection.execute("PRAGMA locking_mode=EXCLUSIVE")
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute("PRAGMA fullfsync=ON")
        connection.execute(f"PRAGMA journal_size_limit={WAL_BYTES_MAX}")
    except BaseException:
        connection.close()
        raise
    return connection


def _execute(connection: sqlite3.Connection, write: Write) -> None:
    match write:
        case StoreRecord(topic=topic, slot=slot, record=record):
            row_hash = _hash(topic.encode(), slot, record.payload, record.signature)
            row = (topic, slot, record.payload, record.signature, row_hash)
            connection.execute("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?, ?)", row)
        case DropRecord(topic=topic, slot=slot):
            connection.execute("DELETE FROM records WHERE topic = ? AND slot = ?", (topic, slot))
        case StoreCell(name=name, value=value):
            cell = (name, value, _hash(name.encode(), value))
            connection.execute("INSERT OR REPLACE INTO cells VALUES (?, ?, ?)", cell)
        case DropCell(name=name):
            connection.execute("DELETE FROM cells WHERE name = ?", (name,))
        case _:
            assert_never(write)


def _size(write: Write) -> int:
    match write:
        case StoreRecord(record=record):
            return len(record.payload)
        case StoreCell(value=value):
            return len(value)
        case DropRecord() | DropCell():
            return 0
        case _:
            assert_never(write)


def _make_tables(connection: sqlite3.Connection) -> None:
    connection.executescript(f"BEGIN; {_TABLES} PRAGMA user_version={SCHEMA_VERSION}; COMMIT;")


def _save(damaged: Path, into: Path) -> int:
    """Copy the intact rows of a corrupt database to a new one, except log frontiers. Return their number."""
    with contextlib.closing(_connect(into)) as connection:
        _make_tables(connection)
        connection.execute("BEGIN")
        kept = 0
        for table, fields in (("records", _RECORD), ("cells", _CELL)):
            marks = ", ".join("?" * len(fields.split(",")))
            for row in readable_rows(damaged, table, fields):
                with contextlib.suppress(_Damaged):
                    first, *others = _checked(row)
                    if table == "records" or not claims_records(first.decode()):
                        connection.execute(
                            f"INSERT OR REPLACE INTO {table} VALUES ({marks})",
                            (first.decode(), *others, row[-1]),
                        )
                        kept += 1
        connection.execute("COMMIT")
    return kept


def _checked(row: tuple[object, ...]) -> tuple[bytes, ...]:
    """Verify a row against the hash in its last field and return the other fields.

    Raises `_CorruptDatabaseError`.
    """
    fields = tuple(field for field in row if isinstance(field, bytes))
    if len(fields) != len(row) or _hash(*fields[:-1]) != fields[-1]:
        raise _Damaged("a row does not match its checksum")
    return fields[:-1]


def _hash(*fields: bytes) -> bytes:
    return digest(b"".join(len(field).to_bytes(4, "big") + field for field in fields))[:_HASH_BYTES]


def _corrupt_ones(path: Path) -> list[Path]:
    return list(path.parent.glob(f"{path.name}.corrupt-*"))


def _number(path: Path) -> int:
    digits = path.name.rpartition(".corrupt-")[2].partition("-")[0]
    return int(digits) if digits.isdecimal() else 0


@contextlib.contextmanager
def _sqlite_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise _store_error(path, error) from error


def _code(error: BaseException) -> int:
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _is_damage(error: BaseException) -> bool:
    # A generic SQLite error during these fixed queries means that a table is missing.
    return isinstance(error, _Damaged) or _code(error) in _DAMAGE


def _explain(error: BaseException) -> str:
    return FULL if _code(error) == sqlite3.SQLITE_FULL else str(error) or type(error).__name__


def _store_error(path: Path, error: sqlite3.Error) -> CollaError:
    match _code(error):
        case sqlite3.SQLITE_FULL:
            return full_disk(path)
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
            return _already_running(path, "")
        case sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_PERM | sqlite3.SQLITE_READONLY:
            return CollaError("unreadable", f"{path} cannot be opened: {error}.", "Check its permissions.")
        case _:
            return CollaError("disk_failed", f"{path} cannot be used: {error}.", "Check the disk.")


def _already_running(path: Path, holder: str) -> CollaError:
    who = f" (process {holder})" if holder.isdecimal() else ""
    hint = "Use the running node, or stop it first with `colla down`."
    return CollaError("already_running", f"Another colla node{who} is already using {path.parent}.", hint)
