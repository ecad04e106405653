"""Change capture: turns a running workload's file writes into batches of changes.

Invariant: at each `ConsistencyPoint`, the node holds the state that `kill -9` of the whole workload would
have left at a single instant, except that the WAL of each tailed SQLite database is already applied. Between
consistency points the engine may send torn data. The ledger records what the node has, and a file that is
modified after it was read is read again.

Commits of tailed databases need no freeze. Other files are handled like pre-copy live migration: send changes
while the workload runs, freeze it, stage the few files that changed since and note each database's WAL
position, thaw it, and send the staged data. Nothing is hashed or sent during a freeze. This module uses only
the standard library.
"""

from __future__ import annotations

import contextlib
import dataclasses
import heapq
import json
import os
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Final

from .changes import (
    BLOCK_BYTES,
    ENTRIES_MAX,
    FILE,
    FOLDER,
    HASH_BYTES,
    PAGE_BYTES,
    Change,
    Condition,
    Cut,
    Entry,
    Gone,
    Message,
    Pages,
    blocks_in,
    hash_of,
    is_path,
)
from .escort import FREEZE_S_MAX
from .laid_folders import IN_APP, note_journal
from .touched_files import DOUBTED, MAPPED, OPEN, WRITTEN, Watch, dates_mapped_writes
from .tree import (
    MISSING,
    SQLITE,
    Known,
    Ledger,
    Scope,
    Tree,
    database_of,
    is_young,
    parent_of,
    shown,
    stamp_of,
    unless_missing,
)
from .wal import LONG_FRAMES, VERSIONS, WAL, Database, Head, Lost, page_bytes

TEND_S, TEND_LONG_S = 0.05, 0.01
"""The interval between polls of databases that are being written, and when a WAL is about to restart."""
PASSES_MAX: Final = 4
SHORT_PASS_S: Final = 0.1
"""A pre-copy pass is repeated only if it took longer than this, since much may have changed meanwhile."""
TOUCHED_MAX: Final = 100_000
DATABASES_MAX: Final = 128
"""The most databases to tail. Further databases are captured like ordinary files."""
OPENED_LATELY_S: Final = 2.0
"""The engine reads /proc until it finds no writable open file this long after the last open event."""
LARGE_BYTES: Final = 4 << 20
"""A memory-mapped file of at least this size is synced if that avoids rereading it while it is idle."""
ASIDE_STEP_BYTES, ASIDE_KEPT_BYTES = 8 << 20, 64 << 20
GIVEN_UP_MAX, IN_VAIN_MAX = 5, 100
"""How many consecutive freezes may time out, and may fail for any reason, before barriers fail."""
ZEROS: Final = bytes(BLOCK_BYTES)


@dataclasses.dataclass
class Pause:
    """The deadline of one freeze, and the work that is deferred until the workload is thawed."""

    until: float
    later: list[Callable[[], None]] = dataclasses.field(default_factory=list)
    aside_bytes: int = 0


class Capture:
    """Captures the changes of a volume for one connection to the node.

    All methods raise `OSError` on disk errors, and propagate what `send` raises.
    """

    def __init__(
        self,
        tree: Tree,
        scope: Scope,
        ledger: Ledger,
        bytes_max: int,
        send: Callable[[Message], None],
        ask: Callable[[str], str],
    ) -> None:
        """Create an engine. `call_supervisor` sends a command to the capture supervisor and returns its
        reply.
        """
        self._tree, self._scope, self._ledger, self._bytes_max = tree, scope, ledger, bytes_max
        self._send, self._ask = send, ask
        self.watch = Watch()
        self._touched = {b"": DOUBTED}
        self._open: dict[int, int] = {}
        self._open_at = 0.0
        self._journalled: set[bytes] = set()
        self.databases: dict[bytes, Database] = {}
        self._aside = tempfile.TemporaryFile(dir=tree.root)  # noqa: SIM115
        self._pause: Pause | None = None
        self._begun = True
        """Whether a batch has started and still needs its consistency point."""
        self._needs_pause = False
        self._tended_at = self.stirred_at = time.monotonic()
        self.pause_s = self.paused_at = 0.0
        """The duration and the monotonic end time of the last freeze, in seconds."""
        self._given_up = self._in_vain = 0
        self._largest = Entry(b"", FILE)
        """The largest file that was staged during the last freeze."""
        self._too_much: set[bytes] = set()
        self._unreadable: set[bytes] = set()
        self._beside = b""
        """A file that the workload wrote in its application directory but outside the volume."""
        self._not_followed: dict[bytes, str] = {}

    def close(self) -> None:
        """Close all tailed databases, the inotify watcher and the staging file."""
        for database in self.databases.values():
            database.close()
        self.watch.close()
        self._aside.close()

    # --- status reporting ---

    @property
    def problem(self) -> str:
        """A user-facing message that says why no consistency point can be reached, or "" if one can."""
        if self._too_much:
            return (
                f"The volume exceeds its limit ({self._bytes_max:,} bytes or {ENTRIES_MAX:,} files), so new writes are not saved. Raise `size` in [volume], or list unneeded files in `exclude`."
            )
        if self._given_up >= GIVEN_UP_MAX or self._in_vain >= IN_VAIN_MAX:
            most = f" (the largest is {shown(self._largest.path)})" if self._largest.size else ""
            return (
                f"The files that the service writes continuously cannot be copied within a {FREEZE_S_MAX:g} s freeze{most}, so new writes are not saved. List them in `exclude` in [volume] if they are not needed, or run the service on a faster node."
            )
        return ""

    @property
    def condition(self) -> Condition:
        """The capture mode, the reason for it, and any error, for display to users."""
        others = [
            f"{shown(path)} {why}"
            for path, why in self._not_followed.items()
            if path in self._ledger.known and path not in self.databases
        ]
        reasons = [f"{shown(path)} is captured commit by commit" for path in self.databases][:3] + others[:3]
        if self.watch.blind:
            reasons.append("every batch scans all files because this node's fs.inotify limits are too low")
        trouble = self.problem
        if self._unreadable and not trouble:
            trouble = f"{shown(min(self._unreadable))} is not saved because it is unreadable or its path is too long. Make the program change its permissions or shorten the path."
        if self._beside and not trouble:
            trouble = f"The service writes {shown(self._beside)}, which is outside its volume. To persist it, deploy with `--volume .`"
        return Condition(
            "sqlite" if self.databases else "cuts",
            "; ".join(reasons) or "the service has not written to a SQLite database",
            trouble,
        )

    def _explain(self, path: bytes, header: bytes) -> None:
        """Record why a SQLite database that changed is not being tailed."""
        why = "is not held open by the program, or is locked exclusively"
        if page_bytes(header) < PAGE_BYTES:
            why = "has a page size below 4 KiB"
        elif header[VERSIONS] != WAL:
            why = "uses a rollback journal: the program requests one, or has not restarted since its first write"
            if path in self._journalled:
                self._journalled.remove(path)
                note_journal(self._tree, path)
        if len(self._not_followed) < DATABASES_MAX:
            self._not_followed[path] = why

    # --- consistency points ---

    def cut(self, pause_from: float = 0.0, *, alone: bool = False) -> bool:
        """Send everything written so far, and try to end the batch with a consistency point.

        Args:
            pause_from: The earliest `time.monotonic()` at which the workload may be frozen.
            workload_exited: Whether all processes have exited, so that no freeze is needed.
        Returns:
            True if a consistency point was reached or nothing had changed.
        """
        self._notice_silent()
        for number in range(PASSES_MAX):
            began, touched = time.monotonic(), set(self._touched)
            self._pass()
            at_one_moment = not self.tend() or len(self.databases) <= 1 or not self.tend()
            if at_one_moment and not self._touched and not self._too_much:
                unseen = self.watch.blind or MAPPED in self._open.values()
                if alone or not self._begun or not (self._needs_pause or unseen):
                    return self._end_batch(0.0)
                break
            # Files that were modified again during this pass would also be modified during another one.
            worth_it = time.monotonic() - began > SHORT_PASS_S and not self._touched.keys() <= touched
            if not (alone or worth_it or (self._too_much and not number)):
                break
        return not self._too_much and time.monotonic() >= pause_from and self._cut_in_a_pause()

    def _cut_in_a_pause(self) -> bool:
        began = time.monotonic()
        pause = self._pause = Pause(began + FREEZE_S_MAX)
        self._largest = Entry(b"", FILE)
        heads = {}
        try:
            if self._ask("freeze"):
                for database in list(self.databases.values()):
                    with self._unless_lost(database):
                        heads[database] = database.look()
                self._notice_silent()
                self._pass()
                self._notice()
                whole = not self._touched
            else:
                whole = False
        finally:
            self._pause = None
            stood_still = self._ask("thaw")
            self.paused_at = time.monotonic()
            self.pause_s = self.paused_at - began
        for database in [each for each in self.databases.values() if each in heads]:
            with self._unless_lost(database):
                self._send_commits(database, heads[database])
        for step in pause.later:
            step()
        if os.fstat(self._aside.fileno()).st_size > max(ASIDE_KEPT_BYTES, 4 * pause.aside_bytes):
            self._aside.truncate(ASIDE_KEPT_BYTES)
        if whole and stood_still and len(heads) == len(self.databases) and not self._too_much:
            return self._end_batch(self.pause_s)
        self._in_vain += 1
        self._given_up += self.pause_s >= FREEZE_S_MAX or not stood_still
        return False

    def _end_batch(self, pause_s: float) -> bool:
        if self._tree.is_deleted():
            raise FileNotFoundError("the volume directory was deleted")
        if self._begun:
            self._send(Cut(round(pause_s * 1e6)))
        self._begun = self._needs_pause = False
        self._given_up = self._in_vain = 0
        return True

    def _change(self, change: Change) -> None:
        self._begun = self._needs_pause = True
        if self._pause is None:
            self._send(change)
        else:
            self._pause.later.append(partial(self._send, change))

    # --- dirty paths ---

    def _touch(self, path: bytes, much: int) -> None:
        if len(self._touched) >= TOUCHED_MAX:
            path, much = b"", DOUBTED
        self._touched[path] = max(much, self._touched.get(path, 0))

    def _notice(self) -> None:
        for path, much in self.watch.touched():
            if not path or self._scope.keeps(path):
                self.stirred_at = time.monotonic()
                if path.endswith(b"-journal") and len(self._journalled) < DATABASES_MAX:
                    self._journalled.add(database_of(path))
                if database_of(path) not in self.databases:
                    self._touch(path, much)
            elif path.startswith(IN_APP) and not self._beside and not self._scope.covers(path):
                found = self._tree.stat(path)
                self._beside = (
                    database_of(path)
                    if found and found.st_size and stat.S_ISREG(found.st_mode) and much == WRITTEN
                    else b""
                )

    def _notice_silent(self) -> None:
        """Drain inotify, and also mark files that may have changed without an event (mmap, direct I/O)."""
        self._notice()
        if self.watch.blind:
            self._touch(b"", DOUBTED)
        elif not (self._open or self._pause) and self._open_at - self.watch.opened_at > OPENED_LATELY_S:
            return
        before, self._open_at = self._open, time.monotonic()
        self._open = {
            inode: much for inode, much in json.loads(self._ask("open")) if inode in self._ledger.names
        }
        for inode, much in (*before.items(), *self._open.items()):
            for path in self._ledger.names.get(inode, ()):
                self._touch(path, DOUBTED if much == MAPPED and self._ledger.known[path].synced else much)
        self._notice()  # Catch files that were closed in the meantime.

    def _pass(self) -> None:
        """Process all dirty paths, directories before their contents."""
        due, self._touched = dict.fromkeys(self._too_much, WRITTEN) | self._touched, {}
        self._too_much = set()
        order, seen = sorted(due), set()
        while order:
            seen.add(path := heapq.heappop(order))
            lately = self._touched.pop(path, 0)
            much = due[path] = max(due[path], lately)
            if self._pause is not None and time.monotonic() > self._pause.until:
                self._touch(path, much)
                continue
            for other, more in self._look_at(path, much):
                # A hard link to the same file may have been checked before this write, or less thoroughly.
                if other in seen and lately:
                    self._touch(other, more)
                elif other not in due or (other in seen and more > due[other]):
                    seen.discard(other)
                    heapq.heappush(order, other)
                due[other] = max(more, due.get(other, 0))
            self._tend_if_due()

    def _look_at(self, path: bytes, much: int) -> list[tuple[bytes, int]]:
        """Send the changes that bring `path` up to date on the node, and return further paths to check."""
        if path in self._unreadable:
            self._unreadable.remove(path)
            much = WRITTEN
        if not path:
            return self._look_into(path)
        # If the node does not have the parent directory yet, this path is handled when the parent is.
        if self._ledger.kind_of(parent_of(path)) != FOLDER or database_of(path) in self.databases:
            return []
        try:
            return self._compare(path, much)
        except PermissionError:
            if len(self._unreadable) < TOUCHED_MAX:
                self._unreadable.add(path)
        except OSError as error:
            if error.errno not in MISSING:
                raise
            self._touch(path, WRITTEN)
        return []

    def _look_into(self, path: bytes) -> list[tuple[bytes, int]]:
        with self._tree.open(path, os.O_DIRECTORY) as folder:
            self.watch.add(path, folder)
        return [(each, DOUBTED) for each in (*self._tree.below(path), *self._ledger.below.get(path, ()))]

    def _compare(self, path: bytes, much: int) -> list[tuple[bytes, int]]:
        found = self._tree.stat(path) if self._scope.keeps(path) else None
        entry, known = self._tree.entry(path, found), self._ledger.known.get(path)
        if entry is not None and not is_path(path):
            raise PermissionError
        if entry is not None and entry.kind == FILE and self._is_needless(entry):
            entry = None
        # The file may have been written through this path and have other hard links.
        inodes = {known.stamp[0] if known and known.stamp else 0, found.st_ino if found else 0}
        others = [
            (name, much) for inode in inodes for name in self._ledger.names.get(inode, ()) if name != path
        ]
        if known is not None and (entry is None or entry.kind != known.entry.kind):
            self._drop(path)
            known = None
        if entry is None or found is None or not self._has_room(entry):
            return others
        if entry.kind == FILE:
            if known is None or known.stamp != stamp_of(found) or much > (OPEN if known.young else DOUBTED):
                self._read(path)
            return others
        if known is None or known.entry != entry:
            self._ledger.put(Known(entry))
            self._change(entry)
            much = WRITTEN
        return others + (self._look_into(path) if entry.kind == FOLDER and much > OPEN else [])

    def _drop(self, path: bytes) -> None:
        for database in [each for name, each in self.databases.items() if name.startswith(path + b"/")]:
            self._let_go(database)
        self._unreadable -= {name for name in self._unreadable if name.startswith(path + b"/")}
        self._ledger.drop(path)
        self._change(Gone(path))

    def _has_room(self, entry: Entry) -> bool:
        known = self._ledger.known.get(entry.path)
        more_bytes = entry.size - (known.entry.size if known else 0)
        full = known is None and len(self._ledger.known) >= ENTRIES_MAX
        if full or (more_bytes > 0 and self._ledger.size_bytes + more_bytes > self._bytes_max):
            self._too_much.add(entry.path if len(self._too_much) < TOUCHED_MAX else b"")
            return False
        return True

    # --- files -------------------------------------------------------------------------------------------

    @cached_property
    def _dates_mapped_writes(self) -> bool:
        with tempfile.TemporaryFile(dir=self._tree.root) as file:
            return dates_mapped_writes(file.fileno())

    def _read(self, path: bytes) -> None:
        with self._tree.open(path) as file:
            found = os.fstat(file)
            entry = self._tree.entry(path, found)
            assert entry is not None
            new = Known(entry, stamp=stamp_of(found), young=is_young(found))
            if self._pause is not None:
                self._put_aside(new, file, self._pause)
                return
            if (
                self._open.get(found.st_ino) == MAPPED
                and entry.size >= LARGE_BYTES
                and self._dates_mapped_writes
            ):
                os.fdatasync(file)
                new.synced = True
            self._send_file(new, file, 0, self._tend_if_due)

    def _put_aside(self, new: Known, file: int, pause: Pause) -> None:
        """Copy a file into the staging file, which is reused because overwriting beats allocating pages."""
        aside, size, done = self._aside.fileno(), new.entry.size, 0
        self._largest = max(self._largest, new.entry, key=lambda entry: entry.size)
        os.lseek(aside, pause.aside_bytes, os.SEEK_SET)
        while done < size:
            count = os.sendfile(aside, file, done, min(ASIDE_STEP_BYTES, size - done))
            if not count or time.monotonic() > pause.until:
                self._touch(new.entry.path, WRITTEN)
                return
            done += count
        pause.later.append(partial(self._send_file, new, aside, pause.aside_bytes, lambda: None))
        pause.aside_bytes += -(-size // PAGE_BYTES) * PAGE_BYTES

    def _send_file(self, new: Known, file: int, start: int, meanwhile: Callable[[], None]) -> None:
        """Send the blocks of a file whose hashes differ from those that the node has."""
        entry, old = new.entry, self._ledger.known.get(new.entry.path)
        if not self._has_room(entry):
            return
        had, had_bytes = (old.hashes, old.entry.size) if old else (bytearray(), 0)
        self._ledger.put(new)
        if told := old is None or old.entry != entry:
            self._change(entry)
        for block in range(blocks_in(entry.size)):
            offset = block * BLOCK_BYTES
            count = min(BLOCK_BYTES, entry.size - offset)
            data = os.pread(file, count, start + offset).ljust(count, b"\0")
            new.hashes += (found := hash_of(data))
            if found != had[block * HASH_BYTES : (block + 1) * HASH_BYTES] and (
                offset < had_bytes or data != ZEROS
            ):
                if not told:
                    told = True
                    self._change(entry)
                self._change(Pages(entry.path, offset // PAGE_BYTES, data))
            if told and not block and data.startswith(SQLITE):
                self._explain(entry.path, data)
            meanwhile()

    # --- databases ---------------------------------------------------------------------------------------

    def _is_needless(self, entry: Entry) -> bool:
        """Return whether `entry` is a SQLite `-shm` file, an empty WAL, or a WAL that is now being tailed."""
        path = database_of(entry.path)
        if (
            not entry.path.endswith((b"-wal", b"-shm"))
            or path == entry.path
            or not self._tree.sqlite_header(path)
        ):
            return False
        return entry.path.endswith(b"-shm") or not entry.size or self._follow(path)

    def _follow(self, path: bytes) -> bool:
        if self._pause is not None or len(self.databases) >= DATABASES_MAX or self._too_much:
            return False
        with contextlib.suppress(Lost), unless_missing(), contextlib.ExitStack() as undone:
            database = Database(self._tree, path)
            undone.callback(database.close)
            self._notice()
            self._look_at(path, self._touched.pop(path, DOUBTED))
            known, found = self._ledger.known.get(path), os.fstat(database.file)
            if known and known.stamp and known.stamp[0] == found.st_ino and not self._too_much:
                for stale in self._ledger.known.keys() & {path + b"-journal", path + b"-shm"}:
                    self._drop(stale)
                self.databases[path] = database
                undone.pop_all()
        return path in self.databases

    @property
    def tend_s(self) -> float:
        """The seconds until `poll_databases` should be called again while the workload is writing."""
        return TEND_LONG_S if any(each.done >= LONG_FRAMES for each in self.databases.values()) else TEND_S

    def _tend_if_due(self) -> None:
        if self._pause is None and time.monotonic() - self._tended_at > TEND_S:
            self.tend()

    def tend(self) -> bool:
        """Send new commits of tailed databases and let their checkpoints proceed.

        Returns:
            Whether anything was sent.
        """
        sent = False
        for database in list(self.databases.values()):
            with self._unless_lost(database):
                sent |= self._send_commits(database, database.look())
                if missed := database.make_way():
                    sent, size = True, os.fstat(database.file).st_size
                    self._send_pages(database, size, database.from_file(missed, size))
                    self._send_commits(database, database.look())
        self._notice()
        self._tended_at = time.monotonic()
        return sent

    def _send_commits(self, database: Database, head: Head) -> bool:
        if head.end == database.done:
            return False
        self._send_pages(database, head.pages * database.page_bytes, database.committed(head))
        return True

    def _send_pages(self, database: Database, size: int, pages: Iterator[tuple[int, bytes]]) -> None:
        entry = self._tree.entry(database.path, os.fstat(database.file))
        assert entry is not None
        entry = dataclasses.replace(entry, size=size)
        if not self._has_room(entry):
            raise Lost
        known = self._ledger.known[database.path]
        hashes = known.hashes
        del hashes[min(size, known.entry.size) // BLOCK_BYTES * HASH_BYTES :]
        self._ledger.put(Known(entry, hashes))
        self._begun = True
        self._send(entry)
        for offset, page in pages:
            if (at := offset // BLOCK_BYTES * HASH_BYTES) < len(hashes):
                hashes[at : at + HASH_BYTES] = bytes(HASH_BYTES)
            self._send(Pages(entry.path, offset // PAGE_BYTES, page))

    @contextlib.contextmanager
    def _unless_lost(self, database: Database) -> Iterator[None]:
        try:
            yield
        except (Lost, PermissionError):
            self._let_go(database)

    def _let_go(self, database: Database) -> None:
        """Stop tailing a database and treat its files as ordinary files until tailing can resume."""
        del self.databases[database.path]
        database.close()
        for end in (b"", b"-wal", b"-journal"):
            self._touch(database.path + end, WRITTEN)
