"""Finds pages whose replicas share a failure domain unnecessarily, and queues them to be spread out.

This happens to pages written while only one domain was available, or before servers had places. Such a page
gets an extra replica in another domain, and one of the close replicas is then deleted as excess. No progress
is stored: the affected pages are recomputed from the placement groups periodically.
"""

from typing import Final

from dws.balancer.catalog import Catalog
from dws.balancer.groups import GroupKey
from dws.balancer.lanes import Queue
from dws.balancer.membership import Members
from dws.balancer.repair import Repair
from dws.messages import SeparationStatus

#: The interval between scans of the placement groups.
_REVIEW_S: Final = 2.0
#: The maximum number of places listed in a message.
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
            # Listing a large group is slow, so names that are already listed are used up first.
            listed = {queue.key: queue for queue in self._lane.queues if queue.names}
            too_near = self._too_near(self._repair.shortage.counting)
            self._lane.queues = [listed.get(key) or Queue(key) for key in too_near]

    def _too_near(self, servers: frozenset[int]) -> list[GroupKey]:
        """Return the fully replicated groups that could span more failure domains on these servers."""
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
        """Return the progress. Dead servers count as possible targets until they are drained or forgotten."""
        known = [server for server in self._members.by_id.values() if server.place and not server.draining]
        groups = [self._catalog.groups[key] for key in self._too_near(frozenset(s.number for s in known))]
        left_bytes = sum(group.size_bytes for group in groups)
        meter = self._lane.meter
        # With a low rate limit, a single job is a burst that would overstate the rate.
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
            return "pages with too few copies are repaired first"
        if self._lane.queues:
            return self._lane.why
        more = f" and {len(away) - _NAMED_MAX} more" if len(away) > _NAMED_MAX else ""
        return f"no server is alive in {', '.join(away[:_NAMED_MAX])}{more}" if away else ""
