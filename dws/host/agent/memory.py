"""Measures the memory of a host for its report."""

from dws.host.agent.kills import RecentKills
from dws.host.report import MemoryReport
from dws.runtime import cgroups


class MemoryMonitor:
    """Also counts the kernel's kills of processes that the agent does not watch, such as HTTP workers."""

    def __init__(self) -> None:
        self._total = cgroups.out_of_memory_kills()
        self._kills = RecentKills()

    def report(self, now: float) -> MemoryReport | None:
        """Return the state of the memory, or None if the system hides it."""
        if (total := cgroups.out_of_memory_kills()) > self._total:
            self._kills.add(now, total - self._total)
            self._total = total
        if (pool := cgroups.scarcest_memory()) is None:
            return None
        return MemoryReport(pool.total_bytes, pool.available_bytes, pool.is_cgroup, self._kills.count(now))
