"""Helpers for tests that change a catalog directly, or that watch its stored rows."""

from collections.abc import Collection

from dws.catalog.catalog import Catalog
from dws.catalog.tables import DamagedCatalog, MemoryRows, Row, Tables, scan
from dws.protocol.messages import Record
from dws.stores.interface import Decision


def show(catalog: Catalog, record: Record, holders: Collection[int], now: float) -> None:
    catalog.apply(Decision(0, bytes(16), record.version, [record], [], 0.0), holders, now)


def hide(catalog: Catalog, name: str, now: float) -> bool:
    """Remove a page, and return True if it existed."""
    return not catalog.apply(Decision(0, bytes(16), 0, [], [name], 0.0), (), now)


def held_by(catalog: Catalog, server: int) -> set[tuple[str, int]]:
    return set(catalog.inventories[server].held_between(b"", b""))


class WatchedRows(MemoryRows):
    """A checkpoint of a catalog. It counts searches and returned rows, and fails on the `damaged` keys."""

    def __init__(self, catalog: Catalog) -> None:
        catalog.flush()
        super().__init__(scan(catalog.tables, b"", end=b"\xff"))
        self.reads = 0
        self.damaged: set[bytes] = set()

    def open(self, now: float = 0.0) -> Catalog:
        return Catalog((), Tables(self), now)

    def get(self, key: bytes) -> bytes | None:
        self.reads += 1
        if key in self.damaged:
            raise DamagedCatalog("the catalog is damaged")
        return super().get(key)

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        self.reads += 1
        return [(key, self.get(key)) for key, _ in super().read(start, end, limit)]
