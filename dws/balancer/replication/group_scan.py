"""Lists the pages of a placement group in slices, because listing millions at once would block lookups."""

from itertools import islice
from typing import Final

from dws.catalog.catalog import Catalog
from dws.catalog.entries import is_kept, name_in
from dws.catalog.footprint import Footprint, Use
from dws.catalog.placement_groups import GroupKey

#: The most names per slice. Listing them takes a few milliseconds.
SLICE_PAGES: Final = 2_048


class GroupScan:
    """A cursor over a placement group. Pages may join or leave the group during the scan."""

    def __init__(self, catalog: Catalog, key: GroupKey) -> None:
        self._catalog = catalog
        self._key = key
        self._cursor = b""
        self._listed: list[str] = []
        self._has_more = True

    @property
    def is_complete(self) -> bool:
        return not (self._has_more or self._listed)

    def next_slice(self) -> list[str]:
        """Return the next catalog keys, the first one last. The list is empty only after the last slice."""
        if not self._listed:
            self.list_ahead()
        keys, self._listed = self._listed[::-1], []
        return keys

    def list_ahead(self) -> None:
        """List more of the next slice, and have its entries read while the current slice is in use."""
        if not self._has_more or len(self._listed) == SLICE_PAGES:
            return
        remaining = self._catalog.groups.members(self._key, self._cursor)
        members = list(islice(self._catalog.paced(remaining), SLICE_PAGES - len(self._listed)))
        self._has_more = any(remaining)
        if members:
            self._cursor = members[-1].cursor
        self._listed += [member.key for member in members]
        use = Use.ALL if any(is_kept(it.key) for it in members) else Use.CURRENT
        self._catalog.read_ahead(Footprint([(name_in(it.key), it.version) for it in members], use))
