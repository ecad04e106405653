"""Writes objects out as files, atomically, and implements the format of encrypted objects. Blocking.

Files are written next to the target under a temporary name and then renamed, so a target is always complete.
They are copies, because a service could modify the store through a hard link, and they are read-only by
default.

Syncing them would take seconds. Instead, a marker in the store's directory records the boot in which they
were written. Within that boot, a target is reused if its file sizes match and no file has been touched. After
a reboot, its contents are compared with the manifest. Markers of unfinished targets tell the next start what
to clean up.

An encrypted object is one stream: the length of an index, the index of file names and sizes, and the
concatenated files. The stream is split into chunk-sized segments that are encrypted separately
(`model/encryption.py`), so a holder learns only the total size. Without the key, it is an ordinary file
object that can be stored, transferred, verified and repaired. Every put uses a new key, so identical files
share no chunks. Decrypted contents are validated like any other untrusted directory.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import psutil
from msgspec import Meta

from colla.model.errors import UNDECODABLE, CollaError
from colla.model.ids import KEY_BYTES, ObjectId, digest
from colla.model.manifest import (
    CHUNK_BYTES_MAX,
    FILES_MAX,
    LINKS_NAME,
    BadManifest,
    BadPath,
    Built,
    Chunk,
    ChunkId,
    Entry,
    FileBuilder,
    FileManifest,
    Piece,
    Slice,
    check_entries,
    check_path,
    check_size,
    content_size,
    file_count,
    file_slices,
)
from colla.model.sealing import TAG_BYTES, ContentCipher, UnsealError
from colla.node.durable_files import disk_errors, forget_cached, remove_tree, write_all
from colla.node.object_store.chunk_store import ChunkStore

MARK_BYTES_MAX = 64 * 1024
"""A marker holds two paths, so a larger file is not a valid marker."""
LINKS_MAX = 20_000
LINKS_BYTES_MAX = 8 << 20
LOCKS = 64
"""How many locks are shared among all targets. A collision only causes an unnecessary wait, and is rare."""
_READ_ONLY = 0o444
_WRITABLE = 0o644
SEGMENT_BYTES = CHUNK_BYTES_MAX - TAG_BYTES
INDEX_VERSION = 1
INDEX_BYTES_MAX = 64 * 1024 * 1024
"""Enough for the names of 200,000 files. The limit is checked before memory is allocated."""
_LENGTH_BYTES = 4

Take = Callable[[Piece], None]
"""Receives a chunk and stores it durably, either immediately or in the background."""


class _Mark(msgspec.Struct, frozen=True):
    """Records which object was written where, and in which boot.

    `finished` is set once the target is in place.
    """

    target: str
    unfinished: str
    object: bytes
    boot: str
    finished: bool


class Materialiser:
    """Writes the objects of a `ChunkStore` out as files, and tracks them in the store's `materialised/`
    directory.
    """

    def __init__(self, chunk_store: ChunkStore) -> None:
        self._chunk_store = chunk_store
        self._marks = chunk_store.folder / "materialised"
        self._locks = [threading.Lock() for _ in range(LOCKS)]
        self._boot = _boot()

    def open(self) -> None:
        """Remove targets left unfinished by a crash, and stale markers.

        Call this once, before any other method.
        """
        with disk_errors(self._chunk_store.folder):
            self._marks.mkdir(exist_ok=True)
            for path in sorted(self._marks.iterdir()):
                mark = _read_mark(path)
                if mark is not None and not mark.finished:
                    remove_tree(Path(mark.unfinished))
                if mark is None or not mark.finished or not Path(mark.target).exists():
                    path.unlink()

    def materialise(
        self, object_id: ObjectId, target: Path, *, replace: bool, bytes_max: int | None, links: bool = False
    ) -> None:
        """Atomically write the object to `target` as a read-only file or directory.

        See `ObjectStore.materialize`.
        """
        target = Path(os.path.abspath(target))  # noqa: PTH100 (keeps a link in the path a link)
        with self._lock_of(target), disk_errors(target):
            manifest = self._chunk_store.manifest(object_id)
            if bytes_max is not None and content_size(manifest) > bytes_max:
                size = content_size(manifest)
                raise CollaError(
                    "too_large", f"The object has {size:,} bytes, more than the {bytes_max:,} allowed."
                )
            if _exists(target):
                if self._is_intact(object_id, target):
                    return
                if not replace:
                    raise _taken(target)
            self._write(object_id, target, lambda place: self._write_files(object_id, place, True, links))

    def give(
        self, object_id: ObjectId, target: Path, *, replace: bool, write: Callable[[Path], None] | None = None
    ) -> None:
        """Write the object to `target` as writable files that are not tracked afterward. Raises like
        `materialize`.

        Args:
            write: For an encrypted object, a function that writes the decrypted files to the path that it is
                given.
        """
        target = Path(os.path.abspath(target))  # noqa: PTH100
        with self._lock_of(target), disk_errors(target):
            if _exists(target):
                if write is None and self._is_intact(object_id, target):
                    return
                if not replace:
                    raise _taken(target)
            self._write(
                object_id, target, write or (lambda place: self._write_files(object_id, place, False))
            )
            self._mark_path(target).unlink(missing_ok=True)

    def verify(self, object_id: ObjectId, target: Path) -> bool:
        """Return whether the files at `target` still have the object's contents, by reading them from disk.

        Additional files are ignored. If the check fails, the target's marker is removed.
        """
        target = Path(os.path.abspath(target))  # noqa: PTH100
        with disk_errors(target):
            try:
                sound = self._has_files(object_id, target, None)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                sound = False
            if not sound:
                self._mark_path(target).unlink(missing_ok=True)
        return sound

    def remove(self, target: Path) -> None:
        """Remove a materialized target, even if it is read-only. A missing target is ignored."""
        target = Path(os.path.abspath(target))  # noqa: PTH100
        with self._lock_of(target), disk_errors(target):
            remove_tree(target)
            self._mark_path(target).unlink(missing_ok=True)

    def _lock_of(self, target: Path) -> threading.Lock:
        return self._locks[hash(target) % LOCKS]

    def _write(self, object_id: ObjectId, target: Path, write: Callable[[Path], None]) -> None:
        unfinished = target.with_name(f".{target.name[:100]}.colla-unfinished")
        mark = _Mark(str(target), str(unfinished), object_id, self._boot, False)
        mark_path = self._mark_path(target)
        target.parent.mkdir(parents=True, exist_ok=True)
        remove_tree(unfinished)
        mark_path.write_bytes(msgspec.msgpack.encode(mark))
        try:
            write(unfinished)
            if _exists(target):
                remove_tree(target)
            unfinished.rename(target)
        except BaseException:
            remove_tree(unfinished)
            mark_path.unlink()
            raise
        # Written last, so that every file of an untouched target is older than its marker.
        mark_path.write_bytes(msgspec.msgpack.encode(msgspec.structs.replace(mark, finished=True)))

    def _write_files(self, object_id: ObjectId, place: Path, read_only: bool, links: bool = False) -> None:
        mode = _READ_ONLY if read_only else _WRITABLE
        chunks = _LastChunk(self._chunk_store)
        manifest = self._chunk_store.manifest(object_id)
        if isinstance(manifest, FileManifest):
            _write_file(place, (chunks.read(Slice(chunk, 0, chunk.size)) for chunk in manifest.chunks), mode)
            return
        place.mkdir(mode=0o755)
        folders: dict[Path, None] = {place: None}
        for folder in self._chunk_store.folders(object_id):
            for entry, slices in file_slices(folder):
                path = place / entry.path
                if path.parent not in folders:
                    path.parent.mkdir(parents=True, exist_ok=True)
                    folders.update(dict.fromkeys(_between(place, path.parent)))
                mode_of_file = mode | (0o111 if entry.executable else 0)
                _write_file(path, map(chunks.read, slices), mode_of_file)
        if links and (place / LINKS_NAME).is_file():
            _make_links(place)
        if read_only:
            for made in folders:
                made.chmod(0o555)

    def _is_intact(self, object_id: ObjectId, target: Path) -> bool:
        """Return whether the target matches the object exactly, with no file missing, changed or added."""
        if not self._has_files(object_id, target, self._written_this_boot(object_id, target)):
            return False
        manifest = self._chunk_store.manifest(object_id)
        linked = (target / LINKS_NAME).is_file()
        there = sum(
            not (linked and Path(folder, name).is_symlink())
            for folder, _, names in os.walk(target)
            for name in names
        )
        return isinstance(manifest, FileManifest) or there == file_count(manifest)

    def _has_files(self, object_id: ObjectId, target: Path, unchanged_since_ns: int | None) -> bool:
        manifest = self._chunk_store.manifest(object_id)
        if isinstance(manifest, FileManifest):
            size = content_size(manifest)
            return _are_intact([(target, size, None)], manifest.chunks, unchanged_since_ns)
        if target.is_symlink() or not target.is_dir():
            return False
        for folder in self._chunk_store.folders(object_id):
            files = [(target / entry.path, entry.size, entry.executable) for entry in folder.entries]
            if not _are_intact(files, folder.chunks, unchanged_since_ns):
                return False
        return True

    def _written_this_boot(self, object_id: ObjectId, target: Path) -> int | None:
        path = self._mark_path(target)
        mark = _read_mark(path)
        if mark is not None and mark.finished and (mark.object, mark.boot) == (object_id, self._boot):
            return path.stat().st_mtime_ns
        return None

    def _mark_path(self, target: Path) -> Path:
        return self._marks / digest(os.fsencode(target)).hex()


def _make_links(place: Path) -> None:
    """Create the symbolic links that the object lists. Raises `BadManifestError` if one is invalid.

    No link can escape: each lies in a real directory, ascends only through real directories, and then only
    descends.
    """
    try:
        with (place / LINKS_NAME).open("rb") as file:
            links = msgspec.json.decode(file.read(LINKS_BYTES_MAX), type=dict[str, str])
        folders: set[Path] = set()
        for path, target in links.items():
            check_path(path)
            check_path(path if target == "." else target)
            folders.update(Path(path).parents)
            if len(links) + len(folders) > LINKS_MAX:
                raise BadManifest(f"A service may have at most {LINKS_MAX} symbolic links, including their parent directories.")
        # Create all directories first. A link with the name of a directory then fails, so no link is ever
        # followed.
        for folder in sorted(folders):
            (place / folder).mkdir(exist_ok=True)
        for path, target in links.items():
            (place / path).symlink_to("../" * path.count("/") + target)
    except (*UNDECODABLE, BadPath, FileExistsError) as error:
        raise BadManifest(f"The object's symbolic links cannot be created: {error}") from None


def _exists(target: Path) -> bool:
    return target.exists() or target.is_symlink()


def _taken(target: Path) -> CollaError:
    hint = "Choose another path, or remove the existing one."
    return CollaError("target_exists", f"{target} already exists with different contents.", hint)


class _LastChunk:
    """Reads chunks from the store and caches the last one, because consecutive small files share a chunk."""

    def __init__(self, chunk_store: ChunkStore) -> None:
        self._chunk_store = chunk_store
        self._id = ChunkId(bytes(KEY_BYTES))
        self._data = b""

    def read(self, piece: Slice) -> memoryview:
        """Return the bytes of a slice of a chunk. Raises like `ChunkStore.read`, or `BadManifestError`."""
        if piece.chunk.id != self._id:
            self._data, self._id = self._chunk_store.read(piece.chunk.id), piece.chunk.id
        if len(self._data) != piece.chunk.size:
            raise BadManifest("A chunk's size does not match the manifest.")
        return memoryview(self._data)[piece.start : piece.end]


def _write_file(path: Path, pieces: Iterable[bytes | memoryview], mode: int) -> None:
    # O_EXCL: on a case-insensitive file system, a colliding name must fail instead of overwriting a file.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        for piece in pieces:
            write_all(descriptor, piece)
        os.fchmod(descriptor, mode)
    finally:
        os.close(descriptor)


def _are_intact(
    files: Sequence[tuple[Path, int, bool | None]], chunks: tuple[Chunk, ...], unchanged_since_ns: int | None
) -> bool:
    """Return whether the files match the manifest.

    Each is (path, size, executable or None to ignore that).
    """
    for path, size, executable in files:
        try:
            status = path.stat(follow_symlinks=False)
        except (FileNotFoundError, NotADirectoryError):
            return False
        if not stat.S_ISREG(status.st_mode) or status.st_size != size:
            return False
        if executable is not None and bool(status.st_mode & stat.S_IXUSR) != executable:
            return False
        if unchanged_since_ns is not None and status.st_ctime_ns > unchanged_since_ns:
            unchanged_since_ns = None
    return unchanged_since_ns is not None or _same_bytes([path for path, _, _ in files], chunks)


def _same_bytes(paths: list[Path], chunks: tuple[Chunk, ...]) -> bool:
    buffer = bytearray()
    expected = iter(chunks)
    chunk = next(expected, None)
    for path in paths:
        with path.open("rb") as file:
            forget_cached(file.fileno())
            while data := file.read(CHUNK_BYTES_MAX):
                buffer += data
                while chunk is not None and len(buffer) >= chunk.size:
                    if digest(bytes(buffer[: chunk.size])) != chunk.id:
                        return False
                    del buffer[: chunk.size]
                    chunk = next(expected, None)
    return chunk is None and not buffer


def _between(root: Path, folder: Path) -> list[Path]:
    """Return `directory` and its parents below `root`."""
    return [folder, *(parent for parent in folder.parents if root in parent.parents)]


def _read_mark(path: Path) -> _Mark | None:
    try:
        if path.stat().st_size > MARK_BYTES_MAX:
            return None
        return msgspec.msgpack.decode(path.read_bytes(), type=_Mark)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def _boot() -> str:
    """Return a string that identifies the current boot of the operating system."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return str(int(psutil.boot_time()))


# -- encrypted objects
# -----------------------------------------------------------------------------------------


class Index(msgspec.Struct, frozen=True, array_like=True):
    """The list of files at the start of an encrypted object.

    A single file is one entry with the path `file`.
    """

    version: Annotated[int, Meta(ge=1)]
    folder: bool
    entries: Annotated[tuple[Entry, ...], Meta(min_length=1, max_length=FILES_MAX)]


class _IndexHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first field, which all versions of the index have in common."""

    version: int


_index_decoder = msgspec.msgpack.Decoder(Index)


class _Sealer:
    """Splits a stream into segments, encrypts them and passes them to a `FileBuilder`."""

    def __init__(self, cipher: ContentCipher, take: Take) -> None:
        self._cipher = cipher
        self._take = take
        self._builder = FileBuilder()
        self._buffer = bytearray()
        self._place = 0

    def feed(self, data: bytes) -> None:
        self._buffer += data
        # Hold back a full segment until more data arrives, because the last segment is encrypted differently.
        while len(self._buffer) > SEGMENT_BYTES:
            self._seal(bytes(memoryview(self._buffer)[:SEGMENT_BYTES]), last=False)
            del self._buffer[:SEGMENT_BYTES]

    def finish(self) -> Built:
        self._seal(bytes(self._buffer), last=True)
        last, built = self._builder.finish()
        for piece in (*last, *built.manifests):
            self._take(piece)
        return built

    def _seal(self, data: bytes, *, last: bool) -> None:
        for piece in self._builder.feed(self._cipher.seal(self._place, last, data)):
            self._take(piece)
        self._place += 1


def cut_sealed(
    entries: tuple[Entry, ...],
    folder: bool,
    contents: Iterable[bytes],
    cipher: ContentCipher,
    take: Take,
) -> Built:
    """Encrypt files into one object and pass each chunk to `sink`, the manifest last.

    Args:
        entries: The files. A single file must have the path `file`.
        directory: Whether the object is a directory instead of a single file.
        contents: The concatenated contents of the files, in pieces of any size.
    """
    check_entries(entries)
    check_size("", sum(entry.size for entry in entries))
    index = msgspec.msgpack.encode(Index(INDEX_VERSION, folder, entries))
    sealer = _Sealer(cipher, take)
    sealer.feed(len(index).to_bytes(_LENGTH_BYTES, "big") + index)
    for data in contents:
        sealer.feed(data)
    return sealer.finish()


class SealedReader:
    """Decrypts an encrypted object sequentially.

    `index` lists its files, and `read` returns their contents.
    """

    def __init__(self, chunk_store: ChunkStore, manifest: FileManifest, cipher: ContentCipher) -> None:
        """Read the object's index.

        Raises:
            BadManifestError: The object is not a valid encrypted object, or the key is wrong.
            CollaError: A chunk cannot be read. See `ChunkStore.read`.
        """
        self._chunk_store = chunk_store
        self._chunks = manifest.chunks
        self._cipher = cipher
        self._place = 0
        self._buffer = memoryview(b"")
        length = int.from_bytes(b"".join(self.read(_LENGTH_BYTES)), "big")
        if length > INDEX_BYTES_MAX:
            raise BadManifest("The index of the encrypted object is too large.")
        self.index = _read_index(b"".join(self.read(length)))
        content_bytes = sum(chunk.size - TAG_BYTES for chunk in self._chunks)
        if content_bytes != _LENGTH_BYTES + length + sum(entry.size for entry in self.index.entries):
            raise BadManifest("The size of the encrypted object does not match its index.")

    def read(self, count: int) -> Iterator[bytes]:
        """Yield the next `count` decrypted bytes, in pieces."""
        while count:
            if not self._buffer:
                self._buffer = memoryview(self._next())
            taken = self._buffer[:count]
            self._buffer = self._buffer[len(taken) :]
            count -= len(taken)
            yield bytes(taken)

    def _next(self) -> bytes:
        if self._place >= len(self._chunks):
            raise BadManifest("The encrypted object is truncated.")
        chunk = self._chunks[self._place]
        last = self._place == len(self._chunks) - 1
        try:
            data = self._cipher.open(self._place, last, self._chunk_store.read(chunk.id))
        except UnsealError as error:
            raise BadManifest(f"The object cannot be decrypted: {error}.", "not_unsealed") from None
        self._place += 1
        return data


def write_unsealed(reader: SealedReader, place: Path, on_bytes: Callable[[int], None]) -> None:
    """Decrypt an object into the new file or directory `destination`, calling `on_bytes` with each piece's
    size.
    """

    def content(entry: Entry) -> Iterator[bytes]:
        for data in reader.read(entry.size):
            on_bytes(len(data))
            yield data

    if reader.index.folder:
        place.mkdir(mode=0o755)
    for entry in reader.index.entries:
        path = place / entry.path if reader.index.folder else place
        path.parent.mkdir(parents=True, exist_ok=True)
        _write_file(path, content(entry), _WRITABLE | (0o111 if entry.executable else 0))


def _read_index(data: bytes) -> Index:
    try:
        if msgspec.msgpack.decode(data, type=_IndexHeader).version > INDEX_VERSION:
            hint = "Upgrade colla on this node."
            raise BadManifest("The object was encrypted by a newer colla.", "manifest_too_new", hint)
        index = _index_decoder.decode(data)
    except UNDECODABLE as error:
        raise BadManifest(f"The index of the encrypted object cannot be decoded: {error}.") from None
    try:
        check_entries(index.entries)
    except BadPath as error:
        raise BadManifest(error.message) from None
    if not index.folder and len(index.entries) != 1:
        raise BadManifest("The index of a single-file object lists more than one file.")
    return index
