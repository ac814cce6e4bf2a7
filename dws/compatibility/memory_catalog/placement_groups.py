"""Placement groups: sets of pages that have the same replica count and are stored on the same servers.

Each group has a slot number, and so has each page while its version is visible. A group's pages form a
circular doubly linked list of slots, headed by the group's own slot (Knuth's circular lists). All lists share
two arrays. Moving a page therefore takes constant time and needs neither a dictionary per group nor an object
per page. Free slots are reused before the arrays grow.
"""

from array import array
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from msgspec import Struct

from dws.balancer.metadata.placement_groups import (
    GroupKey,
)


class PlacementGroup(Struct, dict=True):
    """A set of pages with the same requested replica count, stored on the same servers. `number` is the
    group's unique slot. `pages` and `size_bytes` are totals over its pages."""

    number: int
    copies: int
    holders: tuple[int, ...]
    pages: int = 0
    size_bytes: int = 0

    @cached_property
    def key(self) -> GroupKey:
        return GroupKey(self.copies, self.holders)


class PlacementGroups(Mapping[GroupKey, PlacementGroup]):
    """A mapping from (requested replica count, servers) to the group of pages that are stored that way."""

    def __init__(self) -> None:
        self.numbered: dict[int, PlacementGroup] = {}
        """Group number → placement group. A page's packed metadata refers to its group by this number."""
        self.unheld_changes = 0
        """Grows with every change of a group that no server holds."""
        self._by_key: dict[GroupKey, PlacementGroup] = {}
        # These are indexed by slot. A group's own slot has an empty name.
        self._next = array("I")
        self._previous = array("I")
        self._names: list[str] = []
        self._free = array("I")

    def __getitem__(self, key: GroupKey) -> PlacementGroup:
        return self._by_key[key]

    def __iter__(self) -> Iterator[GroupKey]:
        return iter(self._by_key)

    def __len__(self) -> int:
        return len(self._by_key)

    def of(self, copies: int, holders: tuple[int, ...]) -> PlacementGroup:
        """Get or create the group of pages with this replica count and these servers. Empty groups are
        deleted."""
        key: Any = copies, holders  # equal to the GroupKey, and cheaper to build for every page
        group = self._by_key.get(key)
        if group is None:
            slot = self._take_slot("")
            self._next[slot] = self._previous[slot] = slot
            group = PlacementGroup(slot, copies, holders)
            self._by_key[group.key] = self.numbered[slot] = group
        return group

    def add(self, name: str, size: int, group: PlacementGroup) -> int:
        """Add a new page to a group of pages on the same servers, and return the page's array index."""
        slot, ring = self._take_slot(name), group.number
        last = self._previous[ring]
        self._next[last] = self._previous[ring] = slot
        self._next[slot], self._previous[slot] = ring, last
        self.unheld_changes += not group.holders
        group.pages += 1
        group.size_bytes += size
        return slot

    def extend(self, names: Sequence[str], size_bytes: int, group: PlacementGroup) -> range:
        """Add one or more new pages to a group, and return their slots. Free slots are not reused."""
        slots = range(len(self._names), len(self._names) + len(names))
        ring = group.number
        last = self._previous[ring]
        self._names += names
        self._next.extend((*slots[1:], ring))
        self._previous.extend((last, *slots[:-1]))
        self._next[last], self._previous[ring] = slots[0], slots[-1]
        self.unheld_changes += not group.holders
        group.pages += len(names)
        group.size_bytes += size_bytes
        return slots

    def remove(self, slot: int, size: int, group: PlacementGroup) -> str:
        """Remove the page in `slot` from its group of pages on the same servers, and return its name."""
        before, after = self._previous[slot], self._next[slot]
        self._next[before], self._previous[after] = after, before
        name, self._names[slot] = self._names[slot], ""
        self._free.append(slot)
        self.unheld_changes += not group.holders
        group.pages -= 1
        group.size_bytes -= size
        self._end_if_empty(group)
        return name

    def rename(self, slot: int, name: str, group: PlacementGroup) -> str:
        """Give the page in `slot` another name, and return the one that it had."""
        before, self._names[slot] = self._names[slot], name
        self.unheld_changes += not group.holders
        return before

    def move(self, slots: Sequence[int], size_bytes: int, old: PlacementGroup, new: PlacementGroup) -> None:
        """Move the pages in `slots`, whose total size is `size_bytes`, from group `old` to group `new`."""
        assert slots and old is not new
        after, before, ring = self._next, self._previous, new.number
        last = before[ring]
        for slot in slots:
            left, right = before[slot], after[slot]
            after[left] = right
            before[right] = left
            after[last] = slot
            before[slot] = last
            last = slot
        after[last] = ring
        before[ring] = last
        self.unheld_changes += not (old.holders and new.holders)
        new.pages += len(slots)
        new.size_bytes += size_bytes
        old.pages -= len(slots)
        old.size_bytes -= size_bytes
        self._end_if_empty(old)

    def names(self, key: GroupKey) -> Iterator[str]:
        """Yield a group's page names, oldest member first. No page may move during the iteration."""
        group = self._by_key.get(key)
        if group is None:
            return
        slot = group.number
        for _ in range(group.pages):
            slot = self._next[slot]
            yield self._names[slot]
        assert self._next[slot] == group.number, "pages moved during iteration"

    def _end_if_empty(self, group: PlacementGroup) -> None:
        if group.pages == 0:
            del self._by_key[group.key], self.numbered[group.number]
            self._free.append(group.number)

    def _take_slot(self, name: str) -> int:
        if self._free:
            slot = self._free.pop()
            self._names[slot] = name
            return slot
        self._names.append(name)
        self._next.append(0)
        self._previous.append(0)
        return len(self._names) - 1

    def check(self) -> None:
        """Assert that the groups' linked lists are intact and that each array slot is free or used once."""
        slots = list(self._free)
        for key, group in self._by_key.items():
            assert group.pages > 0 and key == group.key and self.numbered[group.number] is group
            slots.append(group.number)
            slot = group.number
            for _ in range(group.pages):
                assert self._previous[self._next[slot]] == slot
                slot = self._next[slot]
                slots.append(slot)
            assert self._next[slot] == group.number and self._previous[group.number] == slot
        assert len(self.numbered) == len(self._by_key)
        assert sorted(slots) == list(range(len(self._names)))
        assert len(self._names) == len(self._next) == len(self._previous)
