"""The object that a snapshot's name refers to. The files themselves are in the volume replicas.

It is encrypted like all named objects of a service. It is untrusted input, and is decoded within size limits.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from colla.model.errors import DECODE_ERRORS
from colla.model.formats import FormatHeader, check_format_version
from colla.model.service import SECRETS_MAX, EncryptedSecret
from colla.node.volumes.snapshots.tree_stream import bad_data_error

INDEX_VERSION: Final = 4
INDEX_BYTES_MAX: Final = SECRETS_MAX * (80 << 10)
"""The most that all secrets together can occupy."""


class SnapshotIndex(msgspec.Struct, frozen=True):
    """What a snapshot holds besides the volume's files.

    Attributes:
        secrets: The service's secrets at the time of the snapshot. They stay encrypted for the owner's nodes,
            so not every reader of the index can decrypt them.
    """

    secrets: Annotated[tuple[EncryptedSecret, ...], Meta(max_length=SECRETS_MAX)] = ()
    format_version: int = INDEX_VERSION


def decode_index(encoded: bytes) -> SnapshotIndex:
    """Decode an untrusted index.

    Raises:
        CollaError: `bad_volume_data` if it is invalid or too large, or an error of `check_format_version`.
    """
    if len(encoded) > INDEX_BYTES_MAX:
        raise bad_data_error("the snapshot index is too large")
    try:
        header = msgspec.msgpack.decode(encoded, type=FormatHeader)
        check_format_version("The snapshot", header.format_version, INDEX_VERSION)
        return msgspec.msgpack.decode(encoded, type=SnapshotIndex)
    except DECODE_ERRORS as error:
        raise bad_data_error(f"the snapshot index is malformed ({error})") from None
