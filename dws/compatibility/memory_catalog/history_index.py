"""The catalog's index of history: the revisions of each page, and which kept versions to purge next.

A page in a bucket without history has no entry here.
"""

from collections import Counter
from collections.abc import Mapping
from heapq import heapify, heappop, heappush
from typing import Final

from dws.balancer.metadata.entries import kept_key
from dws.balancer.metadata.history_index import latest_time
from dws.compatibility.memory_catalog.name_index import NameIndex
from dws.protocol.messages import Revision
from dws.stores.interface import PageChange
from dws.tenancy.history import folder_of

#: A queue is rebuilt when it is this many times as long as the number of its valid entries.
_SLACK: Final = 4
#: (the time from which the history period runs, page name, version)
_Dropped = tuple[float, str, int]


class HistoryIndex:
    def __init__(self) -> None:
        self.current: dict[str, Revision] = {}
        """Page name → the revision of its current version, unless that predates the bucket's history."""
        self.past: dict[str, dict[int, Revision]] = {}
        """Page name → its kept versions and delete markers by version, in the order of `Revision.order`."""
        self.trusted_at = 0.0
        """The latest time in any revision that was recorded while the balancer trusted its clock."""
        self.latest_at = 0.0
        """The latest time in any revision that was added since the last search for future times began."""
        self.listed: Counter[str] = Counter()
        """The number of revisions in `past` that S3 lists, by top-level folder."""
        self.dropped: Counter[str] = Counter()
        """The number of versions whose history period is running, by top-level folder."""
        self._queues: dict[str, list[_Dropped]] = {}
        """Heaps of those versions, by top-level folder. An entry is outdated if its revision has changed."""
        self._order: NameIndex | None = None

    def finish_loading(self) -> None:
        """Sort the revisions that `add` has received in any order."""
        for name, past in self.past.items():
            if len(past) > 1:
                self.sort_past(name)

    def sort_past(self, name: str) -> None:
        """Sort the revisions of one page, after `add` has received an older one."""
        self.past[name] = dict(sorted(self.past[name].items(), key=lambda item: (item[1].order, item[0])))

    def update(self, name: str, change: PageChange) -> None:
        before = self.current.get(name)
        if before is not None and before.version != change.current:
            del self.current[name]
        for version in change.purged:
            self._remove_past(name, version)
        for revision in change.revisions:
            self.add(name, revision)

    def add(self, name: str, revision: Revision) -> None:
        """Add or replace one revision of a page."""
        self.latest_at = max(self.latest_at, latest_time(revision))
        if not revision.is_clock_doubted:
            self.trusted_at = max(self.trusted_at, revision.until or revision.since)
        if revision.is_current:
            self.current[name] = revision
            self._remove_past(name, revision.version)
            return
        past = self.past.get(name)
        if past is None:
            past = self.past[name] = {}
            if self._order is not None:
                self._order.note(name, True)
        before = past.get(revision.version)
        past[revision.version] = revision
        folder = folder_of(name)
        if revision.dropped_at:
            self.dropped[folder] += 1
            heappush(self._queues.setdefault(folder, []), (revision.dropped_at, name, revision.version))
        else:
            self.listed[folder] += 1
        if before is not None:
            self._uncount(folder, before)

    def _remove_past(self, name: str, version: int) -> None:
        past = self.past.get(name)
        if past is None or (revision := past.pop(version, None)) is None:
            return
        if not past:
            del self.past[name]
            if self._order is not None:
                self._order.note(name, False)
        self._uncount(folder_of(name), revision)

    def _uncount(self, folder: str, revision: Revision) -> None:
        if revision.is_listed:
            self.listed[folder] -= 1
            if not self.listed[folder]:
                del self.listed[folder]
            return
        self.dropped[folder] -= 1
        if not self.dropped[folder]:
            del self.dropped[folder], self._queues[folder]
        elif len(self._queues[folder]) > _SLACK * self.dropped[folder]:
            self._queues[folder] = queue = list(dict.fromkeys(filter(self._is_valid, self._queues[folder])))
            heapify(queue)

    def _is_valid(self, entry: _Dropped) -> bool:
        dropped_at, name, version = entry
        revision = self.past[name].get(version) if name in self.past else None
        return revision is not None and revision.dropped_at == dropped_at

    def dropped_before(self, folder: str, at: float, limit: int) -> list[tuple[str, int]]:
        """Return up to `limit` (page, version) pairs whose history period began by the Unix time `at`."""
        queue = self._queues[folder]
        found: dict[_Dropped, None] = {}
        while queue and queue[0][0] <= at and len(found) < limit:
            if self._is_valid(entry := heappop(queue)):
                found[entry] = None
        for entry in found:
            heappush(queue, entry)
        return [(name, version) for _, name, version in found]

    def order_names(self) -> bool:
        """Do one step of sorting the names in `past`. Return True if `names_from` may be called."""
        if self._order is None:
            self._order = NameIndex(self.past, sorted(self.past))
        return self._order.work()

    def names_from(self, prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
        """Return sorted names in `past` that start with `prefix` and follow `after`, and if more follow."""
        assert self._order is not None
        return self._order.names_from(prefix, after, limit)

    def check(self, visible: Mapping[str, int], kept_keys: set[str]) -> None:
        """Assert that the revisions match the catalog's current versions, and its keys of kept versions."""
        assert all(visible.get(name) == it.version and it.is_current for name, it in self.current.items())
        past = [(name, it) for name, revisions in self.past.items() for it in revisions.values()]
        assert {kept_key(name, it.version) for name, it in past if not it.is_marker} == kept_keys
        assert all(not it.is_current and visible.get(name) != it.version for name, it in past)
        for revisions in self.past.values():
            orders = [it.order for it in revisions.values()]
            assert revisions and orders == sorted(orders)
        assert self.listed == Counter(folder_of(name) for name, it in past if it.is_listed)
        dropped = {(it.dropped_at, name, it.version) for name, it in past if it.dropped_at}
        assert self.dropped == Counter(folder_of(name) for _, name, _ in dropped)
        assert dropped <= {entry for queue in self._queues.values() for entry in queue}
        if self._order is not None:
            self._order.check()
