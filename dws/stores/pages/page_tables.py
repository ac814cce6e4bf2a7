"""The page store's index layout: its LMDB databases, keys and values.

| database | key | value |
| --- | --- | --- |
| meta | `format`, `identity`, `state` | format number; Identity; StoreState (counters) |
| meta | `read-since` | the oldest dws version that can read this format |
| meta | `place` | the position of the background corruption scan |
| meta | `log` | IndexCheckpoint: the segment position at which recovery starts |
| meta | `checksum` | a checksum of `identity`, `state`, `place` and `log` |
| records | record key: bucket (1 byte), version (8, big endian), page key (16) | Record (page metadata) |
| places | version, page key | the *place* of a page up to INLINE_MAX_BYTES |
| homes | version, page key | the place of a larger page: an empty extent in the frame that describes it |
| inline | version, page key | a second copy of dws's own pages; in format 2, the content of all small pages |
| tombstones | a frame's position | the frame's tombstones (see page_log.py), and their checksum |
| lists | record key | concatenated chunk digests of a larger page, empty if it is one chunk |
| changes | change number (8 bytes, big endian) | Change: pages that were added or deleted |

A place is an extent (segment, offset, size), followed by a checksum of the page's key, extent, record and
chunk digests. Formats 2 to 4 had no checksums and no homes; a page gets them when compaction moves it.

Records are stored apart from content, so scanning records never reads a page. `lists` has an entry for every
page with its own files, so files can be checked at startup without scanning all records. All pages of a batch
share a version and therefore a bucket. Keys begin with these, so storing or dropping a batch writes
neighbouring B-tree leaves instead of one leaf per page.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeVar
from zlib import crc32

import lmdb
import msgspec
from blake3 import blake3
from msgspec import Struct

from dws.errors import Refused
from dws.protocol.limits import INLINE_MAX_BYTES, MANIFEST_BUCKETS
from dws.protocol.messages import MalformedMessage, Record, decode_record
from dws.protocol.names import bucket_of, page_key
from dws.runtime.files.store_directory import READ_SINCE, wrong_format
from dws.stores.interface import Identity
from dws.stores.pages.segments import EXTENT_BYTES

FORMAT: Final = b"5"
#: Older formats that are upgraded when the store is opened.
EARLIER: Final = frozenset({b"2", b"3", b"4"})
FORMAT_SINCE: Final = b"0.7.0"
_EARLIER_SINCE: Final = (b"0.1.0", b"0.2.0")
CHECKSUM_BYTES: Final = 4
#: The size of the LRU cache of record keys: 4 MiB with typical names, 67 MiB with the longest names.
_KEYS_MAX: Final = 16_384

_Value = TypeVar("_Value")


class IndexDamaged(ValueError):
    """The index contradicts itself, and must be rebuilt from the segments."""


#: The exceptions that mean a damaged index. LMDB's other errors are about space, memory or permissions.
INDEX_DAMAGE: Final = (
    IndexDamaged, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError,
    lmdb.IncompatibleError, lmdb.BadTxnError, lmdb.BadValsizeError, lmdb.BadRslotError, lmdb.CursorFullError,
    lmdb.PageFullError, lmdb.KeyExistsError, lmdb.NotFoundError, lmdb.MapResizedError,
)  # fmt: skip


class PageRows(NamedTuple):
    """The index's rows for one page. `place` is empty if the page is in no segment yet."""

    record: Record
    encoded: bytes
    place: bytes
    digests: bytes


class StoreState(Struct, frozen=True, array_like=True):
    """A page store's counters, which are updated in the same transactions as its records."""

    number: int = 0  # of the last change
    pages: int = 0
    bytes: int = 0  # of all stored pages, in segments or files
    log_bytes: int = 0  # of the change log
    sums: tuple[int, ...] = (0,) * MANIFEST_BUCKETS


class IndexCheckpoint(Struct, frozen=True, array_like=True):
    """The position in the segment files up to which the LMDB index is current. `live` has the bytes that
    undeleted pages occupy in each segment. The fields after it are those of `Segments`."""

    segment: int = 0
    offset: int = 0
    number: int = 0
    live: dict[int, int] = {}
    sizes: dict[int, int] = {}
    salt: bytes = b""
    damaged: set[int] = set()
    outdated: set[int] = set()


class PageTables(NamedTuple):
    """Handles of the page index's LMDB databases."""

    meta: Any
    records: Any
    places: Any
    inline: Any
    lists: Any
    changes: Any
    homes: "lmdb._Database"
    tombstones: "lmdb._Database"


def open_tables(environment: lmdb.Environment) -> PageTables:
    """Open or create the index's databases. Raises Refused if the store's format is unknown."""
    with environment.begin(write=True) as txn:
        meta = environment.open_db(b"meta", txn=txn)
        if txn.get(b"format", db=meta) is not None:
            _check_format(environment, txn, meta)
        return PageTables(*(environment.open_db(name.encode(), txn=txn) for name in PageTables._fields))


def format_rows() -> dict[bytes, bytes]:
    """Return the rows of `meta` that name the format, so that older releases refuse the store."""
    return {b"format": FORMAT, READ_SINCE: FORMAT_SINCE}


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
    if found not in (FORMAT, *EARLIER):
        found_text, since = found.decode("ascii", "replace"), txn.get(READ_SINCE, db=meta)
        if not found or since in (FORMAT_SINCE, *_EARLIER_SINCE):
            raise IndexDamaged(f"the format number {found_text!r} is invalid")
        raise wrong_format(environment.path(), "page store", found_text, FORMAT.decode(), since)


@lru_cache(_KEYS_MAX)
def record_key(name: str, version: int) -> bytes:
    """Return a page's key in the index. Cached, because hashing a name costs as much as reading the page."""
    return bucket_of(version).to_bytes() + place_key(name, version)


def place_key(name: str, version: int) -> bytes:
    """Return the index key of a page's content."""
    return version.to_bytes(8, "big") + page_key(name)


def inline_key(key: bytes) -> bytes:
    """Convert the index key of a small page's metadata to the index key of its content."""
    return key[1:]


def record_key_of(key: bytes) -> bytes:
    """Convert the index key of a page's content to the index key of its metadata."""
    return bucket_of(int.from_bytes(key[:8])).to_bytes() + key


def with_checksum(value: bytes, context: bytes) -> bytes:
    """Return `value`, followed by a checksum of it and `context`."""
    return value + crc32(value + context).to_bytes(CHECKSUM_BYTES)


def verified(row: bytes, context: bytes) -> bytes:
    """Verify and remove the checksum that `with_checksum` added. Raises IndexDamaged."""
    if row != with_checksum(value := row[:-CHECKSUM_BYTES], context):
        raise IndexDamaged("an entry does not match its checksum")
    return value


def decoded(decode: Callable[[bytes], _Value], row: bytes) -> _Value:
    """Decode a row of the index. Raises IndexDamaged."""
    try:
        return decode(row)
    except MalformedMessage as error:
        raise IndexDamaged(f"an entry is invalid: {error}") from error


def check_key(key: bytes, record: Record) -> Record:
    """Return a record if its name and its version match its key. Raises IndexDamaged."""
    if inline_key(key) != place_key(record.name, record.version):
        raise IndexDamaged(f"the record of {record.name!r} is stored under the wrong key")
    return record


def read_rows(get: Callable[[str, bytes], bytes | None], key: bytes) -> PageRows | None:
    """Read and verify a page's rows with `get(table, key)`. Raises IndexDamaged."""
    if (encoded := get("records", key)) is None:
        return None
    record = decoded(decode_record, encoded)
    is_large = record.size > INLINE_MAX_BYTES
    place = get("homes" if is_large else "places", inline_key(key)) or b""
    digests = get("lists", key) if is_large else b""
    if digests is None or not (place or is_large or get("inline", inline_key(key)) is not None):
        raise IndexDamaged("the index has records without content")
    if len(place) not in (0, EXTENT_BYTES):
        verified(place, key + encoded + digests)
    elif check_key(key, record).list_digest != blake3(digests).digest() and digests:
        raise IndexDamaged(f"the chunk digests of {record.name!r} do not match its record")
    return PageRows(record, encoded, place, digests)


def has_digest(data: bytes | memoryview, record: Record) -> bool:
    """Return True if `data`, a whole page, has the size and digest in its record."""
    return len(data) == record.size and blake3(data).digest() == record.digest


def page_key_of(key: bytes) -> bytes:
    """Extract the hash of the page's name from the page's key in the index."""
    return key[9:]


def change_key(number: int) -> bytes:
    return number.to_bytes(8, "big")


encode_identity = encode_state = encode_head = msgspec.msgpack.encode
decode_identity = msgspec.msgpack.Decoder(Identity).decode
decode_state = msgspec.msgpack.Decoder(StoreState).decode
decode_head = msgspec.msgpack.Decoder(IndexCheckpoint).decode
