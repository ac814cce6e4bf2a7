"""The catalog's history: the kept versions and delete markers of each page, and which to purge next.

A page can have any number of them, so each is a row of its own.
"""

from collections.abc import Iterator
from itertools import islice
from struct import Struct as Layout
from typing import Final

from dws.catalog.current_pages import OUTDATED_ENTRY, name_range
from dws.catalog.entries import Entry, decode_entry, entry_checksum
from dws.catalog.layout import (
    DROPPED,
    HISTORY,
    LISTED,
    NULLS,
    RANK_BYTES,
    RANKS,
    former_id_prefix,
    history_prefix,
    number_key,
    position_of,
    time_key,
    version_in,
)
from dws.catalog.tables import DamagedCatalog, Row, Tables, end_of, scan
from dws.catalog.tenants import DiskTenants
from dws.catalog.totals import Totals
from dws.protocol.extras import former_id_in
from dws.protocol.messages import Revision, encode
from dws.protocol.names import MASK_64
from dws.tenancy.history import folder_of

_RANK: Final = Layout(">QQ")
#: The rows that a search for names reads at once. It skips the other rows of the last name.
_NAME_ROWS: Final = 16


def latest_time(revision: Revision) -> float:
    """Return the latest time at which something happened to a version."""
    own = max(revision.since, revision.until, revision.dropped_at, revision.noticed_at)
    return max(own, revision.page_since or 0.0, revision.earlier[-1].until if revision.earlier else 0.0)


def rank_of(revision: Revision) -> bytes:
    """Return a key that sorts the revisions of a page, newest first."""
    return _RANK.pack(MASK_64 - revision.order, MASK_64 - revision.version)


def _name_in(key: bytes) -> str:
    return key[1 : -RANK_BYTES - 1].decode()


class DiskHistoryIndex:
    def __init__(self, tables: Tables, totals: Totals, tenants: DiskTenants) -> None:
        self._tables = tables
        self._totals = totals
        self._tenants = tenants

    def note_times(self, revision: Revision) -> None:
        """Take account of the times in a new revision, which may also be that of a current version."""
        self._totals.latest_at = max(self._totals.latest_at, latest_time(revision))
        if not revision.is_clock_doubted:
            self._totals.trusted_at = max(self._totals.trusted_at, revision.until or revision.since)

    def add(self, name: str, entry: Entry, position: bytes = b"") -> None:
        """Add a version that the history does not have. Its position is computed unless it is given."""
        self._write(name, entry, position or position_of(name, entry.version), 1)

    def take(self, name: str, version: int) -> Entry | None:
        """Remove a version, and return its entry if the history had it."""
        if (entry := self.get(name, version)) is not None:
            self._write(name, entry, position_of(name, version), -1)
        return entry

    def _write(self, name: str, entry: Entry, position: bytes, count: int) -> None:
        revision, folder = entry.revision, folder_of(name)
        rank, checksum = rank_of(revision), entry_checksum(name, entry)
        key = history_prefix(HISTORY, name) + rank
        rows: list[Row] = [(key, encode(entry)), (RANKS + position, rank + checksum.to_bytes(4))]
        if revision.is_listed:
            rows += [(table + key[1:], b"") for table in ((LISTED, NULLS) if revision.is_null else (LISTED,))]
        else:
            queue = history_prefix(DROPPED, folder)
            rows.append((queue + time_key(revision.dropped_at) + position, name.encode()))
        if former_id := former_id_in(entry.packed_extra, name):
            rows.append((former_id_prefix(name, former_id) + number_key(entry.version), rank))
        for row_key, value in rows:
            self._tables.put(row_key, value if count > 0 else None)
        self._totals.revisions += count
        self._totals.entries_sum += count * checksum
        self._tenants.count_past(folder, key, entry, count)

    def get(self, name: str, version: int) -> Entry | None:
        if not (0 < version <= MASK_64 and self._tenants.has_history(name)):
            return None
        if (row := self._tables.get(RANKS + position_of(name, version))) is None:
            return None
        entry = self._indexed(history_prefix(HISTORY, name) + row[:RANK_BYTES])
        if entry_checksum(name, entry).to_bytes(4) != row[RANK_BYTES:]:
            raise DamagedCatalog(OUTDATED_ENTRY)
        return entry

    def with_former_id(self, name: str, former_id: str) -> Iterator[Entry]:
        """Yield the kept versions of a page that have this former id, in the order of their numbers."""
        if self._tenants.has_history(name):
            for _, rank in scan(self._tables, former_id_prefix(name, former_id)):
                yield self._indexed(history_prefix(HISTORY, name) + rank)

    def _indexed(self, key: bytes) -> Entry:
        if (raw := self._tables.get(key)) is None:
            text = f"a version of {_name_in(key)} is missing from its history"
            raise DamagedCatalog(f"the catalog is damaged: {text}")
        return decode_entry(raw)

    def __contains__(self, name: str) -> bool:
        return any(self.newest_first(name))

    def newest_first(
        self, name: str, table: bytes = HISTORY, after: Revision | None = None
    ) -> Iterator[Entry]:
        """Yield the entries of a page that are in HISTORY, LISTED or NULLS, and are older than `after`."""
        if self._tenants.has_history(name):
            start = rank_of(after) + b"\0" if after else b""
            for key, raw in scan(self._tables, history_prefix(table, name), start):
                yield decode_entry(raw) if table == HISTORY else self._indexed(HISTORY + key[1:])

    def names(self, prefix: str, after: str, table: bytes = HISTORY) -> Iterator[str]:
        """Yield the sorted names in HISTORY or LISTED that start with `prefix` and follow `after`."""
        while True:
            start, end = name_range(prefix, after)
            rows = self._tables.read(table + start, table + end, _NAME_ROWS)
            yield from dict.fromkeys([_name_in(key) for key, _ in rows])
            if len(rows) < _NAME_ROWS:
                return
            after = _name_in(rows[-1][0])

    def scan(self) -> Iterator[tuple[str, Entry]]:
        return ((_name_in(key), decode_entry(raw)) for key, raw in scan(self._tables, HISTORY))

    def dropping_folders(self, after: str) -> Iterator[str]:
        """Yield the top-level folders after `after` that have versions whose history period is running."""
        while rows := self._tables.read(end_of(history_prefix(DROPPED, after)), end_of(DROPPED), 1):
            yield (after := rows[0][0][1:].partition(b"\0")[0].decode())

    def dropped_before(self, folder: str, at: float, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` (page, version) pairs whose history period began by the Unix time `at`."""
        rows = scan(self._tables, history_prefix(DROPPED, folder), end=end_of(time_key(at)))
        return [(name.decode(), version_in(key)) for key, name in islice(rows, limit)]
