"""The rules of `dws doctor` for a host's memory and its killed nodes. They need no balancer."""

from collections.abc import Iterator
from typing import Final

from dws.doctor.rules.findings import Finding, problem
from dws.host.report import HostReport, MemoryReport
from dws.protocol.limits import MIB

#: Memory is short if less than this share is available, and also less than _AMPLE_BYTES.
_SHORT_SHARE: Final = 0.15
_AMPLE_BYTES: Final = 256 * MIB
_REPEATED_KILLS: Final = 3


def process_findings(host_name: str, report: HostReport) -> Iterator[Finding]:
    """Yield at most one finding about the host's memory, and one about its nodes that keep being killed."""
    memory = report.memory
    if memory and (memory.kills or _is_short(memory)):
        yield problem("memory-low", host_name, _shortage(memory), _more_memory(host_name, memory))
    if killed := [node for node in report.nodes if node.kills >= _REPEATED_KILLS]:
        text = "; ".join(
            f"{it.role} {it.name} was killed {it.kills} times within an hour, most recently by {it.signal}"
            for it in killed
        )
        remedy = (
            f"find the cause on {host_name}: `journalctl -u dws` has the node's last output, and"
            " `journalctl -k` shows crashes and kills for lack of memory"
        )
        if memory and memory.kills:
            remedy = _more_memory(host_name, memory)
        yield problem("node-killed", host_name, text, remedy)


def _is_short(memory: MemoryReport) -> bool:
    return memory.available_bytes < min(_SHORT_SHARE * memory.total_bytes, _AMPLE_BYTES)


def _shortage(memory: MemoryReport) -> str:
    whole = "its limit of" if memory.is_cgroup else "the machine's"
    available_mib, total_mib = memory.available_bytes // MIB, memory.total_bytes // MIB
    text = f"{available_mib:,} MiB of {whole} {total_mib:,} MiB are available"
    if not memory.kills:
        return f"is short of memory: {text}"
    processes = "a process" if memory.kills == 1 else f"{memory.kills} processes"
    return f"ran out of memory: the kernel killed {processes} within an hour; now {text}"


def _more_memory(host_name: str, memory: MemoryReport) -> str:
    if not memory.is_cgroup:
        return f"add memory to {host_name}, or stop other programs; `ps aux --sort=-rss` lists them by size"
    return (
        f"raise the memory limit of the container or service on {host_name}; with systemd:"
        f" systemctl set-property dws MemoryMax={2 * memory.total_bytes // MIB}M"
    )
