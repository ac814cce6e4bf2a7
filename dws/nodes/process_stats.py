"""Resource usage of the current process, reported as node counters. Prometheus metrics rely on the keys."""

import errno
import os
import resource
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path


def _resident_bytes() -> int:
    # Importing psutil for this would cost every node a megabyte.
    return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()


class ProcessStats(Mapping[str, int]):
    """A mapping of this process's CPU time, clock, memory and open files, read from the OS on each access. If
    no file descriptor is free for a reading, "open files" reports the limit and other values report 0."""

    def __init__(self) -> None:
        self._read: dict[str, Callable[[], int]] = {
            "cpu ms": lambda: int(1000 * time.process_time()),
            "clock ms": lambda: int(1000 * time.time()),
            "resident bytes": _resident_bytes,
            "open files": lambda: len(os.listdir("/proc/self/fd")),
            "open files at most": lambda: int(resource.getrlimit(resource.RLIMIT_NOFILE)[0]),
        }

    def __getitem__(self, key: str) -> int:
        try:
            return self._read[key]()
        except OSError as error:
            if error.errno != errno.EMFILE:
                raise
            return self._read["open files at most"]() if key == "open files" else 0

    def __iter__(self) -> Iterator[str]:
        return iter(self._read)

    def __len__(self) -> int:
        return len(self._read)
