"""The measurements of a sizing run. Each step starts the cluster, and stops it again."""

import gc
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count
from multiprocessing import get_context
from pathlib import Path
from typing import Final, TypeVar

import psutil
from msgspec import Struct

from dws.errors import DwsError, OutcomeUnknown, TimedOut, TryAgain, Unavailable, Unreachable
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import LEADING
from dws.runtime.processes import node_environment
from dws.stores.catalog.catalog_store import LmdbCatalogStore
from dws.stores.catalog.replay import replayed
from dws.supervisor.options import ClusterOptions, balancer_name
from dws.supervisor.supervisor import Supervisor
from loadgen.bench.stages import replaced_balancer
from loadgen.sizing.checks import add_customers, measure_checks
from loadgen.sizing.pages import PREFIX, WEBSERVERS, create_cluster, metadata, page
from patterns.zeromq import interrupts

#: This share of the pages is uploaded, to measure uploads into a large catalog.
_UPLOADED_SHARE: Final = 0.05
#: Enough random pages that a read needs every web server.
_READ_PAGES: Final = 100
_ATTEMPT_S: Final = 0.5
_POLL_S: Final = 0.02
_WAIT_S: Final = 3_600.0
_WRITE_BEFORE_S: Final = 1.0
_BALANCERS: Final = 3
_PAGES_PER_CUSTOMER: Final = 4_000
#: A larger cluster is scanned less often, so its checks are measured for longer.
_PAGES_PER_CHECK: Final = 66_000
_CHECKS_MIN: Final = 3
#: A new cluster begins with its daily scrub, which would take half of a small host's CPU during every step.
_CONFIG: Final = Config(scrub_bytes_s=0)
_NOT_YET: Final = (OutcomeUnknown, TimedOut, TryAgain, Unavailable, Unreachable)
_OPEN_CATALOG: Final = (
    "import pathlib, sys; from dws.stores.catalog.catalog_store import LmdbCatalogStore;"
    " LmdbCatalogStore(pathlib.Path(sys.argv[1])).close()"
)

_Result = TypeVar("_Result")


class Sizing(Struct, frozen=True):
    """The parameters of a run.

    Attributes:
        baseline: The source tree of another release, whose balancer is restarted for comparison.
        note: Called with the name, the value and the unit of each result.
    """

    data: Path
    pages: int
    baseline: Path | None
    note: Callable[[str, float, str], None]

    def cluster(
        self, *, webservers: int = WEBSERVERS, balancers: int = 1, restart: bool = True,
        keys: Path | None = None,
    ) -> Supervisor:  # fmt: skip
        options = ClusterOptions(
            data=self.data, webservers=webservers, balancers=balancers, port=0, restart_first_s=_POLL_S,
            restart_most_s=_POLL_S, start_timeout_s=_WAIT_S, restart=restart, config=_CONFIG, keys=keys,
        )  # fmt: skip
        return Supervisor(options)


def _in_new_process(call: Callable[[], _Result]) -> _Result:
    """Run a call that needs much memory. A command's peak memory would include that of this process."""
    with ProcessPoolExecutor(1, get_context("spawn"), gc.disable) as pool:
        return pool.submit(call).result()


def fill(run: Sizing) -> None:
    stored = run.pages - int(run.pages * _UPLOADED_SHARE)
    _in_new_process(partial(create_cluster, run.data, stored))
    upload(run, stored)


def upload(run: Sizing, first: int) -> None:
    with run.cluster() as cluster, cluster.client(timeout_s=_WAIT_S) as client:
        began = time.monotonic()
        for start in range(first, run.pages, BATCH_MAX_PAGES):
            pages = dict(map(page, range(start, min(run.pages, start + BATCH_MAX_PAGES))))
            client.put(pages, extras={name: metadata(content) for name, content in pages.items()})
        run.note("upload, one batch at a time", (run.pages - first) / (time.monotonic() - began), "pages/s")


def _load_s(directory: Path) -> float:
    began = time.monotonic()
    with closing(LmdbCatalogStore(directory)) as store, store.file.rows() as rows:
        catalog = replayed(rows)
        elapsed_s = time.monotonic() - began
    assert catalog.totals.pages
    return elapsed_s


def start(run: Sizing) -> None:
    """Measure a start of the whole cluster, its memory, the first listing and `dws doctor`."""
    began = time.monotonic()
    with run.cluster() as cluster, cluster.client() as client:
        run.note("start of all nodes", time.monotonic() - began, "s")
        began = time.monotonic()
        client.listing(f"{PREFIX}data/80/")
        run.note("first listing", time.monotonic() - began, "s")
        _command(run, cluster, "doctor")
        for name in ("balancer", "web-1"):
            memory = psutil.Process(cluster.node(name).pid).memory_info()
            run.note(f"private memory of {name}", (memory.rss - memory.shared) / 1e6, "MB")
            files = (run.data / name).rglob("*")
            run.note(f"disk space of {name}", sum(it.stat().st_blocks * 512 for it in files) / 1e6, "MB")


def restart(run: Sizing) -> None:
    """Measure the time from a balancer's end until reads and writes work, and compare it with loading."""
    with run.cluster() as cluster:
        _outage(run, cluster, "restart after SIGTERM", ["balancer"], signal.SIGTERM)
        _outage(run, cluster, "restart after SIGKILL", ["balancer"])
    if run.baseline is not None:
        _restart_baseline(run, run.baseline)
    run.note("loading the catalog alone", _in_new_process(partial(_load_s, run.data / "balancer")), "s")


def _restart_baseline(run: Sizing, source: Path) -> None:
    """Kill the balancer, and start that of another release in its place."""
    environment = node_environment() | {"PYTHONPATH": str(source.resolve())}
    # A balancer that refuses the catalog would otherwise be awaited for an hour.
    command = [sys.executable, "-P", "-c", _OPEN_CATALOG, str(run.data / "balancer")]
    opened = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if opened.returncode:
        reason = opened.stderr.strip().rpartition("\n")[2]
        raise DwsError(f"the baseline cannot open the catalog ({reason}). Run its own `dws-loadgen sizing`")
    with run.cluster(restart=False) as cluster, ExitStack() as stack:
        begin = partial(stack.enter_context, replaced_balancer(cluster, environment))
        _outage(run, cluster, "restart of the baseline after SIGKILL", ["balancer"], then=begin)


def failover(run: Sizing) -> None:
    """Measure the loss of the leader among three balancers, and a start of all three at once."""
    names = [balancer_name(number + 1) for number in range(_BALANCERS)]
    with run.cluster(balancers=_BALANCERS) as cluster:
        _outage(run, cluster, "restart of three balancers after SIGKILL", names)
        cluster.wait_until_alive(_WAIT_S)
        with cluster.client() as client:
            leader = next(it.name for it in client.status().balancers if it.state == LEADING)
        _outage(run, cluster, "failover after SIGKILL", [leader])


def backup(run: Sizing) -> None:
    with run.cluster() as cluster:
        _command(run, cluster, "backup", str(run.data / "backup"))
    shutil.rmtree(run.data / "backup")


def checks(run: Sizing) -> None:
    """Add customers with sites, and measure the checks behind alerts. Certificates need a key file."""
    keys = run.data / "checks.keys"
    with run.cluster(webservers=len(list(run.data.glob("web-*"))), keys=keys) as cluster:
        with cluster.client(timeout_s=_WAIT_S) as client:
            add_customers(client, run.pages // _PAGES_PER_CUSTOMER)
        for result in measure_checks(cluster, keys, max(_CHECKS_MIN, run.pages // _PAGES_PER_CHECK)):
            run.note(*result)


def rebalance(run: Sizing) -> None:
    """Add a web server, and move a fifth of all copies to it."""
    with run.cluster(webservers=WEBSERVERS + 1) as cluster:
        _command(run, cluster, "rebalance")


def remove(run: Sizing) -> None:
    with run.cluster(webservers=len(list(run.data.glob("web-*")))) as cluster:
        _command(run, cluster, "rm", "--recursive", "--yes", PREFIX)


def _command(run: Sizing, cluster: Supervisor, name: str, *arguments: str) -> None:
    """Run a `dws` command, and note its duration and its peak memory."""
    began = time.monotonic()
    command = [sys.executable, "-m", "dws", name, *arguments, "--balancer", cluster.endpoint]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if code := os.waitstatus_to_exitcode(status):
        raise DwsError(f"dws {name} failed with exit code {code}")
    run.note(f"dws {name}", time.monotonic() - began, "s")
    run.note(f"peak memory of dws {name}", usage.ru_maxrss * 1024 / 1e6, "MB")


def _outage(
    run: Sizing, cluster: Supervisor, title: str, names: list[str], number: int = signal.SIGKILL,
    then: Callable[[], None] = lambda: None,
) -> None:  # fmt: skip
    """Stop balancers in the middle of writes, call `then`, and note the time until reads and writes work."""
    expected = dict(page(random.randrange(run.pages)) for _ in range(_READ_PAGES))
    with _writing(cluster) as acknowledged:
        interrupts.sleep(_WRITE_BEFORE_S)
        began = time.monotonic()
        stopped = [psutil.Process(cluster.node(name).pid) for name in names]
        for process in stopped:
            process.send_signal(number)
        while any(process.is_running() for process in stopped):
            interrupts.sleep(_POLL_S)
        then()
    _read_and_write(cluster, expected | acknowledged)
    run.note(title, time.monotonic() - began, "s")


def _read_and_write(cluster: Supervisor, expected: dict[str, bytes]) -> None:
    deadline = time.monotonic() + _WAIT_S
    with cluster.client(timeout_s=_ATTEMPT_S) as client:
        while True:
            try:
                if client.get_many(list(expected)) != expected:
                    raise DwsError("a page was lost or changed by the restart")
                client.put({"/written/last": os.urandom(16)})
                return
            except _NOT_YET:
                if time.monotonic() > deadline:
                    raise
                interrupts.sleep(_POLL_S)


@contextmanager
def _writing(cluster: Supervisor) -> Iterator[dict[str, bytes]]:
    """Write one page after another in a thread. Yield the pages whose writes were acknowledged."""
    acknowledged: dict[str, bytes] = {}
    is_done, folder = threading.Event(), os.urandom(4).hex()

    def write() -> None:
        with cluster.client(timeout_s=_ATTEMPT_S) as client:
            for number in count():
                if is_done.is_set():
                    return
                pages = {f"/written/{folder}/{number}": os.urandom(16)}
                with suppress(*_NOT_YET):
                    client.put(pages)
                    acknowledged.update(pages)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield acknowledged
        finally:
            is_done.set()
        writer.result()


#: In the order in which they run. The last three change the cluster for good.
STEPS: Final[dict[str, Callable[[Sizing], None]]] = {
    "fill": fill, "start": start, "restart": restart, "backup": backup, "failover": failover,
    "rebalance": rebalance, "checks": checks, "rm": remove,
}  # fmt: skip
