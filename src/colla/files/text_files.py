"""Decodes text that a user wrote, with whichever editor or shell.

Text is UTF-8 unless a byte order mark says otherwise. Notepad may write one, and the `>` of Windows
PowerShell writes UTF-16. The mark is never part of the result.
"""

from __future__ import annotations

import codecs
import sys
from collections.abc import Iterator
from typing import Final

_ENCODINGS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # This mark begins with that of UTF-16, so it must come first.
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)


def _find_marked_encoding(data: bytes) -> str | None:
    return next((encoding for mark, encoding in _ENCODINGS if data.startswith(mark)), None)


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file, with its line endings unchanged.

    Args:
        errors: As for `bytes.decode`.
    Raises:
        UnicodeDecodeError: If `errors` is `strict` and the data is not text.
    """
    return data.decode(_find_marked_encoding(data) or "utf-8", errors)


def read_stdin_lines() -> Iterator[str]:
    """Yield the lines of stdin with their endings. Without a byte order mark, it is read only as needed."""
    line = sys.stdin.buffer.readline()
    if _find_marked_encoding(line):
        yield from decode_text(line + sys.stdin.buffer.read(), "replace").splitlines(keepends=True)
        return
    while line:
        yield line.decode(sys.stdin.encoding, "replace")
        line = sys.stdin.buffer.readline()
