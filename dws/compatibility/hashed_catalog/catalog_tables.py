"""The layout of a catalog file of the formats 1 to 4: its LMDB databases, keys and values.

| database | key | value |
| --- | --- | --- |
| meta | `head` | StoredHead: format, cluster id, epoch of the last start, and whether it was rebuilt |
| meta | `read-since` | the oldest dws version that can read this format |
| meta | `decision` | number of the last catalog update (8 bytes, big endian) |
| meta | `last-number` | the highest server number ever assigned (8 bytes, big endian) |
| meta | `journal` | number of the last checkpointed journal record (8 bytes, big endian; JOURNAL_FORMAT) |
| meta | `place` | Position: how far the etcd log of HA mode has been applied (SHARED_FORMAT) |
| meta | `history` | empty; present from the first entry in `history` on (HISTORY_FORMAT) |
| meta | `time` | SavedTime: the time that the balancer last trusted |
| meta | `rebuild` | RebuildState, if the catalog was rebuilt |
| meta | `setting:` and a page key; `settings-decision` | see settings_index.py |
| pages | page key (16 bytes) | Record of the visible version |
| batches | upload batch id | RememberedBatch: the version that the upload was committed as |
| forget | when a `batches` entry expires, in seconds, rounded up (8 bytes, big endian), batch id | empty |
| starts | number and random id of a balancer startup (8 bytes each, big endian) | empty |
| servers | number (8 bytes, big endian) | KnownServer |
| history | see catalog_history.py | revisions, and the records of kept versions |
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dws.balancer.metadata.layout import number_key
from dws.errors import Refused
from dws.protocol.limits import EPOCH_BITS
from dws.protocol.messages import Record, encode
from dws.protocol.names import page_key
from dws.stores.catalog.header import start_key
from dws.stores.interface import CatalogHead, KnownServer, RebuildState, SavedTime
from dws.stores.store_directory import READ_SINCE, open_environment, wrong_format

FORMAT: Final = 1
#: The format in HA mode. It locks out older releases, which would ignore the shared log and write alone.
SHARED_FORMAT: Final = 2
#: The format while a journal is in use. It locks out older releases, which would miss its decisions.
JOURNAL_FORMAT: Final = 3
#: The format of a catalog that has held history, in any mode. Older releases would delete its kept versions.
HISTORY_FORMAT: Final = 4
FORMAT_SINCE: Final = b"0.1.0"
_HISTORY_SINCE: Final = b"0.2.0"
_HAS_HISTORY: Final = b"history"
POSITION: Final = b"place"
TIME: Final = b"time"
JOURNAL: Final = b"journal"
_REBUILD: Final = b"rebuild"


class StoredHead(Struct):
    """The catalog header as stored on disk."""

    format: int
    cluster: bytes
    epoch: int
    rebuilt: bool


def standalone_head(cluster: bytes, epoch: int, *, rebuilt: bool = False) -> StoredHead:
    """Return the catalog header for a single balancer (not in HA mode)."""
    return StoredHead(FORMAT, cluster, epoch, rebuilt)


class _Format(Struct):
    """The header's format field. It is decoded first, because the other fields depend on the format."""

    format: int


class CatalogTables(NamedTuple):
    """Handles of the catalog's LMDB databases."""

    meta: Any
    pages: Any
    batches: Any
    forget: Any
    starts: Any
    servers: Any
    history: Any


_decode_format = msgspec.msgpack.Decoder(_Format).decode
_decode_head = msgspec.msgpack.Decoder(StoredHead).decode
_decode_rebuild_state = msgspec.msgpack.Decoder(RebuildState).decode
_decode_time = msgspec.msgpack.Decoder(SavedTime).decode
_decode_server = msgspec.msgpack.Decoder(KnownServer).decode


def open_catalog(file: Path, map_bytes: int) -> tuple[lmdb.Environment, CatalogTables]:
    """Open or create the catalog file. Raises Refused, without writing, if its format is unknown."""
    environment = open_environment(file, map_bytes=map_bytes, databases=8, readahead=True)
    try:
        with environment.begin(write=True) as txn:
            meta = environment.open_db(b"meta", txn=txn)
            head = txn.get(b"head", db=meta)
            known = (FORMAT, SHARED_FORMAT, JOURNAL_FORMAT, HISTORY_FORMAT)
            if head is not None and (found := _decode_format(head).format) not in known:
                since = txn.get(READ_SINCE, db=meta)
                raise wrong_format(file, "catalog", str(found), str(FORMAT), since)
            if txn.get(_HAS_HISTORY, db=meta) is None:
                txn.put(READ_SINCE, FORMAT_SINCE, db=meta)
            return environment, CatalogTables(
                *(environment.open_db(name.encode(), txn=txn) for name in CatalogTables._fields)
            )
    except BaseException:
        environment.close()
        raise


def read_stored_head(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> StoredHead | None:
    raw = txn.get(b"head", db=tables.meta)
    return None if raw is None else _decode_head(raw)


def put_head(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, head: StoredHead) -> None:
    stored = replace(head, format=HISTORY_FORMAT) if has_history(txn, tables) else head
    txn.put(b"head", encode(stored), db=tables.meta)


def has_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> bool:
    return txn.get(_HAS_HISTORY, db=tables.meta) is not None


def mark_history(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> None:
    """Change the catalog to HISTORY_FORMAT for good, unless it has that format already."""
    if txn.put(_HAS_HISTORY, b"", overwrite=False, db=tables.meta):
        head = read_stored_head(txn, tables)
        assert head is not None
        put_head(txn, tables, head)
        txn.put(READ_SINCE, _HISTORY_SINCE, db=tables.meta)


def decision_number(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> int:
    return int.from_bytes(txn.get(b"decision", b"", db=tables.meta))


def _last_number(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> int:
    return int.from_bytes(txn.get(b"last-number", b"", db=tables.meta))


def head_of(
    txn: "lmdb.Transaction[bytes]", tables: CatalogTables, last: StoredHead, nonce: int
) -> CatalogHead:
    cursor = txn.cursor(db=tables.servers)
    servers = [_decode_server(raw) for raw in cursor.iternext(keys=False)]
    last_number = max([_last_number(txn, tables), *(server.number for server in servers)])
    decision = decision_number(txn, tables)
    state = read_rebuild_state(txn, tables)
    head = CatalogHead(last.cluster, last.epoch, nonce, decision, servers, last.rebuilt, last_number, state)
    if saved := txn.get(TIME, db=tables.meta):
        head.time = _decode_time(saved)
    return head


def read_rebuild_state(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> RebuildState | None:
    raw = txn.get(_REBUILD, db=tables.meta)
    return None if raw is None else _decode_rebuild_state(raw)


def put_rebuild_state(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, state: RebuildState) -> None:
    txn.put(_REBUILD, encode(state), db=tables.meta)


def write_start(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, head: StoredHead, nonce: int) -> None:
    """Write the catalog header, and record this balancer startup by its number and random id (`nonce`)."""
    if head.epoch >= 1 << EPOCH_BITS:
        raise Refused(f"the catalog has run out of epochs: {head.epoch} does not fit in {EPOCH_BITS} bits")
    put_head(txn, tables, head)
    txn.put(start_key(head.epoch, nonce), b"", db=tables.starts)


def put_records(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, records: Sequence[Record]) -> None:
    by_key = {page_key(record.name): encode(record) for record in records}
    # With sorted keys, the cursor is usually already on the right B-tree leaf.
    txn.cursor(db=tables.pages).putmulti(sorted(by_key.items()))


def put_server(txn: "lmdb.Transaction[bytes]", tables: CatalogTables, server: KnownServer) -> None:
    txn.put(number_key(server.number), encode(server), db=tables.servers)
    if server.number > _last_number(txn, tables):
        txn.put(b"last-number", number_key(server.number), db=tables.meta)


def forget_key(forget_at: float, batch: bytes) -> bytes:
    # Round up, so that a key never expires before its batch does.
    return number_key(max(0, math.ceil(forget_at))) + batch


def last_nonce(txn: "lmdb.Transaction[bytes]", tables: CatalogTables) -> int:
    """Return the random number that identifies the last balancer startup, or 0 if there was none."""
    cursor = txn.cursor(db=tables.starts)
    return int.from_bytes(cursor.key()[8:]) if cursor.last() else 0
