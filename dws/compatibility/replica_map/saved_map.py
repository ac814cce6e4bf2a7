"""A simulated balancer's saved replica map, which may be old, torn, wrong or missing at a start."""

from collections import deque
from collections.abc import Iterable
from random import Random
from typing import Final

from msgspec import Raw

from dws.compatibility.memory_catalog.catalog import Catalog
from dws.compatibility.replica_map.entries import decode_entry, decode_rows
from dws.compatibility.replica_map.loading import load_catalog
from dws.compatibility.replica_map.saving import MapSaver, SaveSettings
from dws.protocol.messages import encode
from dws.stores.interface import CatalogEntry, CatalogHead

#: These limits are so low that the map is rewritten every few seconds, in many steps.
_PACE: Final = SaveSettings(step_pages=3, rewrite_min=10, retry_s=1.0)
_DAMAGES: Final = ("", "", "old", "torn", "wrong", "missing")
_FAILED_WRITES_SHARE: Final = 0.01
_OLD_MAPS: Final = 4
#: What a wrong map adds to a server's number.
_SHIFTS: Final = (-1, 0, 0, 1)


class SavedMap:
    """The file of the saved replica map, and the production logic that writes it."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._entries: list[bytes] = []
        self._rewritten: list[bytes] = []
        self._replaced: deque[list[bytes]] = deque([[]], maxlen=_OLD_MAPS)
        self._saver: MapSaver | None = None

    def load(self, head: CatalogHead, records: Iterable[CatalogEntry], now: float) -> Catalog:
        catalog, size = load_catalog(head, records, self._entries, now)
        self._saver = MapSaver(catalog, size, _PACE, now)
        return catalog

    def remove(self) -> None:
        self._entries, self._saver = [], None

    def poll(self, now: float) -> None:
        """Perform the next write, if one is due."""
        if self._saver is None or (write := self._saver.poll(now)) is None:
            return
        if self._rng.random() < _FAILED_WRITES_SHARE:
            self._saver.failed(now)
            return
        if write.changes:
            self._entries.append(write.changes)
        if write.begins:
            self._rewritten = []
        self._rewritten += write.rewritten
        if write.ends:
            self._replaced.append(self._entries)
            self._entries = self._rewritten
        self._saver.written()

    def damage(self) -> str:
        """Damage the map at random, or leave it intact. Return a word for the damage, or ""."""
        rng = self._rng
        damage = rng.choice(_DAMAGES) if self._entries else ""
        match damage:
            case "old":
                self._entries = list(rng.choice(self._replaced))
            case "torn":
                del self._entries[rng.randrange(len(self._entries)) :]
            case "wrong":
                self._entries = [self._falsified(entry) for entry in self._entries]
            case "missing":
                self._entries = []
        return damage

    def _falsified(self, encoded: bytes) -> bytes:
        """Return an entry that may have wrong ranks, servers and change numbers, and may lack deletions."""
        entry, rng = decode_entry(encoded), self._rng
        if entry.rows is not None:
            rows = decode_rows(entry.rows.encoded)
            for row in rows.values():
                row.rank = rng.choice((row.rank, rng.randint(0, row.rank)))
            entry.rows.encoded = Raw(encode(rows))
        for each in entry.summary.holder_sets if entry.summary else ():
            each.servers = tuple(number + rng.choice(_SHIFTS) for number in each.servers)
        entry.held = {number + rng.choice(_SHIFTS): each for number, each in entry.held.items()}
        entry.released = {number: each for number, each in entry.released.items() if rng.random() < 0.5}
        for number in entry.change_numbers:
            entry.change_numbers[number] += rng.randint(-3, 3)
        return encode(entry)
