"""Compresses the log records of one replication stream, and decodes those of an untrusted peer.

A database rewrites the same few pages, so all records form one zstd frame, in which each can refer to
those before it.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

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

MESSAGE_BYTES_MAX: Final = 2 * RECORD_WEIGHT_BYTES_MAX
WINDOW_LOG: Final = 18
"""Both ends remember the last 256 KiB, which hold even the largest record."""


class _BoundedBuffer(io.BytesIO):
    """Takes the records of one message, and stops a decompression that yields more."""

    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MESSAGE_BYTES_MAX:
            raise MalformedMessageError("the log records exceed the size limit")
        return super().write(data)


class LogStreamCodec:
    """One end of a stream. It must see each `LogRecords` message once, and in order."""

    def __init__(self) -> None:
        import zstandard

        parameters = zstandard.ZstdCompressionParameters.from_level(1, window_log=WINDOW_LOG)
        self._compressor = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
        self._output = _BoundedBuffer()
        decompressor = zstandard.ZstdDecompressor(max_window_size=1 << WINDOW_LOG)
        # The library holds back what does not fit into one piece of its output, once the input is used up.
        self._decompressor = decompressor.stream_writer(self._output, write_size=MESSAGE_BYTES_MAX + 1)

    def encode(
        self, first: int, records: Sequence[bytes], committed: int, *, is_alone: bool
    ) -> wire.LogRecords:
        """Return a message with as many of `records` as fit, and at least one."""
        import zstandard

        sizes: list[int] = []
        for record in records[: wire.RECORDS_PER_MESSAGE_MAX]:
            if sum(sizes) >= RECORD_WEIGHT_BYTES_MAX:
                break
            sizes.append(len(record))
        data = b"".join(records[: len(sizes)])
        compressed = self._compressor.compress(data)
        compressed += self._compressor.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)
        return wire.LogRecords(first, tuple(sizes), compressed, hash_bytes(data), committed, is_alone)

    def decode(self, message: wire.LogRecords) -> list[bytes]:
        """Return the encoded changes of each record. Raises `MalformedMessageError`."""
        import zstandard

        self._output.seek(0)
        self._output.truncate()
        try:
            self._decompressor.write(message.data)
        except zstandard.ZstdError as error:
            raise MalformedMessageError("the log records cannot be decompressed") from error
        data = self._output.getvalue()
        if len(data) != sum(message.sizes) or hash_bytes(data) != message.checksum:
            raise MalformedMessageError("the log records do not match their checksum")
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
