"""Resource usage of the current process, reported as node counters. Prometheus metrics rely on the keys."""

import errno
import resource
import time
from collections.abc import Callable, Iterator, Mapping

import psutil


class ProcessStats(Mapping[str, int]):
    """A mapping of this process's CPU time, clock, memory and open files, read from the OS on each access. If
    no file descriptor is free for a reading, "open files" reports the limit and other values report 0."""

    def __init__(self) -> None:
        process = psutil.Process()
        self._read: dict[str, Callable[[], int]] = {
            "cpu ms": lambda: int(1000 * time.process_time()),
            "clock ms": lambda: int(1000 * time.time()),
            "resident bytes": lambda: int(process.memory_info().rss),
            "open files": process.num_fds,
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
