"""How a host divides its memory among caches, transfers, apps and backups.

Each process derives its part from the same figure, so the processes need not coordinate. About half of the
memory is left for the programs themselves, the catalog and the kernel.
"""

from functools import cache
from typing import Final

from msgspec import Struct

from dws.protocol.limits import CACHE_BYTES, CACHE_MIN_BYTES, MIB
from dws.runtime.cgroups import usable_memory_bytes


class MemoryBudget(Struct, frozen=True, kw_only=True):
    """The memory that one process may use for each purpose.

    Attributes:
        cache_bytes: Cached content and metadata.
        requests_bytes: The tens of KiB that each transfer holds for as long as it lasts.
        buffers_bytes: Whole chunks, which a transfer holds only while they move quickly.
        apps_bytes: Requests that wait for an app, and responses that wait for their client.
        backup_bytes: The data that a backup has read and not yet stored.
    """

    cache_bytes: int
    requests_bytes: int
    buffers_bytes: int
    apps_bytes: int
    backup_bytes: int


#: Below these sizes, a process cannot do its work.
_LEAST: Final = MemoryBudget(
    cache_bytes=CACHE_MIN_BYTES, requests_bytes=32 * MIB, buffers_bytes=16 * MIB, apps_bytes=16 * MIB,
    backup_bytes=32 * MIB,
)  # fmt: skip
#: Above these sizes, one core cannot put the memory to use.
_MOST: Final = MemoryBudget(
    cache_bytes=CACHE_BYTES, requests_bytes=256 * MIB, buffers_bytes=32 * MIB, apps_bytes=256 * MIB,
    backup_bytes=256 * MIB,
)  # fmt: skip


def budget_for(memory_bytes: int, processes: int = 1) -> MemoryBudget:
    """Return one process's budget on a host with this much memory and this many HTTP processes."""
    each_bytes = memory_bytes // processes
    return MemoryBudget(
        cache_bytes=_within(each_bytes // 8, _LEAST.cache_bytes, _MOST.cache_bytes),
        requests_bytes=_within(each_bytes // 4, _LEAST.requests_bytes, _MOST.requests_bytes),
        buffers_bytes=_within(each_bytes // 16, _LEAST.buffers_bytes, _MOST.buffers_bytes),
        apps_bytes=_within(each_bytes // 16, _LEAST.apps_bytes, _MOST.apps_bytes),
        backup_bytes=_within(memory_bytes // 16, _LEAST.backup_bytes, _MOST.backup_bytes),
    )


@cache
def own_budget(processes: int = 1) -> MemoryBudget:
    """Return this process's budget, from the memory of its machine, container or systemd unit."""
    return budget_for(usable_memory_bytes(), processes)


def _within(size_bytes: int, least_bytes: int, most_bytes: int) -> int:
    return max(least_bytes, min(size_bytes, most_bytes))
