"""The balancer's view of one web server's disk.

A record that the server has reported is either a replica of a current or kept version, or a *stray*. The
checksums cover both. They are updated incrementally, so they can be compared with the server's at any time.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import NamedTuple

import msgspec
from msgspec import Struct, field

from dws.catalog.layout import (
    CONFIG_STRAYS,
    POSITION_BYTES,
    STRAYS,
    number_key,
    position_of,
    version_in,
)
from dws.catalog.placement_groups import DiskPlacementGroups, Member
from dws.catalog.tables import Tables, scan
from dws.protocol.limits import MANIFEST_BUCKETS, MANIFEST_MAX_RECORDS
from dws.protocol.messages import Record, encode
from dws.protocol.names import CONFIG_PREFIX, MASK_64, record_hash

#: A page's name and one of its versions.
StoredVersion = tuple[str, int]


class Run(NamedTuple):
    """One opening of the catalog, and its monotonic time. Such times mean nothing in another run."""

    number: int
    began_at: float


class SavedInventory(Struct, array_like=True):
    """The stored counters of an inventory. The keys of its strays begin with `number`."""

    number: int
    sums: list[int] = field(default_factory=lambda: [0] * MANIFEST_BUCKETS)
    count: int = 0
    stray_count: int = 0
    change_number: int = -1
    disowned: list[StoredVersion] = []


class Stray(NamedTuple):
    """A stray. `check` is the number of the catalog check that its deletion waits for. It is 0 if a decision
    removed the version, and None if no check has been requested in this run."""

    copy: StoredVersion
    found_at: float
    position: bytes
    check: int | None


decode_inventory = msgspec.msgpack.Decoder(SavedInventory).decode
_decode_stray = msgspec.msgpack.Decoder(tuple[str, int, float, int | None]).decode


class Strays(Mapping[StoredVersion, float]):
    """The versions on a server that are not valid replicas, each with the time at which that was found.

    They are not in the catalog, have the wrong digest, or are about to be deleted.
    """

    def __init__(self, tables: Tables, saved: SavedInventory, run: Run) -> None:
        self._tables = tables
        self._prefix = STRAYS + number_key(saved.number)
        self._config_prefix = CONFIG_STRAYS + number_key(saved.number)
        self._count = saved.stray_count
        self._run = run

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[StoredVersion]:
        return (stray.copy for stray in self.scan())

    def __getitem__(self, copy: StoredVersion) -> float:
        if not self._count or (raw := self._tables.get(key := self._prefix + position_of(*copy))) is None:
            raise KeyError(copy)
        return self._stray(key, raw).found_at

    def scan(self, start: bytes = b"", end: bytes = b"") -> Iterator[Stray]:
        """Yield the strays from the position `start`, up to `end` if that is given."""
        for key, raw in scan(self._tables, self._prefix, start, end) if self._count else ():
            yield self._stray(key, raw)

    def _stray(self, key: bytes, raw: bytes) -> Stray:
        name, run, found_at, check = _decode_stray(raw)
        if run != self._run.number:
            found_at, check = self._run.began_at, 0 if check == 0 else None
        return Stray((name, version_in(key)), found_at, key[-POSITION_BYTES:], check)

    def set_check(self, stray: Stray, check: int) -> None:
        row = encode((stray.copy[0], self._run.number, stray.found_at, check))
        self._tables.put(self._prefix + stray.position, row)

    def config_names(self) -> Iterator[str]:
        """Yield the names of the strays that are configuration records."""
        return (name.decode() for _, name in scan(self._tables, self._config_prefix))

    def has(self, position: bytes) -> bool:
        return self._count > 0 and self._tables.get(self._prefix + position) is not None

    def add(self, name: str, position: bytes, now: float, check: int | None = None) -> None:
        """Add a version that is not a stray yet."""
        self._count += 1
        self._tables.put(self._prefix + position, encode((name, self._run.number, now, check)))
        if name.startswith(CONFIG_PREFIX):
            self._tables.put(self._config_prefix + position, name.encode())

    def take(self, name: str, position: bytes) -> bool:
        """Remove a stray. Return False if the version was not one."""
        if not self.has(position):
            return False
        self._count -= 1
        self._tables.put(self._prefix + position, None)
        if name.startswith(CONFIG_PREFIX):
            self._tables.put(self._config_prefix + position, None)
        return True


class DiskInventory:
    """The records on one web server: their checksums by hash bucket, their count, and the strays.

    Attributes:
        disowned: The replicas that are about to be deleted. They never count, even if reported again.
        change_number: The last change of the server's store that this view includes, or -1. It only says
            where catching up should begin. The checksums decide whether the view is correct.
        wrong_digests: The pages that were lately reported with another digest than the catalog's.
    """

    def __init__(
        self, server: int, tables: Tables, groups: DiskPlacementGroups, saved: SavedInventory, run: Run
    ) -> None:
        self.number = saved.number
        self.sums = saved.sums
        self.count = saved.count
        self.change_number = saved.change_number
        self.strays = Strays(tables, saved, run)
        self.disowned: set[StoredVersion] = set()
        self.wrong_digests: deque[str] = deque(maxlen=MANIFEST_MAX_RECORDS)
        self._server = server
        self._groups = groups
        # The delete jobs of an earlier run have ended with it.
        for name, version in saved.disowned:
            found = groups.find(version, position := position_of(name, version))
            if found and self.strays.take(name, position):
                groups.move(found[0].number, version, {position: found[1]}, server)

    def to_save(self) -> SavedInventory:
        return SavedInventory(
            self.number, self.sums, self.count, len(self.strays), self.change_number, sorted(self.disowned)
        )

    def hold_all(self, records: Iterable[Record], now: float) -> int:
        """Record that the server stores these records, and return how many of them were new.

        A record does not count as a replica if its digest is wrong or it is about to be deleted.
        """
        known = self.count
        joining: defaultdict[tuple[int, int], dict[bytes, Member]] = defaultdict(dict)
        for record in records:
            name, version = record.name, record.version
            found = self._groups.find(version, position := position_of(name, version))
            if is_wrong := found is not None and not record.digest.startswith(found[1].digest_start):
                self.wrong_digests.append(name)
            if found and (
                self._server in found[0].key.holders or position in joining[found[0].number, version]
            ):
                continue
            if self.strays.has(position):
                continue
            if found is None or is_wrong or (name, version) in self.disowned:
                self.strays.add(name, position, now)
            else:
                joining[found[0].number, version][position] = found[1]
            self._count(position, version, 1)
        for (subgroup, version), members in joining.items():
            if members:
                self._groups.move(subgroup, version, members, self._server)
        return self.count - known

    def release_all(self, copies: Iterable[StoredVersion]) -> int:
        """Record that the server no longer stores these records, and return how many were removed."""
        known = self.count
        for name, version in copies:
            # Most are deleted garbage. A record is never both a stray and a replica.
            if self.strays.take(name, position := position_of(name, version)) or self._take_replica(position):
                self._count(position, version, -1)
        return known - self.count

    def holds(self, name: str, version: int) -> bool:
        found = self._groups.find(version, position := position_of(name, version))
        return (found is not None and self._server in found[0].key.holders) or self.strays.has(position)

    def held_between(self, start: bytes, end: bytes) -> Iterator[StoredVersion]:
        """Yield the versions that the server is known to store, from the position `start` up to `end`."""
        strays = (stray.copy for stray in self.strays.scan(start, end))
        return chain(self._groups.held_between(self._server, start, end), strays)

    def disown(self, name: str, version: int, now: float) -> None:
        """Stop counting a replica of a current or kept version, because it is about to be deleted."""
        was_replica = self._take_replica(position := position_of(name, version))
        assert was_replica
        self.disowned.add((name, version))
        self.strays.add(name, position, now)

    def _take_replica(self, position: bytes) -> bool:
        found = self._groups.find(version_in(position), position)
        if found is None or self._server not in found[0].key.holders:
            return False
        self._groups.move(found[0].number, version_in(position), {position: found[1]}, self._server)
        return True

    def _count(self, position: bytes, version: int, count: int) -> None:
        bucket = position[0]
        self.sums[bucket] = (self.sums[bucket] + count * record_hash(position[-16:], version)) & MASK_64
        self.count += count
