"""Counts how much of each pack a manifest refers to."""

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from typing import Final

from msgspec import msgpack

from dws.backup.encrypted.layout import Line

_BUFFERED_CHUNKS: Final = 5000

#: The pack, the digest and the size of a chunk.
Use = tuple[str, str, int]


def uses_of(line: Line) -> list[Use]:
    return [(chunk.block.pack, chunk.digest, chunk.size_bytes) for chunk in line.chunks or ()]


class PackUsage:
    """A set of chunks in a scratch database. At most one pack's chunks are read into memory at a time."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._sizes: defaultdict[str, dict[str, int]] = defaultdict(dict)
        """The sizes of the buffered chunks, by pack and digest."""
        self._count = 0
        database.execute("CREATE TABLE usage (pack TEXT, sizes BLOB)")
        database.execute("CREATE INDEX usage_packs ON usage (pack)")

    def add(self, uses: Iterable[Use]) -> None:
        for pack, digest, size_bytes in uses:
            self._sizes[pack][digest] = size_bytes
            self._count += 1
        if self._count >= _BUFFERED_CHUNKS:
            self._flush()

    def used_bytes(self) -> Iterator[tuple[str, int]]:
        """Yield each pack with the total size of its distinct chunks."""
        self._flush()
        rows = self._database.execute("SELECT pack, sizes FROM usage ORDER BY pack")
        for pack, parts in groupby(rows, itemgetter(0)):
            sizes: dict[str, int] = {}
            for _, part in parts:
                sizes |= msgpack.decode(part)
            yield pack, sum(sizes.values())

    def clear(self) -> None:
        self._sizes.clear()
        self._database.execute("DELETE FROM usage")

    def _flush(self) -> None:
        rows = ((pack, msgpack.encode(sizes)) for pack, sizes in self._sizes.items())
        self._database.executemany("INSERT INTO usage VALUES (?, ?)", rows)
        self._sizes.clear()
        self._count = 0
