"""Writes catalogs of the formats 1 to 4 with any content, through the functions that 0.6.0 used."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path

from dws.compatibility.hashed_catalog import catalog_tables
from dws.compatibility.hashed_catalog.catalog_history import put_history
from dws.protocol.limits import GIB
from dws.protocol.messages import Record, encode
from dws.stores.catalog.header import start_key
from dws.stores.catalog.journal import Journal
from dws.stores.catalog.replay import JOURNAL_NAME, DecisionGroup
from dws.stores.interface import CatalogEntry, Decision, StoredRevision
from dws.stores.store_directory import CATALOG_NAME
from tests.stores.catalog.decisions import NOW

CLUSTER, EPOCH, NONCE, DECISION = b"c" * 16, 3, 33, 10


def write_hashed(
    directory: Path, entries: Sequence[CatalogEntry], rows: Mapping[tuple[str, bytes], bytes] | None = None
) -> None:
    """Write a catalog with entries, and with further values by their database and key."""
    environment, tables = catalog_tables.open_catalog(directory / CATALOG_NAME, 4 * GIB)
    with environment, environment.begin(write=True) as txn:
        catalog_tables.write_start(txn, tables, catalog_tables.standalone_head(CLUSTER, EPOCH), NONCE)
        catalog_tables.put_records(txn, tables, [it for it in entries if isinstance(it, Record)])
        put_history(txn, tables, [it for it in entries if isinstance(it, StoredRevision)])
        for (database, key), value in {("meta", b"decision"): DECISION.to_bytes(8), **(rows or {})}.items():
            txn.put(key, value, db=getattr(tables, database))


def write_journal(directory: Path, decisions: Iterable[Decision]) -> None:
    with closing(Journal(directory / JOURNAL_NAME, start_key(EPOCH, NONCE))) as journal:
        for decision in decisions:
            assert journal.append(encode(DecisionGroup(NOW, [decision])))
