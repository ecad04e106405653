"""Compresses the log records of one replication stream, and decodes those of an untrusted peer.

A database rewrites the same few pages, so the records before a message serve as its zstd dictionary. Both
ends of the stream remember the same ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Final

from colla.node.volumes.replication import wire
from colla.node.volumes.storage.memtable import CHANGE_WEIGHT_BYTES, RECORD_WEIGHT_BYTES_MAX
from colla.volume_format.changes import (
    HoleChange,
    InodeChange,
    NameChange,
    PageChange,
    RowChange,
    iterate_changes,
)
from colla.volume_format.limits import MalformedMessageError
from colla.volume_format.pages import hash_bytes

DICTIONARY_FACTOR: Final = 3
"""A dictionary is this many times as long as the data, so that its cost is in proportion."""


class LogStreamCodec:
    """One end of a stream. It must see each `LogRecords` message once, and in order."""

    def __init__(self) -> None:
        self._recent = bytearray()

    def _get_dictionary(self, size_bytes: int) -> bytes:
        return bytes(self._recent[-DICTIONARY_FACTOR * size_bytes :])

    def _remember(self, data: bytes) -> None:
        self._recent += data
        del self._recent[:-RECORD_WEIGHT_BYTES_MAX]

    def encode(
        self, first: int, records: Sequence[bytes], committed: int, *, is_alone: bool
    ) -> wire.LogRecords:
        """Return a message with as many of `records` as fit, and at least one."""
        sizes: list[int] = []
        for record in records[: wire.RECORDS_PER_MESSAGE_MAX]:
            if sum(sizes) >= RECORD_WEIGHT_BYTES_MAX:
                break
            sizes.append(len(record))
        data = b"".join(records[: len(sizes)])
        compressed = wire.compress(data, self._get_dictionary(len(data)))
        self._remember(data)
        return wire.LogRecords(first, tuple(sizes), compressed, hash_bytes(data), committed, is_alone)

    def decode(self, message: wire.LogRecords) -> list[bytes]:
        """Return the encoded changes of each record. Raises `MalformedMessageError`."""
        size_bytes = sum(message.sizes)
        if size_bytes > 2 * RECORD_WEIGHT_BYTES_MAX:
            raise MalformedMessageError("the log records exceed the size limit")
        data = wire.decompress(message.data, self._get_dictionary(size_bytes))
        if len(data) != size_bytes or hash_bytes(data) != message.checksum:
            raise MalformedMessageError("the log records do not match their checksum")
        self._remember(data)
        return [data[start:end] for start, end in pairwise(accumulate(message.sizes, initial=0))]


def iterate_record_changes(records: Sequence[bytes]) -> Iterator[RowChange]:
    """Parse records for a store whose log has not taken them. Raises `MalformedMessageError`."""
    for record in records:
        for count, change in enumerate(iterate_changes(record)):
            if count * CHANGE_WEIGHT_BYTES > RECORD_WEIGHT_BYTES_MAX:
                raise MalformedMessageError("a log record has too many changes")
            if not isinstance(change, InodeChange | NameChange | PageChange | HoleChange):
                raise MalformedMessageError("a log record has an unexpected change")
            yield change
