"""Measures and deletes the rows that only old versions of a store have.

Blocks are deleted before their pages, so every row of `blocks` can be read. No version but the head retains
what is local in it.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Mapping
from itertools import chain, pairwise
from typing import Final

from colla.volume_fs.rows import TABLE_KEYS

COLLECTED_ROWS_MAX = 2048
"""One step deletes about this many rows, so that writes can run in between."""

OldContent = Mapping[frozenset[int], int]
"""Maps sets of version numbers to the bytes that exactly those versions have, and the head does not."""

_CONTENT_BYTES: Final = "(SELECT length(data) + min(length(data) / 8, 512) FROM contents WHERE id = content)"
_ROW_BYTES: Final = {
    "inodes": "50 + length(value)",
    "names": "70 + 4 * length(name)",
    "blocks": "70 + length(overlays)",
    "pages": f"40 + {_CONTENT_BYTES}",
}
"""The sizes of a row with its indexes, with about what SQLite adds to them."""
_END: Final = "coalesce(local_since, died)"
_OLD_CHUNKS_QUERY: Final = f"""
SELECT lifetimes, total(60 + length(page_hashes) + {_CONTENT_BYTES})
FROM (
    SELECT chunk, count(*) AS uses, CAST(group_concat(DISTINCT born || ' ' || {_END}) AS BLOB) AS lifetimes
    FROM blocks INDEXED BY blocks_died WHERE died > 0 AND died <= ? AND chunk GROUP BY chunk
) CROSS JOIN chunks ON content = chunk AND refs = uses GROUP BY lifetimes
"""
_MATCH_KEY: Final = {
    table: " AND ".join(f"{column} = ?" for column in key.split(", ")) for table, key in TABLE_KEYS.items()
}


def measure_old_content(connection: sqlite3.Connection, head: int, numbers: Collection[int]) -> OldContent:
    """Estimate the disk space of what version `head` lacks, by the versions among `numbers` that have it."""
    ordered = sorted(numbers)
    sizes: Counter[frozenset[int]] = Counter()

    def list_holders(born: int, died: int) -> list[int]:
        return ordered[bisect_left(ordered, born) : bisect_left(ordered, died)]

    for table, row_bytes in _ROW_BYTES.items():
        query = (
            f"SELECT born, {_END}, total({row_bytes}) FROM {table} INDEXED BY {table}_died "
            "WHERE died > 0 AND died <= ? GROUP BY 2, 1"
        )
        for born, died, size_bytes in connection.execute(query, (head,)):
            sizes[frozenset(list_holders(born, died))] += int(size_bytes)
    for lifetimes, size_bytes in connection.execute(_OLD_CHUNKS_QUERY, (head,)):
        holders = (list_holders(*map(int, lifetime.split())) for lifetime in lifetimes.split(b","))
        sizes[frozenset(chain.from_iterable(holders))] += int(size_bytes)
    return sizes


class RowCollector:
    """Deletes dead rows in steps, and remembers where none are left."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._collected: dict[int, int] = {}
        """Maps each retained version to the version up to which the garbage after it has been collected."""

    def reset(self) -> None:
        """Forget the progress, because a transaction has been rolled back."""
        self._collected = {}

    def collect(self, head: int, wanted: Collection[int]) -> bool:
        """Delete some rows that neither `wanted` nor a later version has, and return whether more remain."""
        retained = sorted({0, *(min(number, head) for number in wanted)})
        self._collected = {low: self._collected.get(low, low + 1) for low in retained}
        if any(self._collect_local(table, head) for table in TABLE_KEYS):
            return True
        remaining = COLLECTED_ROWS_MAX
        for low, high in pairwise(retained):
            if self._collected[low] >= high:
                continue
            for table, key in TABLE_KEYS.items():
                rows = self._connection.execute(
                    f"SELECT {key} FROM {table} INDEXED BY {table}_died "
                    "WHERE died > ? AND died <= ? AND born > ? LIMIT ?",
                    (self._collected[low], high, low, remaining),
                ).fetchall()
                self._connection.executemany(f"DELETE FROM {table} WHERE {_MATCH_KEY[table]}", rows)
                remaining -= len(rows)
                if not remaining:
                    return True
            self._collected[low] = high
        return False

    def _collect_local(self, table: str, head: int) -> bool:
        """Let some dead rows end where they became local, and return whether more remain."""
        execute = self._connection.execute
        rows = execute(
            f"SELECT born, local_since, {TABLE_KEYS[table]} FROM {table} INDEXED BY {table}_dead_local "
            "WHERE local_since IS NOT NULL AND died <= ? LIMIT ?",
            (head, COLLECTED_ROWS_MAX),
        ).fetchall()
        earliest_death = head + 1
        for born, local_since, *key in rows:
            if local_since <= born:
                execute(f"DELETE FROM {table} WHERE {_MATCH_KEY[table]}", key)
            else:
                execute(
                    f"UPDATE {table} SET died = local_since, local_since = NULL WHERE {_MATCH_KEY[table]}",
                    key,
                )
                earliest_death = min(earliest_death, local_since)
        for low, collected in self._collected.items():
            self._collected[low] = max(low + 1, min(collected, earliest_death - 1))
        return len(rows) == COLLECTED_ROWS_MAX
