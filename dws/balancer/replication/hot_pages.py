"""Gives frequently read (hot) pages extra replicas, up to copies_max, for as long as they stay hot.

Guarantees:
  - At most HOT_MAX pages are hot, and their extra replicas use at most hot_bytes.
  - Replicas do not flap. A page stays hot until its visits have been below half of hot_visits for hot_keep_s,
    and that time doubles whenever it becomes hot again. A hot page never evicts another.

The state is kept in memory only. A restarted balancer asks the servers for their visit counts before it
starts deleting excess replicas, so it keeps those that are in demand.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.balancer.core.events import Ask
from dws.balancer.members.load import LoadTracker
from dws.balancer.members.membership import Members
from dws.balancer.replication.repair import Repair
from dws.balancer.replication.under_replicated import QueueItem
from dws.catalog.catalog import Catalog
from dws.catalog.placement_groups import GroupKey
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import HOT_MAX
from dws.protocol.messages import HotPage, NodeStats

_POLLS_PER_PERIOD: Final = 3
_TIMEOUT_S: Final = 2.0
_REVIEW_S: Final = 1.0
#: A cap on reported visits, so that their sum always fits in a message.
_VISITS_MAX: Final = 1 << 40
#: The fraction of hot_visits that keeps a page hot.
_STAYS_HOT: Final = 0.5
#: The maximum multiple of hot_keep_s for a page that becomes hot again, and how many such pages are tracked.
_LONGER_MAX: Final = 8
_COOLED_MAX: Final = 10 * HOT_MAX


class Demand(Purpose, frozen=True):
    """Identifies a request for a web server's most visited pages, which may get extra replicas."""

    server: int


class _Heat(Struct):
    keep_s: float
    until: float


class HotPageTracker:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        loads: LoadTracker,
        repair: Repair,
        config: Config,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._loads = loads
        self._replicas = repair.replicas
        self._queue = repair.hot
        self._config = config
        self._pages: dict[str, _Heat] = {}
        self._cooled: dict[str, float] = {}  # formerly hot page → its last keep_s
        self._reported: dict[int, dict[str, int]] = {}  # server → page → visits per period
        self._visits: Counter[str] = Counter()  # page → visits on all servers
        self._ask_at = self._review_at = now

    def keeps(self, name: str, key: GroupKey) -> bool:
        """Return True if a page's extra replicas must be kept: it is frequently read and within copies_max.
        """
        return name in self._pages and self._replicas.found(key.holders) <= self._config.copies_max

    def kept(self) -> Counter[GroupKey]:
        """Count the hot pages whose extra replicas must not be deleted, by replica count and set of servers.
        """
        keys = ((name, self._catalog.group_of(name)) for name in self._pages)
        return Counter(key for name, key in keys if key is not None and self.keeps(name, key))

    def status(self) -> list[HotPage]:
        """Return the hot pages, most visited first."""
        pages = [
            HotPage(name, self._visits[name], entry.size, self._replicas.found(entry.holders), self._wanted)
            for name in self._pages
            if (entry := self._catalog.pages.get(name)) is not None
        ]
        return sorted(pages, key=lambda page: -page.visits)

    @property
    def _wanted(self) -> int:
        return min(self._config.copies_max, len(self._replicas.counting))

    def heard(self, number: int, demand: Iterable[tuple[str, int]]) -> None:
        """Replace a server's reported visit counts with its latest report."""
        for name, visits in self._reported.pop(number, {}).items():
            self._visits[name] -= visits
            if not self._visits[name]:
                del self._visits[name]
        if reported := {name: min(visits, _VISITS_MAX) for name, visits in demand}:
            self._reported[number] = reported
            self._visits.update(reported)

    def tick(self, now: float) -> Effects:
        if now < self._review_at:
            return []
        self._review_at = now + _REVIEW_S
        effects = self._ask(now) + self._review(now)
        lacking = [page.name for page in reversed(self.status()) if page.copies < page.wanted]
        self._queue.pending = [QueueItem(key, [n]) for n in lacking if (key := self._catalog.group_of(n))]
        return effects

    def _ask(self, now: float) -> Effects:
        """Request visit counts from the servers whose heartbeats show enough traffic for a hot page."""
        config = self._config
        if now < self._ask_at or config.copies_max == 1:
            return []
        self._ask_at = now + config.period_s / _POLLS_PER_PERIOD
        least = _STAYS_HOT * config.hot_visits / config.copies_max
        effects: Effects = []
        for number, server in self._members.by_number.items():
            if server.live and self._loads.visits(number) >= least:
                effects.append(Ask(number, NodeStats(HOT_MAX), Demand(number), _TIMEOUT_S))
            else:
                self.heard(number, ())
        return effects

    def _review(self, now: float) -> Effects:
        config = self._config
        effects: Effects = []
        bytes_left = config.hot_bytes
        for name, heat in list(self._pages.items()):
            if self._visits[name] >= _STAYS_HOT * config.hot_visits:
                heat.until = now + heat.keep_s
            # The page may have been removed, or replaced by a larger version.
            cost = self._cost_bytes(name)
            if cost is not None and cost <= bytes_left and now < heat.until:
                bytes_left -= cost
            else:
                effects.append(self._cool(name))
        for name, visits in self._visits.most_common(2 * HOT_MAX):
            if visits < config.hot_visits or len(self._pages) == HOT_MAX:
                break
            cost = self._cost_bytes(name)
            if name not in self._pages and cost is not None and cost <= bytes_left:
                bytes_left -= cost
                effects.append(self._heat(name, now))
        return effects

    def _cost_bytes(self, name: str) -> int | None:
        """Return the bytes that a page's extra replicas would use, or None if it cannot have any."""
        entry = self._catalog.pages.get(name)
        if entry is None:
            return None
        further = self._config.copies_max - self._replicas.wanted(entry.copies)
        return further * entry.size if further > 0 else None

    def _heat(self, name: str, now: float) -> Log:
        least_s = self._config.hot_keep_s
        keep_s = min(_LONGER_MAX * least_s, max(least_s, 2 * self._cooled.pop(name, 0.0)))
        self._pages[name] = _Heat(keep_s, now + keep_s)
        return Log("info", f"{name} is hot: {self._visits[name]:,} visits in {self._config.period_s:g} s")

    def _cool(self, name: str) -> Log:
        self._cooled[name] = self._pages.pop(name).keep_s
        if len(self._cooled) > _COOLED_MAX:
            del self._cooled[next(iter(self._cooled))]
        return Log("info", f"{name} is no longer hot")
