"""Temporary tables on disk, which keep memory use independent of the number of pages."""

import sqlite3
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, Generic, TypeVar

import msgspec
from msgspec import msgpack

from dws.backup.base.buffers import own_buffers
from dws.backup.encrypted.layout import Line
from dws.errors import DwsError
from dws.primitives.grouping import grouped
from dws.protocol.limits import KIB

_STATEMENT_ROWS: Final = 50

_Value = TypeVar("_Value")
#: The batches of a restore look up their content from several threads.
_lookups = threading.Lock()

_BUFFERED_CHUNKS: Final = 5000

#: The pack, the digest and the size of a chunk.
Use = tuple[str, str, int]


@contextmanager
def scratch_database() -> Iterator[sqlite3.Connection]:
    """Open a database in an unlinked file, so that even a killed process leaves no page names behind."""
    cache_kib = own_buffers().index_bytes // KIB
    database = sqlite3.connect("", check_same_thread=False)
    try:
        database.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -{cache_kib}")
        yield database
    except sqlite3.OperationalError as error:
        remedy = "set TMPDIR to a writable directory with 1.5 KB of free space per stored file"
        raise DwsError(f"cannot write the temporary index: {error}; {remedy}") from error
    finally:
        with _lookups:
            database.close()


def insert_rows(database: sqlite3.Connection, table: str, rows: Iterable[tuple[object, ...]]) -> None:
    """Insert many rows with each statement, which is faster than `executemany`."""
    for some in grouped(rows, _STATEMENT_ROWS):
        marks = f"({','.join('?' * len(some[0]))})"
        if len(some) == _STATEMENT_ROWS:
            database.execute(f"INSERT INTO {table} VALUES {','.join([marks] * len(some))}", [*chain(*some)])
        else:  # a statement for each length would stay in the cache, with its parameters
            database.executemany(f"INSERT INTO {table} VALUES {marks}", some)


class Table(Generic[_Value]):
    """A mapping from strings to values in a scratch database."""

    def __init__(self, database: sqlite3.Connection, name: str, kind: type[_Value]) -> None:
        self._execute = database.execute
        self._name = name
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._execute(f"CREATE TABLE {name} (key TEXT PRIMARY KEY, value BLOB)")

    def __contains__(self, key: str) -> bool:
        with _lookups:
            return self._execute(f"SELECT 1 FROM {self._name} WHERE key = ?", (key,)).fetchone() is not None

    def __setitem__(self, key: str, value: _Value) -> None:
        self._execute(f"REPLACE INTO {self._name} VALUES (?, ?)", (key, msgspec.msgpack.encode(value)))

    def get(self, key: str) -> _Value | None:
        with _lookups:
            row = self._execute(f"SELECT value FROM {self._name} WHERE key = ?", (key,)).fetchone()
        return self._decode(row[0]) if row else None

    def values_of(self, keys: Iterable[str]) -> list[_Value]:
        """Return the values of those keys that exist, in any order."""
        query = f"SELECT value FROM {self._name} WHERE key IN (SELECT value FROM json_each(?))"
        with _lookups:
            rows = self._execute(query, (_json_list(keys),)).fetchall()
        return [self._decode(value) for (value,) in rows]

    def missing(self, keys: Iterable[str]) -> set[str]:
        query = (
            f"SELECT wanted.value FROM json_each(?) AS wanted LEFT JOIN {self._name} AS it"
            " ON it.key = wanted.value WHERE it.key IS NULL"
        )
        with _lookups:
            return {key for (key,) in self._execute(query, (_json_list(keys),))}

    def clear(self) -> None:
        self._execute(f"DELETE FROM {self._name}")


def _json_list(keys: Iterable[str]) -> str:
    return msgspec.json.encode(list(keys)).decode()


class Rows(Generic[_Value]):
    """A list of values in a scratch database."""

    def __init__(self, database: sqlite3.Connection, name: str, kind: type[_Value]) -> None:
        self._execute = database.execute
        self._database = database
        self._name = name
        self._decode = msgspec.json.Decoder(kind).decode
        self.count = 0
        self._execute(f"CREATE TABLE {name} (number INTEGER PRIMARY KEY, value BLOB)")

    def append(self, value: _Value) -> None:
        self._execute(f"INSERT INTO {self._name} VALUES (?, ?)", (self.count, msgspec.json.encode(value)))
        self.count += 1

    def extend_encoded(self, values: Sequence[msgspec.Raw]) -> None:
        """Append values that are already encoded as JSON."""
        # sqlite3 binds a bytearray without looking for an adapter, unlike other buffers.
        insert_rows(self._database, self._name, enumerate(map(bytearray, values), self.count))
        self.count += len(values)

    def read(self, first: int, count: int) -> Iterator[_Value]:
        query = f"SELECT value FROM {self._name} WHERE number >= ? ORDER BY number LIMIT ?"
        return map(self._decode, map(itemgetter(0), self._execute(query, (first, count))))

    def clear(self) -> None:
        self._execute(f"DELETE FROM {self._name}")
        self.count = 0


def uses_of(line: Line) -> list[Use]:
    return [(chunk.block.pack, chunk.digest, chunk.size_bytes) for chunk in line.chunks or ()]


class PackUsage:
    """Counts how much of each pack a manifest refers to. It loads at most one pack's chunks at a time."""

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
