"""Measures the memory of a host for its report."""

from typing import Final

from dws.host.agent.kills import RecentKills
from dws.host.report import MemoryReport
from dws.runtime import cgroups

_EVERY_S: Final = 5.0


class MemoryMonitor:
    """Also counts the kernel's kills of processes that the agent does not watch, such as HTTP workers."""

    def __init__(self) -> None:
        self._total = cgroups.out_of_memory_kills()
        self._kills = RecentKills()
        self._report: MemoryReport | None = None
        self._measure_at = 0.0

    def report(self, now: float) -> MemoryReport | None:
        """Return the state of the memory, or None if the system hides it. It may be five seconds old."""
        if now >= self._measure_at:
            self._report, self._measure_at = self._measure(now), now + _EVERY_S
        return self._report

    def _measure(self, now: float) -> MemoryReport | None:
        if (total := cgroups.out_of_memory_kills()) > self._total:
            self._kills.add(now, total - self._total)
            self._total = total
        if (pool := cgroups.scarcest_memory()) is None:
            return None
        return MemoryReport(pool.total_bytes, pool.available_bytes, pool.is_cgroup, self._kills.count(now))
