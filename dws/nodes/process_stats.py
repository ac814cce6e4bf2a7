"""Resource usage of a process and its disk, as node counters. Prometheus metrics rely on the keys."""

import errno
import os
import resource
import shutil
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping
from pathlib import Path
from typing import Final


def _resident_bytes() -> int:
    # Importing psutil for this would cost every node a megabyte.
    return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()


_READERS: Final[dict[str, Callable[[], int]]] = {
    "cpu ms": lambda: int(1000 * time.process_time()),
    "clock ms": lambda: int(1000 * time.time()),
    "resident bytes": _resident_bytes,
    "open files": lambda: len(os.listdir("/proc/self/fd")),
    "open files at most": lambda: int(resource.getrlimit(resource.RLIMIT_NOFILE)[0]),
}


class LiveCounters(Mapping[str, int]):
    """Counters that `read` measures on each access. `items` returns the result of a single measurement."""

    def __init__(self, read: Callable[[], dict[str, int]]) -> None:
        self._read = read

    def items(self) -> ItemsView[str, int]:
        return self._read().items()

    def __getitem__(self, key: str) -> int:
        return self._read()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())


class ProcessStats(LiveCounters):
    """A mapping of this process's CPU time, clock, memory and open files, read from the OS on each access. If
    no file descriptor is free for a reading, "open files" reports the limit and other values report 0."""

    def __init__(self) -> None:
        super().__init__(lambda: {key: self[key] for key in _READERS})

    def __getitem__(self, key: str) -> int:
        try:
            return _READERS[key]()
        except OSError as error:
            if error.errno != errno.EMFILE:
                raise
            return self["open files at most"] if key == "open files" else 0


def disk_stats(directory: Path) -> dict[str, int]:
    """Return the size and the free space of a directory's file system. Both are 0 if it has failed."""
    try:
        size_bytes, _, free_bytes = shutil.disk_usage(directory)
    except OSError:
        size_bytes = free_bytes = 0
    return {"size bytes": size_bytes, "free bytes": free_bytes}
