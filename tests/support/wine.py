"""A Windows computer for tests: Debian's Wine, with a prefix of its own."""

from __future__ import annotations

import struct


def build_forwarding_library(library: str, name: str, target: str) -> bytes:
    """Return a DLL without code, whose only export `name` is forwarded to `target` (`DLL.FUNCTION`).

    Source: the PE format, "The .edata Section".
    """
    base, texts = 0x1000, [text.encode() + b"\0" for text in (library, name, target)]
    first = base + 52  # The texts follow the directory and three tables with one entry each.
    at = [first, first + len(texts[0]), first + len(texts[0]) + len(texts[1])]
    exports = struct.pack("<12x7I 2IH2x", at[0], 1, 1, 1, base + 40, base + 44, base + 48, at[2], at[1], 0)
    exports += b"".join(texts)
    head = struct.pack("<2s58xI 4s 2H12x2H", b"MZ", 64, b"PE", 0x8664, 1, 240, 0x2022)
    head += struct.pack(
        "<H22xQ2I8xH6x2I4x2H", 0x20B, 0x1_8000_0000, 0x1000, 0x200, 6, 0x2000, 0x200, 3, 0x160
    )
    head += struct.pack("<4Q4xI2I120x", 1 << 20, 0x1000, 1 << 20, 0x1000, 16, base, len(exports))
    head += struct.pack("<8s4I12xI", b".edata", len(exports), base, 0x200, 0x200, 0x4000_0040)
    return head.ljust(0x200, b"\0") + exports.ljust(0x200, b"\0")
