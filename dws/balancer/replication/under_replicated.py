"""Finds under-replicated pages and queues them for repair, in order of urgency and at a limited rate.

The set is recomputed from the catalog periodically, so no page is missed however servers come and go. A
replica counts if its server is live, not draining and has not been unhealthy for long. Replicas on a dead
server do not count, but are not replaced until repair_after_s has passed and any pause has ended. Pages with
the fewest live replicas come first, and among them the most visited, as reported by the servers.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec import Struct

from dws.balancer.core.events import Ask
from dws.balancer.members.membership import Members
from dws.catalog.catalog import Catalog
from dws.catalog.entries import is_kept, name_in
from dws.catalog.footprint import Footprint, Use
from dws.catalog.placement_groups import EVERYWHERE, GroupKey
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Purpose
from dws.protocol.messages import JOINING, NodeStats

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


#: The usual interval between scans for under-replicated pages.
_REVIEW_S: Final = 1.0
#: The number of most visited pages requested per server, and the number of such lists that are kept.
_HOT_PAGES: Final = 1000
_HOT_SERVERS: Final = 10
_HOT_TIMEOUT_S: Final = 2.0


class HotPages(Purpose, frozen=True):
    """Identifies a request for a web server's most visited pages, so that they can be repaired first."""

    server: int


class ReplicaCounts:
    """Counts the replicas of all pages, and adds under-replicated pages to the repair queue."""

    def __init__(
        self, catalog: Catalog, members: Members, queue: CopyQueue, everywhere: CopyQueue, config: Config,
        now: float,
    ) -> None:  # fmt: skip
        self._catalog = catalog
        self._members = members
        self._config = config
        self.counting: frozenset[int] = frozenset()
        """The servers whose replicas count toward the replication factor."""
        self._gone: dict[int, float] = {}  # dead or restarting server → when its replicas stopped counting
        self.awaited: frozenset[int] = frozenset()
        """The offline servers whose replicas are not replaced yet, because they may come back soon."""
        self.queued_bytes = 0
        """The size of the pages that the last scan queued for repair."""
        self._queue = queue
        self._everywhere = everywhere
        self._review_at = now
        self._hot: list[str] = []
        self._hot_at = now
        self._waiting_since: float | None = None

    def wanted(self, copies: int) -> int:
        return copies if copies > 0 else self._members.copies

    def _attainable(self) -> int:
        """Return the most replicas that a page needs: one for each server that stays, even if it is down."""
        return max(self._members.copies, sum(not it.draining for it in self._members.by_id.values()))

    def found(self, holders: Iterable[int]) -> int:
        """Count the replicas on `holders`, ignoring servers that are offline, draining or long unhealthy."""
        return sum(number in self.counting for number in holders)

    def counted(self, holders: Iterable[int]) -> list[int]:
        """Return those of the servers that count toward the replication factor."""
        return [number for number in holders if number in self.counting]

    def live(self, holders: Iterable[int]) -> list[int]:
        return [number for number in holders if self._members.by_number[number].live]

    def missing(self) -> Iterator[GroupKey]:
        """Yield the groups of pages that have too few replicas, but at least one on a live server."""
        most = self._attainable()
        for key in self._catalog.groups:
            copies, holders = key
            if self.found(holders) < min(self.wanted(copies), most) and self.live(holders):
                yield key

    def _to_copy(self) -> Iterator[GroupKey]:
        """Yield the page groups to repair now: too few replicas, even if recently lost servers come back."""
        most = self._attainable()
        for key in self.missing():
            copies, holders = key
            if self.found(holders) + len(self.awaited.intersection(holders)) < min(self.wanted(copies), most):
                yield key

    def on_server(self, number: int) -> tuple[int, int]:
        """Return (pages, bytes) that would be under-replicated without this server."""
        pages = size_bytes = 0
        most = self._attainable()
        for (copies, holders), group in self._catalog.groups.items():
            others = [each for each in holders if each != number]
            if number in holders and self.found(others) < min(self.wanted(copies), most):
                pages += group.pages
                size_bytes += group.size_bytes
        return pages, size_bytes

    def settling(self, now: float) -> str:
        """Return the name of a joining web server that repair should wait for, or "". Its page list is still
        being read and may contain the missing replicas. Repair waits for at most `dead_s` seconds."""
        joining = [server for server in self._members.by_number.values() if server.state == JOINING]
        if not joining:
            self._waiting_since = None
            return ""
        if self._waiting_since is None:
            self._waiting_since = now
        return joining[0].name if now - self._waiting_since < self._config.dead_s else ""

    def count(self, now: float) -> None:
        """Recompute which servers count toward the replication factor."""
        before = self.counting
        servers = self._members.by_number.values()
        for server in servers:
            if server.unhealthy:
                server.expire(self._config.dead_s, now)
        self.counting = frozenset(server.number for server in servers if server.counts)
        awaited = self._in_grace_period(before, now)
        if (self.counting, awaited) != (before, self.awaited):
            self.look_again(now)
        self.awaited = awaited

    def _in_grace_period(self, before: frozenset[int], now: float) -> frozenset[int]:
        """Return the offline servers that still have time to come back before their pages are repaired."""
        by_number, by_id = self._members.by_number, self._members.by_id
        for number in before - self.counting:
            if not by_number[number].synced:
                self._gone[number] = now
        for number in [*self._gone]:
            if number in self.counting or by_number[number].id not in by_id:
                del self._gone[number]
        return frozenset(
            number
            for number in self._gone
            if not by_number[number].draining and now < self._awaited_until(number)
        )

    def _awaited_until(self, number: int) -> float:
        grace = self._gone[number] + self._config.repair_after_s
        return max(grace, self._members.by_number[number].paused_until)

    def awaiting(self, now: float) -> str:
        """Return a message that says how long repair will still wait for an offline server, or ""."""
        if not self.awaited:
            return ""
        last = max(self.awaited, key=self._awaited_until)
        left_s = max(0.0, self._awaited_until(last) - now)
        return f"waiting {left_s:.0f} s more for {self._members.by_number[last].name} to come back"

    def look_again(self, now: float) -> None:
        self._review_at = now

    def review(self, now: float) -> Effects:
        """Rebuild the repair queue if a scan is due, and ask servers for their most visited pages."""
        if now < self._review_at:
            return []
        self._review_at = now + _REVIEW_S
        missing = {key: len(self.live(key.holders)) for key in self._to_copy()}
        self.queued_bytes = sum(self._catalog.groups[key].size_bytes for key in missing)
        self._everywhere.pending = list(self._not_everywhere())
        hot = self._hot_of(missing)
        # A scan of a large group continues, so that pages which cannot be copied do not hide the others.
        scanning = {item.key: item for item in self._queue.pending if item.scan and not item.scan.is_complete}
        self._queue.pending = []
        for live in sorted(set(missing.values()), reverse=True):
            level = [key for key, count in missing.items() if count == live]
            self._queue.pending += [scanning.get(key) or QueueItem(key) for key in level]
            self._queue.pending += [QueueItem(key, hot[key]) for key in level if key in hot]
        return self._ask_for_hot(now) if missing else []

    def _not_everywhere(self) -> Iterator[QueueItem]:
        """Yield an item for each group of configuration records or guards, and each server that lacks it."""
        servers = self._members.by_id.values()
        takers = [it.number for it in servers if it.accepts_writes]
        for key in self._catalog.groups:
            if key.copies in EVERYWHERE:
                yield from (QueueItem(key, to=number) for number in takers if number not in key.holders)

    def _hot_of(self, missing: dict[GroupKey, int]) -> dict[GroupKey, list[str]]:
        hot: dict[GroupKey, list[str]] = {}
        for name in self._catalog.paced(reversed(self._hot)) if missing else ():
            key = self._catalog.group_of(name)
            if key is not None and key in missing:
                hot.setdefault(key, []).append(name)
        return {key: names[::-1] for key, names in hot.items()}

    def _ask_for_hot(self, now: float) -> Effects:
        if now < self._hot_at:
            return []
        self._hot_at = now + self._config.period_s
        self._hot = []
        numbers = [server.number for server in self._members.by_number.values() if server.live]
        request = NodeStats(_HOT_PAGES)
        return [Ask(number, request, HotPages(number), _HOT_TIMEOUT_S) for number in numbers]

    def heard_hot(self, pages: Iterable[tuple[str, int, int]], now: float) -> None:
        """Record one server's most visited pages, given as (name, visits, bytes)."""
        visits: Counter[str] = Counter()
        for name, count, _ in pages:
            visits[name] += count
        # Most visited last, because queues are consumed from the end.
        names = [name for name, _ in reversed(visits.most_common(_HOT_PAGES))]
        self._hot = list(dict.fromkeys([*self._hot, *names]))[-_HOT_SERVERS * _HOT_PAGES :]
        if self._queue.pending:
            self.look_again(now)

    def names_of(self, item: QueueItem) -> list[str]:
        """Return the next pages that a queue item has to copy. Callers pop names from the end of the list."""
        if not item.names and item.has_unlisted_pages:
            item.scan = item.scan or GroupScan(self._catalog, item.key)
            item.names = item.scan.next_slice()
        return item.names or []
