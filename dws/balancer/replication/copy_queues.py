"""Queues of pages that are waiting to be copied, with rate limiting and throughput measurement."""

from collections import deque
from itertools import islice
from typing import Final

from msgspec import Struct

from dws.catalog.catalog import Catalog
from dws.catalog.entries import is_kept, name_in
from dws.catalog.footprint import Footprint, Use
from dws.catalog.placement_groups import GroupKey

#: The most names per slice. Listing them takes a few milliseconds.
SLICE_PAGES: Final = 2_048

#: Rates are averaged over this many seconds, in one-second steps.
_WINDOW_S: Final = 5
#: The burst size of a rate limit, in seconds at the full rate.
_SAVED_S: Final = 0.25


class GroupScan:
    """A cursor over a placement group. Pages may join or leave the group during the scan.

    It lists the pages in slices, because listing millions at once would block lookups.
    """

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


class QueueItem(Struct):
    """Pages that are stored on the same servers and are waiting to be copied.

    `names` is consumed from the end. None means all such pages, which `scan` lists slice by slice. `to` is
    the target server, or 0 for any server.
    """

    key: GroupKey
    names: list[str] | None = None
    to: int = 0
    scan: GroupScan | None = None

    @property
    def has_unlisted_pages(self) -> bool:
        return self.names is None or (self.scan is not None and not self.scan.is_complete)


class Budget:
    """A token bucket that limits bytes per second. A job may overdraw it, so any page size can proceed."""

    def __init__(self, bytes_s: int, job_bytes: int) -> None:
        self.left_bytes = 0.0
        self.bytes_s = bytes_s
        self._most_bytes = max(job_bytes, bytes_s * _SAVED_S)

    def earn(self, past_s: float) -> None:
        self.left_bytes = min(self._most_bytes, self.left_bytes + self.bytes_s * past_s)


class CopyQueue:
    """The pages that need copying for one reason, such as repair. Several queues may share a budget."""

    def __init__(self, budget: Budget) -> None:
        self.budget = budget
        self.pending: list[QueueItem] = []
        """The groups of pages waiting to be copied, most urgent last. Some may already have been copied."""
        self.meter = Meter()
        self.jobs = 0
        """The number of copy jobs in flight."""
        self.passed = 0
        """How many queue items the next search for a copy job skips, because none of them could start."""
        self.why = ""
        """The reason why the last examined page could not be copied, or ""."""
        self.lacks_space = False
        """True if that reason is a lack of space."""


class Meter:
    """Measures the total pages and bytes copied, and the recent throughput."""

    def __init__(self) -> None:
        self.pages = 0
        self.size_bytes = 0
        self._steps: deque[tuple[float, int, int]] = deque()  # (start of a second, pages, bytes)

    def add(self, pages: int, size_bytes: int, now: float) -> None:
        self.pages += pages
        self.size_bytes += size_bytes
        if self._steps and now < self._steps[-1][0] + 1:
            begin, before, before_bytes = self._steps.pop()
            self._steps.append((begin, before + pages, before_bytes + size_bytes))
        else:
            self._steps.append((now, pages, size_bytes))
        self._forget(now)

    def rates(self, now: float) -> tuple[float, float]:
        """Return the recent (pages per second, bytes per second), or zeros if nothing was copied."""
        self._forget(now)
        if not self._steps:
            return 0.0, 0.0
        # An interval below one second would give a misleading rate.
        past_s = max(1.0, now - self._steps[0][0])
        pages = sum(step[1] for step in self._steps)
        return pages / past_s, sum(step[2] for step in self._steps) / past_s

    def _forget(self, now: float) -> None:
        while self._steps and self._steps[0][0] < now - _WINDOW_S:
            self._steps.popleft()
