"""The private memory and the disk writes of a cluster's processes, as Linux reports them."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import psutil

#: The role and the id of each process. Several processes may have the same role.
Nodes = Sequence[tuple[str, int]]

_SAMPLE_S: Final = 0.05


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to files since it started."""
    counters = psutil.Process(pid).io_counters()
    # The first counter includes memory-mapped writes, but stays at 0 on tmpfs.
    return int(max(counters.write_bytes, counters.write_chars))


@contextmanager
def peak_private_bytes(nodes: Nodes) -> Iterator[dict[str, int]]:
    """Sample the processes' memory during the block. Yield the peak of each role's largest process.

    Private memory is the resident memory without mapped files, which the kernel can drop at any time.
    """
    processes = [(role, psutil.Process(pid)) for role, pid in nodes]
    peaks = {role: 0 for role, _ in nodes}
    ended = threading.Event()

    def sample() -> None:
        is_last = False
        while not is_last:
            is_last = ended.wait(_SAMPLE_S)
            for role, process in processes:
                # If a node dies, the transfer fails and reports it.
                with suppress(psutil.NoSuchProcess):
                    memory = process.memory_info()
                    peaks[role] = max(peaks[role], memory.rss - memory.shared)

    sampler = threading.Thread(target=sample, name="memory sampler")
    sampler.start()
    try:
        yield peaks
    finally:
        ended.set()
        sampler.join()
