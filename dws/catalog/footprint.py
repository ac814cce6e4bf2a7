"""The rows that an operation on a page will read. Reading them in advance brings them into the page cache."""

from collections.abc import Iterable
from enum import Flag, auto
from typing import NamedTuple

from dws.catalog import layout
from dws.catalog.entries import decode_entry
from dws.catalog.expiry_index import expiring_key
from dws.catalog.layout import position_of
from dws.catalog.placement_groups import decode_counts, member_key
from dws.catalog.tables import Rows
from dws.stores.interface import Decision


class Use(Flag):
    """The parts of the catalog that an operation needs, beside the location of the version that it names."""

    LOCATION = 0
    CURRENT = auto()
    PAST = auto()
    ALL = CURRENT | PAST


class Footprint(NamedTuple):
    """Pages, each with a version or 0. `inventories` has the numbers of those whose strays are read."""

    pages: list[tuple[str, int]]
    use: Use = Use.ALL
    inventories: tuple[int, ...] = ()

    def read(self, rows: Rows, name: str, version: int) -> None:
        """Read the rows of one of the pages."""
        if Use.CURRENT in self.use and (raw := rows.get(layout.PAGES + name.encode())):
            entry = decode_entry(raw)
            self._read_location(rows, name, entry.version)
            if entry.expires:
                rows.get(expiring_key(name))
            if entry.stored_revision and entry.stored_revision.lock:
                rows.get(layout.CONFIRMATIONS + name.encode())
        if Use.PAST in self.use:
            rank = (rows.get(layout.RANKS + position_of(name, version)) if version > 0 else None) or b""
            for table in (layout.HISTORY, layout.LISTED):
                rows.get(layout.history_prefix(table, name) + rank[:layout.RANK_BYTES])
        if version > 0:
            self._read_location(rows, name, version)

    def _read_location(self, rows: Rows, name: str, version: int) -> None:
        position, counts = position_of(name, version), rows.get(layout.VERSIONS + layout.version_key(version))
        for number in decode_counts(counts) if counts else ():
            rows.get(member_key(number, position))
        for number in self.inventories:
            rows.get(layout.STRAYS + layout.number_key(number) + position)


def decision_footprint(decisions: Iterable[Decision]) -> Footprint:
    """Return the pages that decisions change, with the existing versions that they name."""
    pages: list[tuple[str, int]] = []
    for decision in decisions:
        pages += [(record.name, 0) for record in decision.puts] + [(name, 0) for name in decision.removes]
        for name, change in decision.page_changes():
            versions = {*change.purged, *(revision.version for revision in change.revisions)}
            versions |= {change.retagged[0]} if change.retagged else set()
            pages += [(name, version) for version in versions - {decision.version}]
    return Footprint(pages)
