"""The object store of a node: objects on this computer's disk, put together from files, read, written out and looked after.

What an object is, is said in `colla.model.manifest`; see `ChunkStore` for what is on the disk and what a crash can do to
it: nothing.

Only regular files become part of an object. A symbolic link is followed if it leads to a file inside the same folder,
and refused otherwise, as are sockets, pipes and devices: an object must not carry away what its owner did not put
into the folder. A file that changes while it is read is an error, never a mixture.

A put of many gigabytes must not begin anew because the node was killed in the middle. While it runs, a journal names
every chunk that it stored (`puts/NAME`, 32 bytes each, appended); these chunks are needed, so that neither the
clean-up at a start nor anybody else's deletion takes them. The next put of the same path finds them there. A sealed
put keeps its content key beside the journal, since another key would give other chunks.

Invariants: all work on the disk happens on threads of the store's own, so that neither the loop nor other users of
the default threads wait for a disk; a journal that nobody wrote to for `KEPT_S` is dropped, with its chunks, and at
most `JOURNALS_MAX` are kept. A journal may lose its last entries in a power failure: then those chunks are stored
again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import threading
import time
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from colla.model.errors import CollaError
from colla.model.ids import KEY_BYTES, ObjectId, digest
from colla.model.manifest import (
    CHUNK_BYTES_MAX,
    DEPTH_MAX,
    FILES_MAX,
    BadManifest,
    BadPath,
    Built,
    Chunk,
    ChunkId,
    Entry,
    FileBuilder,
    FileManifest,
    FolderBuilder,
    Manifest,
    Piece,
    Slice,
    changed_meanwhile,
    check_path,
    check_size,
    file_slices,
    too_many_files,
)
from colla.model.sealing import CONTENT_KEY_BYTES, ContentCipher
from colla.node.durable_files import disk_errors, unless_full
from colla.node.object_store.chunk_store import ChunkNotHeld, ChunkStore, CorruptChunk, Damage, Holding
from colla.node.object_store.materialiser import (
    Materialiser,
    SealedReader,
    Take,
    cut_sealed,
    write_unsealed,
)

JOBS_AT_ONCE = 4
"""Threads for puts, materialising and reads: more would only make the disk seek."""
WRITES_AT_ONCE = 4
"""Threads that write chunks: a file system commits those that wait at the same time together."""
WRITES_WAITING_MAX = 8
"""Chunks in memory per put (8 MiB): reading the source waits for the disk."""
REPORT_BYTES = 8 * 1024 * 1024
"""Progress is told after so many bytes, not after each chunk: the loop has other work."""
NOT_WORTH_KEEPING = ("disk_full", "quota_exceeded")
"""A put that fails so will not go on soon: what it stored takes the room that is missing."""
KEPT_S = 24 * 3600.0
JOURNALS_MAX = 64
KEY_SUFFIX = ".key"

PASS_S = 7 * 24 * 3600.0
"""How long it takes until every stored chunk has been read again."""
RATE_BYTES_S_MIN = 64 * 1024
RATE_BYTES_S_MAX = 16 * 1024 * 1024
"""A pass over more than 9 TiB takes longer than a week."""
NOTE_EVERY_S = 60.0
EMPTY_PAUSE_S = 60.0
SWEEP_EVERY_S = 3600.0
PLACE_NAME = "scrubbed"

T = TypeVar("T")
Exclude = Callable[[str], bool]
"""Whether the file or folder with this relative path is left out."""


class Progress(msgspec.Struct, frozen=True):
    """How far a put or a fetch is, in bytes of content."""

    done_bytes: int
    total_bytes: int


OnProgress = Callable[[Progress], None]


class Stored(msgspec.Struct, frozen=True):
    """The outcome of a put: the object, durable on this disk; the bytes of its content and its number of files.

    Of a sealed object `content_bytes` are those before sealing, and `key` opens it.
    """

    object: ObjectId
    size: int
    files: int
    content_bytes: int = 0
    key: bytes = b""
    folder: bool = False


# -- files on their way into an object ----------------------------------------------------------------------------


class SourceFile(NamedTuple):
    """A file to put: its name in the object, where it lies (links followed), length in bytes, permission."""

    path: str
    location: Path
    size: int
    executable: bool


def scan(path: Path, exclude: Exclude | None = None) -> tuple[bool, list[SourceFile]]:
    """Whether `path` is a folder, and what there is to put: the file itself, or all files under it in the order of their paths.

    Raises `CollaError`: `file_missing`, `directory_empty`, `unreadable`, `link_refused`, `not_a_file`, `too_many_files`,
    `file_too_large`, `bad_path`.
    """
    try:
        status = path.stat()
    except FileNotFoundError:
        raise CollaError("file_missing", f"There is no file {path}.") from None
    except OSError as error:
        raise _unreadable(path, error) from error
    if not stat.S_ISDIR(status.st_mode):
        return False, [_source_file(path.name, path.resolve(), status)]
    found = _scan_folder(path.resolve(), exclude)
    if not found:
        raise CollaError("directory_empty", f"The folder {path} has no files.", "Put at least one into it.")
    return True, sorted(found, key=lambda file: file.path)


def _scan_folder(root: Path, exclude: Exclude | None) -> list[SourceFile]:
    found: list[SourceFile] = []
    pending: list[tuple[Path, str, int]] = [(root, "", 1)]
    while pending:
        directory, prefix, depth = pending.pop()
        for entry in _list(directory):
            path = prefix + entry.name
            if exclude is not None and exclude(path):
                continue
            if entry.is_dir(follow_symlinks=False):
                if depth >= DEPTH_MAX:
                    raise BadPath(path, f"lies more than {DEPTH_MAX} folders deep")
                pending.append((Path(entry.path), path + "/", depth + 1))
                continue
            check_path(path)
            location = _followed(root, Path(entry.path), path) if entry.is_symlink() else Path(entry.path)
            try:
                status = location.stat(follow_symlinks=False)
            except OSError as error:
                raise _unreadable(location, error) from error
            found.append(_source_file(path, location, status))
            if len(found) > FILES_MAX:
                raise too_many_files()
    return found


def _list(directory: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return list(entries)
    except OSError as error:
        raise _unreadable(directory, error) from error


def _followed(root: Path, link: Path, path: str) -> Path:
    hint = "Replace the link by the file itself."
    try:
        target = link.resolve(strict=True)
    except (OSError, RuntimeError):
        raise CollaError("link_refused", f"The link {path!r} leads nowhere.", hint) from None
    if not target.is_relative_to(root):
        raise CollaError("link_refused", f"The link {path!r} leads out of the folder.", hint)
    if target.is_dir():
        raise CollaError("link_refused", f"The link {path!r} leads to a folder, not to a file.", hint)
    return target


def _source_file(path: str, location: Path, status: os.stat_result) -> SourceFile:
    if not stat.S_ISREG(status.st_mode):
        hint = "Sockets, pipes and devices cannot be shared: remove it or leave it out."
        raise CollaError("not_a_file", f"{path!r} is no ordinary file.", hint)
    check_size(path, status.st_size)
    return SourceFile(path, location, status.st_size, bool(status.st_mode & stat.S_IXUSR))


def _unreadable(path: Path, error: OSError) -> CollaError:
    return CollaError("unreadable", f"{path} cannot be read: {error.strerror}.", "Check its permissions.")


def read_file(file: SourceFile) -> Iterator[bytes]:
    """The bytes of a file to put. Raises `CollaError` (`changed_meanwhile`, `unreadable`)."""
    # The checks of the scan hold for what is opened now: not a link, not a pipe that would block for ever.
    flags = os.O_RDONLY | os.O_CLOEXEC | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
    left = file.size
    try:
        descriptor = os.open(file.location, flags)
    except FileNotFoundError:
        raise changed_meanwhile(file.path) from None
    except OSError as error:
        raise _unreadable(file.location, error) from error
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise changed_meanwhile(file.path)
        while data := os.read(descriptor, CHUNK_BYTES_MAX):
            left -= len(data)
            if left < 0:
                raise changed_meanwhile(file.path)
            yield data
    except OSError as error:
        raise _unreadable(file.location, error) from error
    finally:
        os.close(descriptor)
    if left:
        raise changed_meanwhile(file.path)


def _cut(is_folder: bool, files: list[SourceFile], take: Take) -> Built:
    """Cut the files into chunks and give each to `take`, manifests last. Raises as `read_file`."""
    builder: FolderBuilder | FileBuilder = FolderBuilder() if is_folder else FileBuilder()
    for file in files:
        if isinstance(builder, FolderBuilder):
            _give(builder.begin(file.path, file.size, file.executable), take)
        for data in read_file(file):
            _give(builder.feed(data), take)
        if isinstance(builder, FolderBuilder):
            _give(builder.end(), take)
    last, built = builder.finish()
    _give((*last, *built.manifests), take)
    return built


def _give(pieces: Iterable[Piece], take: Take) -> None:
    for piece in pieces:
        take(piece)


# -- puts ---------------------------------------------------------------------------------------------------------


class Journal:
    """The chunks of one put under way. Made by `Unfinished.begin`; used by one thread."""

    def __init__(self, path: Path, chunk_store: ChunkStore, chunks: dict[ChunkId, None]) -> None:
        self.path = path
        self.running = False
        self._chunk_store = chunk_store
        self._chunks = chunks
        self._descriptor = -1

    def add(self, chunk: ChunkId) -> None:
        """The chunk is about to be stored: it is needed from now on."""
        if chunk not in self._chunks:
            self._chunk_store.need(chunk)
            self._chunks[chunk] = None
            with disk_errors(self.path):
                if self._descriptor < 0:
                    self._descriptor = os.open(
                        self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600
                    )
                os.write(self._descriptor, chunk)

    def content_key(self, fresh: bytes) -> bytes:
        """The key under which this put seals: the one that it began with, else `fresh`, which is kept."""
        path = self.path.with_name(self.path.name + KEY_SUFFIX)
        with disk_errors(path):
            if path.exists() and path.stat().st_size == len(fresh):
                return path.read_bytes()
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            with os.fdopen(descriptor, "wb") as file:
                file.write(fresh)
        return fresh

    def pause(self) -> None:
        """The put stopped; it may go on later."""
        self.running = False
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def drop(self) -> None:
        """The put is over, well or not: its chunks are needed only by whoever else needs them."""
        self.pause()
        with disk_errors(self.path):
            # The journal goes first: a crash in between leaves chunks that the next start removes.
            self.path.unlink(missing_ok=True)
            self.path.with_name(self.path.name + KEY_SUFFIX).unlink(missing_ok=True)
        for chunk in self._chunks:
            self._chunk_store.release(chunk)
        self._chunks.clear()


class Unfinished:
    """All journals of a store, in the folder `puts`. Thread-safe."""

    def __init__(self, folder: Path, chunk_store: ChunkStore) -> None:
        self._folder = folder
        self._chunk_store = chunk_store
        self._lock = threading.Lock()
        self._journals: dict[str, Journal] = {}

    def open(self) -> None:
        """Read the journals that a crash left; call once, before chunks that nobody needs are removed."""
        with disk_errors(self._folder):
            self._folder.mkdir(exist_ok=True, mode=0o700)
            for path in sorted(self._folder.iterdir()):
                if path.suffix == KEY_SUFFIX:
                    if not path.with_suffix("").exists():
                        path.unlink()
                    continue
                chunks = dict.fromkeys(_entries(path.read_bytes()))
                for chunk in chunks:
                    self._chunk_store.need(chunk)
                self._journals[path.name] = Journal(path, self._chunk_store, chunks)
        self.expire()

    def begin(self, what: str) -> Journal:
        """The journal of the put that `what` names, new or left by an earlier attempt. One put at a time has it."""
        name = digest(what.encode()).hex()
        with self._lock:
            if name in self._journals and self._journals[name].running:
                # The same put twice at once: the second has a journal of its own.
                name = f"{name}-{time.time_ns()}"
            if name not in self._journals:
                self._journals[name] = Journal(self._folder / name, self._chunk_store, {})
            journal = self._journals[name]
            journal.running = True
        return journal

    def end(self, journal: Journal, *, goes_on: bool) -> None:
        """The put is over: forget the journal, unless it may go on later."""
        if goes_on and journal.path.exists():
            journal.pause()
            return
        with self._lock:
            if self._journals.get(journal.path.name) is journal:
                del self._journals[journal.path.name]
        journal.drop()

    def expire(self, now_s: float | None = None) -> None:
        """Drop what is too old, or too much."""
        now_s = time.time() if now_s is None else now_s
        with self._lock:
            ages = sorted((_touched_s(one.path, now_s), name) for name, one in self._journals.items())
            idle = [(at_s, name) for at_s, name in ages if not self._journals[name].running]
            excess = max(0, len(idle) - JOURNALS_MAX)
            gone = [
                name for place, (at_s, name) in enumerate(idle) if place < excess or now_s - at_s > KEPT_S
            ]
            dropped = [self._journals.pop(name) for name in gone]
        for journal in dropped:
            journal.drop()


def _entries(data: bytes) -> Iterator[ChunkId]:
    for start in range(0, len(data) - KEY_BYTES + 1, KEY_BYTES):
        yield ChunkId(data[start : start + KEY_BYTES])


def _touched_s(path: Path, now_s: float) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return now_s


class Put:
    """One put. Made on the loop, run on a thread: chunks go to the writers' threads, few at a time."""

    def __init__(
        self,
        chunk_store: ChunkStore,
        unfinished: Unfinished,
        writers: ThreadPoolExecutor,
        on_progress: OnProgress,
    ) -> None:
        self._chunk_store = chunk_store
        self._unfinished = unfinished
        self._writers = writers
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        self._told_bytes = 0
        self._stopped = threading.Event()

    def stop(self) -> None:
        """Let it end soon; it may go on later."""
        self._stopped.set()

    def run(self, path: Path, sealed: bool, exclude: Exclude | None) -> Stored:
        """Store the files and hold them as an object."""
        journal = self._unfinished.begin(f"{'sealed' if sealed else 'plain'} {os.fspath(path)}")
        goes_on = False
        try:
            is_folder, files = scan(path, exclude)
            total_bytes = sum(file.size for file in files)
            self._chunk_store.check_put(total_bytes)
            key = journal.content_key(os.urandom(CONTENT_KEY_BYTES)) if sealed else b""

            def cut(take: Take) -> Built:
                if sealed:
                    entries = tuple(
                        Entry(file.path if is_folder else "file", file.size, file.executable)
                        for file in files
                    )
                    contents = (data for file in files for data in read_file(file))
                    return cut_sealed(entries, is_folder, contents, ContentCipher(key), take)
                return _cut(is_folder, files, take)

            built = self._store(cut, journal, total_bytes)
            return Stored(built.object, built.size, len(files), total_bytes, key, is_folder)
        except CollaError as error:
            goes_on = error.code not in NOT_WORTH_KEEPING
            raise
        finally:
            self._unfinished.end(journal, goes_on=goes_on)

    def _store(self, cut: Callable[[Take], Built], journal: Journal, total_bytes: int) -> Built:
        writing: deque[Future[bool]] = deque()
        done_bytes = 0

        def take(piece: Piece) -> None:
            nonlocal done_bytes
            if self._stopped.is_set():
                raise CollaError(
                    "stopped", "The put was stopped.", "Put it again: it goes on where it stopped."
                )
            journal.add(piece.id)
            writing.append(self._writers.submit(self._chunk_store.add, piece.id, piece.data))
            if len(writing) > WRITES_WAITING_MAX:
                writing.popleft().result()
            done_bytes = min(done_bytes + len(piece.data), total_bytes)
            self._report(done_bytes, total_bytes)

        try:
            built = cut(take)
            while writing:
                writing.popleft().result()
        finally:
            for future in writing:
                # A failure came before; those still on their way must end before their chunks are released.
                future.exception()
        self._chunk_store.hold(built)
        return built

    def _report(self, done_bytes: int, total_bytes: int) -> None:
        whole = done_bytes == total_bytes
        if whole or done_bytes - self._told_bytes >= REPORT_BYTES:
            self._told_bytes = done_bytes
            self._loop.call_soon_threadsafe(self._on_progress, Progress(done_bytes, total_bytes))


# -- the store ----------------------------------------------------------------------------------------------------


class ObjectStore:
    """Made by `ObjectStore.open`. Methods raise `CollaError`; see `scan` and `chunk_store` for the codes."""

    def __init__(self, chunk_store: ChunkStore, materialiser: Materialiser, jobs: ThreadPoolExecutor) -> None:
        """Private: use `open`."""
        self._chunk_store = chunk_store
        self._materialiser = materialiser
        self._jobs = jobs
        self._unfinished = Unfinished(chunk_store.folder / "puts", chunk_store)
        self._writers = ThreadPoolExecutor(WRITES_AT_ONCE, "colla-chunks")
        self._puts: dict[Put, None] = {}
        self._pinned: dict[ObjectId, int] = {}

    @classmethod
    async def open(cls, folder: Path, quota_bytes: int, on_damage: Callable[[Damage], None]) -> ObjectStore:
        """Open the store in `folder`, created if need be, and clean up after a crash.

        `on_damage` is called on the loop for every chunk found damaged or gone, then and later; the objects it
        names are no longer complete until they are fetched again.
        """
        loop = asyncio.get_running_loop()

        def tell(damage: Damage) -> None:
            loop.call_soon_threadsafe(on_damage, damage)

        chunk_store = ChunkStore(folder, quota_bytes, tell)
        store = cls(chunk_store, Materialiser(chunk_store), ThreadPoolExecutor(JOBS_AT_ONCE, "colla-objects"))

        def open_all() -> None:
            chunk_store.open()
            store._unfinished.open()
            chunk_store.sweep()
            store._materialiser.open()

        try:
            await store._run(open_all)
        except BaseException:
            store._jobs.shutdown(wait=False)
            raise
        return store

    async def close(self) -> None:
        """Wait for what is under way (puts stop), then end the threads. The store cannot be used afterwards."""
        for put in self._puts:
            put.stop()
        await asyncio.to_thread(self._jobs.shutdown)
        await asyncio.to_thread(self._writers.shutdown)

    @property
    def quota_bytes(self) -> int:
        """What the owner gives to objects. Lowering it below what is held removes nothing, but nothing comes."""
        return self._chunk_store.quota_bytes

    @quota_bytes.setter
    def quota_bytes(self, quota_bytes: int) -> None:
        self._chunk_store.quota_bytes = quota_bytes

    async def put(
        self,
        path: Path,
        on_progress: OnProgress = lambda progress: None,
        *,
        sealed: bool = False,
        exclude: Exclude | None = None,
    ) -> Stored:
        """Store a file without its name, or the files of a folder, as one object. Raises as `scan`, and `QuotaExceeded`.

        What is stored stays when the process ends, or the put is cancelled: putting the same path again goes on there.
        `sealed`: under a fresh content key, which is returned. `exclude` leaves files of a folder out.
        """
        put = Put(self._chunk_store, self._unfinished, self._writers, on_progress)
        running = asyncio.ensure_future(self._run(lambda: put.run(path, sealed, exclude)))
        self._puts[put] = None
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            put.stop()
            await asyncio.wait([running])
            if not running.cancelled():
                running.exception()  # A put that was stopped ends in an error that nobody waits for.
            raise
        finally:
            del self._puts[put]

    # -- what is here -----------------------------------------------------------------------------------------

    def has(self, object_id: ObjectId) -> bool:
        """Whether the object is here whole, as far as is known without reading it."""
        return self._chunk_store.is_complete(object_id)

    def has_chunk(self, chunk: ChunkId) -> bool:
        """Whether the chunk is here."""
        return self._chunk_store.has_chunk(chunk)

    def list_objects(self) -> list[Holding]:
        """All objects, whole or partial, by id; to be read only."""
        return self._chunk_store.objects()

    def total_bytes(self) -> int:
        """What the chunks take on the disk: shared ones count once."""
        return self._chunk_store.present_bytes()

    async def manifest(self, object_id: ObjectId) -> Manifest:
        """The object's manifest. Raises `ChunkNotHeld`, `CorruptChunk`, `BadManifest`."""
        return await self._run(lambda: self._chunk_store.manifest(object_id))

    async def delete(self, object_id: ObjectId) -> bool:
        """Forget an object; chunks that others share stay. False if it was not here."""
        return await self._run(lambda: self._chunk_store.delete(object_id))

    @contextlib.contextmanager
    def pinned(self, object_id: ObjectId) -> Iterator[None]:
        """While this lasts, `forget` leaves the object alone."""
        self._pinned[object_id] = self._pinned.get(object_id, 0) + 1
        try:
            yield
        finally:
            self._pinned[object_id] -= 1
            if not self._pinned[object_id]:
                del self._pinned[object_id]

    async def forget(self, object_id: ObjectId) -> bool:
        """Delete the object unless something here uses it; whether it is gone."""
        if object_id in self._pinned:
            return False
        await self.delete(object_id)
        return True

    async def sweep(self) -> int:
        """Remove puts that were given up, and chunks that nobody needs; how many of the latter."""

        def work() -> int:
            self._unfinished.expire()
            return self._chunk_store.sweep()

        return await self._run(work)

    def chunks(self) -> list[ChunkId]:
        """All chunks that are here, sorted."""
        return self._chunk_store.chunks()

    # -- reading ----------------------------------------------------------------------------------------------

    async def scrub_chunk(self, chunk: ChunkId) -> int:
        """Read a chunk from the disk and verify it; its length. Raises `ChunkNotHeld`, `CorruptChunk`."""
        return await self._run(lambda: len(self._chunk_store.read(chunk, from_disk=True)))

    async def read_chunk(self, chunk: ChunkId) -> bytes:
        """One chunk, verified. Raises `ChunkNotHeld`, `CorruptChunk`."""
        return await self._run(lambda: self._chunk_store.read(chunk))

    async def read(self, object_id: ObjectId, path: str = "") -> AsyncIterator[bytes]:
        """The content of a file object, or of the file `path` in a folder object, in pieces of ≤ 1 MiB.

        Raises `CollaError` (`no_such_file`, `object_incomplete` and the codes of `read_chunk`).
        """
        for piece in await self._run(lambda: self._find(object_id, path)):
            data = await self.read_chunk(piece.chunk.id)
            if len(data) != piece.chunk.size:
                raise BadManifest("A chunk is not as long as the manifest says.")
            yield data[piece.start : piece.end]

    async def read_sealed(self, object_id: ObjectId, key: bytes) -> AsyncIterator[bytes]:
        """The content of a sealed single file, in pieces of ≤ 1 MiB. Raises as `read`, and `BadManifest`."""

        def begin() -> tuple[SealedReader, Iterator[bytes]]:
            manifest = self._chunk_store.manifest(object_id)
            if not isinstance(manifest, FileManifest):
                raise BadManifest("What is sealed must be a file object.", "not_unsealed")
            reader = SealedReader(self._chunk_store, manifest, ContentCipher(key))
            if reader.index.folder:
                raise CollaError("not_a_file", "The object is a folder.")
            return reader, reader.read(reader.index.entries[0].size)

        _, pieces = await self._run(begin)
        while (piece := await self._run(lambda: next(pieces, b""))) != b"":
            yield piece

    async def materialise(
        self,
        object_id: ObjectId,
        target: Path,
        *,
        replace: bool = False,
        bytes_max: int | None = None,
        links: bool = False,
    ) -> Path:
        """Make `target` the folder (or the file) that the object is; nothing happens if it is already.

        All or nothing. Something else at `target` is an error (`target_exists`) unless `replace`. An object
        with more than `bytes_max` bytes of content is refused (`too_large`): repeated chunks make a small
        object a large folder. With `links` those of a program are made (`LINKS_NAME`). Raises as `read_chunk`, and `disk_full`.
        """
        await self._run(
            lambda: self._materialiser.materialise(
                object_id, target, replace=replace, bytes_max=bytes_max, links=links
            )
        )
        return target

    async def give(
        self,
        object_id: ObjectId,
        target: Path,
        *,
        replace: bool = False,
        key: bytes = b"",
        on_bytes: Callable[[int], None] = lambda count: None,
    ) -> None:
        """Write the object, opened with its content `key` if it is sealed, to where a person wants it.

        All or nothing, writable, and not looked after any more. Raises as `materialise`, and `BadManifest`
        (`not_unsealed`) when the key is wrong.
        """

        def write(place: Path) -> None:
            manifest = self._chunk_store.manifest(object_id)
            if not isinstance(manifest, FileManifest):
                raise BadManifest("What is sealed must be a file object.", "not_unsealed")
            write_unsealed(SealedReader(self._chunk_store, manifest, ContentCipher(key)), place, on_bytes)

        await self._run(
            lambda: self._materialiser.give(object_id, target, replace=replace, write=write if key else None)
        )

    async def verify_materialised(self, object_id: ObjectId, target: Path) -> bool:
        """Whether the files that `materialise` made still have their bytes, read from the disk. Raises as `manifest`."""
        return await self._run(lambda: self._materialiser.verify(object_id, target))

    async def remove_materialised(self, target: Path) -> None:
        """Remove what `materialise` made, although it is read-only."""
        await self._run(lambda: self._materialiser.remove(target))

    # -- fetching: the steps of `transfer.fetch_object` ------------------------------------------------------

    async def begin_fetch(self, object_id: ObjectId) -> bool:
        """Keep from now on what arrives of the object, across restarts. True if nothing was known of it."""
        return await self._run(lambda: self._chunk_store.begin(object_id))

    async def missing_chunks(self, object_id: ObjectId) -> list[Chunk]:
        """What to fetch next (see `ChunkStore.missing`); empty when all is here."""
        return await self._run(lambda: self._chunk_store.missing(object_id))

    async def add_chunk(self, piece: Piece) -> bool:
        """Make a verified piece durable. False if nobody needs it any more. Raises `QuotaExceeded`."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writers, self._chunk_store.add, piece.id, piece.data)

    async def finish_fetch(self, object_id: ObjectId) -> Stored:
        """Declare the object whole. Raises `ObjectIncomplete`, `BadManifest`."""

        def finish() -> Stored:
            holding = self._chunk_store.finish(object_id)
            return Stored(object_id, holding.size, holding.files)

        return await self._run(finish)

    async def _run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._jobs, work)

    def _find(self, object_id: ObjectId, path: str) -> list[Slice]:
        manifest = self._chunk_store.manifest(object_id)
        if isinstance(manifest, FileManifest):
            if path:
                raise CollaError("no_such_file", "The object is a single file, not a folder.")
            return [Slice(chunk, 0, chunk.size) for chunk in manifest.chunks]
        for folder in self._chunk_store.folders(object_id):
            for entry, slices in file_slices(folder):
                if entry.path == path:
                    return slices
        raise CollaError("no_such_file", f"The object has no file {path!r}.")


# -- scrubbing ----------------------------------------------------------------------------------------------------


class Checked(msgspec.Struct, frozen=True):
    """One pass: chunks and bytes that were read, and chunks that were found damaged or gone."""

    chunks: int
    size: int
    damaged: int


class Scrubber:
    """Reads every stored chunk again and verifies it, slowly, until it is cancelled: damage is found while others have good copies.

    Where a pass stands is written down now and then, so that a node that is on for an hour a day gets through as
    well. Damage is told by the store itself, which never gives damaged bytes to anybody; the agents fetch the chunk
    again.
    """

    def __init__(
        self,
        store: ObjectStore,
        folder: Path,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        """`folder` is where the place is noted."""
        self._store = store
        self._place_path = folder / PLACE_NAME
        self._clock = clock
        self._sleep = sleep

    async def run(self) -> None:
        """Pass after pass, at the rate that `PASS_S` asks for."""
        place = self._noted()
        noted_s = swept_s = self._clock()
        while True:
            chunks = self._store.chunks()
            next_one = bisect_right(chunks, place)
            if next_one == len(chunks):
                place = ChunkId(b"")
                await self._sleep(EMPTY_PAUSE_S)
                continue
            began_s = self._clock()
            place = chunks[next_one]
            size = await self._verify(place) or 0
            now_s = self._clock()
            if now_s - noted_s >= NOTE_EVERY_S:
                noted_s = now_s
                await asyncio.to_thread(self._note, place)
            if now_s - swept_s >= SWEEP_EVERY_S:
                swept_s = now_s
                await self._store.sweep()
            await self._sleep(max(0.0, size / self.rate_bytes_s() - (now_s - began_s)))

    def rate_bytes_s(self) -> float:
        """How fast a pass goes now, on average."""
        return min(max(self._store.total_bytes() / PASS_S, RATE_BYTES_S_MIN), RATE_BYTES_S_MAX)

    async def check_all(self, on_progress: OnProgress = lambda progress: None) -> Checked:
        """Read everything once, now."""
        total_bytes = self._store.total_bytes()
        chunks = size = damaged = 0
        for chunk in self._store.chunks():
            read = await self._verify(chunk)
            if read is not None:
                chunks += 1
                size += read
                damaged += not read
            on_progress(Progress(size, total_bytes))
        return Checked(chunks, size, damaged)

    async def _verify(self, chunk: ChunkId) -> int | None:
        """Read one chunk; its length, or 0 when it is damaged. None: it was removed meanwhile, which is no damage."""
        if not self._store.has_chunk(chunk):
            return None
        with contextlib.suppress(CorruptChunk, ChunkNotHeld):
            return await self._store.scrub_chunk(chunk)
        return 0

    def _noted(self) -> ChunkId:
        with contextlib.suppress(OSError):
            noted = self._place_path.read_bytes()
            if len(noted) == KEY_BYTES:
                return ChunkId(noted)
        return ChunkId(b"")

    def _note(self, place: ChunkId) -> None:
        with disk_errors(self._place_path), unless_full():
            self._place_path.write_bytes(place)
