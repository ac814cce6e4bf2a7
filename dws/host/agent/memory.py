"""Measures the memory of a host for its report."""

from typing import Final

from dws.host.agent.kills import RecentKills
from dws.host.report import MemoryReport
from dws.runtime import cgroups

#: Measuring the memory reads several files, so it is done only this often.
_EVERY_S: Final = 5.0


class MemoryMonitor:
    """Also counts the kernel's kills of processes that the agent does not watch, such as HTTP workers."""

    def __init__(self) -> None:
        self._total = cgroups.out_of_memory_kills()
        self._kills = RecentKills()
        self._pool: cgroups.MemoryPool | None = None
        self._measure_at = 0.0

    def report(self, now: float) -> MemoryReport | None:
        """Return the state of the memory, or None if the system hides it."""
        if (total := cgroups.out_of_memory_kills()) > self._total:
            self._kills.add(now, total - self._total)
            self._total = total
        if now >= self._measure_at:
            self._pool, self._measure_at = cgroups.scarcest_memory(), now + _EVERY_S
        if (pool := self._pool) is None:
            return None
        return MemoryReport(pool.total_bytes, pool.available_bytes, pool.is_cgroup, self._kills.count(now))
