"""Lists the pages of a placement group in slices, because listing millions at once would block lookups."""

from typing import Final

from dws.balancer.metadata.placement_groups import GroupKey, PlacementGroups

#: The names per slice. Listing them takes about a millisecond.
SLICE_PAGES: Final = 4_096


class GroupScan:
    """A position in a group of pages, from which pages may leave at any time.

    A group lists its oldest members first, so the pages that were already returned are at its start. Most of
    them soon leave the group, because they get another replica. Only those that stay are passed again.
    """

    def __init__(self, groups: PlacementGroups, key: GroupKey) -> None:
        self._groups = groups
        self._key = key
        self._returned: set[str] = set()
        self.is_complete = False

    def next_slice(self) -> list[str]:
        """Return the next names, oldest member first. The list is empty only if the scan is complete."""
        if self.is_complete:
            return []
        stayed: list[str] = []
        names: list[str] = []
        for name in self._groups.names(self._key):
            # Slices grow with the pages that stay, so that passing those takes linear time in total.
            if len(names) >= SLICE_PAGES and len(names) >= len(stayed):
                self._returned = {*stayed, *names}
                return names
            (stayed if name in self._returned else names).append(name)
        self._returned, self.is_complete = set(), True
        return names
