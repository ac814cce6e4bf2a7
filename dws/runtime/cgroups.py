"""The cores and the memory that this process may use, within the limits of its container or systemd unit.

Both cgroup v1 and v2 are read. A limit on any ancestor of the process's cgroup applies too.
"""

import os
from collections.abc import Iterator
from math import ceil
from pathlib import Path
from typing import Final

_ROOT: Final = Path("/")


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
    for group in _groups(root, "memory"):
        limits += _numbers(group / "memory.max") + _numbers(group / "memory.limit_in_bytes")
    return min(limits)


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors. Some of them may not exist,
    because a container often sees its own cgroup mounted at the top."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        # cgroup v2 has a single hierarchy, which lists no controllers.
        if not controllers or controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / (controller if controllers else "")
            group = Path(name.lstrip("/"))
            yield from (mount / each for each in (group, *group.parents))


def _numbers(path: Path) -> list[int]:
    return [int(word) for word in _text(path).split() if word.isdecimal()]


def _text(path: Path) -> str:
    """Return the content of a file, or "" if this system does not have it or hides it."""
    try:
        return path.read_text("utf-8", "surrogateescape")
    except OSError:
        return ""
