"""What imports have brought into a bucket, so that a later run can tell its own work from anyone else's.

Each imported version has a *stamp* in its metadata. The *ledger* has what a stamp cannot tell: deletions,
delete markers, and changes of tags and locks.
"""

import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping
from threading import Lock
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from dws.primitives.grouping import grouped
from dws.protocol.extras import IMPORT_STAMP
from dws.protocol.limits import MIB
from dws.protocol.messages import Record
from dws.protocol.names import IMPORT_LEDGERS
from dws.sdk.client import Client
from dws.tenancy.records import Bucket

#: The key of the stamp in a version's metadata.
STAMP: Final = IMPORT_STAMP
_HASH_BYTES: Final = 8
#: The value of an entry that the ledger does not have.
NOTHING: Final = bytes(_HASH_BYTES)
_ENTRY_BYTES: Final = 2 * _HASH_BYTES

Notes = dict[bytes, bytes]


def hash_of(*values: object) -> bytes:
    return blake3(msgspec.msgpack.encode(values)).digest(_HASH_BYTES)


class Stamp(NamedTuple):
    """Hashes of the source bucket, of the version there, and of the tags and lock with which it arrived."""

    origin: bytes
    id: bytes
    labels: bytes

    def text(self, name: str) -> str:
        # A move or a copy keeps the metadata, so a stamp is valid for one name only.
        return b"".join([*self, hash_of(name)]).hex()


def stamp_of(record: Record) -> Stamp | None:
    try:
        data = bytes.fromhex(record.extra.get(STAMP, ""))
    except ValueError:
        return None  # Any client can write any metadata.
    parts = [data[at : at + _HASH_BYTES] for at in range(0, len(data), _HASH_BYTES)]
    return Stamp(*parts[:3]) if parts[3:] == [hash_of(record.name)] else None


def is_imported(record: Record) -> bool:
    return stamp_of(record) is not None


class Ledger:
    """A thread-safe map from hashes to hashes. An entry takes 16 bytes, where a `dict` takes about 150."""

    def __init__(self) -> None:
        self._shards: defaultdict[int, bytearray] = defaultdict(bytearray)
        self._lock = Lock()

    def __getitem__(self, key: bytes) -> bytes:
        with self._lock:
            shard, at = self._find(key)
            return bytes(shard[at + _HASH_BYTES : at + _ENTRY_BYTES]) or NOTHING

    def update(self, notes: Mapping[bytes, bytes]) -> None:
        with self._lock:
            for key, value in notes.items():
                shard, at = self._find(key)
                shard[at : at + _ENTRY_BYTES] = b"" if value == NOTHING else key + value

    def _find(self, key: bytes) -> tuple[bytearray, int]:
        shard = self._shards[int.from_bytes(key[:2]) >> 2]
        at = shard.find(key)
        while at > 0 and at % _ENTRY_BYTES:
            at = shard.find(key, at + 1)
        return shard, len(shard) if at < 0 else at


class StoredLedger(Ledger):
    """A bucket's ledger, stored as a log of internal pages. A new bucket of the same name starts afresh."""

    def __init__(self, client: Client, bucket: Bucket) -> None:
        super().__init__()
        self._client, self._folder = client, f"{IMPORT_LEDGERS}{bucket.name}/"
        self._prefix = f"{self._folder}{hash_of(bucket.created_at).hex()}/"
        self._number, self._has_grown = 0, False
        for names in grouped([it.name for it in client.list(self._prefix)], 16):
            pages = client.get_many(names)
            for name in names:
                self.update(dict(_entries(pages[name])))
            self._number = int(names[-1].removeprefix(self._prefix).partition("-")[0])

    def page_for(self, notes: Notes) -> dict[str, bytes]:
        """Return the page that records some notes. Call `update` once it is stored."""
        return self._next_page(b"".join(key + value for key, value in notes.items()))

    def save(self, notes: Notes) -> None:
        if notes := {key: value for key, value in notes.items() if self[key] != value}:
            self._client.put(self.page_for(notes))
            self.update(notes)

    def compact(self) -> None:
        """Replace the log with its result. No other thread may use the ledger meanwhile."""
        if not self._has_grown:
            return
        old, data = [it.name for it in self._client.list(self._folder)], b"".join(self._shards.values())
        for at in range(0, len(data), MIB):
            self._client.put(self._next_page(data[at : at + MIB]))
        # The oldest go first, so that an interruption cannot bring a removed entry back.
        for names in grouped(old, 500):
            self._client.remove(names)

    def _next_page(self, data: bytes) -> dict[str, bytes]:
        with self._lock:
            self._number, self._has_grown = self._number + 1, True
            return {f"{self._prefix}{self._number:012}-{secrets.token_hex(4)}": data}


def _entries(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    for at in range(0, len(data), _ENTRY_BYTES):
        yield data[at : at + _HASH_BYTES], data[at + _HASH_BYTES : at + _ENTRY_BYTES]
