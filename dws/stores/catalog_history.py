"""The catalog's `history` database, which holds revisions and the records of kept versions.

A key is the page key, the version (8 bytes, big endian) and one byte for the kind of value. A kept version's
two entries are therefore neighbours, and a page's record is moved between databases without being decoded.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import lmdb
import msgspec
from msgspec.structs import replace

from dws.messages import Revision, decode_record, encode
from dws.names import page_key
from dws.stores.catalog_tables import CatalogTables, mark_history, number_key
from dws.stores.interface import Decision, StoredRevision

#: The kinds of values: a Record, and a pair of page name and Revision. The record sorts first.
_RECORD: Final = b"k"
_REVISION: Final = b"r"

_decode_revision = msgspec.msgpack.Decoder(tuple[str, Revision]).decode


def apply_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, decision: Decision) -> None:
    """Apply a catalog update's changes of history. Call this before applying its puts and removals."""
    mark_history(txn, tables)
    pages, history = tables.pages, tables.history
    for name, change in decision.page_changes():
        key = page_key(name)
        if change.kept:
            kept = txn.get(key, db=pages)
            assert kept is not None, f"{name} has no current version to keep"
            txn.put(key + number_key(change.kept) + _RECORD, kept, db=history)
        if change.is_restored:
            restored = txn.pop(key + number_key(change.current) + _RECORD, db=history)
            assert restored is not None, f"{name} has no such version to restore"
            txn.put(key, encode(replace(decode_record(restored), expires=change.expires)), db=pages)
        for revision in change.revisions:
            txn.put(key + number_key(revision.version) + _REVISION, encode((name, revision)), db=history)
        for version in change.purged:
            txn.delete(key + number_key(version) + _RECORD, db=history)
            txn.delete(key + number_key(version) + _REVISION, db=history)


def put_history(
    txn: "lmdb.Transaction[bytes]", tables: CatalogTables, entries: Iterable[StoredRevision]
) -> None:
    """Add revisions and kept versions to a catalog that is being rebuilt."""
    for entry in entries:
        mark_history(txn, tables)
        key = page_key(entry.name) + number_key(entry.revision.version)
        if entry.record is not None:
            txn.put(key + _RECORD, encode(entry.record), db=tables.history)
        txn.put(key + _REVISION, encode((entry.name, entry.revision)), db=tables.history)


def load_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> Iterator[StoredRevision]:
    record = None
    with txn.cursor(db=tables.history) as cursor:
        for key, raw in cursor:
            if key.endswith(_RECORD):
                record = decode_record(raw)
            else:
                yield StoredRevision(*_decode_revision(raw), record)
                record = None
