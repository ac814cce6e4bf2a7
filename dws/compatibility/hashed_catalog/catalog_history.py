"""The catalog's `history` database, which holds revisions and the records of kept versions.

A key is the version (8 bytes, big endian), the page key and one byte for the kind of value. The pages of one
batch share a version, so their entries are neighbours, and a commit rewrites few blocks of the file.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import lmdb
import msgspec
from msgspec.structs import replace

from dws.balancer.metadata.layout import number_key
from dws.compatibility.hashed_catalog.catalog_tables import CatalogTables, mark_history
from dws.protocol.messages import Record, Revision, decode_record, encode
from dws.protocol.names import page_key
from dws.stores.interface import Decision, StoredRevision

#: The last byte of a key says whether its value is a Record or a (page name, Revision) pair.
#: A version's Record sorts before its Revision.
_RECORD: Final = b"k"
_REVISION: Final = b"r"

_decode_revision = msgspec.msgpack.Decoder(tuple[str, Revision]).decode


def apply_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, decision: Decision) -> None:
    """Apply a catalog update's changes of history. Call this before applying its puts and removals."""
    mark_history(txn, tables)
    pages, history = txn.cursor(db=tables.pages), txn.cursor(db=tables.history)
    changes = sorted((page_key(name), name, change) for name, change in decision.page_changes())
    # Each database is read and written in the order of its keys, which keeps a cursor on the right block.
    kept = dict(pages.getmulti([key for key, _, change in changes if change.kept]))
    entries = [(number_key(it.version) + page_key(it.name) + _RECORD, encode(it)) for it in decision.adopted]
    restored: list[tuple[bytes, bytes]] = []
    for key, name, change in changes:
        if change.kept:
            entries.append((number_key(change.kept) + key + _RECORD, kept[key]))
        if change.restored_at:
            raw = history.pop(number_key(change.current) + key + _RECORD)
            assert raw is not None, f"{name} has no such version to restore"
            restored.append((key, encode(change.restored(decode_record(raw)))))
        if change.retagged:
            version, packed_extra = change.retagged
            raw = history.get(record_key := number_key(version) + key + _RECORD)
            assert raw is not None, f"{name} has no such version to tag"
            entries.append((record_key, encode(replace(decode_record(raw), packed_extra=packed_extra))))
        entries += [(number_key(it.version) + key + _REVISION, encode((name, it))) for it in change.revisions]
        for version in change.purged:
            txn.delete(number_key(version) + key + _RECORD, db=tables.history)
            txn.delete(number_key(version) + key + _REVISION, db=tables.history)
    pages.putmulti(restored)
    history.putmulti(sorted(entries))


def put_history(
    txn: "lmdb.Transaction[bytes]", tables: CatalogTables, entries: Iterable[StoredRevision]
) -> None:
    """Add revisions and kept versions to a catalog that is being rebuilt."""
    for entry in entries:
        mark_history(txn, tables)
        key = number_key(entry.revision.version) + page_key(entry.name)
        if entry.record is not None:
            txn.put(key + _RECORD, encode(entry.record), db=tables.history)
        txn.put(key + _REVISION, encode((entry.name, entry.revision)), db=tables.history)


def restore_time(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, current: Record) -> float:
    """Return the Unix time at which a page's current version became current again, or 0."""
    raw = txn.get(number_key(current.version) + page_key(current.name) + _REVISION, db=tables.history)
    revision = _decode_revision(raw)[1] if raw else None
    return revision.since if revision and revision.earlier else 0.0


def load_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> Iterator[StoredRevision]:
    record = None
    with txn.cursor(db=tables.history) as cursor:
        for key, raw in cursor:
            if key.endswith(_RECORD):
                record = decode_record(raw)
            else:
                yield StoredRevision(*_decode_revision(raw), record)
                record = None
