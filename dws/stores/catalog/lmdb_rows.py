"""The catalog's rows in one LMDB database, with checksums and without a limit on the length of keys.

Each value ends with a CRC-32 of its key and itself. A damaged key would hide its row from a search, but such
a search always ends beside that row. The rows on both sides of every result are therefore checked too. Each
table also has a running sum of its checksums, by which a full scan notices a row that has vanished.

LMDB's keys end at 511 bytes. A longer key is cut into pieces, like a path in a trie. Its first piece becomes
a *link* row, which keeps its place in the order. The rest of the key is stored below the hash of the link.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final, NoReturn
from zlib import crc32

import lmdb
import msgspec
from blake3 import blake3

from dws.balancer.metadata.tables import Changes, DamagedCatalog, Row
from dws.protocol.messages import encode

_PIECE_BYTES: Final = 480
#: These two first bytes sort after those of all tables.
_SUMS: Final = b"\xfe"
_LINKED: Final = b"\xff"
#: Sorts after every key.
_END: Final = b"\xff" * 512
#: The CRC-32 of any data that ends with its own CRC-32.
_INTACT: Final = 0x2144DF1C
_BATCH_ROWS: Final = 256
_REMEDY: Final = (
    "If the cluster has other balancers, stop this one and move its catalog away, so that it copies theirs."
    " Otherwise start it once with --rebuild"
)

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


def _raise_damaged(what: str) -> NoReturn:
    raise DamagedCatalog(f"the balancer's catalog is damaged: {what}. {_REMEDY}")


def _opened(key: bytes, sealed: bytes) -> bytes:
    if crc32(sealed, crc32(key)) != _INTACT:
        # The key is not shown, because a client that may not list this name could receive the message.
        _raise_damaged("a record has failed its checksum")
    return sealed[:-4]


class LmdbRows:
    """The rows as one transaction sees them. The transaction's default database must be that of the rows."""

    def __init__(self, txn: "lmdb.Transaction[bytes]") -> None:
        self.use(txn)

    def use(self, txn: "lmdb.Transaction[bytes]") -> None:
        """Continue with another transaction."""
        self.txn = txn
        self._gaps: dict[int, tuple[bytes, bytes]] = {}
        """For each table, the last two neighbours that were checked. New names tend to share such a gap."""

    def get(self, key: bytes) -> bytes | None:
        if len(key) > _PIECE_BYTES:
            key = _path(key)[-1]
        if (gap := self._gaps.get(key[0])) and gap[0] < key < gap[1]:
            return None
        if (sealed := self.txn.get(key)) is not None:
            return _opened(key, sealed)
        self._seek(key)
        return None

    def _seek(self, key: bytes) -> "lmdb.Cursor[bytes] | None":
        """Check the rows on both sides of a key. Return a cursor on the earlier one, if there is one."""
        cursor, before, after = self.txn.cursor(), b"", _END
        if has_next := cursor.set_range(key):
            _opened(after := cursor.key(), cursor.value())
        if has_previous := cursor.prev() if has_next else cursor.last():
            _opened(before := cursor.key(), cursor.value())
        if not before < key <= after:
            _raise_damaged("its records are out of order")
        self._gaps[key[0]] = before, after
        return cursor if has_previous else None

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        gap = self._gaps.get(start[0])
        if gap and len(start) <= _PIECE_BYTES and gap[0] < start and end <= gap[1]:
            return []
        return list(islice(self._walk(b"", b"", start, end), limit))

    def _walk(self, space: bytes, head: bytes, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the rows in one level of the trie, whose keys begin with `head`, from `head + start` on."""
        first = start[:_PIECE_BYTES] + b"\0" if len(start) > _PIECE_BYTES else start
        if (cursor := self._seek(space + first)) is not None and not cursor.next():
            return
        for stored_key, sealed in cursor or self.txn.cursor():
            value, piece = _opened(stored_key, sealed), stored_key[len(space) :]
            if (key := head + piece) >= end or not stored_key.startswith(space):
                return
            if len(piece) <= _PIECE_BYTES:
                yield key, value
            else:
                rest = start[_PIECE_BYTES:] if piece == first else b""
                yield from self._walk(_below(stored_key), key[:-1], rest, end)

    def write(self, changes: Changes) -> None:
        sums, cursor = Counter(self.sums()), self.txn.cursor()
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

    def verified(self) -> Iterator[list[Row]]:
        """Yield all rows in batches. Raise DamagedCatalog at the end if a table does not match its sum."""
        sums, rows = Counter(self.sums()), self._walk(b"", b"", b"\0", _SUMS)
        while batch := list(islice(rows, _BATCH_ROWS)):
            for key, value in batch:
                sums[key[0]] -= _checksum(key, value)
            yield batch
        if wrong := [chr(table) for table, total in sums.items() if total]:
            _raise_damaged(f"records are missing from the table {wrong[0]!r}")
