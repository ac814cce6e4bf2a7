"""Small reads and writes by the Python client, and by SeaweedFS with its own load generator."""

import os
import sys
from pathlib import Path
from typing import Final

import msgspec

import dws
from dws.primitives.grouping import grouped
from dws.protocol.config import Config
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen.bench import table
from loadgen.bench.driver import TASKS, Done, Job, page_names
from loadgen.bench.peers import SeaweedFS, output_of
from loadgen.bench.run import Run
from loadgen.clients import environment
from patterns.zeromq import interrupts

_WEBSERVERS: Final = 4
_BATCH_PAGES: Final = 500
_DRIVER: Final = (sys.executable, "-P", "-m", "loadgen.bench.driver")


def measure_callers(run: Run, directory: Path) -> None:
    run.say(f"dws with concurrent callers in one process: 1 balancer, {_WEBSERVERS} web servers")
    run.result.versions["dws"] = dws.__version__
    config = Config(direct_uploads=True)  # as on a host
    options = ClusterOptions(
        data=directory / "dws", webservers=_WEBSERVERS, port=0, restart=False, config=config
    )
    with Supervisor(options) as cluster:
        with cluster.client(timeout_s=30) as client:
            for names in grouped(page_names(run.sizes.pages), _BATCH_PAGES):
                interrupts.check()
                client.put({name: os.urandom(run.sizes.page_bytes) for name in names})
        for key in filter(run.wants, table.CALLERS):
            job = Job(
                balancer=cluster.endpoint,
                writes=key == "tasks-put",
                pages=run.sizes.pages,
                size_bytes=run.sizes.page_bytes,
                seconds=run.seconds,
                warm_s=run.warm_s,
                seed=run.round,
            )
            with run.watched():
                output = output_of([*_DRIVER, msgspec.json.encode(job).decode()], environment())
            done = msgspec.json.decode(output, type=Done)
            run.note(key, done.counted / run.seconds, done.bad, done.problem)


def measure_weed(run: Run, directory: Path) -> None:
    run.say("SeaweedFS: 1 master, 2 volume servers")
    with SeaweedFS(directory) as weed:
        run.result.versions["SeaweedFS"] = weed.version
        # The first writes create the volumes, so they are not measured.
        weed.benchmark("write", 200, run.sizes.page_bytes, TASKS)
        # The reads need the files of these writes.
        _weed_benchmark(run, weed, "write", run.sizes.weed_files)
        if run.wants("weed-read"):
            _weed_benchmark(run, weed, "read", 8 * run.sizes.weed_files)


def _weed_benchmark(run: Run, weed: SeaweedFS, operation: str, guessed_rate: float) -> None:
    """Send as many requests as fit into `--seconds`, at the previous round's rate or at `guessed_rate`."""
    key = f"weed-{operation}"
    rate = next((it.rates[-1] for it in run.result.series if it.key == key and it.rates), guessed_rate)
    with run.watched():
        found = weed.benchmark(operation, max(500, round(rate * run.seconds)), run.sizes.page_bytes, TASKS)
    run.note(key, found.requests_per_s, found.failed)
