"""Finds pages whose replicas share a failure domain unnecessarily, and queues them to be spread out.

This happens to pages written while only one domain was available, or before servers had a `--place`. Such a
page gets an extra replica in another domain, and one of the close replicas is then deleted as excess. No
progress is stored: the affected pages are recomputed from the catalog periodically.
"""

from typing import Final

from dws.balancer.members.membership import Members
from dws.balancer.replication.copy_queues import QueueItem
from dws.balancer.replication.repair import Repair
from dws.catalog.catalog import Catalog
from dws.catalog.placement_groups import GroupKey
from dws.primitives.plurals import names_text
from dws.protocol.messages import SeparationStatus

#: The interval between scans for pages whose replicas share a failure domain.
_REVIEW_S: Final = 2.0
#: The maximum number of failure domains listed in a message.
_NAMED_MAX: Final = 3


class MisplacedReplicas:
    def __init__(self, catalog: Catalog, members: Members, repair: Repair, now: float) -> None:
        self._catalog = catalog
        self._members = members
        self._repair = repair
        self._queue = repair.too_near
        self._review_at = now

    def tick(self, now: float) -> None:
        if not self._repair.idle:
            self._queue.pending = []
        elif now >= self._review_at:
            self._review_at = now + _REVIEW_S
            # Names that are already listed are used up first, so that they are not listed again.
            listed = {item.key: item for item in self._queue.pending if item.names}
            too_near = self._too_near(self._repair.replicas.counting)
            self._queue.pending = [listed.get(key) or QueueItem(key) for key in too_near]

    def _too_near(self, servers: frozenset[int]) -> list[GroupKey]:
        """Return the groups of pages with enough replicas, but in fewer failure domains than possible."""
        domains, replicas = self._members.domains, self._repair.replicas
        if domains.is_flat:
            return []
        breadth, found = domains.breadth(servers), []
        for key in self._catalog.groups:
            wanted, holders = replicas.wanted(key.copies), replicas.counted(key.holders)
            if len(holders) >= wanted and domains.is_too_near(holders, wanted, breadth):
                found.append(key)
        return found

    def status(self, now: float) -> SeparationStatus:
        """Return the progress of spreading replicas across failure domains."""
        # Dead servers count as possible targets until they are drained or forgotten.
        known = [server for server in self._members.by_id.values() if server.place and not server.draining]
        groups = [self._catalog.groups[key] for key in self._too_near(frozenset(s.number for s in known))]
        left_bytes = sum(group.size_bytes for group in groups)
        meter = self._queue.meter
        # With a low rate limit, a single job is a burst that would overstate the rate.
        bytes_s = min(meter.rates(now)[1], float(self._queue.budget.bytes_s))
        away = {server.place for server in known} - {server.place for server in known if server.counts}
        return SeparationStatus(
            too_near=sum(group.pages for group in groups),
            too_near_bytes=left_bytes,
            copied=meter.pages,
            copied_bytes=meter.size_bytes,
            bytes_s=bytes_s,
            left_s=left_bytes / bytes_s if bytes_s else -1.0,
            text=self._waiting_reason(sorted(away)) if groups and not self._queue.jobs else "",
        )

    def _waiting_reason(self, away: list[str]) -> str:
        if not self._repair.idle:
            return "files with too few copies are repaired first"
        if self._queue.pending:
            return self._queue.why
        return f"no server is alive in {names_text(away, _NAMED_MAX)}" if away else ""
