"""What this process uses of the machine, and its clock, as counts beside those of its sockets.

What lives here: readings of the operating system, taken when somebody asks. What
must not: their names in Prometheus (http/metrics.py knows the keys).
"""

import errno
import resource
import time
from collections.abc import Callable, Iterator, Mapping

import psutil


class OwnProcess(Mapping[str, int]):
    """Read anew each time; for `counted_elsewhere` under the name "process".

    Without a file descriptor left to read them by, figures are 0, and as many files open as can be.
    """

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
