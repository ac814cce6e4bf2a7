"""The CPU time and the private memory of a cluster's processes, as Linux reports them."""

import resource
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import psutil

from loadgen.bench.peers import DriverFailed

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
    return Counter({process.pid: _private_bytes(process) for process in _family(nodes)})


def family_cpu_s(nodes: Nodes) -> float:
    """Return the CPU time of these processes and of their descendants, including those that have ended."""
    total_s = 0.0
    for process in _family(nodes):
        # The time of a process that has just ended is counted with its parent.
        with suppress(psutil.NoSuchProcess, OSError):
            ended = process.cpu_times()
            # This is the clock id that clock_getcpuclockid(3) returns. /proc counts only in steps of 10 ms.
            own_s = time.clock_gettime(~process.pid * 8 + 2)
            total_s += own_s + ended.children_user + ended.children_system
    return total_s


def ended_children_cpu_s() -> float:
    """Return the CPU time of the commands that this process has run."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _family(nodes: Nodes) -> list[psutil.Process]:
    try:
        parents = [psutil.Process(pid) for _, pid in nodes]
        return [each for parent in parents for each in (parent, *parent.children(recursive=True))]
    except psutil.NoSuchProcess as error:
        raise DriverFailed(f"the server process {error.pid} exited during the measurement") from error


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
