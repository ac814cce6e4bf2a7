"""The private memory and the disk writes of a cluster's processes, as Linux reports them."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import psutil

#: The role and the id of each process. Several processes may have the same role.
Nodes = Sequence[tuple[str, int]]

_SAMPLE_S: Final = 0.05
#: Finding the children of a process takes a pass over all processes.
_FAMILY_SAMPLE_S: Final = 0.25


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

    def sample() -> None:
        for role, process in processes:
            peaks[role] = max(peaks[role], _private_bytes(process))

    with _sampling(sample, _SAMPLE_S):
        yield peaks


@dataclass
class FamilyPeak:
    """The peak private memory of several processes together, and of each one by its id."""

    total_bytes: int = 0
    bytes_by_pid: Counter[int] = field(default_factory=Counter)


def family_memory(nodes: Nodes) -> Counter[int]:
    """Return the private bytes of these processes and of their descendants, by process id."""
    parents = [psutil.Process(pid) for _, pid in nodes]
    family = [each for parent in parents for each in (parent, *parent.children(recursive=True))]
    return Counter({process.pid: _private_bytes(process) for process in family})


@contextmanager
def peak_family_memory(nodes: Nodes) -> Iterator[FamilyPeak]:
    """Sample the memory of these processes and of their descendants during the block."""
    peak = FamilyPeak()

    def sample() -> None:
        memory = family_memory(nodes)
        peak.total_bytes = max(peak.total_bytes, memory.total())
        peak.bytes_by_pid |= memory

    with _sampling(sample, _FAMILY_SAMPLE_S):
        yield peak


def _private_bytes(process: psutil.Process) -> int:
    # If a node dies, the transfer fails and reports it.
    with suppress(psutil.NoSuchProcess):
        memory = process.memory_info()
        return int(memory.rss - memory.shared)
    return 0


@contextmanager
def _sampling(sample: Callable[[], None], every_s: float) -> Iterator[None]:
    """Call `sample` in a thread during the block, and once more at its end."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(every_s):
            sample()
        sample()

    sampler = threading.Thread(target=repeat, name="memory sampler")
    sampler.start()
    try:
        yield
    finally:
        ended.set()
        sampler.join()
