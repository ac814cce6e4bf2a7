"""The group `idle-hosts`: what three idle hosts cost, and how long they take to fail over afterwards."""

import time
from contextlib import closing
from pathlib import Path
from typing import Final

import psutil

from loadgen.bench.driving import DriverFailed
from loadgen.bench.peers import Missing
from loadgen.bench.run import Run
from loadgen.bench.three_hosts.clusters import HOSTS, Cluster, DwsCluster
from loadgen.bench.three_hosts.host_loss import bucket_at, lose_leader
from loadgen.drill.lan import Lan
from loadgen.drill.links import NotPossible
from patterns.zeromq import interrupts

#: The first checks of a new host's stores have ended by then.
_SETTLE_S: Final = 75.0
_MEASURE_S: Final = 60.0
_SMALL_S: Final = 2.0
_DAY_S: Final = 86_400
_LOSS_REQUESTS: Final = 25


def _usage(cluster: Cluster, host: int) -> tuple[float, int]:
    """Return the CPU seconds of a host's processes, and the bytes that they have sent to the disk."""
    agent = psutil.Process(cluster.pid(host))
    family = agent, *agent.children(recursive=True)
    return sum(sum(it.cpu_times()[:4]) for it in family), sum(it.io_counters().write_bytes for it in family)


def _measure(run: Run, cluster: Cluster) -> dict[str, float]:
    interrupts.sleep(_SMALL_S if run.result.small else _SETTLE_S)
    with run.watched():
        began, before = time.monotonic(), [_usage(cluster, host) for host in HOSTS]
        interrupts.sleep(_SMALL_S if run.result.small else _MEASURE_S)
        elapsed_s, after = time.monotonic() - began, [_usage(cluster, host) for host in HOSTS]
        bucket_at(cluster, HOSTS[0]).ask("PUT", "")
        # A host's first S3 request starts a process, which must not count as part of the failover.
        for host in HOSTS:
            bucket_at(cluster, host).ask("GET", "")
        reads, writes = lose_leader(cluster, _LOSS_REQUESTS)
    if errors := [it.error for it in reads + writes if it.error]:
        raise DriverFailed(f"{len(errors)} requests failed after the loss of a host: {errors[-1]}")
    used = [(end[0] - start[0], end[1] - start[1]) for start, end in zip(before, after, strict=True)]
    return {
        "idle-cpu": 100 * sum(cpu_s for cpu_s, _ in used) / len(used) / elapsed_s,
        "idle-writes": max(size_bytes for _, size_bytes in used) / elapsed_s * _DAY_S / 1e9,
        "idle-failover": max(it.wait_s for it in reads + writes),
    }


def measure_idle_hosts(run: Run, directory: Path) -> None:
    run.say("three idle hosts in network namespaces, and the loss of the leader's host")
    try:
        with closing(Lan()) as lan, DwsCluster(run, lan, directory / "dws") as cluster:
            for row, value in _measure(run, cluster).items():
                run.note(f"hosts-{row}", value)
    except NotPossible as error:
        raise Missing(str(error)) from error
