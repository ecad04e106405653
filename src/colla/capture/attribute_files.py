"""The files in which a volume stores the metadata that a `FileEntry` lacks.

That metadata is `user.*` extended attributes, the mtimes of directories and symlinks, hard link groups, and
notes on what is not replicated. The records are spread over up to 1,024 *attribute files* below
`METADATA_DIR`, by the hash of their path. To everything but the sidecar these are ordinary files, so the
store, replication, snapshots and backups need no support for them. The workload can write them, so they are
untrusted. This module uses only the standard library.

Source: AppleDouble files, which likewise hold what a file system cannot.
"""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import json
import os
import re
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from .file_tree import FileTree, ignore_missing
from .protocol import (
    BLOCK_BYTES,
    FILE,
    METADATA_DIR,
    PAGE_BYTES,
    FileEntry,
    PageWrite,
)

ATTRIBUTES_VERSION: Final = 2
FILES_MAX: Final = 1024
PREFIX: Final = METADATA_DIR + b"/attributes-"
CURRENT_MARKER: Final = PREFIX + b"marker"
"""An empty file that says that the attribute files describe the rest of the volume."""
USER_PREFIX: Final = b"user."
HOST_LABELS: Final = (b"security.selinux", b"security.SMACK64", b"security.ima", b"security.evm")
"""Attributes that the host's kernel gives to every file. They belong to the node, not to the program."""
MTIME_NS_MIN = -(2**63)
MTIME_NS_MAX = 2**63 - 1
_ENCODING: Final = ("utf-8", "surrogateescape")
_NAME: Final = re.compile(re.escape(PREFIX) + rb"[0-9a-f]{3}")

NOTES: Final = {
    "unreadable": "is not saved because it is unreadable or its path is too long",
    "special": "is a socket, pipe or device, which is not replicated",
    "acl": "has an ACL, which is not replicated",
    "xattr": "has an extended attribute outside `user.*`, which is not replicated",
    "setuid": "has a setuid or setgid bit, which a failover clears",
    "owner": "has an owner or group that is not replicated",
    "link": "has a hard link that is not replicated",
    "time": "has a modification time that cannot be kept",
    "unrestored": "has extended attributes that this node's file system cannot store",
}
"""What each note says about a path, as text for users."""


@dataclasses.dataclass(frozen=True, slots=True)
class PathAttributes:
    """The metadata of one path beyond its `FileEntry`.

    Attributes:
        xattrs: The names and values of its `user.*` extended attributes, sorted by name.
        mtime_ns: The modification time of a directory or symlink.
        link: The path that stands for the hard link group to which a file belongs, or empty bytes.
        notes: The sorted keys of `NOTES` that apply to it.
    """

    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    mtime_ns: int | None = None
    link: bytes = b""
    notes: tuple[str, ...] = ()


NO_ATTRIBUTES: Final = PathAttributes()


def is_attribute_file(path: bytes) -> bool:
    """Return whether `path` is an attribute file or their marker, which are not captured from the disk."""
    return path.startswith(PREFIX)


def is_metadata(path: bytes) -> bool:
    """Return whether `path` is the root or belongs to colla, so that it has no record."""
    return not path or path.partition(b"/")[0] == METADATA_DIR


def locate_record(path: bytes) -> bytes:
    """Return the path of the attribute file that holds the record of `path`."""
    return PREFIX + b"%03x" % (zlib.crc32(path) % FILES_MAX)


def encode_records(records: Mapping[bytes, PathAttributes]) -> bytes:
    """Return the content of an attribute file. Equal records always give the same bytes."""
    paths = {}
    for path, record in sorted(records.items()):
        fields = {
            "xattrs": {
                name.decode(*_ENCODING): base64.b64encode(value).decode() for name, value in record.xattrs
            },
            "link": record.link.decode(*_ENCODING),
            "notes": record.notes,
        }
        time = {} if record.mtime_ns is None else {"mtime_ns": record.mtime_ns}
        paths[path.decode(*_ENCODING)] = time | {key: value for key, value in fields.items() if value}
    return json.dumps({"format_version": ATTRIBUTES_VERSION, "paths": paths}, separators=(",", ":")).encode()


def decode_records(content: bytes) -> dict[bytes, PathAttributes]:
    """Return the records of an attribute file by path, or none if it is invalid.

    Raises:
        OSError: Another version of colla wrote the file.
    """
    try:
        document = json.loads(content)
        if document["format_version"] != ATTRIBUTES_VERSION:
            raise OSError("its attribute files were written by another version of colla")
        return {
            path.encode(*_ENCODING): _decode_record(encoded) for path, encoded in document["paths"].items()
        }
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        return {}


def _decode_record(fields: dict[str, Any]) -> PathAttributes:
    xattrs = {
        name.encode(*_ENCODING): base64.b64decode(value) for name, value in fields.get("xattrs", {}).items()
    }
    mtime_ns = fields.get("mtime_ns")
    if not all(name.startswith(USER_PREFIX) and b"\0" not in name for name in xattrs):
        raise ValueError("only user attributes may be set")
    if mtime_ns is not None and not (isinstance(mtime_ns, int) and MTIME_NS_MIN <= mtime_ns <= MTIME_NS_MAX):
        raise ValueError("the time is out of range")
    notes = tuple(sorted(NOTES.keys() & fields.get("notes", ())))
    return PathAttributes(
        tuple(sorted(xattrs.items())), mtime_ns, fields.get("link", "").encode(*_ENCODING), notes
    )


def read_records(tree: FileTree) -> dict[bytes, PathAttributes]:
    """Return the records of the attribute files on disk, which date from the workload's start."""
    records: dict[bytes, PathAttributes] = {}
    with ignore_missing(), contextlib.suppress(PermissionError):
        for path in filter(_NAME.fullmatch, tree.list_directory(METADATA_DIR)):
            with ignore_missing(), tree.open(path) as file, os.fdopen(file, "rb", closefd=False) as content:
                records |= decode_records(content.read())
    return records


def group_records(records: Mapping[bytes, PathAttributes]) -> dict[bytes, dict[bytes, PathAttributes]]:
    """Group records by their attribute files, and omit the empty ones."""
    files: dict[bytes, dict[bytes, PathAttributes]] = {}
    for path, record in records.items():
        if record != NO_ATTRIBUTES:
            files.setdefault(locate_record(path), {})[path] = record
    return files


def list_file_changes(path: bytes, content: bytes) -> Iterator[FileEntry | PageWrite]:
    """Yield the changes that store an attribute file, beginning with its entry."""
    yield FileEntry(path, FILE, 0o600, size=len(content))
    for at in range(0, len(content), BLOCK_BYTES):
        yield PageWrite(path, at // PAGE_BYTES, content[at : at + BLOCK_BYTES])
