"""The catalog's rows in one LMDB database, with checksums and without a limit on the length of keys.

Each value ends with a CRC-32 of its key and itself. A damaged key would hide its row from a search, but such
a search always ends beside that row. The rows on both sides of every result are therefore checked too. Each
table also has a running sum of its checksums, by which a full scan notices a row that has vanished.

LMDB's keys end at 511 bytes. A longer key is cut into pieces, like a path in a trie. Its first piece becomes
a *link* row, which keeps its place in the order. The rest of the key is stored below the hash of the link.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Final, NoReturn, cast
from zlib import crc32

import lmdb
import msgspec
from blake3 import blake3

from dws.catalog.layout import HEADER, HISTORY, LISTED, PAGES, SERVERS, TOTALS, UNAPPLIED
from dws.catalog.tables import Changes, DamagedCatalog, Row, scan
from dws.protocol.messages import encode
from dws.stores.lmdb_snapshot import Snapshot

_PIECE_BYTES: Final = 480
#: These two first bytes sort after those of all tables.
_SUMS: Final = b"\xfe"
_LINKED: Final = b"\xff"
#: Sorts after every key.
_END: Final = b"\xff" * 2_048
#: The CRC-32 of any data that ends with its own CRC-32.
_INTACT: Final = 0x2144DF1C
_ENTRY_TABLES: Final = PAGES + HISTORY + LISTED + _LINKED
_BATCH_ROWS: Final = 256
#: The key is not shown, because a client that may not list that name could receive the message.
_BAD_CHECKSUM: Final = "a record has failed its checksum"
_OUT_OF_ORDER: Final = "its records are out of order"

_decode_sums = msgspec.msgpack.Decoder(dict[int, int]).decode


def _checksum(key: bytes, value: bytes) -> int:
    return crc32(value, crc32(key))


def _sealed(key: bytes, value: bytes) -> bytes:
    return value + _checksum(key, value).to_bytes(4, "little")


def _below(link: bytes) -> bytes:
    return _LINKED + blake3(link).digest(16)


def _path(key: bytes) -> list[bytes]:
    """Return the LMDB keys of the links that lead to a row, and then that of the row itself."""
    path, space = [], b""
    while len(key) > _PIECE_BYTES:
        path.append(link := space + key[:_PIECE_BYTES] + b"\0")
        space, key = _below(link), key[_PIECE_BYTES:]
    return [*path, space + key]


def stored_keys(changes: Changes) -> Iterator[bytes]:
    """Yield the LMDB keys that `LmdbRows.write` may touch for these changes."""
    yield _SUMS
    for key in changes:
        yield from _path(key)


def _raise_damaged(what: str) -> NoReturn:
    raise DamagedCatalog(f"the balancer's catalog is damaged: {what}")


def _opened(key: bytes, sealed: bytes) -> bytes:
    if crc32(sealed, crc32(key)) != _INTACT:
        _raise_damaged(_BAD_CHECKSUM)
    return sealed[:-4]


class LmdbRows:
    """The rows as one transaction sees them. The transaction's default database must be that of the rows."""

    def __init__(self, txn: "lmdb.Transaction[bytes] | Snapshot") -> None:
        self.use(cast("lmdb.Transaction[bytes]", txn))

    def use(self, txn: "lmdb.Transaction[bytes]") -> None:
        """Continue with another transaction."""
        self.txn = txn
        # A cursor searches its current block first, so `_cursor` cannot check a block that it has entered.
        self._cursor, self._forward, self._backward = txn.cursor(), txn.cursor(), txn.cursor()
        self._gaps: dict[int, tuple[bytes, bytes]] = {}
        """For each table, the last two neighbours that were checked. New names tend to share such a gap."""

    def close(self) -> None:
        """Let go of the transaction. Even a finished one keeps the space of a replaced file in use."""
        del self.txn, self._cursor, self._forward, self._backward

    def get(self, key: bytes) -> bytes | None:
        if len(key) > _PIECE_BYTES:
            key = _path(key)[-1]
        if (gap := self._gaps.get(key[0])) and gap[0] < key < gap[1]:
            return None
        if (sealed := self.txn.get(key)) is None:
            if self._seek(key) == key:
                _raise_damaged("its index does not lead to a record that exists")
            return None
        return _opened(key, sealed)

    def _seek(self, key: bytes) -> bytes:
        """Check the rows on both sides of a key. Move the cursor to the later, and return its key or _END."""
        cursor, before, after = self._cursor, b"", _END
        if cursor.prev() if cursor.set_range(key) else cursor.last():
            before, sealed = cursor.item()
            _opened(before, sealed)
        if cursor.next() if before else cursor.first():
            after, sealed = cursor.item()
            _opened(after, sealed)
        if not before < key <= after:
            _raise_damaged(_OUT_OF_ORDER)
        if key[0] in _ENTRY_TABLES:
            self._check_neighbours(before, after)
        self._gaps[key[0]] = before, after
        return after

    def _check_neighbours(self, before: bytes, after: bytes) -> None:
        """Raise DamagedCatalog unless a new search for each row finds the other row beside it.

        This detects a misplaced block, whose rows still have valid checksums.
        """
        forward, backward = self._forward, self._backward
        if before and not (forward.set_key(before) and (forward.key() if forward.next() else _END) == after):
            _raise_damaged(_OUT_OF_ORDER)
        if after is not _END:
            if not (backward.set_key(after) and (backward.key() if backward.prev() else b"") == before):
                _raise_damaged(_OUT_OF_ORDER)

    def _check_distance(self, first: bytes, last: bytes, distance: int) -> None:
        """Check that a scan has not ended in a misplaced block, by walking back from a new search."""
        is_found = self._backward.set_key(last)
        if not is_found or next(islice(self._backward.iterprev(values=False), distance, None), b"") != first:
            _raise_damaged(_OUT_OF_ORDER)

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        gap = self._gaps.get(start[0])
        if gap and len(start) <= _PIECE_BYTES and gap[0] < start and end <= gap[1]:
            return []
        return self._read_level(b"", start, end, limit)

    def _read_level(self, space: bytes, start: bytes, end: bytes, limit: int) -> list[Row]:
        """Read from one level of the trie. All keys, also those of the result, are relative to that level."""
        found: list[Row] = []
        first = space + (start[:_PIECE_BYTES] + b"\0" if len(start) > _PIECE_BYTES else start)
        stored_end, skipped, previous = space + end, len(space), b""
        while len(found) < limit and (lowest := self._seek(first)) is not _END:
            distance, is_link = -1, False
            for stored_key, sealed in islice(self._cursor, limit - len(found)):
                distance += 1
                if crc32(sealed, crc32(stored_key)) != _INTACT:
                    _raise_damaged(_BAD_CHECKSUM)
                if stored_key <= previous:
                    _raise_damaged(_OUT_OF_ORDER)
                if (previous := stored_key) >= stored_end:
                    break
                if is_link := len(key := stored_key[skipped:]) > _PIECE_BYTES:
                    break
                found.append((key, sealed[:-4]))
            if distance and first[0] in _ENTRY_TABLES:
                self._check_distance(lowest, stored_key, distance)
            if not is_link:
                return found
            head, first = key[:-1], stored_key + b"\0"
            rest_start = start[_PIECE_BYTES:] if start.startswith(head) else b""
            rest_end = end[_PIECE_BYTES:] if end.startswith(head) else _END
            below = self._read_level(_below(stored_key), rest_start, rest_end, limit - len(found))
            found += [(head + rest, value) for rest, value in below]
        return found

    def write(self, changes: Changes) -> None:
        sums, cursor = defaultdict(int, self.sums()), self.txn.cursor()
        # LMDB fills its pages only to half if another row follows the rows that are appended.
        self.txn.delete(_SUMS)
        # With sorted keys, the cursor is usually already on the right leaf.
        for key in sorted(changes):
            value = changes[key]
            checksum = 0 if value is None else crc32(value, crc32(key))
            if len(key) > _PIECE_BYTES:
                old = self._write_long(key, value)
            elif value is None:
                old = cursor.pop(key)
            else:
                old = cursor.replace(key, value + checksum.to_bytes(4, "little"))
            sums[key[0]] += checksum if old is None else checksum - _checksum(key, old[:-4])
        self.txn.put(_SUMS, _sealed(_SUMS, encode(dict(sums))))
        self._gaps.clear()

    def _write_long(self, key: bytes, value: bytes | None) -> bytes | None:
        *links, leaf = _path(key)
        if value is not None:
            for link in links:
                self.txn.put(link, _sealed(link, b""), overwrite=False)
            return self.txn.replace(leaf, _sealed(leaf, value))
        old = self.txn.pop(leaf)
        for link in reversed(links):
            cursor = self.txn.cursor()
            if cursor.set_range(space := _below(link)) and cursor.key().startswith(space):
                break
            self.txn.delete(link)
        return old

    def sums(self) -> dict[int, int]:
        """Return the running sum of each table that has rows, by the first byte of its keys."""
        raw = self.get(_SUMS)
        return {table: total for table, total in _decode_sums(raw).items() if total} if raw else {}

    def verify_header(self) -> None:
        """Raise DamagedCatalog if a row is missing from the small tables with which a catalog is opened."""
        sums = self.sums()
        for table in (HEADER, SERVERS, TOTALS, UNAPPLIED):
            if sum(_checksum(*row) for row in scan(self, table)) != sums.get(table[0], 0):
                _raise_damaged(f"records are missing from the table {table.decode()!r}")

    def verified(self) -> Iterator[list[Row]]:
        """Yield all rows in batches. Raise DamagedCatalog at the end if a table does not match its sum."""
        sums, start = Counter(self.sums()), b"\0"
        while batch := self.read(start, _SUMS, _BATCH_ROWS):
            start = batch[-1][0] + b"\0"
            for key, value in batch:
                sums[key[0]] -= _checksum(key, value)
            yield batch
        if wrong := [chr(table) for table, total in sums.items() if total]:
            _raise_damaged(f"records are missing from the table {wrong[0]!r}")
