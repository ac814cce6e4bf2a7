"""Reads a catalog of the formats 1 to 4, to migrate it, and to serve public sites until that is done.

These formats have one LMDB database for each table. Numbers take 8 bytes, and are big endian.

| database | key | value |
| --- | --- | --- |
| meta | a field's name | the fields of the header |
| meta | `setting:` and a page key | empty; an index of the settings, up to `settings-decision` |
| pages | page key | Record of the current version |
| history | version, page key, `k` or `r` | Record of a kept version, or page name and Revision |
| batches | batch id | RememberedBatch |
| starts | epoch and nonce | empty |
| servers | number | KnownServer |
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, TypeVar

import lmdb
import msgspec
from msgspec.structs import replace

from dws.catalog.disk.header import Header, HeaderFields
from dws.catalog.layout import number_key
from dws.catalog.tables import DamagedCatalog, Row
from dws.protocol.messages import Horizon, Revision, decode_record
from dws.protocol.names import CONFIG_PREFIX, RESERVATIONS_PREFIX, RESERVED_PREFIX, page_key
from dws.stores.interface import (
    CatalogEntry,
    KnownServer,
    Position,
    RebuildState,
    RememberedBatch,
    SavedTime,
    StoredRevision,
)
from dws.stores.lmdb_snapshot import Snapshot

SETTINGS_PREFIXES: Final = (CONFIG_PREFIX, RESERVATIONS_PREFIX)
_SETTING: Final = b"setting:"
_INDEXED: Final = b"settings-decision"
_Value = TypeVar("_Value")

_decode_revision = msgspec.msgpack.Decoder(tuple[str, Revision]).decode


class EarlierCatalog:
    """A catalog file of an earlier format. Nothing may change its entries meanwhile. Raises Unreadable."""

    def __init__(self, databases: Mapping[bytes, Snapshot]) -> None:
        self._databases = databases

    def _get(self, database: bytes, key: bytes) -> bytes | None:
        return self._databases[database].get(key) if database in self._databases else None

    def _rows(self, database: bytes) -> Iterable[Row]:
        return self._databases.get(database, ())

    def _number(self, key: bytes) -> int:
        return int.from_bytes(self._get(b"meta", key) or b"")

    def _value(self, key: bytes, kind: type[_Value]) -> _Value | None:
        return msgspec.msgpack.decode(raw, type=kind) if (raw := self._get(b"meta", key)) else None

    def row_count(self, *databases: bytes) -> int:
        return sum(self._databases[it].row_count for it in databases if it in self._databases)

    def copy_head(self, header: Header) -> None:
        """Copy everything but the entries and the outcomes. The journal stays valid for the new header."""
        header.fields = replace(
            self._value(b"head", HeaderFields) or HeaderFields(), decision=self._number(b"decision"),
            last_number=self._number(b"last-number"), journal=self._number(b"journal"),
            time=self._value(b"time", SavedTime), position=self._value(b"place", Position),
            horizon=self._value(b"horizon", Horizon), promoted_epoch=self._number(b"promoted"),
        )  # fmt: skip
        header.put_rebuild_state(self._value(b"rebuild", RebuildState))
        for key, _ in self._rows(b"starts"):
            header.fields.nonce = int.from_bytes(key[8:])
            header.put_start(int.from_bytes(key[:8]), header.fields.nonce)
        for _, raw in self._rows(b"servers"):
            header.put_server(msgspec.msgpack.decode(raw, type=KnownServer))

    def copy_header(self, header: Header) -> None:
        self.copy_head(header)
        for batch, outcome in self.outcomes():
            header.put_outcome(batch, outcome)

    def entries(self) -> Iterator[CatalogEntry]:
        """Yield the entries. Raise DamagedCatalog at the end if a page's record is damaged or missing."""
        left = self.row_count(b"pages")
        for key, raw in self._rows(b"pages"):
            # The records have no checksums, but a damaged name no longer matches its key.
            if page_key((current := decode_record(raw)).name) == key:
                left -= 1
                yield current
        record = None
        for key, raw in self._rows(b"history"):
            if key.endswith(b"k"):
                record = decode_record(raw)
            else:
                yield StoredRevision(*_decode_revision(raw), record)
                record = None
        if left or b"pages" not in self._databases:
            raise DamagedCatalog("records of the catalog are damaged or missing")

    def outcomes(self) -> Iterator[tuple[bytes, RememberedBatch]]:
        for batch, raw in self._rows(b"batches"):
            yield batch, msgspec.msgpack.decode(raw, type=RememberedBatch)

    def entries_of(self, name: str, versions: set[int]) -> Iterator[CatalogEntry]:
        """Yield the current version of a page, and the history of that version and of `versions`."""
        if raw := self._get(b"pages", page_key(name)):
            yield (record := decode_record(raw))
            versions = versions | {record.version}
        for key in (number_key(version) + page_key(name) for version in versions):
            if revision := self._get(b"history", key + b"r"):
                kept = self._get(b"history", key + b"k")
                yield StoredRevision(*_decode_revision(revision), decode_record(kept) if kept else None)

    @property
    def is_shared(self) -> bool:
        return self._get(b"meta", b"place") is not None

    @property
    def has_settings_index(self) -> bool:
        return self._get(b"meta", _INDEXED) == number_key(self._number(b"decision"))

    def index_settings(self, environment: lmdb.Environment) -> None:
        """Build the index of the settings, which releases before 0.6.0 neither have nor mind."""
        reserved, decision = RESERVED_PREFIX.encode(), self._number(b"decision")
        internal = ((key, decode_record(raw)) for key, raw in self._rows(b"pages") if reserved in raw)
        keys = [key for key, record in internal if record.name.startswith(SETTINGS_PREFIXES)]
        with environment.begin(db=environment.open_db(b"meta"), write=True) as txn:
            for key in keys:
                txn.put(_SETTING + key, b"")
            txn.put(_INDEXED, number_key(decision))

    def setting_names(self) -> Iterator[str]:
        for key, _ in self._rows(b"meta"):
            if key.startswith(_SETTING) and (raw := self._get(b"pages", key.removeprefix(_SETTING))):
                yield decode_record(raw).name
