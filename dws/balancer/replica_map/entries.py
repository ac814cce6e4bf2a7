"""The entries of the saved replica map.

Each entry states facts about the web servers' disks at one moment, and later entries override earlier ones.
The catalog alone says which version of a page is visible, so the map need not be in step with it.

A map that was rewritten begins with a snapshot, whose parts alternate with the changes that happened
meanwhile. Only changes follow the snapshot.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from dws.balancer.metadata.catalog import SavedCopy


class Kind(IntEnum):
    CHANGES = 0
    SNAPSHOT = 1
    SNAPSHOT_END = 2


class Replicas(Struct, array_like=True):
    """Catalog entries of one placement group, in columns. `hashes` are those of `names.record_hash`."""

    copies: int
    holders: tuple[int, ...]
    keys: list[str] = []
    versions: list[int] = []
    hashes: list[int] = []


class MapEntry(Struct, array_like=True):
    """One entry of the saved replica map. The keys of the mappings are server numbers.

    Attributes:
        replicas: The next entries of the catalog, in a snapshot. No key appears twice in a map.
        held: Other page versions that each server stores.
        released: The (name, version) pairs that each server has deleted.
        change_numbers: The last change of each server's store that the map includes.
    """

    kind: Kind
    replicas: list[Replicas] = []
    held: dict[int, list[SavedCopy]] = {}
    released: dict[int, list[tuple[str, int]]] = {}
    change_numbers: dict[int, int] = {}


class MapSize(Struct):
    """The number of page versions in the snapshot and in the changes of a saved map."""

    snapshot: int = 0
    changes: int = 0

    def add(self, entry: MapEntry) -> None:
        rows = sum(len(each.keys) for each in entry.replicas)
        rows += sum(map(len, entry.held.values())) + sum(map(len, entry.released.values()))
        if entry.kind == Kind.CHANGES:
            self.changes += rows
        else:
            self.snapshot += rows


decode_entry: Final = msgspec.msgpack.Decoder(MapEntry).decode
