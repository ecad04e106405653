"""Version checks for stored formats. docs/reference/on-disk-formats.md lists the formats.

Data without a version is version 1. A reader checks the version before it interprets anything else, so that
it never mistakes the data of a newer colla for corruption.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from colla.model.errors import CollaError

FORMAT_VERSION_KEY: Final = "format_version"


class FormatHeader(msgspec.Struct, frozen=True):
    """A minimal schema for reading only the format version of a stored TOML, JSON or MessagePack map.

    A reader decodes this first, so that it can recognize data from a newer colla before it interprets the
    rest. Data without the key is version 1.
    """

    format_version: int = 1


def prepare_for_threads(*types: Any) -> None:
    """Make it safe to decode these types in several threads. Call this when their module is imported.

    msgspec analyzes a struct when it first decodes it, and caches the result before it is complete. A second
    thread that decodes the struct meanwhile crashes the process (seen with msgspec 0.22).
    """
    for kind in types:
        msgspec.msgpack.Decoder(kind)


prepare_for_threads(FormatHeader)


def check_format_version(subject: object, found: int, supported: int) -> None:
    """Refuse data that was written in a newer format than this colla can read.

    Args:
        subject: The path or description of the data. The error message starts with it.
        found: The version that the data declares.
        supported: The newest version that the caller can read.
    Raises:
        CollaError: `format_too_new`. The caller must not repair, overwrite or delete the data.
    """
    if found > supported:
        raise CollaError(
            "format_too_new",
            f"{subject} was written by a newer colla: it has format version {found}, and this colla reads "
            f"versions up to {supported}.",
            "Upgrade colla on this node. The data was not changed.",
        )
