"""The format of a recovery file, with which an administrator adds a node after losing all others.

The file holds a join token and no key of an existing node, so a restored node writes a record log of its own.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from colla.files.text_files import decode_text
from colla.model.errors import DECODE_ERRORS, CollaError
from colla.model.formats import FormatHeader, check_format_version

FORMAT_VERSION: Final = 2
FILE_BYTES_MAX: Final = 64 << 10
NOTE: Final = (
    "Anyone who has this file can act as this member. To use it, run `colla group recovery restore FILE`."
)


class RecoveryFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a recovery file. Only `join_token` is needed to restore; the rest is for its reader.

    Attributes:
        id: The ID with which `colla invite revoke` makes the file useless.
    """

    format_version: int = FORMAT_VERSION
    note: str = NOTE
    group: str
    member: str
    id: str
    join_token: str

    def encode(self) -> bytes:
        """Return the file's bytes, which are indented JSON."""
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def read_recovery_file(path: Path) -> RecoveryFile:
    """Read a recovery file. Its join token has a checksum of its own, which is not verified here.

    Raises:
        CollaError: `bad_recovery_file`, or `format_too_new`.
    """
    hint = "Name a file that `colla group recovery export FILE` wrote."
    try:
        with path.open("rb") as stream:
            data = decode_text(stream.read(FILE_BYTES_MAX), "replace")
    except OSError as error:
        raise CollaError("bad_recovery_file", f"{path} cannot be read: {error.strerror}.", hint) from None
    try:
        check_format_version(
            path, msgspec.json.decode(data, type=FormatHeader).format_version, FORMAT_VERSION
        )
        return msgspec.json.decode(data, type=RecoveryFile)
    except DECODE_ERRORS:
        raise CollaError(
            "bad_recovery_file", f"{path} is not a recovery file, or is damaged.", hint
        ) from None
