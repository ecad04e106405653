"""Reads local files and splits them into the chunks of an object, for a node's store or for an upload.

Only regular files and directories become part of an object. A symbolic link is followed if it points to a
file inside the same directory tree. Other links, sockets, pipes and devices are refused, so that an object
never includes data from outside that tree. A file that changes while it is read causes an error.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from colla.model.errors import CollaError
from colla.model.manifest import (
    CHUNK_BYTES_MAX,
    DEPTH_MAX,
    EMPTY_DIRECTORY_MARKER,
    FILES_MAX,
    BadPathError,
    BuiltObject,
    ChunkData,
    DirectoryBuilder,
    FileBuilder,
    check_path,
    check_size,
    file_changed_error,
    is_directory_marker,
    too_many_files_error,
)
from colla.platforms.files import NO_FOLLOW, is_executable, is_link, open_descriptor

ExcludeFilter = Callable[[str], bool]
"""Returns whether to skip the file or directory with the given relative path."""


class SourceFile(NamedTuple):
    """A file to store: its path in the object, its resolved location on disk, and its size in bytes."""

    path: str
    location: Path
    size: int
    executable: bool


def scan(path: Path, exclude: ExcludeFilter | None = None) -> tuple[bool, list[SourceFile]]:
    """List the files to store for `path`, and return (whether it is a directory, the files sorted by path).

    Raises:
        CollaError: The path is missing, empty or unreadable, contains a disallowed link, special file or
            name, or exceeds the limits on file count or size.
    """
    try:
        status = path.stat()
    except FileNotFoundError:
        raise CollaError("file_missing", f"{path} does not exist.", "Check the path.") from None
    except OSError as error:
        raise _unreadable_error(path, error) from error
    if not stat.S_ISDIR(status.st_mode):
        return False, [_source_file(path.name, path.resolve(), status)]
    found = _scan_directory(path.resolve(), exclude)
    if not found:
        raise CollaError(
            "directory_empty", f"The directory {path} contains no files.", "Add at least one file to it."
        )
    return True, sorted(found, key=lambda file: file.path)


def _scan_directory(root: Path, exclude: ExcludeFilter | None) -> list[SourceFile]:
    found: list[SourceFile] = []
    pending: list[tuple[Path, str, int]] = [(root, "", 1)]
    while pending:
        directory, prefix, depth = pending.pop()
        entries = [one for one in _list(directory) if exclude is None or not exclude(prefix + one.name)]
        if prefix and not entries:
            check_path(prefix.rstrip("/"))
            found.append(SourceFile(prefix + EMPTY_DIRECTORY_MARKER, directory, 0, False))
        for entry in entries:
            path = prefix + entry.name
            if entry.is_dir(follow_symlinks=False) and not is_link(entry):
                if depth >= DEPTH_MAX:
                    raise BadPathError(path, f"is nested more than {DEPTH_MAX} directories deep")
                pending.append((Path(entry.path), path + "/", depth + 1))
                continue
            check_path(path)
            location = _resolve_link(root, Path(entry.path), path) if is_link(entry) else Path(entry.path)
            try:
                status = location.stat(follow_symlinks=False)
            except OSError as error:
                raise _unreadable_error(location, error) from error
            found.append(_source_file(path, location, status))
        if len(found) > FILES_MAX:
            raise too_many_files_error()
    return found


def _list(directory: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return list(entries)
    except OSError as error:
        raise _unreadable_error(directory, error) from error


def _resolve_link(root: Path, link: Path, path: str) -> Path:
    hint = "Replace the link with the file itself."
    try:
        target = link.resolve(strict=True)
    except (OSError, RuntimeError):
        raise CollaError("link_refused", f"The symbolic link {path!r} is broken.", hint) from None
    if not target.is_relative_to(root):
        raise CollaError("link_refused", f"The symbolic link {path!r} points outside the directory.", hint)
    if target.is_dir():
        raise CollaError(
            "link_refused", f"The symbolic link {path!r} points to a directory, not to a file.", hint
        )
    return target


def _source_file(path: str, location: Path, status: os.stat_result) -> SourceFile:
    if not stat.S_ISREG(status.st_mode):
        hint = "Sockets, pipes and devices cannot be stored. Remove it or exclude it."
        raise CollaError("not_a_file", f"{path!r} is not a regular file.", hint)
    check_size(path, status.st_size)
    try:
        return SourceFile(path, location, status.st_size, is_executable(location, status))
    except OSError as error:
        raise _unreadable_error(location, error) from error


def _unreadable_error(path: Path, error: OSError) -> CollaError:
    return CollaError("unreadable", f"{path} cannot be read: {error.strerror}.", "Check its permissions.")


def read_file(file: SourceFile) -> Iterator[bytes]:
    """Yield the contents of a source file in pieces.

    Raises:
        CollaError: The file is unreadable, or its size or type has changed since `scan`.
    """
    if is_directory_marker(file.path, file.size):
        return
    # Repeat the scan's checks on the opened file: it must not be a link, or a pipe that would block forever.
    flags = os.O_RDONLY | NO_FOLLOW
    left = file.size
    try:
        descriptor = open_descriptor(file.location, flags)
    except FileNotFoundError:
        raise file_changed_error(file.path) from None
    except OSError as error:
        raise _unreadable_error(file.location, error) from error
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise file_changed_error(file.path)
        while data := os.read(descriptor, CHUNK_BYTES_MAX):
            left -= len(data)
            if left < 0:
                raise file_changed_error(file.path)
            yield data
    except OSError as error:
        raise _unreadable_error(file.location, error) from error
    finally:
        os.close(descriptor)
    if left:
        raise file_changed_error(file.path)


def split_into_chunks(
    is_directory: bool, files: list[SourceFile], sink: Callable[[ChunkData], None]
) -> BuiltObject:
    """Split the files into chunks and pass each to `sink`, manifests last. Raises like `read_file`."""
    builder: DirectoryBuilder | FileBuilder = DirectoryBuilder() if is_directory else FileBuilder()
    for file in files:
        if isinstance(builder, DirectoryBuilder):
            _emit(builder.begin(file.path, file.size, file.executable), sink)
        for data in read_file(file):
            _emit(builder.feed(data), sink)
        if isinstance(builder, DirectoryBuilder):
            _emit(builder.end(), sink)
    last, built = builder.finish()
    _emit((*last, *built.manifests), sink)
    return built


def _emit(pieces: Iterable[ChunkData], sink: Callable[[ChunkData], None]) -> None:
    for piece in pieces:
        sink(piece)
