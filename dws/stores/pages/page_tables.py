"""The page store's index layout: its LMDB databases, keys and values.

| database | key | value |
| --- | --- | --- |
| meta | `format`, `identity`, `state` | format number (3 or 4); Identity; StoreState (counters) |
| meta | `read-since` | the oldest dws version that can read this format |
| meta | `place` | the position of the background corruption scan |
| meta | `log` | IndexCheckpoint: the segment position at which recovery starts |
| records | record key: bucket (1 byte), version (8, big endian), page key (16) | Record (page metadata) |
| places | version, page key | the extent (segment, offset, size) of a page up to INLINE_MAX_BYTES |
| inline | version, page key | a small page's content, in format 2, until it is moved to a segment |
| lists | record key | concatenated chunk digests of a larger page, empty if it is one chunk |
| changes | change number (8 bytes, big endian) | Change: pages that were added or deleted |

Records are stored apart from content, so scanning records never reads a page. `lists` has an entry for every
page with its own files, so files can be checked at startup without scanning all records. All pages of a batch
share a version and therefore a bucket. Keys begin with these, so storing or dropping a batch writes
neighbouring B-tree leaves instead of one leaf per page.
"""

from functools import lru_cache
from typing import Any, Final, NamedTuple

import lmdb
import msgspec
from msgspec import Struct

from dws.errors import Refused
from dws.protocol.limits import MANIFEST_BUCKETS
from dws.protocol.names import bucket_of, page_key
from dws.stores.interface import Identity
from dws.stores.store_directory import READ_SINCE, wrong_format

FORMAT: Final = b"3"
#: Older formats that are upgraded when the store is opened.
EARLIER: Final = frozenset({b"2"})
FORMAT_SINCE: Final = b"0.1.0"
#: The format of a store that may hold directories of fragments, which older releases would take for damage.
FRAGMENTS_FORMAT: Final = b"4"
_FRAGMENTS_SINCE: Final = b"0.2.0"
#: The size of the LRU cache of record keys: 4 MiB with typical names, 67 MiB with the longest names.
_KEYS_MAX: Final = 16_384


class StoreState(Struct, frozen=True, array_like=True):
    """A page store's counters, which are updated in the same transactions as its records."""

    number: int = 0  # of the last change
    pages: int = 0
    bytes: int = 0  # of all stored pages, in segments or files
    log_bytes: int = 0  # of the change log
    sums: tuple[int, ...] = (0,) * MANIFEST_BUCKETS


class IndexCheckpoint(Struct, frozen=True, array_like=True):
    """The position in the segment files up to which the LMDB index is current. `live` has the bytes that
    undeleted pages occupy in each segment."""

    segment: int = 0
    offset: int = 0
    number: int = 0
    live: dict[int, int] = {}


class PageTables(NamedTuple):
    """Handles of the page index's LMDB databases."""

    meta: Any
    records: Any
    places: Any
    inline: Any
    lists: Any
    changes: Any


def open_tables(environment: lmdb.Environment) -> PageTables:
    """Open or create the index's databases. Raises Refused if the store's format is unknown."""
    with environment.begin(write=True) as txn:
        meta = environment.open_db(b"meta", txn=txn)
        if txn.get(b"format", db=meta) is not None:
            _check_format(environment, txn, meta)
        if txn.get(b"format", db=meta) != FRAGMENTS_FORMAT:
            _put_format(txn, meta, has_fragments=False)
        return PageTables(*(environment.open_db(name.encode(), txn=txn) for name in PageTables._fields))


def set_format(environment: lmdb.Environment, tables: PageTables, *, has_fragments: bool) -> None:
    """Durably record whether the store may hold fragments, which locks out older releases."""
    with environment.begin(write=True) as txn:
        if has_fragments != (txn.get(b"format", db=tables.meta) == FRAGMENTS_FORMAT):
            _put_format(txn, tables.meta, has_fragments=has_fragments)


def _put_format(txn: "lmdb.Transaction[bytes]", meta: "lmdb._Database", *, has_fragments: bool) -> None:
    txn.put(b"format", FRAGMENTS_FORMAT if has_fragments else FORMAT, db=meta)
    txn.put(READ_SINCE, _FRAGMENTS_SINCE if has_fragments else FORMAT_SINCE, db=meta)


def find_tables(environment: lmdb.Environment) -> PageTables:
    """Open an existing store's databases read-only. Raises Refused if missing or of an unknown format."""
    try:
        # Use separate transactions: a read transaction is never committed, so its handles would be lost.
        meta = environment.open_db(b"meta", create=False)
        with environment.begin() as txn:
            _check_format(environment, txn, meta)
        return PageTables(*(environment.open_db(name.encode(), create=False) for name in PageTables._fields))
    except lmdb.NotFoundError:
        raise Refused(f"{environment.path()} is not a page store") from None


def _check_format(environment: lmdb.Environment, txn: "lmdb.Transaction[bytes]", meta: Any) -> None:
    """Raise Refused if the store's format is unknown. Call this before opening tables, which vary by format.
    """
    found = txn.get(b"format", b"", db=meta)
    if found not in (FORMAT, FRAGMENTS_FORMAT, *EARLIER):
        found_text, since = found.decode("ascii", "replace"), txn.get(READ_SINCE, db=meta)
        raise wrong_format(environment.path(), "page store", found_text, FRAGMENTS_FORMAT.decode(), since)


@lru_cache(_KEYS_MAX)
def record_key(name: str, version: int) -> bytes:
    """Return a page's key in the index. Cached, because hashing a name costs as much as reading the page."""
    return bucket_of(version).to_bytes() + version.to_bytes(8, "big") + page_key(name)


def inline_key(key: bytes) -> bytes:
    """Convert the index key of a small page's metadata to the index key of its content."""
    return key[1:]


def page_key_of(key: bytes) -> bytes:
    """Extract the hash of the page's name from the page's key in the index."""
    return key[9:]


def change_key(number: int) -> bytes:
    return number.to_bytes(8, "big")


encode_identity = encode_state = encode_head = msgspec.msgpack.encode
decode_identity = msgspec.msgpack.Decoder(Identity).decode
decode_state = msgspec.msgpack.Decoder(StoreState).decode
decode_head = msgspec.msgpack.Decoder(IndexCheckpoint).decode
