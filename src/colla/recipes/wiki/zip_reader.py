"""Opens a zip file as any system writes it, and refuses one that is damaged, unsafe or too large."""

import shutil
import stat
import tempfile
import unicodedata
import zipfile
import zlib
from contextlib import ExitStack
from pathlib import PurePosixPath, PureWindowsPath
from typing import IO, Any

ENTRIES_MAX = 20_000
FOLDER_DEPTH_MAX = 30
UNPACKED_BYTES_MAX = 2 << 30
RATIO_MAX = 50
"""An archive may unpack to this many times its size, or to `SMALL_BYTES`."""
SMALL_BYTES = 32 << 20
READ_BYTES_MAX = 16 << 20
SYSTEM_NAMES = ("__macosx", "thumbs.db", "desktop.ini")
DAMAGE = (zipfile.BadZipFile, zlib.error, EOFError, ValueError, NotImplementedError, OverflowError, OSError)


class ArchiveError(Exception):
    """The message says why nothing can be imported, and what to do."""


class BoundedFile:
    """Refuses a huge read. `zipfile` reads the list of entries at once, before they can be counted."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)

    def read(self, size: int = -1) -> bytes:
        if size > READ_BYTES_MAX:
            raise ArchiveError(f"It has more than {ENTRIES_MAX:,} files. Import them in parts.")
        return self.file.read(size)


class Archive:
    """The checked files of a zip, without hidden ones and without a folder that contains all the others."""

    def __init__(self, file: IO[bytes]) -> None:
        """Read all of `file` once, so that no damage appears later.

        Raises:
            ArchiveError: It cannot be imported.
        """
        self.notes: list[str] = []
        size = file.seek(0, 2)
        try:
            self.zip = self.open_zip(BoundedFile(file))
            self.files = list_files(self.zip)
            self.unpacked_bytes = sum(entry.file_size for entry in self.zip.infolist())
            if self.unpacked_bytes > min(UNPACKED_BYTES_MAX, max(SMALL_BYTES, RATIO_MAX * size)):
                raise ArchiveError(
                    f"It would unpack to {self.unpacked_bytes / 1e6:,.0f} MB, which is over 2 GB or over "
                    f"{RATIO_MAX} times its size. Leave out its largest files."
                )
            for path in self.files:
                with self.open(path) as content:
                    while content.read(1 << 20):
                        pass
        except DAMAGE as error:
            raise ArchiveError(
                f"It is not a zip file, or it is damaged ({error}). Compress the folder again."
            ) from error

    def open_zip(self, file: Any) -> zipfile.ZipFile:
        """macOS writes names in UTF-8 and Windows in its code page, and neither says so."""
        try:
            return zipfile.ZipFile(file, metadata_encoding="utf-8")
        except UnicodeDecodeError:
            self.notes.append(
                "The zip does not say how its names are encoded, so they were read as Western European. "
                "If titles look wrong, delete those pages and compress the folder with 7-Zip."
            )
            return zipfile.ZipFile(file, metadata_encoding="cp850")

    def open(self, path: PurePosixPath) -> IO[bytes]:
        return self.zip.open(self.files[path])


def open_archive(file: IO[bytes], stack: ExitStack) -> Archive:
    """Return the archive in `file`, or the only file in it if that is a zip too, as Notion's exports are."""
    archive = Archive(file)
    if [path.suffix.lower() for path in archive.files] != [".zip"]:
        return archive
    inner = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
    with archive.open(*archive.files) as content:
        shutil.copyfileobj(content, inner)
    return Archive(inner)


def list_files(archive: zipfile.ZipFile) -> dict[PurePosixPath, zipfile.ZipInfo]:
    """Return the entries by their paths.

    Raises:
        ArchiveError: There are too many, or one is unsafe or unreadable.
    """
    if len(archive.infolist()) > ENTRIES_MAX:
        raise ArchiveError(f"It has more than {ENTRIES_MAX:,} files. Import them in parts.")
    files = {}
    for entry in archive.infolist():
        name = unicodedata.normalize("NFC", entry.filename).replace("\\", "/")
        path = PurePosixPath(name)
        if name == "/":  # Dropbox adds this entry.
            continue
        if path.is_absolute() or PureWindowsPath(name).is_absolute() or ".." in path.parts:
            raise ArchiveError(f"“{name[:200]}” leads out of the archive. Compress the folder again.")
        if name.endswith("/") or any(part[0] == "." or part.lower() in SYSTEM_NAMES for part in path.parts):
            continue
        if problem := find_problem(entry, path, path in files):
            raise ArchiveError(f"“{name[:200]}” {problem}")
        files[path] = entry
    while len({path.parts[0] for path in files}) == 1 and all(len(path.parts) > 1 for path in files):
        files = {PurePosixPath(*path.parts[1:]): entry for path, entry in files.items()}
    return files


def find_problem(entry: zipfile.ZipInfo, path: PurePosixPath, is_repeated: bool) -> str | None:
    if stat.S_IFMT(entry.external_attr >> 16) == stat.S_IFLNK:
        return "is a symbolic link. Replace it with the file itself."
    if entry.flag_bits & 1:
        return "is encrypted. Compress the folder without a password."
    if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        return "is compressed with an unusual method. Choose Deflate."
    if not 0 < len(path.parts) <= FOLDER_DEPTH_MAX:
        return f"has no name, or lies more than {FOLDER_DEPTH_MAX} folders deep. Move it up."
    if is_repeated:
        return "occurs twice. Compress the folder again."
    return None
