"""The private memory of a cluster's processes, as Linux reports them."""

import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import psutil

#: The role and the id of each process. Several processes may have the same role.
Nodes = Sequence[tuple[str, int]]

#: Finding the children of a process takes a pass over all processes.
_FAMILY_SAMPLE_S: Final = 0.25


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
    peak, ended = FamilyPeak(), threading.Event()

    def sample() -> None:
        memory = family_memory(nodes)
        peak.total_bytes = max(peak.total_bytes, memory.total())
        peak.bytes_by_pid |= memory

    def repeat() -> None:
        while not ended.wait(_FAMILY_SAMPLE_S):
            sample()
        sample()

    sampler = threading.Thread(target=repeat, name="memory sampler")
    sampler.start()
    try:
        yield peak
    finally:
        ended.set()
        sampler.join()


def _private_bytes(process: psutil.Process) -> int:
    """Return the resident memory without mapped files, which the kernel can drop at any time."""
    # If a node dies, the transfer fails and reports it.
    with suppress(psutil.NoSuchProcess):
        memory = process.memory_info()
        return int(memory.rss - memory.shared)
    return 0
