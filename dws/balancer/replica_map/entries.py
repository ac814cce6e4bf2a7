"""The entries of the saved replica map.

Each entry states facts about the web servers' disks at one moment, and later entries override earlier ones.
The catalog alone says which version of a page is visible, so the map need not be in step with it.

A map that was rewritten begins with a snapshot, whose parts alternate with the changes that happened
meanwhile. Only changes follow the snapshot.

The snapshot's rows are partitioned by storage key, which is the order in which the catalog is loaded. The
loader therefore decodes one small partition at a time, which fits in the CPU's caches.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Raw, Struct

from dws.balancer.metadata.catalog import SavedCopy

PARTITIONS: Final = 256


class Kind(IntEnum):
    CHANGES = 0
    SNAPSHOT = 1
    SNAPSHOT_END = 2


class Row(Struct, array_like=True, gc=False):
    """An entry of the catalog in a snapshot. `rank` is its position in the order of the page names."""

    version: int
    record_hash: int
    rank: int
    holders: tuple[int, ...]


class Rows(Struct, array_like=True):
    """Rows of one partition. No catalog key appears twice in a map.

    Attributes:
        encoded: The mapping from catalog key to Row, which has `count` items.
    """

    partition: int
    count: int
    encoded: Raw


def partition_of(storage_key: bytes) -> int:
    return storage_key[0]


class MapEntry(Struct, array_like=True):
    """One entry of the saved replica map. The keys of the mappings are server numbers.

    Attributes:
        rows: Entries of the catalog and their holders, in a snapshot.
        held: Other page versions that each server stores.
        released: The (name, version) pairs that each server has deleted.
        change_numbers: The last change of each server's store that the map includes.
    """

    kind: Kind
    rows: Rows | None = None
    held: dict[int, list[SavedCopy]] = {}
    released: dict[int, list[tuple[str, int]]] = {}
    change_numbers: dict[int, int] = {}


class MapSize(Struct):
    """The number of page versions in the snapshot and in the changes of a saved map."""

    snapshot: int = 0
    changes: int = 0

    def add(self, entry: MapEntry) -> None:
        rows = entry.rows.count if entry.rows else 0
        rows += sum(map(len, entry.held.values())) + sum(map(len, entry.released.values()))
        if entry.kind == Kind.CHANGES:
            self.changes += rows
        else:
            self.snapshot += rows


decode_entry: Final = msgspec.msgpack.Decoder(MapEntry).decode
decode_rows: Final = msgspec.msgpack.Decoder(dict[str, Row]).decode
