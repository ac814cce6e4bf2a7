"""Placement groups: sets of page versions that have the same replica count and are on the same servers.

The groups are in memory, and their members are in a table. The members of one upload are neighbours there, in
the order of the web servers' page lists. Comparing or repairing a server therefore reads and writes the table
in sequence, whatever the names are.

A group consists of numbered *subgroups*. Forgetting a server moves whole subgroups, and rewrites no member.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from dws.access.guard_files import controls_access
from dws.access.losses import is_bookkeeping
from dws.access.site_rules import FILE_MAX_BYTES
from dws.catalog.entries import Entry, kept_key
from dws.catalog.layout import (
    MEMBERS,
    SUBGROUPS,
    VERSIONS,
    number_key,
    position_of,
    version_in,
    version_key,
)
from dws.catalog.tables import DamagedCatalog, Tables, scan
from dws.catalog.totals import CounterRows, Totals
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import encode
from dws.protocol.names import CONFIG_PREFIX, UNLISTED_PREFIXES
from dws.protocol.releases import METADATA_TYPE

#: The replica counts of configuration records, and of pages that protect others. The cluster default is
#: enough, but every server gets a copy, so that a rebuild from any server finds them.
CONFIG_COPIES: Final = -1
GUARD_COPIES: Final = -2
#: Audit entries and ACME state go to every server too, because nobody can upload a lost one again.
LOG_COPIES: Final = -3
EVERYWHERE: Final = (CONFIG_COPIES, GUARD_COPIES, LOG_COPIES)
#: This much of a digest is enough to notice that a server has other content.
_DIGEST_START_BYTES: Final = 8


class GroupKey(NamedTuple):
    copies: int  # the requested replica count, 0 for the cluster default, or one of EVERYWHERE
    holders: tuple[int, ...]  # server numbers, ascending


class MemberKind(IntEnum):
    """How a version counts if it is lost: as a page, a kept version or an internal record."""

    PAGE = 0
    KEPT = 1
    RECORD = 2


class Member(Struct, array_like=True, gc=False):
    name: str
    size: int
    digest_start: bytes


class Subgroup(Struct, array_like=True, gc=False):
    """Some members of a group, all of one kind. Their keys begin with `number`."""

    number: int
    key: GroupKey
    kind: MemberKind
    pages: int = 0
    size_bytes: int = 0


class PlacementGroup(Struct):
    """The subgroups that have one GroupKey, and the totals over their members."""

    pages: int = 0
    size_bytes: int = 0
    subgroups: list[Subgroup] = []


class ListedMember(NamedTuple):
    """A member of a group, with its catalog key. A listing can continue after its `cursor`."""

    key: str
    version: int
    size: int
    cursor: bytes


decode_counts: Final = msgspec.msgpack.Decoder(dict[int, int]).decode
_group_key = lru_cache(GroupKey)
_decode_member = msgspec.msgpack.Decoder(Member).decode
_decode_subgroup = msgspec.msgpack.Decoder(Subgroup).decode


def member_key(subgroup: int, position: bytes = b"") -> bytes:
    return MEMBERS + subgroup.to_bytes(8) + position


def _copies_of(name: str, entry: Entry) -> int:
    """Return the replica count of a page's placement group."""
    if entry.copies or ("/_" not in name and "/netlify.toml" not in name):
        return entry.copies
    if name.startswith(CONFIG_PREFIX):
        return CONFIG_COPIES
    if name.startswith(UNLISTED_PREFIXES) and entry.size <= INLINE_MAX_BYTES:
        return LOG_COPIES
    controls_site = entry.content_type == METADATA_TYPE or controls_access(name)
    return GUARD_COPIES if controls_site and entry.size <= FILE_MAX_BYTES else 0


class DiskPlacementGroups(Mapping[GroupKey, PlacementGroup]):
    """A mapping from (requested replica count, servers) to the group of versions that are stored that way."""

    def __init__(self, tables: Tables, totals: Totals) -> None:
        self._tables = tables
        self._totals = totals
        self._by_key: dict[GroupKey, PlacementGroup] = {}
        self._subgroups: dict[int, Subgroup] = {}
        self._by_server: defaultdict[int, set[int]] = defaultdict(set)
        """Server number → the numbers of the subgroups that it stores."""
        self._edited: set[int] = set()
        self._versions: CounterRows[int, dict[int, int]] = CounterRows(
            tables, lambda version: VERSIONS + version_key(version), decode_counts, dict
        )
        for _, raw in scan(tables, SUBGROUPS):
            self._attach(_decode_subgroup(raw))

    def __getitem__(self, key: GroupKey) -> PlacementGroup:
        return self._by_key[key]

    def __iter__(self) -> Iterator[GroupKey]:
        return iter(self._by_key)

    def __len__(self) -> int:
        return len(self._by_key)

    def subgroup_of(self, name: str, version: int) -> Subgroup:
        """Return the subgroup of a version that is in the catalog."""
        numbers = self._versions[version]
        # The pages of an upload usually stay together, and then no member has to be read.
        if len(numbers) == 1:
            (number,) = numbers
            return self._subgroups[number]
        if (found := self.find(version, position_of(name, version))) is None:
            raise DamagedCatalog(f"the catalog is damaged: {name} is in no placement group")
        return found[0]

    def find(self, version: int, position: bytes) -> tuple[Subgroup, Member] | None:
        """Return a version's subgroup and member, or None if the version is neither current nor kept."""
        for number in self._versions[version]:
            if (raw := self._tables.get(member_key(number, position))) is not None:
                return self._subgroups[number], _decode_member(raw)
        return None

    def is_lost(self, name: str, version: int) -> bool:
        """Return True if a version is current or kept, but no server has it."""
        if all(self._subgroups[number].key.holders for number in self._versions[version]):
            return False
        found = self.find(version, position_of(name, version))
        return found is not None and not found[0].key.holders

    def add(
        self, name: str, entry: Entry, position: bytes, holders: tuple[int, ...], *, is_kept: bool
    ) -> None:
        kind = MemberKind.KEPT if is_kept else MemberKind.PAGE
        if not is_kept and "/_" in name and is_bookkeeping(name, entry.size):
            kind = MemberKind.RECORD
        member = Member(name, entry.size, entry.digest[:_DIGEST_START_BYTES])
        subgroup = self._subgroup(_group_key(_copies_of(name, entry), holders), kind)
        self._tables.put(member_key(subgroup.number, position), encode(member))
        self._count(subgroup, entry.version, entry.size, 1)

    def remove(self, name: str, entry: Entry, position: bytes) -> tuple[int, ...]:
        """Remove a version from its group, and return the servers that store it."""
        subgroup = self.subgroup_of(name, entry.version)
        self._tables.put(member_key(subgroup.number, position), None)
        self._count(subgroup, entry.version, -entry.size, -1)
        return subgroup.key.holders

    def move(self, number: int, version: int, members: Mapping[bytes, Member], server: int) -> None:
        """Add a server to the holders of some members of a subgroup, or remove it if it is among them.

        The members are given by position, and all have the same version.
        """
        old = self._subgroups[number]
        new = self._subgroup(
            _group_key(old.key.copies, tuple(sorted({*old.key.holders} ^ {server}))), old.kind
        )
        old_prefix, new_prefix, size_bytes = member_key(old.number), member_key(new.number), 0
        for position, member in members.items():
            self._tables.put(old_prefix + position, None)
            self._tables.put(new_prefix + position, encode(member))
            size_bytes += member.size
        self._count(new, version, size_bytes, len(members))
        self._count(old, version, -size_bytes, -len(members))

    def _subgroup(self, key: GroupKey, kind: MemberKind) -> Subgroup:
        """Get or create a subgroup, to which the caller must add a member."""
        for subgroup in group.subgroups if (group := self._by_key.get(key)) else ():
            if subgroup.kind is kind:
                return subgroup
        self._attach(subgroup := Subgroup(self._totals.next_number(), key, kind))
        return subgroup

    def _count(self, subgroup: Subgroup, version: int, size_bytes: int, pages: int) -> None:
        """Update the totals, and delete what has become empty."""
        group, number, counts = self._by_key[subgroup.key], subgroup.number, self._versions.edit(version)
        group.pages += pages
        group.size_bytes += size_bytes
        subgroup.pages += pages
        subgroup.size_bytes += size_bytes
        self._edited.add(number)
        counts[number] = counts.get(number, 0) + pages
        if not counts[number]:
            del counts[number]
        if not subgroup.pages:
            group.subgroups.remove(self._subgroups.pop(number))
            for server in subgroup.key.holders:
                self._by_server[server].remove(number)
        if not group.pages:
            del self._by_key[subgroup.key]

    def _attach(self, subgroup: Subgroup) -> None:
        self._subgroups[subgroup.number] = subgroup
        for server in subgroup.key.holders:
            self._by_server[server].add(subgroup.number)
        group = self._by_key.setdefault(subgroup.key, PlacementGroup())
        group.subgroups.append(subgroup)
        group.pages += subgroup.pages
        group.size_bytes += subgroup.size_bytes

    def forget(self, server: int) -> None:
        """Remove a server from all groups."""
        self._by_server.pop(server, None)
        for key in [key for key in self._by_key if server in key.holders]:
            for subgroup in self._by_key.pop(key).subgroups:
                subgroup.key = GroupKey(key.copies, tuple(it for it in key.holders if it != server))
                self._attach(subgroup)
                self._edited.add(subgroup.number)

    def members(self, key: GroupKey, after: bytes = b"") -> Iterator[ListedMember]:
        """Yield the members of a group that follow the cursor `after`."""
        for subgroup in sorted(self._by_key.get(key, PlacementGroup()).subgroups, key=lambda it: it.number):
            if (prefix := member_key(subgroup.number)) > after:
                yield from self.members_of(subgroup)
            elif after.startswith(prefix):
                yield from self.members_of(subgroup, after.removeprefix(prefix) + b"\0")

    def members_of(self, subgroup: Subgroup, start: bytes = b"") -> Iterator[ListedMember]:
        for cursor, raw in scan(self._tables, member_key(subgroup.number), start):
            member, version = _decode_member(raw), version_in(cursor)
            key = kept_key(member.name, version) if subgroup.kind is MemberKind.KEPT else member.name
            yield ListedMember(key, version, member.size, cursor)

    def held_between(self, server: int, start: bytes, end: bytes) -> Iterator[tuple[str, int]]:
        """Yield the name and version of each replica on a server, from the position `start` up to `end`."""
        for number in sorted(self._by_server[server]):
            for key, raw in scan(self._tables, member_key(number), start, end):
                yield _decode_member(raw).name, version_in(key)

    def flush(self) -> None:
        """Put the counters into the tables."""
        self._versions.flush()
        for number in self._edited:
            subgroup = self._subgroups.get(number)
            self._tables.put(SUBGROUPS + number_key(number), encode(subgroup) if subgroup else None)
        self._edited.clear()
