"""Copies that lie too near each other are moved apart.

What lives here: finding them, and how far it has got. What must not: what is too near (spread.py), the
copying (repair.py), and the drop of the near copy (surplus.py).

They come from a time when only one place took pages, or before servers had their places. Such a page gets one
copy more, far away; then it has one too many, and a near one goes. Nothing is noted down: like what is
missing, it is read off the catalog's groups again and again.
"""

from typing import Final

from dws.balancer.catalog import Catalog
from dws.balancer.groups import GroupKey
from dws.balancer.lanes import Queue
from dws.balancer.membership import Members
from dws.balancer.repair import Repair
from dws.messages import SeparationStatus

#: How often the groups are looked through.
_REVIEW_S: Final = 2.0
#: Places that a text names.
_NAMED_MAX: Final = 3


class Separation:
    def __init__(self, catalog: Catalog, members: Members, repair: Repair, now: float) -> None:
        self._catalog = catalog
        self._members = members
        self._repair = repair
        self._lane = repair.too_near
        self._review_at = now

    def tick(self, now: float) -> None:
        if not self._repair.idle:
            self._lane.queues = []
        elif now >= self._review_at:
            self._review_at = now + _REVIEW_S
            # To list a large group takes its time: what is listed is used up first.
            listed = {queue.key: queue for queue in self._lane.queues if queue.names}
            too_near = self._too_near(self._repair.shortage.counting)
            self._lane.queues = [listed.get(key) or Queue(key) for key in too_near]

    def _too_near(self, servers: frozenset[int]) -> list[GroupKey]:
        """Groups that lack no copy, and could lie farther apart on these servers."""
        spread, shortage = self._members.spread, self._repair.shortage
        if spread.is_flat:
            return []
        breadth, found = spread.breadth(servers), []
        for key in self._catalog.groups:
            wanted, holders = shortage.wanted(key[0]), shortage.counted(key[1])
            if len(holders) >= wanted and spread.is_too_near(holders, wanted, breadth):
                found.append(key)
        return found

    def status(self, now: float) -> SeparationStatus:
        """A place whose servers are dead is lacking until they are back, drained or forgotten."""
        known = [server for server in self._members.by_id.values() if server.place and not server.draining]
        groups = [self._catalog.groups[key] for key in self._too_near(frozenset(s.number for s in known))]
        left_bytes = sum(group.size_bytes for group in groups)
        meter = self._lane.meter
        # At a low bound one order is a burst, which says nothing of the rest.
        bytes_s = min(meter.rates(now)[1], float(self._lane.budget.bytes_s))
        away = {server.place for server in known} - {server.place for server in known if server.counts}
        return SeparationStatus(
            too_near=sum(group.pages for group in groups),
            too_near_bytes=left_bytes,
            copied=meter.pages,
            copied_bytes=meter.size_bytes,
            bytes_s=bytes_s,
            left_s=left_bytes / bytes_s if bytes_s else -1.0,
            text=self._hindrance(sorted(away)) if groups and not self._lane.jobs else "",
        )

    def _hindrance(self, away: list[str]) -> str:
        if not self._repair.idle:
            return "pages with too few copies go first"
        if self._lane.queues:
            return self._lane.why
        more = f" and {len(away) - _NAMED_MAX} more" if len(away) > _NAMED_MAX else ""
        return f"no server is alive in {', '.join(away[:_NAMED_MAX])}{more}" if away else ""
