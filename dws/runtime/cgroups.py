"""The cores and the memory that this process may use, within the limits of its container or systemd unit.

Both cgroup v1 and v2 are read. A limit on any ancestor of the process's cgroup applies too.
"""

import os
import re
from functools import lru_cache
from math import ceil
from pathlib import Path
from typing import Final, NamedTuple

_ROOT: Final = Path("/")
#: The fields of memory.stat that the kernel cannot reclaim, by the file of the limit in cgroup v2 and v1.
_UNRECLAIMABLE: Final = {
    "memory.max": ("anon", "shmem", "sock", "slab_unreclaimable", "kernel_stack", "pagetables"),
    "memory.limit_in_bytes": ("total_rss", "total_shmem"),
}


class MemoryPool(NamedTuple):
    """The memory of the machine or of a cgroup. The page cache and mapped files count as available."""

    total_bytes: int
    available_bytes: int
    is_cgroup: bool


def usable_cores(root: Path = _ROOT) -> int:
    """Return the number of cores that this process may run on, or its CPU quota rounded up if that is less.

    `root` is the directory that contains `proc` and `sys`.
    """
    cores = len(os.sched_getaffinity(0))
    for group in _groups(root, "cpu"):
        quota_and_period = _numbers(group / "cpu.max") or [
            *_numbers(group / "cpu.cfs_quota_us"), *_numbers(group / "cpu.cfs_period_us")
        ]  # fmt: skip
        # Without a quota, the first value is "max" or -1, so only the period remains.
        if len(quota_and_period) == 2:
            cores = min(cores, ceil(quota_and_period[0] / quota_and_period[1]))
    return cores


def usable_memory_bytes(root: Path = _ROOT) -> int:
    """Return the size of the host's memory, or this process's memory limit if that is less."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    # An LXC container cannot see the cgroup that limits it, and only this file of lxcfs shows that limit.
    # Faulty versions of lxcfs report 0.
    if total_kib := _counters(root / "proc/meminfo").get("MemTotal"):
        limits.append(total_kib << 10)
    for group in _groups(root, "memory"):
        limits += _numbers(group / "memory.max") + _numbers(group / "memory.limit_in_bytes")
    return min(limits)


def scarcest_memory(root: Path = _ROOT) -> MemoryPool | None:
    """Return the memory that this process would exhaust first, or None if the system hides the figures."""
    machine_kib = _counters(root / "proc/meminfo")
    if "MemAvailable" not in machine_kib:
        return None
    machine = MemoryPool(machine_kib["MemTotal"] << 10, machine_kib["MemAvailable"] << 10, is_cgroup=False)
    pools = [machine]
    for group in _groups(root, "memory"):
        for file, fields in _UNRECLAIMABLE.items():
            if (limit := _numbers(group / file)) and limit[0] < machine.total_bytes:
                usage = _counters(group / "memory.stat")
                used_bytes = sum(usage.get(field, 0) for field in fields)
                pools.append(MemoryPool(limit[0], max(0, limit[0] - used_bytes), is_cgroup=True))
    return min(pools, key=lambda pool: pool.available_bytes)


def out_of_memory_kills(root: Path = _ROOT) -> int:
    """Return how many processes of this process's cgroup the kernel has killed for lack of memory."""
    return next((kills for kills in map(kills_in, _groups(root, "memory")) if kills is not None), 0)


def kills_in(group: Path) -> int | None:
    """Return the number of out-of-memory kills in a cgroup, or None if the cgroup does not count them."""
    return (_counters(group / "memory.events") or _counters(group / "memory.oom_control")).get("oom_kill")


def _groups(root: Path, controller: str) -> tuple[Path, ...]:
    """Return the directories of this process's cgroup and of its ancestors."""
    return _visible_groups(root, controller, _text(root / "proc/self/cgroup"))


@lru_cache(maxsize=2)
def _visible_groups(root: Path, controller: str, memberships: str) -> tuple[Path, ...]:
    groups: list[Path] = []
    for line in memberships.splitlines():
        _, controllers, name = line.split(":", 2)
        # cgroup v2 has a single hierarchy, which lists no controllers.
        if not controllers or controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / (controller if controllers else "")
            group = Path(name.lstrip("/"))
            groups += (mount / each for each in (group, *group.parents))
    # A container often sees only its own cgroup, mounted at the top.
    return tuple(filter(os.path.isdir, groups))


def _numbers(path: Path) -> list[int]:
    return [int(word) for word in _text(path).split() if word.isdecimal()]


def _counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\w+):? +(\d+)", _text(path), re.MULTILINE)}


def _text(path: Path) -> str:
    """Return the content of a file, or "" if this system does not have it or hides it."""
    try:
        return path.read_text("utf-8", "surrogateescape")
    except OSError:
        return ""
