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

from dws.compatibility.memory_catalog.catalog import SavedCopy

PARTITIONS: Final = 256


class Kind(IntEnum):
    CHANGES = 0
    SNAPSHOT = 1
    SNAPSHOT_END = 2


class Row(Struct, array_like=True, gc=False):
    """An entry of the catalog in a snapshot.

    Attributes:
        rank: The position of the entry's page in the order of the names.
        holder_set: The index of the entry's servers in the snapshot's Summary.
    """

    version: int
    rank: int
    holder_set: int


class HolderSet(Struct, array_like=True):
    """Servers that have rows in common, and the sums of those rows' record hashes by bucket."""

    servers: tuple[int, ...]
    sums: dict[int, int] = {}


class Summary(Struct, array_like=True):
    """What the rows of a snapshot refer to. Without it, they cannot be used."""

    rank_count: int = 0
    holder_sets: list[HolderSet] = []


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
        summary: Set in the last entry of a snapshot.
    """

    kind: Kind
    rows: Rows | None = None
    held: dict[int, list[SavedCopy]] = {}
    released: dict[int, list[tuple[str, int]]] = {}
    change_numbers: dict[int, int] = {}
    summary: Summary | None = None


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


class MapWrite(Struct):
    """An update of a balancer's saved replica map, which is a sequence of encoded entries.

    While the map is rewritten, a new file grows beside the current one, which it replaces when complete.

    Attributes:
        changes: An entry to append to the current file, or b"".
        rewritten: Entries to append to the new file.
        begins: Create the new file first.
        ends: Finally replace the current file with the new one.
    """

    changes: bytes = b""
    rewritten: list[bytes] = []
    begins: bool = False
    ends: bool = False
