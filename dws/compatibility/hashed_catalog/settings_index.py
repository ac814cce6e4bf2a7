"""The catalog's index of configuration records and app reservations.

Pages are stored by the hash of their names, so a gateway could otherwise find these records only by reading
the whole catalog. The index is in the `meta` database. It stores the number of the last decision that it
covers, because older releases change a catalog without updating it.
"""

from collections.abc import Iterator
from typing import Final

import lmdb

from dws.balancer.metadata.layout import number_key
from dws.compatibility.hashed_catalog.catalog_tables import CatalogTables, decision_number
from dws.protocol.messages import Record, decode_record
from dws.protocol.names import CONFIG_PREFIX, RESERVATIONS_PREFIX, RESERVED_PREFIX, page_key
from dws.stores.interface import Decision

INDEXED_PREFIXES: Final = (CONFIG_PREFIX, RESERVATIONS_PREFIX)
_ENTRY: Final = b"setting:"
_COVERED: Final = b"settings-decision"


def has_index(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> bool:
    return txn.get(_COVERED, db=tables.meta) == number_key(decision_number(txn, tables))


def ensure_index(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> None:
    """Build the index, unless it is complete. Call this before applying any decision."""
    if has_index(txn, tables):
        return
    reserved = RESERVED_PREFIX.encode()
    for key, raw in txn.cursor(db=tables.pages):
        if reserved in raw and decode_record(raw).name.startswith(INDEXED_PREFIXES):
            txn.put(_ENTRY + key, b"", db=tables.meta)
    update_index(txn, tables, [])


def update_index(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, decisions: list[Decision]) -> None:
    """Add decisions that have just been applied to the index."""
    for decision in decisions:
        for record in decision.puts:
            if record.name.startswith(INDEXED_PREFIXES):
                txn.put(_ENTRY + page_key(record.name), b"", db=tables.meta)
        for name in decision.removes:
            if name.startswith(INDEXED_PREFIXES):
                txn.delete(_ENTRY + page_key(name), db=tables.meta)
    txn.put(_COVERED, number_key(decision_number(txn, tables)), db=tables.meta)


def indexed_records(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> Iterator[Record]:
    cursor = txn.cursor(db=tables.meta)
    cursor.set_range(_ENTRY)
    while cursor.key().startswith(_ENTRY):
        # An older release may have removed the record.
        if raw := txn.get(cursor.key().removeprefix(_ENTRY), db=tables.pages):
            yield decode_record(raw)
        cursor.next()
