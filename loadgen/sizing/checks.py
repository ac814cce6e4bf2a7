"""Measures the CPU time of the checks that a cluster runs by itself for alerts."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import psutil

from dws.deploy.site import Site
from dws.doctor.alerts.watching.watcher import CHECK_INTERVAL_S
from dws.doctor.background import Examiner
from dws.doctor.rules.findings import is_unchecked
from dws.doctor.scans import RELEASES_SHARE
from dws.doctor.surveys import COST_FACTOR
from dws.errors import DwsError
from dws.sdk.client import Client
from dws.supervisor.supervisor import Supervisor
from loadgen.bench.self_signed import self_signed
from patterns.zeromq import interrupts

#: The number of new or changed files in each release of a site.
_RELEASE_FILES: Final = (200, 20, 20)
_FIRST_RUNS_MAX: Final = 30
_UPLOADS: Final = 20


def add_customers(client: Client, count: int) -> None:
    """Create buckets, each with a quota, kept versions, a deployed site, a domain and a certificate."""
    for number in range(len(client.domains()), count):
        interrupts.check()
        name, host = f"customer-{number}", f"customer-{number}.test"
        client.create_bucket(name, quota_bytes=10**9, history_s=30 * 86_400)
        with TemporaryDirectory() as scratch:
            (source := Path(scratch, "site")).mkdir()
            (source / "_redirects").write_text("/old /0.html\n")
            for release, files in enumerate(_RELEASE_FILES):
                for file in range(files):
                    (source / f"{file}.html").write_text(f"{name} {release} {file}")
                Site(client, f"/{name}/www/", on_notice=lambda _: None).deploy(source)
                client.put({f"/{name}/uploads/{it}": bytes([release]) for it in range(_UPLOADS)})
            client.add_domain(host, to=f"/{name}/www/")
            client.attach_certificate(host, *self_signed(Path(scratch, "tls"), host))


def measure_checks(cluster: Supervisor, keys: Path, runs: int) -> Iterator[tuple[str, float, str]]:
    """Yield the name, value and unit of each result.

    The scan of all releases may repeat only hourly. Its average is therefore calculated from the first scan's
    CPU time, and from the pause that follows a scan of that cost.
    """
    nodes = [psutil.Process(node.pid) for node in cluster.nodes]
    durations_s, unchecked = list[float](), list[str]()
    with closing(Examiner(cluster.endpoint, keys)) as examiner:

        def check() -> None:
            began = time.monotonic()
            unchecked[:] = (it.text for it in examiner.diagnose()[0].notices if is_unchecked(it))
            durations_s.append(time.monotonic() - began)

        first = [_cpu_percent(nodes, 1, check)]
        while unchecked and len(first) < _FIRST_RUNS_MAX:
            first.append(_cpu_percent(nodes, 1, check))
        own, busy = _cpu_percent(nodes, runs, check)
    if unchecked:
        raise DwsError(f"the last run was incomplete: {unchecked[0]}")
    own_idle, idle = _cpu_percent(nodes, max(2, runs // 2), lambda: None)
    scan_own_s = sum(it - own_idle for it, _ in first) * CHECK_INTERVAL_S / 100
    scan_s = scan_own_s + max(0.0, sum(it - idle for _, it in first)) * CHECK_INTERVAL_S / 100
    scans = 100 * scan_s / (COST_FACTOR * scan_own_s / RELEASES_SHARE)
    yield "CPU of the idle nodes", idle, "% of a core"
    yield "checks: CPU time of the first full scan", scan_s, "s"
    yield "checks: later full scans, calculated", scans, "% of a core"
    yield "checks: CPU of the checker", own - own_idle, "% of a core"
    yield "checks: added CPU of the nodes", busy - idle, "% of a core"
    yield "checks: total CPU", scans + own - own_idle + busy - idle, "% of a core"
    yield "checks: longest run", max(durations_s), "s"


def _cpu_percent(nodes: list[psutil.Process], runs: int, call: Callable[[], None]) -> tuple[float, float]:
    """Make a call in each interval. Return the CPU use of this process, and that of the nodes."""

    def nodes_s() -> float:
        return sum(it.user + it.system for it in map(psutil.Process.cpu_times, nodes))

    began, own_s, before_s = time.monotonic(), time.process_time(), nodes_s()
    for run in range(runs):
        call()
        interrupts.sleep(max(0.0, began + (run + 1) * CHECK_INTERVAL_S - time.monotonic()))
    scale = 100 / (time.monotonic() - began)
    return (time.process_time() - own_s) * scale, (nodes_s() - before_s) * scale
