"""Container images as folders: what `colla deploy` makes of an archive, and what an engine is given of it.

A folder holds `manifest.json` (as `docker save` writes it), the image's configuration and its layers as files named by
their SHA-256, so that images that share layers share their chunks. Invariant: what reaches the engine names nothing (no tag of the
owner's own images can be taken over), and every file is what its name says.

An engine unpacks as its own user, on the owner's disk, whatever a layer says: a compressed layer may hold a thousand times
what travelled, and a sparse file of one line any number of zeros. So the headers of each layer are walked first (POSIX
ustar and pax, IEEE 1003.1) and added up. Nothing is written, and nothing longer than one extended header is kept in memory.
"""

from __future__ import annotations

import bz2
import gzip
import hashlib
import io
import lzma
import posixpath
import re
import tarfile
import zlib
from io import BufferedReader
from pathlib import Path
from typing import IO, Final, NamedTuple

import msgspec

from colla.environments.runtime import fault
from colla.model.service import HealthCheck

MANIFEST: Final = "manifest.json"
MANIFEST_BYTES_MAX: Final = 1 << 20
CONFIG_BYTES_MAX: Final = 1 << 20
LAYERS_MAX: Final = 128
UNPACKED_BYTES_MAX: Final = 16 << 30
"""Of all layers of an image together, in the engine's storage."""
ENTRIES_MAX: Final = 1_000_000
"""Files of an image; each takes an inode of the disk."""
VOLUMES_MAX: Final = 16
_BLOB = re.compile(r"blobs/sha256/([0-9a-f]{64})")
_VOLUME = re.compile(r"(/\.?[\w@+-][\w .@+-]{0,127}){1,16}/?")
"""No part that climbs, nor what separates options of mounts."""
PORT_DEFAULT: Final = 8080


class ManifestEntry(msgspec.Struct, frozen=True, rename="pascal"):
    """One image of an archive."""

    config: str
    layers: tuple[str, ...]


class _Check(msgspec.Struct, frozen=True, rename="pascal"):
    """Times are nanoseconds; 0 is Docker's default."""

    test: list[str] | None = None
    interval: int = 0
    timeout: int = 0
    retries: int = 0

    @property
    def health(self) -> HealthCheck:
        kind, *words = self.test or ["NONE"]
        command = {"CMD": words, "CMD-SHELL": ["/bin/sh", "-c", *words]}.get(kind, [])
        interval_s, timeout_s = (
            min(max(time, 0), 3600e9) / 1e9 or 30.0 for time in (self.interval, self.timeout)
        )
        failures = min(max(self.retries, 0), 1000) or 3
        return HealthCheck("", interval_s, timeout_s, command=tuple(command), failures_max=failures)


class _Settings(msgspec.Struct, frozen=True, rename="pascal"):
    exposed_ports: dict[str, object] | None = None
    volumes: dict[str, object] | None = None
    working_dir: str = ""
    user: str = ""
    stop_signal: str = ""
    healthcheck: _Check | None = None


class _Config(msgspec.Struct, frozen=True):
    architecture: str = ""
    os: str = ""
    config: _Settings | None = None


class Image(msgspec.Struct, frozen=True):
    """The one image of a folder. `id` is how every engine names it: the hash of its configuration."""

    folder: Path
    id: str
    files: tuple[str, ...]
    """The configuration, then the layers from the lowest on."""
    architecture: str
    ports: tuple[int, ...]
    volumes: tuple[str, ...]
    user: str = ""
    stop_signal: str = ""
    health: HealthCheck = HealthCheck()

    @property
    def port(self) -> int:
        """Where its program listens unless it is told: the one port that it exposes, else 8080."""
        return self.ports[0] if len(self.ports) == 1 else PORT_DEFAULT

    def write_archive(self, file: IO[bytes]) -> None:
        """The archive that engines load, without any name. Raises `EnvironmentFault` when a file is not what it should be."""
        entry = {"Config": self.files[0], "RepoTags": None, "Layers": list(self.files[1:])}
        for name in dict.fromkeys(self.files):
            self._check(name)
        self._measure()
        with tarfile.open(fileobj=file, mode="w", format=tarfile.PAX_FORMAT) as archive:
            _add(archive, MANIFEST, msgspec.json.encode([entry]))
            for name in dict.fromkeys(self.files):
                with (self.folder / name).open("rb") as content:
                    about = tarfile.TarInfo(name)
                    about.size = (self.folder / name).stat().st_size
                    archive.addfile(about, content)

    def _measure(self) -> None:
        size_bytes = entries = 0
        for name in self.files[1:]:
            try:
                found = measure(self.folder / name, UNPACKED_BYTES_MAX - size_bytes, ENTRIES_MAX - entries)
            except BadLayer as why:
                text = f"A layer of the image cannot be given to the engine: {why}."
                raise fault(
                    "layer_refused", text, "Save the image anew with `docker save` or `podman save`."
                ) from None
            size_bytes, entries = size_bytes + found.size_bytes, entries + found.entries

    def _check(self, name: str) -> None:
        hasher = hashlib.sha256()
        with (self.folder / name).open("rb") as content:
            while block := content.read(READ_BYTES):
                hasher.update(block)
        if hasher.hexdigest() != name.rpartition("/")[2]:
            raise fault("image_corrupt", f"The file {name} of the image is not what its name says.")


def read_image(folder: Path) -> Image:
    """Understand the folder. Raises `EnvironmentFault`."""
    try:
        entries = msgspec.json.decode(_read(folder / MANIFEST, MANIFEST_BYTES_MAX), type=list[ManifestEntry])
    except (OSError, msgspec.DecodeError) as error:
        raise fault(
            "image_missing", f"The folder holds no image: {error}.", "Deploy the image's archive."
        ) from None
    if len(entries) != 1 or not 0 < len(entries[0].layers) <= LAYERS_MAX:
        raise fault("image_malformed", f"The folder must hold one image of at most {LAYERS_MAX} layers.")
    files = (entries[0].config, *entries[0].layers)
    for name in files:
        if not _BLOB.fullmatch(name) or not (folder / name).is_file() or (folder / name).is_symlink():
            raise fault(
                "image_malformed",
                f"The image names {name[:100]!r}, which is no file of it.",
                "Deploy it anew.",
            )
    data = _read(folder / files[0], CONFIG_BYTES_MAX)
    try:
        config = msgspec.json.decode(data, type=_Config)
    except msgspec.DecodeError as error:
        raise fault("image_malformed", f"The image's configuration cannot be read: {error}.") from None
    if config.os not in ("", "linux"):
        raise fault("image_not_linux", f"The image is for {config.os}, and only Linux images can be run.")
    settings = config.config or _Settings()
    _check_settings(settings)
    ports = [int(port.partition("/")[0]) for port in settings.exposed_ports or {} if _is_tcp(port)]
    return Image(
        folder=folder,
        id=f"sha256:{hashlib.sha256(data).hexdigest()}",
        files=files,
        architecture=config.architecture,
        ports=tuple(sorted(ports)),
        volumes=tuple(sorted({path.rstrip("/") for path in settings.volumes or {}})),
        user=settings.user,
        stop_signal=settings.stop_signal,
        health=(settings.healthcheck or _Check()).health,
    )


def _check_settings(settings: _Settings) -> None:
    """Refuse what only makes sense to break out with; engines of today refuse most of it too. Raises `EnvironmentFault`."""
    # runc before 1.1.12 entered /proc/self/fd/N as working folder, which led out of the container (CVE-2024-21626).
    if is_of_the_kernel(settings.working_dir):
        raise fault("image_malformed", f"The image wants to work in {settings.working_dir[:100]!r}.")
    volumes = settings.volumes or {}
    if len(volumes) > VOLUMES_MAX or not all(_VOLUME.fullmatch(path) for path in volumes):
        raise fault("image_malformed", f"The image may name {VOLUMES_MAX} volumes, by whole plain paths.")


def is_of_the_kernel(path: str) -> bool:
    """Whether the path in a container leads to the kernel rather than to files."""
    parts = posixpath.normpath(posixpath.join("/", path)).lstrip("/").split("/")
    return parts[0] in ("proc", "sys", "dev") and parts[:2] != ["dev", "shm"]


def _is_tcp(port: str) -> bool:
    number, _, kind = port.partition("/")
    return kind in ("", "tcp") and number.isdigit() and 0 < int(number) < 65536


def _read(path: Path, bytes_max: int) -> bytes:
    with path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise OSError(f"{path.name} has more than {bytes_max} bytes")
    return data


def _add(archive: tarfile.TarFile, name: str, data: bytes) -> None:
    about = tarfile.TarInfo(name)
    about.size = len(data)
    archive.addfile(about, io.BytesIO(data))


# -- what a layer would unpack to -----------------------------------------------------------------------------


BLOCK_BYTES: Final = 512
READ_BYTES: Final = 1 << 20
EXTENDED_BYTES_MAX: Final = 1 << 20
"""Of one pax header or long name."""
EMPTY_BLOCKS_MAX: Final = 2048
"""Zeros at the end of an archive: two by the standard, twenty as most programs write them."""
_EXTENDED: Final = frozenset(b"xgX")
_LONG_NAMES: Final = frozenset(b"LK")
_WITHOUT_CONTENT: Final = frozenset(b"123456")
"""Links, devices, folders and pipes; whatever else comes is read as a file."""
_OCTAL: Final = re.compile(rb"[0-7]+")
_LENGTH: Final = re.compile(rb"(\d{1,7}) ")


_Layer = BufferedReader | gzip.GzipFile | bz2.BZ2File | lzma.LZMAFile


class BadLayer(Exception):
    """The layer is nothing that an engine should be given; says why."""


class Unpacked(NamedTuple):
    """What a layer holds: its files' bytes together, and how many entries."""

    size_bytes: int
    entries: int


def measure(layer: Path, bytes_max: int, entries_max: int) -> Unpacked:
    """Add up a layer. Raises `BadLayer` when it exceeds a bound or is no archive that can be added up, `OSError`."""
    with layer.open("rb") as raw, _opened(raw) as file:
        try:
            return _walk(file, bytes_max, entries_max)
        except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
            raise BadLayer(f"it is damaged ({error})") from None


def _opened(raw: BufferedReader) -> _Layer:
    magic = raw.read(6)
    raw.seek(0)
    if magic.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=raw)
    if magic.startswith(b"BZh"):
        return bz2.BZ2File(raw)
    if magic.startswith(b"\xfd7zXZ\0"):
        return lzma.LZMAFile(raw)
    if magic.startswith(b"\x28\xb5\x2f\xfd"):
        raise BadLayer("it is compressed with zstd, which cannot be looked into here")
    return raw


def _walk(file: _Layer, bytes_max: int, entries_max: int) -> Unpacked:
    total = entries = empty = 0
    said: int | None = None
    """The next file's size, when an extended header says it."""
    while header := file.read(BLOCK_BYTES):
        if len(header) < BLOCK_BYTES:
            raise BadLayer("it ends in the middle of a header")
        if not header.strip(b"\0"):
            empty += 1
            if empty > EMPTY_BLOCKS_MAX:
                raise BadLayer("it goes on after its end")
            continue
        size, kind = _size(header[124:136]), header[156]
        if kind in _EXTENDED or kind in _LONG_NAMES:
            content = _extended(file, size)
            said = _size_of_next(content, said) if kind in _EXTENDED else said
            continue
        if kind == ord("S"):
            raise BadLayer("it holds a sparse file")
        size, said = 0 if kind in _WITHOUT_CONTENT else size if said is None else said, None
        total, entries = total + size, entries + 1
        if total > bytes_max:
            raise BadLayer(f"it would unpack to more than {bytes_max >> 20} MiB")
        if entries > entries_max:
            raise BadLayer(f"it holds more than {entries_max} files")
        _skip(file, size + -size % BLOCK_BYTES)
    return Unpacked(total, entries)


def _size(field: bytes) -> int:
    """Octal digits, or base 256 where the highest bit is set (GNU)."""
    if field[0] & 0x80:
        return int.from_bytes(field, "big") & ((1 << 95) - 1)
    digits = field.strip(b" \0") or b"0"
    if not _OCTAL.fullmatch(digits):
        raise BadLayer("it has a malformed header")
    return int(digits, 8)


def _extended(file: _Layer, size: int) -> bytes:
    if size > EXTENDED_BYTES_MAX:
        raise BadLayer(f"it has an extended header of {size} bytes")
    return file.read(size + -size % BLOCK_BYTES)[:size]


def _size_of_next(records: bytes, size: int | None) -> int | None:
    """What the records, each "LENGTH KEY=VALUE\\n", say of the next file's size; `size` when they say nothing."""
    at = 0
    while at < len(records):
        length = _LENGTH.match(records, at)
        if length is None or not 0 < int(length[1]) <= len(records) - at:
            raise BadLayer("it has a malformed extended header")
        key, _, value = records[length.end() : at + int(length[1]) - 1].partition(b"=")
        if key.startswith(b"GNU.sparse."):
            raise BadLayer("it holds a sparse file")
        if key == b"size":
            if not value.isdigit():
                raise BadLayer("it has a malformed extended header")
            size = int(value)
        at += int(length[1])
    return size


def _skip(file: _Layer, left: int) -> None:
    if isinstance(file, BufferedReader):
        file.seek(left, 1)
        return
    while left > 0:
        data = file.read(min(READ_BYTES, left))
        if not data:
            raise BadLayer("it ends in the middle of a file")
        left -= len(data)
