"""A simulated balancer's checkpoints. At a start, their locations may be old, wrong or missing."""

from collections.abc import Collection
from random import Random
from typing import Final

from dws.catalog.catalog import Catalog, Checkpoint
from dws.catalog.entries import name_in
from dws.catalog.tables import DamagedCatalog, MemoryRows, Row, Tables
from dws.sim.environment.disks import CatalogDisk

_DAMAGES: Final = ("", "", "wrong", "missing")
#: In each tick, a checkpoint advances with this probability: it begins, is written, or is known to be.
_STEP_SHARE: Final = 0.3
#: The share of its questions to which a scan is told that the disk has been too slow.
_SLOW_SHARE: Final = 0.1


class DamagedRows(MemoryRows):
    """A copy of `snapshot` in which some rows fail their checksums, and others have silently vanished."""

    def __init__(self, snapshot: MemoryRows, failing: Collection[bytes], vanished: Collection[bytes]) -> None:
        super().__init__(row for row in snapshot.values.items() if row[0] not in vanished)
        self.snapshot = snapshot
        self._failing = failing

    def get(self, key: bytes) -> bytes | None:
        if key in self._failing:
            raise DamagedCatalog("a record of the catalog has failed its checksum")
        return super().get(key)

    def read(self, start: bytes, end: bytes, limit: int) -> list[Row]:
        return [row for row in super().read(start, end, limit) if self.get(row[0]) is not None]


class SavedTables:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._open: tuple[Catalog, CatalogDisk] | None = None
        self._unwritten: Checkpoint | None = None

    def open(self, disk: CatalogDisk, now: float) -> Catalog:
        """Return the catalog of the disk's last checkpoint, with the decisions since."""
        if not disk.rows.values:
            first = Catalog(disk.load(), Tables(disk.rows))
            first.totals.decision = disk.decision
            disk.rows.write(first.checkpoint().changes)
        catalog = Catalog((), Tables(disk.rows), now)
        catalog.catch_up(disk.decisions, {server.number for server in disk.servers})
        catalog.is_slow = lambda: self._rng.random() < _SLOW_SHARE
        self._open, self._unwritten = (catalog, disk), None
        return catalog

    def close(self) -> None:
        self._open = None

    def poll(self) -> None:
        if self._open is None or self._rng.random() >= _STEP_SHARE:
            return
        catalog, disk = self._open
        if self._unwritten is not None:
            if self._unwritten.decision <= disk.decision and not disk.full:
                disk.rows.write(self._unwritten.changes)
                self._unwritten = None
        elif catalog.tables.is_frozen:
            catalog.tables.written()
        elif catalog.tables.changes:
            self._unwritten = catalog.checkpoint()

    def damage(self, catalog: Catalog, now: float) -> str:
        """Falsify the locations at random, or leave them intact. Return a word for the damage, or ""."""
        rng = self._rng
        damage = rng.choice(_DAMAGES) if catalog.inventories else ""
        for server, inventory in list(catalog.inventories.items()):
            if damage == "missing":
                catalog.forget(server)
            elif damage == "wrong":
                records = [entry.record(name_in(key)) for key, entry in catalog.pages.items()]
                copies = [*inventory.strays, *((it.name, it.version) for it in records)]
                inventory.release_all([copy for copy in copies if rng.random() < 0.3])
                inventory.hold_all([record for record in records if rng.random() < 0.3], now)
                inventory.change_number = max(-1, inventory.change_number + rng.randint(-3, 3))
        return damage
